//! Retires a replica, and re-creates a group that lost its majority, see [`crate::cluster::recovery`].

use super::checkpoint::Disk;
use super::{GroupClock, Replica, ReplicaInit};
use crate::cluster::table::Recreated;
use crate::effect::{Effects, LogWrite, Note};
use crate::group::log_store::MemLog;
use crate::members::{Member, Members};
use crate::message::ReplicaReport;
use crema_core::extras::splits::{Merge, Split};
use crema_core::mutant::{Mutant, planted};
use crema_core::{LogIndex, Now, StateMachine, Term};
use raft::GetEntriesContext;
use raft::eraftpb::EntryType;

impl Replica {
    /// The only voter of a re-created group. With a log on disk, it leads only after its first state is durable.
    pub fn recreated(
        init: ReplicaInit,
        own: Member,
        begins: Recreated,
        logger: &slog::Logger,
        now: Now,
    ) -> Result<Self, raft::Error> {
        let (index, term) = (begins.index.0, begins.term.0);
        let members = Members { voters: vec![own], ..init.members };
        let checkpoint_log_bytes = init.checkpoint_log_bytes;
        let init = ReplicaInit { members, ..init };
        let mut replica = Replica::new(init, MemLog::recreated(index, term, own.id.0), index, logger, now)?;
        replica.applied_term = Term(term);
        // It sets the log time when it leads.
        replica.clock.was_away();
        replica.disk = checkpoint_log_bytes.map(|limit| Disk::beginning(limit, index));
        // There are no other voters.
        replica.raw.raft.election_elapsed = replica.raw.raft.randomized_election_timeout().saturating_sub(1);
        Ok(replica)
    }

    /// Ends this replica and returns its state after the whole log, and its clock. The lost majority may have
    /// acknowledged uncommitted entries, so they count. Splits and merges do not: the table decides about the slots, and
    /// `absorb` follows it. `None` without a trusted state.
    pub fn take_legacy(
        &mut self,
        out: &mut Effects,
        mut absorb: impl FnMut(&mut StateMachine, Merge, &mut Effects),
    ) -> Option<(StateMachine, GroupClock)> {
        let usable = !self.failed && !self.has_no_state();
        self.dissolve(out);
        let mut machine = usable.then(|| self.take_state()).flatten()?;
        machine.complete().ok()?;
        let from = machine.applied().0 + 1;
        for e in self.raw.raft.raft_log.entries(from, None, GetEntriesContext::empty(false)).unwrap_or_default() {
            let data = if e.entry_type == EntryType::EntryNormal && !Split::is_in(&e.data) { &e.data[..] } else { &[] };
            let data = Merge::of(data).map_or(data, |merge| {
                absorb(&mut machine, merge, out);
                &[]
            });
            if let Err(corrupt) = machine.apply(LogIndex(e.index), data) {
                tracing::error!(shard = %self.shard, %corrupt, "the rest of this log is lost");
                break;
            }
        }
        Some((*machine, self.clock))
    }

    /// Ends this replica and refuses waiting requests.
    pub fn dissolve(&mut self, out: &mut Effects) {
        if !self.failed {
            self.end(out);
        }
    }

    /// It may have lost a vote or an acknowledged entry: it only keeps its state for others.
    pub fn retire(&mut self) {
        self.retired = true;
    }

    /// Retires a replica that has worked since its start.
    pub(crate) fn retire_running(&mut self, now: Now, out: &mut Effects) {
        if self.cannot_serve() {
            return;
        }
        self.give_up_if_only_voter(out);
        self.wake();
        self.raw.raft.become_follower(self.raw.raft.term, 0);
        self.fix_election_timeout();
        self.note_leadership(now, out);
        self.raw.raft.msgs.clear();
        self.unpersisted.drop_messages();
        self.published().inspect(|published| published.retire());
        self.retire();
        out.host.roles.push(self.shard);
        if self.is_durable() && !self.empty {
            out.host.writes.push(LogWrite { replica: self.id, retire: true, ..LogWrite::default() });
        }
    }

    /// Its leader counts on entries that the log does not have.
    pub(super) fn has_lost_entries(&mut self, missing: u64, now: Now, out: &mut Effects) {
        out.notes.push(Note::ShortLog { shard: self.shard, missing });
        if planted(Mutant::ShortLogStays) {
            return self.end(out);
        }
        self.retire_running(now, out);
        out.host.has_short_log = true;
    }

    /// Its report for a census; `None` if it cannot be trusted.
    pub fn report(&self) -> Option<ReplicaReport> {
        if self.failed {
            return None;
        }
        let log = &self.raw.raft.raft_log;
        let members = if self.empty { Members::default() } else { self.members.clone() };
        let Members { voters, outgoing, .. } = members;
        let last = LogIndex(log.last_index());
        let (votes, has_state, begins) = (!self.retired, !self.has_no_state(), self.applied());
        let last_term = Term(log.last_term());
        Some(ReplicaReport { id: self.id, voters, outgoing, last_term, last, votes, has_state, begins })
    }

    /// Continues the clock of the previous replica.
    pub fn keep_time(&mut self, clock: GroupClock, now: Now) {
        self.clock = clock;
        self.clock.at_least(self.applied_time(), now);
    }
}
