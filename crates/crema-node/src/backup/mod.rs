//! The backups that this node makes of the whole cluster. See `docs/design/backup.md`.
//!
//! ```text
//!   driver --chunks of snapshots--> a thread with an Export --bytes of RDB--> a client of SYNC, or a file in backup_dir
//!   driver --increments of a feed--> a thread --commands--> a client of PSYNC, or files beside the backup
//! ```

#[cfg(feature = "cli")]
pub(crate) mod bucket;
pub(crate) mod catalog;
pub(crate) mod copied_clusters;
pub(crate) mod directory;
mod feed;
pub(crate) mod increments;
pub(crate) mod listings;
pub(crate) mod names;
pub(crate) mod replicas;
pub(crate) mod restore_gate;
mod segments;
pub(crate) mod store;

use crate::clock;
use crate::driver::client::Client;
use crate::driver::{Input, Inputs};
use crate::setting_names;
use crate::users::{Accounts, Users};
use catalog::{Origin, Role};
use crema_core::feed::{Dialect, Requirements};
use crema_core::log::export::Export;
use crema_core::operation::rdb::file::{FileWriter, Flavour, REMOVED_USER_FIELD, SETTING_FIELD, USER_FIELD};
use crema_core::version::FEED_VERSION;
use crema_shard::message::shared::Name;
use crema_shard::{BackupEvent, BackupRequest, FeedStart, RoutingView};
use crossbeam::channel::{Receiver, unbounded};
use directory::Directory;
pub(crate) use feed::STOPPING;
use feed::{Feed, MAX_SILENCE, NewFeed, WINDOW};
use names::{Content, History};
use restore_gate::{RestoreGate, Stage};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

/// After each chunk, the thread rests so many times as long as it has worked. A low priority would not limit the work
/// that it causes on the core thread, and could not be raised when the backup must hurry.
const REST_FACTOR: u32 = 2;
const MAX_REST: Duration = Duration::from_millis(50);
const IMPORT_IS_UNFINISHED: &str = "an import is unfinished, so keys may be missing: wait for its end, repeat it, or \
    keep what has arrived with `crema import --finish`";

/// Where a backup goes. An error says what is wrong.
pub(crate) trait Sink: Send + 'static {
    /// Its moment has passed.
    fn begin(&mut self, _origin: Origin) {}

    /// That of the increments that follow it, if any do.
    fn dialect(&self) -> Option<Dialect> {
        None
    }

    /// It comes before the first bytes, if the cluster's version has feeds.
    fn begin_feed(&mut self, _feed: NewFeed) -> Result<(), String> {
        Ok(())
    }

    /// What a server needs for the keys so far.
    fn note(&mut self, _requirements: &Requirements) {}

    /// Takes the next bytes of the file.
    fn write(&mut self, bytes: Vec<u8>) -> Result<(), String>;

    /// Takes back all bytes so far. Returns whether that is possible.
    fn restart(&mut self) -> bool {
        false
    }

    /// The file is complete, and has so many keys.
    fn finish(&mut self, keys: u64) -> Result<(), String>;

    /// The backup has failed. [`Status::error`] has the reason when the sink is dropped.
    fn discard(&mut self);
}

/// Times are Unix milliseconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Status {
    /// Counts the backups that have begun.
    pub number: u64,
    pub is_running: bool,
    /// Of the running or the last one.
    pub began_ms: u64,
    /// Of the last one that has ended.
    pub duration_ms: Option<u64>,
    /// Successful ones into the directory, and the log entries since the last of them began.
    pub saves: u64,
    pub unsaved_changes: u64,
    /// Of the running backup: those that are written, and about how many there are.
    pub keys_written: u64,
    pub keys_expected: u64,
    /// The memory of one copy of all keys, as the leaders have last reported it.
    pub data_bytes: u64,
    /// Of the last successful one.
    pub last_keys: u64,
    /// When the last successful backup began, and the last one into the directory. After a restart, both are the
    /// time of the newest file.
    pub last_ms: Option<u64>,
    pub last_saved_ms: Option<u64>,
    /// Why the last one has failed.
    pub error: Option<String>,
    /// When and why the last one into the directory has failed.
    pub save_error: Option<(u64, String)>,
    /// Of this cluster in the directory, when [`copies`] has last looked.
    pub role: Option<(History, Role)>,
    /// When the cluster last had the keys of the stored increments, and why no later one is stored.
    pub feed_ms: Option<u64>,
    pub feed_error: Option<String>,
}

impl Status {
    fn feed_is_current(&mut self, at_ms: u64) {
        (self.feed_ms, self.feed_error) = (Some(at_ms), None);
    }
}

/// Stands before and after a file of unknown length.
pub(crate) fn random_mark() -> Result<String, String> {
    let mut random = [0; 20];
    getrandom::fill(&mut random).map_err(|error| error.to_string())?;
    Ok(String::from_iter(random.map(|byte| format!("{byte:02x}"))))
}

/// One backup runs at a time.
#[derive(Debug, Default)]
pub(crate) struct Backups {
    pub directory: Option<Directory>,
    /// What a restore reads. `None` without `restore_backup`.
    pub source: Option<Directory>,
    pub driver: OnceLock<(Inputs, Client)>,
    pub restore: RestoreGate,
    pub replicas: replicas::Replicas,
    users: Arc<Users>,
    status: Mutex<Status>,
}

/// Cancels the backup in the host, unless that has ended it.
struct Running<'a> {
    driver: &'a Inputs,
    number: u64,
    events: Receiver<BackupEvent>,
}

impl Running<'_> {
    fn ask(&self, request: BackupRequest) -> Result<(), &'static str> {
        self.driver.send(Input::Backup(self.number, request, None)).or(Err(STOPPING))
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        // A stopped driver has no backup.
        let _ = self.ask(BackupRequest::Cancel);
    }
}

impl Backups {
    pub(crate) fn new(directory: Option<Directory>, source: Option<Directory>, users: Arc<Users>) -> Backups {
        let restore = RestoreGate::new(source.is_some());
        Backups { directory, source, restore, users, ..Backups::default() }
    }

    /// Takes the time of a backup from before the node's start.
    fn found_earlier(&self, ms: Option<u64>) {
        let mut status = self.lock();
        (status.last_ms, status.last_saved_ms) = (status.last_ms.or(ms), status.last_saved_ms.or(ms));
    }

    /// This node's replicas have applied so many further log entries.
    pub(crate) fn count_changes(&self, entries: u64) {
        self.lock().unsaved_changes += entries;
    }

    pub(crate) fn set_data_bytes(&self, bytes: u64) {
        self.lock().data_bytes = bytes;
    }

    fn lock(&self) -> MutexGuard<'_, Status> {
        self.status.lock().expect("no panic while held")
    }

    pub(crate) fn status(&self) -> Status {
        self.lock().clone()
    }

    /// Starts a backup into the directory, and returns its number.
    pub(crate) fn save(self: &Arc<Self>) -> Result<u64, String> {
        let directory =
            self.directory.as_ref().ok_or("this node has no backup_dir: set it, or use `crema backup FILE`")?;
        let changes = self.lock().unsaved_changes;
        self.spawn(Flavour::Redis, directory.new_file(), move |status| match &status.error {
            None => {
                (status.last_saved_ms, status.save_error) = (Some(status.began_ms), None);
                (status.saves, status.unsaved_changes) =
                    (status.saves + 1, status.unsaved_changes.saturating_sub(changes));
            }
            Some(why) => status.save_error = Some((clock::now().wall.0, why.clone())),
        })
    }

    /// Starts a backup to any other sink.
    pub(crate) fn send(self: &Arc<Self>, flavour: Flavour, sink: impl Sink) -> Result<(), String> {
        self.spawn(flavour, sink, |_| {}).map(drop)
    }

    fn spawn(
        self: &Arc<Self>,
        flavour: Flavour,
        mut sink: impl Sink,
        ended: impl FnOnce(&mut Status) + Send + 'static,
    ) -> Result<u64, String> {
        // A part of the keys must not become the newest backup.
        self.restore.reason().map_or(Ok(()), Err)?;
        let (mut status, this) = (self.lock(), self.clone());
        if status.is_running {
            return Err("Background save already in progress".to_owned());
        }
        let (number, began_ms) = (status.number + 1, clock::now().wall.0);
        let work = move || {
            let result = catch_unwind(AssertUnwindSafe(|| this.write(number, flavour, &mut sink)));
            let result = result.unwrap_or_else(|_| Err("its thread has panicked: report a bug".to_owned()));
            match &result {
                Ok(keys) => tracing::info!(keys, "a backup is complete"),
                Err(why) => {
                    tracing::warn!("a backup has failed: {why}");
                    sink.discard();
                }
            }
            let mut status = this.lock();
            status.last_ms = result.is_ok().then_some(began_ms).or(status.last_ms);
            status.last_keys = *result.as_ref().unwrap_or(&status.last_keys);
            (status.is_running, status.keys_written, status.keys_expected) = (false, 0, 0);
            status.error = result.err();
            status.duration_ms = Some(clock::now().wall.0.saturating_sub(began_ms));
            ended(&mut status);
            drop(status);
            // Only now, because a client may ask for the status or for the next backup as soon as its sink ends.
            drop(sink);
        };
        let thread = std::thread::Builder::new().name("crema-backup".to_owned()).spawn(work);
        thread.map_err(|error| format!("cannot start a thread: {error}"))?;
        (status.number, status.is_running, status.began_ms) = (number, true, began_ms);
        Ok(number)
    }

    fn origin(&self, view: &RoutingView) -> Origin {
        let (history, Status { role, data_bytes, .. }) = (History::of(view), self.status());
        let role = role.filter(|(seen, _)| Some(*seen) == history).map(|(_, role)| role);
        let without_keys = match view.last_recreated_by {
            _ if Stage::of(view) == Some(Stage::restored(view)) => Some(Content::Emptied),
            None => Some(Content::Empty),
            Some(_) => None,
        };
        Origin { since: view.since, history, role: role.unwrap_or_default(), without_keys, data_bytes }
    }

    /// Returns the number of keys.
    fn write(&self, number: u64, flavour: Flavour, sink: &mut impl Sink) -> Result<u64, String> {
        let ((driver, client), (to_here, events)) = (self.driver.get().ok_or(STOPPING)?, unbounded());
        crate::memory::worker::begin(client.memory(), crate::memory::worker::Role::Reads);
        let dialect = sink.dialect().filter(|_| client.view().cluster_version >= FEED_VERSION);
        let begin = if dialect.is_some() { BackupRequest::BeginWithFeed } else { BackupRequest::Begin };
        driver.send(Input::Backup(number, begin, Some(to_here))).or(Err(STOPPING))?;
        let (running, mut export) = (Running { driver, number, events }, Export::new(flavour));
        loop {
            match running.events.recv_timeout(MAX_SILENCE).or(Err(STOPPING))? {
                BackupEvent::Began { keys, feed } => {
                    let (view, at_ms) = (Arc::clone(&client.view()), clock::now().wall.0);
                    if let Some((id, dialect)) = feed.zip(dialect) {
                        sink.begin_feed(NewFeed {
                            feed: Feed::open(driver, FeedStart::Backup(id), dialect)?,
                            id,
                            at_ms,
                        })?;
                    }
                    if view.shared.loads_copy() {
                        return Err("this standby has no whole copy at present".to_owned());
                    }
                    sink.begin(self.origin(&view));
                    (0..WINDOW).try_for_each(|_| running.ask(BackupRequest::Next))?;
                    self.lock().keys_expected = keys;
                    export.file().field(b"ctime", (clock::now().wall.0 / 1000).to_string().as_bytes());
                    write_table(&self.users.accounts(), export.file());
                }
                BackupEvent::Chunk { shard, data, is_urgent } => {
                    running.ask(BackupRequest::Next)?;
                    let began = clock::mono();
                    export.take_chunk(shard, &data).map_err(|error| format!("{error}: report a bug"))?;
                    if export.has_import_marker() {
                        return Err(IMPORT_IS_UNFINISHED.to_owned());
                    }
                    sink.note(export.requirements());
                    if !is_urgent {
                        std::thread::sleep((clock::mono().since(began) * REST_FACTOR).min(MAX_REST));
                    }
                    self.lock().keys_written = export.keys();
                }
                BackupEvent::Again(why) if sink.restart() => {
                    tracing::info!("a backup begins again: {why}");
                    export = Export::new(flavour);
                    continue;
                }
                BackupEvent::Done => {
                    let keys = export.keys();
                    sink.write(export.finish().ok_or("a shard is missing: report a bug")?)?;
                    return sink.finish(keys).map(|()| keys);
                }
                BackupEvent::Again(why) | BackupEvent::Failed(why) => return Err(why),
            }
            sink.write(export.file().take())?;
        }
    }
}

/// Only what commands have changed. The rest is in the files of the nodes, which a restore would override for good.
fn write_table(accounts: &Accounts, file: &mut FileWriter) {
    for (name, value) in setting_names::stored(accounts.table()) {
        file.field(SETTING_FIELD, format!("{name} {value}").as_bytes());
    }
    for name in accounts.table().entries.keys() {
        let Name::User(name) = name else { continue };
        match accounts.get(name) {
            Some(account) => file.field(USER_FIELD, &[&name[..], &account.user.stored_rules()].join(&b' ')),
            None => file.field(REMOVED_USER_FIELD, name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_core::ReplicaId;
    use crema_shard::message::shared::Shared;

    #[test]
    fn after_a_recovery_only_a_restore_lets_empty_backups_count() {
        let without_keys = |stage: &'static str, recovery: Option<u64>| {
            let shared = Arc::new(Shared { revision: 1, entries: [(Name::Restore, stage.into())].into() });
            let view = RoutingView { shared, last_recreated_by: recovery.map(ReplicaId), ..RoutingView::default() };
            Backups::default().origin(&view).without_keys
        };
        assert_eq!(
            ["over", "restored 0"].map(|stage| without_keys(stage, None)),
            [Content::Empty, Content::Emptied].map(Some)
        );
        assert_eq!(
            ["over", "restored 0", "restored 7"].map(|stage| without_keys(stage, Some(7))),
            [None, None, Some(Content::Emptied)]
        );
    }
}
