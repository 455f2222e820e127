//! Scans RocksDB's log files for a kind of corruption that would make RocksDB hang.
//!
//! RocksDB 11.8.1 never finishes opening a database if a record in its write-ahead log or manifest has one of the types
//! reserved for recycled log files. `Reader::ReadPhysicalRecord` returns "bad record" without advancing, and
//! `ReadRecord` retries forever. A single flipped bit can turn an ordinary type into such a type. Remuda never recycles
//! log files, so such a record is always corrupt, and the replica must report it and stop instead of hanging. Both of a
//! replica's databases are scanned, as is each checkpoint of the state.
//!
//! ```text
//! file    blocks of 32 KiB, each: record · record · … · less than 7 bytes of padding
//! record  crc32c u32 · length u16 · type u8 · data
//! ```
//!
//! The scan follows RocksDB's rules: a length that exceeds the block, an all-zero header or a wrong checksum ends the
//! block. No other problem is reported here, and a torn tail is not considered corruption.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;

/// A corrupt log record that would make RocksDB hang.
#[derive(Debug, PartialEq, Eq)]
pub struct HangingRecord {
    /// The database file that contains the record.
    pub file: PathBuf,
    /// The byte offset of the record in the file.
    pub offset: u64,
    /// The record type, as numbered by RocksDB.
    pub kind: u8,
}

impl fmt::Display for HangingRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let HangingRecord { file, offset, kind } = self;
        write!(
            f,
            "{} is damaged at offset {offset}: found a record of type {kind}, which Remuda never writes",
            file.display()
        )
    }
}

/// Scans all log and manifest files of the database in `directory`, and returns the first record that would make
/// RocksDB hang.
pub(super) fn find_hanging_record(directory: &Path) -> io::Result<Option<HangingRecord>> {
    let mut files = Vec::new();
    for item in fs::read_dir(directory)? {
        let path = item?.path();
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        if name.ends_with(".log") || name.starts_with("MANIFEST-") {
            files.push(path);
        }
    }
    files.sort();
    for file in files {
        if let Some((offset, kind)) = scan(File::open(&file)?)? {
            return Ok(Some(HangingRecord { file, offset, kind }));
        }
    }
    Ok(None)
}

fn scan(mut file: impl Read) -> io::Result<Option<(u64, u8)>> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let mut block_start = 0;
    loop {
        block.clear();
        let length = file.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
        if let Some((offset, kind)) = scan_block(&block) {
            return Ok(Some((block_start + offset as u64, kind)));
        }
        if length < BLOCK_BYTES {
            return Ok(None);
        }
        block_start += BLOCK_BYTES as u64;
    }
}

fn scan_block(block: &[u8]) -> Option<(usize, u8)> {
    let mut offset = 0;
    while let Some(&[_, _, _, _, low, high, kind]) =
        block.get(offset..).and_then(|rest| rest.first_chunk::<HEADER_BYTES>())
    {
        if is_recycled_record_type(kind) {
            return Some((offset, kind));
        }
        let length = usize::from(u16::from_le_bytes([low, high]));
        if kind == 0 && length == 0 {
            return None;
        }
        let end = offset + HEADER_BYTES + length;
        if block[offset..offset + 4] != masked_crc32c(block.get(offset + 6..end)?) {
            return None;
        }
        offset = end;
    }
    None
}

/// Computes RocksDB's masked CRC32C. The mask keeps the checksum meaningful for data that itself contains checksums.
fn masked_crc32c(bytes: &[u8]) -> [u8; 4] {
    crc32c::crc32c(bytes).rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes()
}

/// Returns `true` for the record types that only recycled log files use: full, first, middle and last fragments,
/// timestamp sizes, and predecessor information. See RocksDB's `log_format.h`.
fn is_recycled_record_type(kind: u8) -> bool {
    matches!(kind, 5..=8 | 11 | 131)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(kind: u8, length: u16) -> Vec<u8> {
        let data = [vec![kind], vec![5; length.into()]].concat();
        [&masked_crc32c(&data)[..], &length.to_le_bytes(), &data].concat()
    }

    #[test]
    fn detects_only_recycled_record_types() {
        for kind in 0..=u8::MAX {
            let file = [record(1, 300), record(kind, 20), record(4, 9)].concat();
            let found = scan(&file[..]).unwrap();
            let hangs = [5, 6, 7, 8, 11, 131].contains(&kind);
            assert_eq!(found, hangs.then_some((307, kind)), "type {kind}");
        }
    }

    #[test]
    fn scans_across_block_boundaries() {
        let mut file = record(2, (BLOCK_BYTES - HEADER_BYTES) as u16);
        file.extend(record(4, 100));
        let end = file.len() as u64;
        file.extend(record(6, 1));
        assert_eq!(scan(&file[..]).unwrap(), Some((end, 6)));
        let padded = [record(1, (BLOCK_BYTES - HEADER_BYTES - 6) as u16), vec![5; 6], record(1, 50)].concat();
        assert_eq!(scan(&padded[..]).unwrap(), None, "padding is not a record");
    }

    #[test]
    fn ignores_torn_or_zeroed_tail() {
        let file = [record(1, 300), record(1, 200)].concat();
        for length in 0..file.len() {
            assert_eq!(scan(&file[..length]).unwrap(), None, "cut to {length}");
        }
        let damaged = [vec![0xaa; 60], record(6, 1)].concat();
        assert_eq!(scan(&damaged[..]).unwrap(), None, "data after the damage must be ignored");
        let zeroed = [record(1, 300), vec![0; 100]].concat();
        assert_eq!(scan(&zeroed[..]).unwrap(), None);
    }
}
