//! Where the keys of a command are, and what it does with them. The terms are those of Redis's key specifications.

use super::args::{Args, parse_i64};
use std::iter::StepBy;
use std::ops::Range;

/// What a command does with a key. The bits can be combined with the flags of its row.
pub mod access {
    const READ_ONLY: u32 = 1 << 22;
    const READ_WRITE: u32 = 1 << 23;
    const OVERWRITE: u32 = 1 << 24;
    const REMOVE: u32 = 1 << 25;
    /// The reply can contain the value, or the value is copied.
    pub const ACCESS: u32 = 1 << 26;
    const UPDATE: u32 = 1 << 27;
    const INSERT: u32 = 1 << 28;
    const DELETE: u32 = 1 << 29;
    /// The options of the command can make it do less.
    pub const VARIES: u32 = 1 << 30;
    /// A channel, which cluster clients route like a key.
    pub const NOT_KEY: u32 = 1 << 31;
    pub(crate) const ALL: u32 = !(READ_ONLY - 1);

    /// Any of these bits means that the command can change the key.
    pub const MODIFIES: u32 = UPDATE | INSERT | DELETE;

    /// Looks only at its existence, type or size.
    pub const PEEKS: u32 = READ_ONLY;
    /// Reads the value.
    pub const READS: u32 = READ_ONLY | ACCESS;
    /// Reads the value, and may store a cached result.
    pub const REFRESHES: u32 = READ_WRITE | ACCESS;
    /// Only adds to the value.
    pub const INSERTS: u32 = READ_WRITE | INSERT;
    /// Can replace a part of the value.
    pub const UPDATES: u32 = READ_WRITE | UPDATE;
    /// Removes a part of the value.
    pub const DELETES: u32 = READ_WRITE | DELETE;
    /// Reads and updates the value.
    pub const CHANGES: u32 = UPDATES | ACCESS;
    /// Reads and removes a part of the value.
    pub const TAKES: u32 = DELETES | ACCESS;
    /// Sets the value if the key is absent.
    pub const CREATES: u32 = OVERWRITE | INSERT;
    /// Sets the value.
    pub const REPLACES: u32 = OVERWRITE | UPDATE;
    /// Removes the key.
    pub const REMOVES: u32 = REMOVE | DELETE;

    /// The names that COMMAND shows.
    pub const NAMES: [(u32, &str); 10] = [
        (READ_ONLY, "RO"),
        (READ_WRITE, "RW"),
        (OVERWRITE, "OW"),
        (REMOVE, "RM"),
        (ACCESS, "access"),
        (UPDATE, "update"),
        (INSERT, "insert"),
        (DELETE, "delete"),
        (VARIES, "variable_flags"),
        (NOT_KEY, "not_key"),
    ];
}

/// Returns the positions of keys.
pub type Find = fn(Args<'_>) -> Range<usize>;

/// The positions of keys among the arguments.
#[derive(Clone, Copy, Debug)]
pub enum At {
    /// The first and the last one, and their distance. A negative position counts from the end.
    Fixed(u8, i8, u8),
    /// The argument at this position is the number of keys. They follow it, with this distance.
    Counted(u8, u8),
    /// After one of these words, which is at this position or later.
    After(&'static [&'static str], u8, Find),
    /// The first half of the arguments after `STREAMS`, which is at this position or later.
    Streams(u8, Find),
    /// Clients must ask COMMAND GETKEYS.
    Found(Find),
    /// The keys depend on stored values.
    Undeclared,
}

impl At {
    /// One key.
    pub const fn only(position: u8) -> At {
        At::Fixed(position, position as i8, 1)
    }

    /// All arguments from a position on.
    pub const fn from(position: u8) -> At {
        At::Fixed(position, -1, 1)
    }

    /// The distance between keys.
    pub fn step(self) -> usize {
        if let At::Fixed(_, _, step) | At::Counted(_, step) = self { step.into() } else { 1 }
    }

    /// From the first key to the last. Empty if the arguments are malformed.
    pub(crate) fn range(self, args: Args<'_>) -> Range<usize> {
        let range = match self {
            At::Fixed(first, last @ 0.., _) => first.into()..args.len().min(last as usize + 1),
            At::Fixed(first, last, _) => first.into()..(args.len() + 1).saturating_sub(last.unsigned_abs().into()),
            At::Counted(at, step) => {
                let count = parse_i64(args.get(at.into())).and_then(|count| usize::try_from(count).ok());
                let start = usize::from(at) + 1;
                start..count.unwrap_or(0).saturating_mul(step.into()).saturating_add(start)
            }
            At::After(_, _, find) | At::Streams(_, find) | At::Found(find) => find(args),
            At::Undeclared => 0..0,
        };
        if range.end <= args.len() { range } else { 0..0 }
    }

    pub(crate) fn positions(self, args: Args<'_>) -> StepBy<Range<usize>> {
        self.range(args).step_by(self.step())
    }
}

/// Some keys of a command.
#[derive(Clone, Copy, Debug)]
pub struct KeySpec {
    /// Bits of [`access`].
    pub access: u32,
    /// Their positions.
    pub at: At,
}
