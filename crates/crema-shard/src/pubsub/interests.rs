//! A busy publisher's node sends a message only to the nodes that may have a subscriber. It borrows the list of each
//! node's channels, under a lease. See `docs/design/pubsub.md`.
//!
//! ```text
//!   publisher's node:   Ask at t --> List --> uses it until t + 0.85 E
//!   subscriber's node:  a new channel --Revoke--> Release of each borrower, or E --> SUBSCRIBE runs
//! ```

use crate::message::{InterestStep, MAX_LISTED_CHANNELS};
use crate::timing::Timing;
use crema_core::mutant::{Mutant, planted};
use crema_core::{MonoTime, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Fewer messages between two asks are cheaper than the lists.
const LEAST_MESSAGES: u32 = 8;
/// A node lends no list for so long after a new channel. So clients that subscribe often do not wait.
const LENDING_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Interests {
    /// Since the last ask.
    messages: u32,
    next_ask: MonoTime,
    asked: BTreeMap<NodeId, MonoTime>,
    /// The sorted hashes of other nodes' channels, and until when they count.
    borrowed: BTreeMap<NodeId, (Vec<u32>, MonoTime)>,
    /// Until when other nodes may use this node's list.
    lent: BTreeMap<NodeId, MonoTime>,
    /// The time of the open revocation, which names it.
    revoked_at: Option<MonoTime>,
    lends_from: MonoTime,
    pub(super) steps: Vec<(NodeId, InterestStep)>,
}

fn hash(channel: &[u8]) -> u32 {
    xxhash_rust::xxh3::xxh3_64(channel) as u32
}

impl Interests {
    /// Counts a message. Returns whether a node must get it.
    pub(super) fn receivers(&mut self, channel: &[u8], now: MonoTime) -> impl Fn(&NodeId) -> bool {
        self.messages = self.messages.saturating_add(1);
        let (borrowed, hash) = (&self.borrowed, hash(channel));
        move |node| borrowed.get(node).is_none_or(|(list, until)| *until <= now || list.binary_search(&hash).is_ok())
    }

    /// `nodes` may be asked.
    pub(super) fn tick(&mut self, nodes: impl Iterator<Item = NodeId>, timing: &Timing, now: MonoTime) {
        self.lent.retain(|_, until| now < *until);
        self.borrowed.retain(|_, (_, until)| now < *until);
        if now >= self.next_ask {
            self.next_ask = now.after(timing.lease() * 2 / 3);
            let is_busy = std::mem::take(&mut self.messages) >= LEAST_MESSAGES;
            self.asked = nodes.filter(|_| is_busy).map(|node| (node, now)).collect();
            self.steps.extend(self.asked.keys().map(|node| (*node, InterestStep::Ask(now))));
        }
    }

    /// `channels` are those of this node. `None` if it needs all messages.
    pub(super) fn take<'a>(
        &mut self,
        from: NodeId,
        step: InterestStep,
        channels: Option<impl Iterator<Item = &'a [u8]>>,
        timing: &Timing,
        now: MonoTime,
    ) {
        match step {
            InterestStep::Ask(at) => {
                let Some(channels) =
                    channels.filter(|all| now >= self.lends_from && all.size_hint().0 <= MAX_LISTED_CHANNELS)
                else {
                    return;
                };
                self.revoked_at = None;
                self.lent.insert(from, now.after(timing.promise()));
                self.steps.push((from, InterestStep::List(at, channels.map(hash).collect())));
            }
            InterestStep::List(at, mut list) if self.asked.get(&from) == Some(&at) => {
                list.sort_unstable();
                self.borrowed.insert(from, (list, at.after(timing.lease())));
            }
            InterestStep::Revoke(at) => {
                self.forget(from);
                self.steps.push((from, InterestStep::Release(at)));
            }
            InterestStep::Release(at) if self.revoked_at == Some(at) => _ = self.lent.remove(&from),
            InterestStep::List(..) | InterestStep::Release(_) => {}
        }
    }

    /// Drops the node's list, and the one that is on its way.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.asked.remove(&node);
        self.borrowed.remove(&node);
    }

    /// A client wants a channel or a pattern that this node lacks.
    pub(super) fn revoke(&mut self, now: MonoTime) {
        self.lends_from = now.after(LENDING_PAUSE);
        if self.revoked_at.is_none() {
            self.revoked_at = Some(now);
            self.steps.extend(self.lent.keys().map(|node| (*node, InterestStep::Revoke(now))));
        }
    }

    /// Whether another node may leave out the messages of a new channel.
    pub(super) fn has_lent(&self) -> bool {
        !self.lent.is_empty() && !planted(Mutant::SubscribeUnderLease)
    }
}
