//! The periodic work of a node.

use super::Host;
use super::clients::INDEX_TIMEOUT;
use crate::client::gateway::wide_waits::WideWaits;
use crate::effect::Note;
use crate::input::Input;
use crate::limits::WHOLE_SHARE;
use crate::message::Control;
use crate::replica::Replica;
use crema_core::{MonoTime, Now};

impl Host {
    pub(super) fn tick(&mut self, now: Now) {
        let t = self.config.timing;
        let mut horizon = now.mono;
        if now.mono >= self.next_raft_tick {
            self.notice_stall(now);
            // Never catch up on ticks: a burst of heartbeats would shorten the promises of voters.
            self.next_raft_tick = now.mono.after(t.tick);
            // A tick also does the work that is due before the next one, which saves a wake-up. Adding half a tick
            // rounds those periods to the nearest tick.
            horizon = self.next_raft_tick;
            if self.replicas.waits_for_memory() {
                self.divide_memory(now);
            }
            self.replicas.tick(now, &mut self.out);
            self.tick_long_work(now);
            self.peers.values_mut().for_each(|p| p.link.tick(now.mono));
            // An answer can take room without reaching its link.
            self.used_links.extend(self.peers.keys());
            self.watch_used_shards(now);
            self.refuse_waiting(now);
            let (peers, incoming) = (&self.peers, &self.incoming);
            let busy = |node| {
                peers.get(&node).is_some_and(|p| p.link.is_busy()) || incoming.get(&node).is_some_and(|i| i.is_busy())
            };
            self.gateway.tick(now.mono, busy, &mut self.out.completions);
            self.pubsub.tick(now.mono, busy, &mut self.out.completions);
            for (conn, ops) in self.dispatcher.tick(now.mono) {
                self.broken_chains.fail(conn, &ops);
            }
            self.waits.tick(now.mono);
            self.with_wide_waits(now, WideWaits::tick);
            self.tick_wide_jobs(now);
            self.end_reservations(now.mono);
            self.tick_backups(now);
            self.send_for_waits();
            self.keep_interests(now);
            self.expire_rounds(now, INDEX_TIMEOUT);
            self.check_heartbeats(now);
            self.watch_disk(now);
            self.watch_table(now.mono);
            self.watch_stops();
            let knows = self.replicas.keeps_meta() && self.replicas.knows_table();
            let awaited = self.replicas.waits_for_table() && knows;
            if (awaited || self.replicas.needs_table_again())
                && let Some(state) = self.state.clone()
            {
                self.adopt(state, awaited, now);
            }
            self.tick_recovery(now);
            self.tick_placement(now);
            self.advance_split(now);
            self.report_load(now);
            self.balance(now);
        }
        if horizon >= self.next_heartbeat {
            self.next_heartbeat = now.mono.after(t.heartbeat + t.tick / 2);
            self.send_heartbeats(now);
            self.divide_memory(now);
            self.report_busy_shards(now);
        }
        if horizon >= self.next_ask {
            self.next_ask = now.mono.after(t.ask_again + t.tick / 2);
            self.ask(now);
            self.observing.tracer.forget_old(now.mono);
        }
        self.gateway.retry_due(now.mono);
    }

    fn watch_disk(&mut self, now: Now) {
        let (was_slow, was_stuck) = (self.disks.is_slow(), self.disks.is_stuck());
        self.disks.tick(self.config.timing.tick, self.replicas.waiting_batches(), now.mono);
        self.view_stale |= self.disks.is_slow() != was_slow;
        if self.disks.is_stuck() && !was_stuck {
            self.out.notes.push(Note::DiskStuck);
        }
    }

    /// Divides memory over the shards, and reports the needs of shards that are led here.
    fn divide_memory(&mut self, now: Now) {
        let Some(state) = &self.state else { return };
        // A log can still have a limit that was removed before this node started.
        self.divides_memory = self.divides_memory
            || self.config.memory.max_memory > 0
            || state.limits_memory()
            || self
                .replicas
                .iter()
                .any(|replica| replica.group().data().is_some_and(|data| data.limits().max_bytes > 0));
        if !self.divides_memory {
            return;
        }
        let groups = self.replicas.divide_memory(state, now, &mut self.out);
        if groups.is_empty() {
            return;
        }
        let report = match state.cluster_version {
            8.. => Control::Usage { groups },
            _ => Control::Held { groups: groups.into_iter().map(|(shard, usage)| (shard, usage.into())).collect() },
        };
        self.control_to_all(&report);
    }

    pub(super) fn set_memory_share(&mut self, now: Now, share: u8) {
        self.share = share.clamp(1, WHOLE_SHARE);
        self.next_heartbeat = self.next_heartbeat.min(now.mono);
        self.replicas.set_share(self.config.node, self.share);
    }

    /// The next [`Input::Tick`].
    pub fn tick_input(&self) -> Input {
        let used = |r: &&Replica| {
            r.group().published().is_some_and(|p| p.take_used() && (r.leadership().leads || p.is_mostly_read()))
        };
        Input::Tick { leases_used: self.replicas.awake().filter(used).map(Replica::shard).collect() }
    }

    /// When [`Input::Tick`] is due.
    pub fn next_tick(&self) -> MonoTime {
        let due = self.next_raft_tick.min(self.next_heartbeat).min(self.next_ask);
        [self.gateway.next_due(), self.homes.next_due(), self.replicas.next_due()]
            .into_iter()
            .flatten()
            .fold(due, MonoTime::min)
    }
}
