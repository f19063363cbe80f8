//! The users and settings that commands have changed. They are a part of the cluster's table, and override the
//! configuration of each node. See `docs/design/users.md`.

use super::standby::{Stage, Standby};
use crate::limits::{bounded_map, bounded_vec};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Most users and settings.
pub const MAX_SHARED_ENTRIES: usize = 8192;
/// Most bytes of their names and values.
pub const MAX_SHARED_BYTES: usize = 1024 * 1024;
/// A lower limit of memory concerns only keys and values. Logs and clients need this much.
pub const LEAST_NODE_MEMORY: u64 = 16 << 20;
/// Redis stops no script, so its users set low values only to get `BUSY` sooner.
const LEAST_SCRIPT_LIMIT: Duration = Duration::from_secs(1);

/// See the module documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shared {
    /// Counts the changes.
    pub revision: u64,
    /// A user has its rules, which only the shell reads. A setting has its value as text.
    #[serde(deserialize_with = "bounded_map::<_, _, _, MAX_SHARED_ENTRIES>")]
    pub entries: BTreeMap<Name, Bytes>,
}

/// Of an entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Name {
    /// The user with this name.
    User(Bytes),
    /// A setting.
    Setting(Setting),
    /// How far the restore of a new cluster has come. Only the shell knows its form, except for [`Shared::RESTORING`]. It needs cluster version 16.
    Restore,
    /// A node without `max_memory` takes it from its container. Only a bootstrap sets this, from cluster version 17 on.
    FitsContainers,
    /// A [`Standby`]. It needs cluster version 18.
    Standby,
}

/// The settings that hold for the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Setting {
    /// Bytes of each node; 0 for no limit.
    MaxMemory,
    /// A name of [`crema_core::EvictionPolicy::NAMES`].
    Eviction,
    /// Milliseconds that a script may run.
    ScriptLimit,
    /// Seconds after which idle clients are disconnected; 0 for never.
    IdleTimeout,
    /// Seconds after which idle connections are probed; 0 for never.
    Keepalive,
    /// The letters of [`super::EventClasses`]. It needs cluster version 16.
    Notifications,
    /// See [`crate::HostConfig::min_replicas_to_write`]. It needs cluster version 17.
    MinReplicas,
    /// See [`crate::DatabaseSettings::eviction`]. It needs cluster version 18, like the next one.
    DatabaseEviction,
    /// See [`crate::DatabaseSettings::max_memory`].
    DatabaseMaxMemory,
}

/// Sets or removes an entry.
pub type Edit = (Name, Option<Bytes>);

/// Edits that take effect together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edits(#[serde(deserialize_with = "bounded_vec::<_, _, MAX_SHARED_ENTRIES>")] pub Vec<Edit>);

impl Shared {
    /// The first words of [`Name::Restore`] while a node checks a backup, and while it loads its keys.
    pub const RESTORING: [&str; 2] = ["checks", "loads"];

    pub(crate) fn is_restoring(&self) -> bool {
        let has_step = |entry: &Bytes| Shared::RESTORING.iter().any(|step| entry.starts_with(step.as_bytes()));
        self.entries.get(&Name::Restore).is_some_and(has_step)
    }

    /// Also after its promotion.
    pub fn last_standby(&self) -> Option<Standby> {
        Standby::parse(self.entries.get(&Name::Standby)?)
    }

    /// `None` for a cluster that takes the writes of clients.
    pub fn standby(&self) -> Option<Standby> {
        self.last_standby().filter(|standby| standby.stage != Stage::Promoted)
    }

    /// Whether it is a standby in [`Stage::Loads`].
    pub fn loads_copy(&self) -> bool {
        self.last_standby().is_some_and(|standby| standby.stage == Stage::Loads)
    }

    /// With the next revision. `None` if it would be too large.
    pub fn edited(&self, edits: &Edits) -> Option<Shared> {
        let mut next = Shared { revision: self.revision.checked_add(1)?, entries: self.entries.clone() };
        for (name, value) in edits.0.iter().cloned() {
            match value {
                Some(value) => next.entries.insert(name, value),
                None => next.entries.remove(&name),
            };
        }
        next.fits().then_some(next)
    }

    pub(crate) fn fits(&self) -> bool {
        let size =
            |(name, value): (&Name, &Bytes)| value.len() + if let Name::User(name) = name { name.len() } else { 0 };
        self.entries.len() <= MAX_SHARED_ENTRIES && self.entries.iter().map(size).sum::<usize>() <= MAX_SHARED_BYTES
    }

    /// Whether the entry has this value, or is absent as well.
    pub fn has(&self, (name, value): &Edit) -> bool {
        self.entries.get(name) == value.as_ref()
    }

    /// The value of a setting, if a command has set it.
    pub fn text(&self, setting: Setting) -> Option<&str> {
        std::str::from_utf8(self.entries.get(&Name::Setting(setting))?).ok()
    }

    /// As [`Shared::text`].
    pub fn number(&self, setting: Setting) -> Option<u64> {
        self.text(setting)?.parse().ok()
    }

    /// The limit for logs, clients and the process; 0 for none.
    pub fn node_memory(&self, configured: u64) -> u64 {
        self.number(Setting::MaxMemory)
            .map_or(configured, |bytes| if bytes == 0 { 0 } else { bytes.max(LEAST_NODE_MEMORY) })
    }

    /// See [`Name::FitsContainers`].
    pub fn fits_containers(&self) -> bool {
        self.entries.contains_key(&Name::FitsContainers)
    }

    /// Those of a new cluster.
    pub(crate) fn initial(fits_containers: bool) -> Shared {
        let entries = BTreeMap::from_iter(fits_containers.then(|| (Name::FitsContainers, Bytes::new())));
        Shared { revision: entries.len() as u64, entries }
    }

    /// The keyspace notifications, if a command has chosen them.
    pub fn event_classes(&self) -> Option<super::EventClasses> {
        super::EventClasses::parse(self.text(Setting::Notifications)?.as_bytes())
    }

    /// See [`crate::Timing::script_run_limit`].
    pub fn script_limit(&self) -> Option<Duration> {
        self.number(Setting::ScriptLimit).map(|ms| Duration::from_millis(ms).max(LEAST_SCRIPT_LIMIT))
    }
}

/// What a command wants to change. It travels in [`crate::NodeRequest::Change`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The new values.
    pub edits: Edits,
    /// The entries from which they were computed. The change fails if another one has changed these.
    pub read: Edits,
    /// The reply after success, in place of OK.
    pub count: Option<i64>,
}

impl Change {
    /// The encoded [`crate::NodeRequest`].
    pub fn request(&self) -> Bytes {
        let mut bytes = Vec::new();
        crema_core::wire::put(&mut bytes, self);
        super::nodes::NodeRequest::Change(&bytes).encode()
    }
}
