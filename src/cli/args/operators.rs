//! What operators may type: pools, workers, events, returns, the cluster.
//!
//! Never here: what the words do.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};

use crate::values;

const AFTER_APPLY: &str = "\
Example of a file:
  [[pool]]
  name = \"ci\"
  max_uses = 100
  [pool.lease]
  ttl = \"45s\"";

const AFTER_UPDATE: &str = "\
Example:
  remuda pool update ci --set lease.ttl=45s --set max_uses=100";

#[derive(Debug, Subcommand)]
pub(crate) enum PoolCommand {
    /// Create a pool; settings that are not given take their defaults
    Create(PoolWriteArgs),
    /// Create or update pools so that they match a file; other pools stay as they are
    #[command(after_help = AFTER_APPLY)]
    Apply(ApplyArgs),
    /// List all pools with the number of their workers in each state
    #[command(alias = "ls")]
    List,
    /// Show a pool with its settings
    Get(PoolGetArgs),
    /// Change settings of a pool; the others stay as they are
    #[command(after_help = AFTER_UPDATE)]
    Update(PoolUpdateArgs),
    /// Delete a pool; all its workers must be retired
    #[command(alias = "rm")]
    Delete(PoolDeleteArgs),
    /// Show how often leases and returns of a pool succeed, and how long returns take
    Stats(PoolArgs),
    /// List the jobs that wait for a worker, in the order in which they are served, and why they wait
    Waiting(WaitingArgs),
    /// Show the last hour of a pool minute by minute: free workers, waiting jobs, waits and returns
    Minutes(PoolArgs),
    /// List job keys whose jobs left workers dirty, and which of them are blocked
    JobKeys(JobKeysArgs),
    /// Unblock a job key, so that its jobs get workers again
    Unfence(UnfenceArgs),
    /// Resume a health probe that was suspended because it failed on too many workers at once
    ResumeProbe(ResumeProbeArgs),
}

#[derive(Debug, Args)]
pub(crate) struct JobKeysArgs {
    /// Name of the pool
    pub(crate) pool: String,
    /// List blocked job keys only
    #[arg(long)]
    pub(crate) fenced: bool,
}

#[derive(Debug, Args)]
pub(crate) struct WaitingArgs {
    /// Name of the pool; all pools without one
    pub(crate) pool: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct UnfenceArgs {
    /// Name of the pool
    pub(crate) pool: String,
    /// Job key to unblock: TEAM/KEY for one team, or KEY for every team
    pub(crate) key: String,
    /// Reason for the change, recorded in the event and shown to other operators
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
    /// Person or program responsible for the change; USER@HOST of this process by default
    #[arg(long)]
    pub(crate) actor: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ResumeProbeArgs {
    /// Name of the pool
    pub(crate) pool: String,
    /// Name of the probe in the pool's health.probes
    pub(crate) probe: String,
    /// Reason for the change, recorded in the event and shown to other operators
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
    /// Person or program responsible for the change; USER@HOST of this process by default
    #[arg(long)]
    pub(crate) actor: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct PoolArgs {
    /// Name of the pool
    pub(crate) pool: String,
}

#[derive(Debug, Args)]
pub(crate) struct PoolGetArgs {
    /// Name of the pool
    pub(crate) pool: String,
    /// Print a file that `remuda pool apply` takes, as on a terminal
    #[arg(long)]
    pub(crate) toml: bool,
    /// In that file, also the settings that have their defaults
    #[arg(long)]
    pub(crate) all: bool,
}

#[derive(Debug, Args)]
pub(crate) struct PoolWriteArgs {
    /// Name of the pool
    pub(crate) pool: String,
    /// Pool setting, such as lease.ttl=45s or cleaning.attempts=5; repeatable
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
    /// Fail if the pool has changed since it was read with this etag (`remuda pool get POOL -o json`)
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) etag: String,
}

#[derive(Debug, Args)]
pub(crate) struct PoolDeleteArgs {
    /// Name of the pool
    pub(crate) pool: String,
    /// Fail if the pool has changed since it was read with this etag (`remuda pool get POOL -o json`)
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) etag: String,
}

#[derive(Debug, Args)]
pub(crate) struct ApplyArgs {
    /// File with the pools and their settings (TOML); `-` is standard input
    #[arg(short, long, value_name = "FILE", value_parser = values::path())]
    pub(crate) file: PathBuf,
    /// Validate and print what would change without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum WorkerCommand {
    /// List workers with their states
    #[command(alias = "ls")]
    List(WorkerListArgs),
    /// Show a worker with its lease, or why it is out of service
    Get(WorkerArgs),
    /// Show which states a worker went through
    History(WorkerArgs),
    /// Stop leasing a worker; a running job is not affected
    Cordon(WorkerOperationArgs),
    /// Undo a cordon or a drain, so that the worker is leased again
    Uncordon(WorkerOperationArgs),
    /// Stop leasing a worker, and end its current lease at a deadline; for a host, wait until it is free
    Drain(DrainArgs),
    /// Take a worker out of service for repair: at once if it is free, else after its current lease
    Maintenance(MaintenanceArgs),
    /// Put a worker back into service after maintenance; it is cleaned and checked first
    Resume(WorkerOperationArgs),
    /// Remove a worker for good: at once if it is free, else after its current lease
    Retire(RetireArgs),
    /// Allow another agent to take over the name of a worker whose agent is lost
    Release(WorkerOperationArgs),
}

#[derive(Debug, Args)]
pub(crate) struct WorkerArgs {
    /// Worker as POOL/WORKER, or its id alone where no other pool has the same
    pub(crate) worker: String,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum StateWord {
    /// Being cleaned and checked
    Cleaning,
    /// Clean, but not offered
    Ready,
    /// Free to be leased
    Available,
    /// Leased to a job
    Busy,
    /// Out of service until it recovers or an operator resumes it
    Maintenance,
    /// Its agent has not been heard from
    Lost,
    /// Never leased again
    Retired,
}

#[derive(Debug, Args)]
pub(crate) struct WorkerListArgs {
    /// List workers of this pool only
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// List workers with these labels only, in Kubernetes selector syntax, such as 'os=linux,!gpu'
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) selector: String,
    /// List workers of this host only
    #[arg(long)]
    pub(crate) host: Option<String>,
    /// List workers in these states only, separated by commas
    #[arg(long, value_delimiter = ',', ignore_case = true)]
    pub(crate) state: Vec<StateWord>,
    /// Read from any replica without asking the leader: works without a leader, but may be out of date
    #[arg(long)]
    pub(crate) stale: bool,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("which").args(["workers", "host", "selector"]).required(true).multiple(true)))]
pub(crate) struct WorkerOperationArgs {
    /// Workers, each as POOL/WORKER, or by its id alone where no other pool has the same
    #[arg(value_name = "WORKER", conflicts_with_all = ["host", "selector", "pool"])]
    pub(crate) workers: Vec<String>,
    /// All workers of this host, by their label `host`
    #[arg(long)]
    pub(crate) host: Option<String>,
    /// All workers with these labels, in Kubernetes selector syntax
    #[arg(long)]
    pub(crate) selector: Option<String>,
    /// With --host or --selector: only those of this pool
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Reason for the change, recorded in the event and shown to other operators
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) reason: String,
    /// Person or program responsible for the change; USER@HOST of this process by default
    #[arg(long)]
    pub(crate) actor: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum ThenWord {
    /// Stay clean but cordoned
    Ready,
    /// Go to Maintenance
    Maintenance,
    /// Be retired
    Retired,
}

#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    pub(crate) operation: WorkerOperationArgs,
    /// End the lease after this long, but not before the time already granted to its holder; with --host or --selector jobs may
    /// run to their end without it
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    #[arg(required_unless_present_any = ["now", "host", "selector"], conflicts_with = "now")]
    pub(crate) deadline: Option<Duration>,
    /// End the lease now and stop the job, even if its holder was granted more time
    #[arg(long)]
    pub(crate) now: bool,
    /// What happens to the worker once it is free and clean
    #[arg(long, default_value = "ready", ignore_case = true)]
    pub(crate) then: ThenWord,
    /// With --host or --selector: do not wait until the workers are free and clean
    #[arg(long)]
    pub(crate) no_wait: bool,
    #[command(flatten)]
    pub(crate) lease: LeaseArgs,
}

#[derive(Debug, Args)]
pub(crate) struct MaintenanceArgs {
    #[command(flatten)]
    pub(crate) operation: WorkerOperationArgs,
    /// End a current lease now instead of waiting for the job
    #[arg(long)]
    pub(crate) now: bool,
    /// Stop the job but do not clean, so that its files can be examined; ends after the pool's retention.hold_max_age
    #[arg(long)]
    pub(crate) hold: bool,
    #[command(flatten)]
    pub(crate) lease: LeaseArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RetireArgs {
    #[command(flatten)]
    pub(crate) operation: WorkerOperationArgs,
    /// End a current lease now instead of waiting for the job
    #[arg(long)]
    pub(crate) now: bool,
    #[command(flatten)]
    pub(crate) lease: LeaseArgs,
}

#[derive(Debug, Args)]
pub(crate) struct LeaseArgs {
    /// Epoch of the lease that is meant, as `remuda worker get` shows it; fails if another job holds the worker by now
    #[arg(long, value_parser = values::whole::<u64>(1, u64::MAX))]
    pub(crate) epoch: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Start at this revision, or after the token that an earlier `remuda events` printed; by default at the oldest event
    /// that is kept, or with --follow at the next one
    #[arg(long, value_name = "REVISION|TOKEN")]
    pub(crate) since: Option<String>,
    /// Keep running and print new events as they happen
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Print the latest events only, at least so many if there are
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["since", "follow", "selector"])]
    #[arg(value_parser = values::whole::<u16>(1, 1_000))]
    pub(crate) last: Option<u16>,
    /// Print events of this pool only
    #[arg(long, conflicts_with = "worker")]
    pub(crate) pool: Option<String>,
    /// Print events of this worker only, as POOL/WORKER or its id
    #[arg(long)]
    pub(crate) worker: Option<String>,
    /// Print events of workers with these labels only, in Kubernetes selector syntax
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) selector: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ReturnsCommand {
    /// List returns, newest first; they are kept for a day
    #[command(alias = "ls")]
    List(ReturnsListArgs),
    /// Show a return: its steps, what the agent found and removed, probes and measurements
    Get(ReturnGetArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ReturnsListArgs {
    /// List returns of this pool only
    #[arg(long, conflicts_with = "worker")]
    pub(crate) pool: Option<String>,
    /// List returns of this worker only, as POOL/WORKER or its id
    #[arg(long)]
    pub(crate) worker: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ReturnGetArgs {
    /// Return as pools/POOL/workers/WORKER/returns/RETURN, or a worker for its latest return
    pub(crate) name: String,
    /// How long to wait for the return to end
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = values::duration)]
    pub(crate) wait: Duration,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the replicas, which one leads, and how far each has got
    Status(StatusArgs),
    /// Transfer leadership to another replica, for example before its machine is restarted
    Transfer(TransferArgs),
    /// Add replicas that run with an empty disk; to replace a machine, add the new one first, then remove the old one
    Add(AddReplicaArgs),
    /// Remove a replica, dead or alive
    Remove(RemoveReplicaArgs),
    /// Enable what the installed release brings, once every replica runs it; there is no way back to the earlier one then
    FinishUpgrade(FinishUpgradeArgs),
}

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Exit with 10 unless there is a leader, it reaches every replica, and no health check fails; for monitoring
    #[arg(long)]
    pub(crate) check: bool,
}

#[derive(Debug, Args)]
pub(crate) struct TransferArgs {
    /// Id of the new leader; by default the most up-to-date follower
    #[arg(long, value_name = "REPLICA", default_value_t = 0, hide_default_value = true)]
    #[arg(value_parser = values::whole::<u64>(0, u64::MAX))]
    pub(crate) to: u64,
}

#[derive(Debug, Args)]
pub(crate) struct AddReplicaArgs {
    /// Peer endpoints of the new replicas, as `remuda cluster status` lists those that wait
    #[arg(required = true, value_name = "HOST:PORT", value_parser = values::endpoint)]
    pub(crate) replicas: Vec<String>,
    /// Wait neither for replicas that do not answer yet, nor until they have caught up and vote
    #[arg(long)]
    pub(crate) no_wait: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveReplicaArgs {
    /// Id or peer endpoint of the replica, as `remuda cluster status` lists them
    #[arg(value_name = "ID|HOST:PORT")]
    pub(crate) replica: String,
}

#[derive(Debug, Args)]
pub(crate) struct FinishUpgradeArgs {
    /// Ids of replicas whose machines are gone for good, and so cannot say that they are upgraded
    #[arg(long, value_name = "REPLICA", num_args = 1.., value_delimiter = ',')]
    #[arg(value_parser = values::whole::<u64>(1, u64::MAX))]
    pub(crate) without: Vec<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// Reason as an error prints it, such as STALE_LEASE; all reasons are listed without one
    pub(crate) reason: Option<String>,
}
