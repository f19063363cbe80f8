//! The table of the commands on collections.

use super::{Call, Done, Reading, Writing, geo, hash, list, set, sort, sorted_set, stream};
use crate::command::{self, MoreKeys, READONLY, Spec, WRITE, tip};
use serde::{Deserialize, Serialize};

/// Each family's group in the documentation of Redis, and its rows. The log contains positions in this list and in
/// the rows, so add only at the ends.
const FAMILIES: [(&str, &[Row]); 7] = [
    ("list", list::ROWS),
    ("hash", hash::ROWS),
    ("set", set::ROWS),
    ("sorted-set", sorted_set::ROWS),
    ("geo", geo::ROWS),
    ("stream", stream::ROWS),
    ("generic", sort::ROWS),
];

/// A command on collections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cmd {
    family: u8,
    row: u8,
}

impl Cmd {
    pub(super) fn row(self) -> Option<&'static Row> {
        FAMILIES.get(usize::from(self.family))?.1.get(usize::from(self.row))
    }
}

#[cfg(test)]
pub(crate) fn versions_of_rows() -> impl Iterator<Item = u32> {
    FAMILIES.iter().flat_map(|(_, rows)| *rows).map(|row| row.version)
}

const COUNT: usize = {
    let (mut count, mut family) = (0, 0);
    while family < FAMILIES.len() {
        (count, family) = (count + FAMILIES[family].1.len(), family + 1);
    }
    count
};

/// The rows of all families. Subcommands have names such as `xgroup|create`.
pub const COMMANDS: &[Spec<command::Cmd>] = &{
    const fn spec(family: usize, row: usize) -> Spec<command::Cmd> {
        let (group, rows) = FAMILIES[family];
        rows[row].spec.identified(command::Cmd::Collections(Cmd { family: family as u8, row: row as u8 })).group(group)
    }
    let (mut all, mut len, mut family, mut row) = ([spec(0, 0); COUNT], 0, 0, 0);
    while len < COUNT {
        if row < FAMILIES[family].1.len() {
            all[len] = spec(family, row);
            (len, row) = (len + 1, row + 1);
        } else {
            (family, row) = (family + 1, 0);
        }
    }
    all
};

type ReadHandler = fn(&mut Call<'_>, &Reading<'_>) -> Done;
type WriteHandler = fn(&mut Call<'_>, &mut Writing<'_, '_>) -> Done;

#[derive(Clone, Copy)]
pub(super) enum Handler {
    Read(ReadHandler),
    Write(WriteHandler),
}

/// A command and its handler.
#[derive(Clone, Copy)]
pub(crate) struct Row {
    pub(super) spec: Spec<()>,
    pub(super) handler: Handler,
    /// The first cluster version with this command.
    pub(super) version: u32,
    pub(super) returns_values: bool,
    pub(super) is_random: bool,
    pub(super) needs_driver: bool,
}

type Text = &'static str;

/// The row of a read, with its key at position 1. `version` is the first cluster version with the command. The other
/// parameters are those of [`Spec::new`].
pub(crate) const fn read(
    version: u32,
    name: Text,
    arity: i16,
    flags: u16,
    since: Text,
    summary: Text,
    run: ReadHandler,
) -> Row {
    Row::new(version, Spec::new((), name, arity, flags | READONLY, since, summary), Handler::Read(run)).returns_values()
}

/// As [`read`], for a write.
pub(crate) const fn write(
    version: u32,
    name: Text,
    arity: i16,
    flags: u16,
    since: Text,
    summary: Text,
    run: WriteHandler,
) -> Row {
    Row::new(version, Spec::new((), name, arity, flags | WRITE, since, summary), Handler::Write(run))
}

impl Row {
    const fn new(version: u32, spec: Spec<()>, handler: Handler) -> Row {
        let (spec, version) = (spec.keyed(1, 1, 1), crate::version::known(version));
        Row { spec, handler, version, returns_values: false, is_random: false, needs_driver: false }
    }

    /// The positions of the first and the last key. With `(0, 0)`, no key has a fixed position.
    pub(crate) const fn keys(mut self, first: i8, last: i8) -> Row {
        self.spec = self.spec.keyed(first, last, (first != 0) as i8);
        self
    }

    pub(crate) const fn more_keys(mut self, more: MoreKeys) -> Row {
        self.spec = self.spec.more_keys(more);
        self
    }

    /// The reply of this write can contain stored elements, so a connection reserves memory for it.
    pub(crate) const fn returns_values(mut self) -> Row {
        self.returns_values = true;
        self
    }

    /// The handler uses [`Call::random_below`].
    pub(crate) const fn random(mut self) -> Row {
        (self.is_random, self.spec) = (true, self.spec.tips(&[tip::VARYING]));
        self
    }

    /// This read uses the clock, or keys that are not among its arguments. So a connection cannot answer it.
    pub(crate) const fn needs_driver(mut self) -> Row {
        self.needs_driver = true;
        self
    }
}
