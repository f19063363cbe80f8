//! All keys with a prefix, in pages.

use crate::embed::backend::Backend;
use crate::error::{CacheError, Result};
use bytes::Bytes;

/// Longer patterns are refused.
const MAX_PREFIX_BYTES: usize = 500;

/// The keys with a prefix. [`DistributedCache::scan`](crate::DistributedCache::scan) creates it.
#[derive(Clone, Debug)]
pub struct Scan {
    backend: Backend,
    pattern: Bytes,
    /// `None` at the end.
    cursor: Option<u64>,
}

impl Scan {
    pub(super) fn new(backend: Backend, prefix: &[u8]) -> Scan {
        let mut pattern = Vec::new();
        for byte in prefix {
            if b"*?[\\".contains(byte) {
                pattern.push(b'\\');
            }
            pattern.push(*byte);
        }
        pattern.push(b'*');
        Scan { backend, pattern: pattern.into(), cursor: Some(0) }
    }

    /// Returns some of the keys, `None` at the end. After an error, the next call repeats the page.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Bytes>>> {
        if self.pattern.len() > MAX_PREFIX_BYTES {
            return Err(CacheError::Invalid(format!("the prefix of a scan may have at most {MAX_PREFIX_BYTES} bytes")));
        }
        while let Some(cursor) = self.cursor {
            let (next, keys) = self.backend.scan(&self.pattern, cursor).await?;
            self.cursor = next;
            if !keys.is_empty() {
                return Ok(Some(keys));
            }
        }
        Ok(None)
    }
}

/// The ids of typed values. [`Typed::scan`](crate::Typed::scan) creates it.
#[derive(Clone, Debug)]
pub struct Ids {
    keys: Scan,
    prefix_bytes: usize,
}

impl Ids {
    pub(super) fn new(keys: Scan, prefix_bytes: usize) -> Ids {
        Ids { keys, prefix_bytes }
    }

    /// Returns some of the ids, `None` at the end. After an error, the next call repeats the page.
    pub async fn next_page(&mut self) -> Result<Option<Vec<String>>> {
        let id = |key: &Bytes| String::from_utf8(key[self.prefix_bytes..].to_vec()).ok();
        Ok(self.keys.next_page().await?.map(|keys| keys.iter().filter_map(id).collect()))
    }
}
