//! Counts the commands of one connection for the rules that split and merge shards. See `docs/design/shard-count.md`.
//!
//! With one shard, nothing waits, so only the slots show what a pipeline would cost with more. A sample of the commands
//! suffices for that.

use crate::resp::client::ClientState;
use crate::resp::shared::ListenerKind;
use crate::resp::shared::stats::FrontStats;
use crema_core::Slot;
use crema_shard::RoutingView;
use crema_shard::client::request::Rule;
use std::sync::atomic::Ordering::Relaxed;

/// A prime, so that the samples of a repeating pipeline differ.
const ONE_IN: u8 = 61;
/// A wait for another shard costs about as much as so many commands.
const FOLLOWERS: u8 = 8;

/// How the commands of a connection reach their shards.
#[derive(Clone, Copy, Debug)]
pub(super) enum ClientKind<'v> {
    /// The client asks the leaders.
    Direct,
    /// The Rust client asks the leader of a call's first key, if it reaches that node.
    Handle(&'v RoutingView),
    /// A command waits for the earlier ones at other shards.
    Ordered,
    Unordered,
}

impl<'v> ClientKind<'v> {
    #[inline]
    pub(super) fn of(kind: ListenerKind, rule: Rule, state: &ClientState, view: &'v RoutingView) -> ClientKind<'v> {
        match rule {
            _ if kind == ListenerKind::Cluster => ClientKind::Direct,
            _ if state.is_remote_handle => ClientKind::Handle(view),
            Rule::Strict => ClientKind::Ordered,
            Rule::Queues | Rule::Shard => ClientKind::Unordered,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct CommandCounts {
    /// The followed commands until the next sample.
    until_sample: u8,
    /// The slot of the last sample, and how many further commands of its pipeline it looks at.
    sample: Option<(Slot, u8)>,
    /// The counts that the statistics lack.
    direct: u64,
    wide: u64,
}

impl CommandCounts {
    /// For a command with keys. `is_followed`: whether the next command has arrived already.
    #[inline]
    pub(super) fn count(&mut self, client: ClientKind<'_>, is_followed: bool, slot: impl Fn() -> Option<Slot>) {
        match client {
            ClientKind::Direct => self.direct += 1,
            ClientKind::Handle(view) if !is_followed && slot().is_some_and(|slot| leads(view, slot)) => {
                self.direct += 1
            }
            ClientKind::Handle(_) | ClientKind::Ordered => self.sample(is_followed, slot),
            ClientKind::Unordered => {}
        }
    }

    #[inline]
    fn sample(&mut self, is_followed: bool, slot: impl Fn() -> Option<Slot>) {
        if let Some((sampled, left)) = self.sample.take() {
            if slot().is_some_and(|slot| slot != sampled) {
                self.wide += u64::from(ONE_IN);
            } else if is_followed && left > 1 {
                self.sample = Some((sampled, left - 1));
            }
        }
        if is_followed {
            if self.until_sample == 0 {
                (self.until_sample, self.sample) = (ONE_IN, slot().map(|slot| (slot, FOLLOWERS)));
            }
            self.until_sample -= 1;
        }
    }

    pub(super) fn flush(&mut self, stats: &FrontStats) {
        for (own, shared) in [(&mut self.direct, &stats.direct_commands), (&mut self.wide, &stats.wide_commands)] {
            if *own > 0 {
                shared.fetch_add(std::mem::take(own), Relaxed);
            }
        }
    }
}

fn leads(view: &RoutingView, slot: Slot) -> bool {
    view.shard_of(slot).and_then(|shard| view.shard(shard)?.leader) == Some(view.this)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The part of the commands that counts as wide, in per cent.
    fn wide_percent(depth: u16, slot_of: impl Fn(u16) -> u16) -> u64 {
        let mut traffic = CommandCounts::default();
        for n in 0..16_000 {
            traffic.count(ClientKind::Ordered, n % depth != depth - 1, || Some(Slot(slot_of(n))));
        }
        traffic.wide / 160
    }

    #[test]
    fn only_pipelines_that_change_their_slot_are_wide() {
        assert_eq!([wide_percent(1, |n| n), wide_percent(16, |n| n / 16)], [0, 0]);
        assert_eq!([wide_percent(16, |n| n), wide_percent(2, |n| n)], [93, 50]);
        let rarely = wide_percent(1_000, |n| n / 50);
        assert!((12..=19).contains(&rarely), "eight commands for each change: {rarely}");
    }
}
