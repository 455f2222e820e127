//! The clients of the `handover` workload. Each repeatedly starts a holder of one resource and takes its lease away.
//!
//! A client polls its worker and acts on the state that it sees, so a request that a fault swallowed is simply sent
//! again. As in `earlier_release.rs`, each holder is recorded as an acquire with an unknown outcome.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use remuda_client::{CallOptions, Client, Error};
use remuda_tests::guarantees::history::{Answer, Call};
use remuda_wire::v1::{self, worker::State};

use super::limits;
use crate::cluster::HolderLauncher;
use crate::cluster::operator_actions::ACTOR;
use crate::history::RequestInfo;
use crate::plan::handover::Revocation;
use crate::plan::seed::RandomStream;
use crate::workload::load::Load;

/// The pause between two reads of the worker.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The range of time from a holder's start until its lease is taken, in milliseconds.
const HOLD_RANGE_MS: (u64, u64) = (500, 1_500);
/// The deadline of a drain that is not immediate.
const DRAIN_DEADLINE: prost_types::Duration = prost_types::Duration { seconds: 1, nanos: 0 };
/// How long the last round may continue once the load is over. Elections postpone a lease's end by at most 15 s, and
/// its cleaning may wait for another 10 s. The checkers report a holder or worker that takes longer.
const LAST_ROUND_TIMEOUT: Duration = Duration::from_secs(45);

/// The client of one resource.
pub(crate) struct Revoker {
    pub(crate) load: Arc<Load>,
    pub(crate) client: Client,
    pub(crate) holders: HolderLauncher,
    /// The way in which this client takes leases, which also identifies its resource.
    pub(crate) revocation: Revocation,
    pub(crate) stream: RandomStream,
}

impl Revoker {
    /// Runs one holder after another until the load is over, and leaves the worker Available.
    pub(crate) async fn run(mut self) -> Result<()> {
        let load = Arc::clone(&self.load);
        let overdue = async {
            while !load.over.load(Ordering::Relaxed) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            tokio::time::sleep(LAST_ROUND_TIMEOUT).await;
        };
        tokio::select! {
            ended = self.run_rounds() => ended,
            () = overdue => Ok(()),
        }
    }

    async fn run_rounds(&mut self) -> Result<()> {
        loop {
            let Some(worker) = self.poll_worker().await else { continue };
            if worker.state() != State::Available {
                let _ = self.restore(worker).await;
            } else if self.load.over.load(Ordering::Relaxed) {
                return Ok(());
            } else {
                self.run_holder().await?;
            }
        }
    }

    /// Starts a holder, takes its lease, and waits until it exits.
    async fn run_holder(&mut self) -> Result<()> {
        let process = self.load.processes.fetch_add(1, Ordering::Relaxed);
        let job = format!("holder-{process}");
        let call = Call::Acquire { pool: self.revocation.pool(), job: job.clone(), wait_ms: 0, any: true };
        self.load.recorder.invoke(process, &call, &RequestInfo::default())?;
        self.load.recorder.complete(process, &call, 0, &Answer::Unknown { reason: "NOT_JUDGED".into() }, 1)?;
        let mut holder = self.holders.start(self.revocation, &job)?;
        let revoke_at = Instant::now() + Duration::from_millis(self.stream.between(HOLD_RANGE_MS.0, HOLD_RANGE_MS.1));
        while holder.try_wait()?.is_none() {
            let Some(worker) = self.poll_worker().await else { continue };
            let _ = match &worker.lease {
                // A cordon shows that a drain is already in progress.
                Some(lease) if worker.cordon.is_none() && Instant::now() >= revoke_at => self.revoke(lease).await,
                Some(_) => continue,
                // Do not wait for the holder: putting the worker back into service must not hasten its cleaning.
                None => self.restore(worker).await,
            };
        }
        Ok(())
    }

    /// Reads the worker after a pause. Returns `None` if the read failed.
    async fn poll_worker(&self) -> Option<v1::Worker> {
        tokio::time::sleep(POLL_INTERVAL).await;
        let request = v1::GetWorkerRequest { name: self.revocation.worker(), read: None };
        self.client.request_with(call_options(), request).await.ok()?.answer.worker
    }

    /// Asks the cluster to end this lease.
    async fn revoke(&self, lease: &v1::Lease) -> Result<(), Error> {
        let epoch = lease.epoch;
        let name = self.revocation.worker();
        let actor = ACTOR.to_owned();

        match self.revocation {
            Revocation::Stop => {
                let request = v1::StopJobRequest { worker: name, epoch, actor, ..Default::default() };
                self.client.request_with(call_options().with_effect(), request).await.map(drop)
            }
            Revocation::MaintenanceNow => {
                let request = v1::SetMaintenanceRequest { name, epoch, actor, now: true, ..Default::default() };
                self.client.write_with(call_options(), request).await.map(drop)
            }
            Revocation::DrainNow | Revocation::DrainDeadline => {
                let deadline = (self.revocation == Revocation::DrainDeadline).then_some(DRAIN_DEADLINE);
                let request = v1::DrainWorkerRequest { name, epoch, actor, deadline, ..Default::default() };
                self.client.write_with(call_options(), request).await.map(drop)
            }
            Revocation::ReturnByJob => {
                let job_id = lease.job_id.clone();
                let request = v1::ReturnWorkerToPoolRequest { worker: name, job_id, actor, ..Default::default() };
                self.client.request_with(call_options().with_effect(), request).await.map(drop)
            }
            Revocation::LeaseMax => Ok(()),
        }
    }

    /// Undoes a drain or maintenance, unless the worker is still leased.
    async fn restore(&self, worker: v1::Worker) -> Result<(), Error> {
        let name = self.revocation.worker();
        let actor = ACTOR.to_owned();
        if worker.state() == State::Maintenance {
            let request = v1::ResumeWorkerRequest { name, actor, ..Default::default() };
            self.client.write_with(call_options(), request).await?;
        } else if worker.cordon.is_some() && worker.lease.is_none() {
            let request = v1::UncordonWorkerRequest { name, actor, ..Default::default() };
            self.client.write_with(call_options(), request).await?;
        }
        Ok(())
    }
}

fn call_options() -> CallOptions {
    CallOptions::within(limits::CALL_TIMEOUT)
}
