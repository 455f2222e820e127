//! The processes of leases: found by every kind of proof, and ended.
//!
//! Commands of a pool's, hooks and probes, run here too, since what they leave is found and ended in the same way. The
//! bounds and the evidence of a step are those of all steps.
//!
//! Never here: files; the order of steps.

pub(crate) mod command;
mod control;
mod evidence;
mod search;
mod stop;
mod strays;
mod target;

pub(crate) use control::{Backoff, Control, StepError, log_and_continue};
pub(crate) use evidence::{EVIDENCE_BYTES, Evidence, Tally, cut};
pub(crate) use search::Scope;
pub(crate) use stop::{end_job_processes, kill, stop, stop_lease};
pub(crate) use strays::end_strays;
pub use target::Target;
pub(crate) use target::{duration_or, to_wire};
