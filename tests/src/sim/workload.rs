//! Simulated clients. Each uses one gateway at a time, pipelines commands, and moves when its gateway dies.
//!
//! Clients share keys of several kinds. Each connection also has its own keys, to check the order of its commands. A
//! register in another database is alone there, so that the database can be flushed.

use super::caches::{Caches, Turn};
use super::check::settled::{self, CheckedPlaces, Gateway};
use super::judge::OWN;
use super::limits::Limits;
use super::model::{Command, Ended, Half, Record, Value};
use super::scripts;
use super::world::{Finished, MS, Pair, World};
use crate::history::{self, Operation};
use bytes::Bytes;
use crema_core::operation::cross_shard::CrossShard;
use crema_core::version::FENCE_VERSION;
use crema_core::{NodeId, OpError, OpsRef, Reply, Run, ShardId};
use crema_shard::client::request::Routing;
use crema_shard::sim::rng::Rng;
use crema_shard::{ClientResult, ConnId, ReadLevel, Refusal, Token};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::time::Duration;

/// Timer ids of clients with caches begin here.
const CACHES: u64 = 100;
const MOST_DEPTH: u64 = 6;
const MOST_RECORDS: usize = 20_000;

const RELAXED_PERMILLE: u64 = 300;

#[derive(Clone, Copy)]
enum Kind {
    Register,
    Counter,
    List,
    Lock,
    Set,
    /// Replaced after some writes: the first unknown write could explain every later missing value.
    Ttl,
    Pair,
}

const SET_PERMILLE: u64 = 150;
const TTL_COMMANDS: u32 = 40;
/// Each unknown write doubles the work of the check.
const LOCK_COMMANDS: u32 = 150;
const WATCHED_PERMILLE: u64 = 300;
/// In milliseconds. Some expire before the next write.
const LIFETIMES: [(u64, u64); 3] = [(20, 200), (200, 1_500), (1_500, 6_000)];

/// An INCR with WATCH.
enum Optimistic {
    /// Waits for the number, at this gateway.
    Reads(NodeId),
    /// Waits for the transaction that stores this number.
    Writes(i64),
}

struct Client {
    gateway: NodeId,
    conn: ConnId,
    /// See [`World::process`].
    process: u64,
    depth: u64,
    think: (u64, u64),
    /// In 1/1000. Clients that only read find stale answers, even if all writes hang.
    reads: u64,
}

/// All clients and their history.
pub struct Workload {
    rng: Rng,
    limits: Limits,
    /// Places in the history whose requests a limit has refused.
    limited: BTreeSet<usize>,
    clients: Vec<Client>,
    caches: Option<Caches>,
    /// How many commands of 1,000 are scripts or use WATCH.
    scripts: u64,
    /// How many commands of 1,000 run in cross-shard transactions.
    cross_shard: u64,
    optimistic: BTreeMap<ConnId, Optimistic>,
    keys: Vec<(String, Kind)>,
    used: Vec<u32>,
    held: BTreeMap<String, Value>,
    history: Vec<Record>,
    claims: CheckedPlaces,
    /// Of the writes in the history.
    gateways: BTreeMap<usize, Gateway>,
    open: BTreeMap<(ConnId, Token), usize>,
    /// Keys to read shortly before they expire, and the gateway.
    watched: BTreeMap<(u64, String), NodeId>,
    /// Orders calls and returns, because simulated times can be equal.
    stamp: u64,
    next_value: u64,
    /// Reads from the caches of clients.
    pub cached_reads: u64,
    /// Whether clients send commands.
    pub active: bool,
    /// Whether clients change gateways.
    pub roam: bool,
}

impl Workload {
    /// The caller passes timers with low ids to [`Workload::turn`]. `wrong_clocks`: wall clocks may jump.
    pub fn new(world: &mut World, mut rng: Rng, wrong_clocks: bool, limits: Limits) -> Workload {
        // After an outage of all nodes, expiry depends on the wall clock.
        let lifetimes = !(wrong_clocks && world.options().durable > 0) && limits.memory.eviction.is_none();
        let kinds = [
            (Kind::Register, "r", rng.range(1, 4)),
            (Kind::Counter, "c", rng.range(1, 2)),
            (Kind::List, "l", rng.range(1, 2)),
            (Kind::Lock, "n", rng.range(1, 2)),
            (Kind::Set, "s", rng.range(0, 1)),
            (Kind::Ttl, "t", if lifetimes { rng.range(0, 2) } else { 0 }),
            (Kind::Pair, "p", rng.range(0, 2)),
        ];
        let name = |kind, name, i: u64| {
            let database = match kind {
                _ if i.is_multiple_of(2) => String::new(),
                Kind::Register => format!("@{i}"),
                _ => "@5".to_owned(),
            };
            if let Kind::Pair = kind { format!("{{{name}{i}{database}}}") } else { format!("{name}{i}{database}") }
        };
        let keys: Vec<(String, Kind)> =
            kinds.into_iter().flat_map(|(k, n, most)| (0..most).map(move |i| (name(k, n, i), k))).collect();
        let pairs = keys.iter().filter(|(_, k)| matches!(k, Kind::Pair) && limits.keeps_keys());
        world.pairs = pairs.map(|(name, _)| Pair::named(name)).collect();
        let gateways = world.alive();
        let busy = rng.range(20, 160);
        let clients: Vec<Client> = (0..rng.range(3, 8))
            .map(|_| Client {
                gateway: *rng.pick(&gateways),
                conn: world.connect(),
                process: 1,
                depth: rng.range(1, MOST_DEPTH),
                think: (MS, rng.range(busy / 2, busy * 2) * MS),
                reads: *rng.pick(&[100, 400, 600, 1_000]),
            })
            .collect();
        for i in 0..clients.len() as u64 {
            world.remind(rng.below(50 * MS), i);
        }
        // Drawn after everything else, because a third of the seeds have none.
        let caches = rng.permille(350).then(|| Caches::new(world, rng.fork()));
        for i in 0..caches.as_ref().map_or(0, |caches| caches.conns().len()) {
            world.remind(rng.below(50 * MS), CACHES + i as u64);
        }
        let scripts = *rng.pick(&[0, 0, 0, 200, 800]);
        world.worker = scripts::run_job;
        Workload {
            limits,
            limited: BTreeSet::new(),
            scripts,
            cross_shard: *rng.pick(&[0, 0, 100, 500]),
            optimistic: BTreeMap::new(),
            rng,
            clients,
            caches,
            used: vec![0; keys.len()],
            held: BTreeMap::new(),
            keys,
            history: Vec::new(),
            claims: CheckedPlaces::default(),
            gateways: BTreeMap::new(),
            open: BTreeMap::new(),
            watched: BTreeMap::new(),
            stamp: 0,
            next_value: 0,
            cached_reads: 0,
            active: true,
            roam: true,
        }
    }

    /// All records so far.
    pub fn history(&self) -> &[Record] {
        &self.history
    }

    /// Fails if an unknown write has run after a read at its node had missed it.
    pub fn check_unknown_writes(&self) -> Result<(), String> {
        settled::check(&self.history, &self.claims)
    }

    /// Writes the history as JSON lines, with simulated times.
    pub fn export(&self, out: &mut impl Write) -> io::Result<()> {
        history::write(out, self.history.iter().map(Operation::from))
    }

    /// The shared keys, and how to read them.
    pub fn shared_keys(&self) -> Vec<(String, Command)> {
        let read = |kind: &Kind| if matches!(kind, Kind::Pair) { Command::PairGet } else { Command::Get };
        self.keys.iter().map(|(k, kind)| (k.clone(), read(kind))).collect()
    }

    /// Sets have too many operations for a search.
    pub fn without_search(key: &str, _operations: usize) -> bool {
        key.starts_with('s')
    }

    fn tick(&mut self) -> u64 {
        self.stamp += 1;
        self.stamp
    }

    /// Runs client `i`. The number after the last client reads expiring keys.
    pub fn turn(&mut self, world: &mut World, i: u64) {
        if i >= CACHES {
            return self.read_cache(world, i);
        }
        if i == self.clients.len() as u64 {
            return self.look_at_ends(world);
        }
        let c = &mut self.clients[i as usize];
        let pause = self.rng.range(c.think.0, c.think.1);
        world.remind(pause, i);
        if !self.active || self.history.len() >= MOST_RECORDS {
            return;
        }
        let alive = world.alive();
        // The gateway may have restarted.
        let gone = !alive.contains(&c.gateway) || world.process(c.gateway) != c.process;
        let leaves = self.roam && self.rng.permille(10);
        if gone || leaves {
            if alive.is_empty() {
                return;
            }
            let (gateway, conn) = (c.gateway, c.conn);
            c.gateway = *self.rng.pick(&alive);
            c.conn = world.connect();
            c.process = world.process(c.gateway);
            if !gone {
                world.close(gateway, conn);
            }
            self.abandon(|k| k.0 == conn);
        }
        let Client { gateway, conn, depth, reads, .. } = self.clients[i as usize];
        let waiting = self.open.range((conn, Token(0))..=(conn, Token(u64::MAX))).count() as u64;
        let burst = self.rng.range(0, depth.saturating_sub(waiting));
        for _ in 0..burst {
            let (key, command) = self.next_command(conn, reads);
            let patience = Duration::from_millis(self.rng.range(1_000, 5_000));
            let mut conn = conn;
            if command == Command::Incr && !key.starts_with(OWN) && self.rng.permille(self.scripts / 2) {
                // It takes two requests, so later commands of the same connection would overtake it.
                conn = world.connect();
                self.optimistic.insert(conn, Optimistic::Reads(gateway));
            }
            self.send(world, gateway, conn, &key, command, patience);
        }
    }

    fn read_cache(&mut self, world: &mut World, i: u64) {
        let Some(caches) = &mut self.caches else { return };
        world.remind(caches.pause(), i);
        // Values with a lifetime stay in a cache until their memory is freed, and pairs have two keys.
        let is_plain = |kind: &Kind| !matches!(kind, Kind::Ttl | Kind::Pair);
        let keys: Vec<&String> = self.keys.iter().filter(|(_, kind)| is_plain(kind)).map(|(key, _)| key).collect();
        if !self.active || self.history.len() >= MOST_RECORDS || keys.is_empty() {
            return;
        }
        let (client, key) = ((i - CACHES) as usize, (*self.rng.pick(&keys)).clone());
        let turn = caches.turn(world, client, &key);
        let conn = caches.conn(client);
        let (call, call_ns) = (self.tick(), world.now());
        let record = Record { key, conn: conn.0, command: Command::Get, call, ret: 0, call_ns, ret_ns: 0, ended: None };
        match turn {
            Turn::Waits => {}
            Turn::Asked(token) => {
                self.open.insert((conn, token), self.history.len());
                self.history.push(record);
            }
            Turn::Uses(value) => {
                let reply = value.map_or(Reply::Nil, |value| Reply::Bulk(value.into()));
                let (ret, ended) = (self.tick(), Some(Ended::Replied(reply)));
                self.history.push(Record { ret, ret_ns: call_ns, ended, ..record });
                self.cached_reads += 1;
            }
        }
    }

    fn look_at_ends(&mut self, world: &mut World) {
        while let Some(entry) = self.watched.first_entry().filter(|e| e.key().0 <= world.now()) {
            let ((_, key), gateway) = entry.remove_entry();
            if self.active && world.alive().contains(&gateway) {
                let conn = world.connect();
                self.send(world, gateway, conn, &key, Command::Get, Duration::from_secs(1));
            }
        }
    }

    fn value(&mut self) -> Vec<u8> {
        self.next_value += 1;
        format!("v{},", self.next_value).into_bytes()
    }

    fn next_command(&mut self, conn: ConnId, reads: u64) -> (String, Command) {
        let only_reads = reads == 1_000;
        let reads = self.rng.permille(reads);
        if !only_reads && self.rng.permille(300) {
            let key = format!("{OWN}{}-{}", conn.0, self.rng.below(3));
            let number = key.ends_with("-0");
            let command = match self.rng.below(3) {
                _ if reads => Command::Get,
                _ if number => Command::Incr,
                0 => Command::Append(self.value()),
                _ => Command::Set(self.value()),
            };
            return (key, command);
        }
        let set = self.keys.iter().position(|(_, kind)| matches!(kind, Kind::Set));
        let place = match set.filter(|_| self.rng.permille(SET_PERMILLE)) {
            Some(place) => place,
            None => self.rng.below(self.keys.len() as u64) as usize,
        };
        let kind = self.keys[place].1;
        let command = match kind {
            Kind::Pair if reads => match self.rng.below(4) {
                0 => Command::PairGet,
                1 => Command::PairHalf(Half::A),
                _ => Command::PairHalf(Half::B),
            },
            Kind::List | Kind::Set if reads && self.rng.permille(RELAXED_PERMILLE) => {
                let bounded = self.rng.permille(700);
                Command::GetRelaxed { max_age_ms: bounded.then_some(self.rng.range(0, 1_000)) }
            }
            _ if reads => Command::Get,
            Kind::Register if self.keys[place].0.contains('@') && self.rng.permille(150) => Command::Flush,
            Kind::Register => Command::Set(self.value()),
            Kind::Counter => Command::Incr,
            Kind::List | Kind::Set => Command::Append(self.value()),
            Kind::Lock if self.rng.permille(300) => Command::Del,
            Kind::Lock if self.rng.permille(400) => {
                let expected = self.held.get(&self.keys[place].0).cloned().flatten();
                Command::CompareAndSet { expected, value: self.value() }
            }
            Kind::Lock => Command::SetNx(self.value()),
            Kind::Ttl if self.rng.permille(50) => Command::Del,
            Kind::Ttl if self.rng.permille(100) => Command::Set(self.value()),
            Kind::Ttl => {
                let (from, to) = *self.rng.pick(&LIFETIMES);
                Command::SetPx { value: self.value(), px: self.rng.range(from, to) }
            }
            Kind::Pair => Command::PairSet(self.value()),
        };
        self.used[place] += 1;
        let most = match kind {
            Kind::Ttl => TTL_COMMANDS,
            Kind::Lock => LOCK_COMMANDS,
            _ => u32::MAX,
        };
        if self.used[place] > most {
            self.used[place] = 0;
            self.next_value += 1;
            self.held.remove(&self.keys[place].0);
            let first = self.keys[place].0.split('.').next().unwrap_or("t").to_owned();
            self.keys[place].0 = format!("{first}.{}", self.next_value);
        }
        (self.keys[place].0.clone(), command)
    }

    /// Sends one command, if the gateway knows the placement.
    pub fn send(
        &mut self,
        world: &mut World,
        gateway: NodeId,
        conn: ConnId,
        key: &str,
        command: Command,
        patience: Duration,
    ) -> Option<usize> {
        let (ops, mut is_linearizable) = (command.encode(key), false);
        let token = match command {
            Command::GetRelaxed { max_age_ms } => {
                let level = max_age_ms.map_or(ReadLevel::Local, |ms| ReadLevel::Bounded(Duration::from_millis(ms)));
                world.submit_read(gateway, conn, key, ops, level, patience)?
            }
            _ if self.optimistic.contains_key(&conn) => {
                world.submit(gateway, conn, key, true, scripts::watch(conn, key), patience)?
            }
            _ => {
                let is_script = self.active && self.rng.permille(self.scripts);
                let script = is_script.then(|| scripts::as_script(&command, key)).flatten();
                is_linearizable = true;
                let (write, ops) = script.map_or((command.is_write(), ops), |script| (true, script));
                // Nothing here keeps cross-shard requests in order with others.
                let is_cross_shard = self.active
                    && !key.starts_with(OWN)
                    && command != Command::Flush
                    && self.rng.permille(self.cross_shard);
                let ops = match is_cross_shard {
                    true => CrossShard::of(&ops).request().expect("a short request"),
                    false => as_run(world, gateway, conn, &ops).unwrap_or(ops),
                };
                world.submit(gateway, conn, key, write || is_cross_shard, ops, patience)?
            }
        };
        if let Command::SetPx { px, .. } = command
            && self.rng.permille(WATCHED_PERMILLE)
        {
            let left = px * MS - self.rng.below(MS);
            self.watched.insert((world.now() + left, key.to_owned()), gateway);
            world.remind(left, self.clients.len() as u64);
        }
        let call = self.tick();
        let place = self.history.len();
        // Earlier cluster versions make no such promise.
        if world.host(gateway).is_some_and(|host| host.view().cluster_version >= FENCE_VERSION) {
            let places = if command.is_write() {
                Some(&mut self.gateways)
            } else {
                is_linearizable.then_some(&mut self.claims.reads)
            };
            places.into_iter().for_each(|places| _ = places.insert(place, (gateway, world.process(gateway))));
        }
        let (key, call_ns) = (key.to_owned(), world.now());
        let record = Record { key, conn: conn.0, command, call, ret: 0, call_ns, ret_ns: 0, ended: None };
        self.history.push(record);
        self.open.insert((conn, token), place);
        Some(place)
    }

    /// Writes a unique value to `shard`.
    pub fn probe(&mut self, world: &mut World, gateway: NodeId, shard: ShardId, patience: Duration) -> Option<usize> {
        world.shard_of("any")?;
        let key = world.key_of(shard, "probe");
        let conn = world.connect();
        let command = Command::Set(self.value());
        self.send(world, gateway, conn, &key, command, patience)
    }

    /// Whether the log has this probe. A full shard refuses it there.
    pub fn is_committed(&self, place: usize) -> bool {
        self.history[place].ended == Some(Ended::Replied(Reply::Ok)) || self.limited.contains(&place)
    }

    /// Takes completions. Fails for an impossible answer.
    pub fn take(&mut self, world: &mut World) -> Result<(), String> {
        for finished in std::mem::take(&mut world.finished) {
            if let Some(caches) = &mut self.caches {
                caches.take(&finished);
            }
            let Finished { conn, token, result } = finished;
            let ret = self.tick();
            // The client has disconnected.
            let Some(place) = self.open.remove(&(conn, token)) else { continue };
            let Some(result) = self.as_plain(world, conn, place, result) else { continue };
            let record = &mut self.history[place];
            if let ClientResult::Reply(reply) = &result
                && record.key.starts_with('n')
            {
                let held = match (&record.command, reply) {
                    (Command::SetNx(v), Reply::Ok) => Some(Some(v.clone())),
                    (Command::CompareAndSet { value, .. }, Reply::Int(1)) => Some(Some(value.clone())),
                    (Command::Del, _) => Some(None),
                    (command, reply) => command.finds(reply),
                };
                if let Some(held) = held {
                    self.held.insert(record.key.clone(), held);
                }
            }
            let gateway = self.gateways.remove(&place).filter(|_| result == ClientResult::Unknown);
            self.claims.unknown.extend(gateway.map(|gateway| (place, gateway)));
            record.ret = ret;
            record.ret_ns = world.now();
            record.ended = Some(match result {
                ClientResult::Reply(Reply::Error(
                    OpError::WatchedKeyChanged
                    | OpError::ScriptsBusy
                    | OpError::ScriptTooSlow
                    | OpError::Unavailable { .. },
                )) => Ended::NotApplied,
                ClientResult::Reply(Reply::Error(error)) if self.limits.explains(error) => {
                    self.limited.insert(place);
                    Ended::NotApplied
                }
                ClientResult::Reply(Reply::Error(OpError::OutOfMemory)) => {
                    return Err(format!("{} of {conn:?}: answered OOM, but there are keys to evict", record.key));
                }
                ClientResult::Reply(reply) => Ended::Replied(reply),
                ClientResult::NotApplied(Refusal::WrongShard) if !world.has_split() => {
                    return Err(format!("{} of {conn:?}: answered `wrong shard`, but no slot has moved", record.key));
                }
                ClientResult::NotApplied(_) => Ended::NotApplied,
                ClientResult::Unknown | ClientResult::Mixed(_) => Ended::Unknown,
            });
        }
        Ok(())
    }

    /// The result that the plain command would have. `None` if an INCR with WATCH continues.
    fn as_plain(
        &mut self,
        world: &mut World,
        conn: ConnId,
        place: usize,
        result: ClientResult,
    ) -> Option<ClientResult> {
        let step = self.optimistic.remove(&conn);
        let ClientResult::Reply(reply) = result else { return Some(result) };
        let key = &self.history[place].key;
        Some(ClientResult::Reply(match (step, reply) {
            (Some(Optimistic::Reads(gateway)), reply) => {
                let Some((number, ops)) = scripts::increment(conn, key, &reply) else {
                    return Some(ClientResult::Reply(reply));
                };
                let ops = if self.rng.permille(self.cross_shard) {
                    CrossShard::of(&ops).request().expect("a short request")
                } else {
                    ops
                };
                let Some(token) = world.submit(gateway, conn, key, true, ops, Duration::from_secs(1)) else {
                    return Some(ClientResult::Unknown);
                };
                self.optimistic.insert(conn, Optimistic::Writes(number));
                self.open.insert((conn, token), place);
                return None;
            }
            (Some(Optimistic::Writes(number)), Reply::Array(_)) => Reply::Int(number),
            (_, reply) => scripts::as_plain(reply),
        }))
    }

    /// Disconnects the clients with caches.
    pub fn close_caches(&mut self, world: &mut World) {
        if let Some(mut caches) = self.caches.take() {
            let conns = caches.conns();
            caches.close(world);
            self.abandon(|(conn, _)| conns.contains(conn));
        }
    }

    /// Takes invalidations, after [`Workload::take`].
    pub fn invalidate(&mut self, world: &mut World) {
        match &mut self.caches {
            Some(caches) => caches.invalidate(world),
            None => world.deliveries.clear(),
        }
    }

    /// Marks requests that will never be answered.
    pub fn abandon(&mut self, these: impl Fn(&(ConnId, Token)) -> bool) {
        let ret = self.tick();
        self.open.retain(|k, place| {
            let hit = these(k);
            if hit {
                self.history[*place].ret = ret;
                self.history[*place].ended = Some(Ended::Unknown);
            }
            !hit
        });
    }
}

/// A plain write as the run that a connection makes of it. Half of the clients send the form of earlier versions.
fn as_run(world: &World, gateway: NodeId, conn: ConnId, ops: &[u8]) -> Option<Bytes> {
    let (view, ops) = (world.host(gateway)?.view(), Vec::from_iter(OpsRef::parse(ops).ok()?.iter()));
    let request = Routing::new(&view).in_one_shard(&ops).ok()?;
    Some(request.ops).filter(|ops| conn.0.is_multiple_of(2) && Run::of_request(ops).is_some())
}
