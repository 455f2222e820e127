//! Tests job containment under `remuda dev`: the strongest mode by default, a weaker one on request, and running as an
//! unprivileged user.
//!
//! The individual isolation mechanisms are covered by the agent's own tests.

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::Dev;
use remuda_tests::support::{program, tools};
use serde_json::Value;

use crate::api::dev;
use crate::fixture::cli::copy_program;
use crate::fixture::cluster::limits;

/// The ID of an unprivileged user that owns no files on the host.
const UNPRIVILEGED_UID: u32 = 61_234;

/// Runs the CLI, checks that it succeeded, and returns its standard output.
async fn run_cli(endpoint: &str, args: &[&str]) -> Result<String> {
    let mut command = tokio::process::Command::new(program::path());
    command.args(args).env("REMUDA_ENDPOINTS", endpoint).kill_on_drop(true);
    let output = tokio::time::timeout(limits::WAIT, command.output()).await.context("no end")??;
    ensure!(output.status.success(), "{args:?}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the capabilities that the agent reports as missing on its host.
async fn missing(endpoint: &str) -> Result<Vec<String>> {
    let output: Value = serde_json::from_str(&run_cli(endpoint, &["worker", "get", "w-1", "-o", "json"]).await?)?;
    let worker = output.get("worker").unwrap_or(&output);
    let names = worker["missingCapabilities"].as_array().cloned().unwrap_or_default();
    Ok(names.iter().filter_map(|name| name.as_str().map(str::to_owned)).collect())
}

/// Runs a job and returns its user ID and the number of processes that it can see.
async fn job_uid_and_process_count(endpoint: &str) -> Result<(u32, u32)> {
    let script = "id -u; ls /proc | grep -c '^[0-9]'; setsid sleep 1000 > /dev/null 2>&1 & exit 0";
    let output = run_cli(endpoint, &["run", "--wait-clean", "--pool", "default", "--", "sh", "-c", script]).await?;
    let mut lines = output.lines().map(str::parse);
    Ok((lines.next().context("a user")??, lines.next().context("a count")??))
}

/// Starts `remuda dev` with `command` and runs a job on it. Returns the job's user ID, the number of processes it can
/// see, and the host's missing capabilities.
async fn probe_containment(command: Command, directory: &Path) -> Result<(u32, u32, Vec<String>)> {
    std::fs::create_dir_all(directory)?;
    let cluster = Dev::start(command, directory, &[])?;
    let endpoint = cluster.endpoints.first().context("an endpoint")?;
    let (user, count) = job_uid_and_process_count(endpoint).await?;
    let missing = missing(endpoint).await?;
    dev::stop(cluster, directory)?;
    Ok((user, count, missing))
}

fn has(missing: &[String], name: &str) -> bool {
    missing.iter().any(|found| found == name)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uses_the_strongest_containment_unless_configured_otherwise() -> Result<()> {
    let own = rustix::process::geteuid();
    dev::with_temp_directory(async |directory| {
        let (user, count, missing) =
            probe_containment(Command::new(program::path()), &directory.join("strongest")).await?;
        ensure!(has(&missing, "own-uid") == (user == own.as_raw()), "user {user}, missing {missing:?}");
        ensure!(has(&missing, "namespaces") == (count > 10), "{count} processes seen, missing {missing:?}");
        // As root in CI, both a separate user and namespaces are available, so there they are required.
        let is_optional = std::env::var_os("CI").is_none() || !own.is_root();
        ensure!(is_optional || (user != 0 && count <= 10), "user {user}, {count} processes, missing {missing:?}");

        let mut command = Command::new(program::path());
        command.env("REMUDA_AGENT__CONTAINMENT", "off");
        let (user, count, missing) = probe_containment(command, &directory.join("off")).await?;
        ensure!(user == own.as_raw() && count > 3, "user {user}, {count} processes");
        ensure!(has(&missing, "own-uid") && has(&missing, "namespaces"), "{missing:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unprivileged_agent_uses_namespaces_but_no_separate_uids() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        tools::skip("only root can become another user");
        return Ok(());
    }
    dev::with_temp_directory(async |directory| {
        std::fs::set_permissions(directory, std::fs::Permissions::from_mode(0o755))?;
        // Copy the executable, because other users may not be able to read the build directory.
        let program = directory.join("remuda");
        copy_program(&program)?;
        let home = directory.join("home");
        std::fs::create_dir(&home)?;
        chown(&home, Some(UNPRIVILEGED_UID), Some(UNPRIVILEGED_UID))?;
        let mut command = Command::new(&program);
        command.uid(UNPRIVILEGED_UID).gid(UNPRIVILEGED_UID).current_dir(&home).env("HOME", &home);
        let (user, count, missing) = probe_containment(command, &home).await?;
        ensure!(user == UNPRIVILEGED_UID && has(&missing, "own-uid") && has(&missing, "root"), "{user}, {missing:?}");
        ensure!(has(&missing, "namespaces") == (count > 10), "{count} processes seen, missing {missing:?}");
        Ok(())
    })
    .await
}
