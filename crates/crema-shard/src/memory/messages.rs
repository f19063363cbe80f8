//! Subscribers share their messages, so these count once for the node. An account knows what its client has not read.

use super::account::Account;
use super::ledger::Ledger;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

/// Wraps around for a decrease.
fn count(ledger: &Ledger, bytes: u64) {
    ledger.pooled.fetch_add(bytes, Relaxed);
    ledger.messages.fetch_add(bytes, Relaxed);
}

impl Account {
    /// `own` of the bytes are not shared.
    pub(crate) fn add_unread(self: &Arc<Self>, bytes: u64, own: u64) -> Unread {
        let [bytes, own] = [bytes, own].map(|bytes| u32::try_from(bytes).unwrap_or(u32::MAX));
        self.unread.fetch_add(bytes.into(), Relaxed);
        count(self.ledger(), own.into());
        Unread { account: self.clone(), bytes, own }
    }
}

/// A message that waits for one client. Dropping it releases its bytes.
#[derive(Debug)]
pub struct Unread {
    account: Arc<Account>,
    bytes: u32,
    own: u32,
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.account.unread.fetch_sub(self.bytes.into(), Relaxed);
        count(self.account.ledger(), u64::from(self.own).wrapping_neg());
    }
}

/// The bytes of a message that clients share. They count until it is dropped. All values are equal.
#[derive(Default)]
pub(crate) struct SharedBytes(OnceLock<(Arc<Ledger>, u64)>);

impl SharedBytes {
    pub(crate) fn count_once(&self, ledger: &Arc<Ledger>, bytes: u64) {
        self.0.get_or_init(|| {
            count(ledger, bytes);
            (ledger.clone(), bytes)
        });
    }
}

impl Drop for SharedBytes {
    fn drop(&mut self) {
        self.0.get().inspect(|(ledger, bytes)| count(ledger, bytes.wrapping_neg()));
    }
}

impl PartialEq for SharedBytes {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for SharedBytes {}

impl std::fmt::Debug for SharedBytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SharedBytes")
    }
}
