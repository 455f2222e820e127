//! Clients that hold a worker for a long time, as a program with a long job does.
//!
//! The client library renews their leases in the background, whatever happens to the replicas. Checkers recognize these
//! jobs by their name prefix.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use remuda_client::Acquire;
use remuda_tests::guarantees::history::{Answer, Call, Effect};

use super::{HeldLease, SimulatedClient, responses};
use crate::history::KEEPER_JOB_PREFIX;
use crate::plan::pools::{POOL, short_name};

/// How long an acquire waits for a free worker, in milliseconds.
const ACQUIRE_WAIT_MS: u64 = 2_000;
/// The range of time for which a worker is held, in milliseconds.
const HOLD_RANGE_MS: (u64, u64) = (10_000, 60_000);
/// How often to check whether the run is over.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl SimulatedClient {
    pub(super) async fn keep(&mut self) -> Result<()> {
        let job = format!("{KEEPER_JOB_PREFIX}{}", self.load.jobs.fetch_add(1, Ordering::Relaxed));
        let call = Call::Acquire { pool: POOL.into(), job: job.clone(), wait_ms: ACQUIRE_WAIT_MS, any: true };
        let acquire = Acquire::new(format!("pools/{POOL}"), job.parse()?).wait(Duration::from_millis(ACQUIRE_WAIT_MS));

        self.invoke(&call)?;
        let mut lease = match self.client.acquire(&acquire).await {
            Ok(lease) => lease,
            Err(error) => {
                let (answer, node) = responses::failed(&error);
                return self.complete(&call, node, answer, 1);
            }
        };

        let key = lease.key().clone();
        let worker = key.worker.to_string();
        let epoch = key.epoch;
        let held = HeldLease { worker, job, epoch, secret: *key.secret.bytes() };
        self.use_host(&held)?;
        let effect = Effect::Granted { worker: short_name(&held.worker), epoch };
        self.complete(&call, 0, Answer::Ok { revision: key.granted_revision, effect }, 1)?;

        let mut remaining = Duration::from_millis(self.stream.between(HOLD_RANGE_MS.0, HOLD_RANGE_MS.1));
        while !remaining.is_zero() && !self.load.over.load(Ordering::Relaxed) {
            if tokio::time::timeout(POLL_INTERVAL, lease.ended()).await.is_ok() {
                // The cluster ended the lease. The `lineage` checker decides from the log whether that was correct.
                self.remember_ended_lease(held);
                return Ok(());
            }
            remaining = remaining.saturating_sub(POLL_INTERVAL);
        }

        self.use_host(&held)?;
        let returned = self.return_lease(held).await;
        self.client.stop_renewing(&lease);
        returned
    }
}
