//! Job queues, and their checks: no job is lost, and none is delivered again after its acknowledgement.

use super::{Command, Outcome};
use crate::sim::limits::Limits;
use crate::sim::world::MS;
use crema_core::limits::IDLE_SESSION_BYTES;
use crema_shard::sim::rng::Rng;

/// For BRPOP, BLMOVE and BZPOPMIN.
const POPPED: &str = "popped";
const MOVED: &str = "moved";
const RANKED: &str = "ranked";
/// Workers take several jobs at once, without waiting. Those of a reply that they do not get are lost.
const PULLED: &str = "pulled";
const QUEUES: [&str; 4] = [POPPED, MOVED, RANKED, PULLED];
/// The destination of BLMOVE.
const WORKING: &str = "{moved}working";
pub(super) const LAST_READS: [&str; 4] =
    ["lrange pulled 0 -1", "lrange popped 0 -1", "lrange moved 0 -1", "zrange ranked 0 -1"];

/// When a node passes a job on, its lease holds for longer than this.
const LEASE_LEFT: u64 = 500 * MS;
/// A blocking command renews the lease. It then holds for longer than this.
const RENEWED_LEASE: u64 = 4_000 * MS;

#[derive(Clone, Copy)]
pub(super) enum JobCommand {
    Push(usize),
    Take { sent: u64 },
    Pull { count: usize },
    Acknowledge { job: usize, delivered: u64, lease_until: u64 },
}

#[derive(Debug)]
struct Job {
    queue: &'static str,
    /// `None` while the outcome is unknown.
    is_pushed: Option<bool>,
    last_delivery: Option<u64>,
    /// Commands that are sent from this time on must not get it.
    done_since: u64,
}

pub(super) struct Jobs {
    /// By their number.
    all: Vec<Job>,
    /// Bytes of a large job. A reply has room for one or two.
    large: usize,
    /// Most jobs that pulls with an unknown outcome have taken.
    pulled_unseen: usize,
    /// Whether undelivered jobs stay in the destination of BLMOVE. Large ones would not fit into the last read.
    moves_for_good: bool,
}

pub(super) fn take(worker: usize, rng: &mut Rng, now: u64) -> (String, Command) {
    let timeout = rng.pick(&["0", "0.01", "0.1", "2"]);
    let line = match QUEUES[worker % QUEUES.len()] {
        POPPED => format!("brpop {POPPED} {timeout}"),
        MOVED => format!("blmove {MOVED} {WORKING} right left {timeout}"),
        RANKED => format!("bzpopmin {RANKED} {timeout}"),
        _ => return pull(rng),
    };
    (line, Command::Job(JobCommand::Take { sent: now }))
}

fn pull(rng: &mut Rng) -> (String, Command) {
    let count = rng.range(1, 5) as usize;
    let line = match rng.permille(500) {
        true => format!("lpop {PULLED} {count}"),
        false => format!("lrange {PULLED} 0 {}; ltrim {PULLED} {count} -1", count - 1),
    };
    (line, Command::Job(JobCommand::Pull { count }))
}

fn number_of(word: &str) -> Option<usize> {
    word.strip_prefix("job")?.trim_end_matches('.').parse().ok()
}

impl Jobs {
    pub(super) fn new(limits: &Limits, moves_for_good: bool) -> Jobs {
        let of_memory = Some(limits.memory.max_memory as usize / 16).filter(|bytes| *bytes > 0).unwrap_or(usize::MAX);
        Jobs {
            all: Vec::new(),
            large: IDLE_SESSION_BYTES
                .min(limits.requests.long.reply_bytes / 2)
                .min(of_memory)
                .min(60 * limits.requests.chunk_bytes),
            pulled_unseen: 0,
            moves_for_good,
        }
    }

    pub(super) fn push(&mut self, rng: &mut Rng) -> (String, Command) {
        let (number, queue) = (self.all.len(), *rng.pick(&QUEUES));
        self.all.push(Job { queue, is_pushed: None, last_delivery: None, done_since: u64::MAX });
        let is_large =
            rng.permille(if self.large < 10_000 { 200 } else { 20 }) && !(queue == MOVED && self.moves_for_good);
        let padding = ".".repeat(if is_large { self.large } else { 0 });
        let start = if queue == RANKED { format!("zadd {queue} {}", rng.below(9)) } else { format!("lpush {queue}") };
        (format!("{start} job{number}{padding}"), Command::Job(JobCommand::Push(number)))
    }

    /// Returns the client's next command.
    pub(super) fn ended(
        &mut self,
        command: JobCommand,
        outcome: &Outcome,
        now: u64,
    ) -> Result<Option<(String, Command)>, String> {
        match (command, outcome) {
            (JobCommand::Push(job), Outcome::Replied(_)) => self.all[job].is_pushed = Some(true),
            (JobCommand::Push(job), Outcome::NotApplied) => self.all[job].is_pushed = Some(false),
            (JobCommand::Take { sent }, Outcome::Replied(words)) => {
                let found = words.iter().find_map(|word| Some((number_of(word)?, word)));
                return found.map(|(job, word)| self.delivered(job, word, sent, now)).transpose();
            }
            (JobCommand::Acknowledge { job, delivered, lease_until }, Outcome::Replied(removed)) => {
                let Job { done_since, last_delivery, .. } = &mut self.all[job];
                if now < lease_until {
                    // The node's confirmation came before this write.
                    if *last_delivery != Some(delivered) {
                        return Err(format!("job {job} was delivered to two workers at once"));
                    }
                    *done_since = 0;
                } else if removed == &["1"] {
                    *done_since = now.min(*done_since);
                }
            }
            (JobCommand::Pull { .. }, Outcome::Replied(words)) => {
                for (number, word) in words.iter().filter_map(|word| Some((number_of(word)?, word))) {
                    self.delivered(number, word, 0, now)?;
                    self.all[number].done_since = 0;
                }
            }
            (JobCommand::Pull { count }, Outcome::Unknown) => self.pulled_unseen += count,
            _ => {}
        }
        Ok(None)
    }

    fn delivered(&mut self, number: usize, word: &str, sent: u64, now: u64) -> Result<(String, Command), String> {
        let job = &mut self.all[number];
        if job.is_pushed == Some(false) {
            return Err(format!("job {number} was delivered, but its push was refused"));
        }
        if sent >= job.done_since {
            return Err(format!("job {number} was delivered again: {job:?}"));
        }
        job.last_delivery = Some(now);
        let lease_until = (now + LEASE_LEFT).max(sent + RENEWED_LEASE);
        // Without BLMOVE this removes nothing, but it is a write to the same shard.
        let line = format!("lrem {{{}}}working 1 {word}", job.queue);
        Ok((line, Command::Job(JobCommand::Acknowledge { job: number, delivered: now, lease_until })))
    }

    /// Checks what a queue contains at the end.
    pub(super) fn check(&self, queue: &str, content: &[String]) -> Result<(), String> {
        let left: Vec<usize> = content.iter().filter_map(|word| number_of(word)).collect();
        let mut may_be_lost = if queue == PULLED { self.pulled_unseen } else { 0 };
        for (number, job) in self.all.iter().enumerate().filter(|(_, job)| job.queue == queue) {
            let copies = left.iter().filter(|left| **left == number).count();
            if copies == 0 && job.is_pushed == Some(true) && job.last_delivery.is_none() {
                may_be_lost = may_be_lost.checked_sub(1).ok_or_else(|| format!("job {number} is lost: {job:?}"))?;
            }
            if copies > usize::from(job.is_pushed != Some(false) && job.done_since == u64::MAX) {
                return Err(format!("job {number} is in its queue {copies} times: {job:?}"));
            }
        }
        Ok(())
    }
}
