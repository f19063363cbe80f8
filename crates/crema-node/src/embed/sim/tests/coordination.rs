//! Locks and watches of the API, while random nodes fail.

use super::*;
use crate::{LockGuard, WatchEvent};
use std::collections::BTreeMap;
use std::sync::{Mutex, Weak};

const NODES: u64 = 3;

/// At most one node fails at a time. Ends with all nodes running and connected.
async fn fail_at_random(cluster: &Cluster, rng: &mut Rng, seconds: u64, spared: Option<NodeId>) {
    for _ in 0..seconds {
        let node = rng.range(1, NODES);
        let mut killed = false;
        if spared != Some(node) {
            match rng.below(4) {
                0 => {
                    cluster.kill(node);
                    killed = true;
                }
                1 => cluster.pause(node),
                2 => cluster.partition(&[node], &[node % NODES + 1, (node + 1) % NODES + 1]),
                _ => cluster.set_loss(rng.below(100) as u32),
            }
        }
        tokio::time::sleep(Duration::from_millis(rng.range(500, 4000))).await;
        cluster.set_loss(0);
        cluster.heal();
        if killed {
            cluster.restart(node);
        } else {
            cluster.resume(node);
        }
        // Without its data, a restarted node needs the two others.
        cluster.cache(node).wait_until_ready(60 * SECOND).await.unwrap();
    }
}

type Holds = Arc<Mutex<Vec<(u64, Weak<LockGuard>)>>>;

/// Takes the lock again and again, until `is_wanted` is dropped.
async fn work(cache: DistributedCache, holds: Holds, pauses: Vec<u64>, is_wanted: Weak<()>) {
    let lock = cache.lock("l").with_lease(2 * SECOND);
    for pause in pauses.into_iter().cycle().take_while(|_| is_wanted.strong_count() > 0) {
        let Ok(guard) = lock.acquire().await else { return };
        let guard = Arc::new(guard);
        if guard.is_held() {
            let mut holds = holds.lock().unwrap();
            for (token, earlier) in holds.iter() {
                let held = earlier.upgrade().is_some_and(|guard| guard.is_held());
                assert!(!held, "token {token} is in use, and so is {}", guard.token());
                assert!(*token < guard.token(), "token {} came after {token}", guard.token());
            }
            holds.push((guard.token(), Arc::downgrade(&guard)));
        }
        tokio::select! {
            biased;
            () = guard.lost() => {}
            () = tokio::time::sleep(Duration::from_millis(pause)) => {}
        }
        if let (true, Some(guard)) = (pause % 2 == 0, Arc::into_inner(guard)) {
            guard.release().await;
        }
    }
}

#[test]
fn a_lock_has_one_holder_while_nodes_fail() {
    for seed in 1..=crate::cases::few_or_all(1, 12) {
        Simulation::new(seed).nodes(NODES).run(|cluster| async move {
            let mut rng = Rng::new(seed);
            let (holds, wanted) = (Holds::default(), Arc::new(()));
            for _ in 0..8 {
                for node in 1..=NODES {
                    let pauses = (0..20).map(|_| rng.range(1, 1000)).collect();
                    cluster.spawn(node, work(cluster.cache(node), holds.clone(), pauses, Arc::downgrade(&wanted)));
                }
                fail_at_random(&cluster, &mut rng, 2, None).await;
            }
            let before = holds.lock().unwrap().len();
            tokio::time::sleep(20 * SECOND).await;
            assert!(holds.lock().unwrap().len() > before + 15, "the workers go on");
            // The lock is not fair between nodes.
            drop(wanted);
            let lock = cluster.cache(1).lock("l");
            let guard = tokio::time::timeout(60 * SECOND, lock.acquire()).await.expect("the lock is free again");
            assert!(guard.unwrap().is_held() && before > 20, "only {before} holds");
        });
    }
}

/// Repeats an operation until it succeeds.
macro_rules! again {
    ($operation:expr) => {
        loop {
            match $operation.await {
                Ok(value) => break value,
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
    };
}

type Copy = BTreeMap<Bytes, Bytes>;

/// All keys of the watch, read at once.
async fn read_all(cache: &DistributedCache) -> Copy {
    let (mut scan, mut all) = (cache.scan("w:"), Copy::new());
    while let Some(keys) = again!(scan.next_page()) {
        for key in keys {
            let value = again!(cache.get(&key));
            all.extend(value.map(|value| (key, value)));
        }
    }
    all
}

/// Keeps a copy by the events alone.
async fn follow(cache: DistributedCache, mut watch: crate::Watch, copy: Arc<Mutex<Copy>>) {
    while let Some(event) = watch.recv().await {
        match event {
            WatchEvent::Set(key) | WatchEvent::Deleted(key) => {
                let value = again!(cache.get(&key));
                let mut copy = copy.lock().unwrap();
                copy.remove(&key);
                copy.extend(value.map(|value| (key, value)));
            }
            WatchEvent::Missed => {
                let all = read_all(&cache).await;
                *copy.lock().unwrap() = all;
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_copy_that_follows_a_watch_is_complete_although_nodes_fail() {
    for seed in 1..=crate::cases::few_or_all(1, 12) {
        Simulation::new(seed).nodes(NODES).run(|cluster| async move {
            let mut rng = Rng::new(seed);
            let cache = cluster.cache(1);
            let copy: Arc<Mutex<Copy>> = Arc::default();
            let watch = cache.watch("w:").await.unwrap();
            let follower = tokio::spawn(follow(cache.clone(), watch, copy.clone()));
            let mut writers = tokio::task::JoinSet::new();
            for node in 1..=NODES {
                let (cluster, mut rng) = (cluster.clone(), rng.fork());
                writers.spawn(async move {
                    for i in 0..300 {
                        let (cache, key) = (cluster.cache(node), format!("w:{}", rng.below(40)));
                        // The watch shows which writes took effect.
                        if rng.permille(200) {
                            let _ = cache.delete(&key).await;
                        } else {
                            let _ = cache.put(&key, format!("{node}-{i}")).await;
                        }
                        tokio::time::sleep(Duration::from_millis(rng.range(1, 100))).await;
                    }
                });
            }
            fail_at_random(&cluster, &mut rng, 10, Some(1)).await;
            writers.join_all().await;
            let complete = async {
                while read_all(&cache).await != *copy.lock().unwrap() {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            };
            assert!(tokio::time::timeout(60 * SECOND, complete).await.is_ok(), "{:?}", copy.lock().unwrap());
            assert!(!copy.lock().unwrap().is_empty());
            follower.abort();
        });
    }
}

#[test]
fn a_node_that_stops_wins_no_election_but_still_loads_values() {
    for seed in 0..5 {
        Simulation::new(seed).run(|cluster| async move {
            let (stopping, other) = (cluster.cache(1), cluster.cache(2));
            let first = stopping.election("e").campaign().await.unwrap();
            let program = async {
                first.lost().await;
                let again = stopping.election("e").campaign().await.map(|guard| guard.token());
                let loaded = stopping.get_or_load("k", SECOND, || async { Ok::<_, String>("v") }).await;
                assert_eq!((again, loaded), (Err(CacheError::Stopped), Ok("v".into())));
            };
            let election = other.election("e");
            let (stopped, (), next) =
                tokio::join!(stopping.shutdown(), program, tokio::time::timeout(SECOND, election.campaign()));
            assert_eq!(stopped, Ok(()));
            assert!(next.is_ok_and(|guard| guard.is_ok_and(|guard| guard.token() > first.token())));
        });
    }
}
