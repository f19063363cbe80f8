//! The entries that a follower has, but has not applied. Other replicas may show their changes already. So readers must
//! not use the keys that they write. See `docs/design/follower-leases.md`.

use crate::key::KeyRef;
use crate::log::codec::{EntryBody, decode_entry};
use crate::mutant::{Mutant, planted};
use crate::operation::{Effects, Op};
use crate::store::key_hash;
use crate::time::{LogTime, has_expired};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Acquire, Ordering::Release};

/// Keys with the same bucket hide each other.
const BUCKETS: usize = 4096;

/// One thread changes it.
#[derive(Debug, Default)]
pub struct Tail {
    /// For each bucket, the last entry that writes one of its keys. Most replicas never need them.
    written: OnceLock<Box<[AtomicU64; BUCKETS]>>,
    /// That of the table, because entries name their victims by its hash.
    seed: AtomicU64,
    applied: AtomicU64,
    /// The leader's log time is not later.
    horizon: AtomicU64,
}

impl Tail {
    pub(super) fn set_seed(&self, seed: u64) {
        self.seed.store(seed, Release);
    }

    /// Takes the next entry. Returns `false` if it may change other keys than it names.
    pub fn push(&self, index: u64, entry: &[u8]) -> bool {
        let Ok(entry) = decode_entry(entry) else { return false };
        self.raise_horizon(entry.stamp);
        match entry.body {
            EntryBody::Batch(requests) => {
                requests.iter().all(|request| request.ops.iter().all(|op| self.mark(index, op)))
            }
            EntryBody::OpenSession { .. }
            | EntryBody::Advance
            | EntryBody::CheckDigest { .. }
            | EntryBody::SetLimits(_)
            | EntryBody::SetHeadroom(_)
            | EntryBody::Offer(_)
            | EntryBody::Remove { expired_only: true, .. } => true,
            EntryBody::Evict { victims, .. } => {
                let victims = victims.iter().filter(|_| !planted(Mutant::TailMissesVictims));
                victims.for_each(|victim| self.mark_hash(index, victim.hash));
                true
            }
            _ => planted(Mutant::TailMissesJobs),
        }
    }

    fn mark(&self, index: u64, op: Op<'_>) -> bool {
        match op {
            Op::ScriptEffects(effects) => Effects(effects.writes).iter().all(|op| self.mark(index, op)),
            Op::Run(run) => {
                planted(Mutant::TailMissesRuns)
                    || run.commands().filter_map(|(op, _)| op).all(|op| self.mark(index, op))
            }
            Op::UseTime(_) | Op::Message(_) => true,
            _ if !op.is_write() || op.is_condition() => true,
            _ if !op.runs_on_write_sets() || op.depends_on_waiters() || op.keys().next().is_none() => false,
            _ => {
                op.keys().for_each(|key| self.mark_hash(index, self.hash(key)));
                true
            }
        }
    }

    fn mark_hash(&self, index: u64, hash: u64) {
        let written = self.written.get_or_init(|| Box::new([const { AtomicU64::new(0) }; BUCKETS]));
        written[bucket(hash)].store(index, Release);
    }

    #[inline]
    fn hash(&self, key: KeyRef<'_>) -> u64 {
        key_hash(self.seed.load(Acquire), key.db, key.bytes)
    }

    /// The entries up to this one have left the tail.
    pub fn set_applied(&self, index: u64) {
        self.applied.store(index, Release);
    }

    /// Keys that expire before this time may have expired at the leader.
    pub fn raise_horizon(&self, time: LogTime) {
        self.horizon.fetch_max(time.0, Release);
    }

    /// Close the cell first.
    pub fn clear(&self) {
        self.written.get().into_iter().flat_map(|all| all.iter()).for_each(|index| index.store(0, Release));
        self.horizon.store(0, Release);
    }

    /// A reader asks this before it reads the value.
    #[inline]
    pub(super) fn may_write(&self, key: KeyRef<'_>) -> bool {
        self.written.get().is_some_and(|all| all[bucket(self.hash(key))].load(Acquire) > self.applied.load(Acquire))
            && !planted(Mutant::ReadIgnoresTail)
    }

    pub(super) fn may_have_expired(&self, expire_at: u64) -> bool {
        has_expired(expire_at, self.horizon.load(Acquire)) && !planted(Mutant::HolderTrustsItsClock)
    }
}

fn bucket(hash: u64) -> usize {
    hash as usize % BUCKETS
}
