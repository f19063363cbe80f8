//! The thread that runs the driver's loop and the connections to other nodes.
//!
//! Switches between threads cost more than the work for a small write. So everything on its way through a node shares
//! one thread: frames from peers, the [`Host`](crema_shard::Host), and frames to peers. Long work runs elsewhere.

use std::io;
use std::sync::Arc;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// A thread with a tokio runtime of its own. It ends when the last clone is dropped, together with its tasks.
#[derive(Clone, Debug)]
pub struct CoreThread {
    handle: Handle,
    /// The thread waits for the end of this channel.
    _running: Arc<oneshot::Sender<()>>,
}

impl CoreThread {
    /// Starts the thread.
    ///
    /// # Errors
    /// The system cannot start a thread.
    pub fn start() -> io::Result<CoreThread> {
        // Each runtime has a clock of its own, and the nodes of a test need the same one.
        #[cfg(test)]
        if let Some(handle) = crate::testing::paced_runtime() {
            return Ok(CoreThread { handle, _running: Arc::new(oneshot::channel().0) });
        }
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (running, ended) = oneshot::channel::<()>();
        std::thread::Builder::new().name("crema-core".to_owned()).spawn(move || {
            let _ = runtime.block_on(ended);
            // Does not wait for a name lookup.
            runtime.shutdown_background();
        })?;
        Ok(CoreThread { handle, _running: Arc::new(running) })
    }

    /// Runs tasks on the thread.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}
