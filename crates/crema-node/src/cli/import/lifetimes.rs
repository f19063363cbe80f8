//! Keeps keys and fields from expiring while commands are repeated. See `docs/design/import.md`.
//!
//! A command arrives later than it ran in Redis. If its key had expired here meanwhile, a renewed session would be lost.
//! So each expiry is first *postponed* by centuries, and at the end a scan takes that back.

use super::client::Value;
use super::cluster::Cluster;
use super::commands::{Command, Words};
use super::rdb::Key;
use super::{Done, counter, now_ms};
use crema_core::limits::DATABASES;
use crema_core::operation::collections::summary::change_field_lifetimes;
use crema_core::operation::rdb::{checked, finish, types};
use crema_core::syntax::parse_i64;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// The year 2248. A later expiry stays as it is.
const HORIZON_MS: u64 = 1 << 43;
/// Postponed expiries lie in the years 3642 to 3921, which programs do not use. A field can expire until 4199.
const DELAY_MS: u64 = 6 * HORIZON_MS;
/// Keys of one script. With fields, it reads up to 512 of each.
const PAGE_KEYS: [&[u8]; 2] = [b"1000", b"100"];

/// ARGV has the delay, the horizon, and a cursor if fields are wanted. Returns the keys and cursors of unfinished
/// hashes.
const UNDO_SCRIPT: &[u8] = b"
local delay, horizon, cursor, result = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3], {}
local function restored(at)
  if at < delay or at >= delay + horizon then return nil end
  return string.format('%.0f', at - delay)
end
for _, key in ipairs(KEYS) do
  local at = restored(redis.call('pexpiretime', key))
  if at then redis.call('pexpireat', key, at) end
  if cursor and redis.call('type', key).ok == 'hash' then
    local page = redis.call('hscan', key, cursor, 'count', 500, 'novalues')
    if #page[2] > 0 then
      for i, time in ipairs(redis.call('hpexpiretime', key, 'fields', #page[2], unpack(page[2]))) do
        at = restored(time)
        if at then redis.call('hpexpireat', key, at, 'fields', 1, page[2][i]) end
      end
    end
    if page[1] ~= '0' then table.insert(result, {key, page[1]}) end
  end
end
return result";

/// Remembers what it has postponed.
#[derive(Debug, Default)]
pub(super) struct Lifetimes {
    of_keys: AtomicBool,
    of_fields: AtomicBool,
}

/// How a command gives a lifetime.
#[derive(Clone, Copy)]
struct Unit {
    ms: i64,
    is_relative: bool,
}

impl Unit {
    /// `names` are those for relative seconds and milliseconds, and for absolute ones.
    fn named(word: &[u8], names: [&str; 4]) -> Option<Unit> {
        let position = names.iter().position(|name| word.eq_ignore_ascii_case(name.as_bytes()))?;
        Some(Unit { ms: if position % 2 == 0 { 1000 } else { 1 }, is_relative: position < 2 })
    }
}

impl Lifetimes {
    /// For an earlier process, which may have postponed anything.
    pub(super) fn unknown() -> Lifetimes {
        Lifetimes { of_keys: true.into(), of_fields: true.into() }
    }

    pub(super) fn postpone_key(&self, key: &mut Key) {
        key.expire_at = key.expire_at.map(|at| postponed(&self.of_keys, at));
        if let Some(body) = self.postpone_fields(&key.body) {
            key.body = body;
        }
    }

    fn postpone_fields(&self, body: &[u8]) -> Option<Vec<u8>> {
        body.first().filter(|code| types::has_expiring_fields(**code))?;
        change_field_lifetimes(body, |at| postponed(&self.of_fields, at))
    }

    /// Redis 7 sends only absolute times. The relative ones of earlier servers begin now, as on their replicas.
    pub(super) fn postpone_command(&self, command: &mut Command) {
        let name = command.words[0].to_ascii_lowercase();
        let words = &mut command.words;
        if let Some(unit) = Unit::named(&name, ["expire", "pexpire", "expireat", "pexpireat"]) {
            // Its condition has held in Redis.
            words.truncate(3);
            replace(words, (0, "PEXPIREAT"), 2, unit, &self.of_keys);
        } else if let Some(unit) = Unit::named(&name, ["hexpire", "hpexpire", "hexpireat", "hpexpireat"]) {
            replace(words, (0, "HPEXPIREAT"), 2, unit, &self.of_fields);
        } else if let (b"setex" | b"psetex", 4) = (&name[..], words.len()) {
            words.swap(2, 3);
            words.insert(3, if name == b"setex" { "EX" } else { "PX" }.into());
            words[0] = "SET".into();
            postpone_option(words, 3, &self.of_keys);
        }
        match &name[..] {
            b"set" => postpone_option(words, 3, &self.of_keys),
            b"getex" => postpone_option(words, 2, &self.of_keys),
            b"hsetex" | b"hgetex" => postpone_option(words, 2, &self.of_fields),
            b"msetex" => {
                let pairs = words.get(1).and_then(|pairs| usize::try_from(parse_i64(pairs)?).ok());
                postpone_option(
                    words,
                    pairs.map_or(usize::MAX, |pairs| pairs.saturating_mul(2).saturating_add(2)),
                    &self.of_keys,
                );
            }
            b"restore" if words.len() >= 4 => self.postpone_restore(words),
            _ => {}
        }
    }

    fn postpone_restore(&self, words: &mut Words) {
        if let Some(body) = checked(&words[3]).and_then(|body| self.postpone_fields(body)) {
            words[3] = finish(body);
        }
        if words[2] != b"0" {
            let is_relative = !words[4..].iter().any(|word| word.eq_ignore_ascii_case(b"absttl"));
            words.push(Vec::new());
            let last = words.len() - 1;
            replace(words, (last, "ABSTTL"), 2, Unit { ms: 1, is_relative }, &self.of_keys);
        }
    }

    /// Gives all keys and fields their real expiry. Clients must not write before that: a key whose time has passed
    /// would disappear with their writes.
    pub(super) fn undo_delay(&self, cluster: &mut Cluster) -> Done {
        let (has_fields, bar) = (self.of_fields.load(SeqCst), counter("giving lifetimes back"));
        for db in (0..DATABASES).filter(|_| has_fields || self.of_keys.load(SeqCst)) {
            let mut next = Some(b"0".to_vec());
            while let Some(cursor) = next {
                let keys;
                (next, keys) =
                    cluster.call(db, &[b"SCAN", &cursor, b"COUNT", PAGE_KEYS[usize::from(has_fields)]], Value::page)?;
                bar.inc(keys.len() as u64);
                let mut open = Vec::from_iter((!keys.is_empty()).then(|| (keys, has_fields.then(|| b"0".to_vec()))));
                while let Some((keys, cursor)) = open.pop() {
                    let [count, delay, horizon] =
                        [keys.len() as u64, DELAY_MS, HORIZON_MS].map(|number| number.to_string());
                    let mut words = vec![&b"EVAL"[..], UNDO_SCRIPT, count.as_bytes()];
                    words.extend(keys.iter().map(Vec::as_slice));
                    words.extend([delay.as_bytes(), horizon.as_bytes()].into_iter().chain(cursor.as_deref()));
                    for unfinished in cluster.call(db, &words, Value::array)? {
                        let mut texts = unfinished.array().into_iter().flatten().flat_map(Value::text);
                        open.extend(texts.next().map(|key| (vec![key], texts.next())));
                    }
                }
            }
        }
        Ok(())
    }
}

fn postponed(used: &AtomicBool, at: u64) -> u64 {
    used.store(true, SeqCst);
    if at < HORIZON_MS { at + DELAY_MS } else { at }
}

/// Looks for EX, PX, EXAT or PXAT among the options from `position` on.
fn postpone_option(words: &mut Words, mut position: usize, used: &AtomicBool) {
    while let Some(word) = words.get(position).filter(|word| !word.eq_ignore_ascii_case(b"fields")) {
        if let Some(unit) = Unit::named(word, ["ex", "px", "exat", "pxat"]) {
            return replace(words, (position, "PXAT"), position + 1, unit, used);
        }
        // IFEQ and its relatives have an argument.
        position += if word.get(..2).is_some_and(|start| start.eq_ignore_ascii_case(b"if")) { 2 } else { 1 };
    }
}

/// Postpones the time at `position`, and puts in the word that makes it an absolute one in milliseconds.
fn replace(words: &mut Words, (place, word): (usize, &str), position: usize, unit: Unit, used: &AtomicBool) {
    if let Some(number) = words.get(position).and_then(|number| parse_i64(number)) {
        let at = number.saturating_mul(unit.ms).saturating_add(if unit.is_relative { now_ms() as i64 } else { 0 });
        words[position] = postponed(used, at.max(1) as u64).to_string().into();
        words[place] = word.into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `@` stands before a postponed time, and `+` before the seconds of one that begins now.
    fn postponed_text(text: &str) -> String {
        let mut command = Command { db: 0, words: text.split(' ').map(Vec::from).collect() };
        let before = now_ms();
        Lifetimes::default().postpone_command(&mut command);
        let shown = |word: &Vec<u8>| match parse_i64(word).and_then(|at| (at as u64).checked_sub(DELAY_MS)) {
            Some(at) if at >= before => format!("+{}", (at - before) / 10_000 * 10),
            Some(at) => format!("@{at}"),
            None => String::from_utf8_lossy(word).into_owned(),
        };
        Vec::from_iter(command.words.iter().map(shown)).join(" ")
    }

    #[test]
    fn each_lifetime_is_postponed_and_no_value_is_taken_for_one() {
        for (sent, expected) in [
            ("PEXPIREAT k 5 gt", "PEXPIREAT k @5"),
            ("expire k 100", "PEXPIREAT k +100"),
            ("expireat k 7", "PEXPIREAT k @7000"),
            ("pexpireat k 9000000000000", "PEXPIREAT k 9000000000000"),
            ("setex k 100 ex", "SET k ex PXAT +100"),
            ("psetex k 20000 v", "SET k v PXAT +20"),
            ("SET ex ex NX PXAT 5", "SET ex ex NX PXAT @5"),
            ("set k px ifeq ex px 30000", "set k px ifeq ex PXAT +30"),
            ("set k v keepttl", "set k v keepttl"),
            ("msetex 2 ex 1 px 2 nx PXAT 5", "msetex 2 ex 1 px 2 nx PXAT @5"),
            ("HPEXPIREAT h 5 nx fields 1 b", "HPEXPIREAT h @5 nx fields 1 b"),
            ("hsetex h fnx PXAT 5 fields 1 c 3", "hsetex h fnx PXAT @5 fields 1 c 3"),
            ("hsetex h fields 1 ex 3", "hsetex h fields 1 ex 3"),
            ("restore k 5 payload ABSTTL", "restore k @5 payload ABSTTL ABSTTL"),
            ("restore k 40000 payload", "restore k +40 payload ABSTTL"),
            ("restore k 0 payload", "restore k 0 payload"),
        ] {
            assert_eq!(postponed_text(sent), expected);
        }
    }
}
