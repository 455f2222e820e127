//! Isolates a run in its own PID, mount and network namespaces.
//!
//! The harness execs `unshare`, which starts it again as process 1 of a new PID namespace. However `unshare` exits, the
//! kernel then kills everything in the namespace and releases its mounts, loop devices and network namespaces. No
//! cleanup is needed.
//!
//! ```text
//!   remuda-jepsen test ──exec──> unshare ──fork, kill-child──> remuda-jepsen test (process 1)
//!                                                                   ├── replicas, each in its own network namespace
//!                                                                   └── agents, likewise
//! ```
//!
//! The kernel does not undo two faults: a frozen file system blocks even killed writers, and a throttled device stays
//! slow. Their undo commands are recorded in advance, and a shell outside the sandbox runs them after the harness
//! exits.
//!
//! Several harnesses can run concurrently, because all names are local to a sandbox and the kernel assigns the loop
//! devices.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};

/// The environment variable that tells the re-executed harness that it is inside the sandbox.
const INSIDE_SANDBOX_VAR: &str = "REMUDA_JEPSEN_INSIDE";
/// The directory that a private tmpfs covers, for namespace names, disks and agent state. `ip` requires this location.
const SCRATCH_MOUNT: &str = "/run";
/// The directory in which a host's agents record the user ids that they have claimed.
const USER_ID_CLAIMS_DIR: &str = "/var/lib/remuda";

/// Returns the sandbox's scratch directory, which holds the disks, mounts and agent directories.
pub(crate) fn scratch_directory() -> PathBuf {
    Path::new(SCRATCH_MOUNT).join("remuda")
}

/// Runs a whitespace-separated command line to completion. Fails if the command fails.
pub(crate) fn run_tool(command_line: &str) -> Result<()> {
    let mut parts = command_line.split_whitespace();
    let program = parts.next().context("an empty command")?;
    let output = Command::new(program).args(parts).output().with_context(|| format!("cannot run {program}"))?;
    if !output.status.success() {
        bail!("{command_line}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// A script that waits for process `$1` to exit, then runs the commands in the file `$2` in the sandbox's mount
/// namespace.
const UNDO_SCRIPT: &str = r#"
until [ "$(cat "/proc/$1/comm")" = unshare ] && child=$(tr -d ' ' <"/proc/$1/task/$1/children") && [ -n "$child" ]; do
  [ -e "/proc/$1" ] || exit 0
  sleep 0.05
done
exec 9<"/proc/$child/ns/mnt"
tail --pid="$1" -s 0.2 -f /dev/null
nsenter --mount=/proc/self/fd/9 sh "$2" 2>/dev/null
"#;

/// Returns the path of the file that collects the undo commands.
fn undo() -> PathBuf {
    scratch_directory().join("undo")
}

/// Registers a command to run after the harness exits for any reason. It must be harmless if the fault was already
/// undone.
pub(crate) fn undo_at_the_end(command: &str) -> Result<()> {
    let mut file = OpenOptions::new().create(true).append(true).open(undo())?;
    Ok(writeln!(file, "{command}")?)
}

/// Re-executes the harness inside the sandbox, and returns `Ok` only there. Set `guarded` if the run has faults that
/// need undo commands.
pub(crate) fn enter(guarded: bool) -> Result<()> {
    if std::env::var_os(INSIDE_SANDBOX_VAR).is_some() {
        return prepare();
    }
    ensure!(
        rustix::process::geteuid().is_root(),
        "the harness must run as root to create namespaces, mounts and TUN devices"
    );
    let me = std::env::current_exe()?;
    if guarded {
        let mut guard = Command::new("setsid");
        guard.args(["--fork", "sh", "-c", UNDO_SCRIPT, "undo", &std::process::id().to_string()]).arg(undo());
        let streams = guard.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        ensure!(streams.status().context("cannot run setsid; install util-linux")?.success(), "setsid failed");
    }
    let mut unshare = Command::new("unshare");
    unshare.args(["--pid", "--mount", "--net", "--fork", "--kill-child", "--mount-proc", "--propagation", "private"]);
    let error = unshare.arg("--").arg(me).args(std::env::args_os().skip(1)).env(INSIDE_SANDBOX_VAR, "1").exec();
    Err(error).context("cannot run unshare; install util-linux")
}

fn prepare() -> Result<()> {
    ensure!(
        std::process::id() == 1,
        "{INSIDE_SANDBOX_VAR} is set, but this process is not inside the harness's sandbox"
    );
    run_tool(&format!("mount -t tmpfs -o mode=755 remuda-jepsen {SCRATCH_MOUNT}"))?;
    // As under systemd, an unmounted disk must also leave the mount namespaces that agents have created.
    run_tool(&format!("mount --make-shared {SCRATCH_MOUNT}"))?;
    // libfaketime keeps shared memory here, and leaks it when a process is killed.
    run_tool("mount -t tmpfs -o mode=1777 remuda-jepsen /dev/shm")?;
    // Hide the claims of other harnesses' agents, which use the same state paths and would treat each other's user ids
    // as free. If the directory cannot be created, no agent can write there either.
    if std::fs::create_dir_all(USER_ID_CLAIMS_DIR).is_ok() {
        run_tool(&format!("mount -t tmpfs -o mode=755 remuda-jepsen {USER_ID_CLAIMS_DIR}"))?;
    }
    std::fs::create_dir_all(Path::new(SCRATCH_MOUNT).join("netns"))?;
    std::fs::create_dir_all(scratch_directory())?;
    run_tool("ip link set lo up")
}
