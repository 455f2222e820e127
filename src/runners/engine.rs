//! The autoscaling engine's control loop, which polls the CI server, starts missing runners and shuts down surplus
//! ones. `runner/` handles the lifecycle of each runner.
//!
//! # Invariants
//!
//! * While the server is unreachable, no runner is started and none is considered surplus.
//! * A runner that has a job is never stopped for the engine's convenience.
//! * Only unfinished jobs that the server has identified reduce its count of waiting jobs. A stuck runner therefore
//!   cannot keep a later job from getting a runner.
//! * A failure in one group, such as a repository whose job key is blocked, pauses only that group.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::marker::PhantomData;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use remuda_client::{CallOptions, Client, LeaseKey};
use remuda_daemon::display::{format_count, short_name};
use remuda_daemon::escape::line;
use remuda_daemon::notify;
use remuda_wire::v1::{GetJobRequest, GetPoolRequest, Pool};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::error::Error;
use crate::frontend::Frontend;
use crate::http::CiServerError;
use crate::metrics::RunnerMetrics;
use crate::plan::{RunnerState, RunnerSummary, plan_scaling};
use crate::runner::{ConditionTimer, FAILED_START_WINDOW, Runner, RunnerStage, should_retry};
use crate::settings::EngineSettings;
use crate::source::{CiJob, CiSystem, PollRequest, PolledJobs, RunnerRegistration};
use crate::store::StateStore;

/// The interval at which the number of runners is adjusted to the waiting jobs when nothing else triggers it.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between reads of the pool.
const POOL_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long before its lease expires a runner is taken over from a command with other settings.
const RESCUE_MARGIN: Duration = Duration::from_secs(30);
/// The maximum backoff after repeated failures.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// How long a runner may stay idle before it is replaced. Idle time counts against the maximum lease duration and so
/// leaves less for the job. An old runner may also have outdated software.
const MAX_IDLE_TIME: Duration = Duration::from_secs(10 * 60);
/// How long a runner has to take a waiting job before it is replaced. When two runners ask Gitea 1.25 for the same job,
/// the loser may not be offered another until a new job is queued. GitHub's runners are also known to miss jobs.
const JOB_PICKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the runner software is assumed to work after any runner was last seen running a job. Running jobs are
/// checked more often than this.
const RECENT_SUCCESS_WINDOW: Duration = Duration::from_secs(60);
/// The timeout for each step of a shutdown: first waiting for idle runners to exit or for the last runners to be
/// unregistered, and then notifying the CI server.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the CI server's first response before telling systemd that the service is ready. A server
/// refuses a wrong token at once, but may hold a valid poll open.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct AutoscalingEngine<S, F> {
    pub(crate) client: Client,
    pub(crate) source: S,
    pub(crate) settings: EngineSettings,
    pub(crate) store: StateStore,
    pub(crate) metrics: RunnerMetrics,
    runners: RefCell<Vec<Rc<Runner>>>,
    /// The jobs that the CI server reported in the last poll, or `None` while it is unreachable.
    demand: RefCell<Option<PolledJobs>>,
    /// The IDs of the jobs that runners have taken since the current poll of the CI server began. The poll's response
    /// may still list them as waiting.
    taken_during_poll: RefCell<HashSet<String>>,
    /// The backoff state of each group of interchangeable jobs: its number of consecutive failures, and the time until
    /// which no runner is started for it.
    paused: RefCell<HashMap<String, (u32, Instant)>>,
    /// The time at which a runner was last known to be running a job.
    last_success: Cell<Option<Instant>>,
    /// The pool as of its last successful read.
    pub(crate) pool: RefCell<Pool>,
    stopping: Cell<Option<Instant>>,
    /// During a shutdown, measures the time since the last runner returned its worker.
    all_returned: ConditionTimer,
    /// Wakes the control loop so that it adjusts the number of runners immediately.
    pub(crate) changed: Notify,
    frontend: PhantomData<F>,
}

/// Returns the backoff after `failures` consecutive failures. It starts at one second and doubles up to a limit.
pub(crate) fn backoff_delay(failures: u32) -> Duration {
    Duration::from_secs(1 << failures.saturating_sub(1).min(8)).min(MAX_BACKOFF)
}

impl<S: CiSystem, F: Frontend> AutoscalingEngine<S, F> {
    pub(crate) async fn new(client: Client, source: S, settings: EngineSettings) -> Result<Self, Error> {
        let identity = format!("{}\n{}\n{}", source.identity(), settings.acquire.pool, settings.acquire.selector);
        let store = StateStore::open::<F>(settings.state_dir.as_deref(), &identity)?;
        let metrics = RunnerMetrics::default();
        if let Some(address) = settings.admin {
            metrics.serve(address, client.clone(), settings.pool.clone()).await?;
        }
        Ok(Self {
            client,
            source,
            settings,
            store,
            metrics,
            runners: RefCell::default(),
            demand: RefCell::default(),
            taken_during_poll: RefCell::default(),
            paused: RefCell::default(),
            last_success: Cell::default(),
            pool: RefCell::default(),
            stopping: Cell::default(),
            all_returned: ConditionTimer::default(),
            changed: Notify::new(),
            frontend: PhantomData,
        })
    }

    /// Runs the control loop until `stop` is cancelled. Fails if the CI server rejects the URL or token at startup.
    pub(crate) async fn run(&self, stop: &CancellationToken) -> Result<(), Error> {
        if let Some(limitation) = self.source.program().limitation {
            tracing::warn!("{}; {}", line(&limitation.detail), limitation.remedy);
        }

        let orphans = StateStore::find_orphans::<F>();
        let mut rescues: FuturesUnordered<_> =
            orphans.into_iter().map(|(directory, key)| self.rescue_orphan(directory, key)).collect();

        let mut lifecycles = FuturesUnordered::new();
        for (key, registration) in self.store.load::<F>() {
            if self.is_from_another_cluster(&key).await {
                tracing::warn!(
                    "{} was left running in another cluster. To take it over, run this command there within 5 minutes. \
                     Otherwise, delete {}",
                    line(&registration.name),
                    self.store.runner_path(&key).display()
                );
                continue;
            }

            lifecycles.push(self.run_runner(self.adopt(key, registration)));
        }

        self.read_pool().await;
        let mut watching = pin!(async {
            loop {
                sleep(POOL_CHECK_INTERVAL).await;
                self.read_pool().await;
            }
        });
        let mut polling = pin!(self.poll());
        let started_at = Instant::now();
        while !self.is_shutdown_complete() {
            if self.demand.borrow().is_some() || started_at.elapsed() >= FIRST_RESPONSE_TIMEOUT {
                notify::ready();
            }

            lifecycles.extend(self.reconcile().into_iter().map(|job| self.run_runner(Runner::new(job))));
            tokio::select! {
                refusal = &mut polling => return Err(refusal.into()),
                Some(()) = lifecycles.next() => {}
                Some(rescued) = rescues.next() => lifecycles.extend(rescued.map(|runner| self.run_runner(runner))),
                () = &mut watching => {}
                () = self.changed.notified() => {}
                () = sleep(RECONCILE_INTERVAL) => {}
                () = stop.cancelled(), if self.stopping.get().is_none() => self.begin_shutdown(),
            }
        }
        // Allow time for abandoned acquires to be cancelled in the background.
        let (closed, ()) =
            tokio::join!(timeout(SHUTDOWN_TIMEOUT, self.source.close(&self.store)), sleep(F::CANCEL_GRACE_PERIOD));
        if let Ok(Err(error)) = closed {
            self.log_server_error(&error);
        }
        if let left @ 1.. = self.count_runners(|runner| runner.stage() != RunnerStage::Returned) {
            tracing::info!(
                "left running: {}; restart this command within 5 minutes to take them over",
                format_count(left, "runner")
            );
        }
        for lease in self.runners.borrow().iter().filter_map(|runner| runner.lease.get()) {
            self.client.stop_renewing(lease);
        }
        Ok(())
    }

    /// Returns `true` if this cluster neither granted a lease nor knows its job. The secret alone does not tell,
    /// because a cluster that was restored from a backup has a new ID.
    async fn is_from_another_cluster(&self, key: &LeaseKey) -> bool {
        let request = GetJobRequest { worker: key.worker.to_string(), epoch: key.epoch, read: None };
        self.client.request(request).await.is_err_and(|error| {
            error.code() == tonic::Code::NotFound
                && error.fact("cluster_id").is_some_and(|cluster| !key.secret.is_for_cluster(cluster))
        })
    }

    /// Takes over a runner from the state directory of a command with other settings. That may be another service,
    /// which must get the time to come back, so this waits until the lease is about to expire. Returns `None` if the
    /// lease ends first.
    async fn rescue_orphan(&self, directory: PathBuf, key: LeaseKey) -> Option<Runner> {
        while !F::owns_default_state_directory() {
            let remaining = match self.client.lease(&key.worker).await {
                Ok(lease) if lease.epoch == key.epoch => Duration::try_from(lease.remaining?).ok()?,
                Err(error) if should_retry(&error) => RESCUE_MARGIN,
                Ok(_) | Err(_) => return None,
            };
            if remaining < RESCUE_MARGIN {
                break;
            }
            sleep(remaining.saturating_sub(RESCUE_MARGIN).max(POOL_CHECK_INTERVAL)).await;
        }

        if self.is_from_another_cluster(&key).await {
            return None;
        }

        let other = StateStore::open_unused(directory)?;
        let (key, registration) = other.load::<F>().into_iter().find(|(stored, _)| *stored == key)?;
        tracing::info!(
            "taking over {}, which a command with other settings has left running",
            line(&registration.name)
        );
        other.remove(&key);
        // If the runner is idle, it has the other command's pool and variables, so it must be replaced.
        let runner = self.adopt(key, RunnerRegistration { pool_generation: 0, ..registration });
        self.save_runner(&runner);
        Some(runner)
    }

    fn adopt(&self, key: LeaseKey, mut registration: RunnerRegistration) -> Runner {
        let is_other_source = registration.source.as_ref().is_some_and(|source| *source != self.source.identity());
        registration.is_foreign = is_other_source && self.has_ci_server();
        Runner::adopted(registration, self.client.hold(key))
    }

    /// Adds a runner to the list, and returns the future that manages it until it has been removed again.
    fn run_runner(&self, runner: Runner) -> impl Future<Output = ()> {
        let runner = Rc::new(runner);
        self.runners.borrow_mut().push(Rc::clone(&runner));
        async move {
            self.run_lifecycle(&runner).await;
            self.runners.borrow_mut().retain(|other| !Rc::ptr_eq(other, &runner));
        }
    }

    fn count_runners(&self, predicate: impl Fn(&Runner) -> bool) -> usize {
        self.runners.borrow().iter().filter(|runner| predicate(runner)).count()
    }

    fn begin_shutdown(&self) {
        self.stopping.set(Some(Instant::now()));
        match self.count_runners(Runner::is_working) {
            jobs @ 1.. if self.settings.drain => tracing::info!("stopping after {}", format_count(jobs, "job")),
            _ => tracing::info!("stopping"),
        }
    }

    fn is_shutdown_complete(&self) -> bool {
        let Some(since) = self.stopping.get() else { return false };
        if !self.settings.drain {
            return since.elapsed() > SHUTDOWN_TIMEOUT || self.count_runners(|runner| !runner.is_working()) == 0;
        }

        let are_all_returned = self.count_runners(|runner| runner.stage() != RunnerStage::Returned) == 0;
        let unregistering_for = self.all_returned.update_and_get_duration(are_all_returned);
        // After the timeout, stop waiting for runners to be unregistered. The next start will unregister them.
        self.runners.borrow().is_empty() || unregistering_for.is_some_and(|time| time > SHUTDOWN_TIMEOUT)
    }

    /// Asks the runners that are not needed to shut down, and returns the jobs that need a new runner.
    fn reconcile(&self) -> Vec<CiJob> {
        let all = self.runners.borrow();
        let demand = self.demand.borrow();
        let runners: Vec<_> = all.iter().filter(|runner| runner.stage() != RunnerStage::Returned).collect();
        let registrations: Vec<_> = runners.iter().map(|runner| runner.registration.borrow()).collect();
        let seen = runners.iter().zip(&registrations).map(|(runner, registration)| RunnerSummary {
            wanted: &registration.wanted,
            state: registration
                .job
                .as_ref()
                .map_or_else(|| runner.state_without_job(), |job| RunnerState::Busy(&job.id)),
        });
        let seen: Vec<RunnerSummary> = seen.collect();

        let is_stopping = self.stopping.get().is_some();
        self.metrics.update(&seen);
        self.metrics.readiness.set_polling(demand.is_some() && !is_stopping);
        if is_stopping {
            runners.iter().for_each(|runner| runner.dismiss());
        }
        let Some(demand) = demand.as_ref().filter(|_| !is_stopping) else { return Vec::new() };

        // Without a server, the count is the desired number of runners, whether or not they have a job.
        let running =
            runners.iter().filter(|one| one.has_running_job() || (!self.has_ci_server() && one.may_have_job()));
        let unknown =
            demand.counted.saturating_sub(running.filter(|one| !one.registration.borrow().is_foreign).count());
        self.metrics.set_waiting_jobs(demand.waiting.len() + unknown);
        let any = std::iter::repeat_n(&demand.any, unknown + self.settings.min_idle);
        let waiting: Vec<&CiJob> = demand.waiting.iter().chain(any).collect();

        let now = Instant::now();
        let mut paused = self.paused.borrow_mut();
        paused.retain(|_, (_, until)| now < *until + 5 * MAX_BACKOFF);
        let is_paused = |group: &str| paused.get(group).is_some_and(|(_, until)| now < *until);
        let plan = plan_scaling(&waiting, &seen, self.settings.max.unwrap_or(usize::MAX), is_paused);

        let surplus: HashSet<usize> = plan.surplus.into_iter().collect();
        // Without a server, there is no evidence that any job is waiting.
        let is_known = unknown > 0 && self.has_ci_server();
        let needed: HashSet<&str> = demand.waiting.iter().map(|job| &*job.group).collect();
        for (index, (runner, seen)) in runners.iter().zip(&seen).enumerate() {
            let is_surplus = surplus.contains(&index);
            let has_work = !is_surplus && (is_known || needed.contains(&*seen.wanted.group));
            self.dismiss_if_unneeded(runner, seen.state, is_surplus, has_work);
        }

        plan.missing.into_iter().cloned().collect()
    }

    fn dismiss_if_unneeded(&self, runner: &Runner, state: RunnerState, is_surplus: bool, has_work: bool) {
        let is_idle = state == RunnerState::Idle;
        let surplus_for = runner.surplus.update_and_get_duration(is_surplus);
        let is_over =
            surplus_for.is_some_and(|time| state == RunnerState::Leasing || time >= self.settings.idle_timeout);
        // A lease keeps its root and isolation, so a job must not start under one from before the pool's last change.
        let is_outdated = is_idle && runner.registration.borrow().pool_generation < self.pool.borrow().generation;
        if is_over || is_outdated || runner.idle.update_and_get_duration(is_idle) > Some(MAX_IDLE_TIME) {
            runner.dismiss();
        }

        let is_listening = is_idle && runner.stage() == RunnerStage::Started;
        // While no job waits, a runner that stays up is the only evidence that earlier failures are over.
        if runner
            .spare
            .update_and_get_duration(is_listening && !has_work)
            .is_some_and(|time| time > FAILED_START_WINDOW)
        {
            self.metrics.readiness.set_runners_failing(false);
        }

        if runner.needed.update_and_get_duration(is_listening && has_work).is_some_and(|time| time > JOB_PICKUP_TIMEOUT)
        {
            self.record_failing_runner();
            let (name, output) = (&runner.registration.borrow().name, runner.output_tail());
            tracing::warn!("{name} has not taken the waiting job and is being replaced. Its last output: {output}");
            runner.dismiss();
        }
    }

    /// Pauses the starting of runners for a group of interchangeable jobs after a failure, and returns the remaining
    /// delay. Failures during a pause do not extend it.
    pub(crate) fn back_off(&self, group: &str, at_least: Option<Duration>) -> Duration {
        let now = Instant::now();
        let mut paused = self.paused.borrow_mut();
        let (failures, until) = paused.entry(group.to_owned()).or_insert((0, now));
        if now >= *until {
            *failures += 1;
            *until = now + backoff_delay(*failures).max(at_least.unwrap_or_default());
        }
        *until - now
    }

    /// Clears the failure count of a group of interchangeable jobs. Call this when one of its runners has taken a job,
    /// not when it has merely started.
    pub(crate) fn reset_backoff(&self, group: &str) {
        self.paused.borrow_mut().remove(group);
        self.record_working_runner();
    }

    pub(crate) fn record_working_runner(&self) {
        self.last_success.set(Some(Instant::now()));
        self.metrics.readiness.set_runners_failing(false);
    }

    /// Makes `/readyz` fail after a runner could not start or take its job, unless other runners are working.
    pub(crate) fn record_failing_runner(&self) {
        if !self.has_working_runners() {
            self.metrics.readiness.set_runners_failing(true);
        }
    }

    /// Returns `true` if any runner has recently been seen running a job.
    pub(crate) fn has_working_runners(&self) -> bool {
        self.last_success.get().is_some_and(|time| time.elapsed() < RECENT_SUCCESS_WINDOW)
    }

    /// Removes a job from the list of jobs that wait for a runner, and keeps a poll of the CI server that is already in
    /// flight from adding it back.
    pub(crate) fn remove_waiting_job(&self, job: &CiJob) {
        if job.id.is_empty() {
            return;
        }
        self.taken_during_poll.borrow_mut().insert(job.id.clone());
        if let Some(demand) = self.demand.borrow_mut().as_mut() {
            demand.waiting.retain(|other| other.id != job.id);
        }
    }

    /// Records which job a runner has taken. It is saved to the runner's state file immediately, because the CI server
    /// may not report it again after this process restarts.
    pub(crate) fn record_job(&self, runner: &Runner, job: CiJob) {
        self.remove_waiting_job(&job);
        if runner.set_job(job) {
            self.save_runner(runner);
        }
        self.changed.notify_one();
    }

    /// Updates a runner's state file. A failure is only logged, because the runner works without it.
    pub(crate) fn save_runner(&self, runner: &Runner) {
        if let Some(lease) = runner.lease.get()
            && let Err(error) = self.store.save::<F>(lease.key(), &runner.registration.borrow())
        {
            tracing::warn!("{error}");
        }
    }

    /// Returns `true` if there is a CI server that reports jobs. With `remuda runners command` there is none, and
    /// nothing is known about a runner's job.
    pub(crate) fn has_ci_server(&self) -> bool {
        self.source.has_ci_server()
    }

    /// Returns `true` if the last poll of the CI server succeeded.
    pub(crate) fn is_server_reachable(&self) -> bool {
        self.demand.borrow().is_some()
    }

    pub(crate) fn log_server_error(&self, error: &CiServerError) {
        self.metrics.record_server_error(error);
        tracing::warn!("{}", line(&error.message));
    }

    /// Polls the CI server for jobs forever. Returns only if the server rejects a request before any poll has
    /// succeeded, when the user is still there to fix the options.
    async fn poll(&self) -> CiServerError {
        let mut failures = 0;
        let mut has_answered = false;
        let mut is_connected = false;

        loop {
            let polled = async {
                if !is_connected {
                    self.source.connect().await?;
                    is_connected = true;
                }
                let workers = crate::plan::capacity(&self.pool.borrow());
                let capacity = if self.stopping.get().is_some() { 0 } else { self.settings.max.unwrap_or(workers) };
                self.taken_during_poll.borrow_mut().clear();
                self.source.poll(PollRequest { capacity, runners: self.registrations(), store: &self.store }).await
            };

            match polled.await {
                Ok(demand) => {
                    if !std::mem::replace(&mut has_answered, true) || failures > 0 {
                        let pool = short_name(&self.settings.pool);
                        tracing::info!("ready: {} run in pool {pool}", line(&self.source.describe_jobs()));
                    }
                    failures = 0;
                    self.apply_polled_jobs(demand);
                }
                Err(error) if error.is_refusal && !has_answered => return error,
                Err(error) => {
                    failures += 1;
                    self.log_server_error(&error);
                    self.demand.replace(None);
                    // Keep the backoff short for an unavailable server, because its jobs will be waiting when it is
                    // back.
                    let pause = backoff_delay(if error.is_refusal { failures } else { failures.min(4) });
                    sleep(pause.max(error.retry_after.unwrap_or_default())).await;
                }
            }
        }
    }

    fn registrations(&self) -> Vec<RunnerRegistration> {
        let runners = self.runners.borrow();
        let started = runners.iter().filter(|runner| runner.stage() == RunnerStage::Started);
        started.map(|runner| runner.registration.borrow().clone()).filter(|runner| !runner.is_foreign).collect()
    }

    fn apply_polled_jobs(&self, mut demand: PolledJobs) {
        let taken = std::mem::take(&mut demand.taken);
        demand.waiting.retain(|job| !self.taken_during_poll.borrow().contains(&job.id));
        self.demand.replace(Some(demand));
        let by_name = |runner: &Rc<Runner>| (runner.registration.borrow().name.clone(), Rc::clone(runner));
        let runners: HashMap<_, _> = self.runners.borrow().iter().map(by_name).collect();
        for (name, job) in taken.into_iter().filter(|(name, _)| !name.is_empty()) {
            let Some(runner) = runners.get(&name) else { continue };
            if runner.registration.borrow().job.is_none() {
                self.reset_backoff(&runner.registration.borrow().wanted.group);
            }
            self.record_job(runner, job);
        }
        self.changed.notify_one();
    }

    async fn read_pool(&self) {
        let request = GetPoolRequest { name: self.settings.pool.clone(), read: None };
        if let Ok(response) = self.client.request_with(CallOptions::once(POOL_CHECK_INTERVAL), request).await {
            self.pool.replace(response.answer.pool.unwrap_or_default());
        }
    }
}
