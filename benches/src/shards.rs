//! Crema with several shard counts: throughput, latency, processor time and memory, under load and idle.

use crate::compare::{self, Clients, Load, NODES, Outcome, Output, Phase, Way};
use crate::dev::Dev;
use crate::findings::{Findings, Table};
use crate::plot::{self, Column, Panel};
use crate::servers::{Servers, Usage};
use crate::stats::{megabytes, table, thousands};
use crema_tests::process::ports::MAX_NODES;
use crema_tests::process::{Failure, Result, binary};
use indicatif::ProgressBar;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// All clusters with the same number of nodes run at the same time.
const MAX_CLUSTERS: usize = 24;
/// Shards sleep after 2 s without commands.
const SETTLE: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Numbers of shards. Each is a cluster.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 4, 16, 64, 256, 1_024], value_parser = clap::value_parser!(u32).range(1..=16_384))]
    counts: Vec<u32>,
    /// Numbers of nodes. A shard has at most three replicas.
    #[arg(long, value_delimiter = ',', default_values_t = [NODES], value_parser = clap::value_parser!(u64).range(1..=u64::from(MAX_NODES)))]
    nodes: Vec<u64>,
    /// More numbers of shards, only for the measurement of idle clusters.
    #[arg(long, value_delimiter = ',', default_values_t = [4_096], value_parser = clap::value_parser!(u32).range(1..=16_384))]
    idle_counts: Vec<u32>,
    /// Seconds of the measurement of idle clusters.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=600))]
    idle_seconds: u64,
    /// Clients use any node, which forwards their commands. Otherwise they ask the leader of each key.
    #[arg(long)]
    any_node: bool,
    /// Measures both kinds of clients.
    #[arg(long, conflicts_with = "any_node")]
    both_clients: bool,
    #[command(flatten)]
    load: Load,
    /// Another `crema` program, for example of an earlier commit. It runs beside the present one, and ratios refer to it.
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// Its servers have the same place in their list.
struct Cluster {
    shards: u32,
    name: String,
    baseline: bool,
}

struct Idle {
    /// Processor time of all nodes.
    cpu_ms_per_s: f64,
    rss_bytes: u64,
}

impl Idle {
    fn rss_mb(&self) -> f64 {
        megabytes(self.rss_bytes)
    }
}

/// The results for one number of nodes.
struct Series {
    nodes: u64,
    clusters: Vec<Cluster>,
    idle: Vec<Idle>,
    ways: Vec<Way>,
    outcomes: BTreeMap<(Phase, usize), Outcome>,
}

/// A heading, and its value.
type Figure = (&'static str, fn(&Outcome) -> f64);

const FIGURES: [Figure; 4] = [
    ("commands per second", |own| own.per_second),
    ("µs of all nodes", |own| own.cpu_us),
    ("µs of the busiest node", |own| own.busiest_node_us),
    ("µs of the busiest thread", |own| own.busiest_us),
];

pub(crate) fn run(args: &Args) -> Result<Findings> {
    let programs = if args.baseline.is_some() { 2 } else { 1 };
    if (args.counts.len() + args.idle_counts.len()) * programs > MAX_CLUSTERS {
        return Err(Failure::new(format!("more than {MAX_CLUSTERS} clusters: use fewer counts")));
    }
    let clients = if args.any_node || args.both_clients {
        "Plain clients use any node"
    } else {
        "Clients ask the leader of each key"
    };
    let (phases, conditions) = (args.load.phases(), format!("{clients}. {}", args.load.description()?));
    let reference = if args.baseline.is_some() { "the baseline" } else { "the first number of shards" };
    println!("{conditions}\nCPU: processor time of all nodes for each command. ×: against {reference}\n");
    let mut all = Vec::new();
    for &nodes in &args.nodes {
        let series = Series::measure(args, nodes, args.counts.len() * programs)?;
        series.print(&phases);
        all.push(series);
    }
    let rows = Vec::from_iter(all.iter().flat_map(Series::json));
    let idle = Vec::from_iter(all.iter().flat_map(Series::idle_json));
    let results = json!({ "conditions": conditions, "results": rows, "idle": idle });
    let panels = Vec::from_iter(all.iter().flat_map(|series| series.panels(&phases)));
    args.output.write("shards", &results, |path| plot::save(path, &panels, &conditions))?;
    Ok(Findings::of(all.iter().map(|series| series.table(&phases))))
}

impl Series {
    /// Only the first `loaded` clusters get load.
    fn measure(args: &Args, nodes: u64, loaded: usize) -> Result<Series> {
        let bar = compare::progress();
        let (clusters, mut servers) = start(args, nodes, &bar)?;
        let mut ways = Vec::new();
        for any_node in [true, false].into_iter().filter(|any_node| args.both_clients || *any_node == args.any_node) {
            ways.extend((0..clusters.len()).map(|i| way(args, &clusters, i, any_node)));
        }
        compare::fill(&args.load, &servers, &ways, &bar)?;
        let idle = measure_idle(args, &servers, &bar)?;
        servers.truncate(loaded);
        ways.retain(|way| way.servers < loaded);
        let outcomes = compare::run(&args.load, &servers, &ways, &args.load.phases(), &bar)?;
        bar.finish_and_clear();
        Ok(Series { nodes, clusters, idle, ways, outcomes })
    }

    fn print(&self, phases: &[Phase]) {
        for phase in phases {
            let table = compare::phase_table(*phase, &self.ways, &self.outcomes);
            println!("{} nodes, {}\n\n{table}", self.nodes, phase.heading());
        }
        let cells = Vec::from_iter(self.clusters.iter().zip(&self.idle).map(|(cluster, idle)| {
            vec![cluster.name.clone(), format!("{:.0}", idle.cpu_ms_per_s), thousands(idle.rss_mb())]
        }));
        println!("Idle cluster\n\n{}", table(&["", "CPU ms per second", "MB"], &cells));
    }

    fn json(&self) -> impl Iterator<Item = Value> {
        self.outcomes.iter().map(|((phase, i), own)| {
            let way = &self.ways[*i];
            let more = json!({
                "nodes": self.nodes, "shards": self.clusters[way.servers].shards,
                "any_node": matches!(way.clients, Clients::AnyNode),
                "busiest_node_us": own.busiest_node_us, "busiest_thread_us": own.busiest_us,
            });
            own.json(*phase, way, more)
        })
    }

    fn idle_json(&self) -> impl Iterator<Item = Value> {
        self.clusters.iter().zip(&self.idle).map(|(cluster, idle)| {
            json!({
                "system": cluster.name, "nodes": self.nodes, "shards": cluster.shards,
                "cpu_ms_per_s": idle.cpu_ms_per_s, "rss_bytes": idle.rss_bytes,
            })
        })
    }

    fn panels(&self, phases: &[Phase]) -> Vec<Panel> {
        let column = |phase: Phase, (title, pick): Figure| {
            Column::new(title, (0..self.ways.len()).map(|i| pick(&self.outcomes[&(phase, i)])))
        };
        let loaded = phases.iter().map(|phase| Panel {
            title: format!("{} nodes, {}: a higher rate and less time are better", self.nodes, phase.heading()),
            rows: self.ways.iter().map(|way| (way.name.clone(), way.ours)).collect(),
            columns: FIGURES.map(|figure| column(*phase, figure)).into(),
        });
        let idle = Panel {
            title: format!("{} idle nodes with the same keys: shorter bars are better", self.nodes),
            rows: self.clusters.iter().map(|cluster| (cluster.name.clone(), !cluster.baseline)).collect(),
            columns: vec![
                Column::new("processor time, ms per second", self.idle.iter().map(|idle| idle.cpu_ms_per_s)),
                Column::new("resident memory, MB", self.idle.iter().map(Idle::rss_mb)),
            ],
        };
        loaded.chain([idle]).collect()
    }

    fn table(&self, phases: &[Phase]) -> Table {
        let head = phases
            .iter()
            .flat_map(|phase| [phase.heading(), "Ratio".to_owned(), "Node, µs".to_owned(), "Thread, µs".to_owned()]);
        let mut table = Table::new(&format!("{} nodes", self.nodes), head);
        for (i, way) in self.ways.iter().enumerate() {
            let outcomes = phases.iter().map(|phase| &self.outcomes[&(*phase, i)]);
            let figures = outcomes.flat_map(|own| {
                let ratios = own.against_reference.filter(|_| way.reference.as_ref() != Some(&way.name));
                let ratio = ratios.map(|ratios| ratios.per_second.to_string()).unwrap_or_default();
                [plot::short(own.per_second), ratio, plot::short(own.busiest_node_us), plot::short(own.busiest_us)]
            });
            table.push(way.name.clone(), figures);
        }
        table
    }
}

fn start(args: &Args, nodes: u64, bar: &ProgressBar) -> Result<(Vec<Cluster>, Vec<Servers>)> {
    let (mut clusters, mut servers) = (Vec::new(), Vec::new());
    for &shards in args.counts.iter().chain(&args.idle_counts) {
        let plural = if shards == 1 { "" } else { "s" };
        let name = format!("{} shard{plural}", thousands(shards.into()));
        let baseline = args.baseline.as_deref().map(|program| (program, format!("{name}, baseline"), true));
        for (program, name, baseline) in baseline.into_iter().chain([(binary::crema()?, name, false)]) {
            bar.set_message(format!("starting {name}"));
            servers.push(Servers::Crema(Dev::start_program(program, nodes, shards, &["--processes"])?));
            clusters.push(Cluster { shards, name, baseline });
        }
    }
    Ok((clusters, servers))
}

fn way(args: &Args, clusters: &[Cluster], i: usize, any_node: bool) -> Way {
    let own = &clusters[i];
    let kind = if args.both_clients && !any_node { ", cluster client" } else { "" };
    // The baseline is before the present program.
    let reference = if args.baseline.is_some() { i.checked_sub(1).filter(|_| !own.baseline) } else { Some(0) };
    Way {
        name: own.name.clone() + kind,
        servers: i,
        clients: if any_node { Clients::AnyNode } else { Clients::AtLeaders },
        ours: !own.baseline,
        reference: reference.map(|reference| clusters[reference].name.clone() + kind),
    }
}

fn measure_idle(args: &Args, servers: &[Servers], bar: &ProgressBar) -> Result<Vec<Idle>> {
    bar.set_message("waiting until all shards sleep");
    std::thread::sleep(SETTLE);
    bar.set_message("idle clusters");
    let before = servers.iter().map(Servers::usage).collect::<Result<Vec<_>>>()?;
    std::thread::sleep(Duration::from_secs(args.idle_seconds));
    let after = servers.iter().map(Servers::usage).collect::<Result<Vec<_>>>()?;
    let idle = |(before, after): (&Usage, &Usage)| Idle {
        cpu_ms_per_s: after.cpu.saturating_sub(before.cpu).as_secs_f64() * 1e3 / args.idle_seconds as f64,
        rss_bytes: after.rss_bytes,
    };
    Ok(before.iter().zip(&after).map(idle).collect())
}
