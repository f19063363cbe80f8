//! What the steps of an import return, and their time.

use crate::cli_error::CliError;

pub(crate) type Done<T = ()> = Result<T, CliError>;

pub(crate) fn failed(why: impl Into<String>) -> CliError {
    CliError::Failed(why.into())
}

pub(crate) fn now_ms() -> u64 {
    crate::clock::now().wall.0
}
