//! Preserves the order of the user's edits in the modification times on the worker, so that `make` regenerates a
//! committed file whose source was edited.
//!
//! The client sends ranks instead of times, so clocks do not matter. Files that are the same as in git's `HEAD` have
//! rank 0, because the order in which a checkout wrote them means nothing.
//!
//! An unchanged file is only ranked if the sync undoes a job's changes. If a job regenerated `parser.c` from an edited
//! `parser.y`, the next sync restores the old `parser.c`, which would then look up to date.

use std::collections::{HashMap, HashSet};

use super::send::ListedFile;

/// Ranks the files with uncommitted edits by modification time, so that the worker can reproduce their order. Returns a
/// map from a file's index in `listed` to its rank, starting at 1. Normally only the files that will be sent
/// (`changed`) are ranked. If the sync overwrites a job's changes (`undoes_job_changes`), files newer than the oldest
/// of those are ranked too.
pub(super) fn rank_edited_files(
    listed: &[ListedFile],
    changed: &[usize],
    undoes_job_changes: bool,
    list_committed: impl FnOnce() -> HashSet<Vec<u8>>,
) -> HashMap<usize, u32> {
    let with_time = |number: usize| Some((listed[number].modified?, number));
    let mut files: Vec<_> = changed.iter().copied().filter_map(with_time).collect();
    if let Some(&(oldest, _)) = files.iter().min().filter(|_| undoes_job_changes) {
        files.extend((0..listed.len()).filter_map(with_time).filter(|(time, _)| *time > oldest));
    }
    files.sort_unstable();
    files.dedup();
    if files.len() < 2 {
        return HashMap::new();
    }
    let committed = list_committed();
    files.retain(|(_, number)| !committed.contains(&listed[*number].file.path));
    let ranked = files.chunk_by(|first, second| first.0 == second.0).zip(1..);
    ranked.flat_map(|(same_time, rank)| same_time.iter().map(move |(_, number)| (*number, rank))).collect()
}
