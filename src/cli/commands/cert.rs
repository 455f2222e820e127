//! The `remuda cert` commands, which create a cluster's certificates and diagnose problems with existing ones.
//!
//! | File | Who needs it |
//! |---|---|
//! | `ca.pem` | replicas, agents and clients |
//! | `ca.key` | only the person who issues certificates, and none of the hosts |
//! | `HOST.pem`, `HOST.key` | the replica on that host |
//!
//! The validation rules live in `remuda_transport`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use remuda_daemon::atomic_file::Durability;
use remuda_daemon::files;
use remuda_transport::make::{self, Description, Pair, Validity};
use remuda_wire::convert::timestamp;
use serde_json::{Value, json};

use crate::args::{CertCommand, CertReplicaArgs, CertShowArgs, Context};
use crate::error::Failure;
use crate::output::formatting::{format_table, format_time, key_value_list};
use crate::output::streams::print_note;
use crate::output::{self, Format};
use crate::state::atomic_file;

/// The validity period of a CA in days (ten years).
pub(crate) const CA_VALIDITY_DAYS: u32 = 3_653;
/// The validity period of a replica certificate in days (five years).
pub(crate) const REPLICA_VALIDITY_DAYS: u32 = 1_826;

pub(crate) fn run_cert_command(context: &Context, command: &CertCommand) -> Result<(), Failure> {
    match command {
        CertCommand::Ca(directory) => {
            let created = create_ca(&directory.dir)?;
            print_note("keep the CA key off the cluster's hosts: anyone who has it can impersonate a replica");
            print_cert_paths(context.output, &created)
        }
        CertCommand::Replica(args) => print_cert_paths(context.output, &issue_replica_cert(args)?),
        CertCommand::Show(args) => show_certificates(context.output, args),
    }
}

/// The paths of a certificate and its private key.
pub(crate) struct CertFiles {
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
}

impl CertFiles {
    /// Returns the paths `NAME.pem` and `NAME.key` in a directory.
    pub(crate) fn in_directory(directory: &Path, name: &str) -> Self {
        Self { cert: directory.join(format!("{name}.pem")), key: directory.join(format!("{name}.key")) }
    }

    pub(crate) fn read(&self) -> Result<Pair, Failure> {
        let read = |path: &Path| {
            let to_failure = |error| {
                Failure::File(format!("cannot read {}: {error}; run `remuda cert ca` to create a CA", path.display()))
            };
            files::read(path).map_err(to_failure)
        };
        Ok(Pair { cert: read(&self.cert)?, key: read(&self.key)? })
    }

    pub(crate) fn write(&self, pair: &Pair) -> Result<(), Failure> {
        atomic_file::write(&self.key, &pair.key, 0o600, Durability::Content)?;
        atomic_file::write(&self.cert, &pair.cert, 0o644, Durability::Content)
    }
}

/// Creates a CA in a directory. Fails if the directory already has one.
pub(crate) fn create_ca(directory: &Path) -> Result<CertFiles, Failure> {
    let files = CertFiles::in_directory(directory, "ca");
    if let Some(existing) = [&files.key, &files.cert].into_iter().find(|path| path.exists()) {
        return Err(Failure::usage(format!(
            "{} already exists: use a different directory to create another CA",
            existing.display()
        )));
    }
    let created = fs::create_dir_all(directory);
    created.map_err(|error| Failure::other(format!("cannot create {}: {error}", directory.display())))?;
    files.write(&make::ca(Validity::days(CA_VALIDITY_DAYS))?)?;
    Ok(files)
}

fn issue_replica_cert(args: &CertReplicaArgs) -> Result<CertFiles, Failure> {
    // Strip the trailing dot that `dig` and zone files add. Clients would reject a certificate name that ends with one.
    let hosts: Vec<_> = args.hosts.iter().map(|host| host.strip_suffix('.').unwrap_or(host).to_owned()).collect();
    let directory = &args.directory.dir;
    let name = &hosts[0];
    if name == "ca" {
        return Err(Failure::usage(
            "the files for host `ca` would overwrite the CA's files: list a different host first",
        ));
    }

    let previous_names = read_names(&CertFiles::in_directory(directory, name).cert);
    let files = create_replica_cert(directory, name, &hosts, &args.peer_name)?;
    let names = read_names(&files.cert);
    for lost in previous_names.iter().filter(|name| !names.contains(name)) {
        print_note(format!("warning: the replaced certificate was also valid for {lost}, but the new one is not"));
    }

    let [own, ca] = [&files.cert, &CertFiles::in_directory(directory, "ca").cert].map(|path| make::describe(path));
    let [own, ca] = [own?, ca?].map(|found| found.first().map(|found| found.validity.until));
    if let Some(until) = own.filter(|_| own == ca) {
        let until = format_time(timestamp(unix_millis(until)));
        print_note(format!("this certificate expires together with its CA at {until}: replace the CA before then"));
    }
    Ok(files)
}

/// Returns the names for which the first certificate in a file is valid, or none if the file cannot be read.
fn read_names(path: &Path) -> Vec<String> {
    let first = make::describe(path).unwrap_or_default().into_iter().next();
    first.map(|found| found.names).unwrap_or_default()
}

/// Creates a replica certificate and key, signed by the CA in the same directory.
pub(crate) fn create_replica_cert(
    directory: &Path,
    name: &str,
    hosts: &[String],
    peer_name: &str,
) -> Result<CertFiles, Failure> {
    let pair = make::replica(
        &CertFiles::in_directory(directory, "ca").read()?,
        hosts,
        peer_name,
        Validity::days(REPLICA_VALIDITY_DAYS),
    )?;
    let files = CertFiles::in_directory(directory, name);
    files.write(&pair)?;
    Ok(files)
}

fn print_cert_paths(format: Format, files: &CertFiles) -> Result<(), Failure> {
    let cert = files.cert.display().to_string();
    let key = files.key.display().to_string();
    if format == Format::Table {
        return output::print_line(&key_value_list(vec![("certificate", cert), ("key", key)]));
    }
    output::print_value(format, &json!({"certificate": cert, "key": key}), None)
}

/// A certificate found in a file, together with any problem that makes the file unusable.
struct CertReport {
    file: String,
    found: Description,
    problem: Option<String>,
}

fn show_certificates(format: Format, args: &CertShowArgs) -> Result<(), Failure> {
    let paths = if args.files.is_empty() { list_pem_files(&args.directory.dir)? } else { args.files.clone() };
    let mut all = Vec::new();
    for path in &paths {
        let name = files::name(path);
        let (found, problem) = if files::is_stream(path) {
            let text = files::read(path).map_err(|error| Failure::File(format!("{}: {error}", name.display())))?;
            let (found, problem) = make::describe_text(&name, &text)?;
            (found, problem.map(|problem| problem.to_string()))
        } else {
            (make::describe(path)?, diagnose_certificate(path))
        };
        let file = name.display().to_string();
        all.extend(found.into_iter().map(|found| CertReport { file: file.clone(), found, problem: problem.clone() }));
    }

    if format == Format::Table {
        let header = ["FILE", "FOR", "VALID UNTIL", "CHECK"];
        output::print_line(&format_table(&header, all.iter().map(CertReport::to_row)))?;
    } else {
        let all: Vec<Value> = all.iter().map(CertReport::to_json).collect();
        output::print_value(format, &json!({ "certificates": all }), Some("certificates"))?;
    }

    let mut problems: Vec<&str> = all.iter().filter_map(|shown| shown.problem.as_deref()).collect();
    problems.dedup();
    if problems.is_empty() { Ok(()) } else { Err(Failure::Unhealthy(problems.join("\n"))) }
}

/// Lists the `.pem` files in a directory, sorted by name.
fn list_pem_files(directory: &Path) -> Result<Vec<PathBuf>, Failure> {
    let to_failure = |error| Failure::File(format!("cannot read {}: {error}", directory.display()));
    let found: Result<Vec<_>, _> = fs::read_dir(directory).map_err(to_failure)?.map(|item| Ok(item?.path())).collect();
    let mut found = found.map_err(to_failure)?;
    found.retain(|path| path.extension().is_some_and(|extension| extension == "pem"));
    found.sort();
    Ok(found)
}

/// Checks a certificate, using the key and CA in its directory if present. Returns the problem, or `None` if it is
/// usable.
fn diagnose_certificate(path: &Path) -> Option<String> {
    // Skip the key if this user cannot read it.
    let key = Some(path.with_extension("key")).filter(|key| File::open(key).is_ok());
    let ca = Some(path.with_file_name("ca.pem")).filter(|ca| ca.exists());
    make::check(path, key.as_deref(), ca.as_deref()).err().map(|error| error.to_string())
}

impl CertReport {
    fn to_row(&self) -> Vec<String> {
        let Description { names, validity, is_ca, subject, .. } = &self.found;
        let names = if *is_ca || names.is_empty() { subject.clone() } else { names.join(" ") };
        let check = if self.problem.is_some() { "failed" } else { "ok" };
        vec![self.file.clone(), names, format_time(timestamp(unix_millis(validity.until))), check.to_owned()]
    }

    fn to_json(&self) -> Value {
        let Description { subject, issuer, names, validity, is_ca, fingerprint } = &self.found;
        let date = |time: &SystemTime| humantime::format_rfc3339_seconds(*time).to_string();
        json!({
            "file": self.file, "subject": subject, "issuer": issuer, "names": names, "ca": is_ca,
            "validFrom": date(&validity.from), "validUntil": date(&validity.until), "sha256": hex::encode(fingerprint),
            "problem": self.problem,
        })
    }
}

fn unix_millis(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use remuda_transport::REPLICA_NAME;

    use super::*;

    #[test]
    fn key_is_private_even_if_it_replaces_a_file_or_symlink() {
        let directory = tempfile::tempdir().unwrap();
        let path_of = |name: &str| directory.path().join(name);
        let is_private = |path: &Path| {
            let found = fs::symlink_metadata(path).unwrap();
            found.is_file() && found.permissions().mode() & 0o777 == 0o600
        };
        assert!(is_private(&create_ca(directory.path()).unwrap().key));

        let make = |host: &str| {
            let files = create_replica_cert(directory.path(), host, &[host.to_owned()], REPLICA_NAME).unwrap();
            assert_eq!(files.key, path_of(&format!("{host}.key")));
            assert!(is_private(&files.key), "{host}");
        };

        // An old world-readable key, which someone else may still have open.
        fs::write(path_of("r1.key"), "old").unwrap();
        fs::set_permissions(path_of("r1.key"), fs::Permissions::from_mode(0o644)).unwrap();
        fs::hard_link(path_of("r1.key"), path_of("open")).unwrap();
        make("r1");
        assert_eq!(fs::read_to_string(path_of("open")).unwrap(), "old");

        // A symlink to someone else's file.
        fs::write(path_of("public"), "theirs").unwrap();
        symlink(path_of("public"), path_of("r2.key")).unwrap();
        make("r2");
        assert_eq!(fs::read_to_string(path_of("public")).unwrap(), "theirs");
    }
}
