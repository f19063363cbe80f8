use super::Verdict::{Failed, Skipped, Warning};
use super::*;
use crate::cli::top::tests::example;
use crate::cli::{Cli, Command};
use crate::node::Node;
use crate::testing::pace_clock;
use clap::Parser;
use std::os::unix::fs::PermissionsExt;

const OK: Verdict = Verdict::Ok;

/// Listeners that `flags` does not name get any free port.
fn args(flags: &str) -> DoctorArgs {
    let listeners = ["gossip", "raft", "redis", "redis-cluster", "http"].map(|name| format!("--{name}-addr"));
    let free = listeners.iter().filter(|flag| !flags.contains(*flag)).flat_map(|flag| [flag, "127.0.0.1:0"]);
    let words = ["crema", "doctor"].into_iter().chain(flags.split_whitespace()).chain(free);
    let Command::Doctor(args) = Cli::try_parse_from(words).unwrap().command else { panic!("doctor") };
    *args
}

async fn expect(flags: &str, name: &str, result: Verdict, words: &str) {
    let checks = examine(&args(flags)).await;
    let found = checks.iter().any(|check| check.name == name && check.result == result && check.what.contains(words));
    assert!(found, "{flags}\n{}", check::show(&checks, None));
}

fn key_file(directory: &tempfile::TempDir, first: u8, mode: u32) -> String {
    let path = directory.path().join(format!("{first}.key"));
    std::fs::write(&path, (first..first + 32).map(|byte| format!("{byte:02x}")).collect::<String>()).unwrap();
    std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
    format!("--cluster-key-file {}", path.display())
}

/// Returns the node, and its address for this setting.
async fn start(flags: &str, key: &str) -> (Node, std::net::SocketAddr) {
    let (_, settings, _) = read_settings(&args(&format!("--node-id 1 --shards 1 {flags}")).node).unwrap();
    let node = Node::start(settings.node).await.unwrap();
    node.ready().await.unwrap();
    let addr = node.addresses().iter().find(|(name, _)| *name == key).unwrap().1;
    (node, addr)
}

#[tokio::test(start_paused = true)]
async fn a_seed_accepts_only_its_own_key() {
    pace_clock();
    let directory = tempfile::tempdir().unwrap();
    let [right, wrong] = [1, 2].map(|first| key_file(&directory, first, 0o600));
    let (node, seed) = start(&right, "gossip_addr").await;
    let join = format!("--node-id 2 --join --seeds {seed}");
    expect(&format!("{join} {right}"), "seeds", OK, "accepts").await;
    expect(&format!("{join} {wrong}"), "seeds", Failed, "another cluster key").await;
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_seed_refuses_another_cluster_name() {
    pace_clock();
    let (node, seed) = start("", "gossip_addr").await;
    expect(&format!("--node-id 2 --join --seeds {seed} --cluster shop"), "seeds", Failed, "\"shop\" differ").await;
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn silent_seeds_fail_only_a_node_that_joins() {
    pace_clock();
    expect("--node-id 2 --seeds 127.0.0.1:1 --join", "seeds", Failed, "does not answer").await;
    expect("--node-id 2 --seeds 127.0.0.1:1 --initial-members 1,2", "seeds", Warning, "does not answer").await;
}

#[tokio::test(start_paused = true)]
async fn a_port_in_use_fails_unless_this_node_holds_it() {
    pace_clock();
    let (node, http) = start("", "http_addr").await;
    // The doctor blocks its thread while it asks the node, so it needs another one.
    let checks = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        runtime.block_on(async {
            expect(&format!("--node-id 1 --http-addr {http}"), "ports", OK, "This node runs").await;
            expect(&format!("--node-id 2 --http-addr {http}"), "ports", Failed, "is in use").await;
        });
    });
    checks.await.unwrap();
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_secret_that_all_users_can_read_gets_a_warning() {
    pace_clock();
    let directory = tempfile::tempdir().unwrap();
    expect(&format!("--node-id 1 {}", key_file(&directory, 1, 0o644)), "keys", Warning, "644").await;
    expect(&format!("--node-id 1 {}", key_file(&directory, 2, 0o440)), "keys", OK, "1 file").await;
}

#[tokio::test(start_paused = true)]
async fn the_disk_check_needs_a_directory_and_leaves_nothing_behind() {
    pace_clock();
    let directory = tempfile::tempdir().unwrap();
    let checks = examine(&args(&format!("--node-id 1 --data-dir {}/new", directory.path().display()))).await;
    assert!(checks.iter().any(|check| check.what.starts_with("A sync takes")), "{checks:?}");
    assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 0);
    expect("--node-id 1", "data", Warning, "loses all data").await;
    assert!(examine(&args("--node-id 1 --ephemeral")).await.iter().all(|check| check.name != "data"));
    expect("--node-id 1 --data-dir /dev/null/data", "disk", Failed, "Cannot write").await;
}

#[test]
fn limits_leave_room_for_the_node_itself() {
    assert_eq!([10_000, 65_536].map(|limit| machine::open_files(limit, 10_000).result), [Warning, OK]);
    let results = [None, Some(1 << 29), Some(1 << 30)].map(|limit| machine::memory(limit, Some(1 << 30)).result);
    assert_eq!(results, [Warning, OK, Failed]);
}

#[test]
fn shards_are_grouped_by_the_failures_that_they_tolerate() {
    let mut overview = example(16, 1, "");
    overview.shards[0].missing = vec![1];
    (overview.shards[1].missing, overview.shards[1].leader) = (vec![1, 2], None);
    // This shard moves to node 4.
    (overview.shards[5].replicas, overview.shards[5].missing) = (vec![1, 2, 3, 4], vec![4]);
    let checks = cluster::majority(&overview, 3);
    assert_eq!(checks.iter().map(|check| check.result).collect::<Vec<_>>(), [Failed, Warning, OK]);
    assert_eq!(checks[2].what, "In 14 shards, 3 of 3 replicas work, so 1 node may fail.");
}

#[test]
fn the_worst_clocks_and_the_slowest_disk_are_named() {
    let mut overview = example(1, 1, "");
    assert_eq!([cluster::clocks(&overview).result, cluster::syncs(&overview).result], [OK, Skipped]);
    for (node, (ahead, sync_us)) in overview.nodes.iter_mut().zip([(0, 900), (700, 80_000), (-800, 500)]) {
        let process = node.process.as_mut().unwrap();
        (process.clock_ahead_millis, process.sync_us) = (ahead, Some(sync_us));
    }
    let report = check::show(&[cluster::clocks(&overview), cluster::syncs(&overview)], None);
    assert!(report.contains("Node 2 is 1.5 s ahead of node 3") && report.contains("that of node 2"), "{report}");
    assert!(report.ends_with("0 ok, 2 warnings, 0 failed, 0 skipped"), "{report}");
}
