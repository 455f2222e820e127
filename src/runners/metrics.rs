//! The metrics of `remuda runners`, and the HTTP server that exposes them.
//!
//! Labels never contain repository or job names, so the number of series stays bounded.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::routing::get;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use remuda_client::Client;
use strum::VariantNames as _;

use crate::error::Error;
use crate::http::CiServerError;
use crate::plan::{RunnerState, RunnerSummary};
use crate::readiness::Readiness;

type MetricLabel = [(&'static str, &'static str); 1];

/// Returns every metric with its help text in the OpenMetrics text format, for generating and checking documentation.
pub fn metrics_catalogue() -> String {
    RunnerMetrics::default().encode()
}

#[derive(Debug, Clone, Default)]
pub(crate) struct RunnerMetrics {
    runners: Family<MetricLabel, Gauge>,
    waiting: Gauge,
    ended: Family<MetricLabel, Counter>,
    errors: Family<MetricLabel, Counter>,
    pub(crate) readiness: Arc<Readiness>,
}

impl RunnerMetrics {
    /// Encodes all metrics in the OpenMetrics text format, including series that are still zero.
    fn encode(&self) -> String {
        RunnerState::VARIANTS.iter().for_each(|&state| drop(self.runners.get_or_create(&[("state", state)])));
        ["job", "no_job", "not_started"].into_iter().for_each(|how| drop(self.ended.get_or_create(&[("result", how)])));
        ["refused", "unavailable"].into_iter().for_each(|why| drop(self.errors.get_or_create(&[("reason", why)])));
        let mut registry = Registry::with_prefix("remuda_runners");
        let build_info = Family::<_, Gauge>::default();
        build_info.get_or_create(&[("version", env!("CARGO_PKG_VERSION"))]).set(1);
        registry.register("build_info", "Always 1. The label gives the running version", build_info);
        let states = "Number of runners that are waiting for a worker (`leasing`), waiting for a job (`idle`), running \
             one (`busy`) or shutting down (`leaving`)";
        registry.register("current", states, self.runners.clone());
        registry.register(
            "jobs_waiting",
            "Number of jobs at the CI server that are waiting for one of these runners",
            self.waiting.clone(),
        );
        let ended = "Runners that ended after running a job (`job`), without one (`no_job`), or by failing to start \
                     (`not_started`)";
        registry.register("ended", ended, self.ended.clone());
        let errors = "Requests to the CI server that were rejected (`refused`) or failed because it was `unavailable`";
        registry.register("server_errors", errors, self.errors.clone());
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = prometheus_client::encoding::text::encode(&mut text, &registry);
        text
    }

    pub(crate) fn update(&self, runners: &[RunnerSummary]) {
        for &state in RunnerState::VARIANTS {
            let count = runners.iter().filter(|runner| <&str>::from(runner.state) == state).count();
            self.runners.get_or_create(&[("state", state)]).set(count.try_into().unwrap_or(i64::MAX));
        }
    }

    pub(crate) fn set_waiting_jobs(&self, jobs: usize) {
        self.waiting.set(jobs.try_into().unwrap_or(i64::MAX));
    }

    pub(crate) fn record_runner_end(&self, has_failed: bool, had_job: bool) {
        let result = match (has_failed, had_job) {
            (true, _) => "not_started",
            (false, true) => "job",
            (false, false) => "no_job",
        };
        self.ended.get_or_create(&[("result", result)]).inc();
    }

    pub(crate) fn record_server_error(&self, error: &CiServerError) {
        self.errors.get_or_create(&[("reason", if error.is_refusal { "refused" } else { "unavailable" })]).inc();
    }

    /// Serves the metrics and health endpoints for the life of the process. `/readyz` succeeds while a job could run
    /// in `pool`.
    pub(crate) async fn serve(&self, address: SocketAddr, client: Client, pool: String) -> Result<(), Error> {
        let listener = tokio::net::TcpListener::bind(address).await;
        let listener =
            listener.map_err(|error| Error::other(format!("cannot listen on {address} (--admin): {error}")))?;
        let metrics = self.clone();
        let readiness = Arc::clone(&self.readiness);
        let ready = async move || match readiness.problems(&client, &pool).await.concat() {
            problems if problems.is_empty() => (StatusCode::OK, "[+]ci-server ok\n".to_owned()),
            problems => (StatusCode::SERVICE_UNAVAILABLE, problems),
        };
        let routes = axum::Router::new()
            .route("/metrics", get(async move || remuda_transport::metrics_response(metrics.encode())))
            .route("/livez", get(async || "[+]runners ok\n"))
            .route("/readyz", get(ready));
        tokio::spawn(async move { axum::serve(listener, routes).await });
        Ok(())
    }
}
