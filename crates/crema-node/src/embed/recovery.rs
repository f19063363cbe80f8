//! Recovery of shards that have lost their majority, as with `crema recover`.

use crate::driver::Recover;
use crate::embed::cache::DistributedCache;
use crate::embed::error::{CacheError, Result};
use crate::embed::{NodeId, ShardId};
use crema_shard::operator::Recovered;

/// What a recovery would do, or has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// Shards that continue with the data of their best replica. They may lose their last writes.
    pub continued: Vec<ShardId>,
    /// Shards of which no replica is left. They start empty.
    pub emptied: Vec<ShardId>,
    /// Whether the cluster's table of nodes and shards has lost its majority.
    pub is_table_lost: bool,
    /// Nodes that do not answer, and that a shard without a leader waits for. Start them, or name them as stopped.
    pub missing_nodes: Vec<NodeId>,
}

impl RecoveryReport {
    /// Whether anything has lost its majority for good.
    pub fn is_needed(&self) -> bool {
        self.is_table_lost || !self.continued.is_empty() || !self.emptied.is_empty()
    }

    fn of(recovered: &Recovered) -> RecoveryReport {
        let shards = |keeps_data| {
            let lost = recovered.lost.iter().filter(|lost| !lost.shard.is_meta() && lost.keeps_data == keeps_data);
            lost.map(|lost| lost.shard.0).collect()
        };
        RecoveryReport {
            continued: shards(true),
            emptied: shards(false),
            is_table_lost: recovered.generation.is_some(),
            missing_nodes: recovered.missing.iter().map(|node| node.0).collect(),
        }
    }
}

impl DistributedCache {
    /// Says what [`DistributedCache::recover_with_data_loss`] would do. It changes nothing.
    pub async fn plan_recovery(&self, stopped: &[NodeId]) -> Result<RecoveryReport> {
        Ok(RecoveryReport::of(&self.recover(false, stopped).await?))
    }

    /// Lets all shards that have lost their majority for good work again. **Writes that only the lost replicas had are
    /// gone then.** Other shards do not change, so it does nothing in a healthy cluster.
    ///
    /// `stopped` names nodes that do not answer, and will never return with their data. Make sure that they do not run.
    ///
    /// Fails with [`CacheError::NotReady`] if the recovery is impossible at present, or has not finished. Call it again then.
    pub async fn recover_with_data_loss(&self, stopped: &[NodeId]) -> Result<RecoveryReport> {
        let recovered = self.recover(true, stopped).await?;
        let reason = match (recovered.waiting.first(), recovered.unfinished.first()) {
            (Some((_, why)), _) => format!("{why}. Start these nodes, or name them as stopped"),
            (_, Some(shard)) => format!("shard {shard} is recovered, but has no leader yet"),
            _ => return Ok(RecoveryReport::of(&recovered)),
        };
        Err(CacheError::NotReady { reason })
    }

    async fn recover(&self, accept_data_loss: bool, stopped: &[NodeId]) -> Result<Recovered> {
        let _in_flight = self.client().begin()?;
        let stopped = stopped.iter().copied().map(crema_core::NodeId).collect();
        let result = self.node().recover(Recover { accept_data_loss, stopped }).await;
        result.or(Err(CacheError::OutcomeUnknown))?.map_err(|reason| CacheError::NotReady { reason })
    }
}
