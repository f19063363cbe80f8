//! The resident memory of the process, and the *claims* of large requests and replies on it. See `docs/design/memory.md`.
//!
//! ```text
//!   claim --> data gets a smaller share --> leaders evict --> the node compacts --> it fits --> the bytes are allocated
//! ```

use crema_core::ShardId;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Allowed above the limit, for program, threads and connections. An empty node uses two thirds of it.
pub(crate) const BASE: u64 = 32 << 20;
/// Clients get at least 1/8 of the limit.
pub(crate) const CLIENT_PARTS: u64 = 8;
/// The arguments of a script are in its request, its upload, Lua, its command, the write set, the effects and their entry.
pub(crate) const SCRIPT_COPIES: u64 = 7;
/// The resident code of the packaged program. Other builds have more, and the system can drop those pages.
const CODE_BYTES: u64 = 20 << 20;
/// Smaller requests and replies fit into the memory of clients, with all their copies.
const LARGE_PARTS: u64 = 24;
const LEAST_LARGE_BYTES: u64 = 1 << 20;
/// This part of the limit is for logs and for the holes between keys.
const OVERHEAD_PARTS: u64 = 8;
/// Data stays smaller for so long, so that the next claim need not wait.
const HOLD: Duration = Duration::from_secs(10);
/// A worker then goes on without room, because its shard may wait for it.
const WORKER_PATIENCE: Duration = Duration::from_secs(1);
/// A worker whose scratch memory grows waits for about so many bytes at a time.
const WORKER_STEP_BYTES: u64 = 2 << 20;
const WORKER_CHECK: Duration = Duration::from_millis(2);

/// Only a node that has its process for itself sets a limit.
pub(crate) static CLAIMS: Claims = Claims::new();

/// Call this on a worker thread, before its work. A read claims its memory. For a write, its shard has made room already,
/// and a claim would take that away again.
pub(crate) fn gate_scratch_memory(is_read: bool) {
    crema_core::task::set_memory_gate(match is_read {
        true => |held, more| CLAIMS.wait_for_scratch(held, more, 2 * held + more),
        false => |held, more| CLAIMS.wait_for_scratch(held, more, 0),
    });
}

/// `None` if the system does not report them.
pub(crate) fn bytes() -> Option<u64> {
    with_code().map(|(all, _)| all)
}

/// The bytes that count against the limit. So every build has the same memory for data and requests.
pub(crate) fn counted() -> Option<u64> {
    with_code().map(|(all, code)| all - code.saturating_sub(CODE_BYTES))
}

/// All resident bytes, and those of mapped files.
fn with_code() -> Option<(u64, u64)> {
    let text = std::fs::read_to_string("/proc/self/statm").ok()?;
    let bytes = |pages: &str| Some(pages.parse::<u64>().ok()? * rustix::param::page_size() as u64);
    let mut fields = text.split_whitespace().skip(1).map(bytes);
    fields.next()?.zip(fields.next()?)
}

#[derive(Debug)]
pub(crate) struct Claims {
    /// `max_memory`; 0 for none.
    limit: AtomicU64,
    /// Bytes of the keys that may not be evicted.
    fixed: AtomicU64,
    /// What running workers may still allocate.
    of_workers: AtomicU64,
    claimed: RecentPeak,
}

#[derive(Clone, Copy, Debug, Default)]
struct Claim {
    bytes: u64,
    /// Data keeps so much room for what the requests store. It must last as long as the bytes do.
    stored: u64,
}

/// The most bytes of the last seconds, and their time.
#[derive(Debug)]
struct RecentPeak(Mutex<Option<(Claim, Instant)>>);

impl RecentPeak {
    fn record(&self, Claim { bytes, stored }: Claim) {
        let (mut peak, now) = (self.lock(), Instant::now());
        let (most, at) = peak.get_or_insert((Claim::default(), now));
        if bytes >= most.bytes - most.bytes / 8 {
            *at = now;
        }
        *most = Claim { bytes: bytes.max(most.bytes), stored: stored.max(most.stored) };
    }

    fn get(&self) -> Claim {
        self.lock().map(|(claim, _)| claim).unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, Option<(Claim, Instant)>> {
        let mut peak = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        peak.take_if(|(_, at)| at.elapsed() >= HOLD);
        peak
    }
}

/// Since when the jobs of each shard stop for a full process. Eviction may not help, so they go on after a while.
#[derive(Debug, Default)]
pub(crate) struct MemoryStops(BTreeMap<ShardId, Instant>);

impl MemoryStops {
    /// A job that has run for long goes on, because its script would lack the time to run again.
    pub(crate) fn allow(&mut self, shard: ShardId, has_run_for: Duration) -> bool {
        self.0.retain(|_, since| since.elapsed() < HOLD);
        has_run_for < WORKER_PATIENCE && self.0.entry(shard).or_insert_with(Instant::now).elapsed() < WORKER_PATIENCE
    }

    /// Its request is done, and had enough memory.
    pub(crate) fn forget(&mut self, shard: ShardId) {
        self.0.remove(&shard);
    }
}

/// The claim of a running worker.
pub(crate) struct WorkerClaim<'c>(&'c Claims, u64);

impl Drop for WorkerClaim<'_> {
    fn drop(&mut self) {
        self.0.of_workers.fetch_sub(self.1, Relaxed);
    }
}

impl Claims {
    pub(crate) const fn new() -> Claims {
        let [limit, fixed, of_workers] = [const { AtomicU64::new(0) }; 3];
        Claims { limit, fixed, of_workers, claimed: RecentPeak(Mutex::new(None)) }
    }

    pub(crate) fn update(&self, limit: u64, fixed: u64) {
        self.limit.store(limit, Relaxed);
        self.fixed.store(fixed, Relaxed);
    }

    #[inline]
    pub(crate) fn limit(&self) -> Option<u64> {
        Some(self.limit.load(Relaxed)).filter(|limit| *limit > 0)
    }

    /// A request or reply with more bytes needs a claim.
    #[inline]
    pub(crate) fn large_bytes(&self) -> u64 {
        self.limit().map_or(u64::MAX, |limit| (limit / LARGE_PARTS).max(LEAST_LARGE_BYTES))
    }

    /// What the process promises.
    fn ceiling(&self) -> u64 {
        self.limit().map_or(u64::MAX, |limit| limit.saturating_add(limit / 20 + BASE))
    }

    /// No eviction can make room for a larger claim.
    pub(crate) fn most(&self) -> u64 {
        self.ceiling().saturating_sub(BASE + self.fixed.load(Relaxed))
    }

    /// Asks data to leave room for so many bytes. Repeat it while they are needed.
    fn claim(&self, bytes: u64) {
        self.claimed.record(Claim { bytes, stored: bytes / 3 });
    }

    /// The same for so many copies of a request.
    pub(crate) fn claim_copies(&self, copies: u64, bytes: u64) {
        self.claimed.record(Claim { bytes: copies * bytes, stored: bytes + bytes / 2 });
    }

    /// The largest claim of the last seconds.
    pub(crate) fn recent(&self) -> u64 {
        self.claimed.get().bytes
    }

    /// What data may have beside the recent claims. It includes room for the value of such a request.
    pub(crate) fn for_data(&self) -> u64 {
        let (overhead, claim) = (self.limit().unwrap_or(0) / OVERHEAD_PARTS, self.claimed.get());
        self.ceiling()
            .saturating_sub(BASE + overhead + claim.bytes)
            .max(self.fixed.load(Relaxed) + overhead + claim.stored.min(2 * overhead))
    }

    /// Whether the process can allocate so many more bytes now.
    pub(crate) fn fits(&self, bytes: u64) -> bool {
        self.fits_beside(bytes, self.of_workers.load(Relaxed))
    }

    /// Whether it has a limit, and less room than so many bytes.
    pub(crate) fn lacks(&self, bytes: u64) -> bool {
        self.limit().is_some() && !self.fits(bytes)
    }

    /// Whether a job with so much scratch memory should stop. This turns true before its worker would have to wait.
    pub(crate) fn lacks_for_job(&self, scratch_bytes: u64) -> bool {
        // The last of the three copies of its writes does not exist yet.
        !self.fits_beside(scratch_bytes / 3 + WORKER_STEP_BYTES, 0)
    }

    fn fits_beside(&self, bytes: u64, of_workers: u64) -> bool {
        // Smaller requests go on meanwhile.
        (counted().unwrap_or(0) + of_workers + bytes).saturating_add(self.large_bytes()) <= self.ceiling()
    }

    /// Blocks a worker that has so much scratch memory, until it can allocate `more`.
    fn wait_for_scratch(&self, held: u64, more: u64, claim: u64) {
        thread_local! {
            /// When this thread last waited in vain.
            static GAVE_UP: std::cell::Cell<Option<Instant>> = const { std::cell::Cell::new(None) };
        }
        let began = Instant::now();
        while held + more > self.large_bytes() && !self.fits_beside(more, 0) {
            self.claim(claim);
            if GAVE_UP.get().is_some_and(|at| at.elapsed() < HOLD) {
                return;
            }
            if began.elapsed() > WORKER_PATIENCE {
                GAVE_UP.set(Some(Instant::now()));
            }
            std::thread::sleep(WORKER_CHECK);
        }
    }

    /// Blocks a worker until it can allocate so many bytes.
    pub(crate) fn wait_for(&self, bytes: u64) -> Option<WorkerClaim<'_>> {
        (bytes > self.large_bytes()).then(|| {
            // A reply for another node can meet one from there.
            self.claim(2 * bytes);
            self.take_room(bytes)
        })
    }

    /// The same for a large script. The encoded request and its upload exist already.
    pub(crate) fn wait_for_script(&self, bytes: u64) -> WorkerClaim<'_> {
        self.claim_copies(SCRIPT_COPIES, bytes);
        self.take_room((SCRIPT_COPIES - 2) * bytes)
    }

    fn take_room(&self, bytes: u64) -> WorkerClaim<'_> {
        let began = Instant::now();
        let take = |taken| (self.fits_beside(bytes, taken) || began.elapsed() > WORKER_PATIENCE).then(|| taken + bytes);
        while self.of_workers.fetch_update(Relaxed, Relaxed, take).is_err() {
            std::thread::sleep(WORKER_CHECK);
        }
        WorkerClaim(self, bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_shard::cluster::budget::data_limit;

    const MB: u64 = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn data_gives_way_only_to_large_claims_and_only_for_a_while() {
        let (claims, whole) = (Claims::new(), data_limit(256 * MB));
        claims.update(256 * MB, 0);
        claims.claim(40 * MB);
        assert!(claims.for_data() >= whole);
        claims.claim(100 * MB);
        assert_eq!(claims.for_data() / MB, 136);
        for is_over in [false, true] {
            tokio::time::advance(HOLD / 2).await;
            claims.claim(40 * MB);
            assert_eq!(claims.for_data() >= whole, is_over);
        }
    }

    #[test]
    fn keys_that_cannot_be_evicted_keep_their_memory_and_limit_claims() {
        let claims = Claims::new();
        claims.update(256 * MB, 150 * MB);
        claims.claim(claims.most());
        assert!(claims.most() / MB == 118 && claims.for_data() > 190 * MB);
    }

    #[test]
    fn data_leaves_room_for_the_copies_of_a_script_and_keeps_room_for_the_largest_request() {
        let claims = Claims::new();
        claims.update(64 * MB, 0);
        claims.claim_copies(7, 64 * MB / 10);
        assert!(BASE + claims.recent() + claims.for_data() + 4 * MB < claims.ceiling());
        claims.claim_copies(3, 10 * MB);
        assert!(claims.for_data() > 2 * 10 * MB);
    }

    #[test]
    fn a_running_worker_counts_before_it_has_allocated() {
        let (claims, limit) = (Claims::new(), 1 << 40);
        assert!(claims.wait_for(limit).is_none(), "without a limit");
        claims.update(limit, 0);
        let worker = claims.wait_for(limit / 2);
        assert!(!claims.fits(limit * 3 / 4));
        drop(worker);
        assert!(claims.fits(limit * 3 / 4));
    }

    #[tokio::test(start_paused = true)]
    async fn each_request_stops_for_a_full_process_only_for_a_while() {
        let (mut stops, [one, other]) = (MemoryStops::default(), [0, 1].map(ShardId));
        assert!(stops.allow(one, Duration::ZERO) && stops.allow(one, Duration::ZERO));
        tokio::time::advance(WORKER_PATIENCE).await;
        assert!(!stops.allow(one, Duration::ZERO) && stops.allow(other, Duration::ZERO));
        stops.forget(one);
        assert!(!stops.allow(one, WORKER_PATIENCE));
        assert!(stops.allow(one, Duration::ZERO));
    }

    #[test]
    fn resident_memory_is_known_on_linux() {
        let bytes = bytes().expect("Linux reports it");
        assert!((1 << 20..1 << 40).contains(&bytes), "{bytes}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_worker_that_prolongs_a_claim_also_prolongs_the_room_for_its_value() {
        let claims = Claims::new();
        claims.update(256 << 20, 0);
        claims.claim_copies(4, 56 << 20);
        tokio::time::advance(HOLD / 2).await;
        claims.claim(200 << 20);
        tokio::time::advance(HOLD / 2).await;
        assert_eq!((claims.recent() >> 20, claims.for_data() >> 20), (224, 96));
        tokio::time::advance(HOLD / 2).await;
        assert_eq!((claims.recent(), claims.for_data() >> 20), (0, 236));
    }
}
