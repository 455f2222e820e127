//! Operator actions that the nemesis performs. They are not recorded in the history, but the checkers see their effects
//! in the log.

use std::time::Instant;

use anyhow::Result;
use remuda_client::{CallOptions, Error};
use remuda_wire::v1;

use super::config::PROBE_NAME;
use super::{Cluster, StuckError, eventually, limits};
use crate::plan::pools::POOL;

/// The actor of the nemesis's and the clients' orders. The model lets any undo end every order, so they share one.
pub(crate) const ACTOR: &str = "operator";
/// The reason that the nemesis gives for its orders.
pub(crate) const NEMESIS_REASON: &str = "nemesis";

impl Cluster {
    /// Drains a worker, either immediately or once its holder's current grant runs out.
    pub(crate) async fn drain(&self, name: String, now: bool) -> Result<(), Error> {
        let deadline = (!now).then_some(prost_types::Duration { seconds: 0, nanos: 1_000_000 });
        let request = v1::DrainWorkerRequest {
            name,
            actor: ACTOR.into(),
            reason: NEMESIS_REASON.into(),
            deadline,
            ..Default::default()
        };
        self.client.write_with(CallOptions::within(limits::REQUEST_TIMEOUT), request).await.map(drop)
    }

    /// Puts a worker into maintenance, either immediately or after its return.
    pub(crate) async fn maintain(&self, name: String, now: bool) -> Result<(), Error> {
        let request = v1::SetMaintenanceRequest {
            name,
            actor: ACTOR.into(),
            reason: NEMESIS_REASON.into(),
            now,
            ..Default::default()
        };
        self.client.write_with(CallOptions::within(limits::REQUEST_TIMEOUT), request).await.map(drop)
    }

    /// Resumes the pool's health probe, which the pool suspends when many workers fail it.
    pub(crate) async fn resume_probe(&self) -> Result<()> {
        let pool = format!("pools/{POOL}");
        let probe = PROBE_NAME.to_owned();
        let actor = ACTOR.to_owned();
        let request = v1::ResumeProbeRequest { pool, probe, actor, ..Default::default() };

        eventually("the resumption of the health probe", async || {
            match self.client.write_with(CallOptions::within(limits::REQUEST_TIMEOUT), request.clone()).await {
                Err(error) if !error.is("PROBE_NOT_SUSPENDED") => Err(error.into()),
                _ => Ok(()),
            }
        })
        .await
    }

    /// Undoes the nemesis's operator actions until none is left. If `all` is set, also undoes those of the workload.
    pub(crate) async fn undo_operator_actions(&self, all: bool) -> Result<()> {
        let began = Instant::now();
        loop {
            let mut remaining = 0;
            for worker in self.workers().await.unwrap_or_default() {
                let name = worker.name.clone();
                let actor = ACTOR.to_owned();
                let should_undo = |actor: &str, reason: &str| actor == ACTOR && (all || reason == NEMESIS_REASON);

                // A pending maintenance request is not visible on a Busy or Cleaning worker, so try resuming it and
                // tolerate a refusal.
                let in_maintenance = worker
                    .maintenance
                    .as_ref()
                    .is_some_and(|maintenance| should_undo(&maintenance.actor, &maintenance.actor_reason));
                let may_be_pending = matches!(worker.state(), v1::worker::State::Busy | v1::worker::State::Cleaning);
                if in_maintenance || may_be_pending {
                    let request =
                        v1::ResumeWorkerRequest { name: name.clone(), actor: actor.clone(), ..Default::default() };
                    let resumed =
                        self.client.write_with(CallOptions::within(limits::REQUEST_TIMEOUT), request).await.is_ok();
                    remaining += usize::from(in_maintenance || (all && resumed));
                }

                if worker.cordon.as_ref().is_some_and(|cordon| should_undo(&cordon.actor, &cordon.reason)) {
                    let request = v1::UncordonWorkerRequest { name, actor, ..Default::default() };
                    let _ = self.client.write_with(CallOptions::within(limits::REQUEST_TIMEOUT), request).await;
                    remaining += 1;
                }
            }

            if remaining == 0 {
                return Ok(());
            }
            if began.elapsed() > limits::SETTLE_TIMEOUT {
                return Err(StuckError(format!(
                    "{remaining} workers stay out of use though all orders are taken back"
                ))
                .into());
            }
            tokio::time::sleep(limits::POLL_INTERVAL).await;
        }
    }
}
