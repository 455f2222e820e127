//! The `remuda traces export` command, which turns the cluster's records of finished jobs into OpenTelemetry traces.
//!
//! The exporter is an ordinary client. It watches for the ends of returns, reads each one's job and receipt, and sends
//! their spans. It has no queue: while the collector is slow, further jobs wait in the cluster's event history.

mod collector;
pub(crate) mod context;
mod otlp;
mod spans;

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use futures_util::future::try_join_all;
use remuda_client::{Client, Error, WatchItem, WatchOptions, WatchStart};
use remuda_wire::v1::{Consistency, Event, GetJobRequest, GetPoolRequest, GetReturnRequest, JobOutcome, ReadOptions};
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

pub(crate) async fn run_traces_command(context: &Context, command: TracesCommand) -> Result<(), Failure> {
    let TracesCommand::Export(args) = command;
    let mut exporter = Exporter {
        collector: Collector::from_environment().map_err(Failure::usage)?,
        client: context.client()?,
        once: args.once,
        not_before: args.since.and_then(|since| SystemTime::now().checked_sub(since)),
        waits: HashMap::new(),
        has_skipped_jobs: false,
    };
    let stop = CancellationToken::new();
    daemon::shut_down_on_signal(&stop)?;

    let parent = args.pool.as_deref().map(names::full_pool_name).unwrap_or_default();
    tracing::info!(collector = exporter.collector.origin(), "exporting traces");
    let finished = stop.run_until_cancelled(exporter.watch(parent)).await.transpose()?;

    let Collector { exported, dropped, .. } = exporter.collector;
    tracing::info!(exported, dropped, "stopped exporting spans");
    match finished {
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
    /// How long each running job waited for its worker, by the epoch (fencing token) of its lease. The exporter keeps
    /// this because the cluster forgets it after an hour.
    waits: HashMap<u64, prost_types::Duration>,
    has_skipped_jobs: bool,
}

impl Exporter {
    /// Exports the jobs of a pool, or of all pools if `parent` is empty, starting at the oldest retained event.
    async fn watch(&mut self, parent: String) -> Result<(), Error> {
        if !parent.is_empty() {
            // A watch accepts a pool that does not exist, which would hide a typo.
            self.client.request(GetPoolRequest { name: parent.clone(), read: None }).await?;
        }

        let options = WatchOptions { parent, no_follow: self.once, ..WatchOptions::default() };
        let starting_at = |revision| WatchOptions { from: WatchStart::Revision(revision), ..options.clone() };
        let mut watch = self.client.watch(starting_at(1));
        let mut batch = Vec::new();
        let mut send_at = Instant::now();

        loop {
            if batch.len() >= BATCH_JOBS || Instant::now() >= send_at {
                self.export(&std::mem::take(&mut batch)).await?;
                send_at = Instant::now() + BATCH_DELAY;
            }
            let item = tokio::select! {
                item = watch.next() => item,
                () = sleep_until(send_at), if !batch.is_empty() => continue,
            };
            match item {
                None => return self.export(&batch).await,
                Some(Ok(WatchItem::Events { events, .. })) => {
                    batch.extend(events.into_iter().filter_map(|event| self.observe(event)));
                }
                Some(Ok(_)) => {}
                Some(Err(error)) if error.is("REVISION_COMPACTED") => {
                    let oldest = oldest_retained_revision(&error).ok_or(error)?;
                    if watch.token().is_some() {
                        tracing::warn!(oldest, "dropped the traces of jobs whose events the cluster no longer has");
                        self.has_skipped_jobs = true;
                    }
                    self.waits.clear();
                    watch = self.client.watch(starting_at(oldest));
                }
                Some(Err(error)) => self.pause_before_retry(error).await?,
            }
        }
    }

    /// Processes one cluster event. If it says how long a job waited for its worker, remembers that time. Returns
    /// `Some` if it says that a job's worker has finished cleaning, unless `--since` excludes that job.
    fn observe(&mut self, event: Event) -> Option<EndedReturn> {
        match event.kind.as_str() {
            "WAITER_ENDED" if event.epoch != 0 => {
                self.waits.insert(event.epoch, event.elapsed?);
                None
            }
            "RETURN_ENDED" if event.epoch != 0 => {
                let waited = self.waits.remove(&event.epoch);
                let at = event.at.and_then(|at| SystemTime::try_from(at).ok());
                (at >= self.not_before).then_some(EndedReturn { event, waited })
            }
            _ => None,
        }
    }

    async fn export(&mut self, returns: &[EndedReturn]) -> Result<(), Error> {
        for batch in returns.chunks(BATCH_JOBS) {
            let traces = try_join_all(batch.iter().map(|ended| self.read_trace(ended))).await?;
            self.has_skipped_jobs |= traces.contains(&None);
            self.collector.send(&traces.into_iter().flatten().flatten().collect::<Vec<_>>()).await;
        }
        Ok(())
    }

    /// Returns a job's spans, or `None` if the cluster has deleted its records.
    async fn read_trace(&self, ended: &EndedReturn) -> Result<Option<Vec<otlp::Span>>, Error> {
        loop {
            match self.read_job(ended).await {
                Ok(job) => return Ok(Some(job.iter().flat_map(FinishedJob::spans).collect())),
                Err(error) if error.code() == Code::NotFound => {
                    tracing::warn!(worker = ended.event.worker, %error, "dropped the trace of a job without a record");
                    return Ok(None);
                }
                Err(error) => self.pause_before_retry(error).await?,
            }
        }
    }

    /// Fetches the records of a finished job and of its worker's cleaning. Returns `None` if no job ran under the
    /// lease, as when the grant was cancelled.
    async fn read_job(&self, EndedReturn { event, waited }: &EndedReturn) -> Result<Option<FinishedJob>, Error> {
        // These records no longer change, so any replica that has the event can serve them.
        let read = Some(ReadOptions { consistency: Consistency::Stale.into(), min_revision: event.revision });
        let request = GetReturnRequest { name: event.return_name.clone(), read, wait: None };
        let worker_return = self.client.request(request).await?.ret.unwrap_or_default();
        // A grant that was cancelled before its client saw it is returned without an outcome.
        if worker_return.cause == "RETURNED" && worker_return.outcome() == JobOutcome::Unspecified {
            return Ok(None);
        }

        let found =
            self.client.request(GetJobRequest { worker: event.worker.clone(), epoch: event.epoch, read }).await?;
        Ok(found.job.filter(|job| job.return_name == event.return_name).map(|job| FinishedJob {
            cluster: found.header.unwrap_or_default().cluster_id,
            job,
            waited: found.waited.or(*waited),
            worker_return,
            cleaned_at: event.at,
        }))
    }

    /// Waits if the exporter should try again after this error, and otherwise returns the error.
    async fn pause_before_retry(&self, error: Error) -> Result<(), Error> {
        if self.once || !error.is_transient() {
            return Err(error);
        }
        tracing::warn!(%error, "cannot read from the cluster: trying again");
        sleep(RETRY_DELAY).await;
        Ok(())
    }
}

/// The event that reports the end of a returned worker's cleaning, and how long the job had waited for that worker.
struct EndedReturn {
    event: Event,
    waited: Option<prost_types::Duration>,
}
