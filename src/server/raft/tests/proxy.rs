//! A TCP proxy in front of a replica's peer port, which can reset its connections and refuse new ones.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Forwards connections from `address` to `target`. Like most proxies, it accepts a connection and then closes it if the target
/// is down.
pub(super) struct Proxy {
    pub(super) address: SocketAddr,
    target: SocketAddr,
    listener: JoinSet<()>,
    /// Each connection ends when this token is cancelled.
    reset: Arc<Mutex<CancellationToken>>,
}

impl Proxy {
    /// Starts a proxy.
    pub(super) async fn start(address: SocketAddr, target: SocketAddr) -> Proxy {
        let mut proxy = Proxy { address, target, listener: JoinSet::new(), reset: Arc::default() };
        proxy.accept().await;
        proxy
    }

    /// Starts to accept connections.
    pub(super) async fn accept(&mut self) {
        let listener = TcpListener::bind(self.address).await.unwrap();
        let target = self.target;
        let reset = self.reset.clone();
        self.listener.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let reset = reset.lock().clone();
                tokio::spawn(reset.run_until_cancelled_owned(forward(client, target)));
            }
        });
    }

    /// Resets all open connections.
    pub(super) fn reset_connections(&self) {
        std::mem::take(&mut *self.reset.lock()).cancel();
    }

    /// Resets all open connections and refuses new ones, like a firewall that rejects packets.
    pub(super) async fn reject(&mut self) {
        self.listener.shutdown().await;
        self.reset_connections();
    }
}

async fn forward(mut client: TcpStream, target: SocketAddr) {
    let Ok(mut server) = TcpStream::connect(target).await else { return };
    for stream in [&client, &server] {
        // Either end may have closed already.
        let _ = stream.set_nodelay(true);
        let _ = stream.set_zero_linger();
    }
    let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
}
