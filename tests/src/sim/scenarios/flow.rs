//! Large values, slow links, and little memory for clients.

use super::merge_mutants::finds;
use super::*;
use crema_core::Term;
use crema_core::mutant::Mutant;
use crema_shard::{MemoryOptions, ReadLevel};

/// 100 Mbit/s in bytes per second.
const SLOW: u64 = 12_500_000;
const MB: usize = 1 << 20;

fn large(bytes: usize) -> Command {
    set(&"x".repeat(bytes))
}

impl Scenario {
    pub(super) fn terms(&self) -> Vec<Term> {
        let term = |s| {
            self.world
                .alive()
                .iter()
                .filter_map(|n| Some(self.world.host(*n)?.replicas().get(s)?.leadership().term))
                .max()
        };
        self.world.shards().into_iter().filter_map(term).collect()
    }

    /// In simulated milliseconds.
    fn timed(&mut self, node: NodeId, key: &str, command: &Command) -> u64 {
        let conn = self.world.connect();
        let began = self.world.now();
        let asked = self.ask(node, conn, key, command, PATIENCE);
        while !self.answers.contains_key(&asked) {
            self.run(1);
            assert!(self.world.now() - began < 6_000 * MS, "no answer\n{}", self.world.trace.tail(60));
        }
        assert!(replied(&self.answers.get(&asked).cloned()), "{:?}", self.answers.get(&asked));
        (self.world.now() - began) / MS
    }
}

#[test]
fn a_large_value_on_a_slow_link_causes_no_election_and_little_delay() {
    let mut s = Scenario::with_shards(Options { shards: 8, ..Options::default() }, |_| {});
    s.run(3_000);
    let node = s.world.leader(ShardId(0)).expect("a leader");
    let [gateway, _] = s.others(node);
    s.world.conditions.bandwidth = Some(SLOW);
    let terms = s.terms();
    let conn = s.world.connect();
    let key = s.world.key_of(ShardId(0), "large");
    let write = s.ask(gateway, conn, &key, &large(8 * MB - 100), PATIENCE);
    let others: Vec<String> = (1..8).map(|i| s.world.key_of(ShardId(i), "small")).collect();
    let mut slowest = 0;
    for i in 0..200 {
        let gateway = s.world.ids()[i % 3];
        slowest = slowest.max(s.timed(gateway, &others[i % others.len()], &set("v")));
    }
    assert_eq!(s.answer(write, 5_000), Some(ClientResult::Reply(Reply::Ok)));
    assert_eq!(s.terms(), terms, "an election");
    assert!(slowest < 250, "a small write took {slowest} ms");
}

#[test]
fn a_large_write_gets_memory_during_small_writes() {
    // Larger than the sixteenth of their memory that leaders accept in writes at once.
    let memory = MemoryOptions { max_memory: 64 * MB as u64, eviction: None };
    let mut s = Scenario::with_options(Options { memory, ..Options::default() }, |_| {});
    let leader = s.leader();
    let [gateway, _] = s.others(leader);
    s.expect(leader, "small", set("0"), Reply::Ok);
    let conns: Vec<_> = (0..20).map(|_| s.world.connect()).collect();
    let one = s.world.connect();
    let mut write = None;
    for round in 0..100 {
        conns.iter().for_each(|conn| _ = s.ask(gateway, *conn, "small", &set("v"), PATIENCE));
        if round == 50 {
            write = Some(s.ask(gateway, one, "large", &large(5 * MB), PATIENCE));
        }
        s.run(1);
    }
    let answer = write.and_then(|write| s.answer(write, 1_000));
    assert_eq!(answer, Some(ClientResult::Reply(Reply::Ok)));
}

#[test]
fn large_replies_through_another_node_arrive_without_an_error() {
    let options = Options { client_memory: 64 << 20, ..Options::default() };
    let mut s = Scenario::with_shards(Options { shards: 2, ..options }, |_| {});
    s.run(3_000);
    let leader = s.leader();
    let [gateway, _] = s.others(leader);
    let key = s.world.key_of(SHARD, "large");
    s.expect(leader, &key, large(MB), Reply::Ok);
    s.world.conditions.bandwidth = Some(10 * SLOW);
    let conn = s.world.connect();
    let reads: Vec<_> = (0..200).map(|_| s.ask(gateway, conn, &key, &Command::Get, PATIENCE)).collect();
    let small = s.world.key_of(SHARD, "small");
    let slowest = (0..40).map(|_| s.timed(gateway, &small, &Command::Get)).max();
    for read in reads {
        let Some(ClientResult::Reply(Reply::Bulk(value))) = s.answer(read, 5_000) else { panic!("no value") };
        assert_eq!(value.len(), MB);
        s.answers.remove(&read);
    }
    assert!(slowest < Some(50), "a small read took {slowest:?} ms");
}

#[test]
fn large_replies_of_the_own_node_wait_for_no_tick() {
    let mut s = Scenario::with_options(Options { client_memory: 256 << 20, ..Options::default() }, |_| {});
    let leader = s.leader();
    s.expect(leader, "large", large(MB / 2), Reply::Ok);
    let conns: Vec<_> = (0..100).map(|_| s.world.connect()).collect();
    let reads: Vec<_> = conns.iter().map(|conn| s.ask(leader, *conn, "large", &Command::Get, PATIENCE)).collect();
    s.run(20);
    assert!(reads.iter().all(|read| replied(&s.answers.get(read).cloned())));
}

#[test]
fn shards_take_turns_with_their_large_replies() {
    let options = Options { shards: 6, client_memory: 256 << 20, ..Options::default() };
    let mut s = Scenario::with_shards(options, |_| {});
    s.run(3_000);
    let leader = s.leader();
    let [gateway, _] = s.others(leader);
    let later = (1..6).map(ShardId).find(|shard| s.world.leader(*shard) == Some(leader)).expect("a second shard");
    let [hot, other] = [SHARD, later].map(|shard| s.world.key_of(shard, "large"));
    [&hot, &other].into_iter().for_each(|key| s.expect(leader, key, large(MB / 2), Reply::Ok));
    s.world.conditions.bandwidth = Some(SLOW);
    let conns: Vec<_> = (0..50).map(|_| s.world.connect()).collect();
    conns.iter().for_each(|conn| _ = s.ask(gateway, *conn, &hot, &Command::Get, PATIENCE));
    s.run(100);
    // The replies of the hot shard need two seconds.
    let took = s.timed(gateway, &other, &Command::Get);
    assert!(took < 700, "{took} ms");
}

#[test]
fn a_reply_that_can_never_fit_is_refused_with_the_reason() {
    let mut s = Scenario::with_options(Options { client_memory: 100_000, ..Options::default() }, |_| {});
    let [gateway, _] = s.others(s.leader());
    assert_eq!(s.reply_to(gateway, "setrange k 30000000 x"), ":30000001");
    let conn = s.world.connect();
    let asked = s.ask(gateway, conn, "k", &Command::Get, PATIENCE);
    let refused = Reply::Error(crema_core::OpError::ReplyTooLarge);
    assert_eq!(s.answer(asked, 1_000), Some(ClientResult::Reply(refused)));
    s.expect(gateway, "other", set("v"), Reply::Ok);
}

/// A client asks four shards for 40 values of this size, and then another client for one. Returns how many of the 40
/// arrive first.
fn replies_before_a_later_client(seed: u64, bytes: usize) -> usize {
    let options = Options { seed, shards: 4, client_memory: 100_000, local_reads: false, ..Options::default() };
    let (mut s, node) = (Scenario::with_shards(options, |_| {}), NodeId(1));
    s.run(3_000);
    let keys = Vec::from_iter((0..4).map(|shard| s.world.key_of(ShardId(shard), "large")));
    keys.iter().for_each(|key| s.expect(node, key, large(bytes), Reply::Ok));
    let [greedy, later] = [(); 2].map(|()| s.world.connect());
    let all = Vec::from_iter(keys.iter().cycle().take(40).map(|key| s.ask(node, greedy, key, &Command::Get, PATIENCE)));
    s.run(10);
    let asked = s.ask(node, later, &keys[0], &Command::Get, PATIENCE);
    assert!(replied(&s.answer(asked, 10_000)));
    all.iter().filter(|asked| s.answers.contains_key(asked)).count()
}

#[test]
fn a_pipeline_of_replies_beyond_the_pool_starves_no_other_client() {
    finds(Mutant::StarvedRequest, |seed| replies_before_a_later_client(seed, 200_000) < 15);
}

#[test]
fn requests_and_replies_of_any_size_all_get_their_memory_through_a_failover() {
    use crema_shard::memory::{Admission, Class, Size};
    for seed in 1..=4 {
        let options = Options { seed, client_memory: 300_000, local_reads: false, ..Options::default() };
        let (mut s, mut rng) = (Scenario::with_options(options, |_| {}), crema_shard::sim::rng::Rng::new(seed));
        let (leader, [node, _]) = (s.leader(), s.others(s.leader()));
        // Each client reserves, writes, and reads its value while it still has the memory of the write.
        let mut clients = Vec::from_iter((0..30).map(|_| {
            let (conn, bytes) = (s.world.connect(), *rng.pick(&[1_000, 30_000, 70_000, 400_000]));
            (conn, bytes, s.world.account(node, conn).reservation(Class::Request), None)
        }));
        let (fails_at, mut most_queued) = (rng.range(5, 50), 0);
        for step in 0..3_000 {
            clients.retain_mut(|(conn, bytes, reservation, read)| {
                let (key, cost) = (format!("k{}", conn.0), Size { bytes: *bytes, operation_bytes: 0 }.cost(3));
                if read.is_none() && reservation.grow_to(cost) == Admission::Granted {
                    s.ask(node, *conn, &key, &large(*bytes as usize), PATIENCE);
                    *read = Some(s.ask(node, *conn, &key, &Command::Get, PATIENCE));
                }
                let Some(result) = read.and_then(|read| s.answers.get(&read)) else { return true };
                assert!(matches!(result, ClientResult::Reply(Reply::Bulk(value)) if value.len() as u64 == *bytes));
                false
            });
            most_queued = s.world.client_memory(node).queued().max(most_queued);
            if step == fails_at {
                s.world.kill(leader);
            }
            s.run(2);
        }
        assert_eq!((clients.len(), s.world.client_memory(node).used(), most_queued > 10), (0, 0, true), "seed {seed}");
    }
}

#[test]
fn the_ledger_is_empty_after_all_replies() {
    finds(Mutant::LeakedReservation, |seed| {
        let mut s = Scenario::with_options(Options { seed, ..Options::default() }, |_| {});
        let ([gateway, _], conn) = (s.others(s.leader()), s.world.connect());
        s.expect(gateway, "k", large(100_000), Reply::Ok);
        (0..20).for_each(|_| _ = s.ask(gateway, conn, "k", &Command::Get, PATIENCE));
        s.world.run_for(Duration::from_secs(3));
        std::mem::take(&mut s.world.violations).is_empty() && s.world.client_memory(gateway).used() == 0
    });
}

#[test]
fn reads_of_a_disconnected_client_are_stopped() {
    let mut s = Scenario::with_options(Options { client_memory: 8 << 20, ..Options::default() }, |_| {});
    let leader = s.leader();
    let [gateway, _] = s.others(leader);
    s.expect(leader, "k", large(MB), Reply::Ok);
    s.world.conditions.bandwidth = Some(SLOW);
    let conn = s.world.connect();
    (0..100).for_each(|_| _ = s.ask(gateway, conn, "k", &Command::Get, PATIENCE));
    s.run(100);
    s.world.close(gateway, conn);
    s.run(100);
    let sent = |s: &Scenario| s.world.sent_bytes(leader);
    let before = sent(&s);
    s.run(2_000);
    // The window, one more part, and heartbeats may still arrive.
    assert!(sent(&s) - before < 2 * MB as u64, "{} bytes sent for a closed connection", sent(&s) - before);
    assert_eq!(s.world.host(gateway).map(|h| h.in_flight()), Some(0));
}

#[test]
fn writes_of_a_closed_connection_do_not_block_other_clients() {
    let mut s = Scenario::new();
    let leader = s.leader();
    let [gateway, _] = s.others(leader);
    s.expect(gateway, "k", set("0"), Reply::Ok);
    // All writes are still open when the connection closes.
    s.world.blocks.push(Block { from: Some(leader), to: Some(gateway), kind: Some(KIND_ANSWERS) });
    let conn = s.world.connect();
    (0..10).for_each(|_| _ = s.ask(gateway, conn, "n", &Command::Incr, PATIENCE));
    s.run(50);
    s.world.close(gateway, conn);
    s.world.blocks.clear();
    s.expect(gateway, "k", set("1"), Reply::Ok);
    s.expect(gateway, "n", Command::Get, bulk("10"));
}

#[test]
fn a_local_read_of_a_large_value_needs_no_reservation_on_other_nodes() {
    let mut s =
        Scenario::with_options(Options { client_memory: 100_000, local_reads: false, ..Options::default() }, |_| {});
    let leader = s.leader();
    s.expect(leader, "k", large(50_000), Reply::Ok);
    let conn = s.world.connect();
    let read = Command::Get.encode("k");
    let level = ReadLevel::Local;
    let token = s.world.submit_read(leader, conn, "k", read, level, PATIENCE).expect("a placement");
    assert!(replied(&s.answer((conn, token), 500)));
}

#[test]
fn clients_that_ask_for_more_memory_than_a_node_has_cause_no_election() {
    let options = Options { shards: 4, client_memory: 8 << 20, ..Options::default() };
    let mut s = Scenario::with_shards(options, |_| {});
    s.run(3_000);
    let keys = Vec::from_iter((0..4).map(|shard| s.world.key_of(ShardId(shard), "large")));
    keys.iter().for_each(|key| s.expect(NodeId(1), key, large(MB), Reply::Ok));
    s.world.conditions.bandwidth = Some(SLOW);
    let terms = s.terms();
    for (client, node) in s.world.ids().into_iter().cycle().take(15).enumerate() {
        let conn = s.world.connect();
        keys.iter().cycle().take(40).for_each(|key| _ = s.ask(node, conn, key, &Command::Get, PATIENCE));
        if client % 2 == 0 {
            s.world.close(node, conn);
        }
    }
    for node in s.world.ids().into_iter().cycle().take(30) {
        s.expect(node, "small", set("v"), Reply::Ok);
        s.run(100);
        s.answers.clear();
    }
    assert_eq!(s.terms(), terms, "an election");
}
