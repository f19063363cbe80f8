//! Reads by other threads than the one that applies the log.

pub mod cell;
pub mod published;
mod sync;
pub mod tail;
pub mod together;
