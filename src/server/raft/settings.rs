//! A replica's Raft settings, and their translation to openraft's configuration.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use openraft::{Config, ConfigError, SnapshotPolicy};
use remuda_registry::ReplicaId;

use crate::transport::Transport;

/// The settings of a replica's Raft node.
#[derive(Debug, Clone)]
pub struct NodeSettings {
    /// The replica's data directory.
    pub data_dir: PathBuf,
    /// This replica's id in the `cluster` setting, if `replica_id` specifies it. Otherwise it is found by the replica's
    /// address.
    pub replica_id: Option<ReplicaId>,
    /// The peer endpoints (`host:port`) of the replicas that create the cluster. An empty replica also looks for an
    /// existing cluster at these addresses.
    pub peers: BTreeMap<ReplicaId, String>,
    /// Whether this replica may create a new cluster if it is empty.
    pub may_found: bool,
    /// The files that show that this machine has run a cluster. While there are any, no new cluster is created with it.
    pub history_files: Vec<String>,
    /// Whether this replica's settings require accounts, which makes the other members require them too.
    pub requires_accounts: bool,
    /// The address on which the peer service listens.
    pub peer_listen: SocketAddr,
    /// The `host:port` at which other replicas reach this replica.
    pub peer_advertise: String,
    /// The `host:port` at which clients reach this replica.
    pub client_advertise: String,
    /// The number of log entries between two snapshots.
    pub snapshot_threshold: u64,
    /// The number of entries to retain that a snapshot already covers. Followers that lag by less can catch up from the
    /// log.
    pub log_keep: u64,
    /// The size in bytes within which the log is kept, regardless of its number of entries.
    pub log_max_bytes: u64,
    /// The free disk space, in bytes, below which commands that grow the state are refused.
    pub disk_reserve_bytes: u64,
    /// Whether to compute a checksum of the replicated state after each log entry.
    pub entry_digests: bool,
    /// Raft's heartbeat interval and election timeouts.
    pub timing: Timing,
    /// The TLS configuration for connections between replicas.
    pub transport: Transport,
}

impl NodeSettings {
    /// Creates default settings for a replica that advertises the address on which it listens.
    pub fn new(
        data_dir: PathBuf,
        replica_id: Option<ReplicaId>,
        peers: BTreeMap<ReplicaId, String>,
        peer_listen: SocketAddr,
    ) -> NodeSettings {
        NodeSettings {
            data_dir,
            replica_id,
            peers,
            may_found: true,
            history_files: Vec::new(),
            requires_accounts: false,
            peer_listen,
            peer_advertise: peer_listen.to_string(),
            client_advertise: String::new(),
            snapshot_threshold: 200_000,
            log_keep: 100_000,
            log_max_bytes: 1 << 30,
            disk_reserve_bytes: 256 << 20,
            entry_digests: false,
            timing: Timing::default(),
            transport: Transport::default(),
        }
    }
}

/// Raft's heartbeat interval and election timeouts.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// The interval between heartbeats.
    pub heartbeat: Duration,
    /// The minimum time without contact with a leader before an election starts.
    pub election_min: Duration,
    /// The maximum time without contact with a leader before an election starts. It is also the leader lease.
    pub election_max: Duration,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(1_000),
            election_max: Duration::from_millis(1_200),
        }
    }
}

impl Timing {
    /// Returns how long followers tolerate a silent or stalled leader before they replace it. A follower that is slow
    /// itself waits longer. See `failover`.
    pub(super) fn failover_timeout(self) -> Duration {
        (self.election_min / 2).max(self.heartbeat * 5)
    }

    /// Returns how long a leader waits for its followers to acknowledge a request. After this time, it considers its
    /// quorum lost, or gives up on the replication stream to a follower that has not responded.
    pub(super) fn acknowledgement_timeout(self) -> Duration {
        self.election_max.max(self.failover_timeout() * 2)
    }
}

/// Builds openraft's configuration from `settings`.
///
/// # Errors
/// Fails if openraft rejects the combination of values.
pub(super) fn openraft_config(settings: &NodeSettings) -> Result<Config, ConfigError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let timing = settings.timing;
    let config = Config {
        cluster_name: "remuda".to_owned(),
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        heartbeat_min_interval: Some(millis(timing.heartbeat) / 2),
        // A rejoining replica must not raise the term.
        enable_pre_vote: Some(true),
        // A restarted leader that campaigned at once would compete with the successor that `failover` has chosen.
        enable_leader_restore: Some(false),
        // `failover` replaces a leader before its lease has expired, so every read must be confirmed by a quorum.
        enable_local_lease_read: Some(false),
        enable_relaxed_read: Some(false),
        // Without this, the heartbeats of a leader that has lost its quorum would keep the others from starting an
        // election.
        quorum_loss_probe_interval: Some(millis(timing.election_max) * 2),
        allow_log_reversion: None,
        max_payload_entries: 1024,
        max_append_entries: Some(4096),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(settings.snapshot_threshold),
        // openraft keeps the whole log until `trim` asks it to purge.
        max_in_snapshot_log_to_keep: u64::MAX,
        install_snapshot_timeout: 60_000,
        backoff: Some("50ms 100ms 200ms ...1s".to_owned()),
        ..Config::default()
    };
    config.validate()
}
