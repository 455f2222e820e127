//! Keeps the command of `remuda acquire -- CMD` from running at a time when another job may have its worker.
//!
//! ```text
//!   renewed ────── renewal due ────── (SIGTERM) ────── SIGSTOP ── held_until ────── renewed: SIGCONT
//!                       └───────────── the retry window ──────────────┘        └─── ended:   SIGKILL
//! ```
//!
//! The command gets SIGTERM before the expiry only with `--stop-before-expiry`, or after the cluster has denied access.
//! That takes at most the second half of the retry window, so even a short lease survives a slow renewal. All times are
//! read from the boot clock, because leases keep expiring while this machine is suspended.

use std::cell::Cell;
use std::convert::Infallible;
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::future::join_all;
use remuda_client::{BootInstant, CallOptions, Client};
use remuda_wire::v1::GetWorkerRequest;
use tokio::time::sleep;

use super::command_lease::CommandLease;
use super::local_processes::{KILL_GRACE_PERIOD, LocalProcesses};
use crate::error::Failure;
use crate::output::formatting::{join_names_with_limit, short_name};
use crate::output::streams::print_note_in_background;

/// How long before a lease expires the command's processes are suspended or killed, so that this happens in time even
/// on a busy machine.
const KILL_MARGIN: Duration = Duration::from_secs(2);
/// How long the cluster may take to say how long it waits for the command of a lease that has ended.
const HANDOVER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest time between two checks of the leases. It limits how late an expiry is noticed after this machine wakes
/// from sleep.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of workers that one message lists.
const MAX_LISTED_WORKERS: usize = 8;

/// The times at which to stop the local command while a lease cannot be renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Margins {
    /// How long before the expiry to send SIGTERM.
    terminate_before: Duration,
    /// How long before the expiry to send SIGSTOP or SIGKILL.
    kill_before: Duration,
}

impl Margins {
    fn for_retry_window(window: Duration) -> Self {
        Self {
            terminate_before: (KILL_GRACE_PERIOD + KILL_MARGIN).min(window / 2),
            kill_before: KILL_MARGIN.min(window / 4),
        }
    }
}

/// A lease that is held for a local command and monitored for late renewals.
pub(super) struct WatchedLease<'a> {
    held: &'a CommandLease,
    /// The times at which to stop the command. They are computed once, from the first renewal, because
    /// later renewals grant less and less time as the lease approaches the pool's `lease.max`.
    margins: OnceLock<Margins>,
    /// The latest time until which the cluster has promised that no other job gets the worker.
    safe_until: Cell<Option<BootInstant>>,
}

impl<'a> WatchedLease<'a> {
    pub(super) fn new(held: &'a CommandLease) -> Self {
        Self { held, margins: OnceLock::new(), safe_until: Cell::new(None) }
    }

    fn margins(&self) -> Margins {
        let Some(until) = self.held.lease.status().held_until else {
            return Margins::for_retry_window(self.granted_time());
        };
        *self.margins.get_or_init(|| Margins::for_retry_window(until.left(self.held.lease.renewal_due())))
    }

    fn granted_time(&self) -> Duration {
        self.held.granted.remaining.and_then(|remaining| remaining.try_into().ok()).unwrap_or_default()
    }

    /// Returns how much longer no other job can get the worker, or zero before the lease's first renewal.
    fn time_left(&self) -> Duration {
        self.safe_until.set(self.safe_until.get().max(self.held.lease.status().held_until));
        self.safe_until.get().map(|until| until.left(BootInstant::now())).unwrap_or_default()
    }

    /// Returns how much longer the command may run without another renewal.
    fn time_to_run(&self) -> Duration {
        self.time_left().saturating_sub(self.margins().kill_before)
    }

    /// Asks the cluster how long the worker's cleaning waits for the command, now that the lease has ended.
    async fn learn_handover_deadline(&self, client: &Client) -> Option<()> {
        let asked_at = BootInstant::now();
        let request = GetWorkerRequest { name: self.held.granted.worker.clone(), read: None };
        let response = client.request_with(CallOptions::within(HANDOVER_LOOKUP_TIMEOUT), request).await.ok()?.answer;
        let handover = response.worker?.handover.filter(|handover| handover.epoch == self.held.granted.epoch)?;

        let left = Duration::from_millis(handover.deadline_ms.saturating_sub(response.header?.log_time_ms));
        self.safe_until.set(self.safe_until.get().max(Some(asked_at.after(left))));
        Some(())
    }

    fn expiry_failure(&self) -> Failure {
        let message = format!("the lease of {} could not be extended in time", self.held.lease.worker());
        Failure::JobLost { message, reason: "LEASE_EXPIRED".to_owned() }
    }
}

/// Watches all leases of a local command.
pub(super) struct ExpiryWatch<'a> {
    pub(super) leases: Vec<WatchedLease<'a>>,
    /// Whether the user gave `--stop-before-expiry`.
    pub(super) stops_before_expiry: bool,
}

impl<'a> ExpiryWatch<'a> {
    /// Waits until the expiry time of each lease is known. That takes one renewal, because only a renewal tells how
    /// long a lease is guaranteed to last. Fails if a lease has no time left.
    pub(super) async fn wait_for_deadlines(&self) -> Result<(), Failure> {
        for watched in &self.leases {
            let mut lease = watched.held.lease.clone();
            let renewed = async {
                while lease.status().held_until.is_none() && lease.status().ended.is_none() {
                    lease.changed().await;
                }
            };
            let timeout = if self.stops_before_expiry { watched.granted_time() } else { Duration::MAX };
            let _ = tokio::time::timeout(timeout, renewed).await;

            if watched.time_left().is_zero() {
                return Err(watched.expiry_failure());
            }
        }
        Ok(())
    }

    /// Waits until the command must be terminated, and returns the failure to report.
    pub(super) async fn wait_until_expiry_is_near(&self) -> Failure {
        loop {
            let mut pause = POLL_INTERVAL;
            for watched in self.enforced() {
                pause = pause.min(watched.time_left().saturating_sub(watched.margins().terminate_before));
                if pause.is_zero() {
                    return watched.expiry_failure();
                }
            }
            sleep(pause).await;
        }
    }

    /// Returns `true` if any held lease is known to be close to its expiry, even without `--stop-before-expiry`.
    pub(super) fn is_any_near(&self) -> bool {
        self.leases
            .iter()
            .filter(|watched| !watched.held.is_returned() && watched.held.lease.status().held_until.is_some())
            .any(|watched| watched.time_left() <= watched.margins().terminate_before)
    }

    /// Returns `true` if the command's processes must not run any more, because a lease may be about to expire.
    pub(super) fn must_kill(&self) -> bool {
        self.held().any(|watched| watched.time_to_run().is_zero())
    }

    /// Gives the command the time to exit for which the cluster delays the cleaning after a lease has ended.
    pub(super) async fn learn_handover_deadlines(&self, client: &Client) {
        let ended = self.held().filter(|watched| watched.held.lease.status().ended.is_some());
        join_all(ended.map(|watched| watched.learn_handover_deadline(client))).await;
    }

    /// Suspends the command whenever a lease may be about to expire, and continues it after a renewal. Never returns.
    pub(super) async fn suspend_while_in_doubt(&self, processes: &LocalProcesses) -> Infallible {
        loop {
            while !self.must_kill() {
                sleep(self.held().map(WatchedLease::time_to_run).fold(POLL_INTERVAL, Duration::min)).await;
            }
            processes.suspend();

            let late = self.held().filter(|watched| watched.time_to_run().is_zero());
            let late = late.map(|watched| short_name(&watched.held.granted.worker));
            let workers = join_names_with_limit(late, MAX_LISTED_WORKERS);
            let note = format!("remuda: suspending the command, because the lease of {workers} may expire");
            print_note_in_background(note).await;

            while self.must_kill() {
                sleep(POLL_INTERVAL).await;
            }
            // The time may come from the end of a lease, and is then for the command to exit.
            if self.held().all(|watched| watched.held.lease.status().ended.is_none()) {
                processes.resume();
                print_note_in_background(format!("remuda: renewed the lease of {workers}; the command continues"))
                    .await;
            }
        }
    }

    /// Returns the leases that the command has not returned itself.
    fn held(&self) -> impl Iterator<Item = &WatchedLease<'a>> {
        self.leases.iter().filter(|watched| !watched.held.is_returned())
    }

    /// Returns the held leases before whose expiry the local command must be stopped. With `--stop-before-expiry`, that
    /// is all of them. Otherwise it is those that the user is no longer authorized to renew.
    fn enforced(&self) -> impl Iterator<Item = &WatchedLease<'a>> {
        self.held().filter(|watched| {
            let is_denied = watched.held.lease.status().ended.is_some_and(|ended| ended.is_access_denied());
            self.stops_before_expiry || is_denied
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_fit_any_lease_in_order() {
        for window in [400, 2_000, 20_000, 57_600_000].map(Duration::from_millis) {
            let Margins { terminate_before, kill_before } = Margins::for_retry_window(window);
            let times = [Duration::ZERO, window - terminate_before, window - kill_before, window];
            assert!(times.is_sorted_by(|earlier, later| earlier < later), "{times:?}");
        }
    }

    #[test]
    fn long_lease_gets_the_full_grace_period_and_is_used_almost_to_its_end() {
        let margins = Margins::for_retry_window(Duration::from_secs(3_600));
        assert_eq!((margins.terminate_before, margins.kill_before), (KILL_GRACE_PERIOD + KILL_MARGIN, KILL_MARGIN));
    }
}
