//! The bugs that can be injected into the simulated leader and into the input of `apply`, to verify that the checkers
//! detect them.
//!
//! None of this code has any effect in a run without an injected bug.

use remuda_harness::receipt;
use remuda_registry::lease::JobOutcome;
use remuda_registry::plan::{CleaningPlan, Receipt};
use remuda_registry::{Command, Frame, Request, limits};
use remuda_tests::guarantees::history::{Answer, Call, Effect};

use super::Requester;
use crate::rules::InjectedBug;
use crate::world::{Origin, World};

impl World {
    /// Injects the bug of acknowledging a return before its entry is committed.
    pub(super) fn acknowledge_early(&mut self, from: Origin, op: usize, request: &Request) {
        if self.injected_bug != Some(InjectedBug::EarlyAck) {
            return;
        }
        let Command::BeginReturn { epoch, .. } = &request.command else { return };
        let revision = self.cluster.log.len() as u64 + 1;
        let effect = Effect::Returned { return_id: epoch.0 };
        let leader = self.cluster.leader.as_ref().expect("only a leader receives this request").replica;
        self.reply(leader, (from, op), Answer::Ok { revision, effect }, None);
    }

    /// Injects the bug in which a new leader forges a report, clean or failed, for every open cleaning run.
    pub(super) fn report_for_agents(&mut self) {
        let Some(leader) = &self.cluster.leader else { return };
        let state = &self.cluster.replicas[leader.replica].state;
        let mut reports = Vec::new();
        for row in state.workers() {
            let (Some(cleaning), Some(session)) = (row.cleaning(), row.session) else { continue };
            let settings =
                state.settings(&row.id.pool, cleaning.generation).expect("the settings of open runs are kept");
            let plan = match self.injected_bug {
                Some(InjectedBug::ForgedReport) => settings.plan.clone(),
                Some(InjectedBug::StartOver) => CleaningPlan { steps: Vec::new(), ..settings.plan.clone() },
                _ => return,
            };
            let receipt = receipt::clean(&plan, cleaning.generation).into();
            reports.push(Command::CompleteCleaning { worker: row.id.clone(), run: cleaning.run, session, receipt });
        }
        for report in reports {
            self.propose(Request::unmarked(report), Requester::None);
        }
    }

    /// Injects the bug in which a refusal names the caller's own epoch as the one that superseded it.
    pub(super) fn misreport_superseding_epoch(&self, op: usize, answer: &mut Answer) {
        if self.injected_bug == Some(InjectedBug::NameThePresented)
            && let Answer::Refused { superseded_by: Some(named), .. } = answer
            && let Call::Return { epoch, .. } | Call::Renew { epoch, .. } = &self.record.history.ops[op].call
        {
            *named = *epoch;
        }
    }

    /// Injects the bug of dropping lease expirations or Maintenance retries from the commands that are due.
    pub(super) fn forget_due(&self, due: &mut Vec<Command>) {
        if self.injected_bug == Some(InjectedBug::LoseDue) {
            due.retain(|command| !matches!(command, Command::EndLease { .. }));
        }
        if self.injected_bug == Some(InjectedBug::LoseRetries) {
            due.retain(|command| !matches!(command, Command::RetryWorker { .. }));
        }
    }

    /// Injects the bug in which one replica uses its own clock, by adding a millisecond to the entry's timestamp.
    pub(super) fn skew_replica_clock(&self, replica: usize, frame: &mut Frame) {
        if self.injected_bug == Some(InjectedBug::OwnClock) && replica == 2 {
            frame.stamp.0 += 1;
        }
    }

    /// Injects bugs into `apply` by altering its input, for example by replacing a stale token with the current one or
    /// by removing a request's id.
    pub(super) fn sabotage(&self, mut request: Request) -> Request {
        let far = self.cluster.newest().log_time() + limits::REQUEST_WINDOW;
        match self.injected_bug {
            Some(InjectedBug::ForgetOutcome) => request.mark = None,
            Some(InjectedBug::ForgetWindow) => request.mark.iter_mut().for_each(|mark| mark.not_after = far),
            Some(InjectedBug::ForgetRefusals) => request.mark.iter_mut().for_each(|mark| mark.retry = false),
            Some(_) | None => {}
        }
        let state = self.cluster.newest();
        match (&mut request.command, self.injected_bug) {
            (Command::BeginReturn { worker, epoch, job, secret, .. }, Some(InjectedBug::EpochCheck)) => {
                if let Some(lease) = state.worker(worker).and_then(|row| row.lease()) {
                    (*epoch, *job, *secret) = (lease.epoch, lease.job.clone(), lease.secret);
                }
            }
            (Command::BeginReturn { outcome, exit_code, .. }, Some(InjectedBug::ForgetDeclared)) => {
                (*outcome, *exit_code) = (JobOutcome::Success, None);
            }
            (Command::CompleteCleaning { receipt, .. }, Some(InjectedBug::ForgetDeclared)) => {
                *receipt = Receipt { declared: None, ..receipt.decode() }.into();
            }
            (Command::CompleteCleaning { worker, run, session, .. }, Some(InjectedBug::RunCheck)) => {
                if let Some(row) = state.worker(worker)
                    && let (Some(cleaning), Some(live)) = (row.cleaning(), row.session)
                {
                    (*run, *session) = (cleaning.run, live);
                }
            }
            _ => {}
        }
        request
    }
}
