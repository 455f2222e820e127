//! Implements `on_stop = "finish"`, which lets jobs finish before the agent leaves the cluster permanently.
//!
//! The agent asks the registry to retire its workers. Idle workers are retired immediately, and leased ones after their
//! job and its cleanup. No new jobs arrive, and the last ones leave nothing behind.

use std::time::Duration;

use futures_util::future::join_all;
use remuda_wire::v1;

use super::Agent;
use crate::worker::WorkerHandle;

mod limits {
    use std::time::Duration;

    /// How long to wait for the remaining leases to be ended and their workers cleaned, after the jobs' time to finish
    /// is up.
    pub(super) const FORCED_RETIREMENT_TIMEOUT: Duration = Duration::from_secs(60);
    /// How long a departing agent waits for the cluster to confirm a heartbeat that acknowledges the retirement of its
    /// workers. This allows a few attempts.
    pub(super) const RETIREMENT_ACK_TIMEOUT: Duration = Duration::from_secs(5);
}

impl Agent {
    /// Retires all workers. Jobs have `timeout` to finish, after which their leases are ended.
    pub(super) async fn retire_all_workers(&self, timeout: Duration) {
        for (now, time) in [(false, timeout), (true, limits::FORCED_RETIREMENT_TIMEOUT)] {
            let retired = join_all(self.workers.handles().map(|worker| self.retire(worker, now)));
            if tokio::time::timeout(time, retired).await.is_ok() {
                tracing::info!("all workers are retired");
                return self.acknowledge_retirements().await;
            }
            tracing::warn!(after = ?time, "some workers are not retired yet");
        }
    }

    /// Asks the registry to retire a worker, and waits until it is retired. If `end_lease_now` is set, its lease is
    /// ended immediately.
    async fn retire(&self, worker: &WorkerHandle, end_lease_now: bool) {
        let context = self.workers.context();
        let request = v1::RetireWorkerRequest {
            name: worker.name.clone(),
            actor: context.agent.clone(),
            reason: "its host leaves".to_owned(),
            now: end_lease_now,
            ..Default::default()
        };
        if let Err(error) = context.link.ask(&request).await {
            // The worker is already retired, or was never registered.
            tracing::info!(worker = worker.name, %error, "cannot retire the worker");
            return;
        }
        let mut status = worker.status();
        drop(status.wait_for(|status| status.facts.retired.is_some()).await);
    }

    async fn acknowledge_retirements(&self) {
        let retired = self.workers.retired();
        if tokio::time::timeout(
            limits::RETIREMENT_ACK_TIMEOUT,
            self.sessions.farewell.wait_until_acknowledged(&retired),
        )
        .await
        .is_err()
        {
            tracing::warn!(
                "the cluster did not respond, so it will keep the records of the retired workers for longer"
            );
        }
    }
}
