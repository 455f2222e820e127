//! Arguments of the commands that set up a cluster and connect to it: `cluster init`, `login` and `logout`.

use std::path::PathBuf;

use clap::Args;

use crate::args::value_parsers;
use crate::invite::ReplicaAddress;

pub(super) const INIT_HELP_FOOTER: &str = "\
Run this on your own machine. It contacts no other machine. \
The CA and its key are kept in ~/.config/remuda/ca/NAME. Each bundle
contains one replica's private key, so delete the bundles once the replicas have joined.

Repeat the command to renew the certificates, reinstall a replica, change the replicas or restore a backup, \
and pass the new bundles
to `remuda join`. It remembers the replicas and the names from --tls-name. Once the cluster has run, \
its bundles cannot create another.

Examples:
  remuda cluster init prod 10.0.0.1 10.0.0.2 10.0.0.3
  remuda cluster init prod --tls-name lb.example
  remuda cluster init prod 10.0.0.1 10.0.0.2 10.0.0.4 --change";

pub(super) const LOGIN_HELP_FOOTER: &str = "\
The invite is checked with the cluster and then saved in ~/.config/remuda/clusters, where only you can read it. \
The command line and
the client libraries use a saved login only when you select it with --cluster or REMUDA_CLUSTER.

Example:
  remuda login prod alice.invite
  remuda --cluster prod pool list";

#[derive(Debug, Args)]
pub(crate) struct ClusterInitArgs {
    /// Name for the cluster on this machine, such as prod
    pub(crate) name: String,
    /// Host name or IP address of each replica, usually three. Clients use PORT, by default 7400, and the peer and
    /// admin ports are the next two. For an existing cluster, defaults to its current replicas
    #[arg(value_name = "HOST[:PORT]", value_delimiter = ',', value_parser = ReplicaAddress::parse)]
    pub(crate) replicas: Vec<ReplicaAddress>,
    /// Confirm that an existing cluster should have these replicas instead of its current ones
    #[arg(long)]
    pub(crate) change: bool,
    /// Do not renew certificates. A replica then keeps its own, unless that expires within 30 days or the replicas or
    /// names have changed
    #[arg(long)]
    pub(crate) if_missing: bool,
    /// Additional host name or address for every replica's certificate, such as that of a load balancer. Can be
    /// repeated
    #[arg(long, value_name = "HOST")]
    pub(crate) tls_name: Vec<String>,
    /// Name to drop from the certificates. Can be repeated
    #[arg(long, value_name = "HOST")]
    pub(crate) remove_tls_name: Vec<String>,
    /// Directory to write the bundles to
    #[arg(long, value_name = "DIR", default_value = ".", value_parser = value_parsers::path_parser())]
    pub(crate) dir: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct LoginArgs {
    /// Name to save the login under, such as prod
    pub(crate) name: String,
    /// File with an invite from `remuda account create --invite`, or `-` for standard input
    #[arg(value_parser = value_parsers::path_parser())]
    pub(crate) file: PathBuf,
    /// Keep the saved login if the input is empty, as it is after `remuda account create --if-missing` finds its
    /// account
    #[arg(long)]
    pub(crate) if_missing: bool,
}

#[derive(Debug, Args)]
pub(crate) struct LogoutArgs {
    /// Name of the saved login
    pub(crate) name: String,
}
