//! Caches inside a Rust program. The program is in `benches/embedded`, because it needs many more crates.

use crate::compare::{self, Output};
use crate::plot::{self, Column, Panel};
use crate::stats::{median, table, thousands};
use crema_tests::process::{Context, Failure, Result};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

/// Name in the results, title, and the system that others are compared with.
const PHASES: [(&str, &str, &str); 3] = [
    ("get", "Reads per second: longer bars are better", "hiqlite, local copy"),
    ("load", "Hits of get_or_load per second: longer bars are better", "moka, one process"),
    ("put", "Committed writes per second: longer bars are better", "hiqlite, on disk"),
];
/// Measurements of one round.
const SYSTEMS: u64 = 10;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Seconds of each measurement.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
    rounds: u64,
    #[command(flatten)]
    output: Output,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("embedded/Cargo.toml");
    let bar = compare::progress();
    bar.set_length(args.rounds * SYSTEMS);
    bar.set_message("building, which takes minutes the first time");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut child = Command::new(cargo)
        .args(["run", "--release", "--quiet", "--manifest-path"])
        .arg(manifest)
        .args(["--", &args.rounds.to_string(), &args.seconds.to_string()])
        .stdout(Stdio::piped())
        .spawn()
        .context("starting cargo")?;
    let stdout = child.stdout.take().ok_or_else(|| Failure::new("cargo has no output"))?;
    let mut measured: Vec<Value> = Vec::new();
    for line in BufReader::new(stdout).lines() {
        let line = line.context("reading the results")?;
        measured.push(serde_json::from_str(&line).context(format!("reading {line:?}"))?);
        bar.set_message("measuring");
        bar.inc(1);
    }
    let status = child.wait().context("waiting for the benchmark")?;
    bar.finish_and_clear();
    if !status.success() || measured.is_empty() {
        return Err(Failure::new(format!("the benchmark ended with {status}")));
    }

    let conditions = format!(
        "Three nodes in one process, 128-byte values, {} s each, medians of {} rounds.\n{}",
        args.seconds,
        args.rounds,
        compare::machine()
    );
    println!("{conditions}\n");
    let (mut panels, mut results) = (Vec::new(), Vec::new());
    for (phase, title, reference) in PHASES {
        let mut systems: Vec<&str> = Vec::new();
        for row in measured.iter().filter(|row| row["phase"] == phase) {
            let system = row["system"].as_str().unwrap_or_default();
            if !systems.contains(&system) {
                systems.push(system);
            }
        }
        let rounds = |system: &str| -> Vec<f64> {
            let of = measured.iter().filter(|row| row["phase"] == phase && row["system"] == system);
            of.filter_map(|row| row["per_second"].as_f64()).collect()
        };
        let base = rounds(reference);
        let mut rows = Vec::new();
        let mut medians = Vec::new();
        for system in &systems {
            let own = rounds(system);
            let per_second = median(own.iter().copied());
            let ratio = median(own.iter().zip(&base).map(|(own, base)| own / base));
            rows.push(vec![(*system).to_owned(), thousands(per_second), format!("{ratio:.2}")]);
            results.push(json!({
                "phase": phase, "system": system, "per_second": per_second, "ratio": ratio, "reference": reference,
                "rounds": own,
            }));
            medians.push(per_second);
        }
        println!("{title}\n\n{}", table(&["", "per second", &format!("against {reference}")], &rows));
        panels.push(Panel {
            title: title.to_owned(),
            rows: systems.iter().map(|system| ((*system).to_owned(), system.starts_with("Crema"))).collect(),
            columns: vec![Column::new("per second", medians)],
        });
    }
    let results = json!({ "conditions": conditions, "results": results });
    args.output.write("embedded", &results, |path| plot::save(path, &panels, &conditions))
}
