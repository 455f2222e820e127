//! Fetches bearer tokens from the token service that a container registry's authentication challenge names.

use std::time::Duration;

use reqwest::header::{HeaderMap, HeaderValue};
use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};
use serde::Deserialize;

use super::{Challenge, Failure, Registry, RequestTarget, read_body, resolve_url};
use crate::images::PullError;
use crate::images::PullErrorKind::Failed;

/// The user name with which Docker's credential helpers mark a password as an identity token.
const IDENTITY_TOKEN_USER: &str = "<token>";

struct TokenRequest<'a> {
    url: Url,
    service: Option<&'a str>,
    scopes: Vec<String>,
    login: Option<&'a (String, String)>,
    /// The server to name in the error message if the token request fails.
    peer: RequestTarget,
}

#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

impl Registry {
    /// Fetches a bearer token from the token service at the URL `realm`, using the client's login, and returns it as an
    /// `Authorization` header. The token is requested for this repository and for `further_scopes`.
    pub(super) async fn fetch_token(
        &self,
        realm: &str,
        service: Option<&str>,
        further_scopes: &[String],
        timeout: Duration,
    ) -> Result<HeaderValue, Failure> {
        let mut request = TokenRequest {
            url: self.token_url(realm)?,
            service,
            scopes: [&[self.scope()], further_scopes].concat(),
            login: self.login.as_ref(),
            peer: RequestTarget::TokenService,
        };
        match self.request_token(&request, timeout).await {
            // Some registries challenge with a placeholder for a scope, which their own token service rejects.
            Err(failure) if !failure.is_temporary && !further_scopes.is_empty() => {
                request.scopes.truncate(1);
                self.request_token(&request, timeout).await
            }
            token => token,
        }
    }

    /// Fetches an anonymous bearer token for `peer`, a server to which the container registry redirected a request.
    /// Returns `None` unless that server's `response` asks for a token.
    pub(super) async fn fetch_anonymous_token(
        &self,
        response: &Response,
        peer: &RequestTarget,
        timeout: Duration,
    ) -> Result<Option<HeaderValue>, Failure> {
        let challenge =
            Challenge::parse(response.headers(), "").filter(|_| response.status() == StatusCode::UNAUTHORIZED);
        let Some(Challenge::Bearer { realm, service, further_scopes }) = challenge else { return Ok(None) };
        let request = TokenRequest {
            url: resolve_url(response.url(), &realm)?,
            service: service.as_deref(),
            // The repository may have another name there.
            scopes: if further_scopes.is_empty() { vec![self.scope()] } else { further_scopes },
            login: None,
            peer: peer.clone(),
        };
        self.request_token(&request, timeout).await.map(Some)
    }

    async fn request_token(&self, request: &TokenRequest<'_>, timeout: Duration) -> Result<HeaderValue, Failure> {
        let mut url = request.url.clone();
        let mut parameters: Vec<_> = request.service.map(|service| ("service", service)).into_iter().collect();
        // OAuth 2 takes the scopes as one list, whereas a query repeats the parameter.
        let scope_list = request.scopes.join(" ");
        let method = match request.login {
            Some((username, token)) if username == IDENTITY_TOKEN_USER => {
                parameters.push(("scope", &scope_list));
                parameters.extend([("grant_type", "refresh_token"), ("client_id", "remuda"), ("refresh_token", token)]);
                Method::POST
            }
            login => {
                parameters.extend(request.scopes.iter().map(|scope| ("scope", scope.as_str())));
                parameters.extend(login.map(|(username, _)| ("account", username.as_str())));
                url.query_pairs_mut().extend_pairs(&parameters);
                Method::GET
            }
        };

        let authorize = |builder: RequestBuilder| match request.login {
            _ if method == Method::POST => builder.form(&parameters),
            Some((username, password)) => builder.basic_auth(username, Some(password)),
            None => builder,
        };
        let (response, peer) =
            self.follow_redirects((&method, &url), &HeaderMap::new(), authorize, request.peer.clone(), timeout).await?;
        if !response.status().is_success() {
            return Err(Failure::from_token_response(response, &peer, timeout).await);
        }

        let body = read_body(response, timeout).await?;
        let TokenResponse { token, access_token } = serde_json::from_slice(&body).map_err(|_| invalid_token_error())?;
        let token = token.into_iter().chain(access_token).find(|token| !token.is_empty());
        Ok(authorization("Bearer", &token.ok_or_else(invalid_token_error)?)?)
    }
}

/// Returns the value of an `Authorization` header.
pub(super) fn authorization(scheme: &str, credentials: &str) -> Result<HeaderValue, PullError> {
    let mut value = HeaderValue::try_from(format!("{scheme} {credentials}")).map_err(|_| invalid_token_error())?;
    value.set_sensitive(true);
    Ok(value)
}

fn invalid_token_error() -> PullError {
    Failed.because("the response of the registry's token service contains no valid token")
}
