//! Remuda's connection layer: TLS, and the multiplexing of many small calls over one connection.
//!
//! ```text
//!   files.rs ─ loads and reloads certificates ─┬─> listen.rs  accepts connections: TLS, plaintext, or both
//!                                              └─> dial.rs    opens connections: trusting a CA or a pinned certificate
//!   pem_file.rs      parses certificates and keys, from the sections that pem.rs finds
//!   proxy.rs         opens tunnels through an HTTP proxy
//!   web_proxy.rs     chooses the proxy for requests to web servers
//!   resolve.rs       resolves host names, and remembers their addresses for DNS outages
//!   calls.rs         many calls over one stream: the client side, with the server side in calls/server.rs
//!   coalesced.rs     wraps a connection to make fewer and larger writes
//!   custom.rs        makes channels from connections that the caller opens
//!   chunks.rs        makes a connection from streams of messages
//!   paced.rs         carries an agent's callback without filling the queues of routers
//!   joint_tasks.rs   runs a connection and its calls as one task
//!   make.rs          creates and describes certificates, with the feature `make`
//! ```
//!
//! | connection | the server presents | the client presents |
//! |---|---|---|
//! | client or agent to a replica | a certificate for the replica's host | nothing |
//! | replica to replica | a certificate with the name that all replicas share | the same |
//! | lease holder to an agent | a self-signed certificate whose fingerprint is in the lease | nothing |
//!
//! The shared name proves that a replica belongs to the cluster, but not which one it is, so a replica can have any
//! address. The receiver learns that from the cluster, replica and store ids in each request.
//!
//! This crate replaces tonic's TLS support for two reasons. Tonic never reloads certificates, and it reports a rejected
//! certificate in a way that leaves the client unsure whether its call took effect.
//!
//! This crate does not handle authorization or read settings.
//!
//! # Invariants
//! * TLS sessions are never resumed, so each connection is verified against the CAs trusted when it begins.
//! * Plaintext is used instead of TLS only where that is allowed, and never after a certificate was rejected.

pub mod calls;
mod chunks;
mod coalesced;
mod custom;
mod dial;
mod error_messages;
mod files;
mod joint_tasks;
mod listen;
#[cfg(feature = "make")]
pub mod make;
mod metrics;
pub mod paced;
mod pem;
mod pem_file;
mod proxy;
mod resolve;
#[cfg(all(test, feature = "make"))]
mod tests;
mod web_proxy;

use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;

pub use chunks::join_chunks;
pub use coalesced::CoalescedWrites;
pub use custom::{ByteStream, connect_with};
pub use dial::{
    DialError, Dialer, connect, connect_plain, connect_through, connect_with_guard, full_port, tls_mismatch,
};
pub use files::RELOAD_INTERVAL;
pub use joint_tasks::{JointTasks, own_task};
pub use listen::{Acceptor, CANCELLED_CALLS, Connection, Protocol, incoming};
pub use metrics::metrics_response;
pub use proxy::{InvalidProxyUrl, Proxy, ProxyUrl};
pub use resolve::{resolve, resolve_in_background};
pub use web_proxy::web_proxy_for;

/// The default DNS name that the certificates of all replicas in a cluster share.
pub const REPLICA_NAME: &str = "replica.remuda.internal";
/// The DNS name in the certificates of agents. It is never verified, but some libraries require a name.
pub(crate) const AGENT_NAME: &str = "agent.remuda.internal";
/// The response header in which a replica lists the client endpoints of all replicas, separated by commas.
pub const REPLICAS_HEADER: &str = "remuda-replicas";

/// A human-readable error about a certificate or key that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(pub(crate) String);

/// The files with a replica's certificate and key, and the criteria for trusting other replicas.
#[derive(Debug, Clone)]
pub struct ReplicaFiles {
    /// The file with the replica's certificate and any intermediate certificates.
    pub cert: PathBuf,
    /// The file with the replica's private key.
    pub key: PathBuf,
    /// The file with the CAs that sign the certificates of replicas.
    pub ca: PathBuf,
    /// The DNS name that every replica's certificate must have.
    pub name: String,
}

/// The message sent to a client that speaks plaintext to a TLS-only port.
pub(crate) const TLS_ONLY_MESSAGE: &str = "this port takes TLS only: clients and agents need the cluster's CA (--ca, \
                                   REMUDA_CACERT, the setting `ca`), replicas the section `[tls]`";

/// The text with which a full port refuses a connection. The port's limit follows it.
pub(crate) const FULL_PORT_MESSAGE: &str = "the client port has reached its connection limit of ";

/// The SHA-256 hash of a certificate, which is used to trust it without a CA.
pub type Fingerprint = [u8; 32];

/// Returns `true` if `name` is valid as the name shared by all replicas. It must be a DNS name with a dot, so that it
/// does not match a host by accident.
pub fn is_replica_name(name: &str) -> bool {
    name.contains('.') && matches!(ServerName::try_from(name), Ok(ServerName::DnsName(_)))
}

/// Returns the cryptography provider for all connections. It is always passed explicitly, because rustls has no default
/// when a program links two providers.
#[expect(deprecated, reason = "the other provider has post-quantum key exchange, and minutes of C to compile")]
pub fn provider() -> Arc<CryptoProvider> {
    static CRYPTO_PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));
    Arc::clone(&CRYPTO_PROVIDER)
}
