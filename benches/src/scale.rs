//! The work of the busiest node in simulated clusters of several sizes.
//!
//! The simulator counts each node's frames and steps. A step is a request that the node takes from a client or serves for
//! another node, or a write that it applies. Two loads on a real cluster give the processor time of both.

use crate::dev::Dev;
use crate::load::{self, Operation, Plan, Random, Target};
use crate::servers;
use crate::stats::{median, table};
use bytes::Bytes;
use crema_core::command::{List, OwnedArgs};
use crema_core::{Incarnation, NodeId, Reply};
use crema_shard::message::Kind;
use crema_shard::sim::{LiveNode, Observer, Options, Stepped, US, World};
use crema_shard::{ClientResult, Host, NodeRequest};
use crema_tests::process::ports::Use;
use crema_tests::process::{Failure, Result};
use crema_tests::sim::model::Command;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(10);
const KEYS: u32 = 100_000;
const VALUE_BYTES: u32 = 128;
/// Each has one subscriber.
const CHANNELS_PER_NODE: u64 = 8;
const WARM_UP: Duration = Duration::from_millis(600);
/// Of a count. Each pair of nodes exchanges heartbeats in this time.
const SPAN: Duration = Duration::from_millis(1500);
/// At its gateway, and at three replicas.
const STEPS_PER_WRITE: f64 = 4.0;
const COST_ROUNDS: usize = 5;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Each cluster has one shard for each node.
    #[arg(long, value_delimiter = ',', default_value = "3,9,27,81", value_parser = clap::value_parser!(u64).range(3..=243))]
    nodes: Vec<u64>,
    /// Requests per second for each node.
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(100..=100_000))]
    rate: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    Set,
    Get,
    Publish,
}

/// With whether the client asks the key's leader.
const LOADS: [(&str, Request, bool); 5] = [
    ("GET, cluster client", Request::Get, true),
    ("GET, any node", Request::Get, false),
    ("PUBLISH, any node", Request::Publish, false),
    ("SET, cluster client", Request::Set, true),
    ("SET, any node", Request::Set, false),
];

/// Microseconds. Sender and receiver of a frame each pay for it.
#[derive(Clone, Copy)]
struct Costs {
    frame: f64,
    step: f64,
}

/// The microseconds of each node.
#[derive(Clone)]
struct Work {
    costs: Costs,
    by_node: Arc<Mutex<BTreeMap<NodeId, f64>>>,
}

impl Work {
    fn add(&self, nodes: impl IntoIterator<Item = NodeId>, micros: f64) {
        let mut all = self.by_node.lock().expect("no panic while held");
        nodes.into_iter().for_each(|node| *all.entry(node).or_default() += micros);
    }

    fn take_most(&self) -> f64 {
        std::mem::take(&mut *self.by_node.lock().expect("no panic while held")).into_values().fold(0.0, f64::max)
    }
}

impl Observer for Work {
    fn restarted(&mut self, _: NodeId, _: Incarnation) {}
    fn after_step(&mut self, _: Stepped<'_>, _: &mut Vec<String>) {}
    fn across(&mut self, _: NodeId, _: &[LiveNode<'_>], _: &mut Vec<String>) {}
    fn sent(&mut self, (from, _): (NodeId, Incarnation), to: NodeId, _: &Bytes, _: &Host, _: &mut Vec<String>) {
        self.add([from, to], self.costs.frame);
    }
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let costs = measure_costs()?;
    println!("Measured: {:.1} µs for each end of a frame, {:.1} µs for a step.", costs.frame, costs.step);
    if costs.frame <= 0.0 || costs.step <= 0.0 {
        return Err(Failure::new("the machine is too noisy for these costs: try again"));
    }
    let columns = args.nodes.iter().map(|nodes| simulate(*nodes, args.rate, costs)).collect::<Result<Vec<_>>>()?;
    let (idle, columns): (Vec<f64>, Vec<_>) = columns.into_iter().unzip();
    let row = |(i, (name, ..)): (usize, (&str, Request, bool))| {
        let cells = columns.iter().map(|column| format!("{:.1} ({:.2})", column[i], columns[0][i] / column[i]));
        Vec::from_iter([name.to_owned()].into_iter().chain(cells))
    };
    let names = Vec::from_iter(args.nodes.iter().map(|nodes| format!("{nodes} nodes")));
    let header = Vec::from_iter([""].into_iter().chain(names.iter().map(String::as_str)));
    println!("Simulated: µs of the busiest node for each request of its share, and the part of linear growth");
    let idle =
        ["idle, % of a core".to_owned()].into_iter().chain(idle.iter().map(|part| format!("{:.1}", part * 100.0)));
    print!("{}", table(&header, &Vec::from_iter(LOADS.into_iter().enumerate().map(row).chain([idle.collect()]))));
    Ok(())
}

/// With few clients, a write needs many more frames than with many clients.
fn measure_costs() -> Result<Costs> {
    let dev = Dev::start(3, 3, &["--processes"])?;
    let totals = || -> Result<[f64; 2]> {
        let cpu = servers::usage(vec![dev.pid()])?.cpu;
        Ok([cpu.as_secs_f64() * 1e6, 2.0 * dev.counter("crema_peer_sent_frames_total")? as f64])
    };
    let per_write = |clients| -> Result<[f64; 2]> {
        let targets = dev.addrs(Use::Redis).into_iter().map(Target::anything).collect();
        let plan = Plan {
            targets,
            clients,
            pipeline: 16,
            keys: KEYS,
            value_bytes: VALUE_BYTES,
            duration: Duration::from_secs(1),
        };
        let (before, measured, after) = (totals()?, load::without_errors(load::run(&plan, Operation::Set))?, totals()?);
        Ok([0, 1].map(|i| (after[i] - before[i]) / (measured.per_second * measured.seconds)))
    };
    let round = |_| {
        let ([many_us, many_frames], [few_us, few_frames]) = (per_write(48)?, per_write(3)?);
        let frame = (few_us - many_us) / (few_frames - many_frames);
        Ok(Costs { frame, step: (many_us - frame * many_frames) / STEPS_PER_WRITE })
    };
    let rounds = (0..COST_ROUNDS).map(round).collect::<Result<Vec<_>>>()?;
    Ok(Costs {
        frame: median(rounds.iter().map(|costs| costs.frame)),
        step: median(rounds.iter().map(|costs| costs.step)),
    })
}

/// Returns the part of a core that the busiest node needs without requests, and a figure for each of [`LOADS`].
fn simulate(nodes: u64, rate: u32, costs: Costs) -> Result<(f64, Vec<f64>)> {
    eprintln!("{nodes} nodes");
    let work = Work { costs, by_node: Arc::default() };
    let mut world =
        World::observed(Options { seed: 1, nodes, shards: nodes as u32, ..Options::default() }, Box::new(work.clone()));
    world.conditions.delay = (50 * US, 150 * US);
    world.run_for(Duration::from_secs(2));
    for channel in 0..nodes * CHANNELS_PER_NODE {
        let (conn, names) = (world.connect(), OwnedArgs::new([channel.to_string().as_bytes()]));
        let request = NodeRequest::Subscribe { kind: Kind::Channel, names: List::Args(names.args(), 0) };
        world.pubsub(NodeId(1 + channel % nodes), conn, &request, PATIENCE);
    }
    world.run_for(Duration::from_secs(4));
    world.finished.clear();
    work.take_most();
    world.run_for(SPAN);
    let idle = work.take_most() / 1e6 / SPAN.as_secs_f64();
    let measure = |(_, request, at_leader)| {
        // Nodes still watch those that the last load has used.
        world.run_for(Duration::from_secs(3));
        send(&mut world, &work, (request, at_leader), rate, WARM_UP)?;
        work.take_most();
        send(&mut world, &work, (request, at_leader), rate, SPAN)?;
        Ok(work.take_most() / (f64::from(rate) * SPAN.as_secs_f64()))
    };
    Ok((idle, LOADS.into_iter().map(measure).collect::<Result<_>>()?))
}

fn send(
    world: &mut World,
    work: &Work,
    (request, at_leader): (Request, bool),
    rate: u32,
    span: Duration,
) -> Result<()> {
    let (ids, mut random, value) = (world.ids(), Random::new(world.now()), vec![b'v'; VALUE_BYTES as usize]);
    let (view, pause) = (world.newest_view(), Duration::from_secs(1) / rate / ids.len() as u32);
    for _ in 0..span.as_nanos() / pause.as_nanos() {
        let key = load::key_name(random.below(KEYS));
        let route = view.as_ref().and_then(|view| view.shard(view.shard_of(crema_core::slot_of(0, key.as_bytes()))?));
        let (leader, route) = route
            .and_then(|route| Some((route.leader?, route)))
            .ok_or_else(|| Failure::new("a shard has no leader"))?;
        let (node, conn) =
            (if at_leader { leader } else { ids[random.below(ids.len() as u32) as usize] }, world.connect());
        let replicas = || Vec::from_iter(route.replicas.iter().map(|(node, ..)| *node));
        let channel = random.below(ids.len() as u32 * CHANNELS_PER_NODE as u32) as usize;
        let other = |server: NodeId| Vec::from_iter((server != node).then_some(server));
        let (token, servers) = match request {
            Request::Set => {
                (world.submit(node, conn, &key, true, Command::Set(value.clone()).encode(&key), PATIENCE), replicas())
            }
            // A follower has a lease under this load.
            Request::Get => (
                world.submit(node, conn, &key, false, Command::Get.encode(&key), PATIENCE),
                other(if replicas().contains(&node) { node } else { leader }),
            ),
            Request::Publish => {
                let name = channel.to_string();
                let publish = NodeRequest::Publish { kind: Kind::Channel, channel: name.as_bytes(), payload: &value };
                (Some(world.pubsub(node, conn, &publish, PATIENCE)), other(ids[channel % ids.len()]))
            }
        };
        token.ok_or_else(|| Failure::new("a node is not ready"))?;
        work.add(servers.into_iter().chain([node]), work.costs.step);
        world.run_for(pause);
    }
    if !world.run_until(PATIENCE, |world| world.unanswered() == 0) {
        return Err(Failure::new("a request has no answer"));
    }
    world.deliveries.clear();
    let is_right =
        |result: &ClientResult| matches!(result, ClientResult::Reply(Reply::Ok | Reply::Nil | Reply::Int(1)));
    if let Some(failed) = world.finished.drain(..).find(|done| !is_right(&done.result)) {
        return Err(Failure::new(format!("a request has failed: {:?}", failed.result)));
    }
    world.violations.pop().map_or(Ok(()), |violation| Err(Failure::new(violation)))
}
