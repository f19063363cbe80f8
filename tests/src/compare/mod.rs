//! Compares the replies of Crema with those of a real `redis-server`, byte for byte, for random commands.

pub mod cli;
pub mod commands;
pub mod replies;
mod types;

use crate::process::ports::{self, Block, Use};
use crate::process::{Context, Failure, Result, Scratch, eventually, resp::encode};
use commands::Commands;
use replies::{Exchange, Reply};
use std::collections::BTreeMap;
use std::io::{BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Why [`Redis::start_model`] has found nothing.
pub const NO_MODEL: &str = "there is no redis-server 8.8 in the PATH or in target/redis/bin";

/// Commands that are sent together.
const BATCH: usize = 64;
/// One of so many rounds sends single commands, because a node answers reads on another path then.
const ROUNDS_PER_UNBATCHED: usize = 16;
const LARGE_BYTES: i64 = 8192;
const PATIENCE: Duration = Duration::from_secs(30);

/// A `redis-server` on loopback, without persistence. Dropping it ends the process.
#[derive(Debug)]
pub struct Redis {
    child: Child,
    command: Command,
    /// Its address.
    pub addr: SocketAddr,
    _block: Block,
    scratch: Scratch,
}

impl Redis {
    /// The id of its process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Kills it, and starts it again.
    pub fn restart(&mut self) -> Result<()> {
        self.child.kill().and_then(|()| self.child.wait()).context("ending redis-server")?;
        self.child = self.command.spawn().context("starting redis-server")?;
        Ok(())
    }

    /// Where it keeps its files.
    pub fn dir(&self) -> &Path {
        self.scratch.path()
    }

    /// Starts the version whose replies [`compare`] expects. Others differ a little. `None` if it is not installed.
    pub fn start_model() -> Result<Option<Redis>> {
        Redis::start_model_with(&[])
    }

    /// The same with further arguments.
    pub fn start_model_with(args: &[&str]) -> Result<Option<Redis>> {
        let installed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/redis/bin/redis-server");
        let is_model = |program: &&Path| {
            let output = Command::new(program).arg("--version").output();
            output.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("v=8.8."))
        };
        [installed.as_path(), Path::new("redis-server")]
            .into_iter()
            .find(is_model)
            .map_or(Ok(None), |program| Redis::start_program(program, args))
    }

    /// Starts the one in the PATH. `None` if there is none.
    pub fn start() -> Result<Option<Redis>> {
        Redis::start_program(Path::new("redis-server"), &[])
    }

    fn start_program(program: &Path, args: &[&str]) -> Result<Option<Redis>> {
        let (scratch, block) = (Scratch::new()?, ports::reserve()?);
        let addr = block.addr(1, Use::Redis);
        let mut command = Command::new(program);
        if args.contains(&"--sentinel") {
            std::fs::write(scratch.path().join("sentinel.conf"), "").context("creating the sentinel's file")?;
            command.arg("sentinel.conf");
        }
        command.args(["--port", &addr.port().to_string(), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]);
        if args.contains(&"--cluster-enabled") {
            command.args(["--cluster-port", &block.addr(1, Use::Raft).port().to_string()]);
        }
        command.args(args);
        // SORT compares by the locale.
        command.env("LC_ALL", "C");
        command.current_dir(scratch.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = match command.spawn() {
            Ok(child) => child,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e).context("starting redis-server"),
        };
        let redis = Redis { child, command, addr, _block: block, scratch };
        eventually("redis-server accepts connections", PATIENCE, || {
            TcpStream::connect(addr).map(drop).context("connecting to redis-server")
        })?;
        Ok(Some(redis))
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

struct Connection {
    stream: BufReader<TcpStream>,
}

impl Connection {
    fn open(addr: SocketAddr, db: u8, resp3: bool) -> Result<Connection> {
        let stream = TcpStream::connect(addr).context(format!("connecting to {addr}"))?;
        stream.set_read_timeout(Some(PATIENCE)).context("setting a time limit")?;
        stream.set_nodelay(true).context("setting an option")?;
        let mut connection = Connection { stream: BufReader::new(stream) };
        let hello: &[&[u8]] = &[b"hello", if resp3 { b"3" } else { b"2" }];
        connection.call(hello)?;
        connection.call(&[b"select", db.to_string().as_bytes()])?;
        Ok(connection)
    }

    fn call(&mut self, command: &[&[u8]]) -> Result<Reply> {
        self.send(&[command.iter().map(|word| word.to_vec()).collect()])?;
        self.read()
    }

    fn empty(&mut self) -> Result<()> {
        self.call(&[b"unwatch"])?;
        self.call(&[b"script", b"flush"])?;
        self.call(&[b"function", b"flush"])?;
        self.call(&[b"flushall"]).map(drop)
    }

    fn send(&mut self, commands: &[Vec<Vec<u8>>]) -> Result<()> {
        let mut bytes = Vec::new();
        for command in commands {
            let words: Vec<&[u8]> = command.iter().map(|word| &word[..]).collect();
            encode(&words, &mut bytes);
        }
        self.stream.get_mut().write_all(&bytes).context("sending commands")
    }

    fn read(&mut self) -> Result<Reply> {
        Reply::read(&mut self.stream).context("reading a reply")
    }
}

/// A command with different replies.
#[derive(Debug)]
pub struct Difference {
    /// The earlier commands, since the database was empty.
    pub history: Vec<String>,
    /// The command.
    pub command: String,
    /// The reply of Redis.
    pub redis: String,
    /// The reply of Crema.
    pub crema: String,
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}\n  redis: {}\n  crema: {}", self.command, self.redis, self.crema)
    }
}

/// What the commands for one type have found in Redis, outside of transactions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Coverage {
    /// All commands.
    pub commands: usize,
    /// The key existed, and had this type.
    pub hits: usize,
    /// It also had more than 8 KiB.
    pub large: usize,
    /// The reply was an error.
    pub errors: usize,
}

/// The result of [`compare`].
#[derive(Debug, Default)]
pub struct Comparison {
    /// Those that are not intended.
    pub differences: Vec<Difference>,
    /// By type.
    pub coverage: BTreeMap<&'static str, Coverage>,
}

/// Compares the replies to `count` random commands: half of them in RESP2, and half in RESP3. Keys have no hash tags.
pub fn compare(redis: SocketAddr, crema: SocketAddr, db: u8, seed: u64, count: usize) -> Result<Comparison> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_err(|_| Failure::new("the clock is before 1970"))?;
    let (mut random, mut result) = (Commands::new(seed, now.as_secs()), Comparison::default());
    for resp3 in [false, true] {
        let (mut redis, mut crema) = (Connection::open(redis, db, resp3)?, Connection::open(crema, db, resp3)?);
        // Otherwise each timeout of a blocking command takes up to 100 ms.
        redis.call(&[b"config", b"set", b"hz", b"500"])?;
        let (mut sent, mut rounds) = (0, 0);
        while sent < count / 2 {
            let (round, mut exchanges) = (random.round(), Vec::new());
            (sent, rounds) = (sent + round.len(), rounds + 1);
            redis.empty()?;
            crema.empty()?;
            let mut slowest_millis = 0;
            for batch in round.chunks(if rounds % ROUNDS_PER_UNBATCHED == 0 { 1 } else { BATCH }) {
                let start = Instant::now();
                crema.send(&batch.iter().map(|command| command.words.clone()).collect::<Vec<_>>())?;
                for (command, reply) in batch.iter().zip(result.ask_and_count(&mut redis, batch)?) {
                    let ours = crema.read()?;
                    slowest_millis = slowest_millis.max(start.elapsed().as_millis() as i64);
                    exchanges.push(Exchange { words: &command.words, redis: reply, crema: ours, slowest_millis });
                }
            }
            result.differences.extend(first_difference(&exchanges));
        }
    }
    Ok(result)
}

impl Comparison {
    /// The replies of Redis. Before each command, it asks for the type and the size of the key.
    fn ask_and_count(&mut self, redis: &mut Connection, batch: &[commands::Command]) -> Result<Vec<Reply>> {
        let mut all = Vec::new();
        for command in batch {
            if let Some((key, _)) = command.target {
                all.push(["type", key].map(Vec::from).to_vec());
                all.push(["memory", "usage", key].map(Vec::from).to_vec());
            }
            all.push(command.words.clone());
        }
        redis.send(&all)?;
        let read = |command: &commands::Command| {
            let Some((_, expected)) = command.target else { return redis.read() };
            let (kind, bytes, reply) = (redis.read()?, redis.read()?, redis.read()?);
            let (coverage, is_hit) = (self.coverage.entry(expected).or_default(), kind.to_string()[1..] == *expected);
            coverage.commands += 1;
            coverage.hits += usize::from(is_hit);
            coverage.large += usize::from(is_hit && bytes.number() > Some(LARGE_BYTES));
            coverage.errors += usize::from(reply.is_error());
            Ok(reply)
        };
        batch.iter().map(read).collect()
    }
}

/// Later differences could follow from the first one.
fn first_difference(round: &[Exchange<'_>]) -> Option<Difference> {
    let at = replies::first_disagreement(round)?;
    // As input for `redis-cli`.
    let line = |exchange: &Exchange<'_>| {
        exchange.words.iter().map(|word| format!("\"{}\"", word.escape_ascii())).collect::<Vec<_>>().join(" ")
    };
    let (history, last) = (round[..at].iter().map(line).collect(), &round[at]);
    if last.words[0] == b"exec"
        && let Some(inner) = first_difference(&replies::transaction(&round[..at], last))
    {
        return Some(Difference { history, command: format!("{} in a transaction", inner.command), ..inner });
    }
    Some(Difference { history, command: line(last), redis: last.redis.to_string(), crema: last.crema.to_string() })
}
