//! The Gitea Actions integration, for Gitea 1.25 and later. Jobs are listed through Gitea's API, and each runs on an
//! ephemeral runner.
//!
//! A runner is registered with the repository of the job that it is started for, and cannot take jobs of other
//! repositories. Idle runners (`--min-idle`) serve all repositories. Gitea may give a runner a job of any branch, so
//! runners get no caches.
//!
//! # Invariants
//!
//! * A worker only receives its runner's own credential, which is valid for one job.
//! * A runner is only unregistered after it has exited. Gitea would also remove a busy runner, leaving its job hanging.

mod config;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use remuda_daemon::escape::line;
use reqwest::{Method, Url};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{AnyCiSystem, Provider};
use crate::error::Error;
use crate::http::{CiServerError, CiToken, HttpClient, none_if_not_found};
use crate::settings::ServerSettings;
use crate::source::{
    CiJob, CiSystem, DismissalResult, JobResult, LaunchSpec, Limitation, PollRequest, PolledJobs, RunnerProgram,
    RunnerRegistration, env_map,
};

/// The interval between polls, which is the same as in Gitea's own runner.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The number of items requested per page. The server may return fewer.
const PAGE_SIZE: usize = 50;
/// The maximum number of pages to read from one list.
const MAX_PAGES: usize = 100;
/// The maximum number of distinct `runs-on` label sets that are logged as not matching these runners.
const MAX_LOGGED_LABEL_MISMATCHES: usize = 20;
/// The maximum number of redirects to follow: one for a renamed organization, and one for a renamed repository.
const MAX_RENAME_REDIRECTS: usize = 2;

/// The script that starts the runner. On SIGTERM, which the whole process group receives, the runner still finishes a
/// job that it has just received.
///
/// The runner puts job files, tools and clones of actions in one directory. Job files contain secrets, so that
/// directory is outside the caches. The tools are linked into it, and the clones are copied in and out.
const LAUNCH_SCRIPT: &str = r#"config=${RUNNER_CONFIG%%@RUNNER_WORK_DIRECTORY@*}$PWD/work${RUNNER_CONFIG#*@RUNNER_WORK_DIRECTORY@}
(umask 077; printf %s "$RUNNER_REGISTRATION" >.runner && printf '%s\n' "$config" >config.yaml) || exit
unset RUNNER_REGISTRATION RUNNER_CONFIG
actions=$HOME/.cache/gitea-actions
mkdir -p work "$actions/current" "$HOME/.cache/tools" && ln -s "$HOME/.cache/tools" work/tool_cache || exit
cp -a "$actions/current/." work
trap : TERM
"$program" daemon --once --config config.yaml
status=$?
save_actions() {
  rm -rf "$actions/next" "$actions/old" && mkdir "$actions/next" || return
  for clone in work/*/.git; do [ ! -d "$clone" ] || mv "${clone%/.git}" "$actions/next" || return; done
  mv "$actions/current" "$actions/old" && mv "$actions/next" "$actions/current" && rm -rf "$actions/old"
}
save_actions
exit $status"#;

const PERMISSIONS_ADVICE: &str = "The token must belong to an owner and have write access to `repository`, plus \
    `organization` for an organization, `user` for a user, or `admin` for the whole server. Gitea must be 1.25 or \
    later, with Actions enabled";

pub(super) struct Gitea {
    http: HttpClient,
    url: Url,
    token: CiToken,
    /// The labels in the runner's format, each with a suffix that says where its jobs run.
    labels: Vec<String>,
    /// The text of the runner's configuration file.
    config: String,
    has_idle_runners: bool,
    place: OnceCell<GiteaScope>,
    next_poll: Cell<Instant>,
    logged_mismatches: RefCell<HashSet<Vec<String>>>,
}

/// A Gitea server, and the repository, organization, user or whole instance on it whose jobs are run.
struct GiteaScope {
    /// The server's base URL, without a trailing slash.
    server: String,
    /// The API path of the scope whose jobs are run: `admin`, `user`, `orgs/NAME` or `repos/OWNER/NAME`.
    scope: String,
}

#[derive(Deserialize)]
struct ListedJob {
    id: u64,
    url: String,
    run_id: u64,
    name: String,
    labels: Option<Vec<String>>,
    #[serde(default)]
    head_branch: String,
    #[serde(default)]
    conclusion: String,
    #[serde(default)]
    runner_name: String,
    runner_id: Option<u64>,
}

impl ListedJob {
    /// Returns `true` if `runner` took this job. Gitea erases finished runners at midnight, which leaves only their ID.
    fn is_taken_by(&self, runner: &RunnerRegistration) -> bool {
        self.runner_name == runner.name
            || (self.runner_name.is_empty() && runner.id.is_some() && self.runner_id == runner.id)
    }
}

#[derive(Deserialize)]
struct ListedRunner {
    id: u64,
    name: String,
}

#[derive(Deserialize)]
struct Page<T> {
    #[serde(alias = "runners")]
    jobs: Option<Vec<T>>,
    total_count: usize,
}

/// Returns a label's name, without the suffix in `NAME:host` or `NAME:docker://IMAGE`.
fn label_name(label: &str) -> &str {
    let has_place = |(_, gitea_scope): &(&str, &str)| matches!(gitea_scope.split(':').next(), Some("host" | "docker"));
    label.split_once(':').filter(has_place).map_or(label, |(name, _)| name)
}

/// Returns the API path to which Gitea redirects `path` after a repository or organization was renamed. Only the path
/// is taken from the redirect, so that the token stays with the configured server.
fn path_after_rename(path: &str, error: &CiServerError) -> Option<String> {
    let (_, new_path) = error.location.as_deref()?.split_once("/api/v1/")?;
    let is_renamed = new_path.split('?').next() != path.split('?').next();
    (is_renamed && (new_path.starts_with("repos/") || new_path.starts_with("orgs/"))).then(|| new_path.to_owned())
}

impl Provider {
    /// Creates a provider for the Gitea jobs that run on `labels`. `config` is the user's file for Gitea's runner.
    pub fn gitea(
        server: &ServerSettings,
        labels: &[String],
        config: Option<&Path>,
        has_idle_runners: bool,
    ) -> Result<Self, Error> {
        let (http, url) = HttpClient::for_url(&server.url, server.insecure)?;
        let on_host = |label: &String| if label.contains(':') { label.clone() } else { format!("{label}:host") };
        Ok(Self(AnyCiSystem::Gitea(Box::new(Gitea {
            http,
            url,
            token: CiToken::load(server.token_file.as_deref(), "--gitea-token-file", "GITEA_TOKEN")?,
            labels: crate::source::parse_runner_labels(labels)?.iter().map(on_host).collect(),
            config: config::build_runner_config(config)?,
            has_idle_runners,
            place: OnceCell::new(),
            next_poll: Cell::new(Instant::now()),
            logged_mismatches: RefCell::default(),
        }))))
    }
}

impl Gitea {
    fn label_names(&self) -> Vec<&str> {
        self.labels.iter().map(|label| label_name(label)).collect()
    }

    /// Calls Gitea's API, following the new name of a repository or organization that was renamed.
    async fn call<T: DeserializeOwned>(&self, method: Method, server: &str, path: &str) -> Result<T, CiServerError> {
        let call_once = async |path: &str| {
            let request = self.http.request(method.clone(), &format!("{server}/api/v1/{path}"));
            self.http.send(request, "token", &self.token.read()?).await
        };
        let mut response = call_once(path).await;
        for _ in 0..MAX_RENAME_REDIRECTS {
            let Some(new_path) = response.as_ref().err().and_then(|error| path_after_rename(path, error)) else {
                break;
            };
            response = call_once(&new_path).await;
        }
        response
    }

    /// Splits the configured URL into Gitea's base URL and the repository, owner or whole instance whose jobs are run.
    /// Gitea may be served under a path, so this sends requests to find where its base URL ends.
    async fn resolve_scope(&self) -> Result<&GiteaScope, CiServerError> {
        if let Some(gitea_scope) = self.place.get() {
            return Ok(gitea_scope);
        }
        let parts: Vec<&str> = self.url.path().split('/').filter(|part| !part.is_empty()).collect();
        for own in (parts.len().saturating_sub(2)..=parts.len()).rev() {
            let server =
                parts[..own].iter().fold(self.url.origin().ascii_serialization(), |url, part| url + "/" + part);
            match self.call::<Value>(Method::GET, &server, "version").await {
                Ok(answer) if answer["version"].is_string() => self.reject_forgejo(&server, &answer).await?,
                Err(error) if !error.is_refusal || error.has_status(reqwest::StatusCode::UNAUTHORIZED) || own == 0 => {
                    return Err(error);
                }
                Ok(_) | Err(_) => continue,
            }
            let scope = match parts[own..] {
                [] => "admin".to_owned(),
                [owner] => self.scope_of_owner(&server, owner).await?,
                _ => format!("repos/{}", parts[own..].join("/")),
            };
            return Ok(self.place.get_or_init(|| GiteaScope { server, scope }));
        }
        Err(CiServerError::refusal(format!("{} is not a Gitea server, organization or repository", self.url)))
    }

    /// Fails if the server is Forgejo, which has Gitea's API paths but registers runners differently. `version` is the
    /// server's response to Gitea's version request.
    async fn reject_forgejo(&self, server: &str, version: &Value) -> Result<(), CiServerError> {
        let has_own_api = async || {
            let request = self.http.request(Method::GET, &format!("{server}/api/forgejo/v1/version"));
            let response = self.http.send::<Value>(request, "token", &self.token.read().ok()?).await.ok()?;
            response.get("version").map(drop)
        };
        if version["version"].as_str().is_some_and(|text| text.contains("+gitea-")) || has_own_api().await.is_some() {
            return Err(CiServerError::refusal(format!(
                "{server} is a Forgejo server, which `remuda runners gitea` does not support, because Forgejo \
                 registers runners differently. A workflow can still use `remuda run` as a build step"
            )));
        }
        Ok(())
    }

    async fn scope_of_owner(&self, server: &str, owner: &str) -> Result<String, CiServerError> {
        let user = self.call::<Value>(Method::GET, server, "user").await;
        match user {
            Ok(user) if user["login"].as_str().is_some_and(|own| own.eq_ignore_ascii_case(owner)) => {
                Ok("user".to_owned())
            }
            Err(error) if !error.is_refusal => Err(error),
            // A token for an organization may lack permission to read users.
            Ok(_) | Err(_) => Ok(format!("orgs/{owner}")),
        }
    }

    async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>, CiServerError> {
        let server = &self.resolve_scope().await?.server;
        let mut all = Vec::new();
        for number in 1..=MAX_PAGES {
            let page: Page<T> =
                self.call(Method::GET, server, &format!("{path}limit={PAGE_SIZE}&page={number}")).await?;
            let before = all.len();
            all.extend(page.jobs.unwrap_or_default());
            if all.len() == before || all.len() >= page.total_count {
                break;
            }
        }
        Ok(all)
    }

    async fn list_jobs(&self, status: &str) -> Result<Vec<ListedJob>, CiServerError> {
        self.list(&format!("{}/actions/jobs?status={status}&", self.resolve_scope().await?.scope)).await
    }

    /// Converts a job from Gitea's API into a [`CiJob`], using the job's API path as its ID. Its `group` field is set
    /// to the repository, organization or other Gitea scope in which its runner will be registered.
    fn job_from_listing(&self, gitea_scope: &GiteaScope, listed: &ListedJob) -> CiJob {
        let id = listed.url.rsplit_once("/api/v1/").map(|(_, path)| path.to_owned()).unwrap_or_default();
        let repository =
            id.strip_prefix("repos/").and_then(|path| path.rsplit_once("/actions/jobs/")).unwrap_or_default().0;
        let scope = if self.has_idle_runners { gitea_scope.scope.clone() } else { format!("repos/{repository}") };
        let result = match &*listed.conclusion {
            "" => None,
            "success" | "skipped" => Some(JobResult::Succeeded),
            "cancelled" => Some(JobResult::Cancelled),
            _ => Some(JobResult::Failed),
        };
        // Label the job with its repository even if its runner serves all of them, so that repositories share the pool
        // fairly.
        let job = CiJob { group: scope, ..CiJob::default() }
            .with_label("repository", repository)
            .with_label("branch", &listed.head_branch);
        let job = job.with_label("owner", repository.split('/').next().unwrap_or_default());
        CiJob { name: listed.name.clone(), result, id: id.clone(), ..job.with_label("run", &listed.run_id.to_string()) }
    }

    /// Fetches the current state of the job that a runner is known to have.
    async fn refresh_job(&self, runner: &RunnerRegistration, known: &CiJob) -> Result<CiJob, CiServerError> {
        let gitea_scope = self.resolve_scope().await?;
        let listed: Option<ListedJob> =
            none_if_not_found(self.call(Method::GET, &gitea_scope.server, &known.id).await)?;
        Ok(match listed.filter(|listed| listed.is_taken_by(runner)) {
            Some(listed) => self.job_from_listing(gitea_scope, &listed),
            None if runner.is_foreign => known.clone(),
            // The job was deleted or is being rerun.
            None => CiJob { result: Some(JobResult::Cancelled), ..known.clone() },
        })
    }

    /// Returns `true` for Gitea 1.27 or later, which lists the caller of a reusable workflow as a queued job without
    /// labels but gives it to no runner. The version is not cached, because the server may be upgraded.
    async fn expands_reusable_workflows(&self, server: &str) -> Result<bool, CiServerError> {
        let response: Value = self.call(Method::GET, server, "version").await?;
        Ok(!["1.25.", "1.26."].iter().any(|old| response["version"].as_str().is_some_and(|it| it.starts_with(old))))
    }

    /// Returns `true` if our runners have all the labels that a job needs. Logs mismatches, because a wrong `runs-on`
    /// is the usual reason for a stuck job.
    fn matches_labels(&self, listed: &ListedJob) -> bool {
        let wanted = listed.labels.clone().unwrap_or_default();
        let names = self.label_names();
        let matches_labels = wanted.iter().all(|label| names.contains(&&**label));
        let mut logged_mismatches = self.logged_mismatches.borrow_mut();
        if !matches_labels
            && logged_mismatches.len() < MAX_LOGGED_LABEL_MISMATCHES
            && logged_mismatches.insert(wanted.clone())
        {
            let [name, wanted, names] = [listed.name.clone(), wanted.join(", "), names.join(", ")];
            tracing::info!(
                "{}",
                line(&format!("{name} is left to other runners: it runs on {wanted}, and --labels has {names}"))
            );
        }
        matches_labels
    }
}

impl CiSystem for Gitea {
    fn identity(&self) -> String {
        format!("gitea {}", self.url)
    }

    fn program(&self) -> RunnerProgram {
        let relative_paths = &["gitea-runner", "act_runner"];
        let on_host: Vec<&str> = self.labels.iter().filter_map(|label| label.strip_suffix(":host")).collect();
        let limitation = Limitation {
            name: "services",
            detail: format!(
                "`services:` are not started for `runs-on: {}` without a `container:`",
                on_host.join("` or `")
            ),
            remedy: "give each label an image, as in \
                     --labels ubuntu-latest:docker://docker.gitea.com/runner-images:ubuntu-latest",
        };

        RunnerProgram {
            relative_paths,
            installed: relative_paths.map(str::to_owned).into(),
            server: self.url.to_string(),
            // Actions such as `checkout` need Node.js, which this runner does not include.
            needs: if on_host.is_empty() { &[] } else { &["git", "node"] },
            // This is the first version with `--once`.
            min_version: [0, 2, 12],
            needs_docker: self.labels.iter().any(|label| label.contains(":docker:")),
            limitation: (!on_host.is_empty()).then_some(limitation),
            ..RunnerProgram::default()
        }
    }

    async fn connect(&self) -> Result<(), CiServerError> {
        let GiteaScope { server, scope } = self.resolve_scope().await?;
        // Requesting the registration token tests the permission to register. Gitea reuses an existing token.
        let token =
            self.call::<IgnoredAny>(Method::POST, server, &format!("{scope}/actions/runners/registration-token")).await;
        token.and(self.list_jobs("queued").await).map(drop).map_err(|error| error.with_advice(PERMISSIONS_ADVICE))
    }

    fn describe_jobs(&self) -> String {
        format!(
            "jobs of {} with `runs-on: {}`",
            self.url.as_str().trim_end_matches('/'),
            self.label_names().join("` or `")
        )
    }

    async fn poll(&self, asked: PollRequest<'_>) -> Result<PolledJobs, CiServerError> {
        tokio::time::sleep_until(self.next_poll.get()).await;
        let gitea_scope = self.resolve_scope().await?;
        let began = Instant::now();
        // List queued jobs before running ones, so that a job that starts in between is not missed.
        let mut queued = self.list_jobs("queued").await?;
        let running = if asked.runners.is_empty() { Vec::new() } else { self.list_jobs("in_progress").await? };
        let begun: HashSet<u64> = running.iter().map(|job| job.id).collect();
        queued.retain(|job| !begun.contains(&job.id) && self.matches_labels(job));
        let has_labels = |job: &ListedJob| job.labels.as_ref().is_some_and(|labels| !labels.is_empty());
        if !queued.iter().all(has_labels) && self.expands_reusable_workflows(&gitea_scope.server).await? {
            queued.retain(has_labels);
        }
        queued.sort_by_key(|job| job.id);
        queued.dedup_by_key(|job| job.id);
        let mut taken: Vec<_> =
            running.iter().map(|job| (job.runner_name.clone(), self.job_from_listing(gitea_scope, job))).collect();
        for runner in asked.runners.iter().filter(|runner| running.iter().all(|job| job.runner_name != runner.name)) {
            if let Some(known) = runner.job.as_ref().filter(|job| job.result.is_none()) {
                taken.push((runner.name.clone(), self.refresh_job(runner, known).await?));
            }
        }
        // Poll a slow server less often, to leave it time for other work.
        self.next_poll.set(began + POLL_INTERVAL.max(4 * began.elapsed()));
        let waiting = queued.iter().map(|job| self.job_from_listing(gitea_scope, job)).collect();
        let any = CiJob { group: gitea_scope.scope.clone(), ..CiJob::default() };
        Ok(PolledJobs { waiting, counted: 0, any, taken })
    }

    fn is_label_certain(&self, job: &CiJob, label: &str) -> bool {
        job.group.starts_with("repos/") && matches!(label, "repository" | "owner")
    }

    async fn register(&self, runner: &RunnerRegistration) -> Result<Option<LaunchSpec>, CiServerError> {
        let server = &self.resolve_scope().await?.server;
        let path = format!("{}/actions/runners/registration-token", runner.wanted.group);
        let token: Value =
            self.call(Method::POST, server, &path).await.map_err(|error| error.with_advice(PERMISSIONS_ADVICE))?;
        let token = token["token"].as_str().unwrap_or_default();
        let asked = json!({ "name": runner.name, "token": token, "labels": self.label_names(), "ephemeral": true });
        let request =
            self.http.request(Method::POST, &format!("{server}/api/actions/runner.v1.RunnerService/Register"));
        let answer: Value = self.http.send(request.json(&asked), "", token).await?;
        let registered = &answer["runner"];
        let id = registered["id"].as_str().and_then(|id| id.parse::<u64>().ok());
        let file = json!({
            "id": id, "uuid": registered["uuid"], "token": registered["token"], "name": runner.name, "address": server,
            "labels": self.labels, "ephemeral": true,
        });
        let env = env_map([("RUNNER_REGISTRATION", &file.to_string()), ("RUNNER_CONFIG", &self.config)]);
        let secret = registered["token"].as_str().unwrap_or_default().to_owned();
        Ok(Some(LaunchSpec { script: LAUNCH_SCRIPT, env, secret, id, ..LaunchSpec::default() }))
    }

    async fn dismiss(&self, _: &RunnerRegistration) -> Result<DismissalResult, CiServerError> {
        Ok(DismissalResult::Signal(rustix::process::Signal::TERM))
    }

    async fn outcome(&self, runner: &RunnerRegistration, _: Option<u8>) -> Result<Option<CiJob>, CiServerError> {
        if let Some(known) = &runner.job {
            return self.refresh_job(runner, known).await.map(Some);
        }

        // The job finished between two polls. It is most likely the one that the runner was started for, or else one of
        // the latest.
        let gitea_scope = self.resolve_scope().await?;
        let scope = &runner.wanted.group;
        let mut listed = Vec::new();
        if !runner.wanted.id.is_empty() {
            listed.extend(none_if_not_found(
                self.call::<ListedJob>(Method::GET, &gitea_scope.server, &runner.wanted.id).await,
            )?);
        }

        for status in ["in_progress", "completed"] {
            let path = |page: usize| format!("{scope}/actions/jobs?status={status}&limit={PAGE_SIZE}&page={page}");
            if !listed.iter().any(|job| job.is_taken_by(runner))
                && let Some(first) =
                    none_if_not_found(self.call::<Page<ListedJob>>(Method::GET, &gitea_scope.server, &path(1)).await)?
            {
                let jobs = first.jobs.unwrap_or_default();
                let last = first.total_count.div_ceil(jobs.len().max(1));
                listed.extend(jobs);
                for page in last.saturating_sub(1).max(2)..=last {
                    let page: Page<ListedJob> = self.call(Method::GET, &gitea_scope.server, &path(page)).await?;
                    listed.extend(page.jobs.unwrap_or_default());
                }
            }
        }

        Ok(listed.iter().find(|job| job.is_taken_by(runner)).map(|job| self.job_from_listing(gitea_scope, job)))
    }

    /// Removes the runner from Gitea. It is looked up by name, because the response that contained its ID may have been
    /// lost.
    async fn unregister(&self, runner: &RunnerRegistration) -> Result<(), CiServerError> {
        let server = &self.resolve_scope().await?.server;
        let path = format!("{}/actions/runners", runner.wanted.group);
        let listed = none_if_not_found(self.list::<ListedRunner>(&format!("{path}?")).await)?.unwrap_or_default();
        for own in listed.iter().filter(|listed| listed.name == runner.name) {
            none_if_not_found(self.call::<IgnoredAny>(Method::DELETE, server, &format!("{path}/{}", own.id)).await)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_name_strips_only_host_and_docker_suffixes() {
        let labels = ["a", "a:host", "a:docker://node:22", "pool:7"];
        assert_eq!(labels.map(label_name), ["a", "a", "a", "pool:7"]);
    }
}
