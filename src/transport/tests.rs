//! Tests of which TLS connections succeed and how failures are reported, over real sockets and with many kinds of
//! faulty certificates.

use std::fs;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures_util::StreamExt as _;
use http::Uri;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use rustls::version::TLS13;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use crate::make::{self, Pair, Validity};
use crate::pem_file::PemFile;
use crate::{Acceptor, Connection, Dialer, Protocol, REPLICA_NAME, ReplicaFiles, incoming, provider};

/// The timeout for anything that a test waits for. It is long enough for a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The offset used to move a certificate's validity into the past or the future.
const THREE_DAYS: Duration = Duration::from_secs(3 * 86_400);

/// A test CA with a directory for the certificates that it signs.
struct Authority {
    directory: TempDir,
    ca: Pair,
}

impl Authority {
    fn new() -> Self {
        let authority = Self { directory: tempfile::tempdir().unwrap(), ca: make::ca(Validity::days(9)).unwrap() };
        fs::write(authority.path("ca.pem"), &authority.ca.cert).unwrap();
        authority
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes the certificate of a replica as `NAME.pem` and `NAME.key`.
    fn replica(&self, name: &str, hosts: &[&str], replicas: &str, validity: Validity) {
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let made = make::replica(&self.ca, &hosts, replicas, validity).unwrap();
        fs::write(self.path(&format!("{name}.pem")), made.cert).unwrap();
        fs::write(self.path(&format!("{name}.key")), made.key).unwrap();
    }

    fn good(&self, name: &str) {
        self.replica(name, &[], REPLICA_NAME, Validity::days(1));
    }

    fn acceptor(&self, name: &str) -> Acceptor {
        let cert = self.path(&format!("{name}.pem"));
        let key = self.path(&format!("{name}.key"));
        Acceptor::with_files(&cert, &key, Protocol::Grpc).unwrap()
    }

    fn files(&self, name: &str) -> ReplicaFiles {
        let path = |end: &str| self.path(&format!("{name}.{end}"));
        ReplicaFiles { cert: path("pem"), key: path("key"), ca: self.path("ca.pem"), name: REPLICA_NAME.to_owned() }
    }

    fn trusted(&self) -> Dialer {
        Dialer::trusting(&self.path("ca.pem")).unwrap()
    }
}

async fn serve(acceptor: Acceptor) -> Uri {
    serve_at("127.0.0.1:0", acceptor).await
}

/// Serves a port that greets each client and then echoes what it sends. It ends with the test's runtime.
async fn serve_at(address: &str, acceptor: Acceptor) -> Uri {
    let listener = TcpListener::bind(address).await.unwrap();
    let uri = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
    tokio::spawn(async move {
        let mut connections = pin!(incoming(listener, acceptor));
        while let Some(connection) = connections.next().await {
            let Ok(mut connection) = connection else { continue };
            tokio::spawn(async move {
                connection.write_all(b"hi").await.unwrap();
                connection.flush().await.unwrap();
                let (mut reader, mut writer) = tokio::io::split(connection);
                // This ends, with or without an error, when the client disconnects.
                let _ = tokio::io::copy(&mut reader, &mut writer).await;
            });
        }
    });
    uri
}

/// Connects, and reads the greeting.
async fn connect_and_read_greeting(dialer: &Dialer, uri: &Uri) -> Result<Connection, String> {
    let mut connection = dialer.dial(uri.clone(), TEST_TIMEOUT).await.map_err(|error| error.to_string())?;
    let mut greeting = [0; 2];
    connection.read_exact(&mut greeting).await.map_err(|error| error.to_string())?;
    assert_eq!(&greeting, b"hi");
    Ok(connection)
}

/// Checks that the server still responds on this connection. A write alone also succeeds after the server has closed
/// it.
async fn assert_open(connection: &mut Connection) {
    connection.write_all(b"?").await.unwrap();
    connection.flush().await.unwrap();
    let echo = tokio::time::timeout(TEST_TIMEOUT, connection.read_u8()).await.expect("the server responds in time");
    assert_eq!(echo.expect("the connection is still open"), b'?');
}

fn assert_fails_with(result: Result<Connection, String>, expected: &str) {
    let response = result.map(|_| "it connected".to_owned()).unwrap_or_else(|error| error);
    assert!(response.contains(expected), "{expected:?} is not in {response:?}");
}

/// Retries `ask` until it returns a value. This is needed because changed files are noticed only once a second.
async fn retry_until_some<T>(mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let waiting = async {
        loop {
            match ask().await {
                Some(answer) => return answer,
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, waiting).await.expect("the operation finishes in time")
}

#[tokio::test]
async fn client_accepts_trusted_servers_and_explains_rejections() {
    let ours = Authority::new();
    let other = Authority::new();
    let now = SystemTime::now();
    ours.good("good");
    ours.replica("old", &[], REPLICA_NAME, Validity { from: now - THREE_DAYS * 2, until: now - THREE_DAYS });
    ours.replica("early", &[], REPLICA_NAME, Validity { from: now + THREE_DAYS, until: now + THREE_DAYS * 2 });
    other.good("other");

    let client = ours.trusted();
    assert!(connect_and_read_greeting(&client, &serve(ours.acceptor("good")).await).await.unwrap().is_secure());

    assert_fails_with(
        connect_and_read_greeting(&client, &serve(ours.acceptor("old")).await).await,
        "its certificate expired at",
    );
    assert_fails_with(
        connect_and_read_greeting(&client, &serve(ours.acceptor("early")).await).await,
        "this host's clock says",
    );
    assert_fails_with(
        connect_and_read_greeting(&client, &serve(other.acceptor("other")).await).await,
        "not signed by a CA that is trusted here",
    );
    assert_fails_with(
        connect_and_read_greeting(&client, &serve_at("127.0.0.2:0", ours.acceptor("good")).await).await,
        "127.0.0.1, ::1, replica.remuda.internal, not for 127.0.0.2",
    );
}

/// Writes `NAME.pem` and `NAME.key` with the given names and purpose, as a third-party tool might create them.
fn write_third_party_certificate(ours: &Authority, name: &str, names: &[&str], purpose: ExtendedKeyUsagePurpose) {
    let signing_key = KeyPair::from_pem(&ours.ca.key).unwrap();
    let key = KeyPair::generate().unwrap();
    let issuer = Issuer::from_ca_cert_pem(&ours.ca.cert, signing_key).unwrap();
    let mut params = CertificateParams::new(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).unwrap();
    params.extended_key_usages = vec![purpose];
    fs::write(ours.path(&format!("{name}.pem")), params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
    fs::write(ours.path(&format!("{name}.key")), key.serialize_pem()).unwrap();
}

#[tokio::test]
async fn explains_problems_in_third_party_certificates() {
    let ours = Authority::new();
    write_third_party_certificate(&ours, "nameless", &[], ExtendedKeyUsagePurpose::ServerAuth);
    assert_fails_with(
        connect_and_read_greeting(&ours.trusted(), &serve(ours.acceptor("nameless")).await).await,
        "it has no Subject Alternative Name",
    );
    // Common mistakes are to serve the CA's certificate, or to trust the server's certificate as the CA.
    fs::write(ours.path("ca.key"), &ours.ca.key).unwrap();
    assert_fails_with(
        connect_and_read_greeting(&ours.trusted(), &serve(ours.acceptor("ca")).await).await,
        "a CA certificate, which may only sign others",
    );
    let refused = Dialer::trusting(&ours.path("nameless.pem")).unwrap_err().to_string();
    assert!(refused.contains("it contains a server certificate but no CA certificate"), "{refused}");
    write_third_party_certificate(&ours, "server", &[REPLICA_NAME], ExtendedKeyUsagePurpose::ServerAuth);
    let refused = Acceptor::for_replicas(&ours.files("server")).unwrap_err().to_string();
    assert!(refused.contains("does not allow client authentication"), "{refused}");
    // Otherwise a reload would use it for calls to the other replicas, which refuse it.
    let refused = Dialer::to_replicas(&ours.files("server"), false).unwrap_err().to_string();
    assert!(refused.contains("does not allow client authentication"), "{refused}");
}

#[tokio::test]
async fn detects_plaintext_and_tls_mismatch_in_both_directions() {
    let ours = Authority::new();
    ours.good("r");
    assert_fails_with(
        connect_and_read_greeting(&ours.trusted(), &serve_http2().await).await,
        "it speaks plain text, not TLS",
    );

    // HTTP/2 and HTTP/1 clients are rejected in their own protocols, unless the port allows plaintext.
    let uri = serve(ours.acceptor("r")).await;
    let response = send_plaintext(&uri, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
    assert_eq!(response[..9], [0, 0, 0, 4, 0, 0, 0, 0, 0], "SETTINGS come first");
    assert_eq!(
        (response[12], usize::from(response[11])),
        (7, response.len() - 18),
        "expected a GOAWAY frame with the correct length"
    );
    assert!(String::from_utf8_lossy(&response).contains("this port takes TLS only"));
    for method in ["GET", "POST", "PUT", "PATCH", "PROPFIND"] {
        let response = send_plaintext(&uri, format!("{method} / HTTP/1.1\r\n\r\n").as_bytes()).await;
        let response = String::from_utf8_lossy(&response).into_owned();
        assert!(
            response.starts_with("HTTP/1.1 400 ") && response.contains("this port takes TLS only"),
            "{method}: {response}"
        );
        assert!(response.ends_with("use an https:// address\n"), "{response}");
    }

    let both = ours.acceptor("r").or_plain(true);
    let uri = serve(both.clone()).await;
    let mut plain = TcpStream::connect(uri.authority().unwrap().as_str()).await.unwrap();
    plain.write_all(b"PRI").await.unwrap();
    let mut greeting = [0; 2];
    plain.read_exact(&mut greeting).await.unwrap();
    assert_eq!((&greeting, both.plain_connections()), (b"hi", 1));
    assert!(connect_and_read_greeting(&ours.trusted(), &uri).await.unwrap().is_secure());
    drop(plain);
    retry_until_some(async || (both.plain_connections() == 0).then_some(())).await;
}

#[tokio::test]
async fn plaintext_rejection_is_sent_before_take_returns() {
    let ours = Authority::new();
    ours.good("r");
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    client.shutdown().await.unwrap();
    let (stream, _) = listener.accept().await.unwrap();
    assert!(ours.acceptor("r").take(stream).await.is_err());
    // Read in a blocking way on the only thread, so that no background task can still be writing the response.
    let client = client.into_std().unwrap();
    client.set_nonblocking(false).unwrap();
    client.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let response = std::io::read_to_string(&client).unwrap();
    assert!(response.contains("this port takes TLS only"), "{response}");
}

/// Serves plaintext HTTP/2. The server sends its SETTINGS frame immediately, as replicas of earlier releases do.
async fn serve_http2() -> Uri {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let uri = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
            tokio::spawn(async move { stream.read_to_end(&mut Vec::new()).await });
        }
    });
    uri
}

async fn send_plaintext(uri: &Uri, request: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(uri.authority().unwrap().as_str()).await.unwrap();
    stream.write_all(request).await.unwrap();
    let mut response = Vec::new();
    tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut response))
        .await
        .expect("the operation finishes in time")
        .unwrap();
    response
}

#[tokio::test]
async fn peer_port_accepts_only_replicas_of_its_cluster() {
    let ours = Authority::new();
    let other = Authority::new();
    ours.good("a");
    ours.good("b");
    ours.replica("foreign", &[], "replica.other.internal", Validity::days(1));
    other.good("c");
    let uri = serve(Acceptor::for_replicas(&ours.files("a")).unwrap()).await;
    assert!(
        connect_and_read_greeting(&Dialer::to_replicas(&ours.files("b"), false).unwrap(), &uri)
            .await
            .unwrap()
            .is_secure()
    );
    assert_fails_with(connect_and_read_greeting(&ours.trusted(), &uri).await, "CertificateRequired");

    // With different CAs, neither side accepts the other. If the client trusts both CAs, the server still rejects it.
    assert_fails_with(
        connect_and_read_greeting(&Dialer::to_replicas(&other.files("c"), false).unwrap(), &uri).await,
        "not signed by a CA",
    );
    let both = format!("{}{}", ours.ca.cert, other.ca.cert);
    fs::write(other.path("ca.pem"), both).unwrap();
    assert_fails_with(
        connect_and_read_greeting(&Dialer::to_replicas(&other.files("c"), false).unwrap(), &uri).await,
        "it rejected this host's certificate",
    );

    // A replica of another cluster is rejected even under the same CA.
    let foreign = ReplicaFiles { name: "replica.other.internal".to_owned(), ..ours.files("foreign") };
    let foreign = Dialer::to_replicas(&foreign, false).unwrap();
    assert_fails_with(connect_and_read_greeting(&foreign, &uri).await, "not for replica.other.internal");
    let misnamed = Dialer::to_replicas(&ours.files("foreign"), false).unwrap_err().to_string();
    assert!(misnamed.contains("foreign.pem: its certificate is for"), "{misnamed}");

    // The server must also reject a client that skips the check of its own certificate, as an attacker would.
    let content = |name: &str| PemFile::read(&ours.path(name)).unwrap();
    let identity = content("foreign.pem").with_key(&content("foreign.key")).unwrap();
    let config = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]).unwrap();
    let config = config.with_root_certificates(content("ca.pem").root_store().unwrap());
    let config = config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    let stream = TcpStream::connect(uri.authority().unwrap().as_str()).await.unwrap();
    let name = ServerName::try_from(REPLICA_NAME).unwrap();
    let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap();
    assert!(stream.read_u8().await.is_err(), "the connection must be closed without a response");
}

#[tokio::test]
async fn falls_back_to_plaintext_only_for_peers_without_tls() {
    let ours = Authority::new();
    let other = Authority::new();
    ours.good("a");
    other.good("c");
    let dialer = Dialer::to_replicas(&ours.files("a"), true).unwrap();
    let plain = dialer.dial(serve_http2().await, TEST_TIMEOUT).await.unwrap();
    assert!(!plain.is_secure());
    let uri = serve(Acceptor::for_replicas(&other.files("c")).unwrap().or_plain(true)).await;
    assert_fails_with(connect_and_read_greeting(&dialer, &uri).await, "not signed by a CA");
    let strict = Dialer::to_replicas(&ours.files("a"), false).unwrap();
    assert_fails_with(connect_and_read_greeting(&strict, &serve_http2().await).await, "it speaks plain text");
}

#[tokio::test]
async fn an_agent_is_known_by_its_fingerprint() {
    let name = Path::new("execution.pem");
    let text = |pair: Pair| format!("{}{}", pair.cert, pair.key);
    let own = text(make::agent().unwrap());
    let other = text(make::agent().unwrap());
    let uri = serve(Acceptor::with_certificate(name, &own, Protocol::Grpc).unwrap()).await;
    let dialer = |text: &str| Dialer::to_certificate(make::fingerprint(name, text).unwrap());
    assert!(connect_and_read_greeting(&dialer(&own), &uri).await.unwrap().is_secure());
    assert_fails_with(
        connect_and_read_greeting(&dialer(&other), &uri).await,
        "does not have the fingerprint that it announced",
    );
}

/// Keeps connecting for longer than the reload interval, and asserts that each connection succeeds.
async fn keeps_connecting(client: &Dialer, uri: &Uri) {
    let until = Instant::now() + Duration::from_millis(1_100);
    while Instant::now() < until {
        connect_and_read_greeting(client, uri).await.unwrap();
    }
}

#[tokio::test]
async fn renewed_certificates_serve_new_connections_and_damaged_ones_change_nothing() {
    let ours = Authority::new();
    let now = SystemTime::now();
    ours.replica("r", &[], REPLICA_NAME, Validity { from: now - THREE_DAYS * 2, until: now - THREE_DAYS });
    let client = ours.trusted();
    let uri = serve(ours.acceptor("r")).await;
    assert_fails_with(connect_and_read_greeting(&client, &uri).await, "expired");
    ours.good("r");
    let mut before = retry_until_some(async || connect_and_read_greeting(&client, &uri).await.ok()).await;

    // Install a key that does not match yet, as happens while the two files are being copied.
    ours.good("next");
    fs::copy(ours.path("next.key"), ours.path("r.key")).unwrap();
    keeps_connecting(&client, &uri).await;
    fs::copy(ours.path("next.pem"), ours.path("r.pem")).unwrap();
    keeps_connecting(&client, &uri).await;
    // A certificate that is not valid yet must not replace the current one.
    ours.replica("r", &[], REPLICA_NAME, Validity { from: now + THREE_DAYS, until: now + THREE_DAYS * 2 });
    keeps_connecting(&client, &uri).await;
    assert_open(&mut before).await;
}

#[tokio::test]
async fn connection_error_mentions_failed_ca_reload() {
    let ours = Authority::new();
    let other = Authority::new();
    other.good("r");
    let client = ours.trusted();
    let uri = serve(other.acceptor("r")).await;
    fs::write(ours.path("ca.pem"), &other.ca.cert[..99]).unwrap();
    let why = retry_until_some(async || {
        connect_and_read_greeting(&client, &uri).await.err().filter(|why| why.contains("could not be loaded"))
    })
    .await;
    assert!(why.contains("not signed by a CA that is trusted here; the updated certificate files"), "{why}");
    assert!(why.contains("ca.pem: line 1: this BEGIN line has no matching END line"), "{why}");
}

#[tokio::test]
async fn removing_a_ca_closes_connections_but_adding_one_does_not() {
    let old = Authority::new();
    let new = Authority::new();
    old.good("a");
    old.good("b");
    new.good("b");
    let acceptor = Acceptor::for_replicas(&old.files("a")).unwrap();
    let uri = serve(acceptor.clone()).await;
    let mut first =
        connect_and_read_greeting(&Dialer::to_replicas(&old.files("b"), false).unwrap(), &uri).await.unwrap();

    // First trust both CAs, and then give the server a certificate from the new one.
    let both = format!("{}{}", old.ca.cert, new.ca.cert);
    fs::write(old.path("ca.pem"), &both).unwrap();
    fs::write(new.path("ca.pem"), &both).unwrap();
    let dialer = Dialer::to_replicas(&new.files("b"), false).unwrap();
    let _second = retry_until_some(async || connect_and_read_greeting(&dialer, &uri).await.ok()).await;
    assert_open(&mut first).await;

    for end in ["pem", "key"] {
        fs::copy(new.path(&format!("b.{end}")), old.path(&format!("a.{end}"))).unwrap();
    }
    fs::write(old.path("ca.pem"), &new.ca.cert).unwrap();
    let ended = async {
        let mut read = pin!(first.read_u8());
        loop {
            tokio::select! {
                read = &mut read => return read.is_err(),
                () = tokio::time::sleep(Duration::from_millis(100)) => acceptor.reload_certificates().await,
            }
        }
    };
    assert!(tokio::time::timeout(TEST_TIMEOUT, ended).await.expect("the operation finishes in time"));
}

#[test]
fn describes_and_checks_generated_certificates() {
    let ours = Authority::new();
    ours.replica("r", &["r1.example", "10.0.0.1"], REPLICA_NAME, Validity::days(99));
    let path = ours.path("r.pem");
    let found = make::describe(&path).unwrap().remove(0);
    assert_eq!(found.names, ["r1.example", "10.0.0.1", "localhost", "127.0.0.1", "::1", REPLICA_NAME]);
    let ca = make::describe(&ours.path("ca.pem")).unwrap().remove(0);
    assert!(ca.is_ca && !found.is_ca && found.issuer == ca.subject);
    assert_eq!(found.validity.until, ca.validity.until, "a certificate must not outlive its CA");

    let check = |key: &str, ca: &Path| {
        let checked = make::check(&path, Some(&ours.path(key)), Some(ca));
        checked.map_or_else(|error| error.to_string(), |()| "good".to_owned())
    };
    ours.good("other");
    assert_eq!(check("r.key", &ours.path("ca.pem")), "good");
    assert!(check("other.key", &ours.path("ca.pem")).contains("it is not the key of the certificate in"));
    assert!(check("r.key", &Authority::new().path("ca.pem")).contains("not signed by a CA"));

    assert!(make::check(&ours.path("ca.pem"), None, None).is_ok());
    assert!(make::describe(Path::new("/nowhere")).unwrap_err().to_string().contains("cannot read /nowhere"));

    let wrong = Pair { key: make::ca(Validity::days(1)).unwrap().key, ..ours.ca.clone() };
    let refused = make::replica(&wrong, &[], REPLICA_NAME, Validity::days(1)).err().unwrap();
    assert!(refused.to_string().contains("does not match its certificate"), "{refused}");

    let day = Duration::from_secs(86_400);
    let ended = make::ca(Validity { from: SystemTime::now() - day * 9, until: SystemTime::now() - day }).unwrap();
    let refused = make::replica(&ended, &[], REPLICA_NAME, Validity::days(1)).err().unwrap().to_string();
    assert!(refused.contains("this CA expired at"), "{refused}");

    for host in ["10.0.0.1:7400", "https://a", "", "a b"] {
        assert!(make::replica(&ours.ca, &[host.to_owned()], REPLICA_NAME, Validity::days(1)).is_err(), "{host:?}");
    }
}
