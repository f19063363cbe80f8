//! `crema-tests faults`: runs the fault scenarios with real clusters.

use crate::process::scenarios::{self, Options, Report};
use crate::process::{netns, turn_alone};
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Instant;

/// Help text.
pub const USAGE: &str = "usage: crema-tests faults [--rounds N] [--nodes N] [--history DIR]
  --rounds   how often to run all faults; one round takes about 90 seconds (default 1)
  --nodes    nodes of each cluster, 3 to 9 (default 3)
  --history  directory for all histories, as JSON lines (default: keep only failed ones)
";

/// Parsed arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Arguments {
    rounds: u64,
    nodes: Option<u64>,
    history: Option<PathBuf>,
}

impl Arguments {
    /// Parses the arguments after `faults`.
    pub fn parse(args: &[String]) -> Result<Arguments, String> {
        let mut parsed = Arguments { rounds: 1, nodes: None, history: None };
        let mut args = args.iter();
        while let Some(name) = args.next() {
            let mut value = || args.next().ok_or(format!("{name} needs a value"));
            match name.as_str() {
                "--rounds" => {
                    let text = value()?;
                    let number = text.parse::<u64>().ok().filter(|n| *n > 0);
                    parsed.rounds = number.ok_or(format!("--rounds takes a number from 1, not {text:?}"))?;
                }
                "--nodes" => {
                    let text = value()?;
                    let number = text.parse().ok().filter(|n| (scenarios::NODES..=netns::MAX_NODES).contains(n));
                    parsed.nodes = Some(number.ok_or(format!("--nodes takes a number from 3 to 9, not {text:?}"))?);
                }
                "--history" => parsed.history = Some(value()?.into()),
                other => return Err(format!("unknown argument {other:?}")),
            }
        }
        Ok(parsed)
    }
}

/// Returns whether all rounds succeeded. Skips partitions if this process has too few rights.
pub fn run(args: &Arguments, out: &mut (impl Write + Send)) -> io::Result<bool> {
    if let Some(directory) = &args.history {
        std::fs::create_dir_all(directory)?;
    }
    let start = Instant::now();
    let (mut failed, mut faults, mut operations) = (0u64, 0u64, 0u64);
    let partitions = netns::available();
    if let Err(reason) = &partitions {
        crate::skip::skip("partitions", reason);
    }
    for round in 1..=args.rounds {
        let options = Options { history: args.history.clone(), round, all: true, nodes: args.nodes };
        let mut report = |report: &Report| {
            faults += 1;
            operations += report.total.answered + report.total.refused + report.total.unknown;
            // A closed output does not end the run.
            let _ = writeln!(out, "round {round}: {report}").and_then(|()| out.flush());
        };
        // Held only during a round, so that waiting tests can run.
        let turn = turn_alone().map_err(io::Error::other)?;
        let mut results = vec![scenarios::on_loopback(&options, &mut report)];
        if partitions.is_ok() {
            results.push(scenarios::in_namespaces(&options, &mut report));
        }
        drop(turn);
        for failure in results.into_iter().filter_map(Result::err) {
            failed += 1;
            failure.keep_logs();
            writeln!(out, "round {round} FAILED: {failure}")?;
        }
    }
    let word = if failed == 0 { "ok" } else { "FAILED" };
    let seconds = start.elapsed().as_secs();
    writeln!(out, "{word} rounds={} failed={failed} faults={faults} ops={operations} seconds={seconds}", args.rounds)?;
    Ok(failed == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_arguments_are_rejected() {
        let parse = |line: &str| Arguments::parse(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(parse(""), Ok(Arguments { rounds: 1, nodes: None, history: None }));
        assert_eq!(
            parse("--rounds 7 --nodes 5 --history d"),
            Ok(Arguments { rounds: 7, nodes: Some(5), history: Some("d".into()) })
        );
        for bad in ["--rounds", "--rounds 0", "--rounds x", "--nodes 2", "--history", "--seeds 1"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
