//! The local directory that holds the files of a job's repository between runs.
//!
//! Each file is named after its content or its inputs and is never modified, so several commands can upload from a
//! store at once. One command at a time may add files, and unused ones are only deleted while nobody else is uploading.

use std::collections::HashSet;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use remuda_transfer::shown;

use crate::error::Failure;
use crate::state::scratch::ScratchDir;

/// The time after which a project's unused cache of git files is deleted, since the project may be gone. It is long
/// enough for the cache to survive a vacation.
const MAX_UNUSED_TIME: Duration = Duration::from_secs(14 * 24 * 60 * 60);
/// The file that a command locks exclusively while it adds files. Its modification time is that of the last use.
const WRITE_LOCK: &str = "write.lock";
/// The file on which each command holds a shared lock until its upload has ended, so that no other command deletes the
/// cached files meanwhile.
const READ_LOCK: &str = "read.lock";
/// The subdirectory for cached files that are complete and are never modified again.
const FILES_DIRECTORY: &str = "files";
/// The subdirectory for files that are being built.
const WORK_DIRECTORY: &str = "work";
/// An empty subdirectory, which is uploaded wherever the job's repository needs an empty directory.
const EMPTY_DIRECTORY: &str = "empty";

/// A local cache directory that holds the `.git` files generated for a project's jobs. Locking is best effort, because
/// some file systems do not support it.
pub(in crate::project) struct Store {
    directory: PathBuf,
    write_lock: File,
    read_lock: File,
    /// The files of the job's repository, each with its path in `.git` and its location.
    files: Vec<(String, PathBuf)>,
    /// The temporary directory that is used if the user has no cache directory.
    _scratch: Option<ScratchDir>,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("directory", &self.directory).finish_non_exhaustive()
    }
}

impl Store {
    /// Opens the cache directory `name` under `cache` for adding git files, and waits for any other command that is
    /// adding some. Uses a temporary directory if `cache` is `None` or cannot be written.
    pub(super) fn open(cache: Option<&Path>, name: &str) -> Result<Self, Failure> {
        if let Some(stores) = cache.map(|cache| cache.join("git")) {
            if !stores.join(name).exists() {
                remove_unused_stores(&stores);
            }
            if let Ok(store) = Self::open_directory(stores.join(name), None) {
                return Ok(store);
            }
        }
        let parent = std::env::temp_dir();
        ScratchDir::create(&parent, "remuda-git-")
            .and_then(|scratch| Self::open_directory(scratch.path().to_owned(), Some(scratch)))
            .map_err(|error| failure(&parent, &error))
    }

    fn open_directory(directory: PathBuf, scratch: Option<ScratchDir>) -> io::Result<Self> {
        let directory = std::path::absolute(directory)?;
        for name in [FILES_DIRECTORY, EMPTY_DIRECTORY] {
            DirBuilder::new().recursive(true).mode(0o700).create(directory.join(name))?;
        }
        let write_lock = open_lock(&directory.join(WRITE_LOCK))?;
        let _ = write_lock.lock();
        write_lock.set_modified(SystemTime::now())?;
        let _ = fs::remove_dir_all(directory.join(WORK_DIRECTORY));
        fs::create_dir(directory.join(WORK_DIRECTORY))?;
        let read_lock = open_lock(&directory.join(READ_LOCK))?;
        Ok(Self { directory, write_lock, read_lock, files: Vec::new(), _scratch: scratch })
    }

    /// Returns the path of the metadata file `name`, which describes the cached files and is not uploaded.
    pub(super) fn record_path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Returns the path of the cached file `name`.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.join(FILES_DIRECTORY).join(name)
    }

    /// Returns a temporary path at which a file can be built before [`Self::keep`] moves it into the cache.
    pub(super) fn work_path(&self, name: &str) -> PathBuf {
        self.directory.join(WORK_DIRECTORY).join(name)
    }

    /// Writes a temporary file in the store's work directory, and returns its path.
    pub(super) fn write_work_file(&self, name: &str, content: &[u8]) -> Result<PathBuf, Failure> {
        let path = self.work_path(name);
        let written = fs::create_dir_all(path.parent().unwrap_or(&path)).and_then(|()| fs::write(&path, content));
        written.map_err(|error| failure(&path, &error)).map(|()| path)
    }

    /// Moves the file `built` into the cache as `name`, unless that exists. The content is synced to disk first,
    /// because later runs would reuse a file that a power cut had left empty.
    pub(super) fn keep(&self, built: &Path, name: &str) -> Result<(), Failure> {
        let path = self.path(name);
        if path.exists() {
            return Ok(());
        }
        let kept = File::open(built).and_then(|file| file.sync_data()).and_then(|()| fs::rename(built, &path));
        kept.map_err(|error| failure(&path, &error))
    }

    /// Adds the cached file `name` to the job's repository at `path`.
    pub(super) fn add(&mut self, path: &str, name: &str) {
        self.files.push((path.to_owned(), self.path(name)));
    }

    /// Adds a file with the given content to the job's repository.
    pub(super) fn add_text(&mut self, path: &str, content: &[u8]) -> Result<(), Failure> {
        let name = name_for("text", content);
        if !self.path(&name).exists() {
            self.keep(&self.write_work_file(&name, content)?, &name)?;
        }
        self.add(path, &name);
        Ok(())
    }

    /// Adds an empty directory to the job's repository.
    pub(super) fn add_directory(&mut self, path: &str) {
        self.files.push((path.to_owned(), self.directory.join(EMPTY_DIRECTORY)));
    }

    /// Releases the cache directory's write lock, and returns the files to upload, each as its path in `.git` and its
    /// local path. The files are not deleted until `self` is dropped.
    pub(super) fn finish(&mut self) -> Vec<(String, PathBuf)> {
        if self.read_lock.try_lock().is_ok() {
            let used: HashSet<_> = self.files.iter().map(|(_, location)| location).collect();
            for entry in fs::read_dir(self.directory.join(FILES_DIRECTORY)).into_iter().flatten().flatten() {
                if !used.contains(&entry.path()) {
                    let _ = fs::remove_file(entry.path());
                }
            }
            let _ = self.read_lock.unlock();
        }
        let _ = self.read_lock.lock_shared();
        let _ = self.write_lock.unlock();
        std::mem::take(&mut self.files)
    }
}

/// Returns the name under which to cache a file that is built from `input`: `kind`, followed by a hash of `input`.
pub(super) fn name_for(kind: &str, input: &[u8]) -> String {
    format!("{kind}-{}", &blake3::hash(input).to_hex()[..32])
}

/// Builds the error for a store file that cannot be read or written.
pub(super) fn failure(path: &Path, error: &io::Error) -> Failure {
    Failure::other(format!("cannot prepare the job's git repository in {}: {error}", shown(path)))
}

fn open_lock(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path)
}

fn remove_unused_stores(stores: &Path) {
    for entry in fs::read_dir(stores).into_iter().flatten().flatten() {
        let used = fs::metadata(entry.path().join(WRITE_LOCK)).and_then(|lock| lock.modified());
        if used.is_ok_and(|used| used.elapsed().is_ok_and(|unused| unused > MAX_UNUSED_TIME)) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}
