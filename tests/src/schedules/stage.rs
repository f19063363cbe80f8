//! The environment of a schedule: one group that stores a number, one clock, and a network with rules.
//!
//! In every tick, each leader gets a read. A result below the last acknowledged number is stale.

use crema_core::{MonoTime, Now, WallTime};
use crema_shard::Timing;
use crema_shard::message::{Body, Envelope};
use raft::eraftpb::{Message, MessageType};
use std::collections::BTreeMap;

/// Also the id of its node, replica and raft-rs peer.
pub(super) type Id = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Written(u64),
    /// 0 if there was no number.
    Read {
        mark: u64,
        found: u64,
    },
}

pub(super) trait Member {
    /// The `first` of `of` members campaigns immediately.
    fn new(id: Id, of: u64, first: bool, now: Now) -> Self;
    fn tick(&mut self, now: Now);
    fn receive(&mut self, m: Envelope, now: Now);
    fn work(&mut self, now: Now) -> (Vec<Envelope>, Vec<Answer>);
    fn write(&mut self, number: u64);
    fn read(&mut self, mark: u64);
    fn transfer(&mut self, to: Id);
    /// Its term and its leader.
    fn standing(&self) -> (u64, Id);
    /// Whether it would answer a read without other members.
    fn answers_alone(&self, now: Now) -> bool;
    /// Whether it may vote for no other candidate.
    fn promised(&self, now: Now) -> bool;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Hold,
    Lose,
    /// Delivers the message and holds a copy.
    Copy,
}

/// `None` matches any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Filter {
    pub(super) from: Option<Id>,
    pub(super) to: Option<Id>,
    pub(super) kind: Option<MessageType>,
}

impl Filter {
    fn fits(&self, m: &Message) -> bool {
        self.from.is_none_or(|id| id == m.from)
            && self.to.is_none_or(|id| id == m.to)
            && self.kind.is_none_or(|k| k == m.msg_type)
    }
}

pub(super) fn any() -> Filter {
    Filter::default()
}
pub(super) fn from(id: Id) -> Filter {
    Filter { from: Some(id), ..any() }
}
pub(super) fn to(id: Id) -> Filter {
    Filter { to: Some(id), ..any() }
}
pub(super) fn between(from: Id, to: Id) -> Filter {
    Filter { from: Some(from), to: Some(to), kind: None }
}

impl Filter {
    pub(super) fn only(self, kind: MessageType) -> Filter {
        Filter { kind: Some(kind), ..self }
    }
}

/// Groups never sleep.
pub(super) fn timing() -> Timing {
    Timing { quiet_ticks: usize::MAX, ..Timing::default() }
}

/// Ticks without a leader until member `id` campaigns, also with plain raft-rs.
pub(super) fn campaigns_after(id: Id, of: u64, term: u64) -> usize {
    let t = timing();
    t.campaign_ticks + t.campaign_step_ticks * ((id - 1 + term) % of) as usize
}

fn message(e: &Envelope) -> &Message {
    match &e.body {
        Body::Raft(m) => m,
        _ => unreachable!("a schedule has no sleep, and no leases of followers"),
    }
}

pub(super) struct Schedule<M> {
    members: BTreeMap<Id, M>,
    now: Now,
    rules: Vec<(Filter, Action)>,
    held: Vec<Envelope>,
    next_mark: u64,
    /// The number acknowledged before each read, and its start.
    asked: BTreeMap<u64, (u64, MonoTime)>,
    pub(super) acknowledged: u64,
    /// Member and number.
    pub(super) reads: Vec<(Id, u64)>,
    /// Reads that missed an acknowledged number.
    pub(super) stale: Vec<String>,
    /// A member would have answered alone while another led a later term.
    pub(super) overlaps: Vec<String>,
}

impl<M: Member> Schedule<M> {
    pub(super) fn new(of: u64, first: Id) -> Self {
        // Later than any period, so that no period starts before 0.
        let now = Now { mono: MonoTime(1_000_000_000_000), wall: WallTime(1_700_000_000_000) };
        let members = (1..=of).map(|id| (id, M::new(id, of, id == first, now))).collect();
        let mut schedule = Schedule {
            members,
            now,
            rules: Vec::new(),
            held: Vec::new(),
            next_mark: 0,
            asked: BTreeMap::new(),
            acknowledged: 0,
            reads: Vec::new(),
            stale: Vec::new(),
            overlaps: Vec::new(),
        };
        schedule.ticks(2);
        assert_eq!(schedule.leader(first), first);
        schedule
    }

    fn ids(&self) -> Vec<Id> {
        self.members.keys().copied().collect()
    }
    pub(super) fn term(&self, id: Id) -> u64 {
        self.members[&id].standing().0
    }
    /// 0 for none.
    pub(super) fn leader(&self, id: Id) -> Id {
        self.members[&id].standing().1
    }
    pub(super) fn answers_alone(&self, id: Id) -> bool {
        self.members[&id].answers_alone(self.now)
    }
    pub(super) fn promised(&self, id: Id) -> bool {
        self.members[&id].promised(self.now)
    }

    /// The newest matching rule applies.
    pub(super) fn rule(&mut self, filter: Filter, action: Action) {
        self.rules.push((filter, action));
    }
    /// Held messages stay held.
    pub(super) fn remove_rule(&mut self, filter: Filter) {
        self.rules.retain(|(f, _)| *f != filter);
    }
    pub(super) fn remove_all_rules(&mut self) {
        self.rules.clear();
    }
    pub(super) fn cut(&mut self, id: Id) {
        self.rule(from(id), Action::Lose);
        self.rule(to(id), Action::Lose);
    }
    pub(super) fn member(&self, id: Id) -> &M {
        &self.members[&id]
    }
    pub(super) fn member_mut(&mut self, id: Id) -> &mut M {
        self.members.get_mut(&id).expect("a member")
    }
    pub(super) fn held(&self) -> usize {
        self.held.len()
    }
    pub(super) fn take_held(&mut self) -> Envelope {
        self.held.remove(0)
    }
    pub(super) fn now(&self) -> Now {
        self.now
    }
    /// Ignores the rules.
    pub(super) fn release(&mut self) {
        let e = self.held.remove(0);
        self.deliver(e);
        self.settle();
    }

    /// Several ticks at once, as after a stall.
    pub(super) fn burst(&mut self, id: Id, n: usize) {
        for _ in 0..n {
            self.members.get_mut(&id).expect("a member").tick(self.now);
        }
        self.settle();
    }

    pub(super) fn tick(&mut self) {
        let tick = timing().tick;
        self.now.mono = self.now.mono.after(tick);
        self.now.wall = WallTime(self.now.wall.0 + tick.as_millis() as u64);
        for id in self.ids() {
            self.members.get_mut(&id).expect("a member").tick(self.now);
            self.settle();
        }
        for id in self.ids() {
            self.read(id);
        }
    }
    pub(super) fn ticks(&mut self, n: usize) {
        (0..n).for_each(|_| self.tick());
    }
    #[track_caller]
    pub(super) fn ticks_until(&mut self, most: usize, what: &str, condition: impl Fn(&Self) -> bool) {
        for _ in 0..most {
            if condition(self) {
                return;
            }
            self.tick();
        }
        assert!(condition(self), "{what}");
    }

    pub(super) fn write(&mut self, id: Id, number: u64) {
        self.members.get_mut(&id).expect("a member").write(number);
        self.settle();
    }
    /// Does nothing if `id` does not believe that it leads.
    pub(super) fn read(&mut self, id: Id) {
        if self.leader(id) != id {
            return;
        }
        self.next_mark += 1;
        self.asked.insert(self.next_mark, (self.acknowledged, self.now.mono));
        self.members.get_mut(&id).expect("a member").read(self.next_mark);
        self.settle();
    }
    pub(super) fn transfer(&mut self, id: Id, to: Id) {
        self.members.get_mut(&id).expect("a member").transfer(to);
        self.settle();
    }

    fn settle(&mut self) {
        loop {
            let mut quiet = true;
            for id in self.ids() {
                let (messages, answers) = self.members.get_mut(&id).expect("a member").work(self.now);
                quiet &= messages.is_empty() && answers.is_empty();
                answers.into_iter().for_each(|a| self.take(id, a));
                self.watch();
                for e in messages {
                    let rule = self.rules.iter().rev().find(|(w, _)| w.fits(message(&e)));
                    match rule.map(|(_, action)| *action) {
                        None => self.deliver(e),
                        Some(Action::Hold) => self.held.push(e),
                        Some(Action::Lose) => {}
                        Some(Action::Copy) => {
                            self.held.push(e.clone());
                            self.deliver(e);
                        }
                    }
                }
            }
            if quiet {
                return;
            }
        }
    }

    fn deliver(&mut self, e: Envelope) {
        let to = message(&e).to;
        self.members.get_mut(&to).expect("a member").receive(e, self.now);
    }

    fn take(&mut self, id: Id, answer: Answer) {
        match answer {
            Answer::Written(n) => self.acknowledged = self.acknowledged.max(n),
            Answer::Read { mark, found } => {
                let (least, at) = self.asked.remove(&mark).expect("answered once");
                self.reads.push((id, found));
                if found < least {
                    let late = self.now.mono.since(at);
                    self.stale.push(format!("{id} returned {found} after {late:?}, but {least} was acknowledged"));
                }
            }
        }
    }

    fn watch(&mut self) {
        for (id, m) in &self.members {
            let (term, leader) = m.standing();
            if leader != *id || !m.answers_alone(self.now) {
                continue;
            }
            for (other, o) in self.members.iter().filter(|(other, _)| *other != id) {
                let (later, leads) = o.standing();
                if leads == *other && later > term {
                    self.overlaps.push(format!("{id} answers alone in term {term} while {other} leads term {later}"));
                }
            }
        }
    }
}
