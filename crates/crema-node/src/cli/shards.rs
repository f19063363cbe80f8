//! The subcommands of `crema shards`.

use super::text::say;
use super::voters::{read, watch};
use super::{AskArgs, CliError};
use crate::http::bodies::ShardBody;
use crate::http::client::http_request;
use crate::http::reshape::{CountBody, CountRequestBody, MergeBody, MergeRequestBody, SplitBody, SplitRequestBody};
use clap::{Args, Subcommand};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;

/// Longer than the two waits in the node: for all shards to answer, and for the change.
const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ANSWER_BYTES: usize = 1 << 16;

/// A change of the shards.
#[derive(Clone, Debug, Subcommand)]
pub enum ShardsCommand {
    /// Give the last slots of a shard to a new one, while clients write. No data is copied.
    Split {
        /// The shard.
        #[arg(value_name = "ID")]
        shard: u32,
        /// The first slot of the new shard. The default is the middle of the shard.
        #[arg(long, value_name = "SLOT")]
        at: Option<u16>,
        /// Common flags.
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Unite two shards with neighbouring slots, while clients write. The one with the lower slots keeps its id.
    Merge {
        /// One shard.
        #[arg(value_name = "A")]
        first: u32,
        /// The other one.
        #[arg(value_name = "B")]
        second: u32,
        /// Common flags.
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Split and merge until there are N shards with equal slots. This turns the automatic rules off.
    SetCount {
        /// 1 to 16384. "auto" turns the rules on. "off" keeps the present shards, and cancels an open merge.
        #[arg(value_name = "N", value_parser = count)]
        count: ShardCount,
        /// Common flags.
        #[command(flatten)]
        args: ChangeArgs,
    },
}

/// How many shards a cluster should have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardCount {
    /// The automatic rules decide.
    Auto,
    /// Those that it has.
    Off,
    /// With equal slots.
    Exactly(u32),
}

/// Flags of each change.
#[derive(Clone, Debug, Args)]
pub struct ChangeArgs {
    /// Wait until it has ended and all replicas are on their nodes, and show the progress.
    #[arg(long, conflicts_with = "json")]
    pub wait: bool,
    /// Common flags.
    #[command(flatten)]
    pub ask: AskArgs,
}

fn count(text: &str) -> Result<ShardCount, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "auto" => Ok(ShardCount::Auto),
        "off" => Ok(ShardCount::Off),
        number => (number.parse().ok().filter(|count| (1..=16_384).contains(count)).map(ShardCount::Exactly))
            .ok_or_else(|| "use a number from 1 to 16384, auto, or off".to_owned()),
    }
}

/// For `DevArgs::shards`, in which 0 stands for "auto".
pub(super) fn count_or_auto(text: &str) -> Result<u32, &'static str> {
    match count(text) {
        Ok(ShardCount::Exactly(count)) => Ok(count),
        Ok(ShardCount::Auto) => Ok(0),
        _ => Err("use a number from 1 to 16384, or auto"),
    }
}

pub(super) fn change(command: &ShardsCommand) -> Result<(), CliError> {
    match *command {
        ShardsCommand::Split { shard, at, ref args } => args.post("split", SplitRequestBody { shard, at }, |body| {
            let SplitBody { shard, new_shard, first_slot, last_slot, done } = body;
            let verb = if done { "has given" } else { "will give" };
            (format!("Shard {shard} {verb} the slots {first_slot} to {last_slot} to the new shard {new_shard}."), done)
        }),
        ShardsCommand::Merge { first, second, ref args } => {
            args.post("merge", MergeRequestBody { shards: [first, second] }, |body| {
                let MergeBody { shard, absorbed, first_slot, last_slot, done } = body;
                let verb = if done { "has absorbed" } else { "will absorb" };
                (
                    format!(
                        "Shard {shard} {verb} shard {absorbed}: the slots {first_slot} to {last_slot} are one shard."
                    ),
                    done,
                )
            })?;
            let is_merged =
                |shards: &[ShardBody]| ![first, second].iter().all(|id| shards.iter().any(|shard| shard.shard == *id));
            args.check(is_merged, "the merge was cancelled: see `crema status` for nodes that are away")
        }
        ShardsCommand::SetCount { count, ref args } => {
            let request = match count {
                ShardCount::Exactly(count) => CountRequestBody { count: Some(count), auto: None },
                _ => CountRequestBody { count: None, auto: Some(count == ShardCount::Auto) },
            };
            args.post("count", request, |CountBody { shards, done }| match count {
                ShardCount::Auto => ("The cluster splits and merges its shards by itself.".to_owned(), true),
                ShardCount::Exactly(count) if !done => {
                    (format!("The number of shards goes from {shards} to {count}. The automatic rules are off."), false)
                }
                _ => (format!("The number of shards stays at {shards}. The automatic rules are off."), true),
            })?;
            let ShardCount::Exactly(count) = count else { return Ok(()) };
            let why = "the cluster has stopped at another number of shards: a node lacks the memory for a merge, or an operator \
                       has changed the goal. See `crema shards`";
            args.check(|shards| shards.len() == count as usize, why)
        }
    }
}

impl ChangeArgs {
    /// `explain` returns a sentence, and whether the change is done.
    fn post<A: DeserializeOwned>(
        &self,
        route: &str,
        request: impl Serialize,
        explain: impl FnOnce(A) -> (String, bool),
    ) -> Result<(), CliError> {
        let (endpoint, request) = (self.ask.at.endpoint()?, serde_json::to_string(&request).expect("plain data"));
        let answer =
            http_request(&endpoint, &format!("/v1/shards/{route}"), Some(&request), MAX_ANSWER_BYTES, TIMEOUT)?;
        let (body, json) = read(&self.ask.at.http_addr, answer)?;
        say(match explain(body) {
            _ if self.ask.json => json.trim_end().to_owned(),
            (sentence, false) if !self.wait => format!("{sentence} `crema shards --watch` shows the progress."),
            (sentence, _) => sentence,
        });
        if self.wait { watch(&endpoint) } else { Ok(()) }
    }

    /// The cluster can cancel a change, so the end of the wait does not mean that it is done.
    fn check(&self, is_done: impl FnOnce(&[ShardBody]) -> bool, failure: &str) -> Result<(), CliError> {
        if !self.wait {
            return Ok(());
        }
        let shards = super::ask::fetch(&self.ask.at.endpoint()?, "/v1/shards")?;
        let shards: Vec<ShardBody> = serde_json::from_str(&shards).map_err(|e| CliError::Failed(e.to_string()))?;
        if is_done(&shards) { Ok(()) } else { Err(CliError::Failed(failure.to_owned())) }
    }
}
