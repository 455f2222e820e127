//! Models TCP connections over links with bandwidth, queues and latency.
//!
//! Each host has an uplink and a downlink, which are first-in, first-out queues. A connection with much to send keeps
//! them full, as TCP's congestion control does, so the packets of other connections wait behind it. Data that a fault
//! drops is sent again with exponential backoff.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt as _};
use remuda_transport::ByteStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint};

use super::system::{current_host, now};
use super::{HostId, ms};

/// The most data that is sent at once. It stands for several packets, which keeps the simulation fast.
const SEGMENT_BYTES: usize = 8 << 10;
/// The size of the largest packet that gets through a simulated link whose MTU is misconfigured.
const SMALL_PACKET_BYTES: usize = 1_400;
/// Linux's shortest retransmission timeout.
const RETRANSMISSION_TIMEOUT: Duration = ms(200);
const LATENCY_BETWEEN_SITES: Duration = ms(10);

/// One direction of a host's connection to the network.
#[derive(Debug, Clone, Copy)]
pub(super) struct Link {
    bytes_per_second: u64,
    queue_bytes: usize,
    /// The time at which everything in the queue will have been sent.
    idle_at: Duration,
}

impl Link {
    pub(super) fn new(megabits_per_second: u64, queue_bytes: usize) -> Link {
        Link { bytes_per_second: megabits_per_second * 125_000, queue_bytes, idle_at: Duration::ZERO }
    }

    pub(super) fn time_for(&self, bytes: usize) -> Duration {
        Duration::from_micros(bytes as u64 * 1_000_000 / self.bytes_per_second)
    }

    fn has_room(&self) -> bool {
        self.idle_at < now() + self.time_for(self.queue_bytes)
    }

    /// Queues `bytes`, and returns the time at which they will have been sent.
    fn enqueue(&mut self, bytes: usize) -> Duration {
        self.idle_at = self.idle_at.max(now()) + self.time_for(bytes);
        self.idle_at
    }
}

impl Default for Link {
    fn default() -> Link {
        Link::new(1_000, 1 << 20)
    }
}

/// A host's links and their faults.
#[derive(Debug, Default)]
pub(super) struct Interface {
    pub(super) uplink: Link,
    pub(super) downlink: Link,
    /// The time that packets from this host travel after they have left the queues.
    pub(super) latency: Duration,
    /// The data center in which the host runs.
    pub(super) site: usize,
    pub(super) drops_outgoing: bool,
    pub(super) drops_incoming: bool,
    pub(super) drops_large_packets: bool,
    /// Whether a firewall blocks the connections to this host's ports, but not those that it opens.
    pub(super) is_firewalled: bool,
    /// The hosts to which a firewall refuses this one's new connections.
    pub(super) cannot_call: BTreeSet<HostId>,
    /// A host with which this one cannot exchange packets.
    pub(super) cut_off_from: Option<HostId>,
    /// Another host to which this host's name resolves.
    pub(super) resolves_to: Option<HostId>,
    pub(super) received_bytes: usize,
    listener: Option<mpsc::UnboundedSender<usize>>,
}

/// One direction of a simulated TCP connection. Pipes are stored in pairs: the client writes to the pipe at an even
/// index, and the server to the next one.
#[derive(Debug, Default)]
struct Pipe {
    from: HostId,
    to: HostId,
    unsent: BytesMut,
    /// Whether the writing end has been closed, but the end of the stream has not been sent to the reader yet.
    must_send_end: bool,
    /// The segments that are travelling, with their arrival times. An empty one ends the stream.
    in_flight: VecDeque<(Duration, Bytes)>,
    /// The time of the next retransmission, and the delay before it.
    retransmission: Option<(Duration, Duration)>,
    received: BytesMut,
    has_ended: bool,
    reader: Option<Waker>,
    is_reader_gone: bool,
}

#[derive(Debug, Default)]
pub(super) struct Network {
    interfaces: BTreeMap<HostId, Interface>,
    pipes: Vec<Pipe>,
    /// The pipes that have something to send or to deliver.
    active: BTreeSet<usize>,
    /// The hosts whose tasks the network has woken.
    woken: BTreeSet<HostId>,
    /// A hash of the time, pipe and size of every delivery.
    trace: DefaultHasher,
}

thread_local! {
    static NETWORK: RefCell<Network> = RefCell::default();
}

pub(super) fn with_network<T>(work: impl FnOnce(&mut Network) -> T) -> T {
    NETWORK.with_borrow_mut(work)
}

pub(super) fn with_interface<T>(host: HostId, work: impl FnOnce(&mut Interface) -> T) -> T {
    with_network(|network| work(network.interface(host)))
}

impl Network {
    pub(super) fn trace_hash(&self) -> u64 {
        self.trace.finish()
    }

    /// Sends and delivers everything that is due, and returns the hosts that have tasks to run.
    pub(super) fn advance(&mut self) -> BTreeSet<HostId> {
        let mut senders = Vec::from_iter(self.active.iter().copied());
        for index in &senders {
            self.deliver(*index);
        }

        // The connection with the least in flight goes first, so that they share a link evenly.
        senders.sort_by_key(|index| self.pipes[*index].in_flight.len());
        while !senders.is_empty() {
            senders.retain(|index| self.send_segment(*index));
        }

        let is_active = |pipe: &Pipe| !pipe.unsent.is_empty() || pipe.must_send_end || !pipe.in_flight.is_empty();
        self.active.retain(|index| is_active(&self.pipes[*index]));
        std::mem::take(&mut self.woken)
    }

    /// Returns the time of the next arrival or retransmission.
    pub(super) fn next_event(&self) -> Option<Duration> {
        let times = |pipe: &Pipe| [pipe.in_flight.front().map(|(at, _)| *at), pipe.retransmission.map(|(at, _)| at)];
        self.active.iter().flat_map(|index| times(&self.pipes[*index])).flatten().min()
    }

    /// Discards what `host` has not sent yet, including the ends of its connections, as a power failure does.
    pub(super) fn discard_unsent(&mut self, host: HostId) {
        for pipe in self.pipes.iter_mut().filter(|pipe| pipe.from == host) {
            pipe.unsent.clear();
            pipe.must_send_end = false;
        }
    }

    /// Ends all connections of `host`, as a restarted proxy does.
    pub(super) fn reset_connections(&mut self, host: HostId) {
        for (index, pipe) in self.pipes.iter_mut().enumerate() {
            if !pipe.has_ended && [pipe.from, pipe.to].contains(&host) {
                pipe.in_flight = VecDeque::from([(now(), Bytes::new())]);
                self.active.insert(index);
            }
        }
    }

    fn interface(&mut self, host: HostId) -> &mut Interface {
        self.interfaces.entry(host).or_default()
    }

    fn latency(&mut self, from: HostId, to: HostId) -> Duration {
        let is_same_site = self.interface(from).site == self.interface(to).site;
        self.interface(from).latency + if is_same_site { Duration::ZERO } else { LATENCY_BETWEEN_SITES }
    }

    /// Returns `true` if a fault drops a packet of `bytes` on a connection that was opened to `server`.
    fn drops(&mut self, from: HostId, to: HostId, server: HostId, bytes: usize) -> bool {
        let blocks = |interface: &Interface, other| {
            interface.cut_off_from == Some(other) || (interface.drops_large_packets && bytes > SMALL_PACKET_BYTES)
        };
        from != to
            && (self.interface(from).drops_outgoing
                || self.interface(to).drops_incoming
                || self.interface(server).is_firewalled
                || blocks(self.interface(from), to)
                || blocks(self.interface(to), from))
    }

    /// Sends the next TCP segment on the pipe (one direction of a connection) at `index`. Returns `false` if there is
    /// nothing to send, or if the segment must wait for a retransmission or for room in a link's queue.
    fn send_segment(&mut self, index: usize) -> bool {
        let pipe = &mut self.pipes[index];
        if pipe.retransmission.is_some_and(|(at, _)| now() < at) {
            return false;
        }
        let retransmission = pipe.retransmission.take();
        let bytes = pipe.unsent.len().min(SEGMENT_BYTES);
        if bytes == 0 && !pipe.must_send_end {
            return false;
        }

        let Pipe { from, to, .. } = *pipe;
        let server = if index.is_multiple_of(2) { to } else { from };
        if self.drops(from, to, server, bytes) {
            let delay = retransmission.map_or(RETRANSMISSION_TIMEOUT, |(_, delay)| delay * 2);
            self.pipes[index].retransmission = Some((now() + delay, delay));
            return false;
        }

        let has_room = self.interface(from).uplink.has_room() && self.interface(to).downlink.has_room();
        if !has_room && bytes > SMALL_PACKET_BYTES && !self.pipes[index].in_flight.is_empty() {
            return false;
        }

        let sent_at = self.interface(from).uplink.enqueue(bytes).max(self.interface(to).downlink.enqueue(bytes));
        // Tokio's timers have a resolution of a millisecond, so nothing happens in between.
        let arrival = ms(sent_at.as_millis() as u64 + 1) + self.latency(from, to);
        let pipe = &mut self.pipes[index];
        pipe.must_send_end &= bytes > 0;
        pipe.in_flight.push_back((arrival, pipe.unsent.split_to(bytes).freeze()));
        true
    }

    fn deliver(&mut self, index: usize) {
        while let Some((_, segment)) = self.pipes[index].in_flight.pop_front_if(|(at, _)| *at <= now()) {
            (now(), index, segment.len()).hash(&mut self.trace);
            let to = self.pipes[index].to;
            self.interface(to).received_bytes += segment.len();

            let pipe = &mut self.pipes[index];
            pipe.has_ended |= segment.is_empty();
            if pipe.is_reader_gone && !pipe.has_ended {
                // The kernel responds with a reset.
                pipe.unsent.clear();
                self.close(index ^ 1);
                continue;
            }

            if !pipe.has_ended {
                pipe.received.extend_from_slice(&segment);
            }
            if let Some(reader) = pipe.reader.take() {
                reader.wake();
                self.woken.insert(to);
            }
        }
    }

    fn close(&mut self, index: usize) {
        self.pipes[index].must_send_end = true;
        self.active.insert(index);
    }

    /// Creates a simulated TCP connection as two pipes, one per direction. Returns the index of the pipe from the
    /// client to the server.
    fn open(&mut self, client: HostId, server: HostId) -> io::Result<usize> {
        if self.interface(client).cannot_call.contains(&server) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }

        let index = self.pipes.len();
        let listener = self.interface(server).listener.as_ref();
        listener.and_then(|listener| listener.send(index + 1).ok()).ok_or(io::ErrorKind::ConnectionRefused)?;
        self.woken.insert(server);

        self.pipes.push(Pipe { from: client, to: server, ..Pipe::default() });
        self.pipes.push(Pipe { from: server, to: client, ..Pipe::default() });
        Ok(index)
    }

    /// Returns how long a TCP handshake takes, or `None` if its packets are dropped.
    fn handshake_time(&mut self, client: HostId, server: HostId) -> Option<Duration> {
        let mut one_way = |from, to| {
            let sent_at = self.interface(from).uplink.enqueue(0).max(self.interface(to).downlink.enqueue(0));
            (!self.drops(from, to, server, 0)).then(|| sent_at - now() + ms(1) + self.latency(from, to))
        };
        Some(one_way(client, server)? + one_way(server, client)?)
    }
}

/// Returns the peer endpoint of `host`.
pub(super) fn endpoint_of(host: HostId) -> String {
    format!("simulated:{host}")
}

/// Returns a channel from the current host to `endpoint`.
pub(in crate::raft) fn connect(endpoint: &Endpoint, timeout: Duration) -> Channel {
    let client = current_host();
    let name = HostId::from(endpoint.uri().port_u16().unwrap());
    remuda_transport::connect_with(endpoint, move || async move {
        let server = with_interface(name, |interface| interface.resolves_to).unwrap_or(name);
        let handshake = with_network(|network| network.handshake_time(client, server)).filter(|time| *time < timeout);
        tokio::time::sleep(handshake.unwrap_or(timeout)).await;
        handshake.ok_or(io::ErrorKind::TimedOut)?;

        let outgoing = with_network(|network| network.open(client, server))?;
        io::Result::Ok(Box::new(Socket { outgoing }) as Box<dyn ByteStream>)
    })
}

/// Returns the connections to the current host.
pub(in crate::raft) fn listen() -> impl Stream<Item = io::Result<Socket>> {
    let (listener, accepted) = mpsc::unbounded_channel();
    with_interface(current_host(), |interface| interface.listener = Some(listener));
    UnboundedReceiverStream::new(accepted).map(|outgoing| Ok(Socket { outgoing }))
}

/// One end of a connection. Writes never wait, as if the kernel's buffers were larger than HTTP/2's windows.
pub(in crate::raft) struct Socket {
    outgoing: usize,
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        with_network(|network| {
            let pipe = &mut network.pipes[self.outgoing ^ 1];
            if pipe.received.is_empty() && !pipe.has_ended {
                pipe.reader = Some(context.waker().clone());
                return Poll::Pending;
            }

            let length = pipe.received.len().min(buffer.remaining());
            buffer.put_slice(&pipe.received.split_to(length));
            Poll::Ready(Ok(()))
        })
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        with_network(|network| {
            network.pipes[self.outgoing].unsent.extend_from_slice(bytes);
            network.active.insert(self.outgoing);
        });
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        with_network(|network| network.close(self.outgoing));
        Poll::Ready(Ok(()))
    }
}

impl Connected for Socket {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl Drop for Socket {
    fn drop(&mut self) {
        with_network(|network| {
            network.close(self.outgoing);
            network.pipes[self.outgoing ^ 1].is_reader_gone = true;
        });
    }
}
