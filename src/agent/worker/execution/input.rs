//! A piece of input on its way from a caller to a job.
//!
//! The caller is answered once something of it was taken. So one whose job is behind need not send the same bytes again and
//! again, and pieces may overtake each other on the way.
//!
//! Never here: who may write; where input is kept.

use std::io;
use std::time::Duration;

use remuda_wire::agent::v1::{WriteInputRequest, WriteInputResponse};

use crate::host::LeasePaths;
use crate::supervisor;
use crate::supervisor::ExecutionState;

/// For how long a caller waits here: well below the time that it gives a call.
pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Between two looks whether there is room: first, and at most. So a job that does not read costs little, and one that begins to
/// has all that waits for it until the next look.
pub(super) const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What came of a piece.
#[derive(Debug)]
pub(super) struct OfferedInput {
    pub(super) answer: WriteInputResponse,
    /// Nothing was taken, and something may be soon.
    pub(super) waits: bool,
}

/// Takes what there is room for; none if no such command was started.
pub(super) fn offer(lease: &LeasePaths, request: &WriteInputRequest) -> io::Result<Option<OfferedInput>> {
    let until = request.offset.saturating_add(request.data.len() as u64);
    let (accepted, waits) = match supervisor::execution_state(lease)? {
        ExecutionState::None => return Ok(None),
        ExecutionState::Running { .. } => {
            let accepted = supervisor::write_input(lease, request.offset, &request.data, request.end)?;
            let untaken = accepted < until && accepted <= request.offset;
            (accepted, untaken && !supervisor::input_has_ended(lease)?)
        }
        // Nobody reads it, and whoever writes on is not to wait for that.
        ExecutionState::Ended(_) | ExecutionState::Lost { .. } => {
            (supervisor::write_input(lease, 0, &[], false)?.max(until), false)
        }
    };
    let answer = WriteInputResponse { accepted, read: supervisor::has_read_input(lease)? };
    Ok(Some(OfferedInput { answer, waits }))
}
