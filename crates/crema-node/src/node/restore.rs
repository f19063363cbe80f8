//! Restores the newest backup into a new or emptied cluster. See `docs/design/backup.md`.
//!
//! ```text
//!   no stage --the cluster has keys, or there is no backup-----------------------> Over
//!            \--one node wins--> Running --that node: check, load keys and users--/
//! ```

use crate::backup::names::{Backup, History};
use crate::backup::restore_gate::Stage;
use crate::clock;
use crate::import::client::Client;
use crate::import::cluster::Cluster;
use crate::import::memory::Memory;
use crate::import::restore::Restore;
use crate::import::{Done, failed, now_ms};
use crate::resp::server::ProgramListener;
use crate::units;
use bytes::Bytes;
use crema_core::Reply;
use crema_shard::client::request::Request;
use crema_shard::message::shared::{Change, Edits, Name};
use crema_shard::{ClientResult, RoutingView, Token};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// After an attempt. It doubles with each failure, because each may download a backup.
const PAUSE: RangeInclusive<Duration> = Duration::from_millis(200)..=Duration::from_secs(60);

const HAS_KEYS: &str = "The cluster has keys, so it restores no backup.";
const UNMARK: &str = "To restore them, delete the file that ends with -is-a-copy.txt";

pub(super) async fn restore_when_empty(node: ProgramListener, mut view_changed: watch::Receiver<()>) {
    let (gate, mut pause) = (&node.front.backups.restore, *PAUSE.start());
    loop {
        let view = Arc::clone(&node.client.view());
        let may_return = |other| view.nodes.get(&other).is_some_and(|route| route.approved || route.live);
        let is_voter = view.nodes.get(&view.this).is_some_and(|route| route.approved);
        match Stage::of(&view) {
            _ if !gate.holds(&view) || view.not_ready.is_some() || view.is_behind => {}
            Some(Stage::Running { node, .. }) if node != view.this && may_return(node) => {
                gate.report(format!("node {node} restores a backup"));
            }
            // Others would take over as soon as this node pauses.
            Some(Stage::Running { node, .. }) if node != view.this && !is_voter => {}
            None if !is_voter => {}
            _ => {
                let entry = view.shared.entries.get(&Name::Restore).cloned();
                let mut attempt = Attempt { node: node.clone(), view, entry };
                let result = tokio::task::spawn_blocking(move || attempt.run()).await;
                if let Err(why) = result.unwrap_or_else(|error| Err(failed(error.to_string()))) {
                    let advice = "It tries again. To serve without the backup, start the nodes without restore_backup";
                    let news = format!("the restore of a backup has failed: {why}. {advice}");
                    tracing::warn!("{news}");
                    gate.report(news);
                    pause = (pause * 2).min(*PAUSE.end());
                }
                tokio::time::sleep(pause).await;
                continue;
            }
        }
        if view_changed.changed().await.is_err() {
            return;
        }
    }
}

/// It blocks its thread.
struct Attempt {
    node: ProgramListener,
    view: Arc<RoutingView>,
    /// What the table must still have.
    entry: Option<Bytes>,
}

impl Attempt {
    fn run(&mut self) -> Done {
        let (front, this, mut cluster) = (self.node.front.clone(), self.view.this, self.cluster());
        let has_written = matches!(Stage::of(&self.view), Some(Stage::Running { has_written: true, .. }));
        let Some(directory) = &front.backups.source else {
            return self
                .end(format!("Node {this} has given up its restore. The cluster may have a part of the backup."));
        };
        if !has_written && cluster.count_keys()? > 0 {
            return self.end(HAS_KEYS.to_owned());
        }
        let place = directory.path.display();
        let unreadable = |error: io::Error| failed(format!("cannot read {place}: {error}"));
        let store = directory.open().map_err(unreadable)?;
        let catalog = directory.catalog(&*store).map_err(unreadable)?;
        let chosen = catalog.to_restore(History::of(&self.view), now_ms());
        let ignored = catalog.ignored(chosen).map(|other| &other.name);
        let Backup { name, began_ms, .. } = match (chosen, ignored) {
            (Some(backup), _) => backup,
            (None, Some(other)) => {
                return Err(failed(format!("{place} has only backups of a copy, such as {other}. {UNMARK}")));
            }
            (None, None) if has_written => return Err(failed(format!("{place} has no backup any more"))),
            (None, None) if front.backups.directory.as_ref().is_none_or(|own| own.path != directory.path) => {
                return Err(failed(format!("{place} has no backup of this cluster: check restore_from and cluster")));
            }
            (None, None) => return self.end(format!("The cluster starts empty, because {place} has no backup of it.")),
        };
        // An outdated view, or a late end of an earlier attempt, must not let it write beside clients.
        let attempt = self.view.shared.revision;
        if !self.advance(Stage::Running { node: this, attempt, has_written }) {
            return Ok(());
        }
        let backup = format!("{name}, which is {} old", units::seconds(now_ms().saturating_sub(*began_ms) / 1000));
        front.backups.restore.report(format!("this node restores {backup}"));
        let restore = Restore { open: &|| store.read(name), memory: Memory::ask(&mut cluster)? };
        let content = restore
            .check()
            .map_err(|why| failed(format!("{name}: {why}. Without this file, it takes the one before")))?;
        self.check_room(content.bytes, &restore.memory)?;
        // Nodes without the setting have served until they saw the stage.
        if !has_written && cluster.count_keys()? > 0 {
            return self.end(HAS_KEYS.to_owned());
        }
        if !self.advance(Stage::Running { node: this, attempt, has_written: true }) {
            return Ok(());
        }
        if has_written {
            cluster.flush()?;
        }
        content.users.iter().try_for_each(|user| cluster.set_user(user))?;
        content.removed_users.iter().try_for_each(|name| cluster.call(0, &[b"ACL", b"DELUSER", name], |_| Ok(())))?;
        let keys = restore.load(&cluster, self.view.shards.iter().map(|shard| shard.range.start).collect())?;
        let keys = units::counted(keys as usize, "key");
        let note = ignored.map(|other| format!(" It has ignored {other}, which another cluster has written."));
        let event = format!("Node {this} has restored {keys} from {backup}.{}", note.unwrap_or_default());
        self.end_as(Stage::Restored { generation: self.view.generation }, event)
    }

    /// The backup of a full cache can exceed the limit a little, and eviction takes care of that.
    fn check_room(&self, bytes: u64, memory: &Memory) -> Done {
        let voters = self.view.nodes.values().filter(|route| route.approved).count().max(1) as u64;
        let replicas = self.view.shards.iter().map(|shard| shard.replicas.len() as u64).min().unwrap_or(1);
        let needed = bytes * replicas.min(voters) / voters;
        let evicted = if self.node.front.memory().eviction.is_some() { needed / 4 } else { 0 };
        if needed - evicted <= memory.most_bytes {
            return Ok(());
        }
        let [needed, most] = [needed, memory.most_bytes].map(units::bytes);
        Err(failed(format!("a node needs {needed} for its keys, and has {most}: raise max_memory, or add voters")))
    }

    fn cluster(&self) -> Cluster {
        let node = self.node.clone();
        Cluster::new(vec!["this node".to_owned()], move |_| match node.runtime.block_on(node.connect()) {
            Ok(pipe) => Ok(Client::over_task(Box::new(pipe), node.runtime.clone())),
            Err(stopped) => Err(io::Error::new(io::ErrorKind::Unsupported, stopped)),
        })
    }

    fn end(&mut self, event: String) -> Done {
        self.end_as(Stage::Over, event)
    }

    fn end_as(&mut self, last: Stage, event: String) -> Done {
        if self.advance(last) {
            self.node.front.telemetry.operator_change(event);
        }
        Ok(())
    }

    /// `false` if another node was faster, or if the outcome is unknown.
    fn advance(&mut self, next: Stage) -> bool {
        let [edits, read] =
            [Some(next.encode()), self.entry.replace(next.encode())].map(|entry| Edits(vec![(Name::Restore, entry)]));
        let request = Request::change(Change { edits, read, count: None }.request());
        let ProgramListener { client, front, runtime } = &self.node;
        let result =
            runtime.block_on(client.call(|conn| request.of(conn, Token(0), 0, clock::mono().after(front.deadline))));
        matches!(result, Some(ClientResult::Reply(Reply::Ok)))
    }
}
