//! The agent's metrics, and the small HTTP server that exposes them.
//!
//! Label values are fixed strings or come from a pool's configuration. They never contain worker or job IDs, so the
//! number of series stays bounded.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};
use remuda_transport::Acceptor;
use remuda_wire::v1;
use tokio_util::sync::CancellationToken;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResultLabels {
    result: &'static str,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StepLabels {
    step: &'static str,
    outcome: &'static str,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ProbeLabels {
    r#type: &'static str,
}

/// All metrics of an agent.
#[derive(Debug)]
pub struct Metrics {
    registry: Mutex<Registry>,
    runs: Family<ResultLabels, Counter>,
    steps: Family<StepLabels, Histogram>,
    probe_failures: Family<ProbeLabels, Counter>,
    sessions: Counter,
    jobs: Counter,
    running: Gauge,
    heartbeat_age: Gauge<f64, std::sync::atomic::AtomicU64>,
    heartbeat_at: Mutex<Option<Instant>>,
    log_lines_lost: Counter,
}

/// Creates a duration histogram whose buckets double from one millisecond to about half a minute.
fn duration_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.0, 16))
}

impl Metrics {
    /// Creates and registers all metrics.
    pub fn new() -> Arc<Metrics> {
        let metrics = Metrics {
            registry: Mutex::new(Registry::with_prefix("remuda_agent")),
            runs: Family::default(),
            steps: Family::new_with_constructor(duration_histogram as fn() -> Histogram),
            probe_failures: Family::default(),
            sessions: Counter::default(),
            jobs: Counter::default(),
            running: Gauge::default(),
            heartbeat_age: Gauge::default(),
            heartbeat_at: Mutex::new(None),
            log_lines_lost: Counter::default(),
        };

        {
            let mut registry = metrics.registry.lock();
            let build_info = Family::<_, Gauge>::default();
            build_info.get_or_create(&[("version", env!("CARGO_PKG_VERSION"))]).set(1);
            registry.register("build_info", "Always 1. The label gives the running version", build_info);
            registry.register(
                "runs",
                "Finished cleaning runs, by result: observed (every step had its effect), failed or cancelled",
                metrics.runs.clone(),
            );
            let help = "Duration of cleaning steps, by kind and outcome";
            registry.register_with_unit("step", help, Unit::Seconds, metrics.steps.clone());
            registry.register("probe_failures", "Failed health probes, by type", metrics.probe_failures.clone());
            registry.register("sessions", "Sessions opened with the replicas", metrics.sessions.clone());
            registry.register("jobs", "Jobs started by this agent process", metrics.jobs.clone());
            registry.register("runs_at_work", "Cleaning runs in progress", metrics.running.clone());
            let help = "Time since a heartbeat was last answered; 0 before the first answer";
            registry.register_with_unit("heartbeat_age", help, Unit::Seconds, metrics.heartbeat_age.clone());
            let help = "Log lines dropped because standard error could not be written fast enough";
            registry.register("log_lines_lost", help, metrics.log_lines_lost.clone());
        }
        Arc::new(metrics)
    }

    /// Renders every metric with one empty-labelled series, for generating the reference documentation.
    pub fn catalogue() -> String {
        let metrics = Metrics::new();
        // The encoder omits families that have no series.
        metrics.runs.get_or_create_owned(&ResultLabels::default());
        metrics.steps.get_or_create_owned(&StepLabels::default());
        metrics.probe_failures.get_or_create_owned(&ProbeLabels::default());
        metrics.text()
    }

    /// Records that the agent opened a session with the cluster.
    pub(crate) fn session_opened(&self) {
        self.sessions.inc();
    }

    /// Records that a heartbeat response was received.
    pub(crate) fn heartbeat_answered(&self) {
        *self.heartbeat_at.lock() = Some(Instant::now());
    }

    /// Returns the time since the last heartbeat response, or `None` if there has been none.
    pub(crate) fn heartbeat_age(&self) -> Option<Duration> {
        self.heartbeat_at.lock().map(|at| at.elapsed())
    }

    /// Records that a job was started.
    pub(crate) fn job_started(&self) {
        self.jobs.inc();
    }

    /// Records that a cleaning run has started.
    pub(crate) fn run_began(&self) {
        self.running.inc();
    }

    /// Records that a cleaning run has ended. `receipt` is `None` if it was cancelled.
    pub(crate) fn run_ended(&self, plan: &v1::CleaningPlan, receipt: Option<&v1::CleaningReceipt>) {
        self.running.dec();
        let result = match receipt {
            None => "cancelled",
            Some(receipt) if receipt.steps.iter().all(|step| step.observed) => "observed",
            Some(_) => "failed",
        };
        self.runs.get_or_create(&ResultLabels { result }).inc();
        let Some(receipt) = receipt else { return };
        for (step, planned) in receipt.steps.iter().zip(&plan.steps) {
            let took = step.took.and_then(|took| Duration::try_from(took).ok()).unwrap_or_default();
            let labels = StepLabels { step: kind_label(planned.kind()), outcome: outcome_label(step.outcome()) };
            self.steps.get_or_create(&labels).observe(took.as_secs_f64());
        }
        for (probe, planned) in receipt.probes.iter().zip(&plan.probes).filter(|(probe, _)| !probe.passed) {
            tracing::warn!(probe = probe.name, detail = probe.detail, "health probe failed");
            self.probe_failures.get_or_create(&ProbeLabels { r#type: probe_label(planned) }).inc();
        }
    }

    /// Renders all metrics in the OpenMetrics text format.
    pub fn text(&self) -> String {
        self.heartbeat_age.set(self.heartbeat_age().map_or(0.0, |age| age.as_secs_f64()));
        let mut text = String::new();
        let registry = self.registry.lock();
        self.log_lines_lost.inc_by(remuda_daemon::log::lines_lost().saturating_sub(self.log_lines_lost.get()));
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("writing to a string does not fail");
        text
    }
}

fn kind_label(kind: v1::step::Kind) -> &'static str {
    match kind {
        v1::step::Kind::Stop => "stop",
        v1::step::Kind::Strays => "strays",
        v1::step::Kind::Mounts => "mounts",
        v1::step::Kind::Files => "files",
        v1::step::Kind::Temp => "temp",
        v1::step::Kind::Hook => "hook",
        v1::step::Kind::Ipc => "ipc",
        v1::step::Kind::Sockets => "sockets",
        v1::step::Kind::Reset => "reset",
        v1::step::Kind::Baseline => "baseline",
        v1::step::Kind::Root | v1::step::Kind::RootV2 => "root",
        v1::step::Kind::Unspecified => "unknown",
    }
}

fn outcome_label(outcome: v1::step_result::Outcome) -> &'static str {
    match outcome {
        v1::step_result::Outcome::Done => "done",
        v1::step_result::Outcome::TimedOut => "timed_out",
        v1::step_result::Outcome::Skipped => "skipped",
        v1::step_result::Outcome::Failed | v1::step_result::Outcome::Unspecified => "failed",
    }
}

fn probe_label(probe: &v1::Probe) -> &'static str {
    match &probe.action {
        Some(v1::probe::Action::Tcp(_)) => "tcp",
        Some(v1::probe::Action::Http(_)) => "http",
        Some(v1::probe::Action::Exec(_)) => "exec",
        Some(v1::probe::Action::Grpc(_)) => "grpc",
        None => "unknown",
    }
}

/// Serves `/metrics`, `/livez` and `/readyz` in the background, and returns the bound address. `ready` returns the
/// failed check if the agent is not ready.
///
/// `axum::serve` is not used, because it never times out a request's headers, and would need a listener that does TLS
/// handshakes concurrently.
pub async fn serve(
    address: SocketAddr,
    acceptor: Acceptor,
    metrics: Arc<Metrics>,
    ready: impl Fn() -> Result<(), String> + Clone + Send + Sync + 'static,
    stop: CancellationToken,
) -> std::io::Result<SocketAddr> {
    let listener = tokio::net::TcpListener::bind(address).await?;
    let bound = listener.local_addr()?;

    tokio::spawn(async move {
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = stop.cancelled() => return,
            };
            // The process has probably run out of descriptors. Wait for some to be closed.
            let Ok((stream, _)) = accepted else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };

            let acceptor = acceptor.clone();
            let metrics = Arc::clone(&metrics);
            let ready = ready.clone();
            let stop = stop.clone();
            let serving = async move {
                // The acceptor logs why it rejected the connection.
                let Ok(connection) = acceptor.take(stream).await else { return };
                let service = service_fn(move |request: Request<Incoming>| {
                    std::future::ready(Ok::<_, Infallible>(handle_request(&request, &metrics, &ready)))
                });
                let serving = hyper::server::conn::http1::Builder::new()
                    .timer(hyper_util::rt::TokioTimer::new())
                    .serve_connection(TokioIo::new(connection), service);
                // Ignore errors, which only mean that the client disconnected.
                let _ = serving.await;
            };

            tokio::spawn(async move {
                tokio::select! {
                    () = serving => {}
                    () = stop.cancelled() => {}
                }
            });
        }
    });
    Ok(bound)
}

fn handle_request(
    request: &Request<Incoming>,
    metrics: &Metrics,
    ready: &impl Fn() -> Result<(), String>,
) -> Response<String> {
    let (status, text) = match request.uri().path() {
        "/metrics" => return remuda_transport::metrics_response(metrics.text()),
        "/livez" => (StatusCode::OK, "[+]agent ok\n".to_owned()),
        "/readyz" => match ready() {
            Ok(()) => (StatusCode::OK, "[+]session ok\n[+]workers ok\n".to_owned()),
            Err(check) => (StatusCode::SERVICE_UNAVAILABLE, format!("[-]{check}\n")),
        },
        _ => (StatusCode::NOT_FOUND, "not found\n".to_owned()),
    };
    let mut response = Response::new(text);
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catalogue_lists_every_registered_metric() {
        let registered = format!("{:?}", Metrics::new().registry.lock()).matches("Descriptor {").count();
        assert_eq!(
            Metrics::catalogue().matches("# TYPE ").count(),
            registered,
            "create a series for each new family in `catalogue`"
        );
    }
}
