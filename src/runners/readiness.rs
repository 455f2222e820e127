//! Decides whether a CI job could run now, for the `/readyz` endpoint.
//!
//! The endpoint needs no authentication, so its responses contain only fixed text and never a runner's output.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use remuda_client::{CallOptions, Client};
use remuda_wire::v1::GetPoolStatsRequest;

/// How long a readiness check waits for the cluster. This is long enough to outlast a leader election.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);

/// The engine's own view of whether jobs can run. It is shared with the HTTP server.
#[derive(Debug, Default)]
pub(crate) struct Readiness {
    is_polling: AtomicBool,
    are_runners_failing: AtomicBool,
}

impl Readiness {
    /// Records whether the engine is receiving jobs from the CI server.
    pub(crate) fn set_polling(&self, is_polling: bool) {
        self.is_polling.store(is_polling, Ordering::Relaxed);
    }

    /// Records whether the most recent evidence says that runners cannot start or cannot take jobs.
    pub(crate) fn set_runners_failing(&self, are_failing: bool) {
        self.are_runners_failing.store(are_failing, Ordering::Relaxed);
    }

    /// Returns one line for each reason why no job could run in `pool`. An empty list means that the engine is ready.
    pub(crate) async fn problems(&self, client: &Client, pool: &str) -> Vec<&'static str> {
        let mut problems = Vec::new();
        if !self.is_polling.load(Ordering::Relaxed) {
            problems.push("[-]ci-server none\n");
        }
        if self.are_runners_failing.load(Ordering::Relaxed) {
            problems.push("[-]runners fail to start or to take jobs; see the log\n");
        }
        let request = GetPoolStatsRequest { name: pool.to_owned(), ..Default::default() };
        match client.request_with(CallOptions::once(CLUSTER_TIMEOUT), request).await {
            Ok(response) if response.answer.verdict.as_ref().is_some_and(|verdict| verdict.status == "UNABLE") => {
                problems.push("[-]pool has no worker in service\n")
            }
            Ok(_) => {}
            Err(_) => problems.push("[-]pool cannot be read from the cluster\n"),
        }
        problems
    }
}
