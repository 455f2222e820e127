//! Builds the minimal git repository that `--git` gives a job. It is uploaded as ordinary project files.
//!
//! ```text
//!   refs.rs      HEAD, its upstream, the default branch and their tags
//!   history.rs   the objects that those reach, in packs that never change
//!   index.rs     the index, without `stat` data
//!   config.rs    the settings that affect git's output
//!   store.rs     the local directory that keeps these files between runs
//! ```
//!
//! # Invariants
//!
//! * Every file is built from selected facts, and nothing else is copied from the user's `.git`. Credentials, hooks,
//!   the stash, reflogs and other branches therefore stay here.
//! * The user's repository is never written to, and nothing is fetched to complete its history.
//! * Only git reads the repository's refs and objects, so worktrees, alternates and storage formats need no special
//!   handling.

mod config;
mod history;
mod index;
mod refs;
mod store;

use std::path::Path;

use remuda_transfer::project::Source;

use super::git::{self, Git};
use super::{as_path, directory_id, has_path_with_prefix};
use crate::error::Failure;
use config::Config;
use history::History;
use index::Index;
use refs::Refs;
pub(super) use store::Store;

/// The directories that git and other tools expect in a repository, even if they are empty.
const EXPECTED_GIT_DIRECTORIES: [&str; 5] = ["hooks", "objects/info", "objects/pack", "refs/heads", "refs/tags"];

/// Adds the `.git` of one repository to an upload. `prefix` is the path of its work tree in the project, which is empty
/// or ends in `/`. Returns the cache directory that holds the generated files.
pub(super) fn add_repository(source: &mut Source, prefix: &[u8], cache: Option<&Path>) -> Result<Store, Failure> {
    let git = Git::new(&source.top.join(as_path(prefix))).with_index_of_hook();
    let common_directory =
        git.directory.join(git::parse_path_line(git.stdout(&["rev-parse", "--git-common-dir"], b"")?));
    let mut store = Store::open(cache, &directory_id(&git.directory).to_hex()[..32])?;
    let config = Config::read(&git)?;
    let refs = Refs::select(&git, &config)?;
    let index = Index::read(&git, &config, |path| {
        let path = [prefix, path].concat();
        // A submodule is represented by its files.
        source.paths.binary_search(&path).is_ok() || has_path_with_prefix(&source.paths, &[&path[..], b"/"].concat())
    })?;

    let mut history = History::pack(&git, &common_directory, &config, &refs, &store)?;
    let tags = refs.reachable_tags(&history.git)?;
    history.pack_tags(&tags, &store)?;
    history.pack_index_objects(&index, refs.head.as_deref(), &store)?;
    history.add_files(&mut store)?;
    index.add_file(&git, &mut store)?;
    refs.add_files(&tags, &mut store)?;
    store.add_text("config", config.for_job(&git, &refs).as_bytes())?;
    store.add_text("info/exclude", git::exclude_patterns(&git.directory)?.as_bytes())?;
    if let Ok(attributes) = std::fs::read(common_directory.join("info/attributes")) {
        store.add_text("info/attributes", &attributes)?;
    }
    EXPECTED_GIT_DIRECTORIES.into_iter().for_each(|name| store.add_directory(name));

    let directory = [prefix, b".git"].concat();
    let files = store.finish().into_iter();
    source.external.extend(files.map(|(name, location)| ([&directory, &b"/"[..], name.as_bytes()].concat(), location)));
    source.ignored.repositories.push(prefix.strip_suffix(b"/").unwrap_or(prefix).to_vec());
    Ok(store)
}
