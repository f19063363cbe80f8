//! Decides which connections of a peer may be read, and when.
//!
//! ```text
//!  Hello (boot, counter) -- claim a stream --> ends lower numbers of this stream, and all earlier starts
//!  Welcome (boot) --------- claim a link ----> ends all earlier starts
//!                                |
//!                                v  waits until those have ended and their frames are with the driver
//!                       the stream is read; the link is Up
//! ```
//!
//! With a log on disk, an incarnation survives restarts, so frames of an earlier process may arrive late. Once this
//! node has heard a later process, it reads nothing more from earlier ones.
//!
//! A copy of a data directory has the same incarnation, and the same or a higher boot number. So a process with another
//! nonce gets no claim while the known one is connected and alive.

use super::wire::{ConnNumber, Nonce, Reject};
use super::{MAX_PEERS, Shared};
use crate::clock;
use crema_core::{Incarnation, MonoTime, NodeId, Process};
use crema_shard::Channel;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// For incoming connections. Dialed ones have [`MAX_PEERS`] further places.
pub(super) const MAX_INCARNATIONS: usize = 2048;
/// An older connection could still complete its handshake, which takes seconds at most.
pub(super) const FORGET_AFTER: Duration = Duration::from_secs(60);
/// A connected process is heard more often on its urgent stream, even if it is idle.
const SILENT_AFTER: Duration = Duration::from_secs(2);

pub(super) type IncarnationKey = (NodeId, Incarnation);

#[derive(Debug)]
pub(super) struct Connections {
    state: watch::Sender<ConnectionsState>,
    idle_since: MonoTime,
    /// When this node last read from it, as [`MonoTime`].
    heard: Arc<AtomicU64>,
}

impl Connections {
    fn is_alive(&self, now: MonoTime) -> bool {
        now.since(MonoTime(self.heard.load(Ordering::Relaxed))) < SILENT_AFTER
    }

    /// Refuses a process that is not the known one, unless it can be its successor.
    fn admit(&self, boot: u64, nonce: Option<Nonce>) -> Result<(), Reject> {
        let known = self.state.borrow();
        if nonce == known.nonce {
            Ok(())
        } else if !known.held.is_empty() && self.is_alive(clock::mono()) {
            Err(Reject::Duplicate)
        } else if known.nonce.is_some() && boot == known.boot {
            Err(Reject::Stale)
        } else {
            Ok(())
        }
    }
}

#[derive(Debug, Default)]
struct ConnectionsState {
    boot: u64,
    nonce: Option<Nonce>,
    highest: [ConnNumber; Channel::ALL.len()],
    /// By channel: connections up to this number had bad frames.
    revoked: [ConnNumber; Channel::ALL.len()],
    /// Claims that are not dropped, including ended ones.
    held: Vec<Held>,
}

impl ConnectionsState {
    fn has_ended(&self, Held { stream, number }: Held) -> bool {
        let overtaken = |c: usize| self.highest[c] > number || self.revoked[c] >= number;
        self.boot > number.boot || stream.is_some_and(|c| overtaken(c as usize))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Held {
    /// `None` for an outgoing link.
    stream: Option<Channel>,
    number: ConnNumber,
}

impl Held {
    /// Whether `other` must be dropped before this claim becomes active.
    fn ends(&self, other: &Held) -> bool {
        let of_the_same_stream = self.stream.is_some() && self.stream == other.stream;
        other.number.boot < self.number.boot || (of_the_same_stream && other.number < self.number)
    }
}

/// The right to read a connection or to use a link. Drop it after the last event for the driver.
#[derive(Debug)]
pub(super) struct Claim {
    shared: Arc<Shared>,
    key: IncarnationKey,
    held: Held,
    state: watch::Receiver<ConnectionsState>,
    heard: Arc<AtomicU64>,
}

impl Claim {
    pub(super) fn stream(
        shared: &Arc<Shared>,
        key: IncarnationKey,
        channel: Channel,
        number: ConnNumber,
        nonce: Option<Nonce>,
    ) -> Result<Claim, Reject> {
        Claim::new(shared, key, Held { stream: Some(channel), number }, nonce)
    }

    pub(super) fn link(
        shared: &Arc<Shared>,
        key: IncarnationKey,
        boot: u64,
        nonce: Option<Nonce>,
    ) -> Result<Claim, Reject> {
        Claim::new(shared, key, Held { stream: None, number: ConnNumber { boot, counter: 0 } }, nonce)
    }

    fn new(shared: &Arc<Shared>, key: IncarnationKey, held: Held, nonce: Option<Nonce>) -> Result<Claim, Reject> {
        // Our connections do not show that a process behind a relay is alive.
        let relayed = shared.relayed.lock().expect("no panic while held").get(&key.0).copied();
        if relayed.is_some_and(|alive| alive.incarnation == key.1 && alive.boot != held.number.boot) {
            return Err(Reject::Duplicate);
        }
        let mut incarnations = shared.incarnations();
        let most = MAX_INCARNATIONS + if held.stream.is_none() { MAX_PEERS } else { 0 };
        if !incarnations.contains_key(&key) && incarnations.len() >= most {
            let now = clock::mono();
            let oldest = incarnations
                .iter()
                .filter(|(_, l)| l.state.borrow().held.is_empty() && now.since(l.idle_since) >= FORGET_AFTER)
                .min_by_key(|(_, l)| l.idle_since)
                .map(|(k, _)| *k);
            incarnations.remove(&oldest.ok_or(Reject::Busy)?);
        }
        let entry = incarnations.entry(key).or_insert_with(|| Connections {
            state: watch::Sender::default(),
            idle_since: MonoTime(0),
            heard: Arc::new(AtomicU64::new(clock::mono().0)),
        });
        let Held { stream, number } = held;
        entry.admit(number.boot, nonce)?;
        let newest = entry.state.send_if_modified(|s| {
            let newest = number.boot >= s.boot && stream.is_none_or(|c| number > s.highest[c as usize]);
            if newest {
                (s.boot, s.nonce) = (number.boot, nonce);
                if let Some(channel) = stream {
                    s.highest[channel as usize] = number;
                }
                s.held.push(held);
            }
            newest
        });
        if !newest {
            return Err(Reject::Stale);
        }
        entry.heard.store(clock::mono().0, Ordering::Relaxed);
        let (state, heard) = (entry.state.subscribe(), entry.heard.clone());
        Ok(Claim { shared: shared.clone(), key, held, state, heard })
    }

    pub(super) fn key(&self) -> IncarnationKey {
        self.key
    }

    pub(super) fn process(&self) -> Process {
        Process { incarnation: self.key.1, boot: self.held.number.boot }
    }

    /// For a link, the counter is 0.
    pub(super) fn number(&self) -> ConnNumber {
        self.held.number
    }

    /// Call it whenever data has arrived.
    pub(super) fn heard(&self) -> impl Fn() + use<> {
        let heard = self.heard.clone();
        move || heard.store(clock::mono().0, Ordering::Relaxed)
    }

    pub(super) async fn ended(&mut self) {
        let held = self.held;
        let _ = self.state.wait_for(|s| s.has_ended(held)).await;
    }

    /// Waits until all claims that this one ends are dropped. False if this claim was ended first.
    pub(super) async fn wait_active(&mut self) -> bool {
        let held = self.held;
        let _ = self.state.wait_for(|s| s.has_ended(held) || !s.held.iter().any(|h| held.ends(h))).await;
        !self.state.borrow().has_ended(held)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if let Some(connections) = self.shared.incarnations().get_mut(&self.key) {
            connections.idle_since = clock::mono();
            connections.state.send_modify(|s| {
                if let Some(at) = s.held.iter().position(|h| *h == self.held) {
                    s.held.swap_remove(at);
                }
            });
        }
    }
}

/// Whether another process with the same node id is connected and alive.
pub(super) fn is_id_in_use(shared: &Shared, (node, incarnation): IncarnationKey) -> bool {
    let now = clock::mono();
    let others = |key: &IncarnationKey| key.0 == node && key.1 != incarnation;
    shared.incarnations().iter().any(|(key, connections)| others(key) && connections.is_alive(now))
}

/// Whether `nonce` belongs to a copy of the known process, which has the same boot number.
pub(super) fn is_copy(shared: &Shared, key: IncarnationKey, boot: u64, nonce: Option<Nonce>) -> bool {
    shared.incarnations().get(&key).is_some_and(|connections| {
        let known = connections.state.borrow();
        known.boot == boot && known.nonce != nonce
    })
}

/// Ends the current connection of a channel. The peer may connect again with a higher number.
pub(super) fn revoke(incarnations: &HashMap<IncarnationKey, Connections>, key: IncarnationKey, channel: Channel) {
    if let Some(connections) = incarnations.get(&key) {
        connections.state.send_modify(|s| s.revoked[channel as usize] = s.highest[channel as usize]);
    }
}
