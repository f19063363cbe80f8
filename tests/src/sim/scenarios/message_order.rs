//! All subscribers see one order, and that of scripts and transactions is the order of their commits.

use super::cross_shard::four_shards;
use super::merge_mutants::finds;
use super::pubsub::{MISSED, publish, received, subscribe};
use super::*;
use crema_core::Slot;
use crema_core::mutant::Mutant;
use crema_shard::shape::Change;
use crema_shard::sim::rng::Rng;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// Has the key d.
const COUNTING: ShardId = ShardId(2);
/// Counts in d, and publishes the number. The number of keys follows.
const COUNT: &str = "eval redis.call('publish','news',redis.call('incr','d'))";

fn subscribe_all(s: &mut Scenario) -> Vec<ConnId> {
    s.world.ids().into_iter().map(|node| subscribe(s, node, "news")).collect()
}

fn has_replica(s: &Scenario, node: NodeId) -> bool {
    s.world.host(node).is_some_and(|host| host.replicas().get(COUNTING).is_some())
}

/// A slow link to it delays no commit of the counting shard.
fn without_replica(s: &Scenario) -> NodeId {
    s.world.ids().into_iter().find(|node| !has_replica(s, *node)).unwrap()
}

fn heir_of(s: &Scenario, leader: NodeId) -> NodeId {
    s.world.ids().into_iter().find(|node| *node != leader && has_replica(s, *node)).unwrap()
}

/// Each link gets another delay of up to so many milliseconds.
fn delay_links(s: &mut Scenario, rng: &mut Rng, most_ms: u64) {
    for from in s.world.ids() {
        for to in s.world.ids() {
            s.world.conditions.lags.insert((from, to), rng.below(most_ms * MS));
        }
    }
}

fn numbers(s: &mut Scenario, subscriber: ConnId) -> Vec<u64> {
    received(s, subscriber).iter().take_while(|text| *text != MISSED).map(|text| text.parse().unwrap()).collect()
}

/// Nodes 1 and 2 publish each 10 ms. Returns the number of messages.
fn publish_at_two_nodes(s: &mut Scenario, publishers: [ConnId; 2], ms: u64) -> usize {
    for _ in 0..ms / 10 {
        for (node, publisher) in NODES.into_iter().zip(publishers) {
            publish(s, node, publisher, &format!("{node} {:020}", s.world.now()));
        }
        s.run(10);
    }
    2 * (ms / 10) as usize
}

#[test]
fn all_subscribers_see_one_order_whatever_the_links_and_clocks_do() {
    finds(Mutant::MessagesWithoutStamps, |seed| {
        let (mut s, mut rng) = (Scenario::with_options(Options { seed, ..Options::default() }, |_| {}), Rng::new(seed));
        let (subscribers, publishers) = (subscribe_all(&mut s), [s.world.connect(), s.world.connect()]);
        s.world.jump_wall(*rng.pick(&NODES), *rng.pick(&[-3_600_000, 0, 20, 3_600_000]));
        delay_links(&mut s, &mut rng, 30);
        let sent = publish_at_two_nodes(&mut s, publishers, 1_000);
        s.run(300);
        let first = received(&mut s, subscribers[0]);
        assert_eq!(first.len(), sent);
        assert!(["1 ", "2 "].iter().all(|node| first.iter().filter(|text| text.starts_with(node)).is_sorted()));
        subscribers.iter().all(|subscriber| received(&mut s, *subscriber) == first)
    });
}

#[test]
fn the_subscriber_of_a_paused_node_gets_the_same_order_or_learns_of_a_gap() {
    for (pause, has_gap) in [(300, false), (1_500, false), (2_500, false), (5_000, true)] {
        let mut s = Scenario::new();
        let (subscribers, publishers) = (subscribe_all(&mut s), [s.world.connect(), s.world.connect()]);
        publish_at_two_nodes(&mut s, publishers, 100);
        s.world.pause(NodeId(3));
        publish_at_two_nodes(&mut s, publishers, pause);
        s.world.resume(NodeId(3));
        s.run(3_000);
        let [all, got] = [0, 2].map(|i| received(&mut s, subscribers[i]));
        let before_gap = got.split(|text| text == MISSED).next().unwrap();
        match has_gap {
            true => assert!(before_gap.len() < got.len() && all.starts_with(before_gap), "{pause} ms: {got:?}"),
            false => assert_eq!(got, all, "{pause} ms"),
        }
    }
}

#[test]
fn the_only_subscriber_gets_messages_in_order_although_its_node_has_paused() {
    for (first, second) in [(0, 1), (1, 0)] {
        let mut s = Scenario::new();
        let (subscriber, publishers) = (subscribe(&mut s, NodeId(3), "news"), [s.world.connect(), s.world.connect()]);
        // The publishers' nodes learn that no other node has a subscriber.
        publish_at_two_nodes(&mut s, publishers, 8_000);
        s.world.pause(NodeId(3));
        for (i, payload) in [(first, "1"), (second, "2")] {
            let asked = publish(&mut s, NODES[i], publishers[i], payload);
            assert!(replied(&s.answer(asked, 1_500)));
        }
        s.world.resume(NodeId(3));
        s.run(1_000);
        assert!(received(&mut s, subscriber).ends_with(&["1", "2"].map(String::from)));
    }
}

#[test]
fn a_burst_on_a_slow_link_waits_beyond_its_deadline_and_disconnects_no_subscriber() {
    let mut s = Scenario::new();
    let (subscribers, [large, small]) = (subscribe_all(&mut s), [s.world.connect(), s.world.connect()]);
    s.world.conditions.bandwidth = Some(4_000_000);
    // They would take 10 s.
    let burst = Vec::from_iter((0..200).map(|i| publish(&mut s, NodeId(1), large, &format!("{i:100}").repeat(1_000))));
    for i in 0..80 {
        publish(&mut s, NodeId(2), small, &i.to_string());
        s.run(100);
    }
    assert!(burst.into_iter().all(|asked| replied(&s.answer(asked, 1_000))));
    s.run(500);
    let all = received(&mut s, subscribers[0]);
    assert_eq!(all.len(), 200 + 80);
    assert!(subscribers[1..].iter().all(|subscriber| received(&mut s, *subscriber) == all));
}

/// Clients of all nodes count with these endings of the script, and `between` runs after each round. Returns whether all
/// subscribers have got each number in its order.
fn counts_in_order(s: &mut Scenario, endings: &[&str], mut between: impl FnMut(&mut Scenario, usize)) -> bool {
    let (subscribers, nodes, mut sent) = (subscribe_all(s), s.world.ids(), Vec::new());
    // The first subscriber gets the messages of the counting shard late.
    let slow =
        (s.world.leader(COUNTING).unwrap(), *nodes.iter().rfind(|n| Some(**n) != s.world.leader(COUNTING)).unwrap());
    s.world.conditions.lags.insert(slow, 40 * MS);
    for round in 0..60 {
        sent.push(s.begin(nodes[round % nodes.len()], &format!("{COUNT} {}", endings[round % endings.len()])));
        s.run(3);
        between(s, round);
    }
    sent.into_iter().for_each(|sent| {
        assert_eq!(s.text_of(sent), "$-1", "{:?}\n{}", numbers(s, subscribers[0]), s.world.trace.tail(60))
    });
    subscribers.into_iter().all(|subscriber| numbers(s, subscriber) == Vec::from_iter(1..=60))
}

#[test]
fn messages_follow_their_commits_whichever_shard_coordinates() {
    for replicas in [1, 3] {
        for endings in [&["1 d", "1 d", "2 a d"][..], &["1 d", "1 c", "1 d", "1 a"]] {
            // Without a replica at the coordinator, each command of a script crosses the slow link. More would miss their deadline.
            let pause = |s: &mut Scenario, _| s.run(if replicas == 1 { 60 } else { 0 });
            assert!(counts_in_order(&mut four_shards(4, replicas), endings, pause), "{replicas} {endings:?}");
        }
    }
}

#[test]
fn the_next_owner_of_a_key_does_not_overtake_a_slow_message() {
    finds(Mutant::LockOvertakesMessages, |seed| {
        let mut s = four_shards(4, 3);
        let (old, outsider) = (s.world.leader(COUNTING).unwrap(), without_replica(&s));
        let subscriber = subscribe(&mut s, outsider, "news");
        assert_eq!(s.reply_to(old, &format!("{COUNT} 1 d")), "$-1");
        s.world.conditions.lags.insert((old, outsider), 450 * MS);
        // The new shard gets d, and then another leader.
        let (child, heir) = (ShardId(4), heir_of(&s, old));
        for step in 0..300 {
            if step == [0, 1, 2, 4, 8, 16][seed as usize - 1] {
                s.begin(old, &format!("{COUNT} 1 d"));
            }
            match s.world.leader(child) {
                Some(leader) if leader != old && step > 16 => break,
                Some(leader) if leader != old => {}
                Some(_) => s.world.transfer(old, child, heir),
                None => s
                    .world
                    .ids()
                    .into_iter()
                    .for_each(|node| s.world.reshape(node, Change::Split(COUNTING, Slot(9_000)))),
            }
            s.run(10);
        }
        assert_eq!(s.reply_to(heir, &format!("{COUNT} 1 d")), "$-1");
        s.run(3_000);
        let got = received(&mut s, subscriber);
        got.len() >= 3 && got.iter().filter(|text| *text != MISSED).is_sorted()
    });
}

#[test]
fn messages_follow_their_commits_through_leader_transfers() {
    finds(Mutant::TransferOvertakesMessages, |seed| {
        counts_in_order(&mut four_shards(3, 3), &["1 d"], |s, round| {
            if let Some(from) = s.world.leader(COUNTING).filter(|_| round as u64 % 20 == seed) {
                s.world.transfer(from, COUNTING, s.others(from)[0]);
            }
        })
    });
}

#[test]
fn messages_follow_their_commits_through_a_split_and_a_merge() {
    for change in [Change::Split(COUNTING, Slot(9_000)), Change::Merge(ShardId(1), COUNTING)] {
        let mut s = four_shards(3, 3);
        let is_in_order = counts_in_order(&mut s, &["1 d"], |s, round| {
            s.world.reshape(NODES[round % 3], change);
            s.run(30);
        });
        assert!(is_in_order && s.world.shards().len() != 4, "{change:?}");
    }
}

#[test]
fn the_late_message_of_a_deposed_leader_does_not_follow_those_of_the_next_one() {
    finds(Mutant::DeposedLeaderPublishes, |seed| {
        let mut s = four_shards(4, 3);
        let old = s.world.leader(COUNTING).unwrap();
        let (other, heir) = (without_replica(&s), heir_of(&s, old));
        let subscriber = subscribe(&mut s, other, "news");
        assert_eq!(s.reply_to(old, &format!("{COUNT} 1 d")), "$-1");
        // The offer waits behind a burst, for longer than an election takes.
        s.world.conditions.bandwidth = Some(4_000_000);
        let publisher = s.world.connect();
        (0..120 + 5 * seed).for_each(|_| _ = publish(&mut s, old, publisher, &"x".repeat(100_000)));
        s.begin(old, &format!("{COUNT} 1 d"));
        s.run(400);
        s.world.blocks.push(Block { from: Some(old), to: None, kind: Some(crema_shard::message::KIND_RAFT) });
        s.wait(2_500, "another leader", |world| world.leader(COUNTING).is_some_and(|leader| leader != old));
        assert_eq!(s.reply_to(heir, &format!("{COUNT} 1 d")), "$-1");
        s.run(8_000);
        let got = Vec::from_iter(received(&mut s, subscriber).into_iter().filter(|text| text.len() < 10));
        got == ["1", MISSED, "3", MISSED]
    });
}

#[test]
fn a_transfer_waits_for_the_messages_on_a_slow_link() {
    let mut s = four_shards(4, 3);
    let old = s.world.leader(COUNTING).unwrap();
    let (other, heir) = (without_replica(&s), heir_of(&s, old));
    let subscriber = subscribe(&mut s, other, "news");
    s.world.conditions.lags.insert((old, other), 400 * MS);
    s.begin(old, &format!("{COUNT} 1 d"));
    s.run(30);
    s.world.transfer(old, COUNTING, heir);
    s.run(350);
    assert_eq!(s.reply_to(heir, &format!("{COUNT} 1 d")), "$-1");
    s.run(3_000);
    assert_eq!(received(&mut s, subscriber), ["1", "2"]);
}

#[test]
fn a_transaction_publishes_once_in_its_order_also_after_its_client_has_left() {
    let mut s = four_shards(3, 3);
    let subscriber = subscribe(&mut s, NodeId(3), "news");
    for (keys, replies) in [("d", ":1 :1 $-1 :1"), ("a", ":1 :1 $-1 :1")] {
        let line = format!("publish news first; incr {keys}2; {COUNT} 1 d; publish news last");
        assert_eq!(s.reply_to(NodeId(1), &line), format!("*4 {replies}"));
    }
    let leader = s.world.leader(COUNTING).unwrap();
    s.others(leader).into_iter().for_each(|to| _ = s.world.conditions.lags.insert((leader, to), 20 * MS));
    assert_eq!(s.reply_to(leader, "incr d"), ":3");
    let (_, (conn, _), _) = s.begin(leader, "incr d; publish news left");
    s.run(5);
    s.world.close(leader, conn);
    s.run(200);
    assert_eq!(received(&mut s, subscriber), ["first", "1", "last", "first", "2", "last", "left"]);
}

#[test]
fn subscribers_learn_of_the_dropped_messages_of_a_client_that_has_left() {
    let mut s = Scenario::new();
    let (subscribers, publisher) = (subscribe_all(&mut s), s.world.connect());
    let bystander = subscribe(&mut s, NodeId(2), "sports");
    s.world.conditions.bandwidth = Some(4_000_000);
    // They would take 10 s.
    (0..200).for_each(|i| _ = publish(&mut s, NodeId(1), publisher, &format!("{i:100}").repeat(1_000)));
    s.run(10);
    s.world.close(NodeId(1), publisher);
    s.run(8_000);
    for subscriber in subscribers {
        let got = received(&mut s, subscriber);
        assert!((50..200).contains(&got.len()) && got.last().unwrap() == MISSED, "{}", got.len());
    }
    assert!(received(&mut s, bystander).is_empty());
}

#[test]
fn large_writes_on_a_slow_link_do_not_starve_a_message() {
    let mut s = Scenario::new();
    let (leader, writer, publisher) = (s.leader(), s.world.connect(), s.world.connect());
    let gateway = s.others(leader)[0];
    let subscriber = subscribe(&mut s, leader, "news");
    s.world.conditions.bandwidth = Some(4_000_000);
    let (write, payload) = (set(&"v".repeat(100_000)), "m".repeat(100_000));
    // They take 4 s.
    let writes = Vec::from_iter((0..160).map(|_| s.ask(gateway, writer, "k", &write, PATIENCE)));
    s.run(200);
    let asked = publish(&mut s, gateway, publisher, &payload);
    assert_eq!(s.answer(asked, 1_500), Some(ClientResult::Reply(Reply::Int(1))));
    assert!(received(&mut s, subscriber) == [payload] && !s.answers.contains_key(&writes[159]));
}

#[test]
fn a_subscriber_that_leaves_before_the_delivery_does_not_count() {
    let mut s = Scenario::new();
    let (subscribers, publisher) = (subscribe_all(&mut s), s.world.connect());
    s.world.conditions.lags.insert((NodeId(3), NodeId(1)), 100 * MS);
    let sent = ["1", "2"].map(|payload| publish(&mut s, NodeId(1), publisher, payload));
    s.run(50);
    s.world.close(NodeId(2), subscribers[1]);
    assert_eq!(sent.map(|asked| s.answer(asked, 1_000)), [2, 2].map(|n| Some(ClientResult::Reply(Reply::Int(n)))));
}
