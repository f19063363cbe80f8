//! The operations that the program has in flight. The ledger decides how large this window is, and the lanes count its bytes there.
//!
//! Callers wait here, and not in the ledger's queue. They have allocated their requests already, and must not hold the turn
//! that their replies may need.

use crate::error::{CacheError, Result};
use crema_shard::Ledger;
use crema_shard::memory::plan;
use std::sync::Arc;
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
}

/// The share of one operation. Dropping it lets the next one in.
#[derive(Debug, Default)]
pub(crate) struct Permit {
    pub(super) bytes: u64,
    _units: Option<OwnedSemaphorePermit>,
}

impl Window {
    pub(super) fn new(ledger: Arc<Ledger>) -> Window {
        Window { ledger, free: Arc::new(Semaphore::new(UNITS as usize)) }
    }

    pub(super) async fn enter(
        &self,
        request_bytes: usize,
        is_write: bool,
        until: tokio::time::Instant,
    ) -> Result<Permit> {
        let bytes = request_bytes as u64 + OPERATION_BYTES + if is_write { 0 } else { VALUE_BYTES };
        // Others pass beside a large request.
        let count = (bytes * UNITS).div_ceil(plan::embedded_window_bytes(self.ledger.limit())).min(UNITS / 4) as u32;
        // The common case needs no timer.
        let units = match self.free.clone().try_acquire_many_owned(count) {
            Ok(units) => units,
            Err(_) => match tokio::time::timeout_at(until, self.free.clone().acquire_many_owned(count)).await {
                Ok(Ok(units)) => units,
                _ => {
                    return Err(CacheError::NotApplied {
                        reason: "this node was too busy with other operations".to_owned(),
                    });
                }
            },
        };
        Ok(Permit { bytes, _units: Some(units) })
    }
}
