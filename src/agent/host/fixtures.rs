//! Test fixtures that provide a host with real processes, directories and cgroups in a temporary directory.
//!
//! The test executable doubles as the helper binary. [`helper`] is a test that does nothing unless its last argument is
//! a helper task.
//!
//! # Invariants
//!
//! * When a [`TestHost`] is dropped, the processes that its test started are killed and its cgroups are removed.

use std::path::Path;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::*;
use crate::config::AgentConfig;
use crate::os::process::Pid;
use crate::supervisor::{ExecutionState, JobSpec};
use crate::{cleanup, supervisor};

/// The timeout for anything that a test waits for.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn helper() {
    if std::env::args().next_back().is_some_and(|last| last.starts_with('{')) {
        // Exit directly, so that libtest does not print its summary.
        let ended = crate::helper::supervisor_main();
        std::process::exit(if ended == std::process::ExitCode::SUCCESS { 0 } else { 1 });
    }
}

/// The arguments that make the test executable run only [`helper`].
const HELPER_ARGS: [&str; 5] = ["--exact", "host::fixtures::helper", "--nocapture", "--test-threads=1", "--"];

/// Returns a launcher that starts supervisors by running [`helper`].
pub(crate) fn launcher() -> Launcher {
    Launcher::new(std::env::current_exe().unwrap(), HELPER_ARGS)
}

/// Copies an executable by running `cp`.
///
/// If this process wrote the file, a child forked by another thread could briefly inherit the writable descriptor, and
/// executing the file would fail.
pub(crate) fn copy_program(from: &str, to: &Path) {
    assert!(std::process::Command::new("cp").arg(from).arg(to).status().unwrap().success());
}

/// A test fixture with one worker on a temporary host.
pub(crate) struct TestHost {
    /// A directory outside the state directory, for files that cleaning must not touch.
    pub(crate) outside: PathBuf,
    pub(crate) roots: WorkerPaths,
    folder: Option<TempDir>,
}

impl TestHost {
    /// Creates a fixture with the named host capabilities disabled.
    pub(crate) fn without(disabled_capabilities: &[&str]) -> Self {
        Self::in_directory(tempfile::tempdir().unwrap(), disabled_capabilities)
    }

    /// Creates a fixture without containment, so that jobs see the host's directories and process IDs. Used to test the
    /// cleanup of such jobs.
    pub(crate) fn uncontained(disabled_capabilities: &[&str]) -> Self {
        Self::without(&[disabled_capabilities, &["own-uid", "namespaces"]].concat())
    }

    /// Creates a fixture in a directory that every user can traverse.
    pub(crate) fn in_traversable_directory(disabled_capabilities: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::set_permissions(directory.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        Self::in_directory(directory, disabled_capabilities)
    }

    /// Creates a fixture in `/dev/shm` if possible, for tests with large trees that would be slow to create on disk.
    pub(crate) fn in_memory_without(disabled_capabilities: &[&str]) -> Self {
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        Self::in_directory(directory.unwrap(), disabled_capabilities)
    }

    /// Creates a fixture in a temporary directory below `parent_directory`.
    pub(crate) fn within(parent_directory: &Path, disabled_capabilities: &[&str]) -> Self {
        Self::in_directory(tempfile::tempdir_in(parent_directory).unwrap(), disabled_capabilities)
    }

    /// Creates a fixture whose helper processes start with signals ignored, as under `nohup`.
    pub(crate) fn with_ignored_signals(disabled_capabilities: &[&str]) -> Self {
        Self::with_shell_prelude(r#"trap "" HUP INT TERM WINCH"#, disabled_capabilities)
    }

    /// Creates a fixture whose helper processes are started by a shell that first runs `line`.
    pub(crate) fn with_shell_prelude(line: &str, disabled_capabilities: &[&str]) -> Self {
        let test = std::env::current_exe().unwrap().display().to_string();
        let exec = format!(r#"{line}; exec "$0" "$@""#);
        let launcher = Launcher::new("sh", [&["-c", &exec, &test][..], &HELPER_ARGS].concat());
        Self::launched_by(
            launcher,
            tempfile::tempdir().unwrap(),
            &Switches::without(disabled_capabilities.iter().copied()).unwrap(),
        )
    }

    /// Creates a fixture with the job defaults from `config`, in a directory that every user can traverse.
    pub(crate) fn with_job_defaults(config: &AgentConfig, disabled_capabilities: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::set_permissions(directory.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        let switches = Switches::without(disabled_capabilities.iter().copied()).unwrap();
        Self::launched_by(launcher(), directory, &switches.with_job_defaults(JobDefaults::from_config(config).unwrap()))
    }

    /// Creates a fixture whose state directory has been populated by `fill`, as if by an earlier release.
    pub(crate) fn with_existing_state(
        parent_directory: &Path,
        disabled_capabilities: &[&str],
        fill: impl FnOnce(&Path),
    ) -> Self {
        let directory = tempfile::tempdir_in(parent_directory).unwrap();
        fs::set_permissions(directory.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        fs::create_dir(directory.path().join("state")).unwrap();
        fill(&directory.path().join("state"));
        Self::in_directory(directory, disabled_capabilities)
    }

    fn in_directory(directory: TempDir, disabled_capabilities: &[&str]) -> Self {
        Self::launched_by(launcher(), directory, &Switches::without(disabled_capabilities.iter().copied()).unwrap())
    }

    fn launched_by(launcher: Launcher, directory: TempDir, switches: &Switches) -> Self {
        let outside = fs::canonicalize(directory.path()).unwrap().join("outside");
        fs::create_dir(&outside).unwrap();
        let host = Host::open(&directory.path().join("state"), switches, launcher).unwrap();
        let roots = host.roots("pools/ci/workers/w-1").unwrap();
        Self { outside, roots, folder: Some(directory) }
    }

    /// Reopens the host with the named capabilities disabled, as a restarted agent would, and returns the same worker.
    pub(crate) fn reopen(&self, disabled_capabilities: &[&str]) -> WorkerPaths {
        let switches = Switches::without(disabled_capabilities.iter().copied()).unwrap();
        let host = Host::open(self.roots.host().state(), &switches, launcher()).unwrap();
        host.roots(self.roots.worker()).unwrap()
    }

    /// Returns two fixtures without containment, one without cgroups and one with. The second is omitted if the host
    /// has no cgroups, which is an error in CI.
    pub(crate) fn with_and_without_cgroups() -> Vec<Self> {
        let mut benches = vec![Self::uncontained(&["cgroup"])];
        let grouped = Self::uncontained(&[]);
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

impl Drop for TestHost {
    fn drop(&mut self) {
        cleanup::kill_and_unmount_for_test(&self.roots);
        self.roots.host().dissolve();
        if let Some(groups) = &self.roots.host().record.groups {
            assert!(std::thread::panicking() || !groups.exists(), "groups are left at {}", groups.display());
        }
        if let Some(users) = self.roots.host().users() {
            users.release_claim();
        }
        self.folder.take().map(TempDir::close);
    }
}

/// Reports that a test is skipped. Panics when running as root in CI, where no test may be skipped.
pub(crate) fn skip(reason: &str) {
    let strict = std::env::var_os("CI").is_some() && rustix::process::geteuid().is_root();
    assert!(!strict, "may not be skipped here: {reason}");
    eprintln!("skipped: {reason}");
}

/// Waits until `condition` returns `true`. Panics after [`TEST_TIMEOUT`].
pub(crate) async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Waits for a job to write a PID to `file`, and returns it.
pub(crate) async fn wait_for_pid_file(file: &Path) -> Pid {
    let read = || fs::read_to_string(file).ok().filter(|text| text.ends_with('\n'));
    wait_until(&format!("{}", file.display()), || read().is_some()).await;
    read().unwrap().trim().parse().unwrap()
}

/// Like [`wait_for_pid_file`], but also waits until the process has executed `sleep`. Until then, it still has the
/// environment, files and signal handlers of its shell.
pub(crate) async fn wait_for_sleeping_pid(file: &Path) -> Pid {
    let pid = wait_for_pid_file(file).await;
    wait_until("the sleep", || matches!(crate::os::process::read(pid), Ok(Some(process)) if process.name == b"sleep"))
        .await;
    pid
}

pub(crate) async fn wait_for_exit(lease: &LeasePaths) -> supervisor::Exit {
    wait_until("the job's end", || {
        !matches!(supervisor::execution_state(lease).unwrap(), ExecutionState::Running { .. })
    })
    .await;
    match supervisor::execution_state(lease).unwrap() {
        ExecutionState::Ended(exit) => exit,
        other => panic!("{other:?}"),
    }
}

/// Returns the mask of standard signals that are ignored or blocked according to this `/proc/self/status`.
pub(crate) fn ignored_signal_mask(status: &str) -> u64 {
    let masks = status.lines().filter_map(|line| line.strip_prefix("SigIgn:").or(line.strip_prefix("SigBlk:")));
    let masks: Vec<_> = masks.map(|mask| u64::from_str_radix(mask.trim(), 16).unwrap()).collect();
    assert!(!masks.is_empty(), "{status}");
    // Mask out the higher signals, which the C library reserves for itself.
    masks.iter().fold(0, |all, mask| all | mask) & ((1 << 31) - 1)
}

pub(crate) fn is_alive(pid: Pid) -> bool {
    matches!(crate::os::process::read(pid), Ok(Some(process)) if process.is_alive())
}
