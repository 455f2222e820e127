//! Installs a firewall rule in a root's private network, without which containers in the root cannot use TCP.
//!
//! Older releases of pasta, including Debian 12's, send TCP segments with no flags. Sockets ignore them, but connection
//! tracking considers them invalid, so Docker's or Podman's NAT does not forward them. The root then responds with a
//! reset, which closes the container's connection. The rule drops these segments. In `nft` syntax:
//!
//! ```text
//!   table inet remuda { chain input { type filter hook input priority 0; iifname "eth0" tcp flags == 0 drop; }; }
//! ```
//!
//! The rule is sent over netlink, since neither the host nor the template may have `nft`. The constants come from
//! `linux/netfilter/nf_tables.h`.

use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, netlink};

const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NFTABLES: u16 = 10;
const NEW_TABLE: u16 = NFTABLES << 8;
const NEW_CHAIN: u16 = NEW_TABLE | 3;
const NEW_RULE: u16 = NEW_TABLE | 6;

/// Installs the rule in this process's network namespace. Errors are ignored, since the root still works on a kernel
/// without nftables.
pub(super) fn drop_flagless_segments() {
    let socket = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(netlink::NETFILTER),
    );
    let _ = socket.and_then(|socket| rustix::net::send(socket, &batch(), SendFlags::empty()));
}

fn batch() -> Vec<u8> {
    // Each value is loaded into register 1 and then compared.
    let meta = |key| expression("meta", &[number(1, 1), number(2, key)]);
    let equals = |value: &[u8]| expression("cmp", &[number(1, 1), number(2, 0), nested(3, &[attribute(1, value)])]);
    let [interface, protocol] = [meta(6), meta(16)];
    // The TCP flags are in byte 13 of the transport header.
    let flags = expression("payload", &[number(1, 1), number(2, 2), number(3, 13), number(4, 1)]);
    let drop = expression("immediate", &[number(1, 0), nested(2, &[nested(2, &[number(1, 0)])])]);
    let rule = [interface, equals(b"eth0\0"), protocol, equals(&[6]), flags, equals(&[0]), drop];
    let (table, on_input) = (text(1, "remuda"), nested(4, &[number(1, 1), number(2, 0)]));
    let messages = [
        message(BATCH_BEGIN, &[]),
        message(NEW_TABLE, std::slice::from_ref(&table)),
        message(NEW_CHAIN, &[table.clone(), text(3, "input"), on_input, text(7, "filter")]),
        message(NEW_RULE, &[table, text(2, "input"), nested(4, &rule)]),
        message(BATCH_END, &[]),
    ];
    messages.concat()
}

/// Encodes a netlink message: a `struct nlmsghdr` with NLM_F_REQUEST and NLM_F_CREATE, a `struct nfgenmsg` for IPv4 and
/// IPv6, and the attributes.
fn message(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    let body = [&[1, 0][..], &NFTABLES.to_be_bytes(), &attributes.concat()].concat();
    let length = u32::try_from(16 + body.len()).unwrap_or_default();
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &0x401_u16.to_ne_bytes(), &[0; 8], &body].concat()
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).unwrap_or_default();
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | 0x8000, &attributes.concat())
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, format!("{value}\0").as_bytes())
}

fn expression(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[text(1, name), nested(2, attributes)])
}
