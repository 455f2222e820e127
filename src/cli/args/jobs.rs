//! Arguments of the commands that manage jobs: `jobs`, `logs`, `stop` and `fetch`.

use std::path::PathBuf;

use clap::{Args, ValueHint};

use crate::args::value_parsers;

pub(super) const JOBS_HELP_FOOTER: &str = "\
Finished jobs are kept for a day, up to 100,000 of them. If several jobs have the same name, \
the name refers to the newest one,
and `remuda jobs NAME` shows how to refer to the others.

Examples:
  remuda jobs
  remuda jobs --failed
  remuda jobs make-k3f9";

pub(super) const LOGS_HELP_FOOTER: &str = "\
The job's host keeps the output for a day. On a terminal, control sequences other than colors are removed. \
A pipe or a file
receives the output unchanged.

With -f, the exit status is the job's, or 125 if the job was stopped, was lost or expired. \
Press Ctrl-C to stop following the
output. The job keeps running. If output is missing, the status is 125 instead of 0, unless you pass --tail.

Examples:
  remuda logs
  remuda logs -f soak-9xk2
  remuda logs --tail 20 make-k3f9";

#[derive(Debug, Args)]
pub(crate) struct JobsArgs {
    /// Job to show in detail, including why it is waiting
    #[arg(value_name = "NAME")]
    pub(crate) job: Option<String>,
    /// List only the jobs in this pool
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// List the jobs of all teams. By default, an account with the client role sees only its own team's jobs
    #[arg(short, long, conflicts_with = "job")]
    pub(crate) all: bool,
    /// List only finished jobs that did not succeed
    #[arg(long, conflicts_with = "job")]
    pub(crate) failed: bool,
    /// Number of finished jobs to list
    #[arg(short = 'n', long, value_name = "NUMBER", default_value_t = 20, conflicts_with = "job")]
    #[arg(value_parser = value_parsers::integer_parser::<usize>(0, 1_000_000))]
    pub(crate) last: usize,
}

#[derive(Debug, Args)]
pub(crate) struct FetchResultsArgs {
    /// Name of the job. Defaults to the last job that this shell has started
    #[arg(value_name = "NAME")]
    pub(crate) job: Option<String>,
    /// Directory in which to store the files, created if needed. Defaults to the one from which the job was started
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = value_parsers::path_parser())]
    pub(crate) to: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    /// Name of the job. Defaults to the last job that this shell has started
    #[arg(value_name = "NAME")]
    pub(crate) job: Option<String>,
    /// Follow the output until the job finishes, and exit with the job's status
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Start with only this many of the latest lines of standard output and of standard error
    #[arg(short = 'n', long, value_name = "LINES", value_parser = value_parsers::integer_parser::<usize>(0, 1_000_000))]
    pub(crate) tail: Option<usize>,
}

#[derive(Debug, Args)]
pub(crate) struct StopArgs {
    /// Names of the jobs to stop
    #[arg(value_name = "NAME", required = true)]
    pub(crate) jobs: Vec<String>,
    /// Reason to show the jobs' owners
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
}
