//! Reads checkpoints and entries for the restart of a host. `docs/design/damage.md` describes what follows from damage.

use crate::clock;
use crate::disk::checkpoint::{self, CheckpointError, CheckpointReader};
use crate::disk::{CheckpointId, LogReader, RecoveredLog};
use bytes::Bytes;
use crema_core::log::snapshot::OF_A_NEWER_PROGRAM;
use crema_core::{MonoTime, ReplicaId, StateMachine};
use crema_shard::group::Machine;
use crema_shard::group::durable::{GroupRecord, Recovered, StoredData};
use raft::eraftpb::Entry;
use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

const PROGRESS_PERIOD: Duration = Duration::from_secs(1);

/// See [`StoredData::before_read`].
pub(crate) type BeforeRead = Box<dyn FnMut(&mut dyn Iterator<Item = &StateMachine>) + Send>;

/// The checkpoints and the log of an open data directory.
pub struct DataOnDisk {
    replicas: Vec<Recovered>,
    checkpoints: PathBuf,
    log: LogReader,
    pub(crate) before_read: Option<BeforeRead>,
    states: Count,
    entries: Count,
    last_logged: MonoTime,
}

impl std::fmt::Debug for DataOnDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DataOnDisk")
            .field("states", &self.states)
            .field("entries", &self.entries)
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Count {
    read: u64,
    all: u64,
}

impl DataOnDisk {
    /// Deletes the checkpoints that no replica needs. An error is not damage: the system failed, or another version of
    /// Crema wrote the files.
    pub(super) fn open(checkpoints: PathBuf, log: RecoveredLog) -> Result<DataOnDisk, String> {
        let (mut all, mut named, mut entries) = (Vec::new(), Vec::new(), 0);
        // Replicas without a record never acknowledged anything.
        for replica in log.replicas.into_iter().filter(|replica| !replica.meta.is_empty()) {
            let record = GroupRecord::decode(&replica.meta).map_err(|e| format!("replica {}: {e}", replica.id))?;
            named.extend(record.point().map(|point| CheckpointId { replica: replica.id, index: point.index }));
            let recovered = Recovered::new(record, &replica.hard, replica.terms, replica.retired);
            if let Some(damage) = &recovered.retired {
                tracing::error!(
                    shard = %recovered.record.shard, replica = replica.id, %damage,
                    "the log of a replica is damaged: the replica is replaced"
                );
            }
            entries += recovered.last_index.saturating_sub(replica.compacted_to);
            all.push(recovered);
        }
        // The record of another file was never durable.
        checkpoint::open_dir(&checkpoints, &named).map_err(|e| e.to_string())?;
        let (states, entries) = (Count { read: 0, all: all.len() as u64 }, Count { read: 0, all: entries });
        let last_logged = clock::mono();
        Ok(DataOnDisk { replicas: all, checkpoints, log: log.entries, before_read: None, states, entries, last_logged })
    }

    /// Whether the directory had any replica.
    pub(super) fn has_replicas(&self) -> bool {
        self.states.all > 0
    }

    fn log_progress(&mut self) {
        let (now, DataOnDisk { states, entries, .. }) = (clock::mono(), &*self);
        if now.since(self.last_logged) >= PROGRESS_PERIOD {
            tracing::info!(
                "reading from disk: {} of {} replicas, {} of {} entries",
                states.read,
                states.all,
                entries.read,
                entries.all
            );
            self.last_logged = now;
        }
    }
}

impl StoredData for DataOnDisk {
    fn replicas(&mut self) -> Result<Vec<Recovered>, String> {
        Ok(std::mem::take(&mut self.replicas))
    }

    fn before_read(&mut self, states: &mut dyn Iterator<Item = &StateMachine>) {
        self.log_progress();
        if let Some(before_read) = &mut self.before_read {
            before_read(states);
        }
    }

    fn state(&mut self, record: &GroupRecord) -> Result<Machine, String> {
        self.states.read += 1;
        let (shard, id) = (record.shard, record.id.0);
        // I/O errors and files of a newer version are not damage: a later start may succeed.
        let start_fails = Cell::new(false);
        let note = |e: CheckpointError| {
            let gone =
                matches!(&e, CheckpointError::Io { source, .. } if source.kind() == std::io::ErrorKind::NotFound);
            let damaged = matches!(e, CheckpointError::Corrupt { .. });
            start_fails.set(!gone && !damaged);
            e.to_string()
        };
        let reader = record.point().map(|point| CheckpointReader::open(&self.checkpoints, id, point.index));
        let state = reader.transpose().map_err(note).and_then(|reader| {
            record.read_state(reader.into_iter().flatten().map(|chunk| chunk.map(Bytes::from).map_err(note)))
        });
        state.or_else(|damage| {
            if start_fails.get() || damage.contains(OF_A_NEWER_PROGRAM) {
                return Err(format!("replica {id}: its checkpoint cannot be read: {damage}"));
            }
            tracing::error!(
                %shard, replica = id, %damage,
                "the checkpoint of a replica is damaged: the replica gets a snapshot from another one"
            );
            Ok(record.missing_state())
        })
    }

    fn next_entries(&mut self) -> Result<Option<(ReplicaId, Vec<Entry>)>, String> {
        let batch = self.log.next_batch().map_err(|e| e.to_string())?;
        self.entries.read += batch.as_ref().map_or(0, |(_, entries)| entries.len() as u64);
        Ok(batch.map(|(replica, entries)| (ReplicaId(replica), entries)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{CheckpointWriter, LogEngine, LogOptions};
    use crema_core::ShardId;
    use crema_shard::group::{durable::Start, transfer::Point};

    #[test]
    fn a_checkpoint_of_a_newer_program_stops_the_start_and_is_no_damage() {
        let (logs, checkpoints) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        LogEngine::create(logs.path()).unwrap();
        let (_engine, log) = LogEngine::open(logs.path(), LogOptions::default()).unwrap();
        let mut data = DataOnDisk::open(checkpoints.path().into(), log).unwrap();
        let point = Point { index: 9, term: 2, members: Default::default() };
        let mut read_with = |id: u64, snapshot_version: u8| {
            let mut checkpoint = CheckpointWriter::create(checkpoints.path(), id, point.index).unwrap();
            checkpoint.chunk(&postcard::to_stdvec(&point).unwrap()).unwrap();
            checkpoint.chunk(&[snapshot_version; 20]).unwrap();
            checkpoint.finish().unwrap();
            data.state(&GroupRecord { shard: ShardId(0), id: ReplicaId(id), start: Start::At(point.clone()) })
        };
        let known = crema_core::log::snapshot::SNAPSHOT_VERSION;
        assert!(matches!(read_with(1, known), Ok(Machine::Missing(_))));
        assert!(read_with(2, known + 1).unwrap_err().ends_with("run that version"));
    }
}
