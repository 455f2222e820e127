//! Gives a job's user a name, because programs such as `whoami`, `ssh` and `git` fail for a uid without one.
//!
//! In its mount namespace, a job sees in-memory copies of /etc/passwd and /etc/group with one extra line, made when the
//! job starts. If the agent cannot create namespaces, as in a container, it adds that line to the files themselves.
//!
//! # Invariants
//!
//! * The copies belong to the agent, so no job can change what another program reads from them.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use remuda_daemon::io_errors::if_present;

/// The login shell of a job's user.
pub(crate) const LOGIN_SHELL: &str = "/bin/sh";

/// The host's user and group databases, each with the file name of its copy.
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
    name.map_or(uid.clone(), |(name, _)| name.to_owned())
}

/// Writes copies of the user and group databases, with this user added, to `directory`. Returns pairs of the original's
/// path and the copy's. A database that the host lacks is skipped.
pub(super) fn write_user_databases(directory: &Path, uid: u32, home: &Path) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    let mut copies = Vec::new();
    for (table, copy) in USER_DATABASES {
        let Some(mut text) = read_database(table)? else { continue };
        text.extend(line_to_append(&text, &entry(copy, uid, home)).into_bytes());

        let copy = directory.join(copy);
        let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o644).open(&copy)?;
        // Set the mode explicitly, regardless of the agent's umask.
        rustix::fs::fchmod(&file, rustix::fs::Mode::from_raw_mode(0o644))?;
        file.write_all(&text)?;
        copies.push((fs::canonicalize(table)?, copy));
    }
    Ok(copies)
}

/// Adds this user to the host's own user and group databases, unless it is there already.
pub(crate) fn add_user_to_host(uid: u32, home: &Path) -> io::Result<()> {
    let name = format!("{}:", user_name(Some(uid)));
    for (table, kind) in USER_DATABASES {
        let Some(text) = read_database(table)? else { continue };
        if !text.split(|byte| *byte == b'\n').any(|line| line.starts_with(name.as_bytes())) {
            let line = line_to_append(&text, &entry(kind, uid, home));
            fs::OpenOptions::new().append(true).open(table)?.write_all(line.as_bytes())?;
        }
    }
    Ok(())
}

/// Returns `true` if `path` is one of the files to which an agent adds the users of its jobs.
pub(crate) fn is_user_database(path: &Path) -> bool {
    USER_DATABASES.iter().any(|(database, _)| path == Path::new(database))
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
fn entry(kind: &str, uid: u32, home: &Path) -> String {
    // A field cannot contain the file's separator characters.
    let home = home.to_str().filter(|home| !home.contains([':', '\n'])).unwrap_or("/");
    let name = user_name(Some(uid));
    match kind {
        "passwd" => format!("{name}:x:{uid}:{uid}:Remuda job:{home}:{LOGIN_SHELL}"),
        _ => format!("{name}:x:{uid}:"),
    }
}

/// Returns what must be appended to `text` to give it `entry` as its last line.
fn line_to_append(text: &[u8], entry: &str) -> String {
    let separator = if text.last().is_some_and(|last| *last != b'\n') { "\n" } else { "" };
    format!("{separator}{entry}\n")
}
