//! What a calm cluster rarely logs. `tests/tests/process/import.rs` has the test with real directories.

use super::*;
use crema_core::SlotRange;
use crema_core::wire::put;

const NOW: u64 = 1_000;

fn state(limits: (u64, bool)) -> State {
    let head = Head { range: SlotRange::ALL, epoch: 1, secret: 7, log_time: NOW };
    let mut state = State::new(head, take(&mut &postcard::to_stdvec(&limits).unwrap()[..]).unwrap());
    state.apply(2, &entry(NOW, 1, 99u128)).unwrap();
    state
}

fn entry(stamp: u64, kind: u8, body: impl serde::Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    put(&mut bytes, &(1u8, stamp, 0i64, kind, body));
    bytes
}

/// One operation on the key `k`, with its session, its number, and the last number that its gateway has given up.
fn write(state: &mut State, stamp: u64, tag: [u64; 3], code: u8, rest: impl serde::Serialize) {
    let op = postcard::to_stdvec(&(1u8, code, (0u16, 0u8, "k"), rest)).unwrap();
    state.apply(9, &entry(stamp, 0, (1u32.to_le_bytes(), tag, op))).unwrap();
}

fn value(state: &State) -> &str {
    state.strings.records.values().next().map_or("", |record| str::from_utf8(&record.value).unwrap())
}

#[test]
fn only_the_next_write_of_an_open_session_counts() {
    let mut state = state((0, false));
    for (tag, text) in
        [([2, 1, 0], "a"), ([2, 1, 0], "R"), ([2, 3, 0], "G"), ([2, 2, 0], "b"), ([5, 3, 0], "S"), ([2, 5, 4], "c")]
    {
        write(&mut state, NOW, tag, 8, text);
    }
    state.apply(10, &entry(NOW, 1, 99u128)).unwrap();
    write(&mut state, NOW, [2, 6, 4], 8, "O");
    assert_eq!(value(&state), "abc");
}

#[test]
fn a_key_expires_in_the_millisecond_of_its_expiry() {
    for (stamp, expected) in [(NOW + 9, "ab"), (NOW + 10, "b")] {
        let mut state = state((0, false));
        write(&mut state, NOW, [2, 1, 0], 1, ("a", 0u8, (2u8, 10u64), false));
        write(&mut state, stamp, [2, 2, 0], 8, "b");
        assert_eq!(value(&state), expected);
    }
}

#[test]
fn a_write_beyond_the_memory_limit_stays_refused() {
    // The key counts 54 bytes with 12 of value, and then 70.
    for (limits, len) in [((69, true), 12), ((70, true), 13), ((74, false), 12), ((75, false), 13)] {
        let mut state = state(limits);
        write(&mut state, NOW, [2, 1, 0], 8, "twelve bytes");
        write(&mut state, NOW, [2, 2, 0], 8, "!");
        assert_eq!(value(&state).len(), len, "{limits:?}");
    }
}
