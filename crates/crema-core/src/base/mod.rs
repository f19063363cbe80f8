//! Types and helpers that all other folders use. The crate's root exports them.

pub mod error;
pub(crate) mod evacuation;
pub(crate) mod float;
pub mod glob;
pub mod ids;
pub mod key;
pub mod limits;
pub mod mutant;
pub mod shortest;
pub mod slot;
pub mod task;
pub mod time;
pub(crate) mod value_type;
pub mod version;
pub mod wire;
