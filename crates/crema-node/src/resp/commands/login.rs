//! AUTH and HELLO.

use crate::net::login::Login;
use crate::resp::client::{ClientState, Context};
use crate::resp::commands::{acl, clients, info};
use crate::resp::shared::RUST_CLIENT;
use crate::resp::shared::leader_map::LEADERS;
use crate::resp::topology;
use crate::users::refusals::Refusal;
use crate::users::user::hash;
use crate::users::{Account, DEFAULT};
use bytes::BytesMut;
use crema_core::command::{Args, parse_i64};
use crema_core::resp::encode::{self, Proto};
use crema_shard::client::request::LOADING;

const WRONGPASS: &[u8] = b"WRONGPASS invalid username-password pair or user is disabled.";

/// The address of the client has sent too many wrong passwords, or the node does not know all users yet. Nothing was
/// done, and no reply was written.
#[derive(Debug)]
pub(crate) struct LoginDelayed;

/// Returns whether it has succeeded. If not, it has written the error.
fn log_in(
    ctx: &Context<'_>,
    state: &mut ClientState,
    (name, password): (&[u8], &[u8]),
    out: &mut BytesMut,
) -> Result<bool, LoginDelayed> {
    let (front, accounts, hash) = (ctx.front, ctx.front.users.accounts(), hash(password));
    // An open one would accept each guess, without the delay for wrong passwords.
    let fixed = state.info.fixed_user.clone().filter(|user| name == DEFAULT && !user.is_open());
    let fixed = fixed.map(|user| Account { user, since: 0 });
    let account = accounts.get(name).into_iter().chain(&fixed).find(|account| account.user.admits(Some(&hash)));
    if accounts.is_outdated && accounts.get(name).is_none() && ctx.now.mono.since(front.started) < front.deadline {
        return Err(LoginDelayed);
    }
    let login = match account {
        Some(account) if account.user.is_open() => Login::Accepted,
        _ => front.logins.attempt(state.info.peer.ip(), ctx.now.mono, (name, password), || account.is_some()),
    };
    match (login, account) {
        (Login::Accepted, Some(account)) => {
            state.log_in(&accounts, account, hash);
            return Ok(true);
        }
        (Login::WrongAfter(_) | Login::Wait(_), _) => return Err(LoginDelayed),
        // The cluster may have another password. Clients give up after WRONGPASS.
        _ if ctx.view.is_behind => encode::error(out, LOADING.as_bytes()),
        _ => {
            front.stats.auth_failures.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            acl::log(ctx, state, Refusal::of_login(name, "toplevel"));
            encode::error(out, WRONGPASS);
        }
    }
    Ok(false)
}

pub(crate) fn auth(
    ctx: &Context<'_>,
    state: &mut ClientState,
    args: Args<'_>,
    out: &mut BytesMut,
) -> Result<(), LoginDelayed> {
    let accounts = ctx.front.users.accounts();
    let login = match args.len() {
        2 if accounts.default_user().user.is_open() && state.info.fixed_user.iter().all(|user| user.is_open()) => {
            if accounts.is_outdated && ctx.now.mono.since(ctx.front.started) < ctx.front.deadline {
                return Err(LoginDelayed);
            }
            encode::err(
                out,
                b"AUTH <password> called without any password configured for the default user. \
                  Are you sure your configuration is correct?",
            );
            return Ok(());
        }
        2 => (DEFAULT, args.get(1)),
        3 => (args.get(1), args.get(2)),
        _ => {
            encode::err(out, b"syntax error");
            return Ok(());
        }
    };
    if log_in(ctx, state, login, out)? {
        encode::simple(out, "OK");
    }
    Ok(())
}

pub(crate) fn hello(
    ctx: &Context<'_>,
    state: &mut ClientState,
    args: Args<'_>,
    out: &mut BytesMut,
) -> Result<(), LoginDelayed> {
    let mut proto = state.proto;
    if args.len() > 1 {
        proto = match parse_i64(args.get(1)) {
            None => {
                encode::err(out, b"Protocol version is not an integer or out of range");
                return Ok(());
            }
            Some(2) => Proto::Resp2,
            Some(3) => Proto::Resp3,
            Some(_) => {
                encode::error(out, b"NOPROTO unsupported protocol version");
                return Ok(());
            }
        };
    }
    let (mut login, mut name, mut wants_leaders) = (None, None, false);
    let mut i = 2;
    while i < args.len() {
        let (option, left) = (args.get(i), args.len() - i - 1);
        if option.eq_ignore_ascii_case(b"auth") && left >= 2 {
            login = Some((args.get(i + 1), args.get(i + 2)));
            i += 3;
        } else if option.eq_ignore_ascii_case(b"setname") && left >= 1 {
            if let Err(text) = clients::check_name(args.get(i + 1), "Client names") {
                encode::err(out, text.as_bytes());
                return Ok(());
            }
            name = Some(args.get(i + 1));
            i += 2;
        } else if option == LEADERS.as_bytes() && state.is_remote_handle {
            (wants_leaders, i) = (true, i + 1);
        } else {
            let shown = &option[..option.len().min(128)];
            encode::err(out, &[b"Syntax error in HELLO option '", shown, b"'"].concat());
            return Ok(());
        }
    }
    if let Some(login) = login
        && !log_in(ctx, state, login, out)?
    {
        return Ok(());
    }
    if !state.authenticated {
        encode::error(
            out,
            b"NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> \
              <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
        );
        return Ok(());
    }
    if let Some(name) = name {
        state.info.set_name(name);
        state.is_remote_handle = name == RUST_CLIENT.as_bytes();
    }
    state.proto = proto;
    encode::map(out, proto, 7 + usize::from(ctx.front.zone.is_some()) + usize::from(wants_leaders));
    if wants_leaders {
        encode::bulk(out, LEADERS.as_bytes());
        encode::bulk(out, &topology::leader_map(ctx.view, [state.info.peer, ctx.local]).encode());
    }
    let mut text = |key: &str, value: &str| {
        encode::bulk(out, key.as_bytes());
        encode::bulk(out, value.as_bytes());
    };
    text("server", "redis");
    text("version", info::redis_version(ctx.view));
    text("mode", state.appearance(ctx).in_hello(ctx.kind, ctx.front.mode).name());
    text("role", if ctx.view.outage().is_some() { "replica" } else { "master" });
    encode::bulk(out, b"proto");
    encode::int(out, if proto == Proto::Resp3 { 3 } else { 2 });
    encode::bulk(out, b"id");
    encode::int(out, state.info.id as i64);
    encode::bulk(out, b"modules");
    super::modules::list(out, proto, ctx.view.cluster_version);
    if let Some(zone) = &ctx.front.zone {
        encode::bulk(out, b"availability_zone");
        encode::bulk(out, zone.as_bytes());
    }
    Ok(())
}
