//! A self-describing form of serde's data model: a sequence of [`Token`]s, each in postcard.
//!
//! JSON and CBOR cannot tell `Some(None)` from `None`, and JSON has no NaN and only texts as keys. Binary formats write
//! addresses and ids in a form that serde refuses inside `tag`, `untagged` and `flatten`. This form has none of these gaps.
//!
//! As in JSON, a struct is a map. A variant is its name, or a map from its name to its content.

use serde::de::value::Error;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Serialize};
use writer::Writer;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

mod reader;
mod writer;

pub(super) const SHORT_TUPLE: &str = "a tuple has skipped a field, so the places of the others are unknown";

/// The position is the stored code. Only append.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Token<'a> {
    /// Closes the last `Some`, `List` or `Map`.
    End,
    Some,
    List,
    Map,
    None,
    Unit,
    Bool(bool),
    I8(i8),
    I16(i16),
    I32(i32),
    I64(i64),
    I128(i128),
    U8(u8),
    U16(u16),
    U32(u32),
    U64(u64),
    U128(u128),
    F32(f32),
    F64(f64),
    Char(char),
    Text(&'a str),
    Bytes(&'a [u8]),
}

pub(super) fn first_token(bytes: &[u8]) -> Result<(Token<'_>, &[u8]), Error> {
    postcard::take_from_bytes(bytes).map_err(Error::custom)
}

pub(super) fn describe(value: &(impl Serialize + ?Sized)) -> Result<Writer, String> {
    let mut writer = Writer::default();
    value.serialize(&mut writer).map_err(|error| error.to_string())?;
    Ok(writer)
}

pub(super) fn from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let mut reader = reader::Reader::new(bytes);
    let value = T::deserialize(&mut reader).map_err(|error| error.to_string())?;
    reader.is_at_end().then_some(value).ok_or_else(|| "bytes are left".to_owned())
}

/// Whether two values are equal but for the order of items, because each `HashMap` and `HashSet` has its own. Bytes equal
/// a list of their numbers.
pub(super) fn are_equal(one: &[u8], other: &[u8]) -> bool {
    one == other || hash(one).is_some_and(|own| hash(other) == Some(own))
}

fn hash(mut bytes: &[u8]) -> Option<u64> {
    /// A token without its `End`.
    struct Open {
        sum: u64,
        is_map: bool,
        key: Option<u64>,
    }
    let mut open = Vec::new();
    loop {
        let (token, rest) = first_token(bytes).ok()?;
        let own = xxh3_64(&bytes[..bytes.len() - rest.len()]);
        bytes = rest;
        let item = match token {
            Token::Some | Token::List | Token::Map => {
                open.push(Open { sum: own, is_map: matches!(token, Token::Map), key: None });
                continue;
            }
            Token::End => xxh3_64(&open.pop()?.sum.to_le_bytes()),
            Token::Bytes(numbers) => hash(&describe(numbers).ok()?.bytes)?,
            _ => own,
        };
        let Some(around) = open.last_mut() else { return Some(item) };
        match around.key.take() {
            None if around.is_map => around.key = Some(item),
            key => around.sum = around.sum.wrapping_add(xxh3_64_with_seed(&item.to_le_bytes(), key.unwrap_or(0))),
        }
    }
}
