//! The task that drives one worker's state machine and performs its actions in order.
//!
//! All actions for one input are performed before the next input is read. Slow work, such as a cleaning run, a report
//! or the wait for a slot, runs in a separate task and comes back as an input.
//!
//! On a full disk, a cleaning run starts without waiting for its token to be saved, because cleaning is what frees
//! space. The token is saved before the report, so no lease can follow an unsaved run. If the agent crashes in between,
//! its next session gets a new run. On a read-only disk nothing waits for the write. No job can start there, and both
//! job requests and cleaning reports should show the reason.
//!
//! # Invariants
//!
//! * Actions that follow a `Persist` run only after it has reached the disk, except for a cleaning run on a full disk
//!   and on a read-only disk.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use remuda_wire::v1;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, Span};

use super::{AgentContext, CleaningSlot, WorkerMessage, WorkerStatus, report};
use crate::failpoint;
use crate::worker::state::{Action, AssignedLease, CleaningRun, Facts, Input, JobVerdict, WorkerStateMachine};
use crate::worker::state_folder::{FolderError, WorkerRecord};

/// The delay between attempts to save the worker's record, for example on a full disk. The worker makes no progress in
/// the meantime.
const PERSIST_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The task that owns one worker's state machine.
pub(super) struct WorkerTask {
    name: String,
    local_name: String,
    pool: String,
    machine: WorkerStateMachine,
    lease: Option<AssignedLease>,
    last: Option<AssignedLease>,
    gate: Arc<Mutex<()>>,
    /// A sender for the task's own inputs. It is weak, so that the task ends when all other senders are gone.
    inputs: mpsc::WeakUnboundedSender<WorkerMessage>,
    publish: watch::Sender<WorkerStatus>,
    started_at: Instant,
    timer_deadline: Option<u64>,
    /// Whether the worker's latest persistent state could not be saved because the disk was full or read-only.
    unsaved: bool,
    /// A token that cancels the current wait for permission to start a cleaning run.
    slot_wait: Option<CancellationToken>,
    /// The permit for a cleaning run that was just granted, held until the run starts.
    slot: Option<CleaningSlot>,
    run: Option<(u64, CancellationToken)>,
    /// The tracing span of the latest cleaning run, which also covers its report.
    run_span: Span,
    report: Option<(u64, CancellationToken)>,
    verdict_sender: Option<oneshot::Sender<JobVerdict>>,
    context: Arc<AgentContext>,
}

impl WorkerTask {
    /// Creates the task for a worker without starting it. The task sends messages to itself through `inputs`.
    pub(super) fn new(
        local_name: String,
        record: WorkerRecord,
        gate: Arc<Mutex<()>>,
        inputs: mpsc::WeakUnboundedSender<WorkerMessage>,
        publish: watch::Sender<WorkerStatus>,
        context: Arc<AgentContext>,
    ) -> WorkerTask {
        WorkerTask {
            name: format!("pools/{}/workers/{local_name}", record.pool),
            local_name,
            pool: record.pool,
            machine: WorkerStateMachine::new(record.facts),
            lease: None,
            last: None,
            gate,
            inputs,
            publish,
            started_at: Instant::now(),
            timer_deadline: None,
            unsaved: false,
            slot_wait: None,
            slot: None,
            run: None,
            run_span: Span::none(),
            report: None,
            verdict_sender: None,
            context,
        }
    }

    /// Processes messages until the agent stops or all senders are dropped.
    pub(super) async fn run(mut self, mut received: mpsc::UnboundedReceiver<WorkerMessage>) {
        let stop = self.context.stop.clone();
        loop {
            let timer_deadline = self.timer_deadline.map(|at| self.started_at + Duration::from_millis(at));
            let sleep = async {
                match timer_deadline {
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                    None => std::future::pending().await,
                }
            };

            let message = tokio::select! {
                message = received.recv() => message,
                () = sleep => Some(WorkerMessage::Input(Input::TimerFired)),
                () = stop.cancelled() => None,
            };
            let Some(message) = message else { break };
            self.handle(message).await;
        }

        // Only cancel the run and the report. The task tracker waits for them.
        for (_, cancel) in self.run.iter().chain(&self.report) {
            cancel.cancel();
        }
        if let Some(slot_wait) = &self.slot_wait {
            slot_wait.cancel();
        }
    }

    async fn handle(&mut self, message: WorkerMessage) {
        let input = match message {
            WorkerMessage::Input(input) => input,
            WorkerMessage::SlotGranted { run, slot } => {
                self.slot = Some(slot);
                Input::SlotGranted { run }
            }
            WorkerMessage::Admit { request, reply } => {
                self.verdict_sender = Some(reply);
                request
            }
        };
        let now = u64::try_from(self.started_at.elapsed().as_millis())
            .expect("the agent's uptime in milliseconds fits in a u64");
        self.timer_deadline = self.timer_deadline.filter(|at| *at > now);
        for action in self.machine.step(now, input) {
            if !self.perform(action).await {
                return;
            }
        }
        // Release the slot if no run took it.
        self.slot = None;

        let progress = self.machine.progress();
        let before = self.publish.send_replace(WorkerStatus {
            facts: self.machine.facts().clone(),
            progress,
            cleaning: self.machine.cleaning(),
            postponed: self.machine.is_postponed(now),
            lease: self.lease.clone(),
            last: self.last.clone(),
        });
        if progress.is_some() && progress != before.progress && self.machine.is_progress_urgent() {
            self.context.link.heartbeat_wanted.notify_one();
        }
    }

    /// Performs one action. Returns `false` if the agent is stopping and the remaining actions must be skipped.
    async fn perform(&mut self, action: Action) -> bool {
        match action {
            Action::Persist(facts) => {
                if facts.retired.is_some() {
                    self.context.cleaner.retired(&self.name);
                }
                let is_cleaning = facts.epoch == 0 && facts.retired.is_none();
                return self.persist(facts, is_cleaning).await;
            }
            Action::SetTimer(at) => self.timer_deadline = Some(at),
            Action::Queue { run } => self.queue_cleaning_run(run),
            Action::Dequeue { run } => {
                tracing::info!(worker = self.name, run, "dropping a queued cleaning run that is no longer assigned");
                if let Some(slot_wait) = self.slot_wait.take() {
                    slot_wait.cancel();
                }
            }
            Action::Start(assigned) => self.start_cleaning_run(assigned),
            Action::Cancel { run } => {
                let _entered = self.run_span.enter();
                tracing::info!(worker = self.name, run, "cancelling a cleaning run that is no longer assigned");
                if let Some((_, cancel)) = self.run.as_ref().filter(|(current, _)| *current == run) {
                    cancel.cancel();
                }
            }
            Action::Report { session, run, receipt } => {
                if self.unsaved && !self.persist(self.machine.facts().clone(), false).await {
                    return false;
                }
                self.send_report(session, run, &receipt);
            }
            Action::DropReport { run } => {
                if let Some((_, cancel)) = self.report.take_if(|(current, _)| *current == run) {
                    cancel.cancel();
                }
            }
            Action::OpenLease(lease) => {
                tracing::info!(worker = self.name, epoch = lease.epoch, job = lease.job_id, "lease opened");
                self.last = Some(lease.clone());
                self.lease = Some(lease);
            }
            Action::CloseLease { epoch } => {
                let job = self.lease.take().map(|lease| lease.job_id);
                tracing::info!(worker = self.name, epoch, job, "lease closed");
            }
            Action::Job { verdict, .. } => {
                if let Some(sender) = self.verdict_sender.take() {
                    // The caller may have disconnected. The job stays recorded, so a retry finds it.
                    let _ = sender.send(verdict);
                }
            }
        }
        true
    }

    /// Saves the worker's persistent state, retrying until it is synced, because later actions rely on it. Returns
    /// `false` if the agent stops first.
    ///
    /// Does not wait on a read-only disk, or on a full disk if `is_cleaning` says that no lease depends on the write.
    async fn persist(&mut self, facts: Facts, is_cleaning: bool) -> bool {
        let record = WorkerRecord::new(&self.pool, facts);
        while let Err(error) = self.save(&record).await {
            if error.is_read_only() || (is_cleaning && error.is_full()) {
                tracing::warn!(worker = self.name, %error, "cannot write the worker's record yet");
                self.unsaved = true;
                return true;
            }
            tracing::error!(
                worker = self.name,
                %error,
                "cannot write the worker's record: the worker is stalled until the write succeeds"
            );
            tokio::select! {
                () = tokio::time::sleep(PERSIST_RETRY_DELAY) => {}
                () = self.context.stop.cancelled() => return false,
            }
        }
        self.unsaved = false;
        true
    }

    async fn save(&self, record: &WorkerRecord) -> Result<(), FolderError> {
        let directory = Arc::clone(&self.context.folder);
        let local_name = self.local_name.clone();
        let record = record.clone();
        let saved = tokio::task::spawn_blocking(move || directory.save_worker(&local_name, &record)).await;
        failpoint::hit("agent.facts.after_sync");
        saved.expect("the task that stores the worker's record does not panic")
    }

    fn queue_cleaning_run(&mut self, run_token: u64) {
        let cancel = self.context.stop.child_token();
        self.slot_wait = Some(cancel.clone());
        let context = Arc::clone(&self.context);
        let pool = self.pool.clone();
        let inputs = self.inputs.clone();
        let is_idle_check = self.machine.is_idle_check(run_token);
        let ready = self.machine.assigned_run(run_token).map(|run| context.cleaner.ready(&self.name, run));
        self.context.tasks.spawn(async move {
            let acquire = async {
                OptionFuture::from(ready).await;
                context.slots.acquire(&pool, is_idle_check).await
            };
            let slot = tokio::select! {
                slot = acquire => slot,
                () = cancel.cancelled() => return,
            };
            if let Some(inputs) = inputs.upgrade() {
                let _ = inputs.send(WorkerMessage::SlotGranted { run: run_token, slot });
            }
        });
    }

    fn start_cleaning_run(&mut self, assigned: CleaningRun) {
        self.slot_wait = None;
        let slot = self.slot.take().expect("a run is started only when it was granted a slot");
        let cancel = self.context.stop.child_token();
        let run = assigned.run;
        let name = self.name.clone();
        let inputs = self.inputs.clone();
        self.run = Some((run, cancel.clone()));
        let cleaner = Arc::clone(&self.context.cleaner);
        let metrics = Arc::clone(&self.context.metrics);
        let link = Arc::clone(&self.context.link);
        let gate = Arc::clone(&self.gate);

        // The span has the highest level, so that a log of only warnings and errors still names the job.
        let job = Some(assigned.job_id.as_str()).filter(|job| !job.is_empty());
        self.run_span = tracing::error_span!("cleaning", worker = name, job, run);
        let clean = async move {
            tracing::info!(
                worker = name,
                run,
                attempt = assigned.attempt,
                cause = assigned.cause,
                "cleaning run started"
            );
            metrics.run_began();
            drop(gate.lock().await);
            let started_at = Instant::now();
            let cleaning = tokio::spawn(cleaner.clean(&name, &assigned, cancel).in_current_span());
            let mut receipt = cleaning.await.unwrap_or_else(|error| {
                tracing::error!(worker = name, run, %error, "cleaning run stopped because of a bug in the agent");
                None
            });
            let elapsed = started_at.elapsed();
            metrics.run_ended(&assigned.plan, receipt.as_ref());
            if let Some(receipt) = &mut receipt {
                link.report_route(&name, receipt);
            }
            tracing::info!(worker = name, run, ?elapsed, receipt = receipt.is_some(), "cleaning run ended");
            drop(slot);
            if let Some(inputs) = inputs.upgrade() {
                let _ = inputs.send(WorkerMessage::Input(Input::RunEnded { run, receipt: receipt.map(Arc::new) }));
            }
        };
        self.context.tasks.spawn(clean.instrument(self.run_span.clone()));
    }

    fn send_report(&mut self, session: u64, run_token: u64, receipt: &Arc<v1::CleaningReceipt>) {
        let cancel = self.context.stop.child_token();
        self.report = Some((run_token, cancel.clone()));
        let message = v1::ReportCleaningRequest {
            agent_id: self.context.agent.clone(),
            session,
            worker: self.name.clone(),
            run: run_token,
            receipt: Some(receipt.as_ref().clone()),
        };
        let context = Arc::clone(&self.context);
        let inputs = self.inputs.clone();
        let span = self.run_span.clone();
        self.context.tasks.spawn(async move {
            let input = tokio::select! {
                input = report::send_report(&context, message).instrument(span) => input,
                () = cancel.cancelled() => return,
            };
            if let Some(inputs) = inputs.upgrade() {
                let _ = inputs.send(WorkerMessage::Input(input));
            }
        });
    }
}
