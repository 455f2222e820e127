//! What a supervisor gets from the agent: the spec, and the folders that it finds made.
//!
//! Everything in the lease's folder is the agent's, but for the folders of the job's own in it: their user may write in
//! them, and cannot replace them, since the folder above is the agent's. So no record can be forged by a job that has a
//! user of its own.
//!
//! Invariants
//! * All that a supervisor does follows from its spec, whatever the agent that wrote it has become.
//!
//! Never here: starting anything.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use rustix::fs::{Gid, Mode, Uid};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::{JobSpec, TerminalSize, VISIT_MARK, commands, terminal};
use crate::config::is_reserved_variable;
use crate::host::{LeasePaths, MARK, Roots, ShortPaths, outcome_file, reach};
use crate::os::process::Id;
use crate::os::{open, process, record};
use crate::sandbox;
use crate::sandbox::root::{self, RootPlace, RootSpec};
use crate::sandbox::view::PRIVATE;
use crate::sandbox::{Containment, Launcher, ProcessSpec, View, user_names};
use crate::transfer::{RESULTS_LIMIT_VARIABLE, Task};

/// Folders of a desktop user's programs: below HOME, whatever the agent's own environment says.
const XDG: [(&str, &str); 4] = [
    ("XDG_CACHE_HOME", ".cache"),
    ("XDG_CONFIG_HOME", ".config"),
    ("XDG_DATA_HOME", ".local/share"),
    ("XDG_STATE_HOME", ".local/state"),
];

/// What is kept of a terminal's output: who presses Ctrl-C must not wait until what was printed before has arrived.
const TERMINAL_BYTES: u64 = 1 << 20;

/// The results of a detached job are output that nobody reads until later. They may be so many times as large as any other.
const RESULTS_STREAMS: u64 = 8;
/// Extra room for results that overshoot their limit. Without it the spool would drop the start of the stream, and all would be lost.
const RESULTS_SLACK: u64 = 2 << 20;

/// What the agent's helper does where it would have become the command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HelperWork {
    /// Becomes a command whose words are not all UTF-8.
    Command,
    /// Copies files.
    Copy(Task),
}

/// `spec.json`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Spec {
    pub(super) worker: String,
    pub(super) epoch: u64,
    /// The execution's id; none for the lease's own command.
    #[serde(default)]
    pub(super) execution: Option<String>,
    /// A digest of what was asked for, kept for an execution with an id.
    #[serde(default)]
    pub(super) digest: String,
    pub(super) job: String,
    pub(super) boot_id: String,
    /// Of the lease's secret. A record of an older release has none.
    #[serde(default)]
    pub(super) secret_sha256: Vec<u8>,
    pub(super) command: Vec<String>,
    /// What is done with the command's words; none to run them.
    #[serde(default)]
    pub(super) helper: Option<HelperWork>,
    env: BTreeMap<String, String>,
    pub(super) input: bool,
    #[serde(default)]
    pub(super) merge_output: bool,
    /// The size of the terminal that the command runs at, if it does.
    #[serde(default)]
    pub(super) terminal: Option<TerminalSize>,
    /// What is kept of each output stream. A record of an older release does not say.
    #[serde(default = "output_bytes")]
    pub(super) output_bytes: u64,
    work: PathBuf,
    /// The pool's further folders, as they are for this worker.
    #[serde(default)]
    folders: Vec<PathBuf>,
    /// The group to make and to enter; none where the host has none.
    pub(super) group: Option<PathBuf>,
    /// A record of an older release has none.
    #[serde(default)]
    pub(super) containment: Containment,
}

impl Spec {
    /// The program, as the caller named it.
    pub(super) fn program(&self) -> &str {
        self.command.first().map_or("", String::as_str)
    }

    /// What is to be started, for the lease with this folder; `grouped`: in the lease's group. `root`: the first process of its
    /// fresh root.
    pub(super) fn process_spec(&self, lease: &Path, grouped: bool, root: Option<Id>) -> io::Result<ProcessSpec> {
        let command = match &self.helper {
            None => self.command.clone(),
            Some(HelperWork::Command) => words(&Launcher::again().as_job(&self.command, None)?),
            Some(HelperWork::Copy(task)) => words(&Launcher::again().as_job(&self.command, Some(*task))?),
        };
        Ok(ProcessSpec {
            command,
            env: self.env.clone(),
            work: self.work.clone(),
            group: self.group.clone().filter(|_| grouped),
            containment: self.containment.clone(),
            terminal: self.terminal.is_some(),
            is_own: self.helper.is_some(),
            shared: root.is_none().then(|| lease.join(NAMESPACES)),
            joins: root,
        })
    }
}

/// A command of our own, which is UTF-8.
fn words(command: &Command) -> Vec<String> {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy().into_owned()).collect()
}

fn output_bytes() -> u64 {
    sandbox::OUTPUT_BYTES
}

/// What the first execution of a lease was given, and the others share.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Rooms {
    #[serde(default)]
    folders: Vec<PathBuf>,
    #[serde(default)]
    containment: Containment,
}

/// The file that has it where the first execution had an id; else it is a part of `spec.json`.
const ROOMS: &str = "rooms.json";

/// In the lease's folder: which namespaces its executions share.
const NAMESPACES: &str = "namespaces";

fn rooms(lease: &LeasePaths) -> Option<Rooms> {
    // One that cannot be read was cut by a power failure, and nothing is left to share.
    let read = |name: &str| record::read::<Rooms>(&lease.folder().join(name)).ok().flatten();
    read(ROOMS).or_else(|| read("spec.json"))
}

/// Whether an execution of the lease was prepared before: then what is in the job's folders may be its own.
pub(crate) fn is_prepared(lease: &LeasePaths) -> io::Result<bool> {
    Ok(lease.folder().join(ROOMS).try_exists()? || lease.folder().join("spec.json").try_exists()?)
}

/// The containment that an execution has: that of the lease's first, or else with folders that are made now.
pub(super) fn containment(lease: &LeasePaths, folders: &[PathBuf], root: Option<RootPlace>) -> io::Result<Containment> {
    if let Some(Rooms { mut containment, .. }) = rooms(lease) {
        if let Some(view) = containment.view.as_mut().filter(|view| view.short_paths.is_empty()) {
            // The environment names these paths. A record of 23df20b does not, and its namespaces cannot be entered.
            let ways = lease.ways();
            (view.home, view.short_paths) = (ways.home, ways.ends);
        }
        return Ok(containment);
    }
    let containment = match root {
        Some(root) => make_rooms_in(lease, root)?,
        None => make_rooms(lease, folders)?,
    };
    if lease.execution_id().is_some() {
        let rooms = Rooms { folders: folders.to_vec(), containment: containment.clone() };
        record::write_unsynced(&lease.folder().join(ROOMS), &rooms)?;
    }
    Ok(containment)
}

/// The spec of an execution.
pub(super) fn of(
    lease: &LeasePaths,
    job: &JobSpec,
    folders: Vec<PathBuf>,
    containment: Containment,
) -> io::Result<Spec> {
    // Those that the first execution has: this one may enter its view.
    let ways = match (&containment.root, &containment.view) {
        (Some(_), _) => {
            let [work, home, run, tmp] = [root::WORK, root::HOME, "/run", "/tmp"].map(PathBuf::from);
            ShortPaths { work, home, run, tmp, ends: Vec::new() }
        }
        (None, Some(view)) => ShortPaths::ending(view.short_paths.clone(), lease),
        (None, None) => lease.ways(),
    };
    let mut env = environment(lease, job, &folders, &ways, containment.root.as_ref().map(|root| &root.spec))?;
    let mut output_bytes = lease.roots().host().launcher().output_bytes();
    if lease.execution_id() == Some(commands::RESULTS) {
        let limit = output_bytes.saturating_mul(RESULTS_STREAMS);
        env.insert(RESULTS_LIMIT_VARIABLE.to_owned(), limit.to_string());
        output_bytes = limit.saturating_add(RESULTS_SLACK);
    }
    Ok(Spec {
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
        output_bytes: if job.terminal.is_some() { output_bytes.min(TERMINAL_BYTES) } else { output_bytes },
        work: if job.folder.is_empty() { ways.work } else { ways.work.join(&job.folder) },
        folders,
        group: lease.group().map(|group| group.path().to_path_buf()),
        containment,
    })
}

/// The variables that every user of a machine has.
fn usual_environment(roots: &Roots, ways: &ShortPaths) -> io::Result<BTreeMap<String, String>> {
    let path = std::env::var("PATH").unwrap_or_else(|_| "/usr/local/bin:/usr/bin:/bin".to_owned());
    let (home, user) = (text(&ways.home)?, user_names::name_of(roots.uid()));
    let mut env: BTreeMap<String, String> = [
        ("PATH", if roots.uid().is_some() { path_for_others(&path) } else { path }),
        // In a file of the job's own: daemons keep tickets by user id, for the next job to find.
        ("KRB5CCNAME", format!("FILE:{home}/.krb5cc")),
        ("HOME", home),
        ("XDG_RUNTIME_DIR", text(&ways.run)?),
        ("LOGNAME", user.clone()),
        ("USER", user),
        ("SHELL", user_names::SHELL.to_owned()),
        // The same on every host, and there without any package.
        ("LANG", "C.UTF-8".to_owned()),
    ]
    .map(|(name, value)| (name.to_owned(), value))
    .into();
    for (name, folder) in XDG {
        env.insert(name.to_owned(), text(&ways.home.join(folder))?);
    }
    Ok(env)
}

/// What a job finds in its environment: what every user of a machine has, then what the operator gives, then what the caller
/// gives, then what is true in any case.
fn environment(
    lease: &LeasePaths,
    job: &JobSpec,
    folders: &[PathBuf],
    ways: &ShortPaths,
    root: Option<&RootSpec>,
) -> io::Result<BTreeMap<String, String>> {
    let roots = lease.roots();
    let mut env = root.map_or_else(|| usual_environment(roots, ways), |root| Ok(root.env.clone()))?;
    if root.is_some() && job.terminal.is_none() {
        // Else a package such as tzdata waits for an answer.
        env.insert("DEBIAN_FRONTEND".to_owned(), "noninteractive".to_owned());
    }
    if job.terminal.is_some() {
        // The usual prompt has the user, the host and the path, and says nothing of the worker. Bash reads its settings after PS1.
        let worker = roots.worker().rsplit('/').next().unwrap_or_default();
        env.insert("PS1".to_owned(), format!("{worker}$ "));
        env.insert("PROMPT_COMMAND".to_owned(), format!("PS1='{worker}:\\W\\$ '; unset PROMPT_COMMAND"));
    }
    let given = roots.host().job_defaults().env(roots.worker()).into_iter().chain(job.env.clone());
    env.extend(given.filter(|(name, _)| !is_reserved_variable(name)));
    if job.terminal.is_some()
        && let Some(name) = env.get("TERM").and_then(|name| terminal::stand_in(name, &ways.home, root))
    {
        env.insert("TERM".to_owned(), name.to_owned());
    }
    env.extend(roots.host().job_defaults().about(roots.worker()));
    let named: Result<Vec<String>, _> = folders.iter().map(|folder| text(folder)).collect();
    let is_apart = root.is_some_and(|root| root.size_bytes > 0);
    let ours = [
        ("TMPDIR", text(&ways.tmp)?),
        ("REMUDA_WORKER", roots.worker().to_owned()),
        ("REMUDA_EPOCH", lease.epoch().to_string()),
        ("REMUDA_JOB", job.job.clone()),
        ("REMUDA_FOLDER", text(&ways.work)?),
        ("REMUDA_OUTCOME", if is_apart { root::SEPARATE_OUTCOME_FILE.to_owned() } else { text(&outcome_file(&ways.work))? }),
        ("REMUDA_FOLDERS", named?.join(":")),
        (MARK, lease.mark()),
    ];
    env.extend(ours.map(|(name, value)| (name.to_owned(), value)));
    env.extend(job.visit.clone().map(|mark| (VISIT_MARK.to_owned(), mark)));
    Ok(env)
}

/// A search path without the folders that another user may not enter: looking there for a command would be refused, and
/// an absent command be reported as one that may not be run.
pub(crate) fn path_for_others(path: &str) -> String {
    let closed = |part: &Path| fs::metadata(part).is_ok_and(|found| found.is_dir() && found.mode() & 0o001 == 0);
    let open = path.split(':').filter(|folder| !Path::new(folder).ancestors().any(closed));
    open.collect::<Vec<_>>().join(":")
}

fn text(path: &Path) -> io::Result<String> {
    let text = path.to_str().ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "a folder's name is not UTF-8"));
    text.map(str::to_owned)
}

/// Makes the job's folders, and says how it is contained in them. To be repeated as long as no job has begun.
pub(super) fn make_rooms(lease: &LeasePaths, folders: &[PathBuf]) -> io::Result<Containment> {
    let host = lease.roots().host();
    let uid = lease.roots().uid();
    fs::create_dir_all(lease.folder())?;
    if uid.is_some() && !host.capabilities().namespaces {
        // In namespaces of its own it has another way to its folders.
        let roots = lease.roots();
        for folder in [roots.folder(), roots.leases(), roots.temporaries(), lease.folder()] {
            sandbox::enterable(&folder)?;
        }
    }
    reach::note(lease.roots())?;
    let own = [lease.work(), lease.home(), lease.run(), lease.tmp()];
    for room in &own {
        fs::create_dir_all(room)?;
        sandbox::hand_over(room, uid)?;
    }
    let shown = [own.to_vec(), give_folders(lease.roots(), folders, uid)?].concat();
    let ways = lease.ways();
    let view = host.capabilities().namespaces.then(|| View {
        hidden: host.state().to_path_buf(),
        shown,
        private: lease.folder(),
        home: ways.home,
        short_paths: ways.ends,
    });
    if view.is_some() {
        for (_, name) in PRIVATE {
            let room = lease.folder().join(name);
            fs::create_dir_all(&room)?;
            let mode = Mode::RWXU | Mode::RWXG | Mode::RWXO | Mode::SVTX;
            rustix::fs::chmod(&room, mode)?;
        }
    }
    Ok(Containment {
        uid,
        privileges: host.closes_privileges(),
        keyrings: host.capabilities().keyrings,
        view,
        groups: host.job_defaults().groups(lease.roots().worker()),
        processes: Some(host.job_defaults().processes()),
        memory: lease.roots().memory_limit(),
        root: None,
    })
}

/// The same for a job with this fresh root.
fn make_rooms_in(lease: &LeasePaths, root: RootPlace) -> io::Result<Containment> {
    for room in [lease.work(), lease.home()] {
        fs::create_dir_all(&room)?;
        sandbox::hand_over(&room, Some(root.spec.ids))?;
    }
    // As in a container: the job's other users, such as that of a database, read the project. Those of the host do not get so far.
    rustix::fs::chmod(lease.folder(), Mode::RWXU)?;
    rustix::fs::chmod(lease.work(), Mode::from_raw_mode(0o755))?;
    let (uid, memory) = (lease.roots().uid(), root.spec.memory.clone());
    Ok(Containment { uid, memory, root: Some(Box::new(root)), ..Containment::default() })
}

/// Gives the further folders to a job's user; those that are there then.
pub(crate) fn give_folders(roots: &Roots, folders: &[PathBuf], uid: Option<u32>) -> io::Result<Vec<PathBuf>> {
    let mut there = Vec::new();
    for folder in folders {
        if further(folder, uid, roots.host().capabilities().openat2)? {
            there.push(folder.clone());
        }
    }
    Ok(there)
}

/// Gives a further folder to the worker's user, whose alone it is; makes it if only it is missing. False: it is not there.
fn further(folder: &Path, uid: Option<u32>, openat2: bool) -> io::Result<bool> {
    let Some(uid) = uid else { return Ok(folder.is_dir()) };
    let (above, name) = (folder.parent().unwrap_or(Path::new("/")), folder.file_name().unwrap_or(OsStr::new(".")));
    let Some(above) = open::open_folder(above, openat2)? else { return Ok(false) };
    match rustix::fs::mkdirat(above.as_fd(), name, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST | Errno::ROFS | Errno::ACCESS | Errno::PERM) => {}
        Err(error) => return Err(error.into()),
    }
    let Some(opened) = open::open_folder(folder, openat2)? else { return Ok(false) };
    match rustix::fs::fchown(&opened, Some(Uid::from_raw(uid)), Some(Gid::from_raw(uid))) {
        // A filesystem that is read-only, or whose owners are decided elsewhere: the operator knows what may be
        // written there.
        Ok(()) | Err(Errno::PERM | Errno::ROFS | Errno::INVAL) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// The further folders that a lease's job was given; none if nothing was started, or if its record cannot be read.
pub(crate) fn folders(lease: &LeasePaths) -> Vec<PathBuf> {
    rooms(lease).map(|rooms| rooms.folders).unwrap_or_default()
}

/// A lease on record whose job has these folders; nothing is started.
#[cfg(test)]
pub(crate) fn lease_with_folders_in_a_test(lease: &LeasePaths, folders: &[&str]) {
    fs::create_dir_all(lease.folder()).unwrap();
    let folders = folders.iter().map(PathBuf::from).collect();
    let spec = of(lease, &JobSpec::default(), folders, Containment::default()).unwrap();
    record::write(&lease.folder().join("spec.json"), &spec).unwrap();
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_search_path_leads_only_where_others_may_go() {
        let place = tempfile::tempdir().unwrap();
        let [open, closed] = ["open", "closed"].map(|name| place.path().join(name).join("bin"));
        fs::create_dir_all(&open).unwrap();
        fs::create_dir_all(&closed).unwrap();
        fs::set_permissions(place.path(), fs::Permissions::from_mode(0o755)).unwrap();
        fs::set_permissions(closed.parent().unwrap(), fs::Permissions::from_mode(0o700)).unwrap();
        let path = format!("{}:{}:/usr/bin:/not/there", closed.display(), open.display());
        assert_eq!(path_for_others(&path), format!("{}:/usr/bin:/not/there", open.display()));
    }
}
