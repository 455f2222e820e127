//! Remuda's connections: TLS, and how many small calls share a connection.
//!
//! ```text
//!   files.rs ─ read, and read again when they change ─┬─> listen.rs  a port: TLS, plain text, or both
//!                                                     └─> dial.rs    a connection: to whom a CA vouches for, or to one certificate
//!   content.rs       the certificates and the key in a file: pem.rs finds them, forms.rs says what it is otherwise
//!   calls.rs         many calls over one stream: the caller's half, and in calls/server.rs the other
//!   coalesced.rs     around a connection: fewer and larger writes
//!   joint_tasks.rs   runs a connection and its calls as one task
//!   make.rs          makes and describes certificates, with the feature `make`
//! ```
//!
//! | connection | the server shows | the client shows |
//! |---|---|---|
//! | client or agent to a replica | a certificate for the replica's host | nothing |
//! | replica to replica | a certificate with the name of all replicas | the same |
//! | lease holder to an agent | a certificate of its own, whose fingerprint the lease names | nothing |
//!
//! Invariants
//! * No session is resumed: each connection is verified by what is trusted at its beginning.
//! * Plain text takes the place of TLS only where it was allowed, and never after a certificate was refused.
//!
//! Never here: who may do what; settings.

pub mod calls;
mod coalesced;
mod content;
mod dial;
mod files;
mod forms;
mod joint_tasks;
mod listen;
#[cfg(feature = "make")]
pub mod make;
mod pem;
#[cfg(all(test, feature = "make"))]
mod tests;
mod words;

use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;

pub use coalesced::CoalescedWrites;
pub use dial::{DialError, Dialer, connect, connect_with_guard, misfit};
pub use joint_tasks::{JointTasks, own_task};
pub use listen::{CANCELLED_CALLS, Connection, Door, Protocol, incoming};

/// The name that the certificates of all replicas of a cluster have, unless its settings say another.
pub const REPLICA_NAME: &str = "replica.remuda.internal";
/// The name in the certificates of agents. Nobody checks it; some libraries want one.
pub const AGENT_NAME: &str = "agent.remuda.internal";

/// Certificates or keys that cannot be used, in words for people.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(pub(crate) String);

/// Where the certificate of a replica is, and who is trusted to be another one.
#[derive(Debug, Clone)]
pub struct ReplicaFiles {
    /// Its certificate, and those between it and the CA.
    pub cert: PathBuf,
    /// Its key.
    pub key: PathBuf,
    /// The CAs that sign replicas.
    pub ca: PathBuf,
    /// The name that every replica's certificate has.
    pub name: String,
}

/// What clients are told who speak plain text to a port that takes TLS only.
pub(crate) const TLS_ONLY: &str = "this port takes TLS only: clients and agents need the cluster's CA (--ca, REMUDA_CACERT, the \
                                   setting `ca`), replicas the section `[tls]`";

/// The SHA-256 of a certificate, by which it is trusted without a CA.
pub type Fingerprint = [u8; 32];

/// Whether `name` can be the name of all replicas: a DNS name with a dot, so that it is no host's by accident.
pub fn is_replica_name(name: &str) -> bool {
    name.contains('.') && matches!(ServerName::try_from(name), Ok(ServerName::DnsName(_)))
}

/// The cryptography of all connections. It is named each time, since rustls has no default where a program links two.
#[expect(deprecated, reason = "the other provider has post-quantum key exchange, and minutes of C to compile")]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));
    Arc::clone(&PROVIDER)
}
