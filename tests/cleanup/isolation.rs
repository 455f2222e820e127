//! Runs the dirty-job tests in their own pid, mount, IPC and network namespaces, which the kernel tears down with
//! everything in them.
//!
//! A test re-executes itself through `unshare`, under a shell that is process 1 and reaps orphans. The places that jobs
//! may touch outside their worker's directories (`/tmp`, `/dev/shm` and the spools) are fresh in-memory file systems.
//! This keeps the observer's snapshots exact and protects the machine.
//!
//! ```text
//!   test ──> unshare (waits) ──> sh (process 1, reaps) ──> the same test, inside ──> server, agents, jobs
//! ```
//!
//! Cgroups are the only thing that outlives the namespaces. They are created below a cgroup of the test's own, which
//! the outer test process removes.
//!
//! # Invariants
//! * Nothing is mounted, and no job is started, outside the namespaces.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context as _, Result, bail, ensure};

/// The environment variable that tells the re-executed test that it is inside the namespaces. Its value is the path of
/// the executable under test.
const INSIDE_ENV: &str = "REMUDA_DIRT_INSIDE";
/// The environment variable that passes the test's cgroup to the re-executed test.
const CGROUP_ENV: &str = "REMUDA_DIRT_GROUP";
/// The mount point of the in-memory file system that holds all files of the test.
pub(crate) const TEST_ROOT: &str = "/mnt";
/// The system directories that are replaced by empty file systems inside the namespaces.
pub(crate) const PRIVATE_DIRS: [&str; 6] =
    ["/tmp", "/var/tmp", "/dev/shm", "/var/spool", OPTIONAL_PRIVATE_DIRS[0], OPTIONAL_PRIVATE_DIRS[1]];
/// The private directories that exist only on some machines: cron's daily jobs and systemd's units.
const OPTIONAL_PRIVATE_DIRS: [&str; 2] = ["/etc/cron.daily", "/etc/systemd/system"];
/// The mount point for POSIX message queues. The usual `/dev/mqueue` is not used, because `/dev` belongs to the
/// machine.
pub(crate) const MQUEUE_DIR: &str = "/mnt/queues";

/// Re-executes the test named `test` in new namespaces, and runs `body` there. Skips the test if namespaces are
/// unavailable, except in CI.
pub(crate) fn run_isolated(test: &str, body: impl FnOnce() -> Result<()>) {
    if std::env::var_os(INSIDE_ENV).is_some() {
        if let Err(error) = prepare().and_then(|()| body()) {
            panic!("{error:?}");
        }
        return;
    }
    if let Err(why) = check_can_isolate() {
        assert!(std::env::var_os("CI").is_none(), "this test must not be skipped in CI: {why}");
        eprintln!("skipped: {why}");
        return;
    }

    // The tests take turns, because they use one cgroup and observe the kernel's keys, which no namespace hides.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);

    // Build the executable now, while the machine's own directories are still visible.
    let program = remuda_tests::support::program::path();
    let me = std::env::current_exe().expect("a test knows its executable");
    let mut unshare = Command::new("unshare");
    unshare.args(["--pid", "--mount", "--ipc", "--net", "--fork", "--kill-child", "--mount-proc"]);
    unshare.args(["--propagation", "private", "--", "sh", "-c", "\"$@\"; exit $?", "sh"]);
    unshare.arg(me).args(["--exact", test, "--include-ignored", "--nocapture", "--test-threads=1"]);
    let group = create_cgroup();
    if let Some(group) = &group {
        unshare.env(CGROUP_ENV, group);
    }
    let status = unshare.env(INSIDE_ENV, program).status().expect("unshare was there a moment ago");
    group.as_deref().into_iter().for_each(remove_group);
    assert!(status.success(), "the isolated test ended with {status}");
}

/// Checks that this process can create the namespaces. The error explains why it cannot.
fn check_can_isolate() -> Result<(), String> {
    if !rustix::process::geteuid().is_root() {
        return Err("creating namespaces and switching users requires root".to_owned());
    }
    let tried = Command::new("unshare").args(["--pid", "--mount", "--ipc", "--net", "--fork", "true"]).output();
    match tried {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("no namespaces: {}", String::from_utf8_lossy(&output.stderr).trim())),
        Err(error) => Err(format!("cannot run unshare (from util-linux): {error}")),
    }
}

/// Creates a cgroup v2 for everything inside the namespaces. Returns `None` if the host does not allow that.
fn create_cgroup() -> Option<PathBuf> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let mount = mounts.lines().find(|line| line.contains(" - cgroup2 ")).and_then(|line| line.split(' ').nth(4))?;
    let group = Path::new(mount).join(format!("remuda-dirt-{}", std::process::id()));
    std::fs::create_dir(&group).ok().map(|()| group)
}

/// Returns the test's cgroup, if it has one. Only call this inside the namespaces.
pub(crate) fn group() -> Option<PathBuf> {
    std::env::var_os(CGROUP_ENV).map(PathBuf::from)
}

fn remove_group(group: &Path) {
    for inner in std::fs::read_dir(group).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir()) {
        remove_group(&inner.path());
    }
    let _ = std::fs::remove_dir(group);
}

/// Returns the path of the executable under test inside the namespaces.
pub(crate) fn program() -> PathBuf {
    Path::new(TEST_ROOT).join("remuda")
}

fn prepare() -> Result<()> {
    let outer = std::env::var_os(INSIDE_ENV).map(PathBuf::from).context("inside")?;
    // Before mounting anything, make sure that this really is the inner process, whose parent is the shell at pid 1.
    let first = std::fs::read_to_string("/proc/1/comm")?;
    ensure!(
        std::os::unix::process::parent_id() == 1 && first.trim() == "sh",
        "{INSIDE_ENV} is set, but the test is not isolated"
    );
    if let Some(group) = group() {
        std::fs::write(group.join("cgroup.procs"), "0")?;
    }
    run_shell(&format!("mount -t tmpfs -o mode=755,size=1g remuda-dirt {TEST_ROOT}"))?;
    std::fs::write(program(), "")?;
    run_shell(&format!("mount --bind {} {}", outer.display(), program().display()))?;
    for directory in PRIVATE_DIRS
        .into_iter()
        .filter(|directory| !OPTIONAL_PRIVATE_DIRS.contains(directory) || Path::new(directory).is_dir())
    {
        let mode = if OPTIONAL_PRIVATE_DIRS.contains(&directory) { "0755" } else { "1777" };
        std::fs::create_dir_all(directory)?;
        run_shell(&format!("mount -t tmpfs -o mode={mode},size=64m remuda-dirt {directory}"))?;
    }
    // This mount shows the queues of the test's IPC namespace, not those of the machine.
    std::fs::create_dir_all(MQUEUE_DIR)?;
    run_shell(&format!("mount -t mqueue remuda-dirt {MQUEUE_DIR}"))?;
    for spool in ["cron/crontabs", "cron/atjobs"] {
        std::fs::create_dir_all(Path::new("/var/spool").join(spool))?;
    }
    // Provide a setuid program, with which an unprivileged job can become another user.
    run_shell(&format!("cp \"$(command -v setpriv)\" {TEST_ROOT}/setuid && chmod 4755 {TEST_ROOT}/setuid"))?;
    run_shell("ip link set lo up")
}

/// Runs a shell command and waits for it. Fails with its standard error if it exits unsuccessfully.
pub(crate) fn run_shell(script: &str) -> Result<()> {
    let output = Command::new("sh").args(["-c", script]).output()?;
    if !output.status.success() {
        bail!("{script}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}
