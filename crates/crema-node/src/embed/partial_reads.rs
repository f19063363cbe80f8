//! Keeps a write from destroying the fields of a value that its program does not know.

use crate::embed::connections::command::Command;
use crate::error::{Result, unreadable_value};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// Stands for the field of a key that is no hash.
pub(super) const NO_FIELD: &[u8] = b"";

/// What is unknown, by the field of a hash.
type Reasons = BTreeMap<Vec<u8>, String>;

/// The keys of which one attempt has read only a part. It may change other keys, because that loses nothing.
#[derive(Debug, Default)]
pub(super) struct PartialReads(Mutex<BTreeMap<Vec<u8>, Reasons>>);

impl PartialReads {
    pub(super) fn add(&self, key: &[u8], field: &[u8], reason: String) {
        let mut keys = self.0.lock().expect("no holder panics");
        keys.entry(key.to_vec()).or_default().insert(field.to_vec(), reason);
    }

    /// Fails if this field of a hash must stay. `None` asks for the whole key.
    pub(super) fn allow(&self, key: &[u8], field: Option<&[u8]>) -> Result<()> {
        let keys = self.0.lock().expect("no holder panics");
        let reason = keys.get(key).and_then(|reasons| match field {
            Some(field) => reasons.get(field),
            None => reasons.values().next(),
        });
        reason.map_or(Ok(()), |reason| Err(unreadable_value(key, reason.clone())))
    }

    /// For the changes of a batch. Each has one key, and at most one field.
    pub(super) fn allow_all(&self, changes: &[Command]) -> Result<()> {
        changes.iter().filter(|change| !keeps_unknown(change)).try_for_each(|change| {
            let is_on_field = matches!(change.word(0), Some(b"hset" | b"hdel"));
            self.allow(change.word(1).unwrap_or_default(), change.word(2).filter(|_| is_on_field))
        })
    }
}

/// A merge keeps the members that its patch does not name, but it replaces each array.
fn keeps_unknown(change: &Command) -> bool {
    fn has_array(value: &Value) -> bool {
        value.is_array() || value.as_object().is_some_and(|members| members.values().any(has_array))
    }
    let patch = change.word(3).filter(|_| change.word(0) == Some(b"json.merge"));
    patch.and_then(|patch| serde_json::from_slice(patch).ok()).is_some_and(|patch| !has_array(&patch))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_with_unknown_members_takes_only_a_merge_without_arrays() {
        let partial = PartialReads::default();
        partial.add(b"k", b"$", "unknown".into());
        let allows = |name, json| partial.allow_all(&[Command::from([name, "k", "$", json])]).is_ok();
        assert!(
            allows("json.merge", r#"{"a":"["}"#)
                && !allows("json.merge", r#"{"a":{"b":[]}}"#)
                && !allows("json.set", "{}")
        );
    }
}
