//! Reserves a block of ports for a cluster, below the system's ephemeral port range.
//!
//! Blocks are reserved with the same lock files that `remuda dev` uses, so a process that restarts finds its ports
//! still free.

use std::fs::{File, OpenOptions};
use std::hash::{BuildHasher as _, RandomState};
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use rustix::fs::{FlockOperation, flock};

use crate::settings;

/// The layout of a port block, which matches that of `remuda dev`.
mod limits {
    /// The first port of the first block.
    pub(super) const FIRST_PORT: u16 = 10_000;
    /// The start of the system's ephemeral port range.
    pub(super) const EPHEMERAL_START: u16 = 32_768;
    /// The number of ports in a block.
    pub(super) const BLOCK_SIZE: u16 = 200;
    /// The number of ports reserved for each replica.
    pub(super) const PORTS_PER_REPLICA: u16 = 10;
    /// The offset of the agents' ports within a block.
    pub(super) const AGENT_OFFSET: u16 = 100;
    /// The number of blocks to try before giving up.
    pub(super) const MAX_ATTEMPTS: usize = 200;
}

/// A reserved block of ports, which is released when dropped.
#[derive(Debug)]
pub struct Ports {
    base: u16,
    lock: PathBuf,
    _held: File,
}

impl Ports {
    /// Reserves a random free block.
    pub fn take() -> Result<Self> {
        let blocks = (limits::EPHEMERAL_START - limits::FIRST_PORT) / limits::BLOCK_SIZE;
        let random = RandomState::new();
        for attempt in 0..limits::MAX_ATTEMPTS {
            let block = u16::try_from(random.hash_one(attempt) % u64::from(blocks))?;
            if let Some(ports) = Self::block(limits::FIRST_PORT + limits::BLOCK_SIZE * block) {
                return Ok(ports);
            }
        }
        bail!("no free block of ports was found")
    }

    /// Reserves the block that starts at `base`, or returns `None` if it is in use.
    pub fn block(base: u16) -> Option<Self> {
        let lock = std::env::temp_dir().join(format!("remuda-ports-{base}.lock"));
        // If the lock file cannot be opened, it belongs to another user.
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(&lock).ok()?;
        flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;
        // The previous holder may have removed the file after we opened it but before we locked it.
        let same = std::fs::metadata(&lock).is_ok_and(|there| file.metadata().is_ok_and(|f| f.ino() == there.ino()));
        let free = (base..base + limits::BLOCK_SIZE).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok());
        if same && free {
            return Some(Self { base, lock, _held: file });
        }
        if same {
            let _ = std::fs::remove_file(&lock);
        }
        None
    }

    /// Returns the first port of the block.
    pub fn first(&self) -> u16 {
        self.base
    }

    /// Returns the client address of replica `id`.
    pub fn client(&self, id: u16) -> String {
        self.at(limits::PORTS_PER_REPLICA * (id - 1))
    }

    /// Returns the peer address of replica `id`.
    pub fn peer(&self, id: u16) -> String {
        self.at(limits::PORTS_PER_REPLICA * (id - 1) + 1)
    }

    /// Returns the address for a proxy in front of the peer port of replica `id`.
    pub fn proxy(&self, id: u16) -> String {
        self.at(limits::PORTS_PER_REPLICA * (id - 1) + 3)
    }

    /// Returns the admin address of replica `id`.
    pub fn admin(&self, id: u16) -> String {
        self.at(limits::PORTS_PER_REPLICA * (id - 1) + 2)
    }

    /// Returns the address on which agent `id` serves executions.
    pub fn executions(&self, id: u16) -> String {
        self.at(limits::AGENT_OFFSET + id)
    }

    /// Returns the client, peer and admin addresses of replica `id`.
    pub fn listen(&self, id: u16) -> [String; 3] {
        [self.client(id), self.peer(id), self.admin(id)]
    }

    /// Returns the entries of the `cluster` setting for the first `count` replicas.
    pub fn founders(&self, count: u16) -> Vec<String> {
        (1..=count).map(|id| settings::founder(id, &self.peer(id), &self.client(id))).collect()
    }

    /// Returns the settings file for replica `id` in a new cluster of `count` replicas.
    pub fn settings(&self, id: u16, count: u16, data: &Path) -> String {
        settings::replica(Some(id.into()), data, &self.founders(count), self.listen(id))
    }

    fn at(&self, offset: u16) -> String {
        format!("127.0.0.1:{}", self.base + offset)
    }
}

impl Drop for Ports {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.lock);
    }
}
