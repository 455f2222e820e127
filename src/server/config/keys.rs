//! The schema of a replica's settings: every key with its form, default and meaning.
//!
//! Invariants
//! * Each field of [`ServerConfig`](super::ServerConfig) has exactly one row here.

use remuda_daemon::settings::{Form, Key, Schema};
use remuda_transport::{REPLICA_NAME, is_replica_name};

use super::{endpoint, is_host, member_list};

/// All settings.
pub const SCHEMA: Schema = Schema { keys: KEYS, prefix: "REMUDA_SERVER__" };

const ENDPOINT: Form = Form::Text(|text| {
    let good = text.is_empty() || endpoint(text).is_some();
    if good { Ok(()) } else { Err(format!("must be an endpoint of the form host:port, not {text:?}")) }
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
        Some(wrong) => Err(format!("must hold names of hosts without a port, not {wrong:?}")),
        None => Ok(()),
    },
};

const fn number(path: &'static str, default: &'static str, min: u64, max: u64, meaning: &'static str) -> Key {
    Key::with_default(path, Form::Number { min, max }, default, meaning)
}

const fn flag(path: &'static str, default: &'static str, meaning: &'static str) -> Key {
    Key::with_default(path, Form::Flag, default, meaning)
}

const fn address(path: &'static str, default: &'static str, meaning: &'static str) -> Key {
    Key::with_default(path, Form::Address, default, meaning)
}

const KEYS: &[Key] = &[
    Key::optional(
        "replica_id",
        Form::Number { min: 1, max: u32::MAX as u64 },
        "Id of this replica in `cluster`. Only needed where `cluster` names it by another address than it advertises; leave it \
         out on a replica that joins later.",
    ),
    Key::required(
        "data_dir",
        Form::Path,
        "Folder for everything that this replica stores. No other replica may use it.",
    ),
    Key::required(
        "cluster",
        MEMBERS,
        "The replicas that form the cluster at the first start, the same list on each, as \
         `id=host:peerport[,[host:]clientport]`. Later a replica only looks for the others there, so addresses may change.",
    ),
    flag(
        "bootstrap",
        "true",
        "Whether the replicas of `cluster` form a new cluster if all of them have an empty disk. With `false` they wait for \
         one that is restored: set it after the first start where all disks can be lost at once.",
    ),
    flag(
        "insecure",
        "false",
        "Allows plain text on addresses other than loopback. With `[tls]` ports take both, while a running cluster moves to \
         TLS; without it nothing is encrypted.",
    ),
    flag("reflection", "true", "Serves gRPC reflection on the client port, for tools such as grpcurl."),
    Key::optional(
        "access.required",
        Form::Flag,
        "Whether callers need an account. Unset: yes, unless `listen.client` is a loopback address or `insecure` is true. Set \
         it on all replicas, and make the first account before.",
    ),
    address("listen.client", "127.0.0.1:7400", "Address on which clients and agents call this replica (gRPC)."),
    address("listen.peer", "127.0.0.1:7401", "Address on which the other replicas call this one (gRPC)."),
    address(
        "listen.admin",
        "127.0.0.1:7402",
        "Address of the HTTP pages for operators: /console/, /metrics, /livez, /readyz, /version, /digest and /log.",
    ),
    Key::with_default(
        "advertise.client",
        ENDPOINT,
        "",
        "The `host:port` at which clients and agents reach this replica. Empty: the one in `cluster`, or else \
         `listen.client`, with the host of `cluster` if that is `0.0.0.0` or `[::]`.",
    ),
    Key::with_default(
        "advertise.peer",
        ENDPOINT,
        "",
        "The `host:port` at which the other replicas reach this one. Empty: the one in `cluster`.",
    ),
    Key::optional(
        "tls.cert",
        Form::Path,
        "Certificate of this replica, followed by those between it and its CA, as PEM. `remuda cert replica` makes one. \
         All files here are read again when they change. Unset: no TLS.",
    ),
    Key::optional("tls.key", Form::Path, "Key of `tls.cert`, as PEM."),
    Key::optional("tls.ca", Form::Path, "Certificates of the CAs that sign replicas, as PEM."),
    Key::optional(
        "tls.client_cert",
        Form::Path,
        "Another certificate for clients and operators, such as one of a public CA. Unset: `tls.cert`.",
    ),
    Key::optional("tls.client_key", Form::Path, "Key of `tls.client_cert`."),
    Key::with_default(
        "tls.peer_name",
        REPLICAS,
        REPLICA_NAME,
        "DNS name that the certificates of all replicas have, and no other certificate of their CA. Clusters that share \
         a CA need different ones.",
    ),
    number("raft.heartbeat_ms", "100", 10, 10_000, "Milliseconds between the leader's heartbeats to its followers."),
    number(
        "raft.election_min_ms",
        "200",
        50,
        60_000,
        "Shortest time in milliseconds without a heartbeat after which a follower starts an election. Smaller values \
         replace a dead leader sooner; on a slow network or disk they cause needless elections.",
    ),
    number(
        "raft.election_max_ms",
        "400",
        60,
        120_000,
        "Longest such time in milliseconds; each follower draws its own between the two. After twice this time without \
         contact to a majority a leader refuses writes.",
    ),
    number(
        "raft.snapshot_entries",
        "200000",
        10,
        100_000_000,
        "Log entries between two snapshots. Larger values mean fewer snapshots and a longer log on disk.",
    ),
    number(
        "raft.log_keep_entries",
        "100000",
        0,
        100_000_000,
        "Log entries kept although a snapshot covers them. A follower that is further behind receives a whole \
         snapshot.",
    ),
    flag(
        "raft.entry_digests",
        "true",
        "Computes a checksum of the state after every log entry, which /digest and /log show. `false` saves processor time: \
         there is one only after every 10,000 entries and every 10 minutes.",
    ),
    number(
        "storage.disk_reserve_bytes",
        "268435456",
        0,
        1 << 50,
        "Free disk space in bytes below which this replica refuses calls that acquire or register workers, and writes \
         no snapshots. It still takes renewals and returns.",
    ),
    Key::optional(
        "backup.dir",
        Form::Path,
        "Folder into which this replica writes backups of its own. It must exist, may be a mount, and several replicas may \
         use it. Unset: there are no scheduled backups.",
    ),
    number("backup.every_minutes", "60", 1, 525_600, "Minutes between two scheduled backups."),
    number(
        "backup.keep",
        "48",
        1,
        1_000_000,
        "Scheduled backups kept in `backup.dir`; this replica deletes older ones.",
    ),
    number(
        "agents.heartbeat_min_ms",
        "1000",
        100,
        60_000,
        "Shortest heartbeat interval in milliseconds that agents are given. The interval grows with the number of \
         agents; an agent counts as lost after three intervals, and after 5 seconds at the earliest.",
    ),
    number("agents.heartbeat_max_ms", "10000", 100, 600_000, "Longest heartbeat interval in milliseconds for agents."),
    number(
        "watch.ring_events",
        "100000",
        16,
        10_000_000,
        "Recent events kept in memory for watchers. Older ones are read from disk.",
    ),
    number(
        "watch.lag_messages_max",
        "1024",
        16,
        1_000_000,
        "Revisions that a watcher may fall behind before its stream ends with SLOW_CONSUMER. It can resume from there.",
    ),
    flag(
        "console.write",
        "false",
        "Whether the console takes orders from people who have not signed in. Whoever reaches `listen.admin` can then give \
         them, unless accounts are required.",
    ),
    Key::optional(
        "console.hosts",
        HOSTS,
        "Further names under which browsers open the console, such as that of a proxy. Without them it answers to loopback \
         addresses and the names that this replica advertises.",
    ),
    number(
        "shutdown.transfer_ms",
        "5000",
        0,
        60_000,
        "Milliseconds that a stopping leader may take to hand leadership to another replica.",
    ),
    number(
        "shutdown.deadline_ms",
        "15000",
        100,
        600_000,
        "Milliseconds that the whole shutdown may take, `shutdown.transfer_ms` included. Open calls are dropped then.",
    ),
];
