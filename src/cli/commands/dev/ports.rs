//! Allocates a block of ports for a development cluster, starting at a given or automatically chosen base port.
//!
//! An automatically chosen block lies below the system's ephemeral port range and is reserved with a lock file while
//! this process runs. A child that restarts therefore finds its ports still free, no matter how many clusters run on
//! the machine.

use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rustix::fs::{FlockOperation, flock};

use super::port_owner::PortOwner;
use crate::error::Failure;

/// The layout of a port block, and limits for allocating one.
mod limits {
    use std::time::Duration;

    /// The maximum time that the children of a killed `remuda dev` take to exit and free their ports.
    pub(super) const ORPHAN_EXIT_TIMEOUT: Duration = Duration::from_secs(20);
    /// The distance between the first ports of consecutive replicas.
    pub(super) const REPLICA_PORT_STRIDE: u16 = 10;
    /// The offset from a development cluster's base port after which the agents' ports begin.
    pub(super) const AGENT_PORT_OFFSET: u16 = 100;
    /// The number of consecutive ports that a development cluster reserves: the first hundred for up to nine replicas,
    /// and the rest for up to 64 agents.
    pub(super) const PORTS_PER_BLOCK: u16 = 200;
    /// The lowest port of an automatically chosen block.
    pub(super) const MIN_AUTO_BASE_PORT: u16 = 10_000;
    /// The start of the system's ephemeral port range.
    pub(super) const EPHEMERAL_RANGE_START: u16 = 32_768;
    /// The number of port ranges to try when looking for a free one.
    pub(super) const MAX_BLOCKS_TRIED: usize = 200;
}

/// The block of ports that a development cluster uses.
#[derive(Debug)]
pub(super) struct PortBlock {
    base: u16,
    _lock: Option<PortBlockLock>,
}

impl PortBlock {
    /// Returns the development cluster's range of ports, starting at `base`. If `base` is 0, finds and reserves a free
    /// range.
    pub(super) fn from_base_port(base: u16) -> Result<Self, Failure> {
        if base == 0 {
            return Self::reserve_free(&std::env::temp_dir());
        }
        if base.checked_add(limits::PORTS_PER_BLOCK).is_none() {
            return Err(Failure::usage(format!(
                "--base-port {base} is too high: the cluster needs {} consecutive ports",
                limits::PORTS_PER_BLOCK
            )));
        }
        Ok(Self { base, _lock: None })
    }

    fn reserve_free(lock_directory: &Path) -> Result<Self, Failure> {
        let blocks = (limits::EPHEMERAL_RANGE_START - limits::MIN_AUTO_BASE_PORT) / limits::PORTS_PER_BLOCK;
        for _ in 0..limits::MAX_BLOCKS_TRIED {
            let base = limits::MIN_AUTO_BASE_PORT + limits::PORTS_PER_BLOCK * rand::random_range(0..blocks);
            if let Some(lock) = PortBlockLock::try_acquire(lock_directory, base)
                && is_block_free(base)
            {
                return Ok(Self { base, _lock: Some(lock) });
            }
        }
        Err(Failure::other(format!(
            "could not find {} consecutive free ports; choose a range with --base-port",
            limits::PORTS_PER_BLOCK
        )))
    }

    /// Fails if another program occupies a port that the replicas or agents need. They could not start, and that
    /// program would be mistaken for them.
    pub(super) async fn ensure_free(&self, replicas: u16, agents: u16) -> Result<(), Failure> {
        let deadline = Instant::now() + limits::ORPHAN_EXIT_TIMEOUT;
        for address in self.addresses(replicas, agents) {
            while let Err(error) = TcpListener::bind(&address) {
                let port = address.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or_default();
                let holder = PortOwner::find_for_port(port).filter(|_| error.kind() == ErrorKind::AddrInUse);
                if holder != Some(PortOwner::Orphan) || Instant::now() > deadline {
                    return Err(self.port_in_use_error(port, &error, holder));
                }
                tokio::time::sleep(super::limits::POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Returns every address on which a cluster of this size listens.
    pub(super) fn addresses(&self, replicas: u16, agents: u16) -> impl Iterator<Item = String> {
        let replica_addresses = |id| [self.client_address(id), self.peer_address(id), self.admin_address(id)];
        (1..=replicas).flat_map(replica_addresses).chain((1..=agents).map(|id| self.execution_address(id)))
    }

    fn port_in_use_error(&self, port: u16, error: &std::io::Error, holder: Option<PortOwner>) -> Failure {
        let free = "use --base-port 0 to pick free ports";
        Failure::other(match holder {
            Some(PortOwner::Dev(pid)) => {
                // If the other cluster uses the same base port, its console address is known.
                let console = (port == self.base)
                    .then(|| format!(", whose console is http://{}/console/", self.admin_address(1)));
                let console = console.unwrap_or_default();
                format!("port {port} is taken by another `remuda dev` (pid {pid}){console}. Stop it, or {free}")
            }
            Some(PortOwner::Other { name, pid }) => format!("port {port} is taken by {name} (pid {pid}); {free}"),
            Some(PortOwner::Orphan) | None => format!("cannot listen on port {port}: {error}; {free}"),
        })
    }

    /// Returns the client address of replica `id`.
    pub(super) fn client_address(&self, id: u16) -> String {
        self.replica_address(id, 0)
    }

    /// Returns the peer address of replica `id`.
    pub(super) fn peer_address(&self, id: u16) -> String {
        self.replica_address(id, 1)
    }

    /// Returns the admin address of replica `id`.
    pub(super) fn admin_address(&self, id: u16) -> String {
        self.replica_address(id, 2)
    }

    /// Returns the address on which agent `id` accepts requests to run commands.
    pub(super) fn execution_address(&self, id: u16) -> String {
        format!("127.0.0.1:{}", self.base + limits::AGENT_PORT_OFFSET + id)
    }

    fn replica_address(&self, id: u16, offset: u16) -> String {
        assert!(id > 0, "replicas are counted from 1");
        format!("127.0.0.1:{}", self.base + limits::REPLICA_PORT_STRIDE * (id - 1) + offset)
    }
}

/// Returns `true` if all ports in the block starting at `base` are free.
fn is_block_free(base: u16) -> bool {
    (base..base + limits::PORTS_PER_BLOCK).all(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok())
}

/// A lock file that reserves a block of ports, and is deleted on drop.
#[derive(Debug)]
struct PortBlockLock {
    path: PathBuf,
    _file: File,
}

impl PortBlockLock {
    fn try_acquire(directory: &Path, base: u16) -> Option<Self> {
        let path = directory.join(format!("remuda-ports-{base}.lock"));
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path).ok()?;
        flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;
        // The previous holder may have deleted the file after we opened it but before we locked it.
        let same = std::fs::metadata(&path).ok()?.ino() == file.metadata().ok()?.ino();
        same.then_some(Self { path, _file: file })
    }
}

impl Drop for PortBlockLock {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_layout_matches_documentation() {
        let ports = PortBlock::from_base_port(7400).expect("the base port is valid");
        assert_eq!((ports.client_address(1), ports.peer_address(1), ports.admin_address(1)), at([7400, 7401, 7402]));
        assert_eq!((ports.client_address(3), ports.peer_address(3), ports.admin_address(3)), at([7420, 7421, 7422]));
        assert_eq!(ports.execution_address(4), "127.0.0.1:7504");
        assert_eq!(PortBlock::from_base_port(65_500).expect_err("no room").status(), 2);
    }

    fn at(ports: [u16; 3]) -> (String, String, String) {
        let [a, b, c] = ports.map(|p| format!("127.0.0.1:{p}"));
        (a, b, c)
    }

    #[test]
    fn block_stays_locked_until_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let first = PortBlockLock::try_acquire(directory.path(), 10_000).unwrap();
        assert!(PortBlockLock::try_acquire(directory.path(), 10_000).is_none());
        drop(first);
        assert!(PortBlockLock::try_acquire(directory.path(), 10_000).is_some());
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0, "nothing is left behind");
    }

    #[test]
    fn free_blocks_do_not_overlap() {
        let directory = tempfile::tempdir().unwrap();
        let taken: Vec<_> = (0..3).map(|_| PortBlock::reserve_free(directory.path()).unwrap()).collect();
        let mut bases: Vec<_> = taken.iter().map(|p| p.base).collect();
        bases.sort_unstable();
        bases.dedup();
        assert_eq!(bases.len(), 3);
        assert!(
            bases
                .iter()
                .all(|b| b % limits::PORTS_PER_BLOCK == 0
                    && b + limits::PORTS_PER_BLOCK <= limits::EPHEMERAL_RANGE_START)
        );
    }
}
