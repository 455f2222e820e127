//! Tests clusters on disks that are really full. Either each replica's data is on a small tmpfs, or the whole cluster
//! is on one loop device that a job fills completely.
//!
//! These tests mount file systems, so they must run as root in a private mount namespace, as `.ci/test` arranges.
//! Otherwise they are skipped, or fail if `CI` is set. On a machine without loop devices, only the tmpfs test runs.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use remuda_client::Acquire;
use remuda_client::execution::Output;
use remuda_tests::support::program;
use remuda_wire::v1;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use tempfile::TempDir;

use crate::fixture::cluster::{Cluster, ClusterOptions, POOL, limits, until, with_cluster};
use crate::fixture::fake_agent::{FakeAgent, large_workers};
use crate::fixture::metrics::counter;

/// A mounted file system, which is unmounted on drop.
struct Mounted(PathBuf);

impl Mounted {
    fn over(directory: &Path, size_mib: u64) -> Result<Self> {
        let options = std::ffi::CString::new(format!("size={size_mib}m"))?;
        mount("tmpfs", directory, "tmpfs", MountFlags::NOSUID, Some(options.as_c_str()))?;
        Ok(Self(directory.to_owned()))
    }

    /// Fills all remaining space with one file, and returns its path.
    fn fill(&self) -> Result<PathBuf> {
        let path = self.0.join("filler");
        let mut file = File::create(&path)?;
        for size in [1 << 20, 1 << 12] {
            let block = vec![7_u8; size];
            while file.write_all(&block).is_ok() {}
        }
        Ok(path)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Unmount lazily. The mount point is freed immediately, even if a process still uses the file system.
        let _ = unmount(&self.0, UnmountFlags::DETACH);
    }
}

/// Returns `true` if this process is root in a private mount namespace.
fn has_private_mount_namespace() -> bool {
    let namespace = |of: &str| fs::read_link(format!("/proc/{of}/ns/mnt")).ok();
    rustix::process::geteuid().is_root() && namespace("self").is_some() && namespace("self") != namespace("1")
}

/// Moves each replica's data to its own tmpfs, restarting the replicas one at a time with `settings`.
async fn move_data_to_tmpfs(cluster: &mut Cluster, size_mib: u64, settings: &[&str]) -> Result<Vec<Mounted>> {
    let mut mounted = Vec::new();
    for replica in 0..cluster.replicas.len() {
        let directory = cluster.data_dir(replica);
        let aside = cluster.directory().join("aside");
        cluster.replicas[replica].kill()?;
        fs::rename(&directory, &aside)?;
        fs::create_dir(&directory)?;
        mounted.push(Mounted::over(&directory, size_mib)?);
        let copied = Command::new("cp").arg("-a").arg(aside.join(".")).arg(&directory).status()?;
        ensure!(copied.success(), "cp: {copied}");
        fs::remove_dir_all(&aside)?;
        cluster.replicas[replica].settings(settings);
        cluster.replicas[replica].start("")?;
        cluster.all_available().await?;
    }
    Ok(mounted)
}

/// Returns `true` if the test may mount file systems. Panics if it may not and `CI` is set.
fn may_mount() -> bool {
    let may = has_private_mount_namespace();
    assert!(may || std::env::var_os("CI").is_none(), "CI must run this test as root in its own mount namespace");
    if !may {
        eprintln!("skipped: not root in a mount namespace of its own");
    }
    may
}

/// Skips a test that this machine cannot run. In CI that is an error.
fn skip<T>(reason: &str) -> Result<Option<T>> {
    ensure!(std::env::var_os("CI").is_none(), "this test may not be skipped in CI: {reason}");
    eprintln!("skipped: {reason}");
    Ok(None)
}

/// Creates and mounts a loop device with a file system of the given kind. Returns `None` if this machine does not
/// support that.
fn mount_loop_disk(kind: &str) -> Result<Option<(TempDir, Mounted)>> {
    /// The size of the disk, which leaves space for a cluster above the reserve at which replicas stop granting leases.
    const DISK_SIZE: u64 = 900 << 20;
    if !Path::new("/dev/loop-control").exists() {
        return skip("this machine has no loop devices");
    }
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("disk");
    let point = directory.path().join("point");
    File::create(&file)?.set_len(DISK_SIZE)?;
    fs::create_dir(&point)?;
    let run = |program: &str, args: &[&str]| -> Result<()> {
        let output = Command::new(program).args(args).args([&file]).output().with_context(|| program.to_owned())?;
        ensure!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    if let Err(error) = run(&format!("mkfs.{kind}"), &["-q"]) {
        return skip(&format!("{error:#}"));
    }
    let mounted = Command::new("mount").args(["-o", "loop", "-t", kind]).args([&file, &point]).output()?;
    if !mounted.status.success() {
        return skip(&format!("cannot mount {kind}: {}", String::from_utf8_lossy(&mounted.stderr)));
    }
    Ok(Some((directory, Mounted(point))))
}

#[test]
fn cluster_survives_a_job_that_fills_btrfs() {
    check_cluster_survives_full_disk("btrfs", false);
}

#[test]
fn cluster_survives_a_job_that_fills_xfs() {
    check_cluster_survives_full_disk("xfs", false);
}

/// Files that the first releases created, or that were copied, are copy-on-write until a replica starts with free
/// space.
#[test]
fn cluster_with_copied_data_survives_a_job_that_fills_btrfs() {
    check_cluster_survives_full_disk("btrfs", true);
}

/// Runs a whole cluster on one disk, lets a job fill it, and checks that the cluster keeps working. If `copies_data` is
/// `true`, the replicas' directories are first replaced with plain copies.
fn check_cluster_survives_full_disk(kind: &str, copies_data: bool) {
    if !may_mount() {
        return;
    }
    let Some((_folder, mounted)) = mount_loop_disk(kind).unwrap() else { return };
    let place: &'static Path = Box::leak(mounted.0.clone().into_boxed_path());
    let options = ClusterOptions { agents: &[1], place: Some(place), ..ClusterOptions::default() };
    with_cluster(options, async |cluster| {
        if copies_data {
            for replica in 0..cluster.replicas.len() {
                cluster.replicas[replica].kill()?;
                let script = r#"mv "$0" "$0.old" && cp -r --reflink=never "$0.old" "$0" && rm -r "$0.old""#;
                let copied = Command::new("sh").args(["-c", script]).arg(cluster.data_dir(replica)).status()?;
                ensure!(copied.success(), "cp: {copied}");
                cluster.replicas[replica].start("")?;
            }
            cluster.all_available().await?;
        }
        let kept = cluster.acquire().await?;
        let fill = "dd if=/dev/zero of=fill bs=1M; dd if=/dev/zero of=rest bs=4k";
        cluster.run_job(&kept, &format!("{fill}; echo full")).await.context("a job that fills the disk")?;
        for number in 0..6 {
            let pool = format!("full-{number}");
            let request =
                v1::CreatePoolRequest { pool_id: pool, spec: Some(v1::PoolSpec::default()), ..Default::default() };
            cluster.client.write(request).await.context("a write on a full disk")?;
        }
        restart_all(cluster).await.context("on a full disk")?;
        cluster.return_and_wait(&kept).await?;
        // This job keeps taking any space that is freed. The acquire may need retries, because replicas check their
        // free space only periodically.
        let greedy = until("a replica with room", limits::WAIT, async || cluster.acquire().await.map(Some)).await?;
        let job = cluster.start_job(&greedy, &format!("while :; do {fill}; echo full; done")).await?;
        let mut output = job.attach();
        while !matches!(output.next().await.context("it goes on")??, Output::Stdout(_)) {}
        cluster.return_and_wait(&greedy).await?;
        cluster.all_available().await.map(drop)
    });
}

/// Restarts all replicas and agents with the current build's executable.
async fn restart_all(cluster: &mut Cluster) -> Result<()> {
    for process in cluster.processes() {
        ensure!(process.is_alive(), "{} has ended", process.name);
        process.kill()?;
        process.program = program::path().to_owned();
        process.start("")?;
    }
    cluster.leader(None).await?;
    Ok(())
}

#[test]
fn replicas_stop_on_a_full_disk_and_recover_without_data_loss() {
    if !may_mount() {
        return;
    }
    with_cluster(ClusterOptions { agents: &[2], ..ClusterOptions::default() }, async |cluster| {
        // This leaves enough space for a start with all the entries that the test writes.
        let mounted = move_data_to_tmpfs(cluster, 160, &["storage.disk_reserve_bytes=0"]).await?;
        let kept = cluster.acquire().await?;
        cluster.client.write(v1::CreatePoolRequest { pool_id: "large".into(), ..Default::default() }).await?;
        let mut agent = FakeAgent::join_with(&cluster.client, "large-agent", large_workers(100)).await?;
        let fillers: Vec<PathBuf> = mounted.iter().map(Mounted::fill).collect::<Result<_>>()?;
        work_until_refused(cluster, &mut agent).await?;
        let ended = until("a majority to have ended", limits::WAIT, async || {
            let ended: Vec<usize> = (0..3).filter(|replica| !cluster.replicas[*replica].is_alive()).collect();
            Ok((ended.len() >= 2).then_some(ended))
        })
        .await?;
        for replica in &ended {
            let output = cluster.replicas[*replica].log();
            ensure!(output.contains("No space left on device"), "{replica} does not say why it ended");
            cluster.replicas[*replica].ended(limits::STOP).await?;
        }
        for filler in fillers {
            fs::remove_file(filler)?;
        }
        // The last replica may have found its disk full too, at any time since.
        for replica in &mut cluster.replicas {
            replica.kill()?;
            replica.start("")?;
        }
        cluster.leader(None).await?;
        let request = remuda_wire::v1::GetLeaseRequest { worker: kept.worker.to_string(), read: None };
        let lease = cluster.client.request(request).await?.lease.context("what was granted is there")?;
        ensure!(lease.epoch == kept.epoch, "{kept:?}: {lease:?}");
        cluster.return_and_wait(&kept).await?;
        move_data_back(cluster, mounted).await
    });
}

#[test]
fn replicas_keep_serving_on_a_disk_that_stays_full_after_a_restart() {
    /// Longer than any work that a replica postpones until its start is over.
    const OBSERVATION: Duration = Duration::from_secs(35);

    if !may_mount() {
        return;
    }
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        let mounted = move_data_to_tmpfs(cluster, 400, &[]).await?;
        let kept = cluster.acquire_for(Duration::from_secs(600)).await?;
        let mut fillers: Vec<PathBuf> = mounted.iter().map(Mounted::fill).collect::<Result<_>>()?;
        restart_all(cluster).await?;
        cluster.wait_for_convergence().await?;
        // Another program takes the space that the start has left.
        for filler in &mut fillers {
            fs::rename(&*filler, filler.with_extension("old"))?;
        }
        mounted.iter().try_for_each(|disk| disk.fill().map(drop))?;

        let began = Instant::now();
        while began.elapsed() < OBSERVATION {
            cluster.tick().await?;
            ensure!(cluster.replicas.iter_mut().all(|replica| replica.is_alive()), "a replica has ended");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        cluster.return_and_wait(&kept).await?;

        for filler in fillers {
            fs::remove_file(filler.with_extension("old"))?;
            fs::remove_file(&filler)?;
            let size_of = |name| fs::metadata(filler.with_file_name("replica/log").join(name)).map(|file| file.len());
            until("the space for the next start", limits::WAIT, async || {
                Ok((size_of("spare")? == size_of("journal")?).then_some(()))
            })
            .await?;
        }
        move_data_back(cluster, mounted).await
    });
}

#[test]
fn large_entries_do_not_let_the_log_use_up_the_disk_reserve() {
    /// The size of each disk. The default reserve is 256 MiB, and a new replica needs about 50 more.
    const DISK_MIB: u64 = 330;
    /// The number of registrations of 1 MB that exceed the remaining space.
    const REGISTRATIONS: usize = 50;

    if !may_mount() {
        return;
    }
    with_cluster(ClusterOptions { agents: &[1], ..ClusterOptions::default() }, async |cluster| {
        let mounted = move_data_to_tmpfs(cluster, DISK_MIB, &[]).await?;
        cluster.client.write(v1::CreatePoolRequest { pool_id: "large".into(), ..Default::default() }).await?;
        let mut agent = FakeAgent::join_with(&cluster.client, "large-agent", large_workers(100)).await?;
        for _ in 0..REGISTRATIONS {
            agent.open().await?;
        }
        wait_for_low_disks(cluster, false).await?;
        let lease = until("a lease", limits::WAIT, async || cluster.acquire().await.map(Some)).await?;
        cluster.return_and_wait(&lease).await?;
        move_data_back(cluster, mounted).await
    });
}

/// Waits until every replica reports that its disk is low, or until none does.
async fn wait_for_low_disks(cluster: &Cluster, are_low: bool) -> Result<()> {
    until("the replicas to report their free space", limits::WAIT, async || {
        for replica in 0..cluster.replicas.len() {
            let is_low = counter(cluster, replica, "remuda_raft_disk_low")? > 0.0;
            ensure!(is_low == are_low, "the disk of replica {} is low: {is_low}", replica + 1);
        }
        Ok(Some(()))
    })
    .await
}

/// Acquires and returns workers until a call fails or times out. Successful calls are recorded for the final checks.
/// The registrations of `agent` use up the space that the log has allocated in advance.
async fn work_until_refused(cluster: &Cluster, agent: &mut FakeAgent) -> Result<()> {
    /// The timeout for each call, and also the lease TTL, so that a lease whose response was lost expires soon.
    const CALL_TIMEOUT: Duration = Duration::from_secs(10);
    /// The number of registrations of 1 MB that exceeds what the log can have allocated.
    const MAX_ROUNDS: u32 = 100;

    for number in 0_u32.. {
        ensure!(number < MAX_ROUNDS, "writes still succeed on a full disk");
        if !matches!(tokio::time::timeout(limits::STOP, agent.open()).await, Ok(Ok(_))) {
            return Ok(());
        }
        let asked = cluster.call_start();
        let mut acquire = Acquire::new(POOL, format!("filling-{number}").parse()?);
        acquire.ttl = Some(CALL_TIMEOUT);
        let acquired = tokio::time::timeout(CALL_TIMEOUT, cluster.client.acquire_unheld(&acquire)).await;
        let Ok(Ok((key, _))) = acquired else { return Ok(()) };
        cluster.record_acquire(asked, &key, Duration::ZERO);
        let returned = tokio::time::timeout(CALL_TIMEOUT, cluster.begin_return(&key)).await;
        let Ok(Ok(answer)) = returned else { return Ok(()) };
        let accepted = tokio::time::timeout(CALL_TIMEOUT, cluster.wait_for_return(&answer.return_name)).await;
        if !matches!(accepted, Ok(Ok(_))) {
            return Ok(());
        }
    }
    Ok(())
}

/// Moves each replica's data from its tmpfs back to the cluster's directory, and unmounts the tmpfs.
async fn move_data_back(cluster: &mut Cluster, mounted: Vec<Mounted>) -> Result<()> {
    for (replica, mounted) in mounted.into_iter().enumerate() {
        let directory = mounted.0.clone();
        let aside = cluster.directory().join("aside");
        cluster.replicas[replica].kill()?;
        let copied = Command::new("cp").arg("-a").arg(&directory).arg(&aside).status()?;
        ensure!(copied.success(), "cp: {copied}");
        drop(mounted);
        fs::remove_dir(&directory)?;
        fs::rename(&aside, &directory)?;
        cluster.replicas[replica].settings(&[]);
        cluster.replicas[replica].start("")?;
        cluster.all_available().await?;
    }
    Ok(())
}
