use super::*;
use crate::driver::Input;
use crate::driver::client::{Client, ClientInput, Outbox};
use crate::embed::ShardId;
use crate::embed::client::lane::{MAX_DIRECT_REQUESTS, OVERDUE_AFTER, Slab, Waiting};
use crate::embed::client::{BUDGET_UNITS, LANES, OwnedRequest, READ_TIMED_OUT};
use crate::embed::leaders::MultiRaftCacheConfig;
use crate::embed::memberlist::{MemberlistConfig, MemberlistDiscovery, MemberlistEvent, PeerManagementConfig};
use crate::node::StartError;
use crate::node::config::{BindAddrs, GossipTuning};
use crate::testing::{PATIENCE, eventually, in_time, pace_clock};
use arc_swap::ArcSwap;
use crema_core::operation::keys::{Exists, Pttl};
use crema_core::operation::string::Get;
use crema_core::store::TableWriter;
use crema_core::value::{Edit, Value};
use crema_core::{LogTime, MonoTime, Published, Slot, SlotRange, Term};
use crema_shard::{ClientMemory, ClientRequest, ClientResult, ConnId, ReadMode, Refusal, RoutingView, ShardRoute};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::sync::{Notify, Semaphore, oneshot};

mod collections;
mod coordination;

impl CacheClient {
    async fn execute_encoded(&self, slot: Slot, write: bool, ops: Bytes) -> Result<Reply> {
        self.submit(OwnedRequest { write, ..OwnedRequest::new(crema_shard::Target::Slot(slot), ops) }).await
    }
}

type Handle = std::thread::JoinHandle<usize>;

fn view(shards: u16) -> RoutingView {
    let size = crema_core::SLOT_COUNT / shards.max(1);
    let route = |i: u16| ShardRoute {
        range: SlotRange { start: i * size, end: (i + 1) * size },
        term: Term(1),
        own_term: Term(1),
        ..ShardRoute::default()
    };
    RoutingView::default().with_shards((0..shards).map(route).collect())
}

/// Answers each request with the result of `answer`, or not at all for `None`, in reverse order within a batch. The
/// thread returns the number of batches.
fn fake_driver(
    view: Arc<ArcSwap<RoutingView>>,
    mut answer: impl FnMut(&ClientRequest) -> Option<ClientResult> + Send + 'static,
) -> (Client, Handle) {
    let (inputs, outputs) = crate::driver::Inputs::bounded(64);
    let client = Client::new(inputs, view, ClientMemory::new(u64::MAX));
    let closed = client.closed().clone();
    let handle = std::thread::spawn(move || {
        let mut conns: HashMap<ConnId, Arc<Outbox>> = HashMap::new();
        let mut batches = 0;
        while let Ok(input) = outputs.recv() {
            match input {
                Input::Client(ClientInput::Open(conn, outbox)) => drop(conns.insert(conn, outbox)),
                Input::Client(ClientInput::Closed) => closed.take().iter().for_each(|conn| drop(conns.remove(conn))),
                Input::Client(ClientInput::Requests(requests)) => {
                    batches += 1;
                    let conn = requests[0].conn;
                    let results: Vec<_> = requests.iter().rev().filter_map(|r| Some((r.token, answer(r)?))).collect();
                    conns[&conn].deliver(results);
                }
                #[allow(unreachable_patterns, reason = "the fake driver only receives client inputs")]
                _ => {}
            }
        }
        batches
    });
    (client, handle)
}

fn echo(request: &ClientRequest) -> Option<ClientResult> {
    Some(ClientResult::Reply(Reply::Bulk(request.ops.clone())))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_callers_get_their_own_answers() {
    let (client, driver) = fake_driver(Arc::new(ArcSwap::from_pointee(view(16))), echo);
    let cache = CacheClient::open(client, PATIENCE).await.unwrap();
    let mut callers = tokio::task::JoinSet::new();
    for i in 0..4_000u32 {
        let cache = cache.clone();
        callers.spawn(async move {
            for round in 0..5u32 {
                let body = Bytes::from(format!("{i}-{round}"));
                let reply = cache.execute_encoded(Slot((i % 16_384) as u16), true, body.clone()).await;
                assert_eq!(reply, Ok(Reply::Bulk(body)));
            }
        });
    }
    while let Some(end) = callers.join_next().await {
        end.unwrap();
    }
    assert!(cache.shared.lanes.iter().all(|l| l.lock().waiting.len == 0), "no caller is waiting");
    assert_eq!(cache.shared.budget.available_permits(), BUDGET_UNITS);
    drop(cache);
    let batches = tokio::task::spawn_blocking(move || driver.join().unwrap()).await.unwrap();
    assert!(batches <= 20_000);
}

#[tokio::test]
async fn driver_results_become_the_right_errors() {
    let (client, _driver) = fake_driver(Arc::new(ArcSwap::from_pointee(view(1))), |r| {
        Some(match &r.ops[..] {
            b"unknown" => ClientResult::Unknown,
            b"leader" => ClientResult::NotApplied(Refusal::NoLeader(crema_core::ShardId(0))),
            b"stop" => ClientResult::NotApplied(Refusal::ShuttingDown),
            _ => ClientResult::Reply(Reply::Error(OpError::NotInteger)),
        })
    });
    let cache = CacheClient::open(client, PATIENCE).await.unwrap();
    let run = |ops: &'static [u8]| cache.execute_encoded(Slot(0), true, Bytes::from_static(ops));
    assert_eq!(run(b"unknown").await, Err(CacheError::OutcomeUnknown));
    let read = cache.execute_encoded(Slot(0), false, Bytes::from_static(b"unknown")).await;
    assert_eq!(
        read,
        Err(CacheError::NotApplied { reason: READ_TIMED_OUT.to_owned() }),
        "a read has no unknown outcome"
    );
    assert!(matches!(run(b"leader").await, Err(CacheError::NotApplied { reason }) if reason.contains("shard 0")));
    assert_eq!(run(b"stop").await, Err(CacheError::Stopped));
    assert_eq!(run(b"").await, Ok(Reply::Error(OpError::NotInteger)));
}

/// The local replica contains k = v.
fn with_replica() -> (RoutingView, Arc<Published>, TableWriter) {
    let mut view = view(1);
    let mut table = TableWriter::new(view.shards[0].range, 1);
    let published = Arc::new(Published::new(table.table().clone(), LogTime(1)));
    let k = KeyRef::new(0, b"k").unwrap();
    table.edit(k, |_| ((), Edit::Put { value: Value::string(b"v"), expire_at: 0 }));
    view.shards[0].published = Some(published.clone());
    (view, published, table)
}

#[tokio::test]
async fn the_read_level_decides_whether_the_local_replica_answers() {
    let (view, published, _table) = with_replica();
    let asked = Arc::new(Mutex::new(Vec::new()));
    let seen = asked.clone();
    let (client, _driver) = fake_driver(Arc::new(ArcSwap::from_pointee(view)), move |r| {
        seen.lock().unwrap().push((r.write, r.level));
        Some(ClientResult::Reply(Reply::Bulk("driver".into())))
    });
    let cache = CacheClient::open(client, PATIENCE).await.unwrap();
    let key = KeyRef::new(0, b"k").unwrap();
    let (local, driver) = (Ok(Reply::Bulk("v".into())), Ok(Reply::Bulk("driver".into())));
    let age = ReadLevel::Bounded(Duration::from_secs(600));
    let get = |level| cache.read(Op::Get(Get { key }), level);
    assert_eq!(get(ReadLevel::Linearizable).await, driver);
    assert_eq!(get(age).await, driver);
    assert_eq!(get(ReadLevel::Local).await, local);
    published.set_fresh(crate::clock::mono());
    assert_eq!(get(ReadLevel::Linearizable).await, driver);
    assert_eq!(get(age).await, local);
    published.set_fresh(MonoTime(1));
    published.cell().open(1, 1, u64::MAX);
    assert_eq!(get(ReadLevel::Linearizable).await, local);
    assert_eq!(get(ReadLevel::Bounded(Duration::ZERO)).await, local, "under the lease");
    assert_eq!(cache.read(Op::Exists(Exists { key }), ReadLevel::Linearizable).await, Ok(Reply::Int(1)));
    // The table cannot answer this operation.
    assert_eq!(cache.read(Op::Pttl(Pttl { key }), ReadLevel::Linearizable).await, driver);
    published.retire();
    assert_eq!(get(ReadLevel::Local).await, driver);
    let levels = [ReadLevel::Linearizable, age, ReadLevel::Linearizable, ReadLevel::Linearizable, ReadLevel::Local];
    assert_eq!(*asked.lock().unwrap(), levels.map(|level| (false, level)));
    cache.close();
    published.cell().open(2, 1, u64::MAX);
    assert_eq!(get(ReadLevel::Local).await, Err(CacheError::Stopped));
    assert_eq!(get(ReadLevel::Linearizable).await, Err(CacheError::Stopped));
}

#[tokio::test]
async fn local_reads_let_other_tasks_run() {
    let (view, published, _table) = with_replica();
    published.cell().open(1, 1, u64::MAX);
    let (client, _driver) = fake_driver(Arc::new(ArcSwap::from_pointee(view)), |_| None);
    let cache = CacheClient::open(client, PATIENCE).await.unwrap();
    let done = Arc::new(AtomicBool::new(false));
    let other = tokio::spawn({
        let done = done.clone();
        async move { done.store(true, Ordering::Release) }
    });
    let key = KeyRef::new(0, b"k").unwrap();
    // On one thread, this loop ends only if reads let other tasks run.
    while !done.load(Ordering::Acquire) {
        cache.read(Op::Get(Get { key }), ReadLevel::Linearizable).await.unwrap();
    }
    other.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn without_a_placement_requests_wait_until_their_deadline() {
    pace_clock();
    let empty = RoutingView { not_ready: Some("starting".into()), ..RoutingView::default() };
    let shared_view = Arc::new(ArcSwap::from_pointee(empty));
    let (client, _driver) = fake_driver(shared_view.clone(), echo);
    let short_deadline = CacheClient::open(client.clone(), Duration::from_millis(50)).await.unwrap();
    let error = short_deadline.execute_encoded(Slot(0), false, Bytes::new()).await.unwrap_err();
    assert_eq!(error, CacheError::NotApplied { reason: "starting".into() });
    let long_deadline = CacheClient::open(client, PATIENCE).await.unwrap();
    let request = long_deadline.execute_encoded(Slot(0), false, Bytes::new());
    // `join` polls in this order, so the request finds no placement at first.
    let placed = async { shared_view.store(Arc::new(view(1))) };
    assert_eq!(tokio::join!(request, placed).0, Ok(Reply::Bulk(Bytes::new())));
}

#[tokio::test]
async fn when_the_node_stops_writes_in_flight_are_unknown_and_reads_fail() {
    let (client, _driver) = fake_driver(Arc::new(ArcSwap::from_pointee(view(1))), |_| None);
    let cache = CacheClient::open(client, PATIENCE).await.unwrap();
    let write = cache.execute_encoded(Slot(0), true, Bytes::new());
    let read = cache.execute_encoded(Slot(0), false, Bytes::new());
    let stop = async {
        while cache.shared.lanes.iter().map(|l| l.lock().waiting.len).sum::<usize>() < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        cache.close();
    };
    let (write, read, ()) = tokio::join!(write, read, stop);
    assert_eq!((write, read), (Err(CacheError::OutcomeUnknown), Err(CacheError::Stopped)));
    assert_eq!(cache.execute_encoded(Slot(0), true, Bytes::new()).await, Err(CacheError::Stopped));
}

#[test]
fn callers_do_not_wait_for_a_dropped_runtime() {
    let (client, _driver) = fake_driver(Arc::new(ArcSwap::from_pointee(view(1))), |_| None);
    // This runtime runs only while it opens the client, so queued requests stay in the queue.
    let made_in = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let cache = made_in.block_on(CacheClient::open(client, Duration::from_secs(600))).unwrap();
    let used_in = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    used_in.block_on(async {
        let execute = |write| {
            let cache = cache.clone();
            async move { cache.execute_encoded(Slot(0), write, Bytes::new()).await }
        };
        let mut ends = tokio::task::JoinSet::new();
        // Each lane has two reads and two writes in the driver, and one more write in its queue.
        for i in 0..LANES * (MAX_DIRECT_REQUESTS + 1) {
            ends.spawn(execute(i >= LANES * MAX_DIRECT_REQUESTS / 2));
        }
        let in_flight = || cache.shared.lanes.iter().map(|l| l.lock().waiting.len).sum::<usize>();
        while in_flight() < LANES * (MAX_DIRECT_REQUESTS + 1) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        tokio::task::spawn_blocking(move || drop(made_in)).await.unwrap();
        let all = tokio::time::timeout(PATIENCE, ends.join_all()).await.expect("they end");
        let of = |error: CacheError| all.iter().filter(|end| **end == Err(error.clone())).count();
        assert_eq!(
            of(CacheError::Stopped),
            LANES * (MAX_DIRECT_REQUESTS / 2 + 1),
            "reads, and requests that the driver never received"
        );
        assert_eq!(of(CacheError::OutcomeUnknown), LANES * MAX_DIRECT_REQUESTS / 2);
        for write in [true, false] {
            assert_eq!(execute(write).await, Err(CacheError::Stopped));
        }
    });
}

#[test]
fn after_its_runtime_has_ended_a_cache_fails_and_can_be_shut_down() {
    let made_in = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let gossip = MemberlistConfig { enabled: true, ..MemberlistConfig::default() };
    let config = CacheConfig::new(1, addr("127.0.0.1:0")).with_request_deadline(PATIENCE);
    let config = config.with_cluster_discovery(discovery(1, addr("127.0.0.1:0"), gossip));
    let (cache, mut events) = made_in.block_on(async {
        let cache = DistributedCache::new(config).await.unwrap();
        cache.wait_until_ready(PATIENCE).await.unwrap();
        cache.put("k", "v").await.unwrap();
        let events = cache.memberlist_events().await;
        (cache, events)
    });
    drop(made_in);
    let used_in = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let used = async {
        assert_eq!(cache.put("k", "w").await, Err(CacheError::Stopped));
        assert_eq!(cache.get("k").await, Err(CacheError::Stopped));
        assert_eq!(cache.wait_until_ready(PATIENCE).await, Err(CacheError::Stopped));
        while events.recv().await.is_some() {}
        cache.shutdown().await.unwrap();
    };
    used_in.block_on(async { tokio::time::timeout(PATIENCE, used).await.expect("nothing hangs") });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operations_in_flight_finish_before_the_client_closes() {
    let (resume, resumed) = std::sync::mpsc::channel();
    let (client, _driver) = fake_driver(Arc::new(ArcSwap::from_pointee(view(1))), move |r| {
        resumed.recv().ok()?;
        echo(r)
    });
    let cache = CacheClient::open(client, Duration::from_secs(600)).await.unwrap();
    let execute = |write| cache.execute_encoded(Slot(0), write, Bytes::new());
    let mut write = Box::pin(execute(true));
    let mut finish = Box::pin(cache.finish(Duration::from_secs(600)));
    std::future::poll_fn(|context| {
        assert!(write.as_mut().poll(context).is_pending());
        assert!(finish.as_mut().poll(context).is_pending(), "there is a write in flight");
        std::task::Poll::Ready(())
    })
    .await;
    for write in [true, false] {
        assert_eq!(execute(write).await, Err(CacheError::Stopped));
    }
    resume.send(()).unwrap();
    let (written, ()) = tokio::time::timeout(PATIENCE, async { tokio::join!(write, finish) })
        .await
        .expect("the client closes after the write");
    assert_eq!(written, Ok(Reply::Bulk(Bytes::new())));
}

#[tokio::test(start_paused = true)]
async fn operations_that_do_not_finish_in_time_are_unknown() {
    pace_clock();
    let (client, _driver) = fake_driver(Arc::new(ArcSwap::from_pointee(view(1))), |_| None);
    let cache = CacheClient::open(client, Duration::from_secs(600)).await.unwrap();
    let write = cache.execute_encoded(Slot(0), true, Bytes::new());
    let both = async { tokio::join!(write, cache.finish(Duration::from_millis(1))) };
    let (written, ()) = tokio::time::timeout(PATIENCE, both).await.expect("the wait is bounded");
    assert_eq!(written, Err(CacheError::OutcomeUnknown));
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_does_not_fail_writes_in_flight() {
    pace_clock();
    let nodes = three_nodes().await;
    for node in &nodes {
        node.wait_until_ready(PATIENCE).await.unwrap();
    }
    let written = Arc::new(Semaphore::new(0));
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..200 {
        let (node, written) = (nodes[0].clone(), written.clone());
        writers.spawn(async move {
            loop {
                match node.put(format!("key {writer}"), "v").await {
                    Ok(()) => written.add_permits(1),
                    Err(error) => return error,
                }
            }
        });
    }
    drop(in_time(written.acquire_many(1000)).await);
    nodes[0].shutdown().await.unwrap();
    let ends = tokio::time::timeout(PATIENCE, writers.join_all()).await.expect("they end");
    assert!(ends.iter().all(|end| *end == CacheError::Stopped), "{ends:?}");
    assert_eq!(nodes[0].add_peer(2).await, Err(CacheError::Stopped));
    assert_eq!(nodes[0].remove_peer(2).await, Err(CacheError::Stopped));
}

#[tokio::test]
async fn a_cancelled_shutdown_still_stops_the_node() {
    let cache = DistributedCache::new(CacheConfig::new(1, addr("127.0.0.1:0"))).await.unwrap();
    let mut events = cache.memberlist_events().await;
    let mut shutdown = Box::pin(cache.shutdown());
    std::future::poll_fn(|context| {
        assert!(shutdown.as_mut().poll(context).is_pending());
        std::task::Poll::Ready(())
    })
    .await;
    drop(shutdown);
    let ended = tokio::time::timeout(PATIENCE, events.recv()).await;
    assert_eq!(ended.expect("it stops"), None);
    cache.shutdown().await.unwrap();
    assert_eq!(cache.put("k", "v").await, Err(CacheError::Stopped));
}

#[tokio::test(start_paused = true)]
async fn requests_count_against_the_budget_after_their_callers_stop_waiting() {
    pace_clock();
    let (client, _driver) = fake_driver(Arc::new(ArcSwap::from_pointee(view(1))), |_| None);
    let cache = CacheClient::open(client, Duration::from_millis(200)).await.unwrap();
    // Each request takes 512 units. The callers stop waiting.
    let set = crema_core::encode_ops(&[set_op(b"k", &[0; 511 * 1024], crema_core::SetExpire::Clear).unwrap()]).unwrap();
    for _ in 0..BUDGET_UNITS / 512 {
        let call = cache.execute_encoded(Slot(0), true, set.clone());
        assert!(tokio::time::timeout(Duration::from_millis(1), call).await.is_err());
    }
    assert_eq!(cache.shared.budget.available_permits(), 0);
    let error = cache.execute_encoded(Slot(0), false, Bytes::new()).await.unwrap_err();
    assert!(matches!(error, CacheError::NotApplied { .. }), "with a full budget, nothing is executed: {error}");
}

#[test]
fn a_late_answer_does_not_reach_another_caller() {
    let budget = Arc::new(Semaphore::new(8));
    let mut slab = Slab::default();
    let insert = |slab: &mut Slab, deadline| {
        let (answer, answered) = oneshot::channel();
        let permit = budget.clone().try_acquire_owned().unwrap();
        (slab.insert(Waiting { answer, deadline: MonoTime(deadline), permit }), answered)
    };
    let (first, mut first_answer) = insert(&mut slab, 0);
    let (kept, _kept_answer) = insert(&mut slab, u64::MAX);
    slab.drop_overdue(MonoTime(OVERDUE_AFTER.as_nanos() as u64));
    assert!(slab.remove(kept).is_some(), "not overdue");
    slab.drop_overdue(MonoTime(OVERDUE_AFTER.as_nanos() as u64 + 1));
    assert_eq!(first_answer.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    let (second, _second_answer) = insert(&mut slab, 0);
    let (third, _third_answer) = insert(&mut slab, 0);
    assert!(first != second && first != third);
    assert!(slab.remove(first).is_none());
    assert!(slab.remove(second).is_some() && slab.remove(second).is_none());
    assert_eq!(slab.len, 1);
}

/// Another process can take a port before we do, so the callers retry.
fn free_addrs<const N: usize>() -> [SocketAddr; N] {
    let held = [(); N].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    held.each_ref().map(|listener| listener.local_addr().unwrap())
}

async fn three_nodes() -> Vec<DistributedCache> {
    three_nodes_with(|_, config| config).await
}

/// The nodes know each other by configuration only.
async fn three_nodes_with(change: impl Fn(u64, CacheConfig) -> CacheConfig) -> Vec<DistributedCache> {
    nodes_with::<3>(change).await.0
}

async fn nodes_with<const N: usize>(
    change: impl Fn(u64, CacheConfig) -> CacheConfig,
) -> (Vec<DistributedCache>, Vec<(u64, SocketAddr)>) {
    'again: loop {
        let addrs = free_addrs::<N>();
        let all: Vec<_> = (1..).zip(addrs).collect();
        let mut nodes = Vec::new();
        for (id, addr) in &all {
            let config = CacheConfig::new(*id, *addr).with_seed_nodes(all.clone()).with_stop_grace(Duration::ZERO);
            match DistributedCache::new(change(*id, config.with_request_deadline(PATIENCE))).await {
                Ok(node) => nodes.push(node),
                Err(CacheError::Start(StartError::Bind { .. })) => continue 'again,
                Err(error) => panic!("{error}"),
            }
        }
        return (nodes, all);
    }
}

#[tokio::test(start_paused = true)]
async fn three_embedded_nodes_are_one_cache() {
    pace_clock();
    let nodes = three_nodes().await;
    for node in &nodes {
        node.wait_until_ready(PATIENCE).await.unwrap();
    }
    let [a, b, c] = &nodes[..] else { panic!("three") };
    for i in 0..64 {
        let key = format!("key {i}");
        assert_eq!(a.get(&key).await, Ok(None));
        a.put(key.clone(), format!("value {i}")).await.unwrap();
        assert_eq!(b.get(&key).await, Ok(Some(format!("value {i}").into())));
        // Each node has a replica of each shard. While the clock stands still, a state from before the write has age 0.
        tokio::time::advance(Duration::from_micros(1)).await;
        let level = if i % 2 == 0 { ReadLevel::Bounded(Duration::ZERO) } else { ReadLevel::Linearizable };
        assert_eq!(c.get_with(&key, level).await, Ok(Some(format!("value {i}").into())), "{level:?}");
        assert_eq!((a.contains(&key).await, a.contains("no such key").await), (Ok(true), Ok(false)));
        assert_eq!(c.delete(&key).await, Ok(true));
        assert_eq!((b.delete(&key).await, a.get(&key).await), (Ok(false), Ok(None)));
    }
    a.put("local", "v").await.unwrap();
    for node in &nodes {
        let received = async {
            while node.get_with("local", ReadLevel::Local).await != Ok(Some("v".into())) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(PATIENCE, received).await.expect("replicas follow");
    }
    let long = vec![0; limits::MAX_KEY_BYTES + 1];
    assert!(matches!(a.get(&long).await, Err(CacheError::Invalid(_))));
    assert!(matches!(a.put("k", vec![0; limits::MAX_VALUE_BYTES + 1]).await, Err(CacheError::Invalid(_))));
    a.shutdown().await.unwrap();
    for level in [ReadLevel::Linearizable, ReadLevel::Bounded(Duration::from_secs(600)), ReadLevel::Local] {
        assert_eq!(a.get_with("local", level).await, Err(CacheError::Stopped));
    }
    b.put("k", "v").await.unwrap();
    assert_eq!(c.get("k").await, Ok(Some("v".into())));
}

/// With four nodes, no node has a replica of every shard, but each must know all leaders.
#[tokio::test(start_paused = true)]
async fn without_gossip_all_leaders_are_known_and_a_further_node_joins() {
    pace_clock();
    let (mut nodes, addrs) = nodes_with::<4>(|_, config| config).await;
    let is_complete = async |node: &DistributedCache| {
        node.wait_until_ready(PATIENCE).await.unwrap();
        let coordinator = node.multiraft_coordinator().unwrap();
        assert_eq!(coordinator.shard_leader_tracker().all_leaders().len(), 16);
    };
    for node in &nodes {
        is_complete(node).await;
    }
    let joined = loop {
        let config = CacheConfig::new(5, free_addrs::<1>()[0]).with_seed_nodes(addrs.clone()).with_join(true);
        match DistributedCache::new(config.with_stop_grace(Duration::ZERO)).await {
            Ok(node) => break node,
            Err(CacheError::Start(StartError::Bind { .. })) => {}
            Err(error) => panic!("{error}"),
        }
    };
    // `add_peer` waits for the new node only after its first connection attempt.
    let connects = async {
        while !nodes[0].inner.node.may_come(crema_core::NodeId(5)) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(PATIENCE, connects).await.expect("node 5 connects");
    nodes[0].add_peer(5).await.unwrap();
    is_complete(&joined).await;
    joined.put("k", "v").await.unwrap();
    assert_eq!(nodes[0].get("k").await, Ok(Some("v".into())));
    let approved = async {
        while joined.voters() != [1, 2, 3, 4, 5] {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(PATIENCE, approved).await.expect("node 5 learns that it is a voter");
    nodes.push(joined);
    for node in &nodes {
        is_complete(node).await;
    }
    for node in &nodes {
        node.shutdown().await.unwrap();
    }
}

/// The table on the nodes' disks has the old addresses.
#[tokio::test(start_paused = true)]
async fn all_nodes_can_change_their_addresses_at_once() {
    pace_clock();
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    for round in 0..2 {
        let on_disk = |id: u64, config: CacheConfig| config.with_data_dir(dirs[id as usize - 1].path());
        let nodes = three_nodes_with(on_disk).await;
        for node in &nodes {
            node.wait_until_ready(PATIENCE).await.unwrap();
        }
        assert_eq!(nodes[round].get("k").await, Ok((round > 0).then(|| "v".into())));
        nodes[round].put("k", "v").await.unwrap();
        for node in &nodes {
            node.shutdown().await.unwrap();
        }
    }
}

#[test]
fn invalid_configurations_are_refused() {
    let addr = |s: &str| s.parse::<SocketAddr>().unwrap();
    let base = || CacheConfig::new(1, addr("127.0.0.1:9001"));
    let ok = base().with_seed_nodes(vec![(2, addr("127.0.0.1:9002")), (1, addr("127.0.0.1:9001"))]).resolve().unwrap();
    assert_eq!(ok.initial_members, [crema_core::NodeId(1), crema_core::NodeId(2)]);
    assert_eq!(ok.static_peers.len(), 1);
    assert_eq!(ok.reads, ReadMode::Lease);
    assert_eq!(base().with_reads(ReadMode::ReadIndex).resolve().unwrap().reads, ReadMode::ReadIndex);
    assert_eq!(
        ok.bind,
        BindAddrs {
            raft: addr("127.0.0.1:9001"),
            gossip: None,
            redis: None,
            redis_cluster: None,
            sentinel: None,
            http: None
        }
    );
    for bytes in [0, 16 << 20, 1 << 50] {
        assert_eq!(base().with_max_memory(bytes).resolve().unwrap().memory.max_memory, bytes);
    }
    let any = addr("127.0.0.1:0");
    CacheConfig::new(1, any).with_redis_addr(any).with_http_addr(any).resolve().unwrap();
    for (config, word) in [
        (CacheConfig::new(0, addr("127.0.0.1:1")), "start at 1"),
        (base().with_seed_nodes(vec![(1, addr("127.0.0.1:9002"))]), "not its address"),
        (base().with_seed_nodes(vec![(2, addr("127.0.0.1:1")), (2, addr("127.0.0.1:2"))]), "twice"),
        (base().with_seed_nodes(vec![(2, addr("127.0.0.1:0"))]), "not an address"),
        (base().with_seed_nodes(vec![(2, addr("127.0.0.1:9001"))]), "this node's own"),
        (base().with_seed_nodes(vec![(2, addr("127.0.0.1:1")), (3, addr("127.0.0.1:1"))]), "of seed node 2 and of"),
        (base().with_max_memory(1), "max_memory"),
        (base().with_max_memory((16 << 20) - 1), "max_memory"),
        (base().with_max_memory(u64::MAX), "max_memory"),
        (base().with_redis_addr(addr("127.0.0.1:9001")), "raft_addr and redis_addr are both"),
        (base().with_http_addr(addr("0.0.0.0:9001")).with_requirepass("p"), "share a port"),
        (base().with_shards(0), "shards"),
        (base().with_replicas(8), "replicas"),
        (base().with_request_deadline(Duration::ZERO), "deadline"),
        (base().with_cluster_name("a b"), "cluster"),
        (CacheConfig::new(1, addr("10.0.0.1:9001")), "with_insecure"),
        (CacheConfig::new(1, addr("10.0.0.1:9001")).with_requirepass("p"), "with_cluster_keys"),
        (base().with_cluster_keys(keys(&[1])).with_redis_addr(addr("10.0.0.1:6379")), "with_requirepass"),
        (base().with_redis_cluster_addr(addr("10.0.0.1:7379")), "with_requirepass"),
        (base().with_http_addr(addr("0.0.0.0:8080")), "with_requirepass"),
        (base().with_requirepass(""), "password"),
        (base().with_requirepass("two\nlines"), "password"),
        (base().with_requirepass("x".repeat(513)), "password"),
        (CacheConfig::new(1, addr("0.0.0.0:9001")).with_insecure(true), "connect to"),
    ] {
        let error = config.resolve().unwrap_err();
        assert!(matches!(&error, CacheError::Invalid(text) if text.contains(word)), "{word}: {error}");
    }
}

fn addr(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn keys(numbers: &[u8]) -> KeyRing {
    let key = |n: u8| crate::ClusterKey::new([n; 32]);
    let mut ring = KeyRing::new(key(numbers[0]));
    numbers[1..].iter().for_each(|n| ring.install(key(*n)).unwrap());
    ring
}

#[test]
fn with_credentials_a_node_may_listen_on_the_network() {
    let config = CacheConfig::new(1, addr("10.0.0.1:9001"))
        .with_cluster_keys(keys(&[1]))
        .with_requirepass("s3cret")
        .with_redis_addr(addr("10.0.0.1:6379"))
        .with_redis_cluster_addr(addr("10.0.0.1:7379"))
        .with_http_addr(addr("10.0.0.1:8080"));
    assert!(!format!("{config:?}").contains("s3cret"), "the password is not in the debug output");
    let node = config.resolve().unwrap();
    assert!(node.requirepass.unwrap().is(b"s3cret") && node.secret.is_some());
}

#[tokio::test(start_paused = true)]
async fn redis_and_http_need_the_password() {
    pace_clock();
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let any = addr("127.0.0.1:0");
    let config = CacheConfig::new(1, any).with_redis_addr(any).with_http_addr(any).with_requirepass("s3cret");
    let cache = DistributedCache::new(config).await.unwrap();
    let at = |name: &str| cache.inner.node.real().addresses().iter().find(|(key, _)| *key == name).unwrap().1;
    let say = async |to: SocketAddr, text: &str| {
        let mut stream = tokio::net::TcpStream::connect(to).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut answer = String::new();
        let read = stream.read_to_string(&mut answer);
        tokio::time::timeout(PATIENCE, read).await.expect("an end").unwrap();
        answer
    };
    let (redis, http) = (at("redis_addr"), at("http_addr"));
    assert!(say(redis, "PING\r\nQUIT\r\n").await.starts_with("-NOAUTH"));
    assert!(say(redis, "AUTH wrong\r\nQUIT\r\n").await.starts_with("-WRONGPASS"));
    assert!(say(redis, "AUTH s3cret\r\nPING\r\nQUIT\r\n").await.starts_with("+OK\r\n+PONG\r\n"));
    let get = |bearer: &str| format!("GET /v1/status HTTP/1.1\r\nHost: x\r\n{bearer}\r\n");
    assert!(say(http, &get("")).await.starts_with("HTTP/1.1 401"));
    assert!(say(http, &get("Authorization: Bearer s3cret\r\n")).await.starts_with("HTTP/1.1 200"));
    cache.shutdown().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn cluster_keys_can_change_while_a_node_runs() {
    pace_clock();
    let gossip = || MemberlistConfig { enabled: true, bind_addr: Some(addr("127.0.0.1:0")), ..Default::default() };
    let config = CacheConfig::new(1, addr("127.0.0.1:0")).with_cluster_keys(keys(&[1]));
    let config = config.with_cluster_discovery(discovery(1, addr("127.0.0.1:0"), gossip()));
    let first = DistributedCache::new(config).await.unwrap();
    first.wait_until_ready(PATIENCE).await.unwrap();
    for ring in [&[1, 2][..], &[2, 1], &[2]] {
        first.set_cluster_keys(keys(ring)).unwrap();
    }
    // This node has only the second key.
    let seed = first.memberlist_members().await[0].gossip_addr.unwrap();
    let config = CacheConfig::new(2, addr("127.0.0.1:0")).with_cluster_keys(keys(&[2])).with_join(true);
    let found = discovery(2, addr("127.0.0.1:0"), gossip().with_seeds(vec![seed.into()]));
    let second = DistributedCache::new(config.with_cluster_discovery(found)).await.unwrap();
    second.wait_until_ready(PATIENCE).await.unwrap();
    second.put("k", "v").await.unwrap();
    assert_eq!(first.get("k").await, Ok(Some("v".into())));

    let open = DistributedCache::new(CacheConfig::new(1, addr("127.0.0.1:0"))).await.unwrap();
    assert!(matches!(open.set_cluster_keys(keys(&[1])), Err(CacheError::Invalid(_))));
}

#[test]
fn outside_a_runtime_the_error_says_what_to_do() {
    let start = std::pin::pin!(DistributedCache::new(CacheConfig::new(1, addr("127.0.0.1:0"))));
    let polled = start.poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
    let std::task::Poll::Ready(Err(error)) = polled else { panic!("the node must not start") };
    assert_eq!(error, CacheError::Start(StartError::NoRuntime));
    assert!(error.to_string().contains("#[tokio::main]"), "{error}");
}

/// Without HTTP, the second process must detect the conflict by itself.
#[tokio::test(start_paused = true)]
async fn a_second_process_with_the_same_id_fails_and_the_first_one_continues() {
    pace_clock();
    let gossiping = |node_id, config: CacheConfig| {
        let tuning = GossipTuning { interval: Duration::from_millis(50), ..GossipTuning::default() };
        let memberlist = MemberlistConfig { enabled: true, tuning, ..MemberlistConfig::default() };
        let discovery = MemberlistDiscovery::new(node_id, config.raft_addr, &memberlist, &[]);
        config.with_cluster_discovery(discovery)
    };
    let nodes = three_nodes_with(gossiping).await;
    for node in &nodes {
        node.wait_until_ready(PATIENCE).await.unwrap();
    }
    let others: Vec<_> = [0, 2].map(|i: usize| nodes[i].memberlist_metadata()).map(|m| (m.node_id, m.raft_addr)).into();
    let rival = loop {
        let [addr] = free_addrs();
        let config = CacheConfig::new(2, addr).with_seed_nodes(others.clone()).with_stop_grace(Duration::ZERO);
        match DistributedCache::new(gossiping(2, config)).await {
            Ok(node) => break node,
            Err(CacheError::Start(StartError::Bind { .. })) => {}
            Err(error) => panic!("{error}"),
        }
    };
    let names_rival = |reason: &str| reason.contains("node id 2 is in use");
    let reported = async {
        loop {
            match rival.wait_until_ready(Duration::from_millis(20)).await {
                Err(CacheError::NotReady { reason }) if names_rival(&reason) => return,
                Err(CacheError::NotReady { .. }) => {}
                other => panic!("{other:?}: {:?}", rival.failure()),
            }
        }
    };
    tokio::time::timeout(PATIENCE, reported).await.expect("it reports why it is not ready");
    assert_eq!(rival.failure(), None, "it retries first");
    let failure = tokio::time::timeout(PATIENCE, rival.inner.node.real().failed()).await.expect("it ends");
    assert!(names_rival(&failure.reason) && failure.is_configuration, "{failure}");
    for node in &nodes {
        assert_eq!((node.failure(), node.inner.node.not_ready()), (None, None));
    }
    nodes[1].put("k", "v").await.unwrap();
    assert_eq!(nodes[0].get("k").await, Ok(Some("v".into())));
}

fn discovery(node_id: NodeId, raft_addr: SocketAddr, config: MemberlistConfig) -> MemberlistDiscovery {
    MemberlistDiscovery::new(node_id, raft_addr, &config, &[])
}

#[test]
fn the_discovery_configures_the_gossip_of_the_node() {
    let raft = addr("127.0.0.1:9001");
    let config = MemberlistConfig { enabled: true, ..MemberlistConfig::default() }
        .with_metadata("rack", "r1")
        .with_node_name("first")
        .with_tuning(GossipTuning { dead_ticks: 5, ..GossipTuning::default() });
    let seeds = vec![(2, addr("127.0.0.1:9002"))];
    let known = [(2, addr("127.0.0.1:9002")), (4, addr("127.0.0.1:9004"))];
    let node = CacheConfig::new(1, raft)
        .with_seed_nodes(seeds.clone())
        .with_metadata("zone", "a")
        .with_cluster_discovery(MemberlistDiscovery::new(1, raft, &config, &known))
        .resolve()
        .unwrap();
    assert_eq!(node.bind.gossip, Some(addr("127.0.0.1:8001")));
    assert_eq!(node.seeds, crema_gossip::SeedAddr::parse_all(["127.0.0.1:8002", "127.0.0.1:8004"]).unwrap());
    assert_eq!(
        node.initial_members,
        [crema_core::NodeId(1), crema_core::NodeId(2)],
        "node 4 is known, but not an initial member"
    );
    assert_eq!(node.static_peers.len(), 2);
    assert_eq!(node.gossip.tuning.dead_ticks, 5);
    let metadata: Vec<_> = node.metadata.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    assert_eq!(metadata, [("name", "first"), ("rack", "r1"), ("zone", "a")]);

    let off = MemberlistConfig::default();
    let node = CacheConfig::new(1, raft).with_seed_nodes(seeds.clone()).with_cluster_discovery(discovery(1, raft, off));
    let node = node.resolve().unwrap();
    assert_eq!((node.bind.gossip, node.seeds.len(), node.static_peers.len()), (None, 0, 1), "as without discovery");

    let joining = CacheConfig::new(4, raft).with_seed_nodes(seeds).with_join(true).resolve().unwrap();
    assert_eq!(joining.initial_members, [crema_core::NodeId(2)]);

    let everywhere = addr("0.0.0.0:9000");
    let nat = MemberlistConfig::new(addr("0.0.0.0:8000")).with_advertise_addr(addr("203.0.113.10:8000"));
    let node = CacheConfig::new(1, everywhere)
        .with_insecure(true)
        .with_seed_nodes(vec![(1, addr("203.0.113.10:9000")), (2, addr("203.0.113.11:9000"))])
        .with_cluster_discovery(discovery(1, everywhere, nat))
        .resolve()
        .unwrap();
    assert_eq!(
        (node.gossip.advertise, node.advertise_host.as_deref()),
        (Some(addr("203.0.113.10:8000")), Some("203.0.113.10"))
    );
    assert_eq!(node.seeds, crema_gossip::SeedAddr::parse_all(["203.0.113.11:8000"]).unwrap());
}

#[test]
fn invalid_discoveries_are_refused() {
    let raft = addr("127.0.0.1:9001");
    let enabled = || MemberlistConfig { enabled: true, ..MemberlistConfig::default() };
    let with = |config| CacheConfig::new(1, raft).with_cluster_discovery(discovery(1, raft, config));
    let slow = GossipTuning { interval: Duration::from_secs(60), ..GossipTuning::default() };
    let two = [(2, addr("127.0.0.1:9002")), (3, addr("127.0.0.1:9002"))];
    let shared = MemberlistDiscovery::new(1, raft, &enabled(), &two);
    let never =
        PeerManagementConfig { auto_add_peers: false, auto_add_voters: true, ..PeerManagementConfig::default() };
    let elsewhere = MemberlistDiscovery::new(1, raft, &enabled(), &[(2, addr("127.0.0.1:9003"))]);
    for (config, word) in [
        (CacheConfig::new(1, raft).with_cluster_discovery(discovery(2, raft, enabled())), "node 2"),
        (with(MemberlistConfig::new(addr("10.0.0.1:8001"))), "with_insecure"),
        (with(enabled().with_tuning(slow)), "interval"),
        (with(enabled().with_metadata("zone", "\n")), "zone"),
        (CacheConfig::new(1, raft).with_metadata("zöne", "a"), "zöne"),
        (with(enabled().with_metadata("zone", "a")).with_metadata("zone", "b"), "zone"),
        (with(enabled().with_seeds(vec![addr("[::1]:8001").into()])), "family"),
        (
            with(enabled()).with_seed_nodes(vec![(2, addr("127.0.0.1:9002"))]).with_cluster_discovery(elsewhere),
            "another address",
        ),
        (with(enabled()).with_cluster_discovery(shared), "of seed node 2 and of"),
        (
            CacheConfig::new(1, addr("0.0.0.0:9001"))
                .with_seed_nodes(vec![(2, addr("203.0.113.10:9001")), (1, addr("203.0.113.10:9001"))]),
            "of seed node 2 and of seed node 1",
        ),
        (with(enabled().with_peer_management(never)), "auto_add_voters needs auto_add_peers"),
        (with(MemberlistConfig::new(raft)), "gossip_addr and raft_addr are both"),
        (CacheConfig::new(1, raft).with_join(true), "to join"),
        (with(enabled()).with_join(true), "to join"),
    ] {
        let error = config.resolve().unwrap_err();
        assert!(matches!(&error, CacheError::Invalid(text) if text.contains(word)), "{word}: {error}");
    }
}

#[test]
fn the_last_setting_of_shards_counts() {
    let base = || CacheConfig::new(1, addr("127.0.0.1:9001"));
    let multiraft = |enabled, num_shards| MultiRaftCacheConfig { enabled, num_shards, ..Default::default() };
    for (config, shards) in [
        (base(), 16),
        (base().with_multiraft_config(multiraft(true, 4)), 4),
        (base().with_multiraft_config(multiraft(false, 4)), 1),
        (base().with_multiraft_config(multiraft(true, 4)).with_shards(8), 8),
    ] {
        let node = config.resolve().unwrap();
        assert_eq!((node.shards, node.replicas), (shards, 3));
    }
    assert!(base().with_multiraft_config(multiraft(true, 0)).resolve().is_err());
}

#[tokio::test(start_paused = true)]
async fn values_can_expire_be_incremented_and_be_compared() {
    pace_clock();
    let config = CacheConfig::new(1, addr("127.0.0.1:0"))
        .with_request_deadline(PATIENCE)
        .with_multiraft_config(MultiRaftCacheConfig { enabled: false, ..Default::default() });
    let cache = DistributedCache::new(config).await.unwrap();
    cache.wait_until_ready(PATIENCE).await.unwrap();

    cache.put_with_ttl("short", "v", Duration::from_nanos(1)).await.unwrap();
    let gone = async {
        while cache.get("short").await.unwrap().is_some() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(PATIENCE, gone).await.expect("it expires");
    cache.put_with_ttl("long", "v", Duration::from_secs(3600)).await.unwrap();
    assert_eq!(cache.get("long").await, Ok(Some("v".into())));
    for ttl in [Duration::ZERO, Duration::MAX, Duration::from_millis(u64::MAX)] {
        assert!(matches!(cache.put_with_ttl("k", "v", ttl).await, Err(CacheError::Invalid(_))), "{ttl:?}");
    }

    assert_eq!(cache.increment("n", 5).await, Ok(5));
    assert_eq!(cache.increment("n", -7).await, Ok(-2));
    assert_eq!(cache.get("n").await, Ok(Some("-2".into())));
    assert!(matches!(cache.increment("n", i64::MIN).await, Err(CacheError::Invalid(_))));
    assert!(matches!(cache.increment("long", 1).await, Err(CacheError::Invalid(_))));

    assert_eq!(cache.compare_and_set("c", Some(b"a"), "b").await, Ok(false));
    assert_eq!(cache.compare_and_set("c", None, "a").await, Ok(true));
    assert_eq!(cache.compare_and_set("c", None, "b").await, Ok(false));
    assert_eq!(cache.compare_and_set("c", Some(b"a"), "b").await, Ok(true));
    let held = cache.get("c").await.unwrap();
    assert_eq!(cache.compare_and_set("c", held.as_deref(), "c").await, Ok(true), "the value that was read is compared");
    let long = vec![0; limits::MAX_VALUE_BYTES + 1];
    assert!(matches!(cache.compare_and_set("c", None, &long).await, Err(CacheError::Invalid(_))));
    assert!(matches!(cache.compare_and_set("c", Some(&long), "v").await, Err(CacheError::Invalid(_))));
    let large = vec![7; 20 << 20];
    assert_eq!(cache.compare_and_set("large", None, &large).await, Ok(true));
    assert!(cache.get("large").await == Ok(Some(large.into())));
    let error = cache.put_with_ttl("k", "v", Duration::from_millis(u64::MAX)).await.unwrap_err();
    assert!(error.to_string().contains("use put"), "{error}");

    let mut racers = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let cache = cache.clone();
        racers.spawn(async move {
            for _ in 0..20 {
                loop {
                    let held = cache.get("race").await.unwrap();
                    let next =
                        held.as_deref().map_or(0, |v| std::str::from_utf8(v).unwrap().parse::<u32>().unwrap()) + 1;
                    if cache.compare_and_set("race", held.as_deref(), next.to_string()).await.unwrap() {
                        break;
                    }
                }
            }
        });
    }
    while let Some(end) = racers.join_next().await {
        end.unwrap();
    }
    assert_eq!(cache.get("race").await, Ok(Some("160".into())));

    assert!(!cache.memberlist_enabled() && cache.multiraft_coordinator().is_none());
    let mut events = cache.memberlist_events().await;
    assert_eq!(events.try_recv(), None);
    cache.shutdown().await.unwrap();
    assert_eq!(events.recv().await, None, "the events end when the node stops");
    assert_eq!(cache.memberlist_events().await.recv().await, None);
    assert_eq!(cache.increment("n", 1).await, Err(CacheError::Stopped));
}

#[tokio::test(start_paused = true)]
async fn without_gossip_members_come_from_the_placement_table() {
    pace_clock();
    let nodes = three_nodes().await;
    let members = nodes[0].memberlist_members().await;
    assert_eq!(members[0].node_id, 1, "a node knows itself first");
    for node in &nodes {
        node.wait_until_ready(PATIENCE).await.unwrap();
    }
    let all_healthy = async {
        while nodes[0].memberlist_healthy_members().await.len() < 3 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(PATIENCE, all_healthy).await.expect("all are connected");
    let members = nodes[0].memberlist_members().await;
    assert!(members.iter().all(|m| m.voter && m.connected && m.gossip_addr.is_none()), "{members:?}");

    let coordinator = nodes[0].multiraft_coordinator().expect("many shards");
    let tracker = coordinator.shard_leader_tracker();
    assert_eq!((coordinator.num_shards(), tracker.all_leaders().len()), (16, 16));
    for (shard, leader) in tracker.all_leaders() {
        assert_eq!(tracker.get_leader(shard), Some(leader));
    }
    assert_eq!((tracker.get_leader(16), tracker.get_leader(ShardId::MAX)), (None, None));
    let shard = coordinator.shard_of("k").expect("the table is known");
    assert!(shard < 16);
}

#[test]
fn futures_of_the_api_can_be_sent_to_other_threads() {
    fn assert_send<T: Send>(_: &T) {}
    fn all(cache: &DistributedCache, events: &mut EventReceiver) {
        assert_send(&cache.put("k", "v"));
        assert_send(&cache.put_with_ttl("k", "v", Duration::from_secs(1)));
        assert_send(&cache.increment("k", 1));
        assert_send(&cache.compare_and_set("k", None, "v"));
        assert_send(&cache.memberlist_members());
        assert_send(&cache.memberlist_healthy_members());
        assert_send(&cache.memberlist_events());
        assert_send(&events.recv());
        assert_send(&cache.multiraft_coordinator().map(|coordinator| coordinator.shard_leader_tracker()));
        assert_send(&cache.shutdown());
    }
    let _: fn(&DistributedCache, &mut EventReceiver) = all;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_api_objects_do_not_keep_a_dropped_node_running() {
    let raft = addr("127.0.0.1:0");
    let config = MemberlistConfig { enabled: true, ..MemberlistConfig::default() };
    let config = CacheConfig::new(1, raft).with_cluster_discovery(discovery(1, raft, config));
    let cache = DistributedCache::new(config).await.unwrap();
    assert!(cache.memberlist_enabled());
    let member = cache.memberlist_members().await.remove(0);
    let metadata = cache.memberlist_metadata();
    assert_eq!((metadata.node_id, metadata.raft_addr), (1, member.raft_addr));
    let gossip = member.gossip_addr.unwrap();
    let (mut events, coordinator) = (cache.memberlist_events().await, cache.multiraft_coordinator());
    let join = MemberlistEvent::NodeJoin { node_id: 1, raft_addr: member.raft_addr };
    assert_eq!(events.recv().await, Some(join));
    drop(cache);
    let ended = async {
        assert_eq!(events.recv().await, None);
        while std::net::TcpListener::bind(gossip).is_err() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(PATIENCE, ended).await.expect("gossip ends");
    drop(coordinator);
}

/// Retries until the address of the stopped node is free.
async fn start_again(config: CacheConfig) -> DistributedCache {
    let started = async {
        loop {
            match DistributedCache::new(config.clone()).await {
                Ok(node) => return node,
                Err(CacheError::Start(StartError::Bind { .. })) => tokio::time::sleep(Duration::from_millis(1)).await,
                Err(error) => panic!("{error}"),
            }
        }
    };
    tokio::time::timeout(PATIENCE, started).await.expect("the address becomes free")
}

/// Retries until the cluster has noticed the failure.
async fn remove_dropped(by: &DistributedCache, node: NodeId) {
    let removed = async {
        while let Err(error) = by.remove_peer(node).await {
            assert!(matches!(error, CacheError::NotApplied { .. }), "{error}");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(PATIENCE, removed).await.expect("it is removed");
}

/// The removed node is still registered when it returns, but does not answer yet.
#[tokio::test(start_paused = true)]
async fn a_node_that_returns_is_added_as_soon_as_it_answers() {
    pace_clock();
    let mut nodes = three_nodes().await;
    for node in &nodes {
        node.wait_until_ready(PATIENCE).await.unwrap();
    }
    let raft = nodes.pop().unwrap().memberlist_metadata().raft_addr;
    remove_dropped(&nodes[0], 3).await;
    let seeds: Vec<_> = (1..).zip(&nodes).map(|(id, node)| (id, node.memberlist_metadata().raft_addr)).collect();
    let refused = Arc::new(Notify::new());
    let adding = tokio::spawn({
        let (first, refused) = (nodes[0].clone(), refused.clone());
        async move {
            let mut add = Box::pin(first.add_peer(3));
            // The first poll starts the call, the answer causes the second, and the retry timer the third.
            let mut polled = 0;
            std::future::poll_fn(|context| {
                polled += 1;
                let poll = add.as_mut().poll(context);
                if polled == 3 || poll.is_ready() {
                    refused.notify_one();
                }
                poll
            })
            .await
        }
    });
    refused.notified().await;
    let config = CacheConfig::new(3, raft).with_seed_nodes(seeds).with_stop_grace(Duration::ZERO);
    let third = start_again(config).await;
    assert_eq!(adding.await.unwrap(), Ok(()));
    third.wait_until_ready(PATIENCE).await.unwrap();
    assert_eq!(nodes[0].voters(), [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn a_program_can_add_and_remove_voters_after_gossip_events() {
    pace_clock();
    let with_gossip = |id, config: CacheConfig| {
        let tuning = GossipTuning { interval: Duration::from_millis(50), ..GossipTuning::default() };
        let gossip = MemberlistConfig { enabled: true, tuning, ..MemberlistConfig::default() };
        let discovery = discovery(id, config.raft_addr, gossip);
        config.with_cluster_discovery(discovery)
    };
    let mut nodes = three_nodes_with(with_gossip).await;
    for node in &nodes {
        node.wait_until_ready(PATIENCE).await.unwrap();
    }
    let mut events = nodes[0].memberlist_events().await;
    let mut until = async |is: fn(&MemberlistEvent) -> bool| {
        let received = async { while !is(&events.recv().await.expect("the node runs")) {} };
        tokio::time::timeout(PATIENCE, received).await.expect("gossip reports the event");
    };
    let all: Vec<_> = (1..).zip(&nodes).map(|(id, node)| (id, node.memberlist_metadata().raft_addr)).collect();
    drop(nodes.pop());
    until(|event| matches!(event, MemberlistEvent::NodeFailed { node_id: 3 })).await;
    remove_dropped(&nodes[0], 3).await;
    // Gossip does not find the node, so `add_peer` does not wait for it.
    let error = nodes[0].add_peer(3).await.unwrap_err();
    assert!(matches!(&error, CacheError::NotApplied { reason } if reason.contains("does not answer")), "{error}");
    let config = CacheConfig::new(3, all[2].1).with_seed_nodes(all).with_stop_grace(Duration::ZERO);
    let third = start_again(with_gossip(3, config)).await;
    until(|event| matches!(event, MemberlistEvent::NodeJoin { node_id: 3, .. })).await;
    assert_eq!(nodes[0].add_peer(3).await, Ok(()));
    third.wait_until_ready(PATIENCE).await.unwrap();
    // `add_peer` does not wait for unknown nodes either.
    for (node, word) in [(0, "begin at 1"), (9, "never joined")] {
        for result in [nodes[0].add_peer(node).await, nodes[0].remove_peer(node).await] {
            assert!(matches!(&result, Err(CacheError::Invalid(text)) if text.contains(word)), "{result:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn add_peer_waits_for_a_discovered_node_that_is_suspect() {
    pace_clock();
    let start = async |id, seeds: Vec<crate::SeedAddr>| {
        let any = addr("127.0.0.1:0");
        let tuning = GossipTuning { interval: Duration::from_millis(50), ..GossipTuning::default() };
        // The first node connects to the second one only after `add_peer`.
        let peer_management = PeerManagementConfig { auto_add_peers: id > 1, ..PeerManagementConfig::default() };
        let gossip = MemberlistConfig { tuning, peer_management, ..MemberlistConfig::new(any).with_seeds(seeds) };
        DistributedCache::new(CacheConfig::new(id, any).with_join(id > 1).with_memberlist(gossip)).await.unwrap()
    };
    let first = start(1, Vec::new()).await;
    first.wait_until_ready(PATIENCE).await.unwrap();
    let seeds = vec![first.memberlist_members().await[0].gossip_addr.unwrap().into()];
    let second = start(2, seeds.clone()).await;
    let is = |state| first.inner.node.real().members().iter().any(|m| m.node_id == 2 && m.state == state);
    eventually("node 2 is discovered", || is("alive")).await;
    drop(second);
    eventually("node 2 is suspect", || is("suspect")).await;
    let (added, _second) = tokio::join!(first.add_peer(2), start(2, seeds));
    assert_eq!(added, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn writes_fail_with_memory_full_at_the_limit() {
    pace_clock();
    let config = CacheConfig::new(1, addr("127.0.0.1:0")).with_max_memory(16 << 20).with_eviction(None).with_shards(1);
    let cache = DistributedCache::new(config).await.unwrap();
    cache.wait_until_ready(PATIENCE).await.unwrap();
    let filled = async {
        for i in 0..512 {
            if let Err(error) = cache.put(format!("{i}"), vec![1; 1 << 20]).await {
                return (i, error);
            }
        }
        panic!("there is no limit")
    };
    let (at, error) = tokio::time::timeout(PATIENCE, filled).await.expect("writes end");
    assert_eq!(error, CacheError::MemoryFull);
    assert!(error.to_string().contains("delete keys"));
    for i in 0..at {
        assert_eq!(cache.delete(format!("{i}")).await, Ok(true));
    }
    cache.put("k", vec![1; 1 << 20]).await.unwrap();
}

#[test]
fn error_messages_say_what_to_do() {
    assert!(CacheError::OutcomeUnknown.to_string().contains("read before you retry"));
    assert!(CacheError::Stopped.to_string().contains("failure()"));
}

#[tokio::test(start_paused = true)]
async fn the_results_of_a_batch_are_true_whichever_position_reaches_a_limit() {
    pace_clock();
    let (mut nodes, _) = nodes_with::<1>(|_, config| config.with_max_memory(32 << 20).with_eviction(None)).await;
    let cache = nodes.remove(0);
    let half = vec![b'v'; 5 << 20];
    let stored = cache.put_many((0..6).map(|i| (format!("{{a}}large{i}"), &half))).await;
    let count = stored.iter().filter(|result| result.is_ok()).count();
    assert!((2..6).contains(&count), "{stored:?}");
    for (limit, value) in [("memory", half.clone()), ("size", vec![b'v'; 9 << 20])] {
        for position in 0..3 {
            let keys: Vec<_> = (0..3).map(|i| format!("{{a}}{limit}{position}{i}")).collect();
            let values = (0..3).map(|i| if i == position { &value[..] } else { b"small" });
            let results = cache.put_many(keys.iter().zip(values)).await;
            assert!(results[position].is_err());
            let exist = cache.get_many(&keys).await.into_iter().map(|value| value.unwrap().is_some());
            assert!(exist.eq(results.iter().map(Result::is_ok)), "{limit} at {position}: {results:?}");
        }
    }
    // Together, they exceed a reply.
    let values = cache.get_many((0..6).map(|i| format!("{{a}}large{i}"))).await;
    assert_eq!(values.into_iter().filter_map(Result::unwrap).count(), count);
    cache.shutdown().await.unwrap();
}
