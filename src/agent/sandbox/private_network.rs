//! Keeps a private network for the jobs of one worker, so that no job has to wait for pasta to start.
//!
//! The *keeper* is a helper process that holds the namespace, runs pasta, and forwards the host's resolvers and listed
//! ports on the loopback interface. One network can serve job after job, because a job cannot configure it and its sockets end with its processes.
//!
//! # Invariants
//!
//! * The keeper lives while its standard input has a writer. The agent is one, and so is each supervisor of a job in the
//!   network, which therefore survives a restart of the agent.
//! * The keeper is the first process of a PID namespace. The kernel therefore kills pasta when the keeper dies, and
//!   discards a SIGTERM that is sent to all of the agent's processes.
//! * Neither the keeper nor pasta opens a connection as root.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::{ChildStdin, ExitCode, Stdio};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use remuda_daemon::io_errors::with_context;
use rustix::process::{DumpableBehavior, WaitOptions};
use rustix::thread::{CapabilitySet, UnshareFlags};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::root::network::{self, NetworkConfig};
use super::{HelperTask, Launcher, privileges, view};
use crate::os::process::{self, Id};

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
    _input: Option<ChildStdin>,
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

        // The keeper prints its process ID once the network is ready. Any other line is an error message.
        let input = process.stdin.take();
        let report = process.stdout.take().and_then(|stdout| BufReader::new(stdout).lines().next()).transpose()?;
        let _ = process.wait();
        match report.as_deref().and_then(|line| process::read(line.parse().ok()?).ok()?) {
            Some(keeper) => Ok(PrivateNetwork { keeper: keeper.id, spec: self.clone(), _input: input }),
            None => Err(io::Error::other(report.as_deref().unwrap_or("its process was killed"))),
        }
    }
}

/// Returns a descriptor that keeps the network of `keeper` alive.
pub(crate) fn hold(keeper: Id) -> io::Result<File> {
    File::options().write(true).open(format!("/proc/{}/fd/0", keeper.pid))
}

/// Runs the keeper, or the process that creates its PID namespace.
pub(crate) fn keeper_main(spec: &NetworkSpec) -> ExitCode {
    let Err(error) = (if rustix::process::getpid().is_init() { keep(spec) } else { spawn_keeper(spec) }) else {
        return ExitCode::SUCCESS;
    };
    let _ = rustix::io::write(rustix::stdio::stdout(), format!("{error}\n").as_bytes());
    ExitCode::FAILURE
}

/// Starts the keeper with this process's standard streams. Only root can do so without a user namespace.
fn spawn_keeper(spec: &NetworkSpec) -> io::Result<()> {
    rustix::process::setsid()?;
    if !rustix::process::geteuid().is_root() {
        enter_user_namespace()?;
    }
    super::unshare(UnshareFlags::NEWPID)?;
    Launcher::reexecuting_current_process().command(&HelperTask::KeepNetwork(spec.clone()))?.spawn().map(drop)
}

/// Enters a new user namespace, in which the programs that this process starts have all capabilities too.
fn enter_user_namespace() -> io::Result<()> {
    privileges::enter_new_user_namespace().map_err(|error| with_context("cannot create a user namespace", error))?;
    privileges::keep_capabilities_on_exec(CapabilitySet::all())
}

/// Sets up the network, and returns when nobody needs it or pasta has exited.
fn keep(NetworkSpec { config, owner, host_ports, resolvers }: &NetworkSpec) -> io::Result<()> {
    rustix::thread::set_name(c"remuda-network")?;
    if rustix::process::geteuid().is_root() {
        if config.needs_pasta() {
            view::unshare_mounts(UnshareFlags::empty()).and_then(|()| network::allow_tun_access())?;
        }
        become_owner(*owner).and_then(|()| enter_user_namespace())?;
    }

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
        rustix::io::write(rustix::stdio::stdout(), format!("{}\n", fs::read_link("/proc/self")?.display()).as_bytes())?;

        // Pasta can leave the short-lived processes of its setup to this one, so it has ended only if no child is left.
        let pasta_exits = async { while children.recv().await.is_some() && reap_children() {} };
        tokio::select! {
            _ = has_ended => Ok(()),
            () = pasta_exits => Ok(()),
        }
    })
}

/// Reaps the children that have exited. Returns `true` if any is still running.
fn reap_children() -> bool {
    rustix::process::wait(WaitOptions::NOHANG).is_ok_and(|exited| exited.is_none() || reap_children())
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
