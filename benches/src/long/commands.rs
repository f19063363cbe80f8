//! The long commands: their data, their requests, and the checks of their replies.

use super::system::SHARDS;
use super::wire::{Connection, bulk, line, request};
use crate::load::Random;
use crate::stats::thousands;
use crema_tests::process::load::tag_per_shard;
use crema_tests::process::resp::encode;
use crema_tests::process::{Context, Failure, Result};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

const STRING_BYTES: usize = 100_000_000;
const ELEMENTS: usize = 5_000_000;
const ELEMENTS_PER_COMMAND: usize = 1_000;
const PIPELINE: usize = 16;
/// More than a field and its value need in a reply.
const REPLY_BYTES_PER_FIELD: usize = 48;
/// The shard of the command's first key.
pub(super) const SHARD: usize = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(super) enum Command {
    Set,
    Get,
    Hgetall,
    Dump,
    Restore,
    /// With a common hash tag.
    Zunionstore,
    /// With keys in three shards.
    ZunionstoreWide,
}

impl Command {
    pub(super) fn name(self) -> String {
        match self {
            Command::Zunionstore => "ZUNIONSTORE, one shard".into(),
            Command::ZunionstoreWide => "ZUNIONSTORE, three shards".into(),
            _ => format!("{self:?}").to_uppercase(),
        }
    }

    pub(super) fn writes(self) -> bool {
        !matches!(self, Command::Get | Command::Hgetall | Command::Dump)
    }

    fn is_on_string(self) -> bool {
        matches!(self, Command::Set | Command::Get)
    }

    /// Bytes or elements.
    pub(super) fn full_size(self) -> usize {
        if self.is_on_string() { STRING_BYTES } else { ELEMENTS }
    }

    pub(super) fn size_in_words(self, size: usize) -> String {
        if self.is_on_string() { format!("{} MB", size as f64 / 1e6) } else { thousands(size as f64) }
    }
}

/// A command with a size.
pub(super) struct Task {
    command: Command,
    size: usize,
    tags: Vec<String>,
    /// The string of `SET` and `GET`.
    value: Vec<u8>,
}

impl Task {
    pub(super) fn new(command: Command, size: usize) -> Task {
        let mut value = vec![0; if command.is_on_string() { size } else { 0 }];
        Random::new(1).fill(&mut value);
        Task { command, size, tags: tag_per_shard(SHARDS), value }
    }

    pub(super) fn busy_shards(&self) -> Range<usize> {
        if self.command == Command::ZunionstoreWide { 0..SHARD + 3 } else { SHARD..SHARD + 1 }
    }

    /// A hash tag for each of the other shards.
    pub(super) fn free_tags(&self) -> Vec<&str> {
        let free = (0..self.tags.len()).filter(|shard| !self.busy_shards().contains(shard));
        free.map(|shard| self.tags[shard].as_str()).collect()
    }

    /// The command's key, and two for its sources.
    fn keys(&self) -> [Vec<u8>; 3] {
        let step = usize::from(self.command == Command::ZunionstoreWide);
        [0, 1, 2].map(|i| format!("{{{}}}:long:{i}", self.tags[SHARD + i * step]).into_bytes())
    }

    /// Stores what the command needs, and returns its request.
    pub(super) fn prepare(&self, connection: &mut Connection<'_>) -> Result<Vec<u8>> {
        let ([key, first, second], size) = (self.keys(), self.size);
        connection.reserve(if self.command.is_on_string() { size } else { size * REPLY_BYTES_PER_FIELD });
        Ok(match self.command {
            Command::Set => request(&[b"SET", &key, &self.value]),
            Command::Get => {
                connection.call(&[b"SET", &key, &self.value])?;
                request(&[b"GET", &key])
            }
            Command::Hgetall | Command::Dump => {
                fill(connection, "HSET", &key, 0..size, field)?;
                request(&[self.command.name().as_bytes(), &key])
            }
            Command::Restore => {
                fill(connection, "HSET", &first, 0..size, field)?;
                request(&[b"RESTORE", &key, b"0", string(connection.call(&[b"DUMP", &first])?)?])
            }
            Command::Zunionstore | Command::ZunionstoreWide => {
                fill(connection, "ZADD", &first, 0..size / 2, member)?;
                fill(connection, "ZADD", &second, size / 2..size, member)?;
                request(&[b"ZUNIONSTORE", &key, b"2", &first, &second])
            }
        })
    }

    /// Checks the last reply, and for a write also the stored size.
    pub(super) fn verify(&self, connection: &mut Connection<'_>) -> Result<()> {
        let (reply, [key, ..], count) = (connection.replies(), self.keys(), format!(":{}", self.size));
        let (expected, counter) = match self.command {
            Command::Get => return ensure(string(reply)? == self.value, "the value differs"),
            Command::Hgetall => return verify_fields(reply, self.size),
            Command::Dump => return verify_dump(string(reply)?, self.size),
            Command::Set => ("+OK", "STRLEN"),
            Command::Restore => ("+OK", "HLEN"),
            Command::Zunionstore | Command::ZunionstoreWide => (count.as_str(), "ZCARD"),
        };
        expect_line(reply, expected)?;
        expect_line(connection.call(&[counter.as_bytes(), &key])?, &count).context(counter).map(drop)
    }
}

fn hash(of: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    hasher.finish()
}

fn field(number: usize) -> [String; 2] {
    [format!("field:{number:08}"), format!("{:016x}", hash(number))]
}

/// The order of the scores differs from that of the names.
fn member(number: usize) -> [String; 2] {
    [(hash(number) % 1_000_000_000).to_string(), format!("member:{number:08}")]
}

fn fill(
    connection: &mut Connection<'_>,
    name: &str,
    key: &[u8],
    numbers: Range<usize>,
    element: fn(usize) -> [String; 2],
) -> Result<()> {
    let starts: Vec<usize> = numbers.clone().step_by(ELEMENTS_PER_COMMAND).collect();
    let mut requests = Vec::new();
    for batch in starts.chunks(PIPELINE) {
        requests.clear();
        for &start in batch {
            let pairs: Vec<String> = (start..numbers.end).take(ELEMENTS_PER_COMMAND).flat_map(element).collect();
            let words = [name.as_bytes(), key].into_iter().chain(pairs.iter().map(String::as_bytes));
            encode(&words.collect::<Vec<_>>(), &mut requests);
        }
        connection.exchange(&requests, batch.len()).context(name)?;
    }
    Ok(())
}

fn ensure(holds: bool, otherwise: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(Failure::new(format!("wrong reply: {otherwise}"))) }
}

fn string(reply: &[u8]) -> Result<&[u8]> {
    bulk(reply).map(|(content, _)| content).ok_or_else(|| Failure::new("wrong reply: it is no string"))
}

/// Returns the bytes after the line.
fn expect_line<'a>(reply: &'a [u8], expected: &str) -> Result<&'a [u8]> {
    let (first, rest) = line(reply).unwrap_or_default();
    ensure(first == expected.as_bytes(), &format!("{} in place of {expected}", first.escape_ascii())).map(|()| rest)
}

/// The fields may have any order.
fn verify_fields(reply: &[u8], fields: usize) -> Result<()> {
    let mut rest = expect_line(reply, &format!("*{}", 2 * fields))?;
    let found = std::iter::from_fn(|| {
        let (name, after_name) = bulk(rest)?;
        let (value, after_value) = bulk(after_name)?;
        rest = after_value;
        Some(hash((name, value)))
    });
    let stored = (0..fields).map(field).map(|[name, value]| hash((name.as_bytes(), value.as_bytes())));
    ensure(found.fold(0, u64::wrapping_add) == stored.fold(0, u64::wrapping_add), "the fields differ")
}

/// A dump ends with its checksum. Even a compressed one needs the 8 random bytes of each value.
fn verify_dump(dump: &[u8], fields: usize) -> Result<()> {
    ensure(dump.len() > 8 * fields, "the dump is too short")?;
    let is_intact = dump.split_last_chunk().is_some_and(|(body, sum)| crc64(body) == u64::from_le_bytes(*sum));
    ensure(is_intact, "the dump has a wrong checksum")
}

/// The variant of Redis.
fn crc64(bytes: &[u8]) -> u64 {
    let shift = |crc: u64, _| (crc >> 1) ^ ((crc & 1) * 0x95ac_9329_ac4b_c9b5);
    let table: [u64; 256] = std::array::from_fn(|byte| (0..8).fold(byte as u64, shift));
    bytes.iter().fold(0, |crc, byte| table[usize::from(crc as u8 ^ byte)] ^ (crc >> 8))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_pass_in_any_order_but_only_with_their_values() {
        let ([a, x], [b, y]) = (field(0), field(1));
        let verify = |words: [&String; 4]| verify_fields(&request(&words.map(String::as_bytes)), 2).is_ok();
        assert!(verify([&a, &x, &b, &y]) && verify([&b, &y, &a, &x]));
        assert!(!verify([&a, &y, &b, &x]) && !verify([&a, &x, &a, &x]));
    }

    #[test]
    fn a_dump_needs_its_checksum_and_its_length() {
        let dump = |body: &[u8]| [body, &0xe9c6_d914_c4b8_d9ca_u64.to_le_bytes()].concat();
        assert!(verify_dump(&dump(b"123456789"), 1).is_ok());
        assert!(verify_dump(&dump(b"123456780"), 1).is_err() && verify_dump(&dump(b"123456789"), 3).is_err());
    }

    #[test]
    fn small_requests_avoid_shard_0_only_beside_the_command_over_several_shards() {
        let tags = tag_per_shard(SHARDS);
        assert_eq!(Task::new(Command::ZunionstoreWide, 1).free_tags(), tags[4..]);
        assert_eq!(Task::new(Command::Zunionstore, 1).free_tags(), [&tags[..1], &tags[2..]].concat());
    }
}
