//! Presents two streams of messages, such as those of a gRPC call, as one connection.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, Fuse};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_util::sync::PollSender;

use crate::custom::ByteStream;

/// The maximum number of bytes in one chunk. Larger ones save no more CPU time.
const MAX_CHUNK_BYTES: usize = 128 << 10;

/// Returns a connection that reads from `incoming` and writes to `outgoing`.
///
/// Shutting it down closes `outgoing`, and waits for `incoming` to end as a sign that the last chunks have arrived.
pub fn join_chunks(
    incoming: BoxStream<'static, io::Result<Bytes>>,
    outgoing: mpsc::Sender<Bytes>,
) -> Box<dyn ByteStream> {
    Box::new(Chunks { incoming: incoming.fuse(), outgoing: PollSender::new(outgoing), unread: Bytes::new() })
}

struct Chunks {
    incoming: Fuse<BoxStream<'static, io::Result<Bytes>>>,
    outgoing: PollSender<Bytes>,
    /// The part of the last incoming chunk that has not been read yet.
    unread: Bytes,
}

impl AsyncRead for Chunks {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            match ready!(self.incoming.poll_next_unpin(cx)) {
                Some(chunk) => self.unread = chunk?,
                None => return Poll::Ready(Ok(())),
            }
        }

        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Chunks {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let closed = |_| io::Error::new(io::ErrorKind::ConnectionReset, "the relayed connection has ended");
        ready!(self.outgoing.poll_reserve(cx)).map_err(closed)?;

        let length = slices.iter().map(|slice| slice.len()).sum::<usize>().min(MAX_CHUNK_BYTES);
        let mut data = BytesMut::with_capacity(length);
        for slice in slices {
            data.extend_from_slice(&slice[..slice.len().min(length - data.len())]);
        }
        self.outgoing.send_item(data.freeze()).map_err(closed)?;
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The receiver sends queued chunks without being asked.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.outgoing.close();
        while let Some(Ok(_)) = ready!(self.incoming.poll_next_unpin(cx)) {}
        Poll::Ready(Ok(()))
    }
}
