//! The autoscaling engine behind `remuda runners`, which runs the jobs of a CI system on leased workers, one job per
//! lease.
//!
//! ```text
//!   CI server <──poll── engine ──plan──> one runner for each waiting job:
//!                                    lease ─> upload software ─> register ─> run ─> describe ─> return ─> unregister
//! ```
//!
//! The engine is an ordinary client of the cluster. `engine.rs` keeps as many runners as `plan.rs` asks for,
//! `runner/` handles the lifecycle of one runner, and each CI system in `providers/` implements `CiSystem`. Workflows
//! are interpreted by the CI system's own runner program. All runners are futures in a single task, so their shared
//! state needs no locks.
//!
//! To use the crate, create a [`Provider`], locate its [`RunnerSoftware`], and call [`Provider::run`] with an
//! implementation of [`Frontend`]. The crate reports only through `tracing`, and never prints or parses arguments.
//!
//! # Invariants
//!
//! * The CI server's token only reaches a worker if that system's runner cannot work without it.
//! * Secrets never appear on a command line.

mod engine;
mod error;
mod frontend;
mod http;
mod metrics;
mod plan;
mod providers;
mod readiness;
mod runner;
mod settings;
mod software;
mod source;
mod store;

pub use error::Error;
pub use frontend::Frontend;
pub use metrics::metrics_catalogue;
pub use providers::Provider;
pub use settings::{EngineSettings, GithubApp, ServerSettings};
pub use software::{RunnerSoftware, SoftwareFiles};
pub use source::{Limitation, RunnerProgram, ci_origin};
