//! Tests the outcome of errors from proxies and broken connections. They do not come from the cluster, so the call may
//! have taken effect.

use std::time::Duration;

use remuda_client::wire::v1;
use remuda_client::{Acquire, CallOptions, Client, Outcome, WorkerReturnError};
use tonic::{Code, Status};

use crate::fake::{Replica, header};
use crate::{WORKER, key, return_request};

#[tokio::test]
async fn write_has_unknown_outcome_after_a_transport_error() {
    let a = Replica::start().await;
    let client = Client::new([a.url()]).unwrap();
    for (code, outcome) in [
        // gRPC uses the first three codes for HTTP/2's ENHANCE_YOUR_CALM and INADEQUATE_SECURITY, and for oversized
        // responses.
        (Code::ResourceExhausted, Outcome::Unknown),
        (Code::PermissionDenied, Outcome::Unknown),
        (Code::OutOfRange, Outcome::Unknown),
        (Code::Aborted, Outcome::Unknown),
        (Code::Unimplemented, Outcome::Absent),
        (Code::Unauthenticated, Outcome::Absent),
    ] {
        a.scripts.return_worker.set(move |_, _| Err(Status::new(code, "not of a replica")));
        let call_options = || CallOptions::within(Duration::from_millis(200));
        let failed = client.write_with(call_options(), return_request()).await.unwrap_err();
        assert_eq!((failed.outcome(), failed.is_from_cluster()), (outcome, false), "{failed:?}");
        a.scripts.list_pools.set(move |_, _| Err(Status::new(code, "not of a replica")));
        let failed = client.request_with(call_options(), v1::ListPoolsRequest::default()).await.unwrap_err();
        assert_eq!(failed.outcome(), Outcome::Absent, "a read has no effect: {failed:?}");
    }
}

#[tokio::test]
async fn an_acquire_whose_connection_broke_is_cancelled() {
    for (met, outcome) in [("WAITER", Outcome::Absent), ("HELD", Outcome::Unknown)] {
        let a = Replica::start().await;
        a.scripts.acquire.set(|_, _| Err(Status::permission_denied("not of a replica")));
        a.scripts.cancel.set(move |_, _| Ok(v1::CancelAcquireResponse { header: header(3), met: met.into() }));
        let client = Client::new([a.url()]).unwrap();
        let failed = client.acquire(&Acquire::new("pools/ci", "j".parse().unwrap())).await.unwrap_err();
        assert_eq!(failed.outcome(), outcome);
        let acquired = a.scripts.acquire.seen()[0].request.clone().unwrap().request_id;
        let cancelled: Vec<_> = a.scripts.cancel.seen().into_iter().map(|r| r.acquire_request_id).collect();
        assert_eq!(cancelled, [acquired]);
    }
}

#[tokio::test]
async fn return_is_unfinished_after_a_transport_error() {
    let a = Replica::start().await;
    a.scripts.return_worker.set(|_, _| Err(Status::permission_denied("not of a replica")));
    let client = Client::new([a.url()]).unwrap();
    match client.begin_return(&key(WORKER), v1::JobOutcome::Success).await {
        Err(WorkerReturnError::Unfinished { committed: false, return_name, .. }) => assert_eq!(return_name, WORKER),
        other => panic!("{other:?}"),
    }
}
