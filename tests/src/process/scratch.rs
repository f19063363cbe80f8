//! The directory of a test. After a failure, it is kept, and its logs and the ends of its processes are printed.
//!
//! A function that returns a [`Failure`] drops its cluster before its caller panics. So each failure
//! shares the directories of its thread, and the last owner decides.

use super::{Failure, Result};
use std::cell::RefCell;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Weak};

const SHOWN_LINES: usize = 40;
/// One line for each process that has ended.
const ENDS: &str = "ends.txt";

thread_local!(static OF_THREAD: RefCell<Vec<Weak<Directory>>> = RefCell::default());

/// Dropping the last clone removes the directory, unless the thread panics or [`Scratch::keep`] was called.
#[derive(Clone, Debug)]
pub struct Scratch(Arc<Directory>);

#[derive(Debug)]
struct Directory {
    path: PathBuf,
    keep: AtomicBool,
}

impl Scratch {
    /// Creates an empty temporary directory.
    pub fn new() -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let path = loop {
            let name = format!("crema-process-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
            let path = std::env::temp_dir().join(name);
            match std::fs::create_dir(&path) {
                Ok(()) => break path,
                // An earlier process with this id has kept it.
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
                Err(e) => return Err(Failure::new(format!("creating {}: {e}", path.display()))),
            }
        };
        let directory = Arc::new(Directory { path, keep: AtomicBool::new(false) });
        OF_THREAD.with_borrow_mut(|all| {
            all.retain(|other| other.strong_count() > 0);
            all.push(Arc::downgrade(&directory));
        });
        Ok(Scratch(directory))
    }

    /// All that this thread has created and that still exist.
    pub(super) fn of_thread() -> Vec<Scratch> {
        OF_THREAD.with_borrow(|all| all.iter().filter_map(Weak::upgrade).map(Scratch).collect())
    }

    /// The path.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Keeps the logs of a test that fails without a panic.
    pub fn keep(&self) {
        self.0.keep.store(true, Ordering::Relaxed);
    }

    /// Adds a line to the ends of processes.
    pub(super) fn record_end(&self, line: &str) {
        let file = std::fs::File::options().create(true).append(true).open(self.path().join(ENDS));
        // An error must not hide the result of the test.
        let _ = file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if std::thread::panicking() || self.keep.load(Ordering::Relaxed) {
            eprint!("{}", report(&self.path));
        } else {
            // An error does not matter: the system removes old temporary files.
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

/// The last lines of each log, and then all ends.
pub(super) fn report(dir: &Path) -> String {
    let read = |file: &Path| String::from_utf8_lossy(&std::fs::read(file).unwrap_or_default()).into_owned();
    let mut files = Vec::from_iter(std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()));
    files.retain(|file| file.extension().is_some_and(|e| e == "out" || e == "err"));
    files.sort();
    let logs = files.iter().map(|file| (file, read(file))).filter(|(_, text)| !text.is_empty());
    let logs =
        logs.map(|(file, text)| format!("---- {}, last lines ----\n{}\n", file.display(), tail(&text, SHOWN_LINES)));
    let ends = read(&dir.join(ENDS));
    format!("{}---- ends of processes ----\n{ends}logs kept in {}\n", String::from_iter(logs), dir.display())
}

/// The last lines.
pub fn tail(text: &str, lines: usize) -> String {
    let skip = text.lines().count().saturating_sub(lines);
    text.lines().skip(skip).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_returns_the_last_lines() {
        assert_eq!(tail("a\nb\nc\n", 2), "b\nc");
        assert_eq!(tail("a", 5), "a");
        assert_eq!(tail("", 5), "");
    }
}
