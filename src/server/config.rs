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

use remuda_daemon::address::with_bracket_hint;
use remuda_daemon::settings::{Form, Unset};
use remuda_transport::{REPLICA_NAME, ReplicaFiles, is_replica_name};
use serde::{Deserialize, Deserializer};

pub use remuda_daemon::settings::{ConfigError, Sources};

const ENDPOINT: Form = Form::Text(|text| {
    let good = text.is_empty() || endpoint(text).is_some();
    if good {
        Ok(())
    } else {
        Err(with_bracket_hint(format!("must be an endpoint of the form host:port, not {text:?}"), text))
    }
});
const REPLICAS: Form = Form::Text(|text| {
    let form = "must be a DNS name with a dot that no host has";
    is_replica_name(text).then_some(()).ok_or_else(|| format!("{form}, not {text:?}"))
});
/// A member holds commas, so that spaces stand between two.
const MEMBERS: Form = Form::List { between: &[' '], check: |list| member_list(list).map(|_| ()) };

/// Names without a port.
const HOSTS: Form = Form::List {
    between: &[','],
    check: |list| match list.iter().find(|text| !is_host(text)) {
        Some(wrong) => Err(with_bracket_hint(format!("must hold names of hosts without a port, not {wrong:?}"), wrong)),
        None => Ok(()),
    },
};

remuda_daemon::settings! {
    /// All settings.
    pub const SCHEMA = "REMUDA_SERVER__";

    /// All settings of one replica.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct ServerConfig in "" {
        /// Id of this replica in `cluster`. Only needed where `cluster` names it by another address than it advertises;
        /// leave it out on a replica that joins later.
        replica_id: Option<u64> = Form::Number { min: 1, max: u32::MAX as u64 }, Unset::Allowed;
        /// Folder for everything that this replica stores. No other replica may use it.
        data_dir: PathBuf = Form::Path, Unset::Refused;
        /// The replicas that form the cluster at the first start, the same list on each, as
        /// `id=host:peerport[,[host:]clientport]`. Later a replica only looks for the others there, so addresses may
        /// change.
        #[serde(deserialize_with = "members")]
        cluster: BTreeMap<u64, MemberAddress> = MEMBERS, Unset::Refused;
        /// Whether the replicas of `cluster` form a new cluster if all of them have an empty disk. With `false` they
        /// wait for one that is restored: set it after the first start where all disks can be lost at once.
        bootstrap: bool = Form::Flag, Unset::Default("true");
        /// Allows plain text on addresses other than loopback. With `[tls]` ports take both, while a running cluster
        /// moves to TLS; without it nothing is encrypted.
        insecure: bool = Form::Flag, Unset::Default("false");
        /// Serves gRPC reflection on the client port, for tools such as grpcurl.
        reflection: bool = Form::Flag, Unset::Default("true");
        ..
        /// Who may call.
        #[serde(default)]
        access: AccessSettings;
        /// Where this replica listens.
        listen: Listen;
        /// The endpoints that this replica advertises.
        advertise: Advertise;
        /// Certificates.
        tls: TlsSettings;
        /// Replication.
        raft: RaftSettings;
        /// Disk.
        storage: StorageSettings;
        /// Scheduled backups.
        backup: BackupSettings;
        /// Agents' sessions.
        agents: AgentSettings;
        /// Watches.
        watch: WatchSettings;
        /// The console in the browser.
        console: ConsoleSettings;
        /// The end.
        shutdown: ShutdownSettings;
    }

    /// Who may call.
    #[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
    pub struct AccessSettings in "access." {
        /// Whether callers need an account. Unset: yes, unless `listen.client` is a loopback address or `insecure` is
        /// true. Set it on all replicas, and make the first account before.
        required: Option<bool> = Form::Flag, Unset::Allowed;
    }

    /// Listeners.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct Listen in "listen." {
        /// Address on which clients and agents call this replica (gRPC).
        client: SocketAddr = Form::Address, Unset::Default("127.0.0.1:7400");
        /// Address on which the other replicas call this one (gRPC).
        peer: SocketAddr = Form::Address, Unset::Default("127.0.0.1:7401");
        /// Address of the HTTP pages for operators: /console/, /metrics, /livez, /readyz, /version, /digest and /log.
        admin: SocketAddr = Form::Address, Unset::Default("127.0.0.1:7402");
    }

    /// Advertised endpoints; empty ones follow from `cluster` and `listen`.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct Advertise in "advertise." {
        /// The `host:port` at which clients and agents reach this replica. Empty: the one in `cluster`, or else
        /// `listen.client`, with the host of `cluster` if that is `0.0.0.0` or `[::]`.
        client: String = ENDPOINT, Unset::Default("");
        /// The `host:port` at which the other replicas reach this one. Empty: the one in `cluster`.
        peer: String = ENDPOINT, Unset::Default("");
    }

    /// Certificates, as PEM files.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct TlsSettings in "tls." {
        /// Certificate of this replica, followed by those between it and its CA, as PEM. `remuda cert replica` makes
        /// one. All files here are read again when they change. Unset: no TLS.
        cert: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// Key of `tls.cert`, as PEM.
        key: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// Certificates of the CAs that sign replicas, as PEM.
        ca: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// Another certificate for clients and operators, such as one of a public CA. Unset: `tls.cert`.
        client_cert: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// Key of `tls.client_cert`.
        client_key: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// DNS name that the certificates of all replicas have, and no other certificate of their CA. Clusters that
        /// share a CA need different ones.
        peer_name: String = REPLICAS, Unset::Default(REPLICA_NAME);
    }

    /// Replication.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct RaftSettings in "raft." {
        /// Milliseconds between the leader's heartbeats to its followers.
        heartbeat_ms: u64 = Form::Number { min: 10, max: 10_000 }, Unset::Default("100");
        /// Shortest time in milliseconds without a heartbeat after which a follower starts an election. Smaller values
        /// replace a dead leader sooner; on a slow network or disk they cause needless elections.
        election_min_ms: u64 = Form::Number { min: 50, max: 60_000 }, Unset::Default("200");
        /// Longest such time in milliseconds; each follower draws its own between the two. After twice this time
        /// without contact to a majority a leader refuses writes.
        election_max_ms: u64 = Form::Number { min: 60, max: 120_000 }, Unset::Default("400");
        /// Log entries between two snapshots. Larger values mean fewer snapshots and a longer log on disk.
        snapshot_entries: u64 = Form::Number { min: 10, max: 100_000_000 }, Unset::Default("200000");
        /// Log entries kept although a snapshot covers them. A follower that is further behind receives a whole
        /// snapshot.
        log_keep_entries: u64 = Form::Number { min: 0, max: 100_000_000 }, Unset::Default("100000");
        /// Computes a checksum of the state after every log entry, which /digest and /log show. `false` saves processor
        /// time: there is one only after every 10,000 entries and every 10 minutes.
        entry_digests: bool = Form::Flag, Unset::Default("true");
    }

    /// Disk.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct StorageSettings in "storage." {
        /// Free disk space in bytes below which this replica refuses calls that acquire or register workers, and writes
        /// no snapshots. It still takes renewals and returns.
        disk_reserve_bytes: u64 = Form::Number { min: 0, max: 1 << 50 }, Unset::Default("268435456");
    }

    /// Scheduled backups.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct BackupSettings in "backup." {
        /// Folder into which this replica writes backups of its own. It must exist, may be a mount, and several
        /// replicas may use it. Unset: there are no scheduled backups.
        dir: Option<PathBuf> = Form::Path, Unset::Allowed;
        /// Minutes between two scheduled backups.
        every_minutes: u64 = Form::Number { min: 1, max: 525_600 }, Unset::Default("60");
        /// Scheduled backups kept in `backup.dir`; this replica deletes older ones.
        keep: usize = Form::Number { min: 1, max: 1_000_000 }, Unset::Default("48");
    }

    /// Agents' sessions.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct AgentSettings in "agents." {
        /// Shortest heartbeat interval in milliseconds that agents are given. The interval grows with the number of
        /// agents; an agent counts as lost after three intervals, and after 5 seconds at the earliest.
        heartbeat_min_ms: u64 = Form::Number { min: 100, max: 60_000 }, Unset::Default("1000");
        /// Longest heartbeat interval in milliseconds for agents.
        heartbeat_max_ms: u64 = Form::Number { min: 100, max: 600_000 }, Unset::Default("10000");
    }

    /// Watches.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct WatchSettings in "watch." {
        /// Recent events kept in memory for watchers. Older ones are read from disk.
        ring_events: usize = Form::Number { min: 16, max: 10_000_000 }, Unset::Default("100000");
        /// Revisions that a watcher may fall behind before its stream ends with SLOW_CONSUMER. It can resume from
        /// there.
        lag_messages_max: usize = Form::Number { min: 16, max: 1_000_000 }, Unset::Default("1024");
    }

    /// The console in the browser.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct ConsoleSettings in "console." {
        /// Whether the console takes orders from people who have not signed in. Whoever reaches `listen.admin` can then
        /// give them, unless accounts are required.
        write: bool = Form::Flag, Unset::Default("false");
        /// Further names under which browsers open the console, such as that of a proxy. Without them it answers to
        /// loopback addresses and the names that this replica advertises.
        #[serde(default)]
        hosts: Vec<String> = HOSTS, Unset::Allowed;
    }

    /// The end.
    #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
    pub struct ShutdownSettings in "shutdown." {
        /// Milliseconds that a stopping leader may take to hand leadership to another replica.
        transfer_ms: u64 = Form::Number { min: 0, max: 60_000 }, Unset::Default("5000");
        /// Milliseconds that the whole shutdown may take, `shutdown.transfer_ms` included. Open calls are dropped then.
        deadline_ms: u64 = Form::Number { min: 100, max: 600_000 }, Unset::Default("15000");
    }
}

/// One member of the cluster as the configuration names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberAddress {
    /// `host:port` for peers.
    pub peer: String,
    /// `host:port` for clients, where it is given.
    pub client: Option<String>,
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
    let (host, _) = endpoint(&peer).ok_or_else(|| with_bracket_hint(form(), &peer))?;
    let client = match client.map(str::trim) {
        None => None,
        Some(client) if endpoint(client).is_some() => Some(client.to_owned()),
        Some(port) if port.parse::<u16>().is_ok() => Some(format!("{host}:{port}")),
        Some(client) => return Err(with_bracket_hint(form(), client)),
    };
    Ok((id, MemberAddress { peer, client }))
}

/// Host and port of `host:port`.
pub(crate) fn endpoint(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let port = port.parse::<u16>().ok()?;
    let lacks_brackets = host.contains(':') && !(host.starts_with('[') && host.ends_with(']'));
    (!host.is_empty() && !lacks_brackets && !host.contains(['/', ' ', '@', '='])).then_some((host, port))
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
