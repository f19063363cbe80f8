//! `crema log-level`: shows or changes the log level of a running node.

use crate::cli::text::{plain, say};
use crate::cli::voters::read;
use crate::cli::{AskArgs, CliError, logs};
use crate::http::client::{HTTP_TIMEOUT, http_request};
use crate::http::log_level::LogBody;

const MAX_ANSWER_BYTES: usize = 64 * 1024;

/// Flags of `crema log-level`.
#[derive(Clone, Debug, clap::Args)]
pub struct LogLevelArgs {
    /// The new level: error, warn, info, debug or trace. By module: crema_node=debug,info. Without it, nothing changes.
    pub level: Option<String>,
    /// Common flags.
    #[command(flatten)]
    pub ask: AskArgs,
}

pub(super) fn log_level(args: &LogLevelArgs) -> Result<(), CliError> {
    args.level.as_deref().map(logs::parse).transpose().map_err(CliError::Usage)?;
    let endpoint = args.ask.at.endpoint()?;
    let body = args.level.as_ref().map(|level| serde_json::json!({ "level": level }).to_string());
    let answer = http_request(&endpoint, "/v1/log", body.as_deref(), MAX_ANSWER_BYTES, HTTP_TIMEOUT)?;
    let (LogBody { node_id, level }, json) = read(endpoint.current(), answer)?;
    let until = if args.level.is_some() { " now, until its next restart or SIGHUP" } else { "" };
    say(if args.ask.json { json } else { format!("node {node_id} has the log level {}{until}", plain(&level)) });
    Ok(())
}
