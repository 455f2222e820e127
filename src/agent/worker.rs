//! The agent's workers, each driven by its own task.
//!
//! ```text
//!                                                  at most `max_parallel_cleans` at once, plus one idle check:
//!   session ───Input──┐                       ┌──> cleanup::run
//!   execution ──Input─┼─> one task per worker ┼──> the state directory (synced before the next action)
//!   runs, reports ────┘   (state machine)     └──> ReportCleaning, until it gets a response or is superseded
//! ```
//!
//! Only a worker's task (see `task`) touches its [`state::WorkerStateMachine`]. Other code sends it inputs and reads
//! the `WorkerStatus` that it publishes after each step. Cleaning runs and reports are separate tasks that send their
//! outcome back as an input.
//!
//! # Invariants
//!
//! * A cleaning run's task is never aborted. It is cancelled through its token and awaited, and only then is `RunEnded`
//!   sent.
//! * A cleaning slot is held until the run has ended.
//! * An idle check waits only for other idle checks.

use std::collections::BTreeMap;
use std::sync::Arc;

use remuda_wire::v1;
use tokio::sync::{Mutex, MutexGuard, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::host::Distance;
use crate::metrics::Metrics;
use crate::worker::link::Link;
use crate::worker::state::{AssignedLease, Facts, Input, JobFact, JobVerdict, RunPhase};
use crate::worker::state_folder::{StateFolder, WorkerRecord};

mod cleaner;
pub(crate) mod execution;
pub(crate) mod idle;
pub mod link;
pub(crate) mod markers;
pub mod readiness_file;
mod report;
pub(crate) mod session;
mod slots;
mod start;
pub mod state;
pub mod state_folder;
mod task;

use slots::CleaningSlot;
use task::WorkerTask;

pub use cleaner::Cleaner;
pub(crate) use cleaner::HostCleaner;
pub use slots::CleaningSlots;
pub(crate) use start::start_job;

/// A snapshot of a worker's state, which its task publishes for other tasks to read.
#[derive(Clone, Debug, Default)]
pub(crate) struct WorkerStatus {
    /// The worker's persistent state, which is on disk or about to be written.
    pub facts: Facts,
    /// The fencing token and phase of the cleaning run that heartbeats must report, if any.
    pub progress: Option<(u64, RunPhase)>,
    /// Whether a cleaning run has been assigned and its report has not yet received a response.
    pub cleaning: bool,
    /// Whether the assigned cleaning run is delayed for so long that a stopping agent should not wait for it.
    pub postponed: bool,
    /// The active lease, whose holder may run commands.
    pub lease: Option<AssignedLease>,
    /// The most recent lease that was active on this worker. Its holder may read the job's output even after the lease
    /// has ended.
    pub last: Option<AssignedLease>,
}

/// The resources that all workers of an agent share.
pub struct AgentContext {
    /// The state directory, in which each worker's persistent state is saved.
    pub folder: Arc<StateFolder>,
    /// The connection to the replicas.
    pub link: Arc<Link>,
    /// The agent's ID.
    pub agent: String,
    /// The cleaner that performs cleaning runs.
    pub cleaner: Arc<dyn Cleaner>,
    /// The estimator of round-trip time and clock skew to the replicas.
    pub distance: Arc<Distance>,
    /// The limits on concurrent cleaning runs.
    pub slots: CleaningSlots,
    /// The agent's metrics.
    pub metrics: Arc<Metrics>,
    /// The highest session ID that is known to have ended.
    pub ended_session: watch::Sender<u64>,
    /// The latest log revision that the registry's stream of assignments has reached.
    pub watched_revision: watch::Sender<u64>,
    /// The tracker of all tasks that the workers spawn.
    pub tasks: TaskTracker,
    /// A token that is cancelled when the agent stops.
    pub stop: CancellationToken,
}

/// All workers of an agent.
pub struct Workers {
    handles: BTreeMap<String, WorkerHandle>,
    /// Whether any worker has ever passed its checks.
    passed: watch::Sender<bool>,
    idle: idle::IdleWorkers,
    context: Arc<AgentContext>,
}

/// A handle for sending inputs to a worker's task and reading its status.
#[derive(Clone)]
pub struct WorkerHandle {
    /// The worker's full name, `pools/{pool}/workers/{worker}`.
    pub name: String,
    inputs: mpsc::UnboundedSender<WorkerMessage>,
    status: watch::Receiver<WorkerStatus>,
    gate: Arc<Mutex<()>>,
    /// The task that prepares the root file system that the lease's holder has requested. It is kept until its result
    /// has been reported.
    root_preparation: Arc<parking_lot::Mutex<Option<execution::RootPreparation>>>,
    command_count: Arc<parking_lot::Mutex<execution::CommandCount>>,
    entered_commands: Arc<parking_lot::Mutex<execution::EnteredCommands>>,
}

enum WorkerMessage {
    Input(Input),
    SlotGranted {
        run: u64,
        slot: CleaningSlot,
    },
    /// A request to start a command, with a channel for the verdict.
    Admit {
        request: Input,
        reply: oneshot::Sender<JobVerdict>,
    },
}

impl Workers {
    /// Starts a task for each worker, given its name without the pool prefix and its saved state. Must be called within
    /// a tokio runtime.
    pub fn start(workers: Vec<(String, WorkerRecord)>, context: Arc<AgentContext>) -> Arc<Workers> {
        let handles = workers.into_iter().map(|(local, record)| {
            let name = format!("pools/{}/workers/{local}", record.pool);
            let (inputs, received) = mpsc::unbounded_channel();
            let gate = Arc::new(Mutex::new(()));
            let (publish, status) =
                watch::channel(WorkerStatus { facts: record.facts.clone(), ..WorkerStatus::default() });
            let task =
                WorkerTask::new(local, record, Arc::clone(&gate), inputs.downgrade(), publish, Arc::clone(&context));
            context.tasks.spawn(task.run(received));
            (
                name.clone(),
                WorkerHandle {
                    name,
                    inputs,
                    status,
                    gate,
                    root_preparation: Arc::default(),
                    command_count: Arc::default(),
                    entered_commands: Arc::default(),
                },
            )
        });
        let passed = watch::Sender::new(markers::has_passed(context.folder.path()));
        Arc::new(Workers { handles: handles.collect(), passed, idle: idle::IdleWorkers::default(), context })
    }

    /// Returns `true` if any worker has ever passed its checks.
    pub(crate) fn has_passed(&self) -> bool {
        *self.passed.borrow()
    }

    /// Notes the state that the registry reports for a worker, which may show that the worker has passed its checks.
    fn observe_state(&self, state: v1::worker::State) {
        use v1::worker::State;
        if matches!(state, State::Ready | State::Available | State::Busy) && !self.has_passed() {
            self.passed.send_replace(true);
        }
    }

    /// Returns all workers, ordered by name.
    pub fn handles(&self) -> impl Iterator<Item = &WorkerHandle> {
        self.handles.values()
    }

    /// Returns the worker with this full name, if this agent serves it.
    pub fn handle(&self, name: &str) -> Option<&WorkerHandle> {
        self.handles.get(name)
    }

    /// Returns the resources that the workers share.
    pub fn context(&self) -> &Arc<AgentContext> {
        &self.context
    }

    /// Returns the workers whose last receipts are outdated, so that they must be checked again if they are free.
    fn outdated(&self) -> Vec<String> {
        let mut outdated = self.context.cleaner.outdated();
        let unreported = self.handles.keys().filter(|name| self.context.link.has_unreported_route_problem(name));
        outdated.extend(unreported.cloned());

        outdated.sort();
        outdated.dedup();
        outdated
    }

    /// Returns the progress of the cleaning runs that the next heartbeat must report.
    pub fn progress(&self) -> Vec<v1::RunProgress> {
        let progress_of = |handle: &WorkerHandle| {
            let (run, phase) = handle.status.borrow().progress?;
            let phase = match phase {
                RunPhase::Unreported => return None,
                RunPhase::Queued => v1::run_progress::Phase::Queued,
                RunPhase::Started => v1::run_progress::Phase::Started,
            };
            Some(v1::RunProgress { worker: handle.name.clone(), run, phase: phase.into() })
        };
        self.handles().filter_map(progress_of).collect()
    }

    /// Returns the names of the retired workers. The agent lists them in every heartbeat, to confirm that it knows of
    /// their retirement.
    pub fn retired(&self) -> Vec<String> {
        self.handles()
            .filter(|handle| handle.status.borrow().facts.retired.is_some())
            .map(|handle| handle.name.clone())
            .collect()
    }

    /// Returns `true` if any worker is being cleaned.
    pub fn cleaning(&self) -> bool {
        self.handles().any(|handle| handle.status.borrow().cleaning)
    }

    /// Returns `true` if any worker has a cleaning run that a stopping agent should wait for.
    pub(crate) fn cleaning_soon(&self) -> bool {
        self.handles().map(|handle| handle.status.borrow()).any(|status| status.cleaning && !status.postponed)
    }

    /// Cancels all cleaning runs and waits for all of the workers' tasks to end. Jobs keep running.
    pub async fn stop(&self) {
        self.context.stop.cancel();
        self.context.tasks.close();
        self.context.tasks.wait().await;
    }
}

impl WorkerHandle {
    /// Sends an input to the worker's state machine.
    pub(crate) fn send(&self, input: Input) {
        // Sending fails only if the agent is stopping, in which case the input no longer matters.
        let _ = self.inputs.send(WorkerMessage::Input(input));
    }

    /// Returns a receiver of the worker's status updates.
    pub(crate) fn status(&self) -> watch::Receiver<WorkerStatus> {
        self.status.clone()
    }

    /// Acquires the lock that prevents a cleaning run from starting while a job is being started.
    ///
    /// After acquiring it, check again that the lease is still open. A run passes the gate only after the lease has
    /// been closed, so a job either starts before the run, which then stops it, or does not start at all.
    pub(crate) async fn gate(&self) -> MutexGuard<'_, ()> {
        self.gate.lock().await
    }

    /// Asks the worker's state machine whether the lease's main job may start. If so, the job is recorded on disk
    /// before this returns.
    pub(crate) async fn admit_job(&self, JobFact { epoch, boot_id, digest }: JobFact) -> JobVerdict {
        self.admit(Input::JobRequested { epoch, boot_id, digest }).await
    }

    /// Asks the worker's state machine whether a command other than the main job may start under the lease `epoch`. If
    /// so, the fact that the lease has such commands is recorded on disk before this returns.
    pub(crate) async fn admit_execution(&self, epoch: u64, boot_id: String) -> JobVerdict {
        self.admit(Input::ExecutionRequested { epoch, boot_id }).await
    }

    async fn admit(&self, request: Input) -> JobVerdict {
        let (reply, verdict) = oneshot::channel();
        let _ = self.inputs.send(WorkerMessage::Admit { request, reply });
        verdict.await.unwrap_or(JobVerdict::NotYet)
    }
}
