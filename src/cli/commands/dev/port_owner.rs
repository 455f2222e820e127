//! Identifies the process that occupies a port which `remuda dev` needs.
//!
//! The kernel's socket table gives the socket's inode, and `/proc` shows which process has it open. Only root can see
//! other users' processes this way.

use procfs::net::{TcpState, tcp, tcp6};
use procfs::process::{FDTarget, Process, all_processes};
use remuda_daemon::escape;

/// The process that occupies a port.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PortOwner {
    /// A replica or agent of another `remuda dev`. The value is the PID of that `remuda dev`.
    Dev(i32),
    /// A replica or agent whose `remuda dev` has exited. It will notice that and exit too.
    Orphan,
    /// Any other process.
    Other {
        /// The process name.
        name: String,
        /// The process ID.
        pid: i32,
    },
}

impl PortOwner {
    /// Finds the process that occupies `port`. Returns `None` if it cannot be determined.
    pub(super) fn find_for_port(port: u16) -> Option<Self> {
        let sockets = [tcp(), tcp6()].into_iter().flatten().flatten();
        let mut sockets: Vec<_> = sockets.filter(|socket| socket.local_address.port() == port).collect();
        // Prefer listening sockets, because an outgoing connection may use the same local port.
        sockets.sort_by_key(|socket| socket.state != TcpState::Listen);
        let holds = |process: &Process, inode| {
            let mut open = process.fd().ok()?.flatten();
            open.any(|open| matches!(open.target, FDTarget::Socket(number) if number == inode)).then_some(())
        };
        let find = |inode| all_processes().ok()?.flatten().find(|process| holds(process, inode).is_some());
        sockets.iter().find_map(|socket| find(socket.inode)).and_then(|process| Self::new(&process))
    }

    fn new(process: &Process) -> Option<Self> {
        let stat = process.stat().ok()?;
        if !process.cmdline().ok()?.iter().any(|word| word == "--exit-with-parent") {
            return Some(Self::Other { name: escape::line(&stat.comm).into_owned(), pid: process.pid });
        }
        let parent = Process::new(stat.ppid).and_then(|parent| parent.cmdline());
        let is_dev = parent.is_ok_and(|words| words.iter().any(|word| word == "dev"));
        Some(if is_dev { Self::Dev(stat.ppid) } else { Self::Orphan })
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn finds_the_listening_process() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let pid = i32::try_from(std::process::id()).unwrap();
        assert!(matches!(PortOwner::find_for_port(port), Some(PortOwner::Other { pid: found, .. }) if found == pid));
        drop(listener);
        assert_eq!(PortOwner::find_for_port(port), None);
    }
}
