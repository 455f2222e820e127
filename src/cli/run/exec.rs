//! `exec`: a further command under a lease that is held already, by `remuda run` or by a lease file.
//!
//! It passes input, output and signals on as `run` does. It returns no worker: a command that does not end by a signal, or
//! whose output cannot be written, is killed instead.
//!
//! Never here: taking or ending leases.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use remuda_client::execution::Execution;
use remuda_client::{Client, Lease};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::{JobEnd, JobFiles, JobCommand, environment, exit, follow, merge_output_if_shared, reject_tty_flag, signal_status, print_progress};
use crate::args::{Context, ExecArgs, HeldWorkerArgs};
use crate::failure::Failure;
use crate::held::{self, LeaseUse};
use crate::jobs::keys;
use crate::signals::Signals;

/// For what is left to do once the command has ended. It is done by the end of the lease, too.
const TIDY: Duration = Duration::from_millis(300);
/// A lease that was renewed so long ago, at most, is as good as new.
const RECENT: Duration = Duration::from_secs(10);
/// SIGKILL.
const KILL: i32 = rustix::process::Signal::KILL.as_raw();

pub(crate) async fn exec(context: &Context, args: ExecArgs) -> ExitCode {
    exit(run_to_end(context, args).await)
}

async fn run_to_end(context: &Context, args: ExecArgs) -> Result<u8, Failure> {
    let (place, folder) = args.place.split();
    reject_tty_flag(&args.terminal, &[place.worker.as_deref().unwrap_or_default()], &args.command)?;
    let env = environment(&args.env)?;
    let mut files = JobFiles::new(folder.as_deref(), &args.fetch.paths)?;
    let mut signals = Signals::new()?;
    let (client, lease) = tokio::select! {
        held = held(context, &place) => held?,
        signal = signals.next() => return Ok(signal_status(signal)),
    };
    let id = args.id.clone().unwrap_or_else(|| new_id("exec"));
    let execution = Arc::new(merge_output_if_shared(client.execution_with_id(lease.key(), id)?).in_folder(files.folder()));
    let began = Instant::now();
    if let Some(signal) = bring_up_to_date(&mut files, (&client, &lease), &mut signals).await? {
        return Ok(signal_status(signal));
    }
    let job = JobCommand { command: args.command, env, input: !args.no_input };
    let ended = follow(&execution, (&client, lease.clone()), job, &mut signals).await;
    let goes_on = match &ended {
        Ok(JobEnd::Exited(_)) => false,
        // It has had its time.
        Ok(JobEnd::Signalled(_, exited)) => exited.is_none(),
        // Nobody can attach again to one without a name.
        Err(_) => args.id.is_none(),
    };
    if goes_on {
        // No return follows that would end it.
        let _ = tokio::time::timeout(crate::signals::CANCEL_GRACE_PERIOD, execution.signal(KILL)).await;
    }
    let ended = match ended? {
        JobEnd::Exited(exit) => exit.status_after(files.fetch((&client, &lease), &mut signals).await, "command")?,
        JobEnd::Signalled(signal, _) => signal_status(signal),
    };
    let tidied = async {
        if args.id.is_none() {
            tidy(&execution).await;
        }
    };
    tokio::join!(tidied, last_anew(&client, &lease, began));
    Ok(ended)
}

/// Sends what has changed of a project, if there is one. Gives the signal that has ended that.
pub(super) async fn bring_up_to_date(
    files: &mut JobFiles,
    (client, lease): (&Client, &Lease),
    signals: &mut Signals,
) -> Result<Option<i32>, Failure> {
    match files.send((client, lease), signals).await {
        Err(Failure::Interrupted) => return Ok(Some(signals.first())),
        sent => sent?.into_iter().for_each(|sent| print_progress(lease, &sent)),
    }
    Ok(None)
}

/// The lease that is meant, renewed for as long as the client lives. A name that is no worker of the caller's is that of a job.
pub(super) async fn held(context: &Context, held: &HeldWorkerArgs) -> Result<(Client, Lease), Failure> {
    let client = context.client()?;
    let (file, name) = (held.file.lease_file.as_deref(), held.worker.as_deref());
    let key = match (held::find(&client, file, name, LeaseUse::Work).await, name) {
        (Ok((_, key)), _) => key,
        (Err(no_lease @ (Failure::NotFound(_) | Failure::Usage(_))), Some(name)) if file.is_none() => {
            keys::enter(&client, name).await?.ok_or(no_lease)?
        }
        (Err(failure), _) => return Err(failure),
    };
    let lease = if key.secret.is_visit() { Lease::visited(key) } else { client.hold(key) };
    Ok((client, lease))
}

/// The same for a caller that does not wait.
pub(super) fn hold(context: &Context, held: &HeldWorkerArgs) -> Result<(Client, Lease), Failure> {
    tokio::task::block_in_place(|| Handle::current().block_on(self::held(context, held)))
}

/// Has a lease last for all of its time from now on, as far as the renewals until now do not see to that: whoever works by hand
/// thinks between two commands.
pub(super) async fn last_anew(client: &Client, lease: &Lease, began: Instant) {
    if !lease.key().secret.is_visit() && (lease.standing().held_until.is_none() || began.elapsed() > RECENT) {
        let _ = tokio::time::timeout(TIDY, client.renew(lease.key(), None)).await;
    }
}

/// An id that no other command has.
pub(super) fn new_id(kind: &str) -> String {
    format!("{kind}-{}", uuid::Uuid::new_v4().simple())
}

/// Gives back the space on the worker of output that was read.
pub(super) async fn tidy(execution: &Execution) {
    let _ = tokio::time::timeout(TIDY, execution.remove_output()).await;
}
