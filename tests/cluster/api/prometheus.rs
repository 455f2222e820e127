//! Tests the replicas' Prometheus metrics: the exposition is well formed, and the values follow what they measure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_client::{Acquire, Client};
use remuda_wire::v1;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::fixture::cluster::{Cluster, ClusterOptions, limits, until, with_cluster};

/// A parsed and validated scrape of a replica's `/metrics` endpoint.
#[derive(Debug)]
pub(crate) struct Metrics {
    /// The value of each sample, keyed by its name and labels exactly as they appear in the exposition.
    samples: BTreeMap<String, f64>,
    /// The type of each metric family, keyed by its name.
    kinds: BTreeMap<String, String>,
}

impl Metrics {
    /// Scrapes and parses the metrics of `replica`.
    pub(crate) async fn of(cluster: &Cluster, replica: usize) -> Result<Self> {
        let mut stream = TcpStream::connect(cluster.ports.admin(u16::try_from(replica)? + 1)).await?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: replica\r\nConnection: close\r\n\r\n").await?;
        let mut text = String::new();
        stream.read_to_string(&mut text).await?;
        let (head, body) = text.split_once("\r\n\r\n").context("an answer has a head")?;
        ensure!(head.starts_with("HTTP/1.1 200 "), "{head}");
        ensure!(head.to_lowercase().contains("content-type: application/openmetrics-text"), "{head}");
        Self::parse(body)
    }

    fn parse(text: &str) -> Result<Self> {
        let mut samples = BTreeMap::new();
        let mut kinds = BTreeMap::new();
        let mut documented = BTreeSet::new();
        let mut ended = false;
        for line in text.lines() {
            ensure!(!ended, "a line after the end: {line}");
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                let (name, kind) = rest.split_once(' ').with_context(|| line.to_owned())?;
                let before = kinds.insert(name.to_owned(), kind.to_owned());
                ensure!(before.is_none(), "{name} appears twice");
            } else if let Some(rest) = line.strip_prefix("# HELP ") {
                let (name, help) = rest.split_once(' ').with_context(|| line.to_owned())?;
                let alone = name.starts_with("remuda_raft_");
                ensure!(
                    alone || help.contains("aggregate by"),
                    "the help text does not say how to aggregate replicas: {line}"
                );
                documented.insert(name.to_owned());
            } else if line == "# EOF" {
                ended = true;
            } else if !line.starts_with('#') {
                let (name, value) = line.rsplit_once(' ').with_context(|| line.to_owned())?;
                let value = value.parse().with_context(|| line.to_owned())?;
                let before = samples.insert(name.to_owned(), value);
                ensure!(before.is_none(), "{name} appears twice");
            }
        }
        ensure!(ended, "the metrics have no EOF marker");
        let unexplained: Vec<_> = kinds.keys().filter(|name| !documented.contains(*name)).collect();
        ensure!(unexplained.is_empty(), "{unexplained:?}");
        let metrics = Self { samples, kinds };
        metrics.check()?;
        Ok(metrics)
    }

    /// Checks that each sample belongs to a family and has the right suffix for its type, and that each histogram's
    /// count matches its `+Inf` bucket.
    fn check(&self) -> Result<()> {
        for (sample, value) in &self.samples {
            let name = sample.split('{').next().unwrap_or_default();
            let family = ["_total", "_bucket", "_sum", "_count", ""].iter().find_map(|end| {
                let family = name.strip_suffix(end)?;
                self.kinds.get(family).map(|kind| (kind.as_str(), *end))
            });
            let fits = match family.with_context(|| format!("{sample} is of no family"))? {
                ("counter", end) => end == "_total" && *value >= 0.0,
                ("gauge", end) => end.is_empty(),
                ("histogram", end) => ["_bucket", "_sum", "_count"].contains(&end),
                (kind, _) => return Err(anyhow::anyhow!("{sample} is a {kind}")),
            };
            ensure!(fits, "{sample} {value}: {family:?}");
        }
        for name in self.kinds.iter().filter(|(_, kind)| *kind == "histogram").map(|(name, _)| name) {
            let count = self.sum(&format!("{name}_count"));
            let all: f64 = self
                .labelled(&format!("{name}_bucket"))
                .filter(|(l, _)| l.contains("le=\"+Inf\""))
                .map(|(_, v)| v)
                .sum();
            ensure!(count.unwrap_or(0.0) == all, "{name}: {count:?} observations, {all} in its buckets");
        }
        Ok(())
    }

    fn labelled<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
        let of = move |sample: &'a str| sample.strip_prefix(name).filter(|l| l.is_empty() || l.starts_with('{'));
        self.samples.iter().filter_map(move |(sample, value)| Some((of(sample)?, *value)))
    }

    fn sum(&self, name: &str) -> Option<f64> {
        let values: Vec<f64> = self.labelled(name).map(|(_, value)| value).collect();
        (!values.is_empty()).then(|| values.iter().sum())
    }

    /// Returns the sum of the samples of a metric that have all the given labels, or zero if there are none.
    pub(crate) fn sum_with_labels(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        let wanted: Vec<_> = labels.iter().map(|(label, value)| format!("{label}=\"{value}\"")).collect();
        let fits =
            |found: &str| wanted.iter().all(|label| found.trim_matches(['{', '}']).split(',').any(|t| t == label));
        self.labelled(name).filter(|(found, _)| fits(found)).map(|(_, value)| value).sum()
    }

    /// Returns the sum of all samples of a metric. Fails if the metric is missing.
    pub(crate) fn value(&self, name: &str) -> Result<f64> {
        self.sum(name).with_context(|| format!("{name} is missing"))
    }
}

/// The metrics that must increase on the leader when workers are leased and returned.
const INCREASING_METRICS: [&str; 9] = [
    "remuda_raft_commit_seconds_count",
    "remuda_raft_commit_seconds_sum",
    "remuda_raft_log_sync_seconds_count",
    "remuda_raft_log_entries_per_sync_count",
    "remuda_raft_log_entries_total",
    "remuda_raft_commit_index",
    "remuda_raft_applied_index",
    "remuda_leases_total",
    "remuda_returns_total",
];

/// The metric that counts handled calls. It increases on the replica that serves the call, which may not be the leader.
const HANDLED_CALLS_METRIC: &str = "grpc_server_handled_total";

#[test]
fn metrics_track_leases_and_returns() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        // Repeat the test if the leader changes, since each leader would have counted only part of the work.
        while !check_metrics_increase(cluster).await? {}
        check_pool_metrics(cluster).await
    });
}

/// Acquires and returns a worker three times, and checks that the metrics increased. Returns `false` if the term
/// changed meanwhile.
async fn check_metrics_increase(cluster: &Cluster) -> Result<bool> {
    let leader = cluster.leader(None).await?;
    let mut before = Vec::new();
    let mut terms = BTreeSet::new();
    for replica in 0..3 {
        let metrics = Metrics::of(cluster, replica).await?;
        terms.insert(metrics.value("remuda_raft_term")?.to_bits());
        before.push(metrics);
    }
    for _ in 0..3 {
        cluster.acquire_and_return().await?;
    }
    // Metrics are updated shortly after an entry is applied, and followers apply entries shortly after the leader.
    until("every replica to have counted it", limits::WAIT, async || {
        let mut answered = 0.0;
        for (replica, before) in before.iter().enumerate() {
            let after = Metrics::of(cluster, replica).await?;
            terms.insert(after.value("remuda_raft_term")?.to_bits());
            if terms.len() > 1 {
                return Ok(Some(false));
            }
            let was = |name| before.value(name).unwrap_or(0.0);
            answered += after.value(HANDLED_CALLS_METRIC).unwrap_or(0.0) - was(HANDLED_CALLS_METRIC);
            if replica == leader {
                for name in INCREASING_METRICS {
                    let from = was(name);
                    let to = after.value(name)?;
                    ensure!(to > from, "{name} did not increase: {to}");
                }
                continue;
            }
            ensure!(after.value("remuda_raft_is_leader")? == 0.0, "replica {} leads too", replica + 1);
            let proposed = "remuda_raft_commit_seconds_count";
            ensure!(after.value(proposed)? == was(proposed), "a follower must not propose commands");
            ensure!(
                after.value("remuda_leases_total")? >= was("remuda_leases_total") + 3.0,
                "every replica must count every lease"
            );
        }
        ensure!(answered >= 6.0, "three leases and three returns are six calls, and {answered} were counted");
        Ok(Some(true))
    })
    .await
}

/// Checks that the pool metrics on every replica match the events, including those of a worker that was declared
/// broken.
async fn check_pool_metrics(cluster: &Cluster) -> Result<()> {
    let key = cluster.acquire().await?;
    let returned = cluster.client.begin_return(&key, v1::JobOutcome::Broken).await?;
    let worker = key.worker.to_string();
    crate::fixture::fake_agent::wait_for_state(&cluster.client, &worker, v1::worker::State::Maintenance).await?;
    let events = cluster.events().await?;
    ensure!(events.iter().any(|event| event.kind == "RETURN_ENDED" && event.return_name == returned));
    let count = |kind: &str| events.iter().filter(|event| event.kind == kind).count() as f64;
    let leased = events.iter().filter(|event| event.kind == "WORKER_LEASED");
    let used: BTreeSet<_> = leased.map(|event| &event.worker).collect();
    let returns = count("WORKER_LEASED");
    /// A metric's name, its labels and its expected value.
    type ExpectedMetric<'a> = (&'a str, &'a [(&'a str, &'a str)], f64);
    let expected: [ExpectedMetric<'_>; 15] = [
        ("remuda_workers", &[("state", "AVAILABLE")], 1.0),
        ("remuda_workers", &[("state", "MAINTENANCE")], 1.0),
        ("remuda_workers", &[("state", "BUSY")], 0.0),
        ("remuda_pool_returns_total", &[("result", "SUCCEEDED")], returns - 1.0),
        ("remuda_pool_returns_total", &[("result", "FAILED")], 1.0),
        ("remuda_pool_return_seconds_count", &[], returns),
        // The broken worker was not checked.
        ("remuda_pool_health_checks_total", &[], returns - 1.0),
        ("remuda_other_cleanings_total", &[], count("RETURN_ENDED") - returns),
        ("remuda_returns_total", &[], returns),
        ("remuda_returns_total", &[("result", "CLEAN"), ("reason", "")], returns - 1.0),
        ("remuda_returns_total", &[("result", "FAILED"), ("reason", "DECLARED_BROKEN")], 1.0),
        ("remuda_health_checks_total", &[("verdict", "CLEAN")], returns - 1.0),
        ("remuda_health_checks_total", &[("verdict", "STOPPED")], 1.0),
        ("remuda_leases_total", &[], count("WORKER_LEASED")),
        ("remuda_leases_reused_total", &[], count("WORKER_LEASED") - used.len() as f64),
    ];
    for replica in 0..3 {
        until("the replica to have applied it", limits::WAIT, async || {
            let metrics = Metrics::of(cluster, replica).await?;
            for (name, labels, value) in expected {
                let found = metrics.sum_with_labels(name, labels);
                ensure!(found == value, "replica {}: {name} {labels:?} is {found}, not {value}", replica + 1);
            }
            Ok(Some(()))
        })
        .await?;
    }
    cluster.client.write(v1::ResumeWorkerRequest { name: worker, ..Default::default() }).await?;
    Ok(())
}

#[test]
fn reports_pending_proposals_while_quorum_is_lost() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let leader = cluster.leader(None).await?;
        let others: Vec<usize> = (0..3).filter(|replica| *replica != leader).collect();
        // Connect first, because the leader soon notices that it has lost its quorum and stops accepting writes.
        let client = Client::new([cluster.endpoint(leader)])?;
        client.request(v1::GetClusterStatusRequest {}).await?;
        for other in &others {
            cluster.replicas[*other].signal(rustix::process::Signal::STOP)?;
        }
        let pool = v1::CreatePoolRequest { pool_id: "late".into(), ..Default::default() };
        let writing = tokio::spawn(async move { client.write(pool).await.map(drop) });
        let seen = until("a pending proposal", limits::WAIT, async || {
            let pending = Metrics::of(cluster, leader).await?.value("remuda_raft_proposals_pending")?;
            Ok((pending >= 1.0).then_some(pending))
        })
        .await;
        for other in &others {
            cluster.replicas[*other].signal(rustix::process::Signal::CONT)?;
        }
        seen?;
        // The write must finish, but it may either succeed or fail.
        let _ = writing.await?;
        until("nothing to be pending", limits::WAIT, async || {
            let pending = Metrics::of(cluster, leader).await?.value("remuda_raft_proposals_pending")?;
            Ok((pending == 0.0).then_some(()))
        })
        .await
    });
}

#[test]
fn records_snapshot_build_and_install_metrics() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        restart_with_frequent_snapshots(cluster).await?;
        let leader = cluster.leader(None).await?;
        let follower = (leader + 1) % 3;
        cluster.replicas[follower].kill()?;

        // Snapshots depend on the number of entries, so this loop neither pauses nor has a deadline of its own.
        let built = loop {
            for _ in 0..5 {
                cluster.acquire_and_return().await?;
            }
            let metrics = Metrics::of(cluster, cluster.leader(None).await?).await?;
            if metrics.value("remuda_raft_snapshot_build_seconds_count").is_ok_and(|count| count >= 3.0) {
                break metrics;
            }
        };
        ensure!(built.value("remuda_raft_snapshot_size_bytes")? > 1000.0, "{built:?}");
        cluster.replicas[follower].start("")?;
        until("the snapshot to be installed", limits::WAIT + Duration::from_secs(10), async || {
            let metrics = Metrics::of(cluster, follower).await?;
            let installed = metrics.value("remuda_raft_snapshot_install_seconds_count")?;
            Ok((installed >= 1.0 && metrics.value("remuda_raft_snapshot_size_bytes")? > 1000.0).then_some(()))
        })
        .await
    });
}

#[test]
fn only_existing_pools_have_series_even_after_a_snapshot_install() {
    with_cluster(ClusterOptions { proxied: true, ..ClusterOptions::default() }, async |cluster| {
        restart_with_frequent_snapshots(cluster).await?;
        let leader = cluster.leader(None).await?;
        let follower = (leader + 1) % 3;
        let client = Client::new([cluster.endpoint(leader)])?;

        // A job that waits in vain gives the pool series on every replica.
        client.write(v1::CreatePoolRequest { pool_id: "pr-1".into(), ..Default::default() }).await?;
        for pool in ["pools/pr-1", "pools/pr-2", "pools/pr-3"] {
            let acquire = Acquire::new(pool, "job".parse()?).wait(Duration::from_secs(1));
            ensure!(client.acquire_unheld(&acquire).await.is_err(), "{pool} has no workers");
        }
        until("the follower to count the waiter", limits::WAIT, async || {
            let metrics = Metrics::of(cluster, follower).await?;
            Ok((metrics.sum_with_labels("remuda_waiters_ended_total", &[("pool", "pr-1")]) > 0.0).then_some(()))
        })
        .await?;
        let metrics = Metrics::of(cluster, leader).await?;
        ensure!(
            metrics.sum_with_labels("remuda_acquires_total", &[("pool", "")]) == 2.0,
            "unknown pools must be counted under an empty label"
        );

        // A healed link delivers what it held. The follower must learn of the deletion only from a snapshot, so the
        // leader first has to give up its connection, which takes 1.5 s, and then the entries that the follower lacks.
        cluster.links()?.cut(|flow| flow.touches(follower));
        until("the follower to lose contact", limits::WAIT, async || {
            let silence = Metrics::of(cluster, follower).await?.value("remuda_raft_leader_last_contact_seconds")?;
            Ok((silence > 3.0).then_some(()))
        })
        .await?;
        write_until_log_is_trimmed(cluster, &client, leader).await?;
        client.write(v1::DeletePoolRequest { name: "pools/pr-1".into(), ..Default::default() }).await?;
        write_until_log_is_trimmed(cluster, &client, leader).await?;

        // A leader postpones a purge during each attempt to reach the follower, so it may still have the entries. The
        // third replica has purged them already.
        let to = u64::try_from((leader + 2) % 3)? + 1;
        until("the third replica to take over", limits::WAIT, async || {
            Ok(Some(client.request(v1::TransferLeaderRequest { to }).await?))
        })
        .await?;
        cluster.links()?.heal(|_| true);

        until("the pool's series to disappear", limits::WAIT, async || {
            for replica in 0..3 {
                let metrics = Metrics::of(cluster, replica).await?;
                let left: Vec<_> = metrics.samples.keys().filter(|sample| sample.contains("pool=\"pr-")).collect();
                ensure!(left.is_empty(), "replica {} still reports {left:?}", replica + 1);
            }
            let installs = Metrics::of(cluster, follower).await?.value("remuda_raft_snapshot_install_seconds_count")?;
            Ok((installs > 0.0).then_some(()))
        })
        .await
    });
}

async fn restart_with_frequent_snapshots(cluster: &mut Cluster) -> Result<()> {
    for replica in &mut cluster.replicas {
        replica.kill()?;
        replica.settings(&["raft.snapshot_entries=60", "raft.log_keep_entries=10"]);
        replica.start("")?;
    }
    cluster.all_available().await.map(drop)
}

/// Creates and deletes a pool until the leader has built two more snapshots.
async fn write_until_log_is_trimmed(cluster: &Cluster, client: &Client, leader: usize) -> Result<()> {
    let snapshots = async || Metrics::of(cluster, leader).await?.value("remuda_raft_snapshot_build_seconds_count");
    let before = snapshots().await?;
    while snapshots().await? < before + 2.0 {
        for _ in 0..10 {
            client.write(v1::CreatePoolRequest { pool_id: "pr-4".into(), ..Default::default() }).await?;
            client.write(v1::DeletePoolRequest { name: "pools/pr-4".into(), ..Default::default() }).await?;
        }
    }
    Ok(())
}
