//! The state of one CI runner, which is shared between the future that manages the runner and the autoscaling loop.
//!
//! `lifecycle` drives a runner through the phases in `start`, `monitor` and `finish`.

mod describe;
mod finish;
mod lifecycle;
mod monitor;
mod output;
mod start;

use std::cell::{Cell, OnceCell, RefCell};
use std::time::Duration;

use remuda_client::Lease;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::plan::RunnerState;
use crate::source::{CiJob, JobResult, RunnerRegistration};
pub(crate) use lifecycle::should_retry;
use output::RunnerOutput;

/// How long a runner must stay up to count as having started successfully. This is used when no CI server confirms that
/// the runner took a job.
pub(crate) const FAILED_START_WINDOW: Duration = Duration::from_secs(10);

/// A runner's position in its lifecycle.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RunnerStage {
    #[default]
    Leasing,
    Starting,
    Started,
    Ending,
    Returned,
}

/// Measures how long a condition has held continuously across repeated checks.
#[derive(Debug, Default)]
pub(crate) struct ConditionTimer(Cell<Option<Instant>>);

impl ConditionTimer {
    /// Records whether the condition holds now. Returns how long it has held, or `None` if it does not.
    pub(crate) fn update_and_get_duration(&self, holds: bool) -> Option<Duration> {
        self.0.set(holds.then(|| self.0.get().unwrap_or_else(Instant::now)));
        self.0.get().map(|since| since.elapsed())
    }
}

/// The state of one CI runner, shared between the future that manages the runner and the autoscaling loop.
#[derive(Debug, Default)]
pub(crate) struct Runner {
    pub(crate) registration: RefCell<RunnerRegistration>,
    /// The runner's lease, which also identifies its state file. It is set once the runner has a worker.
    pub(crate) lease: OnceCell<Lease>,
    stage: Cell<RunnerStage>,
    is_dismissed: Cell<bool>,
    /// Whether an attempt to remove the runner was refused because it may be running a job.
    is_removal_refused: Cell<bool>,
    /// Whether the CI server says that the runner's job is over, without having reported a result.
    has_job_ended: Cell<bool>,
    /// Whether the worker's agent has stopped responding to the cluster.
    is_agent_silent: Cell<bool>,
    /// Whether the runner could not start because the agent of its worker did not respond.
    is_agent_unreachable: Cell<bool>,
    output: RefCell<RunnerOutput>,
    /// The job result that the runner has printed. It overrides the CI server's, which may be premature.
    printed_result: Cell<Option<JobResult>>,
    /// Wakes the future that manages this runner when it gets a job or a result, or is asked to shut down.
    wakeup: Notify,
    pub(crate) surplus: ConditionTimer,
    pub(crate) idle: ConditionTimer,
    pub(crate) needed: ConditionTimer,
    pub(crate) spare: ConditionTimer,
}

impl Runner {
    pub(crate) fn new(wanted: CiJob) -> Self {
        Self {
            registration: RefCell::new(RunnerRegistration { wanted, ..RunnerRegistration::default() }),
            ..Self::default()
        }
    }

    pub(crate) fn adopted(registration: RunnerRegistration, lease: Lease) -> Self {
        Self {
            is_dismissed: Cell::new(
                registration.is_signalled || (registration.is_foreign && registration.job.is_none()),
            ),
            registration: RefCell::new(registration),
            lease: OnceCell::from(lease),
            stage: Cell::new(RunnerStage::Started),
            ..Self::default()
        }
    }

    pub(crate) fn stage(&self) -> RunnerStage {
        self.stage.get()
    }

    /// Returns `true` if the runner is running a job, or may be.
    pub(crate) fn is_working(&self) -> bool {
        self.stage() == RunnerStage::Started && (self.has_running_job() || self.may_have_job())
    }

    /// Returns `true` if the runner has a known job that is not over.
    pub(crate) fn has_running_job(&self) -> bool {
        !self.has_job_ended.get() && self.registration.borrow().job.as_ref().is_some_and(|job| job.result.is_none())
    }

    /// Returns `true` if the CI system considers the runner busy but has not said which job it is running.
    pub(crate) fn may_have_job(&self) -> bool {
        self.is_removal_refused.get() && self.registration.borrow().job.is_none()
    }

    pub(crate) fn state_without_job(&self) -> RunnerState<'static> {
        match self.stage() {
            RunnerStage::Started if self.may_have_job() => RunnerState::Busy(""),
            _ if self.is_dismissed.get() || self.is_agent_silent.get() => RunnerState::Leaving,
            RunnerStage::Leasing => RunnerState::Leasing,
            // A runner that has just exited may have run a job that is still listed as waiting, so it counts as idle.
            RunnerStage::Starting | RunnerStage::Started | RunnerStage::Ending => RunnerState::Idle,
            RunnerStage::Returned => RunnerState::Leaving,
        }
    }

    /// Asks the runner to shut down. Does nothing if it has a job.
    pub(crate) fn dismiss(&self) {
        if self.job().is_none() && !self.is_dismissed.replace(true) {
            self.wakeup.notify_one();
        }
    }

    /// Records the runner's job and returns `true` if that changed anything. Only another result replaces a known
    /// one, because a poll may return older data.
    pub(crate) fn set_job(&self, job: CiJob) -> bool {
        let is_new = self.job().is_none_or(|known| known != job && (known.result.is_none() || job.result.is_some()));
        if is_new {
            self.registration.borrow_mut().job = Some(job);
            self.wakeup.notify_one();
        }
        is_new
    }

    pub(crate) fn output_tail(&self) -> String {
        self.output.borrow().quote()
    }

    /// Records a result that the runner has printed. A success never replaces another result.
    fn set_printed_result(&self, result: JobResult) {
        if result != JobResult::Succeeded || self.printed_result.get().is_none() {
            self.printed_result.set(Some(result));
        }
    }

    fn job(&self) -> Option<CiJob> {
        self.registration.borrow().job.clone()
    }

    fn snapshot(&self) -> RunnerRegistration {
        self.registration.borrow().clone()
    }

    async fn wait_until_dismissed(&self) {
        while !self.is_dismissed.get() {
            self.wakeup.notified().await;
        }
    }
}
