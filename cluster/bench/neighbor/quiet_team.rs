//! A team that holds one lease and runs short jobs on a second worker, and records what goes wrong.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::Result;
use remuda_client::{Acquire, Client, Lease};
use remuda_testbed::settings;
use remuda_wire::v1::JobOutcome;

use super::create_account;
use crate::fleet::median_and_range;
use crate::process::start_daemon;
use crate::replicas::Replicas;

/// The time to live of the leases, and the longest wait for a worker.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The team's client and its results so far.
pub(super) struct QuietTeam {
    client: Client,
    acquire: Acquire,
    long_lease: Lease,
    job_milliseconds: Vec<f64>,
    failed_jobs: u32,
}

impl QuietTeam {
    /// Creates the team's account and pool, starts a real agent, and takes the long lease.
    pub(super) async fn start(replicas: &mut Replicas) -> Result<Self> {
        replicas.run_cli(&["pool", "create", "quiet"])?;
        let config = format!("cgroup = \"off\"\ncontainment = \"off\"\n{}", settings::workers("quiet", 1..=2));
        start_daemon(replicas.set.add_agent(&config)?, &[])?;

        let token = create_account(&Client::fixed(&replicas.set.endpoints)?, "quiet").await?;
        let client = Client::builder(&replicas.set.endpoints).token(token).build()?;
        let acquire = Acquire { ttl: Some(TIMEOUT), ..Acquire::new("pools/quiet", "job".parse()?).wait(TIMEOUT) };
        let long_lease = client.acquire(&acquire).await?;

        Ok(Self { client, acquire, long_lease, job_milliseconds: Vec::new(), failed_jobs: 0 })
    }

    /// Runs one job after another. Each has to queue, because the worker is still being cleaned after the last.
    pub(super) async fn run_jobs(&mut self) -> Infallible {
        loop {
            let began = Instant::now();
            match self.run_job().await {
                Ok(()) => self.job_milliseconds.push(began.elapsed().as_secs_f64() * 1e3),
                Err(error) => {
                    eprintln!("a job of the other team failed: {error:#}");
                    self.failed_jobs += 1;
                }
            }
        }
    }

    async fn run_job(&self) -> Result<()> {
        let lease = self.client.acquire(&self.acquire).await?;
        self.client.begin_return(lease.key(), JobOutcome::Success).await?;
        Ok(())
    }

    pub(super) fn summary(&self) -> String {
        let lease = if self.long_lease.status().ended.is_some() { "lost" } else { "kept" };
        let jobs = match self.job_milliseconds.len() {
            0 => "no jobs".to_owned(),
            count => format!("{count} jobs of {} ms", median_and_range(self.job_milliseconds.clone(), 0)),
        };
        format!("{jobs}, {} failed, lease {lease}", self.failed_jobs)
    }
}
