//! Asks the cluster for a change of its shards, and waits until this node has it. See `docs/design/shard-count.md`.

use super::Input;
use super::client::Client;
use crema_core::operation::keyspace::DbSize;
use crema_core::{Op, ShardId, Slot, SlotRange, encode_ops};
use crema_shard::shape::{Change, Goal, Objection};
use crema_shard::{ANY_EPOCH, ClientRequest, ClientResult, ReadLevel, RoutingView, Target, Token};
use std::time::Duration;
use tokio::sync::oneshot;

const LOOK: Duration = Duration::from_millis(5);
/// A message can get lost, and the meta group's leader can change.
const LOOKS_PER_REQUEST: u32 = 20;
const PATIENCE: Duration = Duration::from_secs(10);

/// Why a change has not ended.
#[derive(Debug, thiserror::Error)]
#[doc(hidden)]
pub enum Unchanged {
    /// Nothing has changed.
    #[error(transparent)]
    Impossible(#[from] Objection),
    /// Nothing has changed.
    #[error("a shard does not answer: see `crema status`, and try again")]
    Unanswered,
    /// It may still happen.
    #[error("the change has not begun in time: each shard needs a leader. It may still happen: see `crema shards`")]
    Undecided,
}

/// How far a decided change has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Decided {
    /// The view shows the result.
    Done,
    /// It waits for leaders, for moves of replicas, or for a backup. The cluster goes on by itself.
    Open,
}

/// The slot in the middle of a shard. With one slot, or for an unknown shard, any slot.
pub(crate) fn middle(view: &RoutingView, shard: ShardId) -> Slot {
    view.shard(shard).map_or(Slot::FIRST, |route| Slot(route.range.start.midpoint(route.range.end)))
}

/// A shard answers only if the table has all its splits. After a recovery it may not, and would use a child's id again.
async fn all_shards_answer(client: &Client) -> Option<()> {
    let ops = encode_ops(&[Op::DbSize(DbSize { db: 0 })]).ok()?;
    let (token, target) = (Token(0), Target::Ranges([SlotRange::ALL].into()));
    let (level, deadline) = (ReadLevel::Linearizable, client.mono().after(PATIENCE / 2));
    let request = |conn| ClientRequest {
        conn,
        token,
        target,
        write: false,
        level,
        ops,
        room: 1_024,
        deadline,
        planned_in: ANY_EPOCH,
        permitted_in: ANY_EPOCH,
        is_ordered: false,
        follows: None,
    };
    matches!(client.call(request).await?, ClientResult::Reply(reply) if !reply.is_error()).then_some(())
}

/// The owner of `at` after a split there.
pub(crate) fn child_at(view: &RoutingView, at: Slot) -> Option<ShardId> {
    view.slots.owner(at).filter(|(range, _)| range.start == at.0).map(|(_, child)| child)
}

fn is_done(view: &RoutingView, change: Change) -> bool {
    match change {
        Change::Split(_, at) => child_at(view, at).is_some(),
        Change::Merge(_, right) => view.lineage.end(right).is_some(),
        Change::Aim(Goal::Count(count)) => view.shape.goal == Goal::Stay && view.has_even_shards(count),
        Change::Aim(_) => view.shape.intends(change),
    }
}

/// Waits for the end of a split or merge for a while, but not for a number of shards.
pub(crate) async fn reshape(client: &Client, change: Change) -> Result<Decided, Unchanged> {
    let (reply, objection) = oneshot::channel();
    _ = client.inputs.send_async(Input::ObjectionTo(change, reply)).await;
    objection.await.unwrap_or(Some(Objection::NotReady)).map_or(Ok(()), Err)?;
    if matches!(change, Change::Split(..)) && !client.view().shape.intends(change) {
        all_shards_answer(client).await.ok_or(Unchanged::Unanswered)?;
    }
    let until = tokio::time::Instant::now() + PATIENCE;
    for look in (0..LOOKS_PER_REQUEST).cycle() {
        let view = client.view().clone();
        let (is_open, is_late) = (view.shape.intends(change), tokio::time::Instant::now() >= until);
        match () {
            () if is_done(&view, change) => return Ok(Decided::Done),
            () if is_open && (is_late || matches!(change, Change::Aim(_))) => return Ok(Decided::Open),
            () if is_late => break,
            // A stopped driver changes no view.
            () if look == 0 && !is_open => _ = client.inputs.send_async(Input::Reshape(change)).await,
            () => {}
        }
        tokio::time::sleep(LOOK).await;
    }
    Err(Unchanged::Undecided)
}
