//! Tests that retried writes get their original response, even from a new leader, and that the admin port serves the
//! committed log.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use remuda_client::{Secret, endpoints};
use remuda_wire::v1;
use remuda_wire::v1::lease_service_client::LeaseServiceClient;
use remuda_wire::v1::pool_service_client::PoolServiceClient;
use serde_json::Value;
use tonic::{Code, Status};

use crate::fixture::cluster::{Cluster, ClusterOptions, POOL, limits, until, with_cluster};

/// Sends an HTTP GET request to a replica's admin port and returns the status code and body.
pub(crate) fn get(cluster: &Cluster, replica: usize, path: &str) -> Result<(u16, String)> {
    let id = u16::try_from(replica)? + 1;
    remuda_testbed::http::get_within(&cluster.ports.admin(id), path, limits::WAIT)
}

/// Returns the committed entries from a replica's `/log` endpoint.
fn entries(cluster: &Cluster, replica: usize) -> Result<Vec<Value>> {
    let (status, body) = get(cluster, replica, "/log?from=1")?;
    ensure!(status == 200, "{status}: {body}");
    body.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
}

fn number(value: &Value) -> u64 {
    value.as_str().and_then(|text| text.parse().ok()).or(value.as_u64()).unwrap_or(0)
}

/// Sends a call directly to one replica, retrying for as long as it fails with `Unavailable`.
async fn call_replica<T>(
    cluster: &Cluster,
    replica: usize,
    call: impl AsyncFn(tonic::transport::Channel) -> Result<tonic::Response<T>, Status>,
) -> Result<Result<T, Status>> {
    let channel = endpoints::channel(&format!("http://{}", cluster.endpoint(replica)))?;
    until("an answer of the registry", limits::WAIT, async || match call(channel.clone()).await {
        Ok(answer) => Ok(Some(Ok(answer.into_inner()))),
        Err(status) if status.code() == Code::Unavailable => Err(status.into()),
        Err(status) => Ok(Some(Err(status))),
    })
    .await
}

fn revision(header: Option<&v1::ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.revision)
}

async fn log_time(cluster: &Cluster) -> Result<u64> {
    let now = cluster.client.request(v1::GetTimeRequest {}).await?;
    Ok(now.header.context("every answer has a header")?.log_time_ms)
}

#[test]
fn retries_return_the_original_revision_on_every_replica_and_leader() {
    with_cluster(ClusterOptions::fast_elections(), async |cluster| {
        let options = |id: &str, not_after_ms, attempt| {
            Some(v1::RequestOptions { request_id: id.into(), not_after_ms, attempt, answered_below: 0 })
        };
        let not_after = log_time(cluster).await? + 60_000;
        let secret = Secret::random();
        let acquire = |attempt| v1::AcquireWorkerRequest {
            pool: POOL.into(),
            job_id: "retried".into(),
            secret_sha256: secret.sha256(),
            ttl: Some(prost_types::Duration { seconds: 60, nanos: 0 }),
            request: options("retried-acquire", not_after, attempt),
            ..Default::default()
        };
        let spec = v1::PoolSpec { max_uses: 1_000, ..Default::default() };
        let update = |attempt| v1::UpdatePoolRequest {
            pool: Some(v1::Pool { name: POOL.into(), spec: Some(spec.clone()), ..Default::default() }),
            update_mask: Some(prost_types::FieldMask { paths: vec!["max_uses".into()] }),
            request: options("retried-update", not_after, attempt),
            validate_only: false,
            actor: "tester".into(),
        };
        let acquired = async |cluster: &Cluster, replica, attempt| {
            let call = async |channel| LeaseServiceClient::new(channel).acquire_worker(acquire(attempt)).await;
            let answer = call_replica(cluster, replica, call).await??;
            let lease = answer.lease.context("a lease")?;
            Ok::<_, anyhow::Error>((revision(answer.header.as_ref()), lease.worker, lease.epoch))
        };
        let updated = async |cluster: &Cluster, replica, attempt| {
            let call = async |channel| PoolServiceClient::new(channel).update_pool(update(attempt)).await;
            let answer = call_replica(cluster, replica, call).await??;
            Ok::<_, anyhow::Error>(revision(answer.header.as_ref()))
        };
        let asked = cluster.call_start();
        let first = (acquired(cluster, 0, 1).await?, updated(cluster, 0, 1).await?);
        let key = remuda_client::LeaseKey {
            worker: first.0.1.parse()?,
            job: "retried".parse()?,
            epoch: first.0.2,
            secret: secret.clone(),
            granted_revision: first.0.0,
            execution_endpoint: String::new(),
        };
        cluster.record_acquire(asked, &key, Duration::ZERO);
        // Change the pool with another call, so that applying the same update again would give different settings.
        let other = v1::PoolSpec { max_age: Some(prost_types::Duration { seconds: 9_000, nanos: 0 }), ..spec.clone() };
        let changed = v1::UpdatePoolRequest {
            pool: Some(v1::Pool { name: POOL.into(), spec: Some(other), ..Default::default() }),
            update_mask: Some(prost_types::FieldMask { paths: vec!["max_age".into()] }),
            ..Default::default()
        };
        cluster.client.write(changed).await?;
        for replica in 0..3 {
            ensure!(
                (acquired(cluster, replica, 2).await?, updated(cluster, replica, 2).await?) == first,
                "replica {replica}"
            );
        }
        let leader = cluster.leader(None).await?;
        cluster.replicas[leader].kill()?;
        cluster.leader(Some(leader)).await?;
        for replica in (0..3).filter(|replica| *replica != leader) {
            ensure!(
                (acquired(cluster, replica, 3).await?, updated(cluster, replica, 0).await?) == first,
                "replica {replica}"
            );
        }
        cluster.replicas[leader].start("")?;
        ensure!(
            (acquired(cluster, leader, 4).await?, updated(cluster, leader, 4).await?) == first,
            "the restarted replica gives different responses"
        );
        let events = cluster.events().await?;
        let by: Vec<_> = events.iter().filter(|event| event.kind == "POOL_UPDATED").map(|event| &event.actor).collect();
        ensure!(by == ["tester", ""], "the pool was updated by {by:?}");
        cluster.return_and_wait(&key).await?;
        let over =
            call_replica(cluster, 0, async |channel| LeaseServiceClient::new(channel).acquire_worker(acquire(5)).await);
        let over = remuda_client::Error::from_status(&over.await?.expect_err("the lease was returned"));
        let named = over.fact("first_revision").and_then(|first| first.parse().ok());
        ensure!(over.is("LEASE_ENDED") && named == Some(first.0.0), "{over:?}");
        Ok(())
    });
}

/// Returns `true` if two replicas report the same log entry, ignoring the `servedBy` field.
fn entries_match(mine: &Value, theirs: &Value) -> bool {
    let fields = |entry: &Value| {
        let mut fields = entry.as_object().cloned().unwrap_or_default();
        fields.remove("servedBy");
        fields
    };
    fields(mine) == fields(theirs) && mine["revision"].is_string()
}

/// Checks that the `/log` entries match the calls that the test made.
fn check_log(log: &[Value], key: &remuda_client::LeaseKey) -> Result<()> {
    let revisions: Vec<u64> = log.iter().map(|entry| number(&entry["revision"])).collect();
    ensure!(revisions.windows(2).all(|pair| pair[0] + 1 == pair[1]), "there are gaps: {revisions:?}");
    let commands: Vec<(&Value, &Value)> = log
        .iter()
        .flat_map(|entry| entry["commands"].as_array().into_iter().flatten().map(move |command| (entry, command)))
        .collect();
    let of = |kind: &str| {
        let found = commands.iter().find(|(_, c)| c["kind"] == kind && c["jobId"] == key.job.to_string());
        found.copied().with_context(|| format!("no {kind} of {}", key.job))
    };
    let (entry, acquire) = of("ACQUIRE_WORKER")?;
    ensure!(number(&entry["revision"]) == key.granted_revision, "{entry}");
    let result = &acquire["result"];
    ensure!(result["kind"] == "GRANTED" && result["worker"] == key.worker.to_string(), "{acquire}");
    ensure!(number(&result["token"]) == key.epoch, "{acquire}");
    // A request ID is the client's ID and a sequence number. Calls that may wait use a separate sequence and separator.
    ensure!(acquire["request"]["requestId"].as_str().is_some_and(|id| id.contains(['/', '-'])), "{acquire}");
    let (entry, _) = of("BEGIN_RETURN")?;
    let events: Vec<&str> =
        entry["events"].as_array().into_iter().flatten().filter_map(|e| e["kind"].as_str()).collect();
    ensure!(events == ["WORKER_RETURNING"], "{entry}");
    let refused = commands.iter().find(|(_, command)| command["result"]["refused"] == "POOL_EXISTS");
    let (entry, _) = refused.context("the refused command")?;
    ensure!(entry["events"].is_null(), "a refusal must have no events: {entry}");
    let report = commands.iter().find(|(_, command)| command["kind"] == "COMPLETE_CLEANING");
    let (_, report) = report.context("a report")?;
    ensure!(report["receipt"]["steps"].as_array().is_some_and(|steps| !steps.is_empty()), "{report}");
    Ok(())
}

#[test]
fn log_endpoint_is_identical_on_every_replica_and_hides_secrets() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let key = cluster.acquire().await?;
        let again = v1::CreatePoolRequest { pool_id: "default".into(), ..Default::default() };
        let refused = cluster.client.write(again).await.expect_err("the pool exists");
        ensure!(refused.is("POOL_EXISTS"), "{refused:?}");
        let ended = cluster.return_and_wait(&key).await?;
        ensure!(ended.receipt_digest.len() == 16, "{ended:?}");
        let mut all = Vec::new();
        for replica in 0..3 {
            let log = until("the return in the log", limits::WAIT, async || {
                let log = entries(cluster, replica)?;
                Ok(log.iter().any(|entry| number(&entry["revision"]) >= ended.ended_revision).then_some(log))
            });
            all.push(log.await?);
        }
        for (replica, log) in all.iter().enumerate() {
            check_log(log, &key).with_context(|| format!("replica {}", replica + 1))?;
            let first = log.iter().zip(&all[0]).find(|(mine, theirs)| !entries_match(mine, theirs));
            ensure!(first.is_none(), "replica {}: {first:?}", replica + 1);
            let secret: String = key.secret.bytes().iter().map(|byte| format!("{byte:02x}")).collect();
            let hidden = remuda_wire::json::to_json(
                "remuda.v1.Renewal",
                &v1::Renewal { secret: key.secret.bytes().to_vec(), ..Default::default() },
            );
            let hidden = hidden.and_then(|message| Some(message["secret"].as_str()?.to_owned())).context("base64")?;
            let text = serde_json::to_string(log)?;
            ensure!(!text.contains(&secret) && !text.contains(&hidden), "the secret is in the log");
        }
        check_digests(cluster, &all[0])
    });
}

/// Checks that `/digest` returns the digest of a known revision, and a clear error for an unknown one.
fn check_digests(cluster: &Cluster, log: &[Value]) -> Result<()> {
    let last = log.last().context("entries")?;
    let (status, body) = get(cluster, 0, &format!("/digest?revision={}", number(&last["revision"])))?;
    let digest: Value = serde_json::from_str(&body)?;
    ensure!(status == 200 && digest["digest"] == last["digest"], "{body}, {last}");
    let (status, body) = get(cluster, 0, "/digest?revision=1000000")?;
    let error: Value = serde_json::from_str(&body)?;
    ensure!(status == 404 && error["error"] == "REVISION_UNKNOWN", "{body}");
    ensure!(error["message"].as_str().is_some_and(|message| message.contains("has not applied revision")), "{body}");
    ensure!(error["last"].as_u64() >= Some(number(&last["revision"])), "{body}");
    Ok(())
}

#[test]
fn restarted_replica_serves_the_same_log_or_marks_commands_unknown() {
    with_cluster(ClusterOptions::default(), async |cluster| {
        let key = cluster.acquire().await?;
        let ended = cluster.return_and_wait(&key).await?;
        let reaches = async |cluster: &Cluster, revision| {
            until("a revision in the log", limits::WAIT, async || {
                let log = entries(cluster, 0)?;
                Ok(log.iter().any(|entry| number(&entry["revision"]) >= revision).then_some(log))
            })
            .await
        };
        let before = reaches(cluster, ended.ended_revision).await?;
        cluster.replicas[0].signal(rustix::process::Signal::TERM)?;
        cluster.replicas[0].ended(limits::STOP).await?;
        cluster.replicas[0].start("")?;
        let next = cluster.acquire().await?;
        let after = reaches(cluster, next.granted_revision).await?;
        let revisions: Vec<u64> = after.iter().map(|entry| number(&entry["revision"])).collect();
        ensure!(revisions.is_sorted_by(|a, b| a < b), "revisions must strictly increase: {revisions:?}");
        for entry in &before {
            let again = after.iter().find(|other| other["revision"] == entry["revision"]);
            let unknown = again.is_none_or(|again| again["commandsUnknown"] == true);
            let kept = match again {
                Some(again) if unknown => again["events"] == entry["events"] && again["commands"].is_null(),
                // An entry that was applied again after the restart must be identical, including its digest and
                // results.
                Some(again) => entries_match(again, entry),
                None => entry["events"].is_null(),
            };
            ensure!(kept, "before: {entry}\nand after: {again:?}");
        }
        let known =
            after.iter().position(|entry| entry["commandsUnknown"] != true).context("what it applied itself")?;
        ensure!(after[known..].iter().all(|entry| entry["commandsUnknown"] != true), "the log has a second gap");
        let granted = after.iter().find(|entry| number(&entry["revision"]) == next.granted_revision);
        ensure!(granted.is_some_and(|entry| entry["commands"][0]["kind"] == "ACQUIRE_WORKER"), "{granted:?}");
        cluster.return_and_wait(&next).await?;
        Ok(())
    });
}
