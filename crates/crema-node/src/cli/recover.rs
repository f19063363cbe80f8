//! `crema recover`: restarts groups that have lost a majority of their replicas.
//!
//! Without `accept_data_loss`, it only shows what would happen.

use crate::cli::text::{plain, say};
use crate::cli::{CliError, HttpArgs};
use crate::http::bodies::{RecoverBody, RecoverRequestBody};
use crate::http::client::http_request;
use crate::http::handlers::RECOVER_TIMEOUT;
use clap::Args;
use std::fmt::Write as _;

/// Flags of `crema recover`.
#[derive(Clone, Debug, Args)]
pub struct RecoverArgs {
    /// The node to query.
    #[command(flatten)]
    pub at: HttpArgs,
    /// Recover now. Writes that existed only on the lost replicas are lost, and a request over several shards can
    /// become partial. Without this flag, nothing changes.
    #[arg(long)]
    pub accept_data_loss: bool,
    /// Ids of nodes whose processes are stopped and will not return with their data, separated by commas. Make sure
    /// that these processes do not run: writes that they acknowledge are lost.
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
    pub stopped: Vec<u64>,
    /// Print the API's JSON instead of text.
    #[arg(long)]
    pub json: bool,
}

/// Fails if the node refuses, or if a lost group was not recovered.
pub fn recover(args: &RecoverArgs) -> Result<(), CliError> {
    let request = RecoverRequestBody { accept_data_loss: args.accept_data_loss, stopped: args.stopped.clone() };
    let body = serde_json::to_string(&request).map_err(|e| CliError::Failed(e.to_string()))?;
    let (code, text) = http_request(&args.at.endpoint()?, "/v1/recover", Some(&body), 64 << 20, RECOVER_TIMEOUT)?;
    if code != 200 {
        let reason = serde_json::from_str::<serde_json::Value>(&text).ok();
        let reason = reason.as_ref().and_then(|v| v["reason"].as_str()).unwrap_or("no reason given");
        return Err(CliError::Failed(plain(reason)));
    }
    let answer: RecoverBody = serde_json::from_str(&text).map_err(|e| {
        CliError::Failed(format!(
            "{} sent an unexpected response, check the address and the version: {e}",
            args.at.http_addr
        ))
    })?;
    say(if args.json { text.trim_end().to_owned() } else { describe(&answer, args.accept_data_loss) });
    if args.accept_data_loss && !answer.done && !(answer.lost.is_empty() && answer.waiting.is_empty()) {
        return Err(CliError::Failed("nothing was recovered".to_owned()));
    }
    if !answer.unfinished.is_empty() {
        return Err(CliError::Failed("some recovered groups have no leader yet: see `crema status`".to_owned()));
    }
    Ok(())
}

fn describe(answer: &RecoverBody, accepted: bool) -> String {
    let mut text = String::new();
    let restarts = if answer.done { "restarts" } else { "would restart" };
    if answer.all_data_lost && answer.missing.is_empty() {
        let _ = writeln!(text, "no data of this cluster is left: it {restarts} empty, under its old identity");
    }
    for lost in answer.lost.iter().filter(|_| !answer.all_data_lost) {
        let how = match (lost.restart_node, lost.keeps_data) {
            (Some(node), true) => format!("it {restarts} with the data of node {node}"),
            (Some(node), false) => format!("it {restarts} empty on node {node}"),
            (None, _) => "none of its nodes answers, so it cannot restart yet".to_owned(),
        };
        let _ = writeln!(text, "{}: {how}", plain(&lost.reason));
    }
    for waiting in &answer.waiting {
        let _ = writeln!(text, "{}: it is not changed", plain(&waiting.reason));
    }
    if let Some(generation) = answer.generation {
        let becomes = if answer.done { "becomes" } else { "would become" };
        let _ = writeln!(text, "the cluster's table {becomes} generation {generation}");
    }
    let missing: Vec<String> = answer.missing.iter().map(u64::to_string).collect();
    let missing = missing.join(",");
    if !missing.is_empty() {
        let _ = writeln!(
            text,
            "start these nodes to recover their data: {missing}. If their processes are stopped and will not return \
             with their data, add --stopped {missing}"
        );
    }
    if !answer.lost.is_empty() {
        text.push_str("a request that has used a lost shard and other shards may remain in only some of them\n");
    }
    match (answer.done, answer.lost.is_empty() && !answer.all_data_lost) {
        (true, _) if answer.lost.iter().any(|l| l.restart_node.is_none()) => {
            text.push_str("done, except for the groups that cannot restart yet")
        }
        (true, _) => text.push_str("done: the cluster accepts writes again"),
        (false, true) if answer.waiting.is_empty() => text.push_str("nothing is lost, nothing was changed"),
        (false, true) => text.push_str("nothing was changed"),
        (false, false) if accepted => text.push_str("nothing was changed"),
        (false, false) => text.push_str("nothing was changed: repeat the command with --accept-data-loss to recover"),
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::bodies::LostBody;
    use crate::http::bodies::WaitingBody;

    fn lost(shard: Option<u32>, restart_node: Option<u64>, keeps_data: bool) -> LostBody {
        LostBody {
            shard,
            reason: format!("{shard:?} lost its majority\x1b"),
            restart_node,
            keeps_data,
            ..LostBody::default()
        }
    }

    #[test]
    fn the_output_says_what_happens_and_what_to_do() {
        let mut answer = RecoverBody {
            done: false,
            lost: vec![lost(Some(3), Some(1), true), lost(Some(4), None, false)],
            waiting: vec![WaitingBody { shard: None, reason: "the meta group waits".into() }],
            missing: vec![2, 3],
            ..RecoverBody::default()
        };
        let text = describe(&answer, false);
        assert!(text.contains("would restart with the data of node 1") && !text.contains('\x1b'), "{text}");
        assert!(text.contains("none of its nodes answers") && text.contains("--stopped 2,3"), "{text}");
        assert!(text.ends_with("--accept-data-loss to recover"), "{text}");
        (answer.done, answer.generation) = (true, Some(2));
        let text = describe(&answer, true);
        assert!(text.contains("it restarts with") && text.contains("table becomes generation 2"), "{text}");
        let nothing = RecoverBody { lost: vec![], waiting: vec![], missing: vec![], done: false, ..answer };
        assert!(describe(&RecoverBody { generation: None, ..nothing }, true).contains("nothing is lost"));
    }
}
