//! Kills the processes inside the boundaries of jobs, and reports outside processes that use their files.
//!
//! A pool's hooks and probes also run here, because their leftovers are killed in the same way. The types for deadlines
//! and evidence are shared by all cleaning steps.

mod blocking;
mod boundary;
pub(crate) mod command;
mod control;
mod evidence;
mod open_files;
mod output;
mod outsiders;
mod stop;
mod target;

pub(crate) use blocking::spawn_blocking_in_span;
pub(crate) use boundary::{ProcessSearchScope, accept_lost_boundaries};
pub(crate) use control::{Backoff, StepControl, StepError, log_and_continue};
pub(crate) use evidence::{MAX_EVIDENCE_BYTES, StepEvidence, StepTally, truncate, with_output};
pub(crate) use open_files::{find_open_files, kept_files_record};
pub(crate) use outsiders::{OutsideProcesses, find_outside_processes, report_bystanders};
pub(crate) use stop::{end_job_processes, grace_within, kill_remaining_processes, stop, stop_lease};
pub(crate) use target::Target;
pub(crate) use target::{duration_or, duration_to_proto};
