//! Measures the way of sampled requests, for OpenTelemetry. See `docs/design/observing.md`.
//!
//! Gateway and leader both compute a request's trace id from its ticket. So they choose the same requests, and no
//! message has to carry the id.

use crate::effect::{Span, Stage};
use crate::message::{Answer, RequestBody, Ticket};
use crema_core::wire::put;
use crema_core::{MonoTime, Outcome, ShardId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Most spans that wait for their end.
const MAX_OPEN: usize = 4096;
/// An older span never ends, because its answer was lost.
const MAX_AGE: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Tracer {
    /// Samples one of so many requests; none if 0.
    pub(super) one_in: u32,
    /// With their start, and whether the request is a write.
    open: BTreeMap<(u128, Stage), (MonoTime, bool)>,
}

impl Tracer {
    /// The trace id, if the request is sampled.
    #[inline]
    fn sample(&self, shard: ShardId, ticket: Ticket) -> Option<u128> {
        if self.one_in == 0 {
            return None;
        }
        let hash = xxhash_rust::xxh3::xxh3_64_with_seed(&ticket.id.to_le_bytes(), shard.0.into());
        hash.is_multiple_of(self.one_in.into()).then(|| {
            let mut bytes = Vec::new();
            put(&mut bytes, &(shard, ticket.origin, ticket.process, ticket.id));
            xxhash_rust::xxh3::xxh3_128(&bytes)
        })
    }

    #[inline]
    pub(super) fn begin(&mut self, stage: Stage, shard: ShardId, ticket: Ticket, request: &RequestBody, now: MonoTime) {
        if let Some(trace) = self.sample(shard, ticket)
            && let RequestBody::Write { .. } | RequestBody::Read { .. } = request
            && self.open.len() < MAX_OPEN
        {
            self.open.insert((trace, stage), (now, matches!(request, RequestBody::Write { .. })));
        }
    }

    #[inline]
    pub(super) fn end(
        &mut self,
        stage: Stage,
        shard: ShardId,
        ticket: Ticket,
        answer: &Answer,
        now: MonoTime,
    ) -> Option<Span> {
        let trace =
            self.sample(shard, ticket).filter(|_| !matches!(answer, Answer::Working | Answer::Worked { .. }))?;
        let (start, write) = self.open.remove(&(trace, stage))?;
        let refused = !matches!(answer, Answer::Outcome(Outcome::Reply(_)) | Answer::Larger(_));
        Some(Span { trace, stage, shard, write, refused, start, end: now })
    }

    /// An entry with this request was proposed at `start`, and is committed now.
    pub(super) fn committed(&self, shard: ShardId, ticket: Ticket, start: MonoTime, now: MonoTime) -> Option<Span> {
        let trace = self.sample(shard, ticket).filter(|trace| self.open.contains_key(&(*trace, Stage::Leader)))?;
        Some(Span { trace, stage: Stage::Majority, shard, write: true, refused: false, start, end: now })
    }

    pub(super) fn forget_old(&mut self, now: MonoTime) {
        self.open.retain(|_, (start, _)| now.since(*start) < MAX_AGE);
    }
}
