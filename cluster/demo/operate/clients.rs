//! Background clients that measure the impact of each step of the operations rehearsal.
//!
//! ```text
//!   writer   small writes, back to back ──────────> the longest gap between two successful writes
//!   callers  acquire, run a job, return, repeat ──> failed calls, and files that jobs found on their worker
//! ```
//! Each job lists the directory that its pool lets jobs write to, and leaves a file there. The next job must find it
//! empty.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use remuda_client::execution::Output;
use remuda_client::wire::v1::{JobOutcome, UncordonWorkerRequest};
use remuda_client::{Acquire, Client, Lease};
use tokio::task::JoinSet;

/// The number of clients that run jobs. It is half the number of workers, so a worker is always free.
const CALLERS: u64 = 4;
/// How long an acquire may wait for a worker.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two jobs of one client.
const JOB_INTERVAL: Duration = Duration::from_millis(50);
/// The pause between two writes, which is also the resolution of the measured gap.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);
/// The maximum number of failure messages to show per step.
const FAILURES_SHOWN: usize = 3;
/// The job script. It lists files left by earlier jobs and then leaves one of its own.
const JOB: &str = r#"ls -A "$REMUDA_FOLDERS"; echo "$REMUDA_EPOCH" >"$REMUDA_FOLDERS/left-by-$REMUDA_EPOCH""#;

/// The impact of one step, as observed by the clients.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClientImpact {
    /// The longest time between two successful writes.
    pub(crate) gap: Duration,
    /// The number of successful writes.
    pub(crate) writes: u64,
    /// The number of jobs that ran.
    pub(crate) jobs: u64,
    /// The number of failed calls.
    pub(crate) failed: u64,
    /// The error messages of the first few failed calls.
    pub(crate) failures: Vec<String>,
    /// Descriptions of the files that jobs found left over from earlier jobs.
    pub(crate) leftovers: Vec<String>,
}

#[derive(Default)]
struct Shared {
    impact: Mutex<ClientImpact>,
    stopped: AtomicBool,
    jobs: AtomicU64,
}

impl Shared {
    fn record(&self, change: impl FnOnce(&mut ClientImpact)) {
        change(&mut self.impact.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn fail(&self, what: &str, error: &dyn std::fmt::Display) {
        self.record(|impact| {
            impact.failed += 1;
            if impact.failures.len() < FAILURES_SHOWN {
                impact.failures.push(format!("{what}: {error}"));
            }
        });
    }

    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }
}

/// A handle to the running background clients.
pub(crate) struct Clients {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

impl Clients {
    /// Starts the clients, each with its own connection.
    pub(crate) fn start(endpoints: &[String]) -> Result<Self> {
        let shared = Arc::new(Shared::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(write(Client::new(endpoints)?, Arc::clone(&shared)));
        for _ in 0..CALLERS {
            tasks.spawn(run_jobs(Client::new(endpoints)?, Arc::clone(&shared)));
        }
        Ok(Self { shared, tasks })
    }

    /// Returns what the clients observed since the last call, and resets the counters.
    pub(crate) fn impact(&self) -> ClientImpact {
        std::mem::take(&mut *self.shared.impact.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Stops the clients and waits for their current calls to finish.
    pub(crate) async fn shut_down(mut self) -> Result<()> {
        self.shared.stopped.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended?;
        }
        Ok(())
    }
}

/// Repeatedly sends a no-op uncordon and records the gaps. Unlike renewals, which are batched, it is written to the log
/// immediately.
async fn write(client: Client, shared: Arc<Shared>) {
    let request = || UncordonWorkerRequest {
        name: "pools/default/workers/w-1".to_owned(),
        actor: "the demonstration".to_owned(),
        reason: "to write something".to_owned(),
        ..Default::default()
    };
    let mut last = Instant::now();
    while !shared.is_stopped() {
        match client.write(request()).await {
            Ok(_) => {
                shared.record(|impact| {
                    impact.gap = impact.gap.max(last.elapsed());
                    impact.writes += 1;
                });
                last = Instant::now();
            }
            Err(error) => shared.fail("a write", &error),
        }
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}

async fn run_jobs(client: Client, shared: Arc<Shared>) {
    while !shared.is_stopped() {
        tokio::time::sleep(JOB_INTERVAL).await;
        let job = format!("job-{}", shared.jobs.fetch_add(1, Ordering::Relaxed));
        let lease = match acquire(&client, &job).await {
            Ok(lease) => lease,
            Err(error) => {
                shared.fail("an acquire", &format!("{error:#}"));
                continue;
            }
        };
        match run(&client, &lease).await {
            Ok(found) => shared.record(|impact| {
                impact.jobs += 1;
                impact.leftovers.extend(found.lines().map(|file| format!("{job} on {} found {file}", lease.worker())));
            }),
            Err(error) => shared.fail("a job", &format!("{error:#}")),
        }
        if let Err(error) = client.begin_return(lease.key(), JobOutcome::Success).await {
            shared.fail("a return", &error);
            // Stop renewing the lease, since it will not be returned.
            client.stop_renewing(&lease);
        }
    }
}

async fn acquire(client: &Client, job: &str) -> Result<Lease> {
    Ok(client.acquire(&Acquire::new("pools/default", job.parse()?).wait(ACQUIRE_TIMEOUT)).await?)
}

/// Runs the job and returns its stdout.
async fn run(client: &Client, lease: &Lease) -> Result<String> {
    let execution = client.execution(lease.key())?;
    execution.start(["sh", "-c", JOB].map(str::to_owned).into(), HashMap::new(), false).await?;
    let mut attached = execution.attach();
    let mut printed = Vec::new();
    while let Some(part) = attached.next().await {
        match part? {
            Output::Stdout(bytes) => printed.extend(bytes),
            Output::Exit(status) => {
                let succeeded = status.code == 0 && status.signal == 0 && status.failure.is_empty();
                anyhow::ensure!(succeeded, "the job ended with {status:?}");
            }
            Output::Stderr(_) | Output::Dropped(_) => {}
        }
    }
    Ok(String::from_utf8_lossy(&printed).into_owned())
}
