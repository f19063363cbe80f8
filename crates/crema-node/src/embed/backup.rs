//! Backup and restore for Rust programs. A thread does what `crema backup` and `crema import` do.

use crate::cli_error::CliError;
use crate::embed::connections::Connections;
use crate::error::{CacheError, Result};
use crate::import::client::Client;
use crate::import::cluster::Cluster;
use crate::import::download::{self, AGAIN, ATTEMPTS, Checked, NewFile};
use crate::import::input::{Input, shown};
use crate::import::keys::{self, Action, Rules, memory_of};
use crate::import::memory::{Memory, key_bytes};
use crate::import::rdb::{Reader, Record};
use crate::import::{Done, failed, libraries, now_ms};
use crate::net::tls::Stream;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Seek, Write};
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Handle;

/// For a read or a write that makes no progress. Long commands get five minutes.
const STALLED: Duration = Duration::from_secs(360);
const BUFFER_BYTES: usize = 256 * 1024;

pub(super) async fn write(connections: &Connections, path: &Path) -> Result<u64> {
    let (open, path) = (opener(connections)?, path.to_owned());
    on_thread(move || {
        let unwritable = |error: io::Error| CacheError::Invalid(format!("cannot write {}: {error}", path.display()));
        let (new, mut reason) = (NewFile::create(&path).map_err(unwritable)?, String::new());
        for _ in 0..ATTEMPTS {
            new.clear().map_err(unwritable)?;
            let mut to = Checked::new(&new.file);
            let received = open().and_then(|mut client| download::receive(&mut client, false, &mut to));
            let (is_whole, has_failed) = (to.is_whole(), to.has_failed);
            drop(to);
            reason = match received {
                Ok(()) if is_whole => return new.publish().map_err(unwritable),
                Ok(()) => "it was damaged on its way".to_owned(),
                Err(error) if has_failed => return Err(unwritable(error)),
                Err(error) if error.to_string().starts_with("NOPERM") => {
                    return Err(CacheError::Invalid(error.to_string()));
                }
                Err(error) => error.to_string(),
            };
        }
        let reason = format!("the backup has failed: {}", reason.trim_start_matches("ERR ").trim_end_matches(AGAIN));
        Err(CacheError::NotApplied { reason })
    })
    .await
}

/// `first_slots` are those of the shards, if they are known.
pub(super) async fn restore(connections: &Connections, path: &Path, mut first_slots: Vec<u16>) -> Result<u64> {
    let (open, path) = (opener(connections)?, path.to_owned());
    first_slots.sort_unstable();
    on_thread(move || {
        let invalid = |error: CliError| CacheError::Invalid(format!("cannot restore {}: {error}", path.display()));
        let file = File::open(&path).map_err(|error| invalid(failed(error.to_string())))?;
        let cluster = Cluster::new(vec!["the cluster".to_owned()], move |_| open());
        let memory = Memory::ask(&mut cluster.further(0))
            .map_err(|error| CacheError::NotApplied { reason: error.to_string() })?;
        let key_bytes = key_bytes(memory.most_bytes);
        check(&file, key_bytes).map_err(invalid)?;
        let rules = Rules {
            action: Action::Replace,
            first_slots: &first_slots,
            whole_bytes: memory.whole_bytes,
            keeps_expired: false,
        };
        let mut for_code = cluster.further(0);
        let tally = keys::process(&cluster, rules, |take| {
            read(&file, key_bytes, |record| match record {
                Record::Key(key) if key.expire_at.is_none_or(|at| at >= now_ms()) => take(key),
                Record::Library(source) => libraries::load(&mut for_code, &source, true),
                Record::Script(source) => for_code.call(0, &[b"SCRIPT", b"LOAD", &source], |_| Ok(())),
                Record::Token(token) => for_code.raise_token(token),
                Record::Key(_) | Record::User(_) | Record::Unfit(..) | Record::OfModule(_) => Ok(()),
            })
        });
        tally.map(|tally| tally.written).map_err(|error| CacheError::Partial { reason: error.to_string() })
    })
    .await
}

fn check(file: &File, key_bytes: usize) -> Done {
    let unfit = |why, name: &[u8]| failed(format!("Crema cannot hold {why}, such as {}", shown(name)));
    read(file, key_bytes, |record| match record {
        Record::Key(key) => memory_of(&key).map(drop).map_err(|why| unfit(why, &key.name)),
        Record::Unfit(why, name) => Err(unfit(why, &name)),
        _ => Ok(()),
    })
}

fn read(mut file: &File, key_bytes: usize, mut take: impl FnMut(Record) -> Done) -> Done {
    let unreadable = |error: io::Error| match error.kind() {
        ErrorKind::UnexpectedEof => failed("the file is cut off"),
        _ => failed(format!("{error}. For gzipped and append-only files, use `crema import`")),
    };
    file.rewind().map_err(unreadable)?;
    let mut input = Input::new(BufReader::with_capacity(BUFFER_BYTES, file));
    let mut records = Reader::open(&mut input, key_bytes).map_err(unreadable)?;
    while let Some(record) = records.next().map_err(unreadable)? {
        take(record)?;
    }
    match input.peek().map_err(unreadable)? {
        None => Ok(()),
        Some(_) => Err(unreadable(io::Error::other("other bytes follow the end of the RDB file"))),
    }
}

async fn on_thread(work: impl FnOnce() -> Result<u64> + Send + 'static) -> Result<u64> {
    tokio::task::spawn_blocking(work).await.unwrap_or(Err(CacheError::OutcomeUnknown))
}

/// For threads outside of the runtime.
fn opener(connections: &Connections) -> Result<impl Fn() -> io::Result<Client> + Send + Sync + use<>> {
    if connections.is_stopped() {
        return Err(CacheError::Stopped);
    }
    let (connections, runtime) = (connections.clone(), Handle::current());
    Ok(move || {
        let opened = runtime.block_on(async { connections.open(connections.deadline()).await });
        match opened.and_then(|open| if connections.is_stopped() { Err(CacheError::Stopped) } else { Ok(open) }) {
            Ok(open) => Ok(Client::over(Box::new(Blocking { socket: open.socket, runtime: runtime.clone() }))),
            Err(error @ CacheError::NotApplied { .. }) => Err(io::Error::other(error)),
            Err(error) => Err(io::Error::new(ErrorKind::Unsupported, error)),
        }
    })
}

struct Blocking {
    socket: Box<dyn Stream>,
    runtime: Handle,
}

fn wait<T>(runtime: &Handle, io: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    runtime.block_on(async { tokio::time::timeout(STALLED, io).await? })
}

impl Read for Blocking {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        wait(&self.runtime, self.socket.read(buffer))
    }
}

impl Write for Blocking {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        wait(&self.runtime, self.socket.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        wait(&self.runtime, self.socket.flush())
    }
}
