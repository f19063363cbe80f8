//! A subscriber gets each acknowledged message in order, or learns of a gap. Without a fault, there is no gap.

use super::cross_shard::four_shards;
use super::merge_mutants::finds;
use super::pubsub::{MISSED, publish, received, subscribe};
use super::*;
use crema_core::command::{List, OwnedArgs};
use crema_core::mutant::Mutant;
use crema_shard::NodeRequest;
use crema_shard::message::Kind;
use crema_shard::sim::rng::Rng;

/// Counts in d, and publishes the number.
const COUNT: &str = "eval redis.call('publish','news','script:'..redis.call('incr','d')..':') 1 d";
const COUNTING: ShardId = ShardId(2);
/// Around the sizes at which a link treats messages differently.
const SIZES: [u64; 5] = [100, 16 << 10, 32 << 10, 64 << 10, 300 << 10];

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    /// The node is cut off, and then killed.
    Vanish,
    Isolate,
    Pause,
    /// Another node ends during the pause.
    PauseAndKill,
    Reset,
}

/// Each node has a subscriber and a publisher.
struct Talk {
    s: Scenario,
    rng: Rng,
    subscribers: Vec<(NodeId, ConnId)>,
    publishers: Vec<(NodeId, ConnId)>,
    /// With the publisher and the number of each message.
    sent: Vec<((ConnId, Token), String, u64)>,
}

impl Talk {
    fn new(seed: u64) -> Talk {
        let options = Options { seed, shards: 4, ..Options::default() };
        let mut s = Scenario::with_shards(options, |world| world.worker = crate::sim::scripts::run_job);
        let subscribers = s.world.ids().into_iter().map(|node| (node, subscribe(&mut s, node, "news"))).collect();
        let publishers = s.world.ids().into_iter().map(|node| (node, s.world.connect())).collect();
        Talk { s, rng: Rng::new(seed), subscribers, publishers, sent: Vec::new() }
    }

    /// Sends bursts for so long.
    fn go_on(&mut self, ms: u64) {
        let end = self.s.world.now() + ms * MS;
        while self.s.world.now() < end {
            let (node, conn) = *self.rng.pick(&self.publishers);
            let (count, most) = (*self.rng.pick(&[1, 5, 60]), *self.rng.pick(&SIZES));
            let least = *self.rng.pick(&[0, most * 9 / 10]);
            if !self.s.world.paused(node) {
                for _ in 0..count.min((2 << 20) / most) {
                    let (number, padding) = (self.sent.len() as u64, self.rng.range(least, most) as usize);
                    let asked = publish(&mut self.s, node, conn, &format!("{node}:{number}:{}", "x".repeat(padding)));
                    self.sent.push((asked, node.to_string(), number));
                }
                self.s.begin(node, COUNT);
            }
            let pause = *self.rng.pick(&[1, 20, 150]);
            self.s.run(pause);
        }
    }

    fn kill(&mut self, node: NodeId) {
        self.s.world.kill(node);
        self.subscribers.retain(|(at, _)| *at != node);
        self.publishers.retain(|(at, _)| *at != node);
    }

    fn suffer(&mut self, fault: Fault) {
        let node = *self.rng.pick(&self.s.world.ids());
        let ([other, _], ms) = (self.s.others(node), self.rng.range(100, 3_500));
        match fault {
            Fault::Kill => return self.kill(node),
            Fault::Reset => return self.s.world.reset(node, other),
            Fault::Vanish | Fault::Isolate => self.s.world.isolate(node),
            Fault::Pause | Fault::PauseAndKill => self.s.world.pause(node),
        }
        self.go_on(ms);
        match fault {
            Fault::Vanish => self.kill(node),
            Fault::PauseAndKill => self.kill(other),
            _ => {}
        }
        self.s.world.heal_cuts();
        if self.s.world.paused(node) {
            self.s.world.resume(node);
        }
    }

    /// Checks all subscribers. Returns the number of those that have learnt of a gap.
    fn check(mut self, context: &str) -> usize {
        self.s.run(15_000);
        let count = self.s.reply_to(self.publishers[0].0, "incrby d 0")[1..].parse().unwrap();
        let is_acknowledged = |asked| matches!(self.s.answers.get(asked), Some(ClientResult::Reply(_)));
        let wanted = self.sent.iter().filter(|(asked, ..)| is_acknowledged(asked));
        let wanted = wanted.map(|(_, publisher, number)| (publisher.clone(), *number));
        let wanted = Vec::from_iter(wanted.chain((1..=count).map(|number| ("script".to_owned(), number))));
        let has_gap = |&(node, conn): &(NodeId, ConnId)| {
            let (all, mut numbers) = (received(&mut self.s, conn), BTreeMap::<&str, Vec<u64>>::new());
            for mut parts in all.iter().take_while(|text| *text != MISSED).map(|text| text.split(':')) {
                numbers.entry(parts.next().unwrap()).or_default().push(parts.next().unwrap().parse().unwrap());
            }
            assert!(numbers.values().all(|numbers| numbers.is_sorted_by(|a, b| a < b)), "{context}: {numbers:?}");
            let has =
                |(publisher, number): &(String, u64)| numbers.get(&**publisher).is_some_and(|n| n.contains(number));
            let (missing, has_gap) = (wanted.iter().find(|one| !has(one)), all.iter().any(|text| text == MISSED));
            assert!(has_gap || missing.is_none(), "{context}: node {node} lacks {missing:?} without a word");
            has_gap
        };
        self.subscribers.clone().iter().map(has_gap).filter(|has_gap| *has_gap).count()
    }
}

#[test]
fn without_a_fault_all_messages_arrive_whatever_their_sizes_and_leaders() {
    for seed in 1..=6 {
        let mut talk = Talk::new(seed);
        for _ in 0..3 {
            talk.go_on(400);
            let to = *talk.rng.pick(&talk.s.world.ids());
            talk.s.world.leader(COUNTING).into_iter().for_each(|from| talk.s.world.transfer(from, COUNTING, to));
        }
        assert_eq!(talk.check(&format!("seed {seed}")), 0, "seed {seed}");
    }
}

#[test]
fn under_faults_a_subscriber_gets_each_acknowledged_message_or_learns_of_a_gap() {
    for fault in [Fault::Kill, Fault::Vanish, Fault::Isolate, Fault::Pause, Fault::PauseAndKill, Fault::Reset] {
        for seed in 1..=4 {
            let mut talk = Talk::new(seed);
            talk.go_on(300);
            talk.suffer(fault);
            talk.go_on(300);
            talk.check(&format!("{fault:?}, seed {seed}"));
        }
    }
}

#[test]
fn only_the_subscribers_of_a_message_that_ends_with_its_leader_learn_of_a_gap() {
    finds(Mutant::SilentMessageLoss, |_| {
        let mut s = four_shards(4, 3);
        let leader = s.world.leader(COUNTING).unwrap();
        let is_outsider = |node: &NodeId| s.world.host(*node).unwrap().replicas().get(COUNTING).is_none();
        let outsider = s.world.ids().into_iter().find(is_outsider).unwrap();
        let [news, sport] = ["news", "sport"].map(|channel| subscribe(&mut s, outsider, channel));
        assert_eq!(s.reply_to(outsider, "eval redis.call('publish','sport','goal') 1 d"), "$-1");
        s.run(200);
        s.world.blocks.push(Block { from: Some(leader), to: Some(outsider), kind: Some(KIND_REQUESTS) });
        let script = s.begin(outsider, "set d 1; publish news one");
        s.run(200);
        s.world.kill(leader);
        assert!(s.text_of(script).starts_with("*2 +OK"));
        let at_reply = received(&mut s, news);
        s.run(3_000);
        assert_eq!(received(&mut s, sport), ["goal"]);
        at_reply == [MISSED]
    });
}

#[test]
fn a_sender_that_ends_just_after_it_has_gone_on_alone_causes_a_gap() {
    let [sender, receiver] = [NodeId(1), NodeId(2)];
    // Only the messages stall, or all frames do and the connection breaks.
    for kind in [Some(KIND_REQUESTS), None] {
        finds(Mutant::SenderGoesOnSilently, |seed| {
            let mut s = Scenario::with_options(Options { seed, ..Options::default() }, |_| {});
            let (news, conn) = (subscribe(&mut s, receiver, "news"), s.world.connect());
            s.run(500);
            s.world.blocks.push(Block { from: Some(sender), to: Some(receiver), kind });
            let asked = publish(&mut s, sender, conn, "one");
            s.run(20);
            if kind.is_none() {
                s.world.isolate(sender);
                s.world.reset(sender, receiver);
                s.world.reset(receiver, sender);
            }
            assert!(replied(&s.answer(asked, 6_000)));
            let process = s.world.identity(sender);
            s.world.kill(sender);
            s.world.hear_end(receiver, sender, process);
            s.run(12_000);
            received(&mut s, news).first().is_some_and(|text| text == MISSED)
        });
    }
}

#[test]
fn a_process_that_never_reaches_the_subscriber_causes_a_gap_when_its_node_returns_or_is_removed() {
    let [sender, receiver] = [NodeId(1), NodeId(2)];
    for (has_hidden_process, returns) in [(false, true), (true, true), (true, false)] {
        let mut s = Scenario::with_options(Options { nodes: 4, durable: 1_000, ..Options::default() }, |_| {});
        let news = subscribe(&mut s, receiver, "news");
        s.run(2_000);
        let process = s.world.identity(sender);
        s.world.kill(sender);
        s.world.hear_end(receiver, sender, process);
        s.run(1_000);
        if has_hidden_process {
            s.world.isolate(receiver);
            s.world.start(sender);
            s.run(2_000);
            let conn = s.world.connect();
            let asked = publish(&mut s, sender, conn, "one");
            assert!(replied(&s.answer(asked, 6_000)));
            s.world.kill(sender);
            s.run(1_000);
            s.world.heal_cuts();
            s.run(1_500);
        }
        match returns {
            true => s.world.start(sender),
            false => _ = s.world.change_voters(receiver, &[sender], false),
        }
        s.run(5_000);
        assert_eq!(received(&mut s, news), Vec::from_iter(has_hidden_process.then_some(MISSED)));
    }
}

#[test]
fn a_process_that_the_table_lacks_publishes_nothing_without_a_node() {
    let (mut s, [sender, receiver]) = (Scenario::new(), [NodeId(1), NodeId(2)]);
    s.world.isolate(receiver);
    s.world.kill(sender);
    s.world.start(sender);
    s.run(3_000);
    let conn = s.world.connect();
    let asked = publish(&mut s, sender, conn, "one");
    let result = s.answer(asked, 6_000);
    assert!(matches!(result, Some(ClientResult::NotApplied(crema_shard::Refusal::Busy(_)))), "{result:?}");
    s.world.heal_cuts();
    s.run(3_000);
    let asked = publish(&mut s, sender, conn, "two");
    assert!(replied(&s.answer(asked, 6_000)));
}

#[test]
fn a_partition_that_never_heals_hides_no_acknowledged_message() {
    // Of three nodes, one cannot serve. Of five, two can.
    for (nodes, cut_off, is_acknowledged) in [(3, 1, false), (5, 2, true)] {
        finds(Mutant::PartitionHidesMessages, |_| {
            let mut s = four_shards(nodes, 3);
            let has_replica = |node: &NodeId| s.world.host(*node).unwrap().replicas().get(COUNTING).is_some();
            let few = Vec::from_iter(s.world.ids().into_iter().filter(has_replica).take(cut_off));
            let others = Vec::from_iter(s.world.ids().into_iter().filter(|node| !few.contains(node)));
            few.iter().for_each(|one| others.iter().for_each(|other| s.world.cut(*one, *other)));
            s.run(14_000);
            let (news, conn) = (subscribe(&mut s, others[0], "news"), s.world.connect());
            let asked = publish(&mut s, few[0], conn, "one");
            let has_reply = replied(&s.answer(asked, 6_000));
            s.run(10_500);
            has_reply == is_acknowledged && received(&mut s, news).contains(&MISSED.to_owned()) == is_acknowledged
        });
    }
}

#[test]
fn nodes_without_a_common_neighbour_hide_no_acknowledged_message() {
    let mut s = Scenario::with_options(Options { nodes: 5, ..Options::default() }, |_| {});
    let (voters, others): (Vec<_>, Vec<_>) = s.world.ids().into_iter().partition(|node| s.replica(*node).is_some());
    let [sender, receiver] = [others[0], others[1]];
    [(sender, receiver), (sender, voters[2]), (receiver, voters[0]), (receiver, voters[1])]
        .into_iter()
        .for_each(|(a, b)| s.world.cut(a, b));
    s.run(16_000);
    let (news, conn) = (subscribe(&mut s, receiver, "news"), s.world.connect());
    let asked = publish(&mut s, sender, conn, "one");
    assert!(replied(&s.answer(asked, 6_000)));
    s.run(10_500);
    assert_eq!(received(&mut s, news), [MISSED]);
}

#[test]
fn a_new_subscriber_gets_no_message_that_was_acknowledged_before() {
    let [sender, receiver] = [NodeId(1), NodeId(2)];
    finds(Mutant::OldMessagesForNewSubscriber, |seed| {
        let mut s = Scenario::with_options(Options { seed, ..Options::default() }, |_| {});
        let (old, conn) = (subscribe(&mut s, receiver, "news"), s.world.connect());
        s.run(500);
        s.world.pause(receiver);
        let asked = publish(&mut s, sender, conn, "one");
        assert!(replied(&s.answer(asked, 2_000)));
        s.world.resume(receiver);
        let new = subscribe(&mut s, receiver, "news");
        publish(&mut s, sender, conn, "two");
        s.run(2_000);
        assert_eq!(received(&mut s, old), ["one", "two"]);
        received(&mut s, new) == ["two"]
    });
}

#[test]
fn a_sender_whose_clock_is_ahead_reaches_no_new_subscriber_with_an_old_message() {
    let [sender, receiver] = [NodeId(1), NodeId(2)];
    let mut s = Scenario::new();
    s.world.jump_wall(sender, 3_600_000);
    let (old, conn) = (subscribe(&mut s, receiver, "news"), s.world.connect());
    s.run(500);
    s.world.conditions.lags.extend([sender, NodeId(3)].map(|from| ((from, receiver), 2_000 * MS)));
    s.world.pause(receiver);
    let asked = publish(&mut s, sender, conn, "one");
    assert!(replied(&s.answer(asked, 2_000)));
    s.world.resume(receiver);
    let new = subscribe(&mut s, receiver, "news");
    s.run(4_000);
    assert_eq!([old, new].map(|conn| received(&mut s, conn)), [["one"], [MISSED]]);
}

fn list_channels(s: &mut Scenario, node: NodeId) -> Reply {
    let conn = s.world.connect();
    let token = s.world.pubsub(node, conn, &NodeRequest::List { kind: Kind::Channel, pattern: None }, PATIENCE);
    let Some(ClientResult::Reply(reply)) = s.answer((conn, token), 6_000) else { panic!("no reply") };
    reply
}

#[test]
fn a_list_of_channels_is_whole_or_an_error() {
    let (mut s, [here, there]) = (Scenario::new(), [NodeId(1), NodeId(2)]);
    let conn = s.world.connect();
    for first in (0..40_000).step_by(10_000) {
        let names = Vec::from_iter((first..first + 10_000).map(|number| format!("channel:{number}")));
        let names = OwnedArgs::new(names.iter().map(String::as_bytes));
        let request = NodeRequest::Subscribe { kind: Kind::Channel, names: List::Args(names.args(), 0) };
        let token = s.world.pubsub(there, conn, &request, PATIENCE);
        assert!(replied(&s.answer((conn, token), 1_000)));
        assert!(matches!(list_channels(&mut s, here), Reply::Array(names) if names.len() == first + 10_000));
    }
    s.world.blocks.push(Block { from: Some(here), to: Some(there), kind: Some(KIND_REQUESTS) });
    assert!(matches!(list_channels(&mut s, here), Reply::Encoded(text) if text.starts_with(b"-TRYAGAIN")));
    s.world.kill(there);
    s.run(1_000);
    assert_eq!(list_channels(&mut s, here), Reply::Array(Vec::new()));
}
