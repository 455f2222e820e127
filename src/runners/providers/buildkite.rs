//! The Buildkite integration. It registers as a stack, Buildkite's term for an external scheduler, lists the jobs in a
//! queue, and starts one Buildkite agent for each job.
//!
//! Each job is known before its worker is leased, so every branch gets its own caches. A job is only reserved once
//! its worker is ready. Until then other agents of the queue may take it, and cancelling it costs nothing.
//!
//! If an agent does not start, its job is retried under the same reservation. After a few attempts the job is failed
//! with the agent's output, so that the build page shows the cause.
//!
//! The Buildkite cluster's token never reaches a worker. Each agent gets a job acquisition token, which is valid for
//! one job and expires with the reservation.

mod batch;

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::time::Duration;

use remuda_daemon::escape::line;
use remuda_daemon::labels::parse_labels;
use reqwest::{Method, RequestBuilder, StatusCode};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{AnyCiSystem, Provider};
use crate::error::Error;
use crate::http::{CiServerError, CiToken, HttpClient};
use crate::settings::ServerSettings;
use crate::source::{
    CiJob, CiSystem, DismissalResult, JobResult, JobStatus, LaunchSpec, PollRequest, PolledJobs, RunnerProgram,
    RunnerRegistration, env_map,
};
use crate::store::StateStore;
use batch::Batcher;

/// The interval between polls of the queue.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The number of jobs requested per page, which is the most that Buildkite allows.
const PAGE_SIZE: usize = 1_000;
/// The maximum number of pages of jobs to read in one poll. Buildkite allows ten such calls per second.
const MAX_PAGES: usize = 8;
/// The number of times that a rate-limited call is repeated before it fails.
const MAX_RATE_LIMIT_RETRIES: usize = 5;
/// The longest time that a call waits for a rate limit to reset. It is short because the runner keeps its worker while
/// it waits.
const MAX_RATE_LIMIT_WAIT: Duration = Duration::from_secs(5);
/// The maximum number of distinct log messages about jobs that require an agent tag that our Buildkite agents lack.
const MAX_LOGGED_TAG_MISMATCHES: usize = 20;
/// How long Buildkite keeps a job reserved for this process. If no agent acquires the job in that time, Buildkite lists
/// it again.
const RESERVATION_TTL: Duration = Duration::from_secs(60);
/// How long the failed attempts to start an agent for a job are remembered after this process's reservation of the job
/// has expired. They are kept longer if Buildkite still lists the job in its queue.
const START_ATTEMPTS_RETENTION: Duration = Duration::from_secs(10 * 60);
/// The number of times that a Buildkite agent may fail to start for a job before the job is marked as failed.
const MAX_FAILED_STARTS: u32 = 3;
/// The exit statuses of an agent that could not acquire its job, because the job is taken, cancelled or finished, or is
/// waiting for other jobs.
const JOB_NOT_ACQUIRED_EXIT_CODES: [u8; 2] = [27, 28];

const LAUNCH_SCRIPT: &str =
    r#"exec "$program" start --reflect-exit-status --build-path "$PWD/builds" --plugins-path "$PWD/plugins""#;

pub(super) struct Buildkite {
    http: HttpClient,
    /// The URL of the agent API, without a trailing slash.
    url: String,
    token: CiToken,
    queue: String,
    /// The agent tags, including `queue`.
    tags: HashMap<String, String>,
    /// The key under which this process is registered with Buildkite as a stack (an external scheduler).
    stack: String,
    is_registered: Cell<bool>,
    next_poll: Cell<Instant>,
    /// The attempts to start an agent for each job that this process has recently reserved, by job ID.
    attempts: RefCell<HashMap<String, StartAttempts>>,
    is_paused: Cell<bool>,
    logged_mismatches: RefCell<HashSet<String>>,
    reservations: Batcher<()>,
    job_tokens: Batcher<String>,
    job_states: Batcher<String>,
}

/// The attempts to start an agent for one job.
struct StartAttempts {
    job: CiJob,
    failed_starts: u32,
    reserved_until: Instant,
    /// Whether the last agent failed to start and no replacement has been launched yet.
    needs_retry: bool,
}

#[derive(Deserialize)]
struct JobPage {
    jobs: Option<Vec<Value>>,
    #[serde(default)]
    cluster_queue: Value,
    #[serde(default)]
    page_info: Value,
}

impl Provider {
    /// Creates a provider for a Buildkite queue, whose agents have these further `KEY=VALUE` tags. `engine` must differ
    /// from that of other engines and stay the same across restarts, because the stack's key is derived from it.
    pub fn buildkite(server: &ServerSettings, queue: String, tags: &[String], engine: &str) -> Result<Self, Error> {
        let (http, url) = HttpClient::for_url(&server.url, server.insecure)?;
        let token = CiToken::load(server.token_file.as_deref(), "--buildkite-token-file", "BUILDKITE_AGENT_TOKEN")?;

        let tags: Vec<_> = tags.iter().map(|tag| tag.trim().to_owned()).collect();
        let mut tags = parse_labels("--tags", &tags).map_err(Error::usage)?;
        tags.insert("queue".to_owned(), queue.clone());

        Ok(Self(AnyCiSystem::Buildkite(Box::new(Buildkite {
            http,
            url: url.as_str().trim_end_matches('/').to_owned(),
            token,
            queue,
            tags,
            stack: format!("remuda-{}", &blake3::hash(engine.as_bytes()).to_hex()[..12]),
            is_registered: Cell::new(false),
            next_poll: Cell::new(Instant::now()),
            attempts: RefCell::default(),
            is_paused: Cell::new(false),
            logged_mismatches: RefCell::default(),
            reservations: Batcher::default(),
            job_tokens: Batcher::default(),
            job_states: Batcher::default(),
        }))))
    }
}

impl Buildkite {
    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, &format!("{}/stacks/{path}", self.url)).header("accept", "application/json")
    }

    fn stack_api_request(&self, method: Method, path: &str) -> RequestBuilder {
        self.request(method, &format!("{}/{path}", self.stack))
    }

    /// Sends a request with the Buildkite agent token. A rate-limited request is retried after a wait, because
    /// Buildkite's limits reset every second.
    async fn send<T: DeserializeOwned>(&self, request: RequestBuilder) -> Result<T, CiServerError> {
        for attempt in std::iter::from_fn(|| request.try_clone()).take(MAX_RATE_LIMIT_RETRIES) {
            let response = self.http.send(attempt, "Token", &self.token.read()?).await;
            let limited = response.as_ref().err().filter(|error| error.has_status(StatusCode::TOO_MANY_REQUESTS));
            match limited.and_then(|error| error.retry_after).filter(|delay| *delay <= MAX_RATE_LIMIT_WAIT) {
                Some(delay) => tokio::time::sleep(delay).await,
                None => return response,
            }
        }
        self.http.send(request, "Token", &self.token.read()?).await
    }

    async fn list_scheduled_jobs(&self) -> Result<Vec<Value>, CiServerError> {
        let mut jobs = Vec::new();
        let mut after = None;
        for _ in 0..MAX_PAGES {
            let request = self.stack_api_request(Method::GET, "scheduled-jobs").query(&[("queue_key", &self.queue)]);
            let page: JobPage = self.send(request.query(&[("limit", PAGE_SIZE)]).query(&[("after", &after)])).await?;
            // Buildkite's manual and its client library disagree on the name of this field.
            let is_paused = ["dispatch_paused", "paused"].iter().any(|field| page.cluster_queue[field] == true);
            if self.is_paused.replace(is_paused) != is_paused {
                let change = if is_paused { "is paused in Buildkite, so its jobs wait" } else { "is no longer paused" };
                tracing::info!("queue {} {change}", line(&self.queue));
            }
            if is_paused {
                return Ok(Vec::new());
            }
            jobs.extend(page.jobs.unwrap_or_default());
            after = page.page_info["end_cursor"].as_str().map(str::to_owned);
            if page.page_info["has_next_page"] != true {
                break;
            }
        }
        Ok(jobs)
    }

    /// Returns `true` if our tags satisfy a job's agent rules. Buildkite does not check them when an agent acquires a
    /// job by ID. Logs mismatches, because a wrong rule is the usual reason for a stuck job.
    fn matches_tags(&self, listing: &Value) -> bool {
        let has = |rule: &str| match rule.split_once('=') {
            Some(("queue", _)) => true,
            Some((key, wanted)) => self.tags.get(key).is_some_and(|value| ["", "*", value].contains(&wanted)),
            None => self.tags.contains_key(rule),
        };
        let mut rules = listing["agent_query_rules"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let Some(unmet) = rules.find(|rule| !has(rule)) else { return true };
        let mut logged = self.logged_mismatches.borrow_mut();
        if logged.len() < MAX_LOGGED_TAG_MISMATCHES && logged.insert(unmet.to_owned()) {
            let name = self.job_from_listing(listing).name;
            tracing::info!(
                "{}",
                line(&format!("{name} is left to other agents: it needs {unmet}, which --tags lacks"))
            );
        }
        false
    }

    fn job_from_listing(&self, listing: &Value) -> CiJob {
        let text = |field: &str| listing.pointer(field).and_then(Value::as_str).unwrap_or_default();
        let id = text("/id").to_owned();
        let pipeline = text("/pipeline/slug");
        let step = text("/step/key");
        let name = if step.is_empty() { pipeline } else { step }.to_owned();
        let priority = listing["priority"].as_u64().and_then(|points| points.try_into().ok()).unwrap_or_default();
        let branch = text("/build/branch").to_owned();
        let job = CiJob { group: id.clone(), id, name, branch, priority, ..CiJob::default() };
        job.with_label("pipeline", pipeline)
            .with_label("run", &listing["build"]["number"].to_string())
            .with_label("branch", text("/build/branch"))
    }

    /// Reserves a job at Buildkite, or extends this process's reservation. Returns `false` if the job is no longer
    /// available.
    async fn reserve(&self, job: &CiJob) -> Result<bool, CiServerError> {
        let now = Instant::now();
        let held_until = self.attempts.borrow().get(&job.id).map(|attempts| attempts.reserved_until);
        let reserved_until = match held_until {
            _ if self.request_reservation(job).await? => now + RESERVATION_TTL,
            Some(until) if now < until && self.fetch_job_state(job).await? == "reserved" => until,
            _ => {
                self.attempts.borrow_mut().remove(&job.id);
                return Ok(false);
            }
        };
        let mut all = self.attempts.borrow_mut();
        let failed_starts = all.get(&job.id).map_or(0, |attempts| attempts.failed_starts);
        all.insert(
            job.id.clone(),
            StartAttempts { job: job.clone(), failed_starts, reserved_until, needs_retry: false },
        );
        Ok(true)
    }

    /// Returns the jobs in `listing`, plus the reserved jobs whose agent failed to start and needs a retry. Buildkite
    /// does not list a job while it is reserved.
    fn add_jobs_to_retry(&self, listing: Vec<CiJob>) -> Vec<CiJob> {
        let now = Instant::now();
        let listed_ids: HashSet<&str> = listing.iter().map(|job| job.id.as_str()).collect();
        let mut all = self.attempts.borrow_mut();
        all.retain(|id, attempts| {
            listed_ids.contains(id.as_str()) || now < attempts.reserved_until + START_ATTEMPTS_RETENTION
        });
        let retries = all.values().filter(|attempts| {
            attempts.needs_retry && now < attempts.reserved_until && !listed_ids.contains(attempts.job.id.as_str())
        });
        let mut waiting: Vec<CiJob> = retries.map(|attempts| attempts.job.clone()).collect();
        waiting.extend(listing);
        waiting
    }

    /// Fails a job that no agent has acquired. Buildkite shows `detail` on the build page.
    async fn fail_job(&self, job: &CiJob, detail: &str) -> Result<(), CiServerError> {
        if !self.reserve(job).await? {
            return Ok(());
        }
        let body = json!({ "exit_status": -1, "detail": detail[..detail.floor_char_boundary(2_000)] });
        let request = self.stack_api_request(Method::POST, &format!("jobs/{}/finish", job.id));
        self.send::<IgnoredAny>(request.json(&body)).await.map(drop)
    }

    async fn request_reservation(&self, job: &CiJob) -> Result<bool, CiServerError> {
        let reserve = async |ids: Vec<String>| {
            let body = json!({ "job_uuids": ids, "reservation_expiry_seconds": RESERVATION_TTL.as_secs() });
            let request = self.stack_api_request(Method::PUT, "scheduled-jobs/batch-reserve");
            let response: Value = self.send(request.json(&body)).await?;
            let reserved = response["reserved"].as_array().into_iter().flatten().filter_map(Value::as_str);
            Ok(reserved.map(|id| (id.to_owned(), ())).collect())
        };
        Ok(self.reservations.request(&job.id, reserve).await?.is_some())
    }

    /// Obtains the token with which an agent can acquire a reserved job. Returns `None` if the job is no longer
    /// reserved, for example because it was cancelled.
    async fn issue_job_token(&self, job: &CiJob) -> Result<Option<String>, CiServerError> {
        let issue = async |ids: Vec<String>| {
            let request = self.stack_api_request(Method::POST, "job-acquisition-tokens");
            let response: Value = self.send(request.json(&json!({ "job_uuids": ids }))).await?;
            let token = |issued: &Value| {
                Some((issued["job_uuid"].as_str()?.to_owned(), issued["job_acquisition_token"].as_str()?.to_owned()))
            };
            Ok(response["job_acquisition_tokens"].as_array().into_iter().flatten().filter_map(token).collect())
        };
        let token = self.job_tokens.request(&job.id, issue).await?;
        if token.is_none() && self.fetch_job_state(job).await? == "reserved" {
            return Err(CiServerError::refusal(format!("Buildkite issued no acquisition token for job {}", job.id)));
        }
        Ok(token)
    }

    /// Returns a job's state, or an empty string if Buildkite does not report one.
    async fn fetch_job_state(&self, job: &CiJob) -> Result<String, CiServerError> {
        let fetch = async |ids: Vec<String>| {
            let request = self.stack_api_request(Method::POST, "jobs/get-states");
            let response: Value = self.send(request.json(&json!({ "job_uuids": ids }))).await?;
            let states = response["states"].as_object().into_iter().flatten();
            Ok(states.filter_map(|(id, state)| Some((id.clone(), state.as_str()?.to_owned()))).collect())
        };
        Ok(self.job_states.request(&job.id, fetch).await?.unwrap_or_default())
    }
}

impl CiSystem for Buildkite {
    fn identity(&self) -> String {
        format!("buildkite {} {}", self.url, self.queue)
    }

    fn program(&self) -> RunnerProgram {
        let relative_paths = &["buildkite-agent"];
        RunnerProgram {
            relative_paths,
            installed: relative_paths.map(str::to_owned).into(),
            server: self.url.clone(),
            needs: &["git", "bash"],
            // This is the first version with `--reflect-exit-status`.
            min_version: [3, 103, 0],
            ..RunnerProgram::default()
        }
    }

    async fn connect(&self) -> Result<(), CiServerError> {
        let stack = json!({ "key": self.stack, "type": "custom", "queue_key": self.queue, "metadata": {} });
        let registered = self.send::<IgnoredAny>(self.request(Method::POST, "register").json(&stack)).await;
        registered.map_err(|error| {
            error.with_advice("The token must be an agent token of the Buildkite cluster that has the queue")
        })?;
        self.is_registered.set(true);
        Ok(())
    }

    fn describe_jobs(&self) -> String {
        format!("jobs of Buildkite's queue {}", self.queue)
    }

    async fn poll(&self, _: PollRequest<'_>) -> Result<PolledJobs, CiServerError> {
        tokio::time::sleep_until(self.next_poll.get()).await;
        self.next_poll.set(Instant::now() + POLL_INTERVAL);
        if !self.is_registered.get() {
            self.connect().await?;
        }
        // If the request is refused, register again, because Buildkite may have forgotten an inactive stack.
        let mut listing =
            self.list_scheduled_jobs().await.inspect_err(|error| self.is_registered.set(!error.is_refusal))?;
        if self.is_paused.get() {
            return Ok(PolledJobs::default());
        }
        listing.retain(|job| self.matches_tags(job));
        listing.sort_by_key(|job| std::cmp::Reverse(job["priority"].as_i64()));
        let waiting = self.add_jobs_to_retry(listing.iter().map(|job| self.job_from_listing(job)).collect());
        Ok(PolledJobs { waiting, ..PolledJobs::default() })
    }

    /// Gives each branch and tag its own caches, because Buildkite does not say which are protected. Pull requests
    /// share another set, since the branch of a fork can have any name.
    async fn job_key(&self, job: &CiJob) -> Result<Option<String>, CiServerError> {
        let details: Value = self.send(self.stack_api_request(Method::GET, &format!("jobs/{}", job.id))).await?;
        let variable = |name: &str| details["env"][name].as_str().unwrap_or_default();
        let writers = match (variable("BUILDKITE_PULL_REQUEST"), &*job.branch) {
            ("", _) | ("false", "") => return Ok(None),
            ("false", branch) => json!([branch, variable("BUILDKITE_TAG")]),
            _ => json!("pull requests"),
        };
        let pipeline = job.labels.get("pipeline").map_or("", String::as_str);
        let hash = blake3::hash(json!([self.url, pipeline, writers]).to_string().as_bytes());
        // With a short hash, anyone could find a branch name that has the key of another.
        Ok(Some(format!("{pipeline:.30}-{:.32}", hash.to_hex())))
    }

    async fn register(&self, runner: &RunnerRegistration) -> Result<Option<LaunchSpec>, CiServerError> {
        if !self.reserve(&runner.wanted).await? {
            return Ok(None);
        }
        let issued = self.issue_job_token(&runner.wanted).await;
        if issued.is_err()
            && let Some(attempts) = self.attempts.borrow_mut().get_mut(&runner.wanted.id)
        {
            attempts.needs_retry = true;
        }
        let Some(token) = issued? else { return Ok(None) };
        let mut tags: Vec<String> = self.tags.iter().map(|(key, value)| format!("{key}={value}")).collect();
        tags.sort();
        let env = env_map([
            ("BUILDKITE_AGENT_TOKEN", &token),
            ("BUILDKITE_AGENT_ENDPOINT", &self.url),
            ("BUILDKITE_AGENT_ACQUIRE_JOB", &runner.wanted.id),
            ("BUILDKITE_AGENT_NAME", &runner.name),
            ("BUILDKITE_AGENT_TAGS", &tags.join(",")),
        ]);
        let job = Some(runner.wanted.clone());
        Ok(Some(LaunchSpec { script: LAUNCH_SCRIPT, env, secret: token, job, ..LaunchSpec::default() }))
    }

    async fn dismiss(&self, _: &RunnerRegistration) -> Result<DismissalResult, CiServerError> {
        Ok(DismissalResult::Busy)
    }

    async fn job_status(&self, runner: &RunnerRegistration) -> Result<JobStatus, CiServerError> {
        Ok(match self.fetch_job_state(&runner.wanted).await?.as_str() {
            "scheduled" => JobStatus::Requeued,
            "running" | "canceling" | "timing_out" => JobStatus::Running,
            "finished" | "canceled" | "timed_out" | "expired" | "skipped" | "broken" => JobStatus::Ended,
            _ => JobStatus::Unknown,
        })
    }

    /// Derives the job's result from its state at Buildkite and the agent's exit status, which equals the job's if the
    /// job ran.
    async fn outcome(&self, runner: &RunnerRegistration, status: Option<u8>) -> Result<Option<CiJob>, CiServerError> {
        let job = runner.wanted.clone();
        let ended = |result| Ok(Some(CiJob { result: Some(result), ..job.clone() }));
        match (self.fetch_job_state(&job).await?.as_str(), status) {
            ("canceled" | "canceling", _) => ended(JobResult::Cancelled),
            ("scheduled" | "reserved", _) => Ok(None),
            ("finished", Some(0)) => ended(JobResult::Succeeded),
            ("timing_out" | "timed_out", _) => ended(JobResult::Failed),
            // An agent also exits with 0 if it was stopped, so only Buildkite can confirm a success.
            (_, Some(0)) => Ok(Some(job.clone())),
            (state, Some(status)) if JOB_NOT_ACQUIRED_EXIT_CODES.contains(&status) && state != "finished" => {
                ended(JobResult::Cancelled)
            }
            _ => ended(JobResult::Failed),
        }
    }

    async fn refuse(&self, job: &CiJob, why: &str) -> Result<(), CiServerError> {
        self.fail_job(job, &format!("Remuda cannot give this pipeline a worker: {why}")).await
    }

    async fn report_failed_start(&self, job: &CiJob, why: &str, others_work: bool) -> Result<(), CiServerError> {
        let failed_starts = {
            let mut all = self.attempts.borrow_mut();
            // A job reserved before a restart is unknown here. Buildkite lists it again when its reservation expires.
            let Some(attempts) = all.get_mut(&job.id) else { return Ok(()) };
            attempts.failed_starts += 1;
            if attempts.failed_starts < MAX_FAILED_STARTS || others_work {
                attempts.needs_retry = true;
                return Ok(());
            }
            attempts.failed_starts
        };
        tracing::warn!("failing Buildkite job {}: its agent did not start in {failed_starts} attempts", job.id);
        let detail =
            format!("Remuda could not start buildkite-agent in {failed_starts} attempts. The last time, {why}");
        self.fail_job(job, &detail).await
    }

    async fn close(&self, _: &StateStore) -> Result<(), CiServerError> {
        self.send::<IgnoredAny>(self.stack_api_request(Method::POST, "deregister").json(&json!({}))).await.map(drop)
    }
}
