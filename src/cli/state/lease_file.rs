//! Lease files, which store a lease and its secret so that later commands can use, renew or return the worker.
//!
//! ```text
//!   leases/default.w-1.json            the newest lease on a worker with this name
//!   leases/default.w-1.3fa90c1e.json   a lease from another cluster that has a worker with the same name
//!   jobs/1885601122667724807.json      an ended or detached lease, kept for a month for `remuda logs`
//! ```
//!
//! Only its owner can read a lease file. It is replaced atomically, so a crash leaves either the old lease or the new
//! one. A script can store the lease itself by using the file name `-`, which writes to stdout and reads from stdin.
//! `lease_lookup.rs` decides which lease a command refers to.
//!
//! # Invariants
//!
//! * A lease only overwrites another lease's file if both are for the same worker in the same cluster, in which case
//!   the older one has ended.
//! * Earlier releases read these files and reject unknown fields, so `shell_leases.rs` records who holds a lease.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_client::{LeaseKey, Secret, WorkerId};
use remuda_daemon::atomic_file::{Durability, folder_of};
use remuda_daemon::files;
use serde::{Deserialize, Deserializer, Serialize};

use crate::error::Failure;
use crate::names;
use crate::output::streams;
use crate::state::atomic_file;

const FILE_MODE: u32 = 0o600;
/// How long a job's lease file is kept after the job starts: the largest `lease.max`, plus the day for which the host
/// keeps the output.
pub(super) const ARCHIVE_RETENTION: Duration = Duration::from_secs(31 * 24 * 3_600);

/// The JSON contents of a lease file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct LeaseFileContent {
    worker: String,
    job: String,
    #[serde(deserialize_with = "deserialize_integer")]
    epoch: u64,
    /// The lease secret in hexadecimal.
    secret: String,
    #[serde(deserialize_with = "deserialize_integer")]
    granted_revision: u64,
    execution_endpoint: String,
}

/// Reads an integer as JSON tools may have rewritten it: as a string, or in floating-point notation. It is always
/// written as a number, which earlier releases require.
fn deserialize_integer<'de, D: Deserializer<'de>>(input: D) -> Result<u64, D::Error> {
    let digits = match serde_json::Value::deserialize(input)? {
        serde_json::Value::String(text) => text,
        value if value.is_f64() => value.as_f64().unwrap_or_default().to_string(),
        value => value.to_string(),
    };
    digits.parse().map_err(|_| serde::de::Error::custom("expected a whole number"))
}

/// Returns `true` if `epoch` looks as if a JSON tool had passed it through a floating-point number. Tools print such a
/// number either exactly or with at most 17 digits. About one true epoch in 70 looks the same.
pub(crate) fn may_be_rounded(epoch: u64) -> bool {
    epoch >= 1 << 60 && (epoch.is_multiple_of(256) || epoch.is_multiple_of(100))
}

/// Returns `true` if `given` is the epoch `exact`, or what a JSON tool may have made of it.
pub(crate) fn is_same_or_rounded(given: u64, exact: u64) -> bool {
    /// The distance between neighboring floating-point numbers of this size, at most.
    const MAX_ROUNDING_ERROR: u64 = 2048;
    given == exact || (may_be_rounded(given) && given.abs_diff(exact) <= MAX_ROUNDING_ERROR)
}

impl LeaseFileContent {
    pub(crate) fn from_key(key: &LeaseKey) -> Self {
        Self {
            worker: key.worker.to_string(),
            job: key.job.to_string(),
            epoch: key.epoch,
            secret: hex::encode(key.secret.bytes()),
            granted_revision: key.granted_revision,
            execution_endpoint: key.execution_endpoint.clone(),
        }
    }

    pub(crate) fn key(self, path: &Path) -> Result<LeaseKey, Failure> {
        let to_failure =
            || Failure::other(format!("{}: the secret is not 64 hexadecimal digits", files::name(path).display()));
        Ok(LeaseKey {
            worker: self.worker.parse()?,
            job: self.job.parse()?,
            epoch: self.epoch,
            secret: parse_secret(&self.secret).ok_or_else(to_failure)?,
            granted_revision: self.granted_revision,
            execution_endpoint: self.execution_endpoint,
        })
    }
}

/// Returns the default directory for lease files.
pub(crate) fn default_directory() -> Result<PathBuf, Failure> {
    let state = remuda_wire::variables::read("XDG_STATE_HOME").map(PathBuf::from);
    // If HOME is not set, as in a systemd unit, the home directory comes from the user database.
    let home = || std::env::home_dir().filter(|home| home.is_absolute());
    let state = state.or_else(|| home().map(|home| home.join(".local/state")));
    let state =
        state.ok_or_else(|| Failure::usage("cannot find a directory for lease files: set HOME or use --lease-file"))?;
    Ok(state.join("remuda").join("leases"))
}

fn default_file_name(worker: &WorkerId) -> String {
    let pool = worker.pool().trim_start_matches("pools/");
    format!("{pool}.{}.json", worker.bare())
}

/// Creates the directory for a lease file and checks that it is writable.
pub(crate) fn prepare_directory(path: Option<&Path>) -> Result<(), Failure> {
    let directory = match path {
        Some(path) if files::is_stream(path) => return Ok(()),
        Some(path) => folder_of(&atomic_file::resolve_target(path)?).to_owned(),
        None => default_directory()?,
    };
    let tried = create_directory(&directory).and_then(|()| tempfile::NamedTempFile::new_in(&directory).map(drop));
    tried.map_err(|e| Failure::other(format!("cannot write a lease file in {}: {e}", directory.display())))
}

/// Creates the directory for a lease file. Only the default lease directory is made private. Any other, such as `build`
/// or `~/.local`, has other uses, and the lease file is private anyway.
fn create_directory(directory: &Path) -> std::io::Result<()> {
    fs::create_dir_all(folder_of(directory))?;
    let mode = if self::default_directory().is_ok_and(|own| own == directory) { 0o700 } else { 0o777 };
    fs::DirBuilder::new().recursive(true).mode(mode).create(directory)
}

/// Writes a lease to `path`, or to the worker's default file if `path` is `None`. Returns the path that was written.
pub(crate) fn write(path: Option<&Path>, key: &LeaseKey) -> Result<PathBuf, Failure> {
    match path {
        Some(path) if files::is_stream(path) => streams::print_line(&serialize_lease(key)?)?,
        Some(path) => write_file(&atomic_file::resolve_target(path)?, key, Durability::Content)?,
        None => return store_in_default_file(&default_directory()?, key, Durability::Content),
    }
    Ok(path.map(Path::to_owned).unwrap_or_default())
}

fn write_file(path: &Path, key: &LeaseKey, durability: Durability) -> Result<(), Failure> {
    create_directory(folder_of(path)).map_err(|e| Failure::other(format!("cannot write {}: {e}", path.display())))?;
    atomic_file::write(path, &format!("{}\n", serialize_lease(key)?), FILE_MODE, durability)
}

/// Writes a lease to the worker's default file. If that file holds a lease from another cluster, it is first moved to
/// another name.
fn store_in_default_file(directory: &Path, key: &LeaseKey, durability: Durability) -> Result<PathBuf, Failure> {
    let path = directory.join(default_file_name(&key.worker));
    if let Ok(other) = read(&path)
        && (other.worker != key.worker || !other.secret.is_same_cluster(&key.secret))
    {
        let aside = path.with_extension(format!("{}.json", unique_suffix(&other)));
        // Some file systems do not support hard links. If the rename fails too, the other lease is lost and its worker
        // is freed when it expires.
        let _ = fs::hard_link(&path, &aside).or_else(|_| fs::rename(&path, &aside));
    }
    write_file(&path, key, durability)?;
    Ok(path)
}

/// Returns the suffix that distinguishes a lease's file from those of other workers with the same name.
fn unique_suffix(key: &LeaseKey) -> String {
    hex::encode(&key.secret.sha256()[..4])
}

/// A guard that keeps a lease in its worker's default file while this process holds it, so that the user's other
/// commands can find it.
pub(crate) struct LeaseFileGuard {
    path: PathBuf,
    key: LeaseKey,
}

impl LeaseFileGuard {
    /// Writes the lease file. Returns `None` if that fails, which is harmless because this process does not need the
    /// file.
    pub(crate) fn new(key: &LeaseKey) -> Option<Self> {
        let path = store_in_default_file(&default_directory().ok()?, key, Durability::Nothing).ok()?;
        Some(Self { path, key: key.clone() })
    }
}

impl Drop for LeaseFileGuard {
    fn drop(&mut self) {
        remove_or_archive(&self.path, &self.key);
    }
}

fn serialize_lease(key: &LeaseKey) -> Result<String, Failure> {
    serde_json::to_string_pretty(&LeaseFileContent::from_key(key))
        .map_err(|e| Failure::other(format!("cannot write the lease: {e}")))
}

/// Reads the lease in `path`. Fails if `worker` is given and the lease is for a different worker.
pub(crate) fn read_for_worker(path: &Path, worker: Option<&str>) -> Result<LeaseKey, Failure> {
    let key = read(path)?;
    warn_if_readable_by_others(path);
    match worker {
        Some(worker) if !name_refers_to_worker(worker, &key.worker)? => Err(Failure::usage(format!(
            "{} is the lease of {}, not of {worker}",
            files::name(path).display(),
            key.worker
        ))),
        _ => Ok(key),
    }
}

/// Returns `true` if `name`, which may be a full name or a bare ID, refers to `worker`.
pub(crate) fn name_refers_to_worker(name: &str, worker: &WorkerId) -> Result<bool, Failure> {
    Ok(name == worker.bare() || names::parse_qualified_worker(name)?.as_ref() == Some(worker))
}

/// A lease found in the default lease directory.
#[derive(Debug)]
pub(crate) struct StoredLease {
    pub(crate) path: PathBuf,
    pub(crate) key: LeaseKey,
}

/// Lists the leases in the default directory, optionally only those for `worker`. Some may have ended long ago.
pub(crate) fn list_stored_leases(worker: Option<&str>) -> Result<Vec<StoredLease>, Failure> {
    let mut found: Vec<StoredLease> = Vec::new();
    for entry in fs::read_dir(default_directory()?).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.extension().is_none_or(|end| end != "json") {
            continue;
        }

        let name = entry.file_name().to_string_lossy().into_owned();
        let key = match read(&path) {
            Ok(key) => key,
            // Report an unreadable file if it belongs to the requested worker.
            Err(failure) if worker.is_some_and(|worker| name.ends_with(&format!(".{}", file_name_suffix(worker)))) => {
                return Err(failure);
            }
            Err(_) => continue,
        };

        // Skip duplicates, because a file has two names while it is being moved aside.
        if worker.map_or(Ok(true), |worker| name_refers_to_worker(worker, &key.worker))?
            && found.iter().all(|one| one.key != key)
        {
            warn_if_readable_by_others(&path);
            found.push(StoredLease { path, key });
        }
    }

    found.sort_by(|one, other| one.key.worker.cmp(&other.key.worker));
    Ok(found)
}

/// Returns the suffix of a worker's default lease file name.
fn file_name_suffix(worker: &str) -> String {
    format!("{}.json", worker.rsplit('/').next().unwrap_or(worker))
}

/// Returns the error message if the default lease directory is not writable.
pub(crate) fn lease_directory_write_error() -> Option<String> {
    prepare_directory(None).err().map(|failure| failure.message())
}

fn file_mode(path: &Path) -> Option<u32> {
    if files::is_stream(path) { None } else { fs::metadata(path).ok().map(|found| found.permissions().mode()) }
}

fn warn_if_readable_by_others(path: &Path) {
    if let Some(mode) = file_mode(path).filter(|mode| mode & 0o077 != 0) {
        streams::print_note(format_args!("warning: other users can read {} (mode {:o})", path.display(), mode & 0o777));
    }
}

pub(super) fn read(path: &Path) -> Result<LeaseKey, Failure> {
    let to_failure = |e: &dyn std::fmt::Display| Failure::other(format!("{}: {e}", files::name(path).display()));
    let text = files::read(path).map_err(|e| match e.kind() {
        // The user passed the lease itself as a path. Do not echo it, because the message may be logged.
        _ if path.to_string_lossy().contains("\"secret\"") => Failure::usage(
            "expected a file name but got the contents of a lease; use `--lease-file -` to read a lease from standard \
             input",
        ),
        std::io::ErrorKind::NotFound => Failure::NotFound(format!("no lease file {}", path.display())),
        _ => to_failure(&e),
    })?;
    let content: LeaseFileContent = serde_json::from_str(&text).map_err(|e| to_failure(&e))?;
    content.key(path)
}

fn parse_secret(digits: &str) -> Option<Secret> {
    hex::FromHex::from_hex(digits).ok().map(Secret::from_bytes)
}

/// Moves the file of an ended lease to the archive that `remuda logs` reads, or deletes it if it cannot be archived.
/// Also finds the file if it has been renamed to make room for another cluster's lease.
pub(crate) fn remove_or_archive(path: &Path, key: &LeaseKey) {
    if files::is_stream(path) {
        return;
    }
    // Never remove a pipe or `/dev/stdin`.
    let Ok(path) = atomic_file::resolve_target(path) else { return };
    for path in [path.clone(), path.with_extension(format!("{}.json", unique_suffix(key)))] {
        if read(&path).is_ok_and(|found| found.secret == key.secret) && archive(&path, key).is_none() {
            remove_file(&path);
        }
    }
}

/// Returns the directory for the records of ended and detached jobs, whose files are deleted after a month.
pub(crate) fn archive_directory() -> Option<PathBuf> {
    Some(default_directory().ok()?.with_file_name("jobs"))
}

/// Moves an ended lease's file to the archive directory, where `remuda logs` can still find it. Returns `None` for a
/// file at a user-chosen path, which is not archived.
fn archive(path: &Path, key: &LeaseKey) -> Option<()> {
    let jobs = archive_directory().filter(|_| default_directory().is_ok_and(|own| own == folder_of(path)))?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&jobs).ok()?;
    // Prune old files only occasionally, because a machine that starts many jobs has many of them.
    if key.secret.bytes()[31] < 4 || fs::metadata(&jobs).is_ok_and(|found| file_age(&found) > ARCHIVE_RETENTION / 31) {
        let old = |entry: &fs::DirEntry| entry.metadata().is_ok_and(|found| file_age(&found) > ARCHIVE_RETENTION);
        fs::read_dir(&jobs).ok()?.flatten().filter(old).for_each(|entry| drop(fs::remove_file(entry.path())));
    }
    fs::rename(path, jobs.join(format!("{}.json", key.epoch))).ok()
}

pub(crate) fn file_age(found: &fs::Metadata) -> Duration {
    found.modified().ok().and_then(|at| at.elapsed().ok()).unwrap_or_default()
}

/// Returns the lease with the fencing token `epoch` from the archive, which holds the leases of this machine's recently
/// ended and detached jobs.
pub(crate) fn find_archived_lease(epoch: u64) -> Option<LeaseKey> {
    read(&archive_directory()?.join(format!("{epoch}.json"))).ok()
}

/// Returns all archived leases, newest first.
pub(crate) fn list_archived_leases() -> impl Iterator<Item = LeaseKey> {
    let entries = archive_directory().and_then(|jobs| fs::read_dir(jobs).ok()).into_iter().flatten().flatten();
    let epochs = entries.filter_map(|entry| entry.file_name().to_str()?.strip_suffix(".json")?.parse().ok());
    BTreeSet::<u64>::from_iter(epochs).into_iter().rev().filter_map(find_archived_lease)
}

fn remove_file(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        streams::print_note(format_args!("warning: cannot remove {}: {error}", path.display()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(cluster: &str) -> LeaseKey {
        LeaseKey {
            worker: "pools/ci/workers/w-1".parse().expect("the worker name is valid"),
            job: "j".parse().expect("the job ID is valid"),
            epoch: 1 << 60,
            secret: Secret::random_for_cluster(cluster),
            granted_revision: 4,
            execution_endpoint: "http://127.0.0.1:1".into(),
        }
    }

    #[test]
    fn lease_round_trips_through_a_private_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("deep/lease.json");
        let key = key("a");
        assert_eq!(write(Some(&path), &key).unwrap(), path);
        assert_eq!(file_mode(&path).map(|mode| mode & 0o777), Some(0o600));
        for worker in [None, Some("w-1"), Some("ci/w-1"), Some("pools/ci/workers/w-1")] {
            assert_eq!(read_for_worker(&path, worker).unwrap(), key);
        }
        assert_eq!(read_for_worker(&path, Some("w-2")).expect_err("another worker").status(), 2);
        remove_or_archive(&path, &key);
        assert_eq!(read_for_worker(&path, None).expect_err("gone").status(), 3);
    }

    #[test]
    fn overwrites_only_leases_of_the_same_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let here = key("a");
        let there = key("b");
        let store = |key: &LeaseKey| store_in_default_file(directory.path(), key, Durability::Nothing).unwrap();
        let count = || fs::read_dir(directory.path()).unwrap().count();
        let path = store(&here);
        assert_eq!(path, store(&there), "the newest lease must use the path that scripts expect");
        assert_eq!((read_for_worker(&path, None).unwrap(), count()), (there.clone(), 2));
        remove_or_archive(&path, &here);
        assert_eq!((read_for_worker(&path, None).unwrap(), count()), (there, 1));
        assert_eq!((store(&key("b")), count()), (path, 1));
    }

    #[test]
    fn guard_removes_only_its_own_lease_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ci.w-1.json");
        let own = key("a");
        for (stored, stays) in [(own.clone(), false), (key("a"), true)] {
            write_file(&path, &stored, Durability::Nothing).unwrap();
            drop(LeaseFileGuard { path: path.clone(), key: own.clone() });
            assert_eq!(path.exists(), stays);
        }
    }

    #[test]
    fn prepare_rejects_unwritable_location() {
        let directory = tempfile::tempdir().unwrap();
        prepare_directory(Some(&directory.path().join("deep/er/lease.json"))).unwrap();
        let file = directory.path().join("file");
        fs::write(&file, "").unwrap();
        assert_eq!(prepare_directory(Some(&file.join("lease.json"))).expect_err("not a directory").status(), 1);
    }

    #[test]
    fn rejects_corrupt_lease_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lease.json");
        for text in ["", "{}", "{\"worker\":1}"] {
            fs::write(&path, text).unwrap();
            assert_eq!(read_for_worker(&path, None).expect_err("damaged").status(), 1);
        }
        assert!(
            parse_secret("zz").is_none()
                && parse_secret(&"0".repeat(63)).is_none()
                && parse_secret(&"f".repeat(64)).is_some()
        );
    }
}
