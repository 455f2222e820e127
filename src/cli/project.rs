//! Determines which local files `remuda run .` uploads to a worker.
//!
//! `selection.rs` chooses the files, and with `--git`, `repository.rs` adds a `.git` for the job. The upload itself is
//! in `commands/copy/project.rs`.
//!
//! # Invariants
//!
//! * If the directory is in a git repository but git cannot be run, nothing is uploaded, because ignored files may be
//!   secret.

mod git;
mod key;
mod repository;
mod selection;

use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io, thread};

use remuda_daemon::atomic_file::Durability;
use remuda_daemon::files;
use remuda_transfer::project::{Snapshot, Source, reject_if_too_broad};
use remuda_transfer::{Report, as_path, shown};

use crate::commands::copy::errors::CopyErrors;
use crate::error::Failure;
use crate::output::streams::print_note;
use crate::state::atomic_file;
use crate::state::scratch::ScratchDir;
use repository::Store;
use selection::Selection;

/// The number of attempts to take a snapshot of a project whose files keep changing.
const MAX_SNAPSHOT_ATTEMPTS: u32 = 3;
/// How long a job waits before its project is copied. A free worker is usually granted sooner.
const COPY_DELAY: Duration = Duration::from_millis(30);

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
    pub(crate) snapshot: Arc<Snapshot>,
    /// The cache directories that hold the generated `.git` files of the snapshot. They must stay open until the upload
    /// has ended, so that no other command deletes those files.
    _stores: Vec<Store>,
    /// The thread that copies the files. It returns the directory that holds the copies.
    copier: Option<thread::JoinHandle<Option<ScratchDir>>>,
    stops_copying: Arc<AtomicBool>,
}

impl Listing {
    /// Starts to copy the files to a private directory, so that the user can edit them while the job waits.
    pub(crate) fn start_copying(&mut self) {
        let (snapshot, should_stop) = (Arc::clone(&self.snapshot), Arc::clone(&self.stops_copying));
        self.copier = Some(thread::spawn(move || {
            thread::park_timeout(COPY_DELAY);
            let parent =
                (!should_stop.load(Ordering::Relaxed)).then(|| cache_directory().unwrap_or_else(std::env::temp_dir))?;
            let directory = ScratchDir::create(&parent, "remuda-queued-").ok()?;
            snapshot.copy_files(directory.path(), &should_stop);
            Some(directory)
        }));
    }

    pub(crate) fn stop_copying(&self) {
        self.stops_copying.store(true, Ordering::Relaxed);
        self.copier.iter().for_each(|copier| copier.thread().unpark());
    }
}

impl Drop for Listing {
    fn drop(&mut self) {
        self.stop_copying();
        drop(self.copier.take().map(thread::JoinHandle::join));
    }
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
        let root = if self.is_repository { self.top.join(".git") } else { self.top.clone() };
        let created = fs::symlink_metadata(root).and_then(|found| found.created()).ok();
        let created = created.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
        let hash = blake3::keyed_hash(directory_id(&self.top).as_bytes(), &created.as_nanos().to_le_bytes());
        u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes")).max(1)
    }

    /// Returns the name of the worker that got this checkout's previous job, if it is known and fits in a label.
    pub(crate) fn previous_worker(&self) -> Option<String> {
        let name = fs::read_to_string(index_file(&self.top)?.with_extension("worker")).ok();
        name.filter(|name| !name.is_empty() && remuda_wire::selector::is_value(name))
    }

    pub(crate) fn set_previous_worker(&self, name: &str) {
        // Without the record, the next job may go to a worker on which it starts empty.
        let _ = index_file(&self.top).map(|index| fs::write(index.with_extension("worker"), name));
    }

    /// Takes a snapshot of the files to upload.
    pub(crate) fn list_files(&self) -> Result<Listing, Failure> {
        let warnings = CopyErrors::default();
        let collected = warnings.clone();
        let mut report = Report::new(move |line| collected.report(line));
        let mut attempt = 0;
        loop {
            attempt += 1;
            let (source, stores) = self.list_source(attempt == 1)?;
            match Snapshot::take(source, &mut report).map(Arc::new) {
                Ok(snapshot) => {
                    warnings.finish(false)?;
                    return Ok(Listing { snapshot, _stores: stores, copier: None, stops_copying: Arc::default() });
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted && attempt < MAX_SNAPSHOT_ATTEMPTS => {}
                Err(error) => return Err(Failure::other(error.to_string())),
            }
        }
    }

    fn list_source(&self, prints_notes: bool) -> Result<(Source, Vec<Store>), Failure> {
        let Selection { files, rules, ignored, .. } = Selection::of(self)?;
        for submodule in files.empty_submodules.iter().filter(|_| prints_notes) {
            let name = shown(as_path(submodule));
            print_note(format_args!("remuda: submodule {name} is not checked out, so it will be empty on the worker"));
        }

        let cache = cache_directory();
        let mut source = Source {
            top: self.top.clone(),
            paths: files.paths,
            external: HashMap::new(),
            id: directory_id(&self.top).as_bytes().to_vec(),
            checkout: self.checkout_id(),
            key: cache.as_deref().and_then(signing_key).unwrap_or_else(rand::random),
            index: index_file(&self.top),
            ignored,
        };

        let mut stores = Vec::new();
        for prefix in files.repositories.iter().filter(|_| self.sends_git) {
            // Leave out the history of a submodule that `.remudaignore` excludes, either by name or file by file.
            if prefix.is_empty()
                || has_path_with_prefix(&source.paths, prefix) && !rules.excludes(as_path(prefix), true)
            {
                stores.push(repository::add_repository(&mut source, prefix, cache.as_deref())?);
            }
        }
        Ok((source, stores))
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

/// Lists the files that would be sent from the directory `top` now.
pub(crate) fn list_project(top: &Path) -> io::Result<Vec<Vec<u8>>> {
    let listed = Project::find(top).and_then(|project| Ok(Selection::of(&project)?.files.paths));
    listed.map_err(|failure| io::Error::other(failure.message()))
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
