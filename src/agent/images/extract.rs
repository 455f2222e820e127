//! Applies a layer's tar archive to the file system at `/`, following the OCI image specification.
//!
//! This runs only inside the unpacker, whose `/` is the image, so it follows symlinks like any other program.
//!
//! Owners, modes, times, links, holes, FIFOs, file capabilities and `user.*` attributes are kept. Device nodes are
//! skipped, and owners that a fresh root does not have become `nobody`.

use std::cell::Cell;
use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufRead as _, BufReader, BufWriter, ErrorKind, Read, Seek as _, SeekFrom, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{PermissionsExt as _, lchown, symlink};
use std::path::{Component, Path, PathBuf};

use remuda_daemon::io_errors::ignore_not_found;
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tar::EntryType;

use super::PullError;
use super::PullErrorKind::{DiskFull, Invalid, TooLarge};
use super::sparse::SparseFile;
use crate::sandbox::root::MAPPED_UID_COUNT;

/// The name prefix of a whiteout. An archive entry named `.wh.NAME` deletes `NAME` from the lower layers.
const WHITEOUT_PREFIX: &[u8] = b".wh.";
/// The name of an opaque whiteout, after [`WHITEOUT_PREFIX`] is removed. Such an entry deletes everything that the
/// lower layers have in its directory.
const OPAQUE_WHITEOUT: &[u8] = b".wh..opq";
const NOBODY: u32 = 65_534;
/// The overhead that each archive entry adds to a layer's counted size, so that an endless series of empty files also
/// reaches the size limit.
const ENTRY_BYTES: u64 = 4096;
/// The number of bytes that are written between two checks of the free disk space.
const DISK_CHECK_BYTES: u64 = 1 << 20;
const BUFFER_BYTES: usize = 128 << 10;
/// The most padding that an archive can lack: the rest of a block, and the two empty blocks that end it.
const MAX_PADDING_BYTES: u64 = 3 * 512;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct ExtractLimits {
    /// The exact size of the layer's blob. The reader cannot wait for EOF, because the pipe stays open for the next
    /// blob.
    pub(super) blob_bytes: u64,
    /// The maximum size of the unpacked layer.
    pub(super) max_bytes: u64,
    /// The disk space and inodes that must remain free.
    pub(super) reserved_bytes: u64,
    pub(super) reserved_inodes: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ExtractedLayer {
    /// The size of the unpacked layer.
    pub(super) bytes: u64,
    pub(super) warning: Option<String>,
}

/// Applies a layer, which may be compressed with gzip or zstd.
pub(super) fn apply_layer(blob: File, limits: ExtractLimits) -> Result<ExtractedLayer, PullError> {
    let mut blob = blob.take(limits.blob_bytes);
    // Media types are often wrong about the compression, so go by the contents.
    let mut magic = Vec::new();
    (&mut blob).take(4).read_to_end(&mut magic)?;
    let mut input = BufReader::with_capacity(BUFFER_BYTES, magic.as_slice().chain(blob));
    let archive: Box<dyn Read> = match magic[..] {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(&mut input)),
        [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => Box::new(zstd::Decoder::with_buffer(&mut input)?),
        _ => Box::new(&mut input),
    };
    let extracted = Extractor::new(limits).apply_archive(BufReader::with_capacity(BUFFER_BYTES, archive));
    // Let the downloader reach the end even after an error, since a wrong digest is the better explanation.
    while extracted.as_ref().err().is_none_or(|error| error.kind == Invalid)
        && let length @ 1.. = input.fill_buf()?.len()
    {
        input.consume(length);
    }
    extracted
}

/// Supplies the zeros that some tools, such as `umoci insert`, omit at the end of an archive, and notes that it did.
struct ArchivePadding<'a>(&'a Cell<bool>);

impl Read for ArchivePadding<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.set(true);
        io::repeat(0).read(buffer)
    }
}

struct Extractor {
    limits: ExtractLimits,
    result: ExtractedLayer,
    /// The number of bytes written since the free disk space was last checked.
    unchecked_bytes: u64,
    /// Hashes of the paths that this layer has created, and of their parents. The layer's whiteouts (deletion markers)
    /// must not delete these paths.
    own_paths: HashSet<u64>,
    hasher: RandomState,
    /// The parent of the previous entry as the archive names it, and its real path.
    last_parent: Option<(PathBuf, PathBuf)>,
    /// The times of the directories, which are set last because each new entry changes them.
    directory_times: Vec<(PathBuf, Timespec)>,
}

impl Extractor {
    fn new(limits: ExtractLimits) -> Self {
        Self {
            limits,
            result: ExtractedLayer::default(),
            unchecked_bytes: DISK_CHECK_BYTES,
            own_paths: HashSet::new(),
            hasher: RandomState::new(),
            last_parent: None,
            directory_times: Vec::new(),
        }
    }

    fn apply_archive(mut self, archive: impl Read) -> Result<ExtractedLayer, PullError> {
        let is_past_end = Cell::new(false);
        let mut archive = tar::Archive::new(archive.chain(ArchivePadding(&is_past_end).take(MAX_PADDING_BYTES)));
        let malformed = |_| Invalid.because("a layer is not a valid tar archive");
        for entry in archive.entries().map_err(malformed)? {
            let mut entry = entry.map_err(malformed)?;
            let name = PathBuf::from(OsStr::from_bytes(&entry.path_bytes()));
            // The size is counted before any data is read, so that a huge file is refused at once.
            let mut applied = self.count(entry.size().saturating_add(ENTRY_BYTES));
            applied = applied.and_then(|()| self.apply_entry(&name, &mut entry));
            if applied.is_ok() && is_past_end.get() {
                applied = Err(io::Error::other("the archive ends in the middle of it"));
            }
            applied.map_err(|error| match error.kind() {
                ErrorKind::FileTooLarge => TooLarge.because("it is larger than the agent's image_bytes when unpacked"),
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded => DiskFull.because("the worker's disk is too full"),
                _ => Invalid.because(format_args!("cannot unpack {name:?}: {error}")),
            })?;
        }
        for (path, time) in self.directory_times.iter().filter(|(path, _)| is_directory(path)) {
            set_time(path, *time)?;
        }
        Ok(self.result)
    }

    /// Adds `bytes` to the running total of the image layer's unpacked size. Fails if the total exceeds the size limit.
    fn count(&mut self, bytes: u64) -> io::Result<()> {
        self.result.bytes = self.result.bytes.saturating_add(bytes);
        if self.result.bytes > self.limits.max_bytes { Err(ErrorKind::FileTooLarge.into()) } else { Ok(()) }
    }

    /// Notes that this many bytes are about to be written. Fails if the disk has no room for them.
    fn check_disk(&mut self, bytes: u64) -> io::Result<()> {
        self.unchecked_bytes = self.unchecked_bytes.saturating_add(bytes);
        if self.unchecked_bytes < DISK_CHECK_BYTES {
            return Ok(());
        }
        self.unchecked_bytes = 0;
        let disk = rustix::fs::statvfs("/")?;
        let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(bytes);
        let is_full = free_bytes < self.limits.reserved_bytes || disk.f_favail < self.limits.reserved_inodes;
        if is_full { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn apply_entry(&mut self, name: &Path, entry: &mut tar::Entry<'_, impl Read>) -> io::Result<()> {
        self.check_disk(ENTRY_BYTES)?;
        let sparse = SparseFile::read(name, entry)?;
        let name = sparse.as_ref().map_or(name, |sparse| &sparse.name);
        let path = absolute_path(name)?;
        let kind = entry.header().entry_type();

        let (Some(parent), Some(file_name)) = (path.parent(), path.file_name()) else { return Ok(()) };
        if kind == EntryType::XGlobalHeader {
            return Ok(());
        }
        if let Some(deleted) = file_name.as_bytes().strip_prefix(WHITEOUT_PREFIX) {
            return self.apply_whiteout(parent, deleted);
        }

        let path = self.create_parent(parent)?.join(file_name);
        let link = PathBuf::from(OsStr::from_bytes(&entry.link_name_bytes().unwrap_or_default()));
        // Old archives mark a directory only by a trailing slash.
        let has_slash = kind == EntryType::Regular && name.as_os_str().as_bytes().ends_with(b"/");
        let kind = if has_slash { EntryType::Directory } else { kind };

        self.own_paths.insert(self.hasher.hash_one(&path));
        match kind {
            EntryType::Directory if is_directory(&path) => {}
            EntryType::Directory => replace(&path, || fs::create_dir(&path))?,
            EntryType::Symlink => replace(&path, || symlink(&link, &path))?,
            EntryType::Fifo => replace(&path, || Ok(rustix::fs::mknodat(CWD, &path, FileType::Fifo, Mode::RUSR, 0)?))?,
            EntryType::Link => return self.create_hard_link(&absolute_path(&link)?, &path),
            EntryType::Char | EntryType::Block => return remove(&path),
            _ => {
                let file = replace(&path, || File::create_new(&path))?;
                match &sparse {
                    Some(sparse) => self.write_sparse_file(&file, sparse, entry)?,
                    None => self.write_data(&file, entry.size(), entry)?,
                }
            }
        }
        self.set_metadata(path, kind, entry)
    }

    /// Creates the parent directory of an entry if the archive omits it, and returns its real path.
    fn create_parent(&mut self, parent: &Path) -> io::Result<PathBuf> {
        if let Some((_, real)) = self.last_parent.as_ref().filter(|(last, _)| last == parent) {
            return Ok(real.clone());
        }
        if !parent.is_dir() {
            parent.ancestors().filter(|path| !path.is_dir()).last().map(remove).transpose()?;
            self.count(ENTRY_BYTES * parent.ancestors().filter(|path| !path.is_dir()).count() as u64)?;
            fs::create_dir_all(parent)?;
        }
        let real = fs::canonicalize(parent)?;
        self.own_paths.extend(real.ancestors().map(|path| self.hasher.hash_one(path)));
        self.last_parent = Some((parent.to_owned(), real.clone()));
        Ok(real)
    }

    fn write_sparse_file(&mut self, mut file: &File, sparse: &SparseFile, entry: &mut impl Read) -> io::Result<()> {
        for extent in &sparse.extents {
            // Even the shortest extent takes a block on the disk.
            self.count(ENTRY_BYTES).and_then(|()| self.check_disk(ENTRY_BYTES))?;
            file.seek(SeekFrom::Start(extent.offset))?;
            self.write_data(file, extent.length, entry)?;
        }
        file.set_len(sparse.size)
    }

    /// Writes the next `length` bytes of an entry at the file's current position.
    fn write_data(&mut self, file: &File, length: u64, entry: &mut impl Read) -> io::Result<()> {
        let mut writer = BufWriter::with_capacity(BUFFER_BYTES, file);
        let mut left = length;
        while left > 0 {
            let part = left.min(DISK_CHECK_BYTES);
            self.check_disk(part)?;
            if io::copy(&mut entry.by_ref().take(part), &mut writer)? < part {
                return Err(io::Error::other("the archive ends in the middle of it"));
            }
            left -= part;
        }
        writer.flush()
    }

    fn create_hard_link(&mut self, target: &Path, path: &Path) -> io::Result<()> {
        if target == path {
            return Ok(());
        }
        // Linking to a file of a lower layer copies it into this one.
        if !self.own_paths.contains(&self.hasher.hash_one(target)) {
            let bytes = fs::symlink_metadata(target)?.len();
            self.count(bytes).and_then(|()| self.check_disk(bytes))?;
        }
        replace(path, || fs::hard_link(target, path))
    }

    fn set_metadata(
        &mut self,
        path: PathBuf,
        kind: EntryType,
        entry: &mut tar::Entry<'_, impl Read>,
    ) -> io::Result<()> {
        let header = entry.header();
        let id = |id: io::Result<u64>| u32::try_from(id.unwrap_or(0)).ok().filter(|id| *id < MAPPED_UID_COUNT);
        // The owner comes first, because changing it clears the setuid bit and the capabilities.
        lchown(&path, id(header.uid()).or(Some(NOBODY)), id(header.gid()).or(Some(NOBODY)))?;
        if kind != EntryType::Symlink {
            fs::set_permissions(&path, fs::Permissions::from_mode(header.mode()? & 0o7777))?;
        }

        let mut time = Timespec { tv_sec: header.mtime().unwrap_or(0).cast_signed(), tv_nsec: 0 };
        for extension in entry.pax_extensions()?.into_iter().flatten() {
            // The tar crate cannot parse a value that contains a newline, as some file capabilities do.
            let Ok(extension) = extension else {
                self.result.warning = Some(format!("an extended attribute of {path:?} could not be unpacked"));
                continue;
            };
            let key = extension.key().unwrap_or_default();
            if key == "mtime" {
                time = extension.value().ok().and_then(parse_time).unwrap_or(time);
            } else if let Some(name) = key.strip_prefix("SCHILY.xattr.")
                && (name == "security.capability" || name.starts_with("user."))
            {
                match rustix::fs::lsetxattr(&path, name, extension.value_bytes(), XattrFlags::empty()) {
                    // Symlinks and FIFOs cannot have such attributes, and neither can some file systems.
                    Ok(()) | Err(Errno::PERM | Errno::OPNOTSUPP) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }

        if kind == EntryType::Directory {
            self.directory_times.push((path, time));
            return Ok(());
        }
        set_time(&path, time)
    }

    fn apply_whiteout(&mut self, parent: &Path, deleted: &[u8]) -> io::Result<()> {
        if matches!(deleted, b"" | b"." | b"..") {
            return Err(io::Error::other("it is not a valid whiteout"));
        }
        // Some builders list whiteouts beneath a directory that they replaced. They must not reach through a symlink.
        if fs::canonicalize(parent).is_ok_and(|real| real == parent && real.is_dir()) {
            self.last_parent = None;
            match deleted {
                OPAQUE_WHITEOUT => self.remove_lower_entries(parent)?,
                _ => self.remove_lower(&parent.join(OsStr::from_bytes(deleted)))?,
            }
        } else if deleted == OPAQUE_WHITEOUT && parent.symlink_metadata().is_err() {
            self.create_parent(parent)?;
        }
        Ok(())
    }

    /// Removes what the image's lower layers have at or below `path`. Anything that the layer being extracted has
    /// created is kept.
    fn remove_lower(&self, path: &Path) -> io::Result<()> {
        match self.own_paths.contains(&self.hasher.hash_one(path)) {
            true if is_directory(path) => self.remove_lower_entries(path),
            true => Ok(()),
            false => remove(path),
        }
    }

    fn remove_lower_entries(&self, directory: &Path) -> io::Result<()> {
        fs::read_dir(directory)?.try_for_each(|entry| self.remove_lower(&entry?.path()))
    }
}

/// Converts a name in the archive to an absolute path. Fails if it contains `..`.
fn absolute_path(name: &Path) -> io::Result<PathBuf> {
    if name.components().any(|component| component == Component::ParentDir) {
        return Err(io::Error::other("a path in a layer must not contain `..`"));
    }
    Ok(Path::new("/").join(name).components().collect())
}

/// Parses a PAX time, which is in seconds with an optional fraction.
fn parse_time(text: &str) -> Option<Timespec> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanoseconds: u32 = format!("{fraction:0<9}").get(..9)?.parse().ok()?;
    Some(Timespec { tv_sec: seconds.parse().ok()?, tv_nsec: nanoseconds.into() })
}

fn set_time(path: &Path, time: Timespec) -> io::Result<()> {
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Returns `true` if `path` is a directory, and not a symlink to one.
fn is_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_dir())
}

/// Runs `create`, first removing whatever is at `path` if that is in the way.
fn replace<T>(path: &Path, create: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match create() {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => remove(path).and_then(|()| create()),
        created => created,
    }
}

fn remove(path: &Path) -> io::Result<()> {
    ignore_not_found(if is_directory(path) { fs::remove_dir_all(path) } else { fs::remove_file(path) })
}
