//! What people type to look after jobs: jobs, logs, stop, fetch.
//!
//! Never here: what the words do.

use clap::Args;

use crate::values;

pub(super) const AFTER_JOBS: &str = "\
Ended jobs are known for a day, and at most 100,000 of them. A name means the newest job that has it; `remuda jobs NAME` shows how
the others are named.

Examples:
  remuda jobs
  remuda jobs --failed
  remuda jobs make-k3f9";

pub(super) const AFTER_LOGS: &str = "\
The job's host has its output, for a day. A terminal gets text and colours only; a pipe or a file gets every byte.

With -f the exit status is that of the job, or 125 if it was stopped, lost or has expired. Ctrl-C ends the looking, not the job.

Examples:
  remuda logs
  remuda logs -f soak-9xk2
  remuda logs --tail 20 make-k3f9";

#[derive(Debug, Args)]
pub(crate) struct JobsArgs {
    /// Name of a job, to see how it stands and why it waits
    #[arg(value_name = "NAME")]
    pub(crate) job: Option<String>,
    /// List jobs of this pool only
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// List the jobs of all teams; a client's account lists only its own team's by default
    #[arg(short, long, conflicts_with = "job")]
    pub(crate) all: bool,
    /// List only jobs that have ended and not succeeded
    #[arg(long, conflicts_with = "job")]
    pub(crate) failed: bool,
    /// How many ended jobs to list
    #[arg(short = 'n', long, value_name = "NUMBER", default_value_t = 20, conflicts_with = "job")]
    #[arg(value_parser = values::whole::<usize>(0, 1_000_000))]
    pub(crate) last: usize,
}

#[derive(Debug, Args)]
pub(crate) struct JobArgs {
    /// Name of the job; by default the last one that you have started on this machine
    #[arg(value_name = "NAME")]
    pub(crate) job: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    /// Name of the job; by default the last one that you have started on this machine
    #[arg(value_name = "NAME")]
    pub(crate) job: Option<String>,
    /// Go on until the job has ended, and exit with its status
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Begin with the last so many lines of standard output, and of standard error
    #[arg(short = 'n', long, value_name = "LINES", value_parser = values::whole::<usize>(0, 1_000_000))]
    pub(crate) tail: Option<usize>,
}

#[derive(Debug, Args)]
pub(crate) struct StopArgs {
    /// Names of the jobs
    #[arg(value_name = "NAME", required = true)]
    pub(crate) jobs: Vec<String>,
    /// Why, for whoever has started them
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
}
