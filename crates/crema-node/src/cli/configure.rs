//! `crema config`: checks settings, and converts those of Redis.

use crate::cli::CliError;
use crate::cli::config::{MAX_CONFIG_FILE_BYTES, StartArgs, redis};
use crate::cli::doctor::read_settings;
use crate::cli::text::say;
use crate::net::text_file::read_capped;
use std::path::PathBuf;

/// The commands of `crema config`.
#[derive(Debug, clap::Subcommand)]
pub enum ConfigCommand {
    /// Check the flags, variables and files of `crema start`, and print the settings that result. Starts nothing.
    Check(Box<StartArgs>),
    /// Print Crema's file for a redis.conf. Comments explain each line that it leaves out.
    FromRedis {
        /// The file of Redis or Valkey.
        file: PathBuf,
    },
}

pub(super) fn run(command: &ConfigCommand) -> Result<(), CliError> {
    let text = match command {
        ConfigCommand::Check(args) => check(args),
        ConfigCommand::FromRedis { file } => read_capped("redis.conf", file, MAX_CONFIG_FILE_BYTES)
            .and_then(|text| redis::convert(&text).map_err(|why| format!("{}: {why}", file.display()))),
    };
    say(text.map_err(CliError::Usage)?.trim_end());
    Ok(())
}

fn check(args: &StartArgs) -> Result<String, String> {
    let (config, settings, _) = read_settings(args).map_err(|error| error.to_string())?;
    settings.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let changed = config.changed_values().into_iter().map(|(name, value)| format!("{name} = {value}\n"));
    Ok(format!("# The settings are valid. These differ from the defaults:\n{}", String::from_iter(changed)))
}
