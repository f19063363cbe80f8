//! The data of a replica on disk, and its recovery.
//!
//! ```text
//!   record:      where the log starts --- Founded | At(point) --- beside the entries, changed together with them
//!   checkpoint:  the state at a point, in a file of its own; durable before a record names it
//!
//!   restart: record -> state machine (first state, or the file's) -> apply the committed entries after it
//!              |-- the checkpoint is damaged: it votes, and gets a snapshot from another replica
//!              \-- the log is damaged: retired; it gets a new id, and its state is for others
//! ```
//!
//! See `docs/design/damage.md`.

use super::log_store::BOOTSTRAP_INDEX;
use super::machine::{Machine, restore_machine};
use super::transfer::Point;
use crate::cluster::table::{MetaMachine, MetaState};
use crate::members::Members;
use bytes::Bytes;
use crema_core::wire::{decode_versioned, encode_versioned};
use crema_core::{CodecError, Epoch, LogIndex, LogTime, ReplicaId, ShardId, ShardInit, SlotRange, StateMachine};
use raft::eraftpb::{Entry, HardState};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

const VERSION: u8 = 2;

/// A replica's data on disk, except its entries. A replica without a state has no record, because it has acknowledged
/// nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRecord {
    /// The group.
    pub shard: ShardId,
    /// The replica.
    pub id: ReplicaId,
    /// Where its log starts.
    pub start: Start,
}

/// The state before the first entry of a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Start {
    /// The first state of a new shard.
    NewShard {
        /// The members.
        members: Members,
        /// The slots.
        range: SlotRange,
        /// Placement epoch.
        epoch: Epoch,
        /// Seed of the key hash.
        secret: u64,
        /// Where log time starts.
        log_time: LogTime,
    },
    /// The first state of a new meta group.
    NewMeta {
        /// The members.
        members: Members,
        /// The encoded bootstrap record.
        state: Vec<u8>,
    },
    /// A checkpoint.
    At(Point),
    /// The child of a split of this shard, before its first checkpoint. The parent has its state.
    Born(Point, ShardId),
}

impl GroupRecord {
    /// Encodes a version byte, then postcard.
    pub fn encode(&self) -> Bytes {
        encode_versioned(VERSION, self).into()
    }

    /// Decodes the result of [`GroupRecord::encode`].
    pub fn decode(bytes: &[u8]) -> Result<GroupRecord, CodecError> {
        decode_versioned(VERSION, bytes)
    }

    /// The point before the first entry.
    pub fn begins_at(&self) -> Point {
        let bootstrapped = |members: &Members| Point {
            index: BOOTSTRAP_INDEX,
            term: crate::group::log_store::BOOTSTRAP_TERM,
            members: members.clone(),
        };
        match &self.start {
            Start::NewShard { members, .. } | Start::NewMeta { members, .. } => bootstrapped(members),
            Start::At(point) | Start::Born(point, _) => point.clone(),
        }
    }

    /// The point of the checkpoint, if any.
    pub fn point(&self) -> Option<&Point> {
        match &self.start {
            Start::At(point) => Some(point),
            _ => None,
        }
    }

    /// The state at the start of the log. `chunks` are those of the checkpoint, if any, starting with the point.
    ///
    /// # Errors
    /// The checkpoint is damaged. Then the replica has only [`GroupRecord::missing_state`].
    pub fn read_state(&self, mut chunks: impl Iterator<Item = Result<Bytes, String>>) -> Result<Machine, String> {
        let applied = LogIndex(BOOTSTRAP_INDEX);
        match &self.start {
            Start::NewShard { range, epoch, secret, log_time, .. } => {
                let (range, epoch, secret, log_time) = (*range, *epoch, *secret, *log_time);
                let init = ShardInit { range, epoch, secret, log_time, applied };
                Ok(Machine::Data(Box::new(StateMachine::new(init))))
            }
            Start::NewMeta { state, .. } => {
                let state = MetaState::decode(state).map_err(|e| e.to_string())?;
                state.check()?;
                Ok(Machine::Meta(Box::new(MetaMachine::new(Arc::new(state), applied))))
            }
            Start::Born(..) => Ok(self.missing_state()),
            Start::At(point) => {
                let head = chunks.next().ok_or("no state")??;
                if postcard::from_bytes::<Point>(&head).ok().as_ref() != Some(point) {
                    return Err("it belongs to another index".to_owned());
                }
                restore_machine(self.shard, point, chunks)
            }
        }
    }

    /// A placeholder for the state at the start of the log.
    pub fn missing_state(&self) -> Machine {
        Machine::Missing(LogIndex(self.begins_at().index))
    }
}

/// A replica, as its log on disk describes it. [`StoredData`] has its state and its entries.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Recovered {
    /// Its record.
    pub record: GroupRecord,
    /// Its term.
    pub term: u64,
    /// Its vote in this term, or 0.
    pub vote: u64,
    /// Entries up to this index are committed.
    pub commit: u64,
    /// The last entry that counts, or the index of its state.
    pub last_index: u64,
    /// Why a vote or an acknowledged entry may be missing. Then its id must not be reused.
    pub retired: Option<String>,
}

impl Recovered {
    /// `terms` has the indexes of the stored entries in ascending order, with their terms. `log_damage` describes known
    /// gaps. Parts that do not fit together count as damage too.
    pub fn new(
        record: GroupRecord,
        hard: &HardState,
        terms: impl IntoIterator<Item = (RangeInclusive<u64>, u64)>,
        mut log_damage: Option<String>,
    ) -> Recovered {
        let Point { index: start, term: mut last_term, .. } = record.begins_at();
        let mut last = start;
        for (indexes, term) in terms.into_iter().filter(|(indexes, _)| *indexes.end() > start) {
            // Entries that a snapshot replaced may still exist. Those of later terms are an uncommitted tail, which a
            // leader overwrites.
            if term < last_term {
                break;
            }
            if *indexes.start() > last + 1 {
                log_damage.get_or_insert_with(|| format!("entry {} is missing", last + 1));
                break;
            }
            (last, last_term) = (*indexes.end(), term);
        }
        if hard.commit > last {
            log_damage.get_or_insert_with(|| {
                format!("entries up to {} were committed, but the log ends at {last}", hard.commit)
            });
        }
        let term = hard.term.max(last_term);
        let vote = if term == hard.term { hard.vote } else { 0 };
        // The commit index is written with later entries, so it may be older than the checkpoint. A retired replica may
        // have lost committed entries.
        Recovered { record, term, vote, commit: hard.commit.clamp(start, last), last_index: last, retired: log_damage }
    }
}

/// The data on the disk of a node. A restart reads it in parts, because the whole can exceed the node's memory. An error
/// ends the restart.
pub trait StoredData {
    /// All replicas. A restart calls this first, and once.
    fn replicas(&mut self) -> Result<Vec<Recovered>, String>;

    /// The state at the start of this replica's log, or [`Machine::Missing`] if its checkpoint is damaged. A restart asks
    /// at most once for each replica.
    fn state(&mut self, record: &GroupRecord) -> Result<Machine, String>;

    /// The next entries of one replica, or `None` at the end. Any order of the replicas is safe. The order of the
    /// original writes needs the least memory, and lets each offer reach its target.
    fn next_entries(&mut self) -> Result<Option<(ReplicaId, Vec<Entry>)>, String>;

    /// Called before each read, with the states that the restart has built so far. The shell can compact them.
    fn before_read(&mut self, _states: &mut dyn Iterator<Item = &StateMachine>) {}
}

/// Stored data that was read before. The default is that of a node without a disk.
#[derive(Default)]
pub struct DataInMemory {
    /// The result of [`StoredData::replicas`].
    pub replicas: Vec<Recovered>,
    /// The result of [`StoredData::state`] for each replica.
    pub states: BTreeMap<ReplicaId, Machine>,
    /// The results of [`StoredData::next_entries`].
    pub entries: VecDeque<(ReplicaId, Vec<Entry>)>,
}

impl StoredData for DataInMemory {
    fn replicas(&mut self) -> Result<Vec<Recovered>, String> {
        Ok(std::mem::take(&mut self.replicas))
    }

    fn state(&mut self, record: &GroupRecord) -> Result<Machine, String> {
        self.states.remove(&record.id).ok_or_else(|| format!("replica {} has no stored state", record.id))
    }

    fn next_entries(&mut self) -> Result<Option<(ReplicaId, Vec<Entry>)>, String> {
        Ok(self.entries.pop_front())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::Member;
    use crema_core::{Incarnation, NodeId};

    fn members() -> Members {
        let one = Member { id: ReplicaId(1), node: NodeId(1), incarnation: Incarnation(1) };
        Members { voters: vec![one], epoch: Epoch(1), ..Members::default() }
    }

    fn bootstrapped() -> GroupRecord {
        let start = Start::NewShard {
            members: members(),
            range: SlotRange { start: 0, end: 9 },
            epoch: Epoch(1),
            secret: 5,
            log_time: LogTime(7),
        };
        GroupRecord { shard: ShardId(3), id: ReplicaId(1), start }
    }

    #[test]
    fn records_round_trip_and_invalid_ones_do_not_decode() {
        let point = Point { index: 9, term: 2, members: members() };
        for start in [bootstrapped().start, Start::At(point)] {
            let record = GroupRecord { start, ..bootstrapped() };
            let bytes = record.encode();
            assert_eq!(GroupRecord::decode(&bytes), Ok(record));
            (0..bytes.len()).for_each(|cut| assert!(GroupRecord::decode(&bytes[..cut]).is_err()));
        }
        assert_eq!(GroupRecord::decode(&[7]), Err(CodecError::UnknownVersion(7)));
    }

    /// The last index, and whether the replica is retired.
    fn recover(commit: u64, terms: &[(RangeInclusive<u64>, u64)]) -> (u64, bool) {
        let hard = HardState { commit, ..HardState::default() };
        let recovered = Recovered::new(bootstrapped(), &hard, terms.iter().cloned(), None);
        (recovered.last_index, recovered.retired.is_some())
    }

    #[test]
    fn a_gap_in_the_log_retires_the_replica() {
        assert_eq!(recover(0, &[(2..=3, 1)]), (3, false));
        assert_eq!(recover(0, &[(2..=2, 1), (4..=4, 1)]), (2, true), "3 is missing");
        assert_eq!(recover(0, &[(1..=2, 1)]), (2, false), "the checkpoint contains entry 1");
        assert_eq!(recover(0, &[(2..=2, 3), (3..=3, 2), (4..=4, 3)]), (2, false), "entries that the snapshot replaced");
        assert_eq!(recover(4, &[(2..=3, 1)]), (3, true), "4 was committed");
    }

    #[test]
    fn a_vote_counts_only_in_its_term() {
        let hard = HardState { term: 2, vote: 7, ..HardState::default() };
        let vote_after = |term| {
            let recovered = Recovered::new(bootstrapped(), &hard, [(2..=2, term)], None);
            (recovered.term, recovered.vote, recovered.commit)
        };
        assert_eq!([2, 3].map(vote_after), [(2, 7, BOOTSTRAP_INDEX), (3, 0, BOOTSTRAP_INDEX)]);
    }

    #[test]
    fn a_replica_with_a_damaged_checkpoint_keeps_its_log() {
        let at = GroupRecord { start: Start::At(Point { index: 5, term: 1, members: members() }), ..bootstrapped() };
        assert!(at.read_state(std::iter::empty()).is_err());
        assert!(matches!(at.missing_state(), Machine::Missing(LogIndex(5))));
        let recovered = Recovered::new(at, &HardState::default(), [(6..=6, 1)], None);
        assert_eq!((recovered.last_index, recovered.retired), (6, None));
    }
}
