//! Remembers the IDs of the jobs that have recently ended on a worker, so that a late return is not taken for a later
//! job with the same ID. The history of jobs knows this too, but all pools share its capacity.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::limits::{RECENT_JOBS_MAX, REUSED_ID_WINDOW};
use crate::time::LogTime;

/// The hashed ID and the end of each of a worker's latest jobs, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecentJobs(Vec<([u8; 4], LogTime)>);

impl RecentJobs {
    pub(crate) fn add(&mut self, job: &str, now: LogTime) {
        self.0.retain(|(_, ended)| now.since(*ended) <= REUSED_ID_WINDOW);
        self.0.drain(..(self.0.len() + 1).saturating_sub(RECENT_JOBS_MAX));
        self.0.push((hash(job), now));
    }

    /// Returns whether a job with this ID has ended within [`REUSED_ID_WINDOW`], or `None` if too many jobs have ended
    /// to tell.
    pub(crate) fn contains(&self, job: &str, now: LogTime) -> Option<bool> {
        let recent = || self.0.iter().filter(|(_, ended)| now.since(*ended) <= REUSED_ID_WINDOW);
        let is_found = recent().any(|(id, _)| *id == hash(job));
        (is_found || recent().count() < RECENT_JOBS_MAX).then_some(is_found)
    }
}

fn hash(job: &str) -> [u8; 4] {
    let [a, b, c, d, ..] = xxh3_64(job.as_bytes()).to_le_bytes();
    [a, b, c, d]
}
