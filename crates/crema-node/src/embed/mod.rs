//! The embedding API.

pub(crate) mod batch;
pub(crate) mod cache;
pub(crate) mod client;
pub(crate) mod collections;
pub(crate) mod config;
pub(crate) mod error;
pub(crate) mod leaders;
pub(crate) mod limit;
pub(crate) mod load;
pub(crate) mod lock;
pub(crate) mod memberlist;
pub(crate) mod node;
pub(crate) mod scan;
mod shape;
#[cfg(feature = "sim")]
pub mod sim;
pub(crate) mod typed;
pub(crate) mod watch;
