//! Changes that depend on reads, and are repeated after a conflict.

use crate::embed::atomic::Atomic;
use crate::embed::backend::Backend;
use crate::embed::cache::DistributedCache;
use crate::embed::conflicts::Conflicts;
use crate::embed::connections::command::Command;
use crate::embed::connections::request::Replies;
use crate::embed::connections::watched::Watched;
use crate::embed::partial_reads::PartialReads;
use crate::embed::readable::Readable;
use crate::error::{CacheError, Result};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::sync::Arc;

/// See [`DistributedCache::transaction`].
pub(super) async fn run<R, E, F>(cache: &DistributedCache, mut decide: impl FnMut(Transaction) -> F) -> Result<R, E>
where
    E: From<CacheError>,
    F: Future<Output = Result<(Atomic, R), E>>,
{
    let mut conflicts = Conflicts::new();
    loop {
        let watched = Arc::new(Watched::begin(cache.backend().connections()).await?);
        let partial = Arc::new(PartialReads::default());
        let backend = cache.backend().in_transaction(watched.clone(), partial.clone());
        let reads = DistributedCache::of(None, backend, String::new());
        let (changes, result) = match decide(Transaction { reads }).await {
            Ok((changes, result)) => match partial.allow_all(changes.changes()) {
                Ok(()) => (changes, Ok(result)),
                Err(error) => (cache.atomic(), Err(E::from(error))),
            },
            Err(error) => (cache.atomic(), Err(error)),
        };
        if changes.has_conditions() {
            return Err(CacheError::Invalid("a transaction takes no conditions: read their keys".to_owned()).into());
        }
        let has_lost_read = watched.has_failed().await?;
        if !has_lost_read && commit(changes, &watched, cache.backend(), &mut conflicts).await? {
            return result;
        }
        if has_lost_read && result.is_err() && !conflicts.may_try_another_node(cache.backend()) {
            return result;
        }
        conflicts.wait(cache.backend()).await?;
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
    ///
    /// Here, a typed value that does not fit its type is no miss: its read fails with [`CacheError::UnreadableValue`]. The
    /// transaction also gets that error if it replaces or deletes a typed value, or a value in a hash, in which a read has
    /// skipped an unknown field.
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

/// `false` after a conflict, or if another node should try.
async fn commit(changes: Atomic, watched: &Watched, backend: &Backend, conflicts: &mut Conflicts) -> Result<bool> {
    match watched.commit(changes.into_changes(backend).await?).await?.map(Replies::decode::<()>) {
        Some(Err(CacheError::NotApplied { .. })) if conflicts.may_try_another_node(backend) => Ok(false),
        result => Ok(result.transpose()?.is_some()),
    }
}
