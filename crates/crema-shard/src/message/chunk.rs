//! Frames of the snapshot channel.

use super::{KIND_CHUNK, KIND_CHUNK_ACK, as_bytes, put, read};
use bytes::Bytes;
use crema_core::{CodecError, ReplicaId, ShardId};
use serde::{Deserialize, Serialize};

/// A chunk of a snapshot transfer. The first one is an encoded [`crate::group::transfer::Point`], the others come
/// from the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The group.
    pub shard: ShardId,
    /// The leader's replica.
    pub from: ReplicaId,
    /// The receiver's replica.
    pub to: ReplicaId,
    /// The transfer's id, unique at its leader.
    pub transfer: u64,
    /// Counts from 0 without gaps.
    pub seq: u32,
    /// Whether it is the last.
    pub last: bool,
    /// The contents.
    pub data: Bytes,
}

/// A receiver's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkAck {
    /// The group.
    pub shard: ShardId,
    /// The receiver's replica.
    pub from: ReplicaId,
    /// The leader's replica.
    pub to: ReplicaId,
    /// The transfer.
    pub transfer: u64,
    /// The next expected position. Earlier chunks are kept, but with [`Verdict::Gap`] perhaps not on disk yet.
    pub next: u32,
    /// The answer.
    pub verdict: Verdict,
}

/// A receiver's answer to a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// Continue.
    Going,
    /// The snapshot is complete.
    Complete,
    /// The transfer is useless: damaged, unknown here, or not needed.
    Refused,
    /// The expected chunk is lost: a later one arrived.
    Gap,
    /// Belongs to no transfer. The sender's checkpoint is damaged, and its intact log starts after this committed
    /// entry. Before it can lead, it needs a snapshot that its log continues.
    Lacking {
        /// The entry's index.
        index: u64,
        /// The entry's term.
        term: u64,
        /// Whether to send the receiver's state.
        send: bool,
    },
    /// Another member is already sending its state.
    Busy,
}

#[derive(Serialize, Deserialize)]
struct WireChunk<'a> {
    shard: ShardId,
    from: ReplicaId,
    to: ReplicaId,
    transfer: u64,
    seq: u32,
    last: bool,
    #[serde(serialize_with = "as_bytes")]
    data: &'a [u8],
}

/// Encodes a chunk frame.
pub fn encode_chunk(c: &Chunk) -> Bytes {
    let mut out = Vec::with_capacity(c.data.len() + 64);
    out.push(KIND_CHUNK);
    let Chunk { shard, from, to, transfer, seq, last, ref data } = *c;
    put(&mut out, &WireChunk { shard, from, to, transfer, seq, last, data });
    out.into()
}

/// Decodes a frame without its kind byte.
pub fn decode_chunk(frame: &Bytes) -> Result<Chunk, CodecError> {
    let mut rest: &[u8] = frame;
    let w: WireChunk<'_> = read(&mut rest)?;
    if !rest.is_empty() {
        return Err(CodecError::Malformed);
    }
    let WireChunk { shard, from, to, transfer, seq, last, data } = w;
    Ok(Chunk { shard, from, to, transfer, seq, last, data: frame.slice_ref(data) })
}

/// Encodes an acknowledgement frame.
pub fn encode_chunk_ack(ack: &ChunkAck) -> Bytes {
    let mut out = vec![KIND_CHUNK_ACK];
    put(&mut out, ack);
    out.into()
}

/// Decodes a frame without its kind byte.
pub fn decode_chunk_ack(frame: &[u8]) -> Result<ChunkAck, CodecError> {
    let mut rest = frame;
    let ack = read(&mut rest)?;
    if rest.is_empty() { Ok(ack) } else { Err(CodecError::Malformed) }
}
