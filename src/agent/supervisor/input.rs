//! Feeds the standard input that the agent has stored on disk to the job, through its pipe or its terminal.
//!
//! ```text
//!   in.N ──splice──> pipe        as much as fits; woken once the job has read some
//!        ──write───> terminal, or a pipe if the filesystem does not support splice
//! ```
//!
//! # Invariants
//!
//! * The job only sees the end of its input after all the data before it.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use tokio::net::unix::pipe;

use super::consumer::StreamConsumer;
use super::streams::{INPUT_END_MARKER, INPUT_READ_MARKER, INPUT_STREAM};
use crate::os::record;

mod limits {
    /// The number of bytes per write when `splice` is unavailable. A pipe has room for either a whole page or nothing.
    pub(super) const WRITE_CHUNK_BYTES: usize = 4 << 10;
    /// The enlarged pipe size for a job whose input fills a default pipe, so that each side waits for the other less
    /// often. An unprivileged user has 64 MiB for all its pipes.
    pub(super) const LARGE_PIPE_BYTES: usize = 256 << 10;
}

/// The Ctrl-D character, which signals the end of input to a program that reads lines from a terminal.
pub(super) const END_OF_TRANSMISSION: u8 = 4;

/// The state of a job's standard input.
pub(super) struct JobInput {
    directory: PathBuf,
    pipe: Option<pipe::Sender>,
    /// Set if the input is a terminal. A terminal stays open, so the end of input is sent as Ctrl-D.
    terminal_eof: Option<TerminalEof>,
    /// Whether the last write ended within a line. A Ctrl-D then only submits that line, so a second one must follow.
    has_partial_line: bool,
    stream: StreamConsumer,
    /// The number of bytes known to be ready in the stream.
    ready_bytes: u64,
    /// Whether we have already tried to enlarge the pipe.
    is_large: bool,
    /// A read handle to the pipe, opened when the write end closes, for counting the bytes that the job leaves unread.
    read_end: Option<File>,
    /// The number of bytes that the job had read when it closed its input.
    read: Option<u64>,
    /// Whether we have recorded that the job read some input.
    is_read_recorded: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TerminalEof {
    NotYet,
    Due,
    Sent,
}

impl JobInput {
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_path_buf(),
            pipe: None,
            terminal_eof: None,
            has_partial_line: false,
            stream: StreamConsumer::new(directory.join(INPUT_STREAM)),
            ready_bytes: 0,
            is_large: false,
            read_end: None,
            read: None,
            is_read_recorded: false,
        }
    }

    /// Starts sending input to the job's terminal.
    pub(super) fn attach_terminal(&mut self, terminal: pipe::Sender) {
        (self.pipe, self.terminal_eof) = (Some(terminal), Some(TerminalEof::NotYet));
    }

    /// Starts sending input to the job through this pipe.
    pub(super) fn attach_pipe(&mut self, pipe: pipe::Sender) {
        self.pipe = Some(pipe);
    }

    /// Returns `true` if more input can be sent to the job.
    pub(super) fn is_open(&self) -> bool {
        self.pipe.is_some()
    }

    /// Returns `true` if the input goes to a terminal.
    pub(super) fn is_terminal_input(&self) -> bool {
        self.terminal_eof.is_some()
    }

    pub(super) fn has_pending_input(&self) -> bool {
        self.pipe.is_some() && (self.ready_bytes > 0 || self.terminal_eof == Some(TerminalEof::Due))
    }

    /// Returns the number of bytes that the job has read.
    pub(super) fn bytes_read(&self) -> u64 {
        let given = self.stream.offset();
        if self.terminal_eof.is_some() {
            // We cannot tell how much of a terminal's input was read, so count all of it.
            return given;
        }
        let left = match (&self.pipe, &self.read_end) {
            (Some(pipe), _) => rustix::io::ioctl_fionread(pipe),
            (None, Some(read_end)) => rustix::io::ioctl_fionread(read_end),
            (None, None) => Ok(0),
        };
        self.read.unwrap_or_else(|| given.saturating_sub(left.unwrap_or(0)))
    }

    /// Checks whether the agent has stored more standard input for the job on disk, or has marked the end of the input.
    pub(super) fn poll(&mut self) {
        if !self.is_read_recorded && self.bytes_read() > 0 {
            // If this cannot be written, the client keeps waiting, but the job still gets its input.
            self.is_read_recorded = record::create_private_file(&self.directory.join(INPUT_READ_MARKER)).is_ok();
        }
        if self.pipe.is_none() || self.has_pending_input() {
            return;
        }
        // Check for the end marker first, because it is written after all the data.
        let ended = self.directory.join(INPUT_END_MARKER).exists();
        match self.stream.available() {
            Ok(0) if ended => self.end(),
            Ok(ready_bytes) => self.ready_bytes = ready_bytes,
            Err(_) => {}
        }
    }

    /// Waits until the job can accept input, then sends as much as fits.
    pub(super) async fn send_when_ready(&mut self) {
        let Some(pipe) = &self.pipe else { return };
        let _ = pipe.writable().await;

        if self.terminal_eof.is_none() {
            match self.stream.splice(pipe, self.ready_bytes) {
                Ok(moved @ 1..) => {
                    self.ready_bytes -= moved;
                    return self.poll();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && !self.is_large => {
                    // A pipe that cannot be enlarged is only slower.
                    let _ = rustix::pipe::fcntl_setpipe_size(pipe, limits::LARGE_PIPE_BYTES);
                    self.is_large = true;
                }
                Ok(_) | Err(_) => {}
            }
        }

        // Fall back to a write, which also tells the runtime when the pipe is full.
        let ends = self.ready_bytes == 0;
        let piece = if ends { Ok(vec![END_OF_TRANSMISSION]) } else { self.stream.peek(limits::WRITE_CHUNK_BYTES) };
        let Some(piece) = piece.ok().filter(|piece| !piece.is_empty()) else {
            // The stream cannot be read right now, so check it again later.
            self.ready_bytes = 0;
            return;
        };

        match pipe.try_write(&piece) {
            Ok(_) if ends && self.has_partial_line => self.has_partial_line = false,
            Ok(_) if ends => self.terminal_eof = Some(TerminalEof::Sent),
            Ok(count) => {
                self.has_partial_line = !matches!(piece[..count], [.., b'\n' | b'\r' | END_OF_TRANSMISSION]);
                self.stream.take(count);
                self.ready_bytes = self.ready_bytes.saturating_sub(count as u64);
                self.poll();
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => self.close(),
        }
    }

    /// Ends the input. The job sees EOF once it has read what is in the pipe.
    fn end(&mut self) {
        if let Some(end) = &mut self.terminal_eof {
            if *end == TerminalEof::NotYet {
                *end = TerminalEof::Due;
            }
            return;
        }
        if let Some(pipe) = self.pipe.take() {
            let again = format!("/proc/self/fd/{}", pipe.as_raw_fd());
            let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
            self.read_end = rustix::fs::open(again, flags, Mode::empty()).ok().map(File::from);
        }
    }

    /// Closes the input because the job has stopped reading.
    pub(super) fn close(&mut self) {
        self.read = Some(self.bytes_read());
        (self.pipe, self.read_end) = (None, None);
    }
}
