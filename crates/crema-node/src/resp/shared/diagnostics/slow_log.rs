//! SLOWLOG. An entry has the name and the first key of its command, and so never a value or a password.
//!
//! As in Redis, it has the commands that were slow themselves. The live page also shows some that have only waited.

use super::{more, spelled};
use crate::clock;
use crate::key_text::readable;
use crate::observe::overview::SlowCommand;
use crate::resp::shared::ClientInfo;
use bytes::BytesMut;
use crema_core::command::{Args, parse_i64};
use crema_core::resp::encode;
use crema_core::{NodeId, WallTime};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// Limit of `slowlog-max-len`.
pub(crate) const MAX_LEN: i64 = 10_000;
/// Entries of SLOWLOG GET without a count, and on the live page.
const SHOWN: usize = 10;
const KEY_BYTES: usize = 64;

/// The beginning of a key. Each command in flight has one, so it needs no allocation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShortKey {
    start: [u8; KEY_BYTES],
    len: u32,
}

impl ShortKey {
    pub(crate) fn new(key: &[u8]) -> ShortKey {
        let (mut start, kept) = ([0; KEY_BYTES], key.len().min(KEY_BYTES));
        start[..kept].copy_from_slice(&key[..kept]);
        ShortKey { start, len: key.len() as u32 }
    }

    fn shown(&self) -> Vec<u8> {
        let kept = KEY_BYTES.min(self.len as usize);
        [&self.start[..kept], more(self.len as usize - kept, "bytes").as_bytes()].concat()
    }
}

/// What is kept of the arguments of a command.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Summary {
    pub key: Option<ShortKey>,
    /// Their number, with the name.
    pub args: u32,
}

/// How long a command has taken.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Times {
    /// Until its reply.
    pub all: Duration,
    /// Of its own execution. Zero if a leader has not reported it.
    pub work: Duration,
}

#[derive(Clone, Debug)]
struct Entry {
    id: i64,
    at: WallTime,
    times: Times,
    /// What SLOWLOG GET shows.
    duration: Duration,
    name: &'static str,
    summary: Summary,
    client: SocketAddr,
    client_name: Box<[u8]>,
}

#[derive(Debug)]
struct Entries {
    /// The newest first.
    list: VecDeque<Entry>,
    /// The same for those that have only waited.
    waited: VecDeque<Entry>,
    next_id: i64,
    max_len: usize,
}

#[derive(Debug)]
pub(crate) struct SlowLog {
    /// Negative: no command is slow.
    pub slower_than_us: AtomicI64,
    entries: Mutex<Entries>,
}

impl Default for SlowLog {
    /// With the settings of Redis.
    fn default() -> Self {
        let entries = Entries { list: VecDeque::new(), waited: VecDeque::new(), next_id: 0, max_len: 128 };
        SlowLog { slower_than_us: AtomicI64::new(10_000), entries: Mutex::new(entries) }
    }
}

impl SlowLog {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().expect("no panic while held")
    }

    #[inline]
    pub(crate) fn is_slow(&self, nanos: u64) -> bool {
        u64::try_from(self.slower_than_us.load(Relaxed)).is_ok_and(|limit| nanos / 1000 >= limit)
    }

    /// With a limit below a millisecond, the operator wants to see every command, and accepts the cost.
    #[inline]
    pub(crate) fn is_exact(&self) -> bool {
        (0..1000).contains(&self.slower_than_us.load(Relaxed))
    }

    /// For a slow command. Leaders report no work below a millisecond, so an exact log counts the whole time.
    #[inline]
    pub(crate) fn is_slow_itself(&self, times: Times) -> bool {
        self.is_exact() || self.is_slow(times.work.as_nanos() as u64)
    }

    pub(crate) fn add(&self, name: &'static str, summary: Summary, times: Times, client: &ClientInfo) {
        let (at, client_name) = (clock::now().wall, client.name());
        let duration = if self.is_exact() { times.all } else { times.work };
        let Entries { list, waited, next_id, max_len } = &mut *self.entries();
        let entry = Entry { id: *next_id, at, times, duration, name, summary, client: client.peer, client_name };
        let (list, most) = if self.is_slow_itself(times) { (list, *max_len) } else { (waited, SHOWN.min(*max_len)) };
        list.push_front(entry);
        list.truncate(most);
        *next_id += i64::from(self.is_slow_itself(times));
    }

    pub(crate) fn len(&self) -> usize {
        self.entries().list.len()
    }

    pub(crate) fn clear(&self) {
        let Entries { list, waited, .. } = &mut *self.entries();
        [list, waited].into_iter().for_each(VecDeque::clear);
    }

    pub(crate) fn max_len(&self) -> usize {
        self.entries().max_len
    }

    pub(crate) fn set_max_len(&self, max_len: usize) {
        let mut entries = self.entries();
        entries.max_len = max_len;
        entries.list.truncate(max_len);
    }

    fn newest(&self, count: usize) -> Vec<Entry> {
        self.entries().list.iter().take(count).cloned().collect()
    }

    pub(crate) fn for_report(&self, node: NodeId) -> Vec<SlowCommand> {
        let row = |entry: Entry| {
            let key = entry.summary.key.map(|key| format!(" {}", readable(&key.shown(), usize::MAX)));
            SlowCommand {
                at_ms: entry.at.0,
                node_id: node.0,
                duration_us: entry.times.all.as_micros() as u64,
                work_us: Some(entry.times.work.as_micros() as u64),
                command: spelled(entry.name) + &key.unwrap_or_default(),
                client: entry.client.to_string(),
            }
        };
        let (slow, waited) = (self.newest(SHOWN), self.entries().waited.clone());
        slow.into_iter().chain(waited).map(row).collect()
    }

    /// SLOWLOG GET.
    pub(crate) fn reply(&self, args: Args<'_>, out: &mut BytesMut) {
        let entries = match (args.len(), parse_i64(args.get(2))) {
            (2, _) => self.newest(SHOWN),
            (3, Some(count @ -1..)) => self.newest(usize::try_from(count).unwrap_or(usize::MAX)),
            (3, _) => return encode::err(out, b"count should be greater than or equal to -1"),
            _ => return encode::err(out, b"wrong number of arguments for 'slowlog|get' command"),
        };
        encode::array(out, entries.len());
        for entry in entries {
            let mut words: Vec<Vec<u8>> = spelled(entry.name).split(' ').map(Vec::from).collect();
            words.extend(entry.summary.key.map(|key| key.shown()));
            let left_out = (entry.summary.args as usize).saturating_sub(words.len());
            words.extend((left_out > 0).then(|| more(left_out, "arguments").into_bytes()));
            encode::array(out, 6);
            encode::int(out, entry.id);
            encode::int(out, (entry.at.0 / 1000) as i64);
            encode::int(out, entry.duration.as_micros() as i64);
            encode::array(out, words.len());
            words.iter().for_each(|word| encode::bulk(out, word));
            encode::bulk(out, entry.client.to_string().as_bytes());
            encode::bulk(out, &entry.client_name);
        }
    }
}
