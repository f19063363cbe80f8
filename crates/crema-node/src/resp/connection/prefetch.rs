//! A read mostly waits for memory. So the records of pipelined GETs are loaded together, before the first one runs.

use crema_core::command::parse_i64;
use crema_core::{KeyRef, Published};
use crema_shard::RoutingView;

/// `arc-swap` lends a thread so many tables without counting references.
const KEYS_AT_ONCE: usize = 8;
const GET: &[u8] = b"*2\r\n$3\r\nGET\r\n$";
const MAX_LENGTH_DIGITS: usize = 3;

/// Looks at the GETs with which `input` begins. Returns their number.
pub(super) fn prefetch(mut input: &[u8], db: u8, view: &RoutingView) -> u64 {
    let (mut keys, mut count) = ([None; KEYS_AT_ONCE], 0);
    while count < KEYS_AT_ONCE
        && let Some(key) = take_get(&mut input).and_then(|key| KeyRef::new(db, key))
    {
        keys[count] = view.shard_of(key.slot).and_then(|shard| view.shard(shard)?.published.as_deref()).zip(Some(key));
        count += 1;
    }
    if count > 1 {
        Published::touch(keys);
    }
    count as u64
}

/// Returns the key. It is only a guess: the decoder checks the command later.
fn take_get<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (_, rest) = input.split_at_checked(GET.len()).filter(|(head, _)| head.eq_ignore_ascii_case(GET))?;
    let digits = rest.iter().take(MAX_LENGTH_DIGITS + 1).position(|byte| *byte == b'\r')?;
    let (key, rest) = rest.get(digits + 2..)?.split_at_checked(parse_i64(&rest[..digits])?.try_into().ok()?)?;
    *input = rest.get(2..)?;
    Some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_gets_give_their_keys() {
        let all = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n*2\r\n$3\r\nget\r\n$2\r\nbc\r\n*2\r\n$3\r\nGET\r\n$-1\r\n\r\n";
        for len in 0..=all.len() {
            let mut input = &all[..len];
            let whole = usize::from(len >= 20) + usize::from(len >= 41);
            assert_eq!(Vec::from_iter(std::iter::from_fn(|| take_get(&mut input))), [&b"a"[..], b"bc"][..whole]);
        }
    }
}
