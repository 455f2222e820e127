//! The end of a sync on the worker: what git would see there, and the project does not have, is removed. As `git clean -d` does it,
//! so that `target/` and `node_modules/` stay.
//!
//! It is decided here and not by the caller, since tools put a `.gitignore` into folders that only the worker has, such as `.venv`.
//!
//! Invariants
//! * In a folder of the project only its own `.gitignore` counts: one that a job has left hides nothing. In other folders one
//!   counts if it stays itself.
//!
//! Never here: files of the project.

use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use ignore::gitignore::Gitignore;
use remuda_wire::agent::v1::ProjectDone;

use super::files::{self, above, as_path};
use super::index::Known;
use super::rules::{Rules, ignores, patterns};
use crate::transfer::{at, stage};

/// Folders within each other that a job has left, and that are looked into. Deeper ones are removed whole.
const DEPTH: usize = 64;
/// Bytes of a `.gitignore` that is read.
const IGNORE_FILE_MAX: u64 = 1 << 20;
/// What a job tells its agent, see `host::OUTCOME`.
const OUTCOME: &[u8] = b".remuda-outcome";

/// Patterns that are read when they are first asked: most folders have nothing but the project.
type Patterns = LazyCell<Gitignore, Box<dyn FnOnce() -> Gitignore>>;

struct Sweep<'a> {
    top: &'a Path,
    files: &'a HashMap<Vec<u8>, Known>,
    /// Those that files of the project are in.
    folders: HashSet<&'a [u8]>,
    rules: Rules,
    has_git: bool,
    /// What git goes by in the folder that is swept, the weakest first, each with its folder.
    git: Vec<(PathBuf, Patterns)>,
}

/// Removes all below `top` that is neither among the files nor ignored.
pub(super) fn sweep(top: &Path, files: &HashMap<Vec<u8>, Known>, ignored: &ProjectDone) -> io::Result<()> {
    let mut folders = HashSet::from([&b""[..]]);
    for path in files.keys() {
        let mut folder = above(path);
        while let Some(new) = folder.filter(|folder| folders.insert(folder)) {
            folder = above(new);
        }
    }
    let mut rules = Rules::default();
    for file in &ignored.ignore_files {
        rules.add(as_path(&file.folder), &file.text);
    }
    let excludes = ignored.excludes.clone();
    let git = vec![(PathBuf::new(), Patterns::new(Box::new(move || patterns(&excludes).0)))];
    Sweep { top, files, folders, rules, has_git: ignored.git, git }.folder(b"", 0)
}

impl Sweep<'_> {
    /// `depth`: how many folders above this one, and itself, are not the project's.
    fn folder(&mut self, folder: &[u8], depth: usize) -> io::Result<()> {
        let place = self.top.join(as_path(folder));
        let within = |name: &[u8]| if folder.is_empty() { name.to_vec() } else { [folder, b"/", name].concat() };
        files::open_up(&place);
        let entries = fs::read_dir(&place).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let entries = entries.map_err(|error| at(as_path(folder), &error))?;
        let (ignore_file, before) = (place.join(".gitignore"), self.git.len());
        let counts = depth > 0 || self.files.contains_key(&within(b".gitignore"));
        if counts && entries.iter().any(|entry| entry.file_name() == ".gitignore") {
            self.git.push((as_path(folder).to_owned(), Patterns::new(Box::new(move || read(&ignore_file)))));
            if depth > 0 && !self.is_ignored(as_path(&within(b".gitignore")), false, false) {
                self.git.truncate(before);
            }
        }
        for entry in entries {
            let (name, is_folder) = (entry.file_name(), entry.file_type().is_ok_and(|kind| kind.is_dir()));
            let path = within(name.as_bytes());
            if self.files.contains_key(&path) || self.folders.contains(&path[..]) {
                if is_folder {
                    self.folder(&path, 0)?;
                }
                continue;
            }
            // Git sees no repository of its own. One that a job has cloned goes whole.
            let is_repository = name == ".git" && depth == 0 && self.has_git;
            let is_ours = path == OUTCOME || stage::is_one(&name);
            if is_ours || self.is_ignored(as_path(&path), is_folder, is_repository) {
                continue;
            }
            if is_folder && depth < DEPTH {
                self.folder(&path, depth + 1)?;
                // It stays where something in it does.
                let _ = fs::remove_dir(entry.path());
            } else {
                files::remove(&entry.path()).map_err(|error| at(as_path(&path), &error))?;
            }
        }
        self.git.truncate(before);
        Ok(())
    }

    fn is_ignored(&self, path: &Path, is_folder: bool, is_repository: bool) -> bool {
        let by_git = || {
            let mut ways = path.ancestors().filter(|way| !way.as_os_str().is_empty());
            ways.any(|way| self.git_ignores(way, is_folder || way != path))
        };
        self.rules.ignore(path, is_folder).unwrap_or_else(|| is_repository || self.has_git && by_git())
    }

    /// Whether this very path is ignored, whatever those above it are.
    fn git_ignores(&self, path: &Path, is_folder: bool) -> bool {
        let said = self.git.iter().rev().find_map(|(folder, patterns)| {
            let rest = path.strip_prefix(folder).ok().filter(|rest| !rest.as_os_str().is_empty())?;
            ignores(&patterns.matched(rest, is_folder))
        });
        said.unwrap_or(false)
    }
}

/// The patterns of a `.gitignore`. Git follows no link to one, and passes over lines that it does not understand.
fn read(file: &Path) -> Gitignore {
    let is_one = fs::symlink_metadata(file).is_ok_and(|found| found.is_file() && found.len() <= IGNORE_FILE_MAX);
    let bytes = if is_one { fs::read(file).unwrap_or_default() } else { Vec::new() };
    patterns(&String::from_utf8_lossy(&bytes)).0
}
