//! Tests that a replica's log says who did what to whom, and that a job's id finds its requests.

use anyhow::{Result, ensure};
use remuda_client::Acquire;
use remuda_wire::v1;

use super::{account, client_of_new_account};
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_unchecked_cluster};

/// Waits until the first replica has logged a line that contains all of `parts`.
async fn wait_for_line(cluster: &Cluster, parts: &[&str]) -> Result<()> {
    until(&format!("a log line with {parts:?}"), limits::WAIT, async || {
        Ok(cluster.replicas[0].log().lines().any(|line| parts.iter().all(|part| line.contains(part))).then_some(()))
    })
    .await
}

#[test]
fn the_log_names_the_subject_of_each_call() {
    with_unchecked_cluster(ClusterOptions::default(), async |cluster| {
        let admin = client_of_new_account(cluster, "root", v1::Role::Admin, &["*"]).await?;
        account(&admin, "eve", v1::Role::Admin, &["gpu-*"]).await?;
        wait_for_line(cluster, &["accounts/root", "CreateAccount", "accounts/eve", "role admin for pools gpu-*"])
            .await?;

        // Each removed account gets a line of its own, although both are refused within a minute.
        for name in ["first", "second"] {
            let removed = client_of_new_account(cluster, name, v1::Role::Client, &["*"]).await?;
            admin
                .request(v1::RemoveAccountRequest { name: name.into(), keep_jobs: true, ..Default::default() })
                .await?;
            wait_for_line(cluster, &["accounts/root", "RemoveAccount", &format!("accounts/{name}")]).await?;

            // After this read, the replica has applied the removal.
            admin.request(v1::ListPoolsRequest::default()).await?;
            ensure!(removed.request(v1::ListPoolsRequest::default()).await.is_err());
            wait_for_line(cluster, &[&format!("refused_account={name:?}")]).await?;
        }

        ensure!(admin.request(v1::TransferLeaderRequest { to: 9 }).await.is_err());
        wait_for_line(cluster, &["accounts/root", "TransferLeader", "replica 9"]).await?;

        let acquire = Acquire::new("pools/default", "build-7".parse()?);
        let outsider = client_of_new_account(cluster, "outsider", v1::Role::Client, &["other"]).await?;
        ensure!(outsider.acquire(&acquire).await.is_err());
        wait_for_line(cluster, &["remuda::access", "accounts/outsider", "pools/default"]).await?;
        wait_for_line(cluster, &["request{", r#"acquire{job="build-7""#, "ROLE_MISSING"]).await?;

        let (_, lease) = admin.acquire_unheld(&acquire).await?;
        wait_for_line(cluster, &["accounts/root", r#"acquire{job="build-7""#, "committed"]).await?;
        admin.request(v1::StopJobRequest { worker: lease.worker, epoch: lease.epoch, ..Default::default() }).await?;
        wait_for_line(cluster, &["accounts/root", "StopJob", r#"job="build-7""#]).await
    });
}
