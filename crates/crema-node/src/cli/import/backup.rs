//! `crema backup`: asks a node for a backup as `redis-cli --rdb` does, and checks its sum.

use super::client::{Client, Value, field};
use super::cluster::Cluster;
use super::{Done, counted, failed, fetch};
use crate::backup::STOPPING;
use crate::cli::text::{plain, say};
use crate::cli::{CliError, HttpArgs, ask, config, units};
use crate::disk::sync_dir_if_supported;
use crate::http::bodies::MemberBody;
use crate::http::client::AdminEndpoint;
use crate::net::address::is_loopback;
use crema_core::operation::rdb::crc64;
use flate2::Compression;
use flate2::write::GzEncoder;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::fs::File;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, TimedOut, UnexpectedEof, WouldBlock};
use std::io::{self, BufWriter, IsTerminal, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

pub(in crate::cli) const HELP: &str = "\
The file has all keys and functions as they were at one moment, and the users. Clients can write meanwhile.
`crema import` and Redis load it. docs/backups.md has more.";

const PROGRESS_PERIOD: Duration = Duration::from_millis(200);
const BUFFER_BYTES: usize = 256 * 1024;
const ATTEMPTS: u32 = 3;
/// Ends each reason of a node that need not repeat.
const AGAIN: &str = ": try again";
const NO_ANSWER: &str = "the node has stopped, or closed the connection";

/// Flags of `crema backup`.
#[derive(Clone, Debug, clap::Args)]
pub struct BackupArgs {
    /// The RDB file, or - for standard output. A name with .gz is gzipped. An existing file is replaced when the new one
    /// is complete.
    #[arg(value_name = "FILE", value_parser = config::path_parser())]
    pub file: PathBuf,
    /// Write a file for Valkey 9, which Redis cannot load. Streams lose what only Redis 8.6 and later know.
    #[arg(long)]
    pub valkey: bool,
    /// The cluster.
    #[command(flatten)]
    pub at: HttpArgs,
}

/// Passes a file on, and remembers what shows that it is whole.
struct Checked<W> {
    to: W,
    len: u64,
    /// Of all bytes. It is 0 for a file that ends with its own checksum.
    sum: u64,
    /// An error of `to`, and not of the connection.
    has_failed: bool,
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

pub(in crate::cli) fn backup(args: &BackupArgs) -> Done {
    let path = &args.file;
    let unwritable = |error: io::Error| format!("cannot write {}: {error}", path.display());
    if path == Path::new("-") {
        if io::stdout().is_terminal() {
            return Err(CliError::Usage("standard output is a terminal: name a file, or use a pipe".to_owned()));
        }
        return Ok(receive(args, &checked_endpoint(args)?, io::stdout().lock()).map(drop)?);
    }
    match path.metadata() {
        Ok(found) if found.is_dir() => {
            return Err(CliError::Usage(format!("{} is a directory: name a file in it", path.display())));
        }
        // A pipe or a device must not be replaced.
        Ok(found) if !found.is_file() => {
            let device = File::options().write(true).open(path).map_err(unwritable).map_err(failed)?;
            return Ok(receive(args, &checked_endpoint(args)?, device).map(drop)?);
        }
        _ => {}
    }
    // A link stays.
    let path = path.canonicalize().unwrap_or_else(|_| path.clone());
    let unfinished = PathBuf::from([path.as_os_str(), ".unfinished".as_ref()].join("".as_ref()));
    let file = create_alone(&unfinished).map_err(unwritable).map_err(CliError::Usage)?;
    let attempt = |endpoint: &AdminEndpoint| {
        let cannot_write = |error| Unfinished::Failed(failed(unwritable(error)));
        file.set_len(0).and_then(|()| (&file).rewind()).map_err(cannot_write)?;
        if args.file.extension().is_none_or(|end| end != "gz") {
            return receive(args, endpoint, &file);
        }
        let mut packer = GzEncoder::new(&file, Compression::fast());
        receive(args, endpoint, &mut packer).and_then(|keys| packer.finish().map(|_| keys).map_err(cannot_write))
    };
    let received = checked_endpoint(args).and_then(|endpoint| with_failover(endpoint, attempt));
    let publish = || {
        file.sync_all().and_then(|()| std::fs::rename(&unfinished, &path))?;
        sync_dir_if_supported(path.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new(".")))?;
        file.metadata().map(|found| found.len())
    };
    let result = received.and_then(|keys| Ok((keys, publish().map_err(unwritable).map_err(failed)?)));
    // The next backup overwrites it anyway.
    let (keys, len) = result.inspect_err(|_| _ = std::fs::remove_file(&unfinished))?;
    let keys = keys.map(|keys| format!(" with {}", counted(keys, "key", "keys")));
    say(format!("Wrote {}{} to {}.", units::bytes(len), keys.unwrap_or_default(), args.file.display()));
    Ok(())
}

/// An empty file, which replaces that of an interrupted backup.
fn create_alone(path: &Path) -> io::Result<File> {
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    if flock(&file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
        return Err(io::Error::other("another backup writes it"));
    }
    file.set_len(0).map(|()| file)
}

/// Why an attempt has brought no file.
enum Unfinished {
    /// A node has failed or fallen behind. The text says which.
    Interrupted(String),
    Failed(CliError),
}

impl From<CliError> for Unfinished {
    fn from(error: CliError) -> Self {
        Unfinished::Failed(error)
    }
}

impl From<Unfinished> for CliError {
    fn from(unfinished: Unfinished) -> Self {
        match unfinished {
            Unfinished::Interrupted(why) => failed(format!("the backup has failed: {why}")),
            Unfinished::Failed(error) => error,
        }
    }
}

/// Reports a wrong address or login at once.
fn checked_endpoint(args: &BackupArgs) -> Done<AdminEndpoint> {
    let endpoint = args.at.endpoint()?;
    ask::fetch(&endpoint, "/v1/status").map(|_| endpoint)
}

/// Repeats an interrupted attempt. If its node has stopped, the next one goes to another member.
fn with_failover<T>(mut endpoint: AdminEndpoint, attempt: impl Fn(&AdminEndpoint) -> Result<T, Unfinished>) -> Done<T> {
    let members = ask::fetch(&endpoint, "/v1/members").ok();
    let members: Vec<MemberBody> = members.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
    // On another machine, such an address could belong to another cluster.
    let is_local = |addr: &str| addr.parse().is_ok_and(is_loopback);
    let may_be_local = is_local(endpoint.current());
    for addr in members.into_iter().filter_map(|member| member.http_addr).filter(|addr| may_be_local || !is_local(addr))
    {
        endpoint.addr = format!("{},{addr}", endpoint.addr);
    }
    for _ in 1..ATTEMPTS {
        match attempt(&endpoint) {
            Err(Unfinished::Interrupted(why)) => eprintln!("The backup begins again: {}", why.trim_end_matches(AGAIN)),
            result => return Ok(result?),
        }
    }
    Ok(attempt(&endpoint)?)
}

/// Returns the number of keys, if the node says it.
fn receive(args: &BackupArgs, endpoint: &AdminEndpoint, to: impl Write) -> Result<Option<u64>, Unfinished> {
    let (mut client, node) = Cluster::new(endpoint).connect()?;
    let (mut beside, _) = node.connect()?;
    let mut to = Checked { to: BufWriter::with_capacity(BUFFER_BYTES, to), len: 0, sum: 0, has_failed: false };
    let result = std::thread::scope(|scope| {
        let (_runs, ended) = mpsc::channel();
        let beside = &mut beside;
        scope.spawn(move || show_progress(beside, &ended));
        client.call(&[b"REPLCONF", b"rdb-only", b"1"])?.checked()?;
        client.write(if args.valkey { b"*2\r\n$4\r\nSYNC\r\n$6\r\nVALKEY\r\n" } else { b"*1\r\n$4\r\nSYNC\r\n" })?;
        fetch::copy_file(&mut client, &mut to).and_then(|()| to.flush())
    });
    let why = match result {
        Ok(()) if to.sum == 0 && to.len > 0 => {
            return Ok(status(&mut beside).and_then(|info| field(&info, "crema_last_backup_keys")?.parse().ok()));
        }
        Ok(()) => "it was damaged on its way".to_owned(),
        Err(error) if to.has_failed => format!("cannot write {}: {error}", args.file.display()),
        Err(error) if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe | TimedOut | WouldBlock) => {
            let reason = status(&mut beside).and_then(|info| field(&info, "crema_last_backup_error").map(plain));
            match reason.filter(|why| !why.is_empty()) {
                Some(why) if !why.ends_with(AGAIN) && why != STOPPING => why,
                why => return Err(Unfinished::Interrupted(why.unwrap_or(NO_ANSWER.to_owned()))),
            }
        }
        Err(error) => error.to_string(),
    };
    Err(failed(format!("the backup has failed: {}", why.trim_start_matches("ERR "))).into())
}

fn status(node: &mut Client) -> Option<Vec<u8>> {
    node.call(&[b"INFO", b"persistence"]).and_then(Value::text).ok()
}

fn show_progress(node: &mut Client, ended: &mpsc::Receiver<()>) {
    let style = ProgressStyle::with_template("backing up {bar:30} {human_pos} of {human_len} keys, {eta} left");
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr()).with_finish(ProgressFinish::AndClear);
    bar.set_style(style.expect("the template is valid"));
    while ended.recv_timeout(PROGRESS_PERIOD) == Err(mpsc::RecvTimeoutError::Timeout) {
        let Some(info) = status(node) else { return };
        let number = |name| field(&info, name).and_then(|number| number.parse().ok()).unwrap_or(0);
        let (done, total) = (number("current_save_keys_processed"), number("current_save_keys_total"));
        if total > 0 {
            bar.set_length(total.max(done));
            bar.set_position(done);
        }
    }
}
