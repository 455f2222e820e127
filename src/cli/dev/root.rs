//! Whether the jobs of `remuda dev` have a fresh root, and the line that says so.
//!
//! Unasked they have one only where a person has typed the command. A program that starts a cluster gets jobs that see this machine's
//! files and loopback, as it may rely on.
//!
//! Never here: trying it; the agents do, and say what the machine lacks.

use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::Path;

use remuda_wire::convert::root::HOST;
use remuda_wire::v1::{RootSettings, root_settings::Network};

use super::Root;
use crate::terminal;

/// The value of `--root` that asks for none.
const OFF: &str = "off";

/// The root to try, or why none is.
pub(super) fn choose(asked: Option<&str>, folder: &Path) -> Root {
    let device = |path: &Path| std::fs::metadata(path).ok().map(|found| found.dev());
    let from = match asked {
        Some(OFF) => return Err("--root off".to_owned()),
        Some(HOST) => HOST.to_owned(),
        Some(path) => std::fs::canonicalize(path).map_or_else(|_| path.to_owned(), |path| path.display().to_string()),
        None if !rustix::process::geteuid().is_root() => return Err("that needs `sudo remuda dev`".to_owned()),
        None if !terminal::shows_results() => return Err("--root host gives them one".to_owned()),
        // It would be copied whole, perhaps into memory.
        None if device(folder) != device(Path::new("/usr")) => {
            return Err("that needs a --data-dir on the disk of /usr".to_owned());
        }
        None => HOST.to_owned(),
    };
    let path = std::env::var_os("PATH").unwrap_or_default();
    let has_pasta = std::env::split_paths(&path).any(|folder| folder.join("pasta").is_file());
    Ok(RootSettings {
        from,
        network: if has_pasta { Network::Own } else { Network::Host }.into(),
        ..Default::default()
    })
}

/// Has so many agents keep their templates in one folder, so that each is made once.
pub(super) fn share_templates(folder: &Path, agents: u16) -> std::io::Result<()> {
    remuda_daemon::files::make_private_folder(&folder.join("templates"))?;
    for state in (1..=agents).map(|id| folder.join(format!("agent-{id}"))) {
        remuda_daemon::files::make_private_folder(&state)?;
        if !state.join("templates").exists() {
            symlink("../templates", state.join("templates"))?;
        }
    }
    Ok(())
}

/// What jobs have.
pub(super) fn line(root: &Root) -> String {
    match root {
        Ok(root) => {
            let of = if root.from == HOST { "this machine's system" } else { &root.from };
            let lacks = if root.network() == Network::Host { " For Docker it needs the package passt." } else { "" };
            format!("Each job is root in a throw-away copy of {of}.{lacks}")
        }
        Err(why) => format!("Jobs have no fresh root: {why}."),
    }
}
