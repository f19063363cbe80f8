//! Simulation and process tests of Crema.
//!
//! `sim` runs clusters of the production core from one seed. `process` starts real `crema` processes, also for the
//! benchmarks. Both write a `history` for the checkers.

#[cfg(test)]
#[path = "../../crates/crema-core/src/cases.rs"]
mod cases;
#[cfg(test)]
mod cell_model;
pub mod check_cli;
pub mod compare;
#[cfg(test)]
mod damaged_files;
pub mod faults_cli;
#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod golden;
pub mod history;
pub mod kills_cli;
pub mod pipelines;
pub mod process;
pub mod replay_cli;
#[cfg(test)]
mod schedules;
pub mod search;
pub mod seeds;
pub mod sim;
pub mod skip;
pub mod surface;
#[cfg(test)]
mod tidy;
pub mod upgrade_cli;

// The simulator spends a tenth of its time in the system's allocator.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Tests the examples in the manual.
#[cfg(doctest)]
#[doc = include_str!("../../README.md")]
#[doc = include_str!("../../docs/embedding.md")]
#[doc = include_str!("../../docs/json.md")]
#[doc = include_str!("../../docs/search.md")]
pub mod manual {}
