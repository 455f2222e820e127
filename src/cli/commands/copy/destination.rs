//! The local directory in which a job's results belong.
//!
//! `remuda run --detach` records it next to the job's archived lease, so that `remuda fetch` knows where and when the
//! job's sources were read. Only jobs from other machines or earlier releases have no record.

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

use crate::commands::remote::JOB_KEY_LABEL;
use crate::error::Failure;
use crate::output::streams::print_note;
use crate::project::{Project, fetch_history_file, list_project, unique_directory_name, was_sent};
use crate::state::{atomic_file, lease_file};

/// How long the local files that a fetch has replaced are kept. Most are build products, which can be large.
const BACKUP_RETENTION: Duration = Duration::from_secs(14 * 24 * 3_600);

/// The directory that receives a job's results.
#[derive(Debug)]
pub(crate) struct ResultDirectory {
    pub(crate) path: PathBuf,
    kind: DestinationKind,
    /// The time from which changes to local files count as made during the job.
    since: SystemTime,
    /// The time at which the job's sources were read.
    sent_at: SystemTime,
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
    pub(crate) fn of_command(project: Option<&Project>, since: SystemTime) -> Self {
        let (path, kind) = match project {
            Some(project) => (project.top.clone(), DestinationKind::Source),
            None => (current_directory(), DestinationKind::Related),
        };
        Self { path, kind, since, sent_at: since }
    }

    /// Dates the results by the lease's last upload, for a command that has sent nothing itself.
    pub(crate) fn after_earlier_upload(self, key: &LeaseKey) -> Self {
        let uploaded = upload_file(key).and_then(|file| fs::metadata(file).and_then(|found| found.modified()).ok());
        Self { sent_at: uploaded.unwrap_or(self.sent_at), ..self }
    }

    /// Returns the directory from which a detached job was started. If that is unknown or gone, chooses one, and prints
    /// a note unless it belongs to the job's project. `job` is only awaited in that case.
    pub(crate) async fn of_detached_job(key: &LeaseKey, job: impl Future<Output = Option<Job>>) -> Self {
        match Self::load(key) {
            Some(recorded) if recorded.path.is_dir() => recorded,
            _ => Self::at(guess_directory(key, job.await.as_ref()), key),
        }
    }

    /// Returns the directory `path` as the destination of a detached job's results.
    pub(crate) fn at(path: PathBuf, key: &LeaseKey) -> Self {
        // Earlier releases stored only the lease. The start of a job from another machine is unknown on this clock.
        let lease_stored = || {
            let lease = lease_file::archive_directory()?.join(format!("{}.json", key.epoch));
            fs::metadata(lease).and_then(|found| found.modified()).ok()
        };
        let since = match Self::load(key) {
            Some(recorded) if recorded.path == path => return recorded,
            Some(recorded) => recorded.since,
            None => lease_stored().unwrap_or_else(SystemTime::now),
        };
        Self { path, kind: DestinationKind::Related, since, sent_at: since }
    }

    /// Records this directory for a later fetch.
    pub(crate) fn save(self, key: &LeaseKey) -> Result<(), Failure> {
        let is_project = self.kind == DestinationKind::Source;
        let record = DestinationRecord { path: self.path.into(), is_project, since: self.since };
        let text = serde_json::to_string(&record).map_err(|error| Failure::other(error.to_string()))?;

        let file = record_file(key).ok_or_else(|| Failure::other("HOME is not set"))?;
        atomic_file::create_private_directory(folder_of(&file))?;
        atomic_file::write(&file, &text, 0o600, Durability::Nothing)
    }

    /// Records the time of a lease's latest upload, for later commands that fetch without uploading.
    pub(crate) fn save_upload(since: SystemTime, key: &LeaseKey) {
        let Some(file) = upload_file(key) else { return };
        // Without the record, results are dated by the command that fetches them.
        let _ = atomic_file::create_private_directory(folder_of(&file));
        let _ = fs::File::create(file).and_then(|file| file.set_modified(since));
    }

    fn load(key: &LeaseKey) -> Option<Self> {
        let record: DestinationRecord = serde_json::from_slice(&fs::read(record_file(key)?).ok()?).ok()?;
        let kind = if record.is_project { DestinationKind::Source } else { DestinationKind::Related };
        Some(Self { path: record.path.into(), kind, since: record.since, sent_at: record.since })
    }

    /// Returns `true` if this is the current directory, or the root of the project that contains it.
    pub(crate) fn is_current(&self) -> bool {
        self.path == current_directory() || Project::find(Path::new(".")).is_ok_and(|project| project.top == self.path)
    }

    /// Returns the arguments for fetching `paths` of the job with the lease `key` into this directory.
    pub(crate) fn prepare_fetch(&self, key: &LeaseKey, paths: Vec<PathBuf>, has_failed: bool) -> (Wanted, Destination) {
        let is_unsafe = |character: char| !character.is_alphanumeric() && !"-_.".contains(character);
        let job = key.job.as_str().replace(is_unsafe, "-");

        let is_project = self.kind == DestinationKind::Source || was_sent(&self.path);
        let wanted = Wanted { top: self.path.clone(), paths, since: self.since, suffix: format!(".{job}") };
        let destination = Destination {
            kind: self.kind,
            history: fetch_history_file(&self.path),
            backups: backup_directory(&self.path),
            has_failed,
            sent_at: Some(self.sent_at),
            list_project: is_project.then_some(list_project),
        };
        (wanted, destination)
    }
}

/// Chooses a directory for a job whose own is unknown or gone. `job` is `None` if the cluster has forgotten the job.
fn guess_directory(key: &LeaseKey, job: Option<&Job>) -> PathBuf {
    let job_key = job.and_then(|job| job.job_labels.get(JOB_KEY_LABEL));
    let may_have_project = job.is_none() || job_key.is_some();

    let path = match Project::find(Path::new(".")) {
        Ok(project) if job_key == Some(&project.key) => return project.top,
        Ok(project) if may_have_project => project.top,
        _ => current_directory(),
    };

    let job = remuda_daemon::escape::line(key.job.as_str());
    print_note(format_args!("remuda: cannot find where {job} was started, so its files go to {}", shown(&path)));
    path
}

pub(crate) fn current_directory() -> PathBuf {
    std::env::current_dir().unwrap_or_else(|_| PathBuf::from("."))
}

fn record_file(key: &LeaseKey) -> Option<PathBuf> {
    Some(lease_file::archive_directory()?.join(format!("{}.{}.destination", key.epoch, key.worker.bare())))
}

/// Returns the empty file whose modification time is that of a lease's latest upload.
fn upload_file(key: &LeaseKey) -> Option<PathBuf> {
    Some(record_file(key)?.with_extension("upload"))
}

/// Deletes expired backups, and returns the directory that keeps the files that fetches replace in `destination`.
fn backup_directory(destination: &Path) -> Option<PathBuf> {
    let parent = lease_file::default_directory().ok()?.with_file_name("replaced");
    for entry in fs::read_dir(&parent).into_iter().flatten().flatten() {
        if entry.metadata().is_ok_and(|found| lease_file::file_age(&found) > BACKUP_RETENTION) {
            // The next fetch tries again.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
    Some(parent.join(unique_directory_name(destination)))
}
