//! Operations on many keys at once.
//!
//! ```text
//!   keys --> this node's replicas answer what they may --> the rest, in requests of limited size
//! ```

use crate::embed::cache::{DistributedCache, expire_after, found, integer, key_ref, set_op, stored};
use crate::embed::client::{CacheClient, reply_of};
use crate::embed::error::{CacheError, Result};
use bytes::Bytes;
use crema_core::operation::keys::Del;
use crema_core::operation::string::Get;
use crema_core::{Op, OpError, Reply, SetExpire};
use crema_shard::{ClientResult, ReadLevel};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;

/// A request ends after this many operations or bytes, so that a large batch does not delay other clients.
const MAX_OPERATIONS: usize = 512;
const MAX_BYTES: usize = 256 * 1024;

impl DistributedCache {
    /// Returns the values of many keys, in their order, with an error for each key that could not be read.
    ///
    /// Each value is as linearizable as that of [`DistributedCache::get`]. Together, they are no snapshot of one moment.
    ///
    /// ```
    /// # use crema_node::{CacheConfig, DistributedCache};
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cache = DistributedCache::new(CacheConfig::new(1, "127.0.0.1:0".parse()?)).await?;
    /// cache.put_many([("a", "1"), ("b", "2")]).await.into_iter().collect::<Result<(), _>>()?;
    /// let values: Vec<_> = cache.get_many(["a", "b", "c"]).await.into_iter().collect::<Result<_, _>>()?;
    /// assert_eq!(values, [Some("1".into()), Some("2".into()), None]);
    /// # cache.shutdown().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get_many<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Vec<Result<Option<Bytes>>> {
        let keys: Vec<K> = keys.into_iter().collect();
        let ops = keys.iter().map(|key| Ok(Get { key: key_ref(key.as_ref())? }.into())).collect();
        self.client().execute_each(ops).await.into_iter().map(|reply| reply.and_then(found)).collect()
    }

    /// Stores many values without an expiry. Returns a result for each, in their order.
    ///
    /// The keys do not change in one step. If one fails, the others can still be stored.
    pub async fn put_many<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        entries: impl IntoIterator<Item = (K, V)>,
    ) -> Vec<Result<()>> {
        self.set_many(entries, SetExpire::Clear).await
    }

    /// Like [`DistributedCache::put_many`], but the values expire after `ttl`.
    pub async fn put_many_with_ttl<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        entries: impl IntoIterator<Item = (K, V)>,
        ttl: Duration,
    ) -> Vec<Result<()>> {
        match expire_after(ttl) {
            Ok(expire) => self.set_many(entries, expire).await,
            Err(error) => entries.into_iter().map(|_| Err(error.clone())).collect(),
        }
    }

    async fn set_many<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        entries: impl IntoIterator<Item = (K, V)>,
        expire: SetExpire,
    ) -> Vec<Result<()>> {
        let entries: Vec<(K, V)> = entries.into_iter().collect();
        let ops = entries.iter().map(|(key, value)| set_op(key.as_ref(), value.as_ref(), expire));
        self.client().execute_each(ops.collect()).await.into_iter().map(|reply| reply.and_then(stored)).collect()
    }

    /// Deletes many keys. Returns for each whether it existed, in their order.
    pub async fn delete_many<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> Vec<Result<bool>> {
        let keys: Vec<K> = keys.into_iter().collect();
        let ops = keys.iter().map(|key| Ok(Del { key: key_ref(key.as_ref())? }.into())).collect();
        self.client().execute_each(ops).await.into_iter().map(|reply| Ok(integer(reply?)? != 0)).collect()
    }
}

impl CacheClient {
    /// Executes operations on one key each. They are independent, and some may already have an error. The replies have
    /// their order.
    async fn execute_each(&self, ops: Vec<Result<Op<'_>>>) -> Vec<Result<Reply>> {
        let mut starts = match self.first_slots().await {
            Ok(slots) => slots,
            Err(error) => return ops.into_iter().map(|op| op.and_then(|_| Err(error.clone()))).collect(),
        };
        starts.sort_unstable();
        // A queue for each shard, so that a shard without a leader delays only its own keys.
        let (mut replies, mut queues) = (Vec::with_capacity(ops.len()), BTreeMap::<_, Vec<_>>::new());
        for (i, op) in ops.into_iter().enumerate() {
            replies.push(op.and_then(|op| {
                let reply = (!op.is_write()).then(|| self.read_here(&op, ReadLevel::Linearizable)).flatten();
                if reply.is_none() {
                    let slot = op.slot().unwrap_or_default();
                    queues.entry(starts.partition_point(|start| *start <= slot)).or_default().push((i, op));
                }
                reply.ok_or(CacheError::OutcomeUnknown)
            }));
        }
        for (i, reply) in join_all(queues.values().map(|ops| self.execute_in_order(ops))).await.into_iter().flatten() {
            replies[i] = reply;
        }
        replies
    }

    /// The requests follow each other, so that the last of several values for a key stays.
    async fn execute_in_order(&self, mut rest: &[(usize, Op<'_>)]) -> Vec<(usize, Result<Reply>)> {
        let mut replies = Vec::with_capacity(rest.len());
        while !rest.is_empty() {
            let (part, later) = rest.split_at(length_of_part(rest));
            rest = later;
            for (&(i, op), reply) in part.iter().zip(self.execute_part(part).await) {
                let is_too_large_together = matches!(reply, Ok(Reply::Error(OpError::ReplyTooLarge)));
                replies.push((i, if is_too_large_together { self.execute(op).await } else { reply }));
            }
        }
        replies
    }

    async fn execute_part(&self, part: &[(usize, Op<'_>)]) -> Vec<Result<Reply>> {
        let ops: Vec<Op<'_>> = part.iter().map(|(_, op)| *op).collect();
        let write = ops.iter().any(Op::is_write);
        let result = async { self.result_of(self.request_for_each(&ops)?).await };
        match result.await {
            Ok(ClientResult::Reply(Reply::Array(replies))) => replies.into_iter().map(Ok).collect(),
            Ok(ClientResult::Mixed(results)) => results.into_iter().map(|result| reply_of(result, write)).collect(),
            other => vec![other.and_then(|result| reply_of(result, write)); ops.len()],
        }
    }
}

/// How many operations fit into one request.
fn length_of_part(ops: &[(usize, Op<'_>)]) -> usize {
    let mut bytes = 0;
    let fits = |(_, op): &&(usize, Op<'_>)| {
        bytes += op.key().map_or(0, |key| key.bytes.len()) + if let Op::Set(set) = op { set.value.len() } else { 0 };
        bytes <= MAX_BYTES
    };
    ops.iter().take(MAX_OPERATIONS).take_while(fits).count().max(1)
}
