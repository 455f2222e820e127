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

use remuda_wire::agent::v1::{ExitStatus, OutOfMemory};
use serde_json::json;

use crate::commands::jobs::describe_timeout;
use crate::commands::remote::exit_status::{EXIT_REMUDA_FAILED, job_exit_code};
use crate::error::{self, Failure};

/// The facts about a run that are collected for the status file.
#[derive(Debug, Default)]
pub(super) struct StatusReport {
    file: Option<File>,
    /// The job's name.
    pub(super) job: Option<String>,
    /// The worker that was leased for the job.
    pub(super) worker: Option<String>,
    /// How the job's command ended, if that is known.
    pub(super) exit: Option<ExitStatus>,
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
        let job_status = self.exit.as_ref().filter(|exit| exit.exceeded_timeout.is_none()).and_then(job_exit_code);
        let exit = self.exit.unwrap_or_default();

        let failure = match result {
            Err(failure) => {
                Some(json!({ "reason": failure.reason(), "status": failure.status(), "message": failure.message() }))
            }
            Ok(status) => match describe_timeout(&exit) {
                Some(message) => Some(json!({ "reason": "JOB_TIMED_OUT", "status": status, "message": message })),
                None if exit.failure.is_empty() => None,
                None => {
                    let message = format!("not started: {}", exit.failure);
                    Some(json!({ "reason": null, "status": error::EXIT_OTHER, "message": message }))
                }
            },
        };

        let mut text = json!({
            "exitStatus": result.as_ref().copied().unwrap_or(EXIT_REMUDA_FAILED),
            "job": self.job,
            "worker": self.worker,
            "jobStatus": job_status,
            "failure": failure,
        });
        if let Some(OutOfMemory { kills, limit_bytes }) = exit.out_of_memory {
            text["outOfMemory"] = json!({ "kills": kills, "limitBytes": (limit_bytes > 0).then_some(limit_bytes) });
        }
        if exit.output_left_open {
            text["outputLeftOpen"] = json!(true);
        }

        let written = file.write_all(format!("{text}\n").as_bytes());
        written.map_err(|error| Failure::other(format!("cannot write the status file: {error}")))
    }
}
