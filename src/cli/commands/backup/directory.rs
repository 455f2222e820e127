//! Finds the backup with the newest state in a directory.
//!
//! File names and timestamps are unreliable for this: a partitioned replica may have written the latest file, and a
//! copy is newer than its original. Backups are compared by the revision stored at the start of each file instead.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use remuda_server::raft::state::manifest::MANIFEST;

use crate::error::Failure;
use crate::output::streams::print_note;

/// The file name suffix of an unfinished backup.
pub(super) const PARTIAL_BACKUP_SUFFIX: &str = ".partial";
/// The extension of backup archives. An unreadable file with this anywhere in its name is reported instead of skipped,
/// because it may be a compressed backup.
const ARCHIVE_EXTENSION: &str = ".tar";
/// The length of a header in a tar archive.
const TAR_HEADER_BYTES: u64 = 512;

/// A backup file found in a directory.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct BackupFile {
    pub(super) path: PathBuf,
    pub(super) cluster: String,
    pub(super) revision: u64,
}

/// Lists the backups in a directory, highest revision first. Fails if there are none.
///
/// Also returns the backups that are unreadable or too damaged to be ranked, any of which may be the newest.
pub(super) fn list_backups(directory: &Path) -> Result<(Vec<BackupFile>, Vec<PathBuf>), Failure> {
    let unreadable = |error: io::Error| Failure::other(format!("cannot read {}: {error}", directory.display()));
    let mut found = Vec::new();
    let mut damaged = Vec::new();
    for item in fs::read_dir(directory).map_err(unreadable)? {
        let path = item.map_err(unreadable)?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // Do not open special files, because opening a FIFO would block until it has a writer.
        if fs::metadata(&path).is_ok_and(|file| !file.is_file()) || name.ends_with(PARTIAL_BACKUP_SUFFIX) {
            continue;
        }

        match super::open_backup(&path) {
            Ok((archive, _)) => {
                let cluster = archive.manifest().cluster.clone();
                let revision = archive.manifest().revision;
                found.push(BackupFile { path, cluster, revision });
            }
            Err(failure) => {
                let is_backup = looks_like_backup(&path, &name);
                if is_backup || name.contains(ARCHIVE_EXTENSION) || !matches!(failure, Failure::File(_)) {
                    print_note(format!("skipped: {}", failure.message()));
                }
                if is_backup {
                    damaged.push(path);
                }
            }
        }
    }

    found.sort_by(|a, b| b.revision.cmp(&a.revision).then_with(|| a.path.cmp(&b.path)));
    if found.is_empty() {
        return Err(Failure::NotFound(format!("{} contains no backups", directory.display())));
    }
    Ok((found, damaged))
}

/// Returns `true` if a file begins like a backup, or if it is named like one and is not some other archive.
fn looks_like_backup(path: &Path, name: &str) -> bool {
    let has_backup_name = name.ends_with(ARCHIVE_EXTENSION);
    let mut header = Vec::new();
    match fs::File::open(path).and_then(|file| file.take(TAR_HEADER_BYTES).read_to_end(&mut header)) {
        // A replica may have deleted an old backup since the directory was listed.
        Err(error) => has_backup_name && error.kind() != io::ErrorKind::NotFound,
        Ok(0) => name.contains(ARCHIVE_EXTENSION),
        Ok(_) => header.starts_with(format!("{MANIFEST}\0").as_bytes()) || (has_backup_name && !is_tar_header(&header)),
    }
}

/// Returns `true` if `header` is the intact first header of a tar archive.
fn is_tar_header(header: &[u8]) -> bool {
    tar::Archive::new(header).entries().is_ok_and(|entries| matches!(entries.raw(true).next(), Some(Ok(_))))
}

/// Returns a backup of `cluster` in `directory` that is later than `revision`, if there is one.
pub(crate) fn find_later_backup(directory: &Path, cluster: &str, revision: u64) -> Option<PathBuf> {
    let (found, _) = list_backups(directory).ok()?;
    found.into_iter().find(|backup| backup.cluster == cluster && backup.revision > revision).map(|backup| backup.path)
}

/// Returns the path of the newest backup. Fails if the directory holds backups of several clusters, or if the newest
/// may be damaged, because an older one could bring back access that was revoked.
pub(super) fn find_newest_backup(directory: &Path) -> Result<PathBuf, Failure> {
    let (found, unranked) = list_backups(directory)?;
    let is_newest = |at: &usize| found[..*at].iter().all(|newer| newer.cluster != found[*at].cluster);
    let newest_per_cluster: Vec<_> = (0..found.len()).filter(is_newest).map(|at| &found[at]).collect();
    if newest_per_cluster.len() > 1 {
        let files =
            newest_per_cluster.iter().map(|found| format!("\n{}  of cluster {}", found.path.display(), found.cluster));
        let directory = directory.display();
        let files = files.collect::<String>();
        return Err(Failure::usage(format!(
            "{directory} contains backups of several clusters. Specify the file to restore:{files}"
        )));
    }

    let refuse = |damaged: &Path| {
        Failure::File(format!(
            "{} is damaged, and may be the newest backup. To restore an earlier one, specify its file",
            damaged.display()
        ))
    };
    if let Some(damaged) = unranked.first() {
        return Err(refuse(damaged));
    }

    // Several replicas may have written the same revision.
    for BackupFile { path, .. } in found.iter().take_while(|backup| backup.revision == found[0].revision) {
        match super::open_backup(path)?.0.unpack(None) {
            Ok(_) => {
                print_note(format!("restoring {}", path.display()));
                return Ok(path.clone());
            }
            Err(error) => print_note(format!("skipped: {}", super::backup_read_failure(path, &error).message())),
        }
    }
    Err(refuse(&found[0].path))
}

#[cfg(test)]
mod tests {
    use remuda_server::raft::state::archive;
    use remuda_server::raft::state::manifest::{Manifest, SnapshotDir};
    use remuda_server::raft::state::record::AppliedRecord;

    use super::*;

    fn save(directory: &Path, name: &str, cluster: &str, revision: u64) -> PathBuf {
        let state = tempfile::tempdir().unwrap();
        fs::write(state.path().join("CURRENT"), name).unwrap();
        let manifest = Manifest::describe(state.path(), cluster.into(), revision, 1).unwrap();
        let snapshot = SnapshotDir::new(state.path().to_owned(), manifest, AppliedRecord::default().meta(), false);
        let mut bytes = Vec::new();
        archive::write(&snapshot, &mut bytes).unwrap();
        fs::write(directory.join(name), bytes).unwrap();
        directory.join(name)
    }

    #[test]
    fn picks_the_backup_with_the_highest_revision_unless_it_is_damaged() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(find_newest_backup(directory.path()).unwrap_err().status(), 3);
        save(directory.path(), "z.tar", "a", 8);
        let first = save(directory.path(), "a", "a", 9);
        save(directory.path(), "last.tar", "a", 7);
        save(directory.path(), "next.tar.partial", "a", 10);
        fs::write(directory.path().join("notes"), "").unwrap();
        assert_eq!(find_newest_backup(directory.path()).unwrap(), first);
        // Corrupt the last byte of the only file in the archive.
        let mut bytes = fs::read(&first).unwrap();
        let at = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        bytes[at] ^= 1;
        fs::write(&first, bytes).unwrap();
        assert!(find_newest_backup(directory.path()).unwrap_err().message().contains("may be the newest"));
        let copy = save(directory.path(), "b", "a", 9);
        assert_eq!(find_newest_backup(directory.path()).unwrap(), copy);
        fs::write(directory.path().join("empty.tar"), "").unwrap();
        assert!(find_newest_backup(directory.path()).unwrap_err().message().contains("empty.tar is damaged"));
        let other = save(directory.path(), "other.tar", "b", 1);
        let failure = find_newest_backup(directory.path()).unwrap_err();
        let message = failure.message();
        assert!(message.contains(other.to_str().unwrap()) && message.contains(first.to_str().unwrap()), "{message}");
    }
}
