//! Selects the refs of a job's repository: `HEAD`, its upstream, the default branch, and the tags that those reach.

use std::collections::{BTreeMap, BTreeSet};

use super::config::Config;
use super::store::Store;
use crate::error::Failure;
use crate::project::git::Git;

/// The remotes whose default branch is sent, in addition to the remote of the current branch.
const USUAL_REMOTES: [&str; 2] = ["origin", "upstream"];
/// The usual names of a default branch. Not every clone records which one its remote uses.
const USUAL_DEFAULT_BRANCHES: [&str; 2] = ["main", "master"];
/// The git setting with which a user names further branches to send.
const BRANCH_SETTING: &str = "remuda.branch";

/// The refs of a job's repository, except for tags.
pub(super) struct Refs {
    /// The commit of `HEAD`, or `None` if the current branch has no commits yet.
    pub(super) head: Option<String>,
    /// The full name of the current branch, or `None` if `HEAD` is detached.
    current: Option<String>,
    /// The local and remote-tracking branches by full name, each with its commit.
    commits: BTreeMap<String, String>,
    /// The `HEAD` of each remote, with the branch that it refers to.
    symbolic: Vec<(String, String)>,
    pub(super) remotes: BTreeSet<String>,
}

/// A tag whose commit is part of the job's history.
pub(super) struct Tag {
    name: String,
    pub(super) object: String,
}

/// A local or remote-tracking branch in the user's repository.
struct Branch<'a> {
    commit: &'a str,
    /// The branch that this one refers to, if it is symbolic.
    target: &'a str,
    upstream: &'a str,
}

impl Refs {
    pub(super) fn select(git: &Git, config: &Config) -> Result<Self, Failure> {
        let format = "--format=%(refname) %(objectname) %(symref) %(upstream)";
        let lines = git.lines(&["for-each-ref", format, "refs/heads", "refs/remotes"], b"")?;
        let branches: BTreeMap<_, _> = lines.iter().filter_map(|line| parse_branch(line)).collect();
        let head = git.value(&["rev-parse", "--quiet", "--verify", "HEAD"]);
        let current = git.value(&["symbolic-ref", "--quiet", "HEAD"]);
        let short_name = current.as_deref().and_then(|name| name.strip_prefix("refs/heads/"));
        let own_remote = short_name.and_then(|name| config.get(&format!("branch.{name}.remote")));
        let remotes = USUAL_REMOTES.into_iter().chain(own_remote);
        let remotes: BTreeSet<_> =
            remotes.filter(|name| config.get(&format!("remote.{name}.url")).is_some()).map(str::to_owned).collect();

        let mut names: Vec<_> = USUAL_DEFAULT_BRANCHES.into_iter().chain(config.values(BRANCH_SETTING)).collect();
        names.extend(config.get("init.defaultbranch"));
        let mut prefixes = vec!["refs/heads/".to_owned()];
        let mut symbolic = Vec::new();
        for remote in &remotes {
            let prefix = format!("refs/remotes/{remote}/");
            let remote_head = format!("{prefix}HEAD");
            if let Some(name) = branches.get(&*remote_head).and_then(|head| head.target.strip_prefix(&prefix)) {
                names.push(name);
                symbolic.push((remote_head, format!("{prefix}{name}")));
            }
            prefixes.push(prefix);
        }
        let defaults = prefixes.iter().flat_map(|prefix| names.iter().map(move |name| format!("{prefix}{name}")));
        let upstream = current.as_deref().and_then(|name| Some(branches.get(name)?.upstream.to_owned()));
        let commits = defaults.chain(current.clone()).chain(upstream).filter_map(|name| {
            let commit = branches.get(&*name)?.commit.to_owned();
            Some((name, commit))
        });
        Ok(Self { commits: commits.collect(), head, current, symbolic, remotes })
    }

    /// Returns the short names of the local branches.
    pub(super) fn branches(&self) -> impl Iterator<Item = &str> {
        self.commits.keys().filter_map(|name| name.strip_prefix("refs/heads/"))
    }

    /// Returns the commits that `HEAD` and the selected branches point to.
    pub(super) fn tips(&self) -> BTreeSet<String> {
        self.commits.values().chain(&self.head).cloned().collect()
    }

    /// Returns the commits of the branches other than the current one, starting with the default branches of remotes.
    pub(super) fn other_tips(&self) -> Vec<String> {
        let others = self.commits.iter().rev().filter(|(name, _)| Some(*name) != self.current.as_ref());
        let defaults = self.symbolic.iter().filter_map(|(_, target)| self.commits.get(target));
        defaults.chain(others.map(|(_, commit)| commit)).cloned().collect()
    }

    /// Lists the git tags whose commits are in the history that is uploaded for the job. If that history was truncated,
    /// `git` must be set up to see only the truncated history.
    pub(super) fn reachable_tags(&self, git: &Git) -> Result<Vec<Tag>, Failure> {
        // `HEAD` comes last, because git before 2.29 only uses the last of these options.
        let merged: Vec<_> = self.commits.values().chain(&self.head).map(|tip| format!("--merged={tip}")).collect();
        if merged.is_empty() {
            return Ok(Vec::new());
        }
        let mut args = vec!["for-each-ref", "--format=%(objectname) %(refname)"];
        args.extend(merged.iter().map(String::as_str).chain(["refs/tags"]));
        let lines = git.lines(&args, b"")?;
        let tags = lines.iter().filter_map(|line| line.split_once(' '));
        Ok(tags.map(|(object, name)| Tag { name: name.to_owned(), object: object.to_owned() }).collect())
    }

    /// Adds the refs to the job's repository. Each branch is written as a loose ref, so that uploading the project
    /// again under the same lease resets a branch that a command has committed to.
    pub(super) fn add_files(&self, tags: &[Tag], store: &mut Store) -> Result<(), Failure> {
        let head = self.current.as_ref().map(|name| format!("ref: {name}")).or_else(|| self.head.clone());
        let head = head.ok_or_else(|| Failure::other("git's HEAD is neither a branch nor a commit"))?;
        store.add_text("HEAD", format!("{head}\n").as_bytes())?;
        for (name, commit) in &self.commits {
            store.add_text(name, format!("{commit}\n").as_bytes())?;
        }
        for (name, target) in &self.symbolic {
            store.add_text(name, format!("ref: {target}\n").as_bytes())?;
        }
        let packed: String = tags.iter().map(|tag| format!("{} {}\n", tag.object, tag.name)).collect();
        if packed.is_empty() { Ok(()) } else { store.add_text("packed-refs", packed.as_bytes()) }
    }
}

fn parse_branch(line: &str) -> Option<(&str, Branch<'_>)> {
    let mut fields = line.split(' ');
    Some((fields.next()?, Branch { commit: fields.next()?, target: fields.next()?, upstream: fields.next()? }))
}
