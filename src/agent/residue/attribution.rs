//! Decides which worker's job caused a change on the host, when jobs run as the agent's user.
//!
//! None of the worker's job processes is left when this runs, so an open file or an attached segment belongs to the
//! process that uses it. Anything unused was created by the job's user during the job, and is attributed to the job
//! unless someone else could have created it too:
//!
//! * Anything may come from another worker's job, which is checked at its own return.
//! * Temporary files may come from any program of the agent's user, and harmless commands such as `java -version` leave
//!   them. They are only reported.
//! * Containers and units may come from logged-in users, or from services that started on their own during the job.
//! * Cron scripts may come from the host's automatic package updates.
//!
//! ```text
//!   in use by a live process                                 ignored
//!   another worker's lease is open                           unattributed
//!   a temporary file                                         unattributed
//!   a container or unit that others may have started         unattributed
//!   a timer, and the host was updated                        unattributed
//!   anything else                                            residue
//! ```
//!
//! # Invariants
//!
//! * A change made while only one worker had a lease is never left unattributed because of another worker.

use std::cell::LazyCell;
use std::collections::{BTreeSet, HashSet};
use std::io;
use std::path::{Path, PathBuf};

use super::activity::HostActivity;
use super::snapshot::{HostSnapshot, SnapshotDifference};
use super::{daemons, ipc_objects, listeners, shared_directories, snapshot};
use crate::host::WorkerPaths;
use crate::os::{mounts, process};

/// Changes on the host, divided by whether this worker's jobs are responsible.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ChangeAttribution {
    /// The changes that this worker's jobs made.
    pub(crate) residue: Vec<SnapshotDifference>,
    /// The changes that either this worker's jobs or someone else may have made.
    pub(crate) unattributed: Vec<SnapshotDifference>,
    /// Whether another of this agent's workers may have made some of the changes.
    pub(crate) shared: bool,
    /// The other systemd units that may have caused the unattributed changes, by starting containers or units or by
    /// installing files.
    pub(crate) others: Vec<String>,
}

/// A function that returns the host's snapshot from before a worker's job, or `None` if there is none.
type BaselineLookup = fn(&WorkerPaths) -> io::Result<Option<HostSnapshot>>;

/// Separates the changes that this worker's jobs made from those that someone else may have made.
pub(crate) fn attribute_changes(
    worker_paths: &WorkerPaths,
    found: Vec<SnapshotDifference>,
    baseline_of: BaselineLookup,
) -> io::Result<ChangeAttribution> {
    // If the activity cannot be read, no service counts as idle or as having started anything.
    let activity = || HostActivity::since_job_start(worker_paths).unwrap_or_default();
    attribute_with_activity(worker_paths, found, baseline_of, activity)
}

/// Works like [`attribute_changes`]. `activity` returns what else ran during the job, and is only called if needed.
fn attribute_with_activity(
    worker_paths: &WorkerPaths,
    found: Vec<SnapshotDifference>,
    baseline_of: BaselineLookup,
    activity: impl FnOnce() -> HostActivity,
) -> io::Result<ChangeAttribution> {
    let (doubtful, mut residue): (Vec<_>, Vec<_>) =
        found.into_iter().partition(SnapshotDifference::may_be_caused_by_others);
    if doubtful.is_empty() {
        return Ok(ChangeAttribution { residue, ..ChangeAttribution::default() });
    }

    let in_use = items_in_use(&doubtful)?;
    let busy_workers = busy_workers(worker_paths, baseline_of)?;
    let activity = LazyCell::new(activity);

    let mut unattributed = Vec::new();
    let mut others = BTreeSet::new();
    for difference in doubtful.into_iter().filter(|difference| !in_use.contains(&difference.thing)) {
        let suspects = match difference.subject.as_str() {
            snapshot::SYSTEMD_UNITS_CATEGORY => activity.units_that_may_have_started(&difference.thing),
            snapshot::CRONTABS_CATEGORY | snapshot::OTHER_SCHEDULES_CATEGORY => activity.automatic_updates(),
            _ => Vec::new(),
        };

        let is_ambiguous = busy_workers.iter().any(|rival| rival.may_have_caused(&difference))
            || is_only_reported(&difference)
            || !suspects.is_empty();
        others.extend(suspects);
        if is_ambiguous { unattributed.push(difference) } else { residue.push(difference) }
    }

    let left =
        residue.iter().chain(&unattributed).any(|left| left.may_be_caused_by_others() && !is_only_reported(left));
    let shared = left && !worker_paths.host().other_workers(worker_paths.worker())?.is_empty();
    Ok(ChangeAttribution { residue, unattributed, shared, others: others.into_iter().collect() })
}

/// Returns `true` for a change that never keeps a worker out of service.
fn is_only_reported(difference: &SnapshotDifference) -> bool {
    [snapshot::ACTIVE_USERS_CATEGORY, snapshot::TEMP_FILES_CATEGORY].contains(&difference.subject.as_str())
}

/// Another of this agent's workers whose job has not been cleaned up yet.
struct BusyWorker {
    roots: WorkerPaths,
    /// The host's snapshot from before that worker's job.
    before: Option<HostSnapshot>,
}

impl BusyWorker {
    fn may_have_caused(&self, difference: &SnapshotDifference) -> bool {
        let can = !difference.is_unit() || daemons::job_could_have_started_unit(&self.roots, &difference.thing);
        can && !self.before.as_ref().is_some_and(|before| before.has(difference))
    }
}

fn busy_workers(worker_paths: &WorkerPaths, baseline_of: BaselineLookup) -> io::Result<Vec<BusyWorker>> {
    let others = worker_paths.host().other_workers(worker_paths.worker())?.into_iter().filter(daemons::can_use_daemon);
    // A worker's lease directory is removed before its own check, so if two workers return together, one of them is
    // held responsible.
    let open = others.filter(|other| other.epochs().is_ok_and(|epochs| !epochs.is_empty()));
    open.map(|worker_paths| Ok(BusyWorker { before: baseline_of(&worker_paths)?, roots: worker_paths })).collect()
}

/// Returns the changed files and other items that a live process is using.
fn items_in_use(found: &[SnapshotDifference]) -> io::Result<HashSet<String>> {
    let items_of = |subjects: &[&str]| {
        let chosen = found.iter().filter(|difference| subjects.contains(&difference.subject.as_str()));
        chosen.map(|difference| difference.thing.clone()).collect::<Vec<_>>()
    };

    let mut in_use = HashSet::new();
    if !items_of(&[snapshot::SYSV_IPC_CATEGORY]).is_empty() {
        let attached = ipc_objects::list_sysv_objects("shm")?.into_iter().filter(|object| object.attached);
        in_use.extend(attached.map(|object| object.description()));
    }

    let files = items_of(&[snapshot::SHARED_MEMORY_CATEGORY, snapshot::TEMP_FILES_CATEGORY]);
    if files.is_empty() {
        return Ok(in_use);
    }

    let files: Vec<(PathBuf, String)> =
        files.into_iter().map(|thing| (shared_directories::real_path(&thing), thing)).collect();
    let mut mark_in_use = |target: &Path| {
        let target = PathBuf::from(mounts::shown(target));
        // Sockets are listed by the path they were bound to, and open files by their real path.
        let covers = |path: &Path, thing: &str| {
            target.starts_with(path) || target.starts_with(shared_directories::strip_owner_uid(thing))
        };
        let inside = files.iter().filter(|(path, thing)| covers(path, thing));
        in_use.extend(inside.map(|(_, thing)| thing.clone()));
    };

    for listener in listeners::list_listeners()? {
        if let Some(path) = listener.shown.strip_prefix("unix /") {
            mark_in_use(&Path::new("/").join(path));
        }
    }
    for process in process::all()?.processes.iter().filter(|process| process.is_alive()) {
        process::holds(process.id.pid).iter().for_each(|held| mark_in_use(held));
    }
    Ok(in_use)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::host::fixtures::TestHost;
    use crate::residue::baseline;

    #[test]
    fn detects_open_files_in_a_symlinked_temp_directory() {
        let temp_dir = tempfile::tempdir().unwrap();
        let disk = fs::canonicalize(temp_dir.path()).unwrap().join("disk");
        fs::create_dir(&disk).unwrap();
        symlink(&disk, temp_dir.path().join("tmp")).unwrap();
        let _open = fs::File::create(disk.join("open")).unwrap();
        fs::write(disk.join("left"), "").unwrap();
        let thing = |name: &str| {
            shared_directories::append_owner_uid(&mounts::shown(&temp_dir.path().join("tmp").join(name)), 0)
        };
        let found = ["open", "left"].map(|name| difference(snapshot::TEMP_FILES_CATEGORY, thing(name)));
        assert_eq!(items_in_use(&found).unwrap(), HashSet::from([thing("open")]));
    }

    fn difference(subject: &str, thing: impl Into<String>) -> SnapshotDifference {
        SnapshotDifference { subject: subject.to_owned(), thing: thing.into() }
    }

    /// Attributes one change on a host with the given activity.
    fn attribute_one(
        worker_paths: &WorkerPaths,
        found: SnapshotDifference,
        activity: HostActivity,
    ) -> ChangeAttribution {
        attribute_with_activity(worker_paths, vec![found], baseline::stored_host_snapshot, || activity).unwrap()
    }

    #[test]
    fn blames_job_for_new_container_unless_others_could_have_started_it() {
        let bench = TestHost::uncontained(&["cgroup"]);
        let ordered = "user.slice/user-0.slice/user@0.service/run-u1.service";
        let attribute_one =
            |activity| attribute_one(&bench.roots, difference(snapshot::SYSTEMD_UNITS_CATEGORY, ordered), activity);
        assert_eq!(attribute_one(HostActivity::for_test()).residue.len(), 1);
        let people = "user.slice/user-0.slice/session-1.scope";
        let found = attribute_one(HostActivity::with_session_for_test(people));
        assert_eq!((found.unattributed.len(), &found.others[..]), (1, &[people.to_owned()][..]));
        let other = bench.roots.host().roots("pools/ci/workers/w-2").unwrap();
        crate::supervisor::write_spec_for_test(&other.lease(7), &[]);
        let found = attribute_one(HostActivity::for_test());
        assert!(found.residue.is_empty() && found.unattributed.len() == 1 && found.shared, "{found:?}");
    }

    #[test]
    fn host_update_explains_new_cron_scripts_but_not_containers() {
        let bench = TestHost::uncontained(&["cgroup"]);
        let attribute_one = |subject: &str, thing: &str| {
            attribute_one(&bench.roots, difference(subject, thing), HostActivity::during_update_for_test())
        };
        let found = attribute_one(snapshot::OTHER_SCHEDULES_CATEGORY, "/etc/cron.daily/new 0");
        assert!(found.residue.is_empty() && found.unattributed.len() == 1, "{found:?}");
        assert_eq!(attribute_one(snapshot::SYSTEMD_UNITS_CATEGORY, "docker/1").residue.len(), 1);
    }

    #[test]
    fn temporary_files_are_only_reported() {
        let bench = TestHost::uncontained(&["cgroup"]);
        let left =
            || difference(snapshot::TEMP_FILES_CATEGORY, format!("/tmp/remuda-not-there-{} of 0", std::process::id()));
        let found = attribute_one(&bench.roots, left(), HostActivity::for_test());
        assert!(found.residue.is_empty() && found.unattributed == [left()], "{found:?}");
        // Only a job has a reason to leave these behind.
        for subject in [snapshot::SHARED_MEMORY_CATEGORY, snapshot::CRONTABS_CATEGORY] {
            let found = attribute_one(&bench.roots, difference(subject, "/x of 0"), HostActivity::for_test());
            assert_eq!(found.residue.len(), 1, "{subject}");
        }
    }
}
