//! Commands for operators: SLOWLOG, LATENCY, MONITOR, HOTKEYS and MEMORY. All concern this node and its clients.

mod doctor;
mod latency;
mod memory;

use crate::resp::client::{ClientState, Context};
use bytes::BytesMut;
use crema_core::command::{Args, Diagnostics as Cmd};
use crema_core::resp::encode;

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
        Cmd::MemoryStats => memory::stats(ctx, proto, out),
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
