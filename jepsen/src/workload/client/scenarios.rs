//! The clients of the health scenarios.
//!
//! They work only while the nemesis injects faults. Each is the only user of its pool, and none ever acts as an
//! operator, so a worker that they break must come back by itself. They wait for states and never for a fixed time,
//! which keeps their observations true on a slow machine.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use remuda_client::{LeaseKey, Secret};
use remuda_tests::guarantees::history::{Answer, Condition};
use remuda_wire::v1::{self, JobOutcome};

use super::{AcquireParams, HeldLease, SimulatedClient, responses};
use crate::cluster::{UntidyJob, set_healthy};
use crate::history::observations::{Detail, Observation, ReturnMetrics};
use crate::plan::pools::short_name;
use crate::plan::scenarios::{LEASE_MAX, QUARANTINE_STREAK, Scenario};

/// The pause between two reads of a worker whose return is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// The pause between two rounds of a scenario. It keeps the scenarios from competing with the main workload for CPU
/// time.
const ROUND_INTERVAL: Duration = Duration::from_millis(700);

impl SimulatedClient {
    /// Runs one round of a scenario.
    pub(super) async fn run_scenario(&mut self, scenario: Scenario) -> Result<()> {
        if self.load.scenarios.is_active() {
            let completed = match scenario {
                Scenario::Cpu
                | Scenario::Memory
                | Scenario::Disk
                | Scenario::Probe
                | Scenario::Timeout
                | Scenario::Hook => self.return_to_health_check(scenario).await?,
                Scenario::Outage => self.cause_outage().await?,
                Scenario::Leftovers => self.run_untidy_job().await?,
                Scenario::LeaseRules => self.break_lease_rules().await?,
                Scenario::FailingJobs => self.fail_all_jobs().await?,
                Scenario::Outlier => self.fail_on_one_worker().await?,
            };
            if completed {
                self.load.scenarios.completed.lock().unwrap_or_else(PoisonError::into_inner).insert(scenario);
            }
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
        Ok(())
    }

    /// Returns one worker while the host is healthy or defective. Returns `true` if a defective one was checked.
    async fn return_to_health_check(&mut self, scenario: Scenario) -> Result<bool> {
        let Some(lease) = self.lease_from(scenario).await? else { return Ok(false) };
        // Successful returns in between reset the worker's count of retries.
        let healthy = self.load.scenarios.has_completed(scenario) && self.stream.chance(500);
        if !healthy {
            set_healthy(scenario, false)?;
        }
        let state = self.return_and_wait(&lease, JobOutcome::Success).await?;
        self.observe_health(&lease, healthy)?;
        if !healthy {
            set_healthy(scenario, true)?;
        }
        self.observe_metrics(scenario).await?;
        Ok(!healthy && state.is_some())
    }

    /// Keeps the probed service down until every worker has failed the probe and then failed a retry. Returns `true` if
    /// the outage reached the whole pool.
    async fn cause_outage(&mut self) -> Result<bool> {
        let scenario = Scenario::Outage;
        let workers = scenario.worker_names();
        for worker in &workers {
            if self.wait_for(worker, |state, _| state == Condition::Available).await?.is_none() {
                return Ok(false);
            }
        }

        // A successful job on each worker resets its count of retries, which would otherwise grow throughout a long
        // run.
        for _ in &workers {
            if let Some(lease) = self.lease_from(scenario).await? {
                self.return_and_wait(&lease, JobOutcome::Success).await?;
            }
        }

        set_healthy(scenario, false)?;
        let mut leases = Vec::new();
        let mut checked = BTreeSet::new();
        while checked.len() < workers.len() && self.load.scenarios.is_active() {
            if let Some(lease) = self.lease_from(scenario).await? {
                self.return_and_wait(&lease, JobOutcome::Success).await?;
                checked.insert(lease.worker.clone());
                leases.push(lease);
                continue;
            }

            // A grant whose response was lost expires, and its worker then fails the probe too.
            for worker in &workers {
                if self.read_state(worker.clone()).await? == Some(Condition::Maintenance) {
                    checked.insert(worker.clone());
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let mut tokens = Vec::new();
        for worker in &workers {
            tokens.extend(self.read_state_and_token(worker.clone()).await?.map(|(_, token)| (worker, token)));
        }
        for (worker, rejected) in tokens {
            let retried = |state, token| state == Condition::Maintenance && token > rejected;
            self.wait_for(worker, |state, token| retried(state, token) || state == Condition::Available).await?;
        }

        for lease in &leases {
            self.observe_health(lease, false)?;
        }
        set_healthy(scenario, true)?;
        Ok(checked.len() == workers.len())
    }

    /// Runs a job that leaves files and a process behind. Returns `true` if the host was inspected before and after the
    /// cleaning.
    async fn run_untidy_job(&mut self) -> Result<bool> {
        let Some(lease) = self.lease_from(Scenario::Leftovers).await? else { return Ok(false) };
        let job = UntidyJob { epoch: lease.epoch };
        let worker = short_name(&lease.worker);
        // A fault may keep the job from starting. The host shows whether it did.
        let started = Instant::now();
        let _ = tokio::time::timeout(UntidyJob::START_TIMEOUT, self.start_job(&lease, job.command())).await;
        let mut before = job.leftovers(&worker)?;
        while before.processes.is_empty() && started.elapsed() < UntidyJob::START_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
            before = job.leftovers(&worker)?;
        }
        if self.return_and_wait(&lease, JobOutcome::Success).await? != Some(Condition::Available) {
            return Ok(false);
        }
        let mut after = job.leftovers(&worker)?;
        // The agent may move files out of the next job's reach and delete them in the background.
        after.files.retain(|file| before.files.contains(file));
        let was_untidy = !before.processes.is_empty() && before.files.len() == UntidyJob::FILES;
        self.observe(Observation::Cleanup { worker, epoch: lease.epoch, before, after })?;
        Ok(was_untidy)
    }

    async fn start_job(&self, lease: &HeldLease, command: Vec<String>) -> Result<()> {
        let worker = lease.worker.parse()?;
        let current = self.client.lease(&worker).await?;
        let key = LeaseKey {
            worker,
            job: lease.job.parse()?,
            epoch: lease.epoch,
            secret: Secret::from_bytes(lease.secret),
            granted_revision: current.granted_revision,
            execution_endpoint: current.execution_endpoint,
        };
        self.client.execution(&key)?.start(command, HashMap::new(), false).await?;
        Ok(())
    }

    /// Returns a worker under another job id, then renews its lease for as long as `lease.max`. Returns `true` if the
    /// cluster responded to both.
    async fn break_lease_rules(&mut self) -> Result<bool> {
        let Some(lease) = self.lease_from(Scenario::LeaseRules).await? else { return Ok(false) };
        let granted = Instant::now();

        // The history's checkers identify a lease by its epoch alone, so this call is recorded as an observation.
        let request = v1::ReturnWorkerRequest {
            job_id: format!("not-{}", lease.job),
            ..lease.return_request(JobOutcome::Success)
        };
        let (response, _) = match self.client.write_with(self.call_options(), request).await {
            Ok(answered) => responses::returned(&answered.answer)?,
            Err(error) => responses::failed(&error),
        };

        let decision = match response {
            Answer::Ok { revision, .. } => Some((true, revision)),
            Answer::Refused { revision, .. } => revision.map(|revision| (false, revision)),
            Answer::Absent { .. } | Answer::Unknown { .. } => None,
        };
        if let Some((accepted, revision)) = decision {
            self.observe(Observation::WrongJobId {
                worker: short_name(&lease.worker),
                epoch: lease.epoch,
                accepted,
                revision,
            })?;
        }

        let mut renewed = false;
        while granted.elapsed() < LEASE_MAX {
            tokio::time::sleep(LEASE_MAX / 5).await;
            renewed |= self.renew(lease.clone(), false).await?;
        }

        self.return_and_wait(&lease, JobOutcome::Success).await?;
        Ok(decision.is_some_and(|(accepted, _)| accepted || renewed))
    }

    /// Fails jobs until each worker has a streak that would justify a quarantine. Returns `true` if it got that far, or
    /// if a worker went to Maintenance.
    async fn fail_all_jobs(&mut self) -> Result<bool> {
        let scenario = Scenario::FailingJobs;
        let mut failures: BTreeMap<String, u32> = scenario.worker_names().into_iter().map(|name| (name, 0)).collect();
        while failures.values().any(|count| *count < QUARANTINE_STREAK) {
            if !self.load.scenarios.is_active() {
                return Ok(false);
            }
            if let Some(lease) = self.lease_from(scenario).await? {
                match self.return_and_wait(&lease, JobOutcome::Failure).await? {
                    Some(Condition::Maintenance) => break,
                    Some(_) => *failures.entry(lease.worker).or_default() += 1,
                    None => {}
                }
            }
            tokio::time::sleep(ROUND_INTERVAL).await;
        }
        Ok(true)
    }

    /// Runs one job, which usually fails if it gets the first worker. Returns `true` if that worker was quarantined.
    async fn fail_on_one_worker(&mut self) -> Result<bool> {
        let scenario = Scenario::Outlier;
        let Some(lease) = self.lease_from(scenario).await? else { return Ok(false) };
        // An occasional success resets the worker's count of retries.
        let succeeds = lease.worker != scenario.worker_names()[0]
            || (self.load.scenarios.has_completed(scenario) && self.stream.chance(300));
        let outcome = if succeeds { JobOutcome::Success } else { JobOutcome::Failure };
        Ok(self.return_and_wait(&lease, outcome).await? == Some(Condition::Maintenance))
    }

    /// Acquires a worker of the scenario's pool. Returns `None` if none is free or the call fails.
    async fn lease_from(&mut self, scenario: Scenario) -> Result<Option<HeldLease>> {
        self.acquire(AcquireParams { pool: &scenario.pool(), wait_ms: 0, ttl: 0, team: None }).await?;
        Ok(self.held.take())
    }

    /// Returns a worker and waits until it is Available or in Maintenance, which is the result.
    ///
    /// The result is `None` if the scenarios stop first, or if the lease ended without an acknowledged return.
    async fn return_and_wait(&mut self, lease: &HeldLease, outcome: JobOutcome) -> Result<Option<Condition>> {
        let acknowledged = loop {
            match self.return_with_outcome(lease.clone(), outcome).await? {
                Answer::Ok { .. } => break true,
                Answer::Refused { .. } => break false,
                Answer::Absent { .. } | Answer::Unknown { .. } if !self.load.scenarios.is_active() => break false,
                Answer::Absent { .. } | Answer::Unknown { .. } => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        let is_checked = |state, _| matches!(state, Condition::Available | Condition::Maintenance);
        Ok(self.wait_for(&lease.worker, is_checked).await?.filter(|_| acknowledged))
    }

    /// Reads a worker until its state and newest token satisfy `is_done`. Returns that state, or `None` if the
    /// scenarios stop first.
    async fn wait_for(&mut self, worker: &str, is_done: impl Fn(Condition, u64) -> bool) -> Result<Option<Condition>> {
        while self.load.scenarios.is_active() {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Some((state, token)) = self.read_state_and_token(worker.to_owned()).await?
                && is_done(state, token)
            {
                return Ok(Some(state));
            }
        }
        Ok(None)
    }

    /// Records the host's health since the return of `lease`. It must be called before that health changes.
    fn observe_health(&self, lease: &HeldLease, healthy: bool) -> Result<()> {
        self.observe(Observation::Health {
            worker: short_name(&lease.worker),
            epoch: lease.epoch,
            healthy,
            until: self.seen,
        })
    }

    async fn observe_metrics(&self, scenario: Scenario) -> Result<()> {
        let pool = scenario.pool();
        let request = v1::GetPoolStatsRequest { name: format!("pools/{pool}"), ..Default::default() };
        let Ok(answered) = self.client.request_with(self.call_options(), request).await else { return Ok(()) };
        let revision = answered.answer.header.context("GetPoolStats returned no header")?.revision;
        let stats = answered.answer.stats.context("GetPoolStats returned no counters")?;
        let metrics = ReturnMetrics {
            leases: stats.leases,
            leases_reused: stats.leases_reused,
            returns_succeeded: stats.returns_succeeded,
            returns_failed: stats.returns_failed,
            returns_open: stats.returns_open.into(),
            health_passed: stats.health_passed,
            health_failed: stats.health_failed,
        };
        self.observe(Observation::Metrics { pool, revision, metrics })
    }

    fn observe(&self, observation: Observation) -> Result<()> {
        self.load.details.put(&Detail::Observed(observation))
    }
}
