//! Writes a job's output to our stdout and stderr on a dedicated thread, so that signals and the lease are still
//! handled when a reader stops reading.

use std::os::fd::BorrowedFd;

use remuda_client::execution::Output;
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use tokio::sync::mpsc;

/// The maximum number of output chunks waiting to be written. Beyond that, backpressure reaches the agent and then the
/// job.
const MAX_QUEUED_CHUNKS: usize = 4;

/// The reason why a job's output can no longer be written.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum OutputError {
    /// The reader closed this stream, as `| head` does.
    Closed(Stream),
    /// Writing to standard output failed, for example because the disk is full.
    Failed(Errno),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stream {
    Stdout,
    Stderr,
}

/// Returns `true` if our stdout and stderr are the same file, such as a terminal. Their relative order then matters.
pub(crate) fn stdout_is_stderr() -> bool {
    let identity = |file| rustix::fs::fstat(file).map(|found| (found.st_dev, found.st_ino)).ok();
    let stdout = identity(rustix::stdio::stdout());
    stdout.is_some() && stdout == identity(rustix::stdio::stderr())
}

/// Starts the writer thread. Returns a sender for output and a receiver for errors, which closes once everything is
/// written. A thread that is stuck in a write ends with the process.
pub(crate) fn start_output_writer() -> (mpsc::Sender<Output>, mpsc::Receiver<OutputError>) {
    let (outputs, mut chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let (send, errors) = mpsc::channel(2);

    std::thread::spawn(move || {
        let mut stdout = Some(rustix::stdio::stdout());
        let mut stderr = Some(rustix::stdio::stderr());
        while let Some(output) = chunks.blocking_recv() {
            let (stream, to, data) = match output {
                Output::Stdout(data) => (Stream::Stdout, &mut stdout, data),
                Output::Stderr(data) => (Stream::Stderr, &mut stderr, data),
                Output::Dropped(bytes) => (Stream::Stderr, &mut stderr, dropped_output_notice(bytes).into_bytes()),
                Output::Exit(_) => continue,
            };

            let Some(Err(error)) = to.map(|to| write_all(to, &data)) else { continue };
            let problem = match (error, stream) {
                (Errno::PIPE, _) => OutputError::Closed(stream),
                (_, Stream::Stdout) => OutputError::Failed(error),
                // There is nowhere left to report this, and it does not affect the job.
                (_, Stream::Stderr) => continue,
            };
            *to = None;
            if send.blocking_send(problem).is_err() {
                return;
            }
        }
    });
    (outputs, errors)
}

fn dropped_output_notice(bytes: u64) -> String {
    format!("remuda: {bytes} bytes of output were lost here\n")
}

/// Writes all of `data`, even if another program has made the shared terminal or pipe non-blocking.
fn write_all(to: BorrowedFd<'_>, mut data: &[u8]) -> Result<(), Errno> {
    while !data.is_empty() {
        match rustix::io::write(to, data) {
            Ok(count) => data = &data[count..],
            Err(Errno::AGAIN) => wait_until_ready(to, PollFlags::OUT)?,
            Err(Errno::INTR) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Blocks until `file` is ready for the operations in `wanted`.
pub(crate) fn wait_until_ready(file: BorrowedFd<'_>, wanted: PollFlags) -> Result<(), Errno> {
    loop {
        match rustix::event::poll(&mut [PollFd::from_borrowed_fd(file, wanted)], None) {
            Ok(_) => return Ok(()),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::fd::AsFd as _;

    use super::*;

    #[test]
    fn writes_everything_to_a_non_blocking_pipe() {
        let (mut reader, writer) = std::io::pipe().unwrap();
        rustix::io::ioctl_fionbio(&writer, true).expect("a pipe can be non-blocking");
        let data = vec![7; 1 << 20];
        let expected = data.len();
        let read = std::thread::spawn(move || {
            let mut all = Vec::new();
            reader.read_to_end(&mut all).map(|_| all.len())
        });
        write_all(writer.as_fd(), &data).expect("the write waits until the pipe has space");
        drop(writer);
        assert_eq!(read.join().unwrap().unwrap(), expected);
    }

    #[test]
    fn distinguishes_closed_pipe_from_full_disk() {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        assert_eq!(write_all(writer.as_fd(), b"x"), Err(Errno::PIPE));
        let full = std::fs::OpenOptions::new().write(true).open("/dev/full").expect("/dev/full exists");
        assert_eq!(write_all(full.as_fd(), b"x"), Err(Errno::NOSPC));
    }
}
