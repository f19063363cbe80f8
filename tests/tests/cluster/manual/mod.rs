//! Compares the manual with real nodes.

mod commands;
mod metrics;
mod readme;
