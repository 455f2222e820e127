//! The registry, Remuda's deterministic state machine of pools, workers and leases.
//!
//! A pool leases workers to jobs. Every write is a [`Command`], and each log entry carries a [`Frame`] of commands.
//! [`apply()`] applies one frame to a [`State`], answers each command with an [`Outcome`] or a [`Refusal`], and emits
//! [`Event`]s. [`due()`] computes the commands whose deadlines have passed. Only two other functions change a state:
//! [`apply_membership()`] applies Raft's membership entries, and [`renew()`] starts a new cluster from the state of a
//! lost one.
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

pub mod account;
pub mod agent;
mod apply;
pub mod capacity;
mod changes;
mod check;
mod chunks;
mod codec;
mod cold;
pub mod command;
pub mod digest;
mod due;
mod ends;
pub mod event;
pub mod failure_policy;
pub mod frame;
pub mod group;
pub mod health;
pub mod id;
mod index;
pub mod job;
pub mod lease;
pub mod limits;
pub mod lineage;
mod load;
pub mod needs;
pub mod outcome;
mod outcomes;
pub mod plan;
pub mod pool;
pub mod queue;
pub mod refusal;
pub mod request;
pub mod row;
pub mod selector;
pub mod sharing;
mod slots;
pub mod state;
pub mod statistics;
mod table;
pub mod time;
pub mod view;
pub mod violation;
pub mod waiter;
pub mod warm;
pub mod worker;

pub use apply::{Applied, ClockBehind, NewCluster, apply, apply_membership, renew};
pub use changes::Changes;
pub use command::Command;
pub use digest::Digest;
pub use due::{due, has_deadline};
pub use event::{Event, Fact};
pub use frame::{EncodedRequests, Frame, Request, RequestMark};
pub use id::{
    AccountId, AgentId, ClientId, ClusterId, Identity, JobId, PoolId, ReceiptDigest, ReplicaId, RequestId, Revision,
    SecretHash, SessionId, Token, WaiterId, WorkerId,
};
pub use load::StateLoader;
pub use outcome::Outcome;
pub use refusal::{Refusal, RefusalCode};
pub use state::{LoadError, State};
pub use time::{LogTime, Millis};
