//! Hashes.

use super::*;
use crate::embed::cache::Expiry;
use crate::embed::encoding::check_known_in_json;
use std::collections::BTreeMap;

handle! {
    /// Values under the names of fields. Each field can have its own expiry.
    Hash, hash, "hlen"
}

impl<T: Element> Hash<T> {
    /// Returns the value of a field.
    pub async fn get(&self, field: &str) -> Result<Option<T>> {
        self.0.call("hget", &[field.as_bytes()]).await?.unless_nil(|answer| self.value(field, answer))
    }

    /// Returns all fields. They must fit into the memory of clients: otherwise use [`Hash::scan`].
    pub async fn get_all(&self) -> Result<BTreeMap<String, T>> {
        let fields = self.0.call("hgetall", &[]).await?;
        self.values(fields)
    }

    /// Returns a page of fields, and the cursor of the next page if there is one. The first cursor is 0.
    pub async fn scan(&self, cursor: u64) -> Result<(BTreeMap<String, T>, Option<u64>)> {
        let (fields, next) = self.0.scan("hscan", cursor).await?;
        Ok((self.values(fields)?, next))
    }

    /// Stores a field without an expiry.
    pub async fn put(&self, field: &str, value: &(impl AsElement<T> + ?Sized)) -> Result<()> {
        self.0.call("hset", &[field.as_bytes(), &encode(value)?]).await.map(drop)
    }

    /// Stores a field that expires after `ttl`.
    pub async fn put_with_ttl(&self, field: &str, value: &(impl AsElement<T> + ?Sized), ttl: Duration) -> Result<()> {
        let (ms, value) = (text(milliseconds(ttl)?), encode(value)?);
        self.0.call("hsetex", &[b"px", &ms, b"fields", b"1", field.as_bytes(), &value]).await.map(drop)
    }

    /// Deletes a field. Returns whether it existed.
    pub async fn delete(&self, field: &str) -> Result<bool> {
        Ok(self.0.call("hdel", &[field.as_bytes()]).await?.is_one())
    }

    /// Lets a field expire after `ttl`, counted from now. Returns whether the field exists.
    pub async fn expire(&self, field: &str, ttl: Duration) -> Result<bool> {
        Ok(self.call_on_expiry("hpexpire", &[&text(milliseconds(ttl)?)], field).await? == 1)
    }

    /// Removes the expiry of a field. Returns whether it had one.
    pub async fn persist(&self, field: &str) -> Result<bool> {
        Ok(self.call_on_expiry("hpersist", &[], field).await? == 1)
    }

    /// When a field expires. `None` if it does not exist.
    pub async fn ttl(&self, field: &str) -> Result<Option<Expiry>> {
        self.call_on_expiry("hpttl", &[], field).await.map(Expiry::of_pttl)
    }

    fn values(&self, fields: Answer) -> Result<BTreeMap<String, T>> {
        let fields: Vec<(String, Answer)> = fields.pairs(Answer::element, Ok)?;
        fields.into_iter().map(|(field, answer)| self.value(&field, answer).map(|value| (field, value))).collect()
    }

    /// A transaction must not write a value back without the parts that `T` has skipped.
    fn value(&self, field: &str, answer: Answer) -> Result<T> {
        let bytes = answer.bytes()?;
        let value = decode::<T>(bytes.clone())?;
        if let Some(partial) = self.0.cache.backend().partial_reads()
            && !is_text::<T>()
            && let Err(reason) = check_known_in_json(&bytes, &value)
        {
            partial.add(self.key(), field.as_bytes(), reason);
        }
        Ok(value)
    }

    async fn call_on_expiry(&self, command: &str, options: &[&[u8]], field: &str) -> Result<i64> {
        let [number] =
            self.0.call(command, &[options, &[b"fields", b"1", field.as_bytes()]].concat()).await?.array()?;
        number.integer()
    }
}

impl Hash<i64> {
    /// Adds `by` to a field, and returns the sum. A missing field counts as 0. The expiry does not change.
    pub async fn increment(&self, field: &str, by: i64) -> Result<i64> {
        self.0.call("hincrby", &[field.as_bytes(), &text(by)]).await?.integer()
    }
}
