//! Wakes the calls and streams that are waiting on this replica when it loses contact with the leader.
//!
//! A waiting call must end soon after its replica loses contact with the leader. One task watches for that on behalf of
//! all calls, because a short timer in each of ten thousand calls would cost more than everything else in an idle
//! cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::health::monitor::HealthMonitor;
use crate::tasks::liveness::open_acquires::OpenAcquires;
use crate::util::ticks;

/// The interval at which the replica checks its contact with the leader.
const CONTACT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The longest time that a waiting call sleeps before it checks whether its caller's account has been removed or has
/// expired.
pub(crate) const ACCOUNT_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The signal that wakes all waiting calls.
#[derive(Default)]
pub struct WaitingCalls(Notify);

impl WaitingCalls {
    /// Waits until `time`, or returns earlier if the replica has lost contact with the leader.
    pub(crate) async fn pause_until(&self, time: Instant) {
        // The caller repeats its checks in either case.
        let _ = tokio::time::timeout_at(time.into(), self.0.notified()).await;
    }

    /// Wakes the waiting calls whenever contact with the leader is lost, until the replica closes. The signal is
    /// repeated for as long as that lasts, so a call cannot miss it.
    pub(crate) async fn run(
        self: Arc<Self>,
        health: Arc<HealthMonitor>,
        acquires: Arc<OpenAcquires>,
        closing: CancellationToken,
    ) {
        let mut ticks = ticks::aligned_interval(CONTACT_CHECK_INTERVAL);
        while closing.run_until_cancelled(ticks.tick()).await.is_some() {
            if !health.has_contact() || acquires.is_report_overdue() {
                self.0.notify_waiters();
            }
        }
    }
}
