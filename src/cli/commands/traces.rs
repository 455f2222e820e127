//! The `remuda traces export` command, which turns the cluster's records of finished jobs into OpenTelemetry traces.
//!
//! The exporter is an ordinary client. It watches for the ends of returns, reads each one's job and receipt, and sends
//! their spans. It has no queue: while the collector is slow, further jobs wait in the cluster's event history.
//! The cluster keeps records for longer than events, so an exporter that has missed events lists the records instead.

mod collector;
pub(crate) mod context;
mod otlp;
mod response;
mod spans;

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, SystemTime};

use futures_util::future::try_join_all;
use remuda_client::{Client, Error, WatchItem, WatchOptions, WatchStart};
use remuda_daemon::notify;
use remuda_wire::reasons;
use remuda_wire::v1::{
    Consistency, Event, GetJobRequest, GetPoolRequest, GetReturnRequest, JobOutcome, ListReturnsRequest, ReadOptions,
    Return, r#return,
};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::events::oldest_retained_revision;
use crate::args::{Context, TracesCommand};
use crate::error::Failure;
use crate::{daemon, names};
use collector::Collector;
use spans::FinishedJob;

/// The number of jobs that are read concurrently and held in memory. With the default cleaning steps, their spans fill
/// one request to the collector.
const BATCH_JOBS: usize = 32;
/// How long the exporter waits for more jobs to finish, so that it can send their spans in one request.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// The pause before a read is repeated while the cluster is unavailable.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long the cluster keeps events. Older jobs can be found only in its records.
const EVENT_RETENTION: Duration = Duration::from_secs(3600);
/// The tolerance for comparing the end times of returns. A return's record can show a later time than its event,
/// because the record's duration comes from another clock.
const END_TIME_TOLERANCE: Duration = Duration::from_millis(500);
/// The largest page that the cluster allows. It scans all returns for each page.
const PAGE_SIZE: i32 = 1000;

pub(crate) async fn run_traces_command(context: &Context, command: TracesCommand) -> Result<(), Failure> {
    let TracesCommand::Export(args) = command;
    let mut exporter = Exporter {
        collector: Collector::from_environment(args.once)?,
        client: context.client()?,
        once: args.once,
        not_before: args.since.and_then(|since| SystemTime::now().checked_sub(since)),
        position: args.since.is_some_and(|since| since > EVENT_RETENTION).then_some(0),
        last_exported: None,
        before_restore: None,
        waits: HashMap::new(),
        pending: VecDeque::new(),
        has_skipped_jobs: false,
    };
    let stop = CancellationToken::new();
    daemon::shut_down_on_signal(&stop)?;

    let parent = args.pool.as_deref().map(names::full_pool_name).unwrap_or_default();
    tracing::info!(collector = exporter.collector.origin(), "exporting traces");
    notify::ready();
    let finished = stop.run_until_cancelled(exporter.watch(parent)).await.transpose();

    if let Some(oldest) = exporter.pending.front() {
        let oldest = humantime::format_rfc3339_seconds(oldest.at);
        tracing::warn!(%oldest, "some traces have not been sent: export again, with a --since that covers the oldest");
    }
    let Collector { exported, dropped, .. } = exporter.collector;
    tracing::info!(exported, dropped, "stopped exporting spans");
    match finished? {
        None if args.once => Err(Failure::Interrupted),
        Some(()) if dropped > 0 || exporter.has_skipped_jobs => {
            Err(Failure::other("some spans were dropped: fix the cause that is logged above, and export again"))
        }
        _ => Ok(()),
    }
}

struct Exporter {
    client: Client,
    collector: Collector,
    once: bool,
    not_before: Option<SystemTime>,
    /// The revision up to which all ended returns have been found. `None` means to begin at the oldest event.
    position: Option<u64>,
    /// The returns whose traces have yet to be sent, oldest first. The cluster's limit on its records bounds this.
    pending: VecDeque<EndedReturn>,
    last_exported: Option<EndedReturn>,
    /// The last return that was exported before the cluster was restored from a backup.
    before_restore: Option<EndedReturn>,
    /// How long each running job waited for its worker, by the epoch (fencing token) of its lease. The exporter keeps
    /// this because the cluster forgets it after an hour.
    waits: HashMap<u64, prost_types::Duration>,
    has_skipped_jobs: bool,
}

impl Exporter {
    /// Exports the jobs of a pool, or of all pools if `parent` is empty.
    async fn watch(&mut self, parent: String) -> Result<(), Error> {
        if !parent.is_empty() {
            // A watch accepts a pool that does not exist, which would hide a typo.
            self.client.request(GetPoolRequest { name: parent.clone(), read: None }).await?;
        }

        let options = WatchOptions { parent, no_follow: self.once, ..WatchOptions::default() };
        let starting_at = |revision| WatchOptions { from: WatchStart::Revision(revision), ..options.clone() };
        let mut watch = self.client.watch(starting_at(1));
        let mut send_at = Instant::now();

        loop {
            if self.pending.len() >= BATCH_JOBS || Instant::now() >= send_at {
                self.export().await?;
                send_at = Instant::now() + BATCH_DELAY;
            }
            let item = tokio::select! {
                item = watch.next() => item,
                () = sleep_until(send_at), if !self.pending.is_empty() => continue,
            };
            match item {
                None => return self.export().await,
                Some(Ok(WatchItem::Events { events, .. })) => {
                    let revision = events.first().map(|event| event.revision);
                    for event in events {
                        self.observe(event);
                    }
                    self.position = self.position.max(revision);
                }
                Some(Ok(WatchItem::Bookmark { revision, .. })) => self.position = self.position.max(Some(revision)),
                Some(Ok(WatchItem::Workers { .. })) => {}
                Some(Err(error)) if error.is(reasons::REVISION_COMPACTED.name) => {
                    self.export().await?;
                    let oldest = oldest_retained_revision(&error);
                    match (oldest, self.position) {
                        (None, _) => {
                            tracing::warn!("the cluster was restored: unsent traces that its backup lacks are lost");
                            self.has_skipped_jobs = true;
                            self.before_restore = self.last_exported.clone();
                            self.position = Some(0);
                        }
                        (Some(oldest), Some(position)) if position + 1 < oldest => {
                            while let Err(error) = self.catch_up(&options.parent, position).await {
                                self.pause_before_retry(error).await?;
                            }
                        }
                        _ => {}
                    }
                    self.waits.clear();
                    watch = self.client.watch(starting_at(oldest.unwrap_or(1)));
                }
                Some(Err(error)) => self.pause_before_retry(error).await?,
            }
        }
    }

    /// Remembers how long a job waited for its worker, or queues a job whose worker has finished cleaning.
    fn observe(&mut self, event: Event) {
        match event.kind.as_str() {
            "WAITER_ENDED" if event.epoch != 0 => self.waits.extend(event.elapsed.map(|waited| (event.epoch, waited))),
            "RETURN_ENDED" => self.enqueue(EndedReturn::from_event(event)),
            _ => {}
        }
    }

    /// Queues a return for export, unless it has no job, has been handled before, or is excluded by `--since`.
    fn enqueue(&mut self, mut ended: EndedReturn) {
        ended.waited = self.waits.remove(&ended.epoch);
        // A restored cluster has the old one's jobs, but it may use the old one's later revisions for new jobs.
        let is_repeated = Some(ended.revision) <= self.position
            || self
                .before_restore
                .as_ref()
                .is_some_and(|last| ended.revision <= last.revision && ended.at <= last.at + END_TIME_TOLERANCE);
        if ended.epoch != 0 && !is_repeated && Some(ended.at) >= self.not_before {
            self.pending.push_back(ended);
        }
    }

    /// Queues the returns that ended after the revision `position`, using the cluster's records instead of its events.
    async fn catch_up(&mut self, parent: &str, position: u64) -> Result<(), Error> {
        let mut request = ListReturnsRequest { parent: parent.to_owned(), page_size: PAGE_SIZE, ..Default::default() };
        let mut missed = Vec::new();
        let mut is_complete = position == 0;

        // All pages are read before anything is sent, because a page token would expire while the collector is down.
        let revision = loop {
            let page = self.client.request(request.clone()).await?;
            for record in page.returns {
                if record.ended_revision > position {
                    missed.push(EndedReturn::from_record(record));
                } else {
                    // The cluster deletes its oldest successful jobs first, so this one shows that none is missing.
                    is_complete |=
                        record.result() == r#return::Result::Accepted && record.outcome() == JobOutcome::Success;
                }
            }
            if page.next_page_token.is_empty() {
                break page.header.unwrap_or_default().revision;
            }
            request.page_token = page.next_page_token;
        };

        missed.sort_by_key(|ended| ended.revision);
        for ended in missed {
            self.enqueue(ended);
        }
        self.position = Some(revision);
        tracing::info!(jobs = self.pending.len(), "catching up from the cluster's records");
        if !is_complete {
            tracing::warn!("may have dropped the traces of jobs whose records the cluster no longer has");
            self.has_skipped_jobs = true;
        }
        Ok(())
    }

    /// Sends the traces of all pending returns.
    async fn export(&mut self) -> Result<(), Error> {
        while !self.pending.is_empty() {
            let count = self.pending.len().min(BATCH_JOBS);
            let traces = try_join_all(self.pending.range(..count).map(|ended| self.read_trace(ended))).await?;
            self.has_skipped_jobs |= traces.contains(&None);
            self.collector.send(&traces.into_iter().flatten().flatten().collect::<Vec<_>>()).await;
            self.last_exported = self.pending.drain(..count).next_back();
        }
        Ok(())
    }

    /// Returns a job's spans, or `None` if the cluster has deleted its records.
    async fn read_trace(&self, ended: &EndedReturn) -> Result<Option<Vec<otlp::Span>>, Error> {
        // These records no longer change, so any replica that has the event can serve them. Retries ask the leader,
        // because a restored cluster may never reach the event's revision.
        let mut read = Some(ReadOptions { consistency: Consistency::Stale.into(), min_revision: ended.revision });
        loop {
            match self.read_job(ended, read.take()).await {
                Ok(job) => return Ok(Some(job.iter().flat_map(FinishedJob::spans).collect())),
                Err(error) if error.code() == Code::NotFound => {
                    tracing::warn!(worker = ended.worker, %error, "dropped the trace of a job without a record");
                    return Ok(None);
                }
                Err(error) => self.pause_before_retry(error).await?,
            }
        }
    }

    /// Fetches the records of a finished job and of its worker's cleaning. Returns `None` if no job ran under the
    /// lease, as when the grant was cancelled.
    async fn read_job(&self, ended: &EndedReturn, read: Option<ReadOptions>) -> Result<Option<FinishedJob>, Error> {
        let request = GetReturnRequest { name: ended.name.clone(), read, wait: None };
        let worker_return = self.client.request(request).await?.ret.unwrap_or_default();
        let has_no_outcome = worker_return.cause == "RETURNED" && worker_return.outcome() == JobOutcome::Unspecified;

        let request = GetJobRequest { worker: ended.worker.clone(), epoch: ended.epoch, read };
        let found = match self.client.request(request).await {
            // A cancelled grant has neither an outcome nor a job record. A job that could not start has a record.
            Err(error) if has_no_outcome && error.code() == Code::NotFound => return Ok(None),
            found => found?,
        };
        Ok(found.job.filter(|job| job.return_name == ended.name).map(|job| FinishedJob {
            cluster: found.header.unwrap_or_default().cluster_id,
            job,
            waited: found.waited.or(ended.waited),
            worker_return,
            cleaned_at: Some(ended.at.into()),
        }))
    }

    /// Waits if the exporter should try again after this error, and otherwise returns the error.
    async fn pause_before_retry(&self, error: Error) -> Result<(), Error> {
        if self.once || !(error.is_transient() || error.is(reasons::PAGE_EXPIRED.name)) {
            return Err(error);
        }
        tracing::warn!(%error, "cannot read from the cluster: trying again");
        sleep(RETRY_DELAY).await;
        Ok(())
    }
}

/// The end of a returned worker's cleaning, and how long the job had waited for that worker.
#[derive(Clone)]
struct EndedReturn {
    name: String,
    worker: String,
    epoch: u64,
    revision: u64,
    at: SystemTime,
    waited: Option<prost_types::Duration>,
}

impl EndedReturn {
    fn from_event(event: Event) -> Self {
        let Event { return_name: name, worker, epoch, revision, at, .. } = event;
        Self { name, worker, epoch, revision, at: system_time(at), waited: None }
    }

    fn from_record(record: Return) -> Self {
        let Return { name, worker, epoch, ended_revision: revision, began_at, took, .. } = record;
        let took: Duration = took.and_then(|took| took.try_into().ok()).unwrap_or_default();
        Self { name, worker, epoch, revision, at: system_time(began_at) + took, waited: None }
    }
}

fn system_time(time: Option<prost_types::Timestamp>) -> SystemTime {
    time.and_then(|time| time.try_into().ok()).unwrap_or(SystemTime::UNIX_EPOCH)
}
