//! Inspects the host's processes through /proc.
//!
//! A pid can be reused, but a pid together with its start time identifies one process until the next boot.
//!
//! # Invariants
//!
//! * Kernel threads (identified by flag, not by name), this process and its ancestors are never signaled.
//! * A process that cannot be read for lack of permission is counted, never silently assumed to be unrelated.
//!
//! `processes::boundary` decides which processes are a job's leftovers.

mod kill;
mod listing;

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{fs, io};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};

pub(crate) use self::kill::signal;
pub(crate) use self::kill::{kill_pid, kill_process_group, kill_process_tree, signal_group_of};
pub(crate) use self::listing::{all, list_processes_since};
use crate::os::kernel;

/// A process ID, as it appears in /proc.
pub(crate) type Pid = i32;

mod limits {
    /// The maximum number of bytes to read of a process's environment, equal to the kernel's limit at exec. A limit is
    /// needed because a process can later point its environment at memory of any size.
    pub(super) const MAX_ENVIRONMENT_BYTES: u64 = 6 << 20;
    /// The size of the buffer for reading /proc/pid/stat. It is also large enough for the part of /proc/pid/status that
    /// precedes the list of groups.
    pub(super) const PROC_FILE_BYTES: usize = 1024;
}

/// The flag in /proc/pid/stat that marks a kernel thread (PF_KTHREAD).
const KERNEL_THREAD_FLAG: u32 = 0x0020_0000;

/// Identifies a process uniquely within one boot, even if its pid is reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Id {
    /// The process's pid.
    pub pid: Pid,
    /// The process's start time, in clock ticks since boot.
    pub start: u64,
}

/// A snapshot of one process, read from /proc.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Process {
    /// The process's pid and start time.
    pub id: Id,
    /// The pid of the parent process.
    pub parent: Pid,
    /// The process group ID.
    pub group: Pid,
    /// The session ID.
    pub session: Pid,
    /// The process's name, at most 15 bytes. A process can set this to anything.
    pub name: Vec<u8>,
    /// The process's state letter, such as `R`, `S`, `D`, `T` or `Z`. It is `Z` only once all threads have exited.
    pub state: u8,
    /// Whether the process is a kernel thread.
    pub kernel: bool,
}

impl Process {
    /// Returns `true` unless the process is dead or a zombie.
    pub(crate) fn is_alive(&self) -> bool {
        !matches!(self.state, b'Z' | b'X' | b'x')
    }

    /// Formats the process as `name(pid)` for a cleaning step's report.
    pub(crate) fn shown(&self) -> String {
        format!("{}({})", self.name.escape_ascii(), self.id.pid)
    }
}

/// The environment variable that overrides the boot ID in debug builds, so that tests can simulate a reboot.
#[cfg(debug_assertions)]
const BOOT_ID_VARIABLE: &str = "REMUDA_BOOT_ID";

/// Returns the ID of the host's current boot.
pub(crate) fn boot_id() -> io::Result<String> {
    #[cfg(debug_assertions)]
    if let Ok(overridden) = std::env::var(BOOT_ID_VARIABLE) {
        return Ok(overridden);
    }
    static BOOT_ID: OnceLock<String> = OnceLock::new();
    if let Some(id) = BOOT_ID.get() {
        return Ok(id.clone());
    }
    let id = kernel::read_text("/proc/sys/kernel/random/boot_id")?.trim().to_owned();
    Ok(BOOT_ID.get_or_init(|| id).clone())
}

/// Returns the ID of the current process.
pub(crate) fn own() -> io::Result<Id> {
    read_current_process().map(|process| process.id)
}

/// Returns this process's group ID, or zero if it is unknown, as when the group leader is outside this pid namespace.
pub(crate) fn group() -> Pid {
    read_current_process().map_or(0, |process| process.group)
}

/// Reads the current process from /proc. We avoid `getsid` and `getpgrp` because they return zero if the leader is
/// outside this pid namespace, which `rustix` assumes is impossible.
fn read_current_process() -> io::Result<Process> {
    let pid = rustix::process::getpid().as_raw_nonzero().get();
    read(pid)?.ok_or_else(|| io::Error::other("/proc does not show this process"))
}

/// Reads the process with this pid. Returns `None` if there is none.
pub(crate) fn read(pid: Pid) -> io::Result<Option<Process>> {
    match kernel::read_once(format!("/proc/{pid}/stat"), &mut [0; limits::PROC_FILE_BYTES]) {
        Ok(stat) => Ok(parse_stat(stat).map(|process| match process.state {
            // The kernel shows the state of the main thread, which can exit while the others keep running.
            b'Z' if has_other_live_thread(pid) => Process { state: b'S', ..process },
            _ => process,
        })),
        Err(error) if is_process_gone_error(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns `true` if a process whose main thread has exited may have another thread that is still running.
///
/// A thread that has exited stays a zombie while a debugger is attached. Any other thread counts, even if it has just
/// vanished, because it may have started a new one since the listing.
fn has_other_live_thread(pid: Pid) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.filter(|thread| thread.file_name() != pid.to_string().as_str()).any(|thread| {
        let mut buffer = [0; limits::PROC_FILE_BYTES];
        let stat = kernel::read_once(thread.path().join("stat"), &mut buffer);
        stat.ok().and_then(parse_stat).is_none_or(|thread| thread.state != b'Z')
    })
}

/// Returns `true` if this exact process is still alive.
pub(crate) fn is_alive(id: Id) -> bool {
    matches!(read(id.pid), Ok(Some(process)) if process.id == id && process.is_alive())
}

/// Returns the pids of this process and its ancestors in `all`. These are never treated as a job's leftovers.
pub(crate) fn ancestors_in(all: &[Process]) -> HashSet<Pid> {
    let parents: HashMap<Pid, Pid> = all.iter().map(|process| (process.id.pid, process.parent)).collect();
    let mut ancestors = HashSet::new();
    let mut pid = rustix::process::getpid().as_raw_nonzero().get();
    while pid > 0 && ancestors.insert(pid) {
        pid = parents.get(&pid).copied().unwrap_or(0);
    }
    ancestors
}

/// Returns the descendants of the processes `roots` among `all`, excluding those processes themselves.
pub(crate) fn descendants(all: &[Process], roots: &[Id]) -> HashSet<Id> {
    let mut children: HashMap<Pid, Vec<Id>> = HashMap::new();
    for process in all {
        children.entry(process.parent).or_default().push(process.id);
    }
    let living: HashSet<Id> = all.iter().map(|process| process.id).collect();
    let mut pending: Vec<Id> = roots.iter().copied().filter(|root| living.contains(root)).collect();
    let mut found = HashSet::new();
    while let Some(parent) = pending.pop() {
        for child in children.get(&parent.pid).into_iter().flatten() {
            if found.insert(*child) {
                pending.push(*child);
            }
        }
    }
    found
}

/// Finds the first entry that starts with `prefix` in a process's initial environment, and returns the rest of it.
pub(crate) fn environment_entry(pid: Pid, prefix: &[u8]) -> io::Result<Option<Vec<u8>>> {
    match kernel::read_up_to(format!("/proc/{pid}/environ"), limits::MAX_ENVIRONMENT_BYTES) {
        Ok(all) => Ok(all.split(|byte| *byte == 0).find_map(|entry| entry.strip_prefix(prefix)).map(<[u8]>::to_vec)),
        Err(error) if is_process_gone_error(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns a process's real, effective, saved and filesystem user IDs. The list is empty if the process no longer
/// exists.
pub(crate) fn users(pid: Pid) -> io::Result<Vec<u32>> {
    match kernel::read_once(format!("/proc/{pid}/status"), &mut [0; limits::PROC_FILE_BYTES]) {
        Ok(status) => {
            let ids = status.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"Uid:"));
            let ids = std::str::from_utf8(ids.unwrap_or_default()).unwrap_or_default();
            Ok(ids.split_whitespace().filter_map(|id| id.parse().ok()).collect())
        }
        Err(error) if is_process_gone_error(&error) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Returns `true` if any of a process's user IDs is `uid`.
pub(crate) fn has_user(pid: Pid, uid: u32) -> io::Result<bool> {
    Ok(users(pid)?.contains(&uid))
}

/// Returns `true` if no process, not even a zombie, runs as this user. Returns `false` if the kernel cannot tell.
///
/// Unlike a scan of /proc, the kernel checks all processes atomically, so a process that is forking cannot be missed.
pub(crate) fn is_unused_user(uid: u32) -> bool {
    rustix::process::getpriority_user(rustix::process::Uid::from_raw(uid)) == Err(rustix::io::Errno::SRCH)
}

/// Returns how a process uses a path below one of `directories`: as its `cwd`, `root` or `exe`, or as an `fd` open for
/// writing. Fails if its descriptors may not be read.
pub(crate) fn ties(pid: Pid, directories: &[PathBuf]) -> io::Result<Option<&'static str>> {
    if let Some(what) =
        ["cwd", "root", "exe"].into_iter().find(|what| link_points_below(&format!("/proc/{pid}/{what}"), directories))
    {
        return Ok(Some(what));
    }
    let open = match fs::read_dir(format!("/proc/{pid}/fd")) {
        Ok(open) => open,
        Err(error) if is_process_gone_error(&error) => return Ok(None),
        Err(error) => return Err(error),
    };
    let numbers = open.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let mut held = numbers.filter(|fd| link_points_below(&format!("/proc/{pid}/fd/{fd}"), directories));
    Ok(held.any(|fd| is_writable(pid, &fd)).then_some("fd"))
}

/// Returns `true` if a process catches, ignores or blocks `signal`, and can therefore keep running after it.
pub(crate) fn survives_signal(pid: Pid, signal: Signal) -> bool {
    is_in_signal_mask(pid, signal, &["SigCgt:", "SigIgn:", "SigBlk:"])
}

/// Returns `true` if a process ignores `signal`.
pub(crate) fn ignores_signal(pid: Pid, signal: Signal) -> bool {
    is_in_signal_mask(pid, signal, &["SigIgn:"])
}

/// Returns `true` if `signal` is in one of these masks of /proc/pid/status.
pub(super) fn is_in_signal_mask(pid: Pid, signal: Signal, mask_names: &[&str]) -> bool {
    let status = kernel::read(format!("/proc/{pid}/status")).unwrap_or_default();
    String::from_utf8_lossy(&status)
        .lines()
        .filter_map(|line| mask_names.iter().find_map(|name| line.strip_prefix(name)))
        .filter_map(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .any(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
}

/// Returns `true` if a process's working directory is below one of `directories`.
pub(crate) fn has_cwd_below(pid: Pid, directories: &[PathBuf]) -> bool {
    link_points_below(&format!("/proc/{pid}/cwd"), directories)
}

fn link_points_below(link: &str, directories: &[PathBuf]) -> bool {
    fs::read_link(link).is_ok_and(|path| {
        // The kernel appends this to the name of a directory that has been deleted.
        let bytes = path.as_os_str().as_bytes();
        let before_deletion = Path::new(OsStr::from_bytes(bytes.strip_suffix(b" (deleted)").unwrap_or(bytes)));
        directories.iter().any(|root| path.starts_with(root) || before_deletion == root)
    })
}

/// Returns the paths that a process is using: its working and root directories, its executable, files open for writing,
/// and writable shared mappings. Paths that may not be read are omitted.
pub(crate) fn holds(pid: Pid) -> Vec<PathBuf> {
    let mut held: Vec<PathBuf> =
        ["cwd", "root", "exe"].iter().filter_map(|what| fs::read_link(format!("/proc/{pid}/{what}")).ok()).collect();
    let open = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let open =
        open.filter_map(|entry| Some((entry.file_name().into_string().ok()?, fs::read_link(entry.path()).ok()?)));
    held.extend(open.filter(|(fd, path)| path.is_absolute() && is_writable(pid, fd)).map(|(_, path)| path));
    // Each line has the range, permissions, offset, device and inode, followed by the path.
    let maps = kernel::read(format!("/proc/{pid}/maps")).unwrap_or_default();
    for line in maps.split(|byte| *byte == b'\n').filter(|line| line.contains(&b'/')) {
        let shared = line
            .split(|byte| *byte == b' ')
            .nth(1)
            .is_some_and(|permissions| permissions.starts_with(b"rw") && permissions.ends_with(b"s"));
        if let (true, Some(start)) = (shared, line.iter().position(|byte| *byte == b'/')) {
            held.push(PathBuf::from(OsStr::from_bytes(&line[start..])));
        }
    }
    held
}

/// Returns `true` if a process's descriptor `fd` is open for writing.
fn is_writable(pid: Pid, fd: &str) -> bool {
    let Ok(info) = kernel::read_text(format!("/proc/{pid}/fdinfo/{fd}")) else { return false };
    let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
    flags.and_then(|flags| u32::from_str_radix(flags.trim(), 8).ok()).is_some_and(|flags| flags & 0o3 != 0)
}

/// Returns `true` if an error from /proc means that the process is gone: ENOENT or, while it is exiting, ESRCH.
fn is_process_gone_error(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(rustix::io::Errno::SRCH.raw_os_error())
}

/// Parses /proc/pid/stat: `pid (name) state ppid pgrp session tty tpgid flags ...`, with the start time in field 22.
/// The name may contain any bytes, which `procfs::process::Stat` would replace.
fn parse_stat(stat: &[u8]) -> Option<Process> {
    let open = stat.iter().position(|byte| *byte == b'(')?;
    let close = stat.iter().rposition(|byte| *byte == b')')?;
    let pid = std::str::from_utf8(stat.get(..open)?).ok()?.trim().parse().ok()?;
    let name = stat.get(open + 1..close)?.to_vec();
    let mut fields = std::str::from_utf8(stat.get(close + 1..)?).ok()?.split_ascii_whitespace();
    let state = *fields.next()?.as_bytes().first()?;
    let parent = fields.next()?.parse().ok()?;
    let group = fields.next()?.parse().ok()?;
    let session = fields.next()?.parse().ok()?;
    let flags: u32 = fields.nth(2)?.parse().ok()?;
    let start = fields.nth(12)?.parse().ok()?;
    Some(Process {
        id: Id { pid, start },
        parent,
        group,
        session,
        name,
        state,
        kernel: flags & KERNEL_THREAD_FLAG != 0,
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::host::fixtures::wait_until;

    #[test]
    fn names_may_hold_parentheses_and_spaces() {
        let stat = b"42 (a) R (b) S 7 42 42 0 -1 4194304 1 2 3 4 5 6 7 8 20 0 1 0 9876 1 1";
        let process = parse_stat(stat).unwrap();
        assert_eq!(process.id, Id { pid: 42, start: 9876 });
        assert_eq!((process.parent, process.state, process.kernel), (7, b'S', false));
        assert_eq!((process.group, process.session), (42, 42));
        assert_eq!(process.name, b"a) R (b");
        assert!(parse_stat(b"").is_none() && parse_stat(b"1 (x").is_none());
    }

    #[test]
    fn does_not_signal_a_process_with_a_different_start_time() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let id = read(child.id().try_into().unwrap()).unwrap().unwrap().id;
        for use_pidfd in [true, false] {
            assert!(!signal(Id { start: id.start + 1, ..id }, Signal::KILL, use_pidfd).unwrap());
            assert!(is_alive(id));
        }
        assert!(signal(id, Signal::KILL, true).unwrap());
        child.wait().unwrap();
        assert!(!is_alive(id) && !signal(id, Signal::KILL, true).unwrap());
    }

    #[tokio::test]
    async fn killed_process_is_dead_although_a_debugger_keeps_its_thread() {
        let mut target = Command::new("perl");
        let mut target = target.args(["-Mthreads", "-e", "threads->create(sub { sleep 60 })->join"]).spawn().unwrap();
        let id = read(target.id().try_into().unwrap()).unwrap().unwrap().id;
        let other_thread = || {
            let threads = fs::read_dir(format!("/proc/{}/task", id.pid)).unwrap();
            let mut names = threads.map(|thread| thread.unwrap().file_name().into_string().unwrap());
            names.find(|name| *name != id.pid.to_string())
        };
        wait_until("a second thread", || other_thread().is_some()).await;

        // The debugger attaches with PTRACE_SEIZE, and never reaps the thread.
        let thread = other_thread().unwrap();
        let ptrace = if cfg!(target_arch = "x86_64") { 101 } else { 117 };
        let script = format!("syscall({ptrace}, 0x4206, {thread}, 0, 0) == 0 or exit; sleep 60");
        let mut debugger = Command::new("perl").args(["-e", &script]).spawn().unwrap();
        let is_traced = || !fs::read_to_string(format!("/proc/{thread}/status")).unwrap().contains("TracerPid:\t0");
        wait_until("the debugger", || is_traced() || debugger.try_wait().unwrap().is_some()).await;
        let is_traced = is_traced();

        target.kill().unwrap();
        wait_until("the target's death", || !is_alive(id)).await;
        assert_eq!(other_thread().is_some(), is_traced);

        debugger.kill().unwrap();
        debugger.wait().unwrap();
        target.wait().unwrap();
        if !is_traced {
            crate::host::fixtures::skip("no permission to trace a process");
        }
    }

    /// Covers an agent that was started by `unshare` or `nsenter` and has no session of its own.
    #[test]
    fn group_is_zero_outside_the_pid_namespace() {
        const EXPECTED: &str = "REMUDA_TEST_SESSION";
        let own = rustix::process::getpid().as_raw_nonzero().get();
        match std::env::var(EXPECTED).as_deref() {
            Ok("outside") => return assert_eq!(group(), 0),
            Ok(_) => return assert_eq!(group(), own),
            Err(_) => {}
        }
        let name = "os::process::tests::group_is_zero_outside_the_pid_namespace";
        for (expected, prefix) in
            [("own", &["setsid", "--wait"][..]), ("outside", &["unshare", "--pid", "--fork", "--mount-proc"])]
        {
            let mut again = Command::new(prefix[0]);
            again.args(&prefix[1..]).arg(std::env::current_exe().unwrap()).args(["--exact", name]);
            let ran = again.env(EXPECTED, expected).output().unwrap();
            let output = String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned();
            if output.contains("Operation not permitted") {
                return crate::host::fixtures::skip("no right to make a pid namespace");
            }
            assert!(ran.status.success() && output.contains("1 passed"), "{expected}: {output}");
        }
    }

    #[test]
    fn kill_tree_kills_descendants_in_other_sessions() {
        let script = "setsid sleep 60 & sleep 60 & wait";
        let mut root = Command::new("setsid").args(["sh", "-c", script]).spawn().unwrap();
        let id = read(root.id().try_into().unwrap()).unwrap().unwrap().id;
        let sleepers = || {
            let all = all().unwrap().processes;
            let below = descendants(&all, &[id]);
            let sleepers = all.into_iter().filter(|process| below.contains(&process.id) && process.name == b"sleep");
            sleepers.map(|process| process.id).collect::<Vec<_>>()
        };
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(30);
        while sleepers().len() < 2 {
            assert!(std::time::Instant::now() < deadline, "the process never started");
            std::thread::yield_now();
        }
        let sleepers = sleepers();
        kill_process_tree(id).unwrap();
        assert!(!root.wait().unwrap().success());
        while sleepers.iter().any(|sleeper| is_alive(*sleeper)) {
            assert!(std::time::Instant::now() < deadline, "the process never ended");
            std::thread::yield_now();
        }
    }

    #[test]
    fn signals_a_child_that_has_no_process_group_yet() {
        use std::os::unix::process::{CommandExt, ExitStatusExt};
        for has_group in [false, true] {
            let mut command = Command::new("sleep");
            let command = if has_group { command.process_group(0) } else { &mut command };
            let mut child = command.arg("60").spawn().unwrap();
            signal_group_of(rustix::process::Pid::from_child(&child), Signal::TERM);
            assert_eq!(child.wait().unwrap().signal(), Some(Signal::TERM.as_raw()), "group: {has_group}");
        }
    }

    #[test]
    fn user_is_unused_once_its_last_process_is_reaped() {
        use std::os::unix::process::CommandExt;
        // Pick a uid near the maximum, far above the ranges for people and services.
        let uid = 4_294_000_000 + std::process::id() % 900_000;
        assert!(is_unused_user(uid));
        let Ok(mut child) = Command::new("sleep").arg("60").uid(uid).spawn() else {
            return crate::host::fixtures::skip("no right to become another user");
        };
        let lives = !is_unused_user(uid);
        child.kill().unwrap();
        let ended = rustix::process::WaitIdOptions::EXITED | rustix::process::WaitIdOptions::NOWAIT;
        let pid = rustix::process::Pid::from_child(&child);
        rustix::process::waitid(rustix::process::WaitId::Pid(pid), ended).unwrap();
        assert!(lives && !is_unused_user(uid), "both a live process and a zombie must keep their user in use");
        child.wait().unwrap();
        assert!(is_unused_user(uid));
    }

    #[test]
    fn handles_non_utf8_process_names() {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join(OsStr::from_bytes(b"\xff\n"));
        crate::host::fixtures::copy_program("/bin/sleep", &program);
        let mut child = Command::new(&program).arg("60").spawn().unwrap();
        let pid = child.id().try_into().unwrap();
        let user = has_user(pid, rustix::process::geteuid().as_raw());
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(user.unwrap());
    }

    #[test]
    fn reads_environment_ancestry_and_open_files() {
        let mut child = Command::new("sleep").arg("60").env("REMUDA_TEST_MARK", "here/1").spawn().unwrap();
        let pid = child.id().try_into().unwrap();

        // The child only has the new environment once it has called exec.
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while environment_entry(pid, b"REMUDA_TEST_MARK=here/").unwrap().as_deref() != Some(b"1") {
            assert!(std::time::Instant::now() < deadline, "the process was never found");
            std::thread::yield_now();
        }
        assert_eq!(environment_entry(pid, b"REMUDA_TEST_MARK=there").unwrap(), None);

        let all = all().unwrap().processes;
        let line = ancestors_in(&all);
        assert!(line.contains(&own().unwrap().pid) && !line.contains(&pid));
        assert!(descendants(&all, &[own().unwrap()]).iter().any(|id| id.pid == pid));
        assert!(all.iter().all(|process| !process.kernel));

        let temp_dir = tempfile::tempdir().unwrap();
        let path = fs::canonicalize(temp_dir.path()).unwrap().join("held");
        let own = own().unwrap().pid;
        let writer = fs::File::create(&path).unwrap();
        assert!(holds(own).contains(&path));
        drop(writer);
        let _reader = fs::File::open(&path).unwrap();
        assert!(!holds(own).contains(&path), "a file that is open only for reading must not count");

        child.kill().unwrap();
        child.wait().unwrap();
    }
}
