//! Write coalescing, which buffers the frames of a connection and flushes them together.
//!
//! An HTTP/2 library writes data as soon as it has any. A request thus takes two writes and two packets: its headers,
//! and then its message. The response to an acquire takes two as well, because each large frame is written separately
//! and the status follows. When one log entry holds the commands of many callers, their results wake as many tasks. The
//! first of them wakes the writer task, which tokio runs next, so each response gets its own write. A write costs more
//! than its content, and wakes the peer each time.
//!
//! This module buffers frames until they are flushed. If more may follow immediately, a flush first waits until all
//! runnable tasks have run, no matter how often it is requested meanwhile. There is no timer.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The number of buffered bytes at which the buffer is written without waiting for a flush. It can be exceeded by one
/// frame.
const BUFFER_LIMIT_BYTES: usize = 64 << 10;

/// A connection whose writes are coalesced.
pub struct CoalescedWrites<T, F> {
    io: T,
    /// A function that returns `true` if more writes may follow immediately.
    expects_more: F,
    /// The buffered bytes. The buffer is freed when it is empty, because most connections are idle.
    buffered: Vec<u8>,
    /// The number of buffered bytes that have already been written.
    written: usize,
    /// The signal that tells the current flush that other tasks have had a chance to add their writes. It is set until
    /// the flush completes.
    pending_yield: Option<Arc<YieldSignal>>,
}

/// A waker that records that all other runnable tasks have had their turn.
#[derive(Default)]
struct YieldSignal {
    is_done: AtomicBool,
    /// The waker of the task that is flushing.
    task: AtomicWaker,
}

impl Wake for YieldSignal {
    fn wake(self: Arc<Self>) {
        self.is_done.store(true, Ordering::Release);
        self.task.wake();
    }
}

impl<T: AsyncWrite + Unpin, F> CoalescedWrites<T, F> {
    /// Wraps `io`. `expects_more` returns `true` if more writes may follow immediately, in which case a flush waits for
    /// them.
    pub fn new(io: T, expects_more: F) -> Self {
        Self { io, expects_more, buffered: Vec::new(), written: 0, pending_yield: None }
    }

    /// Writes the buffered bytes to the connection.
    fn poll_write_buffered(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.buffered.len() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.buffered[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
        }
        (self.buffered, self.written) = (Vec::new(), 0);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin, F: Unpin> AsyncRead for CoalescedWrites<T, F> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<T: AsyncWrite + Unpin, F: Fn() -> bool + Unpin> AsyncWrite for CoalescedWrites<T, F> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        if self.buffered.len() >= BUFFER_LIMIT_BYTES {
            ready!(self.poll_write_buffered(cx))?;
        }
        self.buffered.extend_from_slice(buffer);
        Poll::Ready(Ok(buffer.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.pending_yield.is_none() && !self.buffered.is_empty() && (self.expects_more)() {
            let pending_yield = Arc::<YieldSignal>::default();
            // Yield with a separate waker, which tokio calls after all runnable tasks. The task's own waker also fires
            // whenever one of them has something to write.
            let _ =
                pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&Waker::from(Arc::clone(&pending_yield))));
            self.pending_yield = Some(pending_yield);
        }
        if let Some(pending_yield) = &self.pending_yield {
            // Register the waker before checking the flag, so that a wakeup in between is not missed.
            pending_yield.task.register(cx.waker());
            if !pending_yield.is_done.load(Ordering::Acquire) {
                return Poll::Pending;
            }
        }
        ready!(self.poll_write_buffered(cx))?;
        self.pending_yield = None;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_buffered(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    /// A fake connection that accepts up to five bytes per write and records each write.
    #[derive(Default)]
    struct Writes(Vec<Vec<u8>>);

    impl AsyncWrite for Writes {
        fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
            let taken = &buffer[..buffer.len().min(5)];
            self.0.push(taken.to_vec());
            Poll::Ready(Ok(taken.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// Writes `parts` and flushes. Returns `true` if the flush completed immediately.
    fn write<F: Fn() -> bool + Unpin>(connection: &mut CoalescedWrites<Writes, F>, parts: &[&[u8]]) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        for part in parts {
            let written = Pin::new(&mut *connection).poll_write(&mut cx, part);
            assert!(matches!(written, Poll::Ready(Ok(bytes)) if bytes == part.len()));
        }
        Pin::new(connection).poll_flush(&mut cx).is_ready()
    }

    #[test]
    fn flush_combines_frames_into_one_write() {
        let mut connection = CoalescedWrites::new(Writes::default(), || false);
        for _ in 0..2 {
            assert!(write(&mut connection, &[b"ab", b"cd"]));
        }
        assert!(write(&mut connection, &[b"1234567"]), "partial writes must be repeated until all data is written");
        assert_eq!(connection.io.0, [&b"abcd"[..], b"abcd", b"12345", b"67"]);
        assert_eq!(connection.buffered.capacity(), 0, "an idle connection must free its buffer");
    }

    #[tokio::test]
    async fn flush_yields_to_other_tasks_if_more_may_follow() {
        let mut connection = CoalescedWrites::new(Writes::default(), || true);
        for _ in 0..2 {
            assert!(!write(&mut connection, &[b"a"]), "the flush must yield, so that other tasks can write");
            assert!(!write(&mut connection, &[b"b"]), "the flush must yield again after another write");
            tokio::task::yield_now().await;
            assert!(write(&mut connection, &[b"c"]));
        }
        assert!(!write(&mut connection, &[b"d"]));
        connection.flush().await.unwrap();
        assert!(!write(&mut connection, &[b"e"]));
        connection.shutdown().await.expect("shutdown does not wait for other tasks");
        assert_eq!(connection.io.0, [&b"abc"[..], b"abc", b"d", b"e"]);
    }
}
