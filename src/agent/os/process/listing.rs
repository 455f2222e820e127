//! Lists all processes on the host, without rereading each one on every scan.
//!
//! /proc is read entry by entry while processes start and exit. A process that forks and exits within a millisecond may
//! be gone when its entry is read, while its child was too new to be listed. The listing is therefore repeated until it
//! shows no new process, and only then is it complete.
//!
//! Most processes are long-lived, and their start times never change. Each process's directory in /proc has a unique
//! inode number, which the listing provides for free, so a process already known by that number need not be read again.

use std::collections::{BTreeMap, HashSet};
use std::os::unix::fs::DirEntryExt;
use std::{fs, io};

use parking_lot::Mutex;

use crate::os::process::{self, Id, Pid, Process};

/// The maximum number of times that one scan lists /proc. Even a host that starts a thousand processes per second
/// needs only a few.
const MAX_PROC_LISTING_PASSES: u32 = 24;

/// The cached facts about a process that never change.
#[derive(Debug, Clone, Copy)]
struct KnownProcess {
    /// The inode number of the process's directory in /proc.
    inode: u64,
    id: Id,
    /// Whether the process is a kernel thread.
    kernel: bool,
}

/// The processes seen in recent scans, by pid.
static KNOWN_PROCESSES: Mutex<BTreeMap<Pid, KnownProcess>> = Mutex::new(BTreeMap::new());

/// The processes on the host, excluding kernel threads.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// The processes that started at or after the requested time, with their details.
    pub processes: Vec<Process>,
    /// The IDs of the processes that started before the requested time.
    pub older: Vec<Id>,
    /// Whether the final pass found no new process, in which case every process alive at that moment is included.
    pub settled: bool,
}

/// Lists every process except kernel threads.
pub(crate) fn all() -> io::Result<Listing> {
    list_processes_since(0)
}

/// Lists every process except kernel threads, returning only IDs for those that started before `start_time`.
pub(crate) fn list_processes_since(start_time: u64) -> io::Result<Listing> {
    let mut found = Listing::default();
    let mut seen: HashSet<Pid> = HashSet::new();
    for _ in 0..MAX_PROC_LISTING_PASSES {
        let mut found_new = false;
        for entry in fs::read_dir("/proc")? {
            let entry = entry?;
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<Pid>().ok()) else { continue };
            if !seen.insert(pid) {
                continue;
            }
            found_new = true;

            let known = cached_process(pid, entry.ino());
            if let Some(known) = known.filter(|known| known.kernel || known.id.start < start_time) {
                found.older.extend((!known.kernel).then_some(known.id));
                continue;
            }

            let Some(process) = process::read(pid)? else { continue };
            let id = process.id;
            let kernel = process.kernel;
            KNOWN_PROCESSES.lock().insert(pid, KnownProcess { inode: entry.ino(), id, kernel });
            if kernel {
                continue;
            }
            if id.start < start_time { found.older.push(id) } else { found.processes.push(process) }
        }

        found.settled = !found_new;
        if found.settled {
            break;
        }
    }

    KNOWN_PROCESSES.lock().retain(|pid, _| seen.contains(pid));
    Ok(found)
}

/// Returns the cached entry for a process if its inode number still matches. The kernel reports inode 1 when it cannot
/// assign a number.
fn cached_process(pid: Pid, inode: u64) -> Option<KnownProcess> {
    KNOWN_PROCESSES.lock().get(&pid).copied().filter(|known| known.inode == inode && inode > 1)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn returns_ids_for_old_processes_and_details_for_new_ones() {
        let own = process::own().unwrap();
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let id = process::read(child.id().try_into().unwrap()).unwrap().unwrap().id;
        // The second scan uses the entries cached by the first.
        for _ in 0..2 {
            let all = list_processes_since(0).unwrap();
            assert!(all.older.is_empty());
            assert!([own, id].iter().all(|id| all.processes.iter().any(|process| process.id == *id)));
            let since = list_processes_since(id.start).unwrap();
            assert!(since.processes.iter().any(|process| process.id == id));
            assert!(since.processes.iter().all(|process| process.id.start >= id.start && !process.kernel));
            assert!(own.start == id.start || since.older.contains(&own));
            assert!(list_processes_since(id.start + 1).unwrap().older.contains(&id));
        }
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!list_processes_since(id.start + 1).unwrap().older.contains(&id));
    }

    #[test]
    fn proc_inode_numbers_are_not_reused() {
        let mut numbers = HashSet::new();
        for _ in 0..20 {
            let mut child = Command::new("sleep").arg("60").spawn().unwrap();
            let name = child.id().to_string();
            let mut entries = fs::read_dir("/proc").unwrap().map(Result::unwrap);
            let inode = entries.find(|entry| entry.file_name() == name.as_str()).unwrap().ino();
            child.kill().unwrap();
            child.wait().unwrap();
            assert!(inode > 1 && numbers.insert(inode), "inode {inode} is invalid or duplicated");
        }
    }
}
