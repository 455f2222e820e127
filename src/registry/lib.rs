//! The pool registry: the pure, deterministic, synchronous domain of Remuda.
//!
//! A pool lends workers to jobs. Everything that may change is a [`Command`]; commands travel in a [`Frame`], one
//! frame per log entry, and [`apply()`] changes a [`State`] by one frame. It answers each command with an [`Outcome`] or a
//! [`Refusal`] and says what happened as [`Event`]s. What the clock demands is computed by [`due()`]. Entries with Raft's own
//! membership go through [`apply_membership()`], and [`renew()`] begins a new cluster with the state of one that is gone; nothing
//! else changes a state.
//!
//! ```text
//!   Frame ──apply──> State ──take_changes──> rows for the durable copy
//!             │        └──due──> Vec<Command>   (the leader proposes them; apply judges them again)
//!             └──> results for the callers, events for the watchers
//! ```
//!
//! Invariants
//! * The same frames at the same revisions give the same state, digest, results and events, on every machine.
//! * A refused command leaves every table as it was.
//!
//! Never here: a clock, randomness, IO, async, an order that depends on hashing, floats in decisions.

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
