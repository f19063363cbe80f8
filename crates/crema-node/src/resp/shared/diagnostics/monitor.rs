//! MONITOR. Without a monitor, a command only reads one flag. No client ever waits for a monitor.

use super::{more, printable};
use crate::clock;
use crate::driver::client::Outbox;
use crate::resp::shared::ClientInfo;
use bytes::Bytes;
use crema_core::command::{ADMIN, Cmd, Command};
use crema_shard::Reservation;
use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, Weak};

/// A monitor is disconnected if its unread lines need more memory.
const MAX_UNREAD_BYTES: usize = 8 * 1024 * 1024;
/// Memory of a line, besides its text.
const LINE_BYTES: usize = 96;
const MAX_ARGS: usize = 64;
const MAX_ARG_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Monitors {
    exist: AtomicBool,
    all: Mutex<Vec<Weak<Monitor>>>,
}

/// Gets lines until it is dropped.
#[derive(Debug)]
pub(crate) struct Monitor {
    client: Arc<ClientInfo>,
    outbox: Arc<Outbox>,
    unread: Mutex<Unread>,
}

#[derive(Debug, Default)]
struct Unread {
    lines: VecDeque<(Bytes, Reservation)>,
    bytes: usize,
}

impl Monitor {
    pub(crate) fn start(shared: &super::Diagnostics, client: Arc<ClientInfo>, outbox: Arc<Outbox>) -> Arc<Monitor> {
        let monitor = Arc::new(Monitor { client, outbox, unread: Mutex::default() });
        let mut all = shared.monitors.all.lock().expect("no panic while held");
        all.retain(|monitor| monitor.strong_count() > 0);
        all.push(Arc::downgrade(&monitor));
        shared.monitors.exist.store(true, Relaxed);
        monitor
    }

    /// The next encoded line, and the memory that is reserved for it.
    pub(crate) fn take(&self) -> Option<(Bytes, Reservation)> {
        let mut unread = self.unread.lock().expect("no panic while held");
        let (line, reservation) = unread.lines.pop_front()?;
        unread.bytes -= line.len() + LINE_BYTES;
        Some((line, reservation))
    }

    /// Returns whether the monitor is still connected.
    fn add(&self, line: &Bytes) -> bool {
        let (mut unread, size) = (self.unread.lock().expect("no panic while held"), line.len() + LINE_BYTES);
        let Some(reservation) =
            self.client.account.reserve(size as u64).filter(|_| unread.bytes + size <= MAX_UNREAD_BYTES)
        else {
            tracing::warn!(
                client = %self.client.peer,
                "disconnected a MONITOR client that reads too slowly. Write its output to a file, or use HOTKEYS"
            );
            self.client.disconnect();
            return false;
        };
        unread.bytes += size;
        unread.lines.push_back((line.clone(), reservation));
        if unread.lines.len() == 1 {
            // Wakes the connection.
            self.outbox.deliver([]);
        }
        true
    }
}

impl Monitors {
    #[inline]
    pub(crate) fn exist(&self) -> bool {
        self.exist.load(Relaxed)
    }

    /// Leaves out commands for operators, as Redis does: CONFIG SET can contain a password.
    #[cold]
    pub(crate) fn show(&self, command: &Command<'_>, sender: &dyn Display) {
        if command.row.has(ADMIN) {
            return;
        }
        let line = Bytes::copy_from_slice(line(command, sender).as_bytes());
        let mut all = self.all.lock().expect("no panic while held");
        all.retain(|monitor| monitor.upgrade().is_some_and(|monitor| monitor.add(&line)));
        self.exist.store(!all.is_empty(), Relaxed);
    }
}

fn line(command: &Command<'_>, sender: &dyn Display) -> String {
    let Command { row, args, caller, .. } = *command;
    let is_secret = |i: usize, arg: &[u8]| match row.cmd {
        Cmd::Auth => i > 0,
        Cmd::Hello => i > 1 || i == 1 && !matches!(arg, b"2" | b"3"),
        _ => false,
    };
    let word = |(i, arg)| if is_secret(i, arg) { "(redacted)".to_owned() } else { printable(arg, MAX_ARG_BYTES) };
    let mut words: Vec<String> = args.from(0).take(MAX_ARGS).enumerate().map(word).collect();
    words.extend((args.len() > MAX_ARGS).then(|| more(args.len() - MAX_ARGS, "arguments")));
    let ms = clock::now().wall.0;
    format!("+{}.{:03}000 [{} {sender}] \"{}\"\r\n", ms / 1000, ms % 1000, caller.db, words.join("\" \""))
}
