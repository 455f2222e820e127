//! A terminal for a command: the supervisor has one side of it, the command the other. And what the command may call it.
//!
//! The command becomes the leader of a session at it (see `helper`), so that keys such as Ctrl-C reach whatever program is in
//! the foreground.
//!
//! Never here: moving bytes, see `pumps`.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use rustix::pty::OpenptFlags;
use rustix::termios::{InputModes, OptionalActions, Winsize};
use serde::{Deserialize, Serialize};

use super::spec::Spec;
use super::{poke, signal};
use crate::host::LeasePaths;
use crate::os::process::Id;
use crate::os::record;
use crate::sandbox::JobPipes;
use crate::sandbox::root::{BASE, PREPARED, RootPlace, RootSpec};

/// In the execution's folder: the size that the terminal is to have.
const SIZE: &str = "size.json";

/// Where a host describes terminals by name.
const DESCRIPTIONS: [&str; 4] = ["/etc/terminfo", "/lib/terminfo", "/usr/share/terminfo", "/usr/lib/terminfo"];

/// Sent to a supervisor through `control`, in place of a signal's number, when a size was written.
pub(super) const RESIZE: u8 = 0xf3;

/// A terminal's size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    /// Lines.
    pub rows: u16,
    /// Characters in a line.
    pub columns: u16,
}

/// Makes a terminal: the command's ends, and this process's. What is written there comes out as standard output.
/// `root`: the first process of the command's fresh root.
pub(super) fn open(size: TerminalSize, root: Option<Id>) -> io::Result<(JobPipes, JobPipes)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let ours = root.map_or_else(|| Ok(rustix::pty::openpt(flags)?), RootPlace::open_terminal)?;
    rustix::pty::unlockpt(&ours)?;
    let theirs = rustix::pty::ioctl_tiocgptpeer(&ours, flags)?;
    let mut modes = rustix::termios::tcgetattr(&theirs)?;
    // Erasing a character takes all of its bytes.
    modes.input_modes |= InputModes::IUTF8;
    rustix::termios::tcsetattr(&theirs, OptionalActions::Now, &modes)?;
    resize(&ours, size)?;
    // Shared by all descriptors of this side.
    rustix::io::ioctl_fionbio(&ours, true)?;
    let job = JobPipes { stdin: Some(theirs.try_clone()?), stdout: theirs.try_clone()?, stderr: theirs };
    // Nothing ever comes out of this one.
    let (silent, _) = io::pipe()?;
    Ok((job, JobPipes { stdin: Some(ours.try_clone()?), stdout: ours, stderr: OwnedFd::from(silent) }))
}

/// What stands in for a terminal that is newer than its host's descriptions: programs such as `vim` refuse one that they do not
/// know, and nearly all of today do what xterm does. None where it is described, if only in the user's `home`, or nothing is.
pub(super) fn stand_in(name: &str, home: &Path, root: Option<&RootSpec>) -> Option<&'static str> {
    let folders: Vec<_> = match root {
        Some(root) => {
            let layers = [BASE, PREPARED].map(|layer| root.template.join(layer));
            layers.iter().flat_map(|layer| DESCRIPTIONS.map(|folder| layer.join(&folder[1..]))).collect()
        }
        None => DESCRIPTIONS.iter().map(PathBuf::from).chain([home.join(".terminfo")]).collect(),
    };
    stand_in_among(name, &folders)
}

fn stand_in_among(name: &str, folders: &[PathBuf]) -> Option<&'static str> {
    let is_described = |name: &str| {
        let Some(first) = name.chars().next() else { return false };
        folders.iter().any(|folder| folder.join(first.to_string()).join(name).exists())
    };
    let of_a_multiplexer = ["tmux", "screen"].iter().any(|kind| name.starts_with(kind));
    let alike = if of_a_multiplexer { ["screen-256color", "screen"] } else { ["xterm-256color", "xterm"] };
    if is_described(name) { None } else { alike.into_iter().find(|other| is_described(other)) }
}

fn resize(terminal: impl AsFd, size: TerminalSize) -> io::Result<()> {
    let size = Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 };
    Ok(rustix::termios::tcsetwinsize(terminal, size)?)
}

/// Gives the terminal the size that was written last.
pub(super) fn adjust(terminal: impl AsFd, folder: &Path) -> io::Result<()> {
    match record::read(&folder.join(SIZE))? {
        Some(size) => resize(terminal, size),
        None => Ok(()),
    }
}

/// Asks for another size of an execution's terminal; one that has ended needs none.
pub fn resize_terminal(lease: &LeasePaths, size: TerminalSize) -> io::Result<()> {
    record::write_unsynced(&lease.records().join(SIZE), &size)?;
    poke(lease, RESIZE).map(drop)
}

/// Tells an execution's command that its terminal is gone, if it has one: a shell there ignores SIGTERM.
pub(crate) fn hang_up(lease: &LeasePaths) {
    let spec = record::read::<Spec>(&lease.records().join("spec.json")).ok().flatten();
    if spec.is_some_and(|spec| spec.terminal.is_some()) {
        // One that cannot be told has the grace that others have.
        let _ = signal(lease, Signal::HUP.as_raw());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_that_the_host_does_not_know_is_called_by_one_like_it() {
        let place = tempfile::tempdir().unwrap();
        let folders = ["system", "own"].map(|name| place.path().join(name));
        assert_eq!(stand_in_among("xterm-kitty", &folders), None, "nothing is described");
        for described in ["system/x/xterm", "system/x/xterm-256color", "system/s/screen", "own/f/foot"] {
            let file = place.path().join(described);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "").unwrap();
        }
        for (name, other) in [
            ("xterm-kitty", Some("xterm-256color")),
            ("alacritty", Some("xterm-256color")),
            ("tmux-256color", Some("screen")),
            ("", Some("xterm-256color")),
            ("foot", None),
            ("xterm", None),
        ] {
            assert_eq!(stand_in_among(name, &folders), other, "{name}");
        }
    }
}
