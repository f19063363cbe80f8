//! Compares the bytes of all formats with `tests/golden/formats.txt`.
//!
//! ```text
//!   examples() --encode--> bytes --same as the line `NAME = HEX` ?--> decode --> encode --> the same bytes ?
//! ```
//!
//! A line whose name ends with ` v1`, ` v2`, … has no example: no program writes this form any more, but today's program
//! must still read it.
//!
//! Formats that only `crema-node` and `crema-gossip` can access are pinned in their own tests.

use bytes::Bytes;
use crema_core::command::List;
use crema_core::extras::changes::{Change, ChangeBatch, ChangeKind, Event, EventBatch, KeyEvent, Position};
use crema_core::extras::script_catalog::CatalogChange;
use crema_core::extras::watches::WatchId;
use crema_core::log::codec::{EntryBody, encode_remove, encode_serve_waiters};
use crema_core::log::commit::{Decision, Step};
use crema_core::log::snapshot::{Restore, SnapshotStep};
use crema_core::operation::wide::Link as Chained;
use crema_core::operation::{Effects, copies, script, watch, wide};
use crema_core::operation::{
    bits::*, change_feed::*, compare::*, dump, dump::*, expiry::*, hyperloglog::*, inspect::*, keys::*, keyspace::*,
    lock::*, number::*, rename::*, string::*,
};
use crema_core::reply::{decode_outcome, encode_outcome};
use crema_core::script_job::{Held, Reserve};
use crema_core::*;
use crema_shard::cluster::table::{Departed, MetaCommand, Moving, Recreated, Recreation};
use crema_shard::link::{self, Link, PART_BYTES};
use crema_shard::members::{ConfChangeKind, ConfStep, Member, Members};
use crema_shard::message::*;
use crema_shard::operator::Recovery;
use crema_shard::replica::durable::{GroupRecord, Start};
use crema_shard::replica::transfer::Point;
use crema_shard::{MetaState, NodeRecord, NodeRequest, ShardPlacement};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io::Write;
use std::path::Path;
use std::sync::Mutex;

/// Decodes bytes and encodes the result.
type Again = fn(&Bytes) -> Result<Vec<u8>, Box<dyn Error>>;

#[derive(Default)]
struct Examples {
    /// By name: the format's subject, a space, and what the example shows.
    bytes: BTreeMap<String, Bytes>,
    /// By subject.
    again: BTreeMap<&'static str, Again>,
}

impl Examples {
    fn add<N: AsRef<str>, T>(
        &mut self,
        subject: &'static str,
        examples: impl IntoIterator<Item = (N, T)>,
        encode: impl Fn(&T) -> Vec<u8>,
        again: Again,
    ) {
        self.again.insert(subject, again);
        for (name, value) in examples {
            let name = format!("{subject} {}", name.as_ref());
            assert!(self.bytes.insert(name.clone(), encode(&value).into()).is_none(), "{name} exists twice");
        }
    }
}

/// The values with the names of their variants. Does not compile if a variant is missing: add an example for it.
macro_rules! each_variant {
    ($($type:ident::$variant:ident { $($fields:tt)* }),* $(,)?) => {{
        let _ = |value| match value { $($type::$variant { .. } => (),)* };
        [$((stringify!($variant), $type::$variant { $($fields)* }),)*]
    }};
}

mod collections;
mod logs;

const SHARD: ShardId = ShardId(3);
const POSITION: Position = Position { epoch: Epoch(4), index: LogIndex(300) };
const TAG: SessionTag = SessionTag { session: SessionId(300), seq: Seq(7), low: Seq(5) };
const INCARNATION: Incarnation = Incarnation(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef);

const JOB: WideId = WideId { home: SHARD, epoch: Epoch(4), term: Term(5), number: 300 };
const WATCH: WatchId = WatchId { process: 7, number: 300 };

fn key() -> KeyRef<'static> {
    KeyRef::new(3, b"key").expect("a short key")
}

fn text(text: &str) -> String {
    text.to_owned()
}

fn member(id: u64) -> Member {
    Member { id: ReplicaId(1 << 32 | id), node: NodeId(id), incarnation: Incarnation(u128::from(id)) }
}

fn members() -> Members {
    let (voters, outgoing) = (vec![member(1), member(2)], vec![member(1), member(3)]);
    Members { voters, outgoing, learners: vec![member(4)], epoch: Epoch(300) }
}

fn addrs() -> NodeAddrs {
    NodeAddrs {
        raft: text("a:1"),
        redis: Some(text("a:2")),
        redis_cluster: Some(text("a:3")),
        http: Some(text("a:4")),
        zone: Some(text("z")),
        version: 1,
    }
}

/// A table in which every field has a value.
fn table() -> MetaState {
    let node = |incarnation| NodeRecord {
        incarnation: Incarnation(incarnation),
        past: vec![INCARNATION],
        addrs: addrs(),
        approved: true,
        declined: false,
        draining: true,
        max_memory: 1 << 30,
    };
    let moving = || Some(Moving { leaving: vec![member(2)], epoch: Epoch(6) });
    let recreated = |id| Some(Recreated { recreated_by: member(id).id, index: LogIndex(1 << 44), term: Term(1 << 20) });
    let shard = ShardPlacement {
        range: SlotRange { start: 0, end: SLOT_COUNT },
        epoch: Epoch(7),
        replicas: vec![member(1)],
        recreated: recreated(1),
        moving: moving(),
    };
    MetaState {
        uuid: ClusterUuid(0xfedc_ba98_7654_3210_fedc_ba98_7654_3210),
        cluster: text("c"),
        secret: u64::MAX,
        created_at: WallTime(1_700_000_000_000),
        generation: 2,
        next_replica: 9,
        epoch: Epoch(300),
        cluster_version: 1,
        replication: 3,
        nodes: BTreeMap::from([(NodeId(1), node(1)), (NodeId(2), node(2))]),
        departed: BTreeMap::from([(NodeId(3), Departed { epoch: Epoch(5), incarnations: vec![Incarnation(3)] })]),
        shards: vec![shard],
        meta: vec![member(3)],
        meta_moving: moving(),
        meta_recreated: recreated(3),
        recovery: Some(Recovery { at: WallTime(1_700_000_000_000), all_data_lost: true, mark: 300 }),
    }
}

/// Replies of leaders to gateways. Sessions keep them, too.
fn outcomes() -> Vec<(String, Outcome)> {
    let bulk = |text: &'static str| Bytes::from_static(text.as_bytes());
    let replies = each_variant![
        Reply::Ok {},
        Reply::Nil {},
        Reply::Int { 0: -300 },
        Reply::Bulk { 0: bulk("value") },
        Reply::Type { 0: value::ValueType::STRING },
        Reply::Scan { next: Some(300), keys: vec![bulk("a"), bulk("b")] },
        Reply::Error { 0: OpError::NotInteger },
        Reply::Array { 0: vec![Reply::Int(1), Reply::Nil] },
        Reply::Encoded { 0: bulk("+OK\r\n") },
    ];
    // Every error that decodes.
    let error = |code: u8| Some(postcard::take_from_bytes::<OpError>(&[code, 5]).ok()?.0);
    let errors = (0..).map_while(error).map(|e| (format!("Error {}", first_word(&e)), Outcome::Reply(Reply::Error(e))));
    let others = each_variant![
        Outcome::Reply { 0: Reply::Scan { next: None, keys: Vec::new() } },
        Outcome::Gap {},
        Outcome::Unknown {},
        Outcome::NoSession {},
    ];
    let replies = replies.into_iter().map(|(name, reply)| (format!("Reply {name}"), Outcome::Reply(reply)));
    replies.chain(errors).chain(others.into_iter().map(|(name, outcome)| (text(name), outcome))).collect()
}

fn first_word(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(|c| c.is_alphanumeric()).collect()
}

fn operations() -> Vec<(String, Op<'static>)> {
    let key = key();
    let (value, expire) = (b"value".as_slice(), SetExpire::Clear);
    let range = BitRange { start: -300, end: Some(300), bits: true };
    let field = Field { signed: true, width: 64, at: 300 };
    let list = List::Bytes(b"\x01\0\0\0a\x01\0\0\0b");
    let mut all: Vec<(String, Op<'_>)> = [
        Op::Get(Get { key }),
        Op::GetDel(GetDel { key }),
        Op::Del(Del { key }),
        Op::Exists(Exists { key }),
        Op::IncrBy(IncrBy { key, by: -300 }),
        Op::IncrByFloat(IncrByFloat { key, by: f64Bits::from(-1.5) }),
        Op::Append(Append { key, value }),
        Op::Strlen(Strlen { key }),
        Op::Persist(Persist { key }),
        Op::Pttl(Pttl { key }),
        Op::Type(Type { key }),
        Op::DbSize(DbSize { db: 3 }),
        Op::Scan(Scan { db: 3, cursor: 300, count: 10, pattern: Some(b"k*") }),
        Op::Flush(Flush { db: Some(3) }),
        Op::CompareAndSet(CompareAndSet { key, expected: Some(b"old"), value, expire }),
        Op::SetRange(SetRange { key, at: 300, value }),
        Op::GetRange(GetRange { key, start: -300, end: 300 }),
        Op::Acquire(Acquire { key, owner: "1.a", most: 3, for_ms: 300 }),
        Op::Release(Release { key, owner: "1.a" }),
        Op::Throttle(Throttle { key, burst: 3, interval_us: 300, take: 2 }),
        Op::Watch(Watch { slot: Slot(300), for_ms: 300 }),
        Op::Changes(Changes { slot: Slot(300), db: 3, prefix: b"k", after: POSITION }),
        Op::WatchKey(watch::WatchKey { key, id: WATCH }),
        Op::IfUnchanged(watch::IfUnchanged { slot: Slot(300), id: WATCH, keys: 2 }),
        Op::Unwatch(watch::Unwatch { slot: Slot(300), id: WATCH }),
        Op::RunScript(script::RunScript {
            slot: Some(Slot(300)),
            db: 1,
            resp3: true,
            version: 5,
            command: List::Bytes(b"\x04\0\0\0ping"),
        }),
        Op::ScriptEffects(script::ScriptEffects { slot: Slot(300), writes: &[16, 0], reply: b"+OK\r\n" }),
        Op::Refuse(script::Refuse { slot: Slot(300), error: OpError::ScriptKilled }),
        Op::HasScript(script::HasScript { slot: Slot(300), sha: [7; 20] }),
        Op::Track(Track { slot: Slot(300), tracker: 7, for_ms: 300 }),
        Op::AddFloat(AddFloat { key, by: b"-1.5" }),
        Op::IncrEx(IncrEx {
            key,
            by: b"1",
            float: false,
            lower: Some(b"-5"),
            upper: Some(b"300"),
            saturates: true,
            expire,
            only_without_expiry: true,
        }),
        Op::SetIf(SetIf { key, other: b"old", equal: true, value, expire, get: true }),
        Op::Events(Events { slot: Slot(300), after: POSITION, tracker: 7 }),
        Op::Copy(CopyKey { from: key, to: key, replace: true }),
        Op::ExpireTime(ExpireTime { key }),
        Op::GetBit(GetBit { key, at: 300 }),
        Op::SetBit(SetBit { key, at: 300, on: true }),
        Op::BitCount(BitCount { key, range: None }),
        Op::BitPos(BitPos { key, on: true, range }),
        Op::GetField(GetField { key, field }),
        Op::SetAbsent(SetAbsent { db: 3, pairs: list }),
        Op::PfAdd(PfAdd { key, elements: list }),
        Op::PfCount(PfCount { db: 3, keys: list }),
        Op::PfMerge(PfMerge { db: 3, keys: list }),
        Op::Dump(Dump { key }),
        Op::Version(wide::Version { key }),
        Op::Export(copies::Export { key, with_value: true }),
        Op::Import(copies::Import { key, event: Event::CopyTo, reports_expiry: true, record: b"\0\0\x01v\0" }),
        Op::Require(watch::Require { key, exists: true, value: Some(value) }),
        Op::Restore(dump::Restore { key, payload: b"\0\x01v", expire, replace: true }),
    ]
    .map(|op| (first_word(&op), op))
    .into();
    let mut add = |name: String, op: Op<'static>| all.push((name, op));
    add(text("Flush everything"), Op::Flush(Flush { db: None }));
    add(text("CompareAndSet absent"), Op::CompareAndSet(CompareAndSet { key, expected: None, value, expire }));
    for (name, cond) in each_variant![SetCond::Always {}, SetCond::IfAbsent {}, SetCond::IfPresent {}] {
        add(format!("Set {name}"), Op::Set(Set { key, value, cond, expire, get: name == "Always" }));
    }
    for (name, expire) in each_variant![
        SetExpire::Clear {},
        SetExpire::Keep {},
        SetExpire::After { 0: 300 },
        SetExpire::At { 0: WallTime(1_700_000_000_000) },
    ] {
        add(format!("GetEx {name}"), Op::GetEx(GetEx { key, expire }));
    }
    for (name, wants) in each_variant![Wants::Text {}, Wants::Length {}, Wants::Ranges { least: 300, with_len: true }] {
        add(format!("Lcs {name}"), Op::Lcs(Lcs { a: key, b: key, wants }));
    }
    for (name, change) in each_variant![
        CatalogChange::AddScript { sha: [7; 20], source: value, loaded: true },
        CatalogChange::FlushScripts {},
        CatalogChange::PutLibrary { sha: [7; 20], source: value, names: list },
        CatalogChange::DeleteLibrary { 0: value },
        CatalogChange::FlushLibraries {},
    ] {
        add(format!("ChangeCatalog {name}"), script::ChangeCatalog(change).into());
    }
    for (name, mode) in each_variant![RenameMode::Replace {}, RenameMode::IfAbsent {}, RenameMode::Move {}] {
        add(format!("Rename {name}"), Op::Rename(Rename { from: key, to: key, mode }));
    }
    for (name, what) in each_variant![Property::Exists {}, Property::Encoding {}, Property::Bytes {}] {
        add(format!("Inspect {name}"), Op::Inspect(Inspect { key, what }));
    }
    for (name, combine) in each_variant![Combine::And {}, Combine::Or {}, Combine::Xor {}, Combine::Not {}] {
        add(format!("BitOp {name}"), Op::BitOp(BitOp { db: 3, combine, keys: list }));
    }
    for (name, overflow) in each_variant![Overflow::Wrap {}, Overflow::Saturate {}, Overflow::Fail {}] {
        add(format!("SetField {name}"), Op::SetField(SetField { key, field, value: -300, adds: true, overflow }));
    }
    for (name, at) in each_variant![ExpireAt::After { 0: -300 }, ExpireAt::At { 0: 1_700_000_000_000 }] {
        add(format!("Expire {name}"), Op::Expire(Expire { key, at, cond: ExpireCond::Always }));
    }
    for (name, cond) in each_variant![
        ExpireCond::Always {},
        ExpireCond::IfNone {},
        ExpireCond::IfSome {},
        ExpireCond::IfGreater {},
        ExpireCond::IfLess {},
        ExpireCond::IfSomeAndLess {},
    ] {
        add(format!("Expire cond {name}"), Op::Expire(Expire { key, at: ExpireAt::After(1), cond }));
    }
    for (name, link) in each_variant![Chained::None {}, Chained::Plain { 0: 300 }, Chained::Dependent { 0: 300 }] {
        let ops = encode_ops(&[Op::Del(Del { key })]).expect("a valid operation").to_vec().leak();
        add(format!("Wide {name}"), Op::Wide(wide::Wide { home: (name == "None").then_some(Slot(300)), link, ops }));
    }
    all.extend(collections::operations());
    all
}

fn batch(requests: &[(SessionTag, &[Op<'_>])]) -> Bytes {
    let mut entry = EntryBuilder::new(LogTime(1_700_000_000_000), -300);
    requests.iter().for_each(|(tag, ops)| entry.push(*tag, &encode_ops(ops).expect("valid operations")));
    entry.finish()
}

/// Log entries of data shards.
fn entries() -> Vec<(&'static str, Bytes)> {
    let (at, key) = (LogTime(300), key());
    let (set, del) = (Op::Set(Set::plain(key, b"value")), Op::Del(Del { key }));
    let victim = Victim { slot: key.slot, hash: u64::MAX / 3 };
    let limits = |policy| encode_set_limits(at, MemoryLimits { max_bytes: 1 << 30, policy });
    vec![
        ("Batch", batch(&[(TAG, &[set]), (TAG, &[del, set])])),
        ("OpenSession", encode_open_session(at, INCARNATION)),
        ("Advance", encode_advance(at)),
        ("ServeWaiters ExpiredBefore", encode_serve_waiters(at, Some(extras::waiters::EndedLeases::ExpiredBefore(at)))),
        ("ServeWaiters OfProcess", encode_serve_waiters(at, Some(extras::waiters::EndedLeases::OfProcess(7)))),
        ("CheckDigest", encode_check_digest(at, LogIndex(1024), u64::MAX)),
        ("SetLimits Evict", limits(LimitPolicy::Evict)),
        ("SetLimits Refuse", limits(LimitPolicy::Refuse)),
        ("UseVersion", encode_use_version(at, LogVersion::for_cluster(7))),
        ("Remove", encode_remove(at, &[victim], false).expect("a valid victim")),
        ("Remove expired", encode_remove(at, &[victim], true).expect("a valid victim")),
        ("Evict", encode_evict(at, &[(victim, u64::MAX - 1)], 300).expect("a valid victim")),
        ("SetHeadroom", encode_set_headroom(at, 300)),
        ("Prepare", Step::Prepare(JOB, Effects(&effects())).encode(at, -300)),
        ("Decide", decide(at)),
        ("Finish", Step::Finish(JOB, true).encode(at, -300)),
    ]
}

/// Of a wide job in one shard.
fn effects() -> Bytes {
    // Without the number of operations.
    encode_ops(&[Op::Del(Del { key: key() })]).expect("a valid operation").slice(1..)
}

fn decide(at: LogTime) -> Bytes {
    let replies = vec![(SessionTag { seq: Seq(2), low: Seq(1), ..TAG }, Some(Reply::Int(1))), (TAG, None)];
    let (participants, broken) = (vec![ShardId(300)], vec![(TAG.session, 300)]);
    Step::Decide(Decision { job: JOB, participants, broken, effects: Effects(&effects()), replies }).encode(at, -300)
}

/// For a new kind of entry, also add an example to [`entries`].
fn entry_again(bytes: &Bytes) -> Result<Vec<u8>, Box<dyn Error>> {
    let entry = decode_entry(bytes)?;
    let at = entry.stamp;
    let again = match entry.body {
        EntryBody::Batch(requests) => {
            let mut again = EntryBuilder::new(at, entry.wall_offset);
            for request in requests {
                again.push(request.tag, &encode_ops(&request.ops.iter().collect::<Vec<_>>())?);
            }
            again.finish()
        }
        EntryBody::OpenSession { gateway } => encode_open_session(at, gateway),
        EntryBody::Advance => encode_advance(at),
        EntryBody::ServeWaiters(ended) => encode_serve_waiters(at, ended),
        EntryBody::CheckDigest { index, digest } => encode_check_digest(at, index, digest),
        EntryBody::SetLimits(limits) => encode_set_limits(at, limits),
        EntryBody::UseVersion(version) => encode_use_version(at, version),
        EntryBody::Commit(step) => step.encode(at, entry.wall_offset),
        EntryBody::SetHeadroom(bytes) => encode_set_headroom(at, bytes),
        EntryBody::Evict { victims, above } => {
            let victims: Option<Vec<_>> = victims.with_digests().map(|(v, digest)| Some((v, digest?))).collect();
            encode_evict(at, &victims.ok_or("a digest is missing")?, above)?
        }
        EntryBody::Remove { victims, expired_only } => {
            encode_remove(at, &victims.iter().collect::<Vec<_>>(), expired_only)?
        }
    };
    Ok(again.into())
}

/// All chunks, each after its length.
fn snapshot_of_machine(mut machine: StateMachine) -> Vec<u8> {
    let mut out = Vec::new();
    let mut put = |chunk: Bytes| {
        out.extend_from_slice(&(chunk.len() as u32).to_le_bytes());
        out.extend_from_slice(&chunk);
    };
    put(machine.begin_snapshot().expect("no other snapshot"));
    loop {
        match machine.snapshot_step(1024) {
            SnapshotStep::Chunk(chunk) => put(chunk),
            SnapshotStep::Done(chunk) => break put(chunk),
            SnapshotStep::Sweeping => {}
            SnapshotStep::Idle => unreachable!("it was begun"),
        }
    }
    out
}

fn snapshot_again(bytes: &Bytes) -> Result<Vec<u8>, Box<dyn Error>> {
    let (mut rest, mut chunks) = (&bytes[..], Vec::new());
    while let Some((length, after)) = rest.split_first_chunk() {
        let (chunk, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or("a chunk is cut")?;
        chunks.push(chunk);
        rest = after;
    }
    let (first, others) = chunks.split_first().ok_or("no chunk")?;
    let mut restore = Restore::begin(first)?;
    others.iter().try_for_each(|chunk| restore.chunk(chunk).map(drop))?;
    Ok(snapshot_of_machine(restore.finish()?))
}

/// A shard with a session, a reply that it keeps, a limit and keys.
fn machine() -> StateMachine {
    let range = SlotRange { start: 0, end: SLOT_COUNT };
    let (log_time, applied) = (LogTime(1_700_000_000_000), LogIndex(299));
    let mut machine = StateMachine::new(ShardInit { range, epoch: Epoch(4), secret: 99, log_time, applied });
    let expiring = Set { expire: SetExpire::After(1000), ..Set::plain(key(), b"value") };
    let other = Op::IncrBy(IncrBy { key: KeyRef::new(0, b"other").expect("a short key"), by: 7 });
    let tag = SessionTag { session: SessionId(300), seq: Seq(1), low: Seq(0) };
    let limits = MemoryLimits { max_bytes: 1 << 30, policy: LimitPolicy::Refuse };
    let log = [
        encode_open_session(log_time, INCARNATION),
        batch(&[(tag, &[Op::Set(expiring), other])]),
        encode_set_limits(log_time, limits),
        encode_check_digest(log_time, LogIndex(301), 0),
    ];
    for (index, entry) in (300..).zip(log) {
        machine.apply(LogIndex(index), &entry).expect("a valid entry");
    }
    machine
}

fn raft_message(msg_type: MessageType) -> Message {
    Message { msg_type, to: 1 << 32 | 1, from: 1 << 32 | 2, term: 300, ..Message::default() }
}

fn envelope(body: Body) -> Envelope {
    Envelope { shard: SHARD, log_time: 1_700_000_000_000, floor: 5, body }
}

/// An append with `bytes` in its first entry.
fn append(bytes: usize) -> Envelope {
    let step = ConfStep { change: ConfChangeKind::Leave, epoch: Epoch(5) };
    let entry = Entry { term: 300, index: 8, data: vec![7; bytes].into(), ..Entry::default() };
    let (entry_type, context) = (EntryType::EntryConfChangeV2, step.encode().into());
    let change = Entry { entry_type, term: 300, index: 9, context, ..Entry::default() };
    let mut message = Message { log_term: 299, index: 7, commit: 6, ..raft_message(MessageType::MsgAppend) };
    message.set_entries(vec![entry, change].into());
    envelope(Body::Raft(message))
}

fn envelopes() -> Vec<(String, Envelope)> {
    use MessageType::*;
    let types = [
        MsgAppendResponse,
        MsgRequestVote,
        MsgRequestVoteResponse,
        MsgHeartbeat,
        MsgHeartbeatResponse,
        MsgTimeoutNow,
        MsgRequestPreVote,
        MsgRequestPreVoteResponse,
    ];
    let mut all: Vec<_> = types
        .into_iter()
        .map(|kind| {
            let context = Bytes::from_static(b"context");
            let (log_term, index, commit, commit_term) = (299, 7, 6, 298);
            let (reject, reject_hint) = (true, 4);
            let fields = Message { log_term, index, commit, commit_term, reject, reject_hint, ..raft_message(kind) };
            (first_word(&kind), envelope(Body::Raft(Message { context, ..fields })))
        })
        .collect();
    let mut snapshot = raft_message(MsgSnapshot);
    snapshot.set_snapshot(snapshot_of(7, 299, &members()));
    announce(&mut snapshot, &members());
    all.push((text("MsgSnapshot"), envelope(Body::Raft(snapshot))));
    all.push((text("MsgAppend"), append(3)));
    for (name, ok) in [("Sleep", false), ("Sleep ok", true)] {
        let (from, to) = (member(1).id, member(2).id);
        all.push((text(name), envelope(Body::Sleep { from, to, term: Term(300), index: 7, ok })));
    }
    all
}

fn encode_envelopes(envelopes: &[Envelope]) -> Vec<u8> {
    let mut out = Vec::new();
    envelopes.iter().for_each(|e| assert!(encode_envelope(&mut out, e), "{e:?} never leaves a node"));
    out
}

fn requests() -> impl IntoIterator<Item = (&'static str, Request)> {
    let encoded = |op: Op<'_>| encode_ops(&[op]).expect("a valid operation");
    let steps = each_variant![
        WideStep::Turn {},
        WideStep::EndTurn {},
        WideStep::Hold { room: 300, for_ms: 600 },
        WideStep::Execute { at: POSITION, number: 300, ops: encoded(Op::Get(Get { key: key() })) },
        WideStep::Prepare { at: POSITION, effects: effects() },
        WideStep::Finish { has_committed: true },
        WideStep::Ask { participant: SHARD },
    ];
    each_variant![
        RequestBody::Write { tag: TAG, ops: encoded(Op::Del(Del { key: key() })) },
        RequestBody::Read { ops: encoded(Op::Get(Get { key: key() })), room: 300 },
        RequestBody::OpenSession {},
        RequestBody::ReadIndex {},
        RequestBody::Cancel { ids: vec![7, 300] },
        RequestBody::PubSub { request: NodeRequest::CountPatterns.encode() },
        RequestBody::OpenWideSession {},
        RequestBody::Wide { 0: Box::new((JOB, WideStep::Turn)) },
    ]
    .into_iter()
    .chain(steps.map(|(name, step)| (name, RequestBody::Wide(Box::new((JOB, step))))))
    .map(|(name, body)| (name, Request { shard: SHARD, id: 300, body }))
}

/// Requests of clients to all nodes.
fn pubsub_requests() -> impl IntoIterator<Item = (String, NodeRequest<'static>)> {
    let (channel, payload) = (b"channel".as_slice(), b"message".as_slice());
    let list = List::Bytes(b"\x01\0\0\0a\x01\0\0\0b");
    let kinds = [("Channel", Kind::Channel), ("Pattern", Kind::Pattern), ("ShardChannel", Kind::ShardChannel)];
    let lists = kinds.map(|(name, kind)| (format!("List {name}"), NodeRequest::List { kind, pattern: Some(list) }));
    let kind = Kind::Channel;
    let others = [
        NodeRequest::Publish { kind, channel, payload },
        NodeRequest::List { kind, pattern: None },
        NodeRequest::Count { kind, channels: list },
        NodeRequest::CountPatterns,
        NodeRequest::KillScripts,
    ];
    lists.into_iter().chain(others.map(|request| (first_word(&request), request)))
}

fn answers() -> impl IntoIterator<Item = (String, Answer)> {
    let held = Held {
        position: POSITION,
        range: SlotRange::ALL,
        stamp: LogTime(300),
        wall_offset: -300,
        used: 300,
        limits: MemoryLimits { max_bytes: 1 << 30, policy: LimitPolicy::Refuse },
        reserve: Reserve { headroom: 300, ceiling: 1 << 30 },
    };
    let reports = each_variant![
        WideReport::Turn {},
        WideReport::Held { 0: Box::new(held) },
        WideReport::Executed { number: 300, result: Bytes::from_static(b"result") },
        WideReport::Logged {},
        WideReport::Failed {},
        WideReport::Outcome { participant: SHARD, has_committed: true },
    ];
    let reports = reports.map(|(name, report)| (format!("Wide {name}"), Answer::Wide(Box::new((JOB, report)))));
    each_variant![
        Answer::Outcome { 0: Outcome::Reply(Reply::Bulk(Bytes::from_static(b"value"))) },
        Answer::NotLeader { leader: Some(NodeId(2)), term: Term(300) },
        Answer::Lost {},
        Answer::Busy {},
        Answer::Larger { 0: 9_000_000 },
        Answer::Wide { 0: Box::new((JOB, WideReport::Turn)) },
    ]
    .map(|(name, answer)| (text(name), answer))
    .into_iter()
    .chain(reports)
}

/// Frames with the header of a link, and of the urgent channel.
fn frames() -> Vec<(&'static str, Bytes)> {
    let heartbeat = || link::Message::Raft(envelope(Body::Raft(raft_message(MessageType::MsgHeartbeat))));
    let request = Request { shard: SHARD, id: 300, body: RequestBody::ReadIndex };
    let send = |messages: Vec<link::Message>| -> Vec<Bytes> {
        let (mut link, mut out) = (Link::new(300), Vec::new());
        messages.into_iter().for_each(|message| assert!(link.push(message)));
        link.send(NodeId(2), MonoTime(0), &mut out);
        out.into_iter().map(|send| send.frame).collect()
    };
    let only = |message| send(vec![message]).pop().expect("a frame");
    // A heartbeat does not wait for a large message. Of this one, only the last part is short.
    let frames = send(vec![link::Message::Raft(append(PART_BYTES)), heartbeat()]);
    let [urgent, _, part] = &frames[..] else { panic!("an urgent frame and two parts, not {}", frames.len()) };
    vec![
        ("log", only(heartbeat())),
        ("requests", only(link::Message::Request(request))),
        ("answers", only(link::Message::Answer { shard: SHARD, id: 300, answer: Answer::Busy })),
        ("part", part.clone()),
        ("urgent", urgent.clone()),
    ]
}

fn frame_again(frame: &Bytes) -> Result<Vec<u8>, Box<dyn Error>> {
    if frame[0] == KIND_RAFT {
        return Ok([vec![KIND_RAFT], encode_envelopes(&decode_envelopes(&frame.slice(1..))?)].concat());
    }
    let (link, position, body) = link::split_header(frame)?;
    Ok([&frame[..1], &link.to_le_bytes(), &position.to_le_bytes(), &body].concat())
}

/// Messages between nodes that belong to no group.
fn controls() -> impl IntoIterator<Item = (&'static str, Control)> {
    let (round, hash, reason) = (300, u64::MAX, || text("why"));
    let replica = ReplicaReport {
        id: member(1).id,
        voters: vec![member(1)],
        outgoing: vec![member(2)],
        last_term: Term(300),
        last: LogIndex(7),
        votes: true,
        has_state: false,
        begins: LogIndex(5),
    };
    let group = GroupReport { shard: SHARD, led: false, term: Term(300), failed: true, replica: Some(replica) };
    let report = Report {
        uuid: Some(ClusterUuid(7)),
        generation: 2,
        epoch: Epoch(300),
        state: Some(vec![1, 2, 3]),
        addrs: addrs(),
        max_memory: 1 << 30,
        holds: 4,
        groups: vec![group],
    };
    each_variant![
        Control::Heartbeat { epoch: Epoch(300), share: 64 },
        Control::Ask {},
        Control::Answer { state: Some(vec![1, 2, 3]), addrs: addrs() },
        Control::Propose { record: vec![1, 2, 3] },
        Control::Accept { hash },
        Control::Refuse { hash, reason: reason(), lasting: true },
        Control::Found { hash },
        Control::Register { addrs: addrs(), max_memory: 1 << 30 },
        Control::RegisterRefused { refused: INCARNATION, by: Incarnation(7) },
        Control::SetDraining { draining: true },
        Control::Placement { state: vec![1, 2, 3] },
        Control::TakeCensus { round, version: (2, Epoch(300)), groups: vec![SHARD, ShardId::META] },
        Control::Census { round, report: Box::new(report) },
        Control::Recreate { command: vec![1, 2, 3] },
        Control::RecreateRefused { reason: reason() },
        Control::ProposeRecovery { record: vec![1, 2, 3] },
        Control::AcceptRecovery { hash },
        Control::RefuseRecovery { hash, reason: reason() },
        Control::Approve { round, nodes: vec![NodeId(2)], approved: true },
        Control::Approved { round },
        Control::ApproveRefused { round, reason: reason() },
        Control::Settled { shard: SHARD, epoch: Epoch(5), members: vec![member(1).id] },
        Control::AskLeaders { groups: vec![SHARD] },
        Control::Leads { groups: vec![(SHARD, Term(300))] },
        Control::ApproveNotNow { round, reason: reason() },
        Control::ApproveNotJoined { round, node: NodeId(2) },
        Control::Credit { link: 7, taken: 300 },
        Control::RegisterDeclined { refused: INCARNATION, reason: reason() },
        Control::Held { groups: vec![(SHARD, Need { held: 300, fixed: 7 })] },
        Control::Usage { groups: vec![(SHARD, Usage { fixed: 7, evictable: 300, next: 2, later: 3, age_ms: 900 })] },
        Control::Health {
            0: Health { gaps: Gaps { missed: vec![NodeId(2)], missed_by: vec![NodeId(300)] }, disk_wait_ms: 1_500 }
        },
        Control::Replace { replicas: vec![member(1).id] },
        Control::Finalize { version: 2 },
        Control::NodeReport { report: Bytes::from_static(b"report") },
        Control::BusyShards { shards: vec![ShardId(300)] },
    ]
}

/// Log entries of the meta group.
fn meta_commands() -> impl IntoIterator<Item = (&'static str, MetaCommand)> {
    let (node, incarnation, epoch) = (NodeId(2), INCARNATION, Epoch(5));
    let group = Recreation { shard: SHARD, epoch, recreated_by: node, index: LogIndex(300), term: Term(7) };
    each_variant![
        MetaCommand::Register { node, incarnation, addrs: addrs(), max_memory: 1 << 30 },
        MetaCommand::SetDraining { node, incarnation, draining: true },
        MetaCommand::Recreate { groups: vec![group], stopped: vec![(node, incarnation)] },
        MetaCommand::Approve { nodes: vec![node], approved: true, operator: false },
        MetaCommand::Place { shard: SHARD, was: vec![member(1).id], nodes: vec![node] },
        MetaCommand::Settled { shard: SHARD, epoch, members: vec![member(1).id] },
        MetaCommand::Forget { nodes: vec![(node, incarnation)] },
        MetaCommand::Replace { node, incarnation, replicas: vec![member(1).id] },
        MetaCommand::Finalize { version: 2 },
    ]
}

/// Changes of members, as the log has them.
fn changes() -> impl IntoIterator<Item = (&'static str, ConfStep)> {
    each_variant![
        ConfChangeKind::AddLearner { 0: member(4) },
        ConfChangeKind::Promote { 0: member(4).id },
        ConfChangeKind::Remove { 0: member(4).id },
        ConfChangeKind::Swap { promote: member(4).id, demote: member(1).id },
        ConfChangeKind::Leave {},
    ]
    .map(|(name, change)| (name, ConfStep { change, epoch: Epoch(300) }))
}

/// The metadata of replicas on disk.
fn records() -> impl IntoIterator<Item = (&'static str, GroupRecord)> {
    let (range, epoch) = (SlotRange { start: 0, end: SLOT_COUNT }, Epoch(5));
    each_variant![
        Start::NewShard { members: members(), range, epoch, secret: u64::MAX, log_time: LogTime(1_700_000_000_000) },
        Start::NewMeta { members: members(), state: vec![1, 2, 3] },
        Start::At { 0: Point { index: 300, term: 7, members: members() } },
    ]
    .map(|(name, start)| (name, GroupRecord { shard: SHARD, id: member(1).id, start }))
}

fn examples() -> Examples {
    let mut all = Examples::default();
    all.add(
        "answer",
        answers(),
        |answer| {
            let mut out = Vec::new();
            encode_answer(&mut out, SHARD, 300, answer);
            out
        },
        |bytes| {
            let mut out = Vec::new();
            decode_answers(bytes)?.iter().for_each(|(shard, id, answer)| encode_answer(&mut out, *shard, *id, answer));
            Ok(out)
        },
    );
    let data = Bytes::from_static(b"data");
    let (from, to, transfer) = (member(1).id, member(2).id, 300);
    let chunk = Chunk { shard: SHARD, from, to, transfer, seq: 7, last: true, data };
    all.add(
        "chunk",
        [("last", chunk)],
        |c| encode_chunk(c).into(),
        |bytes| Ok(encode_chunk(&decode_chunk(&bytes.slice(1..))?).into()),
    );
    let process = Process { incarnation: INCARNATION, boot: 300 };
    all.add(
        "relayed",
        [("frame", Relayed { from: NodeId(1), sender: process, to: NodeId(300), receiver: Some(process) })],
        |header| encode_relayed(header, &encode_control(&Control::Ask)).into(),
        |bytes| {
            let (header, inner) = decode_relayed(bytes)?.ok_or("not relayed")?;
            Ok(encode_relayed(&header, &inner).into())
        },
    );
    let kinds = each_variant![
        ChangeKind::Set {},
        ChangeKind::Expiry {},
        ChangeKind::Deleted {},
        ChangeKind::Expired {},
        ChangeKind::Evicted {},
        ChangeKind::Flushed {},
    ];
    let changes_of = kinds.iter().map(|(_, kind)| Change { kind: *kind, key: b"key" }).collect();
    all.add(
        "changes",
        [("every kind", ChangeBatch { next: POSITION, missed: true, changes: changes_of })],
        ChangeBatch::encode,
        |bytes| Ok(ChangeBatch::decode(bytes)?.encode()),
    );
    // Every event that decodes.
    let event = |code: u8| Some(postcard::take_from_bytes::<Event>(&[code]).ok()?.0);
    let events = (0..).map_while(event).map(|event| KeyEvent { db: 3, event, key: b"key" });
    let (of_wide_jobs, others) = events.partition(|event| event.event as u8 >= Event::Prepared as u8);
    let events = |changes| EventBatch { next: POSITION, missed: true, changes };
    all.add(
        "events",
        [("every kind", events(others)), ("of wide jobs", events(of_wide_jobs))],
        EventBatch::encode,
        |bytes| Ok(EventBatch::decode(bytes)?.encode()),
    );
    let verdicts = each_variant![
        Verdict::Going {},
        Verdict::Complete {},
        Verdict::Refused {},
        Verdict::Gap {},
        Verdict::Lacking { index: 300, term: 7, send: true },
        Verdict::Busy {},
    ];
    all.add(
        "chunk-ack",
        verdicts.map(|(name, verdict)| (name, ChunkAck { shard: SHARD, from, to, transfer, next: 8, verdict })),
        |ack| encode_chunk_ack(ack).into(),
        |bytes| Ok(encode_chunk_ack(&decode_chunk_ack(&bytes[1..])?).into()),
    );
    all.add(
        "control",
        controls(),
        |c| encode_control(c).into(),
        |bytes| Ok(encode_control(&decode_control(&bytes[1..])?).into()),
    );
    all.add("entry", entries(), |entry| entry.to_vec(), entry_again);
    all.add(
        "envelope",
        envelopes(),
        |e| encode_envelopes(std::slice::from_ref(e)),
        |bytes| Ok(encode_envelopes(&decode_envelopes(bytes)?)),
    );
    all.add("frame", frames(), |frame| frame.to_vec(), frame_again);
    all.add("member-change", changes(), ConfStep::encode, |bytes| Ok(ConfStep::decode(bytes)?.encode()));
    all.add("members", [("joint", members())], Members::encode, |bytes| Ok(Members::decode(bytes)?.encode()));
    all.add("meta-command", meta_commands(), MetaCommand::encode, |bytes| Ok(MetaCommand::decode(bytes)?.encode()));
    all.add(
        "operation",
        operations(),
        |op| encode_ops(&[*op]).expect("a valid operation").into(),
        |bytes| Ok(encode_ops(&OpsRef::parse(bytes)?.iter().collect::<Vec<_>>())?.into()),
    );
    all.add(
        "outcome",
        outcomes(),
        |outcome| {
            let mut out = Vec::new();
            encode_outcome(outcome, &mut out);
            out
        },
        |bytes| {
            let mut out = Vec::new();
            encode_outcome(&decode_outcome(bytes)?.0, &mut out);
            Ok(out)
        },
    );
    all.add(
        "replica-metadata",
        records(),
        |record| record.encode().into(),
        |bytes| Ok(GroupRecord::decode(bytes)?.encode().into()),
    );
    all.add(
        "pubsub-request",
        pubsub_requests(),
        |request| request.encode().into(),
        |bytes| Ok(NodeRequest::decode(bytes)?.encode().into()),
    );
    all.add(
        "request",
        requests(),
        |request| {
            let mut out = Vec::new();
            encode_request(&mut out, request);
            out
        },
        |bytes| {
            let mut out = Vec::new();
            decode_requests(bytes)?.iter().for_each(|request| encode_request(&mut out, request));
            Ok(out)
        },
    );
    let mut with_token = machine();
    let lock = Op::Acquire(Acquire { key: key(), owner: "1.a", most: 1, for_ms: 300 });
    let tag = SessionTag { session: SessionId(300), seq: Seq(2), low: Seq(0) };
    let index = LogIndex(with_token.applied().0 + 1);
    with_token.apply(index, &batch(&[(tag, &[Op::Del(Del { key: key() }), lock])])).expect("a valid entry");
    let mut with_tracker = machine();
    let track = Op::Track(Track { slot: Slot(0), tracker: 7, for_ms: 300 });
    with_tracker.apply(index, &batch(&[(tag, &[track])])).expect("a valid entry");
    let mut with_script = machine();
    let load = script::ChangeCatalog(CatalogChange::AddScript { sha: [7; 20], source: b"return", loaded: true });
    let watch = watch::WatchKey { key: key(), id: WATCH };
    with_script.apply(index, &batch(&[(tag, &[load.into(), watch.into()])])).expect("a valid entry");
    let mut with_version = machine();
    with_version.apply(index, &encode_use_version(LogTime(0), LogVersion::for_cluster(7))).expect("a valid entry");
    let mut with_jobs = machine();
    let prepare = Step::Prepare(JOB, Effects(&effects())).encode(LogTime(0), -300);
    for (index, entry) in
        (304..).zip([encode_use_version(LogTime(0), LogVersion::for_cluster(11)), decide(LogTime(0)), prepare])
    {
        with_jobs.apply(LogIndex(index), &entry).expect("a valid entry");
    }
    assert!(with_jobs.prepared() == Some(JOB) && with_jobs.has_committed(JOB, ShardId(300)));
    let mut with_replies = machine();
    let entries = [encode_use_version(LogTime(0), LogVersion::for_cluster(8)), encode_set_headroom(LogTime(0), 300)];
    for entry in entries {
        with_replies.apply(LogIndex(with_replies.applied().0 + 1), &entry).expect("a valid entry");
    }
    let machines = [
        ("with replies and headroom", with_replies),
        ("with a version", with_version),
        ("chunks", machine()),
        ("with wide jobs", with_jobs),
        ("with a fencing token", with_token),
        ("with a tracker", with_tracker),
        ("with a script and a watch", with_script),
    ]
    .into_iter()
    .chain(collections::machines())
    .map(|(name, m)| (name, Mutex::new(Some(m))));
    let take = |m: &Mutex<Option<StateMachine>>| snapshot_of_machine(m.lock().unwrap().take().expect("encoded once"));
    all.add("snapshot", machines, take, snapshot_again);
    collections::add_codes(&mut all);
    all.add("table", [("full", table())], MetaState::encode, |bytes| Ok(MetaState::decode(bytes)?.encode()));
    all
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

fn unhex(text: &str) -> Option<Bytes> {
    let digits = text.as_bytes().chunks(2).map(|two| u8::from_str_radix(std::str::from_utf8(two).ok()?, 16).ok());
    digits.collect::<Option<Vec<u8>>>().map(Bytes::from)
}

fn is_older_form(name: &str) -> bool {
    name.rsplit_once(" v").is_some_and(|(_, version)| version.parse::<u32>().is_ok())
}

const WAYS_OUT: &str = "
Was this an accident? Then repair the code. Nodes with earlier programs could not read the new bytes, and this program
could not read theirs.

Is it intended? Then follow \"Change a format\" in CONTRIBUTING.md: old programs must refuse the new bytes by their
version. Afterwards write the new lines:
  CREMA_UPDATE_GOLDEN=1 cargo test --workspace --lib golden";

#[test]
fn no_format_has_changed() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden").join("formats.txt");
    let file = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let (head, lines): (Vec<&str>, Vec<&str>) = file.lines().partition(|line| line.starts_with('#'));
    let split = |line: &str| line.split_once(" = ").map(|(name, bytes)| (name.to_owned(), bytes.to_owned()));
    let mut pinned: BTreeMap<String, String> =
        lines.iter().map(|line| split(line).unwrap_or_else(|| panic!("not NAME = HEX: {line}"))).collect();
    assert_eq!(pinned.len(), lines.len(), "a name exists twice");

    let examples = examples();
    let (mut new, mut changed) = (Vec::new(), Vec::new());
    for (name, bytes) in &examples.bytes {
        let now = hex(bytes);
        match pinned.insert(name.clone(), now.clone()) {
            None => new.push(format!("{name} = {now}")),
            Some(before) if before != now => changed.push(format!("{name}\n  before: {before}\n  now:    {now}")),
            Some(_) => {}
        }
    }
    for (name, bytes) in &pinned {
        let known = examples.bytes.contains_key(name);
        assert!(known || is_older_form(name), "{name}: there is no example for this line in tests/src/golden.rs");
        let subject = name.split(' ').next().unwrap_or_default();
        let again = examples.again.get(subject).unwrap_or_else(|| panic!("{name}: unknown subject"));
        let bytes = unhex(bytes).unwrap_or_else(|| panic!("{name}: not hexadecimal"));
        let decoded = again(&bytes).unwrap_or_else(|e| panic!("this program cannot read {name}: {e}"));
        assert!(!known || decoded == bytes, "{name} changes when it is decoded and encoded: {}", hex(&decoded));
    }

    if std::env::var_os("CREMA_UPDATE_GOLDEN").is_some() {
        let lines = pinned.iter().map(|(name, bytes)| format!("{name} = {bytes}"));
        let text: String = head.into_iter().map(str::to_owned).chain(lines).map(|line| line + "\n").collect();
        std::fs::write(&path, text).expect("the file can be written");
        // Cargo hides what a successful test prints with macros.
        let mut out = std::io::stderr();
        let _ = writeln!(out, "{} new lines, {} replaced", new.len(), changed.len());
        for line in &changed {
            let _ = writeln!(out, "replaced: {line}");
        }
        if !changed.is_empty() {
            let _ = writeln!(out, "If this program still reads an old form, add its line again as `NAME v1`.");
        }
        return;
    }
    assert!(changed.is_empty(), "the bytes of a format have changed:\n{}\n{WAYS_OUT}", changed.join("\n"));
    assert!(
        new.is_empty(),
        "examples without a line. Add them with CREMA_UPDATE_GOLDEN=1 cargo test --workspace --lib golden:\n{}",
        new.join("\n")
    );
}

#[test]
fn every_operation_has_an_example() {
    // Zeros are enough for the fields of every operation.
    let known = |code: &u8| OpsRef::trusted(&[&[1, *code][..], &[0; 64]].concat()).unwrap().iter().next().is_some();
    let codes: BTreeSet<u8> = operations().iter().map(|(_, op)| encode_ops(&[*op]).unwrap()[1]).collect();
    let missing: Vec<u8> = (0..0x80).filter(known).filter(|code| !codes.contains(code)).collect();
    assert!(missing.is_empty(), "add examples to `operations` for these wire codes: {missing:?}");
    assert!(known(&0) && !known(&0x7f), "the test distinguishes known codes");
}
