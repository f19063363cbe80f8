use super::*;
use crate::effect::Refusal;
use crate::message::shared::{Change, Edits, Name};
use crate::message::standby::{Stage, Standby};
use crate::message::{Call, NodeRequest};

fn epoch(net: &Net, node: u64) -> Epoch {
    net.hosts[&NodeId(node)].cx.epoch()
}

fn ask_nodes(net: &mut Net, node: u64, ops: Bytes) -> ClientResult {
    let request = net.request(node, Target::Nodes, ops);
    let id = net.send(request);
    while !net.done.contains_key(&id) {
        net.run(10);
    }
    net.done[&id].clone()
}

fn make_standby(net: &mut Net, node: u64) {
    let entry = Standby { stage: Stage::Loads, writer: 1, current_ms: 0 }.to_string();
    let change = Change { edits: Edits(vec![(Name::Standby, Some(entry.into()))]), ..Change::default() };
    assert_eq!(ask_nodes(net, node, change.request()), OK);
}

/// The nodes that a first copy would wait for.
fn awaited(net: &mut Net, node: u64) -> Vec<u64> {
    let question = NodeRequest::Call(Call::Quiesce { epoch: epoch(net, node) }).encode();
    let ClientResult::Reply(Reply::Array(nodes)) = ask_nodes(net, node, question) else { panic!("no list") };
    nodes.iter().map(|node| if let Reply::Int(id) = node { *id as u64 } else { panic!("{node:?}") }).collect()
}

#[test]
fn a_node_is_quiet_only_with_the_table_of_a_standby_that_loads() {
    let mut net = Net::started(3, 1);
    assert_eq!(awaited(&mut net, 1), [1, 2, 3]);
    let stalled = net.hosts.remove(&NodeId(3)).unwrap();
    net.run(3_000);
    make_standby(&mut net, 1);
    net.run(20_000);
    assert_eq!(awaited(&mut net, 1), [3], "it has replicas, so it keeps its place");
    net.hosts.insert(NodeId(3), stalled);
    net.run(2_000);
    assert_eq!(awaited(&mut net, 1), []);
}

#[test]
fn a_node_is_not_quiet_until_its_unknown_write_is_settled() {
    let mut net = Net::started(3, 1);
    let leader = net.leader().0;
    let [writer, other] = [leader % 3 + 1, (leader + 1) % 3 + 1];
    net.set(writer, b"k", b"1");
    make_standby(&mut net, other);
    assert_eq!(awaited(&mut net, other), []);

    net.lost_requests = Some((NodeId(writer), NodeId(leader)));
    let write = net.set(writer, b"k", b"2");
    net.run(100);
    assert_eq!(awaited(&mut net, other), [writer]);
    net.run(6_000);
    assert_eq!(net.done[&write], ClientResult::Unknown);
    assert_eq!(awaited(&mut net, other), [writer]);
    net.lost_requests = None;
    net.run(8_000);
    assert_eq!(awaited(&mut net, other), []);
}

#[test]
fn a_write_that_was_permitted_before_the_standby_began_is_refused() {
    let mut net = Net::started(3, 1);
    let before = epoch(&net, 1);
    make_standby(&mut net, 1);
    for (permitted_in, wanted) in [(before, ClientResult::NotApplied(Refusal::Standby)), (epoch(&net, 1), OK)] {
        let set = Op::from(Set::plain(key(b"k"), b"v"));
        let request = net.request(1, Target::Slot(set.slot().unwrap()), encode_ops(&[set]).unwrap());
        let id = net.send(ClientRequest { write: true, permitted_in, ..request });
        net.run(100);
        assert_eq!(net.done[&id], wanted);
    }
}

#[test]
fn a_silent_node_without_replicas_is_fenced_only_after_a_long_wait_for_it() {
    let mut net = Net::started(1, 1);
    let silent = Caller(NodeId(2), incarnation(2));
    silent.register(&mut net);
    silent.leave(&mut net);
    make_standby(&mut net, 1);
    for _ in 0..2 {
        net.run(20_000);
        for _ in 0..9 {
            assert_eq!(awaited(&mut net, 1), [2]);
            net.run(1_000);
        }
    }
    net.run(1_000);
    awaited(&mut net, 1);
    assert_eq!(awaited(&mut net, 1), []);
    assert!(net.hosts[&NodeId(1)].cx.is_fenced(silent.0, silent.1));
}
