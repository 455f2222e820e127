//! Reserves disk space for a job's final output, so that a job that fills the disk can still report the error.
//!
//! Each output stream has an empty, preallocated file such as `out.spare`. When the disk is full, that file becomes the
//! stream's next segment, which needs no new block or inode.
//!
//! # Invariants
//!
//! * The spare file is used once, and only after a normal write has failed.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::{fs, io};

use remuda_daemon::io_errors::ignore_not_found;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use crate::os::record;

/// The space reserved for each stream, enough for the last error messages of a build.
const RESERVED_OUTPUT_BYTES: u64 = 16 << 10;

/// Reserves disk space for the last bytes of an output stream, if the filesystem supports preallocation.
pub(super) fn reserve_output_space(stream: &Path) -> io::Result<()> {
    let file = record::create_private_file(&reserved_output_path(stream))?;
    match rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, 0, RESERVED_OUTPUT_BYTES) {
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Renames the preallocated spare file of an output stream to `segment`, the path of the stream's next file, and opens
/// it for appending. Returns `None` if that fails, as it does when the spare file was already used.
pub(super) fn take_reserved_output_file(stream: &Path, segment: &Path) -> Option<File> {
    fs::rename(reserved_output_path(stream), segment).ok()?;
    File::options().append(true).open(segment).ok()
}

/// Frees the disk space that was reserved for a stream, if it was not used.
pub(super) fn release_reserved_space(stream: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(reserved_output_path(stream)))
}

fn reserved_output_path(stream: &Path) -> PathBuf {
    stream.with_added_extension("spare")
}

#[cfg(test)]
mod tests {
    use rustix::mount::{MountFlags, UnmountFlags};

    use super::*;
    use crate::host::fixtures::skip;
    use crate::supervisor::spool;

    #[test]
    fn keeps_final_output_on_a_full_disk() {
        let temp_dir = tempfile::tempdir().unwrap();
        if rustix::mount::mount("tmpfs", temp_dir.path(), "tmpfs", MountFlags::empty(), c"size=1m").is_err() {
            return skip("no right to mount");
        }

        let silent = temp_dir.path().join("err");
        let busy = temp_dir.path().join("out");
        reserve_output_space(&silent).unwrap();
        reserve_output_space(&busy).unwrap();
        let [mut err, mut out] =
            [&silent, &busy].map(|stream| spool::SpoolWriter::open(stream, 1 << 18, 1 << 21).unwrap());
        out.append(b"begin ");

        io::copy(&mut io::repeat(b'x'), &mut File::create(temp_dir.path().join("filler")).unwrap()).unwrap_err();
        err.append(b"no space left");
        // Write more than fits in the rest of the segment's last page.
        out.append(&[b'o'; 8192]);
        out.append(b"end");

        let text = |stream: &Path| {
            let mut offset = 0;
            let mut found = Vec::new();
            while let Some(chunk) = spool::read(stream, offset, 1 << 16).unwrap() {
                assert_eq!(chunk.offset, offset, "the output has a gap");
                offset += chunk.data.len() as u64;
                found.extend(chunk.data);
            }
            found
        };
        let silent = text(&silent);
        let busy = text(&busy);
        rustix::mount::unmount(temp_dir.path(), UnmountFlags::DETACH).unwrap();

        assert_eq!(silent, b"no space left");
        assert!(busy.starts_with(b"begin oo") && busy.ends_with(b"oend") && busy.len() == 6 + 8192 + 3);
    }
}
