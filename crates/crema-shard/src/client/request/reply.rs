//! Writes the result of a request as the reply of its command, in steps, so that a large reply does not exist twice.
//!
//! The parts of a request can have different results. The reply reports the worst one. A write is never reported as
//! refused if a part was executed.

use super::batchable::Call;
use super::run_replies::Later;
use crate::effect::{ClientResult, Refusal};
use crate::message::NO_SHARD;
use bytes::{Bytes, BytesMut};
use crema_core::command::Format;
use crema_core::limits::{SINGLE_ENTRY_OPS, SINGLE_ENTRY_REQUEST_BYTES};
use crema_core::resp::encode::{self, LINE_END, Proto};
use crema_core::resp::format;
use crema_core::search::{self, Rounds};
use crema_core::{OpError, Reply};
use std::vec::IntoIter;

/// Values of at least this length are sent without copying them.
pub const LARGE_VALUE: usize = 64 * 1024;

/// The error for keys that must be together, and are not.
pub const CROSSSLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
/// The error of a node that does not know the shards.
pub const LOADING: &str = "LOADING Crema is bootstrapping or joining its cluster; the command was not executed";
const PARTIAL: &str = "UNKNOWN outcome partial: the command was executed on some shards and not on others";

/// How the replies of operations become the reply of a command.
#[derive(Debug)]
pub enum Shape {
    /// The request has one reply.
    One(Format),
    /// An array of replies is combined.
    Each(Format),
    /// The replies of several commands form an array.
    List(Box<List>),
    /// The parts of the search with this request are united.
    Parts(Box<(Bytes, crate::cursors::Owner)>),
}

/// See [`Shape::List`].
#[derive(Debug, Default)]
pub struct List {
    pub(super) items: Vec<Item>,
    /// Replies before those of the items.
    pub(super) skipped: usize,
    /// The last replies are those of messages.
    pub(super) messages: usize,
}

#[derive(Debug)]
pub(super) enum Item {
    Ready(Bytes),
    Message,
    /// The same, and its operation has a reply that says nothing.
    LoggedMessage,
    /// Its reply is among those of the messages.
    Call(Format, Proto),
    /// The next reply, or with `each` so many combined.
    Replies {
        each: Option<usize>,
        format: Format,
        name: &'static str,
        proto: Proto,
    },
}

/// What [`Pending::write`] needs next.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// The reply is complete.
    Done,
    /// Call again when there is room.
    More,
    /// Send this value after the written bytes, then call again.
    Value(Bytes),
}

/// A reply that is not written yet. A run has one for each command, see [`Pending::advance`].
#[derive(Debug)]
pub struct Pending {
    /// Of the command; empty for a reply that was ready at once.
    pub name: &'static str,
    /// Bytes of the request, and of the result that is not written yet.
    pub held: usize,
    proto: Proto,
    is_write: bool,
    state: State,
    later: Option<Box<Later>>,
}

#[derive(Debug)]
enum State {
    Open(Shape, Option<ClientResult>),
    Ready(Bytes),
    Writing(Box<Writer>),
}

#[derive(Debug)]
struct Writer {
    replies: IntoIter<Reply>,
    messages: IntoIter<Reply>,
    items: IntoIter<Item>,
    /// How many of the next replies are elements of the current array.
    elements: usize,
    /// Of the current item.
    name: &'static str,
    proto: Proto,
    /// Whether the last value still needs its line end.
    line_end: bool,
}

impl Pending {
    pub(super) fn new(name: &'static str, proto: Proto, is_write: bool, shape: Shape, held: usize) -> Pending {
        Pending { name, held, proto, is_write, state: State::Open(shape, None), later: None }
    }

    #[inline]
    pub(super) fn of_run(first: Call, later: &[Call], proto: Proto, ops_bytes: usize) -> Pending {
        let held = ops_bytes + size_of_val(later);
        let later = (!later.is_empty()).then(|| Box::new(Later::new(later.to_vec())));
        Pending { later, ..Pending::new(first.name, proto, first.is_write, Shape::One(first.format), held) }
    }

    /// A reply that needs no request.
    pub fn ready(reply: Bytes) -> Pending {
        Pending {
            name: "",
            held: reply.len(),
            proto: Proto::Resp2,
            is_write: false,
            state: State::Ready(reply),
            later: None,
        }
    }

    /// Call this when a reply is complete. Returns whether it now stands for the next command of its run.
    #[inline]
    pub fn advance(&mut self) -> bool {
        let Some((call, result)) = self.later.as_mut().and_then(|later| later.next()) else { return false };
        (self.name, self.is_write) = (call.name, call.is_write);
        self.state = State::Open(Shape::One(call.format), Some(result));
        true
    }

    /// Whether its command can change keys.
    pub fn is_write(&self) -> bool {
        self.is_write
    }

    /// The same, or a later command of its run.
    pub fn has_write(&self) -> bool {
        self.is_write || self.later.as_ref().is_some_and(|later| later.has_write())
    }

    /// Whether it waits for its result.
    pub fn is_open(&self) -> bool {
        matches!(self.state, State::Open(_, None))
    }

    /// The format of [`Shape::One`], until it is written.
    pub fn format(&self) -> Option<Format> {
        if let State::Open(Shape::One(format), _) = self.state { Some(format) } else { None }
    }

    /// The result, until it is written.
    pub fn result(&self) -> Option<&ClientResult> {
        if let State::Open(_, result) = &self.state { result.as_ref() } else { None }
    }

    /// Whether the first [`Pending::write`] takes long.
    pub fn is_heavy(&self) -> bool {
        match &self.state {
            State::Open(Shape::Parts(request), Some(ClientResult::Reply(Reply::Array(parts)))) => {
                Rounds::call(&request.0).is_some_and(|call| search::is_long(call, parts))
            }
            _ => matches!(self.result(), Some(ClientResult::Reply(Reply::Packed(_)))),
        }
    }

    /// Takes the result, with its [`result_size`]. A second one is ignored.
    pub fn complete(&mut self, result: ClientResult, size: usize) {
        if let State::Open(_, open @ None) = &mut self.state {
            *open = Some(match &mut self.later {
                Some(later) => later.complete(result),
                None => result,
            });
            self.held += size;
        }
    }

    /// Writes the reply, or continues it, until `out` holds `most` bytes. One reply of an operation may exceed that;
    /// large values are returned instead.
    pub fn write(&mut self, out: &mut BytesMut, most: usize) -> Step {
        match std::mem::replace(&mut self.state, State::Ready(Bytes::new())) {
            State::Open(shape, Some(ClientResult::Reply(Reply::Packed(packed)))) => {
                self.state = State::Open(shape, Some(ClientResult::Reply(packed.unpack())));
                return self.write(out, most);
            }
            State::Open(Shape::Parts(request), Some(ClientResult::Reply(reply))) => {
                let reply = match (Rounds::call(&request.0), reply) {
                    (Some(call), Reply::Array(parts)) => search::unite(call, &parts, Some(&request.1)),
                    (_, reply) => reply,
                };
                self.state = State::Open(Shape::One(Format::Plain), Some(ClientResult::Reply(reply)));
                return self.write(out, most);
            }
            State::Ready(reply) if reply.len() >= LARGE_VALUE => {
                self.held = self.held.saturating_sub(reply.len());
                return Step::Value(reply);
            }
            State::Ready(reply) => out.extend_from_slice(&reply),
            State::Open(Shape::One(format), Some(ClientResult::Reply(reply))) => {
                if let Some(value) = write_one(out, self.proto, reply, format, self.name) {
                    self.held = self.held.saturating_sub(value.len());
                    self.state = State::Ready(Bytes::from_static(LINE_END));
                    return Step::Value(value);
                }
            }
            State::Open(shape, Some(ClientResult::Reply(Reply::Array(replies)))) => {
                self.state = State::Writing(Box::new(self.begin(out, shape, replies)));
                return self.write(out, most);
            }
            State::Open(shape, result) => self.write_other(out, &shape, &result.unwrap_or(ClientResult::Unknown)),
            State::Writing(mut writer) => {
                let step = self.write_items(&mut writer, out, most);
                self.state = State::Writing(writer);
                return step;
            }
        }
        Step::Done
    }

    fn begin(&self, out: &mut BytesMut, shape: Shape, mut replies: Vec<Reply>) -> Writer {
        let list = match shape {
            Shape::One(format) | Shape::Each(format) => {
                let item = Item::Replies { each: Some(replies.len()), format, name: self.name, proto: self.proto };
                List { items: vec![item], ..List::default() }
            }
            Shape::Parts(_) => unreachable!("`write` unites them"),
            Shape::List(list) => {
                encode::array(out, list.items.len());
                *list
            }
        };
        let messages = replies.split_off(replies.len().saturating_sub(list.messages)).into_iter();
        replies.drain(..list.skipped.min(replies.len()));
        let (replies, items) = (replies.into_iter(), list.items.into_iter());
        Writer { replies, messages, items, elements: 0, name: self.name, proto: self.proto, line_end: false }
    }

    fn write_items(&mut self, writer: &mut Writer, out: &mut BytesMut, most: usize) -> Step {
        if std::mem::take(&mut writer.line_end) {
            out.extend_from_slice(LINE_END);
        }
        while writer.elements > 0 || writer.items.len() > 0 {
            if out.len() >= most {
                return Step::More;
            }
            let Some((reply, format)) = writer.next(out) else { continue };
            self.held = self.held.saturating_sub(reply.size());
            if let Some(value) = write_one(out, writer.proto, reply, format, writer.name) {
                writer.line_end = true;
                return Step::Value(value);
            }
        }
        Step::Done
    }

    /// The result of the part that the reply reports. `None` for a write that some parts have executed.
    fn decisive<'r>(&self, shape: &Shape, results: &'r [ClientResult]) -> Option<&'r ClientResult> {
        let done = results.iter().find(|result| matches!(result, ClientResult::Reply(r) if !r.is_error()));
        let unknown = results.iter().find(|result| **result == ClientResult::Unknown);
        let enough = done.filter(|_| matches!(shape, Shape::Each(Format::Any)));
        // In a read, the error of one key can be harmless.
        let refused = results.iter().find(|result| matches!(result, ClientResult::NotApplied(_)));
        enough.or(unknown).or(refused.or(results.first()).filter(|_| !self.is_write || done.is_none()))
    }

    /// Whether its reply to this result says that the cluster was not available, or that the outcome is unknown.
    #[inline]
    pub(super) fn is_failure(&self, result: &ClientResult) -> bool {
        match (&self.state, result) {
            (State::Open(shape, _), ClientResult::Mixed(results)) if self.later.is_none() => {
                self.decisive(shape, results).is_none_or(|decisive| self.is_failure(decisive))
            }
            _ => result.is_failure(),
        }
    }

    /// Writes a result that is no array of replies.
    fn write_other(&self, out: &mut BytesMut, shape: &Shape, result: &ClientResult) {
        let text = match (shape, result) {
            (Shape::List(_), ClientResult::Reply(Reply::Error(OpError::WatchedKeyChanged))) => {
                return encode::nil_array(out, self.proto);
            }
            (Shape::List(_), ClientResult::Reply(error)) => {
                let mut line = BytesMut::new();
                format::reply(&mut line, Proto::Resp2, error, Format::Plain, self.name);
                let reason = line.trim_ascii_end();
                return encode::aborted(
                    out,
                    reason.strip_prefix(b"-ERR ").or(reason.strip_prefix(b"-")).unwrap_or(reason),
                );
            }
            (_, ClientResult::Reply(reply)) => return format::reply(out, self.proto, reply, Format::Plain, self.name),
            (_, ClientResult::Mixed(results)) => match self.decisive(shape, results) {
                Some(decisive) => return self.write_other(out, shape, decisive),
                None => PARTIAL.into(),
            },
            (_, ClientResult::NotApplied(refusal)) => refusal_text(*refusal),
            (_, ClientResult::Unknown) if self.is_write => {
                "UNKNOWN outcome unknown: the command may or may not have been executed".into()
            }
            (_, ClientResult::Unknown) => "TRYAGAIN the read was not answered in time; it changed nothing".into(),
        };
        encode::error(out, text.as_bytes());
    }
}

impl Writer {
    /// The next reply to write. `None` if it has written an item, or the head of an array, itself.
    fn next(&mut self, out: &mut BytesMut) -> Option<(Reply, Format)> {
        if self.elements > 0 {
            self.elements -= 1;
            return Some((self.replies.next()?, Format::Plain));
        }
        match self.items.next()? {
            Item::Ready(reply) => out.extend_from_slice(&reply),
            Item::Message => return Some((self.messages.next()?, Format::Plain)),
            Item::LoggedMessage => return Some((self.replies.next().and(self.messages.next())?, Format::Plain)),
            Item::Call(format, proto) => {
                self.proto = proto;
                return Some((self.messages.next()?, format));
            }
            Item::Replies { each, format, name, proto } => {
                (self.name, self.proto) = (name, proto);
                let Some(count) = each else { return Some((self.replies.next()?, format)) };
                let own = &self.replies.as_slice()[..count.min(self.replies.len())];
                match format::combine(out, proto, own, format, name) {
                    true => self.elements = own.len(),
                    false => self.replies.by_ref().take(count).for_each(drop),
                }
            }
        }
        None
    }
}

/// Of a large value, writes only the head, and returns the value. A line end must follow it.
#[inline]
fn write_one(out: &mut BytesMut, proto: Proto, reply: Reply, format: Format, name: &str) -> Option<Bytes> {
    match reply {
        Reply::Bulk(value) if value.len() >= LARGE_VALUE => {
            encode::bulk_head(out, value.len());
            Some(value)
        }
        Reply::Encoded(encoded) if encoded.len() >= LARGE_VALUE => {
            Some(encoded.slice(..encoded.len() - LINE_END.len()))
        }
        reply => {
            format::reply(out, proto, &reply, format, name);
            None
        }
    }
}

pub(super) fn refusal_text(refusal: Refusal) -> String {
    const NO_EFFECT: &str = "the command was not executed";
    match refusal {
        Refusal::NoLeader(shard) => format!("CLUSTERDOWN shard {shard} has no leader; {NO_EFFECT}"),
        Refusal::NoMajority(shard) => {
            format!(
                "CLUSTERDOWN shard {shard} has no majority: too few of its nodes answer, see `crema status`; {NO_EFFECT}"
            )
        }
        Refusal::Lost(shard) => format!(
            "CLUSTERDOWN shard {shard} has lost the majority of its replicas for good, see `crema recover`; {NO_EFFECT}"
        ),
        Refusal::Busy(NO_SHARD) => {
            "TRYAGAIN the nodes did not take the message in time, see `crema status`; it was not sent".to_owned()
        }
        Refusal::Busy(shard) => format!("TRYAGAIN shard {shard} did not take the command in time; it was not executed"),
        Refusal::LongScript(shard) => {
            format!(
                "BUSY shard {shard} is running a long script, or waits for a shard without a majority; {NO_EFFECT}. \
                 Wait, use SCRIPT KILL, or see `crema status`"
            )
        }
        Refusal::NotReady => LOADING.into(),
        Refusal::Standby => crate::message::standby::READ_ONLY.into(),
        Refusal::WrongShard => format::MOVING.into(),
        Refusal::CrossSlot => CROSSSLOT.into(),
        Refusal::TooLarge => format!(
            "ERR the command is too large: a transaction can have 16 flushes and scans. Before cluster version 13, one \
             shard takes {SINGLE_ENTRY_OPS} keys and {} MiB of one command",
            SINGLE_ENTRY_REQUEST_BYTES >> 20
        ),
        Refusal::AfterFailure => format::AFTER_FAILURE.into(),
        Refusal::ShuttingDown => format!("CLUSTERDOWN this node is shutting down; {NO_EFFECT}"),
    }
}

/// Approximate bytes of a result, in memory and on the wire.
pub fn result_size(result: &ClientResult) -> usize {
    match result {
        // The connection unpacks it.
        ClientResult::Reply(reply @ Reply::Packed(packed)) => reply.size() + packed.len as usize * size_of::<Reply>(),
        ClientResult::Reply(reply) => reply.size(),
        ClientResult::Mixed(results) => results.iter().map(result_size).sum(),
        ClientResult::NotApplied(_) | ClientResult::Unknown => 16,
    }
}
