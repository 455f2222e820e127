//! Newtypes for IDs, so that the compiler prevents mistakes such as using a run token as a session ID.
//!
//! String IDs hold an `Arc<str>`, so they are cheap to clone. The `wire` crate validates their syntax; here they are
//! opaque and ordered by their bytes.
//!
//! # Invariants
//!
//! * All tokens come from one counter, so the epochs and runs of a worker are totally ordered.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use serde::de::{Deserializer, Error, Visitor};
use serde::{Deserialize, Serialize};

/// Deserializes a string directly into an `Arc<str>`. Serde would allocate a `String` first, and every command and row
/// contains several.
pub(crate) fn deserialize_arc_str<'de, D: Deserializer<'de>>(from: D) -> Result<Arc<str>, D::Error> {
    struct ArcStrVisitor;

    impl Visitor<'_> for ArcStrVisitor {
        type Value = Arc<str>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a text")
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<Arc<str>, E> {
            Ok(text.into())
        }
    }

    from.deserialize_str(ArcStrVisitor)
}

/// Compares two strings for equality, checking the pointers first because rows and commands usually share their names.
#[inline]
fn arc_str_eq(one: &Arc<str>, other: &Arc<str>) -> bool {
    Arc::ptr_eq(one, other) || **one == **other
}

/// Orders two strings, checking the pointers first.
#[inline]
fn arc_str_cmp(one: &Arc<str>, other: &Arc<str>) -> Ordering {
    if Arc::ptr_eq(one, other) { Ordering::Equal } else { one.cmp(other) }
}

macro_rules! text_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Eq, Serialize, Deserialize)]
        pub struct $name(#[serde(deserialize_with = "deserialize_arc_str")] pub Arc<str>);

        impl PartialEq for $name {
            #[inline]
            fn eq(&self, other: &Self) -> bool {
                arc_str_eq(&self.0, &other.0)
            }
        }

        impl PartialOrd for $name {
            #[inline]
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl Ord for $name {
            #[inline]
            fn cmp(&self, other: &Self) -> Ordering {
                arc_str_cmp(&self.0, &other.0)
            }
        }

        impl Hash for $name {
            fn hash<H: Hasher>(&self, to: &mut H) {
                self.0.hash(to);
            }
        }

        impl $name {
            /// Returns the ID as a string.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                Self(Arc::from(text))
            }
        }

        impl From<String> for $name {
            fn from(text: String) -> Self {
                Self(Arc::from(text))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

macro_rules! hash_id {
    ($(#[$doc:meta])* $name:ident, $size:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        pub struct $name(pub [u8; $size]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }
    };
}

text_id! {
    /// A pool's name, for example `ci`.
    PoolId
}
text_id! {
    /// An account's name, for example `ci-bot`.
    AccountId
}
text_id! {
    /// An agent's persistent ID, which the agent generates and keeps in its state directory.
    AgentId
}
text_id! {
    /// The ID of a job, chosen by the client.
    JobId
}
text_id! {
    /// The ID of one running client library instance, which is the first part of its request IDs.
    ClientId
}
text_id! {
    /// The cluster's random ID, set by the bootstrap command.
    ClusterId
}
number_id! {
    /// A position in the Raft log, which identifies the entry that made a change.
    Revision
}
number_id! {
    /// A fencing token: an increasing number that identifies a lease (where it is called the epoch) or a cleaning run,
    /// so that stale requests can be refused. Zero means that there is none yet.
    Token
}
number_id! {
    /// The ID of an agent's session, which lasts from `OpenSession` to `EndSession`. It comes from the same counter as
    /// fencing tokens.
    SessionId
}
number_id! {
    /// The ID of a queued acquire request. It comes from the same counter as fencing tokens, so older requests have
    /// lower IDs.
    WaiterId
}
number_id! {
    /// A replica's number in the cluster.
    ReplicaId
}
hash_id! {
    /// The first 16 bytes of the BLAKE3 hash of a cleaning receipt as encoded in the log.
    ReceiptDigest, 16
}

impl ReceiptDigest {
    /// Computes the digest of an encoded cleaning receipt, prefixed with the format version.
    pub(crate) fn of(bytes: &[u8]) -> Self {
        let hash = blake3::Hasher::new().update(&[crate::store::row::FORMAT]).update(bytes).finalize();
        Self(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
    }

    /// Returns the first eight bytes of the digest, which are enough to distinguish different receipts for one cleaning
    /// run.
    pub fn first_half(&self) -> u64 {
        u64::from_be_bytes(*self.0.first_chunk().expect("a 16-byte value has an 8-byte prefix"))
    }
}

hash_id! {
    /// The SHA-256 hash of a secret. The registry never sees the secret itself.
    SecretHash, 32
}
hash_id! {
    /// A hash that detects the reuse of a request ID for a different request. It covers the method, the caller, the
    /// retry deadline (`not_after`) and the fields that determine the request's effect.
    Identity, 16
}

/// A worker's full name: `pools/<pool>/workers/<name>`.
#[derive(Debug, Clone, Eq, Serialize, Deserialize)]
pub struct WorkerId {
    /// The pool that the worker belongs to, which never changes.
    pub pool: PoolId,
    /// The worker's name within its pool.
    #[serde(deserialize_with = "deserialize_arc_str")]
    pub name: Arc<str>,
}

impl WorkerId {
    /// Creates the ID of the worker `name` in `pool`.
    pub fn new(pool: impl Into<PoolId>, name: impl Into<Arc<str>>) -> Self {
        Self { pool: pool.into(), name: name.into() }
    }
}

impl PartialEq for WorkerId {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        arc_str_eq(&self.name, &other.name) && self.pool == other.pool
    }
}

impl PartialOrd for WorkerId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for WorkerId {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.pool.cmp(&other.pool).then_with(|| arc_str_cmp(&self.name, &other.name))
    }
}

impl Hash for WorkerId {
    fn hash<H: Hasher>(&self, to: &mut H) {
        self.pool.hash(to);
        self.name.hash(to);
    }
}

impl fmt::Display for WorkerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.pool, self.name)
    }
}

/// A client-chosen ID by which the registry recognizes a retried request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RequestId {
    /// An ID from a client library that numbers its requests.
    Numbered {
        /// The ID of the client library instance.
        client: ClientId,
        /// The request's sequence number, which the client never reuses.
        seq: u64,
    },
    /// An arbitrary string ID. The request's response is kept for retries until its `not_after` time.
    Named(Arc<str>),
}

impl RequestId {
    /// The start of the IDs that stand for a job. A client cannot choose such an ID, because it contains a space.
    const JOB_PREFIX: &str = "job ";

    /// Returns the ID of an acquire that has none of its own. `digest` identifies its account, job and workers.
    pub fn of_job(digest: impl fmt::Display) -> Self {
        Self::Named(format!("{}{digest}", Self::JOB_PREFIX).into())
    }

    /// Returns `true` if the ID comes from [`Self::of_job`].
    pub fn is_of_job(&self) -> bool {
        matches!(self, Self::Named(name) if name.starts_with(Self::JOB_PREFIX))
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Numbered { client, seq } => write!(f, "{client}#{seq}"),
            Self::Named(name) => f.write_str(name),
        }
    }
}
