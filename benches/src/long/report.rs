//! The tables and the JSON file.

use super::commands::Command;
use super::system::{Health, SHARDS, System};
use crate::large::{Small, cell, command, sum};
use crate::stats::{median, table};
use crema_tests::process::{Context, Result};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const TIMES: [&str; 11] = [
    "command",
    "size",
    "Crema",
    "Redis",
    "Redis, WAIT 1",
    "× Redis",
    "× WAIT 1",
    "Crema × tenth",
    "Redis × tenth",
    "WAIT 1 × tenth",
    "error",
];
const OTHERS: [&str; 9] =
    ["command", "size", "system", "requests", "small p99", "small max", "small errors", "elections", "longest round"];
const SYSTEMS: [System; 3] = [System::Crema, System::Redis, System::RedisWait];
const NONE: &str = "–";

/// The rounds of each command, size and system.
pub(super) type Samples = BTreeMap<(Command, usize, System), Vec<Sample>>;

pub(super) struct Sample {
    /// Or the text of the error.
    pub ms: std::result::Result<f64, String>,
    /// The role of the server that got the command.
    pub through: &'static str,
    /// `None` if the command was never sent.
    pub small: Option<Small>,
    /// Before and after the command.
    pub health: Option<(Health, Health)>,
}

impl Sample {
    pub(super) fn failed(error: String) -> Sample {
        Sample { ms: Err(error), through: NONE, small: None, health: None }
    }

    pub(super) fn in_words(&self) -> String {
        match (&self.ms, &self.small) {
            (Ok(ms), Some(small)) => format!("{ms:.1} ms at {}; small max {:.1} ms", self.through, small.ms(1.0)),
            (result, _) => result.clone().err().unwrap_or_default(),
        }
    }

    /// An election that fails also counts.
    fn elections(&self) -> Option<u64> {
        self.health.map(|(before, after)| after.terms.saturating_sub(before.terms))
    }

    fn json(&self, (command, size, system): (Command, usize, System), round: usize) -> Value {
        json!({
            "command": command.name(), "size": size, "system": system.name(), "round": round, "through": self.through,
            "ms": self.ms.as_ref().ok(),
            "error": self.ms.as_ref().err(),
            "small": self.small.as_ref().map(Small::json),
            "elections": self.elections(),
            "longest round before": self.health.map(|(before, _)| before.longest_round_ms),
            "longest round after": self.health.map(|(_, after)| after.longest_round_ms),
        })
    }
}

pub(super) fn write(samples: &Samples, rounds: u32, redis: Option<&str>, file: Option<&Path>) -> Result<()> {
    let cases: BTreeSet<(Command, usize)> = samples.keys().map(|&(command, size, _)| (command, size)).collect();
    let times: Vec<Vec<String>> = cases.into_iter().map(|(command, size)| time_row(samples, command, size)).collect();
    let others: Vec<Vec<String>> = samples.iter().filter_map(|(key, own)| others_row(*key, own)).collect();
    let (cores, command) = (std::thread::available_parallelism().map_or(0, usize::from), command());
    println!("Servers and clients on {cores} cores, {SHARDS} shards. {}", redis.unwrap_or("No Redis"));
    println!("repeat: {command}\n\nMilliseconds, medians of {rounds} rounds\n\n{}", table(&TIMES, &times));
    println!(
        "Other clients meanwhile, in milliseconds. p99 is the median of the rounds, and the rest is of all rounds. With \
         ≤, the longest round of the driver was before the command.\n\n{}",
        table(&OTHERS, &others)
    );
    for ((command, size, system), own) in samples {
        for (text, count) in sum(own.iter().flat_map(|sample| &sample.small).map(|small| &small.errors)) {
            println!(
                "beside {} of {}, {}: {count} × {text}",
                command.name(),
                command.size_in_words(*size),
                system.name()
            );
        }
    }
    let Some(path) = file else { return Ok(()) };
    let objects = |head: &[&str], rows: &[Vec<String>]| -> Vec<Value> {
        rows.iter().map(|row| head.iter().copied().zip(row.iter().map(cell)).collect()).collect()
    };
    let each =
        samples.iter().flat_map(|(key, own)| own.iter().zip(1..).map(|(sample, round)| sample.json(*key, round)));
    let all = json!({
        "command": command, "cores": cores, "redis": redis, "table": objects(&TIMES, &times),
        "others": objects(&OTHERS, &others), "samples": each.collect::<Vec<_>>(),
    });
    std::fs::write(path, format!("{all:#}\n")).context(path.display())
}

/// The median covers the rounds without an error.
fn time_row(samples: &Samples, command: Command, size: usize) -> Vec<String> {
    let of = |size, system| samples.get(&(command, size, system)).into_iter().flatten();
    let ms = |size, system| median(of(size, system).filter_map(|sample| sample.ms.as_ref().ok().copied()));
    let mut errors = BTreeMap::<(System, &str), u32>::new();
    for system in SYSTEMS {
        for text in of(size, system).filter_map(|sample| sample.ms.as_ref().err()) {
            *errors.entry((system, text)).or_default() += 1;
        }
    }
    let errors = errors.iter().map(|((system, text), count)| format!("{}, {count} ×: {text}", system.name()));
    let mut row = vec![command.name(), command.size_in_words(size)];
    row.extend(SYSTEMS.map(|system| shown(ms(size, system), 1)));
    row.extend([System::Redis, System::RedisWait].map(|other| shown(ms(size, System::Crema) / ms(size, other), 2)));
    row.extend(SYSTEMS.map(|system| shown(ms(size, system) / ms(size / 10, system), 1)));
    row.push(errors.collect::<Vec<_>>().join("; "));
    row
}

fn others_row((command, size, system): (Command, usize, System), own: &[Sample]) -> Option<Vec<String>> {
    let small: Vec<&Small> = own.iter().flat_map(|sample| &sample.small).collect();
    let longest = small.iter().map(|small| small.ms(1.0)).reduce(f64::max)?;
    let health = own.iter().filter_map(|sample| sample.health);
    let round = health.map(|(before, after)| (after.longest_round_ms, before.longest_round_ms));
    Some(vec![
        command.name(),
        command.size_in_words(size),
        system.name().into(),
        small.iter().map(|small| small.latency_us.len()).sum::<u64>().to_string(),
        shown(median(small.iter().map(|small| small.ms(0.99))), 1),
        shown(longest, 1),
        small.iter().flat_map(|small| small.errors.values()).sum::<u64>().to_string(),
        own.iter().filter_map(Sample::elections).reduce(|a, b| a + b).map_or(NONE.into(), |count| count.to_string()),
        match round.max_by(|a, b| a.0.total_cmp(&b.0)) {
            Some((after, before)) => format!("{}{after:.1}", if after > before { "" } else { "≤ " }),
            None => NONE.into(),
        },
    ])
}

fn shown(value: f64, decimals: usize) -> String {
    if value.is_nan() { NONE.into() } else { format!("{value:.decimals$}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_a_row_with_its_text() {
        let took = |ms| Sample { ms: Ok(ms), ..Sample::failed(String::new()) };
        let samples = Samples::from([
            ((Command::Dump, 10, System::Redis), vec![took(2.0)]),
            ((Command::Dump, 100, System::Redis), vec![took(30.0), took(10.0), took(24.0)]),
            ((Command::Dump, 100, System::Crema), vec![Sample::failed("ERR too large".into())]),
        ]);
        let row = time_row(&samples, Command::Dump, 100).join("|");
        assert_eq!(row, "DUMP|100|–|24.0|–|–|–|–|12.0|–|Crema, 1 ×: ERR too large");
    }
}
