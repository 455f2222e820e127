//! Gives a job's user a name, because programs such as `whoami`, `ssh` and `git` fail for a uid without one.
//!
//! In its mount namespace, a job sees in-memory copies of /etc/passwd and /etc/group with its own entry, made when the
//! job starts. If the agent cannot create namespaces, as in a container, it adds that line to the files themselves.
//!
//! # Invariants
//!
//! * The copies belong to the agent, so no job can change what another program reads from them.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::{fs, io};

use remuda_daemon::io_errors::if_present;

/// The login shell of a job's user.
pub(crate) const LOGIN_SHELL: &str = "/bin/sh";

/// The host's user and group databases, each with its kind.
const USER_DATABASES: [(&str, &str); 2] = [("/etc/passwd", "passwd"), ("/etc/group", "group")];

/// Returns the user name for a job's uid. `None` stands for the agent's own user.
pub(crate) fn user_name(uid: Option<u32>) -> String {
    let Some(uid) = uid else { return agent_user_name() };
    format!("remuda-{uid}")
}

fn agent_user_name() -> String {
    let uid = rustix::process::geteuid().as_raw().to_string();
    let table = fs::read_to_string(USER_DATABASES[0].0).unwrap_or_default();
    let mut users = table.lines().map(|line| line.split(':'));
    let name = users.find_map(|mut fields| Some((fields.next()?, fields.nth(1)?)).filter(|(_, number)| *number == uid));
    // A user from a directory service is not in the file.
    name.map(|(name, _)| name.to_owned()).or_else(|| std::env::var("USER").ok()).unwrap_or(uid)
}

/// Returns the paths and contents of the user and group databases for a job with this user and home directory. A
/// database that the host lacks is skipped.
pub(super) fn user_databases(uid: Option<u32>, home: &Path) -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
    let mut copies = Vec::new();
    // The agent's user has a group already.
    for (table, kind) in USER_DATABASES.into_iter().filter(|(_, kind)| uid.is_some() || *kind == "passwd") {
        let Some(text) = read_database(table)? else { continue };
        let name = format!("{}:", user_name(uid));
        let others = text.split_inclusive(|byte| *byte == b'\n').filter(|line| !line.starts_with(name.as_bytes()));
        let mut text: Vec<u8> = others.flatten().copied().collect();
        text.extend(line_to_append(&text, &entry(kind, uid, home)).into_bytes());
        copies.push((table.into(), text));
    }
    Ok(copies)
}

/// Adds this user to the host's own user and group databases, unless it is there already.
pub(crate) fn add_user_to_host(uid: u32, home: &Path) -> io::Result<()> {
    let name = format!("{}:", user_name(Some(uid)));
    for (table, kind) in USER_DATABASES {
        let Some(text) = read_database(table)? else { continue };
        if !text.split(|byte| *byte == b'\n').any(|line| line.starts_with(name.as_bytes())) {
            let line = line_to_append(&text, &entry(kind, Some(uid), home));
            fs::OpenOptions::new().append(true).open(table)?.write_all(line.as_bytes())?;
        }
    }
    Ok(())
}

/// Returns `true` if this line of /etc/passwd or /etc/group names the user of a job.
pub(crate) fn is_job_entry(line: &str) -> bool {
    let mut fields = line.split(':');
    let (name, id) = (fields.next(), fields.nth(1).and_then(|id| id.parse().ok()));
    id.is_some() && name == Some(&user_name(id))
}

fn read_database(table: &str) -> io::Result<Option<Vec<u8>>> {
    if_present(fs::read(table))
}

/// Formats the entry of a job's user for the database of this kind, which is `passwd` or `group`.
fn entry(kind: &str, uid: Option<u32>, home: &Path) -> String {
    // A field cannot contain the file's separator characters.
    let home = home.to_str().filter(|home| !home.contains([':', '\n'])).unwrap_or("/");
    let name = user_name(uid);
    let (uid, gid) = uid.zip(uid).unwrap_or((rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw()));
    match kind {
        "passwd" => format!("{name}:x:{uid}:{gid}:Remuda job:{home}:{LOGIN_SHELL}"),
        _ => format!("{name}:x:{uid}:"),
    }
}

/// Returns what must be appended to `text` to give it `entry` as its last line.
fn line_to_append(text: &[u8], entry: &str) -> String {
    let separator = if text.last().is_some_and(|last| *last != b'\n') { "\n" } else { "" };
    format!("{separator}{entry}\n")
}
