//! Creates and resizes the pseudo-terminal of a command, and picks a usable `TERM` value for it.
//!
//! The supervisor holds one side and the command the other. The command becomes the terminal's session leader (see
//! `helper`), so that keys such as Ctrl-C reach the foreground program.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::process::Signal;
use rustix::pty::OpenptFlags;
use rustix::termios::{InputModes, LocalModes, OptionalActions, Winsize};
use serde::{Deserialize, Serialize};

use super::input::END_OF_TRANSMISSION;
use super::spec::ExecutionSpec;
use super::{send_control_byte, signal};
use crate::host::LeasePaths;
use crate::os::process::Id;
use crate::os::record;
use crate::sandbox::JobPipes;
use crate::sandbox::root::{LeaseRootFs, RootSpec};

/// The file in an execution's directory that holds the requested terminal size.
const TERMINAL_SIZE_FILE: &str = "size.json";

/// The marker file that exists in an execution's directory while its terminal does not echo.
pub(super) const ECHO_OFF_MARKER: &str = "echo.off";

/// The directories of a system's terminfo database.
const TERMINFO_DIRECTORIES: [&str; 4] = ["/etc/terminfo", "/lib/terminfo", "/usr/share/terminfo", "/usr/lib/terminfo"];

/// The control byte that tells a supervisor that a new terminal size was written.
pub(super) const RESIZE_CONTROL_BYTE: u8 = 0xf3;

/// The size of a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TerminalSize {
    /// The number of lines.
    pub rows: u16,
    /// The number of characters per line.
    pub columns: u16,
}

/// Creates a pseudo-terminal, and returns the file descriptors for the command and those for the supervisor. All its
/// output appears as standard output. If the job has its own root file system, `root` is the init process in it.
pub(super) fn open_pseudo_terminal(
    size: TerminalSize,
    piped_input: bool,
    root: Option<Id>,
) -> io::Result<(JobPipes, JobPipes)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let ours = root.map_or_else(|| Ok(rustix::pty::openpt(flags)?), LeaseRootFs::open_terminal)?;
    rustix::pty::unlockpt(&ours)?;
    let theirs = rustix::pty::ioctl_tiocgptpeer(&ours, flags)?;
    let mut modes = rustix::termios::tcgetattr(&theirs)?;
    // Make erasing remove all bytes of a multibyte character.
    modes.input_modes |= InputModes::IUTF8;
    rustix::termios::tcsetattr(&theirs, OptionalActions::Now, &modes)?;
    resize(&ours, size)?;
    // The non-blocking flag applies to all descriptors of this side.
    rustix::io::ioctl_fionbio(&ours, true)?;

    let (their_input, our_input) = if piped_input {
        // Nobody can type, so a prompt on `/dev/tty` must not wait.
        rustix::io::write(&ours, &[END_OF_TRANSMISSION])?;
        io::pipe().map(|(reader, writer)| (OwnedFd::from(reader), OwnedFd::from(writer)))?
    } else {
        (theirs.try_clone()?, ours.try_clone()?)
    };
    let job = JobPipes { stdin: Some(their_input), stdout: theirs.try_clone()?, stderr: theirs };
    // A terminal has no separate standard error, so use a pipe that stays empty.
    let (silent, _) = io::pipe()?;
    Ok((job, JobPipes { stdin: Some(our_input), stdout: ours, stderr: OwnedFd::from(silent) }))
}

/// Updates the marker that tells clients whether the terminal echoes. `was_off` is the result of the previous call.
/// Returns `true` if the marker now exists.
pub(super) fn record_echo(terminal: impl AsFd, directory: &Path, was_off: bool) -> bool {
    let is_off = rustix::termios::tcgetattr(terminal).is_ok_and(|modes| !modes.local_modes.contains(LocalModes::ECHO));
    match (was_off, is_off) {
        (false, true) => record::create_private_file(&directory.join(ECHO_OFF_MARKER)).is_ok(),
        (true, false) => std::fs::remove_file(directory.join(ECHO_OFF_MARKER)).is_err(),
        _ => was_off,
    }
}

/// Returns `true` if an execution has a terminal that does not echo its input.
pub(crate) fn hides_input(lease: &LeasePaths) -> bool {
    lease.records().join(ECHO_OFF_MARKER).exists()
}

/// Returns a substitute `TERM` value for a terminal that the host's terminfo database does not know. Programs such as
/// `vim` reject unknown terminals, and almost all modern ones are compatible with xterm.
///
/// Returns `None` if the terminal is known, even if only in the user's `home`, or if no substitute is known either.
pub(super) fn fallback_term(name: &str, home: &Path, root: Option<&RootSpec>) -> Option<&'static str> {
    let Some(root) = root else {
        let directories: Vec<_> =
            TERMINFO_DIRECTORIES.iter().map(PathBuf::from).chain([home.join(".terminfo")]).collect();
        return fallback_term_in(name, &directories, Path::exists);
    };
    let layers = root.layer_directories();
    let exists = |path: &Path| layers.iter().any(|layer| exists_in_layer(layer, path));
    fallback_term_in(name, &TERMINFO_DIRECTORIES.map(PathBuf::from), exists)
}

/// Returns `true` if `path` exists in `layer`, one of the directories that are stacked to form a job's root file
/// system. Symlinks cannot lead out of the layer, so they reveal nothing about the host's files.
fn exists_in_layer(layer: &Path, path: &Path) -> bool {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let layer = rustix::fs::open(layer, flags, Mode::empty());
    layer.and_then(|layer| rustix::fs::openat2(layer, path, flags, Mode::empty(), resolve)).is_ok()
}

fn fallback_term_in(name: &str, directories: &[PathBuf], exists: impl Fn(&Path) -> bool) -> Option<&'static str> {
    let is_described = |name: &str| {
        // The name comes from the caller, who must not learn which other files exist.
        let Some(first) = name.chars().next().filter(|_| !name.contains('/')) else { return false };
        directories.iter().any(|directory| exists(&directory.join(first.to_string()).join(name)))
    };
    let is_multiplexer = ["tmux", "screen"].iter().any(|kind| name.starts_with(kind));
    let candidates = if is_multiplexer { ["screen-256color", "screen"] } else { ["xterm-256color", "xterm"] };
    if is_described(name) { None } else { candidates.into_iter().find(|other| is_described(other)) }
}

fn resize(terminal: impl AsFd, size: TerminalSize) -> io::Result<()> {
    let size = Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 };
    Ok(rustix::termios::tcsetwinsize(terminal, size)?)
}

/// Resizes the terminal to the most recently requested size.
pub(super) fn apply_requested_size(terminal: impl AsFd, directory: &Path) -> io::Result<()> {
    match record::read(&directory.join(TERMINAL_SIZE_FILE))? {
        Some(size) => resize(terminal, size),
        None => Ok(()),
    }
}

/// Requests a new size for an execution's terminal. Does nothing if the execution has ended.
pub(crate) fn resize_terminal(lease: &LeasePaths, size: TerminalSize) -> io::Result<()> {
    record::write_unsynced(&lease.records().join(TERMINAL_SIZE_FILE), &size)?;
    send_control_byte(lease, RESIZE_CONTROL_BYTE).map(drop)
}

/// Sends SIGHUP to an execution's command if it has a terminal, because an interactive shell ignores SIGTERM.
pub(crate) fn hang_up_terminal(lease: &LeasePaths) {
    let spec = record::read::<ExecutionSpec>(&lease.records().join("spec.json")).ok().flatten();
    if spec.is_some_and(|spec| spec.terminal.is_some()) {
        // If this fails, the command still gets the usual grace period.
        let _ = signal(lease, Signal::HUP.as_raw());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_terminal_falls_back_to_a_compatible_one() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directories = ["system", "own"].map(|name| temp_dir.path().join(name));
        assert_eq!(fallback_term_in("xterm-kitty", &directories, Path::exists), None, "there are no terminfo entries");
        for described in ["system/x/xterm", "system/x/xterm-256color", "system/s/screen", "own/f/foot"] {
            let file = temp_dir.path().join(described);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "").unwrap();
        }
        for (name, other) in [
            ("xterm-kitty", Some("xterm-256color")),
            ("alacritty", Some("xterm-256color")),
            ("tmux-256color", Some("screen")),
            ("", Some("xterm-256color")),
            ("/etc/passwd", Some("xterm-256color")),
            ("foot", None),
            ("xterm", None),
        ] {
            assert_eq!(fallback_term_in(name, &directories, Path::exists), other, "{name}");
        }
    }

    #[test]
    fn symlinks_in_a_template_do_not_lead_to_the_host() {
        let template = tempfile::tempdir().unwrap();
        let base = template.path().join("base");
        std::fs::create_dir_all(base.join("etc/terminfo/x")).unwrap();
        std::fs::write(base.join("etc/terminfo/x/xterm"), "").unwrap();
        for (name, target) in [("x-host", template.path()), ("x-inside", Path::new("/etc/terminfo/x/xterm"))] {
            std::os::unix::fs::symlink(target, base.join("etc/terminfo/x").join(name)).unwrap();
        }
        let root = RootSpec { template: template.path().to_owned(), ..RootSpec::default() };
        assert_eq!(fallback_term("x-host", Path::new("/root"), Some(&root)), Some("xterm"));
        assert_eq!(fallback_term("x-inside", Path::new("/root"), Some(&root)), None);
    }
}
