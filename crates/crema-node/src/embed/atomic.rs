//! Changes of several keys that happen together, if their conditions hold.

use crate::embed::backend::{Backend, command_of, op_of};
use crate::embed::cache::DistributedCache;
use crate::embed::collections::hash::Hash;
use crate::embed::collections::list::List;
use crate::embed::collections::set::Set;
use crate::embed::collections::sorted_set::SortedSet;
use crate::embed::collections::stream::{FIELD, Stream};
use crate::embed::collections::{AsElement, Element, encode};
use crate::embed::conflicts::Conflicts;
use crate::embed::connections::command::Command;
use crate::embed::connections::request::{Replies, checked};
use crate::embed::connections::watched::Watched;
use crate::embed::readable::Readable;
use crate::embed::typed::Typed;
use crate::error::{CacheError, Result};
use crate::operations::CacheClient;
use crate::operations::values::{check_value, expire_after, found, integer, key_ref, set_op, unexpected};
use bytes::Bytes;
use crema_core::operation::keys::Exists;
use crema_core::operation::string::Get;
use crema_core::operation::watch::Require;
use crema_core::{Op, OpError, Reply, SetExpire};
use crema_shard::ReadLevel;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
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
    changes: Vec<Command>,
    /// The keys of collections, with the names of their types.
    types: BTreeSet<(Vec<u8>, &'static str)>,
    /// The keys that a change has deleted so far, so that any type fits.
    deleted: BTreeSet<Vec<u8>>,
    /// The first one.
    error: Option<CacheError>,
}

#[derive(Clone, Debug)]
enum Condition {
    Absent,
    Exists,
    Equal(Bytes),
    /// Equal values of a type can have different bytes.
    Fits(Test),
}

#[derive(Clone)]
struct Test(Arc<Accepts>);

type Accepts = dyn Fn(Option<&[u8]>) -> bool + Send + Sync;

impl std::fmt::Debug for Test {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a value")
    }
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
        let (conditions, changes, types, deleted, error) = Default::default();
        Atomic { cache: self.clone(), conditions, changes, types, deleted, error }
    }

    /// Reads any keys, and then changes any keys in one step, unless a key that it has read has changed. Then it calls
    /// `decide` again, so `decide` must have no other effects.
    ///
    /// `decide` reads through the [`Transaction`]. It returns the changes, and a result for the caller. The result counts
    /// only if all reads were of one moment, and so does an error. After 30 s of conflicts, this fails with
    /// [`CacheError::NotApplied`]. It can read 10,000 keys, and needs cluster version 11.
    ///
    /// ```
    /// # use crema_node::{CacheConfig, CacheError, DistributedCache};
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cache = DistributedCache::new(CacheConfig::new(1, "127.0.0.1:0".parse()?)).await?;
    /// let (stock, orders) = (&cache.typed::<u32>("stock"), &cache.list::<String>("orders"));
    /// stock.put("tea", &1).await?;
    /// let order = |transaction: crema_node::Transaction| async move {
    ///     let changes = transaction.atomic();
    ///     Ok::<_, CacheError>(match transaction.read(stock).get("tea").await? {
    ///         Some(left @ 1..) => (changes.put_value(stock, "tea", &(left - 1)).push_back(orders, "tea"), true),
    ///         _ => (changes, false),
    ///     })
    /// };
    /// assert!(cache.transaction(order).await?);
    /// assert!(!cache.transaction(order).await?, "sold out");
    /// # cache.shutdown().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn transaction<R, E, F>(&self, mut decide: impl FnMut(Transaction) -> F) -> Result<R, E>
    where
        E: From<CacheError>,
        F: Future<Output = Result<(Atomic, R), E>>,
    {
        let mut conflicts = Conflicts::new();
        loop {
            let watched = Arc::new(Watched::begin(self.backend().connections()).await?);
            let reads = DistributedCache::of(None, self.backend().in_transaction(watched.clone()), String::new());
            let (changes, result) = match decide(Transaction { reads }).await {
                Ok((changes, result)) => (changes, Ok(result)),
                Err(error) => (self.atomic(), Err(error)),
            };
            if !changes.conditions.is_empty() {
                return Err(CacheError::Invalid("a transaction takes no conditions: read their keys".to_owned()).into());
            }
            let has_lost_read = watched.has_failed().await?;
            if !has_lost_read && changes.commit_after(&watched, self.backend(), &mut conflicts).await? {
                return result;
            }
            if has_lost_read && result.is_err() && !conflicts.may_try_another_node(self.backend()) {
                return result;
            }
            conflicts.wait(self.backend()).await?;
        }
    }
}

/// The reads of one attempt of [`DistributedCache::transaction`]. Reads through other handles are not part of it.
#[derive(Clone, Debug)]
pub struct Transaction {
    reads: DistributedCache,
}

impl Transaction {
    /// Like [`DistributedCache::get`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        self.reads.get(key).await
    }

    /// The same typed values or collection, for reads in this transaction. Its writes fail with [`CacheError::Invalid`].
    pub fn read<H: Readable>(&self, handle: &H) -> H {
        handle.through(&self.reads)
    }

    /// Like [`DistributedCache::call`], for one command that reads keys by their names.
    pub async fn call<T: DeserializeOwned>(&self, command: impl Into<Command>) -> Result<T> {
        self.reads.backend().call(&command.into()).await
    }

    /// An empty batch for the changes. Return it, and do not commit it.
    pub fn atomic(&self) -> Atomic {
        self.reads.atomic()
    }
}

impl Atomic {
    /// The key must have this value.
    pub fn if_equal(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.require(key.as_ref(), Condition::Equal(Bytes::copy_from_slice(value.as_ref())))
    }

    /// The key must exist, with any type.
    pub fn if_exists(self, key: impl AsRef<[u8]>) -> Self {
        self.require(key.as_ref(), Condition::Exists)
    }

    /// The key must not exist.
    pub fn if_absent(self, key: impl AsRef<[u8]>) -> Self {
        self.require(key.as_ref(), Condition::Absent)
    }

    /// [`Typed::get`] must return `expected`. The batch keeps that until its commit.
    pub fn if_value<T>(self, values: &Typed<T>, id: impl Display, expected: Option<T>) -> Self
    where
        T: Serialize + DeserializeOwned + PartialEq + Send + Sync + 'static,
    {
        let (key, values) = (values.key(id), values.clone());
        let test = move |bytes: Option<&[u8]>| bytes.and_then(|bytes| values.decode(bytes)) == expected;
        self.require(key.as_bytes(), Condition::Fits(Test(Arc::new(test))))
    }

    /// Stores a value without an expiry.
    pub fn put(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.store(key.as_ref(), Ok(value), None)
    }

    /// Stores a value that expires after `ttl`.
    pub fn put_with_ttl(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Self {
        self.store(key.as_ref(), Ok(value), Some(ttl))
    }

    /// Deletes a key of any type, if it exists.
    pub fn delete(mut self, key: impl AsRef<[u8]>) -> Self {
        let key = key.as_ref();
        self.deleted.insert(key.to_vec());
        self.change(key_ref(key).map(|_| Command::new("del").arg(key)))
    }

    /// Like [`Typed::put`].
    pub fn put_value<T: Serialize + DeserializeOwned>(self, values: &Typed<T>, id: impl Display, value: &T) -> Self {
        self.store(values.key(id).as_bytes(), values.encode(value), None)
    }

    /// Like [`Typed::put_with_ttl`].
    pub fn put_value_with_ttl<T: Serialize + DeserializeOwned>(
        self,
        values: &Typed<T>,
        id: impl Display,
        value: &T,
        ttl: Duration,
    ) -> Self {
        self.store(values.key(id).as_bytes(), values.encode(value), Some(ttl))
    }

    /// Like [`Typed::delete`].
    pub fn delete_value<T: Serialize + DeserializeOwned>(self, values: &Typed<T>, id: impl Display) -> Self {
        self.delete(values.key(id))
    }

    /// Like [`Hash::put`].
    pub fn put_field<T: Element>(self, hash: &Hash<T>, field: &str, value: &(impl AsElement<T> + ?Sized)) -> Self {
        self.edit(("hash", "hset"), hash.key(), &[field.as_bytes()], encode(value))
    }

    /// Like [`Hash::delete`].
    pub fn delete_field<T>(self, hash: &Hash<T>, field: &str) -> Self {
        self.edit(("hash", "hdel"), hash.key(), &[], Ok(field.into()))
    }

    /// Like [`List::push_front`].
    pub fn push_front<T: Element>(self, list: &List<T>, element: &(impl AsElement<T> + ?Sized)) -> Self {
        self.edit(("list", "lpush"), list.key(), &[], encode(element))
    }

    /// Like [`List::push_back`].
    pub fn push_back<T: Element>(self, list: &List<T>, element: &(impl AsElement<T> + ?Sized)) -> Self {
        self.edit(("list", "rpush"), list.key(), &[], encode(element))
    }

    /// Like [`List::trim`]. `trim(list, 1, -1)` removes the first element.
    pub fn trim<T>(self, list: &List<T>, first: i64, last: i64) -> Self {
        self.edit(("list", "ltrim"), list.key(), &[first.to_string().as_bytes()], Ok(last.to_string().into()))
    }

    /// Like [`Set::insert`].
    pub fn insert<T: Element>(self, set: &Set<T>, member: &(impl AsElement<T> + ?Sized)) -> Self {
        self.edit(("set", "sadd"), set.key(), &[], encode(member))
    }

    /// Like [`Set::remove`].
    pub fn remove<T: Element>(self, set: &Set<T>, member: &(impl AsElement<T> + ?Sized)) -> Self {
        self.edit(("set", "srem"), set.key(), &[], encode(member))
    }

    /// Like [`SortedSet::insert`].
    pub fn insert_scored<T: Element>(
        self,
        set: &SortedSet<T>,
        member: &(impl AsElement<T> + ?Sized),
        score: f64,
    ) -> Self {
        let member = if score.is_nan() {
            Err(CacheError::Invalid("a score must not be NaN".to_owned()))
        } else {
            encode(member)
        };
        self.edit(("zset", "zadd"), set.key(), &[format!("{score:?}").as_bytes()], member)
    }

    /// Like [`SortedSet::remove`].
    pub fn remove_scored<T: Element>(self, set: &SortedSet<T>, member: &(impl AsElement<T> + ?Sized)) -> Self {
        self.edit(("zset", "zrem"), set.key(), &[], encode(member))
    }

    /// Like [`Stream::add`].
    pub fn add_entry<T: Element>(self, stream: &Stream<T>, element: &(impl AsElement<T> + ?Sized)) -> Self {
        self.edit(("stream", "xadd"), stream.key(), &[b"*", FIELD], encode(element))
    }

    /// Makes all changes if all conditions hold, and returns whether it did. Otherwise it changes nothing.
    ///
    /// A batch can have ten million conditions and changes, with 1 GiB together, or less with little memory. It needs
    /// cluster version 11, and version 13 beyond 16,384 of them or 16 MiB. A remote handle takes 10,000 conditions, and
    /// needs a round trip for each. After [`CacheError::OutcomeUnknown`], all of it may have happened, or nothing.
    ///
    /// It fails with [`CacheError::Invalid`] if the key of a collection has another type. Only if that key gets its other
    /// type during the call, the other changes happen, and the error is [`CacheError::Partial`].
    pub async fn commit(&self) -> Result<bool> {
        let (backend, mut conflicts) = (self.cache.backend(), Conflicts::new());
        if backend.is_in_transaction() {
            return Err(CacheError::Invalid("return the changes of a transaction from its closure".to_owned()));
        }
        self.error.clone().map_or(Ok(()), Err)?;
        if self.conditions.is_empty() && self.changes.is_empty() {
            return Ok(true);
        }
        loop {
            let is_done = match backend.node() {
                Some(client) => self.attempt_on_node(client).await?,
                None => self.attempt_remote(&mut conflicts).await?,
            };
            match is_done {
                Some(is_done) => return Ok(is_done),
                None => conflicts.wait(backend).await?,
            }
        }
    }

    /// The shards check the conditions. `None` after a conflict.
    async fn attempt_on_node(&self, client: &CacheClient) -> Result<Option<bool>> {
        let (backend, mut conditions, mut has_read) = (self.cache.backend(), self.conditions.clone(), false);
        for (key, condition) in &mut conditions {
            if let Condition::Fits(Test(test)) = condition {
                let value = value_of(backend, key).await?;
                if !test(value.as_deref()) {
                    return Ok(Some(false));
                }
                (*condition, has_read) = (value.map_or(Condition::Absent, Condition::Equal), true);
            }
        }
        self.check_types(backend).await?;
        let changes = Vec::from_iter(self.changes.iter().filter_map(Command::words));
        let ops = conditions.iter().map(|(key, condition)| condition.op(key));
        let ops: Vec<Op<'_>> = ops.chain(changes.iter().map(|words| op_of(words, client))).collect::<Result<_>>()?;
        match client.execute_atomically(&ops).await? {
            // A value that was read may have changed since.
            Reply::Error(OpError::WatchedKeyChanged) if has_read && self.hold(backend).await? => Ok(None),
            Reply::Error(OpError::WatchedKeyChanged) => Ok(Some(false)),
            Reply::Array(replies) => {
                let error = replies.into_iter().find_map(|reply| match reply {
                    Reply::Encoded(resp) => checked(resp).err(),
                    reply => reply.is_error().then(|| unexpected(&reply)),
                });
                error.map_or(Ok(Some(true)), |error| Err(CacheError::Partial { reason: error.to_string() }))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Checks the conditions by reads after WATCH. `None` after a conflict.
    async fn attempt_remote(&self, conflicts: &mut Conflicts) -> Result<Option<bool>> {
        let backend = self.cache.backend();
        let watched = Arc::new(Watched::begin(backend.connections()).await?);
        match self.hold(&backend.in_transaction(watched.clone())).await {
            Ok(true) => Ok(self.commit_after(&watched, backend, conflicts).await?.then_some(true)),
            Ok(false) => {
                watched.abandon().await;
                Ok(Some(false))
            }
            Err(CacheError::NotApplied { .. }) if conflicts.may_try_another_node(backend) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// `false` after a conflict, or if another node should try.
    async fn commit_after(&self, watched: &Watched, backend: &Backend, conflicts: &mut Conflicts) -> Result<bool> {
        self.error.clone().map_or(Ok(()), Err)?;
        self.check_types(backend).await?;
        match watched.commit(self.changes.clone()).await?.map(Replies::decode::<()>) {
            Some(Err(CacheError::NotApplied { .. })) if conflicts.may_try_another_node(backend) => Ok(false),
            result => Ok(result.transpose()?.is_some()),
        }
    }

    /// If one condition fails at any moment, they do not all hold then.
    async fn hold(&self, backend: &Backend) -> Result<bool> {
        for (key, condition) in &self.conditions {
            let exists =
                async { integer(backend.read(Exists { key: key_ref(key)? }.into(), ReadLevel::Linearizable).await?) };
            let holds = match condition {
                Condition::Absent => exists.await? == 0,
                Condition::Exists => exists.await? != 0,
                Condition::Equal(expected) => match value_of(backend, key).await {
                    Err(error) if error == unexpected(&Reply::Error(OpError::WrongType)) => false,
                    value => value?.as_ref() == Some(expected),
                },
                Condition::Fits(Test(test)) => test(value_of(backend, key).await?.as_deref()),
            };
            if !holds {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// A shard does not undo the other changes after a wrong type. Watching these keys would let each push be a conflict.
    async fn check_types(&self, backend: &Backend) -> Result<()> {
        if self.types.is_empty() {
            return Ok(());
        }
        let found: Vec<String> =
            backend.call(&Command::pipeline(self.types.iter().map(|(key, _)| [b"type", &key[..]]))).await?;
        let fit = self.types.iter().zip(found).all(|((_, wanted), found)| found == *wanted || found == "none");
        let are_distinct = self.types.iter().zip(self.types.iter().skip(1)).all(|(a, b)| a.0 != b.0);
        if fit && are_distinct { Ok(()) } else { Err(unexpected(&Reply::Error(OpError::WrongType))) }
    }

    fn require(mut self, key: &[u8], condition: Condition) -> Self {
        self.error = self.error.or(condition.op(key).err());
        self.conditions.push((key.to_vec(), condition));
        self
    }

    fn store(self, key: &[u8], value: Result<impl AsRef<[u8]>>, ttl: Option<Duration>) -> Self {
        let expire = match ttl {
            Some(ttl) if ttl > MAX_TTL => Err(unexpected(&Reply::Error(OpError::InvalidExpire))),
            _ => ttl.map_or(Ok(SetExpire::Clear), expire_after),
        };
        self.change(value.and_then(|value| command_of(&set_op(key, value.as_ref(), expire?)?)))
    }

    fn edit(mut self, (kind, name): (&'static str, &str), key: &[u8], first: &[&[u8]], last: Result<Vec<u8>>) -> Self {
        if !self.deleted.contains(key) {
            self.types.insert((key.to_vec(), kind));
        }
        self.change(key_ref(key).and(last).map(|last| Command::new(name).arg(key).args(first).arg(last)))
    }

    fn change(mut self, command: Result<Command>) -> Self {
        match command {
            Ok(command) => self.changes.push(command),
            Err(error) => _ = self.error.get_or_insert(error),
        }
        self
    }
}

async fn value_of(backend: &Backend, key: &[u8]) -> Result<Option<Bytes>> {
    found(backend.read(Get { key: key_ref(key)? }.into(), ReadLevel::Linearizable).await?)
}

impl Condition {
    fn op<'a>(&'a self, key: &'a [u8]) -> Result<Op<'a>> {
        let value = if let Condition::Equal(value) = self { Some(&value[..]) } else { None };
        value.map_or(Ok(()), check_value)?;
        Ok(Require { key: key_ref(key)?, exists: !matches!(self, Condition::Absent), value }.into())
    }
}
