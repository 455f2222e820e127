//! Health checks, which determine whether a host and a worker are fit for the next job.
//!
//! Measurements are integers that come from the kernel or from heartbeat responses. Probes are checks that the pool's
//! owner configures. Each probe attempt has a timeout, as does the whole check, and a probe that hangs is killed and
//! named in the receipt.
//!
//! The agent only collects results. The registry compares them with the pool's thresholds.

mod attempt;
mod check;
pub(crate) mod http;
mod measure;
mod memory;
mod next_job;
pub(crate) mod placeholders;
mod probe;

pub use check::{Check, skipped};
pub(crate) use measure::Measurer;
pub use measure::measure;
pub(crate) use next_job::{check_folders, check_isolation};

#[cfg(test)]
mod tests;
