//! The dropped writes of each connection. Writes that depend on one may still be on their way to the host, or wait in it for
//! a route. See `docs/design/requests.md#after-a-failure`.

use crate::input::{ConnId, Follows, Token};
use crema_core::ShardId;
use std::collections::BTreeMap;

/// A write, or a part of one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    pub(super) conn: ConnId,
    /// Of its request.
    pub(super) token: Token,
    /// Orders the parts of a connection.
    pub(super) rank: u64,
    pub(super) follows: Follows,
    /// `None` if it may concern any shard.
    pub(super) shard: Option<ShardId>,
}

/// Dropped writes at one shard, of which each depends on an earlier one.
#[derive(Clone, Copy, Debug)]
struct Break {
    first_rank: u64,
    last_token: Token,
    shard: Option<ShardId>,
    /// The first write that has left its connection after all their results.
    new_chain: Option<Token>,
}

impl Break {
    fn precedes(&self, write: &Member) -> bool {
        self.first_rank < write.rank && write.follows.oldest_open <= self.last_token
    }

    fn stops(&self, write: &Member) -> bool {
        self.precedes(write) && (write.follows.in_all_shards || self.shard.zip(write.shard).is_none_or(|(a, b)| a == b))
    }
}

#[derive(Debug, Default)]
pub(super) struct Chains(BTreeMap<ConnId, Vec<Break>>);

impl Chains {
    #[inline]
    pub(super) fn are_whole(&self) -> bool {
        self.0.is_empty()
    }

    /// Forgets the drops on which no open write depends any more.
    pub(super) fn note_arrival(&mut self, conn: ConnId, token: Token, Follows { oldest_open, .. }: Follows) {
        let Some(breaks) = self.0.get_mut(&conn) else { return };
        breaks.retain_mut(|at| oldest_open <= at.last_token || oldest_open < *at.new_chain.get_or_insert(token));
        if breaks.is_empty() {
            self.forget(conn);
        }
    }

    pub(super) fn note_drop(&mut self, write: Member) {
        self.add(&write, write.token);
    }

    /// Whether the write depends on a dropped one. Then the later writes at its own shard do, too.
    pub(super) fn refuse(&mut self, write: Member) -> bool {
        let causes = self.0.get(&write.conn).into_iter().flatten().filter(|at| at.stops(&write));
        // With its own token, the refusals would never end for a client that sends without a pause.
        causes.map(|at| at.last_token).max().inspect(|cause| self.add(&write, *cause)).is_some()
    }

    fn add(&mut self, write: &Member, last_token: Token) {
        let breaks = self.0.entry(write.conn).or_default();
        let includes = |at: &&mut Break| at.shard == write.shard && (at.precedes(write) || at.first_rank == write.rank);
        match breaks.iter_mut().find(includes) {
            Some(at) if at.last_token >= last_token => {}
            Some(at) => (at.last_token, at.new_chain) = (last_token, None),
            None => breaks.push(Break { first_rank: write.rank, last_token, shard: write.shard, new_chain: None }),
        }
    }

    /// Any shard may have the slots of a dropped write now.
    pub(super) fn forget_shards(&mut self) {
        self.0.values_mut().flatten().for_each(|at| at.shard = None);
    }

    pub(super) fn forget(&mut self, conn: ConnId) {
        self.0.remove(&conn);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONN: ConnId = ConnId(1);

    fn write(token: u64, oldest_open: u64, shard: u32, in_all_shards: bool) -> Member {
        let follows = Follows { oldest_open: Token(oldest_open), in_all_shards, chain: 0 };
        Member { conn: CONN, token: Token(token), rank: token, follows, shard: Some(ShardId(shard)) }
    }

    #[test]
    fn a_drop_stops_the_later_writes_that_left_before_its_result() {
        let mut chains = Chains::default();
        chains.note_drop(write(5, 3, 0, false));
        let stopped = [write(4, 3, 0, true), write(6, 5, 0, false), write(7, 5, 1, false), write(8, 6, 0, true)];
        assert_eq!(stopped.map(|write| chains.refuse(write)), [false, true, false, false]);
        chains.forget_shards();
        assert!(chains.refuse(write(9, 5, 1, false)));
    }

    #[test]
    fn a_refused_write_stops_those_at_its_own_shard_but_does_not_prolong_the_refusals() {
        let mut chains = Chains::default();
        chains.note_drop(write(1, 1, 0, false));
        let later = [write(2, 1, 1, true), write(3, 1, 1, false), write(4, 2, 1, true)];
        assert_eq!(later.map(|write| chains.refuse(write)), [true, true, false]);
    }

    #[test]
    fn a_drop_is_forgotten_when_all_writes_of_its_chain_have_their_results() {
        let mut chains = Chains::default();
        (1..=100).for_each(|token| chains.note_drop(write(token, 1, 0, true)));
        assert_eq!(chains.0[&CONN].len(), 1);
        for (token, oldest_open, is_forgotten) in [(101, 100, false), (102, 101, false), (103, 102, true)] {
            chains.note_arrival(CONN, Token(token), write(token, oldest_open, 0, true).follows);
            assert_eq!(chains.are_whole(), is_forgotten, "{token}");
        }
    }
}
