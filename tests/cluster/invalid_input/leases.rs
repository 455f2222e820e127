//! Invalid-input cases for `LeaseService`.

use anyhow::Result;
use remuda_wire::v1;
use serde_json::{Value, json};

use super::shared::{invalid_labels, invalid_pool_names, invalid_selectors, invalid_worker_names, long_string};
use super::table::{Method, Target, method};
use super::world::{CLEANING, Fixture, bytes};

/// Returns the test cases for each `LeaseService` method.
pub(super) async fn methods(world: &Fixture) -> Result<Vec<Method>> {
    let held = world.held.worker.as_str();
    Ok(vec![
        acquire(world),
        cancel(world),
        renew(world),
        return_worker(world),
        method("remuda.v1.LeaseService/GetLease", json!({"worker": held}))
            .bad("worker", invalid_worker_names())
            .refused("WORKER_NOT_FOUND", &[("worker", "pools/default/workers/nobody".into())])
            .refused("LEASE_NOT_FOUND", &[("worker", CLEANING.into())])
            .read(),
        get_return(),
        list_returns(world).await?,
        method("remuda.v1.LeaseService/GetRequestOutcome", json!({"request_id": "used"}))
            .bad("request_id", ["".into(), "a b".into(), "é".into(), long_string(37)])
            .refused("OUTCOME_NOT_FOUND", &[("request_id", "never".into())])
            .read(),
    ])
}

pub(super) fn acquire(world: &Fixture) -> Method {
    let secret = |length: usize| bytes(&vec![1; length]);
    let base = json!({"pool": "pools/default", "job_id": "row", "secret_sha256": secret(32), "selector": "no=such"});
    let again: Vec<(&str, Value)> = ["pool", "job_id", "secret_sha256", "request"]
        .into_iter()
        .map(|field| (field, world.acquire[field].clone()))
        .chain([("selector", "".into())])
        .collect();
    let options = |id: &str| json!({"request_id": id, "not_after_ms": world.later()});
    let other = |mut set: Vec<(&'static str, Value)>| {
        set.extend([("selector", "".into()), ("request", options("ended"))]);
        set
    };
    method("remuda.v1.LeaseService/AcquireWorker", base)
        .bad("pool", invalid_pool_names().into_iter().filter(|name| *name != json!("pools/default/workers/w-1")))
        .bad("pool", ["pools/default/workers/".into(), "pools/default/workers/w-1/returns/1".into()])
        .refused("NO_AVAILABLE_WORKER", &[("pool", "pools/default/workers/nobody".into())])
        .refused("POOL_NOT_FOUND", &[("pool", "pools/nowhere".into())])
        .bad("job_id", ["".into(), long_string(129), "a\nb".into()])
        .bad("job_labels", invalid_labels())
        .bad("selector", invalid_selectors())
        .refused("NO_AVAILABLE_WORKER", &[("selector", "no=such".into())])
        .refused("NO_AVAILABLE_WORKER", &[("selector", "".into()), ("priority", u32::MAX.into())])
        .bad("secret_sha256", [secret(31), secret(33), secret(4_096)])
        .invalid_duration("ttl")
        .bad("ttl", ["0s".into(), "0.999s".into(), "86401s".into()])
        .invalid_duration("wait")
        .invalid_alone("wait", &["wait", "request.request_id"], ["86401s".into()])
        .invalid_alone("wait", &["request.request_id"], ["1s".into()])
        .bad("count", [65.into(), u32::MAX.into()])
        .refused_naming(
            "INVALID_FIELD",
            &["count"],
            &[("pool", "pools/default/workers/w-1".into()), ("count", 2.into())],
        )
        .refused("NO_AVAILABLE_WORKER", &[("count", 64.into())])
        .bad("holder", [long_string(65), "a\nb".into()])
        .refused("LEASE_ENDED", &again)
        .refused("REQUEST_ID_REUSED", &other(vec![("job_id", "another".into())]))
        .refused("REQUEST_ID_REUSED", &other(vec![("priority", 1.into())]))
        .refused("REQUEST_CANCELLED", &[("selector", "".into()), ("request", options("cancelled"))])
        .options(world)
}

pub(super) fn cancel(world: &Fixture) -> Method {
    let base = json!({"acquire_request_id": "a", "acquire_not_after_ms": world.later()});
    method("remuda.v1.LeaseService/CancelAcquire", base)
        .bad("acquire_request_id", ["".into(), "a b".into(), "é".into(), long_string(37)])
        .bad("acquire_not_after_ms", [0.into()])
        .refused("WINDOW_TOO_LONG", &[("acquire_not_after_ms", (world.now + 60 * 60_000).into())])
        .options(world)
}

pub(super) fn renew(world: &Fixture) -> Method {
    let held = &world.held;
    let ended = &world.ended;
    let one = json!({"worker": held.worker.as_str(), "epoch": held.epoch, "secret": bytes(held.secret.bytes())});
    let many = Value::Array((0..1_001).map(|_| one.clone()).collect());
    let worker = "renewals[0].worker";
    let epoch = "renewals[0].epoch";
    let secret = "renewals[0].secret";
    let refused = "/results/0/refused";
    method("remuda.v1.LeaseService/RenewLeases", json!({"renewals": [one]}))
        .invalid_alone("renewals", &["renewals"], [Value::Null, many])
        .bad(worker, invalid_worker_names())
        .bad(epoch, [0.into()])
        .bad(secret, [Value::Null, bytes(&[1; 257])])
        .invalid_duration("renewals[0].ttl")
        .bad("renewals[0].ttl", ["0s".into(), "0.999s".into(), "86401s".into()])
        .answers(refused, "WORKER_NOT_FOUND".into(), &[(worker, "pools/default/workers/nobody".into())])
        .answers(refused, "STALE_LEASE".into(), &[(worker, CLEANING.into())])
        .answers(refused, "STALE_LEASE".into(), &[(epoch, (held.epoch + 1).into())])
        .answers(refused, "STALE_LEASE".into(), &[(epoch, u64::MAX.into())])
        .answers(refused, "STALE_LEASE".into(), &[(secret, bytes(b"guessed"))])
        .answers(refused, "STALE_LEASE".into(), &[(epoch, ended.epoch.into())])
        .answers(refused, "LEASE_ENDED".into(), &[(epoch, ended.epoch.into()), (secret, bytes(ended.secret.bytes()))])
}

pub(super) fn return_worker(world: &Fixture) -> Method {
    let held = &world.held;
    let ended = &world.ended;
    let base = json!({
        "worker": held.worker.as_str(),
        "job_id": held.job.as_str(),
        "epoch": held.epoch,
        "secret": bytes(held.secret.bytes()),
    });
    let past =
        [("epoch", ended.epoch.into()), ("secret", bytes(ended.secret.bytes())), ("job_id", ended.job.as_str().into())];
    method("remuda.v1.LeaseService/ReturnWorker", base)
        .bad("worker", invalid_worker_names())
        .refused("WORKER_NOT_FOUND", &[("worker", "pools/default/workers/nobody".into())])
        .refused("STALE_LEASE", &[("worker", CLEANING.into())])
        .refused("STALE_LEASE", &[("worker", world.idle.worker.as_str().into())])
        .bad("job_id", ["".into(), long_string(129), "a\nb".into()])
        .refused("STALE_LEASE", &[("job_id", "another".into())])
        .bad("epoch", [0.into()])
        .refused("STALE_LEASE", &[("epoch", (held.epoch + 1).into())])
        .refused("STALE_LEASE", &[("epoch", ended.epoch.into())])
        .refused("LEASE_ENDED", &past)
        .bad("secret", [Value::Null, bytes(&[1; 257])])
        .refused("STALE_LEASE", &[("secret", bytes(b"guessed"))])
        .bad("outcome", [99.into(), (-1).into()])
        .any("after_exit", "it has no effect unless the job was entered")
        .any("exit_code", "a status above 255 is recorded as a failure")
        .any("not_started", "a flag; the wire crate tests what it cannot be combined with")
        .any("agent_unreachable", "a flag; the wire crate tests that it needs `not_started`")
        .options(world)
}

fn get_return() -> Method {
    let named = |number: &str| Value::from(format!("pools/default/workers/w-1/returns/{number}"));
    let made = ["", "-1", "+1", "01", "1x", "18446744073709551616"].map(named);
    method("remuda.v1.LeaseService/GetReturn", json!({"name": named("1")}))
        .bad("name", invalid_worker_names().into_iter().filter(|name| *name != named("1")))
        .bad("name", made)
        .refused("RETURN_NOT_FOUND", &[("name", named("1"))])
        .refused("RETURN_NOT_FOUND", &[("name", named("1")), ("wait", "1s".into())])
        .refused("WORKER_NOT_FOUND", &[("name", "pools/default/workers/nobody/returns/1".into())])
        .invalid_duration("wait")
        .bad("wait", ["601s".into()])
        .read()
}

async fn list_returns(world: &Fixture) -> Result<Method> {
    let here = world.channel(Target::Follower).clone();
    let mut leases = v1::lease_service_client::LeaseServiceClient::new(here);
    let mut token = async |parent: &str| {
        let request = v1::ListReturnsRequest { parent: parent.into(), page_size: 1, ..Default::default() };
        Ok::<_, anyhow::Error>(leases.list_returns(request).await?.into_inner().next_page_token)
    };
    let own = token("").await?;
    let other = token("pools/default").await?;
    Ok(method("remuda.v1.LeaseService/ListReturns", json!({}))
        .bad("parent", ["default", "pools/", "pools/A", "pools/default/workers/W", "*"].map(Value::from))
        .pages(&own, &other)
        .read())
}
