//! Reads the whole source before anything moves, and finds what the cluster cannot take.

use super::commands::{DERIVED_NAMES_ARE_LOST, NAMES_ARE_LOST, Target};
use super::files::{Item, Part, ReadFilter};
use super::indexes::Found;
use super::{Done, counted, failed, progress};
use crate::cli::ask::fetch;
use crate::database_settings::DatabaseMaxMemory;
use crate::http::bodies::{ShardBody, StatusBody, UpgradeBody, VoterBody};
use crate::http::client::AdminEndpoint;
use crate::import::client::Value;
use crate::import::cluster::Cluster;
use crate::import::databases::DatabaseMap;
use crate::import::indexes::Index;
use crate::import::input::shown;
use crate::import::keys::memory_of;
use crate::import::libraries::{self, Libraries};
use crate::import::marker;
use crate::import::memory::{self, Memory};
use crate::import::rdb::Record;
use crate::import::unfit::Unfit;
use crate::observe::overview::{DatabaseRow, Overview};
use crate::setting_names::DATABASE_MAX_MEMORY;
use crate::units;
use crema_core::limits::DATABASES;
use crema_core::version::{CLUSTER_VERSION, DATABASE_VERSION, LARGE_VERSION};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};

/// The report names so many reasons and modules. A damaged file could have any number.
const MAX_REASONS: usize = 32;
/// Under these names, Redis and Valkey store the definitions of indexes.
const SEARCH_MODULES: [&str; 2] = ["ft_index0", "Vk-Search"];
/// Under this one, Redis stores those for spelling, even if there are none.
const DICTIONARIES: &str = "scdtype00";
const INDEXES_ARE_LEFT_OUT: &str =
    "Its indexes are left out. Create them again with FT.CREATE, or import from the running server.";
const HAS_NO_CHECKSUM: &str = "has no checksum, so the import cannot find all damage. That is normal with \
    `rdbchecksum no`, and before Redis 2.6. Otherwise zeros have overwritten its end: copy it again.";

/// What the cluster can take, as one of its nodes sees it.
pub(super) struct Capacity {
    version: u32,
    /// The first slot of each shard, ascending.
    pub(super) first_slots: Vec<u16>,
    voters: u64,
    replicas: u64,
    /// Bytes of data that a node can hold, and that it holds.
    most_bytes: u64,
    used_bytes: u64,
    pub(super) request_bytes: usize,
    /// Most bytes of a value for RESTORE, also when the node has filled up.
    pub(super) whole_bytes: usize,
    /// Of the other databases, if they may evict nothing.
    kept_bytes: u64,
    /// The limits of single databases.
    limits: DatabaseMaxMemory,
    databases: DatabaseMap,
    /// In these databases.
    pub(super) keys: u64,
    /// Their texts.
    pub(super) libraries: Vec<Vec<u8>>,
}

impl Capacity {
    pub(super) fn ask(endpoint: &AdminEndpoint, cluster: &mut Cluster) -> Done<Capacity> {
        fn get<T: DeserializeOwned>(endpoint: &AdminEndpoint, path: &str) -> Done<T> {
            crate::cli::voters::read(endpoint.current(), (200, fetch(endpoint, path)?)).map(|(body, _)| body)
        }
        let version = get::<UpgradeBody>(endpoint, "/v1/upgrade")?.cluster_version;
        needs_version(version, if cluster.databases.is_all() { LARGE_VERSION } else { DATABASE_VERSION })?;
        let keys = cluster.count_keys()?;
        let libraries = libraries::of_cluster(cluster)?;
        let shards = get::<Vec<ShardBody>>(endpoint, "/v1/shards")?;
        let mut first_slots = Vec::from_iter(shards.iter().filter_map(|shard| shard.first_slot));
        first_slots.sort_unstable();
        let voters = get::<Vec<VoterBody>>(endpoint, "/v1/voters")?.len() as u64;
        let replicas = u64::from(get::<StatusBody>(endpoint, "/v1/status")?.replicas).min(voters);
        let Memory { most_bytes, used_bytes, request_bytes, whole_bytes } = Memory::ask(cluster)?;
        // A user without the rights for the page learns of them when the import reaches the limit.
        let rows = get::<Overview>(endpoint, "/v1/overview").map_or(Vec::new(), |overview| overview.databases);
        let is_kept = |row: &&DatabaseRow| !row.may_evict() && cluster.databases.targets().all(|db| db != row.db);
        Ok(Capacity {
            kept_bytes: rows.iter().filter(is_kept).map(|row| row.bytes).sum::<u64>() * replicas / voters.max(1),
            version,
            first_slots,
            voters: voters.max(1),
            replicas,
            most_bytes,
            used_bytes,
            request_bytes,
            whole_bytes,
            limits: limits_of(cluster),
            databases: cluster.databases.clone(),
            keys,
            libraries,
        })
    }

    pub(super) fn needs_version(&self, least: u32) -> Done {
        needs_version(self.version, least)
    }

    pub(super) fn target(&self) -> Target {
        let version = if self.version == 0 { CLUSTER_VERSION } else { self.version };
        Target { request_bytes: self.request_bytes, version }
    }

    pub(super) fn wanted(&self) -> ReadFilter<'_> {
        ReadFilter { key_bytes: memory::key_bytes(self.most_bytes), databases: &self.databases }
    }
}

/// A user without the right to CONFIG GET learns of a limit when the import reaches it.
fn limits_of(cluster: &mut Cluster) -> DatabaseMaxMemory {
    let value = |reply: Value| reply.array()?.pop().map_or(Ok(Vec::new()), Value::text);
    let text =
        cluster.call_in_first_database(&[b"CONFIG", b"GET", DATABASE_MAX_MEMORY.as_bytes()], value).unwrap_or_default();
    String::from_utf8_lossy(&text).parse().unwrap_or_default()
}

/// A node that has not joined its cluster reports 0.
fn needs_version(version: u32, least: u32) -> Done {
    if !(1..least).contains(&version) {
        return Ok(());
    }
    let needs = format!("this import needs cluster version {least}, and the cluster has {version}");
    Err(failed(format!("{needs}: upgrade its nodes, and run `crema upgrade finalize`")))
}

/// What a source contains.
#[derive(Debug, Default)]
pub(super) struct Survey {
    keys: u64,
    expired: u64,
    pub(super) libraries: Libraries,
    users: u64,
    indexes: u64,
    aliases: u64,
    /// The cluster version that they need.
    pub(super) search_version: u32,
    /// What the search module has stored. `None` without a file of it.
    pub(super) search_strings: Option<BTreeSet<Vec<u8>>>,
    /// The file has indexes that no server has shown.
    has_unread_indexes: bool,
    /// Warnings about what the server does not show.
    unshown: BTreeSet<String>,
    settings: Vec<String>,
    pub(super) commands: u64,
    /// The highest fencing token. Only a backup of Crema has one.
    pub(super) token: Option<u64>,
    /// The memory of one replica, by database.
    bytes: [u64; DATABASES as usize],
    /// The number of keys in each database of the source that the import leaves out.
    left_out: BTreeMap<u64, u64>,
    /// The databases in which the source has the marker of an import.
    unfinished: BTreeSet<u8>,
    /// By reason: how often, and the first key.
    unfit: BTreeMap<Unfit, (u64, Vec<u8>)>,
    /// Commands would give wrong results without something that does not fit.
    pub(super) has_gaps: bool,
    modules: BTreeSet<String>,
    pub(super) has_documents: bool,
    pub(super) is_of_valkey: bool,
    has_json_commands: bool,
    loses_names: bool,
    has_derived_names: bool,
    /// The names of such files.
    without_checksum: Vec<String>,
}

impl Survey {
    /// Fails if a file is damaged.
    pub(super) fn of(parts: &[Part], capacity: &Capacity) -> Done<Survey> {
        let (mut survey, bar) = (Survey::default(), progress("checking", parts));
        for part in parts {
            part.read(&bar, capacity.wanted(), |item| {
                survey.take(item, part, capacity);
                Ok(())
            })?;
        }
        Ok(survey)
    }

    fn take(&mut self, item: Item, part: &Part, capacity: &Capacity) {
        match item {
            Item::Record(Record::LeftOut(db))
                if self.left_out.len() < MAX_REASONS || self.left_out.contains_key(&db) =>
            {
                *self.left_out.entry(db).or_default() += 1;
            }
            Item::Record(Record::Key(key)) if marker::is_database_marker(&key) => _ = self.unfinished.insert(key.db),
            Item::Record(Record::Key(key)) => match memory_of(&key) {
                Err(why) => self.add_unfit(why, key.name),
                Ok(0) => self.expired += 1,
                Ok(bytes) => {
                    self.keys += 1;
                    self.has_documents |= crema_core::operation::rdb::types::is_document(&key.body);
                    self.bytes[usize::from(key.db)] += bytes;
                }
            },
            Item::Record(Record::Unfit(why, name)) => self.add_unfit(why, name),
            Item::Record(Record::Library(source)) => self.libraries.add(&source),
            Item::Record(Record::OfModule(name, strings)) if SEARCH_MODULES.contains(&name.as_str()) => {
                self.has_unread_indexes |= !strings.is_empty();
                // Each node of a cluster has all definitions.
                self.search_strings.take_if(|known| known.is_empty());
                self.search_strings.get_or_insert(strings);
            }
            Item::Record(Record::OfModule(name, strings)) if name == DICTIONARIES => {
                strings
                    .into_iter()
                    .take(1)
                    .for_each(|word| self.add_unfit(Unfit::Search("dictionaries for spelling"), word));
            }
            Item::Record(Record::OfModule(name, _)) if self.modules.len() < MAX_REASONS => {
                _ = self.modules.insert(name)
            }
            Item::Record(Record::Index(index)) => self.add_index(&index),
            Item::Record(Record::Token(token)) => self.token = self.token.max(Some(token)),
            Item::Record(Record::User(_)) => self.users += 1,
            Item::Record(Record::Setting(setting)) => {
                self.settings.extend((self.settings.len() < MAX_REASONS).then(|| shown(&setting)));
            }
            Item::Record(Record::OfModule(..) | Record::Script(_) | Record::RemovedUser(_) | Record::LeftOut(_)) => {}
            Item::NoChecksum => self.without_checksum.extend((!part.is_scan).then(|| part.name.clone())),
            Item::OfValkey => self.is_of_valkey = true,
            Item::DerivedNames => self.has_derived_names = true,
            Item::Commands(commands) => {
                for command in commands {
                    self.commands += 1;
                    self.has_json_commands |= command.is_for_json();
                    if command.is_left_out(capacity.target()) {
                        self.loses_names = true;
                    } else if let Some(why) = command.unfit(capacity.target()) {
                        self.add_unfit(why, command.words.into_iter().nth(1).unwrap_or_default());
                    }
                }
            }
        }
    }

    /// Those of a server. Returns the ones that fit.
    pub(super) fn take_indexes(&mut self, found: Result<Found, String>) -> Vec<Index> {
        match found {
            Ok(Found { indexes, unfit, unshown }) => {
                (self.indexes, self.aliases, self.has_unread_indexes, self.unshown) = (0, 0, false, unshown);
                indexes.iter().for_each(|index| self.add_index(index));
                unfit.into_iter().for_each(|(why, name)| self.add_unfit(why, name));
                return indexes;
            }
            Err(why) if std::mem::take(&mut self.has_unread_indexes) => {
                self.add_unfit(Unfit::Index(why), b"FT._LIST".into())
            }
            Err(why) => {
                _ = self.unshown.insert(format!("the indexes of the source are left out, if it has any ({why})"))
            }
        }
        Vec::new()
    }

    fn add_index(&mut self, index: &Index) {
        *if index.target().is_some() { &mut self.aliases } else { &mut self.indexes } += 1;
        self.search_version = self.search_version.max(index.version().unwrap_or(0));
    }

    fn add_unfit(&mut self, why: Unfit, key: Vec<u8>) {
        self.has_gaps |= !why.leaves_no_gap();
        if self.unfit.len() < MAX_REASONS || self.unfit.contains_key(&why) {
            self.unfit.entry(why).or_insert((0, key)).0 += 1;
        }
    }

    pub(super) fn has_unfit(&self) -> bool {
        !self.unfit.is_empty()
    }

    /// A database above 0 is in one shard.
    fn bytes_on_node(&self, capacity: &Capacity) -> u64 {
        let spread = self.bytes.iter().sum::<u64>() * capacity.replicas / capacity.voters;
        self.bytes[1..].iter().copied().fold(spread, u64::max)
    }

    /// The advice, if the keys cannot fit.
    pub(super) fn lacks_memory(&self, capacity: &Capacity) -> Option<String> {
        for (db, (needed, limit)) in self.bytes.into_iter().zip(capacity.limits.0.0).enumerate() {
            if let Some(limit) = limit.filter(|limit| (1..needed).contains(limit)) {
                let [needed, limit] = [needed, limit].map(units::bytes);
                return Some(format!(
                    "database {db} needs {needed}, and may have {limit}: raise {DATABASE_MAX_MEMORY}"
                ));
            }
        }
        let (needed, most) = (self.bytes_on_node(capacity), capacity.most_bytes.saturating_sub(capacity.kept_bytes));
        let [needed_text, most_text, limit] = [needed, most, (needed + capacity.kept_bytes) / 3 * 4].map(units::bytes);
        (needed > most).then(|| {
            format!(
                "a node needs {needed_text} for these keys, and has {most_text} for data: give each node more than \
                 {limit} (max_memory), or add nodes"
            )
        })
    }

    pub(super) fn report(&self, capacity: &Capacity, takes_users: bool) -> String {
        let needed = self.bytes_on_node(capacity);
        let mut found = vec![counted(self.keys, "key", "keys")];
        found.extend((self.expired > 0).then(|| counted(self.expired, "expired key", "expired keys")));
        let libraries = self.libraries.len() as u64;
        found.extend((libraries > 0).then(|| counted(libraries, "library", "libraries")));
        found.extend((self.indexes > 0).then(|| counted(self.indexes, "index", "indexes")));
        found.extend((self.aliases > 0).then(|| counted(self.aliases, "alias", "aliases")));
        found.extend((self.commands > 0).then(|| counted(self.commands, "command", "commands")));
        let [needed_text, most, used] = [needed, capacity.most_bytes, capacity.used_bytes].map(units::bytes);
        let mut lines = vec![
            format!("The source has {}.", found.join(", ")),
            format!("Its keys need about {needed_text} on a node, which has {most} for data and uses {used}."),
        ];
        let left_out = |(db, keys): (&u64, &u64)| format!("{} of database {db}", counted(*keys, "key", "keys"));
        if !self.left_out.is_empty() {
            lines.push(format!("--db leaves out {}.", Vec::from_iter(self.left_out.iter().map(left_out)).join(", ")));
        }
        let unfinished = |db| format!("warning: {}", marker::warning(db));
        lines.extend(self.unfinished.iter().copied().map(unfinished));
        if self.commands > 0 {
            lines.push("The commands can add to that.".to_owned());
        }
        if needed <= capacity.most_bytes && needed + capacity.used_bytes > capacity.most_bytes {
            lines.push(
                "They fit only if they replace keys. Otherwise the cluster evicts keys, or refuses some.".to_owned(),
            );
        }
        if self.users > 0 && !takes_users {
            lines.push(format!(
                "It has {}, which only an import or restore with --users brings.",
                counted(self.users, "user", "users")
            ));
        }
        if !self.settings.is_empty() {
            lines.push(format!("It has settings, which an import leaves to CONFIG SET: {}.", self.settings.join(", ")));
        }
        if !self.modules.is_empty() {
            let names = Vec::from_iter(self.modules.iter().map(String::as_str)).join(", ");
            lines.push(format!("Modules have stored data beside the keys. It is left out: {names}."));
        }
        lines.extend(self.has_unread_indexes.then(|| INDEXES_ARE_LEFT_OUT.to_owned()));
        lines.extend(self.unshown.iter().map(|what| format!("warning: {what}.")));
        lines.extend(self.without_checksum.iter().map(|name| format!("warning: {name} {HAS_NO_CHECKSUM}")));
        if self.has_json_commands {
            lines.push(format!(
                "Its JSON commands follow the rules of {}.",
                if self.is_of_valkey { "valkey-json" } else { "Redis. For a file of Valkey, add --valkey" }
            ));
        }
        lines.extend(self.loses_names.then(|| NAMES_ARE_LOST.to_owned()));
        lines.extend(self.has_derived_names.then(|| DERIVED_NAMES_ARE_LOST.to_owned()));
        let unfit = self.unfit.iter();
        lines.extend(unfit.map(|(why, (count, key))| format!("Does not fit: {why} ({count}, first {}).", shown(key))));
        lines.join("\n")
    }
}
