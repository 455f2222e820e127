//! Tests very long durations. Those that would be sent to the cluster are rejected, and client-side timeouts become
//! unbounded.

use std::time::Duration;

use remuda_client::wire::v1;
use remuda_client::{Acquire, CallOptions, Client};

use crate::fake::{Replica, header};
use crate::{WORKER, ended, grant_all_renewals, key};

#[tokio::test]
async fn rejects_durations_that_overflow_the_protocol() {
    let a = Replica::start().await;
    let client = Client::new([a.url()]).unwrap();
    let asked = || Acquire::new("pools/ci", "j".parse().unwrap());
    let long = [Acquire { ttl: Some(Duration::MAX), ..asked() }, asked().wait(Duration::MAX)];
    for asked in long {
        let refused = client.acquire(&asked).await.unwrap_err();
        assert!(refused.is("INVALID_FIELD"), "{refused:?}");
    }
    let refused = client.renew(&key(WORKER), Some(Duration::MAX)).await.unwrap_err();
    assert!(refused.is("INVALID_FIELD"), "{refused:?}");
    assert!(a.scripts.acquire.seen().is_empty() && a.scripts.renew.seen().is_empty(), "nothing was sent");
}

#[tokio::test]
async fn accepts_unbounded_timeouts() {
    let a = Replica::start().await;
    grant_all_renewals(&a, 30);
    a.scripts.get_return.set(|_, _| Ok(ended(v1::r#return::Result::Accepted, "")));
    a.scripts.return_worker.set(|_, _| Ok(v1::ReturnWorkerResponse { header: header(2), return_name: "r".into() }));
    let client = Client::new([a.url()]).unwrap();
    for call_options in
        [CallOptions::once(Duration::MAX), CallOptions::within(Duration::MAX), CallOptions::waiting(Duration::MAX)]
    {
        client.request_with(call_options, v1::GetTimeRequest {}).await.expect("the call succeeds");
    }
    client.finish_return("pools/ci/workers/w-1/returns/7", Duration::MAX).await.unwrap();
}
