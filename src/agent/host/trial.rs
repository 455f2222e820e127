//! A host to try things on: real processes, folders and groups, in a folder of its own.
//!
//! The tests' executable serves as the binary that is executed again: [`helper`] is a test that does nothing, unless the
//! last argument is a task.
//!
//! Invariants
//! * What a test started has ended, and its groups are gone, when its bench is dropped.
//!
//! Never here: product code.

use std::path::Path;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::*;
use crate::config::AgentConfig;
use crate::os::process::Pid;
use crate::supervisor::{ExecutionState, JobSpec};
use crate::{cleanup, supervisor};

/// How long anything may take here before it counts as never.
pub(crate) const NEVER: Duration = Duration::from_secs(30);

#[test]
fn helper() {
    if std::env::args().next_back().is_some_and(|last| last.starts_with('{')) {
        // A libtest process has nothing to say at its end.
        let ended = crate::helper::supervisor_main();
        std::process::exit(if ended == std::process::ExitCode::SUCCESS { 0 } else { 1 });
    }
}

/// What makes a test's executable run [`helper`] alone.
const HELPER: [&str; 5] = ["--exact", "host::trial::helper", "--nocapture", "--test-threads=1", "--"];

/// What is run again as a supervisor: [`helper`].
pub(crate) fn launcher() -> Launcher {
    Launcher::new(std::env::current_exe().unwrap(), HELPER)
}

/// Copies an executable. Another process does it: while one of this process's threads has the file open for writing, any
/// process that another thread forks has it open too for a moment, and nobody may run it.
pub(crate) fn copy_program(from: &str, to: &Path) {
    assert!(std::process::Command::new("cp").arg(from).arg(to).status().unwrap().success());
}

/// One worker on a host of its own.
pub(crate) struct Bench {
    /// Outside the state folder; for what must stay untouched.
    pub(crate) outside: PathBuf,
    pub(crate) roots: Roots,
    folder: Option<TempDir>,
}

impl Bench {
    /// A host on which these facilities are taken as absent.
    pub(crate) fn without(names: &[&str]) -> Self {
        Self::in_folder(tempfile::tempdir().unwrap(), names)
    }

    /// The same, whose jobs are contained by nothing: for what hunts down the dirt of such jobs. They see the host's own
    /// folders and numbers.
    pub(crate) fn plain(names: &[&str]) -> Self {
        Self::without(&[names, &["own-uid", "namespaces"]].concat())
    }

    /// The same, in a folder through which every user may pass.
    pub(crate) fn in_open_folder(names: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::set_permissions(folder.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        Self::in_folder(folder, names)
    }

    /// The same, in memory if the host has a place for that: for trees whose making would wait for the disk.
    pub(crate) fn in_memory_without(names: &[&str]) -> Self {
        let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        Self::in_folder(folder.unwrap(), names)
    }

    /// The same, in a folder below `place`.
    pub(crate) fn within(place: &Path, names: &[&str]) -> Self {
        Self::in_folder(tempfile::tempdir_in(place).unwrap(), names)
    }

    /// The same, whose agent ignores signals, as one does that was started with `nohup`.
    pub(crate) fn deaf(names: &[&str]) -> Self {
        Self::started_after(r#"trap "" HUP INT TERM WINCH"#, names)
    }

    /// The same, whose agent was started by a shell that had done this.
    pub(crate) fn started_after(line: &str, names: &[&str]) -> Self {
        let test = std::env::current_exe().unwrap().display().to_string();
        let exec = format!(r#"{line}; exec "$0" "$@""#);
        let launcher = Launcher::new("sh", [&["-c", &exec, &test][..], &HELPER].concat());
        Self::launched_by(launcher, tempfile::tempdir().unwrap(), &Switches::without(names.iter().copied()).unwrap())
    }

    /// One whose operator gives jobs what these settings say. Every user may pass through its folder.
    pub(crate) fn giving(config: &AgentConfig, names: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::set_permissions(folder.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        let switches = Switches::without(names.iter().copied()).unwrap();
        Self::launched_by(launcher(), folder, &switches.with_job_defaults(JobDefaults::of(config).unwrap()))
    }

    /// The same, whose state folder `fill` has filled before.
    pub(crate) fn upgraded(place: &Path, names: &[&str], fill: impl FnOnce(&Path)) -> Self {
        let folder = tempfile::tempdir_in(place).unwrap();
        fs::set_permissions(folder.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        fs::create_dir(folder.path().join("state")).unwrap();
        fill(&folder.path().join("state"));
        Self::in_folder(folder, names)
    }

    fn in_folder(folder: TempDir, names: &[&str]) -> Self {
        Self::launched_by(launcher(), folder, &Switches::without(names.iter().copied()).unwrap())
    }

    fn launched_by(launcher: Launcher, folder: TempDir, switches: &Switches) -> Self {
        let outside = fs::canonicalize(folder.path()).unwrap().join("outside");
        fs::create_dir(&outside).unwrap();
        let host = Host::open(&folder.path().join("state"), switches, launcher).unwrap();
        let roots = host.roots("pools/ci/workers/w-1").unwrap();
        Self { outside, roots, folder: Some(folder) }
    }

    /// The same worker after its agent was started again, on a host without these facilities.
    pub(crate) fn again(&self, names: &[&str]) -> Roots {
        let switches = Switches::without(names.iter().copied()).unwrap();
        let host = Host::open(self.roots.host().state(), &switches, launcher()).unwrap();
        host.roots(self.roots.worker()).unwrap()
    }

    /// A plain host with groups and without; only the latter where there are none, which in CI must not be.
    pub(crate) fn with_and_without_groups() -> Vec<Self> {
        let mut benches = vec![Self::plain(&["cgroup"])];
        let grouped = Self::plain(&[]);
        if grouped.roots.host().capabilities().cgroup.is_some() {
            benches.push(grouped);
        } else {
            skip("no usable cgroup v2");
        }
        benches
    }

    pub(crate) async fn start(&self, epoch: u64, script: &str) -> LeasePaths {
        let lease = self.roots.lease(epoch);
        let command = ["sh", "-c", script].map(str::to_owned).to_vec();
        let spec = JobSpec { job: "j-1".to_owned(), command, ..JobSpec::default() };
        crate::worker::start_job(&lease, &spec).await.unwrap();
        lease
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        cleanup::end_all_in_a_test(&self.roots);
        self.roots.host().dissolve();
        if let Some(groups) = &self.roots.host().record.groups {
            assert!(std::thread::panicking() || !groups.exists(), "groups are left at {}", groups.display());
        }
        if let Some(users) = self.roots.host().users() {
            users.disclaim();
        }
        self.folder.take().map(TempDir::close);
    }
}

/// Skips a test for a reason; in CI, as root, nothing is skipped.
pub(crate) fn skip(why: &str) {
    let strict = std::env::var_os("CI").is_some() && rustix::process::geteuid().is_root();
    assert!(!strict, "may not be skipped here: {why}");
    eprintln!("skipped: {why}");
}

/// Waits for a condition.
pub(crate) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + NEVER;
    while !holds() {
        assert!(Instant::now() < deadline, "never: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Waits for a pid that a job writes into a file.
pub(crate) async fn pid_in(file: &Path) -> Pid {
    let read = || fs::read_to_string(file).ok().filter(|text| text.ends_with('\n'));
    until(&format!("{}", file.display()), || read().is_some()).await;
    read().unwrap().trim().parse().unwrap()
}

/// As [`pid_in`], for a `sleep`: until a new process runs its program, it has the marks, the files and the signals of the
/// shell that began it.
pub(crate) async fn sleeper_in(file: &Path) -> Pid {
    let pid = pid_in(file).await;
    until("the sleep", || matches!(crate::os::process::read(pid), Ok(Some(process)) if process.name == b"sleep")).await;
    pid
}

pub(crate) async fn ended(lease: &LeasePaths) -> supervisor::Exit {
    until("the job's end", || !matches!(supervisor::execution_state(lease).unwrap(), ExecutionState::Running { .. }))
        .await;
    match supervisor::execution_state(lease).unwrap() {
        ExecutionState::Ended(exit) => exit,
        other => panic!("{other:?}"),
    }
}

/// The standard signals that a process with this `/proc/self/status` ignores or blocks, as a mask.
pub(crate) fn ignored_in(status: &str) -> u64 {
    let masks = status.lines().filter_map(|line| line.strip_prefix("SigIgn:").or(line.strip_prefix("SigBlk:")));
    let masks: Vec<_> = masks.map(|mask| u64::from_str_radix(mask.trim(), 16).unwrap()).collect();
    assert!(!masks.is_empty(), "{status}");
    // The numbers above are the C library's own, which only it can set.
    masks.iter().fold(0, |all, mask| all | mask) & ((1 << 31) - 1)
}

pub(crate) fn lives(pid: Pid) -> bool {
    matches!(crate::os::process::read(pid), Ok(Some(process)) if process.is_alive())
}
