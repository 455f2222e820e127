//! The rows of the durable copy: tables, keys, and the types of what lives only on disk.
//!
//! A key is the table's tag, then the parts of the row's name: text ends with a zero byte, numbers are big-endian, so
//! that rows sort as people expect and a worker's or pool's rows are one range. A value is a format version byte and
//! postcard. Hot rows are the state's memory; cold rows (events, returns, runs, evidence) exist only here, and the
//! memory keeps their keys and hashes.
//!
//! Invariants
//! * Keys of different rows differ: text parts hold no zero byte (checked when a name enters the state).

use std::ops::Range;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::account::Account;
use crate::codec::append;
use crate::event::{Event, ReturnResult};
use crate::failure_policy::{JobKey, JobKeyId};
use crate::id::{AccountId, AgentId, JobId, PoolId, ReceiptDigest, Revision, SessionId, Token, WaiterId, WorkerId};
use crate::job::EndedJob;
use crate::lease::JobOutcome;
use crate::plan::{Evidence, Receipt};
use crate::pool::Pool;
use crate::selector::Labels;
use crate::time::{LogTime, Moment};
use crate::waiter::Waiter;
use crate::worker::{Cause, Cleaning, Verdict, Worker};

/// Version of the values' encoding.
pub const FORMAT: u8 = 1;

/// The tables; the number is the first byte of every key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Table {
    /// The last applied revision; the only table outside the digest.
    Applied = 1,
    /// Log time, term, counters, feature level.
    Group = 2,
    /// Pools.
    Pool = 3,
    /// Frozen plans by (pool, generation).
    Plan = 4,
    /// Classes by (pool, number): their labels.
    Class = 5,
    /// Agents with their sessions.
    Agent = 6,
    /// Workers.
    Worker = 7,
    /// Waiters.
    Waiter = 8,
    /// Outcomes of requests.
    Outcome = 9,
    /// Clients with their `answered_below`.
    Client = 10,
    /// Digest marks with their reports.
    Mark = 11,
    /// Statistics by pool.
    Statistics = 12,
    /// Job keys by (pool, key).
    JobKey = 13,
    /// Where a restored cluster begins.
    Lineage = 14,
    /// Accounts.
    Account = 15,
    /// How many workers a waiter wants, where that is more than one.
    Count = 16,
    /// The caches that a worker has had lately, in a pool that chooses by them.
    Warm = 17,
    /// The team of an account that was given one.
    Team = 18,
    /// The last visits to a worker's jobs.
    Visit = 19,
    /// The `since` of a team's line in a shared pool, by its first waiter.
    Since = 20,
    /// The waiter for which a worker's job was asked to make way.
    Asked = 21,
    /// What a team has had of a pool, by (pool, team).
    Usage = 22,
    /// The check that a worker last failed, until it passes again.
    FailedCheck = 23,
    /// The outage and the last passed check of a pool that has failing workers.
    PoolChecks = 24,
    /// The recent successes and failures of a pool's jobs.
    JobResults = 25,
    /// Cold: the events of an entry, by revision.
    Event = 32,
    /// Cold: returns by (worker, return).
    Return = 33,
    /// Cold: runs with their receipts by (worker, return, run).
    Run = 34,
    /// Cold: the evidence of a worker's Maintenance.
    Evidence = 35,
    /// Cold: ended jobs by their returns, the newest first.
    Job = 36,
}

/// One return, written when it ends, and before that only if rows are taken while it is open.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReturnRow {
    /// The worker.
    pub worker: WorkerId,
    /// The return: the token of its first run.
    pub return_id: Token,
    /// Why the worker is cleaned.
    pub cause: Cause,
    /// The lease that ended, if one did.
    pub epoch: Option<Token>,
    /// Its job.
    pub job: Option<JobId>,
    /// How its holder judged the worker.
    pub outcome: Option<JobOutcome>,
    /// When it began.
    pub began: Moment,
    /// How it ended; `None` while it is open.
    pub end: Option<ReturnEnd>,
}

impl ReturnRow {
    /// The row of the return that a worker is cleaned in.
    pub(crate) fn of(worker: &WorkerId, cleaning: &Cleaning, end: Option<ReturnEnd>) -> Self {
        Self {
            worker: worker.clone(),
            return_id: cleaning.return_id,
            cause: cleaning.cause,
            epoch: cleaning.epoch,
            job: cleaning.job.clone(),
            outcome: cleaning.outcome,
            began: cleaning.began,
            end,
        }
    }
}

/// The end of a return.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReturnEnd {
    /// How it ended.
    pub result: ReturnResult,
    /// Runs used.
    pub attempts: u32,
    /// When.
    pub ended: Moment,
}

/// One run of a return, written when it is closed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRow {
    /// The run.
    pub run: Token,
    /// Its attempt.
    pub attempt: u32,
    /// The agent that had it.
    pub agent: AgentId,
    /// The session in which it was closed, if one was live.
    pub session: Option<SessionId>,
    /// The frozen plan's generation.
    pub generation: u64,
    /// When it was assigned.
    pub assigned: Moment,
    /// When the agent said that it is queued.
    pub queued: Option<Moment>,
    /// When the agent said that it started.
    pub started: Option<Moment>,
    /// When it was closed.
    pub closed: Moment,
    /// How it was judged.
    pub verdict: Verdict,
    /// What the agent observed, where it reported.
    pub report: Option<Report>,
}

/// A report as it is kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The receipt, its texts cut to their bounds.
    pub receipt: Receipt,
    /// Digest of the receipt as the log has it, uncut.
    pub digest: ReceiptDigest,
}

/// Bytes that are not the value of a row of this version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("row does not decode: {0}")]
pub struct RowError(pub String);

/// The key of a revision's events.
pub fn events_key(revision: Revision) -> Vec<u8> {
    key(Table::Event, |key| key.number(revision.0))
}

/// The revision of the key of events; `None` where it is another row's.
pub fn events_revision(key: &[u8]) -> Option<Revision> {
    let revision = key.strip_prefix(&[Table::Event as u8])?.try_into().ok()?;
    Some(Revision(u64::from_be_bytes(revision)))
}

/// The key of a pool.
pub fn pool_key(pool: &PoolId) -> Vec<u8> {
    key(Table::Pool, |key| key.text(pool.as_str()))
}

/// The key of a worker.
pub fn worker_key(worker: &WorkerId) -> Vec<u8> {
    key(Table::Worker, |key| key.worker(worker))
}

/// What the keys of all workers of a pool begin with.
pub fn worker_prefix(pool: &PoolId) -> Vec<u8> {
    key(Table::Worker, |key| key.text(pool.as_str()))
}

/// The key of a return.
pub fn return_key(worker: &WorkerId, return_id: Token) -> Vec<u8> {
    key(Table::Return, |key| key.worker(worker).number(return_id.0))
}

/// What the keys of all returns of a pool begin with.
pub fn return_prefix(pool: &PoolId) -> Vec<u8> {
    key(Table::Return, |key| key.text(pool.as_str()))
}

/// The key of a run.
pub fn run_key(worker: &WorkerId, return_id: Token, run: Token) -> Vec<u8> {
    key(Table::Run, |key| key.worker(worker).number(return_id.0).number(run.0))
}

/// What the keys of all runs of a return begin with.
pub fn run_prefix(worker: &WorkerId, return_id: Token) -> Vec<u8> {
    key(Table::Run, |key| key.worker(worker).number(return_id.0))
}

/// The key of the evidence of a worker's Maintenance.
pub fn evidence_key(worker: &WorkerId) -> Vec<u8> {
    key(Table::Evidence, |key| key.worker(worker))
}

/// The key of the job that a return has followed. The token is inverted, so that a list begins with the newest.
pub fn ended_job_key(return_id: Token) -> Vec<u8> {
    key(Table::Job, |key| key.number(!return_id.0))
}

/// An ended job and its return, from its row.
pub fn decode_ended_job(key: &[u8], value: &[u8]) -> Result<(Token, EndedJob), RowError> {
    let inverted = key.last_chunk::<8>().ok_or_else(|| RowError("key is malformed".into()))?;
    Ok((Token(!u64::from_be_bytes(*inverted)), decode(value)?))
}

/// A worker from its row's value.
pub fn decode_worker(value: &[u8]) -> Result<Worker, RowError> {
    decode(value)
}

/// A pool from its row's value.
pub fn decode_pool(value: &[u8]) -> Result<Pool, RowError> {
    decode(value)
}

/// The events of a revision, in the order of their ordinals, from their row's value.
pub fn decode_events(value: &[u8]) -> Result<Vec<Event>, RowError> {
    decode(value)
}

/// Puts the bytes of the events of one entry at the end of a buffer, as [`append`] would. They have their time in common, and most
/// of them their labels: these are encoded once.
pub(crate) fn append_events(events: &[Event], bytes: &mut Vec<u8>) {
    append(&events.len(), bytes);
    let mut time = 0..0;
    let mut labels: Option<(&Arc<Labels>, Range<usize>)> = None;
    for event in events {
        if time.is_empty() {
            time.start = bytes.len();
            append(&(event.at, event.wall_ms, event.term), bytes);
            time.end = bytes.len();
        } else {
            bytes.extend_from_within(time.clone());
        }
        match (&event.labels, &labels) {
            (Some(own), Some((last, place))) if Arc::ptr_eq(own, last) => bytes.extend_from_within(place.clone()),
            (own, _) => {
                let begin = bytes.len();
                append(own, bytes);
                labels = own.as_ref().map(|own| (own, begin..bytes.len()));
            }
        }
        append(&event.fact, bytes);
    }
}

/// How many events a row has, and when they happened, from its value. What follows the first one's time is not looked at.
pub(crate) fn count_events(value: &[u8]) -> Result<(u32, LogTime), RowError> {
    let body = value.strip_prefix(&[FORMAT]).ok_or_else(|| RowError("format is unknown".into()))?;
    // A list is its length and its items, an item its fields one after the other, and the time is an event's first.
    postcard::take_from_bytes(body).map(|(head, _)| head).map_err(|error| RowError(error.to_string()))
}

/// A return from its row's value.
pub fn decode_return(value: &[u8]) -> Result<ReturnRow, RowError> {
    decode(value)
}

/// Puts the bytes of a run's row at the end of a buffer. Its report is not in `row` but beside it, with the bytes of the receipt,
/// after the version of their format.
pub(crate) fn append_run(row: &RunRow, report: Option<(&[u8], ReceiptDigest)>, bytes: &mut Vec<u8>) {
    append(row, bytes);
    if let Some((receipt, digest)) = report {
        // A row ends with its report: one byte says whether there is one, then come its fields.
        bytes.pop();
        bytes.push(1);
        bytes.extend_from_slice(receipt);
        append(&digest, bytes);
    }
}

/// A run from its row's value.
pub fn decode_run(value: &[u8]) -> Result<RunRow, RowError> {
    decode(value)
}

/// Evidence from its row's value.
pub fn decode_evidence(value: &[u8]) -> Result<Evidence, RowError> {
    decode(value)
}

/// A job key from its row's value.
pub fn decode_job_key(value: &[u8]) -> Result<JobKey, RowError> {
    decode(value)
}

/// An account from its row's value.
pub fn decode_account(value: &[u8]) -> Result<Account, RowError> {
    decode(value)
}

/// The name in an account's key.
pub fn account_name(key: &[u8]) -> Option<AccountId> {
    crate::table::KeyParts(key.strip_prefix(&[Table::Account as u8])?).text().map(AccountId)
}

/// The pool and the key of a job key's key.
pub fn job_key_name(key: &[u8]) -> Option<JobKeyId> {
    let mut parts = crate::table::KeyParts(key.strip_prefix(&[Table::JobKey as u8])?);
    Some((PoolId(parts.text()?), parts.text()?))
}

/// What the keys of all job keys of a pool begin with.
pub fn job_key_prefix(pool: &PoolId) -> Vec<u8> {
    key(Table::JobKey, |key| key.text(pool.as_str()))
}

/// A waiter from its row's value.
pub fn decode_waiter(value: &[u8]) -> Result<Waiter, RowError> {
    decode(value)
}

/// A waiter that wants several workers, and how many, from its row.
pub fn decode_count(key: &[u8], value: &[u8]) -> Result<(WaiterId, u32), RowError> {
    let waiter = key.strip_prefix(&[Table::Count as u8]).and_then(|number| number.try_into().ok());
    let waiter = waiter.ok_or_else(|| RowError("key has no waiter".into()))?;
    Ok((WaiterId(u64::from_be_bytes(waiter)), decode(value)?))
}

/// The labels of a class from its row's value.
pub fn decode_class(value: &[u8]) -> Result<Arc<crate::selector::Labels>, RowError> {
    decode(value)
}

/// The key of a class.
pub fn class_key(pool: &PoolId, class: u32) -> Vec<u8> {
    key(Table::Class, |key| key.text(pool.as_str()).ordinal(class))
}

/// Room for a row's value from the start: most rows are shorter, and growing byte by byte to their length takes several
/// allocations and two to four times as long.
const ROW_BYTES: usize = 256;

/// The bytes of a row's value.
pub(crate) fn encode<T: Serialize>(row: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(ROW_BYTES);
    bytes.push(FORMAT);
    append(row, &mut bytes);
    bytes
}

/// A row from its value's bytes.
pub(crate) fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T, RowError> {
    match value.split_first() {
        Some((&FORMAT, body)) => match postcard::take_from_bytes(body) {
            Ok((row, [])) => Ok(row),
            Ok((_, rest)) => Err(RowError(format!("{} bytes left over", rest.len()))),
            Err(error) => Err(RowError(error.to_string())),
        },
        other => Err(RowError(format!("format {:?} is unknown", other.map(|(format, _)| *format)))),
    }
}

/// The bytes of a key.
fn key(table: Table, write: impl for<'a> FnOnce(Key<'a>) -> Key<'a>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(48);
    write(Key::new(table, &mut bytes));
    bytes
}

/// A key in the making, at the end of a buffer.
pub(crate) struct Key<'a>(&'a mut Vec<u8>);

impl<'a> Key<'a> {
    pub(crate) fn new(table: Table, to: &'a mut Vec<u8>) -> Self {
        to.push(table as u8);
        Self(to)
    }

    pub(crate) fn text(self, text: &str) -> Self {
        self.0.extend_from_slice(text.as_bytes());
        self.0.push(0);
        self
    }

    pub(crate) fn number(self, number: u64) -> Self {
        self.0.extend_from_slice(&number.to_be_bytes());
        self
    }

    pub(crate) fn ordinal(self, number: u32) -> Self {
        self.0.extend_from_slice(&number.to_be_bytes());
        self
    }

    pub(crate) fn worker(self, worker: &WorkerId) -> Self {
        self.text(worker.pool.as_str()).text(&worker.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Fact;
    use crate::plan::Measures;
    use crate::time::Millis;

    #[test]
    fn events_have_the_bytes_of_their_list() {
        let labels = |key: &str| Some(Arc::new(Labels::from([(key.into(), "yes".into())])));
        let (arm, gpu) = (labels("arm"), labels("gpu"));
        let event = |labels: &Option<Arc<Labels>>| {
            let fact = Fact::DigestDiverged { mark: Revision(300) };
            Event { at: LogTime(1 << 20), wall_ms: 1 << 40, term: 200, labels: labels.clone(), fact }
        };
        let events = [&None, &arm, &arm, &None, &arm, &gpu, &gpu].map(event);
        for length in 0..=events.len() {
            let mut bytes = vec![FORMAT];
            append_events(&events[..length], &mut bytes);
            assert_eq!(bytes, encode(&events[..length].to_vec()));
        }
    }

    #[test]
    fn a_run_has_the_bytes_of_its_row_as_a_whole() {
        let receipt = Receipt {
            generation: 300,
            steps: Vec::new(),
            measures: Measures::default(),
            checks: Vec::new(),
            shared_residue: false,
            missing_capabilities: vec!["mounts".into()],
            declared: None,
            took: Millis(9),
        };
        let (digest, at) = (ReceiptDigest([200; 16]), Moment::default());
        let row = RunRow {
            run: Token(1 << 60),
            attempt: 1,
            agent: AgentId::from("a"),
            session: Some(SessionId(3)),
            generation: 300,
            assigned: at,
            queued: None,
            started: Some(at),
            closed: at,
            verdict: Verdict::Clean,
            report: None,
        };
        let encode_run = |report| {
            let mut bytes = vec![FORMAT];
            append_run(&row, report, &mut bytes);
            bytes
        };
        assert_eq!(encode_run(None), encode(&row));
        let beside = encode_run(Some((&encode(&receipt)[1..], digest)));
        assert_eq!(beside, encode(&RunRow { report: Some(Report { receipt, digest }), ..row }));
    }
}
