//! Allocates ports for tests that run concurrently, in blocks below the ephemeral range that are each protected by a
//! lock. The lock is an abstract Unix socket, which works across users and leaves no file behind.
//!
//! An ephemeral port could be reassigned while a restarting replica is down, but a port in a locked block cannot.

use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};

const FIRST_PORT: u16 = 21_000;
const PORTS_PER_BLOCK: u16 = 10;
const BLOCK_COUNT: u16 = 500;

/// A block of ports that is reserved until it is dropped.
#[derive(Debug)]
pub(super) struct Ports {
    first: u16,
    _lock: UnixListener,
}

impl Ports {
    /// Reserves a free block in which no port is in use.
    pub(super) fn take() -> Ports {
        let start = u16::try_from(std::process::id() % u32::from(BLOCK_COUNT)).unwrap();
        for number in (0..BLOCK_COUNT).map(|step| (start + step) % BLOCK_COUNT) {
            let first = FIRST_PORT + number * PORTS_PER_BLOCK;
            let name = SocketAddr::from_abstract_name(format!("remuda-test-ports-{first}")).unwrap();
            let Ok(lock) = UnixListener::bind_addr(&name) else { continue };
            if (first..first + PORTS_PER_BLOCK).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok()) {
                return Ports { first, _lock: lock };
            }
        }
        panic!("no free block of ports");
    }

    /// Returns the first of the block's ten ports.
    pub(super) fn first(&self) -> u16 {
        self.first
    }
}
