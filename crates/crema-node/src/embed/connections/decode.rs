//! Converts a reply in RESP2 into any type that works with serde.

use super::errors::error_of;
use crate::error::{CacheError, Result};
use bytes::Bytes;
use crema_core::resp::read::{self, Item};
use serde::de::value::SeqDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, IgnoredAny, IntoDeserializer, Visitor};
use std::fmt::Display;

/// Scripts nest their replies up to 200 times.
const MAX_DEPTH: usize = 256;

pub(crate) fn decode<T: DeserializeOwned>(reply: &[u8]) -> Result<T> {
    T::deserialize(&mut Reader { rest: reply, left: 1, depth: 0 }).map_err(|failure| match failure {
        Failure::Reply(text) => error_of(&text),
        Failure::Type(reason) => CacheError::Unreadable { bytes: Bytes::copy_from_slice(reply), reason },
    })
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    /// An error reply, where the type has no `Result`.
    #[error("{0}")]
    Reply(String),
    #[error("{0}")]
    Type(String),
}

impl de::Error for Failure {
    fn custom<T: Display>(reason: T) -> Failure {
        Failure::Type(reason.to_string())
    }
}

type Read<T> = std::result::Result<T, Failure>;

struct Reader<'de> {
    rest: &'de [u8],
    /// Elements of the present array.
    left: usize,
    depth: usize,
}

impl<'de> Reader<'de> {
    fn peek(&self) -> Read<Item<'de>> {
        let item = read::first(self.rest).filter(|_| self.left > 0);
        item.ok_or_else(|| de::Error::custom("the reply has too few elements"))
    }

    fn take(&mut self) -> Read<Item<'de>> {
        let item = self.peek()?;
        read::take(&mut self.rest);
        self.left -= 1;
        if let Item::Error(text) = item { Err(Failure::Reply(String::from_utf8_lossy(text).into())) } else { Ok(item) }
    }

    /// The type must take all elements of the array whose head was read.
    fn inside<T>(&mut self, len: usize, visit: impl FnOnce(Elements<'_, 'de>) -> Read<T>) -> Read<T> {
        if self.depth == MAX_DEPTH {
            return Err(de::Error::custom("the reply is nested too deeply"));
        }
        let mut inner = Reader { rest: self.rest, left: len, depth: self.depth + 1 };
        let value = visit(Elements(&mut inner))?;
        self.rest = inner.rest;
        if inner.left == 0 { Ok(value) } else { Err(de::Error::custom(format!("the reply has {len} elements"))) }
    }

    /// Redis sends many numbers as text.
    fn number<V: Visitor<'de>>(&mut self, visitor: V) -> Read<V::Value> {
        let Item::Bulk(text) = self.peek()? else { return self.deserialize_any(visitor) };
        self.take()?;
        let text = String::from_utf8_lossy(text);
        match (text.parse(), text.parse(), text.parse()) {
            (Ok(signed), ..) => visitor.visit_i64(signed),
            (_, Ok(unsigned), _) => visitor.visit_u64(unsigned),
            (.., Ok(float)) => visitor.visit_f64(float),
            _ => visitor.visit_str(&text),
        }
    }
}

macro_rules! forward {
    ($to:ident: $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Read<V::Value> {
            self.$to(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Reader<'de> {
    type Error = Failure;

    forward!(number: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_f32 deserialize_f64);
    forward!(number: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_i128 deserialize_u128);
    forward!(deserialize_str: deserialize_string deserialize_char deserialize_identifier);
    forward!(deserialize_str: deserialize_bytes deserialize_byte_buf);
    forward!(deserialize_any: deserialize_ignored_any);

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Read<V::Value> {
        match self.take()? {
            Item::Int(number) => visitor.visit_i64(number),
            Item::Simple(bytes) | Item::Bulk(bytes) => match str::from_utf8(bytes) {
                Ok(text) => visitor.visit_borrowed_str(text),
                Err(_) => visitor.visit_borrowed_bytes(bytes),
            },
            Item::Array(len) => self.inside(len, |elements| visitor.visit_seq(elements)),
            _ => visitor.visit_unit(),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Read<V::Value> {
        match self.peek()? {
            Item::Int(number) => self.take().and_then(|_| visitor.visit_string(number.to_string())),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Read<V::Value> {
        let value = match self.peek()? {
            Item::Missing | Item::Int(0) | Item::Bulk(b"0" | b"false") => false,
            Item::Simple(b"OK") | Item::Int(1) | Item::Bulk(b"1" | b"true") => true,
            _ => return self.deserialize_any(visitor),
        };
        self.take().and_then(|_| visitor.visit_bool(value))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Read<V::Value> {
        if self.peek()? == Item::Missing {
            self.take().and_then(|_| visitor.visit_none())
        } else {
            visitor.visit_some(self)
        }
    }

    /// Takes any reply without an error.
    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Read<V::Value> {
        self.deserialize_any(IgnoredAny).and_then(|_| visitor.visit_unit())
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Read<V::Value> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Read<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Read<V::Value> {
        let Item::Bulk(bytes) = self.peek()? else { return self.deserialize_any(visitor) };
        // For `Vec<u8>`.
        self.take().and_then(|_| SeqDeserializer::new(bytes.iter().copied()).deserialize_any(visitor))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Read<V::Value> {
        match self.peek()? {
            Item::Array(_) | Item::Missing => self.deserialize_any(visitor),
            // Members alternate with their scores in one array.
            _ => visitor.visit_seq(Elements(self)),
        }
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, len: usize, visitor: V) -> Read<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Read<V::Value> {
        let Item::Array(len) = self.peek()? else { return self.deserialize_any(visitor) };
        self.take().and_then(|_| self.inside(len, |elements| visitor.visit_map(elements)))
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Read<V::Value> {
        self.deserialize_map(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, name: &str, variants: &[&str], visitor: V) -> Read<V::Value> {
        if (name, variants) == ("Result", &["Ok", "Err"][..]) {
            return visitor.visit_enum(Outcome(self));
        }
        visitor.visit_enum(<String as de::Deserialize>::deserialize(self)?.into_deserializer())
    }
}

/// The rest of an array. As a map, names alternate with values.
struct Elements<'a, 'de>(&'a mut Reader<'de>);

impl<'de> de::SeqAccess<'de> for Elements<'_, 'de> {
    type Error = Failure;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Read<Option<S::Value>> {
        (self.0.left > 0).then(|| seed.deserialize(&mut *self.0)).transpose()
    }
}

impl<'de> de::MapAccess<'de> for Elements<'_, 'de> {
    type Error = Failure;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Read<Option<S::Value>> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Read<S::Value> {
        seed.deserialize(&mut *self.0)
    }
}

/// The next reply as a `Result`.
struct Outcome<'a, 'de>(&'a mut Reader<'de>);

impl<'de> de::EnumAccess<'de> for Outcome<'_, 'de> {
    type Error = Failure;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Read<(S::Value, Self)> {
        let name = if matches!(self.0.peek()?, Item::Error(_)) { "Err" } else { "Ok" };
        Ok((seed.deserialize(IntoDeserializer::<Failure>::into_deserializer(name))?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Outcome<'_, 'de> {
    type Error = Failure;

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Read<S::Value> {
        match self.0.peek()? {
            Item::Error(_) => {
                let text = self.0.take().err().map(|error| error.to_string()).unwrap_or_default();
                seed.deserialize(text.into_deserializer())
            }
            _ => seed.deserialize(self.0),
        }
    }

    fn unit_variant(self) -> Read<()> {
        <() as de::Deserialize>::deserialize(self.0)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Read<V::Value> {
        self.0.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Read<V::Value> {
        self.0.deserialize_map(visitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    const PAIRS: &[u8] = b"*4\r\n$4\r\nlow_\r\n$3\r\n1.5\r\n$4\r\nhigh\r\n$3\r\ninf\r\n";

    #[test]
    fn one_reply_fits_several_types() {
        #[derive(Debug, PartialEq, serde::Deserialize)]
        struct Range {
            high: f64,
            step: Option<u8>,
        }
        let wanted = [("low_".to_owned(), 1.5), ("high".to_owned(), f64::INFINITY)];
        assert_eq!(decode(PAIRS), Ok(wanted.to_vec()));
        assert_eq!(decode(PAIRS), Ok(BTreeMap::from(wanted)));
        assert_eq!(decode(PAIRS), Ok(Range { high: f64::INFINITY, step: None }));
        assert_eq!(decode(PAIRS), Ok(serde_json::json!(["low_", "1.5", "high", "inf"])));
        assert_eq!(decode(PAIRS), Ok(()));
        let mixed = b"*5\r\n:7\r\n$-1\r\n+OK\r\n$1\r\n\xff\r\n$1\r\n\xff\r\n";
        assert_eq!(decode(mixed), Ok(("7".to_owned(), None::<u8>, true, vec![255u8], Bytes::from(vec![255]))));
    }

    #[test]
    fn a_reply_that_does_not_fit_keeps_its_bytes() {
        let is_unreadable = |error| matches!(error, Some(CacheError::Unreadable { bytes, .. }) if bytes == PAIRS);
        assert!(is_unreadable(decode::<(String, f64)>(PAIRS).err()), "elements are left");
        assert!(is_unreadable(decode::<Vec<(String, f64, String)>>(PAIRS).err()), "elements are missing");
        assert!(is_unreadable(decode::<Vec<(String, i64)>>(PAIRS).err()));
        assert!(decode::<u8>(b":256\r\n").is_err() && decode::<i64>(b"$-1\r\n").is_err());
        assert!(decode::<()>("*1\r\n".repeat(100_000).as_bytes()).is_err());
    }

    #[test]
    fn an_error_fails_all_unless_its_type_is_a_result() {
        let reply = b"*2\r\n:1\r\n-UNKNOWN outcome unknown\r\n";
        assert_eq!(decode::<()>(reply), Err(CacheError::OutcomeUnknown));
        assert_eq!(decode::<Vec<Result<u8>>>(reply), Ok(vec![Ok(1), Err(CacheError::OutcomeUnknown)]));
    }
}
