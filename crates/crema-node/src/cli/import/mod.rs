//! `crema import`: fills a cluster from files or from a running server. See `docs/design/import.md`.
//!
//! ```text
//!   files ------------------\                      /--keys------> RESTORE, in any order
//!                            >--parts--> check --><
//!   server --fetch or scan--/                      \--commands--> replay, in order and once
//! ```

mod backlog;
pub(super) mod backup;
mod check;
mod commands;
mod failover;
mod fetch;
mod files;
mod follow;
mod format_2;
mod gzip;
mod indexes;
mod link;
mod mapping;
mod moments;
mod pause;
mod payloads;
mod primaries;
mod replay;
pub(super) mod restore;
mod rollback;
mod sentinels;
mod server;
pub(super) mod standby;
#[cfg(test)]
mod tests;
mod tls;
mod tunnel;
mod users;

use crate::cli::text::say;
use crate::cli::{CliError, HttpArgs, config};
use crate::import::client::Value;
use crate::import::cluster::Cluster;
use crate::import::databases::DatabaseMap;
use crate::import::indexes::{Index, create_all};
use crate::import::keys::{self, Action, Rules, Tally, memory_of};
use crate::import::rdb::{Key, Record};
use crate::import::{Done, failed, input, libraries, marker, now_ms};
use crate::users::user::words;
use check::{Capacity, Survey};
use crema_core::operation::backup::MAX_RAISED_TOKEN;
use crema_core::version::PAUSE_VERSION;
use fetch::Answer;
use files::{Item, Part};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use primaries::Primaries;
use replay::{Batch, Replay};
use server::Server;
use std::io::IsTerminal;
use std::path::PathBuf;

pub(super) const HELP: &str = "\
It first reads the whole source. A damaged source, or one that does not fit, changes nothing.
You can repeat an interrupted import. docs/moving.md has the steps of a move from Redis.";

const NO_BACKUPS: &str =
    "Backups fail until you repeat the import, or keep what has arrived with `crema import --finish`";
const OF_SCAN: &str =
    "Each key is read at another moment, and later writes are missed. Stop the writers for an exact copy.";

/// Flags of `crema import`.
#[derive(Clone, Debug, clap::Args)]
pub struct ImportArgs {
    /// RDB files, also gzipped or as s3://BUCKET/NAME, or - for standard input. Or an append-only file, or a directory of Redis. Or
    /// redis://[USER:PASSWORD@]HOST[:PORT] of a server, a sentinel, or any node of a Redis Cluster; rediss:// uses TLS. Or the
    /// data directories of all nodes of a stopped cluster of the release d3409eb.
    #[arg(value_name = "SOURCE", required_unless_present = "finish")]
    pub sources: Vec<PathBuf>,
    /// Import only database FROM of the source, into database TO of the cluster. One number means both. Other databases
    /// do not change. Repeat the flag for several.
    #[arg(long = "db", value_name = "FROM:TO", value_delimiter = ',', value_parser = mapping::pair)]
    pub databases: Vec<(u64, u8)>,
    /// Only say what the source has, and what does not fit. Changes nothing.
    #[arg(long, conflicts_with = "verify")]
    pub check: bool,
    /// Afterwards, compare each key of the source with the cluster.
    #[arg(long)]
    pub verify: bool,
    /// Replace keys that exist in the cluster. Otherwise they stay, and the command fails if they differ.
    #[arg(long)]
    pub replace: bool,
    /// Delete all keys and functions of the cluster first, when the source has passed the check. With --db, only
    /// the keys of its databases.
    #[arg(long)]
    pub flush: bool,
    /// Leave out what does not fit, such as Bloom filters.
    #[arg(long)]
    pub partial: bool,
    /// Also import the users of a server or of a backup of Crema, at the end. They replace those with the same names.
    #[arg(long)]
    pub users: bool,
    /// Follow the server as a replica, until you press Ctrl-C to switch the clients. The cluster must be empty, or
    /// the databases of --db.
    #[arg(long, conflicts_with = "scan")]
    pub follow: bool,
    /// Read the server with SCAN and DUMP, so that it does not fork. The keys are then not of one moment.
    #[arg(long)]
    pub scan: bool,
    /// Repeat JSON commands by the rules of valkey-json. Only an append-only file without an RDB part needs this.
    #[arg(long)]
    pub valkey: bool,
    /// Keep what an interrupted import has brought. Its keys expire, and backups work again.
    #[arg(long, conflicts_with_all = ["sources", "check", "verify", "replace", "flush", "partial", "users", "follow", "scan"])]
    pub finish: bool,
    /// File with the password of the server. Its address then has only the user, if any: redis://USER@HOST.
    #[arg(long, value_name = "FILE", value_parser = config::path_parser())]
    pub source_password_file: Option<PathBuf>,
    /// The name of the master, if the address is that of a sentinel with several.
    #[arg(long, value_name = "NAME")]
    pub source_master: Option<String>,
    /// File with the password of the sentinels, if they have another one than the server.
    #[arg(long, value_name = "FILE", value_parser = config::path_parser())]
    pub source_sentinel_password_file: Option<PathBuf>,
    /// For rediss://.
    #[command(flatten)]
    pub tls: tls::TlsArgs,
    /// The cluster.
    #[command(flatten)]
    pub at: HttpArgs,
}

struct Import<'a> {
    args: &'a ImportArgs,
    cluster: Cluster,
    capacity: Capacity,
    /// The cluster has the marker of this import, and its keys do not expire.
    is_replaying: bool,
    /// The cluster has the marker of this import, which has only keys.
    is_loading: bool,
    /// Whether it may set a marker.
    marks: bool,
    /// Those that it has found so far.
    users: Vec<Vec<u8>>,
    /// Those of a server that fit.
    indexes: Vec<Index>,
}

pub(super) fn import(args: &ImportArgs) -> Done {
    let (mut parts, mut server) = (Vec::new(), None);
    let is_format_2 = args.sources.iter().any(|source| format_2::is_directory(source)) && !args.follow && !args.scan;
    for source in args.sources.iter().filter(|_| !is_format_2) {
        match server::is_address(source) {
            true if args.sources.len() > 1 => {
                return Err(CliError::Usage("a server must be the only source".to_owned()));
            }
            true => server = Some(Server::parse(&source.to_string_lossy(), args)?),
            false if args.follow || args.scan => {
                return Err(CliError::Usage("--follow and --scan need a server: redis://HOST:PORT".to_owned()));
            }
            false => parts.extend(files::open(source)?),
        }
    }
    let mut import = Import::new(args, |cluster| cluster)?;
    if args.finish {
        return finish_interrupted(&mut import.cluster);
    }
    import.needs_no_other()?;
    let primaries = server.map(|server| Primaries::find(&server, args)).transpose()?;
    import.users =
        primaries.as_ref().map_or(Ok(Vec::new()), |found| users::of_server(&found.servers[0], args.users))?;
    let result = match primaries {
        None if is_format_2 => format_2::convert(&args.sources, args.partial).and_then(|part| import.run(&[part])),
        None => import.run(&parts),
        Some(primaries) if args.follow => import.needs_empty_cluster().and_then(|()| match args.check {
            true => fetch_all(&primaries, false).and_then(|parts| import.run(&parts)),
            false => follow::follow(&mut import, &primaries),
        }),
        Some(primaries) => fetch_all(&primaries, args.scan).and_then(|parts| import.run(&parts)),
    };
    result.map_err(|error| import.explain(error))
}

fn unfinished(args: &ImportArgs) -> String {
    format!(
        "The import is unfinished: repeat it with --flush, or keep what has arrived with `{}`",
        finish_command(args)
    )
}

fn finish_command(args: &ImportArgs) -> String {
    let databases = args.databases.iter().map(|(_, target)| format!(" --db {target}"));
    format!("crema import --finish{}", String::from_iter(databases))
}

fn finish_interrupted(cluster: &mut Cluster) -> Done {
    say(match replay::finish(cluster)? {
        true => "Keys expire again. The cluster has what had arrived before the interruption.",
        false => match cluster.databases.is_all().then(|| marker::find_in_databases(cluster)).flatten() {
            Some(db) => {
                return Err(failed(format!("that import had --db: name its databases, as in --finish --db {db}")));
            }
            None => "No import was unfinished. Keys expire as usual.",
        },
    });
    Ok(())
}

fn fetch_all(primaries: &Primaries, scans: bool) -> Done<Vec<Part>> {
    let fetch = |server: &Server| {
        if !scans {
            let mut client = server.connect().map_err(|error| server.failure(error))?;
            match fetch::ask(&mut client, None).map_err(|error| server.failure(error))? {
                Answer::Forbidden(why) => say(format!("{} accepts no replica ({why}), so it is scanned.", server.addr)),
                _ => return fetch::receive(server, &mut client),
            }
        }
        say(OF_SCAN);
        fetch::scan(server)
    };
    let parts = primaries.servers.iter().map(fetch).collect::<Done<_>>()?;
    primaries.check_unchanged().map(|()| parts)
}

impl<'a> Import<'a> {
    /// `adapt` can change its connections.
    fn new(args: &'a ImportArgs, adapt: impl FnOnce(Cluster) -> Cluster) -> Done<Import<'a>> {
        let endpoint = args.at.endpoint()?;
        let mut cluster = adapt(tunnel::cluster_at(&endpoint));
        cluster.databases = DatabaseMap::of(&args.databases).map_err(CliError::Usage)?;
        let (capacity, (users, indexes)) = (Capacity::ask(&endpoint, &mut cluster)?, Default::default());
        Ok(Import { args, cluster, capacity, is_replaying: false, is_loading: false, marks: true, users, indexes })
    }

    fn needs_no_other(&mut self) -> Done {
        if !self.args.check && !self.args.flush && marker::is_replaying(&mut self.cluster)? {
            return Err(failed(format!("another import runs, or was interrupted. {}", unfinished(self.args))));
        }
        Ok(())
    }

    /// Adds what the failure has left in the cluster.
    fn explain(&self, error: CliError) -> CliError {
        match error {
            CliError::Failed(why) if self.is_replaying => failed(format!("{why}. {}", unfinished(self.args))),
            CliError::Failed(why) if self.is_loading && !self.args.databases.is_empty() => failed(format!(
                "{why}. Repeat the import, or keep what has arrived with `{}`",
                finish_command(self.args)
            )),
            CliError::Failed(why) if self.is_loading => failed(format!("{why}. {NO_BACKUPS}")),
            other => other,
        }
    }

    fn run(&mut self, parts: &[Part]) -> Done {
        let survey = self.check(parts)?;
        let has_commands = survey.commands > 0;
        if has_commands {
            self.allows_commands()?;
        }
        if self.args.check {
            say("It fits. Nothing was changed.");
            return Ok(());
        }
        if self.args.flush {
            self.flush()?;
        }
        if !has_commands {
            self.load_exactly(parts, if self.args.replace { Action::Replace } else { Action::Add })?;
            if self.args.verify {
                self.verify(parts)?;
            }
            return self.set_users();
        }
        let mut replay = self.begin_replay()?;
        self.load_exactly(parts, Action::Add)?;
        // Only a server knows the keys after the commands.
        if self.args.verify {
            self.verify(parts)?;
            say("These are the keys before the commands. The import fails if a command does.");
        }
        self.repeat(parts, survey.is_of_valkey, &mut replay)?;
        replay.finish()
    }

    /// For an append-only file.
    fn allows_commands(&self) -> Done {
        if self.args.sources.len() > 1 {
            return Err(CliError::Usage("an append-only file must be the only source".to_owned()));
        }
        self.needs_empty_cluster()
    }

    /// Prints what the source has. Fails if it must not be imported.
    fn check(&mut self, parts: &[Part]) -> Done<Survey> {
        let mut survey = Survey::of(parts, &self.capacity)?;
        survey.is_of_valkey |= self.args.valkey;
        // After the data, so that the commands of `--follow` bring each later change.
        if let Some(server) = parts.iter().find_map(|part| part.server.as_ref()) {
            let found = indexes::of_server(server, survey.search_strings.as_ref(), &self.cluster.databases);
            self.indexes = survey.take_indexes(found);
        }
        self.capacity.needs_version(survey.search_version)?;
        if survey.has_documents {
            self.capacity.needs_version(crema_core::version::JSON_VERSION)?;
        }
        say(survey.report(&self.capacity, self.args.users));
        let kept = if self.args.flush && self.cluster.databases.is_all() { &[][..] } else { &self.capacity.libraries };
        match survey.lacks_memory(&self.capacity).or_else(|| survey.libraries.objection(kept, self.args.replace)) {
            Some(why) => Err(failed(format!("{why}. Nothing was changed"))),
            None if survey.has_gaps && (survey.commands > 0 || self.args.follow) => Err(failed(
                "commands would give wrong results without what does not fit: import an RDB file. Nothing was changed",
            )),
            None if survey.has_unfit() && !self.args.partial => {
                Err(failed("a part of the source does not fit: --partial leaves it out. Nothing was changed"))
            }
            None => Ok(survey),
        }
    }

    /// Creates the indexes and aliases that the cluster still lacks. The import has read them after the keys. So a replayed
    /// FT.DROPINDEX can follow a newer alias with the same name, and drop the wrong index.
    fn complete_indexes(&mut self, server: &Server, stored: Option<&std::collections::BTreeSet<Vec<u8>>>) -> Done {
        // The check has reported a server that shows none.
        let found = indexes::of_server(server, stored, &self.cluster.databases).unwrap_or_default();
        create_all(found.indexes, &mut self.cluster, false).map(drop)
    }

    /// Commands would also act on keys that are not theirs.
    fn needs_empty_cluster(&self) -> Done {
        self.capacity.needs_version(PAUSE_VERSION)?;
        let (keys, libraries) = (self.capacity.keys, self.capacity.libraries.len() as u64);
        let is_all = self.cluster.databases.is_all();
        if keys == 0 && (libraries == 0 || !is_all) || self.args.flush {
            return Ok(());
        }
        if !is_all {
            let keys = counted(keys, "key", "keys");
            return Err(failed(format!(
                "--follow and append-only files need empty databases, and those of --db have {keys}: --flush deletes them"
            )));
        }
        let (keys, libraries) = (counted(keys, "key", "keys"), counted(libraries, "library", "libraries"));
        Err(failed(format!(
            "--follow and append-only files need an empty cluster, and it has {keys} and {libraries}: --flush deletes all, and \
             --db imports into an empty database"
        )))
    }

    fn flush(&mut self) -> Done {
        // An interrupted import may have left a pause. And a user who cannot pause must fail before keys are deleted.
        if self.capacity.needs_version(PAUSE_VERSION).is_ok() {
            pause::resume(&mut self.cluster)?;
        }
        self.cluster.flush()
    }

    fn begin_replay(&mut self) -> Done<Replay> {
        let replay = Replay::begin(self.cluster.further(0))?;
        self.is_replaying = true;
        Ok(replay)
    }

    /// The commands of append-only files.
    fn repeat(&self, parts: &[Part], is_of_valkey: bool, replay: &mut Replay) -> Done {
        let (bar, mut batch, mut count) = (progress("repeating", parts), Batch::default(), 0);
        for part in parts {
            part.read(&bar, self.capacity.wanted(), |item| {
                let Item::Commands(commands) = item else { return Ok(()) };
                for command in commands.into_iter().filter(|command| command.unfit(self.capacity.target()).is_none()) {
                    batch.push_from(command, is_of_valkey);
                    count += 1;
                }
                if batch.is_full() { replay.commit(&std::mem::take(&mut batch)) } else { Ok(()) }
            })?;
        }
        replay.commit(&batch)?;
        bar.suspend(|| say(format!("Repeated {}.", counted(count, "command", "commands"))));
        Ok(())
    }

    /// Fails if the cluster keeps another value for a key.
    fn load_exactly(&mut self, parts: &[Part], action: Action) -> Done {
        differences(&self.load(parts, action)?, "The cluster keeps its own values: --replace overwrites them")
    }

    /// Everything except commands.
    fn load(&mut self, parts: &[Part], action: Action) -> Done<Tally> {
        let (mut for_code, replaces) = (self.cluster.further(0), action == Action::Replace);
        let (mut users, mut indexes, mut is_partial) = (Vec::new(), std::mem::take(&mut self.indexes), false);
        let needs_marker = self.marks && !self.is_replaying;
        self.is_loading = needs_marker && marker::begin_loading(&mut self.cluster)?;
        if needs_marker && !self.is_loading {
            let name = marker::name(&self.cluster).escape_ascii();
            say(format!("The cluster refuses the key {name}. A backup during this import will lack keys."));
        }
        let mut renewal = self.is_loading.then(|| marker::Renewal::new(&self.cluster));
        let tally = self.process(parts, "importing", action, |record, take| match record {
            Record::Key(key) if marker::is_marker(&key) => {
                is_partial = true;
                Ok(())
            }
            Record::Key(key) if marker::is_own(key.db, &key.name) => Ok(()),
            Record::Key(key) if !self.is_replaying && key.expire_at.is_some_and(|at| at < now_ms()) => Ok(()),
            Record::Key(key) => renewal.as_mut().map_or(Ok(()), marker::Renewal::run).and_then(|()| take(key)),
            Record::Library(source) => libraries::load(&mut for_code, &source, replaces),
            Record::Script(source) => for_code.call_in_first_database(&[b"SCRIPT", b"LOAD", &source], |_| Ok(())),
            Record::Token(token) => {
                if token > MAX_RAISED_TOKEN {
                    say(format!(
                        "Fencing tokens continue at {MAX_RAISED_TOKEN}, although the source had reached {token}."
                    ));
                }
                for_code.raise_token(token)
            }
            Record::Index(index) => {
                indexes.push(index);
                Ok(())
            }
            Record::User(user) => {
                users.push(user);
                Ok(())
            }
            Record::Unfit(..)
            | Record::OfModule(..)
            | Record::RemovedUser(_)
            | Record::Setting(_)
            | Record::LeftOut(_) => Ok(()),
        })?;
        for kept in create_all(indexes, &mut self.cluster, replaces)? {
            let (kind, name) = (if kept.target().is_some() { "alias" } else { "index" }, input::shown(&kept.name));
            say(format!("The cluster keeps its own {kind} {name}: --replace overwrites it."));
        }
        if is_partial {
            say("The source was saved during an import, so it may lack keys.");
        }
        if is_partial && self.cluster.databases.is_all() {
            say("Backups fail until `crema import --finish`.");
        } else if self.is_loading {
            marker::end_loading(&mut self.cluster)?;
        }
        self.is_loading = false;
        self.users.extend(users);
        let there = (tally.equal > 0).then(|| format!(" {} already there.", counted(tally.equal, "was", "were")));
        say(format!("Imported {}.{}", counted(tally.written, "key", "keys"), there.unwrap_or_default()));
        Ok(tally)
    }

    /// Its own user comes last, because that can end its rights.
    fn set_users(&mut self) -> Done {
        if !self.args.users {
            return Ok(());
        }
        let own = self.cluster.call_in_first_database(&[b"ACL", b"WHOAMI"], Value::text)?;
        let name = |user: &Vec<u8>| words(user).next().unwrap_or_default().to_vec();
        self.users.sort_by_key(|user| name(user) == own);
        self.users.iter().try_for_each(|user| self.cluster.set_user(user))?;
        let names = Vec::from_iter(self.users.iter().map(|user| input::shown(&name(user))));
        say(if names.is_empty() {
            "The source has no users.".to_owned()
        } else {
            format!("Set the users {}.", names.join(", "))
        });
        Ok(())
    }

    fn verify(&mut self, parts: &[Part]) -> Done {
        let tally = self.process(parts, "verifying", Action::Compare, |record, take| match record {
            Record::Key(key) if marker::is_own(key.db, &key.name) => Ok(()),
            Record::Key(key) if key.expire_at.is_none_or(|at| at >= now_ms()) => take(key),
            _ => Ok(()),
        })?;
        differences(&tally, "A client may have changed them, or the cluster has evicted them")?;
        say(format!(
            "Verified: {} equal in the source and in the cluster.",
            counted(tally.equal, "key is", "keys are")
        ));
        Ok(())
    }

    /// `handle` passes the keys for `action` to its second argument.
    fn process(
        &self,
        parts: &[Part],
        name: &str,
        action: Action,
        mut handle: impl FnMut(Record, &mut dyn FnMut(Key) -> Done) -> Done,
    ) -> Done<Tally> {
        let bar = progress(name, parts);
        let Capacity { first_slots, whole_bytes, .. } = &self.capacity;
        let rules = Rules { action, first_slots, whole_bytes: *whole_bytes, keeps_expired: self.is_replaying };
        keys::process(&self.cluster, rules, |take| {
            parts.iter().try_for_each(|part| {
                part.read(&bar, self.capacity.wanted(), |item| match item {
                    Item::Record(Record::Key(key)) if self.args.partial && memory_of(&key).is_err() => Ok(()),
                    Item::Record(record) => handle(record, take),
                    Item::Commands(_) | Item::NoChecksum | Item::DerivedNames | Item::OfValkey => Ok(()),
                })
            })
        })
    }
}

fn differences(tally: &Tally, advice: &str) -> Done {
    if tally.only_counted > 0 {
        say(format!("Of {}, only the length was compared.", counted(tally.only_counted, "large key", "large keys")));
    }
    let (keys, examples) = (counted(tally.different, "key differs", "keys differ"), tally.examples.join(", "));
    if tally.different == 0 {
        Ok(())
    } else {
        Err(failed(format!("{keys} from the source, such as {examples}. {advice}")))
    }
}

/// Asks in a terminal. Otherwise only `--yes` allows it.
fn confirm(question: &str, is_confirmed: bool) -> Done {
    let mut answer = String::new();
    if !is_confirmed && std::io::stdin().is_terminal() {
        eprint!("{question} [y/N] ");
        std::io::stdin().read_line(&mut answer).map_err(|error| failed(format!("cannot read the answer: {error}")))?;
    } else if !is_confirmed {
        eprintln!("{question}");
    }
    match is_confirmed || ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        true => Ok(()),
        false => Err(failed("nothing was changed. To go on, repeat the command with --yes")),
    }
}

/// Such as `1,200 keys`.
fn counted(count: u64, one: &str, several: &str) -> String {
    let digits = count.to_string();
    let groups = Vec::from_iter(digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy));
    format!("{} {}", groups.join(","), if count == 1 { one } else { several })
}

/// Counts bytes. It disappears when it is dropped, and without a terminal it shows nothing.
fn bar(name: &str, len: Option<u64>) -> ProgressBar {
    let rest = if len.is_some() { "{bar:30} {bytes} of {total_bytes}, {eta} left" } else { "{bytes}" };
    let style = ProgressStyle::with_template(&format!("{{prefix}} {rest}")).expect("the template is valid");
    let bar = ProgressBar::with_draw_target(len, ProgressDrawTarget::stderr());
    bar.with_style(style).with_prefix(name.to_owned()).with_finish(ProgressFinish::AndClear)
}

fn progress(name: &str, parts: &[Part]) -> ProgressBar {
    bar(name, Some(parts.iter().map(|part| part.len).sum()))
}

/// Counts keys.
fn counter(name: &str) -> ProgressBar {
    let style = ProgressStyle::with_template("{prefix}: {human_pos} keys").expect("the template is valid");
    bar(name, None).with_style(style)
}

/// Makes a hidden bar show its message.
fn spinner(bar: &ProgressBar) {
    bar.set_style(ProgressStyle::with_template("following: {msg}").expect("the template is valid"));
    bar.set_draw_target(ProgressDrawTarget::stderr());
}
