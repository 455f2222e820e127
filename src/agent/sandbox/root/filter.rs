//! Installs a firewall rule in the private network of a fresh root file system, without which containers in the root
//! cannot use TCP.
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

const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NEW_TABLE_MESSAGE: u16 = NFNL_SUBSYS_NFTABLES << 8;
const NEW_CHAIN_MESSAGE: u16 = NEW_TABLE_MESSAGE | 3;
const NEW_RULE_MESSAGE: u16 = NEW_TABLE_MESSAGE | 6;

/// Installs a firewall rule that drops TCP segments without flags in this process's network namespace. Errors are
/// ignored, since the root still works on a kernel without nftables.
pub(super) fn drop_flagless_tcp_segments() {
    let socket = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(netlink::NETFILTER),
    );
    let _ = socket.and_then(|socket| rustix::net::send(socket, &encode_rule_batch(), SendFlags::empty()));
}

fn encode_rule_batch() -> Vec<u8> {
    // Each value is loaded into register 1 and then compared.
    let meta = |key| nftables_expression("meta", &[u32_attribute(1, 1), u32_attribute(2, key)]);
    let equals = |value: &[u8]| {
        nftables_expression(
            "cmp",
            &[u32_attribute(1, 1), u32_attribute(2, 0), nested_attribute(3, &[netlink_attribute(1, value)])],
        )
    };

    let [interface, protocol] = [meta(6), meta(16)];
    // The TCP flags are in byte 13 of the transport header.
    let flags = nftables_expression(
        "payload",
        &[u32_attribute(1, 1), u32_attribute(2, 2), u32_attribute(3, 13), u32_attribute(4, 1)],
    );
    let drop = nftables_expression(
        "immediate",
        &[u32_attribute(1, 0), nested_attribute(2, &[nested_attribute(2, &[u32_attribute(1, 0)])])],
    );
    let rule = [interface, equals(b"eth0\0"), protocol, equals(&[6]), flags, equals(&[0]), drop];

    let table = string_attribute(1, "remuda");
    let on_input = nested_attribute(4, &[u32_attribute(1, 1), u32_attribute(2, 0)]);
    let messages = [
        netlink_message(NFNL_MSG_BATCH_BEGIN, &[]),
        netlink_message(NEW_TABLE_MESSAGE, std::slice::from_ref(&table)),
        netlink_message(
            NEW_CHAIN_MESSAGE,
            &[table.clone(), string_attribute(3, "input"), on_input, string_attribute(7, "filter")],
        ),
        netlink_message(NEW_RULE_MESSAGE, &[table, string_attribute(2, "input"), nested_attribute(4, &rule)]),
        netlink_message(NFNL_MSG_BATCH_END, &[]),
    ];
    messages.concat()
}

/// Encodes a netlink message: a `struct nlmsghdr` with NLM_F_REQUEST and NLM_F_CREATE, a `struct nfgenmsg` for IPv4 and
/// IPv6, and the attributes.
fn netlink_message(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    let body = [&[1, 0][..], &NFNL_SUBSYS_NFTABLES.to_be_bytes(), &attributes.concat()].concat();
    let length = u32::try_from(16 + body.len()).unwrap_or_default();
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &0x401_u16.to_ne_bytes(), &[0; 8], &body].concat()
}

fn netlink_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).unwrap_or_default();
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn nested_attribute(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    netlink_attribute(kind | 0x8000, &attributes.concat())
}

fn u32_attribute(kind: u16, value: u32) -> Vec<u8> {
    netlink_attribute(kind, &value.to_be_bytes())
}

fn string_attribute(kind: u16, value: &str) -> Vec<u8> {
    netlink_attribute(kind, format!("{value}\0").as_bytes())
}

fn nftables_expression(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    nested_attribute(1, &[string_attribute(1, name), nested_attribute(2, attributes)])
}
