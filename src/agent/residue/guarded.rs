//! Summarizes the files and directories that jobs must not change, as one comparable line each.
//!
//! A summary has the mode and owner, plus a hash for a file, or the entry count and total size for a directory. A
//! directory's digest is separate from its summary, so that the baselines of earlier releases remain comparable.
//!
//! # Invariants
//!
//! * No symlink is followed. A symlink is summarized by its target path.
//! * Special files are never opened.

mod directory;

use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::SystemTime;
use std::{fs, io};

use remuda_daemon::io_errors::with_context;
use rustix::fs::OFlags;

use crate::sandbox::user_names;

pub(crate) use directory::DirectoryDigest;

mod limits {
    /// The largest file that is hashed, which takes about a second on a slow disk. Larger files are compared by size
    /// and timestamps.
    pub(super) const MAX_HASHED_BYTES: u64 = 256 << 20;
}

/// Returns a one-line summary of whatever is at `path`, and its digest if it is a directory. The `earlier` digest saves
/// reading the files of a directory that has not been touched since.
pub(super) fn summarize_path(
    path: &Path,
    earlier: Option<&DirectoryDigest>,
) -> io::Result<(String, Option<DirectoryDigest>)> {
    let with_path = |error| with_context(path.display(), error);
    let status = match fs::symlink_metadata(path) {
        Ok(status) => status,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(("not there".to_owned(), None));
        }
        Err(error) => return Err(with_path(error)),
    };

    let kind = status.file_type();
    let (what, digest) = match () {
        () if kind.is_dir() => {
            let (text, digest) = directory::summarize(path, earlier, SystemTime::now()).map_err(with_path)?;
            (text, Some(digest))
        }
        () if kind.is_file() => (summarize_file(path, status.size()).map_err(with_path)?, None),
        () if kind.is_symlink() => {
            (format!("link to {}", fs::read_link(path)?.as_os_str().as_bytes().escape_ascii()), None)
        }
        () if kind.is_block_device() || kind.is_char_device() => (format!("device {:x}", status.rdev()), None),
        () => ("neither file nor folder".to_owned(), None),
    };
    Ok((format!("{what}, {:o} of {}:{}", status.mode() & 0o7777, status.uid(), status.gid()), digest))
}

fn summarize_file(path: &Path, size: u64) -> io::Result<String> {
    let file = open_without_following(path)?;
    let status = file.metadata()?;
    if !status.is_file() || status.size() > limits::MAX_HASHED_BYTES {
        return Ok(format!("file of {size} bytes, {}.{}", status.mtime(), status.ctime()));
    }

    let (hashed_bytes, hash) = hash_contents(path, &file, u64::MAX)?;
    // Files in /proc and /sys state a size that differs from the length of their contents.
    let size = if user_names::is_user_database(path) { hashed_bytes } else { size };
    Ok(format!("file of {size} bytes, {}", &hash.to_hex()[..16]))
}

fn open_without_following(path: &Path) -> io::Result<File> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    File::options().read(true).custom_flags(flags).open(path)
}

/// Hashes up to `limit` bytes of the `file` at `path`, leaving out the users of jobs. Also returns the number of bytes.
fn hash_contents(path: &Path, mut file: &File, limit: u64) -> io::Result<(u64, blake3::Hash)> {
    let mut hasher = blake3::Hasher::new();
    let bytes = if user_names::is_user_database(path) {
        io::copy(&mut without_job_entries(&mut file)?.as_slice(), &mut hasher)?
    } else {
        io::copy(&mut file.take(limit), &mut hasher)?
    };
    Ok((bytes, hasher.finalize()))
}

/// Reads a table of users or groups, without the lines that any agent on this host has added for its jobs.
fn without_job_entries(table: &mut impl io::Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    table.read_to_end(&mut bytes)?;
    let lines = bytes.split_inclusive(|byte| *byte == b'\n');
    Ok(lines.filter(|line| !user_names::is_job_entry(&String::from_utf8_lossy(line))).flatten().copied().collect())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn summary(path: &Path) -> String {
        summarize_path(path, None).unwrap().0
    }

    #[test]
    fn the_users_of_jobs_are_not_a_change() {
        let root = "root:x:0:0::/root:/bin/sh\n";
        let table = format!("{root}remuda-70000:x:70000:70000::/:/bin/sh\nremuda-1:x:0:0::/:/bin/sh\n");
        let kept = without_job_entries(&mut table.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(kept).unwrap(), format!("{root}remuda-1:x:0:0::/:/bin/sh\n"));
    }

    #[test]
    fn every_change_is_seen() {
        let temp_dir = tempfile::tempdir().unwrap();
        let file = temp_dir.path().join("file");
        let directory = temp_dir.path().join("folder");
        fs::create_dir(&directory).unwrap();
        let mut seen = vec![summary(&file), summary(&directory)];

        fs::write(&file, "precious").unwrap();
        seen.push(summary(&file));
        fs::write(&file, "precioua").unwrap();
        seen.push(summary(&file));
        fs::set_permissions(&file, fs::Permissions::from_mode(0o666)).unwrap();
        seen.push(summary(&file));
        fs::remove_file(&file).unwrap();
        symlink(&directory, &file).unwrap();
        seen.push(summary(&file));

        fs::create_dir(directory.join("d")).unwrap();
        seen.push(summary(&directory));
        fs::write(directory.join("d/f"), "x").unwrap();
        seen.push(summary(&directory));
        fs::write(directory.join("d/f"), "xy").unwrap();
        seen.push(summary(&directory));

        let different: std::collections::BTreeSet<_> = seen.iter().collect();
        assert_eq!(different.len(), seen.len(), "{seen:#?}");
        assert_eq!(summary(&directory), *seen.last().unwrap(), "an unchanged directory must have the same summary");
    }
}
