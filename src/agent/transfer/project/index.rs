//! The index of a project: the hash of each file, with what `stat` said of it, so that an unchanged file is not read again.
//!
//! The caller has one as a cache. The worker's is also the list of what it was sent.
//!
//! Invariants
//! * A hash counts only while size, inode and both times are the same. `touch -r` can set the time of the last write, but nobody can
//!   set that of the last change of the inode.
//! * A file that changed just before it was read has no stamp: it may change again within the same tick of the file system's clock.
//!
//! Never here: which files a project has.

use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use remuda_daemon::atomic_file::{AtomicFile, Durability, folder_of};
use serde::{Deserialize, Serialize};

use super::files;

/// A file begins with this, then with the signature of the rest. An index of another format is none.
const FORMAT: u8 = 1;
/// A tick of the kernel's clock for files, at 100 Hz.
const TICK: Duration = Duration::from_millis(10);
/// The same of file systems that have no finer times, such as FAT.
const COARSE_TICK: Duration = Duration::from_secs(2);

/// The first half of a BLAKE3 hash.
pub(super) type Hash = [u8; 16];
/// What an index is signed with.
pub(super) type Key = [u8; 32];

pub(super) fn hash_of(hasher: &blake3::Hasher) -> Hash {
    let mut hash = Hash::default();
    hasher.finalize_xof().fill(&mut hash);
    hash
}

/// What changes when a file does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp {
    size: u64,
    inode: u64,
    written: (i64, i64),
    changed: (i64, i64),
}

impl Stamp {
    pub(super) fn of(found: &Metadata) -> Self {
        let (written, changed) = ((found.mtime(), found.mtime_nsec()), (found.ctime(), found.ctime_nsec()));
        Self { size: found.len(), inode: found.ino(), written, changed }
    }

    /// Whether each change from this time on gives the file another stamp.
    fn is_settled(&self, at: SystemTime) -> bool {
        let is_coarse = self.changed.1 % 10_000_000 == 0;
        time_of(self.changed) + if is_coarse { COARSE_TICK } else { TICK } < at
    }
}

/// When a file or its inode was changed last.
pub(super) fn changed_at(found: &Metadata) -> SystemTime {
    time_of((found.ctime(), found.ctime_nsec()))
}

fn time_of((seconds, nanos): (i64, i64)) -> SystemTime {
    UNIX_EPOCH + Duration::new(u32::try_from(seconds).unwrap_or(0).into(), nanos.try_into().unwrap_or(0))
}

/// What is known of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Known {
    pub(super) hash: Hash,
    pub(super) stamp: Option<Stamp>,
}

/// The index.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Index {
    /// Of the project.
    pub(super) id: Vec<u8>,
    /// On a worker, the epoch of the lease under which it was sent.
    pub(super) lease: u64,
    pub(super) files: HashMap<Vec<u8>, Known>,
}

impl Index {
    /// Reads an index; an empty one where there is none. Of one that was not signed with this key only the paths count.
    pub(super) fn load(path: &Path, key: &Key) -> Self {
        // A job may have put anything there, such as a pipe.
        let is_file = fs::symlink_metadata(path).is_ok_and(|found| found.is_file());
        let bytes = if is_file { fs::read(path).unwrap_or_default() } else { Vec::new() };
        let Some((signature, rest)) = bytes.strip_prefix(&[FORMAT]).and_then(<[u8]>::split_first_chunk::<32>) else {
            return Self::default();
        };
        let mut index: Self = postcard::from_bytes(rest).unwrap_or_default();
        if blake3::keyed_hash(key, rest) != *signature {
            index.files.retain(|path, known| {
                known.stamp = None;
                crate::transfer::is_below(path)
            });
        }
        index
    }

    /// Takes the stamp from files that may change from this time on and keep it.
    pub(super) fn settle(&mut self, at: SystemTime) {
        for known in self.files.values_mut() {
            known.stamp.take_if(|stamp| !stamp.is_settled(at));
        }
    }

    pub(super) fn save(&self, path: &Path, key: &Key) -> io::Result<()> {
        let rest = postcard::to_allocvec(self).map_err(io::Error::other)?;
        let bytes = [&[FORMAT][..], blake3::keyed_hash(key, &rest).as_bytes(), &rest].concat();
        fs::create_dir_all(folder_of(path))?;
        let temporary = path.with_extension(uuid::Uuid::new_v4().simple().to_string());
        AtomicFile { path, temporary: &temporary, mode: 0o600, synced: Durability::Nothing }.write(&bytes)
    }
}

impl Known {
    /// A file that was found so at this time, and read afterwards.
    pub(super) fn new(hash: Hash, found: &Metadata, at: SystemTime) -> Self {
        Self { hash, stamp: Some(Stamp::of(found)).filter(|stamp| stamp.is_settled(at)) }
    }

    /// What was known of a file, where that still holds. Else the file is read. It was found so after the time `at`.
    pub(super) fn or_read(known: Option<&Self>, path: &Path, found: &Metadata, at: SystemTime) -> io::Result<Self> {
        match known {
            Some(known) if known.stamp == Some(Stamp::of(found)) => Ok(*known),
            _ => Ok(Self::new(files::hash(path, found)?, found, at)),
        }
    }
}
