//! Simulates network partitions by putting a TCP proxy in front of each replica's peer port.
//!
//! ```text
//!   replica 1 ──dials──> proxy of 2 ──> peer port of 2
//!                          └ looks up in /proc which replica owns the other end of the connection
//! ```
//!
//! While a flow is cut, connections stay open and new ones are accepted, but neither data nor a close is forwarded, as
//! on a network that drops every packet. When the flow is healed, the held data is delivered as if it had been
//! retransmitted. Clients and agents bypass the proxies.
//!
//! # Invariants
//!
//! * Data that reaches a proxy after `cut` has returned is forwarded only after `heal`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result};
use procfs::process::FDTarget;
use remuda_testbed::Ports;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::cluster::REPLICAS;

/// The size of the proxy's read buffer. A cut flow accepts this much data before it applies backpressure.
const BUFFER_SIZE: usize = 16 << 10;

/// One direction of traffic on the connections that one replica has opened to another. Replica indices are zero-based.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Flow {
    /// The sending replica.
    pub(crate) from: usize,
    /// The receiving replica.
    pub(crate) to: usize,
    /// The replica that opened the connection, which is either `from` or `to`.
    pub(crate) dialer: usize,
}

impl Flow {
    /// Returns `true` if `replica` is the sender or the receiver.
    pub(crate) fn touches(&self, replica: usize) -> bool {
        self.from == replica || self.to == replica
    }
}

/// The proxies of all replicas. Dropping this value stops them.
#[derive(Debug)]
pub(crate) struct Links {
    shared: Arc<Shared>,
    _serving: JoinSet<()>,
}

#[derive(Debug)]
struct Shared {
    directory: PathBuf,
    cut: watch::Sender<BTreeSet<Flow>>,
    held: Mutex<BTreeMap<(usize, usize), u64>>,
}

impl Links {
    /// Starts a proxy for each replica of the cluster in `directory`.
    pub(crate) async fn serve(directory: &Path, ports: &Ports) -> Result<Self> {
        let (cut, held) = (watch::Sender::default(), Mutex::default());
        let shared = Arc::new(Shared { directory: directory.to_owned(), cut, held });
        let mut serving = JoinSet::new();
        for id in 1..=REPLICAS {
            let listener = TcpListener::bind(ports.proxy(id)).await.with_context(|| ports.proxy(id))?;
            serving.spawn(accept(Arc::clone(&shared), listener, usize::from(id) - 1, ports.peer(id)));
        }
        Ok(Self { shared, _serving: serving })
    }

    /// Cuts the flows that match `which`, leaving the others unchanged.
    pub(crate) fn cut(&self, which: impl Fn(&Flow) -> bool) {
        self.shared.cut.send_modify(|cut| cut.extend(flows().filter(which)));
    }

    /// Heals the flows that match `which`, leaving the others unchanged.
    pub(crate) fn heal(&self, which: impl Fn(&Flow) -> bool) {
        self.shared.cut.send_modify(|cut| cut.retain(|flow| !which(flow)));
    }

    /// Returns how many bytes cut flows have held back so far, keyed by sender and receiver.
    pub(crate) fn held(&self) -> BTreeMap<(usize, usize), u64> {
        self.shared.held.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Returns all possible flows between the replicas.
fn flows() -> impl Iterator<Item = Flow> {
    let replicas = 0..usize::from(REPLICAS);
    let pairs = replicas.clone().flat_map(move |from| replicas.clone().map(move |to| (from, to)));
    let pairs = pairs.filter(|(from, to)| from != to);
    pairs.flat_map(|(from, to)| [from, to].map(|dialer| Flow { from, to, dialer }))
}

async fn accept(shared: Arc<Shared>, listener: TcpListener, target: usize, address: String) {
    let mut connections = JoinSet::new();
    while let Ok((stream, from)) = listener.accept().await {
        connections.spawn(connect(Arc::clone(&shared), stream, from, target, address.clone()));
        while connections.try_join_next().is_some() {}
    }
}

/// Forwards a connection to the replica behind the proxy, until both directions have closed.
async fn connect(shared: Arc<Shared>, stream: TcpStream, from: SocketAddr, target: usize, address: String) {
    let directory = shared.directory.clone();
    // If no dialer is found, the connection has already been closed.
    let Ok(Some(dialer)) = tokio::task::spawn_blocking(move || dialer(&directory, from)).await else { return };
    // If the replica is down, drop the connection as well.
    let Ok(onward) = TcpStream::connect(address).await else { return };
    let _ = (stream.set_nodelay(true), onward.set_nodelay(true));
    let ((asks, answering), (answers, asking)) = (stream.into_split(), onward.into_split());
    let ask = Flow { from: dialer, to: target, dialer };
    let answer = Flow { from: target, to: dialer, dialer };
    tokio::join!(pump(&shared, ask, asks, asking), pump(&shared, answer, answers, answering));
}

async fn pump(shared: &Shared, flow: Flow, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    let mut cut = shared.cut.subscribe();
    let mut chunk = vec![0; BUFFER_SIZE];
    loop {
        let read = from.read(&mut chunk).await.unwrap_or(0);
        if cut.borrow().contains(&flow) {
            let mut held = shared.held.lock().unwrap_or_else(PoisonError::into_inner);
            *held.entry((flow.from, flow.to)).or_default() += read as u64;
        }
        if cut.wait_for(|cut| !cut.contains(&flow)).await.is_err() {
            return;
        }
        if read == 0 || to.write_all(&chunk[..read]).await.is_err() {
            let _ = to.shutdown().await;
            return;
        }
    }
}

/// Returns the index of the replica whose process opened the connection from the address `from`.
fn dialer(directory: &Path, from: SocketAddr) -> Option<usize> {
    let inode = procfs::net::tcp().ok()?.into_iter().find(|entry| entry.local_address == from)?.inode;
    (0..usize::from(REPLICAS)).find(|replica| {
        let config = directory.join(format!("replica-{}.toml", replica + 1)).display().to_string();
        let processes = procfs::process::all_processes().into_iter().flatten().flatten();
        let mut replica_processes =
            processes.filter(|process| process.cmdline().is_ok_and(|args| args.contains(&config)));
        replica_processes.any(|process| process.fd().is_ok_and(|mut fds| fds.any(|fd| is_socket(fd.ok(), inode))))
    })
}

fn is_socket(fd: Option<procfs::process::FDInfo>, inode: u64) -> bool {
    fd.is_some_and(|fd| matches!(fd.target, FDTarget::Socket(known) if known == inode))
}
