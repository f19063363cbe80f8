//! How values of Rust types become bytes. A value is stored only in a form from which it has been read back unchanged.
//!
//! | Form | Bytes | Used |
//! |---|---|---|
//! | compact | the shape plus the version, then postcard | if possible. All releases read it. |
//! | tagged | the same number with all bits inverted, then [`tagged`] | for types that must see what the bytes contain |
//! | JSON | the text, then [`json_version`] | if the program asks for it |

use serde::Serialize;
use serde::de::DeserializeOwned;

mod shape;
mod tagged;
#[cfg(test)]
mod tests;

/// The form of one type's values.
#[derive(Clone, Copy, Debug)]
pub(super) struct Encoding {
    shape: u32,
    pub(super) version: u32,
    pub(super) is_json: bool,
}

impl Encoding {
    pub(super) fn of<T: DeserializeOwned>() -> Encoding {
        Encoding { shape: shape::shape_of::<T>(), version: 0, is_json: false }
    }

    fn head(self) -> u32 {
        self.shape.wrapping_add(self.version)
    }

    pub(super) fn encode<T: Serialize + DeserializeOwned>(self, value: &T) -> Result<Vec<u8>, String> {
        if self.is_json {
            return Ok([to_json::<T>(value)?, json_version(self.version)].concat());
        }
        let described = tagged::to_bytes(value)?;
        if let Ok(compact) = postcard::to_extend(value, self.head().to_le_bytes().to_vec())
            && expect_same(&described, self.decode::<T>(&compact).ok_or_else(String::new)).is_ok()
        {
            return Ok(compact);
        }
        expect_same(&described, tagged::from_bytes::<T>(&described))?;
        Ok([&(!self.head()).to_le_bytes(), &described[..]].concat())
    }

    /// `None` for a value of another type or version.
    pub(super) fn decode<T: DeserializeOwned>(self, bytes: &[u8]) -> Option<T> {
        let compact = || {
            let (value, rest) = postcard::take_from_bytes(bytes.strip_prefix(&self.head().to_le_bytes())?).ok()?;
            rest.is_empty().then_some(value)
        };
        if !self.is_json {
            return compact().or_else(|| tagged::from_bytes(bytes.strip_prefix(&(!self.head()).to_le_bytes())?).ok());
        }
        let json = || serde_json::from_slice(bytes).ok().filter(|_| version_of_json(bytes) == self.version);
        // Earlier releases have written the compact form after `json().with_version(…)`.
        json().or_else(compact)
    }
}

/// `value` is a `T`, or its borrowed form.
pub(super) fn to_json<T: Serialize + DeserializeOwned>(value: &(impl Serialize + ?Sized)) -> Result<Vec<u8>, String> {
    let text = serde_json::to_vec(value).map_err(|error| error.to_string())?;
    let back = serde_json::from_slice::<T>(&text).map_err(|error| error.to_string());
    expect_same(&tagged::to_bytes(value)?, back)
        .map_err(|why| format!("{why}. JSON has no NaN, no infinity and no Some(None)"))?;
    Ok(text)
}

/// Types need not have `PartialEq`, so this compares what they serialize.
fn expect_same<T: Serialize>(described: &[u8], back: Result<T, String>) -> Result<(), String> {
    let back = back.map_err(|why| format!("its Deserialize refuses what its Serialize writes ({why})"))?;
    match tagged::are_equal(described, &tagged::to_bytes(&back)?) {
        true => Ok(()),
        false => Err("it would be read back as another value".to_owned()),
    }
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
