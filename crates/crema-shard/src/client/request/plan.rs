//! Makes the request of a command. Its errors are replies, with their code.

use super::batchable::{Call, RunCommand};
use super::class::{Calls, Class};
use super::load::Load;
use super::order::Pipeline;
use super::reply::{CROSSSLOT, Item, List, Pending, Shape, refusal_text};
use super::validated_read;
use crate::effect::Destination;
use crate::effect::Refusal;
use crate::input::{ClientRequest, ConnId, ReadLevel, Target, Token};
use crate::message::{self, NodeRequest};
use crate::view::RoutingView;
use bytes::Bytes;
use crema_core::command::scan::{KeyScan, Wants};
use crema_core::command::{BLOCKING, Cmd, Command, Format, Parsed, Script};
use crema_core::limits::{SINGLE_ENTRY_OPS, SINGLE_ENTRY_REQUEST_BYTES};
use crema_core::log::large::is_single_entry;
use crema_core::operation::cross_shard::{CrossShard, Link};
use crema_core::operation::keyspace::AllKeys;
use crema_core::operation::message::Message;
use crema_core::operation::script::{CountFunctions, HasScript};
use crema_core::operation::search_index::IndexCall;
use crema_core::operation::string::SetAll;
use crema_core::resp::encode::Proto;
use crema_core::search::{CursorAction, Rounds};
use crema_core::shard_state::script_catalog::Sha;
use crema_core::syntax::{self, OwnedArgs};
use crema_core::version::{
    ATOMIC_COUNT_VERSION, CROSS_SHARD_VERSION, FULL_REPLY_VERSION, FULL_RUN_VERSION, LARGE_VERSION, RUN_VERSION,
    SPANNING_RUN_VERSION,
};
use crema_core::{
    CodecError, KeyRef, MonoTime, Op, OpsRef, Reply, Run, ShardId, Slot, SlotRange, encode_each, encode_ops, slots_of,
};

/// Most bytes of a key that an error repeats.
const SHOWN_KEY_BYTES: usize = 128;
/// Most operations of a request that the host splits by shard.
const MAX_SPLIT_OPS: usize = 256 * 1024;
/// Most questions of one SCRIPT EXISTS, over all shards.
const MAX_QUESTIONS: usize = MAX_SPLIT_OPS;

/// What a client asks of the host.
#[derive(Clone, Debug)]
pub struct Request {
    /// See [`ClientRequest::target`].
    pub target: Target,
    /// See [`ClientRequest::ops`].
    pub ops: Bytes,
    /// What the connection counts until the result arrives.
    pub load: Load,
}

/// A request, and the reply that waits for its result.
#[derive(Debug)]
pub struct Planned {
    /// For the host.
    pub request: Request,
    /// For the client.
    pub reply: Pending,
}

impl Request {
    /// A linearizable request of this connection.
    pub fn of(self, conn: ConnId, token: Token, room: u32, deadline: MonoTime) -> ClientRequest {
        let Request { target, ops, load } = self;
        // Even a cross-shard read needs the log of its coordinator. A run needs a log, too, unless it is a validated read.
        let write =
            load.write || load.run_commands > 0 && load.to.is_some() || load.to == Some(Destination::CrossShard);
        ClientRequest {
            conn,
            token,
            target,
            write,
            level: ReadLevel::Linearizable,
            ops,
            room,
            deadline,
            planned_in: crate::ANY_EPOCH,
            permitted_in: crate::ANY_EPOCH,
            is_ordered: false,
            follows: None,
        }
    }

    /// An encoded [`crate::NodeRequest`].
    pub fn to_nodes(ops: Bytes) -> Request {
        Request { target: Target::Nodes, ops, load: Load { class: Class::Unordered, ..Load::default() } }
    }

    /// An encoded [`crate::NodeRequest::Publish`].
    pub fn message(ops: Bytes) -> Request {
        Request { target: Target::Nodes, ops, load: Load { class: Class::Message, ..Load::default() } }
    }

    /// From [`crate::message::shared::Change::request`].
    pub fn change(ops: Bytes) -> Request {
        Request {
            target: Target::Nodes,
            ops,
            load: Load { class: Class::Message, write: true, is_change: true, ..Load::default() },
        }
    }

    /// For the reply of the command with this name.
    #[inline]
    pub fn replying(self, name: &'static str, proto: Proto, shape: Shape) -> Planned {
        Planned { reply: Pending::new(name, proto, self.load.write, shape, self.bytes()), request: self }
    }

    /// What the node holds for it. The places of many short replies can take more than the operations.
    #[inline]
    fn bytes(&self) -> usize {
        let places = || {
            OpsRef::trusted(CrossShard::inner(&self.ops))
                .map_or(0, |ops| ops.len() * (size_of::<Reply>() + size_of::<u32>()))
        };
        match &self.target {
            // The parts are copies.
            Target::Keys => 2 * self.ops.len() + places(),
            // Each key also has a version.
            Target::ValidatedRead => 5 * self.ops.len() + 3 * places(),
            Target::Transaction(_, messages) => {
                self.ops.len() + places() + messages.iter().map(Bytes::len).sum::<usize>()
            }
            _ => self.ops.len(),
        }
    }
}

/// What the requests of a client depend on.
#[derive(Clone, Copy, Debug)]
pub struct Routing<'v> {
    /// The placement.
    pub view: &'v RoutingView,
    /// Such a client keeps the keys of a command in one slot. It sends a command without keys to each announced owner.
    pub is_cluster_client: bool,
    /// If so, commands such as MGET and MSET have an independent part for each shard.
    pub splits_commands: bool,
    /// See [`super::Sequencer::pipeline`].
    pub pipeline: Pipeline,
}

/// Where the atomic operations of a request go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// To the shard of this slot.
    Shard(Slot),
    /// To a coordinator, because they concern several shards. This slot is in one of them.
    CrossShard(Slot),
    /// To a coordinator, although the shard of this slot has all their keys.
    Widened(Slot),
}

impl Place {
    /// A slot of a shard that the request uses.
    pub fn slot(self) -> Slot {
        let (Place::Shard(slot) | Place::CrossShard(slot) | Place::Widened(slot)) = self;
        slot
    }

    /// Whether it has keys in several shards.
    pub fn is_cross_shard(self) -> bool {
        matches!(self, Place::CrossShard(_))
    }
}

impl<'v> Routing<'v> {
    /// For a client that knows no shards.
    pub fn new(view: &'v RoutingView) -> Routing<'v> {
        Routing { view, is_cluster_client: false, splits_commands: false, pipeline: Pipeline::default() }
    }

    /// Whether one request may use several shards.
    #[inline]
    pub fn allows_cross_shard(&self) -> bool {
        !self.is_cluster_client && self.view.cluster_version >= CROSS_SHARD_VERSION && self.view.shards.len() > 1
    }

    /// The place of a request with these slots. `None` without any. Unless cross-shard requests are allowed, the first slot
    /// decides.
    #[inline]
    pub fn place(&self, mut slots: impl Iterator<Item = SlotRange>) -> Option<Place> {
        let first = slots.next()?;
        let mut is_together = || {
            let owner = self.view.slots.owner(Slot(first.start)).map_or(SlotRange::ALL, |(range, _)| range);
            owner.covers(first) && slots.all(|slots| owner.covers(slots))
        };
        Some(match self.allows_cross_shard() {
            true if !is_together() => Place::CrossShard(Slot(first.start)),
            true if self.pipeline.widens => Place::Widened(Slot(first.start)),
            _ => Place::Shard(Slot(first.start)),
        })
    }

    /// The place of a command with one operation.
    #[inline]
    pub fn place_of(&self, command: &Command<'_>, op: &Op<'_>) -> Place {
        let (footprint, slot) = (command.footprint(), op.slot().unwrap_or_default());
        let place = match footprint.only_key() {
            _ if op.has_undeclared_keys() && self.allows_cross_shard() => Place::CrossShard(slot),
            Some(_) if !self.pipeline.widens => Place::Shard(slot),
            _ => self.place(footprint.keys().map(|key| SlotRange::only(key.slot))).unwrap_or(Place::Shard(slot)),
        };
        // Only its own shard can let a command wait in order.
        if matches!(place, Place::Widened(_)) && command.row.has(BLOCKING) { Place::Shard(slot) } else { place }
    }

    /// The request for the atomic operations in `ops`. `load` is that in their own shard.
    #[inline]
    pub(super) fn placed(
        &self,
        place: Place,
        ops: Bytes,
        has_script: bool,
        load: Load,
    ) -> Result<(Bytes, Load), CodecError> {
        let (coordinator, load) = match place {
            Place::Shard(slot) if has_script && self.allows_cross_shard() => (Some(slot), load),
            Place::Shard(_) => return Ok((ops, load)),
            Place::CrossShard(_) => (None, Load { is_cross_shard: true, ..load }),
            Place::Widened(slot) => (None, Load { widened_from: self.view.shard_of(slot), ..load }),
        };
        let load = match coordinator {
            // The reply of a read cannot be refused there.
            None => Load {
                to: Some(Destination::CrossShard),
                width: 1,
                answers_values: load.answers_values || !load.write,
                ..load
            },
            Some(_) => load,
        };
        let link = if coordinator.is_none() { self.pipeline.link(load) } else { Link::None };
        Ok((CrossShard::wrap(coordinator, link, ops)?, load))
    }

    /// The slot of the first key, if there is one. Fails if the keys must be together, and are not.
    #[inline]
    pub fn check_keys(&self, command: &Command<'_>, parsed: &Parsed<'_>) -> Result<Option<Slot>, String> {
        let footprint = command.footprint();
        match (footprint.only_key(), parsed) {
            (Some(key), _) => Ok(Some(key.slot)),
            (None, Parsed::Each(ops)) if !self.is_cluster_client => Ok(ops.first().and_then(Op::slot)),
            (None, _) => self.together(footprint.keys().map(|key| key.slot), footprint.keys()),
        }
    }

    /// The first of the slots, if one request can use them all. The error can name two of the keys.
    pub fn together<'k>(
        &self,
        mut slots: impl Iterator<Item = Slot>,
        keys: impl Iterator<Item = KeyRef<'k>>,
    ) -> Result<Option<Slot>, String> {
        let Some(first) = slots.next() else { return Ok(None) };
        let owner = self.view.slots.owner(first);
        match self.is_cluster_client {
            true if slots.any(|slot| slot != first) => Err(CROSSSLOT.to_owned()),
            false
                if !self.allows_cross_shard()
                    && owner.is_some_and(|(range, _)| !slots.all(|slot| range.contains(slot))) =>
            {
                Err(self.advice(keys))
            }
            _ => Ok(Some(first)),
        }
    }

    /// Other clients do not know hash slots, so they get two keys of different shards.
    fn advice<'k>(&self, mut keys: impl Iterator<Item = KeyRef<'k>>) -> String {
        let shard = |key: &KeyRef<'_>| self.view.shard_of(key.slot);
        let shown = |key: KeyRef<'k>| key.bytes[..key.bytes.len().min(SHOWN_KEY_BYTES)].escape_ascii();
        let which = match keys.next().and_then(|first| Some((first, keys.find(|key| shard(key) != shard(&first))?))) {
            Some((first, other)) if first.db == 0 && other.db == 0 => {
                format!("give '{}' and '{}' a common hash tag", shown(first), shown(other))
            }
            // The other key is watched, or in another database.
            _ => "keep all keys in one database. In database 0, give them a common hash tag".to_owned(),
        };
        format!("{CROSSSLOT}: {which}, as in {{user}}:a and {{user}}:b, or use one of the databases 1 to 15")
    }

    /// The request of a command whose keys [`Routing::check_keys`] has accepted.
    #[inline]
    pub fn plan(&self, command: &Command<'_>, parsed: Parsed<'_>) -> Result<Planned, String> {
        let row = command.row;
        let (request, shape) = match parsed {
            Parsed::One(op) => {
                let (place, class) = (self.place_of(command, &op), Calls::ALONE.and(command).class());
                (self.one(op, place, class)?, Shape::One(op.format().unwrap_or(row.format)))
            }
            Parsed::Each(ops) => {
                (self.at_once(command, &ops).map_or_else(|| self.each(&ops), Ok)?, Shape::Each(row.format))
            }
            Parsed::Everywhere(op) if self.is_for_all_at_once(command, &op) => {
                (self.one(op, Place::CrossShard(Slot::FIRST), Class::WholeDatabase)?, Shape::One(Format::Plain))
            }
            Parsed::Everywhere(op) => {
                let (ranges, load) = self.covered(command, Load { answers_values: false, ..Load::of(&[op], None) });
                let ops = encode_ops(&[op]).map_err(too_large)?;
                (Request { target: Target::Ranges(ranges), ops, load }, Shape::Each(row.format))
            }
            Parsed::Scan(scan) if scan.wants == Wants::All && self.finds_keys_at_once() => {
                (self.all_keys(&scan)?, Shape::One(Format::Plain))
            }
            Parsed::Scan(scan) => {
                let (ranges, load) = self.covered(command, Load::default());
                let target = Target::Scan(Box::new((*scan, ranges)));
                // Also in one shard, a later request could come between two of its steps.
                (Request { target, ops: Bytes::new(), load: Load { to: None, ..load } }, Shape::Each(Format::Plain))
            }
            Parsed::IndexSearch(call) => self.about_index(call, command)?,
            Parsed::ForNode => return Err(format!("ERR '{}' is not for shards", row.name)),
        };
        Ok(request.replying(row.name, command.caller.proto, shape))
    }

    /// Cluster clients send such a command to one node, so it always concerns all shards.
    fn about_index(&self, call: IndexCall<'_>, command: &Command<'_>) -> Result<(Request, Shape), String> {
        if let Some((action, id)) = CursorAction::of(call).transpose()? {
            let reader =
                message::CursorReader { db: call.db, resp3: command.caller.proto == Proto::Resp3, user: command.user };
            let request = NodeRequest::Call(message::Call::Cursor { id, action, reader });
            return Ok((Request::to_nodes(request.encode()), Shape::One(Format::Plain)));
        }
        let (routing, slots) = (Routing { is_cluster_client: false, ..*self }, slots_of(call.db));
        if let Some(place) = routing.place([slots].into_iter()).filter(|_| command.row.may_write()) {
            return Ok((routing.one(call.in_job().into(), place, Class::WholeDatabase)?, Shape::One(Format::Plain)));
        }
        // As for a validated read, no lane keeps its rounds together.
        let (ops, width) = (Rounds::request(call), self.view.slots.within(slots).len() as u32);
        let load = Load { width, is_cross_shard: true, class: Class::WholeDatabase, ..Load::default() };
        Ok((
            Request { target: Target::IndexSearch, ops: ops.clone(), load },
            Shape::Parts((ops, self.view.cursors.owner(call.db, command.user)).into()),
        ))
    }

    /// The command as a part of a run, if it is batchable. Writes its operation into `buffer`.
    #[inline]
    pub fn batchable(&self, command: &Command<'_>, parsed: &Parsed<'_>, buffer: &mut Vec<u8>) -> Option<RunCommand> {
        let (row, all) = (command.row, self.set_all(command, parsed));
        let (op, format) = match parsed {
            _ if all.is_some() => (all.as_ref()?, Format::Plain),
            Parsed::One(op) => (op, op.format().unwrap_or(row.format)),
            // DEL or EXISTS with one key.
            Parsed::Each(ops) if ops.len() == 1 && row.format == Format::Sum => (&ops[0], Format::Plain),
            _ => return None,
        };
        let place = if all.is_some() { Place::Shard(op.slot()?) } else { self.place_of(command, op) };
        let (slot, spans) = match place {
            Place::Shard(slot) => (slot, false),
            Place::Widened(slot) if self.runs_span_shards() => (slot, true),
            Place::Widened(_) | Place::CrossShard(_) => return None,
        };
        let shard = self.view.shard_of(slot).filter(|_| self.allows_runs() && !row.has(BLOCKING))?;
        let runs_scripts = matches!(row.cmd, Cmd::Scripts(Script::Eval | Script::Evalsha | Script::Fcall));
        let Run { growth, .. } = match runs_scripts {
            true if spans || self.view.cluster_version < FULL_RUN_VERSION => return None,
            true => Run::of_script(op, self.allows_cross_shard().then_some(slot), buffer)?,
            false => Run::of(op, buffer)?,
        };
        let load = Load::of(std::slice::from_ref(op), Some(shard));
        let (class, answers_values) = (Calls::ALONE.and(command).class(), load.answers_values || !load.write);
        let load =
            Load { class, answers_values, run_commands: 1, run_values: answers_values.into(), runs_scripts, ..load };
        let call = Call { name: row.name, format, is_write: load.write };
        let (load, link) = if spans { self.spanning(load, shard)? } else { (load, Link::None) };
        Some(RunCommand { load, slot, growth, has_messages: false, proto: command.caller.proto, call, link })
    }

    /// For a command of this shard in a run that spans shards.
    #[inline]
    fn spanning(&self, load: Load, shard: ShardId) -> Option<(Load, Link)> {
        let spanning = Load { to: Some(Destination::CrossShard), widened_from: Some(shard), ..load };
        // Alone, a command for a shard that is down fails at once, and no other one shares its fate.
        self.view.shard(shard)?.down.is_none().then(|| (spanning, self.pipeline.link(load)))
    }

    /// MSET as one operation, if one shard has all its keys. A cross-shard run takes its SETs better one by one.
    #[inline]
    fn set_all<'a>(&self, command: &Command<'a>, parsed: &Parsed<'_>) -> Option<Op<'a>> {
        let Parsed::Each(ops) = parsed else { return None };
        if command.row.name != "mset" || self.view.cluster_version < FULL_RUN_VERSION {
            return None;
        }
        let place = self.place(ops.iter().filter_map(Op::slot).map(SlotRange::only))?;
        let all = SetAll { db: command.caller.db, pairs: syntax::List::Args(command.args, 1) };
        matches!(place, Place::Shard(_)).then(|| all.into())
    }

    /// Whether the next batchable command joins a run whatever its shard, also if it is a read.
    #[inline]
    pub fn runs_span_shards(&self) -> bool {
        self.pipeline.widens && self.allows_cross_shard() && self.view.cluster_version >= SPANNING_RUN_VERSION
    }

    /// The same for an encoded [`crate::NodeRequest::Publish`] that follows writes to this shard. The leader sends it,
    /// or that of the coordinator.
    pub fn batchable_message(
        &self,
        command: &Command<'_>,
        request: &[u8],
        shard: ShardId,
        buffer: &mut Vec<u8>,
    ) -> Option<RunCommand> {
        let spans = self.runs_span_shards() && self.view.cluster_version >= FULL_RUN_VERSION;
        let slot =
            Slot(self.view.shard(shard).filter(|_| self.allows_runs() && spans == self.pipeline.widens)?.range.start);
        let op = Op::from(Message { slot, request });
        let Run { growth, has_messages, .. } = Run::of(&op, buffer)?;
        let load = Load { class: Class::SeveralCalls, run_commands: 1, ..Load::of(&[op], Some(shard)) };
        let call = Call { name: command.row.name, format: Format::Plain, is_write: true };
        let (load, link) = if spans { self.spanning(load, shard)? } else { (load, Link::None) };
        Some(RunCommand { load, slot, growth, has_messages, proto: command.caller.proto, call, link })
    }

    #[inline]
    fn allows_runs(&self) -> bool {
        self.view.cluster_version >= RUN_VERSION
    }

    /// A batchable write becomes a run, so that it can join those of other clients.
    #[inline]
    fn encode(&self, ops: &[Op<'_>]) -> Result<Bytes, CodecError> {
        let run = match ops {
            [op] if op.is_write() && self.allows_runs() => Run::of(op, &mut Vec::new()).map(Run::request),
            _ => None,
        };
        run.map_or_else(|| encode_ops(ops), Ok)
    }

    /// The request for atomic operations whose keys are in one shard. The replies of several are an array.
    pub fn in_one_shard(&self, ops: &[Op<'_>]) -> Result<Request, CodecError> {
        let slot = ops.first().and_then(Op::slot).unwrap_or_default();
        Ok(Request {
            target: Target::Slot(slot),
            ops: self.encode(ops)?,
            load: Load::of(ops, self.view.shard_of(slot)),
        })
    }

    #[inline]
    fn one(&self, op: Op<'_>, place: Place, class: Class) -> Result<Request, String> {
        let mut load = Load { class, ..Load::of(&[op], self.view.shard_of(place.slot())) };
        let ops = match op.blocking_request() {
            None if matches!(place, Place::Shard(_)) => self.encode(&[op]).map_err(too_large)?,
            None => encode_ops(&[op]).map_err(too_large)?,
            Some(request) => {
                (load.write, load.answers_values) = (true, op.returns_value());
                request.map_err(|_| "ERR the command is too large to wait: wait for fewer keys")?
            }
        };
        let (ops, load) = self.placed(place, ops, matches!(op, Op::RunScript(_)), load).map_err(too_large)?;
        Ok(Request { target: Target::Slot(place.slot()), ops, load })
    }

    /// Whether a command for all shards is one cross-shard request. SCRIPT LOAD and SCRIPT FLUSH must work without a shard.
    fn is_for_all_at_once(&self, command: &Command<'_>, op: &Op<'_>) -> bool {
        let is_for_cache = matches!(command.row.cmd, Cmd::Scripts(Script::ScriptLoad | Script::ScriptFlush));
        let is_count = matches!(op, Op::DbSize(_)) && self.view.cluster_version >= ATOMIC_COUNT_VERSION;
        (op.is_write() && !is_for_cache || is_count)
            && !self.splits_commands
            && self.place(op.extent()).is_some_and(Place::is_cross_shard)
    }

    /// Whether KEYS is one atomic request, and not a scan in steps.
    fn finds_keys_at_once(&self) -> bool {
        self.view.cluster_version >= FULL_REPLY_VERSION && !self.is_cluster_client && !self.splits_commands
    }

    fn all_keys(&self, KeyScan { db, pattern, visible, .. }: &KeyScan) -> Result<Request, String> {
        let all = [Bytes::from_static(b"*")];
        let visible = OwnedArgs::new(visible.as_deref().unwrap_or(&all).iter().map(|glob| &glob[..]));
        let (pattern, visible) = (pattern.as_ref().unwrap_or(&all[0]), syntax::List::Args(visible.args(), 0));
        let op = Op::from(AllKeys { db: *db, pattern, visible });
        self.one(op, self.place(op.extent()).unwrap_or(Place::CrossShard(Slot::FIRST)), Class::WholeDatabase)
    }

    /// The atomic request for a command such as MGET or MSET. `None` if each shard gets a part of its own.
    fn at_once(&self, command: &Command<'_>, ops: &[Op<'_>]) -> Option<Request> {
        let allows_large = self.view.cluster_version >= LARGE_VERSION;
        let bytes = || command.args.from(0).map(<[u8]>::len).sum::<usize>();
        // The core thread would need too long to split it.
        let is_huge = allows_large && (ops.len() > MAX_SPLIT_OPS || bytes() > SINGLE_ENTRY_REQUEST_BYTES);
        let place = self.place(ops.iter().flat_map(Op::extent))?;
        let is_one_part = matches!(place, Place::Shard(_)) && (ops.len() <= SINGLE_ENTRY_OPS || !allows_large);
        if !is_huge && (is_one_part || self.splits_commands && place.is_cross_shard()) {
            return None;
        }
        let load = Load {
            answers_values: false,
            ..Load::of(ops, self.view.shard_of(place.slot()).filter(|_| matches!(place, Place::Shard(_))))
        };
        let (placed, placed_load) = self.placed(place, encode_ops(ops).ok()?, false, load).ok()?;
        if !allows_large && !is_single_entry(&placed) {
            return None;
        }
        let may_validate = match is_single_entry(&placed) {
            true => !self.pipeline.widens,
            // In the log, each replica would hold all its values.
            false => matches!(ops[0], Op::Get(_)) && ops.len() <= validated_read::MAX_KEYS,
        };
        Some(match load.write || is_huge || !may_validate {
            true => Request {
                target: Target::Transaction(Some(place.slot()), Box::default()),
                ops: placed,
                load: placed_load,
            },
            false => {
                let width = ops.len().min(self.view.shards.len()) as u32;
                Request {
                    target: Target::ValidatedRead,
                    ops: placed.slice_ref(CrossShard::inner(&placed)),
                    // No lane keeps its rounds together, so later commands wait also in its own shard.
                    load: Load { width, is_cross_shard: true, to: None, ..load },
                }
            }
        })
    }

    /// The request for atomic operations on any keys. Its result is an array, or an error that refuses all.
    pub fn atomic(&self, ops: &[Op<'_>]) -> Result<Request, CodecError> {
        let place = self.place(ops.iter().flat_map(Op::extent)).unwrap_or(Place::Shard(Slot(0)));
        let (ops, load) =
            self.placed(place, encode_ops(ops)?, false, Load::of(ops, self.view.shard_of(place.slot())))?;
        Ok(Request { target: Target::Transaction(Some(place.slot()), Box::default()), ops, load })
    }

    /// A request of operations that need not be together.
    pub fn each(&self, ops: &[Op<'_>]) -> Result<Request, String> {
        let mut slots = ops.iter().filter_map(Op::slot);
        let owner = slots.next().and_then(|first| self.view.slots.owner(first));
        let shard = owner.filter(|(range, _)| slots.all(|slot| range.contains(slot))).map(|(_, shard)| shard);
        let width = if shard.is_some() { 1 } else { ops.len().min(self.view.shards.len()) as u32 };
        let load = Load { width, answers_values: false, ..Load::of(ops, shard) };
        Ok(Request { target: Target::Keys, ops: encode_each(ops).map_err(too_large)?, load })
    }

    /// The slots for which a command without keys acts here.
    fn covered(&self, command: &Command<'_>, load: Load) -> (Box<[SlotRange]>, Load) {
        let wanted = command.footprint().whole_databases().unwrap_or(slots_of(0));
        let all = self.view.slots.within(wanted);
        let is_own = |(_, id): &&(SlotRange, ShardId)| {
            self.view.shard(*id).and_then(|route| self.view.announced_owner(route)) == Some(self.view.this)
        };
        let ranges: Box<[SlotRange]> = match command.row.cmd {
            _ if !self.is_cluster_client => [wanted].into(),
            // A client can send EVALSHA to a node that becomes an owner later.
            Cmd::Scripts(Script::ScriptLoad | Script::ScriptFlush) => [wanted].into(),
            // A client may send FUNCTION LOAD only to a node without shards.
            Cmd::Scripts(_) if !all.iter().any(|shard| is_own(&shard)) => [wanted].into(),
            _ => all.iter().filter(is_own).map(|(range, _)| range.intersection(wanted)).collect(),
        };
        let shard = if let [(_, only)] = all { Some(*only) } else { None };
        (
            ranges,
            Load { width: all.len() as u32, to: shard.map(Destination::Shard), class: Class::WholeDatabase, ..load },
        )
    }

    /// SCRIPT EXISTS. A script exists if this node knows it, which `scripts` says, or each shard of the database.
    pub fn script_exists(&self, command: &Command<'_>, scripts: &[(Sha, bool)]) -> Result<Planned, String> {
        let (name, proto) = (command.row.name, command.caller.proto);
        let shards = self.view.slots.within(slots_of(command.caller.db));
        if shards.len() * scripts.len() > MAX_QUESTIONS {
            return Err(too_large(CodecError::TooLarge));
        }
        let (mut ops, mut list) = (Vec::new(), List::default());
        for &(sha, is_known) in scripts {
            if is_known {
                list.items.push(Item::Ready(Bytes::from_static(b":1\r\n")));
            } else {
                ops.extend(shards.iter().map(|(range, _)| Op::from(HasScript { slot: Slot(range.start), sha })));
                list.items.push(Item::Replies { each: Some(shards.len()), format: Format::AllTrue, name, proto });
            }
        }
        Ok(self.each(&ops)?.replying(name, proto, Shape::List(Box::new(list))))
    }

    /// FUNCTION STATS as a read and a question to all nodes, because a script would wait for the running one.
    pub fn function_stats(&self, command: &Command<'_>) -> Result<Planned, String> {
        let (slot, proto) = (Slot(slots_of(command.caller.db).start), command.caller.proto);
        let resp3 = proto == Proto::Resp3;
        let read = self.atomic(&[CountFunctions { slot, resp3 }.into()]).map_err(too_large)?;
        let question = NodeRequest::Call(message::Call::RunningFunction { resp3 }).encode();
        let request = Request { target: Target::Transaction(Some(slot), [question].into()), ..read };
        Ok(request.replying(command.row.name, proto, Shape::One(Format::FunctionStats)))
    }
}

/// The error for operations that cannot be encoded.
pub fn too_large(error: CodecError) -> String {
    match error {
        CodecError::TooLarge => refusal_text(Refusal::TooLarge),
        error => format!("ERR the command cannot be encoded: {error}"),
    }
}
