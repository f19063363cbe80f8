use super::*;

const ACCOUNTS: [&str; 4] = ["alice", "bob", "carol", "dave"];

async fn balances(cache: &DistributedCache) -> Vec<String> {
    let mut all = Vec::new();
    for account in ACCOUNTS {
        all.push(value(cache, account).await.unwrap());
    }
    all
}

async fn transfer(cache: &DistributedCache, from: &str, to: &str) -> Result<bool, CacheError> {
    let mut batch = cache.atomic();
    for (account, change) in [(from, -1), (to, 1)] {
        let old = cache.get(account).await?.unwrap();
        let new = str::from_utf8(&old).unwrap().parse::<i64>().unwrap() + change;
        batch = batch.if_equal(account, old).put(account, new.to_string());
    }
    batch.commit().await
}

#[test]
fn a_batch_changes_all_keys_or_none() {
    for shards in [1, 8] {
        Simulation::new(1).shards(shards).run(|cluster| async move {
            let cache = cluster.cache(1);
            assert!(cache.atomic().put("a", "1").commit().await.unwrap());
            assert!(cache.atomic().if_exists("a").commit().await.unwrap());
            assert!(!cache.atomic().if_absent("a").commit().await.unwrap());
            let batch = cache.atomic().delete("a").put("b", "2").put_with_ttl("c", "3", SECOND);
            for refused in [batch.clone().if_equal("a", "2"), batch.clone().if_exists("a").if_exists("d")] {
                assert!(!refused.commit().await.unwrap());
            }
            let endless = batch.clone().put_with_ttl("d", "4", Duration::from_millis(i64::MAX as u64));
            assert!(matches!(endless.commit().await, Err(CacheError::Invalid(_))));
            assert_eq!((value(&cache, "a").await, value(&cache, "b").await), (Some("1".into()), None));

            assert!(batch.if_equal("a", "1").if_absent("b").commit().await.unwrap());
            assert_eq!((value(&cache, "a").await, value(&cache, "c").await), (None, Some("3".into())));
            // The lifetime is under test, and the time is simulated.
            sleep(2).await;
            assert_eq!((value(&cache, "b").await, value(&cache, "c").await), (Some("2".into()), None));
        });
    }
}

#[test]
fn a_batch_that_needs_a_lost_shard_changes_nothing() {
    Simulation::new(1).shards(3).replicas(1).run(|cluster| async move {
        // This key has slot 0.
        let home = cluster.leader_of("").unwrap();
        let (cache, lost) = (cluster.cache(home), home % 3 + 1);
        let (kept, missing) = (key_led_by(&cluster, home), key_led_by(&cluster, lost));
        cluster.kill(lost);
        let error = cache.atomic().put(&kept, "1").put(&missing, "1").commit().await.unwrap_err();
        assert!(error.to_string().contains("not executed"), "{error}");
        assert_eq!(value(&cache, &kept).await, None);
    });
}

#[test]
fn transfers_keep_their_sum_while_nodes_die() {
    for seed in 0..crate::cases::few_or_all(1, 4) {
        Simulation::new(seed).nodes(5).shards(8).with_disks().run(|cluster| async move {
            let open = ACCOUNTS.into_iter().fold(cluster.cache(1).atomic(), |batch, account| batch.put(account, "100"));
            assert!(open.commit().await.unwrap());
            // Both bankers make ten transfers. The simulation's time limit is their deadline.
            let banker = async |node: NodeId, mut rng: Rng| {
                let (cache, mut done) = (cluster.cache(node), 0);
                while done < 10 {
                    let from = rng.below(4) as usize;
                    let to = (from + rng.range(1, 3) as usize) % 4;
                    done += u32::from(transfer(&cache, ACCOUNTS[from], ACCOUNTS[to]).await.unwrap_or(false));
                }
            };
            let mut rng = Rng::new(seed);
            for node in 3..=5 {
                let (first, second) = (rng.fork(), rng.fork());
                let kill_amid_transfers = async {
                    let cache = cluster.cache(1);
                    let before = balances(&cache).await;
                    while balances(&cache).await == before {}
                    cluster.kill(node);
                };
                tokio::join!(kill_amid_transfers, banker(1, first), banker(2, second));
                cluster.restart(node);
                cluster.cache(node).wait_until_ready(30 * SECOND).await.unwrap();
            }
            let all = balances(&cluster.cache(1)).await;
            assert_eq!(all.iter().map(|balance| balance.parse::<i64>().unwrap()).sum::<i64>(), 400, "{all:?}");
        });
    }
}
