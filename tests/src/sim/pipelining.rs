//! Clients that send [`Pipelines`]. Each does what a Redis connection does: it plans its requests one after another, and
//! asks the production [`Order`] when to send them.

use super::caches::{Caches, Turn};
use super::collections::request::{PATIENCE, bytes_of, plan};
use super::faults::{Fault, Faults};
use super::world::{Finished, MS, World};
use crate::pipelines::{End, Pipelines, Request, all_answered};
use crate::process::load::tag_per_shard;
use crate::process::resp::{self, Value};
use crema_core::command::OwnedArgs;
use crema_core::{Epoch, NodeId};
use crema_shard::client::request::{Load, Order, Pending, Planned, Routing, Rule};
use crema_shard::sim::rng::Rng;
use crema_shard::{ClientResult, ConnId, ReadLevel, Refusal, Token};
use std::collections::BTreeMap;

const CLIENTS: u64 = 12;
/// The timers after those of the clients.
const CACHE_TIMERS: u64 = 8;
/// With more, the clients would rarely meet at a key.
const MOST_SHARDS: usize = 4;

struct Client {
    node: NodeId,
    /// See [`World::process`].
    process: u64,
    conn: ConnId,
    order: Order,
    /// Requests of earlier pipelines.
    before: u64,
    call: u64,
    /// Empty between two pipelines.
    pipeline: Vec<Request>,
    /// Of the requests that have had their turn.
    ends: Vec<End>,
    waiting: Option<(Planned, Epoch)>,
    /// Each with its position in the pipeline.
    open: BTreeMap<Token, (usize, Load, Pending)>,
}

/// The clients, and their history.
pub struct Pipelining {
    rng: Rng,
    rule: Rule,
    first_timer: u64,
    clients: Vec<Client>,
    /// Each use of a cached value is a read in the history.
    caches: Option<Caches>,
    /// After how many turns of 1,000 a node forgets its holds.
    lost_holds: u64,
    /// Most nanoseconds between two turns of a client. With few writes, values stay in the caches.
    pause: u64,
    /// Counts calls and results, which can have the same simulated time.
    time: u64,
    /// Whether the last pipeline that has ended got all its answers. See [`Pipelining::read_all`].
    pub has_read_all: bool,
    /// What has ended.
    pub pipelines: Pipelines,
}

impl Pipelining {
    /// Starts the timers of the clients, from `first_timer` on. If shards split, keys begin together that can be separated.
    /// If they merge, any keys can meet.
    pub fn new(world: &mut World, mut rng: Rng, first_timer: u64, faults: &Faults) -> Pipelining {
        let rule = if rng.permille(250) { Rule::Strict } else { Rule::Queues };
        let begin_together = faults.has(Fault::Split) && world.options().shards <= 2;
        let tags = tag_per_shard(if begin_together { 4 } else { world.options().shards })
            .into_iter()
            .take(MOST_SHARDS)
            .collect();
        let mut pipelines = Pipelines::new(rng.fork(), "pipelines", tags, rule == Rule::Strict);
        pipelines.tags_may_meet = begin_together || faults.has(Fault::Merge);
        let mut clients = Vec::new();
        for timer in first_timer..first_timer + CLIENTS {
            world.remind(rng.below(50 * MS), timer);
            clients.push(Client::connect(world, *rng.pick(&world.alive())));
        }
        let caches = rng.permille(350).then(|| Caches::new(world, rng.fork()));
        (0..CACHE_TIMERS)
            .filter(|_| caches.is_some())
            .for_each(|i| world.remind(rng.below(50 * MS), first_timer + CLIENTS + i));
        let lost_holds = *rng.pick(&[0, 0, 30, 200]);
        let pause = if caches.is_some() && rng.permille(500) { 600 * MS } else { 150 * MS };
        Pipelining {
            rng,
            rule,
            pause,
            first_timer,
            clients,
            caches,
            lost_holds,
            time: 0,
            has_read_all: false,
            pipelines,
        }
    }

    /// Lets the client of this timer act. It starts a pipeline only while the load is `active`.
    pub fn turn(&mut self, world: &mut World, timer: u64, active: bool) {
        if timer >= self.first_timer + CLIENTS {
            return self.read_cache(world, timer, active);
        }
        let i = (timer - self.first_timer) as usize;
        let Some(client) = self.clients.get_mut(i) else { return };
        world.remind(self.rng.range(MS, self.pause), timer);
        if active && self.rng.permille(self.lost_holds) {
            world.end_holds(client.node);
        }
        if !client.is_connected(world) || self.rng.permille(10) {
            self.reconnect(world, i);
        } else if active
            && client.pipeline.is_empty()
            && world.host(client.node).is_some_and(|host| !host.view().shards.is_empty())
        {
            self.time += 1;
            (client.call, client.pipeline) = (self.time, self.pipelines.draw());
            self.advance(world, i);
        }
    }

    fn read_cache(&mut self, world: &mut World, timer: u64, active: bool) {
        let Some(caches) = &mut self.caches else { return };
        world.remind(caches.pause(), timer);
        let (request, key) = self.pipelines.draw_get();
        if active && let Turn::Uses(value) = caches.turn(world, timer as usize % 2, &key) {
            self.time += 2;
            self.pipelines.record(
                self.time - 1,
                &[request],
                &[Some((self.time, value.map_or(Value::Nil, Value::Bulk)))],
            );
        }
    }

    /// Sends requests until one must wait. Records the pipeline if it has ended.
    fn advance(&mut self, world: &mut World, i: usize) {
        let client = &mut self.clients[i];
        while let Some((planned, epoch)) = client.waiting.take().or_else(|| client.plan_next(world, self.rule)) {
            let (at, load) = (client.ends.len(), planned.request.load);
            let is_refused = client.order.refuses(self.rule, load, client.before + at as u64);
            if !is_refused && client.order.delays(self.rule, load, epoch) {
                assert!(!client.open.is_empty(), "{:?} waits for nothing", planned.request);
                client.waiting = Some((planned, epoch));
                break;
            }
            client.order.open(load, epoch);
            client.ends.push(None);
            if is_refused {
                client.end((at, load, planned.reply), self.time, &ClientResult::NotApplied(Refusal::AfterFailure));
            } else if let Some(token) = world.enter_planned(
                (client.node, client.conn),
                (planned.request, epoch),
                ReadLevel::Linearizable,
                PATIENCE,
            ) {
                client.open.insert(token, (at, load, planned.reply));
            }
        }
        if client.ends.len() == client.pipeline.len() && client.open.is_empty() {
            self.has_read_all = all_answered(&client.ends);
            self.record(i);
        }
    }

    fn record(&mut self, i: usize) {
        let Client { before, call, pipeline, ends, .. } = &mut self.clients[i];
        *before += pipeline.len() as u64;
        self.pipelines.record(*call, &std::mem::take(pipeline), &std::mem::take(ends));
    }

    fn reconnect(&mut self, world: &mut World, i: usize) {
        self.record(i);
        let (client, alive) = (&mut self.clients[i], world.alive());
        if client.is_connected(world) {
            world.close(client.node, client.conn);
        }
        let node = if alive.is_empty() { client.node } else { *self.rng.pick(&alive) };
        *client = Client::connect(world, node);
    }

    /// Looks at the new results. It leaves them in the world.
    pub fn take(&mut self, world: &mut World) {
        // A request that is sent here can add a result at once.
        let mut seen = 0;
        while let Some(finished @ Finished { conn, token, result }) = world.finished.get(seen) {
            seen += 1;
            self.caches.iter_mut().for_each(|caches| caches.take(finished));
            let Some(i) = self.clients.iter().position(|client| client.conn == *conn) else { continue };
            let client = &mut self.clients[i];
            let Some(request) = client.open.remove(token) else { continue };
            self.time += 1;
            client.end(request, self.time, result);
            if client.is_connected(world) {
                self.advance(world, i);
            }
        }
        self.caches.iter_mut().for_each(|caches| caches.invalidate(world));
    }

    /// Disconnects all clients.
    pub fn close(&mut self, world: &mut World) {
        (0..self.clients.len()).for_each(|i| self.reconnect(world, i));
        self.clients.clear();
        self.caches.take().into_iter().for_each(|mut caches| caches.close(world));
    }

    /// Reads all keys. Call this after [`Pipelining::close`].
    pub fn read_all(&mut self, world: &mut World) {
        let client = Client::connect(world, *self.rng.pick(&world.alive()));
        (self.time, self.has_read_all) = (self.time + 1, false);
        self.clients.push(Client { call: self.time, pipeline: self.pipelines.last_reads(), ..client });
        self.advance(world, 0);
    }
}

impl Client {
    fn connect(world: &mut World, node: NodeId) -> Client {
        let (process, conn) = (world.process(node), world.connect());
        let (order, (pipeline, ends, open)) = (Order::new(conn), Default::default());
        Client { node, process, conn, order, before: 0, call: 0, pipeline, ends, waiting: None, open }
    }

    fn is_connected(&self, world: &World) -> bool {
        world.host(self.node).is_some() && world.process(self.node) == self.process
    }

    fn plan_next(&mut self, world: &World, rule: Rule) -> Option<(Planned, Epoch)> {
        let (commands, view) = (self.pipeline.get(self.ends.len())?.commands(), world.host(self.node)?.view());
        let commands = Vec::from_iter(commands.iter().map(|words| OwnedArgs::new(words.iter().map(String::as_bytes))));
        let routing = Routing { pipeline: self.order.pipeline(rule), ..Routing::new(&view) };
        let planned = plan(routing, &commands).expect("a valid request");
        self.order.arrive(rule, planned.request.load, view.epoch);
        Some((planned, view.epoch))
    }

    fn end(&mut self, (at, load, reply): (usize, Load, Pending), time: u64, result: &ClientResult) {
        self.order.close(load, &reply, result);
        self.order.end_refusals_at(self.before + self.pipeline.len() as u64);
        self.ends[at] = Some((time, resp::decode(&mut &bytes_of(reply, result)[..], 0).expect("RESP")));
    }
}
