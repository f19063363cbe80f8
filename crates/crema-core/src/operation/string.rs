//! Commands on strings, such as GET, SET, INCR and APPEND.

use super::expiry::{Expiry, SetExpire};
use super::state::{Budget, State, Unread, View};
use super::*;
use crate::collection::Text;
use crate::slot::slot_of;
use crate::store::TOUCHED_AT_ONCE;
use crate::value::{Edit, Value};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::io::Write as _;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

/// Longest text of a float, as in Redis.
const MAX_FLOAT_TEXT: usize = 5 * 1024;
/// Hashing or comparing so many bytes is one unit of work.
pub(super) const HASHED_BYTES_PER_UNIT: usize = 64;

#[inline]
pub(super) fn text_of(entry: Option<Entry<'_>>) -> Result<Option<Text<'_>>, OpError> {
    entry.map(|entry| entry.value.text()).transpose()
}

/// The text of a number; 0 for an absent key. A string in pages is too long for one, and gives an empty text.
pub(super) fn digits_of(entry: Option<Entry<'_>>) -> Result<&[u8], OpError> {
    Ok(text_of(entry)?.map_or(b"0", |text| text.flat().unwrap_or_default()))
}

fn check_length(value: &[u8]) -> Result<usize, CodecError> {
    if value.len() > MAX_VALUE_BYTES { Err(CodecError::TooLarge) } else { Ok(value.len()) }
}

/// Replies with the value, `Bulk` or `Nil`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Get<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
}

impl Get<'_> {
    #[inline]
    pub(super) fn read<'e>(&self, entry: Option<Entry<'e>>) -> Result<ReplyRef<'e>, OpError> {
        Ok(text_of(entry)?.map_or(ReplyRef::Nil, ReplyRef::Bulk))
    }
}

/// As [`Get`], but replies with `Ok` if the reader has the value already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetChanged<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
    /// The XXH3 of the reader's value.
    pub digest: u128,
}

impl<'a> GetChanged<'a> {
    /// For a reader that has this value.
    pub fn unless_equal(key: KeyRef<'a>, value: &[u8]) -> Self {
        GetChanged { key, digest: xxh3_128(value) }
    }

    pub(super) fn list(&self, view: View<'_>, budget: &mut Budget) -> Result<Reply, Unread> {
        view.entry(self.key, |entry| {
            let Some(text) = text_of(entry)? else { return Ok(Reply::Nil) };
            budget.work.add_done(text.len() / HASHED_BYTES_PER_UNIT);
            let mut hasher = Xxh3Default::new();
            text.chunks().for_each(|chunk| hasher.update(chunk));
            if hasher.digest128() == self.digest { Ok(Reply::Ok) } else { budget.copy(ReplyRef::Bulk(text)) }
        })
    }
}

/// Replies with the length as `Int`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Strlen<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
}

impl Strlen<'_> {
    pub(super) fn read<'e>(&self, entry: Option<Entry<'e>>) -> Result<ReplyRef<'e>, OpError> {
        Ok(ReplyRef::Int(text_of(entry)?.unwrap_or_default().len() as i64))
    }
}

/// The condition of SET.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetCond {
    /// Always.
    Always,
    /// The key is absent (NX).
    IfAbsent,
    /// The key exists (XX).
    IfPresent,
}

/// Sets a value. Replies with `Ok`, or `Nil` if the condition did not hold; with `get`, with the old value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Set<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
    /// The new value.
    #[serde(serialize_with = "wire::bytes")]
    pub value: &'a [u8],
    /// The condition.
    pub cond: SetCond,
    /// The new expiry.
    pub expire: SetExpire,
    /// Replies with the old value.
    pub get: bool,
}

impl<'a> Set<'a> {
    /// SET without options.
    pub fn plain(key: KeyRef<'a>, value: &'a [u8]) -> Self {
        Set { key, value, cond: SetCond::Always, expire: SetExpire::Clear, get: false }
    }

    /// The most bytes of its record, if it is a *blind write*: at this time, it replies `Ok` whatever the key holds.
    pub(crate) fn blind_bytes(&self, time: super::expiry::EntryTime) -> Option<u64> {
        let is_blind = self.cond == SetCond::Always && !self.get && time.of_value(self.expire).is_ok();
        (is_blind && self.value.len() <= crate::collection::pages::MAX_FLAT_BYTES)
            .then(|| crate::store::record_bytes(self.key.bytes.len(), self.value.len(), true))
    }

    pub(super) fn write(&self, state: &mut State<'_>, budget: &mut Budget) -> Result<Reply, OpError> {
        // As in Redis, an impossible expiry is refused first.
        let expiry = state.time.of(self.key.db).of_value(self.expire)?;
        state.try_edit(self.key, |old| {
            let before = if self.get { Some(budget.copy(Get { key: self.key }.read(old)?)?) } else { None };
            let allowed = match self.cond {
                SetCond::Always => true,
                SetCond::IfAbsent => old.is_none(),
                SetCond::IfPresent => old.is_some(),
            };
            if !allowed {
                return Ok((before.unwrap_or(Reply::Nil), Edit::Keep));
            }
            Ok((before.unwrap_or(Reply::Ok), expiry.put(Value::string(self.value), old)))
        })
    }

    pub(super) fn check(&self) -> Result<usize, CodecError> {
        self.expire.check()?;
        check_length(self.value)
    }

    pub(super) fn returns_value(&self) -> bool {
        self.get
    }
}

/// Sets a value if the key holds the expected one. Replies with `Int` 1 or 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompareAndSet<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
    /// The expected string; `None` if the key must be absent.
    #[serde(borrow, serialize_with = "wire::optional_bytes")]
    pub expected: Option<&'a [u8]>,
    /// The new value.
    #[serde(serialize_with = "wire::bytes")]
    pub value: &'a [u8],
    /// The new expiry.
    pub expire: SetExpire,
}

impl CompareAndSet<'_> {
    pub(super) fn write(&self, state: &mut State<'_>, _: &mut Budget) -> Result<Reply, OpError> {
        // As with SET.
        let expiry = state.time.of(self.key.db).of_value(self.expire)?;
        state.try_edit(self.key, |old| {
            let is_expected = match (text_of(old)?, self.expected) {
                (Some(text), Some(expected)) => text.equals(expected),
                (text, expected) => text.is_none() && expected.is_none(),
            };
            if !is_expected {
                return Ok((Reply::Int(0), Edit::Keep));
            }
            Ok((Reply::Int(1), expiry.put(Value::string(self.value), old)))
        })
    }

    pub(super) fn check(&self) -> Result<usize, CodecError> {
        self.expire.check()?;
        Ok(check_length(self.value)? + check_length(self.expected.unwrap_or_default())?)
    }
}

/// Sets several values if none of the keys exists. Replies with `Int` 1 or 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAbsent<'a> {
    /// The database.
    pub db: u8,
    /// Keys, and each one's value after it.
    #[serde(borrow)]
    pub pairs: List<'a>,
}

impl<'a> SetAbsent<'a> {
    fn keys(&self) -> Keys<'a> {
        Keys::List { db: self.db, list: self.pairs, step: 2 }
    }

    pub(super) fn write(&self, state: &mut State<'_>, _: &mut Budget) -> Result<Reply, OpError> {
        let keys = Vec::from_iter(self.keys().iter());
        state.store.reader().touch(keys.iter().copied());
        if keys.iter().any(|key| state.exists(*key)) {
            return Ok(Reply::Int(0));
        }
        for (key, value) in keys.into_iter().zip(self.pairs.iter().skip(1).step_by(2)) {
            let edit = Edit::Put { value: Value::string(value), expire_at: 0 };
            if let Err(error) = state.try_edit(key, |_| Ok((Reply::Ok, edit))) {
                // All or none, and there were none.
                self.keys().iter().for_each(|key| state.edit(key, |_| ((), Edit::Delete)));
                return Err(error);
            }
        }
        Ok(Reply::Int(1))
    }

    pub(super) fn scope(&self) -> Scope<'a> {
        Scope::Keys(self.keys())
    }

    pub(super) fn check(&self) -> Result<usize, CodecError> {
        if self.pairs.iter().skip(1).step_by(2).any(|value| value.len() > MAX_VALUE_BYTES) {
            return Err(CodecError::TooLarge);
        }
        if self.pairs.len().is_multiple_of(2) { self.pairs.check() } else { Err(CodecError::Malformed) }
    }
}

/// MSET as one command of a run. It reserves its memory first, so it needs no journal. Replies with `Ok`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAll<'a> {
    /// The database.
    pub db: u8,
    /// Keys, and each one's value after it.
    #[serde(borrow)]
    pub pairs: List<'a>,
}

impl<'a> SetAll<'a> {
    /// See [`crate::StateMachine::extra_growth`]. The leader counts only one key for an operation.
    pub(crate) fn extra_growth(&self) -> u64 {
        (self.pairs.len() as u64 / 2).saturating_sub(1) * crate::limits::ESTIMATED_KEY_BYTES
    }

    fn same_pairs(&self) -> SetAbsent<'a> {
        SetAbsent { db: self.db, pairs: self.pairs }
    }

    pub(super) fn write(&self, state: &mut State<'_>, _: &mut Budget) -> Result<Reply, OpError> {
        let (mut items, mut puts) = (self.pairs.iter(), SmallVec::<[_; TOUCHED_AT_ONCE]>::new());
        while let Some((bytes, value)) = items.next().zip(items.next()) {
            let key = KeyRef { slot: slot_of(self.db, bytes), db: self.db, bytes };
            puts.push((key, Edit::Put { value: Value::string(value), expire_at: 0 }));
        }
        state.store.reader().touch(puts.iter().map(|(key, _)| *key));
        state.reserve_for(self.db, &puts)?;
        puts.iter().for_each(|&(key, edit)| state.edit(key, |_| ((), edit)));
        Ok(Reply::Ok)
    }

    pub(super) fn scope(&self) -> Scope<'a> {
        self.same_pairs().scope()
    }

    pub(super) fn check(&self) -> Result<usize, CodecError> {
        self.same_pairs().check()
    }
}

/// Replies with the value, and changes the expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetEx<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
    /// The new expiry.
    pub expire: SetExpire,
}

impl GetEx<'_> {
    pub(super) fn write(&self, state: &mut State<'_>, budget: &mut Budget) -> Result<Reply, OpError> {
        let expiry = state.time.of(self.key.db).of_value(self.expire);
        state.try_edit(self.key, |old| {
            // As in Redis, an absent key comes before an impossible expiry.
            let Some(value) = text_of(old)? else { return Ok((Reply::Nil, Edit::Keep)) };
            let edit = match expiry? {
                Expiry::Never if old.is_some_and(|old| old.expire_at == 0) => Edit::Keep,
                Expiry::Never => Edit::Expiry(0),
                Expiry::Keep => Edit::Keep,
                Expiry::At(at) => Edit::Expiry(at),
                Expiry::Past(_) => Edit::Delete,
            };
            Ok((budget.copy(ReplyRef::Bulk(value))?, edit))
        })
    }

    pub(super) fn check(&self) -> Result<usize, CodecError> {
        self.expire.check().map(|()| 0)
    }
}

/// Replies with the value, and deletes the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetDel<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
}

impl GetDel<'_> {
    pub(super) fn write(&self, state: &mut State<'_>, budget: &mut Budget) -> Result<Reply, OpError> {
        state.try_edit(self.key, |old| Ok((budget.copy(Get { key: self.key }.read(old)?)?, Edit::Delete)))
    }
}

/// Appends to a value and keeps its expiry. Replies with the length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Append<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
    /// The bytes to append.
    #[serde(serialize_with = "wire::bytes")]
    pub value: &'a [u8],
}

impl Append<'_> {
    pub(super) fn write(&self, state: &mut State<'_>, _: &mut Budget) -> Result<Reply, OpError> {
        let most = state.shard_state.version.max_value_bytes();
        state.try_edit(self.key, |old| {
            let at = text_of(old)?.unwrap_or_default().len();
            let len = at + self.value.len();
            if len > most {
                return Err(OpError::TooLong);
            }
            Ok((Reply::Int(len as i64), Edit::Write { at, bytes: self.value }))
        })
    }

    pub(super) fn check(&self) -> Result<usize, CodecError> {
        check_length(self.value)
    }
}

/// Replies with the bytes from `start` to `end`, both included. Negative indexes count from the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetRange<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
    /// The first index.
    pub start: i64,
    /// The last index.
    pub end: i64,
}

impl GetRange<'_> {
    pub(super) fn read<'e>(&self, entry: Option<Entry<'e>>) -> Result<ReplyRef<'e>, OpError> {
        let value = text_of(entry)?.unwrap_or_default();
        // As in Redis: with two negative indexes, the order is checked before they are limited to the value.
        if self.start < 0 && self.end < 0 && self.start > self.end {
            return Ok(ReplyRef::Bulk(Text::default()));
        }
        let index = |i: i64| if i < 0 { i.saturating_add(value.len() as i64).max(0) } else { i } as usize;
        Ok(ReplyRef::Bulk(value.part(index(self.start)..index(self.end).saturating_add(1))))
    }
}

/// Overwrites a value from an index on, after zeros if it is shorter. Keeps its expiry. Replies with the length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetRange<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
    /// The first index.
    pub at: u64,
    /// The new bytes. Without any, nothing changes.
    #[serde(serialize_with = "wire::bytes")]
    pub value: &'a [u8],
}

impl SetRange<'_> {
    pub(super) fn write(&self, state: &mut State<'_>, budget: &mut Budget) -> Result<Reply, OpError> {
        let end = self.at.saturating_add(self.value.len() as u64);
        let fits = state.check_write(self.key, end, budget);
        state.try_edit(self.key, |entry| {
            let old = text_of(entry)?.unwrap_or_default();
            if self.value.is_empty() {
                return Ok((Reply::Int(old.len() as i64), Edit::Keep));
            }
            fits?;
            let len = old.len().max(end as usize);
            Ok((Reply::Int(len as i64), Edit::Write { at: self.at as usize, bytes: self.value }))
        })
    }

    pub(super) fn check(&self) -> Result<usize, CodecError> {
        check_length(self.value)
    }
}

/// Adds to an integer and keeps its expiry. Replies with the sum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncrBy<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
    /// The number to add.
    pub by: i64,
}

impl IncrBy<'_> {
    pub(super) fn write(&self, state: &mut State<'_>, _: &mut Budget) -> Result<Reply, OpError> {
        let mut text = [0u8; 20];
        let text = &mut text;
        state.try_edit(self.key, move |old| {
            let value = parse_i64(digits_of(old)?).ok_or(OpError::NotInteger)?;
            let sum = value.checked_add(self.by).ok_or(OpError::Overflow)?;
            Ok((Reply::Int(sum), Expiry::Keep.put(Value::string(format_integer(sum, text)), old)))
        })
    }
}

/// Adds to a float and keeps its expiry. Replies with the sum as `Bulk`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncrByFloat<'a> {
    /// The key.
    #[serde(borrow)]
    pub key: KeyRef<'a>,
    /// The finite number to add.
    pub by: f64Bits,
}

impl IncrByFloat<'_> {
    pub(super) fn write(&self, state: &mut State<'_>, budget: &mut Budget) -> Result<Reply, OpError> {
        let mut text = String::new();
        let text = &mut text;
        state.try_edit(self.key, move |old| {
            let value = parse_float(digits_of(old)?).ok_or(OpError::NotFloat)?;
            let sum = value + self.by.get();
            if !sum.is_finite() {
                return Err(OpError::NotFinite);
            }
            *text = format_float(sum);
            budget.take(text.len())?;
            let reply = Reply::Bulk(Bytes::copy_from_slice(text.as_bytes()));
            Ok((reply, Expiry::Keep.put(Value::string(text.as_bytes()), old)))
        })
    }

    pub(super) fn check(&self) -> Result<usize, CodecError> {
        if self.by.get().is_finite() { Ok(0) } else { Err(CodecError::Malformed) }
    }
}

/// The bits of an `f64`, which can be compared.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(non_camel_case_types, reason = "stands where f64 would stand")]
pub struct f64Bits(pub u64);

impl From<f64> for f64Bits {
    fn from(v: f64) -> Self {
        f64Bits(v.to_bits())
    }
}
impl f64Bits {
    /// The number.
    pub fn get(self) -> f64 {
        f64::from_bits(self.0)
    }
}
impl std::fmt::Debug for f64Bits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.get())
    }
}

/// Twenty bytes are enough for any 64-bit integer.
fn format_integer(n: i64, text: &mut [u8; 20]) -> &[u8] {
    let mut rest = &mut text[..];
    let written = write!(rest, "{n}").is_ok();
    debug_assert!(written, "twenty bytes are enough");
    let left = rest.len();
    &text[..20 - left]
}

/// Redis also reads hexadecimal numbers.
fn parse_float(text: &[u8]) -> Option<f64> {
    if text.len() >= MAX_FLOAT_TEXT {
        return None;
    }
    let value: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    // As in Redis, "inf" is a number. Digits that give infinity were out of range.
    let out_of_range = value.is_infinite() && text.iter().any(u8::is_ascii_digit);
    (!value.is_nan() && !out_of_range).then_some(value)
}

/// Formats without exponent and trailing zeros. Redis computes with 80-bit floats. Crema uses 64 bits, which are equal
/// on every machine. So 0.1 + 0.2 is 0.30000000000000004 here and 0.3 in Redis.
fn format_float(value: f64) -> String {
    if value == 0.0 { "0".into() } else { format!("{value}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_as_redis_takes_them() {
        for (text, value) in [
            ("0", Some(0)),
            ("-1", Some(-1)),
            ("10", Some(10)),
            ("9223372036854775807", Some(i64::MAX)),
            ("-9223372036854775808", Some(i64::MIN)),
            ("9223372036854775808", None),
            ("-9223372036854775809", None),
            ("99999999999999999999", None),
            ("", None),
            ("-", None),
            ("-0", None),
            ("+1", None),
            ("01", None),
            ("00", None),
            ("-01", None),
            (" 1", None),
            ("1 ", None),
            ("1.0", None),
            ("0x1", None),
            ("1e3", None),
        ] {
            assert_eq!(parse_i64(text.as_bytes()), value, "{text:?}");
        }
        for n in [0, -1, i64::MIN, i64::MAX, 42] {
            assert_eq!(format_integer(n, &mut [0; 20]), n.to_string().as_bytes());
        }
    }

    #[test]
    fn a_long_text_is_no_float() {
        assert_eq!(parse_float(&vec![b'1'; MAX_FLOAT_TEXT]), None);
    }
}
