//! Plans the commands of the input with the client's present rights, and queues their replies and requests.

use super::blocked::{Blocked, Refusal};
use super::inflight::{AnsweredBy, InFlight};
use super::output::MAX_HOLD;
use super::phase::{Pause, Phase};
use super::read_group::{Grouped, ReadGroup, begins_with_read};
use super::window::Window;
use super::{Connection, Link, YIELD_COMMANDS, input, resending};
use crate::clock;
use crate::resp::client::{Context, Plan, Replies};
use crate::resp::commands::{acl, clients, pubsub, standby};
use crate::resp::plan::{self, plan};
use crate::resp::shared::diagnostics::monitor::Monitor;
use crate::resp::shared::stats::Counts;
use crate::resp::size_limits::SizeLimits;
use bytes::{Bytes, BytesMut};
use crema_core::command::{Caller, Cmd, Command, Format, prepare};
use crema_core::operation::cross_shard::CrossShard;
use crema_core::resp::encode;
use crema_core::{MonoTime, Now, Run};
use crema_shard::client::request::{Arrival, Load, Planned, Request, RunCommand, Sequencer};
use crema_shard::{ClientRequest, ConnId, RoutingView, Token};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The task also yields after this time. See [`YIELD_COMMANDS`].
const YIELD_TIME: Duration = Duration::from_micros(100);
/// It reads the clock after so many commands. So it plans some, also if the machine pauses this thread all the time.
const TIMED_COMMANDS: u64 = 16;
/// How long a command waits for a leader that MOVED can name. Together with the driver's decision this stays below 500
/// ms.
const MOVED_PATIENCE: Duration = Duration::from_millis(300);

impl Connection {
    pub(super) fn plan_all(&mut self, view: &RoutingView) -> Pause {
        self.window.set_memory_is_short(self.link.front.client_memory.is_short());
        if self.window.memory_is_short() {
            self.input.reset_read_size();
        }
        self.sequencer.resume(clock::mono);
        self.complete_refused();
        if self.blocked.is_some() {
            return Pause::Blocked;
        }
        if !self.state.left_channels.is_empty() && self.phase.plans() && self.may_plan() {
            let (planned, now) = (pubsub::leave_channels(&mut self.state), clock::mono());
            let arrival = self.arrival(planned.request.load, view, now);
            self.send(planned, view, arrival, now.after(self.link.front.deadline), false);
        }
        if self.input.is_empty() && self.phase == Phase::Open && !self.reserved.is_arriving() {
            self.lacks_memory_since = None;
            return Pause::Starved;
        }
        let now = clock::now();
        if self.lacks_memory(now.mono) {
            return Pause::Memory;
        }
        let before = self.commands;
        self.output.begin_replies(now.mono);
        let pause = self.plan_each(view, now);
        self.end_run(view);
        if self.commands > before {
            self.link.info.last_active.store(now.mono.0, Ordering::Relaxed);
            self.state.show();
            self.update_monitor();
        }
        if self.tally.is_open() {
            self.tally.settle(Some(clock::mono()), &self.link.front.stats);
        }
        self.input.trim();
        self.output.measure();
        // Only now does it know the size of the next argument.
        let must_wait = pause == Pause::Starved && self.input.lacking() > 0 && self.lacks_memory(now.mono);
        if must_wait { Pause::Memory } else { pause }
    }

    fn plan_each(&mut self, view: &RoutingView, now: Now) -> Pause {
        let limits = SizeLimits::of(view.cluster_version, &self.link.front.client_memory);
        let (mut examined_until, mut timed) = (self.commands, self.commands);
        loop {
            if self.commands - timed >= TIMED_COMMANDS && !self.input.is_empty() {
                timed = self.commands;
                if clock::mono().since(now.mono) >= YIELD_TIME {
                    return Pause::Yield;
                }
            }
            if let Err(pause) = self.find_command(limits, view) {
                return pause;
            }
            self.barrier = false;
            if self.commands >= examined_until && begins_with_read(&self.input) && self.input.too_large().is_none() {
                let reads = self.plan_reads(view, now);
                (examined_until, self.commands) = (self.commands + reads.examined, self.commands + reads.answered);
                if reads.wait {
                    return Pause::Reads;
                }
                if reads.answered > 0 {
                    self.reserved.drop_arriving();
                    continue;
                }
            }
            if let Some(error) = self.input.too_large() {
                self.end_run(view);
                self.queue.reply(&mut self.output, |out| plan::refuse_too_large(&mut self.state, &error, out));
                let counts = Counts { rejected: 1, ..Counts::default() };
                self.tally.replied("", &self.link.front.stats, now.mono, counts);
            } else if let Err(pause) = self.plan_command(view, now) {
                return pause;
            }
            self.commands += 1;
            self.input.finish();
            if self.state.login.is_unchecked() {
                self.follow_users(view);
            }
            if self.reserved.is_arriving() && self.state.multi.is_none() {
                self.end_run(view);
                if self.reserved.planned(self.queue.next_token(), now.mono) {
                    return Pause::Yield;
                }
            }
        }
    }

    /// For the reads at the front of the input.
    fn plan_reads(&mut self, view: &RoutingView, now: Now) -> Grouped {
        let (has_run, open) = (self.sequencer.run().is_some(), self.sequencer.open());
        // A client that sends without waiting would lose more than it gains.
        let follows_writes = if has_run { open == 1 } else { self.sequencer.has_writes() };
        let may_wait =
            follows_writes && self.phase == Phase::Open && self.end_of_wait().is_none_or(|end| now.mono < end);
        if self.held_since.is_some() || has_run && !may_wait {
            return Grouped::default();
        }
        if open == 0 && !self.queue.is_empty() {
            self.fill_output();
        }
        let Connection { link, state, input, probe, tally, output, queue, window, sequencer, .. } = self;
        let group = ReadGroup { context: context(link, view, now, sequencer, window), state, input, probe, tally };
        if may_wait {
            group.wait()
        } else {
            group.answer(queue.is_empty().then(|| (output.buf(), window.most_output())))
        }
    }

    /// When reads stop waiting for the writes before them.
    pub(super) fn end_of_wait(&self) -> Option<MonoTime> {
        self.queue.first().map(|first| first.began.after(MAX_HOLD))
    }

    /// Succeeds if the input begins with a whole command that may be planned now.
    #[inline]
    fn find_command(&mut self, limits: SizeLimits, view: &RoutingView) -> Result<(), Pause> {
        if !self.phase.plans() {
            return Err(Pause::Ended);
        }
        if self.blocked.is_some() {
            return Err(Pause::Blocked);
        }
        if self.is_full() {
            return Err(Pause::Full);
        }
        if self.commands - self.yielded_at >= YIELD_COMMANDS {
            return Err(Pause::Yield);
        }
        match self.input.poll(self.state.authenticated && !self.state.login.is_of_sentinel(), limits) {
            Ok(false) => Err(Pause::Starved),
            Ok(true) if !self.may_plan() => Err(Pause::Barrier),
            Ok(true) if !self.may_block && self.is_heavy() => Err(Pause::Heavy),
            Ok(true) => Ok(()),
            Err(error) => {
                self.link.front.stats.protocol_errors.fetch_add(1, Ordering::Relaxed);
                self.end_run(view);
                self.queue.reply(&mut self.output, |out| encode::err(out, &error.text()));
                self.phase = Phase::Closing;
                Err(Pause::Ended)
            }
        }
    }

    /// Fails if the command must be planned again later.
    #[inline]
    fn plan_command(&mut self, view: &RoutingView, now: Now) -> Result<(), Pause> {
        let (front, since) = (&self.link.front, self.held_since.unwrap_or(now.mono));
        let (patient, is_followed) = (now.mono < since.after(self.patience(view)), self.input.is_followed());
        let context = Context { patient, is_followed, ..context(&self.link, view, now, &self.sequencer, &self.window) };
        let out = self.queue.begin_reply(&mut self.output, self.sequencer.run().is_some());
        let (written, replies) = (out.len(), self.state.replies);
        let (plan, command) = plan(&context, &mut self.state, self.input.args(), out);
        let may_delay = std::mem::take(&mut self.state.may_delay);
        self.state.locality.count(matches!(plan, Plan::Send(_) | Plan::Join(_)));
        let failed = front.stats.count_if_error(&out[written..]);
        let is_dropped =
            failed && [&b"-LOADING "[..], b"-CLUSTERDOWN "].iter().any(|code| out[written..].starts_with(code));
        if failed {
            front.diagnostics.missing.note(&out[written..]);
            resending::prevent(out, written, &self.link.info, self.link.kind, self.input.is_followed());
        }
        if replies != Replies::On && matches!(plan, Plan::Replied) && self.state.replies != Replies::On {
            out.truncate(written);
        }
        command.inspect(|command| self.probe.planned(&context, &self.state, command, &plan, since, failed));
        if (is_dropped || failed && view.shards.is_empty()) && command.is_some_and(may_write) {
            self.sequencer.fail();
        }
        let may_run_script = command.is_some_and(|command| matches!(command.row.cmd, Cmd::Scripts(_) | Cmd::Exec));
        if !matches!(plan, Plan::Join(_)) {
            self.end_run(view);
        }
        let front = &self.link.front;
        let (conn, deadline) = (self.link.conn.id(), since.after(front.deadline));
        report(&mut self.sequencer, conn, &mut self.state.new_settings, deadline);
        if matches!(plan, Plan::Replied | Plan::Close) {
            let mut counts = std::mem::take(&mut self.state.read);
            if counts.rejected == 0 {
                (counts.calls, counts.failed) = (1, failed.into());
            }
            self.tally.replied(self.state.command, &front.stats, now.mono, counts);
            self.queue.end_reply();
        }
        match plan {
            Plan::Paused => return Err(Pause::Paused),
            Plan::Barrier => {
                self.barrier = true;
                return Err(Pause::Barrier);
            }
            Plan::Hold => {
                if self.held_since.replace(since).is_none() {
                    front.stats.holds.fetch_add(1, Ordering::Relaxed);
                }
                return Err(Pause::Held);
            }
            Plan::Replied => {}
            Plan::Send(planned) => {
                report(&mut self.sequencer, conn, &mut self.state.will_read, deadline);
                let deadline = if may_run_script { deadline.after(front.time_for_scripts()) } else { deadline };
                let arrival = Arrival { may_delay, ..self.arrival(planned.request.load, view, since) };
                self.send(planned, view, arrival, deadline, replies != Replies::On);
            }
            Plan::Join(batchable) => self.join(&batchable, view, since),
            Plan::Close => self.phase = Phase::Closing,
            Plan::Drop => self.phase = Phase::Dropped,
        }
        if std::mem::take(&mut self.state.has_killed_itself) {
            self.phase = Phase::Closing;
        }
        if replies == Replies::SkipNext && self.state.replies == Replies::SkipNext {
            self.state.replies = Replies::On;
        }
        self.held_since = None;
        Ok(())
    }

    /// For the command at the front of the input.
    #[inline]
    fn arrival(&self, load: Load, view: &RoutingView, began: MonoTime) -> Arrival {
        let rule = self.link.front.pipeline_order.rule(self.link.kind, view);
        Arrival { load, rule, position: self.input.position(), began, may_delay: false }
    }

    #[inline]
    fn join(&mut self, batchable: &RunCommand, view: &RoutingView, began: MonoTime) {
        let arrival = self.arrival(batchable.load, view, began);
        if !self.sequencer.fits_run(&arrival, self.state.operation.len(), view.epoch)
            && let Some(run) = self.sequencer.take_followed_run()
        {
            self.send_run(run, view);
        }
        if !self.sequencer.join(batchable, &self.state.operation, &arrival, view.epoch) {
            self.end_run(view);
        }
    }

    /// Call this before any other reply gets its place.
    #[inline]
    fn end_run(&mut self, view: &RoutingView) {
        if let Some(run) = self.sequencer.take_run() {
            self.send_run(run, view);
        }
    }

    #[inline]
    fn send_run(&mut self, (planned, arrival): (Planned, Arrival), view: &RoutingView) {
        let front = &self.link.front;
        let for_scripts = if arrival.load.runs_scripts { front.time_for_scripts() } else { Duration::ZERO };
        self.send(planned, view, arrival, arrival.began.after(front.deadline).after(for_scripts), false);
    }

    /// Queues the reply. The sequencer decides when the request leaves.
    fn send(
        &mut self,
        Planned { request, reply }: Planned,
        view: &RoutingView,
        arrival @ Arrival { began, .. }: Arrival,
        deadline: MonoTime,
        is_silent: bool,
    ) {
        let (token, answered_by, mut load) = (self.queue.next_token(), AnsweredBy::of(&request.target), request.load);
        let is_read = !load.write && answered_by != AnsweredBy::Nodes;
        load.answers_values |= is_read && self.sequencer.follows_write(load.to, view.epoch);
        self.blocked = Blocked::by(&request, token);
        if load.write && !load.is_change {
            let may_use_all = CrossShard::of_request(&request.ops).is_some()
                || load.runs_scripts && Run::of_request(&request.ops).is_some_and(Run::may_reach_other_shards);
            self.state.written.add(load, may_use_all, view.epoch);
        }
        // The confirmations of subscriptions count as messages, not as replies.
        let is_silent = is_silent && reply.format() != Some(Format::Subscriptions);
        let (room, watch) = (self.window.open(load), self.state.executing.take_if(|_| load.run_commands == 0));
        let command = InFlight { reply, began, is_silent, room, answered_by, watch };
        // The next command may depend on the number of subscriptions, on the users and settings, or on other connections.
        let is_call = answered_by == AnsweredBy::Nodes && command.reply.name.starts_with("client|");
        self.barrier = command.changes_subscriptions() || load.is_change || load.has_calls || is_call;
        self.queue.push(command);
        let request = ClientRequest {
            planned_in: view.epoch,
            permitted_in: view.epoch,
            ..request.of(self.link.conn.id(), token, room, deadline)
        };
        self.sequencer.push(request, Arrival { load, ..arrival });
        if self.sequencer.is_waiting() {
            self.link.front.stats.pipeline_waits.fetch_add(1, Ordering::Relaxed);
        }
        self.complete_refused();
    }

    /// Applies the node's part of a CONFIG SET if the cluster has accepted the other part.
    #[cold]
    pub(super) fn end_change(&mut self, accepted: bool) {
        let settings = std::mem::take(&mut self.state.unconfirmed_settings);
        if accepted {
            settings.into_iter().for_each(|setting| setting.apply(&self.link.front, &mut self.state));
            let deadline = clock::mono().after(self.link.front.deadline);
            report(&mut self.sequencer, self.link.conn.id(), &mut self.state.new_settings, deadline);
        }
    }

    /// Whether planning the next command would delay the other tasks of this thread.
    #[inline]
    fn is_heavy(&self) -> bool {
        let is_exec = || self.input.args().get(0).eq_ignore_ascii_case(b"exec");
        self.input.is_heavy()
            || self.state.multi.as_ref().is_some_and(|multi| multi.queue.bytes() > input::HEAVY_BYTES && is_exec())
    }

    /// How long a command may be held. Without a known leader, the driver gets it soon: it knows whether there can be
    /// one.
    fn patience(&self, view: &RoutingView) -> Duration {
        let deadline = self.link.front.deadline;
        let lacks_users = view.is_behind && self.link.front.users.accounts().is_protected();
        if view.shards.is_empty() || lacks_users || clients::is_unblocking(&self.state) {
            deadline
        } else {
            MOVED_PATIENCE.min(deadline / 2)
        }
    }

    /// Starts the monitor after MONITOR, and ends it after RESET.
    fn update_monitor(&mut self) {
        if self.state.monitors != self.monitor.is_some() {
            let link = &self.link;
            let start = || Monitor::start(&link.front.diagnostics, link.info.clone(), link.conn.outbox().clone());
            self.monitor = self.state.monitors.then(start);
        }
    }

    #[inline]
    pub(super) fn has_old_rights(&self) -> bool {
        self.state.login.revision != self.link.front.users.revision()
    }

    /// Applies a changed table. Call this before commands are planned with this view. See `docs/design/users.md`.
    #[inline]
    pub(super) fn follow_users(&mut self, view: &RoutingView) {
        if self.table_revision != view.shared.revision {
            // The driver publishes a view before it takes its users.
            self.link.front.follow(view);
            self.table_revision = view.shared.revision;
            if view.shared.standby().is_some() {
                self.refuse_blocked(view);
            }
        }
        if self.has_old_rights() {
            self.take_rights();
        }
    }

    /// In a standby, a write would take the elements that arrive, and a read could see a part of a copy.
    #[cold]
    fn refuse_blocked(&mut self, view: &RoutingView) {
        let caller = Caller { db: self.state.db, ..Caller::default() };
        let waiting = self.state.login.blocking.as_ref().and_then(|args| prepare(args.args(), caller).ok());
        if let Some(blocked) = self.blocked.as_mut().filter(|blocked| !blocked.takes_nothing)
            && let Some(command) = waiting
            && let Some(error) = standby::refusal(view, &self.state, command.row)
        {
            let mut reply = BytesMut::new();
            encode::error(&mut reply, error.as_bytes());
            let if_unserved = reply.freeze();
            // Not all effects can go back, so the error would be untrue for a served write.
            let if_served = if command.row.may_write() { Bytes::new() } else { if_unserved.clone() };
            blocked.forbid(Refusal { if_unserved, if_served });
        }
    }

    #[cold]
    fn take_rights(&mut self) {
        let (accounts, state) = (self.link.front.users.accounts(), &mut self.state);
        state.login.blocking.take_if(|_| self.blocked.is_none());
        let may_stay = state.follow_users(&accounts);
        state.login.revision = accounts.revision;
        let (user, caller) = (&state.login.user, Caller { db: state.db, ..Caller::default() });
        let waiting = state.login.blocking.as_ref().and_then(|args| prepare(args.args(), caller).ok());
        let error = waiting.and_then(|command| Some(acl::error(user, &command, user.check(&command).err()?)));
        if let Some(blocked) = self.blocked.as_mut().filter(|_| !may_stay || error.is_some()) {
            let mut reply = BytesMut::new();
            error.filter(|_| may_stay).inspect(|error| encode::error(&mut reply, error.as_bytes()));
            let reply = reply.freeze();
            blocked.forbid(Refusal { if_unserved: reply.clone(), if_served: reply });
        }
        if !may_stay && self.phase != Phase::Dropped {
            // Messages have no end, so they must stop now.
            (self.phase, state.is_dismissed) = (Phase::Closing, true);
        }
    }
}

/// For a command that is not held, and is the last one.
#[inline]
fn context<'c>(
    link: &'c Link,
    view: &'c RoutingView,
    now: Now,
    sequencer: &'c Sequencer,
    window: &Window,
) -> Context<'c> {
    let (kind, front, local, joins) = (link.kind, &*link.front, link.info.local, window.joins());
    Context { view, kind, front, now, local, patient: true, sequencer, joins, is_followed: false, clock: clock::mono }
}

/// Sends requests to the host that have no result.
#[inline]
fn report(sequencer: &mut Sequencer, conn: ConnId, reports: &mut Vec<Bytes>, deadline: MonoTime) {
    for ops in std::mem::take(reports) {
        sequencer.report(Request::to_nodes(ops).of(conn, Token(u64::MAX), 0, deadline));
    }
}

/// Whether `LOADING` as its reply counts as the failure of a write.
fn may_write(command: Command<'_>) -> bool {
    command.row.may_write() || matches!(command.row.cmd, Cmd::Exec)
}
