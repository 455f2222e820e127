//! The random actions of holders, operators and the agent: everything that can end a lease or change a worker's
//! identity.

use remuda_harness::{agent, receipt};
use remuda_registry::agent::COMMANDS_CAPABILITY;
use remuda_registry::command::{
    AcquireWorker, JobPresence, OpenSession, Operation, ReturnJob, SessionDetails, WorkerDetails, WorkerPresence,
};
use remuda_registry::job::LiveJob;
use remuda_registry::lease::{JobOutcome, Renewal};
use remuda_registry::selector::{Condition, Labels, Requirement, Selector};
use remuda_registry::worker::{StateKind, TargetState, Worker};
use remuda_registry::{
    Command, Identity, LogTime, Millis, Request, RequestId, RequestMark, SecretHash, SessionId, Token, WorkerId, due,
    limits,
};

use super::{Checked, Naming, POOL, World};

const RESOURCES: u64 = 3;
/// The number of worker names. It is small, so that names come back.
const NAMES: u64 = 7;
const SECRET: SecretHash = SecretHash([1; 32]);
const PREEMPTIBLE_LABEL: &str = "nightly";

pub(super) fn preemptible_jobs() -> Selector {
    Selector::new(vec![Requirement { key: PREEMPTIBLE_LABEL.into(), condition: Condition::Exists }])
}

impl World {
    pub(super) fn step(&mut self) -> Checked {
        // From feature level 7, orders no longer vanish by themselves, so the pool would run empty without this.
        if self.bench.state.feature_level() >= limits::OBLIGATIONS_LEVEL && self.rng.chance(50) {
            self.revoke_orders()?;
        }

        match self.rng.below(100) {
            0..=19 => self.report_cleanings(),
            20..=34 => self.acquire(None),
            35..=54 => self.act_as_holder(),
            55..=66 => self.act_as_operator(),
            67..=70 => self.override_wait(),
            71..=76 => self.change_workers(),
            77..=80 => self.open_session(true),
            81 => self.enable_commands_briefly(),
            82 => self.end_session(),
            83 => self.replace_agent(),
            84 => self.replace_pool(),
            85 => self.wait_for_preemption(),
            86 | 87 => self.back_up_or_restore(),
            _ => {
                let time = Millis(self.rng.below(20_000));
                self.pass_time(time)
            }
        }
    }

    pub(super) fn pass_time(&mut self, time: Millis) -> Checked {
        self.bench.now += time.0;
        self.apply(Command::Tick)?;
        due(&self.bench.state).into_iter().try_for_each(|command| self.apply(command).map(drop))
    }

    /// Lets a job wait for the worker of a preemptible one, for long enough to preempt it.
    fn wait_for_preemption(&mut self) -> Checked {
        let is_preemptible = |worker: &Worker| worker.lease().is_some_and(|lease| !lease.job_labels.is_empty());
        let Some(worker) = self.workers().into_iter().find(is_preemptible) else { return Ok(()) };

        self.acquire(Some(&worker.id))?;
        self.pass_time(limits::MAKE_WAY_AFTER.plus(limits::GRACE))
    }

    fn acquire(&mut self, wanted: Option<&WorkerId>) -> Checked {
        let is_preemptible = wanted.is_none() && self.rng.chance(400);
        let command = Command::AcquireWorker(Box::new(AcquireWorker {
            pool: POOL.into(),
            selector: Selector::default(),
            name: wanted.map(|id| id.name.clone()),
            job: "job".into(),
            job_labels: is_preemptible.then(|| (PREEMPTIBLE_LABEL.into(), "yes".into())).into_iter().collect(),
            holder: "test".into(),
            secret: SECRET,
            ttl: Some(self.random_ttl()),
            wait: if wanted.is_some() || self.rng.chance(200) { Millis::secs(60) } else { Millis(0) },
            priority: 0,
        }));

        self.sequence += 1;
        let mark = RequestMark {
            id: RequestId::Named(self.sequence.to_string().into()),
            identity: Identity::default(),
            not_after: LogTime(self.bench.now) + Millis::mins(1),
            retry: false,
            answered_below: 0,
        };
        self.apply_request(Request { mark: Some(mark), command }).map(drop)
    }

    fn random_ttl(&mut self) -> Millis {
        Millis::secs(1 + self.rng.below(150))
    }

    /// Lets a holder or its scheduler act. The holder may not know that its lease has ended.
    fn act_as_holder(&mut self) -> Checked {
        let Some(holder) = self.rng.pick(&self.holders).cloned() else { return Ok(()) };
        let worker = holder.worker;
        let epoch = holder.epoch;
        let outcome = if self.rng.chance(50) { JobOutcome::Broken } else { JobOutcome::Success };
        let stops = self.rng.chance(600);

        let (command, has_stopped) = match (self.rng.below(10), holder.request) {
            (0..=2, _) => {
                let secret = if stops { SECRET } else { SecretHash([2; 32]) };
                (Command::BeginReturn { worker, job: "job".into(), epoch, secret, outcome, exit_code: None }, stops)
            }
            (3 | 4, _) => {
                let request =
                    ReturnJob { worker, epoch, outcome, exit_code: None, work_stopped: stops, actor: "".into() };
                (Command::ReturnJob(Box::new(request)), stops)
            }
            (5, Some(request)) => (Command::CancelAcquire { request, not_after: LogTime(self.bench.now) }, true),
            (6 | 7, _) if self.bench.state.feature_level() >= limits::OBLIGATIONS_LEVEL => {
                return self.renew_by_job(&worker, epoch);
            }
            _ => {
                let renewal = Renewal { worker, epoch, secret: SECRET, ttl: Some(self.random_ttl()) };
                (Command::RenewLeases { renewals: vec![renewal] }, false)
            }
        };

        if has_stopped {
            self.holders.retain(|other| other.epoch != epoch);
        }
        self.apply(command).map(drop)
    }

    /// Renews a lease without its secret. As in the server, anything can happen between the lookup and the commit.
    fn renew_by_job(&mut self, worker: &WorkerId, epoch: Token) -> Checked {
        let ttl = Some(self.random_ttl());
        let Some(renewal) = self.bench.state.renewal_by_job(worker, "job", epoch, ttl) else { return Ok(()) };
        if self.rng.chance(500) {
            self.step()?;
        }

        let lease = |world: &Self| world.bench.state.worker(worker).and_then(Worker::lease).cloned();
        let before = lease(self);
        self.apply(Command::RenewLeases { renewals: vec![renewal] })?;
        let after = lease(self);

        if after == before {
            return Ok(());
        }
        self.accepted.insert("RenewJob");
        let was_running = before.is_some_and(|lease| lease.epoch == epoch);
        if was_running && after.as_ref().is_some_and(|lease| lease.deadline <= lease.ends_by) {
            Ok(())
        } else {
            Err(format!("a renewal of {epoch} by job left {worker} with {after:?}"))
        }
    }

    fn act_as_operator(&mut self) -> Checked {
        let Some(worker) = self.rng.pick(&self.workers()).cloned() else { return Ok(()) };
        let now = self.rng.chance(800);

        let operation = match self.rng.below(7) {
            _ if worker.state.kind() == StateKind::Maintenance => Operation::Resume,
            _ if worker.cordon.is_some() => Operation::Uncordon,
            0 => Operation::Drain { within: Millis::secs(self.rng.below(2)), then: TargetState::Ready },
            1 => Operation::Maintain { now },
            2 => Operation::Hold { now },
            3 => Operation::Retire { now },
            4 => Operation::Depart { session: self.session(), now },
            _ => {
                let job = LiveJob::Running(worker.id, worker.token);
                return self.apply(Command::StopJob { job, actor: "test".into(), reason: "".into() }).map(drop);
            }
        };
        self.operate(worker.id, operation)
    }

    fn revoke_orders(&mut self) -> Checked {
        for worker in self.workers() {
            if worker.cordon.is_some() {
                self.operate(worker.id, Operation::Uncordon)?;
            } else if worker.pending_move.is_some() || worker.state.kind() == StateKind::Maintenance {
                self.operate(worker.id, Operation::Resume)?;
            }
        }
        Ok(())
    }

    /// Stops everyone who leased a worker or uses its resource, and then tells the registry so.
    fn override_wait(&mut self) -> Checked {
        let Some(worker) = self.rng.pick(&self.workers()).cloned() else { return Ok(()) };
        if worker.cleaning().is_none() {
            return Ok(());
        }

        let resource = self.listed[&worker.id];
        self.holders.retain(|holder| holder.resource != resource && holder.worker != worker.id);
        self.operate(worker.id, Operation::ConfirmStopped { deadline: None })
    }

    fn operate(&mut self, worker: WorkerId, operation: Operation) -> Checked {
        self.apply(Command::Operate { worker, operation, actor: "test".into(), reason: "".into(), etag: None })
            .map(drop)
    }

    /// Reports the runs that may start, and sometimes one that may not. Also acknowledges retirements.
    fn report_cleanings(&mut self) -> Checked {
        let session = self.session();
        for worker in self.workers() {
            if worker.state.kind() == StateKind::Retired {
                self.apply(Command::AcknowledgeRetired { worker: worker.id, session })?;
            } else if let Some(cleaning) = worker.cleaning()
                && (cleaning.not_before.0 <= self.bench.now || self.rng.chance(20))
            {
                let receipt = receipt::clean(&self.spec.plan, cleaning.generation).into();
                self.apply(Command::CompleteCleaning {
                    worker: worker.id.clone(),
                    run: cleaning.run,
                    session,
                    receipt,
                })?;
            }
        }
        Ok(())
    }

    /// Renames, removes, adds or exchanges some workers in the agent's settings, and restarts the agent.
    pub(super) fn change_workers(&mut self) -> Checked {
        let before = self.listed.clone();
        self.listed.retain(|_, _| self.rng.chance(600));

        for resource in 0..RESOURCES {
            let id = WorkerId::new(POOL, format!("w{}", self.rng.below(NAMES)));
            let is_invisible_change = self.naming == Naming::WorkerName && before.contains_key(&id);
            if !is_invisible_change && !self.listed.values().any(|listed| *listed == resource) {
                self.listed.entry(id).or_insert(resource);
            }
        }

        self.known_epochs.retain(|id, _| self.listed.contains_key(id));
        self.open_session(true)
    }

    fn open_session(&mut self, is_lease_only: bool) -> Checked {
        let mut workers = Vec::new();
        let mut details = SessionDetails::new();
        for (id, resource) in &self.listed {
            if is_lease_only && self.named_permille > 0 && self.rng.chance(self.named_permille) {
                let resource = Some(resource.to_string().into());
                details.insert(id.clone(), WorkerDetails { resource, configured_pool: None });
            }

            let values = |naming| -> Labels {
                (self.naming == naming).then(|| ("db".into(), resource.to_string().into())).into_iter().collect()
            };
            let mut annotations = values(Naming::Annotation);
            annotations.extend(self.rng.chance(30).then(|| ("owner".into(), "qa".into())));

            workers.push(WorkerPresence {
                worker: id.clone(),
                labels: values(Naming::Label),
                annotations,
                epoch: self.known_epochs.get(id).copied(),
                job: if self.rng.chance(100) { JobPresence::Lost } else { JobPresence::Alive },
            });
        }

        self.sequence += 1;
        let open = OpenSession {
            agent: agent(self.agent),
            key: SECRET,
            incarnation: self.sequence,
            machine: "machine".into(),
            boot: "boot".into(),
            endpoint: "http://host:1".into(),
            capabilities: Vec::new(),
            missing_capabilities: is_lease_only.then(|| COMMANDS_CAPABILITY.into()).into_iter().collect(),
            version: "test".into(),
            workers,
        };
        let open = Box::new(open);
        let command = if details.is_empty() {
            Command::OpenSession(open)
        } else {
            Command::OpenSessionWithDetails(open, details)
        };
        assert!(self.apply(command)?, "the session was refused");
        Ok(())
    }

    /// Restarts the agent with `commands = true`, and then as before. This needs a registry that knows the agent, since
    /// nothing else tells it that the workers were lease-only.
    fn enable_commands_briefly(&mut self) -> Checked {
        if self.bench.state.agent(&agent(self.agent)).is_some() {
            self.open_session(false)?;
        }
        self.open_session(true)
    }

    fn end_session(&mut self) -> Checked {
        self.apply(Command::EndSession { session: self.session() }).map(drop)
    }

    /// Lets another agent take over all workers. The registry cannot follow a resource that changes both its agent and
    /// its name, so this happens only if every resource has a worker that can be released.
    fn replace_agent(&mut self) -> Checked {
        let is_served = |id| self.bench.state.worker(id).is_some_and(|worker| worker.session.is_some());
        if self.listed.len() as u64 != RESOURCES || !self.listed.keys().all(is_served) {
            return Ok(());
        }

        self.end_session()?;
        if self.workers().iter().all(|worker| self.bench.state.may_release(worker)) {
            self.workers().into_iter().try_for_each(|worker| self.operate(worker.id, Operation::Release))?;
            self.agent += 1;
            self.backup = None;
        }
        self.open_session(true)
    }

    /// Retires all workers while their agent is down, deletes the pool and creates it again.
    fn replace_pool(&mut self) -> Checked {
        self.end_session()?;
        self.workers().into_iter().try_for_each(|worker| self.operate(worker.id, Operation::Retire { now: true }))?;

        self.apply(Command::DeletePool { pool: POOL.into(), etag: None, actor: "test".into() })?;
        self.create_pool()?;
        self.open_session(true)
    }

    pub(super) fn create_pool(&mut self) -> Checked<bool> {
        self.apply(Command::CreatePool { pool: POOL.into(), spec: Box::new(self.spec.clone()), actor: "test".into() })
    }

    /// Makes a backup, or restores the last one. For the holders, the restore takes no time.
    fn back_up_or_restore(&mut self) -> Checked {
        let Some(backup) = self.backup.take() else {
            // A restore raises the feature level, which would hide the violations of level 5.
            self.backup =
                (self.bench.state.feature_level() >= limits::SCHEDULERS_LEVEL).then(|| self.bench.state.clone());
            return Ok(());
        };

        let lost_at = self.bench.state.log_time();
        self.bench.state = backup;
        self.bench.renew(Millis::hours(1));
        for holder in &mut self.holders {
            holder.promised = LogTime(self.bench.now) + holder.promised.since(lost_at);
        }
        self.apply(Command::Tick).map(drop)
    }

    fn workers(&self) -> Vec<Worker> {
        self.bench.state.workers().cloned().collect()
    }

    /// Returns the agent's session, or one that does not exist.
    fn session(&self) -> SessionId {
        self.bench.state.agent(&agent(self.agent)).and_then(|agent| agent.session).unwrap_or_default()
    }
}
