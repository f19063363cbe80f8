//! What the [ledger](crema_shard::memory) needs from the shell: the size of its pool, and threads that wait.

pub(crate) mod worker;

use crate::system;
use crema_shard::memory::plan::{PROGRAM_BYTES, Plan, pool_of_machine};

/// Counts as the memory of a machine whose system does not report it.
const UNKNOWN_MACHINE: u64 = 1 << 30;

/// The pool of a node that keeps no promise for its process. `of_data` and `of_clients` are the bytes in use.
pub(crate) fn pool(max_memory: u64, of_data: u64, of_clients: u64) -> u64 {
    if max_memory == 0 {
        return pool_of_machine(system::memory_bytes().unwrap_or(UNKNOWN_MACHINE));
    }
    let measured = system::anonymous_bytes().map(|bytes| bytes.saturating_sub(of_clients));
    Plan { max_memory }.pool_beside(measured.unwrap_or_else(|| estimated_bytes(of_data)))
}

/// The size of a process with this data and no clients. Data takes three quarters of a full node.
fn estimated_bytes(of_data: u64) -> u64 {
    PROGRAM_BYTES + of_data / 3 * 4
}

#[cfg(test)]
mod tests {
    use super::*;
    use crema_shard::memory::plan::{data_limit, request_bytes};

    #[test]
    fn without_a_measurement_the_pool_follows_the_data() {
        let plan = Plan { max_memory: 1 << 30 };
        let [empty, full] = [0, data_limit(plan.max_memory)].map(|data| plan.pool_beside(estimated_bytes(data)));
        assert_eq!((request_bytes(empty) >> 20, full >> 20), (174, 128));
    }
}
