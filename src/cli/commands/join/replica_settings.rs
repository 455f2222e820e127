//! Generates a replica's settings from its bundle, and updates the list of replicas in settings that someone has
//! edited.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::path::Path;

use remuda_server::config::{MemberAddress, ServerConfig};
use remuda_server::raft::data_dir::stored_replica_id;
use remuda_server::raft::types::ASSIGNED_FROM;
use serde::Deserialize;
use toml::Spanned;

use super::certificate::{cert_path, key_path};
use super::files::Layout;
use super::host_settings::is_dual_stack;
use super::settings::toml_path;
use crate::args::JoinArgs;
use crate::error::Failure;
use crate::invite::{Bundle, MAX_CLIENT_PORT, ReplicaAddress};

/// The settings that tell a replica about its cluster.
#[derive(Debug)]
pub(super) struct ClusterSettings {
    replica_id: u64,
    pub(super) members: BTreeMap<u64, MemberAddress>,
    pub(super) bootstrap: bool,
}

impl ClusterSettings {
    /// Merges a bundle's list of replicas into the `listed` ones. A replica is only dropped if the bundle lists it as
    /// removed, and `former_members` does not have it.
    ///
    /// The IDs only matter for creating a cluster. Listed replicas keep theirs, because `replica_id` refers to one, and
    /// must match the data directory of a founder.
    pub(super) fn new(
        bundle: &Bundle,
        listed: BTreeMap<u64, MemberAddress>,
        former_members: &[ReplicaAddress],
        bootstrap: bool,
    ) -> Self {
        let mut members = listed;
        let mut last_id = members.keys().next_back().copied().unwrap_or(0);
        let dropped = || bundle.former_replicas.iter().filter(|former| !former_members.contains(former));
        members.retain(|_, member| dropped().all(|former| former.peer_endpoint() != member.peer));

        let mut replica_id = 0;
        for replica in bundle.replicas.iter().chain(former_members) {
            let peer = replica.peer_endpoint();
            let known = members.iter().find(|(_, member)| member.peer == peer).map(|(id, _)| *id);
            let id = known.unwrap_or_else(|| {
                last_id += 1;
                members.insert(last_id, member_address(replica));
                last_id
            });
            if replica == bundle.address() {
                replica_id = id;
            }
        }
        Self { replica_id, members, bootstrap }
    }

    /// Returns the settings file `text` with its `cluster` and `bootstrap` keys set to the values in `self`. The rest
    /// of the text is unchanged.
    pub(super) fn amend(&self, text: &str) -> Result<String, Failure> {
        #[derive(Deserialize)]
        struct Places {
            cluster: Spanned<toml::Value>,
            bootstrap: Option<Spanned<toml::Value>>,
        }

        let places: Places =
            toml::from_str(text).map_err(|error| Failure::File(format!("cannot update the settings: {error}")))?;
        let mut replacements = vec![(places.cluster.span(), self.to_toml().to_string())];
        match places.bootstrap {
            Some(value) => replacements.push((value.span(), self.bootstrap.to_string())),
            None if self.bootstrap => {}
            None => {
                let list_end = places.cluster.span().end;
                let line_end = text[list_end..].find(['\r', '\n']).map_or(text.len(), |offset| list_end + offset);
                replacements.push((line_end..line_end, "\nbootstrap = false".to_owned()));
            }
        }

        // Replace from the end of the text, so that the earlier spans stay valid.
        replacements.sort_by_key(|(span, _)| std::cmp::Reverse(span.start));
        let mut text = text.to_owned();
        for (span, value) in replacements {
            text.replace_range(span, &value);
        }
        Ok(text)
    }

    /// Returns the value of the `cluster` setting.
    fn to_toml(&self) -> toml::Value {
        let entry = |(id, member): (&u64, &MemberAddress)| {
            let MemberAddress { peer, client } = member;
            let Some(client) = client else { return format!("{id}={peer}") };
            match (peer.rsplit_once(':'), client.rsplit_once(':')) {
                (Some((peer_host, _)), Some((host, port))) if peer_host == host => format!("{id}={peer},{port}"),
                _ => format!("{id}={peer},{client}"),
            }
        };
        self.members.iter().map(entry).collect::<Vec<_>>().into()
    }
}

/// Returns the replicas that this machine already has IDs for. These are the ones in its `current` settings. Without
/// settings, it is the replica whose data has been moved to `data_dir`, if any.
pub(super) fn listed_replicas(
    bundle: &Bundle,
    current: Option<&ServerConfig>,
    data_dir: &Path,
) -> BTreeMap<u64, MemberAddress> {
    match current {
        Some(current) => current.cluster.clone(),
        None => {
            let founder_id = stored_replica_id(data_dir).filter(|id| *id < ASSIGNED_FROM && bundle.cluster_exists);
            founder_id.map(|id| (id, member_address(bundle.address()))).into_iter().collect()
        }
    }
}

fn member_address(replica: &ReplicaAddress) -> MemberAddress {
    MemberAddress { peer: replica.peer_endpoint(), client: Some(replica.to_string()) }
}

/// Returns the local address on which the replica with the public `address` should listen for clients. Fails if
/// `address` does not resolve to this machine.
pub(super) fn choose_listen_address(address: &ReplicaAddress) -> Result<SocketAddr, Failure> {
    let host = &address.host;
    let refuse = |problem: String| {
        Failure::File(format!(
            "this bundle is for the replica at {host}, {problem}. Use this machine's own bundle. If {host} is \
             forwarded to this machine, as with NAT, add --listen 0.0.0.0"
        ))
    };
    let resolved = (host.as_str(), address.port).to_socket_addrs();
    let resolved = resolved.map_err(|error| refuse(format!("which cannot be resolved ({error})")))?;
    let local: Vec<SocketAddr> = resolved.filter(|address| UdpSocket::bind((address.ip(), 0)).is_ok()).collect();
    let first = *local.first().ok_or_else(|| refuse("which is not an address of this machine".to_owned()))?;
    if host.parse::<IpAddr>().is_ok() || host == "localhost" {
        return Ok(first);
    }
    // A name may resolve differently elsewhere. Debian, for example, maps a machine's own name to 127.0.1.1.
    // If IPv6 is switched off, its wildcard address can still be bound, but its loopback address cannot.
    let has_ipv6 = (is_dual_stack() && UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok())
        || local.iter().any(|address| address.is_ipv6() && !address.ip().is_loopback());
    let wildcard: IpAddr = if has_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    Ok(SocketAddr::new(wildcard, address.port))
}

/// Returns the address on which the replica serves metrics and health checks. Prefers `--admin`, and then a non-default
/// address in the `previous` settings. The default is on loopback, two ports above the `client` port.
pub(super) fn choose_admin_address(args: &JoinArgs, client: SocketAddr, previous: Option<&ServerConfig>) -> SocketAddr {
    let default_for = |client: SocketAddr| {
        let loopback = if client.ip().is_loopback() { client.ip() } else { Ipv4Addr::LOCALHOST.into() };
        SocketAddr::new(loopback, client.port().saturating_add(2))
    };

    match (args.admin, previous.map(|previous| &previous.listen)) {
        (Some(requested), _) => requested.or_port(default_for(client).port()),
        (None, Some(listen)) if listen.admin != default_for(listen.client) => listen.admin,
        (None, _) => default_for(client),
    }
}

/// Returns the whole settings file for a replica whose client port is at `client`.
pub(super) fn generate(
    layout: &Layout,
    cluster: &ClusterSettings,
    client: SocketAddr,
    admin: SocketAddr,
) -> Result<String, Failure> {
    if !(1..=MAX_CLIENT_PORT).contains(&client.port()) {
        return Err(Failure::usage(format!("--listen: a replica's port must be from 1 to {MAX_CLIENT_PORT}")));
    }
    let peer = SocketAddr::new(client.ip(), client.port() + 1);
    let replica_id = cluster.replica_id;
    let bootstrap = if cluster.bootstrap { "" } else { "bootstrap = false\n" };
    let cluster = cluster.to_toml();
    let data_dir = toml_path(&layout.data_root.join("replica"));
    let cert = toml_path(&cert_path(layout));
    let key = toml_path(&key_path(layout));
    let ca = toml_path(&layout.ca_path());
    Ok(format!(
        r#"replica_id = {replica_id}
data_dir = {data_dir}
cluster = {cluster}
{bootstrap}
[access]
required = true

[listen]
client = "{client}"
peer = "{peer}"
admin = "{admin}"

[tls]
cert = {cert}
key = {key}
ca = {ca}
"#
    ))
}

#[cfg(test)]
mod tests {
    use remuda_daemon::settings::Sources;

    use super::*;

    fn load(text: &str) -> ServerConfig {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        ServerConfig::load(&Sources { file: Some(file.path().to_owned()), ..Sources::default() }).unwrap()
    }

    #[test]
    fn edited_settings_keep_their_ids_comments_and_unknown_replicas() {
        let addresses = |hosts: &[&str]| hosts.iter().map(|host| ReplicaAddress::parse(host).unwrap()).collect();
        let bundle = Bundle {
            replica_id: 1,
            replicas: addresses(&["b", "d"]),
            former_replicas: addresses(&["a"]),
            ..Bundle::default()
        };

        let amended = |text: &str| {
            let cluster = ClusterSettings::new(&bundle, load(text).cluster, &[], false);
            assert_eq!(cluster.replica_id, 2);
            cluster.amend(text).unwrap()
        };

        let before = "[\n  '1=a:7401,7400',\n  '2=b:7401,7400',\n  '7=c:7401',\n]";
        let after = r#"["2=b:7401,7400", "7=c:7401", "8=d:7401,7400"]"#;
        let rest = "data_dir = '/data'\n[backup]\ndir = '/backups'\n";
        assert_eq!(
            amended(&format!("cluster = {before} # ours\n{rest}")),
            format!("cluster = {after} # ours\nbootstrap = false\n{rest}")
        );
        assert_eq!(
            amended(&format!("bootstrap = true\r\ncluster = {before}\r\n{rest}")),
            format!("bootstrap = false\r\ncluster = {after}\r\n{rest}")
        );
    }
}
