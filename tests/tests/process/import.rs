//! `crema import` from the files of a real Redis, and from one that is in use.

use super::{REPLY, client, dialogue, expect, noise, shown};
use crema_tests::compare::{NO_MODEL, Redis};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Failure, Keeps, Process, eventually, turn};
use crema_tests::skip::skip;
use rustix::process::Signal;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::time::Duration;

/// A backup has a low priority, so it is slow on a busy machine.
const PATIENCE: Duration = Duration::from_secs(300);
const FAST_SYNC: [&str; 2] = ["--repl-diskless-sync-delay", "0"];
const LIBRARY: &str = "#!lua name=l\nredis.register_function('one', function() return 1 end)";

const WRITES: &str = "\
    SET string text PXAT 8000000000000\nSET number -7\nRPUSH list a 1 b\nSADD set 3 1 2\nZADD sorted 1.5 a -inf b
    HSET hash a 1 b 2\nHPEXPIREAT hash 7000000000000 FIELDS 1 a\nPFADD visitors a b c
    XADD stream 1-1 a 1\nXADD stream 2-1 b 2\nXADD stream IDMP p 1 * c 3\nXGROUP CREATE stream g 0
    XREADGROUP GROUP g c COUNT 2 STREAMS stream >\nXNACK stream g FAIL IDS 1 1-1\nSELECT 3\nSET string three\nSELECT 0";
const READS: &str = "\
    DBSIZE\nGET string\nGET number\nPTTL number\nLRANGE list 0 -1\nSMEMBERS set\nZRANGE sorted 0 -1 WITHSCORES\nHGETALL hash
    HPTTL hash FIELDS 1 b\nPFCOUNT visitors\nXRANGE stream - +\nXPENDING stream g\nXINFO GROUPS stream\nGET large\nHLEN many
    HGET many f1234\nFCALL one 0\nSELECT 3\nGET string\nSELECT 0";

pub(super) fn start_redis(args: &[&str]) -> Option<(Redis, Client)> {
    let Some(redis) = Redis::start_model_with(&[args, &FAST_SYNC].concat()).unwrap() else {
        skip("an import from Redis", NO_MODEL);
        return None;
    };
    let client = Client::connect(redis.addr, REPLY).unwrap();
    Some((redis, client))
}

pub(super) fn run_all(client: &mut Client, commands: &str) -> Vec<Value> {
    let replies = Vec::from_iter(commands.lines().map(|command| client.call(command.trim()).unwrap()));
    assert!(!replies.iter().any(|reply| matches!(reply, Value::Error(_))), "{replies:?}");
    replies
}

pub(super) fn fill(redis: &mut Client) {
    run_all(redis, WRITES);
    run_all(redis, &format!("HSET many{}", String::from_iter((0..1_500).map(|i| format!(" f{i} {i}")))));
    run_all(redis, "HPEXPIREAT many 7000000000000 FIELDS 3 f1 f700 f1400");
    redis.words(&[&b"SET"[..], b"large", &noise(600_000)]).unwrap();
    redis.words(&["FUNCTION", "LOAD", LIBRARY]).unwrap();
}

/// Compares by commands of its own, so that it does not depend on `--verify`.
pub(super) fn assert_same_data(redis: &mut Client, crema: &mut Client) {
    for (command, (wanted, found)) in READS.lines().zip(run_all(redis, READS).iter().zip(run_all(crema, READS))) {
        assert!(*wanted == found, "{command}: {:.300} in Redis, {:.300} in Crema", shown(wanted), shown(&found));
    }
    for (command, seconds) in [
        ("EXPIRETIME string", 8_000_000_000),
        ("HEXPIRETIME hash FIELDS 1 a", 7_000_000_000),
        ("HEXPIRETIME many FIELDS 1 f1", 7_000_000_000),
        ("HEXPIRETIME many FIELDS 1 f700", 7_000_000_000),
        ("HEXPIRETIME many FIELDS 1 f1400", 7_000_000_000),
    ] {
        let found: i64 = shown(&crema.call(command).unwrap()).trim_matches(['[', ']']).parse().unwrap();
        assert!(found.abs_diff(seconds) <= 1, "{command}: {found}");
    }
}

pub(super) fn spawn_import(cluster: &Cluster, args: &[&str]) -> Process {
    spawn(cluster, "import", args)
}

pub(super) fn spawn(cluster: &Cluster, command: &str, args: &[&str]) -> Process {
    let addrs = Vec::from_iter(cluster.running().into_iter().map(|node| cluster.addr(node, Use::Http).to_string()));
    let all = [command, "--http-addr", &addrs.join(",")]
        .into_iter()
        .chain(args.iter().copied())
        .map(str::to_owned)
        .collect::<Vec<_>>();
    static NUMBER: AtomicI64 = AtomicI64::new(0);
    Process::spawn(&format!("{command}-{}", NUMBER.fetch_add(1, SeqCst)), cluster.scratch(), &all).unwrap()
}

#[track_caller]
pub(super) fn ends(mut import: Process, code: i32, text: &str) {
    let status = import.wait(PATIENCE).unwrap();
    let output = import.stdout() + &import.stderr();
    assert!(status.code() == Some(code) && output.contains(text), "{status}, expected {code} and {text:?}:\n{output}");
}

#[track_caller]
pub(super) fn import(cluster: &Cluster, args: &[&str], code: i32, text: &str) {
    ends(spawn_import(cluster, args), code, text);
}

pub(super) fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    eventually(what, PATIENCE, || if holds() { Ok(()) } else { Err(Failure::new("not yet")) }).unwrap();
}

pub(super) fn wait_for_line(import: &Process, text: &str, times: usize) {
    let output = || import.stdout() + &import.stderr();
    eventually(text, PATIENCE, || {
        if output().matches(text).count() >= times { Ok(()) } else { Err(Failure::new(output())) }
    })
    .unwrap();
}

#[test]
fn an_rdb_file_arrives_whole_or_not_at_all_and_replaces_keys_only_with_a_flag() {
    let _turn = turn().unwrap();
    let Some((redis, mut r)) = start_redis(&["--databases", "20"]) else { return };
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 4, &["--max-memory=64mb"]).unwrap();
    let mut c = client(&cluster, 1);
    fill(&mut r);
    run_all(&mut r, "SELECT 17\nSET far v\nSELECT 0\nSAVE");
    let (file, cut) = (redis.dir().join("dump.rdb"), redis.dir().join("cut"));
    std::fs::write(&cut, &std::fs::read(&file).unwrap()[..500_000]).unwrap();
    let (file, cut) = (file.to_str().unwrap(), cut.to_str().unwrap());

    import(&cluster, &[cut, "--partial"], 1, "is cut off at byte 500000");
    import(&cluster, &[file], 1, "Does not fit: databases above 15 (1, first \"far\")");
    import(&cluster, &[file, "--check", "--partial"], 0, "The source has 11 keys, 1 library.");
    expect(&mut c, "DBSIZE", Value::Int(0));

    import(&cluster, &[file, "--partial", "--verify"], 0, "Verified: 11 keys are equal");
    assert_same_data(&mut r, &mut c);
    run_all(&mut c, "DEL list");
    import(&cluster, &[file, "--partial"], 0, "Imported 1 key. 10 were already there.");
    run_all(&mut c, "HSET many f9 other\nPERSIST string\nXACK stream g 2-1\nHPERSIST hash FIELDS 1 a");
    import(&cluster, &[file, "--partial"], 1, "4 keys differ from the source");
    dialogue(&mut c, "HGET many f9 -> other");
    import(&cluster, &[file, "--partial", "--replace"], 0, "Imported 11 keys.");
    assert_same_data(&mut r, &mut c);

    c.words(&["FUNCTION", "LOAD", "REPLACE", &LIBRARY.replace("return 1", "return 2")]).unwrap();
    import(&cluster, &[file, "--partial", "--check"], 1, "the cluster has another library \"l\"");

    (0..7).for_each(|i| drop(run_all(&mut r, &format!("SETRANGE zeros{i} 8000000 x"))));
    import(&cluster, &[&format!("redis://{}", redis.addr), "--partial", "--flush"], 1, "and has 48 MiB for data");
    expect(&mut c, "DBSIZE", Value::Int(10));
}

#[test]
fn a_watched_transaction_can_use_other_databases_if_it_returns() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 4, &[]).unwrap();
    let (mut c, mut other) = (client(&cluster, 1), client(&cluster, 1));
    let queue = "WATCH w\nMULTI\nSELECT 3\nINCR k";
    run_all(&mut c, queue);
    dialogue(&mut c, "EXEC -> EXECABORT");
    run_all(&mut c, queue);
    run_all(&mut other, "SET w 1");
    dialogue(&mut c, "SELECT 0 -> QUEUED\nEXEC -> nil\nGET w -> 1");
    run_all(&mut c, queue);
    dialogue(&mut c, "SELECT 0 -> QUEUED\nEXEC -> [OK 1 OK]\nGET k -> nil");
}

#[test]
fn an_append_only_file_keeps_keys_whose_lifetimes_it_renews() {
    let _turn = turn().unwrap();
    let flags = ["--appendonly", "yes", "--appendfsync", "always", "--enable-debug-command", "yes"];
    let Some((redis, mut r)) = start_redis(&flags) else { return };
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 4, &[]).unwrap();
    let mut c = client(&cluster, 1);
    run_all(&mut r, "SET flushed v\nFLUSHALL");
    fill(&mut r);
    // So the copy does not say that the counter has expired.
    run_all(&mut r, "DEBUG SET-ACTIVE-EXPIRE 0");
    run_all(&mut r, "MULTI\nSET session v PX 50\nSET counter 5 PX 50\nINCR counter\nHSETEX fields PX 50 FIELDS 1 a 1");
    run_all(&mut r, "PERSIST session\nHPERSIST fields FIELDS 1 a\nEXEC");
    let whole = redis.dir().join("appendonlydir");
    let copy = cluster.scratch().path().join("copy");
    std::fs::create_dir(&copy).unwrap();
    for file in std::fs::read_dir(&whole).unwrap().flatten() {
        std::fs::copy(file.path(), copy.join(file.file_name())).unwrap();
    }
    run_all(&mut r, "DEBUG SET-ACTIVE-EXPIRE 1");
    wait_until("the counter expires", || r.call("EXISTS counter").unwrap() == Value::Int(0));

    run_all(&mut c, "SET own v");
    import(&cluster, &[copy.to_str().unwrap()], 1, "need an empty cluster, and it has 1 key and 0 libraries");
    import(&cluster, &[copy.to_str().unwrap(), "--flush", "--verify"], 0, "Repeated");
    dialogue(&mut c, "MGET session counter own -> [v nil nil]\nTTL session -> -1\nHGET fields a -> 1");
    wait_until("the expired counter is removed", || c.call("DBSIZE").unwrap() == r.call("DBSIZE").unwrap());
    assert_same_data(&mut r, &mut c);
}

#[test]
fn an_append_only_file_with_functions_arrives_in_a_single_shard() {
    let _turn = turn().unwrap();
    let Some((redis, mut r)) = start_redis(&["--appendonly", "yes", "--appendfsync", "always"]) else { return };
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[]).unwrap();
    r.words(&["FUNCTION", "LOAD", LIBRARY]).unwrap();
    run_all(&mut r, "FUNCTION FLUSH\nSET flushed v\nFLUSHALL");
    fill(&mut r);
    import(&cluster, &[redis.dir().join("appendonlydir").to_str().unwrap(), "--verify"], 0, "Repeated");
    assert_same_data(&mut r, &mut client(&cluster, 1));
}

#[test]
fn a_server_that_accepts_no_replica_is_scanned_and_the_cluster_needs_an_operator() {
    let _turn = turn().unwrap();
    let Some((redis, mut r)) = start_redis(&[]) else { return };
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 4, &[]).unwrap();
    let mut c = client(&cluster, 1);
    fill(&mut r);
    run_all(&mut r, "ACL SETUSER app on >p@ss ~* +@all -psync -replconf");
    run_all(
        &mut c,
        "ACL SETUSER app on >secret ~* +@all -@admin\nACL SETUSER ops on >secret ~* +@all\nACL SETUSER default off",
    );
    let (source, password) = (format!("redis://app:p%40ss@{}", redis.addr), redis.dir().join("password"));
    std::fs::write(&password, "secret\r\n").unwrap();
    let login = |user| [&source, "--requirepass-file", password.to_str().unwrap(), "--user", user];

    import(&cluster, &login("app"), 1, "needs the ACL rule +config|set");
    import(&cluster, &[&login("ops")[..], &["--follow"]].concat(), 1, "import without --follow");
    import(&cluster, &login("ops"), 0, "later writes are missed");
    assert_same_data(&mut r, &mut c);
}

#[test]
fn following_applies_each_write_once_although_the_link_breaks_and_a_node_dies() {
    let _turn = turn().unwrap();
    let Some((redis, mut r)) = start_redis(&["--repl-backlog-size", "50mb"]) else { return };
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, 3, 4, &[]).unwrap();
    let mut c = client(&cluster, 3);
    fill(&mut r);
    let (jobs, stops) = (AtomicI64::new(0), AtomicBool::new(false));
    let mut follow = spawn_import(&cluster, &[&format!("redis://{}", redis.addr), "--follow", "--verify"]);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut producer = Client::connect(redis.addr, REPLY).unwrap();
            // The limit ends this thread if the test fails.
            for job in (1..20_000).take_while(|_| !stops.load(SeqCst)) {
                run_all(
                    &mut producer,
                    &format!("MULTI\nINCR jobs\nRPUSH queue {job}\nSET lock v PX 5\nPERSIST lock\nEXEC"),
                );
                jobs.store(job, SeqCst);
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        let mut wait_for_arrival = || {
            let goal = jobs.load(SeqCst) + 20;
            wait_until("jobs arrive", || matches!(c.call("LLEN queue"), Ok(Value::Int(len)) if len >= goal));
        };
        wait_for_line(&follow, "To switch", 1);
        wait_for_arrival();
        run_all(&mut r, "CLIENT KILL TYPE replica");
        wait_for_line(&follow, "continues", 1);
        wait_for_arrival();
        cluster.kill(1).unwrap();
        wait_for_arrival();
        stops.store(true, SeqCst);
    });
    follow.signal(Signal::INT).unwrap();
    ends(follow, 0, "Switch now:");
    let jobs = jobs.into_inner();
    expect(&mut c, "GET jobs", Value::bulk(jobs.to_string()));
    assert!(
        c.call("LRANGE queue 0 -1").unwrap()
            == Value::Array((1..=jobs).map(|job| Value::bulk(job.to_string())).collect())
    );
    assert_same_data(&mut r, &mut c);
}

#[test]
fn following_starts_again_without_its_history_and_can_be_finished_after_a_crash() {
    let _turn = turn().unwrap();
    let Some((redis, mut r)) = start_redis(&["--enable-debug-command", "yes"]) else { return };
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 4, &[]).unwrap();
    let (mut c, source) = (client(&cluster, 1), format!("redis://{}", redis.addr));
    fill(&mut r);
    run_all(&mut r, "SET deleted v");
    let mut follow = spawn_import(&cluster, &[&source, "--follow"]);
    wait_for_line(&follow, "To switch", 1);
    run_all(&mut r, "MULTI\nCLIENT KILL TYPE replica\nDEL deleted\nDEBUG CHANGE-REPL-ID\nEXEC");
    wait_for_line(&follow, "To switch", 2);
    follow.kill().unwrap();

    import(&cluster, &[&source], 1, "another import runs, or was interrupted");
    import(&cluster, &["--finish"], 0, "Keys expire again");
    run_all(&mut c, "SET short v PX 1");
    wait_until("a key expires", || c.call("DBSIZE").unwrap() == r.call("DBSIZE").unwrap());
    assert_same_data(&mut r, &mut c);
    import(&cluster, &["--finish"], 0, "No import was unfinished");
    import(&cluster, &[&source, "--follow", "--check"], 1, "need an empty cluster");

    run_all(&mut c, "FLUSHALL\nPAUSEEXPIRY 600000\nSET crema:import 00ff");
    import(&cluster, &["--finish"], 1, "the commit 1df3f03 has begun this import");
    import(&cluster, &[&source, "--flush"], 0, "Imported");
    run_all(&mut c, "SET short v PX 1");
    wait_until("the pause has ended", || c.call("EXISTS short").unwrap() == Value::Int(0));
}

#[test]
fn a_large_key_that_is_evicted_on_its_way_does_not_get_its_name() {
    let _turn = turn().unwrap();
    let Some((redis, mut r)) = start_redis(&["--rdbcompression", "no"]) else { return };
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 4, &["--max-memory=64mb"]).unwrap();
    let (mut c, source) = (client(&cluster, 1), format!("redis://{}", redis.addr));
    let script = "for i = 1, 2400 do redis.call('SADD', 'large', i .. string.rep('x', 10000)) end";
    r.words(&["EVAL", script, "0"]).unwrap();
    let (mut interrupted, until) = (spawn_import(&cluster, &[&source]), std::time::Instant::now() + PATIENCE);
    // The key needs a hundred round trips, and the import makes progress only between two looks.
    let name = loop {
        interrupted.signal(Signal::STOP).unwrap();
        match c.call("KEYS crema:import:*").unwrap() {
            Value::Array(names) if !names.is_empty() => break shown(&names[0]),
            _ => assert!(std::time::Instant::now() < until, "no unfinished key: {}", interrupted.stderr()),
        }
        interrupted.signal(Signal::CONT).unwrap();
        std::thread::sleep(crate::PERIOD);
    };
    expect(&mut c, &format!("DEL {name}"), Value::Int(1));
    interrupted.signal(Signal::CONT).unwrap();
    ends(interrupted, 1, "it was evicted before it was complete");
    expect(&mut c, "EXISTS large", Value::Int(0));

    import(&cluster, &[&source], 0, "Imported 1 key");
    dialogue(&mut c, "SCARD large -> 2400\nTTL large -> -1\nDBSIZE -> 1");
}

#[test]
fn following_keeps_its_data_if_redis_comes_back_empty() {
    let _turn = turn().unwrap();
    let Some((mut redis, mut r)) = start_redis(&[]) else { return };
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 1, &[]).unwrap();
    run_all(&mut r, "SET k v");
    let follow = spawn_import(&cluster, &[&format!("redis://{}", redis.addr), "--follow"]);
    wait_for_line(&follow, "To switch", 1);
    redis.restart().unwrap();
    ends(follow, 1, "has restarted, and may have lost data");
    dialogue(&mut client(&cluster, 1), "GET k -> v");
}

#[test]
fn a_redis_cluster_is_followed_through_any_of_its_nodes() {
    let _turn = turn().unwrap();
    let start = || start_redis(&["--cluster-enabled", "yes"]);
    let (Some((first, mut a)), Some((second, mut b))) = (start(), start()) else { return };
    run_all(&mut a, "CLUSTER ADDSLOTSRANGE 0 8191");
    run_all(&mut b, "CLUSTER ADDSLOTSRANGE 8192 16383");
    let own = shown(&b.call("CLUSTER NODES").unwrap());
    let bus = own.split(['@', ',', ' ']).nth(2).unwrap();
    run_all(&mut a, &format!("CLUSTER MEET 127.0.0.1 {} {bus}", second.addr.port()));
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 4, &[]).unwrap();
    wait_until("the Redis Cluster works", || {
        a.call("SET b 1").unwrap() == Value::ok() && b.call("SET a 1").unwrap() == Value::ok()
    });

    let mut follow = spawn_import(&cluster, &[&format!("redis://{}", first.addr), "--follow", "--verify"]);
    wait_for_line(&follow, "To switch", 1);
    run_all(&mut a, "INCR b");
    run_all(&mut b, "INCRBY a 2");
    [a, b].iter_mut().for_each(|primary| drop(primary.words(&["FUNCTION", "LOAD", LIBRARY]).unwrap()));
    follow.signal(Signal::INT).unwrap();
    ends(follow, 0, "Verified: 2 keys are equal");
    dialogue(&mut client(&cluster, 1), "MGET a b -> [3 2]\nDBSIZE -> 2\nFCALL one 0 -> 1");
}

#[test]
fn the_directories_of_d3409eb_arrive_whole_with_any_majority() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 1, 3, &[]).unwrap();
    let (golden, scratch) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("golden"), cluster.scratch().path());
    let mut unpack = Command::new("tar");
    assert!(
        unpack.arg("-xzf").arg(golden.join("data-d3409eb.tar.gz")).current_dir(scratch).status().unwrap().success()
    );
    let dirs = [1, 2, 3].map(|node| scratch.join(format!("d3409eb/node-{node}")).display().to_string());
    let ([one, two, three], mut c) = (dirs.each_ref().map(String::as_str), client(&cluster, 1));
    let expected = std::fs::read_to_string(golden.join("data-d3409eb.txt")).unwrap();
    let mut arrive = |dirs: &[&str], text| {
        import(&cluster, &[dirs, &["--flush"]].concat(), 0, text);
        for line in expected.lines() {
            let [db, key, expiry, value] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
            let replies = run_all(&mut c, &format!("SELECT {db}\nGET {key}\nEXPIRETIME {key}"));
            let is_near = matches!(replies[2], Value::Int(at) if at.abs_diff(expiry.parse().unwrap()) <= 1);
            assert!(replies[1] == Value::bulk(value) && is_near, "{line}: {replies:?}");
        }
    };
    let all = format!("Imported {} keys.", expected.lines().count());
    // Node 3 was killed before the last writes.
    arrive(&[three, one, two], &all);
    arrive(&[two, three], &all);
    import(&cluster, &[one], 1, "no majority of the replicas of shard 0");
    import(&cluster, &[three, "--partial", "--check"], 0, "Acknowledged writes may be missing");

    let flip = |path: std::path::PathBuf, at: usize| {
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[at] ^= 1;
        std::fs::write(path, bytes).unwrap();
    };
    flip(Path::new(one).join("log/raft/0000000000000001.raftlog"), 5_000_000);
    arrive(&[one, two, three], "0000000000000001.raftlog is damaged at byte 4");
    // As if the cluster had been recovered on the damaged node.
    let path = Path::new(one).join("identity");
    let original = std::fs::read(&path).unwrap();
    let mut identity = original[..original.len() - 8].to_vec();
    let generation_at =
        identity.len() - postcard::take_from_bytes::<(u8, u64, String, Option<u128>)>(&identity).unwrap().1.len();
    identity[generation_at] += 1;
    identity.extend(xxhash_rust::xxh3::xxh3_64(&identity).to_le_bytes());
    std::fs::write(&path, identity).unwrap();
    import(&cluster, &[one, two, three], 1, "may be older than a recovery");
    std::fs::write(&path, original).unwrap();
    std::fs::read_dir(Path::new(two).join("checkpoints")).unwrap().for_each(|file| flip(file.unwrap().path(), 50));
    import(&cluster, &[one, two, three], 1, "no majority of the replicas of shard");

    let start = ["start", "--node-id", "3", "--data-dir", three].map(String::from);
    let unused = ["gossip", "raft", "redis", "redis-cluster", "http"].map(|name| format!("--{name}-addr=127.0.0.1:0"));
    let (status, _, error) =
        crema_tests::process::cluster::run("old", cluster.scratch(), &[start, unused].concat()).unwrap();
    assert!(!status.success() && error.contains("`crema import DIR DIR DIR`"), "{error}");
}
