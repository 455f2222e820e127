//! Tests leftovers that could belong to either of an agent's two workers, because their jobs run as the same user.

use anyhow::{Context as _, Result, ensure};
use remuda_wire::v1;

use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_cluster};

/// Returns a pool spec with a single cleaning attempt, so that a dirty worker enters Maintenance quickly.
fn with_one_attempt(_: &std::path::Path) -> v1::PoolSpec {
    let cleaning = v1::CleaningSettings { attempts: 1, ..Default::default() };
    v1::PoolSpec { cleaning: Some(cleaning), ..Default::default() }
}

async fn worker(cluster: &Cluster, name: &str) -> Result<v1::Worker> {
    let request = v1::GetWorkerRequest { name: name.to_owned(), ..Default::default() };
    cluster.client.request(request).await?.worker.context("a worker")
}

#[test]
fn ambiguous_leftovers_are_attributed_to_the_last_worker_returned() {
    with_cluster(ClusterOptions { pool: with_one_attempt, ..ClusterOptions::default() }, async |cluster| {
        cluster.agents[0].kill()?;
        cluster.agents[0].settings(&["containment=off"]);
        cluster.agents[0].start("")?;
        until("the agent's new session", limits::WAIT, async || {
            let opened = cluster.events().await?.into_iter().filter(|event| event.kind == "SESSION_OPENED");
            Ok((opened.count() == 2).then_some(()))
        })
        .await?;
        cluster.all_available().await?;
        let left = tempfile::Builder::new().prefix("remuda-left-").tempfile_in("/dev/shm")?.into_temp_path();
        std::fs::remove_file(&left)?;
        let first = cluster.acquire().await?;
        let last = cluster.acquire().await?;
        cluster.run_job(&last, "true").await?;
        cluster.run_job(&first, &format!("echo x > {}", left.display())).await?;

        let receipt = cluster.return_and_wait(&first).await?.receipt.context("a receipt")?;
        ensure!(receipt.shared_residue, "{receipt:#?}");
        let marked = cluster.events_of("WORKER_SUSPECTED", &last).await?;
        ensure!(marked.len() == 1 && marked[0].epoch == last.epoch, "{marked:?}");
        let busy = worker(cluster, &last.worker.to_string()).await?;
        ensure!(busy.suspected && busy.state() == v1::worker::State::Busy, "{busy:#?}");

        let name = cluster.begin_return(&last).await?.return_name;
        let ended = cluster.client.wait_return(&name, limits::WAIT).await?;
        ensure!(ended.result() == v1::r#return::Result::Maintenance, "{ended:#?}");
        ensure!(ended.evidence.contains(&left.display().to_string()), "{ended:#?}");
        std::fs::remove_file(&left)?;
        let request =
            v1::ResumeWorkerRequest { name: last.worker.to_string(), actor: "test".into(), ..Default::default() };
        cluster.client.write(request).await?;
        cluster.all_available().await?;
        ensure!(
            !worker(cluster, &last.worker.to_string()).await?.suspected,
            "the worker is still suspected after cleaning"
        );
        Ok(())
    });
}
