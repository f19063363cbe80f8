//! Collections with a real driver, and in an older cluster. The simulator's tests cover the methods.

use super::*;
use crema_core::command::{Caller, OwnedArgs, Parsed, parse};

#[tokio::test]
async fn an_older_cluster_refuses_even_local_reads_of_collections() {
    let (view, published, _table) = with_replica();
    published.cell().open(1, 1, u64::MAX);
    let view = Arc::new(ArcSwap::from_pointee(RoutingView { cluster_version: 5, ..view }));
    let (client, _driver) = fake_driver(view, |_| Some(ClientResult::Reply(Reply::Nil)));
    let client = CacheClient::open(client, PATIENCE).await.unwrap();
    for command in ["llen l", "lpush l a", "blpop l 0"] {
        let args = OwnedArgs::new(command.split(' ').map(str::as_bytes));
        let Ok(Parsed::One(op)) = parse(args.args(), Caller::default()) else { panic!("{command}") };
        let result =
            if op.is_write() { client.block(op).await } else { client.read(op, ReadLevel::Linearizable).await };
        assert!(result.unwrap_err().to_string().contains("crema upgrade finalize"), "{command}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiting_worker_gets_each_element_once() {
    pace_clock();
    let cache = DistributedCache::new(CacheConfig::new(1, "127.0.0.1:0".parse().unwrap())).await.unwrap();
    let list = cache.list::<String>("l");
    for len in [0, 1, 100_000, 2] {
        let element = "x".repeat(len);
        let (popped, _) = tokio::try_join!(list.wait_pop_front(Duration::MAX), list.push_back(&element)).unwrap();
        assert_eq!(popped, Some(element));
    }
    let (popped, _) = tokio::join!(list.wait_pop_front(Duration::MAX), cache.shutdown());
    assert_eq!(popped, Err(CacheError::Stopped));
}

#[tokio::test]
async fn a_new_standby_refuses_a_waiting_worker_and_lets_readers_wait() {
    use crema_shard::message::standby::{READ_ONLY, Stage, Standby};
    use tokio::io::AsyncWriteExt;

    pace_clock();
    let any_port = "127.0.0.1:0".parse().unwrap();
    let cache = DistributedCache::new(CacheConfig::new(1, any_port).with_redis_addr(any_port)).await.unwrap();
    let (list, mut operator) =
        (cache.list::<String>("l"), tokio::net::TcpStream::connect(super::handles::redis_addr(&cache)).await.unwrap());
    let demote = async {
        // This write follows the registration of the worker.
        cache.put("{l}other", "1").await.unwrap();
        let standby = Standby { stage: Stage::Follows, writer: 1, current_ms: 0 };
        operator.write_all(format!("STANDBY SET \"\" \"{standby}\"\r\n").as_bytes()).await.unwrap();
    };
    let (popped, ()) = in_time(async { tokio::join!(list.wait_pop_front(Duration::MAX), demote) }).await;
    assert_eq!(popped, Err(CacheError::NotApplied { reason: READ_ONLY.to_owned() }));
    let entries = cache.stream::<String>("s").wait_read_after(crate::StreamId::ZERO, 1, Duration::from_millis(1)).await;
    assert_eq!(entries.map(|entries| entries.len()), Ok(0));
}

#[tokio::test]
async fn a_standby_that_begins_to_load_ends_a_waiting_reader() {
    use crema_shard::message::standby::{LOADING, Stage, Standby};
    use tokio::io::AsyncWriteExt;

    pace_clock();
    let any_port = "127.0.0.1:0".parse().unwrap();
    let cache = DistributedCache::new(CacheConfig::new(1, any_port).with_redis_addr(any_port)).await.unwrap();
    let (stream, mut operator) = (
        cache.stream::<String>("s"),
        tokio::net::TcpStream::connect(super::handles::redis_addr(&cache)).await.unwrap(),
    );
    let demote = async {
        // This write follows the registration of the reader.
        cache.put("{s}other", "1").await.unwrap();
        let standby = Standby { stage: Stage::Loads, writer: 1, current_ms: 0 };
        operator.write_all(format!("STANDBY SET \"\" \"{standby}\"\r\n").as_bytes()).await.unwrap();
    };
    let read = stream.wait_read_after(crate::StreamId::ZERO, 1, Duration::MAX);
    let (entries, ()) = in_time(async { tokio::join!(read, demote) }).await;
    assert_eq!(entries.map(|entries| entries.len()), Err(CacheError::NotApplied { reason: LOADING.to_owned() }));
}
