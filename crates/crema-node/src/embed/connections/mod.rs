//! The Redis client of the Rust API, for the program's own node and for remote ones. See `docs/design/rust-api.md`.
//!
//! ```text
//!   Command --> Request --> pool: one connection for each call --> Replies --decode--> Rust value
//!                             ^-- leaders: which node should get it
//! ```

pub(crate) mod command;
pub(crate) mod config;
mod connection;
pub(super) mod decode;
mod dial;
mod errors;
mod idle;
mod leaders;
pub(super) mod listening;
mod nodes;
mod pool;
pub(super) mod request;
pub(super) mod watched;

pub(super) use pool::Connections;

/// So many calls of a handle run at the same time, beside those that can wait.
const SHORT_CALLS: u32 = 64;
