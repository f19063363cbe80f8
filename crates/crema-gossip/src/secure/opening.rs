//! The first message of each side on a connection between nodes. It agrees on a protocol version.
//!
//! ```text
//!   magic "CRMA" | lowest version u16 | highest version u16 | length u16 | body       little-endian
//! ```
//!
//! This format never changes. A later version may only append fields to a body, which earlier programs ignore. It must also
//! read the shorter body of the earlier version.

use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const MAGIC: [u8; 4] = *b"CRMA";
/// Longest body.
pub const MAX_OPENING_BYTES: usize = 1024;

/// The versions of a protocol that a node speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The oldest one.
    pub lowest: u16,
    /// The newest one.
    pub highest: u16,
}

impl Versions {
    /// The highest version that both speak.
    pub fn common(self, other: Versions) -> Option<u16> {
        let highest = self.highest.min(other.highest);
        (highest >= self.lowest.max(other.lowest)).then_some(highest)
    }
}

impl std::fmt::Display for Versions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Versions { lowest, highest } if lowest == highest => write!(f, "version {lowest}"),
            Versions { lowest, highest } => write!(f, "versions {lowest} to {highest}"),
        }
    }
}

/// Why the other side's opening cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpeningError {
    /// The connection failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The other side uses TLS, and this one does not.
    #[error(
        "the other side uses TLS with a cluster key or certificate, and this node has none: give all nodes the same \
         cluster key (cluster_key_file)"
    )]
    Tls,
    /// Another protocol.
    #[error("the other side is not a node of Crema")]
    Foreign,
    /// An invalid length.
    #[error("the opening is too long")]
    TooLong,
}

/// An opening. `body` has at most [`MAX_OPENING_BYTES`].
pub fn encode_opening(versions: Versions, body: &[u8]) -> Vec<u8> {
    debug_assert!(body.len() <= MAX_OPENING_BYTES);
    let mut out = MAGIC.to_vec();
    for n in [versions.lowest, versions.highest, body.len() as u16] {
        out.extend_from_slice(&n.to_le_bytes());
    }
    out.extend_from_slice(body);
    out
}

/// Sends an opening, see [`encode_opening`].
pub async fn write_opening(to: &mut (impl AsyncWrite + Unpin), versions: Versions, body: &[u8]) -> io::Result<()> {
    to.write_all(&encode_opening(versions, body)).await?;
    to.flush().await
}

/// Reads the other side's opening. The caller sets the time limit.
pub async fn read_opening(from: &mut (impl AsyncRead + Unpin)) -> Result<(Versions, Vec<u8>), OpeningError> {
    /// TLS records start with their type and version.
    const RECORDS: [[u8; 2]; 2] = [[21, 3], [22, 3]];
    let mut magic = [0; 4];
    from.read_exact(&mut magic[..2]).await?;
    if RECORDS.contains(&[magic[0], magic[1]]) {
        return Err(OpeningError::Tls);
    }
    if magic[..2] != MAGIC[..2] {
        return Err(OpeningError::Foreign);
    }
    from.read_exact(&mut magic[2..]).await?;
    if magic != MAGIC {
        return Err(OpeningError::Foreign);
    }
    let versions = Versions { lowest: from.read_u16_le().await?, highest: from.read_u16_le().await? };
    let len = usize::from(from.read_u16_le().await?);
    if len > MAX_OPENING_BYTES {
        return Err(OpeningError::TooLong);
    }
    let mut body = vec![0; len];
    from.read_exact(&mut body).await?;
    Ok((versions, body))
}
