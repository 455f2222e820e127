//! The settings for autoscaling runners and for each CI system. Most fields correspond to a flag of `remuda runners`,
//! and error messages refer to them by that flag.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use remuda_client::Acquire;
use remuda_client::execution::RootOptions;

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
    /// Whether a shutdown waits for running jobs. Otherwise they keep running, and a restart takes them over.
    pub drain: bool,
    /// The directory that stores the runners' leases across restarts, or `None` for the default one.
    pub state_dir: Option<PathBuf>,
    /// The address on which to serve metrics and health checks, if any.
    pub admin: Option<SocketAddr>,
}

/// The address of a CI server, and the token for it.
#[derive(Debug)]
pub struct ServerSettings {
    /// The URL of Buildkite's agent API, or else of the repository, owner or server whose jobs are run.
    pub url: String,
    /// Whether the token may be sent to another machine without TLS.
    pub insecure: bool,
    /// The file with the token. If it is `None`, the token is read from the CI system's usual variable.
    pub token_file: Option<PathBuf>,
}

/// A GitHub App, which is used instead of a personal token.
#[derive(Debug)]
pub struct GithubApp {
    /// The file with the app's private key.
    pub key_file: PathBuf,
    /// The client ID or App ID.
    pub id: String,
    /// The installation ID.
    pub installation: u64,
}
