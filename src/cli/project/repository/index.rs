//! Builds the git index of a job's repository.
//!
//! The user's index is not copied, because it may be split or sparse, and changes whenever a file is touched. The new
//! one has the same entries but no `stat` data, which the worker fills in.

use std::collections::HashSet;

use super::config::Config;
use super::store::{Store, name_for};
use crate::error::Failure;
use crate::project::git::{self, Git};

/// The settings under which git writes an index that is self-contained and that every release of git can read.
const PLAIN_INDEX_SETTINGS: [&str; 10] = [
    "core.fsmonitor=",
    "core.hooksPath=/dev/null",
    "core.ignoreCase=false",
    "core.ignoreStat=false",
    "core.sparseCheckout=false",
    "core.splitIndex=false",
    "core.untrackedCache=false",
    "index.skipHash=false",
    "index.sparse=false",
    "index.version=2",
];

/// The content of an index. The byte strings are NUL-terminated lists, which are the input of git commands.
#[derive(Default)]
pub(super) struct Index {
    entries: Vec<u8>,
    /// The paths that were added with `git add --intent-to-add`.
    intended: Vec<u8>,
    /// The paths that git must not report as deleted on the worker. They are absent because a sparse checkout or
    /// `.remudaignore` leaves them out.
    skipped: Vec<u8>,
    /// The paths that git must not compare on the worker. These include unchanged files that need a filter such as Git
    /// LFS, which the job does not have.
    assumed_unchanged: Vec<u8>,
    /// The IDs of the blobs that the entries refer to, except for those that a partial clone may lack.
    pub(super) objects: Vec<String>,
}

impl Index {
    /// Reads the user's index. `is_sent` returns `true` for a path that is part of the upload.
    pub(super) fn read(git: &Git, config: &Config, is_sent: impl Fn(&[u8]) -> bool) -> Result<Self, Failure> {
        let changes = git::list_changes(git)?;
        let edited: HashSet<_> =
            changes.iter().filter(|(status, _)| status[1] != b' ').map(|(_, path)| &path[..]).collect();
        let intended: HashSet<_> =
            changes.iter().filter(|(status, _)| status == b" A").map(|(_, path)| &path[..]).collect();
        let filtered = if config.has_filters() {
            git.with_env("GIT_LITERAL_PATHSPECS", "0").stdout(&["ls-files", "-z", ":(exclude,attr:!filter)"], b"")?
        } else {
            Vec::new()
        };
        let filtered: HashSet<_> = filtered.split(|byte| *byte == 0).collect();
        let is_partial = config.is_partial_clone();

        let mut index = Self::default();
        let push = |list: &mut Vec<u8>, item: &[u8]| list.extend(item.iter().chain(&[0]));
        let listed = git.stdout(&["ls-files", "-z", "-v", "--stage"], b"")?;
        // Each line is `TAG MODE OBJECT STAGE\tPATH`. The tag is in lower case if the file is assumed to be unchanged.
        for line in listed.split(|byte| *byte == 0) {
            let Some(tab) = line.iter().position(|byte| *byte == b'\t') else { continue };
            let path = &line[tab + 1..];
            let fields: Vec<_> = line[..tab].split(|byte| *byte == b' ').collect();
            let [&[tag], mode, object, stage] = fields[..] else { continue };
            let is_skipped = tag.eq_ignore_ascii_case(&b'S');
            if mode != b"160000" && !(is_partial && is_skipped) {
                index.objects.push(String::from_utf8_lossy(object).into_owned());
            }
            if intended.contains(path) {
                if is_sent(path) {
                    push(&mut index.intended, path);
                }
                continue;
            }
            push(&mut index.entries, &line[2..]);
            if stage == b"0" && (is_skipped || !is_sent(path)) {
                push(&mut index.skipped, path);
            } else if stage == b"0" && (tag.is_ascii_lowercase() || filtered.contains(path) && !edited.contains(path)) {
                push(&mut index.assumed_unchanged, path);
            }
        }
        Ok(index)
    }

    /// Adds the index to the job's repository, unless it is empty.
    pub(super) fn add_file(&self, git: &Git, store: &mut Store) -> Result<(), Failure> {
        if self.entries.is_empty() && self.intended.is_empty() {
            return Ok(());
        }
        let steps: [(&[&str], &[u8]); 4] = [
            (&["update-index", "-z", "--index-info"], &self.entries),
            (&["add", "--intent-to-add", "--force", "--pathspec-from-file=-", "--pathspec-file-nul"], &self.intended),
            (&["update-index", "-z", "--skip-worktree", "--stdin"], &self.skipped),
            (&["update-index", "-z", "--assume-unchanged", "--stdin"], &self.assumed_unchanged),
        ];
        let name = name_for("index", &steps.map(|(_, input)| input).join(&0));
        if !store.path(&name).exists() {
            let built = store.work_path(&name);
            let git = git.with_env("GIT_INDEX_FILE", &built).with_env("GIT_LITERAL_PATHSPECS", "1");
            for (command, input) in steps.into_iter().filter(|(_, input)| !input.is_empty()) {
                let settings = PLAIN_INDEX_SETTINGS.into_iter().flat_map(|setting| ["-c", setting]);
                git.stdout(&settings.chain(command.iter().copied()).collect::<Vec<_>>(), input)?;
            }
            store.keep(&built, &name)?;
        }
        store.add("index", &name);
        Ok(())
    }
}
