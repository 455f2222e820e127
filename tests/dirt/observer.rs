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
    pub(super) const LEVELS: usize = 8;
    /// The maximum number of entries that are listed for one directory.
    pub(super) const ENTRIES: usize = 500;
}

/// The locations to inspect in addition to the standard system locations.
#[derive(Debug, Clone)]
pub(crate) struct Places {
    /// The directories whose entire contents are included in a snapshot.
    pub(crate) folders: Vec<PathBuf>,
    /// The agents' worker directories. The agents' own bookkeeping files in them are ignored.
    pub(crate) workers: Vec<PathBuf>,
    /// The cgroup that contains all processes of the test.
    pub(crate) group: Option<PathBuf>,
}

/// A snapshot of the host, with one line for each item observed.
pub(crate) type Sight = BTreeSet<String>;

/// The bookkeeping files that the agent keeps in a worker's directory, such as the host's baseline. Snapshots ignore
/// them.
const NOTES: [&str; 7] = [
    "baseline.json",
    "kept/activity",
    "kept/declared.json",
    "kept/installed",
    "kept/named",
    "kept/reached",
    "kept/ways",
];

/// Takes a snapshot of the host.
pub(crate) fn look(places: &Places) -> Result<Sight> {
    let mut sight = Sight::new();
    processes(&mut sight).context("processes")?;
    mounts(&mut sight).context("mounts")?;
    sockets(&mut sight).context("sockets")?;
    ipc(&mut sight).context("ipc")?;
    keys(&mut sight).context("keys")?;
    for table in ["/etc/passwd", "/etc/group"] {
        tree(Path::new(table), 0, &[], &mut sight).context(table)?;
    }
    for folder in places
        .folders
        .iter()
        .map(PathBuf::as_path)
        .chain(isolation::OWN.map(Path::new))
        .chain([Path::new(isolation::QUEUES)])
    {
        tree(folder, 0, &[], &mut sight).with_context(|| folder.display().to_string())?;
    }
    for folder in &places.workers {
        // The directory is missing if a mount hides it. That mount still appears in the snapshot.
        for worker in unless_gone(fs::read_dir(folder))?.into_iter().flatten() {
            let worker = worker?.path();
            tree(&worker, 0, &NOTES.map(|note| worker.join(note)), &mut sight)
                .with_context(|| folder.display().to_string())?;
        }
    }
    places.group.iter().try_for_each(|group| groups(group, 0, &mut sight)).context("groups")?;
    Ok(sight)
}

/// Adds the cgroups below `group` to the snapshot: those of the agents, of their leases and of the jobs.
fn groups(group: &Path, level: usize, sight: &mut Sight) -> io::Result<()> {
    let Some(entries) = unless_gone(fs::read_dir(group))? else { return Ok(()) };
    for entry in entries {
        let Some(entry) = unless_gone(entry)? else { continue };
        if level < limits::LEVELS && unless_gone(entry.file_type())?.is_some_and(|kind| kind.is_dir()) {
            sight.insert(format!("group {}", shown(&entry.path())));
            groups(&entry.path(), level + 1, sight)?;
        }
    }
    Ok(())
}

/// Returns the lines that differ between two snapshots, prefixed with `+` if added and `-` if removed.
pub(crate) fn differences(before: &Sight, after: &Sight) -> Vec<String> {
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

fn processes(sight: &mut Sight) -> io::Result<()> {
    for entry in fs::read_dir("/proc")? {
        let name = entry?.file_name();
        let Some(pid) = name.to_str().and_then(|name| name.parse::<u32>().ok()) else { continue };
        let Some(stat) = unless_gone(fs::read(format!("/proc/{pid}/stat")))? else { continue };
        let stat = String::from_utf8_lossy(&stat).into_owned();
        let (Some(open), Some(close)) = (stat.find('('), stat.rfind(')')) else { continue };
        let fields: Vec<&str> = stat[close + 1..].split_whitespace().collect();
        let (state, start) = (fields.first().unwrap_or(&"?"), fields.get(19).unwrap_or(&"?"));
        let what = if *state == "Z" { "zombie" } else { "process" };
        sight.insert(format!("{what} {} ({pid}, started {start})", stat[open + 1..close].escape_debug()));
    }
    Ok(())
}

fn mounts(sight: &mut Sight) -> io::Result<()> {
    for line in String::from_utf8_lossy(&fs::read("/proc/self/mountinfo")?).lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        if let [id, _, _, root, point, ..] = fields.as_slice() {
            sight.insert(format!("mount {point} of {root} ({id})"));
        }
    }
    Ok(())
}

/// Adds listening and bound sockets to the snapshot. Connections are ignored, because they close when their processes
/// exit.
fn sockets(sight: &mut Sight) -> io::Result<()> {
    const LISTENING: &str = "0A";
    const UNCONNECTED: &str = "07";
    for (kind, wanted) in [("tcp", LISTENING), ("tcp6", LISTENING), ("udp", UNCONNECTED), ("udp6", UNCONNECTED)] {
        let Some(table) = if_there(fs::read_to_string(format!("/proc/net/{kind}")))? else { continue };
        for line in table.lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            if let [_, address, _, state, ..] = fields.as_slice()
                && *state == wanted
            {
                sight.insert(format!("socket {kind} {address}"));
            }
        }
    }
    for line in fs::read_to_string("/proc/net/unix")?.lines().skip(1) {
        if let Some(path) = line.split_whitespace().nth(7) {
            sight.insert(format!("socket unix {}", path.escape_debug()));
        }
    }
    Ok(())
}

fn ipc(sight: &mut Sight) -> io::Result<()> {
    for kind in ["shm", "sem", "msg"] {
        let Some(table) = if_there(fs::read_to_string(format!("/proc/sysvipc/{kind}")))? else { continue };
        for line in table.lines().skip(1) {
            let mut fields = line.split_whitespace();
            sight.insert(format!("ipc {kind} {:?} {:?}", fields.next(), fields.next()));
        }
    }
    Ok(())
}

/// Adds the job users that own kernel keys to the snapshot. The machine's own users are ignored, because their keys
/// come and go.
fn keys(sight: &mut Sight) -> io::Result<()> {
    let table = if_there(fs::read_to_string("/proc/key-users"))?.unwrap_or_default();
    let users = table.lines().filter_map(|line| line.split(':').next()?.trim().parse::<u32>().ok());
    sight.extend(users.filter(|user| *user > 65_535).map(|user| format!("keys of {user}")));
    Ok(())
}

fn tree(path: &Path, level: usize, skipped: &[PathBuf], sight: &mut Sight) -> io::Result<()> {
    let Some(status) = unless_gone(fs::symlink_metadata(path))? else { return Ok(()) };
    let kind = status.file_type();
    let mode = status.mode() & 0o7777;
    if !kind.is_dir() {
        let what = match () {
            () if kind.is_symlink() => format!("link to {}", shown(&fs::read_link(path).unwrap_or_default())),
            () if kind.is_fifo() => "fifo".to_owned(),
            () if kind.is_socket() => "unix socket".to_owned(),
            () if kind.is_char_device() || kind.is_block_device() => "device".to_owned(),
            () => format!("file of {} bytes, {:x}", status.size(), sum(path, status.size())),
        };
        sight.insert(format!("entry {} {what}, {mode:o}, {} names", shown(path), status.nlink()));
        return Ok(());
    }
    sight.insert(format!("entry {} folder, {mode:o}", shown(path)));
    if level == limits::LEVELS {
        return Ok(());
    }
    let Some(entries) = unless_gone(fs::read_dir(path))? else { return Ok(()) };
    for (number, entry) in entries.enumerate() {
        let Some(entry) = unless_gone(entry)? else { continue };
        if number >= limits::ENTRIES {
            sight.insert(format!("entry {} more than {} entries", shown(path), limits::ENTRIES));
            break;
        }
        if !skipped.contains(&entry.path()) {
            tree(&entry.path(), level + 1, skipped, sight)?;
        }
    }
    Ok(())
}

/// Returns a checksum of a small file's contents, which reveals even a one-byte change. Larger files are only compared
/// by size.
fn sum(path: &Path, size: u64) -> u64 {
    /// The size of the largest file that is checksummed. Guarded files are far smaller.
    const SMALL: u64 = 1 << 16;
    let bytes = if size <= SMALL { fs::read(path).unwrap_or_default() } else { Vec::new() };
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

fn shown(path: &Path) -> String {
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
fn if_there<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    unless_gone(read)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_are_told_both_ways() {
        let sight = |lines: &[&str]| lines.iter().map(|line| (*line).to_owned()).collect::<Sight>();
        assert!(differences(&sight(&["a"]), &sight(&["a"])).is_empty());
        assert_eq!(differences(&sight(&["a", "b"]), &sight(&["b", "c"])), ["+ c", "- a"]);
    }

    #[test]
    fn only_closed_folders_are_set_aside() {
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
    fn one_changed_byte_is_another_sight() {
        let folder = tempfile::tempdir().unwrap();
        let seen = |text: &str| {
            fs::write(folder.path().join("file"), text).unwrap();
            let mut sight = Sight::new();
            tree(folder.path(), 0, &[], &mut sight).unwrap();
            sight
        };
        assert_ne!(seen("precious"), seen("precioua"));
    }
}
