//! The supervisor's side of the connection to `remuda enter`, which `enter.proto` describes.
//!
//! The agent passes the connection on as the supervisor's standard input. The caller's streams, its signals and the
//! command's exit status therefore do not depend on the agent, which may restart in the meantime.

use std::fs::{self, File};
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::time::Duration;

use remuda_wire::agent::v1::EnterResponse;
use remuda_wire::enter;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use rustix::process::Signal;
use tokio::net::UnixStream;

use crate::os::process::Process;
use crate::sandbox::JobPipes;

/// How long the caller may take to send its standard streams, which follow its request directly.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(10);

/// The connection to the caller of an entered command.
pub(super) struct CallerConnection {
    socket: UnixStream,
    /// The device and inode of the caller's standard input.
    input: Option<(u64, u64)>,
    is_closed: bool,
}

impl CallerConnection {
    /// Takes the connection from standard input, and receives the caller's standard streams from it.
    pub(super) fn accept() -> io::Result<(Self, JobPipes)> {
        let socket = std::os::unix::net::UnixStream::from(rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), 0)?);
        rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
        socket.set_read_timeout(Some(STREAMS_TIMEOUT))?;

        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        rustix::net::recvmsg(&socket, &mut [IoSliceMut::new(&mut [0])], &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
        let streams = ancillary.drain().flat_map(|message| match message {
            RecvAncillaryMessage::ScmRights(descriptors) => descriptors.collect(),
            _ => Vec::new(),
        });
        let Ok([stdin, stdout, stderr]) = <[OwnedFd; 3]>::try_from(streams.collect::<Vec<_>>()) else {
            return Err(io::Error::other("the caller did not send its standard streams"));
        };

        let stdin = File::from(stdin);
        let input = stdin.metadata().ok().map(|it| (it.dev(), it.ino()));
        socket.set_nonblocking(true)?;
        let connection = Self { socket: UnixStream::from_std(socket)?, input, is_closed: false };
        Ok((connection, JobPipes { stdin: Some(stdin.into()), stdout, stderr }))
    }

    /// Waits for the next signal for the command. A caller that was killed yields SIGKILL, as it would if it were the
    /// command itself.
    pub(super) async fn next_signal(&mut self) -> u8 {
        while !self.is_closed {
            let mut number = [0];
            match self.socket.readable().await.and_then(|()| self.socket.try_read(&mut number)) {
                Ok(1) => return number[0],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(_) | Err(_) => {
                    self.is_closed = true;
                    return u8::try_from(Signal::KILL.as_raw()).expect("signal numbers are small");
                }
            }
        }
        std::future::pending().await
    }

    /// Returns `true` if a process reads from one of the job's own pipes, as `tee` does after `exec > >(tee log)`. It
    /// may not have passed on all of the job's output yet.
    pub(super) fn is_filter(&self, process: &Process) -> bool {
        let input = fs::metadata(format!("/proc/{}/fd/0", process.id.pid));
        input.is_ok_and(|it| it.file_type().is_fifo() && Some((it.dev(), it.ino())) != self.input)
    }

    /// Tells the caller how the command has ended. Does nothing if the caller is gone.
    pub(super) fn respond(self, response: &EnterResponse) {
        let _ = self.socket.into_std().and_then(|socket| enter::write_message(socket, response));
    }
}
