//! The public protocol: generated code, and the conversions between it and the registry.
//!
//! This is the only crate that knows both shapes. Selectors and resource names are parsed here, so that the registry
//! sees syntax trees and ids, and every other crate sees either messages or the registry's own types.
//!
//! Messages gain fields and enums gain variants from one release to the next. Build a message with `..Default::default()`, and
//! give every `match` on an enum a wildcard arm, so that your program keeps compiling.
//!
//! Never here: decisions, IO, clocks.

// Replicas use this module. Its signatures follow the registry's types, so it is not meant for client programs.
#[doc(hidden)]
pub mod convert;
pub mod execution_endpoint;
pub mod json;
pub mod mask;
pub mod name;
pub mod reasons;
pub mod selector;
pub mod state_reasons;
pub mod token;

/// The public API, `remuda.v1`.
#[allow(missing_docs, clippy::all, unreachable_pub)]
pub mod v1 {
    tonic::include_proto!("remuda.v1");
}

/// What agents serve.
pub mod agent {
    /// Executions, `remuda.agent.v1`.
    #[allow(missing_docs, clippy::all, unreachable_pub)]
    pub mod v1 {
        tonic::include_proto!("remuda.agent.v1");
    }
}

/// What replicas say to each other.
pub mod raft {
    /// Peers only, `remuda.raft.v1`.
    #[allow(missing_docs, clippy::all, unreachable_pub)]
    pub mod v1 {
        tonic::include_proto!("remuda.raft.v1");
    }
}

pub use remuda_registry::sharing::MAKE_WAY_ACTOR;

/// The descriptors of `remuda.v1` and `remuda.agent.v1` with their imports, for reflection and for JSON.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/remuda.bin"));

/// The descriptors of `remuda.raft.v1`. Never in reflection.
pub const PEER_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/peers.bin"));

/// What the secret of a visit begins with. So an agent knows that it is to ask the cluster, and a client that it holds no lease.
pub const VISIT_PREFIX: &[u8] = b"visit:";
