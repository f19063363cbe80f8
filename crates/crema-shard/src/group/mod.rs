//! One member of a Raft group.

pub(crate) mod clock;
pub mod durable;
pub mod log_store;
pub(crate) mod machine;
pub mod raft_log;
pub mod transfer;

pub use machine::{Machine, restore_machine};
