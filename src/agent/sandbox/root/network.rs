//! The network of a root: the host's, or one of its own, from which `pasta` opens ordinary connections with the root's ids.
//!
//! Nothing changes on the host, neither routes nor firewall. The root has an address of its own. By default pasta would give it the
//! host's, and then no service on the host, such as a proxy or a resolver, could be reached by that.
//!
//! Invariants
//! * No port is passed on in either direction, and no address leads to the host's loopback, except to its resolver.
//!
//! Never here: making the namespace, see `ids`.

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command};

use rustix::fs::FileType;
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType};
use serde::{Deserialize, Serialize};

use super::{Tried as _, devices};
use crate::os::kernel;

/// Of 192.0.0.0/29, which RFC 7335 keeps for use within a host: no network of a user's has these.
const ADDRESS: &str = "192.0.0.2";
const GATEWAY: &str = "192.0.0.1";
/// Stands for a resolver on the host's loopback, such as systemd-resolved.
const RESOLVER: &str = "192.0.0.3";
/// Without these pasta joins the ports of the root with those of the host's loopback, and has the gateway lead there.
const APART: [&str; 9] = ["--no-map-gw", "-t", "none", "-u", "none", "-T", "none", "-U", "none"];
const TUN: &str = "/dev/net/tun";

/// How a root is connected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Network {
    /// Whether it has a network of its own.
    pub(super) is_own: bool,
    /// An interface of the host's with a route of IPv4, and whether there is a way out by IPv6. Without either it has only a loopback.
    interface: Option<String>,
    has_ipv6: bool,
    /// Its /etc/hosts and /etc/resolv.conf.
    pub(super) hosts: String,
    pub(super) resolvers: String,
}

impl Network {
    /// That of a root with this name, as the host's network is now.
    pub(crate) fn of_host(is_own: bool, name: &str) -> Self {
        let read = |path: &str| String::from_utf8_lossy(&kernel::read(path).unwrap_or_default()).into_owned();
        // `sudo` and Java look their host's name up.
        let hosts = format!("127.0.0.1 localhost\n{}\n127.0.1.1 {name}\n", read("/etc/hosts").trim_end());
        let resolvers = read("/etc/resolv.conf");
        if !is_own {
            return Self { hosts, resolvers, ..Self::default() };
        }
        let is_way_out = |route: &str| route.starts_with(&format!("{:032} 00 ", 0)) && !route.ends_with(" lo");
        let has_ipv6 = read("/proc/net/ipv6_route").lines().any(is_way_out);
        Self {
            is_own,
            interface: interface(&read("/proc/net/route")),
            has_ipv6,
            hosts,
            resolvers: reachable(&resolvers),
        }
    }

    /// Whether pasta has anything to do.
    pub(super) fn leads_out(&self) -> bool {
        self.is_own && (self.interface.is_some() || self.has_ipv6)
    }

    /// Starts pasta for this network namespace. The process ends when the network is ready, and leaves another to serve it.
    pub(super) fn connect(&self, namespace: &File, log: File) -> io::Result<Child> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let folders = std::env::split_paths(&path).chain(["/usr/bin".into()]);
        let missing = || io::Error::other("package passt is missing: install it, or set root.network = \"host\"");
        let program =
            folders.map(|folder| folder.join("pasta")).find(|program| program.is_file()).ok_or_else(missing)?;
        let mut pasta = Command::new(program);
        pasta.args(["--config-net", "--quiet", "--ns-ifname", "eth0"]).args(APART);
        if let Some(interface) = &self.interface {
            pasta.args(["--address", ADDRESS, "--netmask", "29", "--gateway", GATEWAY]);
            // Only where it is needed: older releases give all answers of the host's first resolver this address.
            if self.resolvers.contains(RESOLVER) {
                pasta.args(["--dns-forward", RESOLVER]);
            }
            if !self.has_ipv6 {
                // It would look for a default route, which a host in a closed network need not have.
                pasta.args(["--ipv4-only", "--interface", interface]);
            }
        }
        // As standard input, since newer releases close all other files first.
        pasta.args(["--netns-only", "--no-netns-quit", "--netns", "/proc/self/fd/0"]).stdin(namespace.try_clone()?);
        pasta.env_clear().current_dir("/").stdout(log.try_clone()?).stderr(log).uid(0).gid(0).spawn().tried("pasta")
    }
}

/// The interface of the default route in /proc/net/route, else of any.
fn interface(routes: &str) -> Option<String> {
    let routes = routes.lines().skip(1).filter_map(|route| route.split_once('\t')).filter(|(name, _)| *name != "*");
    routes.min_by_key(|(_, route)| !route.starts_with("00000000")).map(|(name, _)| name.to_owned())
}

/// A host's resolv.conf, as it works from another network namespace. Of resolvers on the loopback pasta leads to the host's first
/// one alone.
fn reachable(resolvers: &str) -> String {
    let server = |line: &str| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse::<IpAddr>().ok();
    let first = resolvers.lines().filter_map(server).find(IpAddr::is_ipv4);
    let lines = resolvers.lines().filter_map(|line| match server(line) {
        Some(server) if server.is_loopback() && Some(server) == first => Some(format!("nameserver {RESOLVER}\n")),
        Some(server) if server.is_loopback() => None,
        Some(_) | None => Some(format!("{line}\n")),
    });
    lines.collect()
}

/// Lets pasta make its interface where the host's node for that is root's alone. In the maker's own mounts.
pub(super) fn open_tun(staging: &Path) -> io::Result<()> {
    let tun = fs::metadata(TUN).tried(format_args!("root.network = \"own\" needs {TUN}"))?;
    if tun.mode() & 0o006 != 0o006 {
        devices::node(&staging.join("tun"), FileType::CharacterDevice, tun.rdev(), 0o666)?;
        rustix::mount::mount_bind(staging.join("tun"), TUN).tried(TUN)?;
    }
    Ok(())
}

/// Brings up the loopback of this process's network, which is new.
pub(super) fn raise_loopback() -> io::Result<()> {
    const REQUEST: u16 = 1;
    const NEW_LINK: u16 = 16;
    let (index, up) = (1_u32.to_ne_bytes(), libc::IFF_UP.to_ne_bytes());
    // `struct nlmsghdr` and `struct ifinfomsg` of rtnetlink(7).
    let header = [&32_u32.to_ne_bytes()[..], &NEW_LINK.to_ne_bytes(), &REQUEST.to_ne_bytes(), &[0; 8]].concat();
    let message = [&header[..], &[0; 4], &index, &up, &up].concat();
    let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None);
    socket.and_then(|socket| rustix::net::send(socket, &message, SendFlags::empty())).map(drop).tried("loopback")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_resolvers_on_the_loopback_get_another_address() {
        let host = "search corp\nnameserver 127.0.0.53\nnameserver\t10.0.0.2 # office\n# nameserver 127.0.0.1";
        let root = "search corp\nnameserver 192.0.0.3\nnameserver\t10.0.0.2 # office\n# nameserver 127.0.0.1\n";
        assert_eq!(reachable(host), root);
        assert_eq!(reachable("nameserver ::1\nnameserver 10.0.0.2\nnameserver 127.0.0.1\n"), "nameserver 10.0.0.2\n");
    }

    #[test]
    fn a_host_without_a_default_route_has_an_interface() {
        let (head, near, far) = ("Iface\tDestination\n", "docker0\t000011AC\t0\n", "eth0\t00000000\t1\n");
        assert_eq!(interface(&[head, near, far].concat()).as_deref(), Some("eth0"));
        assert_eq!(interface(&[head, near].concat()).as_deref(), Some("docker0"));
        assert_eq!(interface(head), None);
    }
}
