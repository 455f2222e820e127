//! The storage format: table tags, row keys, and the types of rows that exist only on disk.
//!
//! A key is the table's tag followed by the parts of the row's name. Strings end with a zero byte and numbers are
//! big-endian, so rows sort naturally and the rows of one worker or pool form a contiguous range. A value is a format
//! version byte followed by a postcard encoding. Hot rows are also held in memory. Cold rows (events, returns, runs,
//! jobs and evidence) exist only on disk, and memory holds just their keys and hashes.
//!
//! # Invariants
//!
//! * Different rows have different keys, because string parts contain no zero byte. This is checked when a name enters
//!   the state.

use std::ops::Range;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::event::{Event, ReturnResult};
use crate::id::{AccountId, AgentId, JobId, PoolId, ReceiptDigest, Revision, SessionId, Token, WorkerId};
use crate::model::account::Account;
use crate::model::failure_policy::{JobKey, JobKeyId};
use crate::model::job::EndedJob;
use crate::model::lease::JobOutcome;
use crate::model::plan::{Evidence, Receipt};
use crate::model::pool::Pool;
use crate::model::worker::{Cause, Cleaning, Verdict, Worker};
use crate::scheduling::selector::Labels;
use crate::store::codec::{append, read};
use crate::time::{LogTime, Moment};

/// The version of the encoding of row values.
pub(crate) const FORMAT: u8 = 1;

/// The tables in durable storage. The discriminant is the first byte of each row's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::FromRepr)]
#[repr(u8)]
pub enum Table {
    /// The last applied revision. This is the only table that the state digest does not cover.
    Applied = 1,
    /// The cluster-wide row with log time, term, counters and feature level.
    Group = 2,
    /// Pools, by name.
    Pool = 3,
    /// Earlier versions of pool settings that cleaning runs in progress still use, by pool and version number.
    Plan = 4,
    /// The labels of each label class (a group of workers with identical labels), by pool and class number.
    Class = 5,
    /// Agents and their sessions, by agent ID.
    Agent = 6,
    /// Workers, by pool and name.
    Worker = 7,
    /// Waiting acquires, by waiter ID.
    Waiter = 8,
    /// The stored responses of requests, by request ID.
    Outcome = 9,
    /// The deduplication state of clients, by client ID.
    Client = 10,
    /// The state digests that replicas reported for comparison, by revision.
    Mark = 11,
    /// Statistics, by pool.
    Statistics = 12,
    /// The job keys that have dirty workers counted against them, by pool and key.
    JobKey = 13,
    /// The fencing token and revision at which a cluster restored from a backup begins.
    Lineage = 14,
    /// Accounts, by name.
    Account = 15,
    /// The number of workers that a queued request wants, stored only if it is more than one.
    Count = 16,
    /// The caches that each worker recently had, in pools that choose workers by cache.
    Warm = 17,
    /// The team of each account that has one.
    Team = 18,
    /// The most recent visits (temporary access without the lease) to each worker's jobs.
    Visit = 19,
    /// The time at which fair sharing treats a team's queued requests as having arrived, after it moved the team back
    /// in the queue. Keyed by the team's frontmost request.
    Since = 20,
    /// The queued request for which each worker's job is being preempted.
    Asked = 21,
    /// The accumulated usage of each team, by pool and team.
    Usage = 22,
    /// The check that a worker last failed, until it passes again.
    FailedCheck = 23,
    /// The outage and the last passed check of a pool that has failing workers.
    PoolChecks = 24,
    /// The recent successes and failures of a pool's jobs.
    JobResults = 25,
    /// The hashes of the access tokens that each account name had before its account was deleted.
    RevokedTokens = 26,
    /// The former holder that may still be using a lease-only worker, by worker.
    FormerHolder = 27,
    /// The changed annotations of a lease-only worker (one that runs no commands), which take effect when its current
    /// lease ends.
    NextAnnotations = 28,
    /// Managed hosts, by pool and name.
    Host = 29,
    /// The record that a pool's managed hosts share.
    Fleet = 30,
    /// The events of each log entry, by revision. This table is kept only on disk.
    Event = 32,
    /// The history of worker returns (cleanings of workers for reuse), by worker and return ID. This table is kept only
    /// on disk.
    Return = 33,
    /// Cleaning runs and their receipts, by worker, return ID and run. This table is kept only on disk.
    Run = 34,
    /// The diagnostic text that explains why each worker is in Maintenance. This table is kept only on disk.
    Evidence = 35,
    /// Ended jobs, newest first, keyed by the ID of the cleaning that followed each job. This table is kept only on
    /// disk.
    Job = 36,
    /// The leased external resources, such as databases, that an agent may have reassigned to other workers, by agent.
    MovedResources = 37,
    /// The time at which the cluster was restored from a backup.
    RestoredAt = 38,
    /// Whether each managed host has passed its first health checks, and which of its job results are unread, by pool
    /// and name.
    HostStatus = 39,
    /// The time at which each pool's host controller was last recorded as running.
    ControllerSeen = 40,
    /// The obligations of removed workers and of resources that no worker stands for, by their names.
    Inheritance = 41,
    /// Each pool's record of the jobs and workers that have left it.
    PoolActivity = 42,
    /// The job keys whose caches have been reset, by pool.
    CacheResets = 43,
    /// The clusters that this one has replaced through a restore or recovery.
    ReplacedClusters = 44,
    /// The latest revision at which an account was removed, or an invite lost one of its uses.
    LastRevocation = 45,
}

/// The stored record of a return, which is the cleaning of a worker for reuse. It is written when the return ends, and
/// also earlier if changes are persisted while it is in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReturnRow {
    /// The worker being cleaned.
    pub worker: WorkerId,
    /// The ID of the return (the cleaning of the worker for reuse), which equals the fencing token of its first
    /// cleaning run.
    pub return_id: Token,
    /// The reason why the worker is cleaned.
    pub cause: Cause,
    /// The epoch (fencing token) of the lease that preceded this cleaning of the worker, if any.
    pub epoch: Option<Token>,
    /// The job of the preceding lease, if any.
    pub job: Option<JobId>,
    /// The outcome that the holder of the preceding lease reported, if any.
    pub outcome: Option<JobOutcome>,
    /// The moment at which this cleaning of the worker began.
    pub began: Moment,
    /// The result and end time of this cleaning of the worker, or `None` while it is in progress.
    pub end: Option<ReturnEnd>,
}

impl ReturnRow {
    /// Builds the history row of a worker return (the cleaning of a worker for reuse) from the worker's `cleaning`
    /// state. `end` is its result, or `None` while it is in progress.
    pub(crate) fn from_cleaning(worker: &WorkerId, cleaning: &Cleaning, end: Option<ReturnEnd>) -> Self {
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

/// The result and end time of a worker return (the cleaning of a worker for reuse).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReturnEnd {
    /// How the cleaning of the worker ended.
    pub result: ReturnResult,
    /// The number of cleaning attempts used.
    pub attempts: u32,
    /// The moment at which the cleaning of the worker ended.
    pub ended: Moment,
}

/// The stored record of a cleaning run, written when the run is closed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRow {
    /// The fencing token of the cleaning run.
    pub run: Token,
    /// The cleaning run's attempt number, starting at 1.
    pub attempt: u32,
    /// The agent that the cleaning run was assigned to.
    pub agent: AgentId,
    /// The agent's live session when the cleaning run was closed, if any.
    pub session: Option<SessionId>,
    /// The version of the pool settings whose cleaning plan the run used.
    pub generation: u64,
    /// The moment at which the cleaning run was assigned.
    pub assigned: Moment,
    /// The moment at which the agent reported the run as queued.
    pub queued: Option<Moment>,
    /// The moment at which the agent reported the run as started.
    pub started: Option<Moment>,
    /// The moment at which the cleaning run was closed.
    pub closed: Moment,
    /// The verdict on the run.
    pub verdict: Verdict,
    /// The agent's report, if it sent one.
    pub report: Option<Report>,
}

/// The stored form of an agent's cleaning report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The cleaning receipt, with its evidence truncated to the size limit.
    pub receipt: Receipt,
    /// The digest of the untruncated receipt as it appears in the log.
    pub digest: ReceiptDigest,
}

/// An error from decoding a stored row.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode a stored row: {0}")]
pub struct RowError(pub String);

/// Returns the key of the row that holds a revision's events.
pub fn events_key(revision: Revision) -> Vec<u8> {
    key(Table::Event, |key| key.number(revision.0))
}

/// Returns the revision in the key of an events row, or `None` if the key belongs to another table.
pub fn events_revision(key: &[u8]) -> Option<Revision> {
    let revision = key.strip_prefix(&[Table::Event as u8])?.try_into().ok()?;
    Some(Revision(u64::from_be_bytes(revision)))
}

/// Returns the key of a pool's row.
pub fn pool_key(pool: &PoolId) -> Vec<u8> {
    key(Table::Pool, |key| key.text(pool.as_str()))
}

/// Returns the key of a worker's row.
pub fn worker_key(worker: &WorkerId) -> Vec<u8> {
    key(Table::Worker, |key| key.worker(worker))
}

/// Returns the key prefix of all workers of a pool.
pub fn worker_prefix(pool: &PoolId) -> Vec<u8> {
    key(Table::Worker, |key| key.text(pool.as_str()))
}

/// Builds the storage key for the record of a worker return (the cleaning of a worker for reuse).
pub fn return_key(worker: &WorkerId, return_id: Token) -> Vec<u8> {
    key(Table::Return, |key| key.worker(worker).number(return_id.0))
}

/// Extracts the ID from a return's storage key, or returns `None` if the key is too short.
pub fn return_id(key: &[u8]) -> Option<Token> {
    key.last_chunk::<8>().map(|id| Token(u64::from_be_bytes(*id)))
}

/// Builds the storage key of one of a return's cleaning runs.
pub fn run_key(worker: &WorkerId, return_id: Token, run: Token) -> Vec<u8> {
    key(Table::Run, |key| key.worker(worker).number(return_id.0).number(run.0))
}

/// Returns the storage key of the diagnostic text that explains why a worker is in Maintenance.
pub fn evidence_key(worker: &WorkerId) -> Vec<u8> {
    key(Table::Evidence, |key| key.worker(worker))
}

/// Builds the storage key of an ended job from `return_id`, the ID of the cleaning that followed the job. The ID's bits
/// are inverted so that the newest job sorts first.
pub fn ended_job_key(return_id: Token) -> Vec<u8> {
    key(Table::Job, |key| key.number(!return_id.0))
}

/// Extracts from an ended job's storage key the ID of the cleaning that followed the job. Returns `None` if the key is
/// too short.
pub fn ended_job_return_id(key: &[u8]) -> Option<Token> {
    key.last_chunk::<8>().map(|inverted| Token(!u64::from_be_bytes(*inverted)))
}

/// Decodes the row of an ended job. Returns the ID of the cleaning that followed the job, and the job's record.
pub fn decode_ended_job(key: &[u8], value: &[u8]) -> Result<(Token, EndedJob), RowError> {
    let return_id = ended_job_return_id(key).ok_or_else(|| RowError("the row's key is malformed".into()))?;
    Ok((return_id, decode(value)?))
}

/// Decodes the value of a worker's row.
pub fn decode_worker(value: &[u8]) -> Result<Worker, RowError> {
    decode(value)
}

/// Decodes the value of a pool's row.
pub fn decode_pool(value: &[u8]) -> Result<Pool, RowError> {
    decode(value)
}

/// Decodes the stored events of one log entry, in the order in which they happened.
pub fn decode_events(value: &[u8]) -> Result<Vec<Event>, RowError> {
    decode(value)
}

/// Appends the encoding of one entry's events, producing the same bytes as [`append`]. The events share their time and
/// often their labels, so those are encoded once and copied.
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

/// Returns the number of events in a row and their time, without decoding the rest of the value.
pub(crate) fn count_events(value: &[u8]) -> Result<(u32, LogTime), RowError> {
    let mut body =
        value.strip_prefix(&[FORMAT]).ok_or_else(|| RowError("the row's format version is unknown".into()))?;
    // A list is encoded as its length followed by its items, and the time is the first field of an event.
    read(&mut body).map_err(|error| RowError(error.to_string()))
}

/// Decodes the stored record of a worker return (the cleaning of a worker for reuse).
pub fn decode_return(value: &[u8]) -> Result<ReturnRow, RowError> {
    decode(value)
}

/// Appends the encoded history row of a cleaning run to `bytes`. The agent's report must be passed in `report` instead
/// of `row`. It consists of the already encoded receipt, without its version byte, and the receipt's digest.
pub(crate) fn append_run(row: &RunRow, report: Option<(&[u8], ReceiptDigest)>, bytes: &mut Vec<u8>) {
    append(row, bytes);
    if let Some((receipt, digest)) = report {
        // The report is the last field, so replace its `None` byte with `Some` and append its fields.
        bytes.pop();
        bytes.push(1);
        bytes.extend_from_slice(receipt);
        append(&digest, bytes);
    }
}

/// Decodes the value of a cleaning run's row.
pub fn decode_run(value: &[u8]) -> Result<RunRow, RowError> {
    decode(value)
}

/// Decodes the stored diagnostic text that explains why a worker is in Maintenance.
pub fn decode_evidence(value: &[u8]) -> Result<Evidence, RowError> {
    decode(value)
}

/// Decodes the value of a job key's row.
pub fn decode_job_key(value: &[u8]) -> Result<JobKey, RowError> {
    decode(value)
}

/// Decodes the value of an account's row.
pub fn decode_account(value: &[u8]) -> Result<Account, RowError> {
    decode(value)
}

/// Extracts the account name from a row key, or returns `None` if it is not an account's key.
pub fn account_name(key: &[u8]) -> Option<AccountId> {
    crate::store::table::RowKeyReader(key.strip_prefix(&[Table::Account as u8])?).text().map(AccountId)
}

/// Extracts the pool and job key from a row key, or returns `None` if it belongs to another table.
pub fn job_key_name(key: &[u8]) -> Option<JobKeyId> {
    let mut parts = crate::store::table::RowKeyReader(key.strip_prefix(&[Table::JobKey as u8])?);
    Some((PoolId(parts.text()?), parts.text()?))
}

/// Returns the key prefix of all job keys of a pool.
pub fn job_key_prefix(pool: &PoolId) -> Vec<u8> {
    key(Table::JobKey, |key| key.text(pool.as_str()))
}

/// Decodes the stored labels of a label class (a group of workers with identical labels).
pub fn decode_class(value: &[u8]) -> Result<Arc<crate::scheduling::selector::Labels>, RowError> {
    decode(value)
}

/// Returns the storage key of a label class (a group of workers with identical labels).
pub fn class_key(pool: &PoolId, class: u32) -> Vec<u8> {
    key(Table::Class, |key| key.text(pool.as_str()).ordinal(class))
}

/// The bytes to preallocate for a row's value. Most rows are shorter, and growing from empty takes several allocations
/// and two to four times as long.
const INITIAL_ROW_CAPACITY: usize = 256;

/// Encodes a row's value, prefixed with the format version.
pub(crate) fn encode<T: Serialize>(row: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(INITIAL_ROW_CAPACITY);
    bytes.push(FORMAT);
    append(row, &mut bytes);
    bytes
}

/// Decodes a row's value, rejecting an unknown format version and trailing bytes.
pub(crate) fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T, RowError> {
    match value.split_first() {
        Some((&FORMAT, mut body)) => match read(&mut body) {
            Ok(row) if body.is_empty() => Ok(row),
            Ok(_) => Err(RowError(format!("{} unexpected bytes follow the row's value", body.len()))),
            Err(error) => Err(RowError(error.to_string())),
        },
        other => Err(RowError(format!("the row's format version {:?} is unknown", other.map(|(format, _)| *format)))),
    }
}

/// Builds a row key for `table`, with `write` appending its parts.
fn key(table: Table, write: impl for<'a> FnOnce(RowKeyWriter<'a>) -> RowKeyWriter<'a>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(48);
    write(RowKeyWriter::new(table, &mut bytes));
    bytes
}

/// A builder that appends a row key to a buffer.
pub(crate) struct RowKeyWriter<'a>(&'a mut Vec<u8>);

impl<'a> RowKeyWriter<'a> {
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
    use crate::event::EventKind;
    use crate::model::plan::Measures;
    use crate::time::Millis;

    #[test]
    fn append_events_matches_serde_encoding() {
        let labels = |key: &str| Some(Arc::new(Labels::from([(key.into(), "yes".into())])));
        let arm = labels("arm");
        let gpu = labels("gpu");
        let event = |labels: &Option<Arc<Labels>>| {
            let fact = EventKind::DigestDiverged { mark: Revision(300) };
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
    fn append_run_matches_serde_encoding() {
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
        let digest = ReceiptDigest([200; 16]);
        let at = Moment::default();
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
        let with_report = encode_run(Some((&encode(&receipt)[1..], digest)));
        assert_eq!(with_report, encode(&RunRow { report: Some(Report { receipt, digest }), ..row }));
    }
}
