//! Sets up a job's private network, in a fresh root or with the host's files (see `private_network`). The user-mode
//! network stack `pasta` turns its traffic into ordinary connections of an unprivileged user on the host.
//!
//! The host's routes and firewall are not changed. The job gets its own address, because by default pasta would copy
//! the host's, making services at that address, such as a proxy or resolver, unreachable.
//!
//! # Invariants
//!
//! * Pasta forwards no port in either direction, and no address reaches the host's loopback interface except for its
//!   DNS resolver.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use rustix::fs::{FileType, MemfdFlags};
use rustix::mount::MountFlags;
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use serde::{Deserialize, Serialize};

use super::hosts::{hosts_file, with_own_name_on_loopback};
use super::{ErrorContext as _, devices};
use crate::os::cgroup::Cgroup;
use crate::os::kernel;

/// The job's IP address in its private network. It is in 192.0.0.0/29, which RFC 7335 reserves for use within a host,
/// so it cannot clash with a user's network.
const JOB_IP_ADDRESS: &str = "192.0.0.2";
const GATEWAY_ADDRESS: &str = "192.0.0.1";
/// The gateway's hardware address. Older releases of pasta would copy that of the host's interface, and fail if it has
/// none, as with WireGuard and other VPNs.
const GATEWAY_MAC_ADDRESS: &str = "9a:55:9a:55:9a:55";
/// The address that stands in for a resolver on the host's loopback interface, such as systemd-resolved.
const RESOLVER_ADDRESS: &str = "192.0.0.3";
/// The options that stop pasta from forwarding ports to the host's loopback interface and mapping the gateway to it.
const PASTA_ISOLATION_OPTIONS: [&str; 9] = ["--no-map-gw", "-t", "none", "-u", "none", "-T", "none", "-U", "none"];
const TUN_DEVICE: &str = "/dev/net/tun";
const HOSTS_FILE: &str = "/etc/hosts";
const RESOLVERS_FILE: &str = "/etc/resolv.conf";

/// The network configuration of a job's fresh root file system.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NetworkConfig {
    /// Whether the job has a private network instead of the host's.
    pub(crate) is_own: bool,
    /// A host interface that has an IPv4 route. Without this or IPv6, the root only has a loopback interface.
    interface: Option<String>,
    has_ipv6: bool,
    /// The contents of the root's /etc/hosts.
    pub(super) hosts: String,
    /// The contents of the root's /etc/resolv.conf.
    pub(super) resolvers: String,
}

impl NetworkConfig {
    /// Builds the network configuration for a fresh root file system with this host name, from the host's current
    /// network.
    pub(crate) fn of_host(is_private: bool, name: &str) -> Self {
        let hosts = read_text(HOSTS_FILE);
        if !is_private {
            return Self {
                hosts: hosts_file(&hosts, name, None),
                resolvers: read_text(RESOLVERS_FILE),
                ..Self::default()
            };
        }
        let routes = read_text("/proc/net/route");
        let address =
            default_route(&routes).and_then(|(_, route)| address_on_route(route)).and_then(source_address_towards);
        let host_name = host_name();
        Self {
            hosts: hosts_file(&hosts, name, address.map(|address| (host_name.as_str(), address))),
            resolvers: rewrite_resolvers(&read_text(RESOLVERS_FILE)),
            ..Self::private()
        }
    }

    /// Builds the configuration of a private network from the host's current one, without hosts or resolvers.
    pub(crate) fn private() -> Self {
        let is_default_route = |route: &str| route.starts_with(&format!("{:032} 00 ", 0)) && !route.ends_with(" lo");
        Self {
            is_own: true,
            interface: default_route(&read_text("/proc/net/route")).map(|(interface, _)| interface.to_owned()),
            has_ipv6: read_text("/proc/net/ipv6_route").lines().any(is_default_route),
            ..Self::default()
        }
    }

    /// Returns a network configuration that has only a loopback interface, for a root file system with this host name.
    pub(crate) fn loopback_only(name: &str) -> Self {
        Self { is_own: true, hosts: hosts_file("::1 localhost", name, None), ..Self::default() }
    }

    /// Returns `true` if the job has a private network with outside access, which requires pasta.
    pub(crate) fn needs_pasta(&self) -> bool {
        self.is_own && (self.interface.is_some() || self.has_ipv6)
    }

    /// Starts pasta for this network namespace, as this user and group.
    pub(crate) fn start_pasta(&self, namespace: &File, (uid, gid): (u32, u32)) -> io::Result<Pasta> {
        let missing = || io::Error::other("package passt is missing: install it, or set root.network = \"host\"");
        let mut pasta = Command::new(find_pasta().ok_or_else(missing)?);
        pasta.args(["--config-net", "--quiet", "--ns-ifname", "eth0", "--mac-addr", GATEWAY_MAC_ADDRESS]);
        pasta.args(PASTA_ISOLATION_OPTIONS);
        if let Some(interface) = &self.interface {
            pasta.args(["--address", JOB_IP_ADDRESS, "--netmask", "29", "--gateway", GATEWAY_ADDRESS]);
            // Forward DNS only if needed, because older releases rewrite all responses from the host's first resolver
            // to this address.
            if self.resolvers.contains(RESOLVER_ADDRESS) {
                pasta.args(["--dns-forward", RESOLVER_ADDRESS]);
            }
            if !self.has_ipv6 {
                // Name the interface, because pasta would look for a default route, which a host on an isolated network
                // may lack.
                pasta.args(["--ipv4-only", "--interface", interface]);
            }
        }
        // Pass the namespace as standard input, since newer releases close all other descriptors at startup.
        pasta.args(["--netns-only", "--no-netns-quit", "--netns", "/proc/self/fd/0"]).stdin(namespace.try_clone()?);
        let log = File::from(rustix::fs::memfd_create("pasta", MemfdFlags::CLOEXEC)?);
        pasta.env_clear().current_dir("/").stdout(log.try_clone()?).stderr(log.try_clone()?).uid(uid).gid(gid);
        Ok(Pasta { process: pasta.spawn().context("pasta")?, log })
    }
}

/// A pasta process that exits once the network is ready, and leaves a daemon to serve it.
pub(crate) struct Pasta {
    process: Child,
    log: File,
}

impl Pasta {
    pub(crate) fn wait_until_ready(mut self) -> io::Result<()> {
        if self.process.wait()?.success() {
            return Ok(());
        }
        let mut log = String::new();
        let _ = self.log.rewind().and_then(|()| self.log.read_to_string(&mut log));
        let cause = log.lines().rfind(|line| !line.ends_with("to syslog")).unwrap_or_default();
        Err(io::Error::other(format!("pasta failed to set up the network: {cause}")))
    }
}

/// Returns the path and the contents of /etc/hosts for a job that has the host's files and a private network.
pub(crate) fn hosts_in_host_view() -> Option<(PathBuf, Vec<u8>)> {
    let hosts = with_own_name_on_loopback(&read_text(HOSTS_FILE), &host_name());
    Path::new(HOSTS_FILE).exists().then(|| (HOSTS_FILE.into(), hosts.into_bytes()))
}

/// Returns the host's resolvers that are on its loopback interface.
pub(crate) fn loopback_resolvers() -> Vec<IpAddr> {
    read_text(RESOLVERS_FILE).lines().filter_map(resolver_address).filter(IpAddr::is_loopback).collect()
}

fn resolver_address(line: &str) -> Option<IpAddr> {
    line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok()
}

fn read_text(path: &str) -> String {
    String::from_utf8_lossy(&kernel::read(path).unwrap_or_default()).into_owned()
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns the path of pasta, or `None` if it is not installed.
pub(crate) fn find_pasta() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(["/usr/bin".into()]);
    directories.map(|directory| directory.join("pasta")).find(|program| program.is_file())
}

/// Duplicates the descriptor of the network interface that the pasta process in `group` serves, so that the kernel does
/// not remove the interface while pasta exits. Returns `None` if there is no such process or this is not permitted.
pub(crate) fn hold_network_interface(group: &Cgroup) -> Option<File> {
    /// The maximum number of pasta's file descriptors to search for its network interface. Pasta opens the interface
    /// before the sockets for the job's connections, of which there may be thousands.
    const MAX_DESCRIPTORS: usize = 256;
    let tun = fs::metadata(TUN_DEVICE).ok()?.rdev();
    group.processes().ok()?.into_iter().find_map(|pid| {
        let is_tun = |entry: &fs::DirEntry| {
            fs::metadata(entry.path()).is_ok_and(|it| it.file_type().is_char_device() && it.rdev() == tun)
        };
        let entry = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten().take(MAX_DESCRIPTORS).find(is_tun)?;
        let number = entry.file_name().to_str()?.parse().ok()?;
        let pasta = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
        pidfd_getfd(&pasta, number, PidfdGetfdFlags::empty()).ok().map(File::from)
    })
}

/// Returns the interface and the remaining columns of the default route in /proc/net/route, or else those of any route.
fn default_route(routes: &str) -> Option<(&str, &str)> {
    let routes = routes.lines().skip(1).filter_map(|route| route.split_once('\t')).filter(|(name, _)| *name != "*");
    routes.min_by_key(|(_, route)| !route.starts_with("00000000"))
}

/// Returns an address that is reached through this route: its gateway, or else the first address of its network.
fn address_on_route(route: &str) -> Option<Ipv4Addr> {
    let column = |number| u32::from_str_radix(route.split('\t').nth(number)?, 16).ok().map(u32::from_be);
    let (network, gateway, mask) = (column(0)?, column(1)?, column(6)?);
    Some(Ipv4Addr::from(if gateway == 0 { network | (!mask & 1) } else { gateway }))
}

/// Returns the address from which the host would send to `target`. Connecting a UDP socket sends nothing.
fn source_address_towards(target: Ipv4Addr) -> Option<Ipv4Addr> {
    const DISCARD_PORT: u16 = 9;
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((target, DISCARD_PORT)).ok()?;
    match socket.local_addr().ok()?.ip() {
        IpAddr::V4(address) => Some(address).filter(|address| !address.is_loopback() && !address.is_unspecified()),
        IpAddr::V6(_) => None,
    }
}

/// Rewrites a host's resolv.conf for use in another network namespace. pasta can only reach a loopback resolver if it
/// is the host's first one.
fn rewrite_resolvers(resolvers: &str) -> String {
    let first = resolvers.lines().filter_map(resolver_address).find(IpAddr::is_ipv4);
    let lines = resolvers.lines().filter_map(|line| match resolver_address(line) {
        Some(server) if server.is_loopback() && Some(server) == first => {
            Some(format!("nameserver {RESOLVER_ADDRESS}\n"))
        }
        Some(server) if server.is_loopback() => None,
        Some(_) | None => Some(format!("{line}\n")),
    });
    lines.collect()
}

/// Lets pasta create its interface on hosts where only root may open the TUN device. The caller must have its own mount
/// namespace.
pub(crate) fn allow_tun_access() -> io::Result<()> {
    let tun = fs::metadata(TUN_DEVICE).context(format_args!("a private network needs {TUN_DEVICE}"))?;
    if tun.mode() & 0o006 != 0o006 {
        rustix::mount::mount("tmpfs", "/dev/net", "tmpfs", MountFlags::NOSUID, c"mode=0755").context(TUN_DEVICE)?;
        devices::create_device_node(Path::new(TUN_DEVICE), FileType::CharacterDevice, tun.rdev(), 0o666)?;
    }
    Ok(())
}

/// Brings up the loopback interface in this thread's new network namespace, and sizes its TCP buffers.
pub(crate) fn configure_namespace() -> io::Result<()> {
    // Pasta drops the packets of a sender with a larger buffer, which makes uploads stall.
    fs::write("/proc/sys/net/ipv4/tcp_wmem", "4096 16384 131072").context("tcp_wmem")?;
    // The receiver makes up for that, so that a test can still write to a local connection before it reads from it.
    fs::write("/proc/sys/net/ipv4/tcp_rmem", "4096 6291456 6291456").context("tcp_rmem")?;

    const NLM_F_REQUEST: u16 = 1;
    const RTM_NEWLINK: u16 = 16;
    let index = 1_u32.to_ne_bytes();
    let up = libc::IFF_UP.to_ne_bytes();
    // The message is a `struct nlmsghdr` followed by a `struct ifinfomsg` (see rtnetlink(7)).
    let header =
        [&32_u32.to_ne_bytes()[..], &RTM_NEWLINK.to_ne_bytes(), &NLM_F_REQUEST.to_ne_bytes(), &[0; 8]].concat();
    let message = [&header[..], &[0; 4], &index, &up, &up].concat();
    let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None);
    socket.and_then(|socket| rustix::net::send(socket, &message, SendFlags::empty())).map(drop).context("loopback")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_resolvers_on_the_loopback_get_another_address() {
        let host = "search corp\nnameserver 127.0.0.53\nnameserver\t10.0.0.2 # office\n# nameserver 127.0.0.1";
        let root = "search corp\nnameserver 192.0.0.3\nnameserver\t10.0.0.2 # office\n# nameserver 127.0.0.1\n";
        assert_eq!(rewrite_resolvers(host), root);
        assert_eq!(
            rewrite_resolvers("nameserver ::1\nnameserver 10.0.0.2\nnameserver 127.0.0.1\n"),
            "nameserver 10.0.0.2\n"
        );
    }

    #[test]
    fn a_host_without_a_default_route_has_an_interface() {
        let head = "Iface\tDestination\n";
        let near = "docker0\t000011AC\t0\n";
        let far = "eth0\t00000000\t1\n";
        let interface = |routes: &[&str]| default_route(&routes.concat()).map(|(name, _)| name.to_owned());
        assert_eq!(interface(&[head, near, far]).as_deref(), Some("eth0"));
        assert_eq!(interface(&[head, near]).as_deref(), Some("docker0"));
        assert_eq!(interface(&[head]), None);
    }
}
