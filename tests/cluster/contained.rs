//! Tests job containment under `remuda dev`: the strongest mode by default, a weaker one on request, and running as an
//! unprivileged user.
//!
//! The individual isolation mechanisms are covered by the agent's own tests.

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::fs::chown;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tokio::process::Command;

use crate::cluster::limits;
use crate::dev;
use crate::process::copy_program;
use crate::program;

/// The ID of an unprivileged user that owns no files on the host.
const ORDINARY: u32 = 61_234;

/// Runs the CLI, checks that it succeeded, and returns its standard output.
async fn call(endpoint: &str, words: &[&str]) -> Result<String> {
    let mut command = Command::new(program::path());
    command.args(words).env("REMUDA_ENDPOINTS", endpoint).kill_on_drop(true);
    let output = tokio::time::timeout(limits::WAIT, command.output()).await.context("no end")??;
    ensure!(output.status.success(), "{words:?}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the capabilities that the agent reports as missing on its host.
async fn missing(endpoint: &str) -> Result<Vec<String>> {
    let said: Value = serde_json::from_str(&call(endpoint, &["worker", "get", "w-1", "-o", "json"]).await?)?;
    let worker = said.get("worker").unwrap_or(&said);
    let names = worker["missingCapabilities"].as_array().cloned().unwrap_or_default();
    Ok(names.iter().filter_map(|name| name.as_str().map(str::to_owned)).collect())
}

/// Runs a job and returns its user ID and the number of processes that it can see.
async fn seen(endpoint: &str) -> Result<(u32, u32)> {
    let script = "id -u; ls /proc | grep -c '^[0-9]'; setsid sleep 1000 > /dev/null 2>&1 & exit 0";
    let said = call(endpoint, &["run", "--wait-clean", "--pool", "default", "--", "sh", "-c", script]).await?;
    let mut lines = said.lines().map(str::parse);
    Ok((lines.next().context("a user")??, lines.next().context("a count")??))
}

/// Starts `remuda dev` with `command` and runs a job on it. Returns the job's user ID, the number of processes it can
/// see, and the host's missing capabilities.
async fn asked(command: Command, folder: &Path) -> Result<(u32, u32, Vec<String>)> {
    let (child, _lines, said) = dev::start_by(command, folder, &["--replicas", "1"]).await?;
    let endpoint = said.first().context("an endpoint")?;
    let ((user, count), missing) = (seen(endpoint).await?, missing(endpoint).await?);
    dev::stop(child, folder).await?;
    Ok((user, count, missing))
}

fn has(missing: &[String], name: &str) -> bool {
    missing.iter().any(|found| found == name)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_are_kept_in_the_strongest_that_there_is_and_less_on_request() -> Result<()> {
    let own = rustix::process::geteuid();
    dev::tried(async |folder| {
        let (user, count, missing) = asked(Command::new(program::path()), &folder.join("strongest")).await?;
        ensure!(has(&missing, "own-uid") == (user == own.as_raw()), "user {user}, missing {missing:?}");
        ensure!(has(&missing, "namespaces") == (count > 10), "{count} processes seen, missing {missing:?}");
        // As root in CI, both a separate user and namespaces are available, so there they are required.
        let able = std::env::var_os("CI").is_none() || !own.is_root();
        ensure!(able || (user != 0 && count <= 10), "user {user}, {count} processes, missing {missing:?}");

        let mut command = Command::new(program::path());
        command.env("REMUDA_AGENT__CONTAINMENT", "off");
        let (user, count, missing) = asked(command, &folder.join("off")).await?;
        ensure!(user == own.as_raw() && count > 3, "user {user}, {count} processes");
        ensure!(has(&missing, "own-uid") && has(&missing, "namespaces"), "{missing:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ordinary_user_has_namespaces_where_it_may_make_them_and_no_other_users() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        ensure!(std::env::var_os("CI").is_none(), "CI must run this test as root");
        eprintln!("skipped: only root can become another user");
        return Ok(());
    }
    dev::tried(async |folder| {
        std::fs::set_permissions(folder, std::fs::Permissions::from_mode(0o755))?;
        // Copy the executable, because other users may not be able to read the build directory.
        let program = folder.join("remuda");
        copy_program(&program)?;
        let home = folder.join("home");
        std::fs::create_dir(&home)?;
        chown(&home, Some(ORDINARY), Some(ORDINARY))?;
        let mut command = Command::new(&program);
        command.uid(ORDINARY).gid(ORDINARY).current_dir(&home).env("HOME", &home);
        let (user, count, missing) = asked(command, &home.join("data")).await?;
        ensure!(user == ORDINARY && has(&missing, "own-uid") && has(&missing, "root"), "{user}, {missing:?}");
        ensure!(has(&missing, "namespaces") == (count > 10), "{count} processes seen, missing {missing:?}");
        Ok(())
    })
    .await
}
