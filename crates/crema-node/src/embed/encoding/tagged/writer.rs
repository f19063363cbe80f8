//! Writes a value as tokens.

use super::Token;
use serde::de::value::Error;
use serde::ser::{self, Serialize, Serializer};

type Done = Result<(), Error>;

#[derive(Default)]
pub(in crate::embed::encoding) struct Writer {
    pub(in crate::embed::encoding) bytes: Vec<u8>,
    /// Whether a struct has left out a field.
    pub(in crate::embed::encoding) has_skipped: bool,
}

/// A list or a map that is being written.
pub(in crate::embed::encoding) struct Items<'w> {
    writer: &'w mut Writer,
    /// The content of a variant also closes the map around it.
    ends: usize,
}

impl Writer {
    fn put(&mut self, token: Token<'_>) -> Done {
        crema_core::wire::put(&mut self.bytes, &token);
        Ok(())
    }

    fn open(&mut self, variant: Option<&str>, token: Token<'_>) -> Result<Items<'_>, Error> {
        if let Some(name) = variant {
            self.put(Token::Map)?;
            self.put(Token::Text(name))?;
        }
        self.put(token)?;
        Ok(Items { writer: self, ends: 1 + usize::from(variant.is_some()) })
    }
}

impl Items<'_> {
    fn add(&mut self, item: &(impl Serialize + ?Sized)) -> Done {
        item.serialize(&mut *self.writer)
    }

    fn close(self) -> Done {
        (0..self.ends).try_for_each(|_| self.writer.put(Token::End))
    }
}

macro_rules! plain {
    ($($method:ident($type:ty) => $token:ident,)*) => {
        $(fn $method(self, value: $type) -> Done {
            self.put(Token::$token(value))
        })*
    };
}

impl<'w> Serializer for &'w mut Writer {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Items<'w>;
    type SerializeTuple = Items<'w>;
    type SerializeTupleStruct = Items<'w>;
    type SerializeTupleVariant = Items<'w>;
    type SerializeMap = Items<'w>;
    type SerializeStruct = Items<'w>;
    type SerializeStructVariant = Items<'w>;

    plain! {
        serialize_bool(bool) => Bool,
        serialize_i8(i8) => I8,
        serialize_i16(i16) => I16,
        serialize_i32(i32) => I32,
        serialize_i64(i64) => I64,
        serialize_i128(i128) => I128,
        serialize_u8(u8) => U8,
        serialize_u16(u16) => U16,
        serialize_u32(u32) => U32,
        serialize_u64(u64) => U64,
        serialize_u128(u128) => U128,
        serialize_f32(f32) => F32,
        serialize_f64(f64) => F64,
        serialize_char(char) => Char,
        serialize_str(&str) => Text,
        serialize_bytes(&[u8]) => Bytes,
    }

    fn serialize_none(self) -> Done {
        self.put(Token::None)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Done {
        let mut items = self.open(None, Token::Some)?;
        items.add(value)?;
        items.close()
    }

    fn serialize_unit(self) -> Done {
        self.put(Token::Unit)
    }

    fn serialize_unit_struct(self, _: &str) -> Done {
        self.put(Token::Unit)
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Done {
        self.put(Token::Text(variant))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Done {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(self, _: &str, _: u32, variant: &str, value: &T) -> Done {
        self.collect_map([(variant, value)])
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Items<'w>, Error> {
        self.open(None, Token::List)
    }

    fn serialize_tuple(self, _: usize) -> Result<Items<'w>, Error> {
        self.open(None, Token::List)
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Items<'w>, Error> {
        self.open(None, Token::List)
    }

    fn serialize_tuple_variant(self, _: &str, _: u32, variant: &str, _: usize) -> Result<Items<'w>, Error> {
        self.open(Some(variant), Token::List)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Items<'w>, Error> {
        self.open(None, Token::Map)
    }

    fn serialize_struct(self, _: &str, _: usize) -> Result<Items<'w>, Error> {
        self.open(None, Token::Map)
    }

    fn serialize_struct_variant(self, _: &str, _: u32, variant: &str, _: usize) -> Result<Items<'w>, Error> {
        self.open(Some(variant), Token::Map)
    }
}

macro_rules! unnamed_items {
    ($($kind:ident { $($method:ident)* })*) => {
        $(impl ser::$kind for Items<'_> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, item: &T) -> Done {
                self.add(item)
            })*

            fn end(self) -> Done {
                self.close()
            }
        })*
    };
}

unnamed_items! {
    SerializeSeq { serialize_element }
    SerializeTuple { serialize_element }
    SerializeTupleStruct { serialize_field }
    SerializeTupleVariant { serialize_field }
    SerializeMap { serialize_key serialize_value }
}

macro_rules! named_items {
    ($($kind:ident)*) => {
        $(impl ser::$kind for Items<'_> {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, item: &T) -> Done {
                self.add(name)?;
                self.add(item)
            }

            fn skip_field(&mut self, _: &'static str) -> Done {
                self.writer.has_skipped = true;
                Ok(())
            }

            fn end(self) -> Done {
                self.close()
            }
        })*
    };
}

named_items! { SerializeStruct SerializeStructVariant }
