//! Ends a connection to an agent that has stopped sending.
//!
//! HTTP/2's own timeout waits for the response to one ping, which may be queued behind a copy. It is also fixed before
//! the client knows whether a replica monitors the connection. This timeout accepts any byte as a sign of life.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use remuda_transport::ByteStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The number of checks that an agent may stay silent for. It covers two seconds until a ping, and three for the
/// response. Counting checks instead of time keeps a suspended client from blaming the agent.
const MAX_SILENT_CHECKS: u32 = 10;

/// Wraps a connection on which the client sends pings, so that reading fails once the agent has fallen silent.
pub(super) fn with_silence_timeout(connection: Box<dyn ByteStream>) -> Box<dyn ByteStream> {
    let checks = stream::repeat(CHECK_INTERVAL).then(tokio::time::sleep).boxed();
    Box::new(SilenceTimeout { connection, checks, silent_checks: 0 })
}

struct SilenceTimeout {
    connection: Box<dyn ByteStream>,
    checks: BoxStream<'static, ()>,
    silent_checks: u32,
}

impl SilenceTimeout {
    /// Returns `result` if it is ready, and otherwise fails if the agent has been silent for too long.
    fn or_timeout<T>(&mut self, result: Poll<io::Result<T>>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if result.is_ready() {
            return result;
        }

        while self.silent_checks <= MAX_SILENT_CHECKS {
            ready!(self.checks.poll_next_unpin(cx));
            self.silent_checks += 1;
        }
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the agent has stopped responding")))
    }
}

impl AsyncRead for SilenceTimeout {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.connection).poll_read(cx, buffer);
        if result.is_ready() {
            self.silent_checks = 0;
        }
        self.or_timeout(result, cx)
    }
}

// HTTP/2 stops reading while it cannot write a ping, so a blocked write must time out too.
impl AsyncWrite for SilenceTimeout {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.connection).poll_write_vectored(cx, slices);
        self.or_timeout(result, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.connection).poll_flush(cx);
        self.or_timeout(result, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.connection).poll_shutdown(cx);
        self.or_timeout(result, cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[test]
    fn slow_agent_is_kept_and_silent_one_is_not() {
        let (near, mut far) = tokio::io::duplex(1);
        let (clock, mut ticks) = tokio::sync::mpsc::unbounded_channel();
        let checks = stream::poll_fn(move |cx| ticks.poll_recv(cx)).boxed();
        let mut connection = SilenceTimeout { connection: Box::new(near), checks, silent_checks: 0 };

        for _ in 0..3 {
            far.write_u8(1).now_or_never().unwrap().unwrap();
            connection.read_u8().now_or_never().unwrap().unwrap();
            (0..MAX_SILENT_CHECKS).for_each(|_| clock.send(()).unwrap());
            assert!(connection.read_u8().now_or_never().is_none());
        }

        clock.send(()).unwrap();
        assert!(connection.write_all(b"ping").now_or_never().unwrap().is_err());
        assert!(connection.read_u8().now_or_never().unwrap().is_err());
    }
}
