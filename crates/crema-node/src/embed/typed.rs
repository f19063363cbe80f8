//! Values of Rust types.

use crate::embed::cache::DistributedCache;
use crate::embed::encoding::Encoding;
use crate::embed::error::{CacheError, Result};
use crate::embed::load::LoadError;
use crema_shard::ReadLevel;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Display;
use std::marker::PhantomData;
use std::time::Duration;

/// Values of one Rust type, stored by id. [`DistributedCache::typed`] creates it.
///
/// ```
/// # use crema_node::{CacheConfig, DistributedCache};
/// # use std::time::Duration;
/// #[derive(serde::Serialize, serde::Deserialize, Debug, PartialEq)]
/// struct User {
///     name: String,
///     visits: u32,
/// }
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cache = DistributedCache::new(CacheConfig::new(1, "127.0.0.1:0".parse()?)).await?;
/// let users = cache.typed::<User>("user");
/// users.put_with_ttl(7, &User { name: "Ada".into(), visits: 1 }, Duration::from_secs(60)).await?;
/// assert_eq!(users.get(7).await?.map(|user| user.name).as_deref(), Some("Ada"));
/// # cache.shutdown().await?;
/// # Ok(())
/// # }
/// ```
///
/// **Which types work.** A value comes back as it was put, also with `tag`, `untagged`, `flatten` and `skip_serializing_if`.
/// `put` reads it back first, and fails with [`CacheError::Invalid`] if the result differs. It compares what `Serialize`
/// shows. So it cannot see skipped fields, or tell two `untagged` variants apart that have the same content. A type
/// that serializes differently each time is not compared.
///
/// **Changed types.** A value also has a fingerprint of its type: the names of its fields, and their types. If you change
/// the type, old values are misses, and not errors. While two versions of your program run, each replaces the values of
/// the other one, and loads more often. Give the new type another name to avoid this.
///
/// The fingerprint cannot see that a field has another meaning, or another unit. Change [`Typed::with_version`] then.
pub struct Typed<T> {
    cache: DistributedCache,
    name: String,
    encoding: Encoding,
    level: ReadLevel,
    value: PhantomData<fn() -> T>,
}

impl<T> Clone for Typed<T> {
    fn clone(&self) -> Self {
        Typed {
            cache: self.cache.clone(),
            name: self.name.clone(),
            encoding: self.encoding,
            level: self.level,
            value: PhantomData,
        }
    }
}

impl<T> std::fmt::Debug for Typed<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Typed").field("name", &self.name).field("encoding", &self.encoding).finish_non_exhaustive()
    }
}

impl DistributedCache {
    /// Values of type `T`. Their keys are `NAME:ID`. Create it once, and clone it.
    pub fn typed<T: Serialize + DeserializeOwned>(&self, name: impl Into<String>) -> Typed<T> {
        let encoding = Encoding::of::<T>();
        Typed { cache: self.clone(), name: name.into(), encoding, level: ReadLevel::Linearizable, value: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned> Typed<T> {
    /// Stores values as JSON, which other programs can read and write, too. A value that does not fit the type is a miss.
    pub fn json(mut self) -> Self {
        self.encoding.is_json = true;
        self
    }

    /// Values of other versions are misses. By default 0.
    ///
    /// In JSON, the version is white space after the text. So other programs can read each version, but write only 0.
    pub fn with_version(mut self, version: u32) -> Self {
        self.encoding.version = version;
        self
    }

    /// How [`Typed::get`] reads, as in [`DistributedCache::get_with`]. By default, it returns the latest value.
    pub fn with_reads(mut self, level: ReadLevel) -> Self {
        self.level = level;
        self
    }

    /// Returns the value with this id.
    pub async fn get(&self, id: impl Display) -> Result<Option<T>> {
        Ok(self.cache.get_with(self.key(id), self.level).await?.and_then(|value| self.decode(&value)))
    }

    /// Returns many values in the order of their ids, like [`DistributedCache::get_many`].
    pub async fn get_many<I: Display>(&self, ids: impl IntoIterator<Item = I>) -> Vec<Result<Option<T>>> {
        let keys = ids.into_iter().map(|id| self.key(id));
        let values = self.cache.get_many(keys).await.into_iter();
        values.map(|value| Ok(value?.and_then(|value| self.decode(&value)))).collect()
    }

    /// Stores a value without an expiry.
    pub async fn put(&self, id: impl Display, value: &T) -> Result<()> {
        self.cache.put(self.key(id), self.encode(value)?).await
    }

    /// Stores a value that expires after `ttl`.
    pub async fn put_with_ttl(&self, id: impl Display, value: &T, ttl: Duration) -> Result<()> {
        self.cache.put_with_ttl(self.key(id), self.encode(value)?, ttl).await
    }

    /// Deletes a value. Returns whether there was one.
    pub async fn delete(&self, id: impl Display) -> Result<bool> {
        self.cache.delete(self.key(id)).await
    }

    /// Returns the value, or loads it once in the whole cluster, like [`DistributedCache::get_or_load`].
    pub async fn get_or_load<E, F>(
        &self,
        id: impl Display,
        ttl: Duration,
        loader: impl FnOnce() -> F,
    ) -> Result<T, LoadError<E>>
    where
        T: Sync,
        E: Display,
        F: Future<Output = Result<T, E>>,
    {
        let load = || async {
            let value = loader().await.map_err(Failure::Loader)?;
            self.encode(&value).map_err(Failure::Type)
        };
        let accepts = |value: &[u8]| self.decode(value).is_some();
        let unreadable =
            || CacheError::Invalid(format!("a value of {:?} does not return from its own bytes", self.name));
        Err(match self.cache.load_unless(&self.key(id).into(), ttl, &accepts, load).await {
            Ok(value) => return self.decode(&value).ok_or_else(|| unreadable().into()),
            Err(LoadError::Loader(Failure::Loader(error))) => LoadError::Loader(error),
            Err(LoadError::Loader(Failure::Type(error)) | LoadError::Cache(error)) => LoadError::Cache(error),
            Err(LoadError::OtherLoader(error)) => LoadError::OtherLoader(error),
            Err(LoadError::NotStored { value, error }) => LoadError::NotStored { value, error },
        })
    }

    fn key(&self, id: impl Display) -> String {
        format!("{}:{id}", self.name)
    }

    fn encode(&self, value: &T) -> Result<Vec<u8>> {
        self.encoding.encode(value).map_err(|why| CacheError::Invalid(format!("the value cannot be stored: {why}")))
    }

    fn decode(&self, bytes: &[u8]) -> Option<T> {
        self.encoding.decode(bytes)
    }
}

/// Why there is no value to store.
enum Failure<E> {
    Loader(E),
    Type(CacheError),
}

impl<E: Display> Display for Failure<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Failure::Loader(error) => error.fmt(f),
            Failure::Type(error) => error.fmt(f),
        }
    }
}
