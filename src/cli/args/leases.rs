//! Arguments of the commands that lease and use workers: `run`, `exec`, `shell`, `cp`, `acquire`, `enter`, `renew` and
//! `return`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{Args, ValueEnum, ValueHint};

use crate::args::{RootArgs, value_parsers};
use crate::error::Failure;

/// The highest value that `--priority` accepts.
const MAX_PRIORITY: u64 = u32::MAX as u64;

// Accepts the `-it` flags familiar from `docker exec` and `kubectl exec`. This is not a doc comment, because clap would
// use it as the command's description.
#[derive(Debug, Args)]
pub(crate) struct DockerCompatArgs {
    /// Accepted for compatibility with `docker run -i`. Has no effect, because standard input is always forwarded
    #[arg(short = 'i', long = "interactive", hide = true)]
    pub(crate) _interactive: bool,
    /// Run the command in a terminal, so that it shows colors, progress and each line as it is printed. Its standard
    /// error is merged into standard output, and `remuda logs` does not keep the output
    #[arg(short = 't', long = "tty")]
    pub(crate) is_wanted: bool,
}

// The option that adds the git repository to an uploaded project.
#[derive(Debug, Args)]
pub(crate) struct GitArgs {
    /// Give the job a git repository with the history of HEAD, its upstream and the default branch, their tags and the
    /// index. Credentials, hooks and the stash are not sent
    #[arg(long, env = "REMUDA_GIT", hide_env_values = true, value_parser = BoolishValueParser::new())]
    git: bool,
}

impl GitArgs {
    /// Returns `true` if the project's git repository should be uploaded. Fails if `--git` was given without a project
    /// `directory`. That is not an error while `REMUDA_GIT` is set, because the variable applies to every command.
    pub(crate) fn is_wanted(&self, directory: Option<&Path>) -> Result<bool, Failure> {
        if self.git && directory.is_none() && remuda_wire::variables::read("REMUDA_GIT").is_none() {
            return Err(Failure::usage("--git needs a project: add its directory, such as `.`, before the `--`"));
        }
        Ok(self.git)
    }
}

// Options that describe which worker to lease and for which job.
#[derive(Debug, Default, Args)]
pub(crate) struct LeaseRequestArgs {
    /// Pool to lease a worker from, or POOL/WORKER for a specific worker. Defaults to REMUDA_POOL, the pool `default`
    /// or the only pool
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Name of the job, up to 128 bytes. Defaults to the program's name plus four random characters
    #[arg(long)]
    pub(crate) job: Option<String>,
    /// Whether the command has made up `job`, rather than the user.
    #[arg(skip)]
    pub(crate) is_job_generated: bool,
    /// Whether the lease ends with the exit code of one command on the worker.
    #[arg(skip)]
    pub(crate) is_for_one_command: bool,
    /// Labels that the worker must have, in Kubernetes selector syntax, such as 'os=linux,arch in (x86,arm)'
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) selector: String,
    /// Priority while waiting for a worker. Higher values are served first. The pool's priority_max setting is the
    /// upper limit
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 0,
        value_parser = value_parsers::integer_parser::<u32>(0, MAX_PRIORITY),
        allow_negative_numbers = true
    )]
    pub(crate) priority: u32,
    /// Label to attach to the job. Can be repeated. The `job-key` label (or the one named by the pool's faults.job_key
    /// setting) groups related jobs: they share caches, and are blocked together if they leave workers dirty. A job
    /// that uploads a project gets a `job-key` by default
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) job_label: Vec<String>,
    #[command(flatten)]
    pub(crate) root: RootArgs,
}

// Options that select the files to download after the command finishes.
#[derive(Debug, Args)]
pub(crate) struct FetchArgs {
    /// File or directory to download to the same local path afterward, even if the command fails. What earlier jobs
    /// have left there on the worker is deleted first. Supports `*` and `**`. Can be repeated
    #[arg(long = "fetch", value_name = "PATH")]
    pub(crate) paths: Vec<PathBuf>,
}

// The worker that `exec` or `shell` runs on, and the project to upload to it first.
#[derive(Debug, Args)]
pub(crate) struct WorkerAndProjectArgs {
    #[command(flatten)]
    held: HeldWorkerArgs,
    /// Project directory to sync to the worker first, as for `remuda run`. If WORKER is omitted, the path must start
    /// with `.`, `/` or `~`
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    directory: Option<PathBuf>,
}

impl WorkerAndProjectArgs {
    /// Returns the worker and the project directory that the positional arguments name. A single argument that looks
    /// like a path is taken as the directory.
    pub(crate) fn split(self) -> (HeldWorkerArgs, Option<PathBuf>) {
        let Self { mut held, directory } = self;
        let first = held.worker.take_if(|word| directory.is_none() && word.starts_with(['.', '/', '~']));
        (held, directory.or(first.map(PathBuf::from)))
    }
}

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// Project directory to upload: the files that git sees in its work tree, including uncommitted changes. If
    /// omitted, the job starts in an empty directory
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub(crate) directory: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) git: GitArgs,
    #[command(flatten)]
    pub(crate) fetch: FetchArgs,
    #[command(flatten)]
    pub(crate) terminal: DockerCompatArgs,
    #[command(flatten)]
    pub(crate) wanted: LeaseRequestArgs,
    /// How long to wait for a free worker, up to 24h. By default, waits until Ctrl-C in a terminal and for 30s
    /// otherwise
    #[arg(long, value_name = "DURATION", value_parser = value_parsers::parse_duration)]
    pub(crate) wait: Option<Duration>,
    /// Time after which the lease expires unless it is renewed, from 1s to 24h. This command renews it in the
    /// background. Defaults to the pool's lease.ttl setting
    #[arg(long, value_name = "DURATION", value_parser = value_parsers::parse_duration)]
    pub(crate) ttl: Option<Duration>,
    /// Stop the command once it has run for this long, even if it is detached. The exit status is then 124
    #[arg(long, value_name = "DURATION", value_parser = value_parsers::parse_timeout)]
    pub(crate) timeout: Option<Duration>,
    /// Start with empty caches, and discard those that earlier jobs with the same `job-key` label left on any worker
    #[arg(long)]
    pub(crate) no_cache: bool,
    /// Set an environment variable for the command. NAME without a value forwards the local value. Can be repeated
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    pub(crate) env: Vec<String>,
    /// Give the command an empty standard input instead of forwarding the local one
    #[arg(short = 'n', long)]
    pub(crate) no_input: bool,
    /// Print the job's name and exit once the job has started. The worker's host then renews the lease, and keeps the
    /// output and any --fetch files for a day. A managed host keeps them until they are read, for at most the pool's
    /// hosts.keep_results
    #[arg(short, long, conflicts_with_all = ["wait_clean", "is_wanted"])]
    pub(crate) detach: bool,
    /// Wait until the worker has been cleaned and checked. Exits with 125 if it is not clean after 5 minutes
    #[arg(long)]
    pub(crate) wait_clean: bool,
    /// Write the outcome of the run to this file as JSON, so that a program can tell why it failed
    #[arg(long, value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) status_file: Option<PathBuf>,
    /// Command to run, with its arguments. To use pipes or variables, run a shell: -- sh -c '...'
    #[arg(last = true, required = true, value_name = "CMD")]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(crate) struct LeaseFileArgs {
    /// File that stores the lease between commands. Defaults to one file per worker in $XDG_STATE_HOME/remuda/leases or
    /// ~/.local/state/remuda/leases. With `-`, acquire prints the lease and other commands read it from standard input
    #[arg(
        long,
        env = "REMUDA_LEASE",
        hide_env_values = true,
        value_name = "FILE",
        value_parser = value_parsers::path_parser()
    )]
    pub(crate) lease_file: Option<PathBuf>,
}

impl LeaseFileArgs {
    /// Returns `true` if the file comes from `REMUDA_LEASE`. A job that the command line names wins over such a file.
    pub(crate) fn is_inherited(&self) -> bool {
        self.lease_file.as_ref().is_some_and(|file| std::env::var_os("REMUDA_LEASE").is_some_and(|it| *file == it))
    }
}

#[derive(Debug, Args)]
pub(crate) struct HeldWorkerArgs {
    /// Worker that you hold, as POOL/WORKER or its ID. For exec and shell, this can also be the name of a running job.
    /// Optional if you give a lease file, or if this shell holds only one worker
    #[arg(value_name = "WORKER")]
    pub(crate) worker: Option<String>,
    #[command(flatten)]
    pub(crate) file: LeaseFileArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ExecArgs {
    #[command(flatten)]
    pub(crate) place: WorkerAndProjectArgs,
    #[command(flatten)]
    pub(crate) git: GitArgs,
    #[command(flatten)]
    pub(crate) fetch: FetchArgs,
    #[command(flatten)]
    pub(crate) terminal: DockerCompatArgs,
    /// Set an environment variable for the command. NAME without a value forwards the local value. Can be repeated
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    pub(crate) env: Vec<String>,
    /// Give the command an empty standard input instead of forwarding the local one
    #[arg(short = 'n', long)]
    pub(crate) no_input: bool,
    /// ID for this command, up to 64 letters, digits, '-', '_' and '.'. Repeating the command line with the same ID
    /// under the same lease reattaches to the command or prints its remaining output
    #[arg(long, value_name = "NAME")]
    pub(crate) id: Option<String>,
    /// Command to run, with its arguments. To use pipes or variables, run a shell: -- sh -c '...'
    #[arg(last = true, required = true, value_name = "CMD")]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(crate) struct ShellArgs {
    #[command(flatten)]
    pub(crate) place: WorkerAndProjectArgs,
    #[command(flatten)]
    pub(crate) git: GitArgs,
    /// Lease a worker from this pool (or a specific POOL/WORKER) for the shell, and return it afterward. If you hold no
    /// worker, one is leased even without this flag
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Lease a worker with these labels, in Kubernetes selector syntax
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) selector: String,
    #[command(flatten)]
    pub(crate) root: RootArgs,
    /// How long to wait for a free worker, up to 24h. By default, waits until Ctrl-C
    #[arg(long, value_name = "DURATION", value_parser = value_parsers::parse_duration)]
    pub(crate) wait: Option<Duration>,
    /// ID for this shell. A shell with an ID keeps running when you disconnect, and repeating the command line under
    /// the same lease reattaches to it
    #[arg(long, value_name = "NAME")]
    pub(crate) id: Option<String>,
    /// Command to run in the terminal instead of the default shell (bash, or sh if bash is missing)
    #[arg(last = true, value_name = "CMD")]
    pub(crate) command: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct CopyArgs {
    /// Files and directories to copy, as PATH, JOB:PATH or WORKER:PATH. :PATH uses the worker in the lease file, and
    /// `-` reads standard input. Paths on the worker expand `*`, `?`, `[..]` and `~` as a shell does
    #[arg(value_name = "FROM", required = true)]
    pub(crate) from: Vec<OsString>,
    /// Destination, in the same form as FROM, or `-` for standard output
    #[arg(value_name = "TO", required = true)]
    pub(crate) to: OsString,
    /// Ignored, for compatibility with `cp` and `scp`. Directories are always copied recursively
    #[arg(short = 'r', long = "recursive", short_aliases = ['R', 'a', 'p'], overrides_with = "_recursive", hide = true)]
    pub(crate) _recursive: bool,
    #[command(flatten)]
    pub(crate) file: LeaseFileArgs,
}

#[derive(Debug, Args)]
pub(crate) struct AcquireArgs {
    #[command(flatten)]
    pub(crate) wanted: LeaseRequestArgs,
    /// How long to wait for a free worker, up to 24h. In a terminal, waits until Ctrl-C by default. Otherwise waits 30s
    /// if you give a command to run, and not at all if you do not
    #[arg(long, value_name = "DURATION", value_parser = value_parsers::parse_duration)]
    pub(crate) wait: Option<Duration>,
    /// Time after which the lease expires unless it is renewed, from 1s to 24h. Defaults to the pool's lease.ttl
    /// setting, but without CMD to at least 15m
    #[arg(long, value_name = "DURATION", value_parser = value_parsers::parse_duration)]
    pub(crate) ttl: Option<Duration>,
    /// Number of workers to lease, up to 64. Either all are leased or none. Each lease gets its own file
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = value_parsers::integer_parser::<u32>(1, 64))]
    pub(crate) count: u32,
    /// End all processes of CMD before a lease can expire, for example when the cluster is unreachable. By default, CMD
    /// is suspended until the lease has been renewed
    #[arg(long, requires = "command")]
    pub(crate) stop_before_expiry: bool,
    #[command(flatten)]
    pub(crate) file: LeaseFileArgs,
    /// Command to run locally while the workers are held. It receives REMUDA_WORKER, REMUDA_EPOCH, REMUDA_JOB,
    /// REMUDA_LABEL_*, REMUDA_ANNOTATION_* and the lease file's path in REMUDA_LEASE. With --count, use
    /// REMUDA_1_WORKER, REMUDA_2_WORKER and so on
    #[arg(last = true, value_name = "CMD")]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(crate) struct RenewArgs {
    #[command(flatten)]
    pub(crate) held: HeldWorkerArgs,
    /// Name of the job that holds WORKER. No lease file is read, and you need only permission to stop the job
    #[arg(long, requires = "worker")]
    pub(crate) job: Option<String>,
    /// Renew only the lease with this epoch. Needed if the worker had another job of this name within the last hour
    #[arg(long, requires = "job", value_parser = value_parsers::integer_parser::<u64>(1, u64::MAX))]
    pub(crate) epoch: Option<u64>,
    /// New time to live of the lease, from 1s to 24h. Unchanged by default. A shorter one does not take back the time
    /// that was already granted
    #[arg(long, value_name = "DURATION", value_parser = value_parsers::parse_duration)]
    pub(crate) ttl: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct EnterArgs {
    /// Worker on this host, as POOL/WORKER or its ID. Optional if you give a lease file
    #[arg(value_name = "WORKER", required_unless_present = "lease_file")]
    pub(crate) worker: Option<String>,
    /// Name of the job that holds WORKER. You need permission to stop the job, or its lease file
    #[arg(long, required_unless_present = "lease_file")]
    pub(crate) job: Option<String>,
    #[command(flatten)]
    pub(crate) file: LeaseFileArgs,
    /// Keep the lease when the command ends, so that a further command can follow
    #[arg(long)]
    pub(crate) keep: bool,
    /// Command to run, with its arguments. To use pipes or variables, run a shell: -- sh -c '...'
    #[arg(last = true, required = true, value_name = "CMD")]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum OutcomeArg {
    /// The job succeeded. The worker is cleaned and leased again
    Success,
    /// The job failed, but the worker is fine. It is cleaned and leased again
    Failure,
    /// The worker is broken. Once the job's processes have ended, it waits in Maintenance for an operator
    Broken,
    /// The worker must not be used again. It is cleaned and then retired
    #[value(name = "do_not_reuse", alias = "do-not-reuse")]
    DoNotReuse,
}

#[derive(Debug, Args)]
pub(crate) struct ReturnArgs {
    #[command(flatten)]
    pub(crate) held: HeldWorkerArgs,
    /// Name of the job that holds the worker. With WORKER, you need no lease file, only permission to stop the job.
    /// Fails if you give a lease file of a different job
    #[arg(long)]
    pub(crate) job: Option<String>,
    /// Return only the lease with this epoch. Needed if the worker had another job of this name within the last hour,
    /// unless this shell has acquired it
    #[arg(long, value_parser = value_parsers::integer_parser::<u64>(1, u64::MAX))]
    pub(crate) epoch: Option<u64>,
    /// Confirm that nothing uses the worker any more. Otherwise the cleaning waits for another holder to stop, if
    /// the worker is lease-only or held by `remuda acquire -- CMD`
    #[arg(long)]
    pub(crate) work_stopped: bool,
    /// How the job ended, and whether the worker can be used again. Defaults to failure if --exit-code is not 0, and
    /// otherwise to success
    #[arg(long, ignore_case = true)]
    pub(crate) outcome: Option<OutcomeArg>,
    /// Exit status of the job, or 128 + N for signal N. The pool's faults.exit_codes setting can treat certain statuses
    /// as a sign that the worker is broken. A Windows status outside 0 to 255 is recorded as a plain failure
    #[arg(long, value_name = "STATUS", allow_negative_numbers = true, value_parser = value_parsers::parse_exit_status)]
    pub(crate) exit_code: Option<u32>,
    /// Exit as soon as the lease has ended, without waiting until the worker is clean
    #[arg(long)]
    pub(crate) no_wait: bool,
}
