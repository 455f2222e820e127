//! Tests what happens to a lease when the cluster denies its holder access.

use std::time::Duration;

use remuda_client::wire::v1::{self, JobOutcome};
use remuda_client::{AccessToken, BootInstant, Client, Ended, Lease};
use tonic::{Code, Status};

use crate::fake::{Replica, error, header};
use crate::{WORKER, grant_all_renewals, granted, key, until};

fn token(byte: u8) -> AccessToken {
    AccessToken::new("ci".into(), [byte; 32])
}

async fn wait_for_end(mut lease: Lease) -> Ended {
    tokio::time::timeout(Duration::from_secs(30), lease.ended()).await.expect("the lease ends")
}

#[tokio::test]
async fn rejected_token_ends_the_lease_and_the_secret_still_returns_it() {
    let replica = Replica::start().await;
    replica.scripts.renew.reject(&token(1));
    replica.scripts.time.reject(&token(1));
    replica.scripts.return_worker.reject(&token(1));
    replica
        .scripts
        .return_worker
        .set(|_, _| Ok(v1::ReturnWorkerResponse { header: header(2), return_name: "r".into() }));
    let client = Client::builder([replica.url()]).token(token(1)).build().unwrap();

    let lease = client.hold(key(WORKER));
    let ended = wait_for_end(lease.clone()).await;

    assert!(ended.reason == "TOKEN_UNKNOWN" && ended.is_access_denied(), "{ended:?}");
    assert_eq!(client.begin_return(lease.key(), JobOutcome::Failure).await.unwrap(), "r");
}

#[tokio::test]
async fn lease_survives_while_its_token_file_is_replaced() {
    let replica = Replica::start().await;
    grant_all_renewals(&replica, 60);
    replica.scripts.renew.reject(&token(1));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, token(1).text()).unwrap();
    let client = Client::builder([replica.url()]).token_file(file.path()).build().unwrap();

    std::fs::write(&file, "").unwrap();
    let lease = client.hold(key(WORKER));
    until("a second attempt", || replica.scripts.renew.seen().len() > 1).await;
    std::fs::write(&file, token(2).text()).unwrap();

    until("a renewal", || lease.status().held_until.is_some()).await;
    assert_eq!(lease.status().ended, None);
}

#[tokio::test]
async fn denial_by_a_proxy_only_makes_the_renewal_overdue() {
    let replica = Replica::start().await;
    replica.scripts.renew.set(|_, _| Err(Status::unauthenticated("sign in first")));
    let client = Client::new([replica.url()]).unwrap();

    let lease = client.hold(key(WORKER));
    for attempts in 1..10 {
        until("another attempt", || replica.scripts.renew.seen().len() >= attempts).await;
    }

    assert_eq!(lease.status().ended, None);
    assert!(lease.renewal_due().after(Duration::from_secs(1)) < BootInstant::now());
}

#[tokio::test]
async fn outdated_secret_of_a_holder_without_an_account_ends_only_its_own_lease() {
    let replica = Replica::start().await;
    replica.scripts.renew.set(|request, _| {
        if request.renewals.iter().any(|renewal| renewal.worker == WORKER) {
            return Err(error(Code::Unauthenticated, "TOKEN_NEEDED", "absent"));
        }
        Ok(v1::RenewLeasesResponse { header: header(3), results: vec![v1::RenewalResult { epoch: 7, ..granted(60) }] })
    });
    let client = Client::new([replica.url()]).unwrap();

    let outdated = client.hold(key(WORKER));
    let valid = client.hold(key("pools/ci/workers/w-2"));

    assert_eq!(wait_for_end(outdated).await.reason, "TOKEN_NEEDED");
    assert!(valid.status().ended.is_none() && valid.status().held_until.is_some(), "{valid:?}");
}
