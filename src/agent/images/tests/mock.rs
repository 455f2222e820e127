//! A registry on the loopback interface, with a token service and a storage server, whose responses a test can change.
//!
//! It serves the multi-platform image `team/ci:1` to the user `ann`. All versions of the image share their first layer.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::images::repository::format_digest;

pub(super) const REPOSITORY: &str = "team/ci";
/// The login `ann:secret` as the value of an `Authorization` header.
pub(super) const BASIC_LOGIN: &str = "Basic YW5uOnNlY3JldA==";
pub(super) const IDENTITY_TOKEN: &str = "refresh-secret";
pub(super) const LAYER_BYTES: usize = 700_000;
const OCI: &str = "application/vnd.oci.image";
/// The first byte of a TLS handshake, which skopeo tries before plain HTTP.
const TLS_HANDSHAKE: u8 = 0x16;

/// The type of resource that a request is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// `/v2/`.
    Probe,
    Token,
    /// The index, by its tag.
    Tag,
    /// The index, by its digest.
    Index,
    Manifest,
    Config,
    /// A layer, at the registry.
    Blob,
    /// A layer, at the storage server to which the registry redirects.
    Redirect,
}

#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) kind: Kind,
    pub(super) method: String,
    pub(super) target: String,
    /// The headers, by their lower-case names.
    pub(super) headers: BTreeMap<String, String>,
    pub(super) body: String,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) headers: BTreeMap<&'static str, String>,
    pub(super) body: Vec<u8>,
    pub(super) delivery: Delivery,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) enum Delivery {
    #[default]
    Complete,
    /// The connection is closed without a response.
    Dropped,
    /// The connection stays open without a response.
    Silent,
    /// The connection is closed after this many bytes of the body.
    CutAfter(usize),
    /// The same, in a response without `Content-Length`, so that it looks complete.
    EndedAfter(usize),
    /// The connection stays open after this many bytes of the body.
    StalledAfter(usize),
}

impl Response {
    pub(super) fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self { status, body: body.into(), ..Self::default() }
    }

    pub(super) fn error(status: u16) -> Self {
        let body = json!({"errors": [{"code": "SOME_CODE", "message": "an internal secret"}]});
        Self::new(status, body.to_string()).with("content-type", "application/json").with("retry-after", "0")
    }

    pub(super) fn with(mut self, name: &'static str, value: impl ToString) -> Self {
        self.headers.insert(name, value.to_string());
        self
    }

    pub(super) fn without(mut self, name: &str) -> Self {
        self.headers.remove(name);
        self
    }

    pub(super) fn delivered(self, delivery: Delivery) -> Self {
        Self { delivery, ..self }
    }
}

/// A function that receives each request and its regular response, and returns the response to send.
pub(super) type Interceptor = Box<dyn FnMut(&Request, Response) -> Response + Send>;

#[derive(Default)]
struct State {
    /// The ports of the registry, the token service and the storage server.
    ports: [u16; 3],
    /// Each piece of content with its kind and media type, by digest.
    contents: HashMap<String, (Kind, String, Vec<u8>)>,
    tagged_digest: String,
    requests: Vec<Request>,
    interceptor: Option<Interceptor>,
}

/// The servers, which stop when this is dropped.
pub(super) struct MockRegistry {
    state: Arc<Mutex<State>>,
    servers: JoinSet<()>,
}

impl MockRegistry {
    pub(super) async fn start() -> Self {
        let state = Arc::new(Mutex::new(State::default()));
        let mut servers = JoinSet::new();
        for number in 0..3 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            state.lock().ports[number] = listener.local_addr().unwrap().port();
            let state = Arc::clone(&state);
            servers.spawn(async move {
                let mut connections = JoinSet::new();
                while let Ok((stream, _)) = listener.accept().await {
                    connections.spawn(serve(stream, Arc::clone(&state)));
                }
            });
        }
        Self { state, servers }
    }

    /// Serves the registry over TLS too, and returns that host and its self-signed certificate.
    pub(super) async fn serve_tls(&mut self) -> (String, CertificateDer<'static>) {
        let signed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let certificate = signed.cert.der().clone();
        let key = PrivatePkcs8KeyDer::from(signed.signing_key.serialize_der());
        let config = rustls::ServerConfig::builder_with_provider(remuda_transport::provider())
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(vec![certificate.clone()], key.into()));
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap()));

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let state = Arc::clone(&self.state);
        self.servers.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let _ = serve(acceptor.accept(stream).await.unwrap(), Arc::clone(&state)).await;
            }
        });
        (host, certificate)
    }

    pub(super) fn host(&self) -> String {
        format!("localhost:{}", self.state.lock().ports[0])
    }

    pub(super) fn storage_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.state.lock().ports[2])
    }

    /// Moves the tag to an image whose variable `VERSION` has this value, and returns its digest.
    pub(super) fn push(&self, version: u8) -> String {
        let mut state = self.state.lock();
        let mut add = |kind, media_type: &str, content: Vec<u8>| {
            let digest = format_digest(Sha256::new_with_prefix(&content));
            let media_type = format!("{OCI}.{media_type}");
            let descriptor = json!({"mediaType": media_type, "digest": digest, "size": content.len()});
            state.contents.insert(digest, (kind, media_type, content));
            descriptor
        };
        let encode = |value: Value| value.to_string().into_bytes();
        // The period of 251 bytes makes a transfer that is resumed at the wrong offset fail its digest.
        let layer = |seed: u8| (0..251).map(|byte| byte ^ seed).collect::<Vec<_>>().repeat(LAYER_BYTES / 251);
        let layers = [0, version].map(|seed| add(Kind::Blob, "layer.v1.tar", layer(seed)));
        let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        let config =
            json!({"os": "linux", "architecture": architecture, "config": {"Env": [format!("VERSION={version}")]}});
        let config = add(Kind::Config, "config.v1+json", encode(config));
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": layers});
        let mut manifest = add(Kind::Manifest, "manifest.v1+json", encode(manifest));
        manifest["platform"] = json!({"os": "linux", "architecture": architecture});
        let index = add(Kind::Index, "index.v1+json", encode(json!({"schemaVersion": 2, "manifests": [manifest]})));
        state.tagged_digest = index["digest"].as_str().unwrap().to_owned();
        state.tagged_digest.clone()
    }

    /// Moves the tag to an index with these entries, and returns its digest.
    pub(super) fn push_index(&self, entries: &[Value]) -> String {
        let content = json!({"schemaVersion": 2, "manifests": entries}).to_string().into_bytes();
        let digest = format_digest(Sha256::new_with_prefix(&content));
        let mut state = self.state.lock();
        state.contents.insert(digest.clone(), (Kind::Index, format!("{OCI}.index.v1+json"), content));
        state.tagged_digest.clone_from(&digest);
        digest
    }

    /// Replaces the interceptor, and forgets the requests so far.
    pub(super) fn intercept(&self, interceptor: impl FnMut(&Request, Response) -> Response + Send + 'static) {
        let mut state = self.state.lock();
        state.interceptor = Some(Box::new(interceptor));
        state.requests.clear();
    }

    pub(super) fn requests(&self) -> Vec<Request> {
        self.state.lock().requests.clone()
    }
}

impl Request {
    pub(super) fn authorization(&self) -> &str {
        self.headers.get("authorization").map_or("", String::as_str)
    }
}

impl State {
    fn classify(&self, target: &str) -> Kind {
        let stored = target.rsplit('/').next().and_then(|digest| self.contents.get(digest));
        match target {
            "/v2/" => Kind::Probe,
            _ if target.starts_with("/token") => Kind::Token,
            _ if target.starts_with("/storage/") => Kind::Redirect,
            _ => stored.map_or(Kind::Tag, |(kind, ..)| *kind),
        }
    }

    fn respond(&self, request: &Request) -> Response {
        let [_, token_port, storage_port] = self.ports;
        let reference = request.target.rsplit('/').next().unwrap_or_default();
        let digest = if request.kind == Kind::Tag { &self.tagged_digest } else { reference };
        let is_authorized =
            request.authorization().starts_with("Bearer token-") || request.authorization() == BASIC_LOGIN;

        match request.kind {
            Kind::Token => {
                let parameters = format!("{}&{}", request.target, request.body);
                let has_scope =
                    ["service=mock", "scope=repository%3Ateam%2Fci%3Apull"].map(|it| parameters.contains(it));
                let is_ann = request.authorization() == BASIC_LOGIN || request.body.contains(IDENTITY_TOKEN);
                let token = if is_ann && has_scope == [true; 2] { "token" } else { "anonymous" };
                Response::new(200, json!({"token": format!("{token}-{}", self.requests.len())}).to_string())
            }
            Kind::Redirect => self.content(digest, request),
            _ if !is_authorized => Response::error(401).with(
                "www-authenticate",
                format!(r#"Bearer realm="http://127.0.0.1:{token_port}/token",service="mock""#),
            ),
            Kind::Probe => Response::new(200, "{}"),
            Kind::Blob => {
                Response::new(307, "").with("location", format!("http://127.0.0.1:{storage_port}/storage/{digest}"))
            }
            _ => self.content(digest, request),
        }
    }

    fn content(&self, digest: &str, request: &Request) -> Response {
        let (_, media_type, content) = &self.contents[digest];
        let start =
            request.headers.get("range").and_then(|it| it.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok());
        let response = match start {
            Some(start) => Response::new(206, &content[start..])
                .with("content-range", format!("bytes {start}-{}/{}", content.len() - 1, content.len())),
            None => Response::new(200, &content[..]),
        };
        response.with("content-type", media_type).with("docker-content-digest", digest)
    }
}

/// Serves one request, and closes the connection.
async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, state: Arc<Mutex<State>>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    if stream.fill_buf().await?.first().is_none_or(|byte| *byte == TLS_HANDSHAKE) {
        return Ok(());
    }

    let mut head = String::new();
    while stream.read_line(&mut head).await? > "\r\n".len() {}
    let headers = head.lines().filter_map(|line| line.split_once(": "));
    let headers: BTreeMap<_, _> = headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();

    let mut body = String::new();
    let length = headers.get("content-length").map_or(0, |length| length.parse().unwrap());
    (&mut stream).take(length).read_to_string(&mut body).await?;
    let mut words = head.split(' ').map(str::to_owned);
    let (method, target) = (words.next().unwrap(), words.next().unwrap());
    let is_head = method == "HEAD";

    let Response { status, mut headers, body, delivery } = {
        let mut state = state.lock();
        let request = Request { kind: state.classify(&target), method, target, headers, body };
        let response = state.respond(&request);
        state.requests.push(request.clone());
        match &mut state.interceptor {
            Some(intercept) => intercept(&request, response),
            None => response,
        }
    };

    let sent = match delivery {
        Delivery::Dropped => return Ok(()),
        Delivery::Silent => std::future::pending().await,
        Delivery::Complete => body.len(),
        Delivery::CutAfter(bytes) | Delivery::EndedAfter(bytes) | Delivery::StalledAfter(bytes) => {
            bytes.min(body.len())
        }
    };

    if !matches!(delivery, Delivery::EndedAfter(_)) {
        headers.insert("content-length", body.len().to_string());
    }
    let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let head = format!("HTTP/1.1 {status} Status\r\nconnection: close\r\n{headers}\r\n");
    stream.write_all(&[head.as_bytes(), if is_head { &[] } else { &body[..sent] }].concat()).await?;
    stream.flush().await?;

    if matches!(delivery, Delivery::StalledAfter(_)) {
        std::future::pending::<()>().await;
    }
    Ok(())
}
