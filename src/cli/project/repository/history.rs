//! Packs the git objects of a job's repository incrementally, so that little has to be uploaded to a worker that still
//! has the previous run's pack files.
//!
//! The commits are packed in *layers*. Each layer has the objects that its commits reach and earlier layers lack, so a
//! new commit adds one small pack. Tag objects and staged files get one pack each.
//!
//! # Invariants
//!
//! * The packs hold nothing but what the selected refs and the index reach. After an amend or a switch of branches, the
//!   first layer with an abandoned commit is dropped, together with all later ones.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::config::Config;
use super::index::Index;
use super::refs::{Refs, Tag};
use super::store::{self, Store, name_for};
use crate::error::Failure;
use crate::output::formatting::format_size;
use crate::output::streams::print_note;
use crate::output::terminal::StatusLine;
use crate::project::git::Git;

/// The git setting that replaces [`DEFAULT_SIZE_LIMIT`]. A value of 0 means no limit.
const SIZE_LIMIT_SETTING: &str = "remuda.historyLimit";
/// The size of the git history in bytes above which the job gets a shallow clone. Few projects reach it, and a larger
/// history would delay every run on a worker that has not cached it.
const DEFAULT_SIZE_LIMIT: u64 = 500 << 20;
/// The numbers of recent commits to keep when a git history is too large to upload. They are tried in order until the
/// history fits the size limit.
const CUT_COMMIT_COUNTS: [usize; 5] = [10_000, 1000, 100, 10, 0];
/// The number of layers (incremental pack files) at which all but the first are repacked, because git searches every
/// pack for each object.
const MAX_LAYERS: usize = 64;
/// The number of recent commits that are kept out of the first, large pack file, so that a rebase does not invalidate
/// it.
const RECENT_COMMITS: u32 = 20;
/// The name of the file in the project's cache directory that describes the git packs built so far ([`PackRecord`]).
const RECORD_FILE: &str = "history.json";

/// A description of the git pack files that a run has built, which is saved so that the next run can reuse them.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
struct PackRecord {
    /// The inputs with which the git packs were built: the content of the repository's `shallow` file, and the limit on
    /// the history's size. If either changes, all packs are rebuilt.
    conditions: (String, u64),
    /// The commits whose parents are left out because of the size limit.
    cut: BTreeSet<String>,
    layers: Vec<PackLayer>,
    tags: Option<CachedPack>,
    staged: Option<CachedPack>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct PackLayer {
    tips: BTreeSet<String>,
    pack: String,
}

/// A git pack file from an earlier upload, which is reused for as long as `input`, a hash of what it was built from,
/// stays the same. `pack` is its name, or `None` if there was nothing to pack.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct CachedPack {
    input: String,
    pack: Option<String>,
}

/// The git pack files that hold the history to upload for a job.
pub(super) struct History {
    /// Runs git commands that see only the commits that the job will get.
    pub(super) git: Git,
    record: PackRecord,
    previous: PackRecord,
    is_partial: bool,
    object_id_bytes: usize,
}

impl History {
    /// Packs the commits that are reachable from `refs`, reusing the pack files of earlier runs.
    pub(super) fn pack(
        git: &Git,
        common_directory: &Path,
        config: &Config,
        refs: &Refs,
        store: &Store,
    ) -> Result<Self, Failure> {
        let limit = read_size_limit(git, config)?;
        let conditions = (fs::read_to_string(common_directory.join("shallow")).unwrap_or_default(), limit);
        let previous = fs::read(store.record_path(RECORD_FILE)).ok();
        let previous: PackRecord = previous.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();
        let record = if previous.conditions == conditions {
            previous.clone()
        } else {
            PackRecord { conditions, ..PackRecord::default() }
        };
        // Git writes temporary packs into its object directory, so give it one that only borrows from the user's.
        let objects = common_directory.join("objects");
        store.write_work_file("objects/info/alternates", objects.as_os_str().as_bytes())?;
        let git = git
            .with_env("GIT_OBJECT_DIRECTORY", store.work_path("objects"))
            .with_env("GIT_NO_REPLACE_OBJECTS", "1")
            .with_env("GIT_GRAFT_FILE", store.work_path("no-grafts"));
        let is_partial = config.is_partial_clone();
        let mut history = Self { git, record, previous, is_partial, object_id_bytes: config.object_id_bytes() };

        let tips = refs.tips();
        history.drop_unusable_layers(&tips, store);
        let uncut = history.git.clone();
        history.apply_cut(&uncut, store)?;
        if !tips.is_subset(&history.packed_tips()) {
            let mut status = StatusLine::default();
            if history.record.layers.is_empty() {
                status.show("packing the git history");
            }
            history.cut_if_too_large(&uncut, &tips, store)?;
            history.add_layers(refs, store)?;
        }
        if !history.record.cut.is_empty() {
            print_note(format_args!(
                "remuda: the git history exceeds {}, so the job gets a shallow clone; to send all of it, run `git \
                 config {SIZE_LIMIT_SETTING} 0` in {}",
                format_size(limit),
                remuda_transfer::shown(uncut.directory.components().as_path()),
            ));
        }
        Ok(history)
    }

    fn packed_tips(&self) -> BTreeSet<String> {
        self.record.layers.iter().flat_map(|layer| layer.tips.iter().cloned()).collect()
    }

    /// Forgets the layers (incremental pack files) that cannot be reused. A layer is unusable if its file is missing,
    /// if it has a commit that is no longer reachable from `tips`, or if it follows an unusable layer.
    fn drop_unusable_layers(&mut self, tips: &BTreeSet<String>, store: &Store) {
        let packed = self.packed_tips();
        // Git fails if it has pruned one of the commits. The abandoned layers are then found one by one.
        let list_abandoned = |commits: &BTreeSet<String>| {
            let args = ["rev-list", "--stdin", self.missing_option()];
            self.git.lines(&args, revisions(commits, tips).as_bytes()).ok().map(HashSet::<String>::from_iter)
        };
        let abandoned = list_abandoned(&packed);
        let is_usable = |layer: &&PackLayer| {
            has_pack(store, &layer.pack)
                && match &abandoned {
                    Some(abandoned) => !layer.tips.iter().any(|tip| abandoned.contains(tip)),
                    None => list_abandoned(&layer.tips).is_some_and(|abandoned| abandoned.is_empty()),
                }
        };
        let usable = self.record.layers.iter().take_while(is_usable).count();
        self.record.layers.truncate(if usable >= MAX_LAYERS { 1 } else { usable });
        if self.record.layers.is_empty() {
            self.record.cut.clear();
        }
    }

    /// Returns the content of the job's `shallow` file.
    fn shallow_commits(&self) -> String {
        let commits = self.record.conditions.0.lines().chain(self.record.cut.iter().map(String::as_str));
        commits.map(|commit| format!("{commit}\n")).collect()
    }

    /// Makes `self.git` treat the repository as a shallow clone, if the size limit has truncated the history. `uncut`
    /// runs git with the full history.
    fn apply_cut(&mut self, uncut: &Git, store: &Store) -> Result<(), Failure> {
        if !self.record.cut.is_empty() {
            let file = store.write_work_file("shallow", self.shallow_commits().as_bytes())?;
            self.git = uncut.with_env("GIT_SHALLOW_FILE", file);
        }
        Ok(())
    }

    /// Truncates the git history to its recent commits if the objects that still have to be packed for the commits
    /// `tips` exceed the size limit. The packs built so far are then discarded. `uncut` runs git with the full history.
    fn cut_if_too_large(&mut self, uncut: &Git, tips: &BTreeSet<String>, store: &Store) -> Result<(), Failure> {
        for count in CUT_COMMIT_COUNTS {
            if !self.exceeds_limit(tips) {
                break;
            }
            let args = ["rev-list", "--stdin", "--boundary", &format!("--max-count={count}")];
            let listed = uncut.lines(&args, revisions(tips, &BTreeSet::new()).as_bytes())?;
            let boundary = listed.iter().filter_map(|line| line.strip_prefix('-')).map(str::to_owned);
            let cut: BTreeSet<_> = boundary.chain(tips.iter().filter(|tip| !listed.contains(tip)).cloned()).collect();
            if !cut.is_empty() {
                self.record = PackRecord { conditions: self.record.conditions.clone(), cut, ..PackRecord::default() };
                self.apply_cut(uncut, store)?;
            }
        }
        Ok(())
    }

    /// Returns `true` if the objects that are reachable from `tips` and not yet packed exceed the size limit. Returns
    /// `false` with git before 2.31, which cannot measure them.
    fn exceeds_limit(&self, tips: &BTreeSet<String>) -> bool {
        let limit = self.record.conditions.1;
        let args = ["rev-list", "--stdin", "--objects", "--disk-usage", self.missing_option()];
        let measure = || -> Option<u64> {
            self.git.lines(&args, revisions(tips, &self.packed_tips()).as_bytes()).ok()?.first()?.parse().ok()
        };
        limit > 0 && measure().is_some_and(|bytes| bytes > limit)
    }

    /// Packs the new commits into layers (incremental pack files). The commits that are least likely to be amended or
    /// rebased go first, because replacing a layer invalidates all later ones.
    fn add_layers(&mut self, refs: &Refs, store: &Store) -> Result<(), Failure> {
        let ancestor = |commit: &String, distance: u32| {
            self.git.value(&["rev-parse", "--quiet", "--verify", &format!("{commit}~{distance}")])
        };
        let others = refs.other_tips();
        let first = others.first().or(refs.head.as_ref()).filter(|_| self.record.layers.is_empty());
        let steps = [
            BTreeSet::from_iter(first.and_then(|commit| ancestor(commit, RECENT_COMMITS))),
            BTreeSet::from_iter(others),
            BTreeSet::from_iter(refs.head.as_ref().and_then(|head| ancestor(head, 1))),
            refs.tips(),
        ];
        for tips in steps {
            let packed = self.packed_tips();
            let tips = &tips - &packed;
            if !tips.is_empty()
                && let Some(pack) = self.write_pack(&self.list_objects(&revisions(&tips, &packed))?, store)?
            {
                self.record.layers.push(PackLayer { tips, pack });
            }
        }
        Ok(())
    }

    /// Packs the objects of annotated tags.
    pub(super) fn pack_tags(&mut self, tags: &[Tag], store: &Store) -> Result<(), Failure> {
        let objects = tags.iter().map(|tag| tag.object.clone()).collect();
        let input = revisions(&objects, &BTreeSet::new());
        let list = || self.list_objects(&revisions(&objects, &self.packed_tips()));
        self.record.tags = self.cached_pack(self.record.tags.as_ref(), &input, list, store)?;
        Ok(())
    }

    /// Packs the objects that the git index refers to and the history's pack files lack. These are the staged files
    /// and, in a partial clone, any objects that git fetched for `head` after that commit was packed.
    pub(super) fn pack_index_objects(
        &mut self,
        index: &Index,
        head: Option<&str>,
        store: &Store,
    ) -> Result<(), Failure> {
        let mut of_head = Vec::new();
        if let Some(head) = head.filter(|_| self.is_partial) {
            of_head = self.git.lines(&["rev-list", "--objects", "--no-walk", self.missing_option(), head], b"")?;
        }
        let mut missing: Vec<&str> =
            index.objects.iter().chain(&of_head).filter_map(|line| line.split(' ').next()).collect();
        for layer in &self.record.layers {
            let path = store.path(&format!("{}.idx", layer.pack));
            let pack_index = fs::read(&path).map_err(|error| store::failure(&path, &error))?;
            let packed = packed_object_ids(&pack_index, self.object_id_bytes);
            missing.retain(|object| !hex::decode(object).is_ok_and(|id| packed.binary_search(&&id[..]).is_ok()));
        }
        let input: String = missing.into_iter().map(|object| format!("{object}\n")).collect();
        let list = || Ok(input.clone().into_bytes());
        self.record.staged = self.cached_pack(self.record.staged.as_ref(), &input, list, store)?;
        Ok(())
    }

    /// Returns a git pack of the objects that `list` returns. Reuses `cached` if it was built from the same `input`, a
    /// text that identifies those objects. Returns `None` if `input` is empty.
    fn cached_pack(
        &self,
        cached: Option<&CachedPack>,
        input: &str,
        list: impl FnOnce() -> Result<Vec<u8>, Failure>,
        store: &Store,
    ) -> Result<Option<CachedPack>, Failure> {
        if input.is_empty() {
            return Ok(None);
        }
        let input = name_for("objects", input.as_bytes());
        match cached {
            Some(cached) if cached.input == input && cached.pack.iter().all(|pack| has_pack(store, pack)) => {
                Ok(Some(cached.clone()))
            }
            _ => Ok(Some(CachedPack { input, pack: self.write_pack(&list()?, store)? })),
        }
    }

    /// Returns the option that keeps git from fetching the objects that a partial clone lacks.
    fn missing_option(&self) -> &'static str {
        if self.is_partial { "--missing=allow-any" } else { "--missing=error" }
    }

    fn list_objects(&self, revisions: &str) -> Result<Vec<u8>, Failure> {
        self.git.stdout(&["rev-list", "--stdin", "--objects", self.missing_option()], revisions.as_bytes())
    }

    /// Writes a git pack file with the listed objects to the cache directory `store`. Returns the pack's name, or
    /// `None` if the list is empty.
    fn write_pack(&self, objects: &[u8], store: &Store) -> Result<Option<String>, Failure> {
        if objects.is_empty() {
            return Ok(None);
        }
        let base = store.work_path("pack");
        let base =
            base.to_str().ok_or_else(|| Failure::other("the path of the cache directory must be valid UTF-8"))?;
        let args =
            ["-c", "pack.packSizeLimit=0", "pack-objects", "--quiet", "--delta-base-offset", "--index-version=2", base];
        let name = format!("pack-{}", self.git.lines(&args, objects)?.concat());
        for file in pack_files(&name) {
            store.keep(&store.work_path(&file), &file)?;
        }
        Ok(Some(name))
    }

    /// Adds the git pack files to the repository that is uploaded for the job, and saves their description so that the
    /// next upload can reuse them.
    pub(super) fn add_files(&self, store: &mut Store) -> Result<(), Failure> {
        let others = [&self.record.tags, &self.record.staged].into_iter().flatten().flat_map(|cached| &cached.pack);
        for pack in self.record.layers.iter().map(|layer| &layer.pack).chain(others) {
            pack_files(pack).iter().for_each(|file| store.add(&format!("objects/pack/{file}"), file));
            if self.is_partial {
                store.add_text(&format!("objects/pack/{pack}.promisor"), b"")?;
            }
        }
        let shallow = self.shallow_commits();
        if !shallow.is_empty() {
            store.add_text("shallow", shallow.as_bytes())?;
        }
        if self.record != self.previous {
            let path = store.record_path(RECORD_FILE);
            let json = serde_json::to_vec(&self.record).map_err(std::io::Error::other);
            json.and_then(|json| fs::write(&path, json)).map_err(|error| store::failure(&path, &error))?;
        }
        Ok(())
    }
}

fn read_size_limit(git: &Git, config: &Config) -> Result<u64, Failure> {
    let Some(text) = config.get(&SIZE_LIMIT_SETTING.to_lowercase()) else { return Ok(DEFAULT_SIZE_LIMIT) };
    git.value(&["config", "--int", SIZE_LIMIT_SETTING]).and_then(|bytes| bytes.parse().ok()).ok_or_else(|| {
        Failure::usage(format!(
            "the git setting {SIZE_LIMIT_SETTING} must be a size such as 800m, or 0, but is {text:?}"
        ))
    })
}

/// Formats the input for `git rev-list --stdin` that selects everything reachable from `included` but not from
/// `excluded`.
fn revisions(included: &BTreeSet<String>, excluded: &BTreeSet<String>) -> String {
    included.iter().map(|id| format!("{id}\n")).chain(excluded.iter().map(|id| format!("^{id}\n"))).collect()
}

fn pack_files(pack: &str) -> [String; 2] {
    [format!("{pack}.pack"), format!("{pack}.idx")]
}

fn has_pack(store: &Store, pack: &str) -> bool {
    pack_files(pack).iter().all(|file| store.path(file).exists())
}

/// Returns the sorted object IDs in a pack index of version 2. They follow an 8-byte header and 256 cumulative counts,
/// of which the last is the total.
fn packed_object_ids(pack_index: &[u8], id_bytes: usize) -> Vec<&[u8]> {
    let Some((count, ids)) = pack_index.get(8 + 255 * 4..).and_then(<[u8]>::split_first_chunk) else {
        return Vec::new();
    };
    ids.chunks_exact(id_bytes).take(u32::from_be_bytes(*count) as usize).collect()
}
