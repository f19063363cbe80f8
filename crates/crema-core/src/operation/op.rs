//! The list of all operations, and what holds for each.

use super::expiry::SetExpire;
use super::handlers::blocking;
use super::keys::ExpireCond;
use super::search_index;
use super::state::{Budget, State, Unread, View};
use super::*;
use crate::limits::MAX_REPLY_BYTES;
use crate::shard_state::changes::{Event, Events};
use crate::slot::{SlotRange, slots_of};
use crate::store::{SCAN_SLOT_SHIFT, Table};
use crate::syntax::Format;
use bytes::Bytes;

operations! {
    0 since 1 read Get(string::Get<'a>) on key, checks nothing, returns value;
    1 since 1 write Set(string::Set<'a>) on key, checks content, returns either;
    2 since 1 write GetEx(string::GetEx<'a>) on key, checks content, returns value;
    3 since 1 write GetDel(string::GetDel<'a>) on key, checks nothing, returns value;
    4 since 1 write Del(keys::Del<'a>) on key, checks nothing, returns no_value;
    5 since 1 read Exists(keys::Exists<'a>) on key, checks nothing, returns no_value;
    6 since 1 write IncrBy(string::IncrBy<'a>) on key, checks nothing, returns no_value;
    7 since 1 write IncrByFloat(string::IncrByFloat<'a>) on key, checks content, returns no_value;
    8 since 1 write Append(string::Append<'a>) on key, checks content, returns no_value;
    9 since 1 read Strlen(string::Strlen<'a>) on key, checks nothing, returns no_value;
    10 since 1 write Expire(keys::Expire<'a>) on key, checks nothing, returns no_value;
    11 since 1 write Persist(keys::Persist<'a>) on key, checks nothing, returns no_value;
    12 since 1 timed Pttl(keys::Pttl<'a>) on key, checks nothing, returns no_value;
    13 since 1 read Type(keys::Type<'a>) on key, checks nothing, returns no_value;
    14 since 1 list DbSize(keyspace::DbSize) on scope, checks nothing, returns no_value;
    15 since 1 list Scan(keyspace::Scan<'a>) on scope, checks content, returns no_value;
    16 since 1 write Flush(keyspace::Flush) on scope, checks nothing, returns no_value;
    17 since 1 write CompareAndSet(string::CompareAndSet<'a>) on key, checks content, returns no_value;
    18 since 2 write SetRange(string::SetRange<'a>) on key, checks content, returns no_value;
    19 since 2 read GetRange(string::GetRange<'a>) on key, checks nothing, returns value;
    20 since 3 write Acquire(lock::Acquire<'a>) on key, checks content, returns no_value;
    21 since 3 write Release(lock::Release<'a>) on key, checks content, returns no_value;
    22 since 3 write Throttle(lock::Throttle<'a>) on key, checks content, returns no_value;
    23 since 3 write Watch(change_feed::Watch) on slot, checks content, returns no_value;
    24 since 3 list Changes(change_feed::Changes<'a>) on slot, checks content, returns value;
    25 since 3 write Rename(rename::Rename<'a>) on scope, checks nothing, returns no_value;
    26 since 3 write Copy(rename::CopyKey<'a>) on scope, checks nothing, returns no_value;
    27 since 3 timed ExpireTime(inspect::ExpireTime<'a>) on key, checks nothing, returns no_value;
    28 since 3 read Inspect(inspect::Inspect<'a>) on key, checks nothing, returns no_value;
    29 since 3 read GetBit(bits::GetBit<'a>) on key, checks nothing, returns no_value;
    30 since 3 write SetBit(bits::SetBit<'a>) on key, checks nothing, returns no_value;
    31 since 3 read BitCount(bits::BitCount<'a>) on key, checks nothing, returns no_value;
    32 since 3 read BitPos(bits::BitPos<'a>) on key, checks nothing, returns no_value;
    33 since 3 write BitOp(bits::BitOp<'a>) on scope, checks content, returns no_value;
    34 since 3 read GetField(bits::GetField<'a>) on key, checks content, returns no_value;
    35 since 3 write SetField(bits::SetField<'a>) on key, checks content, returns no_value;
    36 since 3 write SetAbsent(string::SetAbsent<'a>) on scope, checks content, returns no_value;
    37 since 3 write PfAdd(hyperloglog::PfAdd<'a>) on key, checks content, returns no_value;
    38 since 3 list PfCount(hyperloglog::PfCount<'a>) on scope, checks content, returns no_value;
    39 since 3 write PfMerge(hyperloglog::PfMerge<'a>) on scope, checks content, returns no_value;
    40 since 3 list Dump(dump::Dump<'a>) on key, checks nothing, returns value;
    41 since 3 write Restore(dump::Restore<'a>) on key, checks content, returns no_value;
    42 since 4 write Track(change_feed::Track) on slot, checks content, returns no_value;
    43 since 4 list Events(change_feed::Events) on slot, checks nothing, returns value;
    44 since 4 write AddFloat(number::AddFloat<'a>) on key, checks content, returns no_value;
    45 since 4 write IncrEx(number::IncrEx<'a>) on key, checks content, returns no_value;
    46 since 4 write SetIf(compare::SetIf<'a>) on key, checks content, returns either;
    47 since 4 list Lcs(compare::Lcs<'a>) on scope, checks nothing, returns value;
    48 since 5 write WatchKey(watch::WatchKey<'a>) on key, checks nothing, returns no_value;
    49 since 5 write IfUnchanged(watch::IfUnchanged) on slot, checks nothing, returns no_value;
    50 since 5 write Unwatch(watch::Unwatch) on slot, checks nothing, returns no_value;
    51 since 5 write RunScript(script::RunScript<'a>) on scope, checks content, returns value;
    52 since 5 write ScriptEffects(script::ScriptEffects<'a>) on slot, checks content, returns value;
    53 since 5 write Refuse(script::Refuse) on slot, checks nothing, returns no_value;
    54 since 5 write ChangeCatalog(script::ChangeCatalog<'a>) on scope, checks content, returns no_value;
    55 since 5 list HasScript(script::HasScript) on slot, checks nothing, returns no_value;
    56 since 6 list ReadCollections(handlers::ReadCollections<'a>) on scope, checks content, returns value;
    57 since 6 write WriteCollections(handlers::WriteCollections<'a>) on scope, checks content, returns either;
    58 since 6 list ScanType(keyspace::ScanType<'a>) on scope, checks content, returns no_value;
    60 since 6 write Block(blocking::Block<'a>) on scope, checks content, returns value;
    61 since 6 write ChangeWaiter(blocking::ChangeWaiter) on slot, checks nothing, returns no_value;
    62 since 6 list Served(blocking::Served) on slot, checks nothing, returns no_value;
    63 since 11 write CrossShard(cross_shard::CrossShard<'a>) on scope, checks content, returns value;
    64 since 11 list Version(cross_shard::Version<'a>) on key, checks nothing, returns no_value;
    65 since 11 list Export(copies::Export<'a>) on key, checks nothing, returns value;
    66 since 11 write Import(copies::Import<'a>) on key, checks content, returns no_value;
    67 since 11 write Take(blocking::Take<'a>) on scope, checks content, returns value;
    68 since 11 read Require(watch::Require<'a>) on key, checks content, returns no_value;
    69 since 13 write UploadChunk(large::UploadChunk<'a>) on scope, checks content, returns no_value;
    70 since 13 write Uploaded(large::Uploaded) on scope, checks nothing, returns value;
    71 since 13 write Long(large::Long<'a>) on scope, checks content, returns value;
    72 since 13 write Cut(backup::Cut) on scope, checks nothing, returns no_value;
    73 since 13 write RaiseToken(backup::RaiseToken) on scope, checks content, returns no_value;
    74 since 14 write PauseExpiry(backup::PauseExpiry) on scope, checks content, returns no_value;
    75 since 16 write AndUnchanged(watch::AndUnchanged) on scope, checks nothing, returns no_value;
    76 since 16 write UseTime(script::UseTime) on slot, checks nothing, returns no_value;
    77 since 16 write Message(message::Message<'a>) on slot, checks content, returns no_value;
    78 since 16 list AllKeys(keyspace::AllKeys<'a>) on scope, checks content, returns value;
    79 since 16 write Run(run::Run<'a>) on scope, checks content, returns value;
    80 since 16 list IdleTime(inspect::IdleTime<'a>) on key, checks nothing, returns no_value;
    81 since 16 read Touch(inspect::Touch<'a>) on key, checks nothing, returns no_value;
    82 since 17 write SetAuthor(change_feed::SetAuthor) on slot, checks nothing, returns no_value;
    83 since 17 list CountFunctions(script::CountFunctions) on slot, checks nothing, returns no_value;
    84 since 17 list GetChanged(string::GetChanged<'a>) on key, checks nothing, returns value;
    85 since 17 list KeyLocks(key_locks::KeyLocks<'a>) on slot, checks content, returns no_value;
    86 since 17 list AskIndex(search_index::AskIndex<'a>) on scope, checks content, returns value;
    87 since 17 write PinIndex(search_index::PinIndex<'a>) on scope, checks content, returns no_value;
    88 since 18 write SetFences(fences::SetFences<'a>) on slot, checks content, returns no_value;
    89 since 18 write SetAll(string::SetAll<'a>) on scope, checks content, returns no_value;
    90 since 18 write PauseDatabase(backup::PauseDatabase) on scope, checks content, returns no_value;
    91 since 18 write FeedCut(backup::FeedCut) on scope, checks nothing, returns no_value;
}

/// A wire code from the list above.
pub(crate) const IF_UNCHANGED_CODE: u8 = 49;

impl<'a> Op<'a> {
    /// The first cluster version with this operation.
    pub fn needs_version(&self) -> u32 {
        let of_content = match self {
            Op::Expire(expire) if expire.cond == ExpireCond::IfSomeAndLess => 3,
            Op::Restore(restore) if restore.has_template() => crate::version::REDIS_8_10_VERSION,
            Op::Restore(restore) if super::rdb::types::is_document(restore.payload) => crate::version::JSON_VERSION,
            Op::Message(message) if message.is_large() => crate::version::LARGE_MESSAGE_VERSION,
            _ if self.longest_value() > SINGLE_ENTRY_VALUE_BYTES => crate::version::LARGE_VERSION,
            Op::Restore(restore) if !restore.is_string() => 6,
            Op::ReadCollections(handlers::ReadCollections(command))
            | Op::WriteCollections(handlers::WriteCollections(command)) => command.needs_version(),
            Op::Block(block) => block.needs_version(),
            Op::BitOp(op) if op.combine.is_of_redis_8() => crate::version::REDIS_8_VERSION,
            Op::RunScript(script::RunScript { sender: script::Sender::Searcher { style, .. }, .. }) => {
                style.needs_version()
            }
            Op::AskIndex(ask) => ask.call.style.needs_version(),
            Op::RunScript(script) if script.sender.user().is_some() => crate::version::USERS_VERSION,
            _ => 1,
        };
        self.version_of_code().max(of_content)
    }

    /// Of those that programs before cluster version 13 check.
    #[inline]
    fn longest_value(&self) -> usize {
        match self {
            Op::Set(op) => op.value.len(),
            Op::Append(op) => op.value.len(),
            Op::SetRange(op) => op.value.len(),
            Op::SetIf(op) => op.value.len().max(op.other.len()),
            Op::CompareAndSet(op) => op.value.len().max(op.expected.map_or(0, <[u8]>::len)),
            Op::Require(op) => op.value.map_or(0, <[u8]>::len),
            Op::SetAbsent(op) => op.pairs.iter().map(<[u8]>::len).max().unwrap_or(0),
            // The length of a string has some bytes, too.
            Op::Restore(op) => op.payload.len().saturating_sub(16),
            _ => 0,
        }
    }

    /// The form of the reply, if it depends on the options of the command.
    pub fn format(&self) -> Option<Format> {
        match self {
            Op::Lcs(compare::Lcs { wants: compare::Wants::Ranges { .. }, .. }) => Some(Format::Matches),
            Op::IdleTime(_) => Some(Format::Plain),
            _ => None,
        }
    }

    /// The key, for operations on one.
    #[inline]
    pub fn key(&self) -> Option<KeyRef<'a>> {
        if let Scope::Key(key) = self.scope() { Some(key) } else { None }
    }

    /// A slot of the shard that can execute it; `None` for operations on whole databases.
    pub fn slot(&self) -> Option<Slot> {
        match self.scope() {
            Scope::Key(KeyRef { slot, .. }) | Scope::Slot(slot) => Some(slot),
            Scope::Keys(keys) => keys.iter().next().map(|key| key.slot),
            Scope::Cursor(_, cursor) => Some(Slot((cursor >> SCAN_SLOT_SHIFT) as u16)),
            Scope::Database(_) | Scope::Everything => None,
        }
    }

    /// All its keys. One shard must have them.
    pub fn keys(&self) -> impl Iterator<Item = KeyRef<'a>> + use<'a> {
        self.scope().keys()
    }

    /// The database; `None` for all.
    pub fn database(&self) -> Option<u8> {
        self.scope().database()
    }

    /// Whether the table has all its slots.
    pub(crate) fn belongs_to(&self, table: &Table) -> bool {
        let range = table.range();
        match self.scope() {
            Scope::Key(KeyRef { slot, .. }) | Scope::Slot(slot) => range.contains(slot),
            Scope::Keys(keys) => range == SlotRange::ALL || keys.iter().all(|key| range.contains(key.slot)),
            Scope::Database(db) => range.has_database(db),
            Scope::Cursor(db, cursor) => table.holds_cursor(db, cursor),
            Scope::Everything => true,
        }
    }

    /// The slots of its keys, or those of the databases that it concerns as a whole.
    pub fn extent(&self) -> impl Iterator<Item = SlotRange> + use<'a> {
        let whole = match self.scope() {
            Scope::Database(db) => Some(slots_of(db)),
            Scope::Everything => Some(SlotRange::ALL),
            Scope::Slot(_) | Scope::Cursor(..) => self.slot().map(SlotRange::only),
            Scope::Key(_) | Scope::Keys(_) => None,
        };
        whole.into_iter().chain(self.keys().map(|key| SlotRange::only(key.slot)))
    }

    /// Whether it can read keys of any slot beside its own, as `SORT … BY` does.
    #[inline]
    pub fn has_undeclared_keys(&self) -> bool {
        self.command().is_some_and(|command| command.has_undeclared_keys())
    }

    /// Whether a shard with these slots has all that it concerns.
    #[inline]
    pub fn lies_within(&self, range: SlotRange) -> bool {
        let has_declared = match self.scope() {
            Scope::Key(KeyRef { slot, .. }) | Scope::Slot(slot) => range.contains(slot),
            _ => self.extent().all(|slots| range.covers(slots)),
        };
        has_declared && (!self.has_undeclared_keys() || range == SlotRange::ALL)
    }

    #[inline]
    pub(crate) fn command(&self) -> Option<handlers::Command<'a>> {
        match self {
            Op::ReadCollections(handlers::ReadCollections(command))
            | Op::WriteCollections(handlers::WriteCollections(command)) => Some(*command),
            _ => None,
        }
    }

    /// Whether it only describes its key. As in Redis, that is no use of the key.
    #[inline]
    pub(crate) fn only_peeks(&self, version: crate::LogVersion) -> bool {
        match self {
            Op::Type(_) | Op::Pttl(_) | Op::ExpireTime(_) | Op::Inspect(_) | Op::IdleTime(_) => true,
            // Before, TOUCH has no operation of its own.
            Op::Exists(_) => version.at_least(crate::version::USES_VERSION),
            _ => false,
        }
    }

    /// Whether its failure ends its request, with [`OpError::WatchedKeyChanged`].
    pub(crate) fn is_condition(&self) -> bool {
        matches!(self, Op::IfUnchanged(_) | Op::AndUnchanged(_) | Op::Require(_))
    }

    /// Whether a write set gives the same result as `apply`. A write set lacks waiters, trackers and recorded changes.
    pub(crate) fn runs_on_write_sets(&self) -> bool {
        use Op::*;
        let needs_shard = matches!(self, Block(_) | ChangeWaiter(_) | Track(_) | Watch(_) | Version(_) | SetFences(_));
        let is_for_apply = matches!(
            self,
            CrossShard(_) | ScriptEffects(_) | Refuse(_) | UploadChunk(_) | Uploaded(_) | Long(_) | Run(_)
        );
        !needs_shard && !self.is_long_poll() && !is_for_apply
    }

    /// Whether `apply` may execute it on another thread.
    pub(crate) fn may_be_long(&self) -> bool {
        self.runs_on_write_sets() || self.depends_on_waiters() || matches!(self, Op::ScriptEffects(_) | Op::Version(_))
    }

    /// Whether it changes the table in several steps, which readers must not see.
    pub(crate) fn writes_in_steps(&self) -> bool {
        match self {
            Op::ScriptEffects(effects) => !effects.writes.is_empty(),
            Op::WriteCollections(_) => true,
            Op::UploadChunk(_) => false,
            _ if self.depends_on_waiters() => true,
            _ => self.is_write() && matches!(self.scope(), Scope::Keys(_) | Scope::Database(_) | Scope::Everything),
        }
    }

    /// Most bytes of a value that a `read` operation examines, beside those of its reply.
    #[inline]
    pub(crate) fn scanned_bytes(&self, entry: Option<Entry<'_>>) -> usize {
        match self {
            Op::BitCount(bits::BitCount { range, .. }) => range.unwrap_or(bits::BitRange::ALL).bytes_in(entry),
            Op::BitPos(bits::BitPos { range, .. }) => range.bytes_in(entry),
            _ => 0,
        }
    }

    /// Whether this error of the operation comes from a limit or a lock that Redis does not have.
    pub fn is_limit(&self, error: OpError) -> bool {
        use OpError::*;
        match (self, error) {
            (Op::SetRange(op), TooLong) => op.at.saturating_add(op.value.len() as u64) <= MAX_VALUE_BYTES as u64,
            _ => matches!(
                error,
                TooLong
                    | ReplyTooLarge
                    | OutOfMemory
                    | DatabaseFull { .. }
                    | TooMuchWork
                    | TooManyElements
                    | Unavailable { .. }
            ),
        }
    }

    /// The key of a write at an offset, and the bytes before that offset. A short command can create all of them.
    pub fn reach(&self) -> Option<(KeyRef<'a>, usize)> {
        let (key, at) = match self {
            Op::SetBit(op) => (op.key, op.at / 8),
            Op::SetField(op) => (op.key, op.field.at / 8),
            Op::SetRange(op) if !op.value.is_empty() => (op.key, op.at),
            _ => return None,
        };
        Some((key, at.min(MAX_VALUE_BYTES as u64) as usize))
    }

    /// Whether it can add data, so that a full disk refuses it. Redis refuses the same commands when its memory is full.
    /// The operations of a script are checked one by one.
    pub fn adds_data(&self) -> bool {
        use Op::*;
        match self {
            Set(_) | IncrBy(_) | IncrByFloat(_) | Append(_) | CompareAndSet(_) | SetRange(_) | Acquire(_) => true,
            Throttle(_) | Copy(_) | SetBit(_) | BitOp(_) | SetField(_) | SetAbsent(_) | PfAdd(_) | PfMerge(_) => true,
            Restore(_) | AddFloat(_) | IncrEx(_) | SetIf(_) | SetAll(_) => true,
            WriteCollections(write) => write.adds_data(),
            // A smaller upload may be a long DEL.
            UploadChunk(chunk) => {
                !chunk.bytes.is_empty() && chunk.total > crate::limits::SINGLE_ENTRY_REQUEST_BYTES as u64
            }
            _ => false,
        }
    }

    /// Whether it can take as long as thousands of others.
    pub(crate) fn is_slow(&self) -> bool {
        match self.scope() {
            Scope::Cursor(..) => true,
            Scope::Database(_) | Scope::Everything => self.is_write() || matches!(self, Op::AskIndex(_)),
            Scope::Key(_) | Scope::Keys(_) | Scope::Slot(_) => false,
        }
    }

    /// Checks all that does not depend on state. Returns the bytes of the content.
    pub(crate) fn check(&self) -> Result<usize, CodecError> {
        Ok(self.scope().check()? + self.check_values()?)
    }

    /// The request that lets a command wait. It is always a write. `None` if the command never waits.
    #[inline]
    pub fn blocking_request(&self) -> Option<Result<Bytes, CodecError>> {
        blocking::Block::request(self.command()?)
    }

    /// Whether a leader may keep this read until its answer changes.
    pub fn is_long_poll(&self) -> bool {
        matches!(self, Op::Changes(_) | Op::Events(_) | Op::Served(_))
    }

    /// Whether its changes of keys depend on the waiters of the shard.
    pub(crate) fn depends_on_waiters(&self) -> bool {
        matches!(
            self,
            Op::Block(_)
                | Op::Take(_)
                | Op::ChangeWaiter(blocking::ChangeWaiter { change: blocking::WaiterChange::GiveBack, .. })
        )
    }

    /// What a notification calls its effects.
    pub(crate) fn events(&self) -> Events {
        let (put, delete) = match self {
            Op::IncrBy(_) => (Event::IncrBy, Event::Deleted),
            Op::IncrEx(op) if !op.float => (Event::IncrBy, Event::Deleted),
            Op::IncrByFloat(_) | Op::AddFloat(_) | Op::IncrEx(_) => (Event::IncrByFloat, Event::Deleted),
            Op::Append(_) => (Event::Append, Event::Deleted),
            Op::SetRange(_) => (Event::SetRange, Event::Deleted),
            Op::SetBit(_) | Op::SetField(_) => (Event::BitField, Event::Deleted),
            Op::Rename(op) if op.mode == rename::RenameMode::Move => (Event::MoveTo, Event::MoveFrom),
            Op::Rename(_) => (Event::RenameTo, Event::RenameFrom),
            Op::Copy(_) => (Event::CopyTo, Event::Deleted),
            Op::PfAdd(_) | Op::PfMerge(_) => (Event::PfAdd, Event::Deleted),
            Op::Restore(_) => (Event::Restore, Event::Deleted),
            Op::Import(op) => (op.event, op.event),
            _ => (Event::Set, Event::Deleted),
        };
        let sets_expiry = |expire| matches!(expire, SetExpire::After(_) | SetExpire::At(_));
        let reports_expiry = match self {
            Op::Set(op) => sets_expiry(op.expire),
            Op::SetIf(op) => sets_expiry(op.expire),
            Op::IncrEx(op) => sets_expiry(op.expire),
            Op::Import(op) => op.reports_expiry,
            _ => false,
        };
        Events { put, delete, reports_expiry }
    }
}

impl Budget {
    /// Takes the reply of each operation. Fails with the error that refuses the whole request.
    pub(crate) fn within_limits(&mut self, op: &Op<'_>, reply: Reply) -> Result<Reply, Reply> {
        if self.exceeded || matches!(reply, Reply::Error(error) if op.is_limit(error)) {
            return Err(reply);
        }
        self.add_reply(reply.size()).map(|()| reply).map_err(Reply::Error)
    }
}

impl script::ScriptEffects<'_> {
    fn write(&self, state: &mut State<'_>, budget: &mut Budget) -> Result<Reply, OpError> {
        Effects(self.writes).apply(state);
        budget.take_found(self.reply.len());
        Ok(Reply::Encoded(Bytes::copy_from_slice(self.reply)))
    }

    fn check(&self) -> Result<usize, CodecError> {
        Effects(self.writes).check()?;
        let fits = self.reply.len() <= MAX_REPLY_BYTES;
        if fits { Ok(self.writes.len() + self.reply.len()) } else { Err(CodecError::TooLarge) }
    }
}

impl<'a> From<handlers::Command<'a>> for Op<'a> {
    fn from(command: handlers::Command<'a>) -> Self {
        match command.is_write() {
            true => handlers::WriteCollections(command).into(),
            false => handlers::ReadCollections(command).into(),
        }
    }
}
