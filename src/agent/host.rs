//! The agent's resources on its host: a directory and a cgroup for each worker and lease, with predictable names.
//!
//! After a restart, the agent can find everything that a lease left behind by name: its directory, its `TMPDIR`, and
//! its cgroup or subreaper. Cgroups are named after a random ID that is generated once per state directory, because
//! several agents on one host may use the same worker names.
//!
//! ```text
//! <state>/host.json                          the agent's instance ID and the directories of its cgroups
//! <state>/users.json                         the user IDs of the workers' jobs (see `user_ids`)
//! <state>/l/, <state>/t/                     short paths to the directories of jobs (see `short_paths`)
//! <state>/subreapers/                        the boundaries of uncontained jobs and hooks (see `os::subreaper`)
//! <state>/templates/                         the templates for fresh roots (see `roots`)
//! <state>/images/                            the layers of container images (see `images`)
//! <state>/jobs/                              commands and output of ended jobs (see `archive`)
//! <state>/mounted.json                       mounts on the workers' directories that existed before their first job
//! <state>/workers/<pool.worker>/leases/<epoch>/{work, home, run, private, ...records}
//!                                              executions/<id>/{...records}
//!                               tmp/<epoch>
//!                               aside/<being removed>
//!                               kept/        state that must survive cleaning; everything else here belongs to a lease
//! ```
//!
//! # Invariants
//!
//! * All paths are canonical, because mounts, marks and open files are compared with them.
//! * No two workers or leases share a directory.
//! * Nothing is created inside a mount that a job placed over a worker's directory.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CStr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::os::cgroup::Cgroup;
use crate::os::mounts::Stacks;
use crate::os::{cgroup, record, subreaper};
use crate::sandbox::{JobDefaults, Launcher, WorkerMetadata};

pub(crate) mod archive;
pub(crate) mod capability;
mod covering_mounts;
mod detection;
mod distance;
mod folder_claims;
mod free_space;
mod id_ranges;
pub(crate) mod isolation;
pub(crate) mod job_access;
pub(crate) mod last_job;
pub(crate) mod oom;
mod oom_log;
mod root_ids;
mod share;
mod short_paths;
mod user_ids;

use archive::Archive;
use capability::{Capabilities, Switches};
use covering_mounts::lock_ignoring_poison;
use detection::DetectedCapabilities;
use free_space::FreeSpacePeaks;
use share::Enforcement;

pub(crate) use distance::Distance;
pub(crate) use short_paths::{CACHE_LINK_PREFIX, ShortPaths};

/// The environment variable that names the lease or cleaning run from which a process has its environment.
pub(crate) const MARK: &str = "REMUDA_LEASE_MARK";

/// The name of the file in a job's working directory in which the job can declare its worker unfit (see
/// `cleanup::marker`).
pub(crate) const JOB_OUTCOME_FILE: &CStr = c".remuda-outcome";
/// A marker file in the cache of a running job. It means that the working directory came from the cache, and that
/// nothing but project syncs has run in it since. It contains the value of `transfer::ORIGIN_VARIABLE`.
pub(crate) const PROJECT_UNUSED_MARKER: &str = "project-unused";

/// The subdirectory of the state directory in which subreapers record themselves. It is outside the workers'
/// directories, which an uncontained job is more likely to delete.
const SUBREAPER_DIRECTORY: &str = "subreapers";

/// The subdirectories that the agent creates in each worker's directory.
const WORKER_SUBDIRECTORIES: [&str; 4] = ["leases", "tmp", "aside", "kept"];

/// One agent's view of its host, including its state directory, cgroups and detected capabilities.
#[derive(Debug)]
pub(crate) struct Host {
    state: PathBuf,
    switches: Switches,
    /// The capabilities detected at startup.
    detection: DetectedCapabilities,
    /// The capabilities detected later, if a temporary error made the detection at startup inconclusive.
    later_detection: OnceLock<DetectedCapabilities>,
    launcher: Launcher,
    record: HostRecord,
    /// A descriptor of the state directory. It still refers to the original directory if something is mounted over its
    /// path.
    state_fd: OwnedFd,
    /// The mounts that the operator made on the `workers` directory and on each worker's directory, as saved in
    /// `mounted.json`.
    operator_mounts: Mutex<Stacks>,
    /// The full names of the workers that this process serves.
    served_workers: Mutex<BTreeSet<Arc<str>>>,
    enforcement: Enforcement,
    /// The round-trip time and clock skew to the replicas, estimated from heartbeats.
    distance: Arc<Distance>,
    archive: Archive,
    networks: isolation::Networks,
    folder_claims: folder_claims::FolderClaims,
    cleaned_jobs: last_job::CleanedJobs,
    pub(crate) free_space_peaks: FreeSpacePeaks,
}

/// The contents of `host.json`, which must stay the same across restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct HostRecord {
    /// A random ID that distinguishes this agent's leases from those of other agents on the host.
    instance: String,
    /// The directory that contains this agent's cgroups.
    #[serde(default)]
    groups: Option<PathBuf>,
    /// The directories that had this role earlier, and still contained a lease's cgroup when the agent started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former_groups: Vec<PathBuf>,
}

impl Host {
    /// Opens or creates the agent's files in the `state` directory, and detects the host's capabilities.
    ///
    /// Only one agent may use a state directory at a time. The caller must hold its lock.
    pub(crate) fn open(state: &Path, switches: &Switches, launcher: Launcher) -> io::Result<Arc<Self>> {
        fs::create_dir_all(state.join("workers"))?;
        let state = fs::canonicalize(state)?;

        let file = state.join("host.json");
        let before = record::read::<HostRecord>(&file)?;
        let fresh = || HostRecord { instance: uuid::Uuid::new_v4().simple().to_string(), ..HostRecord::default() };
        let mut record = before.clone().unwrap_or_else(fresh);

        let detection = DetectedCapabilities::detect_host_capabilities(&state, &record.instance, switches, &launcher)?;
        // Jobs without namespaces reach their directories through these. Closing either suffices, and the agent may
        // not own the outer one.
        let is_traversable = detection.capabilities.root && !detection.capabilities.namespaces;
        let mode = fs::Permissions::from_mode(if is_traversable { 0o711 } else { 0o700 });
        let results = [&state, &state.join("workers")].map(|directory| fs::set_permissions(directory, mode.clone()));
        results.into_iter().reduce(Result::or).transpose()?;

        if let Some(base) = &detection.capabilities.cgroup {
            let groups = base.join(format!("remuda-{}", record.instance));
            fs::create_dir_all(&groups)?;
            cgroup::enable_memory_accounting_below(&groups);
            record.former_groups.extend(record.groups.replace(groups.clone()));
            // Removing a cgroup fails while it has children.
            record
                .former_groups
                .retain(|former| *former != groups && fs::remove_dir(former).is_err() && former.exists());
        }

        let cgroup_dir = record.groups.as_deref().filter(|_| detection.capabilities.cgroup.is_some());
        let shares = &switches.job_defaults().shares;
        let enforcement = Enforcement::prepare(shares, &detection.capabilities, cgroup_dir, &record.instance)?;

        // Write only if something changed. The agent must be able to start on a full disk, so that its cleaning can
        // free space.
        if before.as_ref() != Some(&record) {
            record::write(&file, &record)?;
        }

        let state_fd = covering_mounts::open_directory(&state)?;
        let operator_mounts = Mutex::new(record::read(&state.join("mounted.json"))?.unwrap_or_default());
        let host = Self {
            archive: Archive::new(&state, launcher.output_bytes(), switches.job_defaults().output_kept),
            state,
            switches: switches.clone(),
            detection,
            later_detection: OnceLock::new(),
            launcher,
            record,
            state_fd,
            operator_mounts,
            served_workers: Mutex::default(),
            enforcement,
            distance: Arc::default(),
            networks: isolation::Networks::default(),
            folder_claims: folder_claims::FolderClaims::default(),
            cleaned_jobs: last_job::CleanedJobs::default(),
            free_space_peaks: FreeSpacePeaks::default(),
        };
        host.record_operator_mounts(&host.state.join("workers"))?;
        Ok(Arc::new(host))
    }

    /// Returns the host's capabilities.
    pub(crate) fn capabilities(&self) -> &Capabilities {
        &self.detection().capabilities
    }

    /// Returns the estimator of round-trip time and clock skew. The session updates it, and health checks read it.
    pub(crate) fn distance(&self) -> Arc<Distance> {
        Arc::clone(&self.distance)
    }

    /// Returns the paths of `worker`, given as `pools/{pool}/workers/{worker}`, and creates its directories if they are
    /// missing.
    pub(crate) fn roots(self: &Arc<Self>, worker: &str) -> io::Result<WorkerPaths> {
        let roots = self.paths_for_worker(worker.into())?;
        if lock_ignoring_poison(&self.served_workers).insert(Arc::clone(&roots.worker)) {
            self.record_operator_mounts(&roots.folder())?;
            // Do this before the first cleaning run, because a probe may compare /etc/passwd.
            roots.name_user_on_host(None);
        }
        roots.create_directories()?;
        Ok(roots)
    }

    /// Creates the directories of a pseudo-worker, and returns its paths like [`Self::roots`]. The agent uses
    /// pseudo-workers for its own work, such as building root file system templates. [`Self::other_workers`] does not
    /// list them.
    pub(crate) fn internal_worker_paths(self: &Arc<Self>, worker: &str) -> io::Result<WorkerPaths> {
        let roots = self.paths_for_worker(worker.into())?;
        roots.create_directories()?;
        Ok(roots)
    }

    /// Returns the paths of a worker, without creating its directories.
    pub(crate) fn paths_for_worker(self: &Arc<Self>, worker: Arc<str>) -> io::Result<WorkerPaths> {
        let uid = self.uid_for_worker(&worker)?;
        let name = worker_directory_name(&worker).into();
        Ok(WorkerPaths { host: Arc::clone(self), worker, name, uid })
    }

    /// Returns all workers that this process serves except `worker`.
    ///
    /// Fails if the user ID of any of them cannot be read. Omitting that worker could let another worker's cleaning
    /// empty its directories.
    pub(crate) fn other_workers(self: &Arc<Self>, worker: &str) -> io::Result<Vec<WorkerPaths>> {
        let served_workers = lock_ignoring_poison(&self.served_workers);
        let others = served_workers.iter().filter(|other| &***other != worker);
        others.map(|other| self.paths_for_worker(Arc::clone(other))).collect()
    }

    /// Removes the agent's empty cgroups at shutdown, ignoring errors.
    pub(crate) fn dissolve(&self) {
        if let Some(groups) = &self.enforcement.memory_groups {
            let _ = Cgroup::at(groups.clone()).remove();
        }
        for groups in self.record.groups.iter().chain(&self.record.former_groups) {
            for name in cgroup::groups_in(groups).unwrap_or_default() {
                let group = Cgroup::at(groups.join(name));
                if matches!(group.populated(), Ok(false)) {
                    let _ = group.remove();
                }
            }
            let _ = fs::remove_dir(groups);
        }
    }

    /// Returns `true` unless the settings let jobs write to the whole host.
    pub(crate) fn is_protected(&self) -> bool {
        self.switches.protects_host()
    }

    /// Returns the agent's state directory.
    pub(crate) fn state(&self) -> &Path {
        &self.state
    }

    /// Returns the archive of ended jobs.
    pub(crate) fn archive(&self) -> &Archive {
        &self.archive
    }

    /// Returns `true` if the output of ended jobs is archived. It is not if retention is zero, or if jobs are not
    /// contained and could read the archive.
    pub(crate) fn archives_job_output(&self) -> bool {
        let Capabilities { own_uid, namespaces, .. } = self.capabilities();
        (*own_uid || *namespaces) && !self.job_defaults().output_kept.is_zero()
    }

    /// Returns `true` if jobs are prevented from gaining privileges. That is the case unless the operator has disabled
    /// the `own-uid` capability, which gives each worker a dedicated user.
    pub(crate) fn restricts_privileges(&self) -> bool {
        self.switches.allows("own-uid")
    }

    /// Returns `true` if workers have been assigned CPUs, but the host lacks the `cpuset` controller that would prevent
    /// their jobs from using others.
    pub(crate) fn lacks_cpuset(&self) -> bool {
        self.enforcement.lacks_cpuset
    }

    /// Returns the defaults that the operator has configured for jobs.
    pub(crate) fn job_defaults(&self) -> &JobDefaults {
        self.switches.job_defaults()
    }

    pub(crate) fn launcher(&self) -> &Launcher {
        &self.launcher
    }

    /// Returns the directory in which to create cgroups, or `None` if the host has no usable cgroup v2.
    fn cgroup_parent(&self) -> Option<&Path> {
        self.capabilities().cgroup.as_ref().and(self.record.groups.as_deref())
    }
}

/// The directories, cgroups and user ID of one worker. This is unrelated to fresh root file systems.
#[derive(Debug, Clone)]
pub struct WorkerPaths {
    host: Arc<Host>,
    worker: Arc<str>,
    name: Arc<str>,
    uid: Option<u32>,
}

impl WorkerPaths {
    /// Returns the worker's full name, `pools/{pool}/workers/{worker}`.
    pub(crate) fn worker(&self) -> &str {
        &self.worker
    }

    /// Returns the host that the worker is on.
    pub(crate) fn host(&self) -> &Arc<Host> {
        &self.host
    }

    /// Returns the dedicated user ID of the worker's jobs, or `None` if they run as the agent's user.
    pub(crate) fn uid(&self) -> Option<u32> {
        self.uid
    }

    /// Returns a number that differs from those of this agent's other workers, and most likely from those of other
    /// agents on the host.
    pub(crate) fn number_on_host(&self) -> u32 {
        let position = self.host.job_defaults().worker_position(&self.worker);
        self.uid.unwrap_or_else(|| id_ranges::hash(&self.host.record.instance) / 2 + position)
    }

    /// Returns the worker's labels and annotations.
    pub(crate) fn metadata(&self) -> WorkerMetadata {
        self.host.job_defaults().metadata(&self.worker)
    }

    /// Returns the environment variables that describe the worker to hooks and probes: its name, user ID, labels and
    /// annotations.
    pub(crate) fn worker_env_variables(&self) -> BTreeMap<String, String> {
        let uid = self.uid.unwrap_or_else(|| rustix::process::getuid().as_raw());
        let mut variables = self.host.job_defaults().metadata_variables(&self.worker);
        variables.insert("REMUDA_WORKER".to_owned(), self.worker.to_string());
        variables.insert("REMUDA_UID".to_owned(), uid.to_string());
        variables
    }

    /// Returns the directory that contains all of the worker's files.
    pub(crate) fn folder(&self) -> PathBuf {
        self.host.state.join("workers").join(&*self.name)
    }

    /// Returns the ID of the worker's pool.
    pub(crate) fn pool(&self) -> &str {
        self.worker.strip_prefix("pools/").and_then(|rest| rest.split('/').next()).unwrap_or_default()
    }

    /// Returns the directory for state that must survive cleaning.
    pub(crate) fn kept(&self) -> PathBuf {
        self.folder().join("kept")
    }

    /// Returns the directory into which files are moved before they are deleted.
    pub(crate) fn aside(&self) -> PathBuf {
        self.folder().join("aside")
    }

    /// Returns the parent directory of the worker's lease directories.
    pub(crate) fn leases(&self) -> PathBuf {
        self.folder().join("leases")
    }

    /// Returns the parent directory of the leases' `TMPDIR`s.
    pub(crate) fn temporaries(&self) -> PathBuf {
        self.folder().join("tmp")
    }

    /// Returns the paths of the lease with this epoch. They need not exist.
    pub(crate) fn lease(&self, epoch: u64) -> LeasePaths {
        LeasePaths { roots: self.clone(), epoch, execution: None }
    }

    /// Returns the epochs of this worker's leases whose directories exist on disk, in ascending order.
    pub(crate) fn epochs(&self) -> io::Result<Vec<u64>> {
        let mut epochs = Vec::new();
        for entry in fs::read_dir(self.leases())? {
            epochs.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
        }
        epochs.sort_unstable();
        Ok(epochs)
    }

    /// Returns the path of one of the pool's extra directories for this worker, by replacing `{worker}` with the
    /// worker's ID.
    pub(crate) fn extra_directory(&self, directory: &str) -> PathBuf {
        let id = self.worker.rsplit('/').next().unwrap_or(&self.worker);
        PathBuf::from(directory.replace("{worker}", id))
    }

    /// Claims these extra directories for the worker, in place of its earlier ones. Fails if another worker has one.
    pub(crate) fn claim_directories(&self, directories: &[PathBuf]) -> io::Result<()> {
        self.host.folder_claims.claim(&self.worker, directories)
    }

    /// Returns the worker's existing cgroups, each with the fencing token of the lease or cleaning run that it belongs
    /// to.
    pub(crate) fn groups(&self) -> io::Result<Vec<(u64, Cgroup)>> {
        let token = |name: &str| name.strip_prefix(&*self.name)?.strip_prefix('-')?.parse::<u64>().ok();
        let mut groups = Vec::new();
        for base in self.host.record.groups.iter().chain(&self.host.record.former_groups) {
            let names = cgroup::groups_in(base)?;
            groups.extend(names.iter().filter_map(|name| Some((token(name)?, Cgroup::at(base.join(name))))));
        }
        groups.sort_unstable_by_key(|(token, _)| *token);
        Ok(groups)
    }

    /// Returns the cgroup for the lease or cleaning run with this fencing token, or `None` if the host has no usable
    /// cgroup v2.
    pub(crate) fn group(&self, token: u64) -> Option<Cgroup> {
        let base = self.host.cgroup_parent()?;
        let below = |base: &Path| Cgroup::at(base.join(format!("{}-{token}", self.name)));
        self.host.record.former_groups.iter().map(|former| below(former)).find(Cgroup::exists).or(Some(below(base)))
    }

    /// Returns the start of the path at which a subreaper of the lease or cleaning run with this token records itself.
    pub(crate) fn subreaper_record_prefix(&self, token: u64) -> PathBuf {
        subreaper::record_prefix(&self.host.state.join(SUBREAPER_DIRECTORY), &self.name, token)
    }

    /// Returns the records of the worker's subreapers that have not finished.
    pub(crate) fn subreapers(&self) -> io::Result<Vec<subreaper::Record>> {
        subreaper::list_records(&self.host.state.join(SUBREAPER_DIRECTORY), &self.name)
    }

    /// Returns the value of the [`MARK`] environment variable, which identifies the processes of the lease or cleaning
    /// run with this fencing token.
    pub(crate) fn mark(&self, token: u64) -> String {
        format!("{}/{}/{token}", self.host.record.instance, self.name)
    }

    /// Returns the `NAME=value` prefix by which the processes of this worker's jobs and cleaning runs are recognized.
    /// It matches the [`MARK`] variable in their environments.
    pub(crate) fn process_marker_prefix(&self) -> Vec<u8> {
        format!("{MARK}={}/{}/", self.host.record.instance, self.name).into_bytes()
    }
}

/// The directories and cgroup of one lease on this host, or of one command (an *execution*) that runs under that lease.
#[derive(Debug, Clone)]
pub(crate) struct LeasePaths {
    roots: WorkerPaths,
    epoch: u64,
    /// The ID of the execution, or `None` for the lease's main command.
    execution: Option<Arc<str>>,
}

impl LeasePaths {
    /// Returns the lease's epoch.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the paths of the lease's worker.
    pub(crate) fn roots(&self) -> &WorkerPaths {
        &self.roots
    }

    /// Returns the paths of the execution with this ID under the same lease, or of the lease's main command if `id` is
    /// `None`.
    #[must_use]
    pub(crate) fn execution(&self, id: Option<&str>) -> Self {
        Self { execution: id.map(Arc::from), ..self.clone() }
    }

    /// Returns the ID of the execution, or `None` for the lease's main command.
    pub(crate) fn execution_id(&self) -> Option<&str> {
        self.execution.as_deref()
    }

    /// Returns the lease's directory, which contains its records, its output and the job's own directories.
    pub(crate) fn folder(&self) -> PathBuf {
        self.roots.leases().join(self.epoch.to_string())
    }

    /// Returns the directory that contains this command's state files and its stored input and output.
    pub(crate) fn records(&self) -> PathBuf {
        match &self.execution {
            None => self.folder(),
            Some(id) => self.executions().join(&**id),
        }
    }

    /// Returns the directory that has a subdirectory for each additional command that was started under the lease with
    /// an ID.
    pub(crate) fn executions(&self) -> PathBuf {
        self.folder().join("executions")
    }

    /// Returns the job's working directory.
    pub(crate) fn work(&self) -> PathBuf {
        self.folder().join("work")
    }

    /// Returns the directory of the cache that the lease holds.
    pub(crate) fn cache(&self) -> PathBuf {
        self.folder().join("cache")
    }

    /// Returns the [`PROJECT_UNUSED_MARKER`] of the lease's cache.
    pub(crate) fn project_origin(&self) -> PathBuf {
        self.cache().join(PROJECT_UNUSED_MARKER)
    }

    /// Returns the job's `HOME` directory.
    pub(crate) fn home(&self) -> PathBuf {
        self.folder().join("home")
    }

    /// Returns the job's `XDG_RUNTIME_DIR`.
    pub(crate) fn run(&self) -> PathBuf {
        self.folder().join("run")
    }

    /// Returns the job's `TMPDIR`. It is outside the lease's directory, because a different cleaning step removes it.
    pub(crate) fn tmp(&self) -> PathBuf {
        self.roots.temporaries().join(self.epoch.to_string())
    }

    pub(crate) fn group(&self) -> Option<Cgroup> {
        self.roots.group(self.epoch)
    }

    pub(crate) fn mark(&self) -> String {
        self.roots.mark(self.epoch)
    }
}

/// Returns the path of the file in which a job with this working directory can declare its worker unfit.
pub(crate) fn outcome_file(work: &Path) -> PathBuf {
    work.join(JOB_OUTCOME_FILE.to_str().expect("the name is ASCII"))
}

/// Converts `pools/{pool}/workers/{worker}` to the file name `pool.worker`, percent-encoding any unsafe bytes.
fn worker_directory_name(worker: &str) -> String {
    let short = worker.strip_prefix("pools/").unwrap_or(worker).replacen("/workers/", ".", 1);
    let mut name = String::with_capacity(short.len());
    for (index, byte) in short.bytes().enumerate() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' => name.push(char::from(byte)),
            b'.' if index > 0 => name.push('.'),
            _ => name.push_str(&format!("%{byte:02x}")),
        }
    }
    name
}

#[cfg(test)]
pub(crate) mod fixtures;

#[cfg(test)]
mod tests;
