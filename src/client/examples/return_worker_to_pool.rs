//! Leases a worker, works on it for a few seconds, and returns it to its pool.
//!
//! Start a cluster with `remuda dev`, and run `cargo run -p remuda-client --example return_worker_to_pool`. You can
//! kill the leader at any point: the client moves to another replica, and each step still takes effect exactly once.

use std::error::Error;
use std::time::Duration;

use remuda_client::{Acquire, Client, WorkerReturnError};

/// The endpoints of `remuda dev`, which are used unless `REMUDA_ENDPOINTS` is set.
const DEV_ENDPOINTS: &str = "127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::var("REMUDA_ENDPOINTS").unwrap_or_else(|_| DEV_ENDPOINTS.to_owned());
    run_job(&endpoints, tokio::time::sleep(Duration::from_secs(5))).await
}

/// Holds a worker until `work` is done, and then waits until the worker is back in its pool.
pub(crate) async fn run_job(endpoints: &str, work: impl Future<Output = ()>) -> Result<(), Box<dyn Error>> {
    let client = Client::new([endpoints])?;
    let request = Acquire::new("pools/default", "example".parse()?).wait(Duration::from_secs(30));
    let mut lease = client.acquire(&request).await?;
    let worker = lease.worker().clone();
    println!("leased {worker} with epoch {} and labels {:?}", lease.epoch(), lease.labels());

    // The client renews the lease in the background. If it ends anyway, another job may get the worker, so stop
    // working.
    tokio::select! {
        () = work => {}
        ended = lease.ended() => return Err(format!("the lease was lost: {}", ended.detail).into()),
    }

    // The cluster verifies that this job holds the worker, has it cleaned and checked, and makes it available again.
    match client.return_worker_to_pool(&worker, lease.job()).await {
        Ok(()) => println!("{worker} is clean, healthy and back in its pool"),
        Err(WorkerReturnError::Maintenance { reason, .. }) => {
            return Err(format!("{worker} failed its checks and needs maintenance: {reason}").into());
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
