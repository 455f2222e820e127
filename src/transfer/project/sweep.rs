//! Removes the files in a job's working directory that are neither in the project nor ignored by git. This happens at
//! the end of the first project sync of each lease. As with `git clean -d`, ignored directories such as `target/` and
//! `node_modules/` are kept.
//!
//! The worker makes this decision, not the client, because tools put a `.gitignore` in directories that only the worker
//! has, such as `.venv`.
//!
//! # Invariants
//!
//! * In a project directory, only a `.gitignore` that belongs to the project applies, so one left by a job protects
//!   nothing. In other directories, a `.gitignore` applies if it is itself kept.
//! * A directory that has left the project is removed with its ignored files, unless it is ignored itself. Otherwise,
//!   Python would still import a deleted package whose directory holds only `__pycache__`.
//! * No pattern protects the `.git` of a project directory, so a job's hooks and settings never reach the next job.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use ignore::gitignore::Gitignore;
use remuda_wire::agent::v1::{ProjectDone, ProjectOutcome};

use super::files::{self, is_in_git_directory};
use super::index::HashedFiles;
use super::rules::{Rules, parse_ignore_file};
use super::shorten_path_list;
use crate::{as_path, stage, with_path};

/// The maximum depth to which directories left by a job are inspected. Deeper ones are removed entirely.
const MAX_SWEEP_DEPTH: usize = 64;
/// The size of the largest `.gitignore` that is read.
const MAX_IGNORE_FILE_BYTES: u64 = 1 << 20;
/// The file in which a job reports its outcome to the agent (see `host::OUTCOME_FILE`).
const OUTCOME_FILE: &[u8] = b".remuda-outcome";

/// Ignore patterns that are parsed on first use, since most directories contain only project files.
type LazyIgnorePatterns = LazyCell<Gitignore, Box<dyn FnOnce() -> Gitignore>>;

struct StrayFileSweep<'a> {
    top: &'a Path,
    files: &'a HashedFiles,
    /// The directories that contain project files.
    project_directories: HashSet<&'a [u8]>,
    /// The directories that may have lost their last project file since the previous sync.
    former_directories: HashSet<&'a [u8]>,
    rules: Rules,
    uses_gitignore: bool,
    /// The git ignore patterns that apply to the current directory, each with its own directory, in increasing order of
    /// precedence.
    git: Vec<(PathBuf, LazyIgnorePatterns)>,
    outcome: ProjectOutcome,
}

/// Removes everything below `root` that is neither one of `files` nor ignored, and returns what it removed and kept.
/// `former_files` are the paths of the previous sync that a job or the user has since removed.
pub(super) fn remove_stray_files(
    root: &Path,
    files: &HashedFiles,
    former_files: &[Vec<u8>],
    ignored: &ProjectDone,
) -> io::Result<ProjectOutcome> {
    let mut rules = Rules::default();
    for file in &ignored.ignore_files {
        rules.add(as_path(&file.folder), &file.text);
    }
    let excludes = ignored.excludes.clone();
    let git = vec![(PathBuf::new(), LazyIgnorePatterns::new(Box::new(move || parse_ignore_file(&excludes).0)))];

    let mut sweep = StrayFileSweep {
        top: root,
        files,
        project_directories: files::directories_of(files.keys()),
        former_directories: files::directories_of(former_files.iter()),
        rules,
        uses_gitignore: ignored.git,
        git,
        outcome: ProjectOutcome::default(),
    };
    sweep.sweep_directory(b"", 0)?;
    Ok(ProjectOutcome {
        removed_directories: shorten_path_list(sweep.outcome.removed_directories),
        kept: shorten_path_list(sweep.outcome.kept),
    })
}

impl StrayFileSweep<'_> {
    /// Removes the entries of one directory that are neither project files nor ignored. `depth` is the number of levels
    /// that it lies below the nearest directory with project files.
    fn sweep_directory(&mut self, directory: &[u8], depth: usize) -> io::Result<()> {
        let place = self.top.join(as_path(directory));
        let within = |name: &[u8]| if directory.is_empty() { name.to_vec() } else { [directory, b"/", name].concat() };

        if depth == 0
            && let Ok(found) = fs::symlink_metadata(&place)
        {
            files::restore_owner(&place, &found);
        }
        stage::grant_owner_access(&place);
        let entries = fs::read_dir(&place).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let entries = entries.map_err(|error| with_path(as_path(directory), &error))?;

        let ignore_file = place.join(".gitignore");
        let before = self.git.len();
        let applies = depth > 0 || self.files.contains_key(&within(b".gitignore"));
        if applies && entries.iter().any(|entry| entry.file_name() == ".gitignore") {
            self.git.push((
                as_path(directory).to_owned(),
                LazyIgnorePatterns::new(Box::new(move || read_gitignore(&ignore_file))),
            ));
            if depth > 0 && !self.is_ignored(as_path(&within(b".gitignore")), false) {
                self.git.truncate(before);
            }
        }

        for entry in entries {
            let name = entry.file_name();
            let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
            let path = within(name.as_bytes());
            if self.files.contains_key(&path) || self.project_directories.contains(&path[..]) {
                if is_directory {
                    self.sweep_directory(&path, 0)?;
                }
            } else {
                self.sweep_stray_entry(path, is_directory, depth)?;
            }
        }

        self.git.truncate(before);
        Ok(())
    }

    /// Removes a file or directory on the worker that is not part of the project, but keeps anything that an ignore
    /// pattern matches. `depth` is the number of levels that its parent lies below the nearest directory with project
    /// files.
    fn sweep_stray_entry(&mut self, path: Vec<u8>, is_directory: bool, depth: usize) -> io::Result<()> {
        let place = self.top.join(as_path(&path));
        let remove = || stage::remove_recursively(&place).map_err(|error| with_path(as_path(&path), &error));

        if depth == 0 && is_in_git_directory(&path) {
            return remove();
        }
        if path == OUTCOME_FILE || place.file_name().is_some_and(stage::is_staging_name) {
            return Ok(());
        }

        let is_kept = if self.is_ignored(as_path(&path), is_directory) {
            true
        } else if is_directory && depth < MAX_SWEEP_DEPTH && !self.former_directories.contains(&path[..]) {
            self.sweep_directory(&path, depth + 1)?;
            // The directory stays if anything in it was kept.
            fs::remove_dir(&place).is_err()
        } else {
            remove().map(|()| false)?
        };

        if depth == 0 && is_kept {
            self.outcome.kept.push(path);
        } else if depth == 0 && is_directory {
            self.outcome.removed_directories.push(path);
        }
        Ok(())
    }

    fn is_ignored(&self, path: &Path, is_directory: bool) -> bool {
        let by_git = || {
            let mut ancestors = path.ancestors().filter(|ancestor| !ancestor.as_os_str().is_empty());
            ancestors.any(|ancestor| self.git_ignores(ancestor, is_directory || ancestor != path))
        };
        self.rules.ignore(path, is_directory).unwrap_or_else(|| self.uses_gitignore && by_git())
    }

    /// Returns `true` if git's patterns ignore this exact path, without considering its parents.
    fn git_ignores(&self, path: &Path, is_directory: bool) -> bool {
        let last_match = self.git.iter().rev().find_map(|(directory, patterns)| {
            let rest = path.strip_prefix(directory).ok().filter(|rest| !rest.as_os_str().is_empty())?;
            Some(patterns.matched(rest, is_directory)).filter(|found| !found.is_none())
        });
        last_match.is_some_and(|found| found.is_ignore())
    }
}

/// Parses a `.gitignore`. Like git, this does not follow a symlink and skips invalid lines.
fn read_gitignore(file: &Path) -> Gitignore {
    parse_ignore_file(&String::from_utf8_lossy(&files::read_if_regular(file, MAX_IGNORE_FILE_BYTES))).0
}
