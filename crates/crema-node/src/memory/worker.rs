//! Workers that only read wait until the process has room. Those that write never do: their shard waits for them.

use crema_core::ShardId;
use crema_shard::Ledger;
use crema_shard::memory::{Cost, Work};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Work then goes on without room, because eviction may not help.
const PATIENCE: Duration = Duration::from_secs(1);
/// After stops in vain, the jobs of a shard do not stop again for so long.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Scratch memory grows by about so many bytes at a time.
const STEP_BYTES: u64 = 2 << 20;
const CHECK: Duration = Duration::from_millis(2);

thread_local! {
    static LEDGER: RefCell<Option<Arc<Ledger>>> = const { RefCell::new(None) };
    static IS_READ: Cell<bool> = const { Cell::new(false) };
    /// It has waited in vain since its last reservation.
    static HAS_GIVEN_UP: Cell<bool> = const { Cell::new(false) };
}

/// Call this on a worker thread, before its work.
pub(crate) fn begin(ledger: &Arc<Ledger>, is_read: bool) {
    LEDGER.set(Some(ledger.clone()));
    IS_READ.set(is_read);
    HAS_GIVEN_UP.set(false);
    crema_core::task::set_memory_gate(wait_for_scratch);
}

/// That of this thread, if so many bytes can endanger its promise.
fn ledger_for(bytes: u64) -> Option<Arc<Ledger>> {
    let is_large = |ledger: &&Arc<Ledger>| ledger.plan().is_some_and(|plan| bytes > plan.margin());
    LEDGER.with_borrow(|ledger| ledger.as_ref().filter(is_large).cloned())
}

/// Counts bytes that the worker is about to allocate.
pub(crate) fn reserve(cost: Cost) -> Option<Work> {
    let ledger = ledger_for(cost.bytes)?;
    HAS_GIVEN_UP.set(false);
    wait(|| ledger.reserve_work(cost, false)).or_else(|| ledger.reserve_work(cost, true))
}

fn wait_for_scratch(held: u64, more: u64) {
    let Some(ledger) = ledger_for(held + more).filter(|ledger| IS_READ.get() && ledger.room() < more) else { return };
    ledger.add_demand(Cost::of_value(held + more / 2));
    wait(|| (ledger.room() >= more).then_some(()));
}

/// `None` if the worker must go on without the room.
fn wait<T>(take_room: impl Fn() -> Option<T>) -> Option<T> {
    let began = Instant::now();
    while IS_READ.get() && !HAS_GIVEN_UP.get() {
        if let Some(taken) = take_room() {
            return Some(taken);
        }
        HAS_GIVEN_UP.set(began.elapsed() > PATIENCE);
        std::thread::sleep(CHECK);
    }
    None
}

/// Whether a job with so much scratch memory should stop. `None` for a small job.
pub(crate) fn lacks_room_for_job(scratch_bytes: u64) -> Option<bool> {
    // The last of the three copies of its writes does not exist yet.
    Some(ledger_for(scratch_bytes)?.room() < scratch_bytes / 3 + STEP_BYTES)
}

/// Since when the jobs of each shard stop for a full process. Eviction may not help, so they go on after a while.
#[derive(Debug, Default)]
pub(crate) struct MemoryStops(BTreeMap<ShardId, Instant>);

impl MemoryStops {
    /// A job that has run for long goes on, because its script would lack the time to run again.
    pub(crate) fn allow(&mut self, shard: ShardId, has_run_for: Duration) -> bool {
        self.0.retain(|_, since| since.elapsed() < RETRY_AFTER);
        has_run_for < PATIENCE && self.0.entry(shard).or_insert_with(Instant::now).elapsed() < PATIENCE
    }

    /// Its request is done, and had enough memory.
    pub(crate) fn forget(&mut self, shard: ShardId) {
        self.0.remove(&shard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_request_stops_for_a_full_process_only_for_a_while() {
        let (mut stops, [one, other]) = (MemoryStops::default(), [0, 1].map(ShardId));
        assert!(stops.allow(one, Duration::ZERO) && stops.allow(one, Duration::ZERO));
        tokio::time::advance(PATIENCE).await;
        assert!(!stops.allow(one, Duration::ZERO) && stops.allow(other, Duration::ZERO));
        stops.forget(one);
        assert!(!stops.allow(one, PATIENCE));
        assert!(stops.allow(one, Duration::ZERO));
    }
}
