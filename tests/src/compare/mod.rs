//! Compares the replies of Crema with those of a real `redis-server`, byte for byte, for random commands.
//!
//! Commands that are newer than Redis 7.0 are not here: their tests follow the specification.

pub mod cli;
pub mod commands;
pub mod replies;

use crate::process::ports::{self, Block, Use};
use crate::process::{Context, Failure, Result, Scratch, eventually, resp::encode};
use commands::Commands;
use replies::Reply;
use std::io::{BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// One shard has this database, so all commands with several keys work.
const DATABASE: &str = "3";
/// Commands that are sent together.
const BATCH: usize = 64;
const PATIENCE: Duration = Duration::from_secs(30);

/// A `redis-server` on loopback, without persistence. Dropping it ends the process.
#[derive(Debug)]
pub struct Redis {
    child: Child,
    /// Its address.
    pub addr: SocketAddr,
    _block: Block,
    _scratch: Scratch,
}

impl Redis {
    /// Whether `redis-server` is installed in the version whose replies [`compare`] expects. Others differ a little.
    pub fn has_expected_version() -> bool {
        let output = Command::new("redis-server").arg("--version").output();
        output.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("v=7.0."))
    }

    /// `None` if it is not installed.
    pub fn start() -> Result<Option<Redis>> {
        let (scratch, block) = (Scratch::new()?, ports::reserve()?);
        let addr = block.addr(1, Use::Redis);
        let mut command = Command::new("redis-server");
        command.args(["--port", &addr.port().to_string(), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]);
        command.current_dir(scratch.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = match command.spawn() {
            Ok(child) => child,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e).context("starting redis-server"),
        };
        let redis = Redis { child, addr, _block: block, _scratch: scratch };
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
    fn open(addr: SocketAddr, resp3: bool) -> Result<Connection> {
        let stream = TcpStream::connect(addr).context(format!("connecting to {addr}"))?;
        stream.set_read_timeout(Some(PATIENCE)).context("setting a time limit")?;
        stream.set_nodelay(true).context("setting an option")?;
        let mut connection = Connection { stream: BufReader::new(stream) };
        let hello: &[&[u8]] = &[b"hello", if resp3 { b"3" } else { b"2" }];
        connection.call(hello)?;
        connection.call(&[b"select", DATABASE.as_bytes()])?;
        connection.empty()?;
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
        self.call(&[b"flushdb"]).map(drop)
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
    /// The command.
    pub command: String,
    /// The reply of Redis.
    pub redis: String,
    /// The reply of Crema.
    pub crema: String,
}

/// Sends `count` random commands to both. Returns the differences that are not intended.
pub fn compare(redis: SocketAddr, crema: SocketAddr, resp3: bool, seed: u64, count: usize) -> Result<Vec<Difference>> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_err(|_| Failure::new("the clock is before 1970"))?;
    let mut random = Commands::new(seed, now.as_secs());
    let (mut redis, mut crema) = (Connection::open(redis, resp3)?, Connection::open(crema, resp3)?);
    let (mut differences, mut sent) = (Vec::new(), 0);
    while sent < count {
        let mut batch = Vec::new();
        while batch.len() < BATCH {
            batch.extend(random.draw());
        }
        redis.send(&batch)?;
        crema.send(&batch)?;
        let known = differences.len();
        for (i, command) in batch.iter().enumerate() {
            let (theirs, ours) = (redis.read()?, crema.read()?);
            if !replies::agree(&batch[..=i], &theirs, &ours) {
                let words: Vec<String> = command.iter().map(|word| word.escape_ascii().to_string()).collect();
                let (redis, crema) = (theirs.to_string(), ours.to_string());
                differences.push(Difference { command: words.join(" "), redis, crema });
            }
        }
        sent += batch.len();
        if differences.len() > known {
            // Later differences would follow from these.
            redis.empty()?;
            crema.empty()?;
        }
    }
    Ok(differences)
}
