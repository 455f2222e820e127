//! The ways in which a single replica can fail.

use rand::seq::IndexedRandom as _;

use super::clients::padding;
use super::cluster::Cluster;
use super::network::with_interface;
use super::power::Loss;
use super::{HostId, disk, ms};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The process dies, and the kernel closes its connections.
    Crash,
    /// The host dies without closing its connections, and loses some or all of what it has not synced.
    PowerLoss,
    /// The process stops running.
    Pause,
    /// No packet passes between this replica and the others, but clients still reach it.
    Isolated,
    /// The replica can send, but receives nothing.
    Deaf,
    /// Connections to the replica's ports are blocked, but those that it opens work.
    Firewall,
    /// The replica's link loses large packets.
    WrongMtu,
    /// Each sync of the log takes three seconds.
    SlowSync,
    /// Writes to the state database hang, so that the replica commits entries but soon cannot apply them.
    BlockedState,
}

impl Fault {
    pub(super) fn random() -> Fault {
        use Fault::*;
        let all = [Crash, PowerLoss, Pause, Isolated, Deaf, Firewall, WrongMtu, SlowSync, BlockedState];
        *all.choose(&mut rand::rng()).unwrap()
    }
}

impl Cluster {
    pub(super) fn inject(&mut self, host: HostId, fault: Fault) {
        tracing::info!(host, ?fault, "FAULT");
        match fault {
            Fault::Crash => self.kill(host),
            Fault::PowerLoss => {
                self.wait_until_raft_runs(host);
                self.cut_power(host, Loss::random());
            }
            // This write makes sure that there is a large packet to lose.
            Fault::WrongMtu if self.serving().contains(&host) => self.write(host, padding(2_000)),
            _ => {}
        }
        self.set_fault(host, fault, true);
    }

    pub(super) fn repair(&mut self, host: HostId, fault: Fault) {
        tracing::info!(host, ?fault, "REPAIR");
        self.set_fault(host, fault, false);
        self.start_replica(host);
    }

    fn set_fault(&mut self, host: HostId, fault: Fault, is_active: bool) {
        match fault {
            Fault::Crash => {}
            Fault::Pause => self.set_paused(host, is_active),
            Fault::PowerLoss | Fault::Isolated => with_interface(host, |interface| {
                interface.drops_incoming = is_active;
                interface.drops_outgoing = is_active;
            }),
            Fault::Deaf => with_interface(host, |interface| interface.drops_incoming = is_active),
            Fault::Firewall => {
                with_interface(host, |interface| interface.is_firewalled = is_active);
                self.clients.unreachable.remove(&host);
                self.clients.unreachable.extend(is_active.then_some(host));
            }
            Fault::WrongMtu => with_interface(host, |interface| interface.drops_large_packets = is_active),
            Fault::SlowSync => disk::configure(host, |disk| disk.sync_delay = ms(if is_active { 3_000 } else { 0 })),
            Fault::BlockedState => disk::configure(host, |disk| disk.blocks_state = is_active),
        }
    }
}
