//! Remuda's public protocol: the generated protobuf code, and conversions to and from the registry's types.
//!
//! This crate converts between the two representations. It also parses selectors and resource names,
//! so the registry deals only with syntax trees and IDs. Its module `pool_settings` fills in the defaults of a pool,
//! including its cleaning plan. It performs no I/O and reads no clocks.
//!
//! Messages gain fields and enums gain variants from one release to the next. Build a message with
//! `..Default::default()`, and give every `match` on an enum a wildcard arm, so that your program keeps compiling.

// Replicas use this module. Its signatures follow the registry's types, so it is not meant for client programs.
#[doc(hidden)]
pub mod convert;
pub mod enter;
pub mod execution_endpoint;
pub mod health_checks;
pub mod image;
pub mod json;
pub mod mask;
pub mod name;
#[doc(hidden)]
pub mod placeholders;
mod pool_settings;
pub mod reasons;
#[doc(hidden)]
pub mod redact;
#[doc(hidden)]
pub mod release;
pub mod selector;
pub mod share;
pub mod state_reasons;
pub mod token;
pub mod variables;
#[doc(hidden)]
pub mod waiting;

/// The public API, `remuda.v1`.
#[allow(missing_docs, clippy::all, unreachable_pub)]
pub mod v1 {
    tonic::include_proto!("remuda.v1");
}

/// The gRPC services that agents provide.
pub mod agent {
    /// The agent API for running commands on a worker, `remuda.agent.v1`.
    #[allow(missing_docs, clippy::all, unreachable_pub)]
    pub mod v1 {
        tonic::include_proto!("remuda.agent.v1");
    }
}

/// The protocol that replicas use to communicate with each other.
pub mod raft {
    /// The internal Raft API between replicas, `remuda.raft.v1`.
    #[allow(missing_docs, clippy::all, unreachable_pub)]
    pub mod v1 {
        tonic::include_proto!("remuda.raft.v1");
    }
}

#[doc(hidden)]
pub use remuda_registry::RESET_CACHES_LABEL;
pub use remuda_registry::lease::{LOCAL_COMMAND_LABEL, REMOTE_COMMAND_LABEL};
pub use remuda_registry::limits::{CLASSES_PER_LARGE_POOL_MAX, FEATURE_LEVEL_MIN, UNREAD_RESULTS_MAX};
pub use remuda_registry::sharing::MAKE_WAY_ACTOR;
pub use remuda_registry::warm::PREVIOUS_WORKER_LABEL;
#[doc(hidden)]
pub use remuda_registry::{
    job::REPLACES_LEASE_LABEL, plan::CALLBACK_CHECK, plan::FOLDERS_CHECK, plan::ISOLATION_CHECK,
    plan::OUTSIDE_PROCESSES_STEP,
};

/// The encoded descriptors of `remuda.v1`, `remuda.agent.v1` and their imports, used for gRPC reflection and JSON
/// conversion.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/remuda.bin"));

/// The encoded descriptors of `remuda.raft.v1`. They are not exposed through gRPC reflection.
pub const PEER_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/peers.bin"));

/// The prefix of the secret for a visit, which gives an account access to a job without its lease. The prefix tells the
/// agent to verify the secret with the cluster, and tells the client that it does not hold a lease.
pub const VISIT_PREFIX: &[u8] = b"visit:";

/// The reason of a return that waits for a command under `remuda enter` to exit.
pub const JOB_RUNNING: &str = "JOB_RUNNING";

/// The start of the evidence of a cleaning step that has passed, but could not see everything that the job did.
pub const NOT_COVERED: &str = "not covered: ";
