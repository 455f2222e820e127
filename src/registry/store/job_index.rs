//! A compact in-memory summary of every ended job, so that a filtered list does not read all their rows from storage.
//!
//! A search scans the summaries, of which there are about [`RETURNS_MAX`](crate::limits::RETURNS_MAX) at most. They are
//! kept in the order in which jobs end, which makes updates cheaper than in a tree sorted by name. Updates are far more
//! frequent than searches. Only the pools that refuse used job IDs also have such a tree.
//!
//! The index is derived from the rows when the state is loaded. It is not stored, and is not part of the state digest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use crate::id::{PoolId, Token};
use crate::model::job::{EndedJob, JobEnd};
use crate::scheduling::affinity::TEAM_LABEL;
use crate::store::job_ids::{JobIdHash, hash_both_ids};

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

/// The properties of an ended job that are needed without reading its row. Most texts are replaced by their hashes.
#[derive(Debug, Clone)]
struct JobSummary {
    job: u32,
    pool: u32,
    team: u32,
    failed: bool,
    has_started: bool,
    /// The job's latest and first ID.
    ids: [JobIdHash; 2],
    worker: Arc<str>,
    epoch: Token,
}

#[derive(Debug, Clone, Default)]
pub(super) struct JobIndex {
    /// The summaries of the ended jobs, each keyed by the ID of the cleaning that followed the job (its return ID).
    summaries: BTreeMap<Token, JobSummary>,
    /// The hashes of the pools whose jobs are in `by_id`.
    tracked_pools: BTreeSet<u32>,
    /// The job IDs and return IDs of the tracked pools' jobs, except those that did not start.
    by_id: BTreeSet<(JobIdHash, Token)>,
}

impl JobIndex {
    /// Adds a job. `worker` is the name of its worker, which the caller may share with other records.
    pub(super) fn insert(&mut self, return_id: Token, job: &EndedJob, worker: &Arc<str>) {
        let summary = JobSummary {
            job: hash(job.job.as_str()),
            pool: hash(job.worker.pool.as_str()),
            team: job.labels.get(TEAM_LABEL).map_or(0, |team| hash(team)),
            failed: job.end != JobEnd::Succeeded,
            has_started: job.has_started(),
            ids: hash_both_ids(&job.worker.pool, job.job.as_str(), &job.labels),
            worker: Arc::clone(worker),
            epoch: job.epoch,
        };

        if summary.has_started && self.tracked_pools.contains(&summary.pool) {
            self.by_id.extend(summary.ids.map(|id| (id, return_id)));
        }
        self.summaries.insert(return_id, summary);
    }

    pub(super) fn remove(&mut self, return_id: Token) {
        let summary = self.summaries.remove(&return_id);
        for id in summary.filter(|it| self.tracked_pools.contains(&it.pool)).into_iter().flat_map(|it| it.ids) {
            self.by_id.remove(&(id, return_id));
        }
    }

    /// Lets [`Self::first_with_id`] find the earlier and future jobs of these pools.
    pub(super) fn track_ids_of<'a>(&mut self, pools: impl IntoIterator<Item = &'a PoolId>) {
        let hashes = pools.into_iter().map(|pool| hash(pool.as_str()));
        let added: BTreeSet<_> = hashes.filter(|pool| self.tracked_pools.insert(*pool)).collect();
        if added.is_empty() {
            return;
        }

        let jobs = self.summaries.iter().filter(|(_, summary)| summary.has_started && added.contains(&summary.pool));
        self.by_id.extend(jobs.flat_map(|(return_id, summary)| summary.ids.map(|id| (id, *return_id))));
    }

    /// Returns the worker's name and the epoch of the first job that started under this ID.
    pub(super) fn first_with_id(&self, id: JobIdHash) -> Option<(Arc<str>, Token)> {
        let (_, return_id) = self.by_id.range((id, Token(0))..=(id, Token(u64::MAX))).next()?;
        self.summaries.get(return_id).map(|summary| (Arc::clone(&summary.worker), summary.epoch))
    }

    /// Finds up to `limit` ended jobs that may match `filter`, newest first. Each job is identified by the ID of the
    /// cleaning that followed it, and only IDs below `before` are searched.
    pub(super) fn find(&self, filter: EndedJobFilter<'_>, before: Token, limit: usize) -> Vec<Token> {
        let wanted = [filter.job, filter.pool, filter.team].map(|text| text.map(hash));
        let matches = |summary: &JobSummary| {
            let mut fields = wanted.iter().zip([summary.job, summary.pool, summary.team]);
            let has_wanted_fields = fields.all(|(wanted, found)| wanted.is_none_or(|wanted| wanted == found));
            has_wanted_fields && (summary.failed || !filter.failed)
        };
        self.summaries
            .range(..before)
            .rev()
            .filter(|(_, summary)| matches(summary))
            .take(limit)
            .map(|(id, _)| *id)
            .collect()
    }
}

/// Hashes a job's ID for the indexes of running and waiting jobs.
pub(crate) fn hash_job_name(job: &str) -> u64 {
    xxh3_64(job.as_bytes())
}

fn hash(text: &str) -> u32 {
    xxh3_64(text.as_bytes()) as u32
}
