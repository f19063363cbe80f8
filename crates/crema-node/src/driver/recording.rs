//! The file of `crema start --record`, which `crema-tests replay` repeats.
//!
//! ```text
//!   magic, version of Crema, line feed     then for each event: length (u64, little-endian), event
//! ```
//!
//! The file contains all requests and replies, and the keys and values that the node had on disk.

use crate::program::VERSION;
use crema_shard::Input;
use crema_shard::recording::Event;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const MAGIC: &str = "crema recording 1, version ";

/// Where to record, and how much.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordOptions {
    /// The file. If it exists, it is renamed to `FILE.old` first.
    pub path: PathBuf,
    /// The recording ends at this size, in bytes, without the data that was on disk. The node continues.
    pub limit: u64,
}

/// Writes events to a file.
pub(crate) struct Recorder {
    file: BufWriter<File>,
    path: PathBuf,
    left: u64,
    buffer: Vec<u8>,
}

impl Recorder {
    pub(crate) fn create(options: RecordOptions) -> Result<Recorder, String> {
        let RecordOptions { path, limit } = options;
        let create = || {
            match std::fs::symlink_metadata(&path) {
                // After a crash and a restart, the recording of the crash is still there.
                Ok(found) if found.is_file() => {
                    let mut old = path.clone().into_os_string();
                    old.push(".old");
                    std::fs::rename(&path, old)?;
                }
                Ok(_) => return Err(io::Error::other("it exists and is not a file")),
                Err(_) => {}
            }
            let mut file = BufWriter::new(File::options().write(true).create_new(true).mode(0o600).open(&path)?);
            writeln!(file, "{MAGIC}{VERSION}")?;
            Ok(file)
        };
        let file = create().map_err(|e| format!("cannot record to {}: {e}", path.display()))?;
        tracing::warn!(
            path = %path.display(),
            "recording everything that this node receives: the file contains the data of your users"
        );
        Ok(Recorder { file, path, left: limit, buffer: Vec::new() })
    }

    /// Does not count against the limit.
    pub(crate) fn write_start(&mut self, event: &Event<'_>) -> Result<(), String> {
        let written = self.append(event);
        // These events can be much larger than later ones.
        self.buffer = Vec::new();
        written.map(drop).map_err(|e| format!("cannot record to {}: {e}", self.path.display()))
    }

    /// Returns `false` at the end of the recording.
    pub(crate) fn write(&mut self, event: &Event<'_>) -> bool {
        let mut written = self.append(event);
        // A killed process loses what follows the last tick.
        if let Event::Input(_, input) = event
            && let Input::Tick { .. } = **input
        {
            written = written.and_then(|bytes| self.file.flush().map(|()| bytes));
        }
        let path = self.path.display();
        match written {
            Ok(bytes) if bytes <= self.left => {
                self.left -= bytes;
                return true;
            }
            Ok(_) => tracing::warn!(%path, "the recording has reached its limit and ends here: the node continues"),
            Err(error) => {
                tracing::error!(%path, %error, "the recording ends, because its file cannot be written: the node continues");
            }
        }
        false
    }

    fn append(&mut self, event: &Event<'_>) -> io::Result<u64> {
        self.buffer.clear();
        event.encode(&mut self.buffer);
        let len = self.buffer.len() as u64;
        self.file.write_all(&len.to_le_bytes())?;
        self.file.write_all(&self.buffer)?;
        Ok(8 + len)
    }
}

/// Reads the events of a recording. A killed process can leave an incomplete event at the end, which is an error of kind
/// [`io::ErrorKind::UnexpectedEof`].
///
/// # Errors
/// The file cannot be read, or it is no recording of this version of Crema.
pub fn read(path: &Path) -> io::Result<impl Iterator<Item = io::Result<Event<'static>>>> {
    let mut file = BufReader::new(File::open(path)?);
    let mut first = String::new();
    (&mut file).take(100).read_line(&mut first)?;
    match first.trim_end().strip_prefix(MAGIC) {
        Some(VERSION) => {}
        Some(other) => {
            return Err(io::Error::other(format!("recorded by version {other}: replay it with that version")));
        }
        None => return Err(io::Error::other("this is no recording of `crema start --record`")),
    }
    Ok(std::iter::from_fn(move || read_event(&mut file).transpose()))
}

fn read_event(file: &mut BufReader<File>) -> io::Result<Option<Event<'static>>> {
    if file.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut len = [0; 8];
    file.read_exact(&mut len)?;
    let len = u64::from_le_bytes(len);
    let mut event = Vec::new();
    // Reads what is there, so a damaged length does not reserve memory.
    if file.take(len).read_to_end(&mut event)? as u64 != len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Event::decode(&event).map(Some).map_err(|e| io::Error::other(format!("the recording is damaged: {e}")))
}
