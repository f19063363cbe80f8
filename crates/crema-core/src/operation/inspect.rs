//! Commands that describe a key: its expiry as a point in time, its last use, the form of its value, and its memory.

use super::state::{Budget, Unread, View};
use super::*;
use crate::collection::Text;
use crate::reply::ReplyRef;
use crate::store::{Access, entry_bytes};
use crate::time::EntryClock;
use serde::{Deserialize, Serialize};

/// Longer strings are `raw`, as in Redis.
const EMBEDDED_BYTES: usize = 44;

/// Replies with the wall time of the expiry in milliseconds; -1 without an expiry, -2 without the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpireTime<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
}

impl ExpireTime<'_> {
    pub(super) fn read<'e>(&self, entry: Option<Entry<'e>>, clock: EntryClock) -> Result<ReplyRef<'e>, OpError> {
        Ok(ReplyRef::Int(match entry.map(|e| e.expire_at) {
            None => -2,
            Some(0) => -1,
            Some(at) => (at as i64).saturating_add(clock.wall_offset).max(1),
        }))
    }
}

/// Replies with the seconds since the last use of a key, or with `Nil`. Replicas differ in that, so `apply` replies with 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdleTime<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
}

impl IdleTime<'_> {
    pub(super) fn list(&self, view: View<'_>, _: &mut Budget) -> Result<Reply, Unread> {
        let exists = view.of(&Op::from(*self)).entry(self.key, |entry| Ok(entry.is_some()))?;
        Ok(match view.access {
            _ if !exists => Reply::Nil,
            Access::Local => Reply::Int(view.store.idle_seconds(self.key).into()),
            Access::Logged | Access::Peek => Reply::Int(0),
        })
    }
}

/// Uses a key. Replies with 1 if it exists, and otherwise with 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Touch<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
}

impl Touch<'_> {
    pub(super) fn read<'e>(&self, entry: Option<Entry<'e>>) -> Result<ReplyRef<'e>, OpError> {
        Ok(ReplyRef::Int(entry.is_some().into()))
    }
}

/// What [`Inspect`] returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Property {
    /// `Int` 1.
    Exists,
    /// How Redis would store the value, as `Bulk`.
    Encoding,
    /// The bytes of the key in memory, as `Int`.
    Bytes,
}

/// Describes a key. Replies with `Nil` if it is absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inspect<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
    /// What to return.
    pub what: Property,
}

impl Inspect<'_> {
    pub(super) fn read<'e>(&self, entry: Option<Entry<'e>>) -> Result<ReplyRef<'e>, OpError> {
        let Some(entry) = entry else { return Ok(ReplyRef::Nil) };
        Ok(match self.what {
            Property::Exists => ReplyRef::Int(1),
            Property::Bytes => ReplyRef::Int(entry_bytes(self.key, entry) as i64),
            Property::Encoding => ReplyRef::Bulk(Text::Flat(match entry.value.trailer() {
                Some(trailer) => trailer.encoding.name().as_bytes(),
                None if entry.value.tree.is_some() => b"raw",
                None if parse_i64(entry.value.bytes).is_some() => b"int",
                None if entry.value.bytes.len() <= EMBEDDED_BYTES => b"embstr",
                None => b"raw",
            })),
        })
    }
}
