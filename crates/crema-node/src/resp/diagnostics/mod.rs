//! Commands for operators: SLOWLOG, LATENCY, MONITOR, HOTKEYS and MEMORY DOCTOR. All concern this node and its clients.
//!
//! ```text
//!   connection --each command--> its Probe --only a few--> slow log, hot keys, monitors, log of changes
//! ```

pub(crate) mod changes;
mod doctor;
mod hot_keys;
mod latency;
pub(crate) mod monitor;
pub(crate) mod probe;
pub(crate) mod slow_log;

use crate::resp::command::{self, ADMIN, LOADING, NO_MULTI, NOSCRIPT, STALE, Spec, tip};
use crate::resp::encode;
use crate::resp::plan::{ClientState, Context};
use bytes::BytesMut;
use crema_core::command::Args;

/// Shared by all connections of a node.
#[derive(Debug, Default)]
pub(crate) struct Diagnostics {
    pub slow_log: slow_log::SlowLog,
    pub hot_keys: hot_keys::HotKeys,
    monitors: monitor::Monitors,
    changes: changes::Limits,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cmd {
    Hotkeys,
    LatencyDoctor,
    LatencyHistogram,
    LatencyHistory,
    LatencyLatest,
    LatencyReset,
    MemoryDoctor,
    Monitor,
    SlowlogGet,
    SlowlogLen,
    SlowlogReset,
}

const FLAGS: u16 = ADMIN | NOSCRIPT | LOADING | STALE;

const fn row(cmd: Cmd, name: &'static str, arity: i16, since: &'static str, summary: &'static str) -> Spec {
    let tips: &[&str] = match cmd {
        Cmd::SlowlogGet => &[tip::ALL_NODES, tip::VARYING],
        Cmd::SlowlogLen | Cmd::LatencyReset => &[tip::ALL_NODES, tip::SUM],
        Cmd::SlowlogReset => &[tip::ALL_NODES, tip::ALL_DONE],
        _ => &[tip::VARYING, tip::ALL_NODES, tip::NOT_COMBINED],
    };
    Spec::new(command::Cmd::Diagnostics(cmd), name, arity, FLAGS, since, summary).tips(tips)
}

pub(crate) const fn help(name: &'static str, since: &'static str) -> Spec {
    Spec::new(command::Cmd::Help, name, 2, LOADING | STALE, since, "Lists the subcommands")
}

pub(crate) const HOTKEYS: Spec =
    row(Cmd::Hotkeys, "hotkeys", -1, "7.4.0", "The keys that this node's clients use most");
pub(crate) const MEMORY_DOCTOR: Spec =
    row(Cmd::MemoryDoctor, "memory|doctor", 2, "4.0.0", "Problems with this node's memory, and what to do");
pub(crate) const MONITOR: Spec = Spec {
    flags: FLAGS | NO_MULTI,
    tips: &[],
    ..row(Cmd::Monitor, "monitor", 1, "1.0.0", "Shows the commands of this node's clients")
};
pub(crate) const LATENCY: Spec =
    Spec::new(command::Cmd::Container, "latency", -2, 0, "2.8.13", "Commands about delays").with(&[
        row(Cmd::LatencyDoctor, "latency|doctor", 2, "2.8.13", "The long delays of this node, and what to do"),
        help("latency|help", "2.8.13"),
        row(Cmd::LatencyHistogram, "latency|histogram", -2, "7.0.0", "The latencies of all or the given commands"),
        row(Cmd::LatencyHistory, "latency|history", 3, "2.8.13", "The long delays of the given kind"),
        row(Cmd::LatencyLatest, "latency|latest", 2, "2.8.13", "The last long delay of each kind"),
        row(Cmd::LatencyReset, "latency|reset", -2, "2.8.13", "Forgets the long delays of all or the given kinds"),
    ]);
pub(crate) const SLOWLOG: Spec =
    Spec::new(command::Cmd::Container, "slowlog", -2, 0, "2.2.12", "Commands about slow commands").with(&[
        row(Cmd::SlowlogGet, "slowlog|get", -2, "2.2.12", "The newest entries: 10, the given number, or all with -1"),
        help("slowlog|help", "6.2.0"),
        row(Cmd::SlowlogLen, "slowlog|len", 2, "2.2.12", "Number of entries"),
        row(Cmd::SlowlogReset, "slowlog|reset", 2, "2.2.12", "Removes all entries"),
    ]);

pub(crate) fn run(ctx: &Context<'_>, state: &mut ClientState, cmd: Cmd, args: Args<'_>, out: &mut BytesMut) {
    let (front, proto) = (ctx.front, state.proto);
    let slow_log = &front.diagnostics.slow_log;
    match cmd {
        Cmd::Hotkeys => front.diagnostics.hot_keys.reply(ctx.now.mono, proto, args, out),
        Cmd::LatencyDoctor => encode::verbatim(out, proto, doctor::latency(front, ctx.now.wall).as_bytes()),
        Cmd::LatencyHistogram => latency::histogram(&front.stats, proto, args, out),
        Cmd::LatencyHistory => latency::history(&front.telemetry, args.get(2), out),
        Cmd::LatencyLatest => latency::latest(&front.telemetry, out),
        Cmd::LatencyReset => latency::reset(&front.telemetry, args, out),
        Cmd::MemoryDoctor => encode::verbatim(out, proto, doctor::memory(front).as_bytes()),
        Cmd::Monitor => {
            state.monitors = true;
            encode::simple(out, "OK");
        }
        Cmd::SlowlogGet => slow_log.reply(args, out),
        Cmd::SlowlogLen => encode::int(out, slow_log.len() as i64),
        Cmd::SlowlogReset => {
            slow_log.clear();
            encode::simple(out, "OK");
        }
    }
}

/// The first `most` bytes, with the escapes of `redis-cli`.
fn printable(bytes: &[u8], most: usize) -> String {
    let mut text = String::new();
    for byte in bytes.iter().take(most) {
        match byte {
            b'\'' => text.push('\''),
            _ => text.extend(byte.escape_ascii().map(char::from)),
        }
    }
    text + &more(bytes.len().saturating_sub(most), "bytes")
}

/// Says what was left out, in the format of Redis. Empty if nothing was.
fn more(count: usize, of: &str) -> String {
    if count == 0 { String::new() } else { format!("... ({count} more {of})") }
}

/// `config|set` becomes `CONFIG SET`.
fn spelled(name: &str) -> String {
    name.replace('|', " ").to_ascii_uppercase()
}
