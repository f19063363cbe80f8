//! Fault scenarios with real clusters under recorded load: a node pauses, is killed, or is cut off.
//!
//! The fault hits the node with the most leaders. Clients use shards that it leads, and one that it does not lead.
//! Readers ask its gateway all the time, because a deposed leader could return stale values.

use super::cluster::{Cluster, Keeps};
use super::load::tag_per_shard;
use super::netns::{Network, Traffic};
use super::pipelining::Pipelining;
use super::ports::Use;
use super::recorder::{Outcomes, Recorder, Spec};
use super::resp::{Client, Value};
use super::{Context, Failure, Result, binary, eventually};
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Nodes of a cluster, unless an option says otherwise.
pub const NODES: u64 = 3;
/// Shards of each cluster.
pub const SHARDS: u32 = 16;
/// Time limit after a fault. Twice as long for an unoptimised build.
pub(super) const WRITABLE: Duration = Duration::from_secs(if cfg!(debug_assertions) { 20 } else { 10 });
/// For things that should take a moment.
pub(super) const SOON: Duration = Duration::from_secs(120);
/// Longer than the request deadline of 5 s, so that clients get the gateway's error.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(15);
/// For writers that continue with other commands during a fault.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Short, so that each answer belongs to a recent request.
pub(super) const READ_TIMEOUT: Duration = Duration::from_millis(200);
const READERS_AT_VICTIM: usize = 24;
pub(super) const PROGRESS: u64 = 20;

/// Options of a run.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Directory for all histories. `None`: only failures are kept.
    pub history: Option<PathBuf>,
    /// For file names.
    pub round: u64,
    /// Also run the long faults.
    pub all: bool,
    /// `None` for [`NODES`]. With more, each node lacks some shards.
    pub nodes: Option<u64>,
}

/// The result of one fault.
#[derive(Clone, Debug)]
pub struct Report {
    /// The fault.
    pub fault: &'static str,
    /// The node with the fault.
    pub victim: u64,
    /// Outcomes of all commands.
    pub total: Outcomes,
    /// Outcomes at the victim.
    pub at_victim: Outcomes,
    /// Answered requests in pipelines.
    pub pipelined: u64,
    /// Time after the fault until every shard accepted a write.
    pub writable_after: Duration,
    /// Time to judge the history.
    pub judged_in: Duration,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { fault, victim, total, at_victim, pipelined, writable_after, judged_in } = self;
        write!(f, "{fault}: {total} (node {victim}, with the fault: {at_victim}); ")?;
        write!(f, "{pipelined} answered in pipelines; writable after {writable_after:.1?}; judged in {judged_in:.1?}")
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Requests {
    MayFail,
    MustNotFail,
}

/// Pauses a node for 1 s and 10 s, then kills it. In a larger cluster, replicas also move while the nodes starve.
pub fn on_loopback(options: &Options, report: &mut dyn FnMut(&Report)) -> Result<()> {
    let mut cluster = Cluster::ready_keeping(Keeps::Memory, options.nodes.unwrap_or(NODES), SHARDS, &[])?;
    let mut run = Run { cluster: &mut cluster, options, report };
    let result = run
        .fault("pause-1s", Requests::MayFail, |cluster, victim| pause(cluster, victim, Duration::from_secs(1)))
        .and_then(|()| {
            run.fault("pause-10s", Requests::MayFail, |cluster, victim| pause(cluster, victim, Duration::from_secs(10)))
        })
        .and_then(|()| match options.nodes > Some(NODES) {
            true => run.fault("starved-moves", Requests::MayFail, super::starved::move_replicas),
            false => Ok(()),
        })
        .and_then(|()| run.fault("kill", Requests::MayFail, Cluster::kill));
    keep_failed(&cluster, result)
}

/// Runs the partitions. Check [`super::netns::available`] first.
pub fn in_namespaces(options: &Options, report: &mut (dyn FnMut(&Report) + Send)) -> Result<()> {
    // A build may need the network of the machine.
    binary::crema()?;
    let nodes = options.nodes.unwrap_or(NODES);
    let net = Arc::new(Network::new(nodes)?);
    let inside = net.clone();
    net.within(move || {
        let mut cluster = Cluster::ready_in(inside.clone(), nodes, SHARDS, &[])?;
        let mut run = Run { cluster: &mut cluster, options, report };
        let result = partitions(&mut run, &inside);
        keep_failed(&cluster, result)
    })?
}

fn partitions(run: &mut Run<'_>, net: &Network) -> Result<()> {
    use Requests::{MayFail, MustNotFail};
    let seconds = Duration::from_secs;
    // Longer than the request deadline, so that waiting requests are answered during the fault.
    run.cut(net, "partition", MayFail, seconds(6), |n, victim| n.isolate(victim, Traffic::All))?;
    // The node receives messages, but must not act as a leader.
    run.cut(net, "outgoing-cut", MayFail, seconds(4), |n, victim| n.cut_outgoing(victim, Traffic::Frames))?;
    run.cut(net, "incoming-cut", MayFail, seconds(4), |n, victim| n.cut_incoming(victim, Traffic::Frames))?;
    // The others depose the node while it is paused. Then it is cut off, and requests are waiting. Only its clock can
    // show that it must not answer.
    run.fault("pause-and-cut", MayFail, |cluster, victim| {
        cluster.process(victim).signal(Signal::STOP)?;
        net.isolate(victim, Traffic::All)?;
        std::thread::sleep(seconds(3));
        cluster.process(victim).signal(Signal::CONT)?;
        std::thread::sleep(seconds(2));
        net.heal()
    })?;
    // Gossip reports all nodes as alive.
    run.cut(net, "raft-cut", MayFail, seconds(4), |n, victim| n.isolate(victim, Traffic::Raft))?;
    // Leaders do not depend on gossip, so no request may fail.
    run.cut(net, "gossip-cut", MustNotFail, seconds(6), |n, victim| n.isolate(victim, Traffic::Gossip))?;
    if run.options.all {
        // Without acknowledgements, TCP also stops in the other direction.
        run.cut(net, "outgoing-cut-long", MayFail, seconds(8), |n, victim| n.cut_outgoing(victim, Traffic::All))?;
        run.cut(net, "incoming-cut-long", MayFail, seconds(8), |n, victim| n.cut_incoming(victim, Traffic::All))?;
        run.cut(net, "gossip-cut-long", MustNotFail, seconds(20), |n, victim| n.isolate(victim, Traffic::Gossip))?;
    }
    Ok(())
}

fn pause(cluster: &mut Cluster, victim: u64, time: Duration) -> Result<()> {
    cluster.process(victim).signal(Signal::STOP)?;
    std::thread::sleep(time);
    cluster.process(victim).signal(Signal::CONT)
}

/// Keeps the logs of a failed run.
pub(super) fn keep_failed(cluster: &Cluster, result: Result<()>) -> Result<()> {
    result.inspect_err(|_| cluster.scratch().keep())
}

struct Run<'a> {
    cluster: &'a mut Cluster,
    options: &'a Options,
    report: &'a mut dyn FnMut(&Report),
}

impl Run<'_> {
    fn cut(
        &mut self,
        net: &Network,
        name: &'static str,
        requests: Requests,
        time: Duration,
        cut: impl FnOnce(&Network, u64) -> Result<()>,
    ) -> Result<()> {
        self.fault(name, requests, |_, victim| {
            cut(net, victim)?;
            std::thread::sleep(time);
            net.heal()
        })
    }

    fn fault(
        &mut self,
        name: &'static str,
        requests: Requests,
        fault: impl FnOnce(&mut Cluster, u64) -> Result<()>,
    ) -> Result<()> {
        self.judged_fault(name, requests, fault).context(name)
    }

    fn judged_fault(
        &mut self,
        name: &'static str,
        requests: Requests,
        fault: impl FnOnce(&mut Cluster, u64) -> Result<()>,
    ) -> Result<()> {
        let cluster = &mut *self.cluster;
        let victim = cluster.node_with_most_leaders()?;
        let tags = tags_of(&cluster.leaders(victim)?, victim);
        let nodes = cluster.running();
        let recorder = Recorder::start(name, clients(cluster, &nodes, victim, requests), tags.clone())?;
        let with_timeouts =
            |node: &u64| [LONG_TIMEOUT, SHORT_TIMEOUT].map(|time| (cluster.addr(*node, Use::Redis), time));
        // On a busy machine, their scripts can let other writes fail.
        let senders = nodes.iter().filter(|_| requests == Requests::MayFail).flat_map(with_timeouts);
        let pipelining = Pipelining::start(name, senders.collect(), tags)?;
        recorder.wait_answers(&nodes, PROGRESS, SOON).context("before the fault")?;
        fault(cluster, victim)?;
        let healed = Instant::now();

        let gateways: Vec<_> = cluster.running().into_iter().map(|n| (n, cluster.addr(n, Use::Redis))).collect();
        let writable = wait_writable(cluster, name).map(|_| healed.elapsed());
        let progress = recorder.wait_answers(&cluster.running(), PROGRESS, SOON).context("after the fault");
        let addrs: Vec<_> = gateways.iter().map(|(_, addr)| *addr).collect();
        let progress = progress.and_then(|()| pipelining.wait_answers(&addrs, PROGRESS / 4, SOON));
        // Judged even after a timeout, because the history may show the cause.
        let pipelined = pipelining.finish(&addrs, SOON);
        let recorded = recorder.finish(&gateways, SOON)?;
        let file = match &self.options.history {
            Some(directory) => directory.join(format!("{}-{name}.jsonl", self.options.round)),
            None => cluster.scratch().path().join(format!("history-{name}.jsonl")),
        };
        recorded.write(&file)?;
        let total = recorded.total();
        let start = Instant::now();
        let judged = recorded.judge().context(format!("history {}", file.display()));
        let judged_in = start.elapsed();
        let suffered = match requests {
            Requests::MustNotFail if total.refused + total.unknown + recorded.unreachable > 0 => Err(Failure::new(
                format!("requests failed ({total}, {} unreachable): {:#?}", recorded.unreachable, recorded.refusals),
            )),
            _ => Ok(()),
        };
        let pipelined = judged.and(pipelined)?;
        progress.and(suffered).and_then(|()| healthy(cluster))?;
        let at_victim = recorded.outcomes.get(&victim).copied().unwrap_or_default();
        (self.report)(&Report {
            fault: name,
            victim,
            total,
            at_victim,
            pipelined,
            writable_after: writable?,
            judged_in,
        });
        Ok(())
    }
}

/// Tags for two shards of `victim`, and for one of another node.
fn tags_of(leaders: &BTreeMap<u64, Vec<u32>>, victim: u64) -> Vec<String> {
    let tags = tag_per_shard(SHARDS);
    let led = leaders.get(&victim).into_iter().flatten().take(2);
    let others = leaders.iter().filter(|(node, _)| **node != victim).flat_map(|(_, shards)| shards).take(1);
    led.chain(others).map(|shard| tags[*shard as usize].clone()).collect()
}

/// Many readers at the victim: a stale answer can only show if a request arrives before the node learns that it was
/// deposed.
fn clients(cluster: &Cluster, nodes: &[u64], victim: u64, requests: Requests) -> Vec<Spec> {
    let mut specs = Vec::new();
    for node in nodes {
        let mut add = |writes, timeout| {
            // Otherwise a short timeout would count as a failure.
            let timeout = if requests == Requests::MustNotFail { LONG_TIMEOUT } else { timeout };
            specs.push(Spec { gateway: *node, addr: cluster.addr(*node, Use::Redis), writes, timeout });
        };
        add(true, LONG_TIMEOUT);
        add(true, SHORT_TIMEOUT);
        for _ in 0..if *node == victim { READERS_AT_VICTIM } else { 2 } {
            add(false, READ_TIMEOUT);
        }
    }
    specs
}

/// Describes the slowest write.
pub(super) fn wait_writable(cluster: &Cluster, name: &str) -> Result<String> {
    let deadline = Instant::now() + WRITABLE;
    let mut slowest = (Duration::ZERO, 0, 0);
    for node in cluster.running() {
        for (shard, tag) in tag_per_shard(SHARDS).iter().enumerate() {
            let start = Instant::now();
            let left = deadline.saturating_duration_since(Instant::now());
            eventually(&format!("a write to shard {shard} through node {node} after the fault"), left, || {
                let mut client = Client::connect(cluster.addr(node, Use::Redis), LONG_TIMEOUT).context("connecting")?;
                match client.call(&format!("SET {{{tag}}}:{name}:probe {node}")).context("SET")? {
                    reply if reply == Value::ok() => Ok(()),
                    other => Err(Failure::new(format!("{other:?}"))),
                }
            })?;
            slowest = slowest.max((start.elapsed(), node, shard));
        }
    }
    let (took, node, shard) = slowest;
    Ok(format!("{took:.1?} for shard {shard} through node {node}"))
}

pub(super) fn healthy(cluster: &mut Cluster) -> Result<()> {
    for node in cluster.running() {
        let process = cluster.process(node);
        if let Some(status) = process.ended()? {
            return Err(Failure::new(format!("node {node} ended: {status}")));
        }
        if process.stderr().contains("panicked") || process.stdout().contains("panicked") {
            return Err(Failure::new(format!("node {node} panicked")));
        }
    }
    Ok(())
}
