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

use anyhow::{Context as _, Result, bail, ensure};

/// The environment variable that tells the re-executed test that it is inside the namespaces. Its value is the path of
/// the executable under test.
const INSIDE: &str = "REMUDA_DIRT_INSIDE";
/// The environment variable that passes the test's cgroup to the re-executed test.
const GROUP: &str = "REMUDA_DIRT_GROUP";
/// The mount point of the in-memory file system that holds all files of the test.
pub(crate) const ROOM: &str = "/mnt";
/// The system directories that are replaced by empty file systems inside the namespaces.
pub(crate) const OWN: [&str; 6] = ["/tmp", "/var/tmp", "/dev/shm", "/var/spool", STARTED[0], STARTED[1]];
/// The private directories that exist only on some machines: cron's daily jobs and systemd's units.
const STARTED: [&str; 2] = ["/etc/cron.daily", "/etc/systemd/system"];
/// The mount point for POSIX message queues. The usual `/dev/mqueue` is not used, because `/dev` belongs to the
/// machine.
pub(crate) const QUEUES: &str = "/mnt/queues";

/// Re-executes the test named `test` in new namespaces, and runs `body` there. Skips the test if namespaces are
/// unavailable, except in CI.
pub(crate) fn inside(test: &str, body: impl FnOnce() -> Result<()>) {
    if std::env::var_os(INSIDE).is_some() {
        if let Err(error) = prepare().and_then(|()| body()) {
            panic!("{error:?}");
        }
        return;
    }
    if let Err(why) = possible() {
        assert!(std::env::var_os("CI").is_none(), "may not be skipped here: {why}");
        eprintln!("skipped: {why}");
        return;
    }
    // Build the executable now, while the machine's own directories are still visible.
    let program = crate::program::path();
    let me = std::env::current_exe().expect("a test knows its executable");
    let mut unshare = Command::new("unshare");
    unshare.args(["--pid", "--mount", "--ipc", "--net", "--fork", "--kill-child", "--mount-proc"]);
    unshare.args(["--propagation", "private", "--", "sh", "-c", "\"$@\"; exit $?", "sh"]);
    unshare.arg(me).args(["--exact", test, "--include-ignored", "--nocapture", "--test-threads=1"]);
    let group = own_group();
    if let Some(group) = &group {
        unshare.env(GROUP, group);
    }
    let status = unshare.env(INSIDE, program).status().expect("unshare was there a moment ago");
    group.as_deref().into_iter().for_each(remove_group);
    assert!(status.success(), "inside, the test ended with {status}");
}

/// Checks that this process can create the namespaces. The error explains why it cannot.
fn possible() -> Result<(), String> {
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
fn own_group() -> Option<PathBuf> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let mount = mounts.lines().find(|line| line.contains(" - cgroup2 ")).and_then(|line| line.split(' ').nth(4))?;
    let group = Path::new(mount).join(format!("remuda-dirt-{}", std::process::id()));
    std::fs::create_dir(&group).ok().map(|()| group)
}

/// Returns the test's cgroup, if it has one. Only call this inside the namespaces.
pub(crate) fn group() -> Option<PathBuf> {
    std::env::var_os(GROUP).map(PathBuf::from)
}

fn remove_group(group: &Path) {
    for inner in std::fs::read_dir(group).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir()) {
        remove_group(&inner.path());
    }
    let _ = std::fs::remove_dir(group);
}

/// Returns the path of the executable under test inside the namespaces.
pub(crate) fn program() -> PathBuf {
    Path::new(ROOM).join("remuda")
}

fn prepare() -> Result<()> {
    let outer = std::env::var_os(INSIDE).map(PathBuf::from).context("inside")?;
    // Before mounting anything, make sure that this really is the inner process, whose parent is the shell at pid 1.
    let first = std::fs::read_to_string("/proc/1/comm")?;
    ensure!(std::os::unix::process::parent_id() == 1 && first.trim() == "sh", "{INSIDE} is set, but this is outside");
    if let Some(group) = group() {
        std::fs::write(group.join("cgroup.procs"), "0")?;
    }
    tool(&format!("mount -t tmpfs -o mode=755,size=1g remuda-dirt {ROOM}"))?;
    std::fs::write(program(), "")?;
    tool(&format!("mount --bind {} {}", outer.display(), program().display()))?;
    for folder in OWN.into_iter().filter(|folder| !STARTED.contains(folder) || Path::new(folder).is_dir()) {
        let mode = if STARTED.contains(&folder) { "0755" } else { "1777" };
        std::fs::create_dir_all(folder)?;
        tool(&format!("mount -t tmpfs -o mode={mode},size=64m remuda-dirt {folder}"))?;
    }
    // This mount shows the queues of the test's IPC namespace, not those of the machine.
    std::fs::create_dir_all(QUEUES)?;
    tool(&format!("mount -t mqueue remuda-dirt {QUEUES}"))?;
    for spool in ["cron/crontabs", "cron/atjobs"] {
        std::fs::create_dir_all(Path::new("/var/spool").join(spool))?;
    }
    // Provide a setuid program, with which an unprivileged job can become another user.
    tool(&format!("cp \"$(command -v setpriv)\" {ROOM}/setuid && chmod 4755 {ROOM}/setuid"))?;
    tool("ip link set lo up")
}

/// Runs a shell command and waits for it. Fails with its standard error if it exits unsuccessfully.
pub(crate) fn tool(words: &str) -> Result<()> {
    let output = Command::new("sh").args(["-c", words]).output()?;
    if !output.status.success() {
        bail!("{words}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}
