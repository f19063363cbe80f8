use super::*;
use crate::group::Group;
use crate::group::log_store::BOOTSTRAP_INDEX;
use crate::group::testing::*;
use bytes::Bytes;
use crema_core::log::snapshot::SnapshotStep;
use crema_core::{Epoch, LogIndex, ReplicaId};

fn chunk(seq: u32, data: Bytes, last: bool) -> Chunk {
    Chunk { shard: SHARD, from: ReplicaId(1), to: ReplicaId(2), transfer: 9, seq, last, data }
}

fn snapshot_chunks() -> Vec<Chunk> {
    let point = Point { index: 5, term: 1, members: members() };
    let mut m = machine(5);
    let mut data = vec![(postcard::to_stdvec(&point).unwrap().into(), false)];
    data.push((m.begin_snapshot().unwrap(), false));
    loop {
        match m.snapshot_step(64) {
            SnapshotStep::Chunk(d) => data.push((d, false)),
            SnapshotStep::Done(d) => {
                data.push((d, true));
                break;
            }
            SnapshotStep::Sweeping => {}
            SnapshotStep::Idle => unreachable!("the snapshot was started"),
        }
    }
    data.into_iter().zip(0..).map(|((d, last), seq)| chunk(seq, d, last)).collect()
}

fn take(r: &mut Group, chunk: &Chunk) -> Vec<(u32, Verdict)> {
    take_at(r, 1, chunk)
}

fn take_at(r: &mut Group, ms: u64, chunk: &Chunk) -> Vec<(u32, Verdict)> {
    let mut out = Effects::default();
    r.take_chunk((member(1), chunk), (false, &|_, _, _| false), at(ms).mono, &mut out);
    out.host.chunk_acks.iter().map(|(_, a)| (a.next, a.verdict)).collect()
}

#[test]
fn a_replica_without_a_state_also_asks_members_that_joined_later() {
    let mut r = voter(1);
    let log = &mut r.raft.consensus.for_test().raft_log;
    let step = ConfStep { change: ConfChangeKind::AddLearner(member(9)), epoch: Epoch(2) };
    let (entry_type, context) = (EntryType::EntryConfChangeV2, step.encode().into());
    let entry = Entry { entry_type, context, index: log.last_index() + 1, term: 1, ..Entry::default() };
    log.append(&[entry]);
    r.state.machine = Machine::Missing(r.applied());
    let mut out = Effects::default();
    r.receiver.ask_for_state(&r.raft, &r.state, at(1).mono, &mut out);
    assert_eq!(out.host.chunk_acks.iter().map(|(to, _)| to.id.0).collect::<Vec<_>>(), [2, 9]);
}

#[test]
fn a_replica_that_needs_no_snapshot_reports_what_is_durable() {
    let durable = BOOTSTRAP_INDEX;
    let mut r = voter(2);
    // As while a snapshot is being installed.
    r.state.machine = Machine::Data(Box::new(machine(durable + 3)));
    let point = Point { index: durable + 3, term: 1, members: members() };
    let first = chunk(0, postcard::to_stdvec(&point).unwrap().into(), false);
    let mut out = Effects::default();
    r.take_chunk((member(1), &first), (false, &|_, _, _| false), at(1).mono, &mut out);
    assert_eq!(out.host.chunk_acks[0].1.verdict, Verdict::Refused);
    let Body::Raft(m) = &out.host.envelopes[0].1.body else { panic!("a message of Raft") };
    assert_eq!((m.msg_type, m.to, m.index, m.reject), (MessageType::MsgAppendResponse, 1, durable, false));
}

#[test]
fn a_stalled_snapshot_is_replaced_by_one_from_another_sender() {
    let mut r = Group::blank(init(2, 0, false), at(0)).unwrap();
    r.state.machine = Machine::Missing(LogIndex(1));
    let chunks = snapshot_chunks();
    let second = |seq: usize| Chunk { transfer: 11, ..chunks[seq].clone() };
    assert_eq!(take_at(&mut r, 1, &chunks[0]), [(1, Verdict::Going)]);
    assert_eq!(take_at(&mut r, 1_000, &second(0)), [(0, Verdict::Busy)]);
    assert_eq!(take_at(&mut r, 1_500, &second(1)), [(0, Verdict::Gap)], "the gap belongs to the second transfer");
    assert_eq!(take_at(&mut r, 2_500, &second(0)), [(1, Verdict::Going)]);
}

#[test]
fn a_receiver_reports_gaps_and_acknowledges_duplicates_again() {
    let chunks = snapshot_chunks();
    let last = chunks.len() as u32;
    assert!(last >= 3, "the point, the head, and at least one more chunk");
    let mut r = Group::blank(init(2, 0, false), at(0)).unwrap();
    assert_eq!(take(&mut r, &chunks[1]), [(0, Verdict::Gap)], "the first chunk is lost");
    assert_eq!(take(&mut r, &chunks[0]), [(1, Verdict::Going)]);
    assert_eq!(take(&mut r, &chunks[2]), [(1, Verdict::Gap)]);
    assert_eq!(take(&mut r, &chunks[0]), [(1, Verdict::Going)], "a duplicate");
    for c in &chunks[1..] {
        let verdict = if c.last { Verdict::Complete } else { Verdict::Going };
        assert_eq!(take(&mut r, c), [(c.seq + 1, verdict)]);
    }
    assert_eq!(take(&mut r, &chunks[1]), [(last, Verdict::Complete)]);
}

#[test]
fn on_disk_a_gap_starts_after_the_last_received_chunk() {
    let chunks = snapshot_chunks();
    let mut r = Group::blank(init(2, 0, true), at(0)).unwrap();
    assert_eq!(take(&mut r, &chunks[0]), [], "acknowledged when it is written");
    assert_eq!(take(&mut r, &chunks[2]), [(1, Verdict::Gap)], "chunk 0 was received but is not written yet");
    assert_eq!(take(&mut r, &chunks[0]), [(0, Verdict::Going)], "a duplicate is no gap");
    assert_eq!(take(&mut r, &chunks[1]), []);
}

/// The entries up to `last`, from the leader.
fn append(r: &mut Group, last: u64) {
    let entries = (r.last_index().0 + 1..=last).map(|index| Entry { index, term: 1, ..Entry::default() });
    let (index, log_term) = (r.last_index().0, r.raft.consensus.log().last_term());
    let mut m =
        Message { msg_type: MessageType::MsgAppend, from: 1, to: 2, term: 1, index, log_term, ..Message::default() };
    m.set_entries(Vec::from_iter(entries).into());
    step(r, m);
}

/// A heartbeat that reports a majority with a state up to this entry.
fn hear_quorum(r: &mut Group, index: u64) {
    step(r, Message { msg_type: MessageType::MsgHeartbeat, from: 1, to: 2, term: 1, index, ..Message::default() });
}

fn step(r: &mut Group, m: Message) {
    let envelope = Envelope { shard: SHARD, log_time: 0, floor: 0, body: Body::Raft(m) };
    let process = crema_core::Process { incarnation: member(1).incarnation, ..Default::default() };
    let above = |_: &Group| crate::group::Activity::Busy;
    assert!(
        r.step((member(1).node, process), envelope, (above, &|_, _, _| false), at(1), &mut Effects::default()).is_ok()
    );
}

fn take_without_room(r: &mut Group, chunks: &[Chunk], needs_log: bool) {
    for chunk in chunks {
        r.take_chunk((member(1), chunk), (true, &|_, _, _| needs_log), at(1).mono, &mut Effects::default());
    }
}

#[test]
fn a_state_stays_if_its_log_may_be_part_of_the_majority_or_of_a_split() {
    let cases =
        [(4, 5, false, true), (4, 4, false, false), (4, 0, false, false), (5, 6, false, false), (4, 5, true, false)];
    for (last, quorum, needs_log, sheds) in cases {
        let mut r = voter(2);
        append(&mut r, last);
        hear_quorum(&mut r, quorum);
        take_without_room(&mut r, &snapshot_chunks()[..2], needs_log);
        assert_eq!(r.state.lacks_state(), sheds, "{last} entries, a majority with a state has {quorum}");
    }
}

#[test]
fn no_entry_commits_through_a_replica_that_has_shed_its_state() {
    let (mut r, chunks) = (voter(2), snapshot_chunks());
    hear_quorum(&mut r, 5);
    take_without_room(&mut r, &chunks[..2], false);
    append(&mut r, 6);
    assert_eq!(r.last_index().0, BOOTSTRAP_INDEX);
    take_without_room(&mut r, &chunks[2..], false);
    append(&mut r, 6);
    assert_eq!(r.last_index().0, 6);
    assert_eq!(take_at(&mut r, 9_000, &Chunk { transfer: 11, ..chunks[0].clone() }), []);
    assert!(r.receiver.prepared.is_some(), "another transfer does not take the new state away");
}

#[test]
fn only_a_replica_without_a_state_marks_its_acknowledgements() {
    for lacks_state in [false, true] {
        let (mut r, mut out) = (voter(2), Effects::default());
        if lacks_state {
            r.state.machine = Machine::Missing(r.applied());
        }
        append(&mut r, 4);
        commit(&mut r, |_: &mut Group, _, _: &mut Effects| {}, &mut out);
        let Body::Raft(m) = &out.host.envelopes[0].1.body else { panic!("a message of Raft") };
        assert_eq!((m.msg_type, m.index, m.context.is_empty()), (MessageType::MsgAppendResponse, 4, !lacks_state));
    }
}

#[test]
fn a_state_stays_after_the_log_has_passed_the_snapshot() {
    let (mut r, chunks) = (voter(2), snapshot_chunks());
    hear_quorum(&mut r, 20);
    chunks[..2].iter().for_each(|chunk| _ = take(&mut r, chunk));
    append(&mut r, 9);
    assert!(r.take_ready(at(1), &mut Effects::default()).is_ok());
    r.raft.commit_to(LogIndex(9));
    r.raft.consensus.store_mut().compact(8);
    take_without_room(&mut r, &chunks[1..2], false);
    assert!(!r.state.lacks_state());
}

#[test]
fn an_incomplete_snapshot_goes_when_the_log_has_committed_its_entry() {
    let mut r = voter(2);
    snapshot_chunks()[..2].iter().for_each(|chunk| _ = take(&mut r, chunk));
    append(&mut r, 5);
    for committed in [4, 5] {
        r.raft.commit_to(LogIndex(committed));
        hear_quorum(&mut r, 0);
        assert_eq!(r.receiver.progress().is_some(), committed == 4);
    }
}
