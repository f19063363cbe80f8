//! The [`Host`] of a running node, and the recorder of its events, if there is one.

use crate::clock;
use crate::driver::HostInterface;
use crate::driver::data_on_disk::DataOnDisk;
use crate::driver::recording::{RecordOptions, Recorder};
use crema_core::{MonoTime, Now, ShardId};
use crema_shard::group::durable::{DataInMemory, StoredData};
use crema_shard::recording::{self, Event};
use crema_shard::shape::{Change, Objection};
use crema_shard::{Account, ConnId, Effects, Host, HostConfig, HostStatus, Input, RoutingView};
use std::borrow::Cow;
use std::sync::Arc;

/// See the module documentation.
pub struct NodeHost {
    host: Host,
    recorder: Option<Recorder>,
}

impl NodeHost {
    /// Starts a host with the replicas that are on disk. Reading them can take minutes.
    ///
    /// # Errors
    /// A sentence that says why the data or the file of the recording cannot be used.
    pub fn start(
        config: HostConfig,
        stored: Option<DataOnDisk>,
        record: Option<RecordOptions>,
    ) -> Result<NodeHost, String> {
        let has_replicas = stored.as_ref().is_some_and(DataOnDisk::has_replicas);
        let mut disk: Box<dyn StoredData> = match stored {
            Some(disk) => Box::new(disk),
            None => Box::new(DataInMemory::default()),
        };
        let (now, mut recorder) = (clock::now(), record.map(Recorder::create).transpose()?);
        let host = match &mut recorder {
            Some(recorder) => recording::start(config, &mut *disk, now, |event| recorder.write_start(event)),
            None => Host::recovered(config, &mut *disk, now),
        };
        let host = host.map_err(|why| format!("the data directory cannot be used: {why}"))?;
        if has_replicas {
            tracing::info!(took = ?clock::mono().since(now.mono), "read all replicas from disk");
        }
        Ok(NodeHost { host, recorder })
    }

    /// [`Host::view`].
    pub fn view(&self) -> Arc<RoutingView> {
        self.host.view()
    }

    fn record(&mut self, event: &Event<'_>) {
        if let Some(recorder) = &mut self.recorder
            && !recorder.write(event)
        {
            self.recorder = None;
        }
    }
}

/// Events are recorded before the host gets them, because it may panic.
impl HostInterface for NodeHost {
    fn connection_opened(&mut self, conn: ConnId, account: Arc<Account>) {
        self.record(&Event::ConnectionOpened(conn));
        self.host.connection_opened(conn, account);
    }
    fn handle(&mut self, now: Now, input: Input) {
        self.record(&Event::Input(now, Cow::Borrowed(&input)));
        self.host.handle(now, input);
    }
    fn next_tick(&self) -> MonoTime {
        self.host.next_tick()
    }
    fn tick_input(&self) -> Input {
        self.host.tick_input()
    }
    fn poll(&mut self, now: Now, effects: &mut Effects) {
        self.record(&Event::Poll(now));
        self.host.poll(now, effects);
        if self.recorder.is_some() {
            self.record(&Event::Effects(recording::digest(effects)));
        }
    }
    fn objection_to(&self, change: Change, now: Now) -> Option<Objection> {
        self.host.objection_to(change, now)
    }
    fn shards_at_risk(&self) -> Vec<ShardId> {
        self.host.shards_at_risk()
    }
    fn status(&self) -> HostStatus {
        self.host.status()
    }
}
