//! What may be typed to run the jobs of a CI system.
//!
//! Never here: what the words do.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum, ValueHint};

use crate::values;

pub(super) const AFTER_RUNNERS: &str = "\
For each job that waits in the CI system a worker is leased. The system's own runner does that one job there, and the worker is
returned. The command runs until it is stopped. Jobs outlast a restart of up to 5 minutes.

Examples:
  remuda runners gitea https://git.example/web --gitea-token-file token --software ./gitea-runner
  remuda runners github https://github.com/my-org --github-token-file token --software ./actions-runner
  remuda runners buildkite --queue linux --buildkite-token-file token --software ./buildkite-agent
  remuda runners command --count 4 -- /opt/agent/one-job";

const AFTER_CHECK: &str = "\
Exit status: 10 if runners could not work, else 0.

Example:
  remuda runners check gitea https://git.example/web --gitea-token-file token --software ./gitea-runner";

/// The most runners that a flag may ask for.
const MOST: u64 = 10_000;

#[derive(Debug, Subcommand)]
pub(crate) enum RunnersCommand {
    #[command(flatten)]
    Serve(SystemCommand),
    /// With the words of one of the others: try the token, look at a worker as its runner would, and say what is missing
    #[command(subcommand, after_help = AFTER_CHECK)]
    Check(SystemCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum SystemCommand {
    /// Jobs of Gitea Actions
    Gitea(GiteaArgs),
    /// Jobs of GitHub Actions, as a runner scale set
    Github(GithubArgs),
    /// Jobs of a Buildkite queue
    Buildkite(BuildkiteArgs),
    /// Any runner that waits for one job, does it and exits, such as `gitlab-runner run-single`
    Command(CommandArgs),
}

#[derive(Debug, Args)]
pub(crate) struct GiteaArgs {
    /// Address of a repository, of an organization or user, or of the whole server
    pub(crate) url: String,
    /// File with an access token of its owner; GITEA_TOKEN can have the token itself
    #[arg(long, value_name = "FILE", value_parser = values::path())]
    pub(crate) gitea_token_file: Option<PathBuf>,
    /// What `runs-on` may say, separated by commas. NAME:docker://IMAGE runs those jobs in a container on the worker
    #[arg(long, value_delimiter = ',', default_value = "remuda")]
    pub(crate) labels: Vec<String>,
    #[command(flatten)]
    pub(crate) idle: IdleArgs,
    #[command(flatten)]
    pub(crate) server: CiServerArgs,
    #[command(flatten)]
    pub(crate) runners: RunnersArgs,
}

#[derive(Debug, Args)]
pub(crate) struct GithubArgs {
    /// Address of a repository, an organization or an enterprise
    pub(crate) url: String,
    /// File with a personal access token; GITHUB_TOKEN can have the token itself
    #[arg(long, value_name = "FILE", value_parser = values::path(), conflicts_with = "app_key_file")]
    pub(crate) github_token_file: Option<PathBuf>,
    /// In place of a token: file with the private key of a GitHub App
    #[arg(long, value_name = "FILE", value_parser = values::path(), requires_all = ["app_id", "app_installation"])]
    pub(crate) app_key_file: Option<PathBuf>,
    /// Client ID or App ID of that app
    #[arg(long, value_name = "ID", requires = "app_key_file")]
    pub(crate) app_id: Option<String>,
    /// Number of its installation
    #[arg(long, value_name = "NUMBER", requires = "app_key_file")]
    pub(crate) app_installation: Option<u64>,
    /// What `runs-on` may say, separated by commas; the first is the name of the scale set
    #[arg(long, value_delimiter = ',', default_value = "remuda")]
    pub(crate) labels: Vec<String>,
    /// Runner group of the scale set, if it is not the default one
    #[arg(long, value_name = "NAME")]
    pub(crate) group: Option<String>,
    #[command(flatten)]
    pub(crate) idle: IdleArgs,
    #[command(flatten)]
    pub(crate) server: CiServerArgs,
    #[command(flatten)]
    pub(crate) runners: RunnersArgs,
}

#[derive(Debug, Args)]
pub(crate) struct BuildkiteArgs {
    /// Key of the queue
    #[arg(long, value_name = "KEY")]
    pub(crate) queue: String,
    /// File with an agent token of the queue's cluster; BUILDKITE_AGENT_TOKEN can have the token itself
    #[arg(long, value_name = "FILE", value_parser = values::path())]
    pub(crate) buildkite_token_file: Option<PathBuf>,
    /// Agent tags beside the queue, separated by commas. Jobs that ask for others are left to other agents
    #[arg(long, value_delimiter = ',', value_name = "KEY=VALUE")]
    pub(crate) tags: Vec<String>,
    /// Address of the agent API
    #[arg(long, default_value = "https://agent.buildkite.com/v3")]
    pub(crate) url: String,
    #[command(flatten)]
    pub(crate) server: CiServerArgs,
    #[command(flatten)]
    pub(crate) runners: RunnersArgs,
}

#[derive(Debug, Args)]
pub(crate) struct CommandArgs {
    /// How many run at a time, with a job or waiting for one
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = values::whole::<usize>(1, MOST))]
    pub(crate) count: usize,
    /// Signal at which the runner exits if it has no job, and else after it. Without one it is never asked to leave
    #[arg(long, value_name = "SIGNAL", ignore_case = true)]
    pub(crate) stop_signal: Option<SignalWord>,
    #[command(flatten)]
    pub(crate) runners: RunnersArgs,
    /// Command and its arguments. It finds a name of its own in RUNNER_NAME
    #[arg(last = true, required = true, value_name = "CMD")]
    pub(crate) command: Vec<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
#[value(rename_all = "UPPER")]
pub(crate) enum SignalWord {
    #[value(alias = "SIGHUP")]
    Hup,
    #[value(alias = "SIGINT")]
    Int,
    #[value(alias = "SIGQUIT")]
    Quit,
    #[value(alias = "SIGTERM")]
    Term,
    #[value(alias = "SIGUSR1")]
    Usr1,
}

// Runners without a job, where any runner can take any job.
#[derive(Debug, Default, Args)]
pub(crate) struct IdleArgs {
    /// Runners that wait for jobs, each on a worker, so that a job starts at once
    #[arg(long, value_name = "NUMBER", default_value_t = 0, value_parser = values::whole::<usize>(0, MOST))]
    pub(crate) min_idle: usize,
}

// What all that ask a server for jobs have.
#[derive(Debug, Default, Args)]
pub(crate) struct CiServerArgs {
    /// The most runners at a time; by default one for each job, as far as the pool has workers
    #[arg(long, value_name = "NUMBER", value_parser = values::whole::<usize>(1, MOST))]
    pub(crate) max: Option<usize>,
    /// Allow http:// to other machines, where anybody on the way can read the tokens
    #[arg(long)]
    pub(crate) insecure: bool,
}

// What all systems have.
#[derive(Debug, Args)]
pub(crate) struct RunnersArgs {
    /// The runner's program, or a folder with it, which is sent to each worker; by default it must be installed there
    #[arg(long, value_name = "PATH", value_parser = values::path(), value_hint = ValueHint::AnyPath)]
    pub(crate) software: Option<PathBuf>,
    /// Pool to lease workers from; by default REMUDA_POOL, or else the only pool
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Labels that the workers must have, in Kubernetes selector syntax, such as 'os=linux,arch in (x86,arm)'
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) selector: String,
    /// Priority in the queue for a worker, higher first; capped at the pool's priority_max
    #[arg(long, value_name = "NUMBER", default_value_t = 0, value_parser = values::whole::<u32>(0, u32::MAX.into()), allow_negative_numbers = true)]
    pub(crate) priority: u32,
    /// Label of all these jobs; repeatable. With `job-key` all of them share their caches
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) job_label: Vec<String>,
    /// Environment variable for the runner and its job; NAME alone passes on its value from here; repeatable
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    pub(crate) env: Vec<String>,
    /// How long a runner keeps its worker when the job that it was started for has gone elsewhere
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = values::duration)]
    pub(crate) idle_timeout: Duration,
    /// What becomes of running jobs at SIGTERM and Ctrl-C
    #[arg(long, value_name = "ACTION", default_value = "leave")]
    pub(crate) on_stop: OnStopWord,
    /// Folder that keeps the leases of running jobs for the next start; by default one in $XDG_STATE_HOME/remuda/runners or
    /// ~/.local/state/remuda/runners
    #[arg(long, value_name = "DIR", value_parser = values::path())]
    pub(crate) state_dir: Option<PathBuf>,
    /// Serve /metrics, /livez and /readyz here, in plain text
    #[arg(long, value_name = "IP:PORT", value_parser = values::socket_address)]
    pub(crate) admin: Option<SocketAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum OnStopWord {
    /// They go on, and a start within 5 minutes takes them over
    Leave,
    /// They are waited for
    Finish,
}
