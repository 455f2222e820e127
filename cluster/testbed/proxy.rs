//! A TCP proxy in front of a replica's peer port, which can reject its connections or delay their packets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Forwards connections from `address` to `target`. Like most proxies, it accepts a connection and then closes it if
/// the target is down.
pub struct Proxy {
    /// The address on which the proxy listens.
    pub address: SocketAddr,
    target: SocketAddr,
    listener: JoinSet<()>,
    /// Each connection ends when this token is cancelled.
    reset: Arc<Mutex<CancellationToken>>,
    /// How long each packet is held back.
    delay: Arc<Mutex<Duration>>,
}

impl Proxy {
    /// Starts a proxy.
    pub async fn start(address: SocketAddr, target: SocketAddr) -> std::io::Result<Proxy> {
        let mut proxy =
            Proxy { address, target, listener: JoinSet::new(), reset: Arc::default(), delay: Arc::default() };
        proxy.accept().await?;
        Ok(proxy)
    }

    /// Starts to accept connections.
    pub async fn accept(&mut self) -> std::io::Result<()> {
        let listener = TcpListener::bind(self.address).await?;
        let target = self.target;
        let reset = self.reset.clone();
        let delay = self.delay.clone();
        self.listener.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let reset = reset.lock().clone();
                tokio::spawn(reset.run_until_cancelled_owned(forward(client, target, delay.clone())));
            }
        });
        Ok(())
    }

    /// Delays every packet, in both directions.
    pub fn delay_packets(&self, delay: Duration) {
        *self.delay.lock() = delay;
    }

    /// Resets all open connections and refuses new ones, like a firewall that rejects packets.
    pub async fn reject(&mut self) {
        self.listener.shutdown().await;
        std::mem::take(&mut *self.reset.lock()).cancel();
    }
}

async fn forward(mut client: TcpStream, target: SocketAddr, delay: Arc<Mutex<Duration>>) {
    let Ok(mut server) = TcpStream::connect(target).await else { return };
    for stream in [&client, &server] {
        // Either end may have closed already.
        let _ = stream.set_nodelay(true);
        let _ = stream.set_zero_linger();
    }
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    tokio::select! {
        _ = relay(from_client, to_server, &delay) => {}
        _ = relay(from_server, to_client, &delay) => {}
    }
}

/// Carries one direction of a connection until either end closes it.
async fn relay(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, delay: &Mutex<Duration>) -> std::io::Result<()> {
    let (in_flight, mut arriving) = mpsc::unbounded_channel();
    let receive = async move {
        let mut packet = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut packet).await {
            // Sending fails only once the other end has closed the connection.
            let _ = in_flight.send((Instant::now() + *delay.lock(), packet[..length].to_vec()));
        }
        std::io::Result::Ok(())
    };
    let deliver = async {
        while let Some((due, packet)) = arriving.recv().await {
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            to.write_all(&packet).await?;
        }
        Ok(())
    };
    tokio::try_join!(receive, deliver).map(drop)
}
