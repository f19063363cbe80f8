//! Runs gossip, restarts it if it ends, and forwards its updates.
//!
//! ```text
//!   gossip --members-----> address book --set_reach----> peers      cluster's table --view hook--> address book
//!   gossip --events------> EventDeduplicator --new events--> EventHub (subscribers)
//!   gossip --leaders-----> ShardLeaderInfo, NodeGone --> driver --> ShardLeaderTracker
//!   driver --led---------> publish ---------------------> gossip
//!   gossip ended, or superseded although this process is registered --> restart with a higher generation
//! ```
//!
//! Gossip decides nothing: its leaders are hints. A registered incarnation that answers keeps its connections, whatever
//! gossip reports.

use crate::driver::{DriverHandle, Input};
use crate::net::address::socket_addr;
use crate::node::address_book::{AddressBook, dialable, update_addresses};
use crate::peers::PeersHandle;
use arc_swap::ArcSwap;
use crema_core::{Incarnation, NodeId, ShardId, ShardLeaderInfo};
use crema_gossip::events::{EventHub, EventReceiver};
use crema_gossip::view::MAX_MEMBERS;
use crema_gossip::{Gossip, GossipConfig, GossipError, GossipUpdate, Member, MemberEvent, MemberState};
use crema_shard::{LedShard, RoutingView};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::{oneshot, watch};

/// For health checks, and for repeated hints while a shard has no leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const HINT_BATCH: usize = 4096;
/// Doubles after each failure, up to [`LONGEST_RESTART_PAUSE`].
const RESTART_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_RESTART_PAUSE: Duration = Duration::from_secs(30);
const START_TIMEOUT: Duration = Duration::from_secs(2);

/// After a restart, members that stay silent for this long are gone.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct GossipContext {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) driver: DriverHandle,
    pub(crate) peers: PeersHandle,
    pub(crate) book: Arc<Mutex<AddressBook>>,
    pub(crate) drop_failed: bool,
    pub(crate) events: Arc<EventHub>,
    /// Changes when the cluster's table becomes known, or the reachability of a node changes.
    pub(crate) reach: watch::Receiver<()>,
}

/// The node's gossip. It can restart: each start is a *run*.
#[derive(Debug)]
pub(crate) struct Membership {
    present: ArcSwap<Gossip>,
    config: GossipConfig,
    /// Published again after a restart. Locked while a new run receives them, so that no change is lost.
    led: Mutex<BTreeMap<ShardId, LedShard>>,
    /// Held while a run starts, and until an unwanted one has stopped.
    starting: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Stopped,
    /// Another process with this node id has this higher generation. Other nodes ignore this run.
    Superseded(u64),
}

impl Membership {
    pub(crate) async fn start(mut config: GossipConfig) -> Result<Membership, GossipError> {
        let gossip = Gossip::start(config.clone()).await?;
        // A restart must use the same address.
        config.advertise = gossip.addr();
        if config.bind.port() == 0 {
            config.bind.set_port(gossip.addr().port());
        }
        Ok(Membership {
            present: ArcSwap::from_pointee(gossip),
            config,
            led: Mutex::default(),
            starting: Arc::default(),
        })
    }

    pub(crate) fn gossip(&self) -> Arc<Gossip> {
        self.present.load_full()
    }

    pub(crate) fn publish(&self, led: &[LedShard]) {
        let mut latest = self.led.lock().expect("no panic while held");
        latest.extend(led.iter().map(|l| (l.shard, *l)));
        publish(&self.gossip(), led);
    }

    /// [`Membership::run`] must have ended. The port is free afterwards.
    pub(crate) async fn leave(&self) {
        if tokio::time::timeout(START_TIMEOUT, self.starting.lock()).await.is_err() {
            tracing::warn!(
                "gossip is still restarting after {START_TIMEOUT:?}; this node stops without waiting for it"
            );
        }
        self.gossip().leave().await;
    }

    /// Never returns.
    pub(crate) async fn run(&self, mut context: GossipContext) {
        let (hub, driver) = (context.events.clone(), context.driver.clone());
        let mut seen = EventDeduplicator::default();
        loop {
            let gossip = self.gossip();
            let mut events = gossip.events();
            let has_left = |node| has_left(&gossip, &driver.view(), node);
            let end = tokio::select! {
                end = follow(&gossip, &mut context) => end,
                never = forward_events(&gossip, &mut events, &hub, &mut seen, has_left) => match never {},
            };
            match end {
                End::Stopped => tracing::error!("gossip has stopped; it restarts"),
                End::Superseded(_) => tracing::warn!(
                    "another process gossips with this node's id, but this one is registered in the cluster: gossip \
                     restarts"
                ),
            }
            gossip.shutdown().await;
            forward_remaining_events(&gossip, &mut events, &hub, &mut seen);
            seen.run_ended(context.node);
            let mut pause = RESTART_PAUSE;
            loop {
                tokio::time::sleep(pause).await;
                self.forget_ended_leaderships(context.node, &context.driver.view());
                match self.restart(end, gossip.generation()).await {
                    Ok(()) => break,
                    Err(error) => tracing::error!(%error, "gossip cannot restart; retrying"),
                }
                pause = (pause * 2).min(LONGEST_RESTART_PAUSE);
            }
        }
    }

    /// A new run would announce ended leaderships with priority over correct claims of other nodes.
    fn forget_ended_leaderships(&self, this: NodeId, view: &RoutingView) {
        let is_over = |led: &LedShard| match view.shard(led.shard) {
            Some(route) => {
                route.term > led.term || (route.term == led.term && route.leader.is_some_and(|leader| leader != this))
            }
            None if view.lineage.end(led.shard).is_some() => true,
            None => led.shard.is_meta() && view.meta_leader.is_some_and(|leader| leader != this),
        };
        self.led.lock().expect("no panic while held").retain(|_, led| !is_over(led));
    }

    async fn restart(&self, end: End, last: u64) -> Result<(), GossipError> {
        self.replace_run(self.start_next_run(end, last).await?);
        Ok(())
    }

    async fn start_next_run(&self, end: End, last: u64) -> Result<Gossip, GossipError> {
        let clock = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_nanos() as u64);
        let superseding = if let End::Superseded(by) = end { by } else { 0 };
        let generation = clock.max(last.saturating_add(1)).max(superseding.saturating_add(1));
        let config = GossipConfig { generation: Some(generation), ..self.config.clone() };
        let busy = self.starting.clone().lock_owned().await;
        let (hand_over, handed_over) = oneshot::channel();
        // If a start is cancelled midway, no one can wait until its sockets close.
        tokio::spawn(async move {
            if let Err(Ok(unwanted)) = hand_over.send(Gossip::start(config).await) {
                unwanted.shutdown().await;
            }
            drop(busy);
        });
        handed_over.await.unwrap_or_else(|_| Err(GossipError::Start("the start panicked".to_owned())))
    }

    fn replace_run(&self, gossip: Gossip) {
        let gossip = Arc::new(gossip);
        // Meanwhile `publish` waits. Later changes go to the new run.
        let latest = self.led.lock().expect("no panic while held");
        let led: Vec<_> = latest.values().copied().collect();
        publish(&gossip, &led);
        self.present.store(gossip);
    }
}

fn publish(gossip: &Gossip, led: &[LedShard]) {
    let claims: Vec<_> = led.iter().map(|l| (l.shard, l.term, l.epoch)).collect();
    gossip.publish_leaders(&claims);
}

/// The driver drops a hint unless the cluster's table is known and the hinted node is connected. So all hints are sent
/// again when one of these changes, and periodically while a shard has no leader.
async fn follow(gossip: &Gossip, context: &mut GossipContext) -> End {
    let mut updates = gossip.leader_updates();
    let mut health = gossip.health_watch();
    let this = context.node;
    let mut look = tokio::time::interval(CHECK_INTERVAL);
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let (mut hints, mut gone, mut members_changed) = (Vec::new(), Vec::new(), false);
        let mut next = tokio::select! {
            update = updates.recv() => match update {
                Some(update) => Some(update),
                None => return End::Stopped,
            },
            Ok(()) = context.reach.changed() => {
                hints = known_leaders(gossip, this);
                None
            }
            _ = health.wait_for(|healthy| !healthy) => return End::Stopped,
            _ = look.tick() => {
                let view = context.driver.view();
                let registered = view.nodes.get(&this).is_some_and(|route| route.incarnation == context.incarnation);
                if let (Some(by), true) = (gossip.superseded_by(), registered) {
                    return End::Superseded(by);
                }
                if view.meta_leader.is_none() || view.shards.iter().any(|s| s.leader.is_none()) {
                    hints = known_leaders(gossip, this);
                }
                None
            }
        };
        // Many elections become one input for the driver.
        while let Some(update) = next {
            match update {
                GossipUpdate::Leader(info) => {
                    // Keep the order between the loss of a node and the claim of its successor.
                    send_gone(&context.driver, &mut gone).await;
                    hints.push(info);
                }
                GossipUpdate::Gone(node) => {
                    send_hints(&context.driver, &mut hints).await;
                    if node != this {
                        gone.push(node);
                    }
                }
                GossipUpdate::Member(_) | GossipUpdate::Forgotten(_) => members_changed = true,
                GossipUpdate::Resync => {
                    members_changed = true;
                    let absent = gossip.members().into_iter().filter(|m| !m.state.is_present());
                    gone = absent.map(|m| m.meta.node_id).filter(|node| *node != this).collect();
                    send_gone(&context.driver, &mut gone).await;
                    hints = known_leaders(gossip, this);
                }
            }
            next = if hints.len() < HINT_BATCH { updates.try_recv() } else { None };
        }
        // First, because a hint is useless while the leader is unreachable.
        if members_changed {
            update_addresses(&context.book, &context.peers, |book| {
                book.set_gossiped(dialable(&gossip.members(), context.drop_failed))
            });
        }
        send_gone(&context.driver, &mut gone).await;
        send_hints(&context.driver, &mut hints).await;
    }
}

async fn forward_events(
    gossip: &Gossip,
    events: &mut EventReceiver,
    hub: &EventHub,
    seen: &mut EventDeduplicator,
    has_left: impl Fn(NodeId) -> bool,
) -> Infallible {
    let timeout = tokio::time::sleep(REJOIN_TIMEOUT);
    tokio::pin!(timeout);
    loop {
        let new_events = tokio::select! {
            event = events.recv() => match event {
                Some(event) => seen.new_event(with_ip_address(gossip, event)).into_iter().collect(),
                None => std::future::pending().await,
            },
            () = &mut timeout, if !seen.missed.is_empty() => seen.report_missed(&has_left),
        };
        hub.publish(&new_events);
    }
}

/// The next run does not know these events.
fn forward_remaining_events(gossip: &Gossip, events: &mut EventReceiver, hub: &EventHub, seen: &mut EventDeduplicator) {
    while let Some(event) = events.try_recv() {
        let new_events: Vec<_> = seen.new_event(with_ip_address(gossip, event)).into_iter().collect();
        hub.publish(&new_events);
    }
}

/// Gossip only lists members that it has heard alive. For the others, the cluster's table marks a planned stop as
/// draining.
fn has_left(gossip: &Gossip, view: &RoutingView, node: NodeId) -> bool {
    let said_goodbye = |m: &Member| m.meta.node_id == node && m.state == MemberState::Left;
    gossip.members().iter().any(said_goodbye)
        || view.nodes.get(&node).is_some_and(|route| route.draining && !route.live)
}

/// Subscribers need an IP address to connect.
fn with_ip_address(gossip: &Gossip, mut event: MemberEvent) -> MemberEvent {
    if let MemberEvent::Join { node, raft_addr } | MemberEvent::Update { node, raft_addr } = &mut event
        && raft_addr.parse::<SocketAddr>().is_err()
    {
        let member = gossip.members().into_iter().find(|m| m.meta.node_id == *node);
        if let Some(addr) = member.and_then(|m| socket_addr(raft_addr, Some(m.meta.gossip_addr))) {
            *raft_addr = addr.to_string();
        }
    }
    event
}

/// Each new run of gossip reports a join for every member.
#[derive(Debug, Default)]
struct EventDeduplicator {
    /// Addresses; `None` for failed members.
    reported: BTreeMap<NodeId, Option<String>>,
    /// Alive in the previous run, and not yet heard by the current one.
    missed: BTreeSet<NodeId>,
}

impl EventDeduplicator {
    fn new_event(&mut self, event: MemberEvent) -> Option<MemberEvent> {
        self.missed.remove(&event.node());
        let new_events = match event {
            MemberEvent::Join { node, raft_addr } | MemberEvent::Update { node, raft_addr } => {
                match self.reported.insert(node, Some(raft_addr.clone())) {
                    Some(Some(known)) if known == raft_addr => None,
                    Some(Some(_)) => Some(MemberEvent::Update { node, raft_addr }),
                    Some(None) | None => Some(MemberEvent::Join { node, raft_addr }),
                }
            }
            MemberEvent::Failed { node } => {
                let was_up = self.reported.insert(node, None).is_some_and(|reported| reported.is_some());
                was_up.then_some(MemberEvent::Failed { node })
            }
            MemberEvent::Leave { node } => self.reported.remove(&node).map(|_| MemberEvent::Leave { node }),
        };
        // Failed nodes that never return would accumulate.
        if self.reported.len() > 2 * MAX_MEMBERS {
            self.reported.retain(|_, reported| reported.is_some());
        }
        new_events
    }

    fn run_ended(&mut self, this: NodeId) {
        let up = self.reported.iter().filter(|(node, reported)| reported.is_some() && **node != this);
        self.missed = up.map(|(node, _)| *node).collect();
    }

    fn report_missed(&mut self, has_left: impl Fn(NodeId) -> bool) -> Vec<MemberEvent> {
        let missed = std::mem::take(&mut self.missed);
        let end = |node| if has_left(node) { MemberEvent::Leave { node } } else { MemberEvent::Failed { node } };
        missed.into_iter().filter_map(|node| self.new_event(end(node))).collect()
    }
}

fn known_leaders(gossip: &Gossip, this: NodeId) -> Vec<ShardLeaderInfo> {
    gossip.claims().all_latest().into_iter().filter(|info| info.leader != this).collect()
}

async fn send_hints(driver: &DriverHandle, hints: &mut Vec<ShardLeaderInfo>) {
    if !hints.is_empty() {
        let _ = driver.send(Input::LeaderHints(std::mem::take(hints))).await;
    }
}

async fn send_gone(driver: &DriverHandle, gone: &mut Vec<NodeId>) {
    for node in gone.drain(..) {
        let _ = driver.send(Input::NodeGone(node)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::address_book::Gossiped;
    use crate::node::address_book::Placed;
    use crate::peers::Callers;
    use crate::peers::MAX_GOSSIP_ONLY_PEERS;
    use crate::peers::MAX_UNKNOWN_CALLERS;
    use crate::peers::Reach;
    use crate::testing::{PATIENCE, eventually, pace_clock};
    use crema_core::SlotRange;
    use crema_gossip::NodeMeta;
    use crema_shard::ShardRoute;

    #[test]
    fn all_known_addresses_are_tried_most_likely_first_and_only_changes_are_returned() {
        let map = |pairs: &[(u64, &str)]| {
            pairs.iter().map(|(n, a)| (NodeId(*n), (*a).to_owned())).collect::<BTreeMap<_, _>>()
        };
        let placed = |pairs: &[(u64, &str, bool)]| {
            let placed = |(n, a, live): &(u64, &str, bool)| {
                (NodeId(*n), Placed { address: (*a).to_owned(), live: *live, approved: true })
            };
            pairs.iter().map(placed).collect::<BTreeMap<_, _>>()
        };
        let expected = |n: u64, list: &[&str]| expected(n, list, None);
        let mut book = AddressBook::new(true);
        assert_eq!(book.set_configured(map(&[(2, "c2"), (3, "c3")])), [expected(2, &["c2"]), expected(3, &["c3"])]);
        assert_eq!(book.set_placed(placed(&[(2, "c2", false), (3, "p3", false)])), [expected(3, &["p3", "c3"])]);
        let heard = gossiped(&[(2, "g2", true), (4, "g4", true)]);
        assert_eq!(book.set_gossiped(heard), [expected(2, &["g2", "c2"]), expected(4, &["g4"])]);
        let heard = gossiped(&[(2, "g2", false), (4, "g4", false)]);
        assert_eq!(book.set_gossiped(heard.clone()), [expected(2, &["c2", "g2"])]);
        // A live registered incarnation stays pinned to its registered address.
        let pinned = |n, list: &[&str], at: &str| super::tests::expected(n, list, Some(at));
        assert_eq!(
            book.set_placed(placed(&[(2, "p2", true), (3, "p3", true)])),
            [pinned(2, &["p2", "c2", "g2"], "p2"), pinned(3, &["p3", "c3"], "p3")]
        );
        assert_eq!(
            book.set_gossiped(gossiped(&[(2, "thief", true), (4, "g4", false)])),
            [pinned(2, &["thief", "p2", "c2"], "p2")]
        );
        assert_eq!(book.set_gossiped(gossiped(&[])), [pinned(2, &["p2", "c2"], "p2"), expected(4, &[])]);
        assert_eq!(book.set_placed(BTreeMap::new()), [expected(2, &["c2"]), expected(3, &["c3"])]);
    }

    fn expected(n: u64, list: &[&str], pinned: Option<&str>) -> (NodeId, Reach) {
        let addresses = list.iter().map(|a| (*a).to_owned()).collect();
        (NodeId(n), Reach { addresses, pinned: pinned.map(str::to_owned) })
    }

    fn gossiped(all: &[(u64, &str, bool)]) -> BTreeMap<NodeId, Gossiped> {
        let one = |(n, a, present): &(u64, &str, bool)| {
            (NodeId(*n), Gossiped { address: (*a).to_owned(), present: *present })
        };
        all.iter().map(one).collect()
    }

    #[test]
    fn unknown_nodes_are_dialed_only_if_allowed() {
        let placed = |n: u64, approved| {
            BTreeMap::from([(NodeId(n), Placed { address: format!("p{n}"), live: false, approved })])
        };
        let mut book = AddressBook::new(false);
        assert_eq!(book.set_configured(BTreeMap::from([(NodeId(2), "c2".to_owned())])), [expected(2, &["c2"], None)]);
        assert_eq!(
            book.set_gossiped(gossiped(&[(2, "g2", true), (4, "g4", true)])),
            [expected(2, &["g2", "c2"], None)]
        );
        assert!(book.set_placed(placed(4, false)).is_empty(), "registered, not approved");
        assert_eq!(book.set_placed(placed(4, true)), [expected(4, &["g4", "p4"], None)]);
        assert_eq!(book.set_placed(BTreeMap::new()), [expected(4, &[], None)], "the approval was revoked");
    }

    #[test]
    fn forged_nodes_do_not_displace_registered_ones() {
        let mut book = AddressBook::new(true);
        let real = NodeId(1_000_000);
        let at = |a: &str| Placed { address: a.to_owned(), live: false, approved: true };
        book.set_placed(BTreeMap::from([(real, at("p"))]));
        let all: Vec<u64> = (1..=2_000).chain([real.0]).collect();
        let heard = all.iter().map(|n| (NodeId(*n), Gossiped { address: format!("g{n}"), present: true })).collect();
        let changes = book.set_gossiped(heard);
        assert_eq!(changes.len(), MAX_GOSSIP_ONLY_PEERS + 1);
        assert_eq!(changes.last().map(|(node, reach)| (*node, reach.addresses.len())), Some((real, 2)));
        let callers = |all: &[u64]| all.iter().map(|n| (NodeId(*n), format!("c{n}").into())).collect();
        let calling: Vec<u64> = (10_001..=12_000).chain([real.0]).collect();
        let changes = book.set_callers(callers(&calling));
        assert_eq!(changes.len(), MAX_UNKNOWN_CALLERS + 1);
        assert_eq!(changes.last().map(|(node, reach)| (*node, reach.addresses.len())), Some((real, 3)));
        // The next unknown callers take the free places.
        let placed = (10_001..10_011).map(|n| (NodeId(n), at("p"))).chain([(real, at("p"))]).collect();
        let changes = book.set_placed(placed);
        let new: Vec<u64> = changes.iter().map(|(node, _)| node.0).filter(|n| *n > 10_010).collect();
        let next = 10_001 + MAX_UNKNOWN_CALLERS as u64;
        assert_eq!(new, (next..next + 10).collect::<Vec<_>>());
        assert_eq!(book.set_callers(callers(&[])).len(), MAX_UNKNOWN_CALLERS + 11, "all callers have disconnected");
    }

    #[test]
    fn a_caller_is_dialed_if_unknown_nodes_are_allowed_or_it_is_admitted() {
        let calling = |n: u64| Callers::from([(NodeId(n), format!("c{n}").into())]);
        let mut book = AddressBook::new(true);
        assert_eq!(book.set_callers(calling(4)), [expected(4, &["c4"], None)]);
        assert_eq!(
            book.set_gossiped(gossiped(&[(4, "g4", false)])),
            [expected(4, &["c4", "g4"], None)],
            "it is connected"
        );
        let mut book = AddressBook::new(false);
        assert!(book.set_callers(calling(4)).is_empty());
        assert_eq!(book.admit(NodeId(4)), [expected(4, &["c4"], None)]);
    }

    #[test]
    fn failed_members_are_dialed_unless_drop_failed_is_set() {
        let member = |n: u64, state| Member {
            meta: NodeMeta {
                node_id: NodeId(n),
                incarnation: Incarnation(1),
                raft_addr: format!("r{n}:1"),
                redis_addr: None,
                redis_cluster_addr: None,
                sentinel_addr: None,
                http_addr: None,
                gossip_addr: "127.0.0.1:1".parse().unwrap(),
                metadata: BTreeMap::new(),
            },
            state,
        };
        use MemberState::{Alive, Dead, Left, Suspect};
        let members = [member(1, Alive), member(2, Suspect), member(3, Dead), member(4, Left)];
        let dialed = |drop_failed| dialable(&members, drop_failed).keys().map(|n| n.0).collect::<Vec<_>>();
        assert_eq!((dialed(false), dialed(true)), (vec![1, 2, 3], vec![1, 2]));
    }

    #[test]
    fn a_new_run_of_gossip_reports_only_changes() {
        let join = |n: u64, a: &str| MemberEvent::Join { node: NodeId(n), raft_addr: a.to_owned() };
        let update = |n: u64, a: &str| MemberEvent::Update { node: NodeId(n), raft_addr: a.to_owned() };
        let (failed, leave) = (|n| MemberEvent::Failed { node: NodeId(n) }, |n| MemberEvent::Leave { node: NodeId(n) });
        let mut seen = EventDeduplicator::default();
        for event in [join(1, "a"), join(2, "a"), join(3, "a"), join(4, "a"), join(6, "a"), update(2, "b"), failed(3)] {
            assert_eq!(seen.new_event(event.clone()), Some(event));
        }
        assert_eq!(seen.new_event(failed(3)), None, "already reported");
        seen.run_ended(NodeId(1));
        assert_eq!(seen.new_event(join(1, "a")), None);
        assert_eq!(seen.new_event(join(2, "c")), Some(update(2, "c")), "its address changed between the runs");
        assert_eq!(seen.new_event(join(3, "a")), Some(join(3, "a")), "it returned between the runs");
        assert_eq!(seen.new_event(join(5, "a")), Some(join(5, "a")));
        let has_left = |node| node == NodeId(6);
        assert_eq!(seen.report_missed(has_left), [failed(4), leave(6)]);
        assert_eq!(seen.report_missed(has_left), []);
        assert_eq!(seen.new_event(leave(4)), Some(leave(4)));
        assert_eq!(seen.new_event(leave(4)), None);
        assert_eq!(seen.new_event(leave(9)), None, "its join was never reported");
    }

    #[tokio::test]
    async fn a_node_that_left_between_two_runs_is_found_in_the_clusters_table() {
        let bind = "127.0.0.1:0".parse().unwrap();
        let config = GossipConfig::new(NodeId(1), Incarnation(1), "127.0.0.1:9001", "test", bind);
        let gossip = Gossip::start(config).await.unwrap();
        let mut view = crate::http::server::tests::fake().view;
        let mut stands = |draining, live| {
            let route = view.nodes.get_mut(&NodeId(2)).unwrap();
            (route.draining, route.live) = (draining, live);
            has_left(&gossip, &view, NodeId(2))
        };
        assert!(stands(true, false));
        assert!(!stands(true, true) && !stands(false, false));
        assert!(!has_left(&gossip, &view, NodeId(9)), "unknown node");
    }

    fn fast_config(node: u64, incarnation: u128) -> GossipConfig {
        let (raft, bind) = (format!("127.0.0.1:900{node}"), "127.0.0.1:0".parse().unwrap());
        let mut config = GossipConfig::new(NodeId(node), Incarnation(incarnation), raft, "test", bind);
        config.interval = Duration::from_millis(20);
        config.initial_interval = config.interval;
        config
    }

    #[tokio::test(start_paused = true)]
    async fn subscribers_see_no_repeated_events_when_gossip_restarts() {
        pace_clock();
        let ours = Membership::start(fast_config(1, 1)).await.unwrap();
        let mut other = fast_config(2, 1);
        other.seeds = vec![ours.gossip().addr().into()];
        let other = Gossip::start(other).await.unwrap();
        let (hub, mut seen) = (EventHub::default(), EventDeduplicator::default());
        let mut events = hub.subscribe();
        let join = |n: u64| MemberEvent::Join { node: NodeId(n), raft_addr: format!("127.0.0.1:900{n}") };
        async fn next(
            (gossip, run): (&Gossip, &mut EventReceiver),
            hub: &EventHub,
            seen: &mut EventDeduplicator,
            events: &mut EventReceiver,
        ) -> Option<MemberEvent> {
            let next = async {
                tokio::select! {
                    event = events.recv() => event,
                    never = forward_events(gossip, run, hub, seen, |_| false) => match never {},
                }
            };
            tokio::time::timeout(PATIENCE, next).await.expect("an event")
        }
        let first = ours.gossip();
        let mut run = first.events();
        for n in [1, 2] {
            assert_eq!(next((&first, &mut run), &hub, &mut seen, &mut events).await, Some(join(n)));
        }
        let mut third = fast_config(3, 1);
        third.seeds = vec![first.addr().into()];
        let third = Gossip::start(third).await.unwrap();
        let knows = async |state| {
            let known = || first.members().iter().any(|m| m.meta.node_id == NodeId(3) && m.state == state);
            eventually("heard", known).await;
        };
        knows(MemberState::Alive).await;
        assert_eq!(next((&first, &mut run), &hub, &mut seen, &mut events).await, Some(join(3)));
        third.leave().await;
        knows(MemberState::Left).await;

        first.shutdown().await;
        forward_remaining_events(&first, &mut run, &hub, &mut seen);
        assert_eq!(events.try_recv(), Some(MemberEvent::Leave { node: NodeId(3) }));
        seen.run_ended(NodeId(1));
        ours.restart(End::Stopped, first.generation()).await.unwrap();
        let second = ours.gossip();
        let mut run = second.events();
        let heard = async {
            eventually("the new run knows the other node", || second.members().len() >= 2).await;
            other.leave().await;
        };
        let (event, ()) = tokio::join!(next((&second, &mut run), &hub, &mut seen, &mut events), heard);
        assert_eq!(event, Some(MemberEvent::Leave { node: NodeId(2) }), "the join is not repeated");
        assert!(seen.missed.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_gossip_forgets_is_no_longer_dialed() {
        pace_clock();
        let ours = Gossip::start(fast_config(1, 1)).await.unwrap();
        let mut other = fast_config(2, 1);
        other.seeds = vec![ours.addr().into()];
        let other = Gossip::start(other).await.unwrap();
        let (sender, inputs) = crate::driver::Inputs::bounded(1_024);
        let peers = crate::peers::tests::config(1, 1, crate::peers::PeerOptions::default());
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let book = Arc::new(Mutex::new(AddressBook::new(true)));
        let (_reach, reach) = watch::channel(());
        let mut context = GossipContext {
            node: NodeId(1),
            incarnation: Incarnation(1),
            driver: DriverHandle::played(sender.clone(), RoutingView::default()),
            peers: crate::peers::Peers::start(peers, listener, sender).unwrap(),
            book: book.clone(),
            drop_failed: false,
            events: Arc::default(),
            reach,
        };
        let known = || book.lock().unwrap().gossiped.get(&NodeId(2)).map(|g| g.present);
        let seen = async {
            eventually("the node is dialed", || known() == Some(true)).await;
            drop(other);
            eventually("the node has failed and is still dialed", || known() == Some(false)).await;
            let gone = |input| matches!(input, Input::NodeGone(NodeId(2)));
            eventually("the driver gets NodeGone", || inputs.try_iter().any(gone)).await;
            tokio::time::advance(fast_config(1, 1).grace).await;
            eventually("the node is forgotten", || known().is_none()).await;
            assert!(!inputs.try_iter().any(gone), "NodeGone is sent once");
        };
        tokio::select! {
            end = follow(&ours, &mut context) => panic!("{end:?}"),
            () = seen => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn leave_stops_a_run_whose_start_was_cancelled() {
        pace_clock();
        let bind = "127.0.0.1:0".parse().unwrap();
        let config = GossipConfig::new(NodeId(1), Incarnation(1), "127.0.0.1:9001", "test", bind);
        let ours = Membership::start(config).await.unwrap();
        let first = ours.gossip();
        first.shutdown().await;
        let mut start = Box::pin(ours.start_next_run(End::Stopped, first.generation()));
        // The runtime has one thread, so the spawned task has not run yet.
        let begun = std::future::poll_fn(|c| std::task::Poll::Ready(start.as_mut().poll(c).is_pending())).await;
        assert!(begun, "the start is pending");
        drop(start);
        ours.leave().await;
        std::net::TcpListener::bind(first.addr()).expect("the port is free");
    }

    #[tokio::test]
    async fn ended_leaderships_are_not_published_again() {
        let bind = "127.0.0.1:0".parse().unwrap();
        let config = GossipConfig::new(NodeId(1), Incarnation(1), "127.0.0.1:9001", "test", bind);
        let ours = Membership::start(config).await.unwrap();
        let led = |shard, term| LedShard { shard, term: crema_core::Term(term), epoch: crema_core::Epoch(1) };
        ours.publish(&[0, 1, 2, 3].map(|n| led(ShardId(n), 5)));
        ours.publish(&[led(ShardId::META, 5)]);
        let route = |leader: Option<u64>, term| ShardRoute {
            range: SlotRange { start: 0, end: 4_096 },
            leader: leader.map(NodeId),
            term: crema_core::Term(term),
            ..ShardRoute::default()
        };
        // Still led by us; outdated view; led by another node; no leader yet in a newer term.
        let shards = vec![route(Some(1), 5), route(Some(2), 4), route(Some(2), 6), route(None, 6)];
        let view = |meta_leader: u64| {
            RoutingView { meta_leader: Some(NodeId(meta_leader)), ..RoutingView::default() }.with_shards(shards.clone())
        };
        let kept = |ours: &Membership| ours.led.lock().unwrap().keys().copied().collect::<Vec<_>>();
        ours.forget_ended_leaderships(NodeId(1), &view(1));
        assert_eq!(kept(&ours), [ShardId(0), ShardId(1), ShardId::META]);
        ours.forget_ended_leaderships(NodeId(1), &view(2));
        assert_eq!(kept(&ours), [ShardId(0), ShardId(1)]);
        ours.forget_ended_leaderships(NodeId(1), &RoutingView::default());
        assert_eq!(kept(&ours), [ShardId(0), ShardId(1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_superseded_run_restarts_with_a_higher_generation() {
        pace_clock();
        let ours = Membership::start(fast_config(1, 1)).await.unwrap();
        let led = LedShard { shard: ShardId(3), term: crema_core::Term(5), epoch: crema_core::Epoch(1) };
        ours.publish(&[led]);
        let first = ours.gossip();
        let addr = first.addr();

        let mut rival = fast_config(1, 2);
        rival.seeds = vec![addr.into()];
        let rival = Gossip::start(rival).await.unwrap();
        let seen = async {
            loop {
                match first.superseded_by() {
                    Some(by) => return by,
                    None => tokio::time::sleep(Duration::from_millis(5)).await,
                }
            }
        };
        let by = tokio::time::timeout(PATIENCE, seen).await.expect("the other process is noticed");
        assert_eq!(by, rival.generation());

        first.shutdown().await;
        ours.restart(End::Superseded(by), first.generation()).await.unwrap();
        let second = ours.gossip();
        assert_eq!(second.addr(), addr, "the address is the same");
        assert!(second.generation() > by);
        assert_eq!(
            second.claims().latest(ShardId(3)).map(|info| info.leader),
            Some(NodeId(1)),
            "its leaderships are published again"
        );
    }
}
