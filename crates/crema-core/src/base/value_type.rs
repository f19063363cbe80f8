//! The types of values.

use serde::{Deserialize, Serialize};

/// The code of a value's type. Operations name the type that they expect ([`crate::value::Value::text`]), so they
/// refuse all others, also future ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueType(u8);

impl ValueType {
    /// The key is absent.
    pub const NONE: ValueType = ValueType(0);
    /// A string.
    pub const STRING: ValueType = ValueType(1);
    /// A list.
    pub const LIST: ValueType = ValueType(2);
    /// A hash.
    pub const HASH: ValueType = ValueType(3);
    /// A set.
    pub const SET: ValueType = ValueType(4);
    /// A sorted set.
    pub const SORTED_SET: ValueType = ValueType(5);
    /// A stream.
    pub const STREAM: ValueType = ValueType(6);
    /// A JSON document.
    pub const JSON: ValueType = ValueType(7);

    /// The types that a key can have, by their codes.
    pub const ALL: [ValueType; 7] =
        [Self::STRING, Self::LIST, Self::HASH, Self::SET, Self::SORTED_SET, Self::STREAM, Self::JSON];

    const NAMES: [&str; 8] = ["none", "string", "list", "hash", "set", "zset", "stream", "ReJSON-RL"];

    /// As in the reply of TYPE.
    pub fn name(self) -> Option<&'static str> {
        Self::NAMES.get(usize::from(self.0)).copied()
    }

    /// Ignores upper and lower case. [`ValueType::NONE`] for an unknown name.
    pub(crate) fn named(name: &[u8]) -> ValueType {
        ValueType(Self::NAMES.iter().position(|known| name.eq_ignore_ascii_case(known.as_bytes())).unwrap_or(0) as u8)
    }

    /// Its position in [`ValueType::ALL`].
    pub(crate) fn position(self) -> Option<usize> {
        usize::from(self.0).checked_sub(1)
    }

    pub(crate) fn code(self) -> u8 {
        self.0
    }

    pub(crate) fn of_collection(code: u8) -> Option<Self> {
        (Self::LIST.0..=Self::JSON.0).contains(&code).then_some(ValueType(code))
    }
}

/// Keys and their accounted bytes, for each type of [`ValueType::ALL`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TypeTotals(pub [(u64, u64); ValueType::ALL.len()]);

impl std::iter::Sum for TypeTotals {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        let add = |a: (u64, u64), b: (u64, u64)| (a.0.saturating_add(b.0), a.1.saturating_add(b.1));
        parts.fold(Self::default(), |sum, part| TypeTotals(std::array::from_fn(|i| add(sum.0[i], part.0[i]))))
    }
}
