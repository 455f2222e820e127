//! Records which shell has asked for which lease, so that a command without a lease file or a job's name never reaches
//! the lease of another script.
//!
//! Each `acquire`, `run` and `shell` writes `shells/BOOT/TIME-PID.json`, with what it has asked for and got, and with its
//! ancestors. The request belongs to its parent. Once that has exited, the request is *orphaned* under the nearest ancestor
//! that still runs. The parent may have been a wrapper such as `timeout`, or a script of its own. An orphaned lease is
//! therefore never used, but keeps an older one from being taken for it.

use std::collections::HashSet;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{SystemTime, UNIX_EPOCH};

use remuda_client::LeaseKey;
use remuda_daemon::atomic_file::{self, Durability};
use serde::{Deserialize, Serialize};

use crate::process_table::{ProcessIdentity, is_running, own_ancestry};
use crate::state::lease_file::{self, ARCHIVE_RETENTION};

/// The number of records above which those that no command needs are removed.
const MAX_RECORDS: usize = 128;

/// The path of this command's record. Those of later commands sort after it.
static OWN_RECORD: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    let directory = directory()?;
    DirBuilder::new().recursive(true).mode(0o700).create(&directory).ok()?;
    remove_old_records();

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Some(directory.join(format!("{:020}-{}.json", now.as_nanos(), std::process::id())))
});

/// What one command has asked for and got.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct LeaseRequest {
    /// The job's name, or an empty string if the command has not got as far as asking.
    pub(crate) job: String,
    /// The worker and epoch of each lease. It is empty while the command waits, and if it was refused.
    pub(crate) leases: Vec<(String, u64)>,
    pub(crate) holder: Holder,
    /// The epoch of the lease that was in the holder's file before the request.
    pub(crate) found_in_file: Option<u64>,
    /// The epochs of the leases that the shell has finished with.
    pub(crate) released: Vec<u64>,
    /// The command and its ancestors, nearest first.
    ancestry: Vec<ProcessIdentity>,
    /// Whether the command's parent is no shell, but a CI runner or a daemon that has given it a session of its own.
    is_session_leader: bool,
    /// The shell that has been told that the request got it no lease. The request concerns no shell further up.
    reported_to: Option<ProcessIdentity>,
    /// Whether the request is orphaned under the shell that has read it.
    #[serde(skip)]
    pub(crate) is_orphaned: bool,
    #[serde(skip)]
    path: PathBuf,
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

impl LeaseRequest {
    /// Returns the worker and epoch of each lease that the shell is to return, and has not finished with.
    pub(crate) fn unreleased(&self) -> impl Iterator<Item = &(String, u64)> {
        self.leases.iter().filter(|(_, epoch)| self.holder != Holder::Command && !self.released.contains(epoch))
    }

    /// Returns `true` if a later command may mean this request, because it was refused or its lease was not returned.
    pub(crate) fn is_open(&self) -> bool {
        self.holder != Holder::Command && (self.leases.is_empty() || self.unreleased().next().is_some())
    }

    pub(crate) fn contains(&self, key: &LeaseKey) -> bool {
        self.leases.iter().any(|(worker, epoch)| *epoch == key.epoch && worker == key.worker.as_str())
    }

    /// Records that a command of the request's shell has been refused because of this request.
    pub(crate) fn mark_as_reported(mut self) {
        self.reported_to = self.shell().cloned();
        self.save();
    }

    /// Returns the nearest ancestor of the command that still runs.
    fn shell(&self) -> Option<&ProcessIdentity> {
        self.ancestry.iter().skip(1).find(|process| is_running(process))
    }

    /// Writes the record. If that fails, the shell's later commands must name their lease.
    fn save(&self) {
        let json = serde_json::to_vec(self).unwrap_or_default();
        let _ = atomic_file::replace(&self.path, &json, 0o600, Durability::Nothing);
    }
}

/// Records that this command is about to ask for a lease that its shell will hold, in `file` or else in the default
/// one. However early the command then fails, the shell's next one does not take another lease for its result.
pub(crate) fn begin_acquire(file: Option<&Path>) {
    update_own_record(|request| {
        request.holder = file.map_or(Holder::Shell, Holder::of_file);
        request.found_in_file = file.filter(|it| it.is_file()).and_then(|it| Some(lease_file::read(it).ok()?.epoch));
    });
}

/// Records the name of the job that this command asks for, or an empty string if it has none yet.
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
    for mut request in of_this_shell().into_iter().filter(|it| it.leases.contains(&(worker.to_owned(), epoch))) {
        request.released.push(epoch);
        request.save();
    }
}

/// Returns the requests that decide which leases this command may use. They are those of its nearest ancestor that has
/// acquired a worker for itself, after those of any nearer ones. Each ancestor's newest request comes first.
pub(crate) fn of_this_shell() -> Vec<LeaseRequest> {
    let ancestry = own_ancestry();
    let mut all = read_all();
    let mut found = Vec::new();

    // A shell may have replaced itself with its last command, so this process counts too.
    for (distance, process) in ancestry.iter().enumerate() {
        let is_enclosing_command = distance > 0 && all.iter().any(|it| it.ancestry.first() == Some(process));
        let is_under = |it: &mut LeaseRequest| {
            it.ancestry.contains(process)
                && it.shell() == Some(process)
                && it.reported_to.as_ref().is_none_or(|shell| shell == process)
        };
        found.extend(all.extract_if(.., is_under).map(|mut request| {
            request.is_orphaned = request.is_session_leader || request.ancestry.get(1) != Some(process);
            request
        }));

        let has_acquired = |it: &LeaseRequest| if it.is_orphaned { it.is_open() } else { it.holder != Holder::Command };
        if is_enclosing_command || found.iter().any(has_acquired) {
            break;
        }
    }
    found
}

/// Returns the epoch of this shell's lease of `worker` for `job`, unless the shell has finished with it.
pub(crate) fn unreleased_epoch(worker: Option<&str>, job: &str) -> Option<u64> {
    let requests = of_this_shell();
    let own = requests.iter().filter(|request| request.job == job && !request.is_orphaned);
    let mut leases = own.flat_map(LeaseRequest::unreleased);
    leases.find(|(name, _)| worker.is_none_or(|worker| name == worker)).map(|(_, epoch)| *epoch)
}

fn update_own_record(change: impl FnOnce(&mut LeaseRequest)) {
    let Some(path) = &*OWN_RECORD else { return };
    let mut request = read(path).unwrap_or_else(|| LeaseRequest {
        ancestry: own_ancestry(),
        is_session_leader: crate::os::is_session_leader(),
        path: path.clone(),
        ..LeaseRequest::default()
    });
    change(&mut request);
    request.save();
}

/// Returns the directory of the records. Several machines or containers may share a home directory, and have processes
/// with the same ID.
fn directory() -> Option<PathBuf> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let namespace = fs::metadata("/proc/self/ns/pid").map_or(0, |it| it.ino());
    Some(lease_file::default_directory().ok()?.with_file_name("shells").join(format!("{}-{namespace}", boot.trim())))
}

fn list_directory(directory: Option<PathBuf>) -> impl Iterator<Item = fs::DirEntry> {
    directory.and_then(|it| fs::read_dir(it).ok()).into_iter().flatten().flatten()
}

/// Returns all records, newest first.
fn read_all() -> Vec<LeaseRequest> {
    let paths = list_directory(directory()).map(|entry| entry.path());
    let mut all: Vec<_> =
        paths.filter(|it| it.extension() == Some("json".as_ref())).filter_map(|it| read(&it)).collect();
    all.sort_by(|one, other| other.path.cmp(&one.path));
    all
}

fn read(path: &Path) -> Option<LeaseRequest> {
    Some(LeaseRequest { path: path.to_owned(), ..serde_json::from_slice(&fs::read(path).ok()?).ok()? })
}

/// Keeps the records of running commands and stored leases, and the last of each kind for each shell. Also removes the
/// directories of machines that have long been silent.
fn remove_old_records() {
    let is_old = |entry: &fs::DirEntry| entry.metadata().is_ok_and(|it| lease_file::file_age(&it) > ARCHIVE_RETENTION);
    match list_directory(directory()).count() {
        0 => {
            let machines = list_directory(directory().and_then(|own| Some(own.parent()?.to_owned())));
            let others = machines.filter(is_old).map(|it| it.path()).filter(|it| Some(it) != directory().as_ref());
            others.for_each(|it| drop(fs::remove_dir_all(it)));
        }
        1..=MAX_RECORDS => {}
        _ => {
            let stored = lease_file::list_stored_leases(None).unwrap_or_default();
            let mut seen = HashSet::new();
            for request in read_all() {
                let shell = request.shell().cloned();
                let is_own = shell.as_ref() == request.ancestry.get(1);
                let is_needed = seen.insert((shell, is_own, request.holder == Holder::Command))
                    || request.ancestry.first().is_some_and(is_running)
                    || stored.iter().any(|lease| request.contains(&lease.key));
                if !is_needed {
                    let _ = fs::remove_file(request.path);
                }
            }
        }
    }
}
