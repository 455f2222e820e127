//! Allocates ports for tests that run concurrently, in blocks below the ephemeral range that are each protected by a
//! lock file.
//!
//! An ephemeral port could be reassigned while a restarting replica is down, but a port in a locked block cannot.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::PathBuf;

const FIRST_PORT: u16 = 21_000;
const PORTS_PER_BLOCK: u16 = 10;
const BLOCK_COUNT: u16 = 500;

/// A block of ports that is reserved until it is dropped.
#[derive(Debug)]
pub(super) struct Ports {
    first: u16,
    path: PathBuf,
    _lock: File,
}

impl Ports {
    /// Reserves a free block in which no port is in use.
    pub(super) fn take() -> Ports {
        let directory = std::env::temp_dir().join("remuda-test-ports");
        fs::create_dir_all(&directory).unwrap();
        let start = u16::try_from(std::process::id() % u32::from(BLOCK_COUNT)).unwrap();
        for number in (0..BLOCK_COUNT).map(|step| (start + step) % BLOCK_COUNT) {
            let first = FIRST_PORT + number * PORTS_PER_BLOCK;
            let path = directory.join(format!("{first}.lock"));
            let Ok(lock) = File::create(&path) else { continue };
            if lock.try_lock().is_ok()
                && (first..first + PORTS_PER_BLOCK).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok())
            {
                return Ports { first, path, _lock: lock };
            }
        }
        panic!("no free block of ports");
    }

    /// Returns the first of the block's ten ports.
    pub(super) fn first(&self) -> u16 {
        self.first
    }
}

impl Drop for Ports {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
