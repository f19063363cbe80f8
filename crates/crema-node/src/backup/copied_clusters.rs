//! Watches `backup_dir` for other clusters with the same name, and marks the younger ones as copies.
//!
//! A copy cannot know that it is one: it starts exactly as its original would after a loss of data. Only the original
//! knows that it still runs.

use super::Backups;
use super::catalog::{Catalog, Role};
use super::directory::Directory;
use super::names::History;
use super::store::{Store, in_bucket};
use crate::clock;
use crate::driver::client::Client;
use crema_core::MonoTime;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

const PERIOD_ON_DISK: Duration = Duration::from_secs(1);
/// Each request costs money.
const PERIOD_IN_BUCKET: Duration = Duration::from_secs(10);
/// The thread rests so many times as long as it has worked, because a directory can have very many files.
const REST_FACTOR: u32 = 20;
const MAX_REST: Duration = Duration::from_secs(60);
/// An older cluster that has not marked a history for so long has ended.
const PROOF_TIME: Duration = Duration::from_secs(3600);

const MARKER_TEXT: &str = "\
The cluster with this history in the names of its backups began while an older cluster with the same name was running.
So it counts as a copy, and no new cluster restores its backups. If it has replaced the older one, delete this file.
";

const ANNOUNCEMENT_TEXT: &str = "A cluster with this history uses this place, and has no backup here yet.\n";

/// Its thread ends after this future is dropped.
pub(crate) async fn watch(backups: Arc<Backups>, driver: Client) {
    let Some(directory) = backups.directory.clone() else { return };
    let period = if in_bucket(&directory.path).is_some() { PERIOD_IN_BUCKET } else { PERIOD_ON_DISK };
    let (_runs, ended) = mpsc::channel::<()>();
    let work = move || {
        // A node that has outlived its cluster must not mark the successor.
        let running = || History::of(&driver.view()).filter(|_| is_in_cluster(&driver));
        let (mut watcher, mut rest, mut has_failed) = (Watcher::new(directory), Duration::ZERO, false);
        while ended.recv_timeout(rest) == Err(RecvTimeoutError::Timeout) {
            let began = clock::mono();
            let result = watcher.look(running, began);
            match &result {
                Ok(Some(role)) => backups.lock().role = Some(*role),
                Err(error) if !has_failed => {
                    tracing::warn!("cannot look for other clusters in {}: {error}", watcher.directory.path.display());
                }
                _ => {}
            }
            has_failed = result.is_err();
            let least = if matches!(result, Ok(None)) { PERIOD_ON_DISK } else { period };
            rest = (clock::mono().since(began) * REST_FACTOR).clamp(least, MAX_REST);
        }
    };
    match std::thread::Builder::new().name("crema-copies".to_owned()).spawn(work) {
        Ok(_) => std::future::pending().await,
        Err(error) => tracing::warn!("cannot start the thread that looks for other clusters in backup_dir: {error}"),
    }
}

fn is_in_cluster(driver: &Client) -> bool {
    let view = driver.view();
    view.not_ready.is_none() && !view.is_behind
}

struct Watcher {
    directory: Directory,
    /// It stays open, because a bucket keeps its credentials.
    store: Option<Box<dyn Store>>,
    /// Of the first listing. A history that writes nothing later may have ended, and only look younger by a wrong clock.
    earlier: Option<BTreeMap<History, u64>>,
    /// Since when others can see a backup of this history.
    visible: Option<(History, MonoTime)>,
}

impl Watcher {
    fn new(directory: Directory) -> Watcher {
        Watcher { directory, store: None, earlier: None, visible: None }
    }

    /// `running` gives the history of this cluster while it works.
    fn look(&mut self, running: impl Fn() -> Option<History>, now: MonoTime) -> io::Result<Option<(History, Role)>> {
        if self.earlier.is_some() && running().is_none() {
            return Ok(None);
        }
        let store = self.store.take().map_or_else(|| self.directory.open(), Ok)?;
        let result = self.look_into(&*store, running, now);
        self.store = Some(store);
        result
    }

    fn look_into(
        &mut self,
        store: &dyn Store,
        running: impl Fn() -> Option<History>,
        now: MonoTime,
    ) -> io::Result<Option<(History, Role)>> {
        let catalog = match self.directory.catalog(store) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Catalog::new(&self.directory.names, std::iter::empty())
            }
            result => result?,
        };
        let histories = catalog.histories();
        let earlier = self.earlier.get_or_insert_with(|| histories.clone());
        // Only now is it sure that this cluster has run after the others have begun.
        let Some(own) = running() else { return Ok(None) };
        let Directory { names, node, path, .. } = &self.directory;
        let write = |name: &str, text: &str| {
            let mut file = store.create(&format!("{name}-{node}"), name, 0)?;
            file.write_all(text.as_bytes()).and_then(|()| file.publish(name))
        };
        for copy in catalog.unmarked_copies(own).into_iter().filter(|copy| earlier.get(copy) != histories.get(copy)) {
            let (name, place) = (names.copy(copy), path.display());
            write(&name, MARKER_TEXT)?;
            tracing::warn!("another cluster with this name uses {place}. {name} marks it as a copy");
        }
        // The first backup can be far away. By then, the original may have started again, and look younger.
        if !histories.is_empty() && !histories.contains_key(&own) {
            write(&names.announcement(own), ANNOUNCEMENT_TEXT)?;
        }
        let role = self.role(&catalog, own, now);
        for history in catalog.announced.iter().filter(|history| role == Role::Successor && **history <= own) {
            // It is tiny, and does no harm.
            let _ = store.remove(&self.directory.names.announcement(*history));
        }
        Ok(Some((own, role)))
    }

    fn role(&mut self, catalog: &Catalog, own: History, now: MonoTime) -> Role {
        let since = self.visible.filter(|(history, _)| *history == own).map_or(now, |(_, since)| since);
        self.visible = catalog.has_backup_of(own).then_some((own, since));
        match catalog.marker_of(own) {
            Some(marked) => Role::Copy(marked),
            None if self.visible.is_some() && now.since(since) >= PROOF_TIME => Role::Successor,
            None => Role::Unproven,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::names::Content;
    use crema_core::{ClusterUuid, NodeId, WallTime};

    #[test]
    fn a_cluster_is_a_copy_if_an_older_one_runs_and_otherwise_a_successor_after_an_hour() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path().into(), ("c", NodeId(1)), 1, 0);
        let [older, younger] = [1, 2].map(|n| History::new(WallTime(n), ClusterUuid(n.into())));
        let (mut watcher, start) = (Watcher::new(directory.clone()), clock::mono());
        let mut original = Watcher::new(directory.clone());
        assert_eq!(original.look(|| None, start).unwrap(), None);
        let mut role_after =
            |hours: u32| watcher.look(|| Some(younger), start.after(PROOF_TIME * hours)).unwrap().unwrap().1;
        assert_eq!([0, 1].map(&mut role_after), [Role::Unproven; 2]);
        let backup = directory.names.backup(NodeId(1), 3, Some(younger), Content::Keys).unwrap();
        std::fs::write(dir.path().join(backup), "").unwrap();
        assert_eq!([2, 3].map(&mut role_after), [Role::Unproven, Role::Successor]);

        assert_eq!(original.look(|| None, start).unwrap(), None);
        assert_eq!(role_after(4), Role::Successor);
        assert_eq!(original.look(|| Some(older), start).unwrap(), Some((older, Role::Unproven)));
        assert_eq!(role_after(5), Role::Copy(younger));
    }

    #[test]
    fn a_copy_is_marked_before_its_first_backup_and_an_ended_history_never() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path().into(), ("c", NodeId(1)), 1, 0);
        let histories = [1, 2, 3].map(|n| History::new(WallTime(n), ClusterUuid(n.into())));
        let [original, copy, of_wrong_clock] = histories;
        let backup = directory.names.backup(NodeId(1), 4, Some(of_wrong_clock), Content::Keys).unwrap();
        std::fs::write(dir.path().join(backup), "").unwrap();
        let mut watchers = [original, copy].map(|history| (Watcher::new(directory.clone()), history));
        for _ in 0..2 {
            watchers.iter_mut().for_each(|(watcher, own)| _ = watcher.look(|| Some(*own), clock::mono()).unwrap());
        }
        assert_eq!(
            histories.map(|history| dir.path().join(directory.names.copy(history)).exists()),
            [false, true, false]
        );
    }
}
