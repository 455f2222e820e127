//! The `remuda jobs` command, which lists waiting, running and finished jobs, or shows one job in detail.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use remuda_client::Client;
use remuda_runners::ci_origin;
use remuda_wire::MAKE_WAY_ACTOR;
use remuda_wire::agent::v1::{ListCommandsResponse, OutOfMemory};
use remuda_wire::v1::{GetJobRequest, GetJobResponse, Job, Role, Visit, Waiter, job::State};
use serde_json::{Value, json};

use crate::args::{Context, JobsArgs};
use crate::error::Failure;
use crate::names;
use crate::output::formatting::{self, format_table, key_value_list, short_name};
use crate::output::{self, Format};
use crate::output::{resources, tables, terminal, waiting};
use find::{JobEntry, JobQuery};

pub(crate) mod find;
pub(crate) mod keys;
mod stop;

pub(crate) use stop::stop_jobs;

/// The timeout for optional lookups that only add detail to a job's description.
const DETAIL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of commands or other jobs listed in a job's description.
const MAX_LISTED_ITEMS: usize = 5;

pub(crate) async fn run_jobs_command(context: &Context, args: JobsArgs) -> Result<(), Failure> {
    let client = context.client()?;
    let pool = args.pool.as_deref().map(names::full_pool_name).unwrap_or_default();
    let jobs = match &args.job {
        Some(name) => find::find_jobs_by_name(&client, name, &pool).await?,
        None => {
            // Only clients are limited to their team by default. Other roles operate the cluster and rarely have jobs
            // of their own.
            let team =
                find::caller_team_and_role(&client).await?.filter(|(_, role)| *role == Role::Client && !args.all);
            let team = team.map(|(team, _)| team);
            find::list_jobs(&client, &JobQuery { pool, name: None, team, failed: args.failed, ended: args.last })
                .await?
        }
    };

    if context.output != Format::Table {
        let mut values: Vec<Value> = jobs.iter().map(job_to_json).collect();
        let detailed = if args.job.is_some() { count_detailed_jobs(&jobs) } else { 0 };
        for (entry, value) in jobs.iter().zip(&mut values).take(detailed) {
            if let JobEntry::Leased(job, _) = entry
                && let Some(usage) = list_commands_if_holder(&client, job).await.and_then(|listed| listed.usage)
            {
                value["usage"] = output::to_json(&usage);
            }
        }
        return output::print_value(context.output, &json!({ "jobs": values }), Some("jobs"));
    }

    if args.job.is_some() {
        return output::print_line(&describe_jobs(&client, &jobs).await);
    }
    if jobs.is_empty() && terminal::stdout_is_terminal() {
        return output::print_line(if args.failed {
            "No job has failed."
        } else {
            "There are no waiting, running or recently finished jobs."
        });
    }

    let header = ["JOB", "STATE", "WORKER", "SINCE", "TOOK", "BY", "ABOUT"];
    output::print_line(&terminal::fit_to_terminal_width(&format_table(&header, jobs.iter().map(job_row))))
}

fn format_job_state(job: &Job) -> String {
    formatting::enum_label(job.state().as_str_name(), "STATE_").to_lowercase()
}

/// Returns the text of the ABOUT column: why a job is waiting, or anything notable about its run or its end.
fn format_about_column(job: &JobEntry) -> String {
    match job {
        JobEntry::Waiting(waiter) => waiting::explain_wait(waiter),
        JobEntry::Leased(job, _) if job.state() == State::Stopped => describe_stop(job),
        JobEntry::Leased(_, about) => about.clone(),
    }
}

fn describe_stop(job: &Job) -> String {
    if job.stopped_by == MAKE_WAY_ACTOR {
        return format!("to make way {}", job.stop_reason);
    }
    let by = if job.stopped_by.is_empty() { "somebody" } else { &job.stopped_by };
    if job.stop_reason.is_empty() { format!("by {by}") } else { format!("by {by}: {}", job.stop_reason) }
}

/// Formats a job's duration, or returns an empty string if it is unknown.
fn format_elapsed(job: &Job) -> String {
    job.took.and_then(|took| Duration::try_from(took).ok()).map(formatting::format_elapsed_time).unwrap_or_default()
}

/// Returns how long a job has held its worker.
fn time_on_worker(job: &Job) -> Duration {
    let so_far = || SystemTime::try_from(job.began_at?).ok()?.elapsed().ok();
    job.ended_at.and(job.took).and_then(|took| took.try_into().ok()).or_else(so_far).unwrap_or_default()
}

fn job_row(entry: &JobEntry) -> Vec<String> {
    let (state, since, took) = match entry {
        JobEntry::Waiting(waiter) => ("waiting".to_owned(), waiter.queued_at, String::new()),
        JobEntry::Leased(job, _) => {
            let status = job.exit_code.filter(|_| job.state() == State::Failed).map(|code| format!(" ({code})"));
            (format_job_state(job) + &status.unwrap_or_default(), job.ended_at.or(job.began_at), format_elapsed(job))
        }
    };
    let name = entry.name().to_owned();
    let holder = entry.holder().to_owned();
    let about = [
        ci_origin(entry.labels()).map(str::to_owned),
        Some(format_about_column(entry)).filter(|about| !about.is_empty()),
    ];
    let about = about.into_iter().flatten().collect::<Vec<_>>().join(": ");
    vec![name, state, entry.location(), formatting::format_start_time(since), took, holder, about]
}

/// Describes how a job ended, as a sentence without a final period.
pub(crate) fn describe_job_ending(job: &Job) -> String {
    let name = &job.job_id;
    let took = format_elapsed(job);
    match (job.state(), job.exit_code) {
        (State::Failed, Some(status)) => format!("{name} failed with status {status} after {took}"),
        (State::Stopped, _) => format!("{name} was stopped after {took} {}", describe_stop(job)),
        (State::Lost, _) => format!("{name} was lost after {took}: its host restarted or stopped responding"),
        (State::Expired, _) => {
            format!("{name} expired after {took}: its lease was not renewed or reached lease.max")
        }
        _ => format!("{name} {} after {took}", format_job_state(job)),
    }
}

/// Explains why the end of a command's output may be missing.
pub(crate) const OUTPUT_LEFT_OPEN: &str =
    "a background process kept the command's output open, and its later output was not collected";

/// Says that a command was stopped for exceeding its timeout, or returns `None` if it was not.
pub(crate) fn describe_timeout(exit: &remuda_wire::agent::v1::ExitStatus) -> Option<String> {
    let timeout = humantime::format_duration(exit.exceeded_timeout?.try_into().ok()?);
    Some(format!("the job was stopped because it exceeded its timeout of {timeout}"))
}

/// Describes a job's out-of-memory kills, as a sentence without a final period.
pub(crate) fn describe_out_of_memory(oom: &OutOfMemory) -> String {
    let processes = if oom.kills == 1 { "1 process".to_owned() } else { format!("{} processes", oom.kills) };
    let cause = match oom.limit_bytes {
        0 => "The worker's host, or a container on it, had no memory left".to_owned(),
        bytes => format!("The job's limit is {} (the agent's job_memory_bytes)", formatting::format_size(bytes)),
    };
    format!("out of memory: the kernel killed {processes} of the job. {cause}")
}

/// Returns how many of several jobs with the same name to describe in detail. This is the number that are waiting or
/// running, or 1 if all have finished.
fn count_detailed_jobs(jobs: &[JobEntry]) -> usize {
    jobs.iter().filter(|job| job.is_live()).count().max(1)
}

/// Formats a report on `jobs`, which share a name. Waiting and running jobs are described in detail, or the latest job
/// if all have finished. Earlier jobs follow in a table.
async fn describe_jobs(client: &Client, jobs: &[JobEntry]) -> String {
    let (shown_jobs, earlier) = jobs.split_at(count_detailed_jobs(jobs));
    let mut parts = Vec::new();
    for job in shown_jobs {
        let (sentence, mut details) = match job {
            JobEntry::Waiting(waiter) => describe_waiting_job(client, waiter).await,
            JobEntry::Leased(job, about) => describe_leased_job(client, job, about).await,
        };
        // Remuda's own labels are instructions to the registry.
        let labels = formatting::format_labels(job.labels().iter().filter(|(key, _)| !key.starts_with("remuda/")));
        details.extend([("  by", job.holder().to_owned()), ("  labels", labels)]);
        details.extend((jobs.len() > 1).then(|| ("  name", job.unambiguous_name())));
        parts.push(format!("{}.\n{}", remuda_daemon::escape::line(&sentence), key_value_list(details)));
    }
    if !earlier.is_empty() {
        let named = |job: &JobEntry| [job.unambiguous_name()].into_iter().chain(job_row(job).drain(1..5)).collect();
        parts.push(format_table(
            &["EARLIER", "STATE", "WORKER", "SINCE", "TOOK"],
            earlier.iter().take(MAX_LISTED_ITEMS).map(named),
        ));
    }
    parts.join("\n\n")
}

type JobDescription = (String, Vec<(&'static str, String)>);

async fn describe_waiting_job(client: &Client, waiter: &Waiter) -> JobDescription {
    let name = &waiter.job_id;
    let pool = short_name(&waiter.pool);
    let time = formatting::format_age(waiter.queued_at);
    let why = waiting::explain_wait_with_labels(client, waiter).await;
    let mut details = vec![
        ("  since", formatting::format_time(waiter.queued_at)),
        ("  gives up", formatting::format_time(waiter.expires_at)),
    ];
    if let Some(limit) = &waiter.held_back_by {
        let others =
            tokio::time::timeout(DETAIL_LOOKUP_TIMEOUT, find::running_jobs_matching(client, &waiter.pool, &limit.jobs))
                .await;
        let mut others = others.ok().flatten().unwrap_or_default();
        others.dedup();
        details.insert(0, ("  behind", formatting::join_names_with_limit(others, MAX_LISTED_ITEMS)));
    }
    (format!("{name} has waited for a worker of {pool} for {time}: {why}"), details)
}

async fn describe_leased_job(client: &Client, job: &Job, about: &str) -> JobDescription {
    let sentence = match (job.state(), about) {
        (State::Running, "") => format!("{} has run for {}", job.job_id, formatting::format_age(job.began_at)),
        (State::Running, about) => {
            format!("{} has run for {}: {about}", job.job_id, formatting::format_age(job.began_at))
        }
        _ => describe_job_ending(job),
    };

    let (asked, listed, returned) = tokio::join!(
        client.request(GetJobRequest { worker: job.worker.clone(), epoch: job.epoch, read: None }),
        list_commands_if_holder(client, job),
        describe_return(client, job),
    );
    let GetJobResponse { mut visits, waited, reason, .. } = asked.unwrap_or_default();
    let waited = match waited {
        Some(waited) if waited != Default::default() => {
            format!("{}: {reason}", formatting::format_rough_duration(Some(waited)))
        }
        Some(_) => format!("no: {reason}"),
        None => String::new(),
    };

    let ListCommandsResponse { commands, usage, image, .. } = listed.unwrap_or_default();
    let shown = commands.iter().filter(|command| command.results.is_empty());
    let shown = shown.clone().skip(shown.count().saturating_sub(MAX_LISTED_ITEMS));
    let mut details: Vec<_> = shown.map(|command| ("  command", format_command(&command.command))).collect();
    // Commands that ran concurrently report the same kills, so show only the one that saw the most.
    let oom = commands.iter().filter_map(|command| command.exit.as_ref()?.out_of_memory).max_by_key(|oom| oom.kills);
    details.extend(oom.map(|oom| ("  problem", describe_out_of_memory(&oom))));
    let timeout = commands.iter().find_map(|command| describe_timeout(command.exit.as_ref()?));
    details.extend(timeout.map(|timeout| ("  problem", timeout)));
    details.extend(usage.map(|usage| ("  used", resources::describe_usage(&usage, time_on_worker(job)))));

    let host = if job.host.is_empty() { String::new() } else { format!(" on {}", job.host) };
    details.extend([
        ("  image", image),
        ("  worker", short_name(&job.worker) + &host),
        ("  waited", waited),
        ("  since", formatting::format_time(job.began_at)),
        ("  until", formatting::format_time(job.ended_at)),
        ("  return", returned),
    ]);

    let output = commands.iter().filter(|command| command.readable && command.results.is_empty());
    let bytes = output.map(|command| command.stdout_bytes + command.stderr_bytes).reduce(u64::saturating_add);
    let size = bytes.map(|bytes| format!("{}: ", formatting::format_size(bytes))).unwrap_or_default();
    details.push(("  output", format!("{size}remuda logs {}", shell_quote(&job.job_id))));
    if commands.iter().any(|command| !command.results.is_empty()) {
        details.push(("  results", format!("remuda fetch {}", shell_quote(&job.job_id))));
    }

    // Each command creates its own visit, so show only the latest visit of each kind for each person.
    let mut seen = HashSet::new();
    visits.sort_by_key(|visit| Reverse(visit.began_at.map(|at| (at.seconds, at.nanos))));
    visits.retain(|visit| seen.insert((visit.actor.clone(), visit.enters)));
    details.extend(visits.iter().rev().map(|visit| ("  visit", describe_visit(visit))));
    (sentence, details)
}

/// Lists a job's commands if this user holds its lease, and returns `None` otherwise. Other users would have to request
/// temporary access, which is audited, so that is not done just for this listing.
async fn list_commands_if_holder(client: &Client, job: &Job) -> Option<ListCommandsResponse> {
    let logs = client.logs(&keys::find_stored_lease(job)?).ok()?;
    tokio::time::timeout(DETAIL_LOOKUP_TIMEOUT, logs.commands()).await.ok()?.ok()
}

async fn describe_return(client: &Client, job: &Job) -> String {
    if job.return_name.is_empty() {
        return String::new();
    }
    let ret = client.wait_return(&job.return_name, Duration::ZERO).await;
    ret.map(|ret| format!("the worker was {}", tables::describe_return_result(&ret))).unwrap_or_default()
}

fn describe_visit(visit: &Visit) -> String {
    let what = if visit.enters { "ran commands" } else { "read the output" };
    format!("{} {what}, {}", visit.actor, formatting::format_time(visit.began_at))
}

/// Formats a command and its arguments with shell quoting.
pub(crate) fn format_command(argv: &[String]) -> String {
    argv.iter().map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ")
}

/// Quotes a word if it needs it. `shlex` would also quote common words such as `--jobs=4`, which is harder to read.
fn shell_quote(word: &str) -> String {
    let is_plain = !word.is_empty()
        && word.chars().all(|character| character.is_alphanumeric() || "-_./:=@%+,".contains(character));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

/// Converts a job to JSON, using the same conventions as the protocol's messages.
fn job_to_json(entry: &JobEntry) -> Value {
    let time = |at: Option<prost_types::Timestamp>| at.map(|at| at.to_string()).unwrap_or_default();
    let (mut job, more) = match entry {
        JobEntry::Waiting(waiter) => (
            json!({
                "jobId": waiter.job_id, "state": "STATE_WAITING", "holder": waiter.holder,
                "jobLabels": waiter.job_labels
            }),
            json!({ "pool": waiter.pool, "since": time(waiter.queued_at), "expiresAt": time(waiter.expires_at) }),
        ),
        JobEntry::Leased(job, _) => (
            output::to_json(&Job { execution_endpoint: String::new(), ..job.clone() }),
            json!({ "pool": job.worker.split("/workers/").next(), "since": time(job.ended_at.or(job.began_at)) }),
        ),
    };

    if let (Value::Object(fields), Value::Object(more)) = (&mut job, more) {
        fields.extend(more);
        fields.extend([
            ("name".to_owned(), entry.unambiguous_name().into()),
            ("reason".to_owned(), format_about_column(entry).into()),
        ]);
        fields.retain(|_, value| *value != "" && *value != json!({}));
    }
    job
}
