//! Forwards our standard input to the job. Input from a file or pipe that the job does not read is left for other
//! readers, such as a shell's `while read` loop around this command.
//!
//! ```text
//!   file       read with pread; at the end, the shared offset is advanced past what the job read
//!   pipe       the first data is copied without consuming it, and consumed only once the job has read some of it
//!   terminal   read only in the foreground, and only while no other program, such as `less`, is reading single keys
//! ```
//!
//! The reader thread lives until the process exits, because a blocking read cannot be cancelled.

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use remuda_client::execution::Execution;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{FileType, SeekFrom};
use rustix::io::Errno;
use rustix::termios::LocalModes;
use tokio::sync::mpsc;

use super::output_writer::wait_until_ready;
use crate::os;

/// The number of bytes read at a time, which is a pipe's default capacity.
const CHUNK_BYTES: usize = 64 * 1024;
/// The maximum number of chunks waiting to be sent.
const MAX_QUEUED_CHUNKS: usize = 8;
/// The maximum number of queued bytes to send in one call. A large call takes about as long as a small one.
const MAX_BATCH_BYTES: usize = MAX_QUEUED_CHUNKS * CHUNK_BYTES;
/// The interval at which to check whether the terminal may be read again.
const TERMINAL_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum interval between checks of whether the job has read any input.
const MAX_READ_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for discarding the bytes that the job has read from this process's stdin pipe. They were forwarded
/// without being removed from the pipe. Discarding them can block if another program has taken them first.
const PIPE_CONSUME_TIMEOUT: Duration = Duration::from_secs(1);

/// A message from the reader thread to the task that sends input to the job.
enum InputMessage {
    Data(Vec<u8>),
    /// A request to be notified once the job has read some input.
    Await(std::sync::mpsc::Sender<()>),
}

/// Input that has been sent to the job but not yet consumed from our standard input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UnconsumedInput {
    Nothing,
    /// The unconsumed input is a range of a regular file, given as start offset and length.
    File(u64, u64),
    /// The unconsumed input is this many bytes at the front of a pipe.
    Pipe(u64),
    /// The job has ended, so no more input may be consumed.
    Over,
}

/// A handle to the forwarding of standard input to a running job.
#[derive(Debug)]
pub(crate) struct StdinForwarder(Arc<Mutex<UnconsumedInput>>);

impl StdinForwarder {
    /// Starts forwarding standard input to `execution`.
    pub(crate) fn forward_to(execution: Arc<Execution>) -> Self {
        let (send, messages) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let lookahead = Arc::new(Mutex::new(UnconsumedInput::Nothing));
        let source = StdinReader { stdin: rustix::stdio::stdin(), send, lookahead: Arc::clone(&lookahead) };
        std::thread::spawn(move || source.read());
        tokio::spawn(forward_input(execution, messages));
        Self(lookahead)
    }

    /// Stops forwarding standard input, and advances it past the bytes that the finished job has read. `read` is their
    /// number, or `None` if the agent is too old to report it, in which case everything sent counts as read.
    pub(crate) async fn finish(&self, read: Option<u64>) {
        let lookahead = Arc::clone(&self.0);
        let taking = tokio::task::spawn_blocking(move || {
            let mut lookahead = lookahead.lock();
            consume_input_read_by_job(rustix::stdio::stdin(), &mut lookahead, read);
            *lookahead = UnconsumedInput::Over;
        });
        // The read could block forever if another program is draining the same pipe.
        let _ = tokio::time::timeout(PIPE_CONSUME_TIMEOUT, taking).await;
    }
}

/// Stops reading standard input even if this process gave up waiting for the job, so that later keystrokes go to the
/// user's next command.
impl Drop for StdinForwarder {
    fn drop(&mut self) {
        if let Some(mut lookahead) = self.0.try_lock() {
            *lookahead = UnconsumedInput::Over;
        }
    }
}

/// Sends input chunks to the job until the input or the job ends.
async fn forward_input(execution: Arc<Execution>, mut messages: mpsc::Receiver<InputMessage>) {
    let mut offset = 0;
    let mut following = None;
    loop {
        let next = match following.take() {
            None => messages.recv().await,
            next => next,
        };
        let Some(piece) = next else { break };

        let passed = match piece {
            InputMessage::Data(mut data) => {
                following = batch_queued_data(&mut data, &mut messages);
                execution.write(offset, &data, false).await.map(|after| offset = after)
            }
            InputMessage::Await(notify) => {
                wait_until_job_reads(&execution).await.map(|()| notify.send(()).unwrap_or_default())
            }
        };

        // The job has exited or closed its input. Its exit status will report any problem.
        if passed.is_err() {
            return;
        }
    }

    let _ = execution.write(offset, &[], true).await;
}

/// Appends already queued chunks to `data`. Returns the first queued message that is not data, if it finds one.
fn batch_queued_data(data: &mut Vec<u8>, messages: &mut mpsc::Receiver<InputMessage>) -> Option<InputMessage> {
    while data.len() + CHUNK_BYTES <= MAX_BATCH_BYTES {
        match messages.try_recv() {
            Ok(InputMessage::Data(more)) => data.extend_from_slice(&more),
            Ok(other) => return Some(other),
            Err(_) => break,
        }
    }
    None
}

async fn wait_until_job_reads(execution: &Execution) -> Result<(), remuda_client::Error> {
    let mut pause = Duration::from_millis(5);
    while execution.has_read_input().await? == Some(false) {
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(MAX_READ_POLL_INTERVAL);
    }
    Ok(())
}

/// Advances standard input past the `read` bytes that the job has read. `lookahead` describes the input that was sent
/// to the job but left in the file or pipe. If `read` is `None`, all of that is consumed.
fn consume_input_read_by_job(stdin: BorrowedFd<'_>, lookahead: &mut UnconsumedInput, read: Option<u64>) {
    match std::mem::replace(lookahead, UnconsumedInput::Nothing) {
        UnconsumedInput::Nothing | UnconsumedInput::Over => {}
        UnconsumedInput::File(begin, given) => {
            let after = begin + read.unwrap_or(given).min(given);
            // Seeking succeeded earlier, so it should not fail now.
            let _ = rustix::fs::seek(stdin, SeekFrom::Start(after));
        }
        UnconsumedInput::Pipe(given) => {
            let mut left = read.unwrap_or(given).min(given);
            let mut bytes = vec![0; CHUNK_BYTES];
            // Another reader may have consumed the data, so do not block.
            while left > 0 && is_ready(stdin, PollFlags::IN) {
                let limit = usize::try_from(left).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES);
                match rustix::io::read(stdin, &mut bytes[..limit]) {
                    Ok(0) | Err(_) => return,
                    Ok(count) => left -= count as u64,
                }
            }
        }
    }
}

fn is_ready(file: BorrowedFd<'_>, wanted: PollFlags) -> bool {
    let mut polled = [PollFd::from_borrowed_fd(file, wanted)];
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    rustix::event::poll(&mut polled, Some(&at_once)).is_ok() && polled[0].revents().intersects(wanted)
}

/// The state of the thread that reads standard input.
struct StdinReader {
    stdin: BorrowedFd<'static>,
    send: mpsc::Sender<InputMessage>,
    lookahead: Arc<Mutex<UnconsumedInput>>,
}

impl StdinReader {
    /// Reads standard input to its end. An error is treated as end of input.
    fn read(self) {
        let kind = rustix::fs::fstat(self.stdin).map(|found| FileType::from_raw_mode(found.st_mode));
        let _ = match kind {
            Ok(FileType::RegularFile) => self.read_file(),
            Ok(FileType::Fifo) => self.read_pipe(),
            Ok(_) | Err(_) => self.read_and_consume(),
        };
    }

    /// Records which part of standard input is about to be sent to the job while being left in its file or pipe.
    /// Returns `false` if the job has ended.
    fn record_unconsumed_input(&self, given: UnconsumedInput) -> bool {
        let mut lookahead = self.lookahead.lock();
        let runs = *lookahead != UnconsumedInput::Over;
        if runs {
            *lookahead = given;
        }
        runs
    }

    /// Queues a chunk for sending. Returns `false` if the sending task has stopped.
    fn queue_chunk(&self, data: Vec<u8>) -> bool {
        self.send.blocking_send(InputMessage::Data(data)).is_ok()
    }

    fn read_file(&self) -> Result<(), Errno> {
        // Some kernel-provided files are not seekable.
        let Ok(begin) = rustix::fs::seek(self.stdin, SeekFrom::Current(0)) else { return self.read_and_consume() };
        let mut given = 0;
        loop {
            let mut data = vec![0; CHUNK_BYTES];
            match rustix::io::pread(self.stdin, &mut data[..], begin + given) {
                Err(Errno::INTR) => continue,
                Err(error) => return Err(error),
                Ok(0) => return Ok(()),
                Ok(count) => data.truncate(count),
            }
            given += data.len() as u64;
            if !self.record_unconsumed_input(UnconsumedInput::File(begin, given)) || !self.queue_chunk(data) {
                return Ok(());
            }
        }
    }

    fn read_pipe(&self) -> Result<(), Errno> {
        let first = loop {
            wait_until_ready(self.stdin, PollFlags::IN)?;
            match os::peek_pipe(self.stdin, CHUNK_BYTES) {
                // Another reader consumed the data first.
                Err(Errno::AGAIN) => {}
                // The system cannot peek, or the user's limit on pipe memory is reached, so fall back to plain reads.
                Err(_) => return self.read_and_consume(),
                Ok(first) => break first,
            }
        };
        if first.is_empty() {
            return Ok(());
        }

        let given = first.len() as u64;
        if !self.record_unconsumed_input(UnconsumedInput::Pipe(given)) || !self.queue_chunk(first) {
            return Ok(());
        }
        if is_ready(self.stdin, PollFlags::HUP) && rustix::io::ioctl_fionread(self.stdin)? <= given {
            return Ok(());
        }

        // More data may follow, and it cannot be reached until this chunk is consumed. Wait for the job to read first.
        let (notify, notified) = std::sync::mpsc::channel();
        if self.send.blocking_send(InputMessage::Await(notify)).is_err() || notified.recv().is_err() {
            return Ok(());
        }

        {
            let mut lookahead = self.lookahead.lock();
            if *lookahead == UnconsumedInput::Over {
                return Ok(());
            }
            consume_input_read_by_job(self.stdin, &mut lookahead, None);
        }
        self.read_and_consume()
    }

    /// Reads and consumes standard input normally, without leaving anything for other readers.
    fn read_and_consume(&self) -> Result<(), Errno> {
        let is_terminal = rustix::termios::isatty(self.stdin);
        loop {
            wait_until_ready(self.stdin, PollFlags::IN)?;
            if *self.lookahead.lock() == UnconsumedInput::Over {
                return Ok(());
            }
            if is_terminal && !may_read_terminal(self.stdin) {
                std::thread::sleep(TERMINAL_POLL_INTERVAL);
                continue;
            }
            let mut data = vec![0; CHUNK_BYTES];
            match rustix::io::read(self.stdin, &mut data) {
                Err(Errno::INTR | Errno::AGAIN) => continue,
                Err(error) => return Err(error),
                Ok(0) => return Ok(()),
                Ok(count) => data.truncate(count),
            }
            if !self.queue_chunk(data) {
                return Ok(());
            }
        }
    }
}

/// Returns `true` if this process may read the terminal. A background process would be stopped by reading, and
/// non-canonical mode means that another program in our pipeline is reading keys.
pub(super) fn may_read_terminal(terminal: BorrowedFd<'_>) -> bool {
    let foreground = os::is_in_foreground_of(terminal).unwrap_or(true);
    foreground && rustix::termios::tcgetattr(terminal).map_or(true, |now| now.local_modes.contains(LocalModes::ICANON))
}

#[cfg(test)]
mod tests {
    use std::io::{PipeReader, Write as _};
    use std::os::fd::AsFd as _;

    use super::*;

    #[test]
    fn input_is_not_consumed_after_the_job_ends() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"next").unwrap();
        drop(writer);
        // The reader expects a descriptor that lives as long as the process.
        let shared: &'static PipeReader = Box::leak(Box::new(reader.try_clone().unwrap()));
        let (send, _pieces) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let source =
            StdinReader { stdin: shared.as_fd(), send, lookahead: Arc::new(Mutex::new(UnconsumedInput::Over)) };
        source.read_and_consume().expect("the read ends immediately");
        source.read();
        assert_eq!(std::io::read_to_string(reader).unwrap(), "next");
    }

    #[test]
    fn batches_queued_data_up_to_the_next_await() {
        let (send, mut messages) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let piece = |byte| InputMessage::Data(vec![byte; CHUNK_BYTES]);
        for byte in *b"bc" {
            send.try_send(piece(byte)).unwrap();
        }
        send.try_send(InputMessage::Await(std::sync::mpsc::channel().0)).unwrap();
        send.try_send(piece(b'd')).unwrap();
        let mut data = vec![b'a'; CHUNK_BYTES];
        assert!(matches!(batch_queued_data(&mut data, &mut messages), Some(InputMessage::Await(_))));
        assert!(data == *b"abc".map(|byte| vec![byte; CHUNK_BYTES]).concat());
        assert!(batch_queued_data(&mut data, &mut messages).is_none());
        assert_eq!((data.len(), data.last()), (4 * CHUNK_BYTES, Some(&b'd')));
        for _ in 0..MAX_QUEUED_CHUNKS {
            send.try_send(piece(b'e')).unwrap();
        }
        assert!(
            batch_queued_data(&mut data, &mut messages).is_none() && data.len() == MAX_BATCH_BYTES,
            "the rest goes with the next call"
        );
    }
}
