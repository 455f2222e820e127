//! Simulates an agent's cleaning runs, reports and jobs, as its state machines request them.
//!
//! A cleaning run acts three times and then inspects the host. A cancelled run acts once more before it is joined, like
//! a real cleanup thread that notices the cancellation late.

use std::sync::Arc;

use remuda_agent::worker::state::{Action, CleaningRun, Input, JobVerdict};
use remuda_registry::{Request, WorkerId};
use remuda_tests::guarantees::history::{Answer, Call, Deed};
use remuda_wire::convert::agent::cleaning_report_from_proto;
use remuda_wire::{name, v1};

use super::{AgentTimer, Run, limits};
use crate::cluster::ClusterCall;
use crate::operators;
use crate::record::Sent;
use crate::rules::InjectedBug;
use crate::world::{Message, Origin, Phase, World};

impl World {
    /// Starts the next queued cleaning run if the agent has a free slot.
    pub(super) fn start_next_run(&mut self, number: usize) {
        let agent = &mut self.agents[number];
        let joins = self.injected_bug != Some(InjectedBug::SkipJoin);
        let active = agent.runs.values().filter(|active| joins || !active.cancelled).count();
        if active < limits::MAX_CONCURRENT_RUNS
            && let Some((worker, run)) = agent.queue.pop_front()
        {
            let delay = 1 + self.rng.below(60);
            self.agent_after(number, delay, AgentTimer::GrantSlot { worker, run });
        }
    }

    pub(super) fn begin_run(&mut self, number: usize, worker: WorkerId, order: CleaningRun) {
        let run = order.run;
        let cannot_kill = self.fault(80);
        let active = Run { order, cancelled: false, residue: 0, cannot_kill };
        self.agents[number].runs.insert((worker.clone(), run), active);
        let slow = self.fault(60);
        self.faults.slow_runs += u64::from(slow);
        let mut at = 0;
        for _ in 0..3 {
            at += 1 + self.rng.below(if slow { 20_000 } else { 150 });
            self.agent_after(number, at, AgentTimer::Act { worker: worker.clone(), run });
        }
        at += 1 + self.rng.below(50);
        self.agent_after(number, at, AgentTimer::Observe { worker, run });
    }

    pub(super) fn cancel(&mut self, number: usize, worker: WorkerId, run: u64) {
        if let Some(active) = self.agents[number].runs.get_mut(&(worker.clone(), run)) {
            active.cancelled = true;
        }
        if self.injected_bug == Some(InjectedBug::SkipJoin) {
            self.step(number, &worker, Input::RunEnded { run, receipt: None });
        }
        // A cleanup thread finishes its current action before it notices that it has been cancelled.
        let late = 2 + self.rng.below(if self.faulty() { 900 } else { 50 });
        self.agent_after(number, late - 1, AgentTimer::Act { worker: worker.clone(), run });
        self.agent_after(number, late, AgentTimer::Join { worker, run });
    }

    /// Performs one action of a cleaning run, which kills the worker's processes unless they are unkillable.
    pub(super) fn act(&mut self, number: usize, id: &WorkerId, run: u64) {
        let Some(active) = self.agents[number].runs.get(&(id.clone(), run)) else { return };
        let cannot_kill = active.cannot_kill;
        self.record.deed(id, Deed::RunActed { run });
        let jobs = self.agents[number].processes.entry(id.clone()).or_default();
        if cannot_kill {
            return;
        }
        for epoch in std::mem::take(jobs) {
            self.record.deed(id, Deed::JobGone { epoch });
        }
    }

    pub(super) fn observe(&mut self, number: usize, id: &WorkerId, run: u64) {
        let agent = &mut self.agents[number];
        let residue = agent.processes.get(id).map_or(0, |jobs| jobs.len() as u64);
        let Some(active) = agent.runs.get_mut(&(id.clone(), run)).filter(|active| !active.cancelled) else {
            return;
        };
        active.residue = residue;
        self.faults.residue += u64::from(residue > 0);
        self.record.deed(id, Deed::RunObserved { run, residue });
        let blind = self.fault(15);
        if blind {
            self.faults.blind_runs += 1;
            // Simulate a cleaning task that fails without producing a receipt.
            self.agents[number].runs.get_mut(&(id.clone(), run)).expect("the cleaning run is in progress").cancelled =
                true;
        }
        self.agent_after(number, 1, AgentTimer::Join { worker: id.clone(), run });
    }

    pub(super) fn join(&mut self, number: usize, id: &WorkerId, run: u64) {
        let Some(active) = self.agents[number].runs.remove(&(id.clone(), run)) else { return };
        let completed = !active.cancelled;
        let low = self.fault(50) && completed;
        let was_unhealthy =
            self.cluster.newest().worker(id).is_some_and(|worker| !worker.missed_thresholds().is_empty());
        let edge = !low && self.fault(if was_unhealthy { 500 } else { 100 }) && completed;
        self.faults.low_measures += u64::from(low);
        self.faults.edge_measures += u64::from(edge);
        self.faults.edges_unwell += u64::from(edge && was_unhealthy);
        let disk_free_bytes = match (low, edge) {
            (true, _) => 1,
            // This is enough for a healthy worker, but not for one that is recovering from a missed threshold.
            (false, true) => (256 << 20) + 1,
            (false, false) => 100 << 30,
        };
        let bare = self.injected_bug == Some(InjectedBug::BareVerdict);
        let residue = if bare { 0 } else { active.residue };
        let declares = self.phase == Phase::Safety && self.rng.chance(20);
        let declared = match (declares, operators::may_be_retired(id)) {
            (false, _) => v1::Declaration::Unspecified,
            (true, false) => v1::Declaration::Broken,
            (true, true) => v1::Declaration::DoNotReuse,
        };
        // A low disk is the host's fault, so only a probe that fails on one worker counts toward probation and flapping.
        let is_worker_faulty = self.fault(80);
        let answered = !is_worker_faulty && (!self.faulty() || self.probed_service_down_until <= self.now);
        self.faults.probe_failures += u64::from(!answered && completed);
        let probe =
            |probe: &v1::Probe| v1::ProbeResult { name: probe.name.clone(), passed: answered, ..Default::default() };
        let probes = active.order.plan.probes.iter().map(probe).collect();
        let made = || v1::CleaningReceipt {
            declared: declared.into(),
            probes,
            ..receipt(&active.order, residue, disk_free_bytes)
        };
        let receipt = (!active.cancelled).then(|| Arc::new(made()));
        self.step(number, id, Input::RunEnded { run, receipt });
    }

    /// Sends a cleaning report, and schedules a retry in case there is no response.
    pub(super) fn report(&mut self, number: usize, id: &WorkerId, run: u64) {
        let agent = &mut self.agents[number];
        let process = agent.id().to_string();
        let instance = agent.instance;
        let Some(report) = agent.reports.get_mut(id).filter(|report| report.run == run) else { return };
        let request = v1::ReportCleaningRequest {
            agent_id: process.clone(),
            session: report.session,
            worker: name::worker_name(id),
            run,
            receipt: Some((*report.receipt).clone()),
        };
        let command = cleaning_report_from_proto(&request).expect("an agent's report is valid");
        let clean = report.receipt.steps.iter().all(|step| step.observed);
        let declared = report.receipt.declared() != v1::Declaration::Unspecified;
        self.faults.declared += u64::from(declared);
        let call = Call::Report { worker: id.to_string(), run, session: report.session, clean, declared };
        let op = self.record.sent(self.now, Sent { process, call, request: None, attempt: 1 });
        report.ops.push(op);
        let from = Origin::Agent { agent: number, instance };
        self.send_duplicable(Message::ClusterCall(ClusterCall::Write {
            from,
            op,
            request: Request::unmarked(command),
        }));
        self.agent_after(number, limits::RETRY_MS, AgentTimer::Report { worker: id.clone(), run });
    }

    pub(crate) fn agent_answered(&mut self, number: usize, instance: u64, op: usize, answer: &Answer) {
        if self.agents[number].instance != instance || matches!(answer, Answer::Unknown { .. } | Answer::Absent { .. })
        {
            return;
        }
        let about = self.agents[number].reports.iter().find(|(_, report)| report.ops.contains(&op));
        if let Some((id, report)) = about {
            let id = id.clone();
            let run = report.run;
            self.agents[number].reports.remove(&id);
            self.step(number, &id, Input::ReportAnswered { run });
            if let Answer::Refused { reason, .. } = answer
                && reason == "SESSION_ENDED"
                && self.agents[number].session.is_some()
                && self.agents[number].instance == instance
            {
                self.open(number);
            }
            return;
        }
        // A refused session request is retried under the next incarnation.
        if matches!(answer, Answer::Refused { .. }) && self.agents[number].opens.contains(&op) {
            let waits = self.agents[number].opening.is_some();
            if waits {
                self.open(number);
            }
        }
    }

    /// Handles a client's request to start its job on a worker.
    pub(crate) fn execute(
        &mut self,
        number: usize,
        id: &WorkerId,
        epoch: u64,
        job: &str,
        (client, instance): (usize, u64),
    ) {
        let now = self.now;
        let any = self.injected_bug == Some(InjectedBug::ExecuteAny);
        let agent = &mut self.agents[number];
        let boot_id = agent.boot_id();
        let Some(machine) = agent.machines.get_mut(id) else { return };
        let mut actions = machine.step(now, Input::JobRequested { epoch, boot_id, digest: job.to_owned() });
        let Some(Action::Job { verdict, .. }) = actions.pop() else { unreachable!("an asker is answered last") };
        for action in actions {
            self.perform(number, id, action);
        }
        match if any { JobVerdict::Admitted } else { verdict } {
            JobVerdict::Admitted => {
                self.agents[number].processes.entry(id.clone()).or_default().insert(epoch);
                self.record.deed(id, Deed::JobStarted { epoch });
            }
            JobVerdict::Stale { .. } => self.record.deed(id, Deed::TurnedAway { token: epoch }),
            JobVerdict::Begun | JobVerdict::Another | JobVerdict::Interrupted | JobVerdict::NotYet => {}
        }
        self.send(Message::Executed { client, instance, epoch, verdict });
    }
}

/// Builds the receipt for a cleaning run from what the run observed.
fn receipt(order: &CleaningRun, residue: u64, disk_free_bytes: u64) -> v1::CleaningReceipt {
    let step = |step: &v1::Step| v1::StepResult {
        name: step.name.clone(),
        outcome: v1::step_result::Outcome::Done.into(),
        observed: residue == 0,
        tries: 1,
        left: residue,
        ..Default::default()
    };
    v1::CleaningReceipt {
        version: 1,
        generation: order.plan.generation,
        steps: order.plan.steps.iter().map(step).collect(),
        measures: Some(v1::Measures {
            disk_free_bytes,
            disk_free_permille: 900,
            inodes_free_permille: 900,
            memory_available_bytes: 8 << 30,
            read_only: Some(false),
            ..Default::default()
        }),
        ..Default::default()
    }
}
