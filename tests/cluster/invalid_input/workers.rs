//! Invalid-input cases for `WorkerService`.

use anyhow::Result;
use remuda_wire::v1;
use serde_json::{Value, json};

use super::shared::{invalid_selectors, invalid_worker_names};
use super::table::{Method, Target, method};
use super::world::{Fixture, RETIRED};

/// Returns the test cases for each `WorkerService` method.
pub(super) async fn methods(world: &Fixture) -> Result<Vec<Method>> {
    let service = |name: &str| format!("remuda.v1.WorkerService/{name}");
    let good = || json!({"name": world.held.worker.as_str()});
    let worker_action = |name: &str| method(&service(name), good()).worker_action(world);
    let order = |name: &str| {
        worker_action(name)
            .invalid_alone("source.kind", &["source.kind"], [3.into(), 4.into(), 99.into()])
            .invalid_alone("source.kind", &["source.selection"], [2.into()])
            .invalid_alone("source.selection", &["source.selection"], ["host=h".into()])
            .invalid_alone("source.pool", &["source.pool"], ["other".into(), "pools/table".into()])
    };
    let retired = || ("name", Value::from(RETIRED));
    let now = "a flag";
    let another = || ("epoch", Value::from(1));
    Ok(vec![
        method(&service("GetWorker"), good())
            .bad("name", invalid_worker_names())
            .refused("WORKER_NOT_FOUND", &[("name", "pools/default/workers/nobody".into())])
            .read(),
        method(&service("GetWorkerHistory"), good())
            .bad("name", invalid_worker_names())
            .refused("WORKER_NOT_FOUND", &[("name", "pools/default/workers/nobody".into())])
            .read(),
        list(world).await?,
        order("CordonWorker").refused("WRONG_STATE", &[retired()]),
        order("UncordonWorker").refused("WRONG_STATE", &[retired()]),
        order("DrainWorker")
            .invalid_duration("deadline")
            .bad("then", [99.into(), (-1).into()])
            .refused("STALE_LEASE", &[another()])
            .refused("WRONG_STATE", &[retired()]),
        order("SetMaintenance")
            .any("now", now)
            .any("hold", now)
            .refused("STALE_LEASE", &[another()])
            .refused("STALE_LEASE", &[another(), ("hold", true.into()), ("now", true.into())])
            .refused("WRONG_STATE", &[retired()]),
        order("ResumeWorker").refused("WRONG_STATE", &[retired()]).refused("WRONG_STATE", &[("actor", "me".into())]),
        order("RetireWorker")
            .any("now", now)
            .refused("SESSION_ENDED", &[("session", world.sessions.1.into())])
            .refused("SESSION_ENDED", &[("session", u64::MAX.into())])
            .refused("STALE_LEASE", &[another()])
            .refused("WRONG_STATE", &[retired()]),
        worker_action("ConfirmHolderStopped")
            .refused("WRONG_STATE", &[retired()])
            .refused("WRONG_STATE", &[("deadline_ms", 1.into())]),
        worker_action("ReleaseWorker")
            .refused("WRONG_STATE", &[retired()])
            .refused("WRONG_STATE", &[("actor", "me".into())]),
    ])
}

async fn list(world: &Fixture) -> Result<Method> {
    let here = world.channel(Target::Follower).clone();
    let mut workers = v1::worker_service_client::WorkerServiceClient::new(here);
    let mut token = async |parent: &str| {
        let request = v1::ListWorkersRequest { parent: parent.into(), page_size: 1, ..Default::default() };
        Ok::<_, anyhow::Error>(workers.list_workers(request).await?.into_inner().next_page_token)
    };
    let own = token("").await?;
    let other = token("pools/default").await?;
    let changed = [("page_token", Value::from(own.clone())), ("states", json!([4]))];
    Ok(method("remuda.v1.WorkerService/ListWorkers", json!({}))
        .bad("parent", ["default", "pools/", "pools/A", "pools/default/workers/w-1", "*"].map(Value::from))
        .refused("POOL_NOT_FOUND", &[("parent", "pools/nowhere".into())])
        .bad("selector", invalid_selectors())
        .bad("states", [json!([0]), json!([99]), json!([3, -1])])
        .bad("worker_id", [Value::from("w".repeat(1000))])
        .answers("/workers", Value::Null, &[("job_id", "no such job".into())])
        .bad("read_mask", ["noSuch", "name.first", "lease.no", "labels.a", "since.seconds"].map(Value::from))
        .refused_naming("INVALID_FIELD", &["page_token"], &changed)
        .pages(&own, &other)
        .read())
}
