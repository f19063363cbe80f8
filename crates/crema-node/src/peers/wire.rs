//! The handshake: its messages and errors.
//!
//! ```text
//!  dialer:    [TLS] opening with Hello (postcard)     then frames (see `reader`)
//!  acceptor:  [TLS] opening with Answer (postcard)    then one heartbeat byte per interval
//! ```
//!
//! The openings agree on a version. A parent process sends the same `Hello` for [`END_REPORT`] when the process that it
//! describes has ended. The acceptor answers and closes the connection.

use crate::program::Fingerprint;
use crema_core::{Incarnation, NodeId, Process};
use crema_gossip::secure::{ChannelError, OpeningError, Versions, read_opening, write_opening};
use crema_shard::{Channel, Timing};
use serde::{Deserialize, Serialize};
use std::future::Future;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

/// Of this handshake and all messages after it, see `crema_shard::message`.
pub(super) const VERSIONS: Versions = Versions { lowest: 1, highest: 1 };
pub(crate) const MAX_CLUSTER_NAME_BYTES: usize = 255;
pub(super) const MAX_REASON_BYTES: usize = 200;
/// In place of a channel: the process has ended.
pub(super) const END_REPORT: u8 = u8::MAX;

/// A random number of each process. Programs before cluster version 9 have none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Nonce(pub(super) u64);

/// Never reused within an incarnation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ConnNumber {
    pub(super) boot: u64,
    /// Counts the connections of this process, from 1.
    pub(super) counter: u64,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello<'a> {
    pub(super) cluster: &'a str,
    pub(super) from: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) to: NodeId,
    /// A [`Channel`], or [`END_REPORT`].
    pub(super) channel: u8,
    pub(super) number: ConnNumber,
    /// "host:port" of the dialer. The acceptor can connect back even if no other source knows the dialer.
    pub(super) addr: &'a str,
    /// The newest cluster version that its program knows.
    pub(super) knows: u32,
    pub(super) periods: Periods,
}

/// A leader's lease must be shorter than the promises of all voters. Both may change with a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Periods {
    pub(super) lease_ms: u32,
    pub(super) promise_ms: u32,
}

impl Periods {
    pub(super) fn own() -> Periods {
        let timing = Timing::default();
        Periods { lease_ms: timing.lease().as_millis() as u32, promise_ms: timing.promise().as_millis() as u32 }
    }

    pub(super) fn fit(self, other: Periods) -> bool {
        self.lease_ms < other.promise_ms && other.lease_ms < self.promise_ms
    }
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Answer<'a> {
    Welcome { node: NodeId, process: Process },
    Reject { code: u8, text: &'a str },
}

/// The codes are part of the protocol: only append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Reject {
    Version = 1,
    Cluster = 2,
    Target = 3,
    OwnId = 4,
    Fenced = 5,
    Stale = 6,
    Busy = 7,
    Certificate = 8,
    Periods = 9,
    /// Another process with the same incarnation is alive.
    Duplicate = 10,
}

impl Reject {
    pub(super) fn from_code(code: u8) -> Option<Reject> {
        use Reject::*;
        [Version, Cluster, Target, OwnId, Fenced, Stale, Busy, Certificate, Periods, Duplicate]
            .into_iter()
            .find(|r| *r as u8 == code)
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum HandshakeError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("timed out")]
    TimedOut,
    #[error("not a peer: {0}")]
    Garbage(&'static str),
    #[error("{0}")]
    Untrusted(String),
    #[error("the peer speaks {0} of the protocol, this node {VERSIONS}")]
    Version(Versions),
    #[error("rejected ({code:?}): {text:?}")]
    Rejected { code: Option<Reject>, text: String },
    #[error("its program knows version {0} of the cluster, which uses a newer one")]
    OldProgram(u32),
    #[error("the two programs have different development states of cluster version {0}: run one program on all nodes")]
    OtherFingerprint(u32),
    #[error("the address belongs to node {0}")]
    WrongNode(NodeId),
    #[error("the streams reached different processes")]
    Torn,
    #[error("a later start of this incarnation is connected")]
    EarlierBoot,
    #[error("another process with its node id and a copy of its data directory is connected")]
    Duplicate,
    #[error("too many known incarnations")]
    Crowded,
    #[error("this incarnation of the node is fenced")]
    FencedPeer,
    #[error("the socket connected to itself")]
    OwnSocket,
    #[error("the host name has no address")]
    NoAddress,
}

impl HandshakeError {
    /// The reason, if only another program can help.
    pub(super) fn about_versions(&self) -> Option<String> {
        match self {
            HandshakeError::Rejected { code: Some(Reject::Version), text } => Some(text.escape_debug().to_string()),
            HandshakeError::Version(_) | HandshakeError::OldProgram(_) | HandshakeError::OtherFingerprint(_) => {
                Some(self.to_string())
            }
            _ => None,
        }
    }
}

impl From<ChannelError> for HandshakeError {
    fn from(error: ChannelError) -> HandshakeError {
        match error {
            ChannelError::Io(error) => HandshakeError::Io(error),
            other => HandshakeError::Untrusted(other.to_string()),
        }
    }
}

impl From<OpeningError> for HandshakeError {
    fn from(error: OpeningError) -> HandshakeError {
        match error {
            OpeningError::Io(error) => ChannelError::from(error).into(),
            OpeningError::Tls => HandshakeError::Untrusted(error.to_string()),
            _ => HandshakeError::Garbage("unknown or overlong opening"),
        }
    }
}

/// Callers limit the length of texts.
pub(super) async fn send_handshake<T: Serialize>(to: &mut (impl AsyncWrite + Unpin), body: &T) -> io::Result<()> {
    let body = postcard::to_stdvec(body).expect("derived serializers of plain data do not fail");
    write_opening(to, VERSIONS, &body).await
}

/// The caller sets the time limit.
pub(super) async fn read_handshake(from: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, HandshakeError> {
    let (theirs, body) = read_opening(from).await?;
    match VERSIONS.common(theirs) {
        Some(_) => Ok(body),
        None => Err(HandshakeError::Version(theirs)),
    }
}

/// What follows a [`Hello`], or the version after an [`Answer`]. Earlier programs send only its beginning, or nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Appendix {
    pub(super) nonce: Option<Nonce>,
    pub(super) fingerprint: Option<Fingerprint>,
}

impl Appendix {
    /// What this program sends.
    pub(super) fn own(nonce: Nonce) -> impl Serialize {
        (nonce, Fingerprint::OWN)
    }

    fn decode(bytes: &[u8]) -> Appendix {
        let (nonce, rest) = postcard::take_from_bytes(bytes).ok().unzip();
        Appendix { nonce, fingerprint: rest.and_then(|rest| postcard::from_bytes(rest).ok()) }
    }

    /// Fails if the two programs would apply the same entries differently.
    pub(super) fn check(self) -> Result<(), HandshakeError> {
        let conflict = self.fingerprint.filter(|theirs| theirs.conflicts());
        conflict.map_or(Ok(()), |theirs| Err(HandshakeError::OtherFingerprint(theirs.version)))
    }
}

/// Appended to [`Answer`]: the newest cluster version that the acceptor's program knows, and the appendix.
pub(super) fn after_answer(answer: &[u8]) -> (u32, Appendix) {
    let rest = postcard::take_from_bytes::<Answer<'_>>(answer).map_or(&[][..], |(_, rest)| rest);
    // The first programs sent neither.
    let (version, rest) = postcard::take_from_bytes(rest).unwrap_or((1, &[]));
    (version, Appendix::decode(rest))
}

/// Appended to [`Hello`].
pub(super) fn after_hello(hello: &[u8]) -> Appendix {
    Appendix::decode(postcard::take_from_bytes::<Hello<'_>>(hello).map_or(&[], |(_, rest)| rest))
}

pub(super) fn decode_handshake<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, HandshakeError> {
    // Later versions may append fields.
    let decoded = postcard::take_from_bytes(body).map(|(value, _)| value);
    decoded.map_err(|_| HandshakeError::Garbage("malformed handshake"))
}

pub(super) fn channel_from_code(code: u8) -> Option<Channel> {
    Channel::ALL.into_iter().find(|c| *c as u8 == code)
}

/// Cuts at a character boundary.
pub(super) fn cut(text: &str, max: usize) -> &str {
    let mut at = max.min(text.len());
    while !text.is_char_boundary(at) {
        at -= 1;
    }
    &text[..at]
}

pub(super) async fn within<T>(
    limit: Duration,
    f: impl Future<Output = Result<T, HandshakeError>>,
) -> Result<T, HandshakeError> {
    timeout(limit, f).await.unwrap_or(Err(HandshakeError::TimedOut))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes with earlier programs use the same bytes. Append fields, and never change these. The bytes of all later
    /// messages are in `tests/golden/formats.txt`.
    #[tokio::test]
    async fn the_bytes_of_the_handshake_have_not_changed() {
        let hello = Hello {
            cluster: "c",
            from: NodeId(1),
            incarnation: Incarnation(300),
            to: NodeId(2),
            channel: Channel::Snapshot as u8,
            number: ConnNumber { boot: 3, counter: 4 },
            addr: "a:1",
            knows: 1,
            periods: Periods { lease_ms: 5, promise_ms: 300 },
        };
        let mut out = Vec::new();
        send_handshake(&mut out, &hello).await.unwrap();
        assert_eq!(out, b"CRMA\x01\0\x01\0\x11\0\x01c\x01\xac\x02\x02\x02\x03\x04\x03a:1\x01\x05\xac\x02");
        let answers = [
            Answer::Welcome { node: NodeId(2), process: Process { incarnation: Incarnation(300), boot: 3 } },
            Answer::Reject { code: Reject::Fenced as u8, text: "no" },
        ];
        let bytes = answers.map(|answer| postcard::to_stdvec(&answer).unwrap());
        assert_eq!(bytes, [&b"\0\x02\xac\x02\x03"[..], b"\x01\x05\x02no"]);
    }
}
