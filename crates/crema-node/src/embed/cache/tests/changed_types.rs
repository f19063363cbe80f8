//! Programs whose types differ share their values, as during a deploy. `node` is always another program.

use super::handles::{on_each_handle, served};
use super::*;
use crate::{Atomic, Transaction, Typed, Update};
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fmt::Debug;

on_each_handle! {
    no_write_takes_an_unreadable_value_for_absent
    no_write_takes_another_type_of_key_for_absent
    no_write_loses_an_unknown_field_of_json
    a_transaction_keeps_the_unknown_fields_in_a_hash
    counters_locks_and_limits_keep_the_value_of_another_client
    an_older_program_refuses_what_it_cannot_keep
    a_rolling_deploy_keeps_each_increment
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Wallet {
    cents: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct NewWallet {
    cents: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    bonus: Option<u32>,
}

trait Stored: Clone + Debug + Default + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static {}

impl Stored for Wallet {}
impl Stored for NewWallet {}

/// Each write that depends on a read of `wallet:1` must fail, and change nothing. `seen` is what `get` returns.
async fn expect_refusals<T: Stored>(cache: &DistributedCache, wallets: &Typed<T>, seen: Option<T>, why: &str) {
    let (before, empty) = (cache.get("wallet:1").await.unwrap(), &T::default());
    let after_get = |transaction: Transaction| async move {
        transaction.read(wallets).get(1).await?;
        Ok::<_, CacheError>((transaction.atomic().put("other", "v").put_value(wallets, 1, empty), ()))
    };
    let after_get_many = |transaction: Transaction| async move {
        transaction.read(wallets).get_many([2, 1]).await.into_iter().collect::<Result<Vec<_>>>()?;
        Ok::<_, CacheError>((transaction.atomic().put("other", "v").delete_value(wallets, 1), ()))
    };
    let batch = cache.atomic().if_value(wallets, 1, seen.clone()).put("other", "v");
    let results = [
        ("update", wallets.update(1, |_| Update::Put(empty.clone())).await.map(drop)),
        ("update with a ttl", wallets.update(1, |_| Update::PutWithTtl(empty.clone(), PATIENCE)).await.map(drop)),
        ("update that deletes", wallets.update(1, |_| Update::Delete).await.map(drop)),
        ("compare_and_set", wallets.compare_and_set(1, seen.as_ref(), empty).await.map(drop)),
        ("batch that puts", batch.clone().put_value(wallets, 1, empty).commit().await.map(drop)),
        ("batch that deletes", batch.delete_value(wallets, 1).commit().await.map(drop)),
        ("transaction with get", cache.transaction(after_get).await),
        ("transaction with get_many", cache.transaction(after_get_many).await),
    ];
    for (write, result) in results {
        let is_refused = matches!(&result, Err(CacheError::UnreadableValue { key, reason })
            if key == "wallet:1" && reason.contains(why));
        assert!(is_refused, "{write}: {result:?}");
    }
    assert_eq!(cache.get_many(["wallet:1", "other"]).await, [Ok(before), Ok(None)]);
    assert_eq!(cache.ttl("wallet:1").await, Ok(Some(Expiry::Never)));
}

async fn no_write_takes_an_unreadable_value_for_absent(cache: DistributedCache, node: DistributedCache) {
    let (old, new) = (node.typed::<Wallet>("wallet"), cache.typed::<NewWallet>("wallet"));
    old.put(1, &Wallet { cents: 5000 }).await.unwrap();
    expect_refusals(&cache, &new, None, "another type").await;
    expect_refusals(&cache, &cache.typed::<Wallet>("wallet").with_version(1), None, "version").await;
    let guarded = cache.atomic().if_value(&new, 1, None).put("other", "v");
    assert!(matches!(guarded.commit().await, Err(CacheError::UnreadableValue { .. })));
    assert_eq!((new.get(1).await, old.get(1).await), (Ok(None), Ok(Some(Wallet { cents: 5000 }))));

    for text in ["5000", "", r#"{"cents": "many"}"#] {
        node.call::<()>(["SET", "wallet:1", text]).await.unwrap();
        expect_refusals(&cache, &new, None, "another client").await;
        expect_refusals(&cache, &new.clone().json(), None, "line 1").await;
    }

    // These do not depend on the stored value.
    let load = || async { Ok::<_, String>(NewWallet::default()) };
    assert_eq!(new.get_or_load(1, PATIENCE, load).await, Ok(NewWallet::default()));
    old.put(1, &Wallet { cents: 1 }).await.unwrap();
    assert_eq!(new.delete(1).await, Ok(true));
}

async fn no_write_takes_another_type_of_key_for_absent(cache: DistributedCache, node: DistributedCache) {
    let (wallets, empty) = (&cache.typed::<Wallet>("wallet"), &Wallet::default());
    node.call::<()>(["HSET", "wallet:1", "cents", "5000"]).await.unwrap();
    let replace = |transaction: Transaction| async move {
        transaction.read(wallets).get(1).await?;
        Ok::<_, CacheError>((transaction.atomic().put_value(wallets, 1, empty), ()))
    };
    for result in [
        wallets.update(1, |_| Update::Put(empty.clone())).await.map(drop),
        wallets.compare_and_set(1, None, empty).await.map(drop),
        cache.atomic().if_value(wallets, 1, None).put_value(wallets, 1, empty).commit().await.map(drop),
        cache.transaction(replace).await,
    ] {
        assert!(matches!(result, Err(CacheError::Invalid(_))), "{result:?}");
    }
    assert_eq!(node.call(["HGET", "wallet:1", "cents"]).await, Ok(5000));
}

async fn no_write_loses_an_unknown_field_of_json(cache: DistributedCache, node: DistributedCache) {
    let (wallets, seen) = (&cache.typed::<Wallet>("wallet").json(), Some(Wallet { cents: 5000 }));
    node.call::<()>(["SET", "wallet:1", r#"{"cents": 5000, "bonus": 7}"#]).await.unwrap();
    expect_refusals(&cache, wallets, seen.clone(), "`bonus`").await;

    // All of these leave the value as it is.
    assert_eq!(wallets.get(1).await, Ok(seen.clone()));
    assert_eq!(wallets.update(1, |_| Update::Keep).await, Ok(seen.clone()));
    assert_eq!(wallets.compare_and_set(1, None, &Wallet::default()).await, Ok(false));
    assert_eq!(cache.atomic().if_value(wallets, 1, seen.clone()).put("other", "v").commit().await, Ok(true));
    let copy = |transaction: Transaction| async move {
        let wallet = transaction.read(wallets).get(1).await?.unwrap();
        Ok::<_, CacheError>((transaction.atomic().put_value(wallets, 2, &wallet), ()))
    };
    assert_eq!((cache.transaction(copy).await, wallets.get(2).await), (Ok(()), Ok(seen)));
}

async fn a_transaction_keeps_the_unknown_fields_in_a_hash(cache: DistributedCache, node: DistributedCache) {
    let (old, new) = (&cache.hash::<Wallet>("wallets"), node.hash::<NewWallet>("wallets"));
    let (ada, empty) = (NewWallet { cents: 5000, bonus: Some(7) }, &Wallet::default());
    new.put("ada", &ada).await.unwrap();
    let batches: [(Atomic, bool); 4] = [
        (cache.atomic().put_field(old, "ada", empty), false),
        (cache.atomic().delete_field(old, "ada"), false),
        (cache.atomic().delete("wallets"), false),
        (cache.atomic().put_field(old, "bob", empty), true),
    ];
    for (batch, is_allowed) in &batches {
        for method in ["get", "get_all", "scan"] {
            let change = |transaction: Transaction| async move {
                let wallets = transaction.read(old);
                match method {
                    "get" => wallets.get("ada").await.map(drop)?,
                    "get_all" => wallets.get_all().await.map(drop)?,
                    _ => wallets.scan(0).await.map(drop)?,
                }
                Ok::<_, CacheError>((batch.clone(), ()))
            };
            match cache.transaction(change).await {
                Ok(()) => assert!(*is_allowed, "{method}"),
                Err(error) => assert!(!*is_allowed && matches!(error, CacheError::UnreadableValue { .. }), "{error}"),
            }
        }
    }
    assert_eq!((new.get("ada").await, new.get("bob").await), (Ok(Some(ada)), Ok(Some(NewWallet::default()))));
}

async fn counters_locks_and_limits_keep_the_value_of_another_client(cache: DistributedCache, node: DistributedCache) {
    let keys = ["visits", "lock:job", "limit:api:ada"];
    assert!(node.put_many(keys.map(|key| (key, "text"))).await.iter().all(Result::is_ok));
    for result in [
        cache.counter("visits").take().await.map(drop),
        cache.counter("visits").with_period(PATIENCE).add(1).await.map(drop),
        cache.lock("job").try_acquire().await.map(drop),
        cache.rate_limiter("api", 1, PATIENCE).check("ada").await.map(drop),
    ] {
        assert!(matches!(result, Err(CacheError::Invalid(_))), "{result:?}");
    }
    assert_eq!(node.get_many(keys).await, keys.map(|_| Ok(Some(Bytes::from("text")))));
}

async fn an_older_program_refuses_what_it_cannot_keep(cache: DistributedCache, node: DistributedCache) {
    let (plain, new) = (cache.typed::<Wallet>("wallet"), node.typed::<NewWallet>("wallet").evolving());
    let (old, seen) = (plain.clone().evolving(), Some(Wallet { cents: 5000 }));
    new.put(1, &NewWallet { cents: 5000, bonus: Some(7) }).await.unwrap();
    for wallets in [&plain, &old] {
        assert_eq!(wallets.get(1).await, Ok(seen.clone()));
        expect_refusals(&cache, wallets, seen.clone(), "`bonus`").await;
    }

    new.put(1, &NewWallet { cents: u64::MAX, bonus: None }).await.unwrap();
    expect_refusals(&cache, &old, None, "expected u32").await;
    assert!(matches!(old.get(1).await, Err(CacheError::UnreadableValue { .. })));
    assert!(matches!(old.get_many([1, 2]).await[..], [Err(CacheError::UnreadableValue { .. }), Ok(None)]));
    let loaded = old.get_or_load(1, PATIENCE, || async { Ok::<_, String>(Wallet::default()) }).await;
    assert!(matches!(loaded, Err(crate::LoadError::Cache(CacheError::UnreadableValue { .. }))), "{loaded:?}");
    assert_eq!(plain.get(1).await, Ok(None));
}

async fn a_rolling_deploy_keeps_each_increment(cache: DistributedCache, node: DistributedCache) {
    let (old, new) = (&node.typed::<Wallet>("wallet"), &cache.typed::<NewWallet>("wallet").evolving_from::<Wallet>());
    old.put(1, &Wallet { cents: 5000 }).await.unwrap();
    let add_old = || old.update(1, |wallet| Update::Put(Wallet { cents: wallet.unwrap_or_default().cents + 1 }));
    let add_new = |bonus: Option<u32>| {
        new.update(1, move |wallet| Update::Put(NewWallet { cents: wallet.unwrap_or_default().cents + 1, bonus }))
    };
    for _ in 0..5 {
        let (olds, news) = tokio::join!(join_all([add_old(), add_old()]), join_all([add_new(None), add_new(None)]));
        assert!(olds.iter().all(Result::is_ok) && news.iter().all(Result::is_ok), "{olds:?} {news:?}");
    }
    add_new(Some(7)).await.unwrap();
    assert!(matches!(add_old().await, Err(CacheError::UnreadableValue { .. })));
    assert_eq!(new.get(1).await, Ok(Some(NewWallet { cents: 5021, bonus: Some(7) })));
}
