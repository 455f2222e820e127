//! What may be typed to make the certificates of a cluster, and to look at any.
//!
//! Never here: what the words do.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use remuda_transport::{REPLICA_NAME, is_replica_name};

use crate::values;

const AFTER_REPLICA: &str = "\
To renew a certificate, make it again and copy both files to the replica. It needs no restart.

Example:
  remuda cert replica r1.example 10.0.0.1";

const AFTER_SHOW: &str = "\
Exit status: 10 if one of them cannot be used.

Example:
  remuda cert show /etc/remuda/*.pem";

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Make a CA, which signs the certificates of replicas: ca.pem for replicas, agents and clients, ca.key for none of them
    Ca(CertFolder),
    /// Make the certificate of a replica and its key, HOST.pem and HOST.key, signed by the CA in the folder
    #[command(after_help = AFTER_REPLICA)]
    Replica(CertReplicaArgs),
    /// Show for which hosts and until when certificates are valid, and whether they fit the key and the CA beside them
    #[command(after_help = AFTER_SHOW)]
    Show(CertShowArgs),
}

#[derive(Debug, Args)]
pub(crate) struct CertFolder {
    /// Folder of the certificates
    #[arg(long, value_name = "DIR", default_value = "certs", value_parser = values::path())]
    pub(crate) dir: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct CertReplicaArgs {
    /// Names and addresses by which clients and agents call the replica; the first one names the files
    #[arg(value_name = "HOST", required = true)]
    pub(crate) hosts: Vec<String>,
    /// `tls.peer_name` in the settings of the replicas; clusters with the same CA need different ones
    #[arg(long, value_name = "NAME", default_value = REPLICA_NAME, value_parser = peer_name)]
    pub(crate) peer_name: String,
    #[command(flatten)]
    pub(crate) folder: CertFolder,
}

#[derive(Debug, Args)]
pub(crate) struct CertShowArgs {
    /// Certificates, as PEM files; by default those in the folder
    #[arg(value_name = "FILE", value_parser = values::path())]
    pub(crate) files: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) folder: CertFolder,
}

fn peer_name(text: &str) -> Result<String, String> {
    is_replica_name(text).then(|| text.to_owned()).ok_or_else(|| "must be a DNS name with a dot".to_owned())
}
