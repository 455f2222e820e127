//! Lists jobs and resolves job names.
//!
//! A waiting job is an acquire in a pool's queue, a running job is a worker's lease, and a finished job has a record of
//! its own. They are queried in that order, so that a job that advances between queries is not missed.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use remuda_client::{Client, Error};
use remuda_wire::MAKE_WAY_ACTOR;
use remuda_wire::reasons;
use remuda_wire::v1::{
    Job, ListEndedJobsRequest, ListEndedJobsResponse, ListEventsRequest, ListWaitersRequest, ListWorkersRequest, Role,
    Waiter, WhoAmIRequest, Worker, job, worker,
};

use crate::error::Failure;
use crate::names;
use crate::output::formatting::short_name;

/// The key of the label that holds a job's team.
const TEAM_LABEL: &str = "team";
/// The maximum number of finished jobs with the same name that a lookup fetches.
const MAX_JOBS_PER_NAME: usize = 100;

/// A waiting, running or finished job.
#[derive(Debug, Clone)]
pub(crate) enum JobEntry {
    Waiting(Waiter),
    /// A job that has or had a worker. The string describes anything notable about a running job.
    Leased(Job, String),
}

/// The filters for listing jobs.
#[derive(Debug, Default)]
pub(crate) struct JobQuery {
    /// The pool's resource name, `pools/{pool}`, or empty for all pools that the caller can access.
    pub(crate) pool: String,
    /// The job name to match: `NAME`, or `NAME@NUMBER` to select one of several jobs with that name.
    pub(crate) name: Option<String>,
    pub(crate) team: Option<String>,
    /// Whether to list only finished jobs that did not succeed.
    pub(crate) failed: bool,
    /// The maximum number of finished jobs to list.
    pub(crate) ended: usize,
}

impl JobEntry {
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Waiting(waiter) => &waiter.job_id,
            Self::Leased(job, _) => &job.job_id,
        }
    }

    /// Returns the number that distinguishes this job from others with the same name.
    fn number(&self) -> u64 {
        match self {
            Self::Waiting(waiter) => waiter.waiter,
            Self::Leased(job, _) => job.epoch,
        }
    }

    /// Returns the job's unambiguous name, `NAME@NUMBER`.
    pub(crate) fn unambiguous_name(&self) -> String {
        format!("{}@{}", self.name(), self.number())
    }

    pub(crate) fn holder(&self) -> &str {
        match self {
            Self::Waiting(waiter) => &waiter.holder,
            Self::Leased(job, _) => &job.holder,
        }
    }

    pub(crate) fn labels(&self) -> &HashMap<String, String> {
        match self {
            Self::Waiting(waiter) => &waiter.job_labels,
            Self::Leased(job, _) => &job.job_labels,
        }
    }

    /// Returns `true` if the job is waiting or running.
    pub(crate) fn is_live(&self) -> bool {
        !matches!(self, Self::Leased(job, _) if job.state() != job::State::Running)
    }

    /// Returns `true` if both jobs are leases that one holder got from one pool at the same moment.
    fn was_granted_with(&self, other: &Self) -> bool {
        let (Self::Leased(one, _), Self::Leased(other, _)) = (self, other) else { return false };
        let pool = |job: &Job| job.worker.split_once("/workers/").map(|(pool, _)| pool.to_owned());
        one.began_at == other.began_at && one.holder == other.holder && pool(one) == pool(other)
    }

    /// Returns the short name of the job's worker, or of the pool in which it is waiting.
    pub(crate) fn location(&self) -> String {
        match self {
            Self::Waiting(waiter) => short_name(&waiter.pool),
            Self::Leased(job, _) => short_name(&job.worker),
        }
    }
}

/// Splits `NAME@NUMBER` into its parts. Only a number of more than 15 digits counts, so that names such as `build@17`
/// stay intact.
pub(crate) fn split_job_name(name: &str) -> (&str, Option<u64>) {
    let numbered = name.rsplit_once('@').filter(|(_, digits)| digits.len() > 15);
    numbered.and_then(|(name, digits)| Some((name, Some(digits.parse().ok()?)))).unwrap_or((name, None))
}

/// Lists the jobs that match `query`: waiting jobs in queue order, then running and finished jobs, newest first.
pub(crate) async fn list_jobs(client: &Client, query: &JobQuery) -> Result<Vec<JobEntry>, Error> {
    let (name, number) =
        query.name.as_deref().map(split_job_name).map_or((None, None), |(name, number)| (Some(name), number));
    let job_id = name.unwrap_or_default();
    let mut jobs = if query.failed { Vec::new() } else { list_live_jobs(client, &query.pool, job_id).await? };
    // A replica of 0.6.0 lists the running jobs of all names.
    jobs.retain(|job| {
        name.is_none_or(|name| name == job.name())
            && number.is_none_or(|number| number == job.number())
            && query.team.as_ref().is_none_or(|team| job.labels().get(TEAM_LABEL) == Some(team))
    });

    if query.ended == 0 || (number.is_some() && matches!(jobs[..], [JobEntry::Waiting(_)])) {
        return Ok(jobs);
    }

    let page_size = if number.is_some() { 1000 } else { query.ended.min(1000) };
    let request = ListEndedJobsRequest {
        page_size: i32::try_from(page_size).unwrap_or_default(),
        parent: query.pool.clone(),
        job_id: job_id.to_owned(),
        selector: query.team.as_ref().map(|team| format!("{TEAM_LABEL}={team}")).unwrap_or_default(),
        failed: query.failed,
        ..Default::default()
    };

    let is_enough = |listed: &ListEndedJobsResponse| match number {
        Some(number) => listed.jobs.iter().any(|job| job.epoch == number),
        None => listed.jobs.len() >= query.ended,
    };
    let mut ended = client.list_until(request, is_enough).await?.jobs;
    ended.retain(|job| number.is_none_or(|number| number == job.epoch));
    ended.truncate(query.ended);

    // A job that ended between the two listings appears in both, so keep only its final state.
    let epochs: std::collections::HashSet<u64> = ended.iter().map(|job| job.epoch).collect();
    jobs.retain(|job| !epochs.contains(&job.number()));
    jobs.extend(ended.into_iter().map(|job| JobEntry::Leased(job, String::new())));
    Ok(jobs)
}

/// Lists the waiting and running jobs in a pool, or in all pools if `pool` is empty. An empty `job_id` means
/// jobs of any name.
async fn list_live_jobs(client: &Client, pool: &str, job_id: &str) -> Result<Vec<JobEntry>, Error> {
    let (mut waiting, mut running) = match live_jobs_in_pool(client, pool, job_id).await {
        // An account that is limited to some pools has to query each of them separately.
        Err(error) if pool.is_empty() && error.is(reasons::ROLE_MISSING.name) => {
            let mut all = (Vec::new(), Vec::new());
            for pool in names::list_pool_names(client).await? {
                let (waiting, running) = live_jobs_in_pool(client, &names::full_pool_name(&pool), job_id).await?;
                all.0.extend(waiting);
                all.1.extend(running);
            }
            all
        }
        all => all?,
    };
    running.sort_by_key(|job| Reverse(job.number()));
    waiting.append(&mut running);
    Ok(waiting)
}

/// Returns the names of the running jobs in a pool that match the selector `jobs`. A job appears once for each worker
/// it holds.
pub(crate) async fn running_jobs_matching(client: &Client, pool: &str, jobs: &str) -> Option<Vec<String>> {
    let selector = remuda_wire::selector::parse(jobs).ok()?;
    let running = running_jobs_in_pool(client, pool, "").await.ok()?;
    let labels = |job: &JobEntry| job.labels().iter().map(|(key, value)| ((**key).into(), (**value).into())).collect();
    let mut names: Vec<_> = running.iter().filter(|job| selector.matches(&labels(job))).map(JobEntry::name).collect();
    names.sort_unstable();
    Some(names.into_iter().map(str::to_owned).collect())
}

async fn live_jobs_in_pool(client: &Client, pool: &str, job_id: &str) -> Result<(Vec<JobEntry>, Vec<JobEntry>), Error> {
    let request =
        ListWaitersRequest { pool: pool.to_owned(), job_id: job_id.to_owned(), page_size: 1000, ..Default::default() };
    let mut waiters = client.list(request).await?.waiters;
    waiters.sort_by_key(crate::output::waiting::queue_sort_key);
    Ok((waiters.into_iter().map(JobEntry::Waiting).collect(), running_jobs_in_pool(client, pool, job_id).await?))
}

async fn running_jobs_in_pool(client: &Client, pool: &str, job_id: &str) -> Result<Vec<JobEntry>, Error> {
    let request = ListWorkersRequest {
        parent: pool.to_owned(),
        job_id: job_id.to_owned(),
        states: vec![worker::State::Busy.into()],
        page_size: 1000,
        ..Default::default()
    };
    Ok(client.list(request).await?.workers.into_iter().filter_map(job_running_on).collect())
}

fn job_running_on(mut worker: Worker) -> Option<JobEntry> {
    let lease = worker.lease?;
    let about = match &worker.cordon {
        _ if lease.interrupted => "its host was restarted, or the job was lost there".to_owned(),
        _ if lease.agent_silent => "its host does not answer".to_owned(),
        Some(cordon) if cordon.actor == MAKE_WAY_ACTOR => format!("is about to make way {}", cordon.reason),
        Some(cordon) if cordon.drain_deadline_ms > 0 => format!("is to be stopped: {} drains its worker", cordon.actor),
        _ => String::new(),
    };
    let job = Job {
        job_id: lease.job_id,
        epoch: lease.epoch,
        state: job::State::Running.into(),
        host: worker.labels.remove("host").unwrap_or_default(),
        worker: worker.name,
        holder: lease.holder,
        job_labels: lease.job_labels,
        began_at: lease.granted_at,
        execution_endpoint: lease.execution_endpoint,
        commands_disabled: lease.commands_disabled,
        ..Default::default()
    };
    Some(JobEntry::Leased(job, about))
}

/// Returns the caller's team and role, or `None` if the caller has no account.
pub(crate) async fn caller_team_and_role(client: &Client) -> Result<Option<(String, Role)>, Error> {
    let account = match client.request(WhoAmIRequest {}).await {
        Err(error) if error.is(reasons::UNKNOWN_METHOD.name) => None,
        answer => answer?.account,
    };
    Ok(account.map(|account| {
        let role = account.role();
        (if account.team.is_empty() { account.name } else { account.team }, role)
    }))
}

/// Returns the jobs with the given name, best match first. Other teams' jobs are only considered if the caller's team
/// has none.
pub(crate) async fn find_jobs_by_name(client: &Client, name: &str, pool: &str) -> Result<Vec<JobEntry>, Failure> {
    let team = caller_team_and_role(client).await?.map(|(team, _)| team);
    let mut query =
        JobQuery { pool: pool.to_owned(), name: Some(name.to_owned()), team, ended: MAX_JOBS_PER_NAME, failed: false };
    let mut jobs = list_jobs(client, &query).await?;
    if jobs.is_empty() && query.team.take().is_some() {
        jobs = list_jobs(client, &query).await?;
    }
    if jobs.is_empty()
        && let (name, Some(waiter)) = split_job_name(name)
    {
        query.name = Some(name.to_owned());
        jobs = select_granted_to(client, waiter, list_jobs(client, &query).await?).await?;
    }

    if jobs.is_empty() {
        return Err(Failure::NotFound(format!("there is no job {name}; `remuda jobs` lists the last day's jobs")));
    }
    Ok(jobs)
}

/// Finds a job that has just left the queue by its number alone, because a holder may rename its job, as `remuda
/// runners` does. Returns `None` if the job got no worker.
pub(crate) async fn find_renamed_job(client: &Client, waiter: &Waiter) -> Result<Option<JobEntry>, Error> {
    let query = JobQuery { pool: waiter.pool.clone(), ended: MAX_JOBS_PER_NAME, ..JobQuery::default() };
    let jobs = list_jobs(client, &query).await?;
    Ok(select_granted_to(client, waiter.waiter, jobs).await?.into_iter().next())
}

/// Selects the leases of the job that had the number `waiter` while it waited. Each lease has a new number.
async fn select_granted_to(client: &Client, waiter: u64, jobs: Vec<JobEntry>) -> Result<Vec<JobEntry>, Error> {
    let pools = jobs.iter().filter_map(|job| match job {
        JobEntry::Leased(job, _) if job.epoch > waiter => Some(job.worker.split_once("/workers/")?.0),
        _ => None,
    });

    for pool in pools.collect::<BTreeSet<_>>() {
        let epochs = find_granted_epochs(client, pool, waiter).await?;
        if !epochs.is_empty() {
            return Ok(jobs.iter().filter(|job| epochs.contains(&job.number())).cloned().collect());
        }
    }
    Ok(Vec::new())
}

/// Searches a pool's events, newest first, for the leases that ended a wait. Finds none if the wait ended without a
/// worker, or if its events are no longer kept.
async fn find_granted_epochs(client: &Client, pool: &str, waiter: u64) -> Result<Vec<u64>, Error> {
    let mut request =
        ListEventsRequest { parent: pool.to_owned(), page_size: 1000, routine: true, ..Default::default() };
    let detail = format!("waiter {waiter}");

    loop {
        let page = client.request(request.clone()).await?;
        let mut events = page.events.iter().rev();
        if let Some(end) = events.find(|event| event.detail == detail) {
            // The end of a wait follows its grants, and names the first of them.
            let grants = events.take_while(|event| end.epoch != 0 && event.epoch >= end.epoch);
            return Ok(grants.map(|event| event.epoch).collect());
        }
        if !page.more {
            return Ok(Vec::new());
        }
        request.before_revision = page.from_revision;
    }
}

/// Returns the waiting or running job with the given name, or else the latest finished one. Fails if several are
/// active.
pub(crate) async fn resolve_single_job(client: &Client, name: &str) -> Result<JobEntry, Failure> {
    single_job(find_jobs_by_name(client, name, "").await?, name)
}

/// Finds the job with the given name, like [`resolve_single_job`], but also accepts a job that leased several workers
/// at once. Such a job has one entry per worker. Returns one entry and a list of the others, if any.
pub(crate) async fn resolve_request(client: &Client, name: &str) -> Result<(JobEntry, Vec<JobEntry>), Failure> {
    let jobs = find_jobs_by_name(client, name, "").await?;
    let mut live: Vec<_> = jobs.iter().filter(|job| job.is_live()).cloned().collect();
    if live.len() > 1 && live.windows(2).all(|pair| pair[0].was_granted_with(&pair[1])) {
        return Ok((live.remove(0), live));
    }
    Ok((single_job(jobs, name)?, Vec::new()))
}

fn single_job(mut jobs: Vec<JobEntry>, name: &str) -> Result<JobEntry, Failure> {
    let live: Vec<String> = jobs.iter().filter(|job| job.is_live()).map(JobEntry::unambiguous_name).collect();
    if live.len() > 1 {
        return Err(Failure::usage(format!(
            "several jobs are called {name}, so name one: {}",
            crate::output::formatting::join_names_with_limit(live, 8)
        )));
    }
    Ok(jobs.swap_remove(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_off_only_long_numeric_suffixes() {
        assert_eq!(split_job_name("a@b@1885601122667724807"), ("a@b", Some(1_885_601_122_667_724_807)));
        for name in ["build", "build@17", "me@example.org", "x@99999999999999999999999"] {
            assert_eq!(split_job_name(name), (name, None));
        }
    }
}
