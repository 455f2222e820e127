//! Interprets the settings that decide how the agent reaches the replicas, and how clients reach the agent.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use remuda_client::{Client, ClientBuilder};
use remuda_daemon::address::with_bracket_hint;
use remuda_daemon::settings::Form;
use remuda_transport::ProxyUrl;
use serde::{Deserialize as _, Deserializer, Serializer};

use super::AgentConfig;

/// The value of [`AgentConfig::listen`] that stands for `"none"`. No socket can listen on it.
const NO_LISTENER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::BROADCAST), 0);

pub(super) const LISTEN_VALUE_FORMAT: Form = Form::Text(|text| parse_listen(text).map(drop));
pub(super) const PROXY_VALUE_FORMAT: Form =
    Form::Text(|text| ProxyUrl::from(text.to_owned()).parse().map(drop).map_err(|error| error.to_string()));

fn parse_listen(text: &str) -> Result<SocketAddr, String> {
    if text == "none" {
        return Ok(NO_LISTENER);
    }
    let problem = || format!("must be an address of the form ip:port, or none, not {text:?}");
    text.parse().map_err(|_| with_bracket_hint(problem(), text))
}

pub(super) fn deserialize_listen<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    parse_listen(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

pub(super) fn serialize_listen<S: Serializer>(listen: &SocketAddr, serializer: S) -> Result<S::Ok, S::Error> {
    if *listen == NO_LISTENER { serializer.serialize_str("none") } else { serializer.collect_str(listen) }
}

impl AgentConfig {
    /// Returns the address of the agent's port, or `None` with `listen = "none"`.
    pub fn listen_address(&self) -> Option<SocketAddr> {
        Some(self.listen).filter(|listen| *listen != NO_LISTENER)
    }

    /// Returns `true` if the agent calls back when a replica needs a connection to it.
    pub fn uses_callbacks(&self) -> bool {
        self.commands && self.callbacks.unwrap_or(self.listen_address().is_none())
    }

    /// Returns a builder for a client of the agent's cluster, without a token.
    pub(crate) fn client_builder(&self) -> ClientBuilder {
        let builder = self.ca.iter().fold(Client::builder(&self.endpoints), ClientBuilder::ca_file);
        self.proxy.iter().fold(builder, ClientBuilder::proxy)
    }

    /// Returns the addresses to which the agent connects: that of its proxy, or else those of the replicas.
    pub(crate) fn first_hops(&self) -> Vec<String> {
        self.proxy_address().map_or_else(|| self.endpoints.clone(), |address| vec![address])
    }

    /// Returns `true` if the agent has no address to advertise, because its route leads to a proxy on this host.
    pub(crate) fn is_behind_local_proxy(&self) -> bool {
        let derives_address = self.listen.ip().is_unspecified() && self.advertise.is_none();
        let is_local = |address: &String| remuda_client::transport_is_private(&format!("http://{address}"));
        derives_address && self.proxy_address().as_ref().is_some_and(is_local)
    }

    fn proxy_address(&self) -> Option<String> {
        ProxyUrl::from(self.proxy.clone()?).parse().ok()?.map(|proxy| proxy.to_string())
    }

    /// Returns `true` if the settings file at `path` has the proxy's password, and every user can read it.
    pub(super) fn exposes_proxy_password(&self, path: &Path) -> bool {
        let Some(url) = self.proxy.as_ref().filter(|url| url.contains('@')) else { return false };
        let is_public = path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o004 != 0);
        is_public && remuda_daemon::files::read(path).is_ok_and(|text| text.contains(url))
    }

    /// Returns the key and the problem if `callbacks`, `listen` and `advertise` contradict each other.
    pub(super) fn find_callback_conflict(&self) -> Option<(&'static str, &'static str)> {
        let has_port = self.listen_address().is_some();
        if !has_port && self.advertise.is_some() {
            Some(("advertise", "cannot be set with `listen = \"none\"`, because there is no port to advertise"))
        } else if !has_port && self.commands && !self.uses_callbacks() {
            Some(("callbacks", "cannot be false with `listen = \"none\"`, because no job could reach this host"))
        } else if self.uses_callbacks() && !self.execution_requires_tls() {
            Some(("callbacks", "needs TLS: set `listen = \"none\"`, or use a network address without `insecure`"))
        } else {
            None
        }
    }

    /// Returns `true` if a listener on this address must use TLS.
    pub(crate) fn requires_tls(&self, address: SocketAddr) -> bool {
        !address.ip().is_loopback() && !self.insecure
    }

    /// Returns `true` if the listener for job execution must use TLS.
    pub(crate) fn execution_requires_tls(&self) -> bool {
        self.listen_address().is_none_or(|address| self.requires_tls(address))
            || self.advertise.as_ref().is_some_and(|url| url.starts_with("https://"))
    }

    /// Returns the `host:port` at which lease holders can reach the execution service, which is listening on `bound`.
    pub(crate) fn execution_address(&self, bound: SocketAddr) -> String {
        let advertised = self.advertise.as_deref().map(|url| url.split_once("://").map_or(url, |(_, address)| address));
        advertised.map_or_else(|| bound.to_string(), |address| address.trim_end_matches('/').to_owned())
    }

    /// Returns `true` if the agent accepts commands only on a loopback address although a replica has a non-loopback
    /// address. Clients on other machines could then lease its workers, but not run commands on them.
    pub fn is_unreachable_for_remote_clients(&self) -> bool {
        let is_loopback = |url: &String| {
            let uri = url.parse::<http::Uri>().unwrap_or_default();
            let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
        };
        let is_hidden = self.listen.ip().is_loopback() && self.advertise.is_none();
        self.commands && is_hidden && !self.endpoints.iter().all(is_loopback)
    }
}
