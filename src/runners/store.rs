//! The state directory of `remuda runners`, which holds one file per runner so that the runners can be taken over after
//! a restart.
//!
//! ```text
//!   lock            held by the engine that is using the directory
//!   EPOCH.json      a runner's lease, name and job; never a credential of the CI server
//!   NAME.note       a value that a source wants to keep across restarts
//! ```

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_client::LeaseKey;
use remuda_daemon::atomic_file::{self, Durability};
use remuda_daemon::files;
use remuda_daemon::locked_file::LockedFile;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::frontend::Frontend;
use crate::source::RunnerRegistration;

/// How long to wait for a locked directory, which another engine may only be inspecting as it starts.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) struct StateStore {
    directory: PathBuf,
    _lock: LockedFile,
}

#[derive(Serialize, Deserialize)]
struct RunnerFile<L> {
    lease: L,
    runner: RunnerRegistration,
}

impl StateStore {
    /// Opens and locks the given state directory, or else the default one for `identity`, which identifies the CI
    /// system's configuration.
    pub(crate) fn open<F: Frontend>(given_directory: Option<&Path>, identity: &str) -> Result<Self, Error> {
        let directory = match given_directory {
            Some(given_directory) => given_directory.to_owned(),
            None => F::default_state_directory()?.join(&blake3::hash(identity.as_bytes()).to_hex()[..16]),
        };
        let unusable =
            |error: &dyn std::fmt::Display| Error::other(format!("cannot use {}: {error}", directory.display()));
        let lock = files::make_private_folder(&directory).and_then(|()| File::create(directory.join("lock")));
        let lock = lock.map_err(|error| unusable(&error))?;
        let locked = lock.try_lock().or_else(|_| {
            std::thread::sleep(LOCK_RETRY_DELAY);
            lock.try_lock()
        });

        match locked {
            Ok(()) => Ok(Self { directory, _lock: LockedFile(lock) }),
            Err(fs::TryLockError::WouldBlock) => Err(Error::other(format!(
                "another `remuda runners` is using {}: stop it, or give this one its own --state-dir",
                directory.display()
            ))),
            Err(error) => Err(unusable(&error)),
        }
    }

    /// Lists the runners in the default state directories that no engine is using, with their directories. A restart
    /// with other settings can leave runners there.
    pub(crate) fn find_orphans<F: Frontend>() -> Vec<(PathBuf, LeaseKey)> {
        let entries = F::default_state_directory().ok().and_then(|parent| fs::read_dir(parent).ok());
        let stores = entries.into_iter().flatten().flatten().filter_map(|entry| Self::open_unused(entry.path()));
        stores.flat_map(|it| it.load::<F>().into_iter().map(move |(key, _)| (it.directory.clone(), key))).collect()
    }

    /// Opens and locks an existing state directory. Returns `None` if an engine is using it.
    pub(crate) fn open_unused(directory: PathBuf) -> Option<Self> {
        let lock = File::options().write(true).open(directory.join("lock")).ok()?;
        lock.try_lock().is_ok().then(|| Self { directory, _lock: LockedFile(lock) })
    }

    /// Loads the runners of the previous run, oldest first.
    pub(crate) fn load<F: Frontend>(&self) -> Vec<(LeaseKey, RunnerRegistration)> {
        let read = |path: &Path| {
            let kept: RunnerFile<F::StoredLease> = serde_json::from_str(&files::read(path).ok()?).ok()?;
            Some((F::decode_lease(kept.lease, path)?, kept.runner))
        };
        let paths = fs::read_dir(&self.directory).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut found = Vec::new();
        for path in paths.filter(|path| path.extension().is_some_and(|end| end == "json")) {
            match read(&path) {
                Some(runner) => found.push(runner),
                None => tracing::warn!("{} is not a runner state file and is ignored", path.display()),
            }
        }
        found.sort_by_key(|(key, _)| key.epoch);
        found
    }

    pub(crate) fn save<F: Frontend>(&self, key: &LeaseKey, runner: &RunnerRegistration) -> Result<(), Error> {
        let text = serde_json::to_string_pretty(&RunnerFile { lease: F::encode_lease(key), runner: runner.clone() });
        let path = self.runner_path(key);
        atomic_file::replace(&path, text.unwrap_or_default().as_bytes(), 0o600, Durability::Content)
            .map_err(|error| Error::other(format!("cannot write {}: {error}", path.display())))
    }

    /// Deletes a runner's file. If that fails, the next start loads it and finds that its lease has ended.
    pub(crate) fn remove(&self, key: &LeaseKey) {
        let _ = fs::remove_file(self.runner_path(key));
    }

    pub(crate) fn runner_path(&self, key: &LeaseKey) -> PathBuf {
        self.directory.join(format!("{}.json", key.epoch))
    }

    /// Returns the text that a CI integration saved under `name` with [`Self::write_note`], or an empty string if there
    /// is none.
    pub(crate) fn read_note(&self, name: &str) -> String {
        fs::read_to_string(self.directory.join(name).with_extension("note")).unwrap_or_default()
    }

    /// Saves a short text under `name` for a CI integration to read after a restart. Write errors are ignored, because
    /// the engine works without these notes.
    pub(crate) fn write_note(&self, name: &str, text: &str) {
        let path = self.directory.join(name).with_extension("note");
        let _ = atomic_file::replace(&path, text.as_bytes(), 0o600, Durability::Nothing);
    }
}
