//! Gives the commands that ask a node their defaults from its settings: from `--config`, or from the variables of a node
//! with `CREMA_NODE_HOST`.

use crate::cli::config::Config;
use crate::config_error::ConfigError;
use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use std::ffi::OsString;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

/// Their `--config`. The commands with all settings have their own.
const FILE: &str = "node_config";

pub(super) fn apply(command: Command, words: &[OsString]) -> Result<Command, ConfigError> {
    let Ok(matches) = command.clone().ignore_errors(true).try_get_matches_from(words) else { return Ok(command) };
    let own = innermost(&matches);
    let file = own.try_get_one::<PathBuf>(FILE).ok().flatten();
    let is_flag =
        |id| own.try_contains_id(id).unwrap_or(false) && own.value_source(id) == Some(ValueSource::CommandLine);
    // A variable must not send the password of this node to another address.
    let names_address = is_flag("http_addr") || std::env::var_os("CREMA_HTTP_ADDR").is_some();
    if !is_flag(FILE) && (names_address || file.is_none() && std::env::var_os("CREMA_NODE_HOST").is_none()) {
        return Ok(command);
    }
    match Config::for_command(file.map(PathBuf::as_path)) {
        Ok(config) => Ok(with_defaults(command, &config)),
        Err(error) if is_flag(FILE) => Err(error),
        // The variable may be meant for the node alone, whose file this user cannot read.
        Err(_) => Ok(command),
    }
}

fn innermost(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().map_or(matches, |(_, inner)| innermost(inner))
}

fn with_defaults(command: Command, config: &Config) -> Command {
    let asks_node = command.get_arguments().any(|arg| arg.get_id() == FILE);
    let default = |name: &str| match name {
        "http_addr" => Some(OsString::from(address(config))),
        "cluster" => Some(config.cluster.clone().into()),
        "requirepass_file" => config.requirepass_file.clone().map(OsString::from),
        "cluster_key_file" => config.cluster_key_file.clone().map(OsString::from),
        _ => None,
    };
    let command = command.mut_args(|arg| match default(arg.get_id().as_str()).filter(|_| asks_node) {
        Some(value) => arg.required(false).default_value(value),
        None => arg,
    });
    command.mut_subcommands(|inner| with_defaults(inner, config))
}

fn address(config: &Config) -> String {
    let (scheme, port) = (if config.require_tls { "https://" } else { "" }, config.http_addr.port());
    let name = config.advertise_host.as_ref().filter(|host| config.require_tls && !host.contains(':'));
    match (config.http_addr, name) {
        (addr, Some(name)) if !addr.ip().is_loopback() => format!("{scheme}{name}:{port}"),
        (addr, _) if !addr.ip().is_unspecified() => format!("{scheme}{addr}"),
        (SocketAddr::V4(_), _) => format!("{scheme}{}:{port}", Ipv4Addr::LOCALHOST),
        (SocketAddr::V6(_), _) => format!("{scheme}[{}]:{port}", Ipv6Addr::LOCALHOST),
    }
}
