//! JSON documents against strings with the same text, and large documents against small ones.

use crate::findings::Findings;
use crate::stats::{median, table, thousands};
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value, encode};
use crema_tests::process::{Cluster, Context, Failure, Keeps, Result};
use std::time::{Duration, Instant};

const CONNECTIONS: usize = 50;
const KEYS: usize = 100_000;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The two sides of each ratio take so many turns.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

/// About 1 KB, with 53 members on three levels.
fn order() -> String {
    let item = |i| {
        format!(
            r#"{{"sku":"TEA-2048{i}","title":"Green-tea-with-jasmine-flowers","price":12.95,"count":{i},"gift":false}}"#
        )
    };
    let customer = r#"{"name":"Ada-Lovelace","email":"ada@example.com","tags":["new","newsletter"]}"#;
    let items = Vec::from_iter((1..=9).map(item)).join(",");
    format!(r#"{{"id":90210,"created":"2026-03-14T09:26:53Z","customer":{customer},"items":[{items}],"views":0}}"#)
}

pub(crate) struct Load(Vec<Client>);

impl Load {
    pub(crate) fn connect(cluster: &Cluster) -> Result<Load> {
        let connect = |_| Client::connect(cluster.addr(1, Use::Redis), Duration::from_secs(60)).context("connecting");
        (0..CONNECTIONS).map(connect).collect::<Result<_>>().map(Load)
    }

    /// Commands per second. A `#` in the key becomes the number of the command.
    pub(crate) fn rate(&mut self, command: &str, count: usize, in_flight: usize) -> Result<f64> {
        let words = Vec::from_iter(command.split(' '));
        let mut batches = vec![Vec::new(); count / in_flight];
        for number in 0..count {
            let key = words[1].replace('#', &number.to_string());
            let all = [words[0], &key].into_iter().chain(words[2..].iter().copied());
            encode(&Vec::from_iter(all.map(str::as_bytes)), &mut batches[number / in_flight]);
        }
        let began = Instant::now();
        for turn in 0..batches.len() + CONNECTIONS {
            let client = &mut self.0[turn % CONNECTIONS];
            for _ in (0..in_flight).filter(|_| turn >= CONNECTIONS) {
                if let reply @ (Value::Error(_) | Value::Nil) = client.read().context(words[0])? {
                    return Err(Failure::new(format!("{}: {reply:?}", words[0])));
                }
            }
            batches.get(turn).map_or(Ok(()), |batch| client.send(batch)).context(words[0])?;
        }
        Ok(count as f64 / began.elapsed().as_secs_f64())
    }

    fn resident_bytes(&mut self) -> Result<f64> {
        let Value::Bulk(info) = self.0[0].call("INFO memory").context("INFO")? else {
            return Err(Failure::new("no INFO"));
        };
        let bytes =
            String::from_utf8_lossy(&info).lines().find_map(|line| line.strip_prefix("used_memory_rss:")?.parse().ok());
        bytes.ok_or_else(|| Failure::new("INFO has no used_memory_rss"))
    }
}

pub(crate) fn run(args: &Args) -> Result<Findings> {
    let cluster = Cluster::ready_keeping(Keeps::Memory, 3, 1, &[])?;
    let (mut load, text) = (Load::connect(&cluster)?, order());
    let (set, json_set) = (format!("SET s# {text}"), format!("JSON.SET j# $ {text}"));
    // The strings also fill the log, so that only the documents add memory.
    let before = load.rate(&set, KEYS, 16).and_then(|_| load.resident_bytes())?;
    let memory =
        (load.rate(&json_set, KEYS, 16).and_then(|_| load.resident_bytes())? - before) / (KEYS * text.len()) as f64;
    load.rate(&format!("JSON.SET large $ [{}]", vec![&text[..]; 1_000].join(",")), 1, 1)?;
    load.rate(&format!("JSON.MSET long $ [{}0] short $ [{}0]", "0,".repeat(1_000_000), "0,".repeat(2_000)), 1, 1)?;
    let mut rows = Vec::new();
    for (name, first, second, count, in_flight) in [
        ("`JSON.SET` : `SET`", &json_set[..], &set[..], 40_000, 1),
        ("`JSON.SET` : `SET`", &json_set, &set, KEYS, 16),
        ("`JSON.GET` : `GET`", "JSON.GET j#", "GET s#", 40_000, 1),
        ("`JSON.GET` : `GET`", "JSON.GET j#", "GET s#", KEYS, 16),
        (
            "A counter in 1 MB : in 1 KB",
            "JSON.NUMINCRBY large $[500].views 1",
            "JSON.NUMINCRBY j0 $.views 1",
            40_000,
            16,
        ),
        (
            "Appending to a million elements : to thousands",
            "JSON.ARRAPPEND long $ 1",
            "JSON.ARRAPPEND short $ 1",
            20_000,
            16,
        ),
    ] {
        let pair = |_| Ok((load.rate(first, count, in_flight)?, load.rate(second, count, in_flight)?));
        let pairs = (0..args.rounds).map(pair).collect::<Result<Vec<_>>>()?;
        let (rate, ratio) = (median(pairs.iter().map(|pair| pair.0)), median(pairs.iter().map(|pair| pair.0 / pair.1)));
        rows.push(vec![name.to_owned(), in_flight.to_string(), thousands(rate), format!("{ratio:.2}")]);
    }
    print!("{}", table(&["commands", "in flight", "per second", "ratio"], &rows));
    Ok(Findings::summary(format!("documents of {} bytes need {memory:.2} times as much resident memory", text.len())))
}
