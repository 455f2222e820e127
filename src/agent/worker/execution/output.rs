//! Streams a job's output, followed by its exit status, to an attached client.

use std::io;

use remuda_wire::agent::v1::{AttachExecutionResponse, ExitStatus, OutputChunk, attach_execution_response::Part};
use tokio::sync::mpsc;
use tonic::Status;

use super::refusal::job_lost_error;
use super::{execution_state, run_blocking_io};
use crate::host::LeasePaths;
use crate::supervisor::{Changes, ExecutionState, Exit, Reader, Stream, hides_input};

mod limits {
    /// The maximum number of bytes in one output message. It is large for throughput, but well below gRPC's default
    /// limit of 4 MiB.
    pub(super) const MAX_CHUNK_BYTES: usize = 256 << 10;
    /// The maximum number of reads between two checks of whether the job has ended. Its background processes may never
    /// stop writing.
    pub(super) const MAX_READS_PER_STATE_CHECK: u32 = 64;
}

/// Sends output from the given offsets until the job has ended and everything is sent. Returns the exit status, or
/// `None` if the job's files were removed in the meantime.
pub(super) async fn send_output(
    lease: &LeasePaths,
    stdout: u64,
    stderr: u64,
    parts: &mpsc::Sender<Result<AttachExecutionResponse, Status>>,
) -> Result<Option<ExitStatus>, Status> {
    let changes = Changes::of(lease);
    let mut readers = (Reader::new(lease, Stream::Stdout, stdout), Reader::new(lease, Stream::Stderr, stderr));
    let mut is_announced = false;
    let mut is_input_hidden = false;

    loop {
        // Check the state before reading. A command that had ended by then has written all of its output.
        let state = execution_state(lease).await?;
        if !is_announced && matches!(state, ExecutionState::Running { .. }) {
            let lease = lease.clone();
            is_announced = run_blocking_io(move || Ok(Reader::announce_client(&lease).is_ok())).await?;
        }

        if hides_input(lease) != is_input_hidden {
            is_input_hidden = !is_input_hidden;
            let part = Some(Part::Stdout(OutputChunk { offset: readers.0.offset(), data: Vec::new() }));
            let _ = parts.send(Ok(AttachExecutionResponse { part, hides_input: Some(is_input_hidden) })).await;
        }

        let mut is_caught_up = false;
        for _ in 0..limits::MAX_READS_PER_STATE_CHECK {
            let (after, stdout, stderr) = read_next_chunks(readers).await?;
            readers = after;
            is_caught_up = stdout.is_none() && stderr.is_none();
            if is_caught_up {
                break;
            }
            // Alternate between the streams, so that neither starves the other.
            for part in [stdout.map(Part::Stdout), stderr.map(Part::Stderr)].into_iter().flatten() {
                send_response_part(parts, part).await;
            }
        }

        match state {
            // Background processes may keep writing, so stop at the output that existed when the job ended.
            ExecutionState::Ended(exit) if is_caught_up || has_sent_all_output(&readers, &exit) => {
                report_truncated_stream_ends(&readers, &exit, parts).await;
                return Ok(Some(exit.to_proto()));
            }
            ExecutionState::Running { .. } if is_caught_up => {
                changes.next().await;
            }
            ExecutionState::Lost { why } if is_caught_up => return Err(job_lost_error(&why)),
            ExecutionState::None if is_caught_up => return Ok(None),
            _ => {}
        }
    }
}

/// Returns `true` if all output that existed when the job ended has been sent.
fn has_sent_all_output((stdout, stderr): &(Reader, Reader), exit: &Exit) -> bool {
    stdout.offset() >= exit.stdout_bytes && stderr.offset() >= exit.stderr_bytes
}

/// Tells the client if the last bytes of standard output or standard error were lost, by sending an empty chunk at that
/// stream's final offset. Otherwise the client could not detect the gap.
async fn report_truncated_stream_ends(
    (stdout, stderr): &(Reader, Reader),
    exit: &Exit,
    parts: &mpsc::Sender<Result<AttachExecutionResponse, Status>>,
) {
    let missing = |reader: &Reader, end| (reader.offset() < end).then(|| OutputChunk { offset: end, data: Vec::new() });
    let stdout = missing(stdout, exit.stdout_bytes).map(Part::Stdout);
    let stderr = missing(stderr, exit.stderr_bytes).map(Part::Stderr);
    for part in [stdout, stderr].into_iter().flatten() {
        send_response_part(parts, part).await;
    }
}

async fn send_response_part(parts: &mpsc::Sender<Result<AttachExecutionResponse, Status>>, part: Part) {
    // If the client has disconnected, the calling task is dropped at its next await point.
    let _ = parts.send(Ok(AttachExecutionResponse { part: Some(part), hides_input: None })).await;
}

/// Reads the next chunks of standard output and standard error on a blocking thread. Returns the two readers along with
/// the chunks.
async fn read_next_chunks(
    (mut stdout, mut stderr): (Reader, Reader),
) -> Result<((Reader, Reader), Option<OutputChunk>, Option<OutputChunk>), Status> {
    let chunk = |reader: &mut Reader| {
        let chunk = reader.next(limits::MAX_CHUNK_BYTES)?;
        io::Result::Ok(chunk.map(|chunk| OutputChunk { offset: chunk.offset, data: chunk.data }))
    };
    run_blocking_io(move || {
        let out = chunk(&mut stdout)?;
        let err = chunk(&mut stderr)?;
        Ok(((stdout, stderr), out, err))
    })
    .await
}
