//! Accepts connections on a port that allows TLS, plaintext, or both. The first byte of a connection shows which it
//! uses.
//!
//! ```text
//!   accept ──> first byte ─┬─ 0x16: handshake ──> check the client's certificate, if one is required ──> connection
//!                          ├─ other, and plaintext is allowed ─────────────────────────────────────────> connection
//!                          └─ other: the client is told, in its own protocol, that the port requires TLS
//! ```

use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Instant;

use futures_util::{Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{RootCertStore, ServerConfig, SupportedProtocolVersion};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsStream};
use tokio_util::either::Either;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::custom::ByteStream;
use crate::files::{ReloadingFiles, check_replacement_certificate};
use crate::pem_file::PemFile;
use crate::{FULL_PORT_MESSAGE, ReplicaFiles, TLS_ONLY_MESSAGE, TlsError, error_messages, provider};

/// Limits for accepting connections.
mod limits {
    use std::time::Duration;

    /// The time allowed for a new connection to complete its TLS handshake. It is generous because many clients connect
    /// at once after a failover.
    pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
    /// The maximum number of concurrent handshakes on a port that is served through `incoming`.
    pub(super) const MAX_CONCURRENT_HANDSHAKES: usize = 1_024;
    /// The delay after `accept` fails, for example because too many files are open.
    pub(super) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
    /// How long a client is given to read why it was rejected.
    pub(super) const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);
    /// The minimum interval between log messages about rejected connections on one port, since clients retry
    /// repeatedly.
    pub(super) const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(60);
}

/// The number of calls on one connection that may be cancelled before the server has accepted them.
///
/// By default, the HTTP/2 library treats more than twenty as an attack and closes the connection with all its other
/// calls. A server that was briefly busy can legitimately find many more, from callers that gave up meanwhile.
pub const CANCELLED_CALLS: usize = 1_024;

/// The first byte of every TLS connection, which is the content type of a handshake record.
const TLS_HANDSHAKE_RECORD_TYPE: u8 = 0x16;

/// The application protocol that a port serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// gRPC, over HTTP/2.
    Grpc,
    /// HTTP/1.
    Http,
}

/// The TLS configuration of a port: the certificate that it presents and the clients that it accepts.
#[derive(Debug)]
struct ServerTls {
    config: Arc<ServerConfig>,
    /// The port's certificate followed by its intermediates.
    chain: Vec<CertificateDer<'static>>,
    /// The name that a client's certificate must have, if one is required.
    name: Option<ServerName<'static>>,
    trust: Option<TrustedCas>,
}

/// The CAs that are trusted to sign the certificates of peers.
#[derive(Debug, Clone)]
pub(crate) struct TrustedCas {
    roots: Vec<CertificateDer<'static>>,
    /// A token that is cancelled once any of these CAs is no longer trusted, which closes the connections that were
    /// verified with them.
    withdrawn: CancellationToken,
}

impl TrustedCas {
    /// Creates the set of trusted CAs `roots`, replacing `previous`. If a CA has been removed, closes the connections
    /// that were verified with the previous set.
    pub(crate) fn replacing(previous: Option<&Self>, roots: Vec<CertificateDer<'static>>) -> Self {
        let withdrawn = match previous {
            Some(previous) if previous.roots.iter().all(|root| roots.contains(root)) => previous.withdrawn.clone(),
            Some(previous) => {
                previous.withdrawn.cancel();
                CancellationToken::new()
            }
            None => CancellationToken::new(),
        };
        Self { roots, withdrawn }
    }
}

/// Accepts the connections of one port, with or without TLS. The default value accepts only plaintext, and clones share
/// their state.
#[derive(Debug, Clone, Default)]
pub struct Acceptor {
    tls: Option<Arc<ReloadingFiles<ServerTls>>>,
    /// The name by which clients are told to reach this port.
    advertised_name: Option<ServerName<'static>>,
    also_plain: bool,
    /// The number of open plaintext connections.
    plain: Arc<AtomicUsize>,
    rejection_logged_at: Arc<Mutex<Option<Instant>>>,
}

impl Acceptor {
    /// Creates a TLS acceptor that presents the certificate in the given files and requires none from clients.
    ///
    /// # Errors
    /// Fails if the files cannot be read or do not match each other.
    pub fn with_files(cert: &Path, key: &Path, protocol: Protocol) -> Result<Self, TlsError> {
        let files = ReloadingFiles::open(
            vec![cert.to_path_buf(), key.to_path_buf()],
            move |contents, previous: Option<&ServerTls>| {
                let identity = contents[0].with_key(&contents[1])?;
                check_replacement_certificate(
                    previous.map(|previous| &previous.chain[..]),
                    &identity.cert,
                    &RootCertStore::empty(),
                    &contents[0],
                )?;
                // Allow TLS 1.2, because proxies and monitoring tools may not support 1.3.
                Ok(ServerTls::without_client_auth(identity, &[&TLS13, &TLS12], protocol))
            },
        )?;
        Ok(Self { tls: Some(files), ..Self::default() })
    }

    /// Creates a TLS acceptor that presents a replica's own certificate to all clients. Changed files are used only if
    /// they also pass the checks for replica-to-replica connections, so clients never see a certificate that the
    /// replica's CA has not signed.
    ///
    /// # Errors
    /// Fails if the files cannot be read or do not match each other.
    pub fn with_replica_files(files: &ReplicaFiles, protocol: Protocol) -> Result<Self, TlsError> {
        let name = files.server_name()?;
        let files = ReloadingFiles::open(files.paths(), move |contents, previous: Option<&ServerTls>| {
            let (identity, _) = ReplicaFiles::read(contents, &name, previous.map(|previous| &previous.chain[..]))?;
            Ok(ServerTls::without_client_auth(identity, &[&TLS13, &TLS12], protocol))
        })?;
        Ok(Self { tls: Some(files), ..Self::default() })
    }

    /// Creates a TLS acceptor for clients that pin this certificate's fingerprint. `text` holds the certificate and its
    /// key as PEM, and `name` identifies it in errors.
    ///
    /// # Errors
    /// Fails if the text does not contain a certificate with a matching key.
    pub fn with_certificate(name: &Path, text: &str, protocol: Protocol) -> Result<Self, TlsError> {
        let content = PemFile::from_text(name, text);
        let side = ServerTls::without_client_auth(content.with_key(&content)?, &[&TLS13], protocol);
        Ok(Self { tls: Some(ReloadingFiles::fixed(side)), ..Self::default() })
    }

    /// Creates a mutual TLS acceptor that accepts only other replicas.
    ///
    /// # Errors
    /// Fails if the files cannot be read or do not match each other.
    pub fn for_replicas(files: &ReplicaFiles) -> Result<Self, TlsError> {
        let name = files.server_name()?;
        let files = ReloadingFiles::open(files.paths(), move |contents, previous: Option<&ServerTls>| {
            let (identity, roots) = ReplicaFiles::read(contents, &name, previous.map(|previous| &previous.chain[..]))?;
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider()).build();
            let verifier = verifier.map_err(|error| contents[2].error_with_path(error))?;
            let builder = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
            let builder = builder.expect("the crypto provider supports TLS 1.3").with_client_cert_verifier(verifier);
            let chain = identity.cert.clone();
            let config =
                finish_config(builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(identity))), Protocol::Grpc);
            let trust = TrustedCas::replacing(
                previous.and_then(|previous| previous.trust.as_ref()),
                contents[2].certificates()?,
            );
            Ok(ServerTls { config, chain, name: Some(name.clone()), trust: Some(trust) })
        })?;
        Ok(Self { tls: Some(files), ..Self::default() })
    }

    /// Requires reloaded certificates to be valid for the host of `endpoint` (`host:port`). The check is skipped while
    /// the certificate in use is itself invalid for that host.
    #[must_use]
    pub fn advertised_as(self, endpoint: &str) -> Self {
        let host = endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host).trim_matches(['[', ']']).to_owned();
        let (Some(tls), Ok(name)) = (&self.tls, ServerName::try_from(host)) else { return self };
        let advertised_name = Some(name.clone());

        tls.check_reloads(Box::new(
            move |in_use, new| {
                if in_use.check_name(&name).is_ok() { new.check_name(&name) } else { Ok(()) }
            },
        ));
        Self { advertised_name, ..self }
    }

    /// Checks the certificate in use against the host that was passed to [`advertised_as`](Self::advertised_as).
    ///
    /// # Errors
    /// Fails if clients that connect to that host would reject the certificate's names.
    pub fn check_advertised_name(&self) -> Result<(), TlsError> {
        let (Some(tls), Some(name)) = (&self.tls, &self.advertised_name) else { return Ok(()) };
        tls.value().check_name(name)
    }

    /// Sets whether the port accepts plaintext connections in addition to TLS.
    #[must_use]
    pub fn or_plain(self, allowed: bool) -> Self {
        Self { also_plain: allowed, ..self }
    }

    /// Returns the number of open plaintext connections.
    pub fn plain_connections(&self) -> usize {
        self.plain.load(Ordering::Relaxed)
    }

    /// Returns the certificate that the port currently presents, followed by its intermediates. The list is empty
    /// without TLS.
    pub fn shown(&self) -> Vec<CertificateDer<'static>> {
        self.tls.as_ref().map(|tls| tls.value().chain.clone()).unwrap_or_default()
    }

    /// Returns the CAs currently trusted for client certificates. The list is empty if the port requires none.
    pub fn trusted(&self) -> Vec<CertificateDer<'static>> {
        let trust = self.tls.as_ref().and_then(|tls| tls.value().trust.clone());
        trust.map(|trust| trust.roots).unwrap_or_default()
    }

    /// Returns the error from reloading the certificate files, if their current content is unusable. The previous
    /// content stays in use until the next restart.
    pub fn refused(&self) -> Option<TlsError> {
        self.tls.as_ref().and_then(|tls| tls.reload_error())
    }

    /// Reloads the certificate files if they have changed. If a CA was removed from them, closes the connections that
    /// were accepted while it was trusted.
    pub async fn reload_certificates(&self) {
        if let Some(tls) = &self.tls {
            tls.current().await;
        }
    }

    /// Sets up an accepted TCP connection, performing the TLS handshake if there is one.
    ///
    /// # Errors
    /// Fails if the client does not use the required protocol or its certificate is rejected. The failure has already
    /// been logged.
    pub async fn take(&self, stream: TcpStream) -> io::Result<Connection> {
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "cannot set TCP_NODELAY on a connection");
        }
        let Some(tls) = &self.tls else { return Ok(self.plain(stream)) };
        let from = stream.peer_addr();
        let connection = tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, self.handshake(tls, stream)).await;
        let connection =
            connection.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake timed out")));
        if let (Err(why), Ok(from)) = (&connection, from) {
            self.log_rejection(from, why);
        }
        connection
    }

    /// Tells a gRPC client that the port already has `limit` connections, and closes its connection.
    ///
    /// No SETTINGS frame comes first. With one, gRPC libraries would count the connection as established, and would
    /// keep choosing this address over the next.
    pub async fn reject_as_full(&self, stream: TcpStream, limit: u64) {
        let rejection = async {
            let mut connection = self.take(stream).await?;
            connection.read_u8().await?;
            let frame = http2_goaway_frame(h2::Reason::REFUSED_STREAM, &format!("{FULL_PORT_MESSAGE}{limit}"));
            send_and_close(connection, &frame).await
        };
        // Ignore errors, because the client may not read the response.
        let _ = tokio::time::timeout(limits::REJECTION_TIMEOUT, rejection).await;
    }

    /// Performs the TLS handshake over a connection that did not arrive on a port.
    ///
    /// # Errors
    /// Fails if the handshake fails, or if this acceptor has no certificate or requires one from clients.
    pub async fn handshake_over(&self, stream: Box<dyn ByteStream>) -> io::Result<Box<dyn ByteStream>> {
        let side = self.tls.as_ref().ok_or(io::ErrorKind::Unsupported)?.current().await;
        if side.name.is_some() {
            return Err(io::ErrorKind::Unsupported.into());
        }

        let handshake = TlsAcceptor::from(Arc::clone(&side.config)).accept(stream);
        Ok(Box::new(tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, handshake).await??))
    }

    async fn handshake(&self, tls: &Arc<ReloadingFiles<ServerTls>>, stream: TcpStream) -> io::Result<Connection> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            // A connection that closes without sending anything is a port check.
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        if first[0] != TLS_HANDSHAKE_RECORD_TYPE {
            if self.also_plain {
                return Ok(self.plain(stream));
            }
            // Wait for the rejection here, so that the client counts toward the connection limit until it is gone.
            reject_plaintext(stream).await;
            return Err(io::Error::other("it speaks plain text, not TLS"));
        }

        let side = tls.current().await;
        let stream = TlsAcceptor::from(Arc::clone(&side.config))
            .accept(stream)
            .await
            .map_err(error_messages::explain_io_error)?;

        if let Some(name) = &side.name {
            let shown = stream.get_ref().1.peer_certificates().and_then(|shown| shown.first());
            let shown = shown.ok_or(rustls::Error::NoCertificatesPresented);
            let verified = shown.and_then(|shown| verify_server_name(&ParsedCertificate::try_from(shown)?, name));
            verified.map_err(|error| io::Error::other(error_messages::describe_handshake_error(&error)))?;
        }

        Ok(Connection::secure(TlsStream::Server(stream), side.trust.as_ref()))
    }

    fn plain(&self, stream: TcpStream) -> Connection {
        self.plain.fetch_add(1, Ordering::Relaxed);
        Connection {
            io: Either::Left(stream),
            distrusted: None,
            _counted: Some(ConnectionCountGuard(Arc::clone(&self.plain))),
        }
    }

    /// Logs why a connection was rejected, unless another rejection was logged recently.
    fn log_rejection(&self, from: std::net::SocketAddr, reason: &io::Error) {
        // Port checks end with these errors and are not worth logging.
        if matches!(reason.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) {
            return;
        }
        let mut rejection_logged_at = self.rejection_logged_at.lock();
        if rejection_logged_at.is_none_or(|at| at.elapsed() >= limits::REJECTION_LOG_INTERVAL) {
            *rejection_logged_at = Some(Instant::now());
            tracing::warn!(
                %from,
                why = %reason,
                "a connection was refused; further refusals are not logged for a minute"
            );
        }
    }
}

impl ServerTls {
    /// Checks that the certificate is valid for the advertised `name`.
    fn check_name(&self, name: &ServerName<'_>) -> Result<(), TlsError> {
        ParsedCertificate::try_from(&self.chain[0]).and_then(|own| verify_server_name(&own, name)).map_err(|_| {
            TlsError(format!(
                "the certificate lacks the advertised name {}, so clients cannot connect by that name. Add it to the \
                 certificate, or correct `advertise.client`",
                name.to_str()
            ))
        })
    }

    /// Builds a configuration that presents `identity` and requires no client certificate.
    fn without_client_auth(
        identity: CertifiedKey,
        versions: &[&'static SupportedProtocolVersion],
        protocol: Protocol,
    ) -> Self {
        let builder = ServerConfig::builder_with_provider(provider()).with_protocol_versions(versions);
        let builder = builder.expect("the crypto provider supports TLS 1.2 and 1.3").with_no_client_auth();
        let chain = identity.cert.clone();
        let config = finish_config(builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(identity))), protocol);
        Self { config, chain, name: None, trust: None }
    }
}

fn finish_config(mut config: ServerConfig, protocol: Protocol) -> Arc<ServerConfig> {
    config.alpn_protocols = match protocol {
        Protocol::Grpc => vec![b"h2".to_vec()],
        Protocol::Http => vec![b"http/1.1".to_vec()],
    };
    // A resumed session would not be verified again.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// Tells a plaintext client, in its own protocol, that it must use TLS.
async fn reject_plaintext(mut stream: TcpStream) {
    const EMPTY_SETTINGS_FRAME: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let rejection = async {
        let mut first = [0; 3];
        stream.read_exact(&mut first).await?;
        // The HTTP/2 preface begins with `PRI`, and no HTTP/1 method does.
        let answer = if first == *b"PRI" {
            [&EMPTY_SETTINGS_FRAME[..], &http2_goaway_frame(h2::Reason::INADEQUATE_SECURITY, TLS_ONLY_MESSAGE)].concat()
        } else {
            http1_bad_request(TLS_ONLY_MESSAGE)
        };
        send_and_close(stream, &answer).await
    };
    // Ignore errors, because the client may not read the response.
    let _ = tokio::time::timeout(limits::REJECTION_TIMEOUT, rejection).await;
}

async fn send_and_close(mut stream: impl AsyncRead + AsyncWrite + Unpin, response: &[u8]) -> io::Result<()> {
    stream.write_all(response).await?;
    stream.shutdown().await?;
    // Drain the input, because closing a socket with unread data resets it and may discard the response.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}

/// Builds an HTTP/2 GOAWAY frame, which tells the client that none of its calls were started.
fn http2_goaway_frame(code: h2::Reason, reason: &str) -> Vec<u8> {
    const HEADER_AFTER_LENGTH: [u8; 6] = [7, 0, 0, 0, 0, 0];
    const LAST_STREAM: [u8; 4] = [0; 4];
    let payload = [&LAST_STREAM[..], &u32::from(code).to_be_bytes(), reason.as_bytes()].concat();
    let length = u32::try_from(payload.len()).expect("the short reason fits in an HTTP/2 frame").to_be_bytes();
    [&length[1..], &HEADER_AFTER_LENGTH, &payload].concat()
}

fn http1_bad_request(reason: &str) -> Vec<u8> {
    let head = "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: text/plain\r\n";
    let text = format!("{reason}. In a browser or curl, use an https:// address\n");
    format!("{head}Content-Length: {}\r\n\r\n{text}", text.len()).into_bytes()
}

/// Returns a stream of the connections that `listener` accepts, each after the given acceptor has completed its TLS
/// handshake, if any.
pub fn incoming(listener: TcpListener, acceptor: Acceptor) -> impl Stream<Item = io::Result<Connection>> + Send {
    let accepted = stream::unfold(listener, |listener| async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => return Some((stream, listener)),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(limits::ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    });
    let connection = accepted.map(move |stream| {
        let acceptor = acceptor.clone();
        async move { acceptor.take(stream).await }
    });
    connection.buffer_unordered(limits::MAX_CONCURRENT_HANDSHAKES)
}

/// A TLS or plaintext connection.
#[derive(Debug)]
pub struct Connection {
    io: Either<TcpStream, Box<TlsStream<TcpStream>>>,
    /// A future that completes when one of the CAs that were trusted at the time of the handshake is removed. The
    /// connection is then closed.
    distrusted: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    _counted: Option<ConnectionCountGuard>,
}

/// Counts a connection until it is dropped.
#[derive(Debug)]
struct ConnectionCountGuard(Arc<AtomicUsize>);

impl Drop for ConnectionCountGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Connection {
    pub(crate) fn secure(stream: TlsStream<TcpStream>, trust: Option<&TrustedCas>) -> Self {
        let distrusted = trust.map(|trust| Box::pin(trust.withdrawn.clone().cancelled_owned()));
        Self { io: Either::Right(Box::new(stream)), distrusted, _counted: None }
    }

    /// Wraps an outgoing plaintext connection.
    pub(crate) fn plain(stream: TcpStream) -> Self {
        Self { io: Either::Left(stream), distrusted: None, _counted: None }
    }

    /// Returns `true` if the connection uses TLS.
    pub fn is_secure(&self) -> bool {
        matches!(self.io, Either::Right(_))
    }
}

impl tonic::transport::server::Connected for Connection {
    // No service needs information about the connection.
    type ConnectInfo = ();

    fn connect_info(&self) -> Self::ConnectInfo {}
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // HTTP/2 always has a read pending, so this closes the connection immediately.
        if self.distrusted.as_mut().is_some_and(|distrusted| distrusted.as_mut().poll(cx).is_ready()) {
            let why = "the CA that signed the peer's certificate is no longer trusted";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, why)));
        }
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buffer)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
