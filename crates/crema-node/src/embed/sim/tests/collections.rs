//! The handles of collections.

use super::*;
use crate::{Expiry, StreamEntry, StreamId};
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

fn simulate(test: impl AsyncFnOnce(Cluster) -> Result<(), CacheError>) {
    Simulation::new(1).shards(3).run(|cluster| async move { test(cluster).await }).unwrap();
}

fn values<T>(entries: Vec<StreamEntry<T>>) -> Vec<T> {
    entries.into_iter().map(|entry| entry.value.unwrap()).collect()
}

#[test]
fn fields_of_a_hash_expire_one_by_one() {
    simulate(async |cluster| {
        let hash = cluster.cache(1).hash::<i64>("h");
        hash.put("a", &1).await?;
        hash.put_with_ttl("b", &2, SECOND).await?;
        hash.put_with_ttl("c", &3, SECOND).await?;
        assert!(hash.expire("a", SECOND).await? && hash.persist("c").await? && !hash.expire("d", SECOND).await?);
        assert!(matches!(hash.ttl("b").await?, Some(Expiry::After(left)) if left > SECOND / 2));
        assert_eq!((hash.increment("b", 5).await?, hash.get("b").await?), (7, Some(7)));
        sleep(2).await;
        assert_eq!((hash.ttl("b").await?, hash.ttl("c").await?), (None, Some(Expiry::Never)));
        assert_eq!(hash.get_all().await?, [("c".to_owned(), 3)].into());
        assert_eq!(hash.scan(0).await?, (hash.get_all().await?, None));
        assert!(hash.delete("c").await? && hash.is_empty().await?);
        Ok(())
    });
}

#[test]
fn a_list_has_two_ends() {
    simulate(async |cluster| {
        let list = cluster.cache(1).list::<u8>("l");
        for n in 1..=5 {
            list.push_back(&n).await?;
        }
        assert_eq!(list.push_front(&0).await?, 6);
        list.trim(0, -2).await?;
        assert_eq!((list.pop_front().await?, list.pop_back().await?), (Some(0), Some(4)));
        assert_eq!(list.range(0, -1).await?, [1, 2, 3]);
        assert_eq!((list.wait_pop_front(SECOND).await?, list.wait_pop_back(SECOND).await?), (Some(1), Some(3)));
        Ok(())
    });
}

#[test]
fn the_pages_of_a_set_have_all_members() {
    simulate(async |cluster| {
        let set = cluster.cache(1).set::<u32>("s");
        assert!(set.insert(&1).await? && !set.insert(&1).await? && set.insert(&2).await?);
        assert!(set.remove(&2).await? && !set.contains(&2).await? && set.contains(&1).await?);
        assert_eq!((set.members().await?, set.pop().await?, set.pop().await?), (vec![1], Some(1), None));
        let inserts = (0..1100).map(|n| (n, set.clone())).map(|(n, set)| async move { set.insert(&n).await });
        tokio::task::JoinSet::from_iter(inserts).join_all().await;
        let (first, next) = set.scan(0).await?;
        let (second, end) = set.scan(next.unwrap()).await?;
        assert_eq!((BTreeSet::from_iter([first, second].concat()), end), ((0..1100).collect(), None));
        Ok(())
    });
}

#[test]
fn a_sorted_set_orders_by_score() {
    simulate(async |cluster| {
        let set = cluster.cache(1).sorted_set::<char>("z");
        let all @ [a, b, c, d] = [('a', f64::NEG_INFINITY), ('b', 0.1), ('c', 2.0), ('d', 1e300)];
        for (member, score) in all {
            assert!(set.insert(&member, score).await?);
        }
        assert!(matches!(set.insert(&'e', f64::NAN).await, Err(CacheError::Invalid(_))));
        assert!(set.increment(&'e', 1.5).await? == 1.5 && set.remove(&'e').await?);
        assert_eq!((set.score(&'b').await?, set.rank(&'b').await?, set.rank(&'e').await?), (Some(0.1), Some(1), None));
        assert_eq!((set.range(1, -2).await?, set.highest(2).await?), (vec![b, c], vec![d, c]));
        assert_eq!(set.range_by_score(..=0.1, usize::MAX).await?, [a, b]);
        assert_eq!(set.range_by_score((Excluded(0.1), Unbounded), 1).await?, [c]);
        assert_eq!((set.wait_pop_min(SECOND).await?, set.wait_pop_max(SECOND).await?), (Some(a), Some(d)));
        assert_eq!((set.pop_max().await?, set.pop_min().await?, set.pop_min().await?), (Some(c), Some(b), None));
        Ok(())
    });
}

#[test]
fn another_worker_claims_the_unacknowledged_job_of_a_dead_one() {
    simulate(async |cluster| {
        let key = key_led_by(&cluster, 1);
        let jobs = cluster.cache(2).stream::<String>(&key);
        let (a, b) = (jobs.add("a").await?, jobs.add("b").await?);
        let dying = cluster.cache(1).stream::<String>(&key).consumer("g", "1").await?;
        let other = jobs.consumer("g", "2").await?;
        assert_eq!(values(dying.read(usize::MAX).await?), ["a", "b"]);
        assert!(dying.ack(a).await? && other.claim(SECOND, 9).await?.is_empty());
        cluster.kill(1);
        assert_eq!(other.wait_read(9, 3 * SECOND).await?, []);
        assert_eq!(values(other.claim(SECOND, usize::MAX).await?), ["b"]);

        let add = async {
            sleep(1).await;
            jobs.add("c").await
        };
        let (read, seen, _) =
            tokio::try_join!(other.wait_read(9, Duration::MAX), jobs.wait_read_after(b, 9, Duration::MAX), add)?;
        assert_eq!(values([read, seen].concat()), ["c", "c"]);
        assert!(jobs.delete(b).await? && jobs.trim(1).await? == 1);
        assert_eq!(values(jobs.read_after(StreamId::ZERO, 9).await?), ["c"]);
        Ok(())
    });
}

#[test]
fn a_waiting_pop_outlasts_its_leader_and_the_deadline_of_requests() {
    simulate(async |cluster| {
        let list = cluster.cache(2).list::<u8>(key_led_by(&cluster, 1));
        assert_eq!(list.wait_pop_front(Duration::ZERO).await?, None);
        let push = async {
            sleep(1).await;
            cluster.kill(1);
            sleep(10).await;
            list.push_back(&7).await
        };
        assert_eq!(tokio::try_join!(list.wait_pop_front(Duration::MAX), push)?.0, Some(7));
        sleep(1).await;
        assert!(list.is_empty().await?);
        Ok(())
    });
}

#[test]
fn a_dropped_pop_gives_its_element_back() {
    simulate(async |cluster| {
        let list = cluster.cache(1).list::<u8>("l");
        let mut pop = Box::pin(list.wait_pop_front(Duration::MAX));
        assert!(tokio::time::timeout(SECOND, &mut pop).await.is_err());
        list.push_back(&7).await?;
        sleep(1).await;
        assert!(list.is_empty().await?);
        drop(pop);
        assert_eq!(list.wait_pop_front(SECOND).await?, Some(7));
        Ok(())
    });
}

#[test]
fn a_shutdown_ends_waiting_pops_and_repeats_no_element() {
    simulate(async |cluster| {
        let cache = cluster.cache(1);
        let (key, idle) = (key_led_by(&cluster, 2), cache.list::<u8>("idle"));
        let waiting = tokio::spawn(async move { idle.wait_pop_front(Duration::MAX).await });
        let list = cluster.cache(2).list::<u8>(&key);
        list.push_back(&7).await?;
        assert_eq!(cache.list::<u8>(&key).wait_pop_front(SECOND).await?, Some(7));
        cache.shutdown().await?;
        assert_eq!(waiting.await.unwrap(), Err(CacheError::Stopped));
        assert_eq!(list.wait_pop_front(10 * SECOND).await?, None);
        Ok(())
    });
}

#[test]
fn an_element_of_another_rust_type_is_in_the_error() {
    simulate(async |cluster| {
        let cache = cluster.cache(1);
        cache.list::<String>("l").push_back("text").await?;
        let popped = cache.list::<u8>("l").pop_front().await;
        assert!(matches!(popped, Err(CacheError::Unreadable { bytes, .. }) if bytes == "text"));
        for text in ["text", "[1, true]"] {
            cache.stream::<String>("s").add(text).await?;
        }
        let entries = cache.stream::<(u8, bool)>("s").read_after(StreamId::ZERO, 9).await?;
        assert_eq!(Vec::from_iter(entries.into_iter().map(|entry| entry.value.ok())), [None, Some((1, true))]);
        Ok(())
    });
}

#[test]
fn calls_on_a_key_of_another_type_say_so() {
    simulate(async |cluster| {
        let cache = cluster.cache(1);
        for key in ["k:1", "lock:k", "limit:k:1"] {
            cache.set::<u8>(key).insert(&1).await?;
        }
        let loaded = cache.get_or_load("k:1", SECOND, || async { Ok::<_, String>("v") }).await;
        let Err(crate::LoadError::Cache(not_loaded)) = loaded else { panic!("{loaded:?}") };
        for error in [
            not_loaded,
            cache.get("k:1").await.unwrap_err(),
            cache.get_with("k:1", ReadLevel::Local).await.unwrap_err(),
            cache.get_many(["k:1"]).await.remove(0).unwrap_err(),
            cache.typed::<u8>("k").get(1).await.unwrap_err(),
            cache.increment_with_ttl("k:1", 1, SECOND).await.unwrap_err(),
            cache.compare_and_set("k:1", None, "v").await.unwrap_err(),
            cache.lock("k").acquire().await.unwrap_err(),
            cache.rate_limiter("k", 1, SECOND).check("1").await.unwrap_err(),
            cache.hash::<u8>("k:1").len().await.unwrap_err(),
            cache.list::<u8>("k:1").wait_pop_front(SECOND).await.unwrap_err(),
            cache.stream::<u8>("k:1").consumer("g", "c").await.unwrap_err(),
        ] {
            assert!(error.to_string().starts_with("invalid: the key holds another type"), "{error}");
        }
        Ok(())
    });
}
