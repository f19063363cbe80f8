//! How large a command or a transaction may be, and the errors beyond that. `docs/limits.md` has all limits.

use crate::resident::{CLAIMS, SCRIPT_COPIES};
use crema_core::command::{Cmd, Row, table};
use crema_core::limits::{MAX_ARGUMENTS, MAX_REQUEST_BYTES, MAX_VALUE_BYTES, PLAIN_REQUEST_BYTES, PLAIN_VALUE_BYTES};
use crema_core::version::LARGE_VERSION;
use crema_shard::Ledger;

const OOM: &str = "OOM command not allowed when used memory > 'maxmemory'.";
/// Before cluster version 13, and with little memory.
const FEW_ARGUMENTS: usize = 256 * 1024;
/// Releases before cluster version 13 took 8 MiB of the shortest arguments in a transaction.
const FEW_QUEUED_ARGUMENTS: usize = 1024 * 1024;
/// An argument counts as so many bytes of a request, for its operation and its reply.
const ARGUMENT_BYTES: usize = 64;
/// A request that can claim its memory may have this part of `max_memory`, as on an empty node.
const REQUEST_PARTS: u64 = 6;
/// A large request exists so many times at once: encoded, as an upload, and as a value.
const LEAST_COPIES: u64 = 3;
/// A script can write only a third of the memory that is left for data.
const SCRIPT_DATA_COPIES: u64 = 3;
/// The memory of a decoded operation and its reply.
const OPERATION_BYTES: u64 = 112;
/// Fewer arguments are not worth the lookup of their command.
const MANY_ARGUMENTS: usize = 1024;

/// What is known of a command or a transaction so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Size {
    pub(crate) bytes: u64,
    /// The memory beside its copies, for commands such as MGET, MSET or DEL, whose keys become an operation each.
    pub(crate) operation_bytes: u64,
}

impl Size {
    /// Of a command that is arriving.
    #[inline]
    pub(crate) fn of<'a>(bytes: usize, arguments: usize, name: impl FnOnce() -> &'a [u8]) -> Size {
        let row = if arguments >= MANY_ARGUMENTS { table::command(name()) } else { None };
        Size { bytes: bytes as u64, operation_bytes: row.map_or(0, |row| operation_bytes(row, arguments)) }
    }

    /// The bytes of one copy, with its share of the operations.
    #[inline]
    pub(crate) fn weight(self) -> u64 {
        self.bytes + self.operation_bytes / LEAST_COPIES
    }

    /// The bytes that such a request may have in so much `room`, if it has more.
    fn cut_to(self, copies: u64, room: u64) -> Option<u64> {
        // The node of the client can be the one that executes the request. Then it has the operations twice.
        let needs = copies * self.bytes + 2 * self.operation_bytes;
        (needs > room).then(|| (u128::from(self.bytes) * u128::from(room) / u128::from(needs)) as u64)
    }
}

/// See [`Size::operation_bytes`].
pub(crate) fn operation_bytes(row: &Row, arguments: usize) -> u64 {
    if matches!(row.group, "string" | "generic") { arguments as u64 * OPERATION_BYTES } else { 0 }
}

/// How often the arguments of a large command exist at once. A replica copies those of collections to parse them,
/// and a request over several shards has effects.
pub(crate) fn copies_of(name: &[u8], is_queued: bool) -> u64 {
    match table::command(name) {
        Some(row) if matches!(row.cmd, Cmd::Scripts(_)) => SCRIPT_COPIES,
        _ if is_queued => LEAST_COPIES + 1,
        Some(row) if row.group != "string" || row.name.starts_with("mset") => LEAST_COPIES + 1,
        _ => LEAST_COPIES,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SizeLimits {
    pub(crate) value_bytes: usize,
    pub(crate) request_bytes: usize,
    pub(crate) arguments: usize,
    /// The copies of a larger request must fit beside the keys that may not be evicted.
    pub(crate) unclaimed_bytes: usize,
}

/// Which of the limits was exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exceeded {
    Value,
    Request,
    /// With the bytes that fit.
    Memory(u64),
    /// It has waited too long for its memory.
    Wait,
    /// With the limit.
    Arguments(usize),
}

impl SizeLimits {
    /// Before cluster version 13.
    pub(crate) const PLAIN: SizeLimits = SizeLimits {
        value_bytes: PLAIN_VALUE_BYTES,
        request_bytes: PLAIN_REQUEST_BYTES,
        arguments: FEW_ARGUMENTS,
        unclaimed_bytes: PLAIN_REQUEST_BYTES,
    };

    pub(crate) fn of(cluster_version: u32, memory: &Ledger) -> SizeLimits {
        // A node that does not know its cluster holds the command. Its parser checks the values later.
        if (1..LARGE_VERSION).contains(&cluster_version) {
            return SizeLimits::PLAIN;
        }
        let claimable = CLAIMS.limit().map_or(0, |limit| (limit / REQUEST_PARTS).min(MAX_REQUEST_BYTES as u64));
        let request_bytes = memory.max_request_bytes().max(claimable as usize);
        let arguments = (request_bytes / ARGUMENT_BYTES).clamp(FEW_ARGUMENTS, MAX_ARGUMENTS);
        let unclaimed_bytes = CLAIMS.large_bytes().min(request_bytes as u64) as usize;
        SizeLimits { value_bytes: MAX_VALUE_BYTES, request_bytes, arguments, unclaimed_bytes }
    }

    /// For a request whose last command has this name.
    #[inline]
    pub(crate) fn exceeded_by<'a>(
        self,
        size: Size,
        is_queued: bool,
        name: impl FnOnce() -> &'a [u8],
    ) -> Option<Exceeded> {
        if size.bytes > self.request_bytes as u64 {
            Some(Exceeded::Request)
        } else if size.weight() > self.unclaimed_bytes as u64 {
            self.exceeded_in(CLAIMS.most(), size, is_queued, name())
        } else {
            None
        }
    }

    /// For a large request. No eviction can make more `room`.
    fn exceeded_in(self, room: u64, size: Size, is_queued: bool, name: &[u8]) -> Option<Exceeded> {
        let copies = Some(copies_of(name, is_queued)).filter(|copies| *copies < SCRIPT_COPIES);
        let most = size.cut_to(copies.unwrap_or(SCRIPT_COPIES + SCRIPT_DATA_COPIES), room)?;
        // So many bytes of such a request need no claim.
        let unclaimed = size.bytes * self.unclaimed_bytes as u64 / size.weight();
        // A message has its own limit, and fewer copies.
        let is_message = !is_queued && table::command(name).is_some_and(|row| matches!(row.cmd, Cmd::Publish(_)));
        (!is_message).then_some(Exceeded::Memory(most.max(unclaimed)))
    }

    /// Most arguments of all commands of a transaction.
    pub(crate) fn queued_arguments(self) -> usize {
        self.arguments.max(FEW_QUEUED_ARGUMENTS)
    }

    /// The error with its code. `what` is "command" or "transaction".
    pub(crate) fn error(self, exceeded: Exceeded, what: &str) -> String {
        let (limit, is_highest) = match exceeded {
            Exceeded::Value => {
                (format!("a value can have {} MiB", self.value_bytes >> 20), self.value_bytes == MAX_VALUE_BYTES)
            }
            Exceeded::Memory(most) => {
                let size = if most >= 4 << 20 { format!("{} MiB", most >> 20) } else { format!("{} KiB", most >> 10) };
                return format!("{OOM} Beside the present keys, such a {what} can have {size}: send less at once");
            }
            Exceeded::Wait => {
                return format!("{OOM} No room came for this large request: send less at once, or raise max_memory");
            }
            Exceeded::Request => {
                (format!("a {what} can have {} MiB", self.request_bytes >> 20), self.request_bytes == MAX_REQUEST_BYTES)
            }
            Exceeded::Arguments(most) => (format!("a {what} can have {most} arguments"), most == MAX_ARGUMENTS),
        };
        let advice = match self == SizeLimits::PLAIN {
            _ if is_highest => "",
            true => " before cluster version 13: run 'crema upgrade finalize' when all nodes run a new program",
            false => " with the memory that this node has for clients: send less at once, or raise max_memory",
        };
        format!("ERR too large: {limit}{advice}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_count_as_operations_and_elements_do_not() {
        let counts = |name: &str| Size::of(0, 50_000, || name.as_bytes()).operation_bytes > 0;
        assert_eq!(
            ["MGET", "mset", "del", "exists", "sadd", "hset"].map(counts),
            [true, true, true, true, false, false]
        );
    }

    #[test]
    fn a_request_that_cannot_get_room_is_refused_with_the_size_that_fits() {
        let limits = SizeLimits { unclaimed_bytes: 2_000_000, ..SizeLimits::PLAIN };
        let exceeded = |name: &str, arguments: usize, room| {
            let size = Size::of(18 * arguments, arguments, || name.as_bytes());
            limits.exceeded_in(room, size, false, name.as_bytes())
        };
        for (name, most) in [("mget", 64_748), ("del", 60_810), ("srem", 250_000)] {
            assert_eq!(exceeded(name, most, 18_000_000), None, "{name}");
            let Some(Exceeded::Memory(bytes)) = exceeded(name, 400_000, 18_000_000) else { panic!("{name}") };
            assert_eq!(bytes as usize / 18, most, "{name}");
        }
        assert_eq!(exceeded("del", 400_000, 0), Some(Exceeded::Memory(650_602)), "smaller ones need no claim");
        assert_eq!(exceeded("publish", 400_000, 0), None);
    }
}
