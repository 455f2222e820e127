//! A TCP proxy in front of a replica's peer port, which can reset its connections, refuse new ones, lose large packets, and make
//! the link slow or narrow.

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

/// Forwards connections from `address` to `target`. Like most proxies, it accepts a connection and then closes it if the target
/// is down.
pub struct Proxy {
    /// The address on which the proxy listens.
    pub address: SocketAddr,
    target: SocketAddr,
    listener: JoinSet<()>,
    /// Each connection ends when this token is cancelled.
    reset: Arc<Mutex<CancellationToken>>,
    to_target: Arc<Mutex<Link>>,
    from_target: Arc<Mutex<Link>>,
}

/// The properties of one direction of the link to a replica. The default is a perfect link.
#[derive(Clone, Copy, Default)]
struct Link {
    /// The size of the largest packet that arrives.
    mtu: Option<usize>,
    /// How long each packet is held back.
    delay: Duration,
    /// The bandwidth of each connection.
    bytes_per_second: Option<u32>,
}

impl Proxy {
    /// Starts a proxy.
    pub async fn start(address: SocketAddr, target: SocketAddr) -> std::io::Result<Proxy> {
        let mut proxy = Proxy {
            address,
            target,
            listener: JoinSet::new(),
            reset: Arc::default(),
            to_target: Arc::default(),
            from_target: Arc::default(),
        };
        proxy.accept().await?;
        Ok(proxy)
    }

    /// Starts to accept connections.
    pub async fn accept(&mut self) -> std::io::Result<()> {
        let listener = TcpListener::bind(self.address).await?;
        let target = self.target;
        let reset = self.reset.clone();
        let to_target = self.to_target.clone();
        let from_target = self.from_target.clone();
        self.listener.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let reset = reset.lock().clone();
                tokio::spawn(reset.run_until_cancelled_owned(forward(
                    client,
                    target,
                    to_target.clone(),
                    from_target.clone(),
                )));
            }
        });
        Ok(())
    }

    /// Makes a connection hang from the moment that it carries more than `bytes` at once to the target.
    pub fn lose_packets_above(&self, bytes: usize) {
        self.to_target.lock().mtu = Some(bytes);
    }

    /// Delays every packet, in both directions.
    pub fn delay_packets(&self, delay: Duration) {
        self.to_target.lock().delay = delay;
        self.from_target.lock().delay = delay;
    }

    /// Limits how fast each connection carries data to the target. The excess waits in an unbounded queue.
    pub fn limit_bandwidth(&self, bytes_per_second: u32) {
        self.to_target.lock().bytes_per_second = Some(bytes_per_second);
    }

    /// Resets all open connections.
    pub fn reset_connections(&self) {
        std::mem::take(&mut *self.reset.lock()).cancel();
    }

    /// Resets all open connections and refuses new ones, like a firewall that rejects packets.
    pub async fn reject(&mut self) {
        self.listener.shutdown().await;
        self.reset_connections();
    }
}

async fn forward(
    mut client: TcpStream,
    target: SocketAddr,
    to_target: Arc<Mutex<Link>>,
    from_target: Arc<Mutex<Link>>,
) {
    let Ok(mut server) = TcpStream::connect(target).await else { return };
    for stream in [&client, &server] {
        // Either end may have closed already.
        let _ = stream.set_nodelay(true);
        let _ = stream.set_zero_linger();
    }
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    tokio::select! {
        _ = relay(from_client, to_server, &to_target) => {}
        _ = relay(from_server, to_client, &from_target) => {}
    }
}

/// Carries one direction of a connection until either end closes it.
async fn relay(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, link: &Mutex<Link>) -> std::io::Result<()> {
    let (in_flight, mut arriving) = mpsc::unbounded_channel();
    let receive = async move {
        let mut packet = vec![0; 64 << 10];
        let mut transmitted_at = Instant::now();
        while let Ok(length @ 1..) = from.read(&mut packet).await {
            let link = *link.lock();
            if link.mtu.is_some_and(|mtu| length > mtu) {
                // TCP delivers nothing that follows a lost packet.
                tokio::io::copy(&mut from, &mut tokio::io::sink()).await?;
                break;
            }
            let seconds = link.bytes_per_second.map_or(0.0, |rate| length as f64 / f64::from(rate));
            transmitted_at = transmitted_at.max(Instant::now()) + Duration::from_secs_f64(seconds);
            // Sending fails only once the other end has closed the connection.
            let _ = in_flight.send((transmitted_at + link.delay, packet[..length].to_vec()));
        }
        Ok(())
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
