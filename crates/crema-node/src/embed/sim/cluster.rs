//! The simulated nodes, and the task that lets their time pass.
//!
//! ```text
//!   DistributedCache -> CacheClient -> Inputs of the node --+
//!                           ^                               v
//!                           +-- outboxes, routing view -- step <- sleeps until the next event of the world
//!                                                           |
//!                                                           +---> World: nodes, network, disks
//! ```

use crate::clock::NodeClock;
use crate::driver::client::{Client, ClientInput, Outbox};
use crate::driver::{DriverHandle, Input, Inputs};
use crate::embed::NodeId;
use crate::embed::backend::Backend;
use crate::embed::cache::{DistributedCache, OwnNode};
use crate::embed::connections::Connections;
use crate::embed::leaders::Coordinator;
use crate::embed::node::EmbeddedNode;
use crate::embed::simulated_node::{Phase, SimulatedNode, raft_addr};
use crate::http::source::Facts;
use crate::operations::CacheClient;
use crate::resp::FrontConfig;
use crate::resp::commands::watch::end_watches;
use crate::resp::outage::close_subscribers;
use crate::resp::server::ProgramListener;
use crate::resp::shared::watches::NodeWatches;
use arc_swap::ArcSwap;
use crema_core::{MonoTime, NodeId as Id, WallTime};
use crema_gossip::events::EventHub;
use crema_shard::sim::{Options, Step, World};
use crema_shard::{ConnId, RoutingView, Token, VoterResult};
use crossbeam::channel::Receiver;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The default of [`crate::CacheConfig::with_request_deadline`].
const REQUEST_DEADLINE: Duration = Duration::from_secs(5);

/// A simulated cluster. Clones control the same one.
///
/// Nodes have the numbers from 1. The methods panic for other numbers. They take effect at once, and do not wait until
/// the other nodes have noticed it.
#[derive(Clone)]
pub struct Cluster {
    state: Arc<Mutex<State>>,
    /// Ends the sleep of [`Cluster::run`].
    wake: Arc<Notify>,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster").finish_non_exhaustive()
    }
}

struct State {
    world: World,
    began: Instant,
    /// The latest process of each node.
    processes: BTreeMap<Id, Process>,
    started: u64,
    conns: BTreeMap<ConnId, Conn>,
    /// Waiting callers, with their nodes.
    voter_changes: BTreeMap<u64, (Id, oneshot::Sender<VoterResult>)>,
    /// A node refuses a second recovery at once, so the next result is for its last caller.
    recoveries: Vec<(Id, oneshot::Sender<crema_shard::RecoverResult>)>,
}

struct Conn {
    node: Id,
    outbox: Arc<Outbox>,
}

struct Process {
    /// Empty after its end, so that clients see a stopped driver.
    inputs: Option<Receiver<Input>>,
    client: Client,
    view: Arc<ArcSwap<RoutingView>>,
    phase: watch::Sender<Phase>,
    events: Arc<EventHub>,
    cache_client: CacheClient,
    cache: DistributedCache,
    front: Arc<FrontConfig>,
    /// See [`Cluster::spawn`].
    tasks: JoinSet<()>,
}

impl Cluster {
    pub(super) fn start(options: Options) -> Cluster {
        let mut world = World::new(options);
        // Embedded nodes have no parent process that reports their end. Gossip would cross a partition.
        world.conditions.reports = false;
        world.conditions.gossip = None;
        // A job can run several times, and must ask the same questions each time.
        world.worker = |job, shards| job.run(&mut *crate::script::engine(0, None), shards);
        let state = State {
            world,
            began: Instant::now(),
            processes: BTreeMap::new(),
            started: 0,
            conns: BTreeMap::new(),
            voter_changes: BTreeMap::new(),
            recoveries: Vec::new(),
        };
        let cluster = Cluster { state: Arc::new(Mutex::new(state)), wake: Arc::default() };
        cluster.change(|state| state.world.ids().into_iter().for_each(|node| state.boot(node, &cluster.wake)));
        cluster
    }

    /// Lets the time of the cluster pass.
    pub(super) async fn run(self) {
        loop {
            let next = self.change(|state| state.world.next_event().map(|at| state.began + Duration::from_nanos(at)));
            let next = next.unwrap_or_else(|| Instant::now() + Duration::from_secs(1));
            tokio::select! {
                biased;
                () = self.wake.notified() => {}
                () = tokio::time::sleep_until(next) => {}
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // After a panic, the first message explains the failure better than another panic.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets the cluster reach the present time, and then changes it.
    fn change<R>(&self, change: impl FnOnce(&mut State) -> R) -> R {
        let (result, violations) = {
            let mut state = self.lock();
            state.advance();
            let result = change(&mut state);
            (result, std::mem::take(&mut state.world.violations))
        };
        assert!(violations.is_empty(), "this is an error in Crema, please report it with the seed: {violations:#?}");
        result
    }

    fn check(&self, node: NodeId) {
        let count = self.lock().processes.len() as u64;
        assert!((1..=count).contains(&node), "there is no node {node}: this simulation has the nodes 1 to {count}");
    }

    fn control<R>(&self, node: NodeId, change: impl FnOnce(&mut State, Id) -> R) -> R {
        self.check(node);
        let result = self.change(|state| change(state, Id(node)));
        self.wake.notify_one();
        result
    }

    /// The cache of a node, as the program of this node has it. After [`Cluster::restart`], ask for the new one.
    pub fn cache(&self, node: NodeId) -> DistributedCache {
        self.control(node, |state, id| state.processes[&id].cache.clone())
    }

    /// Runs a task of a node's program. It ends when the node is killed or restarted. A panic in the task fails the
    /// test.
    pub fn spawn(&self, node: NodeId, task: impl Future<Output = ()> + Send + 'static) {
        self.control(node, |state, id| {
            let process = state.processes.get_mut(&id).expect("the number was checked");
            if *process.phase.borrow() != Phase::Killed {
                process.tasks.spawn(task);
            }
        });
    }

    /// Drops all messages between the nodes of `a` and the nodes of `b`, in both directions, until [`Cluster::heal`].
    pub fn partition(&self, a: &[NodeId], b: &[NodeId]) {
        for from in a {
            for to in b {
                self.check(*to);
                self.control(*from, |state, from| state.world.cut(from, Id(*to)));
            }
        }
    }

    /// Ends all partitions. The nodes connect again within a second.
    pub fn heal(&self) {
        self.change(|state| state.world.heal_cuts());
        self.wake.notify_one();
    }

    /// Kills the process of a node, like `kill -9`. Operations of its cache fail, and its tasks end.
    pub fn kill(&self, node: NodeId) {
        self.control(node, |state, id| state.kill(id));
    }

    /// Starts a node again, and kills it first if it runs. Without [`Simulation::with_disks`], its data is gone, and it
    /// gets a copy from the others.
    ///
    /// [`Simulation::with_disks`]: super::Simulation::with_disks
    pub fn restart(&self, node: NodeId) {
        self.control(node, |state, id| {
            state.kill(id);
            state.world.start(id);
            state.boot(id, &self.wake);
        });
    }

    /// Stops a node's work until [`Cluster::resume`], like a computer that is too busy. Its clocks continue.
    ///
    /// Your own code continues, too: operations of the node's cache wait, and reads can succeed for a moment.
    pub fn pause(&self, node: NodeId) {
        self.control(node, |state, id| state.world.pause(id));
    }

    /// Ends a pause.
    pub fn resume(&self, node: NodeId) {
        self.control(node, |state, id| state.world.resume(id));
    }

    /// Sets the wall clock of a node forward.
    pub fn set_clock_forward(&self, node: NodeId, by: Duration) {
        self.control(node, |state, id| state.world.jump_wall(id, millis(by)));
    }

    /// Sets the wall clock of a node back.
    pub fn set_clock_back(&self, node: NodeId, by: Duration) {
        self.control(node, |state, id| state.world.jump_wall(id, -millis(by)));
    }

    /// How long a message travels between two nodes: a random time in this range. At first 0.1 ms to 1 ms.
    pub fn set_delay(&self, least: Duration, most: Duration) {
        assert!(least <= most, "the least delay is longer than the longest: {least:?} and {most:?}");
        self.change(|state| state.world.conditions.delay = (nanos(least), nanos(most)));
    }

    /// How many of 1000 messages between nodes are lost, at random. At first 0.
    pub fn set_loss(&self, permille: u32) {
        self.change(|state| state.world.conditions.lost = permille.into());
    }

    /// The node that leads the shard of `key`. `None` during an election.
    pub fn leader_of(&self, key: impl AsRef<[u8]>) -> Option<NodeId> {
        self.change(|state| {
            let slot = crema_core::slot_of(0, key.as_ref());
            let shard = state.processes.values().find_map(|process| process.view.load().shard_of(slot))?;
            state.world.leader(shard).map(|node| node.0)
        })
    }

    /// A hash of all events in the cluster. Two runs with equal hashes were the same, so a test can check that your
    /// program repeats its runs.
    pub fn trace_hash(&self) -> u64 {
        self.change(|state| state.world.trace.hash())
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

impl State {
    /// Connects a cache to the new process of a node.
    fn boot(&mut self, node: Id, wake: &Arc<Notify>) {
        self.started += 1;
        let world = &self.world;
        let (inputs, receiver) = Inputs::sharing(wake.clone());
        let view = world.host(node).map(|host| host.view()).unwrap_or_default();
        let view = Arc::new(ArcSwap::new(view));
        let offset = MonoTime(world.clock(node).mono.0 - world.now());
        let wall = WallTime(world.clock(node).wall.0.saturating_sub(world.now() / 1_000_000));
        let clock = NodeClock::Simulated { began: self.began, offset, wall };
        let client =
            Client::new(inputs.clone(), view.clone(), world.client_memory(node)).simulated(self.started << 32, clock);
        let (front, tasks) = front(node, &client, self.started);
        let listener = ProgramListener { client: client.clone(), front: front.clone(), runtime: Handle::current() };
        let connections = Connections::to_own_node(listener);
        let (phase, watched) = watch::channel(Phase::Running);
        let events = Arc::new(EventHub::default());
        let facts = Facts {
            cluster: "simulation".to_owned(),
            node,
            incarnation: world.incarnation(node).to_string(),
            replicas: world.options().replication,
            raft_addr: raft_addr(node).to_string(),
            gossip_addr: None,
            metadata: BTreeMap::new(),
        };
        let simulated = SimulatedNode {
            facts,
            nodes: world.ids().len() as u64,
            driver: DriverHandle::simulated(inputs, client.clone()),
            phase: watched,
            events: events.clone(),
            stopped: Arc::default(),
        };
        let cache_client = open(client.clone());
        let name = format!("{}.{}", node.0, self.started);
        let coordinator = Some(Arc::new(Coordinator::new(client.clone())));
        let own = OwnNode {
            node: EmbeddedNode::Simulated(Box::new(simulated)),
            client: cache_client.clone(),
            coordinator,
            acl_file: None,
        };
        let backend = Backend::new(connections, Some(own.client.clone()));
        let cache = DistributedCache::of(Some(own), backend, name);
        let inputs = Some(receiver);
        self.processes.insert(node, Process { inputs, client, view, phase, events, cache_client, cache, front, tasks });
    }

    /// Ends the node and the rest of its program.
    fn kill(&mut self, node: Id) {
        self.end(node, Phase::Killed);
        self.processes.get_mut(&node).expect("all nodes have a process").tasks.abort_all();
    }

    fn end(&mut self, node: Id, phase: Phase) {
        let process = self.processes.get_mut(&node).expect("all nodes have a process");
        if process.phase.borrow().has_ended() {
            return;
        }
        process.phase.send_replace(phase);
        process.inputs = None;
        process.cache_client.close();
        process.cache.backend().connections().close();
        process.front.clients().iter().for_each(|client| client.disconnect());
        process.events.close();
        self.conns.retain(|_, conn| conn.node != node);
        self.voter_changes.retain(|_, (asked, _)| *asked != node);
        self.recoveries.retain(|(asked, _)| *asked != node);
        self.world.kill(node);
    }

    /// Processes all events up to the present time.
    fn advance(&mut self) {
        let now = nanos(self.began.elapsed());
        while self.world.step(now) != Step::Reached {}
        for node in self.world.ids() {
            self.take_inputs(node);
        }
        self.publish();
    }

    fn take_inputs(&mut self, node: Id) {
        // Missing while the first nodes start.
        let Some(process) = self.processes.get_mut(&node) else { return };
        while let Some(ended) = process.tasks.try_join_next() {
            if let Err(error) = ended
                && error.is_panic()
            {
                std::panic::resume_unwind(error.into_panic());
            }
        }
        let closed = process.client.closed().take();
        for (conn, token, signal) in process.client.closed().take_signals() {
            self.world.signal(node, conn, token, signal);
        }
        for conn in closed {
            if self.conns.remove(&conn).is_some() {
                self.world.close(node, conn);
            }
        }
        let mut stops = false;
        for input in process.inputs.iter().flat_map(|inputs| inputs.try_iter()) {
            match input {
                Input::Client(ClientInput::Open(id, outbox)) if !outbox.is_closed() => {
                    self.world.open(node, id, outbox.account().clone());
                    self.conns.insert(id, Conn { node, outbox });
                }
                Input::Client(ClientInput::Requests(requests)) => {
                    for request in requests.into_iter().filter(|request| self.conns.contains_key(&request.conn)) {
                        // Such a request has no result.
                        let send = if request.token == Token(u64::MAX) { World::report } else { World::request };
                        send(&mut self.world, node, request);
                    }
                }
                Input::Voters(nodes, approved, reply) => {
                    let request = self.world.change_voters(node, &nodes, approved);
                    self.voter_changes.insert(request, (node, reply));
                }
                Input::Recover(what, reply) => {
                    self.world.recover(node, what.accept_data_loss, &what.stopped);
                    self.recoveries.push((node, reply));
                }
                Input::ShardsAtRisk(reply) => {
                    let host = self.world.host(node);
                    let _ = reply.send(host.map(|host| host.shards_at_risk()).unwrap_or_default());
                }
                Input::Reshape(change) => self.world.reshape(node, change),
                Input::ObjectionTo(change, reply) => {
                    _ = self.world.host(node).map(|host| reply.send(host.objection_to(change, self.world.clock(node))));
                }
                Input::Finalize(_) => self.world.finalize(node),
                Input::Drain => self.world.stop(node),
                Input::Stop => stops = true,
                // The embedding API sends no other inputs.
                _ => {}
            }
        }
        if stops {
            self.end(node, Phase::Stopped);
        }
    }

    /// Gives the routing views and the results of all events to the caches.
    fn publish(&mut self) {
        for (node, process) in &self.processes {
            // First, because a result may need the new view.
            if let Some(host) = self.world.host(*node) {
                let view = host.view();
                if !Arc::ptr_eq(&view, &process.view.load()) {
                    process.view.store(view.clone());
                    process.front.follow(&view);
                }
            }
        }
        for node in self.world.drained.drain(..) {
            self.processes[&node].phase.send_replace(Phase::Drained);
        }
        for (conn, deadline) in std::mem::take(&mut self.world.postponed) {
            self.conns.get(&conn).inspect(|conn| conn.outbox.postpone(deadline));
        }
        for finished in self.world.finished.drain(..) {
            if let Some(conn) = self.conns.get(&finished.conn) {
                conn.outbox.deliver([(finished.token, finished.result)]);
            }
        }
        for (_, delivery) in self.world.deliveries.drain(..) {
            if let Some(conn) = self.conns.get(&delivery.conn) {
                conn.outbox.deliver_messages([delivery]);
            }
        }
        for (node, result) in self.world.recoveries.drain(..) {
            if let Some(last) = self.recoveries.iter().rposition(|(asked, _)| *asked == node) {
                let _ = self.recoveries.remove(last).1.send(result);
            }
        }
        for (_, request, result) in self.world.voters.drain(..) {
            if let Some((_, reply)) = self.voter_changes.remove(&request) {
                let _ = reply.send(result);
            }
        }
    }
}

/// What the Redis commands of a node's program need, and its tasks.
fn front(node: Id, client: &Client, seed: u64) -> (Arc<FrontConfig>, JoinSet<()>) {
    let mut front = FrontConfig::new(node, "simulation");
    (front.started, front.client_memory) = (client.mono(), client.memory().clone());
    front.watches = Arc::new(NodeWatches::new(seed));
    let (front, mut tasks) = (Arc::new(front), JoinSet::new());
    tasks.spawn(client.clock().scope(end_watches(client.clone(), front.clone())));
    tasks.spawn(close_subscribers(client.clone(), front.clone()));
    (front, tasks)
}

/// Only a full queue could make this wait, and this one is empty.
fn open(client: Client) -> CacheClient {
    match pin!(CacheClient::open(client, REQUEST_DEADLINE)).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(Ok(client)) => client,
        other => unreachable!("the driver of a new node accepts connections: {other:?}"),
    }
}
