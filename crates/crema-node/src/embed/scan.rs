//! All keys with a prefix, in pages.

use crate::embed::cache::{DistributedCache, unexpected};
use crate::embed::client::{CacheClient, OwnedRequest};
use crate::embed::error::{CacheError, Result};
use bytes::Bytes;
use crema_core::command::search::{Search, Wants};
use crema_core::{Reply, slots_of};
use crema_shard::Target;

/// About how many keys one request looks at.
const COUNT: u32 = 1000;
/// Longer patterns are refused.
const MAX_PREFIX_BYTES: usize = 500;

/// The keys with a prefix. [`DistributedCache::scan`] creates it.
#[derive(Clone, Debug)]
pub struct Scan {
    client: CacheClient,
    pattern: Bytes,
    /// `None` at the end.
    cursor: Option<u64>,
}

impl DistributedCache {
    /// Finds all keys that begin with `prefix`, up to 500 bytes. It looks at every key of the cluster, so it takes long
    /// for many keys.
    ///
    /// Returns every key that exists from the beginning to the end, and keys that were stored or deleted meanwhile or
    /// not.
    ///
    /// ```
    /// # use crema_node::{CacheConfig, DistributedCache};
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let cache = DistributedCache::new(CacheConfig::new(1, "127.0.0.1:0".parse()?)).await?;
    /// cache.put("user:7", "Ada").await?;
    /// let mut scan = cache.scan("user:");
    /// while let Some(keys) = scan.next_page().await? {
    ///     println!("{:?}", cache.get_many(&keys).await);
    /// }
    /// # cache.shutdown().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&self, prefix: impl AsRef<[u8]>) -> Scan {
        let mut pattern = Vec::new();
        for byte in prefix.as_ref() {
            if b"*?[\\".contains(byte) {
                pattern.push(b'\\');
            }
            pattern.push(*byte);
        }
        pattern.push(b'*');
        Scan { client: self.client().clone(), pattern: pattern.into(), cursor: Some(0) }
    }
}

impl Scan {
    /// Returns some of the keys, `None` at the end. After an error, the next call repeats the page.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Bytes>>> {
        if self.pattern.len() > MAX_PREFIX_BYTES {
            return Err(CacheError::Invalid(format!("the prefix of a scan may have at most {MAX_PREFIX_BYTES} bytes")));
        }
        while let Some(cursor) = self.cursor {
            let (pattern, wants) = (Some(self.pattern.clone()), Wants::Page { cursor });
            let search = Search { db: 0, count: COUNT, pattern, kind: None, visible: None, wants };
            let target = Target::Search(Box::new((search, [slots_of(0)].into())));
            let Reply::Scan { next, keys } = self.client.submit(OwnedRequest::new(target, Bytes::new())).await? else {
                return Err(unexpected(&Reply::Nil));
            };
            self.cursor = next;
            if !keys.is_empty() {
                return Ok(Some(keys));
            }
        }
        Ok(None)
    }
}
