//! The `remuda stop` command, which stops waiting or running jobs.
//!
//! The cluster decides whose jobs the caller may stop.

use remuda_client::{CallOptions, Client, Error};
use remuda_wire::reasons;
use remuda_wire::v1::StopJobRequest;
use serde_json::json;

use super::find::{self, JobEntry};
use crate::args::{Context, StopArgs};
use crate::commands::worker::user_at_host;
use crate::error::Failure;
use crate::output::formatting;
use crate::output::streams::print_note;
use crate::output::{self, Format};

/// The number of attempts to stop a job. Between the lookup and the request, a job may first get its worker and then
/// finish.
const MAX_STOP_ATTEMPTS: u32 = 3;
/// The maximum number of jobs or workers that one message lists.
const MAX_LISTED_NAMES: usize = 8;

pub(crate) async fn stop_jobs(context: &Context, args: StopArgs) -> Result<(), Failure> {
    let client = context.client()?;
    let mut failed = None::<Failure>;
    let mut stopped = Vec::new();
    for name in &args.jobs {
        match stop_job_by_name(&client, name, &args.reason).await {
            Ok((job, sentence)) if context.output == Format::Table => {
                stopped.extend(job);
                output::print_line(&remuda_daemon::escape::line(&sentence))?;
            }
            Ok((job, _)) => stopped.extend(job),
            // Continue with the remaining jobs after a failure.
            Err(failure) => failed.replace(failure).iter().for_each(Failure::print),
        }
    }
    if context.output != Format::Table {
        output::print_value(context.output, &json!({ "stopped": stopped }), Some("stopped"))?;
    }
    failed.map_or(Ok(()), Err)
}

/// Stops the named job on every worker that it holds. Returns the unambiguous names of the stopped jobs and a message
/// for the user. The list is empty if the job had already finished.
async fn stop_job_by_name(client: &Client, name: &str, reason: &str) -> Result<(Vec<String>, String), Failure> {
    let mut tries = 0;
    loop {
        let (job, others) = find::resolve_request(client, name).await?;
        let sentence = match &job {
            JobEntry::Leased(ended, _) if !job.is_live() => {
                return Ok((Vec::new(), format!("{}.", super::describe_job_ending(ended))));
            }
            JobEntry::Leased(running, _) => {
                let workers = [&job].into_iter().chain(&others).map(JobEntry::location);
                let workers = formatting::join_names_with_limit(workers, MAX_LISTED_NAMES);
                let verb = if others.is_empty() { "is" } else { "are" };
                let is_awaited =
                    running.commands_disabled || running.job_labels.contains_key(remuda_wire::LOCAL_COMMAND_LABEL);
                let when = if is_awaited { " once the holder has stopped" } else { "" };
                format!("{} is stopped; {workers} {verb} cleaned and offered again{when}.", job.name())
            }
            JobEntry::Waiting(_) => format!("{} is no longer waiting.", job.name()),
        };

        tries += 1;
        match request_stop(client, &job, reason).await {
            Err(error) if error.is(reasons::JOB_NOT_FOUND.name) && tries < MAX_STOP_ATTEMPTS => continue,
            result => result?,
        }

        for other in &others {
            stop_unless_finished(client, other, reason).await?;
        }
        warn_of_disconnected_agents([&job].into_iter().chain(&others));
        return Ok(([&job].into_iter().chain(&others).map(JobEntry::unambiguous_name).collect(), sentence));
    }
}

/// Warns about the stopped jobs whose agents cannot learn of the stop.
fn warn_of_disconnected_agents<'a>(stopped: impl Iterator<Item = &'a JobEntry>) {
    let is_disconnected = |job: &&JobEntry| matches!(job, JobEntry::Leased(job, _) if job.execution_endpoint.is_empty() && !job.commands_disabled);
    let workers: Vec<_> = stopped.filter(is_disconnected).map(JobEntry::location).collect();
    if workers.is_empty() {
        return;
    }

    let workers = formatting::join_names_with_limit(workers, MAX_LISTED_NAMES);
    print_note(format_args!(
        "warning: no agent is connected for {workers}, so processes may keep running there until it reconnects"
    ));
}

async fn stop_unless_finished(client: &Client, job: &JobEntry, reason: &str) -> Result<(), Error> {
    match request_stop(client, job, reason).await {
        Err(error) if error.is(reasons::JOB_NOT_FOUND.name) => Ok(()),
        result => result,
    }
}

async fn request_stop(client: &Client, job: &JobEntry, reason: &str) -> Result<(), Error> {
    let base_request = StopJobRequest { actor: user_at_host(), reason: reason.to_owned(), ..Default::default() };
    let request = match job {
        JobEntry::Waiting(waiter) => StopJobRequest { waiter: waiter.waiter, ..base_request },
        JobEntry::Leased(job, _) => StopJobRequest { worker: job.worker.clone(), epoch: job.epoch, ..base_request },
    };
    client.request_with(CallOptions::default().with_effect(), request).await.map(drop)
}
