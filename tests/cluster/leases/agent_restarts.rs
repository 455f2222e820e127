//! Tests agents that replace an earlier agent process: after an upgrade, which the job survives, and after a reboot,
//! which it does not.
//!
//! Agents that crash during cleaning are tested in `crash_points.rs`.

use std::collections::HashMap;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use remuda_client::LeaseKey;
use remuda_client::execution::{Attachment, Execution, Output};
use remuda_tests::support::program;
use remuda_wire::v1;
use rustix::process::{Pid, Signal, kill_process};

use crate::fixture::cli::copy_program;
use crate::fixture::cluster::{Cluster, ClusterOptions, leftovers, limits, processes_with, until, with_cluster};

#[test]
fn job_survives_an_agent_upgrade_and_is_interrupted_by_a_reboot() {
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        check_agent_upgrade(cluster).await.context("the upgrade")?;
        check_reboot(cluster).await.context("the restart of the host")
    });
}

/// Restarts the agent from a different executable, and checks that its job keeps running.
async fn check_agent_upgrade(cluster: &mut Cluster) -> Result<()> {
    let marker = format!("4221.{}", std::process::id());
    let key = cluster.acquire().await?;
    // The job starts a background process that has neither the job's environment nor its session.
    let script = format!(
        "(cd /; env -i setsid sleep {marker} < /dev/null > /dev/null 2>&1 &); echo before; \
         read -r line; echo \"after $line\"; sleep {marker}"
    );
    let execution = cluster.client.execution(&key)?;
    ensure!(!start_script(&execution, &script).await?, "the job had already been started");
    let mut attachment = execution.attach();
    ensure!(next_line(&mut attachment).await? == "before");
    let job = until("all of the job", limits::WAIT, async || {
        let found = processes_with(&marker);
        Ok((found.len() == 2).then_some(found))
    })
    .await?;

    // The agent uses `remuda-supervisor` if that is next to its own executable. The upgraded agent will have no such
    // file.
    let parents = job.iter().map(|pid| parent_executable(*pid)).collect::<Result<Vec<_>>>()?;
    ensure!(
        parents.contains(&program::path().with_file_name("remuda-supervisor")),
        "the job's processes are children of {parents:?}"
    );

    let next = cluster.directory().join("next").join("remuda");
    std::fs::create_dir(next.parent().context("a file has a folder")?)?;
    copy_program(&next)?;
    let agent = &mut cluster.agents[0];
    agent.stop(limits::STOP).await?;
    ensure!(processes_with(&marker) == job, "the job did not outlive its agent");
    agent.program = next.clone();
    agent.start("")?;
    let running = *agent.pids().last().context("it was started")?;
    ensure!(std::fs::read_link(format!("/proc/{running}/exe"))? == next);

    // The upgrade is invisible to the holder: its attachment continues where it was, and input still reaches the job.
    execution.write(0, b"the upgrade\n", true).await?;
    ensure!(next_line(&mut attachment).await? == "after the upgrade");
    let still = processes_with(&marker);
    ensure!(job.iter().all(|pid| still.contains(pid)), "another job runs: {still:?} instead of {job:?}");
    ensure!(start_script(&execution, &script).await?, "the new agent has started the job again");

    let ended = return_and_wait(cluster, &key).await?;
    let receipt = ended.receipt.context("a receipt")?;
    let removed: u64 = receipt.steps.iter().take(2).map(|step| step.removed).sum();
    ensure!(removed >= 2, "the new agent ended {removed} processes: {receipt:?}");
    ensure!(processes_with(&marker).is_empty(), "a process of the job is still running");
    Ok(())
}

/// Simulates a reboot by killing the agent and all its processes, and restarting it with a different boot ID.
async fn check_reboot(cluster: &mut Cluster) -> Result<()> {
    let marker = format!("4222.{}", std::process::id());
    let key = cluster.acquire().await?;
    let execution = cluster.client.execution(&key)?;
    let script = format!("mkdir deep; echo x > deep/file; echo here; sleep {marker}");
    start_script(&execution, &script).await?;
    let mut attachment = execution.attach();
    ensure!(next_line(&mut attachment).await? == "here");

    let agent = &mut cluster.agents[0];
    agent.kill()?;
    let state = cluster.directory().join("agent-1");
    until("the host to be down", limits::WAIT, async || {
        // Kill the supervisors first, so that none records an exit status for its job.
        let left = [leftovers(&state), processes_with(&marker)].concat();
        for pid in left.iter().filter_map(|pid| Pid::from_raw(*pid)) {
            let _ = kill_process(pid, Signal::KILL);
        }
        Ok(left.is_empty().then_some(()))
    })
    .await?;
    let agent = &mut cluster.agents[0];
    agent.set([("REMUDA_BOOT_ID", "the boot after this one".into())]);
    agent.start("")?;

    let ending = next_line(&mut attachment).await;
    let error = ending.err().context("the output goes on")?;
    let error = error.downcast::<remuda_client::Error>().context("what the agent says")?;
    ensure!(error.is("INTERRUPTED") && error.message().contains("restarted"), "{error:?}");
    // An interrupted job must not be started again under the same lease.
    let again = start_script(&execution, &script).await;
    ensure!(again.as_ref().is_err_and(|error| error.is("INTERRUPTED")), "{again:?}");
    let interrupted = until("the interruption", limits::WAIT, async || {
        Ok(cluster.events_of("JOB_INTERRUPTED", &key).await?.into_iter().next())
    })
    .await?;
    ensure!(interrupted.epoch == key.epoch, "{interrupted:?}");
    return_and_wait(cluster, &key).await?;
    let leases = std::fs::read_dir(state.join("workers/default.w-1/leases"))?.count();
    ensure!(leases == 0, "{leases} lease directories remain");
    Ok(())
}

/// Starts a shell script as the job, with its input open. Returns `true` if the job had already been started.
async fn start_script(execution: &Execution, script: &str) -> Result<bool, remuda_client::Error> {
    let command = ["sh", "-c", script].map(str::to_owned).to_vec();
    execution.start(command, HashMap::new(), true).await
}

/// Reads the next chunk of standard output, which is a single line in these tests.
async fn next_line(attachment: &mut Attachment<'_>) -> Result<String> {
    match attachment.next().await.context("nothing follows")?? {
        Output::Stdout(text) => Ok(String::from_utf8(text)?.trim_end().to_owned()),
        other => bail!("{other:?}"),
    }
}

/// Returns the worker, and waits until it has been cleaned successfully.
async fn return_and_wait(cluster: &Cluster, key: &LeaseKey) -> Result<v1::Return> {
    let ended = cluster.return_and_wait(key).await?;
    ensure!(ended.result() == v1::r#return::Result::Accepted, "{ended:?}");
    Ok(ended)
}

/// Returns the executable path of a process's parent.
fn parent_executable(pid: i32) -> Result<PathBuf> {
    let parent = procfs::process::Process::new(pid)?.stat()?.ppid;
    Ok(procfs::process::Process::new(parent)?.exe()?)
}
