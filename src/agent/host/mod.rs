//! What the agent owns on its host: a folder and a group per worker and lease, whose names follow from both.
//!
//! Whatever a lease leaves behind is found again by name after any restart: its folder, its TMPDIR, its cgroup, and its
//! mark, an environment variable that every process of the lease inherits. The mark begins with an id drawn once per state
//! folder, since several agents may share a host and call their workers alike.
//!
//! ```text
//! <state>/host.json                          the id, and the folder that the cgroups are in
//! <state>/users.json                         the users of the workers' jobs (see `user_ids`)
//! <state>/l/, <state>/t/                     short ways to the folders of jobs (see `short_paths`)
//! <state>/templates/                         what fresh roots are made from (see `roots`)
//! <state>/jobs/                              commands and output of ended jobs (see `archive`)
//! <state>/mounted.json                       mounts at the workers' folders that were there before their first job
//! <state>/workers/<pool.worker>/leases/<epoch>/{work, home, run, private, ...records}      tmp/<epoch>      aside/<what is being removed>
//!                                              executions/<id>/{...records}
//!                               kept/        what must outlive cleaning; everything else here belongs to a lease
//! ```
//!
//! Invariants
//! * Paths are canonical: mounts, marks and open files are compared with them.
//! * Two workers never share a folder, nor two leases.
//! * Nothing is made in a folder that a job mounted over a worker's.
//!
//! Never here: starting and ending anything.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CStr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::os::cgroup::Cgroup;
use crate::os::memory_limit::MemoryLimit;
use crate::os::mounts::Stacks;
use crate::os::{cgroup, memory_limit, record};
use crate::sandbox::{JobDefaults, Launcher};

pub(crate) mod archive;
pub mod capability;
mod covers;
mod detection;
mod distance;
mod id_ranges;
pub mod oom;
mod oom_log;
pub(crate) mod reach;
mod root_ids;
mod short_paths;
mod user_ids;

use archive::Archive;
use capability::{Capabilities, Switches};
use covers::locked;
use detection::Detection;

pub use distance::Distance;
pub(crate) use short_paths::ShortPaths;

/// The variable by which processes of a lease, or of a cleaning run, are known.
pub const MARK: &str = "REMUDA_LEASE_MARK";

/// In a job's working folder, the file in which it may declare its worker unfit (see `cleanup::marker`).
pub(crate) const OUTCOME: &CStr = c".remuda-outcome";

/// The agent's own parts of a worker's folder.
const PARTS: [&str; 4] = ["leases", "tmp", "aside", "kept"];

/// This host, as one agent uses it.
#[derive(Debug)]
pub struct Host {
    state: PathBuf,
    switches: Switches,
    /// What was found out at the start.
    detection: Detection,
    /// The same, where something that has passed since was in the way then.
    later_detection: OnceLock<Detection>,
    launcher: Launcher,
    record: Record,
    /// The state folder as it was opened; a mount over it does not change what this stands for.
    anchor: OwnedFd,
    /// Mounts at `workers` and at the workers' folders that are the operator's; kept in `mounted.json`.
    given: Mutex<Stacks>,
    /// The workers that this process serves, by full name.
    known: Mutex<BTreeSet<Arc<str>>>,
    /// Where the workers' groups of cgroup v1 are, if that limits their memory.
    memory_groups: Option<PathBuf>,
    /// How far the replicas are, as the agent's heartbeats tell.
    distance: Arc<Distance>,
    archive: Archive,
}

/// What must be the same after a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// Random: marks this agent's leases, as others may run on this host.
    instance: String,
    /// Where this agent's cgroups are.
    #[serde(default)]
    groups: Option<PathBuf>,
}

impl Host {
    /// Makes or finds what the agent keeps below `state`, and tries what the host can do.
    ///
    /// Only one agent at a time may have a state folder open; holding the lock is the caller's.
    pub fn open(state: &Path, switches: &Switches, launcher: Launcher) -> io::Result<Arc<Self>> {
        fs::create_dir_all(state.join("workers"))?;
        let state = fs::canonicalize(state)?;
        let file = state.join("host.json");
        let before = record::read::<Record>(&file)?;
        let fresh = || Record { instance: uuid::Uuid::new_v4().simple().to_string(), groups: None };
        let mut record = before.clone().unwrap_or_else(fresh);
        let preferred = record.groups.as_deref().and_then(Path::parent);
        let detection = Detection::detect_host(&state, &record.instance, preferred, switches, &launcher)?;
        if let Some(base) = &detection.capabilities.cgroup {
            let groups = base.join(format!("remuda-{}", record.instance));
            fs::create_dir_all(&groups)?;
            cgroup::account_memory_below(&groups);
            record.groups = Some(groups);
        }
        let is_limited = record.groups.as_deref().filter(|_| detection.capabilities.cgroup.is_some());
        let mut memory_groups = None;
        if switches.job_defaults().memory.is_some() && !is_limited.is_some_and(cgroup::limits_memory) {
            let own = memory_limit::own_v1_group().filter(|_| detection.capabilities.root);
            let lacks = "job_memory_bytes needs cgroups with the memory controller: systemd gives that from 254 on";
            let own = own.ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, lacks))?;
            memory_groups = Some(own.join(format!("remuda-{}", record.instance)));
        }
        // Not written without need: an agent must be able to start on a full disk, which its cleaning empties.
        if before.as_ref() != Some(&record) {
            record::write(&file, &record)?;
        }
        let anchor = covers::open(&state)?;
        let given = Mutex::new(record::read(&state.join("mounted.json"))?.unwrap_or_default());
        let known = Mutex::default();
        let host = Self {
            archive: Archive::new(&state, launcher.output_bytes(), switches.job_defaults().output_kept),
            state,
            switches: switches.clone(),
            detection,
            later_detection: OnceLock::new(),
            launcher,
            record,
            anchor,
            given,
            known,
            memory_groups,
            distance: Arc::default(),
        };
        host.record_operator_mounts(&host.state.join("workers"))?;
        Ok(Arc::new(host))
    }

    /// What it can do.
    pub fn capabilities(&self) -> &Capabilities {
        &self.detection().capabilities
    }

    /// How far the replicas are: set by the agent's session, read by checks.
    pub fn distance(&self) -> Arc<Distance> {
        Arc::clone(&self.distance)
    }

    /// The folders of `worker` (`pools/{pool}/workers/{worker}`), made if they are absent.
    pub fn roots(self: &Arc<Self>, worker: &str) -> io::Result<Roots> {
        let roots = self.roots_of(worker.into())?;
        if locked(&self.known).insert(Arc::clone(&roots.worker)) {
            self.record_operator_mounts(&roots.folder())?;
        }
        roots.make()?;
        Ok(roots)
    }

    /// The same for work of the agent's own that is like a worker's. It is not among [`Self::others`].
    pub(crate) fn unlisted_roots(self: &Arc<Self>, worker: &str) -> io::Result<Roots> {
        let roots = self.roots_of(worker.into())?;
        roots.make()?;
        Ok(roots)
    }

    fn roots_of(self: &Arc<Self>, worker: Arc<str>) -> io::Result<Roots> {
        let uid = self.user_of(&worker)?;
        let name = folder_name(&worker).into();
        Ok(Roots { host: Arc::clone(self), worker, name, uid })
    }

    /// The other workers that this process serves. An error if the user of one cannot be read: were it left out, another's
    /// cleaning could empty its folders.
    pub(crate) fn others(self: &Arc<Self>, worker: &str) -> io::Result<Vec<Roots>> {
        let known = locked(&self.known);
        let others = known.iter().filter(|other| &***other != worker);
        others.map(|other| self.roots_of(Arc::clone(other))).collect()
    }

    /// Removes the cgroups that are empty. For an agent that leaves; best effort.
    pub fn dissolve(&self) {
        if let Some(groups) = &self.memory_groups {
            let _ = Cgroup::at(groups.clone()).remove();
        }
        let Some(groups) = &self.record.groups else { return };
        for name in cgroup::groups_in(groups).unwrap_or_default() {
            let group = Cgroup::at(groups.join(name));
            if matches!(group.populated(), Ok(false)) {
                let _ = group.remove();
            }
        }
        let _ = fs::remove_dir(groups);
    }

    /// The agent's own folder.
    pub(crate) fn state(&self) -> &Path {
        &self.state
    }

    /// What is kept of ended jobs.
    pub(crate) fn archive(&self) -> &Archive {
        &self.archive
    }

    /// Whether ended jobs go there. Not where the next one could read them: it has the agent's user, and sees the agent's folder.
    pub(crate) fn keeps_output(&self) -> bool {
        let Capabilities { own_uid, namespaces, .. } = self.capabilities();
        (*own_uid || *namespaces) && !self.job_defaults().output_kept.is_zero()
    }

    /// Whether jobs are kept from gaining rights: always, unless the operator wants them to be the agent's user in full.
    pub(crate) fn closes_privileges(&self) -> bool {
        self.switches.allows("own-uid")
    }

    /// What the operator gives jobs.
    pub(crate) fn job_defaults(&self) -> &JobDefaults {
        self.switches.job_defaults()
    }

    pub(crate) fn launcher(&self) -> &Launcher {
        &self.launcher
    }

    /// The folder in which new groups are made; none where the host has no usable cgroup v2.
    fn groups_for_new(&self) -> Option<&Path> {
        self.capabilities().cgroup.as_ref().and(self.record.groups.as_deref())
    }
}

/// What belongs to one worker.
#[derive(Debug, Clone)]
pub struct Roots {
    host: Arc<Host>,
    worker: Arc<str>,
    name: Arc<str>,
    uid: Option<u32>,
}

impl Roots {
    /// The worker, `pools/{pool}/workers/{worker}`.
    pub fn worker(&self) -> &str {
        &self.worker
    }

    /// The host.
    pub fn host(&self) -> &Arc<Host> {
        &self.host
    }

    /// The user of the worker's jobs, and of nothing else; none where they have the agent's.
    pub(crate) fn uid(&self) -> Option<u32> {
        self.uid
    }

    /// The memory that the worker's job may have; none for the host's.
    pub(crate) fn memory_limit(&self) -> Option<MemoryLimit> {
        let v1 = self.host.memory_groups.as_ref().map(|groups| groups.join(&*self.name));
        self.host.job_defaults().memory.map(|bytes| MemoryLimit { bytes, v1 })
    }

    /// What hooks and probes are told of the worker: its name, the user of its jobs, its labels and its annotations.
    pub(crate) fn variables(&self) -> BTreeMap<String, String> {
        let uid = self.uid.unwrap_or_else(|| rustix::process::getuid().as_raw());
        let mut variables = self.host.job_defaults().about(&self.worker);
        variables.insert("REMUDA_WORKER".to_owned(), self.worker.to_string());
        variables.insert("REMUDA_UID".to_owned(), uid.to_string());
        variables
    }

    /// The folder that holds everything of the worker.
    pub fn folder(&self) -> PathBuf {
        self.host.state.join("workers").join(&*self.name)
    }

    /// The worker's pool.
    pub(crate) fn pool(&self) -> &str {
        self.worker.strip_prefix("pools/").and_then(|rest| rest.split('/').next()).unwrap_or_default()
    }

    /// For what must outlive cleaning.
    pub fn kept(&self) -> PathBuf {
        self.folder().join("kept")
    }

    /// Where folders are moved to before they are removed.
    pub fn aside(&self) -> PathBuf {
        self.folder().join("aside")
    }

    /// The folder of the leases' folders.
    pub fn leases(&self) -> PathBuf {
        self.folder().join("leases")
    }

    /// The folder of the leases' TMPDIRs.
    pub fn temporaries(&self) -> PathBuf {
        self.folder().join("tmp")
    }

    /// The lease with this epoch; nothing of it need exist.
    pub fn lease(&self, epoch: u64) -> LeasePaths {
        LeasePaths { roots: self.clone(), epoch, execution: None }
    }

    /// Epochs of the leases that have a folder, sorted.
    pub fn epochs(&self) -> io::Result<Vec<u64>> {
        let mut epochs = Vec::new();
        for entry in fs::read_dir(self.leases())? {
            epochs.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
        }
        epochs.sort_unstable();
        Ok(epochs)
    }

    /// Where a further folder of the pool's is for this worker: `{worker}` in it becomes the worker's id.
    pub fn further(&self, folder: &str) -> PathBuf {
        let id = self.worker.rsplit('/').next().unwrap_or(&self.worker);
        PathBuf::from(folder.replace("{worker}", id))
    }

    /// The groups of this worker that exist, each with the token (an epoch or a run) in its name.
    pub(crate) fn groups(&self) -> io::Result<Vec<(u64, Cgroup)>> {
        let Some(base) = self.host.record.groups.as_deref() else { return Ok(Vec::new()) };
        let token = |name: &str| name.strip_prefix(&*self.name)?.strip_prefix('-')?.parse::<u64>().ok();
        let names = cgroup::groups_in(base)?;
        let mut groups: Vec<_> =
            names.iter().filter_map(|name| Some((token(name)?, Cgroup::at(base.join(name))))).collect();
        groups.sort_unstable_by_key(|(token, _)| *token);
        Ok(groups)
    }

    /// The group of a token; none where the host has no usable cgroup v2.
    pub(crate) fn group(&self, token: u64) -> Option<Cgroup> {
        let base = self.host.groups_for_new()?;
        Some(Cgroup::at(base.join(format!("{}-{token}", self.name))))
    }

    /// The mark of a token (an epoch or a run).
    pub(crate) fn mark(&self, token: u64) -> String {
        format!("{}/{}/{token}", self.host.record.instance, self.name)
    }

    /// What the environment entry of each mark of this agent's workers begins with.
    pub(crate) fn mark_of_any(&self) -> Vec<u8> {
        format!("{MARK}={}/", self.host.record.instance).into_bytes()
    }

    /// What the environment entry of each of this worker's marks begins with.
    pub(crate) fn mark_prefix(&self) -> Vec<u8> {
        format!("{MARK}={}/{}/", self.host.record.instance, self.name).into_bytes()
    }
}

/// The paths and marks of one lease on this host, or of one of its executions.
#[derive(Debug, Clone)]
pub struct LeasePaths {
    roots: Roots,
    epoch: u64,
    /// The execution that is meant; none for the lease's own command.
    execution: Option<Arc<str>>,
}

impl LeasePaths {
    /// The lease's epoch.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The worker's.
    pub fn roots(&self) -> &Roots {
        &self.roots
    }

    /// The same lease, where the execution with this id is meant; without an id, the lease's own command.
    #[must_use]
    pub fn execution(&self, id: Option<&str>) -> Self {
        Self { execution: id.map(Arc::from), ..self.clone() }
    }

    /// The id of the execution that is meant; none for the lease's own command.
    pub fn execution_id(&self) -> Option<&str> {
        self.execution.as_deref()
    }

    /// The lease's folder: records, output, and the job's own folders in it.
    pub fn folder(&self) -> PathBuf {
        self.roots.leases().join(self.epoch.to_string())
    }

    /// The folder of the records and streams of the execution that is meant.
    pub fn records(&self) -> PathBuf {
        match &self.execution {
            None => self.folder(),
            Some(id) => self.executions().join(&**id),
        }
    }

    /// The folder of the executions that have an id.
    pub(crate) fn executions(&self) -> PathBuf {
        self.folder().join("executions")
    }

    /// The job's working folder.
    pub fn work(&self) -> PathBuf {
        self.folder().join("work")
    }

    /// The job's HOME.
    pub fn home(&self) -> PathBuf {
        self.folder().join("home")
    }

    /// The job's XDG_RUNTIME_DIR.
    pub fn run(&self) -> PathBuf {
        self.folder().join("run")
    }

    /// The job's TMPDIR; outside the lease's folder, since another step removes it.
    pub fn tmp(&self) -> PathBuf {
        self.roots.temporaries().join(self.epoch.to_string())
    }

    pub(crate) fn group(&self) -> Option<Cgroup> {
        self.roots.group(self.epoch)
    }

    pub(crate) fn mark(&self) -> String {
        self.roots.mark(self.epoch)
    }
}

/// Where a job with this working folder may declare its worker unfit.
pub(crate) fn outcome_file(work: &Path) -> PathBuf {
    work.join(OUTCOME.to_str().expect("the name is ASCII"))
}

/// `pools/{pool}/workers/{worker}` as a file name: `pool.worker`, with every byte escaped that could mean something else.
fn folder_name(worker: &str) -> String {
    let short = worker.strip_prefix("pools/").unwrap_or(worker).replacen("/workers/", ".", 1);
    let mut name = String::with_capacity(short.len());
    for (place, byte) in short.bytes().enumerate() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' => name.push(char::from(byte)),
            b'.' if place > 0 => name.push('.'),
            _ => name.push_str(&format!("%{byte:02x}")),
        }
    }
    name
}

#[cfg(test)]
pub(crate) mod trial;

#[cfg(test)]
mod tests;
