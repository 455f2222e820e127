//! Groups of processes in cgroup v2: one per lease, below a folder that the agent makes.
//!
//! A group catches every descendant, also one that forked twice and made its own session, and is killed at once. Only the
//! core files are used (`cgroup.procs`, `cgroup.events`, `cgroup.kill`, `cgroup.freeze`), which need no controller, so a
//! hybrid host with v2 at /sys/fs/cgroup/unified does as well. The mount is looked up in /proc/self/mountinfo.
//!
//! ```text
//! <mount>/<own group>/remuda-<instance>/<pool.worker>-<epoch>/{self, job}      self: the supervisor; job: what it started
//! ```
//!
//! Invariants
//! * A group that is gone counts as empty.
//! * Nothing is ever moved into a group but by itself.
//!
//! Never here: deciding which group may be killed.

use std::collections::HashSet;
use std::ffi::{CStr, CString};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{Access, AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use crate::os::process::Pid;
use crate::os::{kernel, mounts};

/// The groups that a supervisor makes in its lease's.
const MADE: [&str; 2] = ["self", "job"];

mod limits {
    /// Groups looked at below one group; a job that nests deeper or wider is listed no further, and is killed as a whole
    /// all the same.
    pub(super) const GROUPS: usize = 4096;
    /// Rounds of reading and signalling where the kernel has no `cgroup.kill`: the first are over before all are frozen.
    pub(super) const KILL_ROUNDS: u32 = 50;
}

/// A folder in which this process can make groups: `preferred` if it still can, its own group, else the root of the mount.
pub fn usable_base(preferred: Option<&Path>) -> Option<PathBuf> {
    let own = own_group();
    let mounts = mounts::read().ok()?;
    let points = mounts.iter().filter(|mount| mount.kind == b"cgroup2").map(|mount| mount.point.clone());
    let mut candidates: Vec<PathBuf> = preferred.map(Path::to_path_buf).into_iter().collect();
    for point in points {
        if let Some(own) = &own {
            let own = point.join(own);
            candidates.push(unit_around(&own).unwrap_or(own));
        }
        candidates.push(point);
    }
    candidates.into_iter().find(|base| can_make_groups(base))
}

/// The group of a unit, where systemd has put its process into one within (`DelegateSubgroup`). It marks what it delegates.
fn unit_around(own: &Path) -> Option<PathBuf> {
    let is_delegated = |group: &Path| {
        let mut value = [0; 1];
        rustix::fs::getxattr(group, "user.delegate", &mut value).is_ok_and(|length| value[..length] == *b"1")
    };
    let around = own.parent().filter(|around| is_delegated(around) && !is_delegated(own))?;
    Some(around.to_path_buf())
}

/// Has groups in `group` account for their memory, where the kernel lets them: it refuses a group that has processes itself.
pub(crate) fn account_memory_in(group: &Path) {
    // Where the controller is not to be had the measure is absent, and says so.
    let _ = fs::write(group.join("cgroup.subtree_control"), "+memory");
}

/// The same for groups that are made in `groups`.
pub(crate) fn account_memory_below(groups: &Path) {
    hand_down_below(groups, "+memory");
}

/// Gives the groups in a lease's `group` a controller (`+name`), as far as the host has it.
pub(crate) fn hand_down(group: &Path, controller: &str) {
    group.parent().into_iter().for_each(|groups| hand_down_below(groups, controller));
    let _ = fs::write(group.join("cgroup.subtree_control"), controller);
}

/// The same for groups that are made in `groups`, whose unit may have to begin with it. Only a unit whose processes are in a group
/// within: in any other, systemd could not start them again.
fn hand_down_below(groups: &Path, controller: &str) {
    let around = |base: &Path| {
        let own = own_group()?;
        let around = own.parent().filter(|around| !around.as_os_str().is_empty())?;
        Some(base.ends_with(around))
    };
    for group in groups.parent().filter(|base| around(base) == Some(true)).into_iter().chain([groups]) {
        let _ = fs::write(group.join("cgroup.subtree_control"), controller);
    }
}

/// Whether groups that are made in `groups` can limit their memory.
pub(crate) fn limits_memory(groups: &Path) -> bool {
    kernel::text(groups.join("cgroup.subtree_control"))
        .is_ok_and(|names| names.split_whitespace().any(|it| it == "memory"))
}

/// Whether groups in `base` can be killed by one write.
pub fn has_kill(base: &Path) -> bool {
    with_trial(base, |trial| trial.join("cgroup.kill").exists())
}

fn can_make_groups(base: &Path) -> bool {
    // Moving a process asks for write access at the common ancestor of its old and its new group.
    let entry = rustix::fs::access(base.join("cgroup.procs"), Access::WRITE_OK).is_ok();
    entry && with_trial(base, |trial| trial.join("cgroup.events").exists())
}

fn with_trial(base: &Path, look: impl FnOnce(&Path) -> bool) -> bool {
    static COUNT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
    let count = COUNT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    let trial = base.join(format!("remuda-trial-{}-{count}", std::process::id()));
    if fs::create_dir(&trial).is_err() {
        return false;
    }
    let found = look(&trial);
    fs::remove_dir(&trial).is_ok() && found
}

/// This process's group in v2, relative to the mount.
pub(crate) fn own_group() -> Option<PathBuf> {
    group_of("self")
}

/// The same of another process, by its number.
pub(crate) fn group_of(process: impl std::fmt::Display) -> Option<PathBuf> {
    let text = kernel::text(format!("/proc/{process}/cgroup")).ok()?;
    let path = text.lines().find_map(|line| line.strip_prefix("0::"))?;
    let relative = path.trim_start_matches('/');
    // A group outside this namespace reads as `/..`; it cannot be reached through the mount.
    (!relative.is_empty() && !relative.starts_with("..")).then(|| PathBuf::from(relative))
}

/// One group; it need not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cgroup {
    path: PathBuf,
}

impl Cgroup {
    /// The group at `path`, a folder in a cgroup v2 mount.
    pub fn at(path: PathBuf) -> Self {
        Self { path }
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// A group inside this one.
    pub fn child(&self, name: &str) -> Self {
        Self { path: self.path.join(name) }
    }

    /// Makes it, with those above it.
    pub fn create(&self) -> io::Result<()> {
        fs::create_dir_all(&self.path)
    }

    /// Whether it exists.
    pub fn exists(&self) -> bool {
        self.path.is_dir()
    }

    /// Moves this process into it, with all its threads.
    pub fn enter(&self) -> io::Result<()> {
        fs::write(self.path.join("cgroup.procs"), "0")
    }

    /// Whether a process lives in it or below. Zombies do not count.
    pub fn populated(&self) -> io::Result<bool> {
        match kernel::text(self.path.join("cgroup.events")) {
            Ok(text) => Ok(text.lines().any(|line| line == "populated 1")),
            Err(error) if is_gone(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The processes in it and below.
    pub fn processes(&self) -> io::Result<Vec<Pid>> {
        let mut found = Vec::new();
        for group in self.with_groups_below()? {
            match kernel::text(group.join("cgroup.procs")) {
                Ok(text) => found.extend(pids(&text)),
                Err(error) if is_gone(&error) => {}
                Err(error) if is_threaded(&error) => found.extend(processes_of_threads(&group)?),
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Kills everything in it and below, at once where `at_once` says that the kernel can.
    pub fn kill(&self, at_once: bool) -> io::Result<()> {
        if at_once {
            self.thaw()?;
            match fs::write(self.path.join("cgroup.kill"), "1") {
                // One by one, then.
                Err(error) if is_threaded(&error) => {}
                killed => return ignore_gone(killed),
            }
        }
        // Who is frozen forks no more, and can be killed all the same.
        ignore_gone(fs::write(self.path.join("cgroup.freeze"), "1"))?;
        let killed = self.kill_one_by_one();
        self.thaw()?;
        killed
    }

    fn kill_one_by_one(&self) -> io::Result<()> {
        for _ in 0..limits::KILL_ROUNDS {
            let processes = self.processes()?;
            if processes.is_empty() {
                break;
            }
            for pid in processes {
                // The pid was just read from the group; one reused within these microseconds is the price of an old kernel.
                crate::os::process::kill_pid(pid);
            }
            std::thread::yield_now();
        }
        Ok(())
    }

    /// Lets a frozen group go on, so that it can hear signals.
    pub fn thaw(&self) -> io::Result<()> {
        for group in self.with_groups_below()? {
            ignore_gone(fs::write(group.join("cgroup.freeze"), "0"))?;
        }
        Ok(())
    }

    /// Removes it and the groups below, innermost first and however many there are. Fails (busy) while a process is in one
    /// of them; those without are gone then.
    pub fn remove(&self) -> io::Result<()> {
        // Mostly there are no others, and no list is needed.
        for name in MADE {
            let _ = fs::remove_dir(self.path.join(name));
        }
        match fs::remove_dir(&self.path) {
            Err(error) if !is_gone(&error) => self.remove_with_groups_below(),
            _ => Ok(()),
        }
    }

    fn remove_with_groups_below(&self) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let open = |above: &OwnedFd, name: &CStr| rustix::fs::openat(above, name, flags, Mode::empty());
        let mut here = match rustix::fs::open(&self.path, flags, Mode::empty()) {
            Ok(folder) => folder,
            Err(error) => return ignore_gone(Err(error.into())),
        };
        // Names on the way down, each with those in it that are busy. Only the innermost folder is open: paths as long as
        // the nesting would not be accepted.
        let mut way: Vec<(CString, HashSet<CString>)> = vec![(CString::default(), HashSet::new())];
        let mut refused = None;
        while let Some((name, busy)) = way.last() {
            if let Some(inner) = group_in(&here, busy)? {
                match open(&here, &inner) {
                    Ok(folder) => {
                        here = folder;
                        way.push((inner, HashSet::new()));
                    }
                    Err(Errno::NOENT | Errno::NODEV) => {}
                    Err(error) => return Err(error.into()),
                }
                continue;
            }
            if way.len() == 1 {
                break;
            }
            let name = name.clone();
            way.pop();
            here = open(&here, c"..")?;
            match rustix::fs::unlinkat(&here, &name, AtFlags::REMOVEDIR) {
                Ok(()) | Err(Errno::NOENT | Errno::NODEV) => {}
                Err(error) => {
                    refused = Some(error);
                    let (_, busy) = way.last_mut().expect("the first is never popped");
                    busy.insert(name);
                }
            }
        }
        drop(here);
        match refused {
            None => ignore_gone(fs::remove_dir(&self.path)),
            Some(error) => Err(error.into()),
        }
    }

    /// It and the groups below, outer ones first; empty if it is gone.
    fn with_groups_below(&self) -> io::Result<Vec<PathBuf>> {
        let mut groups = Vec::new();
        if !self.exists() {
            return Ok(groups);
        }
        groups.push(self.path.clone());
        let mut next = 0;
        while next < groups.len() && groups.len() < limits::GROUPS {
            let entries = match fs::read_dir(&groups[next]) {
                Ok(entries) => entries,
                Err(error) if is_gone(&error) => {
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

fn pids(text: &str) -> impl Iterator<Item = Pid> {
    text.lines().filter_map(|line| line.parse::<Pid>().ok()).filter(|pid| *pid > 0)
}

/// What the kernel says of a group that a job made threaded: that it holds threads, and processes are not to be had.
fn is_threaded(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::OPNOTSUPP.raw_os_error())
}

/// The processes whose threads are in a threaded group.
fn processes_of_threads(group: &Path) -> io::Result<Vec<Pid>> {
    let threads = match kernel::text(group.join("cgroup.threads")) {
        Ok(text) => text,
        Err(error) if is_gone(&error) => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut found = Vec::new();
    for thread in pids(&threads) {
        let status = match kernel::text(format!("/proc/{thread}/status")) {
            Ok(status) => status,
            Err(error) if is_gone(&error) || error.raw_os_error() == Some(Errno::SRCH.raw_os_error()) => continue,
            Err(error) => return Err(error),
        };
        let leader = status.lines().find_map(|line| line.strip_prefix("Tgid:")).and_then(|id| id.trim().parse().ok());
        found.push(leader.unwrap_or(thread));
    }
    Ok(found)
}

/// A group in this one that is not among these.
fn group_in(folder: &OwnedFd, busy: &HashSet<CString>) -> io::Result<Option<CString>> {
    for entry in rustix::fs::Dir::read_from(folder)? {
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

/// The groups directly below `base`, by name.
pub fn groups_in(base: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(base) {
        Ok(entries) => entries,
        Err(error) if is_gone(&error) => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let folders = entries.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    Ok(folders.filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

/// A group's files vanish with ENOENT before the lookup and with ENODEV after it.
fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(rustix::io::Errno::NODEV.raw_os_error())
}

fn ignore_gone(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if is_gone(&error) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_that_is_not_there_is_empty() {
        let folder = tempfile::tempdir().unwrap();
        let group = Cgroup::at(folder.path().join("none"));
        assert!(!group.populated().unwrap());
        assert!(group.processes().unwrap().is_empty());
        group.kill(true).unwrap();
        group.remove().unwrap();
    }

    #[test]
    fn groups_are_made_listed_and_removed() {
        let Some(base) = usable_base(None) else {
            assert!(std::env::var_os("CI").is_none(), "CI must have cgroup v2");
            eprintln!("skipped: no usable cgroup v2");
            return;
        };
        let group = Cgroup::at(base.join(format!("remuda-test-{}", std::process::id())));
        group.child("a").child("b").create().unwrap();
        assert!(!group.populated().unwrap());
        assert_eq!(group.with_groups_below().unwrap().len(), 3);
        group.remove().unwrap();
        assert!(!group.exists());
    }

    #[test]
    fn more_groups_than_are_listed_and_deeper_than_any_path_are_removed() {
        let Some(base) = usable_base(None) else {
            assert!(std::env::var_os("CI").is_none(), "CI must have cgroup v2");
            eprintln!("skipped: no usable cgroup v2");
            return;
        };
        let group = Cgroup::at(base.join(format!("remuda-deep-{}", std::process::id())));
        group.create().unwrap();
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mut here = rustix::fs::open(group.path(), flags, Mode::empty()).unwrap();
        // More than are listed at once.
        for number in 0..limits::GROUPS + 10 {
            rustix::fs::mkdirat(&here, format!("beside-{number}"), Mode::RWXU).unwrap();
        }
        // A path of them would have ten times the length that is accepted. The kernel takes longer for each further level.
        let name = "d".repeat(200);
        for _ in 0..200 {
            rustix::fs::mkdirat(&here, &name, Mode::RWXU).unwrap();
            here = rustix::fs::openat(&here, &name, flags, Mode::empty()).unwrap();
        }
        drop(here);
        group.remove().unwrap();
        assert!(!group.exists());
    }

    #[test]
    fn jobs_are_beside_the_group_that_a_unit_has_for_its_process() {
        let Some(base) = usable_base(None) else {
            assert!(std::env::var_os("CI").is_none(), "CI must have cgroup v2");
            eprintln!("skipped: no usable cgroup v2");
            return;
        };
        let unit = Cgroup::at(base.join(format!("remuda-unit-{}", std::process::id())));
        let agent = unit.child("agent");
        agent.create().unwrap();
        assert_eq!(unit_around(agent.path()), None);
        let delegate = |group: &Cgroup| {
            rustix::fs::setxattr(group.path(), "user.delegate", b"1", rustix::fs::XattrFlags::empty()).is_ok()
        };
        if delegate(&unit) {
            assert_eq!(unit_around(agent.path()).as_deref(), Some(unit.path()));
            assert!(delegate(&agent));
            assert_eq!(unit_around(agent.path()), None, "it has all of its own group");
        }
        unit.remove().unwrap();
    }
}
