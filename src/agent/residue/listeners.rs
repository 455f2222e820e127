//! Lists sockets that are waiting for peers: listening sockets and bound datagram sockets.
//!
//! The kernel's tables give the creator of each internet socket, and each socket's inode, through which /proc reveals
//! the processes that hold it. Connections are not leftovers, because they close with their processes.
//!
//! # Invariants
//!
//! * The only unparsable lines that are skipped are the tables' headings.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::{fs, io};

use procfs::FromReadSI as _;
use procfs::net::{TcpNetEntries, TcpState, UdpNetEntries, UdpState};
use remuda_daemon::io_errors::if_present;

use crate::os::process::Process;
use crate::os::{kernel, process};

/// The flag that marks a Unix socket as listening.
const LISTENING_FLAG: u32 = 0x1_0000;
/// The type code of a Unix datagram socket, which receives without listening.
const DATAGRAM_TYPE: &str = "0002";

/// A listening socket or bound datagram socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Listener {
    /// The socket's protocol and address, such as `tcp 0.0.0.0:80` or `unix @name`.
    pub(crate) shown: String,
    /// The uid of the socket's creator. The kernel does not report this for Unix sockets.
    pub(crate) uid: Option<u32>,
    /// The socket's inode number.
    pub(crate) inode: u64,
}

/// Lists all listening sockets and bound datagram sockets in this network namespace.
pub(crate) fn list_listeners() -> io::Result<Vec<Listener>> {
    let mut found = Vec::new();
    let mut add = |kind: &str, address: SocketAddr, uid, inode| {
        found.push(Listener { shown: format!("{} {address}", kind.trim_end_matches('6')), uid: Some(uid), inode });
    };
    let system = procfs::current_system_info();
    for kind in ["tcp", "tcp6"] {
        let table = TcpNetEntries::from_read(read_socket_table(kind)?.as_bytes(), system).map_err(io::Error::other)?;
        for socket in table.0.iter().filter(|socket| socket.state == TcpState::Listen) {
            add(kind, socket.local_address, socket.uid, socket.inode);
        }
    }
    for kind in ["udp", "udp6", "udplite", "udplite6"] {
        let table = UdpNetEntries::from_read(read_socket_table(kind)?.as_bytes(), system).map_err(io::Error::other)?;
        for socket in table.0.iter().filter(|socket| socket.state == UdpState::Close) {
            add(kind, socket.local_address, socket.uid, socket.inode);
        }
    }
    found.extend(read_socket_table("unix")?.lines().skip(1).filter_map(parse_unix_line));
    Ok(found)
}

/// Reads a socket table. It is empty if the kernel does not support this kind of socket.
fn read_socket_table(kind: &str) -> io::Result<String> {
    Ok(if_present(kernel::read_text(format!("/proc/self/net/{kind}")))?.unwrap_or_default())
}

/// Parses a line of the Unix socket table: `Num RefCount Protocol Flags Type St Inode Path`. Skips unnamed sockets,
/// which cannot be reached. The `procfs` crate omits the flags, which tell whether a socket is listening.
fn parse_unix_line(line: &str) -> Option<Listener> {
    let mut fields = line.split_whitespace();
    let flags = u32::from_str_radix(fields.nth(3)?, 16).ok()?;
    let kind = fields.next()?;
    let inode = fields.nth(1)?.parse().ok()?;
    let name = fields.collect::<Vec<_>>().join(" ");
    let is_waiting = flags & LISTENING_FLAG != 0 || kind == DATAGRAM_TYPE;
    (is_waiting && !name.is_empty()).then(|| Listener {
        shown: format!("unix {}", name.escape_debug()),
        uid: None,
        inode,
    })
}

/// Returns the processes that hold each of these sockets, among those that we may inspect.
pub(crate) fn socket_holders(inodes: &HashSet<u64>) -> io::Result<HashMap<u64, Vec<Process>>> {
    let mut found: HashMap<u64, Vec<Process>> = HashMap::new();
    for process in process::all()?.processes {
        // The process has exited, or we may not inspect it.
        let Ok(open) = fs::read_dir(format!("/proc/{}/fd", process.id.pid)) else { continue };
        let held: HashSet<u64> =
            open.flatten().filter_map(|entry| socket_inode(&fs::read_link(entry.path()).ok()?)).collect();
        for inode in held.intersection(inodes) {
            found.entry(*inode).or_default().push(process.clone());
        }
    }
    Ok(found)
}

/// Extracts the inode from a descriptor link of the form `socket:[inode]`.
fn socket_inode(link: &std::path::Path) -> Option<u64> {
    link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr as UnixAddress, UnixListener};

    use super::*;

    #[test]
    fn lists_listeners_with_their_creators_and_holders() {
        let name = format!("remuda test {}", std::process::id());
        let _unix = UnixListener::bind_addr(&UnixAddress::from_abstract_name(&name).unwrap()).unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut wanted = vec![
            format!("tcp {}", tcp.local_addr().unwrap()),
            format!("udp {}", udp.local_addr().unwrap()),
            format!("unix @{name}"),
        ];
        let ipv6 = TcpListener::bind("[::1]:0").ok();
        wanted.extend(ipv6.iter().map(|ipv6| format!("tcp {}", ipv6.local_addr().unwrap())));

        let found = list_listeners().unwrap();
        let me = rustix::process::geteuid().as_raw();
        for shown in wanted {
            let listener = found.iter().find(|listener| listener.shown == shown);
            let listener = listener.unwrap_or_else(|| panic!("{shown} is not among {found:#?}"));
            assert!(shown.starts_with("unix") || listener.uid == Some(me), "{listener:?}");
            let holders = socket_holders(&HashSet::from([listener.inode])).unwrap();
            let own = process::own().unwrap();
            assert!(holders[&listener.inode].iter().any(|holder| holder.id == own), "{shown}: {holders:?}");
        }

        let connection = std::net::TcpStream::connect(tcp.local_addr().unwrap()).unwrap();
        let here = format!("tcp {}", connection.local_addr().unwrap());
        assert!(
            list_listeners().unwrap().iter().all(|listener| listener.shown != here),
            "a connected socket is not a listener"
        );
    }
}
