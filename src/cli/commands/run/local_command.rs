//! The `remuda acquire -- CMD` command, which holds a worker for as long as a local command runs.
//!
//! ```text
//!   acquire ──> CMD, which finds the lease in REMUDA_LEASE ──exit──> return ──commit──> its status
//!                 └─ the lease is renewed meanwhile; if it ends, CMD is terminated
//! ```
//!
//! CMD uses the worker itself, for example through `remuda exec`.
//!
//! # Invariants
//!
//! * The worker is returned however CMD ends, even if it could not be started.
//! * CMD receives each signal once. Signals typed at a terminal reach it directly and are not forwarded.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use remuda_client::Lease;
use remuda_wire::v1::JobOutcome;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use super::exit_status::{
    EXIT_COMMAND_NOT_FOUND, EXIT_NOT_EXECUTABLE, EXIT_REMUDA_FAILED, exit_status_for_signal, into_exit_code,
};
use super::forward::wait_until_lost;
use super::lease_terms::LeaseTerms;
use super::program_name;
use super::relayed_signals::RelayedSignals;
use super::worker_return::{CleaningWaitMode, return_worker};
use crate::args::{AcquireArgs, Context};
use crate::commands::leases::{DEFAULT_WAIT_TIMEOUT, acquire_without_renewal, build_acquire_request};
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::output::streams::print_note;
use crate::output::waiting;
use crate::signals::{SIGHUP, SIGINT, TerminationSignals, is_in_foreground};
use crate::state::lease_file::{self, LeaseFileGuard};

/// The signals that this process catches and forwards to the command.
const FORWARDED_SIGNALS: [Signal; 6] =
    [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2];
/// The time between SIGTERM and SIGKILL for a command whose lease has ended.
const KILL_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The number of times to check whether the local command has removed the lease file, which would mean that it returned
/// the worker itself.
const LEASE_FILE_POLL_ATTEMPTS: u32 = 20;
const LEASE_FILE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Acquires a worker, runs a local command while holding it, and returns the worker.
pub(crate) async fn acquire_and_run(context: &Context, args: AcquireArgs) -> ExitCode {
    into_exit_code(acquire_run_and_return(context, args).await)
}

async fn acquire_run_and_return(context: &Context, args: AcquireArgs) -> Result<u8, Failure> {
    let client = &context.client()?.held_by(&user_at_host());
    if args.count > 1 {
        return Err(Failure::usage("a command can hold only one worker: omit either --count or the command"));
    }
    // Use a new lease file, because REMUDA_LEASE may already name another one. Create its directory first, since the
    // lease is useless without it.
    let directory = tempfile::Builder::new().prefix("remuda-lease-").tempdir();
    let directory = directory.map_err(|error| Failure::other(format!("cannot write a lease file: {error}")))?;
    let file = directory.path().join("lease.json");
    let mut signals = TerminationSignals::new()?;
    let acquired = async {
        let times = (waiting::wait_timeout(args.wait, DEFAULT_WAIT_TIMEOUT), args.ttl);
        acquire_without_renewal(
            client,
            &build_acquire_request(client, &args.wanted, program_name(&args.command), times).await?,
            1,
        )
        .await
    };
    let held = tokio::select! {
        held = acquired => held?,
        signal = signals.next() => {
            tokio::time::sleep(crate::signals::CANCEL_GRACE_PERIOD).await;
            return Ok(exit_status_for_signal(signal));
        }
    };
    let Some((key, _)) = held.into_iter().next() else {
        return Err(Failure::other("the cluster's response contains neither a lease nor an error"));
    };
    let lease = client.hold(key);
    let terms = LeaseTerms::new(client, lease.worker());
    let mut spawned = false;
    let ended = terms
        .run_with_expiry_warning(run_with_lease_file(&lease, &file, &args.command, &mut signals, &mut spawned))
        .await;
    let status = ended.as_ref().ok().copied();
    let outcome = if status == Some(0) { JobOutcome::Success } else { JobOutcome::Failure };
    if lease.standing().ended.is_none() {
        let returned =
            return_worker(client, &lease, spawned.then_some((outcome, status)), CleaningWaitMode::No, &mut signals)
                .await;
        match (&ended, returned) {
            (Ok(_), Err(failure)) => return terms.explain_expiry(Err(failure)).await,
            (Err(_), Err(second)) => second.print(),
            (_, Ok(_)) => {}
        }
    }
    ended
}

/// Writes the lease file and runs the command. Sets `spawned` once the command has started.
async fn run_with_lease_file(
    lease: &Lease,
    file: &Path,
    command: &[OsString],
    signals: &mut TerminationSignals,
    spawned: &mut bool,
) -> Result<u8, Failure> {
    // Also store the lease in the default location, so that `remuda exec` in another shell can find it by name.
    let _stored = LeaseFileGuard::new(lease.key());
    lease_file::write(Some(file), lease.key())?;
    run_local_command(command, file, lease.clone(), signals, spawned).await
}

async fn run_local_command(
    command: &[OsString],
    file: &Path,
    mut lease: Lease,
    signals: &mut TerminationSignals,
    spawned: &mut bool,
) -> Result<u8, Failure> {
    let mut relayed = RelayedSignals::listen()?;
    let (program, args) = command.split_first().ok_or_else(|| Failure::usage("no command"))?;
    let started = Command::new(program).args(args).env("REMUDA_LEASE", file).spawn();
    let mut child = match started {
        Ok(child) => child,
        Err(error) => {
            print_note(format_args!("remuda: cannot run {}: {error}", program.display()));
            return Ok(if error.kind() == ErrorKind::NotFound { EXIT_COMMAND_NOT_FOUND } else { EXIT_NOT_EXECUTABLE });
        }
    };
    *spawned = true;
    let mut is_held = true;
    let mut is_signalled = false;
    loop {
        tokio::select! {
            biased;
            // Handle a signal before the child exit that it may have caused.
            signal = signals.next() => {
                is_signalled = true;
                if !(matches!(signal, SIGINT | SIGHUP) && is_in_foreground()) {
                    forward_signal(&child, signal);
                }
            }
            signal = relayed.next() => {
                if !is_in_foreground() {
                    forward_signal(&child, signal);
                }
            }
            ended = child.wait() => {
                let status = local_shell_status(ended.map_err(|error| Failure::other(error.to_string()))?);
                if status == exit_status_for_signal(SIGINT) && !is_signalled && is_in_foreground() {
                    // The same Ctrl-C is about to reach this process. Consume it so that it does not interrupt the
                    // return.
                    let _ = tokio::time::timeout(crate::signals::CANCEL_GRACE_PERIOD, signals.next()).await;
                }
                return Ok(status);
            }
            failure = wait_until_lost(&mut lease), if is_held => {
                if wait_for_lease_file_removal(file).await {
                    is_held = false;
                    continue;
                }
                print_note("remuda: terminating the command, because it no longer holds its worker");
                terminate(&mut child).await;
                return Err(failure);
            }
        }
    }
}

/// Returns `true` if the lease file disappears shortly, which means that the command ran `remuda return` itself.
async fn wait_for_lease_file_removal(file: &Path) -> bool {
    for _ in 0..LEASE_FILE_POLL_ATTEMPTS {
        if !file.exists() {
            return true;
        }
        tokio::time::sleep(LEASE_FILE_POLL_INTERVAL).await;
    }
    false
}

fn forward_signal(child: &Child, signal: i32) {
    if let (Some(id), Some(signal)) = (child.id(), FORWARDED_SIGNALS.into_iter().find(|one| one.as_raw() == signal)) {
        kill(id, signal);
    }
}

fn kill(id: u32, signal: Signal) {
    if let Some(process) = id.try_into().ok().and_then(Pid::from_raw) {
        // The process may have just exited.
        let _ = kill_process(process, signal);
    }
}

/// Returns the PID of a process and those of all its descendants.
fn process_tree(id: u32) -> Vec<u32> {
    let mut found = vec![id];
    let mut next = 0;
    while let Some(parent) = found.get(next).copied() {
        let children = std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).unwrap_or_default();
        found.extend(children.split_whitespace().filter_map(|id| id.parse::<u32>().ok()));
        next += 1;
    }
    found
}

async fn terminate(child: &mut Child) {
    child.id().into_iter().flat_map(process_tree).for_each(|id| kill(id, Signal::TERM));
    if tokio::time::timeout(KILL_GRACE_PERIOD, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
}

fn local_shell_status(ended: ExitStatus) -> u8 {
    ended.signal().map_or_else(
        || ended.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(EXIT_REMUDA_FAILED),
        exit_status_for_signal,
    )
}
