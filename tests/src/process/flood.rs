//! Clients that send a full cache more than its memory for clients can hold, and read all their replies.

use super::documents::{self, Field, WORD_BYTES};
use super::ports::Use;
use super::resp::{Client, Value, encode};
use super::{Cluster, Context, Failure, Keeps, Result};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

const REPLY: Duration = Duration::from_secs(120);
const SCRIPT: &[u8] = b"return redis.call('set', KEYS[1], ARGV[1])";
const LOOP: &[u8] = b"for i = 1, ARGV[2] do redis.call('set', KEYS[1] .. i, ARGV[1]) end";

/// How a client sends its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// A pipeline of `SET`.
    Set,
    /// A pipeline of `GET` of one key.
    Get,
    /// One `HSET`.
    Hset,
    /// One `MSET`.
    Mset,
    /// `SET`s in `MULTI`.
    Multi,
    /// A pipeline of scripts that store their argument.
    Eval,
    /// Every other client uses `Eval`, and the rest `Set`.
    Mixed,
    /// One script that stores its argument under many keys.
    Loop,
    /// `ZUNIONSTORE` of a sorted set whose members are the values.
    Union,
    /// A pipeline of hashes with an index.
    Documents(Field),
    /// Every fourth client writes texts again and again. Meanwhile the others search, and lose their connections.
    LostSearches,
    /// One search whose query is the value. It may fail at its bound.
    Query,
}

/// A load.
#[derive(Clone, Copy, Debug)]
pub struct Flood {
    /// The commands.
    pub form: Form,
    /// They use the nodes in turn.
    pub clients: usize,
    /// A client sends so many values before it reads.
    pub values: usize,
    /// Of each value.
    pub bytes: usize,
}

/// Three nodes with `allkeys-lru`, full of values with so many bytes.
pub fn full_cache(max_memory_mb: usize, bytes: usize, flags: &[&str]) -> Result<Cluster> {
    full_cache_of(Keeps::Memory, 3, max_memory_mb, bytes, flags)
}

/// The same with a place for the data, and with so many nodes and shards.
pub fn full_cache_of(keeps: Keeps, nodes: u64, max_memory_mb: usize, bytes: usize, flags: &[&str]) -> Result<Cluster> {
    let limit = format!("--max-memory={max_memory_mb}mb");
    let cluster =
        Cluster::ready_keeping(keeps, nodes, nodes as _, &[&[&limit, "--eviction=allkeys-lru"], flags].concat())?;
    Flood { form: Form::Set, clients: 8, values: 16, bytes }.run(
        &cluster,
        "old",
        (max_memory_mb << 20) * nodes as usize / 3,
    )?;
    Ok(cluster)
}

impl Flood {
    /// Moves at least `total` bytes; `Union`, `Mset` and `Query` run twice instead. Fails after an error reply or a lost connection.
    pub fn run(self, cluster: &Cluster, prefix: &str, total: usize) -> Result<()> {
        let (value, nodes) = (&vec![b'v'; self.bytes], cluster.running().len() as u64);
        let connect = |i| Client::connect(cluster.addr(i as u64 % nodes + 1, Use::Redis), REPLY).context("connecting");
        let mut clients = (0..self.clients).map(connect).collect::<Result<Vec<_>>>()?;
        if self.form == Form::Get {
            clients[0].words(&[&b"SET"[..], b"read", value]).context("storing the value")?;
        }
        for first in (0..self.values).step_by(1_000).filter(|_| self.form == Form::Union) {
            let members = (first..self.values.min(first + 1_000)).map(|i| format!(" {i} {i:00$}", self.bytes));
            clients[0].call(&format!("ZADD scores{}", String::from_iter(members))).context("storing the members")?;
        }
        if matches!(self.form, Form::Documents(_) | Form::LostSearches | Form::Query) {
            clients[0].call(documents::CREATE).context("creating the index")?;
        }
        let rounds = match self.form {
            Form::Union | Form::Mset | Form::Query => 2,
            _ => total.div_ceil(self.clients * self.values * self.bytes),
        };
        let writing = &AtomicUsize::new(self.clients.div_ceil(4));
        std::thread::scope(|scope| {
            let start = |(i, mut client): (usize, Client)| {
                let flood =
                    if self.form == Form::Mixed && i % 2 == 1 { Flood { form: Form::Eval, ..self } } else { self };
                scope.spawn(move || {
                    let (words, numbers) = (self.bytes / WORD_BYTES, |round| {
                        let first = ((round * self.clients + i) * self.values) as u64;
                        first..first + self.values as u64
                    });
                    let result = (0..rounds).try_for_each(|n| match self.form {
                        Form::Documents(field) => field.write(&mut client, numbers(n), (0, words)),
                        Form::LostSearches if i % 4 == 0 => {
                            Field::Text.write(&mut client, numbers(n % rounds.div_ceil(2)), (n as u64, words))
                        }
                        Form::LostSearches if writing.load(Relaxed) == 0 => Ok(()),
                        Form::LostSearches => documents::abandon_searches(connect(i)?)
                            .context("searching")?
                            .into_iter()
                            .try_for_each(searched),
                        Form::Query => searched(
                            client
                                .words(&["FT.SEARCH", "docs", &documents::words(0, words, '|')])
                                .context("searching")?,
                        ),
                        _ => flood.round(&mut client, &format!("{prefix}:{i}:{n}"), value),
                    });
                    writing.fetch_sub((i % 4 == 0).into(), Relaxed);
                    result
                })
            };
            let threads = Vec::from_iter(clients.into_iter().enumerate().map(start));
            threads.into_iter().try_for_each(|thread| thread.join().expect("a client does not panic"))
        })
    }

    fn round(self, client: &mut Client, prefix: &str, value: &[u8]) -> Result<()> {
        let keys = Vec::from_iter((0..self.values).map(|i| format!("{prefix}:{i}").into_bytes()));
        let sets = keys.iter().map(|key| vec![b"SET", &key[..], value]);
        let count = self.values.to_string();
        let commands: Vec<Vec<&[u8]>> = match self.form {
            Form::Set | Form::Mixed => sets.collect(),
            Form::Get => vec![vec![b"GET", b"read"]; self.values],
            Form::Hset => {
                vec![[b"HSET", prefix.as_bytes()].into_iter().chain(keys.iter().flat_map(|key| [key, value])).collect()]
            }
            Form::Mset => vec![[&b"MSET"[..]].into_iter().chain(keys.iter().flat_map(|key| [key, value])).collect()],
            Form::Multi => [vec![&b"MULTI"[..]]].into_iter().chain(sets).chain([vec![&b"EXEC"[..]]]).collect(),
            Form::Eval => keys.iter().map(|key| vec![b"EVAL", SCRIPT, b"1", key, value]).collect(),
            Form::Loop => vec![vec![b"EVAL", LOOP, b"1", prefix.as_bytes(), value, count.as_bytes()]],
            Form::Union => vec![vec![b"ZUNIONSTORE", b"{scores}:all", b"1", b"scores"]],
            Form::Documents(_) | Form::LostSearches | Form::Query => unreachable!("they have rounds of their own"),
        };
        let mut bytes = Vec::new();
        commands.iter().for_each(|command| encode(command, &mut bytes));
        client.send(&bytes).context("sending")?;
        commands.iter().try_for_each(|_| match client.read().context("reading a reply")? {
            Value::Error(text) => Err(Failure::new(text)),
            Value::Bulk(read) if read == value => Ok(()),
            _ if self.form == Form::Get => Err(Failure::new("GET has not returned the value")),
            reply if self.form == Form::Union && reply != Value::Int(self.values as i64) => {
                Err(Failure::new(format!("the union has {reply:?} members")))
            }
            _ => Ok(()),
        })
    }
}

fn searched(reply: Value) -> Result<()> {
    match reply {
        Value::Error(text) if !documents::is_at_bound(&text) => Err(Failure::new(text)),
        _ => Ok(()),
    }
}
