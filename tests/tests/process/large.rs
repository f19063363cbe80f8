//! Large values and long commands work through any node, and do not delay heartbeats.

use super::{NO_DEADLINE, REPLY, SHARDS, dialogue, expect, noise};
use crema_tests::process::load::tag_per_shard;
use crema_tests::process::netns::{self, Network};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Cluster, Keeps, binary, expect_no_election, turn, turn_alone};
use crema_tests::skip::skip;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const NODES: u64 = 3;

/// The number of shards whose term has changed.
fn new_terms(cluster: &Cluster, before: &BTreeMap<u32, u64>) -> usize {
    cluster.settled_terms(1).unwrap().iter().filter(|(shard, term)| before[shard] != **term).count()
}

#[test]
fn a_large_set_on_a_slow_link_causes_no_election() {
    let _turn = turn().unwrap();
    if let Err(reason) = netns::slow_links_available() {
        return skip("large values on slow links", reason);
    }
    // A build may need the network of the machine.
    binary::crema().unwrap();
    let net = Arc::new(Network::new(NODES).unwrap());
    net.limit_links(100).unwrap();
    let inside = net.clone();
    net.within(move || {
        let cluster = Cluster::ready_in(inside.clone(), NODES, SHARDS, &[NO_DEADLINE]).unwrap();
        let before = cluster.settled_terms(1).unwrap();
        let mut set = Vec::new();
        encode(&[b"SET", b"large", &noise(8_000_000)], &mut set);
        for node in 1..=NODES {
            let addr = cluster.addr(node, Use::Redis);
            // Only the traffic between nodes may use the slow links.
            let mut client = inside.within_node(node, || Client::connect(addr, REPLY)).unwrap().unwrap();
            client.send(&set).unwrap();
            assert_eq!(client.read().unwrap(), Value::ok(), "SET through node {node}");
        }
        cluster.wait_equal_digests(Duration::from_secs(60)).unwrap();
        expect_no_election(new_terms(&cluster, &before));
    })
    .unwrap();
}

#[test]
fn large_replies_through_another_node_are_not_dropped() {
    const GETS: usize = 200;
    /// Dropped messages between nodes. The gateway repeats such a request after 1.5 s.
    const DROPS: &str = "crema_driver_send_drops_total";
    let _turn = turn_alone().unwrap();
    let cluster = Cluster::ready(NODES, SHARDS).unwrap();
    cluster.settled_terms(1).unwrap();
    let leaders = cluster.leaders(1).unwrap();
    let (leader, _) = leaders.into_iter().find(|(_, shards)| shards.contains(&0)).expect("a leader");
    let key = format!("{{{}}}:large", tag_per_shard(SHARDS)[0]);
    let value = noise(1_000_000);

    let mut client = super::client(&cluster, leader % NODES + 1);
    let mut set = Vec::new();
    encode(&[b"SET", key.as_bytes(), &value], &mut set);
    client.send(&set).unwrap();
    assert_eq!(client.read().unwrap(), Value::ok());
    let before = cluster.counter(DROPS).unwrap();
    let mut gets = Vec::new();
    (0..GETS).for_each(|_| encode(&[b"GET", key.as_bytes()], &mut gets));
    client.send(&gets).unwrap();
    let expected = Value::Bulk(value);
    for i in 0..GETS {
        let reply = client.read().unwrap();
        // Not `assert_eq`, which would print a megabyte.
        assert!(
            reply == expected,
            "reply {i}: {}",
            if let Value::Error(e) = reply { e } else { "another value".into() }
        );
    }
    assert_eq!(cluster.counter(DROPS).unwrap() - before, 0, "messages between nodes were dropped");
}

/// An unoptimised build is slow.
fn patient_client(cluster: &Cluster, node: u64) -> Client {
    Client::connect(cluster.addr(node, Use::Redis), Duration::from_secs(120)).unwrap()
}

#[test]
fn what_people_keep_in_redis_fits_and_survives_a_restart() {
    let _turn = turn_alone().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, NODES, SHARDS, &[NO_DEADLINE]).unwrap();
    let before = cluster.settled_terms(1).unwrap();
    let (mut c, mut other) = (patient_client(&cluster, 1), patient_client(&cluster, 2));
    let large = noise(30 << 20);
    let (mib, bulk) = (|i: usize| &large[i << 20..(i + 1) << 20], |bytes: &[u8]| Value::Bulk(bytes.to_vec()));

    assert_eq!(c.words(&[&b"SET"[..], b"a", &large]).unwrap(), Value::ok());
    dialogue(&mut c, "RENAME a string -> OK\nSETBIT bloom 95850583 1 -> 0\nBITCOUNT bloom -> 1");
    let keys = Vec::from_iter((0..20).map(|i| format!("key{i}")));
    let pairs = keys.iter().enumerate().flat_map(|(i, key)| [key.as_bytes(), mib(i)]);
    assert_eq!(c.words(&Vec::from_iter([&b"MSET"[..]].into_iter().chain(pairs))).unwrap(), Value::ok());
    let twenty = Value::Array((0..20).map(|i| bulk(mib(i))).collect());
    assert!(other.call(&format!("MGET {}", keys.join(" "))).unwrap() == twenty);

    expect(&mut c, "MULTI", Value::ok());
    (0..20).for_each(|i| drop(c.words(&[&b"RPUSH"[..], b"list", mib(i)]).unwrap()));
    expect(&mut c, "EXEC", Value::Array((1..=20).map(Value::Int).collect()));
    let Value::Bulk(payload) = other.call("DUMP list").unwrap() else { panic!("no payload") };
    assert_eq!(c.words(&[&b"RESTORE"[..], b"copy", b"0", &payload]).unwrap(), Value::ok());

    let members = String::from_iter((0..300_000).map(|i| format!(" {i} m{i}")));
    expect(&mut c, &format!("ZADD {{z}}{members}"), Value::Int(300_000));
    dialogue(&mut c, "ZUNIONSTORE {z}sum 2 {z} {z} -> 300000\nZSCORE {z}sum m299999 -> 599998");
    dialogue(&mut c, "SETRANGE string 536870912 x -> ERR string exceeds\nSTRLEN string -> 31457280");
    cluster.wait_equal_digests(Duration::from_secs(60)).unwrap();
    expect_no_election(new_terms(&cluster, &before));

    cluster.kill_all().unwrap();
    cluster.restart_all().unwrap();
    cluster.wait_ready(Duration::from_secs(120)).unwrap();
    cluster.wait_equal_digests(Duration::from_secs(120)).unwrap();
    let mut c = patient_client(&cluster, 3);
    assert!(c.call("GET string").unwrap() == bulk(&large));
    assert!(c.call("LRANGE copy 0 -1").unwrap() == twenty);
    dialogue(&mut c, "ZCARD {z}sum -> 300000\nGETBIT bloom 95850583 -> 1");
}

#[test]
fn keys_has_a_reply_of_20_mb() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 4, &[NO_DEADLINE]).unwrap();
    let mut c = patient_client(&cluster, 1);
    let keys = Vec::from_iter((0..2_000).map(|i| format!("{i:04}").repeat(2_500).into_bytes()));
    let pairs = keys.iter().flat_map(|key| [&key[..], b"v"]);
    assert_eq!(c.words(&Vec::from_iter([&b"MSET"[..]].into_iter().chain(pairs))).unwrap(), Value::ok());
    let Value::Array(found) = c.call("KEYS *").unwrap() else { panic!("no array") };
    let mut found = Vec::from_iter(found.iter().map(|key| if let Value::Bulk(key) = key { &key[..] } else { &[] }));
    found.sort_unstable();
    assert!(found == keys);
}

#[test]
fn a_value_beyond_the_memory_is_refused_and_keeps_the_connection() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 4, &["--max-memory=256mb"]).unwrap();
    let mut c = patient_client(&cluster, 1);
    expect(&mut c, "SET k small", Value::ok());
    let mut fill = (0..).map(|i| c.call(&format!("SETRANGE fill{i} 4000000 x")).unwrap());
    assert!(
        matches!(fill.find(|reply| *reply != Value::Int(4_000_001)), Some(Value::Error(text)) if text.starts_with("OOM"))
    );
    for (bytes, start) in [(8 << 20, "OOM"), (100 << 20, "ERR too large: a command can have")] {
        let reply = c.words(&[&b"SET"[..], b"k", &vec![0; bytes]]).unwrap();
        assert!(matches!(&reply, Value::Error(text) if text.starts_with(start)), "{reply:?}");
        expect(&mut c, "GET k", Value::bulk("small"));
    }
}

#[test]
fn a_value_beyond_the_memory_of_a_small_node_is_refused_and_evicts_nothing() {
    let _turn = turn().unwrap();
    let cluster =
        Cluster::ready_keeping(Keeps::Memory, 1, 4, &["--max-memory=16mb", "--eviction=allkeys-lru"]).unwrap();
    let mut c = patient_client(&cluster, 1);
    expect(&mut c, "SET k small", Value::ok());
    for (bytes, start) in [(15 << 20, "OOM"), (40 << 20, "ERR too large: a command can have 16 MiB")].repeat(5) {
        let reply = c.words(&[&b"SET"[..], b"k", &vec![0; bytes]]).unwrap();
        assert!(matches!(&reply, Value::Error(text) if text.starts_with(start)), "{reply:?}");
        expect(&mut c, "GET k", Value::bulk("small"));
    }
}

#[test]
fn a_paused_large_write_runs_when_the_pause_ends() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[NO_DEADLINE]).unwrap();
    let (mut writer, mut operator) = (patient_client(&cluster, 1), patient_client(&cluster, 1));
    expect(&mut operator, "CLIENT PAUSE 600000 WRITE", Value::ok());
    let mut set = Vec::new();
    encode(&[b"SET", b"k", &noise(1 << 20)], &mut set);
    writer.send(&set).unwrap();
    dialogue(&mut operator, "EXISTS k -> 0\nCLIENT UNPAUSE -> OK");
    assert_eq!(writer.read().unwrap(), Value::ok());
}

#[test]
fn a_large_value_changes_its_shard_without_a_copy_and_survives_a_kill_at_once() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, NODES, 2, &[NO_DEADLINE]).unwrap();
    let (mut c, value) = (patient_client(&cluster, 1), noise(3 << 20));
    assert_eq!(c.words(&[&b"SET"[..], b"a", &value]).unwrap(), Value::ok());
    // A replica that lags for a moment causes a copy.
    let is_offered = |_| {
        dialogue(&mut c, "RENAME a b -> OK\nRENAME b a -> OK");
        cluster.counter("crema_values_offered_total").unwrap() > 1
    };
    assert!((0..10).any(is_offered));
    expect(&mut c, "RENAME a b", Value::ok());
    cluster.kill_all().unwrap();
    cluster.restart_all().unwrap();
    cluster.wait_ready(Duration::from_secs(60)).unwrap();
    assert!(
        patient_client(&cluster, 3).call("MGET a b").unwrap() == Value::Array(vec![Value::Nil, Value::Bulk(value)])
    );
    cluster.wait_equal_digests(Duration::from_secs(60)).unwrap();
}
