//! Frees large tables and collections on another thread: a million keys take about 0.1 s.

use crema_core::collection;
use crossbeam::channel::Sender;
use std::io;
use std::thread::JoinHandle;

pub(super) struct Garbage {
    to: Option<Sender<collection::Garbage>>,
    thread: Option<JoinHandle<()>>,
}

impl Garbage {
    pub(super) fn start() -> io::Result<Garbage> {
        let (to, from) = crossbeam::channel::unbounded::<collection::Garbage>();
        let thread =
            std::thread::Builder::new().name("crema-garbage".to_owned()).spawn(move || from.iter().for_each(drop))?;
        Ok(Garbage { to: Some(to), thread: Some(thread) })
    }

    pub(super) fn take(&self, garbage: &mut Vec<collection::Garbage>) {
        for memory in garbage.drain(..) {
            if let Some(to) = &self.to {
                let _ = to.send(memory);
            }
        }
    }
}

impl Drop for Garbage {
    fn drop(&mut self) {
        self.to = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
