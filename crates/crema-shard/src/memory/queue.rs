//! The clients that need more than the pool gives them, in the order of their arrival. The first one has the *turn*.
//!
//! Only that client holds memory beyond the pool. So no two clients wait for each other.

use crema_core::MonoTime;
use crema_core::mutant::{Mutant, planted};
use std::collections::{BTreeMap, VecDeque};
use std::task::Waker;

/// What a reservation is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// A command or a transaction, from its first bytes to its result.
    Request,
    /// The reply of one shard, which waits for those of others.
    Part,
    /// A whole reply, until its client has read it.
    Reply,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    order: VecDeque<u64>,
    /// By the id of their account.
    clients: BTreeMap<u64, Client>,
    pub(super) turn: Turn,
}

#[derive(Debug, Default)]
struct Client {
    /// Those that wait, or were granted in its turn.
    reservations: usize,
    waker: Option<Waker>,
}

/// What the first client holds beyond the pool.
#[derive(Debug, Default)]
pub(super) struct Turn {
    /// By [`Class`].
    pub(super) bytes: [u64; 3],
    /// The part of them that no measurement of the process shows yet.
    pub(super) unallocated: u64,
    pub(super) lacks_room_since: Option<MonoTime>,
}

impl Turn {
    pub(super) fn total(&self) -> u64 {
        self.bytes.iter().sum()
    }
}

impl Queue {
    pub(super) fn first(&self) -> Option<u64> {
        self.order.front().copied()
    }

    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    /// Adds a reservation. All those of a client share its place.
    pub(super) fn join(&mut self, id: u64, waker: Option<&Waker>) {
        let client = self.clients.entry(id).or_insert_with(|| {
            self.order.push_back(id);
            Client { reservations: 0, waker: waker.cloned() }
        });
        client.reservations += 1;
    }

    /// Removes a reservation. A client that `was_served` and wants more goes to the end. Returns whom to wake.
    pub(super) fn leave(&mut self, id: u64, was_served: bool) -> Option<Waker> {
        let had_turn = self.first() == Some(id);
        assert!(had_turn || !was_served, "only the first client holds memory beyond the pool");
        let client = self.clients.get_mut(&id).expect("each reservation leaves once");
        client.reservations -= 1;
        if client.reservations == 0 {
            self.clients.remove(&id);
            self.order.remove(self.order.iter().position(|other| *other == id).expect("each client has a place"));
        } else if was_served && self.turn.total() == 0 && !planted(Mutant::StarvedRequest) {
            self.order.rotate_left(1);
        } else {
            return client.waker.clone().filter(|_| was_served);
        }
        if !had_turn {
            return None;
        }
        assert_eq!(self.turn.total(), 0, "a turn ends with all its memory");
        self.turn = Turn::default();
        self.clients.get(&self.first()?)?.waker.clone()
    }
}
