//! GET and SET with a restricted user, next to one with all rights. They take turns, and so does the one that begins.

use crate::dev::Dev;
use crate::load::{self, Operation, Plan, Target};
use crate::servers::Servers;
use crate::stats::{median, table, thousands};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Context, Failure, Result};
use std::time::Duration;

/// The rights of the user `default`. Only the last pattern fits the keys.
const RULES: [&str; 2] = ["allkeys allcommands", "resetkeys ~session:* %R~shared:* ~key:* -@dangerous +acl"];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Milliseconds per phase.
    #[arg(long, default_value_t = 250, value_parser = clap::value_parser!(u64).range(50..=60_000))]
    millis: u64,
    #[arg(long, default_value_t = 41, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let dev = Dev::start(3, 16, &["--processes"])?;
    let nodes = dev.addrs(Use::Redis);
    let servers = Servers::Crema(dev);
    let mut admin = Client::connect(nodes[0], Duration::from_secs(10)).context("connecting")?;
    let (targets, duration) = (nodes.into_iter().map(Target::anything).collect(), Duration::from_millis(args.millis));
    let mut plan = Plan { targets, clients: 50, pipeline: 16, keys: 100_000, value_bytes: 64, duration };
    load::without_errors(load::run(&plan, Operation::Fill))?;
    // Requests per second, and processor time for each.
    let mut measure = |plan: &Plan, operation, rules: &str| {
        let reply = admin.call(&format!("ACL SETUSER default {rules}")).context("ACL SETUSER")?;
        if reply != Value::ok() {
            return Err(Failure::new(format!("ACL SETUSER returned {reply:?}")));
        }
        let before = servers.usage()?.cpu;
        let measured = load::without_errors(load::run(plan, operation))?;
        let cpu = (servers.usage()?.cpu - before).as_secs_f64();
        Ok([measured.per_second, cpu / (measured.per_second * measured.seconds)])
    };
    let mut rows = Vec::new();
    for (operation, pipeline) in [(Operation::Set, 1), (Operation::Set, 16), (Operation::Get, 1), (Operation::Get, 16)]
    {
        plan.pipeline = pipeline;
        let mut rounds = vec![[[0.0; 2]; 2]; args.rounds as usize];
        for (i, round) in rounds.iter_mut().enumerate() {
            for user in [i % 2, 1 - i % 2] {
                round[user] = measure(&plan, operation, RULES[user])?;
            }
        }
        let ratio = |i: usize| format!("{:.3}", median(rounds.iter().map(|[all, restricted]| restricted[i] / all[i])));
        let rate = thousands(median(rounds.iter().map(|[all, _]| all[0])));
        rows.push(vec![format!("{operation:?}").to_uppercase(), pipeline.to_string(), rate, ratio(0), ratio(1)]);
    }
    println!("Medians of {} rounds\n", args.rounds);
    println!("{}", table(&["", "in flight", "all rights, per s", "restricted: rate", "processor time"], &rows));
    Ok(())
}
