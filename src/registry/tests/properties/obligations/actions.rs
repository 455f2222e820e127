//! The random actions of clients, operators and agents.

use std::sync::Arc;

use remuda_harness::{agent, receipt};
use remuda_registry::agent::COMMANDS_CAPABILITY;
use remuda_registry::command::{
    AcquireWorker, JobPresence, OpenSession, Operation, ReturnJob, RunProgress, WorkerDetails, WorkerPresence,
};
use remuda_registry::job::LiveJob;
use remuda_registry::lease::{Declaration, JobOutcome, Renewal};
use remuda_registry::plan::StepOutcome;
use remuda_registry::selector::{Labels, Selector};
use remuda_registry::worker::{RunStage, StateKind, TargetState, Verdict};
use remuda_registry::{
    Command, Identity, LogTime, Millis, Outcome, Request, RequestId, RequestMark, SecretHash, SessionId, WorkerId, due,
};

use super::{Checked, LONG_TIME, POOL, RESOURCES, Resource, WorkerKind, World};

const SECRET: SecretHash = SecretHash([1; 32]);

impl World {
    pub(super) fn step(&mut self) -> Checked {
        let resource = self.rng.index(RESOURCES);
        match self.rng.below(100) {
            0..=24 => self.report_cleaning(resource, true),
            25..=36 => self.acquire(),
            37..=54 => self.act_as_holder(resource),
            55..=62 => self.give_order(resource),
            63..=68 => self.operate(resource, Operation::Resume),
            69..=72 => self.operate(resource, Operation::Uncordon),
            73..=77 => self.open_session(),
            78..=80 => self.rename(resource),
            81 | 82 => self.replace_agent(),
            83 | 84 => self.end_session(),
            85 | 86 => self.switch_host_off(),
            87..=90 => self.send_heartbeat(resource),
            91 => self.update_pool(),
            92 => {
                self.bench.state = self.bench.reloaded();
                Ok(())
            }
            93 => self.pass_time(LONG_TIME),
            _ => {
                let time = Millis(self.rng.below(90_000));
                self.pass_time(time)
            }
        }
    }

    pub(super) fn pass_time(&mut self, time: Millis) -> Checked {
        self.bench.now += time.0;
        self.apply(Command::Tick)?;
        due(&self.bench.state).into_iter().try_for_each(|command| self.apply(command))
    }

    fn acquire(&mut self) -> Checked {
        let acquire = Box::new(AcquireWorker {
            pool: POOL.into(),
            selector: Selector::default(),
            name: None,
            job: "job".into(),
            job_labels: Labels::new(),
            holder: "test".into(),
            secret: SECRET,
            ttl: None,
            wait: Millis::mins(self.rng.below(2)),
            priority: 0,
        });
        let command = if self.rng.chance(150) {
            Command::AcquireWorkers { acquire, count: 2 }
        } else {
            Command::AcquireWorker(acquire)
        };

        self.sequence += 1;
        let id = RequestId::Named(self.sequence.to_string().into());
        let not_after = LogTime(self.bench.now) + Millis::mins(1);
        let mark =
            RequestMark { id: id.clone(), identity: Identity::default(), not_after, retry: false, answered_below: 0 };
        self.apply_and_record(Request { mark: Some(mark), command }, |_, _| {})?;

        if self.rng.chance(100) { self.apply(Command::CancelAcquire { request: id, not_after }) } else { Ok(()) }
    }

    /// Acts for one of the resource's last two leases, which may have ended long ago.
    fn act_as_holder(&mut self, resource: usize) -> Checked {
        let age = usize::from(self.rng.chance(200));
        let Some((worker, epoch)) = self.resources[resource].leases.iter().rev().nth(age).cloned() else {
            return Ok(());
        };
        let outcome = match self.rng.below(20) {
            0..=2 => JobOutcome::Broken,
            3 => JobOutcome::DoNotReuse,
            4..=8 => JobOutcome::Failure,
            _ => JobOutcome::Success,
        };

        let command = match self.rng.below(12) {
            0 => Command::RenewLeases { renewals: vec![Renewal { worker, epoch, secret: SECRET, ttl: None }] },
            1 => Command::StopJob { job: LiveJob::Running(worker, epoch), actor: "".into(), reason: "".into() },
            2 => {
                Command::DescribeJob { worker, epoch, secret: SECRET, job: Some("new".into()), labels: Box::default() }
            }
            3..=7 => {
                Command::BeginReturn { worker, job: "job".into(), epoch, secret: SECRET, outcome, exit_code: None }
            }
            _ => {
                let work_stopped = self.rng.chance(500);
                Command::ReturnJob(Box::new(ReturnJob {
                    worker,
                    epoch,
                    outcome,
                    exit_code: None,
                    work_stopped,
                    actor: "".into(),
                }))
            }
        };

        self.apply_and_record(Request::unmarked(command), |resources, response| {
            if let (Outcome::ReturnBegun { .. }, Some(declared)) = (response, outcome.declares()) {
                resources[resource].ledger.declare(epoch, declared);
            }
        })
    }

    fn give_order(&mut self, resource: usize) -> Checked {
        let now = self.rng.chance(500);
        let within = Millis::secs(self.rng.below(2));
        let mut operation = match self.rng.below(16) {
            0 | 1 => Operation::Cordon,
            2 => Operation::Drain { within, then: TargetState::Ready },
            3 | 4 => Operation::Drain { within, then: TargetState::Maintenance },
            5 => Operation::Drain { within, then: TargetState::Retired },
            6..=8 => Operation::Maintain { now },
            9 | 10 => Operation::Hold { now },
            11 => Operation::Retire { now },
            12 | 13 => Operation::Depart { session: self.session(), now },
            _ => Operation::ConfirmStopped { deadline: None },
        };

        if let Some((_, epoch)) = self.resources[resource].leases.last().filter(|_| self.rng.chance(100)) {
            operation = Operation::OfLease { epoch: *epoch, operation: Box::new(operation) };
        }
        self.operate(resource, operation)
    }

    pub(super) fn operate(&mut self, resource: usize, operation: Operation) -> Checked {
        let Some(before) = self.worker(resource).map(|worker| worker.state.kind()) else { return Ok(()) };
        let worker = self.resources[resource].worker.clone();
        let now = LogTime(self.bench.now);
        self.sequence += 1;
        let reason: Arc<str> = self.sequence.to_string().into();

        // A cordon must also hold for a worker that is retired until its agent returns.
        if matches!(operation, Operation::Cordon)
            && !self.resources[resource].ledger.is_retired
            && self.bench.state.feature_level() >= remuda_registry::limits::OBLIGATIONS_LEVEL
        {
            self.resources[resource].ledger.record(&operation, before, now);
        }

        let command = Command::Operate { worker, operation: operation.clone(), actor: "".into(), reason, etag: None };
        self.apply_and_record(Request::unmarked(command), |resources, _| {
            resources[resource].ledger.record(&operation, before, now);
        })
    }

    /// Executes the worker's cleaning run with a hook that removes only the files of the job that the run names.
    pub(super) fn report_cleaning(&mut self, resource: usize, may_fail: bool) -> Checked {
        let Some(worker) = self.worker(resource).cloned() else { return Ok(()) };
        let Some(cleaning) = worker.cleaning() else { return Ok(()) };
        if cleaning.stop_only.is_none() && self.resources[resource].ledger.is_held() {
            return Err(format!("{} is reset although it is held", worker.id));
        }
        let named_job = worker.uncleaned_job().map(|(epoch, _)| epoch).or(cleaning.epoch);

        let mut receipt = receipt::clean(&self.spec.plan, cleaning.generation);
        match self.rng.below(40) {
            0..=4 if may_fail => receipt.steps[1].outcome = StepOutcome::Failed,
            5 if may_fail => receipt.measures.disk_free_bytes = Some(0),
            6 if may_fail => receipt.declared = Some(Declaration::Broken),
            7 if may_fail => receipt.shared_residue = true,
            _ => {}
        }

        let declares = receipt.declared.is_some();
        let command = Command::CompleteCleaning {
            worker: worker.id.clone(),
            run: cleaning.run,
            session: self.session(),
            receipt: receipt.into(),
        };
        self.apply_and_record(Request::unmarked(command), |resources, response| {
            let ledger = &mut resources[resource].ledger;
            ledger.is_declared |= declares;
            if matches!(response, Outcome::CleaningCompleted { verdict: Verdict::Clean, .. }) {
                ledger.job.take_if(|job| Some(*job) == named_job);
            }
        })
    }

    fn send_heartbeat(&mut self, resource: usize) -> Checked {
        let Some(row) = self.worker(resource) else { return Ok(()) };
        let worker = row.id.clone();
        let session = self.session();

        match row.state.kind() {
            StateKind::Cleaning => {
                let progress = RunProgress { worker, run: row.token, session, stage: RunStage::Started };
                self.apply(Command::ReportProgress { runs: vec![progress] })
            }
            StateKind::Retired => {
                self.apply(Command::AcknowledgeRetired { worker, session })?;
                self.replace_if_retired(resource);
                self.open_session()
            }
            _ => self.apply(Command::RecheckWorker { worker, token: row.token }),
        }
    }

    fn update_pool(&mut self) -> Checked {
        self.spec.retention.lost = Millis::secs(1 + self.rng.below(100));
        self.spec.retention.retired = Millis::secs(1 + self.rng.below(100));
        self.spec.plan.check_timeout.0 -= 1;
        // Every second update also changes the directories, which has free and failed workers cleaned again.
        self.spec.plan.folders = vec![format!("/srv/{}/{{worker}}", self.spec.plan.check_timeout.0 / 2)];
        self.apply(Command::UpdatePool {
            pool: POOL.into(),
            spec: Box::new(self.spec.clone()),
            etag: None,
            actor: "".into(),
        })
    }

    fn replace_if_retired(&mut self, resource: usize) {
        if self.resources[resource].ledger.is_retired {
            self.resources[resource] = self.new_resource();
        }
    }

    fn rename(&mut self, resource: usize) -> Checked {
        if self.kind == WorkerKind::Named {
            self.choose_name(resource);
        }
        self.open_session()
    }

    /// Gives the resource one of a few names, so that earlier names come back.
    fn choose_name(&mut self, resource: usize) {
        self.replace_if_retired(resource);
        let name = format!("r{}-{}", self.resources[resource].number, self.agent * 3 + self.rng.below(3));
        let id = WorkerId::new(POOL, name);
        let resource = &mut self.resources[resource];
        if id == resource.worker || resource.retired_names.contains(&id) {
            return;
        }

        let former_name = std::mem::replace(&mut resource.worker, id);
        if resource.ledger.revoke_orders(|then| then == TargetState::Retired) {
            resource.retired_names.insert(former_name);
        }
    }

    /// Starts an agent with an empty state directory. Its workers get new names if they name their resources, and
    /// otherwise an operator releases their names.
    fn replace_agent(&mut self) -> Checked {
        self.end_session()?;
        self.pass_time(self.spec.lease.ttl.plus(Millis::mins(1)))?;
        (0..RESOURCES).for_each(|resource| self.replace_if_retired(resource));

        if self.kind == WorkerKind::Named && self.rng.chance(700) {
            self.agent += 1;
            (0..RESOURCES).for_each(|resource| self.choose_name(resource));
        } else if (0..RESOURCES).all(|it| self.worker(it).is_some_and(|worker| self.bench.state.may_release(worker))) {
            self.agent += 1;
            for resource in 0..RESOURCES {
                self.operate(resource, Operation::Release)?;
                self.resources[resource].ledger.revoke_orders(|then| then == TargetState::Retired);
            }
        }
        self.open_session()
    }

    /// Keeps the agent away until its workers are Lost, Retired or removed.
    fn switch_host_off(&mut self) -> Checked {
        self.end_session()?;
        for _ in 0..=self.rng.below(4) {
            self.pass_time(LONG_TIME)?;
        }
        if self.rng.chance(700) { self.open_session() } else { Ok(()) }
    }

    pub(super) fn open_session(&mut self) -> Checked {
        let presence = |resource: &Resource| WorkerPresence {
            worker: resource.worker.clone(),
            labels: Labels::new(),
            annotations: Labels::new(),
            epoch: None,
            job: JobPresence::Alive,
        };
        let details = |resource: &Resource| {
            let name = Some(resource.number.to_string().into());
            (resource.worker.clone(), WorkerDetails { resource: name, configured_pool: None })
        };

        self.sequence += 1;
        let open = Box::new(OpenSession {
            agent: agent(self.agent),
            key: SECRET,
            incarnation: self.sequence,
            machine: "machine".into(),
            boot: (self.sequence / 50).to_string().into(),
            endpoint: "http://host:1".into(),
            capabilities: Vec::new(),
            missing_capabilities: Vec::from_iter((self.kind != WorkerKind::Host).then(|| COMMANDS_CAPABILITY.into())),
            version: "test".into(),
            workers: self.resources.iter().map(presence).collect(),
        });

        self.apply(match self.kind {
            WorkerKind::Named => Command::OpenSessionWithDetails(open, self.resources.iter().map(details).collect()),
            WorkerKind::Host | WorkerKind::LeaseOnly => Command::OpenSession(open),
        })
    }

    fn end_session(&mut self) -> Checked {
        self.apply(Command::EndSession { session: self.session() })
    }

    /// Returns the agent's session, or one that does not exist.
    fn session(&self) -> SessionId {
        self.bench.state.agent(&agent(self.agent)).and_then(|agent| agent.session).unwrap_or_default()
    }
}
