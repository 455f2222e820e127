//! Inspects, reads and writes a project's files without following symlinks in their paths. Both sides of a sync use
//! this.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use remuda_daemon::atomic_file::{AtomicFile, Durability, folder_of};
use remuda_daemon::io_errors::if_present;
use remuda_wire::agent::v1::ProjectFile;
use rustix::fs::{FileType, OFlags};
use rustix::process::{getegid, geteuid};

use super::index::{ContentHash, finalize_content_hash};
use super::stream::SyncStreamReader;
use super::{PATH_MAX, protocol_error};
use crate::os::file_type;
use crate::{as_path, content, is_below, limits, with_path};

/// The bits of a mode that hold the file type, `S_IFMT`.
const FILE_TYPE_MASK: u32 = 0o170_000;

/// Returns a path's parent directory, or `None` for a top-level entry.
pub(super) fn parent_of(path: &[u8]) -> Option<&[u8]> {
    path.iter().rposition(|byte| *byte == b'/').map(|end| &path[..end])
}

/// Returns every directory that contains one of these paths, at any depth. The root is the empty path.
pub(super) fn directories_of<'a>(paths: impl Iterator<Item = &'a Vec<u8>>) -> HashSet<&'a [u8]> {
    let mut directories = HashSet::from([&b""[..]]);
    for path in paths {
        let mut directory = parent_of(path);
        while let Some(new) = directory.filter(|directory| directories.insert(directory)) {
            directory = parent_of(new);
        }
    }
    directories
}

/// Returns `true` if a path is a `.git` directory or is inside one.
pub fn is_in_git_directory(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').any(|name| name == b".git")
}

/// Validates the path and type of a file entry that was received during a project sync, and returns its type.
pub(super) fn validated_file_type(file: &ProjectFile) -> io::Result<FileType> {
    let kind = file_type(file.mode);
    let is_known = matches!(kind, FileType::RegularFile | FileType::Symlink | FileType::Directory);
    let is_path = is_below(&file.path) && file.path.len() <= PATH_MAX && file.hash.len() <= size_of::<ContentHash>();
    if is_known && is_path { Ok(kind) } else { Err(protocol_error("a file has an invalid path or type")) }
}

/// Returns a file's type and, for a regular file, its permissions. Returns `None` for anything but a regular file,
/// symlink or directory.
pub(super) fn portable_file_mode(metadata: &Metadata) -> Option<u32> {
    match file_type(metadata.mode()) {
        FileType::RegularFile => Some(metadata.mode() & (FILE_TYPE_MASK | 0o777)),
        FileType::Symlink | FileType::Directory => Some(metadata.mode() & FILE_TYPE_MASK),
        _ => None,
    }
}

/// A project's directory tree, with a cache of the subdirectories known not to be symlinks.
#[derive(Debug)]
pub(super) struct ProjectTree {
    top: PathBuf,
    known_directories: HashSet<Vec<u8>>,
    /// The project files that are stored outside the tree, with their locations.
    external: HashMap<Vec<u8>, PathBuf>,
}

impl ProjectTree {
    pub(super) fn new(root: &Path) -> Self {
        Self::with_external(root, HashMap::new())
    }

    pub(super) fn with_external(root: &Path, external: HashMap<Vec<u8>, PathBuf>) -> Self {
        Self { top: root.to_owned(), known_directories: HashSet::new(), external }
    }

    /// Returns `true` if a project file is stored outside the tree.
    pub(super) fn is_external(&self, path: &[u8]) -> bool {
        self.external.contains_key(path)
    }

    pub(super) fn path(&self, path: &[u8]) -> PathBuf {
        self.external.get(path).cloned().unwrap_or_else(|| self.top.join(as_path(path)))
    }

    /// Returns the metadata of a project file, without following symlinks. Returns `None` if it does not exist, or if
    /// one of its parents is not a real directory. For a project file that is stored outside the tree, not existing is
    /// an error.
    pub(super) fn metadata(&mut self, path: &[u8]) -> io::Result<Option<Metadata>> {
        if let Some(location) = self.external.get(path) {
            return fs::symlink_metadata(location).map(Some).map_err(|error| with_path(location, &error));
        }
        if let Some(directory) = parent_of(path)
            && !self.known_directories.contains(directory)
        {
            if !self.metadata(directory)?.is_some_and(|found| found.is_dir()) {
                return Ok(None);
            }
            self.known_directories.insert(directory.to_vec());
        }
        if_present(fs::symlink_metadata(self.path(path))).map_err(|error| with_path(as_path(path), &error))
    }

    /// Creates a directory in the project, along with its parents. If a file or symlink occupies one of those paths,
    /// `in_the_way` is called and must either remove it or fail.
    pub(super) fn create_directory(
        &mut self,
        directory: &[u8],
        in_the_way: &impl Fn(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        if self.known_directories.contains(directory) {
            return Ok(());
        }
        if let Some(parent) = parent_of(directory) {
            self.create_directory(parent, in_the_way)?;
        }
        let path = self.path(directory);
        let made = match fs::symlink_metadata(&path) {
            Ok(found) if found.is_dir() => Ok(()),
            Ok(_) => in_the_way(&path).and_then(|()| fs::create_dir(&path)),
            Err(_) => fs::create_dir(&path),
        };
        made.map_err(|error| with_path(as_path(directory), &error))?;
        self.known_directories.insert(directory.to_vec());
        Ok(())
    }

    /// Deletes the directories that are left empty after the removal of `path`, as git does. It works upward from that
    /// path, and stops at a directory that is not empty or for which `is_kept` returns `true`.
    pub(super) fn remove_empty_directories(&mut self, path: &[u8], is_kept: impl Fn(&[u8]) -> bool) {
        for path in std::iter::successors(Some(path), |path| parent_of(path)).take_while(|path| !is_kept(path)) {
            if self.metadata(path).is_ok_and(|found| found.is_some()) && fs::remove_dir(self.path(path)).is_err() {
                return;
            }
            self.known_directories.remove(path);
        }
    }

    /// Clears the cache of known directories, after one may have been replaced.
    pub(super) fn forget_directories(&mut self) {
        self.known_directories.clear();
    }
}

/// Passes a file's contents, or a symlink's target, to `on_chunk` in chunks. The inner error is from reading the file,
/// and the outer one from `on_chunk`.
pub(super) fn read(
    path: &Path,
    metadata: &Metadata,
    mut on_chunk: impl FnMut(Vec<u8>) -> io::Result<()>,
) -> io::Result<io::Result<()>> {
    if metadata.is_symlink() {
        return match fs::read_link(path) {
            Ok(target) => on_chunk(target.into_os_string().into_encoded_bytes()).map(Ok),
            Err(error) => Ok(Err(error)),
        };
    }
    if !metadata.is_file() {
        return Ok(Ok(()));
    }

    // Stop at the original length, so that an ever-growing log still ends.
    match content::open(path, OFlags::NOFOLLOW) {
        Ok(file) => Ok(content::read_chunks(&file, metadata.len(), false, |_, data| on_chunk(data))?.map(drop)),
        Err(error) => Ok(Err(error)),
    }
}

/// Returns the hash of a file's contents.
pub(super) fn hash_file(path: &Path, metadata: &Metadata) -> io::Result<ContentHash> {
    let mut hasher = blake3::Hasher::new();
    read(path, metadata, |data| hasher.write_all(&data))??;
    Ok(finalize_content_hash(&hasher))
}

/// Reads a regular file of at most `max_bytes`. Anything else that a job may have put there, such as a pipe, is empty.
pub(super) fn read_if_regular(path: &Path, max_bytes: u64) -> Vec<u8> {
    let is_usable = fs::symlink_metadata(path).is_ok_and(|found| found.is_file() && found.len() <= max_bytes);
    if is_usable { fs::read(path).unwrap_or_default() } else { Vec::new() }
}

/// Replaces a private file atomically, after creating its directory.
pub(super) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    fs::create_dir_all(folder_of(path))?;
    let temporary = path.with_extension(uuid::Uuid::new_v4().simple().to_string());
    AtomicFile { path, temporary: &temporary, mode: 0o600, synced: Durability::Nothing }.write(bytes)
}

pub(super) fn create_file(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(mode & 0o777).open(path)
}

/// Writes the stream's current contents to the new file `to`, and returns their hash, or `None` if the sender marked
/// them as incomplete. Chunks of zeros become holes, so that a sparse image stays small. Errors name the path `name`.
pub(super) fn receive(
    from: &mut SyncStreamReader<impl Read>,
    to: &File,
    name: &Path,
) -> io::Result<Option<ContentHash>> {
    static ZEROS: [u8; limits::MAX_DATA_CHUNK_BYTES] = [0; limits::MAX_DATA_CHUNK_BYTES];
    let mut hasher = blake3::Hasher::new();
    let is_whole = from.read_content(|data| {
        let offset = hasher.count();
        hasher.update(data);
        let written = if *data == ZEROS { to.set_len(hasher.count()) } else { to.write_all_at(data, offset) };
        written.map_err(|error| with_path(name, &error))
    })?;
    Ok(is_whole.then(|| finalize_content_hash(&hasher)))
}

/// Gives a file, symlink or directory back to this process's user and group if a job changed its owner, as a job that
/// runs as root in its own root file system can.
pub(super) fn restore_owner(path: &Path, metadata: &Metadata) {
    static OWNER: LazyLock<(u32, u32)> = LazyLock::new(|| (geteuid().as_raw(), getegid().as_raw()));
    let (user, group) = *OWNER;
    if (metadata.uid(), metadata.gid()) != (user, group) {
        // If this is not permitted, the operation that needs the file reports the error.
        let _ = std::os::unix::fs::lchown(path, Some(user), Some(group));
    }
}
