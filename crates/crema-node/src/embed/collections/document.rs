//! JSON documents.

use super::*;
use crate::embed::encoding::{check_known_in_json, to_json};
use crate::operations::values::unexpected;
use crema_core::{OpError, Reply};
use std::io;

/// A value for a [`Document`]: any [`Element`], a slice of them, or a `str`. You can implement it for a type that borrows.
pub trait ToJson: Serialize {
    /// The type that reads it back. A write fails if that would give another value, as for NaN.
    type Owned: Element;
}

impl<T: Element> ToJson for T {
    type Owned = T;
}

impl<T: Element> ToJson for [T] {
    type Owned = Vec<T>;
}

impl ToJson for str {
    type Owned = String;
}

pub(in crate::embed) fn json_of<V: ToJson + ?Sized>(value: &V) -> Result<Vec<u8>> {
    let fits = value.serialize(&mut serde_json::Serializer::with_formatter(io::sink(), Only64Bits));
    fits.map_err(|error| error.to_string())
        .and_then(|()| to_json::<V::Owned>(value))
        .map_err(|why| CacheError::Invalid(format!("the value cannot be stored: {why}")))
}

/// A document would round a larger integer.
struct Only64Bits;

impl serde_json::ser::Formatter for Only64Bits {
    fn write_i128<W: io::Write + ?Sized>(&mut self, _: &mut W, n: i128) -> io::Result<()> {
        let fits = (i64::MIN.into()..=u64::MAX.into()).contains(&n);
        fits.then_some(()).ok_or_else(|| io::Error::other("an integer has more than 64 bits: store it as a string"))
    }

    fn write_u128<W: io::Write + ?Sized>(&mut self, to: &mut W, n: u128) -> io::Result<()> {
        self.write_i128(to, n.try_into().unwrap_or(i128::MAX))
    }
}

/// The older paths of Redis have other replies.
fn check_path(path: &str) -> Result<()> {
    match path.as_bytes() {
        [b'$'] | [b'$', b'.' | b'[', ..] => Ok(()),
        _ => Err(CacheError::Invalid(format!("{path:?} is no JSONPath: write `$`, or begin with `$.` or `$[`"))),
    }
}

fn from_json<T: DeserializeOwned>(bytes: Bytes) -> Result<T> {
    serde_json::from_slice(&bytes).map_err(|error| CacheError::Unreadable { reason: error.to_string(), bytes })
}

handle! {
    /// A JSON document, which Redis clients see through `JSON.GET`. It needs cluster version 17.
    ///
    /// Each method takes a JSONPath, such as `$` for the whole document, or `$.items[0].price`. A change acts on all
    /// matches, and keeps the key's expiry.
    ///
    /// To use a text of your users as a name in a path, quote it: `format!("$[{}]", serde_json::json!(name))`.
    Document, document
}

impl Document {
    /// The first match. `None` if there is none, or the key is absent. All matches must be a `T`.
    pub async fn get<T: Element>(&self, path: &str) -> Result<Option<T>> {
        Ok(self.get_all(path).await?.into_iter().next())
    }

    /// All matches.
    pub async fn get_all<T: Element>(&self, path: &str) -> Result<Vec<T>> {
        let Some(bytes) = self.call("json.get", path, &[]).await?.unless_nil(Answer::bytes)? else {
            return Ok(Vec::new());
        };
        let values: Vec<T> = from_json(bytes.clone())?;
        // A transaction must not write a value back without the parts that `T` has skipped.
        if let Some(partial) = self.0.cache.backend().partial_reads()
            && let Err(reason) = check_known_in_json(&bytes, &values)
        {
            partial.add(self.key(), path.as_bytes(), reason);
        }
        Ok(values)
    }

    /// Replaces the matches, or adds a member to an object. Only `$` creates the key.
    ///
    /// It fails with [`CacheError::Invalid`] if the object for a new member is missing. To create it, too, merge a
    /// nested patch at `$`.
    pub async fn put(&self, path: &str, value: &(impl ToJson + ?Sized)) -> Result<()> {
        self.assign("json.set", path, json_of(value)?).await
    }

    /// Only creates the key or a member. Returns `false` if it exists, or if the object for the member is missing.
    pub async fn put_if_absent(&self, path: &str, value: &(impl ToJson + ?Sized)) -> Result<bool> {
        Ok(self.call("json.set", path, &[&json_of(value)?, b"nx"]).await? != Answer::Nil)
    }

    /// Like [`Document::put`], but objects keep their other members, and a null in the patch removes one (RFC 7396).
    pub async fn merge(&self, path: &str, patch: &(impl ToJson + ?Sized)) -> Result<()> {
        self.assign("json.merge", path, json_of(patch)?).await
    }

    /// Removes the matches, and returns their number. If the document is empty afterwards, this deletes the key.
    pub async fn delete(&self, path: &str) -> Result<usize> {
        self.call("json.del", path, &[]).await?.integer()
    }

    /// Adds `by` to numbers, and returns the first sum. It fails with [`CacheError::Invalid`] if no number matches.
    ///
    /// A float changes, too, but its sum comes as [`CacheError::Unreadable`]. Use [`Document::increment_float`] for it.
    pub async fn increment(&self, path: &str, by: i64) -> Result<i64> {
        self.add(path, by).await
    }

    /// Like [`Document::increment`]. The numbers are floats afterwards.
    pub async fn increment_float(&self, path: &str, by: f64) -> Result<f64> {
        self.add(path, by).await
    }

    async fn add<N: Element>(&self, path: &str, by: N) -> Result<N> {
        let sums: Vec<Option<N>> = from_json(self.call("json.numincrby", path, &[&json_of(&by)?]).await?.bytes()?)?;
        sums.into_iter().flatten().next().ok_or_else(|| lacks("number", path))
    }

    /// Appends to arrays, and returns the length of the first. It fails with [`CacheError::Invalid`] if no array matches.
    pub async fn push(&self, path: &str, value: &(impl ToJson + ?Sized)) -> Result<usize> {
        first(self.call("json.arrappend", path, &[&json_of(value)?]).await?)?
            .ok_or_else(|| lacks("array", path))?
            .integer()
    }

    /// Removes and returns the last element of an array. `None` if there is none, also without the array or the key.
    ///
    /// If several arrays match, each loses an element, and you get the first. After [`CacheError::Unreadable`], the
    /// element is removed, and the error has its bytes.
    pub async fn pop<T: Element>(&self, path: &str) -> Result<Option<T>> {
        match self.call("json.arrpop", path, &[]).await {
            Err(CacheError::Invalid(why)) if why.ends_with("a key that doesn't exist") => Ok(None),
            popped => first(popped?)?.map(|popped| from_json(popped.bytes()?)).transpose(),
        }
    }

    async fn assign(&self, command: &str, path: &str, json: Vec<u8>) -> Result<()> {
        if self.call(command, path, &[&json]).await? == Answer::Nil {
            Err(lacks("parent object", path))
        } else {
            Ok(())
        }
    }

    async fn call(&self, command: &str, path: &str, rest: &[&[u8]]) -> Result<Answer> {
        check_path(path)?;
        self.0.call(command, &[&[path.as_bytes()], rest].concat()).await.map_err(|error| match error {
            CacheError::Invalid(why) if why.ends_with("wrong Redis type") => {
                unexpected(&Reply::Error(OpError::WrongType))
            }
            other => other,
        })
    }
}

fn first(results: Answer) -> Result<Option<Answer>> {
    Ok(results.each(Ok)?.into_iter().find(|result| *result != Answer::Nil))
}

fn lacks(what: &str, path: &str) -> CacheError {
    CacheError::Invalid(format!("the document has no {what} for the path {path}, so nothing has changed"))
}
