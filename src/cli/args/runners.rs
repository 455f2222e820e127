//! Arguments of the `remuda runners` commands, which run the jobs of a CI system.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum, ValueHint};

use crate::args::{RootArgs, value_parsers};

pub(super) const RUNNERS_HELP_FOOTER: &str = "\
CI runners are experimental: most CI servers and runners are only simulated in the tests. See docs/maturity.md.

This command leases a worker for each job queued in the CI system, \
starts that system's own runner on it for a single job, and
then returns the worker. It runs until you stop it. \
Running jobs survive a restart of this command that takes up to 5 minutes.

Examples:
  remuda runners gitea https://git.example/web --gitea-token-file token --software ./gitea-runner
  remuda runners github https://github.com/my-org --github-token-file token --software ./actions-runner
  remuda runners buildkite --queue linux --buildkite-token-file token --software ./buildkite-agent
  remuda runners command --count 4 -- /opt/agent/one-job";

const CHECK_HELP_FOOTER: &str = "\
Exit status: 10 if a problem would prevent runners from working, otherwise 0.

Example:
  remuda runners check gitea https://git.example/web --gitea-token-file token --software ./gitea-runner";

const COMMAND_HELP_FOOTER: &str = "\
The --stop-signal is sent once, to the outermost processes of CMD that handle it, \
or to its whole process group if none does. In a wrapper
script, start the runner with `exec`, and use `set -e` so that the script ends if the signal kills a setup command. \
A script that traps the
signal, or has an EXIT trap in Bash, must forward it. Shells always catch INT. With `timeout`, pass --foreground.

If CMD is `gitlab-runner run-single` itself, Remuda also verifies its token, \
takes each job's result from its log, and fails jobs that
specify an image, unless you set your own pre-build script. Its `cache:` archives are kept only with a job key.";

/// The largest number of runners that a flag accepts.
const MAX_RUNNERS: u64 = 10_000;

#[derive(Debug, Subcommand)]
pub(crate) enum RunnersCommand {
    #[command(flatten)]
    Serve(CiSystemCommand),
    /// Check a CI runner setup without running jobs: test the token, inspect a worker, and report anything that is
    /// missing. Takes the same arguments as the other subcommands
    #[command(subcommand, after_help = CHECK_HELP_FOOTER)]
    Check(CiSystemCommand),
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum CiSystemCommand {
    /// Run Gitea Actions jobs
    Gitea(GiteaArgs),
    /// Run GitHub Actions jobs as a runner scale set
    Github(GithubArgs),
    /// Run the jobs in a Buildkite queue
    Buildkite(BuildkiteArgs),
    /// Use any runner that waits for one job, runs it and exits
    #[command(after_help = COMMAND_HELP_FOOTER)]
    Command(CustomRunnerArgs),
}

#[derive(Debug, Args)]
pub(crate) struct GiteaArgs {
    /// URL of a repository, an organization, a user or the whole Gitea server
    pub(crate) url: String,
    /// File with a Gitea access token of a user who owns the repository, organization or server at the URL.
    /// Alternatively, put the token itself in GITEA_TOKEN
    #[arg(long, value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) gitea_token_file: Option<PathBuf>,
    /// Runner labels that workflows can use in `runs-on`, separated by commas. NAME:docker://IMAGE runs those jobs in a
    /// container on the worker, which `services:` require
    #[arg(long, value_delimiter = ',', default_value = "remuda")]
    pub(crate) labels: Vec<String>,
    /// YAML configuration for Gitea's runner, such as its cache server and container options. The labels, capacity,
    /// registration file, shutdown timeout and host work directory in it are ignored
    #[arg(long, value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) config: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) idle: IdleRunnerArgs,
    #[command(flatten)]
    pub(crate) server: CiServerArgs,
    #[command(flatten)]
    pub(crate) runners: CommonRunnerArgs,
}

#[derive(Debug, Args)]
pub(crate) struct GithubArgs {
    /// URL of a repository, an organization or an enterprise
    pub(crate) url: String,
    /// File with a personal access token. Alternatively, put the token itself in GITHUB_TOKEN
    #[arg(long, value_name = "FILE", value_parser = value_parsers::path_parser(), conflicts_with = "app_key_file")]
    pub(crate) github_token_file: Option<PathBuf>,
    /// File with the private key of a GitHub App, to use instead of a token
    #[arg(
        long,
        value_name = "FILE",
        value_parser = value_parsers::path_parser(),
        requires_all = ["app_id", "app_installation"]
    )]
    pub(crate) app_key_file: Option<PathBuf>,
    /// Client ID or App ID of the GitHub App
    #[arg(long, value_name = "ID", requires = "app_key_file")]
    pub(crate) app_id: Option<String>,
    /// Installation ID of the GitHub App
    #[arg(long, value_name = "NUMBER", requires = "app_key_file")]
    pub(crate) app_installation: Option<u64>,
    /// Runner labels that workflows can use in `runs-on`, separated by commas. The first label is also the name of the
    /// runner scale set on GitHub
    #[arg(long, value_delimiter = ',', default_value = "remuda")]
    pub(crate) labels: Vec<String>,
    /// GitHub runner group to put the runners in, if not the default one
    #[arg(long, value_name = "NAME")]
    pub(crate) group: Option<String>,
    #[command(flatten)]
    pub(crate) idle: IdleRunnerArgs,
    #[command(flatten)]
    pub(crate) server: CiServerArgs,
    #[command(flatten)]
    pub(crate) runners: CommonRunnerArgs,
}

#[derive(Debug, Args)]
pub(crate) struct BuildkiteArgs {
    /// Key of the Buildkite queue
    #[arg(long, value_name = "KEY")]
    pub(crate) queue: String,
    /// File with an agent token for the queue's Buildkite cluster. Alternatively, put the token itself in
    /// BUILDKITE_AGENT_TOKEN
    #[arg(long, value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) buildkite_token_file: Option<PathBuf>,
    /// Agent tags in addition to the queue, separated by commas. Jobs that require other tags are left for other agents
    #[arg(long, value_delimiter = ',', value_name = "KEY=VALUE")]
    pub(crate) tags: Vec<String>,
    /// URL of the Buildkite agent API
    #[arg(long, default_value = "https://agent.buildkite.com/v3")]
    pub(crate) url: String,
    #[command(flatten)]
    pub(crate) server: CiServerArgs,
    #[command(flatten)]
    pub(crate) runners: CommonRunnerArgs,
}

#[derive(Debug, Args)]
pub(crate) struct CustomRunnerArgs {
    /// Number of runners to keep running, whether busy or idle
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 1,
        value_parser = value_parsers::integer_parser::<usize>(1, MAX_RUNNERS)
    )]
    pub(crate) count: usize,
    /// Signal that makes the runner exit gracefully, immediately if idle or else after its job. If omitted, the runner
    /// is never asked to exit
    #[arg(long, value_name = "SIGNAL", ignore_case = true)]
    pub(crate) stop_signal: Option<SignalArg>,
    #[command(flatten)]
    pub(crate) runners: CommonRunnerArgs,
    /// Runner command, with its arguments. Each runner gets a unique name in RUNNER_NAME
    #[arg(last = true, required = true, value_name = "CMD")]
    pub(crate) command: Vec<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
#[value(rename_all = "UPPER")]
pub(crate) enum SignalArg {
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

// Options for idle runners, on CI systems where any runner can take any job.
#[derive(Debug, Args)]
pub(crate) struct IdleRunnerArgs {
    /// Number of idle runners to keep ready so that jobs start immediately. Each occupies a worker
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 0,
        value_parser = value_parsers::integer_parser::<usize>(0, MAX_RUNNERS)
    )]
    pub(crate) min_idle: usize,
}

// Options shared by the CI systems whose server is polled for jobs.
#[derive(Debug, Args)]
pub(crate) struct CiServerArgs {
    /// Maximum number of concurrent runners. By default there is one per job, limited only by the pool's workers
    #[arg(long, value_name = "NUMBER", value_parser = value_parsers::integer_parser::<usize>(1, MAX_RUNNERS))]
    pub(crate) max: Option<usize>,
    /// Allow http:// URLs for remote machines, even though this exposes tokens to anyone on the network path
    #[arg(long)]
    pub(crate) insecure: bool,
}

// Options shared by all CI systems.
#[derive(Debug, Args)]
pub(crate) struct CommonRunnerArgs {
    /// Runner executable, or a directory that contains it, to upload to each worker. By default the runner must already
    /// be installed there
    #[arg(long, value_name = "PATH", value_parser = value_parsers::path_parser(), value_hint = ValueHint::AnyPath)]
    pub(crate) software: Option<PathBuf>,
    /// Pool to lease workers from. Defaults to REMUDA_POOL, the pool `default` or the only pool
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Labels that the workers must have, in Kubernetes selector syntax, such as 'os=linux,arch in (x86,arm)'
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) selector: String,
    /// Priority while waiting for a worker. Higher values are served first. The pool's priority_max setting is the
    /// upper limit
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 0,
        value_parser = value_parsers::integer_parser::<u32>(0, u32::MAX.into()),
        allow_negative_numbers = true
    )]
    pub(crate) priority: u32,
    /// Label to attach to every job. Can be repeated. Setting `job-key` makes all the jobs share their caches
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) job_label: Vec<String>,
    #[command(flatten)]
    pub(crate) root: RootArgs,
    /// Set an environment variable for the runner and its job. NAME without a value forwards the local value. Can be
    /// repeated
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    pub(crate) env: Vec<String>,
    /// How long an idle runner keeps its worker after the job it was started for has gone to another runner
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = value_parsers::parse_duration)]
    pub(crate) idle_timeout: Duration,
    /// What to do with running jobs on SIGTERM or Ctrl-C
    #[arg(long, value_name = "ACTION", default_value = "leave")]
    pub(crate) on_stop: OnStopArg,
    /// Directory that stores the leases of running jobs across restarts. Defaults to a directory in
    /// $XDG_STATE_HOME/remuda/runners or ~/.local/state/remuda/runners
    #[arg(long, value_name = "DIR", value_parser = value_parsers::path_parser())]
    pub(crate) state_dir: Option<PathBuf>,
    /// Address on which to serve /metrics, /livez and /readyz, without TLS
    #[arg(long, value_name = "IP:PORT", value_parser = value_parsers::parse_socket_address)]
    pub(crate) admin: Option<SocketAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum OnStopArg {
    /// Leave the jobs running. Restarting this command within 5 minutes takes them over
    Leave,
    /// Wait for the jobs to finish
    Finish,
}
