//! Limits the number of concurrent test clusters to three per two cores, using file locks shared by all test processes.
//!
//! Clusters spend most of their time waiting for elections, deadlines and the disk, so there can be more of them than
//! cores. With many more, CPU contention would decide the results.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::num::NonZero;
use std::path::Path;
use std::thread::{self, available_parallelism};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};

/// The interval between attempts to take a lock. Attempts are cheap, and clusters run far longer than this.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A permit to run one cluster, which is released on drop.
#[derive(Debug)]
pub struct Permit {
    _lock: File,
    since: Instant,
}

impl Permit {
    /// Blocks until a permit is free. Only the test runner's timeout limits the wait.
    pub fn take() -> Self {
        let cores = available_parallelism().map_or(1, NonZero::get);
        let permits = cores + cores / 2;
        loop {
            for number in 0..permits {
                let path = std::env::temp_dir().join(format!("remuda-test-cluster-{number}.lock"));
                let file = open(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
                if flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
                    return Self { _lock: file, since: Instant::now() };
                }
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Opens a lock file, creating it if necessary.
///
/// Lock files are never deleted, because locking a deleted file excludes nobody. The file may therefore belong to
/// another user. It can then still be locked, but not opened with write or create flags, so a read-only open is tried
/// first.
fn open(path: &Path) -> io::Result<File> {
    File::open(path).or_else(|_| OpenOptions::new().create(true).truncate(false).write(true).open(path))
}

/// Appends how long the permit was held to the file named by `REMUDA_TEST_TIMES`, from which `.ci/test` reports the
/// slowest tests. Few clusters run at once, so these times dominate the duration of the test suite.
impl Drop for Permit {
    fn drop(&mut self) {
        let seconds = self.since.elapsed().as_secs_f64();
        println!("had a cluster for {seconds:.1} s");
        let Some(times) = std::env::var_os("REMUDA_TEST_TIMES") else { return };
        let line = format!("{seconds:6.1} s  {}\n", thread::current().name().unwrap_or("a test"));
        let _ = OpenOptions::new().append(true).open(times).and_then(|mut file| file.write_all(line.as_bytes()));
    }
}
