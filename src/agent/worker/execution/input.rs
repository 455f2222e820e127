//! Delivers chunks of input from a caller to a job.
//!
//! A call returns only when some of its bytes have been accepted, or after a timeout. A caller therefore does not have
//! to resend the same bytes repeatedly to a slow job, and chunks may arrive out of order.

use std::io;
use std::time::Duration;

use remuda_wire::agent::v1::{WriteInputRequest, WriteInputResponse};

use crate::host::LeasePaths;
use crate::supervisor;
use crate::supervisor::ExecutionState;

/// How long a call waits for the job to accept input. This is well below the client's own timeout.
pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The initial interval between checks for space in a job's input buffer. The interval then grows, so that a job that
/// does not read costs little. Once the job reads again, the buffered input lasts until the next check.
pub(super) const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The result of offering a chunk of input to a job.
#[derive(Debug)]
pub(super) struct InputWriteResult {
    pub(super) response: WriteInputResponse,
    /// Whether the call should wait and retry, because nothing was accepted but the job may still read.
    pub(super) should_wait: bool,
}

/// Writes as much of the input as fits. Returns `None` if the command was never started.
pub(super) fn try_write_input(lease: &LeasePaths, request: &WriteInputRequest) -> io::Result<Option<InputWriteResult>> {
    let end_offset = request.offset.saturating_add(request.data.len() as u64);
    let (accepted, should_wait) = match supervisor::execution_state(lease)? {
        ExecutionState::None => return Ok(None),
        ExecutionState::Running { .. } => {
            let accepted = supervisor::write_input(lease, request.offset, &request.data, request.end)?;
            let untaken = accepted < end_offset && accepted <= request.offset;
            (accepted, untaken && !supervisor::input_has_ended(lease)?)
        }
        // The job will never read this input. Report it as accepted, so that the writer does not wait.
        ExecutionState::Ended(_) | ExecutionState::Lost { .. } => {
            (supervisor::write_input(lease, 0, &[], false)?.max(end_offset), false)
        }
    };
    let response = WriteInputResponse { accepted, read: supervisor::has_read_input(lease)? };
    Ok(Some(InputWriteResult { response, should_wait }))
}
