//! The client's side of `--fetch`, which writes a job's results into the local project.
//!
//! The job controls what is sent, so none of it is trusted.
//!
//! # Invariants
//!
//! * Only requested paths are written, never inside `.git` and never through a symlink.
//! * A received symlink never points outside the project.
//! * A file is either replaced completely or left unchanged. `merge.rs` decides which.

use std::collections::HashMap;
use std::fs;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use remuda_daemon::io_errors::ignore_not_found;
use remuda_wire::agent::v1::ProjectFile;
use remuda_wire::agent::v1::project_part::Part;
use rustix::fs::FileType;

use super::files::{self, ProjectTree, parent_of};
use super::index::{ContentHash, finalize_content_hash};
use super::merge::{Destination, Fetched, Merger};
use super::protocol_error;
use super::stream::SyncStreamReader;
use crate::stage::StagingDirectory;
use crate::{Report, as_path, dates, error_message, is_below, pattern, shown, with_path};

/// Receives a job's results from the worker and writes them into the local directory. A file that cannot be written is
/// reported and skipped.
///
/// # Errors
///
/// Fails if the stream is truncated or contains a file that was not requested, or if the disk is full.
pub fn fetch(destination: &Destination, from: impl Read, report: &mut Report) -> io::Result<Fetched> {
    let mut merger = Merger::new(destination);
    let mut staging = Staging::default();
    let received = receive_results(destination, (&mut merger, &mut staging), from, report);
    staging.finish(destination);
    // The files that arrived before an error stay, so they are dated and reported too.
    let fetched = merger.finish(report);
    received.map(|()| fetched)
}

fn receive_results(
    destination: &Destination,
    (merger, staging): (&mut Merger<'_>, &mut Staging),
    from: impl Read,
    report: &mut Report,
) -> io::Result<()> {
    let mut from = SyncStreamReader::new(from)?;

    loop {
        let (file, is_deleted) = match from.next()? {
            Part::File(file) if files::validated_file_type(&file)? != FileType::Directory => (file, false),
            Part::Deleted(file) if is_below(&file.path) => (file, true),
            Part::Modified(path) => {
                merger.note_change_by_job(path);
                continue;
            }
            Part::Done(_) => return Ok(()),
            _ => return Err(protocol_error("received an unexpected message")),
        };

        let path = as_path(&file.path);
        if !destination.paths.iter().any(|asked| pattern::matches_path_or_parent(asked, path)) {
            return Err(protocol_error(&format!("the worker sent {}, which was not requested", shown(path))));
        }

        let stored = match (check_result(destination, &file), is_deleted) {
            (checked, true) => checked.and_then(|()| merger.delete(&file)),
            (checked, false) => match checked.and_then(|()| staging.path_for(&mut merger.tree, &file.path)) {
                Ok(new) => receive_result(&file, &new, &mut from, report)?
                    .map_or(Ok(()), |hash| merger.merge(&file, hash, &new)),
                Err(error) => from.read_content(|_| Ok(())).and(Err(error)),
            },
        };
        if let Err(error) = stored {
            report.record_failure(path, error_message(&error));
        }
    }
}

/// Fails if a requested file must not be fetched.
fn check_result(destination: &Destination, file: &ProjectFile) -> io::Result<()> {
    // Git runs commands named in its configuration, so protect `.git`. Some file systems ignore case.
    if as_path(&file.path).iter().any(|name| name.eq_ignore_ascii_case(".git")) {
        return Err(io::Error::other("refusing to write a fetched file into .git"));
    }
    if destination.may_have_leftovers && file.hash.is_empty() && file.unchanged_since.is_some() {
        return Err(io::Error::other("was left by an earlier job; pass this --fetch to the lease's first upload too"));
    }
    Ok(())
}

/// The place in which each file is received before it is merged.
#[derive(Default)]
struct Staging {
    current: Option<StagingDirectory>,
    /// The existing directories that have received files, each with its earlier modification time.
    parents: HashMap<Vec<u8>, SystemTime>,
}

impl Staging {
    /// Returns an unused temporary path in the nearest existing parent of a file that is being fetched. Missing parents
    /// are not created yet, because the user may have deleted them.
    fn path_for(&mut self, tree: &mut ProjectTree, path: &[u8]) -> io::Result<PathBuf> {
        // A directory cannot have been replaced while it holds the staging directory, so it needs no second check.
        let parent = tree.path(parent_of(path).unwrap_or_default());
        let stage = match self.current.take() {
            Some(stage) if stage.0.parent() == Some(&parent) => stage,
            previous => self.stage_near(tree, path, previous)?,
        };

        let new = self.current.insert(stage).0.join("new");
        ignore_not_found(fs::remove_file(&new)).map(|()| new)
    }

    /// Returns a staging directory in the nearest existing parent of `path`, which may be the `previous` one.
    fn stage_near(
        &mut self,
        tree: &mut ProjectTree,
        path: &[u8],
        previous: Option<StagingDirectory>,
    ) -> io::Result<StagingDirectory> {
        let mut parents = std::iter::successors(parent_of(path), |directory| parent_of(directory));
        let existing =
            parents.find_map(|parent| Some((parent, tree.metadata(parent).ok()?.filter(fs::Metadata::is_dir)?)));
        if let Some((parent, found)) = &existing {
            self.parents.entry(parent.to_vec()).or_insert(found.modified()?);
        }
        let parent = tree.path(existing.map(|(parent, _)| parent).unwrap_or_default());

        let reusable = previous.filter(|stage| stage.0.parent() == Some(&parent));
        reusable.map_or_else(|| StagingDirectory::create(&parent, false), Ok)
    }

    /// Removes the staging directory. A directory that was fetched only in part gets its earlier time back, because it
    /// may be a target of `make`.
    fn finish(self, destination: &Destination) {
        drop(self.current);
        for (parent, time) in self.parents {
            if !destination.paths.iter().any(|asked| pattern::matches_path_or_parent(asked, as_path(&parent))) {
                // Only its owner may set a directory's time.
                let _ = dates::set_time(&destination.top.join(as_path(&parent)), Some(time));
            }
        }
    }
}

/// Reads one of a job's result files from the stream, writes it to the temporary path `new`, and returns its hash.
/// Returns `None` if the file arrived incomplete or is a symlink that leads out of the project.
fn receive_result(
    file: &ProjectFile,
    new: &Path,
    from: &mut SyncStreamReader<impl Read>,
    report: &mut Report,
) -> io::Result<Option<ContentHash>> {
    let path = as_path(&file.path);
    let with_context = |error: io::Error| with_path(path, &error);
    if crate::os::file_type(file.mode) != FileType::Symlink {
        return files::receive(from, &files::create_file(new, file.mode).map_err(with_context)?, path);
    }

    let Some(target) = from.read_link_target()? else { return Ok(None) };
    if !stays_inside_project(path, as_path(&target)) {
        let target = shown(as_path(&target));
        report.warn(path, format_args!("is a link to {target}, outside the project, and is left out"));
        return Ok(None);
    }
    std::os::unix::fs::symlink(as_path(&target), new).map_err(with_context)?;
    Ok(Some(finalize_content_hash(blake3::Hasher::new().update(&target))))
}

/// Returns `true` if a symlink's target is inside the project. `..` is only allowed at the start of the target, where
/// the directories are known not to be symlinks.
fn stays_inside_project(link: &Path, target: &Path) -> bool {
    let parts: Vec<_> = target.components().filter(|part| *part != Component::CurDir).collect();
    let up = parts.iter().take_while(|part| **part == Component::ParentDir).count();
    let is_name = |part: &Component<'_>| matches!(part, Component::Normal(name) if !name.eq_ignore_ascii_case(".git"));
    up < link.iter().count() && parts[up..].iter().all(is_name)
}
