//! A wrong wall clock for one process, through libfaketime.

use std::path::{Path, PathBuf};

/// A wall clock that is ahead or behind. The monotonic clocks stay right.
#[derive(Clone, Debug)]
pub struct WrongClock {
    library: PathBuf,
    ahead_s: i64,
}

impl WrongClock {
    /// `None` if the library is not installed.
    pub fn new(ahead_s: i64) -> Option<WrongClock> {
        let by_architecture = std::fs::read_dir("/usr/lib").into_iter().flatten().flatten().map(|entry| entry.path());
        let folders = by_architecture.chain(["/usr/lib", "/usr/lib64"].map(PathBuf::from));
        let library = folders.map(|folder| folder.join("faketime/libfaketimeMT.so.1")).find(|path| path.exists())?;
        Some(WrongClock { library, ahead_s })
    }

    /// A program and its arguments. It becomes `program`, with the same process id.
    pub(super) fn command(&self, program: &Path, args: Vec<String>) -> (&'static Path, Vec<String>) {
        let before = [
            format!("LD_PRELOAD={}", self.library.display()),
            format!("FAKETIME={:+}", self.ahead_s),
            "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
            "NO_FAKE_STAT=1".to_owned(),
            program.display().to_string(),
        ];
        (Path::new("env"), before.into_iter().chain(args).collect())
    }
}
