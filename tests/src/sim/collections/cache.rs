//! Keys that fill the memory, and keys that lose their expiry. The check: eviction spares the latter.

use super::{Command, Outcome};
use crate::sim::limits::Limits;
use crema_shard::sim::rng::Rng;

/// The last command of a client on its key.
#[derive(Clone, Copy)]
pub(super) enum CacheCommand {
    Fill,
    Begin(u64),
    Finish(u64),
    Collect(u64),
}

pub(super) struct Cache {
    limits: Limits,
    last_key: u64,
    /// Keys whose last write has no expiry, and is acknowledged.
    finished: Vec<u64>,
}

impl Cache {
    pub(super) fn new(limits: Limits) -> Cache {
        Cache { limits, last_key: 0, finished: Vec::new() }
    }

    pub(super) fn next(&mut self, rng: &mut Rng) -> (String, Command) {
        self.last_key += 1;
        let key = self.last_key;
        if let Some(key) = self.finished.pop_if(|_| rng.permille(300)) {
            return (format!("getdel task{key}"), Command::Cache(CacheCommand::Collect(key)));
        }
        if rng.permille(400) {
            // It expires before all others, so `volatile-ttl` prefers it.
            return (format!("set task{key} pending px 60000"), Command::Cache(CacheCommand::Begin(key)));
        }
        // Without eviction, expiry makes room from time to time.
        let ms = if self.limits.memory.eviction.is_some() { 600_000 } else { rng.range(500, 5_000) };
        let value = ".".repeat(rng.below(self.limits.memory.max_memory / 40) as usize + 1);
        (format!("set filler{key} {value} px {ms}"), Command::Cache(CacheCommand::Fill))
    }

    /// Returns the client's next command.
    pub(super) fn ended(
        &mut self,
        command: CacheCommand,
        outcome: &Outcome,
    ) -> Result<Option<(String, Command)>, String> {
        match (command, outcome) {
            (CacheCommand::Begin(key), Outcome::Replied(_)) => {
                return Ok(Some((format!("set task{key} done"), Command::Cache(CacheCommand::Finish(key)))));
            }
            (CacheCommand::Finish(key), Outcome::Replied(_)) => self.finished.push(key),
            (CacheCommand::Collect(key), Outcome::Replied(value))
                if value != &["done"] && (self.limits.keeps_keys() || !value.is_empty()) =>
            {
                return Err(format!("task{key} has no expiry, but its value is {value:?}"));
            }
            _ => {}
        }
        Ok(None)
    }
}
