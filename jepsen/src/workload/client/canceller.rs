//! A client that cancels its acquires, either before they arrive or while they wait for a label that no worker has.
//!
//! `checker/response_fields.rs` verifies that the waiter is gone afterward.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result};
use remuda_client::{CallOptions, Secret, Write as _};
use remuda_wire::v1;

use super::SimulatedClient;
use crate::history::observations::Detail;
use crate::plan::pools::POOL;

/// How long the acquire waits unless it is cancelled.
const ACQUIRE_WAIT: Duration = Duration::from_secs(2);
/// The longest delay before the cancellation is sent, in milliseconds.
const MAX_CANCEL_DELAY_MS: u64 = 100;

impl SimulatedClient {
    pub(super) async fn acquire_and_cancel(&mut self) -> Result<()> {
        let Some(options) = self.next_request().await else { return Ok(()) };
        let job = format!("job-{}", self.load.jobs.fetch_add(1, Ordering::Relaxed));
        let cancel = v1::CancelAcquireRequest {
            acquire_request_id: options.request_id.clone(),
            acquire_not_after_ms: options.not_after_ms,
            request: None,
        };

        let acquire = v1::AcquireWorkerRequest {
            pool: format!("pools/{POOL}"),
            job_id: job.clone(),
            selector: "zone=none".into(),
            secret_sha256: Secret::random().sha256(),
            wait: Some(ACQUIRE_WAIT.try_into()?),
            ..Default::default()
        };

        let once = CallOptions::once(ACQUIRE_WAIT).with_effect();
        let pause = self.stream.below(MAX_CANCEL_DELAY_MS);
        let waits = self.client.call(&once, |attempt| {
            let mut acquire = acquire.clone();
            acquire.stamp(v1::RequestOptions { attempt: attempt.number, ..options.clone() });
            remuda_client::Call::send(acquire, attempt.channel, attempt.timeout)
        });
        let cancels = async {
            tokio::time::sleep(Duration::from_millis(pause)).await;
            self.client.write_with(self.call_options(), cancel).await
        };

        let (_, Ok(answered)) = tokio::join!(waits, cancels) else { return Ok(()) };
        let revision = answered.answer.header.context("the response has no header")?.revision;
        self.load.details.put(&Detail::Cancelled { job, revision })
    }
}
