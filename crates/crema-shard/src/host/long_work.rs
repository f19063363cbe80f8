//! Work on large values can take longer than the deadlines of requests. Nodes report it to each other, and the requests
//! that wait for it get more time. See `docs/design/large-values.md`.

use super::Host;
use super::scripts::BusyShards;
use crate::message::{Control, HELD_AT_ONCE};
use crema_core::version::LARGE_VERSION;
use crema_core::{MonoTime, NodeId, Now, ShardId};
use std::collections::BTreeSet;

/// See [`Control::LongWork`].
#[derive(Debug, Default)]
pub(super) struct LongWork {
    pub(super) working: BusyShards,
    waiting: BusyShards,
}

impl LongWork {
    pub(super) fn delays(&self, shard: ShardId, now: MonoTime) -> bool {
        self.working.contains(shard, now) || self.waiting.contains(shard, now)
    }

    pub(super) fn reported(&mut self, node: NodeId, working: Vec<ShardId>, waiting: Vec<ShardId>, now: MonoTime) {
        self.working.reported(node, working, now);
        self.waiting.reported(node, waiting, now);
    }
}

impl Host {
    /// See [`LARGE_VERSION`].
    #[inline]
    pub(super) fn allows_large(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.cluster_version >= LARGE_VERSION)
    }

    /// Call this with each tick, before deadlines are checked.
    pub(super) fn tick_long_work(&mut self, now: Now) {
        self.long_reads.tick(now.mono);
        self.incoming.values_mut().for_each(|incoming| incoming.tick());
        self.report_long_work(now);
        let LongWork { working, waiting } = &self.long_work;
        let shards = BTreeSet::from_iter(working.all(now.mono).chain(waiting.all(now.mono)));
        for shard in &shards {
            self.replicas.with_leading(*shard, &mut self.out, |leading, group, _| leading.leader.postpone(group));
        }
        let earlier = self.out.postponed.len();
        self.gateway.postpone(&shards, self.config.timing.tick, now.mono, &mut self.out.postponed);
        self.dispatcher.postpone(&self.out.postponed[earlier..]);
    }

    fn report_long_work(&mut self, now: Now) {
        let (mut working, mut waiting) = (BTreeSet::new(), BTreeSet::new());
        working.extend(self.replicas.led().filter(|led| led.leader.does_long_work()).map(|led| led.group.shard()));
        working.extend(self.peers.values().flat_map(|peer| peer.link.bulky()).map(|(shard, ..)| shard));
        for (home, awaited) in self.homes.awaited() {
            if working.contains(&home)
                || awaited.into_iter().any(|shard| self.long_work.working.contains(shard, now.mono))
            {
                waiting.extend(self.homes.participants_of(home).chain([home]));
            }
        }
        if (!working.is_empty() || !waiting.is_empty()) && self.allows_large() {
            let [working, waiting] =
                [working, waiting].map(|shards| Vec::from_iter(shards.into_iter().take(HELD_AT_ONCE)));
            self.long_work.reported(self.config.node, working.clone(), waiting.clone(), now.mono);
            self.control_to_all(&Control::LongWork { working, waiting });
        }
    }
}
