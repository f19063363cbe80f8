//! Do more machines carry more? Each node gets the same small part of a processor, so that nine fit on two cores.
//!
//! ```text
//!   for each system and size: start --> fill --> quotas --> pipelines, plain clients --> cluster and Rust clients
//! ```
//!
//! Pipelines, and later the cluster clients, first run until the automatic rules have followed them.

mod redis_cluster;
mod tasks;

use crate::compare::{self, Output};
use crate::findings::{Findings, Table};
use crate::leaders::leaders_at;
use crate::load::{self, Operation, Plan, Target};
use crate::plot::{self, Column, Panel, short};
use crate::programs::{crema_and_machine, required};
use crate::quota::{Controller, Machine};
use crate::stats::median;
use crema_tests::process::cluster::AUTO_SHARDS;
use crema_tests::process::ports::{MAX_NODES, Use};
use crema_tests::process::{Cluster, Context, Keeps, Result};
use indicatif::ProgressBar;
use redis_cluster::RedisCluster;
use serde_json::json;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

const KEYS: u32 = 100_000;
const VALUE_BYTES: u32 = 128;
/// The rules have followed a load when the leaders have stayed for so long.
const STABLE: Duration = Duration::from_secs(7);
const MAX_SETTLING: Duration = Duration::from_secs(30);

const LIMITS: &str = "A quota limits the work of a node, but does not slow a single step, and loopback has no delay.\n\
    Idle work counts against the quota. So compare sizes with each other, and take no rate as that of a real machine.";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum System {
    /// Crema with default settings.
    Default,
    /// Crema with one shard for each node, and no rules.
    Fixed,
    /// Redis Cluster. Its replicas are asynchronous.
    Redis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum Client {
    /// Uses the standalone ports, and sends any key to any node.
    Plain,
    /// Each connection stays at one leader, and uses its keys.
    Cluster,
    /// A cluster client whose tasks use any key, with a pool of connections for each leader.
    Pooled,
    /// `crema_node::connect`, with the addresses of all nodes.
    Rust,
}

/// In the order of the measurements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    client: Client,
    is_single: bool,
    is_read: bool,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Numbers of nodes, ascending.
    #[arg(long, value_delimiter = ',', default_values_t = [3, 5, 7, 9], value_parser = clap::value_parser!(u64).range(3..=u64::from(MAX_NODES)))]
    nodes: Vec<u64>,
    #[arg(long, value_delimiter = ',', default_value = "default,fixed,redis")]
    systems: Vec<System>,
    #[arg(long, value_delimiter = ',', default_value = "plain,cluster,pooled,rust")]
    clients: Vec<Client>,
    /// The part of a processor for each node, in per cent. Leave about a whole one for the load.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=100))]
    percent: u32,
    /// Connections for each node.
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    connections: u32,
    /// Of each measurement.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Measurements of each load. The result is their median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    #[command(flatten)]
    output: Output,
}

impl System {
    fn name(self) -> &'static str {
        match self {
            System::Default => "Crema",
            System::Fixed => "Crema, fixed shards",
            System::Redis => "Redis Cluster",
        }
    }
}

impl Load {
    fn all(system: System, clients: &[Client]) -> Vec<Load> {
        let both = || [false, true].into_iter();
        let of =
            |client| both().flat_map(move |is_single| both().map(move |is_read| Load { client, is_single, is_read }));
        let mut loads = Vec::from_iter(clients.iter().copied().flat_map(of));
        loads.retain(|load| matches!(load.client, Client::Cluster | Client::Pooled) || system != System::Redis);
        loads.retain(|load| load.client <= Client::Cluster || load.is_single);
        loads.sort();
        loads.dedup();
        loads
    }

    fn name(self) -> String {
        let client = match self.client {
            Client::Plain => "plain",
            Client::Cluster => "cluster",
            Client::Pooled => "pooled cluster",
            Client::Rust => "Rust",
        };
        let (command, pipelined) =
            (["SET", "GET"][usize::from(self.is_read)], [", 16 in flight", ""][usize::from(self.is_single)]);
        format!("{client} client, {command}{pipelined}")
    }
}

/// The servers end before their control groups.
struct Running {
    servers: Servers,
    machines: Vec<Machine>,
}

enum Servers {
    Crema(Box<Cluster>),
    Redis(RedisCluster),
}

impl Running {
    fn start(system: System, nodes: u64, controller: &Controller) -> Result<Running> {
        let (servers, pids) = if system == System::Redis {
            let redis = RedisCluster::start(&required("Redis", "redis-server")?, nodes)?;
            let pids = redis.pids();
            (Servers::Redis(redis), pids)
        } else {
            let shards = if system == System::Fixed { nodes as u32 } else { AUTO_SHARDS };
            // A container with this quota would choose one thread, too.
            let mut cluster = Cluster::ready_keeping(Keeps::Memory, nodes, shards, &["--threads=1"])?;
            let pids = (1..=nodes).map(|node| vec![cluster.process(node).pid()]).collect();
            (Servers::Crema(Box::new(cluster)), pids)
        };
        let mut running = Running { servers, machines: Vec::new() };
        for pids in pids {
            running.machines.push(Machine::of(controller, &pids)?);
        }
        Ok(running)
    }

    fn targets(&self, client: Client) -> Result<Vec<Target>> {
        match (&self.servers, client) {
            (Servers::Redis(redis), _) => leaders_at(redis.addr(), KEYS),
            (Servers::Crema(cluster), Client::Cluster | Client::Pooled) => {
                leaders_at(cluster.addr(1, Use::RedisCluster), KEYS)
            }
            (Servers::Crema(cluster), _) => {
                Ok(cluster.running().into_iter().map(|node| Target::anything(cluster.addr(node, Use::Redis))).collect())
            }
        }
    }

    /// Each leader with the number of its keys.
    fn leaders(&self) -> Result<Vec<(SocketAddr, usize)>> {
        let targets = self.targets(Client::Cluster)?;
        Ok(targets.iter().map(|target| (target.addr, target.keys.as_ref().map_or(0, |keys| keys.len()))).collect())
    }

    fn plan(&self, args: &Args, load: Load, duration: Duration) -> Result<(Plan, Operation)> {
        let (targets, clients) = (self.targets(load.client)?, args.connections * self.machines.len() as u32);
        let plan = Plan {
            targets,
            clients,
            pipeline: if load.is_single { 1 } else { 16 },
            keys: KEYS,
            value_bytes: VALUE_BYTES,
            duration,
        };
        Ok((plan, if load.is_read { Operation::Get } else { Operation::Set }))
    }

    /// As a cluster client, which changes no shard.
    fn fill(&self) -> Result<()> {
        for target in self.targets(Client::Cluster)? {
            let keys = target.keys.as_ref().map_or(0, |keys| keys.len() as u32);
            let (targets, duration) = (vec![target], Duration::ZERO);
            let plan = Plan { targets, clients: 4, pipeline: 256, keys, value_bytes: VALUE_BYTES, duration };
            load::without_errors(load::run(&plan, Operation::Fill))?;
        }
        Ok(())
    }

    /// Sends the load until the leaders stay. Meanwhile a cluster client can get MOVED.
    fn settle(&self, args: &Args, load: Load) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("a runtime")?;
        let (began, mut leaders, mut since) = (Instant::now(), self.leaders()?, Instant::now());
        while since.elapsed() < STABLE && began.elapsed() < MAX_SETTLING {
            let (plan, operation) = self.plan(args, load, Duration::from_secs(1))?;
            runtime.block_on(send(load, &plan, operation)).context("the load")?;
            let now = self.leaders()?;
            if std::mem::replace(&mut leaders, now) != leaders {
                since = Instant::now();
            }
        }
        Ok(())
    }

    fn rate(&self, args: &Args, load: Load) -> Result<f64> {
        let (plan, operation) = self.plan(args, load, Duration::from_secs(args.seconds))?;
        Ok(load::without_errors(send(load, &plan, operation))?.per_second)
    }
}

async fn send(load: Load, plan: &Plan, operation: Operation) -> std::io::Result<load::Measured> {
    match load.client {
        Client::Plain | Client::Cluster => load::run(plan, operation).await,
        Client::Pooled => tasks::with_pools(plan, operation).await,
        Client::Rust => tasks::with_handles(plan, operation).await,
    }
}

/// The rate, and the number of nodes that have led.
type Results = BTreeMap<(Load, System), BTreeMap<u64, (f64, usize)>>;

fn measure(args: &Args, system: System, nodes: u64, results: &mut Results, bar: &ProgressBar) -> Result<()> {
    bar.set_message(format!("starting {nodes} nodes of {}", system.name()));
    let running = Running::start(system, nodes, &Controller::find()?)?;
    running.fill()?;
    running.machines.iter().try_for_each(|machine| machine.limit(Some(f64::from(args.percent) / 100.0)))?;
    if system == System::Default {
        // Also if no plain client is measured, because other clients must get their shards back.
        running.settle(args, Load { client: Client::Plain, is_single: false, is_read: false })?;
    }
    let mut has_left_plain = false;
    for load in Load::all(system, &args.clients) {
        bar.set_message(format!("{nodes} nodes of {}: {}", system.name(), load.name()));
        if system == System::Default && load.client != Client::Plain && !std::mem::replace(&mut has_left_plain, true) {
            running.settle(args, Load { client: Client::Cluster, ..load })?;
        }
        let rates = (0..args.rounds).map(|_| running.rate(args, load)).collect::<Result<Vec<_>>>()?;
        results.entry((load, system)).or_default().insert(nodes, (median(rates), running.leaders()?.len()));
        bar.inc(1);
    }
    // Processes end sooner without a quota.
    running.machines.iter().try_for_each(|machine| machine.limit(None))
}

pub(crate) fn run(args: &Args) -> Result<Findings> {
    let (bar, mut results) = (compare::progress(), Results::new());
    let loads = args.systems.iter().map(|system| Load::all(*system, &args.clients).len());
    bar.set_length((loads.sum::<usize>() * args.nodes.len()) as u64);
    for &nodes in &args.nodes {
        args.systems.iter().try_for_each(|system| measure(args, *system, nodes, &mut results, &bar))?;
    }
    bar.finish_and_clear();
    let conditions = format!(
        "{}.\nEach node has {} % of a core and {} connections. Medians of {} times {} s, with values of {VALUE_BYTES} bytes.\n{LIMITS}",
        crema_and_machine()?,
        args.percent,
        args.connections,
        args.rounds,
        args.seconds
    );
    println!("{conditions}\n");
    let rows = results.iter().flat_map(|((load, system), by_nodes)| {
        by_nodes.iter().map(|(nodes, (rate, leaders))| {
            json!({ "system": system.name(), "load": load.name(), "nodes": nodes, "leaders": leaders, "ops_per_s": rate })
        })
    });
    let json = json!({ "conditions": conditions, "results": Vec::from_iter(rows) });
    args.output.write("machines", &json, |path| plot::save_on_one_scale(path, &panels(args, &results), &conditions))?;
    Ok(Findings::of([table(args, &results)]))
}

fn table(args: &Args, results: &Results) -> Table {
    let columns = args.nodes.iter().map(|nodes| format!("{nodes} nodes")).chain(["Gain".to_owned()]);
    let mut table = Table::new("Commands per second", columns);
    for ((load, system), by_nodes) in results {
        let rates = Vec::from_iter(args.nodes.iter().map(|nodes| by_nodes[nodes].0));
        let gain = format!("{:.2}", rates[rates.len() - 1] / rates[0]);
        table.push(format!("{}: {}", system.name(), load.name()), rates.into_iter().map(short).chain([gain]));
    }
    table
}

/// With default settings, and beside Redis.
fn panels(args: &Args, results: &Results) -> Vec<Panel> {
    let panel = |is_read: bool, is_single: bool| {
        let is_shown = |(load, system): &(Load, System)| {
            (load.is_read, load.is_single) == (is_read, is_single)
                && *system != System::Fixed
                && load.client != Client::Pooled
        };
        let mut shown = Vec::from_iter(results.iter().filter(|(key, _)| is_shown(key)));
        shown.sort_by_key(|((_, system), _)| *system);
        let name = |(load, system): &(Load, System)| match system {
            System::Redis => (system.name().to_owned(), false),
            _ => (format!("Crema, {}", load.name().split(',').next().unwrap_or_default()), true),
        };
        let column =
            |nodes: &u64| Column::new(&format!("{nodes} nodes"), shown.iter().map(|(_, by_nodes)| by_nodes[nodes].0));
        let (command, how) = (if is_read { "GET" } else { "SET" }, if is_single { "one" } else { "16" });
        Panel {
            title: format!("{command} per second, {how} in flight: longer bars are better"),
            rows: shown.iter().map(|(key, _)| name(key)).collect(),
            columns: args.nodes.iter().map(column).collect(),
        }
    };
    let panels = [(false, true), (true, true), (false, false), (true, false)]
        .map(|(is_read, is_single)| panel(is_read, is_single));
    panels.into_iter().filter(|panel| !panel.rows.is_empty()).collect()
}
