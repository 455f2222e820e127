//! The caller's side of a sync: it compares its files with what the worker has, and sends the difference.
//!
//! Never here: the connection.

use std::collections::HashMap;
use std::fs::Metadata;
use std::io::{self, ErrorKind, Read, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use remuda_wire::agent::v1::project_part::Part;
use remuda_wire::agent::v1::{ProjectDone, ProjectFile, ProjectOffer, ProjectQuery};

use super::files::{self, Tree, as_path};
use super::index::{Index, Known, Stamp, hash_of};
use super::stream::{Reader, Writer};
use super::{FILES_MAX, bad, groups};
use crate::transfer::{Report, at};

/// How often a file is sent that changes meanwhile.
const TRIES: u32 = 3;

/// A project where its caller has it.
#[derive(Debug, Clone)]
pub struct Source {
    /// Its outermost folder.
    pub top: PathBuf,
    /// Its files, links and empty folders, each once. Those that are not there are passed over.
    pub paths: Vec<Vec<u8>>,
    /// What tells it from other projects.
    pub id: Vec<u8>,
    /// A secret of the caller's, the same each time.
    pub key: [u8; 32],
    /// The file that keeps hashes until the next time; none where there is no place for it.
    pub index: Option<PathBuf>,
    /// Which other files stay on the worker.
    pub ignored: ProjectDone,
}

/// How far a sync is, in bytes of content. Another thread may look at it.
#[derive(Debug, Default)]
pub struct Progress {
    /// What is to be sent, once that is known.
    pub total: AtomicU64,
    /// What was sent.
    pub sent: AtomicU64,
}

/// What a sync came to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sent {
    /// Files of the project.
    pub files: usize,
    /// Those that the worker lacked, or had with another content.
    pub changed: usize,
    /// Files that the worker had, and the project has no more.
    pub removed: usize,
    /// Bytes of content that were sent, before compression.
    pub bytes: u64,
}

/// A file of the project.
struct Listed {
    file: ProjectFile,
    size: u64,
    /// None until it was read.
    known: Option<Known>,
}

/// Makes the worker's folder equal to the project. `planned` learns the path and size of each file that is about to be sent.
///
/// # Errors
/// A file cannot be read, or the exchange was broken off.
pub fn send(
    source: Source,
    (from, to): (impl Read, impl Write),
    (progress, planned): (&Progress, impl FnOnce(&mut dyn Iterator<Item = (&[u8], u64)>)),
    report: &mut Report,
) -> io::Result<Sent> {
    let Source { top, paths, id, key, index: index_file, ignored } = source;
    let (mut from, mut to) = (Reader::new(from)?, Writer::new(to)?);
    // First, so that the worker looks at its files while this side does.
    to.say(Part::Offer(ProjectOffer { id, key: key.to_vec() }))?;
    let index = index_file.as_deref().map(|file| Index::load(file, &key)).unwrap_or_default();
    let mut tree = Tree::new(&top);
    let mut listed = look(&mut tree, paths, &index, report)?;

    let Part::Summary(summary) = from.next()? else { return Err(bad("no summary")) };
    let (changed, removed) = match summary.digests.len() / groups::DIGEST {
        // They are hashed on their way.
        0 => ((0..listed.len()).collect(), Vec::new()),
        _ => {
            hash_all(&mut tree, &mut listed)?;
            compare(&listed, &summary.digests, &mut from, &mut to)?
        }
    };
    progress.total.store(changed.iter().map(|number| listed[*number].size).sum(), Ordering::Relaxed);
    planned(&mut changed.iter().map(|number| (&listed[*number].file.path[..], listed[*number].size)));

    let sent = Sent { files: listed.len(), changed: changed.len(), removed: removed.len(), bytes: 0 };
    removed.into_iter().try_for_each(|path| to.add(Part::Removed(path)))?;
    for number in changed {
        listed[number].known = send_file(&mut tree, &listed[number].file.path, &mut to, progress, report)?;
    }
    to.say(Part::Done(ignored))?;

    let is_known = |one: &Listed| index.files.get(&one.file.path) == one.known.as_ref();
    if let Some(file) = index_file.filter(|_| listed.len() != index.files.len() || !listed.iter().all(is_known)) {
        let files = listed.into_iter().filter_map(|one| Some((one.file.path, one.known?))).collect();
        // Without it the files are read again next time.
        let _ = Index { files, ..Index::default() }.save(&file, &key);
    }
    Ok(Sent { bytes: progress.sent.load(Ordering::Relaxed), ..sent })
}

/// As git has it: whether a file is executable, and no more. Else two people with different umasks would send each other's files anew.
fn mode_of(found: &Metadata) -> Option<u32> {
    let mode = files::mode_of(found)?;
    Some(if found.is_file() { mode & !0o777 | if mode & 0o100 == 0 { 0o644 } else { 0o755 } } else { mode })
}

/// The files that are there, with the hashes that still hold.
fn look(tree: &mut Tree, paths: Vec<Vec<u8>>, index: &Index, report: &mut Report) -> io::Result<Vec<Listed>> {
    let mut listed = Vec::with_capacity(paths.len());
    for path in paths {
        let Some(found) = tree.look(&path)? else { continue };
        let Some(mode) = mode_of(&found) else {
            report.noted(as_path(&path), "is no file, link or folder, and is left out");
            continue;
        };
        let known = index.files.get(&path).filter(|known| known.stamp == Some(Stamp::of(&found))).copied();
        let size = if found.is_file() { found.len() } else { 0 };
        listed.push(Listed { file: ProjectFile { path, mode, hash: Vec::new() }, size, known });
    }
    Ok(listed)
}

/// Gives each file its hash. One that has gone meanwhile has none, and so differs.
fn hash_all(tree: &mut Tree, listed: &mut [Listed]) -> io::Result<()> {
    for one in listed {
        if one.known.is_none() {
            let now = SystemTime::now();
            let Some(found) = tree.look(&one.file.path)? else { continue };
            // One that cannot be read is named when it is to be sent.
            one.known = Known::or_read(None, &tree.path(&one.file.path), &found, now).ok();
        }
        one.file.hash = one.known.map(|known| known.hash.to_vec()).unwrap_or_default();
    }
    Ok(())
}

/// The numbers of the files that the worker lacks, and the paths of those that it has too many.
fn compare(
    listed: &[Listed],
    theirs: &[u8],
    from: &mut Reader<impl Read>,
    to: &mut Writer<impl Write>,
) -> io::Result<(Vec<usize>, Vec<Vec<u8>>)> {
    let count = theirs.len() / groups::DIGEST;
    let ours = groups::digests(listed.iter().map(|one| &one.file), count);
    let pairs = ours.chunks(groups::DIGEST).zip(theirs.chunks(groups::DIGEST));
    let differs: Vec<bool> = pairs.map(|(ours, theirs)| ours != theirs).collect();
    let groups: Vec<u32> = (0..).zip(&differs).filter(|(_, differs)| **differs).map(|(group, _)| group).collect();
    if groups.is_empty() {
        return Ok((Vec::new(), Vec::new()));
    }
    to.say(Part::Query(ProjectQuery { groups }))?;
    let mut there = HashMap::new();
    loop {
        match from.next()? {
            Part::File(file) if there.len() < FILES_MAX => {
                files::kind_of(&file)?;
                there.insert(file.path.clone(), file);
            }
            Part::Done(_) => break,
            _ => return Err(bad("no list of files")),
        }
    }
    let mut changed = Vec::new();
    for (number, Listed { file, .. }) in listed.iter().enumerate() {
        if differs[groups::group_of(&file.path, count)] && there.remove(&file.path).as_ref() != Some(file) {
            changed.push(number);
        }
    }
    Ok((changed, there.into_keys().collect()))
}

/// Sends a file as it is at this moment, and gives what is known of it.
fn send_file(
    tree: &mut Tree,
    path: &[u8],
    to: &mut Writer<impl Write>,
    progress: &Progress,
    report: &mut Report,
) -> io::Result<Option<Known>> {
    for _ in 0..TRIES {
        let now = SystemTime::now();
        let found = tree.look(path)?;
        let Some((found, mode)) = found.and_then(|found| mode_of(&found).map(|mode| (found, mode))) else {
            // An editor's temporary file, say.
            return to.add(Part::Removed(path.to_vec())).map(|()| None);
        };
        let mut hasher = blake3::Hasher::new();
        let file = ProjectFile { path: path.to_vec(), mode, hash: Vec::new() };
        let read = files::send(to, file, (&tree.path(path), &found), |data| {
            hasher.update(data);
            progress.sent.fetch_add(data.len() as u64, Ordering::Relaxed);
        })?;
        match read {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(at(as_path(path), &error)),
            Ok(())
                if tree.look(path)?.is_some_and(|after| found.is_dir() || Stamp::of(&after) == Stamp::of(&found)) =>
            {
                return Ok(Some(Known::new(hash_of(&hasher), &found, now)));
            }
            Ok(()) | Err(_) => {}
        }
    }
    report.noted(as_path(path), "changed each time while it was sent");
    Ok(None)
}
