//! Tracks the history rows that are kept only in durable storage (cold rows): events, worker returns, cleaning runs,
//! ended jobs and diagnostic evidence. This module keeps their keys and hashes in memory for the state digest and for
//! retention.
//!
//! # Invariants
//!
//! * An open return is never trimmed.
//! * Events are trimmed by whole revisions, oldest first, so a watcher either sees all events of a revision or gets an
//!   error.

use std::collections::{BTreeMap, BTreeSet};

use crate::event::{Event, ReturnResult};
use crate::id::{ReceiptDigest, Revision, Token, WorkerId};
use crate::limits;
use crate::model::job::{EndedJob, JobEnd};
use crate::model::plan::Evidence;
use crate::model::worker::{Cleaning, Worker};
use crate::store::changes::{Changes, hash_row};
use crate::store::job_index::JobIndex;
use crate::store::row::{self, ReturnRow, RowError, RunRow, Table as Tag};
use crate::store::table::{RowHash, RowKeyReader, Table, row_hash};
use crate::time::{LogTime, Millis};

/// The metadata of one revision's events. They share one row, since they are written, read and trimmed together.
#[derive(Debug, Clone, PartialEq, Eq)]
struct EventBatch {
    at: LogTime,
    count: u32,
    hash: RowHash,
}

type WorkerTable = Table<WorkerId, Worker>;

/// A row hash stored as bytes, because a `u128` would force 16-byte alignment on the containing struct. Zero means that
/// there is no row.
pub(crate) type HashBytes = [u8; 16];

/// The fencing token of a finished cleaning run and the hash of its row.
pub(crate) type ClosedRunHash = (Token, HashBytes);

/// The finished attempts (runs) of one worker return (the cleaning of a worker for reuse). There is usually only one,
/// which is stored inline.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ClosedRuns {
    first: Option<ClosedRunHash>,
    more: Vec<ClosedRunHash>,
}

/// The in-memory metadata of a return (the cleaning of a worker for reuse), whose contents are kept on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ReturnMetadata {
    worker: WorkerId,
    /// The hash of this cleaning's history row, as it was last encoded.
    hash: HashBytes,
    runs: ClosedRuns,
    /// The hash of the history row of the job that ran before this cleaning, or zero if there is none.
    job: HashBytes,
    job_failed: bool,
}

/// How useful the record of a worker return (the cleaning of a worker for reuse) is for troubleshooting. When the
/// history is full, lower priorities are deleted first, subject to [`limits::FAILED_JOBS_KEPT`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RetentionPriority {
    Fine,
    JobFailed,
    Failed,
}

const RETENTION_PRIORITIES: [RetentionPriority; 3] =
    [RetentionPriority::Fine, RetentionPriority::JobFailed, RetentionPriority::Failed];

/// The key that orders finished worker returns (cleanings of workers for reuse) for deletion from the history:
/// retention priority, end time and ID.
type ReturnTrimKey = (RetentionPriority, LogTime, Token);

/// The records of worker returns (cleanings of workers for reuse) that were read so far while loading the state. The
/// storage key of each cleaning attempt (run) starts with the key of its return, so both tables are read in the same
/// order.
#[derive(Debug, Clone, Default)]
struct LoadedReturns {
    returns: Vec<(Token, Option<ReturnTrimKey>, ReturnMetadata)>,
    /// The index of the entry in `returns` that the most recently loaded cleaning run belongs to. The next search
    /// starts there.
    at: usize,
    /// The row hash of each ended job and whether the job failed, keyed by the ID of the cleaning that followed the
    /// job.
    jobs: BTreeMap<Token, (HashBytes, bool)>,
}

/// The in-memory keys and hashes of all history rows whose contents are kept only on disk.
#[derive(Debug, Clone, Default)]
pub(crate) struct HistoryRows {
    events: BTreeMap<Revision, EventBatch>,
    events_count: u64,
    /// The unfinished worker returns (cleanings of workers for reuse) that already have a row of their own, a job
    /// record or finished attempts, by ID.
    open: BTreeMap<Token, ReturnMetadata>,
    /// The finished returns, by ID.
    ended: BTreeMap<Token, ReturnMetadata>,
    trim_order: BTreeSet<ReturnTrimKey>,
    /// The number of finished worker returns (cleanings of workers for reuse) whose retention priority is
    /// [`RetentionPriority::JobFailed`].
    failed_jobs: usize,
    pub(super) job_index: JobIndex,
    evidence: BTreeMap<WorkerId, RowHash>,
    /// The worker returns (cleanings of workers for reuse) that began since the state checksum was last updated. For
    /// those still unfinished at the next update, the row to hash is built from the worker's record.
    begun: Vec<(WorkerId, Token)>,
    /// The unfinished worker returns (cleanings of workers for reuse) that the state checksum includes but storage does
    /// not have yet. They are written only if they are still unfinished at the next write.
    unwritten: Vec<(WorkerId, Token)>,
    /// The change in the state digest since it was last updated.
    digest_delta: u128,
    loading: LoadedReturns,
}

impl ClosedRuns {
    fn push(&mut self, run: ClosedRunHash) {
        if self.first.is_none() { self.first = Some(run) } else { self.more.push(run) }
    }

    fn iter(&self) -> impl Iterator<Item = (Token, RowHash)> {
        self.first.iter().chain(&self.more).map(|(run, hash)| (*run, u128::from_le_bytes(*hash)))
    }
}

impl ReturnMetadata {
    /// Creates empty metadata for a cleaning of `worker` that has no history row yet.
    fn new(worker: &WorkerId) -> Self {
        Self { worker: worker.clone(), hash: [0; 16], runs: ClosedRuns::default(), job: [0; 16], job_failed: false }
    }

    /// Adjusts the key that decides when this cleaning's record is deleted from the history. If the job before the
    /// cleaning failed, raises the key's retention priority to at least `JobFailed`.
    fn adjusted_trim_key(&self, (priority, at, id): ReturnTrimKey) -> ReturnTrimKey {
        (if self.job_failed { priority.max(RetentionPriority::JobFailed) } else { priority }, at, id)
    }
}

impl LoadedReturns {
    /// Finds the list of finished attempts (runs) of the worker return (the cleaning of a worker for reuse) with this
    /// ID. The search continues forward from the previous match, and yields `None` if it finds nothing.
    fn runs_of(&mut self, id: Token) -> Option<&mut ClosedRuns> {
        let ahead = self.returns[self.at..].iter().position(|(other, ..)| *other == id);
        self.at = ahead.map_or(self.returns.len(), |ahead| self.at + ahead);
        self.returns.get_mut(self.at).map(|(.., metadata)| &mut metadata.runs)
    }
}

impl HistoryRows {
    /// Writes the events of one log entry.
    pub(crate) fn put_events(&mut self, changes: &mut Changes, revision: Revision, events: &[Event]) {
        let Some(Event { at, .. }) = events.first() else { return };
        let hash = changes.put(Tag::Event, |key| key.number(revision.0), |bytes| row::append_events(events, bytes), 0);
        self.digest_delta = self.digest_delta.wrapping_add(hash);
        self.record_event_batch(revision, EventBatch { at: *at, count: events.len() as u32, hash });
    }

    fn record_event_batch(&mut self, revision: Revision, batch: EventBatch) {
        self.events_count += u64::from(batch.count);
        self.events.insert(revision, batch);
    }

    /// Records that a worker's return (its cleaning for reuse) has begun.
    pub(crate) fn begin_return(&mut self, worker: &WorkerId, return_id: Token) {
        self.begun.push((worker.clone(), return_id));
    }

    /// Adds the history row of an ended job to `changes`. The row's key is `return_id`, the ID of the cleaning that
    /// follows the job.
    pub(crate) fn write_ended_job(&mut self, changes: &mut Changes, return_id: Token, job: &EndedJob) {
        let hash = changes.put_row(Tag::Job, |key| key.number(!return_id.0), job, 0);
        self.digest_delta = self.digest_delta.wrapping_add(hash);
        let hash = hash.to_le_bytes();
        self.job_index.insert(return_id, job, &job.worker.name);
        let job_failed = job.end != JobEnd::Succeeded;
        self.open.insert(return_id, ReturnMetadata { job: hash, job_failed, ..ReturnMetadata::new(&job.worker) });
    }

    /// Adds the history row of a finished worker return (the cleaning of a worker for reuse) to `changes`. `last` is
    /// the ID and row hash of its final attempt.
    pub(crate) fn end_return(&mut self, changes: &mut Changes, row: &ReturnRow, last: ClosedRunHash) {
        let mut metadata = self.open.remove(&row.return_id).unwrap_or_else(|| ReturnMetadata::new(&row.worker));
        let before = u128::from_le_bytes(metadata.hash);
        let hash = changes.put_row(Tag::Return, |key| key.worker(&row.worker).number(row.return_id.0), row, before);
        self.digest_delta = self.digest_delta.wrapping_sub(before).wrapping_add(hash);
        metadata.hash = hash.to_le_bytes();
        metadata.runs.push(last);
        let place = metadata.adjusted_trim_key(trim_key(row).expect("the row belongs to a return that has ended"));
        self.failed_jobs += usize::from(place.0 == RetentionPriority::JobFailed);
        self.trim_order.insert(place);
        self.ended.insert(row.return_id, metadata);
    }

    /// Adds the history row of a finished cleaning attempt (run) to `changes`, and returns the run's ID and row hash.
    /// `report` is the agent's encoded report and its digest, as [`row::append_run`] takes them.
    ///
    /// The caller must pass the result to [`HistoryRows::end_return`] or [`HistoryRows::add_closed_run`].
    pub(crate) fn write_cleaning_run(
        &mut self,
        changes: &mut Changes,
        (worker, return_id): (&WorkerId, Token),
        row: &RunRow,
        report: Option<(&[u8], ReceiptDigest)>,
    ) -> ClosedRunHash {
        let hash = changes.put(
            Tag::Run,
            |key| key.worker(worker).number(return_id.0).number(row.run.0),
            |bytes| row::append_run(row, report, bytes),
            0,
        );
        self.digest_delta = self.digest_delta.wrapping_add(hash);
        (row.run, hash.to_le_bytes())
    }

    /// Records the ID and row hash of a finished cleaning attempt (`run`) that another attempt will follow. `return_id`
    /// identifies the whole series of attempts.
    pub(crate) fn add_closed_run(&mut self, worker: &WorkerId, return_id: Token, run: ClosedRunHash) {
        self.open.entry(return_id).or_insert_with(|| ReturnMetadata::new(worker)).runs.push(run);
    }

    /// Writes the diagnostic text that explains why a worker is in Maintenance, or deletes it if `evidence` is `None`.
    pub(crate) fn put_evidence(&mut self, changes: &mut Changes, worker: &WorkerId, evidence: Option<&Evidence>) {
        let before = self.evidence.remove(worker).unwrap_or(0);
        if let Some(evidence) = evidence {
            let hash = changes.put_row(Tag::Evidence, |key| key.worker(worker), evidence, before);
            self.digest_delta = self.digest_delta.wrapping_sub(before).wrapping_add(hash);
            self.evidence.insert(worker.clone(), hash);
        } else if before != 0 {
            changes.remove(Tag::Evidence, |key| key.worker(worker));
            self.digest_delta = self.digest_delta.wrapping_sub(before);
        }
    }

    /// Loads a history row from durable storage. Reuses the name strings in `workers` to save memory. Returns `None` if
    /// the key does not belong to a history table.
    pub(crate) fn load(&mut self, key: &[u8], value: &[u8], workers: &WorkerTable) -> Option<Result<(), RowError>> {
        let tables = [Tag::Event, Tag::Return, Tag::Run, Tag::Evidence, Tag::Job];
        let table = tables.into_iter().find(|table| key.first() == Some(&(*table as u8)))?;
        Some(self.load_row(table, key, value, workers))
    }

    fn load_row(&mut self, table: Tag, key: &[u8], value: &[u8], workers: &WorkerTable) -> Result<(), RowError> {
        let hash = row_hash(key, value);
        let mut parts = RowKeyReader(&key[1..]);
        let malformed = || RowError("the row's key is malformed".into());

        if table == Tag::Event {
            let revision = row::events_revision(key).ok_or_else(malformed)?;
            let (count, at) = row::count_events(value)?;
            self.record_event_batch(revision, EventBatch { at, count, hash });
        } else if table == Tag::Return {
            let row = row::decode_return(value)?;
            let worker = workers.get(&row.worker).map_or(&row.worker, |worker| &worker.id);
            let metadata = ReturnMetadata { hash: hash.to_le_bytes(), ..ReturnMetadata::new(worker) };
            self.loading.returns.push((row.return_id, trim_key(&row), metadata));
        } else if table == Tag::Run {
            let ((_, id), run) = parts.worker().zip(parts.number()).zip(parts.number()).ok_or_else(malformed)?;
            let runs = self.loading.runs_of(Token(id));
            let runs = runs.ok_or_else(|| {
                RowError(format!("cleaning run {run} belongs to worker return {id}, which has not been loaded"))
            })?;
            runs.push((Token(run), hash.to_le_bytes()));
        } else if table == Tag::Job {
            let (id, job) = row::decode_ended_job(key, value)?;
            let worker = workers.get(&job.worker).map_or(&job.worker, |worker| &worker.id);
            self.job_index.insert(id, &job, &worker.name);
            self.loading.jobs.insert(id, (hash.to_le_bytes(), job.end != JobEnd::Succeeded));
        } else {
            self.evidence.insert(parts.worker().ok_or_else(malformed)?, hash);
        }
        Ok(())
    }

    /// Finishes loading the history by separating the loaded worker returns (cleanings of workers for reuse) into
    /// unfinished and finished ones.
    pub(crate) fn finish_loading(&mut self) {
        let LoadedReturns { returns, jobs, .. } = std::mem::take(&mut self.loading);
        let mut open = Vec::new();
        let mut ended = Vec::with_capacity(returns.len());
        for (id, end, mut metadata) in returns {
            (metadata.job, metadata.job_failed) = jobs.get(&id).copied().unwrap_or_default();
            match end {
                Some(end) => ended.push((metadata.adjusted_trim_key(end), metadata)),
                None => open.push((id, metadata)),
            }
        }
        self.failed_jobs = ended.iter().filter(|(place, _)| place.0 == RetentionPriority::JobFailed).count();
        self.trim_order = ended.iter().map(|(place, _)| *place).collect();
        self.ended = ended.into_iter().map(|((.., id), metadata)| (id, metadata)).collect();
        self.open = open.into_iter().collect();
    }

    /// Lists the ID and worker of each return that has a row and whose ID is below `before`, newest first.
    pub(crate) fn returns_before(&self, before: Token) -> impl Iterator<Item = (Token, &WorkerId)> {
        let [mut open, mut ended] = [&self.open, &self.ended].map(|returns| returns.range(..before).rev().peekable());

        std::iter::from_fn(move || {
            let is_open_newer = open.peek().map(|(id, _)| **id) > ended.peek().map(|(id, _)| **id);
            let (id, metadata) = if is_open_newer { open.next() } else { ended.next() }?;
            Some((*id, &metadata.worker))
        })
    }

    /// Lists a return's finished runs, oldest first. Returns `None` if the return has no row.
    pub(crate) fn runs_of(&self, return_id: Token) -> Option<impl Iterator<Item = Token>> {
        let metadata = self.ended.get(&return_id).or_else(|| self.open.get(&return_id))?;
        Some(metadata.runs.iter().map(|(run, _)| run))
    }

    /// Returns the number of stored events.
    pub(crate) fn events_count(&self) -> u64 {
        self.events_count
    }

    /// Returns the number of events that may be trimmed. Counting stops at about `limit`.
    pub(crate) fn events_to_trim(&self, now: LogTime, limit: usize) -> usize {
        let over = self.events_count.saturating_sub(limits::EVENTS_MAX as u64);
        let mut old: usize = 0;
        for batch in self.events.values() {
            if now.since(batch.at) <= limits::EVENTS_AGE_MAX || old >= limit {
                break;
            }
            old += batch.count as usize;
        }
        old.max(over as usize)
    }

    /// Returns `true` if the stored events exceed their maximum age or count by enough that deleting some is worth a
    /// log entry.
    pub(crate) fn events_trim_due(&self, now: LogTime) -> bool {
        let oldest = self.events.values().next();
        let old = oldest.is_some_and(|batch| now.since(batch.at) > limits::EVENTS_AGE_MAX.plus(limits::TRIM_SLACK));
        old || self.events_count > (limits::EVENTS_MAX + limits::EVENTS_SLACK) as u64
    }

    /// Trims the events that exceed their retention. Returns their number and the last trimmed revision, or `None` if
    /// there were none.
    pub(crate) fn trim_events(&mut self, changes: &mut Changes, now: LogTime) -> Option<(u32, Revision)> {
        let mut events = 0;
        let mut last = None;
        while events < limits::TRIM_ROWS_MAX as u32
            && let Some((&revision, batch)) = self.events.first_key_value()
            && (now.since(batch.at) > limits::EVENTS_AGE_MAX || self.events_count > limits::EVENTS_MAX as u64)
        {
            let EventBatch { count, hash, .. } = *batch;
            changes.remove(Tag::Event, |key| key.number(revision.0));
            self.digest_delta = self.digest_delta.wrapping_sub(hash);
            self.events_count -= u64::from(count);
            self.events.remove(&revision);
            events += count;
            last = Some(revision);
        }
        last.map(|last| (events, last))
    }

    /// Lists the finished worker returns (cleanings of workers for reuse) that have this retention priority, oldest
    /// first.
    fn ended_returns(&self, priority: RetentionPriority) -> impl Iterator<Item = ReturnTrimKey> {
        let from = self.trim_order.range((priority, LogTime(0), Token(0))..);
        from.copied().take_while(move |entry| entry.0 == priority)
    }

    /// Finds the oldest finished worker return (the cleaning of a worker for reuse) of each retention priority,
    /// starting with the lowest priority.
    fn oldest_ended_returns(&self) -> [Option<ReturnTrimKey>; 3] {
        RETENTION_PRIORITIES.map(|priority| self.ended_returns(priority).next())
    }

    /// Picks the next worker return (the cleaning of a worker for reuse) to delete from the history. `oldest` holds the
    /// oldest one of each retention priority. Picks nothing unless one is older than `age` or more than `limit` are
    /// stored.
    fn next_return_to_trim(
        &self,
        oldest: [Option<ReturnTrimKey>; 3],
        now: LogTime,
        age: Millis,
        limit: usize,
    ) -> Option<ReturnTrimKey> {
        let [fine, job_failed, failed] = oldest;
        let old = oldest.into_iter().flatten().find(|entry| now.since(entry.1) > age);
        let surplus = job_failed.filter(|_| self.failed_jobs > limits::FAILED_JOBS_KEPT);
        old.or(surplus.or(fine).or(job_failed).or(failed).filter(|_| self.ended.len() > limit))
    }

    /// Returns `true` if the history is so full that it may have deleted a job that ended at or after `since`.
    pub(crate) fn may_lack_jobs_since(&self, since: LogTime) -> bool {
        let [fine, job_failed, _] = self.oldest_ended_returns().map(|oldest| oldest.is_none_or(|it| it.1 >= since));
        let is_full = |count: usize, limit: usize| count + limits::RETURNS_SLACK >= limit;
        is_full(self.ended.len(), limits::RETURNS_MAX)
            && (fine || (job_failed && is_full(self.failed_jobs, limits::FAILED_JOBS_KEPT)))
    }

    /// Checks whether old worker returns (cleanings of workers for reuse) should be deleted from the history now. The
    /// result is `true` once their age or number is far enough over its limit to justify a log entry.
    pub(crate) fn returns_trim_due(&self, now: LogTime) -> bool {
        let limit = limits::RETURNS_MAX + limits::RETURNS_SLACK;
        self.next_return_to_trim(
            self.oldest_ended_returns(),
            now,
            limits::RETURNS_AGE_MAX.plus(limits::TRIM_SLACK),
            limit,
        )
        .is_some()
    }

    /// Estimates how many history rows of finished worker returns (cleanings of workers for reuse) exceed the retention
    /// limits. Counting stops at about `limit`.
    pub(crate) fn returns_to_trim(&self, now: LogTime, limit: usize) -> usize {
        let old =
            |priority| self.ended_returns(priority).take_while(|entry| now.since(entry.1) > limits::RETURNS_AGE_MAX);
        let over = self.ended.len().saturating_sub(limits::RETURNS_MAX);
        let least = RETENTION_PRIORITIES.into_iter().flat_map(old).take(limit).count().max(over);
        // Count one row for the return and one for its run, since few have more. The job's row is not counted here or
        // in `trim_returns`.
        least * 2
    }

    /// Deletes a batch of finished worker returns (cleanings of workers for reuse) that exceed the retention limits,
    /// with the records of their attempts and jobs. The result is the number of deleted rows, not counting those of
    /// jobs.
    pub(crate) fn trim_returns(&mut self, changes: &mut Changes, now: LogTime) -> u32 {
        let mut rows = 0;
        let mut oldest = self.oldest_ended_returns();
        while rows < limits::TRIM_ROWS_MAX as u32
            && let Some(entry) = self.next_return_to_trim(oldest, now, limits::RETURNS_AGE_MAX, limits::RETURNS_MAX)
        {
            let ReturnMetadata { worker, hash, runs, job, .. } =
                self.ended.remove(&entry.2).expect("the trim order lists only returns that have ended");
            self.trim_order.remove(&entry);
            oldest[entry.0 as usize] = self.ended_returns(entry.0).next();
            self.failed_jobs -= usize::from(entry.0 == RetentionPriority::JobFailed);

            if job != [0; 16] {
                self.job_index.remove(entry.2);
                changes.remove(Tag::Job, |key| key.number(!entry.2.0));
                self.digest_delta = self.digest_delta.wrapping_sub(u128::from_le_bytes(job));
            }

            changes.remove(Tag::Return, |key| key.worker(&worker).number(entry.2.0));
            self.digest_delta = self.digest_delta.wrapping_sub(u128::from_le_bytes(hash));
            for (run, hash) in runs.iter() {
                changes.remove(Tag::Run, |key| key.worker(&worker).number(entry.2.0).number(run.0));
                self.digest_delta = self.digest_delta.wrapping_sub(hash);
                rows += 1;
            }
            rows += 1;
        }
        rows
    }

    /// Returns `true` if diagnostic text is stored that explains the worker's Maintenance.
    pub(crate) fn has_evidence(&self, worker: &WorkerId) -> bool {
        self.evidence.contains_key(worker)
    }

    /// Checks whether the worker return (the cleaning of a worker for reuse) with this ID is in progress. It is meant
    /// for invariant checks, because it scans all cleanings that began since the state checksum was last updated.
    pub(crate) fn is_open_return(&self, return_id: Token) -> bool {
        self.open.contains_key(&return_id) || self.begun.iter().any(|(_, id)| *id == return_id)
    }

    /// Counts the worker returns (cleanings of workers for reuse) that are in progress.
    pub(crate) fn open_return_count(&self, workers: &WorkerTable) -> usize {
        let begun = self.begun.iter().filter(|(worker, id)| current_cleaning_run(workers, worker, *id).is_some());
        self.open.len() + begun.filter(|(_, id)| !self.open.contains_key(id)).count()
    }

    /// Returns an upper bound on the number of rows that [`HistoryRows::write`] would write.
    pub(crate) fn changes_count(&self) -> usize {
        self.begun.len() + self.unwritten.len()
    }

    /// Returns the amount by which [`HistoryRows::hash_changed_rows`] would change the state digest.
    pub(crate) fn pending_digest_delta(&self, workers: &WorkerTable) -> u128 {
        let mut buffer = Vec::new();
        let rows = self.begun.iter().filter_map(|(worker, id)| open_return_row(worker, *id, workers));
        rows.map(|row| hash_open_return(&row, &mut buffer)).fold(self.digest_delta, u128::wrapping_add)
    }

    /// Hashes the history rows of the worker cleanings that began since the last call and are still in progress.
    /// Returns the change in the state checksum since that call. `buffer` is scratch space for the encoding.
    pub(crate) fn hash_changed_rows(&mut self, workers: &WorkerTable, buffer: &mut Vec<u8>) -> u128 {
        for (worker, id) in self.begun.drain(..) {
            let Some(row) = open_return_row(&worker, id, workers) else { continue };
            let hash = hash_open_return(&row, buffer);
            self.open.entry(id).or_insert_with(|| ReturnMetadata::new(&worker)).hash = hash.to_le_bytes();
            self.digest_delta = self.digest_delta.wrapping_add(hash);
            self.unwritten.push((worker, id));
        }
        std::mem::take(&mut self.digest_delta)
    }

    /// Adds a row to `changes` for each worker return (the cleaning of a worker for reuse) that began since the last
    /// call and is still in progress. The state checksum must have been updated first.
    pub(crate) fn write(&mut self, changes: &mut Changes, workers: &WorkerTable) {
        for (worker, id) in self.unwritten.drain(..) {
            if let Some(row) = open_return_row(&worker, id, workers) {
                changes.write_row(Tag::Return, |key| key.worker(&worker).number(id.0), &row);
            }
        }
    }

    /// Returns the sum of the hashes of all history rows, including those not yet added to the state digest.
    pub(crate) fn sum_row_hashes(&self, workers: &WorkerTable) -> u128 {
        let events = self.events.values().map(|batch| batch.hash).chain(self.evidence.values().copied());
        let hashes = |metadata: &ReturnMetadata| {
            let runs = metadata.runs.iter().map(|(_, hash)| hash);
            runs.chain([metadata.hash, metadata.job].map(u128::from_le_bytes)).fold(0, u128::wrapping_add)
        };
        let returns = self.ended.values().chain(self.open.values()).map(hashes);
        let to_come = self.pending_digest_delta(workers).wrapping_sub(self.digest_delta);
        events.chain(returns).fold(to_come, u128::wrapping_add)
    }
}

/// Returns the state of the cleaning that is in progress on `worker`, provided that its `return_id` is `id`. Returns
/// `None` if that cleaning has ended.
fn current_cleaning_run<'a>(workers: &'a WorkerTable, worker: &WorkerId, id: Token) -> Option<&'a Cleaning> {
    workers.get(worker)?.cleaning().filter(|cleaning| cleaning.return_id == id)
}

/// Builds the history row of the unfinished worker return (the cleaning of a worker for reuse) with this ID. The row
/// stays the same until the cleaning ends, after which the result is `None`.
fn open_return_row(worker: &WorkerId, id: Token, workers: &WorkerTable) -> Option<ReturnRow> {
    Some(ReturnRow::from_cleaning(worker, current_cleaning_run(workers, worker, id)?, None))
}

/// Hashes the history row of an unfinished worker return (the cleaning of a worker for reuse). `buffer` is scratch
/// space for the encoding.
fn hash_open_return(row: &ReturnRow, buffer: &mut Vec<u8>) -> RowHash {
    hash_row(buffer, Tag::Return, |key| key.worker(&row.worker).number(row.return_id.0), row)
}

/// Computes the key that orders a worker return (the cleaning of a worker for reuse) for deletion from the history, or
/// `None` if it is unfinished.
fn trim_key(row: &ReturnRow) -> Option<ReturnTrimKey> {
    row.end.as_ref().map(|end| (retention_priority(&end.result), end.ended.at, row.return_id))
}

fn retention_priority(result: &ReturnResult) -> RetentionPriority {
    match result {
        ReturnResult::Clean | ReturnResult::Spent | ReturnResult::NotReused | ReturnResult::Diverted(_) => {
            RetentionPriority::Fine
        }
        ReturnResult::Failed(_) | ReturnResult::Lost => RetentionPriority::Failed,
    }
}
