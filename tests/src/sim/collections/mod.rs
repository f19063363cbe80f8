//! Clients that act like applications: job queues, sets, accounts with a stream, a cache, and keys on all shards.
//! Each has one open request.

mod accounts;
mod brief;
mod cache;
mod documents;
mod jobs;
mod members;
pub(super) mod request;
pub(super) mod searches;
mod spread;
mod witness;

use super::limits::Limits;
use super::world::{Finished, MS, World};
use accounts::{AccountCommand, Accounts};
use brief::{Brief, BriefCommand};
use cache::{Cache, CacheCommand};
use crema_core::{MonoTime, NodeId};
use crema_shard::client::request::Pending;
use crema_shard::sim::rng::Rng;
use crema_shard::{ConnId, WaitSignal};
use documents::{DocumentCommand, Documents};
use jobs::{JobCommand, Jobs};
use members::{MemberCommand, Members};
pub(super) use request::send;
use request::{Outcome, PATIENCE, key_of, outcome_of, send_script, send_split};
use searches::{SearchCommand, Searches};
use spread::{Spread, SpreadCommand};
use std::collections::BTreeMap;
use witness::{Witness, WitnessCommand};

/// The timer of the first client. The other workload has lower ones.
pub(super) const FIRST_TIMER: u64 = 900;

/// What lets the commands use several shards, in the order of application.
const WIDENINGS: [(&str, &str); 5] = [
    ("{bank}", "bank"),
    // An undelivered BLMOVE leaves its job there.
    ("lrange moved 0 -1", "lrange moved 0 -1; lrange working 0 -1"),
    ("{moved}working", "working"),
    // Other workers still wait in the queue's own shard.
    ("brpop popped 0", "brpop idle popped unused 0"),
    ("bzpopmin ranked 0", "bzpopmin idle unused ranked 0"),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Producer,
    Worker,
    Editor,
    Banker,
    Follower,
    Filler,
    Spreader,
    Expirer,
    /// Waits for keys in several shards, without a timeout. All use the same node, and so they share signals.
    Sleeper,
    /// Wakes them. After the load, it goes on until all are awake.
    Waker,
    Witness,
    Author,
    Librarian,
    Searcher,
}

enum Command {
    Job(JobCommand),
    Member(MemberCommand),
    Account(AccountCommand),
    Cache(CacheCommand),
    Spread(SpreadCommand),
    Brief(BriefCommand),
    Witness(WitnessCommand),
    Document(DocumentCommand),
    Search(SearchCommand),
    Sleep,
    Wake,
}

struct Client {
    role: Role,
    node: NodeId,
    /// See [`World::process`].
    process: u64,
    conn: ConnId,
    open: Option<Command>,
    /// Of the open command, by the clock of the node.
    deadline: MonoTime,
}

/// The clients, and what they know.
pub struct Collections {
    rng: Rng,
    limits: Limits,
    /// How many commands of 1,000 are scripts.
    scripts: u64,
    /// Whether commands get the [`WIDENINGS`]. Otherwise MSET and MGET are split.
    is_cross_shard: bool,
    clients: Vec<Client>,
    /// Most nanoseconds between two jobs of a producer. It decides whether jobs or workers wait.
    producer_pause: u64,
    jobs: Jobs,
    members: Members,
    accounts: Accounts,
    cache: Cache,
    spread: Spread,
    brief: Brief,
    witness: Witness,
    documents: Documents,
    searches: Searches,
    /// Of the open commands.
    replies: BTreeMap<ConnId, Pending>,
    /// The open reads at the end, by their connection.
    last_reads: BTreeMap<ConnId, &'static str>,
    /// Answered, refused and unknown commands.
    pub outcomes: [u64; 3],
}

impl Collections {
    /// Starts the timers of the clients. Without `has_lifetimes`, keys may expire early.
    pub fn new(world: &mut World, mut rng: Rng, limits: Limits, has_lifetimes: bool) -> Collections {
        let (mut clients, is_cross_shard) = (Vec::new(), rng.permille(600));
        // Their checks need keys that stay, and writes that succeed.
        let extra = u64::from(is_cross_shard && limits.memory.max_memory == 0);
        for (role, count) in [
            (Role::Producer, 2),
            (Role::Worker, rng.range(4, 8)),
            (Role::Editor, 1),
            (Role::Banker, 2),
            (Role::Follower, 1),
            (Role::Filler, if limits.memory.max_memory > 0 { 3 } else { 0 }),
            (Role::Spreader, 1),
            (Role::Expirer, if has_lifetimes { extra } else { 0 }),
            (Role::Sleeper, 4 * extra),
            (Role::Waker, extra),
        ] {
            for _ in 0..count {
                world.remind(rng.below(50 * MS), FIRST_TIMER + clients.len() as u64);
                clients.push(Client::connect(world, role, *rng.pick(&world.alive())));
            }
        }
        let (producer_pause, members) = (*rng.pick(&[60, 200, 800]) * MS, Members::new(&mut rng));
        Collections {
            is_cross_shard,
            scripts: *rng.pick(&[0, 100, 500]),
            rng,
            limits,
            clients,
            producer_pause,
            jobs: Jobs::new(&limits, is_cross_shard),
            members,
            accounts: Accounts::new(limits.keeps_keys()),
            cache: Cache::new(limits),
            spread: Spread::new(limits.keeps_keys(), is_cross_shard),
            brief: Brief::default(),
            witness: Witness::new(has_lifetimes),
            documents: Documents::default(),
            searches: Searches::default(),
            replies: BTreeMap::new(),
            last_reads: BTreeMap::new(),
            outcomes: [0; 3],
        }
    }

    /// Adds the client that checks merges, unless memory is limited.
    pub fn add_witness(&mut self, world: &mut World) {
        if self.limits.memory.max_memory == 0 {
            self.add(world, Role::Witness);
        }
    }

    /// Adds the clients of JSON documents and of searches, if commands may use several shards.
    pub fn add_authors(&mut self, world: &mut World) {
        if self.is_cross_shard {
            (0..2).for_each(|_| self.add(world, Role::Author));
        }
        if self.is_cross_shard && self.limits.keeps_keys() {
            [Role::Librarian, Role::Searcher].into_iter().for_each(|role| self.add(world, role));
        }
    }

    fn add(&mut self, world: &mut World, role: Role) {
        world.remind(MS, FIRST_TIMER + self.clients.len() as u64);
        self.clients.push(Client::connect(world, role, *self.rng.pick(&world.alive())));
    }

    /// Lets the client of this timer act. It starts a command only while the load is `active`.
    pub fn turn(&mut self, world: &mut World, timer: u64, active: bool) {
        let i = (timer - FIRST_TIMER) as usize;
        let Some(client) = self.clients.get(i) else { return };
        let pause = match client.role {
            Role::Producer => self.producer_pause,
            Role::Follower => 1_000 * MS,
            Role::Witness => 20 * MS,
            _ => 150 * MS,
        };
        world.remind(self.rng.range(MS, pause), timer);
        let leaves = if client.role == Role::Sleeper { 100 } else { 10 };
        if !client.is_connected(world) || active && self.rng.permille(leaves) {
            return self.reconnect(world, i);
        }
        if client.open.is_none() && (active || client.role == Role::Waker && !self.are_awake()) {
            let (line, command) = match client.role {
                Role::Producer => self.jobs.push(&mut self.rng),
                Role::Worker => jobs::take(i, &mut self.rng, world.now()),
                Role::Editor => self.members.next(&mut self.rng),
                Role::Banker => self.accounts.next(&mut self.rng),
                Role::Follower => Accounts::follow(),
                Role::Filler => self.cache.next(&mut self.rng),
                Role::Spreader => self.spread.next(&mut self.rng),
                Role::Expirer => self.brief.begin(&mut self.rng, world.now()),
                Role::Witness => self.witness.next(&mut self.rng, world.now()),
                Role::Author => self.documents.next(&mut self.rng),
                Role::Librarian | Role::Searcher => {
                    let next = if client.role == Role::Searcher {
                        self.searches.search(&mut self.rng)
                    } else {
                        Some(self.searches.step(&mut self.rng))
                    };
                    let Some((line, command)) = next else { return };
                    (line, Command::Search(command))
                }
                Role::Sleeper => ("blpop alarm bell clock 0".to_owned(), Command::Sleep),
                Role::Waker => ("lpush alarm 1".to_owned(), Command::Wake),
            };
            self.start(world, i, &line, command);
        }
    }

    fn start(&mut self, world: &mut World, i: usize, line: &str, command: Command) {
        let (line, client) = (&self.widened(line), &mut self.clients[i]);
        let is_script = command.is_atomic() && self.rng.permille(self.scripts);
        (client.open, client.deadline) = (Some(command), world.clock(client.node).mono.after(PATIENCE));
        let send = if is_script {
            send_script
        } else if self.is_cross_shard {
            send
        } else {
            send_split
        };
        match send(world, client.node, client.conn, line) {
            Some((_, reply)) => _ = self.replies.insert(client.conn, reply),
            None => self.end(world, i, &Outcome::NotApplied),
        }
    }

    fn widened(&self, line: &str) -> String {
        let fitting = WIDENINGS.iter().filter(|(from, _)| self.is_cross_shard && line.contains(from));
        fitting.fold(line.to_owned(), |line, (from, to)| line.replace(from, to))
    }

    fn end(&mut self, world: &mut World, i: usize, outcome: &Outcome) {
        let unless_evicted = |violation| if self.limits.keeps_keys() { Err(violation) } else { Ok(None) };
        let next = match self.clients[i].open.take() {
            None => return,
            Some(Command::Job(command)) => self.jobs.ended(command, outcome, world.now()),
            Some(Command::Member(command)) => {
                self.members.ended(command, outcome).map_or_else(unless_evicted, |()| Ok(None))
            }
            Some(Command::Account(command)) => self.accounts.ended(command, outcome).map(|()| None),
            Some(Command::Cache(command)) => self.cache.ended(command, outcome),
            Some(Command::Spread(command)) => self.spread.ended(command, outcome),
            Some(Command::Brief(command)) => self.brief.ended(command, outcome, world.now()),
            Some(Command::Witness(command)) => self.witness.ended(command, outcome, world.now()).map(|()| None),
            Some(Command::Document(command)) => {
                self.documents.ended(command, outcome).map_or_else(unless_evicted, |()| Ok(None))
            }
            Some(Command::Search(command)) => self.searches.ended(command, outcome).map(|()| None),
            Some(Command::Sleep | Command::Wake) => Ok(None),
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
        self.replies.remove(&client.conn);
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
            let Some(reply) = self.replies.remove(conn) else { continue };
            let (conn, token) = (*conn, *token);
            let outcome = match outcome_of(reply, result, &self.limits) {
                Ok(outcome) => outcome,
                Err(error) => return world.violations.push(format!("{token:?} of {conn:?} has failed: {error}")),
            };
            if let Some(read) = self.last_reads.remove(&conn) {
                world.violations.extend(self.check_content(read, &outcome).err());
            }
            let Some(i) = client else { continue };
            if matches!(outcome, Outcome::Unknown) && self.clients[i].must_get_reply(world) {
                world.violations.push(format!("the reply to {token:?} of {conn:?} was dropped before its deadline"));
            }
            if self.clients[i].open.as_ref().is_some_and(Command::blocks) {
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

    /// Whether no client waits for the waker.
    pub fn are_awake(&self) -> bool {
        !self.clients.iter().any(|client| matches!(client.open, Some(Command::Sleep)))
    }

    /// Disconnects all clients.
    pub fn close(&mut self, world: &mut World) {
        (0..self.clients.len()).for_each(|i| self.reconnect(world, i));
        self.clients.clear();
    }

    /// Reads and checks all keys. Call this when the shards have no waiters any more.
    pub fn read_all(&mut self, world: &mut World) {
        for line in jobs::LAST_READS.into_iter().chain(members::LAST_READS).chain(accounts::LAST_READS) {
            let (node, conn) = (*self.rng.pick(&world.alive()), world.connect());
            self.last_reads.insert(conn, line);
            self.replies.extend(send(world, node, conn, &self.widened(line)).map(|(_, reply)| (conn, reply)));
        }
    }

    /// Whether the reads of [`Collections::read_all`] are checked.
    pub fn has_read_all(&self) -> bool {
        self.last_reads.is_empty()
    }

    fn check_content(&self, read: &str, outcome: &Outcome) -> Result<(), String> {
        let Outcome::Replied(content) = outcome else {
            return Err(format!("`{read}` fails after healing: {outcome:?}"));
        };
        match read {
            _ if accounts::LAST_READS.contains(&read) => self.accounts.check(read, content),
            _ if !self.limits.keeps_keys() => Ok(()),
            _ if jobs::LAST_READS.contains(&read) => self.jobs.check(key_of(read), content),
            _ => self.members.check(key_of(read), content),
        }
    }
}

impl Command {
    fn blocks(&self) -> bool {
        matches!(self, Command::Job(JobCommand::Take { .. }) | Command::Sleep)
    }

    /// Whether one shard executes it at once.
    fn is_atomic(&self) -> bool {
        !self.blocks()
            && !matches!(self, Command::Spread(_) | Command::Witness(_) | Command::Search(SearchCommand::Step))
    }
}

impl Client {
    fn connect(world: &mut World, role: Role, node: NodeId) -> Client {
        let node = world.alive().first().copied().filter(|_| role == Role::Sleeper).unwrap_or(node);
        Client { role, node, process: world.process(node), conn: world.connect(), open: None, deadline: MonoTime(0) }
    }

    fn is_connected(&self, world: &World) -> bool {
        world.host(self.node).is_some() && world.process(self.node) == self.process
    }

    /// Only its deadline, or the end of its node, may leave the outcome of a write unknown.
    fn must_get_reply(&self, world: &World) -> bool {
        let has_time = self.open.as_ref().is_some_and(Command::is_atomic);
        has_time && self.is_connected(world) && world.clock(self.node).mono < self.deadline
    }
}
