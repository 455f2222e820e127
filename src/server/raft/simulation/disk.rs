//! Models how long a replica's disk takes. The data itself goes to real files once that time has passed, so a crash
//! loses whatever was still waiting. `power` decides what a power failure loses besides.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::JoinHandle;

use super::{HostId, ms, system};

/// The size of a simulated replica's journal. It is small, so that it often wraps around.
pub(super) const JOURNAL_BYTES: u64 = 128 << 10;

/// The condition of one host's disk.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Disk {
    /// The time that a sync takes in addition to the usual few milliseconds.
    pub(super) sync_delay: Duration,
    /// Whether all work on the state database hangs.
    pub(super) blocks_state: bool,
}

thread_local! {
    static DISKS: RefCell<BTreeMap<HostId, Disk>> = const { RefCell::new(BTreeMap::new()) };
}

pub(super) fn configure(host: HostId, change: impl FnOnce(&mut Disk)) {
    DISKS.with_borrow_mut(|disks| change(disks.entry(host).or_default()));
}

fn current() -> Disk {
    DISKS.with_borrow(|disks| disks.get(&system::current_host()).copied().unwrap_or_default())
}

/// Waits for as long as a sync takes on the current host. Repairing the disk ends a slow sync early.
pub(in crate::raft) async fn sync() {
    let started = system::now();
    tokio::time::sleep(ms(rand::random_range(1..4))).await;
    while system::now() < started + current().sync_delay {
        tokio::time::sleep(ms(20)).await;
    }
}

/// Runs blocking `work` in an ordinary task, once the current host's disk allows it.
pub(crate) fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(async {
        while current().blocks_state {
            tokio::time::sleep(ms(20)).await;
        }
        work()
    })
}

/// Returns the size of a new journal, which is `usual_bytes` outside of a simulation.
pub(in crate::raft) fn adapt_journal_size(usual_bytes: u64) -> u64 {
    if system::is_running() { JOURNAL_BYTES } else { usual_bytes }
}

/// Adapts the RocksDB options of a state database to the simulation. Automatic compactions are disabled, because their
/// timing is not deterministic. A random half of the databases lose their unflushed rows in a crash.
pub(in crate::raft) fn adapt_state_options(options: &mut rocksdb::Options) {
    if !system::is_running() {
        return;
    }

    let loses_rows: bool = rand::random();
    options.set_disable_auto_compactions(true);
    *options = options.get_options_from_string(format!("avoid_flush_during_shutdown={loses_rows}")).unwrap();
}
