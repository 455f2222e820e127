//! Asks the operating system about signals, terminals, pipes, sockets and variables, in ways that also work on macOS.

#![expect(unsafe_code, reason = "rustix lacks these calls, or panics if a group's leader is in another pid namespace")]

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::UnixStream;

use rustix::io::Errno;

/// Removes an environment variable and returns its value. Must be called before the process starts its first thread.
pub(crate) fn take_variable_at_startup(name: &str) -> Option<OsString> {
    let value = std::env::var_os(name)?;
    // SAFETY: There is no other thread yet that could access the environment.
    unsafe { std::env::remove_var(name) };
    Some(value)
}

/// Sets an environment variable. Must be called before the process starts its first thread.
pub(crate) fn set_variable_at_startup(name: &str, value: OsString) {
    // SAFETY: There is no other thread yet that could access the environment.
    unsafe { std::env::set_var(name, value) };
}

/// Returns `true` if this process ignores `signal`, as it does SIGHUP under `nohup`.
pub(crate) fn is_signal_ignored(signal: i32) -> bool {
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: Without a new action, the call changes nothing and only writes to `action`, for which zeros are valid
    // too.
    unsafe {
        libc::sigaction(signal, std::ptr::null(), action.as_mut_ptr()) == 0
            && action.assume_init().sa_sigaction == libc::SIG_IGN
    }
}

/// Returns whether this process is in the foreground group of `terminal`, or `None` if that is not its controlling
/// terminal.
pub(crate) fn is_in_foreground_of(terminal: impl AsFd) -> Option<bool> {
    // SAFETY: Neither call accesses memory, and the descriptor is open.
    let (foreground, own) = unsafe { (libc::tcgetpgrp(terminal.as_fd().as_raw_fd()), libc::getpgrp()) };
    (foreground >= 0).then_some(foreground == own)
}

/// Returns `true` if this process is in the terminal's foreground group, so that keys such as Ctrl-C reach it and its
/// children.
pub(crate) fn is_in_foreground() -> bool {
    // Without `O_NONBLOCK`, opening a serial line can wait for its carrier.
    match OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open("/dev/tty") {
        Ok(terminal) => is_in_foreground_of(terminal) == Some(true),
        // A minimal container may have a terminal but no `/dev/tty`.
        Err(_) => [rustix::stdio::stdin(), rustix::stdio::stdout(), rustix::stdio::stderr()]
            .into_iter()
            .any(|stream| is_in_foreground_of(stream) == Some(true)),
    }
}

/// Returns up to `limit` bytes of a pipe's pending data without consuming them. The result is empty at end of input.
#[cfg(target_os = "linux")]
pub(crate) fn peek_pipe(pipe: BorrowedFd<'_>, limit: usize) -> Result<Vec<u8>, Errno> {
    use std::io::Read as _;

    use rustix::pipe::{PipeFlags, SpliceFlags};

    let (ours, to) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC)?;
    let count = rustix::pipe::tee(pipe, &to, limit, SpliceFlags::NONBLOCK)?;
    drop(to);
    let mut data = Vec::with_capacity(count);
    std::fs::File::from(ours)
        .read_to_end(&mut data)
        .map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
    Ok(data)
}

/// Fails, because only Linux can read a pipe without consuming its data. The caller then reads the pipe normally.
#[cfg(not(target_os = "linux"))]
pub(crate) fn peek_pipe(_pipe: BorrowedFd<'_>, _limit: usize) -> Result<Vec<u8>, Errno> {
    Err(Errno::NOSYS)
}

pub(crate) fn is_session_leader() -> bool {
    // SAFETY: The calls take no pointers.
    unsafe { libc::getsid(0) == libc::getpid() }
}

/// Connects to an abstract Unix socket.
#[cfg(target_os = "linux")]
pub(crate) fn connect_abstract(name: &str) -> std::io::Result<UnixStream> {
    use std::os::linux::net::SocketAddrExt as _;

    UnixStream::connect_addr(&std::os::unix::net::SocketAddr::from_abstract_name(name)?)
}

/// Fails, because only Linux has abstract sockets.
#[cfg(not(target_os = "linux"))]
pub(crate) fn connect_abstract(_name: &str) -> std::io::Result<UnixStream> {
    Err(std::io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_ignored_signals() {
        // Rust programs ignore SIGPIPE, and no process can ignore SIGKILL.
        assert!(is_signal_ignored(libc::SIGPIPE));
        assert!(!is_signal_ignored(libc::SIGKILL));
    }
}
