//! Sends EVAL, FCALL, SCRIPT and FUNCTION to their shards. Each leader executes them in `crate::script`. See
//! `docs/design/scripts.md`.

use crate::resp::client::{ClientState, Context, SentScripts};
use crate::resp::shared::scripts::parse_sha;
use crema_core::command::{self, Command, Format, Parsed, Script as Cmd};
use crema_core::version::FUNCTION_STATS_VERSION;
use crema_shard::NodeRequest;
use crema_shard::client::request::{Planned, Request, Shape};

/// Plans a command of this module.
pub(crate) fn plan(
    ctx: &Context<'_>,
    state: &mut ClientState,
    cmd: Cmd,
    command: &Command<'_>,
    parsed: Parsed<'_>,
) -> Result<Planned, String> {
    match (cmd, &parsed) {
        (Cmd::Kill, _) => {
            let request = Request::to_nodes(NodeRequest::KillScripts.encode());
            return Ok(request.replying(command.row.name, state.proto, Shape::One(Format::Killed)));
        }
        (Cmd::FunctionStats, _) if command.caller.version >= FUNCTION_STATS_VERSION => {
            return ctx.routing().function_stats(command);
        }
        (Cmd::ScriptExists, _) => {
            // A shard may have lost a script that this node knows.
            state.sent_scripts = SentScripts::default();
            // No script has the SHA-1 0.
            let shas = command.args.from(2).map(|text| parse_sha(text).unwrap_or_default());
            let scripts: Vec<_> = shas.map(|sha| (sha, ctx.front.evaluated.has_valid(&sha))).collect();
            return ctx.routing().script_exists(command, &scripts);
        }
        (Cmd::ScriptFlush, _) => state.sent_scripts.forget_all(ctx, command, &mut state.new_settings),
        (_, Parsed::One(op)) => {
            let place = ctx.routing().place_of(command, op);
            if let Some(args) = state.sent_scripts.add_source(ctx, (command, place), &mut state.new_settings)
                && let Ok(with_source) = command::prepare(args.args(), command.caller)
            {
                let with_source = with_source.of_user(state.login.user.for_scripts());
                return ctx.routing().plan(command, Parsed::One(with_source.for_leader(op.slot())));
            }
        }
        _ => {}
    }
    ctx.routing().plan(command, parsed)
}
