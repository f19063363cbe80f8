//! Finds the fields of a stored value that a type does not know. serde skips them, so a write would lose them.
//!
//! A deserializer cannot see what serde skips inside `tag`, `untagged` and `flatten`. So this takes two steps:
//!
//! 1. It serializes the value again. A field that comes back is known.
//! 2. A known field can be missing, too, with `alias` or `skip_serializing_if`. So it reads the value once more, with a
//!    second copy of that field. A type refuses a duplicate only of a field that it knows.

use super::tagged::{self, Token, first_token};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Step 2 reads the whole value for each missing field. It gives up after so many bytes.
const MAX_PROBED_BYTES: usize = 64 << 20;
/// Also a very large value can have some missing fields.
const MIN_PROBED_FIELDS: usize = 16;

/// A form that has the names of fields.
#[derive(Clone, Copy, Debug)]
pub(super) enum Syntax {
    Json,
    Tagged,
}

/// An entry of a struct or a map.
struct Field<'a> {
    /// A hash of its name, and of the names around it. The items of a list have the same one.
    path: u64,
    name: Cow<'a, str>,
    /// Where the name is stored.
    place: Range<usize>,
}

impl Syntax {
    pub(super) fn read<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, String> {
        match self {
            Syntax::Json => serde_json::from_slice(bytes).map_err(|error| error.to_string()),
            Syntax::Tagged => tagged::from_bytes(bytes),
        }
    }

    /// Fails unless `T` knows all fields in `stored`, from which `value` was read.
    pub(super) fn check_known<T: Serialize + DeserializeOwned>(self, stored: &[u8], value: &T) -> Result<(), String> {
        let again = match self {
            Syntax::Json => serde_json::to_vec(value).map_err(|error| error.to_string())?,
            Syntax::Tagged => tagged::describe(value)?.bytes,
        };
        if again == stored {
            return Ok(());
        }
        let (fields, mut missing) = (self.fields(stored), BTreeMap::<u64, i64>::new());
        fields.iter().for_each(|field| *missing.entry(field.path).or_default() += 1);
        self.fields(&again).iter().for_each(|field| *missing.entry(field.path).or_default() -= 1);
        let most = (MAX_PROBED_BYTES / stored.len().max(1)).max(MIN_PROBED_FIELDS);
        for (probed, field) in fields.iter().filter(|field| missing[&field.path] > 0).enumerate() {
            if probed == most {
                return Err(format!("the type does not write back `{}`, and too many others to check", field.name));
            }
            if self.read::<T>(&self.with_duplicate(stored, field)).is_ok() {
                return Err(format!("the type has no field `{}`, which a write would lose", field.name));
            }
        }
        Ok(())
    }

    fn fields(self, bytes: &[u8]) -> Vec<Field<'_>> {
        match self {
            Syntax::Json => json_fields(bytes),
            Syntax::Tagged => tagged_fields(bytes),
        }
    }

    /// A map takes a key twice. So the copy holds `false`, which few maps take as a value.
    fn with_duplicate(self, stored: &[u8], field: &Field<'_>) -> Vec<u8> {
        let mut bytes = stored[..field.place.end].to_vec();
        match self {
            Syntax::Json => bytes.extend_from_slice(b":false,"),
            Syntax::Tagged => crema_core::wire::put(&mut bytes, &Token::Bool(false)),
        }
        bytes.extend_from_slice(&stored[field.place.start..]);
        bytes
    }
}

fn json_fields(text: &[u8]) -> Vec<Field<'_>> {
    let (mut fields, mut open, mut path, mut at) = (Vec::new(), Vec::<u64>::new(), 0, 0);
    while let Some(byte) = text.get(at) {
        let start = at;
        at += 1;
        match byte {
            b'{' | b'[' => open.push(path),
            b'}' | b']' => path = open.pop().unwrap_or_default(),
            b'"' => {
                let mut strings = serde_json::Deserializer::from_slice(&text[start..]).into_iter::<IgnoredAny>();
                let Some(Ok(_)) = strings.next() else { break };
                at = start + strings.byte_offset();
                if text[at..].trim_ascii_start().starts_with(b":") {
                    // Other programs escape other characters.
                    let name = serde_json::from_slice::<String>(&text[start..at]).unwrap_or_default();
                    path = xxh3_64_with_seed(name.as_bytes(), open.last().copied().unwrap_or_default());
                    fields.push(Field { path, name: name.into(), place: start..at });
                }
            }
            _ => {}
        }
    }
    fields
}

fn tagged_fields(bytes: &[u8]) -> Vec<Field<'_>> {
    /// A token without its `End`.
    struct Open {
        path: u64,
        is_map: bool,
        items: usize,
    }
    let (mut fields, mut open, mut path, mut at) = (Vec::new(), Vec::<Open>::new(), 0, 0);
    while let Ok((token, rest)) = first_token(&bytes[at..]) {
        let place = at..bytes.len() - rest.len();
        at = place.end;
        if matches!(token, Token::End) {
            path = open.pop().map_or(0, |closed| closed.path);
            continue;
        }
        if let Some(around) = open.last_mut() {
            let is_key = around.is_map && around.items.is_multiple_of(2);
            around.items += 1;
            if is_key && let Token::Text(name) = token {
                path = xxh3_64_with_seed(name.as_bytes(), around.path);
                fields.push(Field { path, name: name.into(), place });
            } else if is_key {
                path = around.path;
            }
        }
        if matches!(token, Token::Some | Token::List | Token::Map) {
            open.push(Open { path, is_map: matches!(token, Token::Map), items: 0 });
        }
    }
    fields
}
