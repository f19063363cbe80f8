//! `redis.call`: executes the commands of one script on the draft. Parsing and replies are those of a connection.

use super::Observer;
use super::lua::Server;
use crate::resp::commands::{local, pubsub};
use bytes::BytesMut;
use crema_core::command::search::Search;
use crema_core::command::{Args, Caller, Cmd, Command, DENYOOM, Format, Origin, Parsed, Refused, WRITE, prepare};
use crema_core::limits::MAX_VALUE_BYTES;
use crema_core::operation::script::RunScript;
use crema_core::resp::encode::{self, Proto};
use crema_core::resp::format;
use crema_core::script_job::Draft;
use crema_core::{Op, OpError, Reply, slots_of};
use crema_shard::message::{MAX_SCRIPT_MESSAGES, put_script_message};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

const OTHER_SHARD: &str = "Script attempted to access a non local key: all keys of a script must be in one shard. Pass a key \
                           in KEYS and give all keys its hash tag, as in {user}:a and {user}:b, or use one of the \
                           databases 1 to 15";
const SEVERAL_SHARDS: &str = "This command concerns several shards, and a script runs in one. Send it without a script, \
                              or use one of the databases 1 to 15";

/// Executes the commands of one script, and keeps its database and messages.
pub(super) struct Commands {
    draft: Rc<Draft>,
    db: Cell<u8>,
    version: u32,
    origin: Origin,
    observer: Option<Observer>,
    has_written: Cell<bool>,
    /// The published messages.
    messages: RefCell<BytesMut>,
}

impl Server for Commands {
    fn call(&self, args: Args<'_>, proto: Proto, out: &mut BytesMut) {
        let Commands { draft, db, version, origin, .. } = self;
        let (db, now, version, origin) = (db.get(), draft.wall_time(), *version, *origin);
        let command = match prepare(args, Caller { db, now, proto, seed: draft.random(), version, origin }) {
            Ok(command) => command,
            Err(rejected) => return encode::err(out, &rejected.text),
        };
        let start = out.len();
        if let Err(text) = self.execute(&command, out) {
            encode::err(out, text.as_bytes());
            if text.is_limit() {
                draft.refuse(Reply::Encoded(out[start..].to_vec().into()));
            }
        }
        self.observer.iter().for_each(|observe| observe(&command, out[start..].starts_with(b"-")));
    }

    fn must_stop(&self) -> bool {
        self.draft.must_stop()
    }
}

impl Commands {
    pub(super) fn new(
        draft: &Rc<Draft>,
        script: &RunScript<'_>,
        origin: Origin,
        observer: Option<Observer>,
    ) -> Commands {
        let (db, version) = (Cell::new(script.db), script.version);
        Commands {
            draft: draft.clone(),
            db,
            version,
            origin,
            observer,
            has_written: Cell::new(false),
            messages: RefCell::default(),
        }
    }

    /// See [`put_script_message`].
    pub(super) fn put_messages_before(&self, reply: &mut BytesMut) {
        let mut all = self.messages.take();
        if !all.is_empty() {
            all.extend_from_slice(reply);
            *reply = all;
        }
    }

    fn execute(&self, command: &Command<'_>, out: &mut BytesMut) -> Result<(), Refused> {
        let (row, proto) = (command.row, command.caller.proto);
        // As in Redis, the first write decides whether a script may run while the memory is full.
        if row.has(WRITE) && !self.has_written.replace(true) && !row.has(DENYOOM) {
            self.draft.allow_overdraft();
        }
        let parsed = command.parse()?;
        self.check_slots(command)?;
        match parsed {
            Parsed::One(op) => {
                format::reply(out, proto, &self.draft.execute(op), op.format().unwrap_or(row.format), row.name)
            }
            Parsed::Each(ops) => self.combine(command, &ops, out),
            Parsed::Everywhere(op) => self.combine(command, &[op], out),
            Parsed::Search(search) => format::reply(out, proto, &self.search(*search)?, Format::Plain, row.name),
            Parsed::ForNode => self.without_keys(command, out)?,
        }
        Ok(())
    }

    fn check_slots(&self, command: &Command<'_>) -> Result<(), Refused> {
        let (footprint, range) = (command.footprint(), self.draft.range());
        let is_here = |key: crema_core::KeyRef<'_>| range.contains(key.slot);
        if !footprint.only_key().map_or_else(|| footprint.keys().all(is_here), is_here) {
            return Err(Refused::limit(OTHER_SHARD));
        }
        let has_all = footprint.whole_databases().is_none_or(|slots| range.covers(slots));
        if has_all { Ok(()) } else { Err(Refused::limit(SEVERAL_SHARDS)) }
    }

    fn without_keys(&self, command: &Command<'_>, out: &mut BytesMut) -> Result<(), Refused> {
        let Command { row, args, .. } = *command;
        match row.cmd {
            Cmd::Ping => local::ping(row, args, out),
            Cmd::Echo => encode::bulk(out, args.get(1)),
            Cmd::Time => local::time(self.draft.wall_time(), out),
            Cmd::Select => {
                self.db.set(local::database(args.get(1))?);
                encode::simple(out, "OK");
            }
            // `prepare` has refused all others.
            _ => {
                let (request, _) = pubsub::request(row, args).map_err(Refused::limit)?;
                let messages = &mut *self.messages.borrow_mut();
                if self.draft.count_message() > MAX_SCRIPT_MESSAGES || messages.len() + request.len() > MAX_VALUE_BYTES
                {
                    self.draft.exceed_limit();
                }
                put_script_message(messages, &request);
                // No subscriber has it yet.
                encode::int(out, 0);
            }
        }
        Ok(())
    }

    fn combine(&self, command: &Command<'_>, ops: &[Op<'_>], out: &mut BytesMut) {
        let (row, proto) = (command.row, command.caller.proto);
        let replies = self.draft.execute_each(ops);
        if format::combine(out, proto, &replies, row.format, row.name) {
            replies.iter().for_each(|reply| format::reply(out, proto, reply, Format::Plain, row.name));
        }
    }

    fn search(&self, search: Search) -> Result<Reply, Refused> {
        let shards = self.draft.shards_of(slots_of(search.db));
        let (mut walk, mut cursors) = search.begin(shards.iter().copied());
        while let Some(cursor) = cursors.pop() {
            let step = walk.step(cursor);
            let shard = step.slot().and_then(|slot| shards.iter().find(|range| range.contains(slot)));
            let (Some(shard), Reply::Scan { next, keys }) = (shard, self.draft.execute(step)) else { break };
            cursors.extend(walk.take(*shard, next, keys));
        }
        walk.finish().map_err(too_large)
    }
}

fn too_large(error: OpError) -> Refused {
    Refused::limit(error.to_string())
}
