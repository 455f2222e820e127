//! Decides whether a job may reuse the files that an earlier job has left in its working directory.
//!
//! They are reused only if they could as well be in the user's own directory: the checkout's previous job left them, it
//! ended by itself, and no sent path has been removed or relinked since. Only the client knows its previous job, which
//! may have run on any worker, so it keeps the epoch of that job's lease in a file.

use std::fs;
use std::path::PathBuf;

use remuda_wire::agent::v1::{ProjectOrigin, ProjectSummary};
use rustix::fs::FileType;

use super::files::{self, is_in_git_directory};
use super::send::Differences;
use super::snapshot::{Snapshot, Source};
use crate::os::file_type;
use crate::{as_path, shown};

/// The files that name a checkout's previous job, each with the epoch that it had. The last one decides.
pub(super) struct PreviousJob(Vec<(PathBuf, Option<u64>)>);

impl PreviousJob {
    /// Reads and deletes the records, so that nothing is vouched for if this sync does not complete. A job key that the
    /// user has chosen counts as one checkout, and has a record of its own.
    pub(super) fn take(source: &Source, shares_key: bool, summary: &ProjectSummary) -> Self {
        let key = shares_key.then(|| blake3::hash(summary.cache.as_bytes()).to_hex()[..32].to_owned());
        let names = [format!("{:016x}", source.checkout)].into_iter().chain(key);
        let files = names.filter_map(|name| Some(source.index.as_ref()?.with_file_name(name + ".job")));
        let take = |file: PathBuf| {
            let epoch = fs::read_to_string(&file).ok().and_then(|text| text.parse().ok());
            let is_deleted = fs::remove_file(&file).is_ok();
            (file, epoch.filter(|_| is_deleted))
        };
        Self(files.map(take).collect())
    }

    /// Returns the reason that the files of the job `origin` must not be reused, if there is one.
    pub(super) fn check(&self, origin: ProjectOrigin) -> Option<String> {
        let reason = match self.0.last().and_then(|(_, epoch)| *epoch) {
            _ if origin.lease == 0 => "the last job in its directory did not end by itself",
            None => "the files of earlier jobs are not known to be valid",
            Some(epoch) if epoch != origin.lease => "the previous job ran elsewhere",
            Some(_) => return None,
        };
        Some(reason.to_owned())
    }

    /// Records the lease of a completed sync as the previous job. Only a lease's first sync deletes products, so a later
    /// one that `has_removed` a path leaves a directory that cannot be reused. Returns the records' paths.
    pub(super) fn replace(self, summary: &ProjectSummary, has_removed: bool) -> Vec<PathBuf> {
        for (file, epoch) in &self.0 {
            if summary.is_first_sync || (*epoch == Some(summary.lease) && !has_removed) {
                // Without the record, the next job starts empty.
                let _ = files::replace(file, summary.lease.to_string().as_bytes());
            }
        }
        self.0.into_iter().map(|(file, _)| file).collect()
    }
}

/// Describes a path that the worker was sent, and that has since been removed or relinked. Times cannot show such a
/// change, so products of the old file would look up to date.
pub(super) fn find_removal(snapshot: &Snapshot, differences: &Differences) -> Option<String> {
    let former = differences.values().flatten().filter(|theirs| !is_in_git_directory(&theirs.path));
    let is_link = |mode| file_type(mode) == FileType::Symlink;
    let changes = former.filter_map(|theirs| match snapshot.first_from(&theirs.path) {
        Some(ours) if ours.path == theirs.path => {
            let is_relinked =
                (is_link(ours.mode) || is_link(theirs.mode)) && (ours.mode, &ours.hash) != (theirs.mode, &theirs.hash);
            is_relinked.then_some((&theirs.path, "relinked"))
        }
        // A directory is listed only while it is empty, or while commands start in it.
        _ if file_type(theirs.mode) == FileType::Directory && snapshot.has_files_in(&theirs.path) => None,
        _ => Some((&theirs.path, "removed")),
    });
    changes.min().map(|(path, change)| format!("{} was {change}", shown(as_path(path))))
}
