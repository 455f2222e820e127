//! Records which shell has asked for which lease, so that a command without a lease file or a job's name never reaches
//! the lease of another script.
//!
//! ```text
//!   shells/BOOT/PID-START/TIME.json    what one `acquire`, `run` or `shell` of that process has asked for and got
//! ```
//!
//! A command reads the records of its nearest ancestor that has a directory. A request also creates the directories of
//! all further ancestors. A script that acquires in a subshell, as in `$(remuda acquire | jq)`, therefore finds no
//! lease, instead of the one that its terminal holds.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{SystemTime, UNIX_EPOCH};

use remuda_client::LeaseKey;
use remuda_daemon::atomic_file::{self, Durability};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use crate::process_table::own_ancestry;
use crate::state::lease_file::{self, ARCHIVE_RETENTION};

/// The number of records that a shell keeps, in addition to those of leases that still have a file.
const MAX_ENDED_RECORDS: usize = 64;

/// The path of this command's record. Those of later commands sort after it.
static OWN_RECORD: LazyLock<Option<PathBuf>> = LazyLock::new(prepare_own_record);

/// What one command has asked for and got.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct LeaseRequest {
    /// The job's name, or an empty string if the command has not got as far as asking.
    pub(crate) job: String,
    /// The worker and epoch of each lease. It is empty while the command waits, and if it was refused.
    pub(crate) leases: Vec<(String, u64)>,
    pub(crate) holder: Holder,
    /// The epochs of the leases that the shell has finished with.
    pub(crate) released: Vec<u64>,
}

/// Who renews and returns the leases of a request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Holder {
    /// The command itself, such as `remuda run`.
    #[default]
    Command,
    /// The shell's later commands, which need not name the leases.
    Shell,
    /// The commands that are given this lease file.
    File(PathBuf),
}

impl Holder {
    pub(crate) fn of_file(file: &Path) -> Self {
        Self::File(std::path::absolute(file).unwrap_or_else(|_| file.to_owned()))
    }
}

/// Records that this command is about to ask for a lease. However early it then fails, the shell's next command does
/// not take another lease for its result.
pub(crate) fn begin(holder: Holder) {
    update_own_record(|request| request.holder = holder);
}

pub(crate) fn record_job(job: &str) {
    update_own_record(|request| job.clone_into(&mut request.job));
}

pub(crate) fn record_leases<'a>(keys: impl IntoIterator<Item = &'a LeaseKey>) {
    update_own_record(|request| {
        for key in keys {
            request.job = key.job.to_string();
            request.leases.push((key.worker.to_string(), key.epoch));
        }
    });
}

/// Records that this shell has returned a lease, or has seen that it has ended.
pub(crate) fn release(worker: &str, epoch: u64) {
    for path in list_own_records() {
        if let Some(mut request) = read(&path).filter(|it| it.leases.contains(&(worker.to_owned(), epoch))) {
            request.released.push(epoch);
            let _ = write(&path, &request);
        }
    }
}

impl LeaseRequest {
    /// Returns the worker and epoch of each lease that the shell is to return, and has not finished with.
    pub(crate) fn unreleased(&self) -> impl Iterator<Item = &(String, u64)> {
        self.leases.iter().filter(|(_, epoch)| self.holder != Holder::Command && !self.released.contains(epoch))
    }

    pub(crate) fn contains(&self, key: &LeaseKey) -> bool {
        self.leases.iter().any(|(worker, epoch)| *epoch == key.epoch && worker == key.worker.as_str())
    }
}

/// Changes this command's record. If that cannot be saved, the shell's later commands must name their lease.
fn update_own_record(change: impl FnOnce(&mut LeaseRequest)) {
    let Some(path) = &*OWN_RECORD else { return };
    let mut request = read(path).unwrap_or_default();
    change(&mut request);
    let _ = write(path, &request);
}

/// Prepares the directories of this process's ancestors, and returns the path for its record.
fn prepare_own_record() -> Option<PathBuf> {
    let mut directories = process_directories().skip(1);
    let shell = directories.next()?;
    if shell.is_dir() {
        remove_old_records(&shell);
    } else {
        create_directory(&shell).ok()?;
        directories.take_while(|it| !it.is_dir()).try_for_each(|it| create_directory(&it)).ok()?;
        remove_exited_shells(&shell);
    }

    // The parent of a session's leader is no shell, but a CI runner or a daemon, which also starts other scripts.
    let is_session_leader = crate::os::is_session_leader();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    (!is_session_leader).then(|| shell.join(format!("{:020}-{}.json", now.as_nanos(), std::process::id())))
}

/// Keeps the descendants of this process from using the records of the shell that has started it.
pub(crate) fn hide_from_children() {
    let _ = process_directories().next().map(|own| create_directory(&own));
}

/// Returns the records of the shell that this command belongs to, newest first.
pub(crate) fn of_this_shell() -> Vec<LeaseRequest> {
    list_own_records().iter().filter_map(|path| read(path)).collect()
}

/// Returns the epoch of this shell's lease of `worker` for `job`, unless the shell has finished with it.
pub(crate) fn unreleased_epoch(worker: Option<&str>, job: &str) -> Option<u64> {
    let requests = of_this_shell();
    let mut leases = requests.iter().filter(|request| request.job == job).flat_map(LeaseRequest::unreleased);
    leases.find(|(name, _)| worker.is_none_or(|worker| name == worker)).map(|(_, epoch)| *epoch)
}

fn list_own_records() -> Vec<PathBuf> {
    // A shell may have replaced itself with its last command, so this process counts too.
    process_directories().find(|directory| directory.is_dir()).map(|shell| list_records(&shell)).unwrap_or_default()
}

/// Returns the directories of this process and of its ancestors, nearest first.
fn process_directories() -> impl Iterator<Item = PathBuf> {
    // Several machines or containers may share a home directory, and have processes with the same ID.
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let namespace = fs::metadata("/proc/self/ns/pid").map_or(0, |it| it.ino());
    let machine = format!("{}-{namespace}", boot.trim());

    let all = lease_file::default_directory().ok().map(|leases| leases.with_file_name("shells").join(machine));
    own_ancestry().map_while(move |(id, start)| Some(all.as_ref()?.join(format!("{id}-{start}"))))
}

fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn list_directory(directory: Option<&Path>) -> impl Iterator<Item = fs::DirEntry> {
    directory.and_then(|it| fs::read_dir(it).ok()).into_iter().flatten().flatten()
}

/// Returns the paths of a shell's records, newest first.
fn list_records(shell: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = list_directory(Some(shell)).map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|it| it == "json"));
    paths.sort_by(|one, other| other.cmp(one));
    paths
}

fn read(path: &Path) -> Option<LeaseRequest> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn write(path: &Path, request: &LeaseRequest) -> io::Result<()> {
    atomic_file::replace(path, &serde_json::to_vec(request)?, 0o600, Durability::Nothing)
}

fn remove_old_records(shell: &Path) {
    let records = list_records(shell);
    let Some(old) = records.get(MAX_ENDED_RECORDS..) else { return };
    let stored = lease_file::list_stored_leases(None).unwrap_or_default();
    for path in old {
        if read(path).is_none_or(|request| stored.iter().all(|lease| !request.contains(&lease.key))) {
            let _ = fs::remove_file(path);
        }
    }
}

/// Removes the directories next to `shell` whose processes have exited, and those of machines that have long been
/// silent.
fn remove_exited_shells(shell: &Path) {
    let has_exited = |entry: &fs::DirEntry| {
        let id = entry.file_name().to_str().and_then(|name| Pid::from_raw(name.split('-').next()?.parse().ok()?));
        id.is_some_and(|id| test_kill_process(id) == Err(Errno::SRCH))
    };
    let is_old = |entry: &fs::DirEntry| entry.metadata().is_ok_and(|it| lease_file::file_age(&it) > ARCHIVE_RETENTION);

    let shells = list_directory(shell.parent()).filter(has_exited);
    for entry in shells.chain(list_directory(shell.ancestors().nth(2)).filter(is_old)) {
        let _ = fs::remove_dir_all(entry.path());
    }
}
