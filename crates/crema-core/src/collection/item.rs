//! Items, and *runs*: encoded items, one after the other.
//!
//! | bytes of an item | |
//! |---|---|
//! | varint | twice the length of the value, plus 1 if there is a key |
//! | varint | the length of the key, if there is one |
//! | key, value | |

use std::cmp::Ordering;
use std::ops::Range;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// One part of a collection. Its type decides what the bytes mean.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Item<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
}

impl<'a> Item<'a> {
    pub(crate) fn new(key: &'a [u8], value: &'a [u8]) -> Self {
        Item { key, value }
    }

    /// An item without a key. It needs one byte less.
    pub(crate) fn plain(value: &'a [u8]) -> Self {
        Item { key: &[], value }
    }

    /// Also returns how many of the bytes are used.
    fn lengths(self) -> ([u8; 20], usize) {
        let (mut bytes, mut used) = ([0; 20], 0);
        let mut put = |mut n: usize| {
            while n >= 0x80 {
                (bytes[used], used, n) = (n as u8 | 0x80, used + 1, n >> 7);
            }
            (bytes[used], used) = (n as u8, used + 1);
        };
        put(self.value.len() << 1 | usize::from(!self.key.is_empty()));
        if !self.key.is_empty() {
            put(self.key.len());
        }
        (bytes, used)
    }

    pub(crate) fn encoded_len(self) -> usize {
        let digits = |n: usize| (usize::BITS - n.leading_zeros()).div_ceil(7) as usize;
        digits(self.value.len() << 1 | 1) + digits(self.key.len()) + self.key.len() + self.value.len()
    }

    pub(crate) fn append_to(self, run: &mut Vec<u8>) {
        let (lengths, used) = self.lengths();
        run.reserve(used + self.key.len() + self.value.len());
        [&lengths[..used], self.key, self.value].into_iter().for_each(|part| run.extend_from_slice(part));
    }

    /// Replaces the bytes at `old`.
    pub(super) fn write_over(self, run: &mut Vec<u8>, old: Range<usize>) {
        let (old_len, new_end) = (run.len(), old.start + self.encoded_len());
        let new_len = old_len - old.end + new_end;
        run.resize(new_len.max(old_len), 0);
        if new_end != old.end {
            run.copy_within(old.end..old_len, new_end);
            run.truncate(new_len);
        }
        let ((lengths, used), mut at) = (self.lengths(), old.start);
        for part in [&lengths[..used], self.key, self.value] {
            run[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
    }

    pub(super) fn digest(self) -> u64 {
        xxh3_64_with_seed(self.key, xxh3_64(self.value))
    }
}

/// Iterates over the items of a run. It ends before malformed bytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct ItemRun<'a>(pub(crate) &'a [u8]);

impl<'a> Iterator for ItemRun<'a> {
    type Item = Item<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Item<'a>> {
        let (first, rest) = take_length(self.0)?;
        let (key_len, rest) = if first & 1 == 1 { take_length(rest)? } else { (0, rest) };
        let (key, rest) = rest.split_at_checked(key_len)?;
        let (value, rest) = rest.split_at_checked(first >> 1)?;
        self.0 = rest;
        Some(Item { key, value })
    }
}

#[inline(always)]
fn take_length(bytes: &[u8]) -> Option<(usize, &[u8])> {
    if let [short @ 0..0x80, rest @ ..] = bytes {
        return Some((usize::from(*short), rest));
    }
    take_long_length(bytes)
}

#[inline]
fn take_long_length(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let (digits, rest) = bytes.split_at(bytes.iter().take(5).position(|byte| *byte < 0x80)? + 1);
    Some((digits.iter().rev().fold(0, |n, digit| n << 7 | usize::from(digit & 0x7f)), rest))
}

/// The run without its first items.
pub(super) fn skip(run: &[u8], items: usize) -> &[u8] {
    let mut rest = ItemRun(run);
    rest.by_ref().take(items).for_each(drop);
    rest.0
}

/// The bytes of some items in a run of `len` items.
pub(super) fn span(run: &[u8], len: usize, ranks: Range<usize>) -> Range<usize> {
    let from_start = if ranks.start < len { skip(run, ranks.start) } else { &[] };
    let from_end = if ranks.end < len { skip(from_start, ranks.len()) } else { &[] };
    run.len() - from_start.len()..run.len() - from_end.len()
}

/// The number of items with smaller keys, and the value of the key itself.
pub(super) fn search<'a>(run: &'a [u8], key: &[u8]) -> (usize, Option<&'a [u8]>) {
    let mut rank = 0;
    for item in ItemRun(run) {
        match compare(item.key, key) {
            Ordering::Less => rank += 1,
            Ordering::Equal => return (rank, Some(item.value)),
            Ordering::Greater => break,
        }
    }
    (rank, None)
}

/// Keys are short, so a call of `memcmp` would take longer.
#[inline(always)]
fn compare(a: &[u8], b: &[u8]) -> Ordering {
    const WORD: usize = size_of::<u64>();
    let Some(last) = a.len().min(b.len()).checked_sub(WORD).filter(|last| *last < 8 * WORD) else { return a.cmp(b) };
    let word = |bytes: &[u8], at: usize| bytes[at..].first_chunk().map_or(0, |word| u64::from_be_bytes(*word));
    let mut at = 0;
    while at < last && word(a, at) == word(b, at) {
        // The last word overlaps the one before.
        at = last.min(at + WORD);
    }
    (word(a, at), a.len()).cmp(&(word(b, at), b.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_compare_as_their_bytes_do() {
        let key = |len: usize, at| Vec::from_iter((0..len).map(|i| u8::from(i == at) * 200));
        let keys = Vec::from_iter((0..26).chain([72, 73]).flat_map(|len| (0..=len).map(move |at| key(len, at))));
        keys.iter().for_each(|a| keys.iter().for_each(|b| assert_eq!(compare(a, b), a.cmp(b), "{a:?} {b:?}")));
    }

    #[test]
    fn an_item_knows_its_encoded_length() {
        let lengths = [0, 1, 63, 64, 127, 128, 8_191, 8_192, 16_384];
        for (key, value) in lengths.into_iter().flat_map(|key| lengths.map(|value| (vec![1; key], vec![2; value]))) {
            let (item, mut run) = (Item::new(&key, &value), Vec::new());
            item.append_to(&mut run);
            assert_eq!(item.encoded_len(), run.len());
        }
    }
}
