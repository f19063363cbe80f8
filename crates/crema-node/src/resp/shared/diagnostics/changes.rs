//! Logs the commands that affect all clients, with their sender. The outcome is not known yet at that time.

use super::spelled;
use crate::clock;
use crate::key_text::readable;
use crate::resp::shared::ClientInfo;
use crema_core::command::Command;
use crema_core::{MonoTime, NodeId};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

/// For each command except FLUSHALL. Test suites send some of them thousands of times.
const LINES_PER_MINUTE: u64 = 10;
const MINUTE: Duration = Duration::from_secs(60);
const MAX_ARGS: usize = 8;
const MAX_ARG_BYTES: usize = 64;

/// For each command: the end of its present minute, and how often clients have sent it in this minute.
#[derive(Debug, Default)]
pub(crate) struct Changes(Mutex<BTreeMap<&'static str, (MonoTime, u64)>>);

impl Changes {
    /// The line for the log, if the command gets one.
    pub(crate) fn line(&self, node: NodeId, client: Option<&ClientInfo>, command: &Command<'_>) -> Option<String> {
        let (row, args, db) = (command.row, command.args, command.caller.db);
        let details = match row.name {
            "flushdb" => format!(" for database {db}"),
            "acl|setuser" => format!(" {}", readable(args.get(2), MAX_ARG_BYTES)),
            "acl|deluser" | "acl|unset" | "config|set" | "config|unset" | "client|kill" | "client|pause"
            | "function|delete" => {
                let word = |i: usize| match args.get(i - 1).eq_ignore_ascii_case(b"requirepass") {
                    true => " (redacted)".to_owned(),
                    false => format!(" {}", readable(args.get(i), MAX_ARG_BYTES)),
                };
                (2..args.len()).take(MAX_ARGS).map(word).collect()
            }
            "flushall" | "client|unpause" | "script|flush" | "script|kill" | "function|flush" | "function|kill"
            | "function|load" | "function|restore" => String::new(),
            _ => return None,
        };
        let note = match row.name {
            "flushall" => String::new(),
            name => self.allow(name, clock::mono())?,
        };
        let of_client =
            |client: &ClientInfo| format!("Client {} (user {})", client.peer, readable(&client.user(), MAX_ARG_BYTES));
        let sender = client.map_or("A script".to_owned(), of_client);
        Some(format!("{sender} sent {}{details} to node {node}.{note}", spelled(row.name)))
    }

    /// Returns the end of the line, or `None` if the line must be left out.
    fn allow(&self, name: &'static str, now: MonoTime) -> Option<String> {
        let mut all = self.0.lock().expect("no panic while held");
        let (until, count) = all.entry(name).or_default();
        let mut left_out = 0;
        if now >= *until {
            left_out = count.saturating_sub(LINES_PER_MINUTE);
            (*until, *count) = (now.after(MINUTE), 0);
        }
        *count += 1;
        match *count {
            _ if left_out > 0 => Some(format!(" The log has left out {left_out} before it.")),
            ..LINES_PER_MINUTE => Some(String::new()),
            LINES_PER_MINUTE => Some(" The log leaves out this command for up to a minute.".to_owned()),
            _ => None,
        }
    }
}
