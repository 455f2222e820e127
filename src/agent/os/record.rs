//! Reads and atomically writes small JSON records on disk.
//!
//! A record that must be writable on a full disk gets a *slot*: a preallocated file that is filled in place and then
//! renamed. Neither step needs a new block or inode. A power cut may undo the rename, but not the contents. On
//! filesystems that copy on write regardless, the slot frees its space first.
//!
//! Few of a lease's records are synced, since every job would have to wait for the disk. The fact that a job started
//! must survive, so it is stored in the worker's state (`worker::state_folder`), which is synced before the job starts.
//! `spec.json` and `lease.json` are meaningless after a reboot, and a record that a power cut left empty counts as
//! missing.
//!
//! # Invariants
//!
//! * A record is replaced by a rename, and is synced if it must survive a power cut.
//! * Only the agent's user can read records.

use std::fs::{File, OpenOptions};
use std::io::{Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use remuda_daemon::atomic_file::{AtomicFile, Durability};
use remuda_daemon::{atomic_file, in_place};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Reads a record. Returns `None` if the file is missing or blank, as an unsynced record may be after a power cut.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path) {
        Ok(bytes) if bytes.trim_ascii().is_empty() => Ok(None),
        Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|error| corrupt_record_error(path, &error)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Replaces a record and syncs it, so that it survives a power cut.
pub(crate) fn write<T: Serialize>(path: &Path, record: &T) -> io::Result<()> {
    replace_atomically(path, record, Durability::ContentAndName)
}

/// Replaces a record without syncing it. Use this for records that are meaningless after a reboot.
pub(crate) fn write_unsynced<T: Serialize>(path: &Path, record: &T) -> io::Result<()> {
    replace_atomically(path, record, Durability::Nothing)
}

fn replace_atomically<T: Serialize>(path: &Path, record: &T, synced: Durability) -> io::Result<()> {
    let bytes = serde_json::to_vec(record).map_err(io::Error::other)?;
    let temporary = path.with_extension(format!("fresh-{}", std::process::id()));
    AtomicFile { path, temporary: &temporary, mode: 0o600, synced }.write(&bytes)
}

/// Creates or truncates a file that only the agent's user can access, and asks the filesystem to overwrite it in place.
pub(crate) fn create_private_file(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    // If this fails, the file is still writable except on a full disk.
    let _ = in_place::write_in_place(&file);
    Ok(file)
}

/// Preallocated space for a record, so that it can be written later even if the disk is full.
#[derive(Debug)]
pub(crate) struct ReservedRecord {
    file: File,
    slot: PathBuf,
    path: PathBuf,
}

impl ReservedRecord {
    /// The size of the file that is preallocated for a record. It is one block on common filesystems, and larger than
    /// any such record.
    const PREALLOCATED_FILE_BYTES: usize = 4096;

    /// Allocates space for the record at `path`. The record does not exist until it is written with [`Self::fill`].
    pub(crate) fn prepare(path: &Path) -> io::Result<Self> {
        let slot = preallocated_file_path(path);
        let mut file = create_private_file(&slot)?;
        let allocated = rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, Self::PREALLOCATED_FILE_BYTES as u64);
        file.write_all(&[b' '; Self::PREALLOCATED_FILE_BYTES])?;
        match allocated {
            Ok(()) => {}
            // Without fallocate, the blocks may not be allocated until the data is synced.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => file.sync_data()?,
            Err(error) => return Err(error.into()),
        }
        Ok(Self { file, slot, path: path.to_path_buf() })
    }

    /// Writes the record into its preallocated file, and renames that file to the record's path. Can be retried if it
    /// fails. If `synced` is set, the contents survive a power cut, although the rename may not.
    pub(crate) fn fill<T: Serialize>(&mut self, record: &T, synced: bool) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(record).map_err(io::Error::other)?;
        if bytes.len() < Self::PREALLOCATED_FILE_BYTES {
            // JSON parsers ignore the trailing spaces.
            bytes.resize(Self::PREALLOCATED_FILE_BYTES, b' ');
        }
        match self.write(&bytes, synced) {
            Err(error) if atomic_file::is_full(&error) => {
                self.file.set_len(0)?;
                self.write(&bytes, synced)?;
            }
            written => written?,
        }
        if self.slot.try_exists()? {
            fs::rename(&self.slot, &self.path)?;
        }
        Ok(())
    }

    fn write(&mut self, bytes: &[u8], synced: bool) -> io::Result<()> {
        self.file.seek(SeekFrom::Start(0))?;
        self.file.write_all(bytes)?;
        if synced { self.file.sync_data() } else { Ok(()) }
    }
}

/// Reads a record from the file that was preallocated for it, where a power cut may have left it. Call this only once
/// the writer has exited.
pub(crate) fn read_preallocated_record<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    read(&preallocated_file_path(path))
}

fn preallocated_file_path(path: &Path) -> PathBuf {
    path.with_extension("slot")
}

fn corrupt_record_error(path: &Path, error: &serde_json::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {error}", path.display()))
}
