//! Loads servers that run elsewhere: the nodes of a cluster, or a Redis.

use crate::compare::{self, Load, Phase};
use crate::load::{self, Measured, Operation, Target};
use crate::stats::{median, table, thousands};
use crema_tests::process::resp::{self, Client, Value};
use crema_tests::process::{Context, Failure, Result};
use std::net::ToSocketAddrs;
use std::path::PathBuf;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The addresses of the nodes: their `redis_addr`, without TLS.
    #[arg(required = true, value_delimiter = ',', value_name = "HOST:PORT")]
    addrs: Vec<String>,
    /// File with the password.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// The user of that password.
    #[arg(long, default_value = "default", requires = "password_file")]
    user: String,
    /// Also run if database 0 has keys. The benchmark overwrites key:000000000000 and the following ones.
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    load: Load,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    if args.addrs.iter().any(|addr| addr.contains('@')) {
        return Err(Failure::new("an address must be HOST:PORT: use --user and --password-file for the login"));
    }
    if (args.load.clients as usize) < args.addrs.len() {
        return Err(Failure::new("each address needs a connection: raise --clients"));
    }
    let targets = args.addrs.iter().map(|addr| target(addr.trim(), args)).collect::<Result<Vec<_>>>()?;
    let runtime = tokio::runtime::Runtime::new().context("starting the client runtime")?;
    let measure = |operation, pipeline| {
        let plan = args.load.plan(targets.clone(), pipeline, Duration::from_secs(args.load.seconds));
        let measured = runtime.block_on(load::run(&plan, operation)).context("the load")?;
        if measured.wrong == 0 { Ok(measured) } else { Err(Failure::new(format!("{} wrong replies", measured.wrong))) }
    };
    let (mut phases, bar, mut rows) = (args.load.phases(), compare::progress(), Vec::new());
    phases.extend(args.load.pipelines.iter().copied().map(Phase::MostlyGet));
    bar.set_length(phases.len() as u64 * u64::from(args.load.rounds));
    measure(Operation::Fill, 16)?;
    for phase in phases {
        bar.set_message(phase.heading());
        let (operation, pipeline, _) = phase.load(&targets)?;
        let rounds = (0..args.load.rounds).map(|_| measure(operation, pipeline).inspect(|_| bar.inc(1)));
        let rounds = rounds.collect::<Result<Vec<_>>>()?;
        let of = |pick: fn(&Measured) -> f64| median(rounds.iter().map(pick));
        rows.push(vec![
            phase.heading(),
            thousands(of(|m| m.per_second)),
            format!("{:.2}", of(|m| m.p50_ms)),
            format!("{:.2}", of(|m| m.p99_ms)),
        ]);
    }
    bar.finish_and_clear();
    print!("{}", table(&["", "per second", "p50 ms", "p99 ms"], &rows));
    println!("The {} keys stay in database 0.", thousands(args.load.keys.into()));
    Ok(())
}

/// Checks the password, and that no key would be overwritten.
fn target(name: &str, args: &Args) -> Result<Target> {
    let mut found =
        name.trim_start_matches("redis://").to_socket_addrs().context(format!("{name} must be HOST:PORT"))?;
    let connected = found.find_map(|addr| Some((addr, Client::connect(addr, PATIENCE).ok()?)));
    let (addr, mut client) =
        connected.ok_or_else(|| Failure::new(format!("cannot connect to {name}: check the address")))?;
    let mut target = Target::anything(addr);
    if let Some(path) = &args.password_file {
        let (text, mut login) = (std::fs::read_to_string(path).context(path.display().to_string())?, Vec::new());
        let password = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
        resp::encode(&[b"AUTH", args.user.as_bytes(), password.as_bytes()], &mut login);
        if client.send(&login).and_then(|()| client.read()).context(name)? != Value::ok() {
            return Err(Failure::new(format!("{name} refuses the login: check --user and --password-file")));
        }
        target.login = Some(login.into());
    }
    match client.call("DBSIZE").context(name)? {
        Value::Int(keys) if keys == 0 || args.overwrite => Ok(target),
        Value::Int(keys) => {
            Err(Failure::new(format!("{name} has {keys} keys: use an empty cluster, or add --overwrite")))
        }
        other => Err(Failure::new(format!("{name} answers {other:?}. If it needs a password, add --password-file"))),
    }
}
