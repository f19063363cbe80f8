//! Answers GETs that follow each other as one group, under the leases of their shards.
//!
//! A read mostly waits for memory, so the records of a group are loaded together. The checks that `plan` makes for each
//! command are made once, and one clock confirms all leases. A GET that needs more than that is left to `plan`.
//!
//! The GETs at the end of a pipeline wait briefly for its writes. In their run, each replica would execute them.

use super::Connection;
use super::output::MAX_HOLD;
use super::phase::Phase;
use super::probe::Probe;
use crate::clock;
use crate::resp::client::Replies;
use crate::resp::shared::ListenerKind;
use crate::resp::shared::stats::Counts;
use bytes::BytesMut;
use crema_core::command::{Row, table};
use crema_core::operation::string::Get;
use crema_core::reply::ReplyRef;
use crema_core::resp::encode::Proto;
use crema_core::resp::format;
use crema_core::store::TOUCHED_AT_ONCE;
use crema_core::version::RUN_VERSION;
use crema_core::{KeyRef, MonoTime, Op, Published, Seen};
use crema_shard::RoutingView;
use crema_shard::client::request::LARGE_VALUE;
use std::sync::atomic::Ordering;

const HEAD: &[u8] = b"*2\r\n$3\r\nGET\r\n$";
const MAX_LENGTH_DIGITS: usize = 3;

#[derive(Clone, Copy)]
struct Wanted<'a> {
    key: KeyRef<'a>,
    replica: &'a Published,
    /// Of its command in the input.
    end: usize,
}

/// A reply in the output that the clock must still confirm.
#[derive(Clone, Copy, Default)]
struct Written {
    seen: Seen,
    expire_at: u64,
    /// In the output.
    start: usize,
    is_hit: bool,
}

/// What has become of the GETs at the front of the input.
#[derive(Default)]
pub(super) struct Gets {
    /// The records of so many are loaded.
    pub(super) loaded: u64,
    /// So many of them are answered, and have left the input.
    pub(super) answered: u64,
    /// They should be planned after the open writes have their results.
    pub(super) wait: bool,
}

impl Connection {
    /// Call this when a whole command is at the front of the input.
    #[inline]
    pub(super) fn answer_gets(&mut self, view: &RoutingView, now: MonoTime) -> Gets {
        let is_get = self.input.bytes().get(..HEAD.len()).is_some_and(|head| head.eq_ignore_ascii_case(HEAD));
        if !is_get || !self.state.authenticated || self.input.too_large().is_some() {
            return Gets::default();
        }
        let (has_run, open) = (self.sequencer.run().is_some(), self.sequencer.open());
        // A client that sends without waiting would lose more than it gains.
        let may_wait = if has_run { open == 1 } else { self.sequencer.has_writes() };
        if may_wait && self.queue.first().is_none_or(|first| now < first.began.after(MAX_HOLD)) {
            return self.wait_for_writes(view, now);
        }
        if open == 0 && !self.queue.is_empty() {
            self.fill_output();
        }
        if has_run { Gets::default() } else { self.answer_group(view, now) }
    }

    /// When GETs stop waiting for the writes before them.
    pub(super) fn end_of_wait(&self) -> Option<MonoTime> {
        self.queue.first().map(|first| first.began.after(MAX_HOLD))
    }

    fn wait_for_writes(&self, view: &RoutingView, now: MonoTime) -> Gets {
        let (input, mut rest) = (self.input.bytes(), self.input.bytes());
        let count = std::iter::from_fn(|| take_get(&mut rest)).take(TOUCHED_AT_ONCE).count();
        let wait = rest.is_empty()
            && self.phase == Phase::Open
            && view.cluster_version >= RUN_VERSION
            && table::command(b"get").is_some_and(|row| self.needs_no_plan(row, view, now))
            && find(input, self.state.db, self.link.kind, view)[count - 1].is_some();
        Gets { loaded: count as u64, answered: 0, wait }
    }

    fn answer_group(&mut self, view: &RoutingView, now: MonoTime) -> Gets {
        let group = find(self.input.bytes(), self.state.db, self.link.kind, view);
        let group = || group.iter().map_while(Option::as_ref);
        let loaded = group().count() as u64;
        if loaded > 1 {
            Published::touch(group().map(|wanted| (wanted.replica, wanted.key)));
        }
        let is_next = loaded > 0 && self.queue.is_empty();
        let Some(row) = table::command(b"get").filter(|row| is_next && self.needs_no_plan(row, view, now)) else {
            return Gets { loaded, ..Gets::default() };
        };
        let (out, most, proto) = (self.output.buf(), self.window.most_output(), self.state.proto);
        let (mut written, mut count) = ([Written::default(); TOUCHED_AT_ONCE], 0);
        for wanted in group() {
            let Some(reply) = (out.len() < most).then(|| read(wanted, row, proto, out)).flatten() else { break };
            (written[count], count) = (reply, count + 1);
        }
        let (clock, mut counts, mut end) = (clock::mono(), Counts::default(), 0);
        for (wanted, Written { seen, expire_at, start, is_hit }) in group().zip(&written[..count]) {
            // The time also chooses the reads that the replica counts. A later one is safe.
            if !wanted.replica.finish(*seen, *expire_at, MonoTime(clock.0 + counts.calls)) {
                out.truncate(*start);
                break;
            }
            self.probe.read(&self.link.front, now, wanted.key);
            (counts.calls, counts.hits, end) = (counts.calls + 1, counts.hits + u64::from(*is_hit), wanted.end);
        }
        if counts.calls > 0 {
            self.input.finish_all(end);
            self.state.command = row.name;
            self.state.info.is_paused.store(false, Ordering::Relaxed);
            let counts = Counts { misses: counts.calls - counts.hits, leased: counts.calls, ..counts };
            self.tally.replied(row.name, &self.link.front.stats, now, counts);
        }
        Gets { loaded, answered: counts.calls, wait: false }
    }

    /// Whether `plan` would only read under a lease, and do nothing else.
    fn needs_no_plan(&self, row: &Row, view: &RoutingView, now: MonoTime) -> bool {
        let (state, front) = (&self.state, &self.link.front);
        self.held_since.is_none()
            && !view.is_behind
            && !state.login.user.is_restricted()
            && !state.only_listens()
            && state.multi.is_none()
            && state.tracking.is_none()
            && state.replies == Replies::On
            && !front.pause.holds(now, row, std::iter::empty())
            && Probe::needs_only_keys(front)
    }
}

/// The GETs with which `input` begins, as far as this node has leases for them.
fn find<'a>(
    input: &'a [u8],
    db: u8,
    kind: ListenerKind,
    view: &'a RoutingView,
) -> [Option<Wanted<'a>>; TOUCHED_AT_ONCE] {
    let (mut group, mut rest) = ([None; TOUCHED_AT_ONCE], input);
    let mut next = || {
        let key = KeyRef::new(db, take_get(&mut rest)?)?;
        let route = view.shard(view.shard_of(key.slot)?)?;
        let is_here = kind != ListenerKind::Cluster || route.leader == Some(view.this);
        let replica = route.published.as_deref().filter(|replica| is_here && replica.cell().is_open())?;
        Some(Wanted { key, replica, end: input.len() - rest.len() })
    };
    for place in &mut group {
        *place = next();
        if place.is_none() {
            break;
        }
    }
    group
}

/// Writes nothing for an error or a large value.
#[inline]
fn read(wanted: &Wanted<'_>, row: &Row, proto: Proto, out: &mut BytesMut) -> Option<Written> {
    let (op, start) = (Op::from(Get { key: wanted.key }), out.len());
    let seen = wanted.replica.begin(&op)?;
    let found = wanted.replica.look(&op, |reply| {
        let is_hit = match reply.ok()? {
            ReplyRef::Bulk(value) if value.len() >= LARGE_VALUE => return None,
            reply => reply != ReplyRef::Nil,
        };
        format::reply_ref(out, proto, reply, row.format, row.name);
        Some(is_hit)
    })?;
    Some(Written { seen, expire_at: found.expire_at, start, is_hit: found.answer? })
}

/// Returns the key. It accepts only commands that the decoder reads alike.
#[inline]
fn take_get<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (_, rest) =
        input.split_at_checked(HEAD.len()).filter(|(head, _)| *head == HEAD || head.eq_ignore_ascii_case(HEAD))?;
    let digits = rest.iter().take(MAX_LENGTH_DIGITS).take_while(|byte| byte.is_ascii_digit()).count();
    let (len, rest) = Some(rest.split_at(digits)).filter(|(len, _)| matches!(len, [b'1'..=b'9', ..]))?;
    let len = len.iter().fold(0, |len, digit| 10 * len + usize::from(digit - b'0'));
    let (key, rest) = rest.strip_prefix(b"\r\n")?.split_at_checked(len)?;
    *input = rest.strip_prefix(b"\r\n")?;
    Some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_and_well_formed_gets_are_taken() {
        let get = b"*2\r\n$3\r\nget\r\n$10\r\n0123456789\r\n";
        assert_eq!(take_get(&mut &get[..]), Some(&b"0123456789"[..]));
        for end in 0..get.len() {
            assert_eq!(take_get(&mut &get[..end]), None, "{end}");
        }
        for rest in ["01\r\nk\r\n", "+1\r\nk\r\n", "1\rxk\r\n", "1\r\nkey\r\n", "1000\r\n", "\r\n\r\n"] {
            assert_eq!(take_get(&mut &[HEAD, rest.as_bytes()].concat()[..]), None, "{rest:?}");
        }
    }
}
