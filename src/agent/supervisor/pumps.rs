//! Copies a job's output from its pipes into size-limited streams on disk. The `input` module handles the other
//! direction.
//!
//! # Invariants
//!
//! * Output that a reader still needs is never dropped. The job blocks instead, as it would on a full pipe.

use std::cell::RefCell;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use tokio::net::unix::pipe;

use super::order::OrderWriter;
use super::{Stream, spool};

mod limits {
    use std::time::Duration;

    /// The maximum number of bytes moved from a pipe to a stream at once.
    pub(super) const CHUNK_BYTES: usize = 64 << 10;
    /// How long a job at its output limit waits for a reader that may never come.
    pub(super) const READER_GRACE_PERIOD: Duration = Duration::from_secs(10);
    /// How long a terminal waits for a reader that is expected: as long as clients wait for a silent host by default,
    /// plus the time that they need to notice the silence. The wait is limited because users leave named shells to work
    /// in their absence.
    pub(super) const TERMINAL_READER_TIMEOUT: Duration =
        remuda_client::execution::DEFAULT_AGENT_TIMEOUT.saturating_add(Duration::from_secs(30));
}

/// Copies data from one of the job's output pipes to a stream.
pub(super) struct OutputPump {
    pub(super) pipe: Option<pipe::Receiver>,
    pub(super) spool: spool::SpoolWriter,
    stream: Stream,
    /// How long the job waits for a reader that is expected.
    expected_reader_timeout: Duration,
    /// The record of how the two streams are interleaved, which both pumps write to.
    order: Rc<RefCell<OrderWriter>>,
}

impl OutputPump {
    /// Creates the two pumps that copy a command's standard output and standard error to files in `directory`. Up to
    /// `max_bytes` of each stream are kept on disk.
    pub(super) fn pair(directory: &Path, max_bytes: u64, is_terminal: bool) -> io::Result<(Self, Self)> {
        let expected_reader_timeout = if is_terminal { limits::TERMINAL_READER_TIMEOUT } else { Duration::MAX };
        let segment = (max_bytes / super::limits::OUTPUT_SEGMENTS).max(1);
        let order = Rc::new(RefCell::new(OrderWriter::open(directory)?));
        let pump = |stream: Stream| {
            let mut spool = spool::SpoolWriter::open(&directory.join(stream.name()), segment, max_bytes)?;
            spool.set_reader_timeout(limits::READER_GRACE_PERIOD);
            io::Result::Ok(Self { pipe: None, spool, stream, expected_reader_timeout, order: Rc::clone(&order) })
        };
        Ok((pump(Stream::Stdout)?, pump(Stream::Stderr)?))
    }

    /// Sets whether a client is expected to read the output, in which case the job waits for it instead of dropping any.
    pub(super) fn expect_reader(&mut self, is_expected: bool) {
        let timeout = if is_expected { self.expected_reader_timeout } else { limits::READER_GRACE_PERIOD };
        self.spool.set_reader_timeout(timeout);
    }

    /// Returns the number of bytes that can be copied from the job's pipe to disk now. It is zero if the pipe is
    /// closed, or if storing more would drop output that a reader still needs.
    pub(super) fn available_capacity(&mut self) -> usize {
        if self.pipe.is_none() {
            return 0;
        }
        usize::try_from(self.spool.available_capacity()).unwrap_or(usize::MAX).min(limits::CHUNK_BYTES)
    }

    /// Waits for data in the job's output pipe, and copies up to `max_bytes` bytes of it to disk.
    pub(super) async fn transfer_when_ready(&mut self, max_bytes: usize) {
        let Some(pipe) = &self.pipe else { return };
        let _ = pipe.readable().await;
        let mut bytes = vec![0; max_bytes];
        let read = pipe.try_read(&mut bytes);
        self.handle_read(read, &bytes);
    }

    /// Copies the data that is now in the job's output pipe to disk, without waiting for more. Stops once it has copied
    /// more than the pipe can hold, since other processes may keep writing.
    pub(super) fn drain(&mut self) {
        let mut bytes = vec![0; limits::CHUNK_BYTES];
        let mut moved = 0;
        while let Some(pipe) = &self.pipe {
            // A terminal does not report its capacity, but it is smaller than this default.
            let capacity = rustix::pipe::fcntl_getpipe_size(pipe).unwrap_or(limits::CHUNK_BYTES);
            if moved > capacity {
                return;
            }
            // Read directly, because the runtime may not have seen the readiness event yet.
            let read = rustix::io::read(pipe, &mut bytes).map_err(io::Error::from);
            match self.handle_read(read, &bytes) {
                0 => return,
                count => moved += count,
            }
        }
    }

    /// Appends the result of a read to the stream and returns its length, which may be zero. Closes the pipe at EOF or
    /// on an error.
    fn handle_read(&mut self, read: io::Result<usize>, bytes: &[u8]) -> usize {
        match read {
            Ok(count @ 1..) => {
                self.order.borrow_mut().record(self.stream, count);
                self.spool.append(&bytes[..count]);
                return count;
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Ok(0) | Err(_) => self.pipe = None,
        }
        0
    }
}
