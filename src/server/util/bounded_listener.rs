//! Accepts connections on the admin and peer ports without exceeding their share of the file descriptors.
//!
//! Anyone can connect to these ports, so refusing new connections at the limit would let leaked ones lock out health
//! probes and replicas. A full port closes its least useful connection instead.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use futures_util::{Stream, StreamExt as _, stream};
use remuda_transport::{Acceptor, Connection};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};

use super::descriptors::auxiliary_connection_limit;

/// The delay after `accept` fails, for example because too many files are open.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long to wait for a marker before a connection is handled as an ordinary one.
const MARKER_TIMEOUT: Duration = Duration::from_secs(2);
/// The first byte of a connection that goes to the port's [`Diversion`]. It begins neither TLS nor HTTP.
pub(crate) const DIVERSION_MARKER: u8 = 0xcb;

/// A handler for connections that the port's own runtime must not serve.
pub(crate) type Diversion = Arc<dyn Fn(DivertedConnection) + Send + Sync>;
/// The handshake of a diverted connection, which moves it to the runtime that polls this future. The connection counts
/// toward the port's limit only until the handshake has finished.
pub(crate) type DivertedConnection = BoxFuture<'static, io::Result<Connection>>;

/// The number of connections that each [`Port`] has closed to make room.
static EVICTIONS: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];
/// A counter that increases whenever a connection of the admin port is used. It shows which connection has been idle
/// the longest.
static LAST_USE: AtomicU64 = AtomicU64::new(0);

/// A port whose connections are limited.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Port {
    /// The HTTP admin port. When it is full, it closes the connection that has been idle the longest. Health probes are
    /// not affected, because they open new connections.
    Admin,
    /// The port for other replicas. When it is full, it closes the connection that was used the least, because replicas
    /// keep theirs open and use them often.
    Peer,
}

impl Port {
    /// Returns the number of connections that this process has closed on the port to make room.
    pub(crate) fn evictions(self) -> u64 {
        EVICTIONS[self as usize].load(Ordering::Relaxed)
    }
}

/// The state that a connection shares with its listener.
struct Slot {
    port: Port,
    /// The connection's priority when the port is full. Of the connections with the lowest rank, the oldest is closed
    /// first.
    rank: AtomicU64,
    is_evicted: AtomicBool,
    task: AtomicWaker,
}

impl Slot {
    fn record_use(&self) {
        match self.port {
            Port::Admin => self.rank.store(LAST_USE.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed),
            Port::Peer => drop(self.rank.fetch_add(1, Ordering::Relaxed)),
        }
    }

    fn evict(&self) {
        EVICTIONS[self.port as usize].fetch_add(1, Ordering::Relaxed);
        self.is_evicted.store(true, Ordering::Release);
        self.task.wake();
    }

    /// Returns the error that ends the connection, once it has been evicted.
    fn poll_evicted(&self, cx: &Context<'_>) -> Poll<io::Error> {
        self.task.register(cx.waker());
        if !self.is_evicted.load(Ordering::Acquire) {
            return Poll::Pending;
        }

        Poll::Ready(io::Error::new(io::ErrorKind::ConnectionAborted, "the port has too many connections"))
    }
}

struct BoundedListener {
    listener: TcpListener,
    port: Port,
    /// The connections that have not been evicted, oldest first.
    slots: Vec<Weak<Slot>>,
}

impl BoundedListener {
    async fn accept(&mut self) -> (TcpStream, Arc<Slot>) {
        let stream = loop {
            match self.listener.accept().await {
                Ok((stream, _)) => break stream,
                Err(error) => tracing::warn!(%error, "cannot accept a connection"),
            }
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        };

        self.slots.retain(|slot| slot.strong_count() > 0);
        if self.slots.len() >= auxiliary_connection_limit() {
            self.evict_one();
            // Let the evicted connection release its descriptor before the next one is accepted.
            tokio::task::yield_now().await;
        }

        let slot =
            Arc::new(Slot { port: self.port, rank: 0.into(), is_evicted: false.into(), task: AtomicWaker::new() });
        slot.record_use();
        self.slots.push(Arc::downgrade(&slot));
        (stream, slot)
    }

    fn evict_one(&mut self) {
        let open = self.slots.iter().enumerate().filter_map(|(index, slot)| Some((index, slot.upgrade()?)));
        if let Some((index, slot)) = open.min_by_key(|(_, slot)| slot.rank.load(Ordering::Relaxed)) {
            slot.evict();
            self.slots.remove(index);
        }
    }
}

/// Returns the connections that `listener` accepts, each after its TLS handshake, if the port has one.
pub(crate) fn incoming(
    listener: TcpListener,
    acceptor: Acceptor,
    port: Port,
    diversion: Option<Diversion>,
) -> impl Stream<Item = io::Result<BoundedConnection>> + Send {
    let listener = BoundedListener { listener, port, slots: Vec::new() };
    let accepted = stream::unfold(listener, |mut listener| async move { Some((listener.accept().await, listener)) });

    // The listener's limit includes the connections that are in their handshake.
    accepted
        .map(move |(stream, slot)| handshake_or_divert(acceptor.clone(), stream, slot, diversion.clone()))
        .buffer_unordered(usize::MAX)
        .filter_map(|result| std::future::ready(result.transpose()))
}

/// Performs the handshake of an ordinary connection. Returns `None` if the connection was diverted instead.
async fn handshake_or_divert(
    acceptor: Acceptor,
    mut stream: TcpStream,
    slot: Arc<Slot>,
    diversion: Option<Diversion>,
) -> io::Result<Option<BoundedConnection>> {
    let mut first = [0];
    if diversion.is_some() {
        tokio::select! {
            _ = tokio::time::timeout(MARKER_TIMEOUT, stream.peek(&mut first)) => {}
            error = poll_fn(|cx| slot.poll_evicted(cx)) => return Err(error),
        }
    }
    let Some(divert) = diversion.filter(|_| first == [DIVERSION_MARKER]) else {
        return handshake(acceptor, stream, slot).await.map(Some);
    };

    stream.read_u8().await?;
    let socket = stream.into_std()?;
    divert(Box::pin(async move { Ok(handshake(acceptor, TcpStream::from_std(socket)?, slot).await?.connection) }));
    Ok(None)
}

async fn handshake(acceptor: Acceptor, stream: TcpStream, slot: Arc<Slot>) -> io::Result<BoundedConnection> {
    let addresses = (stream.peer_addr()?, stream.local_addr()?);
    let connection = tokio::select! {
        connection = acceptor.take(stream) => connection?,
        error = poll_fn(|cx| slot.poll_evicted(cx)) => return Err(error),
    };
    Ok(BoundedConnection { connection, addresses, slot })
}

/// A connection whose reads and writes fail once its listener has evicted it.
pub(crate) struct BoundedConnection {
    connection: Connection,
    /// The caller's address, and the one to which it has connected.
    pub(crate) addresses: (SocketAddr, SocketAddr),
    slot: Arc<Slot>,
}

impl BoundedConnection {
    /// Runs a read or write unless the connection has been evicted, and records it as a use if it completes.
    fn poll_io<T>(
        &mut self,
        cx: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut Connection>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if let Poll::Ready(error) = self.slot.poll_evicted(cx) {
            return Poll::Ready(Err(error));
        }

        let result = operation(Pin::new(&mut self.connection), cx);
        if result.is_ready() {
            self.slot.record_use();
        }
        result
    }
}

impl tonic::transport::server::Connected for BoundedConnection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for BoundedConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll_io(cx, |connection, cx| connection.poll_read(cx, buffer))
    }
}

impl AsyncWrite for BoundedConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_io(cx, |connection, cx| connection.poll_write(cx, buffer))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_io(cx, |connection, cx| connection.poll_write_vectored(cx, buffers))
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_io(cx, |connection, cx| connection.poll_shutdown(cx))
    }
}
