//! A node whose memory is full serves as an empty one does.

use super::{NO_DEADLINE, client, expect};
use crema_tests::process::cluster::Cluster;
use crema_tests::process::flood::{Flood, Form, full_cache};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Failure, Keeps, Scratch, binary, eventually, resident, turn_alone};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(120);
const MB: u64 = 1 << 20;
/// The log then is as long as earlier releases left it.
const NO_CHECKPOINT: &str = "--checkpoint-log-bytes=1tb";

fn node(flags: &[&str]) -> (Cluster, Client) {
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, flags).unwrap();
    let client = Client::connect(cluster.addr(1, Use::Redis), PATIENCE).unwrap();
    (cluster, client)
}

pub(super) fn info(client: &mut Client, name: &str) -> u64 {
    let Value::Bulk(text) = client.call("INFO").unwrap() else { panic!("INFO is text") };
    let text = String::from_utf8(text).unwrap();
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).unwrap()
}

/// Sends each command for each number, in pipelines. Returns the first error.
pub(super) fn for_each(
    client: &mut Client,
    numbers: impl Iterator<Item = u64>,
    commands: &[&str],
) -> Result<(), (u64, String)> {
    for numbers in Vec::from_iter(numbers).chunks(200) {
        let (mut bytes, sent) = (Vec::new(), numbers.iter().flat_map(|n| commands.iter().map(move |text| (*n, text))));
        for (number, text) in sent.clone() {
            let text = text.replacen('#', &format!("{number:040}"), 1);
            encode(&Vec::from_iter(text.split(' ').map(str::as_bytes)), &mut bytes);
        }
        client.send(&bytes).unwrap();
        for (number, reply) in Vec::from_iter(sent.map(|(number, _)| (number, client.read().unwrap()))) {
            if let Value::Error(text) = reply {
                return Err((number, text));
            }
        }
    }
    Ok(())
}

pub(super) fn set(prefix: &str, bytes: usize) -> String {
    format!("SET {prefix}# {}", "v".repeat(bytes))
}

/// Starts all nodes again, and checks the memory that they have needed.
#[track_caller]
fn restart_within(cluster: &mut Cluster, max_memory: u64) {
    cluster.restart_all().unwrap();
    cluster.wait_ready(PATIENCE).unwrap();
    for node in cluster.running() {
        let peak = resident::peak(cluster.process(node).pid()).unwrap();
        assert!(peak <= max_memory * 105 / 100 + 32 * MB, "{} MB were resident", peak / MB);
    }
}

/// A program that runs these commands of the shell, and then becomes `crema`.
pub(super) fn crema_after(dir: &Scratch, commands: &str) -> PathBuf {
    let program = dir.path().join("crema");
    let script = format!("#!/bin/sh\nset -e\n{commands}\nexec {:?} \"$@\"\n", binary::crema().unwrap());
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
    program
}

#[test]
fn only_a_new_cluster_takes_its_limit_from_its_container() {
    let (_turn, dir, inner) = (turn_alone().unwrap(), Scratch::new().unwrap(), Scratch::new().unwrap());
    let files = "mount -t tmpfs none /sys/fs/cgroup; mkdir /sys/fs/cgroup/memory
                 for file in memory.max memory/memory.limit_in_bytes; do echo 134217728 >/sys/fs/cgroup/$file; done";
    let in_container = crema_after(&dir, &format!("exec unshare --mount {:?} \"$@\"", crema_after(&inner, files)));
    let outside = binary::crema().unwrap();
    for (first, flags, limit, line) in [
        (&*in_container, &[][..], 57 * MB, "max_memory is 57mb, to fit"),
        (&*in_container, &["--max-memory=0"], 0, "is open"),
        (outside, &[], 0, "Set it to 57mb"),
    ] {
        let mut cluster = Cluster::ready_with(first, Keeps::Disk, 1, 1, flags).unwrap();
        cluster.kill_all().unwrap();
        cluster.set_program(&in_container);
        restart_within(&mut cluster, 57 * MB);
        let is_logged = || cluster.process(1).stderr().contains(line).then_some(()).ok_or(Failure::new(line));
        eventually("a line in the log", PATIENCE, is_logged).unwrap();
        let mut client = client(&cluster, 1);
        assert_eq!(info(&mut client, "maxmemory"), limit);
        let filled = for_each(&mut client, 0..7_000, &["SETRANGE key# 10000 v"]);
        assert_eq!(filled.is_err_and(|(_, error)| error.starts_with("OOM")), limit > 0);
    }
}

#[test]
fn a_restart_uses_the_memory_of_small_values_again_for_large_ones() {
    let _turn = turn_alone().unwrap();
    let mut cluster =
        Cluster::ready_keeping(Keeps::Disk, 1, 1, &["--max-memory=256mb", NO_CHECKPOINT, NO_DEADLINE]).unwrap();
    let mut client = Client::connect(cluster.addr(1, Use::Redis), PATIENCE).unwrap();
    let (keys, _) = for_each(&mut client, 0..1_000_000, &["SETRANGE small# 3000 v"]).unwrap_err();
    for_each(&mut client, (0..keys).filter(|n| n % 10 != 0), &["DEL small#"]).unwrap();
    eventually("room for the large values", PATIENCE, || {
        for_each(&mut client, 0..12_000, &["SETRANGE large# 11000 v"]).map_err(|(_, error)| Failure::new(error))
    })
    .unwrap();
    let count = client.call("DBSIZE").unwrap();
    cluster.kill_all().unwrap();
    restart_within(&mut cluster, 256 * MB);
    expect(&mut super::client(&cluster, 1), "DBSIZE", count);
}

#[test]
fn full_nodes_restart_under_a_memory_limit_of_the_system_although_their_logs_are_larger() {
    let (_turn, dir) = (turn_alone().unwrap(), Scratch::new().unwrap());
    let flags = ["--max-memory=128mb", "--eviction=allkeys-lru", NO_CHECKPOINT, NO_DEADLINE];
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 3, 4, &flags).unwrap();
    Flood { form: Form::Set, clients: 4, values: 16, bytes: 20_000 }.run(&cluster, "key", 300 << 20).unwrap();
    expect(&mut client(&cluster, 1), "SET last value", Value::ok());
    cluster.kill_all().unwrap();
    // This limit also counts unused stacks, and all pages that the allocator has prepared.
    cluster.set_program(&crema_after(&dir, "ulimit -d 400000; export MIMALLOC_ARENA_EAGER_COMMIT=0"));
    restart_within(&mut cluster, 128 * MB);
    let mut client = client(&cluster, 1);
    expect(&mut client, "GET last", Value::bulk("value"));
    assert!(matches!(client.call("DBSIZE").unwrap(), Value::Int(2_000..)));
}

#[test]
fn the_memory_of_small_values_is_used_again_for_large_ones_and_an_alert_comes_before_oom() {
    let _turn = turn_alone().unwrap();
    let (_cluster, mut client) = node(&["--max-memory=256mb"]);
    let (keys, error) = for_each(&mut client, 0..1_000_000, &[&set("small", 960)]).unwrap_err();
    assert!(error.starts_with("OOM"), "{error}");
    assert!(info(&mut client, "used_memory") > 256 * MB * 9 / 10);

    for_each(&mut client, (0..keys).filter(|n| n % 10 != 0), &["DEL small#"]).unwrap();
    eventually("a compaction", PATIENCE, || match info(&mut client, "used_memory_rss") / MB {
        ..160 => Ok(()),
        resident => Err(Failure::new(format!("{resident} MB are resident"))),
    })
    .unwrap();
    for_each(&mut client, 0..6_000, &[&set("large", 20_000)]).unwrap();
    assert!(info(&mut client, "used_memory_dataset") > 128 * MB);
    expect(&mut client, &format!("STRLEN small{:040}", 10), Value::Int(960));
}

#[test]
fn a_full_node_refuses_more_keys_at_once_than_it_has_room_for() {
    let (_cluster, mut client) = node(&["--max-memory=64mb", NO_DEADLINE]);
    for_each(&mut client, 0..5_000, &[&set("key", 8_000)]).unwrap();
    let keys = |count| format!("key{:040}{}", 0, " a-key-that-is-absent-and-has-a-long-name".repeat(count));
    // The node counts its keys from time to time.
    eventually("a refusal", PATIENCE, || match client.call(&format!("EXISTS {}", keys(200_000))).unwrap() {
        Value::Error(text) if text.contains("such a command can have") => Ok(()),
        other => Err(Failure::new(format!("{other:?}"))),
    })
    .unwrap();

    expect(&mut client, "MULTI", Value::ok());
    let (_, error) = for_each(&mut client, 0..400, &[&format!("DEL {}", keys(500))]).unwrap_err();
    assert!(error.starts_with("OOM") && error.contains("such a transaction can have"), "{error}");
    assert!(matches!(client.call("EXEC").unwrap(), Value::Error(text) if text.starts_with("EXECABORT")));
    expect(&mut client, &format!("DEL {}", keys(30_000)), Value::Int(1));
}

#[test]
fn a_client_that_does_not_read_gives_way_to_a_reply_from_several_shards() {
    let _turn = turn_alone().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 8, &["--max-memory=256mb", NO_DEADLINE]).unwrap();
    let [mut reader, mut stalled] = [(); 2].map(|()| Client::connect(cluster.addr(1, Use::Redis), PATIENCE).unwrap());
    assert_eq!(reader.words(&[&b"SET"[..], b"large", &vec![b'v'; 15 << 20]]).unwrap(), Value::ok());
    for_each(&mut reader, 0..1_600, &[&set("key", 100_000)]).unwrap();
    stalled.send(b"GET large\r\n").unwrap();
    let fields = ["mem_clients_normal", "crema_mem_clients_limit"];
    eventually("an unread reply on a full node", PATIENCE, || match fields.map(|name| info(&mut reader, name) / MB) {
        [held, limit] if held >= 4 && limit <= 56 => Ok(()),
        now => Err(Failure::new(format!("{now:?} MB"))),
    })
    .unwrap();

    let keys = String::from_iter((0..400).map(|i| format!(" key{i:040}")));
    match reader.call(&format!("MGET{keys}")).unwrap() {
        Value::Array(values) => assert!(values == vec![reader.call(&format!("GET key{:040}", 0)).unwrap(); 400]),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_limit_that_is_set_later_returns_free_pages_at_once() {
    let (_turn, dir) = (turn_alone().unwrap(), Scratch::new().unwrap());
    // The allocator alone would keep them for an hour.
    let program = crema_after(&dir, "export MIMALLOC_PURGE_DELAY=3600000");
    let cluster = Cluster::ready_with(&program, Keeps::Memory, 1, 1, &[NO_DEADLINE]).unwrap();
    let mut client = Client::connect(cluster.addr(1, Use::Redis), PATIENCE).unwrap();
    let mut wait_for = |command: &str, resident: std::ops::Range<u64>| {
        for_each(&mut client, 0..1_000, &[command]).unwrap();
        expect(&mut client, "CONFIG SET maxmemory 512mb", Value::ok());
        eventually("resident memory", PATIENCE, || match info(&mut client, "used_memory_rss") / MB {
            now if resident.contains(&now) => Ok(()),
            now => Err(Failure::new(format!("{now} MB"))),
        })
    };
    wait_for(&set("key", 250_000), 250..1_000).unwrap();
    wait_for("DEL key#", 0..200).unwrap();
}

#[test]
fn many_subscribers_of_a_full_cache_get_all_messages() {
    let _turn = turn_alone().unwrap();
    let (cluster, mut publisher) = node(&["--max-memory=128mb", "--eviction=allkeys-lru"]);
    for_each(&mut publisher, 0..15_000, &[&set("key", 8_000)]).unwrap();
    let mut subscribers = Vec::from_iter((0..300).map(|_| client(&cluster, 1)));
    subscribers.iter_mut().for_each(|subscriber| _ = subscriber.call("SUBSCRIBE news").unwrap());
    // The large ones are not copied for each socket.
    for (count, bytes) in [(40, 5_000), (3, 300_000)] {
        let text = "m".repeat(bytes);
        for_each(&mut publisher, 0..count, &[&format!("PUBLISH news #{text}")]).unwrap();
        for subscriber in &mut subscribers {
            for number in 0..count {
                let parts = ["message".to_owned(), "news".to_owned(), format!("{number:040}{text}")];
                assert!(subscriber.read().unwrap() == Value::Array(parts.map(Value::bulk).into()), "{number}");
            }
        }
    }
}

#[test]
fn a_script_has_the_memory_to_clear_a_large_tag_of_a_full_cache() {
    let _turn = turn_alone().unwrap();
    // Without the optimiser, SMEMBERS alone can take seconds.
    let (_cluster, mut client) =
        node(&["--max-memory=256mb", "--eviction=volatile-lru", "--request-deadline-ms=100000"]);
    for_each(&mut client, 0..150_000, &["SET # v", "SADD tag #"]).unwrap();
    for_each(&mut client, 0..25_000, &[&format!("{} EX 3600", set("other", 8_000))]).unwrap();
    let script = "local keys = redis.call('SMEMBERS', 'tag') for _, key in ipairs(keys) do redis.call('UNLINK', key) end \
                  redis.call('UNLINK', 'tag') return #keys";
    assert_eq!(client.words(&["EVAL", script, "0"]).unwrap(), Value::Int(150_000));
    expect(&mut client, &format!("EXISTS tag {:040} {:040}", 0, 149_999), Value::Int(0));
}

#[test]
fn only_a_script_that_works_through_keys_gets_more_than_its_usual_time() {
    let _turn = turn_alone().unwrap();
    let endless = |flag: &str, key: &str| {
        let (_cluster, mut client) = node(&["--request-deadline-ms=3000", flag]);
        let (script, began) = (format!("for i = 1, 1e12 do redis.call('GET', {key}) end"), Instant::now());
        let reply = client.words(&["EVAL", &script, "0"]).unwrap();
        assert!(matches!(&reply, Value::Error(text) if text.contains("ran for too long")), "{reply:?}");
        began.elapsed()
    };
    assert!(endless("--long-script-limit-ms=6000", "'key' .. i") > Duration::from_secs(4));
    // That limit is beyond the patience of the client.
    endless("--long-script-limit-ms=240000", "'key'");
}

#[test]
fn one_long_command_of_a_script_counts_as_work() {
    let _turn = turn_alone().unwrap();
    let (_cluster, mut client) = node(&["--request-deadline-ms=3000", "--long-script-limit-ms=7000"]);
    for_each(&mut client, 0..2, &[&set("text", 11_000)]).unwrap();
    let script = format!("while true do redis.call('LCS', 'text{:040}', 'text{:040}') end", 0, 1);
    let (began, reply) = (Instant::now(), client.words(&["EVAL", &script, "0"]).unwrap());
    assert!(matches!(&reply, Value::Error(text) if text.contains("ran for too long")), "{reply:?}");
    assert!(began.elapsed() > Duration::from_secs(5), "{:?}", began.elapsed());
}

#[test]
fn a_full_cache_disconnects_none_of_many_writers() {
    let _turn = turn_alone().unwrap();
    let cluster = full_cache(64, 30_000, &[NO_DEADLINE]).unwrap();
    for (clients, values, bytes) in [(150, 1, 1_000_000), (150, 1, 300_000), (750, 4, 10_000)] {
        Flood { form: Form::Set, clients, values, bytes }.run(&cluster, "new", 1).unwrap();
    }
}

#[test]
fn a_full_cache_takes_values_as_large_as_an_empty_one_does() {
    let _turn = turn_alone().unwrap();
    let cluster = full_cache(256, 100_000, &[NO_DEADLINE]).unwrap();
    for form in [Form::Set, Form::Get] {
        Flood { form, clients: 3, values: 1, bytes: 40_000_000 }.run(&cluster, "new", 1).unwrap();
    }
}

#[test]
fn a_small_full_cache_takes_large_transactions_from_all_nodes_at_once() {
    let _turn = turn_alone().unwrap();
    let cluster = full_cache(64, 30_000, &[NO_DEADLINE]).unwrap();
    Flood { form: Form::Multi, clients: 3, values: 320, bytes: 30_000 }.run(&cluster, "new", 50 << 20).unwrap();
}

#[test]
fn a_client_that_stops_within_a_large_request_gives_way_to_the_next_one() {
    let _turn = turn_alone().unwrap();
    let (cluster, mut next) = node(&["--max-memory=256mb", NO_DEADLINE]);
    let (mut stopped, mut request) = (client(&cluster, 1), Vec::new());
    encode(&[b"SET", b"k", &vec![0; 30 << 20]], &mut request);
    // That is more than the sockets hold, so its turn has begun.
    stopped.send(&request[..29 << 20]).unwrap();
    next.send(&request).unwrap();
    assert_eq!(next.read().unwrap(), Value::ok());
    assert_eq!(info(&mut next, "evicted_clients"), 1);
}

#[test]
fn a_full_cache_makes_room_for_the_scratch_memory_of_scripts_and_unions() {
    let _turn = turn_alone().unwrap();
    let cluster = full_cache(64, 30_000, &[NO_DEADLINE]).unwrap();
    for (form, values, bytes) in [(Form::Loop, 600, 10_000), (Form::Union, 60_000, 20)] {
        Flood { form, clients: 1, values, bytes }.run(&cluster, "new", 1).unwrap();
    }
}

#[test]
fn a_full_node_without_eviction_refuses_what_needs_too_much_scratch_memory() {
    let _turn = turn_alone().unwrap();
    let (_cluster, mut client) = node(&["--max-memory=64mb", NO_DEADLINE]);
    for_each(&mut client, 0..100_000, &["ZADD scores 1 #"]).unwrap();
    let (keys, _) = for_each(&mut client, 0..10_000, &[&set("key", 30_000)]).unwrap_err();
    for_each(&mut client, 0..50, &["DEL key#"]).unwrap();
    // Neither lets the data grow.
    let overwrite = "for i = 1, 400 do redis.call('SET', KEYS[1], ARGV[1] .. i) end";
    for words in [&["ZUNIONSTORE", "scores", "1", "scores"][..], &["EVAL", overwrite, "1", "k", &"v".repeat(30_000)]] {
        let reply = client.words(words).unwrap();
        assert!(matches!(&reply, Value::Error(text) if text.starts_with("OOM")), "{}: {reply:?}", words[0]);
    }
    expect(&mut client, "EXISTS k", Value::Int(0));
    for_each(&mut client, 0..keys, &["DEL key#"]).unwrap();
    expect(&mut client, "ZUNIONSTORE scores 1 scores", Value::Int(100_000));
}
