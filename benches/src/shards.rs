//! Crema with several shard counts: throughput, latency, processor time and memory, under load and idle.

use crate::compare::{self, Clients, Load, NODES, Output, Way};
use crate::dev::Dev;
use crate::findings::{Findings, Table};
use crate::plot::{self, Column, Panel};
use crate::servers::{Servers, Usage};
use crate::stats::{megabytes, table, thousands};
use crema_tests::process::{Failure, Result, binary};
use indicatif::ProgressBar;
use serde_json::json;
use std::path::PathBuf;
use std::time::Duration;

/// Each cluster has three processes, and all of them run at the same time.
const MAX_CLUSTERS: usize = 24;
/// Shards sleep after 2 s without commands.
const SETTLE: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Numbers of shards. Each is a cluster.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 4, 16, 64, 256, 1_024], value_parser = clap::value_parser!(u32).range(1..=16_384))]
    counts: Vec<u32>,
    /// More numbers of shards, only for the measurement of idle clusters.
    #[arg(long, value_delimiter = ',', default_values_t = [4_096], value_parser = clap::value_parser!(u32).range(1..=16_384))]
    idle_counts: Vec<u32>,
    /// Seconds of the measurement of idle clusters.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=600))]
    idle_seconds: u64,
    /// Clients use any node, which forwards their commands. Otherwise they ask the leader of each key.
    #[arg(long)]
    any_node: bool,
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

pub(crate) fn run(args: &Args) -> Result<Findings> {
    let programs = if args.baseline.is_some() { 2 } else { 1 };
    if (args.counts.len() + args.idle_counts.len()) * programs > MAX_CLUSTERS {
        return Err(Failure::new(format!("more than {MAX_CLUSTERS} clusters: use fewer counts")));
    }
    let bar = compare::progress();
    let (clusters, mut servers) = start(args, &bar)?;
    let mut ways: Vec<Way> = (0..clusters.len()).map(|i| way(args, &clusters, i)).collect();
    compare::fill(&args.load, &servers, &ways, &bar)?;
    let idle = measure_idle(args, &servers, &bar)?;
    // The others are only for the measurement of idle clusters.
    servers.truncate(args.counts.len() * programs);
    ways.truncate(servers.len());
    let phases = args.load.phases();
    let outcomes = compare::run(&args.load, &servers, &ways, &phases, &bar)?;
    bar.finish_and_clear();

    let clients = if args.any_node { "Clients use any node" } else { "Clients ask the leader of each key" };
    let conditions = format!("{clients}. {}", args.load.conditions()?);
    let reference = if args.baseline.is_some() { "the baseline" } else { &clusters[0].name };
    println!("{conditions}\nCPU: processor time of all nodes for each command. ×: against {reference}\n");
    let mut rows = Vec::new();
    for phase in &phases {
        println!("{}\n\n{}", phase.heading(), compare::phase_table(*phase, &ways, &outcomes));
        for (i, (cluster, way)) in clusters.iter().zip(&ways).enumerate() {
            rows.push(outcomes[&(*phase, i)].json(*phase, way, json!({ "shards": cluster.shards })));
        }
    }
    let mut idle_rows = Vec::new();
    let mut cells = Vec::new();
    for (cluster, idle) in clusters.iter().zip(&idle) {
        cells.push(vec![cluster.name.clone(), format!("{:.0}", idle.cpu_ms_per_s), thousands(idle.rss_mb())]);
        idle_rows.push(json!({
            "system": cluster.name, "shards": cluster.shards, "cpu_ms_per_s": idle.cpu_ms_per_s,
            "rss_bytes": idle.rss_bytes,
        }));
    }
    println!("Idle cluster\n\n{}", table(&["", "CPU ms per second", "MB"], &cells));
    let results = json!({ "conditions": conditions, "results": rows, "idle": idle_rows });
    let mut panels = compare::panels(&phases, &ways, &outcomes);
    panels.push(Panel {
        title: "Idle cluster with the same keys: shorter bars are better".to_owned(),
        rows: clusters.iter().map(|cluster| (cluster.name.clone(), !cluster.baseline)).collect(),
        columns: vec![
            Column::new("processor time, ms per second", idle.iter().map(|idle| idle.cpu_ms_per_s)),
            Column::new("resident memory, MB", idle.iter().map(Idle::rss_mb)),
        ],
    });
    args.output.write("shards", &results, |path| plot::save(path, &panels, &conditions))?;
    let mut rates = Table::new("Commands per second", phases.iter().map(|phase| phase.heading()));
    for (i, way) in ways.iter().enumerate() {
        rates.push(way.name.clone(), phases.iter().map(|phase| plot::short(outcomes[&(*phase, i)].per_second)));
    }
    Ok(Findings::of([rates]))
}

fn start(args: &Args, bar: &ProgressBar) -> Result<(Vec<Cluster>, Vec<Servers>)> {
    let (mut clusters, mut servers) = (Vec::new(), Vec::new());
    for &shards in args.counts.iter().chain(&args.idle_counts) {
        let plural = if shards == 1 { "" } else { "s" };
        let name = format!("{} shard{plural}", thousands(shards.into()));
        let baseline = args.baseline.as_deref().map(|program| (program, format!("{name}, baseline"), true));
        for (program, name, baseline) in baseline.into_iter().chain([(binary::crema()?, name, false)]) {
            bar.set_message(format!("starting {name}"));
            servers.push(Servers::Crema(Dev::start_program(program, NODES, shards, &["--processes"])?));
            clusters.push(Cluster { shards, name, baseline });
        }
    }
    Ok((clusters, servers))
}

fn way(args: &Args, clusters: &[Cluster], i: usize) -> Way {
    let own = &clusters[i];
    // The baseline is before the present program.
    let reference = if args.baseline.is_some() { i.checked_sub(1).filter(|_| !own.baseline) } else { Some(0) };
    Way {
        name: own.name.clone(),
        servers: i,
        clients: if args.any_node { Clients::AnyNode } else { Clients::AtLeaders },
        ours: !own.baseline,
        reference: reference.map(|reference| clusters[reference].name.clone()),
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
