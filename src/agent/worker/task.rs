//! One worker's task: carries out what its state machine wants done, in order.
//!
//! Each input is one step of the machine, whose actions are done before the next input is taken; what takes long (a run, a
//! report, the wait for a slot) is a task of its own and comes back as an input.
//!
//! A cleaning run does not wait for room to write that it was taken on: it is what makes room. It is written before the report, so
//! that no lease can follow the run before. Should the agent die between, its next session gets another run. On a read-only disk
//! nothing waits: no job can start there, and whoever asks for one is to hear why, as the report of a run says it.
//!
//! Invariants
//! * What follows a `Persist` in a step's actions happens only once that is on disk, but for a run on a full disk, and where none can
//!   be written.
//!
//! Never here: decisions, see `state`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_wire::v1;
use tokio::sync::{Mutex, OwnedSemaphorePermit, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::{AgentContext, Message, WorkerStatus, report};
use crate::failpoint;
use crate::worker::state::{Action, AssignedLease, CleaningRun, Facts, Input, JobVerdict, WorkerStateMachine};
use crate::worker::state_folder::{FolderError, WorkerRecord};

/// Pause between tries to write facts, as on a full disk. Nothing else happens to the worker meanwhile.
const PERSIST_PAUSE: Duration = Duration::from_secs(1);

/// One worker's task.
pub(super) struct WorkerTask {
    name: String,
    local: String,
    pool: String,
    machine: WorkerStateMachine,
    lease: Option<AssignedLease>,
    last: Option<AssignedLease>,
    gate: Arc<Mutex<()>>,
    /// Weak, so that the task ends when no other sender is left.
    inputs: mpsc::WeakUnboundedSender<Message>,
    publish: watch::Sender<WorkerStatus>,
    began: Instant,
    wake: Option<u64>,
    /// The facts are not on disk: there was no room for them.
    unsaved: bool,
    /// Ends the wait for a slot.
    waiting: Option<CancellationToken>,
    /// The slot that has just been granted, until a run takes it.
    slot: Option<OwnedSemaphorePermit>,
    run: Option<(u64, CancellationToken)>,
    report: Option<(u64, CancellationToken)>,
    job_answer: Option<oneshot::Sender<JobVerdict>>,
    context: Arc<AgentContext>,
}

impl WorkerTask {
    /// The task of a worker with this record, which does not run yet. It sends to itself through `inputs`.
    pub(super) fn new(
        local: String,
        record: WorkerRecord,
        gate: Arc<Mutex<()>>,
        inputs: mpsc::WeakUnboundedSender<Message>,
        publish: watch::Sender<WorkerStatus>,
        context: Arc<AgentContext>,
    ) -> WorkerTask {
        WorkerTask {
            name: format!("pools/{}/workers/{local}", record.pool),
            local,
            pool: record.pool,
            machine: WorkerStateMachine::new(record.facts),
            lease: None,
            last: None,
            gate,
            inputs,
            publish,
            began: Instant::now(),
            wake: None,
            unsaved: false,
            waiting: None,
            slot: None,
            run: None,
            report: None,
            job_answer: None,
            context,
        }
    }

    /// Runs until the agent stops or no sender is left.
    pub(super) async fn run(mut self, mut received: mpsc::UnboundedReceiver<Message>) {
        let stop = self.context.stop.clone();
        loop {
            let wake = self.wake.map(|at| self.began + Duration::from_millis(at));
            let sleep = async {
                match wake {
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                    None => std::future::pending().await,
                }
            };
            let message = tokio::select! {
                message = received.recv() => message,
                () = sleep => Some(Message::Input(Input::TimerFired)),
                () = stop.cancelled() => None,
            };
            let Some(message) = message else { break };
            self.handle(message).await;
        }
        // Runs and reports are tasks of the tracker, which waits for them.
        for (_, cancel) in self.run.iter().chain(&self.report) {
            cancel.cancel();
        }
        if let Some(waiting) = &self.waiting {
            waiting.cancel();
        }
    }

    async fn handle(&mut self, message: Message) {
        let input = match message {
            Message::Input(input) => input,
            Message::SlotGranted { run, slot } => {
                self.slot = Some(slot);
                Input::SlotGranted { run }
            }
            Message::Admit { asked, answer } => {
                self.job_answer = Some(answer);
                asked
            }
        };
        let now = u64::try_from(self.began.elapsed().as_millis()).expect("an agent does not live that long");
        self.wake = self.wake.filter(|at| *at > now);
        for action in self.machine.step(now, input) {
            if !self.act(action).await {
                return;
            }
        }
        // A slot that no run took goes back.
        self.slot = None;
        self.publish.send_replace(WorkerStatus {
            facts: self.machine.facts().clone(),
            progress: self.machine.progress(),
            cleaning: self.machine.cleaning(),
            lease: self.lease.clone(),
            last: self.last.clone(),
        });
    }

    /// Carries out an action; false when the agent stops and nothing may follow it.
    async fn act(&mut self, action: Action) -> bool {
        match action {
            Action::Persist(facts) => {
                if facts.retired.is_some() {
                    self.context.cleaner.retired(&self.name);
                }
                let cleans = facts.epoch == 0 && facts.retired.is_none();
                return self.persist(facts, cleans).await;
            }
            Action::SetTimer(at) => self.wake = Some(self.wake.map_or(at, |known| known.min(at))),
            Action::Queue { run } => self.queue(run),
            Action::Dequeue { run } => {
                tracing::info!(worker = self.name, run, "cleaning run superseded before it started");
                if let Some(waiting) = self.waiting.take() {
                    waiting.cancel();
                }
            }
            Action::Start(assigned) => self.start(assigned),
            Action::Cancel { run } => {
                tracing::info!(worker = self.name, run, "cleaning run superseded: cancelling it");
                if let Some((_, cancel)) = self.run.as_ref().filter(|(current, _)| *current == run) {
                    cancel.cancel();
                }
            }
            Action::Report { session, run, receipt } => {
                if self.unsaved && !self.persist(self.machine.facts().clone(), false).await {
                    return false;
                }
                self.report(session, run, &receipt);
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
                tracing::info!(worker = self.name, epoch, "lease closed");
                self.lease = None;
            }
            Action::Job { verdict, .. } => {
                if let Some(answer) = self.job_answer.take() {
                    // The caller may have gone; the fact stays written down, and the next call finds the job begun.
                    let _ = answer.send(verdict);
                }
            }
        }
        true
    }

    /// Writes the facts and does not return before they are synced, for what follows relies on them. False when the
    /// agent stops before that. `cleans`: what follows has no lease, and does not wait for room.
    async fn persist(&mut self, facts: Facts, cleans: bool) -> bool {
        let record = WorkerRecord::new(&self.pool, facts);
        while let Err(error) = self.save(&record).await {
            if error.is_read_only() || (cleans && error.is_full()) {
                tracing::warn!(worker = self.name, %error, "cannot write the worker's record yet");
                self.unsaved = true;
                return true;
            }
            tracing::error!(
                worker = self.name,
                %error,
                "cannot write the worker's record: nothing happens to the worker until that works"
            );
            tokio::select! {
                () = tokio::time::sleep(PERSIST_PAUSE) => {}
                () = self.context.stop.cancelled() => return false,
            }
        }
        self.unsaved = false;
        true
    }

    async fn save(&self, record: &WorkerRecord) -> Result<(), FolderError> {
        let (folder, local, record) = (Arc::clone(&self.context.folder), self.local.clone(), record.clone());
        let saved = tokio::task::spawn_blocking(move || folder.save_worker(&local, &record)).await;
        failpoint::hit("agent.facts.after_sync");
        saved.expect("writing a record does not panic")
    }

    fn queue(&mut self, run: u64) {
        let cancel = self.context.stop.child_token();
        self.waiting = Some(cancel.clone());
        let (slots, inputs) = (Arc::clone(&self.context.slots), self.inputs.clone());
        let idle_check_slot = self.machine.is_idle_check(run).then(|| Arc::clone(&self.context.idle_check_slot));
        self.context.tasks.spawn(async move {
            let idle_check_slot = async {
                match idle_check_slot {
                    Some(slot) => slot.acquire_owned().await,
                    None => std::future::pending().await,
                }
            };
            let slot = tokio::select! {
                slot = slots.acquire_owned() => slot.expect("the slots are never closed"),
                slot = idle_check_slot => slot.expect("the slot of idle checks is never closed"),
                () = cancel.cancelled() => return,
            };
            if let Some(inputs) = inputs.upgrade() {
                let _ = inputs.send(Message::SlotGranted { run, slot });
            }
        });
    }

    fn start(&mut self, assigned: CleaningRun) {
        self.waiting = None;
        let slot = self.slot.take().expect("a run is started only when it was granted a slot");
        let cancel = self.context.stop.child_token();
        let (run, name, inputs) = (assigned.run, self.name.clone(), self.inputs.clone());
        self.run = Some((run, cancel.clone()));
        let (cleaner, metrics) = (Arc::clone(&self.context.cleaner), Arc::clone(&self.context.metrics));
        let gate = Arc::clone(&self.gate);
        self.context.tasks.spawn(async move {
            tracing::info!(
                worker = name,
                run,
                attempt = assigned.attempt,
                cause = assigned.cause,
                "cleaning run started"
            );
            metrics.run_began();
            drop(gate.lock().await);
            let began = Instant::now();
            let cleaning = tokio::spawn(cleaner.clean(&name, &assigned, cancel));
            let receipt = cleaning.await.unwrap_or_else(|error| {
                tracing::error!(worker = name, run, %error, "cleaning run stopped because of a bug in the agent");
                None
            });
            let elapsed = began.elapsed();
            metrics.run_ended(&assigned.plan, receipt.as_ref());
            tracing::info!(worker = name, run, ?elapsed, receipt = receipt.is_some(), "cleaning run ended");
            drop(slot);
            if let Some(inputs) = inputs.upgrade() {
                let _ = inputs.send(Message::Input(Input::RunEnded { run, receipt: receipt.map(Arc::new) }));
            }
        });
    }

    fn report(&mut self, session: u64, run: u64, receipt: &Arc<v1::CleaningReceipt>) {
        let cancel = self.context.stop.child_token();
        self.report = Some((run, cancel.clone()));
        let message = v1::ReportCleaningRequest {
            agent_id: self.context.agent.clone(),
            session,
            worker: self.name.clone(),
            run,
            receipt: Some(receipt.as_ref().clone()),
        };
        let (context, inputs) = (Arc::clone(&self.context), self.inputs.clone());
        self.context.tasks.spawn(async move {
            tokio::select! {
                () = report::send(&context, message) => {}
                () = cancel.cancelled() => return,
            }
            if let Some(inputs) = inputs.upgrade() {
                let _ = inputs.send(Message::Input(Input::ReportAnswered { run }));
            }
        });
    }
}
