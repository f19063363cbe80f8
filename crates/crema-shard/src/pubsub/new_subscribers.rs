//! Keeps old messages from new subscribers. A node that has lagged still gets the messages that were acknowledged without
//! it. See `docs/design/pubsub.md`.
//!
//! ```text
//!   SUBSCRIBE --the node catches up--> waits --caught up--> subscribed
//!            \--a sender is silent, or it takes too long--> early: a message that may be older disconnects it
//! ```

use crate::effect::{Content, Delivery};
use crate::input::ConnId;
use crate::message::Kind;
use crema_core::MonoTime;
use std::collections::BTreeMap;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// An overloaded node may never catch up.
const LONGEST_WAIT: Duration = Duration::from_secs(1);
/// No link keeps a message for so long.
const KEPT_FOR: Duration = Duration::from_secs(60);
/// With so many new names, any message of a sender that lags disconnects the client.
const MAX_NAMES: usize = 256;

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
pub(crate) struct NewSubscribers {
    catches_up_since: Option<MonoTime>,
    /// The hashes of their new channels and patterns, each with its time.
    early: BTreeMap<ConnId, BTreeMap<u64, MonoTime>>,
}

impl NewSubscribers {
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

    /// Returns whether the client may subscribe now. `names` are those that it lacks.
    pub(crate) fn admit<'a>(
        &mut self,
        conn: ConnId,
        names: impl Iterator<Item = &'a [u8]>,
        lag: Lag,
        now: MonoTime,
    ) -> bool {
        let must_wait = self.follow(lag, now);
        if !must_wait && lag != Lag::None {
            let early = self.early.entry(conn).or_default();
            early.retain(|_, at| now.since(*at) < KEPT_FOR);
            early.extend(names.take(MAX_NAMES - early.len()).map(|name| (xxh3_64(name), now)));
        }
        !must_wait
    }

    /// Takes the deliveries of a message whose sender lags. It was not acknowledged before `open_until`. It may
    /// have been sent much later, so no subscriber may just skip it.
    pub(crate) fn disconnect_newer(&self, open_until: MonoTime, deliveries: &mut [Delivery]) {
        for delivery in deliveries {
            let Content::Message(message) = &delivery.content else { continue };
            let name = if message.kind == Kind::Pattern { &message.pattern } else { &message.channel };
            let is_newer = |early: &BTreeMap<u64, MonoTime>| {
                early.len() == MAX_NAMES || early.get(&xxh3_64(name)) >= Some(&open_until)
            };
            if self.early.get(&delivery.conn).is_some_and(is_newer) {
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
    use crate::effect::Message;

    #[test]
    fn a_client_that_cannot_wait_is_disconnected_only_by_older_messages_of_its_new_channels() {
        let (mut new, conn, news) = (NewSubscribers::default(), ConnId(1), || [&b"news"[..]].into_iter());
        let at = |ms: u64| MonoTime(ms * 1_000_000);
        let misses = |new: &NewSubscribers, channel: &'static str, open_until| {
            let (pattern, payload, memory) = Default::default();
            let message = Message { kind: Kind::Channel, pattern, channel: channel.into(), payload, memory };
            let mut deliveries = [Delivery { conn, content: Content::Message(message.into()) }];
            new.disconnect_newer(at(open_until), &mut deliveries);
            matches!(deliveries[0].content, Content::Missed)
        };
        assert!(!new.admit(conn, news(), Lag::CatchesUp, at(100)) && !misses(&new, "news", 50));
        assert!(new.admit(conn, news(), Lag::CatchesUp, at(1_100)));
        assert!(misses(&new, "news", 1_100) && !misses(&new, "news", 1_101) && !misses(&new, "sport", 50));
        assert!(!new.follow(Lag::None, at(1_200)) && !misses(&new, "news", 50));
        assert!(new.admit(conn, news(), Lag::Unknown, at(1_300)) && misses(&new, "news", 1_299));
    }
}
