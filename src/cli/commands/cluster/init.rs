//! The `remuda cluster init` command, which writes a bundle (a certificate, its key and the list of replicas) for each
//! of a cluster's replicas. The first run creates the cluster's CA, and later runs renew the certificates or change the
//! replicas.
//!
//! The CA is kept next to the saved logins, in `ca/NAME`, together with a `record` of the replicas.
//!
//! # Invariants
//!
//! * The CA's key is in no bundle, and an existing CA is never replaced.
//! * Only the bundles of a cluster that shows no sign of having run can create a cluster. Otherwise a second cluster
//!   could form, whose replicas the first one's clients would trust.

use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_client::Login;
use remuda_daemon::atomic_file::{Durability, folder_of};
use remuda_daemon::files;
use remuda_transport::REPLICA_NAME;
use remuda_transport::make::{self, Pair, Validity};
use serde_json::json;

use super::record::ClusterRecord;
use crate::args::ClusterInitArgs;
use crate::commands::cert::{CA_VALIDITY_DAYS, CertFiles, REPLICA_VALIDITY_DAYS};
use crate::commands::login::save_login;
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
/// How long to try to reach the cluster when deciding which addresses its saved login needs.
const LOGIN_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn init_cluster(format: Format, args: &ClusterInitArgs) -> Result<(), Failure> {
    let login_path = Login::path(&args.name).map_err(|error| Failure::usage(error.message()))?;
    let ca_directory = folder_of(folder_of(&login_path)).join("ca").join(&args.name);
    check_replicas(&args.replicas)?;
    let ca_files = CertFiles::in_directory(&ca_directory, "ca");
    let is_new = !ca_files.key.exists() && !ca_files.cert.exists();
    let (ca, mut record) = if is_new {
        check_cluster_is_new(args, &login_path, &ca_directory)?;
        let record = ClusterRecord::for_founders(&args.replicas);
        (make::ca(Validity::days(CA_VALIDITY_DAYS))?, record)
    } else {
        let ca = ca_files.read()?;
        let mut record = ClusterRecord::load(&ca_directory)?;
        record.has_run |= login_path.exists() || shows_signs_of_use(&ca);
        (ca, record)
    };
    let is_changed = !args.replicas.is_empty() && !record.has_replicas(&args.replicas);
    if record.replicas.is_empty() || is_changed {
        check_change_is_confirmed(args, &record)?;
        record.set_replicas(&args.replicas);
        record.has_run = true;
    }
    record.update_tls_names(&args.tls_name, &args.remove_tls_name);
    // Prepare everything before writing anything, so that invalid input leaves no files behind.
    let validity = record.next_validity(REPLICA_VALIDITY_DAYS);
    let bundles = (1..=record.replicas.len()).map(|id| prepare_bundle(args, &record, &ca, validity, id));
    let bundles: Vec<(PathBuf, String)> = bundles.collect::<Result<_, _>>()?;

    atomic_file::create_private_directory(&args.dir)?;
    atomic_file::create_private_directory(&ca_directory)?;
    record.save(&ca_directory)?;
    if is_new {
        ca_files.write(&ca)?;
    }
    for (path, text) in &bundles {
        atomic_file::write(path, text, 0o600, Durability::Content)?;
    }
    if is_changed || !record.former_replicas.is_empty() {
        update_login_endpoints(&args.name, &login_path, &record).await?;
    }

    let files: Vec<String> = bundles.iter().map(|(path, _)| path.display().to_string()).collect();
    print_bundles(format, &record.replicas, &files, &ca_directory)?;
    let verb = if is_new { "created" } else { "reused" };
    print_note(format_args!("{verb} the CA in {}: back it up, and keep its key private", ca_directory.display()));
    print_next_steps(&record, &files[0]);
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

/// Checks that `remuda cluster init` may create a new CA. Fails if a saved login or `--change` shows that the cluster
/// already exists, or if no replicas were given.
fn check_cluster_is_new(args: &ClusterInitArgs, login_path: &Path, ca_directory: &Path) -> Result<(), Failure> {
    let name = &args.name;
    if login_path.exists() || args.change {
        return Err(Failure::File(format!(
            "the CA of the cluster {name} is not in {}, and its replicas and hosts would not trust a new one. Restore \
             that directory from your backup. If it is lost, follow \"Replace the CA\" in the manual's page on \
             certificates, which keeps all data. For a new cluster, choose another name",
            ca_directory.display()
        )));
    }
    if args.replicas.is_empty() {
        return Err(Failure::usage(format!(
            "there is no cluster {name} on this machine: list its replicas to create it"
        )));
    }
    Ok(())
}

/// Returns `true` if the cluster with this CA has probably been started: either a saved login trusts the CA, or the CA
/// is too old for a cluster that is still being set up.
fn shows_signs_of_use(ca: &Pair) -> bool {
    let trusts_ca = |name: &String| Login::load(name).is_ok_and(|login| invite::is_same_ca(login.ca(), &ca.cert));
    Login::saved_names().iter().any(trusts_ca) || invite::is_older_than_a_bundle_lasts(&ca.cert)
}

fn check_change_is_confirmed(args: &ClusterInitArgs, record: &ClusterRecord) -> Result<(), Failure> {
    let name = &args.name;
    if args.change && !args.replicas.is_empty() {
        Ok(())
    } else if record.replicas.is_empty() {
        Err(Failure::File(format!(
            "the replicas of the cluster {name} are not recorded: list all of them, and add --change"
        )))
    } else {
        Err(Failure::File(format!(
            "the cluster {name} was created with other replicas ({}). To add, replace or remove replicas, list all \
             that it should have and add --change. For a new cluster, or if this one never ran, choose another name",
            format_addresses(&record.replicas)
        )))
    }
}

/// Returns the path and contents of a replica's bundle file. Fails if an unrelated file is at that path.
fn prepare_bundle(
    args: &ClusterInitArgs,
    record: &ClusterRecord,
    ca: &Pair,
    validity: Validity,
    replica_id: usize,
) -> Result<(PathBuf, String), Failure> {
    let replica = &record.replicas[replica_id - 1];
    let hosts: Vec<String> = std::iter::once(&replica.host).chain(&record.tls_names).cloned().collect();
    let Pair { cert, key } = make::replica(ca, &hosts, REPLICA_NAME, validity)?;

    let path = atomic_file::resolve_target(&args.dir.join(replica.bundle_file_name()))?;
    let is_earlier_bundle = |text: String| {
        matches!(
            Credentials::decode(&text),
            Ok(Credentials::Bundle(old)) if invite::is_same_ca(&old.ca, &ca.cert)
        )
    };
    if path.exists() && !files::read(&path).is_ok_and(is_earlier_bundle) {
        return Err(Failure::File(format!(
            "{} already exists and is not a bundle of this cluster: remove it, or choose another directory with --dir",
            path.display()
        )));
    }

    let bundle = Bundle {
        replica_id,
        replicas: record.replicas.clone(),
        ca: ca.cert.clone(),
        cert,
        key,
        cluster_exists: record.has_run,
        former_replicas: record.former_replicas.clone(),
        removed_tls_names: record.removed_tls_names.clone(),
        keeps_certificate: args.if_missing,
    };
    Ok((path, format!("{}\n", Credentials::Bundle(bundle).encode())))
}

/// Points the cluster's saved login at the wanted replicas, unless it uses other addresses, such as a load balancer's.
///
/// The former addresses stay only if the cluster responds there and at none of the wanted ones, as before all replicas
/// move. Otherwise they could later lead to an abandoned or empty cluster that has the same CA.
async fn update_login_endpoints(name: &str, path: &Path, record: &ClusterRecord) -> Result<(), Failure> {
    let known: Vec<String> = record.replicas.iter().chain(&record.former_replicas).map(ToString::to_string).collect();
    let lists_replicas = |login: &Login| login.endpoints().iter().all(|endpoint| known.contains(endpoint));
    let Some(login) = Login::load(name).ok().filter(lists_replicas) else { return Ok(()) };

    let login_at = |endpoints: &[String]| {
        Login::new(endpoints.to_vec(), login.ca().to_owned(), login.token().clone()).with_proxy(login.proxy())
    };
    let responds_at =
        async |endpoints: &[String]| invite::verify(&login_at(endpoints), LOGIN_CHECK_TIMEOUT).await.is_ok();
    let mut endpoints: Vec<String> = record.replicas.iter().map(ToString::to_string).collect();
    let former: Vec<String> = login.endpoints().iter().filter(|old| !endpoints.contains(old)).cloned().collect();
    let needs_former = !former.is_empty() && !responds_at(&endpoints).await;
    let keeps_former = needs_former && responds_at(&former).await;
    if keeps_former {
        endpoints.extend(former);
    }

    if endpoints != login.endpoints() {
        save_login(path, &login_at(&endpoints))?;
        print_note(format_args!("your saved login {name} now uses these replicas"));
    }
    if keeps_former {
        print_note(format_args!(
            "the login also keeps the former ones: repeat `remuda cluster init {name}` after the move"
        ));
    } else if needs_former {
        print_note(
            "warning: the cluster does not respond, so the login works only once it runs at one of these replicas",
        );
    }
    Ok(())
}

fn format_addresses(replicas: &[ReplicaAddress]) -> String {
    replicas.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

fn print_next_steps(record: &ClusterRecord, first_file: &str) {
    if record.replicas.len().is_multiple_of(2) {
        print_note("warning: an even number of replicas tolerates no more failures than one replica fewer");
    }
    if !record.tls_names.is_empty() {
        print_note(format_args!("the certificates are also valid for {}", record.tls_names.join(", ")));
    }
    if record.has_run {
        print_note("these bundles are for the existing cluster, and cannot create a new one");
    }
    if !record.former_replicas.is_empty() {
        let former = format_addresses(&record.former_replicas);
        print_note(format_args!("once these replicas have joined, any at the former addresses are removed: {former}"));
    }
    let host = &record.replicas[0].host;
    print_note(format_args!("next, give each replica its bundle: ssh {host} sudo remuda join - <{first_file}"));
}

fn print_bundles(format: Format, replicas: &[ReplicaAddress], files: &[String], ca: &Path) -> Result<(), Failure> {
    let bundles = replicas.iter().zip(files).zip(1_u32..);
    if format == Format::Table {
        let rows = bundles.map(|((replica, file), _)| vec![replica.to_string(), file.clone()]);
        return output::print_line(&format_table(&["ENDPOINT", "BUNDLE"], rows));
    }
    let bundles =
        bundles.map(|((replica, file), id)| json!({"id": id, "endpoint": replica.to_string(), "bundle": file}));
    let result = json!({"caDirectory": ca.display().to_string(), "replicas": bundles.collect::<Vec<_>>()});
    output::print_value(format, &result, None)
}
