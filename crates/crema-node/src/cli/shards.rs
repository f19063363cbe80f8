//! The subcommands of `crema shards`.

use super::text::say;
use super::voters::{read, show_moves};
use super::{AskArgs, CliError};
use crate::http::bodies::{SplitBody, SplitRequestBody};
use crate::http::client::http_request;
use clap::{Args, Subcommand};
use std::time::Duration;

/// Longer than the two waits in the node: for all shards to answer, and for the split.
const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ANSWER_BYTES: usize = 1 << 16;

/// A change of the shards.
#[derive(Clone, Debug, Subcommand)]
pub enum ShardsCommand {
    /// Give the last slots of a shard to a new one, while clients write. No data is copied.
    Split(SplitArgs),
}

/// Flags of `crema shards split`.
#[derive(Clone, Debug, Args)]
pub struct SplitArgs {
    /// The shard.
    #[arg(value_name = "ID")]
    pub shard: u32,
    /// The first slot of the new shard. The default is the middle of the shard.
    #[arg(long, value_name = "SLOT")]
    pub at: Option<u16>,
    /// Also wait until all replicas have moved to their nodes, and show the progress.
    #[arg(long, conflicts_with = "json")]
    pub wait: bool,
    /// Common flags.
    #[command(flatten)]
    pub ask: AskArgs,
}

pub(super) fn change(ShardsCommand::Split(args): &ShardsCommand) -> Result<(), CliError> {
    let body = serde_json::to_string(&SplitRequestBody { shard: args.shard, at: args.at }).expect("plain data");
    let answer = http_request(&args.ask.at.endpoint()?, "/v1/shards/split", Some(&body), MAX_ANSWER_BYTES, TIMEOUT)?;
    let (SplitBody { shard, new_shard, first_slot, last_slot }, text) = read(&args.ask.at.http_addr, answer)?;
    say(match args.ask.json {
        true => text.trim_end().to_owned(),
        false => format!("Shard {shard} has given the slots {first_slot} to {last_slot} to the new shard {new_shard}."),
    });
    if args.wait { show_moves(&args.ask, true) } else { Ok(()) }
}
