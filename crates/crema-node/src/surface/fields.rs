//! Lists the JSON fields of a type.
//!
//! A real response hides the fields inside empty lists and nulls. So [`Probe`] builds a value in which each list has
//! an element and no field is null, and records what the type asks for.

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Error as _, IntoDeserializer, Visitor};
use serde::{Deserializer, Serialize};
use serde_json::Value;
use std::cell::RefCell;

/// JSON pointers, each with what it can contain.
type Fields = Vec<(String, String)>;

/// The fields that `T` reads.
pub(super) fn accepted<T: DeserializeOwned>() -> Vec<String> {
    lines(probe::<T>().1)
}

/// The fields that `T` writes. Panics if `response` is not a `T`.
pub(super) fn returned<T: DeserializeOwned + Serialize>(response: &str) -> Vec<String> {
    let typed: T = serde_json::from_str(response).expect(response);
    assert_eq!(
        serde_json::json!(typed),
        serde_json::from_str::<Value>(response).unwrap(),
        "the route has another type"
    );
    let (full, mut fields) = probe::<T>();
    let written = serde_json::json!(full);
    fields.retain(|(pointer, _)| written.pointer(pointer).is_some());
    lines(fields)
}

fn lines(fields: Fields) -> Vec<String> {
    fields.iter().map(|(pointer, kind)| format!("{}: {kind}", pointer.replace("/0", "[]").replace('/', "."))).collect()
}

fn probe<T: DeserializeOwned>() -> (T, Fields) {
    let fields = RefCell::default();
    let full = T::deserialize(Probe { pointer: String::new(), nullable: false, fields: &fields }).unwrap();
    (full, fields.take())
}

struct Probe<'a> {
    pointer: String,
    nullable: bool,
    fields: &'a RefCell<Fields>,
}

impl Probe<'_> {
    fn record(&self, kind: &str) {
        let null = if self.nullable { " or null" } else { "" };
        self.fields.borrow_mut().push((self.pointer.clone(), format!("{kind}{null}")));
    }

    fn inside(&self, name: &str) -> Self {
        Probe { pointer: format!("{}/{name}", self.pointer), nullable: false, fields: self.fields }
    }
}

impl IntoDeserializer<'_> for Probe<'_> {
    type Deserializer = Self;
    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! scalars {
    ($kind:literal, $value:expr, $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.record($kind);
            $value.into_deserializer().deserialize_any(visitor)
        }
    )*};
}

type Names = &'static [&'static str];

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    scalars!("boolean", true, deserialize_bool);
    scalars!("integer", 1u8, deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64);
    scalars!("integer", 1i8, deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64);
    scalars!("number", 1f32, deserialize_f32 deserialize_f64);
    scalars!("string", "a", deserialize_char deserialize_str deserialize_string);

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(Probe { nullable: true, ..self })
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.record("list");
        visitor.visit_seq(SeqDeserializer::new(std::iter::once(self.inside("0"))))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.record("list");
        visitor.visit_seq(SeqDeserializer::new((0..len).map(|_| self.inside("0"))))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_struct("", &["*"], visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, names: Names, visitor: V) -> Result<V::Value, Error> {
        self.record("object");
        visitor.visit_map(MapDeserializer::new(names.iter().map(|name| (*name, self.inside(name)))))
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, names: Names, visitor: V) -> Result<V::Value, Error> {
        names.iter().for_each(|name| self.record(&format!("{name:?}")));
        visitor.visit_enum(names[0].into_deserializer())
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom(format!("Probe does not know the type of {}: add it", self.pointer)))
    }

    serde::forward_to_deserialize_any! {
        bytes byte_buf unit unit_struct newtype_struct tuple_struct identifier ignored_any
    }
}
