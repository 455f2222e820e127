//! The journal, a fixed-size file to which log batches are written and synced before they go to RocksDB.
//!
//! RocksDB's write-ahead log grows, so each sync must also persist the new file length. On journaling file systems,
//! that takes about twice as long. The journal is instead allocated in full up front, and its two halves are
//! overwritten in turn. RocksDB syncs the batches in a half before that half is reused.
//!
//! ```text
//! half    record · record · …        in ascending order of batch number
//! record  crc32 u32 · length u32 · generation u64 · number u64 · batch
//! batch   hash u64 · the rest of a RocksDB write batch
//! ```
//!
//! The CRC32 alone would miss some damage. Metadata rows end with their own CRC32, so replacing one with an older
//! version does not change an enclosing CRC32. Each batch therefore also has a hash. It takes the place of RocksDB's
//! sequence number, which is zero until RocksDB overwrites it, so earlier releases can still replay the batch.
//!
//! When the log is opened, the whole journal is replayed into RocksDB and then cleared. RocksDB may lack any batch
//! since its last sync after a power failure, and the most recent batches after a process crash. The journal is also
//! cleared on a clean shutdown, so that release 23df20b, which has no journal, can still open the log.
//!
//! # Invariants
//! * A record is read back only if all earlier records in its half are intact and have the same generation.
//! * Writing moves to a half only after the other half has been synced.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::blocks::{BLOCK_BYTES, BlockFile};
use super::row::HeadRow;
use crate::raft::types::StoreId;

const RECORD_HEADER_BYTES: usize = 4 + 4 + 8 + 8;
/// The size of the sequence number with which a RocksDB write batch begins. The journal stores its hash there.
const HASH_BYTES: usize = 8;

/// An open journal file and its write position.
#[derive(Debug)]
pub(super) struct Journal {
    file: BlockFile,
    store: StoreId,
    /// A random number chosen each time one of the journal's two halves is reused. It distinguishes new records from
    /// stale ones.
    generation: u64,
    half: u64,
    /// The unused byte range of the half of the journal file that is being written. The next record is written at its
    /// start.
    free: Range<u64>,
}

/// Encoded RocksDB write batches with their sequence numbers, in ascending order.
pub(super) type NumberedBatches = Vec<(u64, Vec<u8>)>;

impl Journal {
    /// Creates a journal file of at least `bytes` bytes, and syncs it and its directory.
    pub(super) fn create(directory: &Path, bytes: u64) -> io::Result<()> {
        let bytes = bytes.next_multiple_of(2 * BLOCK_BYTES as u64);
        let unfinished = directory.join("journal.new");
        let result = File::create(&unfinished).and_then(|file| {
            // Write real zeros instead of leaving a hole. Syncing newly allocated blocks would be as slow as syncing a
            // growing file.
            file.write_all_at(&vec![0; bytes as usize], 0)?;
            file.sync_all()
        });
        if let Err(error) = result {
            let _ = fs::remove_file(unfinished);
            return Err(error);
        }
        fs::rename(unfinished, directory.join("journal"))?;
        File::open(directory)?.sync_all()
    }

    /// Opens the journal and reads the batches that it holds.
    pub(super) fn open(directory: &Path, store: StoreId) -> io::Result<(Self, NumberedBatches)> {
        let path = directory.join("journal");
        let file = File::open(&path)?;
        let half = file.metadata()?.len() / (2 * BLOCK_BYTES as u64) * BLOCK_BYTES as u64;
        let journal =
            Self { file: BlockFile::open(&path)?, store, generation: random_generation(), half, free: 0..half };
        let mut halves = [journal.read(&file, 0)?, journal.read(&file, half)?];
        halves.sort_by_key(|batches| batches.first().map(|(number, _)| *number));
        Ok((journal, halves.concat()))
    }

    fn read(&self, file: &File, begin: u64) -> io::Result<NumberedBatches> {
        let mut found = NumberedBatches::new();
        let mut offset = begin;
        let end = begin + self.half;
        let mut first = None;
        while offset + RECORD_HEADER_BYTES as u64 <= end {
            let mut header = [0; RECORD_HEADER_BYTES];
            file.read_exact_at(&mut header, offset)?;
            let [length, generation, number] =
                [4..8, 8..16, 16..24].map(|part: Range<usize>| read_little_endian(&header[part]));
            offset += RECORD_HEADER_BYTES as u64;
            if length < HASH_BYTES as u64 || offset + length > end || *first.get_or_insert(generation) != generation {
                break;
            }
            let mut batch = vec![0; length as usize];
            file.read_exact_at(&mut batch, offset)?;
            if read_little_endian(&header[..4]) != u64::from(self.checksum(&[&header[4..], &batch])) {
                break;
            }
            let is_intact = match read_little_endian(&batch[..HASH_BYTES]) {
                // Releases up to 0.5.0 store no hash.
                0 => !ends_with_another_batch(number, &batch),
                stored => stored == hash(generation, number, &batch[HASH_BYTES..]),
            };
            if !is_intact {
                break;
            }

            batch[..HASH_BYTES].fill(0);
            offset += length;
            found.push((number, batch));
        }
        Ok(found)
    }

    /// Discards all records. RocksDB must already have synced them.
    pub(super) fn clear(&mut self) -> io::Result<()> {
        for half in [0, self.half] {
            self.file.seek(half);
            self.file.write(&[&[0; RECORD_HEADER_BYTES]])?;
        }
        self.start_half(0);
        self.file.sync()
    }

    /// Returns `true` if `batch` fits into an empty half of the journal.
    pub(super) fn can_hold(&self, batch: &[u8]) -> bool {
        (RECORD_HEADER_BYTES + batch.len()) as u64 <= self.half
    }

    /// Returns `true` if `batch` fits into the space left in the current half.
    pub(super) fn has_room(&self, batch: &[u8]) -> bool {
        (RECORD_HEADER_BYTES + batch.len()) as u64 <= self.free.end - self.free.start
    }

    /// Continues writing in the other half of the journal file, overwriting it. RocksDB must already have synced the
    /// batches in that half.
    pub(super) fn switch_half(&mut self) -> io::Result<()> {
        // Sync first, so that later records cannot survive a crash that loses the ones in this half.
        self.file.sync()?;
        self.start_half(self.free.end % (2 * self.half));
        Ok(())
    }

    fn start_half(&mut self, half: u64) {
        self.file.seek(half);
        self.free = half..half + self.half;
        self.generation = random_generation();
    }

    /// Appends a batch to the half of the journal file that is being written, which must have room for it.
    pub(super) fn write(&mut self, number: u64, batch: &[u8]) -> io::Result<()> {
        let mut header = [0; RECORD_HEADER_BYTES];
        let length = u32::try_from(batch.len()).map_err(io::Error::other)?;
        header[4..8].copy_from_slice(&length.to_le_bytes());
        header[8..16].copy_from_slice(&self.generation.to_le_bytes());
        header[16..].copy_from_slice(&number.to_le_bytes());

        let rows = &batch[HASH_BYTES..];
        let hash = hash(self.generation, number, rows).to_le_bytes();
        let checksum = self.checksum(&[&header[4..], &hash, rows]);
        header[..4].copy_from_slice(&checksum.to_le_bytes());
        self.file.write(&[&header, &hash, rows])?;
        self.free.start += (RECORD_HEADER_BYTES + batch.len()) as u64;
        Ok(())
    }

    /// Syncs all written records to disk.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    /// Computes a journal record's checksum. It covers the data directory's random id, so records from another
    /// replica's journal are never accepted.
    fn checksum(&self, parts: &[&[u8]]) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.store.0.to_le_bytes());
        parts.iter().for_each(|part| hasher.update(part));
        hasher.finalize()
    }
}

/// Returns the hash of a batch's rows, which ties them to their record. It is never 0, which stands for no hash.
fn hash(generation: u64, number: u64, rows: &[u8]) -> u64 {
    xxh3_64_with_seed(rows, generation ^ number).max(1)
}

/// Returns `true` if a torn write has left the head row of another batch at the end of this one. This is the most
/// likely damage that the checksum misses in a record without a hash.
fn ends_with_another_batch(number: u64, batch: &[u8]) -> bool {
    HeadRow::at_end_of(batch).is_some_and(|head| head.number != number)
}

fn random_generation() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().0
}

fn read_little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::raft::log::row;
    use crate::raft::types::log_id;

    const STORE: StoreId = StoreId(7);

    fn new(bytes: u64) -> (TempDir, Journal) {
        let directory = tempfile::tempdir().unwrap();
        Journal::create(directory.path(), bytes).unwrap();
        let journal = Journal::open(directory.path(), STORE).unwrap().0;
        (directory, journal)
    }

    fn batch(number: u64) -> Vec<u8> {
        [vec![0; HASH_BYTES], vec![number as u8; 2 + number as usize * 37 % 900]].concat()
    }

    fn numbers(directory: &Path) -> Vec<u64> {
        let (_, batches) = Journal::open(directory, STORE).unwrap();
        assert!(batches.iter().all(|(number, bytes)| *bytes == batch(*number)));
        batches.into_iter().map(|(number, _)| number).collect()
    }

    #[test]
    fn keeps_the_latest_batches_in_order() {
        let (directory, mut journal) = new(8192);
        let mut first = 1;
        let mut starts = Vec::new();
        for number in 1..200 {
            let bytes = batch(number);
            assert!(journal.can_hold(&bytes));
            if !journal.has_room(&bytes) {
                journal.switch_half().unwrap();
                starts.push(number);
                first = starts.iter().rev().nth(1).copied().unwrap_or(1);
            }
            journal.write(number, &bytes).unwrap();
            assert_eq!(numbers(directory.path()), (first..=number).collect::<Vec<_>>());
        }
        assert!(starts.len() > 10 && !journal.can_hold(&[0; 4090]));
        journal.clear().unwrap();
        assert_eq!(numbers(directory.path()), [0; 0]);
    }

    #[test]
    fn reading_stops_at_a_corrupt_or_stale_record() {
        let (directory, mut journal) = new(16384);
        for number in 1..=5 {
            journal.write(number, &batch(number)).unwrap();
        }

        let path = directory.path().join("journal");
        let whole = fs::read(&path).unwrap();
        let ends: Vec<usize> = (1..=5)
            .scan(0, |end, number| {
                *end += RECORD_HEADER_BYTES + batch(number).len();
                Some(*end)
            })
            .collect();

        for offset in 0..ends[4] {
            let mut bytes = whole.clone();
            bytes[offset] ^= 1 << (offset % 8);
            fs::write(&path, bytes).unwrap();
            let before = ends.iter().filter(|end| **end <= offset).count() as u64;
            assert_eq!(numbers(directory.path()), (1..=before).collect::<Vec<_>>(), "offset {offset}");
        }

        fs::write(&path, &whole).unwrap();
        assert!(
            Journal::open(directory.path(), StoreId(8)).unwrap().1.is_empty(),
            "another store's journal must be ignored"
        );

        // A reopened journal starts again at offset 0, and ignores the stale records that follow.
        let (mut journal, _) = Journal::open(directory.path(), STORE).unwrap();
        journal.write(1, &batch(1)).unwrap();
        assert_eq!(numbers(directory.path()), [1]);
    }

    #[test]
    fn stale_record_is_ignored_even_if_it_directly_follows_a_new_one() {
        let (directory, mut journal) = new(4 * BLOCK_BYTES as u64);
        let whole_block = [0; BLOCK_BYTES - RECORD_HEADER_BYTES];
        journal.write(1, &whole_block).unwrap();
        journal.write(2, &batch(2)).unwrap();
        journal.clear().unwrap();

        journal.write(3, &whole_block).unwrap();
        assert_eq!(Journal::open(directory.path(), STORE).unwrap().1, [(3, whole_block.to_vec())]);
    }

    /// Returns a real batch in which only the rows with their own checksums depend on `number`.
    fn batch_with_head(number: u64) -> Vec<u8> {
        let last = Some(log_id(1, number));
        let mut batch = rocksdb::WriteBatch::default();
        batch.put(row::COMMITTED_KEY, row::encode_committed(last.as_ref()));
        batch.put(row::group_key(1), [7; 50]);
        batch.put(row::HEAD_KEY, HeadRow { number, last, purged: last, ..HeadRow::default() }.encode());
        batch.data().to_vec()
    }

    #[test]
    fn torn_overwrite_of_a_similar_record_is_never_read() {
        let (directory, mut journal) = new(8192);
        let path = directory.path().join("journal");
        let records = [51, 63].map(|number| (number, batch_with_head(number)));
        let [old_file, new_file] = records.each_ref().map(|(number, batch)| {
            journal.clear().unwrap();
            journal.write(*number, batch).unwrap();
            fs::read(&path).unwrap()
        });

        // After a power failure, either part of the write may be the one that reached the disk.
        for (start, end) in [(&new_file, &old_file), (&old_file, &new_file)] {
            for offset in 0..=RECORD_HEADER_BYTES + records[0].1.len() {
                let torn = [&start[..offset], &end[offset..]].concat();
                fs::write(&path, &torn).unwrap();

                let intact = [&old_file, &new_file].iter().position(|file| **file == torn);
                let expected = Vec::from_iter(intact.map(|index| records[index].clone()));
                assert_eq!(Journal::open(directory.path(), STORE).unwrap().1, expected, "offset {offset}");
            }
        }
    }

    #[test]
    fn record_with_a_stale_range_anywhere_is_never_read() {
        let (directory, mut journal) = new(8192);
        let path = directory.path().join("journal");
        let [old_file, new_file] = [51, 63].map(|number| {
            journal.clear().unwrap();
            journal.write(number, &batch_with_head(number)).unwrap();
            fs::read(&path).unwrap()
        });

        // Only the bytes that differ matter as the ends of a range whose write was lost.
        let differing: Vec<usize> = (0..new_file.len()).filter(|at| old_file[*at] != new_file[*at]).collect();
        let file = File::options().read(true).write(true).open(&path).unwrap();
        for (position, start) in differing.iter().enumerate() {
            for end in &differing[position..] {
                let torn = [&new_file[..*start], &old_file[*start..=*end], &new_file[end + 1..]].concat();
                file.write_all_at(&torn, 0).unwrap();
                let is_read = !journal.read(&file, 0).unwrap().is_empty();
                assert_eq!(is_read, torn == old_file, "bytes {start} to {end} are stale");
            }
        }
    }

    /// Encodes a record as release 0.5.0 does.
    fn released_record(generation: u64, number: u64, batch: &[u8]) -> Vec<u8> {
        let length = batch.len() as u32;
        let body = [&length.to_le_bytes()[..], &generation.to_le_bytes(), &number.to_le_bytes(), batch].concat();
        let checksum = crc32fast::hash(&[&STORE.0.to_le_bytes()[..], &body].concat());
        [&checksum.to_le_bytes()[..], &body].concat()
    }

    #[test]
    fn records_are_compatible_with_release_0_5_0() {
        let (directory, mut journal) = new(8192);
        let file = File::options().read(true).write(true).open(directory.path().join("journal")).unwrap();
        let batch = batch_with_head(51);

        journal.write(51, &batch).unwrap();
        let mut record = vec![0; RECORD_HEADER_BYTES + batch.len()];
        file.read_exact_at(&mut record, 0).unwrap();
        let stored = &record[RECORD_HEADER_BYTES..];
        assert_eq!(record, released_record(journal.generation, 51, stored));

        // That release passes the batch to RocksDB with the hash in it.
        let db = rocksdb::DB::open_default(directory.path().join("rows")).unwrap();
        db.write(rocksdb::WriteBatch::from_data(stored)).unwrap();
        assert_eq!(HeadRow::decode(&db.get(row::HEAD_KEY).unwrap().unwrap()).unwrap().number, 51);
        assert_eq!(db.latest_sequence_number(), 3);

        file.write_all_at(&released_record(9, 51, &batch), 0).unwrap();
        assert_eq!(journal.read(&file, 0).unwrap(), [(51, batch)]);
        file.write_all_at(&batch_with_head(63), RECORD_HEADER_BYTES as u64).unwrap();
        assert_eq!(journal.read(&file, 0).unwrap(), [], "a torn record of that release must not be read");
    }

    #[test]
    fn failed_creation_leaves_no_journal() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("journal.new")).unwrap();
        assert!(Journal::create(directory.path(), 600).is_err());
        assert!(!directory.path().join("journal").exists());
    }
}
