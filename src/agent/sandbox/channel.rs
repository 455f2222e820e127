//! The line between a supervisor and the first process of its job's namespaces.
//!
//! One socket of whole messages. Down go the job's spec with its pipes, once, and then signals; up goes how the job
//! began and how it ended. Either end knows by the end of the line that the other one is gone.
//!
//! Invariants
//! * A message arrives whole or not at all.
//! * The spec is not bounded by what a socket takes: it goes as a file.
//!
//! Never here: what the messages cause.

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
    /// Bytes of a message: an error's words are cut to fit.
    pub(super) const MESSAGE: usize = 4096;
    /// Descriptors with the spec: itself, and three pipes.
    pub(super) const DESCRIPTORS: usize = 4;
}

/// What the first process reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum InitMessage {
    /// The job runs.
    Started,
    /// The job's command could not be executed.
    Refused {
        /// The system's number.
        errno: i32,
    },
    /// The job's program exists, but its interpreter or dynamic loader does not.
    MissingInterpreter {
        /// See `interpreter::explain`.
        explanation: String,
    },
    /// What the job was to run in could not be made.
    Uncontained {
        /// What was tried, and what the system said.
        words: String,
        /// Whether it may work in a moment (see `trial::may_pass`).
        #[serde(default)]
        passes: bool,
    },
    /// The job ended.
    Ended {
        /// Its status.
        code: i32,
        /// The signal that ended it; zero for none.
        signal: i32,
    },
    /// After the job's end: nothing that it started is left. The process stays, since others are in its namespaces.
    Childless,
}

/// Two ends of a line, closed on exec.
pub(crate) fn pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

/// An end that is waited for in a runtime; what is sent through it are whole messages still.
pub(crate) fn into_stream(socket: OwnedFd) -> io::Result<UnixStream> {
    rustix::io::ioctl_fionbio(&socket, true)?;
    UnixStream::from_std(socket.into())
}

/// Sends the job's spec and pipes.
pub(crate) fn send_spec(socket: impl AsFd, spec: &ProcessSpec, pipes: &JobPipes) -> io::Result<()> {
    let mut file = File::from(rustix::fs::memfd_create("spec", MemfdFlags::CLOEXEC)?);
    file.write_all(&serde_json::to_vec(spec).map_err(io::Error::other)?)?;
    file.rewind()?;
    let mut descriptors = vec![file.as_fd(), pipes.stdout.as_fd(), pipes.stderr.as_fd()];
    descriptors.extend(pipes.stdin.as_ref().map(AsFd::as_fd));
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(limits::DESCRIPTORS))];
    let mut with = SendAncillaryBuffer::new(&mut space);
    assert!(with.push(SendAncillaryMessage::ScmRights(&descriptors)), "there is space for so many");
    rustix::net::sendmsg(socket, &[IoSlice::new(b"spec")], &mut with, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Receives what [`send_spec`] sends.
pub(crate) fn receive_spec(socket: impl AsFd) -> io::Result<(ProcessSpec, JobPipes)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(limits::DESCRIPTORS))];
    let mut with = RecvAncillaryBuffer::new(&mut space);
    let mut text = [0; 16];
    rustix::net::recvmsg(socket, &mut [IoSliceMut::new(&mut text)], &mut with, RecvFlags::CMSG_CLOEXEC)?;
    let received = with.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    let mut received: Vec<OwnedFd> = received.flatten().collect();
    if !(limits::DESCRIPTORS - 1..=limits::DESCRIPTORS).contains(&received.len()) {
        return Err(io::Error::other("no spec came"));
    }
    let stdin = (received.len() == limits::DESCRIPTORS).then(|| received.pop()).flatten();
    let mut next = || received.pop().ok_or_else(|| io::Error::other("a descriptor is missing"));
    let (stderr, stdout) = (next()?, next()?);
    let mut bytes = Vec::new();
    File::from(next()?).read_to_end(&mut bytes)?;
    let spec = serde_json::from_slice(&bytes).map_err(io::Error::other)?;
    Ok((spec, JobPipes { stdin, stdout, stderr }))
}

/// Sends a message to the supervisor. Fails if that is gone.
pub(crate) fn send_message(socket: impl AsFd, message: &InitMessage) -> io::Result<()> {
    let cut;
    let message = match message {
        InitMessage::Uncontained { words, passes } => {
            // Escaping at most doubles it.
            let words = words.chars().take(limits::MESSAGE / 16).collect();
            cut = InitMessage::Uncontained { words, passes: *passes };
            &cut
        }
        InitMessage::MissingInterpreter { explanation } => {
            cut = InitMessage::MissingInterpreter {
                explanation: explanation.chars().take(limits::MESSAGE / 8).collect(),
            };
            &cut
        }
        message => message,
    };
    let bytes = serde_json::to_vec(message).map_err(io::Error::other)?;
    assert!(bytes.len() <= limits::MESSAGE, "a message fits");
    rustix::net::send(socket, &bytes, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// The next message; none when the line is at its end. `WouldBlock` if the socket does not wait and nothing came.
pub(crate) fn receive_message(socket: impl AsFd) -> io::Result<Option<InitMessage>> {
    let mut bytes = [0; limits::MESSAGE];
    match rustix::net::recv(socket, &mut bytes, RecvFlags::empty()) {
        Ok((_, 0)) | Err(rustix::io::Errno::CONNRESET) => Ok(None),
        Ok((_, length)) => serde_json::from_slice(&bytes[..length]).map(Some).map_err(io::Error::other),
        Err(error) => Err(error.into()),
    }
}

/// Sends a signal's number down.
pub(crate) fn send_signal(socket: impl AsFd, number: u8) -> io::Result<()> {
    rustix::net::send(socket, &[number], SendFlags::NOSIGNAL | SendFlags::DONTWAIT)?;
    Ok(())
}

/// The number of the next signal; none when the supervisor is gone.
pub(crate) fn receive_signal(socket: impl AsFd) -> io::Result<Option<u8>> {
    let mut byte = [0; 1];
    match rustix::net::recv(socket, &mut byte, RecvFlags::empty()) {
        Ok((_, 0)) | Err(rustix::io::Errno::CONNRESET) => Ok(None),
        Ok(_) => Ok(Some(byte[0])),
        Err(error) => Err(error.into()),
    }
}
