//! Checks for leftover processes and files independently of the agent, by reading the process table and the file
//! system.
//!
//! In the demo's own PID namespace, every new process is a leftover. On a shared machine other users start processes
//! too. There, a new process counts only if it descends from the demo, has the demo's marker in its command line, or
//! has its working directory in the demo's directory. The demo is a subreaper, so daemons remain its descendants.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Result;

/// A process id and start time, which together identify a process even if the id is reused.
type Process = (i32, u64);

/// The subdirectories of a worker that have contents only during a lease or its return.
const PER_LEASE_DIRECTORIES: [&str; 3] = ["leases", "tmp", "aside"];

/// The parent and the command line of a process.
#[derive(Debug, Clone)]
struct ProcessInfo {
    parent: i32,
    line: String,
}

/// The processes and files that existed at one point in time.
#[derive(Debug, Clone)]
pub(crate) struct HostSnapshot {
    processes: BTreeMap<Process, ProcessInfo>,
    files: BTreeSet<PathBuf>,
}

impl HostSnapshot {
    /// Takes a snapshot of the process table and of all paths below `directories`.
    pub(crate) fn now(directories: &[&Path]) -> Result<Self> {
        let mut processes = BTreeMap::new();
        for process in procfs::process::all_processes()?.flatten() {
            let Ok(stat) = process.stat() else { continue };
            // The demo adopts orphans. Those that have exited remain only because it does not reap them.
            if stat.state == 'Z' && stat.ppid == std::process::id().cast_signed() {
                continue;
            }
            let line = process.cmdline().map(|c| c.join(" ")).unwrap_or_default();
            let line = if line.is_empty() { format!("[{}]", stat.comm) } else { line };
            processes.insert((stat.pid, stat.starttime), ProcessInfo { parent: stat.ppid, line });
        }
        let mut files = BTreeSet::new();
        for directory in directories {
            collect_paths(directory, &mut files);
        }
        Ok(Self { processes, files })
    }

    /// Returns the number of processes in the snapshot.
    pub(crate) fn process_count(&self) -> usize {
        self.processes.len()
    }

    /// Describes the processes that are not in `before`. Unless `exact` is set, only those that belong to the demo are
    /// included.
    pub(crate) fn new_processes(&self, before: &Self, exact: bool, ours: &Path) -> Vec<String> {
        let new = self.processes.iter().filter(|(p, _)| !before.processes.contains_key(p));
        let counts = |pid: i32, info: &ProcessInfo| {
            exact || self.is_descendant(pid) || info.line.contains(crate::jobs::SLEEP_MARK) || has_cwd_in(pid, ours)
        };
        new.filter(|((pid, _), info)| counts(*pid, info))
            .map(|((pid, _), info)| format!("{pid} {}", info.line))
            .collect()
    }

    /// Returns `true` if this program is an ancestor of the process `pid`.
    fn is_descendant(&self, pid: i32) -> bool {
        let parents: BTreeMap<i32, i32> = self.processes.iter().map(|((pid, _), info)| (*pid, info.parent)).collect();
        let me = std::process::id().cast_signed();
        let mut ancestor = parents.get(&pid);
        // The process table changed while it was read, so it may contain a cycle. Limit the walk to the number of
        // processes.
        for _ in 0..parents.len() {
            match ancestor {
                Some(parent) if *parent == me => return true,
                Some(parent) => ancestor = parents.get(parent),
                None => return false,
            }
        }
        false
    }

    /// Returns the files that are not in `before`.
    pub(crate) fn new_files<'a>(&'a self, before: &'a Self) -> Vec<&'a Path> {
        self.files.difference(&before.files).map(PathBuf::as_path).collect()
    }
}

/// Searches the worker directories below `data`. Returns the number of directories searched and the files that leases
/// left in them.
pub(crate) fn left_by_leases(data: &Path) -> (usize, Vec<PathBuf>) {
    let mut all = BTreeSet::new();
    collect_paths(data, &mut all);
    let part = |path: &Path| {
        let worker = path.parent().and_then(Path::parent).and_then(Path::file_name);
        worker.is_some_and(|name| name == "workers")
            && path.file_name().is_some_and(|n| PER_LEASE_DIRECTORIES.iter().any(|l| n == *l))
    };
    let parts: Vec<&PathBuf> = all.iter().filter(|path| part(path)).collect();
    let left = all.iter().filter(|path| path.parent().is_some_and(part)).cloned().collect();
    (parts.len(), left)
}

/// Returns `true` if the working directory of process `pid` is inside `directory`.
fn has_cwd_in(pid: i32, directory: &Path) -> bool {
    std::fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd.starts_with(directory))
}

/// Adds every path below `directory` to `into`, skipping the contents of unreadable directories.
fn collect_paths(directory: &Path, into: &mut BTreeSet<PathBuf>) {
    let Ok(entries) = std::fs::read_dir(directory) else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|t| t.is_dir()) {
            collect_paths(&path, into);
        }
        into.insert(path);
    }
}
