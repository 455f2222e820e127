//! The HTTP client for a container registry. Every request passes through [`Registry::send`], which follows redirects
//! and authentication challenges, and renews tokens.
//!
//! # Invariants
//!
//! * A login goes only to the registry, or to the token service that the registry itself has named. A token goes only
//!   to the registry. Neither follows a redirect to another scheme, host or port.
//! * A login leaves the host only over TLS.
//! * Another registry to which a request is redirected gets only the anonymous token that it has asked for.
//! * Only a request for a digest, whose response can be verified, follows a redirect from TLS to plain HTTP.

mod challenge;
mod failure;
mod retry;
mod tls;
mod token;

use std::collections::HashMap;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use remuda_wire::image::{DOCKER_HUB, is_sha256_digest};
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue, LOCATION};
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url};
use rustls::pki_types::CertificateDer;

use super::PullError;
use super::PullErrorKind::Failed;
pub(super) use challenge::Challenge;
pub(super) use failure::Failure;
use failure::RequestTarget;
pub(super) use retry::{Backoff, RetryPolicy};

/// The host that serves the images of [`DOCKER_HUB`].
const DOCKER_HUB_HOST: &str = "index.docker.io";

mod limits {
    use std::time::Duration;

    /// The timeout for connecting to a server.
    pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
    /// The maximum number of redirects that one request follows, as in Docker.
    pub(super) const MAX_REDIRECTS: usize = 10;
    /// The maximum number of different authentication challenges that the client responds to for one request. It allows
    /// for a cached challenge, its replacement, and one that asks for an additional scope.
    pub(super) const MAX_CHALLENGES: usize = 3;
    /// The maximum size of a response body other than a blob. It is the limit that the OCI distribution specification
    /// suggests for manifests. Tokens and errors are far smaller.
    pub(super) const MAX_BODY_BYTES: usize = 4 << 20;
}

/// A client for one repository of a registry.
pub(super) struct Registry {
    client: Client,
    /// The client for plain HTTP with a registry on this host. It uses no proxy, which would see the login.
    direct_client: Client,
    /// The URL of the registry's API, which ends in `/v2/`.
    api: Url,
    repository: String,
    login: Option<(String, String)>,
    /// The authentication challenge that the client last responded to, or one that was cached by an earlier pull.
    pub(super) challenge: Option<Challenge>,
    authorization: Option<HeaderValue>,
    /// The anonymous tokens of the other registries to which requests were redirected, by origin.
    redirect_tokens: HashMap<String, HeaderValue>,
    /// Whether the client has already requested `/v2/` to obtain the registry's authentication challenge.
    has_probed: bool,
}

impl Registry {
    /// Creates a client that trusts these certificates. Plain HTTP is only used for `localhost`.
    pub(super) fn new(
        host: &str,
        repository: &str,
        login: Option<(String, String)>,
        trusted: Vec<CertificateDer<'static>>,
    ) -> Result<Self, PullError> {
        let scheme = if host.split(':').next() == Some("localhost") { "http" } else { "https" };
        let host = if host == DOCKER_HUB { DOCKER_HUB_HOST } else { host };
        let api = Url::parse(&format!("{scheme}://{host}/v2/"));
        let api = api.map_err(|error| Failed.because(format_args!("its registry's address is invalid: {error}")))?;

        let tls = tls::client_config(trusted).map_err(|error| Failed.because(error))?;
        let builder = || {
            Client::builder()
                .user_agent(concat!("remuda/", env!("CARGO_PKG_VERSION")))
                .redirect(reqwest::redirect::Policy::none())
                .connect_timeout(limits::CONNECT_TIMEOUT)
                .tls_backend_preconfigured(tls.clone())
        };

        let proxy = reqwest::Proxy::custom(|url| remuda_transport::web_proxy_for(url.as_str()));

        Ok(Self {
            client: builder().proxy(proxy).build().map_err(|error| Failed.because(error))?,
            direct_client: builder().no_proxy().build().map_err(|error| Failed.because(error))?,
            api,
            repository: repository.to_owned(),
            login,
            challenge: None,
            authorization: None,
            redirect_tokens: HashMap::new(),
            has_probed: false,
        })
    }

    /// Makes one attempt at a request for `path` in the repository, and returns the response if it is a success.
    /// `timeout` limits the wait for each server's response.
    pub(super) async fn send(
        &mut self,
        (method, path): (Method, &str),
        headers: &HeaderMap,
        timeout: Duration,
    ) -> Result<Response, Failure> {
        let mut url = self.api.clone();
        url.set_path(&format!("/v2/{}/{path}", self.repository));
        let mut answered = Vec::new();
        if let Some(remembered) = self.challenge.take_if(|_| self.authorization.is_none()) {
            match self.answer(&remembered, timeout).await {
                Ok(()) => answered.push(remembered),
                Err(failure) if failure.is_temporary => return Err(failure),
                // The challenge may be out of date, so let the registry send its current one.
                Err(_) => {}
            }
        }

        let mut answered_origins = Vec::new();
        loop {
            let authorize = |request: RequestBuilder| match &self.authorization {
                Some(value) => request.header(AUTHORIZATION, value),
                None => request,
            };
            let (response, peer) =
                self.follow_redirects((&method, &url), headers, authorize, RequestTarget::Registry, timeout).await?;
            if response.status().is_success() {
                return Ok(response);
            }

            let origin = response.url().origin().ascii_serialization();
            if peer != RequestTarget::Registry
                && !answered_origins.contains(&origin)
                && answered_origins.len() < limits::MAX_CHALLENGES
                && let Some(token) = self.fetch_anonymous_token(&response, &peer, timeout).await?
            {
                self.redirect_tokens.insert(origin.clone(), token);
                answered_origins.push(origin);
                continue;
            }
            match self.challenge_for(&response, &peer, timeout).await? {
                Some(challenge) if !answered.contains(&challenge) && answered.len() < limits::MAX_CHALLENGES => {
                    self.answer(&challenge, timeout).await?;
                    answered.push(challenge);
                }
                _ => return Err(Failure::from_response(response, &peer, timeout).await),
            }
        }
    }

    /// Returns the authentication challenge to respond to before retrying a failed request, or `None` if authenticating
    /// would not help.
    async fn challenge_for(
        &mut self,
        response: &Response,
        peer: &RequestTarget,
        timeout: Duration,
    ) -> Result<Option<Challenge>, Failure> {
        if failure::is_temporary(response.status()) {
            return Ok(None);
        }

        // Registries reject an expired token with various statuses. Renewing it then needs no clock.
        if let Some(challenge) = self.challenge_in(response, peer).or_else(|| self.challenge.clone()) {
            return Ok(Some(challenge));
        }
        if self.has_probed {
            return Ok(None);
        }

        // Some registries send their challenge only here, and respond to other anonymous requests with 403 or 404.
        let request = (&Method::GET, &self.api);
        let (response, peer) = self
            .follow_redirects(request, &HeaderMap::new(), |request| request, RequestTarget::Registry, timeout)
            .await?;
        if failure::is_temporary(response.status()) {
            return Err(Failure::from_response(response, &peer, timeout).await);
        }
        self.has_probed = true;
        Ok(self.challenge_in(&response, &peer))
    }

    /// Returns the authentication challenge in a response, if it comes from the registry itself and this client can
    /// answer it.
    fn challenge_in(&self, response: &Response, peer: &RequestTarget) -> Option<Challenge> {
        let is_challenge = response.status() == StatusCode::UNAUTHORIZED && *peer == RequestTarget::Registry;
        let challenge = is_challenge.then(|| Challenge::parse(response.headers(), &self.scope()))??;
        (challenge != Challenge::Basic || self.login.is_some()).then_some(challenge)
    }

    fn scope(&self) -> String {
        format!("repository:{}:pull", self.repository)
    }

    /// Responds to an authentication challenge by setting the `Authorization` header for all later requests.
    async fn answer(&mut self, challenge: &Challenge, timeout: Duration) -> Result<(), Failure> {
        let value = match challenge {
            Challenge::Basic => {
                let (username, password) = self.login.clone().unwrap_or_default();
                token::authorization("Basic", &BASE64_STANDARD.encode(format!("{username}:{password}")))?
            }
            Challenge::Bearer { realm, service, further_scopes } => {
                self.fetch_token(realm, service.as_deref(), further_scopes, timeout).await?
            }
        };
        self.authorization = Some(value);
        self.challenge = Some(challenge.clone());
        Ok(())
    }

    /// Returns the URL of the token service, given the `realm` of an authentication challenge.
    fn token_url(&self, realm: &str) -> Result<Url, PullError> {
        let mut url = resolve_url(&self.api, realm)?;
        if self.login.is_some() && !self.stays_on_this_host(&url) {
            // A registry behind a proxy that terminates TLS often names its token service with http://.
            url.set_scheme("https").expect("an HTTP URL can become an HTTPS URL");
        }
        Ok(url)
    }

    fn is_local(&self) -> bool {
        self.api.scheme() == "http"
    }

    /// Returns `true` if both the registry and this URL are on the loopback interface.
    fn stays_on_this_host(&self, url: &Url) -> bool {
        self.is_local() && matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"))
    }

    /// Returns `false` if redirecting a request to `url` would let the network alter the response unnoticed.
    fn is_safe_redirect(&self, first_url: &Url, url: &Url) -> bool {
        let is_verifiable = first_url.path().rsplit('/').next().is_some_and(is_sha256_digest);
        is_verifiable || url.scheme() == "https" || url.origin() == first_url.origin() || self.stays_on_this_host(url)
    }

    /// Sends a request to `peer` and follows its redirects. Returns the last response and its sender. `authorize` adds
    /// the credentials, and is only applied to requests for the origin of `first_url`.
    async fn follow_redirects(
        &self,
        (method, first_url): (&Method, &Url),
        headers: &HeaderMap,
        authorize: impl Fn(RequestBuilder) -> RequestBuilder,
        peer: RequestTarget,
        timeout: Duration,
    ) -> Result<(Response, RequestTarget), Failure> {
        let mut url = first_url.clone();
        for _ in 0..=limits::MAX_REDIRECTS {
            if !self.is_safe_redirect(first_url, &url) {
                let advice = "check the URL that it or its proxy advertises";
                return Err(Failed.because(format_args!("{peer} redirects to plain HTTP; {advice}")).into());
            }

            let client = if self.is_local() && url.scheme() == "http" { &self.direct_client } else { &self.client };
            let request = client.request(method.clone(), url.clone()).headers(headers.clone());
            let (request, peer) = match url.origin() == first_url.origin() {
                true => (authorize(request), peer.clone()),
                false => {
                    let token = self.redirect_tokens.get(&url.origin().ascii_serialization());
                    let request = request.headers(token.map(|it| (AUTHORIZATION, it.clone())).into_iter().collect());
                    (request, RequestTarget::RedirectTarget(url.host_str().unwrap_or_default().to_owned()))
                }
            };
            let response = tokio::time::timeout(timeout, request.send()).await;
            let response = response.map_err(|_| Failure::silent(&peer, timeout))?;
            let response = response.map_err(|error| Failure::unreachable(&peer, error))?;
            match response.headers().get(LOCATION).filter(|_| response.status().is_redirection()) {
                Some(location) => url = resolve_url(&url, &String::from_utf8_lossy(location.as_bytes()))?,
                None => return Ok((response, peer)),
            }
        }
        Err(Failed.because(format_args!("{peer} redirects more than {} times", limits::MAX_REDIRECTS)).into())
    }
}

/// Resolves a URL from a response's header against the URL of the request.
fn resolve_url(base: &Url, text: &str) -> Result<Url, PullError> {
    let url = base.join(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| Failed.because("the registry refers to an address that is not an HTTP URL"))
}

/// Reads the whole body of a response that is not a blob.
pub(super) async fn read_body(mut response: Response, timeout: Duration) -> Result<Vec<u8>, Failure> {
    let read = async {
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(Failure::broken)? {
            body.extend_from_slice(&chunk);
            if body.len() > limits::MAX_BODY_BYTES {
                return Err(Failed.because("the registry's response is larger than 4 MiB").into());
            }
        }
        Ok(body)
    };
    tokio::time::timeout(timeout, read).await.map_err(|_| Failure::silent(&RequestTarget::Registry, timeout))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_and_tokens_are_not_redirected_to_plain_http_across_the_network() {
        for (host, from, to, expected) in [
            ("a.test", "https://a.test/v2/ci/manifests/1", "https://b.test/", true),
            ("a.test", "https://a.test/v2/ci/manifests/1", "http://a.test/", false),
            ("a.test", "https://a.test/token", "http://a.test/token", false),
            ("localhost:1", "http://localhost:1/v2/ci/manifests/1", "http://127.0.0.1:2/", true),
            ("localhost:1", "http://localhost:1/v2/ci/manifests/1", "http://b.test/", false),
        ] {
            let registry = Registry::new(host, "ci", None, Vec::new()).unwrap();
            assert_eq!(
                registry.is_safe_redirect(&from.parse().unwrap(), &to.parse().unwrap()),
                expected,
                "{from} {to}"
            );
        }
    }

    #[test]
    fn login_leaves_the_host_only_over_tls() {
        let token_url = |host, has_login: bool, realm| {
            let login = has_login.then(|| ("ann".to_owned(), "secret".to_owned()));
            Registry::new(host, "ci", login, Vec::new()).unwrap().token_url(realm).map(String::from).ok()
        };
        for (host, has_login, realm, expected) in [
            ("a.test", true, "http://a.test/token", Some("https://a.test/token")),
            ("a.test", true, "http://localhost:1/token", Some("https://localhost:1/token")),
            ("localhost:1", true, "http://a.test/token", Some("https://a.test/token")),
            ("localhost:1", true, "http://127.0.0.1:2/token", Some("http://127.0.0.1:2/token")),
            ("a.test", false, "http://a.test/token", Some("http://a.test/token")),
            ("a.test", true, "/token", Some("https://a.test/token")),
            ("a.test", true, "file:///token", None),
        ] {
            assert_eq!(token_url(host, has_login, realm).as_deref(), expected, "{host} {realm}");
        }
    }
}
