//! Wraps the system calls and types that differ between Linux and other Unix systems, such as macOS.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{FileType, Mode, RawMode};

/// Tries to enlarge a pipe's buffer. If that is not permitted, the copy is only slower.
#[cfg(target_os = "linux")]
pub fn enlarge_pipe(pipe: impl AsFd, bytes: usize) {
    let _ = rustix::pipe::fcntl_setpipe_size(pipe, bytes);
}

/// Does nothing, because only Linux lets a program choose the size of a pipe's buffer.
#[cfg(not(target_os = "linux"))]
pub fn enlarge_pipe(_pipe: impl AsFd, _bytes: usize) {}

/// Creates a named pipe.
#[cfg(target_os = "linux")]
pub(crate) fn create_fifo(path: &Path, mode: Mode) -> io::Result<()> {
    Ok(rustix::fs::mkfifoat(rustix::fs::CWD, path, mode)?)
}

#[cfg(not(target_os = "linux"))]
pub(crate) use create_fifo_with_command as create_fifo;

/// Creates a named pipe with the POSIX `mkfifo` command, since rustix has no call for it on macOS.
#[cfg(any(test, not(target_os = "linux")))]
pub(crate) fn create_fifo_with_command(path: &Path, mode: Mode) -> io::Result<()> {
    let mode = format!("{:o}", mode.bits());
    let output = std::process::Command::new("mkfifo").args(["-m", &mode, "--"]).arg(path).output()?;
    if output.status.success() { Ok(()) } else { Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim())) }
}

/// Returns the file type in a mode. Modes have 32 bits in the protocol, but only 16 on macOS.
pub(crate) fn file_type(mode: u32) -> FileType {
    FileType::from_raw_mode(mode as RawMode)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn mkfifo_command_creates_a_pipe_or_says_why_not() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("-a pipe");
        create_fifo_with_command(&path, Mode::RUSR | Mode::WUSR).unwrap();
        let mode = path.metadata().unwrap().mode();
        assert_eq!((file_type(mode), mode & 0o777), (FileType::Fifo, 0o600));
        assert!(create_fifo_with_command(&path, Mode::RUSR).unwrap_err().to_string().contains("-a pipe"));
    }
}
