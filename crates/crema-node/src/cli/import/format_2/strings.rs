//! The operations of `d3409eb`, which had only strings.
//!
//! Today's code would give other results: it expires a key a millisecond later, counts memory differently, and adds
//! floating-point numbers with more bits. A write that was refused, as at the memory limit, must stay refused.

use crema_core::syntax::parse_i64;
use serde::Deserialize;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const MAX_VALUE_BYTES: usize = 8 << 20;
/// Of one request. An operation whose reply exceeds the rest changes nothing.
const MAX_REPLY_BYTES: usize = 16 << 20;
const MAX_FLOAT_BYTES: usize = 5 * 1024;
/// As an expiry.
const NEVER: u64 = 0;

#[derive(Clone, Copy, Deserialize)]
pub(super) struct Key<'a> {
    _slot: u16,
    db: u8,
    name: &'a [u8],
}

/// In all these types, the position of a variant is its code.
#[derive(Clone, Copy, Deserialize)]
#[expect(dead_code, reason = "reads are only skipped")]
pub(super) enum Op<'a> {
    Get(#[serde(borrow)] Key<'a>),
    Set { key: Key<'a>, value: &'a [u8], only_if: Presence, lifetime: Lifetime, returns_old: bool },
    GetEx(Key<'a>, Lifetime),
    GetDel(Key<'a>),
    Del(Key<'a>),
    Exists(Key<'a>),
    IncrBy(Key<'a>, i64),
    IncrByFloat(Key<'a>, u64),
    Append(Key<'a>, &'a [u8]),
    Strlen(Key<'a>),
    Expire(Key<'a>, When, Condition),
    Persist(Key<'a>),
    Pttl(Key<'a>),
    Type(Key<'a>),
    DbSize(u8),
    Scan(u8, u64, u32, Option<&'a [u8]>),
    Flush(Option<u8>),
    CompareAndSet { key: Key<'a>, expected: Option<&'a [u8]>, value: &'a [u8], lifetime: Lifetime },
}

#[derive(Clone, Copy, Deserialize)]
pub(super) enum Presence {
    Any,
    Absent,
    Present,
}

#[derive(Clone, Copy, Deserialize)]
pub(super) enum Lifetime {
    Clear,
    Keep,
    After(u64),
    AtWallTime(u64),
}

#[derive(Clone, Copy, Deserialize)]
pub(super) enum When {
    After(i64),
    AtWallTime(i64),
}

#[derive(Clone, Copy, Deserialize)]
pub(super) enum Condition {
    Always,
    IfNone,
    IfSome,
    IfLater,
    IfEarlier,
}

#[derive(Clone, Copy, Default, Deserialize)]
pub(super) struct Limits {
    /// 0 for none.
    max_bytes: u64,
    /// Otherwise the leader evicts, and writes may exceed the limit a little.
    refuses: bool,
}

pub(super) struct Record {
    pub(super) value: Vec<u8>,
    pub(super) expire_at: u64,
}

enum Change<'a> {
    Delete,
    Expiry(u64),
    Put(Vec<u8>, u64),
    Append(&'a [u8]),
}

pub(super) struct Strings {
    /// By hash, database and name. Entries name their victims by the hash.
    pub(super) records: BTreeMap<(u64, u8, Vec<u8>), Record>,
    /// Log time.
    pub(super) now: u64,
    pub(super) limits: Limits,
    secret: u64,
    bytes: u64,
}

/// What a key counted against the memory limit.
fn cost(name: &[u8], value_len: usize, expire_at: u64) -> u64 {
    let len = (if expire_at == NEVER { 3 } else { 11 } + name.len() + value_len) as u64;
    let class = len.next_multiple_of(if len <= 64 { 16 } else { (len - 1).next_power_of_two() / 8 });
    38 + match class {
        ..=8_192 => class,
        8_193..=65_536 => class + class / 16,
        _ => class + class / 8,
    }
}

impl Record {
    fn is_live(&self, now: u64) -> bool {
        self.expire_at == NEVER || self.expire_at > now
    }
}

impl Strings {
    pub(super) fn new(secret: u64, now: u64, limits: Limits) -> Strings {
        Strings { records: BTreeMap::new(), now, limits, secret, bytes: 0 }
    }

    fn id(&self, db: u8, name: &[u8]) -> (u64, u8, Vec<u8>) {
        let seed = self.secret ^ (u64::from(db) + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        (xxh3_64_with_seed(name, seed), db, name.into())
    }

    /// The key must be absent.
    pub(super) fn put(&mut self, db: u8, name: &[u8], value: Vec<u8>, expire_at: u64) {
        self.bytes += cost(name, value.len(), expire_at);
        self.records.insert(self.id(db, name), Record { value, expire_at });
    }

    fn take(&mut self, id: &(u64, u8, Vec<u8>)) -> Option<Record> {
        self.records.remove(id).inspect(|old| self.bytes -= cost(&id.2, old.value.len(), old.expire_at))
    }

    pub(super) fn remove(&mut self, hash: u64, only_expired: bool) {
        let same = self.records.range((hash, 0, Vec::new())..).take_while(|(id, _)| id.0 == hash);
        let ids = same.filter(|(_, record)| !only_expired || !record.is_live(self.now)).map(|(id, _)| id.clone());
        Vec::from_iter(ids).iter().for_each(|id| drop(self.take(id)));
    }

    /// The operations of one request.
    pub(super) fn execute(&mut self, ops: &[Op<'_>], wall_offset: i64) {
        let mut reply_room = MAX_REPLY_BYTES;
        for op in ops {
            self.execute_one(*op, wall_offset, &mut reply_room);
        }
    }

    /// `None` if it is refused before it looks at its key.
    fn execute_one(&mut self, op: Op<'_>, wall_offset: i64, reply_room: &mut usize) -> Option<()> {
        let now = self.now;
        let mut reply = |len: usize| reply_room.checked_sub(len).map(|rest| *reply_room = rest);
        let len_of = |old: Option<&Record>| old.map_or(0, |old| old.value.len());
        let expiry_of = |old: Option<&Record>| old.map_or(NEVER, |old| old.expire_at);
        // A past time becomes `now`, and an impossible one `None`.
        let log_time = |at: i128| i64::try_from(at.max(now.into())).ok().map(|at| at as u64);
        let (after, at_wall) =
            (|ms: i128| log_time(i128::from(now) + ms), |ms: i128| log_time(ms - i128::from(wall_offset)));
        // The inner `None` keeps the expiry.
        let resolve = |lifetime| match lifetime {
            Lifetime::Clear => Some(Some(NEVER)),
            Lifetime::Keep => Some(None),
            Lifetime::After(ms) => after(ms.into()).map(Some),
            Lifetime::AtWallTime(ms) => at_wall(ms.into()).map(Some),
        };
        let put = |value: &[u8], at| if at == now { Change::Delete } else { Change::Put(value.into(), at) };
        let expire = |at| if at == now { Change::Delete } else { Change::Expiry(at) };
        match op {
            Op::Set { key, value, only_if, lifetime, returns_old } => {
                let at = resolve(lifetime)?;
                self.edit(key, |old| {
                    reply(if returns_old { len_of(old) } else { 0 })?;
                    let is_allowed = !matches!((only_if, old), (Presence::Absent, Some(_)) | (Presence::Present, None));
                    is_allowed.then(|| put(value, at.unwrap_or(expiry_of(old))))
                });
            }
            Op::CompareAndSet { key, expected, value, lifetime } => {
                let at = resolve(lifetime)?;
                self.edit(key, |old| {
                    (old.map(|old| &old.value[..]) == expected).then(|| put(value, at.unwrap_or(expiry_of(old))))
                });
            }
            Op::GetEx(key, lifetime) => self.edit(key, |old| {
                let (len, at) = (old?.value.len(), resolve(lifetime)?);
                reply(len).and(at).map(expire)
            }),
            Op::GetDel(key) => self.edit(key, |old| reply(len_of(old)).map(|()| Change::Delete)),
            Op::Del(key) => self.edit(key, |_| Some(Change::Delete)),
            Op::IncrBy(key, by) => self.edit(key, |old| {
                let sum = old.map_or(Some(0), |old| parse_i64(&old.value))?.checked_add(by)?;
                Some(Change::Put(sum.to_string().into(), expiry_of(old)))
            }),
            Op::IncrByFloat(key, by) => self.edit(key, |old| {
                let text = old.map_or(&b"0"[..], |old| &old.value);
                let number: f64 =
                    str::from_utf8(text).ok().filter(|text| text.len() < MAX_FLOAT_BYTES)?.parse().ok()?;
                let sum = Some(number + f64::from_bits(by)).filter(|sum| sum.is_finite())?;
                let text = if sum == 0.0 { "0".to_owned() } else { sum.to_string() };
                reply(text.len()).map(|()| Change::Put(text.into(), expiry_of(old)))
            }),
            Op::Append(key, tail) => self.edit(key, |old| match old {
                None => Some(Change::Put(tail.into(), NEVER)),
                Some(old) => (old.value.len() + tail.len() <= MAX_VALUE_BYTES).then_some(Change::Append(tail)),
            }),
            Op::Expire(key, when, condition) => {
                let at = match when {
                    When::After(ms) => after(ms.into())?,
                    When::AtWallTime(ms) => at_wall(ms.into())?,
                };
                self.edit(key, |old| {
                    let before = old?.expire_at;
                    let is_allowed = match condition {
                        Condition::Always => true,
                        Condition::IfNone => before == NEVER,
                        Condition::IfSome => before != NEVER,
                        Condition::IfLater => before != NEVER && at > before,
                        Condition::IfEarlier => before == NEVER || at < before,
                    };
                    is_allowed.then(|| expire(at))
                });
            }
            Op::Persist(key) => self.edit(key, |_| Some(Change::Expiry(NEVER))),
            Op::Flush(db) => {
                self.records.retain(|id, _| db.is_some_and(|db| db != id.1));
                self.bytes = self.records.iter().map(|(id, kept)| cost(&id.2, kept.value.len(), kept.expire_at)).sum();
            }
            Op::Get(key) => reply(len_of(self.records.get(&self.id(key.db, key.name)).filter(|old| old.is_live(now))))?,
            Op::Exists(_) | Op::Strlen(_) | Op::Pttl(_) | Op::Type(_) | Op::DbSize(_) | Op::Scan(..) => {}
        }
        Some(())
    }

    /// `decide` sees an expired key as absent, and returns `None` to keep a live one.
    fn edit<'a>(&mut self, key: Key<'_>, decide: impl FnOnce(Option<&Record>) -> Option<Change<'a>>) {
        let Limits { max_bytes, refuses } = self.limits;
        let (most, per_key) = if refuses { (max_bytes, 0) } else { (max_bytes.saturating_add(max_bytes / 16), 9) };
        let room = most.saturating_sub(self.bytes + per_key * self.records.len() as u64);
        let old = self.take(&self.id(key.db, key.name)).filter(|old| old.is_live(self.now));
        let before = old.as_ref().map_or(0, |old| per_key + cost(key.name, old.value.len(), old.expire_at));
        let fits = |len, at| max_bytes == 0 || (per_key + cost(key.name, len, at)).saturating_sub(before) <= room;
        let new = match (decide(old.as_ref()), old) {
            (Some(Change::Delete), _) => None,
            (Some(Change::Put(value, expire_at)), _) if fits(value.len(), expire_at) => {
                Some(Record { value, expire_at })
            }
            (Some(Change::Expiry(expire_at)), Some(old)) => Some(Record { expire_at, ..old }),
            (Some(Change::Append(tail)), Some(mut old)) if fits(old.value.len() + tail.len(), old.expire_at) => {
                old.value.extend_from_slice(tail);
                Some(old)
            }
            (_, old) => old,
        };
        if let Some(Record { value, expire_at }) = new {
            self.put(key.db, key.name, value, expire_at);
        }
    }
}
