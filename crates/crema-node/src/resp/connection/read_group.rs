//! Answers reads of one key that follow each other as one group, under the leases of their shards.
//!
//! A read mostly waits for memory, so the records of a group are loaded together, and one clock confirms all leases.
//! [`plan::only_reads`] decides which commands may be in a group. All others are left to [`plan::plan`].
//!
//! The fast reads at the end of a pipeline wait briefly for its writes. In their run, each replica would execute them.

use super::input::Input;
use super::probe::Probe;
use super::traffic::ClientKind;
use crate::resp::client::{ClientState, Context};
use crate::resp::leased::Writer;
use crate::resp::plan;
use crate::resp::shared::stats::{Counts, Tally};
use bytes::BytesMut;
use crema_core::command::{Args, BLOCKING, FAST, Parsed, READONLY, Row, prepare_row, table};
use crema_core::store::TOUCHED_AT_ONCE;
use crema_core::version::RUN_VERSION;
use crema_core::{KeyRef, Op, Published};
use crema_shard::client::request::LeasedRead;
use smallvec::SmallVec;
use std::ops::Range;
use std::sync::atomic::Ordering;

/// Of the lengths in a command of a group. So no such command is too large.
const MAX_DIGITS: usize = 3;
/// Of all commands in a group.
const MAX_ARGUMENTS: usize = 6 * TOUCHED_AT_ONCE;

type Few<T> = SmallVec<[T; TOUCHED_AT_ONCE]>;

/// What has become of the reads at the front of the input.
#[derive(Default)]
pub(super) struct Grouped {
    /// It has looked at so many.
    pub(super) examined: u64,
    /// So many of them are answered, and have left the input.
    pub(super) answered: u64,
    /// They should be planned after the open writes have their results.
    pub(super) wait: bool,
}

/// The parts of a connection that a group needs.
pub(super) struct ReadGroup<'c> {
    pub(super) context: Context<'c>,
    pub(super) state: &'c mut ClientState,
    pub(super) input: &'c mut Input,
    pub(super) probe: &'c mut Probe,
    pub(super) tally: &'c mut Tally,
}

/// The input must begin with a whole command.
#[inline]
pub(super) fn begins_with_read(input: &Input) -> bool {
    row_of_read(input.args().get(0)).is_some()
}

#[inline]
fn row_of_read(name: &[u8]) -> Option<&'static Row> {
    table::command(name).filter(|row| row.has(READONLY) && !row.has(BLOCKING) && row.only_key().is_some())
}

impl ReadGroup<'_> {
    /// Behind open writes. They wait if nothing follows them, and if this node has the leases.
    pub(super) fn wait(self) -> Grouped {
        let (mut commands, mut reads) = (Commands::default(), Reads::default());
        commands.find(self.input.bytes());
        let wait = commands.ends.last() == Some(&self.input.bytes().len())
            && commands.rows.iter().all(|row| row.has(FAST))
            && self.context.view.cluster_version >= RUN_VERSION
            && {
                commands.parse(self.input.bytes(), &self.context, self.state, &mut reads);
                reads.ops.len() == commands.rows.len()
            };
        Grouped { examined: commands.rows.len() as u64, answered: 0, wait }
    }

    /// Answers them into the output, until it has so many bytes. Without an output, it only loads their records.
    pub(super) fn answer(self, output: Option<(&mut BytesMut, usize)>) -> Grouped {
        let ReadGroup { context, state, input, probe, tally } = self;
        let (mut commands, mut reads) = (Commands::default(), Reads::default());
        commands.find(input.bytes());
        commands.parse(input.bytes(), &context, state, &mut reads);
        let Reads { ops, keys } = &reads;
        if keys.len() > 1 {
            Published::touch(keys.iter().copied());
        }
        // What keeps the first one out of a group probably holds for the next ones, too.
        let examined = if ops.is_empty() { commands.rows.len() } else { ops.len() } as u64;
        let Some((out, most)) = output.filter(|_| !ops.is_empty()) else {
            return Grouped { examined, ..Grouped::default() };
        };
        let mut writer = Writer::new(out, &commands.rows, state.proto).until(most);
        let answered = writer.read(&context, ops);
        let Some(last) = answered.checked_sub(1) else { return Grouped { examined, ..Grouped::default() } };
        let (front, now) = (context.front, context.now.mono);
        let routing = ClientKind::of(context.kind, context.rule(), state, context.view);
        let mut counts = Counts::default();
        for (position, &(_, key)) in keys[..answered].iter().enumerate() {
            probe.read(front, now, key);
            probe.traffic.count(routing, commands.ends[position] < input.bytes().len(), || Some(key.slot));
            counts += Counts { calls: 1, ..writer.counts_of(position) };
            let row = commands.rows[position];
            if position == last || !std::ptr::eq(row, commands.rows[position + 1]) {
                tally.replied(row.name, &front.stats, now, std::mem::take(&mut counts));
            }
        }
        drop(reads);
        input.finish_all(commands.ends[last]);
        state.command = commands.rows[last].name;
        state.locality.count_local(answered as u64);
        state.info.is_paused.store(false, Ordering::Relaxed);
        Grouped { examined, answered: answered as u64, wait: false }
    }
}

/// The first of the [`Commands`], as far as they only read, and this node has leases for them.
#[derive(Default)]
struct Reads<'a> {
    ops: Few<Op<'a>>,
    /// The replica and the key of each.
    keys: Few<(&'a Published, KeyRef<'a>)>,
}

/// The short reads with which an input begins.
#[derive(Default)]
struct Commands {
    rows: Few<&'static Row>,
    /// Of each command in the input.
    ends: Few<usize>,
    /// The positions of each command's arguments in `ranges`.
    arguments: Few<Range<usize>>,
    ranges: SmallVec<[(u32, u32); MAX_ARGUMENTS]>,
}

impl Commands {
    #[inline]
    fn find(&mut self, input: &[u8]) {
        let (mut at, mut known) = (0, None::<(&[u8], &Row)>);
        while self.rows.len() < TOUCHED_AT_ONCE {
            let first = self.ranges.len();
            let Some(end) = split(input, at, &mut self.ranges) else { return };
            let name = &input[self.ranges[first].0 as usize..self.ranges[first].1 as usize];
            let same = known.filter(|(last, _)| *last == name).map(|(_, row)| row);
            let Some(row) = same.or_else(|| row_of_read(name)) else { return };
            (at, known) = (end, Some((name, row)));
            self.rows.push(row);
            self.ends.push(end);
            self.arguments.push(first..self.ranges.len());
        }
    }

    #[inline]
    fn parse<'a>(&'a self, input: &'a [u8], context: &Context<'a>, state: &mut ClientState, reads: &mut Reads<'a>) {
        if !Probe::needs_only_keys(context.front) {
            return;
        }
        for (row, arguments) in self.rows.iter().zip(&self.arguments) {
            let args = Args::new(input, &self.ranges[arguments.clone()]);
            let Ok(command) = prepare_row(row, args, state.caller(context)) else { return };
            if !plan::only_reads(context, state, &command) {
                return;
            }
            let (Ok(Parsed::One(op)), Some(key)) = (command.parse(), command.footprint().only_key()) else { return };
            let Some(replica) = LeasedRead::replica(context.view, &op) else { return };
            // A condition belongs into a transaction.
            if !replica.cell().is_open() || matches!(op, Op::Require(_)) {
                return;
            }
            reads.ops.push(op);
            reads.keys.push((replica, key));
        }
    }
}

/// Adds the ranges of the arguments of the command at `at`, and returns its end. It accepts only commands that the decoder
/// reads alike.
#[inline]
fn split(input: &[u8], at: usize, ranges: &mut SmallVec<[(u32, u32); MAX_ARGUMENTS]>) -> Option<usize> {
    let (count, mut at) = number_after(b'*', input, at)?;
    if ranges.len() + count > MAX_ARGUMENTS {
        return None;
    }
    for _ in 0..count {
        let (len, start) = number_after(b'$', input, at)?;
        at = start + len + 2;
        if input.get(start + len..at)? != b"\r\n" {
            return None;
        }
        ranges.push((start as u32, (start + len) as u32));
    }
    Some(at)
}

/// A line with a sign and a positive number. Also returns where the next line begins.
#[inline(always)]
fn number_after(sign: u8, input: &[u8], at: usize) -> Option<(usize, usize)> {
    let &[found, first @ b'1'..=b'9', ref rest @ ..] = input.get(at..)? else { return None };
    let mut number = usize::from(first - b'0');
    for (digits, pair) in (1..=MAX_DIGITS).zip(rest.windows(2)) {
        match *pair {
            [b'\r', b'\n'] if found == sign => return Some((number, at + digits + 3)),
            [digit @ b'0'..=b'9', _] => number = 10 * number + usize::from(digit - b'0'),
            _ => break,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(input: &[u8]) -> Vec<(&'static str, usize)> {
        let mut commands = Commands::default();
        commands.find(input);
        commands.rows.iter().map(|row| row.name).zip(commands.ends).collect()
    }

    #[test]
    fn only_whole_and_well_formed_reads_of_one_key_are_taken() {
        let get = b"*2\r\n$3\r\nget\r\n$10\r\n0123456789\r\n";
        (0..get.len()).for_each(|end| assert_eq!(found(&get[..end]), [], "{end}"));
        let long = format!("1000\r\n{}\r\n", "k".repeat(1000));
        for rest in ["01\r\nk\r\n", "+1\r\nk\r\n", "1\rxk\r\n", "1\r\nkey\r\n", &long, "\r\n\r\n", "0\r\n\r\n"] {
            assert_eq!(found(format!("*2\r\n$3\r\nGET\r\n${rest}").as_bytes()), [], "{rest:?}");
        }
        let others = b"*3\r\n$4\r\nHGET\r\n$1\r\nh\r\n$1\r\nf\r\n*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n";
        assert_eq!(found(&[get, &others[..], get].concat()), [("get", 30), ("hget", 58)]);
    }
}
