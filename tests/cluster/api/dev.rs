//! Tests `remuda dev` as a script would use it: its output, its `dev.json` file, and how it handles the death of a
//! child process.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::{Dev, Directory};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::Command;

use crate::fixture::cluster::{leftovers, limits, processes_with, until};
use remuda_tests::support::program;

/// A delay longer than the one after which `remuda dev` restarts a dead child.
const BEYOND_RESTART_DELAY: Duration = Duration::from_millis(1_500);

/// Returns the name (`role-id`), PID and client endpoint of each child process listed in `dev.json`.
fn children(directory: &Path) -> Result<Vec<(String, i32, String)>> {
    let file: Value = serde_json::from_slice(&std::fs::read(directory.join("dev/dev.json"))?)?;
    let children = file["children"].as_array().context("children")?.iter().map(|child| {
        let name = format!("{}-{}", child["role"].as_str()?, child["id"].as_str()?);
        let pid = i32::try_from(child["pid"].as_i64()?).ok()?;
        let endpoint = child["endpoints"]["client"].as_str().unwrap_or_default();
        Some((name, pid, endpoint.to_owned()))
    });
    children.collect::<Option<_>>().with_context(|| format!("{file}"))
}

fn kill(pid: i32, signal: Signal) -> Result<()> {
    Ok(kill_process(Pid::from_raw(pid).context("a process")?, signal)?)
}

/// Starts `remuda dev` with two workers and waits until it prints `ready`.
fn start(directory: &Path, extra_args: &[&str]) -> Result<Dev> {
    let arguments = [&["--base-port", "0", "--workers", "2"], extra_args].concat();
    Dev::start_exactly(std::process::Command::new(program::path()), directory, &arguments)
}

/// Stops `remuda dev` with SIGTERM and checks that it leaves no process behind.
pub(crate) fn stop(dev: Dev, directory: &Path) -> Result<()> {
    dev.stop_with(Signal::TERM)?;
    ensure!(leftovers(directory).is_empty(), "left behind: {:?}", leftovers(directory));
    ensure!(children(directory)?.is_empty(), "dev.json still lists processes");
    Ok(())
}

async fn run(endpoints: &[String]) -> Result<()> {
    run_with(endpoints, &[]).await
}

async fn run_with(endpoints: &[String], variables: &[(&str, PathBuf)]) -> Result<()> {
    let mut command = Command::new(program::path());
    command.args(["run", "--pool", "default", "--", "true"]).env("REMUDA_ENDPOINTS", endpoints.join(","));
    command.envs(variables.iter().map(|(name, value)| (name, value)));
    let output = tokio::time::timeout(limits::WAIT, command.kill_on_drop(true).output()).await.context("no end")??;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

/// Checks that `remuda worker list` can read either the CA or the token from standard input, but not both.
async fn check_credentials_from_stdin(endpoints: &[String], ca: &Path, token: &Path) -> Result<()> {
    let ca_shown = ca.display().to_string();
    let token_shown = token.display().to_string();
    for (ca_given, token_given, piped, status) in
        [("-", token_shown.as_str(), ca, 0), (ca_shown.as_str(), "-", token, 0), ("-", "-", ca, 2)]
    {
        let mut command = Command::new(program::path());
        command.args(["worker", "list", "--ca", ca_given, "--token-file", token_given]);
        command.env("REMUDA_ENDPOINTS", endpoints.join(",")).stdin(std::fs::File::open(piped)?);
        let output =
            tokio::time::timeout(limits::WAIT, command.kill_on_drop(true).output()).await.context("no end")??;
        ensure!(output.status.code() == Some(status), "{ca_given} {token_given}: {output:?}");
    }
    Ok(())
}

/// Kills `remuda dev` with SIGKILL while a job runs without its holder. The child processes must notice that their
/// standard input has closed, stop the job and exit.
async fn check_no_process_survives_a_kill(mut dev: Dev, directory: &Path) -> Result<()> {
    let word = format!("44.{}", std::process::id());
    let mut command = Command::new(program::path());
    command.args(["run", "--pool", "default", "--wait", "20s", "--", "sleep", &word]);
    command.env("REMUDA_ENDPOINTS", dev.endpoints.join(",")).stdin(Stdio::null()).stdout(Stdio::null());
    let mut holder = command.kill_on_drop(true).spawn()?;
    // The holder's command line also contains the marker, so wait for a second match.
    until("the job", limits::WAIT, async || Ok((processes_with(&word).len() > 1).then_some(()))).await?;
    holder.kill().await?;
    ensure!(!processes_with(&word).is_empty(), "the job ended together with its holder");
    dev.process.kill()?;
    dev.process.wait()?;
    until("everything to end", limits::WAIT, async || {
        let left = [leftovers(directory), processes_with(&word)];
        ensure!(left.iter().all(Vec::is_empty), "left behind: {left:?}");
        Ok(Some(()))
    })
    .await
}

pub(crate) async fn with_temp_directory(test: impl AsyncFnOnce(&Path) -> Result<()>) -> Result<()> {
    let directory = Directory::new("remuda-cluster-")?;
    let done = test(directory.path()).await;
    for pid in leftovers(directory.path()) {
        let _ = kill(pid, Signal::KILL);
    }
    done
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_a_dead_child_process() -> Result<()> {
    with_temp_directory(async |directory| {
        let dev = start(directory, &[])?;
        let before = children(directory)?;
        let names: Vec<_> = before.iter().map(|(name, ..)| name.as_str()).collect();
        ensure!(names == ["replica-1", "replica-2", "replica-3", "agent-1", "agent-2"], "{names:?}");
        let endpoints: Vec<_> = before.iter().take(3).map(|(.., endpoint)| endpoint.clone()).collect();
        ensure!(dev.endpoints == endpoints, "it printed {:?}, dev.json has {endpoints:?}", dev.endpoints);
        for dead in [0, 4] {
            let (name, pid, _) = before[dead].clone();
            kill(pid, Signal::KILL)?;
            until("the child to be back", limits::WAIT, async || {
                let now = children(directory)?;
                Ok(now.iter().any(|(known, other, _)| *known == name && *other != pid).then_some(()))
            })
            .await?;
        }
        run(&endpoints).await?;
        stop(dev, directory)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secure_mode_requires_the_ca_and_a_token() -> Result<()> {
    with_temp_directory(async |directory| {
        let dev = start(directory, &["--secure", "--replicas", "1"])?;
        let ca = ("REMUDA_CACERT", directory.join("dev/certs/ca.pem"));
        let token = directory.join("dev/admin.token");
        check_credentials_from_stdin(&dev.endpoints, &ca.1, &token).await?;
        run_with(&dev.endpoints, &[ca.clone(), ("REMUDA_TOKEN_FILE", token)]).await?;
        let refused = run_with(&dev.endpoints, &[ca]).await.err().context("a command without a token got through")?;
        ensure!(refused.to_string().contains("TOKEN_NEEDED"), "{refused}");
        let refused = run(&dev.endpoints).await.err().context("a command without the CA got through")?;
        ensure!(refused.to_string().contains("this port takes TLS only"), "{refused}");
        stop(dev, directory)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_restart_flag_leaves_a_dead_child_stopped() -> Result<()> {
    with_temp_directory(async |directory| {
        let dev = start(directory, &["--no-restart"])?;
        let before = children(directory)?;
        kill(before[1].1, Signal::KILL)?;
        let gone = async || Ok((children(directory)?.len() < before.len()).then_some(()));
        until("the child to be gone", limits::WAIT, gone).await?;
        // Wait long enough for a restart to happen. There must be none.
        tokio::time::sleep(BEYOND_RESTART_DELAY).await;
        let mut left = before;
        left.remove(1);
        ensure!(children(directory)? == left, "{:?}", children(directory)?);
        run(&dev.endpoints).await?;
        check_no_process_survives_a_kill(dev, directory).await
    })
    .await
}
