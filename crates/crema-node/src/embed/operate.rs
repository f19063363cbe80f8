//! What operators do with the `crema` program, for a Rust program.

use crate::driver::Input;
use crate::driver::Recover;
use crate::embed::backup;
use crate::embed::cache::{DistributedCache, OwnNode};
use crate::embed::connections::Connections;
use crate::embed::connections::command::Command;
use crate::embed::memberlist::{EventReceiver, LOOKUP_LIMIT, Member, MemberState, RaftNodeMetadata};
use crate::embed::{NodeId, ShardId};
use crate::error::{CacheError, Result, voter_error};
use crate::http::metrics::Metric;
use crate::observe::upgrade::{self, Unfinalised};
use crate::users::AclFile;
use crema_gossip::KeyRing;
use crema_shard::VoterError;
use crema_shard::operator::Recovered;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// How long [`DistributedCache::add_peer`] waits for a new node.
const ADD_PEER_TIMEOUT: Duration = Duration::from_secs(10);
const ADD_PEER_RETRY_INTERVAL: Duration = Duration::from_millis(200);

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
    /// Lets a node hold replicas and vote. Returns when the change is committed, or if the node is a voter already.
    /// Replicas then move there gradually, without downtime. Waits up to 10 s for a node that was just discovered.
    ///
    /// Fails with [`CacheError::NotApplied`] if the node has not joined or does not answer, or if no leader can be
    /// reached. Fails with [`CacheError::Invalid`] if the cluster does not know the node. After
    /// [`CacheError::OutcomeUnknown`], check [`DistributedCache::voters`].
    pub async fn add_peer(&self, node_id: NodeId) -> Result<()> {
        let OwnNode { node: own, client, .. } = self.own()?;
        let _in_flight = client.begin()?;
        let until = tokio::time::Instant::now() + ADD_PEER_TIMEOUT;
        let node = crema_core::NodeId(node_id);
        loop {
            let result = own.change_voters(node, true).await;
            // A new node registers and answers after a moment.
            let not_yet = matches!(result, Err(VoterError::NotJoined(_) | VoterError::NotNow(_)));
            let may_come = not_yet && own.may_come(node);
            if may_come && tokio::time::Instant::now() < until && !client.is_closed() {
                tokio::time::sleep(ADD_PEER_RETRY_INTERVAL).await;
                continue;
            }
            return result.map_err(|error| match error {
                VoterError::NotJoined(_) if may_come => CacheError::NotApplied { reason: error.to_string() },
                error => voter_error(error),
            });
        }
    }

    /// Removes the replicas and the vote of a node. Returns when the change is committed. Its replicas then move to
    /// other nodes. Wait for that before you stop the node.
    ///
    /// Fails like [`DistributedCache::add_peer`]. Also fails if a shard would lose its majority, or if no voter would
    /// be left.
    pub async fn remove_peer(&self, node_id: NodeId) -> Result<()> {
        let OwnNode { node: own, client, .. } = self.own()?;
        let _in_flight = client.begin()?;
        own.change_voters(crema_core::NodeId(node_id), false).await.map_err(voter_error)
    }

    /// The ids of all voters, in ascending order. Empty until this node knows the cluster.
    pub fn voters(&self) -> Vec<NodeId> {
        self.own().iter().flat_map(|own| own.node.voters()).map(|node| node.0).collect()
    }

    /// Replaces the cluster keys. The first key is in use, and the others are accepted too. Connections that rest on a
    /// removed key are opened again.
    ///
    /// To change the key, do each of these three steps on all nodes before the next one:
    ///
    /// ```no_run
    /// # use crema_node::{ClusterKey, DistributedCache, KeyRing};
    /// # fn rotate(cache: DistributedCache, old: ClusterKey, new: ClusterKey)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// // 1. Accept the new key.
    /// let mut keys = KeyRing::new(old.clone());
    /// keys.install(new.clone())?;
    /// cache.set_cluster_keys(keys.clone())?;
    /// // 2. Use the new key.
    /// keys.use_key(new.id())?;
    /// cache.set_cluster_keys(keys.clone())?;
    /// // 3. Remove the old key.
    /// keys.remove(old.id())?;
    /// cache.set_cluster_keys(keys)?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Fails with [`CacheError::Invalid`] if the node was started without [`crate::CacheConfig::with_cluster_keys`].
    pub fn set_cluster_keys(&self, keys: KeyRing) -> Result<()> {
        self.own()?.node.set_cluster_keys(keys).map_err(CacheError::Invalid)
    }

    /// The present metrics of this node, the same as at `/metrics`. Pass them to the registry of your program.
    pub async fn metrics(&self) -> Vec<Metric> {
        let Ok(own) = self.own() else { return Vec::new() };
        own.node.metrics().await
    }

    /// Whether this node uses gossip.
    pub fn memberlist_enabled(&self) -> bool {
        self.own().is_ok_and(|own| own.node.membership().is_some())
    }

    /// All nodes that gossip knows, by id. Includes this node, and for some time nodes that have failed or left.
    ///
    /// Without gossip, returns the registered nodes. They count as alive if this node is connected to them.
    pub async fn memberlist_members(&self) -> Vec<Member> {
        let has_gossip = self.memberlist_enabled();
        let until = tokio::time::Instant::now() + LOOKUP_LIMIT;
        let mut members = Vec::new();
        for body in self.own().map(|own| own.node.members()).unwrap_or_default() {
            if !has_gossip || body.gossip_addr.is_some() {
                members.push(Member::of(body, until).await);
            }
        }
        members
    }

    /// The members that are alive.
    pub async fn memberlist_healthy_members(&self) -> Vec<Member> {
        let mut members = self.memberlist_members().await;
        members.retain(|member| member.state == MemberState::Alive);
        members
    }

    /// Subscribes to membership events. Starts with a join event for each live node, including this one. The events end
    /// when this node stops. Without gossip, there are none.
    pub async fn memberlist_events(&self) -> EventReceiver {
        let ended = || {
            let hub = crema_gossip::events::EventHub::default();
            hub.close();
            hub.subscribe()
        };
        EventReceiver::new(self.own().map_or_else(|_| ended(), |own| own.node.member_events()))
    }

    /// The description of this node that the other nodes see. A remote handle has the id 0.
    pub fn memberlist_metadata(&self) -> RaftNodeMetadata {
        let none = (crema_core::NodeId(0), ([0; 4], 0).into(), &BTreeMap::new());
        let (node_id, raft_addr, metadata) = self.own().map_or(none, |own| own.node.told());
        RaftNodeMetadata { node_id: node_id.0, raft_addr, custom_metadata: metadata.clone().into_iter().collect() }
    }

    /// Writes all keys and functions of the cluster into an RDB file, as they were at one moment. Clients can write
    /// meanwhile. An existing file is replaced when the new one is complete. Returns its bytes.
    ///
    /// It continues if you drop the future. `crema import` and Redis load the file, too.
    pub async fn backup(&self, path: impl AsRef<Path>) -> Result<u64> {
        backup::write(for_files(self)?, path.as_ref()).await
    }

    /// Loads the keys and functions of an RDB file, and returns the number of its keys. They replace those with the same
    /// names. Other keys stay, and so do the users.
    ///
    /// It first reads the whole file. If that is damaged or does not fit, it fails with [`CacheError::Invalid`]. After
    /// [`CacheError::Partial`], repeat it: the key `crema:import` marks it as unfinished, and makes backups fail. To keep
    /// what has arrived, delete that key. It continues if you drop the future.
    pub async fn restore(&self, path: impl AsRef<Path>) -> Result<u64> {
        let slots = self.own().map(|own| own.client.view().shards.iter().map(|shard| shard.range.start).collect());
        backup::restore(for_files(self)?, path.as_ref(), slots.unwrap_or_default()).await
    }

    /// Lets the cluster use the newest version that all nodes know, and returns it. Call it when all nodes run the new
    /// program. **No node can go back to an older program afterwards.**
    ///
    /// Fails with [`CacheError::NotReady`] while some nodes know a newer version than others. Call it again then, and
    /// after [`CacheError::OutcomeUnknown`].
    pub async fn finalize(&self) -> Result<u32> {
        let OwnNode { node, client, .. } = self.own()?;
        let _in_flight = client.begin()?;
        client.ready().await?;
        // A stopped driver changes no view, so this gives up.
        let ask = |version| async move { _ = node.driver().send(Input::Finalize(version)).await };
        upgrade::finalize(|| client.view(), ask).await.map_err(|error| match error {
            Unfinalised::NoAnswer(_) => CacheError::OutcomeUnknown,
            error => CacheError::NotReady { reason: error.to_string() },
        })
    }

    /// Creates or replaces a user of Redis clients, remote handles and HTTP, on all nodes. `rules` are those of
    /// `ACL SETUSER`, such as `["on", ">password", "~app:*", "+@all"]`. A node's own handle always has all rights.
    pub async fn set_user<R: AsRef<[u8]>>(&self, name: &str, rules: impl IntoIterator<Item = R>) -> Result<()> {
        let command = Command::new("acl").args(["setuser", name, "reset"]);
        self.call(rules.into_iter().fold(command, |command, rule| command.arg(rule.as_ref()))).await
    }

    /// Deletes a user on all nodes, and closes its connections. Returns whether it existed.
    pub async fn delete_user(&self, name: &str) -> Result<bool> {
        self.call(["acl", "deluser", name]).await
    }

    /// Reads the file of [`with_acl_file`](crate::CacheConfig::with_acl_file) again. After an error, the users stay as they
    /// were.
    pub fn reload_acl_file(&self) -> Result<()> {
        let OwnNode { node, acl_file, .. } = self.own()?;
        let (node, path) =
            (node.real()?, acl_file.as_ref().ok_or("this node was started without with_acl_file".to_owned()));
        let file = path.and_then(|path| AclFile::read(path)).map_err(CacheError::Invalid)?;
        let config = node.config();
        let has_password = |file: &AclFile| file.has_password(config.requirepass.is_some());
        if has_password(&config.acl) && !has_password(&file) {
            return Err(CacheError::Invalid(
                "the user default would need no password: that takes a restart".to_owned(),
            ));
        }
        node.set_users(config.requirepass.as_ref(), &file).iter().for_each(|warning| tracing::warn!("{warning}"));
        Ok(())
    }

    /// Says what [`DistributedCache::recover_with_data_loss`] would do. It changes nothing.
    pub async fn plan_recovery(&self, stopped: &[NodeId]) -> Result<RecoveryReport> {
        Ok(RecoveryReport::of(&self.own()?.recover(false, stopped).await?))
    }

    /// Lets all shards that have lost their majority for good work again. **Writes that only the lost replicas had are
    /// gone then.** Other shards do not change, so it does nothing in a healthy cluster.
    ///
    /// `stopped` names nodes that do not answer, and will never return with their data. Make sure that they do not run.
    ///
    /// Fails with [`CacheError::NotReady`] if the recovery is impossible at present, or has not finished. Call it again then.
    pub async fn recover_with_data_loss(&self, stopped: &[NodeId]) -> Result<RecoveryReport> {
        let recovered = self.own()?.recover(true, stopped).await?;
        let reason = match (recovered.waiting.first(), recovered.unfinished.first()) {
            (Some((_, why)), _) => format!("{why}. Start these nodes, or name them as stopped"),
            (_, Some(shard)) => format!("shard {shard} is recovered, but has no leader yet"),
            _ => return Ok(RecoveryReport::of(&recovered)),
        };
        Err(CacheError::NotReady { reason })
    }
}

/// A simulation has no files.
fn for_files(cache: &DistributedCache) -> Result<&Connections> {
    if let Ok(own) = cache.own() {
        own.node.real()?;
    }
    Ok(cache.backend().connections())
}

impl OwnNode {
    async fn recover(&self, accept_data_loss: bool, stopped: &[NodeId]) -> Result<Recovered> {
        let _in_flight = self.client.begin()?;
        let stopped = stopped.iter().copied().map(crema_core::NodeId).collect();
        let result = self.node.recover(Recover { accept_data_loss, stopped }).await;
        result.or(Err(CacheError::OutcomeUnknown))?.map_err(|reason| CacheError::NotReady { reason })
    }
}
