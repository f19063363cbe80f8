//! Sorted sets.

use super::*;
use std::ops::{Bound, RangeBounds};

handle! {
    /// Different members in the order of their scores. A score must not be NaN.
    SortedSet, sorted_set, "zcard"
}

impl<T: Element> SortedSet<T> {
    /// Adds a member, or changes its score. Returns whether it is new.
    pub async fn insert(&self, member: &(impl AsElement<T> + ?Sized), score: f64) -> Result<bool> {
        Ok(self.0.call("zadd", &[&score_text(score), &encode(member)?]).await?.is_one())
    }

    /// Adds `by` to the score of a member, and returns the sum. A missing member starts at 0.
    pub async fn increment(&self, member: &(impl AsElement<T> + ?Sized), by: f64) -> Result<f64> {
        self.0.call("zincrby", &[&score_text(by), &encode(member)?]).await?.parse()
    }

    /// Removes a member. Returns whether it existed.
    pub async fn remove(&self, member: &(impl AsElement<T> + ?Sized)) -> Result<bool> {
        Ok(self.0.call("zrem", &[&encode(member)?]).await?.is_one())
    }

    /// Returns the score of a member.
    pub async fn score(&self, member: &(impl AsElement<T> + ?Sized)) -> Result<Option<f64>> {
        self.0.call("zscore", &[&encode(member)?]).await?.unless_nil(Answer::parse)
    }

    /// Returns the position of a member. The lowest score has rank 0.
    pub async fn rank(&self, member: &(impl AsElement<T> + ?Sized)) -> Result<Option<usize>> {
        self.0.call("zrank", &[&encode(member)?]).await?.unless_nil(Answer::integer)
    }

    /// Returns the members from rank `first` to `last`, both included. The highest score has rank -1.
    pub async fn range(&self, first: i64, last: i64) -> Result<Vec<(T, f64)>> {
        self.scored("zrange", &[&text(first), &text(last), b"withscores"]).await
    }

    /// Returns up to `count` members with these scores, the lowest first.
    pub async fn range_by_score(&self, scores: impl RangeBounds<f64>, count: usize) -> Result<Vec<(T, f64)>> {
        let (min, max) = (bound_text(scores.start_bound(), "-inf"), bound_text(scores.end_bound(), "inf"));
        self.scored("zrangebyscore", &[&min, &max, b"withscores", b"limit", b"0", &count_text(count)]).await
    }

    /// Returns up to `count` members, the highest score first.
    pub async fn highest(&self, count: usize) -> Result<Vec<(T, f64)>> {
        self.scored("zrevrangebyscore", &[b"inf", b"-inf", b"withscores", b"limit", b"0", &count_text(count)]).await
    }

    /// Removes and returns the member with the lowest score.
    pub async fn pop_min(&self) -> Result<Option<(T, f64)>> {
        Ok(self.scored("zpopmin", &[]).await?.pop())
    }

    /// Removes and returns the member with the highest score.
    pub async fn pop_max(&self) -> Result<Option<(T, f64)>> {
        Ok(self.scored("zpopmax", &[]).await?.pop())
    }

    /// Like [`SortedSet::pop_min`], but waits as [`List::wait_pop_front`](crate::List::wait_pop_front) does.
    pub async fn wait_pop_min(&self, timeout: Duration) -> Result<Option<(T, f64)>> {
        self.wait_to_pop("bzpopmin", timeout).await
    }

    /// Like [`SortedSet::wait_pop_min`], for the highest score.
    pub async fn wait_pop_max(&self, timeout: Duration) -> Result<Option<(T, f64)>> {
        self.wait_to_pop("bzpopmax", timeout).await
    }

    async fn wait_to_pop(&self, command: &str, timeout: Duration) -> Result<Option<(T, f64)>> {
        let popped = self.0.wait_to_pop(command, timeout).await?;
        popped.map(|[_key, member, score]| Ok((member.element()?, score.parse()?))).transpose()
    }

    async fn scored(&self, command: &str, rest: &[&[u8]]) -> Result<Vec<(T, f64)>> {
        self.0.call(command, rest).await?.pairs(Answer::element, Answer::parse)
    }
}

/// With an exponent where that is shorter.
fn score_text(score: f64) -> Vec<u8> {
    text(format_args!("{score:?}"))
}

fn bound_text(bound: Bound<&f64>, unbounded: &str) -> Vec<u8> {
    match bound {
        Bound::Included(score) => score_text(*score),
        Bound::Excluded(score) => [b"(", &score_text(*score)[..]].concat(),
        Bound::Unbounded => text(unbounded),
    }
}
