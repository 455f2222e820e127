//! Finds the local user at the other end of a TCP connection, by asking the kernel's socket table (`sock_diag(7)`).
//!
//! `/proc/net/tcp` has the same facts, but reading it takes time in proportion to all sockets, and can skip some.

use std::io;
use std::net::{IpAddr, SocketAddr};

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u8 = 10;
/// The size of a `struct nlmsghdr`, with which every message begins.
const HEADER_BYTES: usize = 16;
/// The size of a request or response, which is a header and a `struct inet_diag_req_v2` or `struct inet_diag_msg`.
const REQUEST_BYTES: u32 = 72;
const RESPONSE_BYTES: usize = 88;

/// Returns the id of the user who has connected from `peer` to `local`. Returns `None` if the peer is on another
/// machine or in another network namespace, or has closed its socket.
pub(super) fn find(peer: SocketAddr, local: SocketAddr) -> io::Result<Option<u32>> {
    let socket =
        socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG))?;
    send(&socket, &request(peer, local), SendFlags::empty())?;
    let mut response = [0; RESPONSE_BYTES];
    recv(&socket, &mut response[..], RecvFlags::DONTWAIT)?;
    if response[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return Ok(None);
    }

    let found = &response[HEADER_BYTES..];
    let [uid, inode] = [64, 68].map(|at| u32::from_ne_bytes([found[at], found[at + 1], found[at + 2], found[at + 3]]));
    // The kernel reports root as the owner of a closed socket, and a listener if no connection matches.
    Ok((inode != 0 && found[1] != TCP_LISTEN).then_some(uid))
}

/// Encodes the request for the one socket that is connected from `source` to `destination`.
fn request(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let family = if source.ip().to_canonical().is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let padded = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let [any_state, no_cookie] = [[u8::MAX; 4].as_slice(), &[u8::MAX; 8]];
    let [sequence_and_sender, any_interface] = [[0; 8].as_slice(), &[0; 4]];

    [
        REQUEST_BYTES.to_ne_bytes().as_slice(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        sequence_and_sender,
        &[family.as_raw().to_le_bytes()[0], IPPROTO_TCP, 0, 0],
        any_state,
        &source.port().to_be_bytes(),
        &destination.port().to_be_bytes(),
        &padded(source),
        &padded(destination),
        any_interface,
        no_cookie,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn finds_the_user_only_while_the_caller_has_its_socket() {
        let own = Some(rustix::process::geteuid().as_raw());
        for (listen, connect) in [("127.0.0.1", "127.0.0.1"), ("127.0.0.1", "::ffff:127.0.0.1"), ("::1", "::1")] {
            // The machine may have no IPv6.
            let Ok(listener) = TcpListener::bind((listen, 0)) else { continue };
            let local = listener.local_addr().unwrap();
            let Ok(caller) = TcpStream::connect((connect, local.port())) else { continue };
            let (_accepted, peer) = listener.accept().unwrap();
            assert_eq!(find(peer, local).unwrap(), own, "{connect}");

            caller.shutdown(Shutdown::Write).unwrap();
            assert_eq!(find(peer, local).unwrap(), own, "{connect} still waits for a response");
            // A child that another test is starting may have a copy of the socket for a moment.
            drop(caller);
            let deadline = std::time::Instant::now() + std::time::Duration::from_secs(30);
            while find(peer, local).unwrap().is_some() {
                assert!(std::time::Instant::now() < deadline, "{connect} has closed its socket");
            }
        }
    }

    #[test]
    fn a_listener_is_not_taken_for_a_remote_caller() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(find(listener.local_addr().unwrap(), "127.0.0.1:1".parse().unwrap()).unwrap(), None);
    }
}
