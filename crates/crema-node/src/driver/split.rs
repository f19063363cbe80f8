//! Asks the cluster for a split, and waits until this node has the new shard. See `docs/design/split.md`.

use super::Input;
use super::client::Client;
use crema_core::operation::keyspace::DbSize;
use crema_core::{Op, ShardId, Slot, SlotRange, encode_ops};
use crema_shard::cluster::table::SplitError;
use crema_shard::{ANY_EPOCH, ClientRequest, ClientResult, ReadLevel, RoutingView, Target, Token};
use std::time::Duration;

const LOOK: Duration = Duration::from_millis(5);
/// A message can get lost, and the meta group's leader can change.
const LOOKS_PER_REQUEST: u32 = 20;
const PATIENCE: Duration = Duration::from_secs(10);

/// Why a split has not ended.
#[derive(Debug, thiserror::Error)]
#[doc(hidden)]
pub enum Unsplit {
    /// Nothing has changed.
    #[error(transparent)]
    Impossible(#[from] SplitError),
    /// Nothing has changed.
    #[error("this node has not joined its cluster yet: try again")]
    NotReady,
    /// Nothing has changed.
    #[error("a shard does not answer: see `crema status`, and try again")]
    Unanswered,
    /// It may still happen.
    #[error("the split has not begun in time: each shard needs a leader. It may still happen: see `crema shards`")]
    Undecided,
    /// It will happen.
    #[error("the split is decided, and continues when the shard has a leader and all its replicas have moved")]
    Open,
}

/// The slot in the middle of a shard. With one slot, or for an unknown shard, any slot.
fn middle(view: &RoutingView, shard: ShardId) -> Slot {
    view.shard(shard).map_or(Slot::FIRST, |route| Slot(route.range.start.midpoint(route.range.end)))
}

/// A shard answers only if the table has all its splits. After a recovery it may not, and would use a child's id again.
async fn all_shards_answer(client: &Client) -> Option<()> {
    let (open, ops) = (client.open().await.ok()?, encode_ops(&[Op::DbSize(DbSize { db: 0 })]).ok()?);
    let (conn, token, target) = (open.id(), Token(0), Target::Ranges([SlotRange::ALL].into()));
    let (level, deadline) = (ReadLevel::Linearizable, client.mono().after(PATIENCE / 2));
    let request =
        ClientRequest { conn, token, target, write: false, level, ops, room: 1_024, deadline, planned_in: ANY_EPOCH };
    client.submit(vec![request]).await.ok()?;
    let mut results = Vec::new();
    while !open.outbox().take(&mut results, &mut Vec::new()) && !open.outbox().is_closed() {
        tokio::time::timeout(PATIENCE, open.outbox().ready()).await.ok()?;
    }
    matches!(results.pop()?, (_, ClientResult::Reply(reply)) if !reply.is_error()).then_some(())
}

/// Returns the new shard, whose first slot is `at`.
pub(crate) async fn split(client: &Client, shard: ShardId, at: Option<Slot>) -> Result<ShardId, Unsplit> {
    let view = client.view().clone();
    if view.shards.is_empty() {
        return Err(Unsplit::NotReady);
    }
    let (at, range) = (at.unwrap_or_else(|| middle(&view, shard)), view.shard(shard).map(|route| route.range));
    let is_own = |view: &RoutingView| view.intent.is_some_and(|open| (open.parent, open.at) == (shard, at));
    let error = SplitError::of((shard, at), range, view.cluster_version, view.intent).filter(|_| !is_own(&view));
    error.map_or(Ok(()), Err)?;
    if !is_own(&view) {
        all_shards_answer(client).await.ok_or(Unsplit::Unanswered)?;
    }
    let until = tokio::time::Instant::now() + PATIENCE;
    for look in (0..LOOKS_PER_REQUEST).cycle() {
        let view = client.view().clone();
        match view.slots.owner(at) {
            Some((range, child)) if range.start == at.0 => return Ok(child),
            _ if tokio::time::Instant::now() >= until => break,
            // A stopped driver changes no view.
            _ if look == 0 && !is_own(&view) => _ = client.inputs.send_async(Input::Split(shard, at)).await,
            _ => {}
        }
        tokio::time::sleep(LOOK).await;
    }
    Err(if is_own(&client.view()) { Unsplit::Open } else { Unsplit::Undecided })
}
