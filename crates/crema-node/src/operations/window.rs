//! The operations that the program has in flight. The ledger decides how large this window is, and the lanes count its bytes there.
//!
//! Callers wait here, and not in the ledger's queue. They have allocated their requests already, and must not hold the turn
//! that their replies may need.

use crate::driver::client::Client;
use crate::error::{CacheError, Result};
use crema_core::MonoTime;
use crema_shard::Ledger;
use crema_shard::memory::plan;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The window has so many equal units, whatever its size.
pub(crate) const UNITS: u64 = 64 * 1024;
/// For the state of an operation, and for the value of a read.
const OPERATION_BYTES: u64 = 512;
const VALUE_BYTES: u64 = 3 * 1024;

#[derive(Debug)]
pub(crate) struct Window {
    ledger: Arc<Ledger>,
    pub(crate) free: Arc<Semaphore>,
    pub(super) progress: Arc<Progress>,
}

/// When an operation has last had a reply.
#[derive(Debug, Default)]
pub(super) struct Progress(AtomicU64);

impl Progress {
    pub(super) fn note(&self, now: MonoTime) {
        self.0.store(now.0, Relaxed);
    }
}

/// The share of one operation. Dropping it lets the next one in.
#[derive(Debug, Default)]
pub(crate) struct Permit {
    pub(super) bytes: u64,
    _units: Option<OwnedSemaphorePermit>,
}

impl Window {
    pub(super) fn new(ledger: Arc<Ledger>) -> Window {
        Window { ledger, free: Arc::new(Semaphore::new(UNITS as usize)), progress: Arc::default() }
    }

    /// While it waits, the time of the operation begins again with each reply to another one. Returns its deadline.
    pub(super) async fn enter(
        &self,
        client: &Client,
        (request_bytes, is_write): (usize, bool),
        (mut deadline, patience): (MonoTime, Duration),
    ) -> Result<(Permit, MonoTime)> {
        let bytes = request_bytes as u64 + OPERATION_BYTES + if is_write { 0 } else { VALUE_BYTES };
        // Others pass beside a large request.
        let count = (bytes * UNITS).div_ceil(plan::embedded_window_bytes(self.ledger.limit())).min(UNITS / 4) as u32;
        // The common case needs no timer.
        if let Ok(units) = self.free.clone().try_acquire_many_owned(count) {
            return Ok((Permit { bytes, _units: Some(units) }, deadline));
        }
        let (mut waiting, since) = (std::pin::pin!(self.free.clone().acquire_many_owned(count)), client.mono());
        loop {
            let units = tokio::time::timeout(deadline.since(client.mono()), &mut waiting).await;
            deadline = deadline.max(MonoTime(self.progress.0.load(Relaxed)).after(patience));
            match units {
                Ok(Ok(units)) => {
                    client.longest_wait.note(since, client.mono());
                    return Ok((Permit { bytes, _units: Some(units) }, deadline));
                }
                Err(_) if client.mono() < deadline => {}
                _ => {
                    return Err(CacheError::NotApplied {
                        reason: "this node was too busy with other operations".into(),
                    });
                }
            }
        }
    }
}
