//! How large a command or a transaction may be, and the errors beyond that. `docs/limits.md` has all limits.

use crema_core::limits::{MAX_ARGUMENTS, MAX_REQUEST_BYTES, MAX_VALUE_BYTES, PLAIN_REQUEST_BYTES, PLAIN_VALUE_BYTES};
use crema_core::version::LARGE_VERSION;
use crema_shard::ClientMemory;

/// Before cluster version 13, and with little memory.
const FEW_ARGUMENTS: usize = 256 * 1024;
/// Releases before cluster version 13 took 8 MiB of the shortest arguments in a transaction.
const FEW_QUEUED_ARGUMENTS: usize = 1024 * 1024;
/// An argument counts as so many bytes of a request, for its operation and its reply.
const ARGUMENT_BYTES: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SizeLimits {
    pub(crate) value_bytes: usize,
    pub(crate) request_bytes: usize,
    pub(crate) arguments: usize,
}

/// Which of the limits was exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exceeded {
    Value,
    Request,
    /// With the limit.
    Arguments(usize),
}

impl SizeLimits {
    /// Before cluster version 13.
    pub(crate) const PLAIN: SizeLimits =
        SizeLimits { value_bytes: PLAIN_VALUE_BYTES, request_bytes: PLAIN_REQUEST_BYTES, arguments: FEW_ARGUMENTS };

    pub(crate) fn of(cluster_version: u32, memory: &ClientMemory) -> SizeLimits {
        // A node that does not know its cluster holds the command. Its parser checks the values later.
        if (1..LARGE_VERSION).contains(&cluster_version) {
            return SizeLimits::PLAIN;
        }
        let request_bytes = memory.max_request_bytes();
        let arguments = (request_bytes / ARGUMENT_BYTES).clamp(FEW_ARGUMENTS, MAX_ARGUMENTS);
        SizeLimits { value_bytes: MAX_VALUE_BYTES, request_bytes, arguments }
    }

    /// Most arguments of all commands of a transaction.
    pub(crate) fn queued_arguments(self) -> usize {
        self.arguments.max(FEW_QUEUED_ARGUMENTS)
    }

    /// The error without its code. `what` is "command" or "transaction".
    pub(crate) fn error(self, exceeded: Exceeded, what: &str) -> String {
        let (limit, is_highest) = match exceeded {
            Exceeded::Value => {
                (format!("a value can have {} MiB", self.value_bytes >> 20), self.value_bytes == MAX_VALUE_BYTES)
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
        format!("too large: {limit}{advice}")
    }
}
