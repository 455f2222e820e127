//! Gives a job's user a name, because programs such as `whoami`, `ssh` and `git` fail for a uid without one.
//!
//! The host's /etc/passwd and /etc/group are not changed. In its mount namespace, a job sees in-memory copies with one
//! extra line, made when the job starts.
//!
//! # Invariants
//!
//! * The copies belong to the agent, so no job can change what another program reads from them.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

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
    // A field cannot contain the file's separator characters.
    let home = home.to_str().filter(|home| !home.contains([':', '\n'])).unwrap_or("/");
    let name = user_name(Some(uid));

    let mut copies = Vec::new();
    for (table, copy) in USER_DATABASES {
        let line = match copy {
            "passwd" => format!("{name}:x:{uid}:{uid}:Remuda job:{home}:{LOGIN_SHELL}\n"),
            _ => format!("{name}:x:{uid}:\n"),
        };
        let mut text = match fs::read(table) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        if text.last().is_some_and(|last| *last != b'\n') {
            text.push(b'\n');
        }
        text.extend(line.into_bytes());

        let copy = directory.join(copy);
        let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o644).open(&copy)?;
        // Set the mode explicitly, regardless of the agent's umask.
        rustix::fs::fchmod(&file, rustix::fs::Mode::from_raw_mode(0o644))?;
        file.write_all(&text)?;
        copies.push((fs::canonicalize(table)?, copy));
    }
    Ok(copies)
}
