//! The engine's state directory, which holds one file per runner so that a restarted engine can take it over.
//!
//! ```text
//!   lock            held by the engine that is using the directory
//!   EPOCH.json      a runner's lease, name and job; never a credential of the CI server
//!   NAME.note       a value that a source wants to keep across restarts
//! ```

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use remuda_client::LeaseKey;
use remuda_daemon::atomic_file::Durability;
use remuda_daemon::files;
use remuda_daemon::locked_file::LockedFile;
use serde::{Deserialize, Serialize};

use super::source::RunnerRegistration;
use crate::error::Failure;
use crate::state::atomic_file;
use crate::state::lease_file::{self, LeaseFileContent};

#[derive(Debug)]
pub(super) struct StateStore {
    directory: PathBuf,
    _lock: LockedFile,
}

#[derive(Serialize, Deserialize)]
struct RunnerFile {
    lease: LeaseFileContent,
    runner: RunnerRegistration,
}

impl StateStore {
    /// Opens and locks the given state directory, or the default one for engines with this identity.
    pub(super) fn open(named: Option<&Path>, identity: &str) -> Result<Self, Failure> {
        let directory = match named {
            Some(named) => named.to_owned(),
            None => lease_file::default_directory()?
                .with_file_name("runners")
                .join(&blake3::hash(identity.as_bytes()).to_hex()[..16]),
        };
        let unusable =
            |error: &dyn std::fmt::Display| Failure::other(format!("cannot use {}: {error}", directory.display()));
        let lock = files::make_private_folder(&directory).and_then(|()| File::create(directory.join("lock")));
        let lock = lock.map_err(|error| unusable(&error))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { directory, _lock: LockedFile(lock) }),
            Err(fs::TryLockError::WouldBlock) => Err(Failure::other(format!(
                "another `remuda runners` is using {}: stop it, or give this one its own --state-dir",
                directory.display()
            ))),
            Err(error) => Err(unusable(&error)),
        }
    }

    /// Loads the runners of the previous run, oldest first, so that a worker's newer lease replaces its older one.
    pub(super) fn load(&self) -> Vec<(LeaseKey, RunnerRegistration)> {
        let read = |path: &Path| {
            let kept: RunnerFile = serde_json::from_str(&files::read(path).ok()?).ok()?;
            Some((kept.lease.key(path).ok()?, kept.runner))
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

    pub(super) fn save(&self, key: &LeaseKey, runner: &RunnerRegistration) -> Result<(), Failure> {
        let text = serde_json::to_string_pretty(&RunnerFile {
            lease: LeaseFileContent::from_key(key),
            runner: runner.clone(),
        });
        atomic_file::write(&self.runner_path(key), &text.unwrap_or_default(), 0o600, Durability::Content)
    }

    /// Deletes a runner's file. If that fails, the next start loads it and finds that its lease has ended.
    pub(super) fn remove(&self, key: &LeaseKey) {
        let _ = fs::remove_file(self.runner_path(key));
    }

    fn runner_path(&self, key: &LeaseKey) -> PathBuf {
        self.directory.join(format!("{}.json", key.epoch))
    }

    /// Returns the note stored under `name`, or an empty string if there is none.
    pub(super) fn read_note(&self, name: &str) -> String {
        fs::read_to_string(self.directory.join(name).with_extension("note")).unwrap_or_default()
    }

    /// Stores a note under `name`. Write errors are ignored, because notes are only an optimization.
    pub(super) fn write_note(&self, name: &str, text: &str) {
        let _ = atomic_file::write(&self.directory.join(name).with_extension("note"), text, 0o600, Durability::Nothing);
    }
}
