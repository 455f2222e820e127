//! The settings for autoscaling runners and for each CI system. Most fields correspond to a flag of `remuda runners`,
//! and error messages refer to them by that flag.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use remuda_client::Acquire;
use remuda_client::execution::RootOptions;
use rustix::process::Signal;

use crate::software::RunnerSoftware;

/// The settings that apply to every CI system. The caller must have validated them.
#[derive(Debug)]
pub struct EngineSettings {
    /// The template of the request with which each runner leases its worker. Each job adds its own name, labels and
    /// priority.
    pub acquire: Acquire,
    /// The container image and network for each runner. If the image needs a registry login, the stored credentials are
    /// read again for each runner.
    pub root: RootOptions,
    /// The pool's resource name, `pools/{pool}`.
    pub pool: String,
    /// The user's environment variables for each runner and its job.
    pub env: HashMap<String, String>,
    /// The software that each runner runs.
    pub software: RunnerSoftware,
    /// The number of idle runners to keep ready.
    pub min_idle: usize,
    /// The maximum number of concurrent runners, or `None` if only the pool limits them.
    pub max: Option<usize>,
    /// How long an idle runner that no job needs keeps its worker.
    pub idle_timeout: Duration,
    /// The treatment of running jobs when `remuda runners` is stopped.
    pub on_stop: OnStop,
    /// The directory that stores the runners' leases across restarts, or `None` for the default one.
    pub state_dir: Option<PathBuf>,
    /// The address on which to serve metrics and health checks, if any.
    pub admin: Option<SocketAddr>,
}

/// The treatment of running jobs when `remuda runners` is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnStop {
    /// The jobs keep running, and `remuda runners` takes them over when it is restarted.
    Leave,
    /// Shutdown waits for the jobs to finish.
    Finish,
}

/// The settings for Gitea Actions.
#[derive(Debug)]
pub struct GiteaSettings {
    /// The URL of a repository, an organization, a user or the whole server.
    pub url: String,
    /// Whether the token may be sent to another machine without TLS.
    pub insecure: bool,
    /// The file with the access token. If it is `None`, the token is read from `GITEA_TOKEN`.
    pub token_file: Option<PathBuf>,
    /// The runner labels that workflows can use in `runs-on`.
    pub labels: Vec<String>,
    /// The file with the user's configuration for Gitea's runner, if any.
    pub config_file: Option<PathBuf>,
    /// Whether [`EngineSettings::min_idle`] is greater than zero.
    pub has_idle_runners: bool,
}

/// The settings for GitHub Actions.
#[derive(Debug)]
pub struct GithubSettings {
    /// The URL of a repository, an organization or an enterprise.
    pub url: String,
    /// Whether the token may be sent to another machine without TLS.
    pub insecure: bool,
    /// The file with a personal access token. If it is `None`, the token is read from `GITHUB_TOKEN`.
    pub token_file: Option<PathBuf>,
    /// The file with the private key of a GitHub App, which is used instead of a token.
    pub app_key_file: Option<PathBuf>,
    /// The client ID or App ID of the GitHub App.
    pub app_id: Option<String>,
    /// The installation ID of the GitHub App.
    pub app_installation: Option<u64>,
    /// The runner labels that workflows can use in `runs-on`. The first one names the scale set.
    pub labels: Vec<String>,
    /// The scale set's runner group, or `None` for the default group.
    pub group: Option<String>,
    /// The `USER@HOST` that runs this process, which GitHub records as the owner of the session that receives job
    /// messages.
    pub owner: String,
}

/// The settings for Buildkite. The key under which this process registers with Buildkite is derived from `owner`,
/// `queue`, `pool` and `selector`.
#[derive(Debug)]
pub struct BuildkiteSettings {
    /// The URL of the agent API.
    pub url: String,
    /// Whether the token may be sent to another machine without TLS.
    pub insecure: bool,
    /// The file with the agent token. If it is `None`, the token is read from `BUILDKITE_AGENT_TOKEN`.
    pub token_file: Option<PathBuf>,
    /// The key of the Buildkite queue.
    pub queue: String,
    /// The agent tags in addition to the queue, each as `KEY=VALUE`.
    pub tags: Vec<String>,
    /// The `USER@HOST` that runs this process.
    pub owner: String,
    /// The value of `--pool`, or `None` if the flag was not given.
    pub pool: Option<String>,
    /// The value of `--selector`, which selects workers by their labels.
    pub selector: String,
}

/// The settings for a runner program that waits for one job on its own.
#[derive(Debug)]
pub struct CommandSettings {
    /// The runner's command and its arguments. It must not be empty.
    pub command: Vec<String>,
    /// The runner's environment variables, as in [`EngineSettings::env`]. If the command is GitLab's runner, its server
    /// URL and token are looked up here.
    pub env: HashMap<String, String>,
    /// The number of runners to keep running, whether busy or idle.
    pub count: usize,
    /// The signal that makes a runner exit gracefully, or `None` if runners are never asked to exit.
    pub stop_signal: Option<Signal>,
}
