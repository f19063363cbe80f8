//! Output that is no reply: messages of channels, invalidations, and the lines of MONITOR.

use super::{Connection, Link, MAX_OUTPUT_BYTES};
use crate::resp::commands::pubsub;
use crate::resp::shared::diagnostics::monitor::Monitor;
use crema_shard::Content;

impl Connection {
    /// Messages follow the replies to all commands that are open now. Invalidations also go before them: the client must
    /// not use an old value meanwhile, and an open read may still return one.
    pub(super) fn take_messages(&mut self) {
        self.messages_wait = false;
        while !self.state.is_dismissed {
            if !self.has_room_for_message() {
                self.messages_wait = true;
                return;
            }
            if let Some((line, grant)) = self.monitor.as_ref().and_then(|monitor| monitor.take()) {
                self.scratch.extend_from_slice(&line);
                self.reply();
                self.grants.push(grant);
                continue;
            }
            // The answer of UNSUBSCRIBE discards messages.
            let only_for_cache = self.barrier && self.open > 0;
            let Some((delivery, grant)) = self.link.conn.outbox().take_message(only_for_cache) else { return };
            let at_once = self.queue.is_empty() || self.only_waits();
            if delivery.content.is_for_cache() && !at_once {
                pubsub::message(&mut self.urgent, &self.state, &delivery);
            }
            if let Content::RedirectClosed(_) = delivery.content {
                self.state.redirect_closed();
            }
            let out = if at_once { &mut self.out } else { &mut self.scratch };
            pubsub::message(out, &self.state, &delivery);
            if !at_once {
                self.reply();
            }
            self.grants.push(grant);
        }
    }

    pub(super) fn has_room_for_message(&self) -> bool {
        !self.output_full() && self.bytes < MAX_OUTPUT_BYTES
    }

    /// Starts the monitor after MONITOR, and ends it after RESET.
    pub(super) fn update_monitor(&mut self) {
        if self.state.monitors != self.monitor.is_some() {
            let Link { front, info, conn, .. } = &self.link;
            let start = || Monitor::start(&front.diagnostics, info.clone(), conn.outbox().clone());
            self.monitor = self.state.monitors.then(start);
        }
    }
}
