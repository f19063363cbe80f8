//! Fuzzes the frames between nodes and the entries of the meta group, starting from the golden examples.

use super::{Examples, INCARNATION, examples, table, table_with_splits, table_with_users};
use crate::fuzz::engine;
use bytes::Bytes;
use crema_core::{CodecError, LogIndex, Process};
use crema_shard::cluster::table::MetaMachine;
use crema_shard::links::link::{Incoming, Received};
use crema_shard::links::paths::Path;
use crema_shard::message::*;
use std::sync::Arc;

/// They have targets of their own.
const OTHER_SUBJECTS: [&str; 4] = ["command", "entry", "frame", "snapshot"];

fn of_subject(all: &Examples, subject: &str) -> Vec<Bytes> {
    let examples = all.bytes.iter().filter(|(name, _)| name.split(' ').next() == Some(subject));
    examples.map(|(_, bytes)| bytes.clone()).collect()
}

#[test]
fn fuzzed_messages_are_refused_or_can_be_encoded_again() {
    let all = examples();
    let formats = all.again.iter().filter(|(subject, _)| !OTHER_SUBJECTS.contains(subject));
    let formats = Vec::from_iter(formats.map(|(subject, again)| (*subject, *again, of_subject(&all, subject))));
    engine::run(100, move |case| {
        let (subject, again, examples) = case.pick(&formats);
        for valid in examples {
            let input = case.mutate(valid, examples);
            case.read(&input, |bytes| {
                // A stream has no empty frames.
                bytes.first()?;
                let encoded = again(&Bytes::copy_from_slice(bytes)).ok()?;
                assert_eq!(again(&encoded.clone().into()).expect(subject), encoded, "{subject}");
                Some(())
            });
        }
    });
}

/// As the host reads a frame of the data channel.
fn take(link: &mut Incoming, frame: &[u8]) -> Result<(), CodecError> {
    let path = Path { process: Process { incarnation: INCARNATION, boot: 1 }, relay: None };
    let received = link.take(path, &Bytes::copy_from_slice(frame))?;
    link.report();
    match received {
        None => Ok(()),
        Some(Received::Messages(KIND_LOG, body)) => decode_envelopes(&body).map(drop),
        Some(Received::Messages(KIND_REQUESTS, body)) => decode_requests(&body).map(drop),
        Some(Received::Messages(KIND_ANSWERS, body)) => decode_answers(&body).map(drop),
        Some(Received::Messages(..)) => Err(CodecError::Malformed),
        Some(Received::Bulky(KIND_REQUESTS, head, payload)) => decode_bulky_request(&head, payload).map(drop),
        Some(Received::Bulky(_, head, payload)) => decode_bulky_answer(&head, payload).map(drop),
    }
}

#[test]
fn fuzzed_data_frames_are_refused_or_taken() {
    let frames = of_subject(&examples(), "frame");
    engine::run(300, move |case| {
        let mut link = Incoming::default();
        for _ in 0..20 {
            let valid = case.pick(&frames);
            if case.one_in(2) {
                let _ = take(&mut link, valid);
            } else {
                let input = case.mutate(valid, &frames);
                case.read(&input, |frame| take(&mut link, frame).ok());
            }
        }
    });
}

#[test]
fn fuzzed_meta_entries_are_refused_or_applied() {
    let entries = of_subject(&examples(), "meta-command");
    let tables = [table(), table_with_splits(), table_with_users()].map(Arc::new);
    engine::run(200, move |case| {
        let mut machine = MetaMachine::new(case.pick(&tables).clone(), LogIndex(0));
        for _ in 0..20 {
            let valid = case.pick(&entries);
            let input = case.mutate(valid, &entries);
            case.read(&input, |entry| machine.apply(LogIndex(machine.applied().0 + 1), entry).ok());
        }
    });
}
