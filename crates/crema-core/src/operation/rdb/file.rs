//! Writes RDB files.
//!
//! ```text
//! file     header | records | END | CRC-64 of all before it
//! record   AUXILIARY name value | LIBRARY source | SELECT database | [EXPIRY_MS time] type key value
//! ```

use super::types::*;
use super::{VALKEY_VERSION, WRITTEN_VERSION, crc64, put_length, put_string};

/// A name and a value. Servers ignore names that they do not know.
pub const AUXILIARY: u8 = 250;
/// The wall time at which the next key expires.
pub const EXPIRY_MS: u8 = 252;
/// The database of the next keys.
pub const SELECT: u8 = 254;
/// Only the checksum follows.
pub const END: u8 = 255;

/// The auxiliary field with the source of a loaded script.
pub const SCRIPT_FIELD: &[u8] = b"lua";
/// An array in RESP: the database of an index, and the arguments of its FT.CREATE.
pub const INDEX_FIELD: &[u8] = b"crema-index";
/// The one with the highest fencing token, in decimal.
pub const TOKEN_FIELD: &[u8] = b"crema-token";
/// The one with the name of a user and its rules, as in ACL LIST.
pub const USER_FIELD: &[u8] = b"crema-user";
/// The one with the name of a user that a command has removed, although the files of the nodes define it.
pub const REMOVED_USER_FIELD: &[u8] = b"crema-removed-user";
/// The one with the name of a setting, a space, and the value that CONFIG SET has given it for all nodes.
pub const SETTING_FIELD: &[u8] = b"crema-setting";

/// The server that has written a file, or can load it. They differ in the lifetimes of fields, and in the newest features of streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Flavour {
    /// Redis, from 7.0 on if it knows all types in the file.
    #[default]
    Redis,
    /// Valkey 9.
    Valkey,
}

impl Flavour {
    pub(super) fn of_version(version: u16) -> Flavour {
        if version < VALKEY_VERSION { Flavour::Redis } else { Flavour::Valkey }
    }

    /// The version for the header of a file. It is an old one, because servers refuse newer ones than their own, but
    /// read each type that they know.
    pub fn version(self) -> u16 {
        if self == Flavour::Valkey { VALKEY_VERSION } else { WRITTEN_VERSION }
    }

    /// Whether RESTORE reads the type of this body.
    pub fn reads(self, body: &[u8]) -> bool {
        body.first().is_some_and(|code| self.has_type(*code)) || is_document(body)
    }

    /// The same without modules. The numbers above [`STREAM_7_2`] have another meaning in each server.
    pub fn has_type(self, code: u8) -> bool {
        match code {
            STRING..=SORTED_SET | HASH_ZIPMAP..=STREAM_7_2 => true,
            VALKEY_EXPIRING_HASH => self == Flavour::Valkey,
            EXPIRING_HASH..=STREAM_8_8 | TEMPLATE_LISTPACK | TEMPLATE_STRINGS => self == Flavour::Redis,
            _ => false,
        }
    }
}

/// The first bytes of a file with this version.
pub fn header(version: u16) -> String {
    if version < VALKEY_VERSION { format!("REDIS{version:04}") } else { format!("VALKEY{version:03}") }
}

/// Collects the bytes of a file, which its owner takes from time to time.
#[derive(Debug)]
pub struct FileWriter {
    bytes: Vec<u8>,
    /// Of the bytes that were taken.
    checksum: u64,
    db: Option<u8>,
}

impl FileWriter {
    /// The header comes before the types are known.
    pub fn new(flavour: Flavour) -> FileWriter {
        FileWriter { bytes: header(flavour.version()).into(), checksum: 0, db: None }
    }

    /// Adds an auxiliary field.
    pub fn field(&mut self, name: &[u8], value: &[u8]) {
        put_string(&mut self.bytes, AUXILIARY, name);
        put_length(&mut self.bytes, value.len() as u32);
        self.bytes.extend_from_slice(value);
    }

    /// Adds a library of functions.
    pub fn library(&mut self, source: &[u8]) {
        put_string(&mut self.bytes, LIBRARY, source);
    }

    /// Adds a key. `body` is a payload without version and checksum.
    pub fn key(&mut self, db: u8, name: &[u8], expire_at: Option<u64>, body: &[u8]) {
        let Some((code, value)) = body.split_first() else { return };
        if self.db.replace(db) != Some(db) {
            self.bytes.push(SELECT);
            put_length(&mut self.bytes, db.into());
        }
        if let Some(at) = expire_at {
            self.bytes.push(EXPIRY_MS);
            self.bytes.extend_from_slice(&at.min(i64::MAX as u64).to_le_bytes());
        }
        put_string(&mut self.bytes, *code, name);
        self.bytes.extend_from_slice(value);
    }

    /// Bytes that [`FileWriter::take`] would return.
    pub fn pending(&self) -> usize {
        self.bytes.len()
    }

    /// The bytes since the last call.
    pub fn take(&mut self) -> Vec<u8> {
        self.checksum = crc64(self.checksum, &self.bytes);
        std::mem::take(&mut self.bytes)
    }

    /// The last bytes.
    pub fn finish(mut self) -> Vec<u8> {
        self.bytes.push(END);
        let mut last = self.take();
        last.extend_from_slice(&self.checksum.to_le_bytes());
        last
    }
}
