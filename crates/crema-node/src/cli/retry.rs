//! For commands that wait for nodes, as those of the Helm chart do.

use crate::cli::CliError;
use crate::cli::text::say;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(3600);
const PAUSE: Duration = Duration::from_millis(500);

/// Repeats a step until it succeeds, and prints each new reason. The step must be safe to repeat.
pub(super) fn until_success<T>(mut step: impl FnMut() -> Result<T, CliError>) -> Result<T, CliError> {
    let (began, mut shown) = (Instant::now(), String::new());
    loop {
        match step() {
            Err(CliError::Failed(why)) if began.elapsed() < PATIENCE => {
                if why != shown {
                    say(format!("waiting: {why}"));
                    shown = why;
                }
                std::thread::sleep(PAUSE);
            }
            result => return result,
        }
    }
}
