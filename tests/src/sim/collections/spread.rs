//! One client whose commands concern all shards: MSET, MGET and SCAN. The checks: each key has a value that was
//! written to it and not refused, and a scan finds each key once.

use super::{Command, Outcome};
use crema_shard::sim::rng::Rng;
use std::collections::BTreeSet;

const KEYS: usize = 8;

pub(super) enum SpreadCommand {
    Write(u64),
    Read,
    /// With the keys of the earlier pages.
    Scan(Vec<String>),
}

#[derive(Default)]
pub(super) struct Spread {
    /// See [`crate::sim::limits::Limits::keeps_keys`].
    keeps_keys: bool,
    /// Whether MSET and MGET are atomic.
    is_atomic: bool,
    last_number: u64,
    acknowledged: Option<u64>,
    /// They can take effect at any time.
    unknown: BTreeSet<u64>,
    /// The next write would hide the effects of a refused one.
    must_read: bool,
}

fn each_key(text: impl Fn(usize) -> String) -> String {
    (0..KEYS).map(text).collect::<Vec<_>>().join(" ")
}

fn scan(cursor: &str, found: Vec<String>) -> (String, Command) {
    (format!("scan {cursor} match wide* count 100"), Command::Spread(SpreadCommand::Scan(found)))
}

impl Spread {
    pub(super) fn new(keeps_keys: bool, is_atomic: bool) -> Spread {
        Spread { keeps_keys, is_atomic, ..Spread::default() }
    }

    pub(super) fn next(&mut self, rng: &mut Rng) -> (String, Command) {
        let (line, command) = match if self.must_read { 1 } else { rng.below(10) } {
            0 => return scan("0", Vec::new()),
            1..=3 => (format!("mget {}", each_key(|key| format!("wide{key}"))), SpreadCommand::Read),
            _ => {
                self.last_number += 1;
                let pairs = each_key(|key| format!("wide{key} {key}:{}", self.last_number));
                (format!("mset {pairs}"), SpreadCommand::Write(self.last_number))
            }
        };
        (line, Command::Spread(command))
    }

    /// Returns the command for the next page of a scan.
    pub(super) fn ended(
        &mut self,
        command: SpreadCommand,
        outcome: &Outcome,
    ) -> Result<Option<(String, Command)>, String> {
        match (command, outcome) {
            (SpreadCommand::Write(number), Outcome::Replied(_)) => self.acknowledged = Some(number),
            (SpreadCommand::Write(number), Outcome::Unknown) => _ = self.unknown.insert(number),
            (SpreadCommand::Write(_), Outcome::NotApplied) => self.must_read = true,
            (SpreadCommand::Read, Outcome::Replied(values)) => self.check_values(values)?,
            (SpreadCommand::Scan(mut found), Outcome::Replied(page)) => {
                found.extend_from_slice(&page[1..]);
                if page[0] != "0" {
                    return Ok(Some(scan(&page[0], found)));
                }
                if self.must_have_all() && (found.len(), BTreeSet::from_iter(&found).len()) != (KEYS, KEYS) {
                    return Err(format!("a scan of {KEYS} keys has found {found:?}"));
                }
            }
            (SpreadCommand::Read | SpreadCommand::Scan(_), _) => {}
        }
        Ok(None)
    }

    fn must_have_all(&self) -> bool {
        self.keeps_keys && self.acknowledged.is_some()
    }

    fn check_values(&mut self, values: &[String]) -> Result<(), String> {
        self.must_read = false;
        let parse = |value: &String| {
            value.split_once(':').and_then(|(key, n)| key.parse::<usize>().ok().zip(n.parse::<u64>().ok()))
        };
        let (keys, numbers): (Vec<usize>, Vec<u64>) = values.iter().filter_map(parse).unzip();
        let is_possible = |number: &u64| self.acknowledged == Some(*number) || self.unknown.contains(number);
        if keys.is_sorted_by(|a, b| a < b)
            && numbers.iter().all(is_possible)
            && (!self.is_atomic || numbers.iter().all(|number| *number == numbers[0]))
            && (keys.len() == KEYS || !self.must_have_all())
        {
            return Ok(());
        }
        Err(format!("MGET has found {values:?}. Acknowledged: {:?}, unknown: {:?}", self.acknowledged, self.unknown))
    }
}
