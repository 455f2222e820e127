//! Carries a connection over a stream of frames, without filling the queues of the routers on its way.
//!
//! An agent's callbacks share the host's link with its heartbeats, and may share a link between replicas with Raft's.
//! TCP alone would delay those by the whole length of a router's queue. So each end reports how many frames it has
//! consumed, and the other limits the data in flight by the delay that it measures. The reports also show that the
//! other end is alive, however many balancers, proxies and replicas are in between.

#[cfg(test)]
mod tests;
mod window;

use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use tokio::sync::{mpsc, watch};

use self::window::Window;
use crate::chunks::join_chunks;
use crate::custom::ByteStream;

/// The maximum size of an encoded frame, which is 128 KiB of data and a few fields.
pub const MAX_FRAME_BYTES: usize = 129 << 10;
/// The number of frames with data that an end may send before the other has consumed any.
const MAX_UNCONSUMED_FRAMES: usize = 64;
/// The number of frames that may wait to be sent, which lets encoding overlap with sending.
const QUEUED_FRAMES: usize = 4;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of intervals without a frame after which the other end counts as dead.
const MAX_SILENT_INTERVALS: u32 = 8;

/// A message between the two ends.
#[derive(Debug)]
pub struct Frame {
    /// The next bytes of the connection, which may be none.
    pub data: Bytes,
    /// The total number of frames with data that the sender has received and consumed.
    pub consumed: u64,
}

/// One end of an exchange of frames.
#[non_exhaustive]
pub struct FrameLink {
    /// The frames from the other end.
    pub incoming: BoxStream<'static, Frame>,
    /// The queue of frames for the other end.
    pub outgoing: mpsc::Sender<Frame>,
}

impl FrameLink {
    /// Creates an end from its two directions.
    pub fn new(incoming: BoxStream<'static, Frame>, outgoing: mpsc::Sender<Frame>) -> Self {
        Self { incoming, outgoing }
    }

    /// Creates a queue for one direction.
    pub fn queue() -> (mpsc::Sender<Frame>, BoxStream<'static, Frame>) {
        let (sender, mut receiver) = mpsc::channel(QUEUED_FRAMES);
        (sender, stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed())
    }

    /// Starts to exchange frames, and returns the connection that they carry. It ends if the other end falls silent.
    pub fn into_connection(self) -> Box<dyn ByteStream> {
        let ticks = stream::repeat(KEEPALIVE_INTERVAL).then(tokio::time::sleep);
        self.connect(ticks.boxed())
    }

    fn connect(self, ticks: BoxStream<'static, ()>) -> Box<dyn ByteStream> {
        let (writer, written) = mpsc::channel(1);
        let (received, mut reader) = mpsc::channel(MAX_UNCONSUMED_FRAMES);
        let (counter, consumed) = watch::channel(0);
        tokio::spawn(self.exchange(written, received, consumed, ticks));

        let chunks = stream::poll_fn(move |cx| reader.poll_recv(cx));
        let counted = chunks.inspect(move |_| counter.send_modify(|count| *count += 1));
        join_chunks(counted.map(Ok).boxed(), writer)
    }

    /// Sends the `written` chunks and delivers the `received` ones, until either end closes or breaks the protocol.
    async fn exchange(
        mut self,
        mut written: mpsc::Receiver<Bytes>,
        received: mpsc::Sender<Bytes>,
        mut consumed: watch::Receiver<u64>,
        mut ticks: BoxStream<'static, ()>,
    ) -> Option<()> {
        // This clock never jumps, but starts at the time of day, so that all connections begin their rounds together.
        let began = Instant::now();
        let time_of_day = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let now = || time_of_day + began.elapsed();

        let mut window = Window::new(now());
        let mut unsent = Bytes::new();
        let mut silent_intervals = 0;
        let mut is_report_due = false;
        let mut is_writing = true;

        while (is_writing || !window.is_empty()) && silent_intervals <= MAX_SILENT_INTERVALS {
            let sendable = unsent.len().min(window.next_frame_bytes(now()));

            tokio::select! {
                frame = self.incoming.next() => {
                    let frame = frame?;
                    silent_intervals = 0;
                    window.acknowledge(frame.consumed, now());
                    if !frame.data.is_empty() {
                        received.try_send(frame.data).ok()?;
                    }
                }
                chunk = written.recv(), if is_writing && unsent.is_empty() => {
                    is_writing = chunk.is_some();
                    unsent = chunk.unwrap_or_default();
                }
                slot = self.outgoing.reserve(), if sendable > 0 || is_report_due => {
                    slot.ok()?.send(Frame { data: unsent.split_to(sendable), consumed: *consumed.borrow_and_update() });
                    window.record_sent(sendable, now());
                    is_report_due = false;
                }
                changed = consumed.changed() => {
                    changed.ok()?;
                    is_report_due = true;
                }
                _ = ticks.next() => {
                    silent_intervals += 1;
                    is_report_due = true;
                }
            }
        }
        Some(())
    }
}
