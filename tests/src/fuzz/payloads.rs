//! Restores mutated payloads of DUMP, and uses the keys. Also runs JSON commands with mutated texts and paths.

use super::engine;
use super::shard::{self, START};
use crema_core::operation::rdb;
use crema_core::*;

/// Those for other types fail.
const COMMANDS: &[&str] = &[
    "sort k alpha",
    "hgetall k",
    "hpttl k fields 2 a b",
    "hincrby k b 1",
    "zrange k 0 -1 withscores",
    "zincrby k 1 a",
    "xinfo stream k full",
    "xinfo consumers k g",
    "xpending k g - + 9",
    "xadd k * a 1",
    "xreadgroup group g c streams k 0",
    "xreadgroup group g c streams k >",
    "xautoclaim k g d 0 0",
    "xdel k 1-1",
    "xtrim k maxlen 1",
    "xinfo groups k",
    "json.numincrby k $..* 1",
    "json.resp k",
];

/// `None` if the parser refuses the command.
fn execute(shard: &mut StateMachine, words: &[&[u8]]) -> Option<Reply> {
    let (mut entry, last) = (EntryBuilder::new(START, 0), shard.applied().0);
    let tag = SessionTag { session: SessionId(1), seq: Seq(last + 1), low: Seq(last) };
    entry.push(tag, &shard::ops_of(words.iter().copied())?);
    match shard::apply(shard, &entry.finish()).unwrap().outcomes.pop() {
        Some(Outcome::Reply(reply)) => Some(reply),
        other => panic!("no reply: {other:?}"),
    }
}

fn restore(shard: &mut StateMachine, payload: &[u8]) -> Option<Reply> {
    execute(shard, &[b"restore", b"k", b"0", payload, b"replace"])
}

#[test]
fn fuzzed_dump_payloads_are_refused_or_give_a_valid_key() {
    let bodies = engine::dump_bodies();
    engine::run(100, move |case| {
        let (mut shard, valid) = (shard::empty(), case.pick(&bodies));
        shard::apply(&mut shard, &encode_open_session(START, Incarnation(1))).unwrap();
        shard::apply(&mut shard, &encode_use_version(START, LogVersion::NEWEST)).unwrap();
        for _ in 0..20 {
            let input = rdb::finish(case.mutate(valid, &bodies));
            case.read(&input, |payload| {
                restore(&mut shard, payload).filter(|reply| *reply == Reply::Ok)?;
                if let Some(Reply::Bulk(dumped)) = execute(&mut shard, &[b"dump", b"k"]) {
                    assert_eq!(restore(&mut shard, &dumped), Some(Reply::Ok), "its own payload");
                }
                for command in COMMANDS {
                    execute(&mut shard, &Vec::from_iter(command.split(' ').map(str::as_bytes))).expect(command);
                }
                Some(())
            });
        }
    });
}

#[test]
fn fuzzed_json_commands_change_nothing_or_leave_valid_json() {
    let requests = include_str!("../../golden/logs/requests/json.txt").lines().filter(|line| line.starts_with("json."));
    let requests = Vec::from_iter(requests.map(|line| Vec::from_iter(line.split(' ').map(str::as_bytes))));
    let (words, long) = (requests.concat(), format!(r#"[{{"s":"{}"}},1]"#, "x".repeat(2_000)));
    engine::run(100, move |case| {
        let shard = &mut shard::empty();
        shard::apply(shard, &encode_open_session(START, Incarnation(1))).unwrap();
        shard::apply(shard, &encode_use_version(START, LogVersion::NEWEST)).unwrap();
        execute(shard, &requests[0]);
        if case.one_in(2) {
            execute(shard, &[b"json.set", b"j", b"$.a", long.as_bytes()]);
        }
        for _ in 0..40 {
            let (valid, before) = (case.pick(&requests), shard.table().digest());
            let at = (2 + case.below(2)).min(valid.len() - 1);
            let input = case.mutate(valid[at], &words);
            case.read(&input, |word| {
                if execute(shard, &[&valid[..at], &[word], &valid[at + 1..]].concat())?.is_error() {
                    assert_eq!(shard.table().digest(), before, "after an error");
                    return None;
                }
                if let Some(Reply::Encoded(reply)) = execute(shard, &[b"json.get", b"j"])
                    && let Some(resp::read::Item::Bulk(text)) = resp::read::first(&reply)
                {
                    serde_json::from_slice::<serde_json::Value>(text).unwrap();
                }
                Some(())
            });
        }
    });
}
