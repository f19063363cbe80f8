//! Growth of the resident memory, per element: of a `redis-server`, and of one replica's state machine without its log.
//!
//! Each case runs in new processes, so that earlier cases do not count.

use super::{Data, Kind, SMALL, send, start_redis};
use crate::fill::Machine;
use crate::load::key_name;
use crate::memory::resident;
use crate::servers::usage;
use crate::stats::{table, thousands};
use crema_core::SLOT_COUNT;
use crema_tests::process::{Context, Failure, Result};
use std::process::Command;

#[derive(clap::Args)]
pub(super) struct MemoryArgs {
    /// Memory: elements of each case.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(100..=100_000_000))]
    elements: u32,
    /// Run one case in this process.
    #[arg(long, hide = true, value_parser = clap::value_parser!(u8).range(..4))]
    case: Option<u8>,
}

fn cases(kind: Kind, total: u32) -> [Data; 4] {
    [(SMALL, false), (SMALL, true), (total, false), (total, true)].map(|(elements, integers)| Data {
        kind,
        keys: total / elements,
        elements,
        integers,
    })
}

/// The first commands cause allocations that stay.
fn warm_up(data: Data) -> impl Iterator<Item = String> {
    Data { keys: 1, elements: 1000, ..data }.commands().chain([format!("del {}", key_name(0))])
}

pub(super) fn run(args: &MemoryArgs, kinds: &[Kind]) -> Result<()> {
    if let Some(case) = args.case {
        return print_growth(cases(kinds[0], args.elements)[usize::from(case)]);
    }
    let mut rows = Vec::new();
    for (case, data) in kinds.iter().flat_map(|kind| cases(*kind, args.elements).into_iter().enumerate()) {
        let ((crema, accounted), redis) = (of_crema(args, data.kind, case)?, of_redis(data)?);
        let shape = format!("{} × {}", thousands(data.keys.into()), thousands(data.elements.into()));
        let mut row = vec![data.kind.name(), shape, if data.integers { "integers" } else { "text" }.to_owned()];
        row.extend([accounted, crema, redis].map(|all| format!("{:.1}", all / f64::from(data.keys * data.elements))));
        row.push(format!("{:.2}", crema / redis));
        rows.push(row);
    }
    println!("Resident bytes per element, with keys. Crema: one replica without its log.\n");
    println!("{}", table(&["", "keys × elements", "content", "accounted", "Crema", "Redis", "of Redis"], &rows));
    Ok(())
}

fn of_redis(data: Data) -> Result<f64> {
    let redis = start_redis()?;
    send(redis.addr, warm_up(data))?;
    let before = usage(vec![redis.pid()])?.rss_bytes;
    send(redis.addr, data.commands())?;
    Ok(usage(vec![redis.pid()])?.rss_bytes.saturating_sub(before) as f64)
}

/// Resident and accounted bytes.
fn of_crema(args: &MemoryArgs, kind: Kind, case: usize) -> Result<(f64, f64)> {
    let flags = format!("types --parts=memory --types={} --elements={} --case={case}", kind.name(), args.elements);
    let program = std::env::current_exe().context("path of this program")?;
    let output = Command::new(program).args(flags.split(' ')).output().context("starting this program")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let mut numbers = text.split_whitespace().filter_map(|number| number.parse().ok());
    let failure = || Failure::new(format!("{flags}: {}", String::from_utf8_lossy(&output.stderr)));
    numbers.next().zip(numbers.next()).ok_or_else(failure)
}

fn print_growth(data: Data) -> Result<()> {
    let mut machine = Machine::new(SLOT_COUNT);
    machine.run_all(warm_up(data))?;
    let before = resident()?;
    machine.run_all(data.commands())?;
    println!("{} {}", resident()?.saturating_sub(before), machine.m.bytes());
    Ok(())
}
