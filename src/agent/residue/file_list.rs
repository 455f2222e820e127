//! Lists host files that schedule something to start later, as one line per file with its path and a hash of its
//! contents.
//!
//! # Invariants
//!
//! * An unreadable directory is listed as unreadable, so that it never looks empty.
//! * No symlink is followed.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::OFlags;

use crate::os::mounts;

mod limits {
    /// The maximum number of bytes hashed per file, far more than any crontab needs.
    pub(super) const MAX_HASHED_BYTES: u64 = 1 << 20;
    /// The maximum number of files listed per directory, far more than a service manager's configuration needs.
    pub(super) const MAX_FILES_PER_DIRECTORY: usize = 10_000;
}

/// A file, or a directory of files, to include in a listing.
#[derive(Debug, Clone, Copy)]
pub(super) struct FileLocation {
    pub(super) path: &'static str,
    /// The number of directory levels to descend.
    pub(super) depth: u32,
    /// Returns `true` for the entry names to include.
    pub(super) name_filter: fn(&[u8]) -> bool,
}

/// A listed file, or a directory that could not be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ListedFile {
    pub(super) path: PathBuf,
    /// The line that represents the file in a snapshot of the host.
    pub(super) shown: String,
    pub(super) owner: u32,
}

impl ListedFile {
    fn new(path: &Path, what: &str, owner: u32) -> Self {
        Self { path: path.to_owned(), shown: format!("{} {what}", mounts::shown(path)), owner }
    }
}

/// A name filter that accepts every name.
pub(super) fn accept_any_name(_name: &[u8]) -> bool {
    true
}

/// Lists the files in all of these locations on the host.
pub(super) fn list_files(locations: &[FileLocation]) -> io::Result<Vec<ListedFile>> {
    let mut found = Vec::new();
    for location in locations {
        collect_files(Path::new(location.path), location.depth, location.name_filter, &mut found)?;
    }
    Ok(found)
}

/// Adds the file at `path` to `found`, or the files in it up to `depth` levels down if it is a directory.
pub(super) fn collect_files(
    path: &Path,
    depth: u32,
    name_filter: fn(&[u8]) -> bool,
    found: &mut Vec<ListedFile>,
) -> io::Result<()> {
    let unreadable = || ListedFile::new(path, "may not be read", 0);
    let status = match fs::symlink_metadata(path) {
        Ok(status) => status,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            found.push(unreadable());
            return Ok(());
        }
        Err(error) => return Err(error),
    };

    if status.is_file() {
        let content_hash = match content_hash(path) {
            Ok(content_hash) => content_hash,
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => "unread".to_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error),
        };
        found.push(ListedFile::new(path, &content_hash, status.uid()));
    } else if status.is_dir() && depth > 0 {
        let entries = match fs::read_dir(path) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                found.push(unreadable());
                return Ok(());
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error),
        };

        for entry in entries.take(limits::MAX_FILES_PER_DIRECTORY) {
            let entry = entry?;
            if name_filter(entry.file_name().as_encoded_bytes()) {
                collect_files(&entry.path(), depth - 1, name_filter, found)?;
            }
        }
    } else if !status.is_dir() {
        found.push(ListedFile::new(path, "no file", status.uid()));
    }
    Ok(())
}

fn content_hash(path: &Path) -> io::Result<String> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let mut file = File::options().read(true).custom_flags(flags).open(path)?.take(limits::MAX_HASHED_BYTES);
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(blake3::hash(&bytes).to_hex()[..16].to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changing_a_file_changes_its_line() {
        let temp_dir = tempfile::tempdir().unwrap();
        let spool = temp_dir.path().join("crontabs");
        fs::create_dir(&spool).unwrap();
        let seen = |text: &str| {
            fs::write(spool.join("joe"), text).unwrap();
            let mut found = Vec::new();
            collect_files(temp_dir.path(), 2, accept_any_name, &mut found).unwrap();
            assert_eq!((found.len(), found[0].owner), (1, rustix::process::geteuid().as_raw()), "{found:?}");
            found.remove(0).shown
        };
        let first = seen("* * * * * true");
        assert!(first.contains("crontabs/joe"), "{first}");
        assert_ne!(first, seen("* * * * * false"));
    }

    #[test]
    fn respects_the_name_filter_and_depth() {
        let temp_dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(temp_dir.path().join("a.d/deep")).unwrap();
        for name in ["a", "b", "a.d/a", "a.d/deep/a"] {
            fs::write(temp_dir.path().join(name), "").unwrap();
        }
        let mut found = Vec::new();
        collect_files(temp_dir.path(), 2, |name| name.starts_with(b"a"), &mut found).unwrap();
        let mut names: Vec<_> = found.iter().map(|file| file.path.strip_prefix(temp_dir.path()).unwrap()).collect();
        names.sort();
        assert_eq!(names, [Path::new("a"), Path::new("a.d/a")]);
    }
}
