//! Atomic replacement of small files, so that a crash leaves either the old content or the new content.
//!
//! ```text
//!   write a temporary file ──> sync it ──> rename it ──> sync the directory
//! ```

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

/// A file whose content is replaced atomically, by way of a temporary file.
#[derive(Debug, Clone, Copy)]
pub struct AtomicFile<'a> {
    /// The path of the file to replace.
    pub path: &'a Path,
    /// The path of the temporary file that the new content is written to first. It must be in the same directory as
    /// `path`.
    pub temporary: &'a Path,
    /// The permission bits for a newly created file, before the umask is applied.
    pub mode: u32,
    /// The durability that each write guarantees.
    pub synced: Durability,
}

/// Selects which parts of an atomic write are synced to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Nothing is synced, so the file may be empty after a power failure.
    Nothing,
    /// The content is synced, so a power failure leaves either the old content or the new content.
    Content,
    /// The content and the directory entry are synced, so the new content survives a power failure once the write has
    /// returned.
    ContentAndName,
}

impl AtomicFile<'_> {
    /// Atomically replaces the file's content.
    ///
    /// # Errors
    /// Returns any file system error. The old content is kept.
    pub fn write(&self, content: &[u8]) -> io::Result<()> {
        let written = self.write_temporary(content).and_then(|()| self.rename());
        if written.is_err() {
            // Remove the temporary file to free its space. If that fails too, the first error is still the one to
            // report.
            let _ = fs::remove_file(self.temporary);
        }
        written
    }

    /// Atomically replaces the file's content, and keeps the old file so that the next write can reuse its disk space.
    ///
    /// A file that has been written once can therefore be rewritten on a full disk, unless the file system is
    /// copy-on-write and another process takes the freed space at that moment.
    ///
    /// # Errors
    /// Returns any file system error. The old content is kept.
    pub fn exchange(&self, content: &[u8]) -> io::Result<()> {
        self.overwrite_temporary(content)?;
        match renameat_with(CWD, self.temporary, CWD, self.path, RenameFlags::EXCHANGE) {
            Ok(()) => self.sync_directory(),
            // There is no old file yet. Write a second copy to reserve space for the next write. If that fails, the
            // next write allocates its own.
            Err(Errno::NOENT) => self.rename().and_then(|()| self.overwrite_temporary(content).or(Ok(()))),
            // The file system does not support `RENAME_EXCHANGE`.
            Err(Errno::INVAL | Errno::NOSYS) => self.rename(),
            Err(error) => Err(error.into()),
        }
    }

    fn write_temporary(&self, content: &[u8]) -> io::Result<()> {
        self.write_content(self.open_temporary()?, content)
    }

    /// Overwrites the temporary file, reusing its disk space where possible.
    fn overwrite_temporary(&self, content: &[u8]) -> io::Result<()> {
        let file = self.open_temporary()?;
        // If copy-on-write cannot be disabled, the write allocates new space, which usually succeeds.
        #[cfg(target_os = "linux")]
        let _ = crate::in_place::write_in_place(&file);
        match self.write_content(file, content) {
            Err(error) if is_full(&error) => {
                // On other copy-on-write file systems, truncating the file frees the space of its old content.
                let file = self.open_temporary()?;
                file.set_len(0)?;
                self.write_content(file, content)
            }
            written => written,
        }
    }

    fn open_temporary(&self) -> io::Result<File> {
        OpenOptions::new().write(true).create(true).truncate(false).mode(self.mode).open(self.temporary)
    }

    fn write_content(&self, mut file: File, content: &[u8]) -> io::Result<()> {
        file.write_all(content)?;
        if file.metadata()?.len() != content.len() as u64 {
            file.set_len(content.len() as u64)?;
        }
        match self.synced {
            Durability::Nothing => Ok(()),
            // If the file's blocks were already allocated, `sync_data` does not need a journal commit.
            Durability::Content | Durability::ContentAndName => file.sync_data(),
        }
    }

    fn rename(&self) -> io::Result<()> {
        fs::rename(self.temporary, self.path)?;
        self.sync_directory()
    }

    fn sync_directory(&self) -> io::Result<()> {
        if self.synced == Durability::ContentAndName { File::open(folder_of(self.path))?.sync_all() } else { Ok(()) }
    }
}

/// Returns `true` if `error` means that the disk is full or a quota is exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns the directory that contains `path`, or `.` if `path` is a bare file name.
pub fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Atomically replaces a file by way of a temporary file with a unique name. The new file gets `mode`, minus the umask.
///
/// # Errors
/// Returns any file system error. The old content is kept.
pub fn replace(path: &Path, content: &[u8], mode: u32, durability: Durability) -> io::Result<()> {
    // Reusing an existing file would destroy it and inherit its permissions.
    let temporary = path.with_file_name(format!(".{}", uuid::Uuid::new_v4().simple()));
    AtomicFile { path, temporary: &temporary, mode, synced: durability }.write(content)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn write_replaces_file_and_removes_temporary() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        let temporary = directory.path().join("record.new");
        for synced in [Durability::Nothing, Durability::Content, Durability::ContentAndName] {
            let file = AtomicFile { path: &path, temporary: &temporary, mode: 0o600, synced };
            // Simulate a longer temporary file that a crash left behind.
            fs::write(&temporary, "a longer text than any of these").unwrap();
            for content in ["first", "2nd"] {
                file.write(content.as_bytes()).unwrap();
                assert_eq!(fs::read_to_string(&path).unwrap(), content);
            }
            assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        }
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        let file = AtomicFile { path: &path, temporary: &temporary, mode: 0o600, synced: Durability::Nothing };
        assert!(file.write(b"x").is_err() && !temporary.exists(), "a directory is in the way");
    }

    #[test]
    fn exchange_keeps_old_file_for_reuse() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record");
        let temporary = directory.path().join("record.new");
        let file = AtomicFile { path: &path, temporary: &temporary, mode: 0o640, synced: Durability::ContentAndName };
        for content in ["first", "2nd", "the third"] {
            file.exchange(content.as_bytes()).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
            assert!(temporary.exists());
            assert_eq!(
                fs::metadata(&path).unwrap().permissions().mode() & 0o027,
                0,
                "the file has more permissions than requested"
            );
        }
    }

    #[test]
    fn bare_file_name_is_in_current_directory() {
        assert_eq!(folder_of(Path::new("lease.json")), Path::new("."));
        assert_eq!(folder_of(Path::new("/a/b")), Path::new("/a"));
    }
}
