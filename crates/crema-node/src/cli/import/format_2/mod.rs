//! Turns the data directories of a stopped cluster of `d3409eb` into a temporary RDB file. It changes none of them.
//!
//! For each shard it takes the replica that would win an election, and applies its whole log to its checkpoint. If the
//! directories hold a majority of the voters, this replica has each acknowledged write.

mod log;
mod state;
mod strings;
#[cfg(test)]
mod tests;

use super::files::{Part, cannot_buffer, temporary};
use super::{Done, counter, failed};
use crate::cli::CliError;
use crate::cli::text::say;
use crate::disk::{self, CheckpointReader, Mode};
use crema_core::operation::rdb::file::{FileWriter, Flavour};
use crema_core::operation::rdb::string_body;
use crema_core::{SLOT_COUNT, ShardId};
use crema_shard::group::durable::{GroupRecord, Start};
use crema_shard::members::{ConfStep, Members};
use log::Log;
use raft::eraftpb::{Entry, EntryType};
use serde::Deserialize;
use state::{Head, State};
use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use strings::Limits;
use xxhash_rust::xxh3::xxh3_64;

/// The error says what is damaged.
type Read<T> = Result<T, String>;

const FORMAT: u8 = 2;
const WRITE_BYTES: usize = 256 * 1024;

fn take<'a, T: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Read<T> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|_| "its data is malformed")?;
    *bytes = rest;
    Ok(value)
}

/// The start of the file `identity`, after the format.
#[derive(Deserialize)]
struct Identity {
    _node: u64,
    _cluster: String,
    uuid: Option<u128>,
    /// Each recovery of the meta group raises it.
    generation: u32,
    _incarnation_boot: (u128, u64),
    mode: Mode,
}

/// A replica in one of the directories.
struct Candidate<'a> {
    dir: &'a Path,
    log: &'a Log,
    stored: &'a log::Replica,
    record: GroupRecord,
    head: Head,
    limits: Limits,
    /// At the end of its log.
    members: Members,
    /// The term and the index of its last entry.
    last: (u64, u64),
}

/// Whether a node of Crema has written this directory, in any format.
pub(super) fn is_directory(path: &Path) -> bool {
    path.join("identity").is_file()
}

/// With `is_partial`, a shard may lack its majority.
pub(super) fn convert(dirs: &[PathBuf], is_partial: bool) -> Done<Part> {
    let logs = open_all(dirs)?;
    let generation = |dir: &Path| Some(identity(dir).ok()??.generation);
    let (newest_generation, mut is_one_left_out) =
        (dirs.iter().filter_map(|dir| generation(dir)).max(), logs.len() < dirs.len());
    let mut shards: BTreeMap<ShardId, Vec<Candidate<'_>>> = BTreeMap::new();
    for (dir, log) in &logs {
        for stored in log.replicas.values().filter(|stored| !stored.record.is_empty()) {
            match Candidate::new(dir, log, stored) {
                Ok(Some(candidate)) => shards.entry(candidate.record.shard).or_default().push(candidate),
                Ok(None) => {}
                Err(why) => {
                    is_one_left_out = true;
                    say(format!("A replica in {} is left out: {why}.", dir.display()));
                }
            }
        }
    }
    let bar = counter("reading the directories");
    let lacks = |what: String| match is_partial {
        true => {
            bar.suspend(|| say(format!("Acknowledged writes may be missing: the directories have {what}.")));
            Ok(())
        }
        false => Err(failed(format!(
            "the directories have {what}: name those of all nodes, or take what is there with --partial. Nothing was changed"
        ))),
    };
    let (mut file, mut writer, mut slots) = (temporary()?, FileWriter::new(Flavour::Redis), 0);
    for (shard, mut candidates) in shards {
        candidates.sort_by_key(|candidate| (candidate.head.epoch, candidate.last));
        let newest_epoch = candidates.last().map(|candidate| candidate.head.epoch);
        while let Some(best) = candidates.last() {
            // The replicas from before a recovery can form a majority of their own.
            if Some(best.head.epoch) < newest_epoch
                || !candidates.iter().any(|candidate| generation(candidate.dir) == newest_generation) && is_one_left_out
            {
                lacks(format!("only replicas of shard {shard} that may be older than a recovery"))?;
            }
            if !best.members.has_quorum(|voter| candidates.iter().any(|candidate| candidate.record.id == voter.id)) {
                lacks(format!("no majority of the replicas of shard {shard}"))?;
            }
            match best.state() {
                Ok(state) => {
                    for ((_, db, name), record) in state.strings.records {
                        // After a restart of all nodes, their log time continued at the wall time, too.
                        let expire_at = Some(record.expire_at).filter(|at| *at != 0);
                        if expire_at.is_none_or(|at| at > state.strings.now) {
                            writer.key(db, &name, expire_at, &string_body(&record.value));
                            bar.inc(1);
                        }
                        if writer.pending() >= WRITE_BYTES {
                            file.write_all(&writer.take()).map_err(cannot_buffer)?;
                        }
                    }
                    slots += u32::from(best.head.range.end.saturating_sub(best.head.range.start));
                    break;
                }
                Err(why) => bar.suspend(|| say(format!("Shard {shard} in {} is left out: {why}.", best.dir.display()))),
            }
            candidates.pop();
        }
    }
    if slots != u32::from(SLOT_COUNT) {
        lacks(format!("replicas of only {slots} of the {SLOT_COUNT} slots"))?;
    }
    file.write_all(&writer.finish()).and_then(|()| Part::new("the directories".to_owned(), file)).map_err(cannot_buffer)
}

/// Leaves out damaged directories, because the others may suffice.
fn open_all(dirs: &[PathBuf]) -> Done<Vec<(&Path, Log)>> {
    let (mut logs, mut cluster) = (Vec::new(), None);
    for dir in dirs {
        let refused = |why: &str| Err(CliError::Usage(format!("{} {why}", dir.display())));
        if !is_directory(dir) {
            return refused("is no data directory of Crema: with these, each source must be one");
        }
        let log = match identity(dir) {
            Ok(None) => return refused("is not of d3409eb, and needs no import: start a node with it"),
            Ok(Some(_)) if disk::is_locked(dir) => return refused("is in use: stop all nodes of its cluster first"),
            Ok(Some(Identity { mode: Mode::IdentityOnly, .. })) => {
                return refused("has no keys: its node kept them in memory");
            }
            Ok(Some(Identity { uuid: Some(uuid), .. })) if *cluster.get_or_insert(uuid) != uuid => {
                return refused("belongs to another cluster than the directories before it");
            }
            Ok(Some(_)) => Log::open(&dir.join("log")),
            Err(why) => Err(why),
        };
        match log {
            Ok(log) => logs.push((dir.as_path(), log)),
            Err(why) => say(format!("{} is left out: {why}.", dir.display())),
        }
    }
    Ok(logs)
}

/// `None` for another format.
fn identity(dir: &Path) -> Read<Option<Identity>> {
    let bytes = std::fs::read(dir.join("identity")).map_err(|error| format!("cannot read its identity: {error}"))?;
    match bytes.split_last_chunk().filter(|(content, sum)| xxh3_64(content).to_le_bytes() == **sum) {
        Some(([FORMAT, content @ ..], _)) => take(&mut &content[..]).map(Some),
        Some(_) => Ok(None),
        None => Err("its identity is damaged".to_owned()),
    }
}

/// The chunks of the shard's state.
fn checkpoint(dir: &Path, record: &GroupRecord) -> Read<impl Iterator<Item = Read<Vec<u8>>>> {
    let open = |index| CheckpointReader::open(&dir.join("checkpoints"), record.id.0, index);
    let mut reader = record.point().map(|point| open(point.index)).transpose().map_err(|error| error.to_string())?;
    let mut next = move || reader.as_mut()?.next_chunk().map_err(|error| error.to_string()).transpose();
    // The first chunk repeats the point.
    next().transpose()?;
    Ok(std::iter::from_fn(next))
}

impl<'a> Candidate<'a> {
    /// `None` for the meta group.
    fn new(dir: &'a Path, log: &'a Log, stored: &'a log::Replica) -> Read<Option<Self>> {
        let record = GroupRecord::decode(&stored.record).map_err(|error| error.to_string())?;
        let (head, limits) = match record.start {
            _ if record.shard.is_meta() => return Ok(None),
            Start::NewShard { range, epoch, secret, log_time, .. } => {
                (Head { range, epoch: epoch.0, secret, log_time: log_time.0 }, Limits::default())
            }
            _ => Head::parse(&checkpoint(dir, &record)?.next().ok_or("its checkpoint is empty")??)?,
        };
        let start = record.begins_at();
        let (mut members, mut last) = (start.members, (start.term, start.index));
        let candidate = Candidate { dir, log, stored, record, head, limits, members: Members::default(), last };
        candidate.entries(|entry| {
            last = (entry.term, entry.index);
            if entry.entry_type != EntryType::EntryNormal {
                let step = ConfStep::decode(&entry.context).map_err(|error| error.to_string())?;
                if members.objection(&step).is_none() {
                    members.apply(&step);
                }
            }
            Ok(())
        })?;
        Ok(Some(Candidate { members, last, ..candidate }))
    }

    /// Those after its checkpoint. Entries of earlier terms there were replaced by a snapshot.
    fn entries(&self, mut show: impl FnMut(Entry) -> Read<()>) -> Read<()> {
        let start = self.record.begins_at();
        let (mut term, mut index, mut is_replaced) = (start.term, start.index, false);
        self.log.entries(self.stored, |entry| {
            if entry.index <= start.index {
                return Ok(());
            }
            is_replaced |= entry.term < term;
            (term, index) = (entry.term, index + 1);
            match is_replaced {
                true => Ok(()),
                false if entry.index == index => show(entry),
                false => Err(format!("entry {index} is missing in the log")),
            }
        })
    }

    fn state(&self) -> Read<State> {
        let (mut state, mut chunks) = (State::new(self.head, self.limits), checkpoint(self.dir, &self.record)?);
        chunks.next().transpose()?;
        chunks.try_for_each(|chunk| state.restore(&chunk?))?;
        self.entries(|entry| match entry.entry_type == EntryType::EntryNormal && !entry.data.is_empty() {
            true => state.apply(entry.index, &entry.data),
            false => Ok(()),
        })?;
        Ok(state)
    }
}
