//! `crema ca`: prints what clients need to trust the certificates of nodes.

use crate::cli::CliError;
use crate::cli::text::say;
use crate::net::credentials::read_keys;
use clap::Args;
use crema_gossip::secure::clients::authorities_pem;
use std::path::{Path, PathBuf};

/// Flags of `crema ca`.
#[derive(Clone, Debug, Args)]
pub struct CaArgs {
    /// File with the cluster keys. The output has an authority for each key, so that clients stay connected while you
    /// change the key.
    #[arg(long, value_name = "FILE", env = "CREMA_CLUSTER_KEY_FILE")]
    pub cluster_key_file: PathBuf,
    /// Name of the cluster.
    #[arg(long, value_name = "NAME", env = "CREMA_CLUSTER", default_value = "crema")]
    pub cluster: String,
    /// The configuration file of a node. Its settings are the defaults of the other flags.
    #[arg(id = "node_config", long = "config", value_name = "FILE", env = "CREMA_CONFIG")]
    pub config: Option<PathBuf>,
}

pub(super) fn ca(args: &CaArgs) -> Result<(), CliError> {
    say(authorities(&args.cluster, &args.cluster_key_file)?.trim_end());
    Ok(())
}

/// In PEM.
pub(super) fn authorities(cluster: &str, key_file: &Path) -> Result<String, CliError> {
    authorities_pem(cluster, &read_keys(key_file).map_err(CliError::Usage)?).map_err(|e| CliError::Usage(e.to_string()))
}
