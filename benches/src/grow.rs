//! A full cluster with default settings grows from three nodes to more.

use crema_tests::process::cluster::{self, AUTO_SHARDS};
use crema_tests::process::ports::{self, Use};
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Cluster, Context, Failure, Keeps, Process, Result, eventually, http};
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(300);
const VALUE_BYTES: usize = 1_000;
const KEYS_AT_ONCE: u64 = 100;
/// The shards of a node divide its memory again within this time. So only a longer refusal means that it is full.
const FULL_AFTER: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// `max_memory` of each node in MB.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(32..=2_000))]
    megabytes: u64,
    /// Nodes afterwards.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u64).range(4..=6))]
    nodes: u64,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let limit = format!("--max-memory={}mb", args.megabytes);
    let cluster = Cluster::ready_keeping(Keeps::Memory, 3, AUTO_SHARDS, &[&limit])?;
    let (addr, mut nodes) = (cluster.addr(1, Use::Http), Vec::new());
    let mut client = Client::connect(cluster.addr(1, Use::Redis), PATIENCE).context("connecting")?;
    let before = fill(&mut client, 0)?;
    for node in 4..=args.nodes {
        let own = ports::reserve()?;
        let words = [cluster.command_line(node, &own), vec!["--join".into()]].concat();
        let process = Process::spawn(&format!("node-{node}"), cluster.scratch(), &words)?;
        http::wait_ready(own.addr(node, Use::Http), PATIENCE)?;
        nodes.push((process, own));
    }
    let began = Instant::now();
    let mut words = ["voters", "add", "--http-addr", &addr.to_string()].map(String::from).to_vec();
    words.extend((4..=args.nodes).map(|node| node.to_string()));
    let (status, _, error) = cluster::run("add", cluster.scratch(), &words)?;
    if !status.success() {
        return Err(Failure::new(error));
    }
    let shards = || Ok::<_, Failure>(http::get_json(addr, "/v1/shards")?.as_array().map_or(0, Vec::len));
    eventually("the shards in their places", PATIENCE, || match (shards()?, http::get_json(addr, "/v1/moves")?) {
        (count, moves) if count as u64 >= args.nodes && moves["open"] == 0 => Ok(()),
        (count, moves) => Err(Failure::new(format!("{count} shards, {moves}"))),
    })?;
    let (took, after) = (began.elapsed(), fill(&mut client, before)?);
    println!("3 nodes hold {before} keys. The replicas have moved after {took:.1?}.");
    println!(
        "{} nodes hold {after} keys in {} shards: {:.2} times as many.",
        args.nodes,
        shards()?,
        after as f64 / before as f64
    );
    Ok(())
}

/// Writes the keys from `next` on, without a gap, until one is refused. Returns its number.
fn fill(client: &mut Client, mut next: u64) -> Result<u64> {
    let (value, mut last_success) = ("v".repeat(VALUE_BYTES), Instant::now());
    while last_success.elapsed() < FULL_AFTER {
        let commands = (next..next + KEYS_AT_ONCE).map(|key| format!("SET key:{key} {value}\r\n"));
        client.send(String::from_iter(commands).as_bytes()).context("writing")?;
        let replies =
            (0..KEYS_AT_ONCE).map(|_| client.read()).collect::<std::io::Result<Vec<_>>>().context("reading")?;
        match replies.iter().find(|reply| **reply != Value::ok()) {
            None => (next, last_success) = (next + KEYS_AT_ONCE, Instant::now()),
            Some(Value::Error(error)) if error.starts_with("OOM") => std::thread::sleep(FULL_AFTER / 50),
            Some(reply) => return Err(Failure::new(format!("a write has failed: {reply:?}"))),
        }
    }
    Ok(next)
}
