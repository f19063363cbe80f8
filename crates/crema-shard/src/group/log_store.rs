//! The Raft log of one replica in memory: a ring of entries.
//!
//! A group's first state and configuration are not in the log. So replicas that join later start empty and need a
//! snapshot.

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Index of the first state of a new group.
pub const BOOTSTRAP_INDEX: u64 = 1;
/// Term of that state.
pub const BOOTSTRAP_TERM: u64 = 1;

/// See [`MemLog::earlier_term`].
const MAX_EARLIER_TERMS: usize = 64;

/// Bytes of an entry besides its payload.
const ENTRY_OVERHEAD: usize = std::mem::size_of::<Entry>();

/// An in-memory Raft log.
#[derive(Debug)]
pub struct MemLog {
    entries: VecDeque<Entry>,
    /// Last dropped entry, or the first state.
    truncated: u64,
    truncated_term: u64,
    /// The first known index of each term among the truncated entries, and the term.
    earlier_terms: VecDeque<(u64, u64)>,
    hard: HardState,
    /// At the replica's creation. raft-rs reads it only then.
    conf: ConfState,
    /// The bytes of all entries before each one, and before the next. They count from any start.
    offsets: VecDeque<u64>,
    /// Snapshots that members have received.
    announce: BTreeMap<u64, Snapshot>,
    /// Members that need a snapshot.
    wanted: RefCell<BTreeSet<u64>>,
}

impl MemLog {
    /// The log of a new group.
    pub fn bootstrapped(voters: Vec<u64>) -> Self {
        MemLog {
            truncated: BOOTSTRAP_INDEX,
            truncated_term: BOOTSTRAP_TERM,
            hard: HardState { term: BOOTSTRAP_TERM, commit: BOOTSTRAP_INDEX, ..HardState::default() },
            conf: ConfState { voters, ..ConfState::default() },
            ..MemLog::empty()
        }
    }

    /// The log of the only voter of a re-created group.
    pub fn recreated(index: u64, term: u64, voter: u64) -> Self {
        let hard = HardState { term, commit: index, ..HardState::default() };
        let conf = ConfState { voters: vec![voter], ..ConfState::default() };
        MemLog::recovered(index, term, conf, hard)
    }

    /// An empty log after a state at (`index`, `term`).
    pub fn recovered(index: u64, term: u64, conf: ConfState, hard: HardState) -> Self {
        MemLog { truncated: index, truncated_term: term, conf, hard, ..MemLog::empty() }
    }

    /// The log of an empty replica.
    pub fn empty() -> Self {
        MemLog {
            entries: VecDeque::new(),
            truncated: 0,
            truncated_term: 0,
            earlier_terms: VecDeque::new(),
            hard: HardState::default(),
            conf: ConfState::default(),
            offsets: [0].into(),
            announce: BTreeMap::new(),
            wanted: RefCell::default(),
        }
    }

    /// Replaces everything by a state at (index, term).
    pub fn restore(&mut self, index: u64, term: u64) {
        self.entries = VecDeque::new();
        self.offsets = [0].into();
        self.truncated = index;
        self.truncated_term = term;
        self.earlier_terms.clear();
    }

    /// Lets raft-rs announce a snapshot that `to` has received.
    pub fn set_announced(&mut self, to: u64, snapshot: Option<Snapshot>) {
        match snapshot {
            Some(s) => _ = self.announce.insert(to, s),
            None => _ = self.announce.remove(&to),
        }
    }

    /// Drops all announced and wanted snapshots.
    pub fn forget_snapshots(&mut self) {
        self.announce.clear();
        self.wanted.get_mut().clear();
    }

    /// Takes the members that need a snapshot.
    pub fn take_wanted(&mut self) -> BTreeSet<u64> {
        std::mem::take(self.wanted.get_mut())
    }

    /// Whether such a member has needed a snapshot since [`MemLog::take_wanted`].
    pub fn is_wanted_by(&self, member: impl Fn(u64) -> bool) -> bool {
        self.wanted.borrow().iter().copied().any(member)
    }

    fn first(&self) -> u64 {
        self.truncated + 1
    }

    /// Index of the last entry, even if dropped.
    pub fn last(&self) -> u64 {
        self.truncated + self.entries.len() as u64
    }

    /// Number of entries kept.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether no entry is kept.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Bytes of the entries.
    pub fn bytes(&self) -> usize {
        self.bytes_behind(0)
    }

    /// Bytes of the entries after `index`.
    pub fn bytes_behind(&self, index: u64) -> usize {
        let skip = index.saturating_sub(self.truncated) as usize;
        self.offsets.back().zip(self.offsets.get(skip)).map_or(0, |(end, start)| (end - start) as usize)
    }

    /// The lowest index after which the entries have at most so many bytes.
    pub fn start_of_last(&self, bytes: usize) -> u64 {
        let from = self.offsets.back().map_or(0, |end| end.saturating_sub(bytes as u64));
        self.truncated + self.offsets.partition_point(|offset| *offset < from) as u64
    }

    /// Appends entries, after dropping a conflicting tail (raft-rs issue 428). The hard state of the same Ready must
    /// follow in the same step.
    pub fn append(&mut self, entries: Vec<Entry>) {
        let Some(begin) = entries.first().map(|e| e.index) else { return };
        assert!(
            self.first() <= begin && begin <= self.last() + 1,
            "entries from {begin} do not continue the log {}..={}",
            self.first(),
            self.last()
        );
        let keep = (begin - self.first()) as usize;
        self.entries.truncate(keep);
        self.offsets.truncate(keep + 1);
        for e in entries {
            self.offsets.push_back(self.offsets[self.entries.len()] + (ENTRY_OVERHEAD + e.data.len()) as u64);
            self.entries.push_back(e);
        }
    }

    /// Replaces term, vote and commit index.
    pub fn set_hard_state(&mut self, hard: HardState) {
        self.hard = hard;
    }

    /// Drops entries up to and including `index`.
    pub fn compact(&mut self, index: u64) {
        let index = index.min(self.last());
        if index <= self.truncated {
            return;
        }
        let count = (index - self.truncated) as usize;
        if self.earlier_terms.is_empty() {
            self.earlier_terms.push_back((self.truncated, self.truncated_term));
        }
        self.offsets.drain(..count);
        for dropped in self.entries.drain(..count) {
            if std::mem::replace(&mut self.truncated_term, dropped.term) != dropped.term {
                self.earlier_terms.push_back((dropped.index, dropped.term));
            }
        }
        self.earlier_terms.drain(..self.earlier_terms.len().saturating_sub(MAX_EARLIER_TERMS));
        self.truncated = index;
        if self.entries.capacity() > 1024 && self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to(self.entries.len() * 2);
            self.offsets.shrink_to(self.entries.capacity() + 1);
        }
    }

    /// The term of a truncated entry, if this process has had it.
    pub fn earlier_term(&self, index: u64) -> Option<u64> {
        let start = self.earlier_terms.iter().rfind(|(first, _)| *first <= index).filter(|_| index <= self.truncated);
        start.map(|(_, term)| *term)
    }

    /// Index of the last dropped entry.
    pub fn truncated(&self) -> u64 {
        self.truncated
    }
}

impl Storage for MemLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState { hard_state: self.hard.clone(), conf_state: self.conf.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.first() {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let max = max_size.into().unwrap_or(u64::MAX);
        let from = (low - self.first()) as usize;
        let to = (high - self.first()) as usize;
        let mut size = 0;
        let mut out = Vec::with_capacity((to - from).min(64));
        for e in self.entries.range(from..to) {
            size += (ENTRY_OVERHEAD + e.data.len()) as u64;
            if size > max && !out.is_empty() {
                break;
            }
            out.push(e.clone());
        }
        Ok(out)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.truncated {
            return Ok(self.truncated_term);
        }
        if index < self.truncated {
            return Err(Error::Store(StorageError::Compacted));
        }
        match self.entries.get((index - self.first()) as usize) {
            Some(e) => Ok(e.term),
            None => Err(Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// The snapshot that `to` has received. Otherwise notes that `to` needs one.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        match self.announce.get(&to) {
            Some(s) if s.get_metadata().index >= request_index => Ok(s.clone()),
            _ => {
                self.wanted.borrow_mut().insert(to);
                Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index, term, data: vec![0; 10].into(), ..Entry::default() }
    }

    fn read(log: &MemLog, low: u64, high: u64, max: Option<u64>) -> raft::Result<Vec<u64>> {
        let es = log.entries(low, high, max, GetEntriesContext::empty(false))?;
        Ok(es.iter().map(|e| e.index).collect())
    }

    #[test]
    fn a_conflicting_tail_is_cut_before_appending() {
        let mut log = MemLog::bootstrapped(vec![1, 2, 3]);
        log.append((2..=6).map(|i| entry(i, 2)).collect());
        log.append(vec![entry(4, 3)]);
        assert_eq!(log.last(), 4);
        assert_eq!(log.term(4).unwrap(), 3);
        assert_eq!(log.bytes(), 3 * (ENTRY_OVERHEAD + 10));
    }

    #[test]
    fn compaction_keeps_the_term_before_the_first_entry() {
        let mut log = MemLog::bootstrapped(vec![1]);
        assert_eq!(log.term(BOOTSTRAP_INDEX).unwrap(), BOOTSTRAP_TERM);
        log.append((2..=9).map(|i| entry(i, i)).collect());
        log.compact(5);
        log.compact(3);
        assert_eq!((log.first_index().unwrap(), log.last(), log.len()), (6, 9, 4));
        assert_eq!(log.term(5).unwrap(), 5);
        assert_eq!(log.term(4), Err(Error::Store(StorageError::Compacted)));
        assert_eq!(read(&log, 5, 7, None), Err(Error::Store(StorageError::Compacted)));
        assert_eq!(read(&log, 6, 10, None).unwrap(), [6, 7, 8, 9]);
        log.compact(100);
        assert_eq!((log.last(), log.bytes()), (9, 0));
        assert_eq!(log.term(9).unwrap(), 9);
    }

    #[test]
    fn the_end_of_the_log_is_found_by_its_size() {
        let mut log = MemLog::bootstrapped(vec![1]);
        log.append((2..=9).map(|i| entry(i, 1)).collect());
        log.compact(3);
        let one = ENTRY_OVERHEAD + 10;
        assert_eq!([0, one - 1, one, 2 * one + 1, usize::MAX].map(|bytes| log.start_of_last(bytes)), [9, 9, 8, 7, 3]);
    }

    #[test]
    fn size_limits_return_at_least_one_entry() {
        let mut log = MemLog::bootstrapped(vec![1]);
        log.append((2..=9).map(|i| entry(i, 1)).collect());
        assert_eq!(read(&log, 2, 10, Some(0)).unwrap(), [2]);
        let three = 3 * (ENTRY_OVERHEAD as u64 + 10);
        assert_eq!(read(&log, 2, 10, Some(three)).unwrap(), [2, 3, 4]);
    }

    #[test]
    fn a_restored_log_starts_after_its_state() {
        let mut log = MemLog::empty();
        assert_eq!((log.first_index().unwrap(), log.last(), log.term(0).unwrap()), (1, 0, 0));
        log.restore(70, 6);
        assert_eq!((log.first_index().unwrap(), log.last(), log.term(70).unwrap()), (71, 70, 6));
        log.append(vec![entry(71, 6)]);
        log.restore(90, 7);
        assert_eq!((log.last(), log.len(), log.bytes()), (90, 0, 0));
    }

    #[test]
    fn only_a_received_snapshot_is_announced() {
        let mut log = MemLog::bootstrapped(vec![1]);
        assert!(log.snapshot(0, 4).is_err());
        assert_eq!(log.take_wanted(), BTreeSet::from([4]));
        let mut s = Snapshot::default();
        s.mut_metadata().index = 9;
        log.set_announced(4, Some(s));
        assert_eq!(log.snapshot(0, 4).unwrap().get_metadata().index, 9);
        assert!(log.snapshot(10, 4).is_err(), "the snapshot is older than requested");
        assert!(log.snapshot(0, 5).is_err());
        log.set_announced(4, None);
        assert!(log.snapshot(0, 4).is_err());
        assert_eq!(log.take_wanted(), BTreeSet::from([4, 5]));
    }

    #[test]
    #[should_panic(expected = "do not continue")]
    fn appending_after_a_gap_panics() {
        MemLog::bootstrapped(vec![1]).append(vec![entry(5, 1)]);
    }
}
