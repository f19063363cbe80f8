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
use crema_core::job::{LockedShard, Reserve};
use crema_core::log::codec::{EntryBody, encode_remove, encode_serve_waiters};
use crema_core::log::commit::{Decision, Step, encode_reply};
use crema_core::log::snapshot::{Restore, SnapshotStep};
use crema_core::operation::cross_shard::Link as Chained;
use crema_core::operation::{
    Effects, bits::*, change_feed::*, compare::*, copies, cross_shard, dump, dump::*, expiry::*, hyperloglog::*,
    inspect::*, keys::*, keyspace::*, large, lock::*, number::*, rename::*, script, string::*, watch,
};
use crema_core::reply::{Packed, decode_outcome, encode_outcome};
use crema_core::shard_state::changes::{Change, ChangeBatch, ChangeKind, Event, EventBatch, KeyEvent, Position};
use crema_core::shard_state::offers::{LogPlace, OfferEntry, ValueOffer};
use crema_core::shard_state::script_catalog::CatalogChange;
use crema_core::shard_state::splits::{Merge, Split};
use crema_core::shard_state::watches::WatchId;
use crema_core::*;
use crema_shard::cluster::table::{Departed, End, MetaCommand, Moving, Recreated, Recreation, Shape};
use crema_shard::cluster::table::{Divided, InitialMembers, Intent, Origin};
use crema_shard::group::durable::{GroupRecord, Start};
use crema_shard::group::transfer::Point;
use crema_shard::links::link::{self, Link, PART_BYTES};
use crema_shard::members::{ConfChangeKind, ConfStep, Member, Members};
use crema_shard::message::United;
use crema_shard::message::shared::{Edits, Name, Setting, Shared};
use crema_shard::message::*;
use crema_shard::operator::Recovery;
use crema_shard::shape::{self, Goal, Reason};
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
        [$((recorded_name(stringify!($type), stringify!($variant)), $type::$variant { $($fields)* }),)*]
    }};
}

mod collections;
mod feeds;
mod fuzz;
mod logs;
mod messages;
mod offers;
mod operations;

use messages::*;
use operations::operations;

const SHARD: ShardId = ShardId(3);
const FENCED: crema_core::shard_state::fences::FencedWrites =
    crema_core::shard_state::fences::FencedWrites { shard: SHARD, is_cross_shard_session: true, first: 0, last: 300 };
/// A list that has only [`FENCED`].
const FENCE_LIST: &[u8] = &[1, 3, 1, 0, 0xac, 2];
const AUTHOR: crema_core::shard_state::author::Author = crema_core::shard_state::author::Author::Write {
    coordinator: Some(crema_core::ShardId(3)),
    session: crema_core::SessionId(300),
    seq: crema_core::Seq(301),
};
const POSITION: Position = Position { epoch: Epoch(4), index: LogIndex(300) };
const TAG: SessionTag = SessionTag { session: SessionId(300), seq: Seq(7), low: Seq(5) };
const INCARNATION: Incarnation = Incarnation(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef);

const JOB: TxnId = TxnId { coordinator: SHARD, epoch: Epoch(4), term: Term(5), number: 300 };
const UPLOAD: UploadId = UploadId { gateway: INCARNATION, number: 300 };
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
        origin: None,
        end: None,
        splits: 0,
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
        shared: Default::default(),
        shape: Default::default(),
    }
}

fn edits() -> Edits {
    use Setting::*;
    let settings = [MaxMemory, Eviction, ScriptLimit, IdleTimeout, Keepalive].map(Name::Setting);
    let user = (Name::User("app".into()), Some("on nopass ~app:* resetchannels +@all".into()));
    let set = settings.map(|name| (name, Some("300".into())));
    Edits([user, (Name::User("old".into()), None)].into_iter().chain(set).collect())
}

fn divided() -> Divided {
    let (first_replica, parents) = (member(1).id, vec![member(2)]);
    let group = InitialMembers { first_replica, term: Term(7), epoch: Epoch(5), parents }.encode();
    let split = Split { number: 2, child: ShardId(300), range: SlotRange { start: 300, end: SLOT_COUNT }, group };
    Divided { parent: SHARD, log_epoch: Epoch(5), birth: (split, LogIndex(300)) }
}

fn united() -> United {
    let (at, range) = (Position { epoch: Epoch(5), index: LogIndex(300) }, SlotRange { start: 300, end: SLOT_COUNT });
    let merge = Merge { number: 2, right: ShardId(300), range, job: JOB, seal: at, seal_term: Term(7), shift_ms: 0 };
    United { merge_target: SHARD, at, merge }
}

/// It has a shard for each reason.
fn table_with_splits() -> MetaState {
    use Reason::*;
    let (mut table, first_replica, parent) = (table(), member(1).id, ShardId(0));
    let (split, merge) = (Some(Intent { parent, at: crema_core::Slot(300), first_replica }), Some([SHARD, parent]));
    let (split_at, merged_at) = (WallTime(300), WallTime(301));
    table.shape = Shape { goal: Goal::Count(300), split, merge, reason: Count, split_at, merged_at };
    let shard = |reason| {
        let origin = Origin { parent, index: LogIndex(300), term: Term(7), log_epoch: Epoch(5), first_replica, reason };
        let end = End { merge_target: parent, merge: united().at, seal: united().at, reason };
        ShardPlacement { splits: 2, origin: Some(origin), end: Some(end), ..table.shards[0].clone() }
    };
    table.shards = [Operator, Count, Nodes, Size, Load, Idle, CrossShard].map(shard).into();
    table
}

fn table_with_home() -> MetaState {
    let table = table_with_splits();
    MetaState { shape: Shape { reason: Reason::Home, ..table.shape }, ..table }
}

fn table_with_users() -> MetaState {
    MetaState { shared: Shared::default().edited(&edits()).expect("it is small").into(), ..table() }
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
        Reply::Packed { 0: Packed::new(vec![Reply::Int(1), Reply::Nil], true).into() },
        Reply::Run { 0: [Reply::Int(1), Reply::Nil].into_iter().collect() },
        Reply::Receivers { index: LogIndex(300), position: 2 },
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

/// The golden files keep the name under which a variant was first recorded.
fn recorded_name(of: &str, variant: &'static str) -> &'static str {
    match (of, variant) {
        ("TxnStep" | "TxnReport", "GlobalLock") => "Turn",
        ("TxnStep", "ReleaseGlobalLock") => "EndTurn",
        ("TxnStep", "Lock") => "Hold",
        ("TxnReport", "Locked") => "Held",
        ("RequestBody" | "Answer", "Txn") => "Wide",
        ("RequestBody", "OpenCrossShardSession") => "OpenWideSession",
        _ => variant,
    }
}

fn first_word(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(|c| c.is_alphanumeric()).collect()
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
        (
            "ServeWaiters ExpiredBefore",
            encode_serve_waiters(at, Some(shard_state::waiters::EndedLeases::ExpiredBefore(at))),
        ),
        ("ServeWaiters OfProcess", encode_serve_waiters(at, Some(shard_state::waiters::EndedLeases::OfProcess(7)))),
        ("CheckDigest", encode_check_digest(at, LogIndex(1024), u64::MAX)),
        ("SetLimits Evict", limits(LimitPolicy::Evict)),
        ("SetLimits Refuse", limits(LimitPolicy::Refuse)),
        ("UseVersion", encode_use_version(at, LogVersion::for_cluster(7))),
        ("Remove", encode_remove(at, &[victim], false).expect("a valid victim")),
        ("Remove expired", encode_remove(at, &[victim], true).expect("a valid victim")),
        ("Evict", encode_evict(at, &[(victim, u64::MAX - 1)], 300).expect("a valid victim")),
        ("SetHeadroom", encode_set_headroom(at, 300)),
        ("SetRules", encode_set_rules(at, &rules())),
        ("Split", divided().birth.0.encode(at)),
        ("Seal", Merge::encode_seal(JOB)),
        ("Merge", united().merge.encode()),
        ("Merge with a shift", Merge { shift_ms: -120_000, ..united().merge }.encode()),
        ("Offer", OfferEntry::Offer(offer()).encode()),
        ("Accept", OfferEntry::Accept(offer().source).encode()),
        ("Release", OfferEntry::Release(vec![offer().source]).encode()),
        ("Prepare", Step::Prepare(JOB, Effects(&effects())).encode(at, -300)),
        ("Decide", decide(at)),
        ("Narrow", Step::Narrow(JOB).encode(at, -300)),
        ("Finish", Step::Finish(JOB, true).encode(at, -300)),
        ("Chunk", LargeEntry::new(Bytes::from_static(b"head"), vec![0; 300].into()).next().expect("a chunk")),
    ]
}

fn rules() -> DatabaseRules {
    let mut rules = DatabaseRules::default();
    rules.0[0] = Some(DatabaseRule::default());
    rules.0[1] = Some(DatabaseRule { eviction: Some(EvictionPolicy::Lru), max_bytes: 300 });
    rules
}

fn offer() -> Box<ValueOffer> {
    let [source, target] = [3, 300].map(|shard| LogPlace { shard: ShardId(shard), at: united().at });
    Box::new(ValueOffer { job: JOB, source, target, db: 1, key: Bytes::from_static(b"key") })
}

/// Of a cross-shard transaction in one shard.
fn effects() -> Bytes {
    // Without the number of operations.
    encode_ops(&[Op::Del(Del { key: key() })]).expect("a valid operation").slice(1..)
}

fn decide(at: LogTime) -> Bytes {
    let reply = encode_reply(Reply::Int(1));
    let replies = vec![(SessionTag { seq: Seq(2), low: Seq(1), ..TAG }, &reply[..]), (TAG, &[])];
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
        EntryBody::Chunk(chunk) => chunk.encode(),
        EntryBody::Split(split) => split.encode(at),
        EntryBody::Seal(job) => Merge::encode_seal(job),
        EntryBody::Merge(merge) => merge.encode(),
        EntryBody::Offer(entry) => entry.encode(),
        EntryBody::Advance => encode_advance(at),
        EntryBody::ServeWaiters(ended) => encode_serve_waiters(at, ended),
        EntryBody::CheckDigest { index, digest } => encode_check_digest(at, index, digest),
        EntryBody::SetLimits(limits) => encode_set_limits(at, limits),
        EntryBody::UseVersion(version) => encode_use_version(at, version),
        EntryBody::Commit(step) => step.encode(at, entry.wall_offset),
        EntryBody::SetHeadroom(bytes) => encode_set_headroom(at, bytes),
        EntryBody::SetRules(rules) => encode_set_rules(at, &rules),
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
        MetaCommand::Edit { revision: 300, edits: edits() },
        MetaCommand::Reshape {
            change: shape::Change::Split(SHARD, crema_core::Slot(300)),
            reason: Reason::Size,
            now: WallTime(300)
        },
        MetaCommand::Divided { 0: divided() },
        MetaCommand::United { 0: united() },
        MetaCommand::CancelMerge { 0: [SHARD, ShardId(300)] },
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
        ConfChangeKind::Demote { 0: std::array::from_fn(|i| (i < 2).then(|| member(i as u64 + 1).id)) },
    ]
    .map(|(name, change)| (name, ConfStep { change, epoch: Epoch(300) }))
}

/// The metadata of replicas on disk.
fn records() -> impl IntoIterator<Item = (&'static str, GroupRecord)> {
    let (range, epoch) = (SlotRange { start: 0, end: SLOT_COUNT }, Epoch(5));
    each_variant![
        Start::NewShard { members: members(), range, epoch, secret: u64::MAX, log_time: LogTime(1_700_000_000_000) },
        Start::NewMeta { members: members(), state: vec![1, 2, 3] },
        Start::Born { 0: Point { index: 300, term: 7, members: members() }, 1: ShardId(300) },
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
        [("every kind", ChangeBatch { changes: changes_of, ..ChangeBatch::empty(POSITION, true) })],
        ChangeBatch::encode,
        |bytes| Ok(ChangeBatch::decode(bytes)?.encode()),
    );
    // Every event that decodes.
    let event = |code: u8| Some(postcard::take_from_bytes::<Event>(&[code]).ok()?.0);
    let events = (0..).map_while(event).map(|event| KeyEvent { db: 3, event, key: b"key" });
    let (of_documents, events): (_, Vec<_>) = events.partition(|event| event.event as u8 >= Event::JsonSet as u8);
    let (of_cross_shard_jobs, others) =
        events.into_iter().partition(|event| event.event as u8 >= Event::Prepared as u8);
    let events = |changes| EventBatch { changes, ..EventBatch::empty(POSITION, true) };
    let set = KeyEvent { db: 3, event: Event::Set, key: b"key" };
    let with_author = EventBatch { authors: vec![(0, Some(AUTHOR)), (1, None)], ..events(vec![set; 2]) };
    all.add(
        "events",
        [
            ("every kind", events(others)),
            ("of wide jobs", events(of_cross_shard_jobs)),
            ("of documents", events(of_documents)),
            ("with an author", with_author),
        ],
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
    let steps = each_variant![
        BackupStep::Reserve {},
        BackupStep::Keep {},
        BackupStep::Pull { 0: 300 },
        BackupStep::Release {},
        BackupStep::ReserveWithFeed {}
    ];
    let reports = each_variant![
        BackupReport::Reserved { keys: 300 },
        BackupReport::NotYet {},
        BackupReport::Chunk { number: 300, data: b"chunk".to_vec().into(), is_last: true },
        BackupReport::Ended { 0: BackupEnd::Lost },
    ];
    let ends = each_variant![
        BackupEnd::Lost {},
        BackupEnd::Occupied {},
        BackupEnd::Snapshot {},
        BackupEnd::Checkpoint {},
        BackupEnd::Memory {}
    ];
    let reports = reports.into_iter().chain(ends.map(|(name, why)| (name, BackupReport::Ended(why))));
    let bodies = steps.map(|(name, step)| (name, BackupBody::Step(step))).into_iter();
    let bodies = bodies.chain(reports.map(|(name, report)| (name, BackupBody::Report(report))));
    all.add(
        "backup",
        bodies.map(|(name, body)| (name, BackupMessage { backup: 300, shard: SHARD, body })),
        |message| encode_backup(message).into(),
        |bytes| Ok(encode_backup(&decode_backup(&bytes[1..])?).into()),
    );
    all.add(
        "feed",
        feeds::messages(),
        |message| encode_feed(message).into(),
        |bytes| Ok(encode_feed(&decode_feed(&bytes[1..])?).into()),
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
    let mut with_upload = machine();
    let upload = large::UploadChunk { id: UPLOAD, total: 300, at: 0, bytes: b"chunk" };
    for (index, entry) in
        (304..).zip([encode_use_version(LogTime(0), LogVersion::for_cluster(13)), batch(&[(tag, &[upload.into()])])])
    {
        with_upload.apply(LogIndex(index), &entry).expect("a valid entry");
    }
    assert_eq!(with_upload.uploads().map(|upload| upload.total).sum::<u64>(), 300);
    let mut with_fences = machine();
    let fences = crema_core::operation::fences::SetFences { slot: Slot(300), process: 300, list: FENCE_LIST };
    with_fences.apply(LogIndex(304), &batch(&[(tag, &[fences.into()])])).expect("a valid entry");
    assert_eq!(with_fences.clock_and_fences_for(SHARD).1, [(300, FENCED)]);
    let mut with_rules = machine();
    let pause = crema_core::operation::backup::PauseDatabase { db: 9, ms: 300 };
    for (index, entry) in (304..).zip([encode_set_rules(LogTime(0), &rules()), batch(&[(tag, &[pause.into()])])]) {
        with_rules.apply(LogIndex(index), &entry).expect("a valid entry");
    }
    assert!(*with_rules.rules() == rules() && with_rules.end_of_pause().is_some());
    let machines = [
        ("with databases", with_rules),
        ("with fences", with_fences),
        ("with offers", offers::with_offers()),
        ("with a stage", with_upload),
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
    all.add(
        "table",
        [
            ("full", table()),
            ("with users", table_with_users()),
            ("with splits", table_with_splits()),
            ("with a home", table_with_home()),
        ],
        MetaState::encode,
        |bytes| Ok(MetaState::decode(bytes)?.encode()),
    );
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
