//! Real disks without room, and how much of a disk a node needs.

use crate::{NO_DEADLINE, REPLY, client, dialogue, expect_problem, noise, shown, until_reply_has};
use crema_node::{CacheError, RemoteConfig};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Cluster, Failure, Keeps, eventually, http, small_disk, turn, turn_alone};
use crema_tests::skip::skip;

const MB: u64 = 1 << 20;
const VALUE_BYTES: usize = 50_000;

/// Three nodes with two shards. Each disk has 64 MB, so the fixed reserve is 8 MB.
fn cluster() -> Option<Cluster> {
    let is_available = small_disk::available().inspect_err(|why| skip("full disks", why)).is_ok();
    is_available.then(|| Cluster::ready_keeping(Keeps::SmallDisk(64), 3, 2, &[NO_DEADLINE]).unwrap())
}

/// Stores keys in pipelines, until the first error. Returns the acknowledged ones, and that error.
fn store(client: &mut Client, keys: impl Iterator<Item = u64>) -> (Vec<u64>, Option<String>) {
    let (value, mut stored, mut error) = (noise(VALUE_BYTES), Vec::new(), None);
    for keys in Vec::from_iter(keys).chunks(8) {
        let mut bytes = Vec::new();
        keys.iter().for_each(|key| encode(&[b"SET", format!("key{key}").as_bytes(), &value], &mut bytes));
        client.send(&bytes).unwrap();
        for key in keys {
            match client.read().unwrap() {
                Value::Error(text) => error = error.or(Some(text)),
                _ => stored.push(*key),
            }
        }
        if error.is_some() {
            break;
        }
    }
    (stored, error)
}

#[track_caller]
fn expect_running(cluster: &mut Cluster) {
    cluster.running().into_iter().for_each(|node| assert_eq!(cluster.process(node).ended().unwrap(), None));
}

#[test]
fn equal_disks_refuse_writes_serve_reads_survive_a_restart_and_heal_by_deletions() {
    let _turn = turn().unwrap();
    let Some(mut cluster) = cluster() else { return };
    let mut writer = client(&cluster, 1);
    let (stored, error) = store(&mut writer, 0..2_000);
    assert!(error.as_ref().is_some_and(|text| text.starts_with("MISCONF")), "{error:?}");
    assert!(stored.len() * VALUE_BYTES > 16 << 20, "only {} keys fit", stored.len());
    expect_running(&mut cluster);

    cluster.kill_all().unwrap();
    cluster.restart_all().unwrap();
    http::wait_ready(cluster.addr(1, Use::Http), REPLY).unwrap();
    let mut writer = client(&cluster, 1);
    dialogue(&mut writer, &format!("DBSIZE -> {}\nSTRLEN key0 -> {VALUE_BYTES}", stored.len()));
    stored[1..].iter().for_each(|key| until_reply_has(&mut writer, &format!("DEL key{key} absent"), "1"));
    eventually("room for new data", REPLY, || store(&mut writer, 1..200).1.map_or(Ok(()), |e| Err(Failure::new(e))))
        .unwrap();
    cluster.wait_ready(REPLY).unwrap();
    cluster.wait_equal_digests(REPLY).unwrap();
}

#[test]
fn a_full_node_only_lags() {
    let _turn = turn().unwrap();
    let Some(mut cluster) = cluster() else { return };
    let full = cluster.node_with_most_leaders().unwrap();
    cluster.disk(full).fill_up_to(16 * MB).unwrap();
    expect_problem(&cluster, full, "disk-low");
    let (_, metrics) = http::get(cluster.addr(full, Use::Http), "/metrics").unwrap();
    let megabytes = |name| {
        let value = metrics.lines().find_map(|line| line.strip_prefix(&format!("crema_disk_{name}_bytes "))).unwrap();
        (value.parse::<f64>().unwrap() / MB as f64).round()
    };
    assert_eq!(["size", "free", "reserve"].map(megabytes), [64.0, 16.0, 8.0]);
    cluster.disk(full).fill_up_to(4 * MB).unwrap();
    expect_problem(&cluster, full % 3 + 1, "disk-full");
    assert_eq!(store(&mut client(&cluster, full), 0..200).1, None);
    dialogue(&mut client(&cluster, full), "DBSIZE -> 200");
    expect_running(&mut cluster);
    cluster.disk(full).free();
    cluster.wait_ready(REPLY).unwrap();
    cluster.wait_equal_digests(REPLY).unwrap();
}

#[test]
fn nodes_wait_if_other_files_take_the_reserve_also_at_their_start() {
    let _turn = turn().unwrap();
    let Some(mut cluster) = cluster() else { return };
    let mut writer = client(&cluster, 1);
    dialogue(&mut writer, "MSET a 1 b 2 -> OK");
    (1..=3).for_each(|node| cluster.disk(node).fill_up_to(0).unwrap());
    expect_problem(&cluster, 1, "Writes fail with MISCONF in 2 shards");
    let errors = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let config = RemoteConfig::new(format!("redis://{}", cluster.addr(1, Use::Redis))).with_timeout(REPLY);
        let cache = crema_node::connect(config).await.unwrap();
        [cache.put("c", "v").await.err(), cache.list::<u32>("jobs").push_back(&7).await.err()]
    });
    assert_eq!(errors, [Some(CacheError::DiskFull), Some(CacheError::DiskFull)]);
    dialogue(&mut writer, "INCR a -> MISCONF\nDEL b -> MISCONF\nGET a -> 1\nMGET a b -> [1 2]");
    expect_running(&mut cluster);

    cluster.kill_all().unwrap();
    (1..=3).for_each(|node| cluster.disk(node).fill_up_to(0).unwrap());
    cluster.restart_all().unwrap();
    for node in 1..=3 {
        eventually("a start that waits", REPLY, || match cluster.process(node).stderr() {
            log if log.contains("this node starts when you have freed some space") => Ok(()),
            log => Err(Failure::new(log)),
        })
        .unwrap();
    }
    assert!(cluster.terminate(3, REPLY).unwrap().success());
    cluster.restart(3).unwrap();
    (1..=3).for_each(|node| cluster.disk(node).free());
    cluster.wait_ready(REPLY).unwrap();
    dialogue(&mut client(&cluster, 3), "INCR a -> 2\nGET b -> 2");
}

#[test]
fn writes_that_are_on_their_way_when_the_disks_fill_end_no_node() {
    let _turn = turn().unwrap();
    let Some(mut cluster) = cluster() else { return };
    let mut writer = client(&cluster, 1);
    let stored = std::thread::scope(|scope| {
        let writes = scope.spawn(|| store(&mut writer, 0..400).0);
        until_reply_has(&mut client(&cluster, 2), "EXISTS key20", "1");
        (1..=3).for_each(|node| cluster.disk(node).fill_up_to(0).unwrap());
        expect_problem(&cluster, 1, "disk-full");
        (1..=3).for_each(|node| cluster.disk(node).free());
        writes.join().unwrap()
    });
    expect_running(&mut cluster);
    cluster.wait_ready(REPLY).unwrap();
    until_reply_has(&mut writer, "MSET a 1 b 2", "OK");
    assert_eq!(shown(&writer.call("DBSIZE").unwrap()), (stored.len() + 2).to_string());
    cluster.wait_equal_digests(REPLY).unwrap();
}

#[test]
fn the_size_on_disk_follows_the_data() {
    let _turn = turn_alone().unwrap();
    let cluster = Cluster::ready_keeping(Keeps::Disk, 1, 1, &[NO_DEADLINE]).unwrap();
    let (mut writer, mut most) = (client(&cluster, 1), 0);
    for _ in 0..400 {
        assert_eq!(store(&mut writer, 0..20).1, None);
        most = most.max(cluster.on_disk(1).unwrap().0);
    }
    assert!(most < 80 * MB, "the log of 1 MB of data had {} MB", most / MB);
}
