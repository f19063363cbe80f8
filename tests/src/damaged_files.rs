//! Opens damaged files with the storage code of a node (`docs/design/damage.md`).

use crate::process::Scratch;
use crema_core::log::snapshot::SnapshotStep;
use crema_core::{
    Epoch, Incarnation, LogIndex, LogTime, NodeId, ReplicaId, ShardId, ShardInit, SlotRange, StateMachine,
};
use crema_node::disk::{Batch, CheckpointId, CheckpointWriter, DataDir, LogEngine, LogOptions, LogWrite, Mode};
use crema_node::driver::storage::Opened;
use crema_shard::group::Machine;
use crema_shard::group::durable::{GroupRecord, Start, StoredData};
use crema_shard::group::transfer::Point;
use crema_shard::members::{Member, Members};
use raft::eraftpb::{Entry, HardState};
use std::path::{Path, PathBuf};

const REPLICAS: std::ops::RangeInclusive<u64> = 1..=3;
/// Each replica's checkpoint. Three entries follow.
const STATE: u64 = 5;
/// Each replica's entries get their own block.
const ENTRY_BYTES: usize = 8_000;

fn point(id: u64) -> Point {
    let member = Member { id: ReplicaId(id), node: NodeId(1), incarnation: Incarnation(1) };
    let members = Members { voters: vec![member], epoch: Epoch(1), ..Members::default() };
    Point { index: STATE, term: 1, members }
}

fn write_checkpoint(dir: &Path, id: u64) {
    let range = SlotRange { start: 0, end: 9 };
    let (epoch, log_time, applied) = (Epoch(1), LogTime(7), LogIndex(STATE));
    let mut machine = StateMachine::new(ShardInit { range, epoch, secret: 5, log_time, applied });
    let mut file = CheckpointWriter::create(dir, id, STATE).unwrap();
    file.chunk(&postcard::to_stdvec(&point(id)).unwrap()).unwrap();
    file.chunk(&machine.begin_snapshot().unwrap()).unwrap();
    loop {
        match machine.snapshot_step(64) {
            SnapshotStep::Chunk(piece) => file.chunk(&piece).unwrap(),
            SnapshotStep::Done(piece) => break file.chunk(&piece).unwrap(),
            SnapshotStep::Sweeping => {}
            SnapshotStep::Idle => unreachable!("it was begun"),
        }
    }
    file.finish().unwrap();
}

/// Three replicas, each with a checkpoint and three entries.
fn written() -> Scratch {
    let scratch = Scratch::new().unwrap();
    let (dir, _) = DataDir::open(scratch.path(), 1, "c", Mode::Durable).unwrap();
    let states = dir.checkpoint_dir().unwrap();
    let (mut engine, _) = LogEngine::open(&dir.log_dir().unwrap(), LogOptions::default()).unwrap();
    let write = |id| {
        write_checkpoint(&states, id);
        let start = Start::At(point(id));
        let record = GroupRecord { shard: ShardId(id as u32 - 1), id: ReplicaId(id), start };
        let entry = |index| Entry { index, term: 1, data: vec![id as u8; ENTRY_BYTES].into(), ..Entry::default() };
        LogWrite {
            replica: id,
            entries: (STATE + 1..=STATE + 3).map(entry).collect(),
            hard: Some(HardState { term: 1, vote: id, commit: STATE + 2, ..HardState::default() }),
            meta: Some(record.encode().to_vec()),
            compact_to: Some(STATE),
            ..LogWrite::default()
        }
    };
    engine.write(&[Batch { number: 1, writes: REPLICAS.map(write).collect() }]).unwrap();
    // A later write, as on a node that kept running.
    let hard = HardState { term: 1, vote: 3, commit: STATE + 3, ..HardState::default() };
    let last = LogWrite { replica: 3, hard: Some(hard), ..LogWrite::default() };
    engine.write(&[Batch { number: 2, writes: vec![last] }]).unwrap();
    scratch
}

fn log_file(dir: &Path) -> PathBuf {
    dir.join("log").join("1.log")
}

fn flip(file: &Path, at: impl Fn(&[u8]) -> usize) {
    let mut bytes = std::fs::read(file).unwrap();
    let at = at(&bytes);
    bytes[at] ^= 0x10;
    std::fs::write(file, bytes).unwrap();
}

/// Whether a replica has its state, whether it is not retired, and its number of entries.
type Standing = (bool, bool, usize);

/// As a node does: its incarnation, and its replicas by id.
fn open(dir: &Path) -> (u128, Vec<Standing>) {
    let mut opened = Opened::open(dir, NodeId(1), "c", 16 << 20, || Ok(99)).unwrap();
    let mut data = opened.take_stored().unwrap();
    let replicas = data.replicas().unwrap();
    let batches = Vec::from_iter(std::iter::from_fn(|| data.next_entries().unwrap()));
    let standing = replicas.iter().map(|replica| {
        let has_state = !matches!(data.state(&replica.record).unwrap(), Machine::Missing(_));
        let own = batches.iter().filter(|(id, _)| *id == replica.record.id);
        (has_state, replica.retired.is_none(), own.map(|(_, entries)| entries.len()).sum())
    });
    (opened.identity().incarnation, standing.collect())
}

const WHOLE: Standing = (true, true, 3);

#[test]
fn damage_to_one_replica_leaves_the_others_and_the_incarnation() {
    let dir = written();
    let (incarnation, replicas) = open(dir.path());
    assert_eq!(replicas, [WHOLE; 3]);
    let checkpoint = CheckpointId { replica: 1, index: STATE }.path(&dir.path().join("checkpoints"));
    flip(&checkpoint, |bytes| bytes.len() / 2);
    let second = |bytes: &[u8]| bytes.windows(64).position(|w| w == [2; 64]).unwrap() + ENTRY_BYTES + 200;
    flip(&log_file(dir.path()), second);
    for _ in 0..3 {
        let (now, replicas) = open(dir.path());
        assert_eq!(now, incarnation);
        assert_eq!(replicas, [(false, true, 3), (true, false, 0), WHOLE]);
    }
    std::fs::remove_file(checkpoint).unwrap();
    assert_eq!(open(dir.path()).1[0], (false, true, 3), "a missing checkpoint counts as damaged");
}

#[test]
fn a_flipped_bit_between_the_entries_costs_nothing() {
    let dir = written();
    let (incarnation, _) = open(dir.path());
    let file = log_file(dir.path());
    let whole = std::fs::read(&file).unwrap();
    let of = |id: u8| move |w: &[u8]| *w == [id; 64];
    // After the entries of one replica, and before the fields of the next entry.
    let from = whole.windows(64).rposition(of(1)).unwrap() + 64 + 1;
    let to = whole.windows(64).position(of(2)).unwrap() - 5;
    assert!(to - from > 100, "{from}..{to}");
    for at in (0..69).step_by(20).chain((from..to).step_by(9)) {
        flip(&file, |_| at);
        let (now, replicas) = open(dir.path());
        assert!(now == incarnation && replicas == [WHOLE; 3], "byte {at}: {replicas:?}");
        std::fs::write(&file, &whole).unwrap();
    }
}

#[test]
fn a_lost_end_of_the_log_ends_the_incarnation_and_keeps_the_data() {
    let dir = written();
    let (incarnation, _) = open(dir.path());
    // The last opening has begun a new file.
    let files = std::fs::read_dir(dir.path().join("log")).unwrap().map(|entry| entry.unwrap().path());
    let first_write = |path: &PathBuf| path.file_stem()?.to_str()?.parse::<u64>().ok();
    let file = files.max_by_key(first_write).unwrap();
    let bytes = std::fs::read(&file).unwrap();
    let end = bytes.iter().rposition(|b| *b != 0).unwrap();
    // A part of the last write is there, but neither of its heads.
    std::fs::write(&file, &bytes[..end - 100]).unwrap();
    let (now, replicas) = open(dir.path());
    assert_ne!(now, incarnation);
    assert_eq!(replicas, [(true, false, 3); 3]);
    let (later, replicas) = open(dir.path());
    assert_eq!((later, replicas), (now, vec![(true, false, 3); 3]), "the new incarnation stays");
}
