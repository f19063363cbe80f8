//! Messages between clients of different nodes.

use super::merge_mutants::finds;
use super::*;
use crema_core::command::{List, OwnedArgs};
use crema_core::mutant::Mutant;
use crema_shard::message::Kind;
use crema_shard::{Content, Delivery, NodeRequest};

/// Stands for [`Content::Missed`] among the messages.
pub(super) const MISSED: &str = "missed";

pub(super) fn subscribe(s: &mut Scenario, node: NodeId, channel: &str) -> ConnId {
    let conn = s.world.connect();
    let names = OwnedArgs::new([channel.as_bytes()]);
    let request = NodeRequest::Subscribe { kind: Kind::Channel, names: List::Args(names.args(), 0) };
    let token = s.world.pubsub(node, conn, &request, PATIENCE);
    assert!(replied(&s.answer((conn, token), 1_000)));
    conn
}

pub(super) fn publish(s: &mut Scenario, node: NodeId, conn: ConnId, payload: &str) -> (ConnId, Token) {
    let request = NodeRequest::Publish { kind: Kind::Channel, channel: b"news", payload: payload.as_bytes() };
    (conn, s.world.pubsub(node, conn, &request, PATIENCE))
}

pub(super) fn received(s: &mut Scenario, subscriber: ConnId) -> Vec<String> {
    let own = s.world.deliveries.iter().filter(|(_, delivery)| delivery.conn == subscriber);
    let payload = |delivery: &Delivery| match &delivery.content {
        Content::Message(message) => String::from_utf8(message.payload.to_vec()).unwrap(),
        Content::Missed => MISSED.to_owned(),
        other => panic!("{other:?}"),
    };
    own.map(|(_, delivery)| payload(delivery)).collect()
}

#[test]
fn subscribers_of_all_nodes_get_the_messages_of_a_client_in_order() {
    let mut s = Scenario::new();
    let subscribers = [1, 2, 3].map(|node| subscribe(&mut s, NodeId(node), "news"));
    let publisher = s.world.connect();
    // The second one is sent in parts.
    let payloads = ["1".to_owned(), "2".repeat(100_000), "3".to_owned()];
    let sent: Vec<_> = payloads.iter().map(|payload| publish(&mut s, NodeId(2), publisher, payload)).collect();
    for asked in sent {
        assert_eq!(s.answer(asked, 1_000), Some(ClientResult::Reply(Reply::Int(3))));
    }
    for subscriber in subscribers {
        assert_eq!(received(&mut s, subscriber), payloads);
    }
}

#[test]
fn a_dead_node_delays_messages_until_its_heartbeats_are_missed() {
    let mut s = Scenario::new();
    let subscriber = subscribe(&mut s, NodeId(1), "news");
    subscribe(&mut s, NodeId(3), "news");
    let publisher = s.world.connect();
    s.world.isolate(NodeId(3));
    let asked = publish(&mut s, NodeId(2), publisher, "x");
    assert_eq!(s.answer(asked, 1_100), Some(ClientResult::Reply(Reply::Int(1))));
    assert_eq!(received(&mut s, subscriber), ["x"]);
    let asked = publish(&mut s, NodeId(2), publisher, "y");
    assert_eq!(s.answer(asked, 10), Some(ClientResult::Reply(Reply::Int(1))));
}

#[test]
fn before_version_16_a_lost_answer_delays_publishers_for_one_second() {
    let mut s = Scenario::with_options(Options { knows_version: 15, ..Options::default() }, |_| {});
    let (subscriber, publisher) = (subscribe(&mut s, NodeId(3), "news"), s.world.connect());
    let kind = Some(crema_shard::message::KIND_ANSWERS);
    s.world.blocks.push(Block { from: Some(NodeId(3)), to: Some(NodeId(2)), kind });
    let asked = ["x", "y"].map(|payload| publish(&mut s, NodeId(2), publisher, payload));
    assert_eq!(s.answer(asked[0], 900), None);
    assert_eq!(s.answer(asked[1], 250), Some(ClientResult::Reply(Reply::Int(0))));
    assert_eq!(received(&mut s, subscriber), ["x", "y"]);
}

#[test]
fn publishers_do_not_wait_for_a_new_process_that_cannot_answer_yet() {
    let mut s = Scenario::new();
    s.world.kill(NodeId(3));
    s.run(1_000);
    s.world.blocks.push(Block { from: Some(NodeId(3)), to: None, kind: None });
    s.world.start(NodeId(3));
    let publisher = s.world.connect();
    for _ in 0..50 {
        s.run(10);
        let asked = publish(&mut s, NodeId(2), publisher, "x");
        assert_eq!(s.answer(asked, 10), Some(ClientResult::Reply(Reply::Int(0))));
    }
}

#[test]
fn the_subscribers_of_a_paused_node_miss_nothing_while_its_connections_last() {
    for (seed, pause) in [(0, 300), (1, 700), (2, 1_500), (3, 2_500)] {
        let mut s = Scenario::with_options(Options { seed, ..Options::default() }, |_| {});
        let (subscriber, publisher) = (subscribe(&mut s, NodeId(3), "news"), s.world.connect());
        let mut sent = Vec::new();
        let mut publish_for = |s: &mut Scenario, ms: u64| {
            for _ in 0..ms / 10 {
                sent.push(sent.len().to_string());
                publish(s, NodeId(1), publisher, sent.last().unwrap());
                s.run(10);
            }
        };
        publish_for(&mut s, 500);
        s.world.pause(NodeId(3));
        publish_for(&mut s, pause);
        s.world.resume(NodeId(3));
        publish_for(&mut s, 4_000);
        let got = received(&mut s, subscriber);
        assert!(got == sent, "{pause} ms: {:?}", Vec::from_iter(sent.iter().filter(|m| !got.contains(m))));
    }
}

/// Node 1 publishes for so many milliseconds. Returns the bytes that node 3 has sent meanwhile.
fn keep_publishing(s: &mut Scenario, ms: u64) -> u64 {
    let (publisher, before) = (s.world.connect(), s.world.sent_bytes(NodeId(3)));
    for _ in 0..ms {
        publish(s, NodeId(1), publisher, "x");
        s.run(1);
    }
    s.world.sent_bytes(NodeId(3)) - before
}

#[test]
fn a_busy_publisher_leaves_out_nodes_without_subscribers() {
    for (knows_version, is_left_out) in [(14, false), (15, true)] {
        let mut s = Scenario::with_options(Options { knows_version, ..Options::default() }, |_| {});
        let subscriber = subscribe(&mut s, NodeId(2), "news");
        subscribe(&mut s, NodeId(3), "other");
        s.run(5_000);
        keep_publishing(&mut s, 400);
        assert_eq!(keep_publishing(&mut s, 1_000) < 1_000, is_left_out);
        s.run(10);
        assert_eq!(received(&mut s, subscriber).len(), 1_400);
    }
}

#[test]
fn a_new_subscriber_gets_the_next_message_also_if_the_revocation_is_late_or_lost() {
    finds(Mutant::SubscribeUnderLease, |seed| {
        let mut s = Scenario::with_options(Options { seed, ..Options::default() }, |_| {});
        keep_publishing(&mut s, 400 + 50 * seed);
        match seed % 3 {
            0 => {}
            1 => _ = s.world.conditions.lags.insert((NodeId(3), NodeId(1)), 100 * MS),
            _ => s.world.blocks.push(Block {
                from: Some(NodeId(3)),
                to: Some(NodeId(1)),
                kind: Some(crema_shard::message::KIND_CONTROL),
            }),
        }
        let (began, subscriber, publisher) = (s.world.now(), subscribe(&mut s, NodeId(3), "news"), s.world.connect());
        assert!(s.world.now() - began <= [10, 110, 560][seed as usize % 3] * MS);
        publish(&mut s, NodeId(1), publisher, "next");
        s.run(10);
        received(&mut s, subscriber) == ["next"]
    });
}
