//! A client that uses all data types, transactions, scripts and blocking commands, and knows each reply in advance.
//!
//! Round `n` adds the element `n` to one key of each type, in each shard. So a lost or repeated write changes a reply.

use super::load::{REPLY_TIMEOUT, tag_per_shard};
use super::resp::{Client, Value};
use super::{Context, Failure, Result};
use std::net::SocketAddr;
use std::ops::Range;

/// Small collections become large ones after a few dozen rounds.
const ELEMENT_BYTES: usize = 40;

/// The keys of one client. It can continue at another node.
#[derive(Debug)]
pub struct AllTypes {
    name: String,
    /// One for each shard.
    prefixes: Vec<String>,
    rounds: i64,
    /// The shards whose transactions have no WATCH, because a split or merge would end it.
    pub changing_shards: Range<usize>,
}

/// Connects with enough patience for a change of leaders.
pub fn connect(addr: SocketAddr) -> Result<Client> {
    Client::connect(addr, REPLY_TIMEOUT).context(format!("connecting to {addr}"))
}

fn element(n: i64) -> String {
    format!("e{n:0ELEMENT_BYTES$}")
}

fn strings(items: impl IntoIterator<Item = String>) -> Value {
    Value::Array(items.into_iter().map(Value::bulk).collect())
}

fn stream_entry(n: i64) -> Value {
    Value::Array(vec![Value::bulk(format!("{n}-0")), strings(["field".into(), element(n)])])
}

/// Sends the commands as one pipeline.
fn expect(client: &mut Client, commands: Vec<(String, Value)>) -> Result<()> {
    let mut bytes = Vec::new();
    for (command, _) in &commands {
        super::resp::encode(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>(), &mut bytes);
    }
    client.send(&bytes).context("sending")?;
    commands.into_iter().try_for_each(|(command, expected)| match client.read().context(&command)? {
        reply if reply == expected => Ok(()),
        reply => Err(Failure::new(format!("{command}: {reply:?} instead of {expected:?}"))),
    })
}

impl AllTypes {
    /// Creates a function and consumer groups. Each client of a cluster needs its own `name`.
    pub fn create(name: &str, shards: u32, client: &mut Client) -> Result<AllTypes> {
        let body = format!("redis.register_function('{name}', function(keys) return redis.call('incr', keys[1]) end)");
        let reply = client.words(&["FUNCTION", "LOAD", &format!("#!lua name={name}\n{body}")]).context("loading")?;
        if reply != Value::bulk(name) {
            return Err(Failure::new(format!("FUNCTION LOAD: {reply:?}")));
        }
        let prefixes: Vec<_> = tag_per_shard(shards).iter().map(|tag| format!("{{{tag}}}:{name}")).collect();
        let create = |p| (format!("XGROUP CREATE {p}:stream group 0 MKSTREAM"), Value::ok());
        expect(client, prefixes.iter().map(create).collect())?;
        Ok(AllTypes { name: name.to_owned(), prefixes, rounds: 0, changing_shards: 0..0 })
    }

    /// Runs the next round. Returns the number of its commands.
    pub fn round(&mut self, client: &mut Client) -> Result<usize> {
        self.rounds += 1;
        let commands: Vec<_> = (0..self.prefixes.len()).flat_map(|shard| self.writes(shard)).collect();
        let count = commands.len();
        expect(client, commands).map(|()| count)
    }

    fn writes(&self, shard: usize) -> Vec<(String, Value)> {
        use Value::{Array, Int};
        let p = &self.prefixes[shard];
        let watch = if self.changing_shards.contains(&shard) { "UNWATCH".into() } else { format!("WATCH {p}:count") };
        let (n, e, queued) = (self.rounds, element(self.rounds), Value::Simple("QUEUED".into()));
        let delivered = Array(vec![Value::bulk(format!("{p}:stream")), Array(vec![stream_entry(n)])]);
        vec![
            (format!("SET {p}:string {e} EX 3600"), Value::ok()),
            (format!("SETBIT {p}:bits {n} 1"), Int(0)),
            (format!("PFADD {p}:hyperloglog {}", n % 3), Int((n <= 3).into())),
            (format!("HSET {p}:hash {e} {n}"), Int(1)),
            (format!("HEXPIRE {p}:hash 3600 NX FIELDS 1 {e}"), Array(vec![Int(1)])),
            (format!("SADD {p}:set {e}"), Int(1)),
            (format!("ZADD {p}:zset {n} {e}"), Int(1)),
            (format!("GEOADD {p}:geo {} 50 {e}", n % 180), Int(1)),
            (format!("XADD {p}:stream {n} field {e}"), Value::bulk(format!("{n}-0"))),
            (format!("XREADGROUP GROUP group worker STREAMS {p}:stream >"), Array(vec![delivered])),
            (format!("XACK {p}:stream group {}", n - 1), Int((n > 1).into())),
            (format!("LPUSH {p}:queue {e}"), Int(1)),
            (format!("BLMOVE {p}:queue {p}:list RIGHT RIGHT 0"), Value::bulk(&e)),
            (watch, Value::ok()),
            ("MULTI".into(), Value::ok()),
            (format!("INCR {p}:count"), queued.clone()),
            (format!("LLEN {p}:list"), queued),
            ("EXEC".into(), Array(vec![Int(3 * n - 2), Int(n)])),
            (format!("EVAL return(redis.call('incr',KEYS[1])) 1 {p}:count"), Int(3 * n - 1)),
            (format!("FCALL {} 1 {p}:count", self.name), Int(3 * n)),
        ]
    }

    /// Reads what all rounds have written.
    pub fn check(&self, client: &mut Client) -> Result<()> {
        use Value::{Array, Int};
        let (n, elements) = (self.rounds, || (1..=self.rounds).map(element));
        let fields = elements().collect::<Vec<_>>().join(" ");
        let reads = |p| {
            [
                (format!("GET {p}:string"), Value::bulk(element(n))),
                (format!("GET {p}:count"), Value::bulk((3 * n).to_string())),
                (format!("BITCOUNT {p}:bits"), Int(n)),
                (format!("PFCOUNT {p}:hyperloglog"), Int(n.min(3))),
                (format!("HMGET {p}:hash {fields}"), strings((1..=n).map(|i| i.to_string()))),
                (format!("SORT_RO {p}:set ALPHA"), strings(elements())),
                (format!("ZRANGE {p}:zset 0 -1"), strings(elements())),
                (format!("ZCARD {p}:geo"), Int(n)),
                (format!("LRANGE {p}:list 0 -1"), strings(elements())),
                (format!("XRANGE {p}:stream - +"), Array((1..=n).map(stream_entry).collect())),
            ]
        };
        expect(client, self.prefixes.iter().flat_map(reads).collect())
    }
}
