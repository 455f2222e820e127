//! The parts that the commands for a leased worker share: forwarding input, output and signals, reading a job's output,
//! deciding the exit status, and returning the worker.

use std::ffi::{OsStr, OsString};

pub(crate) mod environment;
pub(crate) mod exit_status;
pub(crate) mod forward;
mod input;
pub(crate) mod lease_terms;
mod local_program;
pub(crate) mod output_writer;
mod raw_terminal;
pub(crate) mod reader;
pub(crate) mod relayed_signals;
pub(crate) mod terminal;
pub(crate) mod worker_return;

/// The name of the label that groups related jobs so that they share caches, unless the pool configures a different
/// label.
pub(super) const JOB_KEY_LABEL: &str = "job-key";

pub(super) fn program_name(command: &[OsString]) -> &OsStr {
    command.first().map_or(OsStr::new(""), OsString::as_os_str)
}
