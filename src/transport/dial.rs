//! Connections that are made with TLS: to whom a CA vouches for, to another replica, or to one known certificate.
//!
//! tonic takes them from here, since it reads no changed files and knows no other way to trust. An error says whether nothing
//! was sent, as that of a plain connection does.
//!
//! In TLS 1.3 a server refuses a certificate only after the client has seen the handshake succeed. So where one is shown, the
//! connection counts as made once the server has sent something, which HTTP/2 servers do at once.
//!
//! Never here: calls; trying again.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::version::{TLS12, TLS13};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, InvalidMessage, SignatureScheme};
use sha2::{Digest as _, Sha256};
use tokio::io::AsyncBufReadExt as _;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, TlsStream};
use tonic::transport::{Channel, Endpoint};
use tower::{ServiceExt as _, service_fn};

use crate::coalesced::CoalescedWrites;
use crate::content::Content;
use crate::files::{Files, cas};
use crate::joint_tasks::JointTasks;
use crate::listen::{Connection, Trust};
use crate::{AGENT_NAME, Fingerprint, ReplicaFiles, TLS_ONLY, TlsError, provider, words};

/// For the handshake, after the connection. A server that many clients call at once, as after a failover, takes a while.
const HANDSHAKE: Duration = Duration::from_secs(3);

/// Who is trusted, and what is shown.
#[derive(Debug)]
struct Side {
    config: Arc<ClientConfig>,
    /// The certificate that is shown, then those between it and the CA; none to servers that ask for none.
    shown: Vec<CertificateDer<'static>>,
    /// The name that the server's certificate must have; by default that of its endpoint.
    name: Option<ServerName<'static>>,
    /// Set where a certificate is shown.
    trust: Option<Trust>,
}

/// Makes connections with TLS. Clones read the same files.
#[derive(Debug, Clone)]
pub struct Dialer {
    tls: Arc<Files<Side>>,
    or_plain: bool,
}

impl Dialer {
    /// To servers whose certificate one of these CAs has signed, for the host that is called.
    ///
    /// # Errors
    /// The file cannot be used.
    pub fn trusting(ca: &Path) -> Result<Self, TlsError> {
        let files = Files::open(vec![ca.to_path_buf()], |contents, _| Side::trusting(&contents[0]))?;
        Ok(Self { tls: files, or_plain: false })
    }

    /// The same with CAs as PEM that were read elsewhere, and stay as they are. `name` is for errors.
    ///
    /// # Errors
    /// The text cannot be used.
    pub fn trusting_text(name: &Path, ca: &str) -> Result<Self, TlsError> {
        Ok(Self { tls: Files::fixed(Side::trusting(&Content::of(name, ca))?), or_plain: false })
    }

    /// To other replicas. With `or_plain` also to those that do not speak TLS yet; one whose certificate is refused is not called.
    ///
    /// # Errors
    /// The files cannot be used.
    pub fn to_replicas(files: &ReplicaFiles, or_plain: bool) -> Result<Self, TlsError> {
        let name = files.server_name()?;
        let files = Files::open(files.paths(), move |contents, before: Option<&Side>| {
            let (identity, roots) = ReplicaFiles::read(contents, &name, before.map(|before| &before.shown[..]))?;
            let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
            let builder = builder.expect("the provider knows TLS 1.3").with_root_certificates(roots);
            let shown = identity.cert.clone();
            let config = finish(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))));
            let trust = Trust::after(before.and_then(|before| before.trust.as_ref()), contents[2].certificates()?);
            Ok(Side { config, shown, name: Some(name.clone()), trust: Some(trust) })
        })?;
        Ok(Self { tls: files, or_plain })
    }

    /// To the server that shows the certificate with this fingerprint, whoever signed it and whatever its names and dates are.
    pub fn to_certificate(fingerprint: Fingerprint) -> Self {
        let algorithms = provider().signature_verification_algorithms;
        let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let builder = builder.expect("the provider knows TLS 1.3").dangerous();
        let verifier = Arc::new(OneCertificate { fingerprint, algorithms });
        let config = finish(builder.with_custom_certificate_verifier(verifier).with_no_client_auth());
        let name = Some(ServerName::try_from(AGENT_NAME).expect("a DNS name"));
        Self { tls: Files::fixed(Side { config, shown: Vec::new(), name, trust: None }), or_plain: false }
    }

    /// A connection to `endpoint`, made when it is first used. `limit` is for reaching the host; set none at the endpoint itself,
    /// or an error would not say that nothing was sent.
    pub fn connect(&self, endpoint: &Endpoint, limit: Duration) -> Channel {
        let dialer = self.clone();
        endpoint.connect_with_connector_lazy(service_fn(move |uri: Uri| {
            let dialer = dialer.clone();
            async move { dialer.dial(uri, limit).await.map(TokioIo::new) }
        }))
    }

    /// Why the files as they are cannot be used. What they had before is, until the next start.
    pub fn refused(&self) -> Option<TlsError> {
        self.tls.refused()
    }

    /// Looks whether its files have changed, which ends the connections to whom a CA vouched for that is no longer trusted.
    pub async fn look(&self) {
        self.tls.current().await;
    }

    /// Makes a connection to the host and port of `uri`.
    ///
    /// # Errors
    /// Why there is none, in words for people.
    pub(crate) async fn dial(&self, uri: Uri, limit: Duration) -> Result<Connection, DialError> {
        let side = self.tls.current().await;
        let stream = reach(&uri, limit).await?;
        match side.greet(&uri, stream).await {
            Err(error) if self.or_plain && error.kind == Kind::NotTls => {
                reach(&uri, limit).await.map(Connection::plain)
            }
            Err(error) if error.kind == Kind::Misfit => Err(error.with(self.refused())),
            done => done,
        }
    }
}

/// A client's connection to `endpoint`, as [`Dialer::connect`] makes them, or without TLS where there is no dialer. The head of a
/// request leaves together with its message.
pub fn connect(endpoint: &Endpoint, dialer: Option<&Dialer>, limit: Duration) -> Channel {
    connect_with_guard(endpoint, dialer, limit, || ())
}

/// Like [`connect`], but calls `guard` for every connection that the channel opens, and drops the result when that connection
/// closes. A channel reconnects silently, so this is how its owner learns that a different process may be listening.
pub fn connect_with_guard<G: Send + Unpin + 'static>(
    endpoint: &Endpoint,
    dialer: Option<&Dialer>,
    limit: Duration,
    guard: impl Fn() -> G + Send + 'static,
) -> Channel {
    let dialer = dialer.cloned();
    let endpoint = endpoint.clone().executor(JointTasks::default());
    endpoint.connect_with_connector_lazy(service_fn(move |uri: Uri| {
        let dialer = dialer.clone();
        let guard = guard();
        async move {
            let connection = match dialer {
                Some(dialer) => dialer.dial(uri, limit).await?,
                None => reach(&uri, limit).await.map(Connection::plain)?,
            };
            // The connection owns this closure, and with it the guard.
            let gathers = move || {
                let _guard = &guard;
                true
            };
            Ok::<_, DialError>(TokioIo::new(CoalescedWrites::new(connection, gathers)))
        }
    }))
}

impl Side {
    async fn greet(&self, uri: &Uri, stream: TcpStream) -> Result<Connection, DialError> {
        let name = match &self.name {
            Some(name) => name.clone(),
            None => host(uri)?,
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
        let stream = match tokio::time::timeout(HANDSHAKE, handshake).await {
            Ok(stream) => stream?,
            Err(_) => return Err(DialError { kind: Kind::Silent, words: "no TLS handshake in time".to_owned() }),
        };
        Ok(Connection::secure(TlsStream::Client(stream), self.trust.as_ref()))
    }

    /// To servers that one of these CAs vouches for.
    fn trusting(ca: &Content) -> Result<Self, TlsError> {
        let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13, &TLS12]);
        let builder = builder.expect("the provider knows these versions");
        let config = finish(builder.with_root_certificates(cas(ca)?).with_no_client_auth());
        Ok(Self { config, shown: Vec::new(), name: None, trust: None })
    }
}

/// The host's name or address, as a certificate has it.
fn host(uri: &Uri) -> Result<ServerName<'static>, DialError> {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
    ServerName::try_from(host.clone()).map_err(|error| DialError {
        kind: Kind::Misfit,
        words: format!("{host:?} cannot be in a certificate: {error}"),
    })
}

/// Connects without TLS, as tonic does.
async fn reach(uri: &Uri, limit: Duration) -> Result<TcpStream, DialError> {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(limit));
    connector.oneshot(uri.clone()).await.map(TokioIo::into_inner).map_err(|error| {
        let (mut words, mut cause) = (error.to_string(), std::error::Error::source(&error));
        while let Some(error) = cause {
            words = format!("{words}: {error}");
            cause = error.source();
        }
        DialError { kind: Kind::Silent, words }
    })
}

fn finish(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Why a connection was not made. Nothing was sent on it.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{words}")]
pub struct DialError {
    kind: Kind,
    words: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Nobody answered, or not in time.
    Silent,
    /// The answer was no TLS.
    NotTls,
    /// One side does not accept the other's certificate.
    Misfit,
}

impl DialError {
    /// The same with why changed files are not in use, which may be its cause.
    fn with(mut self, refused: Option<TlsError>) -> Self {
        if let Some(why) = refused {
            self.words = format!("{}; changed files are not in use: {why}", self.words);
        }
        self
    }
}

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> Self {
        let kind = match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
            Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => Kind::NotTls,
            Some(_) => Kind::Misfit,
            None => Kind::Silent,
        };
        Self { kind, words: words::of_io(error).to_string() }
    }
}

/// Why a call failed, where one side speaks no TLS or does not accept the other's certificate. The server has not begun the
/// call, and another attempt would end in the same way.
pub fn misfit(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<DialError>() {
            return (error.kind != Kind::Silent).then(|| error.to_string());
        }
        // So a port says in HTTP/2 that it takes TLS only.
        if let Some(error) = error.downcast_ref::<h2::Error>()
            && error.is_go_away()
            && error.reason() == Some(h2::Reason::INADEQUATE_SECURITY)
        {
            return Some(TLS_ONLY.to_owned());
        }
        cause = error.source();
    }
    None
}

/// Accepts one certificate, and no other.
#[derive(Debug)]
struct OneCertificate {
    fingerprint: Fingerprint,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for OneCertificate {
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
