//! The most anonymous memory of a full cache under long pipelines, many clients and large values.

use crate::findings::{Findings, Table, bold_if};
use crate::stats::megabytes;
use crema_tests::process::documents::Field;
use crema_tests::process::flood::{Flood, Form, full_cache_of};
use crema_tests::process::resident::peak;
use crema_tests::process::{Cluster, Failure, Keeps, Result};
use std::time::Duration;

const READY_WITHIN: Duration = Duration::from_secs(120);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// `max_memory` of each node, in MB.
    #[arg(long, value_delimiter = ',', default_value = "64,256", value_parser = clap::value_parser!(u16).range(64..=2048))]
    limits: Vec<u16>,
    /// Nodes, and shards.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
    nodes: u64,
    /// Keeps the data on disk. After each load, all nodes are killed and restart, and that counts, too.
    #[arg(long)]
    disk: bool,
    /// Runs only the loads whose name contains this text.
    #[arg(long, default_value = "", hide_default_value = true)]
    only: String,
}

/// The large ones are near the limit of a command.
fn floods(max_memory: usize, nodes: usize) -> [(&'static str, Flood); 19] {
    let large = max_memory / 7;
    [
        ("50 clients, 1,000 `SET`s of 1 KB", Form::Set, 50, 1_000, 1_000),
        ("900 clients, 4 `SET`s of 10 KB", Form::Set, 900, 4, 10_000),
        ("50 clients, 4 `SET`s of 100 KB", Form::Set, 50, 4, 100_000),
        ("50 clients, a `SET` of 1 MB", Form::Set, 50, 1, 1_000_000),
        ("50 clients, 4 `GET`s of 1 MB", Form::Get, 50, 4, 1_000_000),
        ("A large `SET` per node", Form::Set, nodes, 1, large),
        ("Two large `GET`s per node", Form::Get, 2 * nodes, 1, large),
        ("A large `HSET` per node", Form::Hset, nodes, large / 1_000, 1_000),
        ("A large `MULTI` per node", Form::Multi, nodes, large / 1_000, 1_000),
        ("An `MSET` of many short values", Form::Mset, 1, max_memory / 800, 10),
        ("A script with a large argument", Form::Eval, 1, 1, max_memory / 10),
        ("Such scripts beside `SET`s", Form::Mixed, nodes, 1, max_memory / 10),
        ("A script that writes in a loop", Form::Loop, 1, max_memory / 10_000, 1_000),
        ("`ZUNIONSTORE`", Form::Union, 1, max_memory / 1_000, 20),
        ("An index, and texts of 150 words", Form::Documents(Field::Text), 1, 2_000, 1_200),
        ("An index, and documents with 200 tags", Form::Documents(Field::Tags), nodes, 500, 1_600),
        ("An index, and a large text", Form::Documents(Field::Text), 1, 1, max_memory / 13),
        ("An index, and a large query", Form::Query, 1, 1, max_memory / 66),
        ("An index, and lost searches beside writes", Form::LostSearches, 16, 50, 1_200),
    ]
    .map(|(name, form, clients, values, bytes)| (name, Flood { form, clients, values, bytes }))
}

fn promised(limit_mb: usize) -> u64 {
    ((limit_mb << 20) / 100 * 105 + (32 << 20)) as u64
}

/// The most resident bytes of any node, and the first error.
fn measure(args: &Args, limit_mb: usize, flood: Flood) -> Result<(u64, Option<String>)> {
    let keeps = if args.disk { Keeps::Disk } else { Keeps::Memory };
    let (mut cluster, mut most) = (full_cache_of(keeps, args.nodes, limit_mb, 1_000, &[])?, 0);
    let mut look = |cluster: &mut Cluster| {
        (1..=args.nodes).try_for_each(|node| {
            most = most.max(peak(cluster.process(node).pid()).map_err(|_| Failure::new("a node has ended"))?);
            Ok(())
        })
    };
    let load = flood.run(&cluster, "new", limit_mb << 20);
    let mut result = look(&mut cluster).and(load);
    if args.disk && result.is_ok() {
        cluster.kill_all()?;
        cluster.restart_all()?;
        result = cluster.wait_ready(READY_WITHIN).and_then(|()| look(&mut cluster));
    }
    Ok((most, result.err().map(|error| error.to_string())))
}

pub(crate) fn run(args: &Args) -> Result<Findings> {
    let limits = Vec::from_iter(args.limits.iter().map(|mb| usize::from(*mb)));
    let loads = Vec::from_iter(limits.iter().map(|mb| floods(mb << 20, args.nodes as usize)));
    let chosen = Vec::from_iter((0..loads[0].len()).filter(|i| loads[0][*i].0.contains(&args.only)));
    if chosen.is_empty() {
        return Err(Failure::new(format!(
            "--only must be a part of one of these names:\n{}",
            loads[0].map(|(name, _)| name).join("\n")
        )));
    }
    let mut table = Table::new("Most anonymous MB of a node", limits.iter().map(|mb| format!("`{mb}mb`")));
    table.push("*Promised*", limits.iter().map(|mb| format!("{:.1}", megabytes(promised(*mb)))));
    let (bar, mut failures) = (crate::compare::progress(), Vec::new());
    bar.set_length(chosen.len() as u64);
    for i in chosen {
        let (name, mut cells) = (loads[0][i].0, Vec::new());
        bar.set_message(name);
        for (&mb, loads) in limits.iter().zip(&loads) {
            let (peak, error) = measure(args, mb, loads[i].1)?;
            let error = error.or_else(|| (peak > promised(mb)).then(|| "more memory than promised".to_owned()));
            cells.push(bold_if(error.is_some(), format!("{:.1}", megabytes(peak))));
            failures.extend(error.map(|error| format!("{name}, with `{mb}mb`: {error}")));
        }
        table.push(name, cells);
        bar.inc(1);
    }
    bar.finish_and_clear();
    Ok(Findings { failures, ..Findings::of([table]) })
}
