//! A small file system that a test can fill. It needs Linux, root and `mount`.

use super::netns::tool;
use super::{Context, Result, Scratch};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

/// A file system in memory. Dropping it removes it.
#[derive(Debug)]
pub struct SmallDisk {
    path: PathBuf,
}

/// Tries one on this machine.
pub fn available() -> Result<()> {
    let scratch = Scratch::new()?;
    SmallDisk::mount(scratch.path().join("disk"), 1).map(drop)
}

impl SmallDisk {
    pub(super) fn mount(path: PathBuf, megabytes: u32) -> Result<SmallDisk> {
        std::fs::create_dir(&path).context(path.display())?;
        tool("mount", &["-t", "tmpfs", "-o", &format!("size={megabytes}m"), "tmpfs", &path.to_string_lossy()])?;
        Ok(SmallDisk { path })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Another program takes space until at most so many bytes are free.
    pub fn fill_up_to(&self, free: u64) -> Result<()> {
        let path = self.path.join("other");
        let mut file = std::fs::File::options().create(true).append(true).open(&path).context(path.display())?;
        let block = vec![0; 64 * 1024];
        let available = || rustix::fs::statvfs(&self.path).map(|disk| disk.f_bavail * disk.f_frsize);
        while available().context("statvfs")? > free {
            match file.write_all(&block) {
                Err(error) if error.kind() == ErrorKind::StorageFull => break,
                result => result.context(path.display())?,
            }
        }
        Ok(())
    }

    /// The other program deletes its file.
    pub fn free(&self) {
        // There may be none.
        let _ = std::fs::remove_file(self.path.join("other"));
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if let Err(error) = tool("umount", &["--lazy", &self.path.to_string_lossy()]) {
            eprintln!("could not remove a file system of a test: {error}");
        }
    }
}
