//! Tests rolling upgrades from earlier releases while the old agent, the old CLI and the current client library are in
//! use. No call may fail, and replicas of both releases must have the same state.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use remuda_registry::limits::FEATURE_LEVEL;
use remuda_testbed::Process;
use remuda_tests::support::program;
use remuda_wire::v1;
use rustix::process::Signal;

use super::releases::{self, Release};
use crate::failover::stopped_leader::load;
use crate::fixture::cli::Terminal;
use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_cluster};
use crate::fixture::fake_agent::{FakeAgent, large_workers};

/// Runs a test on a cluster of `release`. Skips it if the release's executable is not on this machine.
fn on_release(release: &Release, test: impl AsyncFnOnce(&mut Cluster, &'static Path) -> Result<()>) {
    let Some(earlier) = release.program() else { return };
    println!("from release {}", release.name);
    with_cluster(ClusterOptions { program: Some(earlier), ..ClusterOptions::default() }, async |cluster| {
        test(cluster, earlier).await
    });
}

/// Runs a test on a cluster of the first release, whose feature level is lower than the current one.
fn on_first_release(test: impl AsyncFnOnce(&mut Cluster, &'static Path) -> Result<()>) {
    on_release(&releases::all()[0], test);
}

fn on_every_release(test: impl AsyncFn(&mut Cluster, &'static Path) -> Result<()>) {
    on_releases(&releases::all(), test);
}

fn on_releases(releases: &[Release], test: impl AsyncFn(&mut Cluster, &'static Path) -> Result<()>) {
    for release in releases {
        on_release(release, &test);
    }
}

/// Runs jobs through the terminal's CLI until `done` is set.
async fn jobs(terminal: &Terminal, done: &Cell<bool>) -> Result<()> {
    loop {
        let last = done.get();
        terminal.ok(&["run", "--pool", "default", "--wait", "20s", "--", "true"]).await?;
        if last {
            return Ok(());
        }
    }
}

/// Stops a replica gracefully, restarts it with `program`, and waits until it is ready.
async fn restart(cluster: &Cluster, (replica, process): (usize, &mut Process), program: &Path) -> Result<()> {
    process.stop(limits::STOP).await?;
    process.program = program.to_owned();
    process.start("")?;
    cluster.wait_for_readiness(replica, 200).await
}

/// Restarts a replica with `program`, as in a rolling upgrade, while clients of both releases keep working.
async fn replace(cluster: &mut Cluster, replica: usize, program: &Path, earlier: &Path) -> Result<()> {
    let terminal = Terminal::with(earlier, cluster.endpoints(), cluster.directory())?;
    let mut process = cluster.replicas.remove(replica);
    let done = Cell::new(false);
    let there = &*cluster;
    let done_there = &done;
    let replacing = async {
        let replaced = restart(there, (replica, &mut process), program).await;
        done_there.set(true);
        replaced
    };
    let (replaced, calls, jobs) = tokio::join!(replacing, load(there, &done), jobs(&terminal, &done));
    cluster.replicas.insert(replica, process);
    replaced?;
    calls.context("a call of the present client")?;
    jobs.context("a job of the earlier client")?;
    // Replicas of both releases have applied the same log.
    cluster.wait_for_convergence().await
}

/// Returns the replica indices in upgrade order: the followers first and the leader last.
async fn upgrade_order(cluster: &Cluster) -> Result<[usize; 3]> {
    let leader = cluster.leader(None).await?;
    Ok([(leader + 1) % 3, (leader + 2) % 3, leader])
}

/// Starts a replica with the first release, and checks that it exits because of the unknown feature level. Then
/// restarts it with the current build.
async fn check_old_release_exits(cluster: &mut Cluster, replica: usize, earlier: &Path) -> Result<()> {
    let process = &mut cluster.replicas[replica];
    process.program = earlier.to_owned();
    process.start("")?;
    let status = process.ended(limits::WAIT).await?;
    let too_old = format!("feature level {FEATURE_LEVEL} is unknown");
    ensure!(
        !status.success() && process.tail().contains(&too_old),
        "the replica ended with {status}: {}",
        process.tail()
    );
    process.program = program::path().to_owned();
    process.start("")
}

#[test]
fn finished_rolling_upgrade_prevents_downgrades() {
    on_first_release(async |cluster, earlier| {
        let [first, second, leader] = upgrade_order(cluster).await?;
        let terminal = Terminal::of(cluster)?;
        for replica in [first, second] {
            replace(cluster, replica, program::path(), earlier).await?;
        }
        let output = terminal.fails(4, "MEMBER_TOO_OLD", &["cluster", "finish-upgrade"]).await?;
        ensure!(output.contains(&format!("replica {} runs an earlier release", leader + 1)), "{output}");
        replace(cluster, leader, program::path(), earlier).await?;
        let status = async || cluster.client.request(v1::GetClusterStatusRequest {}).await;
        ensure!(status().await?.feature_level == 1, "the feature level was raised too early");
        for _ in 0..2 {
            terminal.ok(&["cluster", "finish-upgrade"]).await?;
        }
        let now = status().await?;
        let levels: Vec<_> = now.replicas.iter().map(|replica| replica.feature_level_max).collect();
        ensure!(now.feature_level == FEATURE_LEVEL && levels == [FEATURE_LEVEL; 3], "{now:?}");
        cluster.wait_for_convergence().await?;

        let follower = upgrade_order(cluster).await?[0];
        cluster.replicas[follower].signal(Signal::TERM)?;
        cluster.replicas[follower].ended(limits::STOP).await?;
        check_old_release_exits(cluster, follower, earlier).await
    });
}

/// Upgrades every replica under load, then raises the feature level to the newest one.
async fn upgrade_all(cluster: &mut Cluster, earlier: &'static Path) -> Result<()> {
    for replica in upgrade_order(cluster).await? {
        replace(cluster, replica, program::path(), earlier).await?;
    }
    Terminal::of(cluster)?.ok(&["cluster", "finish-upgrade"]).await?;
    cluster.wait_for_convergence().await?;
    let status = cluster.client.request(v1::GetClusterStatusRequest {}).await?;
    ensure!(status.feature_level == FEATURE_LEVEL, "{status:?}");
    Ok(())
}

#[test]
fn replicas_of_the_last_release_are_upgraded_one_by_one() {
    on_release(&releases::all().pop().expect("there is an earlier release"), upgrade_all);
}

#[test]
#[ignore = "slow; `make test-upgrades` runs it"]
fn replicas_of_releases_between_the_first_and_the_last_are_upgraded_one_by_one() {
    let releases = releases::all();
    on_releases(&releases[1..releases.len() - 1], upgrade_all);
}

#[test]
fn leases_and_waiters_from_before_an_upgrade_count_once_a_pool_is_shared() {
    on_every_release(async |cluster, earlier| {
        let old = Terminal::with(earlier, cluster.endpoints(), cluster.directory())?;
        let new = Terminal::of(cluster)?;
        let args = |verb, job, team| [verb, "--pool", "default", "--wait", "5m", "--job", job, "--job-label", team];
        for job in ["web-1", "web-2"] {
            old.ok(&[&args("acquire", job, "team=web")[..], &["--ttl", "5m"]].concat()).await?;
        }
        let mut waiting = Vec::new();
        for (job, team) in [("web-3", "team=web"), ("ann-1", "team=ann")] {
            waiting.push(old.begin(&[&args("run", job, team)[..], &["--", "true"]].concat())?);
            let is_it = |event: &v1::Event| event.kind == "WAITER_QUEUED" && event.job_id == job;
            until("it to wait", limits::WAIT, async || Ok(cluster.events().await?.into_iter().find(is_it))).await?;
        }
        for replica in upgrade_order(cluster).await? {
            let mut process = cluster.replicas.remove(replica);
            let restarted = restart(cluster, (replica, &mut process), program::path()).await;
            cluster.replicas.insert(replica, process);
            restarted?;
        }
        new.ok(&["cluster", "finish-upgrade"]).await?;
        new.ok(&["pool", "update", "default", "--set", "share_by=team"]).await?;
        let told =
            cluster.client.request(v1::ListWaitersRequest { job_id: "web-3".into(), ..Default::default() }).await?;
        let told: Vec<_> = told.waiters.iter().map(|waiter| (waiter.place, waiter.ahead, waiter.team_has)).collect();
        ensure!(told == [(1, 1, 2)], "{told:?}");
        new.ok(&["stop", "web-1"]).await?;
        for child in waiting {
            let output = old.end(child).await?;
            ensure!(output.status == 0, "{output:?}");
        }
        let leased = cluster.events().await?.into_iter().filter(|event| event.to() == v1::worker::State::Busy);
        let jobs: Vec<_> = leased.filter(|event| event.from != event.to).map(|event| event.job_id).collect();
        ensure!(jobs == ["web-1", "web-2", "ann-1", "web-3"], "{jobs:?}");
        new.ok(&["stop", "web-2"]).await?;
        cluster.wait_for_convergence().await
    });
}

/// Upgrades, downgrades and upgrades again a follower and then the leader, under load.
async fn upgrade_and_roll_back(cluster: &mut Cluster, earlier: &'static Path) -> Result<()> {
    let [first, _, leader] = upgrade_order(cluster).await?;
    for replica in [first, leader] {
        for program in [program::path(), earlier, program::path()] {
            replace(cluster, replica, program, earlier).await?;
        }
    }
    Ok(())
}

#[test]
fn replica_can_be_downgraded_until_the_upgrade_is_finished() {
    on_release(&releases::all().pop().expect("there is an earlier release"), upgrade_and_roll_back);
}

#[test]
#[ignore = "slow; `make test-upgrades` runs it"]
fn replica_can_be_downgraded_to_the_releases_before_the_last() {
    let releases = releases::all();
    on_releases(&releases[..releases.len() - 1], upgrade_and_roll_back);
}

/// Everything that an upgraded leader writes before `finish-upgrade` must be readable by the last release, including
/// what a higher feature level would store differently.
#[test]
fn whole_cluster_can_be_rolled_back_to_the_last_release() {
    on_release(&releases::all().pop().expect("there is an earlier release"), async |cluster, earlier| {
        for replica in upgrade_order(cluster).await? {
            replace(cluster, replica, program::path(), earlier).await?;
        }

        let new = Terminal::of(cluster)?;
        new.ok(&["pool", "create", "later", "--set", "cleaning.timeout=10m"]).await?;
        let key = cluster.acquire().await?;
        let worker = key.worker.to_string();
        let report = ["return", &worker, "--job", key.job.as_str(), "--no-wait"];
        new.ok(&["worker", "maintenance", &worker]).await?;
        new.ok(&[&report[..], &["--outcome", "broken"]].concat()).await?;
        let is_in_maintenance = async |terminal: &Terminal| {
            anyhow::Ok(terminal.json(&["worker", "get", &worker]).await?["worker"]["state"] == "STATE_MAINTENANCE")
        };
        until("Maintenance", limits::WAIT, async || Ok(is_in_maintenance(&new).await?.then_some(()))).await?;

        for replica in upgrade_order(cluster).await? {
            let mut process = cluster.replicas.remove(replica);
            let restarted = restart(cluster, (replica, &mut process), earlier).await;
            cluster.replicas.insert(replica, process);
            restarted?;
            cluster.wait_for_convergence().await?;
        }

        let old = Terminal::with(earlier, cluster.endpoints(), cluster.directory())?;
        let pool = old.json(&["pool", "get", "later"]).await?;
        ensure!(pool["pool"]["spec"]["cleaning"]["timeout"] == "600s", "{pool}");
        ensure!(is_in_maintenance(&old).await?, "the worker has left Maintenance");
        old.ok(&["worker", "resume", &worker]).await?;
        cluster.all_available().await?;
        cluster.acquire_and_return().await.map(drop)
    });
}

#[test]
fn large_exit_status_writes_nothing_that_release_0_4_0_cannot_read() {
    let release = releases::all().into_iter().find(|release| release.name == "0.4.0").expect("the release is listed");
    on_release(&release, async |cluster, earlier| {
        let [upgraded, ..] = upgrade_order(cluster).await?;
        replace(cluster, upgraded, program::path(), earlier).await?;
        let terminal = Terminal::of(cluster)?;
        terminal.ok(&["cluster", "transfer", "--to", &(upgraded + 1).to_string()]).await?;

        let endpoint = cluster.endpoints().split(',').nth(upgraded).context("the replica's endpoint")?.to_owned();
        let client = remuda_client::Client::fixed([endpoint])?;
        let key = cluster.acquire().await?;
        let status = Some(3_221_225_477);
        let options = remuda_client::ReturnOptions::default().outcome(v1::JobOutcome::DoNotReuse).exit_status(status);
        for result in [
            client.begin_return_with_exit_status(&key, v1::JobOutcome::DoNotReuse, status).await.map(drop),
            client.return_worker_by_job(&key.worker, &key.job, options).await.map(drop),
        ] {
            ensure!(format!("{result:?}").contains("UPGRADE_UNFINISHED"), "{result:?}");
        }

        client.begin_return_with_exit_status(&key, v1::JobOutcome::Failure, status).await?;
        cluster.wait_for_convergence().await
    });
}

#[test]
fn upgrade_can_finish_without_a_dead_replica() {
    on_first_release(async |cluster, earlier| {
        let [gone, second, leader] = upgrade_order(cluster).await?;
        cluster.replicas[gone].kill()?;
        for replica in [second, leader] {
            let process = &mut cluster.replicas[replica];
            process.signal(Signal::TERM)?;
            process.ended(limits::STOP).await?;
            process.program = program::path().to_owned();
            process.start("")?;
            cluster.wait_for_readiness(replica, 200).await?;
        }
        let terminal = Terminal::of(cluster)?;
        let output = terminal.fails(4, "MEMBER_TOO_OLD", &["cluster", "finish-upgrade"]).await?;
        ensure!(output.contains(&format!("replica {} does not answer", gone + 1)), "{output}");
        terminal.ok(&["cluster", "finish-upgrade", "--without", &(gone + 1).to_string()]).await?;
        // This replica was down when the feature level was raised, and must stop before applying that entry.
        check_old_release_exits(cluster, gone, earlier).await
    });
}

#[test]
#[ignore = "slow; `make test-upgrades` runs it"]
fn old_follower_installs_a_snapshot_from_an_upgraded_leader() {
    on_every_release(async |cluster, earlier| {
        let [behind, leader, _] = upgrade_order(cluster).await?;
        cluster.replicas[leader].settings(&["raft.snapshot_entries=50", "raft.log_keep_entries=10"]);
        replace(cluster, leader, program::path(), earlier).await?;
        let terminal = Terminal::of(cluster)?;
        terminal.ok(&["cluster", "transfer", "--to", &(leader + 1).to_string()]).await?;
        cluster.replicas[behind].kill()?;
        for _ in 0..100 {
            let pool_id = "brief".to_owned();
            cluster.client.write(v1::CreatePoolRequest { pool_id, ..Default::default() }).await?;
            cluster.client.write(v1::DeletePoolRequest { name: "pools/brief".into(), ..Default::default() }).await?;
        }
        cluster.replicas[behind].start("")?;
        cluster.wait_for_convergence().await?;
        let log = cluster.replicas[behind].log();
        ensure!(
            log.contains("installed a snapshot"),
            "the replica did not install a snapshot: {}",
            cluster.replicas[behind].tail()
        );
        Ok(())
    });
}

#[test]
fn job_survives_an_agent_upgrade_with_old_replicas() {
    on_every_release(async |cluster, _| {
        let key = cluster.acquire().await?;
        // The job runs until its input is closed, which happens after the upgrade.
        let execution = cluster.client.execution(&key)?;
        execution.start(vec!["cat".to_owned()], Default::default(), true).await?;

        let agent = &mut cluster.agents[0];
        agent.stop(limits::STOP).await?;
        agent.program = program::path().to_owned();
        agent.start("")?;

        execution.write(0, b"done\n", true).await?;
        let mut attachment = execution.attach();
        let ending = async {
            let mut text = Vec::new();
            while let Some(part) = attachment.next().await {
                match part? {
                    remuda_client::execution::Output::Stdout(more) => text.extend(more),
                    remuda_client::execution::Output::Exit(status) => return Ok((status.code, text)),
                    other => bail!("{other:?}"),
                }
            }
            bail!("the output ended without an exit status")
        };
        let (code, text) = tokio::time::timeout(Duration::from_secs(30), ending).await.context("the job's end")??;
        ensure!((code, text.as_slice()) == (0, b"done\n".as_slice()), "{code} {text:?}");
        cluster.return_and_wait(&key).await.map(drop)
    });
}

#[test]
fn features_missing_from_old_releases_give_explicit_errors() {
    on_releases(&releases::before("382ab7a2"), async |cluster, _| {
        let terminal = Terminal::of(cluster)?;
        let project = cluster.directory().join("shop");
        let file = cluster.directory().join("pools.toml");
        std::fs::create_dir(&project)?;
        std::fs::write(&file, "[[pool]]\nname = \"ci\"\ncache_bytes = \"1GiB\"\n")?;
        terminal.fails(125, "AGENT_TOO_OLD", &["run", &project.display().to_string(), "--", "true"]).await?;
        for args in [
            &["pool", "create", "ci", "--set", "cache_bytes=1GiB"][..],
            &["pool", "update", "default", "--set", "cache_bytes=1GiB"],
            &["pool", "update", "default", "--set", "share_by=team"],
            &["pool", "update", "default", "--set", "limits=[{workers=1}]"],
            &["pool", "apply", "-f", &file.display().to_string()],
            &["account", "create", "ann", "--role", "client", "--team", "web"],
        ] {
            terminal.fails(4, "UPGRADE_UNFINISHED", args).await?;
        }
        let holder = ["acquire", "--job", "held", "--wait", "20s"];
        terminal.ok(&holder).await?;
        ensure!(terminal.ok(&["jobs"]).await?.contains("held  running"));
        terminal.ok(&["return"]).await.map(drop)
    });
}

/// Crashes a leader of each release in a mixed cluster, after a large entry that a follower of the other release
/// missed.
async fn crash_leaders_of_both_releases(cluster: &mut Cluster, earlier: &'static Path) -> Result<()> {
    let [new, _, old] = upgrade_order(cluster).await?;
    replace(cluster, new, program::path(), earlier).await?;
    Terminal::with(earlier, cluster.endpoints(), cluster.directory())?.ok(&["pool", "create", "large"]).await?;
    let mut agent = FakeAgent::join_with(&cluster.client, "large-agent", large_workers(10)).await?;

    // Only the successor has the last entry, so it must win the election and send that entry to the lagging follower.
    let other = 3 - new - old;
    for (leader, successor, lagging) in [(old, new, other), (new, old, other), (old, other, new)] {
        let to = u64::try_from(leader)? + 1;
        until("the leader to take over", limits::WAIT, async || {
            Ok(Some(cluster.client.request(v1::TransferLeaderRequest { to }).await?))
        })
        .await?;

        cluster.replicas[lagging].kill()?;
        agent.open().await?;
        cluster.replicas[leader].kill()?;
        cluster.replicas[lagging].start("")?;
        cluster.wait_for_readiness(lagging, 200).await?;
        cluster.wait_for_readiness(successor, 200).await?;
        cluster.acquire_and_return().await?;

        cluster.replicas[leader].start("")?;
        cluster.wait_for_convergence().await?;
    }
    Ok(())
}

#[test]
fn leaders_crash_in_a_cluster_mixed_with_the_last_release() {
    on_release(&releases::all().pop().expect("there is an earlier release"), crash_leaders_of_both_releases);
}

#[test]
#[ignore = "slow; `make test-upgrades` runs it"]
fn leaders_crash_in_a_cluster_mixed_with_the_releases_before_the_last() {
    let releases = releases::all();
    on_releases(&releases[..releases.len() - 1], crash_leaders_of_both_releases);
}
