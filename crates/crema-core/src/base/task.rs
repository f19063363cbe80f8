//! Work for another thread. Its result depends only on its input, so a replay can do the work when it needs the result.
//!
//! ```text
//!   owner:   Task::new --runner()--> .. the shell reports the end .. --take()--> the result
//!   worker:                  \--> Runner::run
//! ```

use std::cell::Cell;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};

/// Less scratch memory is not announced.
const ANNOUNCED_BYTES: u64 = 1 << 20;

/// See [`set_memory_gate`].
pub type MemoryGate = fn(u64, u64);

thread_local! {
    static MEMORY_GATE: Cell<Option<MemoryGate>> = const { Cell::new(None) };
}

/// Work on this thread calls `gate` with the scratch memory that it has, and with what it is about to add. The gate
/// may block until the process has room. It cannot change a result.
pub fn set_memory_gate(gate: MemoryGate) {
    MEMORY_GATE.set(Some(gate));
}

/// Scratch memory is about to grow from `before` to `after` bytes.
#[inline]
pub(crate) fn announce_memory(before: u64, after: u64) {
    if after / ANNOUNCED_BYTES > before / ANNOUNCED_BYTES {
        MEMORY_GATE.get().inspect(|gate| gate(before, after - before + ANNOUNCED_BYTES));
    }
}

/// A function and its result. Dropping it cancels the function, unless that has started.
pub struct Task<T>(Arc<Mutex<State<T>>>, u64);

enum State<T> {
    New(Box<dyn FnOnce() -> T + Send>),
    Done(T),
    Gone,
}

/// Runs a [`Task`] of any type.
#[derive(Clone)]
pub struct Runner(Weak<dyn Run>, u64);

trait Run: Send + Sync {
    fn run(&self);
}

impl<T: Send + 'static> Task<T> {
    /// Runs nothing yet.
    pub fn new(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
        Task::needing(0, work)
    }

    /// The same for work that allocates at least so many bytes.
    pub fn needing(bytes: u64, work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
        Task(Arc::new(Mutex::new(State::New(Box::new(work)))), bytes)
    }

    /// For a worker thread.
    pub fn runner(&self) -> Runner {
        Runner(Arc::downgrade(&self.0) as Weak<Mutex<State<T>>>, self.1)
    }

    /// Does the work, or waits for it, unless a runner has finished. `None` if the work has panicked on another thread.
    pub fn take(self) -> Option<T> {
        self.0.run();
        let state = std::mem::replace(&mut *self.0.lock().ok()?, State::Gone);
        if let State::Done(result) = state { Some(result) } else { None }
    }
}

impl<T: Send> Run for Mutex<State<T>> {
    fn run(&self) {
        let Ok(mut state) = self.lock() else { return };
        *state = match std::mem::replace(&mut *state, State::Gone) {
            State::New(work) => State::Done(work()),
            other => other,
        };
    }
}

impl Runner {
    /// See [`Task::needing`].
    pub fn needed_bytes(&self) -> u64 {
        self.1
    }

    /// Takes as long as the work does.
    pub fn run(&self) {
        self.0.upgrade().inspect(|task| task.run());
    }
}

impl<T> fmt::Debug for Task<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Task")
    }
}

impl fmt::Debug for Runner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Runner")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    #[test]
    fn a_task_runs_once_and_not_after_it_was_dropped() {
        static RUNS: AtomicU32 = AtomicU32::new(0);
        let new = || Task::new(|| RUNS.fetch_add(1, Relaxed));
        let task = new();
        task.runner().run();
        assert_eq!((task.take(), new().take()), (Some(0), Some(1)));
        let runner = new().runner();
        runner.run();
        assert_eq!(RUNS.load(Relaxed), 2);
    }
}
