//! The operations that the program has in flight. The ledger decides how large this window is, and the lanes count its bytes there.
//!
//! Each shard has a *part* of the window, which can grow as large as the free rest (a dynamic threshold, as in a switch with
//! shared buffers). So shards that stall always leave room for the others.
//!
//! Callers wait here, and not in the ledger's queue. They have allocated their requests already, and must not hold the turn
//! that their replies may need.

use crate::driver::client::Client;
use crate::error::{CacheError, Result};
use crema_core::{MonoTime, ShardId};
use crema_shard::Ledger;
use crema_shard::memory::plan;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::oneshot;

/// For the state of an operation, and for the value of a read.
const OPERATION_BYTES: u64 = 512;
const VALUE_BYTES: u64 = 3 * 1024;

#[derive(Debug)]
pub(crate) struct Window {
    ledger: Arc<Ledger>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The first one has the operations that use several shards. Then come those of the shards, by their ids.
    parts: Vec<Part>,
    /// Bytes of all parts.
    used: u64,
    /// When any operation has last had a reply.
    progress: MonoTime,
    /// The parts without an operation in flight, whose callers wait because the whole window is full.
    locked_out: VecDeque<usize>,
}

#[derive(Debug, Default)]
struct Part {
    used: u64,
    progress: MonoTime,
    /// With their shares.
    waiting: VecDeque<(u64, oneshot::Sender<Place>)>,
}

/// What one operation needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    /// `None` if it uses several.
    pub(super) shard: Option<ShardId>,
    pub(super) request_bytes: usize,
    pub(super) is_write: bool,
}

/// Dropping it lets the next operation in.
#[derive(Debug, Default)]
pub(crate) struct Permit {
    pub(super) bytes: u64,
    place: Option<Place>,
}

#[derive(Debug)]
struct Place {
    window: Arc<Window>,
    part: usize,
    share: u64,
    replied_at: MonoTime,
}

impl Permit {
    /// The shard has executed the operation.
    pub(super) fn note_progress(&mut self, now: MonoTime) {
        self.place.iter_mut().for_each(|place| place.replied_at = now);
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let admitted = self.window.lock().leave(self, self.window.bytes());
        // Without the lock, because the place of a cancelled caller is dropped here.
        for (part, share, caller) in admitted {
            let _ = caller.send(self.window.place(part, share));
        }
    }
}

impl Window {
    pub(super) fn new(ledger: Arc<Ledger>) -> Arc<Window> {
        Arc::new(Window { ledger, state: Mutex::default() })
    }

    /// While it waits, the time of the operation begins again with each reply of its shard. Returns its deadline.
    pub(super) async fn enter(
        self: &Arc<Self>,
        client: &Client,
        demand: Demand,
        (mut deadline, patience): (MonoTime, Duration),
    ) -> Result<(Permit, MonoTime)> {
        let bytes = demand.request_bytes as u64 + OPERATION_BYTES + if demand.is_write { 0 } else { VALUE_BYTES };
        let (part, size) = (demand.shard.map_or(0, |shard| shard.0 as usize + 1), self.bytes());
        // Others pass beside a large request.
        let share = bytes.min(size / 4);
        let Some(mut admitted) = self.lock().enter(part, share, size) else {
            return Ok((Permit { bytes, place: Some(self.place(part, share)) }, deadline));
        };
        let since = client.mono();
        loop {
            let place = tokio::time::timeout(deadline.since(client.mono()), &mut admitted).await;
            deadline = deadline.max(self.lock().parts[part].progress.after(patience));
            let left = deadline.since(client.mono());
            match place {
                // With less time, its place comes from a failure. It would hardly finish, and then be unknown.
                Ok(Ok(place)) if left >= patience / 4 => {
                    client.longest_wait.note(since, client.mono());
                    return Ok((Permit { bytes, place: Some(place) }, deadline));
                }
                Err(_) if !left.is_zero() => {}
                _ => {
                    let reason = "its shard has not answered the earlier operations of this program".into();
                    return Err(CacheError::NotApplied { reason });
                }
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn used_bytes(&self) -> u64 {
        self.lock().used
    }

    fn bytes(&self) -> u64 {
        plan::embedded_window_bytes(self.ledger.limit())
    }

    fn place(self: &Arc<Self>, part: usize, share: u64) -> Place {
        Place { window: self.clone(), part, share, replied_at: MonoTime::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic while held")
    }
}

impl State {
    /// `None` if the operation is admitted at once.
    fn enter(&mut self, number: usize, share: u64, size: u64) -> Option<oneshot::Receiver<Place>> {
        self.parts.resize_with(self.parts.len().max(number + 1), Part::default);
        self.forget_cancelled(number);
        if self.parts[number].waiting.is_empty() && self.take(number, share, size) {
            return None;
        }
        let (caller, admitted) = oneshot::channel();
        self.parts[number].waiting.push_back((share, caller));
        self.note_locked_out(number);
        Some(admitted)
    }

    /// Returns the callers that are admitted in its place.
    fn leave(&mut self, place: &Place, size: u64) -> Vec<(usize, u64, oneshot::Sender<Place>)> {
        let part = &mut self.parts[place.part];
        (part.used, part.progress) = (part.used - place.share, part.progress.max(place.replied_at));
        (self.used, self.progress) = (self.used - place.share, self.progress.max(place.replied_at));
        let mut admitted = Vec::new();
        let locked_out = std::mem::take(&mut self.locked_out);
        // Their callers wait for the other shards.
        locked_out.iter().for_each(|number| self.parts[*number].progress = self.progress);
        for number in locked_out.into_iter().chain([place.part]) {
            self.forget_cancelled(number);
            while let Some(&(share, _)) = self.parts[number].waiting.front()
                && self.take(number, share, size)
            {
                admitted.extend(self.parts[number].waiting.pop_front().map(|(_, caller)| (number, share, caller)));
                self.forget_cancelled(number);
            }
            self.note_locked_out(number);
        }
        admitted
    }

    /// The first operation of a part needs only one free byte, so that small ones cannot keep a large one out.
    fn take(&mut self, number: usize, share: u64, size: u64) -> bool {
        let (part, free) = (&mut self.parts[number], size.saturating_sub(self.used));
        let fits = if part.used == 0 { free > 0 } else { part.used + share <= free };
        if fits {
            (part.used, self.used) = (part.used + share, self.used + share);
        }
        fits
    }

    fn forget_cancelled(&mut self, number: usize) {
        let waiting = &mut self.parts[number].waiting;
        while waiting.front().is_some_and(|(_, caller)| caller.is_closed()) {
            waiting.pop_front();
        }
    }

    fn note_locked_out(&mut self, number: usize) {
        let part = &self.parts[number];
        if part.used == 0 && !part.waiting.is_empty() && !self.locked_out.contains(&number) {
            self.locked_out.push_back(number);
        }
    }
}
