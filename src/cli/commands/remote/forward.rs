//! Forwards input, output and signals between this process and a command on a worker, until the command exits, a signal
//! ends the wait, or the lease is lost.

use std::collections::HashMap;
use std::ffi::OsString;
use std::pin::Pin;
use std::sync::Arc;

use remuda_client::execution::{Execution, Output};
use remuda_client::{Client, Lease};
use remuda_wire::agent::v1::ExitStatus;
use remuda_wire::reasons;
use tokio::sync::mpsc;

use super::exit_status::JobExit;
use super::input::StdinForwarder;
use super::lease_terms::LeaseTerms;
use super::output_writer::{self, OutputError, Stream};
use super::relayed_signals::RelayedSignals;
use crate::error::Failure;
use crate::signals::TerminationSignals;

/// How a job ended, as observed by this process.
pub(crate) enum JobEnd {
    /// The job exited.
    Exited(JobExit),
    /// This process stopped waiting for the job after receiving the given signal. The exit status is present if the job
    /// had already exited, with only its output left to write.
    Signalled(i32, Option<ExitStatus>),
}

impl JobEnd {
    /// Returns the job's exit status, or `None` if the job was still running.
    pub(crate) fn status(&self) -> Option<&ExitStatus> {
        match self {
            Self::Exited(exit) => Some(&exit.status),
            Self::Signalled(_, status) => status.as_ref(),
        }
    }
}

/// A command to run on a leased worker.
pub(crate) struct JobCommand {
    pub(crate) command: Vec<OsString>,
    pub(crate) env: HashMap<String, String>,
    /// Whether our standard input is forwarded to the command.
    pub(crate) input: bool,
    /// Whether the command runs in a terminal on the worker.
    pub(crate) terminal: bool,
}

/// Makes the remote command merge its stdout and stderr if this process's two streams go to the same destination, which
/// preserves their order.
pub(crate) fn merge_output_if_shared(execution: Execution) -> Execution {
    if output_writer::stdout_is_stderr() { execution.merging_output() } else { execution }
}

/// Starts a command and forwards its input, output and signals until it exits or we stop waiting.
pub(crate) async fn start_and_forward(
    execution: &Arc<Execution>,
    client: &Client,
    lease: Lease,
    job: JobCommand,
    signals: &mut TerminationSignals,
) -> Result<JobEnd, Failure> {
    let mut relayed = RelayedSignals::listen()?;
    tokio::select! {
        started = execution.start_os(job.command, job.env, job.input) => started?,
        signal = signals.next() => return Ok(JobEnd::Signalled(signal, None)),
    };
    forward_io(execution, client, lease, job.input, Some(signals), &mut relayed).await
}

/// Forwards the input, output and signals of a command that is already running.
///
/// Standard input is only forwarded if `input` is set. If `signals` is `None`, the caller handles termination signals.
pub(crate) async fn forward_io(
    execution: &Arc<Execution>,
    client: &Client,
    mut lease: Lease,
    input: bool,
    mut signals: Option<&mut TerminationSignals>,
    relayed: &mut RelayedSignals,
) -> Result<JobEnd, Failure> {
    let input = input.then(|| StdinForwarder::forward_to(Arc::clone(execution)));
    let mut attachment = execution.attach();
    let (outputs, mut errors) = output_writer::start_output_writer();
    let mut outputs = Some(outputs);

    let mut received = 0;
    let mut grace_period = None;
    let mut waiting = None;
    let mut exited = None;
    let mut output_closed = false;
    let mut missing = 0;
    let mut lost = None;

    let end = loop {
        tokio::select! {
            output = attachment.next(), if waiting.is_none() && exited.is_none() => match output {
                Some(Ok(Output::Exit(status))) => {
                    if let Some(input) = &input {
                        input.finish(status.stdin_bytes).await;
                    }
                    (exited, outputs) = (Some(status), None);
                }
                Some(Ok(output)) => {
                    if let Output::Dropped(bytes) = &output && !output_closed {
                        missing += bytes;
                    }
                    waiting = Some(output);
                }
                Some(Err(error)) => break Err(error.into()),
                None => break Err(Failure::other("the job's output ended without an exit status")),
            },
            reserve_output_slot = reserve_output_slot(outputs.clone()), if waiting.is_some() => {
                if let (Some(reserve_output_slot), Some(output)) = (reserve_output_slot, waiting.take()) {
                    // `send` returns its sender, which is only a clone and can be dropped.
                    drop(reserve_output_slot.send(output));
                }
            }
            error = errors.recv() => match (error, exited.take()) {
                (Some(OutputError::Closed(stream)), exit) => {
                    (output_closed, exited) = (true, exit);
                    let execution = Arc::clone(execution);
                    let stdout = stream == Stream::Stdout;
                    tokio::spawn(async move { execution.close_output(stdout, !stdout).await });
                }
                (Some(OutputError::Failed(error)), _) => {
                    break Err(Failure::other(format!(
                        "cannot write the job's output: {}",
                        std::io::Error::from(error)
                    )));
                }
                (None, Some(status)) => break Ok(JobEnd::Exited(JobExit { status, output_closed, missing })),
                (None, None) => break Err(Failure::other("the job's output writer stopped unexpectedly")),
            },
            signal = next_signal(&mut signals) => {
                if received != 0 || lost.is_some() {
                    break Ok(JobEnd::Signalled(received, exited));
                }
                received = signal;
                grace_period = Some(Box::pin(LeaseTerms::new(client, lease.worker()).sleep_for_grace_period()));
                let execution = Arc::clone(execution);
                tokio::spawn(async move { execution.signal(signal).await });
            }
            signal = relayed.next() => {
                let signal = remuda_client::worker_signal_number(signal);
                let execution = Arc::clone(execution);
                tokio::spawn(async move { execution.signal(signal).await });
            }
            () = wait_for_grace_period_end(&mut grace_period) => break Ok(JobEnd::Signalled(received, exited)),
            failure = wait_until_lost(&mut lease), if exited.is_none() && lost.is_none() => {
                if !matches!(&failure, Failure::JobLost { reason, .. } if reason == reasons::LEASE_ENDED.name) {
                    break Err(failure);
                }
                // The job is being stopped, and may write the output of its teardown until its grace period is over.
                lost = Some(failure);
                grace_period = Some(Box::pin(LeaseTerms::new(client, lease.worker()).sleep_for_grace_period()));
            }
        }
    };
    lost.map_or(end, Err)
}

async fn next_signal(signals: &mut Option<&mut TerminationSignals>) -> i32 {
    match signals {
        Some(signals) => signals.next().await,
        None => std::future::pending().await,
    }
}

async fn wait_for_grace_period_end(grace_period: &mut Option<Pin<Box<impl Future<Output = ()>>>>) {
    match grace_period {
        Some(grace_period) => grace_period.await,
        None => std::future::pending().await,
    }
}

/// Waits until the lease ends or the job is known to be gone, and returns the failure to report.
pub(crate) async fn wait_until_lost(lease: &mut Lease) -> Failure {
    loop {
        let standing = lease.status();
        if let Some(ended) = standing.ended {
            let why = remuda_wire::state_reasons::with(&ended.reason, &ended.detail);
            let message = format!("the lease of {} ended before the job: {why}", lease.worker());
            return Failure::JobLost { message, reason: ended.reason };
        }
        if standing.interrupted {
            let message = format!("the job on {} was interrupted: INTERRUPTED", lease.worker());
            return Failure::JobLost { message, reason: reasons::INTERRUPTED.name.to_owned() };
        }
        lease.changed().await;
    }
}

/// Reserves space for one chunk in the output channel. Returns `None` if the channel is closed.
async fn reserve_output_slot(outputs: Option<mpsc::Sender<Output>>) -> Option<mpsc::OwnedPermit<Output>> {
    outputs?.reserve_owned().await.ok()
}
