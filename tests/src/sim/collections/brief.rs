//! One client whose keys expire while cross-shard transactions use them. The checks: a job's effects apply to the keys
//! that it has seen, and a lifetime does not begin before its command.

use super::{Command, Outcome};
use crate::sim::world::MS;
use crema_shard::sim::rng::Rng;

const LONG_MS: u64 = 60_000;

pub(super) enum BriefCommand {
    Set,
    Keep,
    /// With the number that the key must have.
    Check(String),
    /// With the time of the call, like the next one.
    SetLong(u64),
    Measure(u64),
}

/// A write with an unknown outcome can take effect at any later time. So the client then changes its key.
#[derive(Default)]
pub(super) struct Brief {
    unknown_outcomes: u64,
}

impl Brief {
    fn next(&self, line: &str, command: BriefCommand) -> (String, Command) {
        (line.replace("fleeting", &format!("{{fleeting}}{}", self.unknown_outcomes)), Command::Brief(command))
    }

    pub(super) fn begin(&self, rng: &mut Rng, now: u64) -> (String, Command) {
        match rng.permille(500) {
            true => self.next(&format!("set fleeting 5 px {}", rng.range(1, 10)), BriefCommand::Set),
            false => self.next(&format!("set long 5 px {LONG_MS}; get fleeting; get far"), BriefCommand::SetLong(now)),
        }
    }

    /// Returns the next command.
    pub(super) fn ended(
        &mut self,
        command: BriefCommand,
        outcome: &Outcome,
        now: u64,
    ) -> Result<Option<(String, Command)>, String> {
        self.unknown_outcomes += u64::from(matches!(outcome, Outcome::Unknown));
        let Outcome::Replied(words) = outcome else { return Ok(None) };
        Ok(match command {
            BriefCommand::Set => Some(self.next("incr fleeting; persist fleeting; incr far", BriefCommand::Keep)),
            BriefCommand::Keep => Some(self.next("get fleeting", BriefCommand::Check(words[0].clone()))),
            BriefCommand::Check(number) if words.first() == Some(&number) => None,
            BriefCommand::Check(number) => {
                return Err(format!("INCR has returned {number}, but its key has {words:?}"));
            }
            BriefCommand::SetLong(call) => Some(self.next("pttl long", BriefCommand::Measure(call))),
            BriefCommand::Measure(call) => {
                let (left, passed): (i64, _) = (words[0].parse().expect("a number"), (now - call).div_ceil(MS));
                if left < LONG_MS as i64 - (passed + 2) as i64 {
                    return Err(format!("{passed} ms after SET with {LONG_MS} ms, the key has {left} ms left"));
                }
                None
            }
        })
    }
}
