//! Invalidations on their way to clients of other nodes, after `CLIENT TRACKING … REDIRECT`. See `docs/design/tracking.md`.
//!
//! ```text
//!   keys --one call at a time for each client--> present: the next ones
//!                                            \-> absent: the tracking ends
//!                                            \-> no answer: "all keys", again and again
//! ```

use crate::message::{Call, NodeRequest};
use bytes::Bytes;
use crema_core::command::{List, OwnedArgs};
use crema_core::{MonoTime, Reply};
use std::collections::BTreeMap;
use std::time::Duration;

/// Beyond so many bytes, a call invalidates all keys.
const MAX_BYTES: usize = 256 * 1024;
const KEY_HEAD_BYTES: usize = 8;
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// By the id of the client.
#[derive(Debug, Default)]
pub(super) struct Redirects(BTreeMap<u64, Pending>);

#[derive(Debug, Default)]
struct Pending {
    unsent: Option<Keys>,
    /// The open call, and whether it has changes.
    sent: Option<bool>,
    /// The last call had no answer.
    retry_at: Option<MonoTime>,
}

#[derive(Debug, Default)]
struct Keys {
    keys: Vec<Bytes>,
    bytes: usize,
    /// Some are changes whose writers wait.
    has_changes: bool,
}

impl Keys {
    fn add(&mut self, key: Option<&Bytes>) {
        self.bytes = self.bytes.saturating_add(key.map_or(usize::MAX, |key| KEY_HEAD_BYTES + key.len()));
        match key.filter(|_| self.bytes <= MAX_BYTES) {
            Some(key) => self.keys.push(key.clone()),
            None => self.keys = Vec::new(),
        }
    }
}

impl Redirects {
    /// Without a key, it invalidates all.
    pub(super) fn invalidate(&mut self, client: u64, key: Option<&Bytes>, is_change: bool) {
        let unsent = self.0.entry(client).or_default().unsent.get_or_insert_default();
        unsent.add(key);
        unsent.has_changes |= is_change;
    }

    /// Whether changes are on their way to a node that answers. The feed must not confirm them yet.
    pub(super) fn has_changes(&self) -> bool {
        let has_some = |pending: &Pending| {
            pending.sent == Some(true) || pending.unsent.as_ref().is_some_and(|unsent| unsent.has_changes)
        };
        self.0.values().any(|pending| pending.retry_at.is_none() && has_some(pending))
    }

    /// Returns the calls to send now, each with its client.
    pub(super) fn take_calls(&mut self, now: MonoTime) -> Vec<(u64, Bytes)> {
        let mut calls = Vec::new();
        for (&client, pending) in &mut self.0 {
            let may_send = pending.sent.is_none() && pending.retry_at.is_none_or(|at| at <= now);
            let Some(Keys { keys, bytes, has_changes }) = pending.unsent.take_if(|_| may_send) else { continue };
            pending.sent = Some(has_changes);
            let keys = OwnedArgs::new(keys.iter().map(|key| &key[..]));
            let keys = (bytes <= MAX_BYTES).then(|| List::Args(keys.args(), 0));
            calls.push((client, NodeRequest::Call(Call::Invalidate { client, keys }).encode()));
        }
        calls
    }

    /// Takes the reply to a call. Returns `false` if the client has left.
    pub(super) fn answered(&mut self, client: u64, reply: &Reply, now: MonoTime) -> bool {
        let (is_present, has_left) = (*reply == Reply::Int(Call::PRESENT), *reply == Reply::Int(Call::ABSENT));
        let pending = self.0.entry(client).or_default();
        (pending.sent, pending.retry_at) = (None, (!is_present).then(|| now.after(RETRY_AFTER)));
        if !is_present {
            pending.unsent.get_or_insert_default().add(None);
        }
        if has_left || pending.unsent.is_none() {
            self.0.remove(&client);
        }
        !has_left
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of keys in each call.
    fn calls(redirects: &mut Redirects, now: MonoTime) -> Vec<Option<usize>> {
        let count = |(_, call): (u64, Bytes)| match NodeRequest::decode(&call) {
            Ok(NodeRequest::Call(Call::Invalidate { client: 7, keys })) => keys.map(|keys| keys.len()),
            other => panic!("{other:?}"),
        };
        redirects.take_calls(now).into_iter().map(count).collect()
    }

    #[test]
    fn a_change_waits_for_its_answer_and_a_lost_one_invalidates_all_keys() {
        let (mut redirects, key, now) = (Redirects::default(), Bytes::from_static(b"k"), MonoTime(1));
        redirects.invalidate(7, Some(&key), false);
        assert!(!redirects.has_changes(), "reads must not starve the feed");
        assert_eq!(calls(&mut redirects, now), [Some(1)]);
        (0..2).for_each(|_| redirects.invalidate(7, Some(&key), true));
        assert_eq!(calls(&mut redirects, now), []);
        assert!(redirects.answered(7, &Reply::Int(Call::PRESENT), now));
        assert_eq!(calls(&mut redirects, now), [Some(2)]);
        assert!(redirects.has_changes());

        assert!(redirects.answered(7, &Reply::Nil, now));
        redirects.invalidate(7, Some(&key), true);
        assert!(!redirects.has_changes(), "a silent node must not stop the feed");
        assert_eq!(calls(&mut redirects, now), []);
        assert_eq!(calls(&mut redirects, now.after(RETRY_AFTER)), [None]);
        assert!(!redirects.answered(7, &Reply::Int(Call::ABSENT), now));
        assert!(redirects.0.is_empty());
    }
}
