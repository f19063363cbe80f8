//! `crema standby follow`: reads the feed of the source as a replica does, and writes each increment in one transaction
//! if it fits.
//!
//! It keeps no state of its own. After any failure it reads the standby's position, and asks the source to continue there.

use super::pieces::in_pieces;
use super::position::Position;
use super::table::Table;
use crate::backup::replicas::ReplicationId;
use crate::cli::CliError;
use crate::cli::import::backlog::{Backlog, Head};
use crate::cli::import::commands::Command;
use crate::cli::import::fetch::{self, Answer};
use crate::cli::import::pause::Pause;
use crate::cli::import::replay::{Batch, Committer, Failure};
use crate::cli::import::server::Server;
use crate::cli::import::{Import, ImportArgs, counted};
use crate::cli::text::say;
use crate::clock;
use crate::import::client::{Client, Pipeline, Value};
use crate::import::input::invalid;
use crate::import::keys::Action;
use crate::import::memory::Memory;
use crate::import::{Done, failed, libraries, marker, now_ms};
use crema_core::MonoTime;
use crema_core::limits::MAX_REQUEST_BYTES;
use crema_core::log::export::IMPORT_MARKER;
use crema_core::operation::backup::MAX_PAUSE_MS;
use crema_shard::message::standby::Stage;
use std::ops::RangeInclusive;
use std::time::Duration;

/// After a failure. It doubles until an increment has arrived.
const PAUSE: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(5);
/// The source keeps a feed for as long.
const EXPIRY_LEASE: Duration = Duration::from_millis(MAX_PAUSE_MS);
/// How often the table gets the age of the copy.
const REPORT_PERIOD: Duration = Duration::from_secs(5);
/// A smaller transaction would be refused for the same reason.
const NOT_FOR_SIZE: [&str; 5] = ["CHANGED", "MISCONF", "NOPERM", "NOREPLICAS", "OOM"];
const TOO_LARGE_FOR_MEMORY: &str = "send less at once";

/// Why an attempt has ended.
enum End {
    Promoted,
    /// Another one would not help.
    Final(CliError),
    Failed(CliError),
}

impl From<CliError> for End {
    fn from(error: CliError) -> End {
        End::Failed(error)
    }
}

pub(super) fn follow(args: &ImportArgs) -> Done {
    let servers = args.sources.iter().map(|source| Server::parse(&source.to_string_lossy(), args));
    let servers = servers.collect::<Done<Vec<_>>>()?;
    let (table, reported, rest) = (Table::at(&args.at)?, clock::mono(), *PAUSE.start());
    let mut follower = Follower { args, table, writer: None, expiry: None, reported, rest, complaint: None };
    for server in servers.iter().cycle() {
        match follower.attempt(server) {
            Ok(()) => continue,
            Err(End::Promoted) => break,
            Err(End::Final(error)) => return Err(error),
            // A promotion refuses the increment that is on its way.
            Err(End::Failed(_)) if follower.is_promoted() => break,
            Err(End::Failed(error)) => {
                if follower.complaint.replace(error.to_string()) != follower.complaint {
                    say(format!("warning: {error}. It tries again."));
                }
            }
        }
        std::thread::sleep(follower.rest);
        follower.rest = (follower.rest * 2).min(*PAUSE.end());
    }
    say("This cluster is promoted, so it follows no source.");
    Ok(())
}

struct Follower<'a> {
    args: &'a ImportArgs,
    table: Table,
    /// Its number, once it has taken over.
    writer: Option<u64>,
    /// It lasts while the source is away.
    expiry: Option<Pause>,
    /// When the table has last got the age.
    reported: MonoTime,
    rest: Duration,
    /// The last failure, until an increment arrives.
    complaint: Option<String>,
}

/// What one connection to the source works with.
struct Stream<'a> {
    server: &'a Server,
    client: Client,
    committer: Committer,
    position: Position,
    /// The commands of the present increment.
    backlog: Backlog,
    /// Of a transaction in the standby.
    most_bytes: u64,
}

impl Follower<'_> {
    /// Returns `Ok` after a full copy.
    fn attempt(&mut self, server: &Server) -> Result<(), End> {
        self.claim()?;
        let (value, position) = Position::read(&mut self.table.writer())?;
        self.expiry.take_if(|pause| pause.has_failed());
        if self.expiry.is_none() && position.is_some() && self.writer.is_some() {
            self.expiry = Pause::take_over(self.table.writer(), EXPIRY_LEASE)?;
        }
        // Keys that have expired here may have been renewed there.
        let next = position.filter(|_| self.expiry.is_some());
        let next = next.and_then(|it| Some(fetch::Position { id: it.id.to_string().into(), offset: it.offset? }));
        let mut client = server.connect().map_err(|error| self.refused(server, error))?;
        let no_crema = || {
            End::Final(failed(format!("{} is no node of Crema. For Redis, use `crema import --follow`", server.addr)))
        };
        match (fetch::ask(&mut client, next.as_ref()).map_err(|error| server.failure(error))?, position, next) {
            (Answer::Everything(start), ..) => {
                let id = ReplicationId::parse(&start.id).ok_or_else(no_crema)?;
                if position.is_some_and(|own| own.id.history != id.history) {
                    return Err(End::Final(failed(format!(
                        "{} belongs to another cluster, or the source has lost its data. The standby keeps its copy: use \
                         it with `crema standby promote`, or give it up with `crema standby demote`",
                        server.addr
                    ))));
                }
                self.copy(server, client, id, position.is_none())
            }
            (Answer::Continues(id), Some(position), Some(next)) => {
                let id = id.and_then(|id| ReplicationId::parse(&id)).ok_or_else(no_crema)?;
                let most_bytes = Memory::ask(&mut self.table.writer())?.request_bytes as u64;
                let committer = Committer::new(self.table.writer(), marker::POSITION, value)?;
                client.input.offset = next.offset;
                let position = Position { id, ..position };
                self.read(Stream { server, client, committer, position, backlog: Backlog::new()?, most_bytes })
            }
            (Answer::Continues(_), ..) => Err(no_crema()),
            (Answer::Forbidden(why), ..) => {
                Err(self.refused(server, std::io::Error::new(std::io::ErrorKind::Unsupported, why)))
            }
        }
    }

    /// A wrong password ends the first start. A standby keeps trying, because the source may be repaired.
    fn refused(&self, server: &Server, error: std::io::Error) -> End {
        let is_final = self.writer.is_none() && error.kind() == std::io::ErrorKind::Unsupported;
        let advice = if error.to_string().starts_with("NO") { ". Its user needs +psync +replconf +ping" } else { "" };
        let error =
            failed(format!("cannot follow {}: {}{advice}", server.addr, error.to_string().trim_end_matches('.')));
        if is_final { End::Final(error) } else { End::Failed(error) }
    }

    /// Takes over a standby. An ordinary cluster stays one until the first copy has arrived.
    fn claim(&mut self) -> Result<(), End> {
        match self.table.read()? {
            None => {
                // It waits while the cluster restores a backup, which can be that of a standby.
                Position::read(&mut self.table.writer())?;
                if self.table.read()?.is_some() {
                    return self.claim();
                }
                self.needs_empty_cluster()?;
                // This standby has lost its data. Clients must not take it for an empty cluster.
                if self.writer.is_some() { self.take_over(Stage::Loads) } else { Ok(()) }
            }
            Some(entry) if matches!(entry.stage, Stage::Promotes | Stage::Promoted) => Err(End::Promoted),
            Some(entry) if Some(entry.writer) == self.writer => Ok(()),
            Some(entry) if self.writer.is_some_and(|own| own < entry.writer) => {
                Err(End::Final(failed("another follower has taken over this standby, or it was demoted")))
            }
            Some(entry) => self.take_over(entry.stage),
        }
    }

    fn is_promoted(&mut self) -> bool {
        self.table.read().ok().flatten().is_some_and(|entry| matches!(entry.stage, Stage::Promotes | Stage::Promoted))
    }

    fn take_over(&mut self, stage: Stage) -> Result<(), End> {
        if !self.table.take_over(stage)? {
            return Err(failed("another program changes the standby").into());
        }
        (self.writer, self.expiry) = (self.table.entry.map(|entry| entry.writer), None);
        Ok(())
    }

    fn needs_empty_cluster(&mut self) -> Result<(), End> {
        let cluster = &mut self.table.writer();
        match (cluster.count_keys()?, libraries::of_cluster(cluster)?.len() as u64) {
            (0, 0) => Ok(()),
            (keys, libraries) => Err(End::Final(failed(format!(
                "a new standby must be empty, and this cluster has {} and {}. Check --http-addr. `crema standby demote` \
                 gives them up",
                counted(keys, "key", "keys"),
                counted(libraries, "library", "libraries")
            )))),
        }
    }

    /// The standby keeps its last copy until the new one is in a file here, and has passed the check.
    fn copy(&mut self, server: &Server, mut client: Client, id: ReplicationId, is_first: bool) -> Result<(), End> {
        say(format!("Fetching a full copy from {}.", server.addr));
        let (began_ms, mut parts) = (now_ms(), [fetch::receive(server, &mut client)?]);
        // The file has the indexes of its moment. The server would show later ones.
        parts[0].server = None;
        acknowledge(&mut client, 0).map_err(|error| server.failure(error))?;
        // The node has seen the acknowledgement when its first command comes.
        client.input.line().map_err(|error| server.failure(error))?;
        drop(client);
        let mut import = Import::new(self.args, |_| self.table.writer())?;
        let token = import.check(&parts).map_err(End::Final)?.token.unwrap_or(0);
        if self.writer.is_none() {
            self.needs_empty_cluster()?;
            self.take_over(Stage::Loads)?;
        }
        self.enter(Stage::Loads)?;
        if is_first {
            // A second change of the table. A replica stores the commit of the first one only with a later entry.
            self.take_over(Stage::Loads)?;
            self.table.quiesce()?;
        }
        (import.cluster, import.is_replaying, self.expiry) = (self.table.writer(), true, None);
        import.flush()?;
        if is_first {
            // The flush has made the leaders apply all earlier entries, and those can add a waiter.
            self.table.quiesce()?;
        }
        self.expiry = Some(Pause::begin(self.table.writer(), EXPIRY_LEASE)?);
        let mut committer = Committer::new(self.table.writer(), marker::POSITION, Value::Nil)?;
        let mut commit = |batch: Batch, offset| {
            let outcome = committer.commit(&batch, &Position { id, offset, token }.label())?;
            outcome.map_err(|failure| failed(committer.explain(failure)))
        };
        commit(marked(true), None)?;
        import.load(&parts, Action::Replace)?;
        commit(marked(false), Some(0))?;
        Ok(self.table.set(Stage::Follows, began_ms)?)
    }

    fn enter(&mut self, stage: Stage) -> Done {
        let entry = self.table.entry.filter(|entry| entry.stage != stage);
        entry.map_or(Ok(()), |entry| self.table.set(stage, entry.current_ms))
    }

    fn is_loading(&self) -> bool {
        self.table.entry.is_some_and(|entry| entry.stage == Stage::Loads)
    }

    /// Returns only after a failure.
    fn read(&mut self, mut stream: Stream<'_>) -> Result<(), End> {
        let (server, mut batch, mut db, mut is_first) = (stream.server, Batch::default(), 0, true);
        let broken = |error| failed(format!("the link to {} is broken: {error}", server.addr));
        let number =
            |word: &[u8]| String::from_utf8_lossy(word).parse().map_err(|_| broken(invalid("a number is wrong")));
        loop {
            let input = &mut stream.client.input;
            let end = input.offset + 2 * MAX_REQUEST_BYTES as u64;
            let words = input.line().and_then(|line| input.command(&line, end)).map_err(broken)?;
            match (words.first().map_or(&[][..], Vec::as_slice), words.get(1)) {
                (b"MULTI" | b"", _) | (b"PING", None) => {}
                (b"SELECT", Some(word)) => db = number(word)?,
                (b"DISCARD", _) => (batch, stream.backlog) = (Batch::default(), Backlog::new()?),
                (b"EXEC", _) => self.apply(&mut stream, std::mem::take(&mut batch))?,
                (b"REPLCONF", _) => {
                    acknowledge(&mut stream.client, stream.position.offset.unwrap_or(0)).map_err(broken)?
                }
                (b"PING", Some(ms)) => {
                    if std::mem::take(&mut is_first) {
                        say(format!("The standby follows {}.", server.addr));
                    }
                    // The source ends a link that is silent.
                    acknowledge(&mut stream.client, stream.position.offset.unwrap_or(0)).map_err(broken)?;
                    self.is_current(number(ms)?)?;
                }
                (name, token) => {
                    if let (b"RAISETOKEN", Some(token)) = (name, token) {
                        stream.position.token = number(token)?;
                    }
                    in_pieces(words, stream.most_bytes, &mut |words| {
                        batch.push(Command { db, words });
                        let head = || Head { server: 0, offset: 0, arrived: clock::mono(), writes: 0 };
                        if batch.is_full() { stream.backlog.push(head(), &std::mem::take(&mut batch)) } else { Ok(()) }
                    })?;
                }
            }
        }
    }

    /// The source had the same keys at this time.
    fn is_current(&mut self, ms: u64) -> Done {
        (self.rest, self.complaint) = (*PAUSE.start(), None);
        if self.is_loading() || clock::mono().since(self.reported) >= REPORT_PERIOD {
            self.reported = clock::mono();
            self.table.set(Stage::Follows, ms)?;
        }
        Ok(())
    }

    /// The increment consists of the backlog, and then of `last`.
    fn apply(&mut self, stream: &mut Stream<'_>, last: Batch) -> Done {
        if self.expiry.as_ref().is_none_or(Pause::has_failed) {
            return Err(failed("the pause of expiry was not renewed"));
        }
        let (before, after) =
            (stream.position, Position { offset: Some(stream.client.input.offset), ..stream.position });
        // An earlier increment may have stopped between its parts. This one has the whole values of all its keys.
        let mut all = if self.is_loading() { marked(false) } else { Batch::default() };
        let take =
            || Ok::<_, CliError>(Some(stream.backlog.take(Duration::ZERO)?.1).filter(|part| part.commands.len > 0));
        while all.commands.bytes.len() as u64 <= stream.most_bytes
            && let Some(part) = take()?
        {
            all.append(&part);
        }
        let (mut outcome, mut last, may_fit) = (Ok(()), Some(last), stream.backlog.bytes() == 0);
        if may_fit {
            last.take().inspect(|last| all.append(last));
            outcome = stream.committer.commit(&all, &after.label())?;
        }
        let is_for_size =
            |why: &str| why.contains(TOO_LARGE_FOR_MEMORY) || !NOT_FOR_SIZE.iter().any(|code| why.contains(code));
        if !may_fit || matches!(&outcome, Err(Failure::Refused(why)) if is_for_size(why)) {
            self.enter(Stage::Loads)?;
            let mut next = Some(all);
            outcome = stream.committer.commit(&marked(true), &before.label())?;
            while let Some(mut part) = next.filter(|_| outcome.is_ok()) {
                // A flush deletes the marker.
                part.append(&marked(true));
                outcome = stream.committer.commit_in_parts(&part, &before.label())?;
                next = take()?.or_else(|| last.take());
            }
            if outcome.is_ok() {
                outcome = stream.committer.commit(&marked(false), &after.label())?;
            }
        }
        if let Err(Failure::InCommand(_)) = outcome {
            // The copy differs from the source.
            _ = stream.committer.commit(&Batch::default(), &Position { offset: None, ..after }.label())?;
        }
        stream.position = after;
        outcome.map_err(|failure| {
            failed(format!("the standby has refused an increment: {}", stream.committer.explain(failure)))
        })
    }
}

/// Sets or deletes the marker that makes backups of the standby fail.
fn marked(is_set: bool) -> Batch {
    let words: &[&[u8]] = if is_set { &[b"SET", IMPORT_MARKER, marker::LOADING] } else { &[b"DEL", IMPORT_MARKER] };
    let mut batch = Batch::default();
    batch.push(Command { db: 0, words: words.iter().map(|word| word.to_vec()).collect() });
    batch
}

fn acknowledge(source: &mut Client, offset: u64) -> std::io::Result<()> {
    source.write(&Pipeline::of(&[b"REPLCONF", b"ACK", offset.to_string().as_bytes()]).bytes)
}
