//! The most resident memory of a full cache under long pipelines, many clients and large values.

use crate::soak::peak;
use crate::stats::table;
use crema_tests::process::flood::{Flood, Form, full_cache_of};
use crema_tests::process::{Failure, Result};
use std::time::Instant;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// `max_memory` of each node, in MB.
    #[arg(long, value_delimiter = ',', default_value = "64,256", value_parser = clap::value_parser!(u16).range(64..=2048))]
    limits: Vec<u16>,
    /// Nodes, and shards.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
    nodes: u64,
    /// Runs only the loads whose line contains this text.
    #[arg(long, default_value = "", hide_default_value = true)]
    only: String,
}

/// The large ones are near the limit of a command.
fn floods(max_memory: usize, nodes: usize) -> [Flood; 13] {
    let large = max_memory / 7;
    [
        (Form::Set, 50, 1_000, 1_000),
        (Form::Set, 900, 4, 10_000),
        (Form::Set, 50, 4, 100_000),
        (Form::Set, 50, 1, 1_000_000),
        (Form::Get, 50, 4, 1_000_000),
        (Form::Set, nodes, 1, large),
        (Form::Get, 2 * nodes, 1, large),
        (Form::Hset, nodes, large / 1_000, 1_000),
        (Form::Multi, nodes, large / 1_000, 1_000),
        (Form::Eval, 1, 1, max_memory / 10),
        (Form::Mixed, nodes, 1, max_memory / 10),
        (Form::Loop, 1, max_memory / 10_000, 1_000),
        (Form::Union, 1, max_memory / 1_000, 20),
    ]
    .map(|(form, clients, values, bytes)| Flood { form, clients, values, bytes })
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let (mut rows, mut failed) = (Vec::new(), 0);
    let bar = crate::compare::progress();
    for mb in args.limits.iter().map(|mb| usize::from(*mb)) {
        let promised = ((mb << 20) / 100 * 105 + (32 << 20)) as u64;
        for flood in floods(mb << 20, args.nodes as usize) {
            let Flood { form, clients, values, bytes } = flood;
            let load = format!("{mb} MB, {form:?}: {clients} clients, {values} x {bytes} bytes");
            if !load.contains(&args.only) {
                continue;
            }
            bar.set_message(load.clone());
            let (mut cluster, began) = (full_cache_of(args.nodes, mb, 1_000, &[])?, Instant::now());
            let result = flood.run(&cluster, "new", mb << 20);
            let peak = (1..=args.nodes)
                .try_fold(0, |most, node| peak(cluster.process(node).pid()).map(|peak| peak.max(most)))?;
            failed += usize::from(peak > promised || result.is_err());
            rows.push(vec![
                load,
                format!("{} of {}", peak >> 20, promised >> 20),
                format!("{:.1}", began.elapsed().as_secs_f64()),
                result.err().map_or("none".to_owned(), |error| error.to_string()),
            ]);
        }
    }
    bar.finish_and_clear();
    print!("{}", table(&["load", "most MB", "seconds", "error"], &rows));
    if failed == 0 {
        Ok(())
    } else {
        Err(Failure::new(format!("{failed} loads had an error or needed too much memory")))
    }
}
