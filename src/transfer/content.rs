//! Reads the contents of regular files in chunks, optionally skipping holes.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use rustix::fs::{Mode, OFlags, SeekFrom, seek};
use rustix::io::Errno;

use super::limits;

/// Opens a file for reading with these further flags. It does not block, in case the file has been replaced by a pipe.
pub(crate) fn open(path: &Path, flags: OFlags) -> io::Result<File> {
    Ok(rustix::fs::open(path, flags | OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Passes the first `size` bytes of a file to `on_chunk`, with their offsets. Returns `size`, or less if the file has
/// shrunk. The inner error is from reading the file, and the outer one from `on_chunk`.
pub(crate) fn read_chunks(
    file: &File,
    size: u64,
    mut skips_holes: bool,
    mut on_chunk: impl FnMut(u64, Vec<u8>) -> io::Result<()>,
) -> io::Result<io::Result<u64>> {
    let mut at = 0;
    while at < size {
        let mut until = size;
        if skips_holes {
            match seek(file, SeekFrom::Data(at)).and_then(|begin| Ok((begin, seek(file, SeekFrom::Hole(begin))?))) {
                Ok((begin, end)) => (at, until) = (begin, end.min(size)),
                // Only a hole remains.
                Err(Errno::NXIO) => break,
                // The file system cannot report holes.
                Err(_) => skips_holes = false,
            }
        }

        while at < until {
            let mut data = vec![0; usize::try_from(until - at).unwrap_or(usize::MAX).min(limits::MAX_DATA_CHUNK_BYTES)];
            match file.read_at(&mut data, at) {
                Ok(0) => return Ok(Ok(at)),
                Ok(length) => {
                    data.truncate(length);
                    on_chunk(at, data)?;
                    at += length as u64;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Ok(Err(error)),
            }
        }
    }
    Ok(Ok(size))
}

/// Copies a file's contents, preserving holes.
pub fn copy_content(from: &File, to: &File, size: u64) -> io::Result<()> {
    copy_content_while(from, to, size, || true)
}

/// Works like [`copy_content`], but fails as soon as `should_continue` returns `false`.
pub(crate) fn copy_content_while(
    from: &File,
    to: &File,
    size: u64,
    should_continue: impl Fn() -> bool,
) -> io::Result<()> {
    let write = |offset, data: Vec<u8>| match should_continue() {
        true => to.write_all_at(&data, offset),
        false => Err(ErrorKind::Interrupted.into()),
    };
    if read_chunks(from, size, true, write)?? < size { Err(ErrorKind::UnexpectedEof.into()) } else { to.set_len(size) }
}
