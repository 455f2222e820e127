//! How the requests of a frame are read and written where serde does too much: an acquire, a return and a report are most of all
//! that there are.
//!
//! The receipt of a report stays the bytes that it is, and names that several requests have are read into one text.
//!
//! Invariants
//! * The bytes are those of [`Request`] and [`Command`] as serde encodes them; whole frames are encoded so, which the tests compare.

use std::sync::Arc;

use postcard::{Error, Result};

use super::{Request, RequestMark};
use crate::codec::{append, read};
use crate::command::{AcquireWorker, Command};
use crate::id::{ClientId, PoolId, RequestId, WorkerId};
use crate::plan::EncodedReceipt;

/// What the bytes of these commands begin with: their places in [`Command`].
const ACQUIRE_WORKER: u8 = 6;
const BEGIN_RETURN: u8 = 9;
const COMPLETE_CLEANING: u8 = 12;

/// What the requests of a frame share while it is read.
#[derive(Default)]
pub(super) struct Shared {
    /// Names that were read last, each in the place that its length and last letter give it.
    names: [Option<Arc<str>>; 16],
    /// The frame's bytes from its first receipt on.
    receipts: Option<Arc<[u8]>>,
}

impl Shared {
    fn receipt(&mut self, from: &mut &[u8]) -> Result<EncodedReceipt> {
        let buffer = self.receipts.get_or_insert_with(|| Arc::from(*from));
        EncodedReceipt::read(from, buffer.clone())
    }

    fn name(&mut self, from: &mut &[u8]) -> Result<Arc<str>> {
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
    pub(super) fn read(from: &mut &[u8], shared: &mut Shared) -> Result<Self> {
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

    pub(super) fn write(&self, to: &mut Vec<u8>) {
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

fn read_mark(from: &mut &[u8], shared: &mut Shared) -> Result<RequestMark> {
    let id = match read::<u8>(from)? {
        0 => RequestId::Numbered { client: ClientId(shared.name(from)?), seq: read(from)? },
        1 => RequestId::Named(read::<&str>(from)?.into()),
        _ => return Err(Error::DeserializeBadEnum),
    };
    let (identity, not_after, retry, answered_below) = read(from)?;
    Ok(RequestMark { id, identity, not_after, retry, answered_below })
}

fn read_worker(from: &mut &[u8], shared: &mut Shared) -> Result<WorkerId> {
    Ok(WorkerId { pool: PoolId(shared.name(from)?), name: read::<&str>(from)?.into() })
}

fn read_acquire(from: &mut &[u8], shared: &mut Shared) -> Result<AcquireWorker> {
    let pool = PoolId(shared.name(from)?);
    let (selector, name, job, job_labels) = read(from)?;
    let holder = shared.name(from)?;
    let (secret, ttl, wait, priority) = read(from)?;
    Ok(AcquireWorker { pool, selector, name, job, job_labels, holder, secret, ttl, wait, priority })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::Frame;
    use crate::id::{Identity, SecretHash, SessionId, Token};
    use crate::lease::JobOutcome;
    use crate::plan::{CheckOutcome, CheckReceipt, Evidence, Measures, Receipt};
    use crate::selector::{Labels, Selector};
    use crate::time::{LogTime, Millis};

    #[test]
    fn names_that_requests_have_in_common_are_one_text() {
        let acquire = |client: &str| {
            let id = RequestId::Numbered { client: client.into(), seq: 1 << 20 };
            let (identity, not_after) = (Identity([200; 16]), LogTime(300));
            let mark = Some(RequestMark { id, identity, not_after, retry: true, answered_below: 9 });
            let command = Command::AcquireWorker(Box::new(AcquireWorker {
                pool: "ci".into(),
                selector: Selector::default(),
                name: Some("w1".into()),
                job: "j".into(),
                job_labels: Labels::from([("a".into(), "b".into())]),
                holder: "bob".into(),
                secret: SecretHash([255; 32]),
                ttl: Some(Millis(1_000)),
                wait: Millis(0),
                priority: 5,
            }));
            Request { mark, command }
        };
        let (worker, job, epoch) = (WorkerId::new("ci", "w1"), "j".into(), Token(1 << 50));
        let (secret, outcome, exit_code) = (SecretHash([1; 32]), JobOutcome::Broken, Some(200));
        let back = Command::BeginReturn { worker, job, epoch, secret, outcome, exit_code };
        // Names in one place take turns.
        let requests = vec![acquire("one"), acquire("one"), acquire("ond!"), acquire("one"), Request::unmarked(back)];
        let frame = Frame { term: 1, stamp: LogTime(0), wall_ms: 0, gap: false, requests };
        let read = Frame::decode(&frame.encode()).unwrap();
        assert_eq!(read, frame);
        let pool = |request: &Request| match &request.command {
            Command::AcquireWorker(acquire) => acquire.pool.0.clone(),
            Command::BeginReturn { worker, .. } => worker.pool.0.clone(),
            other => panic!("{other:?}"),
        };
        assert!(read.requests.iter().all(|request| Arc::ptr_eq(&pool(request), &pool(&read.requests[0]))));
    }

    #[test]
    fn a_report_is_written_as_serde_encodes_it() {
        let (outcome, took, evidence) = (CheckOutcome::Failed, Millis(300), Evidence::new("503"));
        let receipt = Receipt {
            generation: 1 << 40,
            steps: Vec::new(),
            measures: Measures::default(),
            checks: vec![CheckReceipt { name: "web".into(), outcome, took, evidence }],
            shared_residue: false,
            missing_capabilities: vec!["mounts".into()],
            declared: None,
            took,
        };
        let (worker, run, session) = (WorkerId::new("ci", "w1"), Token(1 << 50), SessionId(200));
        let report = Command::CompleteCleaning { worker, run, session, receipt: receipt.into() };
        let (id, identity) = (RequestId::Named("r1".into()), Identity([200; 16]));
        let mark = RequestMark { id, identity, not_after: LogTime(300), retry: false, answered_below: 0 };
        let requests = vec![Request::unmarked(report.clone()), Request { mark: Some(mark), command: report }];
        let made = Frame { term: 1, stamp: LogTime(0), wall_ms: 0, gap: false, requests };
        let read = Frame::decode(&made.encode()).unwrap();
        for request in made.requests.iter().chain(&read.requests) {
            let (mut written, mut encoded) = (Vec::new(), Vec::new());
            request.write(&mut written);
            append(request, &mut encoded);
            assert_eq!(written, encoded, "{request:?}");
        }
        assert_eq!(read, made);
    }
}
