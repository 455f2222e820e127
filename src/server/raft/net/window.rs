//! Limits the data that a call has in flight to what its link carries without building a long queue.
//!
//! TCP keeps a router's queue full, which delays the heartbeats that share the link. A fixed window would be too large
//! for a narrow link or too small for a distant one. So the sender puts small *probe* calls between its data, on the
//! same connection. The response to a probe shows that the data before it has arrived, and its round trip shows how
//! long the queue is. The window grows until that queue reaches [`TARGET_QUEUE_DELAY`].

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use http_body::Frame;
use remuda_wire::raft::v1 as peer;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::Service;

use super::channel::{HTTP2_WINDOW_BYTES, PeerClient};

/// The initial and smallest window. It delays other traffic by a tenth of a second at 10 Mbit/s.
const MIN_WINDOW_BYTES: usize = 128 << 10;
/// The time by which a transfer may lengthen the round trip. It is half of the default heartbeat interval.
const TARGET_QUEUE_DELAY: Duration = Duration::from_millis(50);
/// How long the measurements stay valid once the smallest window suffices. The link may change in the meantime.
const MEASUREMENT_LIFETIME: Duration = Duration::from_secs(1);
const PROBES_PER_WINDOW: usize = 4;

/// A connection whose requests are each sent through a window.
#[derive(Clone)]
pub(in crate::raft) struct WindowedChannel(pub(super) Channel);

impl Service<http::Request<Body>> for WindowedChannel {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = tonic::transport::channel::ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let request = request.map(|source| {
            Body::new(WindowedBody {
                source,
                unsent: Bytes::new(),
                client: PeerClient::new(self.0.clone()),
                window: Window::new(),
                probes: FuturesUnordered::new(),
                in_flight: 0,
                unprobed: 0,
            })
        });
        self.0.call(request)
    }
}

/// The size of a window, and the measurements from which it is derived.
struct Window {
    bytes: usize,
    /// The shortest round trip so far, which stands for that of the idle link.
    shortest_round_trip: Duration,
    /// The last time at which the call had at least the smallest window's worth of data in flight.
    busy_at: Instant,
}

impl Window {
    fn new() -> Window {
        Window { bytes: MIN_WINDOW_BYTES, shortest_round_trip: Duration::MAX, busy_at: Instant::now() }
    }

    fn adjust(&mut self, probe: &Probe) {
        self.shortest_round_trip = self.shortest_round_trip.min(probe.round_trip);
        let target = self.shortest_round_trip + TARGET_QUEUE_DELAY;
        let factor = target.div_duration_f64(probe.round_trip).min(2.0);
        let estimate = (probe.in_flight as f64 * factor) as usize;

        // A probe that had little data ahead of it is no reason to shrink the window, unless it was late.
        let bytes = if probe.round_trip > target { estimate } else { estimate.max(self.bytes) };
        self.bytes = bytes.clamp(MIN_WINDOW_BYTES, HTTP2_WINDOW_BYTES as usize);
    }
}

/// The result of a probe.
struct Probe {
    /// The number of bytes between the previous probe and this one.
    confirmed: usize,
    /// The number of bytes that were in flight when the probe was sent.
    in_flight: usize,
    round_trip: Duration,
}

struct WindowedBody {
    source: Body,
    /// The rest of the last frame from `source`.
    unsent: Bytes,
    client: PeerClient,
    window: Window,
    probes: FuturesUnordered<BoxFuture<'static, Probe>>,
    /// The number of bytes that have been sent, but that no probe has confirmed.
    in_flight: usize,
    /// The number of bytes that have been sent since the last probe.
    unprobed: usize,
}

impl WindowedBody {
    fn send_probe(&mut self) {
        let mut client = self.client.clone();
        let confirmed = std::mem::take(&mut self.unprobed);
        let in_flight = self.in_flight;

        self.probes.push(Box::pin(async move {
            let sent_at = Instant::now();
            // If the connection has failed, the call that sends the data reports it.
            let _ = client.identify(peer::IdentifyRequest::default()).await;
            Probe { confirmed, in_flight, round_trip: sent_at.elapsed() }
        }));
    }
}

impl http_body::Body for WindowedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let body = self.get_mut();
        if body.in_flight - body.unprobed >= MIN_WINDOW_BYTES {
            body.window.busy_at = Instant::now();
        } else if body.window.busy_at.elapsed() > MEASUREMENT_LIFETIME {
            body.window = Window::new();
        }

        // A response may shrink the window, which can make another probe due.
        loop {
            if body.unprobed >= body.window.bytes / PROBES_PER_WINDOW {
                body.send_probe();
            }
            let Poll::Ready(Some(probe)) = body.probes.poll_next_unpin(context) else { break };
            body.in_flight -= probe.confirmed;
            body.window.adjust(&probe);
        }
        if body.in_flight >= body.window.bytes {
            return Poll::Pending;
        }

        if body.unsent.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut body.source).poll_frame(context)) else { return Poll::Ready(None) };
            match frame?.into_data() {
                Ok(data) => body.unsent = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }

        let length = body.unsent.len().min(body.window.bytes / PROBES_PER_WINDOW - body.unprobed);
        body.in_flight += length;
        body.unprobed += length;
        Poll::Ready(Some(Ok(Frame::data(body.unsent.split_to(length)))))
    }
}
