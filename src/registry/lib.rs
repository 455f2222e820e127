//! The registry, Remuda's deterministic state machine of pools, workers and leases.
//!
//! A pool leases workers to jobs. Every write is a [`Command`], and each log entry carries a [`Frame`] of commands.
//! [`apply()`] applies one frame to a [`State`], answers each command with an [`Outcome`] or a [`Refusal`], and emits
//! [`Event`]s. [`due()`] computes the commands whose deadlines have passed. Only two other functions change a state:
//! [`apply_membership()`] applies Raft's membership entries, and [`NewCluster::renew_at`] starts a new cluster from the
//! state of a lost one.
//!
//! ```text
//!   Frame ──apply──> State ──take_changes──> rows for durable storage
//!             │        └──due──> Vec<Command>   (the leader proposes them; apply validates them again)
//!             └──> results for the callers, events for the watchers
//! ```
//!
//! This crate must not use clocks, randomness, IO or async code, and no decision may depend on hash order or floating
//! point.
//!
//! # Invariants
//!
//! * The same frames at the same revisions produce the same state, digest, results and events on every machine.
//! * A refused command leaves every table unchanged.

mod apply;
pub mod command;
mod due;
pub mod event;
pub mod frame;
pub mod id;
pub mod limits;
mod model;
pub mod needs;
pub mod outcome;
pub mod refusal;
mod scheduling;
mod store;
pub mod time;
pub mod violation;

// These are the released paths of the modules.
pub use model::{
    account, agent, failure_policy, group, health, host, job, lease, lineage, plan, pool, request, statistics, worker,
};
pub use scheduling::cache_resets::RESET_CACHES_LABEL;
pub use scheduling::{affinity as warm, capacity, queue, selector, sharing, waiter};
pub use store::{digest, row, state, view};

pub use apply::{Applied, ClockBehind, NewCluster, apply, apply_membership};
pub use command::Command;
pub use due::{due, has_deadline};
pub use event::{Event, EventKind};
pub use frame::{EncodedRequests, Frame, Request, RequestMark};
pub use id::{
    AccountId, AgentId, ClientId, ClusterId, Identity, JobId, PoolId, ReceiptDigest, ReplicaId, RequestId, Revision,
    SecretHash, SessionId, Token, WaiterId, WorkerId,
};
pub use model::activity::JobTotals;
pub use model::handover::Handover;
pub use outcome::Outcome;
pub use refusal::{Refusal, RefusalCode};
pub use scheduling::demand::{DemandSnapshot, HostDemand, HostShape};
pub use scheduling::hosts::HostUsage;
pub use store::changes::Changes;
pub use store::digest::Digest;
pub use store::index::ClassSet;
pub use store::job_index::EndedJobFilter;
pub use store::load::StateLoader;
pub use store::state::{LoadError, State};
pub use time::{LogTime, Millis};
