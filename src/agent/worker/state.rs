//! The state machine that decides what the agent starts, cancels and reports for one worker.
//!
//! Assignments, finished cleaning runs, report responses and job requests are passed to [`WorkerStateMachine::step`] as
//! [`Input`]s. It returns the [`Action`]s to perform, in order. This module uses no I/O, async code, clocks or
//! randomness. Time is an argument, so the simulation drives exactly the code that the agent runs.
//!
//! ```text
//!   session ──Assigned─────> ┌─────────┐ ──Persist, Queue, Start, Cancel──> task
//!   task ──RunEnded────────> │ machine │ ──Report, DropReport─────────────> report
//!   report ──ReportAnswered> └─────────┘ ──OpenLease, CloseLease, Job─────> execution
//!
//!   a run:  Idle ─> Delayed ─> Queued ─> Running ─> Reporting ─> Idle
//!                              (superseded: Running ─> Cancelling ─> Idle)
//!                              (reported too early: Reporting ─> Delayed)
//! ```
//!
//! Lease epochs and run tokens come from one increasing counter, so a single comparison tells which is newer. An agent
//! that acted on a stale assignment could wipe a worker that is Busy again. The invariants below prevent that.
//!
//! # Invariants
//!
//! * A run is started only if its token is above every token seen for the worker, even across restarts. `seen` is
//!   synced (`Persist`) before the run is queued or, on a full disk, before it is reported.
//! * Between `Start` and the matching `RunEnded`, no other run starts, no lease is opened and no job is admitted.
//! * An assignment is accepted only from the current session, at or after the session's first revision.
//! * A report carries the session in which its run was assigned. A new session drops the report.
//! * An assignment that this version does not understand is ignored. It starts nothing and ends nothing.

use std::sync::Arc;

use remuda_wire::v1;

mod action;
mod assignment;
mod facts;
mod input;
#[cfg(test)]
mod random;
#[cfg(test)]
mod tests;

pub use action::{Action, JobVerdict};
pub use assignment::{AssignedLease, Assignment, AssignmentKind, CleaningRun, RunPhase};
pub use facts::{ExecutionsFact, Facts, JobFact, ObligationsFact};
pub use input::Input;

/// A time in milliseconds on a monotonic clock with an arbitrary origin.
pub type Millis = u64;

/// The delay before retrying a cleaning run that ended without a receipt because its task failed. It prevents a busy
/// loop.
pub(crate) const RETRY_WITHOUT_RECEIPT_MS: Millis = 1_000;

/// The minimum delay before repeating a cleaning run whose report the registry refused as too early. It prevents a busy
/// loop.
const MIN_REPEAT_DELAY_MS: Millis = 500;

/// The longest time that a stopping agent waits for a delayed cleaning run to start. It exceeds the longest
/// `lease.stop_grace`.
const MAX_AWAITED_DELAY_MS: Millis = 15 * 60 * 1_000;

/// The cause of a cleaning run that only checks an idle worker.
const IDLE_CHECK_CAUSE: &str = "IDLE_CHECK";

/// The progress of the worker's cleaning run.
#[derive(Clone, Debug, PartialEq)]
enum CleaningRunState {
    Idle,
    Delayed { run: u64, until: Millis },
    Queued { run: u64 },
    Running { run: u64 },
    Cancelling { run: u64 },
    Reporting { run: u64 },
}

/// The state that the registry's newest assignment wants the worker to be in.
#[derive(Clone, Debug, PartialEq)]
enum DesiredState {
    Idle,
    Run { cleaning_run: CleaningRun, session: u64, arrived: Millis },
    Lease(AssignedLease),
}

#[derive(Clone, Copy, Debug)]
struct Session {
    id: u64,
    /// The log revision at which the session was opened.
    opened_at: u64,
}

/// The state machine of one worker.
#[derive(Clone, Debug)]
pub struct WorkerStateMachine {
    facts: Facts,
    session: Option<Session>,
    desired: DesiredState,
    run_state: CleaningRunState,
    open_lease: Option<AssignedLease>,
}

impl WorkerStateMachine {
    /// Creates the state machine of a newly started agent, which knows only the worker's state on disk and has nothing
    /// in progress.
    pub fn new(facts: Facts) -> WorkerStateMachine {
        WorkerStateMachine {
            facts,
            session: None,
            desired: DesiredState::Idle,
            run_state: CleaningRunState::Idle,
            open_lease: None,
        }
    }

    /// Returns the worker's persistent state, as it should be on disk.
    pub fn facts(&self) -> &Facts {
        &self.facts
    }

    /// Returns `true` from the time a cleaning run is assigned until its report receives a response.
    pub fn cleaning(&self) -> bool {
        self.run_state != CleaningRunState::Idle
    }

    /// Returns `true` if the assigned cleaning run is delayed for so long that a stopping agent should not wait for it.
    /// On a worker that runs no commands, cleaning can be delayed by a day, because the former lease holder may still
    /// be using it.
    pub(crate) fn is_postponed(&self, now: Millis) -> bool {
        matches!(self.run_state, CleaningRunState::Delayed { until, .. } if until > now + MAX_AWAITED_DELAY_MS)
    }

    /// Returns the fencing token and phase (queued or started) of the worker's cleaning run, for the next heartbeat.
    /// Returns `None` if no run is in either phase, or the registry already knows the phase.
    pub fn progress(&self) -> Option<(u64, RunPhase)> {
        let DesiredState::Run { cleaning_run, .. } = &self.desired else { return None };
        let phase = match self.run_state {
            CleaningRunState::Queued { run } if run == cleaning_run.run => RunPhase::Queued,
            CleaningRunState::Running { run } | CleaningRunState::Reporting { run } if run == cleaning_run.run => {
                RunPhase::Started
            }
            _ => return None,
        };
        (phase > cleaning_run.reported).then_some((cleaning_run.run, phase))
    }

    /// Returns `true` if the assigned cleaning plan asks the agent to report progress immediately, instead of with the
    /// next regular heartbeat.
    pub(crate) fn is_progress_urgent(&self) -> bool {
        matches!(&self.desired, DesiredState::Run { cleaning_run, .. } if cleaning_run.plan.report_progress_at_once)
    }

    /// Returns `true` if the cleaning run only checks an idle worker. Such a run has no job to clean up after and
    /// should finish quickly.
    pub(crate) fn is_idle_check(&self, run_token: u64) -> bool {
        self.assigned_run(run_token).is_some_and(|run| run.cause == IDLE_CHECK_CAUSE)
    }

    /// Returns the cleaning run with this token, if it is still assigned.
    pub(crate) fn assigned_run(&self, run_token: u64) -> Option<&CleaningRun> {
        match &self.desired {
            DesiredState::Run { cleaning_run, .. } => Some(cleaning_run).filter(|run| run.run == run_token),
            DesiredState::Idle | DesiredState::Lease(_) => None,
        }
    }

    /// Processes an input at time `now` and returns the actions to perform.
    pub fn step(&mut self, now: Millis, input: Input) -> Vec<Action> {
        let seen = self.facts.seen;
        let mut actions = Vec::new();
        match input {
            Input::SessionOpened { session, revision } => self.on_session_opened(session, revision),
            Input::Assigned { session, revision, assignment } => {
                if self.is_current_assignment(session, revision) {
                    self.on_assignment(now, session, assignment, &mut actions);
                }
            }
            Input::ObligationsListed { session, revision, obligations } => {
                let obligations = ObligationsFact::new(session, &obligations);
                if self.is_current_assignment(session, revision) && obligations != self.facts.obligations {
                    self.facts.obligations = obligations;
                    actions.push(Action::Persist(self.facts.clone()));
                }
            }
            Input::AgentRemoved => self.desired = DesiredState::Idle,
            Input::TimerFired => {}
            Input::SlotGranted { run } => self.on_cleaning_slot_granted(run, &mut actions),
            Input::RunEnded { run, receipt } => self.on_cleaning_run_ended(now, run, receipt, &mut actions),
            Input::ReportAnswered { run } => self.on_report_response(run),
            Input::ReportTooEarly { run, remaining } => self.on_report_too_early(now, run, remaining, &mut actions),
            Input::JobRequested { epoch, boot_id, digest } => {
                self.on_job_requested(JobFact { epoch, boot_id, digest }, &mut actions);
            }
            Input::ExecutionRequested { epoch, boot_id } => {
                self.on_execution_requested(ExecutionsFact { epoch, boot_id }, &mut actions);
            }
        }
        self.reconcile(now, &mut actions);

        debug_assert!(self.facts.seen >= seen, "the highest token went back");
        self.debug_assert_invariants();
        actions
    }

    fn debug_assert_invariants(&self) {
        let Facts { seen, epoch, .. } = self.facts;
        if let Some(lease) = &self.open_lease {
            debug_assert_eq!(self.run_state, CleaningRunState::Idle, "a lease is open during a cleaning run");
            debug_assert_eq!((lease.epoch, lease.epoch), (epoch, seen), "an outdated lease is open");
        }
        if let CleaningRunState::Queued { run } | CleaningRunState::Running { run } = self.run_state {
            debug_assert_eq!(run, seen, "an outdated cleaning run continues");
        }
    }

    /// Returns `true` if an assignment belongs to the agent's current session, and its log `revision` is not from
    /// before that session was opened.
    fn is_current_assignment(&self, session: u64, revision: u64) -> bool {
        self.session.is_some_and(|current| session == current.id && revision >= current.opened_at)
    }

    /// Switches to a new session with the registry, and drops any cleaning run that was assigned in an earlier one. The
    /// registry replaces all unfinished runs when a session opens. A lease is unaffected, because it does not belong to
    /// a session.
    fn on_session_opened(&mut self, session: u64, revision: u64) {
        if self.session.is_some_and(|current| current.id >= session) {
            return;
        }
        self.session = Some(Session { id: session, opened_at: revision });
        if matches!(self.desired, DesiredState::Run { .. }) {
            self.desired = DesiredState::Idle;
        }
    }

    fn on_assignment(&mut self, now: Millis, session: u64, assignment: Assignment, actions: &mut Vec<Action>) {
        match assignment.kind {
            AssignmentKind::Clean(cleaning_run) => {
                let run = cleaning_run.run;
                if matches!(&self.desired, DesiredState::Run { cleaning_run, .. } if cleaning_run.run == run) {
                    self.record_reported_phase(cleaning_run.reported);
                } else if run > self.facts.seen {
                    let finished = self.facts.finished;
                    assert!(run > finished, "run {run} is not above the finished run {finished}");
                    self.facts = Facts { seen: run, epoch: 0, job: None, executions: None, ..self.facts.clone() };
                    self.desired = DesiredState::Run { cleaning_run, session, arrived: now };
                    actions.push(Action::Persist(self.facts.clone()));
                }
            }
            AssignmentKind::Serve(lease) => self.on_lease_assigned(lease, actions),
            AssignmentKind::Idle => self.on_idle_assignment(assignment.token),
            AssignmentKind::Retired(reason) => {
                // Do not persist a `LOST` retirement, because a worker whose agent was silent may be registered again.
                if reason != "LOST" && self.facts.retired.is_none() {
                    self.facts.retired = Some(reason);
                    actions.push(Action::Persist(self.facts.clone()));
                }
                self.on_idle_assignment(assignment.token);
            }
            AssignmentKind::Unknown => {}
        }
    }

    /// Records that the registry knows the cleaning run to have reached the phase `reported`, so that heartbeats stop
    /// repeating it. An earlier phase, as a lagging replica may send, is ignored.
    fn record_reported_phase(&mut self, reported: RunPhase) {
        if let DesiredState::Run { cleaning_run, .. } = &mut self.desired {
            cleaning_run.reported = cleaning_run.reported.max(reported);
        }
    }

    fn on_lease_assigned(&mut self, lease: AssignedLease, actions: &mut Vec<Action>) {
        if lease.epoch > self.facts.seen {
            self.facts =
                Facts { seen: lease.epoch, epoch: lease.epoch, job: None, executions: None, ..self.facts.clone() };
            actions.push(Action::Persist(self.facts.clone()));
        } else if lease.epoch < self.facts.seen || lease.epoch != self.facts.epoch {
            return;
        }
        // Once a lease is interrupted it stays interrupted, even if a lagging replica says otherwise.
        let was_interrupted = match &self.desired {
            DesiredState::Lease(known) => known.epoch == lease.epoch && known.interrupted,
            DesiredState::Idle | DesiredState::Run { .. } => false,
        };
        self.desired =
            DesiredState::Lease(AssignedLease { interrupted: lease.interrupted || was_interrupted, ..lease });
    }

    /// Handles an assignment that gives the worker nothing to do. It ends any cleaning run or lease whose fencing token
    /// is at most `token`.
    fn on_idle_assignment(&mut self, token: u64) {
        let is_superseded = match &self.desired {
            DesiredState::Run { cleaning_run, .. } => cleaning_run.run <= token,
            DesiredState::Lease(lease) => lease.epoch <= token,
            DesiredState::Idle => false,
        };
        if is_superseded {
            self.desired = DesiredState::Idle;
        }
    }

    fn on_cleaning_slot_granted(&mut self, run_token: u64, actions: &mut Vec<Action>) {
        if self.run_state != (CleaningRunState::Queued { run: run_token }) {
            return;
        }
        if let DesiredState::Run { cleaning_run, .. } = &self.desired
            && cleaning_run.run == run_token
        {
            self.run_state = CleaningRunState::Running { run: run_token };
            actions.push(Action::Start(cleaning_run.clone()));
        }
    }

    fn on_cleaning_run_ended(
        &mut self,
        now: Millis,
        run_token: u64,
        receipt: Option<Arc<v1::CleaningReceipt>>,
        actions: &mut Vec<Action>,
    ) {
        match self.run_state {
            CleaningRunState::Cancelling { run: current } if current == run_token => {
                self.run_state = CleaningRunState::Idle
            }
            CleaningRunState::Running { run: current } if current == run_token => {
                let (Some(receipt), DesiredState::Run { session, .. }) = (receipt, &self.desired) else {
                    self.run_state =
                        CleaningRunState::Delayed { run: run_token, until: now + RETRY_WITHOUT_RECEIPT_MS };
                    actions.push(Action::SetTimer(now + RETRY_WITHOUT_RECEIPT_MS));
                    return;
                };

                self.run_state = CleaningRunState::Reporting { run: run_token };
                self.facts.finished = run_token;
                actions.push(Action::Report { session: *session, run: run_token, receipt });
            }
            _ => {}
        }
    }

    fn on_report_response(&mut self, run_token: u64) {
        if self.run_state == (CleaningRunState::Reporting { run: run_token }) {
            self.run_state = CleaningRunState::Idle;
            self.desired = DesiredState::Idle;
        }
    }

    /// Schedules the worker to be cleaned again after `remaining`, because the registry refused its cleaning report as
    /// too early. Resending the report is not enough, because the former lease holder may use the worker until then.
    fn on_report_too_early(&mut self, now: Millis, run_token: u64, remaining: Millis, actions: &mut Vec<Action>) {
        if self.run_state == (CleaningRunState::Reporting { run: run_token }) {
            let until = now + remaining.max(MIN_REPEAT_DELAY_MS);
            self.run_state = CleaningRunState::Delayed { run: run_token, until };
            actions.push(Action::SetTimer(until));
        }
    }

    fn on_job_requested(&mut self, job: JobFact, actions: &mut Vec<Action>) {
        let epoch = job.epoch;
        let begun = self.facts.job.as_ref().filter(|known| known.epoch == epoch);
        let verdict = match begun {
            Some(known) if known.digest == job.digest => JobVerdict::Begun,
            Some(_) => JobVerdict::Another,
            None => JobVerdict::Admitted,
        };
        let verdict = self.job_verdict_for_lease(epoch, verdict);
        if verdict == JobVerdict::Admitted {
            self.facts.job = Some(job);
            actions.push(Action::Persist(self.facts.clone()));
        }
        actions.push(Action::Job { epoch, verdict });
    }

    fn on_execution_requested(&mut self, requested: ExecutionsFact, actions: &mut Vec<Action>) {
        let epoch = requested.epoch;
        let begun = self.facts.executions.as_ref().filter(|known| known.epoch == epoch);
        let verdict = match begun {
            Some(known) if known.boot_id == requested.boot_id => JobVerdict::Begun,
            // The host has rebooted, so the records of the earlier executions may have been lost.
            Some(_) => JobVerdict::Interrupted,
            None => JobVerdict::Admitted,
        };
        let verdict = self.job_verdict_for_lease(epoch, verdict);
        if verdict == JobVerdict::Admitted {
            self.facts.executions = Some(requested);
            actions.push(Action::Persist(self.facts.clone()));
        }
        actions.push(Action::Job { epoch, verdict });
    }

    /// Decides whether a command may start under the lease with this epoch. Returns `if_open` if the lease is active
    /// and its job has not been lost.
    fn job_verdict_for_lease(&self, epoch: u64, if_open: JobVerdict) -> JobVerdict {
        match self.open_lease.as_ref().filter(|lease| lease.epoch == epoch && self.is_assigned_lease(epoch)) {
            Some(lease) if lease.interrupted => JobVerdict::Interrupted,
            Some(_) => {
                assert_eq!(self.run_state, CleaningRunState::Idle, "a lease is open only while no run is under way");
                if_open
            }
            None if epoch < self.facts.seen => JobVerdict::Stale { seen: self.facts.seen },
            None => JobVerdict::NotYet,
        }
    }

    /// Returns `true` if the newest assignment is the lease with this epoch.
    fn is_assigned_lease(&self, epoch: u64) -> bool {
        matches!(&self.desired, DesiredState::Lease(lease) if lease.epoch == epoch)
    }

    /// Moves the worker toward the state that the registry has assigned. An outdated lease or cleaning run is ended
    /// first, and new work starts only after it has ended.
    fn reconcile(&mut self, now: Millis, actions: &mut Vec<Action>) {
        self.close_outdated_lease(actions);

        let desired_run = match &self.desired {
            DesiredState::Run { cleaning_run, .. } => Some(cleaning_run.run),
            DesiredState::Idle | DesiredState::Lease(_) => None,
        };
        match self.run_state {
            CleaningRunState::Delayed { run, .. } if desired_run != Some(run) => {
                self.run_state = CleaningRunState::Idle
            }
            CleaningRunState::Queued { run } if desired_run != Some(run) => {
                actions.push(Action::Dequeue { run });
                self.run_state = CleaningRunState::Idle;
            }
            CleaningRunState::Running { run } if desired_run != Some(run) => {
                actions.push(Action::Cancel { run });
                self.run_state = CleaningRunState::Cancelling { run };
            }
            CleaningRunState::Reporting { run } if desired_run != Some(run) => {
                actions.push(Action::DropReport { run });
                self.run_state = CleaningRunState::Idle;
            }
            _ => {}
        }

        match self.run_state {
            CleaningRunState::Idle => self.start_assigned_work(now, actions),
            CleaningRunState::Delayed { run, until } if now >= until => {
                actions.push(Action::Queue { run });
                self.run_state = CleaningRunState::Queued { run };
            }
            _ => {}
        }
    }

    fn close_outdated_lease(&mut self, actions: &mut Vec<Action>) {
        if let Some(epoch) = self.open_lease.as_ref().map(|lease| lease.epoch)
            && !self.is_assigned_lease(epoch)
        {
            actions.push(Action::CloseLease { epoch });
            self.open_lease = None;
        }
    }

    /// Starts the cleaning run or activates the lease that the registry has assigned. Called only when no run is in
    /// progress.
    fn start_assigned_work(&mut self, now: Millis, actions: &mut Vec<Action>) {
        match &self.desired {
            DesiredState::Idle => {}
            DesiredState::Run { cleaning_run, arrived, .. } => {
                let run = cleaning_run.run;
                let until = arrived + cleaning_run.begin_after;
                if now < until {
                    self.run_state = CleaningRunState::Delayed { run, until };
                    actions.push(Action::SetTimer(until));
                } else {
                    self.run_state = CleaningRunState::Queued { run };
                    actions.push(Action::Queue { run });
                }
            }
            DesiredState::Lease(lease) => {
                if self.open_lease.as_ref() != Some(lease) {
                    self.open_lease = Some(lease.clone());
                    actions.push(Action::OpenLease(lease.clone()));
                }
            }
        }
    }
}
