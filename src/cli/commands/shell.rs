//! The `remuda shell` command, which connects the local terminal to a pseudo-terminal on a worker. The worker is either
//! already held or leased for the shell.
//!
//! ```text
//!   keys ──raw──> written to the remote terminal        local window size ──> remote window size
//!   screen <───── remote output, reattached by offset if the connection to the agent breaks
//! ```
//!
//! A signal that terminates this command, such as the hangup from a closed window, disconnects just as `~.` does. A
//! named shell keeps running. An unnamed one is ended, because nobody could reattach to it.
//!
//! # Invariants
//!
//! * The local terminal is restored before any final message is printed.

use std::collections::HashMap;
use std::process::ExitCode;
use std::sync::Arc;

use remuda_client::{Client, Lease};
use remuda_wire::v1::JobOutcome;
use tokio::time::Instant;

use crate::args::{Context, LeaseRequestArgs, ShellArgs};
use crate::commands::copy::JobFiles;
use crate::commands::exec::{
    end_remote_command, find_and_hold_lease, new_execution_id, remove_remote_output, renew_if_stale, sync_project,
};
use crate::commands::leases;
use crate::commands::remote::exit_status::{exit_status_for_signal, explain_exit, into_exit_code, shell_status};
use crate::commands::remote::forward::JobEnd;
use crate::commands::remote::relayed_signals::RelayedSignals;
use crate::commands::remote::terminal;
use crate::commands::remote::worker_return::{CleaningWaitMode, return_worker};
use crate::commands::run::acquire_worker;
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::names;
use crate::output::waiting;
use crate::signals::{SIGHUP, TerminationSignals};
use crate::state::lease_file::LeaseFileGuard;

/// The default command, which starts bash if the worker has it and sh otherwise.
const DEFAULT_SHELL: &str = "exec \"$(command -v bash || command -v sh)\"";

/// The description of a shell to open.
struct ShellOptions {
    id: Option<String>,
    command: Vec<String>,
    files: JobFiles,
}

pub(crate) async fn run_shell_command(context: &Context, args: ShellArgs) -> ExitCode {
    let code = into_exit_code(lease_and_run_shell(context, args).await);
    terminal::pass_on_ctrl_c();
    code
}

async fn lease_and_run_shell(context: &Context, args: ShellArgs) -> Result<u8, Failure> {
    if !rustix::termios::isatty(rustix::stdio::stdin()) || !rustix::termios::isatty(rustix::stdio::stdout()) {
        return Err(Failure::usage("standard input and output must be a terminal; without one use `remuda exec`"));
    }

    let ShellArgs { place, git, pool, selector, root, wait, id, command } = args;
    let (place, directory) = place.split();
    let wants_new = pool.is_some() || !selector.is_empty() || wait.is_some() || root.is_set();
    if wants_new && place.worker.is_some() {
        return Err(Failure::usage("either name a worker that you hold or pass options for leasing one, not both"));
    }

    let mut shell = ShellOptions { id, command, files: JobFiles::new(directory.as_deref(), &git, &[])? };
    let mut signals = TerminationSignals::new()?;
    if !wants_new {
        let held = tokio::select! {
            held = find_and_hold_lease(context, &place) => held,
            signal = signals.next() => return Ok(exit_status_for_signal(signal)),
        };
        // A named shell is meant to be reattached, so it needs a lease that outlives this command.
        let may_lease = place.worker.is_none() && place.file.lease_file.is_none() && shell.id.is_none();
        if !may_lease || !matches!(held, Err(Failure::NotFound(_))) {
            let (client, lease) = held?;
            let began = Instant::now();
            let ended = run_remote_shell(&client, lease.clone(), shell, &mut signals).await;
            renew_if_stale(&client, &lease, began).await;
            return ended;
        }
    }

    let client = context.client()?.held_by(&user_at_host());
    let root_options = root.options()?;
    let wanted = LeaseRequestArgs {
        pool,
        selector,
        root,
        job: Some(names::generate_job_name("shell".as_ref())),
        is_job_generated: true,
        ..LeaseRequestArgs::default()
    };

    let lease = tokio::select! {
        lease = acquire_worker(
            &client,
            &wanted,
            &root_options,
            (&mut shell.files, false),
            waiting::wait_timeout(wait, leases::DEFAULT_WAIT_TIMEOUT),
            None,
        ) => lease?,
        signal = signals.next() => {
            signals.finish_cancellation().await;
            return Ok(exit_status_for_signal(signal));
        }
    };
    let stored = LeaseFileGuard::new(lease.key());

    let ended = run_remote_shell(&client, lease.clone(), shell, &mut signals).await;
    drop(stored);

    // The status of a shell's last command says nothing about the worker, so always report success.
    let returned =
        return_worker(&client, &lease, Some((JobOutcome::Success, None)), CleaningWaitMode::No, &mut signals).await;
    match (ended, returned) {
        (Ok(_), Err(failure)) => Err(failure),
        (ended, _) => ended,
    }
}

/// Runs a shell under `lease` until the shell exits, the user disconnects or the lease ends.
async fn run_remote_shell(
    client: &Client,
    lease: Lease,
    mut args: ShellOptions,
    signals: &mut TerminationSignals,
) -> Result<u8, Failure> {
    if let Some(signal) = sync_project(&mut args.files, client, &lease, signals).await? {
        return Ok(exit_status_for_signal(signal));
    }
    let mut relayed = RelayedSignals::listen()?;
    let id = args.id.clone().unwrap_or_else(|| new_execution_id("shell"));
    let execution = client.execution_with_id(lease.key(), id)?.in_folder(args.files.work_dir());
    let execution = Arc::new(terminal::with_terminal_if(true, execution));
    let command =
        if args.command.is_empty() { ["sh", "-c", DEFAULT_SHELL].map(str::to_owned).to_vec() } else { args.command };
    let env = terminal::with_terminal_type(HashMap::new());
    tokio::select! {
        started = execution.start(command, env, false) => started?,
        signal = signals.next() => return Ok(exit_status_for_signal(signal)),
    };

    let end = tokio::select! {
        end = terminal::forward_terminal(&execution, client, lease, None, &mut relayed) => end,
        signal = signals.next() => Ok(JobEnd::Signalled(signal, None)),
    };

    let is_reattachable = args.id.is_some();
    if !is_reattachable && !matches!(&end, Ok(JobEnd::Exited(_) | JobEnd::Signalled(_, Some(_)))) {
        end_remote_command(&execution, SIGHUP, end.as_ref().err(), signals).await;
    }
    let ended = match end {
        Ok(JobEnd::Exited(ended)) => {
            explain_exit(&ended.status);
            shell_status(&ended.status)
        }
        Ok(JobEnd::Signalled(signal, Some(_))) => exit_status_for_signal(signal),
        Ok(JobEnd::Signalled(signal, None)) => return Ok(exit_status_for_signal(signal)),
        Err(failure) => {
            if is_reattachable {
                crate::output::streams::print_note(
                    "remuda: the shell may still be running; repeat the command to reattach to it",
                );
            }
            return Err(failure);
        }
    };
    remove_remote_output(&execution).await;
    Ok(ended)
}
