//! What happens when clients need more memory than they may use.
//!
//! ```text
//!   a client that holds much --Permission--> waits: nothing of it is read (such clients take turns)
//!   clients hold far more than the limit, or wait and nothing is freed --Relief--> the largest client is disconnected
//! ```
//!
//! A small client waits only if its buffer must grow.

use crate::net::log_limit::LogLimit;
use crate::resp::shared::{ClientInfo, FrontConfig};
use crema_shard::memory::SMALL_CLIENT_BYTES;
use crema_shard::{Account, Ledger};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Period of the checks while memory is short.
const LOOK: Duration = Duration::from_millis(20);
const CALM_LOOK: Duration = Duration::from_millis(100);
/// How long clients may wait for memory before one is disconnected.
const PATIENCE: Duration = Duration::from_secs(1);
/// A refused client asks again within this time, if it still needs memory.
const ASKS_AGAIN: Duration = Duration::from_millis(300);
/// Time for the others to use the memory of a disconnected client.
const NEXT: Duration = Duration::from_millis(100);
/// Clients may hold this part more than the limit for up to [`PATIENCE`]. The limit falls when data needs memory, while
/// clients may still be reading their replies.
const EXCESS_PARTS: u64 = 4;
/// This part of the limit must be freed within [`PATIENCE`]. A client that reads byte by byte is no progress.
const PROGRESS_PARTS: u64 = 16;
/// A gathered reply waits while others use a quarter of the limit. Buffers are at fault if they are half of that.
const BLOCKING_PARTS: u64 = 8;

/// How long one client may be exempt while others wait.
const EXEMPT_FOR: Duration = Duration::from_millis(250);
/// The same while the node delays its write. Its shard may be stuck, and those of the others not.
const WRITES_FOR: Duration = Duration::from_secs(2);

/// Whether a client with so many bytes is never disconnected for a node that is only slow. So it must not wait to read ahead.
pub(crate) fn is_modest(bytes: u64, memory: &Ledger) -> bool {
    bytes < 4 * SMALL_CLIENT_BYTES && !memory.is_over()
}

/// What a client is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// It holds only a part of a request.
    Receiving,
    /// A write is on its way, and has further copies in the logs. The next client's turn begins after it.
    Writing,
    /// It can free memory itself, by reading its replies.
    Replying,
}

#[derive(Debug)]
pub(crate) struct Permission {
    front: Arc<FrontConfig>,
    id: u64,
    waits: bool,
    place: Option<u64>,
    /// Each keeps its exemption.
    has_large_request: bool,
    is_writing: bool,
}

impl Permission {
    pub(crate) fn new(front: Arc<FrontConfig>, id: u64) -> Permission {
        Permission { front, id, waits: false, place: None, has_large_request: false, is_writing: false }
    }

    /// Whether the connection may read and plan. Its request will need `more` bytes.
    pub(crate) fn ask(&mut self, account: &Account, more: u64, stage: Stage) -> bool {
        if stage != Stage::Receiving || self.is_writing {
            self.rest(stage);
        }
        if !account.must_wait_for(more) {
            if !self.has_large_request || self.front.waiting.exempt() != self.id {
                self.rest(stage);
            }
            return true;
        }
        let exempt = stage == Stage::Receiving && self.front.waiting.exempts(self.id, &mut self.place);
        self.has_large_request |= exempt && more > 0;
        self.set_waits(stage == Stage::Receiving && !exempt);
        exempt
    }

    /// The client needs no further memory at present.
    #[inline]
    pub(crate) fn rest(&mut self, stage: Stage) {
        let waiting = &self.front.waiting;
        if stage != Stage::Receiving && waiting.exempt() == self.id {
            waiting.finished.fetch_add(1, Ordering::Relaxed);
        }
        (self.is_writing, self.has_large_request) = (stage == Stage::Writing && waiting.exempt() == self.id, false);
        if self.is_writing {
            waiting.writer.store(self.id, Ordering::Relaxed);
        } else {
            end_turn(&self.front, self.id, self.place.take());
        }
        self.set_waits(false);
    }

    /// While a client waits and nothing is freed, the largest one is disconnected.
    pub(crate) fn set_waits(&mut self, waits: bool) {
        match (std::mem::replace(&mut self.waits, waits), waits) {
            (false, true) => _ = self.front.waiting.count.fetch_add(1, Ordering::Relaxed),
            (true, false) => _ = self.front.waiting.count.fetch_sub(1, Ordering::Relaxed),
            _ => {}
        }
    }
}

impl Drop for Permission {
    fn drop(&mut self) {
        self.rest(Stage::Replying);
    }
}

#[inline]
fn end_turn(front: &FrontConfig, id: u64, place: Option<u64>) {
    front.wake(front.waiting.leave(id, place));
}

#[derive(Debug)]
struct Relief {
    /// Bytes of each client at the last check.
    held: HashMap<u64, u64>,
    /// Disconnected, but still in the list.
    leaving: HashSet<u64>,
    refused: u64,
    /// When that number last grew.
    refused_at: Option<Instant>,
    /// Since when clients wait, and when that was last seen.
    wait: Option<(Instant, Instant)>,
    /// When a client was last disconnected after a wait.
    helped: Option<Instant>,
    /// Bytes that clients have freed by themselves since then.
    freed: u64,
    /// The exempt client, and since when.
    exempt: Option<(u64, Instant)>,
    /// Clients held far too much at the last check. One check is not enough: while a connection takes a reply, its
    /// account can show the reply twice.
    over: bool,
}

impl Relief {
    fn new(memory: &Ledger) -> Relief {
        Relief {
            held: HashMap::new(),
            leaving: HashSet::new(),
            refused: memory.refused(),
            refused_at: None,
            wait: None,
            helped: None,
            freed: 0,
            exempt: None,
            over: false,
        }
    }

    fn is_calm(&self, memory: &Ledger) -> bool {
        // A large reply may find no room long before memory is short.
        !memory.is_short() && self.wait.is_none() && self.refused == memory.refused()
    }

    /// Ends the exemption of a client that takes too long.
    fn pass_on(&mut self, now: Instant, front: &FrontConfig) {
        let id = front.waiting.exempt();
        match self.exempt {
            Some((exempt, since)) if exempt == id => {
                if now.duration_since(since) >= if front.waiting.is_writing(id) { WRITES_FOR } else { EXEMPT_FOR } {
                    end_turn(front, id, None);
                }
            }
            _ => self.exempt = Some((id, now)),
        }
    }

    fn do_replies_wait(&self, now: Instant) -> bool {
        self.refused_at.is_some_and(|at| now.duration_since(at) <= ASKS_AGAIN)
    }

    /// Whether a gathered reply cannot be completed beside so many `buffered` bytes. Reservations are then no fault of
    /// their clients, and no excuse for the others.
    fn do_buffers_block_a_reply(&self, now: Instant, memory: &Ledger, buffered: u64) -> bool {
        buffered > memory.limit() / BLOCKING_PARTS && self.do_replies_wait(now) && memory.has_refused_part()
    }

    /// Restarts a wait for which no client is at fault. None can read a `reserved` reply before the shards have sent it.
    /// And many similar clients that finish their `turns` are only slow.
    fn excuse(&mut self, now: Instant, memory: &Ledger, reserved: u64, turns: u64) {
        let largest = self.held.values().copied().max().unwrap_or(0);
        let are_slow = turns > 0 && largest < memory.limit() / EXCESS_PARTS || is_modest(largest, memory);
        if reserved > memory.limit() / 2 || are_slow && !self.do_replies_wait(now) {
            self.wait = None;
        }
    }

    /// Checks `clients` (ids and bytes) and returns those to disconnect.
    fn look(&mut self, now: Instant, memory: &Ledger, waiting: u64, clients: &[(u64, u64)]) -> Vec<u64> {
        let held: HashMap<u64, u64> = clients.iter().copied().collect();
        let bytes_now = |id: &u64| held.get(id).copied().unwrap_or(0);
        // Memory of disconnected clients is no progress of the others.
        let freed = self.held.iter().filter(|(id, _)| !self.leaving.contains(id));
        self.freed += freed.map(|(id, before)| before.saturating_sub(bytes_now(id))).sum::<u64>();
        self.leaving.retain(|id| held.contains_key(id));
        let mut largest: Vec<(u64, u64)> =
            clients.iter().copied().filter(|(id, _)| !self.leaving.contains(id)).collect();
        largest.sort_unstable_by_key(|(id, bytes)| (std::cmp::Reverse(*bytes), *id));
        // Only these clients count. Disconnecting them does not free the memory of others, such as the program around
        // an embedded node.
        let (mut used, limit): (u64, u64) = (largest.iter().map(|(_, bytes)| bytes).sum(), memory.limit());

        // One client may exceed the limit with a request or reply that the node has accepted, unless others wait.
        let is_accepted = |bytes: &u64| (limit - limit / EXCESS_PARTS..=memory.max_client_bytes()).contains(bytes);
        let counted = used - largest.first().map(|(_, bytes)| *bytes).filter(is_accepted).unwrap_or(0);

        let refused = std::mem::replace(&mut self.refused, memory.refused());
        self.refused_at = if refused == self.refused { self.refused_at } else { Some(now) };
        if waiting > 0 || refused != self.refused || counted > limit {
            self.wait = Some((self.wait.map_or(now, |(since, _)| since), now));
        }
        self.wait.take_if(|(_, seen)| now.duration_since(*seen) > ASKS_AGAIN);
        if self.wait.is_none() || self.freed > limit / PROGRESS_PARTS {
            self.wait = self.wait.map(|(_, seen)| (now, seen));
            self.freed = 0;
        }

        let before = std::mem::replace(&mut self.over, counted > limit.saturating_add(limit / EXCESS_PARTS));
        let over = before && self.over;
        let stuck = |(since, seen)| now.duration_since(since) >= PATIENCE && Some(seen) > self.helped;
        let mut stuck = self.wait.is_some_and(stuck);
        let mut gone = Vec::new();
        for (id, bytes) in largest {
            if bytes == 0 || !(stuck || over && used > limit) {
                break;
            }
            if std::mem::take(&mut stuck) {
                self.wait = now.checked_sub(PATIENCE - NEXT).map(|since| (since, now));
                (self.helped, self.freed) = (Some(now), 0);
            }
            used -= bytes;
            self.leaving.insert(id);
            gone.push(id);
        }
        self.held = held;
        gone
    }

    fn rest(&mut self, memory: &Ledger) {
        if !self.held.is_empty() {
            *self = Relief::new(memory);
        }
    }
}

/// Disconnects clients while memory does not suffice for all. Runs as long as the node.
pub(crate) async fn relieve(front: Arc<FrontConfig>) {
    let memory = front.ledger.clone();
    let (mut relief, log) = (Relief::new(&memory), LogLimit::default());
    loop {
        if relief.is_calm(&memory) && front.waiting.count.load(Ordering::Relaxed) == 0 {
            relief.rest(&memory);
            crate::clock::next_multiple_of(CALM_LOOK).await;
            continue;
        }
        let mut clients = front.clients_holding(if memory.is_over() { 1 } else { SMALL_CLIENT_BYTES });
        // A write ends by its deadline. Until then, no client is at fault for the wait.
        let is_writing = clients.extract_if(.., |client| front.waiting.is_writing(client.id)).count() > 0;
        // Subscribers share their messages.
        let unread: u64 = clients.iter().map(|c| c.account.unread()).sum();
        let sharers = (unread / memory.messages().max(1)).max(1);
        let now = Instant::now();
        let buffered =
            |account: &Account| account.bytes().saturating_sub(account.reserved()) + account.unread() / sharers;
        let only_buffers =
            relief.do_buffers_block_a_reply(now, &memory, clients.iter().map(|c| buffered(&c.account)).sum());
        let reserved = |account: &Account| if only_buffers { 0 } else { account.reserved() };
        let bytes = Vec::from_iter(clients.iter().map(|c| (c.id, buffered(&c.account) + reserved(&c.account))));
        let waiting = if is_writing { 0 } else { front.waiting.count.load(Ordering::Relaxed) };
        relief.pass_on(now, &front);
        let reserved = clients.iter().map(|client| reserved(&client.account)).sum();
        relief.excuse(now, &memory, reserved, front.waiting.finished.swap(0, Ordering::Relaxed));
        let gone = relief.look(now, &memory, waiting, &bytes);
        for client in clients.iter().filter(|c| gone.contains(&c.id)) {
            disconnect(&front, client, &log);
        }
        drop(clients);
        tokio::time::sleep(LOOK).await;
    }
}

fn disconnect(front: &FrontConfig, client: &ClientInfo, log: &LogLimit) {
    let bytes = client.account.bytes() + client.account.unread();
    client.disconnect();
    front.stats.clients_evicted.fetch_add(1, Ordering::Relaxed);
    if let Some(left_out) = log.allow() {
        let (used, limit) = (front.ledger.used(), front.ledger.limit());
        let name = String::from_utf8_lossy(&client.name()).into_owned();
        tracing::warn!(
            addr = %client.peer, name, bytes, used, limit, left_out,
            "client disconnected: clients need more memory than they may have, and this one holds most of it"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::NodeId;

    const MB: u64 = 1024 * 1024;

    #[test]
    fn clients_beyond_the_limit_go_until_the_rest_fits() {
        let memory = Ledger::new(100 * MB);
        let accounts: Vec<_> = [10, 50, 30, 40].map(|mb| (memory.open(), mb * MB)).into();
        accounts.iter().for_each(|(account, bytes)| account.set_held(*bytes));
        let clients: Vec<(u64, u64)> = (1..).zip(accounts.iter().map(|(_, bytes)| *bytes)).collect();
        let mut relief = Relief::new(&memory);
        let start = Instant::now();
        let at = |looks: u32| start + looks * LOOK;
        assert!(relief.look(at(0), &memory, 0, &clients).is_empty(), "the excess may be short");
        assert_eq!(relief.look(at(1), &memory, 0, &clients), [2], "130 MB are held, 80 MB without the largest");
        assert!(relief.look(at(2), &memory, 0, &clients).is_empty(), "the client is still leaving");
        accounts[1].0.set_held(0);
        accounts[0].0.set_held(60 * MB);
        let clients = [(1, 60 * MB), (3, 30 * MB), (4, 40 * MB)];
        assert!(relief.look(at(3), &memory, 0, &clients).is_empty());
        assert_eq!(relief.look(at(4), &memory, 0, &clients), [1]);
    }

    #[test]
    fn one_request_or_reply_may_exceed_the_limit_until_others_wait() {
        let (memory, start) = (Ledger::new(100 * MB), Instant::now());
        let gone = |waiting, bytes| {
            let mut relief = Relief::new(&memory);
            let looks =
                (0..200u32).map(|look| relief.look(start + look * LOOK, &memory, waiting, &[(1, bytes), (2, MB)]));
            looks.flatten().next()
        };
        assert_eq!(gone(0, memory.max_reply_bytes()), None);
        assert_eq!((gone(1, memory.max_reply_bytes()), gone(0, 200 * MB)), (Some(1), Some(1)));
    }

    #[test]
    fn clients_that_read_are_kept_after_the_limit_fell() {
        let memory = Ledger::new(100 * MB);
        let mut relief = Relief::new(&memory);
        let start = Instant::now();
        for look in 0..150u64 {
            let left = 60 * MB - look * 60 * MB / 150;
            let gone = relief.look(start + look as u32 * LOOK, &memory, 0, &[(1, left), (2, left)]);
            assert!(gone.is_empty(), "after {look} looks");
        }
        // Memory beyond the limit that is not read goes after a while. Other holders do not count.
        let mut relief = Relief::new(&memory);
        let other = memory.open();
        other.set_held(500 * MB);
        let gone =
            (0..100u32).flat_map(|look| relief.look(start + look * LOOK, &memory, 0, &[(1, 50 * MB), (2, 60 * MB)]));
        assert_eq!(gone.collect::<Vec<_>>(), [2]);
    }

    #[test]
    fn the_largest_client_is_disconnected_if_others_wait_too_long() {
        let memory = Ledger::new(100 * MB);
        let (large, small) = (memory.open(), memory.open());
        large.set_held(60 * MB);
        small.set_held(30 * MB);
        let mut clients = [(1, 60 * MB), (2, 30 * MB)];
        let mut relief = Relief::new(&memory);
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        assert!(relief.look(at(0), &memory, 0, &clients).is_empty());
        assert!(relief.look(at(5000), &memory, 0, &clients).is_empty(), "no client needs their memory");
        assert!(small.reserve(20 * MB).is_none());
        assert!(relief.look(at(5020), &memory, 0, &clients).is_empty());
        assert!(small.reserve(20 * MB).is_none());
        clients[0].1 = 50 * MB;
        assert!(relief.look(at(6010), &memory, 1, &clients).is_empty());
        assert!(relief.look(at(6900), &memory, 1, &clients).is_empty());
        // A few bytes are no progress.
        clients[0].1 = 49 * MB;
        assert_eq!(relief.look(at(7020), &memory, 1, &clients), [1]);
        assert!(relief.look(at(7040), &memory, 1, &clients).is_empty(), "the others have time to use the memory");
        assert_eq!(relief.look(at(7130), &memory, 1, &clients[1..]), [2]);
    }

    #[test]
    fn one_client_at_a_time_finishes_a_large_request() {
        let memory = Ledger::new(8 * MB);
        let front = Arc::new(FrontConfig::new(NodeId(1), "test"));
        let accounts = [memory.open(), memory.open()];
        accounts.iter().for_each(|account| account.set_held(4 * MB));
        let [mut one, mut two] = [1, 2].map(|id| Permission::new(front.clone(), id));
        assert!(one.ask(&accounts[0], 0, Stage::Receiving) && one.ask(&accounts[0], 0, Stage::Receiving));
        assert_eq!(front.waiting.count.load(Ordering::Relaxed), 0, "the exempt client does not wait");
        assert!(!two.ask(&accounts[1], 0, Stage::Receiving));
        assert_eq!(front.waiting.count.load(Ordering::Relaxed), 1);
        assert!(!one.ask(&accounts[0], 0, Stage::Replying), "its request is complete, its reply waits like any other");
        assert!(two.ask(&accounts[1], 0, Stage::Receiving));
        drop(two);
        assert!(one.ask(&accounts[0], 0, Stage::Receiving));
        accounts[0].set_held(0);
        assert!(one.ask(&accounts[0], 0, Stage::Receiving));
        assert_eq!(front.waiting.count.load(Ordering::Relaxed), 0);
        assert_eq!(front.waiting.exempt(), 0);
    }

    #[test]
    fn large_requests_take_turns_from_their_first_bytes_to_their_reply() {
        let memory = Ledger::new(8 * MB);
        let front = Arc::new(FrontConfig::new(NodeId(1), "test"));
        let (account, mut clients) = (memory.open(), [1, 2, 3].map(|id| Permission::new(front.clone(), id)));
        let mut may = |i: usize| clients[i].ask(&account, 8 * MB, Stage::Receiving);
        assert_eq!([0, 2, 1].map(&mut may), [true, false, false], "before they have allocated anything");
        assert!(clients[0].ask(&account, 0, Stage::Receiving));
        clients[0].rest(Stage::Writing);
        let (mut relief, start) = (Relief::new(&memory), Instant::now());
        [start, start + 4 * EXEMPT_FOR].into_iter().for_each(|now| relief.pass_on(now, &front));
        let mut may = |i: usize| clients[i].ask(&account, 8 * MB, Stage::Receiving);
        assert_eq!([1, 2].map(&mut may), [false, false], "until the write is answered");
        assert_eq!([0, 1, 2].map(&mut may), [false, false, true], "in the order of their arrival");
        let [mut first, second, third] = clients;
        drop((second, third));
        assert!(first.ask(&account, 8 * MB, Stage::Receiving));
    }

    #[test]
    fn an_exempt_client_that_stops_in_a_request_loses_its_exemption() {
        let memory = Ledger::new(8 * MB);
        let front = Arc::new(FrontConfig::new(NodeId(1), "test"));
        let accounts = [memory.open(), memory.open()];
        accounts.iter().for_each(|account| account.set_held(4 * MB));
        let [mut stopped, mut other] = [1, 2].map(|id| Permission::new(front.clone(), id));
        let (mut relief, start) = (Relief::new(&memory), Instant::now());
        assert!(stopped.ask(&accounts[0], 0, Stage::Receiving));
        relief.pass_on(start, &front);
        relief.pass_on(start + EXEMPT_FOR / 2, &front);
        assert!(!other.ask(&accounts[1], 0, Stage::Receiving));
        relief.pass_on(start + EXEMPT_FOR, &front);
        assert!(other.ask(&accounts[1], 0, Stage::Receiving));
        assert!(!stopped.ask(&accounts[0], 0, Stage::Receiving), "it waits for its next turn");
    }

    #[test]
    fn a_large_reply_without_room_is_noticed_before_memory_is_short() {
        let memory = Ledger::new(100 * MB);
        let [idle, asks] = [(); 2].map(|()| memory.open());
        idle.set_held(70 * MB);
        let mut relief = Relief::new(&memory);
        assert!(relief.is_calm(&memory));
        let start = Instant::now();
        let mut gone = Vec::new();
        for look in 0..60 {
            assert!(asks.reserve(40 * MB).is_none());
            assert!(!relief.is_calm(&memory));
            gone.extend(relief.look(start + look * LOOK, &memory, 0, &[(1, 70 * MB)]));
        }
        assert_eq!(gone, [1]);
        idle.set_held(0);
        assert!(relief.look(start + 100 * LOOK, &memory, 0, &[]).is_empty() && relief.is_calm(&memory));
    }

    #[test]
    fn small_clients_stay_while_a_slow_node_is_within_its_limit() {
        for (bytes, count, stay) in [(80_000, 40, true), (80_000, 110, false), (MB, 3, false)] {
            let (memory, began) = (Ledger::new(8 * MB), Instant::now());
            let (all, clients) = (memory.open(), Vec::from_iter((1..=count).map(|id| (id, bytes))));
            all.set_held(count * bytes);
            let mut relief = Relief::new(&memory);
            let keeps_all = |check| {
                relief.excuse(began + check * LOOK, &memory, 0, 0);
                relief.look(began + check * LOOK, &memory, count, &clients).is_empty()
            };
            assert_eq!((0..200u32).all(keeps_all), stay, "{count} of {bytes}");
        }
    }
}
