use super::*;
use crate::driver::client::Stopped;
use crate::peers::{PeerOptions, Peers, Reach};
use crate::testing::{PATIENCE, pace_clock};
use bytes::Bytes;
use crema_core::operation::string::{Get, Set};
use crema_core::{CodecError, Epoch, KeyRef, Op, Process, Reply, ShardLeaderInfo, Term, encode_ops};
use crema_shard::{ClientRequest, HostConfig, LedShard, NodeAddrs, NodeRoute, PersistBatch, Timing};
use std::collections::VecDeque;
use std::sync::MutexGuard;
use tokio::time::timeout;

const PROCESS: Process = Process { incarnation: Incarnation(70), boot: 0 };

/// Records its inputs and returns prepared effects.
#[derive(Default)]
struct Script {
    calls: Vec<String>,
    /// One item per poll.
    polls: VecDeque<Effects>,
    /// For a poll after the next call with this name.
    after: Vec<(&'static str, Effects)>,
    tick_every: Option<Duration>,
    next_tick: MonoTime,
    always_busy: bool,
    panic_at: Option<&'static str>,
    /// The next call with this name blocks until the sender is dropped.
    hold_at: Option<(&'static str, std::sync::mpsc::Receiver<()>)>,
    /// Inputs that are newer than the clock passed with them.
    stale_clocks: usize,
    /// The host sends each hint while it processes the previous one.
    hints_left: usize,
    inputs: Option<Inputs>,
}

#[derive(Clone, Default)]
struct Fake(Arc<Mutex<Script>>);

impl Fake {
    fn lock(&self) -> MutexGuard<'_, Script> {
        self.0.lock().unwrap_or_else(|e| e.into_inner())
    }
    fn call(&self, name: &'static str, detail: String) {
        let mut s = self.lock();
        s.calls.push(if detail.is_empty() { name.to_owned() } else { format!("{name} {detail}") });
        if let Some(at) = s.after.iter().position(|(n, _)| *n == name) {
            let (_, effects) = s.after.remove(at);
            s.polls.push_back(effects);
        }
        assert!(s.panic_at != Some(name), "scripted");
        let hold = s.hold_at.take_if(|(n, _)| *n == name);
        drop(s);
        if let Some((_, hold)) = hold {
            let _ = hold.recv();
        }
    }
    fn calls(&self) -> Vec<String> {
        self.lock().calls.iter().filter(|c| *c != "poll").cloned().collect()
    }
}

impl HostInterface for Fake {
    fn connection_opened(&mut self, conn: ConnId, account: Arc<Account>) {
        account.set_held(conn.0);
    }
    fn handle(&mut self, now: Now, input: HostInput) {
        match input {
            HostInput::Request(r) => {
                let completed = effects(|e| e.completions.push(done(r.conn.0, r.token.0)));
                self.lock().polls.push_back(completed);
                self.call("submit", format!("{} {}", r.conn.0, r.token.0));
            }
            HostInput::ConnectionClosed(conn) => self.call("closed", conn.0.to_string()),
            HostInput::TaskDone(id) => self.call("task", format!("{id:?}")),
            HostInput::Wait(conn, ..) => self.call("wait", conn.0.to_string()),
            HostInput::PeerUp { peer, process } => self.call("up", format!("{peer} {}", process.incarnation.0)),
            HostInput::PeerDown { peer } => self.call("down", peer.to_string()),
            HostInput::ProcessEnded { peer, .. } => self.call("ended", peer.to_string()),
            HostInput::Frame { peer, process, channel, frame } => {
                self.call("frame", String::from_utf8_lossy(&frame).into_owned());
                if frame == b"bad"[..] {
                    let error = CodecError::Malformed;
                    let refused = BadFrame { peer, incarnation: process.incarnation, channel, frame, error };
                    self.lock().polls.push_back(effects(|e| e.bad_frames.push(refused)));
                }
            }
            HostInput::SendDropped { peer, channel } => self.call("dropped", format!("{peer} {channel:?}")),
            HostInput::LeaderHint(hint) => {
                // Their term is the time of sending.
                let mut s = self.lock();
                s.stale_clocks += usize::from(now.mono.0 < hint.term.0);
                if s.hints_left > 0 {
                    s.hints_left -= 1;
                    s.inputs.as_ref().unwrap().send(stamped_hint()).unwrap();
                }
            }
            HostInput::NodeGone(node) => self.call("gone", node.to_string()),
            HostInput::JobAsks(..) => self.call("asks", String::new()),
            HostInput::JobWorks(_) | HostInput::JobHasWorked(..) => self.call("works", String::new()),
            HostInput::ClientLeft => self.call("left", String::new()),
            HostInput::DiskSpace(_) | HostInput::CheckpointDropped { .. } => self.call("disk", String::new()),
            HostInput::MemoryShare(share) => self.call("share", share.to_string()),
            HostInput::Tick { .. } => {
                self.call("tick", String::new());
                let mut s = self.lock();
                s.next_tick = s.tick_every.map_or(MonoTime(u64::MAX), |t| now.mono.after(t));
            }
            HostInput::Persisted(number) => self.call("persisted", number.to_string()),
            HostInput::CheckpointWritten { file, seq, .. } => self.call("state", format!("{file} {seq}")),
            HostInput::Recover(request) => self.call("recover", format!("{request:?}")),
            HostInput::ChangeVoters(request) => self.call("change_voters", format!("{request:?}")),
            HostInput::Backup(number, request) => self.call("backup", format!("{number} {request:?}")),
            HostInput::HurryDrain => self.call("hurry", String::new()),
            HostInput::Drain => self.call("drain", String::new()),
            HostInput::Reshape(change) => self.call("reshape", format!("{change:?}")),
            HostInput::Finalize(version) => self.call("finalize", version.to_string()),
            HostInput::JobDone(..)
            | HostInput::Feed(..)
            | HostInput::NodeReport(_)
            | HostInput::Measured(_)
            | HostInput::TraceOneIn(_)
            | HostInput::TransferLeader { .. } => {
                unreachable!("only the simulator uses this input")
            }
        }
    }
    fn objection_to(&self, _: Change, _: Now) -> Option<Objection> {
        None
    }
    fn shards_at_risk(&self) -> Vec<ShardId> {
        vec![ShardId(7)]
    }
    fn tick_input(&self) -> HostInput {
        HostInput::Tick { leases_used: Vec::new(), keys_used: Vec::new() }
    }
    fn next_tick(&self) -> MonoTime {
        self.lock().next_tick
    }
    fn poll(&mut self, _: Now, effects: &mut Effects) {
        assert!(effects.is_empty(), "the loop did not perform the effects of an earlier poll");
        self.call("poll", String::new());
        let mut s = self.lock();
        if let Some(next) = s.polls.pop_front() {
            *effects = next;
        }
        if s.always_busy {
            effects.completions.push(done(0, 0));
        }
    }
    fn status(&self) -> HostStatus {
        HostStatus { epoch: Epoch(5), ..HostStatus::default() }
    }
}

#[derive(Clone, Default)]
struct FakePeers(Arc<Mutex<Vec<String>>>);

impl PeerControl for FakePeers {
    fn close(&self) {}
    fn set_fenced(&self, node: NodeId, incarnations: &[Incarnation]) {
        self.0.lock().unwrap().push(format!("fence {node} {}", incarnations.len()));
    }
    fn distrust(&self, peer: NodeId, incarnation: Incarnation, channel: Channel) {
        self.0.lock().unwrap().push(format!("distrust {peer} {} {channel:?}", incarnation.0));
    }
}

fn done(conn: u64, token: u64) -> Completion {
    Completion { conn: ConnId(conn), token: Token(token), result: ClientResult::Reply(Reply::Ok), reservation: None }
}

fn stamped_hint() -> Input {
    let stamp = Term(clock::mono().0);
    Input::LeaderHints(vec![ShardLeaderInfo { shard: ShardId(0), leader: NodeId(1), term: stamp }])
}

fn request(conn: u64, token: u64) -> ClientRequest {
    ClientRequest {
        conn: ConnId(conn),
        token: Token(token),
        target: crema_shard::Target::Keys,
        write: true,
        level: crema_shard::ReadLevel::Linearizable,
        ops: Bytes::new(),
        room: 1024,
        deadline: MonoTime(u64::MAX),
        planned_in: crema_shard::ANY_EPOCH,
        permitted_in: crema_shard::ANY_EPOCH,
        is_ordered: false,
        follows: None,
    }
}

struct Rig {
    fake: Fake,
    peers: FakePeers,
    handle: DriverHandle,
    outputs: DriverOutputs,
}

impl Rig {
    /// On the paced clock, all `inputs` are processed in one round.
    fn start(script: Script, inputs: Vec<Input>) -> Rig {
        Rig::start_hooked(script, inputs, None)
    }

    fn start_hooked(mut script: Script, inputs: Vec<Input>, hook: Option<ViewHook>) -> Rig {
        if script.tick_every.is_none() {
            script.next_tick = MonoTime(u64::MAX);
        }
        let (fake, peers) = (Fake(Arc::new(Mutex::new(script))), FakePeers::default());
        let channel = input_channel();
        for input in inputs {
            channel.0.send(input).unwrap();
        }
        let started = Driver::start_with(
            CoreThread::start().unwrap(),
            fake.clone(),
            Arc::default(),
            Box::new(peers.clone()),
            channel,
            None,
            hook,
            (memory(), engine(), 0),
        );
        let (handle, outputs) = started.unwrap();
        Rig { fake, peers, handle, outputs }
    }

    /// Waits until the effects of all earlier inputs are performed.
    async fn settle(&self) {
        let rounds = || self.handle.stats().rounds.load(Ordering::Relaxed);
        let all = async {
            assert_eq!(self.handle.status().await.unwrap().epoch, Epoch(5));
            let before = rounds();
            // Each request makes sure that a round runs.
            while rounds() == before {
                self.handle.status().await.unwrap();
            }
        };
        timeout(PATIENCE, all).await.expect("a round in time");
    }
}

fn memory() -> Arc<Ledger> {
    Ledger::new(1 << 30)
}

fn engine() -> NewEngine {
    Arc::new(|| crate::script::engine(1, None))
}

fn batch(number: u64) -> PersistBatch {
    PersistBatch { number, writes: Vec::new() }
}

fn effects(change: impl FnOnce(&mut Effects)) -> Effects {
    let mut effects = Effects::default();
    change(&mut effects);
    effects
}

fn send(to: u64, channel: Channel, body: &'static str) -> crema_shard::Send {
    crema_shard::Send { to: NodeId(to), channel, frame: Bytes::from_static(body.as_bytes()) }
}

fn up(peer: u64, options: &PeerOptions) -> (Input, PeerLink) {
    let link = PeerLink::detached(NodeId(peer), PROCESS.incarnation, options);
    let event = PeerEvent::Up { peer: NodeId(peer), process: PROCESS, link: link.clone() };
    (Input::Peers(vec![event].into()), link)
}

#[tokio::test(start_paused = true)]
async fn a_round_wakes_each_connection_once_and_keeps_results_in_order() {
    pace_clock();
    let outboxes = [(); 2].map(|()| Arc::new(Outbox::new(memory().open())));
    let open = |i: usize| Input::Client(ClientInput::Open(ConnId(i as u64), outboxes[i].clone()));
    let requests = (0..60).map(|t| request(t % 2, t)).collect();
    // Connection 9 was never opened.
    let stray = Input::Client(ClientInput::Requests(vec![request(9, 1)]));
    let mut rig =
        Rig::start(Script::default(), vec![open(0), open(1), Input::Client(ClientInput::Requests(requests)), stray]);
    for (i, outbox) in outboxes.iter().enumerate() {
        timeout(PATIENCE, outbox.ready()).await.unwrap();
        let mut got = Vec::new();
        assert!(outbox.take(&mut got, &mut Vec::new()));
        // Each result came from a separate poll.
        let tokens: Vec<u64> = got.iter().map(|(t, _)| t.0).collect();
        assert_eq!(tokens, (0..30).map(|t| 2 * t + i as u64).collect::<Vec<_>>());
    }
    assert_eq!(rig.handle.stats().orphans.load(Ordering::Relaxed), 1);
    assert!(!rig.fake.calls().iter().any(|c| c.starts_with("submit 9")));
    rig.fake.lock().after.push(("closed", effects(|e| e.completions.push(done(1, 99)))));
    for _ in 0..2 {
        rig.handle.client().closed().add(ConnId(1));
        rig.handle.send(Input::Client(ClientInput::Closed)).await.unwrap();
    }
    rig.settle().await;
    assert!(!outboxes[1].take(&mut Vec::new(), &mut Vec::new()));
    assert_eq!(rig.fake.calls().iter().filter(|c| *c == "closed 1").count(), 1);
    assert_eq!(rig.handle.stats().orphans.load(Ordering::Relaxed), 2);
    assert_eq!(rig.handle.stats().connections.load(Ordering::Relaxed), 1);
    rig.handle.stop().await;
    assert!(!rig.handle.is_running());
    assert_eq!(rig.outputs.events.recv().await, None);
    assert_eq!(rig.outputs.led.recv().await.map(|l| l.len()), None);
}

#[tokio::test(start_paused = true)]
async fn batches_are_persisted_in_order_and_their_effects_follow_in_the_same_round() {
    pace_clock();
    let (up, link) = up(2, &PeerOptions::default());
    let mut script = Script::default();
    script.polls.push_back(effects(|e| {
        e.persist.extend([batch(1), batch(2)]);
    }));
    script.after.push(("up", Effects::default()));
    script.after.push(("gone", effects(|e| e.persist.push(batch(3)))));
    let rig = Rig::start(script, vec![up]);
    rig.settle().await;
    assert_eq!(rig.fake.calls(), ["persisted 1", "persisted 2", "up 2 70"]);
    rig.fake.lock().after.push((
        "persisted",
        effects(|e| {
            e.sends.extend([
                send(2, Channel::Urgent, "a"),
                send(2, Channel::Urgent, "b"),
                send(2, Channel::Data, "c"),
                send(2, Channel::Snapshot, "d"),
            ]);
        }),
    ));
    rig.handle.send(Input::NodeGone(NodeId(4))).await.unwrap();
    rig.settle().await;
    assert!(Channel::ALL.into_iter().all(|channel| link.flushed(channel)));
    assert_eq!(link.take_queued(Channel::Urgent), [&b"a"[..], b"b"]);
    assert_eq!(link.take_queued(Channel::Data), [&b"c"[..]]);
    assert_eq!(link.take_queued(Channel::Snapshot), [&b"d"[..]]);
    assert_eq!(rig.fake.calls()[3..], ["gone 4", "persisted 3"]);
}

#[tokio::test(start_paused = true)]
async fn dropped_frames_are_reported_once_and_no_later_frame_is_sent() {
    pace_clock();
    let tight = PeerOptions { queue_frames: 2, ..PeerOptions::default() };
    let (up, link) = up(2, &tight);
    let rig = Rig::start(Script::default(), vec![up]);
    let burst = effects(|e| {
        e.sends.extend(["a", "b", "c", "d"].map(|b| send(2, Channel::Data, b)));
        e.sends.push(send(2, Channel::Urgent, "heartbeat"));
        // There is no link to node 3.
        e.sends.push(send(3, Channel::Urgent, "lost"));
    });
    rig.fake.lock().after.push(("gone", burst));
    rig.handle.send(Input::NodeGone(NodeId(4))).await.unwrap();
    rig.settle().await;
    assert_eq!(link.take_queued(Channel::Data), [&b"a"[..], b"b"]);
    assert_eq!(link.take_queued(Channel::Urgent), [&b"heartbeat"[..]]);
    let calls = rig.fake.calls();
    assert_eq!(calls.iter().filter(|c| *c == "dropped 2 Data").count(), 1, "{calls:?}");
    assert_eq!(calls.iter().filter(|c| *c == "dropped 3 Urgent").count(), 1, "{calls:?}");
    assert!(!calls.contains(&"dropped 2 Urgent".to_owned()));
    assert_eq!(rig.handle.stats().send_drops.load(Ordering::Relaxed), 3);
    // The host still sends after `Down`.
    rig.handle.send(Input::Peers(vec![PeerEvent::Down { peer: NodeId(2) }].into())).await.unwrap();
    rig.fake.lock().after.push(("drain", effects(|e| e.sends.push(send(2, Channel::Urgent, "late")))));
    rig.handle.drain().await.unwrap();
    rig.settle().await;
    assert!(link.take_queued(Channel::Urgent).is_empty());
    assert_eq!(rig.fake.calls().last().map(String::as_str), Some("dropped 2 Urgent"));
}

#[test]
fn after_a_dropped_frame_the_rest_of_the_round_is_dropped_too() {
    let tight = PeerOptions { queue_frames: 2, ..PeerOptions::default() };
    let (_, link) = up(2, &tight);
    let (events, _receiver) = mpsc::channel(1);
    let mut looper =
        Loop::new(Fake::default(), Box::new(FakePeers::default()), input_channel(), events, engine(), memory())
            .unwrap();
    looper.peer_connections.insert(NodeId(2), PeerConnection { link: link.clone(), unflushed: Default::default() });
    for body in ["a", "b", "c"] {
        looper.send(send(2, Channel::Data, body));
    }
    assert_eq!(link.take_queued(Channel::Data), [&b"a"[..], b"b"]);
    // The queue has room again, but the host does not know yet that "c" was dropped.
    looper.send(send(2, Channel::Data, "d"));
    looper.send(send(2, Channel::Urgent, "heartbeat"));
    assert!(link.take_queued(Channel::Data).is_empty());
    looper.flush();
    assert_eq!(looper.host.calls(), ["dropped 2 Data"]);
    looper.send(send(2, Channel::Data, "c again"));
    assert_eq!(link.take_queued(Channel::Data), [&b"c again"[..]]);
    assert_eq!(link.take_queued(Channel::Urgent), [&b"heartbeat"[..]]);
}

#[tokio::test]
async fn the_clock_is_read_after_the_input_is_taken() {
    let rig = Rig::start(Script { hints_left: 10_000, ..Script::default() }, Vec::new());
    rig.fake.lock().inputs = Some(rig.handle.inputs().clone());
    rig.handle.send(stamped_hint()).await.unwrap();
    let all = async {
        while rig.fake.lock().hints_left > 0 {
            rig.settle().await;
        }
    };
    timeout(PATIENCE, all).await.expect("all hints in time");
    rig.settle().await;
    assert_eq!(rig.fake.lock().stale_clocks, 0);
    let stats = rig.handle.stats();
    let (rounds, inputs) = (stats.rounds.load(Ordering::Relaxed), stats.inputs.load(Ordering::Relaxed));
    assert!(inputs > 10_000 && rounds < inputs, "{rounds} rounds for {inputs} inputs");
    // Drop this sender, else the channel stays open.
    rig.fake.lock().inputs = None;
}

#[tokio::test(start_paused = true)]
async fn ticks_are_on_time_and_an_idle_driver_sleeps() {
    pace_clock();
    let tick = Duration::from_millis(5);
    let rig = Rig::start(Script { tick_every: Some(tick), ..Script::default() }, Vec::new());
    tokio::time::sleep(tick * 19 + tick / 2).await;
    let ticks = rig.fake.lock().calls.iter().filter(|c| *c == "tick").count() as u64;
    let rounds = rig.handle.stats().rounds.load(Ordering::Relaxed);
    assert_eq!(ticks, 20, "the first one is at the start");
    assert!(rounds <= 2 * ticks + 4, "{rounds} rounds for {ticks} ticks");
}

#[tokio::test]
async fn inputs_are_processed_although_the_host_always_has_effects() {
    let rig = Rig::start(Script { always_busy: true, ..Script::default() }, Vec::new());
    rig.settle().await;
    assert!(rig.handle.stats().long_polls.load(Ordering::Relaxed) > 0);
    timeout(PATIENCE, rig.handle.stop()).await.expect("it stops");
}

#[tokio::test]
async fn a_panic_is_reported_and_closes_the_input_channel() {
    let mut rig = Rig::start(Script { panic_at: Some("drain"), ..Script::default() }, Vec::new());
    let client = rig.handle.client();
    assert!(client.open().await.is_ok());
    rig.handle.drain().await.unwrap();
    assert_eq!(timeout(PATIENCE, rig.outputs.events.recv()).await.unwrap(), Some(NodeEvent::DriverDied));
    // The channel closes before the event is sent.
    assert_eq!(client.open().await.err(), Some(Stopped));
    assert_eq!(rig.handle.status().await.err(), Some(Stopped));
    assert!(timeout(PATIENCE, rig.outputs.led.recv()).await.unwrap().is_none());
    rig.handle.stop().await;
    assert!(!rig.handle.is_running());
}

#[tokio::test]
async fn stop_ends_the_thread_and_wakes_waiting_connections() {
    let mut rig = Rig::start(Script::default(), Vec::new());
    let conn = rig.handle.client().open().await.unwrap();
    timeout(PATIENCE, rig.handle.stop()).await.expect("it stops");
    timeout(PATIENCE, conn.outbox().ready()).await.expect("a wake-up without results");
    assert!(!conn.outbox().take(&mut Vec::new(), &mut Vec::new()));
    assert_eq!(rig.handle.shards_at_risk().await.err(), Some(Stopped));
    assert_eq!(rig.outputs.events.recv().await, None);
    rig.handle.stop().await;
}

#[tokio::test]
async fn a_closed_connection_is_dropped_before_its_queued_requests() {
    let rig = Rig::start(Script::default(), Vec::new());
    let client = rig.handle.client();
    let [ends, stays] = [client.open().await.unwrap(), client.open().await.unwrap()];
    let id = ends.id().0;
    rig.settle().await;
    assert_eq!(client.memory().used(), id + stays.id().0, "the host has the accounts of both connections");
    // Fill the queue of the blocked driver.
    let (blocker, hold) = std::sync::mpsc::channel();
    rig.fake.lock().hold_at = Some(("gone", hold));
    rig.handle.send(Input::NodeGone(NodeId(4))).await.unwrap();
    // This connection ends before the driver processes its `Open`.
    drop(client.open().await.unwrap());
    let ask = |token| Input::Client(ClientInput::Requests(vec![request(id, token)]));
    let queued = (0..).take_while(|token| rig.handle.inputs().try_send(ask(*token)).is_ok()).count();
    drop(ends);
    drop(blocker);
    rig.settle().await;
    let calls = rig.fake.calls();
    let submitted = calls.iter().filter(|c| c.starts_with("submit")).count();
    assert!(
        queued > 2 * ROUND_INPUTS && submitted <= ROUND_INPUTS,
        "{submitted} of {queued} requests reached the host"
    );
    assert_eq!(calls.iter().filter(|c| c.starts_with("closed")).count(), 1);
    assert_eq!(rig.handle.stats().connections.load(Ordering::Relaxed), 1);
    assert_eq!(client.memory().used(), stays.id().0);
}

#[tokio::test]
async fn reserved_memory_is_released_when_the_connection_drops_the_grant() {
    let rig = Rig::start(Script::default(), Vec::new());
    let client = rig.handle.client();
    let conn = client.open().await.unwrap();
    rig.settle().await;
    conn.outbox().account().set_held(0);
    let reservation = conn.outbox().account().reserve(1 << 20);
    let done = Completion { reservation, ..done(conn.id().0, 1) };
    rig.fake.lock().after.push(("gone", effects(|e| e.completions.push(done))));
    rig.handle.send(Input::NodeGone(NodeId(4))).await.unwrap();
    timeout(PATIENCE, conn.outbox().ready()).await.unwrap();
    let mut reservations = Vec::new();
    assert!(conn.outbox().take(&mut Vec::new(), &mut reservations));
    assert_eq!(client.memory().used(), 1 << 20);
    reservations.clear();
    assert_eq!(client.memory().used(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_invalid_frame_closes_only_its_stream() {
    pace_clock();
    let frame = |body: &'static str| PeerEvent::Frame {
        peer: NodeId(2),
        process: PROCESS,
        channel: Channel::Data,
        frame: Bytes::from_static(body.as_bytes()),
    };
    let rig = Rig::start(Script::default(), vec![Input::Peers(vec![frame("good"), frame("bad")].into())]);
    rig.settle().await;
    assert_eq!(*rig.peers.0.lock().unwrap(), ["distrust 2 70 Data"]);
    assert_eq!(rig.fake.calls(), ["frame good", "frame bad"]);
    assert_eq!(rig.handle.stats().bad_frames.load(Ordering::Relaxed), 1);
    assert_eq!(rig.handle.shards_at_risk().await.unwrap(), [ShardId(7)]);
}

#[tokio::test]
async fn a_new_view_is_visible_before_the_results_of_its_round() {
    let route = NodeRoute {
        incarnation: Incarnation(3),
        fenced: vec![Incarnation(1), Incarnation(2)],
        live: true,
        approved: true,
        ..NodeRoute::default()
    };
    let view = RoutingView { epoch: Epoch(9), nodes: [(NodeId(2), route)].into(), ..RoutingView::default() };
    let mut script = Script::default();
    script.after.push(("submit", effects(|e| e.view = Some(Arc::new(view)))));
    let (hooked, hook_saw) = std::sync::mpsc::channel();
    let hook: ViewHook = Box::new(move |v| hooked.send(v.epoch).unwrap());
    let rig = Rig::start_hooked(script, Vec::new(), Some(hook));
    let client = rig.handle.client();
    let conn = client.open().await.unwrap();
    client.submit(vec![request(conn.id().0, 1)]).await.unwrap();
    timeout(PATIENCE, conn.outbox().ready()).await.unwrap();
    assert_eq!(client.view().epoch, Epoch(9));
    assert_eq!(rig.handle.view().epoch, Epoch(9));
    assert_eq!(hook_saw.try_recv(), Ok(Epoch(9)));
    assert_eq!(*rig.peers.0.lock().unwrap(), ["fence 2 2"]);
}

#[tokio::test(start_paused = true)]
async fn events_are_kept_while_their_channel_is_full() {
    pace_clock();
    let notes: Vec<u128> = (0..EVENT_QUEUE as u128 + 20).collect();
    let mut script = Script { tick_every: Some(Duration::from_millis(5)), ..Script::default() };
    script.polls.push_back(effects(|e| {
        e.notes.extend(notes.iter().map(|n| Note::IdInUse { by: Incarnation(*n) }));
        // A duplicate of a waiting event.
        e.notes.push(Note::IdInUse { by: Incarnation(EVENT_QUEUE as u128 + 5) });
        e.notes.push(Note::Fenced { by: Incarnation(1) });
    }));
    let fenced = PeerEvent::Fenced { by: NodeId(3) };
    let mut rig = Rig::start(script, vec![Input::Peers(vec![fenced].into())]);
    rig.settle().await;
    for n in notes {
        let event = timeout(PATIENCE, rig.outputs.events.recv()).await.unwrap();
        assert_eq!(event, Some(NodeEvent::IdInUse { by: Incarnation(n) }));
    }
    let expected = [(Some(Incarnation(1)), None), (None, Some(NodeId(3)))];
    for (by, reported_by) in expected {
        let event = timeout(PATIENCE, rig.outputs.events.recv()).await.unwrap();
        assert_eq!(event, Some(NodeEvent::Fenced { by, reported_by }));
    }
}

#[tokio::test]
async fn a_newer_leader_report_replaces_one_that_was_not_received() {
    let led = |shard, term| LedShard { shard: ShardId(shard), term: Term(term), epoch: Epoch(1) };
    let feed = Arc::new(LedFeed::default());
    let mut receiver = LedReceiver { feed: feed.clone() };
    feed.publish(&mut vec![led(4, 1), led(2, 1)]);
    feed.publish(&mut vec![led(4, 3)]);
    feed.publish(&mut Vec::new());
    assert_eq!(receiver.recv().await, Some(vec![led(2, 1), led(4, 3)]));
    let late = tokio::spawn(async move {
        let first = receiver.recv().await;
        (first, receiver.recv().await, receiver.recv().await)
    });
    feed.publish(&mut vec![led(1, 1)]);
    // Reports sent before the end must still arrive.
    let feed = tokio::task::spawn_blocking(move || {
        while !feed.waiting.lock().unwrap().is_empty() {
            std::thread::yield_now();
        }
        feed.publish(&mut vec![led(1, 2)]);
        feed.end();
    });
    let (first, second, end) = timeout(PATIENCE, late).await.unwrap().unwrap();
    feed.await.unwrap();
    assert_eq!((first, second, end), (Some(vec![led(1, 1)]), Some(vec![led(1, 2)]), None));
}

struct RealNode {
    peers: PeersHandle,
    handle: DriverHandle,
    outputs: DriverOutputs,
}

fn real_node(node: u64, members: &[u64]) -> RealNode {
    let core = CoreThread::start().unwrap();
    let _entered = core.handle().enter();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let channel = input_channel();
    let incarnation = Incarnation(u128::from(getrandom::u64().unwrap()));
    let config = crate::peers::tests::config(node, incarnation.0, PeerOptions::default());
    let raft = listener.local_addr().unwrap().to_string();
    let peers = Peers::start(config, listener, channel.0.clone()).unwrap();
    let host = HostConfig {
        least_lent_work: None,
        container_memory: None,
        node: NodeId(node),
        incarnation,
        boot: 0,
        cluster: "driver test".to_owned(),
        initial_members: members.iter().map(|m| NodeId(*m)).collect(),
        has_rules: false,
        shards: 4,
        replication: 3,
        addrs: NodeAddrs { raft, ..NodeAddrs::default() },
        entropy: [1, 2, 3],
        timing: Timing::default(),
        max_log_bytes: 64 << 20,
        read_mode: crema_shard::ReadMode::Lease,
        snapshot_chunk_bytes: 1024,
        checkpoint_log_bytes: None,
        min_replicas_to_write: None,
        auto_voters: crema_shard::AutoVoters::default(),
        memory: crema_shard::MemoryOptions::default(),
        databases: Default::default(),
        uuid: None,
        generation: 0,
    };
    let host = NodeHost::start(host, None, None).unwrap();
    let (handle, outputs) =
        Driver::start(core.clone(), host, peers.clone(), channel, None, None, (memory(), engine(), 0)).unwrap();
    RealNode { peers, handle, outputs }
}

#[tokio::test(start_paused = true)]
async fn three_nodes_bootstrap_a_cluster_and_answer_requests() {
    pace_clock();
    let mut nodes = [1, 2, 3].map(|n| real_node(n, &[1, 2, 3]));
    for (i, one) in nodes.iter().enumerate() {
        for (j, other) in nodes.iter().enumerate().filter(|(j, _)| *j != i) {
            one.peers.set_reach(NodeId(j as u64 + 1), Reach::at(other.peers.local_addr().to_string()));
        }
    }
    let mut uuids = Vec::new();
    for node in &mut nodes {
        match timeout(PATIENCE, node.outputs.events.recv()).await.expect("bootstrap in time") {
            Some(NodeEvent::Joined { uuid, bootstrapped: true, .. }) => uuids.push(uuid),
            other => panic!("{other:?}"),
        }
    }
    assert!(uuids.iter().all(|u| *u == uuids[0]));
    for (i, node) in nodes.iter().enumerate() {
        let key = KeyRef::new(0, b"key").unwrap();
        let value = [i as u8];
        let ops = [Set::plain(key, &value).into(), Op::Get(Get { key })];
        for (at, op, expected) in
            [(i, ops[0], Reply::Ok), ((i + 1) % 3, ops[1], Reply::Bulk(Bytes::copy_from_slice(&value)))]
        {
            let client = nodes[at].handle.client();
            let conn = client.open().await.unwrap();
            let (target, ops) = (crema_shard::Target::Slot(key.slot), encode_ops(&[op]).unwrap());
            let (write, deadline) = (at == i, clock::mono().after(PATIENCE));
            client
                .submit(vec![ClientRequest { target, write, ops, deadline, ..request(conn.id().0, 1) }])
                .await
                .unwrap();
            let mut got = Vec::new();
            while !conn.outbox().take(&mut got, &mut Vec::new()) {
                timeout(PATIENCE, conn.outbox().ready()).await.expect("a result in time");
            }
            assert_eq!(got, [(Token(1), ClientResult::Reply(expected))], "node {at}");
        }
        assert!(node.handle.stats().bad_frames.load(Ordering::Relaxed) == 0);
    }
    for node in &nodes {
        node.handle.stop().await;
        node.peers.shutdown().await;
    }
}
