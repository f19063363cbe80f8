//! `crema backup`, `redis-cli --rdb` and the backups in a directory, and who loads them.

use super::import::{assert_same_data, ends, fill, import, run_all, spawn, start_redis, wait_until};
use super::{REPLY, client, dialogue, expect, noise, shown, until_reply_has};
use crema_tests::process::ports::{self, Use};
use crema_tests::process::resp::Client;
use crema_tests::process::{Cluster, Keeps, Process, Scratch, binary, http, turn};
use crema_tests::skip::skip;
use rustix::process::Signal;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

const ACCOUNTS: u64 = 50;

fn sum(client: &mut Client) -> i64 {
    let balance = |account| shown(&client.call(&format!("GET account{account}")).unwrap()).parse::<i64>().unwrap();
    (0..ACCOUNTS).map(balance).sum()
}

fn names(dir: &Path) -> Vec<String> {
    let all = std::fs::read_dir(dir).into_iter().flatten();
    let mut names = Vec::from_iter(all.map(|file| file.unwrap().file_name().into_string().unwrap()));
    names.sort();
    names
}

#[test]
fn a_backup_during_transfers_has_the_right_sum_in_another_cluster_and_in_redis() {
    let _turn = turn().unwrap();
    let Some((redis, mut r)) = start_redis(&["--enable-debug-command", "yes"]) else { return };
    // Each node lacks some shards.
    let cluster = Cluster::ready_keeping(Keeps::Memory, 3, 6, &["--replicas=2"]).unwrap();
    let target = Cluster::ready_keeping(Keeps::Memory, 1, 5, &[]).unwrap();
    let (mut c, mut t, file) = (client(&cluster, 1), client(&target, 1), redis.dir().join("dump.rdb"));
    let file = file.to_str().unwrap();
    fill(&mut c);
    (0..ACCOUNTS).for_each(|account| drop(run_all(&mut c, &format!("SET account{account} 100"))));
    let script = shown(&c.words(&["SCRIPT", "LOAD", "return 7"]).unwrap());
    run_all(&mut c, "ACL SETUSER app on >secret ~app:* +get (~log:* +set)\nRAISETOKEN 4000000000000000");

    let (stop, transfers) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for node in 1..=3 {
            let (mut c, stop, transfers) = (client(&cluster, node), &stop, &transfers);
            scope.spawn(move || {
                // The bound ends the thread after a failure of the test.
                for i in (0..20_000).take_while(|_| !stop.load(SeqCst)) {
                    let (from, to) = ((i * 7 + node) % ACCOUNTS, (i * 13 + node * 5) % ACCOUNTS);
                    run_all(&mut c, &format!("MULTI\nDECRBY account{from} {i}\nINCRBY account{to} {i}\nEXEC"));
                    transfers.fetch_add(1, SeqCst);
                }
            });
        }
        for _ in 0..3 {
            let before = transfers.load(SeqCst);
            wait_until("further transfers", || transfers.load(SeqCst) > before + 20);
            ends(spawn(&cluster, "backup", &[file]), 0, "Wrote ");
            run_all(&mut r, "DEBUG RELOAD NOSAVE");
            import(
                &target,
                &[file, "--flush", "--verify"],
                0,
                "It has 1 user, which only an import or restore with --users brings.",
            );
            assert_eq!([sum(&mut r), sum(&mut t)], [100 * ACCOUNTS as i64; 2]);
        }
        stop.store(true, SeqCst);
    });
    assert_same_data(&mut c, &mut r);
    assert_same_data(&mut r, &mut t);
    dialogue(&mut t, &format!("EVALSHA {script} 0 -> 7\nACL USERS -> [default]"));
    import(&target, &[file, "--users"], 0, "Set the users \"app\".");
    expect(&mut t, "ACL LIST", c.call("ACL LIST").unwrap());
    let packed = format!("{file}.gz");
    ends(spawn(&target, "backup", &[&packed]), 0, "Wrote ");
    assert!(std::fs::read(&packed).unwrap().starts_with(&[0x1f, 0x8b]));
    import(&target, &[&packed], 0, "Imported 0 keys. 61 were already there.");
    ends(spawn(&target, "backup", &[file]), 0, "Wrote ");
    let token = b"crema-token\x104000000000000000";
    assert!(std::fs::read(file).unwrap().windows(token.len()).any(|bytes| bytes == token));

    ends(spawn(&cluster, "backup", &[file, "--valkey"]), 0, "Wrote ");
    assert!(std::fs::read(file).unwrap().starts_with(b"VALKEY080"));
    import(&target, &[file, "--flush"], 0, "Imported ");
    dialogue(&mut t, "HEXPIRETIME many FIELDS 2 f2 f1 -> [-1 \nHGET many f1400 -> 1400\nXPENDING stream g -> [2 ");
    assert_eq!(shown(&t.call("HEXPIRETIME many FIELDS 1 f1").unwrap()).len(), "[7000000000]".len());

    let port = cluster.addr(2, Use::Redis).port().to_string();
    let mut redis_cli = std::process::Command::new("redis-cli");
    let output = redis_cli.args(["-h", "127.0.0.1", "-p", &port, "--rdb", file]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    run_all(&mut r, "DEBUG RELOAD NOSAVE");
    assert_same_data(&mut c, &mut r);
    dialogue(
        &mut c,
        "SYNC -> ERR a replica needs PSYNC\nREPLCONF listening-port 1 -> OK\nBGSAVE -> ERR this node has no backup_dir",
    );
}

/// A client that reads nothing yet, so its backup of 40 keys waits.
fn stalled_backup(cluster: &Cluster, before: &str) -> TcpStream {
    let mut slow = TcpStream::connect(cluster.addr(1, Use::Redis)).unwrap();
    slow.set_read_timeout(Some(REPLY * 4)).unwrap();
    write!(slow, "{before}REPLCONF rdb-only 1\r\nSYNC\r\n").unwrap();
    until_reply_has(&mut client(cluster, 1), "INFO persistence", "current_save_keys_total:40");
    slow
}

#[test]
fn keys_that_are_too_large_for_one_command_are_restored_in_pieces() {
    let _turn = turn().unwrap();
    let Some((redis, mut r)) = start_redis(&["--rdbcompression", "no"]) else { return };
    // When it is full, a command can have 16 MiB.
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, &["--max-memory=380mb"]).unwrap();
    let (mut c, file, large) = (client(&cluster, 1), redis.dir().join("dump.rdb"), noise(1 << 20));
    for i in 0..18 {
        let (id, element) = (format!("{}-1", i + 1), [&[b'a' + i][..], &large].concat());
        for start in [
            "APPEND string",
            "RPUSH list",
            "SADD set",
            &format!("ZADD sorted {i}e300"),
            &format!("HSET hash f{i}"),
            &format!("XADD stream {id} f"),
        ] {
            r.words(&Vec::from_iter(start.split(' ').map(str::as_bytes).chain([&element[..]]))).unwrap();
        }
    }
    run_all(&mut r, "PEXPIREAT list 8000000000000\nHPEXPIREAT hash 7000000000000 FIELDS 1 f3\nXDEL stream 18-1");
    run_all(&mut r, "XADD stream 30-1 a b\nXGROUP CREATE stream g 0\nXREADGROUP GROUP g c COUNT 3 STREAMS stream >");
    run_all(&mut r, "XNACK stream g FAIL IDS 1 2-1\nXGROUP CREATECONSUMER stream g idle\nSAVE");

    import(&cluster, &[file.to_str().unwrap(), "--verify"], 0, "Of 6 large keys, only the length was compared.");
    let reads = "GETRANGE string 16000000 17000000\nLINDEX list 16\nLINDEX list 0\nSCARD set\nZRANGE sorted 9 9\nZCOUNT sorted 9e300 +inf
        HGET hash f9\nHPTTL hash FIELDS 1 f4\nXRANGE stream 16 +\nXPENDING stream g";
    assert!(run_all(&mut r, reads) == run_all(&mut c, reads));
    assert!(shown(&c.call("XINFO GROUPS stream").unwrap()).contains("consumers 2 pending 3 last-delivered-id 3-1"));
    for (command, seconds) in [("EXPIRETIME list", 8_000_000_000), ("HEXPIRETIME hash FIELDS 1 f3", 7_000_000_000)] {
        let found: i64 = shown(&c.call(command).unwrap()).trim_matches(['[', ']']).parse().unwrap();
        assert!(found.abs_diff(seconds) <= 1, "{command}: {found}");
    }
    run_all(&mut c, "PERSIST list\nSPOP set");
    import(&cluster, &[file.to_str().unwrap()], 1, "2 keys differ from the source");
    run_all(&mut c, "DEL string hash");
    import(&cluster, &[file.to_str().unwrap(), "--replace", "--verify"], 0, "Verified: 6 keys are equal");
    assert!(run_all(&mut r, "DBSIZE\nSCARD set") == run_all(&mut c, "DBSIZE\nSCARD set"));
}

#[test]
fn a_failed_backup_leaves_the_earlier_file_and_frees_the_node() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 2, 2, &["--replicas=1"]).unwrap();
    let (mut c, dir) = (client(&cluster, 1), cluster.scratch().path().join("backups"));
    std::fs::create_dir(&dir).unwrap();
    let file = dir.join("b.rdb");
    let path = file.to_str().unwrap();
    let value = noise(1 << 20);
    (0..40).for_each(|i| drop(c.words(&[&b"SET"[..], format!("k{i}").as_bytes(), &value]).unwrap()));
    ends(spawn(&cluster, "backup", &[path]), 0, "Wrote 40 MiB with 40 keys");
    let earlier = std::fs::read(&file).unwrap();

    let slow = stalled_backup(&cluster, "");
    ends(spawn(&cluster, "backup", &[path]), 1, "already in progress");
    assert!(std::fs::read(&file).unwrap() == earlier && names(&dir) == ["b.rdb"]);
    ends(spawn(&cluster, "backup", &[&format!("{path}/b.rdb")]), 2, "cannot write");
    drop(slow);
    until_reply_has(&mut c, "INFO persistence", "crema_last_backup_error:its client has left");

    // A user needs all keys, and until the end.
    run_all(&mut c, "ACL SETUSER few on nopass ~k* +@all\nACL SETUSER gone on nopass ~* +@all");
    dialogue(&mut client(&cluster, 1), "AUTH few x -> OK\nREPLCONF rdb-only 1 -> OK\nSYNC -> NOPERM");
    let mut slow = stalled_backup(&cluster, "AUTH gone x\r\n");
    run_all(&mut c, "ACL DELUSER gone");
    assert!(slow.read_to_end(&mut Vec::new()).unwrap() < 30 << 20);
    until_reply_has(&mut c, "INFO persistence", "rdb_bgsave_in_progress:0");

    // The moment of a backup is its beginning.
    let mut slow = stalled_backup(&cluster, "");
    run_all(&mut c, "FLUSHALL");
    let mut bytes = Vec::new();
    slow.read_to_end(&mut bytes).unwrap();
    let start = bytes.windows(9).position(|head| head == b"REDIS0010").unwrap();
    std::fs::write(&file, &bytes[start..]).unwrap();
    import(&cluster, &[path, "--verify"], 0, "Verified: 40 keys");
}

#[test]
fn periodic_backups_keep_their_number_and_a_failure_is_a_problem() {
    let _turn = turn().unwrap();
    let scratch = Scratch::new().unwrap();
    let dir = scratch.path().join("backups");
    // A file is in the way of the directory.
    std::fs::write(&dir, "").unwrap();
    let flags = [&format!("--backup-dir={}", dir.display())[..], "--backup-interval-s=1", "--backup-keep=2"];
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, &flags).unwrap();
    let (mut c, page) = (client(&cluster, 1), |path| http::get(cluster.addr(1, Use::Http), path).unwrap().1);
    run_all(&mut c, "SET k v");
    wait_until("the problem", || page("/v1/overview").contains("A backup of node 1 has failed: cannot write to"));
    until_reply_has(&mut c, "INFO persistence", "rdb_last_bgsave_status:err");
    assert!(page("/v1/overview").contains("\"last_backup_ms\":null"));

    std::fs::remove_file(&dir).unwrap();
    let complete =
        || Vec::from_iter(names(&dir).into_iter().filter(|name| name.ends_with(".rdb") && !name.contains("empty")));
    wait_until("a backup", || !complete().is_empty());
    let first = complete().remove(0);
    wait_until("the first one is deleted", || !complete().contains(&first) && complete().len() == 2);
    wait_until("the problem ends", || !page("/v1/overview").contains("backup-failed"));
    assert!(!page("/v1/overview").contains("\"last_backup_ms\":null"));
    assert!(
        page("/metrics")
            .lines()
            .any(|line| line.starts_with("crema_last_backup_timestamp_seconds") && !line.ends_with(" 0"))
    );

    let saved = c.call("LASTSAVE").unwrap();
    until_reply_has(&mut c, "BGSAVE", "Background saving started");
    wait_until("a later backup", || c.call("LASTSAVE").unwrap() != saved);
}

#[test]
fn no_backup_succeeds_until_an_interrupted_import_is_repeated_or_finished() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 2, &["--backup-dir=backups"]).unwrap();
    let (mut c, file) = (client(&cluster, 1), cluster.scratch().path().join("dump.rdb").display().to_string());
    run_all(&mut c, "RPUSH list a");
    ends(spawn(&cluster, "backup", &[&file]), 0, "Wrote ");
    for (repair, says) in [(&file[..], "Imported 1 key"), ("--finish", "what had arrived")] {
        run_all(&mut c, "ACL SETUSER default -restore");
        import(&cluster, &[&file, "--flush"], 1, "Backups fail until");
        dialogue(&mut c, "ACL SETUSER default +restore -> OK\nSAVE -> ERR an import is unfinished");
        ends(spawn(&cluster, "backup", &[&file]), 1, "an import is unfinished");
        import(&cluster, &[repair], 0, says);
        dialogue(&mut c, "EXISTS crema:import -> 0\nSAVE -> OK");
    }
}

#[test]
fn a_backup_goes_on_at_another_node_if_its_node_fails() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, 2, &[]).unwrap();
    let (mut c, file) = (client(&cluster, 1), cluster.scratch().path().join("dump.rdb").display().to_string());
    run_all(&mut c, "MSET a 1 b 2");
    // Without a majority, the backup finds no moment.
    [2, 3].into_iter().for_each(|node| cluster.process(node).signal(Signal::STOP).unwrap());
    let args = ["backup", &file, "--http-addr", &cluster.addr(1, Use::Http).to_string()].map(String::from);
    let backup = Process::spawn("backup", cluster.scratch(), &args).unwrap();
    until_reply_has(&mut c, "INFO persistence", "rdb_bgsave_in_progress:1");
    cluster.kill(1).unwrap();
    [2, 3].into_iter().for_each(|node| cluster.process(node).signal(Signal::CONT).unwrap());
    ends(backup, 0, "The backup begins again");
    import(&cluster, &[&file], 0, "Imported 0 keys. 2 were already there.");
}

#[test]
fn periodic_backups_work_where_a_directory_cannot_be_synced() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[]).unwrap();
    cluster.kill(1).unwrap();
    let (dir, own) = (cluster.scratch().path().join("backups"), ports::reserve().unwrap());
    std::fs::create_dir(&dir).unwrap();
    let (path, program) = (dir.to_str().unwrap(), binary::crema().unwrap().to_str().unwrap());
    // With -D, the node is the child.
    let strace =
        ["-D", "-f", "--seccomp-bpf", "-P", path, "-e", "trace=fsync", "-e", "inject=fsync:error=EINVAL", program];
    let flags = ["--backup-dir", path, "--backup-interval-s=1", "--backup-keep=2"];
    let args = [&strace.map(String::from)[..], &cluster.command_line(1, &own), &flags.map(String::from)].concat();
    let node = match Process::spawn_program(Path::new("strace"), "traced", cluster.scratch(), &args, None) {
        Ok(node) => node,
        Err(reason) => return skip("a directory that cannot be synced, which needs strace", reason),
    };
    wait_until("five backups", || node.stderr().matches("(INJECTED)").count() >= 5);
    wait_until("two files are left", || names(&dir).len() == 2);
    let mut c = Client::connect(own.addr(1, Use::Redis), REPLY).unwrap();
    until_reply_has(&mut c, "INFO persistence", "rdb_last_bgsave_status:ok");
}

#[test]
fn a_script_for_redis_finds_the_file_of_its_save_and_an_exporter_its_numbers() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 2, &["--backup-dir=relative"]).unwrap();
    let (mut c, mut subscriber) = (client(&cluster, 1), client(&cluster, 1));
    let mut setting =
        |name: &str| shown(&c.call(&format!("CONFIG GET {name}")).unwrap())[name.len() + 2..].replace(']', "");
    let file = format!("{}/{}", setting("dir"), setting("dbfilename"));
    let changes = |c: &mut Client| {
        let info = shown(&c.call("INFO persistence").unwrap());
        info.lines().find_map(|line| line.strip_prefix("rdb_changes_since_last_save:")?.parse::<u64>().ok()).unwrap()
    };
    for keys in [200, 400] {
        (1..keys).for_each(|i| drop(run_all(&mut c, &format!("SET k{i} v"))));
        wait_until("the changes are counted", || changes(&mut c) >= keys - 1);
        c.send(b"SET k0 v\r\nSAVE\r\nDEL k0\r\n").unwrap();
        assert_eq!([(); 3].map(|()| shown(&c.read().unwrap())), ["OK", "OK", "1"]);
        assert!(changes(&mut c) < 100 && Path::new(&file).is_absolute());
        import(&cluster, &[&file, "--check"], 0, &format!("The source has {keys} keys"));
    }
    run_all(&mut subscriber, "SUBSCRIBE a\nSUBSCRIBE b\nPSUBSCRIBE c*");
    until_reply_has(&mut c, "INFO stats", "pubsub_channels:2\r\npubsub_patterns:1\r\npubsubshard_channels:0");
    until_reply_has(&mut c, "INFO latencystats", "latency_percentiles_usec_set:p50=");
}
