//! The `remuda exec` command, which runs another command under an existing lease, held by `remuda run` or stored in a
//! lease file.
//!
//! It forwards input, output and signals as `run` does, but never returns the worker. A command that ignores a signal,
//! or whose output cannot be written, is killed instead.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use remuda_client::execution::Execution;
use remuda_client::{Client, Lease};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::Code;

use crate::args::{Context, ExecArgs, HeldWorkerArgs};
use crate::commands::copy::{JobFiles, print_progress};
use crate::commands::jobs::keys;
use crate::commands::remote::environment::parse_env_args;
use crate::commands::remote::exit_status::{exit_status_for_signal, into_exit_code};
use crate::commands::remote::forward::{JobCommand, JobEnd, merge_output_if_shared};
use crate::commands::remote::terminal::{pass_on_ctrl_c, start_and_forward_command, with_terminal_if};
use crate::error::Failure;
use crate::signals::TerminationSignals;
use crate::state::lease_lookup::{self, LeaseLookupPurpose};
use crate::state::shell_leases;

/// The timeout for best-effort calls after the command exits, such as deleting its output. The end of the lease cleans
/// up anyway.
const CLEANUP_TIMEOUT: Duration = Duration::from_millis(300);
/// How recently a lease must have been renewed for `remuda exec` to skip the final renewal when its command exits.
const MAX_RENEWAL_AGE: Duration = Duration::from_secs(10);
/// The signal number of SIGKILL.
const SIGKILL: i32 = rustix::process::Signal::KILL.as_raw();

pub(crate) async fn exec(context: &Context, args: ExecArgs) -> ExitCode {
    let code = into_exit_code(run_remote_command(context, args).await);
    pass_on_ctrl_c();
    code
}

async fn run_remote_command(context: &Context, args: ExecArgs) -> Result<u8, Failure> {
    let (place, directory) = args.place.split();
    let env = parse_env_args(&args.env)?;
    let mut files = JobFiles::new(directory.as_deref(), &args.git, &args.fetch.paths)?;

    let mut signals = TerminationSignals::new()?;
    let (client, lease) = tokio::select! {
        held = find_and_hold_lease(context, &place) => held?,
        signal = signals.next() => return Ok(exit_status_for_signal(signal)),
    };

    let id = args.id.clone().unwrap_or_else(|| new_execution_id("exec"));
    let execution = merge_output_if_shared(client.execution_with_id(lease.key(), id)?).in_folder(files.work_dir());
    let execution = Arc::new(with_terminal_if(args.terminal.is_wanted, execution));

    let began = Instant::now();
    if let Some(signal) = sync_project(&mut files, &client, &lease, &mut signals).await? {
        return Ok(exit_status_for_signal(signal));
    }

    let job = JobCommand { command: args.command, env, input: !args.no_input, terminal: args.terminal.is_wanted };
    let ended = start_and_forward_command(&execution, &client, lease.clone(), job, &mut signals).await;

    let should_kill = match &ended {
        Ok(JobEnd::Exited(_)) => false,
        // The grace period is over, so kill the command unless it has exited.
        Ok(JobEnd::Signalled(_, exited)) => exited.is_none(),
        // An unnamed command cannot be reattached, so kill it.
        Err(_) => args.id.is_none(),
    };
    if should_kill {
        // Kill the command explicitly, because no return will follow to stop it.
        end_remote_command(&execution, SIGKILL, ended.as_ref().err(), &mut signals).await;
    }

    let ended = match ended? {
        JobEnd::Exited(exit) => {
            exit.final_status(files.fetch(&client, &lease, &exit.status, &mut signals).await, "command")?
        }
        JobEnd::Signalled(signal, _) => exit_status_for_signal(signal),
    };

    let cleanup = async {
        if args.id.is_none() {
            remove_remote_output(&execution).await;
        }
    };
    tokio::join!(cleanup, renew_if_stale(&client, &lease, began));
    Ok(ended)
}

/// Sends `signal` to a command on the worker that this process will no longer wait for. `failure` is the reason for
/// giving up, if any. If it shows that the agent is unreachable or the job is lost, waits only briefly for a response.
pub(crate) async fn end_remote_command(
    execution: &Execution,
    signal: i32,
    failure: Option<&Failure>,
    signals: &mut TerminationSignals,
) {
    let is_worth_waiting = match failure {
        // The agent has already been retried for as long as it should be.
        Some(Failure::Call(error)) => !matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded),
        // Cleaning ends the command.
        Some(Failure::JobLost { .. }) => false,
        _ => true,
    };
    if is_worth_waiting {
        signals.wait_for_final_request(execution.signal(signal)).await;
    } else {
        let _ = tokio::time::timeout(CLEANUP_TIMEOUT, execution.signal(signal)).await;
    }
}

/// Uploads the project's changes, if there is a project. Returns the signal that interrupted the upload, if any.
pub(crate) async fn sync_project(
    files: &mut JobFiles,
    client: &Client,
    lease: &Lease,
    signals: &mut TerminationSignals,
) -> Result<Option<i32>, Failure> {
    match files.send(client, lease, signals).await {
        Err(Failure::Interrupted) => return Ok(Some(signals.first())),
        sent => sent?.into_iter().for_each(|sent| print_progress(lease, &sent)),
    }
    Ok(None)
}

/// Finds the lease that the command line refers to, and renews it in the background until the returned client is
/// dropped. If the given name is not a worker that the user holds, obtains access to the job with that name instead.
pub(crate) async fn find_and_hold_lease(context: &Context, held: &HeldWorkerArgs) -> Result<(Client, Lease), Failure> {
    let client = context.client()?;
    let file = held.file.lease_file.as_deref();
    let name = held.worker.as_deref();
    let key = match (lease_lookup::find_lease(&client, file, name, LeaseLookupPurpose::Work).await, name) {
        (Ok(found), _) => found.key,
        (Err(no_lease @ (Failure::NotFound(_) | Failure::Usage(_))), Some(name))
            if file.is_none() || held.file.is_inherited() =>
        {
            // Another job may have the same name, so this shell's own lease comes first.
            let inherited = file.and_then(|file| lease_lookup::read_own_file(file, None).ok());
            let own = lease_lookup::partition_stored_leases(None)?.0.into_iter().map(|lease| lease.key);
            match inherited.into_iter().chain(own).filter(|key| key.job.as_str() == name).collect::<Vec<_>>()[..] {
                [ref key, ref rest @ ..] if rest.iter().all(|it| it == key) => key.clone(),
                _ => {
                    let own_epoch = shell_leases::unreleased_epoch(None, name);
                    keys::obtain_exec_access_key(&client, name, own_epoch).await?.ok_or(no_lease)?
                }
            }
        }
        (Err(failure), _) => return Err(failure),
    };
    let lease = if key.secret.is_visit() { Lease::visited(key) } else { client.hold(key) };
    Ok((client, lease))
}

/// Finds and holds a lease like [`find_and_hold_lease`], blocking the current thread.
pub(crate) fn find_and_hold_lease_blocking(
    context: &Context,
    held: &HeldWorkerArgs,
) -> Result<(Client, Lease), Failure> {
    tokio::task::block_in_place(|| Handle::current().block_on(self::find_and_hold_lease(context, held)))
}

/// Renews the lease after a command, so that an interactive user has its full TTL before the next one. Skips that if
/// the command `began` only recently and the lease has been renewed since.
pub(crate) async fn renew_if_stale(client: &Client, lease: &Lease, began: Instant) {
    if !lease.key().secret.is_visit() && (lease.status().held_until.is_none() || began.elapsed() > MAX_RENEWAL_AGE) {
        let _ = tokio::time::timeout(CLEANUP_TIMEOUT, client.renew(lease.key(), None)).await;
    }
}

/// Generates a unique ID, starting with `kind`, for a command that is to run on a worker.
pub(crate) fn new_execution_id(kind: &str) -> String {
    format!("{kind}-{}", uuid::Uuid::new_v4().simple())
}

/// Deletes a finished command's output on the worker to free the space.
pub(crate) async fn remove_remote_output(execution: &Execution) {
    let _ = tokio::time::timeout(CLEANUP_TIMEOUT, execution.remove_output()).await;
}
