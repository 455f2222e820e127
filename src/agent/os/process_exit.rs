//! Waits for processes to exit, using pidfds. Polling would notice an exit later and take CPU time from the exiting
//! process.
//!
//! # Invariants
//!
//! * Only one pidfd is open per call, however many processes are awaited, because an agent that leaves stops all its
//!   jobs at once.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags};

use crate::os::process;
use crate::os::process::Id;

/// Waits up to `timeout` for all of these processes to exit. Returns `true` if they did.
pub(crate) fn wait_for_exits(ids: &[Id], timeout: Duration) -> io::Result<bool> {
    wait_with_pidfd_opener(|pid| rustix::process::pidfd_open(pid, PidfdFlags::empty()), ids, timeout)
}

/// Like [`wait_for_exits`], but gets each pidfd from `open`.
fn wait_with_pidfd_opener(
    open: impl Fn(Pid) -> rustix::io::Result<OwnedFd>,
    ids: &[Id],
    timeout: Duration,
) -> io::Result<bool> {
    let deadline = Instant::now() + timeout;
    let remaining = || deadline.saturating_duration_since(Instant::now());

    for id in ids {
        let Some(pid) = Pid::from_raw(id.pid) else { continue };
        let handle = match open(pid) {
            // Check the identity after opening, because the pidfd pins whichever process has the pid at that moment.
            Ok(handle) if process::is_alive(*id) => handle,
            // EINVAL means that the pid was reused for a thread that is not a group leader.
            Ok(_) | Err(Errno::SRCH | Errno::INVAL) => continue,
            // Temporarily out of file descriptors. Sleep instead, and let the caller poll again.
            Err(Errno::MFILE | Errno::NFILE) => {
                std::thread::sleep(remaining());
                return Ok(false);
            }
            Err(error) => return Err(error.into()),
        };

        loop {
            let remaining = Timespec::try_from(remaining()).map_err(io::Error::other)?;
            match rustix::event::poll(&mut [PollFd::new(&handle, PollFlags::IN)], Some(&remaining)) {
                Ok(0) => return Ok(false),
                Ok(_) => break,
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::process::Command;

    use super::*;

    #[test]
    fn detects_exits_and_ignores_reused_pids() {
        let mut children = ["60", "60"].map(|time| Command::new("sleep").arg(time).spawn().unwrap());
        let ids = children.each_ref().map(|child| process::read(child.id().try_into().unwrap()).unwrap().unwrap().id);
        let short_timeout = Duration::from_millis(5);
        let opened = Cell::new(0);
        let counted = |pid| {
            opened.set(opened.get() + 1);
            rustix::process::pidfd_open(pid, PidfdFlags::empty())
        };
        assert!(!wait_with_pidfd_opener(counted, &ids, short_timeout).unwrap());
        assert_eq!(opened.get(), 1, "descriptors must be opened one at a time");
        assert!(!wait_with_pidfd_opener(|_| Err(Errno::MFILE), &ids, short_timeout).unwrap(), "no descriptor is left");
        let others = ids.map(|id| Id { start: id.start + 1, ..id });
        assert!(wait_for_exits(&others, short_timeout).unwrap(), "reused process IDs must count as exited");
        children[0].kill().unwrap();
        assert!(!wait_for_exits(&ids, short_timeout).unwrap(), "one process is still running");
        children[1].kill().unwrap();
        // The process counts as exited even though it has not been reaped.
        assert!(wait_for_exits(&ids, Duration::from_secs(30)).unwrap());
        for child in &mut children {
            child.wait().unwrap();
        }
        assert!(wait_for_exits(&ids, short_timeout).unwrap());
    }
}
