//! What WAIT must know of the writes of a connection.

use crema_core::{Epoch, Reply};
use crema_shard::ClientResult;
use crema_shard::client::request::Load;
use crema_shard::effect::Destination;
use crema_shard::message::ShardFilter;

/// The shards with the writes of a connection. WAIT does not ask again for writes that have enough copies.
#[derive(Debug, Default)]
pub(crate) struct Written {
    /// Since the last WAIT.
    recent: ShardFilter,
    /// Before it, with their copies beside the leader.
    earlier: Option<(ShardFilter, u32)>,
    /// Of the view that these shards belong to.
    epoch: Option<Epoch>,
}

impl Written {
    /// Takes each write. A script or a cross-shard request can use any shard.
    #[inline]
    pub(crate) fn add(&mut self, load: Load, may_use_all: bool, epoch: Epoch) {
        let shard = load.to.and_then(Destination::shard).filter(|_| !may_use_all);
        self.follow(epoch);
        self.recent = self.recent.and(shard.map_or(ShardFilter::ALL, ShardFilter::of));
    }

    /// After a split or a merge, any shard can have the writes.
    #[inline]
    fn follow(&mut self, epoch: Epoch) {
        if self.epoch.replace(epoch).is_some_and(|before| before != epoch) {
            let all = self.earlier.iter_mut().map(|(shards, _)| shards).chain([&mut self.recent]);
            all.filter(|shards| **shards != ShardFilter::default()).for_each(|shards| *shards = ShardFilter::ALL);
        }
    }

    /// The shards to ask for so many copies, and the copies of the writes in other shards.
    pub(crate) fn unconfirmed(&mut self, wanted: u32, epoch: Epoch) -> (ShardFilter, u32) {
        self.follow(epoch);
        match self.earlier {
            Some((_, copies)) if copies >= wanted.max(1) && self.recent != ShardFilter::default() => {
                (self.recent, copies)
            }
            earlier => (earlier.map_or(self.recent, |(shards, _)| shards.and(self.recent)), u32::MAX),
        }
    }

    /// Takes the result of WAIT or WAITAOF. The connection has planned nothing since then.
    pub(crate) fn confirm(&mut self, result: &ClientResult) {
        if let ClientResult::Reply(Reply::Int(copies)) = result {
            let earlier = self.earlier.map_or_else(ShardFilter::default, |(shards, _)| shards);
            self.earlier = Some((earlier.and(std::mem::take(&mut self.recent)), *copies as u32));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::ShardId;

    #[test]
    fn earlier_writes_count_again_if_more_copies_are_wanted() {
        let (mut written, [one, two]) = (Written::default(), [1, 2].map(ShardId));
        let write = |written: &mut Written, shard: ShardId| {
            written.add(Load { to: Some(shard.into()), ..Load::default() }, false, Epoch(1));
        };
        write(&mut written, one);
        assert_eq!(written.unconfirmed(1, Epoch(1)), (ShardFilter::of(one), u32::MAX));
        written.confirm(&ClientResult::Reply(Reply::Int(1)));
        write(&mut written, two);
        assert_eq!(written.unconfirmed(1, Epoch(1)), (ShardFilter::of(two), 1));
        assert_eq!(written.unconfirmed(2, Epoch(1)), (ShardFilter::of(one).and(ShardFilter::of(two)), u32::MAX));
        assert_eq!(written.unconfirmed(1, Epoch(2)), (ShardFilter::ALL, 1));
    }
}
