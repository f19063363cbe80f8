//! The data directory: a lock for one process, and the node's identity.
//!
//! A node that lost its log does not know its votes and promises. So only a log on disk keeps the incarnation over
//! restarts. A new incarnation starts in three steps:
//!
//! 1. Write `identity` with `begun` = false.
//! 2. Move the old files aside and create an empty log.
//! 3. Write `identity` with `begun` = true.
//!
//! After a crash, the next opening completes the remaining steps.
//!
//! File `identity`: version 3 (u8) | postcard of `Stored` | xxh3 (u64 LE) of all before it.

use super::fingerprint;
use super::locked::Locked;
use super::{LogEngine, create_dir, replace_file, sync_dir};
use crema_core::ClusterUuid;
use crema_shard::cluster::table::uuid_of_copy;
use serde::{Deserialize, Serialize};
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64;

/// Covers the format of the log, too.
const VERSION: u8 = 3;
const MAX_IDENTITY_BYTES: u64 = 64 * 1024;
/// Maximum bytes of a cluster name.
pub const MAX_CLUSTER_NAME_BYTES: usize = 1024;
pub(super) const LOG: &str = "log";
pub(super) const CHECKPOINTS: &str = "checkpoints";
const LOST_PREFIX: &str = "lost-";

/// What a data directory stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// Only the identity. Each start has a new incarnation.
    IdentityOnly,
    /// Also the log and checkpoints. Restarts keep the incarnation.
    Durable,
}

/// The node's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The node's id.
    pub node_id: u64,
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's id, once the node has joined.
    pub uuid: Option<u128>,
    /// The highest known generation of the cluster's table, or 0.
    pub generation: u32,
    /// The incarnation.
    pub incarnation: u128,
    /// Number of openings, with this one.
    pub boot: u64,
    /// The mode.
    pub mode: Mode,
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DirError {
    /// Another process uses it.
    #[error("the data directory {path} is in use by another process: stop that one first, or choose another directory")]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// It belongs to another node.
    #[error(
        "the data directory {path} belongs to node {stored}, but this is node {given}: choose another \
         directory or node id"
    )]
    WrongNode {
        /// The directory.
        path: PathBuf,
        /// Its node.
        stored: u64,
        /// This node.
        given: u64,
    },
    /// It belongs to another cluster.
    #[error(
        "the data directory {path} belongs to cluster {stored:?}, but this node belongs to cluster {given:?}: choose \
         another directory or cluster name. If it is a copy for a new cluster, add --copy-of {stored}"
    )]
    WrongCluster {
        /// The directory.
        path: PathBuf,
        /// Its cluster.
        stored: String,
        /// The configured cluster.
        given: String,
    },
    /// It belongs to another cluster of the same name.
    #[error(
        "the data directory {path} belongs to the cluster with id {stored:032x}, not to {given:032x}: choose another \
             directory"
    )]
    WrongUuid {
        /// The directory.
        path: PathBuf,
        /// The id of its cluster.
        stored: u128,
        /// The id of the joined cluster.
        given: u128,
    },
    /// `identity` is damaged.
    #[error(
        "{path} is damaged: restore it from a copy, or move the data directory away and let the node join as a new one"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
    },
    /// It has data but no identity.
    #[error("{path} has no file `identity`, but there is {what} in it: choose an empty directory, or move that away")]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// The data found.
        what: String,
    },
    /// A newer version wrote the file.
    #[error("{path} has version {version}, which this program does not know: start the version that wrote it")]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its version.
        version: u8,
    },
    /// An earlier version wrote the directory.
    #[error(
        "an earlier version of Crema wrote {path}, and this one cannot open its data: stop all nodes, start a new \
         cluster with empty directories, and fill it with `crema import DIR DIR DIR`, naming the old data directories"
    )]
    Older {
        /// The file.
        path: PathBuf,
    },
    /// A program with another development state of a cluster version has used it.
    #[error(
        "Crema {program:?} has used {path}, with another development state of cluster version {version}. This program \
         could misread its data: start that program, run `crema backup`, and import the file into a new cluster. If \
         `crema upgrade status` has never shown version {version} in use, you can delete the file `fingerprint` instead"
    )]
    OtherFingerprint {
        /// The directory.
        path: PathBuf,
        /// The cluster version.
        version: u32,
        /// The version and commit of that program.
        program: String,
    },
    /// The cluster name is too long.
    #[error("the cluster name has {0} bytes: use at most {MAX_CLUSTER_NAME_BYTES}")]
    LongName(usize),
    /// The file system failed.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> DirError + '_ {
    move |source| DirError::Io { path: path.into(), source }
}

/// The content of the file `identity`.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Stored {
    node_id: u64,
    cluster: String,
    uuid: Option<u128>,
    generation: u32,
    incarnation: u128,
    boot: u64,
    mode: Mode,
    /// Whether the start of this incarnation is complete.
    begun: bool,
}

/// A data directory, locked until dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: Locked,
    stored: Stored,
}

impl DataDir {
    /// Opens and locks the directory. The node gets a new incarnation unless the directory has a log and `mode` is
    /// [`Mode::Durable`]. Only I/O errors can leave a changed directory.
    pub fn open(path: &Path, node_id: u64, cluster_name: &str, mode: Mode) -> Result<(DataDir, Identity), DirError> {
        if cluster_name.len() > MAX_CLUSTER_NAME_BYTES {
            return Err(DirError::LongName(cluster_name.len()));
        }
        create_dir(path).map_err(io_error(path))?;
        let lock = lock(path)?;
        let known = read_identity(&path.join("identity"))?;
        let fresh = match known {
            Some(stored) => {
                if stored.node_id != node_id {
                    return Err(DirError::WrongNode { path: path.into(), stored: stored.node_id, given: node_id });
                }
                if stored.cluster != cluster_name {
                    let given = cluster_name.into();
                    return Err(DirError::WrongCluster { path: path.into(), stored: stored.cluster, given });
                }
                stored
            }
            None => {
                refuse_foreign(path)?;
                Stored {
                    node_id,
                    cluster: cluster_name.into(),
                    uuid: None,
                    generation: 0,
                    incarnation: random_incarnation(path)?,
                    boot: 0,
                    mode,
                    begun: false,
                }
            }
        };
        let mut dir = DataDir { path: path.into(), _lock: lock, stored: fresh };
        let continues = dir.stored.begun && dir.stored.mode == Mode::Durable && mode == Mode::Durable;
        let fingerprints = if continues { check_fingerprints(path)? } else { Vec::new() };
        if !continues && (dir.stored.begun || dir.stored.mode != mode) {
            dir.stored.incarnation = random_incarnation(path)?;
            dir.stored.begun = false;
        }
        dir.stored.mode = mode;
        dir.stored.boot += 1;
        dir.save()?;
        if !dir.stored.begun {
            dir.start_incarnation()?;
        }
        if mode == Mode::Durable {
            fingerprint::add_own(path, fingerprints).map_err(io_error(path))?;
        }
        // If the directory is new, make its name durable too.
        if let Some(parent) = path.parent().filter(|p| !p.as_os_str().is_empty()) {
            sync_dir(parent).map_err(io_error(parent))?;
        }
        let identity = dir.identity();
        Ok((dir, identity))
    }

    /// Of the last process that used the directory. Takes no lock.
    pub fn stored_incarnation(path: &Path) -> Option<u128> {
        Some(read_identity(&path.join("identity")).ok()??.incarnation)
    }

    /// If the directory belongs to the cluster `from`, it belongs to the cluster `to` afterwards, which has another id.
    pub fn rename_cluster(path: &Path, from: &str, to: &str) -> Result<(), DirError> {
        let file = path.join("identity");
        if !file.exists() {
            return Ok(());
        }
        let lock = lock(path)?;
        let Some(stored) = read_identity(&file)?.filter(|stored| stored.cluster == from) else { return Ok(()) };
        check_fingerprints(path)?;
        let uuid = stored.uuid.map(|uuid| uuid_of_copy(ClusterUuid(uuid), from, to).0);
        DataDir { path: path.into(), _lock: lock, stored: Stored { cluster: to.into(), uuid, ..stored } }.save()
    }

    /// The node's identity.
    pub fn identity(&self) -> Identity {
        let Stored { node_id, cluster, uuid, generation, incarnation, boot, mode, begun: _ } = self.stored.clone();
        Identity { node_id, cluster, uuid, generation, incarnation, boot, mode }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Stores the cluster's id, which can never change, and the highest generation of its table.
    pub fn set_cluster(&mut self, uuid: u128, generation: u32) -> Result<(), DirError> {
        let before = (self.stored.uuid, self.stored.generation);
        if let Some(stored) = before.0.filter(|stored| *stored != uuid) {
            return Err(DirError::WrongUuid { path: self.path.clone(), stored, given: uuid });
        }
        let now = (Some(uuid), generation.max(before.1));
        if now == before {
            return Ok(());
        }
        (self.stored.uuid, self.stored.generation) = now;
        self.save().inspect_err(|_| (self.stored.uuid, self.stored.generation) = before)
    }

    /// Keeps the log, but changes the incarnation, because promises of the old one may be missing.
    pub fn end_incarnation(&mut self, next: u128) -> Result<(), DirError> {
        self.stored.incarnation = next;
        self.save()
    }

    /// Starts a new incarnation with an empty log. Moves the old files to `lost-<n>`. Close the log first.
    pub fn start_empty(&mut self, incarnation: u128) -> Result<Identity, DirError> {
        self.stored.incarnation = incarnation;
        self.stored.begun = false;
        self.save()?;
        self.start_incarnation()?;
        Ok(self.identity())
    }

    /// The directory of the log. `None` in [`Mode::IdentityOnly`].
    pub fn log_dir(&self) -> Option<PathBuf> {
        (self.stored.mode == Mode::Durable).then(|| self.path.join(LOG))
    }

    /// The directory of the checkpoints. `None` in [`Mode::IdentityOnly`].
    pub fn checkpoint_dir(&self) -> Option<PathBuf> {
        (self.stored.mode == Mode::Durable).then(|| self.path.join(CHECKPOINTS))
    }

    fn start_incarnation(&mut self) -> Result<(), DirError> {
        self.move_aside()?;
        if self.stored.mode == Mode::Durable {
            for name in [LOG, CHECKPOINTS] {
                create_dir(&self.path.join(name)).map_err(io_error(&self.path))?;
            }
            let log = self.path.join(LOG);
            LogEngine::create(&log).map_err(io_error(&log))?;
            sync_dir(&self.path).map_err(io_error(&self.path))?;
        }
        self.stored.begun = true;
        self.save()
    }

    fn move_aside(&self) -> Result<(), DirError> {
        let there: Vec<_> = [LOG, CHECKPOINTS].into_iter().filter(|n| self.path.join(n).exists()).collect();
        if there.is_empty() {
            return Ok(());
        }
        let mut lost = self.lost()?;
        let number = lost.last().map_or(1, |n| n + 1);
        let aside = self.path.join(format!("{LOST_PREFIX}{number}"));
        create_dir(&aside).map_err(io_error(&aside))?;
        for name in there {
            std::fs::rename(self.path.join(name), aside.join(name)).map_err(io_error(&aside))?;
        }
        sync_dir(&aside).and_then(|()| sync_dir(&self.path)).map_err(io_error(&self.path))?;
        lost.pop();
        for old in lost {
            let old = self.path.join(format!("{LOST_PREFIX}{old}"));
            std::fs::remove_dir_all(&old).map_err(io_error(&old))?;
        }
        Ok(())
    }

    fn lost(&self) -> Result<Vec<u64>, DirError> {
        let mut numbers = Vec::new();
        for entry in std::fs::read_dir(&self.path).map_err(io_error(&self.path))? {
            let name = entry.map_err(io_error(&self.path))?.file_name();
            numbers.extend(name.to_str().and_then(|n| n.strip_prefix(LOST_PREFIX)).and_then(|n| n.parse::<u64>().ok()));
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    fn save(&self) -> Result<(), DirError> {
        let path = self.path.join("identity");
        let mut bytes = vec![VERSION];
        bytes.extend(postcard::to_stdvec(&self.stored).expect("plain data always encodes"));
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        replace_file(&path, &bytes).map_err(io_error(&path))
    }
}

/// Fails if this program could misread the log.
fn check_fingerprints(path: &Path) -> Result<fingerprint::Stored, DirError> {
    let file = path.join(fingerprint::NAME);
    let stored = fingerprint::read(path).map_err(io_error(&file))?.ok_or(DirError::Damaged { path: file })?;
    match stored.iter().find(|(fingerprint, _)| fingerprint.conflicts()) {
        Some((other, program)) => {
            Err(DirError::OtherFingerprint { path: path.into(), version: other.version, program: program.clone() })
        }
        None => Ok(stored),
    }
}

fn lock(path: &Path) -> Result<Locked, DirError> {
    let file_path = path.join("lock");
    let open = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&file_path);
    let file = open.map_err(io_error(&file_path))?;
    Locked::new(file).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => DirError::InUse { path: path.into() },
        _ => io_error(&file_path)(error),
    })
}

fn random_incarnation(path: &Path) -> Result<u128, DirError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|e| io_error(path)(io::Error::other(e.to_string())))?;
    Ok(u128::from_le_bytes(bytes))
}

fn read_identity(path: &Path) -> Result<Option<Stored>, DirError> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(io_error(path)(e)),
    };
    let mut bytes = Vec::new();
    file.take(MAX_IDENTITY_BYTES).read_to_end(&mut bytes).map_err(io_error(path))?;
    let damaged = || DirError::Damaged { path: path.into() };
    let (content, sum) = bytes.split_last_chunk::<8>().ok_or_else(damaged)?;
    if xxh3_64(content).to_le_bytes() != *sum {
        return Err(damaged());
    }
    match content.split_first() {
        Some((&VERSION, body)) => {
            let (stored, rest) = postcard::take_from_bytes(body).map_err(|_| damaged())?;
            if rest.is_empty() { Ok(Some(stored)) } else { Err(damaged()) }
        }
        Some((&version, _)) if version < VERSION => Err(DirError::Older { path: path.into() }),
        Some((&version, _)) => Err(DirError::Newer { path: path.into(), version }),
        None => Err(damaged()),
    }
}

/// Without an identity, the owner of a log is unknown.
fn refuse_foreign(path: &Path) -> Result<(), DirError> {
    for entry in std::fs::read_dir(path).map_err(io_error(path))? {
        let name = entry.map_err(io_error(path))?.file_name();
        let name = name.to_string_lossy();
        if name == LOG || name == CHECKPOINTS || name.starts_with(LOST_PREFIX) {
            return Err(DirError::Foreign { path: path.into(), what: format!("`{name}`") });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::testing::scratch;
    use super::super::{Batch, LogOptions, LogWrite};
    use super::*;
    use crate::program::Fingerprint;

    #[test]
    fn a_start_of_an_incarnation_interrupted_by_a_crash_is_completed_at_the_next_opening() {
        let path = scratch();
        let (mut dir, _) = DataDir::open(path.path(), 1, "c", Mode::Durable).unwrap();
        let log = dir.log_dir().unwrap();
        let write = LogWrite { replica: 1, ..LogWrite::default() };
        let (mut engine, _) = LogEngine::open(&log, LogOptions::default()).unwrap();
        engine.write(&[Batch { number: 1, writes: vec![write] }]).unwrap();
        drop(engine);
        dir.stored.incarnation = 9;
        dir.stored.begun = false;
        dir.save().unwrap();
        drop(dir);
        let (dir, identity) = DataDir::open(path.path(), 1, "c", Mode::Durable).unwrap();
        assert_eq!((identity.incarnation, identity.boot), (9, 2));
        assert!(LogEngine::open(&log, LogOptions::default()).unwrap().1.replicas.is_empty());
        assert!(path.path().join("lost-1").join("log").join("synced").exists());
        drop(dir);
        let (dir, identity) = DataDir::open(path.path(), 1, "c", Mode::Durable).unwrap();
        assert_eq!(identity.incarnation, 9);
        assert_eq!(dir.lost().unwrap(), [1]);
    }

    #[test]
    fn a_log_of_another_development_state_is_refused_and_stays_unchanged() {
        let path = scratch();
        let (file, identity) = (path.path().join(fingerprint::NAME), path.path().join("identity"));
        let open = |mode| DataDir::open(path.path(), 1, "c", mode).map(drop);
        let Fingerprint { version, hash } = Fingerprint::OWN;
        open(Mode::Durable).unwrap();
        let own = std::fs::read_to_string(&file).unwrap();
        assert!(own.starts_with(&format!("{version} {hash:016x} {} (", crate::program::VERSION)), "{own}");

        let before = std::fs::read(&identity).unwrap();
        let other = format!("{version} {:016x} 0.2.0-dev (abc)\n", !hash);
        for (content, error) in [(&other[..], "Crema \"0.2.0-dev (abc)\" has used"), ("", "fingerprint is damaged")] {
            std::fs::write(&file, content).unwrap();
            let text = open(Mode::Durable).unwrap_err().to_string();
            assert!(text.contains(error), "{text}");
            assert_eq!(DataDir::rename_cluster(path.path(), "c", "copy").unwrap_err().to_string(), text);
            assert_eq!(std::fs::read_to_string(&file).unwrap(), content);
            assert_eq!(std::fs::read(&identity).unwrap(), before);
        }

        // An empty log has no entry to misread.
        open(Mode::IdentityOnly).unwrap();
        open(Mode::Durable).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), own);
    }

    #[test]
    fn a_directory_has_the_fingerprint_of_each_version_that_has_used_it() {
        let path = scratch();
        let (file, own) = (path.path().join(fingerprint::NAME), Fingerprint::OWN);
        let opened = || {
            DataDir::open(path.path(), 1, "c", Mode::Durable).unwrap();
            Vec::from_iter(fingerprint::read(path.path()).unwrap().unwrap().into_iter().map(|(stored, _)| stored))
        };
        assert_eq!([opened(), opened()], [[own], [own]]);
        std::fs::remove_file(&file).unwrap();
        assert_eq!(opened(), [own], "a directory of an earlier release");
        std::fs::write(&file, format!("{} 7 later\n", own.version + 1)).unwrap();
        assert_eq!(opened(), [Fingerprint { version: own.version + 1, hash: 7 }, own]);
    }
}
