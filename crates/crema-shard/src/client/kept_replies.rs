//! Each replica keeps the reply of a write in its session. So a node with a replica needs no second copy of a huge one from
//! the leader. See `docs/design/large-values.md`.
//!
//! ```text
//!   leader: Kept --> the own replica applies the write --> its reply is the answer
//!                \--> it lags --> the gateway repeats the write, and asks for the whole reply
//! ```

use super::gateway::Gateway;
use crate::context::Context;
use crate::effect::ShardResult;
use crate::message::request_ids::{is_same_request, takes_kept_reply};
use crate::message::{Answer, Ticket};
use crate::replicas::Replicas;
use crema_core::limits::request_limits;
use crema_core::version::ONE_COPY_VERSION;
use crema_core::{MonoTime, Outcome, Reply, ShardId};
use std::time::Duration;

/// 4 MiB. A smaller reply arrives before the replica has it, and its copy does no harm.
const LEAST_CHUNKS: usize = 64;
/// The leader's next heartbeat reports the commit within this time.
const BEGINS_WITHIN: Duration = Duration::from_millis(250);
/// A replica that builds the reply more slowly counts as lagging.
const MIN_BYTES_PER_SECOND: f64 = 8e6;

/// For a leader: what it can send in place of this answer.
pub(crate) fn kept_answer(cx: &Context, shard: ShardId, ticket: Ticket, answer: &Answer) -> Option<Answer> {
    let Answer::Outcome(Outcome::Reply(reply)) = answer else { return None };
    let has_replica = cx.state.as_ref()?.replicas(shard).iter().any(|replica| replica.node == ticket.origin);
    let is_above_threshold = reply.size() > LEAST_CHUNKS * request_limits().chunk_bytes;
    // The leader adds the numbers of subscribers to the replies of a run.
    let is_as_kept = !matches!(reply, Reply::Run(_));
    (is_above_threshold && is_as_kept && has_replica && takes_kept_reply(ticket.id) && cx.has_version(ONE_COPY_VERSION))
        .then(|| Answer::Kept(reply.size() as u64))
}

/// The writes that wait for a replica of this node.
#[derive(Default)]
pub(super) struct KeptReplies(Vec<Awaited>);

struct Awaited {
    shard: ShardId,
    id: u64,
    bytes: u64,
    since: MonoTime,
    /// When the replica last worked on an entry.
    applying_at: MonoTime,
}

impl KeptReplies {
    /// Takes [`Answer::Kept`].
    pub(super) fn wait_for(&mut self, shard: ShardId, id: u64, bytes: u64, now: MonoTime) {
        if takes_kept_reply(id) && !self.0.iter().any(|other| other.shard == shard && is_same_request(other.id, id)) {
            self.0.push(Awaited { shard, id, bytes, since: now, applying_at: now });
        }
    }

    /// Gives the gateway each reply that a replica has, and `Kept` for each that is overdue. Returns whether there were any.
    #[inline]
    pub(super) fn pass_on(
        &mut self,
        replicas: &Replicas,
        gateway: &mut Gateway,
        now: MonoTime,
        done: &mut Vec<ShardResult>,
    ) -> bool {
        let before = self.0.len();
        self.0.retain_mut(|write| {
            let Some(tag) = gateway.tag_of(write.shard, write.id) else { return false };
            let data = replicas.get(write.shard).and_then(|replica| replica.group().data());
            if data.is_some_and(|data| data.is_applying()) {
                write.applying_at = now;
            }
            let answer = match data.map(|data| data.earlier_outcome(tag)) {
                Some(Some(Outcome::Reply(reply))) if reply.size() as u64 == write.bytes => {
                    Answer::Outcome(Outcome::Reply(reply))
                }
                Some(None | Some(Outcome::NoSession)) if !write.is_overdue(now) => return true,
                _ => Answer::Kept(write.bytes),
            };
            gateway.answer(write.shard, write.id, answer, now, done);
            false
        });
        self.0.len() < before
    }
}

impl Awaited {
    fn is_overdue(&self, now: MonoTime) -> bool {
        now.since(self.applying_at) > BEGINS_WITHIN
            || now.since(self.since) > BEGINS_WITHIN + Duration::from_secs_f64(self.bytes as f64 / MIN_BYTES_PER_SECOND)
    }
}
