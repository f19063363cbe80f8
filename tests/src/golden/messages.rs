//! Examples of the messages between nodes.

use super::*;
use crema_core::job::UnsettledSlots;
use crema_core::{UploadId, UploadProgress};
use crema_shard::message::{EntryId, HistoryStep, InterestStep, LeaseStep, Offer};

pub(super) fn raft_message(msg_type: MessageType) -> Message {
    Message { msg_type, to: 1 << 32 | 1, from: 1 << 32 | 2, term: 300, ..Message::default() }
}

pub(super) fn envelope(body: Body) -> Envelope {
    Envelope { shard: SHARD, log_time: 1_700_000_000_000, floor: 5, body }
}

/// An append with `bytes` in its first entry.
pub(super) fn append(bytes: usize) -> Envelope {
    let step = ConfStep { change: ConfChangeKind::Leave, epoch: Epoch(5) };
    let entry = Entry { term: 300, index: 8, data: vec![7; bytes].into(), ..Entry::default() };
    let (entry_type, context) = (EntryType::EntryConfChangeV2, step.encode().into());
    let change = Entry { entry_type, term: 300, index: 9, context, ..Entry::default() };
    let mut message = Message { log_term: 299, index: 7, commit: 6, ..raft_message(MessageType::MsgAppend) };
    message.set_entries(vec![entry, change].into());
    envelope(Body::Raft(message))
}

pub(super) fn envelopes() -> Vec<(String, Envelope)> {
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
    let at = crema_core::MonoTime(5_000);
    for (name, step) in [
        ("Lease ask", LeaseStep::Ask(at)),
        ("Lease grant", LeaseStep::Grant(at, 7)),
        ("Lease revoke", LeaseStep::Revoke),
        ("Lease release", LeaseStep::Release(at)),
    ] {
        all.push((text(name), envelope(Body::Lease { from: member(1).id, to: member(2).id, term: Term(300), step })));
    }
    let entry = EntryId { index: 7, term: 300, hash: Some(5) };
    for (name, step) in [
        ("History tell", HistoryStep::Tell(entry)),
        ("History ask", HistoryStep::Ask(EntryId { hash: None, ..entry })),
        ("History differs", HistoryStep::Differs { goes_on: true }),
    ] {
        all.push((text(name), envelope(Body::History { from: member(1).id, to: member(2).id, term: Term(300), step })));
    }
    let keys = Bytes::from_static(b"1234567");
    all.push((text("Uses"), envelope(Body::Uses { from: member(1).id, to: member(2).id, keys })));
    all
}

pub(super) fn encode_envelopes(envelopes: &[Envelope]) -> Vec<u8> {
    let mut out = Vec::new();
    envelopes.iter().for_each(|e| assert!(encode_envelope(&mut out, e), "{e:?} never leaves a node"));
    out
}

pub(super) fn requests() -> impl IntoIterator<Item = (&'static str, Request)> {
    let encoded = |op: Op<'_>| encode_ops(&[op]).expect("a valid operation");
    let steps = each_variant![
        TxnStep::GlobalLock {},
        TxnStep::ReleaseGlobalLock {},
        TxnStep::Lock { room: 300, for_ms: 600 },
        TxnStep::Execute { at: POSITION, number: 300, ops: encoded(Op::Get(Get { key: key() })) },
        TxnStep::Prepare { at: POSITION, effects: effects() },
        TxnStep::Finish { has_committed: true },
        TxnStep::Ask { participant: SHARD },
        TxnStep::RankedLock { room: 300, for_ms: 600, rank: 7 },
        TxnStep::LogOffer { 0: offer() },
        TxnStep::Release { 0: offer().source },
        TxnStep::Keep { 0: offer().source },
        TxnStep::Pass { 0: offer() },
    ];
    let del = || encoded(Op::Del(Del { key: key() }));
    each_variant![
        RequestBody::Write { tag: TAG, ops: del(), since: None, unsettled: UnsettledSlots::default() },
        RequestBody::Read { ops: encoded(Op::Get(Get { key: key() })), room: 300 },
        RequestBody::LongRead { ops: encoded(Op::Get(Get { key: key() })), room: 300, most: 1 << 30 },
        RequestBody::OpenSession {},
        RequestBody::ReadIndex {},
        RequestBody::Cancel { ids: vec![7, 300] },
        RequestBody::PubSub { request: NodeRequest::CountPatterns.encode() },
        RequestBody::OpenCrossShardSession {},
        RequestBody::Txn { 0: Box::new((JOB, TxnStep::GlobalLock)) },
        RequestBody::Copies { index: Some(crema_core::LogIndex(300)), on_disk: true },
    ]
    .into_iter()
    .chain([("WriteSince", Vec::new()), ("WriteWithUnsettled", vec![SlotRange { start: 300, end: 4_096 }])].map(
        |(name, slots)| {
            let (since, unsettled) = (Some(crema_core::WallTime(1 << 40)), UnsettledSlots::new(slots));
            (name, RequestBody::Write { tag: TAG, ops: del(), since, unsettled })
        },
    ))
    .chain(steps.map(|(name, step)| (name, RequestBody::Txn(Box::new((JOB, step))))))
    .map(|(name, body)| (name, Request { shard: SHARD, id: 300, body, splits: 0 }))
}

/// Requests of clients to all nodes.
pub(super) fn pubsub_requests() -> impl IntoIterator<Item = (String, NodeRequest<'static>)> {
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
        NodeRequest::CountReceivers { kind, channel: b"news" },
        NodeRequest::Offer(Offer {
            is_alone: true,
            is_lost: false,
            sent: crema_core::WallTime(1 << 40),
            leader: Some((SHARD, Term(300))),
            kind,
            channel,
            payload,
        }),
        NodeRequest::Stamp { last: 300, stamp: 1 << 50 },
    ];
    let calls = [
        Call::List { caller: 1 << 50, filters: list },
        Call::Kill { caller: 1 << 50, filters: list },
        Call::Unblock { client: 1 << 50, with_error: true },
        Call::Find { client: 1 << 50, user: b"default" },
        Call::Invalidate { client: 1 << 50, keys: Some(list) },
        Call::Pause { ms: 300, only_writes: true },
        Call::Unpause,
        Call::AddScript { source: b"return 1" },
        Call::ForgetScripts,
        Call::RunningFunction { resp3: true },
        Call::Cursor {
            id: 1 << 50,
            action: crema_core::search::CursorAction::Read(Some(7)),
            reader: crema_shard::message::CursorReader { db: 1, resp3: true, user: b"default" },
        },
        Call::Quiesce { epoch: crema_core::Epoch(300) },
    ];
    let calls = calls.map(|call| (format!("Call {}", first_word(&call)), NodeRequest::Call(call)));
    lists.into_iter().chain(others.map(|request| (first_word(&request), request))).chain(calls)
}

pub(super) fn answers() -> impl IntoIterator<Item = (String, Answer)> {
    let held = LockedShard {
        position: POSITION,
        range: SlotRange::ALL,
        stamp: LogTime(300),
        wall_offset: -300,
        used: 300,
        limits: MemoryLimits { max_bytes: 1 << 30, policy: LimitPolicy::Refuse },
        reserve: Reserve { headroom: 300, ceiling: 1 << 30, is_disk_full: false },
        has_key_locks: false,
    };
    let reports = each_variant![
        TxnReport::GlobalLock {},
        TxnReport::Locked { 0: Box::new(held) },
        TxnReport::Executed { number: 300, result: Bytes::from_static(b"result") },
        TxnReport::Logged {},
        TxnReport::Failed {},
        TxnReport::Outcome { participant: SHARD, has_committed: true },
        TxnReport::LockedAfter { 0: Box::new(held), 1: crema_core::shard_state::script_clock::ScriptClock(1 << 50) },
        TxnReport::LockedInDoubt { 0: Box::new(held), 1: Default::default(), 2: vec![JOB] },
        TxnReport::LockedWithFences {
            0: Box::new(held),
            1: Default::default(),
            2: vec![JOB],
            3: vec![(300, super::FENCED)]
        },
        TxnReport::Wanted { 0: 7 },
        TxnReport::OfferLogged { 0: LogIndex(300) },
        TxnReport::Appended { replica: ReplicaId(3), term: Term(4), index: LogIndex(300) },
    ];
    let reports = reports.map(|(name, report)| (format!("Wide {name}"), Answer::Txn(Box::new((JOB, report)))));
    each_variant![
        Answer::Outcome { 0: Outcome::Reply(Reply::Bulk(Bytes::from_static(b"value"))) },
        Answer::NotLeader { leader: Some(NodeId(2)), term: Term(300) },
        Answer::Lost {},
        Answer::Busy {},
        Answer::Long {},
        Answer::Working {},
        Answer::NeedsLog {},
        Answer::Kept { 0: 300 },
        Answer::Worked { micros: 300, stops_writes: true },
        Answer::Larger { 0: 9_000_000 },
        Answer::Txn { 0: Box::new((JOB, TxnReport::GlobalLock)) },
    ]
    .map(|(name, answer)| (text(name), answer))
    .into_iter()
    .chain(reports)
}

/// Frames with the header of a link, and of the urgent channel.
pub(super) fn frames() -> Vec<(&'static str, Bytes)> {
    let heartbeat = || link::Message::Raft(envelope(Body::Raft(raft_message(MessageType::MsgHeartbeat))));
    let request = Request { shard: SHARD, id: 300, body: RequestBody::ReadIndex, splits: 0 };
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
    let (mut link, mut bulk) = (Link::new(300), Vec::new());
    let answer = Answer::Outcome(Outcome::Reply(Reply::Bulk(vec![7; 40].into())));
    limits::set_request_limits(limits::RequestLimits { chunk_bytes: 4, ..limits::RequestLimits::REAL });
    link.push_unordered(link::Message::Answer { shard: SHARD, id: 300, answer });
    link.send(NodeId(2), MonoTime(0), &mut bulk);
    limits::set_request_limits(limits::RequestLimits::REAL);
    vec![
        ("bulk first", bulk[0].frame.clone()),
        ("bulk last", bulk[2].frame.clone()),
        ("log", only(heartbeat())),
        ("requests", only(link::Message::Request(request))),
        ("answers", only(link::Message::Answer { shard: SHARD, id: 300, answer: Answer::Busy })),
        ("part", part.clone()),
        ("urgent", urgent.clone()),
    ]
}

pub(super) fn frame_again(frame: &Bytes) -> Result<Vec<u8>, Box<dyn Error>> {
    if frame[0] == KIND_RAFT {
        return Ok([vec![KIND_RAFT], encode_envelopes(&decode_envelopes(&frame.slice(1..))?)].concat());
    }
    let (link, position, body) = link::split_header(frame)?;
    Ok([&frame[..1], &link.to_le_bytes(), &position.to_le_bytes(), &body].concat())
}

/// Messages between nodes that belong to no group.
pub(super) fn controls() -> impl IntoIterator<Item = (&'static str, Control)> {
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
    let fork = crema_shard::message::TableFork {
        uuid: ClusterUuid(7),
        incarnation: Incarnation(9),
        version: (2, Epoch(300)),
        side: vec![NodeId(1), NodeId(3)],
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
        Control::Edit { revision: 300, edits: edits() },
        Control::NodeReport { report: Bytes::from_static(b"report") },
        Control::BusyShards { shards: vec![ShardId(300)] },
        Control::Uploads {
            0: vec![UploadProgress {
                id: UploadId { gateway: Incarnation(7), number: 300 },
                total: 1 << 30,
                arrived: 300
            }]
        },
        Control::LongWork { working: vec![ShardId(300)], waiting: vec![SHARD] },
        Control::MayIGo {},
        Control::Go {},
        Control::LoadWithFullShard { 0: load(), 1: SHARD },
        Control::Reshape { 0: crema_shard::shape::Change::Aim(crema_shard::shape::Goal::Rules) },
        Control::Divided { 0: super::divided() },
        Control::United { 0: super::united() },
        Control::Load { 0: load() },
        Control::DetailedLoad {
            0: load(),
            1: crema_shard::message::LoadDetail {
                paused_percent: 70,
                direct: 300,
                wide: 200,
                wide_writes: 100,
                full_shard: Some(SHARD)
            }
        },
        Control::BacksUp { 0: true },
        Control::Interest { 0: InterestStep::List(crema_core::MonoTime(5_000), vec![7, 300]) },
        Control::LagsBehindMessages {},
        Control::IndexesLag { 0: vec![SHARD] },
        Control::OpenSearches { process: 7, listed_until: 300, numbers: vec![5, 200] },
        Control::TableFork { 0: fork },
        Control::DiskRoom { 0: crema_shard::DiskRoom::Reserve },
    ]
}

fn load() -> crema_shard::message::Load {
    use crema_shard::message::{Load, Sample, Size};
    let [first, last] = [300, 301].map(crema_core::Slot);
    let (sample, size) =
        (Sample { first, last, has_undeclared_keys: true }, Size { shard: SHARD, bytes: 300, middle: Some(last) });
    Load {
        detail: Default::default(),
        busy_percent: 85,
        requests: 300,
        cross_shard: 200,
        samples: vec![sample],
        sizes: vec![size],
    }
}
