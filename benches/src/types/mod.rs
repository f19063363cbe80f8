//! Memory and speed of hashes, lists, sets, sorted sets and streams.

mod huge;
mod memory;
mod speed;

use crate::load::key_name;
use crema_tests::compare::Redis;
use crema_tests::process::resp::{self, Client, Value};
use crema_tests::process::{Context, Failure, Result};
use std::net::SocketAddr;
use std::time::Duration;

/// Elements of a small collection, and of one command that fills a collection.
const SMALL: u32 = 10;
const COMMANDS_PER_BATCH: usize = 256;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(long, value_delimiter = ',', default_value = "memory,speed,huge")]
    parts: Vec<Part>,
    /// The part "speed" always measures strings, too.
    #[arg(long, value_delimiter = ',', default_value = "hash,list,set,zset,stream")]
    types: Vec<Kind>,
    #[command(flatten)]
    memory: memory::MemoryArgs,
    #[command(flatten)]
    speed: speed::SpeedArgs,
    #[command(flatten)]
    huge: huge::HugeArgs,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Part {
    /// Resident bytes per element, next to Redis.
    Memory,
    /// Commands per second, next to Redis.
    Speed,
    /// Pauses of a state machine with one huge key.
    Huge,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Kind {
    Hash,
    List,
    Set,
    Zset,
    Stream,
}

impl Kind {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

pub(crate) fn run(args: &Args) -> Result<()> {
    args.parts.iter().try_for_each(|part| match part {
        Part::Memory => memory::run(&args.memory, &args.types),
        Part::Speed => speed::run(&args.speed, &args.types),
        Part::Huge => huge::run(&args.huge, &args.types),
    })
}

/// Collections of equal size.
#[derive(Clone, Copy)]
struct Data {
    kind: Kind,
    keys: u32,
    /// In each key.
    elements: u32,
    /// Members and values are integers of 31 bits, or else texts of 16 bytes.
    integers: bool,
}

impl Data {
    /// The commands that create them.
    fn commands(self) -> impl Iterator<Item = String> {
        let (name, step) = match self.kind {
            Kind::Hash => ("hset", SMALL),
            Kind::List => ("rpush", SMALL),
            Kind::Set => ("sadd", SMALL),
            Kind::Zset => ("zadd", SMALL),
            Kind::Stream => ("xadd", 1),
        };
        (0..self.keys).flat_map(move |key| {
            (0..self.elements).step_by(step as usize).map(move |first| {
                let elements: Vec<_> = (first..self.elements.min(first + step)).map(|i| self.element(i)).collect();
                format!("{name} {} {}", key_name(key), elements.join(" "))
            })
        })
    }

    fn element(self, index: u32) -> String {
        // Distinct, and not in ascending order.
        let number = index.wrapping_mul(0x9E37_79B1) & (u32::MAX >> 1);
        let value = if self.integers { number.to_string() } else { format!("value:{number:010}") };
        match self.kind {
            Kind::Hash => format!("field:{index} {value}"),
            Kind::List | Kind::Set => value,
            Kind::Zset => format!("{index} {value}"),
            Kind::Stream => format!("{}-0 field {value}", 1_700_000_000_000 + u64::from(index)),
        }
    }
}

fn start_redis() -> Result<Redis> {
    Redis::start()?.ok_or_else(|| Failure::new("there is no redis-server in the PATH; install it, or use --parts huge"))
}

/// Fails if a command fails.
fn send(addr: SocketAddr, commands: impl Iterator<Item = String>) -> Result<()> {
    let mut client = Client::connect(addr, Duration::from_secs(30)).context("connecting")?;
    let mut commands = commands.peekable();
    while commands.peek().is_some() {
        let (batch, mut bytes): (Vec<_>, _) = (commands.by_ref().take(COMMANDS_PER_BATCH).collect(), Vec::new());
        batch.iter().for_each(|line| resp::encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>(), &mut bytes));
        client.send(&bytes).context("sending commands")?;
        for line in batch {
            if let Value::Error(error) = client.read().context("reading a reply")? {
                return Err(Failure::new(format!("{line}: {error}")));
            }
        }
    }
    Ok(())
}
