//! Opens tunnels through an HTTP proxy with the `CONNECT` method. The proxy resolves the server's name.
//!
//! hyper-util's `Tunnel` is not used, because it hides the status of a refusal. It also discards any bytes that arrive
//! together with the response, and a plaintext HTTP/2 server sends its settings at once. Its `Matcher` does not parse
//! the URL either, because it rejects or misreads passwords with an unescaped `@`, `/` or `#`.
//!
//! # Invariants
//! * No error message or `Debug` output contains the proxy's credentials.

use std::fmt;
use std::io;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::uri::Authority;
use http::{StatusCode, Uri};
use percent_encoding::percent_decode_str;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::dial::{DialError, DialErrorKind, dial_plain};

/// The timeout for the proxy's response. The proxy first has to resolve the server's name and connect to it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(7);
/// The maximum size of the response's headers. Proxies send a few hundred bytes.
const MAX_RESPONSE_BYTES: usize = 16 << 10;
/// The port of a plaintext endpoint that does not name one.
const HTTP_PORT: u16 = 80;
/// The port of a proxy whose URL does not name one, as in curl.
const DEFAULT_PROXY_PORT: u16 = 1080;
/// The `User-Agent` header, by which some proxies filter requests.
const USER_AGENT: &str = concat!("remuda/", env!("CARGO_PKG_VERSION"));

/// A proxy setting as the user wrote it. It may contain a password, so `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct ProxyUrl(String);

/// The error for a malformed proxy URL. It does not quote the URL, because any part of that could be the password.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "the proxy's URL must be http://HOST:PORT or http://USER:PASSWORD@HOST:PORT; https and SOCKS are not supported"
)]
pub struct InvalidProxyUrl;

impl ProxyUrl {
    /// Returns the URL, including its password.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Parses the URL. Returns `None` for the value `none`, which asks for direct connections.
    ///
    /// # Errors
    /// Fails unless the URL has the form `[http://][USER:PASSWORD@]HOST[:PORT]`.
    pub fn parse(&self) -> Result<Option<Proxy>, InvalidProxyUrl> {
        if self.0 == "none" {
            return Ok(None);
        }

        let rest = match self.0.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => rest,
            Some(_) => return Err(InvalidProxyUrl),
            None => &self.0,
        };
        let (credentials, address) = rest.rsplit_once('@').unwrap_or(("", rest));
        let mut address = address.trim_end_matches('/').to_owned();
        if address.ends_with(']') || !address.contains(':') {
            address = format!("{address}:{DEFAULT_PROXY_PORT}");
        }

        let address: Authority = address.parse().map_err(|_| InvalidProxyUrl)?;
        let has_host = ServerName::try_from(address.host().trim_matches(['[', ']'])).is_ok();
        if !has_host || address.port_u16().is_none_or(|port| port == 0) {
            return Err(InvalidProxyUrl);
        }

        let credentials = (!credentials.is_empty()).then(|| {
            let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
            BASE64_STANDARD.encode(percent_decode_str(&format!("{user}:{password}")).collect::<Vec<u8>>())
        });
        Ok(Some(Proxy { address, credentials }))
    }
}

impl From<String> for ProxyUrl {
    fn from(url: String) -> Self {
        Self(url)
    }
}

impl fmt::Debug for ProxyUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ProxyUrl").finish_non_exhaustive()
    }
}

/// An HTTP proxy. It is displayed as `HOST:PORT`.
#[derive(Clone)]
pub struct Proxy {
    address: Authority,
    /// The user and password, encoded for Basic authentication.
    credentials: Option<String>,
}

impl Proxy {
    /// Opens a tunnel to the host and port of `server`. `connect_timeout` applies to the TCP connection to the proxy.
    pub(crate) async fn open_tunnel(&self, server: &Uri, connect_timeout: Duration) -> Result<TcpStream, DialError> {
        let failure = |kind, problem| DialError { kind, message: format!("the proxy {self} {problem}") };
        let unreachable = |problem: String| failure(DialErrorKind::Unreachable, problem);

        let uri = format!("http://{self}").parse().expect("a scheme and an authority form a valid URI");
        let connected = dial_plain(&uri, connect_timeout).await;
        let mut stream = connected.map_err(|error| unreachable(format!("cannot be reached: {error}")))?;
        let ResponseHead { status, schemes } =
            tokio::time::timeout(RESPONSE_TIMEOUT, self.request_tunnel(&mut stream, server))
                .await
                .map_err(|_| unreachable(format!("did not respond within {RESPONSE_TIMEOUT:?}")))?
                .map_err(|error| unreachable(format!("sent no valid response: {error}")))?;

        let lacks_basic = !schemes.is_empty() && !schemes.iter().any(|scheme| scheme == "basic");
        let advice = match status {
            _ if status.is_success() => return Ok(stream),
            StatusCode::PROXY_AUTHENTICATION_REQUIRED if lacks_basic => {
                "it does not offer Basic authentication, which is the only kind that Remuda supports"
            }
            StatusCode::PROXY_AUTHENTICATION_REQUIRED => "check the user and password in its URL",
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                "check your credentials, and that it allows CONNECT to this host and port"
            }
            _ => return Err(unreachable(format!("did not connect to the server ({status})"))),
        };
        Err(failure(DialErrorKind::ProxyRefused, format!("refused the connection ({status}): {advice}")))
    }

    async fn request_tunnel(&self, stream: &mut TcpStream, server: &Uri) -> io::Result<ResponseHead> {
        let target = format!("{}:{}", server.host().unwrap_or_default(), server.port_u16().unwrap_or(HTTP_PORT));
        let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nUser-Agent: {USER_AGENT}\r\n");
        if let Some(credentials) = &self.credentials {
            request.extend(["Proxy-Authorization: Basic ", credentials, "\r\n"]);
        }
        request.push_str("\r\n");
        stream.write_all(request.as_bytes()).await?;

        // Interim responses may precede the final one (RFC 9110, section 15.2).
        loop {
            let head = ResponseHead::read(stream).await?;
            if !head.status.is_informational() {
                return Ok(head);
            }
        }
    }
}

/// The parts of a proxy's response that matter for a tunnel.
struct ResponseHead {
    status: StatusCode,
    /// The lower-case first words of the comma-separated parts of `Proxy-Authenticate`. They include every scheme.
    schemes: Vec<String>,
}

impl ResponseHead {
    async fn read(stream: &mut TcpStream) -> io::Result<Self> {
        // Read one byte at a time, because whatever follows the headers comes from the server.
        let mut head = Vec::new();
        while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
            if head.len() == MAX_RESPONSE_BYTES {
                return Err(io::Error::other("its headers are too long"));
            }
            head.push(stream.read_u8().await?);
        }

        let status = head.strip_prefix(b"HTTP/1.").and_then(|rest| rest.split(u8::is_ascii_whitespace).nth(1));
        let status = status.and_then(|status| StatusCode::from_bytes(status).ok());
        let status = status.ok_or_else(|| io::Error::other("it does not speak HTTP"))?;

        let text = String::from_utf8_lossy(&head).to_ascii_lowercase();
        let challenges = text.lines().filter_map(|line| line.strip_prefix("proxy-authenticate:"));
        let schemes = challenges.flat_map(|list| list.split(',')).filter_map(|part| part.split_whitespace().next());
        Ok(Self { status, schemes: schemes.map(str::to_owned).collect() })
    }
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.address.as_str())
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy").field("address", &self.address).finish_non_exhaustive()
    }
}
