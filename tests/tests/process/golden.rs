//! Opens data directories that earlier programs have written. `tests/golden/README.md` describes them.

use crate::{client, expect, expect_exit};
use crema_core::version::CLUSTER_VERSION;
use crema_tests::process::cluster::{self, Cluster};
use crema_tests::process::kills::READY;
use crema_tests::process::ports::Use;
use crema_tests::process::resp::Value;
use crema_tests::process::{Keeps, turn};
use std::path::{Path, PathBuf};
use std::time::Duration;

const SHARDS: u32 = 2;
/// The year 2100, in seconds.
const EXPIRY: u64 = 4_102_444_800;
const TEN_YEARS: u64 = 315_576_000;

fn directory(number: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("golden").join(format!("data-{number}"))
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a new directory");
    for entry in std::fs::read_dir(from).expect("a directory").map(|entry| entry.expect("an entry")) {
        let (path, to) = (entry.path(), to.join(entry.file_name()));
        if path.is_dir() { copy(&path, &to) } else { std::fs::copy(&path, &to).map(drop).expect("a copy") }
    }
}

fn show(reply: &Value) -> String {
    match reply {
        Value::Bulk(bytes) => format!("{:?}", String::from_utf8_lossy(bytes)),
        other => format!("{other:?}"),
    }
}

#[test]
fn data_directories_of_earlier_programs_can_be_read() {
    let _turn = turn().unwrap();
    if std::env::var_os("CREMA_UPDATE_GOLDEN").is_some() {
        write_a_data_directory();
    }
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 1, SHARDS, &[]).unwrap();
    let directories: Vec<PathBuf> = (1..).map(directory).take_while(|dir| dir.exists()).collect();
    assert!(!directories.is_empty());
    for written in directories {
        cluster.kill(1).unwrap();
        std::fs::remove_dir_all(cluster.data_dir(1)).unwrap();
        copy(&written, &cluster.data_dir(1));
        cluster.restart(1).unwrap();
        cluster.wait_ready(READY).unwrap();
        let mut client = client(&cluster, 1);
        let replies = std::fs::read_to_string(written.with_extension("txt")).expect("the replies");
        assert!(replies.lines().count() > 50, "{} is too short", written.display());
        for line in replies.lines() {
            let (command, reply) = line.split_once(" = ").expect("COMMAND = REPLY");
            assert_eq!(show(&client.call(command).unwrap()), reply, "{}: {command}", written.display());
        }
        expect(&mut client, "SET another value", Value::ok());
        assert_eq!(cluster.damage_found(1), 0, "{}", cluster.process(1).stderr());
    }
}

#[test]
fn a_directory_of_another_development_state_is_refused() {
    let _turn = turn().unwrap();
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 1, SHARDS, &[]).unwrap();
    expect(&mut client(&cluster, 1), "SET k v", Value::ok());
    cluster.kill(1).unwrap();
    let file = cluster.data_dir(1).join("fingerprint");
    let own = std::fs::read(&file).unwrap();
    std::fs::write(&file, format!("{CLUSTER_VERSION} 0000000000000001 0.2.0-dev (0123456789)\n")).unwrap();
    cluster.restart(1).unwrap();
    let node = cluster.process(1);
    expect_exit(node.wait(READY).unwrap(), 2, &node.stderr());
    assert!(node.stderr().contains(r#"Crema "0.2.0-dev (0123456789)" has used"#), "{}", node.stderr());

    cluster.kill(1).unwrap();
    std::fs::write(&file, own).unwrap();
    cluster.restart(1).unwrap();
    cluster.wait_ready(READY).unwrap();
    expect(&mut client(&cluster, 1), "GET k", Value::bulk("v"));
}

/// Commands that write keys of all kinds.
fn writes(prefix: &str) -> Vec<String> {
    let texts = |db: u8, count: u8| {
        let texts = (0..count).map(move |i| format!("SET {prefix}:text{i} value{i}-of-database-{db}"));
        std::iter::once(format!("SELECT {db}")).chain(texts)
    };
    let others = [
        format!("APPEND {prefix}:text0 -appended"),
        format!("DEL {prefix}:text1"),
        format!("INCRBY {prefix}:counter -1000000"),
        format!("INCRBYFLOAT {prefix}:float 1.5"),
        format!("SET {prefix}:long {}", "long".repeat(500)),
        format!("SETRANGE {prefix}:paged 17000 end"),
        format!("SET {prefix}:expired value PX 1"),
        format!("SET {prefix}:expiring value EXAT {EXPIRY}"),
        format!("RPUSH {prefix}:list first {} last", "long".repeat(600)),
        format!("HSET {prefix}:hash a 1 b 2"),
        format!("SADD {prefix}:set a b"),
        format!("ZADD {prefix}:zset 1.5 a -2 b"),
        format!("XADD {prefix}:stream 5-1 a 1"),
        format!("XGROUP CREATE {prefix}:stream group 0"),
        format!("XNACK {prefix}:stream group FAIL IDS 1 5-1 FORCE"),
        format!("XADD {prefix}:named IDMP producer name * a 1"),
        format!(r#"JSON.SET {prefix}:json $ {{"b":[1.5,"{}"],"a":{{"c":null}}}}"#, "long".repeat(600)),
        format!("FT.CREATE {prefix} PREFIX 1 {prefix}: SCHEMA a NUMERIC b TAG"),
        format!("PFADD {prefix}:visitors a b c"),
        format!("ACL SETUSER {prefix} on >password ~{prefix}:* &news +@read (+set %W~other)"),
    ];
    texts(3, 5).chain(texts(0, 12)).chain(others).collect()
}

/// Commands that read them. They also check the expiry, and change nothing if it is right.
fn reads(prefix: &str) -> Vec<String> {
    let read = |write: String| match write.split(' ').collect::<Vec<_>>()[..] {
        ["SETRANGE", key, at, ..] => format!("GETRANGE {key} {at} -1"),
        ["RPUSH", key, ..] => format!("LINDEX {key} 2"),
        ["HSET", key, ..] => format!("HGET {key} b"),
        ["SADD", key, ..] => format!("SISMEMBER {key} b"),
        ["ZADD", key, ..] => format!("ZSCORE {key} a"),
        ["XGROUP", _, key, ..] => format!("XINFO GROUPS {key}"),
        ["XNACK", key, group, ..] => format!("XPENDING {key} {group}"),
        ["JSON.SET", key, ..] => format!("JSON.GET {key} $..[0,'a']"),
        ["FT.CREATE", index, ..] => format!("FT.SEARCH {index} @b:{{2}}"),
        ["PFADD", key, ..] => format!("PFCOUNT {key}"),
        ["ACL", _, user, ..] => format!("ACL GETUSER {user}"),
        ["XADD", key, ..] => format!("XRANGE {key} - +"),
        [command, key, ..] if command != "SELECT" => format!("GET {key}"),
        _ => write,
    };
    let bounds = [(EXPIRY - TEN_YEARS, "GT"), (EXPIRY + TEN_YEARS, "LT")];
    let bounds = bounds.map(|(at, only)| format!("EXPIREAT {prefix}:expiring {at} {only}"));
    writes(prefix).into_iter().map(read).chain(bounds).collect()
}

fn is_of_unreleased_version(dir: &Path) -> bool {
    let fingerprint = std::fs::read_to_string(dir.join("fingerprint")).unwrap_or_default();
    let mut released = include_str!("../../golden/releases.txt").lines().filter_map(|line| line.split(' ').nth(1));
    fingerprint.split_once(' ').is_some_and(|(version, _)| released.all(|released| released != version))
}

/// Writes the next directory to `tests/golden`, or replaces that of the unreleased version.
fn write_a_data_directory() {
    let mut cluster = Cluster::ready_keeping(Keeps::Disk, 3, SHARDS, &[]).unwrap();
    let call = |cluster: &Cluster, commands: Vec<String>| -> Vec<String> {
        let mut client = client(cluster, 2);
        commands.iter().map(|command| format!("{command} = {}\n", show(&client.call(command).unwrap()))).collect()
    };
    call(&cluster, writes("checkpoint"));
    // The empty node gets a snapshot of each group, and writes it to a checkpoint.
    cluster.kill(1).unwrap();
    std::fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    cluster.restart(1).unwrap();
    cluster.wait_ready(READY).unwrap();
    // Then it becomes the only voter, so it can start alone.
    let addr = cluster.addr(1, Use::Http).to_string();
    let args = ["voters", "remove", "2", "3", "--yes", "--wait", "--http-addr", &addr].map(str::to_string);
    let (status, _, errors) = cluster::run("voters", cluster.scratch(), &args).unwrap();
    expect_exit(status, 0, &errors);
    call(&cluster, writes("log"));
    let replies = call(&cluster, [reads("checkpoint"), reads("log")].concat());
    let status = cluster.terminate(1, Duration::from_secs(20)).unwrap();
    assert!(status.success(), "{status}");
    let is_free = |dir: &PathBuf| !dir.exists() || is_of_unreleased_version(dir);
    let new = (1..).map(directory).find(is_free).expect("a free number");
    let _ = std::fs::remove_dir_all(&new);
    copy(&cluster.data_dir(1), &new);
    std::fs::write(new.with_extension("txt"), replies.concat()).unwrap();
}
