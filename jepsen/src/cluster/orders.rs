//! Operator actions that the nemesis performs. They are not recorded in the history, but the checkers see their effects
//! in the log.

use std::time::Instant;

use anyhow::Result;
use remuda_client::{Error, Patience};
use remuda_wire::v1;

use super::shape::PROBE;
use super::{Cluster, POOL, StuckError, limits};

/// The actor name sent with the nemesis's operator actions.
const ACTOR: &str = "nemesis";

impl Cluster {
    /// Drains a worker, either immediately or once its holder's current grant runs out.
    pub(crate) async fn drain(&self, name: String, now: bool) -> Result<(), Error> {
        let deadline = (!now).then_some(prost_types::Duration { seconds: 0, nanos: 1_000_000 });
        let request = v1::DrainWorkerRequest { name, actor: ACTOR.into(), deadline, ..Default::default() };
        self.client.write_with(Patience::within(limits::ASK), request).await.map(drop)
    }

    /// Puts a worker into maintenance, either immediately or after its return.
    pub(crate) async fn maintain(&self, name: String, now: bool) -> Result<(), Error> {
        let request = v1::SetMaintenanceRequest { name, actor: ACTOR.into(), now, ..Default::default() };
        self.client.write_with(Patience::within(limits::ASK), request).await.map(drop)
    }

    /// Resumes the pool's health probe, which the pool suspends when many workers fail it.
    pub(crate) async fn believe_checks(&self) -> Result<()> {
        let (pool, probe, actor) = (format!("pools/{POOL}"), PROBE.to_owned(), ACTOR.to_owned());
        let request = v1::ResumeProbeRequest { pool, probe, actor, ..Default::default() };
        match self.client.write_with(Patience::within(limits::ASK), request).await {
            Err(error) if !error.is("PROBE_NOT_SUSPENDED") => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Undoes the nemesis's operator actions until none is left. If `all` is set, also undoes those of the workload.
    pub(crate) async fn back_in_use(&self, all: bool) -> Result<()> {
        let began = Instant::now();
        loop {
            let mut left = 0;
            for worker in self.workers().await.unwrap_or_default() {
                let (name, actor) = (worker.name.clone(), ACTOR.to_owned());
                let whose = |whose: &str| whose == ACTOR || (all && !whose.is_empty());
                // A pending maintenance request is not visible on a Busy or Cleaning worker, so try resuming it and
                // tolerate a refusal.
                let ordered = worker.maintenance.as_ref().is_some_and(|maintenance| whose(&maintenance.actor));
                let next = matches!(worker.state(), v1::worker::State::Busy | v1::worker::State::Cleaning);
                if ordered || next {
                    let request =
                        v1::ResumeWorkerRequest { name: name.clone(), actor: actor.clone(), ..Default::default() };
                    let taken_back = self.client.write_with(Patience::within(limits::ASK), request).await.is_ok();
                    left += usize::from(ordered || (all && taken_back));
                }
                if worker.cordon.as_ref().is_some_and(|cordon| whose(&cordon.actor)) {
                    let request = v1::UncordonWorkerRequest { name, actor, ..Default::default() };
                    let _ = self.client.write_with(Patience::within(limits::ASK), request).await;
                    left += 1;
                }
            }
            if left == 0 {
                return Ok(());
            }
            if began.elapsed() > limits::REST {
                return Err(
                    StuckError(format!("{left} workers stay out of use though all orders are taken back")).into()
                );
            }
            tokio::time::sleep(limits::LOOK).await;
        }
    }
}
