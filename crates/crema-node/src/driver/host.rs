//! The [`Host`] of a running node, and the recorder of its events, if there is one.

use crate::clock;
use crate::driver::HostInterface;
use crate::driver::recording::{RecordOptions, Recorder};
use crema_core::{MonoTime, Now, ShardId};
use crema_shard::group::durable::Recovered;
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
    /// Starts a host with the replicas that were on disk.
    ///
    /// # Errors
    /// A sentence that says why the data or the file of the recording cannot be used.
    pub fn start(
        config: HostConfig,
        recovered: Vec<Recovered>,
        record: Option<RecordOptions>,
    ) -> Result<NodeHost, String> {
        let Some(options) = record else {
            return Ok(NodeHost { host: Host::recovered(config, recovered, clock::now())?, recorder: None });
        };
        let mut recorder = Recorder::create(options)?;
        let host = recording::start(config, recovered, clock::now(), |event| recorder.write_start(event))?;
        Ok(NodeHost { host, recorder: Some(recorder) })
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
