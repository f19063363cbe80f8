//! A file that only one process uses.

use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::io;
use std::ops::Deref;

/// Locked until it is dropped, or until the process ends.
#[derive(Debug)]
pub(super) struct Locked(File);

impl Locked {
    /// Fails with [`io::ErrorKind::WouldBlock`] if the file is locked.
    pub(super) fn new(file: File) -> io::Result<Locked> {
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Locked(file))
    }
}

impl Deref for Locked {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for Locked {
    /// Closing is not enough. While another thread starts a process, that process has a copy of each open file.
    fn drop(&mut self) {
        // If this fails, the lock ends with the last copy.
        let _ = flock(&self.0, FlockOperation::NonBlockingUnlock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_ends_although_a_copy_of_its_file_is_open() {
        let path = tempfile::NamedTempFile::new().unwrap();
        let lock = || Locked::new(File::open(&path).unwrap());
        let first = lock().unwrap();
        let _copy = first.try_clone().unwrap();
        assert_eq!(lock().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(first);
        lock().unwrap();
    }
}
