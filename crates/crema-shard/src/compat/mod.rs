//! Protocols that only a cluster with an earlier version uses, until its operator finalises the upgrade. Later versions
//! need none of this. What old log entries do is not here: that holds for ever, and is in crema-core.

pub(crate) mod global_lock;
pub mod script_messages;
pub(crate) mod usage;
