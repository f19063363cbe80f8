//! Replays a golden log with some mutated entries, so that each meets the keys, waiters and sessions that it needs.

use super::engine::{self, Case, from_hex};
use super::shard;
use crema_core::log::codec::{EntryBody, Request};
use crema_core::log::snapshot::CHUNK_HEAD_BYTES;
use crema_core::version::CLUSTER_VERSION;
use crema_core::*;
use std::path::Path;
use std::sync::LazyLock;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// They have values of megabytes.
const SLOW_LOGS: [&str; 3] = ["limits.log", "runs.log", "whole-requests.log"];
const SPECIAL_WORDS: &[&str] = &["", "*", "+", "-", "$", "(0", "[", "inf", "-inf", "nan", "1e308", "-0", "1e-320"];
/// So many mutations of an entry may be refused, before the replay goes on with the recorded one.
const ATTEMPTS: usize = 4;

struct Step {
    /// The command, or the line for the recorder.
    request: String,
    entry: Vec<u8>,
}

static LOGS: LazyLock<Vec<Vec<Step>>> = LazyLock::new(|| {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("golden/logs/{CLUSTER_VERSION}"));
    let mut paths = Vec::from_iter(std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()));
    paths.retain(|path| !SLOW_LOGS.iter().any(|name| path.ends_with(name)));
    paths.sort();
    paths.iter().map(|path| steps(&std::fs::read_to_string(path).unwrap())).collect()
});

fn steps(log: &str) -> Vec<Step> {
    let (mut request, mut steps) = ("", Vec::new());
    for line in log.lines() {
        request = line.strip_prefix("> ").unwrap_or(request);
        steps.extend(line.strip_prefix("entry ").map(|hex| Step { request: request.to_owned(), entry: from_hex(hex) }));
    }
    steps
}

/// The golden examples of a format. They also have the kinds that are in no log.
fn examples(subject: &str) -> Vec<Vec<u8>> {
    let lines = include_str!("../../golden/formats.txt").lines().filter(|line| line.starts_with(subject));
    lines.filter_map(|line| Some(from_hex(line.split_once(" = ")?.1))).collect()
}

/// `mutate` returns an entry that takes the place of the recorded one. The last state must survive a snapshot.
fn replay(case: &mut Case, log: &[Step], mutate: impl Fn(&mut Case, &StateMachine, &Step) -> Option<Vec<u8>>) {
    let (mut shard, distance) = (shard::empty(), *case.pick(&[2, 4, 16]));
    for step in log {
        let attempts = if case.one_in(distance) { ATTEMPTS } else { 0 };
        let mutated = (0..attempts).find_map(|_| mutate(case, &shard, step));
        let entry = mutated.as_ref().unwrap_or(&step.entry);
        if let Err(error) = shard::apply(&mut shard, entry) {
            let is_batch = matches!(decode_entry(entry).unwrap().body, EntryBody::Batch(_));
            assert!(!is_batch, "checked requests stop a replica: {error}");
            return;
        }
    }
    shard::restore(&shard::snapshot(&mut shard)).expect("its own snapshot");
}

fn first_request(step: &Step) -> Option<Request<'_>> {
    let EntryBody::Batch(requests) = decode_entry(&step.entry).unwrap().body else { return None };
    requests.first().copied()
}

/// The entry with these operations instead of the recorded ones. A read is also executed outside of the log.
fn with_ops(shard: &StateMachine, step: &Step, ops: &[u8]) -> Option<Vec<u8>> {
    let EntryView { stamp, wall_offset, .. } = decode_entry(&step.entry).unwrap();
    if !OpsRef::parse(ops).ok()?.is_write() {
        shard.read(ops, stamp);
    }
    let mut entry = EntryBuilder::new(stamp, wall_offset);
    entry.push(first_request(step)?.tag, ops);
    Some(entry.finish().to_vec())
}

#[test]
fn fuzzed_entries_are_refused_or_applied() {
    let others = examples("entry ");
    engine::run(30, move |case| {
        let log = case.pick(&LOGS);
        replay(case, log, |case, _, step| {
            let valid = if case.one_in(8) { case.pick(&others) } else { &step.entry };
            let input = case.mutate(valid, &others);
            case.read(&input, |entry| decode_entry(entry).is_ok().then(|| entry.to_vec()))
        });
    });
}

#[test]
fn fuzzed_ops_blocks_and_runs_are_refused_or_applied() {
    let others = examples("operation ");
    engine::run(30, move |case| {
        let log = case.pick(&LOGS);
        replay(case, log, |case, shard, step| {
            let (recorded, other) = (first_request(step)?.bytes, &case.pick(&others)[..]);
            let ops = [recorded, other].into_iter().flat_map(|block| OpsRef::parse(block).unwrap().with_bytes());
            let ops = Vec::from_iter(ops.map(|(_, bytes)| bytes));
            let input = match case.below(6) {
                0 => {
                    let (count, ops) = (ops.len() as u32, case.mutate(&ops.concat(), &others));
                    Run { count, ops: &ops, ..Run::default() }.request().to_vec()
                }
                1 => case.mutate(&join_ops(ops.into_iter()).unwrap(), &others),
                2 => case.mutate(other, &others),
                _ => case.mutate(recorded, &others),
            };
            case.read(&input, |ops| with_ops(shard, step, ops))
        });
    });
}

#[test]
fn the_latest_log_times_cause_no_overflow() {
    for (log, time) in LOGS.iter().flat_map(|log| [(log, (1 << 63) - 1), (log, 1 << 63), (log, u64::MAX)]) {
        let mut shard = StateMachine::new(ShardInit { log_time: LogTime(time), ..shard::empty().init() });
        log.iter().for_each(|step| _ = shard::apply(&mut shard, &step.entry).unwrap());
    }
}

#[test]
fn a_snapshot_keeps_the_effects_of_operations_that_are_newer_than_their_log() {
    for log in LOGS.iter().take(crate::cases::few_or_all(2, usize::MAX)) {
        let mut shard = shard::empty();
        for step in log {
            let is_version = matches!(decode_entry(&step.entry).unwrap().body, EntryBody::UseVersion(_));
            let entry = if is_version { encode_advance(shard::START).to_vec() } else { step.entry.clone() };
            shard::apply(&mut shard, &entry).unwrap();
            shard::restore(&shard::snapshot(&mut shard)).expect(&step.request);
        }
    }
}

#[test]
fn a_damaged_reference_to_an_offered_value_stores_no_malformed_record() {
    let is_import = |step: &Step| step.request.starts_with("!prepare 2 !import to $last");
    let log = steps(include_str!("../../golden/logs/16/offers.log"));
    let at = log.iter().position(is_import).unwrap();
    for byte in 0..log[at].entry.len() {
        let (mut shard, mut entries) = (shard::empty(), Vec::from_iter(log.iter().map(|step| step.entry.clone())));
        entries[at][byte] = 0xfe;
        if entries.iter().all(|entry| shard::apply(&mut shard, entry).is_ok()) {
            assert!(shard::restore(&shard::snapshot(&mut shard)).is_ok(), "byte {byte}");
        }
    }
}

#[test]
fn operations_that_reply_with_an_array_are_alone_in_their_request() {
    let is_of_waiter = |(op, _): &(Op<'_>, _)| matches!(op, Op::Block(_) | Op::ChangeWaiter(_) | Op::Served(_));
    let blocks = examples("operation ");
    let ops =
        Vec::from_iter(blocks.iter().flat_map(|ops| OpsRef::parse(ops).unwrap().with_bytes()).filter(is_of_waiter));
    assert!(ops.len() >= 3);
    for (op, bytes) in ops {
        assert!(OpsRef::parse(&join_ops([bytes; 2].into_iter()).unwrap()).is_err(), "{op:?}");
    }
}

#[test]
fn wrong_positions_of_keys_fail_no_assertion() {
    // `LLEN k`, with the keys at 64..2 instead of 1..2.
    let ops = b"\x01\x38\x00\x0d\x00\xcd\x3b\x40\x02\0\0\0\0\x0d\x04\0\0\0llen\x01\0\0\0k";
    assert_eq!(shard::empty().read(ops, shard::START), ReadResult::Reply(Reply::Int(0)));
}

/// Entries contain the arguments of commands on collections, so each replica parses them.
#[test]
fn fuzzed_arguments_are_refused_or_applied() {
    engine::run(30, |case| {
        let log = case.pick(&LOGS);
        let others = Vec::from_iter(log.iter().flat_map(|step| step.request.split(' ')));
        replay(case, log, |case, shard, step| {
            first_request(step).filter(|_| !step.request.contains(['!', '{']))?;
            let command = *case.pick(&Vec::from_iter(step.request.split(" ; ")));
            let mut words = Vec::from_iter(command.split(' ').map(Vec::<u8>::from));
            (0..=case.below(2)).for_each(|_| mutate_word(case, &mut words, &others));
            case.read(&words.join(&b' '), |_| with_ops(shard, step, &shard::ops_of(words.iter().map(Vec::as_slice))?))
        });
    });
}

fn mutate_word(case: &mut Case, words: &mut Vec<Vec<u8>>, others: &[&str]) {
    let at = case.below(words.len());
    match case.below(8) {
        0 if at > 0 => _ = words.remove(at),
        0 | 1 => words.insert(at + 1, Vec::from(*case.pick(others))),
        2 => words[at] = Vec::from(*case.pick(others)),
        3 => words[at] = Vec::from(*case.pick(SPECIAL_WORDS)),
        4 => words[at] = case.mutate(&words[at], others),
        _ => {
            let number = words[at..].iter().position(|word| word.last().is_some_and(u8::is_ascii_digit));
            words[at + number.unwrap_or(0)] = case.edge().to_string().into();
        }
    }
}

#[test]
fn fuzzed_snapshots_are_refused_or_restored() {
    engine::run(10, |case| {
        let (log, mut shard) = (case.pick(&LOGS), shard::empty());
        log[..=case.below(log.len())].iter().for_each(|step| _ = shard::apply(&mut shard, &step.entry).unwrap());
        let valid = shard::snapshot(&mut shard);
        for _ in 0..30 {
            let (mut chunks, at) = (valid.clone(), case.below(valid.len()));
            chunks[at].splice(CHUNK_HEAD_BYTES.., case.mutate(&valid[at][CHUNK_HEAD_BYTES..], &valid));
            repair_checksums(&mut chunks);
            case.read(&chunks[at], |_| shard::restore(&chunks).ok());
        }
    });
}

/// See [`crema_core::log::snapshot`].
fn repair_checksums(chunks: &mut [Vec<u8>]) {
    let mut sum = [0; 8];
    for chunk in chunks {
        let (head, body) = chunk.split_at_mut(CHUNK_HEAD_BYTES);
        *head.last_chunk_mut().unwrap() = sum;
        sum = xxh3_64_with_seed(body, xxh3_64(head)).to_le_bytes();
        *head.last_chunk_mut().unwrap() = sum;
    }
}
