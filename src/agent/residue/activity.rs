//! Determines which other services and sessions were active on the host while a job ran.
//!
//! The kernel accounts CPU time per cgroup. A cgroup that has used none since before the job cannot have
//! started a container. An idle `sshd` is therefore ruled out, and the change can be attributed to the job with
//! confidence.
//!
//! A service that started during the job may have started a container, unless the job requested the container through it.
//!
//! ```text
//!   before a job: units and their CPU times ──> kept/activity ──┐
//!   at its return:            units and their CPU times ────────┴──> units that are new or have used more
//! ```
//!
//! # Invariants
//!
//! * A unit whose CPU time is unknown counts as active.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use remuda_daemon::io_errors::ignore_not_found;
use serde::{Deserialize, Serialize};

use super::daemons;
use super::units::{RunningUnit, UnitKind, UnitPaths};
use crate::host::WorkerPaths;
use crate::os::{process, record};

/// The directory in which systemd records when each timer last fired, even if its service has since exited.
const TIMER_STAMP_DIRECTORY: &str = "/var/lib/systemd/timers";
/// The services that update a host's packages automatically, and may thereby install cron scripts.
const UPDATE_SERVICES: [&str; 4] = ["apt-daily-upgrade", "dnf-automatic", "dnf5-automatic", "transactional-update"];

/// The CPU time used by each of the host's systemd units before a job started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct UnitCpuTimes {
    boot_id: String,
    used: BTreeMap<String, Option<u64>>,
    /// The time of the measurement.
    at: SystemTime,
}

/// The host's current systemd units and their CPU times from before the job, which together show what else was active
/// while the job ran.
#[derive(Debug, Default)]
pub(super) struct HostActivity {
    units: BTreeMap<String, RunningUnit>,
    before: Option<UnitCpuTimes>,
}

/// Records the CPU times of all systemd units before a job starts.
pub(super) fn record_cpu_times(worker_paths: &WorkerPaths) -> io::Result<()> {
    let now = HostActivity::now()?;
    let used = now.units.into_iter().map(|(name, unit)| (name, unit.used)).collect();
    let recorded = UnitCpuTimes { boot_id: process::boot_id()?, used, at: SystemTime::now() };
    // The record is meaningless after a reboot, so it need not be synced.
    record::write_unsynced(&record_path(worker_paths), &recorded)
}

/// Returns `true` if a job has started since the worker was last found clean.
pub(super) fn has_cpu_time_record(worker_paths: &WorkerPaths) -> io::Result<bool> {
    record_path(worker_paths).try_exists()
}

/// Deletes the recorded CPU times once the worker has been found clean.
pub(super) fn clear_cpu_time_record(worker_paths: &WorkerPaths) -> io::Result<()> {
    ignore_not_found(fs::remove_file(record_path(worker_paths)))
}

impl HostActivity {
    /// Measures the host's activity since this worker's last job started.
    pub(super) fn since_job_start(worker_paths: &WorkerPaths) -> io::Result<Self> {
        let boot_id = process::boot_id()?;
        // Treat a corrupt record like a missing one.
        let recorded = record::read::<UnitCpuTimes>(&record_path(worker_paths)).ok().flatten();
        Ok(Self { before: recorded.filter(|recorded| recorded.boot_id == boot_id), ..Self::now()? })
    }

    fn now() -> io::Result<Self> {
        let Some(directories) = UnitPaths::of_host()? else { return Ok(Self::default()) };
        Ok(Self { units: directories.units()?, before: None })
    }

    /// Returns the systemd units that a job may have started, which are the containers and transient units.
    pub(super) fn job_startable_units(&self) -> impl Iterator<Item = &String> {
        self.units.iter().filter(|(_, unit)| unit.kind == UnitKind::Requested).map(|(name, _)| name)
    }

    /// Returns the systemd units that may have started the container or unit `requested`, if the job did not. These are
    /// the login sessions that were active during the job, and the services that started independently of it.
    pub(super) fn units_that_may_have_started(&self, requested: &str) -> Vec<String> {
        self.units_that_may_have_started_in(Path::new("/"), requested)
    }

    /// Returns the login sessions and services that may have started the container or unit `requested`, like
    /// [`Self::units_that_may_have_started`]. The host's files are read below `root`.
    fn units_that_may_have_started_in(&self, root: &Path, requested: &str) -> Vec<String> {
        let is_suspect = |(name, unit): &(&String, &RunningUnit)| match unit.kind {
            UnitKind::Session => self.was_active(name, unit),
            UnitKind::Service => self.started_during_job(name) && !self.started_for_job(root, name, requested),
            UnitKind::Requested => false,
        };
        self.units.iter().filter(is_suspect).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the automatic package updates that ran during the job, which may account for newly installed files.
    pub(super) fn automatic_updates(&self) -> Vec<String> {
        self.package_updates_recorded_in(Path::new(TIMER_STAMP_DIRECTORY))
    }

    fn package_updates_recorded_in(&self, timer_stamp_directory: &Path) -> Vec<String> {
        let Some(before) = &self.before else { return Vec::new() };
        let is_update = |name: &str| UPDATE_SERVICES.iter().any(|update| name.contains(update));
        let has_fired =
            |entry: &fs::DirEntry| entry.metadata().and_then(|it| it.modified()).is_ok_and(|at| at >= before.at);
        let stamps = fs::read_dir(timer_stamp_directory).into_iter().flatten().flatten().filter(has_fired);
        let stamps = stamps.filter_map(|entry| entry.file_name().into_string().ok());
        before.used.keys().cloned().chain(stamps).filter(|name| is_update(name)).collect()
    }

    fn was_active(&self, name: &str, unit: &RunningUnit) -> bool {
        let before = self.before.as_ref().and_then(|before| before.used.get(name)).copied().flatten();
        unit.used.is_none() || unit.used != before
    }

    fn started_during_job(&self, name: &str) -> bool {
        self.before.as_ref().is_some_and(|before| !before.used.contains_key(name))
    }

    /// Returns `true` if the service `name`, which started during a job, appears to have acted only on that job's
    /// behalf. It then does not count as an independent cause of the new container or unit `requested`. `root` is the
    /// host's root directory.
    fn started_for_job(&self, root: &Path, name: &str, requested: &str) -> bool {
        let Some(before) = &self.before else { return false };
        acts_only_on_request(name) || daemons::started_container_on_request(root, name, requested, before.at)
    }
}

/// Returns `true` for services that only act on request and leave nothing behind: systemd's own, and libvirt's lock and
/// log daemons.
fn acts_only_on_request(unit: &str) -> bool {
    ["/systemd-", "/virtlockd.", "/virtlogd."].iter().any(|name| unit.contains(name))
}

fn record_path(worker_paths: &WorkerPaths) -> PathBuf {
    worker_paths.kept().join("activity")
}

#[cfg(test)]
impl HostActivity {
    /// Creates a test value for a host that has been idle since a job started.
    pub(super) fn for_test() -> Self {
        let before = UnitCpuTimes { boot_id: String::new(), used: BTreeMap::new(), at: SystemTime::now() };
        Self { units: BTreeMap::new(), before: Some(before) }
    }

    /// Returns the activity of an otherwise idle host with one new, active login session.
    pub(super) fn with_session_for_test(name: &str) -> Self {
        let session = RunningUnit { kind: UnitKind::Session, used: Some(1) };
        Self { units: BTreeMap::from([(name.to_owned(), session)]), ..Self::for_test() }
    }

    /// Returns the activity of a host that is updating its packages.
    pub(super) fn during_update_for_test() -> Self {
        let used = [("system.slice/apt-daily-upgrade.service".to_owned(), Some(1))].into();
        Self { before: Self::for_test().before.map(|before| UnitCpuTimes { used, ..before }), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn unit(kind: UnitKind, used: u64) -> RunningUnit {
        RunningUnit { kind, used: Some(used) }
    }

    fn units(units: &[(&str, UnitKind, u64)]) -> BTreeMap<String, RunningUnit> {
        units.iter().map(|(name, kind, used)| ((*name).to_owned(), unit(*kind, *used))).collect()
    }

    /// Builds an activity from the current units and their CPU times before a job that started a minute ago.
    fn activity(now: &[(&str, UnitKind, u64)], before: &[(&str, u64)]) -> HostActivity {
        let used = before.iter().map(|(name, used)| ((*name).to_owned(), Some(*used))).collect();
        let at = SystemTime::now() - Duration::from_secs(60);
        let before = UnitCpuTimes { boot_id: String::new(), used, at };
        HostActivity { units: units(now), before: Some(before) }
    }

    #[test]
    fn idle_units_are_not_suspected() {
        let now = [
            ("ssh.service", UnitKind::Service, 5),
            ("backup.service", UnitKind::Service, 7),
            ("session-1.scope", UnitKind::Session, 9),
            ("session-2.scope", UnitKind::Session, 9),
            ("docker/1", UnitKind::Requested, 1),
        ];
        let activity = activity(&now, &[("ssh.service", 5), ("session-1.scope", 9), ("session-2.scope", 8)]);
        assert_eq!(activity.units_that_may_have_started("docker/1"), ["backup.service", "session-2.scope"]);
        assert!(!activity.was_active("ssh.service", &activity.units["ssh.service"]));
        let unknown = HostActivity { before: None, ..activity };
        assert_eq!(unknown.units_that_may_have_started("docker/1"), ["session-1.scope", "session-2.scope"]);
    }

    #[test]
    fn docker_started_by_the_job_is_not_blamed_for_its_containers() {
        let id = "0123456789abcdef".repeat(4);
        let container = format!("system.slice/docker-{id}.scope");
        let now = [
            ("system.slice/docker.service", UnitKind::Service, 5),
            ("system.slice/containerd.service", UnitKind::Service, 5),
            ("system.slice/systemd-machined.service", UnitKind::Service, 5),
            (&container[..], UnitKind::Requested, 5),
        ];
        let begun = activity(&now, &[]);
        let host = tempfile::tempdir().unwrap();
        fs::create_dir_all(host.path().join("var/lib/docker/containers").join(id)).unwrap();
        if fs::metadata(host.path()).unwrap().created().is_err() {
            return crate::host::fixtures::skip("the filesystem does not say when a folder was made");
        }
        assert_eq!(begun.units_that_may_have_started_in(host.path(), &container), [""; 0]);
        // Docker restarts existing containers on its own.
        let later = SystemTime::now() + Duration::from_secs(60);
        let before = begun.before.clone().map(|before| UnitCpuTimes { at: later, ..before });
        let restarted = HostActivity { before, ..begun };
        let services = ["system.slice/containerd.service", "system.slice/docker.service"];
        assert_eq!(restarted.units_that_may_have_started_in(host.path(), &container), services);
    }

    #[test]
    fn detects_host_updates_by_their_timers() {
        let fired = tempfile::tempdir().unwrap();
        for timer in ["stamp-apt-daily-upgrade.timer", "stamp-logrotate.timer"] {
            fs::write(fired.path().join(timer), "").unwrap();
        }
        let idle = activity(&[], &[("system.slice/cron.service", 1)]);
        assert_eq!(idle.package_updates_recorded_in(fired.path()), ["stamp-apt-daily-upgrade.timer"]);
        let later = SystemTime::now() + Duration::from_secs(60);
        let before = idle.before.map(|before| UnitCpuTimes { at: later, ..before });
        let idle = HostActivity { before, ..HostActivity::default() };
        assert_eq!(idle.package_updates_recorded_in(fired.path()), [""; 0], "the update ended before the job began");
        let busy = activity(&[], &[("system.slice/dnf-automatic.service", 1)]);
        assert_eq!(busy.package_updates_recorded_in(Path::new("/not/there")), ["system.slice/dnf-automatic.service"]);
    }

    #[test]
    fn records_and_forgets_activity() {
        let bench = crate::host::fixtures::TestHost::uncontained(&["cgroup"]);
        assert!(!has_cpu_time_record(&bench.roots).unwrap());
        record_cpu_times(&bench.roots).unwrap();
        let activity = HostActivity::since_job_start(&bench.roots).unwrap();
        assert!(activity.before.is_some() && has_cpu_time_record(&bench.roots).unwrap());
        fs::write(record_path(&bench.roots), "{}").unwrap();
        assert!(
            HostActivity::since_job_start(&bench.roots).unwrap().before.is_none(),
            "a record in an unknown format must be ignored"
        );
        clear_cpu_time_record(&bench.roots).unwrap();
        assert!(!has_cpu_time_record(&bench.roots).unwrap());
    }
}
