//! A fake agent that deliberately sends stale cleaning reports. Its workers have no host, and are clean whenever it
//! says so.
//!
//! A real agent reports late only if its host or the network stalls. This one opens a new session during every cleaning
//! run, reports under the replaced run and session, and then sends the correct report twice.
//!
//! ```text
//!   open ─> run 1 ─> open ─> run 2 ─> report run 1: refused ─> report run 2: accepted
//!        ─> repeat: same result ─> lease, return
//! ```
//!
//! Sometimes it first reports that run 1 failed. It also returns some workers with `do_not_reuse`, because it can
//! replace a retired worker and a real agent cannot.

use anyhow::Result;
use remuda_tests::guarantees::history::{Call, Condition};
use remuda_wire::v1;

use super::{AcquireParams, SimulatedClient, responses};
use crate::cluster::FAKE_AGENT_STEP;
use crate::history::RequestInfo;
use crate::plan::pools::{FAKE_AGENT_POOL, short_name};

/// The fake agent's id.
const AGENT: &str = "puppet-agent";
/// One in this many cleanings fails on its first attempt.
const FAILS_EVERY: u64 = 3;
/// One in this many workers is returned with `do_not_reuse` after its first lease.
const DECLARES_EVERY: u64 = 4;

/// The state of the fake agent.
#[derive(Debug, Default)]
pub(super) struct FakeAgent {
    /// The number in the current worker's name. It is incremented when that worker is retired.
    number: u64,
    incarnation: u64,
    cleanings: u64,
    pub(super) session: u64,
}

impl SimulatedClient {
    /// Takes the fake agent's worker through one cycle of cleaning, lease and return.
    pub(super) async fn act_as_fake_agent(&mut self) -> Result<()> {
        let worker = format!("pools/{FAKE_AGENT_POOL}/workers/v-{}", self.fake_agent.number);
        if !self.open(AGENT, std::slice::from_ref(&worker)).await? {
            return Ok(());
        }

        if let Some((Condition::Cleaning, run)) = self.read_state_and_token(worker.clone()).await? {
            self.clean(&worker, run).await?;
        }

        match self.read_state(worker).await? {
            Some(Condition::Available) => {
                self.acquire(AcquireParams { pool: FAKE_AGENT_POOL, wait_ms: 0, ttl: 0, team: None }).await?;
                // A throttled run may be waiting for its first `do_not_reuse`.
                let declares = self.fake_agent.number % DECLARES_EVERY == 1 || self.load.is_throttled();
                match self.held.take() {
                    Some(held) if declares => {
                        self.return_with_outcome(held, v1::JobOutcome::DoNotReuse).await.map(drop)
                    }
                    Some(held) => self.return_lease(held).await,
                    None => Ok(()),
                }
            }
            Some(Condition::Retired) => {
                self.fake_agent.number += 1;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Replaces the open run `old` by opening a new session, then sends stale and correct reports.
    async fn clean(&mut self, worker: &str, old: u64) -> Result<()> {
        let before = self.fake_agent.session;
        self.fake_agent.cleanings += 1;
        if self.fake_agent.cleanings.is_multiple_of(FAILS_EVERY) {
            self.report_as(false, AGENT, worker, (old, before), 1).await?;
        }
        if !self.open(AGENT, &[worker.to_owned()]).await? {
            return Ok(());
        }
        let Some((Condition::Cleaning, run)) = self.read_state_and_token(worker.to_owned()).await? else {
            return Ok(());
        };
        let session = self.fake_agent.session;
        self.report(AGENT, worker, (old, session), 1).await?;
        self.report(AGENT, worker, (run, before), 1).await?;
        self.report(AGENT, worker, (run, session), 1).await?;
        self.report(AGENT, worker, (run, session), 2).await
    }

    /// Opens a new session. Returns `true` on success.
    pub(super) async fn open(&mut self, agent: &str, workers: &[String]) -> Result<bool> {
        self.fake_agent.incarnation += 1;
        let incarnation = self.fake_agent.incarnation;
        let call = Call::Open { agent: agent.into(), incarnation };
        let request = v1::OpenSessionRequest {
            agent_id: agent.into(),
            agent_key: vec![7; 32],
            incarnation,
            machine_id: "puppet-machine".into(),
            boot_id: "puppet-boot".into(),
            execution_endpoint: "http://127.0.0.1:9".into(),
            workers: workers
                .iter()
                .map(|name| v1::SessionWorker { name: name.clone(), ..Default::default() })
                .collect(),
            ..Default::default()
        };

        self.invoke(&call)?;
        let answered = self.client.request_with(self.call_options().with_effect(), request).await;
        let (answer, node) = match &answered {
            Ok(answered) => responses::opened(&answered.answer)?,
            Err(error) => responses::failed(error),
        };
        let attempt = answered.as_ref().map_or(1, |answered| answered.attempt);
        self.complete(&call, node, answer, attempt)?;

        if let Ok(answered) = &answered {
            self.fake_agent.session = answered.answer.session;
        }
        Ok(answered.is_ok())
    }

    /// Reports a cleaning run as clean. `attempt` is the attempt number to record in the history.
    pub(super) async fn report(&mut self, agent: &str, worker: &str, run: (u64, u64), attempt: u32) -> Result<()> {
        self.report_as(true, agent, worker, run, attempt).await
    }

    async fn report_as(
        &mut self,
        clean: bool,
        agent: &str,
        worker: &str,
        (run, session): (u64, u64),
        attempt: u32,
    ) -> Result<()> {
        let call = Call::Report { worker: short_name(worker), run, session, clean, declared: false };
        let agent_id = agent.into();
        let mut receipt = clean_receipt();
        receipt.steps[0].observed = clean;
        let receipt = Some(receipt);
        let request = v1::ReportCleaningRequest { agent_id, session, worker: worker.into(), run, receipt };
        self.load.recorder.invoke(self.process, &call, &RequestInfo { attempt, ..RequestInfo::default() })?;
        let (answer, node) = match self.client.request_with(self.call_options().with_effect(), request).await {
            Ok(answered) => responses::reported(&answered.answer)?,
            Err(error) => responses::failed(&error),
        };
        self.complete(&call, node, answer, attempt)
    }
}

/// Builds the receipt of a clean and healthy worker in a fake agent's pool.
pub(crate) fn clean_receipt() -> v1::CleaningReceipt {
    let step = v1::StepResult {
        name: FAKE_AGENT_STEP.into(),
        outcome: v1::step_result::Outcome::Done.into(),
        observed: true,
        tries: 1,
        ..Default::default()
    };
    let measures = v1::Measures {
        disk_free_bytes: 1 << 40,
        disk_free_permille: 900,
        inodes_free_permille: 900,
        memory_available_bytes: 1 << 36,
        read_only: Some(false),
        ..Default::default()
    };
    v1::CleaningReceipt { version: 1, generation: 1, steps: vec![step], measures: Some(measures), ..Default::default() }
}
