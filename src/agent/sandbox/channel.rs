//! The channel between a supervisor and the init process of its job's namespaces.
//!
//! The channel is one socket that preserves message boundaries. The supervisor sends the job's spec and pipes once, and
//! then signals. Init reports how the job started and how it ended. Each side learns that the other is gone when the
//! socket closes.
//!
//! # Invariants
//!
//! * A message arrives whole or not at all.
//! * The spec is passed as a file, so it is not limited by the socket's message size.

use std::fs::File;
use std::io;
use std::io::{IoSlice, IoSliceMut, Read, Seek, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::MemfdFlags;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketFlags, SocketType,
};
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;

use super::job_process::{JobPipes, ProcessSpec};

mod limits {
    /// The maximum size of a message. Error text is truncated to fit.
    pub(super) const MAX_MESSAGE_BYTES: usize = 4096;
    /// The maximum number of file descriptors sent with a job's process specification: the specification file and three
    /// pipes.
    pub(super) const MAX_DESCRIPTORS: usize = 4;
}

/// A report from the init process of a job's namespaces to the job's supervisor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum InitMessage {
    /// The job is running.
    Started,
    /// The job's command could not be executed.
    Refused {
        /// The OS error number.
        errno: i32,
    },
    /// The job's program exists, but its interpreter or dynamic loader does not.
    MissingInterpreter {
        /// A description of which interpreter or loader is missing, from `interpreter::explain_missing_interpreter`.
        explanation: String,
    },
    /// The job's sandbox could not be set up.
    Uncontained {
        /// The error message, which names the failed operation and the OS error.
        words: String,
        /// Whether the error may be transient (see `trial::is_transient_error`).
        #[serde(default)]
        passes: bool,
    },
    /// The job's main process exited.
    Ended {
        /// The exit code.
        code: i32,
        /// The signal that killed the job, or zero if it exited normally.
        signal: i32,
    },
    /// The job has ended and none of its processes is left. Init keeps running because other commands of the lease are
    /// in its namespaces.
    Childless,
}

/// Creates both ends of a channel between a supervisor and an init process, with close-on-exec set.
pub(crate) fn socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

/// Converts one end of a channel to an async stream. Message boundaries are still preserved.
pub(crate) fn into_stream(socket: OwnedFd) -> io::Result<UnixStream> {
    rustix::io::ioctl_fionbio(&socket, true)?;
    UnixStream::from_std(socket.into())
}

/// Sends the job's process specification and pipes to the init process.
pub(crate) fn send_process_spec(socket: impl AsFd, spec: &ProcessSpec, pipes: &JobPipes) -> io::Result<()> {
    let mut file = File::from(rustix::fs::memfd_create("spec", MemfdFlags::CLOEXEC)?);
    file.write_all(&serde_json::to_vec(spec).map_err(io::Error::other)?)?;
    file.rewind()?;
    let mut descriptors = vec![file.as_fd(), pipes.stdout.as_fd(), pipes.stderr.as_fd()];
    descriptors.extend(pipes.stdin.as_ref().map(AsFd::as_fd));
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(limits::MAX_DESCRIPTORS))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    assert!(
        ancillary.push(SendAncillaryMessage::ScmRights(&descriptors)),
        "the ancillary buffer must fit all descriptors"
    );
    rustix::net::sendmsg(socket, &[IoSlice::new(b"spec")], &mut ancillary, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Receives the job's process specification and pipes sent by [`send_process_spec`].
pub(crate) fn receive_process_spec(socket: impl AsFd) -> io::Result<(ProcessSpec, JobPipes)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(limits::MAX_DESCRIPTORS))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut text = [0; 16];
    rustix::net::recvmsg(socket, &mut [IoSliceMut::new(&mut text)], &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
    let received = ancillary.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    let mut received: Vec<OwnedFd> = received.flatten().collect();
    if !(limits::MAX_DESCRIPTORS - 1..=limits::MAX_DESCRIPTORS).contains(&received.len()) {
        return Err(io::Error::other("did not receive the job's process specification from the supervisor"));
    }
    let stdin = (received.len() == limits::MAX_DESCRIPTORS).then(|| received.pop()).flatten();
    let mut next = || {
        received.pop().ok_or_else(|| io::Error::other("the supervisor did not send all of the job's file descriptors"))
    };
    let stderr = next()?;
    let stdout = next()?;
    let mut bytes = Vec::new();
    File::from(next()?).read_to_end(&mut bytes)?;
    let spec = serde_json::from_slice(&bytes).map_err(io::Error::other)?;
    Ok((spec, JobPipes { stdin, stdout, stderr }))
}

/// Sends a message to the supervisor. Fails if the supervisor is gone.
pub(crate) fn send_message(socket: impl AsFd, message: &InitMessage) -> io::Result<()> {
    let truncated;
    let message = match message {
        InitMessage::Uncontained { words: message_text, passes } => {
            // Leave room for multibyte characters and JSON escaping.
            let message_text = message_text.chars().take(limits::MAX_MESSAGE_BYTES / 16).collect();
            truncated = InitMessage::Uncontained { words: message_text, passes: *passes };
            &truncated
        }
        InitMessage::MissingInterpreter { explanation } => {
            truncated = InitMessage::MissingInterpreter {
                explanation: explanation.chars().take(limits::MAX_MESSAGE_BYTES / 8).collect(),
            };
            &truncated
        }
        message => message,
    };
    let bytes = serde_json::to_vec(message).map_err(io::Error::other)?;
    assert!(bytes.len() <= limits::MAX_MESSAGE_BYTES, "a message fits");
    rustix::net::send(socket, &bytes, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Receives the next message, or `None` if the channel is closed. Fails with `WouldBlock` if the socket is non-blocking
/// and empty.
pub(crate) fn receive_message(socket: impl AsFd) -> io::Result<Option<InitMessage>> {
    let mut bytes = [0; limits::MAX_MESSAGE_BYTES];
    match rustix::net::recv(socket, &mut bytes, RecvFlags::empty()) {
        Ok((_, 0)) | Err(rustix::io::Errno::CONNRESET) => Ok(None),
        Ok((_, length)) => serde_json::from_slice(&bytes[..length]).map(Some).map_err(io::Error::other),
        Err(error) => Err(error.into()),
    }
}

/// Sends a signal number to the init process.
pub(crate) fn send_signal(socket: impl AsFd, number: u8) -> io::Result<()> {
    rustix::net::send(socket, &[number], SendFlags::NOSIGNAL | SendFlags::DONTWAIT)?;
    Ok(())
}

/// Receives the next signal number, or `None` if the supervisor is gone.
pub(crate) fn receive_signal(socket: impl AsFd) -> io::Result<Option<u8>> {
    let mut byte = [0; 1];
    match rustix::net::recv(socket, &mut byte, RecvFlags::empty()) {
        Ok((_, 0)) | Err(rustix::io::Errno::CONNRESET) => Ok(None),
        Ok(_) => Ok(Some(byte[0])),
        Err(error) => Err(error.into()),
    }
}
