//! What holders of leases may type: run, exec, shell, cp, acquire, renew, return.
//!
//! Never here: what the words do.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum, ValueHint};

use crate::values;

/// The highest priority there is.
const MOST: u64 = u32::MAX as u64;

// What `docker exec -it` and `kubectl exec -it` have. As documentation it would be that of the command.
#[derive(Debug, Args)]
pub(crate) struct TerminalArgs {
    /// Input is passed on in any case
    #[arg(short = 'i', long = "interactive", hide = true)]
    pub(crate) _interactive: bool,
    /// Only `remuda shell` gives a command a terminal
    #[arg(short = 't', long = "tty", hide = true)]
    pub(crate) is_wanted: bool,
}

// Which worker is asked for, and for whom.
#[derive(Debug, Default, Args)]
pub(crate) struct WantedArgs {
    /// Pool to lease a worker from, or POOL/WORKER for this very worker; by default REMUDA_POOL, or else the only pool
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Name of the job, up to 128 characters; by default that of its program and four random letters
    #[arg(long)]
    pub(crate) job: Option<String>,
    /// Labels that the worker must have, in Kubernetes selector syntax, such as 'os=linux,arch in (x86,arm)'
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) selector: String,
    /// Priority in the queue for a worker, higher first; capped at the pool's priority_max
    #[arg(long, value_name = "NUMBER", default_value_t = 0, value_parser = values::whole::<u32>(0, MOST), allow_negative_numbers = true)]
    pub(crate) priority: u32,
    /// Label of the job; repeatable. Label `job-key`, or the one that the pool's faults.job_key names, groups jobs that
    /// share caches, and are blocked together when they leave workers dirty. A project has one by default
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) job_label: Vec<String>,
}

// What comes back after a command.
#[derive(Debug, Args)]
pub(crate) struct FetchArgs {
    /// File or folder to bring back to the same path here, also when the command fails; may have `*` and `**`; repeatable
    #[arg(long = "fetch", value_name = "PATH")]
    pub(crate) paths: Vec<PathBuf>,
}

// The worker of a further command, and the project that goes there first.
#[derive(Debug, Args)]
pub(crate) struct PlaceArgs {
    #[command(flatten)]
    held: HeldArgs,
    /// Project to bring up to date there first, as for `remuda run`. Without WORKER it must begin with `.`, `/` or `~`
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    folder: Option<PathBuf>,
}

impl PlaceArgs {
    /// The two apart: a first word that looks like a path is the folder.
    pub(crate) fn split(self) -> (HeldArgs, Option<PathBuf>) {
        let Self { mut held, folder } = self;
        let first = held.worker.take_if(|word| folder.is_none() && word.starts_with(['.', '/', '~']));
        (held, folder.or(first.map(PathBuf::from)))
    }
}

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    pub(crate) terminal: TerminalArgs,
    /// Project to send along: the files that git sees in this folder's work tree, as they are on disk. Without it the job
    /// starts in an empty folder
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub(crate) folder: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) fetch: FetchArgs,
    #[command(flatten)]
    pub(crate) wanted: WantedArgs,
    /// How long to wait for a free worker, at most 24h; by default at a terminal until Ctrl-C, and else 30s
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) wait: Option<Duration>,
    /// How long the lease lasts without renewal, 1s to 24h; renewed in the background; the pool's lease.ttl by default
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) ttl: Option<Duration>,
    /// Begin without what the worker keeps of earlier jobs with this job key, and replace it
    #[arg(long)]
    pub(crate) no_cache: bool,
    /// Environment variable for the command; NAME alone passes on its value from here; repeatable
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    pub(crate) env: Vec<String>,
    /// Give the command an empty standard input, and leave the one here alone
    #[arg(short = 'n', long)]
    pub(crate) no_input: bool,
    /// Print the job's name and exit once it runs: its host renews the lease, and keeps output and what --fetch names for a day
    #[arg(short, long, conflicts_with = "wait_clean")]
    pub(crate) detach: bool,
    /// Exit only when the worker has been cleaned and checked; fail with 125 if it is not clean after 5 minutes
    #[arg(long)]
    pub(crate) wait_clean: bool,
    /// Write how the run ended to this file, as JSON, for programs that must know why it failed
    #[arg(long, value_name = "FILE", value_parser = values::path())]
    pub(crate) status_file: Option<PathBuf>,
    /// Command and its arguments; for pipes and variables run a shell: -- sh -c '...'
    #[arg(last = true, required = true, value_name = "CMD")]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(crate) struct LeaseFileArgs {
    /// File that keeps the lease between commands; by default one per worker in $XDG_STATE_HOME/remuda/leases or
    /// ~/.local/state/remuda/leases. With `-`, acquire prints the lease, and the others read it from standard input
    #[arg(long, env = "REMUDA_LEASE", hide_env_values = true, value_name = "FILE", value_parser = values::path())]
    pub(crate) lease_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct HeldArgs {
    /// Worker that you hold, as POOL/WORKER or its id; for exec and shell also the name of a job that runs. Not needed with a lease
    /// file, or where you hold only one
    #[arg(value_name = "WORKER")]
    pub(crate) worker: Option<String>,
    #[command(flatten)]
    pub(crate) file: LeaseFileArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ExecArgs {
    #[command(flatten)]
    pub(crate) place: PlaceArgs,
    #[command(flatten)]
    pub(crate) fetch: FetchArgs,
    #[command(flatten)]
    pub(crate) terminal: TerminalArgs,
    /// Environment variable for the command; NAME alone passes on its value from here; repeatable
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    pub(crate) env: Vec<String>,
    /// Give the command an empty standard input, and leave the one here alone
    #[arg(short = 'n', long)]
    pub(crate) no_input: bool,
    /// Name of the command under its lease; the same command line with the same name attaches to it again, or to what is
    /// left of its output; up to 64 letters, digits, '-', '_' and '.'
    #[arg(long, value_name = "NAME")]
    pub(crate) id: Option<String>,
    /// Command and its arguments; for pipes and variables run a shell: -- sh -c '...'
    #[arg(last = true, required = true, value_name = "CMD")]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(crate) struct ShellArgs {
    #[command(flatten)]
    pub(crate) place: PlaceArgs,
    /// Lease a worker of this pool for the shell, or with POOL/WORKER this very worker, and return it afterwards. If you hold
    /// none, that is done without this flag, too
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Lease a worker with these labels, in Kubernetes selector syntax
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) selector: String,
    /// How long to wait for a free worker, at most 24h; by default until Ctrl-C
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) wait: Option<Duration>,
    /// Name of the shell under its lease: it goes on when you leave it, and the same command line attaches to it again
    #[arg(long, value_name = "NAME")]
    pub(crate) id: Option<String>,
    /// Another command to run at the terminal; by default bash, or else sh
    #[arg(last = true, value_name = "CMD")]
    pub(crate) command: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct CopyArgs {
    /// Files and folders to copy: PATH, JOB:PATH, or WORKER:PATH with a worker that you hold; without a name that of the lease file.
    /// On the worker `*`, `?`, `[..]` and `~` mean what they do in a shell. `-` is standard input
    #[arg(value_name = "FROM", required = true)]
    pub(crate) from: Vec<OsString>,
    /// Where the copy goes, written in the same way; `-` is standard output
    #[arg(value_name = "TO", required = true)]
    pub(crate) to: OsString,
    /// As `cp` and `scp` have it; folders are copied with all that is in them in any case
    #[arg(short = 'r', long = "recursive", short_aliases = ['R', 'a', 'p'], overrides_with = "_recursive", hide = true)]
    pub(crate) _recursive: bool,
    #[command(flatten)]
    pub(crate) file: LeaseFileArgs,
}

#[derive(Debug, Args)]
pub(crate) struct AcquireArgs {
    #[command(flatten)]
    pub(crate) wanted: WantedArgs,
    /// How long to wait for a free worker, at most 24h; by default at a terminal until Ctrl-C, elsewhere not at all, or 30s
    /// with a command
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) wait: Option<Duration>,
    /// How long the lease lasts without renewal, 1s to 24h; by default 15m at a terminal, and else the pool's lease.ttl
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) ttl: Option<Duration>,
    /// How many workers to lease, at most 64: all at once, or none; each lease gets a file of its own
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = values::whole::<u32>(1, 64))]
    pub(crate) count: u32,
    #[command(flatten)]
    pub(crate) file: LeaseFileArgs,
    /// Command to run here while the worker is held. It finds the lease in REMUDA_LEASE
    #[arg(last = true, value_name = "CMD")]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(crate) struct RenewArgs {
    #[command(flatten)]
    pub(crate) held: HeldArgs,
    #[command(flatten)]
    pub(crate) named: NamedArgs,
    /// How long the lease lasts from now on without renewal, 1s to 24h; unchanged by default
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    pub(crate) ttl: Option<Duration>,
}

// The worker as earlier releases want it.
#[derive(Debug, Args)]
pub(crate) struct NamedArgs {
    /// The same as WORKER
    #[arg(long = "worker", value_name = "WORKER", conflicts_with = "worker", hide = true)]
    pub(crate) named: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum OutcomeWord {
    /// The job succeeded; the worker is cleaned and leased again
    Success,
    /// The job failed, but the worker is fine: it is cleaned and leased again
    Failure,
    /// The worker is broken: the job is stopped, and the worker waits in Maintenance for an operator
    Broken,
    /// The worker must not be used again: it is cleaned, then retired
    #[value(name = "do_not_reuse", alias = "do-not-reuse")]
    DoNotReuse,
}

#[derive(Debug, Args)]
pub(crate) struct ReturnArgs {
    #[command(flatten)]
    pub(crate) held: HeldArgs,
    #[command(flatten)]
    pub(crate) named: NamedArgs,
    /// Job that must hold the worker; the command fails if the lease file names another
    #[arg(long)]
    pub(crate) job: Option<String>,
    /// How the job ended, and whether the worker can be used again
    #[arg(long, default_value = "success", ignore_case = true)]
    pub(crate) outcome: OutcomeWord,
    /// Exit status of the job, 128 + N for signal N; the pool's faults.exit_codes can map it to an outcome
    #[arg(long, value_name = "STATUS", value_parser = values::whole::<u8>(0, 255))]
    pub(crate) exit_code: Option<u8>,
    /// Exit as soon as the lease has ended, without waiting until the worker is clean
    #[arg(long)]
    pub(crate) no_wait: bool,
}
