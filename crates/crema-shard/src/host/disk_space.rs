//! Follows the free space of this node's disk, and exchanges reports of full disks with the other nodes. See
//! `docs/design/full-disks.md`.

use crate::context::Context;
use crate::disk_room::{DiskRoom, DiskSpace};
use crate::message::Control;
use crate::replicas::DiskState;
use crema_core::version::FULL_DISK_VERSION;
use crema_core::{MonoTime, NodeId};
use std::collections::BTreeMap;

/// The uncommitted writes of a node may have this part of the space above the reserve. Each node has such writes.
const BACKLOG_PARTS: u64 = 8;

#[derive(Default)]
pub(super) struct SpaceWatch {
    space: Option<DiskSpace>,
    /// The reports of other nodes, and until when they count.
    others: BTreeMap<NodeId, (DiskRoom, MonoTime)>,
}

impl SpaceWatch {
    pub(super) fn measured(&mut self, cx: &mut Context, space: DiskSpace) {
        self.space = Some(space);
        self.update(cx, false);
    }

    pub(super) fn take_report(&mut self, cx: &mut Context, from: NodeId, room: DiskRoom, now: MonoTime) {
        let before = self.others.insert(from, (room, now.after(cx.config.timing.heartbeat_timeout)));
        if before.is_none_or(|(before, _)| before != room) {
            self.update(cx, false);
        }
    }

    /// Call this with each heartbeat.
    pub(super) fn repeat(&mut self, cx: &mut Context, now: MonoTime) {
        self.others.retain(|_, (_, until)| now < *until);
        self.update(cx, true);
    }

    fn update(&self, cx: &mut Context, repeats: bool) {
        let needs = self.space.map(|space| (cx.replicas.disk_needs(), space));
        let own = needs.map_or(DiskRoom::Enough, |(needs, space)| needs.room(space));
        let is_due = own != cx.replicas.disk_space().own || repeats && own != DiskRoom::Enough;
        if is_due && cx.has_version(FULL_DISK_VERSION) {
            cx.control_to_all(&Control::DiskRoom(own));
        }
        let reported = |node| self.others.get(&node).map_or(DiskRoom::Enough, |(room, _)| *room);
        let live = cx.links.peers().keys().copied().filter(|node| cx.links.is_live(*node));
        let rooms = live.map(|node| (node, reported(node))).chain([(cx.config.node, own)]).collect();
        // One disk that is fuller than this one can only lag. Two may have to take each write.
        let others_are_low = self.others.values().filter(|(room, _)| *room >= DiskRoom::Low).count() >= 2;
        let max_backlog = needs.map(|(needs, space)| match others_are_low {
            true => space.floor(),
            false => space.floor().max(space.free.saturating_sub(needs.reserve(space)) / BACKLOG_PARTS),
        });
        cx.view_stale |=
            cx.replicas.set_disk_space(DiskState { space: self.space, own, rooms, max_backlog }, &mut cx.out);
    }
}
