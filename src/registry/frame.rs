//! The frame: what one log entry carries, and its bytes.
//!
//! The first byte is our format version; the rest is the postcard encoding of that version's fields.
//!
//! Acquires, returns and reports are most of all requests, and are read by hand: names that several have become one text, and a
//! receipt stays the bytes that it is.
//!
//! Invariants
//! * The bytes are those of [`Request`] and [`Command`] as serde encodes them, which the tests compare.
//! * `decode(encode(frame)) == frame`; bytes of an unknown version, or with anything left over, are an error.
//! * A frame joined from encoded requests has the bytes of the frame encoded as a whole.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::codec::{append, read};
use crate::command::{AcquireWorker, Command};
use crate::id::{ClientId, Identity, PoolId, RequestId, WorkerId};
use crate::limits;
use crate::plan::EncodedReceipt;
use crate::time::LogTime;

/// Version of the frame's encoding.
const FORMAT: u8 = 1;
/// The most that stands in a frame before its requests.
const HEAD_BYTES: usize = 48;
/// Room for each request's bytes from the start, as an acquire and a return have them; a report takes some more.
const REQUEST_BYTES: usize = 256;

/// What the bytes of these commands begin with: their places in [`Command`].
const ACQUIRE_WORKER: u8 = 6;
const BEGIN_RETURN: u8 = 9;
const COMPLETE_CLEANING: u8 = 12;

/// The content of one log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frame {
    /// The term in which `stamp` was made; apply ignores a stamp of another term than the entry's.
    pub term: u64,
    /// The leader's log time.
    pub stamp: LogTime,
    /// The leader's wall clock in milliseconds since 1970, for people only.
    pub wall_ms: u64,
    /// The accumulator stood still for want of a quorum's acknowledgement since this leader's last frame: the grace
    /// begins anew. (A new term is seen by apply itself.)
    pub gap: bool,
    /// At most [`FRAME_COMMANDS_MAX`](crate::limits::FRAME_COMMANDS_MAX).
    pub requests: Vec<Request>,
}

/// A command and, where its caller may retry it, the mark that makes the retry the same request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// `None`: fenced by its own content, or not safe to retry.
    pub mark: Option<RequestMark>,
    /// What to do.
    pub command: Command,
}

/// Requests as their bytes stand in a frame: their size is known before the frame is made, and a frame is made of many
/// without encoding any again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EncodedRequests {
    bytes: Vec<u8>,
    count: usize,
}

/// What stands in a frame before its requests: term, stamp, wall clock, gap, and how many requests follow.
type Head = (u64, LogTime, u64, bool, u64);

/// Makes a retried request the same request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestMark {
    /// The id.
    pub id: RequestId,
    /// Hash of method, caller, `not_after` and the fields that decide the effect.
    pub identity: Identity,
    /// After this log time the request is refused, and its outcome forgotten.
    pub not_after: LogTime,
    /// Attempt 2 or later, no attempt given, or proposed again by a server: a refusal is recorded too.
    pub retry: bool,
    /// Every seq below this has been answered to the client (numbered ids only).
    pub answered_below: u64,
}

/// Bytes that are not a frame of a known version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The version byte is missing or unknown: stop before applying it.
    #[error("frame format {0:?} is unknown; this build knows {FORMAT}")]
    UnknownFormat(Option<u8>),
    /// The rest does not decode.
    #[error("frame does not decode: {0}")]
    Malformed(String),
    /// It raises the feature level above what this build knows: stop before applying it.
    #[error("feature level {0} is unknown")]
    UnknownFeatureLevel(u32),
}

impl Frame {
    /// The frame's bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEAD_BYTES + self.requests.len() * REQUEST_BYTES);
        bytes.push(FORMAT);
        append(self, &mut bytes);
        bytes
    }

    /// The bytes of a frame with these fields, in the order of [`Frame`]'s, and these requests.
    pub fn join(term: u64, stamp: LogTime, wall_ms: u64, gap: bool, requests: &[EncodedRequests]) -> Vec<u8> {
        let count: usize = requests.iter().map(EncodedRequests::count).sum();
        let head: Head = (term, stamp, wall_ms, gap, count as u64);
        let size: usize = requests.iter().map(EncodedRequests::size).sum();
        let mut bytes = Vec::with_capacity(HEAD_BYTES + size);
        bytes.push(FORMAT);
        append(&head, &mut bytes);
        requests.iter().for_each(|requests| bytes.extend_from_slice(&requests.bytes));
        bytes
    }

    /// BLAKE3 of a frame's bytes, in hexadecimal: what tells whether two replicas have the same entry.
    pub fn hash(bytes: &[u8]) -> String {
        blake3::hash(bytes).to_hex().to_string()
    }

    /// The frame of these bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        let Some((&FORMAT, mut body)) = bytes.split_first() else {
            return Err(FrameError::UnknownFormat(bytes.first().copied()));
        };
        let frame = Self::read(&mut body).map_err(|error| FrameError::Malformed(error.to_string()))?;
        if !body.is_empty() {
            return Err(FrameError::Malformed(format!("{} bytes left over", body.len())));
        }
        frame.unknown_level().map_or(Ok(frame), |level| Err(FrameError::UnknownFeatureLevel(level)))
    }

    fn read(from: &mut &[u8]) -> postcard::Result<Self> {
        let (term, stamp, wall_ms, gap, count): Head = read(from)?;
        let mut shared = Shared::default();
        let mut requests = Vec::with_capacity(limits::FRAME_COMMANDS_MAX.min(count as usize));
        for _ in 0..count {
            requests.push(Request::read(from, &mut shared)?);
        }
        Ok(Self { term, stamp, wall_ms, gap, requests })
    }

    /// The feature level that the frame raises to and this build does not know, if any.
    fn unknown_level(&self) -> Option<u32> {
        let raised = |request: &Request| {
            if let Command::RaiseFeatureLevel { level } = &request.command { Some(*level) } else { None }
        };
        self.requests.iter().filter_map(raised).find(|level| *level > limits::FEATURE_LEVEL)
    }

    /// The number of commands in a frame's bytes, without decoding them; `None` where they are no frame of ours.
    pub fn count(bytes: &[u8]) -> Option<usize> {
        split(bytes).map(|(count, _)| count)
    }
}

/// How many requests a frame's bytes have, and theirs.
fn split(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let (&FORMAT, body) = bytes.split_first()? else { return None };
    let (head, requests): (Head, &[u8]) = postcard::take_from_bytes(body).ok()?;
    Some((usize::try_from(head.4).ok()?, requests))
}

impl Request {
    /// A request without a mark.
    pub fn unmarked(command: Command) -> Self {
        Self { mark: None, command }
    }
}

impl EncodedRequests {
    /// None yet, with room for so many.
    pub fn with_room(requests: usize) -> Self {
        Self { bytes: Vec::with_capacity(requests * REQUEST_BYTES), count: 0 }
    }

    /// Those of a frame's bytes, which [`Frame::decode`] has accepted: they are not looked at here.
    pub fn of_frame(bytes: &[u8]) -> Option<Self> {
        split(bytes).map(|(count, requests)| Self { bytes: requests.to_vec(), count })
    }

    /// Adds a request; the bytes that it takes.
    pub fn push(&mut self, request: &Request) -> usize {
        let before = self.bytes.len();
        request.write(&mut self.bytes);
        self.count += 1;
        self.bytes.len() - before
    }

    /// Takes the last request out again, which had these bytes.
    pub fn pop(&mut self, bytes: usize) -> Self {
        self.count -= 1;
        Self { bytes: self.bytes.split_off(self.bytes.len() - bytes), count: 1 }
    }

    /// How many there are.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Bytes that they take in a frame.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }
}

/// What the requests of a frame share while it is read.
#[derive(Default)]
struct Shared {
    /// Names that were read last, each in the place that its length and last letter give it.
    names: [Option<Arc<str>>; 16],
    /// The frame's bytes from its first receipt on.
    receipts: Option<Arc<[u8]>>,
}

impl Shared {
    fn receipt(&mut self, from: &mut &[u8]) -> postcard::Result<EncodedReceipt> {
        let buffer = self.receipts.get_or_insert_with(|| Arc::from(*from));
        EncodedReceipt::read(from, buffer.clone())
    }

    fn name(&mut self, from: &mut &[u8]) -> postcard::Result<Arc<str>> {
        let text: &str = read(from)?;
        let last = text.as_bytes().last().copied().unwrap_or_default();
        let known = &mut self.names[(usize::from(last) + text.len()) % 16];
        if let Some(name) = known.as_ref().filter(|name| ***name == *text) {
            return Ok(name.clone());
        }
        Ok(known.insert(text.into()).clone())
    }
}

impl Request {
    fn read(from: &mut &[u8], shared: &mut Shared) -> postcard::Result<Self> {
        let mark = if read(from)? { Some(read_mark(from, shared)?) } else { None };
        let whole = *from;
        let command = match read::<u8>(from)? {
            ACQUIRE_WORKER => Command::AcquireWorker(Box::new(read_acquire(from, shared)?)),
            BEGIN_RETURN => {
                let worker = read_worker(from, shared)?;
                let (job, epoch, secret, outcome, exit_code) = read(from)?;
                Command::BeginReturn { worker, job, epoch, secret, outcome, exit_code }
            }
            COMPLETE_CLEANING => {
                let worker = read_worker(from, shared)?;
                let (run, session) = read(from)?;
                Command::CompleteCleaning { worker, run, session, receipt: shared.receipt(from)? }
            }
            _ => {
                *from = whole;
                read(from)?
            }
        };
        Ok(Self { mark, command })
    }

    fn write(&self, to: &mut Vec<u8>) {
        if let Command::CompleteCleaning { worker, run, session, receipt } = &self.command {
            append(&self.mark, to);
            to.push(COMPLETE_CLEANING);
            append(&(worker, run, session), to);
            to.extend_from_slice(receipt.bytes());
        } else {
            append(self, to);
        }
    }
}

fn read_mark(from: &mut &[u8], shared: &mut Shared) -> postcard::Result<RequestMark> {
    let id = match read::<u8>(from)? {
        0 => RequestId::Numbered { client: ClientId(shared.name(from)?), seq: read(from)? },
        1 => RequestId::Named(read::<&str>(from)?.into()),
        _ => return Err(postcard::Error::DeserializeBadEnum),
    };
    let (identity, not_after, retry, answered_below) = read(from)?;
    Ok(RequestMark { id, identity, not_after, retry, answered_below })
}

fn read_worker(from: &mut &[u8], shared: &mut Shared) -> postcard::Result<WorkerId> {
    Ok(WorkerId { pool: PoolId(shared.name(from)?), name: read::<&str>(from)?.into() })
}

fn read_acquire(from: &mut &[u8], shared: &mut Shared) -> postcard::Result<AcquireWorker> {
    let pool = PoolId(shared.name(from)?);
    let (selector, name, job, job_labels) = read(from)?;
    let holder = shared.name(from)?;
    let (secret, ttl, wait, priority) = read(from)?;
    Ok(AcquireWorker { pool, selector, name, job, job_labels, holder, secret, ttl, wait, priority })
}

#[cfg(test)]
mod tests;
