//! An independent observer that takes snapshots of the host.
//!
//! It shares no code with the agent and never queries it. It reads the processes, mounts, listening sockets, System V
//! objects, message queues, kernel keys, users, job-writable directories and cgroups. Each item becomes one line, and
//! two snapshots are compared line by line. The observer changes nothing and knows nothing about the job.
//!
//! # Invariants
//! * A failed read is an error rather than an empty result, unless the item disappeared during the scan.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::isolation;

mod limits {
    /// The maximum depth to which directory trees and cgroup trees are scanned.
    pub(super) const MAX_DEPTH: usize = 8;
    /// The maximum number of entries that are listed for one directory.
    pub(super) const MAX_ENTRIES: usize = 500;
}

/// The locations to inspect in addition to the standard system locations.
#[derive(Debug, Clone)]
pub(crate) struct ObservedPaths {
    /// The directories whose entire contents are included in a snapshot.
    pub(crate) folders: Vec<PathBuf>,
    /// The agents' worker directories. The agents' own bookkeeping files in them are ignored.
    pub(crate) workers: Vec<PathBuf>,
    /// The cgroup that contains all processes of the test.
    pub(crate) group: Option<PathBuf>,
}

/// A snapshot of the host, with one line for each item observed.
pub(crate) type Snapshot = BTreeSet<String>;

/// The bookkeeping files that the agent keeps in a worker's directory, such as the host's baseline. Snapshots ignore
/// them.
const AGENT_BOOKKEEPING_FILES: [&str; 9] = [
    "baseline.json",
    "kept/activity",
    "kept/asides",
    "kept/declared.json",
    "kept/installed",
    "kept/left-directories",
    "kept/named",
    "kept/reached",
    "kept/ways",
];

/// Takes a snapshot of the host.
pub(crate) fn take_snapshot(observed_paths: &ObservedPaths) -> Result<Snapshot> {
    let mut snapshot = Snapshot::new();
    processes(&mut snapshot).context("processes")?;
    mounts(&mut snapshot).context("mounts")?;
    sockets(&mut snapshot).context("sockets")?;
    ipc(&mut snapshot).context("ipc")?;
    keys(&mut snapshot).context("keys")?;
    for table in ["/etc/passwd", "/etc/group"] {
        tree(Path::new(table), 0, &[], &mut snapshot).context(table)?;
    }
    for directory in observed_paths
        .folders
        .iter()
        .map(PathBuf::as_path)
        .chain(isolation::PRIVATE_DIRS.map(Path::new))
        .chain([Path::new(isolation::MQUEUE_DIR)])
    {
        tree(directory, 0, &[], &mut snapshot).with_context(|| directory.display().to_string())?;
    }
    for directory in &observed_paths.workers {
        // The directory is missing if a mount hides it. That mount still appears in the snapshot.
        for worker in unless_gone(fs::read_dir(directory))?.into_iter().flatten() {
            let worker = worker?.path();
            tree(&worker, 0, &AGENT_BOOKKEEPING_FILES.map(|note| worker.join(note)), &mut snapshot)
                .with_context(|| directory.display().to_string())?;
        }
    }
    observed_paths.group.iter().try_for_each(|group| groups(group, 0, &mut snapshot)).context("groups")?;
    Ok(snapshot)
}

/// Adds the cgroups below `group` to the snapshot: those of the agents, of their leases and of the jobs.
fn groups(group: &Path, level: usize, snapshot: &mut Snapshot) -> io::Result<()> {
    let Some(entries) = unless_gone(fs::read_dir(group))? else { return Ok(()) };
    for entry in entries {
        let Some(entry) = unless_gone(entry)? else { continue };
        if level < limits::MAX_DEPTH && unless_gone(entry.file_type())?.is_some_and(|kind| kind.is_dir()) {
            snapshot.insert(format!("group {}", escape_path(&entry.path())));
            groups(&entry.path(), level + 1, snapshot)?;
        }
    }
    Ok(())
}

/// Returns the lines that differ between two snapshots, prefixed with `+` if added and `-` if removed.
pub(crate) fn differences(before: &Snapshot, after: &Snapshot) -> Vec<String> {
    let more = after.difference(before).map(|line| format!("+ {line}"));
    more.chain(before.difference(after).map(|line| format!("- {line}"))).collect()
}

/// Returns `true` if a diff line is a directory that awaits deletion and that only the agent can enter, or an entry
/// inside one.
pub(crate) fn is_set_aside(line: &str) -> bool {
    let Some((_, place)) = line.strip_prefix("+ entry ").and_then(|entry| entry.split_once("/aside/")) else {
        return false;
    };
    place.contains('/') || place.ends_with(" folder, 700")
}

fn processes(snapshot: &mut Snapshot) -> io::Result<()> {
    for entry in fs::read_dir("/proc")? {
        let name = entry?.file_name();
        let Some(pid) = name.to_str().and_then(|name| name.parse::<u32>().ok()) else { continue };
        let Some(stat) = unless_gone(fs::read(format!("/proc/{pid}/stat")))? else { continue };
        let stat = String::from_utf8_lossy(&stat).into_owned();
        let (Some(open), Some(close)) = (stat.find('('), stat.rfind(')')) else { continue };
        let fields: Vec<&str> = stat[close + 1..].split_whitespace().collect();
        let state = fields.first().unwrap_or(&"?");
        let start = fields.get(19).unwrap_or(&"?");
        let what = if *state == "Z" { "zombie" } else { "process" };
        snapshot.insert(format!("{what} {} ({pid}, started {start})", stat[open + 1..close].escape_debug()));
    }
    Ok(())
}

fn mounts(snapshot: &mut Snapshot) -> io::Result<()> {
    for line in String::from_utf8_lossy(&fs::read("/proc/self/mountinfo")?).lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        if let [id, _, _, root, point, ..] = fields.as_slice() {
            snapshot.insert(format!("mount {point} of {root} ({id})"));
        }
    }
    Ok(())
}

/// Adds listening and bound sockets to the snapshot. Connections are ignored, because they close when their processes
/// exit.
fn sockets(snapshot: &mut Snapshot) -> io::Result<()> {
    const LISTENING: &str = "0A";
    const UNCONNECTED: &str = "07";
    for (kind, wanted) in [("tcp", LISTENING), ("tcp6", LISTENING), ("udp", UNCONNECTED), ("udp6", UNCONNECTED)] {
        let Some(table) = if_supported(fs::read_to_string(format!("/proc/net/{kind}")))? else { continue };
        for line in table.lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            if let [_, address, _, state, ..] = fields.as_slice()
                && *state == wanted
            {
                snapshot.insert(format!("socket {kind} {address}"));
            }
        }
    }
    for line in fs::read_to_string("/proc/net/unix")?.lines().skip(1) {
        if let Some(path) = line.split_whitespace().nth(7) {
            snapshot.insert(format!("socket unix {}", path.escape_debug()));
        }
    }
    Ok(())
}

fn ipc(snapshot: &mut Snapshot) -> io::Result<()> {
    for kind in ["shm", "sem", "msg"] {
        let Some(table) = if_supported(fs::read_to_string(format!("/proc/sysvipc/{kind}")))? else { continue };
        for line in table.lines().skip(1) {
            let mut fields = line.split_whitespace();
            snapshot.insert(format!("ipc {kind} {:?} {:?}", fields.next(), fields.next()));
        }
    }
    Ok(())
}

/// Adds the job users that own kernel keys to the snapshot. The machine's own users are ignored, because their keys
/// come and go.
fn keys(snapshot: &mut Snapshot) -> io::Result<()> {
    let table = if_supported(fs::read_to_string("/proc/key-users"))?.unwrap_or_default();
    let users = table.lines().filter_map(|line| line.split(':').next()?.trim().parse::<u32>().ok());
    snapshot.extend(users.filter(|user| *user > 65_535).map(|user| format!("keys of {user}")));
    Ok(())
}

fn tree(path: &Path, level: usize, skipped: &[PathBuf], snapshot: &mut Snapshot) -> io::Result<()> {
    let Some(status) = unless_gone(fs::symlink_metadata(path))? else { return Ok(()) };
    let kind = status.file_type();
    let mode = status.mode() & 0o7777;
    if !kind.is_dir() {
        let what = match () {
            () if kind.is_symlink() => format!("link to {}", escape_path(&fs::read_link(path).unwrap_or_default())),
            () if kind.is_fifo() => "fifo".to_owned(),
            () if kind.is_socket() => "unix socket".to_owned(),
            () if kind.is_char_device() || kind.is_block_device() => "device".to_owned(),
            () => format!("file of {} bytes, {:x}", status.size(), checksum(path, status.size())),
        };
        snapshot.insert(format!("entry {} {what}, {mode:o}, {} names", escape_path(path), status.nlink()));
        return Ok(());
    }
    snapshot.insert(format!("entry {} folder, {mode:o}", escape_path(path)));
    if level == limits::MAX_DEPTH {
        return Ok(());
    }
    let Some(entries) = unless_gone(fs::read_dir(path))? else { return Ok(()) };
    for (number, entry) in entries.enumerate() {
        let Some(entry) = unless_gone(entry)? else { continue };
        if number >= limits::MAX_ENTRIES {
            snapshot.insert(format!("entry {} more than {} entries", escape_path(path), limits::MAX_ENTRIES));
            break;
        }
        if !skipped.contains(&entry.path()) {
            tree(&entry.path(), level + 1, skipped, snapshot)?;
        }
    }
    Ok(())
}

/// Returns a checksum of a small file's contents, which reveals even a one-byte change. Larger files are only compared
/// by size.
fn checksum(path: &Path, size: u64) -> u64 {
    /// The size of the largest file that is checksummed. Guarded files are far smaller.
    const MAX_CHECKSUM_BYTES: u64 = 1 << 16;
    let bytes = if size <= MAX_CHECKSUM_BYTES { fs::read(path).unwrap_or_default() } else { Vec::new() };
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |checksum, byte| (checksum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

fn escape_path(path: &Path) -> String {
    path.as_os_str().as_bytes().escape_ascii().to_string()
}

/// Converts the error for an item that disappeared during the scan to `None`.
fn unless_gone<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    /// The error for a process that exited during the scan. `ENODEV` is the equivalent for a cgroup.
    const ESRCH: i32 = 3;
    const ENODEV: i32 = 19;
    let gone = |error: &io::Error| matches!(error.raw_os_error(), Some(ESRCH | ENODEV));
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound || gone(&error) => Ok(None),
        read => read.map(Some),
    }
}

/// Returns `None` if a `/proc` table is missing, which means that the kernel was built without that feature.
fn if_supported<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    unless_gone(read)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_shows_additions_and_removals() {
        let snapshot = |lines: &[&str]| lines.iter().map(|line| (*line).to_owned()).collect::<Snapshot>();
        assert!(differences(&snapshot(&["a"]), &snapshot(&["a"])).is_empty());
        assert_eq!(differences(&snapshot(&["a", "b"]), &snapshot(&["b", "c"])), ["+ c", "- a"]);
    }

    #[test]
    fn only_private_directories_count_as_set_aside() {
        assert!(
            is_set_aside("+ entry /mnt/w/aside/8-1 folder, 700")
                && is_set_aside("+ entry /mnt/w/aside/8-1/x fifo, 644")
        );
        for line in
            ["+ entry /mnt/w/aside/8-1 folder, 755", "+ entry /mnt/w/aside/x fifo, 700", "- entry /mnt/w/aside/8-1/x"]
        {
            assert!(!is_set_aside(line), "{line}");
        }
    }

    #[test]
    fn snapshot_detects_a_one_byte_change() {
        let directory = tempfile::tempdir().unwrap();
        let seen = |text: &str| {
            fs::write(directory.path().join("file"), text).unwrap();
            let mut snapshot = Snapshot::new();
            tree(directory.path(), 0, &[], &mut snapshot).unwrap();
            snapshot
        };
        assert_ne!(seen("precious"), seen("precioua"));
    }
}
