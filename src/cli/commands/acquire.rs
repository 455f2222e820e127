//! The `remuda acquire -- CMD` command, which holds one or more workers for as long as a local command runs.
//!
//! ```text
//!   acquire ──> CMD, whose variables describe the leases ──exit──> return ──commit──> its status
//!                 └─ the leases are renewed meanwhile; if one ends, CMD is terminated
//! ```
//!
//! CMD uses the workers itself, for example through `remuda exec` or by connecting to an address in an annotation.
//! `lease_variables.rs` defines its variables, `command_lease.rs` tracks what becomes of each lease, and
//! `lease_expiry.rs` handles leases that cannot be renewed.
//!
//! # Invariants
//!
//! * The workers are returned however CMD ends, even if it could not be started.
//! * No process of CMD runs at a time when another job may have one of its workers.
//! * If CMD is cancelled or loses a lease, its processes have exited before any worker is returned. For lease-only
//!   workers, this also holds for the background processes of a CMD that exits normally.
//! * Once CMD has exited, its status is reported for every worker that it has not returned itself.
//! * CMD receives each signal once. Signals typed at a terminal reach it directly and are not forwarded.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::{ExitCode, ExitStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use remuda_client::{BootInstant, Client, WorkerReturnError};
use remuda_wire::v1::JobOutcome;
use rustix::process::Signal;
use tokio::process::{Child, Command};
use tokio::signal::unix::SignalKind;

use crate::args::{AcquireArgs, Context};
use crate::commands::leases::{DEFAULT_WAIT_TIMEOUT, acquire_without_renewal, build_acquire_request};
use crate::commands::remote::exit_status::{
    EXIT_COMMAND_NOT_FOUND, EXIT_NOT_EXECUTABLE, EXIT_REMUDA_FAILED, exit_status_for_signal, into_exit_code,
};
use crate::commands::remote::forward::wait_until_lost;
use crate::commands::remote::lease_terms::LeaseTerms;
use crate::commands::remote::program_name;
use crate::commands::remote::relayed_signals::RelayedSignals;
use crate::commands::remote::worker_return::{CleaningWaitMode, return_worker};
use crate::commands::worker::user_at_host;
use crate::error::{EXIT_AUTH, Failure};
use crate::os::is_in_foreground;
use crate::output::streams::{print_note, print_note_in_background};
use crate::output::waiting;
use crate::signals::{SIGHUP, SIGINT, TerminationSignals};
use crate::state::lease_file::{self, LeaseFileGuard};
use crate::state::shell_leases;
use command_lease::CommandLease;
use lease_expiry::{ExpiryWatch, WatchedLease};
pub(crate) use lease_variables::inherited_lease_file;
use lease_variables::set_lease_variables;
pub(crate) use local_processes::run_as_watchdog;
use local_processes::{LocalProcesses, Scope, send_signal};
use own_returns::OwnReturns;
pub(crate) use own_returns::report_own_return;

mod command_lease;
mod lease_expiry;
mod lease_variables;
mod local_processes;
mod own_returns;

/// The signals that this process catches and forwards to the command.
const FORWARDED_SIGNALS: [Signal; 6] =
    [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2];
/// The number of times to check whether a lease has ended because the local command returned the worker itself.
const LEASE_FILE_POLL_ATTEMPTS: u32 = 20;
const LEASE_FILE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the command's background processes get to finish, so that a filter such as `tee` loses no output. An agent
/// waits equally long for a job's output.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for background processes before telling the user. A filter finishes sooner.
const BACKGROUND_NOTE_DELAY: Duration = Duration::from_secs(2);
const BACKGROUND_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Acquires workers, runs a local command while holding them, and returns the workers.
pub(crate) async fn acquire_and_run(context: &Context, args: AcquireArgs) -> ExitCode {
    into_exit_code(acquire_run_and_return(context, args).await)
}

async fn acquire_run_and_return(context: &Context, args: AcquireArgs) -> Result<u8, Failure> {
    let client = &context.client()?.held_by(&user_at_host());
    // Use new lease files, because REMUDA_LEASE may already name another one. Create their directory first, since the
    // leases are useless without it.
    let cannot_write = |error| Failure::other(format!("cannot write a lease file: {error}"));
    let directory = tempfile::Builder::new().prefix("remuda-lease-").tempdir().map_err(cannot_write)?;
    let own_returns = Arc::new(OwnReturns::create(directory.path()).map_err(cannot_write)?);

    let mut signals = TerminationSignals::new()?;
    let acquired = async {
        let wait = waiting::wait_timeout(args.wait, DEFAULT_WAIT_TIMEOUT);
        let mut request =
            build_acquire_request(client, &args.wanted, program_name(&args.command), wait, args.ttl).await?;
        request.job_labels.insert(remuda_wire::LOCAL_COMMAND_LABEL.to_owned(), "true".to_owned());
        acquire_without_renewal(client, &request, args.count, &args.wanted).await
    };
    let held = tokio::select! {
        held = acquired => held?,
        signal = signals.next() => {
            signals.finish_cancellation().await;
            return Ok(exit_status_for_signal(signal));
        }
    };

    shell_leases::record_leases(held.iter().map(|(key, _)| key));

    let hold = |(number, (key, granted))| {
        let file = directory.path().join(format!("lease-{number}.json"));
        CommandLease::new(client.hold(key), granted, file, Arc::clone(&own_returns))
    };
    let mut leases: Vec<_> = (1..=args.count).zip(held).map(hold).collect();
    let Some(first) = leases.first() else {
        return Err(Failure::other("the cluster's response contains neither a lease nor an error"));
    };

    let terms = LeaseTerms::new(client, first.lease.worker());
    let mut spawned = false;
    let ended = terms
        .run_with_expiry_warning(run_with_lease_files(context, client, &mut leases, &args, &mut signals, &mut spawned))
        .await;

    let status = ended.as_ref().ok().copied();
    let outcome = if status == Some(0) { JobOutcome::Success } else { JobOutcome::Failure };
    match (&ended, return_workers(client, &leases, spawned.then_some((outcome, status)), &mut signals).await) {
        (Ok(_), Err(failure)) => return terms.explain_expiry(Err(failure)).await,
        (Err(_), Err(second)) => second.print(),
        (_, Ok(())) => {}
    }
    ended
}

/// Gives the workers of `remuda acquire -- CMD` back to their pool. `result` is the job's outcome and exit code, as for
/// [`return_worker`].
///
/// This includes leases that have already ended, because their workers' cleaning waits for this confirmation.
async fn return_workers(
    client: &Client,
    leases: &[CommandLease],
    result: Option<(JobOutcome, Option<u8>)>,
    signals: &mut TerminationSignals,
) -> Result<(), Failure> {
    let mut returned = Ok(());
    let has_status = matches!(result, Some((_, Some(_))));
    for held @ CommandLease { lease, .. } in leases {
        if result.is_some() && held.check_if_returned(client).await {
            continue;
        }

        let has_ended = lease.status().ended.is_some();
        match return_worker(client, lease, result, CleaningWaitMode::No, signals).await {
            Ok(_) => {}
            // Without a status, the caller already has a failure to report.
            Err(Failure::Return(WorkerReturnError::Stale(_))) if has_ended && !has_status => {}
            // A holder without an account gets this instead of the error for an outdated lease.
            Err(denied) if has_ended && denied.status() == EXIT_AUTH => {}
            Err(stale @ Failure::Return(WorkerReturnError::Stale(_))) => returned = Err(stale),
            // The cluster is unreachable or the user has given up, so the remaining leases are left to expire.
            Err(failure) => return Err(failure),
        }
    }
    returned
}

/// Checks each lease as soon as its file is gone, so that a later loss is not mistaken for a return. Never returns.
async fn watch_lease_files(client: &Client, leases: &[CommandLease]) -> Infallible {
    loop {
        tokio::time::sleep(LEASE_FILE_POLL_INTERVAL).await;
        join_all(leases.iter().map(|held| held.check_if_returned(client))).await;
    }
}

/// Writes the lease files and runs the command. Sets `spawned` once the command has started.
async fn run_with_lease_files(
    context: &Context,
    client: &Client,
    leases: &mut [CommandLease],
    args: &AcquireArgs,
    signals: &mut TerminationSignals,
    spawned: &mut bool,
) -> Result<u8, Failure> {
    // Also store the leases in the default location, so that `remuda exec` can find them by name.
    let _stored: Vec<_> = leases.iter().map(|held| LeaseFileGuard::new(held.lease.key())).collect();
    for held in leases.iter_mut() {
        lease_file::write(Some(&held.file), held.lease.key())?;
    }

    let expiry = ExpiryWatch {
        leases: leases.iter().map(WatchedLease::new).collect(),
        stops_before_expiry: args.stop_before_expiry,
    };
    tokio::select! {
        biased;
        known = expiry.wait_for_deadlines() => known?,
        signal = signals.next() => return Ok(exit_status_for_signal(signal)),
    }

    tokio::select! {
        biased;
        never = watch_lease_files(client, leases) => match never {},
        ended = run_local_command(context, client, &args.command, leases, &expiry, signals, spawned) => ended,
    }
}

async fn run_local_command(
    context: &Context,
    client: &Client,
    command: &[OsString],
    leases: &[CommandLease],
    expiry: &ExpiryWatch<'_>,
    signals: &mut TerminationSignals,
    spawned: &mut bool,
) -> Result<u8, Failure> {
    let mut relayed = RelayedSignals::listen()?;
    let (program, args) = command.split_first().ok_or_else(|| Failure::usage("no command"))?;
    let mut command = Command::new(program);
    context.pass_cluster_to(command.as_std_mut());
    let described: Vec<_> = leases.iter().map(|held| (&held.granted, held.file.as_path())).collect();
    set_lease_variables(command.as_std_mut(), &described);
    leases[0].own_returns.pass_to(command.as_std_mut());
    let mut child_exits = tokio::signal::unix::signal(SignalKind::child())
        .map_err(|error| Failure::other(format!("cannot handle SIGCHLD: {error}")))?;
    let mut processes = LocalProcesses::prepare(&leases[0].file);
    let started = command.args(args).spawn();
    let mut child = match started {
        Ok(child) => child,
        Err(error) => {
            print_note(format_args!("remuda: cannot run {}: {error}", program.display()));
            return Ok(if error.kind() == ErrorKind::NotFound { EXIT_COMMAND_NOT_FOUND } else { EXIT_NOT_EXECUTABLE });
        }
    };
    *spawned = true;
    if let Some(id) = child.id() {
        processes.watch(id);
    }

    let mut must_stop = pin!(wait_until_command_must_stop(client, leases, expiry));
    let processes = &processes;
    let mut suspensions = pin!(expiry.suspend_while_in_doubt(processes));
    let mut is_signalled = false;
    let (failure, why) = loop {
        tokio::select! {
            biased;
            // Handle a signal before the child exit that it may have caused.
            signal = signals.next() => {
                if expiry.must_kill() {
                    // A suspended command cannot handle the signal.
                    processes.end(Scope::All, || true).await;
                    return Ok(exit_status_for_signal(signal));
                }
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
                let ended = ended.map_err(|error| Failure::other(error.to_string()))?;
                let status = local_shell_status(ended);
                if status == exit_status_for_signal(SIGINT) && !is_signalled && is_in_foreground() {
                    // The same Ctrl-C is about to reach this process. Consume it so that it does not interrupt the
                    // return.
                    tokio::select! {
                        _ = tokio::time::timeout(crate::signals::CANCEL_GRACE_PERIOD, signals.next()) => {}
                        _ = expiry.wait_until_expiry_is_near() => {}
                    }
                }
                if is_signalled || ended.signal().is_some() {
                    processes.end(Scope::All, || expiry.must_kill()).await;
                    return Ok(status);
                }

                tokio::select! {
                    biased;
                    () = wait_for_background_processes(processes, leases, expiry) => {}
                    _ = signals.next() => {}
                    _ = &mut must_stop => {}
                    never = &mut suspensions => match never {},
                }
                end_background_processes(processes, leases, expiry).await;
                if expiry.must_kill() {
                    // The command may have exited just as its daemons were suspended.
                    processes.resume();
                }
                return Ok(status);
            }
            never = &mut suspensions => match never {},
            stop = &mut must_stop => break stop,
            _ = child_exits.recv() => processes.reap_orphans(child.id()),
        }
    };

    let note = format!("remuda: terminating the command, because {why}");
    tokio::join!(print_note_in_background(note), processes.end(Scope::All, || expiry.must_kill()));
    // This matters only where processes cannot be listed.
    let _ = child.start_kill();
    Err(failure)
}

/// Waits until a lease is lost or about to expire. Returns the failure to report, and the reason to tell the user.
async fn wait_until_command_must_stop(
    client: &Client,
    leases: &[CommandLease],
    expiry: &ExpiryWatch<'_>,
) -> (Failure, &'static str) {
    let mut losses: FuturesUnordered<_> =
        leases.iter().map(|held| async move { (wait_until_lost(&mut held.lease.clone()).await, held) }).collect();

    loop {
        let (failure, lost) = tokio::select! {
            biased;
            Some(loss) = losses.next() => loss,
            failure = expiry.wait_until_expiry_is_near() => return (failure, "its lease is about to expire"),
        };

        let was_returned = tokio::select! {
            biased;
            was_returned = wait_for_own_return(client, lost) => was_returned,
            _ = expiry.wait_until_expiry_is_near() => false,
        };
        if !was_returned {
            expiry.learn_handover_deadlines(client).await;
            return (failure, "it no longer holds its worker");
        }
    }
}

/// Returns `true` if the command has left background processes behind, and any of its workers is lease-only. Such a
/// worker is a resource that processes use directly, so no agent can refuse them access once the lease is over.
fn may_still_use_resource(processes: &LocalProcesses, leases: &[CommandLease]) -> bool {
    let holds_resource = leases.iter().any(|held| held.granted.commands_disabled && !held.is_returned());
    holds_resource && !processes.running(Scope::ExceptDaemons).is_empty()
}

/// Gives the background processes that may still use a resource some time to exit by themselves. The wait ends
/// early enough to return the workers before a lease expires.
async fn wait_for_background_processes(processes: &LocalProcesses, leases: &[CommandLease], expiry: &ExpiryWatch<'_>) {
    let began = Instant::now();
    let mut note = Some("remuda: the command has exited; waiting for its background processes");

    while may_still_use_resource(processes, leases) && began.elapsed() < BACKGROUND_TIMEOUT && !expiry.is_any_near() {
        if let Some(note) = note.take_if(|_| began.elapsed() >= BACKGROUND_NOTE_DELAY) {
            print_note_in_background(note.to_owned()).await;
        }
        tokio::time::sleep(BACKGROUND_POLL_INTERVAL).await;
    }
}

/// Terminates the background processes that may still use a resource.
async fn end_background_processes(processes: &LocalProcesses, leases: &[CommandLease], expiry: &ExpiryWatch<'_>) {
    if may_still_use_resource(processes, leases) {
        let note = "remuda: terminating the processes that the command left running".to_owned();
        tokio::join!(print_note_in_background(note), processes.end(Scope::ExceptDaemons, || expiry.must_kill()));
    }
}

/// Waits briefly to learn whether the command ran `remuda return` itself. Returns `true` if it did.
async fn wait_for_own_return(client: &Client, held: &CommandLease) -> bool {
    // The first renewal is due at the grant, and may never have succeeded.
    let granted: Duration = held.granted.remaining.and_then(|time| time.try_into().ok()).unwrap_or_default();
    let expires_at = held.lease.status().held_until.unwrap_or_else(|| held.lease.renewal_due().after(granted));

    for _ in 0..LEASE_FILE_POLL_ATTEMPTS {
        if held.check_if_returned(client).await {
            return true;
        }
        // After an expiry, another job may already have the worker.
        if expires_at <= BootInstant::now() {
            return false;
        }
        tokio::time::sleep(LEASE_FILE_POLL_INTERVAL).await;
    }
    false
}

fn forward_signal(child: &Child, signal: i32) {
    if let (Some(id), Some(signal)) = (child.id(), FORWARDED_SIGNALS.into_iter().find(|one| one.as_raw() == signal)) {
        send_signal(id, signal);
    }
}

fn local_shell_status(ended: ExitStatus) -> u8 {
    ended.signal().map_or_else(
        || ended.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(EXIT_REMUDA_FAILED),
        exit_status_for_signal,
    )
}
