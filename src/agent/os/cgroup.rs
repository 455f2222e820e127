//! Manages cgroup v2 groups: one per lease, under a directory that the agent creates.
//!
//! A cgroup contains every descendant of a job, even one that double-forks and starts its own session, and can be
//! killed as a unit. Only the core files are required (`cgroup.procs`, `cgroup.events`, `cgroup.kill`,
//! `cgroup.freeze`). They need no controller, so a hybrid host with v2 at /sys/fs/cgroup/unified works too. The mount
//! point is read from /proc/self/mountinfo.
//!
//! ```text
//! <mount>/<own group>/remuda-<instance>/<pool.worker>-<epoch>/{self, job}      self: the supervisor; job: its children
//! ```
//!
//! # Invariants
//!
//! * A cgroup that no longer exists counts as empty.
//! * A process only ever moves itself into a cgroup.

use std::collections::HashSet;
use std::ffi::{CStr, CString};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use rustix::fs::{Access, AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use crate::os::process::Pid;
use crate::os::{kernel, mounts};

/// The child cgroups that a supervisor creates in its lease's cgroup.
const SUPERVISOR_SUBGROUPS: [&str; 2] = ["self", "job"];

mod limits {
    /// The maximum number of descendant cgroups to list. A job that creates more is still killed as a whole.
    pub(super) const MAX_LISTED_GROUPS: usize = 4096;
    /// The maximum number of list-and-kill rounds on kernels without `cgroup.kill`. The first rounds may finish before
    /// every process is frozen.
    pub(super) const MAX_KILL_ROUNDS: u32 = 50;
}

/// Finds a directory in which this process can create cgroups. Tries its own cgroup, then the root of the mount.
pub(crate) fn usable_base() -> Option<PathBuf> {
    let own = own_cgroup();
    let mounts = mounts::read().ok()?;
    let points = mounts.iter().filter(|mount| mount.kind == b"cgroup2").map(|mount| mount.point.clone());
    let mut candidates = Vec::new();
    for point in points {
        if let Some(own) = &own {
            let own = point.join(own);
            candidates.push(enclosing_systemd_unit(&own).unwrap_or(own));
        }
        candidates.push(point);
    }
    candidates.into_iter().find(|base| can_create_cgroups(base))
}

/// Returns the systemd unit's cgroup if systemd put this process in a subgroup of it (`DelegateSubgroup`). systemd
/// marks delegated cgroups with an extended attribute.
fn enclosing_systemd_unit(own: &Path) -> Option<PathBuf> {
    let is_delegated = |group: &Path| {
        let mut value = [0; 1];
        rustix::fs::getxattr(group, "user.delegate", &mut value).is_ok_and(|length| value[..length] == *b"1")
    };
    let around = own.parent().filter(|around| is_delegated(around) && !is_delegated(own))?;
    Some(around.to_path_buf())
}

/// Tries to enable memory accounting for the children of `group`. The kernel refuses if `group` itself contains
/// processes.
pub(crate) fn enable_memory_accounting(group: &Path) {
    // If the controller is unavailable, memory usage is reported as missing.
    let _ = fs::write(group.join("cgroup.subtree_control"), "+memory");
}

/// Tries to enable memory accounting for the cgroups that will be created in the directory `groups`.
pub(crate) fn enable_memory_accounting_below(groups: &Path) {
    enable_controller_below(groups, "+memory");
}

/// Enables a controller (`+name`) for the children of a lease's `group`, if the host has that controller.
pub(crate) fn enable_controller(group: &Path, controller: &str) {
    group.parent().into_iter().for_each(|groups| enable_controller_below(groups, controller));
    let _ = fs::write(group.join("cgroup.subtree_control"), controller);
}

/// Tries to enable a controller (`+name`) for the cgroups that will be created in the directory `groups`.
///
/// If the agent runs in a subgroup of its systemd unit, the controller is first enabled on the unit's cgroup. Without
/// such a subgroup, doing so would prevent systemd from restarting the unit's processes.
pub(crate) fn enable_controller_below(groups: &Path, controller: &str) {
    let around = |base: &Path| {
        let own = own_cgroup()?;
        let around = own.parent().filter(|around| !around.as_os_str().is_empty())?;
        Some(base.ends_with(around))
    };
    for group in groups.parent().filter(|base| around(base) == Some(true)).into_iter().chain([groups]) {
        let _ = fs::write(group.join("cgroup.subtree_control"), controller);
    }
}

/// Returns `true` if cgroups created in `groups` have the controller with this name.
pub(crate) fn has_controller(groups: &Path, name: &str) -> bool {
    kernel::read_text(groups.join("cgroup.subtree_control"))
        .is_ok_and(|names| names.split_whitespace().any(|it| it == name))
}

/// Returns the CPU time of every process that was ever in a cgroup or its descendants. The kernel counts it even
/// without a controller.
pub(crate) fn cpu_time(group: &Path) -> Option<Duration> {
    let stat = kernel::read_text(group.join("cpu.stat")).ok()?;
    stat.lines().find_map(|line| line.strip_prefix("usage_usec "))?.trim().parse().ok().map(Duration::from_micros)
}

/// Returns `true` if cgroups in `base` support `cgroup.kill`.
pub(crate) fn has_kill(base: &Path) -> bool {
    with_temporary_cgroup(base, |probe| probe.join("cgroup.kill").exists())
}

fn can_create_cgroups(base: &Path) -> bool {
    // Moving a process requires write access to the common ancestor of its old and new cgroups.
    let can_enter = rustix::fs::access(base.join("cgroup.procs"), Access::WRITE_OK).is_ok();
    can_enter && with_temporary_cgroup(base, |probe| probe.join("cgroup.events").exists())
}

fn with_temporary_cgroup(base: &Path, check: impl FnOnce(&Path) -> bool) -> bool {
    static TEMPORARY_CGROUP_COUNTER: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
    let count = TEMPORARY_CGROUP_COUNTER.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    let probe = base.join(format!("remuda-trial-{}-{count}", std::process::id()));
    if fs::create_dir(&probe).is_err() {
        return false;
    }
    let found = check(&probe);
    fs::remove_dir(&probe).is_ok() && found
}

/// Returns this process's v2 cgroup, relative to the mount point.
pub(crate) fn own_cgroup() -> Option<PathBuf> {
    cgroup_of("self")
}

/// Returns the v2 cgroup of the process with this pid, relative to the mount point.
pub(crate) fn cgroup_of(process: impl std::fmt::Display) -> Option<PathBuf> {
    let text = kernel::read_text(format!("/proc/{process}/cgroup")).ok()?;
    let path = text.lines().find_map(|line| line.strip_prefix("0::"))?;
    let relative = path.trim_start_matches('/');
    // A cgroup outside this namespace appears as `/..` and cannot be reached through the mount.
    (!relative.is_empty() && !relative.starts_with("..")).then(|| PathBuf::from(relative))
}

/// A handle to a cgroup, which may not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cgroup {
    path: PathBuf,
}

impl Cgroup {
    /// Returns a handle to the cgroup at `path`, a directory in a cgroup v2 mount.
    pub(crate) fn at(path: PathBuf) -> Self {
        Self { path }
    }

    /// Returns the path of the cgroup's directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a handle to the child cgroup with this name.
    pub(crate) fn child(&self, name: &str) -> Self {
        Self { path: self.path.join(name) }
    }

    /// Creates the cgroup and any missing ancestors.
    pub(crate) fn create(&self) -> io::Result<()> {
        fs::create_dir_all(&self.path)
    }

    /// Returns `true` if the cgroup exists.
    pub(crate) fn exists(&self) -> bool {
        self.path.is_dir()
    }

    /// Moves this process and all its threads into the cgroup.
    pub(crate) fn enter(&self) -> io::Result<()> {
        fs::write(self.path.join("cgroup.procs"), "0")
    }

    /// Returns `true` if the cgroup or a descendant contains a live process. Zombies do not count.
    pub(crate) fn populated(&self) -> io::Result<bool> {
        match kernel::read_text(self.path.join("cgroup.events")) {
            Ok(text) => Ok(text.lines().any(|line| line == "populated 1")),
            Err(error) if is_cgroup_gone_error(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Lists the processes in the cgroup and its descendants.
    pub(crate) fn processes(&self) -> io::Result<Vec<Pid>> {
        let mut found = Vec::new();
        for group in self.subtree()? {
            match kernel::read_text(group.join("cgroup.procs")) {
                Ok(text) => found.extend(parse_pids(&text)),
                Err(error) if is_cgroup_gone_error(&error) => {}
                Err(error) if is_threaded_cgroup_error(&error) => found.extend(processes_of_threads(&group)?),
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Kills every process in the cgroup and its descendants. Set `has_kill_file` if the kernel supports `cgroup.kill`.
    pub(crate) fn kill(&self, has_kill_file: bool) -> io::Result<()> {
        if has_kill_file {
            self.thaw()?;
            match fs::write(self.path.join("cgroup.kill"), "1") {
                // Threaded cgroups do not support `cgroup.kill`, so fall back to killing each process.
                Err(error) if is_threaded_cgroup_error(&error) => {}
                killed => return ignore_removed_cgroup(killed),
            }
        }
        // Frozen processes cannot fork, but can still be killed.
        ignore_removed_cgroup(fs::write(self.path.join("cgroup.freeze"), "1"))?;
        let killed = self.kill_one_by_one();
        self.thaw()?;
        killed
    }

    fn kill_one_by_one(&self) -> io::Result<()> {
        for _ in 0..limits::MAX_KILL_ROUNDS {
            let processes = self.processes()?;
            if processes.is_empty() {
                break;
            }
            for pid in processes {
                // The pid was just read from the cgroup. On old kernels, the tiny risk that it has since been reused is
                // unavoidable.
                crate::os::process::kill_pid(pid);
            }
            std::thread::yield_now();
        }
        Ok(())
    }

    /// Unfreezes the cgroup and its descendants, so that their processes can handle signals.
    pub(crate) fn thaw(&self) -> io::Result<()> {
        for group in self.subtree()? {
            ignore_removed_cgroup(fs::write(group.join("cgroup.freeze"), "0"))?;
        }
        Ok(())
    }

    /// Removes the cgroup and all its descendants, innermost first. If one still contains a process, this removes the
    /// empty ones and fails with `EBUSY`.
    pub(crate) fn remove(&self) -> io::Result<()> {
        // Usually these are the only children, which avoids listing the directory.
        for name in SUPERVISOR_SUBGROUPS {
            let _ = fs::remove_dir(self.path.join(name));
        }
        match fs::remove_dir(&self.path) {
            Err(error) if !is_cgroup_gone_error(&error) => self.remove_subtree(),
            _ => Ok(()),
        }
    }

    fn remove_subtree(&self) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let open = |above: &OwnedFd, name: &CStr| rustix::fs::openat(above, name, flags, Mode::empty());
        let mut current = match rustix::fs::open(&self.path, flags, Mode::empty()) {
            Ok(directory) => directory,
            Err(error) => return ignore_removed_cgroup(Err(error.into())),
        };

        // The path to the current cgroup, with each level's busy children. Walk by descriptor and keep only the
        // innermost one open, because deeply nested paths would exceed the kernel's length limit.
        let mut stack: Vec<(CString, HashSet<CString>)> = vec![(CString::default(), HashSet::new())];
        let mut last_error = None;
        while let Some((name, busy)) = stack.last() {
            if let Some(inner) = next_child_group(&current, busy)? {
                match open(&current, &inner) {
                    Ok(directory) => {
                        current = directory;
                        stack.push((inner, HashSet::new()));
                    }
                    Err(Errno::NOENT | Errno::NODEV) => {}
                    Err(error) => return Err(error.into()),
                }
                continue;
            }
            if stack.len() == 1 {
                break;
            }

            // No removable child is left, so go up one level and remove this cgroup.
            let name = name.clone();
            stack.pop();
            current = open(&current, c"..")?;
            match rustix::fs::unlinkat(&current, &name, AtFlags::REMOVEDIR) {
                Ok(()) | Err(Errno::NOENT | Errno::NODEV) => {}
                Err(error) => {
                    last_error = Some(error);
                    let (_, busy) = stack.last_mut().expect("the outermost cgroup must stay on the stack");
                    busy.insert(name);
                }
            }
        }

        drop(current);
        match last_error {
            None => ignore_removed_cgroup(fs::remove_dir(&self.path)),
            Some(error) => Err(error.into()),
        }
    }

    /// Lists the cgroup and its descendants, parents first. Returns an empty list if the cgroup does not exist.
    fn subtree(&self) -> io::Result<Vec<PathBuf>> {
        let mut groups = Vec::new();
        if !self.exists() {
            return Ok(groups);
        }

        groups.push(self.path.clone());
        let mut next = 0;
        while next < groups.len() && groups.len() < limits::MAX_LISTED_GROUPS {
            let entries = match fs::read_dir(&groups[next]) {
                Ok(entries) => entries,
                Err(error) if is_cgroup_gone_error(&error) => {
                    next += 1;
                    continue;
                }
                Err(error) => return Err(error),
            };

            for entry in entries.flatten() {
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    groups.push(entry.path());
                }
            }
            next += 1;
        }
        Ok(groups)
    }
}

fn parse_pids(text: &str) -> impl Iterator<Item = Pid> {
    text.lines().filter_map(|line| line.parse::<Pid>().ok()).filter(|pid| *pid > 0)
}

/// Returns `true` for the error that a threaded cgroup gives for operations on whole processes.
fn is_threaded_cgroup_error(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::OPNOTSUPP.raw_os_error())
}

/// Lists the processes that have threads in a threaded cgroup.
fn processes_of_threads(group: &Path) -> io::Result<Vec<Pid>> {
    let threads = match kernel::read_text(group.join("cgroup.threads")) {
        Ok(text) => text,
        Err(error) if is_cgroup_gone_error(&error) => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut found = Vec::new();
    for thread in parse_pids(&threads) {
        let status = match kernel::read_text(format!("/proc/{thread}/status")) {
            Ok(status) => status,
            Err(error) if is_cgroup_gone_error(&error) || error.raw_os_error() == Some(Errno::SRCH.raw_os_error()) => {
                continue;
            }
            Err(error) => return Err(error),
        };
        let leader = status.lines().find_map(|line| line.strip_prefix("Tgid:")).and_then(|id| id.trim().parse().ok());
        found.push(leader.unwrap_or(thread));
    }
    Ok(found)
}

/// Returns the name of any child cgroup that is not in `busy`.
fn next_child_group(directory: &OwnedFd, busy: &HashSet<CString>) -> io::Result<Option<CString>> {
    for entry in rustix::fs::Dir::read_from(directory)? {
        let entry = match entry {
            Ok(entry) => entry,
            Err(Errno::NODEV | Errno::NOENT) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let name = entry.file_name();
        let is_group = entry.file_type() == FileType::Directory && !matches!(name.to_bytes(), b"." | b"..");
        if is_group && !busy.contains(name) {
            return Ok(Some(name.to_owned()));
        }
    }
    Ok(None)
}

/// Lists the names of the cgroups directly under `base`.
pub(crate) fn groups_in(base: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(base) {
        Ok(entries) => entries,
        Err(error) if is_cgroup_gone_error(&error) => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let directories = entries.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    Ok(directories.filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

/// Returns `true` if the error means that the cgroup was removed: ENOENT before the file lookup, or ENODEV after it.
fn is_cgroup_gone_error(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(rustix::io::Errno::NODEV.raw_os_error())
}

fn ignore_removed_cgroup(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if is_cgroup_gone_error(&error) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_cgroup_counts_as_empty() {
        let directory = tempfile::tempdir().unwrap();
        let group = Cgroup::at(directory.path().join("none"));
        assert!(!group.populated().unwrap());
        assert!(group.processes().unwrap().is_empty());
        group.kill(true).unwrap();
        group.remove().unwrap();
    }

    #[test]
    fn creates_lists_and_removes_cgroups() {
        let Some(base) = usable_base() else {
            assert!(std::env::var_os("CI").is_none(), "CI must have cgroup v2");
            eprintln!("skipped: no usable cgroup v2");
            return;
        };
        let group = Cgroup::at(base.join(format!("remuda-test-{}", std::process::id())));
        group.child("a").child("b").create().unwrap();
        assert!(!group.populated().unwrap());
        assert_eq!(group.subtree().unwrap().len(), 3);
        group.remove().unwrap();
        assert!(!group.exists());
    }

    #[test]
    fn removes_very_wide_and_very_deep_cgroup_trees() {
        let Some(base) = usable_base() else {
            assert!(std::env::var_os("CI").is_none(), "CI must have cgroup v2");
            eprintln!("skipped: no usable cgroup v2");
            return;
        };

        let group = Cgroup::at(base.join(format!("remuda-deep-{}", std::process::id())));
        group.create().unwrap();
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mut current = rustix::fs::open(group.path(), flags, Mode::empty()).unwrap();

        // Create more cgroups than one listing returns.
        for number in 0..limits::MAX_LISTED_GROUPS + 10 {
            rustix::fs::mkdirat(&current, format!("beside-{number}"), Mode::RWXU).unwrap();
        }

        // The full path is ten times the length limit. Long names keep the depth low, because each level slows the
        // kernel down.
        let name = "d".repeat(200);
        for _ in 0..200 {
            rustix::fs::mkdirat(&current, &name, Mode::RWXU).unwrap();
            current = rustix::fs::openat(&current, &name, flags, Mode::empty()).unwrap();
        }
        drop(current);

        group.remove().unwrap();
        assert!(!group.exists());
    }

    #[test]
    fn finds_the_unit_of_a_delegated_subgroup() {
        let Some(base) = usable_base() else {
            assert!(std::env::var_os("CI").is_none(), "CI must have cgroup v2");
            eprintln!("skipped: no usable cgroup v2");
            return;
        };
        let unit = Cgroup::at(base.join(format!("remuda-unit-{}", std::process::id())));
        let agent = unit.child("agent");
        agent.create().unwrap();
        assert_eq!(enclosing_systemd_unit(agent.path()), None);
        let delegate = |group: &Cgroup| {
            rustix::fs::setxattr(group.path(), "user.delegate", b"1", rustix::fs::XattrFlags::empty()).is_ok()
        };
        if delegate(&unit) {
            assert_eq!(enclosing_systemd_unit(agent.path()).as_deref(), Some(unit.path()));
            assert!(delegate(&agent));
            assert_eq!(enclosing_systemd_unit(agent.path()), None, "the agent's own cgroup is delegated");
        }
        unit.remove().unwrap();
    }
}
