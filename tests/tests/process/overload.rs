//! Excess load causes waiting and no errors, the operator sees its cause, and a read settles an unknown write.

use crate::{REPLY, client, dialogue, expect_problem, shown};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Cluster, Keeps, http, turn, turn_alone};
use rustix::process::Signal;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// Raises its key, and works for its argument in seconds.
const BUSY_SCRIPT: &str =
    "local t = os.clock() while os.clock() - t < tonumber(ARGV[1]) do end return redis.call('INCR', KEYS[1])";

/// Ends the clients of a test, also if it fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

fn pipeline(commands: impl IntoIterator<Item = Vec<String>>) -> Vec<u8> {
    let mut bytes = Vec::new();
    commands.into_iter().for_each(|words| encode(&Vec::from_iter(words.iter().map(String::as_bytes)), &mut bytes));
    bytes
}

fn words(line: &[&str]) -> Vec<String> {
    line.iter().map(|word| (*word).to_owned()).collect()
}

#[test]
fn scripts_for_three_times_the_deadline_all_succeed_and_the_page_shows_the_overload() {
    let _turn = turn_alone().unwrap();
    let cluster = Cluster::ready(3, 1).unwrap();
    let mut clients =
        Vec::from_iter((0..30).map(|n| Client::connect(cluster.addr(n % 3 + 1, Use::Redis), 4 * REPLY).unwrap()));
    let scripts = pipeline((0..50).map(|_| words(&["EVAL", BUSY_SCRIPT, "1", "count", "0.01"])));
    clients.iter_mut().for_each(|client| client.send(&scripts).unwrap());
    expect_problem(&cluster, 1, "overload");
    for client in &mut clients {
        (0..50).map(|_| client.read().unwrap()).for_each(|reply| assert!(matches!(reply, Value::Int(_)), "{reply:?}"));
    }
    dialogue(&mut client(&cluster, 1), "GET count -> 1500");
}

#[test]
fn a_long_script_is_named_and_its_waiting_writes_are_not() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 3, 1, &["--request-deadline-ms=30000"]).unwrap();
    let node = cluster.node_with_most_leaders().unwrap() % 3 + 1;
    let (mut caller, stops) = (client(&cluster, node), AtomicBool::new(false));
    dialogue(&mut caller, "CLIENT SETNAME nightly -> OK\nCONFIG SET slowlog-log-slower-than 500000 -> OK");
    let Value::Bulk(sha) = caller.words(&["SCRIPT", "LOAD", BUSY_SCRIPT]).unwrap() else { panic!("a SHA-1") };
    let sha = String::from_utf8_lossy(&sha).into_owned();
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stops);
        for mut writer in (0..40).map(|_| client(&cluster, node)) {
            let stops = &stops;
            scope.spawn(move || {
                while !stops.load(Relaxed) {
                    writer.call("SET other 1").unwrap();
                }
            });
        }
        dialogue(&mut caller, &format!("EVALSHA {sha} 1 report 2 -> 1"));
    });
    expect_problem(&cluster, node, "long-script");
    let overview = http::get_json(cluster.addr(node, Use::Http), "/v1/overview").unwrap();
    let problem = overview["problems"].as_array().unwrap().iter().find(|problem| problem["kind"] == "long-script");
    let what = problem.unwrap()["what"].as_str().unwrap();
    assert!([&sha, "\"report\"", "127.0.0.1:", "(nightly)"].iter().all(|part| what.contains(part)), "{what}");
    let log = shown(&caller.call("SLOWLOG GET -1").unwrap());
    assert!(log.contains("EVALSHA report") && !log.contains("SET"), "{log}");
    crate::eventually("the lists tell working from waiting", REPLY, || {
        let overview = http::get_json(cluster.addr(node, Use::Http), "/v1/overview")?;
        let slow = overview["slow_commands"].as_array().unwrap();
        let work_of = |command: &str| slow.iter().find(|slow| slow["command"] == command)?["work_us"].as_u64();
        let is_right = work_of("EVALSHA report") >= Some(1_900_000) && work_of("SET other") == Some(0);
        is_right.then_some(()).ok_or(crate::Failure::new(format!("{slow:?}")))
    })
    .unwrap();
}

#[test]
fn many_clients_that_ask_for_the_commands_cause_no_election() {
    let _turn = turn_alone().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 3, 4, &["--threads=1"]).unwrap();
    let terms = cluster.settled_terms(1).unwrap();
    let mut clients = Vec::from_iter((0..360).map(|n| client(&cluster, n % 3 + 1)));
    // No node can build this reply in advance. One alone must take far less time than an election, also without the optimiser.
    let docs = [words(&["COMMAND", "DOCS"]), vec!["client".to_owned(); 50]].concat();
    let commands = pipeline([words(&["COMMAND"]), docs]);
    for _burst in 0..4 {
        clients.iter_mut().for_each(|client| client.send(&commands).unwrap());
        for client in &mut clients {
            assert!((0..2).all(|_| matches!(client.read().unwrap(), Value::Array(_))));
        }
    }
    assert_eq!(cluster.settled_terms(1).unwrap(), terms);
}

/// Sends each write at node 1, while the other nodes are stopped. Returns the connections, which have read the replies.
fn with_unknown_writes(cluster: &mut Cluster, writes: &[Vec<Vec<String>>]) -> Vec<Client> {
    let mut clients = Vec::from_iter(writes.iter().map(|_| client(cluster, 1)));
    // Only a write of an open session is sent.
    dialogue(&mut clients[0], "INCR a -> 1\nINCR b -> 1\nINCR c -> 1\nINCR d -> 1\nMSET a 1 b 1 -> OK");
    (2..=3).for_each(|node| cluster.process(node).signal(Signal::STOP).unwrap());
    clients.iter_mut().zip(writes).for_each(|(client, write)| client.send(&pipeline(write.clone())).unwrap());
    let replies = Vec::from_iter(
        clients
            .iter_mut()
            .zip(writes)
            .flat_map(|(client, write)| Vec::from_iter(write.iter().map(|_| shown(&client.read().unwrap())))),
    );
    (2..=3).for_each(|node| cluster.process(node).signal(Signal::CONT).unwrap());
    assert!(replies.iter().any(|reply| reply.contains("UNKNOWN")), "{replies:?}");
    clients
}

/// Repeats the command until it gets no error.
fn first_answer(client: &mut Client, command: &[&str]) -> Value {
    let began = std::time::Instant::now();
    loop {
        match client.words(command).unwrap() {
            Value::Error(error) => assert!(began.elapsed() < REPLY + Duration::from_secs(5), "{error:?}"),
            answer => return answer,
        }
    }
}

#[test]
fn the_first_read_after_an_unknown_write_is_final() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, 4, &["--request-deadline-ms=2000"]).unwrap();
    let keys = Vec::from_iter((0..48).map(|n| format!("key{n}")));
    let write = |(n, key): (usize, &String)| match n % 4 {
        0 => vec![words(&["INCR", key])],
        1 => (0..16).map(|other| words(&["INCR", &format!("{key}:{other}")])).chain([words(&["INCR", key])]).collect(),
        2 => vec![words(&["EVAL", "return redis.call('INCR', KEYS[2])", "2", "a", key])],
        _ => vec![words(&["EVAL", "return redis.call('INCR', ARGV[1])", "1", "a", key])],
    };
    let mut clients = with_unknown_writes(&mut cluster, &Vec::from_iter(keys.iter().enumerate().map(write)));
    let first = std::thread::scope(|scope| {
        // A pool may take another connection.
        let reads = clients
            .iter_mut()
            .rev()
            .zip(&keys)
            .map(|(client, key)| scope.spawn(move || first_answer(client, &["GET", key])));
        Vec::from_iter(Vec::from_iter(reads).into_iter().map(|read| read.join().unwrap()))
    });
    cluster.wait_equal_digests(REPLY).unwrap();
    assert_eq!(Vec::from_iter(keys.iter().map(|key| first_answer(&mut client(&cluster, 2), &["GET", key]))), first);
}

#[test]
fn the_recipe_of_the_manual_repeats_a_write_safely_at_another_node() {
    let manual = include_str!("../../../docs/guarantees.md");
    let script = manual.split_once("```lua\n").and_then(|(_, rest)| rest.split_once("```")).unwrap().0;
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, 4, &["--request-deadline-ms=2000"]).unwrap();
    let calls = Vec::from_iter(
        (0..32).map(|n| words(&["EVAL", script, "2", &format!("{{{n}}}count"), &format!("{{{n}}}done")])),
    );
    drop(with_unknown_writes(&mut cluster, &Vec::from_iter(calls.iter().map(|call| vec![call.clone()]))));
    let mut other = client(&cluster, 2);
    for call in &calls {
        first_answer(&mut other, &Vec::from_iter(call.iter().map(String::as_str)));
    }
    cluster.wait_equal_digests(REPLY).unwrap();
    assert!(calls.iter().all(|call| first_answer(&mut other, &["GET", &call[3]]) == Value::bulk("1")));
}
