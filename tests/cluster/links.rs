//! The peers' network: each replica is reached by the others through a proxy that can cut it off from any of them.
//!
//! ```text
//!   replica 1 ──dials──> proxy of 2 ──> peer port of 2
//!                          └ /proc says who dials: whose process owns the other end of the connection
//! ```
//! On a cut flow connections stay open, new ones are taken, and nothing comes through, neither bytes nor ends: what a
//! network does that loses every packet. When the flow is healed, what was held goes on, as if it had been sent again.
//! Clients and agents reach the replicas without proxies.
//!
//! Invariants
//! * What reaches a proxy after `cut` has returned is forwarded only after `heal`.
//!
//! Never here: when a test cuts what.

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

/// Bytes that are taken at once, so also what a cut flow takes before it pushes back.
const CHUNK: usize = 16 << 10;

/// One direction of the connections that one of two replicas has made. Replicas are counted from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Flow {
    /// Who sends.
    pub(crate) from: usize,
    /// Who receives.
    pub(crate) to: usize,
    /// Which of them made the connection.
    pub(crate) dialer: usize,
}

impl Flow {
    /// Whether this replica sends or receives.
    pub(crate) fn touches(&self, replica: usize) -> bool {
        self.from == replica || self.to == replica
    }
}

/// The proxies, until they are dropped.
#[derive(Debug)]
pub(crate) struct Links {
    shared: Arc<Shared>,
    _serving: JoinSet<()>,
}

#[derive(Debug)]
struct Shared {
    folder: PathBuf,
    cut: watch::Sender<BTreeSet<Flow>>,
    held: Mutex<BTreeMap<(usize, usize), u64>>,
}

impl Links {
    /// Serves a proxy for each replica of the cluster in `folder`.
    pub(crate) async fn serve(folder: &Path, ports: &Ports) -> Result<Self> {
        let (cut, held) = (watch::Sender::default(), Mutex::default());
        let shared = Arc::new(Shared { folder: folder.to_owned(), cut, held });
        let mut serving = JoinSet::new();
        for id in 1..=REPLICAS {
            let listener = TcpListener::bind(ports.proxy(id)).await.with_context(|| ports.proxy(id))?;
            serving.spawn(accept(Arc::clone(&shared), listener, usize::from(id) - 1, ports.peer(id)));
        }
        Ok(Self { shared, _serving: serving })
    }

    /// Cuts these flows, and leaves others as they are.
    pub(crate) fn cut(&self, which: impl Fn(&Flow) -> bool) {
        self.shared.cut.send_modify(|cut| cut.extend(flows().filter(which)));
    }

    /// Heals these flows, and leaves others as they are.
    pub(crate) fn heal(&self, which: impl Fn(&Flow) -> bool) {
        self.shared.cut.send_modify(|cut| cut.retain(|flow| !which(flow)));
    }

    /// Bytes that cut flows have held so far, by sender and receiver.
    pub(crate) fn held(&self) -> BTreeMap<(usize, usize), u64> {
        self.shared.held.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// All flows there can be.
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

/// Joins a connection to the replica behind the proxy, until both ways have ended.
async fn connect(shared: Arc<Shared>, stream: TcpStream, from: SocketAddr, target: usize, address: String) {
    let folder = shared.folder.clone();
    // None: it has been closed already.
    let Ok(Some(dialer)) = tokio::task::spawn_blocking(move || dialer(&folder, from)).await else { return };
    // A replica that is down refuses, and so does its proxy.
    let Ok(onward) = TcpStream::connect(address).await else { return };
    let _ = (stream.set_nodelay(true), onward.set_nodelay(true));
    let ((asks, answering), (answers, asking)) = (stream.into_split(), onward.into_split());
    let ask = Flow { from: dialer, to: target, dialer };
    let answer = Flow { from: target, to: dialer, dialer };
    tokio::join!(pump(&shared, ask, asks, asking), pump(&shared, answer, answers, answering));
}

async fn pump(shared: &Shared, flow: Flow, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    let mut cut = shared.cut.subscribe();
    let mut chunk = vec![0; CHUNK];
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

/// Which replica's process has made the connection that comes from this address.
fn dialer(folder: &Path, from: SocketAddr) -> Option<usize> {
    let inode = procfs::net::tcp().ok()?.into_iter().find(|entry| entry.local_address == from)?.inode;
    (0..usize::from(REPLICAS)).find(|replica| {
        let config = folder.join(format!("replica-{}.toml", replica + 1)).display().to_string();
        let processes = procfs::process::all_processes().into_iter().flatten().flatten();
        let mut its = processes.filter(|process| process.cmdline().is_ok_and(|words| words.contains(&config)));
        its.any(|process| process.fd().is_ok_and(|mut fds| fds.any(|fd| is_socket(fd.ok(), inode))))
    })
}

fn is_socket(fd: Option<procfs::process::FDInfo>, inode: u64) -> bool {
    fd.is_some_and(|fd| matches!(fd.target, FDTarget::Socket(known) if known == inode))
}
