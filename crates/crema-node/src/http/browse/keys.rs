//! `GET /v1/keys` and `/v1/keys/prefixes`. A request scans only for a moment, and returns the cursor for the next one.

use super::query::Query;
use crate::byte_size::ByteSize;
use crate::clock;
use crate::import::client::{Client, Pipeline, Value};
use crate::key_text::readable;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

const SCAN_TIME: Duration = Duration::from_secs(1);
const SCAN_COUNT: &[u8] = b"200";
/// A request ends with the page that reaches so many.
const ENOUGH_KEYS: usize = 100;
const ENOUGH_PREFIXES: usize = 2_000;
pub(super) const MAX_NAME_BYTES: usize = 1_024;
/// What is shown and searched of a string, and shown of an element.
pub(super) const MAX_TEXT_BYTES: usize = 4_096;

#[derive(Serialize, Deserialize)]
pub(crate) struct KeysBody {
    keys: Vec<KeyRow>,
    /// `None` at the end.
    cursor: Option<String>,
}

/// Details are `None` if the user may not read them.
#[derive(Serialize, Deserialize)]
struct KeyRow {
    name: String,
    r#type: Option<String>,
    bytes: Option<i64>,
    /// -1 without a lifetime.
    ttl_ms: Option<i64>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct PrefixesBody {
    /// Each goes up to the next colon. The prefix of the request stands for the keys without one.
    prefixes: Vec<PrefixRow>,
    cursor: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct PrefixRow {
    prefix: String,
    keys: u64,
    bytes: i64,
}

pub(super) fn select(client: &mut Client, query: &Query) -> io::Result<()> {
    let db = query.get::<u8>("db")?.filter(|db| *db > 0);
    db.map_or(Ok(()), |db| client.call(&[b"SELECT", db.to_string().as_bytes()])?.checked().map(drop))
}

pub(super) fn number(reply: &Value) -> Option<i64> {
    if let Value::Int(number) = reply { Some(*number) } else { None }
}

pub(super) fn text(reply: &Value) -> Option<&[u8]> {
    if let Value::Text(text) = reply { Some(text) } else { None }
}

pub(super) fn pipeline(command: &str, keys: &[Vec<u8>]) -> Pipeline {
    let mut all = Pipeline::default();
    for key in keys {
        all.push(&Vec::from_iter(
            command.split(' ').map(|word| if word == "KEY" { &key[..] } else { word.as_bytes() }),
        ));
    }
    all
}

/// Fails if a shard does not answer, so that no key is left out silently.
fn for_each(client: &mut Client, command: &str, keys: &[Vec<u8>]) -> io::Result<Vec<Value>> {
    let is_about_key =
        |reply: &Value| matches!(reply, Value::Error(why) if why.starts_with("NOPERM") || why.starts_with("WRONGTYPE"));
    let replies = client.run(&[&pipeline(command, keys)])?;
    replies.into_iter().map(|reply| if is_about_key(&reply) { Ok(reply) } else { reply.checked() }).collect()
}

/// The name, if it is that of a key of this type, which the user may read.
fn key_named(client: &mut Client, name: Vec<u8>, kind: Option<&str>) -> io::Result<Option<Vec<u8>>> {
    let fits = |found: &[u8]| found != b"none" && kind.is_none_or(|kind| found.eq_ignore_ascii_case(kind.as_bytes()));
    Ok((!name.is_empty() && text(&client.call(&[b"TYPE", &name])?).is_some_and(fits)).then_some(name))
}

/// Shows the keys that fit the query to `take`, which returns whether it has enough. Returns the next cursor.
fn scan(client: &mut Client, query: &Query, mut take: impl FnMut(&[u8], KeyRow) -> bool) -> io::Result<Option<String>> {
    let (kind, expires) = (query.get::<String>("type")?, query.get::<bool>("expires")?);
    let (least, part) = (query.get::<ByteSize>("min_size")?.map(|size| size.0 as i64), query.bytes("contains"));
    let escaped = |byte: u8| b"*?[]\\".contains(&byte).then_some(b'\\').into_iter().chain([byte]);
    let pattern = Vec::from_iter(query.bytes("prefix").into_iter().flat_map(escaped).chain([b'*']));
    let (mut cursor, until) = (query.get::<u64>("cursor")?.unwrap_or(0).to_string(), clock::mono().after(SCAN_TIME));
    select(client, query)?;
    // Among many keys, the scan would need long to reach the one with this very name. So it comes first.
    let named = key_named(client, query.bytes("prefix"), kind.as_deref())?;
    loop {
        let mut words = vec![b"SCAN", cursor.as_bytes(), b"MATCH", &pattern, b"COUNT", SCAN_COUNT];
        words.extend(kind.iter().flat_map(|kind| [b"TYPE", kind.as_bytes()]));
        let (next, mut keys) = client.call(&words)?.page()?;
        keys.retain(|key| Some(key) != named.as_ref());
        keys.extend(named.clone().filter(|_| cursor == "0"));
        if !part.is_empty() {
            let values = for_each(client, &format!("GETRANGE KEY 0 {}", MAX_TEXT_BYTES - 1), &keys)?;
            let mut values = values.iter().map(|value| text(value).unwrap_or_default());
            keys.retain(|_| values.next().is_some_and(|value| value.windows(part.len()).any(|found| found == part)));
        }
        let mut ask = |command| for_each(client, command, &keys);
        let (types, sizes, lifetimes, mut has_enough) =
            (ask("TYPE KEY")?, ask("MEMORY USAGE KEY")?, ask("PTTL KEY")?, false);
        for (i, key) in keys.iter().enumerate() {
            let (bytes, ttl_ms) = (number(&sizes[i]), number(&lifetimes[i]));
            if ttl_ms != Some(-2) && bytes >= least && (expires.is_none() || expires == ttl_ms.map(|ms| ms >= 0)) {
                let r#type = text(&types[i]).map(|name| readable(name, MAX_NAME_BYTES));
                has_enough = take(key, KeyRow { name: readable(key, MAX_NAME_BYTES), r#type, bytes, ttl_ms });
            }
        }
        match next.map(|next| String::from_utf8_lossy(&next).into_owned()) {
            Some(next) if !has_enough && clock::mono() < until => cursor = next,
            next => return Ok(next),
        }
    }
}

pub(super) fn search(client: &mut Client, query: &Query) -> io::Result<KeysBody> {
    let mut keys = Vec::new();
    let cursor = scan(client, query, |_, row| {
        keys.push(row);
        keys.len() >= ENOUGH_KEYS
    })?;
    Ok(KeysBody { keys, cursor })
}

pub(super) fn prefixes(client: &mut Client, query: &Query) -> io::Result<PrefixesBody> {
    let (given, mut sums) = (query.bytes("prefix").len(), BTreeMap::<String, (u64, i64)>::new());
    let cursor = scan(client, query, |key, row| {
        let further = key[given..].iter().position(|byte| *byte == b':').map_or(0, |colon| colon + 1);
        let sum = sums.entry(readable(&key[..given + further], MAX_NAME_BYTES)).or_default();
        *sum = (sum.0 + 1, sum.1 + row.bytes.unwrap_or(0));
        sums.len() >= ENOUGH_PREFIXES
    })?;
    let prefixes = sums.into_iter().map(|(prefix, (keys, bytes))| PrefixRow { prefix, keys, bytes }).collect();
    Ok(PrefixesBody { prefixes, cursor })
}
