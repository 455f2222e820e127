//! Reproduces the order of modification times on the other side of a transfer, so that `make` decides as it would here.
//!
//! The sender gives ranks instead of times, so clocks do not matter. Times on the worker only advance, because an
//! earlier time could hide a change from a build product that the project does not list.

use std::time::{Duration, SystemTime};

/// The rank of anything that `make` does not date, such as a symlink or a file in `.git`.
pub(super) const UNRANKED: u32 = 0;
/// The rank of files that are older than all others, but have no order among themselves.
pub(super) const UNORDERED: u32 = 1;
/// The distance between the times of two successive ranks on the worker.
pub(super) const TIME_STEP: Duration = Duration::from_micros(1);

/// Returns the rank of each time. Equal times get equal ranks, and the lowest is above [`UNORDERED`].
pub(super) fn rank_times(times: &[Option<SystemTime>]) -> Vec<u32> {
    let mut distinct: Vec<_> = times.iter().flatten().collect();
    distinct.dedup();
    distinct.sort_unstable();
    distinct.dedup();
    let rank = |time| UNORDERED + 1 + distinct.partition_point(|other| **other < time) as u32;
    times.iter().map(|time| time.map_or(UNRANKED, rank)).collect()
}

/// Returns the files whose times must advance to match their ranks, each with the earliest time that does.
pub(super) fn advance_times<F: Copy>(mut files: Vec<(u32, SystemTime, F)>) -> Vec<(F, SystemTime)> {
    files.sort_unstable_by_key(|(rank, ..)| *rank);

    let mut advanced = Vec::new();
    let mut latest = SystemTime::UNIX_EPOCH;
    for group in files.chunk_by(|first, second| first.0 == second.0) {
        latest = group.iter().fold(latest + TIME_STEP, |latest, (_, time, _)| latest.max(*time));
        let outdated = group.iter().filter(|(rank, time, _)| *rank != UNORDERED && *time < latest);
        advanced.extend(outdated.map(|(.., file)| (*file, latest)));
    }
    advanced
}
