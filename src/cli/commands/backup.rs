//! The `remuda backup` commands, which save the cluster's state to a file, verify such a file, and restore a new
//! cluster from it.
//!
//! `remuda_server::raft` defines the file format and performs the restore.
//!
//! # Invariants
//!
//! * A file created by `backup save` is complete. It is written under a temporary name, synced, verified and only then
//!   renamed.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, ErrorKind, IsTerminal as _, Read, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use remuda_client::{CallOptions, Error};
use remuda_daemon::atomic_file::folder_of;
use remuda_daemon::files;
use remuda_server::raft::new_cluster::{self, BackupSummary};
use remuda_server::raft::state::archive::Archive;
use remuda_wire::convert::timestamp;
use remuda_wire::v1::SaveBackupRequest;
use remuda_wire::v1::cluster_service_client::ClusterServiceClient;
use serde_json::{Value, json};

use crate::args::{BackupCommand, Context, RestoreArgs};
use crate::commands::recover::{load_first_replica_config, report_new_cluster};
use crate::error::Failure;
use crate::output::formatting::{format_time, key_value_list};
use crate::output::streams;
use crate::output::{self, Format};
use crate::run_until_signal;
use crate::signals::TerminationSignals;
use crate::state::atomic_file;
use crate::state::scratch::{ScratchDir, remove_abandoned};

mod directory;

pub(crate) use directory::find_later_backup;

use directory::PARTIAL_BACKUP_SUFFIX;

/// The name prefix of the scratch directory into which a backup is unpacked for checking.
const CHECK_DIR_PREFIX: &str = ".remuda-check-";
/// The maximum number of characters of a backup's name to reuse in its temporary file name, which must fit in 255
/// bytes.
const MAX_TEMP_PREFIX_CHARS: usize = 60;
/// How long to wait for a backup verification to stop after a signal interrupts it.
const CHECK_CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn run_backup_command(context: &Context, command: BackupCommand) -> Result<(), Failure> {
    match command {
        BackupCommand::Save(args) => run_until_signal(save_backup(context, &args.file)).await,
        BackupCommand::Check(args) => check_backup(context, &args.file).await,
        BackupCommand::Restore(args) => restore_backup(context, &args).await,
    }
}

async fn save_backup(context: &Context, path: &Path) -> Result<(), Failure> {
    if files::is_stream(path) {
        if io::stdout().is_terminal() {
            return Err(Failure::usage("cannot write a binary backup to a terminal: give a file name or use a pipe"));
        }

        // Other commands treat a closed pipe as success, but a truncated backup is an error.
        let closed_pipe_to_error = |failure| match failure {
            Failure::StdoutClosed => Failure::other("the backup is incomplete: the output pipe was closed"),
            failure => failure,
        };
        return download_backup(context, |data| streams::write_stdout(data).map_err(closed_pipe_to_error)).await;
    }

    let to_failure = |error: &dyn Display| Failure::other(format!("cannot write {}: {error}", path.display()));
    let destination = atomic_file::resolve_target(path)?;
    let name =
        destination.file_name().ok_or_else(|| Failure::usage(format!("{} is not a file name", path.display())))?;
    let name: String = name.to_string_lossy().chars().take(MAX_TEMP_PREFIX_CHARS).collect();
    let directory = folder_of(&destination);
    remove_abandoned(directory, |found| is_partial_backup_name(&name, found));

    // The temporary file is deleted on drop unless it is persisted.
    let partial = tempfile::Builder::new().prefix(&name).suffix(PARTIAL_BACKUP_SUFFIX).tempfile_in(directory);
    let mut partial = partial.map_err(|error| to_failure(&error))?;
    // The lock marks the file as in use. Ignore errors, because some file systems do not support locks.
    let _ = partial.as_file().try_lock();

    download_backup(context, |data| partial.write_all(data).map_err(|error| to_failure(&error))).await?;
    partial.as_file().sync_all().map_err(|error| to_failure(&error))?;

    // Close the file first, because on object storage mounts it only becomes readable once closed.
    let partial = partial.into_temp_path();
    let (archive, length) = open_backup(&partial)?;
    let manifest = archive.unpack(None).map_err(|error| to_failure(&error))?;

    partial.persist(&destination).map_err(|error| to_failure(&error.error))?;
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(|error| to_failure(&error))?;

    let cluster = manifest.cluster;
    let revision = manifest.revision.to_string();
    let size = length.to_string();
    if context.output == Format::Table {
        let size = format!("{size} bytes");
        return output::print_line(&key_value_list(vec![("cluster", cluster), ("revision", revision), ("size", size)]));
    }
    output::print_value(context.output, &json!({"cluster": cluster, "revision": revision, "bytes": size}), None)
}

/// Asks a replica for a backup and passes each received chunk to `on_chunk`.
async fn download_backup(
    context: &Context,
    mut on_chunk: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let client = context.client()?;
    let answered = client
        .call(&CallOptions::default(), |attempt| async move {
            let mut request = remuda_client::with_access_token(SaveBackupRequest {});
            request.set_timeout(attempt.timeout);
            ClusterServiceClient::new(attempt.channel).save_backup(request).await
        })
        .await?;
    let mut parts = answered.answer;
    while let Some(part) = parts.message().await.map_err(|status| Error::from_status(&status))? {
        on_chunk(&part.data)?;
    }
    Ok(())
}

/// Returns `true` if `found` is the name of a temporary file created by `backup save` for the backup `name`.
fn is_partial_backup_name(name: &str, found: &str) -> bool {
    let random_part = found.strip_prefix(name).and_then(|rest| rest.strip_suffix(PARTIAL_BACKUP_SUFFIX));
    random_part.is_some_and(|random_part| {
        random_part.len() == 6 && random_part.bytes().all(|byte| byte.is_ascii_alphanumeric())
    })
}

async fn check_backup(context: &Context, path: &Path) -> Result<(), Failure> {
    if path.is_dir() {
        return check_backup_directory(context, path).await;
    }
    let summary = verify_backup(path).await?;
    if context.output == Format::Table {
        output::print_line(&format_summary(None, &summary))
    } else {
        output::print_value(context.output, &summary_to_json(&summary), None)
    }
}

/// Verifies and prints the newest backup of each cluster in a directory, most recently changed first.
async fn check_backup_directory(context: &Context, path: &Path) -> Result<(), Failure> {
    let mut newest = Vec::<(PathBuf, BackupSummary)>::new();
    let (backups, unranked) = directory::list_backups(path)?;
    let mut damaged: Vec<_> = unranked
        .iter()
        .map(|path| format!("{} is damaged or unreadable, and may be the newest backup", path.display()))
        .collect();
    for found in backups {
        if newest.iter().any(|(_, summary)| summary.cluster == found.cluster) {
            continue;
        }
        match verify_backup(&found.path).await {
            Ok(summary) => newest.push((found.path, summary)),
            Err(Failure::File(problem)) => damaged.push(problem),
            Err(failure) => return Err(failure),
        }
    }
    newest.sort_by_key(|(_, summary)| std::cmp::Reverse(summary.newest_ms));

    if context.output == Format::Table {
        let tables: Vec<_> = newest.iter().map(|(path, summary)| format_summary(Some(path), summary)).collect();
        output::print_line(&tables.join("\n\n"))?;
    } else {
        let newest = newest.iter().map(|(path, summary)| {
            let mut found = summary_to_json(summary);
            found["file"] = path.display().to_string().into();
            found
        });
        output::print_value(context.output, &json!({"newest": newest.collect::<Vec<_>>()}), None)?;
    }

    if damaged.is_empty() { Ok(()) } else { Err(Failure::File(damaged.join("\n"))) }
}

fn format_summary(file: Option<&Path>, summary: &BackupSummary) -> String {
    let BackupSummary { cluster, revision, newest_ms, pools, workers, leased } = summary;
    key_value_list(vec![
        ("file", file.map(|path| path.display().to_string()).unwrap_or_default()),
        ("cluster", cluster.clone()),
        ("revision", revision.to_string()),
        ("last change", format_time(timestamp(*newest_ms))),
        ("pools", pools.to_string()),
        ("workers", format!("{workers}, of which {leased} are leased")),
    ])
}

fn summary_to_json(summary: &BackupSummary) -> Value {
    let BackupSummary { cluster, revision, newest_ms, pools, workers, leased } = summary;
    let revision = revision.to_string();
    let newest = timestamp(*newest_ms).map(|at| at.to_string());
    json!({
        "cluster": cluster, "revision": revision, "lastChange": newest, "pools": pools, "workers": workers,
        "leased": leased
    })
}

/// Unpacks and loads a backup to verify it. The unpacked copy is removed afterward, even if a signal interrupts the
/// check.
pub(crate) async fn verify_backup(path: &Path) -> Result<BackupSummary, Failure> {
    let is_stream = files::is_stream(path);
    if !is_stream {
        File::open(path).map_err(|error| backup_read_failure(path, &error))?;
    }

    // Install the signal handlers before creating anything that would need cleaning up.
    let mut signals = TerminationSignals::new()?;

    let to_failure = |error: io::Error| Failure::other(format!("cannot unpack the backup: {error}"));
    let parent = if is_stream { std::env::temp_dir() } else { folder_of(path).to_owned() };
    // The backup's directory may be read-only, so fall back to the temporary directory.
    let copy = ScratchDir::create(&parent, CHECK_DIR_PREFIX)
        .or_else(|_| ScratchDir::create(&std::env::temp_dir(), CHECK_DIR_PREFIX));
    let copy = copy.map_err(to_failure)?;

    let backup = path.to_owned();
    let state = copy.path().join("state");
    fs::create_dir(&state).map_err(to_failure)?;
    let mut examined = tokio::task::spawn_blocking(move || {
        let (archive, _) = open_backup(&backup)?;
        new_cluster::examine(archive, &state).map_err(|error| backup_read_failure(&backup, &error))
    });

    tokio::select! {
        examined = &mut examined => examined.map_err(|error| Failure::other(error.to_string()))?,
        _ = signals.next() => {
            drop(copy);
            // The check stops soon once its files are gone. Wait for it, because RocksDB may abort a process that exits
            // while it is in use.
            let _ = tokio::time::timeout(CHECK_CANCEL_TIMEOUT, examined).await;
            Err(Failure::Interrupted)
        }
    }
}

async fn restore_backup(context: &Context, args: &RestoreArgs) -> Result<(), Failure> {
    if files::is_stream(&args.file) && args.settings.config.as_deref().is_some_and(files::is_stream) {
        return Err(Failure::usage("only one of the backup and the configuration can be standard input"));
    }
    let first = load_first_replica_config(&args.settings)?;
    let (archive, _) = open_backup(&choose_backup(&args.file)?)?;
    let successor = new_cluster::restore(&first, archive).await?;
    report_new_cluster(context, &first, &successor)
}

/// Returns `path`, or the newest backup in it if it is a directory.
pub(crate) fn choose_backup(path: &Path) -> Result<PathBuf, Failure> {
    if path.is_dir() { directory::find_newest_backup(path) } else { Ok(path.to_owned()) }
}

/// Opens a backup and returns it with its length in bytes. Fails early if a regular file is truncated.
fn open_backup(path: &Path) -> Result<(Archive<Box<dyn Read>>, u64), Failure> {
    if files::is_stream(path) {
        let input: Box<dyn Read> = Box::new(io::stdin().lock());
        let archive = Archive::open(input).map_err(|error| backup_read_failure(path, &error))?;
        let length = archive.length();
        return Ok((archive, length));
    }
    let file = File::open(path).map_err(|error| backup_read_failure(path, &error))?;
    let found = fs::metadata(path).ok().filter(fs::Metadata::is_file).map(|file| file.len());
    let input: Box<dyn Read> = Box::new(file);
    let archive = Archive::open(input).map_err(|error| backup_read_failure(path, &error))?;
    let length = archive.length();
    match found.filter(|found| *found != length) {
        Some(found) => Err(Failure::File(format!(
            "{}: the file has {found} bytes, but the backup was saved with {length}",
            path.display()
        ))),
        None => Ok((archive, length)),
    }
}

/// Converts an error from reading a backup into a failure for the user.
fn backup_read_failure(path: &Path, error: &io::Error) -> Failure {
    let message = format!("{}: {error}", files::name(path).display());
    match error.kind() {
        ErrorKind::InvalidData => Failure::File(message),
        // This usually happens when the command runs as the replica's user, who cannot read the file.
        ErrorKind::PermissionDenied => Failure::other(format!(
            "{message}. To read it as root, pass `-` as the file name and pipe it in: `sudo cat {} |`",
            path.display()
        )),
        _ => Failure::other(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_only_partial_files_of_the_same_backup() {
        assert!(is_partial_backup_name("remuda.tar", "remuda.tarX3fq0b.partial"));
        for other in
            ["remuda.tar", "remuda.tar.partial", "remuda.tar.older.partial", "remuda.tarX3fq0b", "X3fq0b.partial"]
        {
            assert!(!is_partial_backup_name("remuda.tar", other), "{other}");
        }
    }
}
