//! Determines which local files `remuda run .` uploads to a worker.
//!
//! These are the tracked and untracked files that git sees in the whole work tree, in their current state on disk.
//! `.remudaignore` can exclude more files or include ignored ones. Outside a git repository, all files are uploaded.
//! With `--git`, `repository.rs` adds a `.git` for the job. The upload itself is in `commands/copy/project.rs`.
//!
//! # Invariants
//!
//! * If the directory is in a git repository but git cannot be run, nothing is uploaded, because ignored files may be
//!   secret.

mod git;
mod key;
mod repository;
mod snapshot;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Component, Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use remuda_daemon::atomic_file::Durability;
use remuda_daemon::files;
use remuda_transfer::project::{FILES_MAX, Rules, Source, is_in_git_directory, reject_if_too_broad};
use remuda_transfer::shown;
use remuda_wire::agent::v1::{IgnoreFile, ProjectDone};

use crate::error::Failure;
use crate::output::streams::print_note;
use crate::state::atomic_file;
pub(crate) use git::list_committed;
use repository::Store;
pub(crate) use snapshot::Snapshot;

/// The name of Remuda's ignore files, which use `.gitignore` syntax.
const IGNORE_FILE: &str = ".remudaignore";
/// The maximum total size in bytes of all `.remudaignore` files and git's local exclude patterns. They are sent to the
/// worker in one message.
const MAX_IGNORE_PATTERN_BYTES: usize = 1 << 20;

/// The project that contains a directory given on the command line.
#[derive(Debug, Clone)]
pub(crate) struct Project {
    /// The project's root directory.
    pub(crate) top: PathBuf,
    /// The directory that the user named, relative to the project root. Commands start there.
    pub(crate) work_dir: String,
    /// The value of the `job-key` label for this project's jobs. Workers keep their caches under this key.
    pub(crate) key: String,
    has_git: bool,
    /// Whether the project's root is the root of a git work tree.
    pub(crate) is_repository: bool,
    /// Whether the job gets a copy of the git repository.
    pub(crate) sends_git: bool,
    /// If set, only these paths in the root directory belong to the project.
    entries: Option<Vec<OsString>>,
}

/// A project's files, ready to be uploaded.
#[derive(Debug)]
pub(crate) struct Listing {
    pub(crate) source: Source,
    /// The cache directories that hold the generated `.git` files in `source`. They must stay open until the upload has
    /// ended, so that no other command deletes those files.
    _stores: Vec<Store>,
}

impl Project {
    pub(crate) fn find(given_path: &Path) -> Result<Self, Failure> {
        let invalid = |why: &dyn std::fmt::Display| Failure::usage(format!("{}: {why}", shown(given_path)));
        let directory = files::locate(given_path).map_err(|why| invalid(&why))?;
        let directory = fs::canonicalize(directory).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => invalid(&"no such directory; put the command after `--`"),
            _ => invalid(&error),
        })?;
        if !directory.is_dir() {
            return Err(invalid(&"not a directory; give the project's directory, and put the command after `--`"));
        }
        reject_if_too_broad(&directory).map_err(|why| invalid(&why))?;

        let tree = git::find_work_tree(&directory)?;
        // Some people keep their whole home directory in git, which should not count as the project.
        let top = tree.clone().filter(|top| reject_if_too_broad(top).is_ok()).unwrap_or_else(|| directory.clone());
        let within = directory.strip_prefix(&top).ok().and_then(Path::to_str);
        let within = within.ok_or_else(|| invalid(&"the working directory's path must be valid UTF-8"))?;

        let is_repository = tree.as_ref() == Some(&top);
        let remote = if is_repository { git::remote_url(&top)? } else { None };
        let key = remote
            .as_deref()
            .and_then(key::from_remote)
            .unwrap_or_else(|| key::from_directory(&top, &directory_id(&top)));

        Ok(Self {
            work_dir: within.to_owned(),
            key,
            top,
            has_git: tree.is_some(),
            is_repository,
            sends_git: false,
            entries: None,
        })
    }

    /// Includes the project's git repository in the upload, if it has one. Prints a note if local git commands would
    /// find a repository that the job will not get.
    pub(crate) fn with_git(self) -> Self {
        if !self.is_repository && git::is_below_repository(&self.top) {
            print_note(format_args!(
                "remuda: the job gets no git repository, because the one that contains {} ignores it or includes your \
                 home directory",
                shown(&self.top)
            ));
        }
        Self { sends_git: self.is_repository, ..self }
    }

    /// Creates a project from selected entries of a directory, without consulting git.
    pub(crate) fn from_entries(top: PathBuf, entries: Vec<OsString>) -> Self {
        Self {
            top,
            work_dir: String::new(),
            key: String::new(),
            has_git: false,
            is_repository: false,
            sends_git: false,
            entries: Some(entries),
        }
    }

    /// Returns the number that identifies this checkout's build products on a worker. It is never 0. A new clone at the
    /// same path gets another number, if the file system records when files were created.
    pub(crate) fn checkout_id(&self) -> u64 {
        let created = self.creation_time().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
        let hash = blake3::keyed_hash(directory_id(&self.top).as_bytes(), &created.as_nanos().to_le_bytes());
        u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes")).max(1)
    }

    /// Returns the time at which this checkout was made, or `None` if the file system does not record it.
    pub(crate) fn creation_time(&self) -> Option<SystemTime> {
        let root = if self.is_repository { self.top.join(".git") } else { self.top.clone() };
        fs::symlink_metadata(root).and_then(|found| found.created()).ok()
    }

    /// Returns `true` if this is a git clone in which nothing has been committed, merged or stashed.
    pub(crate) fn is_new_clone(&self) -> bool {
        self.has_git && git::is_new_clone(&self.top)
    }

    /// Fails if the directory that the user named is gone. An upload skips missing files, so it would send nothing.
    pub(crate) fn require_directory(&self) -> Result<(), Failure> {
        let directory = self.top.join(&self.work_dir);
        if directory.is_dir() {
            return Ok(());
        }
        Err(Failure::other(format!("cannot send {}: it has been moved or deleted", shown(&directory))))
    }

    /// Lists the paths of the files to upload, and returns them with the rules and patterns that exclude the others.
    fn list_paths(&self) -> Result<(git::WorkTreeFiles, Rules, ProjectDone), Failure> {
        let git::WorkTreeFiles { mut paths, repositories, empty_submodules } =
            if self.has_git { git::list_files(&self.top)? } else { git::WorkTreeFiles::default() };
        let mut ignored = ProjectDone { git: self.entries.is_none(), ..ProjectDone::default() };
        if self.has_git {
            ignored.excludes = git::exclude_patterns(&self.top)?;
        }

        let mut rules = Rules::default();
        let parents = paths.iter().filter_map(|path| as_path(path).parent());
        self.read_rules_up_to_root(parents.chain([Path::new(&self.work_dir)]), &mut rules, &mut ignored)?;

        if !self.has_git || rules.bring_any() {
            let mut found = self.walk(&mut rules, &mut ignored)?;
            self.drop_unintended_git_files(&mut found, &rules, &ignored);
            let parents = found.iter().filter_map(|path| as_path(path).parent());
            self.read_rules_up_to_root(parents, &mut rules, &mut ignored)?;
            paths.extend(found);
        }
        paths.retain(|path| rules.ignore(as_path(path), false) != Some(true));
        if self.sends_git {
            // A `!` pattern must not mix the real repository, which may hold credentials, into the job's.
            paths.retain(|path| !is_in_git_directory(path));
        }
        paths.extend((!self.work_dir.is_empty()).then(|| self.work_dir.clone().into_bytes()));
        paths.sort_unstable();
        paths.dedup();
        Ok((git::WorkTreeFiles { paths, repositories, empty_submodules }, rules, ignored))
    }

    /// Lists the files to upload.
    pub(crate) fn list_files(&self) -> Result<Listing, Failure> {
        self.require_directory()?;
        let (git::WorkTreeFiles { paths, repositories, empty_submodules }, rules, ignored) = self.list_paths()?;
        for submodule in empty_submodules {
            let name = shown(as_path(&submodule));
            print_note(format_args!("remuda: submodule {name} is not checked out, so it will be empty on the worker"));
        }

        if paths.len() > FILES_MAX {
            return Err(self.too_many_files_error());
        }
        if ignored.excludes.len() + ignored.ignore_files.iter().map(|file| file.text.len()).sum::<usize>()
            > MAX_IGNORE_PATTERN_BYTES
        {
            return Err(Failure::usage(format!("the patterns of {IGNORE_FILE} and git's excludes exceed 1 MiB")));
        }

        let cache = cache_directory();
        let index = index_file(&self.top);
        let key = cache.as_deref().and_then(signing_key).unwrap_or_else(rand::random);
        let mut source = Source {
            top: self.top.clone(),
            paths,
            external: HashMap::new(),
            list_committed: |_| HashSet::new(),
            id: directory_id(&self.top).as_bytes().to_vec(),
            checkout: self.checkout_id(),
            fetch_history: fetch_history_file(&self.top),
            key,
            index,
            ignored,
        };

        let mut stores = Vec::new();
        for prefix in repositories.iter().filter(|_| self.sends_git) {
            // Leave out the history of a submodule that `.remudaignore` excludes, either by name or file by file.
            let is_sent = has_path_with_prefix(&source.paths, prefix);
            if prefix.is_empty() || is_sent && rules.ignore(as_path(prefix), true) != Some(true) {
                stores.push(repository::add_repository(&mut source, prefix, cache.as_deref())?);
            }
        }
        Ok(Listing { source, _stores: stores })
    }

    fn too_many_files_error(&self) -> Failure {
        Failure::usage(format!("{} has more than {FILES_MAX} files: exclude some with {IGNORE_FILE}", shown(&self.top)))
    }

    /// Reads the ignore files in these directories and in their parents, even if git ignores those files.
    fn read_rules_up_to_root<'a>(
        &self,
        directories: impl Iterator<Item = &'a Path>,
        rules: &mut Rules,
        ignored: &mut ProjectDone,
    ) -> Result<(), Failure> {
        let distinct: HashSet<&Path> = directories.collect();
        let with_parents: BTreeSet<&Path> = distinct.into_iter().flat_map(Path::ancestors).collect();
        with_parents.into_iter().try_for_each(|directory| self.read_ignore_rules(directory, rules, ignored))
    }

    /// Drops the files in `.git` that a pattern such as `!config` matches by accident, as they may hold credentials. A
    /// file stays if its pattern names `.git`, or if the repository is included as a whole.
    fn drop_unintended_git_files(&self, paths: &mut Vec<Vec<u8>>, rules: &Rules, ignored: &ProjectDone) {
        let mut explicit = Rules::default();
        for file in &ignored.ignore_files {
            let lines: Vec<_> = file.text.lines().filter(|line| line.contains(".git")).collect();
            explicit.add(as_path(&file.folder), &lines.join("\n"));
        }

        paths.retain(|path| {
            let path = as_path(path);
            let Some(repository) = path.ancestors().skip(1).find(|parent| parent.ends_with(".git")) else {
                return true;
            };
            // `!*/` can include the directory without its files, so also check a file that every repository has.
            let is_whole =
                self.is_included(rules, repository, true) && self.is_included(rules, &repository.join("HEAD"), false);
            is_whole || explicit.ignore(path, self.top.join(path).is_dir()) == Some(false)
        });
    }

    /// Returns `true` if a path belongs to the project even though git has not listed it.
    fn is_included(&self, rules: &Rules, path: &Path, is_directory: bool) -> bool {
        rules.ignore(path, is_directory).map_or(!self.has_git, |ignored| !ignored)
    }

    /// Adds the patterns in a directory's `.remudaignore` to `rules`, and its text to `ignored`, which is sent to the
    /// worker. Does nothing if the file is absent or was already read. An invalid file is an error, because it may be
    /// meant to exclude secrets.
    fn read_ignore_rules(&self, directory: &Path, rules: &mut Rules, ignored: &mut ProjectDone) -> Result<(), Failure> {
        let name = directory.join(IGNORE_FILE);
        let bytes = directory.as_os_str().as_bytes();
        let file = self.top.join(&name);
        if !file.is_file() || ignored.ignore_files.iter().any(|known| known.folder == bytes) {
            return Ok(());
        }
        let text = files::read(&file).map_err(|error| Failure::usage(format!("{}: {error}", shown(&name))))?;
        if text.contains('\0') {
            return Err(Failure::usage(format!("{}: must be UTF-8, but appears to be UTF-16 or binary", shown(&name))));
        }

        // Carriage returns can be the only line ends. As part of a pattern, they would silently exclude nothing.
        let text = if text.trim_end().contains('\n') { text } else { text.replace('\r', "\n") };
        if let Some((line, why)) = rules.add(directory, &text).first() {
            return Err(Failure::usage(format!("{}:{line}: {why}", shown(&name))));
        }
        ignored.ignore_files.push(IgnoreFile { folder: bytes.to_vec(), text });
        Ok(())
    }

    /// Searches the project's directory tree for files and empty directories to upload. In a project without git,
    /// returns all that are not ignored. Otherwise git lists the files, and this returns only those that a `!` pattern
    /// in `.remudaignore` includes.
    fn walk(&self, rules: &mut Rules, ignored: &mut ProjectDone) -> Result<Vec<Vec<u8>>, Failure> {
        let mut found = Vec::new();
        let mut pending = vec![PathBuf::new()];

        while let Some(directory) = pending.pop() {
            let is_wanted = directory.as_os_str().is_empty() || self.is_included(rules, &directory, true);
            let entries =
                match fs::read_dir(self.top.join(&directory)).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
                    Ok(entries) => entries,
                    Err(error) if !is_wanted || error.kind() == io::ErrorKind::NotFound => continue,
                    Err(error) => return Err(Failure::other(format!("{}: {error}", shown(&self.top.join(directory))))),
                };

            if is_wanted && entries.iter().any(|entry| entry.file_name() == IGNORE_FILE) {
                self.read_ignore_rules(&directory, rules, ignored)?;
            }
            if is_wanted && entries.is_empty() && !directory.as_os_str().is_empty() {
                found.push(directory.as_os_str().as_bytes().to_vec());
            }

            for entry in &entries {
                let path = directory.join(entry.file_name());
                let overlaps =
                    |selected: &OsString| path.starts_with(selected) || Path::new(selected).starts_with(&path);
                if self.entries.as_ref().is_some_and(|selected| !selected.iter().any(overlaps)) {
                    continue;
                }

                let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
                if is_dir && (rules.bring_any() || self.is_included(rules, &path, true)) {
                    pending.push(path);
                } else if !is_dir && self.is_included(rules, &path, false) {
                    found.push(path.into_os_string().into_vec());
                }
            }

            if found.len() > FILES_MAX {
                return Err(self.too_many_files_error());
            }
        }
        Ok(found)
    }
}

/// Converts a `--fetch` path, given relative to the command's working directory, into a path relative to the project
/// root.
pub(crate) fn resolve_fetch_path(directory: &str, fetch_path: &Path) -> Result<PathBuf, Failure> {
    let invalid = |why: &str| Failure::usage(format!("--fetch {}: {why}", shown(fetch_path)));
    let mut path = PathBuf::from(directory);
    for part in fetch_path.components() {
        match part {
            Component::Normal(name) if name.eq_ignore_ascii_case(".git") => {
                return Err(invalid("cannot fetch files into .git"));
            }
            Component::Normal(name) if name != "~" => path.push(name),
            Component::CurDir => {}
            Component::ParentDir if path.pop() => {}
            _ => return Err(invalid("is outside the job's working directory: have the job copy it there")),
        }
    }
    Ok(path)
}

/// Lists the files that would be sent from the directory `top` now. The list is empty if it cannot be read.
pub(crate) fn list_project(top: &Path) -> Vec<Vec<u8>> {
    let listed = Project::find(top).and_then(|project| project.list_paths());
    listed.map(|(files, ..)| files.paths).unwrap_or_default()
}

/// Returns `true` if the cache of hashes shows that a project has been sent from the directory `top`.
pub(crate) fn was_sent(top: &Path) -> bool {
    index_file(top).is_some_and(|index| index.exists())
}

/// Returns a hash that uniquely identifies a directory of this user on this machine.
fn directory_id(top: &Path) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(crate::commands::worker::user_at_host().as_bytes())
        .update(b"\0")
        .update(top.as_os_str().as_bytes())
        .finalize()
}

/// Returns `true` if one of the sorted `paths` starts with `prefix`.
fn has_path_with_prefix(paths: &[Vec<u8>], prefix: &[u8]) -> bool {
    paths.get(paths.partition_point(|path| &path[..] < prefix)).is_some_and(|path| path.starts_with(prefix))
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Returns the directory that caches file hashes between runs, or `None` if it cannot be created.
fn cache_directory() -> Option<PathBuf> {
    let cache = remuda_wire::variables::read("XDG_CACHE_HOME").map(PathBuf::from).filter(|cache| cache.is_absolute());
    let cache = cache.or_else(|| Some(std::env::home_dir().filter(|home| home.is_absolute())?.join(".cache")))?;
    let directory = cache.join("remuda/projects");
    fs::create_dir_all(&directory).ok().map(|()| directory)
}

/// Returns the file that lists what was last sent from `directory`, or `None` if there is nowhere to store it.
fn index_file(directory: &Path) -> Option<PathBuf> {
    Some(cache_directory()?.join(&directory_id(directory).to_hex()[..32]))
}

/// Returns the file that lists what fetches have written into `directory`, or `None` if there is nowhere to store it.
pub(crate) fn fetch_history_file(directory: &Path) -> Option<PathBuf> {
    Some(index_file(directory)?.with_extension("fetched"))
}

/// Returns a readable name that is unique to a local directory, such as `shop-3f2a91c0`.
pub(crate) fn unique_directory_name(directory: &Path) -> String {
    key::from_directory(directory, &directory_id(directory))
}

/// Returns this user's secret key, with which a worker signs its list of the project's files so that tampering is
/// detected. Creates the key on first use.
fn signing_key(cache: &Path) -> Option<[u8; 32]> {
    let file = cache.join("key");
    let text = fs::read_to_string(&file).ok().filter(|text| !text.is_empty()).or_else(|| {
        let text = uuid::Uuid::new_v4().simple().to_string();
        atomic_file::write(&file, &text, 0o600, Durability::Nothing).ok().map(|()| text)
    });
    Some(blake3::hash(text?.as_bytes()).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetch_paths_are_relative_to_the_working_directory() {
        for (directory, fetch_path, path) in
            [("", "out/", "out"), ("", ".", ""), ("a/b", "../../target/*.so", "target/*.so"), ("a", "./x", "a/x")]
        {
            assert_eq!(resolve_fetch_path(directory, Path::new(fetch_path)).ok(), Some(PathBuf::from(path)));
        }
        for fetch_path in ["/etc/passwd", "../../x", "~/x", ".git/config", "b/.GIT"] {
            assert!(resolve_fetch_path("a", Path::new(fetch_path)).is_err(), "{fetch_path}");
        }
    }
}
