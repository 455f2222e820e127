//! Write coalescing: the frames of a connection are buffered, and flushed together.
//!
//! An HTTP/2 library writes whatever there is as soon as there is something. So a request is two writes, and two packets: its
//! head, and then its message, which has to wait until the head was taken. The answer to an acquire is two, too: each large frame
//! is handed over by itself, and the status follows. Where a log entry has the commands of many callers, their answers wake as
//! many tasks; but the task that writes is woken by the first of them, and tokio has such a task run next: each answer is a write
//! of its own. A write costs more than what is in it, and wakes the other side each time.
//!
//! Here frames are kept until they are flushed. Where more may follow at once, a flush waits until all tasks have run that can,
//! however often it is asked for meanwhile. No timer holds anything back.
//!
//! Never here: what is written.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Bytes that are kept until they are flushed, or one frame more.
const KEPT: usize = 64 << 10;

/// A connection whose writes are coalesced.
pub struct CoalescedWrites<T, F> {
    io: T,
    /// Whether more may follow at once.
    gathers: F,
    /// What is not written yet. It has no memory while there is nothing: most connections are idle.
    kept: Vec<u8>,
    /// How much of that is written.
    written: usize,
    /// What the flush waits for, from its beginning to its end.
    turn: Option<Arc<Turn>>,
}

/// The turn of all other tasks that can run. It is over when this is woken.
#[derive(Default)]
struct Turn {
    over: AtomicBool,
    /// Who flushes.
    task: AtomicWaker,
}

impl Wake for Turn {
    fn wake(self: Arc<Self>) {
        self.over.store(true, Ordering::Release);
        self.task.wake();
    }
}

impl<T: AsyncWrite + Unpin, F> CoalescedWrites<T, F> {
    /// Around `io`. `gathers` says whether more may follow at once of what is to be written.
    pub fn new(io: T, gathers: F) -> Self {
        Self { io, gathers, kept: Vec::new(), written: 0, turn: None }
    }

    /// Writes what is kept.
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
            // tokio wakes it after all that can run. The task itself is woken by each of them that has something to write.
            let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&Waker::from(Arc::clone(&turn))));
            self.turn = Some(turn);
        }
        if let Some(turn) = &self.turn {
            // First, so that an end between the two is not missed.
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

    /// Takes five bytes at once, and notes them.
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

    /// Writes this, and flushes; whether that was done at once.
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
        connection.shutdown().await.expect("the end waits for nobody");
        assert_eq!(connection.io.0, [&b"abc"[..], b"abc", b"d", b"e"]);
    }
}
