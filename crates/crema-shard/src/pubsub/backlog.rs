//! Keeps old messages from new subscribers. A node that has lagged still gets the messages that were acknowledged without
//! it. See `docs/design/pubsub.md`.
//!
//! ```text
//!   SUBSCRIBE --the node catches up--> waits --caught up--> subscribed
//!            \--a sender is silent, or it takes too long--> early: an older message disconnects it
//! ```

use crate::effect::{Content, Delivery};
use crate::input::ConnId;
use crema_core::{MonoTime, Now, WallTime};
use std::collections::BTreeMap;
use std::time::Duration;

/// An overloaded node may never catch up.
const LONGEST_WAIT: Duration = Duration::from_secs(1);

/// Whether this node lacks messages that a sender has acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lag {
    #[default]
    None,
    /// The sender is silent, and may never send them.
    Unknown,
    CatchesUp,
}

/// The subscriptions that begin during a lag.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    catches_up_since: Option<MonoTime>,
    /// With the time of their last subscription.
    early: BTreeMap<ConnId, WallTime>,
}

impl Backlog {
    /// Takes the worst lag of all senders. Returns whether subscriptions must wait.
    pub(crate) fn follow(&mut self, lag: Lag, now: MonoTime) -> bool {
        self.catches_up_since = self.catches_up_since.or(Some(now)).filter(|_| lag == Lag::CatchesUp);
        if lag == Lag::None {
            self.early.clear();
        }
        self.catches_up_since.is_some_and(|since| now.since(since) < LONGEST_WAIT)
    }

    pub(crate) fn catches_up(&self) -> bool {
        self.catches_up_since.is_some()
    }

    /// Returns whether the client may subscribe now.
    pub(crate) fn admit(&mut self, conn: ConnId, lag: Lag, now: Now) -> bool {
        let must_wait = self.follow(lag, now.mono);
        if !must_wait && lag != Lag::None {
            self.early.insert(conn, now.wall);
        }
        !must_wait
    }

    /// Takes the deliveries of a message whose sender lags. Leaving one out would lose it if a clock is wrong.
    pub(crate) fn disconnect_newer(&self, sent: WallTime, deliveries: &mut [Delivery]) {
        for delivery in deliveries {
            if self.early.get(&delivery.conn).is_some_and(|subscribed| sent < *subscribed) {
                delivery.content = Content::Missed;
            }
        }
    }

    pub(crate) fn connection_closed(&mut self, conn: ConnId) {
        self.early.remove(&conn);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_cannot_wait_for_the_backlog_is_disconnected_by_older_messages_only() {
        let (mut backlog, conn) = (Backlog::default(), ConnId(1));
        let at = |ms| Now { mono: MonoTime(ms * 1_000_000), wall: WallTime(ms) };
        let misses = |backlog: &Backlog, sent| {
            let mut deliveries = [Delivery { conn, content: Content::NodeLost(crema_core::NodeId(1)) }];
            backlog.disconnect_newer(WallTime(sent), &mut deliveries);
            matches!(deliveries[0].content, Content::Missed)
        };
        assert!(!backlog.admit(conn, Lag::CatchesUp, at(100)) && !misses(&backlog, 50));
        assert!(backlog.admit(conn, Lag::CatchesUp, at(1_100)));
        assert!(misses(&backlog, 1_099) && !misses(&backlog, 1_100));
        assert!(!backlog.follow(Lag::None, at(1_200).mono) && !misses(&backlog, 50));
        assert!(backlog.admit(conn, Lag::Unknown, at(1_300)) && misses(&backlog, 1_299));
    }
}
