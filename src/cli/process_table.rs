//! Lists this machine's processes, from `/proc` on Linux and with the POSIX `ps` command elsewhere.

use std::collections::{HashMap, HashSet};
use std::process::Command;

/// A process as it was when the table was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) id: u32,
    pub(crate) parent: u32,
    /// The ID of the process's session, or `None` if it is unknown.
    pub(crate) session: Option<u32>,
    /// Whether the process has exited, and only waits for its parent to collect its status.
    pub(crate) has_exited: bool,
}

/// Returns the processes that this user can see. The list is empty if there is neither `/proc` nor `ps`.
pub(crate) fn list_processes() -> Vec<Process> {
    let processes = list_from_proc();
    if processes.is_empty() { list_from_ps() } else { processes }
}

/// Returns the processes for which `is_root` is `true`, and all their descendants.
pub(crate) fn with_descendants(processes: &[Process], is_root: impl Fn(&Process) -> bool) -> Vec<Process> {
    let mut children: HashMap<u32, Vec<Process>> = HashMap::new();
    for process in processes {
        children.entry(process.parent).or_default().push(*process);
    }
    let mut pending: Vec<_> = processes.iter().copied().filter(is_root).collect();
    let mut seen = HashSet::new();
    let mut found = Vec::new();
    while let Some(process) = pending.pop() {
        if seen.insert(process.id) {
            pending.extend(children.remove(&process.id).unwrap_or_default());
            found.push(process);
        }
    }
    found
}

/// Names this process and its ancestors as a cleaning receipt would, in the form `name(pid)`. Only Linux has agents.
pub(crate) fn own_lineage() -> impl Iterator<Item = String> {
    let read = |id: u32| parse_stat(id, &std::fs::read(format!("/proc/{id}/stat")).ok()?);
    std::iter::successors(read(std::process::id()), move |process| read(process.parent)).filter_map(|process| {
        let name = std::fs::read(format!("/proc/{}/comm", process.id)).ok()?;
        Some(format!("{}({})", name.trim_ascii_end().escape_ascii(), process.id))
    })
}

/// The ID and the start time of a process. Together they identify it even after its ID has been reused.
pub(crate) type ProcessIdentity = (u32, String);

/// Returns this process and its ancestors, nearest first.
pub(crate) fn own_ancestry() -> Vec<ProcessIdentity> {
    let read = |id: u32| parent_and_start(id).map(|(parent, start)| (id, parent, start));
    let ancestry = std::iter::successors(read(std::process::id()), move |(_, parent, _)| read(*parent));
    ancestry.map(|(id, _, start)| (id, start)).collect()
}

pub(crate) fn is_running((id, start): &ProcessIdentity) -> bool {
    parent_and_start(*id).is_some_and(|(_, found)| found == *start)
}

#[cfg(target_os = "linux")]
fn parent_and_start(id: u32) -> Option<(u32, String)> {
    let stat = std::fs::read(format!("/proc/{id}/stat")).ok()?;
    let start = String::from_utf8_lossy(&stat).rsplit_once(')')?.1.split_whitespace().nth(19)?.to_owned();
    Some((parse_stat(id, &stat)?.parent, start))
}

#[cfg(not(target_os = "linux"))]
fn parent_and_start(id: u32) -> Option<(u32, String)> {
    let mut ps = Command::new("ps");
    ps.args(["-o", "ppid=", "-o", "lstart=", "-p", &id.to_string()]).env("LC_ALL", "C").env("TZ", "UTC");
    let line = String::from_utf8(ps.output().ok().filter(|_| id != 0)?.stdout).ok()?;
    let mut fields = line.split_whitespace();
    Some((fields.next()?.parse().ok()?, fields.collect()))
}

fn list_from_proc() -> Vec<Process> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    ids.filter_map(|id: u32| parse_stat(id, &std::fs::read(format!("/proc/{id}/stat")).ok()?)).collect()
}

/// Parses `/proc/PID/stat`. The fields follow the program's name, which may itself contain spaces and parentheses.
/// The `procfs` crate is not used, because the client-only build must also compile for macOS.
fn parse_stat(id: u32, stat: &[u8]) -> Option<Process> {
    let stat = String::from_utf8_lossy(stat);
    let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let [state, parent, _group, session, ..] = fields[..] else { return None };
    // A process whose main thread has exited also looks like a zombie, but has further threads.
    let has_other_threads = fields.get(17).is_some_and(|threads| threads.parse::<u32>().is_ok_and(|count| count > 1));
    let has_exited = state == "Z" && !has_other_threads;
    Some(Process { id, parent: parent.parse().ok()?, session: session.parse().ok(), has_exited })
}

fn list_from_ps() -> Vec<Process> {
    let mut command = Command::new("ps");
    command.args(["-A", "-o", "pid=", "-o", "ppid=", "-o", "state="]).stdout(std::process::Stdio::piped());
    let Ok(ps) = command.spawn() else { return Vec::new() };
    let own_id = ps.id();
    let table = ps.wait_with_output().map(|output| output.stdout).unwrap_or_default();
    let parse = |line: &str| {
        let [id, parent, state] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        Some(Process {
            id: id.parse().ok()?,
            parent: parent.parse().ok()?,
            session: None,
            has_exited: state.starts_with('Z'),
        })
    };
    String::from_utf8_lossy(&table).lines().filter_map(parse).filter(|process| process.id != own_id).collect()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::process::Stdio;

    use super::*;

    #[test]
    fn program_name_does_not_confuse_the_parser() {
        let parsed = parse_stat(7, b"7 (a) Z 9 (\xff) S 3 4 5 0 -1");
        assert_eq!(parsed, Some(Process { id: 7, parent: 3, session: Some(5), has_exited: false }));
    }

    #[test]
    fn finds_grandchildren_with_and_without_proc() {
        // The trailing commands keep each shell from replacing itself with its child.
        let script = "sh -c 'echo $$; sh -c \"echo \\$\\$; read line\"; :'; :";
        let mut command = Command::new("sh");
        let mut root = command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let printed = BufReader::new(root.stdout.take().unwrap()).lines().take(2);
        let expected: Vec<u32> =
            [root.id()].into_iter().chain(printed.map(|id| id.unwrap().parse().unwrap())).collect();
        let found = [list_processes(), list_from_ps()].map(|processes| {
            let tree = with_descendants(&processes, |process| process.id == root.id());
            tree.iter().map(|process| process.id).collect::<Vec<_>>()
        });
        // Waiting closes standard input, which ends all three shells.
        root.wait().unwrap();
        assert_eq!(found[0], expected);
        if Command::new("ps").output().is_err() && std::env::var_os("CI").is_none() {
            return eprintln!("skipped: there is no ps on this machine");
        }
        assert_eq!(found[1], expected);
    }
}
