//! Hash slots of keys, as in the specification of Redis Cluster.
//!
//! ```text
//!   database 0    CRC16 of the key    every slot, so every shard
//!   database n    n × 1,024           one slot, so one shard: any of its keys can be in one transaction
//! ```
//!
//! Only [`slot_of`] and [`slots_of`] know this.

use crate::limits::DATABASES;
use serde::{Deserialize, Serialize};

/// Number of slots.
pub const SLOT_COUNT: u16 = 16_384;

/// A hash slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Slot(pub u16);

impl Slot {
    /// Its owner is the *first shard*, which all cross-shard transactions need.
    pub const FIRST: Slot = Slot(0);
}

/// The slots from `start` to `end`, which is exclusive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotRange {
    /// The first slot.
    pub start: u16,
    /// One past the last slot.
    pub end: u16,
}

impl SlotRange {
    /// All slots.
    pub const ALL: SlotRange = SlotRange { start: 0, end: SLOT_COUNT };

    /// One slot.
    pub fn only(slot: Slot) -> SlotRange {
        SlotRange { start: slot.0, end: slot.0 + 1 }
    }
    /// Whether the range has all slots of `other`.
    pub fn covers(&self, other: SlotRange) -> bool {
        self.start <= other.start && other.end <= self.end
    }
    /// Whether the range has `slot`.
    #[inline]
    pub fn contains(&self, slot: Slot) -> bool {
        (self.start..self.end).contains(&slot.0)
    }
    /// Number of slots.
    pub fn len(&self) -> usize {
        usize::from(self.end.saturating_sub(self.start))
    }
    /// Whether the range is empty.
    pub fn is_empty(&self) -> bool {
        self.end <= self.start
    }
    /// The slots in both ranges.
    pub fn intersection(&self, other: SlotRange) -> SlotRange {
        SlotRange { start: self.start.max(other.start), end: self.end.min(other.end) }
    }
    /// Whether both parts of a split at this slot would have slots.
    pub fn can_split_at(&self, at: Slot) -> bool {
        self.start < at.0 && at.0 < self.end
    }

    /// The slots before `at`, and the others.
    pub fn split_at(&self, at: Slot) -> [SlotRange; 2] {
        [SlotRange { end: at.0, ..*self }, SlotRange { start: at.0, ..*self }]
    }

    /// Whether keys of a database can be in the range.
    pub fn has_database(&self, db: u8) -> bool {
        !self.intersection(slots_of(db)).is_empty()
    }
}

/// CRC16-CCITT (XMODEM): polynomial 0x1021, initial value 0, no reflection. Table `n` has the checksum of each byte
/// with `n` zero bytes after it.
static CRC16: [[u16; 256]; 4] = {
    let (mut tables, mut byte) = ([[0u16; 256]; 4], 0);
    while byte < 256 {
        let (mut crc, mut bit) = ((byte as u16) << 8, 0);
        while bit < 32 {
            crc = if crc & 0x8000 != 0 { crc << 1 ^ 0x1021 } else { crc << 1 };
            tables[bit / 8][byte] = crc;
            bit += 1;
        }
        byte += 1;
    }
    tables
};

/// Each request needs it several times, so it takes four bytes in one step.
fn crc16(bytes: &[u8]) -> u16 {
    let (of, (fours, rest)) = (|zeros: usize, byte: u8| CRC16[zeros][usize::from(byte)], bytes.as_chunks());
    let step =
        |crc: u16, &[a, b, c, d]: &[u8; 4]| of(3, a ^ (crc >> 8) as u8) ^ of(2, b ^ crc as u8) ^ of(1, c) ^ of(0, d);
    rest.iter().fold(fours.iter().fold(0, step), |crc, byte| crc << 8 ^ of(0, (crc >> 8) as u8 ^ byte))
}

/// The hashed part of `key`: the text between the first `{` and the next `}` if it is not empty, else all.
pub fn hash_tag(key: &[u8]) -> &[u8] {
    // Most keys have none, and are too short to pay for a call of `memchr`.
    let (words, rest) = key.as_chunks();
    let without = words.iter().take_while(|word| !has_byte(u64::from_ne_bytes(**word), b'{')).count();
    let rest = if without == words.len() { rest } else { &key[without * size_of::<u64>()..] };
    let Some(open) = rest.iter().position(|&b| b == b'{').map(|at| without * size_of::<u64>() + at) else { return key };
    let tail = &key[open + 1..];
    match tail.iter().position(|&b| b == b'}') {
        Some(close) if close > 0 => &tail[..close],
        _ => key,
    }
}

/// The subtraction borrows from the highest bit of a byte only if one is zero.
#[inline]
fn has_byte(word: u64, byte: u8) -> bool {
    const ONES: u64 = u64::MAX / 255;
    let others = word ^ (ONES * u64::from(byte));
    others.wrapping_sub(ONES) & !others & (ONES << 7) != 0
}

/// Slots between two databases.
const DATABASE_STEP: u16 = SLOT_COUNT / DATABASES as u16;

/// The slots that can have keys of a database; none for an unknown database.
pub fn slots_of(db: u8) -> SlotRange {
    match db {
        0 => SlotRange { start: 0, end: SLOT_COUNT },
        1..DATABASES => SlotRange { start: u16::from(db) * DATABASE_STEP, end: u16::from(db) * DATABASE_STEP + 1 },
        _ => SlotRange { start: SLOT_COUNT, end: SLOT_COUNT },
    }
}

/// The slot of `key` in database `db`.
pub fn slot_of(db: u8, key: &[u8]) -> Slot {
    match db {
        0 => Slot(crc16(hash_tag(key)) % SLOT_COUNT),
        _ => Slot(slots_of(db).start),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc16_test_vector_of_the_specification() {
        assert_eq!(crc16(b"123456789"), 0x31C3);
    }

    #[test]
    fn a_hash_tag_is_found_at_each_position() {
        for (before, after) in (0..20).flat_map(|before| (0..12).map(move |after| (before, after))) {
            let around = |tag: &str| format!("{}{tag}{}", "z".repeat(before), "|".repeat(after)).into_bytes();
            assert_eq!((hash_tag(&around("{a}")), hash_tag(&around("a"))), (&b"a"[..], &around("a")[..]));
        }
    }

    #[test]
    fn hash_tags_of_the_specification() {
        assert_eq!(hash_tag(b"{user1000}.following"), b"user1000");
        assert_eq!(hash_tag(b"foo{}{bar}"), b"foo{}{bar}");
        assert_eq!(hash_tag(b"foo{{bar}}zap"), b"{bar");
        assert_eq!(hash_tag(b"foo{bar}{zap}"), b"bar");
        assert_eq!(slot_of(0, b"{user1000}.following"), slot_of(0, b"{user1000}.followers"));
    }

    #[test]
    fn slots_as_redis_answers_them() {
        // CLUSTER KEYSLOT of Redis 7.0.15.
        for (key, slot) in [
            ("", 0),
            ("foo", 12182),
            ("bar", 5061),
            ("hello", 866),
            ("somekey", 11058),
            ("123456789", 12739),
            ("{user1000}.following", 3443),
            ("{user1000}.followers", 3443),
            ("foo{}{bar}", 8363),
            ("foo{{bar}}zap", 4015),
            ("foo{bar}{zap}", 5061),
            ("{}", 15257),
            ("{}a", 10875),
            ("a{b", 13340),
            ("a}b{c", 13587),
            ("{a", 10276),
            ("x{y}z", 12222),
            ("key:1", 6657),
            ("key:2", 10850),
            ("日本", 10949),
            ("session:abc", 14788),
        ] {
            assert_eq!(slot_of(0, key.as_bytes()), Slot(slot), "{key}");
        }
    }

    #[test]
    fn slots_of_odd_keys_as_redis_answers_them() {
        // CLUSTER KEYSLOT of Redis 7.0.15, with braces at every place and bytes that are not text.
        let answers: [(&[u8], u16); 28] = [
            (b"a", 15495),
            (b"b", 3300),
            (b"key:000000000042", 7803),
            (b"user1000", 3443),
            (b"{", 4092),
            (b"}", 12090),
            (b"}{", 12793),
            (b"}{a}", 15495),
            (b"a}", 5921),
            (b"{a}", 15495),
            (b"{}{a}", 13650),
            (b"{{}}", 4092),
            (b"{{}", 4092),
            (b"{}}", 14790),
            (b"{a}{b}", 15495),
            (b"x{a}y{b}z", 15495),
            (b"x{a", 6541),
            (b"x{}", 2608),
            (b"{ }", 9314),
            (b" ", 9314),
            (b"\x00", 0),
            (b"{\x00}x", 0),
            (b"\xff\xfe{\xff}\x80", 7920),
            (b"\r\n", 5910),
            (b"{a}\x00{b}", 15495),
            ("caf\u{e9}".as_bytes(), 5735),
            (b"{user}:{id}:1", 5474),
            (b"page:/index.html?x={y}", 12222),
        ];
        for (key, slot) in answers {
            assert_eq!(slot_of(0, key), Slot(slot), "{}", key.escape_ascii());
        }
        assert_eq!(slot_of(0, &[b'x'; 300]), Slot(11216));
        assert_eq!(slot_of(0, &[b"{".as_slice(), &[b'y'; 299], b"}tail"].concat()), Slot(133));
    }

    #[test]
    fn every_database_but_the_first_lies_in_one_slot_of_its_own() {
        assert_eq!(slots_of(0).len(), usize::from(SLOT_COUNT));
        for db in 1..DATABASES {
            let slots = slots_of(db);
            assert_eq!((slots.start, slots.len()), (u16::from(db) * 1024, 1));
            assert!([&b"a"[..], b"{b}c", b""].into_iter().all(|key| slot_of(db, key) == Slot(slots.start)));
            assert!(SlotRange { start: 0, end: slots.end }.has_database(db));
            assert!(!SlotRange { start: slots.end, end: SLOT_COUNT }.has_database(db));
        }
        for db in [DATABASES, u8::MAX] {
            assert!(slots_of(db).is_empty() && !slots_of(0).has_database(db));
            assert_eq!(slot_of(db, b"a"), Slot(SLOT_COUNT), "no shard has this slot");
        }
    }
}
