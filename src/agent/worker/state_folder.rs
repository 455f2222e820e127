//! The state folder: what an agent remembers from one process to the next.
//!
//! ```text
//!   lock              held by the one agent process that uses the folder, for its whole life
//!   agent.json        the agent's lasting id and key, made once
//!   place.json        where the folder was when the registry last took the agent on (see `place`)
//!   incarnation.json  counted up before each OpenSession
//!   execution.json    the certificate that is shown to lease holders, and its key
//!   facts/W.json      the pool of local worker W and its facts (see `state::Facts`)
//! ```
//! The folders of leases lie beside these, in `workers/`, and belong to `host`.
//!
//! Files are exchanged, never changed (see [`AtomicFile::exchange`]), so that most are written again on a full disk. Where that
//! fails all the same, as file systems that copy on write may have it, an agent still starts and its workers are cleaned, since
//! that makes room: the lock needs no content, and an incarnation no file. A file that cannot be read is an error and not a fresh
//! start: forgetting a token could let an old assignment clean a worker that is Busy again.
//!
//! Invariants
//! * At most one process holds an open [`StateFolder`] of a path.
//! * When a write has returned, a power cut does not undo it.
//!
//! Never here: decisions about workers, the network.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use remuda_daemon::atomic_file::{self, AtomicFile, Durability};
use remuda_daemon::files;
use remuda_transport::make;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::os::file_lock;
use crate::os::file_lock::Lock;
use crate::worker::state::Facts;

mod place;
#[cfg(test)]
mod tests;

mod limits {
    use std::time::Duration;

    /// For an agent that is ending, and for a child of its that is on its way to its own program and still has the lock.
    pub(super) const LETTING_GO: Duration = Duration::from_secs(1);
    /// Bytes of a file at least: one block of any usual filesystem, and more than any content of ours.
    pub(super) const SPACE: usize = 4096;
}

/// Version of the files' format.
const FORMAT: u32 = 1;

/// Why the state folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    /// Another agent process holds the folder.
    #[error("state folder {} is in use by another agent process{}", path.display(), holder(*pid))]
    InUse {
        /// The folder.
        path: PathBuf,
        /// Who holds it, when the lock file says so.
        pid: Option<u32>,
    },
    /// A file holds something that this version did not write.
    #[error("{} is damaged or of another version: {reason}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The system refused.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
}

impl FolderError {
    /// Whether the disk had no room for something.
    pub(super) fn is_full(&self) -> bool {
        matches!(self, FolderError::Io { source, .. } if atomic_file::is_full(source))
    }

    /// Whether the disk takes nothing at all, as one that fails.
    pub(super) fn is_read_only(&self) -> bool {
        matches!(self, FolderError::Io { source, .. } if source.kind() == io::ErrorKind::ReadOnlyFilesystem)
    }
}

fn holder(pid: Option<u32>) -> String {
    pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default()
}

/// Who the agent is, for ever.
#[derive(Clone, Serialize, Deserialize)]
pub struct Identity {
    format: u32,
    /// The agent's id, `agent-` and 32 hexadecimal digits.
    pub id: String,
    /// The agent's key; the registry keeps its SHA-256.
    pub key: [u8; 32],
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").field("id", &self.id).finish_non_exhaustive()
    }
}

/// What is remembered of one local worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerRecord {
    format: u32,
    /// The pool it was registered in; it stays there until its row is retired, whatever the configuration says.
    pub pool: String,
    /// Its facts.
    pub facts: Facts,
}

impl WorkerRecord {
    /// A record of a worker that is to be registered in `pool`.
    pub fn new(pool: &str, facts: Facts) -> WorkerRecord {
        WorkerRecord { format: FORMAT, pool: pool.to_owned(), facts }
    }
}

#[derive(Serialize, Deserialize)]
struct Incarnation {
    format: u32,
    incarnation: u64,
}

#[derive(Serialize, Deserialize)]
struct Certificate {
    format: u32,
    pem: String,
}

/// An open state folder; the lock is held until it is dropped.
#[derive(Debug)]
pub struct StateFolder {
    path: PathBuf,
    /// Closed on exec, so that no job or supervisor keeps the lock when the agent is gone.
    _lock: File,
}

impl StateFolder {
    /// Opens the folder, making it if need be, and takes its lock.
    pub fn open(path: &Path) -> Result<StateFolder, FolderError> {
        make_folder(path)?;
        make_folder(&path.join("facts"))?;
        let lock_path = path.join("lock");
        let mut lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&lock_path)
            .map_err(|source| FolderError::Io { path: lock_path.clone(), source })?;
        match file_lock::lock(&lock, Lock::Exclusive, limits::LETTING_GO) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let mut text = String::new();
                let pid = lock.read_to_string(&mut text).ok().and_then(|_| text.trim().parse().ok());
                return Err(FolderError::InUse { path: path.to_owned(), pid });
            }
            Err(source) => return Err(FolderError::Io { path: lock_path, source }),
        }
        // For people, so it may fail: the lock is the flock, not the text.
        let _ = lock.set_len(0).and_then(|()| lock.write_all(format!("{}\n", std::process::id()).as_bytes()));
        Ok(StateFolder { path: path.to_owned(), _lock: lock })
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The agent's identity, made at the first call.
    pub fn identity(&self) -> Result<Identity, FolderError> {
        let path = self.path.join("agent.json");
        if let Some(identity) = read::<Identity>(&path)? {
            return checked(identity.format, identity, &path);
        }
        let id = format!("agent-{}", uuid::Uuid::new_v4().simple());
        let identity = Identity { format: FORMAT, id, key: rand::random() };
        replace(&path, &identity)?;
        Ok(identity)
    }

    /// The certificate that lease holders know this agent by, with its key as PEM; made at the first call.
    pub fn certificate(&self) -> Result<String, FolderError> {
        let path = self.path.join("execution.json");
        if let Some(found) = read::<Certificate>(&path)? {
            return checked(found.format, found.pem, &path);
        }
        let made = make::agent().map_err(|error| io_error(&path, io::Error::other(error)))?;
        let certificate = Certificate { format: FORMAT, pem: made.cert + &made.key };
        replace(&path, &certificate)?;
        Ok(certificate.pem)
    }

    /// Counts the incarnation up and syncs it; the answer has never been returned before. It is above `floor`, for a
    /// registry that has seen higher ones than a folder put back from a backup.
    ///
    /// What cannot be written on a full disk begins far above the last by chance. The registry refuses a lower one after it, and
    /// says where it stands.
    pub fn next_incarnation(&self, floor: u64) -> Result<u64, FolderError> {
        let path = self.path.join("incarnation.json");
        let last = match read::<Incarnation>(&path)? {
            Some(found) => checked(found.format, found.incarnation, &path)?,
            None => 0,
        };
        let incarnation = last.max(floor) + 1;
        match replace(&path, &Incarnation { format: FORMAT, incarnation }) {
            Err(error) if error.is_full() => Ok(incarnation + u64::from(rand::random::<u32>())),
            written => written.map(|()| incarnation),
        }
    }

    /// What is remembered of a local worker, if it was ever served here.
    pub fn worker(&self, name: &str) -> Result<Option<WorkerRecord>, FolderError> {
        let path = self.worker_path(name);
        match read::<WorkerRecord>(&path)? {
            Some(record) => checked(record.format, record, &path).map(Some),
            None => Ok(None),
        }
    }

    /// Writes and syncs what is to be remembered of a local worker.
    pub fn save_worker(&self, name: &str, record: &WorkerRecord) -> Result<(), FolderError> {
        replace(&self.worker_path(name), record)
    }

    fn worker_path(&self, name: &str) -> PathBuf {
        assert!(!name.contains('/') && !name.is_empty(), "a worker's name is one path component: {name:?}");
        self.path.join("facts").join(format!("{name}.json"))
    }
}

fn checked<T>(format: u32, value: T, path: &Path) -> Result<T, FolderError> {
    if format == FORMAT {
        return Ok(value);
    }
    Err(FolderError::Damaged { path: path.to_owned(), reason: format!("format {format}, this version reads {FORMAT}") })
}

fn make_folder(path: &Path) -> Result<(), FolderError> {
    files::make_private_folder(path).map_err(|source| io_error(path, source))
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, FolderError> {
    let text = match fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(FolderError::Io { path: path.to_owned(), source }),
    };
    serde_json::from_slice(&text)
        .map(Some)
        .map_err(|error| FolderError::Damaged { path: path.to_owned(), reason: error.to_string() })
}

/// Replaces a file by `value`, so that a crash at any point leaves the old content or the new.
fn replace<T: Serialize>(path: &Path, value: &T) -> Result<(), FolderError> {
    let mut bytes = serde_json::to_vec(value).map_err(|error| io_error(path, error.into()))?;
    // Blanks after the content mean nothing; with them a file has its space from the first write on.
    bytes.resize(bytes.len().max(limits::SPACE), b' ');
    let temporary = path.with_extension("json.new");
    let file = AtomicFile { path, temporary: &temporary, mode: 0o600, synced: Durability::ContentAndName };
    file.exchange(&bytes).map_err(|source| io_error(path, source))
}

fn io_error(path: &Path, source: io::Error) -> FolderError {
    FolderError::Io { path: path.to_owned(), source }
}
