//! The client's side of `--fetch`, which writes a job's results into the local project.
//!
//! The job controls what is sent, so none of it is trusted.
//!
//! # Invariants
//!
//! * Only requested paths are written, never inside `.git` and never through a symlink.
//! * A received symlink never points outside the project.
//! * A file is either replaced completely or left unchanged. `merge.rs` decides which.

use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use remuda_wire::agent::v1::ProjectFile;
use remuda_wire::agent::v1::project_part::Part;
use rustix::fs::FileType;

use super::files::{self, ProjectTree, parent_of};
use super::index::{ContentHash, finalize_content_hash};
use super::merge::{Destination, Merger};
use super::protocol_error;
use super::stream::SyncStreamReader;
use crate::stage::StagingDirectory;
use crate::{Report, as_path, error_message, pattern, shown, with_path};

/// The files to fetch from a worker after a job, and the local directory to put them in.
#[derive(Debug, Clone)]
pub struct Wanted {
    /// The local directory that corresponds to the job's working directory.
    pub top: PathBuf,
    /// The paths and patterns to fetch, relative to `top`.
    pub paths: Vec<PathBuf>,
    /// The time on this machine at which the job started. Local files modified since then are not replaced.
    pub since: SystemTime,
    /// The suffix to append to a fetched file's name, so that it does not overwrite a local file that was modified
    /// during the job.
    pub suffix: String,
}

/// Works like [`fetch_into`], for a directory about which nothing else is known.
///
/// # Errors
///
/// Fails in the same cases as [`fetch_into`].
pub fn fetch(wanted: &Wanted, from: impl Read, report: &mut Report) -> io::Result<Vec<PathBuf>> {
    fetch_into(wanted, &Destination::default(), from, report)
}

/// Receives a job's result files from the worker and writes them into the local project directory. Returns the paths of
/// the files that were created or changed. A file that cannot be written is reported and skipped.
///
/// # Errors
///
/// Fails if the stream is truncated or contains a file that was not requested, or if the disk is full.
pub fn fetch_into(
    wanted: &Wanted,
    destination: &Destination,
    from: impl Read,
    report: &mut Report,
) -> io::Result<Vec<PathBuf>> {
    let mut merger = Merger::new(wanted, destination);
    let received = receive_results(wanted, &mut merger, from, report);
    // The files that arrived before an error stay, so they are recorded and reported too.
    let written = merger.finish(report);
    received.map(|()| written)
}

fn receive_results(wanted: &Wanted, merger: &mut Merger<'_>, from: impl Read, report: &mut Report) -> io::Result<()> {
    let mut from = SyncStreamReader::new(from)?;
    let mut tree = ProjectTree::new(&wanted.top);

    loop {
        let file = match from.next()? {
            Part::File(file) => file,
            Part::Done(_) => return Ok(()),
            _ => return Err(protocol_error("received an unexpected message")),
        };

        let kind = files::validated_file_type(&file)?;
        let path = as_path(&file.path);
        if kind == FileType::Directory || !wanted.paths.iter().any(|asked| pattern::matches_path_or_parent(asked, path))
        {
            return Err(protocol_error(&format!("the worker sent {}, which was not requested", shown(path))));
        }

        let stage = match create_staging_directory(&mut tree, &file.path) {
            Ok(stage) => stage,
            Err(error) => {
                report.record_failure(path, error_message(&error));
                from.read_content(|_| Ok(()))?;
                continue;
            }
        };

        let new = stage.0.join("new");
        let Some(hash) = receive_result(&file, &new, &mut from, report)? else { continue };
        if let Err(error) = merger.merge(&mut tree, &file, hash, &new) {
            report.record_failure(path, error_message(&error));
        }
    }
}

/// Creates a temporary staging directory in the nearest existing parent of a file that is being fetched. Missing
/// parents are not created yet, because the user may have deleted them.
fn create_staging_directory(tree: &mut ProjectTree, path: &[u8]) -> io::Result<StagingDirectory> {
    // Git runs commands named in its configuration, so protect `.git`. Some file systems ignore case.
    if as_path(path).iter().any(|name| name.eq_ignore_ascii_case(".git")) {
        return Err(io::Error::other("refusing to write a fetched file into .git"));
    }

    let mut parents = std::iter::successors(parent_of(path), |directory| parent_of(directory));
    let existing = parents.find(|parent| matches!(tree.metadata(parent), Ok(Some(found)) if found.is_dir()));
    StagingDirectory::create(&tree.path(existing.unwrap_or_default()), false)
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
