//! What the [ledger](crema_shard::memory) needs from the system: measurements, and threads that wait.

pub(crate) mod machine;
pub(crate) mod resident;
pub(crate) mod worker;
