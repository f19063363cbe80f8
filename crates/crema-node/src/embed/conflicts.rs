//! Paces the attempts of a change that others keep overtaking.

use crate::embed::backend::Backend;
use crate::error::{CacheError, Result};
use std::time::Duration;
use tokio::time::Instant;

const GIVE_UP: Duration = Duration::from_secs(30);
const LONGEST_WAIT_US: u64 = 64_000;

pub(super) struct Conflicts {
    began: Instant,
    count: u64,
    lost_nodes: usize,
}

impl Conflicts {
    pub(super) fn new() -> Conflicts {
        Conflicts { began: Instant::now(), count: 0, lost_nodes: 0 }
    }

    /// Waits behind the changes of other tasks.
    pub(super) async fn turn<T>(&self, turn: impl Future<Output = T>) -> Result<T> {
        let late = |_| CacheError::NotApplied { reason: "earlier changes of this value took too long".to_owned() };
        tokio::time::timeout_at(self.began + GIVE_UP, turn).await.map_err(late)
    }

    /// Call this after an attempt has lost its node. Each node gets one attempt, and the first one a second.
    pub(super) fn may_try_another_node(&mut self, backend: &Backend) -> bool {
        self.lost_nodes += 1;
        self.lost_nodes <= backend.connections().nodes()
    }

    /// Call this after a conflict. It waits for a random time that grows, so that one of the rivals wins.
    pub(super) async fn wait(&mut self, backend: &Backend) -> Result<()> {
        self.count += 1;
        if self.began.elapsed() > GIVE_UP {
            let reason = format!("all {} attempts met changes of other clients", self.count);
            return Err(CacheError::NotApplied { reason });
        }
        if self.count > 1 {
            // A simulation repeats its clock.
            let random = xxhash_rust::xxh3::xxh3_64(&backend.mono().0.to_le_bytes());
            let longest = (500 << self.count.min(10)).min(LONGEST_WAIT_US);
            tokio::time::sleep(Duration::from_micros(random % longest)).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_turn_ends() {
        let result = Conflicts::new().turn(tokio::time::sleep(2 * GIVE_UP)).await;
        assert!(matches!(result, Err(CacheError::NotApplied { .. })));
    }
}
