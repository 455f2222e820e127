//! Arguments of the `remuda cert` commands.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use remuda_transport::{REPLICA_NAME, is_replica_name};

use crate::args::value_parsers;

const REPLICA_HELP_FOOTER: &str = "\
To renew a certificate, run this command again and copy both files to the replica. No restart is needed.

Example:
  remuda cert replica r1.example 10.0.0.1";

const SHOW_HELP_FOOTER: &str = "\
Exit status: 10 if any of the certificates is unusable.

Example:
  remuda cert show /etc/remuda/*.pem";

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum CertCommand {
    /// Create a CA to sign replica certificates. Distribute ca.pem to replicas, agents and clients, and keep ca.key
    /// away from all of them
    Ca(CertDirArgs),
    /// Create a replica's certificate and key (HOST.pem and HOST.key), signed by the CA in the directory
    #[command(after_help = REPLICA_HELP_FOOTER)]
    Replica(CertReplicaArgs),
    /// Show the hosts and expiry of certificates, and whether they match the key and CA in the same directory
    #[command(after_help = SHOW_HELP_FOOTER)]
    Show(CertShowArgs),
}

#[derive(Debug, Args)]
pub(crate) struct CertDirArgs {
    /// Directory that holds the certificates
    #[arg(long, value_name = "DIR", default_value = "certs", value_parser = value_parsers::path_parser())]
    pub(crate) dir: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct CertReplicaArgs {
    /// Host names and addresses that clients and agents use to reach the replica. The files are named after the first
    /// one
    #[arg(value_name = "HOST", required = true)]
    pub(crate) hosts: Vec<String>,
    /// DNS name that replicas expect in each other's certificates (their `tls.peer_name` setting). Clusters that share
    /// a CA need different peer names
    #[arg(long, value_name = "NAME", default_value = REPLICA_NAME, value_parser = parse_peer_name)]
    pub(crate) peer_name: String,
    #[command(flatten)]
    pub(crate) directory: CertDirArgs,
}

#[derive(Debug, Args)]
pub(crate) struct CertShowArgs {
    /// Certificate files (PEM). Defaults to all certificates in the directory
    #[arg(value_name = "FILE", value_parser = value_parsers::path_parser())]
    pub(crate) files: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) directory: CertDirArgs,
}

fn parse_peer_name(text: &str) -> Result<String, String> {
    is_replica_name(text).then(|| text.to_owned()).ok_or_else(|| "must be a DNS name with a dot".to_owned())
}
