//! The channels of applied messages that their leader may not have delivered yet. See `docs/design/pubsub.md`.
//!
//! ```text
//!   applied --> noted --a heartbeat says that they are delivered--> forgotten
//!                     --this replica becomes the leader-----------> their subscribers learn of a gap
//! ```

use crate::message::{Kind, NodeRequest};
use bytes::Bytes;
use crema_core::LogIndex;
use std::collections::BTreeMap;

/// With more, a new leader reports a gap for all channels.
const MOST_CHANNELS: usize = 4096;
const KINDS: [Kind; 2] = [Kind::Channel, Kind::ShardChannel];

/// Each replica has its own.
#[derive(Debug, Default)]
pub(crate) struct Undelivered {
    /// Each message up to this entry was delivered, or its subscribers know that it is lost.
    delivered: LogIndex,
    /// For each of [`KINDS`]: the later channels, each with its last entry.
    channels: [BTreeMap<Box<[u8]>, LogIndex>; 2],
    /// Channels of the entries up to this one can be missing. There were too many, or a snapshot has replaced them.
    incomplete_until: LogIndex,
    last_applied: LogIndex,
    /// See [`crema_core::Applied::last_message`].
    last_message: LogIndex,
}

impl Undelivered {
    /// Call this for each applied entry. `messages` are encoded [`NodeRequest::Publish`].
    #[inline]
    pub(crate) fn note(&mut self, index: LogIndex, messages: &[Bytes], last_message: LogIndex) {
        self.last_message = last_message;
        if std::mem::replace(&mut self.last_applied, index).0 + 1 != index.0 {
            self.incomplete_until = LogIndex(index.0.saturating_sub(1));
        }
        for message in messages.iter().filter(|_| index > self.delivered) {
            let Ok(NodeRequest::Publish { kind, channel, .. }) = NodeRequest::decode(message) else { continue };
            let channels = &mut self.channels[usize::from(kind == Kind::ShardChannel)];
            let has_room = channels.len() < MOST_CHANNELS;
            match channels.get_mut(channel) {
                Some(last) => *last = index,
                None if has_room => _ = channels.insert(channel.into(), index),
                None => self.incomplete_until = index,
            }
        }
    }

    /// A leader has delivered the messages up to this entry.
    #[inline]
    pub(crate) fn confirm(&mut self, index: LogIndex) {
        if index > self.delivered {
            self.delivered = index;
            let channels = self.channels.iter_mut().filter(|channels| !channels.is_empty());
            channels.for_each(|channels| channels.retain(|_, last| *last > index));
        }
    }

    pub(crate) fn delivered(&self) -> LogIndex {
        self.delivered
    }

    /// An empty message for each channel that may have a gap. [`Kind::Pattern`] stands for all channels.
    pub(crate) fn gaps(&self) -> Vec<Bytes> {
        let gap = |kind, channel: &[u8]| NodeRequest::Publish { kind, channel, payload: b"" }.encode();
        if self.last_message <= self.delivered {
            return Vec::new();
        }
        if self.incomplete_until > self.delivered {
            return vec![gap(Kind::Pattern, b"")];
        }
        let all = KINDS.into_iter().zip(&self.channels);
        all.flat_map(|(kind, channels)| channels.keys().map(move |channel| gap(kind, channel))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: Kind, channel: &str, payload: &str) -> Bytes {
        NodeRequest::Publish { kind, channel: channel.as_bytes(), payload: payload.as_bytes() }.encode()
    }

    #[test]
    fn only_the_channels_behind_the_last_confirmation_have_gaps() {
        let mut undelivered = Undelivered::default();
        undelivered.note(LogIndex(1), &["a", "b"].map(|channel| message(Kind::Channel, channel, "1")), LogIndex(1));
        undelivered.note(LogIndex(2), &KINDS.map(|kind| message(kind, "b", "2")), LogIndex(2));
        undelivered.confirm(LogIndex(1));
        assert_eq!(undelivered.gaps(), KINDS.map(|kind| message(kind, "b", "")));
        undelivered.confirm(LogIndex(2));
        assert!(undelivered.gaps().is_empty());
    }

    #[test]
    fn all_channels_have_gaps_behind_a_snapshot_with_messages_or_too_many_channels() {
        let (mut undelivered, all) = (Undelivered::default(), [message(Kind::Pattern, "", "")]);
        undelivered.note(LogIndex(5), &[], LogIndex(0));
        assert!(undelivered.gaps().is_empty());
        undelivered.note(LogIndex(10), &[], LogIndex(7));
        assert_eq!(undelivered.gaps(), all);
        undelivered.confirm(LogIndex(10));
        let many = Vec::from_iter((0..=MOST_CHANNELS).map(|channel| message(Kind::Channel, &channel.to_string(), "")));
        undelivered.note(LogIndex(11), &many, LogIndex(11));
        assert_eq!(undelivered.gaps(), all);
    }
}
