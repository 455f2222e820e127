//! Models how long a replica's disk takes. The data itself goes to real files once that time has passed, so a crash
//! loses whatever was still waiting. A power failure also loses what RocksDB has written to its log without a sync.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::{HostId, ms, system};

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

/// The length that each file had when it was last synced.
static SYNCED_LENGTHS: Mutex<BTreeMap<PathBuf, u64>> = Mutex::new(BTreeMap::new());

pub(super) fn record_sync(file: RawFd) {
    let link = format!("/proc/self/fd/{file}");
    SYNCED_LENGTHS.lock().insert(fs::read_link(&link).unwrap(), fs::metadata(&link).unwrap().len());
}

/// Truncates each of RocksDB's write-ahead logs in `directory` at a random point after its last sync.
pub(super) fn lose_unsynced_writes(directory: &Path) {
    let kept_percent = if rand::random() { 0 } else { rand::random_range(0..=100) };
    let files = fs::read_dir(directory.canonicalize().unwrap()).unwrap().map(|entry| entry.unwrap().path());

    for path in files.filter(|path| path.extension().is_some_and(|extension| extension == "log")) {
        let file = fs::File::options().write(true).open(&path).unwrap();
        let length = file.metadata().unwrap().len();
        let synced = SYNCED_LENGTHS.lock().get(&path).map_or(0, |synced| length.min(*synced));
        file.set_len(synced + (length - synced) * kept_percent / 100).unwrap();
    }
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
