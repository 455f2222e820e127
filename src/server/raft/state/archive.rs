//! The backup file format: a plain tar archive with a snapshot's manifest followed by its files.
//!
//! ```text
//!   MANIFEST.json · each file, in the manifest's order · two blocks of zeros
//! ```
//!
//! `tar -x` can unpack a backup too. This reader accepts only what [`write`](fn@write) produces, and compares each
//! header with the expected one. No name, file type or length in a foreign or damaged archive is ever trusted.
//!
//! # Invariants
//! * The unpacked files have the lengths and checksums listed in the manifest.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use remuda_daemon::io_errors::invalid_data_error;

use super::manifest::{CHUNK_BYTES, FileEntry, MANIFEST, Manifest, SnapshotDir};

/// The size of a tar block in bytes.
const BLOCK_BYTES: usize = 512;
/// The two zero blocks that end a tar archive.
const END_MARKER: [u8; 2 * BLOCK_BYTES] = [0; 2 * BLOCK_BYTES];
/// The size limit for a manifest. A manifest takes about 150 bytes per file, and a snapshot has a few files per
/// gigabyte.
const MAX_MANIFEST_BYTES: u64 = 16 << 20;

/// Writes `snapshot` to `output` as a tar archive.
///
/// # Errors
/// Returns any error from reading the snapshot or writing to `output`, or `InvalidData` if a file does not match
/// the snapshot's manifest.
pub fn write(snapshot: &SnapshotDir, output: &mut impl Write) -> io::Result<()> {
    let manifest = snapshot.manifest().encode();
    write_file(output, MANIFEST, manifest.len() as u64, manifest.as_slice())?;
    for file in &snapshot.manifest().files {
        let path = snapshot.path().join(&file.name);
        if write_file(output, &file.name, file.length, File::open(&path)?)?.to_hex().as_str() != file.blake3 {
            return Err(invalid_data_error(format!(
                "{} is damaged: it has changed since it was verified",
                path.display()
            )));
        }
    }
    output.write_all(&END_MARKER)?;
    output.flush()
}

/// Writes one file of the archive, and returns the hash of its content.
fn write_file(output: &mut impl Write, name: &str, length: u64, content: impl Read) -> io::Result<blake3::Hash> {
    output.write_all(&tar_header(name, length)?)?;

    let mut content = content.take(length);
    let mut hasher = blake3::Hasher::new();
    let mut buffer = vec![0; CHUNK_BYTES];
    while let read @ 1.. = content.read(&mut buffer)? {
        hasher.update(&buffer[..read]);
        output.write_all(&buffer[..read])?;
    }

    let copied = hasher.count();
    if copied < length {
        return Err(io::Error::new(ErrorKind::UnexpectedEof, format!("{name} has {copied} bytes, not {length}")));
    }
    output.write_all(&END_MARKER[..padding_bytes(length)])?;
    Ok(hasher.finalize())
}

/// A backup that is being read. Its manifest has already been parsed.
#[derive(Debug)]
pub struct Archive<R> {
    input: R,
    manifest: Manifest,
    /// The expected length of the whole archive in bytes.
    length: u64,
}

impl<R: Read> Archive<R> {
    /// Opens a backup by reading its manifest.
    ///
    /// # Errors
    /// Returns `InvalidData` if the input is not a backup or is damaged.
    pub fn open(mut input: R) -> io::Result<Archive<R>> {
        let mut first = [0; BLOCK_BYTES];
        let foreign =
            || invalid_data_error("this is not a Remuda backup. If it is compressed, unpack it first".to_owned());
        input.read_exact(&mut first).map_err(|error| if is_unexpected_eof(&error) { foreign() } else { error })?;
        let digits = std::str::from_utf8(&first[124..135]).ok();
        let length = digits.and_then(|digits| u64::from_str_radix(digits, 8).ok()).ok_or_else(foreign)?;
        if tar_header(MANIFEST, length)? != first {
            return Err(foreign());
        }
        if length > MAX_MANIFEST_BYTES {
            return Err(invalid_data_error(format!("the backup is damaged: its {MANIFEST} has {length} bytes")));
        }
        let mut bytes: Vec<u8> = Vec::new();
        read_file(&mut input, length, |part| bytes.write_all(part))?;
        let manifest = Manifest::decode(&bytes)?;
        check_file_names(&manifest)?;
        let lengths = manifest.files.iter().map(|file| file.length).chain([length]);
        let length = lengths.fold(END_MARKER.len() as u64, |sum, length| {
            sum.saturating_add(BLOCK_BYTES as u64).saturating_add(length).saturating_add(padding_bytes(length) as u64)
        });
        Ok(Archive { input, manifest, length })
    }

    /// Returns the manifest, which lists the files that the backup must contain.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the expected length of the whole archive in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Reads and verifies the rest of the archive. If `directory` is given, the files are written there, but not
    /// synced.
    ///
    /// # Errors
    /// Returns `InvalidData` if the archive is damaged, or any I/O error.
    pub fn unpack(mut self, directory: Option<&Path>) -> io::Result<Manifest> {
        for file in &self.manifest.files {
            let output = directory.map(|directory| {
                OpenOptions::new().write(true).create_new(true).mode(0o600).open(directory.join(&file.name))
            });
            unpack_file(&mut self.input, file, output.transpose()?)?;
        }
        let mut end = [1; END_MARKER.len()];
        self.input.read_exact(&mut end).map_err(explain_truncation)?;
        // No data may follow the end marker.
        if end != END_MARKER || self.input.read(&mut [0])? > 0 {
            return Err(invalid_data_error("the backup is damaged: it has extra data after its last file".to_owned()));
        }
        Ok(self.manifest)
    }
}

fn unpack_file(input: &mut impl Read, file: &FileEntry, mut output: Option<File>) -> io::Result<()> {
    let damaged = || invalid_data_error(format!("the backup is damaged: {} is not what was saved", file.name));
    let mut found = [0; BLOCK_BYTES];
    input.read_exact(&mut found).map_err(explain_truncation)?;
    if found != tar_header(&file.name, file.length)? {
        return Err(damaged());
    }
    let mut hasher = blake3::Hasher::new();
    read_file(input, file.length, |part| {
        hasher.update(part);
        output.as_mut().map_or(Ok(()), |output| output.write_all(part))
    })?;
    if hasher.finalize().to_hex().as_str() == file.blake3 { Ok(()) } else { Err(damaged()) }
}

/// Reads a file's content, passing it to `consume` in chunks, and checks the padding of its last block.
fn read_file(input: &mut impl Read, length: u64, mut consume: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut remaining = length;
    while remaining > 0 {
        let size = usize::try_from(remaining).map_or(CHUNK_BYTES, |remaining| remaining.min(CHUNK_BYTES));
        input.read_exact(&mut buffer[..size]).map_err(explain_truncation)?;
        consume(&buffer[..size])?;
        remaining -= size as u64;
    }
    let padding = &mut buffer[..padding_bytes(length)];
    input.read_exact(padding).map_err(explain_truncation)?;
    if padding.iter().all(|byte| *byte == 0) {
        return Ok(());
    }
    Err(invalid_data_error("the backup is damaged between two files".to_owned()))
}

/// Checks that the manifest's file names are valid, unique and sorted.
fn check_file_names(manifest: &Manifest) -> io::Result<()> {
    let names: Vec<&str> = manifest.files.iter().map(|file| file.name.as_str()).collect();
    let ordered = names.windows(2).all(|pair| pair[0] < pair[1]);
    let wrong = names.iter().find(|name| name.is_empty() || **name == MANIFEST || name.contains('\0'));
    match wrong {
        Some(name) => {
            Err(invalid_data_error(format!("the backup is damaged: its manifest lists the invalid file name `{name}`")))
        }
        None if !ordered => Err(invalid_data_error("the backup is damaged: its files are not in order".to_owned())),
        None => Ok(()),
    }
}

/// Builds the tar header for a file. It depends only on the name and the length.
///
/// Every release compares headers byte for byte. The `tar` crate writes the checksum with seven digits instead of six,
/// so its headers would be rejected.
fn tar_header(name: &str, length: u64) -> io::Result<[u8; BLOCK_BYTES]> {
    // The size field holds eleven octal digits.
    if name.len() > 99 || length >= 1 << 33 {
        return Err(invalid_data_error(format!("{name} with {length} bytes does not fit into a backup")));
    }
    let mut block = [0; BLOCK_BYTES];
    let mut put = |offset: usize, text: &str| block[offset..offset + text.len()].copy_from_slice(text.as_bytes());
    put(0, name);
    // These fields are the mode, user, group, length and modification time, then spaces in place of the checksum.
    put(100, "0000600\0");
    put(108, "0000000\0");
    put(116, "0000000\0");
    put(124, &format!("{length:011o}\0"));
    put(136, "00000000000\0");
    put(148, "        ");
    // The type flag of a regular file.
    put(156, "0");
    put(257, "ustar\0");
    put(263, "00");
    let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
    block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    Ok(block)
}

/// Returns the number of padding bytes after a file of `length` bytes.
fn padding_bytes(length: u64) -> usize {
    let over = usize::try_from(length % BLOCK_BYTES as u64).expect("a remainder below the block size fits in a usize");
    (BLOCK_BYTES - over) % BLOCK_BYTES
}

fn is_unexpected_eof(error: &io::Error) -> bool {
    error.kind() == ErrorKind::UnexpectedEof
}

fn explain_truncation(error: io::Error) -> io::Error {
    if is_unexpected_eof(&error) {
        invalid_data_error("the backup is cut off: its end is missing".to_owned())
    } else {
        error
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;

    use super::*;
    use crate::raft::state::record::AppliedRecord;

    /// Creates a snapshot directory and returns it with its backup.
    fn sample_backup() -> (tempfile::TempDir, Vec<u8>) {
        let directory = tempfile::tempdir().unwrap();
        for (name, length) in [("000007.sst", 1_000), ("CURRENT", 0), ("OPTIONS-5", 512), ("b", CHUNK_BYTES + 1)] {
            fs::write(directory.path().join(name), vec![7; length]).unwrap();
        }
        let manifest = Manifest::describe(directory.path(), "c".into(), 9, 2).unwrap();
        let snapshot = SnapshotDir::new(directory.path().to_owned(), manifest, AppliedRecord::default().meta(), false);
        let mut bytes = Vec::new();
        write(&snapshot, &mut bytes).unwrap();
        (directory, bytes)
    }

    /// Returns a backup that contains only a manifest, modified by `change`.
    fn with_manifest(change: impl FnOnce(&mut Manifest)) -> Vec<u8> {
        let mut manifest = Archive::open(sample_backup().1.as_slice()).unwrap().manifest;
        change(&mut manifest);
        let mut bytes = Vec::new();
        let manifest = manifest.encode();
        write_file(&mut bytes, MANIFEST, manifest.len() as u64, manifest.as_slice()).unwrap();
        bytes
    }

    /// Returns the offset of the header of the file `name`.
    fn header_of(name: &str, bytes: &[u8]) -> usize {
        let mut blocks = (0..bytes.len()).step_by(BLOCK_BYTES);
        blocks.find(|offset| bytes[*offset..].starts_with(name.as_bytes())).unwrap()
    }

    fn rejection_message(bytes: &[u8]) -> String {
        let directory = tempfile::tempdir().unwrap();
        let error = Archive::open(bytes).and_then(|archive| archive.unpack(Some(directory.path()))).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData, "{error}");
        error.to_string()
    }

    fn contents(directory: &Path) -> BTreeMap<String, Vec<u8>> {
        let files = fs::read_dir(directory).unwrap().map(|item| item.unwrap());
        files.map(|item| (item.file_name().into_string().unwrap(), fs::read(item.path()).unwrap())).collect()
    }

    #[test]
    fn backup_round_trips() {
        let (sample_backup, bytes) = sample_backup();
        let archive = Archive::open(bytes.as_slice()).unwrap();
        assert_eq!(archive.length(), bytes.len() as u64);
        let directory = tempfile::tempdir().unwrap();
        let manifest = archive.unpack(Some(directory.path())).unwrap();
        assert_eq!((manifest.cluster.as_str(), manifest.revision), ("c", 9));
        assert_eq!(contents(directory.path()), contents(sample_backup.path()));
        Archive::open(bytes.as_slice()).unwrap().unpack(None).unwrap();
    }

    #[test]
    fn tar_can_unpack_a_backup() {
        let (sample_backup, bytes) = sample_backup();
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("backup.tar");
        fs::write(&file, bytes).unwrap();
        let tar = std::process::Command::new("tar").arg("-C").arg(directory.path()).arg("-xf").arg(&file).output();
        let tar = tar.unwrap();
        assert!(tar.status.success() && tar.stderr.is_empty(), "{tar:?}");
        fs::remove_file(file).unwrap();
        let mut unpacked = contents(directory.path());
        assert!(unpacked.remove(MANIFEST).is_some());
        assert_eq!(unpacked, contents(sample_backup.path()));
    }

    #[test]
    fn rejects_other_files_after_one_block() {
        /// An endless stream of zeros that panics if more than one block is read.
        #[derive(Debug)]
        struct Zeros(usize);
        impl Read for Zeros {
            fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
                self.0 += buffer.len();
                assert!(self.0 <= BLOCK_BYTES, "more than one block was read");
                buffer.fill(0);
                Ok(buffer.len())
            }
        }
        let error = Archive::open(Zeros(0)).unwrap_err();
        assert!(error.to_string().contains("not a Remuda backup"), "{error}");
        for foreign in [&b""[..], b"text", &[0x1f, 0x8b, 8, 0].repeat(BLOCK_BYTES), &tar_header("a", 5).unwrap()] {
            assert!(rejection_message(foreign).contains("not a Remuda backup"));
        }
    }

    #[test]
    fn rejects_truncated_backups() {
        let bytes = sample_backup().1;
        for length in (BLOCK_BYTES..bytes.len()).step_by(3_001).chain([bytes.len() - 1]) {
            let text = rejection_message(&bytes[..length]);
            assert!(text.contains("cut off"), "cut to {length}: {text}");
        }
    }

    #[test]
    fn detects_a_changed_byte_in_any_file() {
        let mut bytes = sample_backup().1;
        let files = header_of("000007.sst", &bytes);
        for offset in (files..files + 8_000).step_by(37).chain((files..bytes.len()).step_by(20_011)) {
            bytes[offset] ^= 1;
            rejection_message(&bytes);
            bytes[offset] ^= 1;
        }
        bytes.push(0);
        assert!(rejection_message(&bytes).contains("extra data after its last file"));
    }

    #[test]
    fn rejects_names_that_escape_the_directory() {
        for name in ["../store", "/etc/passwd", "..", ".hidden", "", MANIFEST, "a\0b"] {
            rejection_message(&with_manifest(|manifest| manifest.files[0].name = name.to_owned()));
        }
        rejection_message(&with_manifest(|manifest| manifest.files[1].name = manifest.files[0].name.clone()));
        // Turn the first file into a symbolic link.
        let mut bytes = sample_backup().1;
        let link = header_of("000007.sst", &bytes);
        bytes[link + 156] = b'2';
        assert!(rejection_message(&bytes).contains("not what was saved"));
    }

    #[test]
    fn rejects_implausible_lengths() {
        let long = with_manifest(|manifest| manifest.files[0].length = u64::MAX);
        assert_eq!(Archive::open(long.as_slice()).unwrap().length(), u64::MAX);
        rejection_message(&long);
        let mut bytes = tar_header(MANIFEST, (1 << 33) - 1).unwrap().to_vec();
        bytes.resize(BLOCK_BYTES * 8, b' ');
        assert!(rejection_message(&bytes).contains("has 8589934591 bytes"));
    }
}
