//! Invalid-input cases for `JobService` and `OutputService`.

use anyhow::Result;
use remuda_wire::v1;
use serde_json::{Value, json};

use super::shared::{invalid_selectors, invalid_worker_names, long_string};
use super::table::{Method, Target, method};
use super::world::{Fixture, bytes};

/// Returns the test cases for each `JobService` and `OutputService` method.
pub(super) async fn methods(world: &Fixture) -> Result<Vec<Method>> {
    let here = world.channel(Target::Follower).clone();
    let mut jobs = v1::job_service_client::JobServiceClient::new(here.clone());
    let own = jobs.list_ended_jobs(v1::ListEndedJobsRequest { page_size: 1, ..Default::default() }).await?.into_inner();
    let mut pools = v1::pool_service_client::PoolServiceClient::new(here);
    let other = pools.list_pools(v1::ListPoolsRequest { page_size: 1, ..Default::default() }).await?.into_inner();
    let held = &world.held;
    let ended = &world.ended;
    let lease = json!({"worker": held.worker.as_str(), "epoch": held.epoch});
    let job_method = |name: &str| {
        let call = method(&format!("remuda.v1.JobService/{name}"), lease.clone());
        call.bad("worker", invalid_worker_names()).bad("epoch", [0.into()])
    };
    let proof = json!({"worker": held.worker.as_str(), "epoch": held.epoch, "secret": bytes(held.secret.bytes())});
    let secrets = || [Value::Null, bytes(&[1; 257])];
    let visit = bytes(b"visit:guessed");
    let output_method = |name: &str| {
        method(&format!("remuda.agent.v1.OutputService/{name}"), json!({"lease": proof}))
            .to(Target::Agent)
            .invalid_alone("lease", &["lease"], [Value::Null])
            .bad("lease.worker", invalid_worker_names())
            .bad("lease.epoch", [0.into()])
            .bad("lease.secret", secrets())
            .refused("WRONG_SECRET", &[("lease.secret", bytes(b"guessed"))])
            .refused("VISIT_ENDED", &[("lease.secret", visit.clone())])
            .refused("STALE_LEASE", &[("lease.epoch", (held.epoch + 1).into())])
            .any("lease.granted_revision", "tells only how long an unseen grant is waited for")
    };
    let beyond = "beyond the end there is no output yet";
    let passed_on = ["lease.granted_revision", "id", "stdout_offset", "stderr_offset", "wait", "ordered", "stored"];
    let relayed = method("remuda.v1.JobService/GetJobOutput", json!({"output": {"lease": proof}}))
        .invalid_as("output.lease.worker", &["worker"], invalid_worker_names())
        .invalid_as("output.lease.epoch", &["epoch"], [0.into()])
        .invalid_as("output.lease.secret", &["secret"], secrets())
        .refused("VISIT_ENDED", &[("list", true.into())]);
    let tunnel = method("remuda.v1.RelayService/RelayToAgent", json!({"lease": proof}))
        .invalid_alone("lease", &["lease"], [Value::Null])
        .invalid_as("lease.worker", &["worker"], invalid_worker_names())
        .invalid_as("lease.epoch", &["epoch"], [0.into()])
        .invalid_as("lease.secret", &["secret"], secrets())
        .refused("JOB_NOT_FOUND", &[("lease.epoch", (held.epoch + 1).into())])
        .refused("NOT_RELAYED", &[("data", bytes(b"hello"))])
        .any("lease.granted_revision", "is passed on to the agent");
    Ok(vec![
        tunnel,
        job_method("GetJob").refused("JOB_NOT_FOUND", &[("epoch", (held.epoch + 1).into())]).read(),
        method("remuda.v1.JobService/ListEndedJobs", json!({}))
            .bad("parent", ["pools/".into(), "ci".into(), long_string(1_000)])
            .bad("selector", invalid_selectors())
            .any("job_id", "a name that no job has gives an empty list")
            .any("failed", "a filter")
            .pages(&own.next_page_token, &other.next_page_token)
            .read(),
        method("remuda.v1.JobService/DescribeJob", proof.clone())
            .bad("worker", invalid_worker_names())
            .bad("epoch", [0.into()])
            .bad("secret", secrets())
            .bad("job_id", [long_string(129), "a\nb".into()])
            .bad("job_labels", [json!({"a b": "c"}), json!({"a": "b c"})])
            .refused("STALE_LEASE", &[("secret", bytes(b"guessed")), ("job_id", "other".into())]),
        job_method("StopJob")
            .refused("JOB_NOT_FOUND", &[("worker", ended.worker.as_str().into()), ("epoch", ended.epoch.into())])
            .refused("JOB_NOT_FOUND", &[("worker", "".into()), ("epoch", 0.into()), ("waiter", 7.into())])
            .invalid_alone("waiter", &["waiter"], [7.into()])
            .bad("reason", [long_string(257), "a\nb".into()])
            .actor(),
        method(
            "remuda.v1.LeaseService/ReturnWorkerToPool",
            json!({"worker": held.worker.as_str(), "job_id": held.job.as_str()}),
        )
        .bad("worker", invalid_worker_names())
        .refused("WORKER_NOT_FOUND", &[("worker", "pools/default/workers/nobody".into())])
        .bad("job_id", ["".into(), long_string(129), "a\nb".into()])
        .refused("JOB_NOT_FOUND", &[("job_id", "another".into()), ("work_stopped", true.into())])
        .refused("JOB_NOT_FOUND", &[("job_id", "another".into()), ("epoch", held.epoch.into())])
        .refused("JOB_NOT_FOUND", &[("epoch", (held.epoch + 1).into())])
        .bad("outcome", [99.into(), (-1).into()])
        .any("exit_code", "a status above 255 is recorded as a failure")
        .invalid_duration("wait")
        .bad("wait", ["601s".into()])
        .actor(),
        method("remuda.v1.LeaseService/RenewJob", json!({"worker": held.worker.as_str(), "job_id": held.job.as_str()}))
            .bad("worker", invalid_worker_names())
            .bad("job_id", ["".into(), long_string(129), "a\nb".into()])
            .refused("JOB_NOT_FOUND", &[("job_id", "another".into()), ("epoch", held.epoch.into())])
            .refused("JOB_NOT_FOUND", &[("epoch", (held.epoch + 1).into())])
            .invalid_duration("ttl"),
        method("remuda.v1.JobService/EnterJob", json!({"worker": held.worker.as_str(), "job_id": held.job.as_str()}))
            .bad("worker", invalid_worker_names())
            .bad("job_id", ["".into(), long_string(129), "a\nb".into()])
            .bad("secret", [bytes(&[1; 257])])
            .refused("JOB_NOT_FOUND", &[("job_id", "another".into())])
            .refused("STALE_LEASE", &[("secret", bytes(b"guessed"))]),
        job_method("ReportEnteredJob")
            .bad("exit_code", [256.into()])
            .bad("failed_exit_code", [256.into()])
            .refused("LEASE_ENDED", &[("epoch", (held.epoch + 1).into()), ("lost", true.into())])
            .any("started", "a count")
            .any("ended", "a count")
            .any("failed", "a count"),
        job_method("VisitJob").refused("ACCOUNTS_NOT_REQUIRED", &[("enter", true.into())]).actor(),
        method("remuda.v1.JobService/CheckVisit", proof.clone())
            .bad("worker", invalid_worker_names())
            .bad("epoch", [0.into()])
            .bad("secret", secrets())
            .refused("VISIT_ENDED", &[("secret", visit.clone())]),
        passed_on.iter().fold(relayed, |call, field| call.any(&format!("output.{field}"), "the agent judges it")),
        output_method("ListCommands"),
        output_method("ReadOutput")
            .refused("OUTPUT_NOT_KEPT", &[("id", "nothing".into())])
            .refused("OUTPUT_NOT_KEPT", &[("id", "../..".into())])
            .any("stdout_offset", beyond)
            .any("stderr_offset", beyond)
            .any("stored", "only the caller knows what it has stored")
            .any("ordered", "both forms of the response are valid")
            .any("wait", "it is cut to its bounds"),
    ])
}
