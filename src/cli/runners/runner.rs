//! The lifecycle of one runner, from acquiring its worker to unregistering it from the CI server.
//!
//! ```text
//!   Leasing ──grant──> Starting ──command runs──> Started ──exit, or abandoned──> Ending ──return──> Returned ──unregistered──> gone
//! ```
//!
//! The worker is leased before the runner is registered. An unused lease is simply returned, whereas a registration
//! without a machine would have to be removed from the server. A restarted engine finds the runner through its state
//! file and resumes at `Started`.
//!
//! # Invariants
//!
//! * A runner's state file is written before it is registered, and removed after it is unregistered.
//! * No worker is returned with `FAILURE`. A failed CI job is not the worker's fault, and software that cannot start
//!   fails on every worker, so counting either against workers would empty the pool.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use remuda_client::execution::{Execution, Output};
use remuda_client::{Acquire, JobId, Lease, WorkerReturnError};
use remuda_daemon::escape::line;
use remuda_wire::reasons;
use remuda_wire::v1::{JobOutcome, RenewalResult};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::engine::{Engine, backoff_delay};
use super::http::ServerError;
use super::plan::State;
use super::source::{Dismissal, Job, JobResult, JobStatus, Registration, Source};
use crate::failure::Failure;
use crate::lease_file::LeaseFileGuard;
use crate::{cells, project, run};

/// The TTL of a runner's lease, which bounds how long the engine may be down. A job may also run this long without its
/// agent.
const LEASE_TTL: Duration = Duration::from_secs(5 * 60);
/// How long an acquire waits for a worker. This is the maximum, because a new acquire would start at the back of the
/// queue.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// If no server reports jobs, a runner that fails sooner than this counts as a failed start.
const FAILED_START_WINDOW: Duration = Duration::from_secs(10);
/// How long to wait for the server to report a job's result after its runner has exited successfully.
const RESULT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a runner has to exit once its job is over or it is dismissed. An idle runner's agent may also be
/// unresponsive this long.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to hold a worker after a failed start, so that the retry gets a different worker.
const FAILED_START_HOLD: Duration = Duration::from_secs(3);
/// The interval between checks of a runner's lease. Also the timeout for the first response from its agent.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The delay between retries, and between checks of a runner's state.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay before a refused removal is retried, and before a new job is first checked against the server.
const RECHECK_DELAY: Duration = Duration::from_secs(5);
/// The maximum interval between queries to the server about a busy runner.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The number of bytes at the end of a runner's output that are kept for log messages.
const OUTPUT_TAIL_BYTES: usize = 600;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Stage {
    #[default]
    Leasing,
    Starting,
    Started,
    Ending,
    Returned,
}

/// Measures how long a condition has held continuously across repeated checks.
#[derive(Debug, Default)]
pub(super) struct Stopwatch(Cell<Option<Instant>>);

impl Stopwatch {
    /// Records whether the condition holds now. Returns how long it has held, or `None` if it does not.
    pub(super) fn held_for(&self, holds: bool) -> Option<Duration> {
        self.0.set(holds.then(|| self.0.get().unwrap_or_else(Instant::now)));
        self.0.get().map(|since| since.elapsed())
    }
}

/// Schedules a repeated query to the server: once after a short delay, and then at the regular interval.
#[derive(Debug, Default)]
struct Recheck {
    next: Option<Instant>,
}

impl Recheck {
    /// Returns `true` if it is time to query again. The first call only starts the timer.
    fn is_due(&mut self) -> bool {
        let now = Instant::now();
        let is_due = now >= *self.next.get_or_insert(now + RECHECK_DELAY);
        if is_due {
            self.next = Some(now + RECHECK_INTERVAL);
        }
        is_due
    }
}

/// The state of one runner, shared between its lifecycle future and the control loop.
#[derive(Debug, Default)]
pub(super) struct Runner {
    pub(super) registration: RefCell<Registration>,
    /// The lease of a runner that was taken over from an earlier run of the engine.
    adopted: Option<Lease>,
    stage: Cell<Stage>,
    is_dismissed: Cell<bool>,
    /// Whether the source refused to dismiss the runner because it may be busy.
    is_removal_refused: Cell<bool>,
    /// Whether the server says that the runner's job is over, without having reported a result.
    has_job_ended: Cell<bool>,
    /// Whether the worker's agent has stopped responding to the cluster.
    is_agent_silent: Cell<bool>,
    /// The last bytes of the runner's output.
    tail: RefCell<Vec<u8>>,
    /// Wakes the lifecycle future when the runner gets a job or a result, or is dismissed.
    wakeup: Notify,
    pub(super) surplus: Stopwatch,
    pub(super) idle: Stopwatch,
    pub(super) needed: Stopwatch,
}

/// How a runner ended.
#[derive(Debug)]
enum RunnerEnd {
    /// The runner exited with this status after running for this long.
    Exited(u8, Duration),
    /// The runner was dismissed because it was not needed.
    Dismissed,
    /// The runner could not be started on its worker.
    NotStarted(String),
    /// The CI server did not register the runner.
    NotRegistered(ServerError),
    /// The runner's lease ended, or the engine abandoned the runner.
    Lost(String),
}

impl Runner {
    pub(super) fn new(wanted: Job) -> Self {
        Self { registration: RefCell::new(Registration { wanted, ..Registration::default() }), ..Self::default() }
    }

    pub(super) fn adopted(mut registration: Registration, lease: Lease) -> Self {
        // Earlier releases recorded a refused removal as an empty job.
        let is_removal_refused = registration.job.take_if(|job| *job == Job::default()).is_some();
        Self {
            is_dismissed: Cell::new(is_removal_refused),
            is_removal_refused: Cell::new(is_removal_refused),
            registration: RefCell::new(registration),
            adopted: Some(lease),
            stage: Cell::new(Stage::Started),
            ..Self::default()
        }
    }

    pub(super) fn stage(&self) -> Stage {
        self.stage.get()
    }

    /// Returns `true` if the runner is running a job, or may be.
    pub(super) fn is_working(&self) -> bool {
        self.stage() == Stage::Started && (self.has_running_job() || self.may_have_job())
    }

    /// Returns `true` if the runner has a known job that is not over.
    pub(super) fn has_running_job(&self) -> bool {
        !self.has_job_ended.get() && self.registration.borrow().job.as_ref().is_some_and(|job| job.result.is_none())
    }

    /// Returns `true` if the source considers the runner busy without having named a job.
    pub(super) fn may_have_job(&self) -> bool {
        self.is_removal_refused.get() && self.registration.borrow().job.is_none()
    }

    pub(super) fn state_without_job(&self) -> State<'static> {
        match self.stage() {
            Stage::Started if self.may_have_job() => State::Busy(""),
            _ if self.is_dismissed.get() || self.is_agent_silent.get() => State::Leaving,
            Stage::Leasing => State::Leasing,
            // A runner that has just exited may have run a job that is still listed as waiting, so it counts as idle.
            Stage::Starting | Stage::Started | Stage::Ending => State::Idle,
            Stage::Returned => State::Leaving,
        }
    }

    /// Asks the runner to shut down. Does nothing if it has a job.
    pub(super) fn dismiss(&self) {
        if self.job().is_none() && !self.is_dismissed.replace(true) {
            self.wakeup.notify_one();
        }
    }

    /// Records the runner's job. A known result is never overwritten, because a poll may return older data.
    pub(super) fn set_job(&self, job: Job) {
        if self.job().is_none_or(|known| known != job && known.result.is_none()) {
            self.registration.borrow_mut().job = Some(job);
            self.wakeup.notify_one();
        }
    }

    pub(super) fn output_tail(&self) -> String {
        let tail = String::from_utf8_lossy(&self.tail.borrow()).split_whitespace().collect::<Vec<_>>().join(" ");
        if tail.is_empty() { "nothing".to_owned() } else { line(&tail).into_owned() }
    }

    fn job(&self) -> Option<Job> {
        self.registration.borrow().job.clone()
    }

    fn snapshot(&self) -> Registration {
        self.registration.borrow().clone()
    }

    async fn dismissed(&self) {
        while !self.is_dismissed.get() {
            self.wakeup.notified().await;
        }
    }
}

impl<S: Source> Engine<S> {
    pub(super) async fn run_runner(&self, runner: Rc<Runner>) {
        let adopted = &runner.adopted;
        let lease = match adopted {
            Some(lease) => Some(lease.clone()),
            None => self.acquire_worker(&runner).await,
        };
        if let Some(lease) = lease {
            // Store the lease so that `remuda logs` and `remuda shell` can find it while the runner lives.
            let stored = LeaseFileGuard::new(lease.key());
            let end = match if adopted.is_some() { Ok(()) } else { self.start(&runner, &lease).await } {
                Ok(()) => self.supervise(&runner, &lease).await,
                Err(end) => end,
            };
            self.finish(&runner, &lease, end).await;
            drop(stored);
            self.unregister(&runner).await;
            self.store.remove(lease.key());
        }
        self.remove(&runner);
    }

    async fn acquire_worker(&self, runner: &Runner) -> Option<Lease> {
        let wanted = runner.snapshot().wanted;
        let mut acquire = Acquire { ttl: Some(LEASE_TTL), wait: ACQUIRE_TIMEOUT, ..self.settings.acquire.clone() };
        acquire.job = cluster_job_id(&wanted).unwrap_or(acquire.job);
        acquire.job_labels = self.labels_of(&wanted);
        acquire.priority = acquire.priority.saturating_add(wanted.priority);
        let error = tokio::select! {
            biased;
            () = runner.dismissed() => return None,
            lease = self.client.acquire(&acquire) => match lease {
                Ok(lease) => {
                    let worker = project::label_value(lease.worker().bare());
                    let name = format!("{}-{:08x}", &worker[..worker.len().min(50)], rand::random::<u32>());
                    runner.registration.borrow_mut().name = name;
                    runner.stage.set(Stage::Starting);
                    return Some(lease);
                }
                Err(error) => error,
            },
        };
        self.back_off(&wanted.group, None);
        tracing::warn!("no worker for {}: {}", job_title(&wanted), line(error.message()));
        if error.is(reasons::JOB_KEY_FENCED.name)
            && let Err(error) = self.source.refuse(&wanted, error.message()).await
        {
            self.log_server_error(&error);
        }
        None
    }

    /// Returns the cluster labels for a job. Labels from `--job-label` override those from the CI system.
    fn labels_of(&self, job: &Job) -> HashMap<String, String> {
        job.labels.clone().into_iter().chain(self.settings.acquire.job_labels.clone()).collect()
    }

    async fn start(&self, runner: &Runner, lease: &Lease) -> Result<(), RunnerEnd> {
        let lost = |failure: Failure| RunnerEnd::Lost(failure.message());
        let not_started = |failure: Failure| RunnerEnd::NotStarted(failure.message());
        self.store.save(lease.key(), &runner.snapshot()).map_err(lost)?;
        let mut watched = lease.clone();
        tokio::select! {
            biased;
            () = runner.dismissed() => return Err(RunnerEnd::Dismissed),
            failure = run::wait_until_lost(&mut watched) => return Err(lost(failure)),
            sent = self.prepare(lease) => sent.map_err(not_started)?,
        }
        let launch = self.source.register(&runner.snapshot()).await.map_err(RunnerEnd::NotRegistered)?;
        let Some(mut launch) = launch else {
            self.forget(&runner.snapshot().wanted);
            return Err(RunnerEnd::Dismissed);
        };
        let job = launch.job.take();
        let (command, env) = self.settings.software.command(launch, &self.settings.env);
        let started = async { self.client.execution(lease.key())?.merging_output().start(command, env, false).await };
        started.await.map_err(|error| not_started(error.into()))?;
        job.into_iter().for_each(|job| self.record_job(runner, job));
        runner.stage.set(Stage::Started);
        Ok(())
    }

    /// Checks that the worker's agent responds, then uploads the runner software. Without the check, later calls would
    /// take a minute to time out.
    async fn prepare(&self, lease: &Lease) -> Result<(), Failure> {
        let execution = self.client.execution(lease.key())?;
        if timeout(LEASE_CHECK_INTERVAL, execution.standing()).await.is_err() {
            return Err(Failure::other("its agent is not reachable from this machine"));
        }
        self.settings.software.send(&self.client, lease).await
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

    /// Supervises a started runner until it ends. Its output is read continuously, because the runner would block
    /// otherwise.
    async fn supervise(&self, runner: &Runner, lease: &Lease) -> RunnerEnd {
        let execution = match self.client.execution(lease.key()) {
            Ok(execution) => execution,
            Err(error) => return RunnerEnd::Lost(error.message().to_owned()),
        };
        let end = tokio::select! {
            end = read_output(runner, &execution) => end,
            end = self.monitor(runner, lease, &execution) => end,
        };
        match end {
            // A runner also exits with an error when someone stops its job, so check whether the lease has ended.
            RunnerEnd::Exited(1.., _) => self.check_lease(lease).await.and_then(Result::err).unwrap_or(end),
            end => end,
        }
    }

    /// Keeps the cluster and the state file up to date, and carries out dismissals. Returns once the runner is removed
    /// or has to be abandoned.
    async fn monitor(&self, runner: &Runner, lease: &Lease, execution: &Execution) -> RunnerEnd {
        let (mut described, mut is_signalled) = (None, false);
        let [since_lease_check, silent, over] = <[Stopwatch; 3]>::default();
        // Keep the job name that the runner queued under, unless it may stay on as an idle runner for any job.
        let expected = Some(runner.snapshot().wanted).filter(|_| self.settings.min_idle == 0);
        let mut removal_retry = Recheck::default();
        let mut job_check = Recheck::default();
        loop {
            let known = runner.snapshot();
            if described.as_ref() != Some(&known) && self.describe(lease, &known, expected.as_ref()).await {
                if let Some(job) = known.job.as_ref().filter(|job| !job.name.is_empty() && job.result.is_none()) {
                    tracing::info!("{} runs on {}", job_title(job), cells::short_name(lease.worker().as_str()));
                }
                if let Err(failure) = self.store.save(lease.key(), &known) {
                    tracing::warn!("{}", failure.message());
                }
                described = Some(known.clone());
            }
            if since_lease_check.held_for(true).is_some_and(|time| time > LEASE_CHECK_INTERVAL) {
                since_lease_check.held_for(false);
                match self.check_lease(lease).await {
                    Some(Ok(standing)) => {
                        runner.is_agent_silent.set(standing.agent_silent);
                        standing.draining.iter().for_each(|_| runner.dismiss());
                    }
                    Some(Err(end)) => return end,
                    None => {}
                }
            }
            let should_dismiss = runner.is_dismissed.get() && known.job.is_none() && !is_signalled;
            if should_dismiss && (!runner.may_have_job() || removal_retry.is_due()) {
                match self.source.dismiss(&known).await {
                    Ok(Dismissal::Removed) => return RunnerEnd::Dismissed,
                    Ok(Dismissal::Signal(signal)) => {
                        is_signalled =
                            matches!(timeout(5 * RETRY_DELAY, execution.signal(signal.as_raw())).await, Ok(Ok(())));
                    }
                    Ok(Dismissal::Busy) => self.note_refused_removal(runner),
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
            let is_known_idle =
                known.job.is_none() && !runner.may_have_job() && self.has_server() && self.is_server_reachable();
            let silence_timeout = if is_known_idle { EXIT_TIMEOUT } else { LEASE_TTL };
            if silent.held_for(runner.is_agent_silent.get()).is_some_and(|time| is_over || time > silence_timeout) {
                return RunnerEnd::Lost("its host does not answer".to_owned());
            }
            if over.held_for(is_over || (is_signalled && is_known_idle)).is_some_and(|time| time > EXIT_TIMEOUT) {
                return RunnerEnd::Lost("it has no work left but did not exit".to_owned());
            }
            let _ = timeout(RETRY_DELAY, runner.wakeup.notified()).await;
        }
    }

    fn note_refused_removal(&self, runner: &Runner) {
        if !runner.is_removal_refused.replace(true) && runner.may_have_job() && self.has_server() {
            let name = runner.snapshot().name;
            tracing::info!("the server reports {name} as busy without naming a job; its removal will be tried again");
        }
    }

    /// Checks a runner's job against the server. Returns the runner's end if it has to be abandoned immediately.
    async fn check_job(&self, runner: &Runner) -> Option<RunnerEnd> {
        let status =
            self.source.job_status(&runner.snapshot()).await.inspect_err(|error| self.log_server_error(error)).ok()?;
        runner.has_job_ended.set(status == JobStatus::Ended);
        if status == JobStatus::Running {
            self.note_working_runner();
        }
        (status == JobStatus::Requeued).then(|| {
            RunnerEnd::NotStarted(format!("it did not take its job in time. Its last output: {}", runner.output_tail()))
        })
    }

    /// Updates the lease's job name and labels in the cluster. Returns `false` if this should be retried.
    async fn describe(&self, lease: &Lease, runner: &Registration, expected: Option<&Job>) -> bool {
        let name = runner
            .job
            .as_ref()
            .or(expected)
            .and_then(cluster_job_id)
            .map_or_else(|| runner.name.clone(), |name| name.to_string());
        let mut labels = runner.job.as_ref().map(|job| self.labels_of(job)).unwrap_or_default();
        labels.insert("runner".to_owned(), runner.name.clone());
        let result = runner.job.as_ref().and_then(|job| job.result);
        labels.extend(result.map(|result| ("job-result".to_owned(), result.as_str().to_owned())));
        // An older cluster rejects this call and keeps the name from the acquire, so only retry transient errors.
        !self.client.describe_job(lease.key(), &name, labels).await.is_err_and(|error| is_transient(&error))
    }

    /// Determines what the runner did, logs it, and returns its worker.
    async fn finish(&self, runner: &Runner, lease: &Lease, end: RunnerEnd) {
        let has_run = runner.stage.replace(Stage::Ending) == Stage::Started && !matches!(end, RunnerEnd::Dismissed);
        let status = if let RunnerEnd::Exited(status, _) = &end { Some(*status) } else { None };
        let had_assigned_job = runner.job().is_some();
        if has_run {
            self.fetch_outcome(runner, status).await;
        }
        let (mut known, is_dismissed) = (runner.snapshot(), runner.is_dismissed.get());
        // Even a successful exit is a failed start if the job that the runner was launched for is still waiting.
        let is_failed_start =
            |status, took| had_assigned_job || (status != 0 && (took < FAILED_START_WINDOW || self.has_server()));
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
            RunnerEnd::Exited(129.., _) if known.job.is_none() && is_dismissed => RunnerEnd::Dismissed,
            end => end,
        };
        // The pool's `faults.exit_codes` treats a status as a verdict on the worker, which only a user-supplied command
        // can intend.
        let status = status.filter(|_| !self.has_server() && !matches!(end, RunnerEnd::Dismissed));
        self.report(runner, lease, &end);
        let has_left_job_waiting = has_run && known.job.is_none();
        // Without a server, a runner that was started may have run a job that nobody has reported.
        let is_unused = known.job.is_none()
            && match end {
                RunnerEnd::Dismissed | RunnerEnd::NotRegistered(_) => true,
                RunnerEnd::NotStarted(_) => status.is_none(),
                RunnerEnd::Exited(..) | RunnerEnd::Lost(_) => !has_run || (self.has_server() && !runner.may_have_job()),
            };
        if !matches!(end, RunnerEnd::Exited(..) | RunnerEnd::Dismissed) {
            known.job.get_or_insert(Job { result: Some(JobResult::Failed), ..Job::default() });
        }
        let mut keep = Duration::ZERO;
        match end {
            RunnerEnd::NotStarted(why) => {
                runner.is_dismissed.set(true);
                keep = FAILED_START_HOLD;
                if has_left_job_waiting
                    && let Err(error) = self.source.start_failed(&known.wanted, &why, self.has_working_runners()).await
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
        tokio::join!(self.describe(lease, &known, None), sleep(keep));
        let return_worker = async || match is_unused {
            true => self.client.return_unused(lease.key()).await,
            false => self.client.begin_return_of(lease.key(), JobOutcome::Success, status).await,
        };
        while let Err(WorkerReturnError::Unfinished { .. }) = return_worker().await {
            sleep(RETRY_DELAY).await;
        }
        self.client.let_go(lease);
        runner.stage.set(Stage::Returned);
        self.changed.notify_one();
    }

    /// Logs and counts how a runner ended, and backs off its group after a failure.
    fn report(&self, runner: &Runner, lease: &Lease, end: &RunnerEnd) {
        let (Registration { name, wanted, job }, worker) =
            (runner.snapshot(), cells::short_name(lease.worker().as_str()));
        self.metrics.ended(matches!(end, RunnerEnd::NotStarted(_)), job.is_some());
        match (end, job) {
            (RunnerEnd::NotStarted(why), _) => {
                let pause = self.back_off(&wanted.group, None).as_secs_f32().ceil();
                tracing::warn!(
                    "{name} did not start on {worker}: {}. Next try in {pause} s",
                    line(why).trim_end_matches('.')
                );
            }
            (RunnerEnd::NotRegistered(error), _) => {
                self.back_off(&wanted.group, error.retry_after);
                self.log_server_error(error);
            }
            (RunnerEnd::Lost(why), job) => {
                self.back_off(&wanted.group, None);
                let job = job.map(|job| format!(" with {}", job_title(&job))).unwrap_or_default();
                tracing::warn!("{name} on {worker} was abandoned{job}: {}", line(why));
            }
            (RunnerEnd::Exited(..), Some(job)) => {
                self.succeeded(&wanted.group);
                let result = job.result.map_or("its result is not known", JobResult::as_str);
                tracing::info!("{} on {worker}: {result}", job_title(&job));
            }
            (RunnerEnd::Exited(status, _), None) if *status != 0 || !runner.is_dismissed.get() => {
                if !self.has_server() {
                    self.succeeded(&wanted.group);
                }
                tracing::info!(
                    "{name} on {worker} has ended with status {status}. Its last output: {}",
                    runner.output_tail()
                );
            }
            (RunnerEnd::Exited(..) | RunnerEnd::Dismissed, _) => tracing::info!("{name} on {worker} has shut down"),
        }
    }

    async fn fetch_outcome(&self, runner: &Runner, status: Option<u8>) {
        // Only wait for a result after a clean exit, because the server takes minutes to notice a crashed runner.
        let deadline = Instant::now() + if status == Some(0) { RESULT_TIMEOUT } else { Duration::ZERO };
        while runner.job().is_none_or(|job| job.result.is_none()) {
            match self.source.outcome(&runner.snapshot(), status).await {
                Ok(Some(job)) => self.record_job(runner, job),
                Ok(None) => {
                    runner.registration.borrow_mut().job = None;
                    return;
                }
                Err(error) => self.log_server_error(&error),
            }
            if Instant::now() >= deadline {
                break;
            }
            if runner.job().is_none_or(|job| job.result.is_none()) {
                let _ = timeout(RETRY_DELAY, runner.wakeup.notified()).await;
            }
        }
        if let Some(job) = runner.registration.borrow_mut().job.as_mut().filter(|_| status != Some(0)) {
            job.result.get_or_insert(JobResult::Failed);
        }
    }

    /// Unregisters the runner, retrying indefinitely. The server may be unreachable, or may still consider a dead
    /// runner busy.
    async fn unregister(&self, runner: &Runner) {
        for failures in 1.. {
            let Err(error) = self.source.unregister(&runner.snapshot()).await else { return };
            if failures == 1 {
                self.log_server_error(&error);
            }
            sleep(backoff_delay(failures).max(error.retry_after.unwrap_or_default())).await;
        }
    }
}

async fn read_output(runner: &Runner, execution: &Execution) -> RunnerEnd {
    let mut attachment = execution.attach();
    while let Some(output) = attachment.next().await {
        match output {
            Ok(Output::Stdout(data) | Output::Stderr(data)) => {
                let mut tail = runner.tail.borrow_mut();
                tail.extend(data);
                let cut = tail.len().saturating_sub(OUTPUT_TAIL_BYTES);
                tail.drain(..cut);
            }
            Ok(Output::Exit(exit)) if !exit.failure.is_empty() => return RunnerEnd::NotStarted(exit.failure),
            Ok(Output::Exit(exit)) => {
                let took = exit.took.and_then(|took| took.try_into().ok()).unwrap_or_default();
                return RunnerEnd::Exited(run::status(&exit), took);
            }
            Ok(Output::Dropped(_)) => {}
            // The job keeps running while its agent is unreachable, so retry.
            Err(error) if is_transient(&error) => sleep(RETRY_DELAY).await,
            Err(error) => return RunnerEnd::Lost(error.message().to_owned()),
        }
    }
    RunnerEnd::Lost("its output has ended without an exit status".to_owned())
}

fn is_transient(error: &remuda_client::Error) -> bool {
    !error.said_by_cluster() || matches!(error.code(), tonic::Code::Unavailable | tonic::Code::DeadlineExceeded)
}

/// Converts a CI job's name into a valid job ID for the cluster, or returns `None` if nothing usable is left.
fn cluster_job_id(job: &Job) -> Option<JobId> {
    let name = job.name.split(|character: char| character.is_control()).collect::<Vec<_>>().join(" ");
    name[..name.floor_char_boundary(128)].trim().parse().ok()
}

/// Formats a job's name and origin for a log message.
fn job_title(job: &Job) -> String {
    let of = crate::jobs::ci_origin(&job.labels.clone().into_iter().collect()).map(|origin| format!(" of {origin}"));
    let name = if job.name.is_empty() { "a job" } else { &job.name };
    line(&format!("{name}{}", of.unwrap_or_default())).into_owned()
}
