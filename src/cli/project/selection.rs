//! Selects the files of a project: those that git sees or would see, without those that `.remudaignore` excludes.
//!
//! # Invariants
//!
//! * A file that git ignores, or one in `.git`, is selected only if a `!` line names it or an ignored parent literally.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use remuda_daemon::files;
use remuda_transfer::project::{FILES_MAX, GitRules, Rules, is_in_git_directory};
use remuda_transfer::{as_path, is_below, shown};
use remuda_wire::agent::v1::{IgnoreFile, ProjectDone};

use super::Project;
use super::git::{self, WorkTreeFiles};
use crate::error::Failure;

/// The name of Remuda's ignore files, which use `.gitignore` syntax.
const IGNORE_FILE: &str = ".remudaignore";
/// The maximum total size in bytes of all `.remudaignore` files and git's local exclude patterns. They are sent to the
/// worker in one message.
const MAX_IGNORE_PATTERN_BYTES: usize = 1 << 20;

/// A file name that only a pattern for all names matches.
const UNUSED_NAME: &str = "0remuda0";

/// The files of a project, with the rules that exclude the others.
pub(super) struct Selection<'a> {
    top: &'a Path,
    pub(super) files: WorkTreeFiles,
    pub(super) rules: Rules,
    /// The rules in the form in which they are sent to the worker.
    pub(super) ignored: ProjectDone,
}

impl<'a> Selection<'a> {
    pub(super) fn of(project: &'a Project) -> Result<Self, Failure> {
        let top = &project.top;
        let mut selection =
            Self { top, files: WorkTreeFiles::default(), rules: Rules::default(), ignored: ProjectDone::default() };
        match &project.entries {
            Some(entries) => entries.iter().try_for_each(|entry| selection.walk(entry.into(), None))?,
            None => selection.add_unignored_and_named_files(project)?,
        }

        let Self { files, rules, ignored, .. } = &mut selection;
        // A `!` line must not mix the real repository, which may hold credentials, into the job's.
        files
            .paths
            .retain(|path| !(rules.excludes(as_path(path), false) || project.sends_git && is_in_git_directory(path)));
        files.paths.extend((!project.work_dir.is_empty()).then(|| project.work_dir.clone().into_bytes()));
        files.paths.sort_unstable();
        files.paths.dedup();

        let pattern_bytes = ignored.excludes.len() + ignored.ignore_files.iter().map(|it| it.text.len()).sum::<usize>();
        if pattern_bytes > MAX_IGNORE_PATTERN_BYTES {
            return Err(Failure::usage(format!("the patterns of {IGNORE_FILE} and git's excludes exceed 1 MiB")));
        }
        selection.check_count().map(|()| selection)
    }

    fn add_unignored_and_named_files(&mut self, project: &Project) -> Result<(), Failure> {
        self.ignored.git = true;
        self.ignored.excludes = match project.has_git {
            true => git::exclude_patterns(self.top)?,
            false => GitRules::global_file().and_then(|file| files::read(&file).ok()).unwrap_or_default(),
        };
        let mut git = GitRules::new(self.top, &self.ignored.excludes);
        if project.has_git {
            self.files = git::list_files(self.top, Vec::new())?;
        } else {
            // A directory that ignores all of its own contents, as some build directories do, was named to send them.
            let ignores_all = git.ignores(Path::new(".gitignore"), false) && git.ignores(Path::new(UNUSED_NAME), true);
            self.walk(PathBuf::new(), Some(&mut git))?;
            if ignores_all && self.files.paths.is_empty() {
                self.walk(PathBuf::new(), None)?;
            }
        }

        // The ignore files apply even if git ignores them.
        let parents: HashSet<_> = self.files.paths.iter().filter_map(|path| as_path(path).parent()).collect();
        let parents = parents.into_iter().chain([Path::new(&project.work_dir)]).flat_map(Path::ancestors);
        for directory in parents.map(Path::to_owned).collect::<BTreeSet<_>>() {
            self.read_rules(&directory)?;
        }

        for file in self.ignored.ignore_files.clone() {
            for name in file.text.lines().filter_map(|line| line.strip_prefix('!')).map(str::trim_end) {
                let path = as_path(&file.folder).join(name.trim_matches('/').replace('\\', ""));
                let bytes = path.as_os_str().as_bytes();
                let Some(found) = self.top.join(&path).symlink_metadata().ok().filter(|_| is_below(bytes)) else {
                    continue;
                };
                let is_named = match found.is_dir() {
                    true => is_in_git_directory(bytes) || self.is_ignored_directory(&path, &mut git)?,
                    false => !name.ends_with('/'),
                };
                if is_named {
                    path.ancestors().skip(1).try_for_each(|directory| self.read_rules(directory))?;
                    self.walk(path, None)?;
                }
            }
        }
        Ok(())
    }

    /// Returns `true` if git ignores a directory, or all of its contents as with `data/*`. Fails if it also has visible
    /// files that are not ignored, because a line that names it could then mean only those.
    fn is_ignored_directory(&self, path: &Path, git: &mut GitRules) -> Result<bool, Failure> {
        if git.ignores(path, true) {
            return Ok(true);
        } else if !git.ignores(&path.join(UNUSED_NAME), false) || git.ignores(&path.with_file_name(UNUSED_NAME), false)
        {
            return Ok(false);
        }

        let mut inside = self.files.paths.iter().map(|file| as_path(file)).filter(|file| file.starts_with(path));
        if inside
            .any(|file| !file.file_name().unwrap_or_default().as_bytes().starts_with(b".") && !git.ignores(file, false))
        {
            let path = shown(path);
            return Err(Failure::usage(format!(
                "{IGNORE_FILE} names {path}, in which git ignores all but some files: name the ignored files to send, or \
                 end the line with `/*` to send only the others"
            )));
        }
        Ok(true)
    }

    /// Adds a file, or the files and empty directories below a directory, without any `.git` below it. With `git`, this
    /// leaves out what git would ignore, and lets git list the repositories that it finds.
    fn walk(&mut self, start: PathBuf, mut git: Option<&mut GitRules>) -> Result<(), Failure> {
        let is_directory = self.top.join(&start).symlink_metadata().is_ok_and(|found| found.is_dir());
        let mut pending = vec![(start, is_directory)];
        while let Some((path, is_directory)) = pending.pop() {
            let place = self.top.join(&path);
            let is_excluded = self.rules.excludes(&path, is_directory);
            if git.as_mut().is_some_and(|git| git.ignores(&path, is_directory))
                || is_excluded && !(is_directory && self.rules.has_exceptions())
            {
                continue;
            } else if !is_directory {
                self.files.paths.push(path.into_os_string().into_vec());
                continue;
            } else if git.is_some() && path != Path::new("") && git::is_checked_out(&place) {
                let prefix = [path.as_os_str().as_bytes(), b"/"].concat();
                self.files.paths.extend(git::list_files(self.top, prefix)?.paths);
                continue;
            }

            let entries = match fs::read_dir(&place).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
                Ok(entries) => entries,
                Err(error) if is_excluded || error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(Failure::other(format!("{}: {error}", shown(&place)))),
            };
            if entries.is_empty() && !is_excluded && path != Path::new("") {
                self.files.paths.push(path.as_os_str().as_bytes().to_vec());
            }
            self.read_rules(&path)?;
            for entry in entries.iter().filter(|entry| entry.file_name() != ".git") {
                pending.push((path.join(entry.file_name()), entry.file_type().is_ok_and(|kind| kind.is_dir())));
            }
            self.check_count()?;
        }
        Ok(())
    }

    fn check_count(&self) -> Result<(), Failure> {
        if self.files.paths.len() <= FILES_MAX {
            return Ok(());
        }
        let top = shown(self.top);
        Err(Failure::usage(format!("{top} has more than {FILES_MAX} files: exclude some with {IGNORE_FILE}")))
    }

    /// Adds the patterns in a directory's `.remudaignore`. Does nothing if the file is absent or was already read. An
    /// invalid file is an error, because it may be meant to exclude secrets.
    fn read_rules(&mut self, directory: &Path) -> Result<(), Failure> {
        let name = directory.join(IGNORE_FILE);
        let bytes = directory.as_os_str().as_bytes();
        let file = self.top.join(&name);
        if !file.is_file() || self.ignored.ignore_files.iter().any(|known| known.folder == bytes) {
            return Ok(());
        }
        let text = files::read(&file).map_err(|error| Failure::usage(format!("{}: {error}", shown(&name))))?;
        if text.contains('\0') {
            return Err(Failure::usage(format!("{}: must be UTF-8, but appears to be UTF-16 or binary", shown(&name))));
        }

        // Carriage returns can be the only line ends. As part of a pattern, they would silently exclude nothing.
        let text = if text.trim_end().contains('\n') { text } else { text.replace('\r', "\n") };
        if let Some((line, why)) = self.rules.add(directory, &text).first() {
            return Err(Failure::usage(format!("{}:{line}: {why}", shown(&name))));
        }
        self.ignored.ignore_files.push(IgnoreFile { folder: bytes.to_vec(), text });
        Ok(())
    }
}
