//! The caller's side of `--fetch`: results of a job are written into the project.
//!
//! A job chooses what comes, so nothing of it is trusted.
//!
//! Invariants
//! * Only paths that were asked for are written, never in a `.git`, and never through a link.
//! * A link that comes leads to no place outside the project.
//! * A file is whole or stays as it was. One that was changed here while the job ran stays in any case.
//!
//! Never here: the connection.

use std::fs::{self, Metadata};
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use remuda_wire::agent::v1::ProjectFile;
use remuda_wire::agent::v1::project_part::Part;
use rustix::fs::FileType;

use super::bad;
use super::files::{self, NewFile, Tree, above, as_path};
use super::index::{Hash, changed_at, hash_of};
use super::stream::Reader;
use crate::transfer::stage::Stage;
use crate::transfer::{Report, at, pattern, shown, words};

/// What is to be fetched, and where to.
#[derive(Debug, Clone)]
pub struct Wanted {
    /// The folder that stands for the job's working folder.
    pub top: PathBuf,
    /// Paths and patterns from there on.
    pub paths: Vec<PathBuf>,
    /// When the job began. What was changed here since then stays.
    pub since: SystemTime,
    /// Follows the name of a result whose place such a file has.
    pub suffix: String,
}

/// Writes the results that come, and gives the path of each that was new here. One that cannot be put in its place is reported.
///
/// # Errors
/// The stream was cut, has what was not asked for, or there is no room.
pub fn fetch(wanted: &Wanted, from: impl Read, report: &mut Report) -> io::Result<Vec<PathBuf>> {
    let (mut from, mut tree, mut fetched) = (Reader::new(from)?, Tree::new(&wanted.top), Vec::new());
    loop {
        let file = match from.next()? {
            Part::File(file) => file,
            Part::Done(_) => return Ok(fetched),
            _ => return Err(bad("a part is out of place")),
        };
        let (kind, path) = (files::kind_of(&file)?, as_path(&file.path));
        if kind == FileType::Directory || !wanted.paths.iter().any(|asked| pattern::covers(asked, path)) {
            return Err(bad(&format!("{} was not asked for", shown(path))));
        }
        let stage = match prepare(&mut tree, &file.path) {
            Ok(stage) => stage,
            Err(error) => {
                report.failed(path, words(&error));
                from.content(|_| Ok(()))?;
                continue;
            }
        };
        let new = stage.0.join("new");
        let Some(hash) = take(&file, &new, &mut from, report)? else { continue };
        match put(wanted, &mut tree, (&file, hash), &new, report) {
            Ok(written) => fetched.extend(written),
            Err(error) => report.failed(path, words(&error)),
        }
    }
}

/// Makes the folder that a result is for, and one in it where the result arrives.
fn prepare(tree: &mut Tree, path: &[u8]) -> io::Result<Stage> {
    // Git runs what its settings name. Some file systems take `.GIT` for the same.
    if as_path(path).iter().any(|name| name.eq_ignore_ascii_case(".git")) {
        return Err(io::Error::other("nothing is fetched into .git"));
    }
    let folder = above(path).unwrap_or_default();
    if !folder.is_empty() {
        tree.make_folder(folder, &|_| Err(io::Error::other("is a file or a link here, and a folder on the worker")))?;
    }
    Stage::make(&tree.path(folder), false)
}

/// Writes a result to `new`, and gives its hash; none where it is left out.
fn take(file: &ProjectFile, new: &Path, from: &mut Reader<impl Read>, report: &mut Report) -> io::Result<Option<Hash>> {
    let (path, mut hasher) = (as_path(&file.path), blake3::Hasher::new());
    let named = |error: io::Error| at(path, &error);
    let is_whole = if FileType::from_raw_mode(file.mode) == FileType::Symlink {
        let Some(target) = from.link()? else { return Ok(None) };
        if !stays_inside(path, as_path(&target)) {
            let target = shown(as_path(&target));
            report.noted(path, format_args!("is a link to {target}, outside the project, and is left out"));
            return Ok(None);
        }
        hasher.update(&target);
        std::os::unix::fs::symlink(as_path(&target), new).map_err(named)?;
        true
    } else {
        let mut written = NewFile::create(new, file.mode).map_err(named)?;
        let is_whole = from.content(|data| {
            hasher.update(data);
            written.write(data).map_err(named)
        })?;
        written.end().map_err(named)?;
        is_whole
    };
    Ok(is_whole.then(|| hash_of(&hasher)))
}

/// Whether a link leads to a place in the project. It may go up only at its beginning, where the folders are known to be no links.
fn stays_inside(link: &Path, target: &Path) -> bool {
    let parts: Vec<_> = target.components().filter(|part| *part != Component::CurDir).collect();
    let up = parts.iter().take_while(|part| **part == Component::ParentDir).count();
    let is_name = |part: &Component<'_>| matches!(part, Component::Normal(name) if !name.eq_ignore_ascii_case(".git"));
    up < link.iter().count() && parts[up..].iter().all(is_name)
}

/// Puts a result in its place, and gives its path; none where the same is there already.
fn put(
    wanted: &Wanted,
    tree: &mut Tree,
    (file, hash): (&ProjectFile, Hash),
    new: &Path,
    report: &mut Report,
) -> io::Result<Option<PathBuf>> {
    let (mut path, place) = (file.path.clone(), tree.path(&file.path));
    // Kind, and whether it is executable.
    let is_like = |old: &Metadata| files::mode_of(old).is_some_and(|mode| (mode ^ file.mode) & !0o677 == 0);
    match tree.look(&path)? {
        Some(old) if !old.is_file() && !old.is_symlink() => {
            return Err(io::Error::other("is a file on the worker, and none here"));
        }
        Some(old) if is_like(&old) && files::hash(&place, &old).is_ok_and(|old| old == hash) => return Ok(None),
        Some(old) if changed_at(&old) > wanted.since => {
            path.extend_from_slice(wanted.suffix.as_bytes());
            let other = shown(as_path(&path));
            report.noted(
                as_path(&file.path),
                format_args!("was changed here meanwhile, and stays: the job's is {other}"),
            );
        }
        _ => {}
    }
    fs::rename(new, tree.path(&path))?;
    Ok(Some(as_path(&path).to_owned()))
}
