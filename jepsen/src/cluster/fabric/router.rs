//! The router thread, which reads packets from the senders' devices, applies each link's policy and delivers them when
//! they are due.
//!
//! Delayed packets wait in a heap, and the earliest of them bounds the timeout for polling the devices.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{Links, Node};

/// The maximum size of a packet read from a device.
const MAX_PACKET_BYTES: usize = 65_536;
/// The maximum number of delayed packets. Any more are dropped.
const MAX_DELAYED_PACKETS: usize = 100_000;

/// A delayed packet, ordered by delivery time and then by arrival order.
type DelayedPacket = Reverse<(Instant, u64, Node, Vec<u8>)>;

/// Routes packets until the process exits.
pub(super) fn run(devices: &[(Node, File)], links: &Mutex<Links>) {
    let mut delayed: BinaryHeap<DelayedPacket> = BinaryHeap::new();
    let mut buffer = vec![0; MAX_PACKET_BYTES];
    let mut sequence = 0;

    loop {
        let timeout = delayed.peek().map(|Reverse((due, ..))| due.saturating_duration_since(Instant::now()));
        let ready = wait(devices, timeout);
        for device in ready {
            let (from, tun) = &devices[device];
            let Some(length) = read(tun, &mut buffer) else { continue };
            let packet = &buffer[..length];
            let Some(to) = receiver(packet) else { continue };

            let arrivals =
                links.lock().unwrap_or_else(PoisonError::into_inner).link(*from, to).route(Instant::now(), packet);
            for after in arrivals {
                if after.is_zero() {
                    deliver(devices, to, packet);
                } else if delayed.len() < MAX_DELAYED_PACKETS {
                    sequence += 1;
                    delayed.push(Reverse((Instant::now() + after, sequence, to, packet.to_vec())));
                }
            }
        }

        let now = Instant::now();
        while delayed.peek().is_some_and(|Reverse((due, ..))| *due <= now) {
            if let Some(Reverse((_, _, to, packet))) = delayed.pop() {
                deliver(devices, to, &packet);
            }
        }
    }
}

/// Waits until some devices are readable or `timeout` elapses, and returns their indexes.
fn wait(devices: &[(Node, File)], timeout: Option<Duration>) -> Vec<usize> {
    let mut fds: Vec<_> = devices.iter().map(|(_, tun)| PollFd::new(tun, PollFlags::IN)).collect();
    let timeout = timeout.map(|after| Timespec {
        tv_sec: i64::try_from(after.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: i64::from(after.subsec_nanos()),
    });
    // Treat an interrupted poll as an early timeout.
    if poll(&mut fds, timeout.as_ref()).is_err() {
        return Vec::new();
    }
    let ready = fds.iter().enumerate().filter(|(_, fd)| fd.revents().contains(PollFlags::IN));
    ready.map(|(index, _)| index).collect()
}

fn read(mut tun: &File, buffer: &mut [u8]) -> Option<usize> {
    match tun.read(buffer) {
        Ok(length) => Some(length),
        Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock) => None,
        Err(error) => panic!("cannot read from a fabric device: {error}"),
    }
}

/// Returns the destination node of an IPv4 packet, or `None` for any other packet.
fn receiver(packet: &[u8]) -> Option<Node> {
    let version = packet.first()? >> 4;
    (version == 4).then(|| packet.get(19).copied()).flatten()
}

fn deliver(devices: &[(Node, File)], to: Node, packet: &[u8]) {
    if let Some((_, tun)) = devices.iter().find(|(node, _)| *node == to) {
        // Ignore errors: a device that is full or down drops packets, as a real network would.
        let _ = (&mut &*tun).write(packet);
    }
}
