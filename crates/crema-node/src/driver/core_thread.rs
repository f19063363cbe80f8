//! The thread that runs the driver's loop and the connections to other nodes.
//!
//! Switches between threads cost more than the work for a small write. So everything on its way through a node shares
//! one thread: frames from peers, the [`Host`](crema_shard::Host), and frames to peers. Long work runs elsewhere.

use crate::system::Thread;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// A thread with a tokio runtime of its own. It ends when the last clone is dropped, together with its tasks.
#[derive(Clone, Debug)]
pub struct CoreThread {
    handle: Handle,
    /// It is set when the thread has started.
    thread: Arc<OnceLock<Thread>>,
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
            return Ok(CoreThread { handle, thread: Arc::default(), _running: Arc::new(oneshot::channel().0) });
        }
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (running, ended) = oneshot::channel::<()>();
        let thread = Arc::<OnceLock<Thread>>::default();
        let this_thread = thread.clone();
        std::thread::Builder::new().name("crema-core".to_owned()).spawn(move || {
            this_thread.get_or_init(Thread::current);
            let _ = runtime.block_on(ended);
            // Does not wait for a name lookup.
            runtime.shutdown_background();
        })?;
        Ok(CoreThread { handle, thread, _running: Arc::new(running) })
    }

    /// Runs tasks on the thread.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// For how long it has worked, or has waited for a processor. That includes its connections, and not only the driver.
    ///
    /// If the system does not report this, tokio's figure takes its place. That lacks the waits after a wake-up.
    pub(crate) fn busy_time(&self) -> Duration {
        let Some(thread) = self.thread.get() else { return Duration::ZERO };
        thread.runnable_time().unwrap_or_else(|| self.handle.metrics().worker_total_busy_duration(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    #[test]
    fn the_work_of_each_task_counts_as_busy_time() {
        const WORK: Duration = Duration::from_millis(200);
        let core = CoreThread::start().unwrap();
        let (done, ended) = std::sync::mpsc::channel();
        core.handle().spawn(async move {
            let began = Instant::now();
            while began.elapsed() < WORK {}
            // The figures are current once the thread has slept.
            tokio::time::sleep(Duration::from_millis(1)).await;
            done.send(()).unwrap();
        });
        ended.recv().unwrap();
        assert!(core.busy_time() >= WORK / 2, "{:?}", core.busy_time());
    }
}
