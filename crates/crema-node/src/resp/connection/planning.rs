//! Plans the commands in the read buffer, and queues their replies and requests.

use super::*;
use crate::resp::commands::clients;
use crate::resp::size_limits::SizeLimits;
use crema_core::command::Cmd;

impl Connection {
    pub(super) fn plan_all(&mut self, view: &RoutingView) -> Pause {
        self.short = self.link.front.client_memory.is_short();
        self.end_wait();
        if self.blocked.is_some() {
            self.permission.give_back();
            return Pause::Blocked;
        }
        if self.buf.is_empty() && self.ahead.is_empty() && self.phase == Phase::Open {
            self.permission.give_back();
            return Pause::Starved;
        }
        let now = clock::now();
        let only_request = self.queue.is_empty() && !self.has_output();
        if self.permission.ask(self.link.conn.outbox().account(), only_request) {
            self.waits = None;
        } else if matches!(self.phase, Phase::Open | Phase::HalfClosed) {
            self.waits.get_or_insert(now.mono);
            return Pause::Memory;
        }
        let before = self.commands;
        let pause = self.plan_each(view, now);
        if self.commands > before {
            self.link.info.last_active.store(now.mono.0, Ordering::Relaxed);
            self.state.show();
            self.update_monitor();
        }
        if self.tally.is_open() {
            self.tally.settle(Some(clock::mono()), &self.link.front.stats);
        }
        if self.buf.is_empty() && self.allocated[0] > KEPT_BUFFER {
            (self.buf, self.allocated[0]) = (BytesMut::new(), 0);
        }
        self.allocated[1] = self.allocated[1].max(self.out.capacity());
        pause
    }

    fn plan_each(&mut self, view: &RoutingView, now: Now) -> Pause {
        let limits = SizeLimits::of(view.cluster_version, &self.link.front.client_memory);
        let mut prefetched = self.commands;
        loop {
            if matches!(self.phase, Phase::Closing | Phase::Dropped) {
                return Pause::Ended;
            }
            if self.blocked.is_some() {
                return Pause::Blocked;
            }
            if self.is_full() {
                return Pause::Full;
            }
            // Each turn takes at least one command, also on a machine that pauses this thread all the time.
            let checks = self.commands != self.turn && self.commands.is_multiple_of(16);
            if checks && clock::mono().since(now.mono) >= TURN_TIME || self.commands - self.turn >= TURN {
                return Pause::Turn;
            }
            match self.decoder.poll(&mut self.buf, self.state.authenticated, limits) {
                Ok(true) => {}
                Ok(false) if self.ahead.feed(&mut self.buf, &mut self.buffered) => {
                    self.allocated[0] = self.allocated[0].max(self.buf.capacity());
                    continue;
                }
                Ok(false) => return Pause::Starved,
                Err(e) => {
                    self.link.front.stats.protocol_errors.fetch_add(1, Ordering::Relaxed);
                    encode::err(&mut self.scratch, &e.text());
                    self.reply();
                    self.phase = Phase::Closing;
                    return Pause::Ended;
                }
            }
            if !self.may_plan() {
                return Pause::Barrier;
            }
            if !self.may_block && self.is_heavy() {
                return Pause::Heavy;
            }
            self.barrier = false;
            let since = self.held.unwrap_or(now.mono);
            let deadline = since.after(self.link.front.deadline);
            let context = Context {
                view,
                kind: self.link.kind,
                front: &self.link.front,
                now,
                local: self.link.info.local,
                patient: now.mono < since.after(self.patience(view)),
                unanswered: &self.asked.by_shard,
                order: &self.asked.order,
                clock: clock::mono,
            };
            let is_followed = self.has_input_after(self.decoder.ready_bytes());
            if is_followed && self.commands >= prefetched && self.state.authenticated {
                prefetched = self.commands + prefetch::prefetch(&self.buf, self.state.db, view);
            }
            let args = self.decoder.args(&self.buf);
            if let Some(error) = self.decoder.too_large() {
                plan::refuse_too_large(&mut self.state, &error, &mut self.scratch);
                let counts = Counts { rejected: 1, ..Counts::default() };
                self.tally.replied("", &self.link.front.stats, now.mono, counts);
                self.reply();
                self.decoder.finish(&mut self.buf);
                self.commands += 1;
                continue;
            }
            if !self.queue.is_empty() && self.scratch.capacity() < MIN_READ / 8 {
                // So queued replies share an allocation.
                self.scratch.reserve(MIN_READ);
            }
            // A reply with no command before it goes straight to the output.
            let out = if self.queue.is_empty() { &mut self.out } else { &mut self.scratch };
            let (written, replies) = (out.len(), self.state.replies);
            let (plan, command) = plan(&context, &mut self.state, args, out);
            let may_delay = std::mem::take(&mut self.state.may_delay);
            let failed = self.link.front.stats.count_if_error(&out[written..]);
            if failed {
                resending::prevent(out, written, &self.link.info, self.link.kind, is_followed);
            }
            if replies != Replies::On && matches!(plan, Plan::Replied) && self.state.replies != Replies::On {
                out.truncate(written);
            }
            command.inspect(|command| self.probe.planned(&context, &self.state, command, &plan, since, failed));
            if failed && view.shards.is_empty() && command.is_some_and(waiting::may_write) {
                self.asked.order.fail();
            }
            let may_run_script = command.is_some_and(|command| matches!(command.row.cmd, Cmd::Scripts(_) | Cmd::Exec));
            self.state.new_settings.drain(..).for_each(|setting| self.asked.report(setting, deadline));
            if matches!(plan, Plan::Replied | Plan::Close) {
                let mut counts = std::mem::take(&mut self.state.read);
                if counts.rejected == 0 {
                    (counts.calls, counts.failed) = (1, failed.into());
                }
                self.tally.replied(self.state.command, &self.link.front.stats, now.mono, counts);
            }
            match plan {
                Plan::Paused => return Pause::Paused,
                Plan::Hold => {
                    if self.held.is_none() {
                        self.link.front.stats.holds.fetch_add(1, Ordering::Relaxed);
                    }
                    self.held = Some(since);
                    return Pause::Held;
                }
                Plan::Replied => self.reply(),
                Plan::Send(planned) => {
                    for ops in std::mem::take(&mut self.state.will_read) {
                        self.asked.report(ops, deadline);
                    }
                    let deadline =
                        if may_run_script { deadline.after(self.link.front.time_for_scripts()) } else { deadline };
                    self.send(planned, view, (since, deadline), replies != Replies::On, may_delay);
                }
                Plan::Close => {
                    self.reply();
                    self.phase = Phase::Closing;
                }
                Plan::Drop => self.phase = Phase::Dropped,
            }
            if replies == Replies::SkipNext && self.state.replies == Replies::SkipNext {
                self.state.replies = Replies::On;
            }
            self.held = None;
            self.commands += 1;
            self.decoder.finish(&mut self.buf);
            if self.state.login.is_unchecked() {
                self.follow_users(view);
            }
        }
    }

    /// Applies the node's part of a CONFIG SET if the cluster has accepted the other part.
    #[cold]
    pub(super) fn end_change(&mut self, accepted: bool) {
        let settings = std::mem::take(&mut self.state.unconfirmed_settings);
        if accepted {
            settings.into_iter().for_each(|setting| setting.apply(&self.link.front, &mut self.state));
            let deadline = clock::mono().after(self.link.front.deadline);
            self.state.new_settings.drain(..).for_each(|setting| self.asked.report(setting, deadline));
        }
    }

    /// Whether planning the next command would delay the other tasks of this thread.
    #[inline]
    fn is_heavy(&self) -> bool {
        let is_exec = || self.decoder.args(&self.buf).get(0).eq_ignore_ascii_case(b"exec");
        self.decoder.ready_bytes() > HEAVY_BYTES
            || self.state.multi.as_ref().is_some_and(|multi| multi.bytes > HEAVY_BYTES && is_exec())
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

    /// Queues the reply in the scratch buffer behind earlier commands. Without any, sends it, unless it is already in
    /// the output.
    pub(super) fn reply(&mut self) {
        if self.queue.is_empty() {
            self.out.extend_from_slice(&self.scratch);
            self.scratch.clear();
        } else {
            let reply: Bytes = self.scratch.split().freeze();
            self.bytes += reply.len();
            // `InFlight::ready` counts the same bytes in `held`.
            self.queue.push_back(InFlight::ready(reply));
        }
    }

    /// Queues the reply. The request leaves at once, or after its wait.
    fn send(
        &mut self,
        planned: Planned,
        view: &RoutingView,
        (began, deadline): (MonoTime, MonoTime),
        is_silent: bool,
        may_delay: bool,
    ) {
        let (number, room) = (self.first + self.queue.len() as u64, self.reply_room(planned.request.load.width));
        self.blocked = Blocked::by(&planned.request, number);
        let (position, watch) = (self.buffered - self.buf.len() as u64, self.state.executing.take());
        let (rule, epoch) = (self.link.front.pipeline_order.rule(self.link.kind, view), view.epoch);
        let mut command = self
            .asked
            .push(planned, Sending { number, room, began, deadline, rule, epoch, position, watch, may_delay });
        // The confirmations of subscriptions count as messages, not as replies.
        command.is_silent = is_silent && command.reply.format() != Some(Format::Subscriptions);
        // The next command may depend on the number of subscriptions, or on the users and settings.
        self.barrier = command.changes_subscriptions() || command.load.is_change;
        self.bytes += command.reply.held;
        self.open += 1;
        self.queue.push_back(command);
        if !self.try_send() && self.asked.waiting.is_some() {
            self.link.front.stats.pipeline_waits.fetch_add(1, Ordering::Relaxed);
        }
    }
}
