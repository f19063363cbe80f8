//! The functions that this node's workers run now, for FUNCTION STATS.

use bytes::BytesMut;
use crema_core::command::OwnedArgs;
use crema_core::resp::encode::{self, Proto};
use crema_core::{MonoTime, Reply};
use std::sync::{Mutex, MutexGuard};
use std::thread::ThreadId;

/// Each with its worker, its start and its command. The oldest comes first.
type Calls = Vec<(ThreadId, MonoTime, OwnedArgs)>;

#[derive(Debug, Default)]
pub(crate) struct RunningFunctions(Mutex<Calls>);

impl RunningFunctions {
    fn calls(&self) -> MutexGuard<'_, Calls> {
        self.0.lock().expect("no panic while held")
    }

    /// This thread runs the FCALL, until the returned guard is dropped.
    #[cfg(feature = "scripts")]
    pub(crate) fn begin(&self, command: crema_core::command::Args<'_>, now: MonoTime) -> impl Drop + use<'_> {
        /// Each call makes a copy, so a large command is cut.
        const MOST_WORDS: usize = 128;
        const MOST_WORD_BYTES: usize = 256;

        struct Running<'a>(&'a RunningFunctions, ThreadId);

        impl Drop for Running<'_> {
            fn drop(&mut self) {
                self.0.calls().retain(|(worker, ..)| *worker != self.1);
            }
        }

        let words = command.from(0).take(MOST_WORDS).map(|word| &word[..word.len().min(MOST_WORD_BYTES)]);
        let (worker, words) = (std::thread::current().id(), OwnedArgs::new(words));
        self.calls().push((worker, now, words));
        Running(self, worker)
    }

    /// The field `running_script`.
    pub(crate) fn oldest(&self, proto: Proto, now: MonoTime) -> Reply {
        let calls = self.calls();
        let Some((_, began, command)) = calls.first() else { return Reply::Nil };
        let (command, mut out) = (command.args(), BytesMut::new());
        encode::map(&mut out, proto, 3);
        [b"name", command.get(1), b"command"].into_iter().for_each(|word| encode::bulk(&mut out, word));
        encode::array(&mut out, command.len());
        command.from(0).for_each(|word| encode::bulk(&mut out, word));
        encode::bulk(&mut out, b"duration_ms");
        encode::int(&mut out, now.since(*began).as_millis() as i64);
        Reply::Encoded(out.freeze())
    }
}
