//! Managed hosts: the machines that `remuda hosts serve` creates and deletes for a pool.
//!
//! ```text
//!   add ──> Starting ──a worker registers──> Running ──drain──> Draining ──all workers Retired──> Deleting ──> remove
//!              └──────────────────────── drain, or the boot deadline ────────────────────────────────┘
//! ```
//!
//! The registry records each host's life, and a controller outside the cluster calls the provider.
//!
//! # Invariants
//!
//! * A name is never used twice, not even after a restore.
//! * A host never returns to an earlier state.
//! * A Starting host has no workers. All workers of a Deleting host are Retired, and it can register no others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{AgentId, ClusterId, PoolId, SecretHash, Token};
use crate::limits;
use crate::scheduling::capacity::WAIT_ACCEPTED;
use crate::scheduling::selector::Labels;
use crate::time::{LogTime, Millis};
use crate::violation::Violations;

/// The number of bytes of the pool's name that appear in a host's name, which must also be a valid account name.
const POOL_BYTES_IN_NAME: usize = 36;
/// How long a managed host is kept after the result of one of its jobs was read, so that the reader can also get the
/// job's log or repeat a download.
const KEPT_AFTER_READ: Millis = Millis::mins(1);

/// A host's pool and name.
pub type HostId = (PoolId, Arc<str>);

/// The settings that determine how many hosts a pool has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRules {
    /// The maximum number of managed hosts, in any state.
    pub max: u32,
    /// The number of free workers to keep in reserve.
    pub min_idle: u32,
    /// How long a host may be idle before it is drained.
    pub idle_timeout: Millis,
    /// How long a new host may take to join the cluster, and how long its agent may stay disconnected afterward.
    pub boot_timeout: Millis,
    /// How long a job may be expected to wait before the pool counts as short of workers.
    pub max_wait: Millis,
    /// How long a host is protected from deletion while it has an unread result of a detached job. This field is stored
    /// as a separate setting of the pool.
    #[serde(skip, default = "default_keep_results")]
    pub keep_results: Millis,
}

/// Returns the default of `hosts.keep_results`, which is as long as agents keep results.
pub(crate) const fn default_keep_results() -> Millis {
    Millis::hours(24)
}

impl Default for HostRules {
    fn default() -> Self {
        Self {
            max: 0,
            min_idle: 0,
            idle_timeout: Millis::mins(10),
            boot_timeout: Millis::mins(10),
            max_wait: WAIT_ACCEPTED,
            keep_results: default_keep_results(),
        }
    }
}

impl HostRules {
    pub(crate) fn validate(&self, violations: &mut Violations) {
        let day = Millis::hours(24);
        violations.check_at_most("hosts.max", self.max, limits::HOSTS_PER_POOL_MAX);
        violations.check_at_most("hosts.min_idle", self.min_idle, limits::IDLE_WORKERS_MAX);
        violations.check_within("hosts.idle_timeout", self.idle_timeout, Millis::secs(1), Millis::hours(24 * 30));
        violations.check_within("hosts.boot_timeout", self.boot_timeout, Millis::secs(1), day);
        violations.check_within("hosts.max_wait", self.max_wait, Millis(0), day);
        violations.check_within("hosts.keep_results", self.keep_results, Millis(0), day);
    }
}

/// The state of a managed host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
pub enum HostState {
    /// The machine is being created, and has not registered a worker yet.
    Starting,
    /// The host's agent has registered its workers.
    Running,
    /// The host takes no more jobs. It is kept until its running jobs have ended and their results have been read.
    Draining,
    /// The host can never run a job again, so its machine may be deleted.
    Deleting,
}

impl HostState {
    /// All states, in the order of a host's life.
    pub const ALL: [Self; 4] = [Self::Starting, Self::Running, Self::Draining, Self::Deleting];
}

/// The stored record of a managed host. The host joins the cluster with a one-use credential (its invite), which is
/// stored as an account with the host's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// The host's state.
    pub state: HostState,
    /// The time at which the host entered its state.
    pub since: LogTime,
    /// The time at which the host was added.
    pub added_at: LogTime,
    /// The time at which the leader gives up on a Starting host, or checks again whether a Draining host can be
    /// deleted. After a restore from backup, it is `None` until an administrator confirms that this cluster owns the
    /// pool's hosts.
    pub deadline: Option<LogTime>,
    /// The hash of the one-use secret with which the host joins the cluster. It also identifies a repeated request to
    /// add this host.
    pub invite: SecretHash,
    /// The number of workers that the host was created with.
    pub workers: u32,
    /// The labels that the workers will have. They are dropped when the host is no longer Starting.
    pub labels: Labels,
    /// The agent that runs on the host, once it has joined the cluster.
    pub agent: Option<AgentId>,
    /// The time at which the agent's session ended, if it has not opened another.
    pub silent_since: Option<LogTime>,
    /// Why the host is leaving the pool, or why the provider could not create it. Empty otherwise.
    pub reason: Arc<str>,
}

impl Host {
    /// Returns `true` if the host is Running or Draining.
    pub(crate) fn is_joined(&self) -> bool {
        matches!(self.state, HostState::Running | HostState::Draining)
    }

    /// Returns `true` if the host is still expected to join the cluster: it is Starting, and the machine provider has
    /// reported no error in creating it.
    pub fn is_expected(&self) -> bool {
        self.state == HostState::Starting && self.reason.is_empty()
    }
}

/// Additional state of a [`Host`]: whether it has passed its first health checks, and which job results are unread. It
/// is stored from [`limits::HOST_STATUS_LEVEL`], and only if it differs from the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostStatus {
    /// Whether the host has joined, but none of its workers has passed its checks yet.
    pub(crate) awaits_checks: bool,
    /// Whether the host stays Draining until the results of its detached jobs have been read or have expired.
    pub(crate) drain_keeps_results: bool,
    /// The epochs of the detached jobs whose results are unread, each with the time at which it was first reported.
    pub(crate) unread_results: BTreeMap<Token, LogTime>,
    /// The time at which the host's agent last stopped listing a job's result as unread.
    pub(crate) last_read_at: Option<LogTime>,
}

impl HostStatus {
    /// Returns the time until which the host must be kept so that the results of its detached jobs can be read. The
    /// time may be in the past. Returns `None` if the host never had such results.
    pub(crate) fn results_kept_until(&self, rules: &HostRules) -> Option<LogTime> {
        let unread = self.unread_results.values().max().map(|at| *at + rules.keep_results);
        let after_read = KEPT_AFTER_READ.min(rules.idle_timeout).min(rules.keep_results);
        unread.max(self.last_read_at.map(|at| at + after_read))
    }
}

/// The stored record that all managed hosts of a pool share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fleet {
    /// The ID with which the provider tags the machines. It survives a restore, which changes the cluster's ID.
    pub id: [u8; 16],
    /// A number that changes whenever a host is added or drained.
    pub etag: u64,
    /// Whether the cluster was restored from a backup, and no administrator has said yet that it owns these machines.
    pub awaits_adoption: bool,
    /// The number of attempts in a row to start hosts that have failed. Hosts that were added together count once.
    pub failures: u32,
    /// The latest failure to start a host, unless one has started since.
    pub start_failure: Option<FleetFailure>,
    /// The provider's error in listing or deleting machines, unless it has worked since.
    pub provider_failure: Option<FleetFailure>,
}

/// A failure that concerns a pool's managed hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FleetFailure {
    /// The time of the failure.
    pub at: LogTime,
    /// A description of the failure.
    pub error: Arc<str>,
}

impl Fleet {
    /// Creates the record of a pool that has never had a managed host.
    pub(crate) fn new(cluster: &ClusterId, pool: &PoolId) -> Self {
        let hash = blake3::hash(format!("{cluster}/{pool}").as_bytes());
        Self {
            id: *hash.as_bytes().first_chunk().expect("a hash has 32 bytes"),
            etag: 0,
            awaits_adoption: false,
            failures: 0,
            start_failure: None,
            provider_failure: None,
        }
    }

    /// Returns the prefix of the names of a pool's managed hosts. It contains part of this record's ID, so that the
    /// host controller recognizes its own machines even if the provider also lists those of other clusters.
    pub fn name_prefix(&self, pool: &PoolId) -> String {
        let pool = &pool.as_str()[..pool.as_str().floor_char_boundary(POOL_BYTES_IN_NAME)];
        let tag = u32::from_be_bytes(*self.id.first_chunk().expect("an ID has 16 bytes"));
        format!("{pool}-{tag:08x}-")
    }
}

/// A change to a pool's managed hosts that a controller or an operator requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostAction {
    /// Adds a Starting host with a new name, and creates the one-use credential (invite) with which it joins the
    /// cluster. Repeating it returns the same host.
    Add {
        /// The version number (etag) of the pool's set of hosts, as the caller read it.
        etag: u64,
        /// The hash of the secret with which the new host will join the cluster. The caller generates the secret.
        invite: SecretHash,
        /// The number of workers that the host will have.
        workers: u32,
        /// The labels that the host's workers will have.
        labels: Labels,
    },
    /// Retires the host's workers once their jobs have finished. This cannot be undone. Job results that nobody has
    /// read are deleted with the host, even if an earlier drain asked to keep them.
    Drain {
        /// The host's name.
        host: Arc<str>,
        /// The version number (etag) of the pool's set of hosts as the caller read it, or `None` to drain the host in
        /// any case.
        etag: Option<u64>,
        /// Why the host is leaving.
        reason: Arc<str>,
    },
    /// Deletes the records of a Deleting host, whose machine is gone.
    Remove {
        /// The host's name.
        host: Arc<str>,
    },
    /// Records that the provider could not create a Starting host. The machine may exist all the same, and may still
    /// join.
    FailCreation {
        /// The host's name.
        host: Arc<str>,
        /// The provider's error.
        error: Arc<str>,
    },
    /// Records whether the provider can list and delete machines.
    ReportProvider {
        /// The provider's error, or `None` if it works.
        error: Option<Arc<str>>,
    },
    /// Lets a restored cluster manage the machines of the cluster that it was restored from.
    Adopt,
    /// Drains a host like [`Self::Drain`], but delays its deletion until the job results stored on it have been read or
    /// have expired.
    DrainKeepingResults {
        /// The host's name.
        host: Arc<str>,
        /// The version number (etag) of the pool's set of hosts as the caller read it, or `None` to drain the host in
        /// any case.
        etag: Option<u64>,
        /// Why the host is leaving.
        reason: Arc<str>,
    },
    /// Records which results of detached jobs are unread, as the host's agent reports them.
    ReportResults {
        /// The host's name.
        host: Arc<str>,
        /// The lease epochs of the detached jobs whose results are unread.
        unread: BTreeSet<Token>,
    },
    /// Records that the pool's host controller (`remuda hosts serve`) is running.
    CheckIn,
    /// Drains a host whose machine no longer exists, like [`Self::Drain`]. Unless the host's agent is connected, this
    /// also retires the workers that an operator keeps out of service.
    DrainGone {
        /// The host's name.
        host: Arc<str>,
        /// The version number (etag) of the pool's set of hosts as the caller read it, or `None` to drain the host in
        /// any case.
        etag: Option<u64>,
        /// Why the host is leaving.
        reason: Arc<str>,
    },
}

impl HostAction {
    /// Returns the feature level that the cluster needs before this action may enter the log.
    pub(crate) const fn feature_level(&self) -> u32 {
        match self {
            Self::DrainKeepingResults { .. } | Self::ReportResults { .. } | Self::CheckIn => limits::HOST_STATUS_LEVEL,
            Self::DrainGone { .. } => limits::HOST_FAILURES_LEVEL,
            _ => limits::HOSTS_LEVEL,
        }
    }
}

/// The kind of change that an event about managed hosts reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostChange {
    /// A host entered this state.
    Entered(HostState),
    /// A host's records were deleted.
    Removed,
    /// A host did not start, or the provider failed.
    Failed,
    /// An administrator confirmed that this cluster, which was restored from a backup, owns the pool's managed hosts.
    Adopted,
}

impl HostChange {
    /// Returns the event's name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Entered(HostState::Starting) => "HostAdded",
            Self::Entered(HostState::Running) => "HostJoined",
            Self::Entered(HostState::Draining) => "HostDraining",
            Self::Entered(HostState::Deleting) => "HostDeleting",
            Self::Removed => "HostRemoved",
            Self::Failed => "HostsFailed",
            Self::Adopted => "HostsAdopted",
        }
    }
}
