//! Answers GETs that follow each other as one group, under the leases of their shards.
//!
//! A read mostly waits for memory, so the records of a group are loaded together. The checks that `plan` makes for each
//! command are made once, and one clock confirms all leases. A GET that needs more than that is left to `plan`.
//!
//! The GETs at the end of a pipeline wait briefly for its writes. In their run, each replica would execute them.

use super::input::Input;
use super::link::Link;
use super::probe::Probe;
use super::traffic::ClientKind;
use crate::clock;
use crate::resp::client::{ClientState, Replies};
use crate::resp::shared::ListenerKind;
use crate::resp::shared::stats::{Counts, Tally};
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
    /// It has looked at so many.
    pub(super) examined: u64,
    /// So many of them are answered, and have left the input.
    pub(super) answered: u64,
    /// They should be planned after the open writes have their results.
    pub(super) wait: bool,
}

/// The parts of a connection that a group of GETs needs.
pub(super) struct GetGroup<'c> {
    pub(super) link: &'c Link,
    pub(super) state: &'c mut ClientState,
    pub(super) input: &'c mut Input,
    pub(super) probe: &'c mut Probe,
    pub(super) tally: &'c mut Tally,
    pub(super) view: &'c RoutingView,
    pub(super) now: MonoTime,
}

#[inline]
pub(super) fn begins_with_get(input: &Input) -> bool {
    input.bytes().get(..HEAD.len()).is_some_and(|head| head.eq_ignore_ascii_case(HEAD)) && input.too_large().is_none()
}

impl GetGroup<'_> {
    /// Behind open writes. They wait if nothing follows them, and if this node has the leases.
    pub(super) fn wait(self) -> Gets {
        let (input, mut rest) = (self.input.bytes(), self.input.bytes());
        let count = std::iter::from_fn(|| take_get(&mut rest)).take(TOUCHED_AT_ONCE).count();
        let wait = rest.is_empty()
            && self.view.cluster_version >= RUN_VERSION
            && self.row().is_some()
            && find(input, self.state.db, self.link.kind, self.view)[count - 1].is_some();
        Gets { examined: count as u64, answered: 0, wait }
    }

    /// Answers them into the output, until it has so many bytes. Without an output, it only loads their records.
    pub(super) fn answer(self, output: Option<(&mut BytesMut, usize)>) -> Gets {
        let group = find(self.input.bytes(), self.state.db, self.link.kind, self.view);
        let group = || group.iter().map_while(Option::as_ref);
        let examined = group().count() as u64;
        if examined > 1 {
            Published::touch(group().map(|wanted| (wanted.replica, wanted.key)));
        }
        let Some(((out, most), row)) = output.filter(|_| examined > 0).and_then(|output| Some((output, self.row()?)))
        else {
            return Gets { examined, ..Gets::default() };
        };
        let (mut written, mut count, proto) = ([Written::default(); TOUCHED_AT_ONCE], 0, self.state.proto);
        for wanted in group() {
            let Some(reply) = (out.len() < most).then(|| read(wanted, row, proto, out)).flatten() else { break };
            (written[count], count) = (reply, count + 1);
        }
        let (clock, mut counts, mut end) = (clock::mono(), Counts::default(), 0);
        let rule = self.link.front.pipeline_order.rule(self.link.kind, self.view);
        let routing = ClientKind::of(self.link.kind, rule, self.state, self.view);
        for (wanted, Written { seen, expire_at, start, is_hit }) in group().zip(&written[..count]) {
            // The time also chooses the reads that the replica counts. A later one is safe.
            if !wanted.replica.finish(*seen, *expire_at, MonoTime(clock.0 + counts.calls)) {
                out.truncate(*start);
                break;
            }
            self.probe.read(&self.link.front, self.now, wanted.key);
            self.probe.traffic.count(routing, wanted.end < self.input.bytes().len(), || Some(wanted.key.slot));
            (counts.calls, counts.hits, end) = (counts.calls + 1, counts.hits + u64::from(*is_hit), wanted.end);
        }
        if counts.calls > 0 {
            self.input.finish_all(end);
            self.state.command = row.name;
            self.state.locality.count_local(counts.calls);
            self.state.info.is_paused.store(false, Ordering::Relaxed);
            let counts = Counts { misses: counts.calls - counts.hits, leased: counts.calls, ..counts };
            self.tally.replied(row.name, &self.link.front.stats, self.now, counts);
        }
        Gets { examined, answered: counts.calls, wait: false }
    }

    /// That of GET, if `plan` would only read under a lease, and do nothing else.
    fn row(&self) -> Option<&'static Row> {
        let (state, front) = (&self.state, &self.link.front);
        let needs_only_read = !self.view.is_behind
            && !front.backups.restore.is_closed()
            && !state.login.user.is_restricted()
            && !state.only_listens()
            && state.multi.is_none()
            && state.tracking.is_none()
            && state.replies == Replies::On
            && Probe::needs_only_keys(front);
        table::command(b"get").filter(|row| needs_only_read && !front.pause.holds(self.now, row, std::iter::empty()))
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
        let replica =
            route.readable().map(|replica| &**replica).filter(|replica| is_here && replica.cell().is_open())?;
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
    let found = wanted.replica.look(&op, clock::mono, |reply| {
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
