//! Generates a host's settings from its invite and the options of `remuda join`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::path::PathBuf;

use remuda_agent::config::AgentConfig;
use remuda_client::Login;

use super::files::Layout;
use super::settings::toml_path;
use crate::args::JoinArgs;

/// The port on which the agent serves clients by default.
const DEFAULT_PORT: u16 = 7500;
/// The port of an `--admin` address that has none.
const DEFAULT_ADMIN_PORT: u16 = 7502;

/// The sources of a host's settings.
pub(super) struct HostSettings<'a> {
    pub(super) layout: &'a Layout,
    pub(super) invite: &'a Login,
    pub(super) args: &'a JoinArgs,
    pub(super) pool: &'a str,
    pub(super) labels: &'a BTreeMap<String, String>,
    /// The settings from an earlier `remuda join`, which provide the options that were not given.
    pub(super) previous: Option<&'a AgentConfig>,
}

impl HostSettings<'_> {
    /// Returns the settings file without its header. Behind a proxy, a new host has no port unless it `needs_port`.
    pub(super) fn to_toml(&self, callbacks: bool, proxy: Option<&str>, needs_port: bool) -> String {
        let Self { layout, invite, args, pool, labels, previous } = *self;
        let listen = match (args.listen, previous) {
            (Some(listen), _) => listen.0.map(|listen| listen.or_port(DEFAULT_PORT)),
            (None, Some(previous)) => previous.listen_address(),
            (None, None) if callbacks && proxy.is_some() && args.advertise.is_none() && !needs_port => None,
            (None, None) => Some(SocketAddr::new(choose_wildcard(invite.endpoints()), DEFAULT_PORT)),
        };

        // A loopback port has no TLS, which callbacks need.
        let callbacks = callbacks && listen.is_none_or(|listen| !listen.ip().is_loopback());
        let callbacks = if callbacks || listen.is_none() { "callbacks = true\n" } else { "" };
        let proxy = proxy.map_or_else(String::new, |url| format!("proxy = {}\n", toml::Value::from(url)));

        let advertise =
            args.advertise.as_deref().or(listen.and(previous).and_then(|previous| previous.advertise.as_deref()));
        let advertise = advertise.map(without_scheme).map_or_else(String::new, |address| {
            let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
            let address = if has_port {
                address.to_owned()
            } else {
                format!("{address}:{}", listen.map_or(DEFAULT_PORT, |listen| listen.port()))
            };
            format!("advertise = {}\n", toml::Value::from(address))
        });

        let admin = args.admin.map(|admin| admin.or_port(DEFAULT_ADMIN_PORT)).or(previous.and_then(|it| it.admin));
        let admin = admin.map_or_else(String::new, |admin| format!("admin = \"{admin}\"\n"));

        let previous_count = previous.and_then(|previous| previous.workers.first()?.count);
        let count = args.workers.or(previous_count).unwrap_or(1);
        let previous_labels = previous.and_then(|previous| Some(&previous.workers.first()?.labels));
        let labels = previous_labels.filter(|_| labels.is_empty()).unwrap_or(labels);
        let labels =
            if labels.is_empty() { String::new() } else { format!("labels = {}\n", toml::Value::from(labels.clone())) };

        let listen = listen.map_or_else(|| "none".to_owned(), |listen| listen.to_string());
        let endpoints = toml::Value::from(invite.endpoints().to_vec());
        let ca = toml_path(&layout.ca_path());
        let join_file = toml_path(&token_path(layout));
        let state_dir = toml_path(&layout.data_root.join("agent"));
        let pool = toml::Value::from(pool);
        format!(
            r#"endpoints = {endpoints}
ca = {ca}
join_file = {join_file}
state_dir = {state_dir}
listen = "{listen}"
{callbacks}{proxy}{admin}{advertise}
[[workers]]
pool = {pool}
count = {count}
{labels}"#
        )
    }
}

pub(super) fn token_path(layout: &Layout) -> PathBuf {
    layout.settings_dir.join("join.token")
}

pub(super) fn without_scheme(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, address)| address).trim_end_matches('/')
}

/// Returns `true` if a socket on the IPv6 wildcard address also accepts IPv4 connections on this machine.
pub(super) fn is_dual_stack() -> bool {
    std::fs::read_to_string("/proc/sys/net/ipv6/bindv6only").is_ok_and(|text| text.trim() == "0")
        && UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok()
}

/// Chooses between `::` and `0.0.0.0` as the agent's listen address. Prefers `::` if that also accepts IPv4. Otherwise
/// uses the replicas' address family, because the agent advertises the address from which it reaches them.
fn choose_wildcard(endpoints: &[String]) -> IpAddr {
    let has_ipv4 = |endpoint: &String| {
        without_scheme(endpoint).to_socket_addrs().map_or(true, |mut addresses| addresses.any(|it| it.is_ipv4()))
    };
    if !is_dual_stack() && endpoints.iter().any(has_ipv4) {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    }
}
