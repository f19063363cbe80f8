//! Checks each key of a history with every check that fits its operations.

use super::check::{linearizable, list, once, order, relaxed, set, ttl};
use super::model::{Command, Record};
use std::collections::BTreeMap;

/// Prefix of keys with one client.
pub const OWN: &str = "own";

/// The result of all checks.
#[derive(Debug, Default)]
pub struct Verdict {
    /// Checked keys.
    pub keys: usize,
    /// With the end of the key's history.
    pub violations: Vec<String>,
    /// Keys that no check supports, or whose search took too long.
    pub unjudged: Vec<String>,
}

impl Verdict {
    /// All violations and unchecked keys.
    pub fn into_failures(self) -> impl Iterator<Item = String> {
        self.violations.into_iter().chain(self.unjudged)
    }
}

/// Largest difference in rate between real clocks. NTP corrects them no faster.
pub const MACHINE_CLOCKS_PPM: u64 = 500;

/// Checks a history in the order of calls. No key exists at first. `without_search` selects keys that need no search if
/// other checks cover them.
pub fn judge<'a>(
    history: impl IntoIterator<Item = &'a Record>,
    clock_ppm: u64,
    without_search: impl Fn(&str, usize) -> bool,
) -> Verdict {
    let mut by_key: BTreeMap<&str, Vec<&Record>> = BTreeMap::new();
    for r in history {
        by_key.entry(&r.key).or_default().push(r);
    }
    let mut verdict = Verdict { keys: by_key.len(), ..Verdict::default() };
    for (key, records) in &by_key {
        match judge_key(key, records, clock_ppm, without_search(key, records.len())) {
            Ok(mut wrong) => {
                verdict.unjudged.extend(wrong.extract_if(.., |failure| failure.ends_with(UNDECIDED)));
                verdict.violations.extend(wrong.into_iter().map(|w| format!("{w}\n{}", describe(records))));
            }
            Err(why) => verdict.unjudged.push(format!("{key}: {why}")),
        }
    }
    verdict
}

/// The error says why the key cannot be checked.
fn judge_key(
    key: &str,
    records: &[&Record],
    clock_ppm: u64,
    without_search: bool,
) -> Result<Vec<String>, &'static str> {
    if records.iter().any(|r| matches!(r.command, Command::SetPx { .. })) {
        return if ttl::fits(records) {
            Ok(ttl::check(records, clock_ppm).err().into_iter().collect())
        } else {
            Err("a key with set_px allows only set, del and get besides, and each value only once")
        };
    }
    let relaxed = |r: &&&Record| matches!(r.command, Command::GetRelaxed { .. });
    if records.iter().any(|r| relaxed(&r)) {
        let others: Vec<&Record> = records.iter().filter(|r| !relaxed(r)).copied().collect();
        if !set::fits(&others) && others.iter().any(|r| r.command != Command::Get) {
            return Err("get_bounded and get_local are allowed only on keys with append");
        }
        let mut wrong = judge_key(key, &others, clock_ppm, without_search)?;
        wrong.extend(relaxed::check(records).err());
        return Ok(wrong);
    }
    let pair = |r: &&Record| matches!(r.command, Command::PairSet(_) | Command::PairGet | Command::PairHalf(_));
    let pairs = records.iter().filter(|r| pair(r)).count();
    if pairs != 0 && pairs != records.len() {
        return Err("a pair allows no other operations");
    }
    let mut wrong = Vec::new();
    let mut covered = false;
    if set::fits(records) {
        covered = true;
        wrong.extend(set::check(records).err());
        wrong.extend(list::check(records).err());
    }
    if once::fits(records) {
        covered = true;
        wrong.extend(once::check(records).err());
    }
    if key.starts_with(OWN) {
        if records.windows(2).any(|w| w[0].conn != w[1].conn) {
            return Err("a key that starts with `own` is used by several clients");
        }
        wrong.extend(order::check(records).err());
    }
    if !(covered && without_search)
        && let Err(v) = linearizable::check(records)
    {
        wrong.push(match v {
            linearizable::Violation::GaveUp => format!("{key} {UNDECIDED}"),
            _ => format!("{key} is not linearizable: {v:?}"),
        });
    }
    Ok(wrong)
}

/// Ends a failure that proves no violation.
pub(super) const UNDECIDED: &str = "may or may not be linearizable: the search took too long";

fn describe(records: &[&Record]) -> String {
    let mut out = String::new();
    for r in records.iter().rev().take(60).rev() {
        let text = format!("{:?}", r.command);
        out += &format!("    {:>6}..{:<6} conn {:>4} {text} -> {:?}\n", r.call, r.ret, r.conn, r.ended);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::model::{Ended, Half};
    use crema_core::Reply;

    fn rec(key: &str, command: Command, at: u64, reply: Reply) -> Record {
        let ended = Some(Ended::Replied(reply));
        let (call_ns, ret_ns) = (at * 1_000_000, at * 1_000_000 + 1);
        Record { key: key.into(), conn: 1, command, call: 2 * at, ret: 2 * at + 1, call_ns, ret_ns, ended }
    }
    fn bulk(v: &str) -> Reply {
        Reply::Bulk(v.as_bytes().to_vec().into())
    }

    #[test]
    fn every_check_finds_its_violation() {
        let a = || b"a,".to_vec();
        let own = [
            rec("own1-1", Command::Set(a()), 1, Reply::Ok),
            Record { call: 3, ret: 9, ..rec("own1-1", Command::Set(b"b,".to_vec()), 2, Reply::Ok) },
            // Real time allows this, but not the order of one connection.
            Record { call: 4, ret: 8, ..rec("own1-1", Command::Get, 2, bulk("a,")) },
        ];
        let px = Command::SetPx { value: a(), px: 1_000 };
        let set_pair = Command::PairSet(a());
        for (records, says) in [
            (
                vec![rec("r", Command::Set(a()), 1, Reply::Ok), rec("r", Command::Get, 2, Reply::Nil)],
                &["linearizable"][..],
            ),
            (vec![rec("c", Command::Incr, 1, Reply::Int(2))], &["at most 1", "linearizable"]),
            (
                vec![rec("l", Command::Append(a()), 1, Reply::Int(2)), rec("l", Command::Get, 2, bulk("a,a,"))],
                &["read twice", "but it ends at 4", "linearizable"],
            ),
            (vec![rec("t", px.clone(), 1, Reply::Ok), rec("t", Command::Get, 2, Reply::Nil)], &["had expired"]),
            (
                vec![
                    rec("{p}", set_pair, 1, Reply::Array(vec![Reply::Ok, Reply::Ok])),
                    rec("{p}", Command::PairHalf(Half::A), 2, bulk("a,")),
                    rec("{p}", Command::PairHalf(Half::B), 3, Reply::Nil),
                ],
                &["linearizable"],
            ),
            (own.to_vec(), &["connection 1"]),
        ] {
            let verdict = judge(&records, 0, |_, _| false);
            assert!(verdict.unjudged.is_empty());
            assert_eq!((verdict.keys, verdict.violations.len()), (1, says.len()), "{:?}", verdict.violations);
            for (v, says) in verdict.violations.iter().zip(says) {
                assert!(v.contains(says), "{v}");
            }
        }
        let register = [rec("r", Command::Set(a()), 1, Reply::Ok), rec("r", Command::Get, 2, Reply::Nil)];
        assert_eq!(judge(&register, 0, |_, _| true).violations.len(), 1);
        let counter = [rec("c", Command::Incr, 1, Reply::Int(2))];
        assert_eq!(judge(&counter, 0, |_, _| true).violations.len(), 1);
        let odd = [rec("t", px, 1, Reply::Ok), rec("t", Command::Incr, 2, Reply::Int(1))];
        assert_eq!(judge(&odd, 0, |_, _| false).unjudged.len(), 1);
        let odd = [rec("{p}", Command::PairGet, 1, Reply::Nil), rec("{p}", Command::Incr, 2, Reply::Int(1))];
        assert_eq!(judge(&odd, 0, |_, _| false).unjudged.len(), 1);
        let several = [own[0].clone(), Record { conn: 2, ..own[1].clone() }];
        assert_eq!(judge(&several, 0, |_, _| false).unjudged.len(), 1);
    }
}
