//! The GitHub Actions integration, based on a runner scale set. GitHub assigns jobs to the set and reports them through
//! a long poll. Each runner gets a just-in-time configuration that is valid for one job.
//!
//! GitHub chooses which job a runner gets, and so its branch. Runners therefore get no caches.
//!
//! # Invariants
//!
//! * The number of jobs comes from GitHub's statistics, never from counting messages, which may be lost or repeated.
//! * A message is only acknowledged after its jobs have been acquired and the engine has saved its events. GitHub says
//!   only once which job a runner has taken.

mod service;

use std::cell::{Cell, RefCell};
use std::time::Duration;

use reqwest::{Method, RequestBuilder, StatusCode, Url};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use super::{AnyCiSystem, Provider};
use crate::error::Error;
use crate::http::{CiServerError, none_if_not_found};
use crate::settings::{GithubApp, ServerSettings};
use crate::source::{
    CiJob, CiSystem, DismissalResult, JobResult, JobStatus, LaunchSpec, PollRequest, PolledJobs, RunnerProgram,
    RunnerRegistration, RunnerReport, env_map,
};
use crate::store::StateStore;
use service::ActionsService;

/// The timeout for a long poll, which GitHub holds open for 50 seconds.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(120);
/// The name of the file in the state directory that stores the API path of the open GitHub session, so that the next
/// start can close it.
const SESSION_NOTE_NAME: &str = "github-session";
const SCALE_SETS_PATH: &str = "runtime/runnerscalesets";
const RUNNERS_PATH: &str = "distributedtask/pools/0/agents";

/// The script that starts the runner. It copies `bin`, because the runner writes next to that directory, and bypasses
/// `run.sh`, which hides the exit status. Tools that `setup-*` actions download go to a cache directory,
/// unless the user has chosen another one.
const LAUNCH_SCRIPT: &str = r#"software=${program%/bin/*}
cp -RH "$software/bin" bin && ln -s "$software/externals" externals || exit
[ ! -f "$software/.env" ] || cp "$software/.env" .env || exit
[ -n "$RUNNER_TOOL_CACHE$RUNNER_TOOLSDIRECTORY$AGENT_TOOLSDIRECTORY" ] || grep -qs '^[A-Z]*_TOOLSDIRECTORY=' .env ||
  export RUNNER_TOOL_CACHE="$HOME/.cache/tools"
bin/Runner.Listener run
status=$?
[ $status != 7 ] || echo "GitHub no longer accepts this version of its runner: upgrade it"
exit $status"#;

pub(super) struct Github {
    service: ActionsService,
    /// The runner labels. The first is also the scale set's name.
    labels: Vec<String>,
    /// The labels that GitHub did not add to the scale set.
    dropped_labels: RefCell<Vec<String>>,
    group: Option<String>,
    /// The owner name that GitHub records for the session through which job messages are received.
    owner: String,
    /// The ID of the runner scale set at GitHub, or 0 until it is known.
    set: Cell<u64>,
    session: RefCell<Option<MessageSession>>,
    last_message: Cell<u64>,
    /// The ID of the message that the last poll returned. The next poll acknowledges it.
    unacknowledged_message: Cell<Option<u64>>,
    assigned: Cell<usize>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct MessageSession {
    session_id: String,
    message_queue_url: String,
    message_queue_access_token: String,
    statistics: Option<ScaleSetStatistics>,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ScaleSetStatistics {
    total_assigned_jobs: usize,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SessionMessage {
    message_id: u64,
    /// A JSON-encoded list of job events.
    body: Option<String>,
    statistics: Option<ScaleSetStatistics>,
}

#[derive(Deserialize)]
struct ListResponse {
    value: Option<Vec<Value>>,
}

impl Provider {
    /// Creates a provider for the GitHub jobs that run on `labels`. `owner` is the `USER@HOST` that runs this process.
    pub fn github(
        server: &ServerSettings,
        app: Option<GithubApp>,
        labels: &[String],
        group: Option<String>,
        owner: String,
    ) -> Result<Self, Error> {
        Ok(Self(AnyCiSystem::Github(Box::new(Github {
            service: ActionsService::new(server, app)?,
            labels: crate::source::parse_runner_labels(labels)?,
            dropped_labels: RefCell::default(),
            group,
            owner,
            set: Cell::default(),
            session: RefCell::default(),
            last_message: Cell::default(),
            unacknowledged_message: Cell::default(),
            assigned: Cell::default(),
        }))))
    }
}

impl Github {
    async fn fetch_first_item(&self, path: &str, query: &[(&str, &str)]) -> Result<Option<Value>, CiServerError> {
        let listed: ListResponse = self.service.call(Method::GET, path, |request| request.query(query)).await?;
        Ok(listed.value.unwrap_or_default().into_iter().next())
    }

    async fn group_id(&self) -> Result<u64, CiServerError> {
        let Some(name) = &self.group else { return Ok(1) };
        let group = self.fetch_first_item("runtime/runnergroups/", &[("groupName", name)]).await?;
        group
            .and_then(|group| group["id"].as_u64())
            .ok_or_else(|| CiServerError::refusal(format!("there is no runner group {name}")))
    }

    async fn find_scale_set(&self, group: u64) -> Result<Option<Value>, CiServerError> {
        let query = [("runnerGroupId", &*group.to_string()), ("name", &self.labels[0])];
        self.fetch_first_item(SCALE_SETS_PATH, &query).await
    }

    /// Creates or updates the scale set with the configured labels, and returns its ID. Runner self-updates are
    /// disabled, because every new runner would repeat them.
    async fn ensure_scale_set(&self) -> Result<u64, CiServerError> {
        let name = &self.labels[0];
        let group = self.group_id().await?;
        let labels: Vec<Value> = self.labels.iter().map(|name| json!({ "name": name, "type": "System" })).collect();
        let wanted = json!({
            "name": name,
            "runnerGroupId": group,
            "labels": labels,
            "RunnerSetting": { "disableUpdate": true }
        });
        let (method, path) = match self.find_scale_set(group).await?.and_then(|set| set["id"].as_u64()) {
            Some(id) => (Method::PATCH, format!("{SCALE_SETS_PATH}/{id}")),
            None => (Method::POST, SCALE_SETS_PATH.to_owned()),
        };
        let set: Value = self.service.call(method, &path, |request| request.json(&wanted)).await?;
        self.record_dropped_labels(&set);
        set["id"].as_u64().ok_or_else(|| CiServerError::refusal("GitHub's response contains no scale set ID"))
    }

    /// Compares the labels of the scale set that GitHub returned with those requested, and warns about missing ones.
    fn record_dropped_labels(&self, set: &Value) {
        let Some(accepted) = set["labels"].as_array() else { return };
        let names: Vec<&str> = accepted.iter().filter_map(|label| label["name"].as_str()).collect();
        let is_dropped = |label: &&String| !names.iter().any(|name| name.eq_ignore_ascii_case(label));
        // The first label is the scale set's name, which always selects it.
        let dropped: Vec<String> = self.labels[1..].iter().filter(is_dropped).cloned().collect();
        if !dropped.is_empty() {
            tracing::warn!(
                "GitHub did not accept the labels {}, so jobs that ask for them will wait. GitHub Enterprise Server \
                 before 3.21 keeps only the first label by default: run one `remuda runners` for each label",
                remuda_daemon::escape::line(&dropped.join(", "))
            );
        }
        self.dropped_labels.replace(dropped);
    }

    /// Opens the session through which GitHub sends job messages for the runner scale set. Only one can exist, so a
    /// session left by a killed process is closed first instead of blocking for minutes.
    async fn open_session(&self, store: &StateStore) -> Result<(), CiServerError> {
        self.close(store).await?;
        self.set.set(self.ensure_scale_set().await?);
        let path = format!("{SCALE_SETS_PATH}/{}/sessions", self.set.get());
        let owner = json!({ "ownerName": self.owner });
        let session: MessageSession =
            self.service.call(Method::POST, &path, |request| request.json(&owner)).await.map_err(|error| {
                let waits = if error.has_status(StatusCode::CONFLICT) {
                    "; waiting until the other engine's session ends"
                } else {
                    ""
                };
                CiServerError { message: error.message.clone() + waits, ..error }
            })?;
        store.write_note(SESSION_NOTE_NAME, &format!("{path}/{}", session.session_id));
        self.last_message.set(0);
        self.unacknowledged_message.set(None);
        self.assigned.set(session.statistics.unwrap_or_default().total_assigned_jobs);
        self.session.replace(Some(session));
        Ok(())
    }

    /// Sends a request with the session's token. If the token has expired, refreshes it and retries once.
    async fn call_in_session<T: DeserializeOwned>(
        &self,
        request: impl AsyncFn(&MessageSession) -> Result<RequestBuilder, CiServerError>,
    ) -> Result<T, CiServerError> {
        let once = async |session: &MessageSession| {
            self.service.http.send(request(session).await?, "Bearer", &session.message_queue_access_token).await
        };
        let session = self
            .session
            .borrow()
            .clone()
            .ok_or_else(|| CiServerError::refusal("the message session with GitHub is closed"))?;
        match once(&session).await {
            Err(error) if error.has_status(StatusCode::UNAUTHORIZED) => {
                let path = format!("{SCALE_SETS_PATH}/{}/sessions/{}", self.set.get(), session.session_id);
                let session: MessageSession =
                    self.service.call(Method::PATCH, &path, |request| request.json(&json!({}))).await?;
                self.session.replace(Some(session.clone()));
                once(&session).await
            }
            answer => answer,
        }
    }

    /// Long-polls GitHub for the next message, claims the jobs that it lists as available, and returns its job events.
    /// `capacity` tells GitHub how many jobs it may assign at a time.
    async fn next_job_events(&self, capacity: usize) -> Result<Vec<Value>, CiServerError> {
        let poll = async |session: &MessageSession| {
            let request = self.service.http.request(Method::GET, &session.message_queue_url).timeout(LONG_POLL_TIMEOUT);
            let last = Some(self.last_message.get()).filter(|last| *last > 0);
            let request = request.query(&[("lastMessageId", last)]).header("X-ScaleSetMaxCapacity", capacity);
            Ok(request.header("accept", "application/json; api-version=6.0-preview"))
        };
        let Some(message) = self.call_in_session::<Option<SessionMessage>>(poll).await? else { return Ok(Vec::new()) };
        let events: Vec<Value> = serde_json::from_str(message.body.as_deref().unwrap_or_default()).unwrap_or_default();
        let available = events.iter().filter(|one| one["messageType"] == "JobAvailable" && capacity > 0);
        let ids: Vec<&Value> = available.map(|one| &one["runnerRequestId"]).collect();
        if !ids.is_empty() {
            let path = format!("{SCALE_SETS_PATH}/{}/acquirejobs", self.set.get());
            self.call_in_session::<IgnoredAny>(async |_| {
                Ok(self.service.request(Method::POST, &path).await?.json(&ids))
            })
            .await?;
        }
        self.last_message.set(message.message_id);
        self.assigned.set(message.statistics.map_or(self.assigned.get(), |counts| counts.total_assigned_jobs));
        self.unacknowledged_message.set(Some(message.message_id));
        Ok(events)
    }

    /// Acknowledges the message that the last poll returned, if any. A failure is only logged, because the message is
    /// then delivered again, which is harmless.
    async fn acknowledge_last_message(&self) {
        let Some(id) = self.unacknowledged_message.take() else { return };
        let delete = async |session: &MessageSession| {
            let mut url =
                Url::parse(&session.message_queue_url).map_err(|error| CiServerError::refusal(error.to_string()))?;
            url.set_path(&format!("{}/{id}", url.path()));
            Ok(self.service.http.request(Method::DELETE, url.as_str()))
        };
        if let Err(error) = self.call_in_session::<IgnoredAny>(delete).await {
            tracing::warn!("{}", remuda_daemon::escape::line(&error.message));
        }
    }

    /// Removes a runner and returns `true` if it existed. It is looked up by name, because the response that contained
    /// its ID may have been lost. GitHub refuses to remove a busy runner.
    async fn remove_runner(&self, name: &str) -> Result<bool, CiServerError> {
        let Some(runner) = self.fetch_first_item(RUNNERS_PATH, &[("agentName", name)]).await? else { return Ok(false) };
        let removed = self
            .service
            .call::<IgnoredAny>(Method::DELETE, &format!("{RUNNERS_PATH}/{}", runner["id"]), |as_is| as_is)
            .await;
        Ok(none_if_not_found(removed)?.is_some())
    }
}

/// Converts the name of a result, which is the same in GitHub's messages and in the runner's output.
fn parse_result(name: &str) -> JobResult {
    match name.to_lowercase().as_str() {
        "succeeded" | "succeededwithissues" | "skipped" => JobResult::Succeeded,
        "canceled" | "cancelled" => JobResult::Cancelled,
        _ => JobResult::Failed,
    }
}

/// Extracts the runner's name and its job from a `JobStarted` or `JobCompleted` event.
fn parse_job_event(event: &Value) -> Option<(String, CiJob)> {
    let text = |field: &str| event[field].as_str().unwrap_or_default();
    let result = match text("messageType") {
        "JobStarted" => None,
        "JobCompleted" => Some(parse_result(text("result"))),
        _ => return None,
    };
    let job = CiJob {
        id: event["runnerRequestId"].to_string(),
        name: text("jobDisplayName").to_owned(),
        result,
        ..CiJob::default()
    };
    let job = job.with_label("repository", &format!("{}/{}", text("ownerName"), text("repositoryName")));
    let job = job.with_label("owner", text("ownerName")).with_label("run", &event["workflowRunId"].to_string());
    Some((text("runnerName").to_owned(), job))
}

impl CiSystem for Github {
    fn identity(&self) -> String {
        format!("github {} {}", self.service.url, self.labels[0])
    }

    fn program(&self) -> RunnerProgram {
        let installed =
            ["/opt/actions-runner/bin/Runner.Listener", "/home/runner/bin/Runner.Listener"].map(str::to_owned).into();
        RunnerProgram {
            relative_paths: &["bin/Runner.Listener"],
            settings_files: &[".env"],
            installed,
            server: self.service.url.to_string(),
            needs: &["git"],
            ..RunnerProgram::default()
        }
    }

    async fn connect(&self) -> Result<(), CiServerError> {
        self.find_scale_set(self.group_id().await?).await.map(drop)
    }

    fn describe_jobs(&self) -> String {
        let mut labels = self.labels.clone();
        labels.retain(|label| !self.dropped_labels.borrow().contains(label));
        format!("jobs of {} with `runs-on: {}`", self.service.url, labels.join("` or `"))
    }

    /// Recognizes the line `TIME: Job NAME completed with result: RESULT`.
    fn parse_output_line(&self, line: &str) -> Option<RunnerReport> {
        let (_, result) = line.rsplit_once(" completed with result: ")?;
        Some(RunnerReport::JobEnded(parse_result(result.trim())))
    }

    async fn poll(&self, asked: PollRequest<'_>) -> Result<PolledJobs, CiServerError> {
        let mut events = Vec::new();
        if self.session.borrow().is_none() {
            self.open_session(asked.store).await?;
        } else {
            self.acknowledge_last_message().await;
            events = self.next_job_events(asked.capacity).await.inspect_err(|error| {
                // The session has timed out, or the scale set was deleted.
                if error.is_refusal {
                    self.session.take();
                }
            })?;
        }

        let repository = self.service.scope.strip_prefix("repos/").unwrap_or_default();
        Ok(PolledJobs {
            waiting: Vec::new(),
            counted: self.assigned.get(),
            any: CiJob::default().with_label("repository", repository),
            taken: events.iter().filter_map(parse_job_event).collect(),
        })
    }

    async fn register(&self, runner: &RunnerRegistration) -> Result<Option<LaunchSpec>, CiServerError> {
        let path = format!("{SCALE_SETS_PATH}/{}/generatejitconfig", self.set.get());
        let asked = json!({ "name": runner.name, "workFolder": "_work" });
        let response: Value = self.service.call(Method::POST, &path, |request| request.json(&asked)).await?;
        let secret = response["encodedJITConfig"].as_str().unwrap_or_default().to_owned();
        let env = env_map([
            ("ACTIONS_RUNNER_INPUT_JITCONFIG", &secret),
            ("ACTIONS_RUNNER_RETURN_VERSION_DEPRECATED_EXIT_CODE", "1"),
            ("RUNNER_ALLOW_RUNASROOT", "1"),
        ]);
        Ok(Some(LaunchSpec { script: LAUNCH_SCRIPT, env, secret, ..LaunchSpec::default() }))
    }

    async fn dismiss(&self, runner: &RunnerRegistration) -> Result<DismissalResult, CiServerError> {
        match self.remove_runner(&runner.name).await {
            Err(error) if error.kind.contains("JobStillRunningException") => Ok(DismissalResult::Busy),
            Ok(false) if runner.is_foreign => Ok(DismissalResult::Busy),
            removed => removed.map(|_| DismissalResult::Removed),
        }
    }

    /// Infers the job's status from whether the runner is still registered. GitHub deletes an ephemeral runner when its
    /// job ends, so this works even if the message was lost.
    async fn job_status(&self, runner: &RunnerRegistration) -> Result<JobStatus, CiServerError> {
        let is_registered = self.fetch_first_item(RUNNERS_PATH, &[("agentName", &runner.name)]).await?.is_some();
        Ok(if is_registered { JobStatus::Running } else { JobStatus::Ended })
    }

    /// Tries to remove the runner, because GitHub can send `JobCompleted` for a job that is still running.
    async fn confirm_job_end(&self, runner: &RunnerRegistration) -> Result<bool, CiServerError> {
        Ok(matches!(self.dismiss(runner).await?, DismissalResult::Removed))
    }

    /// Returns the job that GitHub reported for a runner that has ended, if any. A runner that exited with 0 is known
    /// to have run a job.
    async fn outcome(&self, runner: &RunnerRegistration, status: Option<u8>) -> Result<Option<CiJob>, CiServerError> {
        Ok(runner.job.clone().or_else(|| (status == Some(0)).then(CiJob::default)))
    }

    async fn unregister(&self, runner: &RunnerRegistration) -> Result<(), CiServerError> {
        self.remove_runner(&runner.name).await.map(drop)
    }

    async fn close(&self, store: &StateStore) -> Result<(), CiServerError> {
        let path = store.read_note(SESSION_NOTE_NAME);
        if !path.is_empty() {
            match self.service.call::<IgnoredAny>(Method::DELETE, &path, |as_is| as_is).await {
                Err(error) if !error.is_refusal => return Err(error),
                Ok(_) | Err(_) => store.write_note(SESSION_NOTE_NAME, ""),
            }
        }
        Ok(())
    }
}
