//! Runs TCP, HTTP, exec and gRPC probes, which have the same fields as Kubernetes probes.
//!
//! A probe is repeated until it reaches its threshold of consecutive successes or failures.
//!
//! An exec probe can be a node-problem-detector plugin. A plugin's UNKNOWN result is reported separately from a
//! failure, because it points the operator at the plugin instead of the worker.
//!
//! # Invariants
//!
//! * A plugin's UNKNOWN result is never a success. It counts toward the consecutive failures.
//! * Every attempt ends by its timeout, and the processes of an exec probe have been killed by then.
//! * A probe that keeps flapping without reaching either threshold fails.

use std::process::ExitStatus;
use std::time::{Duration, Instant};

use remuda_wire::v1::probe::Action;
use remuda_wire::v1::probe_result::Outcome;
use remuda_wire::v1::{ExecProbe, GrpcProbe, Probe, ProbeResult, TcpProbe};
use tokio_util::sync::CancellationToken;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::attempt::{ProbeFailure, connect, url_authority};
use super::http::probe_http;
use super::placeholders::expand_probe;
use crate::processes::command::CommandResult;
use crate::processes::{MAX_EVIDENCE_BYTES, Target, command, duration_or, duration_to_proto, truncate, with_output};

mod limits {
    use std::time::Duration;

    /// The default period of a probe. It is short because the worker is out of service until the probe passes.
    pub(super) const DEFAULT_PERIOD: Duration = Duration::from_millis(100);
    /// The default timeout of an attempt. This and the following defaults are the same as in Kubernetes.
    pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);
    pub(super) const DEFAULT_SUCCESS_THRESHOLD: u32 = 1;
    pub(super) const DEFAULT_FAILURE_THRESHOLD: u32 = 3;
    /// The number of attempts after which a probe that keeps flapping fails, unless its thresholds need more.
    pub(super) const MAX_ATTEMPTS: u32 = 60;
    /// The maximum length of a plugin's message or of a command in a probe's detail text, in bytes.
    pub(super) const MAX_MESSAGE_BYTES: usize = 240;
}

/// Runs one health probe, including its retries. The delay between attempts is the probe's period, which is capped at
/// the default period unless `honor_period` is set. If cancelled, returns promptly with a failed result that describes
/// the last attempt.
#[tracing::instrument(name = "probe", level = "error", skip_all, fields(probe = probe.name))]
pub(super) async fn run_probe(
    probe: &Probe,
    honor_period: bool,
    target: &Target,
    cancel: &CancellationToken,
) -> ProbeResult {
    let started = Instant::now();
    let (outcome, detail) = match expand_probe(probe, &target.roots.metadata().annotations) {
        Ok(probe) => {
            let attempt = |timeout| attempt_probe(&probe, target, timeout, cancel);
            run_probe_attempts(&probe, honor_period, cancel, tokio::time::sleep, attempt).await
        }
        Err(message) => (Outcome::Failed, message),
    };

    let passed = outcome == Outcome::Passed;
    let detail = truncate(&detail, MAX_EVIDENCE_BYTES).to_owned();
    let took = Some(duration_to_proto(started.elapsed()));
    ProbeResult { name: probe.name.clone(), passed, took, detail, outcome: outcome.into() }
}

/// Returns the more conclusive of two failures. A definite failure outranks a timeout, which outranks an unknown
/// result.
fn more_conclusive_outcome(one: Outcome, other: Outcome) -> Outcome {
    let rank = |outcome: &Outcome| match outcome {
        Outcome::Failed => 2,
        Outcome::TimedOut => 1,
        Outcome::Unknown | Outcome::Passed | Outcome::Skipped | Outcome::Unspecified => 0,
    };
    std::cmp::max_by_key(one, other, rank)
}

/// Repeats a health probe until it reaches its threshold of consecutive successes or failures, and returns the outcome
/// and the last message. `attempt` makes one attempt with the given timeout, and `sleep` waits before each.
async fn run_probe_attempts<F: Future<Output = Result<String, ProbeFailure>>, S: Future<Output = ()>>(
    probe: &Probe,
    honor_period: bool,
    cancel: &CancellationToken,
    sleep: impl Fn(Duration) -> S,
    mut attempt: impl FnMut(Duration) -> F,
) -> (Outcome, String) {
    let or = |count: u32, default| if count == 0 { default } else { count };
    let success_threshold = or(probe.success_threshold, limits::DEFAULT_SUCCESS_THRESHOLD);
    let failure_threshold = or(probe.failure_threshold, limits::DEFAULT_FAILURE_THRESHOLD);
    let timeout = duration_or(probe.timeout.as_ref(), limits::DEFAULT_TIMEOUT);
    let period = duration_or(probe.period.as_ref(), limits::DEFAULT_PERIOD);
    let retry_delay = if honor_period { period } else { period.min(limits::DEFAULT_PERIOD) };
    let max_attempts = limits::MAX_ATTEMPTS.max(failure_threshold.saturating_add(success_threshold));

    let mut wait = duration_or(probe.initial_delay.as_ref(), Duration::ZERO);
    let mut successes = 0;
    let mut failures = 0;
    let mut last = String::new();
    let mut outcome = Outcome::Unknown;
    for _ in 0..max_attempts {
        tokio::select! {
            () = sleep(wait) => wait = retry_delay,
            () = cancel.cancelled() => return (Outcome::Failed, last),
        }
        match attempt(timeout).await {
            Err(_) if cancel.is_cancelled() && !last.is_empty() => return (Outcome::Failed, last),
            Ok(message) => {
                (successes, failures, last) = (successes + 1, 0, message);
                if successes >= success_threshold {
                    return (Outcome::Passed, last);
                }
            }
            Err(fault) => {
                outcome =
                    if failures == 0 { fault.outcome() } else { more_conclusive_outcome(outcome, fault.outcome()) };
                (successes, failures, last) = (0, failures + 1, fault.into_message());
                if failures >= failure_threshold {
                    return (outcome, last);
                }
            }
        }
    }
    (Outcome::Failed, format!("neither passed nor failed in {max_attempts} tries; last: {last}"))
}

/// Makes one attempt of a probe. Both the success and the error describe what was observed.
async fn attempt_probe(
    probe: &Probe,
    target: &Target,
    timeout: Duration,
    cancel: &CancellationToken,
) -> Result<String, ProbeFailure> {
    let hung = || ProbeFailure::Hung(format!("{} probe hung: no answer within {timeout:?}", probe_kind_name(probe)));
    let tried = async {
        match &probe.action {
            Some(Action::Exec(exec)) => probe_exec(exec, target, timeout, cancel).await,
            Some(Action::Tcp(tcp)) => probe_tcp(tcp).await,
            Some(Action::Http(http)) => probe_http(http).await,
            Some(Action::Grpc(grpc)) => probe_grpc(grpc).await,
            None => Err(ProbeFailure::Failed("this agent does not know this kind of probe".to_owned())),
        }
    };

    if matches!(&probe.action, Some(Action::Exec(_))) {
        // An exec probe enforces its own timeout, because it must kill its processes and wait for them.
        return tried.await;
    }

    tokio::select! {
        result = tried => result,
        () = tokio::time::sleep(timeout) => Err(hung()),
        () = cancel.cancelled() => Err(ProbeFailure::Failed("cancelled".to_owned())),
    }
}

fn probe_kind_name(probe: &Probe) -> &'static str {
    match &probe.action {
        Some(Action::Tcp(_)) => "tcp",
        Some(Action::Http(_)) => "http",
        Some(Action::Exec(_)) => "exec",
        Some(Action::Grpc(_)) => "grpc",
        None => "unknown",
    }
}

async fn probe_tcp(tcp: &TcpProbe) -> Result<String, ProbeFailure> {
    connect(&tcp.host, tcp.port).await.map(|_| "connected".to_owned())
}

async fn probe_grpc(grpc: &GrpcProbe) -> Result<String, ProbeFailure> {
    let endpoint = format!("http://{}", url_authority(&grpc.host, grpc.port));
    let endpoint =
        tonic::transport::Endpoint::from_shared(endpoint).map_err(|error| ProbeFailure::Failed(error.to_string()))?;
    // tonic's own message is only "transport error".
    let channel = endpoint
        .connect()
        .await
        .map_err(|error| ProbeFailure::Failed(format!("connect: {}", anyhow::Error::new(error).root_cause())))?;

    let request = HealthCheckRequest { service: grpc.service.clone() };
    let response = HealthClient::new(channel).check(request).await;
    match response.map(|response| response.into_inner().status()) {
        Ok(ServingStatus::Serving) => Ok("SERVING".to_owned()),
        Ok(other) => Err(ProbeFailure::Failed(other.as_str_name().to_owned())),
        Err(status) => Err(ProbeFailure::Failed(format!("{:?}: {}", status.code(), status.message()))),
    }
}

async fn probe_exec(
    exec: &ExecProbe,
    target: &Target,
    timeout: Duration,
    cancel: &CancellationToken,
) -> Result<String, ProbeFailure> {
    match command::run_pool_command(&exec.command, &target.roots.worker_env_variables(), target, timeout, cancel).await
    {
        Ok(ran) => interpret_exec_result(ran, exec, timeout, cancel.is_cancelled()),
        Err(error) if exec.plugin => Err(ProbeFailure::Unknown(format!("UNKNOWN: {error}"))),
        Err(error) => Err(ProbeFailure::Failed(error.to_string())),
    }
}

/// Interprets the result of an exec probe. It fails, regardless of its exit status, if it left processes that could not
/// be killed.
fn interpret_exec_result(
    ran: CommandResult,
    exec: &ExecProbe,
    timeout: Duration,
    cancelled: bool,
) -> Result<String, ProbeFailure> {
    let command = exec.command.join(" ").replace('\n', " ");
    let command = truncate(&command, limits::MAX_MESSAGE_BYTES);
    let described = |summary: String| with_output(&summary, &ran.output);
    if ran.left > 0 {
        return Err(ProbeFailure::Failed(described(format!("{} processes of {command} could not be ended", ran.left))));
    }

    match ran.status {
        Some(status) if exec.plugin => interpret_plugin_result(status, &ran),
        Some(status) if status.success() => Ok(ran.output),
        Some(status) => Err(ProbeFailure::Failed(described(status.to_string()))),
        None if cancelled => Err(ProbeFailure::Failed(described("cancelled".to_owned()))),
        None => Err(ProbeFailure::Hung(described(format!("exec probe hung: {command} killed after {timeout:?}")))),
    }
}

/// Interprets a node-problem-detector exit code: 0 is OK, 1 is NONOK, and anything else is UNKNOWN.
///
/// The message is the first line of standard output. For an unexpected exit status, it is the command's output, which
/// may explain the problem.
fn interpret_plugin_result(status: ExitStatus, ran: &CommandResult) -> Result<String, ProbeFailure> {
    let message = truncate(ran.head.trim().lines().next().unwrap_or_default().trim(), limits::MAX_MESSAGE_BYTES);
    match status.code() {
        Some(0) => Ok(message.to_owned()),
        Some(1) => Err(ProbeFailure::Failed(format!("NONOK: {message}"))),
        Some(2) => Err(ProbeFailure::Unknown(format!("UNKNOWN: {message}"))),
        Some(_) | None => Err(ProbeFailure::Unknown(with_output(
            &format!("UNKNOWN: {status} has no meaning for a plugin"),
            &ran.output,
        ))),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    fn ran(status: Option<i32>, left: u64) -> CommandResult {
        let status = status.map(ExitStatus::from_raw);
        let head = "all is said\nand more\n".to_owned();
        let output = "and the rest".to_owned();
        CommandResult { status, output, head, removed: 0, left }
    }

    fn verdict_for(plugin: bool, ran: CommandResult) -> Result<String, ProbeFailure> {
        let exec = ExecProbe { command: vec!["probe".to_owned()], plugin };
        interpret_exec_result(ran, &exec, Duration::from_secs(1), false)
    }

    #[test]
    fn probe_fails_if_it_leaves_unkillable_processes() {
        for plugin in [false, true] {
            assert!(verdict_for(plugin, ran(Some(0), 0)).is_ok());
            let Err(ProbeFailure::Failed(message)) = verdict_for(plugin, ran(Some(0), 2)) else {
                panic!("expected the probe to fail")
            };
            assert!(message.starts_with("2 processes of probe could not be ended"));
        }
    }

    #[test]
    fn plugin_result_comes_from_exit_code_and_first_line() {
        let exit = |code: i32| verdict_for(true, ran(Some(code << 8), 0));
        assert_eq!(exit(0), Ok("all is said".to_owned()));
        assert_eq!(exit(1), Err(ProbeFailure::Failed("NONOK: all is said".to_owned())));
        assert_eq!(exit(2), Err(ProbeFailure::Unknown("UNKNOWN: all is said".to_owned())));
        for unforeseen in [3 << 8, 126 << 8, 127 << 8, 255 << 8, 9] {
            let Err(ProbeFailure::Unknown(message)) = verdict_for(true, ran(Some(unforeseen), 0)) else {
                panic!("{unforeseen}")
            };
            assert!(message.contains("has no meaning for a plugin") && message.contains("and the rest"), "{message}");
        }
        assert!(
            matches!(verdict_for(true, ran(None, 0)), Err(ProbeFailure::Hung(_))),
            "a probe that the agent killed must count as hung"
        );
        assert!(
            matches!(verdict_for(false, ran(Some(2 << 8), 0)), Err(ProbeFailure::Failed(_))),
            "only a plugin can report UNKNOWN"
        );
        let silent = CommandResult { head: String::new(), ..ran(Some(0), 0) };
        assert_eq!(verdict_for(true, silent), Ok(String::new()));
    }

    /// Probes a service that comes up after `boot_time`, and returns the outcome and the simulated time that it took.
    async fn probe_booting_service(probe: &Probe, honor_period: bool, boot_time: Duration) -> (Outcome, Duration) {
        let clock = &std::cell::Cell::new(Duration::ZERO);
        let sleep = |time| async move { clock.set(clock.get() + time) };
        let attempt = |_| async move {
            if clock.get() >= boot_time { Ok(String::new()) } else { Err(ProbeFailure::Failed("down".into())) }
        };

        let (outcome, _) = run_probe_attempts(probe, honor_period, &CancellationToken::new(), sleep, attempt).await;
        (outcome, clock.get())
    }

    #[tokio::test]
    async fn periods_and_thresholds_are_honored_over_their_whole_range() {
        for period in [1, 100, 2_000, 10_000, 600_000].map(Duration::from_millis) {
            for (failure_threshold, success_threshold) in [(1, 1), (5, 1), (100, 1), (1, 100), (100, 100)] {
                let probe = Probe {
                    period: Some(duration_to_proto(period)),
                    failure_threshold,
                    success_threshold,
                    ..Probe::default()
                };
                let last_try = period * (failure_threshold - 1);

                let just_in_time = probe_booting_service(&probe, true, last_try).await;
                assert_eq!(just_in_time, (Outcome::Passed, last_try + period * (success_threshold - 1)), "{probe:?}");
                let too_late = probe_booting_service(&probe, true, last_try + period).await;
                assert_eq!(too_late, (Outcome::Failed, last_try), "{probe:?}");
            }
        }
    }

    #[tokio::test]
    async fn default_period_of_an_earlier_release_does_not_delay_the_return() {
        let probe = Probe { period: Some(duration_to_proto(Duration::from_secs(10))), ..Probe::default() };
        let result = probe_booting_service(&probe, false, Duration::from_millis(150)).await;
        assert_eq!(result, (Outcome::Passed, Duration::from_millis(200)));
    }

    #[test]
    fn most_conclusive_failure_determines_the_outcome() {
        use Outcome::{Failed, TimedOut, Unknown};
        for (one, other, surest) in [
            (Unknown, Unknown, Unknown),
            (Unknown, TimedOut, TimedOut),
            (TimedOut, Failed, Failed),
            (Unknown, Failed, Failed),
        ] {
            assert_eq!([more_conclusive_outcome(one, other), more_conclusive_outcome(other, one)], [surest; 2]);
        }
    }
}
