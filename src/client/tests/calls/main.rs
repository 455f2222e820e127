//! Tests the requests that a client sends and how it handles the responses: retries, request ids, leader hints, leases
//! and returns. The other tests against a fake replica are modules of this one, so that the fake is compiled only once.

mod by_job;
mod clusters;
mod crowded;
mod denied;
mod executions;
mod failover;
mod fake;
mod faulty;
mod limits;
mod outcomes;
mod proxy;
mod reach;
mod rules;
mod secure;
mod streamed;
mod time;
mod watch;

use std::time::Duration;

use fake::{Replica, error, error_with, header};
use remuda_client::wire::v1;
use remuda_client::{Acquire, BootInstant, CallOptions, Client, Lease, LeaseKey, Outcome, Secret, WorkerReturnError};
use tonic::Code;

const WORKER: &str = "pools/ci/workers/w-1";

/// Polls `holds` until it returns `true`. Panics after five seconds, with `what` in the message.
async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let wait = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(5), wait).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"));
}

fn granted(seconds: i64) -> v1::RenewalResult {
    v1::RenewalResult {
        granted: Some(prost_types::Duration { seconds, nanos: 0 }),
        renew_after: Some(prost_types::Duration { seconds: seconds / 3, nanos: 0 }),
        ..Default::default()
    }
}

fn grant_all_renewals(replica: &Replica, seconds: i64) {
    replica.scripts.renew.set(move |request, _| {
        let results = request.renewals.iter().map(|r| v1::RenewalResult {
            worker: r.worker.clone(),
            epoch: r.epoch,
            ..granted(seconds)
        });
        Ok(v1::RenewLeasesResponse { header: header(3), results: results.collect() })
    });
}

fn lease(epoch: u64) -> v1::AcquireWorkerResponse {
    let lease = v1::Lease { worker: WORKER.into(), epoch, granted_revision: 2, ..Default::default() };
    v1::AcquireWorkerResponse { header: header(2), lease: Some(lease), ..Default::default() }
}

/// Returns the response to a queued acquire from a cluster that leaves the claim to the client.
fn unclaimed_lease(epoch: u64) -> v1::AcquireWorkerResponse {
    let lease = lease(epoch).lease.map(|lease| v1::Lease { unclaimed: true, ..lease });
    v1::AcquireWorkerResponse { header: header(2), lease, waited: true, ..Default::default() }
}

fn key(worker: &str) -> LeaseKey {
    LeaseKey {
        worker: worker.parse().unwrap(),
        job: "j".parse().unwrap(),
        epoch: 7,
        secret: Secret::random(),
        granted_revision: 1,
        execution_endpoint: String::new(),
    }
}

fn return_request() -> v1::ReturnWorkerRequest {
    v1::ReturnWorkerRequest { worker: WORKER.into(), ..Default::default() }
}

#[tokio::test]
async fn retry_tries_other_replicas_with_the_same_request_id() {
    let a = Replica::start().await;
    let b = Replica::start().await;
    for replica in [&a, &b] {
        replica.scripts.return_worker.set(|_, _| Err(error(Code::Unavailable, "NO_LEADER", "absent")));
    }
    let client = Client::new([a.url(), b.url()]).unwrap();
    // A short timeout instead could expire during an attempt, whose outcome would then be unknown.
    let four_attempts = CallOptions { attempts: 4, ..CallOptions::within(Duration::from_secs(60)) };
    let failed = client.write_with(four_attempts, return_request()).await.unwrap_err();
    assert_eq!((failed.reason(), failed.outcome()), ("NO_LEADER", Outcome::Absent));
    let at_a = a.scripts.return_worker.seen();
    let at_b = b.scripts.return_worker.seen();
    assert!(!at_a.is_empty() && !at_b.is_empty(), "both replicas must be tried");
    let mut options: Vec<_> = at_a.into_iter().chain(at_b).map(|r| r.request.unwrap()).collect();
    options.sort_by_key(|o| o.attempt);
    assert!(
        options.iter().all(|o| (&o.request_id, o.not_after_ms) == (&options[0].request_id, options[0].not_after_ms))
    );
    assert_eq!(options.iter().map(|o| o.attempt).collect::<Vec<_>>(), (1..=options.len() as u32).collect::<Vec<_>>());
    assert!(options[0].not_after_ms >= 1_060_000, "the deadline must be log time plus the retry window");
}

#[tokio::test]
async fn next_request_acknowledges_earlier_responses() {
    let a = Replica::start().await;
    a.scripts.return_worker.set(|_, _| Ok(v1::ReturnWorkerResponse { header: header(2), return_name: "r".into() }));
    let client = Client::new([a.url()]).unwrap();
    for _ in 0..2 {
        client.write(return_request()).await.unwrap();
    }
    let options: Vec<_> = a.scripts.return_worker.seen().into_iter().map(|r| r.request.unwrap()).collect();
    assert_eq!(options.iter().map(|o| o.answered_below).collect::<Vec<_>>(), [1, 2]);
    assert_ne!(options[0].request_id, options[1].request_id);
    assert_eq!(a.scripts.time.seen().len(), 1, "the first response provided the log time");
}

#[tokio::test]
async fn single_attempt_reports_the_replicas_outcome() {
    let a = Replica::start().await;
    let b = Replica::start().await;
    for (said, outcome) in [("absent", Outcome::Absent), ("unknown", Outcome::Unknown)] {
        for replica in [&a, &b] {
            replica.scripts.return_worker.set(move |_, _| Err(error(Code::Unavailable, "NO_LEADER", said)));
        }
        let client = Client::new([a.url(), b.url()]).unwrap();
        let failed = client.write_with(CallOptions::once(Duration::from_secs(60)), return_request()).await.unwrap_err();
        assert_eq!((failed.reason(), failed.outcome()), ("NO_LEADER", outcome));
    }
    assert_eq!(a.scripts.return_worker.seen().len() + b.scripts.return_worker.seen().len(), 2);
}

#[tokio::test]
async fn unknown_method_is_retried_at_a_newer_replica() {
    let old = Replica::start().await;
    let new = Replica::start().await;
    old.scripts.return_worker.set(|_, _| Err(error(Code::Unimplemented, "UNKNOWN_METHOD", "absent")));
    let client = Client::new([old.url(), new.url()]).unwrap();
    let first = CallOptions { first: Some(old.url()), ..CallOptions::default() };
    new.scripts.return_worker.set(|_, _| Ok(v1::ReturnWorkerResponse { header: header(2), return_name: "r".into() }));
    client.write_with(first.clone(), return_request()).await.unwrap();
    assert_eq!(old.scripts.return_worker.seen().len(), 1);
    new.scripts.return_worker.set(|_, _| Err(error(Code::Unimplemented, "UNKNOWN_METHOD", "absent")));
    assert!(
        client.write_with(first, return_request()).await.unwrap_err().is("UNKNOWN_METHOD"),
        "no replica knows the method"
    );
}

#[tokio::test]
async fn refusal_is_not_retried() {
    let a = Replica::start().await;
    let b = Replica::start().await;
    for replica in [&a, &b] {
        replica.scripts.return_worker.set(|_, _| Err(error(Code::FailedPrecondition, "STALE_LEASE", "absent")));
    }
    let client = Client::new([a.url(), b.url()]).unwrap();
    assert!(client.write(return_request()).await.unwrap_err().is("STALE_LEASE"));
    assert_eq!(a.scripts.return_worker.seen().len() + b.scripts.return_worker.seen().len(), 1);
}

#[tokio::test]
async fn refusal_after_a_lost_response_is_absent_only_if_conclusive() {
    let cases = [
        ("STALE_LEASE", Outcome::Absent),
        ("REQUEST_TOO_OLD", Outcome::Unknown),
        ("DISK_LOW", Outcome::Unknown),
        ("TOO_MANY_OUTCOMES", Outcome::Unknown),
    ];
    for (reason, outcome) in cases {
        let a = Replica::start().await;
        a.scripts.return_worker.set(move |_, call_index| match call_index {
            0 => Err(error(Code::Unavailable, "OUTCOME_UNKNOWN", "unknown")),
            _ => Err(error(Code::FailedPrecondition, reason, "absent")),
        });
        let client = Client::new([a.url()]).unwrap();
        let failed = client.write(return_request()).await.unwrap_err();
        assert_eq!((failed.reason(), failed.outcome()), (reason, outcome));
    }
}

#[tokio::test]
async fn return_succeeds_across_a_cluster_restore() {
    let a = Replica::start().await;
    a.scripts.return_worker.set(|_, call_index| match call_index {
        0 => Err(error(Code::Unavailable, "OUTCOME_UNKNOWN", "unknown")),
        1 => Err(error(Code::FailedPrecondition, "REQUEST_TOO_OLD", "absent")),
        _ => Ok(v1::ReturnWorkerResponse { header: header(2), return_name: "r".into() }),
    });
    let client = Client::new([a.url()]).unwrap();
    assert_eq!(client.begin_return(&key(WORKER), v1::JobOutcome::Success).await.unwrap(), "r");
    let ids: Vec<_> = a.scripts.return_worker.seen().into_iter().map(|r| r.request.unwrap().request_id).collect();
    assert!(ids.len() == 3 && ids[0] == ids[1] && ids[1] != ids[2], "{ids:?}");
}

#[tokio::test]
async fn resent_return_that_fails_may_have_been_committed() {
    for knows_time in [true, false] {
        let a = Replica::start().await;
        a.scripts.return_worker.set(|_, call_index| match call_index {
            0 => Err(error(Code::Unavailable, "OUTCOME_UNKNOWN", "unknown")),
            1 => Err(error(Code::FailedPrecondition, "REQUEST_TOO_OLD", "absent")),
            _ => Err(error(Code::FailedPrecondition, "STALE_LEASE", "absent")),
        });
        a.scripts.time.set(move |_, call_index| {
            let refused = || error(Code::PermissionDenied, "ROLE_MISSING", "absent");
            if call_index == 0 || knows_time {
                Ok(v1::GetTimeResponse { header: header(1), ..Default::default() })
            } else {
                Err(refused())
            }
        });
        let client = Client::new([a.url()]).unwrap();
        let ended = client.begin_return(&key(WORKER), v1::JobOutcome::Success).await;
        assert!(matches!(&ended, Err(WorkerReturnError::Unfinished { committed: false, .. })), "{ended:?}");
        assert_eq!(a.scripts.return_worker.seen().len(), if knows_time { 3 } else { 2 });
    }
}

#[tokio::test]
async fn disk_low_is_retried_at_another_replica() {
    let a = Replica::start().await;
    let b = Replica::start().await;
    a.scripts.acquire.set(|_, _| Err(error(Code::ResourceExhausted, "DISK_LOW", "absent")));
    b.scripts.acquire.set(|_, _| Ok(lease(9)));
    grant_all_renewals(&b, 30);
    let request = Acquire::new("pools/ci", "j".parse().unwrap());
    let client = Client::new([a.url(), b.url()]).unwrap();
    client.acquire(&request).await.expect("the other replica has disk space");
    let client = Client::new([a.url()]).unwrap();
    let failed = client.acquire(&request).await.unwrap_err();
    assert_eq!((failed.reason(), failed.outcome()), ("DISK_LOW", Outcome::Absent), "no replica has room");
}

#[tokio::test]
async fn short_lease_is_renewed_elsewhere_when_a_replica_hangs() {
    let a = Replica::start().await;
    let b = Replica::start().await;
    grant_all_renewals(&a, 2);
    grant_all_renewals(&b, 2);
    let client = Client::new([a.url(), b.url()]).unwrap();
    let lease = client.hold(key(WORKER));
    until("held_until to be set", || lease.status().held_until.is_some()).await;
    let (silent, other) = if a.scripts.renew.seen().is_empty() { (&b, &a) } else { (&a, &b) };
    *silent.scripts.renew_delay.lock().unwrap() = Duration::from_secs(60);
    let asked = other.scripts.renew.seen().len();
    until("the other to be asked", || other.scripts.renew.seen().len() > asked).await;
    let until = lease.status().held_until.expect("held_until is set");
    assert!(!until.left(BootInstant::now()).is_zero(), "held_until passed before another replica was tried");
}

#[tokio::test]
async fn outcome_is_unknown_if_sent_and_absent_if_never_sent() {
    let a = Replica::start().await;
    a.scripts.return_worker.set(|_, _| Err(error(Code::Unavailable, "OUTCOME_UNKNOWN", "unknown")));
    let client = Client::new([a.url()]).unwrap();
    let brief = || CallOptions::within(Duration::from_millis(200));
    assert_eq!(client.write_with(brief(), return_request()).await.unwrap_err().outcome(), Outcome::Unknown);

    let gone = Replica::start().await.url();
    until("the port to be closed", || std::net::TcpStream::connect(gone.trim_start_matches("http://")).is_err()).await;
    let client = Client::new([gone]).unwrap();
    let failed = client.request_with(brief().with_effect(), v1::GetTimeRequest {}).await.unwrap_err();
    assert_eq!((failed.reason(), failed.outcome()), ("UNREACHABLE", Outcome::Absent));
}

#[tokio::test]
async fn skips_a_dead_replica() {
    let gone = Replica::start().await.url();
    let a = Replica::start().await;
    let client = Client::new([gone, a.url()]).unwrap();
    for _ in 0..4 {
        client.request(v1::GetTimeRequest {}).await.unwrap();
    }
    assert_eq!(a.scripts.time.seen().len(), 4);
}

#[tokio::test]
async fn follows_the_leader_hint_in_a_response() {
    let a = Replica::start().await;
    let leader = Replica::start().await;
    let header =
        v1::ResponseHeader { leader_endpoint: leader.address.to_string(), leader_term: 3, ..header(1).unwrap() };
    a.scripts.time.set(move |_, _| Ok(v1::GetTimeResponse { header: Some(header.clone()), ..Default::default() }));
    let client = Client::new([a.url()]).unwrap();
    client.request(v1::GetTimeRequest {}).await.unwrap();
    client.request(v1::GetTimeRequest {}).await.unwrap();
    assert_eq!((a.scripts.time.seen().len(), leader.scripts.time.seen().len()), (1, 1));
}

#[tokio::test]
async fn a_dropped_waiter_queues_again_under_a_new_id_and_a_grant_is_claimed() {
    let a = Replica::start().await;
    a.scripts.acquire.set(|_, call_index| match call_index {
        0 => Err(error(Code::Aborted, "WAITER_DROPPED", "absent")),
        _ => Ok(unclaimed_lease(9)),
    });
    grant_all_renewals(&a, 30);
    let client = Client::new([a.url()]).unwrap();
    let asked = Acquire::new("pools/ci", "j".parse().unwrap()).wait(Duration::from_secs(20));
    let lease = client.acquire(&asked).await.unwrap();
    assert_eq!(lease.epoch(), 9);
    assert!(lease.status().held_until.is_some(), "the lease must be claimed before the caller receives it");
    let ids: Vec<_> = a.scripts.acquire.seen().into_iter().map(|r| r.request.unwrap().request_id).collect();
    assert_eq!(ids.len(), 2);
    assert_ne!(ids[0], ids[1]);
    assert!(a.scripts.cancel.seen().is_empty());
}

#[tokio::test]
async fn a_dropped_acquire_is_cancelled_by_its_id() {
    let a = Replica::start().await;
    *a.scripts.acquire_delay.lock().unwrap() = Duration::from_secs(60);
    a.scripts.acquire.set(|_, _| Ok(lease(9)));
    a.scripts.cancel.set(|_, _| Ok(v1::CancelAcquireResponse { header: header(3), met: "WAITER".into() }));
    let client = Client::new([a.url()]).unwrap();
    let asked = Acquire::new("pools/ci", "j".parse().unwrap()).wait(Duration::from_secs(30));
    let acquiring = tokio::spawn({
        let client = client.clone();
        async move { client.acquire(&asked).await.map(|_| ()) }
    });
    until("the acquire to be sent", || a.scripts.acquire.seen().len() == 1).await;
    acquiring.abort();
    until("the cancel", || a.scripts.cancel.seen().len() == 1).await;
    let acquired = a.scripts.acquire.seen()[0].request.clone().unwrap();
    let cancelled = &a.scripts.cancel.seen()[0];
    assert_eq!(cancelled.acquire_request_id, acquired.request_id);
    assert_eq!(cancelled.acquire_not_after_ms, acquired.not_after_ms);
}

#[tokio::test]
async fn a_lease_that_was_granted_to_a_dropped_acquire_is_not_kept_alive() {
    let a = Replica::start().await;
    a.scripts.acquire.set(|_, _| Ok(unclaimed_lease(9)));
    a.scripts.cancel.set(|_, _| Ok(v1::CancelAcquireResponse { header: header(3), met: "HELD".into() }));
    grant_all_renewals(&a, 2);
    *a.scripts.renew_delay.lock().unwrap() = Duration::from_millis(400);
    let client = Client::new([a.url()]).unwrap();
    let asked = Acquire::new("pools/ci", "j".parse().unwrap()).wait(Duration::from_secs(30));
    let acquiring = tokio::spawn({
        let client = client.clone();
        async move { client.acquire(&asked).await.map(|_| ()) }
    });
    until("the lease to be claimed", || !a.scripts.renew.seen().is_empty()).await;
    acquiring.abort();
    until("the cancel", || a.scripts.cancel.seen().len() == 1).await;
    // One renewal may still be in flight.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let renewed = a.scripts.renew.seen().len();
    tokio::time::sleep(Duration::from_millis(900)).await;
    assert_eq!(a.scripts.renew.seen().len(), renewed, "a cancelled lease must not be renewed");
}

#[tokio::test]
async fn abandoned_multi_acquire_stops_renewing_its_leases() {
    let a = Replica::start().await;
    a.scripts.acquire.set(|_, _| {
        let grant = |(worker, epoch): (&str, u64)| v1::Lease {
            worker: worker.into(),
            epoch,
            unclaimed: true,
            ..Default::default()
        };
        let leases = [(WORKER, 8), ("pools/ci/workers/w-2", 9)].map(grant).to_vec();
        Ok(v1::AcquireWorkerResponse { header: header(2), leases, waited: true, ..Default::default() })
    });
    // Refuse the renewal of one of the two leases, as if it had been claimed too late.
    a.scripts.renew.set(|request, _| {
        let refused = |r: &v1::Renewal| if r.epoch == 9 { "LEASE_ENDED".to_owned() } else { String::new() };
        let results =
            request.renewals.iter().map(|r| v1::RenewalResult { refused: refused(r), ..renewal_result_for(r) });
        Ok(v1::RenewLeasesResponse { header: header(3), results: results.collect() })
    });
    a.scripts.return_worker.set(|_, _| Err(error(Code::Unavailable, "NO_LEADER", "absent")));

    let client = Client::new([a.url()]).unwrap();
    // Hold an unrelated lease so that background renewal keeps running.
    let _other = client.hold(key("pools/ci/workers/w-3"));
    let asked = Acquire::new("pools/ci", "j".parse().unwrap()).wait(Duration::from_secs(30));
    assert!(client.acquire_all(&asked, 0).await.unwrap().is_empty(), "a count of zero acquires nothing");

    let acquiring = tokio::spawn({
        let client = client.clone();
        async move { client.acquire_all(&asked, 2).await.map(|_| ()) }
    });
    until("the return of the other", || !a.scripts.return_worker.seen().is_empty()).await;
    acquiring.abort();

    let sent = a.scripts.renew.seen().len();
    // One renewal may still be in flight, so wait for a few more.
    until("further renewals", || a.scripts.renew.seen().len() > sent + 2).await;
    let last = a.scripts.renew.seen().pop().unwrap();
    assert_eq!(
        last.renewals.iter().map(|r| r.epoch).collect::<Vec<_>>(),
        [7],
        "the abandoned lease must not be renewed"
    );
}

#[tokio::test]
async fn cancelled_acquire_has_no_effect_unless_its_lease_is_held() {
    for (met, outcome) in [("WAITER", Outcome::Absent), ("HELD", Outcome::Unknown)] {
        let a = Replica::start().await;
        // Fail with an unknown outcome and a code that the client does not retry.
        a.scripts.acquire.set(|_, _| Err(error(Code::Internal, "INTERNAL", "unknown")));
        a.scripts.cancel.set(move |_, _| Ok(v1::CancelAcquireResponse { header: header(3), met: met.into() }));
        let client = Client::new([a.url()]).unwrap();
        let failed = client.acquire(&Acquire::new("pools/ci", "j".parse().unwrap())).await.unwrap_err();
        assert_eq!((failed.reason(), failed.outcome()), ("INTERNAL", outcome));
        assert_eq!(a.scripts.cancel.seen().len(), 1);
    }
}

#[tokio::test]
async fn renews_all_leases_in_one_call_and_reports_ended_ones() {
    let a = Replica::start().await;
    grant_all_renewals(&a, 2);

    let client = Client::new([a.url()]).unwrap();
    let mut first = client.hold(key(WORKER));
    let second = client.hold(key("pools/ci/workers/w-2"));
    until("both to be renewed in one call", || a.scripts.renew.seen().iter().any(|r| r.renewals.len() == 2)).await;
    until("held_until to be set", || second.status().held_until.is_some()).await;

    a.scripts.renew.set(|request, _| {
        let result = |r: &v1::Renewal| match r.worker.as_str() {
            WORKER => v1::RenewalResult { refused: "LEASE_ENDED".into(), ..renewal_result_for(r) },
            // This is how the server reports an interrupted job.
            _ => v1::RenewalResult { refused: "INTERRUPTED".into(), interrupted: true, ..renewal_result_for(r) },
        };
        Ok(v1::RenewLeasesResponse { header: header(4), results: request.renewals.iter().map(result).collect() })
    });

    let ended = tokio::time::timeout(Duration::from_secs(5), first.ended()).await.unwrap();
    assert_eq!(ended.reason, "LEASE_ENDED");
    until("the other to learn of it", || second.status().interrupted).await;
    assert_eq!(second.status().ended, None);
    assert_eq!(second.status().held_until, None, "an interruption clears held_until");

    a.scripts.return_worker.set(|_, _| {
        Ok(v1::ReturnWorkerResponse { header: header(5), return_name: "pools/ci/workers/w-2/returns/9".into() })
    });
    client.begin_return(second.key(), v1::JobOutcome::Failure).await.expect("the holder can still return the worker");
}

#[tokio::test]
async fn holder_learns_from_a_slow_cluster_that_its_lease_has_ended() {
    let a = Replica::start().await;
    grant_all_renewals(&a, 1);
    let client = Client::new([a.url()]).unwrap();
    let mut lease = client.hold(key(WORKER));
    until("held_until to be set", || lease.status().held_until.is_some()).await;
    // This is longer than an attempt may take while the lease is about to expire.
    *a.scripts.renew_delay.lock().unwrap() = Duration::from_millis(600);
    a.scripts.renew.set(|request, _| {
        let refuse = |renewal| v1::RenewalResult { refused: "LEASE_ENDED".into(), ..renewal_result_for(renewal) };
        Ok(v1::RenewLeasesResponse { header: header(4), results: request.renewals.iter().map(refuse).collect() })
    });
    let ended = tokio::time::timeout(Duration::from_secs(60), lease.ended()).await.expect("the refusal arrives");
    assert_eq!(ended.reason, "LEASE_ENDED");
}

fn renewal_result_for(renewal: &v1::Renewal) -> v1::RenewalResult {
    v1::RenewalResult { worker: renewal.worker.clone(), epoch: renewal.epoch, ..granted(2) }
}

#[tokio::test]
async fn renewal_stops_when_the_last_client_is_dropped() {
    let a = Replica::start().await;
    grant_all_renewals(&a, 1);
    let client = Client::new([a.url()]).unwrap();
    let lease: Lease = client.hold(key(WORKER));
    until("a renewal", || !a.scripts.renew.seen().is_empty()).await;
    drop(client);
    let sent = a.scripts.renew.seen().len();
    // Wait for three renewal intervals. If the task were still running, it would have sent more renewals by then.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(a.scripts.renew.seen().len() <= sent + 1, "at most one renewal was still in flight");
    drop(lease);
}

fn ended(result: v1::r#return::Result, reason: &str) -> v1::GetReturnResponse {
    let ret = v1::Return { result: result.into(), reason: reason.into(), ..Default::default() };
    v1::GetReturnResponse { header: header(9), ret: Some(ret) }
}

async fn return_with_result(result: v1::r#return::Result, reason: &'static str) -> Result<(), WorkerReturnError> {
    let a = Replica::start().await;
    grant_all_renewals(&a, 30);
    let name = format!("{WORKER}/returns/7");
    a.scripts
        .return_worker
        .set(move |_, _| Ok(v1::ReturnWorkerResponse { header: header(8), return_name: name.clone() }));
    a.scripts.get_return.set(move |_, call_index| match call_index {
        0 => Ok(ended(v1::r#return::Result::Unspecified, "")),
        _ => Ok(ended(result, reason)),
    });
    let client = Client::new([a.url()]).unwrap();
    let lease = client.hold(key(WORKER));
    let done = client.return_worker_to_pool(lease.worker(), lease.job()).await;
    assert_eq!(lease.status().ended.map(|e| e.reason).as_deref(), Some("RETURNED"));
    let sent = &a.scripts.return_worker.seen()[0];
    assert_eq!((sent.epoch, &sent.secret[..]), (7, &lease.key().secret.bytes()[..]));
    let again = client.return_worker_to_pool(lease.worker(), lease.job()).await;
    assert!(matches!(again, Err(WorkerReturnError::NotHeld { .. })));
    done
}

#[tokio::test]
async fn return_result_reflects_the_cleaning_result() {
    use v1::r#return::Result as Ended;
    assert!(return_with_result(Ended::Accepted, "").await.is_ok());
    assert!(return_with_result(Ended::Retired, "SPENT").await.is_ok());
    assert!(matches!(return_with_result(Ended::Lost, "").await, Err(WorkerReturnError::Lost { .. })));
    match return_with_result(Ended::Maintenance, "DISK_LOW").await {
        Err(WorkerReturnError::Maintenance { return_name, reason, .. }) => {
            assert_eq!((return_name.as_str(), reason.as_str()), ("pools/ci/workers/w-1/returns/7", "DISK_LOW"));
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn retried_return_is_recognized_from_lease_ended_details() {
    for (job, expected) in [("j", true), ("another", false)] {
        let a = Replica::start().await;
        grant_all_renewals(&a, 30);
        a.scripts.return_worker.set(move |_, _| {
            let facts = [("cause", "RETURNED"), ("job_id", job), ("return", "pools/ci/workers/w-1/returns/7")];
            Err(error_with(Code::FailedPrecondition, "LEASE_ENDED", "absent", &facts))
        });
        let client = Client::new([a.url()]).unwrap();
        let begun = client.begin_return(&key(WORKER), v1::JobOutcome::Success).await;
        assert_eq!(begun.as_deref().ok(), expected.then_some("pools/ci/workers/w-1/returns/7"), "{begun:?}");
    }
}

#[tokio::test]
async fn returning_a_stale_lease_fails() {
    let a = Replica::start().await;
    grant_all_renewals(&a, 30);
    a.scripts.return_worker.set(|_, _| Err(error(Code::FailedPrecondition, "STALE_LEASE", "absent")));
    let client = Client::new([a.url()]).unwrap();
    let lease = client.hold(key(WORKER));
    let done = client.return_worker_to_pool(lease.worker(), lease.job()).await;
    assert!(matches!(done, Err(WorkerReturnError::Stale(_))), "{done:?}");
}
