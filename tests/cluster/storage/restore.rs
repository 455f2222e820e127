//! Tests restoring a cluster from a backup after losing all disks, and that unsafe uses of a backup are rejected.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use remuda_client::LeaseKey;
use remuda_client::execution::{Execution, Output};
use remuda_tests::support::program;
use remuda_wire::v1::JobOutcome;
use serde_json::Value;
use tokio::process::Command;

use crate::failover::retried_writes::get;
use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_unchecked_cluster};

#[test]
fn restores_a_cluster_from_backup_after_losing_all_disks() {
    with_unchecked_cluster(ClusterOptions { agents: &[3], ..ClusterOptions::default() }, async |cluster| {
        let terminal = Terminal::of(cluster)?;
        let kept = cluster.acquire().await?;
        let returned = cluster.acquire().await?;
        let job = cluster.client.execution(&kept)?;
        job.start(vec!["cat".to_owned()], Default::default(), true).await?;
        let backup = path(cluster, "backup.tar");
        terminal.ok(&["backup", "save", &backup]).await?;
        let checked = terminal.json(&["backup", "check", &backup]).await?;
        ensure!(checked["workers"] == 3 && checked["leased"] == 2, "{checked}");
        // Return a worker after the backup was taken, so that the backup still has it as leased.
        cluster.return_and_wait(&returned).await?;
        check_invalid_backup_commands(cluster, &terminal, &backup).await?;
        for replica in &mut cluster.replicas {
            replica.kill()?;
        }
        for id in 1..=3 {
            fs::remove_dir_all(cluster.directory().join(format!("replica-{id}")))?;
        }
        restore(cluster, &terminal, &backup).await?;
        let backups = path(cluster, "backups");
        fs::create_dir(&backups)?;
        cluster.replicas[0].settings(&[&format!("backup.dir={backups}")]);
        cluster.replicas[0].start("")?;
        until("the lease to be renewed", limits::WAIT, async || {
            let renewed = cluster.client.renew(&kept, None).await?;
            ensure!(renewed.refused.is_empty(), "{renewed:?}");
            Ok(renewed.granted.is_some_and(|granted| granted.seconds > 0).then_some(()))
        })
        .await?;
        job.write(0, b"still here", true).await?;
        ensure!(output(&job).await? == b"still here", "the job was stopped");
        return_and_wait(cluster, &kept).await?;
        cluster.all_available().await?;
        check_log(cluster)?;
        let renewed = cluster.client.renew(&returned, None).await?;
        ensure!(!renewed.refused.is_empty(), "renewing a returned lease must be refused: {renewed:?}");
        check_scheduled(&terminal, &backups).await?;
        recover(cluster, &terminal).await?;
        cluster.all_available().await?;
        let key = cluster.acquire().await?;
        cluster.run_job(&key, "exit 0").await?;
        return_and_wait(cluster, &key).await
    });
}

/// Returns a worker and waits for its cleaning. Unlike `Cluster::begin_return`, this does not read the events, since
/// those from before the restore are gone.
async fn return_and_wait(cluster: &Cluster, key: &LeaseKey) -> Result<()> {
    let name = cluster.client.begin_return(key, JobOutcome::Success).await?;
    cluster.wait_for_return(&name).await.map(drop)
}

fn path(cluster: &Cluster, name: &str) -> String {
    cluster.directory().join(name).display().to_string()
}

/// Checks that restoring is rejected while the cluster is running, and that invalid backups and destinations are
/// reported.
async fn check_invalid_backup_commands(cluster: &Cluster, terminal: &Terminal, backup: &str) -> Result<()> {
    let config = path(cluster, "replica-1.toml");
    let elsewhere = format!("data_dir={}", path(cluster, "elsewhere"));
    let restore = ["backup", "restore", backup, "--config", &config];
    terminal.fails(4, "CLUSTER_ALIVE", &[&restore[..], &["--set", &elsewhere]].concat()).await?;
    terminal.fails(4, "in use by another process", &restore).await?;
    terminal.fails(4, "in use by another process", &["recover", "--config", &config, "--inspect"]).await?;
    terminal.fails(2, "not a regular file", &["backup", "save", &path(cluster, "")]).await?;
    let mut unread = terminal.begin(&["backup", "save", "-"])?;
    drop(unread.stdout.take());
    let output = terminal.end(unread).await?;
    ensure!(
        output.status == 1 && output.err.contains("is incomplete"),
        "the incomplete backup was not rejected: {output:?}"
    );
    let good = fs::read(backup)?;
    let bad = path(cluster, "bad.tar");
    let mut damaged = good.clone();
    let middle = good.len() / 2;
    damaged[middle] ^= 1;
    let foreign = fs::read(&config)?;
    for (bytes, message) in [
        (&good[..middle], "bytes, but the backup was saved with"),
        (&damaged[..], "damaged"),
        (&foreign[..], "not a Remuda backup"),
    ] {
        fs::write(&bad, bytes)?;
        terminal.fails(2, message, &["backup", "check", &bad]).await?;
    }
    Ok(())
}

/// Restores the first replica from the backup. The first attempt is crashed just before it finishes.
async fn restore(cluster: &Cluster, terminal: &Terminal, backup: &str) -> Result<()> {
    let config = path(cluster, "replica-1.toml");
    let directory = cluster.directory().join("replica-1");
    let args = ["backup", "restore", backup, "--config", &config];
    let mut dies = Command::new(program::path());
    let died = dies.args(args).env("REMUDA_FAILPOINTS", "identity.before_rename=abort").output().await?;
    ensure!(died.status.code().is_none(), "{died:?}");
    let left = directory.join("replica.restoring");
    ensure!(left.exists() && !directory.join("replica").exists());
    // After an interrupted restore, the server must refuse to start instead of starting empty.
    let mut starts = Command::new(program::path());
    let starts = starts.args(["server", "--config", &config]).kill_on_drop(true).output();
    let starts = tokio::time::timeout(limits::WAIT, starts).await.context("the replica starts")??;
    let output = String::from_utf8_lossy(&starts.stderr).into_owned();
    ensure!(starts.status.code() == Some(1) && output.contains("remuda backup restore"), "{}: {output}", starts.status);
    let restored = terminal.json(&args).await?;
    ensure!(restored["peerEndpoints"].as_array().is_some_and(|others| others.len() == 2), "{restored}");
    ensure!(!left.exists());
    terminal.fails(4, "mv ", &args).await.map(drop)
}

/// Reads a job's standard output until it exits.
async fn output(job: &Execution) -> Result<Vec<u8>> {
    let mut attachment = job.attach();
    let mut written = Vec::new();
    while let Some(part) = attachment.next().await {
        match part? {
            Output::Stdout(bytes) => written.extend(bytes),
            Output::Exit(_) => break,
            Output::Stderr(_) | Output::Dropped(_) => {}
        }
    }
    Ok(written)
}

/// Checks that `/log` serves the restored cluster's entries, even though those of the old cluster are not kept.
fn check_log(cluster: &Cluster) -> Result<()> {
    let (status, body) = get(cluster, 0, "/log")?;
    let first: Value = serde_json::from_str(body.lines().next().context("it has entries")?)?;
    ensure!(status == 200 && first["revision"].is_string(), "{status}: {first}");
    Ok(())
}

/// Checks that the replica writes a valid scheduled backup and reports it in the cluster status.
async fn check_scheduled(terminal: &Terminal, directory: &str) -> Result<()> {
    let written = until("a scheduled backup", limits::WAIT, async || {
        let files = fs::read_dir(directory)?.collect::<std::io::Result<Vec<_>>>()?;
        let path = files.iter().map(|file| file.path()).find(|path| path.extension().is_some_and(|end| end == "tar"));
        Ok(path)
    })
    .await?;
    terminal.ok(&["backup", "check", name(&written)?]).await?;
    until("it to be told", limits::WAIT, async || {
        let status = terminal.json(&["cluster", "status"]).await?;
        let told = |replicas: &Vec<Value>| replicas.iter().any(|replica| replica["lastBackupAt"].is_string());
        Ok(status["replicas"].as_array().is_some_and(told).then_some(()))
    })
    .await
}

fn name(path: &Path) -> Result<&str> {
    path.to_str().context("its name is text")
}

/// Stops the replica, runs `remuda recover` on it, and restarts it as a single-replica cluster.
async fn recover(cluster: &mut Cluster, terminal: &Terminal) -> Result<()> {
    cluster.replicas[0].kill()?;
    let config = path(cluster, "replica-1.toml");
    let args = ["recover", "--config", &config];
    let found: Value = terminal.json(&[&args[..], &["--inspect"]].concat()).await?;
    ensure!(found["voters"].as_array().is_some_and(|voters| voters.len() == 1), "{found}");
    terminal.fails(2, "--confirm", &args).await?;
    terminal.fails(2, "nothing was changed", &[&args[..], &["--confirm", "another"]].concat()).await?;
    let cluster_id = found["cluster"].as_str().context("it has an id")?;
    terminal.ok(&[&args[..], &["--confirm", cluster_id]].concat()).await?;
    cluster.replicas[0].start("")
}
