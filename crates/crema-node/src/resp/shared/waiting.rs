//! The clients that wait for memory. They take turns to finish a request.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

#[derive(Debug, Default)]
pub(crate) struct Waiting {
    pub count: AtomicU64,
    /// The client that may finish its request although it holds too much, or 0. Without it, clients that have sent half
    /// of a large request would wait for each other.
    exempt: AtomicU64,
    /// The exempt client, while the node executes its large write.
    pub writer: AtomicU64,
    /// Counts the turns that their clients have finished.
    pub finished: AtomicU64,
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    /// The ids of clients, by their places.
    clients: BTreeMap<u64, u64>,
    last_place: u64,
}

impl Waiting {
    pub(crate) fn exempt(&self) -> u64 {
        self.exempt.load(Relaxed)
    }

    pub(crate) fn is_writing(&self, id: u64) -> bool {
        self.writer.load(Relaxed) == id
    }

    /// Whether the client `id` is, or now becomes, the exempt one. Otherwise it gets or keeps its place in the queue.
    pub(crate) fn exempts(&self, id: u64, place: &mut Option<u64>) -> bool {
        if self.exempt() == id {
            return true;
        }
        let queue = &mut *self.queue();
        if [0, id].contains(&self.exempt()) {
            self.exempt.store(id, Relaxed);
            return true;
        }
        if place.is_none_or(|place| !queue.clients.contains_key(&place)) {
            queue.last_place += 1;
            queue.clients.insert(*place.insert(queue.last_place), id);
        }
        false
    }

    /// Ends the wait or the exemption of a client. Returns the one that is exempt instead.
    #[inline]
    pub(crate) fn leave(&self, id: u64, place: Option<u64>) -> Option<u64> {
        // All connections call this.
        if place.is_none() && self.exempt() != id {
            return None;
        }
        let mut queue = self.queue();
        place.and_then(|place| queue.clients.remove(&place));
        if self.exempt() != id {
            return None;
        }
        self.writer.store(0, Relaxed);
        let next = queue.clients.pop_first().map(|(_, next)| next);
        self.exempt.store(next.unwrap_or(0), Relaxed);
        next
    }

    pub(crate) fn has_queue(&self) -> bool {
        !self.queue().clients.is_empty()
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
