//! Tests backups in a shared directory: finding the newest one, checking it, and interrupting a check with Ctrl-C.

use std::mem::MaybeUninit;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::{Context as _, Result, ensure};
use remuda_testbed::child::signal;
use remuda_tests::support::machine::{Machine, TIMEOUT, end, until};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::process::Signal;
use serde_json::Value;

use crate::fixture::manual_cluster::{Cluster, figure};

/// Returns the variable assignment that makes a replica write its backups to `directory`.
fn backup_variable(directory: &Path) -> String {
    format!("REMUDA_SERVER__BACKUP__DIR={}", directory.display())
}

/// Returns the finished backups in a directory, oldest first by modification time.
fn backup_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for item in std::fs::read_dir(directory)? {
        let path = item?.path();
        if path.extension().is_some_and(|end| end == "tar") {
            found.push((std::fs::metadata(&path)?.modified()?, path));
        }
    }
    found.sort();
    Ok(found.into_iter().map(|(_, path)| path).collect())
}

/// Checks that `backup save` closes the file before reading it back. On a mounted bucket, a file exists only once it is
/// closed.
fn save_closes_the_file_before_verifying_it(cluster: &Cluster) -> Result<()> {
    let bucket = cluster.machine.path("bucket");
    std::fs::create_dir(&bucket)?;
    let watch = inotify::init(CreateFlags::NONBLOCK)?;
    inotify::add_watch(&watch, &bucket, WatchFlags::OPEN | WatchFlags::CLOSE_WRITE)?;
    cluster.types("remuda backup save bucket/saved.tar")?;
    let mut buffer = [MaybeUninit::uninit(); 4_096];
    let mut seen = Vec::new();
    let mut events = inotify::Reader::new(&watch, &mut buffer);
    while let Ok(event) = events.next() {
        if event.file_name().is_some() {
            seen.push(event.events());
        }
    }
    ensure!(
        seen.starts_with(&[ReadFlags::OPEN, ReadFlags::CLOSE_WRITE, ReadFlags::OPEN]),
        "the file must be written and closed before it is read: {seen:?}"
    );
    Ok(())
}

/// Checks that `backup check` reports a lack of space when the disk holds the backup but has no room for a copy.
fn check_reports_a_full_disk(cluster: &Cluster) -> Result<()> {
    // Mounting needs root, so the test tolerates a failed mount.
    let lines = "mount -t tmpfs -o size=64k tmpfs small || exit 77; cp bucket/saved.tar small; remuda backup check small/saved.tar";
    let said = cluster.machine.types(&format!("mkdir small; unshare --mount --propagation private sh -c '{lines}'"))?;
    let denied = said.err.contains("unshare") || said.status.code() == Some(77);
    ensure!(
        denied || said.status.code() == Some(1) && said.err.contains("enough free space"),
        "expected an error about permissions or free space: {said:?}"
    );
    Ok(())
}

/// An isolated replica keeps writing backups of stale state. Those must not be chosen as the newest.
#[test]
fn newest_backup_contains_the_latest_state() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let variable = backup_variable(directory.path());
    let mut cluster = Cluster::start_with(3, &[&variable], || Ok(None))?;
    until("a backup of each replica", || Ok(backup_files(directory.path())?.len() == 3))?;
    cluster.types("remuda pool create before")?;
    save_closes_the_file_before_verifying_it(&cluster)?;
    check_reports_a_full_disk(&cluster)?;

    let applied = |replica| figure(&cluster.set.ports.admin(replica), "remuda_raft_applied_index");
    let newest = applied(1)?.max(applied(2)?);
    until("the third replica to have the first pool", || Ok(applied(3)? >= newest))?;
    cluster.set.replicas[2].stop_blocking(TIMEOUT)?;
    cluster.types("remuda pool create after; remuda pool create last")?;
    // Make the backups a day old, so that any replica that starts writes a new one.
    cluster.machine.ok(&format!("touch -d yesterday {}/*", directory.path().display()))?;
    cluster.set.replicas[1].stop_blocking(TIMEOUT)?;
    cluster.start_replica(1, &[&variable])?;
    until("a backup with all pools", || Ok(backup_files(directory.path())?.len() == 4))?;
    cluster.set.replicas[..2].iter_mut().try_for_each(|replica| replica.stop_blocking(TIMEOUT))?;
    cluster.start_replica(2, &[&variable])?;
    until("a backup of the replica that is alone", || Ok(backup_files(directory.path())?.len() == 5))?;
    let said = cluster.machine.ok(&format!("remuda backup check {} -o json", directory.path().display()))?;
    let found: Value = serde_json::from_str(&said)?;
    let newest = &found["newest"][0];
    ensure!(newest["pools"] == 3, "{said}");
    let last = backup_files(directory.path())?.pop().context("there are some")?;
    ensure!(
        newest["file"].as_str() == last.to_str(),
        "the latest date has {last:?}, and the newest state is in {said}"
    );
    let restored = format!(
        "remuda backup restore {} --config replica-1.toml --set data_dir=restored --set replica_id=1 --set 'cluster=1={}'",
        directory.path().display(),
        cluster.set.ports.peer(1)
    );
    let restored = cluster.machine.types(&restored)?;
    ensure!(restored.status.success() && restored.err.contains(&last.display().to_string()), "{restored:?}");
    Ok(())
}

/// `compose.yml` names the first replica `replica-1:7401` in every deployment, so addresses cannot tell clusters apart.
#[test]
fn clusters_with_the_same_addresses_can_share_a_backup_directory() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let variable = backup_variable(directory.path());
    let prefix = [variable.as_str(), "REMUDA_SERVER__ADVERTISE__PEER=replica-1:7401", "REMUDA_SERVER__BACKUP__KEEP=1"];
    for clusters in 1..=2 {
        let _cluster = Cluster::start_with(1, &prefix, || Ok(None))?;
        until("its backup", || Ok(backup_files(directory.path())?.len() == clusters))?;
    }
    let machine = Machine::bare()?;
    let found: Value =
        serde_json::from_str(&machine.ok(&format!("remuda backup check {} -o json", directory.path().display()))?)?;
    ensure!(found["newest"].as_array().is_some_and(|newest| newest.len() == 2), "{found}");
    Ok(())
}

/// `backup check` unpacks a temporary copy that may fill the disk, so the copy must not be left behind.
#[test]
fn interrupted_backup_check_leaves_no_temporary_copy() -> Result<()> {
    let machine = Machine::bare()?;
    let temporary = machine.path("tmp");
    std::fs::create_dir(&temporary)?;
    let copies = || -> Result<usize> { Ok(std::fs::read_dir(&temporary)?.count()) };
    // Nothing is written to the pipe, so the check blocks right after creating its temporary copy.
    let start_check = || -> Result<Child> {
        let mut check = machine.command("remuda");
        check.args(["backup", "check", "-"]).env("TMPDIR", &temporary);
        Ok(check.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?)
    };
    for ended_by in [Signal::INT, Signal::TERM] {
        let mut check = start_check()?;
        until("its copy", || Ok(copies()? == 1))?;
        signal(&check, ended_by)?;
        let status = end(&mut check, "remuda backup check")?;
        ensure!(status.code() == Some(130) && copies()? == 0, "{ended_by:?}: {status}, {} copies", copies()?);
    }
    let mut killed = start_check()?;
    until("its copy", || Ok(copies()? == 1))?;
    signal(&killed, Signal::KILL)?;
    end(&mut killed, "remuda backup check")?;
    ensure!(copies()? == 1, "the killed check must leave its copy behind");
    let next = machine.types("TMPDIR=tmp remuda backup check - < /dev/null")?;
    ensure!(next.status.code() == Some(2) && copies()? == 0, "{next:?}, {} copies", copies()?);
    Ok(())
}
