//! Cleans up after a runner has ended: determines its outcome, returns its worker and unregisters it.

use std::time::Duration;

use remuda_client::{CallOptions, JobReport, Lease, WorkerReturnError};
use remuda_daemon::display::short_name;
use remuda_daemon::escape::line;
use remuda_wire::v1::{JobOutcome, StopJobRequest};
use tokio::time::{Instant, sleep, timeout};

use super::describe::job_title;
use super::lifecycle::{RETRY_DELAY, RunnerEnd, should_retry};
use super::{FAILED_START_WINDOW, Runner, RunnerStage};
use crate::engine::{AutoscalingEngine, backoff_delay};
use crate::frontend::Frontend;
use crate::source::{CiJob, CiSystem, JobResult, RunnerRegistration};

/// How long to wait for the CI server to report a job's result after its runner has exited successfully.
const JOB_RESULT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to hold a worker after a failed start, so that the retry gets a different worker.
const FAILED_START_RETURN_DELAY: Duration = Duration::from_secs(3);

impl<S: CiSystem, F: Frontend> AutoscalingEngine<S, F> {
    /// Determines what the runner did, logs it, and returns its worker.
    pub(super) async fn finish(&self, runner: &Runner, lease: &Lease, end: RunnerEnd) {
        let has_run =
            runner.stage.replace(RunnerStage::Ending) == RunnerStage::Started && !matches!(end, RunnerEnd::Dismissed);
        let status = if let RunnerEnd::Exited(status, _) = &end { Some(*status) } else { None };
        let had_assigned_job = runner.job().is_some();
        if has_run {
            self.fetch_job_outcome(runner, status).await;
        }

        let mut known = runner.snapshot();
        let is_dismissed = runner.is_dismissed.get();
        // Even a successful exit is a failed start if the job that the runner was launched for is still waiting.
        let is_failed_start =
            |status, took| had_assigned_job || (status != 0 && (took < FAILED_START_WINDOW || self.has_ci_server()));
        let end = match end {
            RunnerEnd::Exited(status, took)
                if known.job.is_none() && !is_dismissed && is_failed_start(status, took) =>
            {
                RunnerEnd::NotStarted(format!(
                    "it ended with status {status}. Its last output: {}",
                    runner.output_tail()
                ))
            }
            // The runner was killed by the signal that we sent to dismiss it.
            RunnerEnd::Exited(129.., _) if known.job.is_none() && is_dismissed && !runner.may_have_job() => {
                RunnerEnd::Dismissed
            }
            end => end,
        };

        // The pool's `faults.exit_codes` treats a status as a verdict on the worker, which only a user-supplied command
        // can intend.
        let status = status.filter(|_| !self.has_ci_server() && !matches!(end, RunnerEnd::Dismissed));
        self.record_runner_end(runner, lease, &end);

        let has_left_job_waiting = has_run && known.job.is_none();
        // Without a server, a runner that was started may have run a job that nobody has reported.
        let is_unused = known.job.is_none()
            && match end {
                RunnerEnd::NotRegistered(_) => true,
                RunnerEnd::NotStarted(_) => status.is_none(),
                RunnerEnd::Exited(..) | RunnerEnd::Dismissed | RunnerEnd::Lost(_) => {
                    !has_run || (self.has_ci_server() && !runner.may_have_job())
                }
            };

        let result_without_job = match end {
            RunnerEnd::NotStarted(_) | RunnerEnd::Lost(_) => Some(JobResult::Failed),
            RunnerEnd::Dismissed if !is_unused => Some(JobResult::Unknown),
            RunnerEnd::Exited(0, _) if !is_unused && !self.source.is_exit_status_conclusive() => {
                Some(runner.printed_result.get().unwrap_or(JobResult::Unknown))
            }
            RunnerEnd::Exited(..) | RunnerEnd::Dismissed | RunnerEnd::NotRegistered(_) => None,
        };

        let mut keep = Duration::ZERO;
        match end {
            RunnerEnd::NotStarted(why) => {
                runner.is_dismissed.set(true);
                keep = FAILED_START_RETURN_DELAY;
                if has_left_job_waiting
                    && let Err(error) =
                        self.source.report_failed_start(&known.wanted, &why, self.has_working_runners()).await
                {
                    self.log_server_error(&error);
                }
            }
            // Throttle a runner that keeps exiting immediately, so that it cannot keep the pool busy.
            RunnerEnd::Exited(_, took) if known.job.is_none() && !is_dismissed => {
                keep = RETRY_DELAY.saturating_sub(took)
            }
            _ => {}
        }

        if known.job.is_none() && result_without_job.is_some() {
            known.job = Some(CiJob { result: result_without_job, ..CiJob::default() });
        }
        tokio::join!(self.publish_result(lease, known), sleep(keep));

        let report = || match is_unused {
            true if runner.is_agent_unreachable.get() => JobReport::AgentUnreachable,
            true => JobReport::NotStarted,
            false => JobReport::Ran(JobOutcome::Success, status.map(u32::from)),
        };
        while let Err(WorkerReturnError::Unfinished { .. }) = self.client.begin_return(lease.key(), report()).await {
            sleep(RETRY_DELAY).await;
        }

        self.client.stop_renewing(lease);
        runner.stage.set(RunnerStage::Returned);
        self.changed.notify_one();
    }

    /// Records a CI job's result in the Remuda cluster. Call this before giving the worker back, because the cluster
    /// otherwise lists the job as succeeded.
    ///
    /// The cluster has no state for an unknown result, so such a job is stopped with a reason that says so.
    async fn publish_result(&self, lease: &Lease, mut known: RunnerRegistration) {
        loop {
            while !self.update_lease_job(lease, &known, None).await {
                sleep(RETRY_DELAY).await;
            }
            let Some(job) = known.job.as_mut().filter(|job| job.result == Some(JobResult::Unknown)) else { return };
            let request = StopJobRequest {
                worker: lease.worker().to_string(),
                epoch: lease.key().epoch,
                actor: "remuda runners".to_owned(),
                reason: "the runner has exited, and its result is unknown; see the CI system".to_owned(),
                ..Default::default()
            };
            match self.client.request_with(CallOptions::default().with_effect(), request).await {
                Ok(_) => return,
                Err(error) if should_retry(&error) => sleep(RETRY_DELAY).await,
                // If the job cannot be stopped, listing it as failed is less misleading than listing it as succeeded.
                Err(_) => job.result = Some(JobResult::Failed),
            }
        }
    }

    /// Logs how a runner ended and updates the metrics. After a failure, delays the start of further runners for the
    /// same group of jobs.
    fn record_runner_end(&self, runner: &Runner, lease: &Lease, end: &RunnerEnd) {
        let RunnerRegistration { name, wanted, job, .. } = runner.snapshot();
        let worker = short_name(lease.worker().as_str());
        self.metrics.record_runner_end(matches!(end, RunnerEnd::NotStarted(_)), job.is_some());

        match (end, job) {
            (RunnerEnd::NotStarted(why), _) => {
                self.record_failing_runner();
                let pause = self.back_off(&wanted.group, None).as_secs_f32().ceil();
                tracing::warn!(
                    "{name} did not start on {worker}: {}. Next try in {pause} s",
                    line(why).trim_end_matches('.')
                );
            }
            (RunnerEnd::NotRegistered(error), _) => {
                self.record_failing_runner();
                self.back_off(&wanted.group, error.retry_after);
                self.log_server_error(error);
            }
            (RunnerEnd::Lost(why), job) => {
                self.back_off(&wanted.group, None);
                let job = job.map(|job| format!(" with {}", job_title(&job))).unwrap_or_default();
                tracing::warn!("{name} on {worker} was abandoned{job}: {}", line(why));
            }
            (RunnerEnd::Exited(..), Some(job)) => {
                self.reset_backoff(&wanted.group);
                let result = job.result.filter(|result| *result != JobResult::Unknown);
                let result = result.map_or_else(|| "its result is not known".to_owned(), |result| result.to_string());
                tracing::info!("{} on {worker}: {result}", job_title(&job));
            }
            (RunnerEnd::Exited(0, _), None) if !self.has_ci_server() && !runner.is_dismissed.get() => {
                self.reset_backoff(&wanted.group);
                let result = runner.printed_result.get().map(|result| format!("; its job's result: {result}"));
                tracing::info!("{name} on {worker} has ended with status 0{}", result.unwrap_or_default());
            }
            (RunnerEnd::Exited(status, _), None) if *status != 0 || !runner.is_dismissed.get() => {
                if !self.has_ci_server() {
                    self.reset_backoff(&wanted.group);
                }
                tracing::info!(
                    "{name} on {worker} has ended with status {status}. Its last output: {}",
                    runner.output_tail()
                );
            }
            (RunnerEnd::Exited(..) | RunnerEnd::Dismissed, _) => tracing::info!("{name} on {worker} has shut down"),
        }
    }

    async fn fetch_job_outcome(&self, runner: &Runner, status: Option<u8>) {
        // Only wait for a result after a clean exit, because the server takes minutes to notice a crashed runner.
        let deadline = Instant::now() + if status == Some(0) { JOB_RESULT_TIMEOUT } else { Duration::ZERO };
        while runner.job().is_none_or(|job| job.result.is_none()) {
            match self.source.outcome(&runner.snapshot(), status).await {
                Ok(Some(job)) => self.record_job(runner, job),
                Ok(None) => {
                    runner.registration.borrow_mut().job = None;
                    return;
                }
                Err(error) => self.log_server_error(&error),
            }

            // A printed result only ends the wait once the CI server has said which job it belongs to.
            let is_named = runner.job().is_some_and(|job| !job.name.is_empty());
            if Instant::now() >= deadline || (is_named && runner.printed_result.get().is_some()) {
                break;
            }
            if runner.job().is_none_or(|job| job.result.is_none()) {
                let _ = timeout(RETRY_DELAY, runner.wakeup.notified()).await;
            }
        }

        if let Some(job) = runner.registration.borrow_mut().job.as_mut() {
            let fallback = if status == Some(0) { JobResult::Unknown } else { JobResult::Failed };
            job.result = runner.printed_result.get().or(job.result).or(Some(fallback));
        }
    }

    /// Unregisters the runner, retrying indefinitely. The CI server may be unreachable, or may still consider a dead
    /// runner busy.
    pub(super) async fn unregister(&self, runner: &Runner) {
        for failures in 1.. {
            let Err(error) = self.source.unregister(&runner.snapshot()).await else { return };
            if failures == 1 {
                self.log_server_error(&error);
            }
            sleep(backoff_delay(failures).max(error.retry_after.unwrap_or_default())).await;
        }
    }
}
