//! The local directory in which a job's results belong.
//!
//! `remuda run --detach` records it next to the job's archived lease, so that `remuda fetch` does not depend on the
//! current directory. Only jobs from other machines or earlier releases need a guess.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use remuda_client::LeaseKey;
use remuda_daemon::atomic_file::{Durability, folder_of};
use remuda_transfer::project::{Destination, DestinationKind, Wanted};
use remuda_transfer::shown;
use remuda_wire::v1::Job;
use serde::{Deserialize, Serialize};

use crate::commands::run::JOB_KEY_LABEL;
use crate::error::Failure;
use crate::output::streams::print_note;
use crate::project::{Project, fetch_history_file};
use crate::state::{atomic_file, lease_file};

/// How long the local files that a fetch has replaced are kept. Most are build products, which can be large.
const BACKUP_RETENTION: Duration = Duration::from_secs(14 * 24 * 3_600);

/// The directory that receives a job's results.
#[derive(Debug)]
pub(super) struct ResultDirectory {
    pub(super) path: PathBuf,
    kind: DestinationKind,
    /// The time from which changes to local files count as made during the job.
    since: SystemTime,
}

/// The stored form of a [`ResultDirectory`].
#[derive(Serialize, Deserialize)]
struct DestinationRecord {
    path: OsString,
    is_project: bool,
    since: SystemTime,
}

impl ResultDirectory {
    /// Returns the directory for a command that this process started at the time `since`.
    pub(super) fn of_command(project: Option<&Project>, since: SystemTime) -> Self {
        match project {
            Some(project) => Self { path: project.top.clone(), kind: DestinationKind::Source, since },
            None => Self { path: current_directory(), kind: DestinationKind::Related, since },
        }
    }

    /// Records this directory for a later `remuda fetch`.
    pub(super) fn save(self, key: &LeaseKey) -> Result<(), Failure> {
        let is_project = self.kind == DestinationKind::Source;
        let record = DestinationRecord { path: self.path.into(), is_project, since: self.since };
        let text = serde_json::to_string(&record).map_err(|error| Failure::other(error.to_string()))?;

        let file = record_file(key).ok_or_else(|| Failure::other("HOME is not set"))?;
        atomic_file::create_private_directory(folder_of(&file))?;
        atomic_file::write(&file, &text, 0o600, Durability::Nothing)
    }

    /// Returns the directory that was recorded for a job, unless there is no record or the directory no longer exists.
    pub(super) fn load(key: &LeaseKey) -> Option<Self> {
        let record: DestinationRecord = serde_json::from_slice(&fs::read(record_file(key)?).ok()?).ok()?;
        let kind = if record.is_project { DestinationKind::Source } else { DestinationKind::Related };
        Some(Self { path: record.path.into(), kind, since: record.since }).filter(|found| found.path.is_dir())
    }

    /// Chooses a directory for a job that has no record, and prints a note unless it belongs to the job's project.
    /// `job` is `None` if the cluster has forgotten the job.
    pub(super) fn guess(key: &LeaseKey, job: Option<&Job>, since: SystemTime) -> Self {
        let job_key = job.and_then(|job| job.job_labels.get(JOB_KEY_LABEL));
        let may_have_project = job.is_none() || job_key.is_some();

        let path = match Project::find(Path::new(".")) {
            Ok(project) if job_key == Some(&project.key) => {
                return Self { path: project.top, kind: DestinationKind::Related, since };
            }
            Ok(project) if may_have_project => project.top,
            _ => current_directory(),
        };

        let job = remuda_daemon::escape::line(key.job.as_str());
        print_note(format_args!("remuda: cannot find where {job} was started, so its files go to {}", shown(&path)));
        Self { path, kind: DestinationKind::Unverified, since }
    }

    /// Returns `true` if this is the current directory, or the root of the project that contains it.
    pub(super) fn is_current(&self) -> bool {
        self.path == current_directory() || Project::find(Path::new(".")).is_ok_and(|project| project.top == self.path)
    }

    /// Returns the arguments for fetching `paths` of the job with the lease `key` into this directory.
    pub(super) fn prepare_fetch(&self, key: &LeaseKey, paths: Vec<PathBuf>) -> (Wanted, Destination) {
        let is_unsafe = |character: char| !character.is_alphanumeric() && !"-_.".contains(character);
        let job = key.job.as_str().replace(is_unsafe, "-");

        let wanted = Wanted { top: self.path.clone(), paths, since: self.since, suffix: format!(".{job}") };
        let history = fetch_history_file(&self.path);
        (wanted, Destination { kind: self.kind, history, backups: new_backup_directory(&job) })
    }
}

fn current_directory() -> PathBuf {
    std::env::current_dir().unwrap_or_else(|_| PathBuf::from("."))
}

fn record_file(key: &LeaseKey) -> Option<PathBuf> {
    Some(lease_file::archive_directory()?.join(format!("{}.{}.destination", key.epoch, key.worker.bare())))
}

/// Deletes expired backups, and returns an unused path for the files that a fetch from `job` replaces.
fn new_backup_directory(job: &str) -> Option<PathBuf> {
    let parent = lease_file::default_directory().ok()?.with_file_name("replaced");
    for entry in fs::read_dir(&parent).into_iter().flatten().flatten() {
        if entry.metadata().is_ok_and(|found| lease_file::file_age(&found) > BACKUP_RETENTION) {
            // The next fetch tries again.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
    Some(parent.join(format!("{job}.{:08x}", rand::random::<u32>())))
}
