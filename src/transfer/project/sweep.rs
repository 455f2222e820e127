//! Removes the files in a job's working directory that are neither in the project nor ignored by git. This happens at
//! the end of the first project sync of each lease. As with `git clean -d`, ignored directories such as `target/` and
//! `node_modules/` are kept, except for what the job's `--fetch` matches.
//!
//! The worker makes this decision, not the client, because tools put a `.gitignore` in directories that only the worker
//! has, such as `.venv`.
//!
//! # Invariants
//!
//! * In a project directory, only a `.gitignore` that belongs to the project applies, so one left by a job protects
//!   nothing. In other directories, a `.gitignore` applies if it is itself kept.
//! * Products are never kept without a file on which they may rely, such as the dependency list that a compiler writes.
//! * No pattern protects the `.git` of a project directory, so a job's hooks and settings never reach the next job.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use remuda_wire::agent::v1::{ProjectDone, ProjectOutcome};

use super::files::{self, is_in_git_directory};
use super::index::HashedFiles;
use super::rules::{GitRules, Rules};
use super::shorten_path_list;
use crate::{as_path, pattern, stage, with_path};

/// The maximum depth to which directories left by a job are inspected. Deeper ones are removed entirely.
const MAX_SWEEP_DEPTH: usize = 64;
/// The file in which a job reports its outcome to the agent (see `host::OUTCOME_FILE`).
const OUTCOME_FILE: &[u8] = b".remuda-outcome";

struct StrayFileSweep<'a> {
    top: &'a Path,
    files: &'a HashedFiles,
    /// The directories that contain project files.
    project_directories: HashSet<&'a [u8]>,
    rules: Rules,
    /// Git's ignore patterns, or `None` if they keep nothing.
    git: Option<GitRules>,
    outcome: ProjectOutcome,
    /// The modification time and path of each file that has been removed.
    removed: Vec<(SystemTime, Vec<u8>)>,
}

/// The effects of a sweep.
pub(super) struct Swept {
    pub(super) outcome: ProjectOutcome,
    /// Whether everything has to be built again.
    pub(super) needs_rebuild: bool,
    /// The paths at which results were removed.
    pub(super) results: Vec<Vec<u8>>,
}

/// Removes everything below `root` that is neither one of `files` nor kept by `request`. `is_reused` says whether the
/// directory is an earlier job's.
pub(super) fn remove_stray_files(
    root: &Path,
    files: &HashedFiles,
    request: &ProjectDone,
    is_reused: bool,
) -> io::Result<Swept> {
    let mut sweep = StrayFileSweep {
        top: &fs::canonicalize(root)?,
        files,
        project_directories: files::directories_of(files.keys()),
        rules: Rules::default(),
        git: None,
        outcome: ProjectOutcome::default(),
        removed: Vec::new(),
    };
    // There are no rules yet, so nothing protects an earlier job's results.
    request.results.iter().try_for_each(|pattern| sweep.sweep_matches(as_path(pattern)))?;
    let (times, results): (Vec<_>, _) = sweep.removed.drain(..).unzip();
    sweep.outcome = ProjectOutcome::default();

    for file in &request.ignore_files {
        sweep.rules.add(as_path(&file.folder), &file.text);
    }
    sweep.git = request.git.then(|| GitRules::new(root, &request.excludes));
    sweep.sweep_directory(b"", 0)?;

    let ProjectOutcome { removed_directories, mut kept, mut unignored } = std::mem::take(&mut sweep.outcome);
    let stray = sweep.removed.drain(..).min().filter(|_| is_reused);
    if let Some((_, path)) = stray.clone().filter(|_| !kept.is_empty()) {
        (sweep.rules, sweep.git) = (Rules::default(), None);
        sweep.sweep_directory(b"", 0)?;
        (kept, unignored) = (Vec::new(), path);
    }

    let kept_places = kept.iter().map(|path| root.join(as_path(path))).collect();
    let needs_rebuild =
        stray.is_some() || times.into_iter().min().is_some_and(|time| has_stamp_since(kept_places, time));
    let (removed_directories, kept) = (shorten_path_list(removed_directories), shorten_path_list(kept));
    Ok(Swept { outcome: ProjectOutcome { removed_directories, kept, unignored }, needs_rebuild, results })
}

/// Returns `true` if an empty file at or below these paths is no older than `time`. It may be the stamp of a step that
/// wrote a file at that time, and would then keep `make` from writing that file again.
fn has_stamp_since(mut pending: Vec<PathBuf>, time: SystemTime) -> bool {
    while let Some(path) = pending.pop() {
        match path.symlink_metadata() {
            Ok(found) if found.is_dir() => {
                pending.extend(fs::read_dir(path).into_iter().flatten().flatten().map(|it| it.path()))
            }
            Ok(found) if found.is_file() && found.len() == 0 && found.modified().is_ok_and(|it| it >= time) => {
                return true;
            }
            _ => {}
        }
    }
    false
}

impl StrayFileSweep<'_> {
    /// Sweeps the paths that match a pattern, and the targets of those that are symlinks. Nothing outside the working
    /// directory is touched.
    fn sweep_matches(&mut self, pattern: &Path) -> io::Result<()> {
        for found in pattern::expand_glob(&self.top.join(pattern)) {
            let link = found.parent().zip(found.file_name());
            let link = link.and_then(|(parent, name)| Some(fs::canonicalize(parent).ok()?.join(name)));
            for place in fs::canonicalize(&found).ok().into_iter().chain(link.filter(|link| link.is_symlink())) {
                if let Ok(path) = place.strip_prefix(self.top) {
                    self.sweep_entry(path.as_os_str().as_bytes().to_vec(), place.symlink_metadata()?.is_dir(), 0)?;
                }
            }
        }
        Ok(())
    }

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

        let ignore_file = within(b".gitignore");
        if entries.iter().any(|entry| entry.file_name() == ".gitignore")
            && !self.files.contains_key(&ignore_file)
            && (depth == 0 || !self.is_ignored(as_path(&ignore_file), false))
            && let Some(git) = &mut self.git
        {
            git.disable(as_path(directory));
        }

        entries.iter().try_for_each(|entry| {
            let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
            self.sweep_entry(within(entry.file_name().as_bytes()), is_directory, depth)
        })
    }

    /// Removes a file or directory, except for what is in the project or ignored. `depth` is the number of levels that
    /// its parent lies below the nearest directory with project files.
    fn sweep_entry(&mut self, path: Vec<u8>, is_directory: bool, depth: usize) -> io::Result<()> {
        if self.files.contains_key(&path) || self.project_directories.contains(&path[..]) {
            return if is_directory { self.sweep_directory(&path, 0) } else { Ok(()) };
        }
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
        } else if is_directory && depth < MAX_SWEEP_DEPTH {
            self.sweep_directory(&path, depth + 1)?;
            // The directory stays if anything in it was kept.
            fs::remove_dir(&place).is_err()
        } else {
            let time = place.symlink_metadata().and_then(|found| found.modified()).unwrap_or(SystemTime::UNIX_EPOCH);
            self.removed.push((time, path.clone()));
            remove().map(|()| false)?
        };

        if depth == 0 && is_kept {
            self.outcome.kept.push(path);
        } else if depth == 0 && is_directory {
            self.outcome.removed_directories.push(path);
        }
        Ok(())
    }

    fn is_ignored(&mut self, path: &Path, is_directory: bool) -> bool {
        self.rules.excludes(path, is_directory) || self.git.as_mut().is_some_and(|git| git.ignores(path, is_directory))
    }
}
