//! Read-only queries that the nemesis uses to pick its targets and measure its effects. They are not recorded in the
//! history.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use remuda_wire::v1;
use tokio::task::JoinSet;

use super::{Cluster, admin_port, config, is_in_main_pool, limits};
use crate::history::records::ListedJob;
use crate::plan::pools::{POOL, short_name};

impl Cluster {
    /// Lists the workers of the main pool.
    pub(crate) async fn workers(&self) -> Result<Vec<v1::Worker>> {
        Ok(self.all_workers().await?.into_iter().filter(is_in_main_pool).collect())
    }

    /// Lists the workers of all pools.
    pub(crate) async fn all_workers(&self) -> Result<Vec<v1::Worker>> {
        let request = v1::ListWorkersRequest { page_size: 1000, ..Default::default() };
        Ok(self.client.list(request).await?.workers)
    }

    /// Lists all ended jobs, along with the revision at which the list was read.
    pub(crate) async fn ended_jobs(&self) -> Result<(u64, Vec<ListedJob>)> {
        let answer = self.client.list(v1::ListEndedJobsRequest { page_size: 1000, ..Default::default() }).await?;
        let listed = |job: v1::Job| ListedJob {
            state: format!("{:?}", job.state()),
            worker: short_name(&job.worker),
            return_id: job.return_name.rsplit('/').next().and_then(|id| id.parse().ok()).unwrap_or(0),
            epoch: job.epoch,
            job: job.job_id,
        };
        Ok((answer.header.map_or(0, |header| header.revision), answer.jobs.into_iter().map(listed).collect()))
    }

    /// Returns the number of seconds by which the leader finds a replica's clock to differ from the others.
    pub(crate) async fn clock_skew(&self) -> Result<i64> {
        let status = self.client.request(v1::GetClusterStatusRequest {}).await?;
        let check = status.checks.iter().find(|check| check.name == "CLOCK_ODD").context("no check of the clocks")?;
        Ok(check.problem.rsplit(' ').find_map(|word| word.parse().ok()).unwrap_or(0))
    }

    /// Returns the number of workers that are Lost or whose agent is silent.
    pub(crate) async fn count_unserved_workers(&self) -> Result<usize> {
        let missed = |worker: &&v1::Worker| {
            worker.state() == v1::worker::State::Lost || worker.lease.as_ref().is_some_and(|lease| lease.agent_silent)
        };
        Ok(self.workers().await?.iter().filter(missed).count())
    }

    /// Returns one of a replica's metrics, named without the `remuda_` prefix. Returns `None` if it is unavailable.
    pub(crate) async fn metric(&self, replica: u64, name: &str) -> Option<f64> {
        let security = self.config.security.as_ref();
        let text = admin_port::get(security, replica, "/metrics", limits::REPLICA_QUERY_TIMEOUT).await.ok()?;
        metric(&text, name)
    }

    /// Returns the slots of the replicas that consider themselves leader. There may be several, because a partitioned
    /// leader does not know that it was replaced.
    pub(crate) async fn primaries(&self) -> Vec<u64> {
        let mut queries = JoinSet::new();
        for slot in self.replicas.iter().map(|replica| replica.id) {
            let security = self.config.security.clone();
            queries.spawn(async move {
                // With TLS, each request starts curl, which can take longer than `REPLICA_QUERY_TIMEOUT` under load.
                let text = admin_port::get(security.as_ref(), slot, "/metrics", limits::REQUEST_TIMEOUT).await.ok()?;
                (metric(&text, "raft_is_leader") == Some(1.0)).then_some(slot)
            });
        }

        let mut leaders: Vec<u64> = queries.join_all().await.into_iter().flatten().collect();
        leaders.sort_unstable();
        leaders
    }

    /// Waits up to `limit` for the replica in `slot` to consider itself leader, and then returns the
    /// [`primaries`](Self::primaries). Followers name a new leader before it is ready to lead.
    pub(crate) async fn primaries_once_leading(&self, slot: u64, limit: Duration) -> Vec<u64> {
        let deadline = Instant::now() + limit;
        loop {
            let leaders = self.primaries().await;
            if leaders.contains(&slot) || Instant::now() >= deadline {
                return leaders;
            }
            tokio::time::sleep(limits::POLL_INTERVAL).await;
        }
    }

    /// Returns the index of the agent that serves `worker`.
    pub(crate) fn agent_of(&self, worker: &str) -> Option<usize> {
        let number: u64 = worker.rsplit_once("/w-")?.1.parse().ok()?;
        usize::try_from(number.checked_sub(1)? / self.config.workers).ok()
    }

    /// Returns a worker's directory on its host, given the worker's short name.
    pub(crate) fn worker_directory_of(&self, worker: &str) -> Option<PathBuf> {
        let agent = u64::try_from(self.agent_of(worker)?).ok()? + 1;
        Some(config::worker_directory(agent, worker))
    }

    /// Returns the numbers of passed and failed health checks in the main pool.
    pub(crate) async fn checks(&self) -> Result<(u64, u64)> {
        let request = v1::GetPoolStatsRequest { name: format!("pools/{POOL}"), ..Default::default() };
        let stats = self.client.request(request).await?.stats.context("the response has no pool statistics")?;
        Ok((stats.health_passed, stats.health_failed))
    }
}

/// Extracts the value of an unlabeled metric from Prometheus text output.
fn metric(text: &str, name: &str) -> Option<f64> {
    let line = text.lines().find_map(|line| line.strip_prefix("remuda_")?.strip_prefix(name)?.strip_prefix(' '))?;
    line.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_lookup_matches_the_whole_name() {
        let text =
            "# HELP remuda_raft_term Term\nremuda_raft_terms 9\nremuda_raft_term 4\nremuda_raft_up{peer=\"1\"} 2\n";
        assert_eq!(metric(text, "raft_term"), Some(4.0));
        assert_eq!((metric(text, "raft_up"), metric(text, "raft")), (None, None));
    }
}
