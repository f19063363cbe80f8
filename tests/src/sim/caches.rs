//! Simulated clients that cache values. A cached value counts as a read at the moment when the client uses it, so the
//! check of the history finds stale caches.

use super::model::Value;
use super::world::{Finished, MS, World};
use crema_core::command::{List, OwnedArgs};
use crema_core::{NodeId, Op, Reply, encode_ops, operation::string::Get};
use crema_shard::sim::key_ref;
use crema_shard::sim::rng::Rng;
use crema_shard::{ClientRequest, ClientResult, ConnId, Content, NodeRequest, ReadLevel, Target, Token};
use std::collections::BTreeMap;
use std::time::Duration;

const TRACKING: NodeRequest<'static> = NodeRequest::TrackingOn { redirect: None, prefixes: None, no_loop: false };
const PATIENCE: Duration = Duration::from_secs(2);

/// What a client does in its turn.
pub enum Turn {
    /// Uses the value in its cache.
    Uses(Value),
    /// Has asked for the value.
    Asked(Token),
    /// Nothing.
    Waits,
}

struct Client {
    node: NodeId,
    conn: ConnId,
    /// See [`World::process`].
    process: u64,
    cache: BTreeMap<String, Value>,
    /// Keys that are being read, and whether the reply may be cached.
    open: BTreeMap<Token, (String, bool)>,
    /// CLIENT TRACKING, and whether it has succeeded.
    tracking: (Token, bool),
}

/// All clients with caches.
pub struct Caches {
    rng: Rng,
    clients: Vec<Client>,
    next_token: u64,
}

impl Caches {
    /// Up to two clients.
    pub fn new(world: &mut World, mut rng: Rng) -> Caches {
        let nodes = world.alive();
        let clients = (0..rng.range(1, 2)).map(|_| Client::connect(world, *rng.pick(&nodes))).collect();
        Caches { rng, clients, next_token: 1 << 40 }
    }

    /// The connections of all clients.
    pub fn conns(&self) -> Vec<ConnId> {
        self.clients.iter().map(|client| client.conn).collect()
    }

    /// The pause before a client's next turn.
    pub fn pause(&mut self) -> u64 {
        self.rng.range(MS, 60 * MS)
    }

    /// The client's connection.
    pub fn conn(&self, i: usize) -> ConnId {
        self.clients.get(i).map_or(ConnId(0), |client| client.conn)
    }

    /// Reads a key, from the cache if possible.
    pub fn turn(&mut self, world: &mut World, i: usize, key: &str) -> Turn {
        let alive = world.alive();
        if i >= self.clients.len() {
            return Turn::Waits;
        }
        let client = &mut self.clients[i];
        let refused = client.tracking.0 == Token(0);
        if refused || !alive.contains(&client.node) || world.process(client.node) != client.process {
            // The connection has ended, and the cache with it.
            if !alive.is_empty() {
                *client = Client::connect(world, *self.rng.pick(&alive));
            }
            return Turn::Waits;
        }
        // Nothing can reach the client then.
        if world.paused(client.node) {
            return Turn::Waits;
        }
        if client.tracking.1 && self.rng.permille(20) {
            // The keys that the client has cached already must stay known.
            client.tracking.0 = world.pubsub(client.node, client.conn, &TRACKING, PATIENCE);
        }
        if let Some(value) = client.cache.get(key) {
            return Turn::Uses(value.clone());
        }
        if client.open.len() > 3 || !client.tracking.1 {
            return Turn::Waits;
        }
        if world.host(client.node).is_none_or(|host| host.view().shards.is_empty()) {
            return Turn::Waits;
        }
        self.next_token += 1;
        let token = Token(self.next_token);
        let deadline = world.clock(client.node).mono.after(PATIENCE);
        let (level, room) = (ReadLevel::Linearizable, 4096);
        let names = OwnedArgs::new([key.as_bytes()]);
        let db = key_ref(key).db;
        let reports = NodeRequest::WillRead { db, keys: List::Args(names.args(), 0) }.encode();
        let reads = encode_ops(&[Op::Get(Get { key: key_ref(key) })]).expect("a short key");
        let request = |token, target, ops| {
            let conn = client.conn;
            ClientRequest {
                conn,
                token,
                target,
                write: false,
                level,
                ops,
                room,
                deadline,
                planned_in: crema_shard::ANY_EPOCH,
                permitted_in: crema_shard::ANY_EPOCH,
                is_ordered: false,
                follows: None,
            }
        };
        world.report(client.node, request(Token(u64::MAX), Target::Nodes, reports));
        world.request(client.node, request(token, Target::Slot(key_ref(key).slot), reads));
        client.open.insert(token, (key.to_owned(), true));
        Turn::Asked(token)
    }

    /// Disconnects all clients. Groups do not sleep before that.
    pub fn close(&mut self, world: &mut World) {
        for client in self.clients.drain(..) {
            if world.alive().contains(&client.node) && world.process(client.node) == client.process {
                world.close(client.node, client.conn);
            }
        }
    }

    /// Takes a reply.
    pub fn take(&mut self, finished: &Finished) {
        let Some(client) = self.clients.iter_mut().find(|client| client.conn == finished.conn) else { return };
        if finished.token == client.tracking.0 {
            client.tracking.1 = finished.result == ClientResult::Reply(Reply::Ok);
            if !client.tracking.1 {
                client.tracking.0 = Token(0);
            }
        }
        let Some((key, may_cache)) = client.open.remove(&finished.token) else { return };
        let value = match &finished.result {
            ClientResult::Reply(Reply::Bulk(value)) => Some(value.to_vec()),
            ClientResult::Reply(Reply::Nil) => None,
            _ => return,
        };
        if may_cache {
            client.cache.insert(key, value);
        }
    }

    /// Takes the invalidations. They follow the replies to all open reads.
    pub fn invalidate(&mut self, world: &mut World) {
        for (node, delivery) in std::mem::take(&mut world.deliveries) {
            let Some(client) = self.clients.iter_mut().find(|c| c.conn == delivery.conn && c.node == node) else {
                continue;
            };
            let changed = |key: &str| match &delivery.content {
                Content::Invalidate(changed) => key.as_bytes() == changed,
                _ => true,
            };
            client.cache.retain(|key, _| !changed(key));
            client.open.values_mut().filter(|(key, _)| changed(key)).for_each(|(_, may_cache)| *may_cache = false);
        }
    }
}

impl Client {
    fn connect(world: &mut World, node: NodeId) -> Client {
        let conn = world.connect();
        let tracking = (world.pubsub(node, conn, &TRACKING, PATIENCE), false);
        Client { node, conn, process: world.process(node), cache: BTreeMap::new(), open: BTreeMap::new(), tracking }
    }
}
