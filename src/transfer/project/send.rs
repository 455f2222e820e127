//! The client's side of a sync, which compares its files with the worker's and sends the differences.

use std::collections::HashMap;
use std::fs::Metadata;
use std::io::{self, ErrorKind, Read, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use remuda_wire::agent::v1::project_part::Part;
use remuda_wire::agent::v1::{ProjectDone, ProjectFile, ProjectOffer, ProjectQuery};

use super::files::{self, ProjectTree, as_path};
use super::index::{FileHashEntry, FileHashIndex, FileStatSnapshot, finalize_content_hash};
use super::stream::{SyncStreamReader, SyncStreamWriter};
use super::{FILES_MAX, groups, protocol_error};
use crate::{Report, with_path};

/// The number of attempts to send a file that keeps changing while it is read.
const MAX_SEND_ATTEMPTS: u32 = 3;

/// A project on the client, ready to be sent.
#[derive(Debug, Clone)]
pub struct Source {
    /// The project's root directory.
    pub top: PathBuf,
    /// The paths of the project's files, symlinks and empty directories, without duplicates. Paths that do not exist
    /// are skipped.
    pub paths: Vec<Vec<u8>>,
    /// An identifier that distinguishes this project from others.
    pub id: Vec<u8>,
    /// The client's secret key for signing the caches of file hashes. It must be the same for every sync.
    pub key: [u8; 32],
    /// The file that caches hashes between syncs, or `None` if there is nowhere to store it.
    pub index: Option<PathBuf>,
    /// The ignore rules that decide which files on the worker are kept even though they are not part of the project.
    pub ignored: ProjectDone,
}

/// The progress of a sync in bytes of file contents, which another thread may read.
#[derive(Debug, Default)]
pub struct Progress {
    /// The number of bytes to send, once that is known.
    pub total: AtomicU64,
    /// The number of bytes sent so far.
    pub sent: AtomicU64,
}

/// Statistics about a completed sync.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sent {
    /// The number of files in the project.
    pub files: usize,
    /// The number of files that were missing or different on the worker.
    pub changed: usize,
    /// The number of files removed from the worker because they are no longer in the project.
    pub removed: usize,
    /// The number of content bytes sent, before compression.
    pub bytes: u64,
}

/// One of the project's files, as found on the client.
struct ListedFile {
    file: ProjectFile,
    size: u64,
    /// The file's hash and the `stat` data for which it is valid, or `None` until the file has been hashed.
    known: Option<FileHashEntry>,
}

/// Makes the worker's directory match the project. `planned` is called with the path and size of each file that is
/// about to be sent.
///
/// # Errors
///
/// Fails if a file cannot be read or the exchange is interrupted.
pub fn send(
    source: Source,
    (from, to): (impl Read, impl Write),
    (progress, planned): (&Progress, impl FnOnce(&mut dyn Iterator<Item = (&[u8], u64)>)),
    report: &mut Report,
) -> io::Result<Sent> {
    let Source { top, paths, id, key, index: index_file, ignored } = source;
    let mut from = SyncStreamReader::new(from)?;
    let mut to = SyncStreamWriter::new(to)?;
    // Send the offer first, so that the worker scans its files while we scan ours.
    to.send_now(Part::Offer(ProjectOffer { id, key: key.to_vec() }))?;
    let index = index_file.as_deref().map(|file| FileHashIndex::load(file, &key)).unwrap_or_default();
    let mut tree = ProjectTree::new(&top);
    let mut listed = list_files(&mut tree, paths, &index, report)?;

    let Part::Summary(summary) = from.next()? else {
        return Err(protocol_error("expected a summary of the worker's files"));
    };
    let (changed, removed) = match summary.digests.len() / groups::GROUP_DIGEST_BYTES {
        // The worker has nothing, so send every file and hash it as it is sent.
        0 => ((0..listed.len()).collect(), Vec::new()),
        _ => {
            hash_all_files(&mut tree, &mut listed)?;
            compare_file_lists(&listed, &summary.digests, &mut from, &mut to)?
        }
    };
    progress.total.store(changed.iter().map(|number| listed[*number].size).sum(), Ordering::Relaxed);
    planned(&mut changed.iter().map(|number| (&listed[*number].file.path[..], listed[*number].size)));

    let sent = Sent { files: listed.len(), changed: changed.len(), removed: removed.len(), bytes: 0 };
    removed.into_iter().try_for_each(|path| to.add(Part::Removed(path)))?;
    for number in changed {
        listed[number].known = send_file(&mut tree, &listed[number].file.path, &mut to, progress, report)?;
    }
    to.send_now(Part::Done(ignored))?;

    let is_known = |entry: &ListedFile| index.files.get(&entry.file.path) == entry.known.as_ref();
    if let Some(file) = index_file.filter(|_| listed.len() != index.files.len() || !listed.iter().all(is_known)) {
        let files = listed.into_iter().filter_map(|entry| Some((entry.file.path, entry.known?))).collect();
        // If the index cannot be saved, the files are hashed again next time.
        let _ = FileHashIndex { files, ..FileHashIndex::default() }.save(&file, &key);
    }
    Ok(Sent { bytes: progress.sent.load(Ordering::Relaxed), ..sent })
}

/// Returns a file's mode as git sees it, keeping only whether it is executable. Otherwise, two people with different
/// umasks would keep resending each other's files.
fn git_file_mode(metadata: &Metadata) -> Option<u32> {
    let mode = files::portable_file_mode(metadata)?;
    Some(if metadata.is_file() { mode & !0o777 | if mode & 0o100 == 0 { 0o644 } else { 0o755 } } else { mode })
}

/// Lists the paths that exist, with their cached hashes where those are still valid.
fn list_files(
    tree: &mut ProjectTree,
    paths: Vec<Vec<u8>>,
    index: &FileHashIndex,
    report: &mut Report,
) -> io::Result<Vec<ListedFile>> {
    let mut listed = Vec::with_capacity(paths.len());
    for path in paths {
        let Some(found) = tree.metadata(&path)? else { continue };
        let Some(mode) = git_file_mode(&found) else {
            report.warn(as_path(&path), "skipped because it is not a regular file, symlink or directory");
            continue;
        };
        let known = index.files.get(&path).filter(|known| known.stamp == Some(FileStatSnapshot::of(&found))).copied();
        let size = if found.is_file() { found.len() } else { 0 };
        listed.push(ListedFile { file: ProjectFile { path, mode, hash: Vec::new() }, size, known });
    }
    Ok(listed)
}

/// Hashes every file. A file that has disappeared gets no hash, and so counts as different.
fn hash_all_files(tree: &mut ProjectTree, listed: &mut [ListedFile]) -> io::Result<()> {
    for entry in listed {
        if entry.known.is_none() {
            let now = SystemTime::now();
            let Some(found) = tree.metadata(&entry.file.path)? else { continue };
            // An unreadable file is reported later, when it is sent.
            entry.known = FileHashEntry::cached_or_hashed(None, &tree.path(&entry.file.path), &found, now).ok();
        }
        entry.file.hash = entry.known.map(|known| known.hash.to_vec()).unwrap_or_default();
    }
    Ok(())
}

/// Compares our files with the worker's. Returns the indexes of the files to send, and the paths to remove from the
/// worker.
fn compare_file_lists(
    listed: &[ListedFile],
    theirs: &[u8],
    from: &mut SyncStreamReader<impl Read>,
    to: &mut SyncStreamWriter<impl Write>,
) -> io::Result<(Vec<usize>, Vec<Vec<u8>>)> {
    let count = theirs.len() / groups::GROUP_DIGEST_BYTES;
    let ours = groups::group_digests(listed.iter().map(|entry| &entry.file), count);
    let pairs = ours.chunks(groups::GROUP_DIGEST_BYTES).zip(theirs.chunks(groups::GROUP_DIGEST_BYTES));
    let differs: Vec<bool> = pairs.map(|(ours, theirs)| ours != theirs).collect();
    let groups: Vec<u32> = (0..).zip(&differs).filter(|(_, differs)| **differs).map(|(group, _)| group).collect();
    if groups.is_empty() {
        return Ok((Vec::new(), Vec::new()));
    }
    to.send_now(Part::Query(ProjectQuery { groups }))?;
    let mut worker_files = HashMap::new();
    loop {
        match from.next()? {
            Part::File(file) if worker_files.len() < FILES_MAX => {
                files::validated_file_type(&file)?;
                worker_files.insert(file.path.clone(), file);
            }
            Part::Done(_) => break,
            _ => return Err(protocol_error("expected a list of files")),
        }
    }
    let mut changed = Vec::new();
    for (number, ListedFile { file, .. }) in listed.iter().enumerate() {
        if differs[groups::group_index_for_path(&file.path, count)]
            && worker_files.remove(&file.path).as_ref() != Some(file)
        {
            changed.push(number);
        }
    }
    Ok((changed, worker_files.into_keys().collect()))
}

/// Sends a file's current contents and returns its hash and `stat` data, or `None` if it disappeared or kept changing.
fn send_file(
    tree: &mut ProjectTree,
    path: &[u8],
    to: &mut SyncStreamWriter<impl Write>,
    progress: &Progress,
    report: &mut Report,
) -> io::Result<Option<FileHashEntry>> {
    for _ in 0..MAX_SEND_ATTEMPTS {
        let now = SystemTime::now();
        let found = tree.metadata(path)?;
        let Some((found, mode)) = found.and_then(|found| git_file_mode(&found).map(|mode| (found, mode))) else {
            // The file has disappeared, as an editor's temporary file might.
            return to.add(Part::Removed(path.to_vec())).map(|()| None);
        };
        let mut hasher = blake3::Hasher::new();
        let file = ProjectFile { path: path.to_vec(), mode, hash: Vec::new() };
        let read = files::send(to, file, (&tree.path(path), &found), |data| {
            hasher.update(data);
            progress.sent.fetch_add(data.len() as u64, Ordering::Relaxed);
        })?;
        match read {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(with_path(as_path(path), &error)),
            Ok(())
                if tree.metadata(path)?.is_some_and(|after| {
                    found.is_dir() || FileStatSnapshot::of(&after) == FileStatSnapshot::of(&found)
                }) =>
            {
                return Ok(Some(FileHashEntry::new(finalize_content_hash(&hasher), &found, now)));
            }
            Ok(()) | Err(_) => {}
        }
    }
    report.warn(as_path(path), "kept changing while it was being sent");
    Ok(None)
}
