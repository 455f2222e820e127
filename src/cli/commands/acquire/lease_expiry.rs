//! Watches the leases of `remuda acquire -- CMD` while they cannot be renewed: warns the user, and decides when CMD
//! must stop.
//!
//! ```text
//!   renewed ────── renewal due ── warning ────── SIGTERM ────── SIGKILL ── held_until
//!                       └───────────────── the retry window ──────────────────┘
//! ```
//!
//! The signals apply only with `--stop-before-expiry`, or after the cluster has denied access. Stopping takes at most
//! the second half of the retry window, so even a short lease survives a slow renewal. All times are read from the boot
//! clock, because leases keep expiring while this machine is suspended.

use std::convert::Infallible;
use std::sync::OnceLock;
use std::time::Duration;

use remuda_client::BootInstant;
use tokio::time::sleep;

use super::command_lease::CommandLease;
use super::local_processes::KILL_GRACE_PERIOD;
use crate::error::Failure;
use crate::output::formatting::{format_elapsed_time, join_names_with_limit, short_name};
use crate::output::streams::print_note_in_background;

/// How long before a lease expires the command's processes get SIGKILL, so that they are gone in time even on a busy
/// machine.
const KILL_MARGIN: Duration = Duration::from_secs(2);
/// How late a renewal may be before the user is warned. A leader election takes less.
const WARNING_DELAY: Duration = Duration::from_secs(5);
/// The longest time between two checks of the leases. It limits how late an expiry is noticed after this machine wakes
/// from sleep.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of workers that one warning lists.
const MAX_LISTED_WORKERS: usize = 8;

/// The times at which to warn the user, and to stop the local command, while a lease cannot be renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Margins {
    /// How long after the renewal was due to print a warning.
    warn_after: Duration,
    /// How long before the expiry to send SIGTERM.
    terminate_before: Duration,
    /// How long before the expiry to send SIGKILL.
    kill_before: Duration,
}

impl Margins {
    fn for_retry_window(window: Duration) -> Self {
        Self {
            warn_after: WARNING_DELAY.min(window / 4),
            terminate_before: (KILL_GRACE_PERIOD + KILL_MARGIN).min(window / 2),
            kill_before: KILL_MARGIN.min(window / 4),
        }
    }
}

/// A lease that is held for a local command and monitored for late renewals.
pub(super) struct WatchedLease<'a> {
    held: &'a CommandLease,
    /// The times at which to warn and to stop the command. They are computed once, from the first renewal, because
    /// later renewals grant less and less time as the lease approaches the pool's `lease.max`.
    margins: OnceLock<Margins>,
}

impl<'a> WatchedLease<'a> {
    pub(super) fn new(held: &'a CommandLease) -> Self {
        Self { held, margins: OnceLock::new() }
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

    /// Returns how much longer the lease is guaranteed to last, or zero before its first renewal.
    fn time_left(&self) -> Duration {
        self.held.lease.status().held_until.map(|until| until.left(BootInstant::now())).unwrap_or_default()
    }

    fn is_renewal_late(&self) -> bool {
        self.held.lease.renewal_due().after(self.margins().warn_after) <= BootInstant::now()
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
    /// Waits until the expiry time is known for each lease whose expiry would stop the local command. That takes one
    /// renewal, because only a renewal tells how long a lease is guaranteed to last. Fails if a lease has no time left.
    pub(super) async fn wait_for_deadlines(&self) -> Result<(), Failure> {
        for watched in self.enforced() {
            let mut lease = watched.held.lease.clone();
            let renewed = async {
                while lease.status().held_until.is_none() && lease.status().ended.is_none() {
                    lease.changed().await;
                }
            };
            let _ = tokio::time::timeout(watched.granted_time(), renewed).await;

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

    /// Returns `true` if the command's processes must be killed now, to be gone before a lease expires.
    pub(super) fn must_kill(&self) -> bool {
        self.enforced().any(|watched| watched.time_left() <= watched.margins().kill_before)
    }

    /// Tells the user when renewals start to fail, and when they succeed again. Never returns.
    pub(super) async fn report_late_renewals(&self) -> Infallible {
        let mut has_warned = false;
        loop {
            sleep(POLL_INTERVAL).await;

            let is_reported = |watched: &&WatchedLease<'_>| {
                (self.stops_before_expiry || watched.held.granted.commands_disabled)
                    && watched.held.lease.status().ended.is_none()
            };
            let (late, renewed): (Vec<_>, Vec<_>) =
                self.leases.iter().filter(is_reported).partition(|watched| watched.is_renewal_late());

            if !has_warned && !late.is_empty() {
                has_warned = true;
                print_note_in_background(self.describe_late_renewal(&late)).await;
            } else if has_warned && late.is_empty() && !renewed.is_empty() {
                has_warned = false;
                print_note_in_background(format!("remuda: renewed the lease of {} again", list_workers(&renewed)))
                    .await;
            }
        }
    }

    fn describe_late_renewal(&self, late: &[&WatchedLease<'_>]) -> String {
        let left = format_elapsed_time(late.iter().map(|watched| watched.time_left()).min().unwrap_or_default());
        let consequence = if self.stops_before_expiry {
            "The command will be stopped before then"
        } else {
            "After that, another job may get the worker while the command still runs (see --stop-before-expiry)"
        };
        format!("warning: cannot renew the lease of {}, which may expire in {left}. {consequence}", list_workers(late))
    }

    /// Returns the held leases before whose expiry the local command must be stopped. With `--stop-before-expiry`, that
    /// is all of them. Otherwise it is those that the user is no longer authorized to renew.
    fn enforced(&self) -> impl Iterator<Item = &WatchedLease<'a>> {
        self.leases.iter().filter(|watched| {
            let is_denied = watched.held.lease.status().ended.is_some_and(|ended| ended.is_access_denied());
            (self.stops_before_expiry || is_denied) && !watched.held.is_returned()
        })
    }
}

fn list_workers(leases: &[&WatchedLease<'_>]) -> String {
    join_names_with_limit(leases.iter().map(|watched| short_name(&watched.held.granted.worker)), MAX_LISTED_WORKERS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_and_signals_fit_any_lease_in_order() {
        for window in [400, 2_000, 20_000, 57_600_000].map(Duration::from_millis) {
            let Margins { warn_after, terminate_before, kill_before } = Margins::for_retry_window(window);
            let times = [warn_after, window - terminate_before, window - kill_before, window];
            assert!(times.is_sorted_by(|earlier, later| earlier < later), "{times:?}");
        }
    }

    #[test]
    fn long_lease_gets_the_full_grace_period_and_is_used_almost_to_its_end() {
        let margins = Margins::for_retry_window(Duration::from_secs(3_600));
        assert_eq!((margins.terminate_before, margins.kill_before), (KILL_GRACE_PERIOD + KILL_MARGIN, KILL_MARGIN));
    }
}
