//! `crema upgrade`: which versions the nodes know, and when new features can be used.

use crate::cli::text::{say, table, table_text};
use crate::cli::voters::read;
use crate::cli::{AskArgs, CliError};
use crate::http::bodies::UpgradeBody;
use crate::http::client::http_request;
use crate::observe::upgrade::next_step;
use clap::Subcommand;
use comfy_table::Cell;
use crema_core::version::CLUSTER_VERSION;
use std::time::Duration;

/// Longer than the timeout in the node.
const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_ANSWER_BYTES: usize = 1 << 20;

/// `crema upgrade`.
#[derive(Clone, Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Show which version of the cluster each node's program knows.
    Status(AskArgs),
    /// Use the newest version that all nodes know. From then on, clients can use its new commands, and no node can go back
    /// to an older program.
    Finalize(AskArgs),
    /// Wait up to an hour until all nodes know the version of this program. Changes nothing.
    Wait(AskArgs),
}

pub(crate) fn upgrade(command: &UpgradeCommand) -> Result<(), CliError> {
    let (args, body) = match command {
        UpgradeCommand::Status(args) | UpgradeCommand::Wait(args) => (args, None),
        UpgradeCommand::Finalize(args) => (args, Some("{}")),
    };
    let endpoint = args.at.endpoint()?;
    let ask = || {
        read::<UpgradeBody>(
            &args.at.http_addr,
            http_request(&endpoint, "/v1/upgrade", body, MAX_ANSWER_BYTES, TIMEOUT)?,
        )
    };
    let (upgrade, text) = match command {
        UpgradeCommand::Wait(_) => {
            super::retry::until_success(|| ask().and_then(|answer| has_rolled(&answer.0).map(|()| answer)))?
        }
        _ => ask()?,
    };
    say(if args.json { text.trim_end().to_owned() } else { show(&upgrade) });
    Ok(())
}

fn has_rolled(upgrade: &UpgradeBody) -> Result<(), CliError> {
    let why = || CliError::Failed(format!("not all nodes know version {CLUSTER_VERSION}"));
    (upgrade.known_by_all >= CLUSTER_VERSION).then_some(()).ok_or_else(why)
}

fn show(upgrade: &UpgradeBody) -> String {
    let UpgradeBody { cluster_version, known_by_all, nodes } = upgrade;
    let mut t = table(&["node", "knows version", "connected"], &[0, 1]);
    for node in nodes {
        let connected = if node.connected { "yes" } else { "no" };
        t.add_row([&node.node_id.to_string(), &node.knows.to_string(), connected].map(Cell::new));
    }
    let newest = nodes.iter().map(|node| node.knows).max().unwrap_or(*cluster_version);
    let next = next_step(*cluster_version, *known_by_all, newest);
    let next = next.as_deref().unwrap_or("There is nothing to finalise.");
    format!("The cluster uses version {cluster_version}.\n{}\n{next}", table_text(&t))
}
