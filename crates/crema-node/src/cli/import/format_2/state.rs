//! A shard as `d3409eb` kept it: its checkpoints, and what the entries of its log do.

use super::strings::{Limits, Op, Strings};
use super::{Read, take};
use crema_core::SlotRange;
use serde::Deserialize;
use std::collections::BTreeMap;

/// A further one replaces the one that was used least recently.
const MAX_SESSIONS: usize = 1024;
/// The version, the kind, a number and a checksum. The checkpoint file has checksums of its own.
const CHUNK_HEAD_BYTES: usize = 14;
const EXPIRES: u8 = 0x80;

pub(super) struct State {
    pub(super) strings: Strings,
    /// By the index of the entry that opened them.
    sessions: BTreeMap<u64, Session>,
}

/// Decides which copy of a repeated write counts.
#[derive(Deserialize)]
struct Session {
    gateway: u128,
    /// The gateway has given up the writes up to this number.
    low: u64,
    /// The last one that was executed.
    last: u64,
    /// The index of its last use.
    used: u64,
}

/// The start of the first chunk of a checkpoint.
#[derive(Clone, Copy, Deserialize)]
pub(super) struct Head {
    pub(super) range: SlotRange,
    /// Grows when `crema recover` starts the shard again.
    pub(super) epoch: u64,
    pub(super) secret: u64,
    pub(super) log_time: u64,
}

impl Head {
    /// With the limits of the shard.
    pub(super) fn parse(chunk: &[u8]) -> Read<(Head, Limits)> {
        let (head, _applied, _digests, _checked, limits): (_, u64, Vec<(u64, u64)>, u64, _) =
            take(&mut chunk.get(CHUNK_HEAD_BYTES..).unwrap_or_default())?;
        Ok((head, limits))
    }
}

impl State {
    pub(super) fn new(head: Head, limits: Limits) -> State {
        State { strings: Strings::new(head.secret, head.log_time, limits), sessions: BTreeMap::new() }
    }

    /// Takes a chunk of the checkpoint after the first.
    pub(super) fn restore(&mut self, chunk: &[u8]) -> Read<()> {
        let malformed = || "its checkpoint is malformed".to_owned();
        let ([1, kind, ..], mut body) = chunk.split_first_chunk::<CHUNK_HEAD_BYTES>().ok_or_else(malformed)? else {
            return Err(malformed());
        };
        // The last kind has totals.
        while let (1 | 2, Some((len, rest))) = (kind, body.split_first_chunk()) {
            let mut item;
            (item, body) = rest.split_at_checked(u32::from_le_bytes(*len) as usize).ok_or_else(malformed)?;
            match kind {
                1 => self.sessions.extend([take::<(u64, Session)>(&mut item)?]),
                _ => self.restore_key(item).ok_or_else(malformed)?,
            }
        }
        Ok(())
    }

    fn restore_key(&mut self, record: &[u8]) -> Option<()> {
        let (&[flags, low, high], rest) = record.split_first_chunk()?;
        let (expire_at, rest) = if flags & EXPIRES == 0 { (&[0; 8], rest) } else { rest.split_first_chunk()? };
        let (key, value) = rest.split_at_checked(u16::from_le_bytes([low, high]).into())?;
        self.strings.put(flags & !EXPIRES, key, value.into(), u64::from_le_bytes(*expire_at));
        Some(())
    }

    pub(super) fn apply(&mut self, index: u64, mut entry: &[u8]) -> Read<()> {
        let entry = &mut entry;
        let (version, stamp, wall_offset, kind): (u8, u64, i64, u8) = take(entry)?;
        self.strings.now = self.strings.now.max(stamp);
        match (version, kind) {
            (1, 0) => {
                for _ in 0..u32::from_le_bytes(take(entry)?) {
                    let (tag, mut ops): ([u64; 3], &[u8]) = take(entry)?;
                    if self.executes(tag, index) {
                        self.strings.execute(&take::<Vec<Op<'_>>>(&mut ops)?, wall_offset);
                    }
                }
            }
            (1, 1) => self.open_session(take(entry)?, index),
            // They advance the time, and compare digests.
            (1, 2 | 3) => {}
            (1, 4) => self.strings.limits = take(entry)?,
            (1, 5) => {
                let only_expired = take(entry)?;
                for &[_, _, ref hash @ ..] in entry.as_chunks::<10>().0 {
                    self.strings.remove(u64::from_le_bytes(*hash), only_expired);
                }
            }
            _ => return Err(format!("entry {index} is of an unknown kind")),
        }
        Ok(())
    }

    fn open_session(&mut self, gateway: u128, index: u64) {
        self.sessions.retain(|_, session| session.gateway != gateway);
        let oldest = self.sessions.iter().map(|(id, session)| (session.used, *id)).min();
        if let Some((_, id)) = oldest.filter(|_| self.sessions.len() >= MAX_SESSIONS) {
            self.sessions.remove(&id);
        }
        self.sessions.insert(index, Session { gateway, low: 0, last: 0, used: index });
    }

    fn executes(&mut self, [session, number, low]: [u64; 3], index: u64) -> bool {
        let Some(session) = self.sessions.get_mut(&session) else { return false };
        (session.used, session.low) = (index, session.low.max(low));
        let is_next = number.checked_sub(1) == Some(session.last.max(session.low));
        if is_next {
            session.last = number;
        }
        is_next
    }
}
