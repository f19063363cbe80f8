//! The setting `notify-keyspace-events`: which keyspace notifications subscribers get.

use serde::{Deserialize, Serialize};
use std::fmt;

/// In the order in which Redis shows them. Crema has no events of the classes `d`, `n` and `m`.
const LETTERS: &[u8] = b"g$lshzxetdnKEm";
/// The letter `A` stands for the first ten.
const ALL: u16 = (1 << 10) - 1;

/// A set of the letters of `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventClasses(u16);

impl EventClasses {
    /// Returns `None` if a letter is unknown.
    pub fn parse(letters: &[u8]) -> Option<EventClasses> {
        letters.iter().try_fold(0, |set, letter| Some(set | bits(*letter)?)).map(EventClasses)
    }

    /// Whether it asks for the events `new` or `keymiss`, which Crema never sends.
    pub fn has_unknown_events(self) -> bool {
        self.has(b'n') || self.has(b'm')
    }

    /// `channel` is `K` for the channel of the key, or `E` for the channel of the event.
    pub(crate) fn allows(self, channel: u8, event: &str) -> bool {
        self.has(channel) && self.has(class_of(event))
    }

    pub(crate) fn allows_any(self) -> bool {
        (self.has(b'K') || self.has(b'E')) && self.0 & ALL != 0
    }

    fn has(self, letter: u8) -> bool {
        bits(letter).is_some_and(|bits| self.0 & bits == bits)
    }
}

impl fmt::Display for EventClasses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (all, rest) = if self.has(b'A') { ("A", EventClasses(self.0 & !ALL)) } else { ("", *self) };
        let rest: String = LETTERS.iter().copied().filter(|letter| rest.has(*letter)).map(char::from).collect();
        write!(f, "{all}{rest}")
    }
}

fn bits(letter: u8) -> Option<u16> {
    if letter == b'A' { Some(ALL) } else { LETTERS.iter().position(|known| *known == letter).map(|at| 1 << at) }
}

fn class_of(event: &str) -> u8 {
    match event.as_bytes() {
        b"expired" => b'x',
        b"evicted" => b'e',
        b"append" | b"incrby" | b"incrbyfloat" | b"pfadd" | b"set" | b"setbit" | b"setrange" => b'$',
        b"rpop" | b"rpush" | b"sortstore" => b'l',
        // The other events of collections begin as their commands do.
        [class @ (b'h' | b'l' | b's' | b'z'), ..] => *class,
        [b'g', b'e', b'o', ..] => b'z',
        [b'x', ..] => b't',
        [b'j', ..] => b'd',
        _ => b'g',
    }
}
