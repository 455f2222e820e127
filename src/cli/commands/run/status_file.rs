//! Writes the file for `remuda run --status-file`, which tells programs how the job ended or why it did not run. Exit
//! status 125 alone does not say why.
//!
//! ```text
//! {"exitStatus":125,"failure":{"message":"..","reason":"NO_AVAILABLE_WORKER","status":5},
//!  "job":"build-17","jobStatus":null,..}
//! ```
//!
//! # Invariants
//!
//! * The file is empty until the run ends, so that an older report cannot be mistaken for this one.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use remuda_wire::agent::v1::OutOfMemory;
use serde_json::json;

use super::exit_status::EXIT_REMUDA_FAILED;
use crate::error::{self, Failure};

/// The facts about a run that are collected for the status file.
#[derive(Debug, Default)]
pub(super) struct StatusReport {
    file: Option<File>,
    /// The job's name.
    pub(super) job: Option<String>,
    /// The worker that was leased for the job.
    pub(super) worker: Option<String>,
    /// The job's own exit status, if known.
    pub(super) job_status: Option<u8>,
    /// The reason why the command could not be started on the worker.
    pub(super) not_started: Option<String>,
    /// The job's processes that the kernel killed for lack of memory, if any.
    pub(super) out_of_memory: Option<OutOfMemory>,
}

impl StatusReport {
    /// Creates or truncates the status file, if a path is given.
    pub(super) fn create(path: Option<&Path>) -> Result<Self, Failure> {
        let open = |path: &Path| {
            File::create(path).map_err(|error| Failure::other(format!("cannot write {}: {error}", path.display())))
        };
        Ok(Self { file: path.map(open).transpose()?, ..Self::default() })
    }

    /// Writes the outcome of the run to the status file, if there is one.
    pub(super) fn write(self, result: &Result<u8, Failure>) -> Result<(), Failure> {
        let Some(mut file) = self.file else { return Ok(()) };
        let failure = match result {
            Err(failure) => {
                Some(json!({ "reason": failure.reason(), "status": failure.status(), "message": failure.message() }))
            }
            Ok(_) => self.not_started.map(
                |why| json!({ "reason": null, "status": error::EXIT_OTHER, "message": format!("not started: {why}") }),
            ),
        };
        let mut text = json!({
            "exitStatus": result.as_ref().copied().unwrap_or(EXIT_REMUDA_FAILED),
            "job": self.job,
            "worker": self.worker,
            "jobStatus": self.job_status,
            "failure": failure,
        });
        if let Some(OutOfMemory { kills, limit_bytes }) = self.out_of_memory {
            text["outOfMemory"] = json!({ "kills": kills, "limitBytes": (limit_bytes > 0).then_some(limit_bytes) });
        }
        let written = file.write_all(format!("{text}\n").as_bytes());
        written.map_err(|error| Failure::other(format!("cannot write the status file: {error}")))
    }
}
