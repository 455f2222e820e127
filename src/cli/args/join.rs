//! Arguments of `remuda join`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use remuda_wire::convert::limits::SESSION_WORKERS_MAX;

use crate::args::value_parsers;

pub(super) const JOIN_HELP_FOOTER: &str = "\
A bundle from `remuda cluster init` makes this machine a replica. \
An invite from `remuda account create --role join --invite` makes
it a worker host. The command writes ordinary settings and keys to /etc/remuda, \
then enables and starts the systemd service. Without
systemd, it prints the command that starts the daemon.

A replica of an existing cluster is added to it, and the command waits until it can vote. On a host, \
the command waits until the agent
serves a worker.

It is safe to repeat, and keeps your edits to the settings. Options that you omit keep their previous values.

Examples:
  sudo remuda join 10.0.0.1.bundle
  sudo remuda join 10.0.0.1.bundle --restore /srv/backups
  sudo remuda join - --workers 4 <hosts.invite
  remuda join hosts.invite --dir ~/remuda";

#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// File with a replica's bundle or a host invite, or `-` for standard input
    #[arg(value_parser = value_parsers::path_parser())]
    pub(crate) file: PathBuf,
    /// Number of jobs that this host can run at once. Defaults to 1
    #[arg(
        long,
        value_name = "NUMBER",
        value_parser = value_parsers::integer_parser::<u32>(1, SESSION_WORKERS_MAX as u64)
    )]
    pub(crate) workers: Option<u32>,
    /// Pool for this host's workers. Required unless the invite is for exactly one pool
    #[arg(long)]
    pub(crate) pool: Option<String>,
    /// Label of this host's workers, in addition to host, os and arch. Can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) label: Vec<String>,
    /// Address to listen on. A host defaults to port 7500 on all its addresses. A replica defaults to the address in
    /// its bundle, and needs this option if that address belongs to a NAT gateway. With `none`, a host opens no port,
    /// which is the default behind a proxy
    #[arg(long, value_name = "IP[:PORT]", value_parser = parse_listen)]
    pub(crate) listen: Option<Listen>,
    /// Address on which to serve metrics and health checks, such as 0.0.0.0 for Prometheus. The port defaults to 7402
    /// for a replica and 7502 for a host. Without this option, a replica serves them on loopback, and a host does not
    #[arg(long, value_name = "IP[:PORT]", value_parser = parse_listen_address)]
    pub(crate) admin: Option<ListenAddress>,
    /// Address at which clients and replicas reach this host, if it is not the one from which the host reaches the
    /// replicas
    #[arg(long, value_name = "HOST[:PORT]", value_parser = value_parsers::parse_endpoint)]
    pub(crate) advertise: Option<String>,
    /// Restore this backup, or the newest one in this directory, and make this replica the first of the restored
    /// cluster
    #[arg(long, value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) restore: Option<PathBuf>,
    /// Maximum time that can have passed since the last change in the backup, such as 2h. Only needed if the old
    /// cluster's clock was wrong. Tokens and invites lose this much of their lifetime
    #[arg(long, value_name = "DURATION", value_parser = value_parsers::parse_duration, requires = "restore")]
    pub(crate) lost: Option<Duration>,
    /// Keep settings, keys and data in this directory instead of /etc/remuda and /var/lib/remuda. This does not need
    /// root, and starts no service
    #[arg(long, value_name = "DIR", value_parser = value_parsers::path_parser())]
    pub(crate) dir: Option<PathBuf>,
    /// Allow this machine to be both a replica and a host. Whoever may manage one of its pools can then take over the
    /// cluster, because hooks run as root
    #[arg(long)]
    pub(crate) share_machine: bool,
    /// Only write the files, without enabling or starting the service
    #[arg(long)]
    pub(crate) no_start: bool,
}

/// The value of `--listen`, which holds no address for `none`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Listen(pub(crate) Option<ListenAddress>);

fn parse_listen(text: &str) -> Result<Listen, String> {
    (text != "none").then(|| parse_listen_address(text)).transpose().map(Listen)
}

/// An address to listen on, with an optional port.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ListenAddress {
    ip: IpAddr,
    port: Option<u16>,
}

impl ListenAddress {
    /// Returns the socket address, with `default` as its port if none was given.
    pub(crate) fn or_port(self, default: u16) -> SocketAddr {
        SocketAddr::new(self.ip, self.port.unwrap_or(default))
    }
}

fn parse_listen_address(text: &str) -> Result<ListenAddress, String> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Ok(ListenAddress { ip: address.ip(), port: Some(address.port()) });
    }
    let ip = text.trim_matches(['[', ']']).parse().map_err(|_| "must be an IP address, optionally with a port")?;
    Ok(ListenAddress { ip, port: None })
}
