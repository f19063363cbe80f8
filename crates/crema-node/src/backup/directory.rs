//! The backups in `backup_dir`: their names, their schedule, and how many stay.
//!
//! ```text
//! CLUSTER-NODE-YYYYMMDD-HHMMSS.rdb   a complete backup, with the time of its start in UTC
//! CLUSTER-NODE-YYYYMMDD-HHMMSS-kept.rdb   the same, from 0.2.0
//! CLUSTER-NODE-empty.rdb             the last one without keys. It replaces no other, because all data may just be lost.
//! CLUSTER-NODE-unfinished            is being written, on disk
//! CLUSTER-NODE-latest                a second name of the last one, on disk
//! ```

use super::store::{OnDisk, Store, Upload};
use super::{Backups, Sink, Status};
use crate::clock;
use crate::driver::client::Client;
use crema_core::{NodeId, WallTime};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

const CHECK_PERIOD: Duration = Duration::from_millis(200);
/// After a failure, unless the interval is shorter.
const RETRY_MS: u64 = 60_000;
/// A backup that is further in the future comes from a wrong clock, and may be old.
const MAX_SKEW_MS: u64 = 3_600_000;
/// Each deletion that fails can take long. After this time, the next failure ends the rotation.
const ROTATION_TIME: Duration = Duration::from_secs(30);
const KEPT: &str = "-kept.rdb";
const EMPTY: &str = "empty.rdb";

#[derive(Clone, Debug)]
pub(crate) struct Directory {
    /// On disk, or `s3://…`.
    pub(crate) path: PathBuf,
    /// Nodes and clusters can share a directory.
    cluster: String,
    node: NodeId,
    keep: usize,
    /// 0 without periodic backups.
    interval_ms: u64,
}

impl Directory {
    pub(crate) fn new(path: PathBuf, (cluster, node): (&str, NodeId), keep: usize, interval_s: u64) -> Directory {
        let plain = cluster.chars().take(100).map(|c| if c.is_ascii_alphanumeric() || c == '-' { c } else { '_' });
        Directory { path, cluster: plain.collect(), node, keep, interval_ms: interval_s.saturating_mul(1000) }
    }

    pub(crate) fn open(&self) -> io::Result<Box<dyn Store>> {
        #[cfg(feature = "cli")]
        if let Some(place) = super::store::in_bucket(&self.path) {
            return Ok(Box::new(super::bucket::Bucket::open(place)?));
        }
        Ok(Box::new(OnDisk(self.path.clone())))
    }

    fn name(&self, end: &str) -> String {
        format!("{}-{}-{end}", self.cluster, self.node)
    }

    /// For scripts that copy `dbfilename`.
    pub(crate) fn latest(&self) -> String {
        self.name("latest")
    }

    /// Whether it is a backup of this node that has keys, and may be deleted.
    fn rotates(&self, name: &str) -> bool {
        name.strip_prefix(&self.name("")).and_then(|rest| time_of(rest.strip_suffix(".rdb")?)).is_some()
    }

    /// When this node's newest backup was written.
    fn newest_ms(&self) -> Option<u64> {
        let all = self.open().and_then(|store| store.list()).ok()?;
        all.into_iter().filter(|(name, _)| self.rotates(name) || *name == self.name(EMPTY)).map(|(_, ms)| ms).max()
    }

    /// The time and the name of the newest backup with keys, of any node of the cluster.
    pub(crate) fn newest_of_cluster(&self, store: &dyn Store, now_ms: u64) -> io::Result<Option<(u64, String)>> {
        let began_ms = |name: &str| {
            let (node, rest) = name.strip_prefix(&self.cluster)?.strip_prefix('-')?.split_once('-')?;
            node.parse::<u64>().ok().and(time_of(rest.strip_suffix(KEPT).or(rest.strip_suffix(".rdb"))?))
        };
        let all = store.list()?.into_iter().filter_map(|(name, _)| Some((began_ms(&name)?, name)));
        Ok(all.max_by_key(|(ms, _)| (*ms <= now_ms + MAX_SKEW_MS, *ms)))
    }

    pub(super) fn new_file(&self) -> NewFile {
        NewFile { directory: self.clone(), began_ms: clock::now().wall.0, since_ms: 0, open: None }
    }

    /// A clock that was set back must not stop the backups.
    fn is_due(&self, status: &Status, now_ms: u64) -> bool {
        let has_passed = |since: Option<u64>, ms| since.is_none_or(|since| now_ms.abs_diff(since) >= ms);
        let failed_ms = status.save_error.as_ref().map(|(at, _)| *at);
        has_passed(status.last_saved_ms, self.interval_ms) && has_passed(failed_ms, self.interval_ms.min(RETRY_MS))
    }

    /// Whether periodic backups have stopped without a failure, as while other backups run without end.
    pub(crate) fn is_overdue(&self, age_ms: u64) -> bool {
        self.interval_ms > 0 && age_ms > self.interval_ms.saturating_mul(2).saturating_add(10 * RETRY_MS)
    }
}

/// Starts the periodic backups while the node is ready.
pub(crate) async fn schedule(backups: Arc<Backups>, driver: Client) {
    let Some(directory) = &backups.directory else { return };
    let listed = directory.clone();
    backups.found_earlier(tokio::task::spawn_blocking(move || listed.newest_ms()).await.ok().flatten());
    if directory.interval_ms == 0 {
        return;
    }
    loop {
        crate::clock::next_multiple_of(CHECK_PERIOD).await;
        if driver.view().not_ready.is_none() && directory.is_due(&backups.status(), clock::now().wall.0) {
            // If another backup runs, the next check tries again.
            let _ = backups.save();
        }
    }
}

fn dated(ms: u64) -> io::Result<String> {
    let at = time::OffsetDateTime::from_unix_timestamp((ms / 1000) as i64).map_err(io::Error::other)?;
    let ((year, month, day), (hour, minute, second)) = (at.to_calendar_date(), at.to_hms());
    Ok(format!("{year:04}{:02}{day:02}-{hour:02}{minute:02}{second:02}.rdb", u8::from(month)))
}

/// Unix milliseconds of `YYYYMMDD-HHMMSS`.
fn time_of(text: &str) -> Option<u64> {
    let (day, time) = text.split_once('-').filter(|(day, time)| (day.len(), time.len()) == (8, 6))?;
    let parts = |digits: &str| digits.parse::<u32>().ok().map(|n| (n / 10_000, (n / 100 % 100) as u8, (n % 100) as u8));
    let ((year, month, day), (hour, minute, second)) = (parts(day)?, parts(time)?);
    let date = time::Date::from_calendar_date(year as i32, month.try_into().ok()?, day).ok()?;
    u64::try_from(date.with_hms(hour as u8, minute, second).ok()?.assume_utc().unix_timestamp() * 1000).ok()
}

/// A file that must stay does not protect the others.
fn remove_all<'a>(store: &dyn Store, names: impl Iterator<Item = &'a str>) -> io::Result<()> {
    let (began, mut result) = (clock::mono(), Ok(()));
    for name in names {
        if let Err(error) = store.remove(name) {
            result = result.and(Err(io::Error::other(format!("cannot delete {name}: {error}"))));
            if clock::mono().since(began) > ROTATION_TIME {
                break;
            }
        }
    }
    result
}

type Open = (Box<dyn Store>, Box<dyn Upload>);

pub(super) struct NewFile {
    directory: Directory,
    began_ms: u64,
    /// See [`Sink::begin`].
    since_ms: u64,
    /// The thread of the backup creates it.
    open: Option<Open>,
}

impl NewFile {
    fn take_or_create(&mut self) -> io::Result<Open> {
        let directory = &self.directory;
        let create = || {
            let store = directory.open()?;
            let upload = store.create(&directory.name("unfinished"), &directory.name(&dated(self.began_ms)?))?;
            Ok((store, upload))
        };
        self.open.take().map_or_else(create, Ok)
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let open = self.take_or_create()?;
        self.open.insert(open).1.write_all(bytes)
    }

    fn publish(&mut self, keys: u64) -> io::Result<()> {
        let ((store, mut upload), directory) = (self.take_or_create()?, &self.directory);
        let name = directory.name(&if keys == 0 { EMPTY.to_owned() } else { dated(self.began_ms)? });
        upload.publish(&name)?;
        store.link(&name, &directory.latest());
        if keys > 0
            && let Err(error) = self.rotate(&*store, &name)
        {
            tracing::warn!("a backup is complete, but older ones stay in {}: {error}", directory.path.display());
        }
        Ok(())
    }

    fn rotate(&self, store: &dyn Store, new: &str) -> io::Result<()> {
        // A cluster that has started again without its data would replace all good backups.
        let (directory, first_own) = (&self.directory, self.directory.name(&dated(self.since_ms)?));
        let names = store.list()?.into_iter().map(|(name, _)| name);
        let mut old = Vec::from_iter(names.filter(|name| directory.rotates(name) && *name >= first_own && name != new));
        old.sort();
        old.truncate(old.len().saturating_sub(directory.keep.saturating_sub(1)));
        remove_all(store, old.iter().map(String::as_str))
    }

    fn explain(&self, error: io::Error) -> String {
        format!("cannot write to {}: {error}", self.directory.path.display())
    }
}

impl Sink for NewFile {
    fn begin(&mut self, since: WallTime) {
        self.since_ms = since.0;
    }

    fn write(&mut self, bytes: Vec<u8>) -> Result<(), String> {
        self.append(&bytes).map_err(|error| self.explain(error))
    }

    fn restart(&mut self) -> bool {
        self.open = None;
        true
    }

    fn finish(&mut self, keys: u64) -> Result<(), String> {
        self.publish(keys).map_err(|error| self.explain(error))
    }

    fn discard(&mut self) {
        self.open = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_own_backups_stay_and_an_empty_or_failed_one_replaces_none() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path().into(), ("a/b", NodeId(1)), 2, 0);
        let foreign = ["a_b-1-notes.rdb", "a_b-12-19700101-000001.rdb"];
        foreign.iter().for_each(|name| std::fs::write(dir.path().join(name), "").unwrap());
        let names = || {
            let names =
                std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
            let mut names = Vec::from_iter(names.filter(|name| !foreign.contains(&name.as_str())));
            names.sort();
            names.join(" ").replace("a_b-1-", "")
        };
        let save = |seconds: u64, keys: Option<u64>| {
            let mut file = directory.new_file();
            file.began_ms = seconds * 1000;
            file.write(b"data".into()).unwrap();
            match keys {
                Some(keys) => file.finish(keys).unwrap(),
                None => file.discard(),
            }
        };
        [
            (5, Some(1)),
            (86_400 + 3_661, Some(1)),
            (1_798_346_210, Some(1)),
            (1_798_346_300, Some(0)),
            (1_798_346_400, None),
        ]
        .into_iter()
        .for_each(|(seconds, keys)| save(seconds, keys));
        assert_eq!(names(), "19700102-010101.rdb 20261227-043650.rdb empty.rdb latest");
        save(7, Some(1));
        assert_eq!(names(), "19700101-000007.rdb 20261227-043650.rdb empty.rdb latest");
        assert!(foreign.iter().all(|name| dir.path().join(name).exists()));
    }

    #[test]
    fn the_last_backup_before_a_loss_of_data_stays() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path().into(), ("c", NodeId(1)), 1, 0);
        for (since, seconds) in [(1, 2), (1, 3), (4, 5), (4, 6), (7, 8), (7, 9)] {
            let mut file = directory.new_file();
            file.began_ms = seconds * 1000;
            file.begin(WallTime(since * 1000));
            file.write(b"data".into()).and_then(|()| file.finish(1)).unwrap();
        }
        let mut names = Vec::from_iter(std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().file_name()));
        names.sort();
        assert_eq!(
            names,
            ["c-1-19700101-000003.rdb", "c-1-19700101-000006.rdb", "c-1-19700101-000009.rdb", "c-1-latest"]
        );
    }

    #[test]
    fn a_backup_succeeds_although_an_old_one_cannot_be_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path().into(), ("c", NodeId(1)), 1, 0);
        let [locked, old, new] = [1, 2, 3].map(|second| dir.path().join(format!("c-1-19700101-00000{second}.rdb")));
        // No user can delete a directory as a file.
        std::fs::create_dir(&locked).unwrap();
        std::fs::write(&old, "").unwrap();
        let mut file = NewFile { began_ms: 3000, ..directory.new_file() };
        assert_eq!(file.finish(1), Ok(()));
        assert_eq!([locked, old, new].map(|path| path.exists()), [true, false, true]);
    }

    #[test]
    fn the_newest_backup_of_a_cluster_can_be_of_any_node_but_is_not_empty() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path().into(), ("c", NodeId(1)), 1, 0);
        let newest_with = |names: &str| {
            names.split(' ').for_each(|name| std::fs::write(dir.path().join(name), "").unwrap());
            directory.newest_of_cluster(&*directory.open().unwrap(), 1_798_346_000_000).unwrap()
        };
        assert_eq!(
            newest_with("c-1-empty.rdb c-1-unfinished c-2-1-20990101-000000.rdb cc-1-20990101-000000.rdb"),
            None
        );
        let newest = newest_with("c-3-20261227-043649.rdb c-2-20261227-043650-kept.rdb c-1-20991228-000000.rdb");
        assert_eq!(newest, Some((1_798_346_210_000, "c-2-20261227-043650-kept.rdb".to_owned())));
    }

    #[test]
    fn a_backup_is_due_after_its_interval_and_a_minute_after_a_failure() {
        let directory = Directory::new(PathBuf::new(), ("c", NodeId(1)), 2, 3_600);
        let saved = Status { last_saved_ms: Some(10_000_000), ..Status::default() };
        let failed = Status { save_error: Some((13_600_000, String::new())), ..saved.clone() };
        assert!(directory.is_due(&Status::default(), 0));
        assert_eq!([13_599_999, 13_600_000, 5].map(|now| directory.is_due(&saved, now)), [false, true, true]);
        assert_eq!([13_659_999, 13_660_000].map(|now| directory.is_due(&failed, now)), [false, true]);
    }
}
