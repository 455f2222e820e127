//! The outside observer: what can be seen on the host, by eyes of its own.
//!
//! It shares no code with the agent, and asks it nothing. It looks at processes, mounts, listening sockets, System V
//! objects, message queues, keys, users, the folders that a job may write to, and the groups of the agents, and makes a line of each
//! thing that it sees; two looks are compared line by line.
//!
//! Invariants
//! * What cannot be read is an error, never nothing, but for what ended or went while it was looked at.
//!
//! Never here: changing anything; knowing what a kind has done.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::isolation;

mod limits {
    /// Levels of a tree, of files or of groups, that are looked at; below, it is as deep as it likes.
    pub(super) const LEVELS: usize = 8;
    /// Entries of one folder that are listed one by one.
    pub(super) const ENTRIES: usize = 500;
}

/// Where to look, beside what every host has.
#[derive(Debug, Clone)]
pub(crate) struct Places {
    /// Folders whose whole contents count.
    pub(crate) folders: Vec<PathBuf>,
    /// Folders of the agents' workers, in which the agent keeps facts of its own.
    pub(crate) workers: Vec<PathBuf>,
    /// The cgroup that everything is in.
    pub(crate) group: Option<PathBuf>,
}

/// What was seen, a line for each thing.
pub(crate) type Sight = BTreeSet<String>;

/// What the agent itself notes in a worker's folder: of the host, and of what an operator has seen and resumed.
const NOTES: [&str; 7] = [
    "baseline.json",
    "kept/activity",
    "kept/declared.json",
    "kept/installed",
    "kept/named",
    "kept/reached",
    "kept/ways",
];

/// One look at everything.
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
        // Hidden, it is not there; what hides it is seen.
        for worker in unless_gone(fs::read_dir(folder))?.into_iter().flatten() {
            let worker = worker?.path();
            tree(&worker, 0, &NOTES.map(|note| worker.join(note)), &mut sight)
                .with_context(|| folder.display().to_string())?;
        }
    }
    places.group.iter().try_for_each(|group| groups(group, 0, &mut sight)).context("groups")?;
    Ok(sight)
}

/// The agents' own groups, those of leases in them, and what these hold.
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

/// What `after` has and `before` has not, and the other way round.
pub(crate) fn differences(before: &Sight, after: &Sight) -> Vec<String> {
    let more = after.difference(before).map(|line| format!("+ {line}"));
    more.chain(before.difference(after).map(|line| format!("- {line}"))).collect()
}

/// Whether a difference is a folder that waits to be deleted and that only the agent may enter, or something in one.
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

/// Listening and bound sockets. Connections are no leftovers: they end with their processes.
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

/// Users of jobs who have keys in the kernel. Those of the machine's own users come and go.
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

/// A sum over a small file's contents, so that a change of one byte is seen; large ones have their size.
fn sum(path: &Path, size: u64) -> u64 {
    /// Guarded files are far smaller.
    const SMALL: u64 = 1 << 16;
    let bytes = if size <= SMALL { fs::read(path).unwrap_or_default() } else { Vec::new() };
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

fn shown(path: &Path) -> String {
    path.as_os_str().as_bytes().escape_ascii().to_string()
}

/// What went while it was looked at was not there.
fn unless_gone<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    /// Of a process and of a group that ended in between.
    const ESRCH: i32 = 3;
    const ENODEV: i32 = 19;
    let gone = |error: &io::Error| matches!(error.raw_os_error(), Some(ESRCH | ENODEV));
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound || gone(&error) => Ok(None),
        read => read.map(Some),
    }
}

/// A table of a facility that the kernel may have been built without.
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
