//! The `remuda cluster init` command, which creates a cluster's CA and a bundle for each of its replicas.
//!
//! The CA is kept next to the saved logins, in `ca/NAME`, together with the list of replicas that it was created for.
//!
//! # Invariants
//!
//! * The CA's key is in no bundle, and an existing CA is never replaced.
//! * A CA is reused only for the same replicas. Otherwise the replicas of two clusters would trust each other.

use std::fs;
use std::path::{Path, PathBuf};

use remuda_client::Login;
use remuda_daemon::atomic_file::{Durability, folder_of};
use remuda_daemon::files;
use remuda_transport::REPLICA_NAME;
use remuda_transport::make::{self, Pair, Validity};
use serde_json::json;

use crate::args::ClusterInitArgs;
use crate::commands::cert::{CA_VALIDITY_DAYS, CertFiles, REPLICA_VALIDITY_DAYS};
use crate::error::Failure;
use crate::invite::{self, Bundle, Credentials, ReplicaAddress};
use crate::output::formatting::format_table;
use crate::output::streams::print_note;
use crate::output::{self, Format};
use crate::state::atomic_file;

/// The maximum number of replicas in a cluster. The leader refuses to add or replace a member in a larger one.
const MAX_REPLICAS: usize = 7;
/// The number of consecutive ports that a replica uses: client, peer and admin.
const PORTS_PER_REPLICA: u16 = 3;
/// The file in the CA's directory that lists the cluster's founding replicas.
const REPLICAS_FILE: &str = "replicas";

pub(super) fn init_cluster(format: Format, args: &ClusterInitArgs) -> Result<(), Failure> {
    let login_path = Login::path(&args.name).map_err(|error| Failure::usage(error.message()))?;
    let ca_directory = folder_of(folder_of(&login_path)).join("ca").join(&args.name);
    check_replicas(&args.replicas)?;
    let replica_list: String = args.replicas.iter().map(|replica| format!("{replica}\n")).collect();
    let existing_ca = read_existing_ca(&ca_directory, &args.name, &replica_list)?;
    let is_new = existing_ca.is_none();
    let ca = existing_ca.map_or_else(|| make::ca(Validity::days(CA_VALIDITY_DAYS)), Ok)?;
    // Prepare everything before writing anything, so that invalid input leaves no files behind.
    let bundles = (1..=args.replicas.len()).map(|replica_id| prepare_bundle(args, &ca, replica_id));
    let bundles: Vec<(PathBuf, String)> = bundles.collect::<Result<_, _>>()?;

    atomic_file::create_private_directory(&args.dir)?;
    if is_new {
        atomic_file::create_private_directory(&ca_directory)?;
        atomic_file::write(&ca_directory.join(REPLICAS_FILE), &replica_list, 0o644, Durability::Content)?;
        CertFiles::in_directory(&ca_directory, "ca").write(&ca)?;
    }
    for (path, text) in &bundles {
        atomic_file::write(path, text, 0o600, Durability::Content)?;
    }

    let files: Vec<String> = bundles.iter().map(|(path, _)| path.display().to_string()).collect();
    print_bundles(format, &args.replicas, &files, &ca_directory)?;
    let verb = if is_new { "created" } else { "reused" };
    print_note(format_args!("{verb} the CA in {}: back it up, and keep its key private", ca_directory.display()));
    if args.replicas.len().is_multiple_of(2) {
        print_note("warning: an even number of replicas tolerates no more failures than one replica fewer");
    }
    let host = &args.replicas[0].host;
    print_note(format_args!("next, give each replica its bundle: ssh {host} sudo remuda join - <{}", files[0]));
    Ok(())
}

fn check_replicas(replicas: &[ReplicaAddress]) -> Result<(), Failure> {
    if replicas.len() > MAX_REPLICAS {
        return Err(Failure::usage(format!("a cluster has at most {MAX_REPLICAS} replicas, and usually three")));
    }
    for (index, replica) in replicas.iter().enumerate() {
        let overlaps = |other: &ReplicaAddress| {
            other.host == replica.host && other.port.abs_diff(replica.port) < PORTS_PER_REPLICA
        };
        if replicas[..index].iter().any(overlaps) {
            return Err(Failure::usage(format!(
                "{} is listed twice: replicas on the same host need ports that are at least {PORTS_PER_REPLICA} apart",
                replica.host
            )));
        }
    }
    Ok(())
}

/// Reads the CA that an earlier run created for the same replicas. Returns `None` if the directory has no CA.
fn read_existing_ca(directory: &Path, name: &str, replica_list: &str) -> Result<Option<Pair>, Failure> {
    let files = CertFiles::in_directory(directory, "ca");
    if !files.key.exists() && !files.cert.exists() {
        return Ok(None);
    }
    let original_list = fs::read_to_string(directory.join(REPLICAS_FILE)).unwrap_or_default();
    if original_list != replica_list {
        return Err(Failure::File(format!(
            "the cluster {name} was created with other replicas ({}). Choose another name for a new cluster, or use \
             `remuda cluster add` to extend this one. If it never ran, you can delete {} and start again",
            original_list.split_whitespace().collect::<Vec<_>>().join(" "),
            directory.display()
        )));
    }
    files.read().map(Some)
}

/// Returns the path and contents of a replica's bundle file. Fails if an unrelated file is at that path.
fn prepare_bundle(args: &ClusterInitArgs, ca: &Pair, replica_id: usize) -> Result<(PathBuf, String), Failure> {
    let replica = &args.replicas[replica_id - 1];
    let hosts: Vec<String> = std::iter::once(&replica.host).chain(&args.tls_name).cloned().collect();
    let Pair { cert, key } = make::replica(ca, &hosts, REPLICA_NAME, Validity::days(REPLICA_VALIDITY_DAYS))?;
    let path = atomic_file::resolve_target(&args.dir.join(replica.bundle_file_name()))?;
    let is_earlier_bundle = |text: String| matches!(Credentials::decode(&text), Ok(Credentials::Bundle(old)) if invite::is_same_ca(&old.ca, &ca.cert));
    if path.exists() && !files::read(&path).is_ok_and(is_earlier_bundle) {
        return Err(Failure::File(format!(
            "{} already exists and is not a bundle of this cluster: remove it, or choose another directory with --dir",
            path.display()
        )));
    }
    let bundle = Bundle { replica_id, replicas: args.replicas.clone(), ca: ca.cert.clone(), cert, key };
    Ok((path, format!("{}\n", Credentials::Bundle(bundle).encode())))
}

fn print_bundles(format: Format, replicas: &[ReplicaAddress], files: &[String], ca: &Path) -> Result<(), Failure> {
    let bundles = replicas.iter().zip(files).zip(1_u32..);
    if format == Format::Table {
        let rows = bundles.map(|((replica, file), id)| vec![id.to_string(), replica.to_string(), file.clone()]);
        return output::print_line(&format_table(&["REPLICA", "ENDPOINT", "BUNDLE"], rows));
    }
    let bundles =
        bundles.map(|((replica, file), id)| json!({"id": id, "endpoint": replica.to_string(), "bundle": file}));
    let result = json!({"caDirectory": ca.display().to_string(), "replicas": bundles.collect::<Vec<_>>()});
    output::print_value(format, &result, None)
}
