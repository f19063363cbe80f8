//! One node without I/O. It passes each input on to the part that owns it.
//!
//! ```text
//!   a node:  bootstrap --activate--> member --drain--> drained
//!                   \--join--> gateway --Register committed--> registered (replicas of earlier incarnations stay lost)
//! ```
//!
//! [`Host::handle`] takes inputs and marks work. [`Host::poll`] does the work and returns [`Effects`](crate::Effects).

mod age_order;
mod disk_space;
mod indexing;
mod load;
mod long_reads;
mod observing;
mod peers;
mod poll;
mod quiescing;
mod table;
mod tracer;
mod transactions;
mod view;

pub use crate::context::DISK_TIMEOUT;
pub use crate::control::OpenChange;
pub use crate::txn::TxnCounts;
pub use indexing::IndexStatus;
pub use view::{DiskStatus, HostStatus, OwnReplica, ShardStatus};

use crate::backup::Backups;
use crate::client::Clients;
use crate::cluster::table::MetaState;
use crate::config::HostConfig;
use crate::context::{Context, DataContext};
use crate::control::{self, ControlPlane, NewTable, RecoveryStep};
use crate::disk_room::DiskRoom;
use crate::effect::{BadFrame, Note};
use crate::feed::Feeds;
use crate::group::durable::StoredData;
use crate::input::{ClientRequest, ConnId, Input, TaskId};
use crate::limits::WHOLE_SHARE;
use crate::memory::Account;
use crate::message::{Answer, Control, Ticket};
use crate::replica::Replica;
use crate::replicas::Replicas;
use crate::replicas::restart::Restart;
use crate::replicas::uses;
use crate::shape::{Change, Objection};
use crate::tracker::Source;
use crate::view::RoutingView;
use crema_core::{MonoTime, NodeId, Now, ShardId};
use std::sync::Arc;
use std::time::Duration;
use transactions::Transactions;

/// After a pause of this process, the other nodes had no chance to be heard.
const STALL: Duration = Duration::from_millis(200);

/// One node without its shell.
pub struct Host {
    cx: Context,
    clients: Clients,
    control: ControlPlane,
    transactions: Transactions,
    backups: Backups,
    feeds: Feeds,
    age_order: age_order::AgeOrder,
    long_reads: long_reads::LongReads,
    indexing: indexing::Indexing,
    space: disk_space::SpaceWatch,
    load: load::LoadReporter,
    observing: observing::Observing,
    view: Arc<RoutingView>,
    is_view_sent: bool,
    due: Due,
    /// Empty between polls. It keeps its capacity.
    answers: Vec<(ShardId, Ticket, Answer)>,
}

/// The next times of the periodic work.
struct Due {
    tick: MonoTime,
    heartbeat: MonoTime,
    ask: MonoTime,
}

impl Host {
    /// A node without data.
    pub fn new(mut config: HostConfig, now: Now) -> Host {
        config.initial_members.sort_unstable();
        config.initial_members.dedup();
        let cx = Context::new(config, now.mono);
        Host {
            clients: Clients::new(&cx),
            control: ControlPlane::new(&cx.config, now.mono),
            transactions: Transactions::default(),
            backups: Backups::default(),
            feeds: Feeds::default(),
            age_order: Default::default(),
            long_reads: Default::default(),
            indexing: Default::default(),
            space: Default::default(),
            load: Default::default(),
            observing: Default::default(),
            view: Arc::new(RoutingView {
                this: cx.config.node,
                not_ready: Some("starting".into()),
                ..RoutingView::default()
            }),
            is_view_sent: false,
            due: Due { tick: now.mono.after(cx.config.timing.tick), heartbeat: now.mono, ask: now.mono },
            answers: Vec::new(),
            cx,
        }
    }

    /// A node that restarts with its data. It applies its logs, which can take minutes. Damage affects only the
    /// replicas concerned, see [`crate::group::durable`].
    ///
    /// # Errors
    /// The data cannot be used.
    pub fn recovered(config: HostConfig, disk: &mut dyn StoredData, now: Now) -> Result<Host, String> {
        let recovered = disk.replicas()?;
        // A former member creates no cluster, even if it stopped before it stored the cluster's identity.
        let members = if recovered.is_empty() { config.initial_members.clone() } else { Vec::new() };
        let mut host = Host::new(HostConfig { initial_members: members, ..config }, now);
        let Context { replicas, config, out, .. } = &mut host.cx;
        Restart::new(replicas, disk, &config.cluster, now, out).run(recovered)?;
        if let Some(state) = host.cx.replicas.meta_state() {
            state.refuses_program().map_or(Ok(()), Err)?;
            host.take_table(NewTable::of(state, false), now);
        }
        Ok(host)
    }

    // ---- inputs ------------------------------------------------------------------------------------------------

    /// Takes one input. The next [`Host::poll`] returns the effects.
    pub fn handle(&mut self, now: Now, input: Input) {
        let cx = &mut self.cx;
        match input {
            // Clients.
            Input::Request(request) => self.submit(now, request),
            Input::ConnectionClosed(conn) => self.clients.connection_closed(cx, now, conn),
            Input::Wait(conn, token, signal) => self.clients.signal(cx, now, (conn, token), signal),
            Input::ClientLeft => {
                self.age_order.detect_stall(self.due.tick, now.mono);
                self.age_order.client_left(now.mono);
            }
            // Other nodes.
            Input::PeerUp { peer, process } => self.set_connection(now, peer, Some(process)),
            Input::PeerDown { peer } => self.set_connection(now, peer, None),
            Input::ProcessEnded { peer, process } => self.process_ended(now, peer, process),
            Input::Frame { peer, process, channel, frame } => {
                if let Err(error) = self.take_frame(now, peer, process, channel, &frame) {
                    self.observing.counters.frames_refused += 1;
                    self.cx.out.bad_frames.push(BadFrame {
                        peer,
                        incarnation: process.incarnation,
                        channel,
                        frame,
                        error,
                    });
                }
            }
            Input::SendDropped { peer, channel } => self.send_dropped(now, peer, channel),
            Input::LeaderHint(hint) => self.leader_hint(hint, Source::Gossip),
            Input::NodeGone(node) => self.node_gone(node),
            // The shell.
            Input::Tick { leases_used, keys_used } => {
                keys_used.iter().for_each(|(shard, keys)| uses::report(&cx.replicas, *shard, keys, &mut cx.out));
                leases_used.into_iter().for_each(|shard| cx.replicas.lease_used(shard, &mut cx.out));
                self.tick(now);
            }
            Input::Persisted(number) => cx.replicas.persisted(number, now, &mut cx.out),
            Input::CheckpointWritten { shard, replica, file, seq } => {
                cx.replicas.checkpoint_written(shard, replica, file, Some(seq), &mut cx.out)
            }
            Input::CheckpointDropped { shard, replica, file } => {
                cx.replicas.checkpoint_written(shard, replica, file, None, &mut cx.out)
            }
            Input::DiskSpace(space) => self.space.measured(cx, space),
            Input::MemoryShare(share) => self.set_memory_share(now, share),
            Input::Measured(measured) => self.load.measure(measured, now.mono),
            Input::JobAsks(id, question) => {
                self.transactions.take_question(cx, self.clients.slots(), now, id, question)
            }
            Input::TaskDone(TaskId::LongRead(number) | TaskId::Search(number)) => {
                self.long_reads.task_done(&mut cx.for_data(), number, now.mono)
            }
            Input::TaskDone(TaskId::Feed(task)) => self.with_feeds(now, |feeds, cx| feeds.task_done(cx, now, task)),
            Input::TaskDone(TaskId::Indexing(worker)) => self.indexing.task_done(worker.into(), cx),
            Input::TaskDone(TaskId::OfReplica(id)) => {
                cx.replicas.input(id.shard, &mut cx.out, |replica, out| replica.task_done(id, out))
            }
            Input::TaskDone(TaskId::Loan(id)) => cx.replicas.loan_done(id, &mut cx.out),
            Input::JobWorks(id) => {
                cx.replicas.lead(id.shard, &mut cx.out, |leading, _, _| leading.leader.job_works(id));
            }
            Input::JobHasWorked(id, tag, time) => {
                cx.replicas.with_leading(id.shard, &mut cx.out, |leading, group, out| {
                    leading.leader.job_has_worked(group, (id, tag), time, out)
                });
            }
            Input::JobDone(id, result) => {
                self.load.count_wide_scripts(result.as_ref().map_or(0, |result| result.wide_requests));
                cx.replicas.job_done(id, result, &mut cx.out);
                if cx.busy_shards.contains(id.shard, now.mono) {
                    // Before the script's reply, because its client may write again at once.
                    self.transactions.report_busy_shards(cx, now);
                }
            }
            // Operators.
            Input::Finalize(version) => control::finalize(&mut cx.for_control(), version, true),
            Input::Backup(number, request) => {
                self.with_backups(now, |backups, cx| backups.take_request(cx, now, number, request))
            }
            Input::Feed(number, request) => {
                self.with_feeds(now, |feeds, cx| feeds.take_request(cx, now, number, request))
            }
            Input::Reshape(change) => control::ask_for_change(&mut cx.for_control(), change, true, now),
            Input::Recover(request) => self.control.recover(&mut cx.for_control(), now, request),
            Input::ChangeVoters(request) => self.control.placing.change_voters(&mut cx.for_control(), now, request),
            Input::Drain => self.drain(now),
            Input::HurryDrain => self.cx.is_hurried = true,
            Input::TransferLeader { shard, to } => self.transfer_leader(shard, to),
            Input::NodeReport(report) => observing::Observing::send_node_report(cx, report),
            Input::TraceOneIn(one_in) => self.observing.tracer.one_in = one_in,
        }
    }

    /// Reserves the memory of the connection's large replies with `account`. This is no `Input`: the connection's
    /// task shares the account, so it cannot be recorded. Without an account, replies are not counted.
    pub fn connection_opened(&mut self, conn: ConnId, account: Arc<Account>) {
        self.cx.cursors.count_in(account.ledger());
        self.clients.connection_opened(conn, account);
    }

    #[inline]
    fn submit(&mut self, now: Now, request: ClientRequest) {
        if self.cx.state.is_some() {
            self.load.sampler.count(&request);
        }
        self.clients.submit(&mut self.cx, now, request);
    }

    fn with_backups(&mut self, now: Now, act: impl FnOnce(&mut Backups, &mut DataContext<'_>)) {
        act(&mut self.backups, &mut self.cx.for_data());
        self.backups.take_cut().into_iter().for_each(|cut| self.clients.submit_to_shard(&mut self.cx, now, cut));
    }

    #[inline]
    fn with_feeds(&mut self, now: Now, act: impl FnOnce(&mut Feeds, &mut DataContext<'_>)) {
        act(&mut self.feeds, &mut self.cx.for_data());
        while let Some(cut) = self.feeds.take_cut() {
            self.clients.submit_to_shard(&mut self.cx, now, cut);
        }
    }

    fn drain(&mut self, now: Now) {
        self.cx.draining = true;
        self.cx.replicas.release_leases(now, &mut self.cx.out);
        // Before `Drained`, which comes at once if the others stop, too.
        self.cx.control_to_all(&Control::SetDraining { draining: true });
        self.ask(now);
    }

    fn transfer_leader(&mut self, shard: ShardId, to: NodeId) {
        let Some(replica) = self.cx.replicas.get(shard) else { return };
        let Some(id) = replica.members().voting().find(|v| v.node == to).map(|v| v.id) else { return };
        self.cx.replicas.transfer(shard, id, &mut self.cx.out);
    }

    fn set_memory_share(&mut self, now: Now, share: u8) {
        self.cx.share = share.clamp(1, WHOLE_SHARE);
        self.due.heartbeat = self.due.heartbeat.min(now.mono);
        self.cx.replicas.set_share(self.cx.config.node, self.cx.share);
    }

    /// Safety must not depend on locks, so the simulator ends them at random.
    #[cfg(feature = "sim")]
    pub(crate) fn end_all_locks(&mut self) {
        let Context { replicas, out, .. } = &mut self.cx;
        for shard in Vec::from_iter(replicas.awake().map(Replica::shard)) {
            replicas.lead(shard, out, |leading, _, _| leading.participant.end_all_locks(&mut leading.leader));
        }
    }

    // ---- time --------------------------------------------------------------------------------------------------

    /// The next [`Input::Tick`].
    pub fn tick_input(&self) -> Input {
        let used = |r: &&Replica| {
            r.group().published().is_some_and(|p| p.take_used() && (r.leadership().leads || p.is_mostly_read()))
        };
        let leases_used = self.cx.replicas.awake().filter(used).map(Replica::shard).collect();
        Input::Tick { leases_used, keys_used: uses::take(&self.cx.replicas) }
    }

    /// When [`Input::Tick`] is due.
    pub fn next_tick(&self) -> MonoTime {
        let parts = [
            self.clients.next_due(),
            self.transactions.next_due(),
            self.cx.replicas.next_due(),
            self.age_order.next_due(),
        ];
        parts.into_iter().flatten().fold(self.due.tick.min(self.due.heartbeat).min(self.due.ask), MonoTime::min)
    }

    fn tick(&mut self, now: Now) {
        let timing = self.cx.config.timing;
        let mut horizon = now.mono;
        if now.mono >= self.due.tick {
            self.age_order.detect_stall(self.due.tick, now.mono);
            self.age_order.tick(now.mono);
            if now.mono.since(self.due.tick) >= STALL {
                self.cx.links.listen_from(now.mono);
            }
            // Never catch up on ticks: a burst of heartbeats would shorten the promises of voters.
            self.due.tick = now.mono.after(timing.tick);
            // A tick also does the work that is due before the next one, which saves a wake-up. Adding half a tick
            // rounds those periods to the nearest tick.
            horizon = self.due.tick;
            self.tick_requests(now);
            self.check_heartbeats(now);
            self.watch_disk(now);
            self.tick_control(now);
        }
        if horizon >= self.due.heartbeat {
            self.due.heartbeat = now.mono.after(timing.heartbeat + timing.tick / 2);
            self.send_heartbeats(now);
            self.space.repeat(&mut self.cx, now.mono);
            self.divide_memory(now);
            self.transactions.report_busy_shards(&mut self.cx, now);
        }
        if horizon >= self.due.ask {
            self.due.ask = now.mono.after(timing.ask_again + timing.tick / 2);
            self.ask(now);
            self.observing.tracer.forget_old(now.mono);
        }
        self.clients.retry_due(now);
    }

    fn tick_requests(&mut self, now: Now) {
        if self.cx.replicas.waits_for_memory() {
            self.divide_memory(now);
        }
        let cx = &mut self.cx;
        self.indexing.tick(cx, self.clients.open_searches(), now.mono);
        cx.replicas.tick(now, &mut cx.out);
        self.long_reads.tick(now.mono);
        // Before the deadlines are checked.
        self.transactions.report_long_work(cx, now);
        let delayed = cx.long_work.delayed(now.mono);
        for shard in &delayed {
            cx.replicas.with_leading(*shard, &mut cx.out, |leading, group, _| leading.leader.postpone(group));
        }
        self.clients.postpone(cx, &delayed, now);
        cx.links.tick(now.mono);
        self.clients.tick(cx, now);
        self.observing
            .queue_delay
            .note(self.clients.take_queue_delay().max(self.long_reads.take_queue_delay()), now.mono);
        self.transactions.tick(cx, self.clients.slots(), self.backups.is_any_running(), now);
        self.with_backups(now, |backups, cx| backups.tick(cx, now));
        self.with_feeds(now, |feeds, cx| feeds.tick(cx, now));
    }

    fn tick_control(&mut self, now: Now) {
        self.control.freshness.tick(&mut self.cx.for_control(), now.mono);
        self.control.table_forks.tick(&mut self.cx.for_control(), now.mono);
        self.control.stops.watch(&mut self.cx.for_control());
        self.adopt_again(now);
        match self.control.tick_recovery(&mut self.cx.for_control(), now) {
            Some(RecoveryStep::Ask) => self.due.ask = now.mono,
            Some(RecoveryStep::Adopt(state)) => self.adopt_recovered(state, now),
            None => {}
        }
        self.control.tick_placement(&mut self.cx.for_control(), now);
        self.advance_reshaping(now);
        match self.load.report(&self.cx, self.transactions.counts().requests, now) {
            Some((leader, load)) if leader == self.cx.config.node => self.control.shaping.hear(leader, load, now.mono),
            Some((leader, load)) => {
                let version = self.cx.state.as_ref().map_or(0, |state| state.cluster_version);
                self.cx.control(leader, &Control::of_load(load, version));
            }
            None => {}
        }
        self.control.tick_balance(&mut self.cx.for_control(), now);
    }

    fn watch_disk(&mut self, now: Now) {
        let (was_slow, was_stuck) = (self.cx.disks.is_slow(), self.cx.disks.is_stuck());
        self.cx.disks.tick(self.cx.config.timing.tick, self.cx.replicas.waiting_batches(), now.mono);
        if self.cx.replicas.disk_space().own == DiskRoom::Exhausted {
            self.cx.disks.forget_oldest_write();
        }
        self.cx.view_stale |= self.cx.disks.is_slow() != was_slow;
        if self.cx.disks.is_stuck() && !was_stuck {
            self.cx.out.notes.push(Note::DiskStuck);
        }
    }

    /// Divides memory over the shards, and reports the needs of shards that are led here.
    fn divide_memory(&mut self, now: Now) {
        let cx = &mut self.cx;
        let Some(state) = cx.state.as_ref().filter(|state| cx.replicas.has_had_limit(state, cx.config.memory)) else {
            return;
        };
        let rival_bytes = crate::client::upload_reports::rival_bytes(cx, now.mono);
        cx.replicas.note_rival_bytes(rival_bytes, now.mono);
        let groups = cx.replicas.divide_memory(state, !self.control.freshness.is_behind(), now, &mut cx.out);
        if !groups.is_empty() {
            cx.control_to_all(&crate::compat::usage::report(state.cluster_version, groups));
        }
    }

    // ---- what it knows -----------------------------------------------------------------------------------------

    /// The present routing view.
    pub fn view(&self) -> Arc<RoutingView> {
        self.view.clone()
    }

    /// The replicas here, for the simulator's invariants.
    pub fn replicas(&self) -> &Replicas {
        &self.cx.replicas
    }

    /// The table that this node knows.
    pub fn meta_state(&self) -> Option<&Arc<MetaState>> {
        self.cx.state.as_ref()
    }

    /// Requests taken but not completed.
    pub fn in_flight(&self) -> usize {
        self.clients.in_flight()
    }

    /// How many groups are not where they belong, and how many splits and merges are left.
    pub fn moves_open(&self) -> usize {
        self.control.moves_open(&self.cx)
    }

    /// The groups that have no majority without this node. There are none if the whole cluster stops.
    pub fn shards_at_risk(&self) -> Vec<ShardId> {
        self.control.stops.shards_at_risk(&self.cx)
    }

    /// Why an operator cannot have this change now.
    pub fn objection_to(&self, change: Change, now: Now) -> Option<Objection> {
        control::objection_to(&self.cx, change, now)
    }

    /// Replicas that lack this node's voter.
    pub fn unfilled(&self) -> usize {
        self.report().unfilled()
    }

    /// For the admin API.
    pub fn status(&self) -> HostStatus {
        HostStatus {
            open_waits: self.clients.open_waits(),
            cross_shard: self.transactions.counts().clone(),
            open_changes: self.control.open_changes(&self.cx, self.backups.is_any_running()),
            counters: self.observing.counters(
                &self.cx,
                self.transactions.counts(),
                self.clients.retries(),
                self.long_reads.delayed_by_builds,
            ),
            commit_times: self.observing.commit_times,
            in_flight: self.in_flight(),
            queue_delay: self.observing.queue_delay.of_last_second,
            indexes: self.indexing.status(&self.cx),
            led_indexes: indexing::summary_of_led(&self.cx),
            tracked: self.clients.tracked(),
            feed_bytes: self.feeds.bytes(),
            subscribed: self.clients.subscribed(),
            reports: self.observing.reports.clone(),
            ..self.report().status()
        }
    }

    fn report(&self) -> view::Report<'_> {
        view::Report { cx: &self.cx, control: &self.control }
    }
}

#[cfg(test)]
mod tests;
