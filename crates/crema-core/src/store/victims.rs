//! Finds *victims*, the keys to delete: expired ones, and those that the eviction policy chooses.
//!
//! Only log entries delete them, through [`TableWriter::remove`], so all replicas agree.

use super::database::lower;
use super::record::Record;
use super::walk::WALK_VISITS;
use super::{Position, Table, TableWriter, read};
use crate::key::{KeyRef, Victim};
use crate::limits::EVICTION_BYTES_PER_KEY;
use crate::slot::Slot;
use crate::store::ages::Ages;
use crate::store::eviction::{EvictionPolicy, Name, Order, Queues, Used};
use crate::time::has_expired;
use crate::value::{Edit, Entry};
use std::sync::atomic::Ordering::Relaxed;

/// Most names and records that one search for victims visits.
const VICTIM_VISITS: usize = 65_536;
/// The queues of victims are rebuilt only when more names than this are missing or stale.
const STRAY_NAMES: usize = 4096;
/// A key that enters new queues keeps one hit, if it was used within so many seconds.
const RECENT_SECONDS: u32 = 60;
/// Policies by expiry look at this many times as many records as needed. Redis uses five.
const SAMPLE: usize = 10;

impl TableWriter {
    pub(crate) fn expired(&mut self, now: u64, max_records: usize) -> Vec<Victim> {
        let t = &*self.table;
        let mut found = Vec::new();
        let mut visits = WALK_VISITS;
        while visits > 0 && found.len() < max_records {
            let Some(at) = self.expiry_cursor.or_else(|| t.begin(0)) else { break };
            let Some(database) = t.database(at.db).filter(|d| has_expired(d.earliest.load(Relaxed), now)) else {
                // Nothing in this database has expired.
                self.expiry_cursor = t.begin(at.db + 1);
                if self.expiry_cursor.is_none() {
                    break;
                }
                continue;
            };
            let mut rest = false;
            let next = database.pass(at, |segment| {
                if has_expired(segment.earliest.load(Relaxed), now) {
                    let mut earliest = u64::MAX;
                    for r in read(&segment.records).iter() {
                        visits = visits.saturating_sub(1);
                        let Some(expiry) = r.first_expiry() else { continue };
                        earliest = earliest.min(expiry);
                        if has_expired(expiry, now) {
                            rest |= found.len() >= max_records;
                            if !rest {
                                found.push(Victim { slot: Slot(at.slot), hash: t.hash_of(r) });
                            }
                        }
                    }
                    segment.earliest.store(earliest, Relaxed);
                }
                if !rest {
                    lower(&database.earliest_passed, segment.earliest.load(Relaxed));
                }
            });
            if rest {
                break;
            }
            self.expiry_cursor = next;
            if next.is_none() {
                database.earliest.store(database.earliest_passed.load(Relaxed), Relaxed);
                database.earliest_passed.store(u64::MAX, Relaxed);
                self.expiry_cursor = t.begin(at.db + 1);
                // At most one round, because found records stay until an entry removes them.
                if self.expiry_cursor.is_none() {
                    break;
                }
            }
        }
        found
    }

    /// How long the next victim has waited. The first call starts the queues.
    pub(crate) fn victim_age(&mut self, policy: EvictionPolicy, now: u64) -> u64 {
        if !matches!(policy.order(), Order::Random | Order::Soonest) {
            self.keep_queues(policy);
        }
        let len = self.waiting_keys(policy);
        self.ages.take_if(|(of, _)| *of != policy);
        let (_, ages) = self.ages.get_or_insert_with(|| (policy, Ages::new(candidates(policy, &self.table))));
        ages.mark(now, len);
        ages.oldest(now)
    }

    fn waiting_keys(&self, policy: EvictionPolicy) -> usize {
        self.queues.as_ref().map_or(0, |queues| queues.len()).max(candidates(policy, &self.table))
    }

    /// Looks only at keys that have waited for `min_age`.
    pub(crate) fn victims(
        &mut self,
        policy: EvictionPolicy,
        bytes: u64,
        max: usize,
        min_age: u64,
        now: u64,
    ) -> Vec<Victim> {
        self.victim_age(policy, now);
        let len = self.waiting_keys(policy);
        let old_enough = self
            .ages
            .as_ref()
            .filter(|_| min_age > 0)
            .map_or(usize::MAX, |(_, ages)| ages.as_old_as(min_age, now, len));
        let (victims, passed, spared) = match policy.order() {
            Order::S3Fifo | Order::Sieve | Order::SecondChance => {
                self.victims_of_queues(bytes, max, old_enough.min(VICTIM_VISITS), now)
            }
            order => {
                let sample = if order == Order::Soonest { SAMPLE } else { 1 };
                let victims = self.victims_by_position(policy, bytes, max.min(old_enough), sample);
                let passed = victims.len();
                (victims, passed, 0)
            }
        };
        if let Some((_, ages)) = &mut self.ages {
            ages.leave(passed, len);
            ages.enter(spared);
        }
        victims
    }

    fn keep_queues(&mut self, policy: EvictionPolicy) {
        let keys = candidates(policy, &self.table);
        let fresh = self.queues.as_ref().is_none_or(|q| {
            // Names are missing if victims were chosen, but their entry was not proposed.
            let few = self.adopting.is_none() && (q.len() + keys / 8 + STRAY_NAMES < keys || q.len() == 0 && keys > 0);
            q.policy() != policy || few || too_many_names(q, &self.table)
        });
        let mut queues = self.queues.take().unwrap_or_else(|| Box::new(Queues::new(policy)));
        if fresh {
            *queues = Queues::new(policy);
            self.adopting = self.table.begin(0);
        }
        self.adopt(&mut queues);
        self.queues = Some(queues);
    }

    /// Also returns how many names it has visited, and how many of them have entered a queue again.
    fn victims_of_queues(
        &mut self,
        bytes: u64,
        max: usize,
        max_visits: usize,
        now: u64,
    ) -> (Vec<Victim>, usize, usize) {
        let Some(queues) = &mut self.queues else { return (Vec::new(), 0, 0) };
        let (policy, before) = (queues.policy(), queues.len());
        let t = &*self.table;
        let (mut victims, mut freed, mut visits) = (Vec::new(), 0, max_visits);
        while freed < bytes && victims.len() < max {
            let mut found = (0, 0);
            let next = queues.next(&mut visits, |name, change| {
                let (used, hash, bytes) = t.used(name, policy, change, now)?;
                found = (hash, bytes);
                Some(used)
            });
            let Some(name) = next else { break };
            freed += found.1 + EVICTION_BYTES_PER_KEY;
            victims.push(Victim { slot: name.slot(), hash: found.0 });
        }
        let visited = max_visits - visits;
        (victims, visited, (visited + queues.len()).saturating_sub(before))
    }

    /// Continues after the last search, in the arbitrary order of hashes. Takes those that expire first among `sample`
    /// times as many records.
    fn victims_by_position(&mut self, policy: EvictionPolicy, bytes: u64, max: usize, sample: usize) -> Vec<Victim> {
        let t = &*self.table;
        let (mut found, mut sum, mut visits, mut ends) = (Vec::new(), 0, VICTIM_VISITS, 0);
        while visits > 0 && sum < bytes.saturating_mul(sample as u64) && found.len() < max.saturating_mul(sample) {
            let Some(at) = self.victim_cursor.or_else(|| t.begin(0)) else { break };
            self.victim_cursor = t.pass(at, |segment| {
                let records = read(&segment.records);
                visits = visits.saturating_sub(records.len());
                for r in records.iter().filter(|r| r.may_go(policy)) {
                    let bytes = r.bytes() + EVICTION_BYTES_PER_KEY;
                    sum += bytes;
                    found.push((r.expire_at(), Victim { slot: Slot(at.slot), hash: t.hash_of(r) }, bytes));
                }
            });
            // Starts again only if nothing was found. Otherwise it would find records twice.
            if self.victim_cursor.is_none() {
                ends += 1;
                if ends > 1 || !found.is_empty() {
                    break;
                }
            }
        }
        if sample > 1 {
            found.sort_unstable();
        }
        let mut freed = 0;
        let mut victims = Vec::new();
        for (_, victim, size) in found.into_iter().take(max) {
            if freed >= bytes {
                break;
            }
            freed += size;
            victims.push(victim);
        }
        victims
    }

    /// Adds a limited number of older records to the queues.
    fn adopt(&mut self, queues: &mut Queues) {
        let (t, policy, now) = (&*self.table, queues.policy(), self.table.uses.now());
        let mut visits = VICTIM_VISITS;
        while let Some(at) = self.adopting
            && visits > 0
        {
            self.adopting = t.pass(at, |segment| {
                let records = read(&segment.records);
                visits = visits.saturating_sub(records.len());
                for (record, usage) in records.with_usages().filter(|(record, _)| record.may_go(policy)) {
                    // Only a leader lowers the hits, so those of a follower say little.
                    let is_recent = now.saturating_sub(usage.last(records.base, now)) < RECENT_SECONDS;
                    usage.change_hits(|hits| hits.min(is_recent.into()));
                    queues.adopt(Name::new(Slot(at.slot), t.hash_of(record)));
                }
            });
        }
    }

    /// Called for keys that were created or got an expiry.
    pub(super) fn entered(&mut self, key: &KeyRef<'_>, hash: u64, created: bool, begins_to_expire: bool) {
        let Some((policy, ages)) = &mut self.ages else { return };
        if !(if policy.only_expiring() { begins_to_expire } else { created }) {
            return;
        }
        ages.enter(1);
        let position = Position { db: key.db, slot: key.slot.0, hash };
        // The pass that fills the queues will find this key.
        let Some(queues) = self.queues.as_mut().filter(|_| self.adopting.is_none_or(|at| position < at)) else {
            return;
        };
        queues.insert(Name::new(key.slot, hash));
        if too_many_names(queues, &self.table) {
            **queues = Queues::new(queues.policy());
            self.adopting = self.table.begin(0);
        }
    }

    #[cfg(test)]
    pub(crate) fn queues(&self) -> Option<&Queues> {
        self.queues.as_deref()
    }

    pub(crate) fn forget_victims(&mut self) {
        (self.queues, self.adopting, self.victim_cursor, self.ages) = (None, None, None, None);
    }

    /// Shows the records with the victim's hash. All count, because their order differs between replicas.
    fn records_of(&self, victim: Victim, mut show: impl FnMut(&Record)) {
        let t = &*self.table;
        for directory in t.directories(victim.slot) {
            let directory = read(directory);
            let records = read(&directory.segment(victim.hash).records);
            records.with_hash(victim.hash).filter(|r| t.hash_of(r) == victim.hash).for_each(&mut show);
        }
    }

    /// Changes with the victim's value and expiry.
    pub(crate) fn digest_of(&self, victim: Victim) -> u64 {
        let mut digest = 0u64;
        self.records_of(victim, |r| digest = digest.wrapping_add(r.digest(victim.hash)));
        digest
    }

    /// A victim that stays must enter the queues again, because its choice has taken it out.
    pub(crate) fn spare(&mut self, victim: Victim) {
        if self.ages.is_some() {
            for (db, key) in self.keys_of(victim, |_| true) {
                self.entered(&KeyRef { slot: victim.slot, db, bytes: &key }, victim.hash, true, true);
            }
        }
    }

    /// Databases and keys of the victim's records that `which` selects.
    pub(crate) fn keys_of(&self, victim: Victim, which: impl Fn(Entry<'_>) -> bool) -> Vec<(u8, Vec<u8>)> {
        let mut keys = Vec::new();
        self.records_of(victim, |r| keys.extend(which(r.entry()).then(|| (r.db(), r.key().to_vec()))));
        keys.sort_unstable();
        keys
    }

    /// Deletes and returns [`TableWriter::keys_of`].
    pub(crate) fn remove(&mut self, victim: Victim, which: impl Fn(Entry<'_>) -> bool) -> Vec<(u8, Vec<u8>)> {
        let keys = self.keys_of(victim, which);
        for (db, key) in &keys {
            self.edit(KeyRef { slot: victim.slot, db: *db, bytes: key }, |_| ((), Edit::Delete));
        }
        keys
    }
}

fn candidates(policy: EvictionPolicy, table: &Table) -> usize {
    (if policy.only_expiring() { table.expiring().0 } else { table.keys() }) as usize
}

/// Names of deleted keys accumulate while nothing is evicted, and after a flush.
fn too_many_names(queues: &Queues, table: &Table) -> bool {
    queues.len() > 2 * STRAY_NAMES && queues.len() > 2 * candidates(queues.policy(), table)
}

impl Record {
    fn may_go(&self, policy: EvictionPolicy) -> bool {
        self.expires() || !policy.only_expiring()
    }
}

impl Table {
    /// Changes the hits of the record with this name. Returns its use, whole hash and bytes.
    fn used(&self, name: Name, policy: EvictionPolicy, change: fn(u8) -> u8, now: u64) -> Option<(Used, u64, u64)> {
        self.directories(name.slot()).find_map(|directory| {
            let directory = read(directory);
            let records = read(&directory.segment(name.hash()).records);
            let index = records.find(name.hash(), |r| name.is(self.hash_of(r)))?;
            let record = records.item(index);
            let expired = has_expired(record.expire_at(), now);
            let used = Used { hits: records.usage(index).change_hits(change), expired };
            record.may_go(policy).then(|| (used, self.hash_of(record), record.bytes()))
        })
    }
}
