//! Tests calls over TLS: which certificates are trusted, and which errors are reported when the two sides are
//! configured differently.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use remuda_client::wire::execution_endpoint::ExecutionEndpoint;
use remuda_client::wire::v1;
use remuda_client::wire::v1::cluster_service_client::ClusterServiceClient;
use remuda_client::{Client, Outcome, endpoints, reason};
use remuda_transport::make::{self, Validity};
use remuda_transport::{Acceptor, Protocol, REPLICA_NAME};
use tempfile::TempDir;

use crate::fake::{Replica, header};
use crate::return_request;

/// Creates a CA in a temporary directory. Returns the directory, the path of `ca.pem` and a TLS listener configuration
/// signed by the CA.
fn create_ca() -> (TempDir, PathBuf, Acceptor) {
    let directory = tempfile::tempdir().unwrap();
    let ca = make::ca(Validity::days(1)).unwrap();
    let replica = make::replica(&ca, &[], REPLICA_NAME, Validity::days(1)).unwrap();
    let path = |name: &str| directory.path().join(name);
    std::fs::write(path("ca.pem"), &ca.cert).unwrap();
    std::fs::write(path("replica.pem"), &replica.cert).unwrap();
    std::fs::write(path("replica.key"), &replica.key).unwrap();
    let acceptor = Acceptor::with_files(&path("replica.pem"), &path("replica.key"), Protocol::Grpc).unwrap();
    let ca = path("ca.pem");
    (directory, ca, acceptor)
}

async fn assert_tls_fails(client: Client, expected_message: &str) {
    let began = Instant::now();
    let error = client.write(return_request()).await.unwrap_err();
    assert_eq!((error.reason(), error.outcome()), (reason::TLS_FAILED, Outcome::Absent), "{error}");
    assert!(error.message().contains(expected_message), "{error}");
    assert!(began.elapsed() < Duration::from_secs(9), "a TLS mismatch must fail without retrying");
}

#[tokio::test]
async fn client_with_a_ca_uses_tls_for_a_discovered_leader() {
    let (_directory, ca, acceptor) = create_ca();
    let a = Replica::start_behind(acceptor.clone()).await;
    let leader = Replica::start_behind(acceptor).await;
    let hint = leader.url();
    a.scripts.time.set(move |_, _| {
        let header = header(1).map(|header| v1::ResponseHeader { leader_endpoint: hint.clone(), ..header });
        Ok(v1::GetTimeResponse { header, ..Default::default() })
    });
    leader
        .scripts
        .return_worker
        .set(|_, _| Ok(v1::ReturnWorkerResponse { header: header(2), return_name: "r".into() }));
    let client = Client::builder([a.url()]).ca_file(&ca).build().unwrap();
    client.write(return_request()).await.unwrap();
    assert_eq!(leader.scripts.return_worker.seen().len(), 1);
    assert!(client.endpoints().urls().iter().all(|url| url.starts_with("https://")));
}

#[tokio::test]
async fn tls_mismatch_fails_immediately() {
    let (_directory, ca, acceptor) = create_ca();
    let (_other, other_ca, _) = create_ca();
    let secure = Replica::start_behind(acceptor).await;
    let plain = Replica::start().await;
    let client = |replica: &Replica, ca: &PathBuf| Client::builder([replica.url()]).ca_file(ca).build().unwrap();
    assert_tls_fails(client(&plain, &ca), "it speaks plain text, not TLS").await;
    assert_tls_fails(client(&secure, &other_ca), "not signed by a CA that is trusted here").await;
    assert_tls_fails(Client::new([secure.url()]).unwrap(), "this port takes TLS only").await;
    // Without a CA, the client trusts only the system's CAs. A minimal system has none.
    match Client::new([format!("https://{}", secure.address)]) {
        Ok(client) => assert_tls_fails(client, "not signed by a CA that is trusted here").await,
        Err(error) => assert!(error.message().contains("this system has no trusted CAs"), "{error}"),
    }
    assert!(Client::builder(["a:1"]).ca_file("/nowhere/ca.pem").build().is_err());

    // One replica with working TLS is enough.
    let both = Client::builder([secure.url(), plain.url()]).ca_file(&ca).build().unwrap();
    secure
        .scripts
        .return_worker
        .set(|_, _| Ok(v1::ReturnWorkerResponse { header: header(2), return_name: "r".into() }));
    for _ in 0..4 {
        both.write(return_request()).await.unwrap();
    }
}

#[tokio::test]
async fn agent_is_verified_by_the_fingerprint_in_its_endpoint() {
    let agent = || make::agent().map(|pair| format!("{}{}", pair.cert, pair.key)).unwrap();
    let own = agent();
    let other = agent();
    let name = std::path::Path::new("execution.pem");
    let replica = Replica::start_behind(Acceptor::with_certificate(name, &own, Protocol::Grpc).unwrap()).await;
    let ask = async |certificate: &str| {
        let certificate = Some(make::fingerprint(name, certificate).unwrap());
        let endpoint = ExecutionEndpoint { address: replica.address.to_string(), certificate };
        let channel = endpoints::channel(&endpoint.to_string()).unwrap();
        ClusterServiceClient::new(channel).get_time(v1::GetTimeRequest {}).await
    };
    ask(&own).await.unwrap();
    let refused = ask(&other).await.unwrap_err();
    assert!(refused.message().contains("does not have the fingerprint that it announced"), "{refused}");
}
