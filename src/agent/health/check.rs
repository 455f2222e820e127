//! The health check of a cleaning run: it runs the probes in sequence and then measures the host, under one timeout.
//!
//! Each probe attempt has its own timeout, but retries add up: twenty probes that each time out three times take a
//! minute. The worker is out of service during the check, so the plan also limits the check as a whole. If that limit
//! is reached, the receipt names the probe that was running.
//!
//! # Invariants
//!
//! * There is one result per probe, in the order of the plan. The first one that did not pass is the cause of the
//!   failure.
//! * When the probes finish, every process that they started has ended, even after a timeout.
//! * The host is measured even if the probes have used up all the time.

use std::time::{Duration, Instant};

use remuda_wire::v1::probe_result::Outcome;
use remuda_wire::v1::{CleaningPlan, Measures, Probe, ProbeResult};
use tokio_util::sync::CancellationToken;

use super::measure::Measurer;
use super::probe::run_probe;
use crate::host::oom;
use crate::processes::{Target, duration_or, duration_to_proto, spawn_blocking_in_span, truncate, with_output};

mod limits {
    use std::time::Duration;

    /// The timeout of the whole check if the plan does not specify one.
    pub(super) const DEFAULT_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
    /// The minimum time allowed for measuring, even if the probes left less. Measuring only reads a few kernel files,
    /// but a hung file system can block it.
    pub(super) const MIN_MEASURE_TIMEOUT: Duration = Duration::from_secs(1);
    /// How long to wait for the response to the agent's first heartbeat, which is needed to measure latency and clock
    /// skew.
    pub(super) const FIRST_HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(500);
    /// The maximum length of a probe's detail text in the cleaning run's receipt, in bytes.
    pub(super) const MAX_DETAIL_BYTES: usize = 256;
}

/// A health check in progress.
#[derive(Debug)]
pub struct Check<'a> {
    plan: &'a CleaningPlan,
    target: &'a Target,
    started: Instant,
    time: Duration,
}

impl<'a> Check<'a> {
    /// Starts a check. Its timeout runs from now.
    pub fn begin(plan: &'a CleaningPlan, target: &'a Target) -> Self {
        let time = duration_or(plan.check_timeout.as_ref(), limits::DEFAULT_CHECK_TIMEOUT);
        Self { plan, target, started: Instant::now(), time }
    }

    fn time_left(&self) -> Duration {
        self.time.saturating_sub(self.started.elapsed())
    }

    /// Runs the health probes of the pool's cleaning plan, and returns their results.
    pub async fn probes(&self, cancel: &CancellationToken) -> Vec<ProbeResult> {
        let mut results = Vec::with_capacity(self.plan.probes.len());
        let mut timed_out_probe: Option<&str> = None;
        for planned in &self.plan.probes {
            if let Some(timed_out_probe) = timed_out_probe {
                let why = format!("health.check_timeout ({:?}) ran out during {timed_out_probe}", self.time);
                results.push(skipped(&planned.name, &why));
                continue;
            }
            let ended = cancel.child_token();
            let tried = run_probe(planned, self.plan.honor_probe_periods, self.target, &ended);
            tokio::pin!(tried);
            let result = tokio::select! {
                result = &mut tried => result,
                () = tokio::time::sleep(self.time_left()) => {
                    timed_out_probe = Some(&planned.name);
                    ended.cancel();
                    self.mark_timed_out(tried.await)
                }
            };
            results.push(result);
        }
        results
    }

    /// Runs probes in sequence, each under its own timeout only, and returns `true` if all of them pass.
    pub(crate) async fn passes_probes(probes: &[Probe], target: &Target, cancel: &CancellationToken) -> bool {
        for probe in probes {
            if !run_probe(probe, false, target, cancel).await.passed {
                return false;
            }
        }
        true
    }

    /// Changes a probe's result to "timed out". Used when the timeout of the whole health check has interrupted the
    /// probe.
    fn mark_timed_out(&self, result: ProbeResult) -> ProbeResult {
        let mut summary = format!("killed: still running when health.check_timeout ({:?}) ran out", self.time);
        let (last_try, output) = result.detail.split_once('\n').unwrap_or((&result.detail, ""));
        if !last_try.is_empty() {
            summary = format!("{summary}; last try: {last_try}");
        }

        let detail = with_output(&summary, output);
        ProbeResult { passed: false, outcome: Outcome::TimedOut.into(), detail, ..result }
    }

    /// Collects the host's health metrics, such as free disk space and memory, for this worker. Returns `None` if
    /// measuring fails or times out.
    pub async fn measures(&self) -> Option<Measures> {
        let roots = self.target.roots.clone();
        let worker = roots.worker().to_owned();
        let distance = roots.host().distance();
        distance.first(limits::FIRST_HEARTBEAT_TIMEOUT.min(self.time_left())).await;

        let folders = self.plan.folders.clone();
        // This only reads, so it is safe to abandon the thread if it hangs in an unresponsive file system.
        let measuring = spawn_blocking_in_span(move || {
            let measures = Measurer::default().measure_worker(&roots, &folders)?;
            // If the kills cannot be counted, omit them and keep the other measurements.
            let failed = |error: &std::io::Error| {
                tracing::warn!(worker = roots.worker(), %error, "cannot count out-of-memory kills");
            };
            let kills = oom::kills(&roots).inspect_err(failed).unwrap_or_default();
            Ok::<_, std::io::Error>(Measures { oom_kills_host: kills.host, oom_kills_worker: kills.worker, ..measures })
        });

        let measured = tokio::time::timeout(self.time_left().max(limits::MIN_MEASURE_TIMEOUT), measuring).await;
        let measures = match measured {
            Ok(measured) => measured.map_err(std::io::Error::other).flatten(),
            Err(_) => Err(std::io::ErrorKind::TimedOut.into()),
        };
        let unmeasured = |error: &std::io::Error| tracing::warn!(worker, %error, "cannot measure the host's health");
        let measures = measures.inspect_err(unmeasured).ok()?;
        Some(distance.measured(measures))
    }
}

/// Returns the result for a probe that was not run.
pub fn skipped(name: &str, why: &str) -> ProbeResult {
    let detail = truncate(&format!("not tried: {why}"), limits::MAX_DETAIL_BYTES).to_owned();
    ProbeResult {
        name: name.to_owned(),
        passed: false,
        outcome: Outcome::Skipped.into(),
        took: Some(duration_to_proto(Duration::ZERO)),
        detail,
    }
}
