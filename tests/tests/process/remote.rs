//! The Rust handle of a program that is no node, while nodes stop, die and hang.

use super::*;
use crema_node::{CacheError, DistributedCache, MessageEvent, RemoteConfig, Watch, WatchEvent, connect};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::runtime::Runtime;

fn remote(runtime: &Runtime, cluster: &Cluster, nodes: &[u64]) -> DistributedCache {
    let addrs = Vec::from_iter(nodes.iter().map(|node| cluster.addr(*node, Use::Redis).to_string()));
    runtime.block_on(connect(RemoteConfig::new(format!("redis://{}", addrs.join(","))).with_timeout(REPLY))).unwrap()
}

/// Increments `n:0`, `n:1` and so on. Returns the result of each write.
async fn count(cache: DistributedCache, ends: Arc<AtomicBool>) -> Vec<Result<i64, CacheError>> {
    let (mut results, mut pace) = (Vec::new(), tokio::time::interval(PERIOD));
    while !ends.load(Ordering::Relaxed) {
        pace.tick().await;
        results.push(cache.increment(format!("n:{}", results.len()), 1).await);
    }
    results
}

async fn expect_changes(mut watch: Watch, count: usize) {
    let mut missing = std::collections::BTreeSet::from_iter((0..count).map(|i| format!("n:{i}").into_bytes()));
    while !missing.is_empty() {
        match tokio::time::timeout(REPLY, watch.recv()).await {
            Ok(Some(WatchEvent::Set(key))) => _ = missing.remove(&key[..]),
            other => panic!("{other:?}, and {} changes are missing", missing.len()),
        }
    }
}

#[test]
fn a_deploy_causes_no_error_and_no_missed_change() -> Result<(), Failure> {
    let _turn = turn()?;
    let (mut cluster, runtime) =
        (Cluster::ready_keeping(Keeps::Memory, 3, 4, &[NO_DEADLINE])?, Runtime::new().unwrap());
    let (cache, ends) = (remote(&runtime, &cluster, &[1, 2, 3]), Arc::new(AtomicBool::new(false)));
    let watch = runtime.block_on(cache.watch("n:")).unwrap();
    let mut news = runtime.block_on(cache.subscribe("news")).unwrap();
    let counting = runtime.spawn(count(cache.clone(), ends.clone()));
    for node in 1..=3 {
        assert!(cluster.terminate(node, REPLY)?.success());
        cluster.restart(node)?;
        cluster.wait_ready(REPLY)?;
    }
    ends.store(true, Ordering::Relaxed);
    let results = runtime.block_on(counting).unwrap();
    assert!(!results.is_empty() && results.iter().all(|result| *result == Ok(1)), "{results:?}");
    runtime.block_on(expect_changes(watch, results.len()));
    // Messages are not stored, and the subscription has lost its node.
    assert_eq!(
        runtime.block_on(async { tokio::time::timeout(REPLY, news.recv()).await }),
        Ok(Some(MessageEvent::Missed))
    );
    Ok(())
}

#[test]
fn a_write_that_a_node_has_got_is_unknown_and_one_that_it_has_not_got_is_not_applied() -> Result<(), Failure> {
    let _turn = turn()?;
    let (mut cluster, runtime) =
        (Cluster::ready_keeping(Keeps::Memory, 3, 4, &[NO_DEADLINE])?, Runtime::new().unwrap());
    let (all, one) = (remote(&runtime, &cluster, &[1, 2, 3]), remote(&runtime, &cluster, &[1]));
    let url = format!("redis://{}", cluster.addr(1, Use::Redis));
    let impatient = runtime.block_on(connect(RemoteConfig::new(url).with_timeout(Duration::from_secs(3)))).unwrap();
    let guard = runtime.block_on(all.lock("job").with_lease(REPLY).acquire()).unwrap();

    cluster.process(1).signal(Signal::STOP)?;
    assert_eq!(runtime.block_on(one.increment("hung", 1)), Err(CacheError::OutcomeUnknown));
    assert_eq!(runtime.block_on(all.get("k")), Ok(None), "a read goes to another node");
    cluster.kill(1)?;
    runtime.block_on(async {
        assert!(matches!(impatient.get("k").await, Err(CacheError::NotApplied { .. })));
        assert!(matches!(impatient.put("k", "v").await, Err(CacheError::NotApplied { .. })));
        assert_eq!((all.get("k").await, all.increment("n", 1).await), (Ok(None), Ok(1)));
        assert!(guard.release().await, "the lock has lasted");
    });
    Ok(())
}
