//! Background tasks of a node: incoming peers, files with keys, driver events, registration and settings.

use super::Watch;
use crate::disk::{self, DataDir};
use crate::driver::NodeEvent;
use crate::driver::client::Client;
use crate::node::address_book::{AddressBook, update_addresses};
use crate::node::config::GossipTuning;
use crate::node::copies::{FORK_REMEDY, REMEDY};
use crate::node::gossip::Membership;
use crate::peers::PeersHandle;
use crate::resp::FrontConfig;
use crate::setting_names;
use crema_shard::cluster::table::NO_INCARNATION;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// This node ends after another process has used its id for this long.
pub(super) const ID_IN_USE_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a process with the same incarnation. After a crash of the machine, peers wait 2 s for the earlier one.
const DUPLICATE_TIMEOUT: Duration = Duration::from_secs(5);
const SENTINEL_CHECK_INTERVAL: Duration = Duration::from_millis(200);
pub(super) const REFUSAL_GAP: Duration = Duration::from_secs(3);
pub(super) const REGISTRATION_CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn follow_callers(book: Arc<Mutex<AddressBook>>, peers: PeersHandle) {
    let mut callers = peers.callers();
    loop {
        let present = callers.borrow_and_update().clone();
        update_addresses(&book, &peers, |book| book.set_callers(present));
        if callers.changed().await.is_err() {
            return;
        }
    }
}

/// Only gossip knows the Sentinel ports of other nodes.
pub(super) async fn follow_sentinels(membership: Arc<Membership>, front: Arc<FrontConfig>) {
    loop {
        let members = membership.gossip().members().into_iter();
        let addrs = members.filter_map(|member| Some((member.meta.node_id, member.meta.sentinel_addr?))).collect();
        *front.sentinel_addrs.lock().expect("no panic while held") = addrs;
        crate::clock::next_multiple_of(SENTINEL_CHECK_INTERVAL).await;
    }
}

pub(super) async fn follow_events(
    watch: Arc<Watch>,
    mut events: mpsc::Receiver<NodeEvent>,
    data_dir: Option<Arc<Mutex<DataDir>>>,
    (book, peers): (Arc<Mutex<AddressBook>>, PeersHandle),
) {
    let (mut in_use, mut rival): (Option<RefusalSeries>, Option<RefusalSeries>) = (None, None);
    let mut duplicate: Option<RefusalSeries> = None;
    let node = watch.facts.node;
    let has_log = |dir: &Arc<Mutex<DataDir>>| dir.lock().unwrap_or_else(PoisonError::into_inner).log_dir().is_some();
    let is_durable = data_dir.as_ref().is_some_and(has_log);
    while let Some(event) = events.recv().await {
        match event {
            NodeEvent::Joined { uuid, generation, bootstrapped } => {
                let how = if bootstrapped { "bootstrapped" } else { "joined" };
                tracing::debug!("node {node} has {how} cluster {} {uuid}", watch.facts.cluster);
                if let Some(dir) = data_dir.clone()
                    && let Err(e) = super::directories::remember_cluster(dir, uuid.0, generation).await
                {
                    watch.fail(e.to_string(), super::directories::is_wrong_setting(&e));
                }
            }
            NodeEvent::Admit(node) => update_addresses(&book, &peers, |book| book.admit(node)),
            NodeEvent::Fenced { by, reported_by } => {
                let reported_by = reported_by.map_or(String::new(), |peer| format!(" (reported by node {peer})"));
                let reason = match by {
                    Some(by) if by != NO_INCARNATION => {
                        format!(
                            "a newer process with node id {node}, incarnation {by}, has replaced this one{reported_by}: \
                             this process ends"
                        )
                    }
                    // Reopening the data directory would continue the same incarnation.
                    _ => format!(
                        "the cluster has ended this incarnation of node {node}{reported_by}: a newer process uses its id, \
                         a recovery declared it stopped, or it was replaced or forgotten after an absence. This process ends. \
                         Move its data directory away, if it has one, and start it again"
                    ),
                };
                watch.fail(reason, false);
            }
            NodeEvent::Misfit(reason) => {
                watch.fail(format!("this node's configuration does not fit the cluster: {reason}"), true);
            }
            NodeEvent::IdInUse { by } if by == watch.incarnation => {
                // This refusal was meant for the other process.
                let refused = RefusalSeries::extend(rival, Instant::now());
                if refused.first == refused.last {
                    tracing::warn!("another process tried to register with node id {node} and was refused");
                }
                rival = Some(refused);
            }
            NodeEvent::IdInUse { by } => {
                let refused = RefusalSeries::extend(in_use, Instant::now());
                if refused.first == refused.last {
                    tracing::warn!(
                        "node id {node} is in use by another process, incarnation {by}; retrying for \
                         {ID_IN_USE_TIMEOUT:?}"
                    );
                }
                if refused.last - refused.first >= ID_IN_USE_TIMEOUT {
                    watch.fail(watch.id_in_use(&by.to_string()), true);
                }
                in_use = Some(refused);
            }
            // A process that works with a majority is not the one to end.
            NodeEvent::Duplicate { .. } if watch.driver.view().meta_leader.is_some() => duplicate = None,
            NodeEvent::Duplicate { reported_by } => {
                let refused = RefusalSeries::extend(duplicate, Instant::now());
                if refused.last - refused.first >= DUPLICATE_TIMEOUT {
                    let reason = format!(
                        "node {reported_by} knows another process of node {node}: one of the two data directories is a \
                         copy. {REMEDY}. If the other one has ended, move this directory away, and the node gets its \
                         data from the cluster"
                    );
                    watch.fail(reason, true);
                }
                duplicate = Some(refused);
            }
            NodeEvent::Outvoted(shard) => {
                let group = crema_shard::operator::name_group(shard);
                // Only a directory with data is marked and kept. Without one, a new process gets the present table.
                let data_dir = data_dir.clone().filter(|_| is_durable);
                let remedy = match data_dir {
                    Some(_) => format!("This node stops, and keeps its data. {FORK_REMEDY}"),
                    None => "This node stops. Start it again".to_owned(),
                };
                let reason = format!(
                    "node {node} has committed entries of {group} that the other nodes lack, because a disk went back in \
                     time. Acknowledged writes may be lost. {remedy}"
                );
                if let Some(dir) = data_dir {
                    let text = reason.clone();
                    let mark =
                        move || disk::mark_as_forked(dir.lock().unwrap_or_else(PoisonError::into_inner).path(), &text);
                    if let Ok(Err(error)) = tokio::task::spawn_blocking(mark).await {
                        tracing::error!(%error, "cannot mark the data directory: copy it before the next start");
                    }
                }
                watch.fail(reason, true);
            }
            NodeEvent::Drained => drop(watch.drained.send_replace(true)),
            NodeEvent::DiskFailed(why) => {
                watch.fail(format!("this node cannot write to its disk, so it stops: {why}"), false)
            }
            NodeEvent::DriverDied => watch.fail("this node stops because its driver panicked".to_owned(), false),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RefusalSeries {
    pub(super) first: Instant,
    pub(super) last: Instant,
}

impl RefusalSeries {
    /// A long gap starts a new series.
    pub(super) fn extend(series: Option<RefusalSeries>, now: Instant) -> RefusalSeries {
        match series {
            Some(series) if now - series.last <= REFUSAL_GAP => RefusalSeries { last: now, ..series },
            _ => RefusalSeries { first: now, last: now },
        }
    }
}

/// Detects that another process with this node's id prevents its registration.
///
/// The refusal goes to the registered process, not to this one. But connected peers say when another process with this
/// id is connected. If none does, this node asks gossip.
///
/// A node that `returns` to a known cluster may be registered without knowing it yet, so a conflict in gossip does not
/// stop it. `superseded_timeout` must be long enough for gossip to detect that an older process has ended.
pub(super) async fn watch_registration(watch: Arc<Watch>, returns: bool, superseded_timeout: Duration) {
    let mut look = tokio::time::interval(REGISTRATION_CHECK_INTERVAL);
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut other = OtherProcess::default();
    look.tick().await;
    loop {
        look.tick().await;
        let view = watch.driver.view();
        let registered = view.nodes.get(&watch.facts.node);
        let (rival, timeout) = if registered.is_some_and(|route| route.incarnation == watch.incarnation) {
            (None, None)
        } else if watch.peers.is_id_in_use() {
            (registered.map(|route| route.incarnation.to_string()).or(Some(String::new())), Some(ID_IN_USE_TIMEOUT))
        } else {
            (gossip_rival(&watch), (!returns).then_some(superseded_timeout))
        };
        watch.set_rival(rival.as_deref());
        let Some(rival) = rival else {
            other = OtherProcess::default();
            continue;
        };
        let now = Instant::now();
        if other.is_new(&rival, now) {
            let node = watch.facts.node;
            tracing::warn!(rival, "node id {node} is in use by another process; retrying for a while");
        }
        if other.has_lasted(timeout, now) {
            watch.fail(watch.id_in_use(&rival), true);
            return;
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct OtherProcess(Option<(String, Instant)>);

impl OtherProcess {
    pub(super) fn is_new(&mut self, incarnation: &str, now: Instant) -> bool {
        let known = self.0.as_ref().is_some_and(|(known, _)| known == incarnation);
        if !known {
            self.0 = Some((incarnation.to_owned(), now));
        }
        !known
    }

    /// `None` means no limit.
    pub(super) fn has_lasted(&self, timeout: Option<Duration>, now: Instant) -> bool {
        self.0.as_ref().zip(timeout).is_some_and(|((_, since), timeout)| now - *since >= timeout)
    }
}

pub(super) fn gossip_rival(watch: &Watch) -> Option<String> {
    let incarnation = watch.membership.as_ref()?.gossip().overtaken_by()?;
    // With a log on disk, a restart keeps the incarnation. Then gossip has heard an earlier process of this node.
    (incarnation != watch.incarnation).then(|| incarnation.to_string())
}

/// Gossip needs half of this time to detect a stopped process.
pub(super) fn superseded_timeout(tuning: &GossipTuning) -> Duration {
    (tuning.interval.mul_f64(tuning.phi) * 2).max(ID_IN_USE_TIMEOUT)
}

pub(crate) const KEY_FILE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Lets each client take changed users and settings, and reports what overrides this node's configuration.
pub(super) async fn follow_shared(front: Arc<FrontConfig>, driver: Client) {
    let (mut changed, mut reported) = (front.live.changed.subscribe(), Vec::new());
    loop {
        front.clients().iter().for_each(|client| client.wake());
        driver.table_changed.notify_waiters();
        let (table, accounts) = (front.live.table(), front.users.accounts());
        let settings = setting_names::stored(&table).map(|(name, value)| {
            format!(
                "CONFIG SET has set {name} to {value} for all nodes. CONFIG UNSET {name} restores their configuration"
            )
        });
        let overrides: Vec<String> = settings.chain(accounts.warnings()).collect();
        overrides.iter().filter(|line| !reported.contains(*line)).for_each(|line| tracing::warn!("{line}"));
        reported = overrides;
        if changed.changed().await.is_err() {
            return;
        }
    }
}
