//! Temporary files and directories that a command needs only while it runs, such as the copy that `backup check`
//! unpacks.
//!
//! Each is locked by its process. A later command can therefore tell the leftovers of a killed command from files that
//! are in use, even by another machine.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;

/// The number of attempts to remove a directory in which another thread may still be creating files.
const REMOVE_ATTEMPTS: u32 = 50;
/// The delay between attempts to remove a scratch directory.
const REMOVE_RETRY_DELAY: Duration = Duration::from_millis(5);

/// A private temporary directory, which is removed on drop.
pub(crate) struct ScratchDir {
    directory: TempDir,
    _lock: File,
}

impl ScratchDir {
    /// Creates a scratch directory in `parent` whose name starts with `prefix`, after removing any that killed commands
    /// left there.
    pub(crate) fn create(parent: &Path, prefix: &str) -> io::Result<Self> {
        remove_abandoned(parent, |name| name.starts_with(prefix));
        let mut directory = tempfile::Builder::new();
        let directory = directory.prefix(prefix).permissions(Permissions::from_mode(0o700)).tempdir_in(parent)?;
        let lock = File::open(directory.path())?;
        // Some file systems do not support locks. Leftovers on those are never removed.
        let _ = lock.try_lock();
        Ok(Self { directory, _lock: lock })
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        for _ in 0..REMOVE_ATTEMPTS {
            if fs::remove_dir_all(self.path()).is_ok() || !self.path().exists() {
                return;
            }
            std::thread::sleep(REMOVE_RETRY_DELAY);
        }
    }
}

/// Removes the files and directories in `parent` whose names satisfy `is_scratch_name` and that no process has locked.
pub(crate) fn remove_abandoned(parent: &Path, is_scratch_name: impl Fn(&str) -> bool) {
    for item in fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = item.file_name();
        let path = item.path();
        let Some(kind) = item.file_type().ok().filter(|_| is_scratch_name(&name.to_string_lossy())) else { continue };
        // Skip special files, which another user could have placed here and which may block when opened.
        if !kind.is_dir() && !kind.is_file() {
            continue;
        }
        if File::open(&path).is_ok_and(|left| left.try_lock().is_ok()) {
            // Ignore errors, because the entry may belong to another user.
            let _ = if kind.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_abandoned_directories_but_not_locked_ones() {
        let parent = tempfile::tempdir().unwrap();
        let left = parent.path().join("check-dead");
        fs::create_dir_all(left.join("state")).unwrap();
        fs::write(parent.path().join("notes"), "").unwrap();
        let used = ScratchDir::create(parent.path(), "check-").unwrap();
        assert!(!left.exists());
        let another = ScratchDir::create(parent.path(), "check-").unwrap();
        assert!(used.path().exists() && another.path() != used.path());
        drop((used, another));
        let names: Vec<_> = fs::read_dir(parent.path()).unwrap().map(|item| item.unwrap().file_name()).collect();
        assert_eq!(names, ["notes"]);
    }
}
