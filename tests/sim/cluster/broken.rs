//! Rules of apply and of leaders, broken from outside, to see the judges find it.
//!
//! Never here: anything that happens in a run whose rules hold.

use remuda_registry::lease::JobOutcome;
use remuda_registry::plan::{CleaningPlan, Receipt};
use remuda_registry::{Command, Frame, Request, limits};
use remuda_tests::guarantees::history::{Answer, Call, Effect};

use super::Asker;
use crate::receipt;
use crate::rules::Broken;
use crate::world::{Origin, World};

impl World {
    /// A return is acknowledged before its entry is committed.
    pub(super) fn acknowledge_early(&mut self, from: Origin, op: usize, request: &Request) {
        if self.broken != Some(Broken::EarlyAck) {
            return;
        }
        let Command::BeginReturn { epoch, .. } = &request.command else { return };
        let (revision, effect) = (self.cluster.log.len() as u64 + 1, Effect::Returned { return_id: epoch.0 });
        let leader = self.cluster.leader.as_ref().expect("only leaders are asked").replica;
        self.reply(leader, (from, op), Answer::Ok { revision, effect }, None);
    }

    /// A new leader reports on the runs that it finds open as if it had looked: that they are clean, or that they failed.
    pub(super) fn report_for_agents(&mut self) {
        let Some(leader) = &self.cluster.leader else { return };
        let state = &self.cluster.replicas[leader.replica].state;
        let mut reports = Vec::new();
        for row in state.workers() {
            let (Some(cleaning), Some(session)) = (row.cleaning(), row.session) else { continue };
            let settings =
                state.settings(&row.id.pool, cleaning.generation).expect("the settings of open runs are kept");
            let plan = match self.broken {
                Some(Broken::ForgedReport) => settings.plan.clone(),
                Some(Broken::StartOver) => CleaningPlan { steps: Vec::new(), ..settings.plan.clone() },
                _ => return,
            };
            let receipt = receipt::clean(&plan, cleaning.generation).into();
            reports.push(Command::CompleteCleaning { worker: row.id.clone(), run: cleaning.run, session, receipt });
        }
        for report in reports {
            self.propose(Request::unmarked(report), Asker::None);
        }
    }

    /// What was presented stands as what superseded it.
    pub(super) fn name_the_presented(&self, op: usize, answer: &mut Answer) {
        if self.broken == Some(Broken::NameThePresented)
            && let Answer::Refused { superseded_by: Some(named), .. } = answer
            && let Call::Return { epoch, .. } | Call::Renew { epoch, .. } = &self.record.history.ops[op].call
        {
            *named = *epoch;
        }
    }

    /// Drops the ends of leases, or the retries, from the commands that are due.
    pub(super) fn forget_due(&self, due: &mut Vec<Command>) {
        if self.broken == Some(Broken::LoseDue) {
            due.retain(|command| !matches!(command, Command::EndLease { .. }));
        }
        if self.broken == Some(Broken::LoseRetries) {
            due.retain(|command| !matches!(command, Command::RetryWorker { .. }));
        }
    }

    /// A replica adds a millisecond of its own to what the entry says.
    pub(super) fn own_clock(&self, replica: usize, frame: &mut Frame) {
        if self.broken == Some(Broken::OwnClock) && replica == 2 {
            frame.stamp.0 += 1;
        }
    }

    /// Breaks a rule of apply from outside: a stale token is made the live one, a mark is lost or says something else.
    pub(super) fn sabotage(&self, mut request: Request) -> Request {
        let far = self.cluster.newest().log_time() + limits::REQUEST_WINDOW;
        match self.broken {
            Some(Broken::ForgetOutcome) => request.mark = None,
            Some(Broken::ForgetWindow) => request.mark.iter_mut().for_each(|mark| mark.not_after = far),
            Some(Broken::ForgetRefusals) => request.mark.iter_mut().for_each(|mark| mark.retry = false),
            Some(_) | None => {}
        }
        let state = self.cluster.newest();
        match (&mut request.command, self.broken) {
            (Command::BeginReturn { worker, epoch, job, secret, .. }, Some(Broken::EpochCheck)) => {
                if let Some(lease) = state.worker(worker).and_then(|row| row.lease()) {
                    (*epoch, *job, *secret) = (lease.epoch, lease.job.clone(), lease.secret);
                }
            }
            (Command::BeginReturn { outcome, exit_code, .. }, Some(Broken::ForgetDeclared)) => {
                (*outcome, *exit_code) = (JobOutcome::Success, None);
            }
            (Command::CompleteCleaning { receipt, .. }, Some(Broken::ForgetDeclared)) => {
                *receipt = Receipt { declared: None, ..receipt.decode() }.into();
            }
            (Command::CompleteCleaning { worker, run, session, .. }, Some(Broken::RunCheck)) => {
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
