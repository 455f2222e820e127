//! The `remuda enter` command, which has the agent on this host start a command inside a lease's boundary.
//!
//! The cluster authorizes the caller and names the agent. The command gets this process's standard streams, so only
//! signals and the exit status pass through here. `enter.proto` describes the connection.

use std::io::{self, IoSlice, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use remuda_client::{Client, JobReport, LeaseKey};
use remuda_wire::agent::v1::{EnterRequest, EnterResponse, LeaseProof};
use remuda_wire::enter;
use remuda_wire::v1::{EnterJobRequest, JobOutcome};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use tokio::signal::unix::SignalKind;

use crate::args::{Context, EnterArgs};
use crate::commands::acquire::{inherited_lease_file, report_own_return};
use crate::commands::remote::exit_status::{exit_notes, into_exit_code, shell_status};
use crate::commands::remote::relayed_signals::RelayedSignals;
use crate::error::Failure;
use crate::output::formatting::short_name;
use crate::output::streams::print_note;
use crate::state::{lease_file, lease_lookup, shell_leases};
use crate::{names, os};

/// How long to wait for the agent's socket, which is long enough for the agent to restart.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long to wait for the agent to tell the cluster that the command has ended. It keeps trying afterward.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn enter(context: &Context, args: EnterArgs) -> ExitCode {
    into_exit_code(run_inside_lease(context, args).await)
}

async fn run_inside_lease(context: &Context, args: EnterArgs) -> Result<u8, Failure> {
    let client = context.client()?;
    let job = identify_job(&client, &args).await?;
    let worker = job.worker.clone();
    let own_epoch = shell_leases::unreleased_epoch(Some(&worker), &job.job_id);
    let granted = client.request(job).await?;
    if own_epoch.is_some_and(|own| own != granted.epoch) {
        return Err(Failure::other("this shell's lease has ended, and another job of that name has the worker"));
    }
    let socket = Arc::new(connect(&granted.agent_id, &short_name(&worker)).await?);

    let granted_revision = granted.header.map_or(0, |header| header.revision);
    let request = EnterRequest {
        lease: Some(LeaseProof {
            worker: worker.clone(),
            epoch: granted.epoch,
            secret: granted.ticket,
            granted_revision,
        }),
        command: args.command.iter().map(|word| word.as_bytes().to_vec()).collect(),
        env: std::env::vars_os().map(|(name, value)| [name.as_bytes(), b"=", value.as_bytes()].concat()).collect(),
        keep: args.keep,
    };
    let forwarded =
        [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::terminate(), SignalKind::window_change()];
    let mut signals = RelayedSignals::listen_also_for(&forwarded)?;
    let lost = |error| Failure::other(format!("lost the connection to the worker's agent: {error}"));
    send(&socket, &request).map_err(lost)?;

    let reader = Arc::clone(&socket);
    let mut response = tokio::task::spawn_blocking(move || receive(&reader));
    let response = loop {
        tokio::select! {
            response = &mut response => break response.map_err(io::Error::other).flatten().map_err(lost)?,
            // The write fails if the command has already ended.
            signal = signals.next() => drop((&*socket).write_all(&signal.to_le_bytes()[..1])),
        }
    };

    let exit = response.exit.ok_or_else(|| Failure::other(remuda_daemon::escape::line(&response.error).to_string()))?;
    if !args.keep {
        report_own_return(&worker, granted.epoch);
        shell_leases::release(&worker, granted.epoch);
        confirm_return(&client, granted.epoch, shell_status(&exit)).await;
    }

    // The hints are about the differences between this machine and a worker.
    exit_notes(&exit).into_iter().filter(|note| !note.starts_with("hint:")).for_each(print_note);
    Ok(shell_status(&exit))
}

/// Returns the worker on behalf of an enclosing `remuda acquire -- CMD`, for which the cleaning would otherwise wait.
async fn confirm_return(client: &Client, epoch: u64, status: u8) {
    let mut stored = lease_file::list_stored_leases(None).unwrap_or_default().into_iter().map(|lease| lease.key);
    if let Some(key) = stored.find(|key| key.epoch == epoch && inherited_lease_file(key).is_some()) {
        let returning = client.begin_return(&key, JobReport::Ran(JobOutcome::Unspecified, Some(status.into())));
        let _ = tokio::time::timeout(REPORT_TIMEOUT, returning).await;
    }
}

/// Names the job for the cluster, with the secret from the lease file if there is one for that job.
async fn identify_job(client: &Client, args: &EnterArgs) -> Result<EnterJobRequest, Failure> {
    let key = args.file.lease_file.as_deref().map(|file| lease_lookup::read_own_file(file, args.worker.as_deref()));
    let is_of_job = |key: &LeaseKey| args.job.as_ref().is_none_or(|job| job == key.job.as_str());

    match (key, args.worker.as_deref().zip(args.job.clone())) {
        (Some(Ok(key)), _) if is_of_job(&key) => Ok(EnterJobRequest {
            worker: key.worker.to_string(),
            job_id: key.job.to_string(),
            secret: key.secret.bytes().to_vec(),
        }),
        // The file may be an inherited one of another lease.
        (_, Some((worker, job_id))) => {
            let worker = names::resolve_worker(client, worker).await?.to_string();
            Ok(EnterJobRequest { worker, job_id, secret: Vec::new() })
        }
        (Some(Err(failure)), None) => Err(failure),
        (Some(Ok(_)) | None, None) => Err(Failure::usage("the lease file belongs to another job")),
    }
}

/// Connects to a worker's agent on this host.
async fn connect(agent_id: &str, worker: &str) -> Result<UnixStream, Failure> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    loop {
        match os::connect_abstract(&enter::socket_name(agent_id)).and_then(with_peer_user) {
            // Any user can take the name while the agent is down, and must not get our environment and streams.
            Ok((socket, user)) if user == 0 || user == rustix::process::geteuid().as_raw() => return Ok(socket),
            Ok((_, user)) => {
                return Err(Failure::other(format!(
                    "the agent of {worker} runs as user {user} rather than root, so only that user can enter it"
                )));
            }
            Err(_) if Instant::now() < deadline => tokio::time::sleep(CONNECT_RETRY_DELAY).await,
            Err(error) => {
                return Err(Failure::other(format!(
                    "cannot reach the agent of {worker} on this host: {error}\n\
                     hint: run this on the worker's host, whose agent must be running and of release 0.7.0 or later"
                )));
            }
        }
    }
}

/// Returns a connection with the user ID of the process at its other end.
fn with_peer_user(socket: UnixStream) -> io::Result<(UnixStream, u32)> {
    socket.set_nonblocking(true)?;
    let socket = tokio::net::UnixStream::from_std(socket)?;
    let user = socket.peer_cred()?.uid();

    let socket = socket.into_std()?;
    socket.set_nonblocking(false)?;
    Ok((socket, user))
}

fn send(socket: &UnixStream, request: &EnterRequest) -> io::Result<()> {
    enter::write_message(socket, request)?;

    let streams = [rustix::stdio::stdin(), rustix::stdio::stdout(), rustix::stdio::stderr()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    assert!(ancillary.push(SendAncillaryMessage::ScmRights(&streams)), "the buffer has room for three descriptors");
    // This fails if the agent has already refused the request, and the response then says why.
    let _ = rustix::net::sendmsg(socket, &[IoSlice::new(&[0])], &mut ancillary, SendFlags::empty());
    Ok(())
}

/// Waits for the command to end, and then for the agent to close the connection.
fn receive(mut socket: &UnixStream) -> io::Result<EnterResponse> {
    let response = enter::read_message(socket)?;
    socket.set_read_timeout(Some(REPORT_TIMEOUT))?;
    let _ = socket.read(&mut [0]);
    Ok(response)
}
