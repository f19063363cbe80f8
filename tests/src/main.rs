//! Commands: `sim` runs the simulator, `faults` and `kills` test real clusters, `check` judges histories,
//! `replay` repeats the recording of a node, `upgrade` changes the program of a running cluster, `redis` compares replies
//! with a real Redis, `api` checks the Rust API.

use crema_tests::check_cli::{self, Checked};
use crema_tests::sim::cli::{self, Arguments};
use crema_tests::{compare, faults_cli, kills_cli, replay_cli, surface, upgrade_cli};
use std::io::Write;
use std::process::ExitCode;

// The simulator spends a tenth of its time in the system's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    // Not locked, because a thread of `faults` writes too.
    let mut out = std::io::stdout();
    let outcome = match args.split_first() {
        Some((first, rest)) if first == "sim" => Arguments::parse(rest)
            .and_then(|args| cli::run(&args, &mut out).map_err(|e| e.to_string()))
            .map(|passed| if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }),
        Some((first, rest)) if first == "faults" => faults_cli::Arguments::parse(rest)
            .and_then(|args| faults_cli::run(&args, &mut out).map_err(|e| e.to_string()))
            .map(|passed| if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }),
        Some((first, rest)) if first == "kills" => kills_cli::Arguments::parse(rest)
            .and_then(|args| kills_cli::run(&args, &mut out).map_err(|e| e.to_string()))
            .map(|passed| if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }),
        Some((first, files)) if first == "check" => check_cli::run(files, &mut out).map(|checked| match checked {
            Checked::Right => ExitCode::SUCCESS,
            Checked::Wrong => ExitCode::FAILURE,
            Checked::Unjudged => ExitCode::from(2),
        }),
        Some((first, rest)) if first == "replay" => {
            replay_cli::run(rest, &mut out).map(|same| if same { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
        Some((first, rest)) if first == "upgrade" => {
            upgrade_cli::run(rest, &mut out).map(|passed| if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
        Some((first, rest)) if first == "redis" => compare::cli::run(rest, &mut out)
            .map_err(|e| e.to_string())
            .map(|same| if same { ExitCode::SUCCESS } else { ExitCode::FAILURE }),
        Some((first, [])) if first == "api" => {
            surface::run(&mut out).map(|passed| if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
        _ => Err("missing or unknown command: use sim, faults, kills, check, replay, upgrade, redis or api".into()),
    };
    outcome.unwrap_or_else(|e| {
        // Standard error may be closed too.
        let usage = [cli::USAGE, faults_cli::USAGE, kills_cli::USAGE, check_cli::USAGE, replay_cli::USAGE];
        let usage = [&usage[..], &[upgrade_cli::USAGE, compare::cli::USAGE, surface::USAGE]].concat().concat();
        let _ = write!(std::io::stderr(), "error: {e}\n{usage}");
        ExitCode::from(2)
    })
}
