//! Names of keys in operations, and in entries that remove records.

use crate::{
    limits,
    slot::{Slot, slot_of},
    wire,
};
use serde::{Deserialize, Serialize};

/// A borrowed key with its slot and database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRef<'a> {
    /// The hash slot.
    pub slot: Slot,
    /// Database 0 to 15.
    pub db: u8,
    /// The key, at most [`limits::MAX_KEY_BYTES`].
    #[serde(borrow, serialize_with = "wire::bytes")]
    pub bytes: &'a [u8],
}

impl<'a> KeyRef<'a> {
    /// `None` if the key is too long or the database does not exist.
    #[inline]
    pub fn new(db: u8, bytes: &'a [u8]) -> Option<Self> {
        (bytes.len() <= limits::MAX_KEY_BYTES && db < limits::DATABASES).then(|| KeyRef {
            slot: slot_of(db, bytes),
            db,
            bytes,
        })
    }
}

/// Names a record to remove. Keys of one slot with equal hashes are removed together, which is very unlikely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Victim {
    /// The slot.
    pub slot: Slot,
    /// Hash of database and key.
    pub hash: u64,
}
