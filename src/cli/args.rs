//! Defines the command-line interface: every subcommand, flag and environment variable. Scripts depend on these names.
//!
//! This module and its children only declare and parse arguments. Other modules implement the commands.
//!
//! To start sooner, clap defers the definition of a subcommand's arguments until that subcommand is used. Call `build`
//! before you visit all arguments. An `Args` struct must not have a doc comment, which would replace the description of
//! its subcommand.

mod accounts;
mod backups;
mod bench;
mod certificates;
mod complete;
mod context;
mod daemons;
mod empty_env;
mod help;
mod hosts;
mod jobs;
mod join;
mod leases;
mod operators;
mod parse;
mod root;
mod runners;
mod setup;
mod traces;
pub(crate) mod value_parsers;

use std::path::PathBuf;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, FromArgMatches as _, Parser, Subcommand};
use remuda_transport::ProxyUrl;

use crate::output::Format;
pub(crate) use accounts::{AccountCommand, AccountCreateArgs, AccountRemoveArgs, RoleArg};
pub(crate) use backups::{BackupCommand, RecoverArgs, ReplicaSettingsArgs, RestoreArgs};
pub(crate) use bench::{BenchArgs, Benchmark};
pub(crate) use certificates::{CertCommand, CertReplicaArgs, CertShowArgs};
pub(crate) use complete::print_completion_script;
pub(crate) use context::Context;
pub(crate) use daemons::{AgentArgs, DevArgs, ServerArgs, ToolsMode};
pub(crate) use hosts::{ArchArg, HostsCommand, HostsServeArgs};
pub(crate) use jobs::{FetchResultsArgs, JobsArgs, LogsArgs, StopArgs};
pub(crate) use join::JoinArgs;
pub(crate) use leases::{
    AcquireArgs, CopyArgs, EnterArgs, ExecArgs, GitArgs, HeldWorkerArgs, LeaseRequestArgs, OutcomeArg, RenewArgs,
    ReturnArgs, RunArgs, ShellArgs,
};
pub(crate) use operators::{
    AddReplicaArgs, AfterDrainArg, ClusterCommand, DrainArgs, EventsArgs, ExplainArgs, MaintenanceArgs, PoolApplyArgs,
    PoolCommand, PoolUpdateArgs, PoolWriteArgs, RemoveReplicaArgs, RetireArgs, ReturnGetArgs, ReturnsCommand,
    WorkerCommand, WorkerListArgs, WorkerOperationArgs, WorkerStateArg,
};
pub(crate) use parse::parse;
pub(crate) use root::RootArgs;
pub(crate) use runners::{CiSystemCommand, CommonRunnerArgs, OnStopArg, RunnersCommand, SignalArg};
pub(crate) use setup::{ClusterInitArgs, LoginArgs, LogoutArgs};
pub(crate) use traces::TracesCommand;

/// The client endpoints on which `remuda dev` listens by default.
pub(crate) const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420";

/// The help heading for the options that every command accepts.
const GLOBAL_OPTIONS_HEADING: &str = "Global options";

const MAIN_HELP_FOOTER: &str = "\
Exit status:
  0    success
  1    any other failure
  2    the command line, a file or a field is invalid
  3    not found
  4    conflict: the current state does not allow the operation, or it changed concurrently
  5    no worker is free, or a limit is reached
  6    permission denied
  7    no leader, or no replica reachable; the call had no effect
  8    timed out; the call may have had an effect
  9    another replica is already running with the same data (`remuda server`)
  10   the cluster or a worker is unhealthy
  130  interrupted by a signal
`remuda run`, `exec`, `shell` and `acquire -- CMD` exit with the status of the command instead; see `remuda run --help`.

Durations are written as 500ms, 30s, 5m or \"1h 30m\".

To try Remuda, start a cluster with `remuda dev` and run these commands in a second terminal:
  remuda run -- sh -c 'echo hello from $REMUDA_WORKER'
  remuda run . -- make test
  remuda worker list";

const RUN_HELP_FOOTER: &str = "\
The exit status is the command's, or 128 + N if signal N killed it. Status 125 means that Remuda itself failed, \
126 that the
command could not be executed, and 127 that the command was not found.

Standard input, output and error are forwarded as in a pipeline. \
Input from a file or pipe that the command does not read is left
unconsumed, so `while read` loops work. With -n, no input is read. \
A terminal is only read while remuda is in the foreground, and
the command gets a terminal of its own only with -t.

Signals are forwarded to the job, which then has 5 seconds to exit, \
or the pool's lease.stop_grace if that is longer. A second
Ctrl-C returns the worker immediately, and the job keeps the rest of that time.

With -t, every key goes to the job, so press Enter and type `~.` to end one that does not respond. \
The end of the main process hangs up
the terminal, so a script must wait for filters such as `tee`. Ctrl-Z without -t suspends the renewal of the lease.

A job can run for at most the pool's lease.max, 24 hours by default. \
A warning is printed a few minutes before that limit.

Examples:
  remuda run . -- make test
  remuda run --git -t . -- pre-commit run --all-files
  remuda run . --fetch report.xml -- pytest --junitxml=report.xml
  remuda run . --detach -- ./soak.sh
  remuda run --pool gpu --selector gpu=a100 -- nvidia-smi";

const EXEC_HELP_FOOTER: &str = "\
The command runs in the directories of the job that holds the worker, and can see that job's processes. \
You can use it while
`remuda run` is running, or after `remuda acquire`. The lease is renewed while the command runs, \
and the command is stopped when
the lease ends. If you hold only one worker, you can omit its name.

Exit status, standard streams and signals work as for `remuda run`. A command that does not exit after Ctrl-C is killed.

Examples:
  remuda exec . -- make test
  remuda exec w-1 -- ps aux
  rsync -a -e 'remuda exec' src w-1:
  remuda exec w-1 -- sh -c 'tail -f *.log'";

const SHELL_HELP_FOOTER: &str = "\
All keystrokes are sent to the worker, including Ctrl-C. To leave an unresponsive shell, press Enter and then type ~.

The lease is renewed while the shell is open, and the shell is closed when the lease ends. \
If the connection breaks, the shell
keeps running and remuda reconnects. It gives up with status 125 once --host-timeout has passed.

Examples:
  remuda shell
  remuda shell . --pool gpu
  remuda shell w-1
  remuda shell w-1 -- vim notes";

const CP_HELP_FOOTER: &str = "\
Either the source or the destination must be on the worker. \
Paths on the worker are relative to the job's work directory. Write a
local path that contains a colon as ./a:b.

If TO is a directory, FROM is copied into it under the same name. Use FROM/. to copy only the contents. \
Existing files with the
same names are replaced, and other files are kept. The destination does not change until all data has arrived. \
File modes are
preserved. Files get the present time, in the order of their original modification times.

Examples:
  remuda cp src w-1:
  remuda cp w-1:build/report.xml .";

const ENTER_HELP_FOOTER: &str = "\
Put this in front of the command that your scheduler starts on the host, for example over SSH. The command runs as you, \
in the worker's directory, with your environment and standard streams. Its processes and its /tmp end with the lease.

Example:
  remuda enter linux/slot-1 --job build-7 -- make test

Exit status: the command's, or 125 if Remuda failed or the job was stopped.";

const LEASE_HELP_FOOTER: &str = "\
If this shell holds only one worker, `renew` and `return` need neither its name nor a lease file.

Examples:
  remuda acquire
  remuda exec . -- make test
  remuda return";

const ACQUIRE_HELP_FOOTER: &str = "\
If this shell holds only one worker, `renew` and `return` need neither its name nor a lease file. \
In scripts, pass CMD to hold the worker for as
long as that command runs. `acquire` then exits with the command's status.

CMD gets its own lease file in REMUDA_LEASE. To give the worker back early, it must use `remuda return`, \
because any other return
counts as a lost lease. With --count, REMUDA_WORKER_COUNT is the number of workers, \
variables such as REMUDA_2_WORKER and
REMUDA_2_LEASE describe each, and losing any of the leases ends CMD.

The processes of CMD are suspended while the lease may have expired. If it is lost, they receive SIGTERM, \
and SIGKILL five seconds later,
or at once if another job may already have the worker. \
On a lease-only worker, its background
processes are also stopped 10 seconds after it exits, except for daemons. \
Remuda cannot stop the processes of other users, nor
orphaned ones on systems other than Linux. To stop CMD from another program, send SIGTERM to `remuda`.

Examples:
  remuda acquire
  remuda exec . -- make test
  remuda return
  remuda acquire -- ./release.sh";

const COMPLETIONS_HELP_FOOTER: &str = "\
Once the script is installed, Tab completes commands and flags. It also completes the names of pools, workers, \
hosts and jobs by
querying the cluster.

Example:
  remuda completions bash > ~/.local/share/bash-completion/completions/remuda";

/// Remuda leases reusable workers to jobs, and cleans and checks each worker before leasing it again
#[derive(Debug, Parser)]
#[command(name = "remuda", version, after_help = MAIN_HELP_FOOTER, max_term_width = help::MAX_HELP_WIDTH)]
pub(crate) struct Cli {
    /// Name of a login saved by `remuda login`, which provides the endpoints, CA and access token
    #[arg(long, global = true, env = "REMUDA_CLUSTER", value_name = "NAME")]
    #[arg(hide_env_values = true, help_heading = GLOBAL_OPTIONS_HEADING)]
    pub(crate) cluster: Option<String>,
    /// Client endpoints of the replicas as host:port, separated by commas or spaces. One reachable replica is enough
    #[arg(long, global = true, env = "REMUDA_ENDPOINTS", value_delimiter = ',', default_value = DEFAULT_ENDPOINTS)]
    #[arg(hide_env_values = true, help_heading = GLOBAL_OPTIONS_HEADING)]
    pub(crate) endpoints: Vec<String>,
    /// PEM file with the CAs that sign the replicas' certificates. Enables TLS for all connections
    #[arg(long, global = true, env = "REMUDA_CACERT", value_name = "FILE", value_parser = value_parsers::path_parser())]
    #[arg(hide_env_values = true, help_heading = GLOBAL_OPTIONS_HEADING)]
    pub(crate) ca: Option<PathBuf>,
    /// File with your access token, if the cluster requires accounts. Alternatively, put the token itself in
    /// REMUDA_TOKEN
    #[arg(
        long,
        global = true,
        env = "REMUDA_TOKEN_FILE",
        value_name = "FILE",
        value_parser = value_parsers::path_parser()
    )]
    #[arg(hide_env_values = true, help_heading = GLOBAL_OPTIONS_HEADING)]
    pub(crate) token_file: Option<PathBuf>,
    /// HTTP proxy for replicas on other machines, as `http://[USER:PASSWORD@]HOST:PORT`. `remuda login` saves it, and
    /// `none` overrides a saved proxy
    #[arg(long, global = true, env = "REMUDA_PROXY", value_name = "URL")]
    #[arg(hide_env_values = true, help_heading = GLOBAL_OPTIONS_HEADING)]
    pub(crate) proxy: Option<ProxyUrl>,
    /// How long to wait for a job's host that has stopped responding. The job keeps its lease meanwhile. The default is
    /// 5m
    #[arg(long, global = true, env = "REMUDA_HOST_TIMEOUT", value_name = "DURATION")]
    #[arg(value_parser = value_parsers::parse_duration, hide_env_values = true, help_heading = GLOBAL_OPTIONS_HEADING)]
    pub(crate) host_timeout: Option<Duration>,
    /// Format of the results on standard output. Errors and progress messages go to standard error
    #[arg(short, long, global = true, env = "REMUDA_OUTPUT", default_value = "table", ignore_case = true)]
    #[arg(hide_env_values = true, help_heading = GLOBAL_OPTIONS_HEADING)]
    pub(crate) output: Format,
    #[command(subcommand)]
    pub(crate) command: Command,
    #[arg(skip)]
    sources: ConnectionSources,
}

/// Records which connection options were given as flags, because flags take precedence over environment variables in
/// selecting the cluster.
#[derive(Debug, Clone, Copy, Default)]
struct ConnectionSources {
    has_cluster_flag: bool,
    has_endpoints_flag: bool,
    /// Whether `--ca` or `--token-file` was given.
    has_credentials_flag: bool,
    has_default_endpoints: bool,
}

impl Cli {
    /// Converts clap's matches, and records where the connection options came from.
    fn from_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_flag = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        let sources = ConnectionSources {
            has_cluster_flag: is_flag("cluster"),
            has_endpoints_flag: is_flag("endpoints"),
            has_credentials_flag: is_flag("ca") || is_flag("token_file"),
            has_default_endpoints: matches.value_source("endpoints") == Some(ValueSource::DefaultValue),
        };
        Ok(Self { sources, ..Self::from_arg_matches(matches)? })
    }
}

/// The subcommands of `remuda`.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Lease a worker, run a command on it, and return the worker afterward
    #[command(after_help = RUN_HELP_FOOTER)]
    Run(RunArgs),
    /// Run another command in a running job or on a worker that you hold
    #[command(after_help = EXEC_HELP_FOOTER)]
    Exec(ExecArgs),
    /// Open a shell in a running job, on a worker that you hold, or on a newly leased worker
    #[command(after_help = SHELL_HELP_FOOTER)]
    Shell(ShellArgs),
    /// Copy files to or from a running job or a worker that you hold
    #[command(after_help = CP_HELP_FOOTER)]
    Cp(CopyArgs),
    /// Lease a worker and save the lease to a file, so that you can renew and return it later
    #[command(after_help = ACQUIRE_HELP_FOOTER)]
    Acquire(AcquireArgs),
    /// Run a command on a worker's own host, inside its job's lease, and then return the worker
    #[command(after_help = ENTER_HELP_FOOTER)]
    Enter(EnterArgs),
    /// Renew a lease once to postpone its expiry
    #[command(after_help = LEASE_HELP_FOOTER)]
    Renew(RenewArgs),
    /// Return a leased worker to its pool, and wait until it has been cleaned and checked
    #[command(after_help = LEASE_HELP_FOOTER)]
    Return(ReturnArgs),
    /// List waiting, running and finished jobs, or show the status of one job
    #[command(alias = "ps", after_help = jobs::JOBS_HELP_FOOTER)]
    Jobs(JobsArgs),
    /// Print the output of a running or finished job
    #[command(after_help = jobs::LOGS_HELP_FOOTER)]
    Logs(LogsArgs),
    /// Stop waiting or running jobs, and return their workers to the pool
    #[command(aliases = ["cancel", "kill"])]
    Stop(StopArgs),
    /// Download the `--fetch` files of a job that was detached or has lost its client
    Fetch(FetchResultsArgs),
    /// Run Gitea, GitHub, Buildkite or GitLab CI jobs, each on its own worker (experimental)
    #[command(subcommand, after_help = runners::RUNNERS_HELP_FOOTER)]
    Runners(Box<RunnersCommand>),
    /// Create, change and inspect pools, which are groups of workers with shared settings
    #[command(subcommand)]
    Pool(PoolCommand),
    /// Inspect workers, take them out of service and put them back
    #[command(subcommand)]
    Worker(WorkerCommand),
    /// Add and remove a pool's hosts as demand changes, and replace those that are worn out (experimental)
    #[command(subcommand)]
    Hosts(HostsCommand),
    /// Print the state changes of workers and pools, one event per line
    Events(EventsArgs),
    /// Export OpenTelemetry traces that show where jobs spend their time
    #[command(subcommand)]
    Traces(TracesCommand),
    /// Show the cleaning and health checks that workers went through after they were returned
    #[command(subcommand)]
    Returns(ReturnsCommand),
    /// Create a cluster, show its status, add or remove replicas, transfer leadership, or finish an upgrade
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Create, list and remove the accounts that may use the cluster
    #[command(subcommand)]
    Account(AccountCommand),
    /// Save an invite, so that --cluster or REMUDA_CLUSTER can select its cluster and account
    #[command(after_help = setup::LOGIN_HELP_FOOTER)]
    Login(LoginArgs),
    /// Delete a saved login from this machine
    Logout(LogoutArgs),
    /// Make this machine a replica or a worker host, and start its service
    #[command(after_help = join::JOIN_HELP_FOOTER)]
    Join(JoinArgs),
    /// List problems that need attention, such as unresponsive agents. Exits with 10 if there are any
    Needs,
    /// Open the cluster's web console in a browser, or print its URL if no browser is available
    Console,
    /// Back up the cluster's state, verify a backup, or restore one
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Start a new cluster from a surviving replica after a majority of replicas has lost its data
    #[command(after_help = backups::RECOVER_HELP_FOOTER)]
    Recover(RecoverArgs),
    /// Create and inspect the TLS certificates of replicas
    #[command(subcommand)]
    Cert(CertCommand),
    /// Explain an error code, such as STALE_LEASE, and what to do about it
    Explain(ExplainArgs),
    /// Start a complete cluster on this machine for development and experiments
    Dev(DevArgs),
    /// Run one replica, a server that stores the cluster's pools, workers and leases
    Server(ServerArgs),
    /// Run the agent that executes jobs on this host and cleans its workers
    Agent(AgentArgs),
    /// Benchmark a running cluster with simulated workers, and check that it stays consistent under load
    Bench(BenchArgs),
    /// Print a shell completion script
    #[command(after_help = COMPLETIONS_HELP_FOOTER)]
    Completions(CompletionsArgs),
    /// Generate the reference documentation or man pages. Used by the build
    #[command(subcommand, hide = true)]
    Generate(GenerateCommand),
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum GenerateCommand {
    /// Generate the reference pages in Markdown
    Reference {
        /// Directory to write the pages to
        directory: PathBuf,
    },
    /// Generate a man page for each command
    Man {
        /// Directory to write the man pages to
        directory: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// Shell to generate the completion script for
    pub(crate) shell: clap_complete::Shell,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn command_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn deferred_arguments_do_not_replace_descriptions() {
        fn check(declared: &clap::Command, built: &clap::Command) {
            assert_eq!(declared.get_about(), built.get_about());
            assert_eq!(declared.get_long_about(), built.get_long_about());
            declared
                .get_subcommands()
                .zip(built.get_subcommands())
                .for_each(|(declared, built)| check(declared, built));
        }

        let mut built = Cli::command();
        built.build();
        check(&Cli::command(), &built);
    }

    #[test]
    fn parses_command_lines_that_scripts_use() {
        for line in [
            "remuda dev --replicas 3 --workers 4 --data-dir /x --base-port 0 --no-restart --secure",
            "remuda server --config f",
            "remuda agent --config f --drain",
            "remuda run --pool p --job j --wait 30s --wait-clean -n -- cmd -o json",
            "remuda run . --fetch a --fetch b -- cmd",
            "remuda exec . -- cmd",
            "remuda exec w sub --fetch a -- cmd",
            "remuda jobs",
            "remuda jobs j --pool p",
            "remuda worker cordon a b",
            "remuda worker drain --host h",
            "remuda exec w --env A=b -n --id build -- cmd -o json",
            "remuda exec --lease-file f -- cmd",
            "remuda shell w",
            "remuda shell w --id s -- top -d 1",
            "remuda cp -- -f w:",
            "remuda cp -rp a w:",
            "remuda cp default/w:out . --lease-file f",
            "remuda acquire --pool p --job j --selector a=b --wait 5s --ttl 1m",
            "remuda acquire --pool p -- cmd -x",
            "remuda shell --pool p --selector a=b --wait 5s",
            "remuda exec -it w -- sh",
            "remuda renew w --ttl 5m",
            "remuda renew w",
            "remuda return w",
            "remuda return w --job j --outcome broken --no-wait",
            "remuda pool create p",
            "remuda pool apply -f f --dry-run",
            "remuda pool list",
            "remuda pool get p -o yaml",
            "remuda pool update p --set lease.ttl=4s",
            "remuda pool delete p",
            "remuda pool stats p",
            "remuda pool waiting",
            "remuda pool waiting p",
            "remuda pool minutes p",
            "remuda worker list -o json",
            "remuda worker get w",
            "remuda worker history w",
            "remuda worker cordon w",
            "remuda worker uncordon w",
            "remuda worker drain w --now",
            "remuda worker drain w --deadline 5m --then retired",
            "remuda worker drain w --now --epoch 7",
            "remuda worker maintenance w --hold",
            "remuda worker resume w",
            "remuda worker retire w --now",
            "remuda worker release w",
            "remuda worker confirm-stopped --pool db",
            "remuda events --since 1 --follow -o jsonl",
            "remuda events --last 20 --pool p",
            "remuda hosts serve --pool ci --provider p --workers 4 --label gpu=a100",
            "remuda traces export --pool ci --since 10m --once",
            "remuda hosts list",
            "remuda hosts drain h --pool ci",
            "remuda hosts adopt --pool ci",
            "remuda needs",
            "remuda console",
            "remuda returns list",
            "remuda returns get r",
            "remuda cluster status --endpoints a:1,b:2",
            "remuda cluster transfer",
            "remuda cluster add a:1 b:2 --no-wait",
            "remuda cluster remove 3",
            "remuda cluster remove a:1",
            "remuda cluster finish-upgrade",
            "remuda cluster finish-upgrade --without 3 4",
            "remuda backup save f",
            "remuda backup check -",
            "remuda backup restore f --config c --set replica_id=1",
            "remuda recover --config c --inspect",
            "remuda recover --config c --confirm id",
            "remuda cert ca --dir d",
            "remuda cert replica r1.example 10.0.0.1 --peer-name r.example --dir d",
            "remuda cert show f g",
            "remuda worker list --ca f",
            "remuda worker list --token-file f",
            "remuda account create ci-bot --role client --pools ci,gpu-* --expires 90days --out f",
            "remuda account create hosts --role join --uses 3",
            "remuda account create hosts --role join --pools ci --invite --advertise a:1,b:2",
            "remuda cluster init prod 10.0.0.1 r2.example:8400 fd00::3 --tls-name lb.example --dir d",
            "remuda login prod -",
            "remuda logout prod",
            "remuda pool list --cluster prod",
            "remuda account list",
            "remuda account whoami",
            "remuda account remove agents/agent-1",
            "remuda explain STALE_LEASE",
            "remuda bench",
            "remuda bench cycle acquire return renew get list watch --clients 1,64 --rate 500 --duration 5s -o json",
            "remuda bench --workers 16 --wait 1m --several 3",
        ] {
            let parsed = Cli::try_parse_from(line.split(' '));
            assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
        }
    }

    #[test]
    fn flags_after_double_dash_go_to_the_job() {
        let cli = Cli::try_parse_from(["remuda", "run", "--pool", "p", "--", "ls", "-o", "json"])
            .expect("the arguments are valid");
        let Command::Run(run) = cli.command else { panic!("expected the `run` command") };
        assert_eq!(run.command, ["ls", "-o", "json"]);
        assert_eq!(cli.output, Format::Table);
    }

    #[test]
    fn endpoints_are_separated_by_commas() {
        let cli =
            Cli::try_parse_from(["remuda", "pool", "list", "--endpoints", "a:1,b:2"]).expect("the arguments are valid");
        assert_eq!(cli.endpoints, ["a:1", "b:2"]);
    }

    #[test]
    fn invalid_command_lines_exit_with_usage_status() {
        for line in
            ["remuda", "remuda run --pool p", "remuda worker drain w", "remuda bench nothing", "remuda cluster add"]
        {
            let error = Cli::try_parse_from(line.split(' ')).expect_err(line);
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }
}
