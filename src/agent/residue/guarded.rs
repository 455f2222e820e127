//! Summarizes the files and directories that jobs must not change, as one comparable line each.
//!
//! A summary has the mode and owner, plus a hash for a file, or the entry count and total size for a directory.
//! Summarizing a directory only walks its entries and does not read their contents.
//!
//! # Invariants
//!
//! * No symlink is followed. A symlink is summarized by its target path.
//! * Special files are never opened.

use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use remuda_daemon::io_errors::{if_present, with_context};
use rustix::fs::OFlags;

use crate::sandbox::user_names;

mod limits {
    /// The maximum number of entries counted in a directory, which takes a few seconds on a slow disk. A larger
    /// directory is only recorded as too large.
    pub(super) const MAX_COUNTED_ENTRIES: u64 = 200_000;
    /// The largest file that is hashed, which takes about a second on a slow disk. Larger files are compared by size
    /// and timestamps.
    pub(super) const MAX_HASHED_BYTES: u64 = 256 << 20;
}

/// Returns a one-line summary of whatever is at `path`.
pub(crate) fn summarize_path(path: &Path) -> io::Result<String> {
    let status = match fs::symlink_metadata(path) {
        Ok(status) => status,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok("not there".to_owned());
        }
        Err(error) => return Err(with_context(path.display(), error)),
    };
    let kind = status.file_type();
    let what = match () {
        () if kind.is_symlink() => format!("link to {}", fs::read_link(path)?.as_os_str().as_bytes().escape_ascii()),
        () if kind.is_dir() => summarize_directory(path).map_err(|error| with_context(path.display(), error))?,
        () if kind.is_file() => {
            summarize_file(path, status.size()).map_err(|error| with_context(path.display(), error))?
        }
        () if kind.is_block_device() || kind.is_char_device() => format!("device {:x}", status.rdev()),
        () => "neither file nor folder".to_owned(),
    };
    Ok(format!("{what}, {:o} of {}:{}", status.mode() & 0o7777, status.uid(), status.gid()))
}

fn summarize_file(path: &Path, size: u64) -> io::Result<String> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let mut file = File::options().read(true).custom_flags(flags).open(path)?;
    let status = file.metadata()?;
    if !status.is_file() || status.size() > limits::MAX_HASHED_BYTES {
        return Ok(format!("file of {size} bytes, {}.{}", status.mtime(), status.ctime()));
    }

    let mut hasher = blake3::Hasher::new();
    let size = if user_names::is_user_database(path) {
        io::copy(&mut without_job_entries(&mut file)?.as_slice(), &mut hasher)?
    } else {
        io::copy(&mut file, &mut hasher)?;
        size
    };
    Ok(format!("file of {size} bytes, {}", &hasher.finalize().to_hex()[..16]))
}

/// Reads a table of users or groups, without the lines that any agent on this host has added for its jobs.
fn without_job_entries(table: &mut impl io::Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    table.read_to_end(&mut bytes)?;
    let lines = bytes.split_inclusive(|byte| *byte == b'\n');
    Ok(lines.filter(|line| !user_names::is_job_entry(&String::from_utf8_lossy(line))).flatten().copied().collect())
}

fn summarize_directory(directory: &Path) -> io::Result<String> {
    let mut entries = 0_u64;
    let mut bytes = 0_u64;
    let mut pending: Vec<PathBuf> = vec![directory.to_path_buf()];
    while let Some(next) = pending.pop() {
        let listed = match fs::read_dir(&next) {
            // A shared directory such as /tmp contains those of other users, which count as one entry each.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && next != directory => continue,
            listed => listed?,
        };

        for entry in listed {
            let entry = entry?;
            let Some(status) = if_present(entry.metadata())? else { continue };

            entries += 1;
            if entries > limits::MAX_COUNTED_ENTRIES {
                return Ok(format!("folder of more than {} entries", limits::MAX_COUNTED_ENTRIES));
            }
            if status.is_dir() {
                pending.push(entry.path());
            } else if status.is_file() && user_names::is_user_database(&entry.path()) {
                bytes = bytes.saturating_add(without_job_entries(&mut File::open(entry.path())?)?.len() as u64);
            } else {
                bytes = bytes.saturating_add(status.size());
            }
        }
    }

    Ok(format!("folder of {entries} entries, {bytes} bytes"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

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
        let mut seen = vec![summarize_path(&file).unwrap(), summarize_path(&directory).unwrap()];

        fs::write(&file, "precious").unwrap();
        seen.push(summarize_path(&file).unwrap());
        fs::write(&file, "precioua").unwrap();
        seen.push(summarize_path(&file).unwrap());
        fs::set_permissions(&file, fs::Permissions::from_mode(0o666)).unwrap();
        seen.push(summarize_path(&file).unwrap());
        fs::remove_file(&file).unwrap();
        symlink(&directory, &file).unwrap();
        seen.push(summarize_path(&file).unwrap());

        fs::create_dir(directory.join("d")).unwrap();
        seen.push(summarize_path(&directory).unwrap());
        fs::write(directory.join("d/f"), "x").unwrap();
        seen.push(summarize_path(&directory).unwrap());
        fs::write(directory.join("d/f"), "xy").unwrap();
        seen.push(summarize_path(&directory).unwrap());

        let different: std::collections::BTreeSet<_> = seen.iter().collect();
        assert_eq!(different.len(), seen.len(), "{seen:#?}");
        assert_eq!(
            summarize_path(&directory).unwrap(),
            *seen.last().unwrap(),
            "an unchanged directory must have the same summary"
        );
    }
}
