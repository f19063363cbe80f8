//! How the node's other parts use the driver.

use crate::driver::client::{Client, Stopped};
use crate::driver::core_thread::CoreThread;
use crate::driver::{DriverStats, Input, Inputs, Recover};
use crema_core::{NodeId, ShardId};
use crema_shard::{HostStatus, RecoverResult, RoutingView, VoterError, VoterResult};
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;

/// Sends inputs to the driver. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DriverHandle {
    pub(super) inputs: Inputs,
    pub(super) client: Client,
    pub(super) stats: Arc<DriverStats>,
    pub(super) task: Arc<Mutex<Option<tokio::task::JoinHandle<()>>>>,
    /// Keeps the thread running. `None` in tests without a driver.
    pub(super) core: Option<CoreThread>,
}

impl DriverHandle {
    /// The interface for clients.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// The routing view, without a lock.
    pub fn view(&self) -> Arc<RoutingView> {
        self.client.view().clone()
    }

    pub(crate) fn core(&self) -> Option<&CoreThread> {
        self.core.as_ref()
    }

    /// The metrics.
    pub fn stats(&self) -> &Arc<DriverStats> {
        &self.stats
    }

    /// The channel to the driver.
    pub fn inputs(&self) -> &Inputs {
        &self.inputs
    }

    /// Whether the driver runs.
    pub fn is_running(&self) -> bool {
        self.task.lock().expect("no panic while held").as_ref().is_some_and(|t| !t.is_finished())
    }

    /// Sends an input. Waits while the queue is full.
    pub async fn send(&self, input: Input) -> Result<(), Stopped> {
        self.inputs.send_async(input).await
    }

    /// The host's status.
    pub async fn status(&self) -> Result<HostStatus, Stopped> {
        let (reply, answer) = oneshot::channel();
        self.send(Input::Status(reply)).await?;
        answer.await.map_err(|_| Stopped)
    }

    /// Shards that would lose their quorum if this node stopped now.
    pub async fn shards_at_risk(&self) -> Result<Vec<ShardId>, Stopped> {
        let (reply, answer) = oneshot::channel();
        self.send(Input::ShardsAtRisk(reply)).await?;
        answer.await.map_err(|_| Stopped)
    }

    /// Re-creates the groups that lost their majority, or only lists them. Takes at most 30 s. Only one recovery can
    /// run.
    pub async fn recover(&self, what: Recover) -> Result<RecoverResult, Stopped> {
        let (reply, answer) = oneshot::channel();
        self.send(Input::Recover(what, reply)).await?;
        answer.await.map_err(|_| Stopped)
    }

    /// Changes whether these nodes may hold replicas: all of them or none. Returns when the change is committed or
    /// refused, or after a timeout. Replicas move later.
    pub async fn change_voters(&self, nodes: Vec<NodeId>, approved: bool) -> VoterResult {
        let (reply, answer) = oneshot::channel();
        self.send(Input::Voters(nodes, approved, reply)).await.map_err(|Stopped| VoterError::Stopped)?;
        // The driver stopped before it answered.
        answer.await.unwrap_or(Err(VoterError::Unknown))
    }

    /// Starts a planned stop, which ends with [`crate::driver::NodeEvent::Drained`].
    pub async fn drain(&self) -> Result<(), Stopped> {
        self.send(Input::Drain).await
    }

    /// See [`crema_shard::Input::HurryDrain`].
    pub(crate) async fn hurry_drain(&self) -> Result<(), Stopped> {
        self.send(Input::HurryDrain).await
    }

    /// Stops the loop after its current round and waits for it. Drain the listeners first: requests in flight get no
    /// answer.
    pub async fn stop(&self) {
        let _ = self.send(Input::Stop).await;
        let task = self.task.lock().expect("no panic while held").take();
        if let Some(task) = task {
            // `DriverDied` already reported a panic.
            let _ = task.await;
        }
    }
}

#[cfg(feature = "sim")]
impl DriverHandle {
    /// For a simulated node. There is no task to wait for.
    pub(crate) fn simulated(inputs: Inputs, client: Client) -> DriverHandle {
        DriverHandle { inputs, client, stats: Arc::default(), task: Arc::default(), core: None }
    }
}

#[cfg(test)]
impl DriverHandle {
    pub(crate) fn played(inputs: Inputs, view: RoutingView) -> DriverHandle {
        let view = Arc::new(arc_swap::ArcSwap::from_pointee(view));
        let client = Client::new(inputs.clone(), view, crema_shard::Ledger::new(u64::MAX));
        DriverHandle { inputs, client, stats: Arc::default(), task: Arc::default(), core: None }
    }
}
