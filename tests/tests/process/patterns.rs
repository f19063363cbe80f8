//! Usual programs, with concurrent clients at all nodes. The same code runs against Redis.

use super::*;
use crema_tests::compare::{NO_MODEL, Redis};
use crema_tests::process::resp::encode;
use crema_tests::skip::skip;
use std::collections::BTreeSet;

const CLIENTS: usize = 6;
const ROUNDS: usize = 20;
const TOTAL: usize = CLIENTS * ROUNDS;

const PATTERNS: [fn(&Run<'_>); 10] = [
    lock_with_a_pipeline,
    counter_with_watch,
    limiter_by_time,
    queue_with_separate_data,
    messages_of_scripts,
    messages_of_clients,
    cache_with_redirect,
    election,
    clearing_with_one_scan,
    counting_keys_that_move,
];

/// One run of all patterns.
struct Run<'a> {
    addrs: &'a [SocketAddr],
    /// Replaces each `#` in commands, so that runs have other keys, in other shards.
    number: usize,
}

struct Conn(Client, usize);

impl Conn {
    /// Sends the commands at once. They are separated by `; `. No reply may be an error.
    fn pipeline(&mut self, commands: &str) -> Vec<Value> {
        let (commands, mut bytes) = (commands.replace('#', &self.1.to_string()), Vec::new());
        for command in commands.split("; ") {
            let words = Vec::from_iter(command.split(' ').map(|word| word.replace('·', " ")));
            encode(&Vec::from_iter(words.iter().map(String::as_bytes)), &mut bytes);
        }
        self.0.send(&bytes).unwrap();
        let replies = Vec::from_iter(commands.split("; ").map(|command| self.0.read().expect(command)));
        assert!(!replies.iter().any(|reply| matches!(reply, Value::Error(_))), "{commands}: {replies:?}");
        replies
    }

    /// The last reply.
    fn call(&mut self, commands: &str) -> String {
        shown(self.pipeline(commands).last().unwrap())
    }

    fn number(&mut self, commands: &str) -> usize {
        self.call(commands).parse().unwrap_or(0)
    }

    /// The last element of the next message.
    fn payload(&mut self) -> String {
        let Value::Array(parts) = self.0.read().expect("a message") else { panic!("no message") };
        shown(parts.last().unwrap())
    }
}

impl Run<'_> {
    fn connect(&self, client: usize) -> Conn {
        Conn(Client::connect(self.addrs[client % self.addrs.len()], REPLY).unwrap(), self.number)
    }

    /// Runs all rounds of all clients. Each round gets a number of its own.
    fn rounds<T: Send>(&self, round: impl Fn(&mut Conn, usize) -> T + Sync) -> Vec<T> {
        let rounds_of = |client| {
            let mut conn = self.connect(client);
            Vec::from_iter((0..ROUNDS).map(|i| round(&mut conn, client * ROUNDS + i)))
        };
        std::thread::scope(|scope| {
            let threads = Vec::from_iter((0..CLIENTS).map(|client| scope.spawn(move || rounds_of(client))));
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
        })
    }

    /// What three subscribers get while the clients publish.
    fn heard(&self, channel: &str, publish: impl Fn(usize) -> String + Sync) -> [Vec<String>; 3] {
        let mut subscribers = [0, 1, 2].map(|client| self.connect(client));
        subscribers.iter_mut().for_each(|subscriber| _ = subscriber.call(&format!("SUBSCRIBE {channel}")));
        self.rounds(|conn, round| conn.call(&publish(round)));
        subscribers.map(|mut subscriber| Vec::from_iter((0..TOTAL).map(|_| subscriber.payload())))
    }
}

fn lock_with_a_pipeline(run: &Run<'_>) {
    run.rounds(|conn, _| {
        while conn.call("SET lock:# 1 NX") != "OK" {}
        let value = conn.number("GET value:#");
        conn.call(&format!("SET value:# {}; DEL lock:#", value + 1));
    });
    assert_eq!(run.connect(0).number("GET value:#"), TOTAL);
}

fn counter_with_watch(run: &Run<'_>) {
    run.rounds(|conn, round| {
        assert_eq!(conn.call(&format!("WATCH own:#:{round} mine:#:{round}; MULTI; INCR own:#:{round}; EXEC")), "[1]");
        loop {
            let count = conn.number("WATCH count:#; GET count:#") + 1;
            if conn.call(&format!("MULTI; SET count:# {count}; INCR copy:#; EXEC")) != "nil" {
                return;
            }
        }
    });
    assert_eq!(run.connect(0).call("MGET count:# copy:#"), format!("[{TOTAL} {TOTAL}]"));
}

fn limiter_by_time(run: &Run<'_>) {
    let script = "if redis.call('zcard',KEYS[1])>=50 then return 0 end \
                  local t=redis.call('time') redis.call('zadd',KEYS[1],t[1],t[1]..'.'..t[2]) return 1";
    let call = format!("EVAL {} 1 window:#", script.replace(' ', "·"));
    let admitted = run.rounds(|conn, _| conn.pipeline(&[&call[..]; 4].join("; ")));
    assert_eq!(admitted.iter().flatten().filter(|reply| **reply == Value::Int(1)).count(), 50);
}

fn queue_with_separate_data(run: &Run<'_>) {
    let done = run.rounds(|conn, round| {
        conn.call(&format!("RPUSH job:#:{round} {round}; RPUSH jobs:# {round}"));
        let job = conn.call("BLMOVE jobs:# active:# LEFT RIGHT 0");
        assert_eq!(conn.call(&format!("LPOP job:#:{job}")), job);
        job
    });
    assert_eq!(BTreeSet::from_iter(done).len(), TOTAL);
}

fn messages_of_scripts(run: &Run<'_>) {
    let call = |_| "EVAL redis.call('publish','numbers:#',redis.call('incr',KEYS[1])) 1 number:#".to_owned();
    for numbers in run.heard("numbers:#", call) {
        assert_eq!(numbers, Vec::from_iter((1..=TOTAL).map(|number| number.to_string())));
    }
}

fn messages_of_clients(run: &Run<'_>) {
    let [one, two, three] = run.heard("chat:#", |round| format!("PUBLISH chat:# {round}"));
    assert_eq!((&two, &three), (&one, &one));
    assert_eq!(BTreeSet::from_iter(one).len(), TOTAL);
}

/// A load balancer has given the two connections of each client to different nodes.
fn cache_with_redirect(run: &Run<'_>) {
    let mut writer = run.connect(2);
    for client in 0..CLIENTS {
        let (mut reader, mut listener) = (run.connect(client), run.connect(client + 1));
        let id = listener.call("CLIENT ID");
        listener.call("SUBSCRIBE __redis__:invalidate");
        let key = format!("cached:{}:{client}", run.number);
        assert_eq!(reader.call(&format!("CLIENT TRACKING ON REDIRECT {id}; GET {key}")), "nil");
        writer.call(&format!("SET {key} new"));
        // `nil` stands for all keys.
        assert!([format!("[{key}]"), "nil".to_owned()].contains(&listener.payload()));
    }
}

fn election(run: &Run<'_>) {
    let won = run.rounds(|conn, round| {
        let (term, me) = (round % ROUNDS, round / ROUNDS);
        let replies = conn.pipeline(&format!("SET leader:#:{term} {me} NX PX 600000; GET leader:#:{term}"));
        assert_eq!(replies[0] == Value::ok(), replies[1] == Value::bulk(me.to_string()), "{replies:?}");
        replies[0] == Value::ok()
    });
    assert_eq!(won.iter().filter(|has_won| **has_won).count(), ROUNDS);
}

fn clearing_with_one_scan(run: &Run<'_>) {
    let mut conn = run.connect(0);
    conn.call(&format!("MSET{}", String::from_iter((0..300).map(|i| format!(" page:#:{i} 1")))));
    conn.call(&format!("MSET{}", String::from_iter((0..2_000).map(|i| format!(" {{long:#}}{i:0600} 1")))));
    assert_eq!(conn.call("SCAN 0 COUNT 1000000").matches(&format!("{{long:{}}}", run.number)).count(), 2_000);
    conn.call(&format!("DEL{}", String::from_iter((0..2_000).map(|i| format!(" {{long:#}}{i:0600}")))));
    let scan = "SCAN 0 MATCH page:#:* COUNT 100000";
    for reply in [conn.call(scan), conn.call(&format!("MULTI; {scan}; EXEC"))] {
        assert!(reply.trim_start_matches('[').starts_with("0 ["), "{reply}");
        assert_eq!(reply.matches("page:").count(), 300);
    }
}

fn counting_keys_that_move(run: &Run<'_>) {
    let mut conn = run.connect(0);
    conn.call(&format!(
        "MSET{}",
        String::from_iter((0..CLIENTS).map(|client| format!(" token:#:{} 1", client * ROUNDS)))
    ));
    let keys = conn.number("DBSIZE");
    run.rounds(|conn, round| {
        let next = if (round + 1) % ROUNDS == 0 { TOTAL + round } else { round + 1 };
        assert_eq!(conn.number(&format!("RENAME token:#:{round} token:#:{next}; DBSIZE")), keys);
        assert_eq!(conn.call("KEYS token:#:*").matches("token").count(), CLIENTS);
    });
}

/// A worker takes a short reply for the end of its work.
fn draining_a_backlog(run: &Run<'_>) {
    let (mut conn, count) = (run.connect(0), 40_000);
    let elements = |before: &str| String::from_iter((0..count).map(|i| format!(" {before}e{i}")));
    let found = |reply: String| reply.matches('e').count();
    conn.call(&format!("RPUSH a{}; ZADD b{}; SADD c{}", elements(""), elements("1 "), elements("")));
    for scan in ["ZSCAN b 0 COUNT 100000", "SSCAN c 0 COUNT 100000"] {
        assert_eq!(found(conn.call(scan)), count, "{scan}");
    }
    assert_eq!(found(conn.call("BLMPOP 0 2 d a LEFT COUNT 100000")), count);
    assert_eq!(found(conn.call("BZMPOP 0 1 b MIN COUNT 100000")), count);

    conn.call(&format!("MSET{}", String::from_iter((0..count).map(|i| format!(" e_{i} 1")))));
    assert_eq!(found(conn.call("KEYS e_*")), count);

    let value = "v".repeat(1 << 20);
    (0..18).for_each(|_| _ = conn.call(&format!("XADD a * e {value}")));
    (0..5).for_each(|_| _ = conn.call(&format!("XADD b * e {value}")));
    assert_eq!(found(conn.call("XREAD STREAMS a 0")), 18);
    conn.call("XGROUP CREATE a g 0; XGROUP CREATE b g 0");
    assert_eq!(found(conn.call("XREADGROUP GROUP g w STREAMS a b > >")), 23);
}

fn run_all(addrs: &[SocketAddr], number: usize) {
    PATTERNS.iter().for_each(|pattern| pattern(&Run { addrs, number }));
}

fn addrs(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.running().into_iter().map(|node| cluster.addr(node, Use::Redis)).collect()
}

#[test]
fn they_work_with_redis() {
    let _turn = turn().unwrap();
    let Some(redis) = Redis::start_model().unwrap() else { return skip("the patterns with Redis", NO_MODEL) };
    run_all(&[redis.addr], 0);
    draining_a_backlog(&Run { addrs: &[redis.addr], number: 0 });
}

#[test]
fn they_work_with_any_number_of_nodes_and_shards() {
    for (nodes, shards) in [(3, 1), (3, 3), (5, 16)] {
        let _turn = turn().unwrap();
        let cluster = Cluster::ready_keeping(Keeps::Memory, nodes, shards, &[NO_DEADLINE]).unwrap();
        run_all(&addrs(&cluster), 0);
        draining_a_backlog(&Run { addrs: &addrs(&cluster), number: 0 });
    }
}

#[test]
fn they_work_during_splits_and_merges() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, 1, &[NO_DEADLINE]).unwrap();
    let addrs = addrs(&cluster);
    std::thread::scope(|scope| {
        let changes = scope.spawn(|| [5, 1].map(|count| cluster.reshape(1, &format!("set-count {count}")).unwrap()));
        (0..).take_while(|_| !changes.is_finished()).for_each(|number| run_all(&addrs, number));
    });
}
