//! A leader on a group with one voter, without a host.

use super::*;
use crate::group::AppliedEntry;
use crate::group::testing::{at, commit, sole_leader};
use crema_core::command::{Caller, OwnedArgs, Parsed, parse};
use crema_core::{NodeId, Reply, Seq, SessionId, encode_ops};

pub(crate) struct Rig {
    pub(crate) group: Group,
    pub(crate) leader: Leader,
    pub(crate) out: Effects,
    session: SessionId,
}

pub(crate) fn ticket(id: u64) -> Ticket {
    Ticket { origin: NodeId(1), process: Process::default(), id }
}

fn ops(command: &str) -> Bytes {
    let args = OwnedArgs::new(command.split(' ').map(str::as_bytes));
    let Ok(Parsed::One(op)) = parse(args.args(), Caller::default()) else { panic!("{command}") };
    encode_ops(&[op]).unwrap()
}

pub(crate) fn int(n: i64) -> Answer {
    Answer::Outcome(Outcome::Reply(Reply::Int(n)))
}

impl Rig {
    /// With an open session.
    pub(crate) fn new() -> Rig {
        let mut group = sole_leader();
        let leader = Leader::new(&mut group, MemoryShare::default(), &EndedProcesses::default(), at(0));
        let mut rig = Rig { group, leader, out: Effects::default(), session: SessionId(0) };
        rig.leader.open_session(&mut rig.group, ticket(0), Incarnation(1), &mut rig.out);
        rig.propose();
        rig.commit();
        rig.session = SessionId(rig.group.applied().0);
        rig.answers();
        rig
    }

    /// `id` is also its number in the session.
    pub(crate) fn write(&mut self, id: u64, command: &str) {
        let tag = SessionTag { session: self.session, seq: Seq(id), low: Seq(0) };
        self.leader.write(
            &mut self.group,
            ticket(id),
            crate::message::IncomingWrite::new(tag, ops(command)),
            at(0).mono,
            &mut self.out,
        );
    }

    fn read(&mut self, id: u64, command: &str) {
        let read =
            Read { ticket: ticket(id), ops: ops(command), room: 1024, is_long: false, splits: 0, estimate: None };
        self.leader.read(&mut self.group, read, &mut self.out);
    }

    fn propose(&mut self) {
        self.leader.propose_writes(&mut self.group, NextJob::MayFollow, at(0), &mut self.out);
    }

    pub(crate) fn commit(&mut self) {
        let settle = |group: &mut Group, entry: AppliedEntry, out: &mut Effects| {
            self.leader.settle(group, (entry.outcomes, entry.messages), entry.need_memory, at(0).mono, out);
        };
        commit(&mut self.group, settle, &mut self.out);
    }

    pub(crate) fn answers(&mut self) -> Vec<(u64, Answer)> {
        self.out.host.answers.drain(..).map(|(_, ticket, answer)| (ticket.id, answer)).collect()
    }
}

#[test]
fn a_write_is_answered_after_apply_and_a_read_under_the_lease_sees_it() {
    let mut rig = Rig::new();
    rig.write(1, "incrby k 10");
    rig.propose();
    assert_eq!(rig.answers(), []);
    rig.commit();
    rig.read(2, "strlen k");
    rig.leader.answer_reads(&mut rig.group, &mut AnswerRooms::new(), at(0), &mut rig.out);
    assert_eq!(rig.answers(), [(1, int(10)), (2, int(2))]);
    assert!(rig.leader.is_idle(&rig.group));
}

#[test]
fn a_read_waits_for_a_round_after_the_lease_has_ended() {
    let mut rig = Rig::new();
    rig.read(1, "strlen k");
    rig.leader.answer_reads(&mut rig.group, &mut AnswerRooms::new(), at(1_000), &mut rig.out);
    assert!(rig.answers().is_empty() && rig.leader.has_reads_to_do());
}

#[test]
fn a_leader_that_steps_down_refuses_only_what_is_not_in_its_log() {
    let mut rig = Rig::new();
    rig.write(1, "incr k");
    rig.propose();
    rig.write(2, "incr k");
    rig.read(3, "strlen k");
    let Rig { group, leader, mut out, .. } = rig;
    leader.step_down(&group, &mut out);
    let answers = Vec::from_iter(out.host.answers.into_iter().map(|(_, ticket, answer)| (ticket.id, answer)));
    let refusal = group.raft().not_leader();
    assert_eq!(answers, [(1, Answer::Lost), (2, refusal.clone()), (3, refusal)]);
}
