//! What a standby lets a connection do, and the command with which `crema standby` controls it.
//!
//! ```text
//!   STANDBY GET             the entry of the table, or an empty string
//!   STANDBY SET old new     replaces it, unless another program was faster
//!   STANDBY WRITE number    makes this connection one of that writer
//!   STANDBY QUIESCE         the nodes that lack this table, or can still have a write or a waiter
//! ```

use crate::resp::client::{ClientState, Context, Multi, Plan};
use bytes::{Bytes, BytesMut};
use crema_core::command::{Args, Cmd, Format, Row, Script};
use crema_core::resp::encode;
use crema_shard::client::request::{Request, Shape};
use crema_shard::message::Call;
use crema_shard::message::shared::{Change, Edits, Name};
use crema_shard::message::standby::{LOADING, READ_ONLY, Stage, Standby};
use crema_shard::{NodeRequest, RoutingView};

const HAS_CHANGED: &str = "CHANGED another program has changed the standby";
const NOT_YET: &str = "TRYAGAIN this node does not know that writer yet";

pub(super) fn run(ctx: &Context<'_>, state: &mut ClientState, args: Args<'_>, out: &mut BytesMut) -> Option<Bytes> {
    let entry = ctx.view.shared.entries.get(&Name::Standby);
    let present = entry.map_or(&[][..], |entry| entry);
    match (&args.get(1).to_ascii_lowercase()[..], args.len()) {
        (b"get", 2) => encode::bulk(out, present),
        (b"set", 4) if present == args.get(3) => encode::simple(out, "OK"),
        (b"set", 4) if present != args.get(2) => encode::error(out, HAS_CHANGED.as_bytes()),
        (b"set", 4) if checked(args.get(3)).is_some() => {
            let next = checked(args.get(3));
            let [edits, read] = [next, entry.cloned()].map(|entry| Edits(vec![(Name::Standby, entry)]));
            return Some(Change { edits, read, count: None }.request());
        }
        (b"write", 3) => {
            state.standby_writer = String::from_utf8_lossy(args.get(2)).parse().ok();
            encode::simple(out, "OK");
        }
        _ => encode::err(out, b"syntax error"),
    }
    None
}

/// `None` unless it is STANDBY QUIESCE.
pub(crate) fn plan_call(ctx: &Context<'_>, state: &ClientState, row: &'static Row, args: Args<'_>) -> Option<Plan> {
    (args.len() == 2 && args.get(1).eq_ignore_ascii_case(b"quiesce")).then(|| {
        let call = NodeRequest::Call(Call::Quiesce { epoch: ctx.view.epoch }).encode();
        Plan::Send(Request::to_nodes(call).replying(row.name, state.proto, Shape::One(Format::Plain)))
    })
}

/// `None` for another text.
fn checked(entry: &[u8]) -> Option<Bytes> {
    Standby::parse(entry).map(|standby| standby.to_string().into())
}

/// The error for a command that may not run now.
#[cold]
pub(crate) fn refusal(view: &RoutingView, state: &ClientState, row: &Row) -> Option<&'static str> {
    let changes = |row: &Row| row.may_write() || matches!(row.cmd, Cmd::Scripts(Script::ScriptFlush));
    let reads = |row: &Row| row.cmd.is_data() || matches!(row.cmd, Cmd::Scripts(_) | Cmd::Watch | Cmd::WatchChanges);
    let has = |test: &dyn Fn(&Row) -> bool| {
        test(row) || matches!(row.cmd, Cmd::Exec) && state.multi.iter().flat_map(Multi::commands).any(test)
    };
    let standby = view.shared.last_standby();
    match (state.standby_writer, standby.map(|it| (it.stage, it.writer))) {
        (None, None | Some((Stage::Promoted, _))) => None,
        (None, _) if has(&changes) => Some(READ_ONLY),
        (None, Some((stage, _))) => (stage == Stage::Loads && has(&reads)).then_some(LOADING),
        (Some(_), _) if !has(&changes) => None,
        (Some(own), Some((stage, writer))) if own <= writer => {
            (own < writer || stage == Stage::Promoted).then_some(HAS_CHANGED)
        }
        (Some(_), _) => Some(NOT_YET),
    }
}
