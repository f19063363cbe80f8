use super::*;
use crate::effect::{ClientResult, Effects, Note, Send};
use crate::input::{ClientRequest, ConnId, ReadLevel, Target, Token};
use crate::leader::MemoryOptions;
use crate::message::Request;
use crate::message::{
    ASKED_AT_ONCE, Channel, Control, KIND_CONTROL, KIND_RAFT, KIND_REQUESTS, MAX_FRAME_BYTES, NodeAddrs, RequestBody,
    decode_answers, decode_control, encode_control, encode_request,
};
use crate::operator::{VoterError, VoterRequest};
use bytes::Bytes;
use crema_core::operation::string::{Get, Set};
use crema_core::{ClusterUuid, Epoch, Incarnation, KeyRef, Op, Process, Reply, SetExpire, Term, WallTime, encode_ops};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

mod quiescing;

const OK: ClientResult = ClientResult::Reply(Reply::Ok);

/// Three hosts, perfect connections, one clock.
struct Net {
    hosts: BTreeMap<NodeId, Host>,
    frames: VecDeque<(NodeId, Send)>,
    now: Now,
    done: BTreeMap<(NodeId, u64), ClientResult>,
    notes: Vec<(NodeId, Note)>,
    next_token: u64,
    /// The frames with requests from the first node to the second one get lost.
    lost_requests: Option<(NodeId, NodeId)>,
}

fn incarnation(node: u64) -> Incarnation {
    Incarnation(1000 + u128::from(node))
}

fn process(node: u64) -> Process {
    Process { incarnation: incarnation(node), boot: 0 }
}

fn key(name: &[u8]) -> KeyRef<'_> {
    KeyRef::new(0, name).unwrap()
}

impl Net {
    fn new(nodes: u64, shards: u32) -> Self {
        Net::with_memory(nodes, shards, MemoryOptions::default())
    }

    fn with_memory(nodes: u64, shards: u32, memory: MemoryOptions) -> Self {
        let now = Now { mono: MonoTime(1_000_000_000), wall: WallTime(1_700_000_000_000) };
        let hosts = (1..=nodes)
            .map(|n| {
                let config = HostConfig { memory, ..HostConfig::for_tests(n, incarnation(n), nodes, shards) };
                (NodeId(n), Host::new(config, now))
            })
            .collect();
        let mut net = Net {
            hosts,
            frames: VecDeque::new(),
            now,
            done: BTreeMap::new(),
            notes: Vec::new(),
            next_token: 0,
            lost_requests: None,
        };
        for a in 1..=nodes {
            for b in (1..=nodes).filter(|b| *b != a) {
                net.connect(a, b, true);
            }
        }
        net
    }

    /// It has run for a second.
    fn started(nodes: u64, shards: u32) -> Self {
        let mut net = Net::new(nodes, shards);
        net.settle();
        net.run(1000);
        net
    }

    fn connect(&mut self, node: u64, peer: u64, is_up: bool) {
        self.hosts.get_mut(&NodeId(node)).unwrap().set_connection(self.now, NodeId(peer), is_up.then(|| process(peer)));
    }

    /// Returns whether the node had effects. Its frames stay on their way.
    fn poll(&mut self, node: NodeId) -> bool {
        let (host, mut e) = (self.hosts.get_mut(&node).unwrap(), Effects::default());
        host.poll(self.now, &mut e);
        let had_effects = !e.is_empty();
        e.persist.iter().for_each(|b| host.handle(self.now, Input::Persisted(b.number)));
        e.tasks.iter().for_each(|(id, _)| host.handle(self.now, Input::TaskDone(*id)));
        e.sends.iter().for_each(|s| assert!(s.frame.len() <= MAX_FRAME_BYTES, "a frame of {}", s.frame.len()));
        self.frames.extend(e.sends.into_iter().map(|s| (node, s)));
        for c in e.completions {
            assert!(self.done.insert((node, c.token.0), c.result).is_none(), "completed twice");
        }
        self.notes.extend(e.notes.into_iter().map(|n| (node, n)));
        had_effects
    }

    fn settle(&mut self) {
        loop {
            let mut idle = true;
            for node in Vec::from_iter(self.hosts.keys().copied()) {
                idle &= !self.poll(node);
            }
            while let Some((from, s)) = self.frames.pop_front() {
                idle = false;
                let is_lost = self.lost_requests == Some((from, s.to)) && s.frame.first() == Some(&KIND_REQUESTS);
                if let Some(host) = self.hosts.get_mut(&s.to).filter(|_| !is_lost) {
                    host.take_frame(self.now, from, process(from.0), s.channel, &s.frame).unwrap();
                }
            }
            if idle {
                return;
            }
        }
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.now.mono.0 += 10_000_000;
            self.now.wall.0 += 10;
            for host in self.hosts.values_mut() {
                if host.next_tick() <= self.now.mono {
                    host.tick(self.now);
                }
            }
            self.settle();
        }
    }

    /// Returns what names the result in `done`.
    fn submit(&mut self, node: u64, op: Op<'_>, level: ReadLevel) -> (NodeId, u64) {
        let request = self.request(node, Target::Slot(op.slot().unwrap()), encode_ops(&[op]).unwrap());
        self.send(ClientRequest { write: op.is_write(), level, ..request })
    }

    /// A read of the one connection of this node.
    fn request(&mut self, node: u64, target: Target, ops: Bytes) -> ClientRequest {
        self.next_token += 1;
        ClientRequest {
            conn: ConnId(node),
            token: Token(self.next_token),
            target,
            write: false,
            level: ReadLevel::Linearizable,
            ops,
            room: 1024,
            deadline: self.now.mono.after(Duration::from_secs(5)),
            planned_in: crate::ANY_EPOCH,
            permitted_in: crate::ANY_EPOCH,
            is_ordered: false,
            follows: None,
        }
    }

    fn send(&mut self, request: ClientRequest) -> (NodeId, u64) {
        let id = (NodeId(request.conn.0), request.token.0);
        self.hosts.get_mut(&id.0).unwrap().submit(self.now, request);
        id
    }

    fn set(&mut self, node: u64, name: &[u8], value: &[u8]) -> (NodeId, u64) {
        self.submit(node, Set::plain(key(name), value).into(), ReadLevel::Linearizable)
    }

    fn get(&mut self, node: u64, name: &[u8]) -> (NodeId, u64) {
        self.submit(node, Get { key: key(name) }.into(), ReadLevel::Linearizable)
    }

    /// Of shard 0.
    fn leader(&self) -> NodeId {
        *self.hosts.iter().find(|(_, h)| h.replicas().get(ShardId(0)).unwrap().leadership().leads).unwrap().0
    }

    fn leaders(&self) -> BTreeMap<NodeId, usize> {
        let mut count = BTreeMap::new();
        for (n, h) in &self.hosts {
            count.insert(*n, h.replicas().iter().filter(|r| r.leadership().leads && !r.shard().is_meta()).count());
        }
        count
    }
}

#[test]
fn of_two_clusters_with_one_name_only_the_smaller_stops() {
    let (mut large, mut small) = (Net::new(3, 4), Net::new(1, 4));
    large.run(2_000);
    small.run(2_000);
    let mut table = MetaState::clone(small.hosts[&NodeId(1)].cx.state.as_ref().unwrap());
    table.uuid.0 += 1;
    let placement = crate::message::encode_control(&Control::Placement { state: table.encode() });
    small.hosts.get_mut(&NodeId(1)).unwrap().cx.state = Some(Arc::new(table));
    let receive = |net: &mut Net, frame: &Bytes| {
        let (host, mut effects) = (net.hosts.get_mut(&NodeId(1)).unwrap(), Effects::default());
        host.take_frame(net.now, NodeId(2), process(2), Channel::Urgent, frame).unwrap();
        host.poll(net.now, &mut effects);
        (effects.notes.iter().any(|note| matches!(note, Note::Misfit(_))), effects.sends)
    };
    let (stops, answers) = receive(&mut large, &placement);
    assert!(!stops);
    assert!(answers.iter().any(|answer| answer.to == NodeId(2) && receive(&mut small, &answer.frame).0));
}

/// Its heartbeats do not name its cluster.
#[test]
fn a_later_table_of_an_unknown_node_costs_one_entry_and_is_no_report_of_lost_writes() {
    let mut net = Net::started(3, 1);
    net.run(5_000);
    let leader = *net.hosts.iter().find(|(_, host)| host.cx.leads_meta()).unwrap().0;
    let entries = |net: &Net| net.hosts[&leader].cx.replicas.get(ShardId::META).unwrap().group().last_index().0;
    let (before, epoch) = (entries(&net), Epoch(net.hosts[&leader].cx.epoch().0 + 100));
    let heartbeat = encode_control(&Control::Heartbeat { epoch, share: WHOLE_SHARE });
    net.connect(leader.0, 4, true);
    for _ in 0..50 {
        let host = net.hosts.get_mut(&leader).unwrap();
        host.take_frame(net.now, NodeId(4), process(4), Channel::Urgent, &heartbeat).unwrap();
        net.run(100);
    }
    assert_eq!(entries(&net), before + 1);
    assert!(!net.notes.iter().any(|(_, note)| matches!(note, Note::Fork { .. })));
}

#[test]
fn the_table_of_another_cluster_with_the_same_epoch_stops_no_leader_that_has_asked_for_it() {
    let mut net = Net::started(3, 1);
    net.run(5_000);
    let (leader, host) = net.hosts.iter().find(|(_, host)| host.cx.leads_meta()).unwrap();
    let (leader, mut table) = (*leader, MetaState::clone(host.meta_state().unwrap()));
    table.uuid.0 += 1;
    let heartbeat = Control::Heartbeat { epoch: table.epoch, share: WHOLE_SHARE };
    let answer = Control::Answer { state: Some(table.encode()), addrs: Default::default() };
    net.connect(leader.0, 4, true);
    for message in [&heartbeat, &heartbeat, &heartbeat, &answer, &answer, &heartbeat, &heartbeat] {
        let host = net.hosts.get_mut(&leader).unwrap();
        host.take_frame(net.now, NodeId(4), process(4), Channel::Urgent, &encode_control(message)).unwrap();
        net.run(100);
    }
    assert!(!net.notes.iter().any(|(_, note)| matches!(note, Note::Misfit(_) | Note::Fork { .. })));
}

/// Until the table has the memory limits, shards could exceed them.
#[test]
fn a_node_is_not_ready_before_its_memory_is_registered() {
    let limit = 64 << 20;
    let mut net = Net::with_memory(3, 4, MemoryOptions { max_memory: limit, eviction: None });
    net.settle();
    let is_registered = |h: &Host| h.meta_state().is_some_and(|s| s.nodes[&h.cx.config.node].max_memory == limit);
    while !net.hosts.values().all(|h| h.view().not_ready.is_none()) {
        assert!(net.hosts.values().all(|h| h.view().not_ready.is_some() || is_registered(h)));
        net.run(10);
        assert!(net.now.mono < MonoTime(20_000_000_000), "it registers");
    }
    assert!(net.hosts.values().all(is_registered));
}

#[test]
fn writes_before_the_registration_stay_within_the_memory_limit() {
    let mut net = Net::with_memory(1, 1, MemoryOptions { max_memory: 1 << 20, eviction: None });
    let host = net.hosts.get_mut(&NodeId(1)).unwrap();
    host.tick(net.now);
    host.poll(net.now, &mut Effects::default());
    assert!(host.meta_state().is_some() && !host.cx.is_registered());
    let token = net.set(1, b"k", &vec![0; 2 << 20]);
    net.run(4_000);
    assert_eq!(net.done[&token], ClientResult::Reply(Reply::Error(crema_core::OpError::OutOfMemory)));
}

#[test]
fn nodes_find_unknown_leaders_without_gossip() {
    let mut net = Net::new(5, crate::cases::few_or_all(50, ASKED_AT_ONCE as u32 + 500));
    let leaders_known = |net: &Net| {
        let led = |h: &Host| {
            let led = h.replicas().iter().map(|r| (r.shard(), r.leadership())).filter(|(_, l)| l.leads);
            led.map(|(shard, l)| (shard, (h.cx.config.node, l.term))).collect::<Vec<_>>()
        };
        let led: BTreeMap<ShardId, (NodeId, Term)> = net.hosts.values().flat_map(led).collect();
        for host in net.hosts.values() {
            let view = host.view();
            assert_eq!(view.not_ready, None, "node {}", host.cx.config.node);
            assert_eq!(view.meta_leader, led.get(&ShardId::META).map(|(leader, _)| *leader));
            for (i, route) in view.shards.iter().enumerate() {
                let known = route.leader.map(|leader| (leader, route.term));
                assert_eq!(known, led.get(&ShardId(i as u32)).copied(), "node {}, shard {i}", host.cx.config.node);
            }
        }
    };
    net.settle();
    net.run(2_500);
    leaders_known(&net);
    for node in 1..5 {
        net.connect(5, node, false);
    }
    net.settle();
    assert!(net.hosts[&NodeId(5)].view().not_ready.is_some());
    for node in 1..5 {
        net.connect(5, node, true);
    }
    net.run(2_500);
    leaders_known(&net);
}

#[test]
fn a_new_cluster_serves_on_every_node_and_idle_groups_sleep() {
    let mut net = Net::new(3, 16);
    net.settle();
    net.run(500);
    assert!(net.hosts.values().all(|h| h.view().not_ready.is_none()), "{:?}", net.hosts[&NodeId(1)].view().not_ready);
    assert!(net.leaders().values().all(|l| (5..=6).contains(l)), "{:?}", net.leaders());
    let tokens = [1, 2, 3].map(|n| net.set(n, format!("k{n}").as_bytes(), b"v"));
    net.run(50);
    assert_eq!(tokens.map(|t| net.done.get(&t)), [Some(&OK); 3]);
    for n in 1..=3 {
        let t = net.get(n, b"k1");
        net.run(50);
        assert_eq!(net.done.get(&t), Some(&ClientResult::Reply(Reply::Bulk("v".into()))), "node {n}");
    }
    net.run(5000);
    let awake: Vec<_> = net
        .hosts
        .iter()
        .flat_map(|(n, h)| h.replicas().iter().filter(|r| !r.asleep()).map(move |r| (*n, r.shard(), r.leadership())))
        .collect();
    assert!(awake.is_empty(), "idle groups sleep: {awake:?}");
    let t = net.set(2, b"k1", b"w");
    net.run(50);
    assert_eq!(net.done.get(&t), Some(&OK), "a write wakes the group");
}

#[test]
fn writes_succeed_after_a_node_is_lost_and_after_a_drain() {
    let mut net = Net::new(3, 16);
    net.settle();
    net.run(6000);
    // Node 3 stops without a drain.
    net.hosts.remove(&NodeId(3));
    for n in [1, 2] {
        net.connect(n, 3, false);
    }
    let tokens: Vec<_> = (0..64).map(|i| net.set(1, format!("k{i}").as_bytes(), b"v")).collect();
    net.run(1500);
    tokens.iter().for_each(|t| assert_eq!(net.done.get(t), Some(&OK)));
    net.hosts.get_mut(&NodeId(2)).unwrap().handle(net.now, Input::Drain);
    net.run(500);
    assert_eq!(net.leaders()[&NodeId(2)], 0, "other nodes lead all groups");
    assert!(net.notes.contains(&(NodeId(2), Note::Drained)));
    let t = net.set(2, b"k1", b"w");
    net.run(20);
    assert_eq!(net.done.get(&t), Some(&OK), "it still serves as a gateway");
    assert_eq!(net.hosts[&NodeId(2)].shards_at_risk(), [], "it has given up its votes");
}

#[test]
fn a_read_waits_for_the_log_time_that_it_needs() {
    let mut net = Net::started(3, 1);
    let l = net.leader();
    for (name, ms) in [(b"a", 100), (b"b", 120)] {
        let set = Set { expire: SetExpire::After(ms), ..Set::plain(key(name), b"v") };
        net.submit(l.0, set.into(), ReadLevel::Linearizable);
    }
    net.settle();
    // Before the first read's Advance commits, a second read needs a later log time.
    let mut tokens = Vec::new();
    for (key, ms) in [(b"a", 110), (b"b", 20)] {
        net.now.mono.0 += ms * 1_000_000;
        net.now.wall.0 += ms;
        tokens.push(net.get(l.0, key));
        net.poll(l);
        assert!(tokens.iter().all(|t| !net.done.contains_key(t)), "only the log can say that they have expired");
    }
    net.settle();
    for t in tokens {
        assert_eq!(net.done.get(&t), Some(&ClientResult::Reply(Reply::Nil)));
    }
}

#[test]
fn a_follower_answers_relaxed_reads_with_at_most_one_round() {
    let mut net = Net::started(3, 1);
    let l = net.leader();
    let f = *net.hosts.keys().find(|n| **n != l).unwrap();
    net.set(l.0, b"k", b"v");
    net.settle();
    let ask = |net: &mut Net, level| {
        let token = net.submit(f.0, Get { key: key(b"k") }.into(), level);
        // A follower learns of a commit by the next heartbeat.
        net.settle();
        (0..15).for_each(|_| {
            if !net.done.contains_key(&token) {
                net.run(10)
            }
        });
        net.done.remove(&token)
    };
    let forwarded = |net: &Net| net.hosts[&f].observing.counters.requests_forwarded;
    let v = Some(ClientResult::Reply(Reply::Bulk("v".into())));
    let before = forwarded(&net);
    let age = Duration::from_millis(100);
    assert_eq!(ask(&mut net, ReadLevel::Bounded(age)), v);
    assert_eq!(forwarded(&net), before + 1, "a round to the leader");
    assert_eq!(ask(&mut net, ReadLevel::Bounded(age)), v);
    assert_eq!(forwarded(&net), before + 1, "fresh enough");
    net.hosts.retain(|n, _| *n == f);
    net.now.mono.0 += 101_000_000;
    assert_eq!(ask(&mut net, ReadLevel::Local), v);
    assert_eq!(ask(&mut net, ReadLevel::Bounded(age)), None, "the data is too old, and no leader answers");
    net.run(6_000);
    let refused = |r: &ClientResult| matches!(r, ClientResult::NotApplied(_));
    assert!(net.done.values().any(refused), "the read is refused at its deadline");
}

#[test]
fn a_sleep_message_from_a_disconnected_leader_is_ignored() {
    use crate::message::{Body, Envelope, encode_envelope};
    let mut net = Net::started(3, 1);
    let sh = ShardId(0);
    let l = net.leader();
    let lid = net.hosts[&l].replicas().get(sh).unwrap().id();
    net.hosts.remove(&l);
    let others: Vec<NodeId> = net.hosts.keys().copied().collect();
    for n in &others {
        let now = net.now;
        let h = net.hosts.get_mut(n).unwrap();
        h.set_connection(now, l, None);
        let (to, term, index) = {
            let r = h.replicas().get(sh).unwrap();
            (r.id(), r.leadership().term, r.applied().0)
        };
        let mut f = vec![KIND_RAFT];
        encode_envelope(
            &mut f,
            &Envelope { shard: sh, log_time: 0, floor: 0, body: Body::Sleep { from: lid, to, term, index, ok: false } },
        );
        h.take_frame(now, l, process(l.0), Channel::Urgent, &f.into()).unwrap();
    }
    net.run(10_000);
    let n = others[0];
    let t = net.set(n.0, b"a", b"v");
    net.run(10_000);
    let asleep: Vec<bool> = others.iter().map(|n| net.hosts[n].replicas().get(sh).unwrap().asleep()).collect();
    assert_eq!(net.done.get(&t), Some(&OK), "asleep {asleep:?} {:?}", net.hosts[&n].view().not_ready);
}

#[test]
fn large_values_never_make_a_frame_too_large() {
    let mut net = Net::started(3, 1);
    let l = net.leader();
    let v = vec![7u8; 7 << 20];
    let tokens: Vec<_> = (0..8).map(|i| net.set(l.0, format!("k{i}").as_bytes(), &v)).collect();
    // It checks the size of each frame.
    net.run(1000);
    tokens.iter().for_each(|t| assert_eq!(net.done.get(t), Some(&OK)));
}

#[test]
fn a_refusal_never_names_the_leader_of_another_term() {
    use crate::message::{Body, Envelope, encode_envelope};
    use raft::eraftpb::{Message, MessageType};
    let mut net = Net::started(3, 1);
    let sh = ShardId(0);
    let x = net.leader();
    let fol: Vec<NodeId> = net.hosts.keys().copied().filter(|n| *n != x).collect();
    let (y, f) = (fol[0], fol[1]);
    let yid = net.hosts[&y].replicas().get(sh).unwrap().id();
    let now = net.now;
    let h = net.hosts.get_mut(&f).unwrap();
    let (to, term) = {
        let r = h.replicas().get(sh).unwrap();
        (r.id(), r.leadership().term)
    };
    let m = Message {
        msg_type: MessageType::MsgHeartbeat,
        to: to.0,
        from: yid.0,
        term: term.0 + 1,
        commit: 1,
        ..Message::default()
    };
    let mut fr = vec![KIND_RAFT];
    encode_envelope(&mut fr, &Envelope { shard: sh, log_time: 0, floor: 0, body: Body::Raft(m) });
    h.take_frame(now, y, process(y.0), Channel::Urgent, &fr.into()).unwrap();
    let mut q = [&[KIND_REQUESTS][..], &[0; 12]].concat();
    encode_request(&mut q, &Request { shard: sh, id: 5, body: RequestBody::OpenSession, splits: 0 });
    h.take_frame(now, y, process(y.0), Channel::Data, &q.into()).unwrap();
    let mut e = Effects::default();
    h.poll(now, &mut e);
    let a = e.sends.iter().find(|s| s.frame.first() == Some(&crate::message::KIND_ANSWERS)).unwrap();
    let answers = decode_answers(&a.frame.slice(13..)).unwrap();
    assert_ne!(
        answers[0].2,
        Answer::NotLeader { leader: Some(x), term: Term(term.0 + 1) },
        "{x:?} never led in that term"
    );
}

#[test]
fn late_messages_and_reports_of_an_ended_process_do_not_concern_its_successor() {
    let mut net = Net::new(3, 1);
    net.settle();
    let (now, other) = (net.now, NodeId(2));
    let (first, second) = (process(2), Process { boot: 1, ..process(2) });
    let host = net.hosts.get_mut(&NodeId(1)).unwrap();
    let heartbeat = encode_control(&Control::Heartbeat { epoch: Epoch(0), share: WHOLE_SHARE });
    assert!(host.cx.links.is_live(other));
    host.handle(now, Input::ProcessEnded { peer: other, process: first });
    assert!(!host.cx.links.is_live(other));
    host.take_frame(now, other, first, Channel::Urgent, &heartbeat).unwrap();
    host.set_connection(now, other, Some(first));
    assert!(!host.cx.links.is_live(other), "late messages");
    host.set_connection(now, other, Some(second));
    host.take_frame(now, other, second, Channel::Urgent, &heartbeat).unwrap();
    host.handle(now, Input::ProcessEnded { peer: other, process: first });
    assert!(host.cx.links.is_live(other), "a repeated report");
    host.handle(now, Input::ProcessEnded { peer: other, process: second });
    assert!(!host.cx.links.is_live(other));
}

#[test]
fn a_recovery_after_the_last_generation_returns_an_error() {
    let net = Net::new(1, 1);
    let config = net.hosts[&NodeId(1)].cx.config.clone();
    let config = HostConfig { uuid: Some(ClusterUuid(5)), generation: u32::MAX, ..config };
    let mut host = Host::new(config, net.now);
    let request = crate::operator::RecoverRequest { id: 1, accept_data_loss: true, stopped: Vec::new() };
    host.handle(net.now, Input::Recover(request));
    let now = Now { mono: net.now.mono.after(Duration::from_secs(1)), ..net.now };
    host.tick(now);
    let mut e = Effects::default();
    host.poll(now, &mut e);
    assert!(matches!(&e.recoveries[..], [(1, Err(why))] if why.contains("no generations")), "{:?}", e.recoveries);
}

#[test]
fn a_misaddressed_request_does_not_harm_the_meta_group() {
    let mut net = Net::started(3, 1);
    let l = *net.hosts.iter().find(|(_, h)| h.cx.leads_meta()).unwrap().0;
    let from = *net.hosts.keys().find(|n| **n != l).unwrap();
    let mut q = [&[KIND_REQUESTS][..], &[0; 12]].concat();
    encode_request(&mut q, &Request { shard: ShardId::META, id: 5, body: RequestBody::OpenSession, splits: 0 });
    let now = net.now;
    net.hosts.get_mut(&l).unwrap().take_frame(now, from, process(from.0), Channel::Data, &q.into()).unwrap();
    net.settle();
    net.run(2000);
    let failed: Vec<bool> =
        net.hosts.values().map(|h| h.replicas().get(ShardId::META).unwrap().cannot_serve()).collect();
    assert!(!failed.contains(&true), "{failed:?} {:?}", net.notes);
}

/// A node that the test plays.
struct Caller(NodeId, Incarnation);

impl Caller {
    fn register(&self, net: &mut Net) -> Vec<Control> {
        let host = net.hosts.get_mut(&NodeId(1)).unwrap();
        let process = Process { incarnation: self.1, boot: 0 };
        host.set_connection(net.now, self.0, Some(process));
        let register = Control::Register { addrs: NodeAddrs::default(), max_memory: 0 };
        host.take_frame(net.now, self.0, process, Channel::Urgent, &crate::message::encode_control(&register)).unwrap();
        let mut told = Vec::new();
        loop {
            let mut e = Effects::default();
            host.poll(net.now, &mut e);
            if e.is_empty() {
                return told;
            }
            e.persist.iter().for_each(|b| host.handle(net.now, Input::Persisted(b.number)));
            let mine = e.sends.into_iter().filter(|s| s.to == self.0 && s.frame.first() == Some(&KIND_CONTROL));
            told.extend(mine.map(|s| decode_control(&s.frame[1..]).unwrap()));
        }
    }
    fn leave(&self, net: &mut Net) {
        net.hosts.get_mut(&NodeId(1)).unwrap().set_connection(net.now, self.0, None);
    }
}

#[test]
fn a_full_table_refuses_new_nodes_until_others_have_departed() {
    let mut net = Net::new(1, 1);
    net.run(2_000);
    let knows = |net: &Net, n| net.hosts[&NodeId(1)].meta_state().unwrap().nodes.contains_key(&NodeId(n));
    for n in 2..=crate::limits::MAX_NODES as u64 {
        let node = Caller(NodeId(n), incarnation(n));
        node.register(&mut net);
        assert!(knows(&net, n), "node {n}");
        node.leave(&mut net);
    }
    let late = Caller(NodeId(5_000), incarnation(5_000));
    let declined = |told: &[Control]| {
        told.iter().find_map(|c| match c {
            Control::RegisterDeclined { refused, reason } => Some((*refused, reason.clone())),
            _ => None,
        })
    };
    let (refused, reason) = declined(&late.register(&mut net)).expect("an answer");
    assert!(refused == late.1 && reason.contains("full with 1024 nodes"), "{reason}");
    // The operator who adds it as a voter gets the same reason.
    net.hosts
        .get_mut(&NodeId(1))
        .unwrap()
        .handle(net.now, Input::ChangeVoters(VoterRequest { id: 1, nodes: vec![late.0], approved: true }));
    let mut voters = Vec::new();
    let host = net.hosts.get_mut(&NodeId(1)).unwrap();
    for _ in 0..20 {
        net.now.mono = host.next_tick();
        host.tick(net.now);
        let mut e = Effects::default();
        host.poll(net.now, &mut e);
        voters.append(&mut e.voters);
    }
    assert!(matches!(&voters[..], [(1, Err(VoterError::NotNow(why)))] if why.contains("full")), "{voters:?}");
    late.leave(&mut net);
    net.now.mono = net.now.mono.after(Duration::from_secs(601));
    net.run(100);
    assert!(declined(&late.register(&mut net)).expect("an answer").1.contains("being removed"));
    late.register(&mut net);
    assert!(
        knows(&net, 5_000) && !knows(&net, 2) && knows(&net, 1_000),
        "the nodes with the longest silence are removed"
    );
    let back = Caller(NodeId(2), incarnation(2));
    back.register(&mut net);
    assert!(!knows(&net, 2), "the incarnation that was removed is over");
    Caller(NodeId(2), Incarnation(7)).register(&mut net);
    assert!(knows(&net, 2));
}

#[test]
fn an_unregistered_node_reports_the_reason() {
    let mut net = Net::new(1, 1);
    let mut config = net.hosts[&NodeId(1)].cx.config.clone();
    net.run(2_000);
    let state = net.hosts[&NodeId(1)].meta_state().unwrap().encode();
    (config.node, config.incarnation) = (NodeId(2), incarnation(2));
    let mut host = Host::new(config, net.now);
    host.set_connection(net.now, NodeId(1), Some(process(1)));
    let mut told = |control: &Control| {
        let frame = crate::message::encode_control(control);
        host.take_frame(net.now, NodeId(1), process(1), Channel::Urgent, &frame).unwrap();
        host.poll(net.now, &mut Effects::default());
        host.view().not_ready.clone().unwrap_or_default()
    };
    told(&Control::Answer { state: Some(state), addrs: NodeAddrs::default() });
    let reason = "no room".to_owned();
    assert!(!told(&Control::RegisterDeclined { refused: Incarnation(1), reason: reason.clone() }).contains("no room"));
    assert!(told(&Control::RegisterDeclined { refused: incarnation(2), reason }).contains("no room"));
}
