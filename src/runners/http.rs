//! The HTTP client for CI servers: URL parsing, token handling and readable errors.
//!
//! Each request is sent once. The engine does the retrying, because it knows which requests are safe to repeat.
//!
//! # Invariants
//!
//! * A token is only sent to another machine over TLS, unless `--insecure` is given. It never follows a redirect to
//!   another server, and never appears in a message.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use remuda_daemon::address::with_bracket_hint;
use remuda_daemon::files;
use reqwest::header::{AUTHORIZATION, HeaderValue, LOCATION, RETRY_AFTER};
use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::Error;

/// The timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The default timeout for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum size of a response body in bytes.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// The default and maximum delay in seconds after a rate limit. The default applies if the CI server does not say
/// when to retry.
const RATE_LIMIT_DELAY_SECS: [u64; 2] = [60, 3_600];

/// A failed request to the CI server.
#[derive(Debug, Clone, Default)]
pub(crate) struct CiServerError {
    pub(crate) message: String,
    pub(crate) status: Option<StatusCode>,
    /// The error type that the CI server named in its response, or an empty string if it named none.
    pub(crate) kind: String,
    /// Whether the CI server rejected the request, for example over a wrong URL or token, so that retrying will not
    /// help.
    pub(crate) is_refusal: bool,
    pub(crate) retry_after: Option<Duration>,
    /// The target of a redirect, if the response was one.
    pub(crate) location: Option<String>,
}

impl CiServerError {
    pub(crate) fn refusal(message: impl Into<String>) -> Self {
        Self { message: message.into(), is_refusal: true, ..Self::default() }
    }

    pub(crate) fn has_status(&self, status: StatusCode) -> bool {
        self.status == Some(status)
    }

    /// Appends `advice` to the message if the CI server rejected the request.
    pub(crate) fn with_advice(mut self, advice: &str) -> Self {
        if self.is_refusal {
            self.message = format!("{}. {advice}", self.message.trim_end_matches('.'));
        }
        self
    }
}

impl From<CiServerError> for Error {
    fn from(error: CiServerError) -> Self {
        if error.is_refusal { Self::usage(error.message) } else { Self::other(error.message) }
    }
}

/// Converts a 404 error into `Ok(None)`.
pub(crate) fn none_if_not_found<T>(response: Result<T, CiServerError>) -> Result<Option<T>, CiServerError> {
    match response {
        Err(error) if error.has_status(StatusCode::NOT_FOUND) => Ok(None),
        response => response.map(Some),
    }
}

/// A secret for the CI server. A file is reread on every use, so that the secret can be rotated.
pub(crate) enum CiToken {
    File(PathBuf),
    Text(String),
}

impl CiToken {
    /// Loads the token from `file`, or from the environment variable named `variable` if no file is given. `flag` is
    /// the name of the file's command-line option, for error messages.
    pub(crate) fn load(file: Option<&Path>, flag: &str, variable: &str) -> Result<Self, Error> {
        let token = match (file, remuda_wire::variables::read_text(variable)) {
            (Some(file), _) => Self::from_file(file, flag)?,
            (None, Some(text)) => Self::Text(text),
            (None, None) => {
                return Err(Error::usage(format!(
                    "give the CI server's token with {flag} or {variable}; --token-file is for Remuda's own access \
                     token"
                )));
            }
        };
        let is_one_word = token.read()?.bytes().all(|byte| byte.is_ascii_graphic());
        let name = if file.is_some() { flag } else { variable };
        if is_one_word { Ok(token) } else { Err(Error::usage(format!("{name}: must contain only the token"))) }
    }

    /// Loads a token from a file. A source that cannot be read twice, such as a pipe, is read once and kept in memory.
    pub(crate) fn from_file(file: &Path, flag: &str) -> Result<Self, Error> {
        let file = files::locate(file).map_err(Error::usage)?;
        // Leave the path out of the message, because the user may have passed the token itself.
        let text = files::read(&file).map_err(|error| Error::usage(format!("{flag}: {error}")))?;
        Ok(if file.is_file() && !files::is_stream(&file) { Self::File(file) } else { Self::Text(text) })
    }

    pub(crate) fn read(&self) -> Result<String, CiServerError> {
        let text = match self {
            Self::File(file) => {
                files::read(file).map_err(|error| CiServerError::refusal(format!("{}: {error}", file.display())))?
            }
            Self::Text(text) => text.clone(),
        };
        // A variable that was filled from a file still has that file's byte order mark.
        let text = text.trim_start_matches('\u{feff}').trim();
        if text.is_empty() {
            Err(CiServerError::refusal("the CI server's token is empty"))
        } else {
            Ok(text.to_owned())
        }
    }
}

/// An HTTP client for one CI server.
pub(crate) struct HttpClient {
    client: reqwest::Client,
    insecure: bool,
}

impl HttpClient {
    /// Creates a client for the URL that the user gave, and returns that URL without its query, fragment or `.git`
    /// suffix.
    pub(crate) fn for_url(given_url: &str, insecure: bool) -> Result<(Self, Url), Error> {
        let given_url = given_url.trim();
        let url =
            Url::parse(&if given_url.contains("://") { given_url.to_owned() } else { format!("https://{given_url}") });
        let mut url = url.ok().filter(|url| ["http", "https"].contains(&url.scheme())).ok_or_else(|| {
            let message =
                "the CI server's address must be the URL of its web interface, such as https://git.example/web";
            Error::usage(with_bracket_hint(message.to_owned(), given_url))
        })?;
        if !url.username().is_empty() || url.password().is_some() {
            return Err(Error::usage("the CI server's address must not contain a user name or password"));
        }

        let path = url.path().trim_end_matches('/').trim_end_matches(".git").to_owned();
        url.set_path(&path);
        url.set_query(None);
        url.set_fragment(None);

        // This fails harmlessly if a provider is already installed.
        let _ = rustls::crypto::CryptoProvider::clone(&remuda_transport::provider()).install_default();
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("remuda/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(RESPONSE_TIMEOUT);
        builder = if is_loopback(&url) {
            builder.no_proxy()
        } else {
            builder.proxy(reqwest::Proxy::custom(|url| remuda_transport::web_proxy_for(url.as_str())))
        };
        if url.scheme() == "http" {
            // Do not load the system's CAs, so that plain HTTP works on a machine that has none.
            builder = builder.tls_certs_only([]);
        }

        let client =
            builder.build().map_err(|error| Error::other(format!("cannot use TLS: {}", root_cause(&error))))?;
        let http = Self { client, insecure };
        http.check_url_is_secure(&url)?;
        Ok((http, url))
    }

    fn check_url_is_secure(&self, url: &Url) -> Result<(), CiServerError> {
        if url.scheme() == "https" || is_loopback(url) || self.insecure {
            return Ok(());
        }
        let server = url.origin().ascii_serialization();
        Err(CiServerError::refusal(format!(
            "the token would be sent to {server} unencrypted: use https://, or pass --insecure"
        )))
    }

    pub(crate) fn request(&self, method: Method, url: &str) -> RequestBuilder {
        self.client.request(method, url)
    }

    /// Sends a request and parses the JSON response, treating an empty body as `null`. Adds `Authorization: SCHEME
    /// SECRET` unless `scheme` is empty.
    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        request: RequestBuilder,
        scheme: &str,
        secret: &str,
    ) -> Result<T, CiServerError> {
        let mut request = request.build().map_err(|error| CiServerError::refusal(root_cause(&error.without_url())))?;
        self.check_url_is_secure(request.url())?;

        if !scheme.is_empty() {
            let value = HeaderValue::try_from(format!("{scheme} {secret}"));
            let mut value =
                value.map_err(|_| CiServerError::refusal("the CI server's token contains invalid characters"))?;
            value.set_sensitive(true);
            request.headers_mut().insert(AUTHORIZATION, value);
        }

        let url = request.url();
        let call = format!("{} {}{}", request.method(), url.origin().ascii_serialization(), url.path());
        let unavailable = |why: String| CiServerError { message: format!("{call}: {why}"), ..CiServerError::default() };
        let mut response =
            self.client.execute(request).await.map_err(|error| unavailable(root_cause(&error.without_url())))?;

        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| unavailable(root_cause(&error.without_url())))? {
            body.extend(chunk);
            if body.len() > MAX_RESPONSE_BYTES {
                return Err(unavailable(format!("the response is larger than {} MiB", MAX_RESPONSE_BYTES >> 20)));
            }
        }

        let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body);
        if !response.status().is_success() {
            return Err(error_from_response(&call, &response, body, secret));
        }
        // Discard the parser's error, because it may quote a response that contains a token.
        let unexpected =
            |_| CiServerError::refusal(format!("{call}: the response does not match this CI system's API"));
        serde_json::from_slice(if body.is_empty() { b"null" } else { body }).map_err(unexpected)
    }
}

fn error_from_response(call: &str, response: &Response, body: &[u8], secret: &str) -> CiServerError {
    let status = response.status();
    let json = serde_json::from_slice::<Value>(body).unwrap_or_default();
    let header = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());

    let mut detail = json["message"].as_str().unwrap_or_default().to_owned();
    let location = header(LOCATION.as_str()).filter(|_| status.is_redirection());
    if let Some(location) = location {
        detail = format!("redirected to {}", location.split('?').next().unwrap_or_default());
    }
    // Redact the token, because some servers echo one that they reject.
    let detail: String = detail.replace(secret, "..").chars().take(300).collect();

    let is_exhausted = header("x-ratelimit-remaining") == Some("0");
    let is_limited = status == StatusCode::TOO_MANY_REQUESTS
        || is_exhausted
        || (status == StatusCode::FORBIDDEN && detail.contains("rate limit"));
    let number = |name: &str| header(name)?.parse::<u64>().ok();
    // Some servers put a Unix time in `RateLimit-Reset` instead of a number of seconds. GitHub's header always has one.
    let reset = number("ratelimit-reset").filter(|seconds| *seconds <= RATE_LIMIT_DELAY_SECS[1]);
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let reset = reset.or(number("x-ratelimit-reset").filter(|_| is_exhausted).and_then(|time| time.checked_sub(now)));
    let retry_after = number(RETRY_AFTER.as_str())
        .or(is_limited.then_some(reset.unwrap_or(RATE_LIMIT_DELAY_SECS[0]).max(1)))
        .map(|seconds| Duration::from_secs(seconds.min(RATE_LIMIT_DELAY_SECS[1])));

    let is_transient =
        status.is_server_error() || [StatusCode::CONFLICT, StatusCode::REQUEST_TIMEOUT].contains(&status);
    CiServerError {
        message: if detail.is_empty() { format!("{call}: {status}") } else { format!("{call}: {status}: {detail}") },
        status: Some(status),
        kind: json["typeName"].as_str().unwrap_or_default().to_owned(),
        is_refusal: !is_transient && retry_after.is_none(),
        retry_after,
        location: location.map(str::to_owned),
    }
}

/// Returns `true` if a URL refers to the local machine.
pub(crate) fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    let port = url.port_or_known_default().unwrap_or_default();
    remuda_client::transport_is_private(&format!("http://{host}:{port}"))
}

/// Returns the message of an error's innermost cause, which is the most informative one.
fn root_cause(error: &reqwest::Error) -> String {
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
    let cause = causes.last().map(ToString::to_string).unwrap_or_default();
    let advice = if cause.contains("UnknownIssuer") {
        "; add the server's CA to the system trust store, here and on the workers"
    } else {
        ""
    };
    format!("{cause}{advice}")
}
