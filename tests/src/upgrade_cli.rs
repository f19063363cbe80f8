//! `crema-tests upgrade`: a cluster changes from an older program to this one, while clients write.

use crate::process::cluster::run as run_program;
use crate::process::load::check_acknowledged;
use crate::process::ports::Use;
use crate::process::resp::{Client, Value};
use crate::process::{Cluster, Context, Failure, Keeps, Load, Result, binary, eventually, turn};
use crema_core::command::CLUSTER_VERSION;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

/// Help text.
pub const USAGE: &str = "usage: crema-tests upgrade OLD
  OLD  an older `crema` program. The first one that can be upgraded is of commit 8be8f5a
";

const SHARDS: u32 = 4;
const WITHIN: Duration = Duration::from_secs(60);
const PERIOD: Duration = Duration::from_millis(5);
/// Before and after a restart.
const BATCHES: u64 = 50;
const MOST_BATCHES: u64 = 20_000;
/// It must need the newest cluster version, so that each older program lacks it.
const NEW_COMMAND: &str = "SUNIONSTORE absent absent";

/// Returns whether the upgrade succeeded without a failed request.
pub fn run(args: &[String], out: &mut impl Write) -> std::result::Result<bool, String> {
    let [old] = args else { return Err("upgrade needs the path of an older program".into()) };
    let old = Path::new(old).canonicalize().map_err(|e| format!("{old}: {e}"))?;
    match upgrade(&old, out) {
        Ok(()) => Ok(true),
        Err(error) => {
            let _ = writeln!(out, "failed: {error}");
            Ok(false)
        }
    }
}

fn upgrade(old: &Path, out: &mut impl Write) -> Result<()> {
    let new = binary::crema()?;
    let _turn = turn()?;
    let mut cluster = Cluster::ready_with(old, Keeps::Disk, 3, SHARDS)?;
    let mut say = |text: String| -> Result<()> { writeln!(out, "{text}").context("output") };
    say(format!("3 nodes run {}", old.display()))?;
    // One goes back before the end: nothing may have changed on disk.
    let steps = [(1, new, "new"), (2, new, "new"), (2, old, "old"), (2, new, "new"), (3, new, "new")];
    for (step, (node, program, name)) in steps.into_iter().enumerate() {
        let writes = replace(&mut cluster, &format!("step-{step}"), node, program)?;
        say(format!("node {node} runs the {name} program; {writes} writes, 0 failed"))?;
        expect_new_command_refused(&cluster)?;
    }
    let at = cluster.addr(1, Use::Http).to_string();
    let finalize = ["upgrade", "finalize", "--http-addr", &at].map(String::from);
    let (status, text, error) = run_program("finalize", cluster.scratch(), &finalize)?;
    if !status.success() || !text.contains(&format!("uses version {CLUSTER_VERSION}")) {
        return Err(Failure::new(format!("crema upgrade finalize: {status} {text} {error}")));
    }
    for node in 1..=3 {
        eventually(&format!("the new command on node {node}"), WITHIN, || match call(&cluster, node)? {
            Value::Int(0) => Ok(()),
            other => Err(Failure::new(format!("{other:?}"))),
        })?;
    }
    say(format!("version {CLUSTER_VERSION} is finalised, and its commands work on all nodes"))?;
    cluster.terminate(3, WITHIN)?;
    cluster.set_program(old);
    cluster.restart(3)?;
    let status = cluster.process(3).wait(WITHIN)?;
    if status.success() || !cluster.process(3).stderr().contains("run a newer one") {
        return Err(Failure::new(format!("the old program did not say why it cannot return: {status}")));
    }
    say("the old program cannot return, and says why".into())
}

/// Restarts a node with another program, while clients of the other nodes write. Returns the number of writes.
fn replace(cluster: &mut Cluster, load: &str, node: u64, program: &Path) -> Result<usize> {
    let others = (1..=3).filter(|other| *other != node);
    let gateways: Vec<_> = others.map(|other| (other, cluster.addr(other, Use::Redis))).collect();
    let load = Load::start(load, &gateways, SHARDS, PERIOD, MOST_BATCHES)?;
    load.wait_batches(BATCHES, WITHIN)?;
    cluster.terminate(node, WITHIN)?;
    cluster.set_program(program);
    cluster.restart(node)?;
    cluster.wait_ready(WITHIN)?;
    load.wait_batches(BATCHES, WITHIN)?;
    let reports = load.finish()?;
    if let Some(failure) = reports.iter().flat_map(|report| &report.failures).next() {
        return Err(Failure::new(format!("a request failed while node {node} was replaced: {failure}")));
    }
    check_acknowledged(cluster.addr(node, Use::Redis), &reports)?;
    Ok(reports.iter().map(|report| report.acknowledged.len()).sum())
}

fn call(cluster: &Cluster, node: u64) -> Result<Value> {
    let mut client = Client::connect(cluster.addr(node, Use::Redis), WITHIN).context("connecting")?;
    client.call(NEW_COMMAND).context(NEW_COMMAND)
}

/// No node executes the new command before its version is finalised.
fn expect_new_command_refused(cluster: &Cluster) -> Result<()> {
    for node in 1..=3 {
        match call(cluster, node)? {
            Value::Error(text) if text.contains("crema upgrade finalize") => {}
            // The node runs the old program.
            Value::Error(text) if text.starts_with("ERR unknown command") => {}
            other => return Err(Failure::new(format!("node {node} executed {NEW_COMMAND}: {other:?}"))),
        }
    }
    Ok(())
}
