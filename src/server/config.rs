//! A replica's settings: their schema, where they come from, and what is wrong with them.
//!
//! Every setting stands once in [`SCHEMA`] with its default, its form and its meaning; `remuda_daemon::settings` reads the
//! file, the environment and the flags against it. Precedence: flag, then `REMUDA_SERVER__SECTION__KEY`, then file, then
//! default.
//!
//! Invariants
//! * [`ServerConfig::load`] either gives settings that satisfy every rule here, or names every violation with its place.
//!
//! Never here: touching the network or the data folder.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_transport::ReplicaFiles;
use serde::{Deserialize, Deserializer};

mod keys;

pub use keys::SCHEMA;
pub use remuda_daemon::settings::{ConfigError, Sources};

/// All settings of one replica.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerConfig {
    /// This replica's id in `cluster`, where it is given.
    pub replica_id: Option<u64>,
    /// Where everything durable lives.
    pub data_dir: PathBuf,
    /// The founders, the same text on every replica.
    #[serde(deserialize_with = "members")]
    pub cluster: BTreeMap<u64, MemberAddress>,
    /// Form a cluster if there is none.
    pub bootstrap: bool,
    /// Take plain text off loopback, and beside TLS.
    pub insecure: bool,
    /// Serve gRPC reflection on the client port.
    pub reflection: bool,
    /// Who may call.
    #[serde(default)]
    pub access: AccessSettings,
    /// Where this replica listens.
    pub listen: Listen,
    /// The endpoints that this replica advertises.
    pub advertise: Advertise,
    /// Certificates.
    pub tls: TlsSettings,
    /// Replication.
    pub raft: RaftSettings,
    /// Disk.
    pub storage: StorageSettings,
    /// Scheduled backups.
    pub backup: BackupSettings,
    /// Agents' sessions.
    pub agents: AgentSettings,
    /// Watches.
    pub watch: WatchSettings,
    /// The console in the browser.
    pub console: ConsoleSettings,
    /// The end.
    pub shutdown: ShutdownSettings,
}

/// One member of the cluster as the configuration names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberAddress {
    /// `host:port` for peers.
    pub peer: String,
    /// `host:port` for clients, where it is given.
    pub client: Option<String>,
}

/// Who may call.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessSettings {
    /// Only accounts; unset: where others than this machine can connect, and `insecure` does not say that this is meant.
    pub required: Option<bool>,
}

/// Listeners.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listen {
    /// gRPC for clients and agents.
    pub client: SocketAddr,
    /// gRPC for peers.
    pub peer: SocketAddr,
    /// HTTP for operators.
    pub admin: SocketAddr,
}

/// Advertised endpoints; empty ones follow from `cluster` and `listen`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Advertise {
    /// `host:port` for clients.
    pub client: String,
    /// `host:port` for peers.
    pub peer: String,
}

/// Certificates, as PEM files.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsSettings {
    /// This replica's.
    pub cert: Option<PathBuf>,
    /// Its key.
    pub key: Option<PathBuf>,
    /// The CAs that sign replicas.
    pub ca: Option<PathBuf>,
    /// Another one for clients and operators.
    pub client_cert: Option<PathBuf>,
    /// Its key.
    pub client_key: Option<PathBuf>,
    /// The name that the certificates of all replicas have.
    pub peer_name: String,
}

impl TlsSettings {
    /// What this replica and the others know each other by; none without TLS.
    pub fn replica(&self) -> Option<ReplicaFiles> {
        let (cert, key, ca) = (self.cert.clone()?, self.key.clone()?, self.ca.clone()?);
        Some(ReplicaFiles { cert, key, ca, name: self.peer_name.clone() })
    }

    /// The certificate and key for clients, where they have their own.
    pub fn for_clients(&self) -> Option<(&Path, &Path)> {
        Some((self.client_cert.as_deref()?, self.client_key.as_deref()?))
    }

    /// Violations, each with the key to change.
    fn rules(&self) -> Vec<(&'static str, String)> {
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
            found.push(("tls.cert", "must be set as well: replicas show it to each other".to_owned()));
        }
        found
    }
}

/// Replication.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RaftSettings {
    /// The leader's sign of life.
    pub heartbeat_ms: u64,
    /// A follower stands for election after at least this long without one.
    pub election_min_ms: u64,
    /// And after at most this long; the leader's lease.
    pub election_max_ms: u64,
    /// A snapshot after this many entries.
    pub snapshot_entries: u64,
    /// Entries kept after a snapshot, for followers that are a little behind.
    pub log_keep_entries: u64,
    /// Compute the state's digest after each entry.
    pub entry_digests: bool,
}

/// Disk.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StorageSettings {
    /// Below this much free space acquires, registrations and waits are refused.
    pub disk_reserve_bytes: u64,
}

/// Scheduled backups.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupSettings {
    /// Where they are written; without it there are none.
    pub dir: Option<PathBuf>,
    /// Time between two.
    pub every_minutes: u64,
    /// How many are kept.
    pub keep: usize,
}

/// Agents' sessions.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentSettings {
    /// The shortest heartbeat interval that agents are given.
    pub heartbeat_min_ms: u64,
    /// The longest.
    pub heartbeat_max_ms: u64,
}

/// Watches.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatchSettings {
    /// Recent events kept in memory.
    pub ring_events: usize,
    /// A watcher this many messages behind is ended.
    pub lag_messages_max: usize,
}

/// The console in the browser.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConsoleSettings {
    /// It may change something.
    pub write: bool,
    /// Further names under which browsers reach it.
    #[serde(default)]
    pub hosts: Vec<String>,
}

/// The end.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShutdownSettings {
    /// For handing leadership over.
    pub transfer_ms: u64,
    /// For everything, the transfer included.
    pub deadline_ms: u64,
}

impl ServerConfig {
    /// Reads the settings.
    ///
    /// # Errors
    /// Everything that is wrong, each with file and line, variable or flag, and key.
    pub fn load(sources: &Sources) -> Result<Self, ConfigError> {
        let settings = SCHEMA.read(sources)?;
        let config: Self = settings.build()?;
        settings.judge(config.rules())?;
        Ok(config)
    }

    /// Whether only accounts may call.
    pub fn requires_accounts(&self) -> bool {
        self.access.required.unwrap_or(!self.listen.client.ip().is_loopback() && !self.insecure)
    }

    /// Where clients reach this replica, `host:port`.
    pub fn client_endpoint(&self) -> String {
        let listed = match self.replica_id {
            Some(id) => self.cluster.get(&id),
            None => self.cluster.values().find(|member| member.peer == self.peer_endpoint()),
        };
        let listed = listed.and_then(|member| member.client.clone());
        let advertised = Some(self.advertise.client.clone()).filter(|endpoint| !endpoint.is_empty());
        advertised.or(listed).unwrap_or_else(|| {
            // `0.0.0.0` and `[::]` are every address of this machine, and to another machine its own.
            let peer = self.peer_endpoint();
            let host = endpoint(&peer).map(|(host, _)| host).filter(|_| self.listen.client.ip().is_unspecified());
            host.map_or_else(|| self.listen.client.to_string(), |host| format!("{host}:{}", self.listen.client.port()))
        })
    }

    /// Where peers reach this replica, `host:port`.
    pub fn peer_endpoint(&self) -> String {
        let listed = self.replica_id.and_then(|id| self.cluster.get(&id)).map(|member| member.peer.clone());
        let advertised = Some(self.advertise.peer.clone()).filter(|endpoint| !endpoint.is_empty());
        advertised.or(listed).unwrap_or_else(|| self.listen.peer.to_string())
    }

    /// Where operators reach the admin port, `host:port`: from other machines only if it listens there.
    pub fn admin_endpoint(&self) -> String {
        // Clients may be sent to a balancer, peers are not.
        let (listens, peer) = (self.listen.admin, self.peer_endpoint());
        let host = endpoint(&peer).map(|(host, _)| host).filter(|_| listens.ip().is_unspecified());
        host.map_or_else(|| listens.to_string(), |host| format!("{host}:{}", listens.port()))
    }

    /// Whether the admin port has TLS where the others have it: on loopback nobody is in between.
    pub fn protects_admin(&self) -> bool {
        !self.listen.admin.ip().is_loopback() && self.tls.replica().is_some()
    }

    /// Without contact to a leader for longer, streams and waiting calls end: two election timeouts, and no less than a new
    /// leader nearly always takes. Else each election would send every agent and waiting client to another replica, all at once.
    pub fn contact_lost_after(&self) -> Duration {
        const ELECTED: Duration = Duration::from_millis(1_500);
        ELECTED.max(Duration::from_millis(2 * self.raft.election_max_ms))
    }

    /// Violations of rules that concern more than one key, each with the key to change.
    fn rules(&self) -> Vec<(&'static str, String)> {
        let mut found = Vec::new();
        match self.replica_id {
            Some(id) if !self.cluster.contains_key(&id) => {
                found.push(("replica_id", format!("{id} is not among the members of `cluster`")));
            }
            None if self.advertise.peer.is_empty() && self.listen.peer.ip().is_unspecified() => {
                let problem = "must be set, or `replica_id`: `listen.peer` is every address of this machine";
                found.push(("advertise.peer", problem.to_owned()));
            }
            Some(_) | None => {}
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
            // Port 0 takes a free one.
            if address.port() != 0 && others.contains(&address) {
                found.push((key, format!("{address} is already used by another listener")));
            }
        }
        found.extend(self.tls.rules());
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

/// One member: `id=host:port` or `id=host:port,host:port` or `id=host:port,port` (peers, then clients).
pub(crate) fn member(text: &str) -> Result<(u64, MemberAddress), String> {
    let form = || format!("must hold members of the form id=host:peerport[,[host:]clientport], not {text:?}");
    let (id, rest) = text.split_once('=').ok_or_else(form)?;
    let id: u64 = id.trim().parse().ok().filter(|id| *id > 0).ok_or_else(form)?;
    let (peer, client) = rest.split_once(',').map_or((rest, None), |(peer, client)| (peer, Some(client)));
    let peer = peer.trim().to_owned();
    let (host, _) = endpoint(&peer).ok_or_else(form)?;
    let client = match client.map(str::trim) {
        None => None,
        Some(client) if endpoint(client).is_some() => Some(client.to_owned()),
        Some(port) if port.parse::<u16>().is_ok() => Some(format!("{host}:{port}")),
        Some(_) => return Err(form()),
    };
    Ok((id, MemberAddress { peer, client }))
}

/// Host and port of `host:port`.
pub(crate) fn endpoint(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let port = port.parse::<u16>().ok()?;
    (!host.is_empty() && !host.contains(['/', ' ', '@', '='])).then_some((host, port))
}

/// Whether a text is the name or address of a host, without a port.
pub(crate) fn is_host(text: &str) -> bool {
    let of_name = |letter: char| letter.is_ascii_alphanumeric() || letter == '-' || letter == '.';
    let address = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
    match address {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !text.is_empty() && text.len() <= 253 && text.chars().all(of_name),
    }
}

fn members<'de, D: Deserializer<'de>>(input: D) -> Result<BTreeMap<u64, MemberAddress>, D::Error> {
    member_list(&Vec::deserialize(input)?).map_err(serde::de::Error::custom)
}

/// The members of a list; each id once.
fn member_list(list: &[String]) -> Result<BTreeMap<u64, MemberAddress>, String> {
    let mut members = BTreeMap::new();
    for text in list {
        let (id, address) = member(text)?;
        if members.insert(id, address).is_some() {
            return Err(format!("must not list member {id} twice"));
        }
    }
    if members.is_empty() { Err("must name at least one member".to_owned()) } else { Ok(members) }
}

#[cfg(test)]
mod tests;
