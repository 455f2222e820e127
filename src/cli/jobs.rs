//! `jobs`: what waits and what runs, and why a job waits.
//!
//! The cluster has no rows for jobs. One waits as an acquire in a pool's queue, and runs as the lease of a worker.
//!
//! Never here: the sentence of a job that waits, see `waiting.rs`.

use prost_types::Timestamp;
use remuda_client::Client;
use remuda_wire::v1::worker::State;
use remuda_wire::v1::{ListWaitersRequest, ListWaitersResponse, ListWorkersRequest, Waiter, Worker};
use serde_json::{Value, json};

use crate::args::{Context, JobsArgs};
use crate::cells::{self, facts, rows, short};
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::{names, terminal, waiting};

/// A job in a queue, or on one of its workers.
#[derive(Debug, Default)]
struct Job {
    name: String,
    pool: String,
    /// Empty while it waits.
    worker: String,
    host: String,
    holder: String,
    labels: std::collections::HashMap<String, String>,
    since: Option<Timestamp>,
    /// When it gives up waiting.
    until: Option<Timestamp>,
    /// Why it waits, or what is special about its run.
    reason: String,
}

pub(crate) async fn jobs(context: &Context, args: JobsArgs) -> Result<(), Failure> {
    let jobs = list(&context.client()?, &args).await?;
    if let Some(name) = args.job.as_ref().filter(|_| jobs.is_empty()) {
        return Err(Failure::NotFound(format!(
            "no job {name} waits or runs; `remuda returns list` has those that ended"
        )));
    }
    if context.output != Format::Table {
        let jobs: Vec<Value> = jobs.iter().map(Job::json).collect();
        return output::value(context.output, &json!({ "jobs": jobs }), Some("jobs"));
    }
    if args.job.is_some() {
        return output::line(&jobs.iter().map(Job::story).collect::<Vec<_>>().join("\n\n"));
    }
    if jobs.is_empty() && terminal::shows_results() {
        return output::line("No job waits or runs.");
    }
    output::line(&terminal::fitted(&rows(
        &["JOB", "STATE", "WORKER", "SINCE", "BY", "ABOUT"],
        jobs.iter().map(Job::row),
    )))
}

/// Those that wait in the order of their queues, then those that run, the newest first.
async fn list(client: &Client, args: &JobsArgs) -> Result<Vec<Job>, Failure> {
    let pool = args.pool.as_deref().map(names::pool).unwrap_or_default();
    let is_meant = |name: &str| args.job.as_ref().is_none_or(|meant| meant == name);
    // In this order, a job that gets its worker between the two is not missed.
    let queue =
        match client.list(ListWaitersRequest { pool: pool.clone(), page_size: 1000, ..Default::default() }).await {
            Err(error) if error.is(remuda_wire::reasons::UNKNOWN_METHOD.name) => {
                crate::streams::note("remuda: replicas of release 0.1.0 do not say which jobs wait");
                ListWaitersResponse::default()
            }
            queue => queue?,
        };
    let states = vec![State::Busy.into()];
    let busy = client.list(ListWorkersRequest { parent: pool, states, page_size: 1000, ..Default::default() }).await?;
    let mut jobs = Vec::new();
    for waiter in queue.waiters.into_iter().filter(|waiter| is_meant(&waiter.job_id)) {
        let reason =
            if args.job.is_some() { waiting::why_with_labels(client, &waiter).await } else { waiting::why(&waiter) };
        jobs.push(Job::waiting(waiter, reason));
    }
    let mut running: Vec<Job> =
        busy.workers.into_iter().filter_map(Job::running).filter(|job| is_meant(&job.name)).collect();
    running.sort_by_key(|job| std::cmp::Reverse(job.since.map(|since| (since.seconds, since.nanos))));
    jobs.extend(running);
    Ok(jobs)
}

impl Job {
    fn waiting(waiter: Waiter, reason: String) -> Self {
        let Waiter { job_id: name, pool, holder, job_labels: labels, queued_at: since, expires_at: until, .. } = waiter;
        Self { name, pool, holder, labels, since, until, reason, ..Self::default() }
    }

    fn running(mut worker: Worker) -> Option<Self> {
        let lease = worker.lease?;
        let reason = match &worker.cordon {
            _ if lease.interrupted => "its host was restarted, or the job was lost there".to_owned(),
            _ if lease.agent_silent => "its host does not answer".to_owned(),
            Some(cordon) if cordon.drain_deadline_ms > 0 => {
                format!("is to be stopped: {} drains its worker", cordon.actor)
            }
            _ => String::new(),
        };
        Some(Self {
            name: lease.job_id,
            pool: worker.name.split("/workers/").next().unwrap_or_default().to_owned(),
            host: worker.labels.remove("host").unwrap_or_default(),
            worker: worker.name,
            holder: lease.holder,
            labels: lease.job_labels,
            since: lease.granted_at,
            until: None,
            reason,
        })
    }

    fn state(&self) -> &'static str {
        if self.worker.is_empty() { "waiting" } else { "running" }
    }

    fn row(&self) -> Vec<String> {
        let place = short(if self.worker.is_empty() { &self.pool } else { &self.worker });
        let Self { name, holder, reason, .. } = self;
        vec![name.clone(), self.state().to_owned(), place, cells::since(self.since), holder.clone(), reason.clone()]
    }

    /// A sentence, and the facts below it.
    fn story(&self) -> String {
        let (name, time) = (&self.name, cells::age(self.since));
        let host = if self.host.is_empty() { String::new() } else { format!(" on {}", self.host) };
        let sentence = match (self.worker.as_str(), self.reason.as_str()) {
            ("", why) => format!("{name} has waited for a worker of {} for {time}: {why}.", short(&self.pool)),
            (_, "") => format!("{name} has run for {time}."),
            (_, about) => format!("{name} has run for {time}: {about}."),
        };
        let facts = facts(vec![
            ("  worker", short(&self.worker) + &host),
            ("  by", self.holder.clone()),
            ("  since", cells::moment(self.since)),
            ("  gives up", cells::moment(self.until)),
            ("  labels", cells::labels(&self.labels)),
        ]);
        format!("{}\n{facts}", remuda_daemon::escape::line(&sentence))
    }

    /// In the form that messages of the protocol have.
    fn json(&self) -> Value {
        let time = |at: Option<Timestamp>| at.map(|at| at.to_string()).unwrap_or_default();
        let mut job = json!({
            "jobId": self.name,
            "state": format!("STATE_{}", self.state().to_uppercase()),
            "pool": self.pool,
            "worker": self.worker,
            "host": self.host,
            "holder": self.holder,
            "jobLabels": self.labels,
            "since": time(self.since),
            "expiresAt": time(self.until),
            "reason": self.reason,
        });
        if let Value::Object(fields) = &mut job {
            fields.retain(|_, value| *value != "" && *value != json!({}));
        }
        job
    }
}
