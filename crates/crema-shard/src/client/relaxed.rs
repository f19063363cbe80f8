//! Reads with a bounded age, answered by replicas that do not lead.
//!
//! ```text
//!   submit --fresh enough--> answer      else: one round a shard: ReadIndex to the leader, issued at t
//!                                          --index i--> wait until applied >= i --> fresh as of t --> answer all
//!                                          --refused, lost, late--> ask the leader (this keeps any bound)
//! ```
//!
//! The age counts from the *issue* of the newest round whose index is applied here: the state contains everything that
//! was acknowledged before.

use crate::effect::ShardRequest;
use crate::input::ConnId;
use crema_core::{LogIndex, MonoTime, ShardId};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Further reads go to the leader.
const MAX_WAITING: usize = 4096;

#[derive(Clone, Copy, Debug)]
struct Round {
    mark: u64,
    issued: MonoTime,
}

#[derive(Debug, Default)]
struct Shard {
    /// Issue of the newest applied round.
    fresh: Option<MonoTime>,
    round: Option<Round>,
    /// (index, issue) of a round that is answered but not applied.
    confirmed: Option<(LogIndex, MonoTime)>,
    /// Maximum age, and rounds waited for.
    waiting: VecDeque<(ShardRequest, Duration, u32)>,
}

/// Reads that no longer wait.
#[derive(Debug, Default)]
pub(crate) struct Due {
    /// For the local replica.
    pub(crate) answer: Vec<ShardRequest>,
    /// For the leader.
    pub(crate) linearizable: Vec<ShardRequest>,
}

/// Bounded reads of one node, by shard.
#[derive(Debug, Default)]
pub(crate) struct RelaxedReads {
    shards: BTreeMap<ShardId, Shard>,
}

impl RelaxedReads {
    /// Number of waiting reads.
    pub(crate) fn in_flight(&self) -> usize {
        self.shards.values().map(|s| s.waiting.len()).sum()
    }

    /// Takes a read that may be `max_age` old.
    pub(crate) fn submit(
        &mut self,
        shard: ShardId,
        request: ShardRequest,
        max_age: Duration,
        now: MonoTime,
        due: &mut Due,
    ) {
        let s = self.shards.entry(shard).or_default();
        if s.fresh.is_some_and(|f| now.since(f) <= max_age) {
            due.answer.push(request);
        } else if s.waiting.len() >= MAX_WAITING {
            due.linearizable.push(request);
        } else {
            s.waiting.push_back((request, max_age, 0));
        }
    }

    /// Shards that need a round. Report it with [`RelaxedReads::began`].
    pub(crate) fn wanting(&self) -> Vec<ShardId> {
        let wants = |s: &Shard| !s.waiting.is_empty() && s.round.is_none() && s.confirmed.is_none();
        self.shards.iter().filter(|(_, s)| wants(s)).map(|(id, _)| *id).collect()
    }

    /// A round was sent.
    pub(crate) fn began(&mut self, shard: ShardId, mark: u64, now: MonoTime) {
        self.shards.entry(shard).or_default().round = Some(Round { mark, issued: now });
    }

    /// Takes the leader's index, or `None` for a refusal.
    pub(crate) fn answered(&mut self, shard: ShardId, mark: u64, index: Option<LogIndex>, due: &mut Due) {
        let Some(s) = self.shards.get_mut(&shard) else { return };
        let Some(round) = s.round.take_if(|r| r.mark == mark) else { return };
        match index {
            Some(index) => s.confirmed = Some((index, round.issued)),
            None => due.linearizable.extend(s.waiting.drain(..).map(|(r, ..)| r)),
        }
    }

    /// The local replica has applied up to `applied`. Returns the new time as of which its state is complete.
    pub(crate) fn applied(
        &mut self,
        shard: ShardId,
        applied: LogIndex,
        now: MonoTime,
        due: &mut Due,
    ) -> Option<MonoTime> {
        let s = self.shards.get_mut(&shard)?;
        let (_, issued) = s.confirmed.take_if(|(index, _)| *index <= applied)?;
        s.fresh = s.fresh.max(Some(issued));
        for (request, max_age, rounds) in std::mem::take(&mut s.waiting) {
            if now.since(issued) <= max_age {
                due.answer.push(request);
            } else if rounds > 0 {
                // Only the leader can keep a bound shorter than a round trip.
                due.linearizable.push(request);
            } else {
                s.waiting.push_back((request, max_age, rounds + 1));
            }
        }
        Some(issued)
    }

    /// Shards that wait for an index to be applied.
    pub(crate) fn confirmed(&self) -> Vec<ShardId> {
        self.shards.iter().filter(|(_, s)| s.confirmed.is_some()).map(|(id, _)| *id).collect()
    }

    /// Gives up rounds older than `limit`. The leader answers their reads.
    pub(crate) fn expire(&mut self, now: MonoTime, limit: Duration, due: &mut Due) {
        for s in self.shards.values_mut() {
            let issued = s.round.map(|r| r.issued).or(s.confirmed.map(|(_, at)| at));
            if issued.is_some_and(|at| now.since(at) >= limit) {
                (s.round, s.confirmed) = (None, None);
                due.linearizable.extend(s.waiting.drain(..).map(|(r, ..)| r));
            }
        }
    }

    /// Drops the reads of a closed connection.
    pub(crate) fn connection_closed(&mut self, conn: ConnId) {
        self.shards.values_mut().for_each(|s| s.waiting.retain(|(r, ..)| r.requester.client() != Some(conn)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::input::{ReadLevel, Token};
    use bytes::Bytes;

    const S: ShardId = ShardId(0);
    const AGE: Duration = Duration::from_millis(100);

    fn at(ms: u64) -> MonoTime {
        MonoTime(ms * 1_000_000)
    }
    fn read(token: u64) -> ShardRequest {
        let from = (crate::Requester::Client(ConnId(token % 2)), Token(token));
        let request = ShardRequest::write(from, S.into(), Bytes::new(), at(5_000));
        ShardRequest { write: false, level: ReadLevel::Bounded(AGE), room: 1024, ..request }
    }
    fn tokens(list: &[ShardRequest]) -> Vec<u64> {
        list.iter().map(|r| r.token.0).collect()
    }

    #[test]
    fn one_round_serves_all_reads_and_its_age_counts_from_its_issue() {
        let (mut f, mut due) = (RelaxedReads::default(), Due::default());
        f.submit(S, read(1), AGE, at(0), &mut due);
        assert_eq!(f.wanting(), [S]);
        f.began(S, 7, at(10));
        f.submit(S, read(2), AGE, at(20), &mut due);
        assert!(f.wanting().is_empty());
        f.answered(S, 6, Some(LogIndex(50)), &mut due);
        f.answered(S, 7, Some(LogIndex(50)), &mut due);
        assert_eq!(f.applied(S, LogIndex(49), at(30), &mut due), None);
        assert_eq!(f.applied(S, LogIndex(50), at(40), &mut due), Some(at(10)));
        assert_eq!(tokens(&due.answer), [1, 2]);
        f.submit(S, read(3), AGE, at(110), &mut due);
        assert_eq!(tokens(&due.answer), [1, 2, 3], "exactly as old as allowed");
        f.submit(S, read(4), AGE, at(111), &mut due);
        assert_eq!((due.answer.len(), f.in_flight()), (3, 1));
    }

    #[test]
    fn reads_go_to_the_leader_if_the_replica_cannot_keep_their_bound() {
        let (mut f, mut due) = (RelaxedReads::default(), Due::default());
        f.submit(S, read(1), AGE, at(0), &mut due);
        f.began(S, 1, at(0));
        f.answered(S, 1, None, &mut due);
        assert_eq!(tokens(&due.linearizable), [1], "refused");
        f.submit(S, read(2), AGE, at(0), &mut due);
        f.began(S, 2, at(0));
        f.expire(at(999), Duration::from_secs(1), &mut due);
        assert_eq!(f.in_flight(), 1);
        f.expire(at(1_000), Duration::from_secs(1), &mut due);
        assert_eq!(tokens(&due.linearizable), [1, 2], "lost");
        f.answered(S, 2, Some(LogIndex(1)), &mut due);
        assert!(f.confirmed().is_empty(), "a late answer is ignored");
        f.submit(S, read(3), AGE, at(2_000), &mut due);
        for mark in [3, 4] {
            f.began(S, mark, at(2_000));
            f.answered(S, mark, Some(LogIndex(1)), &mut due);
            f.applied(S, LogIndex(9), at(2_200), &mut due);
        }
        assert_eq!(tokens(&due.linearizable), [1, 2, 3]);
        assert!(due.answer.is_empty());
        f.submit(S, read(5), Duration::ZERO, at(3_000), &mut due);
        f.connection_closed(ConnId(1));
        assert_eq!(f.in_flight(), 0);
    }
}
