//! Records and empties *subreapers*, which are processes that adopt the orphans among their descendants.
//!
//! Nothing can leave the tree of a live subreaper, so it bounds a job or hook that has no cgroup, namespace or user of
//! its own. The subreaper creates an empty file before it starts anything, and deletes it when it has no children left.
//! A file whose process is dead therefore means that the boundary was lost.
//!
//! ```text
//! <directory>/<owner>@<token>@<pid>@<start time>@<boot>
//! ```

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fs, io};

use remuda_daemon::io_errors::if_present;
use rustix::fs::AtFlags;
use rustix::io::Errno;
use rustix::process::{WaitId, WaitIdOptions};

use crate::os::process::{Id, Pid};
use crate::os::{kernel, process};

/// How often one attempt to kill a subreaper's children lists them. A fork chain is usually caught within a few rounds.
const MAX_KILL_ROUNDS: u32 = 100;

/// The record of the current process as a subreaper. Dropping it deletes the file, unless a child is left.
#[derive(Debug)]
pub(crate) struct OwnRecord {
    /// The open directory, in which the file can be deleted even if a job has mounted something over its path.
    directory: fs::File,
    name: OsString,
}

impl OwnRecord {
    /// Creates the record. `prefix` comes from [`record_prefix`].
    pub(crate) fn create(prefix: &Path) -> io::Result<Self> {
        let (directory, name) = prefix.parent().zip(prefix.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        let Id { pid, start } = process::own()?;
        let mut name = name.to_owned();
        name.push(format!("@{pid}@{start}@{}", current_boot()?));

        fs::create_dir_all(directory)?;
        let record = Self { directory: fs::File::open(directory)?, name };
        fs::File::create(directory.join(&record.name))?;
        Ok(record)
    }
}

impl Drop for OwnRecord {
    fn drop(&mut self) {
        if is_current_process_childless() {
            let _ = rustix::fs::unlinkat(&self.directory, &self.name, AtFlags::empty());
        }
    }
}

/// A subreaper that has not finished.
#[derive(Debug)]
pub(crate) struct Record {
    pub(crate) token: u64,
    pub(crate) id: Id,
    pub(crate) path: PathBuf,
}

/// Returns the start of the path at which a subreaper of `owner` records itself. `owner` must not contain `@`.
pub(crate) fn record_prefix(directory: &Path, owner: &str, token: u64) -> PathBuf {
    directory.join(format!("{owner}@{token}"))
}

/// Lists the records of `owner`, and deletes those from before the last restart of the host or container.
pub(crate) fn list_records(directory: &Path, owner: &str) -> io::Result<Vec<Record>> {
    let Some(entries) = if_present(fs::read_dir(directory))? else { return Ok(Vec::new()) };

    let mut records = Vec::new();
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().into_string().unwrap_or_default();
        let [its_owner, token, pid, start, boot] = name.split('@').collect::<Vec<_>>()[..] else { continue };
        let (true, Ok(token), Ok(pid), Ok(start)) = (its_owner == owner, token.parse(), pid.parse(), start.parse())
        else {
            continue;
        };

        if boot == current_boot()? {
            records.push(Record { token, id: Id { pid, start }, path: entry.path() });
        } else {
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(records)
}

/// Identifies the host's boot and the run of its process 1. A restarted container has a new process 1, and none of its
/// earlier processes.
fn current_boot() -> io::Result<String> {
    let init_start = process::read(1).ok().flatten().map_or(0, |init| init.id.start);
    Ok(format!("{}.{init_start}", process::boot_id()?))
}

/// Returns `true` if the kernel says that this process has no children, not even zombies.
pub(crate) fn is_current_process_childless() -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    matches!(rustix::process::waitid(WaitId::All, options), Err(Errno::CHILD))
}

/// Returns `true` if a subreaper that does not reap has only zombies as children. A fork chain would add a new one.
pub(crate) fn has_only_dead_children(subreaper: Id) -> io::Result<bool> {
    let before = children(subreaper.pid)?;
    let is_alive = |pid: &Pid| process::read(*pid).is_ok_and(|child| child.is_some_and(|child| child.is_alive()));
    Ok(!before.iter().any(is_alive) && children(subreaper.pid)? == before)
}

/// Kills the children of a subreaper with their process groups. This is quick enough to catch a chain of processes that
/// each fork and exit, which a scan of all processes is not.
///
/// The subreaper must have started a session. The groups then contain only its descendants, because no process can join
/// a group of another session.
pub(crate) fn kill_children(subreaper: Id) -> io::Result<()> {
    let Some(parent) = process::read(subreaper.pid)?.filter(|parent| parent.id == subreaper) else { return Ok(()) };
    let mut seen = HashSet::new();

    for _ in 0..MAX_KILL_ROUNDS {
        let new_children: Vec<Pid> = children(subreaper.pid)?.into_iter().filter(|pid| seen.insert(*pid)).collect();
        if new_children.is_empty() {
            break;
        }
        for pid in new_children {
            let Some(child) = process::read(pid)?.filter(|child| child.parent == subreaper.pid) else { continue };
            if child.group != parent.group {
                process::kill_process_group(child.group);
            }
            process::kill_pid(pid);
        }
    }
    Ok(())
}

/// Lists the children of a process, including zombies.
fn children(parent: Pid) -> io::Result<Vec<Pid>> {
    let threads = fs::read_dir(format!("/proc/{parent}/task")).into_iter().flatten().flatten();
    let lists: Vec<String> =
        threads.filter_map(|thread| kernel::read_text(thread.path().join("children")).ok()).collect();
    if lists.is_empty() {
        // The kernel was built without these lists.
        let all = process::all()?.processes.into_iter();
        return Ok(all.filter(|process| process.parent == parent).map(|process| process.id.pid).collect());
    }
    Ok(lists.iter().flat_map(|list| list.split_whitespace()).filter_map(|pid| pid.parse().ok()).collect())
}
