//! Settings that change while a cluster runs, the unix socket, and the commands of operators.

use crate::{NO_DEADLINE, REPLY, client, dialogue, expect_exit, shown, until_reply_has};
use crema_tests::process::cluster::{self, Cluster};
use crema_tests::process::ports::{self, Use};
use crema_tests::process::resp::Value;
use crema_tests::process::{Keeps, Process, Scratch, binary, turn};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;

#[test]
fn config_set_holds_for_the_cluster_and_wins_after_a_restart_until_it_is_unset() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 3, 4, &["--max-memory=200mb"]).unwrap();
    dialogue(&mut client(&cluster, 1), "config set maxmemory 1 maxmemory-policy VOLATILE-LRU lua-time-limit 100 -> OK");
    let changed = "config get maxmemory -> [maxmemory 1]
         config get maxmemory-policy -> [maxmemory-policy volatile-lru]
         set k v -> OOM
         eval while·true·do·end 0 -> ERR";
    dialogue(&mut client(&cluster, 2), changed);
    cluster.kill(3).unwrap();
    cluster.restart(3).unwrap();
    cluster.wait_ready(4 * REPLY).unwrap();
    let mut restarted = client(&cluster, 3);
    dialogue(&mut restarted, changed);
    assert!(cluster.process(3).stderr().contains("CONFIG UNSET"), "{}", cluster.process(3).stderr());
    dialogue(
        &mut restarted,
        "config unset maxmemory -> OK\nconfig get maxmemory -> [maxmemory 209715200]\nset k v -> OK",
    );

    let (mut idle, mut subscriber) = (client(&cluster, 2), client(&cluster, 2));
    dialogue(&mut subscriber, "subscribe news -> [subscribe");
    dialogue(&mut restarted, "config set timeout 1 tcp-keepalive 60 hash-max-listpack-entries 5 -> OK");
    assert!(idle.closes());
    dialogue(&mut subscriber, "ping -> [pong");
}

#[test]
fn config_set_changes_the_settings_of_the_node_only_if_the_cluster_accepts_its_part() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready(1, 1).unwrap();
    let (mut admin, mut subscriber) = (client(&cluster, 1), client(&cluster, 1));
    admin.send(b"config set maxclients 70 timeout 900\r\nconfig get maxclients\r\n").unwrap();
    assert_eq!([(); 2].map(|()| shown(&admin.read().unwrap())), ["OK", "[maxclients 70]"]);
    // The host learns of the setting, although this connection sends no further command.
    dialogue(&mut subscriber, "psubscribe __key* -> [psubscribe");
    dialogue(&mut client(&cluster, 1), "config set notify-keyspace-events E$ timeout 800 -> OK");
    dialogue(&mut admin, "sadd s m -> 1\nset k v -> OK");
    assert_eq!(shown(&subscriber.read().unwrap()), "[pmessage __key* __keyevent@0__:set k]");

    // Ever smaller users fill the cluster's table, until it has no room for a password.
    let mut names = 0..1_000;
    for patterns in [100, 10, 1, 0] {
        let rules: String = (0..patterns).map(|i| format!(" ~{i:0250}")).collect();
        let is_full = names.any(|name| admin.call(&format!("acl setuser {name}{rules}")).unwrap() != Value::ok());
        assert!(is_full);
    }
    dialogue(
        &mut admin,
        "config set maxclients 80 requirepass secret -> ERR
         config get maxclients -> [maxclients 70]
         acl deluser 0 -> 1
         config set timeout 700 -> OK
         config get maxclients -> [maxclients 70]",
    );
}

#[test]
fn a_file_of_redis_becomes_settings_that_pass_the_check() {
    let scratch = Scratch::new().unwrap();
    let [theirs, ours] = ["redis.conf", "crema.toml"].map(|name| scratch.path().join(name).display().to_string());
    std::fs::write(&theirs, "port 7001\r\nmaxmemory 1g\r\nsave 60 1\r\n").unwrap();
    let (exit, converted, stderr) =
        cluster::run("convert", &scratch, &["config", "from-redis", &theirs].map(str::to_owned)).unwrap();
    expect_exit(exit, 0, &stderr);
    std::fs::write(&ours, converted).unwrap();

    let check = |flags: &[&str]| {
        let mut command = Command::new(binary::crema().unwrap());
        command.args(["config", "check", "--config", &ours]).args(flags);
        let output = command.envs([("CREMA_MAX_MEMORY", ""), ("CREMA_MAXMEMORY", "2g")]).output().unwrap();
        (output.status, String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let (exit, text) = check(&[]);
    expect_exit(exit, 0, &text);
    assert!(
        ["127.0.0.1:7001", "standalone", "max_memory", "CREMA_MAXMEMORY"].iter().all(|part| text.contains(part)),
        "{text}"
    );
    let (exit, text) = check(&["--port", "7000"]);
    expect_exit(exit, 2, &text);
    assert!(text.contains("--redis-addr"), "{text}");
}

#[test]
fn clients_use_the_unix_socket_also_after_a_kill() {
    let (_turn, scratch) = (turn().unwrap(), Scratch::new().unwrap());
    let path = scratch.path().join("crema.sock");
    let mut cluster =
        Cluster::ready_keeping(Keeps::Disk, 1, 2, &[&format!("--unix-socket={}", path.display())]).unwrap();
    for count in 1..=2 {
        let (mut socket, mut replies) = (UnixStream::connect(&path).unwrap(), String::new());
        socket.write_all(b"incr n\r\nquit\r\n").unwrap();
        socket.read_to_string(&mut replies).unwrap();
        assert_eq!(replies, format!(":{count}\r\n+OK\r\n"));
        cluster.kill(1).unwrap();
        cluster.restart(1).unwrap();
        cluster.wait_ready(4 * REPLY).unwrap();
    }
}

#[test]
fn each_node_describes_the_whole_cluster_also_to_scripts() {
    let _turn = turn().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Memory, 4, 8, &["--redis-mode=standalone", NO_DEADLINE]).unwrap();
    let (mut first, mut subscribers) = (client(&cluster, 1), [2, 3, 4].map(|node| client(&cluster, node)));
    dialogue(
        &mut first,
        "eval for·i=1,300·do·redis.call('set','k'..i,1)·redis.call('set','{a}'..i,1)·end 0 -> nil
         cluster countkeysinslot 15495 -> 300
         cluster getkeysinslot 15495 2 -> [{a}
         multi -> OK
         script load return·1 -> QUEUED
         exec -> [e0e1f9fabfc9d4800c877a703b823ac0578ff8db]
         multi -> OK
         function list -> QUEUED
         exec -> [[]]
         memory stats -> [peak.allocated
         select 1 -> OK
         eval for·i=1,2000·do·redis.call('set','k'..i,1,'ex',1000)·end 0 -> nil",
    );
    let random: BTreeSet<_> = (0..100).map(|_| shown(&first.call("randomkey").unwrap())).collect();
    assert!(random.len() > 80, "{random:?}");
    for node in 1..=4 {
        let mut here = client(&cluster, node);
        until_reply_has(&mut here, "info keyspace", "db0:keys=600,expires=0,avg_ttl=0\r\ndb1:keys=2000,expires=2000");
        dialogue(&mut here, &format!("evalsha e0e1f9fabfc9d4800c877a703b823ac0578ff8db 1 k{node} -> 1"));
    }
    // Each cursor survives Lua's numbers, and each key is found once.
    let scan = "local cursor, found = '0', 0 repeat local page = redis.call('scan', cursor, 'count', 7) \
        cursor, found = tostring(tonumber(page[1])), found + #page[2] assert(cursor == page[1]) until cursor == '0' return found";
    assert_eq!(
        [&mut subscribers[0], &mut first].map(|db| db.words(&["eval", scan, "0"]).unwrap()),
        [600, 2000].map(Value::Int)
    );

    for (subscriber, command) in subscribers.iter_mut().zip(["subscribe news", "subscribe news", "psubscribe n*"]) {
        subscriber.call(command).unwrap();
    }
    dialogue(
        &mut first,
        "eval return·redis.call('publish','news','hello') 0 -> 3
         eval return·redis.call('pubsub','numsub','news') 0 -> [news 2]
         eval return·redis.call('info','server'):match('redis_version:(%S+)') 0 -> 8.8.0",
    );
    assert!(subscribers.iter_mut().all(|subscriber| shown(&subscriber.read().unwrap()).ends_with("news hello]")));

    (0..500).for_each(|_| dialogue(&mut first, "get k1 -> 1"));
    let [hot, cold, absent] = ["k1", "k2", "none"].map(|key| first.call(&format!("object freq {key}")).unwrap());
    assert!(
        matches!((&hot, &cold, &absent), (Value::Int(10..), Value::Int(0), Value::Nil)),
        "{hot:?} {cold:?} {absent:?}"
    );
}

#[test]
fn each_command_finds_address_password_and_authority_in_the_file_of_a_node() {
    let _turn = turn().unwrap();
    let (scratch, block) = (Scratch::new().unwrap(), ports::reserve().unwrap());
    let uses = [
        ("gossip", Use::Gossip),
        ("raft", Use::Raft),
        ("redis", Use::Redis),
        ("redis_cluster", Use::RedisCluster),
        ("http", Use::Http),
    ];
    let addrs = String::from_iter(uses.map(|(name, purpose)| format!("{name}_addr = '{}'\n", block.addr(1, purpose))));
    let addrs = format!("{addrs}sentinel_addr = '{}'\n", block.addr(2, Use::Redis));
    let settings =
        addrs + "cluster = 'shop'\nrequire_tls = true\nrequirepass_file = 'password'\ncluster_key_file = 'key'";
    for (name, text) in
        [("c.toml", &settings[..]), ("password", "p"), ("key", &"00112233445566778899aabbccddeeff".repeat(2))]
    {
        std::fs::write(scratch.path().join(name), text).unwrap();
    }
    let words = |line: &str| Vec::from_iter(format!("{line} --config c.toml").split(' ').map(str::to_owned));
    let _node = Process::spawn("node", &scratch, &words("start --stop-with-stdin")).unwrap();
    for (line, code, text) in [
        ("probe ready --wait", 0, "ready"),
        ("status", 0, "shop"),
        ("voters list", 0, "yes"),
        ("shards set-count 2 --wait", 0, "2"),
        ("backup b.rdb", 0, "Wrote"),
        ("ca", 0, "BEGIN CERTIFICATE"),
        ("members --requirepass-file key", 1, "password is wrong"),
    ] {
        let (status, out, err) = cluster::run(&line[..2], &scratch, &words(line)).unwrap();
        expect_exit(status, code, &err);
        assert!(out.contains(text) || err.contains(text), "{line}: {out}{err}");
    }
    let (_, checks, _) = cluster::run("doctor", &scratch, &words("doctor")).unwrap();
    assert!(checks.contains("holds 6 of its 6 ports"), "{checks}");
    std::fs::remove_file(scratch.path().join("c.toml")).unwrap();
    let (status, _, err) = cluster::run("absent", &scratch, &words("status")).unwrap();
    expect_exit(status, 2, &err);
}
