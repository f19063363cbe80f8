//! The backups in `backup_dir`: their names, their schedule, and how many stay.
//!
//! ```text
//! CLUSTER-NODE-YYYYMMDD-HHMMSS.rdb   a complete backup, with the time of its start in UTC
//! CLUSTER-NODE-YYYYMMDD-HHMMSS-kept.rdb   the last one before the cluster lost its data. Only an operator deletes it.
//! CLUSTER-NODE-empty.rdb             the last one without keys. It replaces no other, because all data may just be lost.
//! CLUSTER-NODE-unfinished            is being written
//! ```

use super::{Backups, Sink, Status};
use crate::clock;
use crate::disk::{create_dir, create_file, sync_dir_if_supported};
use crate::driver::client::Client;
use crema_core::{NodeId, WallTime};
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

const CHECK_PERIOD: Duration = Duration::from_millis(200);
/// After a failure, unless the interval is shorter.
const RETRY_MS: u64 = 60_000;
/// With more unsynced bytes, the last sync would delay the log on the same disk.
const SYNC_BYTES: usize = 32 << 20;
const EMPTY: &str = "empty.rdb";

#[derive(Clone, Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    /// Nodes and clusters can share a directory.
    prefix: String,
    keep: usize,
    /// 0 without periodic backups.
    interval_ms: u64,
}

impl Directory {
    pub(crate) fn new(path: PathBuf, (cluster, node): (&str, NodeId), keep: usize, interval_s: u64) -> Directory {
        let plain = cluster.chars().take(100).map(|c| if c.is_ascii_alphanumeric() || c == '-' { c } else { '_' });
        let prefix = format!("{}-{node}-", String::from_iter(plain));
        Directory { path, prefix, keep, interval_ms: interval_s.saturating_mul(1000) }
    }

    fn file(&self, end: &str) -> PathBuf {
        self.path.join(format!("{}{end}", self.prefix))
    }

    /// This node's backups with keys, the oldest first.
    fn list(&self) -> Vec<PathBuf> {
        let is_own = |name: &str| {
            let time = name.strip_prefix(&self.prefix).and_then(|rest| rest.strip_suffix(".rdb")?.split_once('-'));
            time.is_some_and(|(day, time)| {
                (day.len(), time.len()) == (8, 6) && day.bytes().chain(time.bytes()).all(|b| b.is_ascii_digit())
            })
        };
        let all = std::fs::read_dir(&self.path).into_iter().flatten().flatten();
        let mut own =
            Vec::from_iter(all.filter(|file| file.file_name().to_str().is_some_and(is_own)).map(|file| file.path()));
        own.sort();
        own
    }

    /// When the newest backup was written.
    pub(super) fn newest_ms(&self) -> Option<u64> {
        let written = |path: PathBuf| path.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok();
        let newest = self.list().into_iter().chain([self.file(EMPTY)]).filter_map(written).max()?;
        Some(newest.as_millis() as u64)
    }

    pub(super) fn new_file(&self) -> NewFile {
        NewFile { directory: self.clone(), began_ms: clock::now().wall.0, since_ms: 0, file: None, unsynced: 0 }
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
    let Some(directory) = backups.directory.as_ref().filter(|directory| directory.interval_ms > 0) else { return };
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

pub(super) struct NewFile {
    directory: Directory,
    began_ms: u64,
    /// See [`Sink::begin`].
    since_ms: u64,
    /// The thread of the backup creates it.
    file: Option<File>,
    unsynced: usize,
}

impl NewFile {
    fn path(&self) -> PathBuf {
        self.directory.file("unfinished")
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.file.is_none() {
            create_dir(&self.directory.path)?;
            self.file = Some(create_file(&self.path())?);
        }
        self.unsynced += bytes.len();
        self.file.iter().try_for_each(|mut file| file.write_all(bytes))?;
        if self.unsynced >= SYNC_BYTES {
            self.unsynced = 0;
            self.file.iter().try_for_each(File::sync_data)?;
        }
        Ok(())
    }

    fn publish(&mut self, keys: u64) -> io::Result<()> {
        let path = self.directory.file(&if keys == 0 { EMPTY.to_owned() } else { dated(self.began_ms)? });
        // A cluster that has started again without its data would replace all good backups.
        let first_own = self.directory.file(&dated(self.since_ms)?);
        if let Some(last) = self.directory.list().pop().filter(|last| *last < first_own && keys > 0) {
            std::fs::rename(
                &last,
                last.with_file_name(format!("{}-kept.rdb", last.file_stem().unwrap_or_default().display())),
            )?;
        }
        self.file.iter().try_for_each(File::sync_all)?;
        std::fs::rename(self.path(), &path)?;
        // The older ones stay after a failure, so each further attempt would add a file.
        sync_dir_if_supported(&self.directory.path).inspect_err(|_| _ = std::fs::remove_file(&path))?;
        // After the clock was set back, the new one is not the last by its name.
        let others = self.directory.list().into_iter().filter(|other| *other != path && keys > 0);
        others.rev().skip(self.directory.keep.saturating_sub(1)).try_for_each(std::fs::remove_file)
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
        self.file = None;
        true
    }

    fn finish(&mut self, keys: u64) -> Result<(), String> {
        self.publish(keys).map_err(|error| self.explain(error))
    }

    fn discard(&mut self) {
        // The next backup overwrites it anyway.
        let _ = std::fs::remove_file(self.path());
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
        assert_eq!(names(), "19700102-010101.rdb 20261227-043650.rdb empty.rdb");
        save(7, Some(1));
        assert_eq!(names(), "19700101-000007.rdb 20261227-043650.rdb empty.rdb");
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
        assert_eq!(names, ["c-1-19700101-000003-kept.rdb", "c-1-19700101-000006-kept.rdb", "c-1-19700101-000009.rdb"]);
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
