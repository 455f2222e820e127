//! The Rust client for Remuda, a Raft-replicated registry of reusable workers.
//!
//! Lease a worker, use it and return it to its pool:
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//! use remuda_client::{Acquire, Client};
//!
//! let client = Client::new(["127.0.0.1:7400", "127.0.0.1:7410", "127.0.0.1:7420"])?;
//! let request = Acquire::new("pools/default", "build-17".parse()?).wait(Duration::from_secs(30));
//! let lease = client.acquire(&request).await?;
//! println!("working on {}", lease.worker());
//! client.return_worker_to_pool(lease.worker(), lease.job()).await?;
//! # Ok(())
//! # }
//! ```
//!
//! The client finds the leader, retries calls safely when replicas fail, renews its leases in the background, and
//! resumes broken watches where they left off. It needs a Tokio runtime.
//!
//! # Main types
//!
//! | Type | Purpose |
//! |---|---|
//! | [`Client`] | A connection to a cluster. Use [`ClientBuilder`] for TLS and access tokens, or a saved [`Login`]. |
//! | [`Acquire`] | A request to lease a worker. |
//! | [`Lease`] | A leased worker, with its current [`LeaseStatus`]. Its [`LeaseKey`] lets another process use it. |
//! | [`ReturnOptions`] | The options of [`Client::return_worker_by_job`], which returns a worker without its lease. |
//! | [`Execution`](execution::Execution) | A command on a leased worker, with its input and output. |
//! | [`WatchStream`] | The cluster's events from a [`WatchStart`] on, delivered as [`WatchItem`]s. |
//! | [`Error`] | A failed call. Its [`Outcome`] tells whether the call may have taken effect. |
//!
//! # Other calls
//!
//! [`Client::request`], [`Client::write`] and [`Client::list`] send any request in [`wire::v1`], and [`CallOptions`]
//! changes their timeouts. To make thousands of calls per second, send them over a shared stream with
//! [`Client::streamed`]. Most programs do not need [`endpoints`] and [`pipe`], on which these methods are built.
//!
//! # Compatibility
//!
//! The messages and enums in [`wire`] grow with the protocol. Build messages with `..Default::default()`, and give
//! every `match` on an enum a wildcard arm, so that your program keeps compiling with later releases.
//!
//! This crate does not depend on the server's storage or Raft code.

/// Includes the manual's client page, so that its examples are compiled as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guides/rust.md")]
struct ManualDoctests;

mod acquire;
mod agent;
mod backoff;
mod builder;
mod client;
mod clock;
mod confidentiality;
mod connections;
pub mod endpoints;
mod error;
pub mod execution;
mod identity;
pub mod jobs;
mod lease;
mod login;
mod name;
mod pages;
pub mod pipe;
mod probe;
mod reachability;
mod requests;
mod retry;
mod returning;
mod route;
mod rpc;
mod signal;
mod streams;
mod token;
mod watch;

pub use acquire::Acquire;
pub use backoff::Backoff;
pub use builder::ClientBuilder;
pub use client::{Client, check_feature_level};
pub use clock::BootInstant;
pub use confidentiality::transport_is_private;
pub use connections::Purpose;
pub use error::{DOMAIN, Error, Outcome, Violation, reason};
pub use lease::{Ended, Lease, LeaseKey, LeaseStatus, Secret, safe_lease_deadline};
pub use login::Login;
pub use name::{JobId, WorkerId};
pub use pages::Pages;
pub use remuda_wire as wire;
pub use remuda_wire::token::AccessToken;
pub use retry::{Attempt, CallOptions, CallResponse, HasHeader};
pub use returning::{JobReport, ReturnOptions, ReturnedWorker, WorkerReturnError, is_own_deferred_return};
pub use rpc::{Call, Paged, Write};
pub use signal::worker_signal_number;
pub use token::with_access_token;
pub use watch::{WatchItem, WatchOptions, WatchStart, WatchStream};
