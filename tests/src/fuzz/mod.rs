//! Fuzzes what a shard reads and applies. `golden/fuzz.rs` has the frames, and `tests/README.md` lists all targets.

#[path = "../../../crates/crema-node/src/testing/fuzz.rs"]
pub(crate) mod engine;
mod logs;
mod payloads;
mod shard;
