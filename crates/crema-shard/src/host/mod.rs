//! One node without I/O.
//!
//! ```text
//!   a node:  bootstrap --activate--> member --drain--> drained
//!                   \--join--> gateway --Register committed--> registered (replicas of earlier incarnations stay lost)
//! ```
//!
//! [`Host::handle`] takes inputs and marks work. [`Host::poll`] does the work and returns [`Effects`]. A peer is *live*
//! while its heartbeats arrive. Only live nodes get requests and leaderships.

use crate::client::gateway::Gateway;
use crate::client::gateway::relaxed::RelaxedReads;
use crate::client::gateway::waits::Waits;
use crate::client::gateway::wide_waits::WideWaits;
use crate::client::request::Dispatcher;
use crate::cluster::bootstrap::{Bootstrap, BootstrapConfig};
use crate::cluster::table::{Lineage, MetaState};
use crate::effect::{BadFrame, Effects, Send};
use crate::group::Machine;
use crate::group::durable::Recovered;
use crate::input::Input;
use crate::limits::WHOLE_SHARE;
use crate::links::link::{Incoming, Room};
use crate::links::paths::Paths;
use crate::message::{Answer, Request, Ticket};
use crate::pubsub::PubSub;
use crate::replicas::{ReplicaOptions, Replicas};
use crate::router::Router;
use crate::view::RoutingView;
use crema_core::{MonoTime, NodeId, Now, ShardId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

mod backup;
mod changes;
mod clients;
mod freshness;
mod heartbeats;
mod leading;
mod long_reads;
mod long_work;
mod majority;
mod messages;
mod observing;
mod open_changes;
mod peers;
mod placing;
mod poll;
mod recovering;
mod reservations;
mod routes;
mod scripts;
mod shaping;
mod splitting;
mod stopping;
mod table;
mod tick;
mod tracer;
mod view;
mod wide;

use crate::config::HostConfig;
pub use crate::context::disk_watch::DISK_TIMEOUT;
use crate::context::disk_watch::DiskWatch;
use leading::BALANCE;
use messages::Messages;
use observing::Observing;
pub use open_changes::OpenChange;
use peers::{Heard, Peer};
use placing::Placing;
use recovering::Recovering;
use scripts::BusyShards;
pub use view::{HostStatus, OwnReplica, ShardStatus};
use wide::Homes;
pub use wide::WideCounts;

/// One node without its shell.
pub struct Host {
    config: HostConfig,
    replicas: Replicas,
    dispatcher: Dispatcher,
    gateway: Gateway,
    waits: Waits,
    wide_waits: WideWaits,
    homes: Homes,
    pubsub: PubSub,
    /// Messages that wait for the next poll.
    delayed: VecDeque<Messages>,
    followers: RelaxedReads,
    next_round: u64,
    router: Router,
    bootstrap: Bootstrap,
    state: Option<Arc<MetaState>>,
    /// Of `state`.
    lineage: Arc<Lineage>,
    peers: BTreeMap<NodeId, Peer>,
    paths: Paths,
    /// Frames that already have their path: heartbeats, and the frames of other nodes.
    routed: Vec<Send>,
    /// At the last heartbeat.
    is_only_relay: bool,
    disks: DiskWatch,
    /// Whether the last heartbeat needed no health report.
    was_well: bool,
    /// Chains with a write that failed before the gateway. The gateway's writes are earlier ones, so they continue.
    broken_chains: crate::client::gateway::Chains,
    /// See [`heartbeats::partners_of`].
    partners: BTreeSet<NodeId>,
    next_link: u32,
    incoming: BTreeMap<NodeId, Incoming>,
    /// The latest processes of each node. This detects duplicate node ids, and late messages of ended processes.
    heard: BTreeMap<NodeId, Vec<Heard>>,
    view: Arc<RoutingView>,
    view_stale: bool,
    freshness: freshness::TableFreshness,
    view_sent: bool,
    out: Effects,
    requests: Vec<(NodeId, Request)>,
    rooms: BTreeMap<NodeId, Room>,
    /// The links that may have something to send, a report that is due, or another room. A poll looks only at these, so
    /// that its work does not grow with the cluster.
    used_links: BTreeSet<NodeId>,
    answers: Vec<(ShardId, Ticket, Answer)>,
    next_raft_tick: MonoTime,
    next_heartbeat: MonoTime,
    next_ask: MonoTime,
    next_balance: MonoTime,
    next_asked: usize,
    last_id_note: Option<MonoTime>,
    started: MonoTime,
    /// Since when this node could hear the others without interruption.
    listens_since: MonoTime,
    /// Why the meta group's leader does not register this node.
    register_declined: Option<String>,
    /// When this node last logged that it does not register a node.
    last_decline: Option<MonoTime>,
    draining: bool,
    stops: stopping::Stops,
    recovering: Recovering,
    placing: Placing,
    shaping: shaping::Shaping,
    observing: Observing,
    busy_shards: BusyShards,
    backups: backup::Backups,
    /// When the replicas that backups have reserved are free again.
    reservations: BTreeMap<ShardId, MonoTime>,
    long_reads: long_reads::LongReads,
    long_work: long_work::LongWork,
    changes: Vec<changes::OpenChange>,
    /// Whether any node has had a limit of memory. After the limit is removed, the shards must lose their budgets.
    divides_memory: bool,
    /// The usable part of this node's memory, of [`WHOLE_SHARE`].
    share: u8,
}

impl Host {
    /// A node without data.
    pub fn new(mut config: HostConfig, now: Now) -> Host {
        config.initial_members.sort_unstable();
        config.initial_members.dedup();
        let mut bootstrap = Bootstrap::new(BootstrapConfig {
            node: config.node,
            incarnation: config.incarnation,
            addrs: config.addrs.clone(),
            cluster: config.cluster.clone(),
            members: if config.uuid.is_none() { config.initial_members.clone() } else { Vec::new() },
            uuid: config.uuid,
            shards: config.shards,
            has_rules: config.has_rules,
            replication: config.replication,
            entropy: config.entropy,
        });
        bootstrap.set_only_listens(!config.timing.listen_first.is_zero());
        let replicas = Replicas::new(ReplicaOptions {
            node: config.node,
            incarnation: config.incarnation,
            timing: config.timing,
            max_log_bytes: config.max_log_bytes,
            read_mode: config.read_mode,
            chunk_bytes: config.snapshot_chunk_bytes,
            unique: config.entropy[0],
            checkpoint_log_bytes: config.checkpoint_log_bytes,
            memory: config.memory,
        });
        Host {
            replicas,
            dispatcher: Dispatcher::default(),
            gateway: Gateway::default(),
            waits: Waits::new(config.process().tracker()),
            wide_waits: WideWaits::default(),
            homes: Homes::default(),
            pubsub: PubSub::default(),
            delayed: VecDeque::new(),
            followers: RelaxedReads::default(),
            next_round: 0,
            router: Router::default(),
            bootstrap,
            state: None,
            lineage: Arc::default(),
            peers: BTreeMap::new(),
            partners: BTreeSet::new(),
            paths: Paths::new(config.node, config.timing.heartbeat_timeout),
            routed: Vec::new(),
            is_only_relay: false,
            disks: DiskWatch::default(),
            was_well: true,
            broken_chains: Default::default(),
            next_link: config.entropy[0] as u32,
            incoming: BTreeMap::new(),
            heard: BTreeMap::new(),
            view: Arc::new(RoutingView {
                this: config.node,
                not_ready: Some("starting".into()),
                ..RoutingView::default()
            }),
            view_stale: true,
            freshness: Default::default(),
            view_sent: false,
            out: Effects::default(),
            requests: Vec::new(),
            rooms: BTreeMap::new(),
            used_links: BTreeSet::new(),
            answers: Vec::new(),
            next_raft_tick: now.mono.after(config.timing.tick),
            next_heartbeat: now.mono,
            next_ask: now.mono,
            next_balance: now.mono.after(BALANCE),
            next_asked: 0,
            last_id_note: None,
            started: now.mono,
            listens_since: now.mono,
            register_declined: None,
            last_decline: None,
            draining: false,
            stops: Default::default(),
            recovering: Recovering::default(),
            placing: Placing::default(),
            shaping: Default::default(),
            observing: Observing::default(),
            busy_shards: BusyShards::default(),
            backups: Default::default(),
            reservations: BTreeMap::new(),
            long_reads: Default::default(),
            long_work: Default::default(),
            changes: Vec::new(),
            divides_memory: false,
            share: WHOLE_SHARE,
            config,
        }
    }

    /// A node that restarts with its data. Damage affects only the replicas concerned, see [`crate::group::durable`].
    ///
    /// # Errors
    /// The data cannot be used.
    pub fn recovered(config: HostConfig, mut recovered: Vec<Recovered>, now: Now) -> Result<Host, String> {
        for replica in &mut recovered {
            // A copy has the name of its original until its next checkpoint.
            if let Machine::Meta(table) = &mut replica.machine {
                table.rename(&config.cluster);
            }
        }
        // A former member creates no cluster, even if it stopped before it stored the cluster's identity.
        let members = if recovered.is_empty() { config.initial_members.clone() } else { Vec::new() };
        let mut host = Host::new(HostConfig { initial_members: members, ..config }, now);
        host.replicas.recover(recovered, now, &mut host.out)?;
        if let Some(state) = host.replicas.meta_state() {
            state.refuses_program().map_or(Ok(()), Err)?;
            host.join(state, false, false, now);
        }
        Ok(host)
    }

    /// Takes one input. The next [`Host::poll`] returns the effects.
    pub fn handle(&mut self, now: Now, input: Input) {
        match input {
            Input::Request(request) => self.submit(now, request),
            Input::ConnectionClosed(conn) => self.connection_closed(now, conn),
            Input::Wait(conn, token, signal) => {
                self.waits.signal(conn, token, signal, now.mono);
                self.with_wide_waits(now, |waits, at| waits.signal((conn, token), signal, at));
                self.send_for_waits();
            }
            Input::PeerUp { peer, process } => self.set_connection(now, peer, Some(process)),
            Input::PeerDown { peer } => self.set_connection(now, peer, None),
            Input::Finalize(version) => self.finalize(version, true),
            Input::ProcessEnded { peer, process } => self.process_ended(now, peer, process),
            Input::Frame { peer, process, channel, frame } => {
                if let Err(error) = self.take_frame(now, peer, process, channel, &frame) {
                    self.observing.counters.frames_refused += 1;
                    let incarnation = process.incarnation;
                    self.out.bad_frames.push(BadFrame { peer, incarnation, channel, frame, error });
                }
            }
            Input::SendDropped { peer, channel } => self.send_dropped(now, peer, channel),
            Input::LeaderHint(hint) => self.leader_hint(now, hint),
            Input::NodeGone(node) => self.node_gone(now, node),
            Input::MemoryShare(share) => self.set_memory_share(now, share),
            Input::Tick { leases_used } => {
                leases_used.into_iter().for_each(|shard| self.replicas.lease_used(shard, &mut self.out));
                self.tick(now);
            }
            Input::Persisted(number) => self.replicas.persisted(number, now, &mut self.out),
            Input::CheckpointWritten { shard, replica, file, seq } => {
                self.replicas.checkpoint_written(shard, replica, file, seq, &mut self.out)
            }
            Input::Backup(number, request) => self.take_backup_request(now, number, request),
            Input::Reshape(change) => self.ask_for_change(change, true, now),
            Input::Busy(percent) => self.shaping.busy_percent = percent,
            Input::Recover(request) => self.recover(now, request),
            Input::ChangeVoters(request) => self.change_voters(now, request),
            Input::Drain => {
                self.draining = true;
                for shard in Vec::from_iter(self.replicas.iter().map(|replica| replica.shard())) {
                    self.replicas.with(shard, &mut self.out, |replica, out| {
                        replica.group_mut().release_lease_for_good(now, out)
                    });
                }
                // Before `Drained`, which comes at once if the others stop, too.
                self.control_to_all(&crate::message::Control::SetDraining { draining: true });
                self.ask(now);
            }
            Input::TransferLeader { shard, to } => self.transfer_leader(shard, to),
            Input::NodeReport(report) => self.send_node_report(report),
            Input::TraceOneIn(one_in) => self.observing.tracer.one_in = one_in,
            Input::JobAsks(id, question) => self.take_question(now, id, question),
            Input::TaskDone(id) if id.shard == ShardId::NODES => self.long_read_done(id),
            Input::TaskDone(id) => {
                self.replicas.input(id.shard, &mut self.out, |replica, out| replica.task_done(id, out))
            }
            Input::JobDone(id, result) => {
                self.replicas.job_done(id, result, &mut self.out);
                if self.busy_shards.contains(id.shard, now.mono) {
                    // Before the script's reply, because its client may write again at once.
                    self.report_busy_shards(now);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
