//! A node inside a Rust program.

use crate::driver::client::Stopped;
use crate::embed::NodeId;
use crate::embed::client::CacheClient;
use crate::embed::config::CacheConfig;
use crate::embed::error::{CacheError, Result, voter_error};
use crate::embed::leaders::Coordinator;
use crate::embed::local::Local;
use crate::embed::memberlist::{EventReceiver, LOOKUP_LIMIT, Member, MemberState, RaftNodeMetadata};
use crate::embed::node::EmbeddedNode;
use crate::http::metrics::Metric;
use crate::node::Node;
use bytes::Bytes;
use crema_core::operation::expiry::ExpireAt;
use crema_core::operation::keys::{Del, Exists, Expire, Persist, Pttl};
use crema_core::operation::string::{CompareAndSet, Get, IncrBy, Set};
use crema_core::{ExpireCond, KeyRef, Op, OpError, Reply, SetCond, SetExpire, WallTime, limits};
use crema_gossip::KeyRing;
use crema_shard::{ReadLevel, VoterError};
use std::sync::Arc;
use std::time::Duration;

/// How long [`DistributedCache::add_peer`] waits for a new node.
const ADD_PEER_TIMEOUT: Duration = Duration::from_secs(10);
const ADD_PEER_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Redis clients get the same time when the node stops.
const FINISH_TIMEOUT: Duration = crate::node::RESP_DRAIN;

/// When a value expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// It does not expire.
    Never,
    /// It expires after this time.
    After(Duration),
}

impl Expiry {
    /// From the reply of PTTL. `None` if there is no value.
    pub(super) fn of_pttl(ms: i64) -> Option<Expiry> {
        match ms {
            -2 => None,
            -1 => Some(Expiry::Never),
            _ => Some(Expiry::After(Duration::from_millis(ms.unsigned_abs()))),
        }
    }
}

/// A node of a cache cluster inside this program. Clones share the node.
///
/// ```
/// use crema_node::{CacheConfig, DistributedCache};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// // Port 0 selects any free port.
/// let cache = DistributedCache::new(CacheConfig::new(1, "127.0.0.1:0".parse()?)).await?;
/// cache.put("greeting", "hello").await?;
/// assert_eq!(cache.get("greeting").await?.unwrap(), "hello");
/// cache.shutdown().await?;
/// # Ok(())
/// # }
/// ```
///
/// # Failures
/// - If a node dies, operations on other nodes wait until its shards have new leaders, which takes less than a second.
/// - In a partition, nodes on the side without a majority return [`CacheError::NotApplied`] at once.
///   [`DistributedCache::get_with`] can still read old values there.
/// - After [`CacheError::OutcomeUnknown`], a write was executed, or will be, or will not. Read before you repeat it.
/// - If you drop the future of a write, the write may still be executed.
/// - Clocks of the nodes may show different times. They must not differ in speed by more than 15 %, see
///   [`CacheConfig::with_reads`].
///
/// # Stop
/// Call [`DistributedCache::shutdown`]. If you only drop the last clone, the other nodes see a failure.
///
/// Create it inside a tokio runtime with I/O and time enabled. When that runtime ends, operations fail with
/// [`CacheError::Stopped`].
#[derive(Clone, Debug)]
pub struct DistributedCache {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    node: EmbeddedNode,
    client: CacheClient,
    /// `None` without multi-Raft.
    coordinator: Option<Arc<Coordinator>>,
    local: Local,
}

impl Inner {
    async fn stop_failed(&self) {
        if let Some(failure) = self.node.failure() {
            tracing::error!("{failure}");
        }
        self.node.skip_drain();
        self.shutdown().await;
    }

    /// Returns the groups that have no majority without this node.
    async fn shutdown(&self) -> Vec<crema_core::ShardId> {
        let client = self.client.clone();
        let at_risk = self.node.shutdown_with(async move { client.finish(FINISH_TIMEOUT).await }).await;
        self.client.close();
        at_risk
    }
}

impl DistributedCache {
    /// Starts the node, and returns when its addresses are bound. Operations then wait for the cluster.
    ///
    /// Fails with [`CacheError::Invalid`] if the configuration is wrong, and with [`CacheError::Start`] if an address
    /// is in use or there is no tokio runtime.
    pub async fn new(config: CacheConfig) -> Result<Self> {
        let (node_id, multiraft) = (config.node_id, config.multiraft.enabled);
        let config = config.resolve()?;
        let deadline = config.request_deadline;
        let node = Node::start(config).await?;
        // The identity of the node's log does not change when the program restarts from disk.
        let random = u64::from_le_bytes(crate::node::directories::random()?);
        let client = CacheClient::open(node.client(), deadline).await?;
        let mut failure = node.failure_watch();
        let membership = node.membership().map(Arc::downgrade).unwrap_or_default();
        let coordinator = multiraft.then(|| Arc::new(Coordinator::new(node.client(), membership)));
        let node = EmbeddedNode::Real(node);
        let inner =
            Arc::new(Inner { node, client, coordinator, local: Local::new(format!("{node_id}.{random:016x}")) });
        let weak = Arc::downgrade(&inner);
        // Weak, so that this task does not keep the node running.
        tokio::spawn(async move {
            let failed = failure.wait_for(Option::is_some).await.map(drop);
            if let (Ok(()), Some(inner)) = (failed, weak.upgrade()) {
                inner.stop_failed().await;
            }
        });
        Ok(DistributedCache { inner })
    }

    #[cfg(feature = "sim")]
    pub(super) fn simulated(
        node: super::simulated_node::SimulatedNode,
        client: CacheClient,
        driver: crate::driver::client::Client,
        name: String,
    ) -> Self {
        let coordinator = Some(Arc::new(Coordinator::new(driver, std::sync::Weak::new())));
        let node = EmbeddedNode::Simulated(Box::new(node));
        DistributedCache { inner: Arc::new(Inner { node, client, coordinator, local: Local::new(name) }) }
    }

    /// Stores `value` under `key`, without an expiry. On success, a majority of the shard's replicas has it.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.store(key.as_ref(), value.as_ref(), SetExpire::Clear).await
    }

    /// Like [`DistributedCache::put`], but the value expires after `ttl`, which is rounded up to milliseconds.
    ///
    /// Fails with [`CacheError::Invalid`] if `ttl` is zero or too long.
    pub async fn put_with_ttl(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<()> {
        self.store(key.as_ref(), value.as_ref(), expire_after(ttl)?).await
    }

    async fn store(&self, key: &[u8], value: &[u8], expire: SetExpire) -> Result<()> {
        stored(self.inner.client.execute(set_op(key, value, expire)?).await?)
    }

    /// Returns the value of `key`. Linearizable: sees every write that was acknowledged before the call.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        self.get_with(key, ReadLevel::Linearizable).await
    }

    /// Returns the value of `key` at a read level of your choice.
    ///
    /// - [`ReadLevel::Linearizable`]: like [`DistributedCache::get`].
    /// - [`ReadLevel::Bounded`]: sees every write that was acknowledged longer ago than the bound. If this node's
    ///   replica is not fresh enough, the leader helps.
    /// - [`ReadLevel::Local`]: returns what this node's replica has, even without a leader. The value can be old
    ///   without limit, and can lack your own writes. Without a replica on this node, the read is linearizable.
    ///
    /// Below `Linearizable`, a later read can return an older value than an earlier one, or a value that has expired.
    pub async fn get_with(&self, key: impl AsRef<[u8]>, level: ReadLevel) -> Result<Option<Bytes>> {
        found(self.inner.client.read(Get { key: key_ref(key.as_ref())? }.into(), level).await?)
    }

    /// Returns whether `key` exists. Linearizable.
    pub async fn contains(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        let key = key_ref(key.as_ref())?;
        Ok(integer(self.inner.client.read(Exists { key }.into(), ReadLevel::Linearizable).await?)? != 0)
    }

    /// Adds `by` to the number under `key`, and returns the sum. A missing key counts as 0. A successful call counts
    /// exactly once. After [`CacheError::OutcomeUnknown`], it counted once or not at all.
    ///
    /// The value is stored as decimal digits, and keeps its expiry. Fails with [`CacheError::Invalid`] if the value or
    /// the sum is not a 64-bit integer.
    pub async fn increment(&self, key: impl AsRef<[u8]>, by: i64) -> Result<i64> {
        integer(self.inner.client.execute(IncrBy { key: key_ref(key.as_ref())?, by }.into()).await?)
    }

    /// Like [`DistributedCache::increment`], but a key that this creates expires after `ttl`. So a counter counts for the
    /// period `ttl`, and then starts again.
    pub async fn increment_with_ttl(&self, key: impl AsRef<[u8]>, by: i64, ttl: Duration) -> Result<i64> {
        let key = key_ref(key.as_ref())?;
        let begin = Set { key, value: b"0", cond: SetCond::IfAbsent, expire: expire_after(ttl)?, get: false };
        match self.inner.client.execute_all(&[begin.into(), IncrBy { key, by }.into()]).await? {
            Reply::Array(mut replies) => integer(replies.pop().unwrap_or(Reply::Nil)),
            other => Err(unexpected(&other)),
        }
    }

    /// Stores `new` under `key` if the current value is `expected`, in one atomic step. Returns whether it did.
    ///
    /// `None` means that the key must not exist. The expiry does not change. Key, `expected` and `new` together can
    /// have up to 1 GiB. After [`CacheError::OutcomeUnknown`], `new` can come from this call or from another one.
    pub async fn compare_and_set(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<&[u8]>,
        new: impl AsRef<[u8]>,
    ) -> Result<bool> {
        self.replace(key.as_ref(), expected, new.as_ref(), SetExpire::Keep).await
    }

    /// Like [`DistributedCache::compare_and_set`], but the new value expires after `ttl`.
    pub async fn compare_and_set_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<&[u8]>,
        new: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<bool> {
        self.replace(key.as_ref(), expected, new.as_ref(), expire_after(ttl)?).await
    }

    async fn replace(&self, key: &[u8], expected: Option<&[u8]>, value: &[u8], expire: SetExpire) -> Result<bool> {
        let key = key_ref(key)?;
        check_value(value)?;
        check_value(expected.unwrap_or_default())?;
        self.is_done(CompareAndSet { key, expected, value, expire }.into()).await
    }

    /// Deletes `key` if its value is `expected`, in one atomic step. Returns whether it did.
    pub async fn compare_and_delete(&self, key: impl AsRef<[u8]>, expected: impl AsRef<[u8]>) -> Result<bool> {
        // A value that has expired already is a deletion.
        self.replace(key.as_ref(), Some(expected.as_ref()), &[], SetExpire::At(WallTime(1))).await
    }

    /// Lets the value of `key` expire after `ttl`, counted from now. Returns whether the key exists.
    pub async fn expire(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<bool> {
        let key = key_ref(key.as_ref())?;
        let at = ExpireAt::After(milliseconds(ttl)? as i64);
        self.is_done(Expire { key, at, cond: ExpireCond::Always }.into()).await
    }

    /// Removes the expiry of `key`. Returns whether it had one.
    pub async fn persist(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.is_done(Persist { key: key_ref(key.as_ref())? }.into()).await
    }

    /// When the value of `key` expires. `None` if the key does not exist.
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Expiry>> {
        let key = key_ref(key.as_ref())?;
        integer(self.inner.client.read(Pttl { key }.into(), ReadLevel::Linearizable).await?).map(Expiry::of_pttl)
    }

    async fn is_done(&self, op: Op<'_>) -> Result<bool> {
        Ok(integer(self.inner.client.execute(op).await?)? != 0)
    }

    pub(super) fn client(&self) -> &CacheClient {
        &self.inner.client
    }

    pub(super) fn node(&self) -> &EmbeddedNode {
        &self.inner.node
    }

    pub(super) fn local(&self) -> &Local {
        &self.inner.local
    }

    /// Deletes `key`. Returns whether it existed.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.is_done(Del { key: key_ref(key.as_ref())? }.into()).await
    }

    /// Lets a node hold replicas and vote. Returns when the change is committed, or if the node is a voter already.
    /// Replicas then move there gradually, without downtime. Waits up to 10 s for a node that was just discovered.
    ///
    /// Fails with [`CacheError::NotApplied`] if the node has not joined or does not answer, or if no leader can be
    /// reached. Fails with [`CacheError::Invalid`] if the cluster does not know the node. After
    /// [`CacheError::OutcomeUnknown`], check [`DistributedCache::voters`].
    pub async fn add_peer(&self, node_id: NodeId) -> Result<()> {
        let _in_flight = self.inner.client.begin()?;
        let until = tokio::time::Instant::now() + ADD_PEER_TIMEOUT;
        let node = crema_core::NodeId(node_id);
        loop {
            let result = self.inner.node.change_voters(node, true).await;
            // A new node registers and answers after a moment.
            let not_yet = matches!(result, Err(VoterError::NotJoined(_) | VoterError::NotNow(_)));
            let may_come = not_yet && self.inner.node.may_come(node);
            if may_come && tokio::time::Instant::now() < until && !self.inner.client.is_closed() {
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
        let _in_flight = self.inner.client.begin()?;
        self.inner.node.change_voters(crema_core::NodeId(node_id), false).await.map_err(voter_error)
    }

    /// The ids of all voters, in ascending order. Empty until this node knows the cluster.
    pub fn voters(&self) -> Vec<NodeId> {
        self.inner.node.voters().into_iter().map(|node| node.0).collect()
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
    /// Fails with [`CacheError::Invalid`] if the node was started without [`CacheConfig::with_cluster_keys`].
    pub fn set_cluster_keys(&self, keys: KeyRing) -> Result<()> {
        self.inner.node.set_cluster_keys(keys).map_err(CacheError::Invalid)
    }

    /// Waits until this node is ready: it has joined, has all its replicas, and every shard has a leader.
    ///
    /// Fails with [`CacheError::NotReady`] and the reason if this takes longer than `within`.
    pub async fn wait_until_ready(&self, within: Duration) -> Result<()> {
        if self.inner.client.is_closed() {
            return Err(CacheError::Stopped);
        }
        match tokio::time::timeout(within, self.inner.node.ready()).await {
            // The node's runtime may have ended while its driver still runs.
            _ if self.inner.client.is_closed() => Err(CacheError::Stopped),
            Ok(Ok(())) => Ok(()),
            Ok(Err(Stopped)) => Err(CacheError::Stopped),
            Err(_) => {
                let reason = self.inner.node.not_ready().unwrap_or_else(|| "it became ready too late".to_owned());
                Err(CacheError::NotReady { reason })
            }
        }
    }

    /// Why this node has failed, for example because another process uses its id. `None` while it runs, and after
    /// [`DistributedCache::shutdown`].
    pub fn failure(&self) -> Option<String> {
        self.inner.node.failure().map(|f| f.to_string())
    }

    /// The present metrics of this node, the same as at `/metrics`. Pass them to the registry of your program.
    pub async fn metrics(&self) -> Vec<Metric> {
        self.inner.node.metrics().await
    }

    /// Whether this node uses gossip.
    pub fn memberlist_enabled(&self) -> bool {
        self.inner.node.membership().is_some()
    }

    /// All nodes that gossip knows, by id. Includes this node, and for some time nodes that have failed or left.
    ///
    /// Without gossip, returns the registered nodes. They count as alive if this node is connected to them.
    pub async fn memberlist_members(&self) -> Vec<Member> {
        let has_gossip = self.memberlist_enabled();
        let until = tokio::time::Instant::now() + LOOKUP_LIMIT;
        let mut members = Vec::new();
        for body in self.inner.node.members() {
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
        EventReceiver::new(self.inner.node.member_events())
    }

    /// The description of this node that the other nodes see.
    pub fn memberlist_metadata(&self) -> RaftNodeMetadata {
        let (node_id, raft_addr, metadata) = self.inner.node.told();
        RaftNodeMetadata { node_id: node_id.0, raft_addr, custom_metadata: metadata.clone().into_iter().collect() }
    }

    /// The shards and their leaders. `None` if [`crate::MultiRaftCacheConfig::enabled`] is false.
    pub fn multiraft_coordinator(&self) -> Option<Arc<Coordinator>> {
        self.inner.coordinator.clone()
    }

    /// Stops the node gracefully. First, it releases the locks of this program, and takes no others. Then it transfers its shard leaders and
    /// waits until other nodes can take over, for at most [`CacheConfig::with_stop_grace`]. Until then, it serves
    /// operations, except those that need a new lock, such as [`DistributedCache::run_once`].
    ///
    /// After that, new operations of all clones fail with [`CacheError::Stopped`]. Operations in flight get 3 s, and
    /// later writes end as [`CacheError::OutcomeUnknown`].
    ///
    /// If the other nodes would be no majority, this one gives up its votes until it returns. Where that fails, the node
    /// stops anyway, and the call fails with [`CacheError::StillNeeded`]. It succeeds if all nodes stop.
    ///
    /// If the call is cancelled, the node stops anyway. Call it again to wait for the end.
    pub async fn shutdown(&self) -> Result<()> {
        self.inner.local.release_locks().await;
        match &self.inner.shutdown().await[..] {
            [] => Ok(()),
            at_risk => Err(CacheError::StillNeeded { shards: crate::http::bodies::name_shards(at_risk) }),
        }
    }
}

/// No value may expire too early, so this rounds up.
pub(super) fn milliseconds(ttl: Duration) -> Result<u64> {
    match u64::try_from(ttl.as_nanos().div_ceil(1_000_000)) {
        Ok(0) => Err(CacheError::Invalid("ttl must not be zero: to remove the key, use delete".to_owned())),
        Ok(ms) if i64::try_from(ms).is_ok() => Ok(ms),
        _ => Err(CacheError::Invalid("ttl is too long: for a value that does not expire, use put".to_owned())),
    }
}

pub(super) fn expire_after(ttl: Duration) -> Result<SetExpire> {
    milliseconds(ttl).map(SetExpire::After)
}

pub(super) fn check_value(value: &[u8]) -> Result<()> {
    if value.len() > limits::MAX_VALUE_BYTES {
        return Err(CacheError::Invalid(format!("a value may have at most {} bytes", limits::MAX_VALUE_BYTES)));
    }
    Ok(())
}

pub(super) fn key_ref(key: &[u8]) -> Result<KeyRef<'_>> {
    let too_long = || CacheError::Invalid(format!("a key may have at most {} bytes", limits::MAX_KEY_BYTES));
    KeyRef::new(0, key).ok_or_else(too_long)
}

pub(super) fn set_op<'a>(key: &'a [u8], value: &'a [u8], expire: SetExpire) -> Result<Op<'a>> {
    check_value(value)?;
    Ok(Set { expire, ..Set::plain(key_ref(key)?, value) }.into())
}

pub(super) fn stored(reply: Reply) -> Result<()> {
    if reply == Reply::Ok { Ok(()) } else { Err(unexpected(&reply)) }
}

pub(super) fn integer(reply: Reply) -> Result<i64> {
    if let Reply::Int(n) = reply { Ok(n) } else { Err(unexpected(&reply)) }
}

pub(super) fn bulk(reply: Reply) -> Result<Bytes> {
    if let Reply::Bulk(value) = reply { Ok(value) } else { Err(unexpected(&reply)) }
}

pub(super) fn found(reply: Reply) -> Result<Option<Bytes>> {
    if reply == Reply::Nil { Ok(None) } else { bulk(reply).map(Some) }
}

pub(super) fn unexpected(reply: &Reply) -> CacheError {
    match reply {
        Reply::Error(OpError::OutOfMemory) => CacheError::MemoryFull,
        Reply::Error(OpError::InvalidExpire) => {
            CacheError::Invalid("ttl is too long: for a value that does not expire, use put".to_owned())
        }
        Reply::Error(OpError::WrongType) => {
            CacheError::Invalid("the key holds another type of value: use another key, or delete this one".to_owned())
        }
        Reply::Error(error @ OpError::TooManyWaiters) => CacheError::NotApplied { reason: error.to_string() },
        Reply::Error(error) => CacheError::Invalid(error.to_string()),
        // This would be a bug, so the outcome is unknown.
        _ => CacheError::OutcomeUnknown,
    }
}

#[cfg(test)]
mod tests;
