//! A blocking writer for a duplicate of the standard error descriptor.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd as _;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

/// A duplicate of the standard error descriptor. Using `std::io::stderr` would hold its lock for as long as the reader
/// is stuck.
#[derive(Debug)]
pub(super) struct Stderr(File);

impl Stderr {
    /// Duplicates standard error. Set `is_service` for a long-running process that does not share the file with other
    /// programs.
    pub(super) fn open(is_service: bool) -> io::Result<Self> {
        let file = File::from(io::stderr().as_fd().try_clone_to_owned()?);
        // If the file is truncated while it is open, as by logrotate's `copytruncate`, the next line must go to the new
        // end instead of leaving a hole. The append flag affects everyone who shares the descriptor, so short-lived
        // commands leave it alone: the next program in a script may be unable to copy into a file that has it.
        if is_service
            && file.metadata().is_ok_and(|meta| meta.is_file())
            && let Ok(flags) = fcntl_getfl(&file)
        {
            let _ = fcntl_setfl(&file, flags | OFlags::APPEND);
        }
        Ok(Self(file))
    }
}

impl Write for Stderr {
    /// Writes `text`, blocking even if another program that shares the pipe or terminal has made it non-blocking.
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        loop {
            match self.0.write(text) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    poll(&mut [PollFd::new(&self.0, PollFlags::OUT)], None)?;
                }
                result => return result,
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
