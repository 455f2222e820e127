//! Finds out whether a call is slow because its replica is faulty, so that the call can move to another one.
//!
//! A call may be slow for good reasons: it waits for a worker, or every disk is slow. The client therefore does not
//! shorten its timeouts. While a call is pending, it *probes* the replica with `GetTime`, which a replica answers by
//! itself. If the replica does not show in time that it is in contact with a leader, but another replica does, the
//! attempt is abandoned.
//!
//! An abandoned attempt is handled like one that timed out: its outcome is unknown, and it is retried under the same
//! request id. No write is sent twice while its replica is merely slow.

use std::time::{Duration, Instant};

use futures_util::future::select_all;
use remuda_wire::v1::GetTimeRequest;
use tonic::Code;

use crate::connections::Purpose;
use crate::endpoints::Endpoints;
use crate::error::{Error, Outcome, reason};
use crate::identity::{SenderInfo, verify_cluster};
use crate::rpc::Call as _;
use crate::token::with_task_token;

/// The longest interval between two health checks of a replica that has a call pending. It also limits the delay before
/// a failed probe request is repeated.
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// The interval before a failed probe is repeated for the first time. It doubles after each further failure.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The timeout of one probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How much longer a slow replica may take to respond to a health probe once another replica has responded, as a
/// multiple of that response's latency. This allows for a slow network or a busy client, which delays both alike.
const LATENCY_FACTOR: u32 = 3;

/// How soon a replica is probed, and how quickly it must respond.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProbeTiming {
    /// How long a call must be pending before its replica's health is first probed. The interval between later probes
    /// grows with the age of the call.
    delay: Duration,
    /// How long a replica has to respond to a health probe before the client also probes the other replicas.
    grace: Duration,
}

impl ProbeTiming {
    /// The timing of health probes while an ordinary call is pending.
    pub(crate) const CALL: Self = Self { delay: Duration::from_millis(150), grace: Duration::from_millis(200) };
    /// The timing of health probes when the client first contacts a replica, before it has sent anything that could
    /// have an effect. The delays are short, so that a short-lived process does not wait for a faulty replica every
    /// time it runs. Leaving a healthy replica by mistake costs only a network hop.
    pub(crate) const FIRST_CONTACT: Self = Self { delay: Duration::from_millis(10), grace: Duration::from_millis(5) };
    /// The timing of health probes while a stream is open. Probes are less frequent, because a healthy stream is often
    /// idle.
    pub(crate) const STREAM: Self = Self { delay: MAX_INTERVAL, grace: Self::CALL.grace };
}

/// A lock that lets concurrent calls share one check of a replica. It holds the result of the last check.
pub(crate) type ProbeLock = tokio::sync::Mutex<Option<CheckResult>>;

/// The result of checking a replica.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CheckResult {
    ended_at: Instant,
    grace: Duration,
    is_faulty: bool,
}

/// Returns once the replica at `url` has turned out to be faulty while another is healthy. Poll it while a call is
/// pending there.
///
/// The probes use the connections for `purpose`, because a fault may affect only the connection that carries the call.
pub(crate) async fn wait_until_faulty(endpoints: &Endpoints, url: &str, purpose: Purpose, timing: ProbeTiming) {
    let started = Instant::now();
    loop {
        let interval = (started.elapsed() / 2).clamp(timing.delay, MAX_INTERVAL);
        tokio::time::sleep(interval).await;
        // Checks are rare, so their state is boxed rather than made part of the future of every call.
        if !endpoints.has_served_within(url, interval) && Box::pin(is_faulty(endpoints, url, purpose, timing)).await {
            return;
        }
    }
}

/// Returns the error for an attempt that was abandoned because its replica is faulty.
pub(crate) fn faulty_replica_error(url: &str, outcome: Outcome) -> Error {
    let message = format!("{url} does not respond, or has lost contact with the leader");
    Error::local(reason::UNREACHABLE, Code::Unavailable, outcome, message)
}

/// Returns `true` if the replica at `url` does not pass a health probe in time while another replica does. Later calls
/// then avoid it. Concurrent callers share one check.
async fn is_faulty(endpoints: &Endpoints, url: &str, purpose: Purpose, timing: ProbeTiming) -> bool {
    let others = endpoints.alternatives_to(url);
    let Some(lock) = endpoints.probe_lock(url).filter(|_| !others.is_empty()) else { return false };

    let began = Instant::now();
    let mut last = lock.lock().await;
    if let Some(shared) = last.filter(|last| last.ended_at > began && last.grace >= timing.grace) {
        return shared.is_faulty;
    }

    // Probe the others one after another, so that the client usually connects only to the replica that it moves to.
    let probes = others.iter().zip(1..).map(|(other, position)| {
        Box::pin(async move {
            tokio::time::sleep(timing.grace * position + endpoints.extra_probe_grace()).await;
            let latency = wait_until_healthy(endpoints, other, purpose).await;
            tokio::time::sleep(latency * LATENCY_FACTOR).await;
        })
    });

    let is_faulty = tokio::select! {
        biased;
        _ = wait_until_healthy(endpoints, url, purpose) => false,
        // On a busy connection, the probe waits behind other calls.
        _ = select_all(probes) => !endpoints.has_served_within(url, began.elapsed()),
    };

    if is_faulty {
        tracing::debug!(url, "leaving a replica that is faulty");
        endpoints.avoid(url);
    }
    *last = Some(CheckResult { ended_at: Instant::now(), grace: timing.grace, is_faulty });
    is_faulty
}

/// Probes a replica until it is healthy, and returns the latency of the last probe.
async fn wait_until_healthy(endpoints: &Endpoints, url: &str, purpose: Purpose) -> Duration {
    let mut delay = PROBE_RETRY_DELAY;
    loop {
        let sent_at = Instant::now();
        if responds_in_time(endpoints, url, purpose).await {
            return sent_at.elapsed();
        }
        tokio::time::sleep(delay).await;
        delay = MAX_INTERVAL.min(delay * 2);
    }
}

/// Probes a replica once. Returns `true` if it is healthy, and records the success in `endpoints`.
pub(crate) async fn responds_in_time(endpoints: &Endpoints, url: &str, purpose: Purpose) -> bool {
    let responds = tokio::time::timeout(PROBE_TIMEOUT, is_healthy(endpoints, url, purpose)).await == Ok(true);
    if responds {
        endpoints.record_served(url);
    }
    responds
}

/// Returns `true` if the replica belongs to the client's cluster and is in contact with a leader.
async fn is_healthy(endpoints: &Endpoints, url: &str, purpose: Purpose) -> bool {
    let Some((chosen, _in_use)) = endpoints.connection_to(purpose, url) else { return false };
    if !matches!(verify_cluster(endpoints, &chosen, PROBE_TIMEOUT).await, Ok(true)) {
        return false;
    }
    match with_task_token(endpoints.token(), GetTimeRequest {}.send(chosen.channel, PROBE_TIMEOUT)).await {
        Ok(response) => response.get_ref().header.as_ref().is_some_and(|header| {
            let sender = SenderInfo::from_header(header);
            endpoints.record_sender(url, sender) && sender.is_serving
        }),
        // A refusal, such as that of an expired token, does not mean that the replica is faulty.
        Err(status) => !Error::from_status(&status).is_transient(),
    }
}
