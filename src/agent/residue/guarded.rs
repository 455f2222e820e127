//! Notices changes to guarded paths until the cluster's upgrade is finished, from which time jobs cannot make any.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Returns `true` if anything at or below `path` has changed since `baseline` was written. The nearest existing parent
/// stands in for a missing path.
pub(super) fn has_changed(path: &Path, baseline: &fs::Metadata) -> bool {
    let Ok(status) = fs::symlink_metadata(path) else {
        let parent = path.ancestors().find_map(|parent| fs::symlink_metadata(parent).ok());
        return parent.is_some_and(|parent| is_newer(&parent, baseline));
    };
    let entries = status.is_dir().then(|| fs::read_dir(path).ok()).flatten().into_iter().flatten().flatten();
    is_newer(&status, baseline) || entries.into_iter().any(|entry| has_changed(&entry.path(), baseline))
}

fn is_newer(status: &fs::Metadata, baseline: &fs::Metadata) -> bool {
    (status.ctime(), status.ctime_nsec()) > (baseline.mtime(), baseline.mtime_nsec())
}
