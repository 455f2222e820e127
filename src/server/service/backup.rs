//! Streams a snapshot to a client as a backup. The file format is defined in `raft/state/archive.rs`.
//!
//! # Invariants
//! * [`BackupTransferLimit`] limits the number of snapshots and threads that backups occupy, however slowly clients
//!   read.

use std::io::{self, BufWriter, ErrorKind, Write};
use std::sync::Arc;
use std::time::Instant;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use remuda_wire::{reasons, v1};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::Status;

use crate::access::{self, About};
use crate::failure::Failure;
use crate::raft::ReadError;
use crate::raft::state::archive;
use crate::raft::state::manifest::CHUNK_BYTES;
use crate::replica::Replica;

/// The number of messages that are buffered for a slow client.
const BUFFERED_MESSAGES: usize = 4;
/// The maximum number of concurrent backup transfers. Each one occupies a thread and keeps obsolete state files on
/// disk.
const MAX_CONCURRENT_BACKUPS: usize = 4;

type Message = Result<v1::SaveBackupResponse, Status>;

/// Limits the number of backups that a replica sends concurrently.
pub(super) struct BackupTransferLimit(Arc<Semaphore>);

impl BackupTransferLimit {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(MAX_CONCURRENT_BACKUPS)))
    }

    /// Reserves a transfer slot until the permit is dropped. Fails if all slots are in use.
    fn begin(&self) -> Result<OwnedSemaphorePermit, Failure> {
        let too_many = format!("this replica is already sending {MAX_CONCURRENT_BACKUPS} backups");
        Arc::clone(&self.0).try_acquire_owned().map_err(|_| Failure::new(reasons::TOO_MANY_BACKUPS, too_many))
    }
}

/// Starts streaming a backup that contains every write acknowledged before the call.
///
/// # Errors
/// Fails with `DISK_LOW` if there is no space for a snapshot, with `TOO_MANY_BACKUPS`, `NO_LEADER` or `LOG_BEHIND`, or
/// with an access error such as `ROLE_MISSING`.
pub(super) async fn stream_backup(
    replica: Arc<Replica>,
    transfers: &BackupTransferLimit,
    deadline: Instant,
) -> Result<BoxStream<'static, Message>, Failure> {
    if replica.node.disk_is_low() {
        return Err(Failure::new(reasons::DISK_LOW, "this replica has too little free disk space"));
    }
    let transfer = transfers.begin()?;
    replica.node.prepare_backup(deadline).await?;
    // Check access after catching up, when this replica knows of every account that was removed before the call.
    access::check(&replica.node, About::None)?;
    let (sender, messages) = mpsc::channel(BUFFERED_MESSAGES);
    tokio::spawn(send(replica.clone(), sender, transfer));
    let messages = stream::unfold((messages, replica), |(mut messages, replica)| async move {
        let message = tokio::select! {
            message = messages.recv() => message?,
            () = replica.closing.cancelled() => Err(replica.status(ReadError::Stopping.into())),
        };
        // The account may have been removed or may have expired since the backup started.
        let authorized = access::check(&replica.node, About::None).map_err(|failure| replica.status(failure));
        Some((authorized.and(message), (messages, replica)))
    });
    Ok(messages.boxed())
}

async fn send(replica: Arc<Replica>, messages: mpsc::Sender<Message>, _transfer: OwnedSemaphorePermit) {
    let revision = replica.node.applied().borrow().revision;
    let writer = BackupMessageWriter { header: Some(replica.header(revision, false)), messages: messages.clone() };
    if let Err(error) = write(&replica, writer).await
        && !messages.is_closed()
    {
        tracing::warn!(%error, "cannot send a backup");
        let failure = Failure::new(reasons::INTERNAL, format!("the replica could not make the backup: {error}"));
        // The client may have disconnected.
        let _ = messages.send(Err(replica.status(failure))).await;
    }
}

async fn write(replica: &Replica, messages: BackupMessageWriter) -> io::Result<()> {
    let snapshot = replica.node.take_snapshot().await?;
    let mut output = BufWriter::with_capacity(CHUNK_BYTES, messages);
    let written = tokio::task::spawn_blocking(move || archive::write(&snapshot, &mut output));
    written.await.map_err(io::Error::other)?
}

/// A writer that sends its bytes to the client as backup messages. It blocks while the client is not keeping up.
struct BackupMessageWriter {
    /// The response header, which is sent only with the first message.
    header: Option<v1::ResponseHeader>,
    messages: mpsc::Sender<Message>,
}

impl Write for BackupMessageWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let data = bytes[..bytes.len().min(CHUNK_BYTES)].to_vec();
        let length = data.len();
        let message = v1::SaveBackupResponse { header: self.header.take(), data };
        self.messages.blocking_send(Ok(message)).map_err(|_| io::Error::from(ErrorKind::BrokenPipe))?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_backups_beyond_the_concurrency_limit() {
        let transfers = BackupTransferLimit::new();
        let mut sent: Vec<_> = (0..MAX_CONCURRENT_BACKUPS).map(|_| transfers.begin().unwrap()).collect();
        assert_eq!(transfers.begin().unwrap_err().reason, reasons::TOO_MANY_BACKUPS);
        sent.pop();
        sent.push(transfers.begin().unwrap());
        assert!(transfers.begin().is_err());
    }
}
