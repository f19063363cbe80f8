//! The data of a replica on disk, and its recovery.
//!
//! ```text
//!   record:      where the log starts --- Founded | At(point) --- beside the entries, changed together with them
//!   checkpoint:  the state at a point, in a file of its own; durable before a record names it
//!
//!   restart: record -> state machine (first state, or the file's) -> entries after it -> Raft commits them again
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
}

/// A replica restored from disk.
pub struct Recovered {
    /// Its record.
    pub record: GroupRecord,
    /// Its state at the start of the log; [`Machine::Missing`] if the checkpoint is damaged.
    pub machine: Machine,
    /// Term, vote and commit index.
    pub hard: HardState,
    /// The log after that state, without gaps.
    pub entries: Vec<Entry>,
    /// Whether a vote or an acknowledged entry may be missing. Then its id must not be reused.
    pub retired: bool,
    /// The damage, for the log.
    pub damage: Option<String>,
}

impl std::fmt::Debug for Recovered {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recovered")
            .field("record", &self.record)
            .field("entries", &self.entries.len())
            .finish_non_exhaustive()
    }
}

fn machine_of(
    record: &GroupRecord,
    mut pieces: impl Iterator<Item = Result<Bytes, String>>,
) -> Result<Machine, String> {
    let applied = LogIndex(BOOTSTRAP_INDEX);
    match &record.start {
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
        Start::Born(point, _) => Ok(Machine::Missing(LogIndex(point.index))),
        Start::At(point) => {
            let head = pieces.next().ok_or("no state")??;
            if postcard::from_bytes::<Point>(&head).ok().as_ref() != Some(point) {
                return Err("it belongs to another index".to_owned());
            }
            restore_machine(record.shard, point, pieces)
        }
    }
}

impl Recovered {
    /// `pieces` are those of the checkpoint, if any, starting with the point. `log_damage` describes known gaps. Parts
    /// that do not fit together count as damage too.
    pub fn new(
        record: GroupRecord,
        hard: HardState,
        mut entries: Vec<Entry>,
        pieces: impl Iterator<Item = Result<Bytes, String>>,
        mut log_damage: Option<String>,
    ) -> Recovered {
        let index = record.begins_at().index;
        let (machine, state_damage) = match machine_of(&record, pieces) {
            Ok(machine) => (machine, None),
            Err(why) => (Machine::Missing(LogIndex(index)), Some(format!("its checkpoint cannot be read: {why}"))),
        };
        entries.retain(|e| e.index > index);
        // Entries that a snapshot replaced may still exist. Those of later terms are an uncommitted tail, which a
        // leader overwrites.
        let mut term = record.begins_at().term;
        let stale = entries.iter().position(|e| std::mem::replace(&mut term, e.term) > e.term);
        entries.truncate(stale.unwrap_or(entries.len()));
        if let Some(gap) = entries.iter().zip(index + 1..).position(|(e, wanted)| e.index != wanted) {
            entries.truncate(gap);
            log_damage.get_or_insert_with(|| format!("entry {} is missing", index + 1 + gap as u64));
        }
        let last = entries.last().map_or(index, |e| e.index);
        if hard.commit > last {
            log_damage.get_or_insert_with(|| {
                format!("entries up to {} were committed, but the log ends at {last}", hard.commit)
            });
        }
        let retired = log_damage.is_some();
        let damage = log_damage.map(|why| format!("its log: {why}")).or(state_damage);
        Recovered { record, machine, hard, entries, retired, damage }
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

    fn entry(index: u64) -> Entry {
        Entry { index, term: 1, ..Entry::default() }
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

    #[test]
    fn a_gap_in_the_log_retires_the_replica() {
        let none = || std::iter::empty::<Result<Bytes, String>>();
        let new = |entries| Recovered::new(bootstrapped(), HardState::default(), entries, none(), None);
        let whole = new(vec![entry(2), entry(3)]);
        assert_eq!((whole.entries.len(), whole.retired, whole.damage), (2, false, None));
        let gap = new(vec![entry(2), entry(4)]);
        assert_eq!((gap.entries.len(), gap.retired), (1, true), "3 is missing");
        assert_eq!(new(vec![entry(1), entry(2)]).entries.len(), 1, "the checkpoint contains entry 1");
        let of_term = |index, term| Entry { index, term, ..Entry::default() };
        let cut = new(vec![of_term(2, 3), of_term(3, 2), of_term(4, 3)]);
        assert_eq!((cut.entries.len(), cut.retired), (1, false), "entries that the snapshot replaced");
        let lost = HardState { commit: 4, ..HardState::default() };
        assert!(
            Recovered::new(bootstrapped(), lost, vec![entry(2), entry(3)], none(), None).retired,
            "4 was committed"
        );
    }

    #[test]
    fn a_replica_with_a_damaged_checkpoint_keeps_its_log() {
        let at = GroupRecord { start: Start::At(Point { index: 5, term: 1, members: members() }), ..bootstrapped() };
        let none = std::iter::empty::<Result<Bytes, String>>();
        let r = Recovered::new(at, HardState::default(), vec![entry(6)], none, None);
        assert!(matches!(r.machine, Machine::Missing(LogIndex(5))) && !r.retired && r.damage.is_some());
        assert_eq!(r.entries.len(), 1);
    }
}
