//! `crema voters` and `crema shards --moves`.
//!
//! A change is complete when it is committed. Replicas move afterwards.

use crate::cli::text::{or_dash, plain, say, table, table_text};
use crate::cli::{AskArgs, CliError, HttpArgs};
use crate::http::bodies::{ChangeBody, MovesBody, ShardBody, VoterBody};
use crate::http::client::{AdminEndpoint, http_get, http_request};
use crate::observe::overview::{NodeState, Overview};
use crate::observe::problems::{Finding, without_disk};
use clap::{Args, Subcommand};
use crema_core::NodeId;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::time::{Duration, Instant};

/// Longer than the timeout in the node.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Nodes report once a second, so a node that has just joined needs a moment.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Failed queries in a row that end the watch.
const MAX_FAILURES: u32 = 20;
const MAX_ANSWER_BYTES: usize = 64 << 20;

/// `crema voters`.
#[derive(Clone, Debug, Subcommand)]
pub enum VotersCommand {
    /// Show the nodes that can hold replicas.
    List(AskArgs),
    /// Let nodes hold replicas. Each gets its share. The nodes must have joined (`crema start --join`). If one of
    /// them cannot be added, none is. Warns if only some of the voters have a data directory.
    Add(ChangeArgs),
    /// Move all replicas away from nodes, before you stop these nodes for good. Do not remove a node that is down and
    /// will return: start it again, and it keeps its replicas. If a shard would lose its majority, nothing is
    /// changed. A removed node continues as a gateway until you stop it.
    Remove(RemoveArgs),
    /// Make exactly these nodes the voters. With --wait, it also waits up to an hour for nodes that have not joined.
    Set(SetArgs),
}

/// Flags of `crema voters set`.
#[derive(Clone, Debug, Args)]
pub struct SetArgs {
    /// The flags that `add` has too.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// Only remove the other voters, and add none.
    #[arg(long)]
    pub remove_only: bool,
}

/// Flags of `crema voters add` and `remove`.
#[derive(Clone, Debug, Args)]
pub struct ChangeArgs {
    /// Ids of the nodes, separated by spaces.
    #[arg(required = true, value_name = "NODE")]
    pub nodes: Vec<u64>,
    /// The node to query.
    #[command(flatten)]
    pub at: HttpArgs,
    /// Wait until all replicas have moved.
    #[arg(long)]
    pub wait: bool,
}

/// Flags of `crema voters remove`.
#[derive(Clone, Debug, Args)]
pub struct RemoveArgs {
    /// The flags that `add` has too.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// Remove the nodes even if fewer nodes are left than each shard has replicas.
    #[arg(long)]
    pub yes: bool,
}

pub(crate) fn read<T: DeserializeOwned>(addr: &str, (code, text): (u16, String)) -> Result<(T, String), CliError> {
    if !matches!(code, 200 | 202) {
        let reason = serde_json::from_str::<serde_json::Value>(&text).ok();
        let reason = reason.as_ref().and_then(|v| v["reason"].as_str()).unwrap_or("no reason given");
        return Err(CliError::Failed(plain(reason)));
    }
    match serde_json::from_str(&text) {
        Ok(body) => Ok((body, text)),
        Err(e) => Err(CliError::Failed(format!(
            "{addr} did not respond like the admin API of this version, check the address: {e}"
        ))),
    }
}

/// Runs `crema voters`.
pub fn voters(command: &VotersCommand) -> Result<(), CliError> {
    match command {
        VotersCommand::List(args) => {
            let answer = http_get(&args.at.endpoint()?, "/v1/voters", MAX_ANSWER_BYTES)?;
            let (voters, text): (Vec<VoterBody>, _) = read(&args.at.http_addr, answer)?;
            say(if args.json { text.trim_end().to_owned() } else { show_voters(&voters) });
            Ok(())
        }
        VotersCommand::Add(args) => change_all(&args.at.endpoint()?, args, true, None),
        VotersCommand::Set(args) if args.change.wait => {
            let endpoint = args.change.at.endpoint()?;
            super::retry::until_success(|| {
                let done = set(&endpoint, args).and_then(|()| watch(&endpoint)).and_then(|()| confirm(&endpoint, args));
                // A node that is cut off from the others still answers.
                done.inspect_err(|_| endpoint.use_next())
            })
        }
        VotersCommand::Set(args) => set(&args.change.at.endpoint()?, args),
        VotersCommand::Remove(args) => {
            let endpoint = args.change.at.endpoint()?;
            let shortage = shortage(&endpoint, &args.change.nodes)?;
            if let Some(why) = shortage.as_ref().filter(|_| !args.yes) {
                return Err(CliError::Failed(format!(
                    "nothing was changed: {why}. Add another node first, or repeat the command with --yes"
                )));
            }
            change_all(&endpoint, &args.change, false, shortage)
        }
    }
}

fn present_voters(endpoint: &AdminEndpoint) -> Result<Vec<u64>, CliError> {
    let (voters, _): (Vec<VoterBody>, _) = read(&endpoint.addr, http_get(endpoint, "/v1/voters", MAX_ANSWER_BYTES)?)?;
    Ok(voters.iter().map(|voter| voter.node_id).collect())
}

/// A node that has missed the change reports no moves either, and the other nodes would be stopped with their data.
fn confirm(endpoint: &AdminEndpoint, args: &SetArgs) -> Result<(), CliError> {
    super::ask::fetch(endpoint, "/servez")?;
    let (voters, wanted) = (present_voters(endpoint)?, &args.change.nodes);
    let has_others = voters.iter().any(|voter| !wanted.contains(voter));
    let has_all = args.remove_only || wanted.iter().all(|node| voters.contains(node));
    let (shards, _): (Vec<ShardBody>, _) = read(&endpoint.addr, http_get(endpoint, "/v1/shards", MAX_ANSWER_BYTES)?)?;
    let (moves, _): (MovesBody, _) = read(&endpoint.addr, http_get(endpoint, "/v1/moves", MAX_ANSWER_BYTES)?)?;
    let has_left = shards.iter().flat_map(|shard| &shard.replicas).all(|replica| wanted.contains(&replica.node));
    let is_done = has_all && !has_others && !shards.is_empty() && has_left && moves.open == 0;
    is_done.then_some(()).ok_or_else(|| CliError::Failed("replicas still move".to_owned()))
}

fn set(endpoint: &AdminEndpoint, SetArgs { change, remove_only }: &SetArgs) -> Result<(), CliError> {
    let voters = present_voters(endpoint)?;
    if voters.is_empty() {
        return Err(CliError::Failed(format!("{} has not joined its cluster", endpoint.current())));
    }
    let without = |all: &[u64], some: &[u64]| Vec::from_iter(all.iter().copied().filter(|node| !some.contains(node)));
    let apply = |nodes: Vec<u64>, approved| match nodes.is_empty() {
        true => Ok(()),
        false => change_all(endpoint, &ChangeArgs { nodes, at: change.at.clone(), wait: false }, approved, None),
    };
    if !remove_only {
        apply(without(&change.nodes, &voters), true)?;
    }
    let others = without(&voters, &change.nodes);
    if let Some(why) = shortage(endpoint, &others)? {
        return Err(CliError::Usage(format!(
            "no voter was removed: {why}. Name more nodes, or use `crema voters remove --yes`"
        )));
    }
    apply(others, false)
}

fn change_all(
    endpoint: &AdminEndpoint,
    args: &ChangeArgs,
    approved: bool,
    shortage: Option<String>,
) -> Result<(), CliError> {
    let body = serde_json::to_string(&ChangeBody { nodes: Some(args.nodes.clone()), node_id: None, approved });
    let body = body.map_err(|e| CliError::Failed(e.to_string()))?;
    let answer = http_request(endpoint, "/v1/voters", Some(&body), MAX_ANSWER_BYTES, CHANGE_TIMEOUT)?;
    let (done, _): (ChangeBody, _) = read(&endpoint.addr, answer)?;
    for node in done.nodes.unwrap_or_default() {
        say(if approved {
            format!("node {node} can hold replicas now; they move there in the background")
        } else {
            format!("the replicas of node {node} move to other nodes now; stop the node when they have moved")
        });
    }
    if let Some(why) = shortage {
        say(format!("warning: {why}, until you add another node"));
    }
    if approved && let Some(problem) = check_disks(endpoint, &args.nodes).map(|found| found.problem(0)) {
        say(format!("warning: {} {}", problem.what, problem.action));
    }
    if args.wait { watch(endpoint) } else { Ok(()) }
}

/// The change is made, so a node without a report is no reason to fail.
fn check_disks(endpoint: &AdminEndpoint, added: &[u64]) -> Option<Finding> {
    let began = Instant::now();
    loop {
        let Overview { node_id, nodes, .. } = super::top::get(endpoint, "/v1/overview").ok()?;
        let voters: Vec<_> = nodes.iter().filter(|node| node.voter || added.contains(&node.node_id)).collect();
        let is_complete = added.iter().all(|id| voters.iter().any(|node| node.node_id == *id))
            && voters.iter().all(|node| node.process.is_some() || node.state == NodeState::Down);
        if is_complete || began.elapsed() >= REPORT_TIMEOUT {
            let disks = voters.iter().filter_map(|node| Some((node.node_id, node.process.as_ref()?.on_disk)));
            return without_disk(NodeId(node_id), disks);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The only field of [`crate::http::bodies::StatusBody`] that is needed.
#[derive(Debug, Deserialize)]
struct Wanted {
    replicas: u32,
}

/// If a removal leaves fewer nodes than each shard has replicas, the operator must confirm it.
fn shortage(endpoint: &AdminEndpoint, removed: &[u64]) -> Result<Option<String>, CliError> {
    let (voters, _): (Vec<VoterBody>, _) = read(&endpoint.addr, http_get(endpoint, "/v1/voters", MAX_ANSWER_BYTES)?)?;
    let (wanted, _): (Wanted, _) = read(&endpoint.addr, http_get(endpoint, "/v1/status", MAX_ANSWER_BYTES)?)?;
    let left = voters.iter().filter(|voter| !removed.contains(&voter.node_id)).count();
    Ok(describe_shortage(voters.len(), left, wanted.replicas as usize))
}

fn describe_shortage(before: usize, left: usize, wanted: usize) -> Option<String> {
    // The cluster refuses to remove all voters.
    if left >= wanted || left == before || left == 0 {
        return None;
    }
    let nodes = if left == 1 { "1 node is".to_owned() } else { format!("{left} nodes are") };
    // Failures until no majority is left.
    let failures = match left - left / 2 {
        1 => "one failure stops".to_owned(),
        2 => "two failures stop".to_owned(),
        n => format!("{n} failures stop"),
    };
    Some(format!("{nodes} left to hold {wanted} replicas of each shard, and then {failures} writes"))
}

/// Runs `crema shards --moves`. With `follow`, it waits until all replicas have moved.
pub fn show_moves(args: &AskArgs, follow: bool) -> Result<(), CliError> {
    if follow {
        return watch(&args.at.endpoint()?);
    }
    let answer = http_get(&args.at.endpoint()?, "/v1/moves", MAX_ANSWER_BYTES)?;
    let (moves, text): (MovesBody, _) = read(&args.at.http_addr, answer)?;
    say(if args.json { text.trim_end().to_owned() } else { moves_table(&moves) });
    Ok(())
}

pub(super) fn watch(endpoint: &AdminEndpoint) -> Result<(), CliError> {
    let style = indicatif::ProgressStyle::with_template("{bar:40} {pos}/{len} steps done, {elapsed}  {msg}");
    let bar = indicatif::ProgressBar::new(0).with_style(style.map_err(|e| CliError::Failed(e.to_string()))?);
    let began = Instant::now();
    let (mut most, mut failures, mut was_away) = (0, 0, Vec::new());
    loop {
        let answer = http_get(endpoint, "/v1/moves", MAX_ANSWER_BYTES);
        let answer = answer.map_err(CliError::from).and_then(|answer| read::<MovesBody>(&endpoint.addr, answer));
        match answer {
            Ok((MovesBody { open, moves }, _)) => {
                failures = 0;
                most = most.max(open);
                bar.set_length(most as u64);
                bar.set_position((most - open) as u64);
                let names: Vec<_> = moves.iter().take(4).map(|m| or_dash(m.shard.as_ref())).collect();
                bar.set_message(if names.is_empty() { String::new() } else { format!("moving {}", names.join(", ")) });
                if open == 0 {
                    bar.finish_and_clear();
                    say(format!("all replicas are in place, after {:.1} s", began.elapsed().as_secs_f64()));
                    return Ok(());
                }
                let away = voters_away(endpoint).unwrap_or_default();
                for node in away.iter().filter(|node| !was_away.contains(*node)) {
                    bar.suspend(|| {
                        say(format!("Node {node} does not answer. Merges of its shards, and moves to it, wait."))
                    });
                }
                was_away = away;
            }
            Err(e @ CliError::Usage(_)) => return Err(e),
            Err(e) => {
                failures += 1;
                if failures >= MAX_FAILURES {
                    return Err(e);
                }
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn voters_away(endpoint: &AdminEndpoint) -> Option<Vec<u64>> {
    let answer = http_get(endpoint, "/v1/voters", MAX_ANSWER_BYTES).ok()?;
    let (voters, _) = read::<Vec<VoterBody>>(&endpoint.addr, answer).ok()?;
    Some(voters.iter().filter(|voter| !voter.connected).map(|voter| voter.node_id).collect())
}

fn show_voters(voters: &[VoterBody]) -> String {
    let mut t = table(&["node", "connected", "replicas", "raft"], &[0, 2]);
    for v in voters {
        let connected = match (v.connected, v.draining) {
            (true, false) => "yes",
            (true, true) => "yes, draining",
            (false, _) => "NO",
        };
        t.add_row([v.node_id.to_string(), connected.to_owned(), v.replicas.to_string(), plain(&v.raft_addr)]);
    }
    table_text(&t)
}

fn moves_table(moves: &MovesBody) -> String {
    let mut t = table(&["shard", "to", "from", "sent"], &[0, 3]);
    let nodes = |of: &[u64]| {
        let names: Vec<_> = of.iter().map(u64::to_string).collect();
        if names.is_empty() { "-".to_owned() } else { names.join(", ") }
    };
    for m in &moves.moves {
        let shard = m.shard.map_or("meta".to_owned(), |s| s.to_string());
        let sent = m.sent_bytes.map(|b| format!("{:.1} MB", b as f64 / 1e6));
        t.add_row([shard, nodes(&m.to), nodes(&m.from), or_dash(sent)]);
    }
    match (moves.moves.is_empty(), moves.open) {
        (true, 0) => "all replicas are in place".to_owned(),
        (true, open) => format!("{open} groups are waiting to move"),
        (false, open) => format!("{}\n{open} groups left", table_text(&t)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::bodies::MoveBody;
    use crate::http::bodies::moves_body;
    use crate::http::bodies::voters_body;
    use crate::http::handlers::router;
    use crate::http::server::AdminServer;
    use crate::http::server::tests::fake;
    use crate::testing::pace_clock;
    use crema_core::ReplicaId;
    use crema_shard::Standing;
    use std::sync::Arc;

    #[test]
    fn moves_show_source_and_target_nodes() {
        let mut status = fake().status;
        assert_eq!(moves_body(&status), MovesBody { open: 0, moves: vec![] });
        assert_eq!(moves_table(&moves_body(&status)), "all replicas are in place");
        status.moves_open = 3;
        status.shards[0].replicas[1].2 = Standing::Incoming;
        status.shards[0].replicas.push((NodeId(9), ReplicaId(9), Standing::Outgoing));
        status.shards[0].sent_bytes = Some(2_500_000);
        status.meta = vec![(NodeId(4), ReplicaId(7), Standing::Incoming)];
        let body = moves_body(&status);
        let first = MoveBody { shard: Some(0), to: vec![2], from: vec![9], sent_bytes: Some(2_500_000) };
        let meta = MoveBody { shard: None, to: vec![4], from: vec![], sent_bytes: None };
        assert_eq!(body, MovesBody { open: 3, moves: vec![first, meta] });
        let text = moves_table(&body);
        assert!(text.contains("2.5 MB") && text.contains("meta") && text.ends_with("3 groups left"), "{text}");
    }

    #[test]
    fn a_shortage_of_voters_is_described_with_its_consequence() {
        let text = |left, wanted| describe_shortage(7, left, wanted).unwrap_or_default();
        assert_eq!(text(2, 3), "2 nodes are left to hold 3 replicas of each shard, and then one failure stops writes");
        for (left, wanted, failures) in
            [(1, 3, "one failure stops"), (3, 5, "two failures stop"), (4, 5, "two"), (6, 7, "3")]
        {
            assert!(text(left, wanted).contains(failures), "{left} of {wanted}");
        }
        for (left, wanted) in [(3, 3), (4, 3), (1, 1), (0, 3)] {
            assert_eq!(text(left, wanted), "", "{left} of {wanted}");
        }
        assert_eq!(describe_shortage(2, 2, 3), None, "the removal changes nothing");
    }

    #[tokio::test(start_paused = true)]
    async fn a_removal_below_the_replication_factor_needs_confirmation() {
        pace_clock();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let router = router(Arc::new(fake()), Default::default());
        let _server = AdminServer::start(listener, router, Default::default());
        let remove = move |nodes: Vec<u64>, yes| {
            let at = HttpArgs {
                http_addr: addr.clone(),
                requirepass_file: None,
                user: None,
                ca_file: None,
                certificate: Default::default(),
                config: None,
            };
            let command = VotersCommand::Remove(RemoveArgs { change: ChangeArgs { nodes, at, wait: false }, yes });
            let done = tokio::task::spawn_blocking(move || voters(&command));
            async move { done.await.unwrap().map_err(|e| e.to_string()) }
        };
        // The cluster has three voters and three replicas of each shard, and refuses to remove node 1.
        let refusal = remove(vec![3], false).await.unwrap_err();
        assert!(refusal.starts_with("nothing was changed: 2 nodes are left") && refusal.contains("--yes"), "{refusal}");
        assert_eq!(remove(vec![3], true).await, Ok(()));
        assert_eq!(remove(vec![9], false).await, Ok(()), "it holds nothing");
        assert_eq!(remove(vec![3, 1], true).await, Err("node 1 has to stay".to_owned()));
        assert_eq!(remove(vec![1, 2, 3], false).await, Err("node 1 has to stay".to_owned()), "--yes would not help");
    }

    #[test]
    fn voters_are_listed_with_what_they_hold() {
        let text = show_voters(&voters_body(&fake().view));
        let lines: Vec<Vec<&str>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        assert_eq!(lines.len(), 4, "{text}");
        assert_eq!(lines[1][..3], ["1", "yes", "2"]);
        assert_eq!(lines[3][..2], ["3", "NO"]);
    }
}
