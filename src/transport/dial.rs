//! Outgoing TLS connections: to a server signed by a trusted CA, to another replica, or to one pinned certificate.
//!
//! tonic gets its connections from this module, because it cannot reload changed files or use other kinds of trust. As
//! with a plaintext connection, an error shows whether anything was sent.
//!
//! In TLS 1.3, a server rejects a client certificate only after the client has seen the handshake succeed. When a
//! client certificate is presented, the connection therefore counts as established only once the server has sent
//! something, which HTTP/2 servers do immediately.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::rt::TokioIo;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, InvalidMessage, RootCertStore, SignatureScheme,
};
use sha2::{Digest as _, Sha256};
use tokio::io::AsyncBufReadExt as _;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, TlsStream, client};
use tonic::transport::{Channel, Endpoint};
use tower::{ServiceExt as _, service_fn};

use crate::coalesced::CoalescedWrites;
use crate::custom::ByteStream;
use crate::files::{ReloadingFiles, trusted_cas};
use crate::joint_tasks::JointTasks;
use crate::listen::{Connection, TrustedCas};
#[cfg(feature = "make")]
use crate::make::{Validity, describe_certificate};
use crate::pem_file::PemFile;
use crate::proxy::Proxy;
use crate::resolve::{Resolved, resolve_host};
use crate::{
    AGENT_NAME, FULL_PORT_MESSAGE, Fingerprint, ReplicaFiles, TLS_ONLY_MESSAGE, TlsError, error_messages, provider,
};

/// The timeout for the TLS handshake, after the TCP connection is established. A server can be slow when many clients
/// connect at once, as after a failover.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// The TLS configuration of a client: whom it trusts and which certificate it presents.
#[derive(Debug)]
struct ClientTls {
    config: Arc<ClientConfig>,
    /// The client certificate followed by its intermediates. Empty if the client presents none.
    client_chain: Vec<CertificateDer<'static>>,
    /// The name that the server's certificate must have. If `None`, the endpoint's host is used.
    name: Option<ServerName<'static>>,
    /// The CAs that are trusted for the server. Set only if the client presents a certificate.
    trust: Option<TrustedCas>,
}

/// Opens TLS connections. Clones share the same certificate files.
#[derive(Debug, Clone)]
pub struct Dialer {
    tls: Arc<ReloadingFiles<ClientTls>>,
    or_plain: bool,
}

impl Dialer {
    /// Creates a dialer that accepts a server if its certificate is valid for the host and signed by a CA in the file
    /// `ca`.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains no usable CA.
    pub fn trusting(ca: &Path) -> Result<Self, TlsError> {
        let files = ReloadingFiles::open(vec![ca.to_path_buf()], |contents, _| ClientTls::trusting(&contents[0]))?;
        Ok(Self { tls: files, or_plain: false })
    }

    /// Like [`trusting`](Self::trusting), but takes the CAs as PEM text, which is never reloaded. `name` identifies it
    /// in errors.
    ///
    /// # Errors
    /// Fails if the text contains no usable CA.
    pub fn trusting_text(name: &Path, ca: &str) -> Result<Self, TlsError> {
        Ok(Self { tls: ReloadingFiles::fixed(ClientTls::trusting(&PemFile::from_text(name, ca))?), or_plain: false })
    }

    /// Like [`trusting`](Self::trusting), but for a file in another format. `extract` returns the CAs in the file's
    /// content as PEM, or `None` if there are none to use.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains no usable CA.
    pub fn trusting_embedded(
        path: &Path,
        extract: impl Fn(&[u8]) -> Option<String> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        let name = path.to_path_buf();
        let files = ReloadingFiles::open(vec![name.clone()], move |contents, _| {
            let ca = extract(&contents[0].bytes);
            let ca = ca.ok_or_else(|| contents[0].error_with_path("it contains no CA for this cluster"))?;
            ClientTls::trusting(&PemFile::from_text(&name, &ca))
        })?;
        Ok(Self { tls: files, or_plain: false })
    }

    /// Creates a dialer that trusts the operating system's CAs, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR` if
    /// either variable is set. The CAs are never reloaded.
    ///
    /// # Errors
    /// Fails if there is no usable CA.
    pub fn trusting_system() -> Result<Self, TlsError> {
        let found = rustls_native_certs::load_native_certs();
        let mut roots = RootCertStore::empty();
        // System stores often contain a few certificates that cannot be read or parsed, which must not disable the
        // rest.
        roots.add_parsable_certificates(found.certs);
        if roots.is_empty() {
            let cause = found.errors.first().map(|error| format!(" ({error})")).unwrap_or_default();
            return Err(TlsError(format!(
                "this system has no trusted CAs{cause}: install the package ca-certificates, check SSL_CERT_FILE and \
                 SSL_CERT_DIR, or pass the cluster's CA"
            )));
        }
        Ok(Self { tls: ReloadingFiles::fixed(ClientTls::with_roots(roots)), or_plain: false })
    }

    /// Creates a dialer for mutual TLS with other replicas. If `allow_plaintext` is `true`, it falls back to plaintext
    /// for a replica that does not speak TLS yet, but never after a certificate was rejected.
    ///
    /// # Errors
    /// Fails if the files cannot be read or do not match each other.
    pub fn to_replicas(files: &ReplicaFiles, allow_plaintext: bool) -> Result<Self, TlsError> {
        let name = files.server_name()?;
        let files = ReloadingFiles::open(files.paths(), move |contents, previous: Option<&ClientTls>| {
            let (identity, roots) =
                ReplicaFiles::read(contents, &name, previous.map(|previous| &previous.client_chain[..]))?;
            let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
            let builder = builder.expect("the crypto provider supports TLS 1.3").with_root_certificates(roots);
            let client_chain = identity.cert.clone();
            let config = finish_config(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))));
            let trust = TrustedCas::replacing(
                previous.and_then(|previous| previous.trust.as_ref()),
                contents[2].certificates()?,
            );
            Ok(ClientTls { config, client_chain, name: Some(name.clone()), trust: Some(trust) })
        })?;
        Ok(Self { tls: files, or_plain: allow_plaintext })
    }

    /// Creates a dialer that accepts only the certificate with this fingerprint, regardless of its issuer, names and
    /// dates.
    pub fn to_certificate(fingerprint: Fingerprint) -> Self {
        let algorithms = provider().signature_verification_algorithms;
        let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let builder = builder.expect("the crypto provider supports TLS 1.3").dangerous();
        let verifier = Arc::new(PinnedCertificateVerifier { fingerprint, algorithms });
        let config = finish_config(builder.with_custom_certificate_verifier(verifier).with_no_client_auth());
        let name = Some(ServerName::try_from(AGENT_NAME).expect("the constant is a valid DNS name"));
        Self {
            tls: ReloadingFiles::fixed(ClientTls { config, client_chain: Vec::new(), name, trust: None }),
            or_plain: false,
        }
    }

    /// Returns a channel to `endpoint` that connects on first use. `connect_timeout` is the TCP connect timeout. Do not
    /// set a connect timeout on the endpoint itself, because callers could not tell from its error that no request was
    /// sent.
    pub fn connect(&self, endpoint: &Endpoint, connect_timeout: Duration) -> Channel {
        let dialer = self.clone();
        endpoint.connect_with_connector_lazy(service_fn(move |uri: Uri| {
            let dialer = dialer.clone();
            async move { dialer.dial(uri, connect_timeout).await.map(TokioIo::new) }
        }))
    }

    /// Returns the error from reloading the certificate files, if their current content is unusable. The previous
    /// content stays in use until the next restart.
    pub fn refused(&self) -> Option<TlsError> {
        self.tls.reload_error()
    }

    /// Reloads the certificate files if they have changed. If a CA was removed from them, closes the connections that
    /// were opened while it was trusted.
    pub async fn reload_certificates(&self) {
        self.tls.current().await;
    }

    /// Opens a TLS connection to the host and port of `uri`, for use with [`connect_with`](crate::connect_with).
    ///
    /// # Errors
    /// Fails if the server cannot be reached or its certificate is rejected.
    pub async fn open(&self, uri: &Uri, connect_timeout: Duration) -> Result<Box<dyn ByteStream>, DialError> {
        Ok(Box::new(self.dial(uri.clone(), connect_timeout).await?))
    }

    /// Returns the validity period of the certificate that the server at `endpoint` (`host:port`) presents, or `None`
    /// if the connection fails.
    #[cfg(feature = "make")]
    pub async fn server_validity(&self, endpoint: &str, connect_timeout: Duration) -> Option<Validity> {
        let uri: Uri = format!("https://{endpoint}").parse().ok()?;
        let host = resolve_uri(&uri).await.ok()?;
        let stream = connect_tcp(&uri, &host, connect_timeout).await.ok()?;
        let stream = self.tls.current().await.secure(&uri, stream).await.ok()?;

        let certificate = stream.get_ref().1.peer_certificates()?.first()?;
        Some(describe_certificate(certificate).ok()?.validity)
    }

    /// Performs the TLS handshake with the server at `uri` over a connection that is already open.
    ///
    /// # Errors
    /// Fails if the server does not respond or its certificate is rejected.
    pub async fn handshake_over(
        &self,
        uri: &Uri,
        stream: impl ByteStream + 'static,
    ) -> Result<Box<dyn ByteStream>, DialError> {
        Ok(Box::new(self.tls.current().await.secure(uri, stream).await?))
    }

    /// Connects to the host and port of `uri`.
    ///
    /// # Errors
    /// Returns a human-readable description of the failure.
    pub(crate) async fn dial(&self, uri: Uri, connect_timeout: Duration) -> Result<Connection, DialError> {
        let side = self.tls.current().await;
        let host = resolve_uri(&uri).await?;
        let stream = connect_tcp(&uri, &host, connect_timeout).await?;
        match side.handshake(&uri, stream).await {
            Err(error) if self.or_plain && error.kind == DialErrorKind::NotTls => {
                connect_tcp(&uri, &host, connect_timeout).await.map(Connection::plain)
            }
            // Another server may have the address by now, so the failure is not final.
            Err(error) if !host.is_current => Err(DialError {
                kind: DialErrorKind::Unreachable,
                message: format!("{error} (at the last known address, because the name lookup failed or was slow)"),
            }),
            Err(error) if error.kind == DialErrorKind::CertificateRejected => {
                Err(error.with_reload_error(self.refused()))
            }
            result => result,
        }
    }

    /// Connects to the host and port of `uri` through `proxy`. Every error names the proxy.
    async fn dial_through(&self, proxy: &Proxy, uri: &Uri, connect_timeout: Duration) -> Result<Connection, DialError> {
        let side = self.tls.current().await;
        let tunnel = proxy.open_tunnel(uri, connect_timeout).await?;
        let stream = side.secure(uri, tunnel).await.map_err(|error| {
            let message = format!("{error} (through the proxy {proxy})");
            DialError { message, ..error }.with_reload_error(self.refused())
        })?;

        if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
            let advice = "if the proxy inspects TLS, exempt this address";
            let message = format!("HTTP/2 is not available through the proxy {proxy}: {advice}");
            return Err(DialError { kind: DialErrorKind::NoHttp2, message });
        }
        Ok(Connection::secure(TlsStream::Client(stream), side.trust.as_ref()))
    }
}

/// Returns a channel like [`Dialer::connect`], but without TLS.
pub fn connect_plain(endpoint: &Endpoint, connect_timeout: Duration) -> Channel {
    endpoint.connect_with_connector_lazy(service_fn(move |uri: Uri| async move {
        dial_plain(&uri, connect_timeout).await.map(TokioIo::new)
    }))
}

/// Returns a client channel to `endpoint`, which uses TLS like [`Dialer::connect`] if `dialer` is given and plaintext
/// otherwise. A request's headers and message are sent in one write.
pub fn connect(endpoint: &Endpoint, dialer: Option<&Dialer>, connect_timeout: Duration) -> Channel {
    connect_with_guard(endpoint, dialer, connect_timeout, || ())
}

/// Creates a channel like [`connect`], and lets the caller observe its reconnections. `guard` is called for each new
/// connection, and the value that it returns is dropped when that connection closes. This tells the caller that a
/// different process may now be listening at the endpoint.
pub fn connect_with_guard<G: Send + Unpin + 'static>(
    endpoint: &Endpoint,
    dialer: Option<&Dialer>,
    connect_timeout: Duration,
    guard: impl Fn() -> G + Send + 'static,
) -> Channel {
    connect_through(None, endpoint, dialer, connect_timeout, guard)
}

/// Creates a channel like [`connect_with_guard`], whose connections go through `proxy` if it is given.
pub fn connect_through<G: Send + Unpin + 'static>(
    proxy: Option<&Proxy>,
    endpoint: &Endpoint,
    dialer: Option<&Dialer>,
    connect_timeout: Duration,
    guard: impl Fn() -> G + Send + 'static,
) -> Channel {
    let proxy = proxy.cloned();
    let dialer = dialer.cloned();
    let endpoint = endpoint.clone().executor(JointTasks::default());

    endpoint.connect_with_connector_lazy(service_fn(move |uri: Uri| {
        let dialer = dialer.clone();
        let proxy = proxy.clone();
        let guard = guard();
        async move {
            let connection = match (dialer, proxy) {
                (Some(dialer), Some(proxy)) => dialer.dial_through(&proxy, &uri, connect_timeout).await?,
                (Some(dialer), None) => dialer.dial(uri, connect_timeout).await?,
                (None, Some(proxy)) => proxy.open_tunnel(&uri, connect_timeout).await.map(Connection::plain)?,
                (None, None) => dial_plain(&uri, connect_timeout).await.map(Connection::plain)?,
            };

            // The connection owns this closure, and with it the guard.
            let expects_more = move || {
                let _guard = &guard;
                true
            };
            Ok::<_, DialError>(TokioIo::new(CoalescedWrites::new(connection, expects_more)))
        }
    }))
}

impl ClientTls {
    async fn handshake(&self, uri: &Uri, stream: TcpStream) -> Result<Connection, DialError> {
        Ok(Connection::secure(TlsStream::Client(self.secure(uri, stream).await?), self.trust.as_ref()))
    }

    async fn secure<S: ByteStream>(&self, uri: &Uri, stream: S) -> Result<client::TlsStream<S>, DialError> {
        let name = match &self.name {
            Some(name) => name.clone(),
            None => server_name_from_uri(uri)?,
        };
        let handshake = async {
            let mut stream = TlsConnector::from(Arc::clone(&self.config)).connect(name, stream).await?;
            if self.trust.is_some() && stream.fill_buf().await?.is_empty() {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "it closed the connection after the handshake",
                ));
            }
            Ok(stream)
        };
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(stream) => Ok(stream?),
            Err(_) => {
                Err(DialError { kind: DialErrorKind::Unreachable, message: "the TLS handshake timed out".to_owned() })
            }
        }
    }

    /// Builds a configuration that trusts servers signed by one of the CAs in `ca`.
    fn trusting(ca: &PemFile) -> Result<Self, TlsError> {
        trusted_cas(ca).map(Self::with_roots)
    }

    fn with_roots(roots: RootCertStore) -> Self {
        let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13, &TLS12]);
        let builder = builder.expect("the crypto provider supports TLS 1.2 and 1.3");
        let config = finish_config(builder.with_root_certificates(roots).with_no_client_auth());
        Self { config, client_chain: Vec::new(), name: None, trust: None }
    }
}

/// Returns the host name or address of `uri`, in the form used to verify a certificate.
fn server_name_from_uri(uri: &Uri) -> Result<ServerName<'static>, DialError> {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
    ServerName::try_from(host.clone()).map_err(|error| DialError {
        kind: DialErrorKind::CertificateRejected,
        message: format!("{host:?} is not a valid host name for TLS: {error}"),
    })
}

async fn resolve_uri(uri: &Uri) -> Result<Resolved, DialError> {
    let resolved = resolve_host(uri.host().unwrap_or_default()).await;
    resolved.map_err(|error| DialError { kind: DialErrorKind::Unreachable, message: format!("dns error: {error}") })
}

pub(crate) async fn dial_plain(uri: &Uri, connect_timeout: Duration) -> Result<TcpStream, DialError> {
    connect_tcp(uri, &resolve_uri(uri).await?, connect_timeout).await
}

/// Opens a TCP connection to the port of `uri` at one of the addresses of `host`, in the same way as tonic.
async fn connect_tcp(uri: &Uri, host: &Resolved, connect_timeout: Duration) -> Result<TcpStream, DialError> {
    let addresses = host.addresses.clone().into_iter();
    let resolver = service_fn(move |_: Name| std::future::ready(io::Result::Ok(addresses.clone())));
    let mut connector = HttpConnector::new_with_resolver(resolver);
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(connect_timeout));
    connector.oneshot(uri.clone()).await.map(TokioIo::into_inner).map_err(|error| {
        let mut message = error.to_string();
        let mut cause = std::error::Error::source(&error);
        while let Some(error) = cause {
            message = format!("{message}: {error}");
            cause = error.source();
        }
        DialError { kind: DialErrorKind::Unreachable, message }
    })
}

fn finish_config(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// An error from opening a connection. No request was sent on it.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct DialError {
    pub(crate) kind: DialErrorKind,
    pub(crate) message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DialErrorKind {
    /// The server could not be reached or did not respond in time.
    Unreachable,
    /// The server does not speak TLS.
    NotTls,
    /// One side does not accept the other's certificate.
    CertificateRejected,
    /// The TLS handshake through a proxy did not select HTTP/2.
    NoHttp2,
    /// The proxy does not accept the credentials or the destination.
    ProxyRefused,
}

impl DialError {
    /// Returns `true` if a proxy did not accept the credentials or the destination, so that a retry would fail too.
    pub fn is_proxy_refusal(&self) -> bool {
        self.kind == DialErrorKind::ProxyRefused
    }

    /// Appends the error from reloading the certificate files, if any, because it may be the cause of this one.
    fn with_reload_error(mut self, reload_error: Option<TlsError>) -> Self {
        if let Some(why) = reload_error {
            self.message = format!("{}; the updated certificate files could not be loaded: {why}", self.message);
        }
        self
    }
}

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> Self {
        let kind = match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
            Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => DialErrorKind::NotTls,
            Some(_) => DialErrorKind::CertificateRejected,
            None => DialErrorKind::Unreachable,
        };
        Self { kind, message: error_messages::explain_io_error(error).to_string() }
    }
}

/// Returns a description of `error` if the call failed because one side does not speak TLS or rejects the other's
/// certificate. The server has not started the call in that case, and a retry would fail in the same way.
pub fn tls_mismatch(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<DialError>() {
            let is_mismatch = !matches!(error.kind, DialErrorKind::Unreachable | DialErrorKind::ProxyRefused);
            return is_mismatch.then(|| error.to_string());
        }
        // A TLS-only port rejects a plaintext HTTP/2 client with this GOAWAY code.
        if let Some(error) = error.downcast_ref::<h2::Error>()
            && error.is_go_away()
            && error.reason() == Some(h2::Reason::INADEQUATE_SECURITY)
        {
            return Some(TLS_ONLY_MESSAGE.to_owned());
        }
        cause = error.source();
    }
    None
}

/// Returns the server's explanation if the call failed because its port is full. It has not started the call then.
pub fn full_port(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    let error = causes.find_map(|error| error.downcast_ref::<h2::Error>()).filter(|error| error.is_go_away())?;

    // The library reveals the text of a GOAWAY frame only in its message.
    let text = error.to_string();
    let limit: u64 = text.split_once(FULL_PORT_MESSAGE)?.1.split('"').next()?.parse().ok()?;
    Some(format!("{FULL_PORT_MESSAGE}{limit}"))
}

/// A verifier that accepts only the certificate with one fingerprint.
#[derive(Debug)]
struct PinnedCertificateVerifier {
    fingerprint: Fingerprint,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for PinnedCertificateVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let found: Fingerprint = Sha256::digest(end_entity).into();
        if found == self.fingerprint {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
