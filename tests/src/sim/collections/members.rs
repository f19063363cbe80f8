//! A set and a sorted set, and their checks. A member has at most one open command, so each reply is known before.

use super::{Command, Outcome};
use crema_shard::sim::rng::Rng;
use std::collections::BTreeMap;

const SET: &str = "tags";
const SORTED_SET: &str = "scores";
pub(super) const LAST_READS: [&str; 2] = ["smembers tags", "zrange scores 0 -1 withscores"];
/// Several times as many as a key's record can hold.
const MAX_MEMBERS: usize = 2_000;

/// `None` for an absent member. Members of the set have the score 0.
type Score = Option<u64>;

struct Member {
    key: &'static str,
    score: Score,
    /// The score after a command that is open, or has an unknown outcome. The member gets no further command.
    maybe: Option<Score>,
}

pub(super) struct MemberCommand {
    members: std::ops::Range<usize>,
    /// `None` for nil.
    reply: Option<u64>,
}

pub(super) struct Members {
    /// By their number.
    all: Vec<Member>,
    /// How many members one command adds. With many, the keys become trees.
    at_once: usize,
}

fn name(number: usize) -> String {
    format!("member-{number:09}")
}

impl Members {
    pub(super) fn new(rng: &mut Rng) -> Members {
        Members { all: Vec::new(), at_once: *rng.pick(&[1, 100]) }
    }

    pub(super) fn next(&mut self, rng: &mut Rng) -> (String, Command) {
        // Half of the commands go to a few members, so that reads follow writes closely.
        let among = if rng.permille(500) { 20 } else { self.all.len() as u64 + 1 };
        let number = rng.below(among) as usize;
        let Some(member) = self.all.get_mut(number).filter(|member| member.maybe.is_none() && rng.permille(850)) else {
            return self.add(rng);
        };
        let (key, name, score) = (member.key, name(number), member.score);
        let (exists, sum) = (u64::from(score.is_some()), Some(score.unwrap_or(0) + 7));
        let (line, reply, after) = match (key, rng.below(3)) {
            (SET, 0) => (format!("sadd {key} {name}"), Some(1 - exists), Some(0)),
            (SET, 1) => (format!("srem {key} {name}"), Some(exists), None),
            (SET, _) => (format!("sismember {key} {name}"), Some(exists), score),
            (_, 0) => (format!("zincrby {key} 7 {name}"), sum, sum),
            (_, 1) => (format!("zrem {key} {name}"), Some(exists), None),
            (_, _) => (format!("zscore {key} {name}"), score, score),
        };
        member.maybe = Some(after);
        (line, Command::Member(MemberCommand { members: number..number + 1, reply }))
    }

    fn add(&mut self, rng: &mut Rng) -> (String, Command) {
        let (first, (command, key)) = (self.all.len(), *rng.pick(&[("sadd", SET), ("zadd", SORTED_SET)]));
        let count = if (20..MAX_MEMBERS).contains(&first) { self.at_once } else { 1 };
        let mut line = format!("{command} {key}");
        for number in first..first + count {
            let score = if key == SET { 0 } else { rng.below(100) };
            line += &if key == SET { format!(" {}", name(number)) } else { format!(" {score} {}", name(number)) };
            self.all.push(Member { key, score: None, maybe: Some(Some(score)) });
        }
        (line, Command::Member(MemberCommand { members: first..first + count, reply: Some(count as u64) }))
    }

    pub(super) fn ended(&mut self, command: MemberCommand, outcome: &Outcome) -> Result<(), String> {
        let MemberCommand { members, reply } = command;
        for member in &mut self.all[members.clone()] {
            match outcome {
                Outcome::Replied(words) if *words != Vec::from_iter(reply.map(|reply| reply.to_string())) => {
                    return Err(format!("members {members:?} of {}: got {words:?}, expected {reply:?}", member.key));
                }
                Outcome::Replied(_) => member.score = member.maybe.take().flatten(),
                Outcome::NotApplied => member.maybe = None,
                Outcome::Unknown => {}
            }
        }
        Ok(())
    }

    /// Checks what a key contains at the end.
    pub(super) fn check(&self, key: &str, content: &[String]) -> Result<(), String> {
        let score = |item: &[String]| item.get(1).map_or(0, |score| score.parse::<u64>().expect("a whole score"));
        let items: Vec<_> =
            content.chunks(if key == SET { 1 } else { 2 }).map(|item| (score(item), &item[0])).collect();
        let mut found: BTreeMap<_, _> = items.iter().map(|(score, name)| (name.as_str(), *score)).collect();
        if found.len() < items.len() || key == SORTED_SET && !items.is_sorted() {
            return Err(format!("{key} repeats a member, or is not in order"));
        }
        for (number, member) in self.all.iter().enumerate().filter(|(_, member)| member.key == key) {
            let score = found.remove(name(number).as_str());
            if score != member.score && Some(score) != member.maybe {
                return Err(format!("member {number} of {key} has the score {score:?}, expected {:?}", member.score));
            }
        }
        if found.is_empty() { Ok(()) } else { Err(format!("{key} has members that no client has added: {found:?}")) }
    }
}
