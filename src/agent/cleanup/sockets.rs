//! Verifies that a worker's jobs have left no listening socket.
//!
//! A socket closes when the last process that holds it exits. If a socket was passed to a process outside the job, the
//! socket and the process are reported but left alone. Socket files are removed with their directories.

use std::time::{Duration, Instant};

use crate::os::process;
use crate::processes::{Backoff, ProcessSearchScope, StepControl, StepError, StepTally, kill_remaining_processes};
use crate::residue::listeners;

/// How long to wait for the kernel to close the sockets of a killed process.
const SOCKET_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Closes the listening sockets of the user `uid` by killing that user's processes. Sockets that remain open are
/// counted in `tally`.
pub(super) fn close_listening_sockets(
    uid: u32,
    scope: &ProcessSearchScope,
    control: &StepControl,
    tally: &mut StepTally,
) -> Result<(), StepError> {
    let mut should_retry = socket_close_waiter(control);
    let mut peak_count = 0;
    loop {
        control.check()?;
        let mut found = listeners::list_listeners()?;
        found.retain(|listener| listener.uid == Some(uid));
        peak_count = peak_count.max(found.len() as u64);
        tally.left = found.len() as u64;
        tally.removed = peak_count - tally.left;
        if found.is_empty() {
            tally.evidence.count("closed", tally.removed);
            return Ok(());
        }

        kill_remaining_processes(scope, None, control, &mut StepTally::default())?;
        if !should_retry()? {
            let holders = listeners::socket_holders(&found.iter().map(|listener| listener.inode).collect())?;
            for listener in &found {
                let held = holders.get(&listener.inode).into_iter().flatten();
                let names: Vec<String> = held.map(process::Process::shown).collect();
                tally.evidence.note("socket-left", format!("{} held by {}", listener.shown, names.join(", ")));
            }
            return Ok(());
        }
    }
}

/// Checks that the leases in `scope` have no live process that could hold a socket open. Any such process is counted as
/// a leftover in `tally`.
///
/// This is used when jobs run as the agent's user, so that a socket's owner does not identify the worker.
pub(super) fn verify_no_processes(scope: &ProcessSearchScope, tally: &mut StepTally) -> Result<(), StepError> {
    for process in scope.scan(None)?.processes {
        tally.left += 1;
        tally.evidence.note("may-hold-sockets", process.shown());
    }
    Ok(())
}

/// Returns a callback that decides whether to scan again for leftovers that may disappear by themselves, such as
/// closing sockets. Call it after each scan that found some. It sleeps briefly and returns `true`, or returns `false`
/// once `SOCKET_CLOSE_TIMEOUT` has passed.
///
/// On a busy host, a single scan can take longer than the timeout. The timeout therefore starts after the first scan,
/// and only a scan that began after the timeout is conclusive.
pub(super) fn socket_close_waiter(control: &StepControl) -> impl FnMut() -> Result<bool, StepError> {
    let mut deadline = None;
    let mut has_timed_out = false;
    let mut backoff = Backoff::new();
    move || {
        if has_timed_out {
            return Ok(false);
        }
        let deadline = *deadline.get_or_insert_with(|| Instant::now() + SOCKET_CLOSE_TIMEOUT);
        backoff.wait(control)?;
        has_timed_out = Instant::now() >= deadline;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio_util::sync::CancellationToken;

    use super::*;

    #[test]
    fn slow_scans_do_not_use_up_the_time_for_closing_sockets() {
        let control = StepControl::new(Duration::from_secs(60), &CancellationToken::new());
        let slow_scan = || std::thread::sleep(SOCKET_CLOSE_TIMEOUT);
        let mut should_retry = socket_close_waiter(&control);
        slow_scan();
        let first_scan_ended = Instant::now();
        let mut last_scan_began = first_scan_ended;
        while should_retry().expect("the retries end before the step times out") {
            last_scan_began = Instant::now();
            slow_scan();
        }
        assert!(last_scan_began - first_scan_ended >= SOCKET_CLOSE_TIMEOUT);
    }
}
