//! Reloads the configuration on `SIGHUP`.
//!
//! ```text
//!   SIGHUP --> flags, environment, files --error--> log the reason, continue with the old settings
//!                                        '--> settings with `reload`, users --> Node, Logs
//!                                        '--> other changed settings: log that they need a restart
//! ```

use crate::cli::config::{Config, ROWS, Settings, StartArgs};
use crate::cli::logs::{Logs, or_default};
use crate::http::log_level::LogLevel;
use crate::net::descriptors::{self, OpenFileBudget};
use crate::node::Node;
use crate::node::config::{ConfigError, NodeConfig};
use serde_json::Value;
use std::collections::BTreeMap;
use std::convert::Infallible;
use tokio::signal::unix::Signal;

#[derive(Debug)]
pub(crate) struct Reloader {
    args: StartArgs,
    values: BTreeMap<String, Value>,
    node: NodeConfig,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Changes {
    applied: Vec<String>,
    need_restart: Vec<String>,
}

impl Reloader {
    pub(crate) fn new(args: &StartArgs, config: &Config, node: &NodeConfig) -> Reloader {
        Reloader { args: args.clone(), values: config.values(), node: node.clone() }
    }

    /// After an error, the old settings stay.
    pub(crate) async fn run(&mut self, hangups: &mut Signal, node: &Node, logs: &Logs) -> Infallible {
        while hangups.recv().await.is_some() {
            let args = self.args.clone();
            // A file system that hangs must not block the node.
            let read = tokio::task::spawn_blocking(move || read(&args)).await;
            let taken = match read {
                Ok(Ok((config, settings))) => self.take(&config, settings, node, logs),
                Ok(Err(error)) => Err(error.to_string()),
                Err(error) => Err(error.to_string()),
            };
            if let Err(why) = taken {
                tracing::error!("SIGHUP: the configuration was not reloaded, the old settings stay: {why}");
            }
        }
        std::future::pending().await
    }

    fn take(&mut self, config: &Config, new: Settings, node: &Node, logs: &Logs) -> Result<(), String> {
        // `crema log-level` may have changed it.
        self.values.insert("log".to_owned(), logs.level.get().into());
        let config = Config { log: or_default(&config.log).to_owned(), ..config.clone() };
        let mut changes = self.compare(&config);
        let NodeConfig { max_clients, requirepass, acl, .. } = new.node;
        let logins = [(self.node.requirepass != requirepass, "the password"), (self.node.acl != acl, "the users")];
        if logins.iter().any(|(has_changed, _)| *has_changed) {
            node.set_users(requirepass.as_ref(), &acl).iter().for_each(|line| tracing::warn!("{line}"));
            (self.node.requirepass, self.node.acl) = (requirepass, acl);
            changes
                .applied
                .extend(logins.iter().filter(|(has_changed, _)| *has_changed).map(|(_, what)| what.to_string()));
        }
        // An operator may have raised the hard limit of this process.
        descriptors::claim_process(1);
        node.set_max_clients(OpenFileBudget::now().fit(max_clients));
        for warning in &new.warnings {
            tracing::warn!("{warning}");
        }
        logs.level.set(&config.log, &|_| changes.log(node))
    }

    /// Remembers only applied settings, so the others are reported again at the next reload.
    fn compare(&mut self, config: &Config) -> Changes {
        let mut changes = Changes::default();
        for (key, value) in config.values() {
            if self.values.get(&key) == Some(&value) {
                continue;
            }
            if ROWS.iter().any(|row| row.reload && row.name == key) {
                let old = self.values.insert(key.clone(), value.clone()).unwrap_or_default();
                changes.applied.push(format!("{key} ({old} to {value})"));
            } else {
                changes.need_restart.push(key);
            }
        }
        changes
    }
}

impl Changes {
    fn log(&self, node: &Node) {
        match self.applied.is_empty() {
            true => tracing::info!(
                "SIGHUP: the configuration was reloaded; no setting that can change at run time was different"
            ),
            false => node.operator_change(format!(
                "SIGHUP: node {} applied changes of {}",
                node.config().node_id,
                self.applied.join(", ")
            )),
        }
        if !self.need_restart.is_empty() {
            tracing::warn!("SIGHUP: restart this node to apply changes of {}", self.need_restart.join(", "));
        }
    }
}

fn read(args: &StartArgs) -> Result<(Config, Settings), ConfigError> {
    let config = args.load()?;
    let settings = config.resolve()?;
    Ok((config, settings))
}
