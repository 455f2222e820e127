//! Finds and kills the processes that jobs started under their leases.
//!
//! A pool's hooks and probes also run here, because their leftovers are found and killed in the same way. The types for
//! deadlines and evidence are shared by all cleaning steps.

mod blocking;
pub(crate) mod command;
mod control;
mod evidence;
mod output;
mod outsiders;
mod search;
mod stop;
mod strays;
mod target;

pub(crate) use blocking::spawn_blocking_in_span;
pub(crate) use control::{Backoff, StepControl, StepError, log_and_continue};
pub(crate) use evidence::{MAX_EVIDENCE_BYTES, StepEvidence, StepTally, truncate, with_output};
pub(crate) use outsiders::report_outside_processes;
pub(crate) use search::ProcessSearchScope;
pub(crate) use stop::{end_job_processes, grace_within, kill, stop, stop_lease};
pub(crate) use strays::{BYSTANDER_KEYWORD, kill_stray_processes};
pub use target::Target;
pub(crate) use target::{duration_or, duration_to_proto};
