//! Runs the custom cleaning steps that a pool configures: hook commands, and resets of the worker by a command or a
//! webhook.
//!
//! A reset replaces the built-in cleanup where that is not enough, for example by reverting a VM or recreating a
//! container. It may be requested more than once in the same run, after a crash or on a retry. The worker is checked
//! after a reset just as after any other step.
//!
//! # Invariants
//!
//! * The result of a command or webhook counts only if it arrives before the timeout.
//! * All webhook requests of a run have the same idempotency key.

use std::collections::BTreeMap;
use std::io;

use http::Uri;
use remuda_wire::v1::{CleaningPlan, Step};
use serde::Serialize;
use tokio::net::TcpStream;

use crate::directories;
use crate::health::http::{format_request, send_request};
use crate::health::placeholders::expand_url;
use crate::processes::{StepControl, StepError, StepTally, Target, command};
use crate::sandbox::WorkerMetadata;

/// The JSON body of the request that asks a pool's webhook to reset a worker.
#[derive(Debug, Serialize)]
struct WebhookRequest<'a> {
    worker: &'a str,
    run: u64,
    /// The epoch of the last lease, or zero if there is none.
    lease: u64,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

/// Runs a cleaning step that resets the worker through the pool's command or webhook. The worker counts as having no
/// leftovers if the command or webhook reports success.
pub(super) async fn run_reset(
    step: &Step,
    plan: &CleaningPlan,
    target: &Target,
    control: &StepControl,
) -> (Result<(), StepError>, StepTally) {
    let Some(webhook) = &step.webhook else { return run_step_command(step, plan, target, control).await };
    let mut tally = StepTally { left: 1, ..StepTally::default() };
    let url = match expand_url(&webhook.url, &target.roots.metadata().annotations) {
        Ok(url) => url,
        Err(message) => {
            tally.evidence.set_summary(message);
            return (Ok(()), tally);
        }
    };

    let response = tokio::select! {
        response = post_webhook(&url, target) => response,
        () = tokio::time::sleep(control.time_left()) => return (control.check().and(Err(StepError::TimedOut)), tally),
        () = control.token().cancelled() => return (Err(StepError::Cancelled), tally),
    };
    match response {
        Ok((true, line)) => {
            tally.left = 0;
            tally.evidence.note("answer", line);
        }
        Ok((false, line)) => tally.evidence.note("refused", line),
        Err(error) => tally.evidence.note("webhook", format!("{url}: {error}")),
    }
    (Ok(()), tally)
}

/// Runs the command of a hook or reset step. The step succeeds if the command exits with status zero and none of its
/// processes survive.
pub(super) async fn run_step_command(
    step: &Step,
    plan: &CleaningPlan,
    target: &Target,
    control: &StepControl,
) -> (Result<(), StepError>, StepTally) {
    let mut tally = StepTally { left: 1, ..StepTally::default() };
    let directories: Vec<String> = match directories::resolve_extra_directories(&plan.folders, &target.roots) {
        Ok(directories) => directories.iter().map(|path| path.display().to_string()).collect(),
        Err(error) => return (Err(error.into()), tally),
    };
    let run = [
        ("REMUDA_RUN", target.run.to_string()),
        ("REMUDA_LEASE", target.epoch.to_string()),
        ("REMUDA_JOB", target.job.clone()),
        ("REMUDA_FOLDERS", directories.join(":")),
    ];
    let mut env = target.roots.worker_env_variables();
    env.extend(run.map(|(name, value)| (name.to_owned(), value)));
    let ran = match command::run_pool_command(&step.command, &env, target, control.time_left(), control.token()).await {
        Ok(ran) => ran,
        Err(error) => return (Err(error.into()), tally),
    };
    tally.evidence.count("left-behind", ran.removed);
    tally.removed = ran.removed;
    if ran.status.is_some_and(|status| status.success()) {
        tally.left = ran.left;
    }

    let summary = ran.status.map_or_else(|| "killed".to_owned(), |status| status.to_string());
    tally.evidence.set_command_result(summary, ran.output);
    (if ran.status.is_some() { Ok(()) } else { control.check() }, tally)
}

/// Sends a POST request to the webhook. Returns whether the response status was 2xx, and the status line.
async fn post_webhook(url: &str, target: &Target) -> io::Result<(bool, String)> {
    let invalid_url = |message: &str| io::Error::new(io::ErrorKind::InvalidInput, message.to_owned());
    let uri: Uri = url.parse().map_err(|_| invalid_url("not a URL"))?;
    let host = uri.authority().filter(|host| uri.scheme_str() == Some("http") && !host.host().is_empty());
    let host = host.ok_or_else(|| invalid_url("the webhook URL is not of the form http://host"))?;
    let has_port = host.as_str().trim_end_matches(':') != host.host();
    let port = if has_port { host.port_u16().ok_or_else(|| invalid_url("invalid port"))? } else { 80 };

    let worker = target.roots.worker();
    let WorkerMetadata { labels, annotations } = target.roots.metadata();
    let run = target.run;
    let body = serde_json::to_string(&WebhookRequest { worker, run, lease: target.epoch, labels, annotations })?;
    let headers = format!(
        "Idempotency-Key: \"{worker}/{run}\"\r\nContent-Type: application/json\r\nContent-Length: {}\r\n",
        body.len()
    );
    let path = uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path()));
    let request = format_request("POST", host.as_str(), &path, &headers) + &body;

    let stream = TcpStream::connect((host.host().trim_matches(['[', ']']), port)).await?;
    let head = send_request(stream, &request).await?;
    Ok(((200..=299).contains(&head.status), head.line))
}
