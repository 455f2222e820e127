//! The local directory in which a job's results belong.
//!
//! It is recorded next to the job's archived lease, so that a later command knows where and when the job's sources were
//! read. Only jobs from other machines have no record.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use remuda_client::LeaseKey;
use remuda_daemon::atomic_file::{Durability, folder_of};
use remuda_transfer::project::{Checkout, Destination};
use remuda_transfer::shown;
use remuda_wire::v1::Job;
use serde::{Deserialize, Serialize};

use crate::commands::remote::JOB_KEY_LABEL;
use crate::error::Failure;
use crate::output::streams::print_note;
use crate::project::{Project, fetch_history_file, list_project, unique_directory_name};
use crate::state::{atomic_file, lease_file};

/// How long the local files that a fetch has replaced are kept. Most are build products, which can be large.
const BACKUP_RETENTION: Duration = Duration::from_secs(14 * 24 * 3_600);

/// The directory that receives a job's results.
#[derive(Debug)]
pub(crate) struct ResultDirectory {
    pub(crate) path: PathBuf,
    /// Whether the job's project was sent from here.
    is_source: bool,
    /// The time from which changes to local files count as made during the command.
    since: SystemTime,
    /// The time after which the results may not reflect edits. It is `None` unless the job's project is here.
    uploaded: Option<SystemTime>,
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
        let path = project.map_or_else(current_directory, |project| project.top.clone());
        Self { path, is_source: project.is_some(), since, uploaded: project.map(|_| since) }
    }

    /// Compares edits with the lease's first upload, for a command that did not make that upload.
    pub(crate) fn after_earlier_upload(self, key: &LeaseKey) -> Self {
        let recorded = Self::load(key).filter(|recorded| recorded.path == self.path).and_then(|it| it.uploaded);
        Self { uploaded: recorded.or(self.uploaded.and(Some(UNIX_EPOCH))), ..self }
    }

    /// Makes all project files count as edited if `is_cut_short`, so that a local build trusts none of the results.
    pub(crate) fn distrusting_if(self, is_cut_short: bool) -> Self {
        Self { uploaded: self.uploaded.map(|time| if is_cut_short { UNIX_EPOCH } else { time }), ..self }
    }

    /// Returns the directory from which a job was started. If that is unknown or gone, chooses one, and prints a note
    /// unless it belongs to the job's project. `job` is only awaited in that case.
    pub(crate) async fn of_job(key: &LeaseKey, job: impl Future<Output = Option<Job>>) -> Self {
        if let Some(recorded) = Self::load(key).filter(|recorded| recorded.path.is_dir()) {
            return recorded;
        }

        let job = job.await;
        let job_key = job.as_ref().and_then(|job| job.job_labels.get(JOB_KEY_LABEL));
        // The cluster may have forgotten the job.
        let project = Project::find(Path::new(".")).ok().filter(|_| job.is_none() || job_key.is_some());
        let is_checkout = project.as_ref().is_some_and(|project| job_key == Some(&project.key));
        let path = project.map_or_else(current_directory, |project| project.top);
        if !is_checkout {
            let job = remuda_daemon::escape::line(key.job.as_str());
            print_note(format_args!(
                "remuda: cannot find where {job} was started, so its files go to {}",
                shown(&path)
            ));
        }
        Self { uploaded: is_checkout.then_some(UNIX_EPOCH), ..Self::at(path, key) }
    }

    /// Returns `path` as a directory that receives a job's results and nothing else.
    pub(crate) fn at(path: PathBuf, key: &LeaseKey) -> Self {
        let recorded = Self::load(key);
        let is_source = recorded.as_ref().is_some_and(|recorded| recorded.is_source && recorded.path == path);
        // The start of a job from another machine is unknown on this clock.
        Self { path, is_source, since: recorded.map_or_else(SystemTime::now, |it| it.since), uploaded: None }
    }

    /// Records this directory for a later fetch.
    pub(crate) fn save(self, key: &LeaseKey) -> Result<(), Failure> {
        let record = DestinationRecord { path: self.path.into(), is_project: self.is_source, since: self.since };
        let text = serde_json::to_string(&record).map_err(|error| Failure::other(error.to_string()))?;

        let file = record_file(key).ok_or_else(|| Failure::other("HOME is not set"))?;
        atomic_file::create_private_directory(folder_of(&file))?;
        atomic_file::write(&file, &text, 0o600, Durability::Nothing)
    }

    fn load(key: &LeaseKey) -> Option<Self> {
        let record: DestinationRecord = serde_json::from_slice(&fs::read(record_file(key)?).ok()?).ok()?;
        let DestinationRecord { path, is_project, since } = record;
        Some(Self { path: path.into(), is_source: is_project, since, uploaded: is_project.then_some(since) })
    }

    /// Returns `true` if this is the current directory, or the root of the project that contains it.
    pub(crate) fn is_current(&self) -> bool {
        self.path == current_directory() || Project::find(Path::new(".")).is_ok_and(|project| project.top == self.path)
    }

    /// Returns the arguments for fetching `paths` of the job with the lease `key` into this directory.
    pub(crate) fn prepare_fetch(&self, key: &LeaseKey, paths: Vec<PathBuf>) -> Destination {
        let is_unsafe = |character: char| !character.is_alphanumeric() && !"-_.".contains(character);
        let job = key.job.as_str().replace(is_unsafe, "-");

        Destination {
            top: self.path.clone(),
            paths,
            since: self.since,
            suffix: format!(".{job}"),
            is_source: self.is_source,
            checkout: self.uploaded.map(|uploaded| Checkout { uploaded, list_files: list_project }),
            may_have_leftovers: false,
            history: fetch_history_file(&self.path),
            backups: backup_directory(&self.path),
        }
    }
}

pub(crate) fn current_directory() -> PathBuf {
    std::env::current_dir().unwrap_or_else(|_| PathBuf::from("."))
}

fn record_file(key: &LeaseKey) -> Option<PathBuf> {
    Some(lease_file::archive_directory()?.join(format!("{}.{}.destination", key.epoch, key.worker.bare())))
}

/// Deletes expired backups, and returns a new name for the directory of the files that a fetch replaces in `destination`.
fn backup_directory(destination: &Path) -> Option<PathBuf> {
    let parent = lease_file::default_directory().ok()?.with_file_name("replaced");
    for entry in fs::read_dir(&parent).into_iter().flatten().flatten() {
        if entry.metadata().is_ok_and(|found| lease_file::file_age(&found) > BACKUP_RETENTION) {
            // The next fetch tries again.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
    Some(parent.join(format!("{}-{:08x}", unique_directory_name(destination), rand::random::<u32>())))
}
