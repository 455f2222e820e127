//! A cluster's ports: a block below the range from which the system takes ports for outgoing connections.
//!
//! The block is held by the same lock files as `remuda dev` uses, so that a process which is down for a moment finds
//! its ports free when it comes back.
//!
//! Never here: listening.

use std::fs::{File, OpenOptions};
use std::hash::{BuildHasher as _, RandomState};
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use rustix::fs::{FlockOperation, flock};

use crate::settings;

/// The shape of a block, the same as that of `remuda dev`.
mod limits {
    /// The first block.
    pub(super) const LOW: u16 = 10_000;
    /// Where the system's own range begins.
    pub(super) const HIGH: u16 = 32_768;
    /// Ports in a block.
    pub(super) const BLOCK: u16 = 200;
    /// Replica i begins here.
    pub(super) const REPLICA: u16 = 10;
    /// Agents begin here.
    pub(super) const AGENTS: u16 = 100;
    /// Blocks tried before it is given up.
    pub(super) const TRIES: usize = 200;
}

/// A locked block.
#[derive(Debug)]
pub struct Ports {
    base: u16,
    lock: PathBuf,
    _held: File,
}

impl Ports {
    /// A free block.
    pub fn take() -> Result<Self> {
        let blocks = (limits::HIGH - limits::LOW) / limits::BLOCK;
        let random = RandomState::new();
        for attempt in 0..limits::TRIES {
            let block = u16::try_from(random.hash_one(attempt) % u64::from(blocks))?;
            if let Some(ports) = Self::block(limits::LOW + limits::BLOCK * block) {
                return Ok(ports);
            }
        }
        bail!("no free block of ports was found")
    }

    /// The block that begins here, if it is free.
    pub fn block(base: u16) -> Option<Self> {
        let lock = std::env::temp_dir().join(format!("remuda-ports-{base}.lock"));
        // Another user's, where it cannot be opened.
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(&lock).ok()?;
        flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;
        // Its last holder may have removed the file between our opening and locking it.
        let same = std::fs::metadata(&lock).is_ok_and(|there| file.metadata().is_ok_and(|f| f.ino() == there.ino()));
        let free = (base..base + limits::BLOCK).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok());
        if same && free {
            return Some(Self { base, lock, _held: file });
        }
        if same {
            let _ = std::fs::remove_file(&lock);
        }
        None
    }

    /// Where replica `id` serves clients.
    pub fn client(&self, id: u16) -> String {
        self.at(limits::REPLICA * (id - 1))
    }

    /// Where replica `id` serves peers.
    pub fn peer(&self, id: u16) -> String {
        self.at(limits::REPLICA * (id - 1) + 1)
    }

    /// Where peers reach replica `id` when a proxy stands in between.
    pub fn proxy(&self, id: u16) -> String {
        self.at(limits::REPLICA * (id - 1) + 3)
    }

    /// Where replica `id` serves operators.
    pub fn admin(&self, id: u16) -> String {
        self.at(limits::REPLICA * (id - 1) + 2)
    }

    /// Where agent `id` serves executions.
    pub fn executions(&self, id: u16) -> String {
        self.at(limits::AGENTS + id)
    }

    /// Where replica `id` listens: for clients, peers and operators.
    pub fn listen(&self, id: u16) -> [String; 3] {
        [self.client(id), self.peer(id), self.admin(id)]
    }

    /// The first so many replicas, as the setting `cluster` names them.
    pub fn founders(&self, count: u16) -> Vec<String> {
        (1..=count).map(|id| settings::founder(id, &self.peer(id), &self.client(id))).collect()
    }

    /// The settings of replica `id` among so many that found a cluster.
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
