use super::*;
use crate::{CacheError, DistributedCache, ReadLevel};
use bytes::Bytes;
use crema_shard::sim::rng::Rng;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

mod atomic;
mod collections;
mod coordination;

const SECOND: Duration = Duration::from_secs(1);

async fn sleep(seconds: u32) {
    tokio::time::sleep(seconds * SECOND).await;
}

/// A key that `node` leads.
fn key_led_by(cluster: &Cluster, node: NodeId) -> String {
    let mut keys = (0..1000).map(|i| format!("k{i}"));
    keys.find(|key| cluster.leader_of(key) == Some(node)).expect("each node leads a shard")
}

async fn value(cache: &DistributedCache, key: &str) -> Option<String> {
    cache.get(key).await.unwrap().map(|value| String::from_utf8(value.to_vec()).unwrap())
}

/// The message of the panic.
fn failure_of(run: impl FnOnce()) -> String {
    let payload = catch_unwind(AssertUnwindSafe(run)).expect_err("the simulation must fail");
    match payload.downcast::<String>() {
        Ok(text) => *text,
        Err(payload) => payload.downcast_ref::<&str>().expect("a panic with a text").to_string(),
    }
}

#[test]
fn a_watch_has_each_change_in_order_through_splits_and_merges_also_from_an_earlier_position() {
    Simulation::new(1).shards(1).run(|cluster| async move {
        let (cache, keys) = (cluster.cache(1), ["a", "b", "c", "d"]);
        let (coordinator, mut watch) = (cache.multiraft_coordinator().unwrap(), cache.watch("").await.unwrap());
        let earlier = watch.position();
        let written = std::cell::Cell::new(0);
        let write_until = async |count: u32| {
            for key in keys.into_iter().cycle().take_while(|_| coordinator.num_shards() != count) {
                cache.put(key, "v").await.unwrap();
                cache.delete(key).await.unwrap();
                written.set(written.get() + 2);
            }
        };
        for (child, parent) in (1..).zip([0, 1, 0]) {
            assert_eq!(tokio::join!(coordinator.split_shard(parent, None), write_until(child + 1)).0, Ok(child));
        }
        assert_eq!(keys.map(|key| coordinator.shard_of(key)), [2, 0, 3, 1].map(Some));
        assert!(matches!(coordinator.split_shard(4, None).await, Err(CacheError::Invalid(_))));
        assert!(matches!(coordinator.merge_shards(0, 1).await, Err(CacheError::Invalid(_))));
        assert_eq!(tokio::join!(coordinator.merge_shards(2, 1), write_until(3)).0, Ok(1));
        assert_eq!(tokio::join!(coordinator.set_shard_count(1), write_until(1)).0, Ok(()));
        assert_eq!((coordinator.is_reshaping(), keys.map(|key| coordinator.shard_of(key))), (false, [Some(0); 4]));
        assert_eq!(Vec::from_iter(coordinator.shard_leader_tracker().all_leaders().into_keys()), [0]);
        for mut watch in [watch, cluster.cache(2).watch_from("", earlier).await.unwrap()] {
            let mut present = std::collections::BTreeSet::new();
            for _ in 0..written.get() {
                match tokio::time::timeout(5 * SECOND, watch.recv()).await.unwrap().unwrap() {
                    crate::WatchEvent::Set(key) => assert!(present.insert(key)),
                    crate::WatchEvent::Deleted(key) => assert!(present.remove(&key)),
                    other => panic!("{other:?}"),
                }
            }
            assert!(present.is_empty());
        }
    });
}

#[test]
fn a_shard_without_a_leader_delays_no_other_keys_of_a_batch() {
    Simulation::new(1).shards(3).replicas(1).run(|cluster| async move {
        let (cache, lost, last) = (cluster.cache(1), key_led_by(&cluster, 3), key_led_by(&cluster, 2));
        cluster.kill(3);
        let entries = [(&lost, "lost")].into_iter().chain(vec![(&last, "earlier"); 2000]).chain([(&last, "last")]);
        let (results, meanwhile) = tokio::join!(cache.put_many(entries), async {
            sleep(1).await;
            value(&cache, &last).await
        });
        assert_eq!(meanwhile.as_deref(), Some("last"));
        assert!(results[0].is_err() && results[1..].iter().all(Result::is_ok));
    });
}

#[test]
fn every_node_serves_every_operation() {
    Simulation::new(1).run(|cluster| async move {
        for node in 1..=3 {
            let cache = cluster.cache(node);
            let key = format!("k{node}");
            cache.put(key.clone(), "v").await.unwrap();
            assert!(cluster.cache(node % 3 + 1).contains(&key).await.unwrap());
            assert_eq!(cache.get_with(&key, ReadLevel::Bounded(SECOND)).await.unwrap().as_deref(), Some(&b"v"[..]));
            assert_eq!(cache.increment("n", 1).await.unwrap(), node as i64);
            assert!(cache.compare_and_set(&key, Some(b"v"), "w").await.unwrap());
            assert!(cache.delete(&key).await.unwrap());
        }
    });
}

#[test]
fn the_minority_of_a_partition_refuses_writes_until_it_heals() {
    Simulation::new(2).run(|cluster| async move {
        let (one, two) = (cluster.cache(1), cluster.cache(2));
        one.put("k", "old").await.unwrap();
        cluster.partition(&[1], &[2, 3]);
        assert!(one.put("k", "lost").await.is_err());
        sleep(1).await;
        assert!(one.get("k").await.is_err(), "the value can be out of date");
        assert!(one.get_with("k", ReadLevel::Local).await.is_ok());
        two.put("k", "new").await.unwrap();
        cluster.heal();
        sleep(5).await;
        assert_eq!(value(&one, "k").await.as_deref(), Some("new"));
        one.put("k", "newer").await.unwrap();
        assert_eq!(value(&two, "k").await.as_deref(), Some("newer"));
    });
}

#[test]
fn another_node_leads_after_the_leader_was_killed() {
    for disks in [false, true] {
        let simulation = Simulation::new(3);
        let simulation = if disks { simulation.with_disks() } else { simulation };
        simulation.run(|cluster| async move {
            let key = key_led_by(&cluster, 2);
            let (one, killed) = (cluster.cache(1), cluster.cache(2));
            one.put(key.clone(), "v").await.unwrap();
            let waiting = tokio::spawn({
                let (killed, key) = (killed.clone(), key.clone());
                async move { killed.put(key, "w").await }
            });
            tokio::task::yield_now().await;
            cluster.kill(2);
            assert_eq!(waiting.await.unwrap(), Err(CacheError::OutcomeUnknown));
            assert_eq!(killed.put("k", "v").await, Err(CacheError::Stopped));
            assert_eq!(cluster.cache(2).wait_until_ready(SECOND).await, Err(CacheError::Stopped));
            assert!(killed.failure().unwrap().contains("killed"));
            assert!(value(&one, &key).await.is_some(), "the read waits for the new leader");
            assert_ne!(cluster.leader_of(&key), Some(2));

            cluster.restart(2);
            let back = cluster.cache(2);
            assert!(back.failure().is_none());
            back.wait_until_ready(30 * SECOND).await.unwrap();
            assert!(value(&back, &key).await.is_some());
        });
    }
}

#[test]
fn data_on_disk_survives_the_loss_of_all_nodes() {
    Simulation::new(4).with_disks().run(|cluster| async move {
        cluster.cache(1).put("k", "v").await.unwrap();
        (1..=3).for_each(|node| cluster.kill(node));
        (1..=3).for_each(|node| cluster.restart(node));
        assert_eq!(value(&cluster.cache(1), "k").await.as_deref(), Some("v"));
    });
}

#[test]
fn keys_expire_in_time_although_a_clock_jumps() {
    Simulation::new(5).run(|cluster| async move {
        let cache = cluster.cache(1);
        let key = key_led_by(&cluster, 1);
        cache.put_with_ttl(key.clone(), "v", 10 * SECOND).await.unwrap();
        cluster.set_clock_forward(1, 86_400 * SECOND);
        sleep(8).await;
        assert!(cache.contains(&key).await.unwrap());
        cluster.set_clock_back(1, 2 * 86_400 * SECOND);
        let began = Instant::now();
        // Without a pause: reads take time.
        while cache.contains(&key).await.unwrap() {}
        assert!(began.elapsed() < 3 * SECOND, "{:?}", began.elapsed());
    });
}

#[test]
fn a_paused_node_loses_its_shards_and_returns() {
    Simulation::new(6).run(|cluster| async move {
        let key = key_led_by(&cluster, 3);
        cluster.pause(3);
        cluster.cache(1).put(key.clone(), "v").await.unwrap();
        assert_ne!(cluster.leader_of(&key), Some(3));
        cluster.resume(3);
        assert_eq!(value(&cluster.cache(3), &key).await.as_deref(), Some("v"));
    });
}

#[test]
fn a_gateway_becomes_a_voter_and_a_voter_can_stop() {
    Simulation::new(7).gateways(1).run(|cluster| async move {
        let (one, four) = (cluster.cache(1), cluster.cache(4));
        assert_eq!(one.voters(), [1, 2, 3]);
        one.add_peer(4).await.unwrap();
        one.remove_peer(1).await.unwrap();
        assert!(matches!(one.add_peer(9).await, Err(CacheError::Invalid(_))));
        sleep(30).await;
        assert_eq!(four.voters(), [2, 3, 4]);
        let coordinator = four.multiraft_coordinator().unwrap();
        let leaders = coordinator.shard_leader_tracker().all_leaders();
        assert!(leaders.len() == 4 && !leaders.values().any(|leader| *leader == 1), "{leaders:?}");

        one.shutdown().await.unwrap();
        assert_eq!(one.put("k", "v").await, Err(CacheError::Stopped));
        assert_eq!(one.failure(), None, "it was stopped on purpose");
        assert_eq!(one.memberlist_events().await.recv().await, None);
        sleep(1).await;
        let healthy = four.memberlist_healthy_members().await;
        assert_eq!(healthy.iter().map(|member| member.node_id).collect::<Vec<_>>(), [2, 3, 4]);
        assert!(!four.memberlist_enabled() && four.memberlist_metadata().node_id == 4);
    });
}

#[test]
fn a_planned_stop_fails_no_operation() {
    Simulation::new(8).run(|cluster| async move {
        let (stopping, cache) = (cluster.cache(2), cluster.cache(1));
        let stop = tokio::spawn(async move { stopping.shutdown().await });
        let mut writes = 0;
        while !stop.is_finished() {
            cache.put(format!("k{writes}"), "v").await.unwrap();
            writes += 1;
        }
        assert!(writes > 10, "{writes}");
    });
}

#[test]
fn tasks_of_a_node_end_with_it_and_their_panics_fail_the_test() {
    Simulation::new(9).run(|cluster| async move {
        struct Ended(Arc<AtomicBool>);
        impl Drop for Ended {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let ended = Arc::new(AtomicBool::new(false));
        let guard = Ended(ended.clone());
        cluster.spawn(1, async move {
            let _guard = guard;
            std::future::pending().await
        });
        sleep(1).await;
        assert!(!ended.load(Ordering::Relaxed));
        cluster.kill(1);
        sleep(1).await;
        assert!(ended.load(Ordering::Relaxed));

        let (cache, done) = (cluster.cache(2), Arc::new(AtomicBool::new(false)));
        let after_stop = done.clone();
        cluster.spawn(2, async move {
            cache.shutdown().await.unwrap();
            sleep(1).await;
            after_stop.store(true, Ordering::Relaxed);
        });
        sleep(30).await;
        assert!(done.load(Ordering::Relaxed), "a program continues after a planned stop of its cache");
    });
    let text = failure_of(|| {
        Simulation::new(9).run(|cluster| async move {
            cluster.spawn(1, async { panic!("the task failed") });
            std::future::pending::<()>().await
        });
    });
    assert_eq!(text, "the task failed");
}

/// Returns the hash and the answers.
fn random_run(seed: u64) -> (u64, Vec<String>) {
    Simulation::new(seed).run(|cluster| async move {
        cluster.set_loss(20);
        let mut tasks = tokio::task::JoinSet::new();
        for node in 1..=3 {
            let cache = cluster.cache(node);
            tasks.spawn(async move {
                let mut answers = Vec::new();
                for i in 0..50 {
                    let (sum, old) = tokio::join!(cache.increment("n", 1), cache.get(format!("{}", i % 7)));
                    let put = cache.put(format!("{}", i % 7), format!("{sum:?}")).await;
                    answers.push(format!("{node} {sum:?} {old:?} {put:?}"));
                }
                answers
            });
        }
        sleep(1).await;
        cluster.kill(2);
        cluster.partition(&[1], &[3]);
        sleep(3).await;
        cluster.heal();
        cluster.restart(2);
        let answers = tasks.join_all().await.concat();
        (cluster.trace_hash(), answers)
    })
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let first = random_run(10);
    for _ in 0..3 {
        assert_eq!(random_run(10), first);
    }
    assert_ne!(random_run(11).0, first.0);
}

#[test]
fn failures_reach_the_test_with_a_clear_message() {
    let text = failure_of(|| Simulation::new(1).run(|_| async { panic!("my assertion") }));
    assert_eq!(text, "my assertion");
    if crate::cases::is_full() {
        let text = failure_of(|| Simulation::new(1).run(|_| std::future::pending()));
        assert!(text.contains("did not end within 600s"), "{text}");
    }
    let text = failure_of(|| {
        Simulation::new(1).run(|_| async {
            loop {
                tokio::task::yield_now().await;
            }
        })
    });
    assert!(text.contains("endless loop"), "{text}");
    let text = failure_of(|| Simulation::new(1).run(|cluster| async move { cluster.kill(4) }));
    assert!(text.contains("no node 4"), "{text}");
    assert_eq!(Simulation::new(1).run(|_| async { 5 }), 5);
}

/// The world panics if a node reports an error that these faults cannot cause.
#[test]
fn any_order_of_faults_can_be_simulated() {
    for seed in 1..=crate::cases::few_or_all(2, 10) {
        let mut rng = Rng::new(seed);
        let simulation = Simulation::new(seed).nodes(rng.range(1, 5)).gateways(rng.range(0, 1)).shards(2);
        let simulation = if rng.permille(500) { simulation.with_disks() } else { simulation };
        let nodes = simulation.options.nodes + simulation.options.spares;
        simulation.run(|cluster| async move {
            let mut tasks = tokio::task::JoinSet::new();
            for _ in 0..40 {
                let (node, other) = (rng.range(1, nodes), rng.range(1, nodes));
                let cache = cluster.cache(node);
                match rng.below(11) {
                    0 => cluster.kill(node),
                    1 | 2 => cluster.restart(node),
                    3 => cluster.partition(&[node], &[other]),
                    4 => cluster.heal(),
                    5 => cluster.pause(node),
                    6 => cluster.resume(node),
                    7 => cluster.set_clock_forward(node, rng.below(100_000) as u32 * SECOND),
                    8 => cluster.set_clock_back(node, rng.below(100_000) as u32 * SECOND),
                    9 => cluster.set_loss(rng.below(100) as u32),
                    _ => drop(tasks.spawn(async move { cache.shutdown().await.is_ok() })),
                }
                let cache = cluster.cache(other);
                tasks.spawn(async move { cache.increment("n", 1).await.is_ok() && cache.get("n").await.is_ok() });
                let cache = cluster.cache(node);
                let adds = rng.permille(500);
                tasks.spawn(async move {
                    let result = if adds { cache.add_peer(other).await } else { cache.remove_peer(other).await };
                    result.is_ok()
                });
                tokio::time::sleep(Duration::from_millis(rng.below(4_000))).await;
            }
            (1..=nodes).for_each(|node| cluster.resume(node));
            assert!(tasks.join_all().await.contains(&true));
        });
    }
}

#[test]
fn a_program_recovers_its_cluster_after_the_loss_of_a_majority() {
    Simulation::new(1).shards(2).run(|cluster| async move {
        let cache = cluster.cache(1);
        cache.put("k", "v").await.unwrap();
        assert_eq!(cache.recover_with_data_loss(&[]).await, Ok(crate::RecoveryReport::default()));
        sleep(1).await;
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        sleep(5).await;
        let plan = cache.plan_recovery(&[]).await.unwrap();
        assert_eq!((plan.is_needed(), plan.missing_nodes), (false, vec![2, 3]));
        assert!(matches!(cache.recover_with_data_loss(&[]).await, Err(CacheError::NotReady { .. })));
        let plan = cache.plan_recovery(&[2, 3]).await.unwrap();
        assert_eq!((plan.is_table_lost, &plan.continued[..], &plan.emptied[..]), (true, &[0, 1][..], &[][..]));
        assert!(cache.get("k").await.is_err());
        assert_eq!(cache.recover_with_data_loss(&[2, 3]).await, Ok(plan));
        assert_eq!(value(&cache, "k").await.as_deref(), Some("v"));
    });
}

#[test]
fn shutdown_leaves_a_cluster_that_goes_on_or_says_that_it_does_not() {
    Simulation::new(1).nodes(2).run(|cluster| async move {
        cluster.cache(1).put("k", "v").await.unwrap();
        for (node, other) in [(1, 2), (2, 1)] {
            assert_eq!(cluster.cache(node).shutdown().await, Ok(()));
            assert_eq!(value(&cluster.cache(other), "k").await.as_deref(), Some("v"));
            cluster.restart(node);
            cluster.cache(node).wait_until_ready(10 * SECOND).await.unwrap();
        }
        cluster.partition(&[1], &[2]);
        assert!(matches!(cluster.cache(1).shutdown().await, Err(CacheError::StillNeeded { .. })));
    });
}

#[test]
fn two_of_three_programs_shut_down_at_the_same_moment() {
    Simulation::new(1).run(|cluster| async move {
        let [last, second, third] = [1, 2, 3].map(|node| cluster.cache(node));
        last.put("k", "v").await.unwrap();
        assert_eq!(tokio::join!(second.shutdown(), third.shutdown()), (Ok(()), Ok(())));
        assert_eq!(value(&last, "k").await.as_deref(), Some("v"));
        assert_eq!(last.put("k", "w").await, Ok(()));
    });
}
