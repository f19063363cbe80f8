//! Queues between the gossip service and its readers. They are limited and never block the service.
//!
//! ```text
//!   View --MemberEvent--> EventHub --queue per reader--> EventReceiver   slow reader: at most one event per node
//!   View, claims -------> UpdateHub --bounded mpsc-----> UpdateReceiver  slow reader: Resync
//! ```
//!
//! Each reader of events gets a complete sequence. The node's driver reads updates, and needs only the current state.

use crate::view::{MAX_MEMBERS, Member, MemberEvent};
use crema_core::{NodeId, ShardLeaderInfo};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use tokio::sync::{Notify, mpsc};

/// Above this number, events of one reader are merged.
pub const MAX_QUEUED_EVENTS: usize = 2 * MAX_MEMBERS;
/// Above this number, the reader gets a [`GossipUpdate::Resync`].
pub const MAX_QUEUED_UPDATES: usize = 4_096;

/// The state after the events of one reader. Nodes that have left have none.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Reported {
    Up(String),
    Failed,
}

type ReportedStates = BTreeMap<NodeId, Reported>;

#[derive(Debug, Default)]
struct Queue {
    events: VecDeque<MemberEvent>,
    read: ReportedStates,
    tail: ReportedStates,
    closed: bool,
}

impl Queue {
    fn push(&mut self, event: MemberEvent) {
        if self.events.len() >= MAX_QUEUED_EVENTS {
            self.merge();
        }
        // If a merge has removed the node's Join, its Leave must be dropped too.
        if !self.tail.contains_key(&event.node()) && !matches!(event, MemberEvent::Join { .. }) {
            return;
        }
        record(&mut self.tail, &event);
        self.events.push_back(event);
    }

    /// At most one event per node remains, with the same result.
    fn merge(&mut self) {
        self.events.clear();
        let nodes: BTreeSet<NodeId> = self.read.keys().chain(self.tail.keys()).copied().collect();
        for node in nodes {
            let event = match (self.read.get(&node), self.tail.get(&node)) {
                (None | Some(Reported::Failed), Some(Reported::Up(addr))) => {
                    MemberEvent::Join { node, raft_addr: addr.clone() }
                }
                (Some(Reported::Up(old)), Some(Reported::Up(new))) if old != new => {
                    MemberEvent::Update { node, raft_addr: new.clone() }
                }
                (Some(Reported::Up(_)), Some(Reported::Failed)) => MemberEvent::Failed { node },
                (Some(_), None) => MemberEvent::Leave { node },
                (None, Some(Reported::Failed)) => {
                    self.tail.remove(&node);
                    continue;
                }
                _ => continue,
            };
            self.events.push_back(event);
        }
    }

    fn pop(&mut self) -> Option<MemberEvent> {
        let event = self.events.pop_front()?;
        record(&mut self.read, &event);
        Some(event)
    }
}

fn record(map: &mut ReportedStates, event: &MemberEvent) {
    match event {
        MemberEvent::Join { node, raft_addr } | MemberEvent::Update { node, raft_addr } => {
            map.insert(*node, Reported::Up(raft_addr.clone()));
        }
        MemberEvent::Failed { node } => {
            map.insert(*node, Reported::Failed);
        }
        MemberEvent::Leave { node } => {
            map.remove(node);
        }
    }
    // Drops nodes that failed and never returned.
    if map.len() > 2 * MAX_MEMBERS {
        map.retain(|_, reported| matches!(reported, Reported::Up(_)));
    }
}

#[derive(Debug, Default)]
struct Channel {
    queue: Mutex<Queue>,
    notify: Notify,
}

impl Channel {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("no panic while held")
    }
}

/// Membership events for one reader. A slow reader gets at most one event per node.
#[derive(Debug)]
pub struct EventReceiver {
    channel: Arc<Channel>,
}

impl EventReceiver {
    /// Returns `None` after gossip has stopped and all events were read. Cancel-safe.
    pub async fn recv(&mut self) -> Option<MemberEvent> {
        loop {
            {
                let mut queue = self.channel.lock();
                if let Some(event) = queue.pop() {
                    return Some(event);
                }
                if queue.closed {
                    return None;
                }
            }
            // `notify_one` stores a permit, so no event is missed here.
            self.channel.notify.notified().await;
        }
    }

    /// Returns the next event, if there is one.
    pub fn try_recv(&mut self) -> Option<MemberEvent> {
        self.channel.lock().pop()
    }
}

#[derive(Debug, Default)]
struct EventHubState {
    present: BTreeMap<NodeId, String>,
    readers: Vec<Weak<Channel>>,
    closed: bool,
}

/// Sends events to all receivers. With its own hub, a node can restart gossip without ending them.
#[derive(Debug, Default)]
pub struct EventHub {
    state: Mutex<EventHubState>,
}

impl EventHub {
    /// The receiver first gets a Join for each present member.
    pub fn subscribe(&self) -> EventReceiver {
        let mut state = self.state.lock().expect("no panic while held");
        let channel = Arc::new(Channel::default());
        {
            let mut queue = channel.lock();
            for (node, raft_addr) in &state.present {
                queue.push(MemberEvent::Join { node: *node, raft_addr: raft_addr.clone() });
            }
            queue.closed = state.closed;
        }
        state.readers.retain(|reader| reader.strong_count() > 0);
        state.readers.push(Arc::downgrade(&channel));
        EventReceiver { channel }
    }

    /// The order must be that of [`MemberEvent`].
    pub fn publish(&self, events: &[MemberEvent]) {
        if events.is_empty() {
            return;
        }
        let mut state = self.state.lock().expect("no panic while held");
        for event in events {
            match event {
                MemberEvent::Join { node, raft_addr } | MemberEvent::Update { node, raft_addr } => {
                    state.present.insert(*node, raft_addr.clone());
                }
                MemberEvent::Leave { node } | MemberEvent::Failed { node } => {
                    state.present.remove(node);
                }
            }
        }
        state.readers.retain(|reader| {
            let Some(channel) = reader.upgrade() else {
                return false;
            };
            let mut queue = channel.lock();
            events.iter().cloned().for_each(|event| queue.push(event));
            drop(queue);
            channel.notify.notify_one();
            true
        });
    }

    /// Receivers end after they have read their events.
    pub fn close(&self) {
        let mut state = self.state.lock().expect("no panic while held");
        state.closed = true;
        for channel in state.readers.drain(..).filter_map(|reader| reader.upgrade()) {
            channel.lock().closed = true;
            channel.notify.notify_one();
        }
    }
}

/// An update for the node's driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GossipUpdate {
    /// Another member leads a shard in a new term.
    Leader(ShardLeaderInfo),
    /// The node is dead, has left or has restarted. Its claims are removed.
    Gone(NodeId),
    /// A member is new or has changed.
    Member(Member),
    /// A dead or left node was removed from the member list.
    Forgotten(NodeId),
    /// The first update, or updates were lost. Read [`crate::Gossip::members`] and
    /// [`crate::LeaderClaims::all_latest`]. Dead and left nodes count as gone.
    Resync,
}

/// Updates for one reader.
#[derive(Debug)]
pub struct UpdateReceiver {
    updates: mpsc::Receiver<GossipUpdate>,
    resync: Arc<AtomicBool>,
}

impl UpdateReceiver {
    /// Returns `None` after gossip has stopped and all updates were read. Cancel-safe.
    pub async fn recv(&mut self) -> Option<GossipUpdate> {
        if let Some(resync) = self.take_resync() {
            return Some(resync);
        }
        let update = self.updates.recv().await?;
        Some(self.take_resync().unwrap_or(update))
    }

    /// Returns the next update, if there is one.
    pub fn try_recv(&mut self) -> Option<GossipUpdate> {
        if let Some(resync) = self.take_resync() {
            return Some(resync);
        }
        let update = self.updates.try_recv().ok()?;
        Some(self.take_resync().unwrap_or(update))
    }

    /// Drops queued updates. The state includes them, because the service changes it first.
    fn take_resync(&mut self) -> Option<GossipUpdate> {
        if !self.resync.swap(false, Ordering::AcqRel) {
            return None;
        }
        for _ in 0..MAX_QUEUED_UPDATES {
            if self.updates.try_recv().is_err() {
                break;
            }
        }
        Some(GossipUpdate::Resync)
    }
}

type UpdateSender = (mpsc::Sender<GossipUpdate>, Arc<AtomicBool>);

#[derive(Debug, Default)]
pub(crate) struct UpdateHub {
    /// `None` after `close`.
    readers: Mutex<Option<Vec<UpdateSender>>>,
}

impl UpdateHub {
    pub(crate) fn new() -> Self {
        UpdateHub { readers: Mutex::new(Some(Vec::new())) }
    }

    pub(crate) fn subscribe(&self) -> UpdateReceiver {
        let (sender, updates) = mpsc::channel(MAX_QUEUED_UPDATES);
        let resync = Arc::new(AtomicBool::new(true));
        if let Some(readers) = self.readers.lock().expect("no panic while held").as_mut() {
            readers.retain(|(reader, _)| !reader.is_closed());
            readers.push((sender, resync.clone()));
        }
        UpdateReceiver { updates, resync }
    }

    pub(crate) fn publish(&self, update: &GossipUpdate) {
        let mut readers = self.readers.lock().expect("no panic while held");
        let Some(readers) = readers.as_mut() else {
            return;
        };
        readers.retain(|(sender, resync)| {
            if let Err(mpsc::error::TrySendError::Full(_)) = sender.try_send(update.clone()) {
                resync.store(true, Ordering::Release);
                // Wakes a reader that has just emptied the queue.
                let _ = sender.try_send(GossipUpdate::Resync);
            }
            !sender.is_closed()
        });
    }

    pub(crate) fn close(&self) {
        *self.readers.lock().expect("no panic while held") = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Rng;

    fn join(node: u64, addr: &str) -> MemberEvent {
        MemberEvent::Join { node: NodeId(node), raft_addr: addr.into() }
    }
    fn update(node: u64, addr: &str) -> MemberEvent {
        MemberEvent::Update { node: NodeId(node), raft_addr: addr.into() }
    }
    fn leave(node: u64) -> MemberEvent {
        MemberEvent::Leave { node: NodeId(node) }
    }
    fn failed(node: u64) -> MemberEvent {
        MemberEvent::Failed { node: NodeId(node) }
    }
    fn drain(receiver: &mut EventReceiver) -> Vec<MemberEvent> {
        std::iter::from_fn(|| receiver.try_recv()).collect()
    }

    #[test]
    fn a_new_reader_first_gets_the_present_members() {
        let hub = EventHub::default();
        let mut early = hub.subscribe();
        let sequence = [join(1, "a"), join(2, "b"), update(1, "c"), join(3, "d"), failed(2), leave(3)];
        hub.publish(&sequence);
        let mut late = hub.subscribe();
        hub.publish(&[join(2, "b")]);
        assert_eq!(drain(&mut early), [&sequence[..], &[join(2, "b")]].concat());
        assert_eq!(drain(&mut late), [join(1, "c"), join(2, "b")]);
    }

    #[test]
    fn a_slow_reader_gets_at_most_one_event_per_node() {
        let hub = EventHub::default();
        let mut reader = hub.subscribe();
        hub.publish(&[join(1, "a"), join(2, "a"), join(3, "a"), join(4, "a"), failed(4), join(9, "a")]);
        drain(&mut reader);
        hub.publish(&[
            update(1, "b"),
            failed(2),
            leave(3),
            join(4, "b"),
            join(5, "a"),
            join(6, "a"),
            failed(6),
            join(7, "a"),
            leave(7),
        ]);
        for _ in 0..MAX_QUEUED_EVENTS {
            hub.publish(&[failed(9), join(9, "a")]);
        }
        let mut by_node = BTreeMap::<NodeId, Vec<MemberEvent>>::new();
        let remaining = drain(&mut reader);
        assert!(remaining.len() <= MAX_QUEUED_EVENTS);
        for event in remaining {
            by_node.entry(event.node()).or_default().push(event);
        }
        by_node.remove(&NodeId(9));
        let expected = [update(1, "b"), failed(2), leave(3), join(4, "b"), join(5, "a")];
        assert_eq!(by_node.into_values().collect::<Vec<_>>(), expected.map(|e| vec![e]));
        hub.publish(&[leave(6)]);
        assert_eq!(drain(&mut reader), []);
    }

    #[test]
    fn random_events_stay_valid_for_slow_readers() {
        let mut rng = Rng::from_clock();
        let hub = EventHub::default();
        let mut reader = hub.subscribe();
        let (mut expected, mut received): (ReportedStates, ReportedStates) = Default::default();
        for _ in 0..30_000 {
            let node = 1 + rng.below(50);
            let event = match (expected.get(&NodeId(node)), rng.below(3)) {
                (None | Some(Reported::Failed), 0 | 1) => join(node, if rng.below(2) == 0 { "a" } else { "b" }),
                (Some(Reported::Up(addr)), 0) => update(node, if addr == "a" { "b" } else { "a" }),
                (Some(Reported::Up(_)), 1) => failed(node),
                (Some(_), 2) => leave(node),
                _ => continue,
            };
            record(&mut expected, &event);
            hub.publish(&[event]);
            if rng.below(8_000) == 0 {
                for event in drain(&mut reader) {
                    match (&event, received.get(&event.node())) {
                        (MemberEvent::Join { .. }, None | Some(Reported::Failed)) => {}
                        (MemberEvent::Update { raft_addr, .. }, Some(Reported::Up(old))) => {
                            assert_ne!(raft_addr, old)
                        }
                        (MemberEvent::Failed { .. }, Some(Reported::Up(_))) | (MemberEvent::Leave { .. }, Some(_)) => {}
                        (event, reported) => panic!("{event:?} after {reported:?}"),
                    }
                    record(&mut received, &event);
                }
                let up = |map: &ReportedStates| {
                    map.iter()
                        .filter(|(_, t)| **t != Reported::Failed)
                        .map(|(n, t)| (*n, t.clone()))
                        .collect::<ReportedStates>()
                };
                assert_eq!(up(&received), up(&expected));
            }
        }
    }

    #[tokio::test]
    async fn receivers_wait_for_events_and_end_after_close() {
        let hub = Arc::new(EventHub::default());
        let mut reader = hub.subscribe();
        let publisher = hub.clone();
        let task = tokio::spawn(async move {
            publisher.publish(&[join(1, "a")]);
            publisher.close();
        });
        assert_eq!(reader.recv().await, Some(join(1, "a")));
        assert_eq!(reader.recv().await, None);
        task.await.unwrap();
        let mut afterwards = hub.subscribe();
        assert_eq!(afterwards.recv().await, Some(join(1, "a")));
        assert_eq!(afterwards.recv().await, None);
    }

    #[tokio::test]
    async fn a_slow_update_reader_gets_a_resync() {
        let hub = UpdateHub::new();
        let mut reader = hub.subscribe();
        assert_eq!(reader.recv().await, Some(GossipUpdate::Resync));
        hub.publish(&GossipUpdate::Gone(NodeId(1)));
        assert_eq!(reader.recv().await, Some(GossipUpdate::Gone(NodeId(1))));
        for _ in 0..=MAX_QUEUED_UPDATES {
            hub.publish(&GossipUpdate::Gone(NodeId(2)));
        }
        assert_eq!(reader.recv().await, Some(GossipUpdate::Resync));
        assert_eq!(reader.try_recv(), None);
        hub.publish(&GossipUpdate::Gone(NodeId(3)));
        assert_eq!(reader.try_recv(), Some(GossipUpdate::Gone(NodeId(3))));
        hub.close();
        assert_eq!(reader.recv().await, None);
        assert_eq!(hub.subscribe().recv().await, Some(GossipUpdate::Resync));
    }
}
