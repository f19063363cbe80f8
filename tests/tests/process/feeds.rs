//! The readers of a feed: restores to a moment, replicas of Redis, and standbys.

use super::import::{assert_same_data, ends, fill, run_all, spawn, start_redis, wait_for_line, wait_until};
use super::{REPLY, Signal, client, dialogue, noise, shown, until_reply_has};
use crema_shard::message::standby::{Stage, Standby};
use crema_tests::process::bucket::{Bucket, NO_SEAWEEDFS, SECRET};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Cluster, Keeps, NO_DEADLINE, Process, Scratch, cluster, http, turn};
use crema_tests::skip::skip;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{SystemTime, UNIX_EPOCH};

const ACCOUNTS: u64 = 40;

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

fn with_feed(keeps: Keeps, nodes: u64, dir: &Path, flags: &[&str]) -> Cluster {
    let dir = format!("--backup-dir={}", dir.display());
    Cluster::ready_keeping(keeps, nodes, 4, &[&[dir.as_str(), "--backup-feed", NO_DEADLINE], flags].concat()).unwrap()
}

/// Waits until the increments have all writes so far, and returns a time that only these reach.
fn stored(cluster: &Cluster) -> String {
    let (began, addr) = (now_ms(), cluster.addr(cluster.running()[0], Use::Http));
    let last = || http::get_json(addr, "/v1/overview").ok()?["last_increment_ms"].as_u64();
    wait_until("an increment", || last() > Some(began));
    now_ms().to_string()
}

#[track_caller]
fn restore(cluster: &Cluster, dir: &Path, flags: &str, code: i32, text: &str) {
    let args = Vec::from_iter([dir.to_str().unwrap()].into_iter().chain(flags.split_whitespace()));
    ends(spawn(cluster, "restore", &args), code, text);
}

fn standby(cluster: &Cluster, words: &str) -> Process {
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    let line = format!("standby {words} --http-addr {}", cluster.addr(1, Use::Http));
    let args = Vec::from_iter(line.split(' ').map(str::to_owned));
    Process::spawn(&format!("standby-{}", NUMBER.fetch_add(1, SeqCst)), cluster.scratch(), &args).unwrap()
}

fn follow(cluster: &Cluster, source: &Cluster) -> Process {
    let sources = source.running().into_iter().map(|node| format!(" redis://{}", source.addr(node, Use::Redis)));
    let follower = standby(cluster, &format!("follow{}", String::from_iter(sources)));
    wait_for_line(&follower, "The standby follows", 1);
    follower
}

fn replicate(redis: &mut Client, source: SocketAddr) {
    run_all(redis, &format!("REPLICAOF {} {}", source.ip(), source.port()));
}

/// Waits until the reader has all writes so far.
fn caught_up(source: &mut Client, reader: &mut Client) {
    let mark = now_ms().to_string();
    run_all(source, &format!("SET mark {mark}"));
    wait_until("the reader has the mark", || reader.call("GET mark").unwrap() == Value::bulk(&mark));
}

fn segments(dir: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let mut files = Vec::from_iter(files.filter(|file| file.extension().is_some_and(|end| end == "aof")));
    files.sort();
    files
}

fn transaction(client: &mut Client, commands: &[String]) -> Option<Vec<Value>> {
    let mut bytes = Vec::new();
    for line in [&["MULTI".to_owned()], commands, &["EXEC".to_owned()]].concat() {
        encode(&Vec::from_iter(line.split(' ').map(str::as_bytes)), &mut bytes);
    }
    client.send(&bytes).ok()?;
    match (0..commands.len() + 2).map(|_| client.read().ok()).collect::<Option<Vec<_>>>()?.pop()? {
        Value::Array(replies) => Some(replies),
        _ => None,
    }
}

/// Each transfer also counts itself, and adds to a list that is soon a large value.
fn transfer(nodes: &[SocketAddr], stops: &AtomicBool) {
    let mut number = 0;
    for node in nodes.iter().cycle().take_while(|_| !stops.load(SeqCst)) {
        let Ok(mut client) = Client::connect(*node, REPLY) else { continue };
        for _ in 0..50 {
            number += 1;
            let [from, to] = [number % ACCOUNTS, number * 7 % 37];
            let lines = format!("DECRBY a{from} {number},INCRBY a{to} {number},INCR count,RPUSH journal {number:0200}");
            if transaction(&mut client, &Vec::from_iter(lines.split(',').map(str::to_owned))).is_none() {
                break;
            }
        }
    }
}

/// The number of transfers, if the server answers. Fails if it shows a part of one.
fn audit(server: SocketAddr) -> Option<i64> {
    let reads = (0..ACCOUNTS).map(|i| format!("GET a{i}")).chain(["GET count", "LLEN journal"].map(str::to_owned));
    let replies = transaction(&mut Client::connect(server, REPLY).ok()?, &Vec::from_iter(reads))?;
    let number = |reply: &Value| if *reply == Value::Nil { Some(0) } else { shown(reply).parse::<i64>().ok() };
    let numbers = replies.iter().map(number).collect::<Option<Vec<_>>>()?;
    let (balances, counts) = numbers.split_at(ACCOUNTS as usize);
    assert_eq!((balances.iter().sum::<i64>(), counts[0]), (0, counts[1]), "at {server}");
    Some(counts[0])
}

struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

#[test]
fn a_replica_a_standby_and_each_restored_moment_have_whole_transfers_while_nodes_are_killed() {
    let _turn = turn().unwrap();
    let Some((redis, mut r)) = start_redis(&["--replica-read-only", "no"]) else { return };
    let dir = Scratch::new().unwrap();
    let mut source = with_feed(Keeps::Disk, 3, dir.path(), &[]);
    let mut copy = Cluster::ready_keeping(Keeps::Disk, 1, 3, &[NO_DEADLINE]).unwrap();
    let (mut follower, nodes) = (follow(&copy, &source), [1, 2, 3].map(|node| source.addr(node, Use::Redis)));
    replicate(&mut r, nodes[0]);
    caught_up(&mut client(&source, 1), &mut r);
    // A further full copy would delete it.
    run_all(&mut r, "SET local 1");
    let (readers, stops, mut times) = ([redis.addr, copy.addr(1, Use::Redis)], AtomicBool::new(false), vec![]);
    std::thread::scope(|scope| {
        let _stop = Stop(&stops);
        scope.spawn(|| transfer(&nodes, &stops));
        for round in 1..=5 {
            let before = readers.map(|reader| audit(reader).unwrap_or(0));
            match round {
                1..=3 => {
                    source.kill(round).unwrap();
                    replicate(&mut r, nodes[round as usize % 3]);
                }
                4 => copy.kill(1).and_then(|()| copy.restart(1)).unwrap(),
                _ => {
                    follower.kill().unwrap();
                    assert_eq!(follower.stdout().matches("full copy").count(), 1, "{}", follower.stdout());
                    follower = follow(&copy, &source);
                }
            }
            let mut goal = None;
            wait_until("the readers advance", || {
                goal = goal.or_else(|| audit(source.addr(source.running()[0], Use::Redis)));
                let counts = readers.map(audit);
                goal.is_some() && counts.iter().zip(before).all(|(count, before)| *count > goal.max(Some(before)))
            });
            times.push(stored(&source));
            source.restart_all().and_then(|()| source.wait_ready(REPLY)).unwrap();
        }
    });
    let (mut s, mut c) = (client(&source, 1), client(&copy, 1));
    [&mut r, &mut c].into_iter().for_each(|reader| caught_up(&mut s, reader));
    let all = audit(nodes[0]);
    assert_eq!(readers.map(audit), [all; 2]);
    dialogue(&mut r, "GET local -> 1");
    assert!(!follower.stdout().contains("full copy"), "{}", follower.stdout());

    dialogue(
        &mut c,
        "SET a 1 -> READONLY\nEVAL return·1 0 -> READONLY\nMULTI -> OK\nDEL a -> READONLY\nEXEC -> EXECABORT",
    );
    ends(standby(&copy, "promote"), 0, "Promoted. It has all writes up to");
    ends(follower, 0, "This cluster is promoted");
    dialogue(&mut c, "SET a 1 -> OK\nEXISTS crema:standby -> 0\nSET brief 1 PX 1 -> OK");
    until_reply_has(&mut c, "EXISTS brief", "0");
    ends(standby(&copy, &format!("follow redis://{}", nodes[0])), 0, "This cluster is promoted");

    times.push(stored(&source));
    let restored = Vec::from_iter(times.iter().map(|time| {
        restore(&copy, dir.path(), &format!("--until {time} --yes"), 0, "The moment is");
        audit(readers[1])
    }));
    assert!(restored[..5].is_sorted_by(|a, b| a < b) && restored[5] == all, "{restored:?} of {all:?}");
    let backups =
        std::fs::read_dir(dir.path()).unwrap().flatten().filter(|it| it.path().extension() == Some("rdb".as_ref()));
    assert_eq!(backups.count(), 3, "a restarted node continues its feed");
}

#[test]
fn an_undo_shows_its_changes_first_and_touches_only_its_database_or_prefix() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    let (dir, cluster) = (scratch.path(), with_feed(Keeps::Memory, 1, scratch.path(), &[]));
    let (mut jobs, mut shop) = (client(&cluster, 1), client(&cluster, 1));
    run_all(&mut jobs, "RPUSH jobs a b c\nSET order:1 other");
    run_all(&mut shop, "SELECT 1\nSET stock 9\nFT.CREATE orders PREFIX 1 order: SCHEMA n NUMERIC");
    stored(&cluster);
    run_all(&mut shop, "SAVE");
    (0..50).for_each(|i| _ = run_all(&mut shop, &format!("HSET order:{i} n {i}")));
    let before = stored(&cluster);
    run_all(&mut shop, "FLUSHDB\nSET stock 1\nSET new 1");
    run_all(&mut jobs, "LPOP jobs 2");
    stored(&cluster);

    restore(&cluster, dir, "--list", 0, "Flush of database 1. Just before it: --until 20");
    restore(&cluster, dir, "--db 2 --until flush", 1, "no increment in");
    restore(&cluster, dir, "--until 1500000000", 1, "is that old");
    restore(&cluster, dir, "--db 1 --until flush --check", 0, "bring back 50 keys");
    restore(
        &cluster,
        dir,
        "--db 1 --until flush",
        1,
        "replace 1 key, such as \"stock\" in database 1\n  delete 1 key, such as \"new\"",
    );
    dialogue(&mut shop, "DBSIZE -> 2");
    restore(&cluster, dir, "--db 1 --until flush --only-missing", 0, "Imported 50 keys");
    dialogue(&mut shop, "MGET stock new -> [1 1]\nFT.SEARCH orders * LIMIT 0 0 -> [50]");
    restore(&cluster, dir, "--db 1 --until flush --yes --verify", 0, "Verified: 51 keys");
    dialogue(&mut shop, "MGET stock new -> [9 nil]\nDBSIZE -> 51");
    dialogue(&mut jobs, "LRANGE jobs 0 -1 -> [c]");

    run_all(&mut shop, "DEL order:7\nSET order:x 1\nSET [order:]* 1\nSET stock 2");
    run_all(&mut jobs, "SET order:1 changed");
    restore(&cluster, dir, "--prefix order:* --until now", 2, "without a *");
    restore(&cluster, dir, &format!("--db 1 --prefix order: --until {before} --yes"), 0, "Deleted 1 key");
    dialogue(&mut shop, "EXISTS order:7 -> 1\nMGET order:x [order:]* stock -> [nil 1 2]");
    dialogue(&mut jobs, "GET order:1 -> changed");
    restore(&cluster, dir, &format!("--prefix [order:] --prefix order:1 --until {before} --yes"), 0, "Deleted 1 key");
    dialogue(&mut jobs, "GET order:1 -> other\nLLEN jobs -> 1\nSAVE -> OK");
}

#[test]
fn the_automatic_restore_takes_the_increments_up_to_a_damaged_one_and_rotation_deletes_them_with_their_backup() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    let (dir, flags) = (scratch.path(), ["--restore-backup", "--backup-keep=1"]);
    let mut cluster = with_feed(Keeps::Memory, 1, dir, &flags);
    let restart = |cluster: &mut Cluster, event: &str| {
        cluster.restart_all().and_then(|()| cluster.wait_ready(REPLY)).unwrap();
        wait_until(event, || http::get(cluster.addr(1, Use::Http), "/v1/overview").unwrap().1.contains(event));
    };
    stored(&cluster);
    let mut c = client(&cluster, 1);
    run_all(&mut c, "SCRIPT LOAD return");
    stored(&cluster);
    let has_keys = |file: std::fs::DirEntry| file.path().to_string_lossy().ends_with("has-increments.txt");
    assert!(!std::fs::read_dir(dir).unwrap().flatten().any(has_keys), "it would replace a backup with keys");
    fill(&mut c);
    run_all(&mut c, "FT.CREATE i PREFIX 1 hash SCHEMA a NUMERIC\nFT.ALIASADD j i");
    stored(&cluster);
    // As if a node without the setting had made a later backup.
    let own = std::fs::read_dir(dir).unwrap().flatten().find(|file| file.path().extension() == Some("rdb".as_ref()));
    let own = own.unwrap().file_name().into_string().unwrap();
    let later =
        format!("{}999{}", &own[..24], &own[27..]).replace("crema-1-", "crema-2-").replace("-empty", "-emptied");
    std::fs::copy(dir.join(own), dir.join(later)).unwrap();
    run_all(&mut c, "HDEL many f3");
    stored(&cluster);
    cluster.kill_all().unwrap();
    restart(&mut cluster, "increments, which end");
    let mut c = client(&cluster, 1);
    dialogue(&mut c, "HLEN many -> 1499\nFCALL one 0 -> 1\nXLEN stream -> 3\nFT.SEARCH j * NOCONTENT -> [1 hash]");

    stored(&cluster);
    let first = segments(dir);
    run_all(&mut c, "SAVE");
    assert!(!first.last().unwrap().exists() && first[0].exists(), "the last backup of the lost cluster stays");
    for value in ["early", "damaged", "late"] {
        run_all(&mut c, &format!("SET k {value}"));
        stored(&cluster);
    }
    cluster.kill_all().unwrap();
    let file = segments(dir).pop().unwrap();
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replace("damaged", "dAmaged")).unwrap();
    restore_without_cluster(dir, "is damaged: a checksum is wrong");
    restart(&mut cluster, "Later changes are lost");
    dialogue(&mut client(&cluster, 1), "GET k -> early");
}

fn restore_without_cluster(dir: &Path, text: &str) {
    let args = ["restore", dir.to_str().unwrap(), "--list"].map(str::to_owned);
    ends(Process::spawn("list", &Scratch::new().unwrap(), &args).unwrap(), 0, text);
}

#[test]
fn a_lost_bucket_stops_no_write_and_gets_the_missed_changes_in_few_objects() {
    let _turn = turn().unwrap();
    let Some(bucket) = Bucket::start().unwrap() else { return skip("a bucket", NO_SEAWEEDFS) };
    let (crema, began) = (bucket.program(SECRET).unwrap(), now_ms());
    let flags = ["--backup-dir=s3://backups/shop", "--backup-feed", NO_DEADLINE];
    let cluster = Cluster::ready_with(&crema, Keeps::Memory, 1, 2, &flags).unwrap();
    let mut c = client(&cluster, 1);
    run_all(&mut c, "SET first 1");
    stored(&cluster);
    bucket.break_after(0, 0);
    wait_until("a failed upload", || run_all(&mut c, "INCR count").len() == 1 && bucket.has_broken());
    let count = c.call("INCR count").unwrap();
    bucket.heal();
    stored(&cluster);
    run_all(&mut c, "FLUSHALL");
    stored(&cluster);
    let line = format!("restore s3://backups/shop --until flush --http-addr={}", cluster.addr(1, Use::Http));
    let args = Vec::from_iter(line.split(' ').map(str::to_owned));
    ends(Process::spawn_program(&crema, "restore", cluster.scratch(), &args, None).unwrap(), 0, "Imported 2 keys");
    assert_eq!(shown(&c.call("GET count").unwrap()), shown(&count));
    let names = bucket.names().unwrap();
    let [backups, objects] = [".rdb", ".aof"].map(|end| names.iter().filter(|name| name.ends_with(end)).count() as u64);
    assert!(backups == 1 && objects <= 1 + (now_ms() - began) / 10_000, "{names:?}");
}

#[test]
fn redis_follows_with_the_rights_of_a_replica_and_does_not_count_for_wait() {
    let _turn = turn().unwrap();
    let Some((_redis, mut r)) =
        start_redis(&["--masteruser", "replica", "--masterauth", "p", "--replica-read-only", "no"])
    else {
        return;
    };
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 3, &[NO_DEADLINE]).unwrap();
    let mut c = client(&cluster, 1);
    run_all(&mut c, "ACL SETUSER replica on >p +psync +replconf +ping\nACL SETUSER app on >p +@all ~app:*");
    dialogue(
        &mut client(&cluster, 1),
        "AUTH app p -> OK\nREPLCONF capa eof -> OK\nPSYNC ? -1 -> NOPERM\nSTANDBY GET -> NOPERM",
    );
    run_all(&mut c, "SET gone 1\nSELECT 5\nSET flushed 1\nSELECT 0");
    replicate(&mut r, cluster.addr(1, Use::Redis));
    caught_up(&mut c, &mut r);
    fill(&mut c);
    caught_up(&mut c, &mut r);
    run_all(&mut c, "DEL gone\nHSET many f1234 new\nHDEL many f9\nSETRANGE large 70000 x\nSELECT 5\nFLUSHDB\nSELECT 0");
    caught_up(&mut c, &mut r);
    assert_same_data(&mut r, &mut c);
    dialogue(&mut r, "SELECT 5 -> OK\nDBSIZE -> 0");
    dialogue(&mut c, "SET a 1 -> OK\nWAIT 1 1 -> 0");
    let info = shown(&c.call("INFO replication").unwrap());
    assert!(info.contains("connected_slaves:1") && info.contains("Redis 8.8 for the key \"stream\""), "{info}");
    run_all(&mut c, "ACL DELUSER replica");
    until_reply_has(&mut r, "INFO replication", "master_link_status:down");
}

#[test]
fn a_node_without_a_majority_lets_its_reader_go_and_a_recovery_costs_a_full_copy() {
    let _turn = turn().unwrap();
    let Some((_redis, mut r)) = start_redis(&[]) else { return };
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, 2, &[NO_DEADLINE]).unwrap();
    let mut c = client(&cluster, 1);
    replicate(&mut r, cluster.addr(1, Use::Redis));
    caught_up(&mut c, &mut r);
    cluster.kill(2).and_then(|()| cluster.kill(3)).unwrap();
    until_reply_has(&mut r, "INFO replication", "master_link_status:down");

    // The reader may have writes that the recovery loses.
    let recover = || cluster.client_command("recover", 1, &["--accept-data-loss", "--stopped", "2,3"]).unwrap();
    wait_until("the recovery", || recover().0.success());
    until_reply_has(&mut c, "SET recovered 1", "OK");
    caught_up(&mut c, &mut r);
    let info = shown(&c.call("INFO stats").unwrap());
    assert!(info.contains("sync_partial_ok:0") && !info.contains("sync_full:1\r"), "{info}");
}

#[test]
fn a_standby_takes_large_increments_and_keeps_its_copy_when_the_source_loses_its_data() {
    let _turn = turn().unwrap();
    let mut source = Cluster::ready_keeping(Keeps::Memory, 1, 2, &[NO_DEADLINE]).unwrap();
    let copy = Cluster::ready_keeping(Keeps::Memory, 1, 5, &["--max-memory=128mb", NO_DEADLINE]).unwrap();
    let (mut s, mut c, address) = (client(&source, 1), client(&copy, 1), source.addr(1, Use::Redis));
    run_all(&mut s, "FT.CREATE i PREFIX 1 hash SCHEMA a NUMERIC\nSET old 1\nACL SETUSER default -ft._list");
    run_all(&mut c, "SET own 1");
    ends(standby(&copy, "promote"), 1, "is no standby");
    ends(standby(&copy, &format!("follow redis://{address}")), 1, "a new standby must be empty");
    ends(standby(&copy, "demote"), 1, "--yes");
    ends(standby(&copy, "demote --yes"), 0, "standby without a copy");
    let mut follower = follow(&copy, &source);
    assert!(!follower.stdout().contains("warning"), "{}", follower.stdout());
    fill(&mut s);
    run_all(&mut s, "FT.ALIASADD j i\nSET brief 1 PX 500");
    until_reply_has(&mut s, "EXISTS brief", "0");
    caught_up(&mut s, &mut c);
    dialogue(&mut c, "MGET own old brief -> [nil 1 nil]\nFT.SEARCH j * NOCONTENT -> [1 hash]\nHLEN many -> 1500");
    assert!(http::get(copy.addr(1, Use::Http), "/metrics").unwrap().1.contains("\ncrema_standby 1"));

    follower.kill().unwrap();
    let value = noise(1 << 20);
    (0..48).for_each(|i| _ = s.words(&[&b"SET"[..], format!("large{i}").as_bytes(), &value]).unwrap());
    let follower = follow(&copy, &source);
    caught_up(&mut s, &mut c);
    assert_eq!(c.call("GET large47").unwrap(), Value::Bulk(value.clone()));
    // One value that no request of the standby can hold.
    (0..48).for_each(|i| _ = run_all(&mut s, &format!("DEL large{i}")));
    (0..30).for_each(|_| _ = s.words(&[&b"RPUSH"[..], b"growing", &value]).unwrap());
    run_all(&mut s, "RENAME growing whole");
    caught_up(&mut s, &mut c);
    dialogue(&mut c, "LLEN whole -> 30");
    dialogue(&mut c, "EXISTS crema:import -> 0");
    assert!(!follower.stdout().contains("full copy"), "{}", follower.stdout());
    ends(spawn(&copy, "import", &[&format!("redis://{address}"), "--follow"]), 2, "crema standby follow");

    source.kill_all().and_then(|()| source.restart_all()).unwrap();
    ends(follower, 1, "The standby keeps its copy");
    ends(standby(&copy, "promote"), 0, "Promoted");
    dialogue(&mut c, "GET old -> 1\nINCR old -> 2");
}

#[test]
fn workers_that_wait_at_any_node_take_no_job_of_a_new_standby() {
    let _turn = turn().unwrap();
    let source = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[NO_DEADLINE]).unwrap();
    let copy = Cluster::ready_keeping(Keeps::Memory, 3, 3, &[NO_DEADLINE]).unwrap();
    let mut s = client(&source, 1);
    run_all(&mut s, "RPUSH q 1 2 3\nZADD b 1 a\nXADD x 1-1 f v");
    let writes = ["BLPOP q 0", "BLMOVE q {q}done LEFT LEFT 0", "BZPOPMIN a b c 0"];
    let mut blocked = [0; 3];
    // One after the other: on a busy machine, transactions of three nodes for the same keys take long.
    let mut wait = |node: u64, command: &str| {
        let (mut worker, count) = (client(&copy, node), &mut blocked[node as usize - 1]);
        worker.send(format!("{command}\r\n").as_bytes()).unwrap();
        *count += 1;
        until_reply_has(&mut client(&copy, node), "INFO clients", &format!("blocked_clients:{count}\r"));
        worker
    };
    let workers = [1, 2, 3].map(|node| writes.map(|command| wait(node, command)));
    let readers = [1, 2, 3].map(|node| wait(node, "XREAD BLOCK 0 STREAMS x 0"));

    let _follower = follow(&copy, &source);
    for mut worker in workers.into_iter().flatten() {
        let reply = worker.read().unwrap();
        assert!(matches!(&reply, Value::Error(why) if why.starts_with("READONLY")), "{reply:?}");
    }
    for mut reader in readers {
        let reply = reader.read().unwrap();
        assert!(matches!(&reply, Value::Error(why) if why.starts_with("LOADING")), "{reply:?}");
    }
    let mut c = client(&copy, 2);
    dialogue(&mut c, "LRANGE q 0 -1 -> [1 2 3]\nZCARD b -> 1");

    let mut reader = client(&copy, 3);
    reader.send(b"XREAD BLOCK 0 STREAMS x 1-1\r\n").unwrap();
    until_reply_has(&mut client(&copy, 3), "INFO clients", "blocked_clients:1\r");
    run_all(&mut s, "XADD x 2-1 f w");
    assert_eq!(shown(&reader.read().unwrap()), "[[x [[2-1 [f w]]]]]");
}

/// The follower waits for node 3, which has stalled with a worker and an unread write.
fn follow_with_stalled_node(source: &Cluster, copy: &mut Cluster) -> (Process, [Client; 2]) {
    run_all(&mut client(source, 1), "RPUSH q 1 2 3");
    let [mut worker, mut writer] = [(); 2].map(|()| client(copy, 3));
    worker.send(b"BLPOP q 0\r\n").unwrap();
    until_reply_has(&mut writer, "INFO clients", "blocked_clients:1\r");
    copy.process(3).signal(Signal::STOP).unwrap();
    writer.send(b"SET stray 1\r\n").unwrap();
    // An earlier follower has ended right after this step.
    let entry = Standby { stage: Stage::Loads, writer: 1, current_ms: 0 };
    let mut operator = client(copy, 1);
    operator.send(format!("STANDBY SET \"\" \"{entry}\"\r\n").as_bytes()).unwrap();
    assert_eq!(shown(&operator.read().unwrap()), "OK");

    let follower = standby(copy, &format!("follow redis://{}", source.addr(1, Use::Redis)));
    wait_for_line(&follower, "The first copy waits for node", 1);
    (follower, [worker, writer])
}

#[test]
fn the_first_copy_waits_for_a_stalled_node_and_gets_nothing_from_its_clients() {
    let _turn = turn().unwrap();
    let source = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[NO_DEADLINE]).unwrap();
    let mut copy = Cluster::ready_keeping(Keeps::Memory, 3, 1, &[NO_DEADLINE]).unwrap();
    let (follower, _clients) = follow_with_stalled_node(&source, &mut copy);

    copy.process(3).signal(Signal::CONT).unwrap();
    wait_for_line(&follower, "The standby follows", 1);
    dialogue(&mut client(&copy, 3), "LRANGE q 0 -1 -> [1 2 3]\nEXISTS stray -> 0");
}

#[test]
fn the_first_copy_goes_on_without_a_removed_node_which_cannot_return() {
    let _turn = turn().unwrap();
    let source = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[NO_DEADLINE]).unwrap();
    let mut copy = Cluster::ready_keeping(Keeps::Memory, 4, 1, &[NO_DEADLINE]).unwrap();
    let (follower, _clients) = follow_with_stalled_node(&source, &mut copy);

    let args = ["voters", "remove", "3", "--http-addr", &copy.addr(1, Use::Http).to_string()].map(String::from);
    let (status, _, error) = cluster::run("voters", copy.scratch(), &args).unwrap();
    assert!(status.success(), "{error}");
    wait_for_line(&follower, "The standby follows", 1);
    copy.process(3).signal(Signal::CONT).unwrap();
    wait_for_line(copy.process(3), "has ended this incarnation", 1);
    dialogue(&mut client(&copy, 2), "LRANGE q 0 -1 -> [1 2 3]\nEXISTS stray -> 0");
}

#[test]
fn a_standby_that_loses_its_data_takes_no_write_with_or_without_its_own_backup() {
    let _turn = turn().unwrap();
    let dir = Scratch::new().unwrap();
    let backups = format!("--backup-dir={}", dir.path().display());
    for flags in [&[NO_DEADLINE][..], &[NO_DEADLINE, &backups, "--restore-backup"]] {
        let mut source = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[NO_DEADLINE]).unwrap();
        let mut copy = Cluster::ready_keeping(Keeps::Memory, 1, 1, flags).unwrap();
        let (follower, has_backup) = (follow(&copy, &source), flags.len() > 1);
        caught_up(&mut client(&source, 1), &mut client(&copy, 1));
        if has_backup {
            run_all(&mut client(&copy, 1), "SAVE");
        }
        source.kill_all().and_then(|()| copy.kill_all()).and_then(|()| copy.restart_all()).unwrap();
        copy.wait_ready(REPLY).unwrap();
        let metrics = || http::get(copy.addr(1, Use::Http), "/metrics").unwrap().1;
        wait_until("it is a standby", || metrics().contains("\ncrema_standby 1"));
        dialogue(&mut client(&copy, 1), "SET a 1 -> READONLY");
        if has_backup {
            source.restart_all().unwrap();
            ends(follower, 1, "The standby keeps its copy");
            dialogue(&mut client(&copy, 1), "EXISTS mark -> 1");
        }
    }
}
