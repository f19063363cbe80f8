//! `crema probe`: the health checks, for containers without curl.

use crate::cli::CliError;
use crate::cli::text::{plain, say};
use crate::http::client::{AdminEndpoint, HttpError, http_get, is_host_and_port};
use std::path::PathBuf;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// After so many requests without an answer in a row, `stop --wait` ends: the node has stopped or hangs.
const MAX_FAILURES: u32 = 3;
const MAX_ANSWER_BYTES: usize = 64 * 1024;

/// Flags of `crema probe`.
#[derive(Clone, Debug, clap::Args)]
pub struct ProbeArgs {
    /// What to ask.
    #[arg(value_enum)]
    pub check: Probe,
    /// HTTP address of the node. Health checks need no TLS and no password.
    #[arg(long, value_name = "HOST:PORT", env = "CREMA_HTTP_ADDR", default_value = "127.0.0.1:8080")]
    pub http_addr: String,
    /// Ask again until the check passes. For `stop`, it fails if the node does not answer any more, and it passes if
    /// all nodes wait like this.
    #[arg(long)]
    pub wait: bool,
    /// The configuration file of a node. Its settings are the defaults of the other flags.
    #[arg(id = "node_config", long = "config", value_name = "FILE", env = "CREMA_CONFIG")]
    pub config: Option<PathBuf>,
}

/// The health checks of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Probe {
    /// The process works: /livez.
    Live,
    /// The node can serve clients: /servez.
    Serve,
    /// Its replicas count, and all shards have a leader: /readyz.
    Ready,
    /// The other nodes can continue without it: /stopz.
    Stop,
}

pub(super) fn probe(args: &ProbeArgs) -> Result<(), CliError> {
    let path = match args.check {
        Probe::Live => "/livez",
        Probe::Serve => "/servez",
        Probe::Ready => "/readyz",
        Probe::Stop if args.wait => "/stopz?wait",
        Probe::Stop => "/stopz",
    };
    // The variable may have the form that other commands need.
    let addr = args.http_addr.trim_start_matches("https://").trim_start_matches("http://").trim_end_matches('/');
    if !is_host_and_port(addr) {
        return Err(CliError::Usage(format!("--http-addr {addr:?} is not valid: use the HOST:PORT of one node")));
    }
    let (endpoint, mut shown, mut failures) = (AdminEndpoint::open(addr), String::new(), 0);
    loop {
        let text = match http_get(&endpoint, path, MAX_ANSWER_BYTES) {
            Ok((200, body)) => {
                say(plain(body.trim_end()));
                return Ok(());
            }
            Ok((503, body)) => {
                failures = 0;
                let body: serde_json::Value = serde_json::from_str(&body).unwrap_or_default();
                plain(body["reason"].as_str().unwrap_or("no reason given"))
            }
            Ok((status, _)) => {
                let reason = format!("{addr} answered {status} to {path}: check the node's address and version");
                return Err(CliError::Failed(reason));
            }
            Err(HttpError::Failed(why)) if args.wait && (args.check != Probe::Stop || failures + 1 < MAX_FAILURES) => {
                failures += u32::from(args.check == Probe::Stop);
                why
            }
            Err(error) => return Err(error.into()),
        };
        if text != shown {
            say(&text);
            shown = text;
        }
        if !args.wait {
            return Err(CliError::NotReady);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
