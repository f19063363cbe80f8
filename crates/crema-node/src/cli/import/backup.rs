//! `crema backup`: asks a node for a backup as `redis-cli --rdb` does, and checks its sum.

use super::tunnel::cluster_at;
use super::{Done, counted, failed};
use crate::backup::STOPPING;
use crate::backup::bucket::Bucket;
use crate::backup::store::{Store, in_bucket, refuse_other_store};
use crate::cli::text::say;
use crate::cli::{CliError, HttpArgs, ask, config};
use crate::http::bodies::{MemberBody, ShardBody};
use crate::http::client::AdminEndpoint;
use crate::import::client::{Client, Value, field};
use crate::import::download::{self, AGAIN, ATTEMPTS, Checked, NewFile};
use crate::net::address::is_loopback;
use crate::units;
use flate2::Compression;
use flate2::write::GzEncoder;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use std::fs::File;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, TimedOut, UnexpectedEof, WouldBlock};
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

pub(in crate::cli) const HELP: &str = "\
The file has all keys and functions as they were at one moment, and the users. Clients can write meanwhile.
`crema import` and Redis load it. docs/backups.md has more.";

const PROGRESS_PERIOD: Duration = Duration::from_millis(200);
const NO_ANSWER: &str = "the node has stopped, or closed the connection";

/// Flags of `crema backup`.
#[derive(Clone, Debug, clap::Args)]
pub struct BackupArgs {
    /// The RDB file, s3://BUCKET/NAME, or - for standard output. A name with .gz is gzipped. An existing file is replaced when the new one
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

pub(in crate::cli) fn backup(args: &BackupArgs) -> Done {
    let path = &args.file;
    refuse_other_store(path).map_err(CliError::Usage)?;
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
    let cannot_write = |error| Unfinished::Failed(failed(unwritable(error)));
    let write = |endpoint: &AdminEndpoint, to: &mut dyn Write| {
        if args.file.extension().is_none_or(|end| end != "gz") {
            return receive(args, endpoint, to);
        }
        let mut packer = GzEncoder::new(to, Compression::fast());
        receive(args, endpoint, &mut packer).and_then(|keys| packer.finish().map(|_| keys).map_err(cannot_write))
    };
    let (keys, len) = if let Some(place) = in_bucket(path) {
        let (bucket, name) = Bucket::of_object(place).map_err(unwritable).map_err(CliError::Usage)?;
        with_failover(checked_endpoint(args)?, |endpoint| {
            let mut upload = bucket.create(name, name, data_bytes(endpoint)).map_err(cannot_write)?;
            let bytes = ProgressBar::hidden();
            let keys = write(endpoint, &mut bytes.wrap_write(&mut upload))?;
            upload.publish(name).map(|()| (keys, bytes.position())).map_err(cannot_write)
        })?
    } else {
        let new = NewFile::create(path).map_err(unwritable).map_err(CliError::Usage)?;
        let keys = with_failover(checked_endpoint(args)?, |endpoint| {
            new.clear().map_err(cannot_write)?;
            write(endpoint, &mut &new.file)
        })?;
        (keys, new.publish().map_err(cannot_write)?)
    };
    let keys = keys.map(|keys| format!(" with {}", counted(keys, "key", "keys")));
    say(format!("Wrote {}{} to {}.", units::bytes(len), keys.unwrap_or_default(), args.file.display()));
    Ok(())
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

/// About the memory of one copy of all keys. A node knows only its own replicas, so each other shard counts as its largest.
fn data_bytes(endpoint: &AdminEndpoint) -> u64 {
    let shards = ask::fetch(endpoint, "/v1/shards").ok();
    let shards: Vec<ShardBody> = shards.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
    let largest = shards.iter().filter_map(|shard| shard.bytes).max().unwrap_or(0);
    shards.iter().map(|shard| shard.bytes.unwrap_or(largest)).sum()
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
    let (mut client, node) = cluster_at(endpoint).connect()?;
    let (mut beside, _) = node.connect()?;
    let mut to = Checked::new(to);
    let result = std::thread::scope(|scope| {
        let (_runs, ended) = mpsc::channel();
        let beside = &mut beside;
        scope.spawn(move || show_progress(beside, &ended));
        download::receive(&mut client, args.valkey, &mut to)
    });
    let why = match result {
        Ok(()) if to.is_whole() => {
            return Ok(status(&mut beside).and_then(|info| field(&info, "crema_last_backup_keys")?.parse().ok()));
        }
        Ok(()) => "it was damaged on its way".to_owned(),
        Err(error) if to.has_failed => format!("cannot write {}: {error}", args.file.display()),
        Err(error) if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe | TimedOut | WouldBlock) => {
            match download::last_error(&mut beside) {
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
