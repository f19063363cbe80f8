//! Streams and their consumer groups.

use super::*;
use std::str::FromStr;

/// The field of an entry that holds the element.
pub(in crate::embed) const FIELD: &[u8] = b"value";
/// Keeps one claim within the work that a request may do.
const MAX_CLAIMED: usize = 10_000;

handle! {
    /// Entries in the order in which they were added. Redis clients see each element in a field named `value`.
    ///
    /// Entries stay after they were read and acknowledged. Remove them with [`Stream::delete`] or [`Stream::trim`].
    Stream, stream, "xlen"
}

/// The id of a stream's entry. Later entries have larger ids. As text it is `MS-SEQUENCE`, as in Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId {
    /// About when the entry was added, in milliseconds since 1970.
    pub ms: u64,
    /// Orders the entries of one millisecond.
    pub sequence: u64,
}

/// An entry of a [`Stream`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamEntry<T> {
    /// The id.
    pub id: StreamId,
    /// The element, or [`CacheError::Unreadable`]. So one wrong entry does not hide the others, and you can acknowledge it.
    pub value: Result<T>,
}

/// One worker of a group. The workers share the entries of a stream. [`Stream::consumer`] creates it.
///
/// An entry that a consumer has read is *pending* until [`Consumer::ack`]. If the consumer dies or loses the reply,
/// [`Consumer::claim`] delivers the entry again. So each entry is processed at least once.
#[derive(Clone, Debug)]
pub struct Consumer<T> {
    stream: Stream<T>,
    group: Bytes,
    name: Bytes,
}

impl<T: Element> Stream<T> {
    /// Adds an entry at the end.
    pub async fn add(&self, element: &(impl AsElement<T> + ?Sized)) -> Result<StreamId> {
        self.0.call("xadd", &[b"*", FIELD, &encode(element)?]).await?.parse()
    }

    /// Returns up to `count` entries after `id`. [`StreamId::ZERO`] is before the first entry.
    pub async fn read_after(&self, id: StreamId, count: usize) -> Result<Vec<StreamEntry<T>>> {
        let args = [b"xread", b"count", &positive(count)?[..], b"streams", &self.0.name, &text(id)];
        entries_of_read(self.0.execute(&args).await?)
    }

    /// Like [`Stream::read_after`], but waits up to `timeout` for the first entry.
    pub async fn wait_read_after(&self, id: StreamId, count: usize, timeout: Duration) -> Result<Vec<StreamEntry<T>>> {
        let ms = text(limited(timeout).as_millis());
        let args = [b"xread", b"count", &positive(count)?[..], b"block", &ms, b"streams", &self.0.name, &text(id)];
        entries_of_read(self.0.block(&args).await?)
    }

    /// Deletes an entry. Returns whether it existed.
    pub async fn delete(&self, id: StreamId) -> Result<bool> {
        Ok(self.0.call("xdel", &[&text(id)]).await?.is_one())
    }

    /// Keeps only the newest `len` entries, even if older ones are unread or pending. Returns how many it has deleted.
    pub async fn trim(&self, len: usize) -> Result<usize> {
        self.0.call("xtrim", &[b"maxlen", &count_text(len)]).await?.integer()
    }

    /// Joins a group. Creates the stream and the group if they are missing. A new group starts at the first entry.
    ///
    /// The group remembers each `name`, so a worker should keep its name when it restarts.
    pub async fn consumer(&self, group: &str, name: &str) -> Result<Consumer<T>> {
        match self.0.execute(&[b"xgroup", b"create", &self.0.name, group.as_bytes(), b"0", b"mkstream"]).await {
            Err(CacheError::Invalid(reason)) if reason.starts_with("BUSYGROUP") => {}
            created => drop(created?),
        }
        Ok(Consumer { stream: self.clone(), group: text(group).into(), name: text(name).into() })
    }
}

impl<T: Element> Consumer<T> {
    /// Returns up to `count` entries that no consumer of the group has read.
    pub async fn read(&self, count: usize) -> Result<Vec<StreamEntry<T>>> {
        entries_of_read(self.stream.0.execute(&self.read_command(&[b"count", &positive(count)?])).await?)
    }

    /// Like [`Consumer::read`], but waits up to `timeout` for the first entry. If you drop the future, entries that it has
    /// read stay pending.
    pub async fn wait_read(&self, count: usize, timeout: Duration) -> Result<Vec<StreamEntry<T>>> {
        let ms = text(limited(timeout).as_millis());
        entries_of_read(self.stream.0.block(&self.read_command(&[b"count", &positive(count)?, b"block", &ms])).await?)
    }

    /// Acknowledges an entry, so that the group never delivers it again. Returns whether it was pending.
    pub async fn ack(&self, id: StreamId) -> Result<bool> {
        Ok(self.stream.0.call("xack", &[&self.group, &text(id)]).await?.is_one())
    }

    /// Takes over up to `count` pending entries whose last delivery was at least `idle` ago. Call it regularly, with an
    /// `idle` that is longer than the work for an entry.
    pub async fn claim(&self, idle: Duration, count: usize) -> Result<Vec<StreamEntry<T>>> {
        let idle_ms = text(i64::try_from(idle.as_millis()).unwrap_or(i64::MAX));
        let (mut cursor, count) = (StreamId::ZERO, positive(count.min(MAX_CLAIMED))?);
        // One command looks only at a part of the pending entries.
        loop {
            let args = [&self.group[..], &self.name, &idle_ms, &text(cursor), b"count", &count];
            let [next, claimed, _deleted] = self.stream.0.call("xautoclaim", &args).await?.array()?;
            cursor = next.parse()?;
            let claimed = claimed.each(entry)?;
            if !claimed.is_empty() || cursor == StreamId::ZERO {
                return Ok(claimed);
            }
        }
    }

    fn read_command<'a>(&'a self, options: &[&'a [u8]]) -> Vec<&'a [u8]> {
        let head: &[&[u8]] = &[b"xreadgroup", b"group", &self.group, &self.name];
        [head, options, &[b"streams", &self.stream.0.name, b">"]].concat()
    }
}

/// In Redis, a count of 0 would mean "all".
fn positive(count: usize) -> Result<Vec<u8>> {
    if count > 0 { Ok(count_text(count)) } else { Err(CacheError::Invalid("count must be at least 1".to_owned())) }
}

/// The reply of XREAD or XREADGROUP for one stream.
fn entries_of_read<T: Element>(answer: Answer) -> Result<Vec<StreamEntry<T>>> {
    let Some([stream]) = answer.unless_nil(Answer::array)? else { return Ok(Vec::new()) };
    let [_key, entries] = stream.array()?;
    entries.each(entry)
}

fn entry<T: Element>(answer: Answer) -> Result<StreamEntry<T>> {
    let [id, fields] = answer.array()?;
    let fields: Vec<_> = fields.pairs(Answer::bytes, Answer::bytes)?;
    let value = match fields.into_iter().find(|(name, _)| name == FIELD) {
        Some((_, bytes)) => decode(bytes),
        None => {
            Err(CacheError::Unreadable { bytes: Bytes::new(), reason: "the entry has no field `value`".to_owned() })
        }
    };
    Ok(StreamEntry { id: id.parse()?, value })
}

impl StreamId {
    /// Smaller than the id of any entry.
    pub const ZERO: StreamId = StreamId { ms: 0, sequence: 0 };
}

impl Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.sequence)
    }
}

impl FromStr for StreamId {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<StreamId, Self::Err> {
        let (ms, sequence) = text.split_once('-').unwrap_or((text, "0"));
        Ok(StreamId { ms: ms.parse()?, sequence: sequence.parse()? })
    }
}
