//! A fixed-length file that is written sequentially in whole blocks, with direct I/O if the file system supports it.
//!
//! A direct write leaves little for the following sync to do. Together they take a fifth less time and half as much CPU
//! as they do through the page cache.
//!
//! Debug builds, which the chaos harness runs, use the page cache anyway. The harness simulates a power failure by
//! dropping unsynced cached data, which is how it detects a missing sync.
//!
//! # Invariants
//! * When a write starts in the middle of a block, the block's earlier content is rewritten unchanged.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::OFlags;

/// The alignment for direct I/O, in bytes. It is the largest that disks require.
pub(super) const BLOCK_BYTES: usize = 4096;

/// A file that is written sequentially in aligned blocks.
#[derive(Debug)]
pub(super) struct BlockFile {
    file: File,
    /// The file offset of the block in which the next write starts.
    offset: u64,
    /// The number of bytes already written to the current block.
    written: usize,
    memory: AlignedMemory,
}

impl BlockFile {
    /// Opens an existing file that is at least one block long. The next write goes to offset 0.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Self::open_with(path, if cfg!(debug_assertions) { OFlags::empty() } else { OFlags::DIRECT })
    }

    fn open_with(path: &Path, flags: OFlags) -> io::Result<Self> {
        let mut memory = AlignedMemory::new(BLOCK_BYTES);
        let flags = flags.bits().cast_signed();
        let direct = OpenOptions::new().read(true).write(true).custom_flags(flags).open(path);
        // Some file systems reject `O_DIRECT` when the file is opened, and others only when it is used, so try a read
        // too.
        let direct = direct.and_then(|file| file.read_exact_at(&mut memory.bytes()[..BLOCK_BYTES], 0).map(|()| file));
        let file = direct.or_else(|_| OpenOptions::new().read(true).write(true).open(path))?;
        Ok(Self { file, offset: 0, written: 0, memory })
    }

    /// Moves the write position to `offset`, which must be a block boundary.
    pub(super) fn seek(&mut self, offset: u64) {
        debug_assert!(offset.is_multiple_of(BLOCK_BYTES as u64));
        (self.offset, self.written) = (offset, 0);
    }

    /// Writes `parts` at the current position, and fills the rest of the last block with zeros.
    pub(super) fn write(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        let end = self.written + parts.iter().map(|part| part.len()).sum::<usize>();
        let padded_len = end.next_multiple_of(BLOCK_BYTES);
        self.memory.grow(padded_len);
        let bytes = &mut self.memory.bytes()[..padded_len];
        let mut position = self.written;
        for part in parts {
            bytes[position..position + part.len()].copy_from_slice(part);
            position += part.len();
        }
        bytes[end..].fill(0);
        self.file.write_all_at(bytes, self.offset)?;
        let full_block_bytes = end / BLOCK_BYTES * BLOCK_BYTES;
        bytes.copy_within(full_block_bytes..end, 0);
        self.offset += full_block_bytes as u64;
        self.written = end - full_block_bytes;
        Ok(())
    }

    /// Syncs all written data to disk.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

/// A buffer whose start is aligned to the block size, as direct I/O requires.
#[derive(Debug)]
struct AlignedMemory {
    memory: Vec<u8>,
    begin: usize,
}

impl AlignedMemory {
    fn new(length: usize) -> Self {
        let memory = vec![0; length + BLOCK_BYTES];
        Self { begin: memory.as_ptr().align_offset(BLOCK_BYTES), memory }
    }

    fn bytes(&mut self) -> &mut [u8] {
        &mut self.memory[self.begin..]
    }

    /// Grows the buffer to at least `length` bytes, preserving the content of its first block.
    fn grow(&mut self, length: usize) {
        if self.bytes().len() < length {
            let mut larger = Self::new(length);
            larger.bytes()[..BLOCK_BYTES].copy_from_slice(&self.bytes()[..BLOCK_BYTES]);
            *self = larger;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn writes_are_contiguous_and_zero_padded() {
        // Test both tmpfs, which may not support direct I/O, and a real disk.
        for directory in [tempfile::tempdir_in("/dev/shm"), tempfile::tempdir()] {
            let directory = directory.unwrap();
            let path = directory.path().join("file");
            fs::write(&path, vec![9; 8 * BLOCK_BYTES]).unwrap();
            let mut file = BlockFile::open_with(&path, OFlags::DIRECT).unwrap();

            let mut expected = vec![9; 8 * BLOCK_BYTES];
            let mut offset = 0;
            for length in [1, BLOCK_BYTES - 2, 1, 5, 2 * BLOCK_BYTES, BLOCK_BYTES - 5, 0, 100] {
                let part = vec![length as u8 ^ 0x55; length];
                file.write(&[&part[..length / 2], &part[length / 2..]]).unwrap();
                expected[offset..offset + length].copy_from_slice(&part);
                offset += length;
                expected[offset..offset.next_multiple_of(BLOCK_BYTES)].fill(0);
                assert!(fs::read(&path).unwrap() == expected, "{length} bytes that end at {offset}");
            }

            file.sync().unwrap();
            file.seek(BLOCK_BYTES as u64);
            file.write(&[b"anew"]).unwrap();
            expected[BLOCK_BYTES..2 * BLOCK_BYTES].fill(0);
            expected[BLOCK_BYTES..BLOCK_BYTES + 4].copy_from_slice(b"anew");
            assert!(fs::read(&path).unwrap() == expected);
        }
    }
}
