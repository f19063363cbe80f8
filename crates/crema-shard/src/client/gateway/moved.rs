//! Returns the requests for a shard that has split or merged, so that they are routed again. See `docs/design/split.md`.

use super::{Gateway, PendingRead, Write};
use crate::effect::{ClientResult, Completion, Refusal};
use crema_core::ShardId;

/// For the flow of a shard that another one has absorbed. It takes no further request.
pub(crate) const ENDED: u32 = u32::MAX;
const MOVED: ClientResult = ClientResult::NotApplied(Refusal::WrongShard);

impl Gateway {
    /// The splits of the shard that its new requests know.
    pub fn splits(&self, shard: ShardId) -> u32 {
        self.flows.get(shard).map_or(0, |flow| flow.splits)
    }

    /// The absorbed shards with open writes. Their heirs answer those.
    pub fn ended(&mut self) -> Vec<ShardId> {
        self.ended.retain(|shard| self.active.contains(shard));
        self.ended.clone()
    }

    /// Only the writes that were sent stay: the shard says whether it has executed them.
    pub fn set_splits(&mut self, shard: ShardId, splits: u32, done: &mut Vec<Completion>) {
        if self.flows.get_mut(shard).is_none_or(|flow| std::mem::replace(&mut flow.splits, splits) == splits) {
            return;
        }
        self.ended.extend((splits == ENDED).then_some(shard));
        // The order must not depend on a hash table.
        let mut lanes = Vec::from_iter(self.lanes.keys().copied().filter(|(_, of)| *of == shard));
        lanes.sort_unstable();
        for key in &lanes {
            self.drop_long(*key);
            let Some(lane) = self.lanes.get_mut(key) else { continue };
            (lane.needs, self.in_flight) = (None, self.in_flight - lane.held.len());
            done.extend(lane.held.drain(..).map(|request| Completion::of(&request, MOVED)));
        }
        let flow = &mut self.flows[shard];
        flow.rewind_reads();
        let (reads, unsent) = (std::mem::take(&mut flow.reads), flow.window.split_off(flow.ever_sent));
        // Chunks concern no slots, and their request can belong to another flow.
        let stays = |write: &Write| write.conn == super::UPLOADS && splits != ENDED;
        let (chunks, writes): (Vec<_>, Vec<_>) = unsent.into_iter().partition(stays);
        if splits == ENDED && flow.window.is_empty() {
            flow.session = super::Session::None;
        }
        flow.window.extend(chunks);
        for PendingRead { conn, token, room, .. } in reads {
            self.complete(shard, Some(room), Completion { conn, token, result: MOVED, grant: None }, done);
        }
        for Write { conn, token, .. } in writes {
            self.complete(shard, None, Completion { conn, token, result: MOVED, grant: None }, done);
        }
        lanes.into_iter().for_each(|(conn, _)| self.release_held(conn, shard));
    }
}
