//! Runs the exchange that syncs a project to a worker, and repeats it once if the worker fails to store the files.
//!
//! The usual cause is a cached project that cannot be updated, such as one in which a container has left root's files.
//! The second attempt therefore asks the agent to discard it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use remuda_client::execution::Execution;
use remuda_client::{Client, Lease};
use remuda_transfer::project::{self, Progress, Sent, Snapshot};
use remuda_wire::agent::v1::file_copy::Direction;
use remuda_wire::agent::v1::{FileCopy, ReceivedProject};
use tokio::sync::mpsc;

use super::chunks::{ChunkReader, ChunkWriter};
use super::errors::CopyErrors;
use super::{
    MAX_CHUNKS_IN_FLIGHT, new_execution_id, read_remote_output, send_chunks, spawn_copy_thread, wait_for_upload,
};
use crate::error::Failure;
use crate::output::formatting::short_name;
use crate::output::streams::print_note;
use crate::project::Listing;

/// A callback that receives the path and size of each file about to be uploaded.
type UploadPlanCallback = fn(&mut dyn Iterator<Item = (&[u8], u64)>);

/// The end of an exchange in which the connection and the local side did not fail.
pub(super) enum Exchange<T> {
    Done(T),
    /// The worker's side failed.
    Failed(Failure),
}

/// The attempts to upload one project.
pub(super) struct Upload {
    snapshot: Arc<Snapshot>,
    checkout: u64,
    results: Vec<Vec<u8>>,
    first_failure: Option<Failure>,
}

impl Upload {
    /// Prepares an upload. `checkout` selects the cached project, and is 0 for the one that a job key shares. `results`
    /// has the patterns that will be fetched.
    pub(super) fn new(listing: &Listing, checkout: u64, results: Vec<Vec<u8>>) -> Self {
        Self { snapshot: Arc::clone(&listing.snapshot), checkout, results, first_failure: None }
    }

    /// Sends the project once. Each attempt needs a new execution.
    pub(super) async fn attempt(
        &self,
        execution: &Execution,
        progress: Arc<Progress>,
        planned: UploadPlanCallback,
    ) -> Result<Exchange<Sent>, Failure> {
        progress.sent.store(0, Ordering::Relaxed);
        let request = ReceivedProject { checkout: self.checkout, discard_cached: self.first_failure.is_some() };
        let (snapshot, options) = (Arc::clone(&self.snapshot), (self.results.clone(), self.checkout == 0));
        let send = move |streams| project::send(&snapshot, options, streams, (&progress, planned));
        exchange_project(execution, request, send).await
    }

    /// Returns the result of the upload after an attempt, or `None` if the caller must make another.
    pub(super) fn conclude(&mut self, attempt: Exchange<Sent>, lease: &Lease) -> Result<Option<Sent>, Failure> {
        match (attempt, self.first_failure.take()) {
            (Exchange::Done(sent), None) => Ok(Some(sent)),
            (Exchange::Done(mut sent), Some(failure)) => {
                print_note(format_args!(
                    "remuda: the upload to {} was repeated without the cached project, because it failed ({})",
                    short_name(lease.worker().as_str()),
                    failure.message()
                ));
                sent.emptied = None;
                Ok(Some(sent))
            }
            (Exchange::Failed(failure), None) => {
                self.first_failure = Some(failure);
                Ok(None)
            }
            (Exchange::Failed(failure), Some(_)) => Err(failure),
        }
    }
}

/// Uploads files as a project without showing progress. The caller must handle signals and the end of the lease.
pub(crate) async fn send_project(client: &Client, lease: &Lease, listing: Listing) -> Result<(), Failure> {
    let mut upload = Upload::new(&listing, 0, Vec::new());
    loop {
        let execution = client.execution_with_id(lease.key(), new_execution_id("cp"))?;
        let attempt = upload.attempt(&execution, Arc::default(), |_| ()).await?;
        if upload.conclude(attempt, lease)?.is_some() {
            return Ok(());
        }
    }
}

/// Starts the worker's side of the protocol that syncs a project directory. Runs the local side, `exchange`, in a
/// thread with streams from and to the worker.
pub(super) async fn exchange_project<T: Send + 'static>(
    execution: &Execution,
    request: ReceivedProject,
    exchange: impl FnOnce((ChunkReader, ChunkWriter)) -> std::io::Result<T> + Send + 'static,
) -> Result<Exchange<T>, Failure> {
    execution.copy(FileCopy { direction: Some(Direction::Project(request)) }).await?;

    let errors = CopyErrors::default();
    let (chunks, read) = mpsc::channel(1);
    let (answers, answered) = mpsc::channel(MAX_CHUNKS_IN_FLIGHT);
    let sending =
        spawn_copy_thread(None, &errors, move |_| exchange((ChunkReader::new(answered), ChunkWriter(chunks))));
    let received = read_remote_output(execution, &errors, async move |data| {
        // If the thread stops accepting data, it has either finished or failed.
        let _ = answers.send(data).await;
        true
    });

    match wait_for_upload(send_chunks(execution, read, sending), received).await? {
        Some((sent, _)) => errors.finish(false).map(|()| Exchange::Done(sent)),
        None => Ok(Exchange::Failed(errors.failure())),
    }
}
