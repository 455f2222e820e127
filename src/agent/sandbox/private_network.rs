//! Keeps a private network for the jobs of one worker, so that no job has to wait for pasta to start.
//!
//! The *keeper* is a helper process that holds the namespace, runs pasta, and forwards the host's resolvers and listed
//! ports on the loopback interface. One network can serve job after job, because a job cannot configure it and its sockets end with its processes.
//!
//! # Invariants
//!
//! * The keeper lives while its standard input has a writer. The agent is one, and so is each supervisor of a job in the
//!   network, which therefore survives a restart of the agent.
//! * Neither the keeper nor pasta opens a connection as root.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::{Child, ExitCode, Stdio};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use remuda_daemon::io_errors::with_context;
use rustix::process::{DumpableBehavior, Signal, WaitOptions};
use rustix::thread::{CapabilitySet, UnshareFlags};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::root::network::{self, NetworkConfig};
use super::{HelperTask, Launcher, privileges, view};
use crate::os::process::{self, Id};

/// The line with which the keeper reports that the network is ready. Any other is an error message.
const READY_MESSAGE: &str = "ready";
const DNS_PORT: u16 = 53;
/// How long a forwarded DNS query waits for its response.
const DNS_TIMEOUT: Duration = Duration::from_secs(30);

/// Everything that determines a private network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NetworkSpec {
    config: NetworkConfig,
    /// The user to whom the connections belong under a root agent.
    owner: u32,
    host_ports: Vec<u16>,
    resolvers: Vec<IpAddr>,
}

/// The agent's handle to a private network. Dropping it ends the network once no job uses it.
#[derive(Debug)]
pub(crate) struct PrivateNetwork {
    pub(crate) keeper: Id,
    pub(crate) spec: NetworkSpec,
    pub(crate) process: Child,
}

impl NetworkSpec {
    /// Describes a network that suits the host's present one.
    pub(crate) fn new(owner: u32, host_ports: &[u16]) -> Self {
        let resolvers = network::loopback_resolvers();
        Self { config: NetworkConfig::private(), owner, host_ports: host_ports.to_vec(), resolvers }
    }

    /// Creates the network and waits until it is ready.
    pub(crate) fn start(&self, launcher: &Launcher) -> io::Result<PrivateNetwork> {
        network::find_pasta().ok_or_else(|| io::Error::other("the package passt is not installed"))?;
        let mut command = launcher.command(&HelperTask::KeepNetwork(self.clone()))?;
        let mut process =
            command.current_dir("/").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;

        let report = process.stdout.take().and_then(|stdout| BufReader::new(stdout).lines().next()).transpose()?;
        if let (Some(READY_MESSAGE), Some(keeper)) = (report.as_deref(), process::read(process.id().cast_signed())?) {
            return Ok(PrivateNetwork { keeper: keeper.id, spec: self.clone(), process });
        }
        let _ = process.wait();
        Err(io::Error::other(report.as_deref().unwrap_or("its process was killed")))
    }
}

/// Returns a descriptor that keeps the network of `keeper` alive.
pub(crate) fn hold(keeper: Id) -> io::Result<File> {
    File::options().write(true).open(format!("/proc/{}/fd/0", keeper.pid))
}

/// Runs the keeper.
pub(crate) fn keeper_main(spec: &NetworkSpec) -> ExitCode {
    if let Err(error) = rustix::process::setsid().map_err(io::Error::from).and_then(|_| keep(spec)) {
        let _ = rustix::io::write(rustix::stdio::stdout(), format!("{error}\n").as_bytes());
    }
    ExitCode::from(u8::from(process::own().and_then(process::kill_process_tree).is_err()))
}

/// Sets up the network, and returns when nobody needs it or pasta has exited.
fn keep(NetworkSpec { config, owner, host_ports, resolvers }: &NetworkSpec) -> io::Result<()> {
    // Like a supervisor, this process must survive a signal that is sent to all of the agent's processes.
    for signal in [Signal::HUP, Signal::INT, Signal::TERM] {
        signal_hook::flag::register(signal.as_raw(), Arc::default())?;
    }
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    if rustix::process::geteuid().is_root() {
        if config.needs_pasta() {
            view::unshare_mounts(UnshareFlags::empty()).and_then(|()| network::allow_tun_access())?;
        }
        become_owner(*owner)?;
    }
    privileges::enter_new_user_namespace().map_err(|error| with_context("cannot create a user namespace", error))?;

    // Only this thread enters the network, so that the others can connect to the host's loopback interface.
    let (created, has_created) = mpsc::channel();
    let (ended, has_ended) = tokio::sync::oneshot::channel::<()>();
    let resolvers: Vec<_> = resolvers.iter().map(|address| SocketAddr::new(*address, DNS_PORT)).collect();
    let servers: Vec<_> =
        host_ports.iter().flat_map(|port| loopback_addresses(*port)).chain(resolvers.clone()).collect();
    std::thread::Builder::new().spawn(move || {
        let _ = created.send(create_namespace().map(|namespace| {
            // An address may be listed twice, and the host may lack IPv6.
            let listeners: Vec<_> = servers.iter().flat_map(std::net::TcpListener::bind).collect();
            (namespace, listeners, Vec::from_iter(resolvers.iter().flat_map(std::net::UdpSocket::bind)))
        }));
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        drop(ended);
    })?;
    let (namespace, listeners, resolvers) = has_created.recv().map_err(io::Error::other)??;

    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut children = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::child())?;
        if config.needs_pasta() {
            privileges::keep_capabilities_on_exec(CapabilitySet::all())?;
            let own_ids = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
            config.start_pasta(&namespace, own_ids)?.wait_until_ready()?;
        }
        for listener in listeners {
            listener.set_nonblocking(true)?;
            tokio::spawn(forward_to_host(TcpListener::from_std(listener)?));
        }
        for resolver in resolvers {
            resolver.set_nonblocking(true)?;
            tokio::spawn(forward_queries(Arc::new(UdpSocket::from_std(resolver)?)));
        }
        rustix::io::write(rustix::stdio::stdout(), format!("{READY_MESSAGE}\n").as_bytes())?;

        let pasta_exits = async {
            while children.recv().await.is_some()
                && rustix::process::wait(WaitOptions::NOHANG).is_ok_and(|it| it.is_none())
            {}
        };
        tokio::select! {
            _ = has_ended => Ok(()),
            () = pasta_exits => Ok(()),
        }
    })
}

/// Switches to the user `owner`, but keeps the capabilities that some hosts require for creating a user namespace.
fn become_owner(owner: u32) -> io::Result<()> {
    rustix::thread::set_keep_capabilities(true)?;
    privileges::become_user(owner, &[])?;
    let sets = rustix::thread::capabilities(None)?;
    rustix::thread::set_capabilities(None, rustix::thread::CapabilitySets { effective: sets.permitted, ..sets })?;
    // Otherwise the process's own files in /proc would belong to root.
    Ok(rustix::process::set_dumpable_behavior(DumpableBehavior::Dumpable)?)
}

/// Moves this thread into a new network namespace. Returns that namespace.
fn create_namespace() -> io::Result<File> {
    super::unshare(UnshareFlags::NEWNET)?;
    network::configure_namespace()?;
    // A job can bind any port, including one whose connections the previous job has just closed.
    fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")?;
    fs::write("/proc/sys/net/ipv4/tcp_max_tw_buckets", "0")?;
    File::open("/proc/thread-self/ns/net")
}

/// Connects each client of `listener` to the same port on the host's loopback interface.
async fn forward_to_host(listener: TcpListener) -> io::Result<()> {
    let own = listener.local_addr()?;
    let [v4, v6] = loopback_addresses(own.port());
    loop {
        let Ok((mut job, _)) = listener.accept().await else {
            // This process is out of descriptors until a connection ends.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        tokio::spawn(async move {
            // After an error, both sides must see a reset. An end of file would make a truncated response look whole.
            let set_linger = |stream: &TcpStream, time| rustix::net::sockopt::set_socket_linger(stream, time);
            set_linger(&job, Some(Duration::ZERO))?;
            let mut server = TcpStream::connect(&[own, v4, v6][..]).await?;
            set_linger(&server, Some(Duration::ZERO))?;
            job.set_nodelay(true).and(server.set_nodelay(true))?;
            tokio::io::copy_bidirectional_with_sizes(&mut job, &mut server, 1 << 16, 1 << 16).await?;
            io::Result::Ok(set_linger(&job, None).and(set_linger(&server, None)))
        });
    }
}

/// Passes each DNS query that arrives at `socket` to the host's resolver at the same address.
async fn forward_queries(socket: Arc<UdpSocket>) -> io::Result<()> {
    let resolver = socket.local_addr()?;
    loop {
        let mut message = vec![0; usize::from(u16::MAX)];
        let (length, job) = socket.recv_from(&mut message).await?;
        let socket = Arc::clone(&socket);
        tokio::spawn(tokio::time::timeout(DNS_TIMEOUT, async move {
            let own = UdpSocket::bind((resolver.ip(), 0)).await?;
            own.connect(resolver).await?;
            own.send(&message[..length]).await?;
            let length = own.recv(&mut message).await?;
            socket.send_to(&message[..length], job).await
        }));
    }
}

fn loopback_addresses(port: u16) -> [SocketAddr; 2] {
    [(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()]
}
