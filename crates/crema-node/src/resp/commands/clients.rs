//! CLIENT LIST, KILL, PAUSE, UNBLOCK and SETINFO, which concern connections. `agent.rs` does their part for other nodes.

use crate::resp::client::context::fail;
use crate::resp::client::{ClientState, Context, Plan};
use crate::resp::commands::client_filters::{Chosen, choose};
use crate::resp::shared::{ClientInfo, ListenerKind};
use bytes::{Bytes, BytesMut};
use crema_core::MonoTime;
use crema_core::command::{Args, Cmd, Format, List, Row, parse_i64, table};
use crema_core::resp::encode;
use crema_shard::client::request::{Request, Shape};
use crema_shard::message::Call;
use crema_shard::{NodeRequest, WaitSignal};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::time::Duration;

const MAX_NAME_BYTES: usize = 1024;

/// CLIENT LIST separates names by blanks, so names must not contain any.
pub(crate) fn check_name(name: &[u8], what: &str) -> Result<(), String> {
    if !name.iter().all(|b| (b'!'..=b'~').contains(b)) {
        return Err(format!("{what} cannot contain spaces, newlines or special characters."));
    }
    if name.len() > MAX_NAME_BYTES {
        return Err(format!("{what} cannot be longer than {MAX_NAME_BYTES} bytes"));
    }
    Ok(())
}

pub(crate) fn set_library(state: &ClientState, args: Args<'_>, out: &mut BytesMut) {
    let (option, value) = (args.get(2), args.get(3));
    let lib_name = option.eq_ignore_ascii_case(b"lib-name");
    if !lib_name && !option.eq_ignore_ascii_case(b"lib-ver") {
        let shown = &option[..option.len().min(128)];
        return encode::err(out, &[b"Unrecognized option '", shown, b"'"].concat());
    }
    match check_name(value, if lib_name { "lib-name" } else { "lib-ver" }) {
        Ok(()) => {
            state.info.set_library(lib_name, value);
            encode::simple(out, "OK");
        }
        Err(text) => encode::err(out, text.as_bytes()),
    }
}

/// CLIENT INFO.
pub(crate) fn own(ctx: &Context<'_>, state: &ClientState, out: &mut BytesMut) {
    encode::verbatim(out, state.proto, &own_line(ctx, state));
}

pub(crate) fn own_line(ctx: &Context<'_>, state: &ClientState) -> Vec<u8> {
    show(state);
    line(&state.info, ctx.now.mono)
}

/// The connection does this only at the end of a pipeline.
fn show(state: &ClientState) {
    state.show();
    state.show_command();
}

/// A line of CLIENT LIST. Libraries expect all fields of Redis. Those about its buffers and threads are 0.
pub(super) fn line(client: &ClientInfo, now: MonoTime) -> Vec<u8> {
    let show = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (lib_name, lib_ver) = client.library();
    let last = MonoTime(client.last_active.load(Relaxed));
    let [sub, psub, ssub] = [0, 1, 2].map(|kind| client.subscriptions[kind].load(Relaxed));
    let (queued, redirect) = (client.queued.load(Relaxed), client.redirect.load(Relaxed));
    let [watched, queued_bytes] = [&client.watched, &client.queued_bytes].map(|count| count.load(Relaxed));
    let (traffic, unread) = (&client.traffic, client.account.unread());
    let [reads, bytes_in, bytes_out, commands] =
        [&traffic.reads, &traffic.bytes_in, &traffic.bytes_out, &traffic.commands].map(|count| count.load(Relaxed));
    format!(
        "id={} addr={} laddr={} fd=-1 name={} age={} idle={} flags={} db={} sub={sub} psub={psub} ssub={ssub} \
         multi={queued} watch={watched} qbuf=0 qbuf-free=0 argv-mem=0 multi-mem={queued_bytes} rbs=0 rbp=0 obl=0 oll=0 \
         omem={unread} omem-shared=0 omem-unshared={unread} tot-mem={} events=r cmd={} user={} redir={redirect} resp={} \
         lib-name={} lib-ver={} io-thread=0 tot-net-in={bytes_in} tot-net-out={bytes_out} tot-cmds={commands} \
         read-events={reads} avg-pipeline-len-sum={commands} avg-pipeline-len-cnt={reads}\n",
        client.id,
        client.peer,
        client.local,
        show(&client.name()),
        now.since(client.since).as_secs(),
        now.since(last).as_secs(),
        client.flags(),
        client.db.load(Relaxed),
        client.account.bytes() + unread,
        table::rows().get(client.command.load(Relaxed)).map_or("NULL", |row| row.name),
        show(&client.user()),
        if client.resp3.load(Relaxed) { 3 } else { 2 },
        show(&lib_name),
        show(&lib_ver),
    )
    .into_bytes()
}

/// The plan of a command that has a [`call`].
pub(crate) fn plan_call(ctx: &Context<'_>, state: &ClientState, row: &'static Row, args: Args<'_>) -> Option<Plan> {
    let (request, format) = call(ctx, state, row, args)?;
    Some(Plan::Send(Request::to_nodes(request).replying(row.name, state.proto, Shape::One(format))))
}

/// The encoded request of a command of this module, if it concerns other nodes and has valid arguments.
pub(super) fn call(ctx: &Context<'_>, state: &ClientState, row: &Row, args: Args<'_>) -> Option<(Bytes, Format)> {
    let (caller, filters) = (state.info.id, List::Args(args, 2));
    let names_others = |kills| Some(choose(ctx.front, ctx.now.mono, caller, filters, kills).ok()?.names_others);
    let (call, format) = match row.cmd {
        _ if !ctx.reaches_others() => return None,
        // A cluster client asks each node.
        Cmd::ClientList if names_others(false)? || ctx.kind == ListenerKind::Proxy => {
            show(state);
            (Call::List { caller, filters }, Format::Verbatim)
        }
        Cmd::ClientPause if ctx.kind == ListenerKind::Proxy => {
            let (ms, only_writes) = paused(args).ok()?;
            (Call::Pause { ms, only_writes }, Format::Plain)
        }
        Cmd::ClientUnpause if ctx.kind == ListenerKind::Proxy => (Call::Unpause, Format::Plain),
        Cmd::ClientKill if names_others(true)? => (Call::Kill { caller, filters }, Format::Plain),
        Cmd::ClientUnblock => {
            let (client, with_error) = unblocked(args).ok().filter(|(id, _)| ctx.front.client(*id).is_none())?;
            (Call::Unblock { client, with_error }, Format::Plain)
        }
        _ => return None,
    };
    let request = NodeRequest::Call(call).encode();
    NodeRequest::decode(&request).is_ok().then_some((request, format))
}

/// CLIENT LIST for this node.
pub(crate) fn list(ctx: &Context<'_>, state: &ClientState, args: Args<'_>, out: &mut BytesMut) {
    show(state);
    match choose(ctx.front, ctx.now.mono, state.info.id, List::Args(args, 2), false) {
        Ok(Chosen { clients, .. }) => {
            let lines = clients.iter().flat_map(|client| line(client, ctx.now.mono));
            encode::verbatim(out, state.proto, &Vec::from_iter(lines));
        }
        Err(text) => encode::err(out, &text),
    }
}

/// The milliseconds of CLIENT PAUSE, and whether reads go on.
fn paused(args: Args<'_>) -> Result<(u64, bool), &'static str> {
    let only_writes = match (args.len(), args.get(3).to_ascii_lowercase().as_slice()) {
        (3, _) | (4, b"all") => false,
        (4, b"write") => true,
        (4, _) => return Err("CLIENT PAUSE mode must be WRITE or ALL"),
        _ => return Err("syntax error"),
    };
    let ms = parse_i64(args.get(2)).ok_or("timeout is not an integer or out of range")?;
    Ok((u64::try_from(ms).map_err(|_| "timeout is negative")?, only_writes))
}

/// CLIENT PAUSE for this node.
pub(crate) fn pause(ctx: &Context<'_>, args: Args<'_>, out: &mut BytesMut) {
    match paused(args) {
        Ok((ms, only_writes)) => {
            ctx.front.pause.begin(ctx.now.mono.after(Duration::from_millis(ms)), only_writes);
            encode::simple(out, "OK");
        }
        Err(text) => encode::err(out, text.as_bytes()),
    }
}

/// The client of CLIENT UNBLOCK, and whether it gets an error.
fn unblocked(args: Args<'_>) -> Result<(u64, bool), &'static str> {
    let with_error = match (args.len(), args.get(3).to_ascii_lowercase().as_slice()) {
        (3, _) | (4, b"timeout") => false,
        (4, b"error") => true,
        (4, _) => return Err("CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
        _ => return Err("syntax error"),
    };
    Ok((parse_i64(args.get(2)).ok_or("value is not an integer or out of range")? as u64, with_error))
}

/// CLIENT UNBLOCK for this node.
pub(crate) fn unblock(ctx: &Context<'_>, state: &mut ClientState, args: Args<'_>, out: &mut BytesMut) {
    match unblocked(args) {
        Ok((id, with_error)) => {
            let client = ctx.front.client(id).filter(|client| end_wait(client, with_error));
            client.iter().for_each(|client| state.unblocked = Arc::downgrade(client));
            encode::int(out, client.is_some().into());
        }
        Err(text) => encode::err(out, text.as_bytes()),
    }
}

/// Returns whether the client was waiting. If the shard has served it in the meantime, it gets that reply.
pub(super) fn end_wait(client: &ClientInfo, with_error: bool) -> bool {
    let Some(wait) = client.set_wait(None) else { return false };
    client.is_unblocking.store(true, Relaxed);
    wait.signal(if with_error { WaitSignal::Interrupt } else { WaitSignal::TimeOut });
    true
}

/// Whether the client's last CLIENT UNBLOCK has not taken effect yet. INFO must show that effect.
pub(crate) fn is_unblocking(state: &ClientState) -> bool {
    state.unblocked.upgrade().is_some_and(|client| client.is_unblocking.load(Acquire))
}

/// CLIENT KILL for this node.
pub(crate) fn kill(ctx: &Context<'_>, state: &ClientState, args: Args<'_>, out: &mut BytesMut) -> Plan {
    let by_address = args.len() == 3;
    let chosen = match by_address {
        true => Ok(ctx.front.clients().into_iter().filter(|c| c.peer.to_string().as_bytes() == args.get(2)).collect()),
        false => choose(ctx.front, ctx.now.mono, state.info.id, List::Args(args, 2), true).map(|chosen| chosen.clients),
    };
    let chosen = match chosen {
        Ok(chosen) => chosen,
        Err(text) => return fail(&text, out),
    };
    if by_address && chosen.is_empty() {
        return fail(b"No such client", out);
    }
    match by_address {
        true => encode::simple(out, "OK"),
        false => encode::int(out, chosen.len() as i64),
    }
    let (own, others): (Vec<_>, Vec<_>) = chosen.into_iter().partition(|client| client.id == state.info.id);
    others.iter().for_each(|client| client.disconnect());
    if own.is_empty() { Plan::Replied } else { Plan::Close }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::resp::testing::Planner;

    #[test]
    fn names_have_no_blanks() {
        let mut p = Planner::proxy();
        let refused = "-ERR Client names cannot contain spaces, newlines or special characters.\r\n";
        assert_eq!(p.words(&[b"client", b"setname", b"a b"]), refused);
        assert_eq!(p.words(&[b"client", b"setname", b"a\nb"]), refused);
        assert_eq!(p.local("client setname ok"), "+OK\r\n");
        assert_eq!(p.words(&[b"client", b"setname", b""]), "+OK\r\n");
        assert_eq!(p.local("client getname"), "$-1\r\n");
        assert_eq!(p.local("client setinfo LIB-NAME redis-py"), "+OK\r\n");
        assert_eq!(p.local("client setinfo lib-ver 1.2"), "+OK\r\n");
        assert_eq!(p.local("client setinfo foo 1"), "-ERR Unrecognized option 'foo'\r\n");
        let line = p.local("client info");
        assert!(line.contains(" lib-name=redis-py lib-ver=1.2 "), "{line}");
        assert!(line.contains("id=1 ") && line.contains("addr=192.0.2.1:5000 laddr=192.0.2.9:6379 "));
        assert_eq!(
            p.local("client maint_notifications on"),
            "-ERR unknown subcommand 'maint_notifications'. Try CLIENT HELP.\r\n"
        );
    }

    #[test]
    fn a_pause_holds_all_commands_or_only_writes() {
        let mut p = Planner::proxy();
        for (line, reply) in [
            ("client pause x", "-ERR timeout is not an integer or out of range\r\n"),
            ("client pause 10 foo", "-ERR CLIENT PAUSE mode must be WRITE or ALL\r\n"),
            ("client pause 1000 write", "+OK\r\n"),
            ("ping", "+PONG\r\n"),
        ] {
            assert_eq!(p.local(line), reply, "{line}");
        }
        assert!(matches!(p.plan("set a 1").0, Plan::Paused));
        assert_eq!(p.local("client pause 1000"), "+OK\r\n");
        assert_eq!(p.local("client pause 1 write"), "+OK\r\n");
        assert!(matches!(p.plan("ping").0, Plan::Paused));
        assert_eq!(p.local("client unpause"), "+OK\r\n");
        assert_eq!(p.sent("set a 1"), [(2, true, 1)]);
    }

    #[test]
    fn a_pause_holds_a_transaction_whose_writes_were_queued_before() {
        for (line, is_held) in [("set a 1", true), ("get a", false)] {
            let mut p = Planner::proxy();
            p.local("multi");
            p.local(line);
            p.front.pause.begin(MonoTime(u64::MAX), true);
            assert_eq!(matches!(p.plan("exec").0, Plan::Paused), is_held, "{line}");
        }
    }
}
