//! The `remuda cp` command, which copies files and directories to and from a worker that is already leased.
//!
//! Both sides run `remuda_transfer`: locally in a dedicated thread, and on the worker as the job's user.
//!
//! ```text
//!   to a worker:    files ──thread──> chunks ──calls with offsets──> agent
//!   from a worker:  agent ──attachment──> chunks ──thread──> files
//! ```
//!
//! # Invariants
//!
//! * Memory use is bounded, regardless of the size of the copy.
//! * An interrupted copy removes its partial local files before the command exits.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use futures_util::{TryStreamExt as _, future, stream};
use remuda_client::execution::{Execution, Output};
use remuda_client::{Client, Lease};
use remuda_transfer::{Report, Sender, Target, receive, receive_into};
use remuda_wire::agent::v1::file_copy::Direction;
use remuda_wire::agent::v1::{FileCopy, ReceivedFiles, SentFiles};
use tokio::sync::{mpsc, oneshot};

use crate::args::{Context, CopyArgs, HeldWorkerArgs};
use crate::commands::exec::{end_remote_command, find_and_hold_lease_blocking, new_execution_id, remove_remote_output};
use crate::commands::remote::exit_status::shell_status;
use crate::commands::remote::forward::wait_until_lost;
use crate::error::Failure;
use crate::signals::TerminationSignals;

pub(super) mod chunks;
pub(super) mod destination;
pub(crate) mod errors;
mod paths;
mod project;
mod upload;

use chunks::{ChunkReader, ChunkWriter};
use errors::CopyErrors;
use paths::{CopyDirection, CopyPaths};
pub(crate) use project::{JobFiles, LeaseOrigin, print_progress};
pub(crate) use upload::send_project;

/// The maximum number of chunks in flight. Pipelining overlaps reading with sending, and hides the latency to distant
/// workers.
pub(super) const MAX_CHUNKS_IN_FLIGHT: usize = 3;
/// How long an interrupted copy has to remove its partial local files.
pub(super) const PARTIAL_COPY_CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The signal number of SIGTERM.
const SIGTERM: i32 = rustix::process::Signal::TERM.as_raw();

pub(crate) async fn copy(context: &Context, args: CopyArgs) -> Result<(), Failure> {
    let paths = CopyPaths::new(&args.from, &args.to)?;
    let mut signals = TerminationSignals::new()?;
    let (client, mut lease) =
        find_and_hold_lease_blocking(context, &HeldWorkerArgs { worker: paths.worker.clone(), file: args.file })?;
    let mut copy = CopyContext { client: &client, lease: &mut lease, signals: &mut signals, no_cache: false };
    copy.run(async |execution, cleanup_guard| match paths.direction {
        // An upload leaves no local files to clean up.
        CopyDirection::ToWorker => upload(execution, &paths).await,
        CopyDirection::FromWorker => download(execution, &paths, cleanup_guard).await,
    })
    .await
}

/// The context of one copy: the client and lease that it uses, and the signals that can interrupt it.
struct CopyContext<'a> {
    client: &'a Client,
    lease: &'a mut Lease,
    signals: &'a mut TerminationSignals,
    /// Whether the job should start with empty caches. The copy must pass this on, because it may be the first command
    /// that runs under the lease.
    no_cache: bool,
}

impl CopyContext<'_> {
    /// Runs the file transfer `work` as a separate command on the leased worker. `work` must keep the channel sender
    /// that it is given until it has removed any partial local files. After a failure, this waits a limited time for
    /// that.
    async fn run<T>(
        &mut self,
        work: impl AsyncFnOnce(&Execution, mpsc::Sender<()>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let execution =
            self.client.execution_with_id(self.lease.key(), new_execution_id("cp"))?.without_cache(self.no_cache);
        let (cleanup_guard, mut idle) = mpsc::channel(1);
        let copied = tokio::select! {
            biased;
            // Check signals first, because Ctrl-C also kills the copy's local subprocesses, which would look like a
            // failure.
            _ = self.signals.next() => Err(Failure::Interrupted),
            copied = work(&execution, cleanup_guard) => copied,
            failure = wait_until_lost(self.lease) => Err(failure),
        };
        if let Err(failure) = &copied {
            // Stop the worker's side, and let both sides remove their partial files.
            end_remote_command(&execution, SIGTERM, Some(failure), self.signals).await;
            let _ = tokio::time::timeout(PARTIAL_COPY_CLEANUP_TIMEOUT, idle.recv()).await;
        }
        remove_remote_output(&execution).await;
        copied
    }
}

/// The result of a copy thread, with the number of files that it could not copy.
pub(super) type CopyThreadResult<T> = io::Result<(T, u64)>;

/// Runs the local side of a copy in its own thread, because file I/O may be slow and a pipe may block indefinitely.
pub(super) fn spawn_copy_thread<T: Send + 'static>(
    cleanup_guard: Option<mpsc::Sender<()>>,
    errors: &CopyErrors,
    work: impl FnOnce(&mut Report) -> io::Result<T> + Send + 'static,
) -> oneshot::Receiver<CopyThreadResult<T>> {
    let (result_sender, result_receiver) = oneshot::channel();
    let errors = errors.clone();
    std::thread::spawn(move || {
        let mut report = Report::new(move |line| errors.report(line));
        let done = work(&mut report);
        let _ = result_sender.send(done.map(|done| (done, report.failures())));
        drop(cleanup_guard);
    });
    result_receiver
}

pub(super) async fn join_copy_thread<T>(thread: oneshot::Receiver<CopyThreadResult<T>>) -> CopyThreadResult<T> {
    thread.await.unwrap_or_else(|_| Err(io::Error::other("the copy thread exited unexpectedly")))
}

pub(super) fn copy_failure(error: &io::Error) -> Failure {
    Failure::other(error.to_string())
}

/// Copies files to the worker.
async fn upload(execution: &Execution, paths: &CopyPaths) -> Result<(), Failure> {
    let files = ReceivedFiles { path: paths.to.clone().into_vec(), into_folder: paths.from.len() > 1 };
    execution.copy(FileCopy { direction: Some(Direction::Receive(files)) }).await?;
    let errors = CopyErrors::default();
    let (chunks, read) = mpsc::channel(1);
    let from = paths.from.clone();
    let reading = spawn_copy_thread(None, &errors, move |report| {
        let mut sender = Sender::new(ChunkWriter(chunks), report);
        for path in &from {
            if path == "-" {
                sender.stream(Path::new("standard input"), OsString::new(), io::stdin().lock())?;
            } else {
                sender.send(Path::new(path))?;
            }
        }
        sender.finish()
    });
    let sent =
        wait_for_upload(send_chunks(execution, read, reading), read_remote_output(execution, &errors, async |_| true))
            .await?;
    errors.finish(sent.is_none_or(|((), missing)| missing > 0))
}

/// Waits until an upload has been both sent and received. Returns the sender's result, or `None` if the worker failed
/// to receive the files.
///
/// Either side may finish first. The worker exits on receiving the last chunk, and its exit status can arrive before
/// the response to the call that carried that chunk.
async fn wait_for_upload<T>(
    sending: impl Future<Output = Result<T, Failure>>,
    is_received: impl Future<Output = Result<bool, Failure>>,
) -> Result<Option<T>, Failure> {
    let mut sending = pin!(sending);
    let mut is_received = pin!(is_received);
    tokio::select! {
        biased;
        is_received = &mut is_received => if is_received? { sending.await.map(Some) } else { Ok(None) },
        sending = &mut sending => {
            let sending = sending?;
            Ok(is_received.await?.then_some(sending))
        }
    }
}

/// Sends the chunks that the reading thread produces to the worker, and returns that thread's result.
async fn send_chunks<T>(
    execution: &Execution,
    read: mpsc::Receiver<Vec<u8>>,
    reading: oneshot::Receiver<CopyThreadResult<T>>,
) -> Result<(T, u64), Failure> {
    let chunks = stream::unfold((read, 0), |(mut read, offset)| async move {
        let chunk = read.recv().await?;
        let after = offset + chunk.len() as u64;
        Some((Ok::<_, Failure>((offset, chunk)), (read, after)))
    });
    let sent = chunks
        .map_ok(|(offset, chunk)| async move { execution.write(offset, &chunk, false).await.map_err(Failure::from) });
    let end = sent.try_buffered(MAX_CHUNKS_IN_FLIGHT).try_fold(0, |_, end| future::ready(Ok(end))).await?;
    let done = join_copy_thread(reading).await.map_err(|error| copy_failure(&error))?;
    execution.write(end, &[], true).await?;
    Ok(done)
}

/// Copies files from the worker.
async fn download(execution: &Execution, paths: &CopyPaths, cleanup_guard: mpsc::Sender<()>) -> Result<(), Failure> {
    let files = SentFiles { paths: paths.from.iter().cloned().map(OsString::into_vec).collect() };
    execution.copy(FileCopy { direction: Some(Direction::Send(files)) }).await?;

    let errors = CopyErrors::default();
    let (chunks, arrived) = mpsc::channel(MAX_CHUNKS_IN_FLIGHT);
    let to = paths.to.clone();
    let several = paths.from.len() > 1;
    // Do not wait for the thread if the destination is a pipe. It could block forever, and has nothing to clean up.
    let is_stream = to == "-" || std::fs::metadata(&to).is_ok_and(|found| !found.is_dir() && !found.is_file());
    let writing = spawn_copy_thread((!is_stream).then_some(cleanup_guard), &errors, move |report| {
        let from = BufReader::new(ChunkReader::new(arrived));
        if to == "-" || to == "/dev/stdout" {
            let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
            return receive_into(stdout, from, report);
        }
        let target = Target { path: to.into(), into_folder: several, confined: true };
        receive(&target, from, report)
    });

    // If the thread stops accepting data, it has either failed or received the whole copy.
    let sent = read_remote_output(execution, &errors, async |data| chunks.send(data).await.is_ok()).await;
    drop(chunks);
    let written = join_copy_thread(writing).await;
    let is_sent = sent?;

    match written {
        Ok(((), missing)) => errors.finish(missing > 0 || !is_sent),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(Failure::StdoutClosed),
        // The worker has normally already reported the cause.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && !is_sent => {
            errors.finish(true).map_err(|reported| if errors.is_empty() { copy_failure(&error) } else { reported })
        }
        Err(error) => Err(copy_failure(&error)),
    }
}

/// Passes the output of the worker's side of a copy to `on_data`, which can stop the reading early by returning
/// `false`. The result is `false` if the worker failed to copy some file, and its messages are added to `errors`.
async fn read_remote_output(
    execution: &Execution,
    errors: &CopyErrors,
    mut on_data: impl AsyncFnMut(Vec<u8>) -> bool,
) -> Result<bool, Failure> {
    let mut attachment = execution.attach();
    let mut stderr = Vec::new();
    while let Some(output) = attachment.next().await {
        match output? {
            Output::Stdout(data) => {
                if !on_data(data).await {
                    return Ok(true);
                }
            }
            Output::Stderr(data) => {
                stderr.extend(data);
                while let Some(end) = stderr.iter().position(|byte| *byte == b'\n') {
                    let line: Vec<u8> = stderr.drain(..=end).collect();
                    errors.report(format!("on the worker: {}", String::from_utf8_lossy(&line[..end])));
                }
            }
            Output::Dropped(bytes) => {
                return Err(Failure::other(format!("{bytes} bytes were lost in transit, so nothing was copied")));
            }
            Output::Exit(exit) if !exit.failure.is_empty() => {
                return Err(Failure::other(format!("on the worker: {}", exit.failure)));
            }
            Output::Exit(exit) if exit.signal != 0 => {
                crate::commands::remote::exit_status::explain_exit(&exit);
                return Err(Failure::other(format!("on the worker: the copy was ended by signal {}", exit.signal)));
            }
            Output::Exit(exit) => return Ok(shell_status(&exit) == 0),
        }
    }

    Err(Failure::other("the copy ended without an exit status"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn upload_succeeds_whichever_side_finishes_first() {
        async fn later<T>(value: T) -> Result<T, Failure> {
            tokio::task::yield_now().await;
            Ok(value)
        }
        assert_eq!(wait_for_upload(later(7), future::ok(true)).await.unwrap(), Some(7));
        assert_eq!(wait_for_upload(future::ok(7), later(true)).await.unwrap(), Some(7));
        assert_eq!(wait_for_upload(future::ok(7), later(false)).await.unwrap(), None);
        // A failure is reported even if the input never ends.
        assert_eq!(wait_for_upload::<u8>(future::pending(), later(false)).await.unwrap(), None);
    }
}
