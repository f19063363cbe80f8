//! Clients with a fixed number of requests in flight over loopback TCP.
//!
//! A client reads all replies to a batch before it sends the next one. Random values prevent compression in logs and
//! snapshots.

use crate::protocol::{Answer, Protocol};
use crema_tests::process::{Context, Failure, Result, resp};
use hdrhistogram::Histogram;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Longer than the request deadline. A slower reply ends the run.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Set,
    Get,
    /// GET, and SET for a random tenth of the requests.
    MostlyGet,
    /// SET of every key once.
    Fill,
    /// These Redis commands in turn, with the same key in place of `KEY`, and any key for `OTHER`. Each must return
    /// `OK`, a number or a list of strings.
    Commands(&'static [&'static str]),
}

#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub addr: SocketAddr,
    /// `None`: all keys of the plan. [`Operation::Fill`] always uses all, in this order if they are all here.
    pub keys: Option<Arc<[u32]>>,
    pub protocol: Protocol,
    /// The Redis database.
    pub db: u8,
    /// An encoded AUTH.
    pub login: Option<Arc<[u8]>>,
}

impl Target {
    pub(crate) fn anything(addr: SocketAddr) -> Target {
        Target { addr, keys: None, protocol: Protocol::Redis, db: 0, login: None }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// Client i uses target i modulo their number.
    pub targets: Vec<Target>,
    pub clients: u32,
    pub pipeline: u32,
    pub keys: u32,
    pub value_bytes: u32,
    /// [`Operation::Fill`] ignores it.
    pub duration: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Measured {
    pub per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// Errors, missing values, and values of the wrong length.
    pub wrong: u64,
    pub seconds: f64,
}

struct Tally {
    latency_us: Histogram<u32>,
    right: u64,
    wrong: u64,
    first_wrong: Option<String>,
}

impl Tally {
    fn new() -> Self {
        let latency_us = Histogram::new_with_bounds(1, 60_000_000, 3).expect("valid bounds");
        Tally { latency_us, right: 0, wrong: 0, first_wrong: None }
    }
}

pub(crate) async fn run(plan: &Plan, operation: Operation) -> io::Result<Measured> {
    run_at(plan, operation, None).await
}

/// Runs a load on this thread. Fails if a reply is wrong.
pub(crate) fn without_errors(load: impl Future<Output = io::Result<Measured>>) -> Result<Measured> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("a runtime")?;
    let measured = runtime.block_on(load).context("the load")?;
    if measured.wrong == 0 { Ok(measured) } else { Err(Failure::new(format!("{} wrong replies", measured.wrong))) }
}

/// With a fixed number of requests per second. A request that has to wait for an earlier one counts from the time when it
/// was due, so a pause of the server delays all requests in it (no coordinated omission).
pub(crate) async fn run_at(plan: &Plan, operation: Operation, per_second: Option<f64>) -> io::Result<Measured> {
    let interval = per_second.map(|n| Duration::from_secs_f64(f64::from(plan.clients) * f64::from(plan.pipeline) / n));
    let mut streams = Vec::new();
    for i in 0..plan.clients {
        let Target { addr, db, ref login, .. } = plan.targets[i as usize % plan.targets.len()];
        let mut stream = TcpStream::connect(addr).await?;
        stream.set_nodelay(true)?;
        let select = (db != 0).then(|| format!("SELECT {db}\r\n").into_bytes());
        for command in login.as_deref().into_iter().chain(select.as_deref()) {
            stream.write_all(command).await?;
            let mut reply = [0; 5];
            tokio::time::timeout(REPLY_TIMEOUT, stream.read_exact(&mut reply)).await??;
            if reply != *b"+OK\r\n" {
                return Err(io::Error::other(format!("{addr} refuses the login or the database")));
            }
        }
        streams.push(stream);
    }
    let start = Instant::now();
    let mut tasks = JoinSet::new();
    for (i, stream) in (0..).zip(streams) {
        tasks.spawn(client(stream, plan.clone(), operation, i, start, interval));
    }
    let mut total = Tally::new();
    while let Some(done) = tasks.join_next().await {
        let tally = done.map_err(io::Error::other)??;
        total.latency_us.add(&tally.latency_us).map_err(io::Error::other)?;
        total.right += tally.right;
        total.wrong += tally.wrong;
        total.first_wrong = total.first_wrong.or(tally.first_wrong);
    }
    let seconds = start.elapsed().as_secs_f64();
    if let Some(wrong) = total.first_wrong {
        eprintln!("warning: {} wrong replies, the first one: {wrong}", total.wrong);
    }
    let ms = |quantile| total.latency_us.value_at_quantile(quantile) as f64 / 1e3;
    let per_second = total.right as f64 / seconds;
    Ok(Measured { per_second, p50_ms: ms(0.5), p99_ms: ms(0.99), wrong: total.wrong, seconds })
}

async fn client(
    mut stream: TcpStream,
    plan: Plan,
    operation: Operation,
    number: u32,
    start: Instant,
    interval: Option<Duration>,
) -> io::Result<Tally> {
    let end = start + plan.duration;
    let mut tally = Tally::new();
    let mut random = Random::new(u64::from(number) + 1);
    let mut value = vec![0; plan.value_bytes as usize];
    let target = &plan.targets[number as usize % plan.targets.len()];
    let (own, protocol) = (target.keys.clone(), target.protocol);
    // The clients begin one after another.
    let mut due = interval.map(|interval| start + interval.mul_f64(f64::from(number) / f64::from(plan.clients)));
    let order = own.as_ref().filter(|keys| keys.len() == plan.keys as usize);
    let mut fill = (number..plan.keys).step_by(plan.clients as usize).map(|i| order.map_or(i, |keys| keys[i as usize]));
    // Differs from that of earlier connections, which may still have replies under way.
    let inbox = stream.local_addr()?.port();
    let (mut requests, mut replies) = (protocol.greeting(inbox), Vec::with_capacity(64 * 1024));
    let (mut turn, mut last_key) = (0, 0);
    loop {
        let (mut sent, mut reads) = (0, 0);
        while sent < plan.pipeline {
            let operation = match operation {
                Operation::MostlyGet if random.below(10) == 0 => Operation::Set,
                Operation::MostlyGet => Operation::Get,
                other => other,
            };
            reads += u32::from(operation == Operation::Get);
            let key = match operation {
                Operation::Fill => fill.next(),
                Operation::Commands(all) if turn % all.len() > 0 => Some(last_key),
                _ => Some(match &own {
                    Some(keys) => keys[random.below(keys.len() as u32) as usize],
                    None => random.below(plan.keys),
                }),
            };
            let Some(key) = key else { break };
            match operation {
                Operation::Fill => fill_value(key, &mut value),
                Operation::Set => random.fill(&mut value),
                _ => {}
            }
            match operation {
                Operation::Commands(all) => {
                    let mut line = all[turn % all.len()].replace("KEY", &key_name(key));
                    if line.contains("OTHER") {
                        line = line.replace("OTHER", &key_name(random.below(plan.keys)));
                    }
                    resp::encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>(), &mut requests);
                    (turn, last_key) = (turn + 1, key);
                }
                _ => protocol.encode(&mut requests, operation, inbox, key, &value),
            }
            sent += 1;
        }
        if sent == 0 || operation != Operation::Fill && Instant::now() >= end {
            return Ok(tally);
        }
        let has_writes = reads < sent;
        protocol.end_batch(&mut requests, if has_writes { operation } else { Operation::Get });
        let mut began = Instant::now();
        if let (Some(at), Some(interval)) = (&mut due, interval) {
            if *at > began {
                tokio::time::sleep_until((*at).into()).await;
                began = Instant::now();
            } else {
                began = *at;
            }
            *at += interval;
        }
        tokio::time::timeout(REPLY_TIMEOUT, stream.write_all(&requests)).await??;
        requests.clear();
        let (mut got, mut local) = (0, 0);
        replies.clear();
        while got < sent {
            let read = tokio::time::timeout(REPLY_TIMEOUT, stream.read_buf(&mut replies)).await??;
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let latency_us = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
            let mut used = 0;
            while let Some((answer, length)) = protocol.parse(&replies[used..])? {
                used += length;
                let mut right = 1;
                let wrong = match answer {
                    Answer::Value(length) if reads > 0 && length == value.len() => None,
                    Answer::Value(length) => Some(format!("a value of {length} bytes")),
                    Answer::Done if has_writes => None,
                    Answer::Done => Some("no value".to_owned()),
                    Answer::Local => {
                        local += 1;
                        continue;
                    }
                    Answer::Replicated => {
                        right = std::mem::take(&mut local);
                        None
                    }
                    Answer::NotReplicated => {
                        right = std::mem::take(&mut local);
                        Some("no replica has the write".to_owned())
                    }
                    Answer::Wrong(why) => Some(why),
                    Answer::Other => continue,
                };
                match wrong {
                    None => {
                        tally.right += right;
                        tally.latency_us.saturating_record_n(latency_us, right as u32);
                    }
                    Some(why) => {
                        tally.wrong += right;
                        tally.first_wrong.get_or_insert(why);
                    }
                }
                got += right as u32;
            }
            replies.drain(..used);
        }
        if got > sent {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "more replies than requests"));
        }
    }
}

/// Always 16 bytes.
pub(crate) fn key_name(key: u32) -> String {
    format!("key:{key:012}")
}

fn fill_value(key: u32, value: &mut [u8]) {
    Random::new(u64::from(key)).fill(value);
}

/// xorshift64*: the same numbers in every run.
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }
    pub(crate) fn below(&mut self, bound: u32) -> u32 {
        let high = self.next() >> 32;
        ((high * u64::from(bound)) >> 32) as u32
    }
    pub(crate) fn fill(&mut self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&self.next().to_le_bytes()[..chunk.len()]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use std::io::{BufRead, BufReader, Read, Write};

    #[test]
    fn keys_have_their_names() {
        assert_eq!(key_name(7), "key:000000000007");
    }

    #[test]
    fn values_are_random_bytes_derived_from_their_keys() {
        let value = |key| {
            let mut value = [0; 13];
            fill_value(key, &mut value);
            value
        };
        assert_eq!(value(7), value(7));
        assert_eq!((0..1_000).map(value).collect::<std::collections::BTreeSet<_>>().len(), 1_000);
        assert!(value(0).iter().filter(|byte| **byte == 0).count() < 3);
    }

    #[test]
    fn keys_are_spread_evenly() {
        let mut counts = BTreeMap::new();
        for client in 0..50 {
            let mut random = Random::new(client + 1);
            (0..2_000).for_each(|_| *counts.entry(random.below(100)).or_insert(0u32) += 1);
        }
        assert_eq!(counts.len(), 100);
        assert!(counts.values().all(|n| (800..1200).contains(n)), "{counts:?}");
    }

    /// Every tenth GET returns an error.
    fn serve(stream: std::net::TcpStream) -> io::Result<()> {
        let mut writer = stream.try_clone()?;
        let mut reader = BufReader::new(stream);
        let (mut held, mut gets) = (BTreeMap::new(), 0);
        loop {
            let mut line = String::new();
            if reader.read_line(&mut line)? == 0 {
                return Ok(());
            }
            let parts: usize = line[1..].trim().parse().expect("an array");
            let mut args = Vec::new();
            for _ in 0..parts {
                line.clear();
                reader.read_line(&mut line)?;
                let mut bytes = vec![0; line[1..].trim().parse::<usize>().expect("a length") + 2];
                reader.read_exact(&mut bytes)?;
                bytes.truncate(bytes.len() - 2);
                args.push(bytes);
            }
            if args[0] == b"SET" {
                held.insert(args[1].clone(), args[2].clone());
                writer.write_all(b"+OK\r\n")?;
            } else {
                gets += 1;
                match held.get(&args[1]) {
                    Some(value) if gets % 10 != 0 => {
                        write!(writer, "${}\r\n", value.len())?;
                        writer.write_all(&[value.as_slice(), b"\r\n"].concat())?;
                    }
                    _ => writer.write_all(b"-ERR no\r\n")?,
                }
            }
        }
    }

    #[tokio::test]
    async fn a_phase_counts_right_and_wrong_replies() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let targets = vec![Target::anything(listener.local_addr().unwrap())];
        // Each phase uses a new connection with an empty store.
        let server = std::thread::spawn(move || (0..2).for_each(|_| serve(listener.accept().unwrap().0).unwrap_or(())));
        let duration = Duration::from_millis(50);
        let plan = Plan { targets, clients: 1, pipeline: 4, keys: 10, value_bytes: 3, duration };
        let fill = run(&plan, Operation::Fill).await.unwrap();
        assert_eq!(fill.wrong, 0);
        assert!(fill.per_second > 0.0 && fill.p50_ms <= fill.p99_ms);
        let get = run(&plan, Operation::Get).await.unwrap();
        assert!(get.wrong > 0 && get.per_second == 0.0, "{get:?}");
        server.join().unwrap();
    }

    #[tokio::test]
    async fn a_target_gets_only_requests_for_its_own_keys() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            let (stream, _) = listener.accept().unwrap();
            let mut asked = std::collections::BTreeSet::new();
            let mut reader = BufReader::new(stream.try_clone().unwrap());
            let (mut writer, mut line) = (stream, String::new());
            while reader.read_line(&mut line).unwrap() > 0 {
                if line.starts_with("key:") {
                    asked.insert(line.trim().to_owned());
                    writer.write_all(b"$3\r\nabc\r\n").unwrap();
                }
                line.clear();
            }
            asked
        });
        let targets = vec![Target { keys: Some(Arc::from([3, 5])), ..Target::anything(addr) }];
        let duration = Duration::from_millis(50);
        let plan = Plan { targets, clients: 1, pipeline: 4, keys: 10, value_bytes: 3, duration };
        let get = run(&plan, Operation::Get).await.unwrap();
        assert!(get.wrong == 0 && get.per_second > 0.0, "{get:?}");
        assert_eq!(server.join().unwrap(), [key_name(3), key_name(5)].into());
    }
}
