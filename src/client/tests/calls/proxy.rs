//! Tests calls through an HTTP proxy, and the errors when the proxy does not cooperate.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use remuda_client::wire::v1;
use remuda_client::{AccessToken, CallOptions, Client, ClientBuilder, Error, Outcome, reason};
use remuda_transport::make::{self, Validity};
use remuda_transport::{Acceptor, Protocol, REPLICA_NAME};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;

use crate::fake::{Replica, header};

/// An endpoint whose name only the mock proxy can resolve.
const ENDPOINT: &str = "replica.invalid:7400";
const ESTABLISHED: &str = "HTTP/1.0 200 Connection established\r\nVia: mock\r\n\r\n";

type Connections = JoinSet<std::io::Result<(u64, u64)>>;

struct MockProxy {
    address: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
    /// The responses with which the next requests are refused.
    refusals: Arc<Mutex<Vec<&'static str>>>,
    connections: Arc<Mutex<Connections>>,
    /// How long the proxy takes to respond.
    delay: Arc<Mutex<Duration>>,
}

impl MockProxy {
    /// Starts a proxy that sends `response` to each request, and then joins the client to `replica`, if there is one.
    async fn start(response: &'static str, replica: Option<&Replica>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Self {
            address: listener.local_addr().unwrap(),
            requests: Arc::default(),
            refusals: Arc::default(),
            connections: Arc::default(),
            delay: Arc::default(),
        };
        let delay = Arc::clone(&proxy.delay);
        let refusals = Arc::clone(&proxy.refusals);
        let connections = Arc::clone(&proxy.connections);
        let requests = Arc::clone(&proxy.requests);
        let target = replica.map(|replica| replica.address);
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let requests = Arc::clone(&requests);
                let response = refusals.lock().pop().unwrap_or(response);
                let delay = *delay.lock();
                connections.lock().spawn(async move {
                    let mut request = String::new();
                    while !request.ends_with("\r\n\r\n") {
                        request.push(client.read_u8().await?.into());
                    }
                    requests.lock().push(request);
                    tokio::time::sleep(delay).await;
                    client.write_all(response.as_bytes()).await?;
                    let Some(target) = target else { return std::future::pending().await };
                    copy_bidirectional(&mut client, &mut TcpStream::connect(target).await?).await
                });
            }
        });
        proxy
    }
}

fn through(proxy: SocketAddr, endpoint: &str) -> ClientBuilder {
    Client::builder([endpoint]).proxy(format!("http://ann:hunter2%40%3A%2F@{proxy}/"))
}

/// Starts a replica with a certificate for [`ENDPOINT`], and returns it with its CA.
async fn secure_replica(protocol: Protocol) -> (Replica, String) {
    let ca = make::ca(Validity::days(1)).unwrap();
    let pair = make::replica(&ca, &["replica.invalid".to_owned()], REPLICA_NAME, Validity::days(1)).unwrap();
    let acceptor = Acceptor::with_certificate("replica.pem".as_ref(), &(pair.cert + &pair.key), protocol).unwrap();
    (Replica::start_behind(acceptor).await, ca.cert)
}

/// Makes a call that must fail, and checks that its error names the proxy but not the password.
async fn failure(builder: ClientBuilder, proxy: SocketAddr, options: CallOptions) -> Error {
    let client = builder.clone().build().unwrap();
    let error = client.request_with(options, v1::GetTimeRequest {}).await.unwrap_err();
    assert_eq!(error.message().matches(&format!("the proxy {proxy}")).count(), 1, "{error}");
    assert_eq!(error.outcome(), Outcome::Absent);

    let debug = format!("{error:?} {builder:?} {:?}", client.endpoints());
    assert!(!debug.contains("hunter2") && !debug.contains("YW5u"), "{debug}");
    error
}

#[tokio::test]
async fn proxy_receives_the_unresolved_endpoint_and_decoded_credentials() {
    let replica = Replica::start().await;
    for endpoint in [ENDPOINT, &format!("[::]:{}", replica.address.port())] {
        let proxy = MockProxy::start(ESTABLISHED, Some(&replica)).await;
        through(proxy.address, endpoint).build().unwrap().request(v1::GetTimeRequest {}).await.unwrap();

        let agent = concat!("User-Agent: remuda/", env!("CARGO_PKG_VERSION"));
        let headers = format!("Host: {endpoint}\r\n{agent}\r\nProxy-Authorization: Basic YW5uOmh1bnRlcjJAOi8=\r\n");
        assert_eq!(proxy.requests.lock()[0], format!("CONNECT {endpoint} HTTP/1.1\r\n{headers}\r\n"));
    }
}

#[tokio::test]
async fn discovered_leader_is_reached_with_tls_through_the_proxy() {
    let (replica, ca) = secure_replica(Protocol::Grpc).await;
    replica.scripts.time.set(|_, _| {
        let leader_endpoint = "replica.invalid:7410".to_owned();
        Ok(v1::GetTimeResponse {
            header: header(1).map(|header| v1::ResponseHeader { leader_endpoint, ..header }),
            ..Default::default()
        })
    });
    let proxy = MockProxy::start(ESTABLISHED, Some(&replica)).await;
    let client = through(proxy.address, ENDPOINT).ca(ca).build().unwrap();
    for _ in 0..2 {
        client.request(v1::GetTimeRequest {}).await.unwrap();
    }
    let is_for_leader = |request: &String| request.starts_with("CONNECT replica.invalid:7410 ");
    crate::until("a tunnel to the leader", || proxy.requests.lock().iter().any(is_for_leader)).await;
}

#[tokio::test]
async fn unencrypted_token_never_reaches_the_proxy() {
    let replica = Replica::start().await;
    let proxy = MockProxy::start(ESTABLISHED, Some(&replica)).await;
    let build = |endpoint: &str| through(proxy.address, endpoint).token(AccessToken::new("me".into(), [7; 32])).build();

    assert!(build(ENDPOINT).is_err_and(|error| error.message().contains("unencrypted")));
    build(&replica.url()).unwrap().request(v1::GetTimeRequest {}).await.unwrap();
    assert!(proxy.requests.lock().is_empty());
}

#[tokio::test]
async fn slow_proxy_with_interim_responses_works() {
    let replica = Replica::start().await;
    let response = "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\n\r\n";
    let proxy = MockProxy::start(response, Some(&replica)).await;
    *proxy.delay.lock() = Duration::from_secs(4);

    let call = async |endpoints| through(proxy.address, endpoints).build()?.request(v1::GetTimeRequest {}).await;
    tokio::try_join!(call(ENDPOINT), call("a.invalid:7400,b.invalid:7400,c.invalid:7400")).unwrap();
}

#[tokio::test]
async fn timeout_names_the_time_of_the_whole_call() {
    let proxy = MockProxy::start("", None).await.address;
    let options = CallOptions { attempt: Duration::from_millis(110), ..CallOptions::within(Duration::from_secs(1)) };
    let error = failure(through(proxy, ENDPOINT), proxy, options).await;
    assert!(error.message().contains("within 1s"), "{error}");
}

#[tokio::test]
async fn refusal_is_reported_without_retrying() {
    for (response, status) in [
        ("HTTP/1.1 403 No\r\n\r\n", "403 Forbidden"),
        ("HTTP/1.0 407\n\n", "407 Proxy"),
        ("HTTP/1.1 407\r\nProxy-Authenticate: Negotiate\r\n\r\n", "does not offer Basic"),
        ("HTTP/1.1 407\r\nproxy-authenticate: NTLM, Basic realm=\"a\"\r\n\r\n", "check the user and password"),
    ] {
        let proxy = MockProxy::start(response, None).await;
        let error = failure(through(proxy.address, ENDPOINT), proxy.address, CallOptions::default()).await;
        assert!(error.is(reason::UNREACHABLE) && error.message().contains(status), "{error}");
        assert_eq!(proxy.requests.lock().len(), 1);
    }
}

#[tokio::test]
async fn refusal_is_retried_if_the_proxy_has_worked_before() {
    let replica = Replica::start().await;
    let proxy = MockProxy::start(ESTABLISHED, Some(&replica)).await;
    let client = through(proxy.address, ENDPOINT).build().unwrap();
    client.request(v1::GetTimeRequest {}).await.unwrap();

    proxy.refusals.lock().extend(["HTTP/1.0 407\n\n"; 3]);
    proxy.connections.lock().abort_all();

    client.request(v1::GetTimeRequest {}).await.unwrap();
    assert!(proxy.refusals.lock().is_empty());
}

#[tokio::test]
async fn closed_hanging_and_failing_proxies_are_named() {
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let mut proxies = vec![closed.local_addr().unwrap()];
    for response in ["", ESTABLISHED, "HTTP/1.1 502 Bad Gateway\r\n\r\n", "hunter2\n\n"] {
        proxies.push(MockProxy::start(response, None).await.address);
    }
    for proxy in proxies {
        let error = failure(through(proxy, ENDPOINT), proxy, CallOptions::within(Duration::from_millis(300))).await;
        assert!(error.is_transient(), "{error}");
    }
}

#[tokio::test]
async fn proxy_that_strips_http2_is_named() {
    let (inspector, ca) = secure_replica(Protocol::Http).await;
    let proxy = MockProxy::start(ESTABLISHED, Some(&inspector)).await;
    let error = failure(through(proxy.address, ENDPOINT).ca(ca), proxy.address, CallOptions::default()).await;
    assert!(error.is(reason::TLS_FAILED) && error.message().contains("HTTP/2"), "{error}");
}

#[test]
fn malformed_urls_are_rejected_without_being_quoted() {
    let build = |url: &str| Client::builder([ENDPOINT]).proxy(url).build();
    for url in ["none", "http://[::1]:3128", "http://ann@proxy:80/", "http://ann:p@ss/#@proxy:3128"] {
        assert!(build(url).is_ok(), "{url}");
    }

    for (url, address) in [("proxy:3128", "proxy:3128"), ("HTTP://proxy", "proxy:1080"), ("a:b@[::1]/", "[::1]:1080")] {
        let proxy = remuda_transport::ProxyUrl::from(url.to_owned()).parse().unwrap().unwrap();
        assert_eq!(proxy.to_string(), address);
    }

    let addresses = ["", ":1", "proxy:", "proxy:0", "proxy:65536", "proxy:1/path", "::1:1", "a b:1"];
    let others =
        ["", "socks5://ann:hunter2@proxy:1", "https://ann:hunter2@proxy:1", "http://ann:hunter2"].map(str::to_owned);
    for url in addresses.map(|address| format!("http://ann:hunter2@{address}")).iter().chain(&others) {
        let is_discreet = |error: Error| error.is(reason::INVALID_FIELD) && !error.message().contains("hunter2");
        assert!(build(url).is_err_and(is_discreet), "{url}");
    }
}
