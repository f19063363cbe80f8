//! The guarantees that the tests check.

pub mod invariants;
pub mod linearizable;
pub mod list;
pub mod once;
pub mod order;
pub mod relaxed;
pub mod serializable;
pub mod set;
pub mod settled;
pub mod ttl;
