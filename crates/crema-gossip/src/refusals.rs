//! Counts why gossip refuses incoming connections.

use crate::secure::{ChannelError, OpeningError};

/// Refused connections by their reason. Timeouts and other protocol versions are not among them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Refusals {
    /// The other side is not a node.
    pub other_protocol: u64,
    /// Its first message cannot be read.
    pub malformed: u64,
    /// It names another cluster. With TLS, its certificate is refused first.
    pub other_cluster: u64,
    /// It uses TLS, and this node does not.
    pub unexpected_tls: u64,
    /// This node uses TLS, and the other side does not.
    pub missing_tls: u64,
    /// It has another cluster key, or a wrong certificate.
    pub untrusted: u64,
}

impl Refusals {
    pub(crate) fn count_channel(&mut self, error: &ChannelError) {
        match error {
            ChannelError::Io(_) => {}
            ChannelError::Untrusted(_) if error.is_missing_tls() => self.missing_tls += 1,
            ChannelError::Untrusted(_) => self.untrusted += 1,
        }
    }

    pub(crate) fn count_opening(&mut self, error: &OpeningError) {
        match error {
            OpeningError::Io(_) => {}
            OpeningError::Tls => self.unexpected_tls += 1,
            OpeningError::Foreign => self.other_protocol += 1,
            OpeningError::TooLong => self.malformed += 1,
        }
    }
}
