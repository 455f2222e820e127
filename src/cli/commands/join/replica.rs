//! Plans the files that make this machine a replica, from a bundle.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::path::{Path, PathBuf};

use remuda_server::config::ServerConfig;
use remuda_transport::make;

use super::files::{Layout, NewFile, PUBLIC_FILE_MODE, SECRET_FILE_MODE, User, read_if_present};
use super::settings::{SettingsFile, toml_path};
use super::{Plan, StartupCheck};
use crate::args::JoinArgs;
use crate::error::Failure;
use crate::invite::{Bundle, MAX_CLIENT_PORT, ReplicaAddress};

/// The commented settings file that the package installs.
const SETTINGS_TEMPLATE: &str = include_str!("../../../../packaging/etc/server.toml");
/// The user as which the packaged service runs the replica.
const SERVICE_USER: &str = "remuda";

pub(super) fn plan(layout: &Layout, bundle: &Bundle, args: &JoinArgs) -> Result<Plan, Failure> {
    if args.workers.is_some() || args.pool.is_some() {
        return Err(Failure::usage(
            "--workers and --pool need a host invite, but this is a replica's bundle. To run jobs here too, join a \
             second time with an invite",
        ));
    }
    check_certificate(bundle)?;
    let address = &bundle.replicas[bundle.replica_id - 1];
    let mut files = Vec::from_iter(layout.plan_ca(&bundle.ca, "bundle")?);
    let settings_path = layout.settings_dir.join("server.toml");
    let settings = SettingsFile::read(settings_path.clone(), SETTINGS_TEMPLATE, ServerConfig::load, |config| {
        config.tls.cert == Some(cert_path(layout)) && config.tls.key == Some(key_path(layout))
    })?;
    if let Some(current) = settings.current().filter(|current| current.replica_id != Some(bundle.replica_id as u64)) {
        return Err(Failure::File(format!(
            "this bundle is for replica {} at {address}, but this machine is already the replica at {}",
            bundle.replica_id,
            current.client_endpoint()
        )));
    }

    let mut notes = Vec::new();
    let generate = |previous: Option<&ServerConfig>| {
        let listen = args.listen.map(|listen| listen.or_port(address.port));
        let listen = listen.or(previous.map(|previous| previous.listen.client));
        generate_settings(layout, bundle, listen.map_or_else(|| choose_listen_address(address), Ok)?)
    };
    let (config, settings_file) = settings.plan(args.listen.is_some(), generate, &mut notes)?;
    let user = if layout.is_system { User::find(SERVICE_USER) } else { None };
    files.extend(plan_certificate(layout, bundle, user, &mut notes)?);
    files.extend(settings_file);
    if settings.current().is_none() && fs::read_dir(&config.data_dir).is_ok_and(|mut data| data.next().is_some()) {
        notes.push(format!("warning: the replica will use the data that is already in {}", config.data_dir.display()));
    }
    let listen = &config.listen;
    Ok(Plan {
        daemon: "server",
        files,
        settings_path,
        user,
        addresses: vec![listen.client, listen.peer, listen.admin],
        started: StartupCheck::Listening(listen.peer),
        data_dir: config.data_dir,
        notes,
    })
}

fn cert_path(layout: &Layout) -> PathBuf {
    layout.settings_dir.join("replica.pem")
}

fn key_path(layout: &Layout) -> PathBuf {
    layout.settings_dir.join("replica.key")
}

/// Checks that the bundle's certificate is currently valid, matches its key and is signed by its CA.
fn check_certificate(bundle: &Bundle) -> Result<(), Failure> {
    make::check_text(Path::new("the bundle's certificate"), &bundle.cert, &bundle.key, &bundle.ca).map_err(|error| {
        Failure::File(format!(
            "{error}. Check this machine's clock, or get a new bundle by repeating `remuda cluster init`"
        ))
    })
}

/// Returns the key and certificate files to write. An installed certificate is kept if it was issued after the
/// bundle's, so that an old bundle cannot undo a renewal.
fn plan_certificate(
    layout: &Layout,
    bundle: &Bundle,
    owner: Option<User>,
    notes: &mut Vec<String>,
) -> Result<Vec<NewFile>, Failure> {
    let key = NewFile { path: key_path(layout), text: bundle.key.clone(), mode: SECRET_FILE_MODE, owner };
    let cert = NewFile { path: cert_path(layout), text: bundle.cert.clone(), mode: PUBLIC_FILE_MODE, owner: None };
    if let (Some(installed_cert), Some(installed_key)) = (read_if_present(&cert.path)?, read_if_present(&key.path)?) {
        if installed_cert == cert.text && installed_key == key.text {
            return Ok(Vec::new());
        }
        let issued = |pem: &str| Some(make::describe_text(&cert.path, pem).ok()?.0.first()?.validity.from);
        if issued(&installed_cert) > issued(&cert.text) {
            notes.push(format!("kept {}, because it is newer than the bundle's certificate", cert.path.display()));
            return Ok(Vec::new());
        }
    }
    Ok(vec![key, cert])
}

/// Returns the address for the client port. Fails if the bundle is meant for another machine.
fn choose_listen_address(address: &ReplicaAddress) -> Result<SocketAddr, Failure> {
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
    let has_ipv6 = local.iter().any(|address| address.is_ipv6() && !address.ip().is_loopback());
    let wildcard: IpAddr = if has_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    Ok(SocketAddr::new(wildcard, address.port))
}

fn generate_settings(layout: &Layout, bundle: &Bundle, client: SocketAddr) -> Result<String, Failure> {
    if !(1..=MAX_CLIENT_PORT).contains(&client.port()) {
        return Err(Failure::usage(format!("--listen: a replica's port must be from 1 to {MAX_CLIENT_PORT}")));
    }
    let peer = SocketAddr::new(client.ip(), client.port() + 1);
    let loopback = if client.ip().is_loopback() { client.ip() } else { Ipv4Addr::LOCALHOST.into() };
    let admin = SocketAddr::new(loopback, client.port() + 2);
    let member = |(replica, id): (&ReplicaAddress, u32)| {
        format!("{id}={},{}", replica.with_port(replica.port + 1), replica.port)
    };
    let cluster = toml::Value::from(bundle.replicas.iter().zip(1..).map(member).collect::<Vec<_>>());
    let replica_id = bundle.replica_id;
    let data_dir = toml_path(&layout.data_root.join("replica"));
    let cert = toml_path(&cert_path(layout));
    let key = toml_path(&key_path(layout));
    let ca = toml_path(&layout.ca_path());
    Ok(format!(
        r#"replica_id = {replica_id}
data_dir = {data_dir}
cluster = {cluster}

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
    use std::time::{Duration, SystemTime};

    use remuda_transport::REPLICA_NAME;
    use remuda_transport::make::{Pair, Validity};

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    fn bundle(ca: &Pair, validity: Validity) -> Bundle {
        let Pair { cert, key } = make::replica(ca, &[], REPLICA_NAME, validity).unwrap();
        let replicas = vec![ReplicaAddress::parse("127.0.0.1").unwrap()];
        Bundle { replica_id: 1, replicas, ca: ca.cert.clone(), cert, key }
    }

    #[test]
    fn expired_or_mismatched_bundle_is_rejected() {
        let ca = make::ca(Validity::days(9)).unwrap();
        let now = SystemTime::now();
        let problem = |bundle: Bundle| check_certificate(&bundle).unwrap_err().message();
        assert!(problem(bundle(&ca, Validity { from: now - DAY * 2, until: now - DAY })).contains("expired"));
        let valid = || bundle(&ca, Validity::days(1));
        check_certificate(&valid()).unwrap();
        assert!(problem(Bundle { key: valid().key, ..valid() }).contains("key"));
        assert!(problem(Bundle { ca: make::ca(Validity::days(1)).unwrap().cert, ..valid() }).contains("CA"));
    }

    #[test]
    fn newer_bundle_renews_the_certificate_but_older_one_does_not() {
        let directory = tempfile::tempdir().unwrap();
        let layout = Layout::new(Some(directory.path())).unwrap();
        let ca = make::ca(Validity::days(9)).unwrap();
        let issued =
            |days_ago: u32| bundle(&ca, Validity { from: SystemTime::now() - DAY * days_ago, ..Validity::days(1) });
        let installed = issued(2);
        fs::write(cert_path(&layout), &installed.cert).unwrap();
        fs::write(key_path(&layout), &installed.key).unwrap();
        let files_written = |bundle: &Bundle| plan_certificate(&layout, bundle, None, &mut Vec::new()).unwrap().len();
        assert_eq!([&issued(3), &installed, &issued(1)].map(files_written), [0, 0, 2]);
    }
}
