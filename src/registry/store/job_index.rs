//! A compact in-memory summary of every ended job, so that a filtered list does not read all their rows from storage.
//!
//! A search scans the summaries, of which there are about [`RETURNS_MAX`](crate::limits::RETURNS_MAX) at most. They are
//! kept in the order in which jobs end, which makes updates cheaper than in a tree sorted by name. Updates are far more
//! frequent than searches.
//!
//! The index is derived from the rows when the state is loaded. It is not stored, and is not part of the state digest.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use crate::id::Token;
use crate::model::job::{EndedJob, JobEnd};
use crate::scheduling::affinity::TEAM_LABEL;

/// The conditions by which ended jobs can be found without reading their rows. The default matches every job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EndedJobFilter<'a> {
    /// The ID that the job must have.
    pub job: Option<&'a str>,
    /// The ID of the pool in which the job must have run.
    pub pool: Option<&'a str>,
    /// The value that the job's `team` label must have.
    pub team: Option<&'a str>,
    /// Whether the job must have ended without success.
    pub failed: bool,
}

/// The properties of an ended job that a filter can test. Texts are replaced by their hashes.
#[derive(Debug, Clone, Copy)]
struct JobSummary {
    job: u32,
    pool: u32,
    team: u32,
    failed: bool,
}

/// The summaries of the ended jobs, each keyed by the ID of the cleaning that followed the job (its return ID).
#[derive(Debug, Clone, Default)]
pub(super) struct JobIndex(BTreeMap<Token, JobSummary>);

impl JobIndex {
    pub(super) fn insert(&mut self, return_id: Token, job: &EndedJob) {
        let summary = JobSummary {
            job: hash(job.job.as_str()),
            pool: hash(job.worker.pool.as_str()),
            team: job.labels.get(TEAM_LABEL).map_or(0, |team| hash(team)),
            failed: job.end != JobEnd::Succeeded,
        };
        self.0.insert(return_id, summary);
    }

    pub(super) fn remove(&mut self, return_id: Token) {
        self.0.remove(&return_id);
    }

    /// Finds up to `limit` ended jobs that may match `filter`, newest first. Each job is identified by the ID of the
    /// cleaning that followed it, and only IDs below `before` are searched.
    pub(super) fn find(&self, filter: EndedJobFilter<'_>, before: Token, limit: usize) -> Vec<Token> {
        let [job, pool, team] = [filter.job, filter.pool, filter.team].map(|text| text.map(hash));
        let matches = |summary: &JobSummary| {
            job.is_none_or(|job| job == summary.job)
                && pool.is_none_or(|pool| pool == summary.pool)
                && team.is_none_or(|team| team == summary.team)
                && (summary.failed || !filter.failed)
        };
        self.0.range(..before).rev().filter(|(_, summary)| matches(summary)).take(limit).map(|(id, _)| *id).collect()
    }
}

fn hash(text: &str) -> u32 {
    xxh3_64(text.as_bytes()) as u32
}
