//! The workload of `sim --collections`: job queues, a set and a sorted set. Each client has one open command.

mod jobs;
mod members;

use super::world::{Finished, MS, World};
use crema_core::command::blocking::Block;
use crema_core::command::{Caller, OwnedArgs, Parsed, parse_any};
use crema_core::{NodeId, Reply, encode_ops};
use crema_shard::sim::rng::Rng;
use crema_shard::{ClientResult, ConnId, Token, WaitSignal};
use jobs::{JobCommand, Jobs};
use members::{MemberCommand, Members};
use std::collections::BTreeMap;
use std::time::Duration;

/// The timer of the first client. The other workload has lower ones.
const FIRST_TIMER: u64 = 900;
const PATIENCE: Duration = Duration::from_secs(3);

/// How a command has ended.
#[derive(Debug)]
enum Outcome {
    /// The strings and numbers of the reply.
    Replied(Vec<String>),
    NotApplied,
    Unknown,
}

#[derive(Clone, Copy)]
enum Role {
    Producer,
    Worker,
    Editor,
}

enum Command {
    Job(JobCommand),
    Member(MemberCommand),
}

struct Client {
    role: Role,
    node: NodeId,
    /// See [`World::process`].
    process: u64,
    conn: ConnId,
    open: Option<Command>,
}

/// The clients, and what they know.
pub struct Collections {
    rng: Rng,
    clients: Vec<Client>,
    /// Most nanoseconds between two jobs of a producer. It decides whether jobs or workers wait.
    producer_pause: u64,
    jobs: Jobs,
    members: Members,
    /// The open reads at the end, by their connection.
    last_reads: BTreeMap<ConnId, &'static str>,
    /// Answered, refused and unknown commands.
    pub outcomes: [u64; 3],
}

impl Collections {
    /// Starts the timers of the clients.
    pub fn new(world: &mut World, mut rng: Rng) -> Collections {
        let mut clients = Vec::new();
        for (role, count) in [(Role::Producer, 2), (Role::Worker, rng.range(3, 9)), (Role::Editor, 2)] {
            for _ in 0..count {
                world.remind(rng.below(50 * MS), FIRST_TIMER + clients.len() as u64);
                clients.push(Client::connect(world, role, *rng.pick(&world.alive())));
            }
        }
        let (producer_pause, members) = (*rng.pick(&[60, 200, 800]) * MS, Members::new(&mut rng));
        let (jobs, last_reads) = Default::default();
        Collections { rng, clients, producer_pause, jobs, members, last_reads, outcomes: [0; 3] }
    }

    /// Lets the client of this timer act. It starts a command only while the load is `active`.
    pub fn turn(&mut self, world: &mut World, timer: u64, active: bool) {
        let Some(i) = timer.checked_sub(FIRST_TIMER).map(|i| i as usize) else { return };
        let Some(client) = self.clients.get(i) else { return };
        let pause = if matches!(client.role, Role::Producer) { self.producer_pause } else { 100 * MS };
        world.remind(self.rng.range(MS, pause), timer);
        if !client.is_connected(world) || self.rng.permille(10) {
            return self.reconnect(world, i);
        }
        if active && client.open.is_none() {
            let (line, command) = match client.role {
                Role::Producer => self.jobs.push(&mut self.rng),
                Role::Worker => jobs::take(i, &mut self.rng, world.now()),
                Role::Editor => self.members.next(&mut self.rng),
            };
            self.start(world, i, &line, command);
        }
    }

    fn start(&mut self, world: &mut World, i: usize, line: &str, command: Command) {
        let client = &mut self.clients[i];
        client.open = Some(command);
        if send(world, client.node, client.conn, line).is_none() {
            self.end(world, i, &Outcome::NotApplied);
        }
    }

    fn end(&mut self, world: &mut World, i: usize, outcome: &Outcome) {
        let next = match self.clients[i].open.take() {
            None => return,
            Some(Command::Job(command)) => self.jobs.ended(command, outcome, world.now()),
            Some(Command::Member(command)) => self.members.ended(command, outcome).map(|()| None),
        };
        match outcome {
            Outcome::Replied(_) => self.outcomes[0] += 1,
            Outcome::NotApplied => self.outcomes[1] += 1,
            Outcome::Unknown => self.outcomes[2] += 1,
        }
        match next {
            Ok(Some((line, command))) => self.start(world, i, &line, command),
            Ok(None) => {}
            Err(violation) => world.violations.push(violation),
        }
    }

    fn reconnect(&mut self, world: &mut World, i: usize) {
        self.end(world, i, &Outcome::Unknown);
        let (client, alive) = (&mut self.clients[i], world.alive());
        if client.is_connected(world) {
            world.close(client.node, client.conn);
        }
        if !alive.is_empty() {
            *client = Client::connect(world, client.role, *self.rng.pick(&alive));
        }
    }

    /// Looks at the new results. It leaves them in the world.
    pub fn take(&mut self, world: &mut World) {
        // A command that starts here can add a result at once.
        let mut seen = 0;
        while let Some(Finished { conn, token, result }) = world.finished.get(seen) {
            seen += 1;
            let client = self.clients.iter().position(|client| client.conn == *conn);
            if client.is_none() && !self.last_reads.contains_key(conn) {
                continue;
            }
            let (conn, token, outcome) = (*conn, *token, outcome_of(result));
            if let Some(key) = self.last_reads.remove(&conn) {
                world.violations.extend(self.check_content(key, &outcome).err());
            }
            let Some(i) = client else { continue };
            if matches!(self.clients[i].open, Some(Command::Job(JobCommand::Take { .. }))) {
                if self.rng.permille(50) {
                    // The node has the reply, but cannot write it.
                    self.reconnect(world, i);
                    continue;
                }
                world.signal(self.clients[i].node, conn, token, WaitSignal::Delivered);
            }
            self.end(world, i, &outcome);
        }
    }

    /// Disconnects all clients.
    pub fn close(&mut self, world: &mut World) {
        (0..self.clients.len()).for_each(|i| self.reconnect(world, i));
        self.clients.clear();
    }

    /// Reads and checks all keys. Call this when the shards have no waiters any more.
    pub fn read_all(&mut self, world: &mut World) {
        for line in jobs::LAST_READS.into_iter().chain(members::LAST_READS) {
            let (node, conn) = (*self.rng.pick(&world.alive()), world.connect());
            self.last_reads.insert(conn, key_of(line));
            send(world, node, conn, line);
        }
    }

    /// Whether the reads of [`Collections::read_all`] are checked.
    pub fn has_read_all(&self) -> bool {
        self.last_reads.is_empty()
    }

    fn check_content(&self, key: &str, outcome: &Outcome) -> Result<(), String> {
        match outcome {
            Outcome::Replied(content) if jobs::LAST_READS.map(key_of).contains(&key) => self.jobs.check(key, content),
            Outcome::Replied(content) => self.members.check(key, content),
            _ => Err(format!("{key} cannot be read after healing: {outcome:?}")),
        }
    }
}

impl Client {
    fn connect(world: &mut World, role: Role, node: NodeId) -> Client {
        Client { role, node, process: world.process(node), conn: world.connect(), open: None }
    }

    fn is_connected(&self, world: &World) -> bool {
        world.host(self.node).is_some() && world.process(self.node) == self.process
    }
}

fn key_of(line: &str) -> &str {
    line.split(' ').nth(1).expect("the first argument is a key")
}

/// Sends a command as a Redis connection does.
pub(super) fn send(world: &mut World, node: NodeId, conn: ConnId, line: &str) -> Option<Token> {
    let words = OwnedArgs::new(line.split(' ').map(str::as_bytes));
    let Ok(Parsed::One(op)) = parse_any(words.args(), Caller::default()) else { panic!("{line}") };
    let ops = Block::request(op).unwrap_or_else(|| encode_ops(&[op])).expect("a small command");
    world.submit(node, conn, key_of(line), op.is_write() || Block::of_request(&ops).is_some(), ops, PATIENCE)
}

fn outcome_of(result: &ClientResult) -> Outcome {
    match result {
        ClientResult::Reply(Reply::Int(n)) => Outcome::Replied(vec![n.to_string()]),
        ClientResult::Reply(Reply::Encoded(resp)) if !resp.starts_with(b"-") => {
            let text = String::from_utf8_lossy(resp);
            let values = text.lines().filter(|line| !line.starts_with(['*', '$']));
            Outcome::Replied(values.map(str::to_owned).collect())
        }
        ClientResult::Reply(other) => panic!("a command on a collection has failed: {other:?}"),
        ClientResult::NotApplied(_) => Outcome::NotApplied,
        ClientResult::Unknown => Outcome::Unknown,
    }
}
