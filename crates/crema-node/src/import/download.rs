//! Receives an RDB file as a replica of Redis does, and stores it.

use super::client::{Client, Value, field};
use super::input::{invalid, length, shown};
use super::rdb::MARK_BYTES;
use crate::disk::sync_dir_if_supported;
use crate::net::text_file::plain;
use crema_core::operation::rdb::crc64;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, BufRead, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const BUFFER_BYTES: usize = 256 * 1024;
/// Of one backup.
pub(crate) const ATTEMPTS: u32 = 3;
/// Ends each reason of a node that need not repeat.
pub(crate) const AGAIN: &str = ": try again";

/// Why the last backup of this node has failed. In the middle of a file, a node can only close the connection.
pub(crate) fn last_error(node: &mut Client) -> Option<String> {
    let info = node.call(&[b"INFO", b"persistence"]).and_then(Value::text).ok()?;
    field(&info, "crema_last_backup_error").filter(|why| !why.is_empty()).map(plain)
}

/// Asks a node of Crema for a backup.
pub(crate) fn receive(client: &mut Client, for_valkey: bool, to: &mut impl Write) -> io::Result<()> {
    client.call(&[b"REPLCONF", b"rdb-only", b"1"])?.checked()?;
    client.write(if for_valkey { b"*2\r\n$4\r\nSYNC\r\n$6\r\nVALKEY\r\n" } else { b"*1\r\n$4\r\nSYNC\r\n" })?;
    copy_file(client, to).and_then(|()| to.flush())
}

/// Takes the file with which a server answers a replica. An error reply in its place has the kind `Unsupported`.
pub(crate) fn copy_file(client: &mut Client, to: &mut impl Write) -> io::Result<()> {
    let input = &mut client.input;
    let mut head = Vec::new();
    // Empty lines show that the server still prepares its data.
    while head.is_empty() {
        head = input.line()?;
    }
    let mark = match &head[..] {
        [b'$', b'E', b'O', b'F', b':', mark @ ..] if mark.len() == MARK_BYTES => mark,
        [b'$', len @ ..] => return input.pieces(length(len, usize::MAX)?, |piece| to.write_all(piece)),
        [b'-', text @ ..] => return Value::Error(plain(&String::from_utf8_lossy(text))).checked().map(drop),
        other => return Err(invalid(format!("{} has come in place of the data", shown(other)))),
    };
    // No command follows before the first acknowledgement, so the mark is at the end of a read.
    let mut held = Vec::new();
    while held != mark {
        let len = input.source.fill_buf()?.len().max(1);
        input.pieces(len as u64, |piece| held.write_all(piece))?;
        to.write_all(held.drain(..held.len().saturating_sub(MARK_BYTES)).as_slice())?;
    }
    Ok(())
}

/// Passes a file on, and remembers what shows that it is whole.
pub(crate) struct Checked<W: Write> {
    to: BufWriter<W>,
    len: u64,
    /// Of all bytes. It is 0 for a file that ends with its own checksum.
    sum: u64,
    /// An error of `to`, and not of the connection.
    pub(crate) has_failed: bool,
}

impl<W: Write> Write for Checked<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.to.write_all(bytes).inspect_err(|_| self.has_failed = true)?;
        (self.len, self.sum) = (self.len + bytes.len() as u64, crc64(self.sum, bytes));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush().inspect_err(|_| self.has_failed = true)
    }
}

impl<W: Write> Checked<W> {
    pub(crate) fn new(to: W) -> Checked<W> {
        Checked { to: BufWriter::with_capacity(BUFFER_BYTES, to), len: 0, sum: 0, has_failed: false }
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.sum == 0 && self.len > 0
    }
}

/// A file that gets its name when it is complete. Otherwise it is deleted.
pub(crate) struct NewFile {
    pub(crate) file: File,
    path: PathBuf,
    /// Its present name, until it is published.
    unfinished: Option<PathBuf>,
}

impl NewFile {
    /// Replaces the rest of an interrupted backup.
    pub(crate) fn create(path: &Path) -> io::Result<NewFile> {
        // A link stays.
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let unfinished = PathBuf::from([path.as_os_str(), ".unfinished".as_ref()].join("".as_ref()));
        let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(&unfinished)?;
        if flock(&file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
            return Err(io::Error::other("another backup writes it"));
        }
        file.set_len(0).map(|()| NewFile { file, path, unfinished: Some(unfinished) })
    }

    pub(crate) fn clear(&self) -> io::Result<()> {
        self.file.set_len(0).and_then(|()| io::Seek::rewind(&mut &self.file))
    }

    /// Returns its length.
    pub(crate) fn publish(mut self) -> io::Result<u64> {
        self.file.sync_all()?;
        self.unfinished.iter().try_for_each(|unfinished| std::fs::rename(unfinished, &self.path))?;
        self.unfinished = None;
        sync_dir_if_supported(self.path.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new(".")))?;
        self.file.metadata().map(|found| found.len())
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        // The next backup overwrites it anyway.
        let _ = self.unfinished.iter().try_for_each(std::fs::remove_file);
    }
}
