//! Requests of a gateway to a shard's leader, and their answers.

use super::{NodeRequest, OfTxn, TxnReport, TxnStep, as_bytes, read};
use crate::limits::{MAX_SHARDS, bounded_vec};
use bytes::Bytes;
use crema_core::job::UnsettledSlots;
use crema_core::reply::{decode_outcome, encode_outcome};
use crema_core::wire::put;
use crema_core::{CodecError, LogIndex, NodeId, Outcome, SessionTag, ShardId, SlotRange, Term, WallTime};
use serde::{Deserialize, Serialize};

/// Each request and answer on the wire has a field for its shard. This is its value for [`Request::to_node`].
pub(crate) const NO_SHARD: ShardId = ShardId(u32::MAX - 1);

/// A gateway's request to a shard's leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestBody {
    /// A write of a session. It is executed once, in the order of `seq`.
    Write {
        /// Session and sequence number.
        tag: SessionTag,
        /// Operations.
        ops: Bytes,
        /// When the gateway got it. `None` before cluster version 17.
        since: Option<WallTime>,
        /// None before cluster version 18.
        unsettled: UnsettledSlots,
    },
    /// A linearizable read.
    Read {
        /// Operations.
        ops: Bytes,
        /// Most bytes of values in the answer. A larger reply becomes [`Answer::Larger`].
        room: u32,
    },
    /// Opens a session for the sender's incarnation.
    OpenSession,
    /// Asks for an index that covers all acknowledged writes, for a read on another node.
    ReadIndex,
    /// Cancels reads of closed clients. There is no answer.
    Cancel {
        /// At most [`CANCELLED_AT_ONCE`] request ids.
        ids: Vec<u64>,
    },
    /// A request to the node itself, see [`crate::pubsub`]. Needs cluster version 4.
    PubSub {
        /// An encoded [`crate::NodeRequest`].
        request: Bytes,
    },
    /// Opens the sender's session for its cross-shard requests. Needs cluster version 11.
    OpenCrossShardSession,
    /// A step of a cross-shard transaction.
    Txn(OfTxn<TxnStep>),
    /// A read that got [`Answer::Long`]. The gateway repeats it with the same id, until the reply has arrived. Needs
    /// cluster version 13.
    LongRead {
        /// Operations.
        ops: Bytes,
        /// As in [`RequestBody::Read`].
        room: u32,
        /// The client can never get more room.
        most: u32,
    },
    /// Asks how many running replicas have an entry. Replies with its index and that number. Needs cluster version 17.
    Copies {
        /// With `None`, an entry that follows all acknowledged writes.
        index: Option<LogIndex>,
        /// Whether only replicas with a disk count.
        on_disk: bool,
    },
}

/// What a leader needs of a [`RequestBody::Write`].
#[derive(Clone, Debug)]
pub struct IncomingWrite {
    /// Session and sequence number.
    pub tag: SessionTag,
    /// Operations.
    pub ops: Bytes,
    /// See [`Request::splits`].
    pub splits: u32,
    /// For its job.
    pub unsettled: UnsettledSlots,
}

impl IncomingWrite {
    /// For a shard that has never split.
    pub fn new(tag: SessionTag, ops: Bytes) -> IncomingWrite {
        IncomingWrite { tag, ops, splits: 0, unsettled: UnsettledSlots::default() }
    }
}

/// Limit of [`RequestBody::Cancel`].
pub const CANCELLED_AT_ONCE: usize = 4096;

/// A request to a shard's leader. Other nodes do not forward it: they refuse it and name the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The shard.
    pub shard: ShardId,
    /// Its id at the gateway.
    pub id: u64,
    /// The body.
    pub body: RequestBody,
    /// The shard's splits that the sender knows. The shard executes no read or write that has missed one.
    pub splits: u32,
}

impl Request {
    /// An encoded [`NodeRequest`].
    pub(crate) fn to_node(id: u64, request: Bytes) -> Request {
        Request { shard: NO_SHARD, id, body: RequestBody::PubSub { request }, splits: 0 }
    }

    /// Approximate size.
    pub fn size(&self) -> usize {
        32 + match &self.body {
            RequestBody::Write { ops, unsettled, .. } => ops.len() + 6 * unsettled.ranges().len(),
            RequestBody::Read { ops, .. } | RequestBody::LongRead { ops, .. } => ops.len(),
            RequestBody::PubSub { request } => request.len(),
            RequestBody::Cancel { ids } => 10 * ids.len(),
            RequestBody::Txn(step) => 48 + step.1.size(),
            RequestBody::OpenSession | RequestBody::OpenCrossShardSession => 0,
            RequestBody::ReadIndex | RequestBody::Copies { .. } => 0,
        }
    }
}

#[derive(Serialize, Deserialize)]
enum WireBody<'a> {
    Write {
        tag: SessionTag,
        #[serde(serialize_with = "as_bytes")]
        ops: &'a [u8],
    },
    Read {
        room: u32,
        #[serde(serialize_with = "as_bytes")]
        ops: &'a [u8],
    },
    OpenSession,
    ReadIndex,
    Cancel {
        #[serde(deserialize_with = "bounded_vec::<_, _, CANCELLED_AT_ONCE>")]
        ids: Vec<u64>,
    },
    PubSub {
        #[serde(serialize_with = "as_bytes")]
        request: &'a [u8],
    },
    OpenCrossShardSession,
    Txn(OfTxn<TxnStep>),
    LongRead {
        room: u32,
        most: u32,
        #[serde(serialize_with = "as_bytes")]
        ops: &'a [u8],
    },
    /// No request, but [`Request::splits`] of the next one, unless that is 0.
    Splits(u32),
    Copies {
        index: Option<LogIndex>,
        on_disk: bool,
    },
    WriteSince {
        tag: SessionTag,
        since: WallTime,
        #[serde(serialize_with = "as_bytes")]
        ops: &'a [u8],
    },
    WriteWithUnsettled {
        tag: SessionTag,
        since: Option<WallTime>,
        #[serde(deserialize_with = "bounded_vec::<_, _, { MAX_SHARDS as usize }>")]
        slots: Vec<SlotRange>,
        #[serde(serialize_with = "as_bytes")]
        ops: &'a [u8],
    },
}

#[derive(Serialize, Deserialize)]
struct WireRequest<'a> {
    shard: ShardId,
    id: u64,
    #[serde(borrow)]
    body: WireBody<'a>,
}

/// Appends a request to a frame.
pub fn encode_request(out: &mut Vec<u8>, r: &Request) {
    let body = match &r.body {
        RequestBody::Write { tag, ops, since, unsettled } => match (*since, unsettled.ranges()) {
            (None, []) => WireBody::Write { tag: *tag, ops },
            (Some(since), []) => WireBody::WriteSince { tag: *tag, since, ops },
            (since, slots) => WireBody::WriteWithUnsettled { tag: *tag, since, slots: slots.to_vec(), ops },
        },
        RequestBody::Read { ops, room } => WireBody::Read { ops, room: *room },
        RequestBody::LongRead { ops, room, most } => WireBody::LongRead { ops, room: *room, most: *most },
        RequestBody::OpenSession => WireBody::OpenSession,
        RequestBody::ReadIndex => WireBody::ReadIndex,
        RequestBody::Copies { index, on_disk } => WireBody::Copies { index: *index, on_disk: *on_disk },
        RequestBody::Cancel { ids } => WireBody::Cancel { ids: ids.clone() },
        RequestBody::PubSub { request } => WireBody::PubSub { request },
        RequestBody::OpenCrossShardSession => WireBody::OpenCrossShardSession,
        RequestBody::Txn(step) => WireBody::Txn(step.clone()),
    };
    if r.splits > 0 {
        put(out, &WireRequest { shard: ShardId(0), id: 0, body: WireBody::Splits(r.splits) });
    }
    put(out, &WireRequest { shard: r.shard, id: r.id, body });
}

/// Decodes a frame without its kind byte, and checks the operations.
pub fn decode_requests(frame: &Bytes) -> Result<Vec<Request>, CodecError> {
    let mut rest: &[u8] = frame;
    let (mut out, mut splits) = (Vec::new(), 0);
    let write = |tag, ops: &[u8], since, slots| {
        let unsettled = UnsettledSlots::new(slots);
        crema_core::OpsRef::parse(ops).map(|_| RequestBody::Write { tag, ops: frame.slice_ref(ops), since, unsettled })
    };
    while !rest.is_empty() {
        let w: WireRequest<'_> = read(&mut rest)?;
        let body = match w.body {
            WireBody::Splits(known) => {
                splits = known;
                continue;
            }
            WireBody::Write { tag, ops } => write(tag, ops, None, Vec::new())?,
            WireBody::WriteSince { tag, since, ops } => write(tag, ops, Some(since), Vec::new())?,
            WireBody::WriteWithUnsettled { tag, since, slots, ops } => write(tag, ops, since, slots)?,
            WireBody::Read { ops, room } => RequestBody::Read { ops: checked_read(frame, ops)?, room },
            WireBody::LongRead { ops, room, most } => {
                RequestBody::LongRead { ops: checked_read(frame, ops)?, room, most }
            }
            WireBody::OpenSession => RequestBody::OpenSession,
            WireBody::ReadIndex => RequestBody::ReadIndex,
            WireBody::Copies { index, on_disk } => RequestBody::Copies { index, on_disk },
            WireBody::Cancel { ids } => RequestBody::Cancel { ids },
            WireBody::PubSub { request } => {
                NodeRequest::check_from_node(request)?;
                RequestBody::PubSub { request: frame.slice_ref(request) }
            }
            WireBody::OpenCrossShardSession => RequestBody::OpenCrossShardSession,
            WireBody::Txn(step) => step.1.check().map(|()| RequestBody::Txn(step))?,
        };
        out.push(Request { shard: w.shard, id: w.id, body, splits: std::mem::take(&mut splits) });
    }
    Ok(out)
}

fn checked_read(frame: &Bytes, ops: &[u8]) -> Result<Bytes, CodecError> {
    if crema_core::OpsRef::parse(ops)?.is_write() { Err(CodecError::Malformed) } else { Ok(frame.slice_ref(ops)) }
}

/// Decodes a step of a cross-shard transaction whose operations have travelled apart from it, and checks them.
pub fn decode_bulky_request(mut head: &[u8], payload: Bytes) -> Result<Request, CodecError> {
    let WireRequest { shard, id, body: WireBody::Txn(mut step) } = read(&mut head)? else {
        return Err(CodecError::Malformed);
    };
    *step.1.payload_mut().ok_or(CodecError::Malformed)? = payload;
    step.1.check().map(|()| Request { shard, id, body: RequestBody::Txn(step), splits: 0 })
}

/// A replica's answer to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The result of apply, or of a read.
    Outcome(Outcome),
    /// This replica does not lead.
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
        /// The term.
        term: Term,
    },
    /// The leader lost its leadership before the commit. The request may still be executed: retry with the same tag.
    Lost,
    /// The leader's queue is full. It proposed nothing.
    Busy,
    /// The reply is larger than allowed: this many bytes of values.
    Larger(u32),
    /// Answers [`RequestBody::Txn`].
    Txn(OfTxn<TxnReport>),
    /// The read takes long. Send it as a [`RequestBody::LongRead`].
    Long,
    /// The leader has the long read, and will answer it. From cluster version 18 on, also for a write whose queue moves.
    Working,
    /// Only the log can execute the long read. Send it like a write.
    NeedsLog,
    /// The reply of the write has this size. The session in the gateway's own replica keeps it, too.
    Kept(u64),
    /// The request has worked for so long. It may still run. Needs cluster version 18.
    Worked {
        /// In microseconds.
        micros: u64,
        /// Whether it is a script for which gateways refuse writes.
        stops_writes: bool,
    },
}

/// The operation of a request that has only one.
pub(crate) fn only_op(ops: &[u8]) -> Option<crema_core::Op<'_>> {
    crema_core::OpsRef::trusted(ops).ok().filter(|ops| ops.len() == 1)?.iter().next()
}

impl Answer {
    /// For a step of a cross-shard transaction.
    pub(crate) fn report(job: crema_core::TxnId, report: TxnReport) -> Answer {
        Answer::Txn(Box::new((job, report)))
    }

    pub(crate) fn worked(time: std::time::Duration, stops_writes: bool) -> Answer {
        Answer::Worked { micros: time.as_micros() as u64, stops_writes }
    }

    /// For a read that was meant for other slots than the shard has, and for such a write that was not executed.
    pub(crate) fn moved(data: &crema_core::StateMachine) -> Answer {
        Answer::Outcome(Outcome::Reply(crema_core::Reply::Error(crema_core::OpError::WrongSlot {
            epoch: data.epoch(),
        })))
    }

    /// The part that can be large.
    pub(crate) fn payload_mut(&mut self) -> Option<&mut Bytes> {
        match self {
            Answer::Outcome(Outcome::Reply(reply)) => reply.payload_mut(),
            Answer::Txn(report) => {
                if let TxnReport::Executed { result, .. } = &mut report.1 {
                    Some(result)
                } else {
                    None
                }
            }
            _ => None,
        }
    }

    /// Approximate size.
    pub fn size(&self) -> usize {
        match self {
            Answer::Outcome(Outcome::Reply(reply)) => 24 + reply.size(),
            Answer::Txn(report) => {
                128 + if let TxnReport::Executed { result, .. } = &report.1 { result.len() } else { 0 }
            }
            _ => 24,
        }
    }
}

#[derive(Serialize, Deserialize)]
enum WireAnswer {
    Outcome,
    NotLeader { leader: Option<NodeId>, term: Term },
    Lost,
    Busy,
    Larger(u32),
    Txn(OfTxn<TxnReport>),
    Long,
    Working,
    NeedsLog,
    Kept(u64),
    Worked { micros: u64, stops_writes: bool },
}

/// Appends an answer to a frame.
pub fn encode_answer(out: &mut Vec<u8>, shard: ShardId, id: u64, answer: &Answer) {
    let wire = match answer {
        Answer::Outcome(_) => WireAnswer::Outcome,
        Answer::NotLeader { leader, term } => WireAnswer::NotLeader { leader: *leader, term: *term },
        Answer::Lost => WireAnswer::Lost,
        Answer::Busy => WireAnswer::Busy,
        Answer::Long => WireAnswer::Long,
        Answer::Working => WireAnswer::Working,
        Answer::NeedsLog => WireAnswer::NeedsLog,
        Answer::Kept(bytes) => WireAnswer::Kept(*bytes),
        &Answer::Worked { micros, stops_writes } => WireAnswer::Worked { micros, stops_writes },
        Answer::Larger(bytes) => WireAnswer::Larger(*bytes),
        Answer::Txn(report) => WireAnswer::Txn(report.clone()),
    };
    put(out, &(shard, id, wire));
    if let Answer::Outcome(o) = answer {
        encode_outcome(o, out);
    }
}

/// Decodes an answer whose payload has travelled apart from it.
pub fn decode_bulky_answer(head: &Bytes, payload: Bytes) -> Result<(ShardId, u64, Answer), CodecError> {
    let (shard, id, mut answer) = decode_answers(head)?.pop().ok_or(CodecError::Malformed)?;
    *answer.payload_mut().ok_or(CodecError::Malformed)? = payload;
    Ok((shard, id, answer))
}

/// Decodes a frame without its kind byte.
pub fn decode_answers(frame: &Bytes) -> Result<Vec<(ShardId, u64, Answer)>, CodecError> {
    let mut at = 0;
    let mut out = Vec::new();
    while at < frame.len() {
        let mut rest = &frame[at..];
        let before = rest.len();
        let (shard, id, wire): (ShardId, u64, WireAnswer) = read(&mut rest)?;
        at += before - rest.len();
        let answer = match wire {
            WireAnswer::Outcome => {
                let (outcome, used) = decode_outcome(&frame.slice(at..))?;
                at += used;
                Answer::Outcome(outcome)
            }
            WireAnswer::NotLeader { leader, term } => Answer::NotLeader { leader, term },
            WireAnswer::Lost => Answer::Lost,
            WireAnswer::Busy => Answer::Busy,
            WireAnswer::Long => Answer::Long,
            WireAnswer::Working => Answer::Working,
            WireAnswer::NeedsLog => Answer::NeedsLog,
            WireAnswer::Kept(bytes) => Answer::Kept(bytes),
            WireAnswer::Worked { micros, stops_writes } => Answer::Worked { micros, stops_writes },
            WireAnswer::Larger(bytes) => Answer::Larger(bytes),
            WireAnswer::Txn(report) => Answer::Txn(report),
        };
        out.push((shard, id, answer));
    }
    Ok(out)
}
