//! A replica's settings: their schema, sources and validation.
//!
//! Each setting is declared once in [`SCHEMA`] with its default, type and description. `remuda_daemon::settings` reads
//! the file, environment and flags against that schema. A flag overrides `REMUDA_SERVER__SECTION__KEY`, which overrides
//! the file, which overrides the default. Loading never touches the network or the data directory.
//!
//! # Invariants
//! * [`ServerConfig::load`] either returns settings that satisfy every rule here, or reports every violation with its
//!   source.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_daemon::address::with_bracket_hint;
use remuda_daemon::settings::{Form, Unset};
use remuda_transport::{REPLICA_NAME, ReplicaFiles, is_replica_name};
use serde::{Deserialize, Deserializer};

pub use remuda_daemon::settings::{ConfigError, Sources};

const ENDPOINT_SYNTAX: Form = Form::Text(|text| {
    let good = text.is_empty() || parse_endpoint(text).is_some();
    if good {
        Ok(())
    } else {
        Err(with_bracket_hint(format!("must be an endpoint of the form host:port, not {text:?}"), text))
    }
});
const PEER_NAME_SYNTAX: Form = Form::Text(|text| {
    let form = "must be a DNS name that contains a dot and is not a real host's name";
    is_replica_name(text).then_some(()).ok_or_else(|| format!("{form}, not {text:?}"))
});
/// The syntax of the `cluster` setting, which lists the members. They are separated by spaces, because each may contain
/// a comma.
const MEMBER_LIST_SYNTAX: Form = Form::List { between: &[' '], check: |list| parse_member_list(list).map(|_| ()) };

/// The maximum number of voters. More would slow down each write, and seven already tolerate three failures.
pub(crate) const MAX_VOTERS: usize = 7;

/// The syntax of a setting that holds a comma-separated list of host names without ports.
const HOST_LIST_SYNTAX: Form = Form::List {
    between: &[','],
    check: |list| match list.iter().find(|text| !is_host_without_port(text)) {
        Some(wrong) => Err(with_bracket_hint(format!("must contain host names without a port, not {wrong:?}"), wrong)),
        None => Ok(()),
    },
};

remuda_daemon::settings! {
    /// The schema of all replica settings.
    pub const SCHEMA = "REMUDA_SERVER__";

    /// All settings of one replica.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct ServerConfig in "" {
        /// The id of this replica in `cluster`. Only needed if `cluster` lists the replica under a different address
        /// from the one it advertises. Omit it on a replica that joins later.
        replica_id: Option<u64> = Form::Number { min: 1, max: u32::MAX as u64 }, Unset::Allowed;
        /// The directory in which this replica stores all its data. It must not be shared with another replica.
        data_dir: PathBuf = Form::Path, Unset::Refused;
        /// The replicas that form the cluster at first start, each as `id=host:peerport[,[host:]clientport]`. Use the
        /// same list on every replica. After the first start the list is only used to find the other replicas, so
        /// addresses may change.
        #[serde(deserialize_with = "members")]
        cluster: BTreeMap<u64, MemberAddress> = MEMBER_LIST_SYNTAX, Unset::Refused;
        /// Whether the replicas in `cluster` create a new cluster when all of them have an empty disk. With `false`,
        /// they wait for a replica that was restored from a backup. They also wait if one of their machines has run a
        /// cluster before. Set it to `false` after the first start if whole machines can be replaced, as in containers.
        bootstrap: bool = Form::Flag, Unset::Default("true");
        /// Allows plaintext connections on non-loopback addresses. With `[tls]`, ports accept both plaintext and TLS,
        /// which lets a running cluster migrate to TLS. Without `[tls]`, nothing is encrypted.
        insecure: bool = Form::Flag, Unset::Default("false");
        /// Serves gRPC reflection on the client port, for tools such as grpcurl.
        reflection: bool = Form::Flag, Unset::Default("true");
        ..
        /// Access control settings.
        #[serde(default)]
        access: AccessSettings;
        /// The addresses on which this replica listens.
        listen: Listen;
        /// The endpoints that this replica advertises.
        advertise: Advertise;
        /// TLS certificates and keys.
        tls: TlsSettings;
        /// Raft timing and snapshot settings.
        raft: RaftSettings;
        /// Disk space settings.
        storage: StorageSettings;
        /// Scheduled backups.
        backup: BackupSettings;
        /// Settings for agent heartbeats.
        agents: AgentSettings;
        /// Settings for event watches.
        watch: WatchSettings;
        /// Settings for the web console.
        console: ConsoleSettings;
        /// Graceful shutdown settings.
        shutdown: ShutdownSettings;
    }

    /// Access control settings.
    #[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
    pub struct AccessSettings in "access." {
        /// Whether callers need an account. If unset, they do, with two exceptions: nobody does if `insecure` is true,
        /// and root and the replica's own user do not if `listen.client` is a loopback address. If one replica requires
        /// accounts, all do. Create the first account before turning it on.
        required: Option<bool> = Form::Flag, Unset::Allowed;
        /// The id of a further local user who gets in like the replica's own. `sudo remuda dev` sets it to your user.
        owner_uid: Option<u32> = Form::Number { min: 0, max: u32::MAX as u64 }, Unset::Allowed;
        /// File with the access token of the one account that may access other clients' jobs while accounts are not
        /// required. `remuda dev` uses it to show job output in the console.
        owner_token_file: Option<PathBuf> = Form::Path, Unset::Allowed;
    }

    /// The addresses on which a replica listens.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct Listen in "listen." {
        /// Address on which clients and agents call this replica (gRPC).
        client: SocketAddr = Form::Address, Unset::Default("127.0.0.1:7400");
        /// Address on which the other replicas call this one (gRPC).
        peer: SocketAddr = Form::Address, Unset::Default("127.0.0.1:7401");
        /// Address of the HTTP pages for operators: /console/, /metrics, /livez, /readyz, /version, /digest and /log.
        admin: SocketAddr = Form::Address, Unset::Default("127.0.0.1:7402");
    }

    /// The endpoints that a replica advertises. Empty ones are derived from `cluster` and `listen`.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct Advertise in "advertise." {
        /// The `host:port` at which clients and agents reach this replica. If empty, the client endpoint in `cluster`
        /// is used, or else `listen.client`. If that is `0.0.0.0` or `[::]`, the host is taken from `cluster`.
        client: String = ENDPOINT_SYNTAX, Unset::Default("");
        /// The `host:port` at which the other replicas reach this one. Empty: the one in `cluster`.
        peer: String = ENDPOINT_SYNTAX, Unset::Default("");
    }

    /// The paths of TLS certificates and keys, in PEM format.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct TlsSettings in "tls." {
        /// This replica's certificate followed by any intermediate certificates, as PEM. Create one with `remuda cert
        /// replica`. All files in this section are reloaded when they change. Unset: TLS is off.
        cert: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// The private key for `tls.cert`, as PEM.
        key: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// Certificates of the CAs that sign replicas, as PEM.
        ca: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// A separate certificate to present to clients and operators, such as one from a public CA. Unset: `tls.cert`
        /// is used.
        client_cert: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// The private key for `tls.client_cert`, as PEM.
        client_key: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// The DNS name that identifies a certificate as a replica's. Every replica's certificate must contain it, and
        /// no other certificate from the same CA may. Clusters that share a CA need different names.
        peer_name: String = PEER_NAME_SYNTAX, Unset::Default(REPLICA_NAME);
    }

    /// Raft timing and snapshot settings.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct RaftSettings in "raft." {
        /// Milliseconds between the leader's heartbeats to its followers.
        heartbeat_ms: u64 = Form::Number { min: 10, max: 10_000 }, Unset::Default("100");
        /// Shortest election timeout in milliseconds. An election must fit into it: two disk syncs and a round trip.
        /// Followers replace a silent or stalled leader after half of this time, but no sooner than five heartbeats. If
        /// this is unset and `election_max_ms` is at most 1000, it is 200.
        election_min_ms: u64 = Form::Number { min: 50, max: 60_000 }, Unset::Default("1000");
        /// Longest election timeout in milliseconds. Each follower picks a random timeout between the minimum and this
        /// value. A leader that has had no contact with a majority for this time, and at least ten heartbeats, refuses
        /// writes.
        election_max_ms: u64 = Form::Number { min: 60, max: 120_000 }, Unset::Default("1200");
        /// Log entries between two snapshots. Larger values mean fewer snapshots and a longer log on disk.
        snapshot_entries: u64 = Form::Number { min: 10, max: 100_000_000 }, Unset::Default("200000");
        /// The number of log entries to keep after a snapshot covers them. A follower that is further behind receives a
        /// full snapshot.
        log_keep_entries: u64 = Form::Number { min: 0, max: 100_000_000 }, Unset::Default("100000");
        /// The size in bytes within which the log is kept. A snapshot is built after half of it, even before
        /// `raft.snapshot_entries` is reached. A replica lowers this limit by itself when disk space runs short.
        log_max_bytes: u64 = Form::Number { min: 2 << 20, max: 1 << 50 }, Unset::Default("1073741824");
        /// Computes a checksum of the state after every log entry, which /digest and /log show. Set it to `false` to
        /// save CPU time: the checksum is then computed only every 10,000 entries and every 10 minutes.
        entry_digests: bool = Form::Flag, Unset::Default("true");
    }

    /// Disk space settings.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct StorageSettings in "storage." {
        /// Free disk space in bytes below which this replica shrinks its log. If all replicas are below it, they refuse
        /// calls that acquire or register workers, but leases can still be renewed and workers returned. A replica has
        /// room again when its free space is about 3% above this value.
        disk_reserve_bytes: u64 = Form::Number { min: 0, max: 1 << 50 }, Unset::Default("268435456");
    }

    /// Scheduled backups.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct BackupSettings in "backup." {
        /// The directory to which this replica writes its scheduled backups. It must already exist. It may be a mount
        /// point, and several replicas may share it. Unset: `backups` in `data_dir`, where the oldest are deleted
        /// early if disk space runs short.
        dir: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// Minutes between two scheduled backups.
        every_minutes: u64 = Form::Number { min: 1, max: 525_600 }, Unset::Default("60");
        /// Scheduled backups kept in `backup.dir`; this replica deletes older ones.
        keep: usize = Form::Number { min: 1, max: 1_000_000 }, Unset::Default("48");
    }

    /// Settings for agent heartbeats.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct AgentSettings in "agents." {
        /// Shortest heartbeat interval in milliseconds that agents are given. The interval grows with the number of
        /// agents; an agent counts as lost after three intervals, and after 5 seconds at the earliest. Agents send a
        /// heartbeat at least every 10 seconds, so a longer interval only makes them count as lost later.
        heartbeat_min_ms: u64 = Form::Number { min: 100, max: 60_000 }, Unset::Default("1000");
        /// Longest heartbeat interval in milliseconds for agents. After an election, no agent counts as lost for three
        /// times this interval or 30 seconds, whichever is shorter.
        heartbeat_max_ms: u64 = Form::Number { min: 100, max: 600_000 }, Unset::Default("10000");
    }

    /// Settings for event watches.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct WatchSettings in "watch." {
        /// Recent events kept in memory for watchers. Older ones are read from disk.
        ring_events: usize = Form::Number { min: 16, max: 10_000_000 }, Unset::Default("100000");
        /// The number of revisions (log entries) that a client watching events may fall behind before its stream ends
        /// with SLOW_CONSUMER. The client can then resume where the stream ended.
        lag_messages_max: usize = Form::Number { min: 16, max: 1_000_000 }, Unset::Default("1024");
    }

    /// Settings for the web console.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct ConsoleSettings in "console." {
        /// Whether the console allows changes without signing in. This applies only to the callers that need no
        /// account.
        write: bool = Form::Flag, Unset::Default("false");
        /// Additional host names under which browsers may open the console, such as the name of a proxy. Loopback
        /// addresses and the names that this replica advertises are always accepted.
        #[serde(default)]
        hosts: Vec<String> = HOST_LIST_SYNTAX, Unset::Allowed;
    }

    /// Graceful shutdown settings.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct ShutdownSettings in "shutdown." {
        /// Milliseconds that a stopping leader may take to hand leadership to another replica. This also limits `remuda
        /// cluster transfer`, which gets at least a second.
        transfer_ms: u64 = Form::Number { min: 0, max: 60_000 }, Unset::Default("5000");
        /// Milliseconds that the whole shutdown may take, including `shutdown.transfer_ms`. Calls that are still open
        /// after that are dropped. The process can take a few more seconds to exit. Under the packaged systemd unit, it
        /// extends the stop timeout by itself. Any other service manager must allow for both.
        deadline_ms: u64 = Form::Number { min: 100, max: 600_000 }, Unset::Default("15000");
    }
}

/// The endpoints of one member in the `cluster` setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberAddress {
    /// The `host:port` at which other replicas reach this member.
    pub peer: String,
    /// The `host:port` at which clients reach this member, if the setting specifies one.
    pub client: Option<String>,
}

impl TlsSettings {
    /// Returns the files for mutual TLS between replicas, or `None` if TLS is off.
    pub fn replica(&self) -> Option<ReplicaFiles> {
        let cert = self.cert.clone()?;
        let key = self.key.clone()?;
        let ca = self.ca.clone()?;
        Some(ReplicaFiles { cert, key, ca, name: self.peer_name.clone() })
    }

    /// Returns the separate certificate and key for client connections, if they are configured.
    pub fn for_clients(&self) -> Option<(&Path, &Path)> {
        Some((self.client_cert.as_deref()?, self.client_key.as_deref()?))
    }

    /// Validates the TLS settings. Returns each violation with the key to change.
    fn rule_violations(&self) -> Vec<(&'static str, String)> {
        let own = [("tls.cert", &self.cert), ("tls.key", &self.key), ("tls.ca", &self.ca)];
        let for_clients = [("tls.client_cert", &self.client_cert), ("tls.client_key", &self.client_key)];
        let mut found = Vec::new();
        for together in [&own[..], &for_clients] {
            let missing = together.iter().find(|(_, path)| path.is_none());
            if let Some((key, _)) = missing
                && together.iter().any(|(_, path)| path.is_some())
            {
                let all: Vec<_> = together.iter().map(|(key, _)| format!("`{key}`")).collect();
                found.push((*key, format!("must be set as well: {} go together", all.join(", "))));
            }
        }
        if self.client_cert.is_some() && own.iter().all(|(_, path)| path.is_none()) {
            found.push(("tls.cert", "must be set as well: replicas use it to authenticate each other".to_owned()));
        }
        found
    }
}

impl ServerConfig {
    /// Loads and validates the settings.
    ///
    /// # Errors
    /// Reports every invalid setting with its key and the file and line, variable or flag that set it.
    pub fn load(sources: &Sources) -> Result<Self, ConfigError> {
        let settings = SCHEMA.read(sources)?;
        let mut config: Self = settings.build()?;
        // Settings for release 0.2.0 may set only the maximum, to a value below today's default minimum.
        if !settings.is_set("raft.election_min_ms") && config.raft.election_max_ms <= config.raft.election_min_ms {
            const FORMER_DEFAULT_MS: u64 = 200;
            config.raft.election_min_ms = FORMER_DEFAULT_MS;
        }
        settings.judge(config.rule_violations())?;
        Ok(config)
    }

    /// Returns `true` if the operator has let everybody in without an account.
    pub fn admits_anybody(&self) -> bool {
        self.access.required.map_or(self.insecure, |required| !required)
    }

    /// Returns `true` if all callers need an account.
    pub fn requires_accounts(&self) -> bool {
        self.access.required.unwrap_or(!self.listen.client.ip().is_loopback() && !self.insecure)
    }

    /// Returns the directory to which this replica writes its scheduled backups.
    pub fn backup_dir(&self) -> PathBuf {
        self.backup.dir.clone().unwrap_or_else(|| self.data_dir.join("backups"))
    }

    /// Returns the `host:port` at which clients reach this replica.
    pub fn client_endpoint(&self) -> String {
        let listed = match self.replica_id {
            Some(id) => self.cluster.get(&id),
            None => self.cluster.values().find(|member| member.peer == self.peer_endpoint()),
        };
        let listed = listed.and_then(|member| member.client.clone());
        let advertised = Some(self.advertise.client.clone()).filter(|endpoint| !endpoint.is_empty());
        advertised.or(listed).unwrap_or_else(|| {
            // `0.0.0.0` and `[::]` are wildcard addresses that other machines cannot connect to, so use the peer host.
            let peer = self.peer_endpoint();
            let host = parse_endpoint(&peer).map(|(host, _)| host).filter(|_| self.listen.client.ip().is_unspecified());
            host.map_or_else(|| self.listen.client.to_string(), |host| format!("{host}:{}", self.listen.client.port()))
        })
    }

    /// Returns the `host:port` at which other replicas reach this one.
    pub fn peer_endpoint(&self) -> String {
        let listed = self.replica_id.and_then(|id| self.cluster.get(&id)).map(|member| member.peer.clone());
        let advertised = Some(self.advertise.peer.clone()).filter(|endpoint| !endpoint.is_empty());
        advertised.or(listed).unwrap_or_else(|| self.listen.peer.to_string())
    }

    /// Returns the `host:port` of the admin port. Other machines can reach it only if it listens on a non-loopback
    /// address.
    pub fn admin_endpoint(&self) -> String {
        let listens = self.listen.admin;
        let peer = self.peer_endpoint();
        let Some((peer_host, _)) = parse_endpoint(&peer).filter(|_| listens.ip().is_unspecified()) else {
            return listens.to_string();
        };

        // The client endpoint may be a load balancer. Use its host only if that is the peer host with a longer domain,
        // as on Kubernetes, where the short name resolves only within the namespace.
        let client = self.client_endpoint();
        let qualified = parse_endpoint(&client).filter(|(host, _)| host.starts_with(&format!("{peer_host}.")));
        format!("{}:{}", qualified.map_or(peer_host, |(host, _)| host), listens.port())
    }

    /// Returns `true` if the admin port uses TLS, which it does when TLS is configured and the port is not on loopback.
    pub fn protects_admin(&self) -> bool {
        !self.listen.admin.ip().is_loopback() && self.tls.replica().is_some()
    }

    /// Returns how long a replica may be without a leader before it ends streams and waiting calls.
    ///
    /// This is a little more than an election timeout, and at least as long as an election normally takes. Otherwise
    /// every election would make all agents and waiting clients switch replicas at once.
    pub fn contact_lost_after(&self) -> Duration {
        const TYPICAL_ELECTION_TIME: Duration = Duration::from_millis(1_500);
        TYPICAL_ELECTION_TIME.max(Duration::from_millis(self.raft.election_max_ms * 5 / 4))
    }

    /// Validates the constraints that involve several settings. Returns each violation with the key of the setting to
    /// change.
    fn rule_violations(&self) -> Vec<(&'static str, String)> {
        let mut found = Vec::new();
        match self.replica_id {
            Some(id) if !self.cluster.contains_key(&id) => {
                found.push(("replica_id", format!("{id} is not among the members of `cluster`")));
            }
            None if self.advertise.peer.is_empty() && self.listen.peer.ip().is_unspecified() => {
                let problem = "must be set when `listen.peer` is a wildcard address, unless `replica_id` is set";
                found.push(("advertise.peer", problem.to_owned()));
            }
            Some(_) | None => {}
        }

        // Earlier releases formed larger clusters, and their replicas must still start.
        if self.cluster.len() > MAX_VOTERS && self.bootstrap && !self.data_dir.join("replica").exists() {
            let problem = format!(
                "lists {} replicas, but a new cluster can have {MAX_VOTERS}; to join an existing one, set `bootstrap = \
                 false`",
                self.cluster.len()
            );
            found.push(("cluster", problem));
        }

        let mut peers: Vec<&str> = self.cluster.values().map(|member| member.peer.as_str()).collect();
        peers.sort_unstable();
        if peers.windows(2).any(|pair| pair[0] == pair[1]) {
            found.push(("cluster", "must not name the same peer endpoint twice".to_owned()));
        }

        for (key, address) in [
            ("listen.client", self.listen.client),
            ("listen.peer", self.listen.peer),
            ("listen.admin", self.listen.admin),
        ] {
            if !address.ip().is_loopback() && !self.insecure && self.tls.replica().is_none() {
                let problem = format!("{address} is not a loopback address: set `[tls]`, or `insecure = true`");
                found.push((key, problem));
            }
        }

        let listen = &self.listen;
        for (key, address, others) in [
            ("listen.peer", listen.peer, vec![listen.client]),
            ("listen.admin", listen.admin, vec![listen.client, listen.peer]),
        ] {
            // Port 0 selects a free port, so it cannot conflict.
            if address.port() != 0 && others.contains(&address) {
                found.push((key, format!("{address} is already used by another listener")));
            }
        }
        found.extend(self.tls.rule_violations());

        let raft = &self.raft;
        if raft.election_min_ms < 2 * raft.heartbeat_ms {
            found.push(("raft.election_min_ms", "must be at least twice raft.heartbeat_ms".to_owned()));
        }
        if raft.election_max_ms <= raft.election_min_ms {
            found.push(("raft.election_max_ms", "must be above raft.election_min_ms".to_owned()));
        }

        if self.agents.heartbeat_max_ms < self.agents.heartbeat_min_ms {
            found.push(("agents.heartbeat_max_ms", "must not be below agents.heartbeat_min_ms".to_owned()));
        }
        if self.shutdown.transfer_ms >= self.shutdown.deadline_ms {
            found.push(("shutdown.transfer_ms", "must be below shutdown.deadline_ms".to_owned()));
        }
        found
    }
}

/// Parses one member: `id=host:port`, `id=host:port,host:port` or `id=host:port,port`. The peer endpoint comes first,
/// then the client endpoint.
pub(crate) fn parse_member(text: &str) -> Result<(u64, MemberAddress), String> {
    let form = || format!("must contain members of the form id=host:peerport[,[host:]clientport], not {text:?}");
    let (id, rest) = text.split_once('=').ok_or_else(form)?;
    let id: u64 = id.trim().parse().ok().filter(|id| *id > 0).ok_or_else(form)?;
    let (peer, client) = rest.split_once(',').map_or((rest, None), |(peer, client)| (peer, Some(client)));
    let peer = peer.trim().to_owned();
    let (host, _) = parse_endpoint(&peer).ok_or_else(|| with_bracket_hint(form(), &peer))?;
    let client = match client.map(str::trim) {
        None => None,
        Some(client) if parse_endpoint(client).is_some() => Some(client.to_owned()),
        Some(port) if port.parse::<u16>().is_ok() => Some(format!("{host}:{port}")),
        Some(client) => return Err(with_bracket_hint(form(), client)),
    };
    Ok((id, MemberAddress { peer, client }))
}

/// Splits `host:port` into its host and port, or returns `None` if it is malformed.
pub(crate) fn parse_endpoint(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let port = port.parse::<u16>().ok()?;
    let lacks_brackets = host.contains(':') && !(host.starts_with('[') && host.ends_with(']'));
    (!host.is_empty() && !lacks_brackets && !host.contains(['/', ' ', '@', '='])).then_some((host, port))
}

/// Returns `true` if `text` is a host name or address without a port.
pub(crate) fn is_host_without_port(text: &str) -> bool {
    let is_name_char = |character: char| character.is_ascii_alphanumeric() || character == '-' || character == '.';
    let address = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
    match address {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !text.is_empty() && text.len() <= 253 && text.chars().all(is_name_char),
    }
}

fn members<'de, D: Deserializer<'de>>(input: D) -> Result<BTreeMap<u64, MemberAddress>, D::Error> {
    parse_member_list(&Vec::deserialize(input)?).map_err(serde::de::Error::custom)
}

/// Parses a list of members, rejecting duplicate ids and an empty list.
fn parse_member_list(list: &[String]) -> Result<BTreeMap<u64, MemberAddress>, String> {
    let mut members = BTreeMap::new();
    for text in list {
        let (id, address) = parse_member(text)?;
        if members.insert(id, address).is_some() {
            return Err(format!("must not list member {id} twice"));
        }
    }
    if members.is_empty() { Err("must name at least one member".to_owned()) } else { Ok(members) }
}

#[cfg(test)]
mod tests;
