//! Compares the work that a state machine counts with the time that it needs. The limits of a request rely on the
//! count.
//!
//! The commands come from the command table, and their arguments from the golden requests, which must have each
//! command. Every example runs with its keys replaced by a small and by a very large value of each type.

use crate::fill::Machine;
use crate::findings::Findings;
use crate::stats::{median, table, thousands};
use crema_core::command::{Caller, OwnedArgs, Row, prepare};
use crema_core::{OpError, Outcome, Reply};
use crema_tests::process::{Context, Failure, Result};
use std::time::Duration;

/// A command may take so long for each unit of work. A unit stands for 16 ns.
const MOST_NANOS_PER_UNIT: u64 = 100;
/// It may also take so long without counting.
const UNCOUNTED: Duration = Duration::from_micros(200);
/// Of the times of [`CHANGES`] on a large and a small string.
const MOST_RATIO: f64 = 2.0;
/// Locks and rate limits take only their own strings, or no key.
const TYPES: [&str; 9] = ["none", "string", "hyperloglog", "hash", "list", "set", "zset", "stream", "json"];
const CHANGES: [&str; 6] =
    ["setbit k 7 1", "setrange k 5000 x", "append k x", "bitfield k incrby u8 800 1", "expire k 100", "rename k other"];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Elements of a large collection. A large string has 8 MB.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u32).range(1_000..=10_000_000))]
    elements: u32,
    /// Print all commands, not only those that take long.
    #[arg(long)]
    all: bool,
}

struct Cost {
    example: String,
    kind: &'static str,
    time: Duration,
    work: usize,
}

impl Cost {
    /// Above 1, the count is too low.
    fn of_allowed(&self) -> f64 {
        self.time.div_duration_f64(UNCOUNTED + Duration::from_nanos(self.work as u64 * MOST_NANOS_PER_UNIT))
    }
}

pub(crate) fn run(args: &Args) -> Result<Findings> {
    let (mut small, mut large) = (filled(10, 8_000)?, filled(args.elements, 8_000_000)?);
    let (mut rows, mut slow) = (Vec::new(), Vec::new());
    for line in CHANGES {
        let mut pairs = Vec::new();
        for _ in 0..201 {
            pairs.push([change_time(&mut small, line)?, change_time(&mut large, line)?]);
        }
        let [small, large] = [0, 1].map(|i| median(pairs.iter().map(|pair| pair[i])));
        slow.extend((large > MOST_RATIO * small).then_some(line));
        rows.push(vec![line.to_owned(), thousands(small), thousands(large), format!("{:.2}", large / small)]);
    }
    println!("{}", table(&["change of a string", "8 KB: ns", "8 MB: ns", "ratio"], &rows));

    let (examples, mut rows, mut count) = (examples()?, Vec::new(), 0);
    for spec in commands() {
        let (small, large) = (worst(&mut small, spec, &examples)?, worst(&mut large, spec, &examples)?);
        count += 1;
        if small.of_allowed().max(large.of_allowed()) > 1.0 {
            slow.push(spec.name);
        }
        if args.all || large.time > UNCOUNTED || small.time > UNCOUNTED {
            let micros = |cost: &Cost| thousands(cost.time.as_secs_f64() * 1e6);
            let each = format!("{:.0}", large.time.as_nanos() as f64 / large.work.max(1) as f64);
            let work = thousands(large.work as f64);
            rows.push(vec![
                format!("{:.44}", large.example),
                large.kind.into(),
                micros(&small),
                micros(&large),
                work,
                each,
            ]);
        }
    }
    print!("{}", table(&["worst example", "type", "small: µs", "large: µs", "units", "ns per unit"], &rows));
    let failures = Vec::from_iter(slow.iter().map(|command| format!("`{command}` takes too long")));
    Ok(Findings { failures, ..Findings::summary(format!("{count} commands, {} too slow", slow.len())) })
}

fn commands() -> impl Iterator<Item = &'static Row> {
    crema_core::command::table::rows().iter().filter(|row| row.cmd.is_data() && row.has_keys())
}

/// Commands without the notation for repeats.
fn examples() -> Result<Vec<String>> {
    let mut examples = Vec::new();
    for file in
        std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/logs/requests")).context("requests")?
    {
        let text = std::fs::read_to_string(file.context("requests")?.path()).context("requests")?;
        let commands = text.lines().flat_map(|line| line.split(" ; "));
        examples.extend(commands.filter(|command| !command.contains(['{', '<'])).map(str::to_owned));
    }
    examples.sort();
    examples.dedup();
    Ok(examples)
}

fn is_example_of(spec: &Row, example: &str) -> bool {
    example.starts_with(&format!("{} ", spec.name.replace('|', " "))) && spec.fits(example.split(' ').count())
}

/// It has a key for each of [`TYPES`] except `none`, named `model-TYPE`.
fn filled(elements: u32, bytes: usize) -> Result<Machine> {
    let mut machine = Machine::new();
    machine.run(&format!("setrange model-string {} x", bytes - 1))?;
    machine.run("pfadd model-hyperloglog a")?;
    machine.run("xgroup create model-stream g 0 mkstream")?;
    machine.run(r#"json.set model-json $ {"a":[],"o":{},"n":1,"s":"x","t":true}"#)?;
    for i in 1..=elements {
        machine.run_all(
            [format!("json.arrappend model-json $.a {i}"), format!("json.set model-json $.o.{i} [{i}.5]")].into_iter(),
        )?;
        let lines = [format!("hset model-hash {i} 1"), format!("rpush model-list {i}"), format!("sadd model-set {i}")];
        machine.run_all(
            lines.into_iter().chain([format!("zadd model-zset {i} {i}"), format!("xadd model-stream {i} f 1")]),
        )?;
        machine.run("xreadgroup group g one streams model-stream >")?;
    }
    Ok(machine)
}

/// In nanoseconds, on pages that are not shared with another key.
fn change_time(machine: &mut Machine, line: &str) -> Result<f64> {
    machine.run_all(
        ["del k other", "copy model-string k", "setrange k 1 y", "setrange k 5001 y", "append k x"]
            .map(str::to_owned)
            .into_iter(),
    )?;
    Ok(machine.run(line)?.as_nanos() as f64)
}

/// The example and type that come closest to their allowed time.
fn worst(machine: &mut Machine, spec: &Row, examples: &[String]) -> Result<Cost> {
    let mut costs = Vec::new();
    for example in examples.iter().filter(|example| is_example_of(spec, example)) {
        for kind in TYPES {
            let Some(mut cost) = cost(machine, example, kind)? else { continue };
            // The machine may have been busy.
            for _ in 0..3 {
                if cost.of_allowed() > 0.5 {
                    cost.time =
                        self::cost(machine, example, kind)?.map_or(cost.time, |again| again.time.min(cost.time));
                }
            }
            costs.push(cost);
        }
    }
    let worst = costs.into_iter().max_by(|a, b| a.of_allowed().total_cmp(&b.of_allowed()));
    worst.ok_or_else(|| Failure::new(format!("no example of {} runs", spec.name)))
}

/// `None` if the command is not for this type, or is invalid.
fn cost(machine: &mut Machine, example: &str, kind: &'static str) -> Result<Option<Cost>> {
    let words = |line: &str| OwnedArgs::new(line.split(' ').map(str::as_bytes));
    let given = words(example);
    for key in prepare(given.args(), Caller::default()).iter().flat_map(|command| command.footprint().keys()) {
        let key = String::from_utf8_lossy(key.bytes);
        let line = if kind == "none" { format!("del {key}") } else { format!("copy model-{kind} {key} replace") };
        machine.measure(&words(&line))?;
    }
    let mut payload = Vec::new();
    if example.contains("$last")
        && let [Outcome::Reply(Reply::Bulk(dump))] =
            &machine.measure(&words(&format!("dump model-{kind}")))?.0.outcomes[..]
    {
        payload = dump.to_vec();
    }
    drop(machine.m.take_garbage());
    let args = OwnedArgs::new(example.split(' ').map(|word| if word == "$last" { &payload } else { word.as_bytes() }));
    let Ok((applied, time)) = machine.measure(&args) else { return Ok(None) };
    let is_other_type = applied.outcomes == [Outcome::Reply(Reply::Error(OpError::WrongType))];
    Ok((!is_other_type).then(|| Cost { example: example.to_owned(), kind, time, work: applied.work }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_on_keys_has_an_example_that_runs() {
        let (mut machine, mut examples) = (filled(10, 100).unwrap(), examples().unwrap());
        // It works until it reaches its limit, which takes a minute here. The golden logs run it.
        examples.retain(|example| example != "srandmember s -100000000");
        assert!(commands().map(|spec| worst(&mut machine, spec, &examples).unwrap()).count() > 150);
    }
}
