use super::feed::{Feed, Need};
use super::*;
use crate::input::ReadLevel;
use crate::input::Token;
use crate::links::link::Room;
use crate::memory::Ledger;
use crate::message::MAX_CHANNEL_BYTES;
use crate::message::{Answer, EventClasses};
use crema_core::command::{List, OwnedArgs};
use crema_core::shard_state::changes::{Event, EventBatch, KeyEvent, Position};
use crema_core::{Epoch, LogIndex, Outcome, ShardId, SlotRange, slot_of};
use std::collections::BTreeMap;

const HERE: ConnId = ConnId(1);

struct Node {
    pubsub: PubSub,
    deliveries: Vec<Delivery>,
    done: Vec<Completion>,
    account: Arc<Account>,
    others: Vec<NodeId>,
    silent: Option<NodeId>,
}

impl Node {
    fn new(others: &[u64]) -> Node {
        let account = Ledger::new(1 << 20).open();
        let others = others.iter().copied().map(NodeId).collect();
        Node { pubsub: PubSub::default(), deliveries: Vec::new(), done: Vec::new(), account, others, silent: None }
    }

    fn send(&mut self, conn: ConnId, request: &NodeRequest<'_>) {
        let (level, target, ops) = (ReadLevel::Linearizable, crate::Target::Nodes, request.encode());
        let request = ClientRequest {
            conn,
            token: Token(0),
            target,
            write: false,
            level,
            ops,
            room: 0,
            deadline: MonoTime(9),
            planned_in: crate::ANY_EPOCH,
            permitted_in: crate::ANY_EPOCH,
            is_ordered: false,
            follows: None,
        };
        let (deliveries, done) = (&mut self.deliveries, &mut self.done);
        let at = At { now: MonoTime(1), account: Some(&self.account) };
        let peers = self.others.iter().map(|&node| Peer { node, answers: self.silent != Some(node) });
        self.pubsub.submit(request, at, peers, deliveries, done);
    }

    fn ask(&mut self, conn: ConnId, request: &NodeRequest<'_>) -> Reply {
        self.send(conn, request);
        self.reply().expect("answered at once")
    }

    fn reply(&mut self) -> Option<Reply> {
        match self.done.pop()?.result {
            ClientResult::Reply(reply) => Some(reply),
            other => panic!("{other:?}"),
        }
    }

    /// Connection, channel and payload.
    fn delivered(&mut self) -> Vec<(u64, String, String)> {
        let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        let message = |Delivery { conn, content }| match content {
            Content::Message(message) => (conn.0, text(&message.channel), text(&message.payload)),
            other => panic!("{other:?}"),
        };
        self.deliveries.drain(..).map(message).collect()
    }

    /// This node leads the lower half of the slots.
    fn report(&mut self, changes: Vec<KeyEvent<'_>>) {
        let next = Position { epoch: Epoch(0), index: LogIndex(1) };
        let map = crate::SlotMap::by_id([0, 8192].map(|start| SlotRange { start, end: start + 8192 }));
        let shards = Shards {
            tracker: 7,
            map: &map,
            lineage: &Default::default(),
            is_led: &|shard| shard == ShardId(0),
            client_of: &|_, _| None,
        };
        self.pubsub.events.take(
            ShardId(0),
            &EventBatch { changes, ..EventBatch::empty(next, false) }.encode().into(),
            &shards,
        );
        self.pubsub.events.report(&self.pubsub.subscriptions, &mut self.deliveries);
    }

    fn cache(&mut self, keys: &str) {
        let at = At { now: MonoTime(1), account: None };
        self.pubsub.events.caches.will_read(
            HERE,
            List::Args(names(keys).args(), 0),
            |_| true,
            at,
            &mut self.deliveries,
        );
    }

    fn sent(&mut self) -> Vec<(NodeId, u64)> {
        let room = |node: &NodeId| (*node, Room { small: usize::MAX, large: usize::MAX });
        let mut rooms = self.others.iter().map(room).collect();
        let mut sent = Vec::new();
        self.pubsub.questions.poll(NodeId(1), &mut rooms, &mut sent);
        sent.into_iter().map(|(node, request)| (node, request.id)).collect()
    }
}

fn names(text: &str) -> OwnedArgs {
    OwnedArgs::new(text.split(' ').filter(|name| !name.is_empty()).map(str::as_bytes))
}

fn subscribe(node: &mut Node, conn: ConnId, kind: Kind, text: &str) -> Reply {
    node.ask(conn, &NodeRequest::Subscribe { kind, names: List::Args(names(text).args(), 0) })
}

fn unsubscribe(node: &mut Node, kind: Kind, text: &str) -> Reply {
    node.ask(HERE, &NodeRequest::Unsubscribe { kind, names: List::Args(names(text).args(), 0) })
}

fn publish<'a>(channel: &'a str, payload: &'a str) -> NodeRequest<'a> {
    NodeRequest::Publish { kind: Kind::Channel, channel: channel.as_bytes(), payload: payload.as_bytes() }
}

fn counted(pairs: &[(&str, i64)]) -> Reply {
    let name = |name: &str| if name.is_empty() { Reply::Nil } else { bulk(name.as_bytes()) };
    Reply::Array(pairs.iter().flat_map(|(n, count)| [name(n), Reply::Int(*count)]).collect())
}

#[test]
fn each_subscription_gets_the_message_once() {
    let mut n = Node::new(&[]);
    assert_eq!(subscribe(&mut n, HERE, Kind::Channel, "a b a"), counted(&[("a", 1), ("b", 2), ("a", 2)]));
    assert_eq!(subscribe(&mut n, HERE, Kind::Pattern, "a*"), counted(&[("a*", 3)]));
    assert_eq!(subscribe(&mut n, HERE, Kind::ShardChannel, "a"), counted(&[("a", 1)]));
    assert_eq!(subscribe(&mut n, ConnId(2), Kind::Channel, "a"), counted(&[("a", 1)]));
    assert_eq!(n.ask(HERE, &publish("a", "x")), Reply::Int(3));
    let a = |conn| (conn, "a".to_owned(), "x".to_owned());
    let is_last = matches!(&n.deliveries[2].content, Content::Message(message) if message.pattern == "a*");
    assert!(is_last, "patterns come after channels");
    assert_eq!(n.delivered(), [a(1), a(2), a(1)]);
    let sharded = NodeRequest::Publish { kind: Kind::ShardChannel, channel: b"a", payload: b"y" };
    assert_eq!((n.ask(HERE, &sharded), n.delivered().len()), (Reply::Int(1), 1));
    assert_eq!(n.ask(HERE, &publish("c", "x")), Reply::Int(0));
}

#[test]
fn unsubscribe_names_everything_that_it_ended() {
    let mut n = Node::new(&[]);
    subscribe(&mut n, HERE, Kind::Channel, "a b c");
    subscribe(&mut n, HERE, Kind::Pattern, "p*");
    assert_eq!(unsubscribe(&mut n, Kind::Channel, "b x"), counted(&[("b", 3), ("x", 3)]));
    assert_eq!(unsubscribe(&mut n, Kind::Channel, ""), counted(&[("a", 2), ("c", 1)]));
    assert_eq!(unsubscribe(&mut n, Kind::Channel, ""), counted(&[("", 1)]));
    assert_eq!(unsubscribe(&mut n, Kind::Pattern, ""), counted(&[("p*", 0)]));
    assert_eq!((n.ask(HERE, &publish("a", "x")), n.account.bytes()), (Reply::Int(0), 0));
}

#[test]
fn the_reply_is_the_sum_of_all_live_nodes() {
    let mut n = Node::new(&[2, 3, 4]);
    subscribe(&mut n, HERE, Kind::Channel, "a");
    n.send(HERE, &publish("a", "x"));
    assert_eq!(n.delivered().len(), 1);
    let sent = n.sent();
    assert_eq!(sent.iter().map(|(node, _)| node.0).collect::<Vec<_>>(), [2, 3, 4]);
    let id = sent[0].1;
    let five = || Answer::Outcome(Outcome::Reply(Reply::Int(5)));
    n.pubsub.questions.answered(NodeId(2), id, five(), &mut n.done);
    n.pubsub.questions.answered(NodeId(2), id, five(), &mut n.done);
    n.pubsub.questions.node_lost(NodeId(3), false, &mut n.done);
    assert_eq!(n.reply(), None, "node 4 has not answered");
    n.pubsub.questions.answered(NodeId(4), id, five(), &mut n.done);
    assert_eq!(n.reply(), Some(Reply::Int(11)));
}

#[test]
fn a_silent_node_delays_the_reply_only_until_the_deadline() {
    let mut n = Node::new(&[2]);
    n.send(HERE, &publish("a", "x"));
    n.pubsub.questions.tick(MonoTime(8), |_| false, &mut n.done);
    assert_eq!(n.reply(), None);
    n.pubsub.questions.tick(MonoTime(9), |_| false, &mut n.done);
    assert_eq!((n.reply(), n.sent()), (Some(Reply::Int(0)), vec![]));
}

#[test]
fn a_message_for_a_silent_node_is_sent_if_there_is_room_and_never_waits() {
    let mut n = Node::new(&[2]);
    n.silent = Some(NodeId(2));
    assert_eq!(n.ask(HERE, &publish("a", "x")), Reply::Int(0));
    assert_eq!(n.sent(), [(NodeId(2), 1)]);
    n.ask(HERE, &publish("a", "y"));
    n.pubsub.questions.poll(NodeId(1), &mut BTreeMap::from([(NodeId(2), Room::default())]), &mut Vec::new());
    assert_eq!(n.sent(), []);
    n.ask(HERE, &NodeRequest::CountPatterns);
    assert_eq!(n.sent(), []);
}

#[test]
fn a_closed_client_leaves_nothing_behind() {
    let mut n = Node::new(&[2]);
    subscribe(&mut n, HERE, Kind::Channel, "a b");
    subscribe(&mut n, HERE, Kind::Pattern, "a*");
    assert!(n.account.bytes() > 600);
    n.send(HERE, &publish("a", "x"));
    n.send(HERE, &NodeRequest::CountPatterns);
    n.send(HERE, &NodeRequest::CountPatterns);
    n.pubsub.connection_closed(HERE, &mut n.deliveries);
    assert_eq!((n.account.bytes(), n.sent()), (0, vec![]));
    assert!(n.pubsub.questions.is_empty());
}

#[test]
fn a_second_call_of_tracking_forgets_no_key() {
    let mut n = Node::new(&[]);
    let (first, second) = (ConnId(5), ConnId(6));
    n.send(HERE, &NodeRequest::TrackingOn { redirect: Some(Redirect::Here(first.0)), prefixes: None, no_loop: false });
    n.cache("k");
    n.send(HERE, &NodeRequest::TrackingOn { redirect: Some(Redirect::Here(second.0)), prefixes: None, no_loop: false });
    let changes = vec![KeyEvent { db: 0, event: Event::Set, key: b"k" }];
    n.report(changes);
    let expected = Delivery { conn: second, content: Content::Invalidate(Bytes::from_static(b"k")) };
    assert_eq!(std::mem::take(&mut n.deliveries), [expected]);
    n.pubsub.connection_closed(second, &mut n.deliveries);
    assert_eq!(n.deliveries, [Delivery { conn: HERE, content: Content::RedirectClosed }]);
}

#[test]
fn patterns_that_take_long_are_limited() {
    let mut n = Node::new(&[]);
    let refused = Reply::Error(OpError::TooManyPatterns);
    for i in 0..16 {
        assert_ne!(subscribe(&mut n, HERE, Kind::Pattern, &format!("*{i:01000}?*b")), refused, "{i}");
    }
    let (slow, fast) = (format!("*{:01000}?*b", 99), format!("*{:01000}*b", 99));
    assert_eq!(subscribe(&mut n, HERE, Kind::Pattern, &slow), refused);
    assert_ne!(subscribe(&mut n, HERE, Kind::Pattern, &fast), refused);
    n.ask(HERE, &NodeRequest::UnsubscribeAll);
    assert_eq!(n.pubsub.subscriptions.steps, 0);
    assert_ne!(subscribe(&mut n, HERE, Kind::Pattern, &slow), refused);
}

#[test]
fn a_node_takes_ten_thousand_usual_patterns() {
    let mut n = Node::new(&[]);
    n.account = Ledger::new(16 << 20).open();
    for i in 0..=10_000 {
        let pattern = if i % 2 == 0 { format!("tenant:{i}:*:events") } else { format!("*:{i}:*") };
        let error = Some(subscribe(&mut n, HERE, Kind::Pattern, &pattern)).filter(|r| matches!(r, Reply::Error(_)));
        assert_eq!(error, (i == 10_000).then_some(Reply::Error(OpError::TooManyPatterns)), "{i}");
    }
    assert_eq!(n.ask(HERE, &publish("tenant:9998:x:events", "m")), Reply::Int(1));
}

#[test]
fn a_message_counts_once_until_its_last_subscriber_has_it() {
    let mut n = Node::new(&[]);
    (1..=20).for_each(|conn| _ = subscribe(&mut n, ConnId(conn), Kind::Pattern, "* a* *b"));
    n.ask(HERE, &publish("ab", &"m".repeat(100_000)));
    let (memory, deliveries) = (Ledger::new(1 << 20), std::mem::take(&mut n.deliveries));
    let account = memory.open();
    let mut unread = Vec::from_iter(deliveries.into_iter().map(|delivery| (delivery.count(&account), delivery)));
    assert!((100_000..110_000).contains(&memory.used()) && account.unread() > 60 * 100_000, "{memory:?}");
    unread.truncate(1);
    assert!((100_000..101_000).contains(&memory.messages()));
    unread.clear();
    assert_eq!((memory.used(), memory.messages(), account.unread()), (0, 0, 0));
}

#[test]
fn subscriptions_need_memory() {
    let mut n = Node::new(&[]);
    n.account = Ledger::new(1000).open();
    assert_eq!(subscribe(&mut n, HERE, Kind::Channel, "a b"), counted(&[("a", 1), ("b", 2)]));
    let refused = subscribe(&mut n, HERE, Kind::Channel, "a c d e f");
    assert_eq!(refused, Reply::Error(OpError::OutOfMemory));
    assert_eq!(
        subscribe(&mut n, HERE, Kind::Channel, "c"),
        counted(&[("c", 3)]),
        "the refused names are not subscribed"
    );
}

#[test]
fn names_of_all_nodes_are_listed_once() {
    let mut n = Node::new(&[2]);
    subscribe(&mut n, HERE, Kind::Channel, "news:a news:b other");
    let pattern = names("news:*");
    let list = NodeRequest::List { kind: Kind::Channel, pattern: Some(List::Args(pattern.args(), 0)) };
    n.send(HERE, &list);
    n.send(HERE, &NodeRequest::CountPatterns);
    assert!(n.pubsub.questions.next_list().is_none(), "one list at a time");
    let id = n.sent()[0].1;
    let found = Reply::Array(vec![bulk(b"news:b"), bulk(b"news:c")]);
    n.pubsub.questions.answered(NodeId(2), id, Answer::Outcome(Outcome::Reply(found)), &mut n.done);
    let all = ["news:a", "news:b", "news:c"].map(|name| bulk(name.as_bytes()));
    assert_eq!(n.reply(), Some(Reply::Array(all.to_vec())));
    assert!(n.pubsub.questions.next_list().is_some());
    let channels = names("news:a x");
    let count = NodeRequest::Count { kind: Kind::Channel, channels: List::Args(channels.args(), 0) };
    n.others.clear();
    assert_eq!(n.ask(HERE, &count), counted(&[("news:a", 1), ("x", 0)]));
}

#[test]
fn other_nodes_cannot_subscribe_or_exceed_limits() {
    let long = "x".repeat(MAX_CHANNEL_BYTES + 1);
    for bad in [NodeRequest::UnsubscribeAll, publish(&long, "")] {
        assert!(NodeRequest::check_from_node(&bad.encode()).is_err(), "{bad:?}");
    }
    let good = publish("a", "b").encode();
    assert_eq!(NodeRequest::check_from_node(&good), Ok(()));
    for cut in 0..good.len() {
        assert!(NodeRequest::check_from_node(&good[..cut]).is_err());
    }
}

#[test]
fn a_shard_is_fresh_only_after_it_knows_this_tracker() {
    let mut feed = Feed::default();
    let member = [(NodeId(1), crema_core::Incarnation(1), Default::default())];
    let table =
        crate::MetaState::bootstrap(crema_core::ClusterUuid(1), "c".into(), 1, Default::default(), &member, 1, 1);
    let all = (&table.slots(), &crate::cluster::table::Lineage::of(&table));
    let at = |index| {
        let next = crema_core::shard_state::changes::Position {
            epoch: crema_core::Epoch(0),
            index: crema_core::LogIndex(index),
        };
        Some(Reply::Bulk(EventBatch::empty(next, false).encode().into()))
    };
    let watch = feed.poll(Need::Notifications, 7, all, MonoTime(1));
    feed.completed(watch[0].token, at(1), MonoTime(2));
    // The position is known, so the node asks for events before the shard has registered it.
    let [track, events] = &feed.poll(Need::Caches, 7, all, MonoTime(3))[..] else { panic!("two requests") };
    feed.completed(events.token, at(1), MonoTime(4));
    assert!(!feed.is_fresh(slot_of(0, b"k"), MonoTime(5)), "no leader waits for it yet");
    feed.completed(track.token, at(2), MonoTime(6));
    assert!(!feed.is_fresh(slot_of(0, b"k"), MonoTime(7)), "it has not asked since");
    let events = feed.poll(Need::Caches, 7, all, MonoTime(8));
    feed.completed(events[0].token, at(2), MonoTime(9));
    assert!(feed.is_fresh(slot_of(0, b"k"), MonoTime(10)));
}

#[test]
fn chosen_notifications_reach_all_patterns_and_others_are_left_out() {
    let mut n = Node::new(&[]);
    subscribe(&mut n, HERE, Kind::Pattern, "*");
    let changes = [Event::Set, Event::Deleted, Event::Expired].map(|event| KeyEvent { db: 0, event, key: b"k" });
    n.report(changes.to_vec());
    assert_eq!(n.delivered(), []);
    for (letters, channel, payload) in [("Ex", "__keyevent@0__:expired", "k"), ("Kgs", "__keyspace@0__:k", "del")] {
        n.send(HERE, &NodeRequest::Notify(EventClasses::parse(letters.as_bytes()).unwrap()));
        n.report(changes.to_vec());
        assert_eq!(n.delivered(), [(HERE.0, channel.to_owned(), payload.to_owned())]);
    }
}

#[test]
fn the_notification_of_a_long_key_arrives_or_is_reported_as_missed() {
    let (mut n, key) = (Node::new(&[]), [b'k'; 60_000]);
    n.send(
        HERE,
        &NodeRequest::Subscribe { kind: Kind::Pattern, names: List::Args(names("__keyspace@*__:*").args(), 0) },
    );
    let changes = vec![KeyEvent { db: 0, event: Event::Set, key: &key }];
    n.report(changes.clone());
    assert_eq!(n.delivered().len(), 1);
    subscribe(&mut n, ConnId(2), Kind::Pattern, &"*x?".repeat(200));
    n.report(changes);
    assert_eq!(n.deliveries, [Delivery { conn: HERE, content: Content::Missed }]);
}

#[test]
fn a_pause_fails_if_a_live_node_does_not_confirm_it() {
    for (silent, is_ok) in [(None, false), (Some(NodeId(3)), true)] {
        let mut n = Node { silent, ..Node::new(&[2, 3]) };
        n.send(HERE, &NodeRequest::Call(Call::Pause { ms: 1_000, only_writes: true }));
        let (_, id) = n.sent()[0];
        n.pubsub.questions.answered(NodeId(2), id, Answer::Outcome(Outcome::Reply(Reply::Ok)), &mut n.done);
        n.pubsub.questions.node_lost(NodeId(3), false, &mut n.done);
        assert_eq!(n.reply().unwrap() == Reply::Ok, is_ok);
    }
}

#[test]
fn cached_keys_beyond_the_limit_are_invalidated() {
    let mut n = Node::new(&[]);
    n.send(HERE, &NodeRequest::TrackingOn { redirect: None, prefixes: None, no_loop: false });
    n.cache("a b c");
    for limit in [0, 3, 2] {
        n.send(HERE, &NodeRequest::LimitCachedKeys(limit));
    }
    assert!(matches!(&n.deliveries[..], [Delivery { conn: HERE, content: Content::Invalidate(key) }] if key == "a"));
}

#[test]
fn no_list_is_lent_while_a_subscription_waits_however_long_the_node_has_paused() {
    let (mut node, timing, names) = (Node::new(&[2]), Timing::default(), OwnedArgs::new([&b"news"[..]]));
    node.pubsub.take_interest(NodeId(2), InterestStep::Ask(MonoTime(1)), &timing, MonoTime(1));
    node.send(HERE, &NodeRequest::Subscribe { kind: Kind::Channel, names: List::Args(names.args(), 0) });
    assert!(node.reply().is_none() && node.pubsub.next_subscription().is_none());
    let later = MonoTime(1).after(Duration::from_secs(60));
    node.pubsub.take_interest(NodeId(2), InterestStep::Ask(later), &timing, later);
    node.pubsub.keep_interests(std::iter::empty(), &timing, later);
    assert!(node.pubsub.next_subscription().is_some());
}

#[test]
fn a_large_batch_of_events_takes_several_polls_and_loses_none() {
    let mut n = Node::new(&[]);
    n.send(HERE, &NodeRequest::Subscribe { kind: Kind::Pattern, names: List::Args(names("__key*").args(), 0) });
    n.report(vec![KeyEvent { db: 0, event: Event::Deleted, key: b"k" }; 20_000]);
    let mut counts = vec![n.delivered().len()];
    for _ in 0..3 {
        n.report(Vec::new());
        counts.push(n.delivered().len());
    }
    assert_eq!(counts, [16_384, 16_384, 7_232, 0]);
}

#[test]
fn missing_events_disconnect_only_the_subscribers_of_notifications() {
    let mut n = Node::new(&[]);
    let all = [(Kind::Pattern, "__key*"), (Kind::Channel, "__keyevent@0__:del"), (Kind::Pattern, "__redis__:*")];
    for ((kind, name), conn) in all.into_iter().chain([(Kind::Pattern, "*"), (Kind::Channel, "news")]).zip(1..) {
        n.send(ConnId(conn), &NodeRequest::Subscribe { kind, names: List::Args(names(name).args(), 0) });
    }
    n.pubsub.events.notifications.report_loss(&n.pubsub.subscriptions, &mut n.deliveries);
    assert_eq!(n.deliveries, [1, 2].map(|conn| Delivery { conn: ConnId(conn), content: Content::Missed }));
}

#[test]
fn missing_events_also_disconnect_other_patterns_that_have_matched_one() {
    let mut n = Node::new(&[]);
    n.send(HERE, &NodeRequest::Notify(EventClasses::parse(b"Ex").unwrap()));
    for (name, conn) in ["*:expired", "*:news", "__*__:del"].into_iter().zip(1..) {
        n.send(ConnId(conn), &NodeRequest::Subscribe { kind: Kind::Pattern, names: List::Args(names(name).args(), 0) });
    }
    n.report(vec![KeyEvent { db: 0, event: Event::Expired, key: b"k" }]);
    assert_eq!(n.delivered().len(), 1);
    n.pubsub.events.notifications.report_loss(&n.pubsub.subscriptions, &mut n.deliveries);
    assert_eq!(n.deliveries, [1, 3].map(|conn| Delivery { conn: ConnId(conn), content: Content::Missed }));
}

#[test]
fn a_cluster_client_gets_the_counts_and_events_of_this_node() {
    let (mut n, channels) = (Node::new(&[2]), names("__keyevent@0__:set"));
    let channels = List::Args(channels.args(), 0);
    n.send(HERE, &NodeRequest::ClusterClient { own_events: true });
    n.send(ConnId(2), &NodeRequest::ClusterClient { own_events: false });
    for conn in [HERE, ConnId(2)] {
        n.send(conn, &NodeRequest::Subscribe { kind: Kind::Channel, names: channels });
    }
    let count = NodeRequest::Count { kind: Kind::Channel, channels };
    assert_eq!((n.ask(HERE, &count), n.sent()), (counted(&[("__keyevent@0__:set", 2)]), vec![]));
    assert!(slot_of(0, b"b").0 < 8192 && slot_of(0, b"a").0 >= 8192);
    n.report([b"a", b"b"].map(|key| KeyEvent { db: 0, event: Event::Set, key }).to_vec());
    let got = Vec::from_iter(n.delivered().into_iter().map(|(conn, _, key)| format!("{conn} {key}")));
    assert_eq!(got, ["2 a", "1 b", "2 b"]);
}

#[test]
fn a_cluster_client_learns_when_the_slot_of_its_shard_channel_goes_to_another_node() {
    let mut n = Node::new(&[]);
    n.send(HERE, &NodeRequest::ClusterClient { own_events: false });
    for conn in [HERE, ConnId(2)] {
        subscribe(&mut n, conn, Kind::ShardChannel, "a b");
    }
    let mut left_with = |leaders: &[(u16, u64)]| {
        let leaders = leaders.iter().map(|&(slot, node)| (Slot(slot), (node > 0).then_some(NodeId(node))));
        n.pubsub.follow_leaders(NodeId(1), leaders, &mut n.deliveries);
        std::mem::take(&mut n.deliveries)
    };
    assert_eq!(left_with(&[(0, 1)]), []);
    assert_eq!(left_with(&[(0, 1), (8192, 0)]), [], "a split, and an election");
    assert_eq!(left_with(&[(0, 1), (8192, 2)]), [Delivery { conn: HERE, content: Content::SlotLeft("a".into()) }]);
    assert_eq!(left_with(&[(0, 1)]), [], "a slot that comes stays");
}
