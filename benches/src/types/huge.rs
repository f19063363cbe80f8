//! How long a state machine in this process works on one huge key without a break.

use super::{Data, Kind, SMALL};
use crate::fill::Machine;
use crate::load::{Random, key_name};
use crate::snapshot::Times;
use crate::stats::{median, table, thousands};
use crema_core::{Restore, SLOT_COUNT, SnapshotStep};
use crema_tests::process::{Context, Failure, Result};

const STEP_BYTES: usize = 256 * 1024;
const HSET_ROUNDS: usize = 21;
const HSETS_PER_ROUND: u32 = 5000;

#[derive(clap::Args)]
pub(super) struct HugeArgs {
    /// Huge: elements of the key. The hash for HSET has a tenth of them.
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u32).range(100..=100_000_000))]
    huge_elements: u32,
}

pub(super) fn run(args: &HugeArgs, kinds: &[Kind]) -> Result<()> {
    if kinds.contains(&Kind::Hash) {
        compare_hset(args.huge_elements / 10)?;
    }
    for &kind in kinds {
        let rows = pauses(kind, args.huge_elements)?;
        println!("One {} of {} elements. Times in microseconds.\n", kind.name(), thousands(args.huge_elements.into()));
        println!("{}", table(&["", "count", "total", "median", "99 %", "longest"], &rows));
    }
    Ok(())
}

fn filled(kind: Kind, elements: u32) -> Result<Machine> {
    let mut machine = Machine::new(SLOT_COUNT);
    machine.run_all(Data { kind, keys: 1, elements, integers: false }.commands())?;
    Ok(machine)
}

fn compare_hset(large: u32) -> Result<()> {
    let mut cases = [(SMALL, filled(Kind::Hash, SMALL)?, Vec::new()), (large, filled(Kind::Hash, large)?, Vec::new())];
    let (mut random, count) = (Random::new(1), HSETS_PER_ROUND.min(large));
    for _ in 0..HSET_ROUNDS {
        for (fields, machine, nanos) in &mut cases {
            let hset = |i| format!("hset {} field:{} value:{i:010}", key_name(0), random.below(*fields));
            let time = machine.run_all((0..count).map(hset))?;
            nanos.push(time.as_nanos() as f64 / f64::from(count));
        }
    }
    let rows = cases.map(|(fields, _, nanos)| vec![thousands(fields.into()), thousands(median(nanos))]);
    println!("Applying a log entry with one HSET of a random field, medians of {HSET_ROUNDS} rounds\n");
    println!("{}", table(&["fields", "nanoseconds"], &rows));
    Ok(())
}

fn pauses(kind: Kind, elements: u32) -> Result<Vec<Vec<String>>> {
    let mut machine = filled(kind, elements)?;
    let [mut digesting, mut saving, mut restoring, mut deleting, mut freeing] = <[Times; 5]>::default();
    let digest = digesting.time(|| machine.m.digest());
    let head = saving.time(|| machine.m.begin_snapshot()).ok_or_else(|| Failure::new("another snapshot is running"))?;
    let mut restore = restoring.time(|| Restore::begin(&head)).context("restoring")?;
    loop {
        match saving.time(|| machine.m.snapshot_step(STEP_BYTES)) {
            SnapshotStep::Chunk(chunk) | SnapshotStep::Done(chunk) => {
                restoring.time(|| restore.chunk(&chunk)).context("restoring")?;
            }
            SnapshotStep::Sweeping => {}
            SnapshotStep::Idle => break,
        }
    }
    let restored = restoring.time(|| restore.finish()).context("restoring")?;
    if digesting.time(|| restored.digest()) != digest {
        return Err(Failure::new("the restored state has another digest"));
    }
    // DEL must remove the last reference to the elements.
    drop(machine.m.take_garbage());
    deleting.time(|| machine.run(&format!("del {}", key_name(0))))?;
    freeing.time(|| drop(machine.m.take_garbage()));
    Ok(vec![
        saving.row("snapshot step"),
        restoring.row("restore step"),
        digesting.row("digest"),
        deleting.row("DEL"),
        freeing.row("freeing (another thread in a node)"),
    ])
}
