//! A job's output on its way to who is attached, and then its end.
//!
//! Never here: who may attach.

use std::io;

use remuda_wire::agent::v1::{AttachExecutionResponse, ExitStatus, OutputChunk, attach_execution_response::Part};
use tokio::sync::mpsc;
use tonic::Status;

use super::{blocking, execution_state, lost, status_of};
use crate::host::LeasePaths;
use crate::supervisor::{Changes, ExecutionState, Exit, Reader, Stream};

mod limits {
    /// Bytes of one part of the output: many, so that large outputs are fast, and well below the 4 MiB that gRPC's receivers
    /// take.
    pub(super) const CHUNK: usize = 256 << 10;
    /// Rounds of reading before it is asked whether the job has ended: some of its processes may write for ever.
    pub(super) const ROUNDS: u32 = 64;
}

/// Sends output from these offsets on until the job has ended and all of it is sent; then how it ended, or none when
/// what it left was removed meanwhile.
pub(super) async fn send_output(
    lease: &LeasePaths,
    stdout: u64,
    stderr: u64,
    parts: &mpsc::Sender<Result<AttachExecutionResponse, Status>>,
) -> Result<Option<ExitStatus>, Status> {
    let changes = Changes::of(lease);
    let mut readers = (Reader::new(lease, Stream::Stdout, stdout), Reader::new(lease, Stream::Stderr, stderr));
    loop {
        // Asked before the output is read: what had ended by now has written all that it ever will.
        let state = execution_state(lease).await?;
        let mut is_all = false;
        for _ in 0..limits::ROUNDS {
            let (after, stdout, stderr) = read(readers).await?;
            readers = after;
            is_all = stdout.is_none() && stderr.is_none();
            if is_all {
                break;
            }
            // In turn: neither waits for the end of the other.
            for part in [stdout.map(Part::Stdout), stderr.map(Part::Stderr)].into_iter().flatten() {
                send(parts, part).await;
            }
        }
        match state {
            // What the job left in the background may go on writing.
            ExecutionState::Ended(exit) if is_all || has_sent_all(&readers, &exit) => {
                send_missing(&readers, &exit, parts).await;
                return Ok(Some(status_of(&exit)));
            }
            ExecutionState::Running { .. } if is_all => {
                changes.next().await;
            }
            ExecutionState::Lost { why } if is_all => return Err(lost(&why)),
            ExecutionState::None if is_all => return Ok(None),
            _ => {}
        }
    }
}

/// Whether all is sent that there was at the job's end.
fn has_sent_all((stdout, stderr): &(Reader, Reader), exit: &Exit) -> bool {
    stdout.offset() >= exit.stdout_bytes && stderr.offset() >= exit.stderr_bytes
}

/// What was lost at the end is followed by nothing that would show it.
async fn send_missing(
    (stdout, stderr): &(Reader, Reader),
    exit: &Exit,
    parts: &mpsc::Sender<Result<AttachExecutionResponse, Status>>,
) {
    let missing = |reader: &Reader, end| (reader.offset() < end).then(|| OutputChunk { offset: end, data: Vec::new() });
    let stdout = missing(stdout, exit.stdout_bytes).map(Part::Stdout);
    let stderr = missing(stderr, exit.stderr_bytes).map(Part::Stderr);
    for part in [stdout, stderr].into_iter().flatten() {
        send(parts, part).await;
    }
}

async fn send(parts: &mpsc::Sender<Result<AttachExecutionResponse, Status>>, part: Part) {
    // When the reader has gone, the task that called this is dropped at its next wait.
    let _ = parts.send(Ok(AttachExecutionResponse { part: Some(part) })).await;
}

/// The next bytes of each stream.
async fn read(
    (mut stdout, mut stderr): (Reader, Reader),
) -> Result<((Reader, Reader), Option<OutputChunk>, Option<OutputChunk>), Status> {
    let chunk = |reader: &mut Reader| {
        let chunk = reader.next(limits::CHUNK)?;
        io::Result::Ok(chunk.map(|chunk| OutputChunk { offset: chunk.offset, data: chunk.data }))
    };
    blocking(move || {
        let (out, err) = (chunk(&mut stdout)?, chunk(&mut stderr)?);
        Ok(((stdout, stderr), out, err))
    })
    .await
}
