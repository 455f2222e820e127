//! Authenticates to GitHub's Actions service, exchanging a personal token or an app's key for the service's URL and
//! admin token.
//!
//! ```text
//!   app's key ──JWT──> installation token ─┐
//!                      personal token ─────┴──> registration token ──> URL and admin token, cached until it expires
//! ```

use std::cell::RefCell;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use reqwest::{Method, RequestBuilder, StatusCode, Url};
use rustls::SignatureScheme;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::error::Error;
use crate::http::{CiServerError, CiToken, HttpClient};
use crate::settings::{GithubApp, ServerSettings};

/// The tolerated difference between our clock and GitHub's, in seconds.
const CLOCK_SKEW_SECS: i64 = 60;

const PERMISSIONS_ADVICE: &str = "For a repository, the token needs `repo` or write access to Administration. For an \
    organization, it needs `admin:org` or write access to Self-hosted runners. For an enterprise, it must be a classic \
    token with `manage_runners:enterprise`";

pub(super) struct ActionsService {
    pub(super) http: HttpClient,
    pub(super) url: Url,
    api: String,
    /// The API path of the scope that owns the runners: `repos/OWNER/NAME`, `orgs/NAME` or `enterprises/NAME`.
    pub(super) scope: String,
    secret: CiToken,
    /// The GitHub App. If set, `secret` is its private key.
    app: Option<GithubApp>,
    admin: RefCell<Option<AdminCredentials>>,
}

#[derive(Clone, Deserialize)]
struct AdminCredentials {
    url: String,
    token: String,
}

#[derive(Deserialize)]
struct IssuedToken {
    token: String,
}

impl ActionsService {
    pub(super) fn new(server: &ServerSettings, app: Option<GithubApp>) -> Result<Self, Error> {
        let (http, mut url) = HttpClient::for_url(&server.url, server.insecure)?;
        let (api, scope, path) = parse_github_url(&url).ok_or_else(|| {
            Error::usage(format!(
                "{url} is not the URL of a repository, organization or enterprise, such as https://github.com/my-org"
            ))
        })?;
        url.set_path(&path);
        let secret = match &app {
            Some(app) => CiToken::from_file(&app.key_file, "--app-key-file")?,
            None => CiToken::load(server.token_file.as_deref(), "--github-token-file", "GITHUB_TOKEN")?,
        };
        Ok(Self { http, url, api, scope, secret, app, admin: RefCell::default() })
    }

    async fn admin_credentials(&self) -> Result<AdminCredentials, CiServerError> {
        if let Some(admin) = self.admin.borrow().clone().filter(|admin| !expires_soon(&admin.token)) {
            return Ok(admin);
        }

        let post =
            |path: &str| self.http.request(Method::POST, &format!("{}/{path}", self.api)).header("content-length", 0);
        let mut token = self.secret.read()?;
        if let Some(GithubApp { id, installation, .. }) = &self.app {
            let request = post(&format!("app/installations/{installation}/access_tokens"));
            token = self.http.send::<IssuedToken>(request, "Bearer", &sign_app_jwt(id, &token)?).await?.token;
        }

        let request = post(&format!("{}/actions/runners/registration-token", self.scope));
        let issued: IssuedToken =
            self.http.send(request, "Bearer", &token).await.map_err(|error| error.with_advice(PERMISSIONS_ADVICE))?;

        let request = self.http.request(Method::POST, &format!("{}/actions/runner-registration", self.api));
        let request = request.json(&json!({ "url": self.url.as_str(), "runner_event": "register" }));
        let admin =
            self.http.send::<AdminCredentials>(request, "RemoteAuth", &issued.token).await.map_err(|error| {
                // A new registration token takes a moment to propagate, so an authentication error is retryable.
                let is_early = error.has_status(StatusCode::UNAUTHORIZED) || error.has_status(StatusCode::FORBIDDEN);
                CiServerError { is_refusal: error.is_refusal && !is_early, ..error }
            })?;

        self.admin.replace(Some(admin.clone()));
        Ok(admin)
    }

    /// Builds a request to a path of the Actions service.
    pub(super) async fn request(&self, method: Method, path: &str) -> Result<RequestBuilder, CiServerError> {
        let url = format!("{}/_apis/{path}", self.admin_credentials().await?.url.trim_end_matches('/'));
        Ok(self.http.request(method, &url).query(&[("api-version", "6.0-preview")]))
    }

    /// Sends a request with the admin token. If the token was revoked, obtains a new one and retries once.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        fill: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<T, CiServerError> {
        let once = async || {
            let request = fill(self.request(method.clone(), path).await?);
            self.http.send(request, "Bearer", &self.admin_credentials().await?.token).await
        };
        match once().await {
            Err(error) if error.has_status(StatusCode::UNAUTHORIZED) && self.admin.take().is_some() => once().await,
            answer => answer,
        }
    }
}

/// Derives the API base URL, the API scope and the canonical web path from a GitHub URL.
fn parse_github_url(url: &Url) -> Option<(String, String, String)> {
    let host = url.host_str()?.trim_start_matches("www.");
    let api = match host == "github.com" || host.ends_with(".ghe.com") {
        true => format!("https://api.{host}"),
        false => format!("{}/api/v3", url.origin().ascii_serialization()),
    };
    let parts: Vec<&str> = url.path().split('/').filter(|part| !part.is_empty()).collect();
    let (scope, path) = match parts[..] {
        ["enterprises", name, ..] => (format!("enterprises/{name}"), format!("enterprises/{name}")),
        // Also accept the URLs of an organization's overview and settings pages.
        [name] | ["orgs" | "organizations", name, ..] => (format!("orgs/{name}"), name.to_owned()),
        [owner, name, ..] => (format!("repos/{owner}/{name}"), format!("{owner}/{name}")),
        [] => return None,
    };
    Some((api, scope, path))
}

/// Creates a JSON Web Token for a GitHub App, valid for a few minutes.
fn sign_app_jwt(app: &str, pem: &str) -> Result<String, CiServerError> {
    let invalid_key =
        || CiServerError::refusal("--app-key-file: must contain the app's private key (the .pem file from GitHub)");
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| invalid_key())?;
    let key = rustls::crypto::ring::sign::any_supported_type(&key).map_err(|_| invalid_key())?;
    let signer = key.choose_scheme(&[SignatureScheme::RSA_PKCS1_SHA256]).ok_or_else(invalid_key)?;
    let from = jiff::Timestamp::now().as_second() - CLOCK_SKEW_SECS;
    let parts = [json!({ "alg": "RS256", "typ": "JWT" }), json!({ "iss": app, "iat": from, "exp": from + 9 * 60 })];
    let text = parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature = signer.sign(text.as_bytes()).map_err(|_| invalid_key())?;
    Ok(format!("{text}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature)))
}

fn expires_soon(token: &str) -> bool {
    let claims = token.split('.').nth(1).and_then(|claims| BASE64_URL_SAFE_NO_PAD.decode(claims).ok());
    let claims: Value = claims.and_then(|claims| serde_json::from_slice(&claims).ok()).unwrap_or_default();
    claims["exp"].as_i64().is_some_and(|end| end < jiff::Timestamp::now().as_second() + CLOCK_SKEW_SECS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_urls_copied_from_browsers_and_git() {
        for (typed, api, scope) in [
            ("https://github.com/my-org/", "https://api.github.com", "orgs/my-org"),
            ("www.github.com/me/app.git", "https://api.github.com", "repos/me/app"),
            ("https://github.com/me/app/actions?page=2", "https://api.github.com", "repos/me/app"),
            ("https://github.com/organizations/my-org/settings/actions", "https://api.github.com", "orgs/my-org"),
            ("https://firm.ghe.com/my-org", "https://api.firm.ghe.com", "orgs/my-org"),
            ("https://git.example:8443/enterprises/firm", "https://git.example:8443/api/v3", "enterprises/firm"),
        ] {
            let (_, url) = HttpClient::for_url(typed, false).unwrap_or_else(|error| panic!("{error}"));
            let found = parse_github_url(&url).expect(typed);
            assert_eq!((&*found.0, &*found.1), (api, scope));
        }
    }
}
