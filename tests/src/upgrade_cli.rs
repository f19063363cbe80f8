//! `crema-tests upgrade`: a cluster changes from an older program to this one, while clients use all types.

use crate::process::all_types::{AllTypes, connect};
use crate::process::cluster::run as run_program;
use crate::process::load::tag_per_shard;
use crate::process::ports::Use;
use crate::process::resp::Value;
use crate::process::{Cluster, Context, Failure, Keeps, Result, binary, eventually, http, turn};
use crema_core::version::CLUSTER_VERSION;
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// Help text.
pub const USAGE: &str = "usage: crema-tests upgrade OLD
  OLD  the `crema` program of a release, from 322364c on. `.ci/build-old COMMIT` builds it
";

const NODES: u64 = 3;
const SHARDS: u32 = 4;
const WITHIN: Duration = Duration::from_secs(60);
/// Of each client, after a step and at most during it.
const ROUNDS_AFTER: usize = 5;
const MOST_ROUNDS: usize = 5_000;

/// Returns whether the upgrade succeeded without a failed request, in memory and on disk.
pub fn run(args: &[String], out: &mut impl Write) -> std::result::Result<bool, String> {
    let [old] = args else { return Err("upgrade needs the path of an older program".into()) };
    let old = Path::new(old).canonicalize().map_err(|e| format!("{old}: {e}"))?;
    let result = [Keeps::Memory, Keeps::Disk].into_iter().try_for_each(|keeps| upgrade(&old, keeps, out));
    Ok(result.inspect_err(Failure::keep_logs).inspect_err(|error| _ = writeln!(out, "failed: {error}")).is_ok())
}

fn upgrade(old: &Path, keeps: Keeps, out: &mut dyn Write) -> Result<()> {
    let new = binary::crema()?;
    let _turn = turn()?;
    let cluster = Cluster::ready_with(old, keeps, NODES, SHARDS, &["--checkpoint-log-bytes=16mb"])?;
    let create = |name| AllTypes::create(name, SHARDS, &mut connect(cluster.addr(1, Use::Redis))?);
    let mut upgrade = Upgrade { clients: [create("first")?, create("second")?], cluster, keeps, out };
    upgrade.run(old, new).inspect_err(|_| upgrade.cluster.scratch().keep())
}

struct Upgrade<'a> {
    cluster: Cluster,
    keeps: Keeps,
    clients: [AllTypes; 2],
    out: &'a mut dyn Write,
}

impl Upgrade<'_> {
    fn run(&mut self, old: &Path, new: &Path) -> Result<()> {
        let old_version = version(&self.cluster, 1)?;
        self.step(&format!("all nodes run the old program, version {old_version}"), 1, |_| Ok(()))?;
        // One goes back: until the finalisation, the old program must read all that the new one writes.
        for (node, program) in [(1, new), (2, new), (2, old), (2, new), (3, new)] {
            let name = format!("node {node} runs the {} program", if program == new { "new" } else { "old" });
            self.step(&name, node, |cluster| replace(cluster, node, program))?;
            wait_for_version(&self.cluster, old_version)?;
            if old_version < CLUSTER_VERSION.into() {
                expect_reminder(&self.cluster, if node == NODES { "can be used: run" } else { "when all nodes run" })?;
            }
        }
        self.step(&format!("version {CLUSTER_VERSION} is finalised"), 1, finalize)?;
        let refuses_old = old_version < CLUSTER_VERSION.into();
        let name = if refuses_old { "node 3 is refused with the old program, and returns" } else { "node 3 restarts" };
        self.step(name, 3, |cluster| {
            cluster.terminate(3, WITHIN)?;
            if refuses_old {
                expect_refusal(cluster, 3, old)?;
            }
            start(cluster, 3, new)
        })?;
        self.clients.iter_mut().for_each(|client| client.changing_shards = 0..3);
        self.step("a shard splits, and two merge", 1, |cluster| {
            ["split 0", "merge 1 2"].into_iter().try_for_each(|words| cluster.reshape(1, words))
        })?;
        self.clients.iter_mut().for_each(|client| client.changing_shards = 0..0);
        self.step("clients watch keys of the new shards", 1, |_| Ok(()))?;
        if self.keeps == Keeps::Disk {
            self.cluster.kill_all()?;
            self.cluster.restart_all()?;
            self.cluster.wait_ready(WITHIN)?;
            self.step("all nodes have replayed their logs", 1, |_| Ok(()))?;
        }
        Ok(())
    }

    /// Runs `change` while a worker waits and clients write at the other nodes. Then all nodes must have all data.
    fn step(&mut self, name: &str, node: u64, change: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
        let Upgrade { cluster, clients, keeps, .. } = self;
        let others: Vec<_> = (1..=NODES).filter(|n| *n != node).map(|n| cluster.addr(n, Use::Redis)).collect();
        let mut worker = connect(others[0])?;
        worker.send(b"BRPOP jobs 0\r\n").context("BRPOP")?;
        let has_changed = AtomicBool::new(false);
        let write = |client: &mut AllTypes, addr| {
            let mut connection = connect(addr)?;
            let rounds = (0..MOST_ROUNDS).take_while(|_| !has_changed.load(Relaxed)).chain(0..ROUNDS_AFTER);
            rounds.map(|_| client.round(&mut connection)).sum::<Result<usize>>()
        };
        let commands = std::thread::scope(|scope| {
            let writers = clients.iter_mut().zip(&others).map(|(client, addr)| scope.spawn(|| write(client, *addr)));
            let writers: Vec<_> = writers.collect();
            let changed =
                change(cluster).and_then(|()| if *keeps == Keeps::Disk { checkpoint(cluster) } else { Ok(()) });
            has_changed.store(true, Relaxed);
            changed.and(writers.into_iter().map(|writer| writer.join().expect("no panic")).sum::<Result<usize>>())
        });
        let commands = commands.context(name)?;
        connect(others[1])?.words(&["LPUSH", "jobs", name]).context("LPUSH")?;
        let job = worker.read().context("the waiting worker")?;
        if job != Value::Array(vec![Value::bulk("jobs"), Value::bulk(name)]) {
            return Err(Failure::new(format!("{name}: the waiting worker got {job:?}")));
        }
        for node in 1..=NODES {
            let mut connection = connect(cluster.addr(node, Use::Redis))?;
            clients.iter().try_for_each(|client| client.check(&mut connection)).context(name)?;
        }
        cluster.wait_equal_digests(WITHIN).context(name)?;
        writeln!(self.out, "{:?}: {name}; {commands} right replies, equal replicas", self.keeps).context("output")
    }
}

fn replace(cluster: &mut Cluster, node: u64, program: &Path) -> Result<()> {
    cluster.terminate(node, WITHIN)?;
    start(cluster, node, program)
}

fn start(cluster: &mut Cluster, node: u64, program: &Path) -> Result<()> {
    let log = std::fs::read_to_string(cluster.scratch().path().join(format!("node-{node}.err")));
    let earlier_lines = log.context("the log of the node")?.lines().count();
    cluster.set_program(program);
    cluster.restart(node)?;
    cluster.wait_ready(WITHIN)?;
    // The other nodes would repair a file that the program cannot read, and so hide it.
    let log = cluster.process(node).stderr();
    let damage = log.lines().skip(earlier_lines).find(|line| line.contains("damaged"));
    damage.map_or(Ok(()), |line| Err(Failure::new(line)))
}

/// Fills the logs until each replica has a new checkpoint. So the next program reads both a checkpoint and entries.
fn checkpoint(cluster: &Cluster) -> Result<()> {
    let files =
        || (1..=NODES).map(|node| cluster.checkpoints(node)).collect::<Result<Vec<_>>>().map(|all| all.concat());
    let (before, ballast) = (files()?, "b".repeat(256 * 1024));
    let mut client = connect(cluster.addr(1, Use::Redis))?;
    eventually("new checkpoints", WITHIN, || {
        // Also in both halves of a split.
        for tag in tag_per_shard(2 * SHARDS) {
            client.words(&["SET", &tag, &ballast]).context("ballast")?;
        }
        match files()?.iter().filter(|file| !before.contains(file)).count() as u64 {
            new if new >= NODES * u64::from(SHARDS) => Ok(()),
            new => Err(Failure::new(format!("only {new} exist"))),
        }
    })
}

fn version(cluster: &Cluster, node: u64) -> Result<u64> {
    let body = http::get_json(cluster.addr(node, Use::Http), "/v1/upgrade")?;
    body["cluster_version"].as_u64().ok_or_else(|| Failure::new(format!("no cluster version in {body}")))
}

fn wait_for_version(cluster: &Cluster, expected: u64) -> Result<()> {
    let check = |node| match version(cluster, node)? {
        found if found == expected => Ok(()),
        found => Err(Failure::new(format!("node {node} uses version {found}"))),
    };
    eventually(&format!("version {expected}"), WITHIN, || (1..=NODES).try_for_each(check))
}

fn finalize(cluster: &mut Cluster) -> Result<()> {
    let at = cluster.addr(1, Use::Http).to_string();
    let args = ["upgrade", "finalize", "--http-addr", &at].map(String::from);
    let (status, text, error) = run_program("finalize", cluster.scratch(), &args)?;
    if !status.success() || !text.contains(&format!("uses version {CLUSTER_VERSION}")) {
        return Err(Failure::new(format!("crema upgrade finalize: {status} {text} {error}")));
    }
    wait_for_version(cluster, CLUSTER_VERSION.into())?;
    let status = cluster.client_command("status", 1, &[])?.1;
    if status.contains("finalize") { Err(Failure::new(format!("an outdated reminder: {status}"))) } else { Ok(()) }
}

/// Node 1 runs the new program. It must show the version that each node reports itself, and what to do next.
fn expect_reminder(cluster: &Cluster, reminder: &str) -> Result<()> {
    eventually("the versions of all nodes, and a reminder", WITHIN, || {
        let get = |node, path| http::get_json(cluster.addr(node, Use::Http), path);
        let members = get(1, "/v1/members")?;
        for node in 1..=NODES {
            let (own, listed) = (get(node, "/v1/status")?, &members[node as usize - 1]);
            if ["version", "commit"].iter().any(|field| own[field] != listed[field]) {
                return Err(Failure::new(format!("node {node} reports {own}, but is listed as {listed}")));
            }
        }
        for command in ["status", "members"] {
            let output = std::process::Command::new(binary::crema()?)
                .args([command, "--http-addr", &cluster.addr(1, Use::Http).to_string()])
                .output()
                .context(command)?;
            let text = String::from_utf8_lossy(&output.stdout);
            if !text.contains(reminder) || !text.contains("`crema upgrade finalize`") {
                return Err(Failure::new(format!("crema {command}: {text}")));
            }
        }
        Ok(())
    })
}

/// With a data directory, the old program ends. Without one, it only learns the reason from the other nodes.
fn expect_refusal(cluster: &mut Cluster, node: u64, old: &Path) -> Result<()> {
    cluster.set_program(old);
    cluster.restart(node)?;
    let on_disk = cluster.data_dir(node).exists();
    if on_disk && cluster.process(node).wait(WITHIN)?.success() {
        return Err(Failure::new("the old program has ended without an error"));
    }
    // On disk, it first meets either the table or a checkpoint of the new version.
    let reasons: &[&str] = match on_disk {
        true => &["run a newer one", "a newer version of Crema wrote it: run that version"],
        false => &["and this program knows version"],
    };
    eventually("the old program says why it cannot return", WITHIN, || {
        let log = cluster.process(node).stderr();
        let says_why = reasons.iter().any(|reason| log.contains(reason));
        if says_why { Ok(()) } else { Err(Failure::new(format!("its log lacks {reasons:?}"))) }
    })?;
    cluster.kill(node)
}
