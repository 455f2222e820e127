//! A one-way link between two nodes, which decides the fate of each packet and counts its decisions.

use std::ops::{Add, Sub};
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::plan::seed::RandomStream;

/// The longest time that a rate-limited link queues a packet. Packets that would wait longer are dropped.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(500);
/// The protocol number of TCP in an IPv4 header.
const TCP: u8 = 6;

/// The faults that a link applies to packets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Policy {
    /// Whether the link drops all packets.
    pub(crate) cut: bool,
    /// The probability that a packet is lost, in parts per thousand.
    pub(crate) loss: u32,
    /// The probability that a packet is duplicated, in parts per thousand.
    pub(crate) double: u32,
    /// The fixed delay added to every packet.
    pub(crate) delay: Duration,
    /// The maximum random delay added to each packet, which reorders packets.
    pub(crate) jitter: Duration,
    /// The bandwidth limit in bytes per second, or zero for no limit.
    pub(crate) rate: u64,
    /// The size in bytes above which packets are dropped without notice to the sender.
    pub(crate) mtu: Option<usize>,
    /// The destination ports for which TCP packets are dropped.
    pub(crate) blocked_ports: &'static [u16],
}

/// Packet statistics for a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Counters {
    /// The number of packets delivered, including duplicates.
    pub(crate) carried: u64,
    /// The number of packets dropped because the link was cut.
    pub(crate) cut: u64,
    /// The number of packets dropped because of their size or destination port.
    pub(crate) filtered: u64,
    /// The number of packets dropped at random or because the queue was full.
    pub(crate) lost: u64,
    /// The number of packets that were duplicated.
    pub(crate) doubled: u64,
    /// The number of packets that were delayed.
    pub(crate) late: u64,
    /// The number of packets that queued behind others on a rate-limited link.
    pub(crate) queued: u64,
    /// The number of packets that overtook an earlier one.
    pub(crate) overtook: u64,
}

impl Add for Counters {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            carried: self.carried + other.carried,
            cut: self.cut + other.cut,
            filtered: self.filtered + other.filtered,
            lost: self.lost + other.lost,
            doubled: self.doubled + other.doubled,
            late: self.late + other.late,
            queued: self.queued + other.queued,
            overtook: self.overtook + other.overtook,
        }
    }
}

impl Sub for Counters {
    type Output = Self;

    /// Returns the increase in each counter since `before`.
    fn sub(self, before: Self) -> Self {
        Self {
            carried: self.carried - before.carried,
            cut: self.cut - before.cut,
            filtered: self.filtered - before.filtered,
            lost: self.lost - before.lost,
            doubled: self.doubled - before.doubled,
            late: self.late - before.late,
            queued: self.queued - before.queued,
            overtook: self.overtook - before.overtook,
        }
    }
}

/// The policy and state of a one-way link.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) policy: Policy,
    pub(super) counters: Counters,
    stream: RandomStream,
    /// The time at which a rate-limited link will have sent everything in its queue.
    free_at: Option<Instant>,
    /// The latest arrival time of any packet so far.
    latest: Option<Instant>,
}

impl Link {
    pub(super) fn new(stream: RandomStream) -> Self {
        Self { policy: Policy::default(), counters: Counters::default(), stream, free_at: None, latest: None }
    }

    /// Applies the policy to an IPv4 packet. Returns the delay of each copy to deliver, which is empty if the packet is
    /// dropped.
    pub(super) fn route(&mut self, now: Instant, packet: &[u8]) -> Vec<Duration> {
        let Policy { mtu, blocked_ports, .. } = self.policy;
        let is_too_large = mtu.is_some_and(|mtu| packet.len() > mtu);
        if is_too_large || tcp_destination_port(packet).is_some_and(|port| blocked_ports.contains(&port)) {
            self.counters.filtered += 1;
            return Vec::new();
        }
        self.next(now, packet.len())
    }

    /// Applies the rest of the policy to a packet of `length` bytes that has passed the filters.
    fn next(&mut self, now: Instant, length: usize) -> Vec<Duration> {
        let Policy { cut, loss, double, .. } = self.policy;
        if cut {
            self.counters.cut += 1;
            return Vec::new();
        }
        if self.stream.chance(loss) {
            self.counters.lost += 1;
            return Vec::new();
        }
        let Some(passed) = self.rate_limit_delay(now, length) else {
            self.counters.lost += 1;
            return Vec::new();
        };

        let copies = 1 + u64::from(self.stream.chance(double));
        self.counters.doubled += copies - 1;
        self.counters.carried += copies;
        let arrivals: Vec<Duration> = (0..copies).map(|_| passed + self.random_delay()).collect();

        self.counters.late += u64::from(arrivals.iter().any(|after| !after.is_zero()));
        if let Some(first) = arrivals.iter().min() {
            self.counters.overtook += u64::from(self.latest.is_some_and(|latest| now + *first < latest));
        }
        self.latest = arrivals.iter().map(|after| now + *after).chain(self.latest).max();
        arrivals
    }

    /// Returns a packet's delay due to the rate limit, or `None` if the queue is full.
    fn rate_limit_delay(&mut self, now: Instant, length: usize) -> Option<Duration> {
        if self.policy.rate == 0 {
            return Some(Duration::ZERO);
        }
        let free_at = self.free_at.map_or(now, |free_at| free_at.max(now));
        let waits = free_at - now;
        if waits > MAX_QUEUE_DELAY {
            return None;
        }
        self.counters.queued += u64::from(!waits.is_zero());
        let takes = Duration::from_micros(length as u64 * 1_000_000 / self.policy.rate);
        self.free_at = Some(free_at + takes);
        Some(waits + takes)
    }

    fn random_delay(&mut self) -> Duration {
        let max_jitter_us = u64::try_from(self.policy.jitter.as_micros()).expect("the jitter fits in 64 bits");
        let jitter_us = if max_jitter_us == 0 { 0 } else { self.stream.between(0, max_jitter_us) };
        self.policy.delay + Duration::from_micros(jitter_us)
    }
}

/// Returns the destination port of an IPv4 packet, or `None` if it does not carry TCP.
fn tcp_destination_port(packet: &[u8]) -> Option<u16> {
    let header_length = usize::from(packet.first()? & 0x0f) * 4;
    let port = packet.get(header_length + 2..)?.first_chunk()?;
    (packet.get(9) == Some(&TCP)).then_some(u16::from_be_bytes(*port))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::seed::Seed;

    fn link(policy: Policy) -> Link {
        Link { policy, ..Link::new(Seed(3).stream("link")) }
    }

    #[test]
    fn default_link_delivers_without_delay() {
        let mut link = link(Policy::default());
        assert!((0..100).all(|_| link.next(Instant::now(), 100) == [Duration::ZERO]));
        assert_eq!(link.counters, Counters { carried: 100, ..Counters::default() });
    }

    #[test]
    fn cut_link_drops_and_counts_packets() {
        let mut link = link(Policy { cut: true, ..Policy::default() });
        assert!((0..100).all(|_| link.next(Instant::now(), 100).is_empty()));
        assert_eq!(link.counters, Counters { cut: 100, ..Counters::default() });
    }

    fn packet(protocol: u8, source_port: u16, destination_port: u16, length: usize) -> Vec<u8> {
        let mut packet = vec![0; length];
        packet[0] = 0x45;
        packet[9] = protocol;
        packet[20..22].copy_from_slice(&source_port.to_be_bytes());
        packet[22..24].copy_from_slice(&destination_port.to_be_bytes());
        packet
    }

    #[test]
    fn firewall_drops_only_tcp_packets_to_its_ports() {
        const UDP: u8 = 17;
        let mut link = link(Policy { blocked_ports: &[7400], ..Policy::default() });
        let packets = [packet(TCP, 40_000, 7400, 60), packet(TCP, 7400, 40_000, 60), packet(UDP, 40_000, 7400, 60)];
        assert_eq!(packets.map(|packet| link.route(Instant::now(), &packet).len()), [0, 1, 1]);
        assert_eq!(link.counters, Counters { carried: 2, filtered: 1, ..Counters::default() });
    }

    #[test]
    fn black_hole_drops_only_large_packets() {
        let mut link = link(Policy { mtu: Some(1_000), ..Policy::default() });
        let copies = [1_000, 1_001].map(|length| link.route(Instant::now(), &packet(TCP, 1, 2, length)).len());
        assert_eq!((copies, link.counters.filtered), ([1, 0], 1));
    }

    #[test]
    fn lossy_link_follows_policy_deterministically() {
        let delay = Duration::from_millis(20);
        let jitter = Duration::from_millis(10);
        let policy = Policy { loss: 200, double: 100, delay, jitter, ..Policy::default() };
        let now = Instant::now();
        let run = || {
            let mut link = link(policy);
            let arrivals: Vec<_> = (0..1000).map(|_| link.next(now, 100)).collect();
            (arrivals, link.counters)
        };
        let (arrivals, counters) = run();
        assert!((150..250).contains(&counters.lost) && (50..110).contains(&counters.doubled), "{counters:?}");
        assert!(arrivals.iter().flatten().all(|after| *after >= delay && *after <= delay + jitter));
        assert_eq!(run(), (arrivals, counters));
    }
    #[test]
    fn rate_limited_link_queues_and_drops_overflow() {
        let mut link = link(Policy { rate: 10_000, ..Policy::default() });
        let now = Instant::now();
        let arrivals: Vec<_> = (0..10).map(|_| link.next(now, 1_000)).collect();
        let after = |millis| vec![Duration::from_millis(millis)];
        assert_eq!(arrivals[..3], [after(100), after(200), after(300)]);
        assert_eq!(link.counters.lost, 4, "after half a second nothing more fits: {arrivals:?}");
        assert_eq!(link.next(now + Duration::from_secs(1), 1_000), after(100), "an idle link is free again");
        assert_eq!((link.counters.queued, link.counters.overtook), (5, 0));
    }

    #[test]
    fn jitter_reorders_packets() {
        let mut link = link(Policy { jitter: Duration::from_millis(50), ..Policy::default() });
        let now = Instant::now();
        (0..100).for_each(|_| drop(link.next(now, 100)));
        assert!(link.counters.overtook > 50, "{:?}", link.counters);
    }
}
