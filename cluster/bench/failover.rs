//! Measures how long a cluster accepts no writes after its leader fails, in the same way for every system.
//!
//! A new write is sent every few milliseconds, to each of the two followers in turn, without waiting for earlier ones.
//! The result is the time from the signal until one of them succeeds. It therefore does not depend on the timeouts of a
//! client library. `remuda-demo failover` measures the time that Remuda's own client sees.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use remuda_testbed::Fault;
use tokio::task::JoinSet;

use crate::rows::{Costs, Measurement};

/// The time between two attempts to write, which is the resolution of the result.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);
/// The minimum time for which writes must succeed before the fault.
const WARM_UP: Duration = Duration::from_secs(1);
/// The maximum time that is added to the warm-up, so that faults fall evenly between two heartbeats.
const MAX_JITTER_MICROS: u32 = 100_000;
/// How long to wait for a write to succeed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Injects `fault` into the process `leader`, and measures the time until the next successful write.
///
/// `write` receives the number of an attempt, and must send a write to one of the followers, alternating between them.
pub(crate) async fn measure<F>(fault: Fault, leader: u32, write: impl Fn(u32) -> F) -> Result<Measurement>
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let jitter = SystemTime::now().duration_since(UNIX_EPOCH)?.subsec_micros() % MAX_JITTER_MICROS;
    let fault_at = Instant::now() + WARM_UP + Duration::from_micros(jitter.into());
    let mut attempts = 0..;
    while Instant::now() < fault_at {
        let attempt = tokio::time::timeout(WRITE_TIMEOUT, write(attempts.next().unwrap_or_default()));
        attempt.await?.context("a write failed before the fault")?;
        tokio::time::sleep(WRITE_INTERVAL).await;
    }

    let recovery = tokio::time::timeout(WRITE_TIMEOUT, first_success(attempts.map(write)));
    let (gap, written) = fault.time(leader, recovery).await?;
    written.context("no write succeeded after the fault")?;
    let costs = Costs { gap_us: Some(gap.as_secs_f64() * 1e6), ..Costs::default() };
    Ok(Measurement { per_second: 0.0, p50_us: 0, p99_us: 0, failed: 0, costs })
}

/// Starts one of `attempts` after each interval, and returns when any of them has succeeded.
async fn first_success<F>(mut attempts: impl Iterator<Item = F>)
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let mut ticks = tokio::time::interval_at((Instant::now() + WRITE_INTERVAL).into(), WRITE_INTERVAL);
    let mut pending = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            Some(result) = pending.join_next() => if matches!(result, Ok(Ok(()))) {
                return;
            },
            _ = ticks.tick() => if let Some(attempt) = attempts.next() {
                pending.spawn(attempt);
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use anyhow::bail;

    use super::*;

    #[tokio::test]
    async fn failed_and_hanging_attempts_do_not_end_or_delay_the_search() {
        let started = Arc::new(AtomicU32::new(0));
        let attempts = (0..4).map(|number| {
            let started = Arc::clone(&started);
            async move {
                started.fetch_add(1, Ordering::SeqCst);
                match number {
                    0 | 2 => bail!("there is no leader"),
                    1 => std::future::pending().await,
                    _ => Ok(()),
                }
            }
        });
        tokio::time::timeout(WRITE_TIMEOUT, first_success(attempts)).await.expect("the fourth attempt succeeds");
        assert_eq!(started.load(Ordering::SeqCst), 4);
    }
}
