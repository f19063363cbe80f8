//! A recording of everything that goes into a [`Host`], so that another process can repeat the run exactly.
//!
//! ```text
//!   (StateChunk* Replica)* Start   (ConnectionOpened | Input | Poll Effects)*
//! ```
//!
//! The memory that clients hold, and the keys that they read, are shared with other threads and are not recorded. They
//! decide when a large reply has room, and which keys are evicted. So a replay can differ there. The digests in
//! [`Event::Effects`] show it.

use crate::client_memory::ClientMemory;
use crate::config::HostConfig;
use crate::effect::{BackupEvent, ClientResult, Effects, LogWrite};
use crate::group::durable::{GroupRecord, Recovered};
use crate::group::{Machine, restore_machine};
use crate::host::Host;
use crate::input::{ConnId, Input};
use crate::message::{entry_of, payload};
use bytes::Bytes;
use crema_core::log::snapshot::SnapshotStep;
use crema_core::{CodecError, LogIndex, Now, Reply, Term};
use raft::eraftpb::HardState;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt::Write;
use xxhash_rust::xxh3::Xxh3;

const CHUNK_BYTES: usize = 256 * 1024;

/// One step of a recorded run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Event<'a> {
    /// A part of the state of the next [`Event::Replica`].
    StateChunk(Bytes),
    /// A replica that was on disk.
    Replica(SavedReplica),
    /// The host starts, with these replicas.
    Start(Box<HostConfig>, Now),
    /// [`Host::connection_opened`].
    ConnectionOpened(ConnId),
    /// [`Host::handle`].
    Input(Now, Cow<'a, Input>),
    /// [`Host::poll`].
    Poll(Now),
    /// The digest of the effects that the last poll returned.
    Effects(u64),
}

impl Event<'_> {
    /// Appends the encoded event.
    pub fn encode(&self, out: &mut Vec<u8>) {
        *out = postcard::to_extend(self, std::mem::take(out)).expect("derived serializers of plain data do not fail");
    }

    /// Reads what [`Event::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Result<Event<'static>, CodecError> {
        postcard::from_bytes(bytes).map_err(|_| CodecError::Malformed)
    }
}

/// A [`Recovered`] replica as plain data, without its state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedReplica {
    record: GroupRecord,
    /// Term, vote and commit index.
    hard: (u64, u64, u64),
    /// Kind, term, index and payload.
    entries: Vec<(u8, Term, LogIndex, Bytes)>,
    has_state: bool,
    retired: bool,
    damage: Option<String>,
}

impl SavedReplica {
    fn save(replica: Recovered, mut write: impl FnMut(Event<'static>) -> Result<(), String>) -> Result<(), String> {
        let Recovered { record, machine, hard, entries, retired, damage } = replica;
        let has_state = !matches!(machine, Machine::Missing(_));
        match machine {
            Machine::Lent(_) | Machine::Missing(_) => {}
            Machine::Meta(m) => write(Event::StateChunk(m.state().encode().into()))?,
            Machine::Data(mut m) => {
                m.begin_snapshot().into_iter().try_for_each(|head| write(Event::StateChunk(head)))?;
                loop {
                    match m.snapshot_step(CHUNK_BYTES) {
                        SnapshotStep::Chunk(chunk) => write(Event::StateChunk(chunk))?,
                        SnapshotStep::Sweeping => {}
                        SnapshotStep::Done(chunk) => {
                            write(Event::StateChunk(chunk))?;
                            break;
                        }
                        SnapshotStep::Idle => break,
                    }
                }
            }
        }
        let entries = entries.iter().map(|e| (e.entry_type as u8, Term(e.term), LogIndex(e.index), payload(e).clone()));
        let (entries, hard) = (entries.collect(), (hard.term, hard.vote, hard.commit));
        write(Event::Replica(SavedReplica { record, hard, entries, has_state, retired, damage }))
    }

    fn restore(self, state: Vec<Bytes>) -> Result<Recovered, String> {
        let SavedReplica { record, hard: (term, vote, commit), entries, has_state, retired, damage } = self;
        let point = record.begins_at();
        let machine = if has_state {
            restore_machine(record.shard, &point, state.into_iter().map(Ok))?
        } else {
            Machine::Missing(LogIndex(point.index))
        };
        let entries = entries.into_iter().map(|(kind, term, index, payload)| entry_of(kind, term.0, index.0, payload));
        let entries = entries.collect::<Result<_, CodecError>>().map_err(|e| e.to_string())?;
        let hard = HardState { term, vote, commit, ..HardState::default() };
        Ok(Recovered { record, machine, hard, entries, retired, damage })
    }
}

/// Repeats a recorded run.
#[derive(Default)]
pub struct Player {
    state: Vec<Bytes>,
    recovered: Vec<Recovered>,
    host: Option<Host>,
    /// The effects of the last poll.
    pub effects: Effects,
}

impl Player {
    /// Repeats one event. Returns whether the effects are those of the recorded run.
    ///
    /// # Errors
    /// The recording is damaged.
    pub fn play(&mut self, event: Event<'_>) -> Result<bool, String> {
        let host = self.host.as_mut().ok_or("the recording does not begin with the start of a node");
        match event {
            Event::StateChunk(chunk) => self.state.push(chunk),
            Event::Replica(saved) => self.recovered.push(saved.restore(std::mem::take(&mut self.state))?),
            Event::Start(config, now) => {
                self.host = Some(Host::recovered(*config, std::mem::take(&mut self.recovered), now)?);
            }
            Event::ConnectionOpened(conn) => host?.connection_opened(conn, ClientMemory::new(u64::MAX).open()),
            Event::Input(now, input) => host?.handle(now, input.into_owned()),
            Event::Poll(now) => {
                self.effects.clear();
                host?.poll(now, &mut self.effects);
            }
            Event::Effects(recorded) => return Ok(digest(&self.effects) == recorded),
        }
        Ok(true)
    }
}

/// Starts a host like [`Host::recovered`] does, and records that with `write`.
///
/// # Errors
/// A sentence that says why the data cannot be used, or the error of `write`.
pub fn start(
    config: HostConfig,
    recovered: Vec<Recovered>,
    now: Now,
    mut write: impl FnMut(&Event<'_>) -> Result<(), String>,
) -> Result<Host, String> {
    // The host starts from the recorded events, so a replay cannot start from anything else.
    let mut player = Player::default();
    let mut both = |event: Event<'static>| {
        write(&event)?;
        player.play(event).map(drop)
    };
    recovered.into_iter().try_for_each(|replica| SavedReplica::save(replica, &mut both))?;
    both(Event::Start(Box::new(config), now))?;
    player.host.ok_or_else(|| "the host did not start".to_owned())
}

/// A digest of what can be compared between two processes.
pub fn digest(effects: &Effects) -> u64 {
    let mut hash = Digest(Xxh3::new());
    for batch in &effects.persist {
        hash.add(&batch.number);
        for write in &batch.writes {
            let LogWrite { replica, clear, record, entries, hard, compact_to, remove, retire, state } = write;
            hash.add(&(replica, clear, hard, compact_to, remove, retire, state));
            hash.0.update(record.as_deref().unwrap_or_default());
            entries.iter().for_each(|e| hash.0.update(payload(e)));
        }
    }
    for write in &effects.checkpoints {
        hash.add(&(write.replica, write.file, write.index, write.seq, write.last));
        hash.0.update(&write.chunk);
    }
    for send in &effects.sends {
        hash.add(&(send.to, send.channel));
        hash.0.update(&send.frame);
    }
    for done in &effects.completions {
        hash.add(&(done.conn, done.token));
        match &done.result {
            ClientResult::Reply(reply) => hash.reply(reply),
            other => hash.add(other),
        }
    }
    effects.jobs.iter().for_each(|(id, _)| hash.add(id));
    effects.job_answers.iter().for_each(|(id, _)| hash.add(id));
    effects.blocked.iter().for_each(|request| hash.add(request));
    for (number, event) in &effects.backups {
        match event {
            BackupEvent::Chunk { data, .. } => hash.0.update(data),
            other => hash.add(&(number, other)),
        }
    }
    hash.add(&effects.deliveries);
    hash.add(&(&effects.led, &effects.notes, &effects.recoveries, &effects.voters));
    hash.0.digest()
}

struct Digest(Xxh3);

impl Digest {
    fn add(&mut self, value: &dyn std::fmt::Debug) {
        write!(self, "{value:?};").expect("a hash takes everything");
    }

    /// The debug format of large values would be slow.
    fn reply(&mut self, reply: &Reply) {
        match reply {
            Reply::Bulk(value) => self.0.update(value),
            Reply::Array(replies) => replies.iter().for_each(|reply| self.reply(reply)),
            other => self.add(other),
        }
    }
}

impl Write for Digest {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        self.0.update(text.as_bytes());
        Ok(())
    }
}
