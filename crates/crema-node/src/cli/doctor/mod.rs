//! `crema doctor`: checks the machine of a node and the running cluster, and says how to repair what is wrong.
//!
//! ```text
//!   settings of `crema start` --> machine: keys, ports, limits, disk --\
//!                             \-> seeds --------------------------------+--> one Check for each line
//!   HTTP API of a node ---------> cluster: health, majority, clocks ---/
//! ```

mod check;
mod clients;
mod cluster;
mod machine;
mod seeds;
#[cfg(test)]
mod tests;

use crate::cli::config::{Config, Settings, StartArgs};
use crate::cli::text::say;
use crate::cli::{CliError, ClientCertificateArgs, HttpArgs};
use crate::http::client::AdminEndpoint;
use crate::net::credentials::ClusterSecret;
use crate::node::config::NodeConfig;
use crate::observe::expiry::CertificateExpiry;
use check::{Check, Verdict};
use cluster::Running;
use crema_gossip::secure::Security;
use crema_gossip::secure::clients::authorities_pem;
use std::io::IsTerminal;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

pub(super) const HELP: &str = "\
With the settings of a node, doctor also checks this machine. Run it as the user of the node.
It exits with 3 if a check has failed. Warnings do not change the exit code.";

/// Flags of `crema doctor`.
#[derive(Clone, Debug, clap::Args)]
pub struct DoctorArgs {
    /// HTTP address of the node to ask about the cluster. https://HOST:PORT uses TLS. Default: --http-addr.
    #[arg(long, value_name = "HOST:PORT")]
    pub ask: Option<String>,
    /// File with the certificate authorities of the nodes, in PEM, for https://. See `crema ca`.
    #[arg(long, value_name = "FILE", env = "CREMA_CA_FILE")]
    pub ca_file: Option<PathBuf>,
    /// For nodes that demand one.
    #[command(flatten)]
    pub certificate: ClientCertificateArgs,
    /// Print the checks as JSON.
    #[arg(long)]
    pub json: bool,
    /// The settings of the node.
    #[command(flatten)]
    pub node: StartArgs,
}

pub(super) async fn doctor(args: &DoctorArgs) -> Result<(), CliError> {
    let checks = examine(args).await;
    let passed = checks.iter().all(|check| check.result != Verdict::Failed);
    if args.json {
        say(serde_json::json!({ "passed": passed, "checks": checks }));
    } else {
        let size = std::io::stdout().is_terminal().then(ratatui::crossterm::terminal::size);
        say(check::show(&checks, size.and_then(Result::ok).map(|(columns, _)| columns.into())));
    }
    if passed { Ok(()) } else { Err(CliError::NotReady) }
}

async fn examine(args: &DoctorArgs) -> Vec<Check> {
    if !describes_node(&args.node) {
        return examine_cluster(args).await;
    }
    match read_settings(&args.node) {
        Ok((config, settings, security)) => examine_node(args, &config, &settings, &security).await,
        Err(reason) => vec![Check::failed("settings", reason, "The other checks need valid settings.")],
    }
}

/// Whether the user has set something that only the checks of the machine use.
fn describes_node(args: &StartArgs) -> bool {
    let flags = &args.settings;
    let paths = [&args.config, &flags.data_dir, &flags.state_dir, &flags.cluster_key_file];
    let addrs = [flags.gossip_addr, flags.raft_addr, flags.redis_addr, flags.redis_cluster_addr];
    let limits = flags.max_memory.is_some() || flags.max_clients.is_some();
    let identity = flags.node_id.is_some() || flags.node_id_from_hostname.is_some() || flags.seeds.is_some();
    identity
        || limits
        || paths.iter().any(|path| path.is_some())
        || addrs.iter().any(Option::is_some)
        || ["CREMA_NODE_ID", "CREMA_NODE_ID_FROM_HOSTNAME"].iter().any(|name| std::env::var_os(name).is_some())
}

pub(super) fn read_settings(args: &StartArgs) -> Result<(Config, Settings, Security), Box<dyn std::error::Error>> {
    let config = args.load()?;
    let settings = StartArgs::resolve(&config)?;
    let node = &settings.node;
    if let Some(certificate) = &node.tls_certificate {
        certificate.server().map_err(|e| format!("tls_cert_file and tls_key_file: {e}"))?;
    }
    let credentials = node.secret.as_ref().map(|secret| secret.credentials(&node.cluster, node.node_id)).transpose()?;
    Ok((config, settings, Security::new(credentials)))
}

/// Reads the variables as `crema status` does. There, `CREMA_HTTP_ADDR` may contain host names.
async fn examine_cluster(args: &DoctorArgs) -> Vec<Check> {
    let (flags, variable) = (&args.node.settings, |name| std::env::var(name).ok().filter(|value| !value.is_empty()));
    let addr = args.ask.clone().or(flags.http_addr.map(|addr| addr.to_string())).or(variable("CREMA_HTTP_ADDR"));
    let password = flags.requirepass_file.clone().or(variable("CREMA_REQUIREPASS_FILE").map(PathBuf::from));
    let running = endpoint(args, addr.as_deref().unwrap_or("127.0.0.1:8080"), password).and_then(Running::ask);
    let mut checks = cluster::checks(running).await;
    let hint = "To check keys, ports, limits, disk and seeds, pass the --config or the flags of `crema start`.";
    checks.push(Check::skipped("machine", hint));
    checks
}

async fn examine_node(args: &DoctorArgs, config: &Config, settings: &Settings, security: &Security) -> Vec<Check> {
    let node = &settings.node;
    let mut bound = machine::bind_all(config);
    let http_in_use = bound.iter().any(|port| port.key == "http_addr" && port.is_in_use());
    let demands_certificate = node.require_tls && node.client_authorities().is_some_and(|it| !it.is_optional);
    let cannot_ask = http_in_use
        && args.ask.is_none()
        && demands_certificate
        && clients::shown(&args.certificate).cert_file.is_none();
    let running = match &args.ask {
        Some(addr) => Some(endpoint(args, addr, config.requirepass_file.clone())),
        None => (http_in_use && !cannot_ask).then(|| own_endpoint(args, config, node)),
    };
    let running = running.map(|endpoint| endpoint.and_then(Running::ask));
    let own = running.as_ref().and_then(|running| running.as_ref().ok()?.member(config));

    let valid = format!("The settings of node {} of cluster {} are valid.", config.node_id, config.cluster);
    let mut checks = vec![Check::ok("settings", valid)];
    let (exposed, others): (Vec<_>, Vec<_>) =
        settings.warnings.iter().cloned().partition(|warning| warning.starts_with("insecure:"));
    checks.extend(others.iter().map(|what| Check::warning("settings", what, "Correct the setting.")));
    checks.extend(machine::keys(config, &exposed));
    checks.extend(clients::checks(&args.certificate, node));
    if own.is_none() {
        // A running node reports these itself.
        checks.extend(machine::forgets(config));
        checks.extend(certificates(node));
    }
    if cannot_ask {
        bound.retain(|port| !port.is_in_use());
        checks.push(Check::skipped("ports", "Some ports are in use, probably by this node."));
    }
    checks.extend(machine::ports(&bound, own).into_iter().filter(|check| !cannot_ask || check.result != Verdict::Ok));
    checks.extend(seeds::advertised(config.advertise_host.as_deref()).await);
    checks.push(machine::open_files(machine::open_file_limit(), config.max_clients as u64));
    checks.push(machine::memory(
        config.max_memory.map(|size| size.0).filter(|bytes| *bytes > 0),
        crate::system::memory_bytes(),
    ));
    checks.extend(machine::disk(config).await);
    checks.extend(seeds::checks(node, security).await);
    match running {
        Some(running) => checks.extend(cluster::checks(running).await),
        None if cannot_ask => {
            let hint = "The node demands a client certificate. To ask it, add --cert-file and --cert-key-file.";
            checks.push(Check::skipped("cluster", hint));
        }
        None => {
            let hint = "This node does not run. To check majority and clocks, name another node with --ask.";
            checks.push(Check::skipped("cluster", hint));
        }
    }
    checks
}

fn certificates(node: &NodeConfig) -> impl Iterator<Item = Check> {
    let expiry = CertificateExpiry::default();
    node.secret.iter().for_each(|secret| expiry.set_for_nodes(secret));
    node.tls_certificate.iter().for_each(|own| expiry.set_for_clients(own));
    let problems = expiry.findings(node.node_id, crate::clock::now().wall).into_iter().map(|found| found.problem(0));
    problems.map(|problem| Check::warning("keys", problem.what, &problem.action).failed_if(problem.critical))
}

fn endpoint(args: &DoctorArgs, addr: &str, requirepass_file: Option<PathBuf>) -> Result<AdminEndpoint, CliError> {
    HttpArgs {
        user: std::env::var("CREMA_USER").ok().filter(|user| !user.is_empty()),
        http_addr: addr.to_owned(),
        ca_file: args.ca_file.clone(),
        certificate: clients::shown(&args.certificate),
        requirepass_file,
        config: args.node.config.clone(),
    }
    .endpoint()
}

fn own_endpoint(args: &DoctorArgs, config: &Config, node: &NodeConfig) -> Result<AdminEndpoint, CliError> {
    let mut addr = config.http_addr;
    if addr.ip().is_unspecified() {
        addr.set_ip(if addr.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    let tls = match (&node.secret, &node.tls_certificate) {
        _ if !node.require_tls => None,
        (Some(ClusterSecret::Keys(keys)), None) => {
            let pem = authorities_pem(&node.cluster, keys).map_err(|e| CliError::Usage(e.to_string()))?;
            Some(clients::shown(&args.certificate).trusting(pem.as_bytes(), "cluster_key_file")?)
        }
        _ => return endpoint(args, &format!("https://{addr}"), config.requirepass_file.clone()),
    };
    Ok(AdminEndpoint { password: node.requirepass.clone(), tls, ..AdminEndpoint::open(addr.to_string()) })
}
