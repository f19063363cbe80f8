//! Changes of several keys that happen together, if their conditions hold.

use crate::embed::cache::{DistributedCache, check_value, expire_after, key_ref, set_op, unexpected};
use crate::embed::error::{CacheError, Result};
use crema_core::operation::keys::Del;
use crema_core::operation::watch::Require;
use crema_core::{Op, OpError, Reply, SetExpire};
use std::time::Duration;

/// A shard could refuse a longer one, and that would not stop the other changes.
const MAX_TTL: Duration = Duration::from_millis(1 << 62);

/// A batch of conditions and changes, from [`DistributedCache::atomic`].
///
/// All conditions are checked before the first change, whatever the order of the calls. Changes keep their order.
#[must_use = "a batch does nothing until you commit it"]
#[derive(Clone, Debug)]
pub struct Atomic {
    cache: DistributedCache,
    conditions: Vec<(Vec<u8>, Condition)>,
    changes: Vec<(Vec<u8>, Change)>,
}

#[derive(Clone, Debug)]
enum Condition {
    Absent,
    Exists,
    Equal(Vec<u8>),
}

#[derive(Clone, Debug)]
enum Change {
    Put(Vec<u8>, Option<Duration>),
    Delete,
}

impl DistributedCache {
    /// Begins a batch that changes any keys in one step, also in different shards. No linearizable read sees a part of it.
    ///
    /// ```
    /// # use crema_node::{CacheConfig, DistributedCache};
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cache = DistributedCache::new(CacheConfig::new(1, "127.0.0.1:0".parse()?)).await?;
    /// cache.put("alice", "100").await?;
    /// let transfer = cache.atomic().if_equal("alice", "100").if_absent("bob").put("alice", "70").put("bob", "30");
    /// assert!(transfer.commit().await?);
    /// assert!(!transfer.commit().await?, "the conditions no longer hold");
    /// # cache.shutdown().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn atomic(&self) -> Atomic {
        Atomic { cache: self.clone(), conditions: Vec::new(), changes: Vec::new() }
    }
}

impl Atomic {
    /// The key must have this value.
    pub fn if_equal(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.require(key.as_ref(), Condition::Equal(value.as_ref().to_vec()))
    }

    /// The key must exist, with any type.
    pub fn if_exists(self, key: impl AsRef<[u8]>) -> Self {
        self.require(key.as_ref(), Condition::Exists)
    }

    /// The key must not exist.
    pub fn if_absent(self, key: impl AsRef<[u8]>) -> Self {
        self.require(key.as_ref(), Condition::Absent)
    }

    /// Stores a value without an expiry.
    pub fn put(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.change(key.as_ref(), Change::Put(value.as_ref().to_vec(), None))
    }

    /// Stores a value that expires after `ttl`.
    pub fn put_with_ttl(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Self {
        self.change(key.as_ref(), Change::Put(value.as_ref().to_vec(), Some(ttl)))
    }

    /// Deletes a key, if it exists.
    pub fn delete(self, key: impl AsRef<[u8]>) -> Self {
        self.change(key.as_ref(), Change::Delete)
    }

    /// Makes all changes if all conditions hold, and returns whether it did. Otherwise it changes nothing.
    ///
    /// A batch can have ten million conditions and changes, with 1 GiB together, or less with little memory. It needs
    /// cluster version 11, and version 13 beyond 16,384 of them or 16 MiB. After
    /// [`CacheError::OutcomeUnknown`], all of it may have happened, or nothing.
    pub async fn commit(&self) -> Result<bool> {
        let conditions = self.conditions.iter().map(|(key, condition)| condition.op(key));
        let ops: Vec<Op<'_>> =
            conditions.chain(self.changes.iter().map(|(key, change)| change.op(key))).collect::<Result<_>>()?;
        if ops.is_empty() {
            return Ok(true);
        }
        match self.cache.client().execute_atomically(&ops).await? {
            Reply::Error(OpError::WatchedKeyChanged) => Ok(false),
            Reply::Array(replies) => {
                replies.iter().find(|reply| reply.is_error()).map_or(Ok(true), |e| Err(unexpected(e)))
            }
            other => Err(unexpected(&other)),
        }
    }

    fn require(mut self, key: &[u8], condition: Condition) -> Self {
        self.conditions.push((key.to_vec(), condition));
        self
    }

    fn change(mut self, key: &[u8], change: Change) -> Self {
        self.changes.push((key.to_vec(), change));
        self
    }
}

impl Condition {
    fn op<'a>(&'a self, key: &'a [u8]) -> Result<Op<'a>> {
        let value = if let Condition::Equal(value) = self { Some(&value[..]) } else { None };
        value.map_or(Ok(()), check_value)?;
        Ok(Require { key: key_ref(key)?, exists: !matches!(self, Condition::Absent), value }.into())
    }
}

impl Change {
    fn op<'a>(&'a self, key: &'a [u8]) -> Result<Op<'a>> {
        match self {
            Change::Put(_, Some(ttl)) if *ttl > MAX_TTL => {
                Err(CacheError::Invalid("ttl is too long: for a value that does not expire, use put".to_owned()))
            }
            Change::Put(value, ttl) => set_op(key, value, ttl.map_or(Ok(SetExpire::Clear), expire_after)?),
            Change::Delete => Ok(Del { key: key_ref(key)? }.into()),
        }
    }
}
