//! Summarizes a guarded directory with everything below it.
//!
//! The digest covers each entry's path, type and mode, the targets of symlinks, and the owners, sizes and contents of
//! files. It does not cover times or inode numbers, so a directory that an operator has restored has its old digest.
//! Nor does it cover the owners of subdirectories, because the agent lends those in `cleaning.folders` to its jobs.
//!
//! # Invariants
//!
//! * The amount of reading is limited. The files that are read depend only on the paths and sizes, so two equal
//!   directories have equal digests.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use remuda_daemon::io_errors::{if_present, with_context};
use serde::{Deserialize, Serialize};

use super::{hash_contents, open_without_following};
use crate::sandbox::user_names;

mod limits {
    /// The maximum number of entries counted in a directory, which takes a few seconds on a slow disk. A larger
    /// directory is only recorded as too large.
    pub(super) const MAX_COUNTED_ENTRIES: u64 = if cfg!(test) { 6_000 } else { 200_000 };
    /// The maximum number of a directory's files that are read, starting with the smallest.
    pub(super) const MAX_READ_FILES: usize = 5_000;
    /// The maximum total size of a directory's files that are read.
    pub(super) const MAX_READ_BYTES: u64 = 64 << 20;
    /// The number of seconds within which a file system may give two changes the same status change time.
    pub(super) const CTIME_RESOLUTION_SECONDS: u64 = 2;
}

/// The digest of everything below a directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DirectoryDigest {
    /// The hash of the entries and their contents.
    pub(crate) hash: String,
    /// The number of files whose contents the hash does not cover, because of a limit or their permissions. It is
    /// `None` if the directory has too many entries to be compared at all.
    pub(crate) unread_files: Option<u64>,
    /// The relative path of the entry with the newest status change time.
    pub(crate) last_changed: String,
    /// A hash of the entries with their inode numbers and status change times. The files are not read again while it
    /// stays the same. It is `None` if an entry had changed so recently that another change could get the same time.
    stamp: Option<String>,
}

/// The facts that are collected from a directory's entries without reading a file. The hashes are sums, so that the
/// order of the entries does not matter.
#[derive(Default)]
struct Listing {
    entries: u64,
    bytes: u64,
    hash: u128,
    stamp: u128,
    nonempty_files: u64,
    /// The sizes and relative paths of the smallest files that are not empty.
    smallest_files: BTreeSet<(u64, PathBuf)>,
    /// The newest status change time, in seconds and nanoseconds, and its entry. A file wins a tie with its directory.
    last_change: ((i64, i64), PathBuf),
}

/// Returns the directory's number of entries and total size as text, and its digest.
/// `earlier` is returned as the digest if no entry has been touched since.
pub(super) fn summarize(
    directory: &Path,
    earlier: Option<&DirectoryDigest>,
    now: SystemTime,
) -> io::Result<(String, DirectoryDigest)> {
    let Some(listing) = Listing::read(directory)? else {
        return Ok((
            format!("folder of more than {} entries", limits::MAX_COUNTED_ENTRIES),
            DirectoryDigest::default(),
        ));
    };
    let text = format!("folder of {} entries, {} bytes", listing.entries, listing.bytes);

    let stamp = format!("{:032x}", listing.stamp);
    if let Some(earlier) = earlier.filter(|earlier| earlier.stamp.as_ref() == Some(&stamp)) {
        return Ok((text, earlier.clone()));
    }

    let (contents, read_files) = listing.hash_smallest_files(directory)?;
    let ((changed_at, _), last_changed) = &listing.last_change;
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let is_settled = changed_at.unsigned_abs() + limits::CTIME_RESOLUTION_SECONDS < now;
    let digest = DirectoryDigest {
        hash: format!("{:032x}", listing.hash.wrapping_add(contents)),
        unread_files: Some(listing.nonempty_files - read_files),
        last_changed: last_changed.as_os_str().as_bytes().escape_ascii().to_string(),
        stamp: is_settled.then_some(stamp),
    };
    Ok((text, digest))
}

impl Listing {
    /// Walks `directory`, and returns `None` if it has too many entries.
    fn read(directory: &Path) -> io::Result<Option<Self>> {
        let mut listing = Self::default();
        let mut pending = vec![PathBuf::new()];
        while let Some(parent) = pending.pop() {
            let entries = match fs::read_dir(directory.join(&parent)) {
                // A shared directory such as /tmp contains those of other users, which count as one entry each.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied && parent != Path::new("") => continue,
                entries => entries?,
            };

            for entry in entries {
                let entry = entry?;
                let Some(status) = if_present(entry.metadata())? else { continue };
                if listing.entries == limits::MAX_COUNTED_ENTRIES {
                    return Ok(None);
                }

                let name = parent.join(entry.file_name());
                listing.add(&entry.path(), &name, &status)?;
                if status.is_dir() {
                    pending.push(name);
                }
            }
        }
        Ok(Some(listing))
    }

    /// Adds the entry at `path`, whose path relative to the directory is `name`.
    fn add(&mut self, path: &Path, name: &Path, status: &Metadata) -> io::Result<()> {
        let size = if status.is_dir() {
            0
        } else if status.is_file() && user_names::is_user_database(path) {
            hash_contents(path, &open_without_following(path)?, u64::MAX)?.0
        } else {
            status.size()
        };
        let target = if status.is_symlink() { if_present(fs::read_link(path))? } else { None };
        let target = target.unwrap_or_default();
        let (uid, gid) = if status.is_dir() { (0, 0) } else { (status.uid(), status.gid()) };

        let numbers = [size, status.rdev(), status.mode().into(), uid.into(), gid.into()];
        let hash = hash_entry(name, &[numbers.map(u64::to_le_bytes).as_flattened(), target.as_os_str().as_bytes()]);
        let times = [status.ctime(), status.ctime_nsec()].map(i64::to_le_bytes);
        let stamp = hash_entry(name, &[&hash.to_le_bytes(), &status.ino().to_le_bytes(), times.as_flattened()]);

        self.entries += 1;
        self.bytes = self.bytes.saturating_add(size);
        self.hash = self.hash.wrapping_add(hash);
        self.stamp = self.stamp.wrapping_add(stamp);

        // An entry is always added after its directory.
        let changed_at = (status.ctime(), status.ctime_nsec());
        if changed_at >= self.last_change.0 {
            self.last_change = (changed_at, name.to_owned());
        }

        if status.is_file() && size > 0 {
            self.nonempty_files += 1;
            self.smallest_files.insert((size, name.to_owned()));
            if self.smallest_files.len() > limits::MAX_READ_FILES {
                self.smallest_files.pop_last();
            }
        }
        Ok(())
    }

    /// Reads as many files as the limits allow, and returns their combined hash and their number.
    fn hash_smallest_files(&self, directory: &Path) -> io::Result<(u128, u64)> {
        let mut sum = 0_u128;
        let mut read_files = 0;
        let mut bytes_left = limits::MAX_READ_BYTES;
        for (size, name) in &self.smallest_files {
            let Some(left) = bytes_left.checked_sub(*size) else { break };
            bytes_left = left;

            let path = directory.join(name);
            match open_without_following(&path).and_then(|file| hash_contents(&path, &file, *size)) {
                Ok((_, hash)) => {
                    sum = sum.wrapping_add(hash_entry(name, &[hash.as_bytes()]));
                    read_files += 1;
                }
                Err(error) if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::NotFound) => {}
                Err(error) => return Err(with_context(name.display(), error)),
            }
        }
        Ok((sum, read_files))
    }
}

/// Hashes an entry's relative path together with `facts` about it.
fn hash_entry(name: &Path, facts: &[&[u8]]) -> u128 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(name.as_os_str().as_bytes()).update(b"\0");
    for fact in facts {
        hasher.update(fact);
    }

    let mut hash = [0; 16];
    hasher.finalize_xof().fill(&mut hash);
    u128::from_le_bytes(hash)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown, symlink};
    use std::time::Duration;

    use super::*;
    use crate::host::fixtures::{skip, wait_until};

    fn digest(directory: &Path, earlier: Option<&DirectoryDigest>, now: SystemTime) -> DirectoryDigest {
        summarize(directory, earlier, now).unwrap().1
    }

    fn tools() -> tempfile::TempDir {
        let tools = tempfile::tempdir().unwrap();
        fs::create_dir(tools.path().join("bin")).unwrap();
        fs::write(tools.path().join("bin/a"), "one").unwrap();
        fs::write(tools.path().join("bin/b"), "two").unwrap();
        symlink("bin/a", tools.path().join("link")).unwrap();
        tools
    }

    #[test]
    fn changes_that_keep_the_number_and_size_of_entries_are_seen() {
        let changes: [fn(&Path) -> io::Result<()>; 7] = [
            |tools| fs::write(tools.join("bin/a"), "ONE"),
            |tools| fs::write(tools.join("bin/a"), "two").and(fs::write(tools.join("bin/b"), "one")),
            |tools| fs::rename(tools.join("bin/b"), tools.join("bin/c")),
            |tools| fs::rename(tools.join("bin/b"), tools.join("b")),
            |tools| fs::set_permissions(tools.join("bin/a"), fs::Permissions::from_mode(0o777)),
            |tools| fs::set_permissions(tools.join("bin"), fs::Permissions::from_mode(0o1777)),
            |tools| fs::remove_file(tools.join("link")).and(symlink("bin/b", tools.join("link"))),
        ];
        let now = SystemTime::now();
        let original = digest(tools().path(), None, now);

        for (number, change) in changes.iter().enumerate() {
            let tools = tools();
            let before = digest(tools.path(), None, now);
            assert_eq!(before.hash, original.hash, "a copy must have the same hash");

            change(tools.path()).unwrap();
            assert_ne!(digest(tools.path(), Some(&before), now).hash, before.hash, "change {number}");
        }
    }

    #[test]
    fn only_the_owners_of_files_are_compared() {
        let tools = tools();
        let hash = || digest(tools.path(), None, SystemTime::now()).hash;
        let before = hash();
        if chown(tools.path().join("bin"), Some(70_000), None).is_err() {
            return skip("only root can change a file's owner");
        }
        assert_eq!(hash(), before);

        chown(tools.path().join("bin/a"), Some(70_000), None).unwrap();
        assert_ne!(hash(), before);
    }

    #[tokio::test]
    async fn files_are_read_again_only_after_an_entry_has_changed() {
        let tools = tools();
        let later = SystemTime::now() + Duration::from_secs(3_600);
        let marked = |now| DirectoryDigest { hash: "not read".to_owned(), ..digest(tools.path(), None, now) };

        let recent = marked(UNIX_EPOCH + Duration::from_secs(tools.path().metadata().unwrap().ctime().unsigned_abs()));
        assert_ne!(digest(tools.path(), Some(&recent), later).hash, "not read");

        let settled = marked(later);
        assert_eq!(digest(tools.path(), Some(&settled), later).hash, "not read");

        // This edit keeps the inode, the size and the modification time. It is repeated until the clock has advanced.
        let file = tools.path().join("bin/a");
        let newest = Listing::read(tools.path()).unwrap().unwrap().last_change.0;
        let modified = file.metadata().unwrap().modified().unwrap();
        wait_until("a newer status change time", || {
            fs::write(&file, "ONE").unwrap();
            fs::File::open(&file).unwrap().set_modified(modified).unwrap();
            file.metadata().is_ok_and(|status| (status.ctime(), status.ctime_nsec()) > newest)
        })
        .await;

        let edited = digest(tools.path(), Some(&settled), later);
        assert_eq!((&edited.hash, &*edited.last_changed), (&digest(tools.path(), None, later).hash, "bin/a"));
    }

    #[test]
    fn only_the_smallest_files_of_a_large_directory_are_read() {
        let tools = tools();
        for number in 0..limits::MAX_READ_FILES {
            fs::write(tools.path().join(number.to_string()), "larger").unwrap();
        }
        let now = SystemTime::now();
        let before = digest(tools.path(), None, now);
        assert_eq!(before.unread_files, Some(2));

        fs::write(tools.path().join("bin/b"), "TWO").unwrap();
        assert_ne!(digest(tools.path(), None, now).hash, before.hash);
    }
}
