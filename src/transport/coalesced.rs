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
const KEPT: usize = 64 << 10;

/// A connection whose writes are coalesced.
pub struct CoalescedWrites<T, F> {
    io: T,
    /// A function that returns `true` if more writes may follow immediately.
    gathers: F,
    /// The buffered bytes. The buffer is freed when it is empty, because most connections are idle.
    kept: Vec<u8>,
    /// The number of buffered bytes that have already been written.
    written: usize,
    /// The yield that the current flush waits for. It is set until the flush completes.
    turn: Option<Arc<Turn>>,
}

/// A waker that records that all other runnable tasks have had their turn.
#[derive(Default)]
struct Turn {
    over: AtomicBool,
    /// The waker of the task that is flushing.
    task: AtomicWaker,
}

impl Wake for Turn {
    fn wake(self: Arc<Self>) {
        self.over.store(true, Ordering::Release);
        self.task.wake();
    }
}

impl<T: AsyncWrite + Unpin, F> CoalescedWrites<T, F> {
    /// Wraps `io`. `expects_more` returns `true` if more writes may follow immediately, in which case a flush waits for
    /// them.
    pub fn new(io: T, gathers: F) -> Self {
        Self { io, gathers, kept: Vec::new(), written: 0, turn: None }
    }

    /// Writes the buffered bytes to the connection.
    fn poll_kept(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.kept.len() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.kept[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
        }
        (self.kept, self.written) = (Vec::new(), 0);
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
        if self.kept.len() >= KEPT {
            ready!(self.poll_kept(cx))?;
        }
        self.kept.extend_from_slice(buffer);
        Poll::Ready(Ok(buffer.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.turn.is_none() && !self.kept.is_empty() && (self.gathers)() {
            let turn = Arc::<Turn>::default();
            // Yield with a separate waker, which tokio calls after all runnable tasks. The task's own waker also fires
            // whenever one of them has something to write.
            let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&Waker::from(Arc::clone(&turn))));
            self.turn = Some(turn);
        }
        if let Some(turn) = &self.turn {
            // Register the waker before checking the flag, so that a wakeup in between is not missed.
            turn.task.register(cx.waker());
            if !turn.over.load(Ordering::Acquire) {
                return Poll::Pending;
            }
        }
        ready!(self.poll_kept(cx))?;
        self.turn = None;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_kept(cx))?;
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
    fn what_is_flushed_is_one_write() {
        let mut connection = CoalescedWrites::new(Writes::default(), || false);
        for _ in 0..2 {
            assert!(write(&mut connection, &[b"ab", b"cd"]));
        }
        assert!(write(&mut connection, &[b"1234567"]), "all of it, however often that takes");
        assert_eq!(connection.io.0, [&b"abcd"[..], b"abcd", b"12345", b"67"]);
        assert_eq!(connection.kept.capacity(), 0, "an idle connection takes no memory for it");
    }

    #[tokio::test]
    async fn where_more_may_follow_a_flush_waits_until_all_others_have_run() {
        let mut connection = CoalescedWrites::new(Writes::default(), || true);
        for _ in 0..2 {
            assert!(!write(&mut connection, &[b"a"]), "others may have something to write, too");
            assert!(!write(&mut connection, &[b"b"]), "each of them has the connection flushed");
            tokio::task::yield_now().await;
            assert!(write(&mut connection, &[b"c"]));
        }
        assert!(!write(&mut connection, &[b"d"]));
        connection.flush().await.expect("it is woken");
        assert!(!write(&mut connection, &[b"e"]));
        connection.shutdown().await.expect("shutdown does not wait for other tasks");
        assert_eq!(connection.io.0, [&b"abc"[..], b"abc", b"d", b"e"]);
    }
}
