//! How values of Rust types become bytes. A value is stored only in a form from which it has been read back unchanged.
//!
//! | Form | Bytes | Used |
//! |---|---|---|
//! | compact | the shape plus the version, then postcard | if possible. All releases read it. |
//! | tagged | the same number with all bits inverted, then [`tagged`] | for types that must see what the bytes contain |
//! | JSON | the text, then [`json_version`] | if the program asks for it |
//! | evolving | [`EVOLVING`], the version, then [`tagged`] | if the program asks for it. It has no shape. |
//!
//! Each handle reads all forms but JSON, so that programs can change their form during a deploy.

use fields::Syntax;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::borrow::Cow;

mod fields;
mod shape;
mod tagged;
#[cfg(test)]
mod tests;

/// A `HashSet` of two items in one text has the other order by chance. So a difference counts only if it repeats so often.
const READS: u32 = 32;

/// No JSON and no UTF-8 begins like this.
const EVOLVING: [u8; 4] = *b"\xffevo";

/// Reads a stored value of one type, and returns it as tokens.
type Describe = fn(Encoding, &[u8]) -> Option<Vec<u8>>;

/// The form of one type's values.
#[derive(Clone, Copy, Debug)]
pub(super) struct Encoding {
    shape: u32,
    pub(super) version: u32,
    pub(super) is_json: bool,
    pub(super) is_evolving: bool,
    /// The shape of an earlier type, and the way to read its values.
    earlier: Option<(u32, Describe)>,
}

impl Encoding {
    pub(super) fn of<T: DeserializeOwned>() -> Encoding {
        Encoding { shape: shape::shape_of::<T>(), version: 0, is_json: false, is_evolving: false, earlier: None }
    }

    pub(super) fn evolving_from<Old: Serialize + DeserializeOwned>(self) -> Encoding {
        let describe: Describe =
            |old, bytes| Some(tagged::describe(&old.of_same_shape::<Old>(bytes)?.value).ok()?.bytes);
        Encoding { is_evolving: true, earlier: Some((shape::shape_of::<Old>(), describe)), ..self }
    }

    fn head(self) -> u32 {
        self.shape.wrapping_add(self.version)
    }

    fn evolving_head(self) -> Vec<u8> {
        [EVOLVING, self.version.to_le_bytes()].concat()
    }

    pub(super) fn encode<T: Serialize + DeserializeOwned>(self, value: &T) -> Result<Vec<u8>, String> {
        if self.is_json {
            return Ok([to_json::<T>(value)?, json_version(self.version)].concat());
        }
        let described = tagged::describe(value)?;
        // After a skipped field, postcard reads the rest as anything, also as a tree that overflows the stack.
        if !self.is_evolving
            && !described.has_skipped
            && let Ok(compact) = postcard::to_extend(value, self.head().to_le_bytes().to_vec())
            && read_back::<T>(&described.bytes, || self.compact(&compact).ok_or_else(String::new)).is_ok()
        {
            return Ok(compact);
        }
        read_back::<T>(&described.bytes, || tagged::from_bytes(&described.bytes))?;
        let head = if self.is_evolving { self.evolving_head() } else { (!self.head()).to_le_bytes().to_vec() };
        Ok([head, described.bytes].concat())
    }

    /// `None` for a value that [`Encoding::read`] refuses.
    pub(super) fn decode<T: Serialize + DeserializeOwned>(self, bytes: &[u8]) -> Option<T> {
        self.read(bytes).ok().map(|read| read.value)
    }

    /// The error says why these bytes are no `T`.
    pub(super) fn read<T: Serialize + DeserializeOwned>(self, bytes: &[u8]) -> Result<Read<'_, T>, String> {
        let mut json_error = None;
        if self.is_json && version_of_json(bytes) == self.version {
            match Read::of(Syntax::Json, bytes.into()) {
                Ok(read) => return Ok(read),
                Err(error) => json_error = Some(error),
            }
        }
        if let Some(read) = self.of_same_shape(bytes) {
            return Ok(read);
        }
        if let Some(described) = bytes.strip_prefix(&self.evolving_head()[..]) {
            return Read::of(Syntax::Tagged, described.into());
        }
        if let Some(described) = self.earlier.and_then(|(shape, describe)| describe(Encoding { shape, ..self }, bytes))
        {
            return Read::of(Syntax::Tagged, described.into());
        }
        Err(json_error.unwrap_or_else(|| "it has another type or version, or another client wrote it".to_owned()))
    }

    /// Reads the compact and the tagged form.
    fn of_same_shape<T: Serialize + DeserializeOwned>(self, bytes: &[u8]) -> Option<Read<'_, T>> {
        let Some(described) = bytes.strip_prefix(&(!self.head()).to_le_bytes()) else {
            return self.compact(bytes).map(|value| Read { value, source: None });
        };
        // The shape cannot look into `tag`, `untagged` and `flatten`. So a changed type shows only here.
        let value = read_back(described, || tagged::from_bytes(described)).ok()?;
        Some(Read { value, source: Some((Syntax::Tagged, described.into())) })
    }

    fn compact<T: DeserializeOwned>(self, bytes: &[u8]) -> Option<T> {
        let (value, rest) = postcard::take_from_bytes(bytes.strip_prefix(&self.head().to_le_bytes())?).ok()?;
        rest.is_empty().then_some(value)
    }
}

/// A value, and what it was read from.
pub(super) struct Read<'a, T> {
    pub(super) value: T,
    /// `None` for the compact form, of which a type can skip nothing.
    source: Option<(Syntax, Cow<'a, [u8]>)>,
}

impl<'a, T: Serialize + DeserializeOwned> Read<'a, T> {
    fn of(syntax: Syntax, bytes: Cow<'a, [u8]>) -> Result<Self, String> {
        let value = syntax.read(&bytes)?;
        Ok(Read { value, source: Some((syntax, bytes)) })
    }

    /// Fails if the stored value has a field that `T` does not know.
    pub(super) fn check_known(&self) -> Result<(), String> {
        self.source.as_ref().map_or(Ok(()), |(syntax, bytes)| syntax.check_known(bytes, &self.value))
    }
}

/// Like [`Read::check_known`], for a `value` that was read from `text`.
pub(super) fn check_known_in_json<T: Serialize + DeserializeOwned>(text: &[u8], value: &T) -> Result<(), String> {
    Syntax::Json.check_known(text, value)
}

/// `value` is a `T`, or its borrowed form.
pub(super) fn to_json<T: Serialize + DeserializeOwned>(value: &(impl Serialize + ?Sized)) -> Result<Vec<u8>, String> {
    let text = serde_json::to_vec(value).map_err(|error| error.to_string())?;
    let described = tagged::describe(value)?.bytes;
    read_back::<T>(&described, || serde_json::from_slice(&text).map_err(|error| error.to_string()))
        .map_err(|why| format!("{why}. JSON has no NaN, no infinity and no Some(None)"))?;
    match tagged::from_bytes::<T>(&described) {
        Err(why) if why == tagged::SHORT_TUPLE => Err(why),
        _ => Ok(text),
    }
}

/// Returns the result of `read` if it is the described value. Types need not have `PartialEq`, so this compares what they
/// serialize.
fn read_back<T: Serialize>(described: &[u8], read: impl Fn() -> Result<T, String>) -> Result<T, String> {
    let mut first = None;
    for _ in 0..READS {
        let back = read().map_err(|why| format!("its Deserialize refuses what its Serialize writes ({why})"))?;
        let again = tagged::describe(&back)?.bytes;
        // Some types never serialize alike, for example with a random nonce. Then nothing can be compared.
        if tagged::are_equal(described, &again)
            || first.as_deref().is_some_and(|first| !tagged::are_equal(first, &again))
        {
            return Ok(back);
        }
        first.get_or_insert(again);
    }
    Err("it would be read back as another value".to_owned())
}

/// A last line with a space or a tab for each bit, so that each reader of JSON can read the value. Version 0 has none.
fn json_version(version: u32) -> Vec<u8> {
    let bits = (0..u32::BITS).rev().map(|bit| if version >> bit & 1 == 1 { b'\t' } else { b' ' });
    if version == 0 { Vec::new() } else { [b'\n'].into_iter().chain(bits).collect() }
}

fn version_of_json(text: &[u8]) -> u32 {
    match text.last_chunk::<33>() {
        Some([b'\n', bits @ ..]) if bits.iter().all(|bit| matches!(bit, b' ' | b'\t')) => {
            bits.iter().fold(0, |version, bit| version << 1 | u32::from(*bit == b'\t'))
        }
        _ => 0,
    }
}
