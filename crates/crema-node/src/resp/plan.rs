//! Decides about each command: answer it here, send it to shards, redirect the client, or hold it.
//!
//! ```text
//!   Args + ClientState + Context (view, clock) --plan()--> Replied  the reply is written
//!                                                          Send     a request, and its pending reply
//!                                                          Join     a part of a run
//!                                                          Hold     no decision yet: plan it again soon
//!                                                          Close, Drop
//! ```
//!
//! Pure: no socket and no waiting, and the clock is an argument.
//!
//! **Reads** are answered here if this node's replicas of their shards hold leases. If a read of one key must follow an
//! earlier request of the connection, it stays in that run, or becomes a request that the connection can delay.
//!
//! **Listeners.** The proxying listener sends each command to all its shards. On the cluster listener, the keys of a
//! command must share a slot, and the client gets `MOVED` if another node leads it. Without a known leader, the command
//! is held and then proxied.

use crate::resp::client::Replies;
use crate::resp::client::context::{Route, elsewhere, fail, refuse, route, send, waits_for_version};
pub use crate::resp::client::{ClientState, Context, Joins, Multi, Plan};
use crate::resp::commands::login::LoginDelayed;
use crate::resp::commands::transaction::{self, dirty, exec, queue};
use crate::resp::commands::{acl, backup, changes, clients, copies, local, pubsub, scripts, standby, tracking, watch};
use crate::resp::leased::Writer;
use crate::resp::outage;
use crate::resp::shared::{ListenerKind, mode};
use crate::users::Denial;
use bytes::BytesMut;
use crema_core::command::{
    ADMIN, Acl, Args, BLOCKING, Cmd, Command, Format, NO_AUTH, OwnedArgs, Parsed, Rejected, Row, UNQUEUED, prepare,
    table,
};
use crema_core::resp::{encode, format};
use crema_core::{KeyRef, Op, Published, Reply, Run, Slot};
use crema_shard::client::request::{LARGE_VALUE, LOADING, LeasedRead, Request, Rule, Shape};
use crema_shard::view::Outage;
use std::sync::atomic::Ordering;

const NEW_OWNER: &str = "CLUSTERDOWN a further node has got slots. Load the slots again, and repeat the command";

const RESTORING: &str = "LOADING the cluster restores a backup, see `crema status`; the command was not executed";

/// Appends a reply that is already known to `out`. Also returns the command, unless it is malformed, or lacks a login or a right.
pub(crate) fn plan<'a>(
    ctx: &Context<'_>,
    state: &mut ClientState,
    args: Args<'a>,
    out: &mut BytesMut,
) -> (Plan, Option<Command<'a>>) {
    let command = prepare(args, state.caller(ctx));
    state.command =
        command.as_ref().map_or_else(|rejected| rejected.row, |command| Some(command.row)).map_or("", |row| row.name);
    let (plan, accepted) = match command {
        Err(Rejected { text, .. }) => {
            state.read.rejected = 1;
            (reject(state, args, &text, out), None)
        }
        Ok(command) => match obstacle(ctx, state, &command) {
            Some(Obstacle::NoLogin) => {
                encode::error(out, b"NOAUTH Authentication required.");
                (Plan::Replied, None)
            }
            Some(Obstacle::NoRight(denial)) => {
                acl::refuse(ctx, state, &command, denial, out);
                state.read.rejected = 1;
                spoil_transaction(state, command.row);
                (Plan::Replied, None)
            }
            obstacle => (decide(ctx, state, &command, obstacle, out), Some(command)),
        },
    };
    if !matches!(plan, Plan::Hold | Plan::Barrier | Plan::Paused) {
        if state.command == "multi" && state.multi.is_none() {
            transaction::begin_spoiled(state);
        }
        state.command_ended();
    }
    (plan, accepted)
}

/// Why a command cannot simply run now.
enum Obstacle<'a> {
    NoLogin,
    NoRight(Denial<'a>),
    Paused,
    /// In RESP2, a subscriber may send only a few commands.
    Listens,
    Restoring,
    /// With its error.
    Standby(&'static str),
    /// It waits for its EXEC.
    InTransaction,
    /// The node does not know the cluster's version yet.
    Joining,
    /// The node may have missed a change of the users.
    Behind,
}

/// Each command passes this function, also in a group of reads.
#[inline]
fn obstacle<'a>(ctx: &Context<'_>, state: &ClientState, command: &Command<'a>) -> Option<Obstacle<'a>> {
    let (row, user, front) = (command.row, &state.login.user, ctx.front);
    // Without users, it may have missed the first password.
    let may_lack_users = || {
        front.users.accounts().is_protected()
            || front.live.is_standby()
            || ctx.now.mono.since(front.started) < front.deadline
    };
    let is_for_subscriber = || matches!(row.cmd, Cmd::Subscribe(_) | Cmd::Unsubscribe(_) | Cmd::Quit | Cmd::Reset);
    Some(if !state.authenticated && !row.has(NO_AUTH) {
        Obstacle::NoLogin
    } else if let Some(Err(denial)) = user.is_restricted().then(|| user.check(&in_its_database(state, command))) {
        Obstacle::NoRight(denial)
    } else if front.pause.holds(ctx.now.mono, row, state.multi.iter().flat_map(Multi::commands)) {
        Obstacle::Paused
    } else if state.only_listens() && !is_for_subscriber() {
        Obstacle::Listens
    } else if front.backups.restore.is_closed() && !state.info.is_program && waits_for_restore(row) {
        Obstacle::Restoring
    } else if (front.live.is_standby() || state.standby_writer.is_some())
        && let Some(error) = standby::refusal(ctx.view, state, row)
    {
        Obstacle::Standby(error)
    } else if state.multi.is_some() && !row.has(UNQUEUED) {
        Obstacle::InTransaction
    } else if waits_for_version(ctx, row) && !matches!(row.cmd, Cmd::Watch) {
        Obstacle::Joining
    } else if ctx.view.is_behind && !ctx.view.shards.is_empty() && needs_present_table(row) && may_lack_users() {
        Obstacle::Behind
    } else {
        return None;
    })
}

/// A transaction may have queued a SELECT.
fn in_its_database<'a>(state: &ClientState, command: &Command<'a>) -> Command<'a> {
    let mut command = *command;
    state.multi.iter().for_each(|multi| command.caller.db = multi.queue.db());
    command
}

/// Whether a read of one key needs nothing but its reply. The caller checks the order of the connection's requests.
#[inline]
pub(crate) fn only_reads(ctx: &Context<'_>, state: &ClientState, command: &Command<'_>) -> bool {
    let leads = |key: KeyRef<'_>| ctx.view.shard_of(key.slot).and_then(|shard| ctx.view.shard(shard)?.leader);
    obstacle(ctx, state, command).is_none()
        && (ctx.kind != ListenerKind::Cluster || command.footprint().only_key().and_then(leads) == Some(ctx.view.this))
        && state.tracking.is_none()
        && state.replies == Replies::On
}

fn decide(
    ctx: &Context<'_>,
    state: &mut ClientState,
    command: &Command<'_>,
    obstacle: Option<Obstacle<'_>>,
    out: &mut BytesMut,
) -> Plan {
    let Command { row, args, .. } = *command;
    state.will_read.clear();
    state.info.is_paused.store(matches!(obstacle, Some(Obstacle::Paused)), Ordering::Relaxed);
    match obstacle {
        // `plan` has answered the first two.
        Some(Obstacle::NoLogin | Obstacle::NoRight(_)) => return Plan::Drop,
        Some(Obstacle::Paused) => return Plan::Paused,
        Some(Obstacle::Listens) if matches!(row.cmd, Cmd::Ping) => {
            pubsub::ping(args, out);
            return Plan::Replied;
        }
        Some(Obstacle::Listens) => return fail(pubsub::not_while_listening(row).as_bytes(), out),
        Some(Obstacle::Restoring | Obstacle::Behind) if ctx.patient => return Plan::Hold,
        Some(Obstacle::Restoring) => {
            spoil_transaction(state, row);
            return refuse(RESTORING, out);
        }
        // A large increment is soon over.
        Some(Obstacle::Standby(error)) if ctx.patient && error == crema_shard::message::standby::LOADING => {
            return Plan::Hold;
        }
        Some(Obstacle::Standby(error)) => {
            spoil_transaction(state, row);
            return refuse(error, out);
        }
        Some(Obstacle::InTransaction) => return queue(ctx, state, command, out),
        Some(Obstacle::Joining) => return elsewhere(route(ctx, Slot(0)), Slot(0), out),
        Some(Obstacle::Behind) if !ctx.front.users.accounts().is_protected() && !ctx.front.live.is_standby() => {
            return Plan::Hold;
        }
        Some(Obstacle::Behind) => return reject(state, args, LOADING.as_bytes(), out),
        None => {}
    }
    if let Some(plan) = during_outage(ctx, row, out) {
        return plan;
    }
    state.reads_keys(command);
    match row.cmd {
        Cmd::Multi => transaction::begin(state, out),
        Cmd::Watch => watch::plan(ctx, state, command, out),
        Cmd::Discard => {
            match state.multi.take() {
                Some(_) => encode::simple(out, "OK"),
                None => encode::err(out, b"DISCARD without MULTI"),
            }
            Plan::Replied
        }
        Cmd::Exec => exec(ctx, state, out),
        Cmd::Quit => {
            encode::simple(out, "OK");
            Plan::Close
        }
        Cmd::Typed(_) | Cmd::Logged(_) | Cmd::Scripts(_) => for_shards(ctx, state, command, out),
        _ if concerns_node(row) && ctx.sequencer.open() > 0 && ctx.rule() == Rule::Strict => Plan::Barrier,
        _ if row.version > 1 && command.parse().inspect_err(|text| encode::err(out, text.as_bytes())).is_err() => {
            Plan::Replied
        }
        Cmd::Publish(_) => {
            join_message(ctx, state, command).unwrap_or_else(|| pubsub::plan(ctx, state, row, args, out))
        }
        Cmd::Subscribe(_)
        | Cmd::Unsubscribe(_)
        | Cmd::PubsubNames(_)
        | Cmd::PubsubCount(_)
        | Cmd::PubsubCountPatterns => pubsub::plan(ctx, state, row, args, out),
        Cmd::Wait | Cmd::Waitaof => {
            copies::plan(ctx, state, row, args, out).unwrap_or_else(|| for_node(ctx, state, row, args, out))
        }
        Cmd::ClientTracking => tracking::plan(ctx, state, args, out),
        Cmd::Info if ctx.patient && clients::is_unblocking(state) => Plan::Hold,
        Cmd::Standby => {
            standby::plan_call(ctx, state, row, args).unwrap_or_else(|| for_node(ctx, state, row, args, out))
        }
        Cmd::Save => backup::save_and_wait(ctx, state, out),
        Cmd::Sync => backup::sync(state, args, out),
        Cmd::Psync => backup::psync(ctx, state, args, out),
        Cmd::WatchChanges => changes::watch(state, args, out),
        Cmd::ClientKill => {
            clients::plan_call(ctx, state, row, args).unwrap_or_else(|| clients::kill(ctx, state, args, out))
        }
        Cmd::ClientList | Cmd::ClientUnblock | Cmd::ClientPause | Cmd::ClientUnpause => {
            clients::plan_call(ctx, state, row, args).unwrap_or_else(|| for_node(ctx, state, row, args, out))
        }
        Cmd::SentinelAddress | Cmd::SentinelMaster | Cmd::SentinelMasters
            if mode::mistakes_for_sentinel(ctx.kind, &state.info) =>
        {
            fail(b"unknown command 'sentinel', with args beginning with: ", out)
        }
        Cmd::Reset if state.subscribed != [0; 2] || state.tracking.is_some() => {
            local::reset(ctx, state);
            pubsub::reset(state)
        }
        _ => for_node(ctx, state, row, args, out),
    }
}

fn for_node(ctx: &Context<'_>, state: &mut ClientState, row: &'static Row, args: Args<'_>, out: &mut BytesMut) -> Plan {
    match local::run(ctx, state, row, args, out) {
        Ok(None) => Plan::Replied,
        Ok(Some(change)) => {
            Plan::Send(Request::change(change).replying(row.name, state.proto, Shape::One(Format::Plain)))
        }
        Err(LoginDelayed) => Plan::Paused,
    }
}

/// Whether a cluster client may leave out a node that has a part of the keys. It learns that once.
fn misses_owner(ctx: &Context<'_>, state: &mut ClientState, Command { row, args, .. }: &Command<'_>) -> bool {
    // A scan that has begun cannot take a further node.
    let begins =
        matches!(row.name, "keys" | "dbsize" | "flushdb" | "flushall") || row.name == "scan" && args.get(1) == b"0";
    begins && ctx.front.new_owners.refuses(state.info.peer.ip(), &mut state.known_owners, ctx.now.mono)
}

/// Whether the command shows or changes more than its connection.
fn concerns_node(row: &Row) -> bool {
    row.has(ADMIN) || matches!(row.cmd, Cmd::Time | Cmd::Info | Cmd::Lastsave)
}

/// A node that has missed a change must not let these commands pass with the old rights, or show the old settings.
fn needs_present_table(row: &Row) -> bool {
    row.cmd.is_data()
        || matches!(
            row.cmd,
            Cmd::Scripts(_)
                | Cmd::Exec
                | Cmd::WatchChanges
                | Cmd::Publish(_)
                | Cmd::Acl(Acl::Setuser | Acl::Deluser | Acl::Unset)
                | Cmd::Standby
                | Cmd::Psync
                | Cmd::ConfigGet
                | Cmd::ConfigSet
                | Cmd::ConfigUnset
        )
}

/// Load balancers send PING.
fn waits_for_restore(row: &Row) -> bool {
    row.cmd.is_data() || matches!(row.cmd, Cmd::Scripts(_) | Cmd::Exec | Cmd::Watch | Cmd::WatchChanges | Cmd::Ping)
}

/// The commands by which clients choose a node fail while this one cannot serve.
fn during_outage(ctx: &Context<'_>, row: &Row, out: &mut BytesMut) -> Option<Plan> {
    let is_for_sentinel =
        matches!(row.cmd, Cmd::SentinelAddress | Cmd::SentinelMaster | Cmd::SentinelMasters | Cmd::SentinelSentinels);
    if !is_for_sentinel && !matches!(row.cmd, Cmd::Ping) {
        return None;
    }
    Some(match ctx.view.outage()? {
        // Programs often start together with their node, and first send PING.
        Outage::Joining if ctx.patient && ctx.now.mono.since(ctx.front.started) < ctx.front.deadline => Plan::Hold,
        // After an error, some libraries do not ask the next sentinel. Others ask it without a pause.
        Outage::NoMajority if is_for_sentinel && ctx.patient => Plan::Hold,
        Outage::NoMajority if is_for_sentinel => Plan::Drop,
        outage => refuse(outage::error(outage), out),
    })
}

fn reject(state: &mut ClientState, args: Args<'_>, text: &[u8], out: &mut BytesMut) -> Plan {
    // A web page can make a browser send commands here. The `Host:` line catches the other HTTP methods.
    if args.get(0).eq_ignore_ascii_case(b"post") || args.get(0).eq_ignore_ascii_case(b"host:") {
        return Plan::Drop;
    }
    let exec = table::command(args.get(0)).is_some_and(|row| matches!(row.cmd, Cmd::Exec));
    if exec && state.multi.take().is_some() {
        encode::aborted(out, text);
        return Plan::Replied;
    }
    dirty(state);
    fail(text, out)
}

/// For a refused command. EXEC ends its transaction.
fn spoil_transaction(state: &mut ClientState, row: &Row) {
    state.multi.take_if(|_| matches!(row.cmd, Cmd::Exec));
    dirty(state);
}

/// For a command of which nothing was kept.
pub(crate) fn refuse_too_large(state: &mut ClientState, error: &str, out: &mut BytesMut) {
    dirty(state);
    encode::error(out, error.as_bytes());
}

/// Answers a read from the table that this node's replica publishes, now or after the earlier results. `None` if the
/// driver must answer. That includes large replies without memory, for which the gateway waits.
fn read_here(
    ctx: &Context<'_>,
    state: &mut ClientState,
    row: &'static Row,
    op: &Op<'_>,
    out: &mut BytesMut,
) -> Option<Plan> {
    // The host must know of a tracked read first. Only the shard can let XREAD wait.
    if !state.will_read.is_empty() || row.has(BLOCKING) && op.blocking_request().is_some() {
        return None;
    }
    let (published, shard) = (LeasedRead::replica(ctx.view, op)?, op.slot().and_then(|slot| ctx.view.shard_of(slot)));
    // Without a lease, this counts the demand for one.
    let is_open = published.begin(op).is_some();
    if !published.is_exact_for(op) && row.format != Format::Seconds {
        return None;
    }
    let (has_lease, may_read) = (published.has_lease(), ctx.may_read(shard));
    // A barrier would also hold back the messages of a subscriber.
    let may_wait = has_lease && state.locality.is_high() && state.subscribed == [0; 2];
    if !may_read && may_wait && ctx.sequencer.read_waits_elsewhere(ctx.rule(), shard, ctx.view.epoch) {
        // As a request, it would make the next read wait, too.
        ctx.front.stats.pipeline_waits.fetch_add(1, Ordering::Relaxed);
        return Some(Plan::Barrier);
    }
    (state.locality.has_lease, state.may_delay) = (has_lease, !may_read && is_open);
    if !is_open || !may_read {
        return None;
    }
    let rows = [row];
    let mut writer = Writer::new(out, &rows, state.proto).with_account(&state.info.account);
    if writer.read(ctx, std::slice::from_ref(op)) == 0 {
        if !writer.has_seen_reply && published.begin(op).is_some() {
            state.locality.count_unanswerable();
        }
        return None;
    }
    state.read += writer.counts_of(0);
    state.reservations.extend(writer.reservation);
    Some(Plan::Replied)
}

/// The same for a command such as MGET or EXISTS, which has an operation for each key.
fn read_together(
    ctx: &Context<'_>,
    state: &mut ClientState,
    row: &Row,
    ops: &[Op<'_>],
    out: &mut BytesMut,
) -> Option<()> {
    if !ops.iter().all(Published::answers) || !state.will_read.is_empty() {
        return None;
    }
    let shard_of = |op: &Op<'_>| op.slot().and_then(|slot| ctx.view.shard_of(slot));
    let shard = ops.first().and_then(shard_of);
    // A request over several shards waits for all earlier ones.
    let is_next = ctx.sequencer.open() == 0 && ctx.sequencer.run().is_none();
    if !(is_next || ops.iter().all(|op| shard_of(op) == shard) && ctx.may_read(shard)) {
        return None;
    }
    let replies = LeasedRead::together(ctx.view, ops, ctx.clock)?;
    let bytes: usize = replies.iter().map(Reply::size).sum();
    if bytes >= LARGE_VALUE {
        state.reservations.push(state.info.account.reserve_share(bytes as u64)?);
    }
    if format::combine(out, state.proto, &replies, row.format, row.name) {
        replies.iter().for_each(|reply| format::reply(out, state.proto, reply, Format::Plain, row.name));
    }
    state.read.leased += 1;
    replies.iter().for_each(|reply| state.read.found(reply));
    Some(())
}

/// Plans a command that has operations or a search.
fn for_shards(ctx: &Context<'_>, state: &mut ClientState, command: &Command<'_>, out: &mut BytesMut) -> Plan {
    let (row, routing) = (command.row, ctx.routing());
    // Only scripts and searches depend on the user.
    let user = (!row.cmd.is_data() || !row.has_keys()).then(|| state.login.user.clone());
    let parsed = match user.as_ref().map_or_else(|| command.parse(), |user| user.parse(command)) {
        Ok(parsed) => parsed,
        Err(text) => return fail(text.as_bytes(), out),
    };
    match routing.check_keys(command, &parsed).map(|slot| slot.map(|slot| (slot, route(ctx, slot)))) {
        Ok(None | Some((_, Route::Here))) => {}
        Ok(Some((slot, other))) => return elsewhere(other, slot, out),
        Err(text) => return refuse(&text, out),
    }
    match (row.cmd, &parsed) {
        _ if routing.is_cluster_client && !row.has_keys() && misses_owner(ctx, state, command) => {
            return refuse(NEW_OWNER, out);
        }
        (_, Parsed::One(Op::Require(_))) => return refuse(transaction::MISPLACED_CONDITION, out),
        (Cmd::Scripts(cmd), _) => {
            let may_join = may_join(ctx, state, &parsed);
            let plan = scripts::plan(ctx, state, (cmd, command), parsed, may_join);
            return plan.unwrap_or_else(|text| send(Err(text), out));
        }
        (_, Parsed::One(op)) if matches!(row.format, Format::Number(_)) && row.short_name() == "freq" => {
            let hot_keys = &ctx.front.diagnostics.hot_keys;
            let frequency = op.key().map_or(0, |key| hot_keys.frequency(ctx.now.mono, key.db, key.bytes));
            let shape = Shape::One(Format::Number(frequency));
            return send(
                routing.plan(command, parsed).map(|planned| planned.request.replying(row.name, state.proto, shape)),
                out,
            );
        }
        // Behind a write it would enter the log, and `apply` knows no idle times.
        (_, Parsed::One(Op::IdleTime(_))) if ctx.sequencer.has_writes() || ctx.sequencer.run().is_some() => {
            return Plan::Barrier;
        }
        (_, Parsed::One(op)) => {
            if let Some(plan) = read_here(ctx, state, row, op, out) {
                return plan;
            }
        }
        (_, Parsed::Each(ops)) if read_together(ctx, state, row, ops, out).is_some() => return Plan::Replied,
        _ => {}
    }
    if may_join(ctx, state, &parsed)
        && let Some(batchable) = routing.batchable(command, &parsed, &mut state.operation)
    {
        return Plan::Join(batchable);
    }
    if row.has(BLOCKING) {
        state.info.traffic.has_timeout.store(has_timeout(command), Ordering::Relaxed);
        state.login.blocking = Some(OwnedArgs::new(command.args.from(0)));
    }
    // A cursor belongs to its user.
    send(routing.plan(&command.of_user(user.as_ref().map_or(&[], |user| user.for_scripts())), parsed), out)
}

/// For a blocking command.
fn has_timeout(Command { row, args, .. }: &Command<'_>) -> bool {
    let position = match row.name {
        "blmpop" | "bzmpop" => Some(1),
        "xread" | "xreadgroup" => args.from(0).position(|word| word.eq_ignore_ascii_case(b"block")).map(|at| at + 1),
        _ => Some(args.len() - 1),
    };
    position
        .and_then(|at| str::from_utf8(args.from(at).next()?).ok()?.parse::<f64>().ok())
        .is_some_and(|time| time > 0.0)
}

/// In one shard, a read joins only the writes before it. The host must know of a tracked read before its request.
#[inline]
fn may_join(ctx: &Context<'_>, state: &ClientState, parsed: &Parsed<'_>) -> bool {
    let op = match parsed {
        Parsed::One(op) => op,
        Parsed::Each(ops) if ops.len() == 1 || ops.first().is_some_and(Op::is_write) => &ops[0],
        _ => return false,
    };
    let follows_writes = || ctx.sequencer.run_takes_read(op.slot().and_then(|slot| ctx.view.shard_of(slot)));
    let fits = if op.is_write() {
        ctx.joins != Joins::Nothing
    } else {
        ctx.joins == Joins::WritesAndReads && (follows_writes() || ctx.routing().runs_span_shards())
    };
    // A full disk can refuse a whole run, also its reads.
    fits && state.replies == Replies::On && state.will_read.is_empty() && !ctx.view.has_full_disk
}

/// A message between writes stays in their run.
fn join_message(ctx: &Context<'_>, state: &mut ClientState, command: &Command<'_>) -> Option<Plan> {
    let is_small = Run::fits(1, command.args.get(1).len() + command.args.get(2).len());
    let shard = ctx.sequencer.shard_for_message(ctx.rule(), ctx.is_followed, ctx.view.epoch);
    let shard = shard.filter(|_| {
        is_small && ctx.joins != Joins::Nothing && state.replies == Replies::On && !ctx.view.has_full_disk
    })?;
    let (request, _) = pubsub::request(command.row, command.args, ctx.view.cluster_version).ok()?;
    ctx.routing().batchable_message(command, &request, shard, &mut state.operation).map(Plan::Join)
}

#[cfg(test)]
mod tests;
