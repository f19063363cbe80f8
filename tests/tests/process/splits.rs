//! Shards split and merge under load, in memory and on disk.

use super::*;
use crema_tests::process::kills::Drill;
use crema_tests::process::turn_alone;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const SCANNED_KEYS: usize = 100;

fn shards(cluster: &Cluster, words: &str) -> (Option<i32>, String) {
    let line = format!("shards {words} --http-addr {}", cluster.addr(1, Use::Http));
    let args = Vec::from_iter(line.split(' ').map(String::from));
    let (status, stdout, stderr) = cluster::run(&words.replace(' ', ""), cluster.scratch(), &args).unwrap();
    (status.code(), stdout + &stderr)
}

/// One round of a kind of client. It gets connections to two nodes, and the number of the round from 1 on.
type Round = fn(&mut Client, &mut Client, u64);

fn transaction(one: &mut Client, two: &mut Client, round: u64) {
    dialogue(one, &format!("MULTI -> OK\nINCR a -> QUEUED\nDECR b -> QUEUED\nEXEC -> [{round} -{round}]"));
    dialogue(two, &format!("MGET a b -> [{round} -{round}]"));
}

fn script(one: &mut Client, _: &mut Client, round: u64) {
    dialogue(one, &format!("EVAL return·{{redis.call('incr','c'),redis.call('incr','d')}} 1 c -> [{round} {round}]"));
}

fn worker(one: &mut Client, two: &mut Client, round: u64) {
    one.send(b"BLPOP jobs mails 0\r\n").unwrap();
    let list = ["jobs", "mails"][round as usize % 2];
    dialogue(two, &format!("RPUSH {list} {round} -> 1"));
    assert_eq!(shown(&one.read().unwrap()), format!("[{list} {round}]"));
}

fn subscriber(one: &mut Client, two: &mut Client, round: u64) {
    if round == 1 {
        dialogue(one, "SUBSCRIBE news -> [subscribe");
    }
    two.call(&format!("PUBLISH news {round}")).unwrap();
    assert_eq!(shown(&one.read().unwrap()), format!("[message news {round}]"));
}

fn scan(one: &mut Client, _: &mut Client, round: u64) {
    if round == 1 {
        dialogue(one, &format!("MSET{} -> OK", String::from_iter((0..SCANNED_KEYS).map(|i| format!(" old:{i} 1")))));
    }
    let (mut cursor, mut seen) = ("0".to_owned(), BTreeSet::new());
    loop {
        let reply = one.call(&format!("SCAN {cursor} MATCH old:* COUNT 100")).unwrap();
        let Value::Array(parts) = &reply else { panic!("{reply:?}") };
        let [next, Value::Array(keys)] = &parts[..] else { panic!("{reply:?}") };
        seen.extend(keys.iter().map(shown));
        cursor = shown(next);
        if cursor == "0" {
            return assert_eq!(seen.len(), SCANNED_KEYS);
        }
    }
}

/// Each change of a cached key sends an invalidation.
fn cache([one, two]: [SocketAddr; 2], stops: &AtomicBool) {
    let [mut listener, mut reader, mut writer] = [one, one, two].map(|addr| Client::connect(addr, REPLY).unwrap());
    let id = shown(&listener.call("CLIENT ID").unwrap());
    dialogue(&mut listener, "SUBSCRIBE __redis__:invalidate -> [subscribe");
    dialogue(&mut reader, &format!("CLIENT TRACKING ON REDIRECT {id} -> OK"));
    for key in (0..).map(|round| format!("cached:{round}")).take_while(|_| !stops.load(Relaxed)) {
        dialogue(&mut reader, &format!("GET {key} -> nil"));
        dialogue(&mut writer, &format!("INCR {key} -> 1"));
        // `nil` stands for all keys.
        let invalidates = |message: String| message.ends_with(" nil]") || message.contains(&format!("[{key}]"));
        while !invalidates(shown(&listener.read().unwrap())) {}
        std::thread::sleep(PERIOD);
    }
}

/// Runs `change` while all kinds of clients work at the nodes 1 and 2.
fn among_clients(cluster: &mut Cluster, change: impl FnOnce(&mut Cluster)) {
    let (addrs, stops) = ([1, 2].map(|node| cluster.addr(node, Use::Redis)), AtomicBool::new(false));
    let repeat = |round: Round| {
        let [mut one, mut two] = addrs.map(|addr| Client::connect(addr, REPLY).unwrap());
        for number in (1..).take_while(|_| !stops.load(Relaxed)) {
            round(&mut one, &mut two, number);
            std::thread::sleep(PERIOD);
        }
    };
    std::thread::scope(|scope| {
        for round in [transaction, script, worker, subscriber, scan] {
            scope.spawn(move || repeat(round));
        }
        scope.spawn(|| cache(addrs, &stops));
        let changed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| change(cluster)));
        stops.store(true, Relaxed);
        changed.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

fn wait_for_shards(cluster: &Cluster, is_enough: impl Fn(usize) -> bool) {
    let count = || http::get_json(cluster.addr(1, Use::Http), "/v1/shards").map(|list| list.as_array().unwrap().len());
    let check = || count().and_then(|count| is_enough(count).then_some(()).ok_or(Failure::new(count.to_string())));
    eventually("the number of shards", Duration::from_secs(120), check).unwrap();
}

#[test]
fn four_shards_become_sixteen_and_three_without_a_failed_request_although_a_node_is_killed() {
    for keeps in [Keeps::Memory, Keeps::Disk] {
        let _turn = turn_alone().unwrap();
        // Without the report of its parent, the end of a node disconnects the subscribers.
        let mut cluster = Cluster::ready_keeping(keeps, 3, 4, &[NO_DEADLINE, cluster::WITH_PARENT]).unwrap();
        let load = Load::start("split", &survivors(&cluster, 3), 16, PERIOD, MOST_BATCHES).unwrap();
        among_clients(&mut cluster, |cluster| {
            for (id, shard) in (4..).zip((0..4).chain(0..8)) {
                load.wait_batches(3, REPLY).unwrap();
                if id == 10 {
                    cluster.kill(3).unwrap();
                }
                let (code, text) = shards(cluster, &format!("split {shard}"));
                assert!(code == Some(0) && text.ends_with(&format!("to the new shard {id}.\n")), "{text}");
            }
            cluster.restart(3).unwrap();
            assert_eq!(shards(cluster, "set-count 3").0, Some(0));
            wait_for_shards(cluster, |count| count <= 12);
            cluster.kill(3).unwrap();
            load.wait_batches(3, REPLY).unwrap();
            cluster.restart(3).unwrap();
            cluster.reshape(1, "set-count 3").unwrap();
        });
        let reports = load.finish().unwrap();
        if keeps == Keeps::Disk {
            cluster.kill_all().unwrap();
        }
        cluster.restart_all().unwrap();
        cluster.wait_ready(Duration::from_secs(60)).unwrap();
        expect_nothing_lost(&cluster, &reports);
        let slots = shown(&client(&cluster, 3).call("CLUSTER SLOTS").unwrap());
        assert!(cluster.shards() == 3 && slots.contains("[5461 10921 "), "{slots}");
    }
}

#[test]
fn the_history_of_splits_and_merges_is_linearizable() {
    let _turn = turn().unwrap();
    let mut drill = Drill::with_shards(Keeps::Disk, 4, 1).unwrap();
    for count in [16, 3] {
        let round = drill.round(&format!("to{count}"), |cluster, _| {
            assert_eq!(shards(cluster, &format!("set-count {count}")).0, Some(0));
            wait_for_shards(cluster, |now| now.abs_diff(count) <= 8);
            cluster.kill(2)?;
            cluster.restart(2)?;
            cluster.reshape(1, &format!("set-count {count}"))?;
            Ok(format!("{count} shards"))
        });
        assert!(round.unwrap().total.answered > 0);
    }
    drill.settle().unwrap();
}

#[test]
fn an_impossible_change_says_why() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[]).unwrap();
    for (words, code, text) in [
        ("split 7", 1, "there is no shard 7"),
        ("split 0 --at 0", 1, "one of the slots 1 to 16383"),
        ("split 0 --at 16383 --json", 0, r#""new_shard":1,"first_slot":16383,"last_slot":16383"#),
        ("split 1", 1, "shard 1 has only one slot"),
        ("split 0 --wait", 0, "the slots 8191 to 16382 to the new shard 2"),
        ("merge 0 1", 1, "the slots of shard 1 do not follow those of shard 0"),
        ("merge 2 2", 1, "do not follow"),
        ("merge 1 2 --wait", 0, "Shard 2 has absorbed shard 1: the slots 8191 to 16383"),
        ("merge 2 1", 1, "there is no shard 1"),
        ("set-count 0", 2, "use a number from 1 to 16384, auto, or off"),
        ("set-count 16384", 1, "16381 are left"),
        ("set-count 1 --wait", 0, "The number of shards "),
        ("set-count 1", 0, "stays at 1"),
        ("set-count auto", 0, "by itself"),
        ("set-count OFF", 0, "stays at 1"),
    ] {
        let found = shards(&cluster, words);
        assert!(found.0 == Some(code) && found.1.contains(text), "{words}: {found:?}");
    }
}

/// A node still counts the keys of two shards, while a WATCH reaches the merged one.
#[test]
fn only_a_change_of_a_watched_key_fails_the_transaction_through_merges_and_splits() {
    let _turn = turn_alone().unwrap();
    let (mut cluster, stops) = (Cluster::ready(3, 2).unwrap(), AtomicBool::new(false));
    let watch = |number: u64, addr| {
        let mut client = Client::connect(addr, REPLY).unwrap();
        let [changed, other] = ["b", "a"].map(|tag| format!("{{{tag}}}{number}"));
        let write = ["INCR done", "EVAL return·redis.call('incr','done') 1 done"][usize::from(number % 4 == 1)];
        let start = match number % 4 {
            3 => format!("WATCH {other} {changed} -> OK\nSET {changed} 1 -> OK"),
            _ => format!("WATCH {changed} -> OK\nSET {changed} 1 -> OK\nWATCH {other} -> OK"),
        };
        while !stops.load(Relaxed) {
            dialogue(&mut client, &start);
            dialogue(&mut client, &format!("MULTI -> OK\n{write} -> QUEUED\nEXEC -> nil"));
            dialogue(
                &mut client,
                &format!("WATCH {changed} {other} -> OK\nMULTI -> OK\nSET {other} 1 -> QUEUED\nEXEC -> [OK]"),
            );
        }
    };
    let mut client = Client::connect(cluster.addr(1, Use::Redis), REPLY).unwrap();
    std::thread::scope(|scope| {
        for number in 0..12 {
            let addr = cluster.addr(number % 3 + 1, Use::Redis);
            scope.spawn(move || watch(number, addr));
        }
        dialogue(&mut client, "WATCH a b -> OK");
        let mut changes = (1..=4).flat_map(|shard| [format!("merge 0 {shard}"), "split 0".into()]);
        let changed = changes.try_for_each(|words| cluster.reshape(1, &words));
        stops.store(true, Relaxed);
        changed.unwrap();
    });
    dialogue(&mut client, "MULTI -> OK\nINCR done -> QUEUED\nEXEC -> [1]");
}

#[test]
fn a_transaction_loads_code_into_all_shards_through_splits_and_merges() {
    let _turn = turn_alone().unwrap();
    let (mut cluster, stops) = (Cluster::ready(3, 1).unwrap(), AtomicBool::new(false));
    let load = |node: u64, addr| {
        let mut client = Client::connect(addr, REPLY).unwrap();
        for round in (0..).take_while(|round| *round == 0 || !stops.load(Relaxed)) {
            let code = format!("#!lua name=l{node}\nredis.register_function('f{node}', function() return {round} end)");
            dialogue(&mut client, &format!("MULTI -> OK\nSET k{node} {round} -> QUEUED\nSCRIPT FLUSH -> QUEUED"));
            assert_eq!(shown(&client.words(&["FUNCTION", "LOAD", "REPLACE", &code]).unwrap()), "QUEUED");
            dialogue(&mut client, &format!("EXEC -> [OK OK l{node}]"));
            dialogue(&mut client, &format!("FCALL f{node} 1 a -> {round}\nFCALL f{node} 1 b -> {round}"));
        }
    };
    std::thread::scope(|scope| {
        for node in 1..=3 {
            let addr = cluster.addr(node, Use::Redis);
            scope.spawn(move || load(node, addr));
        }
        let mut changes = (1..=4).flat_map(|shard| ["split 0".into(), format!("merge 0 {shard}")]);
        let changed = changes.try_for_each(|words| cluster.reshape(1, &words));
        stops.store(true, Relaxed);
        changed.unwrap();
    });
}

#[test]
fn a_new_cluster_has_one_shard_for_each_node() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready(3, cluster::AUTO_SHARDS).unwrap();
    wait_for_shards(&cluster, |count| count == 3);
    let own = ports::reserve().unwrap();
    let args = [cluster.command_line(4, &own), vec!["--join".into()]].concat();
    let _joined = Process::spawn("node-4", cluster.scratch(), &args).unwrap();
    http::wait_ready(own.addr(4, Use::Http), REPLY).unwrap();
    let add = ["voters", "add", "4", "--http-addr", &cluster.addr(1, Use::Http).to_string()].map(String::from);
    assert!(cluster::run("add", cluster.scratch(), &add).unwrap().0.success());
    wait_for_shards(&cluster, |count| count == 4);
}
