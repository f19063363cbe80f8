//! Shared by the tests of the Redis listeners.

use crate::clock;
use crate::driver::client::{Client, ClientInput, Outbox};
use crate::driver::{Input, Inputs, input_channel};
use crate::net::credentials::Secret;
use crate::resp::client::{ClientState, Context, Joins, Plan};
use crate::resp::plan::plan;
use crate::resp::shared::{ClientInfo, FrontConfig, ListenerKind};
use arc_swap::ArcSwap;
use bytes::BytesMut;
use crema_core::command::OwnedArgs;
use crema_core::{
    ClusterUuid, EntryBuilder, Epoch, Incarnation, LogClock, LogIndex, LogTime, MonoTime, NodeId, Now, Op, OpsRef,
    Outcome, ReadResult, ReplicaId, Reply, Run, Seq, SessionId, SessionTag, ShardId, ShardInit, SlotRange,
    StateMachine, Term, WallTime, encode_advance, encode_open_session,
};
use crema_shard::client::request::{Arrival, Dispatcher, Planned, Routed, Rule, Sequencer};
use crema_shard::pubsub::{At, PubSub};
use crema_shard::{
    ClientRequest, ClientResult, Completion, ConnId, Ledger, NodeAddrs, NodeRoute, RoutingView, ShardRequest,
    ShardRoute, Token,
};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

/// A view with a shard for each arc `(start, end)`. Node `i` of three leads shard `i - 1`, modulo three. Node 1 is this
/// one.
pub(crate) fn view_of(arcs: &[(u16, u16)]) -> RoutingView {
    let nodes = (1..=3u64).map(|n| {
        let addrs = NodeAddrs {
            raft: format!("10.0.0.{n}:{}", 9000 + n),
            redis: Some(format!("10.0.0.{n}:{}", 6378 + n)),
            redis_cluster: Some(format!("10.0.0.{n}:{}", 7378 + n)),
            http: None,
            zone: None,
            version: 0,
        };
        let route = NodeRoute {
            relay: None,
            incarnation: Incarnation(n.into()),
            fenced: Vec::new(),
            addrs,
            live: true,
            draining: false,
            approved: true,
        };
        (NodeId(n), route)
    });
    let shards = arcs.iter().enumerate().map(|(i, (start, end))| {
        let leader = NodeId(i as u64 % 3 + 1);
        ShardRoute {
            range: SlotRange { start: *start, end: *end },
            leader: Some(leader),
            term: Term(5),
            published: None,
            has_unknown_write: false,
            own_term: Term(5),
            replicas: (1..=3).map(|n| (NodeId(n), ReplicaId::new(1, n as u32), crema_shard::Standing::Voter)).collect(),
            down: None,
            disk_room: Default::default(),
            id: Default::default(),
        }
    });
    RoutingView {
        this: NodeId(1),
        uuid: Some(ClusterUuid(0x1234 << 112)),
        epoch: Epoch(7),
        nodes: BTreeMap::from_iter(nodes),
        meta_leader: Some(NodeId(1)),
        ..RoutingView::default()
    }
    .with_shards(shards.collect())
}

pub(crate) fn three_shards() -> RoutingView {
    view_of(&[(0, 5462), (5462, 10923), (10923, 16384)])
}

pub(crate) fn written(f: impl FnOnce(&mut BytesMut)) -> String {
    let mut out = BytesMut::new();
    f(&mut out);
    String::from_utf8(out.to_vec()).expect("text")
}

pub(crate) struct Planner {
    pub(crate) kind: ListenerKind,
    pub(crate) view: RoutingView,
    pub(crate) front: FrontConfig,
    pub(crate) state: ClientState,
    pub(crate) patient: bool,
    pub(crate) sequencer: Sequencer,
    pub(crate) clock: fn() -> MonoTime,
}

impl Planner {
    pub(crate) fn new(kind: ListenerKind, view: RoutingView) -> Planner {
        let front = FrontConfig::new(NodeId(1), "test");
        let (peer, local) = ("192.0.2.1:5000".parse().unwrap(), "192.0.2.9:6379".parse().unwrap());
        let info = Arc::new(ClientInfo::new(
            (1, crema_shard::ConnId(1)),
            peer,
            local,
            MonoTime(0),
            front.client_memory.open(),
        ));
        let state = ClientState::new(info, &front);
        let sequencer = Sequencer::new(crema_shard::ConnId(1), front.deadline);
        Planner { kind, view, front, state, patient: true, sequencer, clock: || MonoTime(0) }
    }

    /// On the standalone port, with [`three_shards`].
    pub(crate) fn proxy() -> Planner {
        Planner::new(ListenerKind::Proxy, three_shards())
    }

    pub(crate) fn with_password(mut self, password: &str) -> Planner {
        self.front.users.configure(Some(&Secret::new(password)), &Default::default());
        self.state = ClientState::new(self.state.info.clone(), &self.front);
        self
    }

    fn run(&mut self, args: &OwnedArgs) -> (Plan, String) {
        let now = Now { mono: MonoTime(1_000_000_000), wall: WallTime(1_700_000_000_000) };
        let context = Context {
            view: &self.view,
            kind: self.kind,
            front: &self.front,
            now,
            local: self.state.info.local,
            patient: self.patient,
            sequencer: &self.sequencer,
            joins: Joins::Nothing,
            is_followed: false,
            clock: self.clock,
        };
        let mut out = BytesMut::new();
        let (plan, _) = plan(&context, &mut self.state, args.args(), &mut out);
        (plan, String::from_utf8(out.to_vec()).expect("text"))
    }

    /// Makes this command the only open request of the connection.
    pub(crate) fn leave_open(&mut self, line: &str) {
        let (Plan::Send(Planned { request, .. }), _) = self.plan(line) else { panic!("{line} needs no request") };
        let (load, conn, began) = (request.load, crema_shard::ConnId(1), MonoTime(0));
        let request = ClientRequest { planned_in: self.view.epoch, ..request.of(conn, Token(0), 0, began) };
        self.sequencer = Sequencer::new(conn, self.front.deadline);
        self.sequencer.push(request, Arrival { load, rule: Rule::Shard, position: 0, began, may_delay: false });
    }

    pub(crate) fn plan(&mut self, line: &str) -> (Plan, String) {
        self.run(&OwnedArgs::new(line.split(' ').map(str::as_bytes)))
    }

    /// Expects an immediate reply.
    pub(crate) fn local(&mut self, line: &str) -> String {
        self.words(&Vec::from_iter(line.split(' ').map(str::as_bytes)))
    }

    /// Like [`Planner::local`], for words that may contain blanks.
    pub(crate) fn words(&mut self, words: &[&[u8]]) -> String {
        match self.run(&OwnedArgs::new(words.iter().copied())) {
            (Plan::Replied, reply) => reply,
            (plan, _) => panic!("{}: {plan:?}", words[0].escape_ascii()),
        }
    }

    pub(crate) fn planned(&mut self, line: &str) -> Planned {
        match self.plan(line) {
            (Plan::Send(planned), reply) if reply.is_empty() => planned,
            (plan, reply) => panic!("{line}: {plan:?} {reply}"),
        }
    }

    /// What the shards get first.
    pub(crate) fn parts(&mut self, line: &str) -> Vec<ShardRequest> {
        let to_shard =
            |routed| if let Routed::ToShard(part) = routed { part } else { panic!("{line} is for the nodes") };
        let mut dispatcher = Dispatcher::default();
        dispatcher.set_map(self.view.slots.clone(), self.view.epoch);
        dispatcher.submit(self.planned(line).request.of(ConnId(1), Token(1), 0, MonoTime(1)));
        std::iter::from_fn(|| dispatcher.next_request()).map(to_shard).collect()
    }

    /// Returns for each part its shard, whether it writes, and the number of operations.
    pub(crate) fn sent(&mut self, line: &str) -> Vec<(u32, bool, usize)> {
        let describe = |part: &ShardRequest| {
            let ops = OpsRef::parse(&part.ops).expect("encoded by us");
            assert_eq!(ops.is_write(), part.write);
            (shard_of(part).0, part.write, ops.len())
        };
        self.parts(line).iter().map(describe).collect()
    }
}

pub(crate) type Script = Box<dyn FnMut(&ShardRequest) -> Verdict + Send>;

pub(crate) enum Verdict {
    Execute,
    Answer(ClientResult),
    /// Wait for [`FakeDriver::release`].
    Keep,
}

struct FakeShard {
    machine: StateMachine,
    index: u64,
    session: SessionId,
    seq: u64,
}

impl FakeShard {
    fn new(range: SlotRange) -> FakeShard {
        let log_time = LogTime(clock::now().wall.0);
        let init = ShardInit { range, epoch: Epoch(7), secret: 1, log_time, applied: LogIndex(0) };
        let mut shard = FakeShard { machine: StateMachine::new(init), index: 0, session: SessionId(0), seq: 0 };
        let open = encode_open_session(log_time, Incarnation(1));
        shard.session = match shard.apply(&open).pop() {
            Some(Outcome::Reply(Reply::Int(session))) => SessionId(session as u64),
            other => panic!("{other:?}"),
        };
        shard
    }

    fn apply(&mut self, entry: &[u8]) -> Vec<Outcome> {
        self.index += 1;
        self.machine.apply(LogIndex(self.index), entry).expect("well-formed").outcomes
    }

    fn execute(&mut self, request: &ShardRequest) -> ClientResult {
        let stamp = LogTime(clock::now().wall.0);
        if !request.write {
            loop {
                match self.machine.read(&request.ops, stamp) {
                    ReadResult::Reply(reply) | ReadResult::Unchanged(reply) => return ClientResult::Reply(reply),
                    ReadResult::NeedsAdvance => drop(self.apply(&encode_advance(stamp))),
                    ReadResult::Long | ReadResult::NeedsLog => break,
                    ReadResult::Larger(bytes) => panic!("{bytes} bytes, though there is room for any reply"),
                }
            }
        }
        let tag = SessionTag { session: self.session, seq: Seq(self.seq + 1), low: Seq(self.seq) };
        let (mut entry, commands) = (EntryBuilder::new(stamp, 0), Run::numbers_of(&request.ops));
        entry.push(tag, &request.ops);
        self.seq += u64::from(commands);
        match self.apply(&entry.finish()).pop() {
            Some(Outcome::Reply(Reply::Run(mut replies))) if commands == 1 => {
                ClientResult::Reply(replies.next().unwrap())
            }
            Some(Outcome::Reply(reply)) if reply.commands() == commands => ClientResult::Reply(reply),
            other => panic!("{other:?}"),
        }
    }
}

struct Kept {
    dispatcher: Dispatcher,
    shards: Vec<FakeShard>,
    pubsub: PubSub,
    script: Script,
    requests: Vec<ShardRequest>,
    /// All requests: their shard or `None` for the nodes, and whether they write.
    seen: Vec<(Option<ShardId>, bool)>,
    outboxes: HashMap<ConnId, Arc<Outbox>>,
}

impl Kept {
    /// Takes these results, and executes the dispatcher's requests until it has none.
    fn run(&mut self, mut done: Vec<Completion>) {
        loop {
            self.dispatcher.take_results(&mut done, |_| None);
            self.dispatcher.tick(clock::mono());
            self.dispatcher.take_results(&mut done, |_| None);
            let request = match self.dispatcher.next_request() {
                None => break,
                Some(Routed::ToShard(request)) => request,
                Some(Routed::ToNodes(request)) => {
                    self.seen.push((None, request.write));
                    let (at, mut deliveries) = (At { now: clock::mono(), account: None }, Vec::new());
                    self.pubsub.submit(request, at, std::iter::empty(), &mut deliveries, &mut done);
                    deliveries
                        .into_iter()
                        .for_each(|delivery| _ = self.outboxes[&delivery.conn].deliver_messages([delivery]));
                    continue;
                }
            };
            self.seen.push((Some(shard_of(&request)), request.write));
            let result = match (self.script)(&request) {
                Verdict::Execute => self.shards[shard_of(&request).0 as usize].execute(&request),
                Verdict::Answer(result) => result,
                Verdict::Keep => {
                    self.requests.push(request);
                    continue;
                }
            };
            done.push(completion(&request, result));
        }
        self.dispatcher.take_done(&mut done);
        for of_conn in done.chunk_by(|a, b| a.conn == b.conn) {
            if let Some(outbox) = self.outboxes.get(&of_conn[0].conn) {
                outbox.deliver(of_conn.iter().map(|done| (done.token, done.result.clone())));
            }
        }
    }
}

/// A driver with replicas of all shards, which it always leads.
pub(crate) struct FakeDriver {
    pub(crate) client: Client,
    pub(crate) view: Arc<ArcSwap<RoutingView>>,
    inputs: Inputs,
    kept: Arc<Mutex<Kept>>,
    thread: Option<JoinHandle<()>>,
}

impl FakeDriver {
    pub(crate) fn new(view: RoutingView, script: Script) -> FakeDriver {
        Self::start(view, script, false)
    }

    /// Publishes its data under a lease without end.
    pub(crate) fn leased(view: RoutingView, script: Script) -> FakeDriver {
        Self::start(view, script, true)
    }

    fn start(mut view: RoutingView, script: Script, leased: bool) -> FakeDriver {
        let (sender, receiver) = input_channel();
        let memory = Ledger::new(u64::MAX);
        let arcs: Vec<SlotRange> = match view.shards.is_empty() {
            true => three_shards().shards.iter().map(|s| s.range).collect(),
            false => view.shards.iter().map(|s| s.range).collect(),
        };
        let mut dispatcher = Dispatcher::default();
        dispatcher.set_map(crema_shard::SlotMap::by_id(arcs.clone()), Epoch(1));
        let shards: Vec<FakeShard> = arcs.into_iter().map(FakeShard::new).collect();
        if leased {
            let now = clock::now();
            for (route, shard) in view.shards.iter_mut().zip(&shards) {
                let published = shard.machine.published().clone();
                published.set_clock(LogClock::new(LogTime(now.wall.0), now));
                published.cell().open(1, 1, u64::MAX);
                route.published = Some(published);
            }
        }
        let view = Arc::new(ArcSwap::from_pointee(view));
        let client = Client::new(sender.clone(), view.clone(), memory);
        let closed = client.closed().clone();
        let (pubsub, requests, seen, outboxes) = Default::default();
        let kept = Arc::new(Mutex::new(Kept { dispatcher, shards, pubsub, script, requests, seen, outboxes }));
        let shared = kept.clone();
        let thread = crate::testing::spawn_thread(move || {
            while let Ok(input) = receiver.recv() {
                let mut kept = shared.lock().unwrap();
                match input {
                    Input::Client(ClientInput::Open(conn, outbox)) => _ = kept.outboxes.insert(conn, outbox),
                    Input::Client(ClientInput::Closed) => {
                        for conn in closed.take() {
                            kept.dispatcher.connection_closed(conn);
                            kept.pubsub.connection_closed(conn, &mut Vec::new());
                            kept.outboxes.remove(&conn);
                        }
                    }
                    Input::Client(ClientInput::Requests(requests)) => {
                        requests.into_iter().for_each(|request| kept.dispatcher.submit(request));
                        kept.run(Vec::new());
                    }
                    Input::Stop => return,
                    other => panic!("{other:?}"),
                }
            }
        });
        FakeDriver { client, view, inputs: sender, kept, thread: Some(thread) }
    }

    pub(crate) fn obedient(view: RoutingView) -> FakeDriver {
        FakeDriver::new(view, Box::new(|_| Verdict::Execute))
    }

    pub(crate) fn kept(&self) -> usize {
        self.kept.lock().unwrap().requests.len()
    }

    pub(crate) fn kept_commands(&self) -> u32 {
        self.kept.lock().unwrap().requests.iter().map(|request| Run::numbers_of(&request.ops)).sum()
    }

    /// See [`Kept::seen`].
    pub(crate) fn seen(&self) -> Vec<(Option<ShardId>, bool)> {
        self.kept.lock().unwrap().seen.clone()
    }

    pub(crate) fn open_connections(&self) -> usize {
        self.kept.lock().unwrap().outboxes.len()
    }

    /// Answers in reverse order, so that replies are not in order by accident.
    pub(crate) fn release(&self, result: impl Fn(&ShardRequest) -> ClientResult) -> usize {
        let mut kept = self.kept.lock().unwrap();
        let requests = std::mem::take(&mut kept.requests);
        let released = requests.len();
        for request in requests.into_iter().rev() {
            kept.run(vec![completion(&request, result(&request))]);
        }
        released
    }

    /// Reports that the kept requests wait for a key.
    pub(crate) fn report_blocked(&self) {
        let kept = self.kept.lock().unwrap();
        kept.requests.iter().for_each(|request| kept.outboxes[&conn_of(request)].report_blocked(request.token));
    }

    pub(crate) fn stop(&mut self) {
        let _ = self.inputs.send(Input::Stop);
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the fake driver does not panic");
        }
    }
}

impl Drop for FakeDriver {
    fn drop(&mut self) {
        let _ = self.inputs.send(Input::Stop);
    }
}

fn conn_of(request: &ShardRequest) -> ConnId {
    request.requester.client().expect("the dispatcher has only clients")
}

fn completion(request: &ShardRequest, result: ClientResult) -> Completion {
    Completion { conn: conn_of(request), token: request.token, result, reservation: None }
}

/// The shard that gets it.
pub(crate) fn shard_of(request: &ShardRequest) -> ShardId {
    request.to.shard().unwrap_or_default()
}

pub(crate) fn key_of(request: &ShardRequest) -> String {
    let op = match OpsRef::parse(&request.ops).expect("encoded by us").iter().next() {
        Some(Op::Run(run)) => run.commands().next().and_then(|(op, _)| op),
        op => op,
    };
    op.and_then(|op| op.key()).map(|k| String::from_utf8_lossy(k.bytes).into_owned()).unwrap_or_default()
}
