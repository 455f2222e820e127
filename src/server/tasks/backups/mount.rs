//! Detects that the file system of the backup directory is no longer mounted.
//!
//! Without its mount, the directory usually still exists on the disk below, where backups would be lost with the
//! machine. So the mount point is recorded in the data directory, where it survives a restart. Device numbers are not
//! recorded, because they change when a file system is mounted again.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use remuda_daemon::atomic_file::{AtomicFile, Durability};
use remuda_daemon::io_errors::if_present;

/// The name of the file in the data directory that records where the backup directory is mounted. It contains the
/// backup directory, a NUL byte and the mount point.
const MOUNT_RECORD_FILE: &str = "backup-mount";

/// Checks that the file system that held `backup_dir` at earlier backups has not been unmounted. Records the current
/// mount point in `data_dir` for the next check, unless both directories are on the same file system. Returns `true` if
/// they are on different ones.
///
/// # Errors
/// The mount is missing, or the record cannot be read or written.
pub(super) fn check_still_mounted(backup_dir: &Path, data_dir: &Path) -> io::Result<bool> {
    let record = data_dir.join(MOUNT_RECORD_FILE);
    let current = mount_point(backup_dir)?;
    let on_data_disk = fs::metadata(backup_dir)?.dev() == fs::metadata(data_dir)?.dev();
    match recorded_mount_point(&record, backup_dir)? {
        Some(recorded) if recorded == current => Ok(()),
        Some(recorded) if is_mount_missing(&recorded, &current, on_data_disk) => Err(io::Error::other(format!(
            "the backup directory is no longer on the file system that was mounted at {}. Mount it again, or delete {} \
             to write backups without it",
            recorded.display(),
            record.display(),
        ))),
        _ if on_data_disk => Ok(()),
        _ => {
            let content = [backup_dir, &current].map(|path| path.as_os_str().as_bytes()).join(&0);
            let temporary = record.with_extension("new");
            AtomicFile { path: &record, temporary: &temporary, mode: 0o600, synced: Durability::ContentAndName }
                .write(&content)
        }
    }?;
    Ok(!on_data_disk)
}

/// Returns `true` if the backup directory's file system appears to be unmounted: the directory is now on the replica's
/// data disk, or on a parent of the `recorded` mount point. A move to any other mount is taken to be deliberate.
fn is_mount_missing(recorded: &Path, current: &Path, on_data_disk: bool) -> bool {
    on_data_disk || recorded.starts_with(current)
}

/// Returns the recorded mount point, or `None` if there is no record for this backup directory.
fn recorded_mount_point(record: &Path, backup_dir: &Path) -> io::Result<Option<PathBuf>> {
    let Some(content) = if_present(fs::read(record))? else { return Ok(None) };
    let mut paths = content.split(|byte| *byte == 0).map(|bytes| Path::new(OsStr::from_bytes(bytes)));
    Ok(if paths.next() == Some(backup_dir) { paths.next().map(Path::to_owned) } else { None })
}

/// Returns the topmost ancestor of `directory` that is on the same file system.
fn mount_point(directory: &Path) -> io::Result<PathBuf> {
    let mut point = directory.canonicalize()?;
    let device = fs::metadata(&point)?.dev();
    while let Some(parent) = point.parent()
        && fs::metadata(parent)?.dev() == device
    {
        point.pop();
    }
    Ok(point)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_also_missed_when_the_data_has_a_disk_of_its_own() {
        let missing_at = |current: &str| is_mount_missing(Path::new("/srv/backups"), Path::new(current), false);
        assert!(missing_at("/") && missing_at("/srv"));
        assert!(!missing_at("/srv/backups/remuda") && !missing_at("/mnt/other"));
    }

    #[test]
    fn a_record_applies_only_to_the_directory_that_it_was_made_for() {
        let data = tempfile::tempdir().unwrap();
        let mounted = tempfile::tempdir_in("/dev/shm").unwrap();
        check_still_mounted(mounted.path(), data.path()).unwrap();
        let recorded = recorded_mount_point(&data.path().join(MOUNT_RECORD_FILE), mounted.path()).unwrap();
        assert_eq!(recorded, Some(Path::new("/dev/shm").canonicalize().unwrap()));
        check_still_mounted(data.path(), data.path()).expect("the operator has changed `backup.dir`");
    }
}
