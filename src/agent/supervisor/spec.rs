//! Prepares what a supervisor needs from the agent: the execution's spec and the job's directories.
//!
//! Everything in a lease's directory belongs to the agent, except the job's own subdirectories. The job's user can
//! write in those but cannot replace them, since the agent owns their parent. A job with a dedicated user therefore
//! cannot forge any record.
//!
//! # Invariants
//!
//! * A supervisor's behavior depends only on its spec, whatever happens to the agent that wrote it.

mod entered;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use rustix::fs::{AtFlags, Gid, Mode, Uid};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::{
    JobSpec, TerminalSize, TimeLimit, VISITOR_PROCESS_ENV_VARIABLE, accessible_search_path, commands, package_managers,
    sccache, terminal,
};
use crate::config::is_reserved_variable;
use crate::host::{LeasePaths, MARK, ShortPaths, WorkerPaths, job_access, outcome_file};
use crate::os::process::Id;
use crate::os::{open, process, record};
use crate::sandbox;
use crate::sandbox::root::{self, Image, LeaseRootFs};
use crate::sandbox::view::PRIVATE_DIRECTORIES;
use crate::sandbox::{Containment, FilesystemView, Launcher, ProcessSpec, user_names};
use crate::transfer::{CACHE_VARIABLE, JOB_START_VARIABLE, ORIGIN_VARIABLE, RESULTS_LIMIT_VARIABLE, Task};

/// The longest directory that leaves room for `/tmux-UID/default` in the path of a Unix socket.
const MAX_TMUX_DIRECTORY_BYTES: usize = 83;

/// The directory for lock files, which all jobs share so that they can take turns at a device.
const LOCK_DIRECTORY: &str = "/run/lock";

/// The XDG base directories, relative to HOME. They are set regardless of the agent's own environment.
const XDG_DIRECTORIES: [(&str, &str); 4] = [
    ("XDG_CACHE_HOME", ".cache"),
    ("XDG_CONFIG_HOME", ".config"),
    ("XDG_DATA_HOME", ".local/share"),
    ("XDG_STATE_HOME", ".local/state"),
];

/// The amount of terminal output to buffer. It is small so that pressing Ctrl-C does not mean waiting for a long
/// backlog.
const TERMINAL_OUTPUT_BYTES: u64 = 1 << 20;

/// The size limit of a detached job's result files, as a multiple of the usual output limit. The results are stored as
/// output and read later.
const RESULT_FILES_LIMIT_FACTOR: u64 = 8;
/// The number of bytes by which the output stream that stores a detached job's result files may exceed their size
/// limit. Without this margin, a small overshoot would drop the start of the stream, and all files would be lost.
const RESULT_FILES_MARGIN_BYTES: u64 = 2 << 20;

/// A built-in task that the agent's helper runs instead of directly executing a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HelperWork {
    /// Executes a command whose arguments are not all valid UTF-8.
    Command,
    /// Copies files.
    Copy(Task),
}

/// Everything that a supervisor needs to run one command, stored as `spec.json`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExecutionSpec {
    pub(super) worker: String,
    pub(super) epoch: u64,
    /// The execution ID, or `None` for the lease's main command.
    #[serde(default)]
    pub(super) execution: Option<String>,
    /// A digest of the request that started the command, used to recognize retries. It is kept for commands with an ID.
    #[serde(default)]
    pub(super) digest: String,
    pub(super) job: String,
    pub(super) boot_id: String,
    /// The SHA-256 hash of the lease's secret. It is empty in records from older releases.
    #[serde(default)]
    pub(super) secret_sha256: Vec<u8>,
    pub(super) command: Vec<String>,
    /// The task, such as a file copy, that the agent's helper program runs on `command`, or `None` to execute it
    /// directly.
    #[serde(default)]
    pub(super) helper: Option<HelperWork>,
    env: BTreeMap<String, String>,
    pub(super) input: bool,
    #[serde(default)]
    pub(super) merge_output: bool,
    /// The size of the command's terminal, if it has one.
    #[serde(default)]
    pub(super) terminal: Option<TerminalSize>,
    #[serde(default)]
    pub(super) piped_input: bool,
    #[serde(default)]
    pub(super) time_limit: Option<TimeLimit>,
    #[serde(default)]
    pub(super) stop_grace: Duration,
    #[serde(default)]
    pub(super) skips_late_output: bool,
    /// The number of bytes kept of each output stream. Records from older releases get the default.
    #[serde(default = "output_bytes")]
    pub(super) output_bytes: u64,
    work: PathBuf,
    /// The pool's extra directories, resolved for this worker.
    #[serde(default)]
    folders: Vec<PathBuf>,
    /// The cgroup to create and enter, or `None` if the host has no cgroups.
    pub(super) group: Option<PathBuf>,
    /// Where the supervisor records itself if the job gets no other boundary (see `os::subreaper`).
    #[serde(default)]
    pub(super) subreaper_record: Option<PathBuf>,
    /// The job's isolation settings. Records from older releases get the default.
    #[serde(default)]
    pub(super) containment: Containment,
}

impl ExecutionSpec {
    /// Returns the program's name as the client gave it.
    pub(super) fn program(&self) -> &str {
        self.command.first().map_or("", String::as_str)
    }

    /// Builds the command line, environment and isolation settings with which the supervisor starts the command's
    /// process.
    ///
    /// `lease` is the lease's directory, `has_cgroup` says whether to use the lease's cgroup, and `root` is the first
    /// process of its fresh root.
    pub(super) fn process_spec(&self, lease: &Path, has_cgroup: bool, root: Option<Id>) -> io::Result<ProcessSpec> {
        let command = match &self.helper {
            None => self.command.clone(),
            Some(HelperWork::Command) => {
                command_line(&Launcher::reexecuting_current_process().command_in_job_sandbox(&self.command, None)?)
            }
            Some(HelperWork::Copy(task)) => command_line(
                &Launcher::reexecuting_current_process().command_in_job_sandbox(&self.command, Some(*task))?,
            ),
        };
        Ok(ProcessSpec {
            command,
            env: self.env.clone(),
            work: self.work.clone(),
            group: self.group.clone().filter(|_| has_cgroup),
            containment: self.containment.clone(),
            terminal: self.terminal.is_some(),
            is_own: self.helper.is_some(),
            shared: root.is_none().then(|| lease.join(NAMESPACES_FILE)),
            joins: root,
        })
    }
}

/// Returns the program and arguments of a helper command, which are always UTF-8.
fn command_line(command: &Command) -> Vec<String> {
    let command_line = std::iter::once(command.get_program()).chain(command.get_args());
    command_line.map(|word| word.to_string_lossy().into_owned()).collect()
}

fn output_bytes() -> u64 {
    sandbox::DEFAULT_OUTPUT_BYTES
}

/// The directories and isolation settings of a lease's first command, which its later commands share.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SharedLeaseSetup {
    #[serde(default)]
    folders: Vec<PathBuf>,
    #[serde(default)]
    containment: Containment,
}

/// The file that stores the directories and isolation settings of a lease's first command, if that command had an ID.
/// Otherwise they are read from `spec.json`.
const SHARED_LEASE_SETUP_FILE: &str = "rooms.json";

/// The file in a lease's directory that identifies the namespaces that its commands share.
const NAMESPACES_FILE: &str = "namespaces";

/// Makes a lease's next command create new namespaces, because a directory that the old ones show has been replaced. No
/// command may be running.
pub(crate) fn forget_shared_namespaces(lease: &LeasePaths) -> io::Result<()> {
    fs::remove_file(lease.folder().join(NAMESPACES_FILE))
}

fn read_shared_lease_setup(lease: &LeasePaths) -> Option<SharedLeaseSetup> {
    // An unreadable record was truncated by a power cut, after which there is nothing left to share.
    let read = |name: &str| record::read::<SharedLeaseSetup>(&lease.folder().join(name)).ok().flatten();
    read(SHARED_LEASE_SETUP_FILE).or_else(|| read("spec.json"))
}

/// Returns when the lease's first command was prepared, as a time since the Unix epoch. It comes from the file system's
/// clock, so it can be compared with the times of the job's files.
fn job_start_time(lease: &LeasePaths) -> Option<Duration> {
    let written_at = |name: &str| fs::metadata(lease.folder().join(name)).and_then(|record| record.modified()).ok();
    written_at(SHARED_LEASE_SETUP_FILE).or_else(|| written_at("spec.json"))?.duration_since(UNIX_EPOCH).ok()
}

/// Returns `true` if a command of this lease has been prepared before, in which case the job's directories may contain
/// its files.
pub(crate) fn has_prepared_execution(lease: &LeasePaths) -> io::Result<bool> {
    Ok(lease.folder().join(SHARED_LEASE_SETUP_FILE).try_exists()? || lease.folder().join("spec.json").try_exists()?)
}

/// Returns the isolation settings for a command. Reuses those of the lease's first command, or creates the job's
/// directories if this is the first.
pub(super) fn containment_for_execution(
    lease: &LeasePaths,
    directories: &[PathBuf],
    root: Option<LeaseRootFs>,
    job: &JobSpec,
) -> io::Result<Containment> {
    let caller = job.entered.as_ref().map(|entered| &entered.caller);
    if let Some(SharedLeaseSetup { mut containment, .. }) = read_shared_lease_setup(lease) {
        if containment.caller.as_ref().map(|first| first.uid) != caller.map(|caller| caller.uid) {
            return Err(io::Error::other("the job's earlier commands ran as another user"));
        }
        if let Some(caller) = caller {
            return Ok(Containment { caller: Some(Box::new(caller.clone())), ..containment });
        }
        if let Some(view) = containment.view.as_mut().filter(|view| view.short_paths.is_empty()) {
            // The environment refers to these paths. Records written by commit 23df20b lack them, and their namespaces
            // cannot be joined.
            let paths = lease.short_paths();
            (view.home, view.short_paths) = (paths.home, paths.ends);
        }
        // The network ends with the agent, unless a command is running in it.
        containment.network =
            containment.network.and_then(|keeper| process::is_alive(keeper).then_some(keeper).or(job.network));
        return Ok(containment);
    }

    let containment = match (caller, root) {
        (Some(caller), _) => entered::create_directories(lease, directories, caller, job)?,
        (None, Some(root)) => create_job_directories_for_root(lease, root)?,
        (None, None) => create_job_directories(lease, directories, job)?,
    };
    if lease.execution_id().is_some() {
        let shared_setup = SharedLeaseSetup { folders: directories.to_vec(), containment: containment.clone() };
        record::write_unsynced(&lease.folder().join(SHARED_LEASE_SETUP_FILE), &shared_setup)?;
    }
    Ok(containment)
}

/// Builds the specification from which a supervisor runs a command.
pub(super) fn build_execution_spec(
    lease: &LeasePaths,
    job: &JobSpec,
    directories: Vec<PathBuf>,
    containment: Containment,
) -> io::Result<ExecutionSpec> {
    // Use the first execution's paths, since this one may join its view.
    let paths = match (&containment.root, &containment.view) {
        (Some(_), _) => {
            let [work, home, run, tmp] =
                [root::WORK_DIRECTORY, root::HOME_DIRECTORY, "/run", "/tmp"].map(PathBuf::from);
            ShortPaths { work, home, run, tmp, ends: Vec::new() }
        }
        (None, Some(view)) => ShortPaths::from_links(view.short_paths.clone(), lease),
        (None, None) => lease.short_paths(),
    };

    let (mut env, work) = if job.entered.is_some() {
        entered::environment_and_directory(lease, job, &directories, &containment)?
    } else {
        let work = if job.folder.is_empty() { paths.work.clone() } else { paths.work.join(&job.folder) };
        (build_job_environment(lease, job, &directories, &paths, &containment)?, work)
    };
    let mut output_bytes = lease.roots().host().launcher().output_bytes();
    if lease.execution_id() == Some(commands::RESULTS_EXECUTION_ID) {
        let limit = output_bytes.saturating_mul(RESULT_FILES_LIMIT_FACTOR);
        env.insert(RESULTS_LIMIT_VARIABLE.to_owned(), limit.to_string());
        output_bytes = limit.saturating_add(RESULT_FILES_MARGIN_BYTES);
    }
    if job.helper == Some(HelperWork::Copy(Task::Project)) {
        env.insert(CACHE_VARIABLE.to_owned(), job.cache.clone());
        env.insert(ORIGIN_VARIABLE.to_owned(), fs::read_to_string(lease.project_origin()).unwrap_or_default());
    }
    if job.helper == Some(HelperWork::Copy(Task::Results)) {
        env.extend(job_start_time(lease).map(|time| (JOB_START_VARIABLE.to_owned(), time.as_nanos().to_string())));
    }

    Ok(ExecutionSpec {
        worker: lease.roots().worker().to_owned(),
        epoch: lease.epoch(),
        execution: lease.execution_id().map(str::to_owned),
        digest: job.digest.clone(),
        job: job.job.clone(),
        boot_id: process::boot_id()?,
        secret_sha256: job.secret_sha256.clone(),
        command: job.command.clone(),
        helper: job.helper.clone(),
        env,
        input: job.input,
        merge_output: job.merge_output,
        terminal: job.terminal,
        piped_input: job.piped_input,
        time_limit: job.time_limit,
        stop_grace: job.stop_grace,
        skips_late_output: job.skips_late_output,
        output_bytes: if job.terminal.is_some() { output_bytes.min(TERMINAL_OUTPUT_BYTES) } else { output_bytes },
        work,
        folders: directories,
        group: lease.group().map(|group| group.path().to_path_buf()),
        subreaper_record: Some(lease.roots().subreaper_record_prefix(lease.epoch())),
        containment,
    })
}

/// Returns the standard environment variables of a user session, such as `HOME` and `PATH`. `tools` lists the
/// directories that are mounted into the job, which stay in `PATH` even if the job's user cannot enter their parents.
fn standard_environment(
    worker_paths: &WorkerPaths,
    paths: &ShortPaths,
    tools: &[PathBuf],
) -> io::Result<BTreeMap<String, String>> {
    let path = std::env::var("PATH").unwrap_or_else(|_| "/usr/local/bin:/usr/bin:/bin".to_owned());
    let home = path_to_string(&paths.home)?;
    let user = user_names::user_name(worker_paths.uid());

    let mut env: BTreeMap<String, String> = [
        ("PATH", if worker_paths.uid().is_some() { accessible_search_path(&path, tools) } else { path }),
        // Keep Kerberos tickets in the job's own file, because daemons cache them by uid, where the next job would find
        // them.
        ("KRB5CCNAME", format!("FILE:{home}/.krb5cc")),
        ("HOME", home),
        ("XDG_RUNTIME_DIR", path_to_string(&paths.run)?),
        ("LOGNAME", user.clone()),
        ("USER", user),
        ("SHELL", user_names::LOGIN_SHELL.to_owned()),
        // This locale is the same on every host and needs no package.
        ("LANG", "C.UTF-8".to_owned()),
    ]
    .map(|(name, value)| (name.to_owned(), value))
    .into();

    for (name, directory) in XDG_DIRECTORIES {
        env.insert(name.to_owned(), path_to_string(&paths.home.join(directory))?);
    }
    Ok(env)
}

/// Returns the variables of a job's container image, if it has one, overridden by those in the agent's settings.
pub(crate) fn configured_environment(worker_paths: &WorkerPaths, image: Option<&Image>) -> BTreeMap<String, String> {
    let defaults = worker_paths.host().job_defaults();
    match image {
        Some(image) => image.env.clone().into_iter().chain(defaults.env_in_image(worker_paths.worker())).collect(),
        None => defaults.env(worker_paths.worker()),
    }
}

/// Builds a job's environment. In increasing order of precedence, it has the standard variables, the image's, the
/// operator's, the client's, and those that Remuda always sets.
fn build_job_environment(
    lease: &LeasePaths,
    job: &JobSpec,
    directories: &[PathBuf],
    paths: &ShortPaths,
    containment: &Containment,
) -> io::Result<BTreeMap<String, String>> {
    let roots = lease.roots();
    let root = containment.root.as_ref().map(|root| &root.spec);
    let tools = containment.view.as_ref().map(|view| view.tools.as_slice()).unwrap_or_default();
    let mut env = root.map_or_else(|| standard_environment(roots, paths, tools), |root| Ok(root.env.clone()))?;

    if root.is_some() || containment.view.is_some() {
        let home = path_to_string(&paths.home)?;
        env.extend(package_managers::variables(&home, &lease.work(), &job.folder, &job.command));
    }
    if root.is_some() && job.terminal.is_none() {
        // Otherwise, packages such as tzdata wait for interactive input.
        env.insert("DEBIAN_FRONTEND".to_owned(), "noninteractive".to_owned());
    }

    if job.terminal.is_some() {
        // Show the worker's name, which the usual prompt lacks. PROMPT_COMMAND is needed because Bash's startup files
        // override PS1.
        let worker = roots.worker().rsplit('/').next().unwrap_or_default();
        env.insert("PS1".to_owned(), format!("{worker}$ "));
        env.insert("PROMPT_COMMAND".to_owned(), format!("PS1='{worker}:\\W\\$ '; unset PROMPT_COMMAND"));
    }

    let image = root.and_then(|root| root.image.as_ref());
    let given = configured_environment(roots, image).into_iter().chain(job.env.clone());
    env.extend(given.filter(|(name, _)| !is_reserved_variable(name)));
    match root {
        None => {
            sccache::set_server_address(&mut env, roots, &paths.run);
            // tmux ignores TMPDIR, and would hand the job's commands to the server of the agent's user.
            let directory = paths.run.display().to_string();
            if roots.uid().is_none() && directory.len() <= MAX_TMUX_DIRECTORY_BYTES {
                env.entry("TMUX_TMPDIR".to_owned()).or_insert(directory);
            }
        }
        // Every user of a fresh root can write to its /tmp.
        Some(root) if !root.network.is_own => sccache::set_server_address(&mut env, roots, &paths.tmp),
        Some(_) => {}
    }
    if job.terminal.is_some()
        && let Some(name) = env.get("TERM").and_then(|name| terminal::fallback_term(name, &paths.home, root))
    {
        env.insert("TERM".to_owned(), name.to_owned());
    }

    let has_own_disk = root.is_some_and(|root| root.size_bytes > 0);
    let outcome = if has_own_disk { root::OUTCOME_FILE_FOR_SEPARATE_DISK.into() } else { outcome_file(&paths.work) };
    env.extend(lease_variables(lease, &job.job, directories, &paths.work, &outcome)?);
    env.insert("TMPDIR".to_owned(), path_to_string(&paths.tmp)?);
    env.extend(job.visit.clone().map(|mark| (VISITOR_PROCESS_ENV_VARIABLE.to_owned(), mark)));
    Ok(env)
}

/// Returns the variables that describe a lease to its job. `outcome` is the file for declaring the worker unfit.
fn lease_variables(
    lease: &LeasePaths,
    job: &str,
    directories: &[PathBuf],
    work: &Path,
    outcome: &Path,
) -> io::Result<BTreeMap<String, String>> {
    let roots = lease.roots();
    let named: Result<Vec<String>, _> = directories.iter().map(|directory| path_to_string(directory)).collect();
    let ours = [
        ("REMUDA_WORKER", roots.worker().to_owned()),
        ("REMUDA_EPOCH", lease.epoch().to_string()),
        ("REMUDA_JOB", job.to_owned()),
        ("REMUDA_FOLDER", path_to_string(work)?),
        ("REMUDA_OUTCOME", path_to_string(outcome)?),
        ("REMUDA_FOLDERS", named?.join(":")),
        (MARK, lease.mark()),
    ];

    let mut variables = roots.host().job_defaults().metadata_variables(roots.worker());
    variables.extend(ours.map(|(name, value)| (name.to_owned(), value)));
    Ok(variables)
}

fn path_to_string(path: &Path) -> io::Result<String> {
    let text =
        path.to_str().ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "a directory path is not valid UTF-8"));
    text.map(str::to_owned)
}

/// Creates the job's directories and returns its isolation settings. Safe to retry until a job has started.
pub(super) fn create_job_directories(
    lease: &LeasePaths,
    directories: &[PathBuf],
    job: &JobSpec,
) -> io::Result<Containment> {
    let host = lease.roots().host();
    let uid = lease.roots().uid();
    fs::create_dir_all(lease.folder())?;

    if uid.is_some() && !host.capabilities().namespaces {
        // Without namespaces, the job reaches its directories through the agent's, so those must be traversable.
        let roots = lease.roots();
        for folder in [roots.folder(), roots.leases(), roots.temporaries(), lease.folder()] {
            sandbox::make_traversable(&folder)?;
        }
    }

    let is_read_only = job.isolation.enforced && host.is_protected();
    if !(is_read_only && host.capabilities().namespaces) {
        job_access::record_job_access(lease.roots())?;
    }
    let own = [lease.work(), lease.home(), lease.run(), lease.tmp()];
    for directory in &own {
        fs::create_dir_all(directory)?;
        sandbox::chown_to_job_user(directory, uid)?;
    }

    let shown = [own.to_vec(), chown_extra_directories(lease.roots(), directories, uid)?].concat();
    let paths = lease.short_paths_for_cache(&job.cache);
    lease.roots().name_user_on_host(Some(&paths.home));
    let shared = host.job_defaults().shared_paths.iter().cloned().chain([PathBuf::from(LOCK_DIRECTORY)]);
    let shared: Vec<_> =
        shared.filter(|path| job.isolation.enforced && path.parent().is_some() && path.exists()).collect();
    let writable = (is_read_only && !host.capabilities().namespaces).then(|| [&shown[..], &shared].concat());
    let view = host.capabilities().namespaces.then(|| FilesystemView {
        hidden: host.state().to_path_buf(),
        shown,
        private: lease.folder(),
        home: paths.home,
        short_paths: paths.ends,
        tools: host.job_defaults().tools(),
        hidden_devices: lease.roots().hidden_devices(),
        folders: Vec::new(),
        is_read_only,
        shared,
        guarded: guarded_paths(job),
    });

    if view.is_some() {
        create_private_directories(lease)?;
    }

    Ok(Containment {
        uid,
        privileges: host.restricts_privileges(),
        keyrings: host.capabilities().keyrings,
        view,
        writable,
        network: job.network,
        groups: host.job_defaults().groups(lease.roots().worker()),
        processes: Some(host.job_defaults().process_limit()),
        memory: lease.roots().memory_limit(),
        cpus: lease.roots().cpu_limit(),
        ..Containment::default()
    })
}

/// Returns the paths that must be read-only for a job, even if it may change the host.
fn guarded_paths(job: &JobSpec) -> Vec<PathBuf> {
    job.isolation.guarded.iter().filter(|_| job.isolation.enforced).map(PathBuf::from).collect()
}

/// Creates the directories that a job with namespaces sees as /tmp and /var/tmp.
fn create_private_directories(lease: &LeasePaths) -> io::Result<()> {
    for (_, name) in PRIVATE_DIRECTORIES {
        let directory = lease.folder().join(name);
        fs::create_dir_all(&directory)?;
        rustix::fs::chmod(&directory, Mode::RWXU | Mode::RWXG | Mode::RWXO | Mode::SVTX)?;
    }
    Ok(())
}

/// Creates the directories of a job that runs in a fresh root file system, and returns its isolation settings.
fn create_job_directories_for_root(lease: &LeasePaths, root: LeaseRootFs) -> io::Result<Containment> {
    for directory in [lease.work(), lease.home()] {
        fs::create_dir_all(&directory)?;
        sandbox::chown_to_job_user(&directory, Some(root.spec.ids))?;
    }
    // As in a container, the job's other users, such as a database's, can read the project. Host users cannot get past
    // the lease's directory.
    rustix::fs::chmod(lease.folder(), Mode::RWXU)?;
    rustix::fs::chmod(lease.work(), Mode::from_raw_mode(0o755))?;
    let uid = lease.roots().uid();
    let memory = root.spec.memory.clone();
    Ok(Containment { uid, memory, cpus: root.spec.cpus.clone(), root: Some(Box::new(root)), ..Containment::default() })
}

/// Makes a job's user the owner of the extra directories that its pool configures, and returns those that exist.
pub(crate) fn chown_extra_directories(
    worker_paths: &WorkerPaths,
    directories: &[PathBuf],
    uid: Option<u32>,
) -> io::Result<Vec<PathBuf>> {
    let mut existing = Vec::new();
    for directory in directories {
        if chown_extra_directory(directory, uid.zip(uid), worker_paths.host().capabilities().openat2)? {
            existing.push(directory.clone());
        }
    }
    Ok(existing)
}

/// Gives an extra directory to the user and group in `owner`, creating it if its parent exists. Returns `false` if the
/// directory does not exist.
fn chown_extra_directory(directory: &Path, owner: Option<(u32, u32)>, openat2: bool) -> io::Result<bool> {
    if owner.is_none() && directory.is_dir() {
        return Ok(true);
    }

    let parent = directory.parent().unwrap_or(Path::new("/"));
    let name = directory.file_name().unwrap_or(OsStr::new("."));
    let Some(parent) = open::open_directory(parent, openat2)? else { return Ok(false) };
    match rustix::fs::mkdirat(parent.as_fd(), name, Mode::RWXU) {
        // Between jobs, the directory belongs to the owner of its parent, who may want to put a job's inputs there.
        Ok(()) => {
            let status = rustix::fs::fstat(&parent)?;
            let (uid, gid) = (Uid::from_raw(status.st_uid), Gid::from_raw(status.st_gid));
            let _ = rustix::fs::chownat(&parent, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW);
        }
        Err(Errno::EXIST | Errno::ROFS | Errno::ACCESS | Errno::PERM) => {}
        Err(error) => return Err(error.into()),
    }

    let Some((uid, gid)) = owner else { return Ok(directory.is_dir()) };
    let Some(opened) = open::open_directory(directory, openat2)? else { return Ok(false) };
    match rustix::fs::fchown(&opened, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid))) {
        // The filesystem is read-only or manages owners elsewhere. Its permissions are up to the operator.
        Ok(()) | Err(Errno::PERM | Errno::ROFS | Errno::INVAL) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Returns the extra directories that a lease's job was given. The list is empty if nothing was started or the record
/// cannot be read.
pub(crate) fn extra_directories(lease: &LeasePaths) -> Vec<PathBuf> {
    read_shared_lease_setup(lease).map(|shared_setup| shared_setup.folders).unwrap_or_default()
}

/// Writes the spec of a job with these extra directories, without starting it.
#[cfg(test)]
pub(crate) fn write_spec_for_test(lease: &LeasePaths, directories: &[&str]) {
    fs::create_dir_all(lease.folder()).unwrap();
    let directories = directories.iter().map(PathBuf::from).collect();
    let spec = build_execution_spec(lease, &JobSpec::default(), directories, Containment::default()).unwrap();
    record::write(&lease.folder().join("spec.json"), &spec).unwrap();
}
