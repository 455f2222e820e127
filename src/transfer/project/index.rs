//! A project's index, which stores each file's hash with its `stat` data so that unchanged files need not be read
//! again.
//!
//! The client uses its index as a cache. The worker's is also the list of the files that it was sent.
//!
//! # Invariants
//!
//! * A hash is only valid while the file's size, inode, mtime and ctime are unchanged. `touch -r` can set the mtime,
//!   but nobody can set the ctime.
//! * A file that changed just before it was read gets no stamp, because it could change again within the same tick of
//!   the file system's clock.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::files::{self, ProjectTree};
use crate::dates::TIMESTAMP_RESOLUTION;

/// The format version of the file that caches a project's hashes. It is the file's first byte, and is followed by a
/// signature of the rest. A file in another format is ignored.
const INDEX_FORMAT_VERSION: u8 = 1;
/// The timestamp resolution of coarse file systems such as FAT.
const COARSE_TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(2);

/// The hash of a file's contents: the first 16 bytes of its BLAKE3 hash.
pub(super) type ContentHash = [u8; 16];
/// The secret key that signs the cache of file hashes, so that a job cannot forge its entries.
pub(super) type SigningKey = [u8; 32];

pub(super) fn finalize_content_hash(hasher: &blake3::Hasher) -> ContentHash {
    let mut hash = ContentHash::default();
    hasher.finalize_xof().fill(&mut hash);
    hash
}

/// A file's size, inode number, mtime and ctime, which together change whenever the file does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileStatSnapshot {
    size: u64,
    inode: u64,
    written: (i64, i64),
    changed: (i64, i64),
}

impl FileStatSnapshot {
    pub(super) fn of(metadata: &Metadata) -> Self {
        let written = (metadata.mtime(), metadata.mtime_nsec());
        let changed = (metadata.ctime(), metadata.ctime_nsec());
        Self { size: metadata.len(), inode: metadata.ino(), written, changed }
    }

    fn changed(&self) -> SystemTime {
        to_system_time(self.changed)
    }

    /// Returns `true` if any change to the file after the time `at` is certain to alter this metadata. That is not so
    /// if the file last changed within one timestamp tick of `at`.
    fn detects_changes_after(&self, at: SystemTime) -> bool {
        let is_coarse = self.changed.1 % 10_000_000 == 0;
        self.changed() + if is_coarse { COARSE_TIMESTAMP_RESOLUTION } else { TIMESTAMP_RESOLUTION } < at
    }
}

/// Returns the time at which a file's contents or inode last changed (its ctime).
pub(super) fn changed_at(metadata: &Metadata) -> SystemTime {
    FileStatSnapshot::of(metadata).changed()
}

fn to_system_time((seconds, nanos): (i64, i64)) -> SystemTime {
    UNIX_EPOCH + Duration::new(u32::try_from(seconds).unwrap_or(0).into(), nanos.try_into().unwrap_or(0))
}

/// A file's cached hash, and the `stat` data that the file must still have for that hash to be valid.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileHashEntry {
    pub(super) hash: ContentHash,
    pub(super) stamp: Option<FileStatSnapshot>,
    /// On the worker, the modification time that the file had on the client when it was last received.
    #[serde(skip)]
    pub(super) sender_time: Option<i64>,
    /// On the worker, the type and permissions with which the file was sent, or 0 if they are unknown.
    #[serde(skip)]
    pub(super) mode: u32,
}

/// Files by their paths.
pub(super) type HashedFiles = BTreeMap<Vec<u8>, FileHashEntry>;

/// The known hashes of a project's files.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileHashIndex {
    /// The identifier that the client chose to distinguish this project from others.
    pub(super) id: Vec<u8>,
    /// The epoch (fencing token) of the lease under which the project was sent to the worker. Unused on the client.
    pub(super) lease: u64,
    pub(super) files: HashedFiles,
    /// The time on the worker at which the lease's first sync ended.
    #[serde(skip)]
    pub(super) first_sync: Option<SystemTime>,
}

/// The part of an index that follows the fields of release 0.6.0.
#[derive(Default, Serialize, Deserialize)]
struct IndexExtension {
    /// Unused, but part of the stored format.
    _syncs: Vec<(u64, SystemTime)>,
    first_sync: Option<SystemTime>,
    /// The sender's time and the mode of each file.
    details: Vec<(Option<i64>, u32)>,
}

impl FileHashIndex {
    /// Reads the cache of file hashes at `path`, or returns an empty one if there is none. If there is a `key` and the
    /// file was not signed with it, its file paths are kept but its hashes are not trusted.
    pub(super) fn load(path: &Path, key: Option<&SigningKey>) -> Self {
        let bytes = files::read_if_regular(path, u64::MAX);
        let Some((signature, rest)) =
            bytes.strip_prefix(&[INDEX_FORMAT_VERSION]).and_then(<[u8]>::split_first_chunk::<32>)
        else {
            return Self::default();
        };
        let (mut index, extension): (Self, _) = postcard::take_from_bytes(rest).unwrap_or_default();
        if key.is_none_or(|key| blake3::keyed_hash(key, rest) == *signature) {
            let IndexExtension { first_sync, details, .. } = postcard::from_bytes(extension).unwrap_or_default();
            index
                .files
                .values_mut()
                .zip(details)
                .for_each(|(known, details)| (known.sender_time, known.mode) = details);
            index.first_sync = first_sync;
        } else {
            index.files.values_mut().for_each(|known| known.stamp = None);
        }
        index.files.retain(|path, _| crate::is_below(path));
        index
    }

    /// Invalidates the cached hashes of files that changed so shortly before the time `at` that another change might
    /// not alter their timestamps.
    pub(super) fn invalidate_recently_changed(&mut self, at: SystemTime) {
        for known in self.files.values_mut() {
            known.stamp.take_if(|stamp| !stamp.detects_changes_after(at));
        }
    }

    pub(super) fn save(&self, path: &Path, key: &SigningKey) -> io::Result<()> {
        let details = self.files.values().map(|known| (known.sender_time, known.mode)).collect();
        let extension = IndexExtension { first_sync: self.first_sync, details, ..IndexExtension::default() };
        let rest = postcard::to_vec(&(self, extension)).map_err(io::Error::other)?;
        files::replace(path, &[&[INDEX_FORMAT_VERSION][..], blake3::keyed_hash(key, &rest).as_bytes(), &rest].concat())
    }
}

impl FileHashEntry {
    /// Creates a cache entry for a file's hash. `at` is a time just before `metadata` was read, and the file must have
    /// been hashed after that. The entry will not be reused if the file changed so close to `at` that its timestamps
    /// could hide another change.
    pub(super) fn new(hash: ContentHash, metadata: &Metadata, at: SystemTime) -> Self {
        let stamp = Some(FileStatSnapshot::of(metadata)).filter(|stamp| stamp.detects_changes_after(at));
        Self { hash, stamp, ..Self::default() }
    }

    /// Returns the present metadata and entry of the file that this entry was made for, or `None` if it cannot be read.
    /// The file is hashed only if it may have changed. `at` is a time before this call.
    pub(super) fn refresh(&self, tree: &mut ProjectTree, path: &[u8], at: SystemTime) -> Option<(Metadata, Self)> {
        let found = tree.metadata(path).ok()??;
        if self.matches(&found) {
            return Some((found, *self));
        }
        let current = Self::new(files::hash_file(&tree.path(path), &found).ok()?, &found, at);
        Some((found, Self { hash: current.hash, stamp: current.stamp, ..*self }))
    }

    /// Returns `true` if nothing has changed the file since this entry was made.
    pub(super) fn matches(&self, metadata: &Metadata) -> bool {
        self.stamp == Some(FileStatSnapshot::of(metadata))
    }
}
