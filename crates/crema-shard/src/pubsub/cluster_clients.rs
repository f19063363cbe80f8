//! The subscribers on the cluster port. They expect a shard channel only at the leader of its slot.

use super::subscriptions::Subscriptions;
use crate::effect::{Content, Delivery};
use crate::input::ConnId;
use crate::message::Kind;
use crema_core::{NodeId, Slot, slot_of};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct ClusterClients {
    pub(super) conns: BTreeSet<ConnId>,
    /// The last known leader, by the first slot of each shard.
    leaders: Leaders,
}

type Leaders = BTreeMap<Slot, Option<NodeId>>;

fn leader_of(leaders: &Leaders, slot: Slot) -> Option<NodeId> {
    *leaders.range(..=slot).next_back()?.1
}

impl ClusterClients {
    /// Takes the present leaders. Reports the channels whose slots have gone to another node than this one.
    pub(super) fn follow(
        &mut self,
        this: NodeId,
        leaders: impl Iterator<Item = (Slot, Option<NodeId>)>,
        subscriptions: &Subscriptions,
        out: &mut Vec<Delivery>,
    ) {
        if self.conns.is_empty() {
            return self.leaders.clear();
        }
        let present = leaders.map(|(slot, leader)| (slot, leader.or_else(|| leader_of(&self.leaders, slot)))).collect();
        let before = std::mem::replace(&mut self.leaders, present);
        if before == self.leaders {
            return;
        }
        for (channel, conns) in subscriptions.of_kind(Kind::ShardChannel) {
            let [old, new] = [&before, &self.leaders].map(|leaders| leader_of(leaders, slot_of(0, channel)));
            if old.is_some() && new != old && new != Some(this) {
                let left = |conn: &ConnId| Delivery { conn: *conn, content: Content::SlotLeft(channel.clone()) };
                out.extend(conns.iter().filter(|conn| self.conns.contains(conn)).map(left));
            }
        }
    }
}
