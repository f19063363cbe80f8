//! The `crema` program.

use crema_node::cli;
use std::process::ExitCode;

// Values differ in size, and often another thread frees them. The system allocator is slow at this, and fragments
// memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    cli::run(cli::parse())
}
