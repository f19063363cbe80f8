//! Compares systems, programs or settings under the same load.
//!
//! All servers run during the whole benchmark, and get load in turns, so that a slow minute of the machine affects all of
//! them. The processor time for each operation is steadier than the throughput on a shared machine.

use crate::dev::Dev;
use crate::leaders::{leader_of, leaders};
use crate::load::{self, Measured, Operation, Plan, Target};
use crate::plot::{Column, Panel};
use crate::programs::crema_and_machine;
use crate::queues::{QUEUE_KEYS, QUEUE_SCRIPT, load_script};
use crate::servers::{Servers, busiest};
use crate::stats::{interval_of_median, median, megabytes, table, thousands};
use crema_tests::process::ports::Use;
use crema_tests::process::{Context, Failure, Result};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) const NODES: u64 = 3;
/// In this time, Crema moves its leaders and merges its shards to suit a load.
const SETTLING: Duration = Duration::from_secs(20);
const WARM_UP: Duration = Duration::from_millis(500);
/// Leaders can move during a phase. Then cluster clients get redirects, and NATS may lose requests. The phase is
/// repeated.
const ATTEMPTS: usize = 3;
const RECOVERY: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub(crate) struct Load {
    /// Requests in flight per connection. Each value is a phase.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16], value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub pipelines: Vec<u32>,
    /// Connections, spread over the nodes.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=5_000))]
    pub clients: u32,
    /// Seconds per phase.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u32).range(1..=1_048_576))]
    pub value_bytes: u32,
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub keys: u32,
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
}

/// A way to use a system.
pub(crate) struct Way {
    pub name: String,
    /// Its place in the list of servers.
    pub servers: usize,
    pub clients: Clients,
    pub ours: bool,
    /// The name of the way that the ratios refer to.
    pub reference: Option<String>,
}

pub(crate) enum Clients {
    Of(Vec<Target>),
    /// They use any node of Crema, which forwards their commands.
    AnyNode,
    /// They all use one node of Crema, and the leaders move there.
    OneAddress,
    /// They ask the leader of each key in Crema, as Redis Cluster clients do.
    AtLeaders,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// With this number of requests in flight per connection.
    Set(u32),
    Get(u32),
    /// 90 % of the requests are GET, and the others SET.
    MostlyGet(u32),
    /// A queue's script, one at a time on each connection.
    Script,
    /// SET at this rate per second.
    SetAtRate(u32),
}

/// One round.
#[derive(Clone)]
pub(crate) struct Sample {
    pub measured: Measured,
    pub cpu_us: f64,
    busiest_us: f64,
    busiest_node_us: f64,
    rss_bytes: u64,
}

/// Medians of all rounds.
pub(crate) struct Outcome {
    pub per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// Processor time of all servers for each operation.
    pub cpu_us: f64,
    /// The same for the busiest thread, see [`Servers::thread_times`].
    pub busiest_us: f64,
    /// The same for the busiest process.
    pub busiest_node_us: f64,
    /// Resident memory of all servers.
    pub rss_bytes: u64,
    pub against_reference: Option<Ratios>,
    pub rounds: Vec<Sample>,
}

#[derive(Clone, Copy)]
pub(crate) struct Ratios {
    pub per_second: Ratio,
    pub cpu: Ratio,
}

/// The median of the ratios of each round, and its [range](interval_of_median).
#[derive(Clone, Copy)]
pub(crate) struct Ratio {
    pub median: f64,
    pub range: [f64; 2],
}

impl Ratio {
    pub(crate) fn of(own: &[Sample], other: &[Sample], pick: fn(&Sample) -> f64) -> Ratio {
        Ratio::of_rounds(own.iter().zip(other).map(|(own, other)| pick(own) / pick(other)).collect())
    }

    pub(crate) fn of_rounds(ratios: Vec<f64>) -> Ratio {
        Ratio { range: interval_of_median(&ratios), median: median(ratios) }
    }
}

impl std::fmt::Display for Ratio {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.2} ({:.2}–{:.2})", self.median, self.range[0], self.range[1])
    }
}

impl Load {
    pub(crate) fn phases(&self) -> Vec<Phase> {
        self.pipelines.iter().flat_map(|pipeline| [Phase::Set(*pipeline), Phase::Get(*pipeline)]).collect()
    }

    pub(crate) fn conditions(&self) -> Result<String> {
        Ok(format!("{NODES} processes each, {}", self.description()?))
    }

    pub(crate) fn description(&self) -> Result<String> {
        Ok(format!(
            "{} clients, {}-byte values, {} keys, {} s a phase, medians of {} rounds.\n{}",
            self.clients,
            self.value_bytes,
            thousands(self.keys.into()),
            self.seconds,
            self.rounds,
            crema_and_machine()?
        ))
    }

    pub(crate) fn plan(&self, targets: Vec<Target>, pipeline: u32, duration: Duration) -> Plan {
        let (clients, keys, value_bytes) = (self.clients, self.keys, self.value_bytes);
        Plan { targets, clients, pipeline, keys, value_bytes, duration }
    }
}

fn any_node(dev: &Dev) -> Vec<Target> {
    dev.addrs(Use::Redis).into_iter().map(Target::anything).collect()
}

impl Way {
    fn targets(&self, servers: &Servers, keys: u32) -> Result<Vec<Target>> {
        match (&self.clients, servers) {
            (Clients::Of(targets), _) => Ok(targets.clone()),
            (Clients::AnyNode, Servers::Crema(dev)) => Ok(any_node(dev)),
            (Clients::OneAddress, Servers::Crema(dev)) => Ok(any_node(dev).into_iter().take(1).collect()),
            (Clients::AtLeaders, Servers::Crema(dev)) => leaders(dev, keys),
            (_, Servers::Others { .. }) => Err(Failure::new(format!("{} has no targets", self.name))),
        }
    }
}

impl Phase {
    /// The operation, the requests in flight, and the rate.
    pub(crate) fn load(self, targets: &[Target]) -> Result<(Operation, u32, Option<f64>)> {
        Ok(match self {
            Phase::Set(pipeline) => (Operation::Set, pipeline, None),
            Phase::Get(pipeline) => (Operation::Get, pipeline, None),
            Phase::MostlyGet(pipeline) => (Operation::MostlyGet, pipeline, None),
            Phase::SetAtRate(rate) => (Operation::Set, 1, Some(f64::from(rate))),
            Phase::Script => {
                // A number would look like the reply of WAIT.
                let script = format!("{} return redis.status_reply('OK')", QUEUE_SCRIPT.replace("return ", ""));
                let command = format!("EVALSHA {} 8 {QUEUE_KEYS} KEY", load_script(targets[0].addr, &script)?);
                (Operation::Commands(vec![&*command.leak()].leak()), 1, None)
            }
        })
    }

    pub(crate) fn operation(self) -> &'static str {
        match self {
            Phase::Set(_) | Phase::SetAtRate(_) => "set",
            Phase::Get(_) => "get",
            Phase::MostlyGet(_) => "90 % get",
            Phase::Script => "script",
        }
    }

    pub(crate) fn mode(self) -> String {
        match self {
            Phase::Set(pipeline) | Phase::MostlyGet(pipeline) | Phase::Get(pipeline) => format!("pipeline-{pipeline}"),
            Phase::Script => "pipeline-1".to_owned(),
            Phase::SetAtRate(rate) => format!("rate-{rate}"),
        }
    }

    /// `SET, 16 in flight`
    pub(crate) fn heading(self) -> String {
        let operation = self.operation().to_uppercase();
        match self {
            Phase::Set(pipeline) | Phase::MostlyGet(pipeline) | Phase::Get(pipeline) => {
                format!("{operation}, {pipeline} in flight")
            }
            Phase::Script => "A queue's script".to_owned(),
            Phase::SetAtRate(rate) => format!("{operation}, {} per second", thousands(rate.into())),
        }
    }
}

/// Hidden unless the standard error is a terminal.
pub(crate) fn progress() -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} {elapsed_precise}, {eta} left: {msg}");
    // The first step is the start of the servers.
    let bar = ProgressBar::new(1).with_style(style.expect("a valid template"));
    bar.enable_steady_tick(Duration::from_secs(1));
    bar
}

/// Tries again after a failure, when the servers have had time to elect leaders.
fn repeated<T>(way: &Way, attempt: impl Fn() -> Result<T>) -> Result<T> {
    if matches!(way.clients, Clients::AnyNode | Clients::OneAddress) {
        // Crema must hide moving leaders from these clients.
        return attempt();
    }
    for _ in 1..ATTEMPTS {
        match attempt() {
            Ok(done) => return Ok(done),
            Err(error) => eprintln!("{}: {error}. It is repeated.", way.name),
        }
        std::thread::sleep(RECOVERY);
    }
    attempt()
}

/// Sets every key once. All servers then have the same data.
pub(crate) fn fill(load: &Load, servers: &[Servers], ways: &[Way], bar: &ProgressBar) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new().context("starting the client runtime")?;
    bar.inc_length(servers.len() as u64);
    bar.inc(1);
    // In this order, few groups are awake at a time. The heartbeats of thousands need more than two cores.
    let mut by_slot = Vec::from_iter(0..load.keys);
    by_slot.sort_by_cached_key(|key| crema_core::slot_of(0, load::key_name(*key).as_bytes()));
    for (i, own) in servers.iter().enumerate() {
        let Some(way) = ways.iter().find(|way| way.servers == i) else { continue };
        bar.set_message(format!("filling {}", way.name));
        let targets = match own {
            // Clients that fill do not look for leaders.
            Servers::Crema(dev) => {
                any_node(dev).into_iter().map(|node| Target { keys: Some(by_slot[..].into()), ..node }).collect()
            }
            Servers::Others { .. } => way.targets(own, load.keys)?,
        };
        let plan = load.plan(targets, 16, Duration::ZERO);
        repeated(way, || match runtime.block_on(load::run(&plan, Operation::Fill)).context("the load")?.wrong {
            0 => Ok(()),
            wrong => Err(Failure::new(format!("{wrong} keys could not be set"))),
        })
        .context(format!("filling {}", way.name))?;
        bar.inc(1);
    }
    Ok(())
}

/// Gives the servers of these ways the same long warm-up: single writes, and then pipelines.
pub(crate) fn settle<'a>(
    load: &Load,
    servers: &[Servers],
    ways: impl Iterator<Item = &'a Way>,
    bar: &ProgressBar,
) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new().context("starting the client runtime")?;
    let mut settled = BTreeSet::new();
    for way in ways.filter(|way| settled.insert(way.servers)) {
        let step = format!("warming up {}", way.name);
        bar.set_message(step.clone());
        for pipeline in [1, 16] {
            let plan = load.plan(way.targets(&servers[way.servers], load.keys)?, pipeline, SETTLING);
            runtime.block_on(load::run(&plan, Operation::Set)).context(&step)?;
        }
    }
    Ok(())
}

/// The outcome of each phase and way. Ways are known by their place in the list.
pub(crate) fn run(
    load: &Load,
    servers: &[Servers],
    ways: &[Way],
    phases: &[Phase],
    bar: &ProgressBar,
) -> Result<BTreeMap<(Phase, usize), Outcome>> {
    let runtime = tokio::runtime::Runtime::new().context("starting the client runtime")?;
    bar.inc_length((ways.len() * phases.len() * load.rounds as usize) as u64);
    let mut samples: BTreeMap<(Phase, usize), Vec<Sample>> = BTreeMap::new();
    for round in 0..load.rounds {
        for phase in phases {
            let mut order: Vec<usize> = (0..ways.len()).collect();
            // So that no system always comes after the same one.
            if round % 2 == 1 {
                order.reverse();
            }
            for i in order {
                let way = &ways[i];
                bar.set_message(format!("{}: {}", phase.heading(), way.name));
                let sample = repeated(way, || measure(load, way, &servers[way.servers], *phase, &runtime));
                samples.entry((*phase, i)).or_default().push(sample.context(format!(
                    "{}: {}",
                    way.name,
                    phase.heading()
                ))?);
                bar.inc(1);
            }
        }
    }
    let outcome = |(phase, i): &(Phase, usize), own: &[Sample]| {
        let reference = ways.iter().position(|way| ways[*i].reference.as_ref() == Some(&way.name));
        summarize(own, reference.and_then(|reference| samples.get(&(*phase, reference))).map(Vec::as_slice))
    };
    Ok(samples.iter().map(|(key, own)| (*key, outcome(key, own))).collect())
}

fn measure(
    load: &Load,
    way: &Way,
    servers: &Servers,
    phase: Phase,
    runtime: &tokio::runtime::Runtime,
) -> Result<Sample> {
    let targets = match (phase, servers) {
        // The script's keys have one leader.
        (Phase::Script, Servers::Crema(dev)) if matches!(way.clients, Clients::AtLeaders) => {
            vec![leader_of(dev, QUEUE_KEYS)?]
        }
        _ => way.targets(servers, load.keys)?,
    };
    let (operation, pipeline, rate) = phase.load(&targets)?;
    let run = |duration| {
        runtime
            .block_on(load::run_at(&load.plan(targets.clone(), pipeline, duration), operation, rate))
            .context("the load")
    };
    run(WARM_UP)?;
    let (before, threads_before) = (servers.usage()?, servers.thread_times()?);
    // The system counts processor time in steps of 10 ms, and a low rate needs few of them.
    let measured = run(Duration::from_secs(load.seconds.max(if rate.is_some() { 2 } else { 1 })))?;
    let after = servers.usage()?;
    let (thread, node) = busiest(&threads_before, &servers.thread_times()?);
    if measured.wrong > 0 {
        return Err(Failure::new(format!("{} wrong replies", measured.wrong)));
    }
    let operations = (measured.per_second * measured.seconds).max(1.0);
    let times = [after.cpu.saturating_sub(before.cpu), thread, node];
    let [cpu_us, busiest_us, busiest_node_us] = times.map(|time| time.as_secs_f64() * 1e6 / operations);
    Ok(Sample { measured, cpu_us, busiest_us, busiest_node_us, rss_bytes: after.rss_bytes })
}

fn summarize(own: &[Sample], reference: Option<&[Sample]>) -> Outcome {
    let of = |pick: fn(&Sample) -> f64| median(own.iter().map(pick));
    Outcome {
        per_second: of(|s| s.measured.per_second),
        p50_ms: of(|s| s.measured.p50_ms),
        p99_ms: of(|s| s.measured.p99_ms),
        cpu_us: of(|s| s.cpu_us),
        busiest_us: of(|s| s.busiest_us),
        busiest_node_us: of(|s| s.busiest_node_us),
        rss_bytes: of(|s| s.rss_bytes as f64) as u64,
        against_reference: reference.map(|other| Ratios {
            per_second: Ratio::of(own, other, |s| s.measured.per_second),
            cpu: Ratio::of(own, other, |s| s.cpu_us),
        }),
        rounds: own.to_vec(),
    }
}

/// A table with a row for each way.
pub(crate) fn phase_table(phase: Phase, ways: &[Way], outcomes: &BTreeMap<(Phase, usize), Outcome>) -> String {
    let row = |(i, way): (usize, &Way)| {
        let own = &outcomes[&(phase, i)];
        let ratio = |pick: fn(Ratios) -> Ratio| {
            own.against_reference.map_or("–".to_owned(), |ratios| pick(ratios).to_string())
        };
        vec![
            way.name.clone(),
            thousands(own.per_second),
            ratio(|ratios| ratios.per_second),
            format!("{:.2}", own.p50_ms),
            format!("{:.2}", own.p99_ms),
            format!("{:.1}", own.cpu_us),
            ratio(|ratios| ratios.cpu),
            thousands(megabytes(own.rss_bytes)),
        ]
    };
    let rows: Vec<Vec<String>> = ways.iter().enumerate().map(row).collect();
    table(&["", "per second", "×", "p50 ms", "p99 ms", "CPU µs", "×", "MB"], &rows)
}

/// The throughput and the processor time of the phases. Phases with a fixed rate show the latency.
pub(crate) fn panels(phases: &[Phase], ways: &[Way], outcomes: &BTreeMap<(Phase, usize), Outcome>) -> Vec<Panel> {
    let column = |phase: Phase, title: &str, pick: fn(&Outcome) -> f64| {
        Column::new(title, (0..ways.len()).map(|i| pick(&outcomes[&(phase, i)])))
    };
    let panel = |title: &str, columns: Vec<Column>| {
        let rows = ways.iter().map(|way| (way.name.clone(), way.ours)).collect();
        Panel { title: title.to_owned(), rows, columns }
    };
    let full = |pick: fn(&Outcome) -> f64| {
        let full = phases.iter().filter(|phase| matches!(phase, Phase::Set(_) | Phase::Get(_)));
        full.map(|phase| column(*phase, &phase.heading(), pick)).collect::<Vec<_>>()
    };
    let mut panels = vec![
        panel("Commands per second: longer bars are better", full(|outcome| outcome.per_second)),
        panel(
            "Processor time of all servers for each command, in µs: shorter bars are better",
            full(|outcome| outcome.cpu_us),
        ),
    ];
    let mixed = phases.iter().filter(|phase| matches!(phase, Phase::MostlyGet(_) | Phase::Script));
    let mixed = Vec::from_iter(mixed.map(|phase| column(*phase, &phase.heading(), |outcome| outcome.per_second)));
    if !mixed.is_empty() {
        panels.insert(1, panel("Mixed commands and scripts per second: longer bars are better", mixed));
    }
    for phase in phases {
        if let Phase::SetAtRate(rate) = phase {
            let title =
                format!("Latency of SET at {} per second, in ms: shorter bars are better", thousands((*rate).into()));
            let median = column(*phase, "median", |outcome| outcome.p50_ms);
            let p99 = column(*phase, "99th percentile", |outcome| outcome.p99_ms);
            panels.push(panel(&title, vec![median, p99]));
        }
    }
    panels
}

impl Outcome {
    /// An object for other programs. `more` are fields that only one command has.
    pub(crate) fn json(&self, phase: Phase, way: &Way, more: Value) -> Value {
        let mut row = json!({
            "system": way.name, "op": phase.operation(), "mode": phase.mode(), "ops_per_s": self.per_second,
            "p50_us": self.p50_ms * 1e3, "p99_us": self.p99_ms * 1e3, "rss_bytes": self.rss_bytes,
            "server_cpu_us": self.cpu_us, "reference": way.reference,
            "ops_ratio": self.against_reference.map(|ratios| ratios.per_second.median),
            "ops_ratio_range": self.against_reference.map(|ratios| ratios.per_second.range),
            "server_cpu_ratio": self.against_reference.map(|ratios| ratios.cpu.median),
            "rounds": Vec::from_iter(self.rounds.iter().map(|round| round.measured.per_second)),
        });
        if let (Value::Object(row), Value::Object(more)) = (&mut row, more) {
            row.extend(more);
        }
        row
    }
}

#[derive(clap::Args)]
pub(crate) struct Output {
    /// Writes the results to this file, for other programs.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Writes the results and a plot of them to this directory.
    #[arg(long, value_name = "DIR")]
    save: Option<PathBuf>,
}

impl Output {
    /// `draw` writes the plot.
    pub(crate) fn write(&self, name: &str, results: &Value, draw: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        let write = |path: &Path| {
            std::fs::write(path, format!("{results:#}\n")).context(format!("writing {}", path.display()))?;
            println!("written: {}", path.display());
            Ok(())
        };
        if let Some(path) = &self.json {
            write(path)?;
        }
        if let Some(dir) = &self.save {
            std::fs::create_dir_all(dir).context(format!("creating {}", dir.display()))?;
            write(&dir.join(format!("{name}.json")))?;
            let plot = dir.join(format!("{name}.svg"));
            draw(&plot)?;
            println!("written: {}", plot.display());
        }
        Ok(())
    }
}
