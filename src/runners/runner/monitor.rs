//! Supervises a started runner: reads its output, checks its lease and its job, and shuts it down when it is no longer
//! needed.

use std::time::Duration;

use remuda_client::Lease;
use remuda_client::execution::{DEFAULT_AGENT_TIMEOUT, Execution, Output};
use remuda_daemon::display::short_name;
use remuda_wire::v1::RenewalResult;
use rustix::process::Signal;
use tokio::time::{Instant, sleep, timeout};

use super::describe::job_title;
use super::lifecycle::{LEASE_CHECK_INTERVAL, RETRY_DELAY, RunnerEnd, should_retry};
use super::{ConditionTimer, Runner};
use crate::engine::AutoscalingEngine;
use crate::frontend::Frontend;
use crate::source::{CiSystem, DismissalResult, JobStatus, RunnerReport};

/// How long a runner has to exit once its job is over or it is asked to shut down. This is also how long an idle runner
/// is kept while its worker's agent is unresponsive.
const RUNNER_EXIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay before retrying a runner removal that the CI server refused, and before first asking that server about a
/// runner's new job.
const SERVER_RECHECK_DELAY: Duration = Duration::from_secs(5);
/// The maximum interval between queries to the CI server about a busy runner.
const SERVER_RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Schedules a repeated query to the CI server: once after a short delay, and then at the regular interval.
#[derive(Debug, Default)]
struct ServerRecheckTimer {
    next: Option<Instant>,
}

impl ServerRecheckTimer {
    /// Returns `true` if it is time to query again. The first call only starts the timer.
    fn is_due(&mut self) -> bool {
        let now = Instant::now();
        let is_due = now >= *self.next.get_or_insert(now + SERVER_RECHECK_DELAY);
        if is_due {
            self.next = Some(now + SERVER_RECHECK_INTERVAL);
        }
        is_due
    }
}

impl<S: CiSystem, F: Frontend> AutoscalingEngine<S, F> {
    /// Supervises a started runner until it ends. Its output is read continuously, because the runner would block
    /// otherwise.
    pub(super) async fn supervise(&self, runner: &Runner, lease: &Lease) -> RunnerEnd {
        let execution = match self.client.execution(lease.key()) {
            Ok(execution) => execution,
            Err(error) => return RunnerEnd::Lost(error.message().to_owned()),
        };
        let end = tokio::select! {
            end = read_output::<F>(&self.source, runner, &execution) => end,
            end = self.monitor(runner, lease, &execution) => end,
        };
        match end {
            // A runner also exits with an error when someone stops its job, so check whether the lease has ended.
            RunnerEnd::Exited(1.., _) => self.check_lease(lease).await.and_then(Result::err).unwrap_or(end),
            end => end,
        }
    }

    /// Watches over a started runner: keeps the job name on its lease up to date, and shuts the runner down on request.
    /// Returns once the CI server has removed the runner or the runner is considered lost.
    async fn monitor(&self, runner: &Runner, lease: &Lease, execution: &Execution) -> RunnerEnd {
        let mut described = None;
        let [since_lease_check, silent, over] = <[ConditionTimer; 3]>::default();
        // Keep the job name that the runner queued under, unless it may stay on as an idle runner for any job.
        let expected = (self.settings.min_idle == 0).then(|| runner.snapshot().wanted);
        let [mut removal_retry, mut job_check, mut end_check] = <[ServerRecheckTimer; 3]>::default();

        loop {
            let known = runner.snapshot();
            if described.as_ref() != Some(&known) && self.update_lease_job(lease, &known, expected.as_ref()).await {
                if let Some(job) = known.job.as_ref().filter(|job| !job.name.is_empty() && job.result.is_none()) {
                    tracing::info!("{} runs on {}", job_title(job), short_name(lease.worker().as_str()));
                }
                described = Some(known.clone());
            }

            if since_lease_check.update_and_get_duration(true).is_some_and(|time| time > LEASE_CHECK_INTERVAL) {
                since_lease_check.update_and_get_duration(false);
                match self.check_lease(lease).await {
                    Some(Ok(standing)) => {
                        if !runner.is_agent_silent.replace(standing.agent_silent) && standing.agent_silent {
                            tracing::warn!("waiting for the silent host of {}", short_name(lease.worker().as_str()));
                        }
                        standing.draining.iter().for_each(|_| runner.dismiss());
                    }
                    Some(Err(end)) => return end,
                    None => {}
                }
            }

            let should_dismiss = runner.is_dismissed.get() && known.job.is_none() && !known.is_signalled;
            if should_dismiss && (!runner.may_have_job() || removal_retry.is_due()) {
                match self.source.dismiss(&known).await {
                    Ok(DismissalResult::Removed) => return RunnerEnd::Dismissed,
                    Ok(DismissalResult::Signal(signal)) => self.send_stop_signal(runner, execution, signal).await,
                    Ok(DismissalResult::Busy) => self.record_refused_removal(runner),
                    Err(error) => self.log_server_error(&error),
                }
            }

            if known.job.as_ref().is_some_and(|job| job.result.is_none())
                && job_check.is_due()
                && let Some(end) = self.check_job(runner).await
            {
                return end;
            }

            let is_over = known.job.is_some() && !runner.has_running_job();
            let is_observed = self.has_ci_server() && self.is_server_reachable() && !known.is_foreign;
            let is_known_idle = is_observed && known.job.is_none() && !runner.may_have_job();
            let host_timeout = self.client.host_timeout().unwrap_or(DEFAULT_AGENT_TIMEOUT);
            let silence_timeout = if is_known_idle { RUNNER_EXIT_TIMEOUT.min(host_timeout) } else { host_timeout };
            let silent_for = silent.update_and_get_duration(runner.is_agent_silent.get());
            let over_for = over.update_and_get_duration(is_over || (known.is_signalled && is_known_idle));

            let is_stuck = (is_over && silent_for.is_some()) || over_for > Some(RUNNER_EXIT_TIMEOUT);
            let has_ended =
                async || self.source.confirm_job_end(&known).await.inspect_err(|it| self.log_server_error(it));
            if silent_for > Some(silence_timeout)
                || (is_stuck && end_check.is_due() && has_ended().await.unwrap_or(false))
            {
                let why =
                    silent_for.map_or("the runner has no work left but did not exit", |_| "its host does not answer");
                return RunnerEnd::Lost(why.to_owned());
            }

            let _ = timeout(RETRY_DELAY, runner.wakeup.notified()).await;
        }
    }

    /// Sends a runner its stop signal, and records that it has arrived.
    async fn send_stop_signal(&self, runner: &Runner, execution: &Execution, signal: Signal) {
        let signal = remuda_client::worker_signal_number(signal.as_raw());
        let sent = async {
            // Our launch script is the runner's parent, and the runner is idle. A user's command may be running a step.
            if self.has_ci_server() { execution.signal(signal).await } else { execution.signal_process(signal).await }
        };

        if let Ok(Ok(())) = timeout(5 * RETRY_DELAY, sent).await {
            runner.registration.borrow_mut().is_signalled = true;
            self.save_runner(runner);
        }
    }

    /// Renews the lease to learn its current status, because background renewals happen only every few minutes. Returns
    /// `None` if the cluster is unreachable.
    async fn check_lease(&self, lease: &Lease) -> Option<Result<RenewalResult, RunnerEnd>> {
        let renewed = self.client.renew(lease.key(), None).await.ok()?;
        Some(match &*renewed.refused {
            _ if renewed.interrupted => Err(RunnerEnd::Lost("its host was restarted".to_owned())),
            "" => Ok(renewed),
            _ => Err(RunnerEnd::Lost(renewed.detail)),
        })
    }

    fn record_refused_removal(&self, runner: &Runner) {
        if !runner.is_removal_refused.replace(true) && runner.may_have_job() && self.has_ci_server() {
            let name = runner.snapshot().name;
            tracing::info!("the server reports {name} as busy without naming a job; its removal will be tried again");
        }
    }

    /// Asks the CI server about a runner's job. Returns `Some` with the reason if the runner has to be given up on
    /// immediately.
    async fn check_job(&self, runner: &Runner) -> Option<RunnerEnd> {
        let status =
            self.source.job_status(&runner.snapshot()).await.inspect_err(|error| self.log_server_error(error)).ok()?;
        runner.has_job_ended.set(status == JobStatus::Ended);
        if status == JobStatus::Running {
            self.record_working_runner();
        }
        (status == JobStatus::Requeued).then(|| {
            RunnerEnd::NotStarted(format!("it did not take its job in time. Its last output: {}", runner.output_tail()))
        })
    }
}

/// Reads a runner's output until the runner exits or reports that it cannot work.
async fn read_output<F: Frontend>(source: &impl CiSystem, runner: &Runner, execution: &Execution) -> RunnerEnd {
    let mut attachment = execution.attach();
    while let Some(output) = attachment.next().await {
        match output {
            Ok(Output::Stdout(data) | Output::Stderr(data)) => {
                let lines = runner.output.borrow_mut().append(&data);
                for report in lines.iter().filter_map(|line| source.parse_output_line(line)) {
                    match report {
                        RunnerReport::JobEnded(result) => runner.set_printed_result(result),
                        RunnerReport::Rejected => {
                            let output = runner.output_tail();
                            return RunnerEnd::NotStarted(format!(
                                "the CI server rejected its token. Its last output: {output}"
                            ));
                        }
                    }
                }
            }
            Ok(Output::Exit(exit)) if !exit.failure.is_empty() => return RunnerEnd::NotStarted(exit.failure),
            Ok(Output::Exit(exit)) => {
                let took = exit.took.and_then(|took| took.try_into().ok()).unwrap_or_default();
                return RunnerEnd::Exited(F::shell_status(&exit), took);
            }
            Ok(Output::Dropped(_)) => {}
            // The job keeps running while its agent is unreachable, so retry.
            Err(error) if should_retry(&error) => sleep(RETRY_DELAY).await,
            Err(error) => return RunnerEnd::Lost(error.message().to_owned()),
        }
    }
    RunnerEnd::Lost("its output has ended without an exit status".to_owned())
}
