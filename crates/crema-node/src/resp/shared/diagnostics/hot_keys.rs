//! HOTKEYS: finds the most used keys in a random sample of the commands.
//!
//! Each command is in the sample with a probability of `2^-shift`, and then counts `2^shift` times. `shift` follows the
//! load, so the cost does not grow with it. After each second, only the most frequent keys are kept.

use crate::key_text::readable;
use crate::observe::overview::HotKey;
use bytes::BytesMut;
use crema_core::command::{Args, parse_i64};
use crema_core::resp::encode::{self, Proto};
use crema_core::{MonoTime, slot_of};
use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The probability halves whenever a second has this many further samples. That also limits the memory.
const SAMPLES_PER_SECOND: u64 = 1024;
const MAX_SHIFT: u32 = 32;
const WINDOW_SECONDS: u64 = 10;
/// Keys that are kept of each past second.
const KEPT: usize = 128;
/// A hot key has at least one of this many uses of keys.
const HOT_SHARE: u64 = 100;
/// Fewer samples of a key can be chance.
const MIN_SAMPLES: u64 = 10;
const SHOWN: usize = 20;
const KEY_BYTES: usize = 128;
const NANOS: u64 = 1_000_000_000;

/// The random numbers of one connection. A counter would miss keys of periodic patterns and of short connections.
#[derive(Debug)]
pub(crate) struct Sampler(u64);

impl Default for Sampler {
    fn default() -> Self {
        Sampler(RandomState::new().hash_one(0))
    }
}

impl Sampler {
    /// A linear congruential generator. Only its upper bits are good.
    #[inline]
    fn next(&mut self) -> u32 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 32) as u32
    }
}

#[derive(Debug, Default)]
pub(crate) struct HotKeys {
    shift: AtomicU32,
    /// The newest first.
    seconds: Mutex<VecDeque<Second>>,
}

#[derive(Debug, Default)]
struct Second {
    number: u64,
    samples: u64,
    /// Estimates, like all `uses`. A command can use several keys.
    commands: u64,
    uses: u64,
    /// By the hash of database and key.
    keys: HashMap<u64, Counted>,
}

#[derive(Debug)]
struct Counted {
    db: u8,
    slot: u16,
    shown: String,
    samples: u64,
    uses: u64,
}

fn hash_of(db: u8, key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(key, db.into())
}

impl HotKeys {
    /// Call this for each command. `keys` returns its keys.
    #[inline]
    pub(crate) fn offer<'a, K>(&self, sampler: &mut Sampler, now: MonoTime, db: u8, keys: impl Fn() -> K)
    where
        K: Iterator<Item = &'a [u8]>,
    {
        let shift = self.shift.load(Relaxed);
        if sampler.next().leading_zeros() >= shift {
            // One key stands for all keys of its command.
            let count = keys().count() as u64;
            if let Some(key) = keys().nth(((u64::from(sampler.next()) * count) >> 32) as usize) {
                self.add(now, db, key, 1 << shift, count << shift);
            }
        }
    }

    #[cold]
    fn add(&self, now: MonoTime, db: u8, key: &[u8], commands: u64, uses: u64) {
        let hash = hash_of(db, key);
        let mut seconds = self.seconds.lock().expect("no panic while held");
        let second = self.advance(&mut seconds, now);
        let new = || Counted { db, slot: slot_of(db, key).0, shown: readable(key, KEY_BYTES), samples: 0, uses: 0 };
        let counted = second.keys.entry(hash).or_insert_with(new);
        counted.samples += 1;
        counted.uses += uses;
        second.samples += 1;
        second.commands += commands;
        second.uses += uses;
        if second.samples.is_multiple_of(SAMPLES_PER_SECOND) {
            self.shift.store(MAX_SHIFT.min(self.shift.load(Relaxed) + 1), Relaxed);
        }
    }

    /// Returns the present second.
    fn advance<'s>(&self, seconds: &'s mut VecDeque<Second>, now: MonoTime) -> &'s mut Second {
        let number = now.0 / NANOS;
        if seconds.front().is_none_or(|last| last.number < number) {
            if let Some(last) = seconds.front_mut() {
                let period = (last.commands / (number - last.number)).div_ceil(SAMPLES_PER_SECOND);
                self.shift.store(MAX_SHIFT.min(period.next_power_of_two().ilog2()), Relaxed);
                let mut keys: Vec<_> = last.keys.drain().collect();
                keys.sort_unstable_by_key(|(_, counted)| Reverse(counted.uses));
                last.keys = keys.into_iter().take(KEPT).collect();
            }
            seconds.retain(|second| second.number + WINDOW_SECONDS > number);
            seconds.push_front(Second { number, ..Second::default() });
        }
        &mut seconds[0]
    }

    /// The hottest first. Call this once a second: it also raises the probability after the load has ended.
    pub(crate) fn for_report(&self, now: MonoTime) -> Vec<HotKey> {
        self.hottest(now, SHOWN)
    }

    fn hottest(&self, now: MonoTime, most: usize) -> Vec<HotKey> {
        let mut seconds = self.seconds.lock().expect("no panic while held");
        self.advance(&mut seconds, now);
        let mut sums = HashMap::new();
        for (hash, counted) in seconds.iter().flat_map(|second| &second.keys) {
            let (_, samples, uses) = sums.entry(hash).or_insert((counted, 0, 0));
            *samples += counted.samples;
            *uses += counted.uses;
        }
        let least = seconds.iter().map(|second| second.uses).sum::<u64>() / HOT_SHARE;
        let mut hot: Vec<_> =
            sums.into_values().filter(|(_, samples, uses)| *samples >= MIN_SAMPLES && *uses >= least).collect();
        hot.sort_unstable_by_key(|(key, _, uses)| (Reverse(*uses), key.slot));
        let window = (WINDOW_SECONDS - 1) as f64 + (now.0 % NANOS) as f64 / NANOS as f64;
        let rows = hot.into_iter().take(most).map(|(key, _, uses)| HotKey {
            db: key.db,
            key: key.shown.clone(),
            slot: key.slot,
            commands_per_s: (uses as f64 / window).round() as u64,
        });
        rows.collect()
    }

    /// For OBJECT FREQ. Like the counter of Redis, it grows with the square root of the uses.
    pub(crate) fn frequency(&self, now: MonoTime, db: u8, key: &[u8]) -> u8 {
        /// The counter of a new key in Redis.
        const START: u64 = 5;
        const USES_PER_STEP: u64 = 5;
        let (hash, mut seconds) = (hash_of(db, key), self.seconds.lock().expect("no panic while held"));
        self.advance(&mut seconds, now);
        let uses: u64 = seconds.iter().filter_map(|second| second.keys.get(&hash)).map(|counted| counted.uses).sum();
        if uses == 0 { 0 } else { u8::try_from(START + (uses / USES_PER_STEP).isqrt()).unwrap_or(u8::MAX) }
    }

    /// HOTKEYS.
    pub(crate) fn reply(&self, now: MonoTime, proto: Proto, args: Args<'_>, out: &mut BytesMut) {
        let keys = match (args.len(), parse_i64(args.get(1)).map(usize::try_from)) {
            (1, _) => self.hottest(now, SHOWN),
            (2, Some(Ok(count))) => self.hottest(now, count),
            _ => return encode::err(out, b"syntax error: use HOTKEYS [count]. Crema always samples the keys"),
        };
        encode::array(out, keys.len());
        for HotKey { db, key, slot, commands_per_s } in keys {
            encode::map(out, proto, 4);
            encode::bulk(out, b"key");
            encode::bulk(out, key.as_bytes());
            for (name, value) in [("db", db.into()), ("slot", slot.into()), ("commands_per_s", commands_per_s as i64)] {
                encode::bulk(out, name.as_bytes());
                encode::int(out, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ten seconds with `rate` commands each. `key` gets the number of the command.
    fn load(rate: u64, mut key: impl FnMut(u64) -> u64) -> (HotKeys, Vec<HotKey>) {
        let (hot, mut sampler) = (HotKeys::default(), Sampler(7));
        for i in 0..10 * rate {
            let key = key(i).to_string();
            hot.offer(&mut sampler, MonoTime(i * NANOS / rate), 0, || [key.as_bytes()].into_iter());
        }
        let found = hot.for_report(MonoTime(10 * NANOS - 1));
        (hot, found)
    }

    #[test]
    fn a_periodic_key_has_its_rate_at_any_load_and_is_forgotten() {
        for rate in [48, 40_000] {
            let (hot, found) = load(rate, |i| if i % 8 == 3 { 3 } else { i });
            let [only] = &found[..] else { panic!("{found:?}") };
            assert!(only.key == "3" && only.commands_per_s.abs_diff(rate / 8) <= rate / 80, "{only:?}");
            assert!(hot.seconds.lock().unwrap()[0].samples <= SAMPLES_PER_SECOND);
            assert_eq!(hot.for_report(MonoTime(20 * NANOS)), []);
        }
    }

    #[test]
    fn uniform_keys_are_not_hot() {
        let mut random = Sampler(1);
        for rate in [5, 50, 20_000] {
            assert_eq!(load(rate, |_| u64::from(random.next() % 1000)).1, []);
        }
    }
}
