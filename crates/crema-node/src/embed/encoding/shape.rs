//! A fingerprint of a type, from what its `Deserialize` asks for.
//!
//! `shape_of` deserializes the type from a source that writes down every request and answers with small values. Enums
//! need one pass for each variant.
//!
//! A type may check its values and refuse ours, for example a date. This ends the pass. So there are further passes, in
//! which structs begin with other fields.

use serde::de::value::{StrDeserializer, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};
use std::fmt;

/// Recursive types end here.
const MAX_DEPTH: usize = 12;
const MAX_REQUESTS: usize = 4096;
const MAX_PASSES: usize = 64;

/// Equal for equal types, also in other programs. A changed field, variant or number type changes it.
pub(super) fn shape_of<T: DeserializeOwned>() -> u32 {
    let mut shape = Shape::default();
    while shape.pass < shape.passes.min(MAX_PASSES) {
        if T::deserialize(&mut shape).is_err() {
            shape.passes = MAX_PASSES;
        }
        (shape.depth, shape.left, shape.structs) = (0, MAX_REQUESTS, 0);
        shape.pass += 1;
    }
    xxhash_rust::xxh3::xxh3_64(&shape.seen) as u32
}

#[derive(Debug)]
struct Shape {
    seen: Vec<u8>,
    depth: usize,
    /// How many more requests this pass answers.
    left: usize,
    /// Chooses the variant of each enum.
    pass: usize,
    passes: usize,
    /// Structs of this pass so far.
    structs: usize,
}

impl Default for Shape {
    fn default() -> Self {
        Shape { seen: Vec::new(), depth: 0, left: MAX_REQUESTS, pass: 0, passes: 1, structs: 0 }
    }
}

#[derive(Debug)]
struct End;

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the end of the shape")
    }
}
impl std::error::Error for End {}
impl serde::de::Error for End {
    fn custom<T: fmt::Display>(_: T) -> Self {
        End
    }
}

impl Shape {
    fn note(&mut self, what: &str) -> Result<(), End> {
        self.left = self.left.checked_sub(1).ok_or(End)?;
        self.seen.extend_from_slice(what.as_bytes());
        self.seen.push(0);
        Ok(())
    }

    fn names(&mut self, what: &str, names: &[&str]) -> Result<(), End> {
        self.note(what)?;
        names.iter().try_for_each(|name| self.note(name))
    }

    fn inside<R>(&mut self, visit: impl FnOnce(&mut Self) -> Result<R, End>) -> Result<R, End> {
        if self.depth >= MAX_DEPTH {
            return Err(End);
        }
        self.depth += 1;
        let result = visit(self);
        self.depth -= 1;
        result
    }

    fn list<'de, V: Visitor<'de>>(&mut self, left: usize, visitor: V) -> Result<V::Value, End> {
        self.inside(|shape| visitor.visit_seq(List { shape, left }))
    }
}

macro_rules! plain {
    ($($method:ident, $visit:ident, $value:expr;)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, End> {
            self.note(stringify!($method))?;
            visitor.$visit($value)
        })*
    };
}

impl<'de> Deserializer<'de> for &mut Shape {
    type Error = End;

    // Not 0 and not empty, because some types refuse that.
    plain! {
        deserialize_bool, visit_bool, false;
        deserialize_i8, visit_i8, 1;
        deserialize_i16, visit_i16, 1;
        deserialize_i32, visit_i32, 1;
        deserialize_i64, visit_i64, 1;
        deserialize_i128, visit_i128, 1;
        deserialize_u8, visit_u8, 1;
        deserialize_u16, visit_u16, 1;
        deserialize_u32, visit_u32, 1;
        deserialize_u64, visit_u64, 1;
        deserialize_u128, visit_u128, 1;
        deserialize_f32, visit_f32, 1.0;
        deserialize_f64, visit_f64, 1.0;
        deserialize_char, visit_char, 'a';
        deserialize_str, visit_str, "a";
        deserialize_string, visit_str, "a";
        deserialize_bytes, visit_bytes, &[0; 16];
        deserialize_byte_buf, visit_bytes, &[0; 16];
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, End> {
        self.note("unit")?;
        visitor.visit_unit()
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, End> {
        visitor.visit_unit()
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, End> {
        self.note("any")?;
        Err(End)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, _: V) -> Result<V::Value, End> {
        Err(End)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, End> {
        self.note("option")?;
        // The last level of a recursive type.
        if self.depth + 1 >= MAX_DEPTH { visitor.visit_none() } else { self.inside(|shape| visitor.visit_some(shape)) }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, End> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, End> {
        self.inside(|shape| visitor.visit_newtype_struct(shape))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, End> {
        self.note("seq")?;
        let items = usize::from(self.depth + 1 < MAX_DEPTH);
        self.list(items, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, End> {
        self.note(&format!("tuple {len}"))?;
        self.list(len, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, End> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, End> {
        self.note("map")?;
        let left = usize::from(self.depth + 1 < MAX_DEPTH);
        self.inside(|shape| visitor.visit_map(List { shape, left }))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, End> {
        self.names("struct", fields)?;
        self.structs += 1;
        // Different for each struct of a pass, so that all combinations of fields occur.
        let first = self.pass * (2 * self.structs - 1) % fields.len().max(1);
        self.inside(|shape| visitor.visit_map(Fields { shape, fields, first, next: 0 }))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, End> {
        self.names("enum", variants)?;
        self.passes = self.passes.max(variants.len());
        let index = self.pass % variants.len().max(1);
        self.inside(|shape| visitor.visit_enum(Variant { shape, index: index as u32 }))
    }

    /// As in postcard.
    fn is_human_readable(&self) -> bool {
        false
    }
}

struct List<'s> {
    shape: &'s mut Shape,
    left: usize,
}

impl<'de> SeqAccess<'de> for List<'_> {
    type Error = End;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, End> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        seed.deserialize(&mut *self.shape).map(Some)
    }
}

impl<'de> MapAccess<'de> for List<'_> {
    type Error = End;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, End> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, End> {
        seed.deserialize(&mut *self.shape)
    }
}

/// The fields of a struct, from one of them on.
struct Fields<'s> {
    shape: &'s mut Shape,
    fields: &'static [&'static str],
    first: usize,
    next: usize,
}

impl<'de> MapAccess<'de> for Fields<'_> {
    type Error = End;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, End> {
        if self.next == self.fields.len() {
            return Ok(None);
        }
        let name = self.fields[(self.first + self.next) % self.fields.len()];
        self.next += 1;
        self.shape.note(name)?;
        let name: StrDeserializer<'_, End> = name.into_deserializer();
        seed.deserialize(name).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, End> {
        seed.deserialize(&mut *self.shape)
    }
}

struct Variant<'s> {
    shape: &'s mut Shape,
    index: u32,
}

impl<'de, 's> EnumAccess<'de> for Variant<'s> {
    type Error = End;
    type Variant = &'s mut Shape;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self::Variant), End> {
        let index: U32Deserializer<End> = self.index.into_deserializer();
        Ok((seed.deserialize(index)?, self.shape))
    }
}

impl<'de> VariantAccess<'de> for &mut Shape {
    type Error = End;

    fn unit_variant(self) -> Result<(), End> {
        self.note("unit variant")
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, End> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, End> {
        self.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &'static [&'static str], visitor: V) -> Result<V::Value, End> {
        self.deserialize_struct("", fields, visitor)
    }
}

#[cfg(test)]
mod tests {
    use super::shape_of;
    use serde::Deserialize;
    use std::collections::{BTreeSet, HashMap};

    macro_rules! shapes {
        ($($item:item)*) => {{
            let mut shapes = Vec::new();
            $({
                #[allow(dead_code, reason = "only its shape matters")]
                #[derive(Deserialize)]
                $item
                shapes.push(shape_of::<T>());
            })*
            shapes
        }};
    }

    #[test]
    fn any_change_of_a_type_changes_its_shape() {
        let shapes = shapes! {
            struct T { a: u32, b: String }
            struct T { a: u64, b: String }
            struct T { b: u32, a: String }
            struct T { a: u32, b: Option<String> }
            struct T { a: u32, b: Vec<String> }
            struct T { a: u32, b: String, c: bool }
            struct T { a: u32, b: HashMap<String, u8> }
            struct T { a: u32, b: HashMap<String, u16> }
            struct T(u32, String);
            enum T { A, B(u8) }
            enum T { A, B(u16) }
            enum T { A, B { x: u8 } }
            enum T { A, C(u8) }
            struct T;
        };
        let different: BTreeSet<&u32> = shapes.iter().collect();
        assert_eq!(different.len(), shapes.len(), "{shapes:?}");
    }

    /// Refuses every value, as a date refuses most texts.
    struct Checked;

    impl<'de> Deserialize<'de> for Checked {
        fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            let text = String::deserialize(from)?;
            Err(serde::de::Error::custom(text))
        }
    }

    #[test]
    fn fields_behind_a_checked_one_count_too() {
        let shapes = shapes! {
            struct T { at: Checked, total: u32, more: Vec<(u8, u8)> }
            struct T { at: Checked, total: i32, more: Vec<(u8, u8)> }
            struct T { at: Checked, total: u32, more: Vec<(u8, u16)> }
        };
        assert!(shapes[0] != shapes[1] && shapes[0] != shapes[2], "{shapes:?}");
        #[derive(Deserialize)]
        #[allow(dead_code, reason = "only its shape matters")]
        struct Outer<I> {
            at: Checked,
            inner: I,
        }
        #[derive(Deserialize)]
        #[allow(dead_code, reason = "only its shape matters")]
        struct Old {
            at: Checked,
            total: u32,
        }
        #[derive(Deserialize)]
        #[allow(dead_code, reason = "only its shape matters")]
        struct New {
            at: Checked,
            total: i32,
        }
        assert_ne!(shape_of::<Outer<Old>>(), shape_of::<Outer<New>>());
    }

    #[test]
    fn equal_types_have_equal_shapes_and_recursion_ends() {
        let shapes = shapes! {
            struct T { a: u32, next: Option<Box<T>>, all: Vec<T> }
            struct T { a: u32, next: Option<Box<T>>, all: Vec<T> }
        };
        assert_eq!(shapes[0], shapes[1]);
        assert_ne!(shape_of::<std::num::NonZeroU8>(), shape_of::<std::num::NonZeroU16>());
    }
}
