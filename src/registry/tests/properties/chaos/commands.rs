//! Generates each kind of random command. Most are valid, and some are stale or invalid.

use remuda_registry::command::JobProgress;
use remuda_registry::command::WorkerDetails;
use remuda_registry::plan::{OUTSIDE_PROCESSES_STEP, StepReceipt};
use remuda_registry::worker::Source;
use remuda_registry::{Identity, LogTime, Request, RequestId, RequestMark};

use super::*;

impl Chaos {
    pub(super) fn open(&mut self) -> Command {
        let number = self.rng.below(AGENTS);
        let last = self.incarnations.get(&number).copied().unwrap_or(0);
        let incarnation = if self.rng.chance(50) { last } else { last + 1 };
        let workers = (0..WORKERS).map(|index| self.presence(number, index)).collect();
        let machine = if self.rng.chance(30) { "elsewhere".to_owned() } else { format!("machine-{number}") };
        Command::OpenSession(Box::new(OpenSession {
            agent: agent(number),
            key: secret(if self.rng.chance(20) { 99 } else { number }),
            incarnation,
            machine: machine.into(),
            boot: format!("boot-{}", self.bench.revision / 2_000).into(),
            endpoint: "http://host:1".into(),
            capabilities: Vec::new(),
            missing_capabilities: if number == LEASE_ONLY_AGENT {
                vec![COMMANDS_CAPABILITY.into()]
            } else {
                Vec::new()
            },
            version: "test".into(),
            workers,
        }))
    }

    /// Opens a session. In every other period, the lease-only agent names its resources if the feature level allows it.
    pub(super) fn open_with_resources(&mut self) -> Command {
        let names_resources =
            self.bench.state.feature_level() >= limits::OBLIGATIONS_LEVEL && self.bench.revision % 1_000 < 500;
        let details_of = |presence: &WorkerPresence| {
            let resource = presence.annotations.get("db").cloned();
            (presence.worker.clone(), WorkerDetails { resource, configured_pool: None })
        };

        match self.open() {
            Command::OpenSession(open) if names_resources && open.agent == agent(LEASE_ONLY_AGENT) => {
                let details = open.workers.iter().map(details_of).collect();
                Command::OpenSessionWithDetails(open, details)
            }
            command => command,
        }
    }

    pub(super) fn presence(&mut self, number: u64, index: u64) -> WorkerPresence {
        // Adjacent agents overlap by one worker, so that some reported workers belong to another agent.
        let worker = WorkerId::new(pool(index % POOLS), format!("w{}", number * (WORKERS - 1) + index));
        let lease = self.bench.worker(&worker).and_then(|row| row.lease().map(|lease| lease.epoch));
        let labels: Labels = match self.rng.below(4) {
            0 => [("os".into(), "linux".into()), ("gpu".into(), "yes".into())].into(),
            _ => [("os".into(), "linux".into())].into(),
        };
        let job = if self.rng.chance(100) { JobPresence::Lost } else { JobPresence::Alive };
        // The resources of the lease-only agent move between its workers from time to time.
        let resource = (index + self.bench.revision / 300) % WORKERS;
        let annotations =
            (number == LEASE_ONLY_AGENT).then(|| ("db".into(), resource.to_string().into())).into_iter().collect();
        WorkerPresence { worker, labels, annotations, epoch: lease, job }
    }

    pub(super) fn end_session(&mut self) -> Option<Command> {
        let sessions: Vec<_> = self.sessions.values().copied().collect();
        Some(Command::EndSession { session: *self.rng.pick(&sessions)? })
    }

    pub(super) fn acquire(&mut self) -> Command {
        self.seq += 1;
        let wait = if self.rng.chance(600) { Millis::secs(1 + self.rng.below(40)) } else { Millis(0) };
        let gpu = Requirement { key: "gpu".into(), condition: Condition::Exists };
        let selector = if self.rng.chance(200) { Selector::new(vec![gpu]) } else { Selector::default() };
        let number = self.rng.below(POOLS);
        let names: Vec<_> = self.bench.workers().into_keys().filter(|worker| worker.pool == pool(number)).collect();
        let named = self.rng.chance(80);
        let name = self.rng.pick(&names).filter(|_| named).map(|worker| worker.name.clone());
        Command::AcquireWorker(Box::new(AcquireWorker {
            pool: pool(number),
            selector,
            name,
            job: format!("job-{}", self.seq).into(),
            job_labels: self.job_labels(),
            holder: "test".into(),
            secret: secret(1),
            ttl: self.rng.chance(300).then(|| Millis::secs(1 + self.rng.below(20))),
            wait,
            priority: u32::try_from(self.rng.below(20)).expect("the number fits in the target type"),
        }))
    }

    /// Builds a multi-worker acquire. It uses no random numbers, so that it barely affects the sequence of other
    /// commands.
    pub(super) fn acquire_all(&mut self) -> Request {
        let turn = self.bench.revision / 16;
        let gpu = Requirement { key: "gpu".into(), condition: Condition::Exists };
        let acquire = AcquireWorker {
            pool: pool(turn % POOLS),
            selector: if turn.is_multiple_of(5) { Selector::new(vec![gpu]) } else { Selector::default() },
            name: None,
            job: format!("jobs-{turn}").into(),
            job_labels: Labels::new(),
            holder: "test".into(),
            secret: secret(1),
            ttl: None,
            wait: Millis::secs(turn % 8),
            priority: u32::try_from(turn % 20).expect("the number fits in the target type"),
        };
        let count = 2 + u32::try_from(turn % 3).expect("the number fits in the target type");
        let command = Command::AcquireWorkers { acquire: Box::new(acquire), count };

        let mark = RequestMark {
            id: RequestId::Named(format!("jobs-{turn}").into()),
            identity: Identity([7; 16]),
            not_after: LogTime(self.bench.now) + Millis::secs(60),
            retry: false,
            answered_below: 0,
        };
        self.requests.push((mark.clone(), command.clone()));
        Request { mark: Some(mark), command }
    }

    /// Returns random job labels with one of a few job keys, or with none.
    fn job_labels(&mut self) -> Labels {
        match self.rng.below(5) {
            0 => Labels::new(),
            1 => [("job-key".into(), "".into())].into(),
            number => [("job-key".into(), format!("key-{number}").into())].into(),
        }
    }

    /// Builds a command that unblocks a job key, occasionally one that is not blocked.
    pub(super) fn unfence(&mut self) -> Option<Command> {
        let any = self.rng.chance(50);
        let state = &self.bench.state;
        let blocked = state.job_keys().filter(|(_, row)| any || row.blocked.is_some());
        let (pool, key) = self.rng.pick(&blocked.map(|(id, _)| id.clone()).collect::<Vec<_>>())?.clone();
        Some(Command::UnfenceJobKey { pool, key, actor: "operator".into(), reason: "because".into() })
    }

    /// Builds a command that resumes a probe, occasionally one that is not suspended.
    pub(super) fn resume_probe(&mut self) -> Option<Command> {
        let any = self.rng.chance(50);
        let suspended = self.bench.state.pools().flat_map(|pool| {
            let breakers = pool.breakers.iter().filter(|(_, row)| any || row.open_since.is_some());
            breakers.filter_map(|(culprit, _)| {
                if let Culprit::Probe(probe) = culprit { Some((pool.id.clone(), probe.clone())) } else { None }
            })
        });
        let (pool, probe) = self.rng.pick(&suspended.collect::<Vec<_>>())?.clone();
        Some(Command::ResumeProbe { pool, probe, actor: "operator".into(), reason: "because".into() })
    }

    pub(super) fn cancel(&mut self) -> Option<Command> {
        let (mark, _) = self.rng.pick(&self.requests)?.clone();
        Some(Command::CancelAcquire { request: mark.id, not_after: mark.not_after })
    }

    pub(super) fn renew(&mut self) -> Option<Command> {
        let mut renewals = Vec::new();
        for _ in 0..=self.rng.below(3) {
            let worker = self.worker(&[StateKind::Busy])?;
            let epoch = self.token(worker.token);
            let secret = secret(if self.rng.chance(20) { 2 } else { 1 });
            renewals.push(Renewal { worker: worker.id, epoch, secret, ttl: None });
        }
        Some(Command::RenewLeases { renewals })
    }

    pub(super) fn begin_return(&mut self) -> Option<Command> {
        let worker = self.worker(&[StateKind::Busy])?;
        let epoch = self.token(worker.token);
        let outcome = match self.rng.below(20) {
            0 | 1 => JobOutcome::Broken,
            2..=4 => JobOutcome::DoNotReuse,
            5..=8 => JobOutcome::Failure,
            9 if self.bench.state.feature_level() >= limits::AVAILABILITY_LEVEL => JobOutcome::NotStarted,
            10 if self.bench.state.feature_level() >= limits::MISSED_JOBS_LEVEL => JobOutcome::AgentUnreachable,
            _ => JobOutcome::Success,
        };
        let exit_code = self
            .rng
            .chance(100)
            .then(|| u8::try_from(74 + self.rng.below(3)).expect("the number fits in the target type"));
        let job = worker.lease().map_or_else(|| "none".into(), |lease| lease.job.clone());
        Some(Command::BeginReturn { worker: worker.id, job, epoch, secret: secret(1), outcome, exit_code })
    }

    pub(super) fn progress(&mut self) -> Option<Command> {
        let worker = self.worker(&[StateKind::Cleaning])?;
        let run = self.token(worker.token);
        let stage = if self.rng.chance(500) { RunStage::Queued } else { RunStage::Started };
        let session = session_of(Some(&worker));
        Some(Command::ReportProgress { runs: vec![RunProgress { worker: worker.id, run, session, stage }] })
    }

    pub(super) fn complete(&mut self) -> Option<Command> {
        let worker = self.worker(&[StateKind::Cleaning])?;
        let run = self.token(worker.token);
        let cleaning = worker.cleaning();
        let stop_only = cleaning.is_some_and(|cleaning| cleaning.stop_only.is_some());
        let mut plan = spec(0).plan;
        if let Some(open) = cleaning {
            plan = plan.for_attempt(open.attempt, open.cause);
        }
        let plan = if stop_only { plan.stop_only() } else { plan };
        let generation = cleaning.map_or(1, |cleaning| cleaning.generation);
        let mut receipt = receipt::clean(&plan, generation);

        match self.rng.below(20) {
            0 => receipt.measures.disk_free_bytes = Some(0),
            1 => receipt.steps[0].outcome = StepOutcome::Failed,
            2 => receipt.steps[0].observed = false,
            3 => receipt.shared_residue = true,
            4 => receipt.steps.clear(),
            5 => receipt.declared = Some(Declaration::DoNotReuse),
            6 => receipt.declared = Some(Declaration::Broken),
            // Just above the threshold, which passes unless the recovery margin applies.
            7 | 8 => receipt.measures.disk_free_bytes = Some((256 << 20) + 1),
            9 => receipt.measures.read_only = Some(1),
            _ => {}
        }
        if self.bench.state.feature_level() >= remuda_registry::limits::PROCESS_WAIT_LEVEL
            && self.rng.chance(80)
            && let Some(step) = receipt.steps.first().cloned()
        {
            receipt.steps.retain(|step| &*step.name != OUTSIDE_PROCESSES_STEP);
            receipt.steps.push(StepReceipt { name: OUTSIDE_PROCESSES_STEP.into(), left: 1, ..step });
        }
        if self.rng.chance(20) {
            receipt.declared = Some(Declaration::Broken);
        }
        if self.rng.chance(150)
            && let Some(check) = receipt.checks.first_mut()
        {
            check.outcome = CheckOutcome::Failed;
        }

        let session = session_of(Some(&worker));
        debug_assert!(is_cleaning(&worker) || cleaning.is_none());
        Some(Command::CompleteCleaning { worker: worker.id, run, session, receipt: receipt.into() })
    }

    pub(super) fn operate(&mut self) -> Option<Command> {
        use StateKind::{Available, Busy, Cleaning, Lost, Maintenance, Ready};
        let now = self.rng.chance(500);
        let then = [TargetState::Ready, TargetState::Maintenance, TargetState::Retired, TargetState::Held];
        let then = *self.rng.pick(&then).unwrap();
        let (operation, states) = match self.rng.below(38) {
            0..=2 => (Operation::Cordon, vec![Available]),
            3 => (Operation::Cordon, vec![Busy, Cleaning]),
            4..=7 => (Operation::Uncordon, vec![Ready]),
            8 => (Operation::Uncordon, vec![Busy, Cleaning]),
            9 | 10 | 23 => (Operation::Drain { within: Millis::secs(self.rng.below(10)), then }, vec![Busy, Available]),
            11 | 12 => (Operation::Maintain { now }, vec![Busy, Available, Ready, Cleaning, Lost]),
            13..=15 => (Operation::Resume, vec![Maintenance]),
            16 => (Operation::Resume, vec![Cleaning, Busy]),
            17 | 18 => (Operation::Retire { now }, vec![Available, Busy, Cleaning, Maintenance]),
            19 | 20 | 24 | 25 | 35..=37 => (Operation::Release, vec![Lost]),
            21 | 22 => (Operation::Hold { now }, vec![Busy, Available, Cleaning, Maintenance]),
            27 | 28 => (Operation::Maintain { now }, vec![Busy]),
            29..=34 => (Operation::Drain { within: Millis::secs(self.rng.below(10)), then }, vec![Busy]),
            _ => (Operation::Uncordon, vec![Ready]),
        };

        let worker = self.worker(&states)?;
        let may_depart = self.bench.state.feature_level() >= limits::DEPARTURES_LEVEL;
        let operation = match operation {
            Operation::Retire { now } | Operation::Hold { now } if may_depart && self.rng.chance(400) => {
                Operation::Depart { session: remuda_harness::session_of(Some(&worker)), now }
            }
            other => other,
        };

        let etag = self.rng.chance(300).then_some(worker.generation);
        let actor = "operator".into();
        let reason = "because".into();
        let named = worker.lease().map(|lease| lease.epoch).filter(|_| self.rng.chance(900));
        let operation = match named {
            // Occasionally name a lease that has ended.
            Some(epoch) if self.rng.chance(100) => {
                Operation::OfLease { epoch: Token(epoch.0 - 1), operation: Box::new(operation) }
            }
            Some(epoch) => Operation::OfLease { epoch, operation: Box::new(operation) },
            None => operation,
        };

        let has_sources = self.bench.state.feature_level() >= limits::ORDER_SOURCES_LEVEL;
        if !has_sources || self.rng.chance(300) {
            return Some(Command::Operate { worker: worker.id, operation, actor, reason, etag });
        }
        let sources = [Source::Worker, Source::Selection("host=a".into()), Source::Selection("gpu".into())];
        let source = self.rng.pick(&sources).unwrap().clone();
        let actor = (*self.rng.pick(&["ann", "bob"]).unwrap()).into();
        let operation = Operation::WithSource { source, operation: Box::new(operation) };
        Some(Command::Operate { worker: worker.id, operation, actor, reason, etag })
    }

    /// Builds a command that brings a worker back into service. From feature level 7, cordons and orders no longer
    /// vanish by themselves, so the pools would otherwise run empty.
    pub(super) fn revoke_obligation(&mut self) -> Option<Command> {
        use StateKind::{Cleaning, Lost, Maintenance, Ready};
        if self.bench.state.feature_level() < limits::OBLIGATIONS_LEVEL {
            return None;
        }

        let worker = self.worker(&[Ready]).or_else(|| self.worker(&[Cleaning, Lost, Maintenance]))?;
        let operation = match worker.state.kind() {
            _ if worker.cordon.is_some() => Operation::Uncordon,
            Lost => Operation::Release,
            Maintenance if worker.broken || worker.failures().culprits.is_empty() => Operation::Resume,
            _ if worker.pending_move.is_some() => Operation::Resume,
            _ => return None,
        };
        let orders =
            worker.list_obligations().into_iter().filter(|record| ["ann", "bob"].contains(&&*record.audit.actor));
        let actor = orders.map(|order| order.audit.actor).next().unwrap_or_else(|| "operator".into());
        Some(Command::Operate { worker: worker.id, operation, actor, reason: "".into(), etag: None })
    }

    pub(super) fn create_or_delete(&mut self) -> Command {
        let pool = PoolId::from("spare");
        let actor = "test".into();
        let exists = self.bench.state.pool(&pool).is_some();
        if exists != self.rng.chance(100) {
            return Command::DeletePool { pool, etag: None, actor };
        }
        Command::CreatePool { pool, spec: Box::new(PoolSpec::default()), actor }
    }

    pub(super) fn update_pool(&mut self) -> Command {
        let number = self.rng.below(POOLS);
        let mut spec = spec(number);
        spec.placement.policy = [Policy::LeastRecentlyUsed, Policy::MostRecentlyUsed, Policy::LeastUsed]
            [usize::try_from(self.rng.below(3)).unwrap()];

        // Use no random numbers here, so that the sequence of other commands is unaffected.
        if self.seq.is_multiple_of(3) {
            spec.placement.policy = Policy::Warm;
            spec.placement.cache_bytes = self.seq.is_multiple_of(2).then_some(1 << 30);
        }
        if number == 0 && self.bench.state.feature_level() >= limits::SHARING_LEVEL {
            let has_key = Selector::new(vec![Requirement { key: "job-key".into(), condition: Condition::Exists }]);
            let limit = Limit { jobs: has_key.clone(), each: Some("job-key".into()), workers: 2 };
            let limits = self.seq.is_multiple_of(2).then_some(limit).into_iter().collect();
            spec.placement.sharing = Sharing { share_by: Some("job-key".into()), make_way: Some(has_key), limits };
        }

        if self.bench.state.feature_level() >= limits::AVAILABILITY_LEVEL {
            spec.failure_options.never_suspend_probes = self.seq.is_multiple_of(4);
            spec.failure_options.advisory_declarations = self.seq.is_multiple_of(5);
        }
        if self.bench.state.feature_level() >= limits::OWN_SCHEDULER_LEVEL {
            spec.set_unique_job_ids(self.seq.is_multiple_of(3));
        }
        if self.seq.is_multiple_of(7) {
            spec.plan.folders = vec![format!("/srv/{}/{{worker}}", self.seq % 2)];
        }
        if self.bench.state.feature_level() >= limits::HOSTS_LEVEL {
            spec.hosts.max = 2;
            spec.hosts.boot_timeout = Millis::secs(40);
        }

        if self.seq.is_multiple_of(9) {
            let parameters = [("from".to_owned(), format!("/{}", self.seq % 2))].into();
            let name = "root".into();
            let kind = remuda_registry::plan::StepKind::Root;
            let timeout = Millis(1);
            let stop = spec.plan.steps[0].clone();
            spec.plan.steps.push(remuda_registry::plan::PlanStep { name, kind, timeout, parameters, ..stop });
        }

        if self.rng.chance(50) {
            spec.cleaning.attempts = 0;
        }
        let etag = self.rng.chance(50).then_some(1);
        Command::UpdatePool { pool: pool(number), spec: Box::new(spec), etag, actor: "test".into() }
    }

    /// Builds an agent's report of one obligation from before a restore, without using random numbers for its kind.
    fn restored_obligations(&mut self) -> Option<Command> {
        use remuda_registry::worker::{AuditInfo, Obligation, ObligationKind as Kind, Source};

        let kinds = [Kind::Cordon, Kind::Drain, Kind::Maintenance, Kind::Hold, Kind::Retirement, Kind::Broken];
        let kind = kinds[usize::try_from(self.seq / 8).unwrap() % kinds.len()].clone();
        let source = if kind == Kind::Broken { Source::Job } else { Source::Worker };
        let audit = AuditInfo { actor: "test".into(), reason: "".into(), at: Default::default() };
        let worker = self.worker(&[StateKind::Cleaning, StateKind::Busy, StateKind::Maintenance])?;
        let obligations = vec![Obligation::reported(kind, source, audit, false)];
        Some(Command::RestoreObligations { session: worker.session?, worker: worker.id, obligations })
    }

    pub(super) fn recheck(&mut self) -> Option<Command> {
        if self.bench.state.feature_level() >= limits::REVOCATIONS_LEVEL && self.seq.is_multiple_of(8) {
            return self.restored_obligations();
        }
        let worker = self.worker(&[StateKind::Available, StateKind::Ready])?;
        let (worker, token) = (worker.id, worker.token);
        let only_checks = self.bench.state.feature_level() >= limits::IDLE_HEALTH_LEVEL && self.rng.chance(400);
        Some(if only_checks {
            Command::CheckWorker { worker, token }
        } else {
            Command::RecheckWorker { worker, token }
        })
    }

    pub(super) fn describe(&mut self) -> Option<Command> {
        let worker = self.worker(&[StateKind::Busy])?;
        let lease = worker.lease()?;
        let team = format!("team-{}", self.rng.below(3));
        let labels = [("team", &*team), ("repository", &*team), ("job-result", "failed")];
        let labels = Box::new(labels.into_iter().map(|(key, value)| (key.into(), value.into())).collect());
        let epoch = lease.epoch;
        let secret = lease.secret;
        let job = self.rng.chance(500).then(|| "named".into());
        Some(Command::DescribeJob { worker: worker.id, epoch, secret, job, labels })
    }

    pub(super) fn stop_or_visit(&mut self) -> Option<Command> {
        use remuda_registry::job::{LiveJob, Visitor};
        let worker = self.worker(&[StateKind::Busy])?;
        let actor = "test".into();
        let job = match self.rng.below(4) {
            0 => LiveJob::Waiting(*self.rng.pick(&self.waiters)?),
            1 | 2 => LiveJob::Running(worker.id, worker.token),
            _ => {
                let epoch = worker.token;
                let account = "account-1".into();
                let enters = self.rng.chance(500);
                let visitor = Box::new(Visitor { epoch, secret: secret(1), account, actor, enters });
                return Some(Command::VisitJob { worker: worker.id, job: "job".into(), visitor });
            }
        };
        Some(Command::StopJob { job, actor, reason: "".into() })
    }

    pub(super) fn return_job(&mut self) -> Option<Command> {
        let worker = self.worker(&[StateKind::Busy])?;
        Some(Command::ReturnJob(Box::new(remuda_registry::command::ReturnJob {
            epoch: worker.token,
            worker: worker.id,
            outcome: if self.rng.chance(300) { JobOutcome::Failure } else { JobOutcome::Success },
            exit_code: None,
            work_stopped: self.rng.chance(500),
            actor: "test".into(),
        })))
    }

    /// Builds an agent's report about an entered job, or that job's own return.
    pub(super) fn entered_job(&mut self) -> Option<Command> {
        let row = self.worker(&[StateKind::Busy])?;
        let (worker, epoch) = (row.id.clone(), row.token);
        let progress = match self.rng.below(12) {
            10 | 11 => return Some(Command::ClaimGrants { leases: vec![(worker, epoch)] }),
            0 => JobProgress::Lost,
            1 => JobProgress::Exited(self.rng.chance(500).into()),
            2 | 3 => {
                let lease = row.lease()?;
                let outcome = if self.rng.chance(200) { JobOutcome::DoNotReuse } else { JobOutcome::Success };
                let (job, secret) = (lease.job.clone(), lease.secret);
                return Some(Command::ReturnAfterExit { worker, epoch, job, secret, outcome, exit_code: None });
            }
            _ => JobProgress::Commands {
                started: 1,
                ended: self.rng.chance(200).into(),
                failed: (self.rng.chance(200).into(), 1),
            },
        };
        Some(Command::ReportEnteredJob { worker, epoch, progress })
    }

    /// Builds an acquire for one of a few jobs, which has no request ID of its own.
    pub(super) fn acquire_by_job(&mut self) -> Request {
        let id = RequestId::of_job(self.rng.below(4));
        let mark =
            RequestMark { id, identity: Identity([0; 16]), not_after: LogTime(0), retry: false, answered_below: 0 };
        Request { mark: Some(mark), command: self.acquire() }
    }

    /// Ends the wait for a former holder. If no worker waits, sometimes stops a lease-only job, so that one does.
    pub(super) fn confirm_stopped(&self) -> Option<Command> {
        let state = &self.bench.state;
        let Some(worker) = state.workers().find(|worker| state.handover(&worker.id).is_some()) else {
            let leased = state.workers_of(&agent(LEASE_ONLY_AGENT)).find(|worker| worker.lease().is_some());
            let leased = leased.filter(|_| self.bench.revision % 12 == 4)?;
            let job = remuda_registry::job::LiveJob::Running(leased.id.clone(), leased.token);
            return Some(Command::StopJob { job, actor: "test".into(), reason: "".into() });
        };
        let worker = worker.id.clone();
        let operation = Operation::ConfirmStopped { deadline: None };
        Some(Command::Operate { worker, operation, actor: "test".into(), reason: "".into(), etag: None })
    }

    pub(super) fn drop_waiter(&mut self) -> Option<Command> {
        let live: Vec<_> = self.bench.state.waiters().map(|waiter| waiter.id).collect();
        let ended = self.rng.chance(100);
        let from = if ended { &self.waiters } else { &live };
        Some(Command::DropWaiter { waiter: *self.rng.pick(from)? })
    }

    pub(super) fn acknowledge(&mut self) -> Option<Command> {
        let is_acknowledged = |worker: &Worker| {
            matches!(worker.state, remuda_registry::worker::WorkerState::Retired { acknowledged: true, .. })
        };
        let awaits_acknowledgment =
            |worker: &Worker| worker.state.kind() == StateKind::Retired && !is_acknowledged(worker);
        let waits: Vec<_> = self.bench.workers().into_values().filter(awaits_acknowledgment).collect();
        // Prefer a worker whose retirement is unacknowledged. Otherwise pick any retired worker, or occasionally any
        // worker.
        let waiting = self.rng.pick(&waits).filter(|_| !self.seq.is_multiple_of(4)).cloned();
        let worker = waiting.or_else(|| self.worker(&[StateKind::Retired]))?;
        let number: u64 = worker.agent.as_str()[1..].parse().expect("a test agent's name ends with a number");
        Some(Command::AcknowledgeRetired { worker: worker.id, session: *self.sessions.get(&number)? })
    }

    /// Builds a command for a join account or an agent account, alternating without random numbers so that other
    /// commands are unaffected. The accounts of active agents are never removed, since they would have to join again.
    pub(super) fn account(&mut self) -> Command {
        self.accounts += 1;
        let number = self.accounts / 2 % (AGENTS + 2);
        let is_agent = self.accounts.is_multiple_of(2);
        let account = if is_agent { AccountId::of_agent(&agent(number)) } else { format!("account-{number}").into() };
        if self.accounts % 60 >= 45 && (!is_agent || number >= AGENTS) {
            if self.bench.state.feature_level() >= limits::REVOCATIONS_LEVEL && self.accounts % 60 >= 52 {
                return Command::RevokeAccount { account, stops_jobs: true, actor: "test".into() };
            }
            return Command::RemoveAccount { account };
        }

        let wrong_secret = !is_agent && self.accounts.is_multiple_of(17);
        // A removed account needs a new token, so each round of creations and removals has its own.
        let mut token = secret(if wrong_secret { 99 } else { number });
        token.0[8..16].copy_from_slice(&(self.accounts / 60).to_be_bytes());
        let joins = is_agent && self.accounts.is_multiple_of(3);
        let account = Box::new(NewAccount {
            account,
            secret: if is_agent { secret(number) } else { token },
            role: if is_agent { Role::Agent } else { Role::Join },
            pools: Scope(vec!["pool-*".into()]),
            lifetime: self.accounts.is_multiple_of(5).then_some(Millis::mins(1)),
            uses: Some(3),
            join: joins.then(|| AccountId::from("account-1")),
            actor: "test".into(),
        });

        if self.accounts % 8 == 1 {
            Command::CreateTeamAccount { account, team: "web".into() }
        } else {
            Command::CreateAccount(account)
        }
    }

    pub(super) fn trim_table(&mut self) -> TrimTable {
        *self.rng.pick(&[TrimTable::Events, TrimTable::Returns, TrimTable::Outcomes, TrimTable::JobKeys]).unwrap()
    }

    pub(super) fn report_digest(&mut self) -> Option<Command> {
        let recent = self.marks.len().saturating_sub(3);
        let (mark, digest) = *self.rng.pick(&self.marks[recent..])?;
        Some(Command::ReportDigest { mark, replica: ReplicaId(1 + self.rng.below(3)), digest })
    }
}
