//! One client that looks often at what merges must keep. The checks: the fencing tokens of a lock grow, no lifetime gets
//! shorter, and `KEYS` finds no key twice.

use super::{Command, Outcome};
use crate::sim::world::MS;
use crema_shard::sim::rng::Rng;
use std::collections::BTreeSet;

const KEYS: usize = 8;
const LIFETIME_MS: u64 = 600_000;

pub(super) enum WitnessCommand {
    Acquire(usize),
    /// With the time of the call.
    Set(usize, u64),
    Measure(usize),
    List,
}

#[derive(Default)]
pub(super) struct Witness {
    /// Without them, keys may expire early.
    has_lifetimes: bool,
    owners: u64,
    tokens: [i64; KEYS],
    set_at: [Option<u64>; KEYS],
}

impl Witness {
    pub(super) fn new(has_lifetimes: bool) -> Witness {
        Witness { has_lifetimes, ..Witness::default() }
    }

    pub(super) fn next(&mut self, rng: &mut Rng, now: u64) -> (String, Command) {
        let key = rng.below(KEYS as u64) as usize;
        self.owners += 1;
        let (line, command) = match rng.below(4) {
            0 => (format!("acquire lock{key} owner{}", self.owners), WitnessCommand::Acquire(key)),
            1 if self.set_at[key].is_none() => {
                (format!("set seen{key} 1 px {LIFETIME_MS}"), WitnessCommand::Set(key, now))
            }
            1 => (format!("pttl seen{key}"), WitnessCommand::Measure(key)),
            _ => ("keys seen*".to_owned(), WitnessCommand::List),
        };
        (line, Command::Witness(command))
    }

    pub(super) fn ended(&mut self, command: WitnessCommand, outcome: &Outcome, now: u64) -> Result<(), String> {
        let Outcome::Replied(words) = outcome else { return Ok(()) };
        let number = || words[0].parse::<i64>().expect("a number");
        match command {
            // Another owner has it.
            WitnessCommand::Acquire(_) if number() < 0 => {}
            WitnessCommand::Acquire(key) if number() > self.tokens[key] => self.tokens[key] = number(),
            WitnessCommand::Acquire(key) => return Err(format!("the token {} follows {}", number(), self.tokens[key])),
            WitnessCommand::Set(key, call) => self.set_at[key] = Some(call),
            WitnessCommand::Measure(key) => {
                let passed = (now - self.set_at[key].expect("it was set")).div_ceil(MS);
                if self.has_lifetimes && number() < LIFETIME_MS as i64 - (passed + 2) as i64 {
                    return Err(format!(
                        "{passed} ms after SET with {LIFETIME_MS} ms, the key has {} ms left",
                        number()
                    ));
                }
            }
            WitnessCommand::List => {
                let (found, set) = (BTreeSet::from_iter(words), self.set_at.iter().flatten().count());
                if found.len() != words.len() || self.has_lifetimes && found.len() < set {
                    return Err(format!("KEYS has found {words:?} after {set} were set"));
                }
            }
        }
        Ok(())
    }
}
