//! Arguments of the operator commands: `pool`, `worker`, `events`, `returns`, `cluster` and `explain`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};

use crate::args::value_parsers;

const APPLY_HELP_FOOTER: &str = "\
Example file:
  [[pool]]
  name = \"ci\"
  max_uses = 100
  [pool.lease]
  ttl = \"45s\"";

const UPDATE_HELP_FOOTER: &str = "\
Example:
  remuda pool update ci --set lease.ttl=45s --set max_uses=100";

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum PoolCommand {
    /// Create a pool, using defaults for any settings that you omit
    Create {
        #[command(flatten)]
        write: PoolWriteArgs,
        /// Succeed if the pool exists already, and leave its settings as they are
        #[arg(long)]
        if_missing: bool,
    },
    /// Create or update pools to match a file, leaving other pools unchanged
    #[command(after_help = APPLY_HELP_FOOTER)]
    Apply(PoolApplyArgs),
    /// List all pools with the number of workers in each state
    #[command(alias = "ls")]
    List,
    /// Show a pool with its settings
    Get(PoolGetArgs),
    /// Change some settings of a pool, leaving the rest unchanged
    #[command(after_help = UPDATE_HELP_FOOTER)]
    Update(PoolUpdateArgs),
    /// Delete a pool. All its workers must be retired first
    #[command(alias = "rm")]
    Delete(PoolDeleteArgs),
    /// Show how often a pool's leases and worker cleanups succeed, and how long cleanups take
    Stats(PoolNameArgs),
    /// List the jobs waiting for a worker in queue order, and why each is waiting
    Waiting(PoolWaitingArgs),
    /// Show a pool's last hour, minute by minute: free workers, waiting jobs, wait times and returns
    Minutes(PoolNameArgs),
    /// List the groups of jobs (by `job-key` label) that left workers dirty, and show which are blocked from leasing
    JobKeys(JobKeysArgs),
    /// Let a group of jobs that was blocked for leaving workers dirty lease workers again
    Unfence(UnblockJobKeyArgs),
    /// Resume a health probe that was suspended because it failed on too many workers at once
    ResumeProbe(ResumeProbeArgs),
}

#[derive(Debug, Args)]
pub(crate) struct JobKeysArgs {
    /// Name of the pool
    pub(crate) pool: String,
    /// List only the job keys whose jobs are blocked from leasing workers
    #[arg(long)]
    pub(crate) fenced: bool,
}

#[derive(Debug, Args)]
pub(crate) struct PoolWaitingArgs {
    /// Name of the pool. Defaults to all pools
    pub(crate) pool: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct UnblockJobKeyArgs {
    /// Name of the pool
    pub(crate) pool: String,
    /// Value of the `job-key` label to unblock: TEAM/KEY for one team, or KEY for every team
    pub(crate) key: String,
    /// Reason for the change, recorded in the cluster's events and shown to other operators
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
    /// Person or program responsible for the change. Defaults to the current USER@HOST
    #[arg(long)]
    pub(crate) actor: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ResumeProbeArgs {
    /// Name of the pool
    pub(crate) pool: String,
    /// Name of the health probe, as listed in the pool's health.probes setting
    pub(crate) probe: String,
    /// Reason for the change, recorded in the cluster's events and shown to other operators
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
    /// Person or program responsible for the change. Defaults to the current USER@HOST
    #[arg(long)]
    pub(crate) actor: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct PoolNameArgs {
    /// Name of the pool
    pub(crate) pool: String,
}

#[derive(Debug, Args)]
pub(crate) struct PoolGetArgs {
    /// Name of the pool
    pub(crate) pool: String,
    /// Print the pool as a TOML file for `remuda pool apply`. This is the default in a terminal
    #[arg(long)]
    pub(crate) toml: bool,
    /// Include settings that have their default values in the TOML output
    #[arg(long)]
    pub(crate) all: bool,
}

#[derive(Debug, Args)]
pub(crate) struct PoolWriteArgs {
    /// Name of the pool
    pub(crate) pool: String,
    /// Set one pool setting, such as lease.ttl=45s or cleaning.attempts=5. Can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Validate and print the resulting pool without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct PoolUpdateArgs {
    #[command(flatten)]
    pub(crate) write: PoolWriteArgs,
    /// Fail if the pool's etag (its version, shown by `remuda pool get POOL -o json`) is no longer this value
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) etag: String,
}

#[derive(Debug, Args)]
pub(crate) struct PoolDeleteArgs {
    /// Name of the pool
    pub(crate) pool: String,
    /// Fail if the pool's etag (its version, shown by `remuda pool get POOL -o json`) is no longer this value
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) etag: String,
}

#[derive(Debug, Args)]
pub(crate) struct PoolApplyArgs {
    /// TOML file with the pools and their settings, or `-` for standard input
    #[arg(short, long, value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) file: PathBuf,
    /// Validate and print what would change without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum WorkerCommand {
    /// List workers with their states
    #[command(alias = "ls")]
    List(WorkerListArgs),
    /// Show a worker and its lease, or the reason it is out of service
    Get(WorkerNameArgs),
    /// Show a worker's past state changes
    History(WorkerNameArgs),
    /// Exclude a worker from new leases, without affecting its running job
    Cordon(WorkerOperationArgs),
    /// Undo your cordons and drains, or with --actor those of somebody else. After its last order, a worker is cleaned
    /// and can be leased again
    Uncordon(WorkerOperationArgs),
    /// Exclude a worker from new leases and end its current lease at a deadline. With --host, wait until the host is
    /// idle
    Drain(DrainArgs),
    /// Take a worker out of service for repair, immediately if it is free or else after its current lease
    Maintenance(MaintenanceArgs),
    /// Undo your Maintenance, or with --actor that of somebody else, and clean and check the worker again. With --host
    /// or --selector, keep the reports of jobs, and include free workers only if they are lease-only
    Resume(ResumeArgs),
    /// Remove a worker permanently, immediately if it is free or else after its current lease
    Retire(RetireArgs),
    /// Free the name of a worker whose agent is lost, so that another agent can register a worker under it
    Release(WorkerOperationArgs),
    /// Confirm that nobody uses a lease-only worker any more, so that its cleaning stops waiting for the former holder.
    /// With --pool, --host or --selector, only waiting workers are affected
    // This replaces the derived closure, because the arguments can only be changed after they have been defined.
    #[command(defer(define_confirm_stopped_args))]
    ConfirmStopped(WorkerOperationArgs),
}

/// Defines the arguments of `worker confirm-stopped`, for which `--pool` is enough to select workers.
fn define_confirm_stopped_args(command: clap::Command) -> clap::Command {
    WorkerOperationArgs::augment_args(command)
        .mut_group("which", |group| group.arg("pool"))
        .mut_arg("pool", |pool| pool.help("Select all waiting workers in this pool"))
}

#[derive(Debug, Args)]
pub(crate) struct WorkerNameArgs {
    /// Worker as POOL/WORKER, or just its ID if that is unique across pools
    pub(crate) worker: String,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum WorkerStateArg {
    /// Being cleaned and checked
    Cleaning,
    /// Clean, but not yet available for leases
    Ready,
    /// Free to be leased
    Available,
    /// Leased to a job
    Busy,
    /// Out of service until it recovers or an operator resumes it
    Maintenance,
    /// The worker's agent has stopped sending heartbeats
    Lost,
    /// No longer part of the pool
    Retired,
}

#[derive(Debug, Args)]
pub(crate) struct WorkerListArgs {
    /// List only the workers in this pool
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// List only the workers with these labels, in Kubernetes selector syntax, such as 'os=linux,!gpu'
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) selector: String,
    /// List only the workers on this host
    #[arg(long)]
    pub(crate) host: Option<String>,
    /// List only the workers in these states, separated by commas
    #[arg(long, value_delimiter = ',', ignore_case = true)]
    pub(crate) state: Vec<WorkerStateArg>,
    /// Read from any replica without consulting the leader. Works without a leader, but results may be out of date
    #[arg(long)]
    pub(crate) stale: bool,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("which").args(["workers", "host", "selector"]).required(true).multiple(true)))]
pub(crate) struct WorkerOperationArgs {
    /// Workers as POOL/WORKER, or just their IDs if those are unique across pools
    #[arg(value_name = "WORKER", conflicts_with_all = ["host", "selector", "pool"])]
    pub(crate) workers: Vec<String>,
    /// Select all workers on this host, according to their `host` label
    #[arg(long)]
    pub(crate) host: Option<String>,
    /// Select all workers with these labels, in Kubernetes selector syntax
    #[arg(long)]
    pub(crate) selector: Option<String>,
    /// Limit --host or --selector to the workers in this pool
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Reason for the change, recorded in the cluster's events and shown to other operators
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
    /// Person or program that gives the order, or whose orders to undo. Defaults to the current USER@HOST
    #[arg(long)]
    pub(crate) actor: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum AfterDrainArg {
    /// Keep the worker clean, but excluded from new leases
    Ready,
    /// Move the worker to Maintenance
    Maintenance,
    /// Retire the worker
    Retired,
}

#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    pub(crate) operation: WorkerOperationArgs,
    /// End the current lease after this long, but not before the expiry that its holder was last given. Optional with
    /// --host or --selector, where jobs otherwise run to completion
    #[arg(long, value_name = "DURATION", value_parser = value_parsers::parse_duration)]
    #[arg(required_unless_present_any = ["now", "host", "selector"], conflicts_with = "now")]
    pub(crate) deadline: Option<Duration>,
    /// End the lease now and stop the job, even if its holder was granted more time
    #[arg(long)]
    pub(crate) now: bool,
    /// State to put the worker in once it is free and clean
    #[arg(long, default_value = "ready", ignore_case = true)]
    pub(crate) then: AfterDrainArg,
    /// With --host or --selector, exit without waiting for the workers to become free and clean
    #[arg(long)]
    pub(crate) no_wait: bool,
    #[command(flatten)]
    pub(crate) lease: LeaseEpochArgs,
}

#[derive(Debug, Args)]
pub(crate) struct MaintenanceArgs {
    #[command(flatten)]
    pub(crate) operation: WorkerOperationArgs,
    /// End a current lease now instead of waiting for the job
    #[arg(long)]
    pub(crate) now: bool,
    /// Skip cleaning when the job ends, so that you can examine its files. They are kept for at most the pool's
    /// retention.hold_max_age setting
    #[arg(long)]
    pub(crate) hold: bool,
    #[command(flatten)]
    pub(crate) lease: LeaseEpochArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ResumeArgs {
    #[command(flatten)]
    pub(crate) operation: WorkerOperationArgs,
    /// Clean only the selected workers that are free. Workers in maintenance and pending actions are left alone
    #[arg(long, conflicts_with = "workers")]
    pub(crate) free: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RetireArgs {
    #[command(flatten)]
    pub(crate) operation: WorkerOperationArgs,
    /// End a current lease now instead of waiting for the job
    #[arg(long)]
    pub(crate) now: bool,
    #[command(flatten)]
    pub(crate) lease: LeaseEpochArgs,
}

#[derive(Debug, Args)]
pub(crate) struct LeaseEpochArgs {
    /// Act only on the lease with this epoch (the lease number shown by `remuda worker get`). Fails if a different job
    /// holds the worker by then
    #[arg(long, value_parser = value_parsers::integer_parser::<u64>(1, u64::MAX))]
    pub(crate) epoch: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Start at this revision (a position in the cluster's log), or at a resume token printed by an earlier `remuda
    /// events`. Defaults to the oldest retained event, or to the next new event with --follow
    #[arg(long, value_name = "REVISION|TOKEN")]
    pub(crate) since: Option<String>,
    /// Keep running and print new events as they happen
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Print only the latest events, at least this many if available
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["since", "follow", "selector"])]
    #[arg(value_parser = value_parsers::integer_parser::<u16>(1, 1_000))]
    pub(crate) last: Option<u16>,
    /// Print only the events of this pool
    #[arg(long, conflicts_with = "worker")]
    pub(crate) pool: Option<String>,
    /// Print only the events of this worker, given as POOL/WORKER or its ID
    #[arg(long)]
    pub(crate) worker: Option<String>,
    /// Print only the events of workers with these labels, in Kubernetes selector syntax
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) selector: String,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum ReturnsCommand {
    /// List the returns of workers and their cleaning results, newest first. The records are kept for a day
    #[command(alias = "ls")]
    List(ReturnsListArgs),
    /// Show how a returned worker was cleaned: each step, the leftovers that were removed, and the health check results
    Get(ReturnGetArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ReturnsListArgs {
    /// List only the returns in this pool
    #[arg(long, conflicts_with = "worker")]
    pub(crate) pool: Option<String>,
    /// List only the returns of this worker, given as POOL/WORKER or its ID
    #[arg(long)]
    pub(crate) worker: Option<String>,
    /// List only this many of the newest returns
    #[arg(
        short = 'n',
        long,
        value_name = "NUMBER",
        value_parser = value_parsers::integer_parser::<usize>(1, 1_000_000)
    )]
    pub(crate) last: Option<usize>,
}

#[derive(Debug, Args)]
pub(crate) struct ReturnGetArgs {
    /// Name of the worker return to show, as pools/POOL/workers/WORKER/returns/RETURN. Give a worker instead to show
    /// its latest return
    pub(crate) name: String,
    /// How long to wait for the returned worker's cleaning to finish
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = value_parsers::parse_duration)]
    pub(crate) wait: Duration,
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum ClusterCommand {
    /// Write a bundle for each replica to pass to `remuda join`, in order to create, change or renew a cluster
    #[command(after_help = super::setup::INIT_HELP_FOOTER)]
    Init(super::ClusterInitArgs),
    /// Show the replicas, the current leader, and each replica's replication progress
    Status(ClusterStatusArgs),
    /// Transfer leadership to another replica, for example before rebooting the leader's machine
    Transfer(TransferLeadershipArgs),
    /// Add running replicas that have no data yet. To replace a machine, add the new replica before removing the old
    /// one
    Add(AddReplicaArgs),
    /// Remove a replica from the cluster, whether or not it is running
    Remove(RemoveReplicaArgs),
    /// Enable the new release's features once every replica runs it. You cannot downgrade afterward
    FinishUpgrade(FinishUpgradeArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ClusterStatusArgs {
    /// Exit with 10 unless there is a leader, it reaches every replica, and all health checks pass. Intended for
    /// monitoring
    #[arg(long)]
    pub(crate) check: bool,
}

#[derive(Debug, Args)]
pub(crate) struct TransferLeadershipArgs {
    /// ID of the new leader. Defaults to the most up-to-date follower
    #[arg(long, value_name = "REPLICA", default_value_t = 0, hide_default_value = true)]
    #[arg(value_parser = value_parsers::integer_parser::<u64>(0, u64::MAX))]
    pub(crate) to: u64,
}

#[derive(Debug, Args)]
pub(crate) struct AddReplicaArgs {
    /// Peer endpoints (the addresses for Raft traffic) of the new replicas. `remuda cluster status` lists those that
    /// are waiting to be added
    #[arg(required = true, value_name = "HOST:PORT", value_parser = value_parsers::parse_endpoint)]
    pub(crate) replicas: Vec<String>,
    /// Do not wait for the new replicas to respond, catch up or become voters
    #[arg(long)]
    pub(crate) no_wait: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveReplicaArgs {
    /// ID or peer endpoint of the replica, as shown by `remuda cluster status`
    #[arg(value_name = "ID|HOST:PORT")]
    pub(crate) replica: String,
}

#[derive(Debug, Args)]
pub(crate) struct FinishUpgradeArgs {
    /// IDs of replicas to skip when checking that all run the new release, because they are permanently gone
    #[arg(long, value_name = "REPLICA", num_args = 1.., value_delimiter = ',')]
    #[arg(value_parser = value_parsers::integer_parser::<u64>(1, u64::MAX))]
    pub(crate) without: Vec<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Reason code from an error message, such as STALE_LEASE. If omitted, lists all reason codes
    pub(crate) reason: Option<String>,
}
