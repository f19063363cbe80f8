use super::*;
use crate::replica::{ReadMode, ReplicaInit};
use crate::timing::Timing;
use crema_core::{Epoch, Incarnation, LogIndex, LogTime, ShardId, ShardInit, SlotRange, WallTime};
use raft::Storage;

const SHARD: ShardId = ShardId(1);

fn at(ms: u64) -> Now {
    Now { mono: MonoTime(ms * 1_000_000), wall: WallTime(ms) }
}

fn member(n: u64) -> Member {
    Member { id: ReplicaId(n), node: NodeId(n), incarnation: Incarnation(1) }
}

fn members() -> Members {
    Members { voters: vec![member(1), member(2)], epoch: Epoch(1), ..Members::default() }
}

fn machine(applied: u64) -> StateMachine {
    let range = SlotRange { start: 0, end: 9 };
    let applied = LogIndex(applied);
    StateMachine::new(ShardInit { range, epoch: Epoch(1), secret: 5, log_time: LogTime(7), applied })
}

fn init(id: u64, applied: u64, durable: bool) -> ReplicaInit {
    ReplicaInit {
        shard: SHARD,
        id: ReplicaId(id),
        members: Members::default(),
        machine: Machine::Data(Box::new(machine(applied))),
        log_time: LogTime(7),
        timing: Timing::default(),
        max_log_bytes: 1 << 20,
        context_prefix: 1,
        read_mode: ReadMode::Lease,
        chunk_bytes: 64,
        checkpoint_log_bytes: durable.then_some(1 << 20),
        eviction: None,
    }
}

fn logger() -> slog::Logger {
    slog::Logger::root(slog::Discard, slog::o!())
}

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

fn take(r: &mut Replica, chunk: &Chunk) -> Vec<(u32, Verdict)> {
    take_at(r, 1, chunk)
}

fn take_at(r: &mut Replica, ms: u64, chunk: &Chunk) -> Vec<(u32, Verdict)> {
    let mut out = Effects::default();
    r.take_chunk(member(1), chunk, at(ms).mono, &mut out);
    out.host.chunk_acks.iter().map(|(_, a)| (a.next, a.verdict)).collect()
}

#[test]
fn a_replica_without_a_state_also_asks_members_that_joined_later() {
    let machine = Machine::Data(Box::new(machine(crate::group::log_store::BOOTSTRAP_INDEX)));
    let bootstrapped = ReplicaInit { members: members(), machine, ..init(1, 0, false) };
    let mut r = Replica::bootstrapped(bootstrapped, true, &logger(), at(0)).unwrap();
    let log = &mut r.raw.raft.raft_log;
    let step = ConfStep { change: ConfChangeKind::AddLearner(member(9)), epoch: Epoch(2) };
    let (entry_type, context) = (EntryType::EntryConfChangeV2, step.encode().into());
    let entry = Entry { entry_type, context, index: log.last_index() + 1, term: 1, ..Entry::default() };
    log.append(&[entry]);
    r.machine = Machine::Missing(r.applied());
    let mut out = Effects::default();
    r.ask_for_state(at(1).mono, &mut out);
    assert_eq!(out.host.chunk_acks.iter().map(|(to, _)| to.id.0).collect::<Vec<_>>(), [2, 9]);
}

#[test]
fn a_replica_that_needs_no_snapshot_reports_what_is_durable() {
    let durable = crate::group::log_store::BOOTSTRAP_INDEX;
    let first_state = Machine::Data(Box::new(machine(durable)));
    let bootstrapped = ReplicaInit { members: members(), machine: first_state, ..init(2, 0, false) };
    let mut r = Replica::bootstrapped(bootstrapped, false, &logger(), at(0)).unwrap();
    // As while a snapshot is being installed.
    r.machine = Machine::Data(Box::new(machine(durable + 3)));
    let point = Point { index: durable + 3, term: 1, members: members() };
    let first = chunk(0, postcard::to_stdvec(&point).unwrap().into(), false);
    let mut out = Effects::default();
    r.take_chunk(member(1), &first, at(1).mono, &mut out);
    assert_eq!(out.host.chunk_acks[0].1.verdict, Verdict::Refused);
    let Body::Raft(m) = &out.host.envelopes[0].1.body else { panic!("a message of Raft") };
    assert_eq!((m.msg_type, m.to, m.index, m.reject), (MessageType::MsgAppendResponse, 1, durable, false));
}

#[test]
fn a_stalled_snapshot_is_replaced_by_one_from_another_sender() {
    let mut r = Replica::empty(init(2, 0, false), &logger(), at(0)).unwrap();
    r.machine = Machine::Missing(LogIndex(1));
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
    let mut r = Replica::empty(init(2, 0, false), &logger(), at(0)).unwrap();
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
    let mut r = Replica::empty(init(2, 0, true), &logger(), at(0)).unwrap();
    assert_eq!(take(&mut r, &chunks[0]), [], "acknowledged when it is written");
    assert_eq!(take(&mut r, &chunks[2]), [(1, Verdict::Gap)], "chunk 0 was received but is not written yet");
    assert_eq!(take(&mut r, &chunks[0]), [(0, Verdict::Going)], "a duplicate is no gap");
    assert_eq!(take(&mut r, &chunks[1]), []);
}

#[test]
fn snapshots_to_a_refusing_member_start_with_growing_delays() {
    let machine = Machine::Data(Box::new(machine(crate::group::log_store::BOOTSTRAP_INDEX)));
    let bootstrapped = ReplicaInit { members: members(), machine, ..init(1, 0, false) };
    let mut r = Replica::bootstrapped(bootstrapped, true, &logger(), at(0)).unwrap();
    let mut now = 0;
    let begins = |r: &mut Replica, now: &mut u64| {
        let refused_at = *now;
        loop {
            let _ = r.raw.store().snapshot(0, 2);
            r.keep_snapshot(true, at(*now));
            if r.snapshots.outgoing.is_some() {
                return *now - refused_at;
            }
            *now += 100;
            assert!(*now - refused_at < 120_000);
        }
    };
    let answer = |r: &mut Replica, now: u64, verdict| {
        let transfer = r.snapshots.transfers;
        let ack = ChunkAck { shard: SHARD, from: ReplicaId(2), to: ReplicaId(1), transfer, next: 0, verdict };
        r.chunk_acked(NodeId(2), ack, at(now));
        assert!(r.snapshots.outgoing.is_none());
    };
    let refuse = |r: &mut Replica, now| answer(r, now, Verdict::Refused);
    for wait in [0, 1_000, 1_000] {
        assert_eq!(begins(&mut r, &mut now), wait, "while another member sends its state");
        answer(&mut r, now, Verdict::Busy);
    }
    now += 1_000;
    let mut waits = Vec::new();
    for _ in 0..9 {
        waits.push(begins(&mut r, &mut now));
        refuse(&mut r, now);
    }
    assert_eq!(waits, [0, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 60_000, 60_000]);
    // A successful transfer resets the delay.
    begins(&mut r, &mut now);
    let index = r.snapshots.point().unwrap();
    let progress = r.raw.raft.mut_prs().get_mut(2).unwrap();
    progress.matched = index;
    r.keep_snapshot(false, at(now));
    r.stop_snapshot();
    assert_eq!(begins(&mut r, &mut now), 0);
    refuse(&mut r, now);
    assert_eq!(begins(&mut r, &mut now), 1_000, "the first delay again");
    // So does a change of members.
    refuse(&mut r, now);
    r.members_changed();
    assert_eq!(begins(&mut r, &mut now), 0);
}
